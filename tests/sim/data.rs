//! The data plane of a simulated node. It uses the real commands, partitions, replication streams and
//! followers; `server/{connection,forward,peer,replication_sender}.rs` are replaced with equivalents on
//! virtual time.

use crate::network::{self, Answer, Body, ConnId, Heard, Kind, Known, Waiting};
use crate::node;
use crate::planted::{self, Fault};
use crate::world::{MS, World};
use bytes::Bytes;
use shoal::cluster::link::VERSIONS;
use shoal::cluster::metadata::{Metadata, NodeId};
use shoal::engine;
use shoal::engine::client::Client;
use shoal::engine::clock::Clock;
use shoal::engine::context::{self, Flow, RequestContext};
use shoal::engine::place::forwarded::{Part, Target};
use shoal::replication::follower::{Follower, Verdict};
use shoal::routing::dedup::{Again, Forgotten, recall};
use shoal::state::State;
use shoal::state::replication::completions::{Attempt, FOREIGN_BYTES};
use shoal::state::replication::hints::{Hint, HintSender};
use shoal::state::replication::{Record, ReplicationStream, Waits};
use shoal_protocol::resp::{Output, OwnedArgs};
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

/// Maximum time that a request is held while no node serves its keys.
const DEADLINE: u64 = 10_000 * MS;
pub const CONNECT: u64 = 500 * MS;
const AGAIN: u64 = 20 * MS;
/// Delay before another try at a reserved partition.
const RESERVED: u64 = 5 * MS;
const UNDER_WAY: usize = 64;
/// How often a sender checks that a replica answers.
const CHECK: u64 = 20 * MS;
/// How often a node tells which requests it waits for.
const TELL_AWAITED: u64 = 100 * MS;

/// The outcome of a request for a client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Said {
    Reply(Vec<u8>),
    /// The request may or may not have been executed.
    Unknown,
    /// The request was not executed.
    Nobody,
}

type Done = Box<dyn FnOnce(&mut World, Said)>;
type Settled = Box<dyn FnOnce(&mut World, bool)>;

/// The sender of a replication stream.
struct StreamSender {
    stream: Arc<ReplicationStream>,
    conn: Option<ConnId>,
    /// Number of records sent, and of frames under way.
    sent: u64,
    under_way: usize,
    hints: HintSender,
}

/// The frames received on a connection from another node's stream.
struct Applier {
    follower: Follower,
    queue: VecDeque<(u64, Bytes)>,
    /// The offset in the first frame, and the version of the map under which no more could be applied.
    offset: usize,
    waits_since: Option<u64>,
}

/// A request forwarded to another node.
struct Asked {
    waiting: Waiting,
    node: NodeId,
    partition: u8,
}

pub struct DataPlane {
    senders: Vec<StreamSender>,
    appliers: BTreeMap<ConnId, Applier>,
    /// Replies that wait until the replicas have received the changes.
    unsettled: Vec<(Waits, Settled)>,
    asked: Vec<Asked>,
    client: Client,
    proxy: Client,
    clock: Clock,
}

impl DataPlane {
    pub fn new(state: &State) -> DataPlane {
        DataPlane {
            senders: Vec::new(),
            appliers: BTreeMap::new(),
            unsettled: Vec::new(),
            asked: Vec::new(),
            client: Client::detached(state),
            proxy: Client::for_peer(state),
            clock: Clock::new(),
        }
    }
}

/// The result of running a request.
enum Ran {
    Answered(Vec<u8>, Waits),
    /// The request must be sent to the node that serves the partition.
    Elsewhere(Part),
    Refused,
    /// Nothing was done, as a distributed transaction has reserved the partition.
    Reserved,
    /// The request is sent again, and may have run.
    Unknown,
}

