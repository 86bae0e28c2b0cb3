//! A simulated node: the real state and decision logic, with a driver on virtual time instead of
//! `membership/`.

use crate::clocks::WallClock;
use crate::consensus::{self, Entry, Raft, Role};
use crate::gateways::{self, Contact, Gateway};
use crate::network::{self, Answer, Body, ConnId, Heard, Kind, Waiting};
use crate::planted::Fault;
use crate::process::{self, Process};
use crate::sessions::Workload;
use crate::streams::{self, Streams};
use crate::world::{self, MS, World};
use shoal::config::Config;
use shoal::internals::cluster::gateways::is_gateway;
use shoal::internals::cluster::lead::{Asker, LateAnswers, Leader, choose_voters};
use shoal::internals::cluster::lease::LEASE_MS;
use shoal::internals::cluster::link::{Identity, VERSIONS};
use shoal::internals::cluster::metadata::{Change, Member, NodeId, Outcome, Setting, Standing};
use shoal::internals::cluster::time::Timekeeper;
use shoal::internals::ordered::VecSet;
use shoal::internals::persistence::simulated;
use shoal::internals::replication::follower;
use shoal::internals::replication::reconciler::{self, Action, Pace, Position, Question, Reason, Reconciler};
use shoal::internals::state::State;
use shoal::internals::state::cluster::Cluster;
use shoal_testkit::TempDir;
use shoal_testkit::operator::Cache;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

const BEAT: u64 = 50 * MS;
const LOOK: u64 = 50 * MS;
const PATIENCE: u64 = 5000 * MS;
pub const CLUSTER: u64 = 1;
/// The workers that a node has for its replication streams. Its tasks run as any of them.
pub const WORKERS: usize = 2;

pub struct Node {
    pub id: NodeId,
    /// Incremented when a process starts or ends.
    pub life: u64,
    pub alive: bool,
    pub paused_until: u64,
    /// Until this time it applies no maps, as if a long command held a partition.
    pub lags_until: u64,
    /// The node's clock: its value when the process started, the true time then, and its speed in
    /// thousandths.
    clock: (u64, u64, u64),
    pub incarnation: u64,
    pub state: Arc<State>,
    pub copies: Reconciler,
    leader: Leader,
    pub timekeeper: Timekeeper,
    pub wall_clock: WallClock,
    is_looking: bool,
    is_proving: bool,
    late: LateAnswers,
    pub raft: Raft,
    /// The records of its append-only log that are synced.
    pub disk: Vec<u8>,
    /// The number of its machine, which gives it its address.
    machine: usize,
    /// Its `dir`, in a run with an operator.
    dir: Option<Rc<TempDir>>,
    /// The connections opened by this node.
    pub links: BTreeMap<(usize, bool), ConnId>,
    pub streams: Streams,
    pub process: Process,
    is_witness: bool,
    pub is_leaving: bool,
    /// Whether it is to be drained.
    pub is_drained: bool,
    /// Whether the node is shutting down: it no longer requests a lease or follows the map.
    pub is_stopping: bool,
    /// What a gateway has instead of the tasks in this file.
    pub gateway: Option<Gateway>,
    pub contact: Contact,
}

impl Node {
    pub fn is_gateway(&self) -> bool {
        self.gateway.is_some()
    }
}

fn member(node: &Node) -> Member {
    Member {
        id: node.id,
        incarnation: node.incarnation,
        host: format!("n{}", node.machine + 1),
        port: 1,
        tls_port: 0,
        memcached_port: 0,
        cluster_port: 2,
        zone: String::new(),
        witness: node.is_witness,
        standing: Standing::Up,
    }
}

