//! The network: connections that deliver in order and with delays. Some carry the bytes of real links (`links.rs`). The
//! others serve the models of membership and replication, with requests in one direction and replies in the other.
//!
//! Each direction between two nodes can be cut. Messages under way are then delayed, as by TCP
//! retransmission, until the cut ends or the connection breaks. When a connection breaks, messages under way
//! are lost, and each end notices at a different time.

use crate::gateways::Sponsorship;
use crate::links::{self, Packet};
use crate::world::{MS, World};
use bytes::Bytes;
use shoal::internals::cluster::gateways::Listing;
use shoal::internals::cluster::lead::Asker;
use shoal::internals::cluster::metadata::{Change, Member, NodeId, Outcome};
use shoal::internals::cluster::time::Reading;
use shoal::internals::replication::reconciler::{Position, Question};
use shoal::internals::state::replication::catch_up;
use shoal::internals::state::replication::{Acknowledgement, Record};
use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;

/// How long a node tries to open a data link, in ns.
pub const CONNECT: u64 = 500 * MS;
/// Duration in ms after which a cut breaks the connections across it.
const SILENCE_MS: u64 = 3000;

/// The content of a request.
#[derive(Clone, Debug)]
pub enum Body {
    Lease(Asker),
    /// A gateway's request for a lease.
    Sponsor(NodeId),
    /// A node's requests to change the list of gateways.
    Listing(NodeId, Vec<Listing>),
    Clock,
    Propose(Change),
    Positions(Vec<Question>),
    Queries(Vec<catch_up::Query>),
    Join(Member, u64),
    /// Records of a replication stream.
    Replication(Bytes),
    /// What a hint holder is to keep of another node's stream.
    Hint(Vec<u8>),
}

/// The content of a reply.
#[derive(Clone, Debug)]
pub enum Answer {
    Done,
    /// Records of a replication stream are done with.
    Applied(Acknowledgement),
    Lease(u64),
    Sponsorship(Sponsorship),
    Clock(Reading),
    Outcome(Outcome),
    Positions(Vec<Position>),
    Copies(catch_up::Answers),
}

/// The outcome of a request.
#[derive(Clone, Debug)]
pub enum Heard {
    Answer(Answer),
    Refused,
    /// The request was not sent.
    NotSent,
    /// The request was sent, but no reply arrived.
    Unknown,
}

type Callback = Box<dyn FnOnce(&mut World, Heard)>;
type Connected = Box<dyn FnOnce(&mut World, Option<ConnId>)>;

/// A callback for a reply, called once.
#[derive(Clone)]
pub struct Waiting(Rc<RefCell<Option<Callback>>>);

impl Waiting {
    pub fn new(callback: impl FnOnce(&mut World, Heard) + 'static) -> Waiting {
        Waiting(Rc::new(RefCell::new(Some(Box::new(callback)))))
    }

    pub fn tell(&self, world: &mut World, heard: Heard) {
        let callback = self.0.borrow_mut().take();
        if let Some(callback) = callback {
            callback(world, heard);
        }
    }
}

enum Message {
    Request(u64, Body),
    /// `None` means that the request was rejected.
    Reply(u64, Option<Answer>),
    Link(Packet),
}

#[derive(Default)]
struct Direction {
    queue: VecDeque<Message>,
    last: u64,
}

/// The purpose of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Control,
    Hints,
}

pub type ConnId = usize;

struct Conn {
    /// The node that opened the connection and the one it reached, each with its process.
    ends: [(usize, u64); 2],
    directions: [Direction; 2],
    is_broken: bool,
    /// Whether the node that opened the connection knows that it is broken.
    is_noticed: bool,
    waiting: BTreeMap<u64, Waiting>,
    next: u64,
}

#[derive(Default)]
pub struct Network {
    conns: Vec<Conn>,
    /// The cuts by direction, with their number and the start of the last one.
    cuts: BTreeMap<(usize, usize), (u32, u64)>,
    /// Replication from one node to another that stalls, as a single connection may: at the records of which partition,
    /// and after how many of them.
    holds: BTreeMap<(usize, usize), (u8, usize)>,
    /// Until when the connections that one node has opened to another stall, while those of the other one do not.
    pub stalls: BTreeMap<(usize, usize), u64>,
    /// Until this time, all messages take longer.
    pub slow_until: u64,
    /// Whether no message takes long, for a test that times its faults itself.
    pub is_steady: bool,
    /// Until when a firewall rejects connections, by direction.
    rejections: BTreeMap<(usize, usize), u64>,
}

impl Network {
    pub fn is_cut(&self, from: usize, to: usize) -> bool {
        self.cuts.get(&(from, to)).is_some_and(|(count, _)| *count > 0)
    }

