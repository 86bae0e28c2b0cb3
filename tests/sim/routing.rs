//! Forwards the requests of a batch to the nodes that serve their keys, and sends them again under newer maps.
//!
//! The numbers of requests, and which of them are still awaited, are the real ones. The rest stands in for `routing/mod.rs`,
//! `routing/pending.rs` and `routing/run.rs`, and differs from them in that:
//!
//! - It compares partitions where they compare keys.
//! - It lacks `run::sendable`: a change does not wait for earlier reads that no record can hold. If the answer to such a read
//!   is lost, its outcome is unknown.
//! - Nothing is barred behind an answer that is too long for a record (see `peer.rs`).

use crate::consensus::place;
use crate::data::{self, Said, Then};
use crate::network::{self, Answer, Body, CONNECT, Heard, Kind, Known, Waiting};
use crate::planted::Fault;
use crate::ways::Way;
use crate::world::{MS, World};
use crate::{distribute, faults, node, peer};
use shoal::cluster::metadata::{Metadata, NodeId};
use shoal::engine::client::Watching;
use shoal::engine::place::distributed::Distributed;
use shoal::engine::place::forwarded::{Form, Part, Target, by_primary};
use shoal::engine::table;
use shoal::routing::dedup::Again;
use shoal::state::cluster::awaited::Ticket;
use shoal::state::keyspace::partition::{PartitionSet, partition_of};
use shoal::state::replication::completions::Attempt;
use shoal::state::transaction::{Place, WatchedKey};
use shoal_protocol::resp::OwnedArgs;
use std::collections::{BTreeSet, VecDeque};
use std::rc::Rc;
use tokio::sync::oneshot;

/// Maximum time that a request is held while no node serves its keys.
pub const DEADLINE: u64 = 10_000 * MS;
const AGAIN: u64 = 20 * MS;
/// How often a node tells which requests it waits for.
const TELL_AWAITED: u64 = 100 * MS;

/// A [`Part`] as it is sent.
#[derive(Clone, Debug)]
pub struct Request {
    /// The id of its client's connection.
    pub connection: u64,
    /// The node of that connection, once it is sent.
    pub node: NodeId,
    pub commands: Rc<[OwnedArgs]>,
    pub form: Form,
    pub target: Target,
    /// The keys that must be unchanged for a transaction to run.
    pub watched: Vec<WatchedKey>,
    is_repeatable: bool,
    is_recorded: bool,
}

impl Request {
    pub fn new(connection: u64, part: Part) -> Request {
        let Part { target, requests, form, is_repeatable, is_recorded, .. } = part;
        Request {
            connection,
            node: 0,
            commands: requests.into_iter().collect(),
            form,
            target,
            watched: Vec::new(),
            is_repeatable,
            is_recorded,
        }
    }

    /// A flush of all partitions, each of which records it.
    pub fn flush(w: &World, connection: u64, command: &OwnedArgs) -> Request {
        let (all, row) = ((0..w.setting.partitions as u8).collect(), table::find(command.as_args()));
        let part = Part::new(Target::Partitions(all), row.expect("a command").command, command.as_args());
        Request::new(connection, Part { is_recorded: true, ..part })
    }

    /// Whether it is an attempt of a blocking request.
    pub fn is_attempt(&self) -> bool {
        self.commands[0].as_args()[0].starts_with(b"BL")
    }

    /// The key that it begins to watch, if it is a WATCH.
    pub fn watches(&self) -> Option<Vec<u8>> {
        let args = self.commands[0].as_args();
        (args[0] == *b"WATCH").then(|| args[1].to_vec())
    }

    /// The partition whose primary is asked.
    fn partition(&self) -> u8 {
        self.target.partitions()[0]
    }

    /// The partitions of its keys.
    fn reach(&self) -> PartitionSet {
        self.commands.iter().flat_map(data::keys_of).map(partition_of).collect()
    }
}

