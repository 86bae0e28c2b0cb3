//! Gateways, and what members do for them: stands in for `membership/gateway.rs`, `sponsoring.rs` and `listing.rs`.
//!
//! A gateway is one of the world's nodes, so every kind of client connects to it, and all their checks apply. It has a real control
//! link to each member, for its reports and their questions. Leases, maps and listings travel as those of members do.
//!
//! Its faults come on top of the members' faults.

use crate::consensus::{self, Entry, place};
use crate::links::Purpose;
use crate::network::{Answer, Body, Heard};
use crate::world::{MS, World};
use crate::{clocks, faults, node, process};
use shoal::internals::cluster::gateways::{self, Listing};
use shoal::internals::cluster::link::{Connection, Sender};
use shoal::internals::cluster::metadata::{Metadata, NodeId};
use shoal::internals::cluster::time::borrowed_base;
use shoal::internals::node::simulated::gateways::{self as real, Choice};
use shoal::internals::state::State;
use shoal::internals::worker::Dial;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::{JoinHandle, spawn_local};
use tokio::time::{sleep, timeout};

// These times are those of the modules that are modelled, in ns.
const RENEWAL_DELAYS: (u64, u64) = (40 * MS, 500 * MS);
const HEDGE_DELAY: u64 = 50 * MS;
const RETRY_DELAY: u64 = 50 * MS;
const ANSWER_TIMEOUT: u64 = 5000 * MS;
const SEARCH_INTERVAL: u64 = 200 * MS;
const SILENCE: u64 = 2000 * MS;
const REPORT_INTERVAL: u64 = 2000 * MS;
const REPORT_RETRY_DELAY: u64 = 100 * MS;
const LISTING_TIMEOUT: u64 = 500 * MS;
const LAPSE_INTERVAL: u64 = 50 * MS;
const PROBE_TIMEOUT: u64 = 100 * MS;
const UPKEEP_INTERVAL: u64 = 1000 * MS;

/// The kind of frame that carries a report.
const REPORT: u8 = 0x34;
/// So many low bits of a gateway's identifier are its place among the nodes.
pub const PLACE_BITS: u32 = 8;

/// The membership of a gateway's process.
pub struct Gateway {
    choice: Choice,
    round_trip: u64,
    /// The number of the timer for the next request for a lease. Earlier ones are void.
    timer: u64,
    /// The [`real::urgency`] at the last request.
    urgency: u64,
    /// The true times of the last answer of any member, and of the end of the last gap between its leases.
    answered: u64,
    leased_since: u64,
    leader: Option<NodeId>,
    /// The base of the time that it has borrowed.
    base: Option<i64>,
    /// The task that reports to each member's process that is up.
    reports: BTreeMap<(NodeId, u64), JoinHandle<()>>,
}

impl Gateway {
    pub fn new(id: NodeId) -> Gateway {
        Gateway {
            choice: Choice::new(id, ""),
            round_trip: 0,
            timer: 0,
            urgency: 0,
            answered: 0,
            leased_since: u64::MAX,
            leader: None,
            base: None,
            reports: BTreeMap::new(),
        }
    }
}

/// What a process keeps of the contact between members and gateways, whichever it is.
#[derive(Default)]
pub struct Contact {
    links: ControlLinks,
    has_upkeep: bool,
    is_proposing: bool,
}

/// The open control links of a process.
#[derive(Clone, Default)]
struct ControlLinks(Rc<RefCell<Vec<Sender>>>);

impl ControlLinks {
    fn with(&self, node: NodeId) -> Option<Sender> {
        self.0.borrow().iter().rfind(|link| link.peer().node == node && link.closed().is_none()).cloned()
    }

    fn add(&self, link: Sender) {
        self.0.borrow_mut().push(link);
    }

    fn drop_closed(&self) {
        self.0.borrow_mut().retain(|link| link.closed().is_none());
    }
}

/// A member's answer to a request for a lease.
#[derive(Clone, Debug)]
pub struct Sponsorship {
    lease_ns: Option<u64>,
    map: Arc<Metadata>,
    time_ns: Option<i64>,
    leader: Option<NodeId>,
}

