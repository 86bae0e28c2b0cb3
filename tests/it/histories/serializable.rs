//! Records what concurrent clients of three nodes see while one node after the other is killed, stopped or paused, and
//! has `checker.rs` judge it.
//!
//! Clients append unique values to lists and read them: by plain requests, transactions, scripts and WATCH, alone or in
//! pipelines. Some of these also push to queues, on which other requests block. `SHOAL_HISTORY_SEED` sets the choices of
//! clients and faults, but not their timing. Faults follow each other for `SHOAL_HISTORY_SECONDS`.

use std::collections::BTreeSet;
use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use shoal_testkit::resp::{Client, encode};
use shoal_testkit::{TempDir, Value};

use super::checker::{self, Element, End, Key, Operation, Outcome, Step};
use super::nodes::{self, Fault, Node, PATIENCE, await_whole};
use super::setting;
use crate::harness::slow_way::Speed;
use crate::harness::text;
use crate::keyspace::info;

const CLIENTS: usize = 12;
/// How many lists are in use at a time, and after how many elements the oldest gives way: reads stay short.
const LISTS: usize = 5;
const ELEMENTS_PER_LIST: usize = 30;
/// The same for hot lists, which must stay in use after the nodes have found them contended.
const HOT_LISTS: usize = 3;
const ELEMENTS_PER_HOT_LIST: usize = 120;
/// The lists from this one on are used by one client each.
const FIRST_OWN_LIST: Key = 1_000_000;
/// How long a message takes between distant nodes.
const DISTANCE: Option<Duration> = Some(Duration::from_millis(2));
const QUEUES: usize = 2;
/// The list to which BLMOVE moves elements.
const KEPT: &str = "kept";
/// Runs the steps in ARGV, each a key and an element, or `-` to read.
const SCRIPT: &str = "local replies = {}
    for at = 1, #ARGV, 2 do
        local key, element = ARGV[at], ARGV[at + 1]
        table.insert(replies, element == '-' and redis.call('LRANGE', key, 0, -1) or redis.call('RPUSH', key, element))
    end
    return replies";

#[test]
fn sharded_lists_are_strictly_serializable_under_faults() {
    run(Placement::Sharded, Mix::Even, None);
}

#[test]
fn unsharded_lists_are_strictly_serializable_under_faults() {
    run(Placement::Unsharded, Mix::Even, None);
}

#[test]
fn lists_are_strictly_serializable_while_regions_come_and_go_under_faults() {
    run(Placement::Changing, Mix::Even, None);
}

#[test]
fn distant_lists_are_strictly_serializable_under_faults() {
    run(Placement::Sharded, Mix::Even, DISTANCE);
}

#[test]
fn hot_lists_are_strictly_serializable_under_faults() {
    run(Placement::Sharded, Mix::Hot, None);
}

#[test]
fn distant_hot_lists_are_strictly_serializable_under_faults() {
    run(Placement::Sharded, Mix::Hot, DISTANCE);
}

#[test]
fn long_pipelines_are_strictly_serializable_under_faults() {
    run(Placement::Sharded, Mix::Long, None);
}

#[test]
fn long_pipelines_are_strictly_serializable_while_distant_regions_come_and_go_under_faults() {
    run(Placement::Changing, Mix::Long, DISTANCE);
}

#[test]
fn local_reads_are_strictly_serializable_under_faults() {
    run(Placement::Sharded, Mix::Reading, None);
}

#[test]
fn local_reads_are_strictly_serializable_while_distant_regions_come_and_go_under_faults() {
    run(Placement::Changing, Mix::Reading, DISTANCE);
}

#[test]
#[should_panic = "Cycle"]
fn planted_stale_reads_are_found() {
    run(Placement::Sharded, Mix::Stale, DISTANCE);
}

/// What the clients send.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Mix {
    /// Mostly plain requests.
    Even,
    /// Mostly transactions and scripts, on fewer lists.
    Hot,
    /// Pipelines that are long enough to be combined, mostly on lists of their own client.
    Long,
    /// Mostly reads, with a copy on each node.
    Reading,
    /// The same after READONLY, while writes wait for no replica. There are no faults.
    Stale,
}