fn run(w: &mut World, at: usize, request: &[Vec<u8>], as_peer: bool) -> Ran {
    let node = &mut w.nodes[at];
    let state = Arc::clone(&node.state);
    let client = if as_peer { &mut node.data.proxy } else { &mut node.data.client };
    client.db = db_of(request);
    let mut out = Output::default();
    let args = OwnedArgs::from_iter(request.iter().map(Vec::as_slice));
    let mut context = RequestContext {
        state: &state,
        stats: state.stats.worker(0),
        client,
        out: &mut out,
        clock: &mut node.data.clock,
        pause: None,
    };
    let flow = engine::call(&mut context, args.as_args(), &context::Prefetched::default());
    if flow == Flow::Reserved {
        return Ran::Reserved;
    }
    assert_eq!(flow, Flow::Next, "nobody else is in a partition");
    let forwarded = client.pipeline.forwarded.pop();
    let (refused, waits) = (client.is_refused(), std::mem::take(&mut client.conditions.waits));
    (client.conditions.lease.is_due, client.pipeline.is_owed) = (false, false);
    let waits = if w.errs(Fault::AcknowledgesEarly, 100) { Waits::default() } else { waits };
    if refused {
        return Ran::Refused;
    }
    if let Some(mut forwarded) = forwarded {
        return Ran::Elsewhere(forwarded.parts.remove(0));
    }
    let (reply, waits) = (out.take_bytes(), planted::trust_hint_holders(w, at, key_of(request), waits));
    crate::checks::after_serving(w, at, key_of(request));
    Ran::Answered(reply, waits)
}

/// Runs another node's request, unless it has run before.
fn run_for_peer(w: &mut World, at: usize, request: &[Vec<u8>], known: Known) -> Ran {
    planted::turn_records_over(w, at, known);
    let forgets = w.errs(Fault::RunsTwice, 100);
    let node = &mut w.nodes[at];
    let state = Arc::clone(&node.state);
    let (client, mut out) = (&mut node.data.proxy, Output::default());
    let peer = client.peer_mut().expect("it acts for peers");
    (peer.known, peer.attempt, peer.refused) = (known.version, known.attempt, false);
    if known.attempt.before > 0 && !forgets {
        match recall(&state, client, &mut out, known.again) {
            Ok(None) => {}
            Ok(Some(Flow::Reserved)) => return Ran::Reserved,
            Ok(Some(flow)) => {
                assert_eq!(flow, Flow::Next, "nobody else is in a partition");
                if client.is_refused() {
                    return Ran::Refused;
                }
                client.conditions.lease.is_due = false;
                return Ran::Answered(out.take_bytes(), std::mem::take(&mut client.conditions.waits));
            }
            Err(Forgotten) => return Ran::Unknown,
        }
    }
    run(w, at, request, true)
}

/// The first key in a request: only keys contain a colon.
fn key_of(request: &[Vec<u8>]) -> &[u8] {
    request.iter().find(|word| word.contains(&b':')).expect("a request names a key")
}

/// The database of a request: the number before the colon of its key, or 0.
fn db_of(request: &[Vec<u8>]) -> usize {
    let key = String::from_utf8_lossy(key_of(request));
    key.split(':').next().and_then(|number| number.parse().ok()).unwrap_or(0)
}

/// Runs a client's request on the node it is connected to.
pub fn execute(w: &mut World, at: usize, request: Rc<Vec<Vec<u8>>>, done: Done) {
    match run(w, at, &request, false) {
        Ran::Answered(reply, waits) => settle_answer(w, at, reply, waits, done),
        Ran::Elsewhere(part) => {
            let Target::Partition(partition) = part.target else { panic!("a request about a key") };
            let state = Arc::clone(&w.nodes[at].state);
            let ticket = state.cluster.awaited.begin(0, 1);
            let number =
                if w.errs(Fault::TrustsTheClock, 100) { w.rng.u64(1..) } else { ticket.number(0, false) };
            let attempt =
                Attempt { request: if part.is_recorded { number } else { 0 }, ..Attempt::default() };
            let (is_repeatable, began, first_known) = (part.is_repeatable, w.now, state.cluster.version());
            let done: Done = Box::new(move |w, said| {
                state.cluster.awaited.end(&ticket, 0);
                done(w, said);
            });
            resolve(
                w,
                at,
                Forwarded { request, partition, is_repeatable, attempt, began, first_known },
                done,
            );
        }
        Ran::Reserved => w.on_node(at, RESERVED, move |w| execute(w, at, request, done)),
        Ran::Refused | Ran::Unknown => panic!("a client's request is sent elsewhere"),
    }
}