fn new_state(setting: &world::Setting, dir: Option<&TempDir>) -> Arc<State> {
    let (operated, memory, workload) = (setting.persistence.zip(dir), setting.memory, setting.workload);
    let databases = setting.databases().to_string();
    let mut directives = vec![("save", ""), ("appendfsync", "always"), ("databases", &databases)];
    if workload == Some(Workload::Messages) {
        directives.push(("notify-keyspace-events", "E$"));
    }
    if let Some((persistence, dir)) = operated {
        directives = vec![("dir", dir.to_str().expect("a plain path")), ("workers", "1")];
        directives.extend(Cache::ALL.into_iter().filter_map(|cache| Some(("cache", cache.directive()?))));
        directives.extend(persistence.directives());
    }
    if setting.ballast > 0 {
        directives.extend(crate::catching_up::SMALL_NODES);
    }
    // Hot strings would blur how full a cache is.
    if setting.compresses && memory.is_none() {
        directives.push(("compression", "yes"));
    }
    let mut config = Config::default();
    for (name, value) in directives {
        config.set(name, value).expect("a directive");
    }
    memory.inspect(|memory| memory.limit(&mut config));
    let mut state = State::new(config, 1, shoal::internals::command::server::acl::catalogue());
    if memory.is_some() {
        simulated::count_databases(&state);
    }
    let awaited = std::mem::take(&mut state.cluster.awaited);
    state.cluster = Cluster::with_clock_by_hand();
    (state.cluster.awaited, state.cluster.workers) = (awaited, WORKERS);
    // Near nodes keep the reads of pipelines out of transactions.
    state.cluster.distance_ns = u64::from(setting.seed % 3 == 1).into();
    Arc::new(state)
}

fn identity(node: NodeId, incarnation: u64) -> Identity {
    Identity {
        cluster: CLUSTER,
        node,
        incarnation,
        secret: Vec::new(),
        key: 0,
        is_open: false,
        password: Vec::new(),
        versions: VERSIONS,
        tls: None,
    }
}

/// The node's clock in ns.
pub fn clock(w: &World, at: usize) -> u64 {
    let (base, since, rate) = w.nodes[at].clock;
    base + (w.now - since) * rate / 1000
}

/// Updates the time in the node's state.
pub fn set_clock(w: &World, at: usize) {
    w.nodes[at].state.cluster.set_clock(clock(w, at));
}

fn new_process(w: &mut World, id: NodeId, machine: usize, raft: Raft, life: u64) -> Node {
    let incarnation = w.rng.u64(1..);
    let (old, persistence) = (w.nodes.get(consensus::place(id)), w.setting.persistence);
    let is_new = old.is_none();
    let wall_clock = old.map(|old| old.wall_clock).unwrap_or_default();
    let dir = old.map_or_else(
        || persistence.map(|_| Rc::new(TempDir::new().expect("a directory"))),
        |old| old.dir.clone(),
    );
    crate::kernel::set_time(w.now, w.skew(consensus::place(id)));
    let state = new_state(&w.setting, dir.as_deref());
    crate::pipelines::add_users(&state);
    state.cluster.identify(identity(id, incarnation));
    if w.setting.reads_locally {
        state.cluster.read_leases.allow(state.config.read_locally());
    }
    let (rate, base) = (w.rng.u64(950..=1050), w.rng.u64(MS..1_000_000 * MS));
    // Loading notes from when on the partitions have the records of requests.
    state.cluster.set_clock(base);
    let disk =
        w.nodes.get_mut(consensus::place(id)).map(|old| std::mem::take(&mut old.disk)).unwrap_or_default();
    if is_gateway(id) {
        shoal::internals::node::simulated::gateways::prepare(&state, id);
    } else if w.setting.has_log() {
        shoal::internals::persistence::log::replay::restore(&state, &disk);
    }
    if dir.is_some() {
        simulated::start(&state, CLUSTER, !is_new && !w.setting.has_log()).expect("a node starts");
    }
    Node {
        id,
        life,
        alive: true,
        paused_until: 0,
        lags_until: 0,
        clock: (base, w.now, rate),
        incarnation,
        // Keys are few and small here, so copies are transferred in many small parts.
        copies: Reconciler::new(id, incarnation, Pace::new(24)),
        streams: Streams::default(),
        process: Process::start(&state),
        state,
        leader: Leader::default(),
        wall_clock,
        timekeeper: Timekeeper::new(id, incarnation),
        is_looking: false,
        is_proving: false,
        late: LateAnswers::default(),
        raft,
        disk,
        machine,
        dir,
        links: BTreeMap::new(),
        is_witness: w.setting.witness == Some(consensus::place(id)),
        is_leaving: false,
        is_drained: false,
        is_stopping: false,
        gateway: is_gateway(id).then(|| Gateway::new(id)),
        contact: Contact::default(),
    }
}