impl Mix {
    /// The field of INFO that shows that requests have gone the way that is to be tested.
    fn way(self) -> &'static str {
        match self {
            Mix::Even => "total_commands_processed",
            Mix::Reading | Mix::Stale => "shoal_local_reads",
            Mix::Hot => "shoal_transactions_ordered",
            Mix::Long => "shoal_requests_combined",
        }
    }
}

/// Where the keys lie.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Placement {
    Unsharded,
    Sharded,
    /// Regions gather them and dissolve all the time.
    Changing,
}

/// Has the clients stop, also if the test fails.
pub struct Stop<'s>(pub &'s AtomicBool);

impl Drop for Stop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

fn run(placement: Placement, mix: Mix, delay: Option<Duration>) {
    let is_sharded = placement != Placement::Unsharded;
    // Two such clusters would keep each other from renewing their leases on a small machine.
    static TURN: Mutex<()> = Mutex::new(());
    let _turn = TURN.lock();
    let (seed, seconds) = (setting("SHOAL_HISTORY_SEED", 1), setting("SHOAL_HISTORY_SECONDS", 10));
    let mut rng = fastrand::Rng::with_seed(seed * 3 + placement as u64);
    let base = TempDir::new().expect("a directory");
    // A lease that lapses on a busy machine would be a second fault at the same time.
    let lease_ms = setting("SHOAL_HISTORY_LEASE_MS", 1500);
    let mut directives = vec!["--region-auto", "no", "--sharded", if is_sharded { "yes" } else { "no" }];
    match mix {
        Mix::Reading => directives.extend(["--copies", "3"]),
        Mix::Stale => directives.extend(["--copies", "3", "--ack", "primary"]),
        Mix::Even | Mix::Hot | Mix::Long => {}
    }
    let mut nodes = nodes::start(&base, lease_ms, delay.map(Speed::new).as_ref(), &directives);
    let shared = Arc::new(Shared {
        nodes: nodes.iter().map(|node| (node.place.addr, Arc::clone(&node.lives))).collect(),
        is_sharded,
        mix,
        began: Instant::now(),
        elements: AtomicU64::new(0),
        region_changes: AtomicU64::new(0),
        history: Mutex::default(),
        stop: AtomicBool::new(false),
    });
    let start = |number| {
        let session = Session { number, shared: Arc::clone(&shared), rng: rng.fork(), connection: None };
        std::thread::spawn(move || session.run())
    };
    let stop = Stop(&shared.stop);
    let clients: Vec<_> = (0..CLIENTS).map(start).collect();
    let (own, own_rng) = (Arc::clone(&shared), rng.fork());
    let changing =
        (placement == Placement::Changing).then(|| std::thread::spawn(move || change_regions(&own, own_rng)));

    // However short the run, it has these three.
    let (mut due, mut faults) = (vec![Fault::Kill, Fault::Stop, Fault::Pause], Vec::new());
    rng.shuffle(&mut due);
    let (way, mut has_taken_way) = (mix.way(), false);
    let has_taken = |node: &Node| info(&mut Client::connect(node.place.addr).expect("it runs"), way) > 0;
    let changes = || shared.region_changes.load(Ordering::Relaxed);
    let lacks_changes = || placement == Placement::Changing && changes() < 3;
    // On a busy machine, regions change too slowly for a short run.
    let length_s = || if lacks_changes() { seconds + 120 } else { seconds };
    while !due.is_empty() || shared.began.elapsed().as_secs() < length_s() {
        std::thread::sleep(Duration::from_millis(rng.u64(300..1000)));
        // A restart resets the counters of its node.
        has_taken_way |= nodes.iter().any(has_taken);
        let (fault, at_us) = (due.pop().unwrap_or_else(|| Fault::any(&mut rng)), shared.now_us());
        if mix != Mix::Stale {
            faults.push(format!("{} at {at_us}", fault.cause(&mut rng, &mut nodes)));
        }
        await_whole(&nodes, &faults);
    }
    drop(stop);
    clients.into_iter().for_each(|client| client.join().expect("it does not panic"));
    if let Some(changing) = changing {
        changing.join().expect("it does not panic");
    }
    judge(&shared, &nodes, &format!("seed {seed}, {faults:?}, changes of regions: {}", changes()));
    assert!(!lacks_changes(), "only {} regions were made or dissolved", changes());
    has_taken_way |= nodes.iter().any(has_taken);
    assert!(has_taken_way, "{way} stayed 0");
}