/// What has happened at gateways, to show what a run has tested.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// Replies, and messages and invalidations, that their clients have got.
    pub replies: u64,
    pub pushes: u64,
    pub sponsor_changes: u64,
    /// How often one has learned that it is off the list.
    pub removals: u64,
}

impl Counts {
    pub fn add(&mut self, more: Counts) {
        self.replies += more.replies;
        self.pushes += more.pushes;
        self.sponsor_changes += more.sponsor_changes;
        self.removals += more.removals;
    }
}

/// Starts the gateways of the run's setting.
pub fn begin(w: &mut World) {
    for _ in 0..w.setting.gateways {
        start(w, w.nodes.len());
    }
}

/// Starts a process at place `at`. Each has a new identifier.
fn start(w: &mut World, at: usize) {
    let id = gateways::ALL | (w.rng.u64(1..1 << 32) << PLACE_BITS) | at as NodeId;
    w.note(|| format!("n{at} starts as gateway {id:x}"));
    node::create_gateway(w, id);
    w.on_node(at, 0, move |w| process::tick(w, at));
    w.on_node(at, 0, move |w| find_cluster(w, at));
    ask_after(w, at, HEDGE_DELAY);
}

fn gateway(w: &mut World, at: usize) -> &mut Gateway {
    w.nodes[at].gateway.as_mut().expect("it is a gateway")
}

/// What gateway `at` still lacks in a calm cluster.
pub fn is_unsettled(w: &World, at: usize) -> Option<String> {
    let (node, version) = (&w.nodes[at], w.group.last().version);
    node::set_clock(w, at);
    let is_settled = node.alive && node.state.cluster.has_lease() && node.state.cluster.version() == version;
    (!is_settled).then(|| format!("gateway n{at} has no lease under version {version}"))
}

/// Whether the gateway `id` has had a lease all the time from the true time `since` until now.
pub fn was_leased_since(w: &World, id: NodeId, since: u64) -> bool {
    let node = &w.nodes[place(id)];
    node::set_clock(w, place(id));
    node.id == id
        && node.state.cluster.has_lease()
        && node.gateway.as_ref().is_some_and(|gateway| gateway.leased_since <= since)
}

/// Does what the worker of node `at` has just left to the tasks of membership.
pub fn after_tasks(w: &mut World, at: usize) {
    propose_listings(w, at);
    heed_news(w, at);
}

// A gateway's map, lease and time.

/// Asks any member's address for as long as no member of the gateway's map answers.
fn find_cluster(w: &mut World, at: usize) {
    w.on_node(at, SEARCH_INTERVAL, move |w| find_cluster(w, at));
    if w.nodes[at].state.cluster.version() == 0 || w.now - gateway(w, at).answered > SILENCE {
        let seed = w.any_member();
        request_grant(w, at, seed, |_, _, _| {});
    }
}

/// Sets the time of the next request for a lease.
fn ask_after(w: &mut World, at: usize, delay: u64) {
    gateway(w, at).timer += 1;
    let timer = gateway(w, at).timer;
    w.on_node(at, delay, move |w| {
        if gateway(w, at).timer == timer {
            ask_next(w, at);
        }
    });
}

/// Asks the sponsor at once if a member has told of a new map.
fn heed_news(w: &mut World, at: usize) {
    let node::Node { gateway: Some(gateway), state, .. } = &w.nodes[at] else { return };
    if gateway.urgency != real::urgency(state) && !gateway.choice.awaits(real::sponsor(state)) {
        ask_next(w, at);
    }
}

fn ask_next(w: &mut World, at: usize) {
    let state = Arc::clone(&w.nodes[at].state);
    let own = gateway(w, at);
    own.urgency = real::urgency(&state);
    let (next, delay) =
        (own.choice.next(&state.cluster.map(), real::sponsor(&state)), HEDGE_DELAY + 2 * own.round_trip);
    ask_after(w, at, delay);
    let Some(member) = next else { return };
    request_grant(w, at, place(member), move |w, length, took| {
        match length {
            Some(length) => note_granted(w, at, member, length, took),
            None => note_failed(w, at, member),
        }
        heed_news(w, at);
    });
}