/// Creates a node that has not founded or joined a cluster yet.
fn create(w: &mut World, machine: usize) -> usize {
    let id = w.nodes.len() as NodeId + 1;
    let node = new_process(w, id, machine, Raft::default(), 1);
    w.nodes.push(node);
    w.nodes.len() - 1
}

/// Creates the process of the gateway `id`, in place of an earlier one if there is any.
pub fn create_gateway(w: &mut World, id: NodeId) {
    let at = consensus::place(id);
    let life = w.nodes.get(at).map_or(1, |old| old.life + 1);
    let node = new_process(w, id, at, Raft::default(), life);
    match w.nodes.get_mut(at) {
        Some(old) => *old = node,
        None => w.nodes.push(node),
    }
}

/// The first node founds the cluster.
pub fn found(w: &mut World) {
    let at = create(w, 0);
    let me = member(&w.nodes[at]);
    let copies = w.setting.copies;
    consensus::found(w, at, Change::Found { cluster: CLUSTER, member: me, copies });
    if w.setting.persistence.is_some() {
        let caches = w.nodes[at].state.config.get(&[b"cache"]).remove(0).1.into_bytes();
        consensus::found(w, at, Change::Set(vec![(Setting::Directive("cache".into()), Some(caches))]));
    }
    set_clock(w, at);
    let cluster = &w.nodes[at].state.cluster;
    cluster.extend_lease(cluster.now_ns() + LEASE_MS * MS);
    cluster.turn_on(w.nodes[at].id);
    begin(w, at);
    w.on_node(at, 0, move |w| follow(w, at));
}

/// Lets another node join through any running member.
pub fn join(w: &mut World) {
    join_at(w, w.nodes.len());
}

/// [`join`] for a node on this `machine`, which another may have had before.
pub fn join_at(w: &mut World, machine: usize) {
    let at = create(w, machine);
    w.note(|| format!("n{at} is new"));
    w.nodes[at].state.cluster.turn_on(w.nodes[at].id);
    begin(w, at);
    ask_to_join(w, at);
}

fn ask_to_join(w: &mut World, at: usize) {
    let others: Vec<usize> = w.members().filter(|other| *other != at && w.nodes[*other].alive).collect();
    let again = move |w: &mut World| w.on_node(at, 200 * MS, move |w| ask_to_join(w, at));
    if others.is_empty() {
        return again(w);
    }
    let seed = others[w.rng.usize(..others.len())];
    let (me, replaces) = (member(&w.nodes[at]), known_process(w, at));
    ask(w, at, seed, Body::Join(me, replaces), PATIENCE, move |w, heard| {
        if !matches!(heard, Heard::Answer(_)) {
            again(w);
        }
    });
}

/// Ends a node's process.
pub fn stop(w: &mut World, at: usize) {
    w.note(|| format!("n{at} is gone"));
    let life = w.nodes[at].life;
    w.nodes[at].alive = false;
    w.nodes[at].life += 1;
    w.nodes[at].paused_until = 0;
    consensus::lose_process(w, at);
    network::lose_process(w, at, life);
    crate::clients::lose_process(w, at);
    crate::sessions::lose_process(w, at);
    crate::checks::after_end(w);
}

/// Restarts a node with its disk and an empty memory.
pub fn restart(w: &mut World, at: usize) {
    if w.nodes[at].alive {
        return;
    }
    w.note(|| format!("n{at} starts again"));
    let (id, raft, life) = (w.nodes[at].id, w.nodes[at].raft.reopened(), w.nodes[at].life + 1);
    w.nodes[at] = new_process(w, id, w.nodes[at].machine, raft, life);
    w.nodes[at].state.cluster.turn_on(id);
    begin(w, at);
    w.on_node(at, 0, move |w| tell(w, at));
}