    /// Whether replication from one node to another is [held](hold).
    pub fn is_held(&self, from: usize, to: usize) -> bool {
        self.holds.contains_key(&(from, to))
    }

    /// Whether the next message in a direction of a connection gets past a [`hold`].
    fn passes(&mut self, conn: ConnId, direction: usize) -> bool {
        let Conn { ends, directions, .. } = &self.conns[conn];
        let hold = self.holds.get_mut(&(ends[0].0, ends[1].0));
        let (Some(Message::Request(_, Body::Replication(records))), Some((held, left))) =
            (directions[direction].queue.front(), hold)
        else {
            return true;
        };
        let Some((record, _)) = Record::read(&mut &records[..]) else {
            return true;
        };
        record.head().partition != *held || left.checked_sub(1).map(|less| *left = less).is_some()
    }

    /// The node that opened a connection.
    pub fn maker(&self, conn: ConnId) -> usize {
        self.conns[conn].ends[0].0
    }

    /// The node that a connection of node `at` leads to.
    pub fn other_end(&self, conn: ConnId, at: usize) -> usize {
        self.conns[conn].ends[usize::from(self.maker(conn) == at)].0
    }

    /// Whether the node that opened the connection may still use it.
    pub fn is_usable(&self, conn: ConnId) -> bool {
        !self.conns[conn].is_noticed
    }
}

/// The delay of a message.
pub fn delay(w: &mut World) -> u64 {
    let slow = w.now < w.net.slow_until;
    match w.rng.u32(..100) {
        _ if w.net.is_steady => w.rng.u64(MS / 20..MS),
        0..90 if !slow => w.rng.u64(MS / 20..MS),
        90..99 if !slow => w.rng.u64(MS..8 * MS),
        _ => w.rng.u64(MS..80 * MS),
    }
}

/// Whether a message sent now by `from` would reach a process on `to`.
pub fn reaches(w: &World, from: usize, to: usize) -> bool {
    from == to || (w.nodes[from].alive && w.nodes[to].alive && !w.net.is_cut(from, to))
}

/// Connects `from` to `to` within `limit` ns.
pub fn connect(
    w: &mut World,
    from: usize,
    to: usize,
    limit: u64,
    then: impl FnOnce(&mut World, Option<ConnId>) + 'static,
) {
    let until = w.now + limit;
    let round_trip = delay(w) + delay(w);
    w.on_node(from, round_trip, move |w| try_connect(w, from, to, until, Box::new(then)));
}

fn try_connect(w: &mut World, from: usize, to: usize, until: u64, then: Connected) {
    let is_open =
        from != to && reaches(w, from, to) && reaches(w, to, from) && w.nodes[to].paused_until <= w.now;
    if is_open {
        let ends = [(from, w.nodes[from].life), (to, w.nodes[to].life)];
        w.net.conns.push(Conn {
            ends,
            directions: Default::default(),
            is_broken: false,
            is_noticed: false,
            waiting: BTreeMap::new(),
            next: 1,
        });
        let conn = w.net.conns.len() - 1;
        return then(w, Some(conn));
    }
    // If no process is listening, the connection is refused immediately.
    if from == to || refuses(w, from, to) || w.now >= until {
        return then(w, None);
    }
    w.on_node(from, 15 * MS, move |w| try_connect(w, from, to, until, then));
}

/// Whether a node's connections to another are refused: no process listens there, or a firewall rejects them.
pub fn refuses(w: &World, from: usize, to: usize) -> bool {
    let is_rejected = w.net.rejections.get(&(from, to)).is_some_and(|until| w.now < *until);
    is_rejected || (!w.nodes[to].alive && !w.net.is_cut(from, to) && !w.net.is_cut(to, from))
}

/// Sends a request on a connection that its opener does not know to be broken.
pub fn request(w: &mut World, conn: ConnId, body: Body, waiting: Waiting) {
    let this = &mut w.net.conns[conn];
    if this.is_noticed {
        return waiting.tell(w, Heard::NotSent);
    }
    let id = this.next;
    this.next += 1;
    this.waiting.insert(id, waiting);
    send(w, conn, 0, Message::Request(id, body));
}

pub fn reply(w: &mut World, conn: ConnId, id: u64, answer: Option<Answer>) {
    send(w, conn, 1, Message::Reply(id, answer));
}

/// Sends a packet of a link from node `from`.
pub fn transmit(w: &mut World, conn: ConnId, from: usize, packet: Packet) {
    send(w, conn, usize::from(w.net.maker(conn) != from), Message::Link(packet));
}

fn send(w: &mut World, conn: ConnId, direction: usize, message: Message) {
    if w.net.conns[conn].is_broken {
        return;
    }
    let soon = w.now + delay(w);
    let way = &mut w.net.conns[conn].directions[direction];
    way.last = soon.max(way.last + 1);
    way.queue.push_back(message);
    let wait = way.last - w.now;
    w.after(wait, move |w| deliver(w, conn, direction));
}