/// Makes and dissolves regions until the clients stop.
fn change_regions(shared: &Shared, mut rng: fastrand::Rng) {
    let mut regions = ["list:", "list:1", "queue:", ""].map(|prefix| (prefix, false));
    while !shared.stop.load(Ordering::Relaxed) {
        let ((prefix, exists), node) =
            (&mut regions[rng.usize(..4)], shared.nodes[rng.usize(..shared.nodes.len())].0);
        let order = ["CLUSTER", "REGION", if *exists { "DEL" } else { "ADD" }, "0", prefix];
        let reply = Client::connect(node).and_then(|mut client| client.call(&order));
        // An order to a node that is down is given again.
        *exists ^= reply.is_ok();
        if reply.is_ok_and(|reply| !reply.is_error()) {
            shared.region_changes.fetch_add(1, Ordering::Relaxed);
        }
        std::thread::sleep(Duration::from_millis(rng.u64(..200)));
    }
}

/// Fails if the history has anomalies. All of it is then kept in a file.
fn judge(shared: &Shared, nodes: &[Node], title: &str) {
    let history = shared.history.lock().expect("nobody panics");
    let mut client = Client::connect(nodes[0].place.addr).expect("it runs");
    let mut read =
        |key: &str| elements(&client.line(&format!("LRANGE {key} 0 -1")).expect("a reply")).expect("a list");
    let used: BTreeSet<Key> =
        history.iter().flat_map(|operation| &operation.steps).filter_map(Step::list).collect();
    let end = End {
        lists: used.into_iter().map(|key| (key, read(&list(key)))).collect(),
        queued: (0..QUEUES).flat_map(|key| read(&queue(key))).collect(),
        kept: read(KEPT),
    };
    let count = |outcome| history.iter().filter(|operation| operation.outcome == outcome).count();
    let [done, refused, unknown] = [Outcome::Done, Outcome::Refused, Outcome::Unknown].map(count);
    let told = history.iter().filter(|operation| operation.note.contains("-UNKNOWN")).count();
    println!("{title}: {done} done, {refused} refused, {unknown} unknown, {told} of them by a reply");
    let found = checker::check(&history, &end);
    if !found.is_empty() {
        let name = format!("history-{}-{}.txt", std::process::id(), nodes[0].place.addr.port());
        let path = std::path::Path::new(env!("CARGO_TARGET_TMPDIR")).join(name);
        let lines: String = history.iter().enumerate().map(|(at, one)| format!("#{at} {one:?}\n")).collect();
        let logs: String = nodes.iter().map(Node::all_logged).collect();
        std::fs::write(&path, format!("{title}\n{found:#?}\n{lines}{end:?}{logs}")).expect("a file");
        let first = &found[..found.len().min(5)];
        panic!("{title}: {} anomalies, all in {}: {first:#?}", found.len(), path.display());
    }
    assert!(done > unknown && !end.kept.is_empty(), "{title}: too little was done to tell");
}

/// What all clients use.
struct Shared {
    /// The address of each node, and its [`Node::lives`].
    nodes: Vec<(std::net::SocketAddr, Arc<AtomicUsize>)>,
    is_sharded: bool,
    mix: Mix,
    began: Instant,
    /// How many elements have been given out.
    elements: AtomicU64,
    /// How many regions were made or dissolved.
    region_changes: AtomicU64,
    history: Mutex<Vec<Operation>>,
    stop: AtomicBool,
}

impl Shared {
    fn now_us(&self) -> u64 {
        self.began.elapsed().as_micros() as u64
    }

    /// The lists that all clients use now.
    fn lists(&self) -> std::ops::Range<Key> {
        let (count, elements_each) = match self.mix {
            Mix::Even | Mix::Reading | Mix::Stale => (LISTS, ELEMENTS_PER_LIST),
            Mix::Long => (LISTS, CLIENTS * ELEMENTS_PER_LIST),
            Mix::Hot => (HOT_LISTS, ELEMENTS_PER_HOT_LIST),
        };
        let oldest = self.elements.load(Ordering::Relaxed) as usize / elements_each;
        oldest..oldest + count
    }
}