/// The process of a node that the cluster knows, as far as the node has learned.
fn known_process(w: &World, at: usize) -> u64 {
    consensus::map_of(w, at).members.get(&w.nodes[at].id).map_or(0, |member| member.incarnation)
}

/// Announces the new process to the cluster until it is acknowledged.
fn tell(w: &mut World, at: usize) {
    let (me, replaces) = (member(&w.nodes[at]), known_process(w, at));
    let then = move |w: &mut World, heard: Heard| {
        if !matches!(heard, Heard::Answer(_)) {
            w.on_node(at, 100 * MS, move |w| tell(w, at));
        }
    };
    if consensus::leader(w, at) == Some(w.nodes[at].id) {
        return admit(w, at, me, replaces, move |w, admitted| {
            then(w, if admitted { Heard::Answer(Answer::Done) } else { Heard::Refused });
        });
    }
    ask_leader(w, at, Body::Join(me, replaces), PATIENCE, then);
}

fn begin(w: &mut World, at: usize) {
    consensus::begin(w, at);
    if w.setting.memory.is_some() {
        crate::full::evict_regularly(w, at);
    }
    w.on_node(at, 0, move |w| process::tick(w, at));
    w.on_node(at, 0, move |w| crate::clocks::keep_time(w, at));
    w.on_node(at, 0, move |w| beat(w, at));
    w.on_node(at, MS, move |w| look(w, at));
    w.on_node(at, 2 * MS, move |w| care(w, at));
}

/// Tells the node's state who votes and who leads.
pub fn tell_voters(w: &World, at: usize) {
    let state = &w.nodes[at].state;
    simulated::note_voters(state, w.group.voters.clone(), consensus::electorates(w).len() > 1);
    state.cluster.note_leader(consensus::leader(w, at));
}

// Requests.

/// Sends a request over a control link, and waits for the answer for at most `limit` ns.
pub fn ask(
    w: &mut World,
    from: usize,
    to: usize,
    body: Body,
    limit: u64,
    then: impl FnOnce(&mut World, Heard) + 'static,
) {
    let waiting = Waiting::new(then);
    let late = waiting.clone();
    w.on_node(from, limit, move |w| late.tell(w, Heard::Unknown));
    link(w, from, to, Kind::Control, 2000 * MS, move |w, conn| match conn {
        Some(conn) => network::request(w, conn, body, waiting),
        None => waiting.tell(w, Heard::NotSent),
    });
}

/// An existing connection, or a new one.
pub fn link(
    w: &mut World,
    from: usize,
    to: usize,
    kind: Kind,
    limit: u64,
    then: impl FnOnce(&mut World, Option<ConnId>) + 'static,
) {
    let key = (to, kind == Kind::Hints);
    if let Some(conn) = w.nodes[from].links.get(&key).copied().filter(|conn| w.net.is_usable(*conn)) {
        return then(w, Some(conn));
    }
    network::connect(w, from, to, limit, move |w, conn| {
        if let Some(conn) = conn {
            w.nodes[from].links.insert(key, conn);
        }
        then(w, conn);
    });
}

fn ask_leader(
    w: &mut World,
    at: usize,
    body: Body,
    limit: u64,
    then: impl FnOnce(&mut World, Heard) + 'static,
) {
    let known =
        consensus::leader(w, at).filter(|leader| consensus::map_of(w, at).members.contains_key(leader));
    match known {
        Some(leader) => ask(w, at, consensus::place(leader), body, limit, then),
        None => then(w, Heard::NotSent),
    }
}

/// Asks the leader to make a change; `None` if the outcome is unknown.
pub fn propose(
    w: &mut World,
    at: usize,
    change: Change,
    then: impl FnOnce(&mut World, Option<Outcome>) + 'static,
) {
    consensus::propose(w, at, Entry::Change(change.clone()), move |w, outcome| match outcome {
        Ok(outcome) => then(w, Some(outcome)),
        Err(()) => ask_leader(w, at, Body::Propose(change), PATIENCE, move |w, heard| match heard {
            Heard::Answer(Answer::Outcome(outcome)) => then(w, Some(outcome)),
            _ => then(w, None),
        }),
    });
}