/// A request whose answer is awaited.
struct Pending {
    request: Request,
    ticket: Ticket,
    attempt: Attempt,
    /// Whether it is a read that was sent before a change of its keys, and so must not run again.
    is_overtaken: bool,
    /// The partitions of a flush that are yet to be asked for their records.
    unasked: Vec<u8>,
    /// Whether one of those that were asked could not tell.
    is_in_doubt: bool,
    /// The horizon of its own node since when it has waited for a distributed transaction there.
    horizon: Option<Place>,
    began: u64,
    first_known: u64,
    until: u64,
}

/// An attempt that is on its way.
pub struct Asked {
    waiting: Waiting,
    node: NodeId,
    target: Target,
}

/// The requests of a batch that are not answered yet, with the outcome of their first attempt if that has been sent.
type Batch = VecDeque<(Pending, Option<oneshot::Receiver<Heard>>)>;

impl Pending {
    /// `later` are the requests that are sent behind it.
    fn new(w: &mut World, at: usize, request: Request, later: &[Request]) -> Pending {
        let meets = |other: &&Request| other.reach().intersects(&request.reach());
        let is_exposed =
            later.iter().filter(meets).any(|other| !(request.is_repeatable && other.is_repeatable))
                && !(request.is_repeatable && w.errs(Fault::RepeatsFollowedReads, 100));
        let is_followed = is_exposed
            && (request.is_recorded || request.is_repeatable && request.reach().iter().count() == 1);
        let cluster = &w.nodes[at].state.cluster;
        let (ticket, first_known) = (cluster.awaited.begin(0, 1), cluster.version());
        let mut attempt = Attempt { is_followed, ..Attempt::default() };
        if request.is_recorded || is_followed {
            let number = ticket.number(0, false);
            attempt.request = if w.errs(Fault::TrustsTheClock, 100) { w.rng.u64(1..) } else { number };
        }
        let (is_overtaken, until) = (is_exposed && request.is_repeatable, w.now + DEADLINE);
        Pending {
            request,
            ticket,
            attempt,
            is_overtaken,
            unasked: Vec::new(),
            is_in_doubt: false,
            horizon: None,
            began: w.now,
            first_known,
            until,
        }
    }

    /// Which attempt this is, and what is known by `map`.
    fn known(&self, w: &World, map: &Metadata) -> Known {
        let (age_ms, partition) = (((w.now - self.began) / MS) as u32, self.request.partition());
        Known {
            version: map.version,
            epoch: map.partitions[usize::from(partition)].epoch,
            attempt: self.attempt,
            again: Again { partition, age_ms, first_known: Some(self.first_known) },
            follows: false,
            held_ns: 0,
            horizon: None,
        }
    }
}

/// Sends the `requests` of a batch at once, as far as there are links, and then awaits their answers in order.
pub fn answer(
    w: &mut World,
    at: usize,
    mut requests: Vec<Request>,
    then: impl FnOnce(&mut World, Vec<Said>) + 'static,
) {
    requests.iter_mut().for_each(|request| request.node = w.nodes[at].id);
    let (map, mut batch, mut nodes) = (w.nodes[at].state.cluster.map(), Batch::new(), BTreeSet::new());
    for (nth, request) in requests.iter().enumerate() {
        let node = map.primary(request.partition()).filter(|_| requests.len() > 1);
        let link = node.and_then(|node| w.nodes[at].links.get(&(place(node), true)).copied());
        let (Some(node), Some(conn)) = (node, link.filter(|conn| w.net.is_usable(*conn))) else {
            batch.push_back((Pending::new(w, at, request.clone(), &[]), None));
            continue;
        };
        let (this, (sender, receiver)) =
            (Pending::new(w, at, request.clone(), &requests[nth + 1..]), oneshot::channel());
        let known = Known { follows: !nodes.insert(node), ..this.known(w, &map) };
        let waiting = expect(w, at, node, request.target, |_, heard| drop(sender.send(heard)));
        network::request(w, conn, Body::Forward(request.clone(), known), waiting);
        batch.push_back((this, Some(receiver)));
    }
    answer_next(w, at, batch, Vec::new(), Box::new(then));
}