/// Sends a reply once all required replicas have the data on which it depends.
fn settle_answer(w: &mut World, at: usize, reply: Vec<u8>, waits: Waits, done: Done) {
    let had_to_wait = !waits.is_empty();
    let settled = move |w: &mut World, arrived: bool| {
        let in_time = had_to_wait || w.nodes[at].state.cluster.has_lease();
        done(w, if arrived && in_time { Said::Reply(reply) } else { Said::Unknown });
    };
    if had_to_wait {
        w.nodes[at].data.unsettled.push((waits, Box::new(settled)));
    } else {
        settled(w, true);
    }
}

/// A request to be forwarded.
struct Forwarded {
    request: Rc<Vec<Vec<u8>>>,
    partition: u8,
    is_repeatable: bool,
    attempt: Attempt,
    began: u64,
    first_known: u64,
}

impl Forwarded {
    /// Which attempt this is, and what is known by `map`.
    fn known(&self, w: &World, map: &Metadata) -> Known {
        let age_ms = ((w.now - self.began) / MS) as u32;
        Known {
            version: map.version,
            epoch: map.partitions[usize::from(self.partition)].epoch,
            attempt: self.attempt,
            again: Again { partition: self.partition, age_ms, first_known: Some(self.first_known) },
            held_ns: 0,
        }
    }
}

fn resolve(w: &mut World, at: usize, this: Forwarded, done: Done) {
    let map = w.nodes[at].state.cluster.map();
    match map.primary(this.partition) {
        None => resolve_again(w, at, this, done),
        Some(me) if me == w.nodes[at].id => {
            let known = Known { version: u64::MAX, ..this.known(w, &map) };
            match run_for_peer(w, at, &this.request, known) {
                Ran::Answered(reply, waits) => settle_answer(w, at, reply, waits, done),
                Ran::Elsewhere(..) | Ran::Refused | Ran::Reserved => resolve_again(w, at, this, done),
                Ran::Unknown => done(w, Said::Unknown),
            }
        }
        Some(other) => {
            node::link(w, at, crate::consensus::place(other), Kind::Data, CONNECT, move |w, conn| {
                let Some(conn) = conn else { return resolve_again(w, at, this, done) };
                let (request, partition) = (Rc::clone(&this.request), this.partition);
                // There may be a newer map by now.
                let mut known = this.known(w, &w.nodes[at].state.cluster.map());
                if known.attempt.before > 0 && w.trouble && w.chance(25) {
                    // The partition goes on while the retry is held up.
                    if w.setting.planted != Some(Fault::TrustsTheClock) {
                        crowd_records(w, crate::consensus::place(other), partition);
                    }
                    known.held_ns = w.between_ms(100, 2500);
                }
                let waiting = Waiting::new(move |w, heard| match heard {
                    Heard::Answer(Answer::Reply(reply)) => done(w, Said::Reply(reply.to_vec())),
                    Heard::Answer(Answer::Forgotten) => done(w, Said::Unknown),
                    Heard::Answer(other) => panic!("{other:?} is no reply"),
                    Heard::Refused | Heard::NotSent => resolve_again(w, at, this, done),
                    Heard::Unknown if this.is_repeatable => resolve_again(w, at, this, done),
                    Heard::Unknown if this.attempt.request != 0 => {
                        let attempt = Attempt { before: this.attempt.before + 1, ..this.attempt };
                        resolve_again(w, at, Forwarded { attempt, ..this }, done);
                    }
                    Heard::Unknown => done(w, Said::Unknown),
                });
                let asked = &mut w.nodes[at].data.asked;
                asked.retain(|asked| !asked.waiting.is_over());
                asked.push(Asked { waiting: waiting.clone(), node: other, partition });
                let send =
                    move |w: &mut World| network::request(w, conn, Body::Forward(request, known), waiting);
                if known.held_ns > 0 { w.on_node(at, known.held_ns, send) } else { send(w) }
            });
        }
    }
}