/// Handles a message from a connection.
pub fn handle(w: &mut World, at: usize, conn: ConnId, id: u64, body: Body) {
    match body {
        Body::Lease(asker) => {
            let left = grant(w, at, asker);
            network::reply(w, conn, id, left.map(Answer::Lease));
        }
        Body::Sponsor(gateway) => {
            let grant = gateways::sponsor(w, at, gateway);
            network::reply(w, conn, id, grant.map(Answer::Sponsorship));
        }
        Body::Listing(asker, requests) => gateways::change_list(w, at, asker, requests, move |w, is_done| {
            network::reply(w, conn, id, is_done.then_some(Answer::Done));
        }),
        Body::Clock => {
            let reading = crate::clocks::reading(w, at);
            network::reply(w, conn, id, Some(Answer::Clock(reading)));
        }
        Body::Propose(change) => consensus::propose(w, at, Entry::Change(change), move |w, outcome| {
            network::reply(w, conn, id, outcome.ok().map(Answer::Outcome));
        }),
        Body::Positions(asked) => {
            let state = &w.nodes[at].state;
            let mut positions = reconciler::positions(state, &asked);
            if w.errs(Fault::WithholdsHints, 100) {
                let kept = positions.iter_mut().flatten().filter(|position| position.last.is_none());
                kept.for_each(|position| position.further.clear());
            }
            network::reply(w, conn, id, positions.ok().map(Answer::Positions));
        }
        Body::Queries(queries) => {
            let answers = crate::catching_up::answer(w, at, &queries);
            network::reply(w, conn, id, Some(Answer::Copies(answers)));
        }
        Body::Join(member, replaces) => {
            if w.nodes[at].raft.role == Role::Leader {
                return admit(w, at, member, replaces, move |w, admitted| {
                    network::reply(w, conn, id, admitted.then_some(Answer::Done));
                });
            }
            ask_leader(w, at, Body::Join(member, replaces), PATIENCE, move |w, heard| {
                let admitted = matches!(heard, Heard::Answer(_));
                network::reply(w, conn, id, admitted.then_some(Answer::Done));
            });
        }
        Body::Replication(records) => streams::take_records(w, at, conn, id, records),
        Body::Hint(message) => {
            let (from, now_ns) = (w.net.maker(conn) as NodeId + 1, clock(w, at));
            let state = &w.nodes[at].state;
            let is_kept = state.hints.take(from, &message, &state.cluster.map(), now_ns);
            network::reply(w, conn, id, is_kept.then_some(Answer::Done));
        }
    }
}

fn admit(
    w: &mut World,
    at: usize,
    member: Member,
    replaces: u64,
    then: impl FnOnce(&mut World, bool) + 'static,
) {
    consensus::propose(w, at, Entry::Learner(member.id), move |w, added| match added {
        Ok(_) => {
            let Some(entry) = crate::disks::admission(w, at, member, replaces) else { return then(w, false) };
            consensus::propose(w, at, entry, move |w, joined| {
                then(w, joined.is_ok_and(|outcome| !matches!(outcome, Outcome::Refused(_))));
            });
        }
        Err(()) => then(w, false),
    });
}

// Leases.