fn list(key: Key) -> String {
    format!("list:{key}")
}

fn queue(key: Key) -> String {
    format!("queue:{key}")
}

fn elements(reply: &Value) -> Option<Vec<Element>> {
    let Value::Array(items) = reply else { return None };
    items.iter().map(|item| text(item).parse().ok()).collect()
}

/// The commands for some steps, of which the last one's reply tells their results.
struct Request {
    form: Form,
    steps: Vec<Step>,
    commands: Vec<Vec<String>>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Form {
    Plain,
    Multi,
    /// A transaction after WATCH. Its first step is the earlier read of the watched list, which must still hold.
    Watched,
    Script,
}

fn words(line: &str) -> Vec<String> {
    line.split(' ').map(String::from).collect()
}

/// The key of a step that is no pop, and the element that it writes.
fn operands(step: &Step) -> (String, Option<Element>) {
    match step {
        Step::Append { list: key, element, .. } => (list(*key), Some(*element)),
        Step::Read { list: key, .. } => (list(*key), None),
        Step::Push { queue: key, element } => (queue(*key), Some(*element)),
        Step::Pop { .. } => unreachable!("pops are requests of their own"),
    }
}

fn command(step: &Step) -> Vec<String> {
    words(&match operands(step) {
        (key, Some(element)) => format!("RPUSH {key} {element}"),
        (key, None) => format!("LRANGE {key} 0 -1"),
    })
}

impl Request {
    fn plain(step: Step) -> Request {
        Request { form: Form::Plain, commands: vec![command(&step)], steps: vec![step] }
    }

    fn multi(steps: Vec<Step>) -> Request {
        let commands = [words("MULTI")].into_iter().chain(steps.iter().map(command)).chain([words("EXEC")]);
        Request { form: Form::Multi, commands: commands.collect(), steps }
    }

    /// A script that declares the keys of its first `declared` steps, for this `place` in a pipeline.
    fn script(steps: Vec<Step>, declared: usize, place: usize) -> Request {
        // A node remembers which scripts have used undeclared keys, and runs them in another way. Until one has, its calls
        // go to their nodes at once, in no order for undeclared keys. So a pipeline must not have such a script twice.
        let source =
            if declared < steps.len() { format!("{SCRIPT} -- strays {place}") } else { SCRIPT.into() };
        let only_reads = steps.iter().all(|step| matches!(step, Step::Read { .. }));
        let mut command =
            vec![if only_reads { "EVAL_RO" } else { "EVAL" }.into(), source, declared.to_string()];
        command.extend(steps[..declared].iter().map(|step| operands(step).0));
        for (key, element) in steps.iter().map(operands) {
            command.extend([key, element.map_or("-".into(), |element| element.to_string())]);
        }
        Request { form: Form::Script, steps, commands: vec![command] }
    }