fn resolve_again(w: &mut World, at: usize, this: Forwarded, done: Done) {
    if w.now > this.began + DEADLINE {
        return done(w, if this.attempt.before > 0 { Said::Unknown } else { Said::Nobody });
    }
    let soon = w.rng.u64(MS..AGAIN);
    w.on_node(at, soon, move |w| resolve(w, at, this, done));
}

/// Has a partition at node `at` record so much, as a busy one does, that it drops all that it may.
pub fn crowd_records(w: &mut World, at: usize, partition: u8) {
    node::set_clock(w, at);
    let state = Arc::clone(&w.nodes[at].state);
    let Some(own) = &mut state.keyspace.enter(partition).replication else { return };
    for _ in 0..2 {
        own.completions.add(w.rng.u64(2..) & !1, Some(&vec![0; FOREIGN_BYTES]));
        own.tidy_completions(&state.cluster);
    }
}

/// Tells the nodes that it reaches which requests node `at` still waits for, for as long as its process runs.
pub fn tell_awaited(w: &mut World, at: usize) {
    w.on_node(at, TELL_AWAITED, move |w| {
        let (id, own) = (w.nodes[at].id, w.nodes[at].state.cluster.awaited.own());
        for other in
            (0..w.nodes.len()).filter(|other| w.nodes[*other].alive && network::reaches(w, at, *other))
        {
            w.nodes[other].state.cluster.awaited.learn(id, own.clone());
        }
        tell_awaited(w, at);
    });
}

/// After a change of the map, gives up on requests to nodes that have been replaced: they will never reply.
pub fn look_at_map(w: &mut World, at: usize) {
    let map = w.nodes[at].state.cluster.map();
    let gone = |asked: &Asked| !map.serves(asked.node) && map.primary(asked.partition) != Some(asked.node);
    let (over, left): (Vec<Asked>, Vec<Asked>) =
        std::mem::take(&mut w.nodes[at].data.asked).into_iter().partition(gone);
    w.nodes[at].data.asked = left;
    over.into_iter().for_each(|asked| asked.waiting.tell(w, Heard::Unknown));
}

/// Replies to a request of another node.
pub fn serve(w: &mut World, at: usize, conn: ConnId, id: u64, request: &[Vec<u8>], known: Known) {
    let is_blind = w.errs(Fault::RunsLate, 100);
    let ran = run_for_peer(
        w,
        at,
        request,
        Known { version: if is_blind { u64::MAX } else { known.version }, ..known },
    );
    if matches!(ran, Ran::Answered(..)) {
        crate::checks::after_serving_late(w, at, key_of(request), known);
    }
    let (reply, waits) = match ran {
        Ran::Answered(reply, waits) => (Answer::Reply(Rc::new(reply)), waits),
        Ran::Refused | Ran::Elsewhere(..) => return network::reply(w, conn, id, None),
        Ran::Reserved => {
            let request = request.to_vec();
            return w.on_node(at, RESERVED, move |w| serve(w, at, conn, id, &request, known));
        }
        Ran::Unknown => (Answer::Forgotten, Waits::default()),
    };
    let had_to_wait = !waits.is_empty();
    let settled = move |w: &mut World, arrived: bool| {
        if arrived && (had_to_wait || w.nodes[at].state.cluster.has_lease()) {
            network::reply(w, conn, id, Some(reply));
        } else {
            network::break_off(w, conn);
        }
    };
    if had_to_wait {
        w.nodes[at].data.unsettled.push((waits, Box::new(settled)));
    } else {
        settled(w, true);
    }
}

// Streams.

/// Starts sending a stream.
pub fn begin_stream(w: &mut World, at: usize, stream: Arc<ReplicationStream>) {
    w.note(|| format!("n{at} begins stream {} to {}", stream.number, stream.node));
    let me = w.nodes[at].id;
    w.nodes[at].data.senders.push(StreamSender {
        stream: Arc::clone(&stream),
        conn: None,
        sent: 0,
        under_way: 0,
        hints: HintSender::new(me, Arc::clone(&stream)),
    });
    check_stream(w, at, Arc::clone(&stream));
    connect_stream(w, at, stream, 10);
}