fn beat(w: &mut World, at: usize) {
    if w.nodes[at].is_stopping {
        return;
    }
    let me = w.nodes[at].id;
    let leader = consensus::leader(w, at);
    let asker = Asker {
        node: me,
        incarnation: w.nodes[at].incarnation,
        version: w.nodes[at].state.cluster.version(),
        relies_on_keepers: w.nodes[at].state.cluster.relies_on_keepers(),
        is_too_far: w.nodes[at].late.is_too_far(leader),
    };
    let asked_ns = clock(w, at);
    let then = move |w: &mut World, left_ns: Option<u64>| {
        if let Some(left_ns) = left_ns.filter(|_| !w.nodes[at].is_stopping) {
            let more_ns = if w.errs(Fault::OutstaysItsLease, 100) { 3000 * MS } else { 0 };
            w.nodes[at].state.cluster.extend_lease(asked_ns + left_ns + more_ns);
        }
        w.on_node(at, BEAT, move |w| beat(w, at));
    };
    if leader == Some(me) {
        let left_ns = grant(w, at, asker);
        return then(w, left_ns);
    }
    ask_leader(w, at, Body::Lease(asker), 3 * BEAT, move |w, heard| {
        w.nodes[at].late.note(!matches!(heard, Heard::Unknown));
        match heard {
            Heard::Answer(Answer::Lease(left_ns)) => then(w, Some(left_ns)),
            _ => then(w, None),
        }
    });
}

fn grant(w: &mut World, at: usize, asker: Asker) -> Option<u64> {
    let (map, now_ns) = (consensus::map_of(w, at), clock(w, at));
    w.nodes[at].leader.grant(&map, asker, now_ns).ok()
}

// Tasks of a leader.

fn look(w: &mut World, at: usize) {
    w.on_node(at, LOOK, move |w| look(w, at));
    if w.nodes[at].raft.role != Role::Leader {
        return w.nodes[at].leader.resign();
    }
    let term = w.nodes[at].raft.term;
    w.nodes[at].leader.lead(term);
    prove(w, at);
    if w.nodes[at].leader.has_proved() && !w.nodes[at].is_looking {
        look_after_members(w, at);
    }
}

fn prove(w: &mut World, at: usize) {
    let asked_ns = clock(w, at);
    if w.nodes[at].is_proving || !w.nodes[at].leader.is_to_prove(asked_ns) {
        return;
    }
    w.nodes[at].is_proving = true;
    consensus::confirm(w, at, move |w, leads| {
        w.nodes[at].is_proving = false;
        if leads {
            let (now_ns, map, term) = (clock(w, at), consensus::map_of(w, at), w.nodes[at].raft.term);
            w.nodes[at].leader.proved(term, asked_ns, &map, now_ns);
        }
    });
}

fn look_after_members(w: &mut World, at: usize) {
    let (map, now_ns) = (consensus::map_of(w, at), clock(w, at));
    let ended = map.members.keys().filter(|node| network::refuses(w, at, consensus::place(**node)));
    let ended = ended.copied().collect();
    w.nodes[at].leader.note_processes(VecSet::new(), ended);
    w.nodes[at].leader.delay_rebuilds(w.setting.rebuild_delay_ms * MS, VecSet::new());
    let timeout_s = w.nodes[at].state.absence_timeout_s();
    w.nodes[at].leader.wait_for_absent(timeout_s);
    let mut changes = w.nodes[at].leader.wants(&map, now_ns);
    let is_wiped = |node: &&NodeId| {
        let at = consensus::place(**node);
        w.nodes[at + 1..].iter().any(|later| later.alive && later.machine == w.nodes[at].machine)
    };
    changes
        .extend(map.members.keys().filter(is_wiped).filter_map(|node| simulated::without_disk(&map, *node)));
    crate::planted::hurry_hint_holders(w, &map, &mut changes);
    if changes.is_empty() {
        return set_voters(w, at);
    }
    w.nodes[at].is_looking = true;
    consensus::propose(w, at, Entry::Change(Change::Several(changes)), move |w, outcome| {
        w.nodes[at].is_looking = false;
        if outcome.is_ok() {
            set_voters(w, at);
        }
    });
}

fn set_voters(w: &mut World, at: usize) {
    let map = consensus::map_of(w, at);
    let now_ns = clock(w, at);
    let is_there = |node| w.nodes[at].leader.has_heard_of(node, now_ns);
    if let Some(voters) = choose_voters(&map, &w.group.voters, &w.group.learners, is_there) {
        w.nodes[at].is_looking = true;
        consensus::propose(w, at, Entry::Voters(voters), move |w, _| w.nodes[at].is_looking = false);
    }
}

// Tasks of a member, and replication.