fn note_granted(w: &mut World, at: usize, member: NodeId, length: u64, took: u64) {
    let own = gateway(w, at);
    if !own.choice.note_granted(member) {
        return;
    }
    own.round_trip = took.min(2 * own.round_trip + 10 * MS);
    let before = real::sponsor(&w.nodes[at].state);
    if before != member {
        w.note(|| format!("n{} sponsors n{at}", place(member)));
        w.gateway_counts.sponsor_changes += u64::from(before != 0);
        real::set_sponsor(&w.nodes[at].state, member);
    }
    ask_after(w, at, (length / 3).clamp(RENEWAL_DELAYS.0, RENEWAL_DELAYS.1).saturating_sub(took));
}

fn note_failed(w: &mut World, at: usize, member: NodeId) {
    let map = w.nodes[at].state.cluster.map();
    let choice = &mut gateway(w, at).choice;
    if choice.note_failed(member) {
        let delay = if choice.has_tried_all(&map) { RETRY_DELAY } else { 0 };
        ask_after(w, at, delay);
    }
}

/// Asks the member at place `to` for a lease. `then` gets its length, if there is one, and the time that the answer took.
fn request_grant(
    w: &mut World,
    at: usize,
    to: usize,
    then: impl FnOnce(&mut World, Option<u64>, u64) + 'static,
) {
    let asked_ns = node::clock(w, at);
    node::ask(w, at, to, Body::Sponsor(w.nodes[at].id), ANSWER_TIMEOUT, move |w, heard| {
        let length = match heard {
            Heard::Answer(Answer::Sponsorship(grant)) => take_grant(w, at, &grant, asked_ns),
            _ => None,
        };
        let took = node::clock(w, at) - asked_ns;
        then(w, length, took);
    });
}

fn take_grant(w: &mut World, at: usize, grant: &Sponsorship, asked_ns: u64) -> Option<u64> {
    let (state, now, now_ns) = (Arc::clone(&w.nodes[at].state), w.now, node::clock(w, at));
    if let Some(time_ns) = grant.time_ns {
        let so_far = gateway(w, at).base.unwrap_or_else(|| clocks::own_base(w, at));
        let base = borrowed_base(so_far, time_ns, asked_ns, now_ns);
        clocks::check(w, at, Some(base));
        gateway(w, at).base = Some(base);
    }
    if grant.map.version > state.cluster.version() {
        adopt(w, at, Metadata::clone(&grant.map));
    }
    state.cluster.note_leader(grant.leader);
    let own = gateway(w, at);
    (own.answered, own.leader) = (now, grant.leader);
    let length = grant.lease_ns.filter(|length| asked_ns + length > now_ns)?;
    if state.cluster.extend_lease(asked_ns + length) {
        own.leased_since = now;
    }
    Some(length)
}

fn adopt(w: &mut World, at: usize, map: Metadata) {
    let (id, state) = (w.nodes[at].id, Arc::clone(&w.nodes[at].state));
    let [before, token] = [&*state.cluster.map(), &map].map(|map| gateways::listed(map).get(&id).copied());
    w.note(|| format!("n{at} adopts {}, listed as {token:?}", map.version));
    w.gateway_counts.removals += u64::from(before.is_some() && before != token);
    real::adopt(&state, map);
    report_to_members(w, at);
}

// Control links.

/// Keeps one task for the process of each member that is up.
fn report_to_members(w: &mut World, at: usize) {
    let node::Node { gateway: Some(gateway), state, process, contact, .. } = &mut w.nodes[at] else { return };
    let map = state.cluster.map();
    for (_, task) in gateway.reports.extract_if(.., |(node, process), _| !map.runs(*node, *process)) {
        task.abort();
    }
    for member in map.members.values().filter(|member| map.is_up(member.id)) {
        gateway.reports.entry((member.id, member.incarnation)).or_insert_with(|| {
            let dial = process.links.dial(Purpose::Control);
            let reporting = report_to(Arc::clone(state), contact.links.clone(), dial, member.id);
            process.with_worker(|_| spawn_local(reporting))
        });
    }
}