fn deliver(w: &mut World, conn: ConnId, direction: usize) {
    let this = &w.net.conns[conn];
    let (from, to) = (this.ends[direction], this.ends[1 - direction]);
    if this.is_broken {
        return;
    }
    let is_stalled = w.net.stalls.get(&(this.ends[0].0, this.ends[1].0)).is_some_and(|until| w.now < *until);
    if is_stalled || w.net.is_cut(from.0, to.0) || !w.net.passes(conn, direction) {
        return w.after(10 * MS, move |w| deliver(w, conn, direction));
    }
    let Some(message) = w.net.conns[conn].directions[direction].queue.pop_front() else { return };
    w.on_life(to, 0, move |w| match message {
        Message::Request(id, body) => crate::node::handle(w, to.0, conn, id, body),
        Message::Link(packet) => links::receive(w, to.0, conn, packet),
        Message::Reply(id, answer) => {
            if let Some(waiting) = w.net.conns[conn].waiting.remove(&id) {
                waiting.tell(w, answer.map_or(Heard::Refused, Heard::Answer));
            }
        }
    });
}

/// Breaks a connection; messages under way are lost.
pub fn break_off(w: &mut World, conn: ConnId) {
    let this = &mut w.net.conns[conn];
    if this.is_broken {
        return;
    }
    this.is_broken = true;
    this.directions.iter_mut().for_each(|way| way.queue.clear());
    let [maker, taker] = this.ends;
    let soon = w.between_ms(0, 100);
    w.on_life(taker, soon, move |w| links::close(w, taker.0, conn));
    let soon = w.between_ms(0, 100);
    w.on_life(maker, soon, move |w| {
        links::close(w, maker.0, conn);
        let this = &mut w.net.conns[conn];
        this.is_noticed = true;
        for (_, waiting) in std::mem::take(&mut this.waiting) {
            waiting.tell(w, Heard::Unknown);
        }
    });
}

/// The intact connections between two nodes.
pub fn between(w: &World, a: usize, b: usize) -> Vec<ConnId> {
    let joins = |conn: &Conn| {
        let ends = (conn.ends[0].0, conn.ends[1].0);
        !conn.is_broken && (ends == (a, b) || ends == (b, a))
    };
    (0..w.net.conns.len()).filter(|conn| joins(&w.net.conns[*conn])).collect()
}

/// Cuts one direction for some time.
pub fn cut(w: &mut World, from: usize, to: usize, duration: u64) {
    let since = w.now;
    let entry = w.net.cuts.entry((from, to)).or_default();
    entry.0 += 1;
    entry.1 = since;
    w.after(SILENCE_MS * MS, move |w| {
        if w.net.cuts.get(&(from, to)).is_some_and(|(count, began)| *count > 0 && *began == since) {
            for conn in between(w, from, to) {
                break_off(w, conn);
            }
        }
    });
    w.after(duration, move |w| {
        if let Some(entry) = w.net.cuts.get_mut(&(from, to)) {
            entry.0 = entry.0.saturating_sub(1);
        }
    });
}

/// Puts a firewall between two nodes for some time, which resets their connections and rejects new ones.
pub fn reject(w: &mut World, a: usize, b: usize, duration: u64) {
    for (from, to) in [(a, b), (b, a)] {
        cut(w, from, to, duration);
        w.net.rejections.insert((from, to), w.now + duration);
    }
    for conn in between(w, a, b) {
        break_off(w, conn);
    }
}

/// Stalls replication from one node to another after so many further `records` of `partition`.
pub fn hold(w: &mut World, from: usize, to: usize, partition: u8, records: usize) {
    w.net.holds.insert((from, to), (partition, records));
}

/// Ends all holds.
pub fn release(w: &mut World) {
    w.net.holds.clear();
}

/// Ends all cuts.
pub fn heal(w: &mut World) {
    w.net.cuts.clear();
    w.net.rejections.clear();
    w.net.slow_until = 0;
}

/// Handles the end of the process at `place`: messages it has sent may or may not arrive.
pub fn lose_process(w: &mut World, place: usize, life: u64) {
    for conn in 0..w.net.conns.len() {
        let this = &mut w.net.conns[conn];
        let Some(end) = this.ends.iter().position(|end| *end == (place, life)) else { continue };
        if this.is_broken {
            continue;
        }
        let len = this.directions[end].queue.len();
        let kept = if len > 0 && w.rng.bool() { w.rng.usize(..=len) } else { 0 };
        w.net.conns[conn].directions[end].queue.truncate(kept);
        if kept == 0 {
            break_off(w, conn);
        } else {
            let wait = w.between_ms(1, 30);
            w.after(wait, move |w| break_off(w, conn));
        }
    }
}