fn answer_next(w: &mut World, at: usize, mut batch: Batch, mut answers: Vec<Said>, then: Then<Vec<Said>>) {
    let Some((mut this, sent)) = batch.pop_front() else { return then(w, answers) };
    let done: Then<Said> = Box::new(move |w, said| {
        answers.push(said);
        if batch.is_empty() {
            then(w, answers);
        } else {
            w.on_node(at, 0, move |w| answer_next(w, at, batch, answers, then));
        }
    });
    this.until = w.now + DEADLINE;
    match sent {
        Some(receiver) => w.nodes[at].executor.spawn(receiver, move |w, heard| {
            after(w, at, this, heard.expect("every attempt has an outcome"), done);
        }),
        None => resolve(w, at, this, done),
    }
}

/// Sends a request to the node that serves its keys by the present map.
fn resolve(w: &mut World, at: usize, mut this: Pending, done: Then<Said>) {
    let horizon = this.horizon.take();
    let map = w.nodes[at].state.cluster.map();
    if this.attempt.before == 0 && has_scattered(&this.request, &map) {
        w.nodes[at].state.cluster.awaited.end(&this.ticket, 0);
        return scatter(w, at, &this.request, done);
    }
    match map.primary(this.request.partition()) {
        None => resolve_again(w, at, this, done),
        Some(me) if me == w.nodes[at].id => {
            let known = Known { version: u64::MAX, horizon, ..this.known(w, &map) };
            let Some(ran) = peer::run(w, at, &this.request, known, false) else {
                this.horizon = horizon.or_else(|| Some(w.nodes[at].state.cluster.horizon()));
                return resolve_again(w, at, this, done);
            };
            peer::finish(w, at, ran, move |w, heard| match heard {
                Heard::Unknown => end(w, at, this, Said::Unknown, done),
                heard => after(w, at, this, heard, done),
            });
        }
        Some(other) => node::link(w, at, place(other), Kind::Data, CONNECT, move |w, conn| {
            let Some(conn) = conn else { return resolve_again(w, at, this, done) };
            // There may be a newer map by now.
            let (request, mut known) =
                (this.request.clone(), this.known(w, &w.nodes[at].state.cluster.map()));
            if known.attempt.before > 0 && w.trouble && w.chance(25) {
                // The partition goes on while the retry is held up.
                if w.setting.planted != Some(Fault::TrustsTheClock) {
                    faults::crowd_records(w, place(other), request.partition());
                }
                known.held_ns = w.between_ms(100, 2500);
            }
            let waiting =
                expect(w, at, other, request.target, move |w, heard| after(w, at, this, heard, done));
            let send = move |w: &mut World| network::request(w, conn, Body::Forward(request, known), waiting);
            if known.held_ns > 0 { w.on_node(at, known.held_ns, send) } else { send(w) }
        }),
    }
}

/// Decides what to do after an attempt.
fn after(w: &mut World, at: usize, mut this: Pending, heard: Heard, done: Then<Said>) {
    match heard {
        Heard::Answer(Answer::Reply(reply)) => end(w, at, this, Said::Reply(reply.to_vec()), done),
        Heard::Answer(Answer::Forgotten) => end(w, at, this, Said::Unknown, done),
        Heard::Answer(Answer::Strayed) => {
            w.ways.insert(Way::Strayed);
            w.nodes[at].state.cluster.awaited.end(&this.ticket, 0);
            w.on_node(at, 0, move |w| scatter(w, at, &this.request, done));
        }
        Heard::Answer(other) => panic!("{other:?} is no reply"),
        Heard::Refused | Heard::NotSent => resolve_again(w, at, this, done),
        // The read behind it may have been answered. A real node lets the watch fail.
        Heard::Unknown if this.request.watches().is_some() => end(w, at, this, Said::Unknown, done),
        Heard::Unknown if this.request.is_repeatable && !this.is_overtaken => {
            resolve_again(w, at, this, done)
        }
        Heard::Unknown if this.attempt.request != 0 => {
            this.attempt.before += 1;
            if let (1, Target::Partitions(all)) = (this.attempt.before, this.request.target) {
                this.unasked = all.iter().collect();
                return resolve_recorded(w, at, this, done);
            }
            resolve_again(w, at, this, done);
        }
        Heard::Unknown => end(w, at, this, Said::Unknown, done),
    }
}