async fn report_to(state: Arc<State>, links: ControlLinks, dial: Dial, member: NodeId) {
    loop {
        if links.with(member).is_none()
            && let Ok(connection) = dial(member, None).await
        {
            let (link, state) = (real::control_link(&state, connection), Arc::clone(&state));
            links.drop_closed();
            links.add(link.sender());
            spawn_local(link.run(move |sender, frame| {
                sender.reply(frame.id, &real::answer(&state, &frame.payload).expect("a question"));
            }));
        }
        let reporting = async { links.with(member)?.request(REPORT, &[]).await.ok() };
        let is_answered = matches!(timeout(Duration::from_secs(1), reporting).await, Ok(Some(_)));
        sleep(Duration::from_nanos(if is_answered { REPORT_INTERVAL } else { REPORT_RETRY_DELAY })).await;
    }
}

/// Has member `at` serve a control link that a gateway has opened.
pub fn accept(w: &mut World, at: usize, connection: Connection) {
    let node = &mut w.nodes[at];
    let (state, links) = (Arc::clone(&node.state), node.contact.links.clone());
    let serving = async move {
        let link = real::control_link(&state, connection);
        let gateway = link.peer().node;
        links.add(link.sender());
        link.run(|sender, frame| {
            real::note_report(&state, sender);
            sender.reply(frame.id, &[]);
        })
        .await;
        links.drop_closed();
        if links.with(gateway).is_none() {
            real::note_gone(&state, gateway);
        }
    };
    node.process.with_worker(|_| spawn_local(serving));
    if !std::mem::replace(&mut node.contact.has_upkeep, true) {
        forget_silent(w, at);
    }
}

// A member's side of leases.

fn forget_silent(w: &mut World, at: usize) {
    real::forget_silent(&w.nodes[at].state);
    w.on_node(at, UPKEEP_INTERVAL, move |w| forget_silent(w, at));
}

/// Tells the gateways that member `at` sponsors of its new map.
pub fn tell_news(w: &World, at: usize) {
    w.nodes[at].process.with_worker(|_| real::tell_news(&w.nodes[at].state));
}

/// The answer of member `at` to the gateway `id`; `None` if it is in no cluster yet.
pub fn sponsor(w: &mut World, at: usize, id: NodeId) -> Option<Sponsorship> {
    let (node, state) = (&w.nodes[at], Arc::clone(&w.nodes[at].state));
    if state.cluster.version() == 0 {
        return None;
    }
    let lease_ns = state.cluster.lease_for_gateway().ok().filter(|_| !node.is_leaving);
    let time_ns = node.timekeeper.base().map(|base| base.saturating_add_unsigned(node::clock(w, at)));
    if let Some(link) = node.contact.links.with(id) {
        real::note_lease(&state, &link, lease_ns.unwrap_or(0));
    }
    if let Some(length) = lease_ns {
        // The member's clock may be slow.
        let delay = length + length / 16 + w.rng.u64(..LAPSE_INTERVAL);
        w.on_node(at, delay, move |w| look_after_lapse(w, at, id));
    }
    Some(Sponsorship { lease_ns, map: state.cluster.map(), time_ns, leader: consensus::leader(w, at) })
}

/// Has member `at` take the gateway `id` for hung if that has not renewed its lease, and is silent to another member too.
fn look_after_lapse(w: &mut World, at: usize, id: NodeId) {
    if real::sponsors(&w.nodes[at].state, id) || !is_silent(w, at, id) {
        return;
    }
    let map = w.nodes[at].state.cluster.map();
    let others = map.members.keys().filter(|node| map.is_up(**node)).map(|node| place(*node));
    let other = w.rng.choice(Vec::from_iter(others.filter(|other| *other != at)));
    let agrees =
        move |w: &World| other.is_none_or(|other| consensus::talk(w, at, other) && is_silent(w, other, id));
    if agrees(w) {
        w.on_node(at, PROBE_TIMEOUT, move |w| {
            if is_silent(w, at, id) && agrees(w) && w.nodes[at].state.cluster.has_lease() {
                w.note(|| format!("n{at} takes gateway {id:x} for hung"));
                w.nodes[at].process.with_worker(|_| real::note_hung(&w.nodes[at].state, id));
            }
        });
    }
}