    /// Enters the results into the steps; `None` if the reply has another shape than they call for.
    fn note(&mut self, reply: &Value) -> Option<Outcome> {
        let (steps, replies) = match (self.form, reply) {
            (_, Value::Error(text)) => return text.starts_with(b"UNKNOWN ").then_some(Outcome::Unknown),
            (Form::Watched, Value::NullArray) => return Some(Outcome::Refused),
            (Form::Watched, _) => (&mut self.steps[1..], reply.items()),
            (Form::Multi | Form::Script, _) => (&mut self.steps[..], reply.items()),
            (Form::Plain, _) => (&mut self.steps[..], std::slice::from_ref(reply)),
        };
        for (step, reply) in steps.iter_mut().zip(replies) {
            match step {
                Step::Append { len, .. } => *len = Some(usize::try_from(reply.int()?).ok()?),
                Step::Read { seen, .. } => *seen = Some(elements(reply)?),
                Step::Push { .. } => _ = reply.int()?,
                Step::Pop { .. } if matches!(reply, Value::NullArray | Value::NullBulk) => {}
                Step::Pop { got, .. } => {
                    *got = Some(text(reply.items().last().unwrap_or(reply)).parse().ok()?)
                }
            }
        }
        (steps.len() == replies.len()).then_some(Outcome::Done)
    }
}

struct Connection {
    client: Client,
    node: usize,
    /// The node's [`Node::lives`] before it was opened.
    life: usize,
}

impl Connection {
    /// The reply to the last of `count` commands.
    fn last_reply(&mut self, count: usize) -> io::Result<Value> {
        let mut next = || self.client.recv_within(PATIENCE)?.ok_or(io::Error::from(io::ErrorKind::TimedOut));
        (1..count).try_for_each(|_| next().map(drop))?;
        next()
    }
}

/// A client that stays with one node for a while.
struct Session {
    number: usize,
    shared: Arc<Shared>,
    rng: fastrand::Rng,
    connection: Option<Connection>,
}

impl Session {
    fn run(mut self) {
        while !self.shared.stop.load(Ordering::Relaxed) {
            // A client that rests is not caught by the first moment of a fault, and sends during its later ones.
            let most_ms = if self.rng.u8(..20) == 0 { 500 } else { 10 };
            std::thread::sleep(Duration::from_millis(self.rng.u64(..most_ms)));
            if self.connection.is_none() || self.rng.u8(..100) == 0 {
                let node = self.rng.usize(..self.shared.nodes.len());
                let (addr, lives) = &self.shared.nodes[node];
                let life = lives.load(Ordering::SeqCst);
                self.connection = Client::connect(*addr).ok().map(|client| Connection { client, node, life });
                if let (Mix::Stale, Some(connection)) = (self.shared.mix, &mut self.connection) {
                    connection.client.line("READONLY").expect("its node runs");
                }
            }
            let requests = match self.rng.u8(..10) {
                0..3 => vec![self.request(0)],
                3..6 if self.shared.mix == Mix::Long => self.long_pipeline(),
                3..6 => (0..self.rng.usize(2..7)).map(|place| self.request(place)).collect(),
                6 => self.watched().into_iter().collect(),
                _ => vec![self.pop()],
            };
            self.perform(requests);
        }
    }

    fn step(&mut self) -> Step {
        let list = self.rng.usize(self.shared.lists());
        let element = || self.shared.elements.fetch_add(1, Ordering::Relaxed);
        match self.rng.u8(..20) {
            0 => Step::Push { queue: self.rng.usize(..QUEUES), element: element() },
            3..11 if self.shared.mix == Mix::Reading => Step::Read { list, seen: None },
            1..11 => Step::Append { list, element: element(), len: None },
            _ => Step::Read { list, seen: None },
        }
    }

    fn steps(&mut self) -> Vec<Step> {
        (0..self.rng.usize(1..5)).map(|_| self.step()).collect()
    }

    /// A step on a shared key and an append to a list of this client, in either order.
    fn own_and_shared(&mut self) -> Vec<Step> {
        let list = FIRST_OWN_LIST + self.shared.lists().start * CLIENTS + self.number;
        let element = self.shared.elements.fetch_add(1, Ordering::Relaxed);
        let mut steps = vec![Step::Append { list, element, len: None }, self.step()];
        self.rng.shuffle(&mut steps);
        steps
    }

    /// Requests on the lists of this client, of which some may also use a shared one.
    fn long_pipeline(&mut self) -> Vec<Request> {
        let (shares, has_scripts, len) = (self.rng.bool(), self.rng.bool(), self.rng.usize(8..24));
        let request = |place| {
            let mut steps = self.steps();
            for step in &mut steps {
                if let Step::Append { list, .. } | Step::Read { list, .. } = step
                    && !(shares && self.rng.u8(..10) == 0)
                {
                    *list = FIRST_OWN_LIST + *list * CLIENTS + self.number;
                }
            }
            match (self.rng.u8(..3), steps.len()) {
                (0, _) => Request::plain(steps.remove(0)),
                (1, declared) if has_scripts => Request::script(steps, declared, place),
                _ => Request::multi(steps),
            }
        };
        (0..len).map(request).collect()
    }

    fn request(&mut self, place: usize) -> Request {
        if self.shared.mix != Mix::Hot {
            return self.even_request(place);
        }
        match self.rng.u8(..10) {
            0..3 => Request::multi(self.steps()),
            3 => Request::multi(self.own_and_shared()),
            4 => Request::multi(self.shared.lists().map(|list| Step::Read { list, seen: None }).collect()),
            5..7 => Request::script(self.own_and_shared(), 2, place),
            _ => self.even_request(place),
        }
    }