fn resolve_again(w: &mut World, at: usize, this: Pending, done: Then<Said>) {
    if w.now > this.until {
        let said = if this.attempt.before > 0 { Said::Unknown } else { Said::Nobody };
        return end(w, at, this, said, done);
    }
    let soon = w.rng.u64(MS..AGAIN);
    w.on_node(at, soon, move |w| resolve(w, at, this, done));
}

/// Asks the next partition of a flush that may have run. It answers from its record, or is flushed now.
fn resolve_recorded(w: &mut World, at: usize, mut this: Pending, done: Then<Said>) {
    this.request.target = Target::Partitions(PartitionSet::from_iter([this.unasked.remove(0)]));
    this.attempt.before = 1;
    w.on_node(at, 0, move |w| resolve(w, at, this, done));
}

fn end(w: &mut World, at: usize, mut this: Pending, said: Said, done: Then<Said>) {
    this.is_in_doubt |= said == Said::Unknown;
    if !this.unasked.is_empty() {
        return resolve_recorded(w, at, this, done);
    }
    w.nodes[at].state.cluster.awaited.end(&this.ticket, 0);
    done(w, if this.is_in_doubt { Said::Unknown } else { said });
}

/// Whether several nodes serve the partitions of a request.
fn has_scattered(request: &Request, map: &Metadata) -> bool {
    let partitions = if let Target::Partitions(all) = request.target { all } else { request.reach() };
    partitions.iter().nth(1).is_some() && by_primary(partitions, map).len() > 1
}

/// Has each node do its share of a flush, and runs any other request as a distributed transaction.
fn scatter(w: &mut World, at: usize, request: &Request, done: Then<Said>) {
    if let Target::Partitions(all) = request.target {
        let shares = by_primary(all, &w.nodes[at].state.cluster.map()).into_values();
        let shares = shares.map(|share| Request { target: Target::Partitions(share), ..request.clone() });
        return answer(w, at, shares.collect(), |w, mut all| {
            done(w, if all.iter().all(|said| *said == all[0]) { all.remove(0) } else { Said::Unknown });
        });
    }
    let with_row = |args: &OwnedArgs| (table::find(args.as_args()).expect("a command"), args.clone());
    let queue: Vec<_> = request.commands.iter().map(with_row).collect();
    let mut watching = Watching::default();
    watching.elsewhere.clone_from(&request.watched);
    let distributed = match request.form {
        Form::Transaction => Distributed::transaction(&queue, watching),
        _ => Distributed::single(queue[0].0, queue[0].1.as_args()),
    };
    distribute::coordinate(w, at, distributed, done);
}

/// Notes that an answer of `node` is due, which is given up if the map replaces that node.
fn expect(
    w: &mut World,
    at: usize,
    node: NodeId,
    target: Target,
    then: impl FnOnce(&mut World, Heard) + 'static,
) -> Waiting {
    let (waiting, asked) = (Waiting::new(then), &mut w.nodes[at].data.asked);
    asked.retain(|asked| !asked.waiting.is_over());
    asked.push(Asked { waiting: waiting.clone(), node, target });
    waiting
}

/// After a change of the map, gives up on requests to nodes that have been replaced: they will never reply.
pub fn look_at_map(w: &mut World, at: usize) {
    let map = w.nodes[at].state.cluster.map();
    let is_gone = |asked: &mut Asked| {
        !map.serves(asked.node)
            && !matches!(asked.target, Target::Partition(own) if map.primary(own) == Some(asked.node))
    };
    let over: Vec<Asked> = w.nodes[at].data.asked.extract_if(.., is_gone).collect();
    over.into_iter().for_each(|asked| asked.waiting.tell(w, Heard::Unknown));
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