fn connect_stream(w: &mut World, at: usize, stream: Arc<ReplicationStream>, tries: u32) {
    let to = crate::consensus::place(stream.node);
    network::connect(w, at, to, CONNECT, move |w, conn| match conn {
        _ if stream.is_over() => {}
        Some(conn) => {
            let senders = &mut w.nodes[at].data.senders;
            if let Some(sender) = senders.iter_mut().find(|sender| Arc::ptr_eq(&sender.stream, &stream)) {
                sender.conn = Some(conn);
                stream.note_version(VERSIONS.1);
            }
        }
        None if tries > 1 => w.on_node(at, 50 * MS, move |w| connect_stream(w, at, stream, tries - 1)),
        None => stream.break_off(),
    });
}

/// Sends pending records of all streams.
fn send_streams(w: &mut World, at: usize) {
    let mut senders = std::mem::take(&mut w.nodes[at].data.senders);
    senders.retain_mut(|sender| {
        let Some(conn) = sender.conn else { return !sender.stream.is_over() };
        if sender.stream.is_over() || sender.stream.is_broken() {
            network::break_off(w, conn);
            return false;
        }
        if sender.under_way < UNDER_WAY
            && let Some(frame) = sender.stream.frame_after(sender.sent)
        {
            sender.sent = frame.end;
            sender.under_way += 1;
            // A frame may end after any record.
            let mut records = frame.records;
            while w.net.is_held(at, crate::consensus::place(sender.stream.node))
                && let Some(first) = split_first(&mut records)
            {
                network::request(w, conn, Body::Replication(first), Waiting::new(|_, _| {}));
            }
            let (stream, position) = (Arc::clone(&sender.stream), sender.sent);
            let waiting = Waiting::new(move |w, heard| acknowledged(w, at, &stream, position, &heard));
            network::request(w, conn, Body::Replication(records), waiting);
        }
        true
    });
    // A stream that has broken immediately is removed.
    senders.append(&mut w.nodes[at].data.senders);
    let map = w.nodes[at].state.cluster.map();
    let due = senders.iter_mut().filter(|sender| sender.hints.is_on()).flat_map(|sender| {
        let stream = Arc::clone(&sender.stream);
        sender.hints.due(&map, |_| true).into_iter().map(move |hint| (Arc::clone(&stream), hint))
    });
    let due: Vec<_> = due.collect();
    w.nodes[at].data.senders = senders;
    due.into_iter().for_each(|(stream, hint)| send_hint(w, at, &stream, hint));
}

/// Takes the first of several records.
fn split_first(records: &mut Bytes) -> Option<Bytes> {
    let mut rest = &records[..];
    Record::read(&mut rest).filter(|_| !rest.is_empty())?;
    Some(records.split_to(records.len() - rest.len()))
}

/// Finds out regularly whether the replica answers.
fn check_stream(w: &mut World, at: usize, stream: Arc<ReplicationStream>) {
    w.on_node(at, CHECK, move |w| {
        let node = &mut w.nodes[at];
        let cluster = &node.state.cluster;
        let Some(sender) = node.data.senders.iter_mut().find(|sender| Arc::ptr_eq(&sender.stream, &stream))
        else {
            return;
        };
        for hint in sender.hints.tick(cluster) {
            send_hint(w, at, &stream, hint);
        }
        check_stream(w, at, stream);
    });
}

fn send_hint(w: &mut World, at: usize, stream: &Arc<ReplicationStream>, hint: Hint) {
    let stream = Arc::clone(stream);
    node::link(w, at, crate::consensus::place(hint.to), Kind::Data, CONNECT, move |w, conn| {
        let waiting = Waiting::new(move |w, heard| {
            let map = w.nodes[at].state.cluster.map();
            let senders = &mut w.nodes[at].data.senders;
            if let Some(sender) = senders.iter_mut().find(|sender| Arc::ptr_eq(&sender.stream, &stream)) {
                sender.hints.answered(&map, hint.to, hint.number, matches!(heard, Heard::Answer(_)));
            }
        });
        match conn {
            Some(conn) => network::request(w, conn, Body::Hint(hint.message), waiting),
            None => waiting.tell(w, Heard::NotSent),
        }
    });
}