    fn even_request(&mut self, place: usize) -> Request {
        match self.rng.u8(..8) {
            0 => Request::multi(self.steps()),
            1 => {
                let steps = self.steps();
                let declared = if self.rng.bool() { steps.len() } else { self.rng.usize(..steps.len()) };
                Request::script(steps, declared, place)
            }
            _ => Request::plain(self.step()),
        }
    }

    fn pop(&mut self) -> Request {
        let first = self.rng.usize(..QUEUES);
        let second = (first + 1) % QUEUES;
        let (one, other) = (queue(first), queue(second));
        let (queues, keeps, line) = match self.rng.u8(..3) {
            0 => (vec![first], true, format!("BLMOVE {one} {KEPT} LEFT RIGHT 0.05")),
            1 => (vec![first], false, format!("BLPOP {one} 0.05")),
            _ => (vec![first, second], false, format!("BLPOP {one} {other} 0.05")),
        };
        Request {
            form: Form::Plain,
            steps: vec![Step::Pop { queues, keeps, got: None }],
            commands: vec![words(&line)],
        }
    }

    /// Watches and reads a list. Returns the transaction that is to follow.
    fn watched(&mut self) -> Option<Request> {
        let key = self.rng.usize(self.shared.lists());
        let watch = Request {
            form: Form::Multi,
            steps: Vec::new(),
            commands: vec![words(&format!("WATCH {}", list(key)))],
        };
        let answered = self.perform(vec![watch, Request::plain(Step::Read { list: key, seen: None })]);
        if answered.len() < 2 || answered.iter().any(|operation| operation.outcome != Outcome::Done) {
            // A watch that stays would concern the next transaction.
            self.connection = None;
            return None;
        }
        let multi = Request::multi(self.steps());
        Some(Request { form: Form::Watched, steps: [&answered[1].steps[..], &multi.steps].concat(), ..multi })
    }

    /// Sends `requests` in one pipeline, if there is a connection, and adds them to the history.
    fn perform(&mut self, requests: Vec<Request>) -> Vec<Operation> {
        let (shared, Some(connection)) = (&*self.shared, &mut self.connection) else { return Vec::new() };
        let commands = requests.iter().flat_map(|request| &request.commands);
        let (bytes, sent_us) =
            (commands.flat_map(|command| encode(command)).collect::<Vec<u8>>(), shared.now_us());
        let mut broken = connection.client.send_raw(&bytes).err().map(|error| error.kind());
        let mut operations = Vec::new();
        for mut request in requests {
            let receive = || connection.last_reply(request.commands.len()).map_err(|error| error.kind());
            let reply = broken.map_or_else(receive, Err);
            broken = reply.as_ref().err().copied();
            let life = shared.nodes[connection.node].1.load(Ordering::SeqCst);
            let has_ended = life != connection.life || life % 2 == 1;
            let outcome = match &reply {
                Ok(reply) => request.note(reply).unwrap_or(Outcome::Failed),
                Err(error) if has_ended && *error != io::ErrorKind::TimedOut => Outcome::Unknown,
                Err(_) => Outcome::Unanswered,
            };
            let mut note = format!("{:?} at node {}", request.form, connection.node);
            if outcome != Outcome::Done {
                note += &reply.map_or_else(|error| format!(": {error}"), |reply| format!(": {reply}"));
            }
            let (steps, follows, answered_us) = (request.steps, Vec::new(), shared.now_us());
            operations.push(Operation { note, steps, follows, sent_us, answered_us, outcome });
        }
        if broken.is_some() {
            self.connection = None;
        }
        let mut history = shared.history.lock().expect("nobody panics");
        let first = history.len();
        for (at, operation) in operations.iter().enumerate() {
            // A sharded database keeps the order of a pipeline for each key.
            let is_ordered =
                |earlier: &usize| !shared.is_sharded || share_a_list(&operations[*earlier], operation);
            let follows = (0..at).filter(is_ordered).map(|earlier| first + earlier).collect();
            history.push(Operation { follows, ..operation.clone() });
        }
        operations
    }
}

fn share_a_list(one: &Operation, other: &Operation) -> bool {
    let mut lists = one.steps.iter().filter_map(Step::list);
    lists.any(|list| other.steps.iter().any(|step| step.list() == Some(list)))
}