/// Whether the gateway `id` would leave a question of member `at` unanswered, although its link is open.
fn is_silent(w: &World, at: usize, id: NodeId) -> bool {
    let answers = w.nodes[place(id)].id == id && consensus::talk(w, at, place(id));
    !answers && w.nodes[at].contact.links.with(id).is_some()
}

// Listings.

/// Passes the requests of node `at` on to the leader, one batch at a time.
fn propose_listings(w: &mut World, at: usize) {
    let node = &mut w.nodes[at];
    if node.contact.is_proposing {
        return;
    }
    let (id, requests) = (node.id, real::take_listings(&node.state));
    if requests.is_empty() {
        return;
    }
    node.contact.is_proposing = true;
    let then = move |w: &mut World, is_done: bool| {
        w.nodes[at].contact.is_proposing = false;
        if is_done {
            propose_listings(w, at);
        } else {
            // Their reasons may be gone by now.
            real::take_listings(&w.nodes[at].state);
        }
    };
    match w.nodes[at].gateway.as_ref().map_or_else(|| consensus::leader(w, at), |gateway| gateway.leader) {
        None => then(w, false),
        Some(leader) if leader == id => change_list(w, at, id, requests, then),
        Some(leader) => {
            node::ask(w, at, place(leader), Body::Listing(id, requests), LISTING_TIMEOUT, move |w, heard| {
                then(w, matches!(heard, Heard::Answer(_)));
            });
        }
    }
}

/// Has member `at` grant the `requests` of `asker`, if it leads.
pub fn change_list(
    w: &mut World,
    at: usize,
    asker: NodeId,
    requests: Vec<Listing>,
    then: impl FnOnce(&mut World, bool) + 'static,
) {
    let map = consensus::map_of(w, at);
    if !gateways::is_gateway(asker) && !map.is_up(asker) {
        then(w, false);
    } else if gateways::change(&map, &requests).is_none() {
        then(w, true);
    } else {
        consensus::propose(w, at, Entry::Listings(requests), |w, outcome| then(w, outcome.is_ok()));
    }
}

// Faults.

/// Causes faults of each gateway, until the phase with faults ends.
pub fn begin_faults(w: &mut World) {
    for at in 0..w.nodes.len() {
        if w.nodes[at].is_gateway() {
            go_on(w, at);
        }
    }
}

fn go_on(w: &mut World, at: usize) {
    let pause = w.between_ms(100, 2500);
    w.after(pause, move |w| {
        if w.trouble {
            strike(w, at);
            go_on(w, at);
        }
    });
}

fn strike(w: &mut World, at: usize) {
    let duration = if w.chance(70) { w.between_ms(20, 1200) } else { w.between_ms(400, 4500) };
    let sponsor = Some(real::sponsor(&w.nodes[at].state)).filter(|id| *id != 0).map(place);
    let member = sponsor.filter(|_| w.rng.bool()).unwrap_or_else(|| w.any_member());
    match w.rng.u32(..100) {
        0..20 => faults::pause(w, at, duration),
        20..35 => kill(w, at),
        35..45 => faults::isolate(w, at, duration),
        45..65 => {
            let directions = [(at, member), (member, at)];
            for (from, to) in &directions[[0..1, 1..2, 0..2][w.rng.usize(..3)].clone()] {
                faults::cut(w, *from, *to, duration);
            }
        }
        65..75 => faults::reject(w, at, member, duration),
        75..90 => faults::break_connections(w, at, member),
        90..95 => faults::crash(w, sponsor.unwrap_or(member)),
        95.. => clocks::set_wrong(w, at),
    }
}

/// Ends the process of gateway `at`. Another one takes its place.
pub fn kill(w: &mut World, at: usize) {
    if w.nodes[at].alive {
        node::stop(w, at);
        let wait = w.between_ms(20, 1000);
        w.after(wait, move |w| start(w, at));
    }
}