fn acknowledged(w: &mut World, at: usize, stream: &Arc<ReplicationStream>, position: u64, heard: &Heard) {
    let senders = &mut w.nodes[at].data.senders;
    if let Some(sender) = senders.iter_mut().find(|sender| Arc::ptr_eq(&sender.stream, stream)) {
        sender.under_way -= 1;
    }
    match heard {
        Heard::Answer(_) => stream.ack(position),
        _ if !stream.is_over() && !stream.is_broken() => {
            w.note(|| format!("n{at}'s stream {} to {} breaks: {heard:?}", stream.number, stream.node));
            stream.break_off();
        }
        _ => {}
    }
}

/// Receives a frame of a stream.
pub fn take_records(w: &mut World, at: usize, conn: ConnId, id: u64, records: Bytes) {
    let node = &mut w.nodes[at];
    let from = w.net.maker(conn) as NodeId + 1;
    let applier = node.data.appliers.entry(conn).or_insert_with(|| Applier {
        follower: Follower::new(&node.state, from),
        queue: VecDeque::new(),
        offset: 0,
        waits_since: None,
    });
    applier.queue.push_back((id, records));
}

/// Applies received records.
fn apply_records(w: &mut World, at: usize) {
    let busy = w.nodes[at].data.appliers.iter().filter(|(_, applier)| !applier.queue.is_empty());
    let conns: Vec<ConnId> = busy.map(|(conn, _)| *conn).collect();
    for conn in conns {
        let Some(mut applier) = w.nodes[at].data.appliers.remove(&conn) else { continue };
        let state = Arc::clone(&w.nodes[at].state);
        while let Some((id, records)) = applier.queue.front().cloned() {
            if applier.waits_since == Some(state.cluster.version()) {
                break;
            }
            applier.waits_since = None;
            let mut rest = &records[applier.offset..];
            if rest.is_empty() {
                network::reply(w, conn, id, Some(Answer::Done));
            } else {
                let (mut record, effects) = Record::read(&mut rest).expect("a record as it was written");
                let mut effects = effects.to_vec();
                if let Record::Entry(head) = &mut record {
                    if w.errs(Fault::RelabelsEntries, 100) {
                        head.origin = 0;
                    }
                    if w.errs(Fault::AppliesTwice, 5) {
                        effects.extend_from_within(..);
                    }
                    if w.errs(Fault::LeavesOut, 5) {
                        effects.clear();
                    }
                }
                match applier.follower.apply(&state, record, &effects) {
                    Verdict::Applied => {
                        applier.offset = records.len() - rest.len();
                        continue;
                    }
                    Verdict::Early => {
                        applier.waits_since = Some(state.cluster.version());
                        break;
                    }
                    Verdict::Wrong => {
                        w.note(|| format!("n{at} refuses {record:?}"));
                        network::reply(w, conn, id, None);
                    }
                }
            }
            applier.queue.pop_front();
            applier.offset = 0;
        }
        w.nodes[at].data.appliers.insert(conn, applier);
    }
}

/// Continues everything that may be possible after an event on a node.
pub fn settle(w: &mut World, at: usize) {
    if !w.nodes[at].alive {
        return;
    }
    apply_records(w, at);
    crate::executor::run(w, at);
    let mut task = Context::from_waker(Waker::noop());
    let mut ready = Vec::new();
    let unsettled = &mut w.nodes[at].data.unsettled;
    let mut next = 0;
    while next < unsettled.len() {
        match unsettled[next].0.poll(&mut task) {
            Poll::Ready(arrived) => ready.push((unsettled.remove(next).1, arrived)),
            Poll::Pending => next += 1,
        }
    }
    ready.into_iter().for_each(|(settled, arrived)| settled(w, arrived));
    if w.nodes[at].alive {
        send_streams(w, at);
    }
}