/// Applies the metadata known to the node.
pub fn follow(w: &mut World, at: usize) {
    let map = consensus::map_of(w, at);
    let node = &mut w.nodes[at];
    let knows = map.members.get(&node.id).is_some_and(|me| me.incarnation == node.incarnation);
    let has_time = node.timekeeper.base().is_some();
    if !knows || !has_time || node.is_stopping || map.version == node.state.cluster.version() {
        return;
    }
    if node.lags_until > w.now {
        let wait = node.lags_until - w.now;
        return w.on_node(at, wait, move |w| follow(w, at));
    }
    let version = map.version;
    let now_ns = node.state.cluster.now_ns();
    let actions = node.copies.adopt(&node.state, map, now_ns);
    w.note(|| format!("n{at} adopts {version}"));
    carry_out(w, at, actions);
    // All nodes start with the same settings, and these never change.
    w.nodes[at].state.cluster.note_settled(version);
    gateways::tell_news(w, at);
    let soon = w.rng.u64(..MS / 4);
    w.on_node(at, soon, move |w| care_once(w, at));
}

fn care(w: &mut World, at: usize) {
    care_once(w, at);
    let is_busy = w.nodes[at].copies.is_busy(&w.nodes[at].state.cluster.map());
    w.on_node(at, if is_busy { 10 * MS } else { 100 * MS }, move |w| care(w, at));
}

/// Has the reconciler of a node look at its partitions.
pub fn care_once(w: &mut World, at: usize) {
    let node = &mut w.nodes[at];
    let now_ns = node.state.cluster.now_ns();
    let actions = node.copies.look(&node.state, now_ns);
    carry_out(w, at, actions);
    crate::disks::ask_inventories(w, at);
}

pub fn carry_out(w: &mut World, at: usize, actions: Vec<Action>) {
    crate::catching_up::after_reconciling(w, at);
    for action in actions {
        match action {
            Action::Send(stream) => streams::begin_stream(w, at, stream),
            Action::Propose(reason, change) => propose_for(w, at, reason, change),
            Action::Query { node, queries } => crate::catching_up::query(w, at, node, queries),
            Action::AskPositions { node, questions } => ask_positions(w, at, node, questions),
        }
    }
}

fn propose_for(w: &mut World, at: usize, reason: Reason, change: Change) {
    w.note(|| format!("n{at} asks for {}", brief(&Entry::Change(change.clone()))));
    propose(w, at, change.clone(), move |w, outcome| {
        let node = &mut w.nodes[at];
        let actions = node.copies.proposed(reason, &change, outcome);
        carry_out(w, at, actions);
    });
}

fn ask_positions(w: &mut World, at: usize, id: NodeId, questions: Vec<Question>) {
    let body = Body::Positions(questions.clone());
    ask(w, at, consensus::place(id), body, 500 * MS, move |w, heard| {
        let told =
            if let Heard::Answer(Answer::Positions(positions)) = heard { Some(positions) } else { None };
        // Effects contain the real time, which must stay out of the trace.
        let ids = |told: &Position| told.further.iter().map(|entry| entry.id).collect::<Vec<_>>();
        let brief: Option<Vec<_>> =
            told.as_ref().map(|told| told.iter().map(|one| (one.last, ids(one), one.recall)).collect());
        w.note(|| format!("n{at} hears from n{} of positions {questions:?}: {brief:?}", id - 1));
        let node = &mut w.nodes[at];
        follower::take_over(&node.state, id, &questions, told.as_deref().unwrap_or_default());
        let now_ns = node.state.cluster.now_ns();
        let actions = node.copies.told_positions(&node.state, id, &questions, told.as_deref(), now_ns);
        carry_out(w, at, actions);
    });
}

/// A short description of a change.
pub fn brief(entry: &Entry) -> String {
    match entry {
        Entry::Change(Change::Admit { member, replaces }) => {
            format!("Admit({} {:x} in place of {replaces:x})", member.id, member.incarnation)
        }
        Entry::Change(Change::Several(changes)) => format!("{changes:?}"),
        other => format!("{other:?}"),
    }
}
