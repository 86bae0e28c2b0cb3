//! Which forwarded requests their nodes still wait for. A partition keeps the record of a request for that long
//! (`state/replication/completions.rs`).
//!
//! A process numbers its requests upwards from its incarnation, which is random, so a number also tells whose it is. Each
//! worker has a *lane* of that range to itself, and a [`Window`] that says which of its numbers are done. A node tells all
//! members its windows (`broadcast/awaited.rs`).
//!
//! These reports do not go along with later requests, because replicas and idle partitions need them too.
//!
//! Invariant: a number that is done stays done, also in what another node knows, until that forgets a silent gateway.

use super::gateways::FORGET_NS;
use crate::cluster::metadata::{Member, Metadata, NodeId};
use crate::ordered::VecMap;
use crate::state::sync::event_count::EventCount;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The length of a process's range: enough for a million requests a second, for seventeen years.
const RANGE: u64 = 1 << 50;
/// How far a lane can be ahead of the window that is known of it. A number beyond that is in the range by chance.
const MAX_LEAD: u64 = 1 << 36;
/// The size of the records that a lane lets become needless before it has the members told, in bytes.
const NEEDLESS_BYTES: usize = 256 << 10;
/// What a record takes besides its answer, and at most what an open ticket adds to the message, in bytes.
const RECORD_BYTES: usize = 16;

/// The numbers that a lane has given out, counted from its start.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Window {
    /// The first that it has not given out.
    next: u64,
    /// The ranges of those that are awaited, by their starts. A request may block for days while later ones come and go.
    open: BTreeMap<u64, u64>,
}

impl Window {
    fn status(&self, offset: u64) -> Status {
        let is_open = || self.open.range(..=offset).next_back().is_some_and(|(_, end)| offset < *end);
        match offset.checked_sub(self.next) {
            Some(MAX_LEAD..) => Status::Foreign,
            None if !is_open() => Status::Done,
            _ => Status::Awaited,
        }
    }
}

/// The windows of all lanes of a process.
type Windows = Arc<[Window]>;

/// How far the `windows` of a process have come. Later ones are greater.
fn progress(windows: &[Window]) -> (u64, Reverse<usize>) {
    let open = windows.iter().map(|window| window.open.len()).sum();
    (windows.iter().fold(0, |sum, window| window.next.saturating_add(sum)), Reverse(open))
}

/// What the windows of the process whose numbers begin at `start` say of `number`; `None` if it is out of their range.
fn status_in(start: u64, windows: Option<&Windows>, number: u64) -> Option<Status> {
    let offset = Some(number.wrapping_sub(start)).filter(|offset| *offset < RANGE)?;
    let Some(windows) = windows else { return Some(Status::Awaited) };
    let bits = lane_bits(windows.len());
    Some(windows.get((offset >> bits) as usize)?.status(offset & ((1 << bits) - 1)))
}

/// The windows of gateways, and when they came, by their first numbers. There may be hundreds, so a clone shares them all.
type OfGateways = Arc<VecMap<u64, (Windows, u64)>>;

/// What is known of the sender of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Status {
    /// It is no process of a member or a known gateway, or does not number its requests this way.
    Foreign,
    /// It may send the request again.
    Awaited,
    /// It has the answer, or has given up.
    Done,
}

/// One worker's numbers. Only the task that tells the members shares the lock.
#[derive(Default)]
#[repr(align(128))]
struct Lane {
    window: Window,
    /// The size of the records of the tickets that have ended since the members were told.
    needless_bytes: usize,
}

/// The lanes of this process, and the windows of all.
#[derive(Default)]
pub struct Awaited {
    incarnation: AtomicU64,
    lanes: Vec<Mutex<Lane>>,
    /// The latest windows of each node, with the process that they belong to.
    told: Mutex<VecMap<NodeId, (u64, Windows)>>,
    gateways: Mutex<OfGateways>,
    /// Grows when the members should be told without delay.
    pub(crate) urgent: EventCount,
}

/// Numbers for some requests, which are awaited until the ticket is [ended](Awaited::end).
#[must_use]
pub struct Ticket {
    lane: usize,
    start: u64,
    first: u64,
    count: usize,
}

impl Ticket {
    /// The number of its `nth` request. That of one which may block is odd, which `Completions::add` relies on.
    pub(crate) fn number(&self, nth: usize, may_block: bool) -> u64 {
        debug_assert!(nth < self.count, "the ticket has no number for this request");
        self.first.wrapping_add(2 * nth as u64) | u64::from(may_block)
    }
}

/// The first number of a process. It is even, and not the 0 that stands for no number.
fn start_of(incarnation: u64) -> u64 {
    (incarnation & !1).max(2)
}

/// A random incarnation whose numbers do not wrap around.
pub(crate) fn new_incarnation() -> u64 {
    fastrand::u64(1..u64::MAX - 2 * RANGE)
}

/// A random number that [belongs to](belongs_to) the process with this `incarnation`, and to none of its requests.
pub(crate) fn spare_number(incarnation: u64) -> u64 {
    start_of(incarnation).wrapping_add(fastrand::u64(RANGE..2 * RANGE))
}

/// Whether `number` is one of the process with this `incarnation`.
pub(crate) fn belongs_to(number: u64, incarnation: u64) -> bool {
    number.wrapping_sub(start_of(incarnation)) < 2 * RANGE
}

/// The binary logarithm of the length of each of `lanes`.
fn lane_bits(lanes: usize) -> u32 {
    (RANGE / lanes.next_power_of_two() as u64).ilog2()
}

impl Awaited {
    /// For a node with so many `workers`.
    pub(crate) fn new(workers: usize) -> Awaited {
        Awaited { lanes: (0..workers).map(|_| Mutex::default()).collect(), ..Awaited::default() }
    }

    /// Sets the process that the numbers belong to.
    pub(crate) fn set_incarnation(&self, incarnation: u64) {
        self.incarnation.store(incarnation, Ordering::Release);
    }

    /// Gives `worker` numbers for `count` requests.
    pub(crate) fn begin(&self, worker: usize, count: usize) -> Ticket {
        let window = &mut self.lanes[worker].lock().window;
        let start = window.next;
        window.next += 2 * count.max(1) as u64;
        window.open.insert(start, window.next);
        let lane = (worker as u64) << lane_bits(self.lanes.len());
        let first = start_of(self.incarnation.load(Ordering::Acquire)).wrapping_add(lane + start);
        Ticket { lane: worker, start, first, count }
    }

    /// Notes that the requests of `ticket`, whose answers had so many bytes, will not be sent again.
    pub(crate) fn end(&self, ticket: &Ticket, answer_bytes: usize) {
        let mut lane = self.lanes[ticket.lane].lock();
        lane.window.open.remove(&ticket.start);
        lane.needless_bytes += answer_bytes + ticket.count * RECORD_BYTES;
        // Many blocked clients make the message long, so it has to be worth more.
        if lane.needless_bytes > NEEDLESS_BYTES + 16 * RECORD_BYTES * lane.window.open.len() {
            lane.needless_bytes = 0;
            self.urgent.increase();
        }
    }

    /// This process and its windows.
    pub(crate) fn own(&self) -> (u64, Vec<Window>) {
        let window = |lane: &Mutex<Lane>| {
            let mut lane = lane.lock();
            lane.needless_bytes = 0;
            lane.window.clone()
        };
        (self.incarnation.load(Ordering::Acquire), self.lanes.iter().map(window).collect())
    }

    /// Takes in what [`Awaited::own`] has returned at `node`, unless later windows have overtaken it.
    pub(crate) fn learn(&self, node: NodeId, (incarnation, windows): (u64, Vec<Window>)) {
        let mut told = self.told.lock();
        if told
            .get(&node)
            .is_none_or(|(process, known)| *process != incarnation || progress(known) < progress(&windows))
        {
            told.insert(node, (incarnation, windows.into()));
        }
    }

    /// [`Awaited::learn`] for a gateway. No map tells when it has gone, so its silence does.
    pub(crate) fn learn_of_gateway(&self, (incarnation, windows): (u64, Vec<Window>), now_ns: u64) {
        let mut all = self.gateways.lock();
        let new = || (Windows::from([]), now_ns);
        let (known, told_ns) = Arc::make_mut(&mut all).entry(start_of(incarnation)).or_insert_with(new);
        if known.is_empty() || progress(known) < progress(&windows) {
            *known = windows.into();
        }
        *told_ns = now_ns;
    }

    /// Makes the requests of gateways foreign that have told nothing for long.
    pub(crate) fn forget_silent_gateways(&self, now_ns: u64) {
        let is_recent = |(_, told_ns): &(Windows, u64)| now_ns.saturating_sub(*told_ns) < FORGET_NS;
        let mut all = self.gateways.lock();
        if !all.values().all(is_recent) {
            Arc::make_mut(&mut all).retain(|_, told| is_recent(told));
        }
    }

    /// Whether any request of this process is awaited.
    pub(crate) fn has_open(&self) -> bool {
        self.lanes.iter().any(|lane| !lane.lock().window.open.is_empty())
    }

    /// What is known of gateways, and of the processes that `map` names.
    pub(crate) fn senders(&self, map: &Metadata) -> Senders {
        let mut told = self.told.lock();
        told.retain(|node, _| map.members.contains_key(node));
        let sender = |member: &Member| {
            let own = told.get(&member.id).filter(|(incarnation, _)| *incarnation == member.incarnation);
            (start_of(member.incarnation), own.map(|(_, windows)| Arc::clone(windows)))
        };
        Senders {
            members: map.members.values().map(sender).collect(),
            gateways: self.gateways.lock().clone(),
        }
    }
}

/// What a node knows of the senders of requests.
#[derive(Clone, Default)]
pub(crate) struct Senders {
    /// The first number of each member's process, and its windows if it has told any.
    members: Vec<(u64, Option<Windows>)>,
    gateways: OfGateways,
}

impl Senders {
    /// What is known of request `number`.
    pub(crate) fn status(&self, number: u64) -> Status {
        let of_members =
            self.members.iter().filter_map(|(start, windows)| status_in(*start, windows.as_ref(), number));
        // Only the ranges that begin just below the number can have it. That of a gateway never wraps around.
        let (starts, told) = (self.gateways.keys().as_slice(), self.gateways.values().as_slice());
        let below = (0..starts.partition_point(|start| *start <= number)).rev();
        let near = below.take_while(|at| number - starts[*at] < RANGE);
        let of_gateways = near.filter_map(|at| status_in(starts[at], Some(&told[at].0), number));
        // Two ranges may overlap, though hardly the parts of them that are used.
        of_members.chain(of_gateways).max().unwrap_or(Status::Foreign)
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::cluster::metadata::Change;
    use crate::cluster::metadata::tests::member;

    /// A node with three workers that is the only member of its cluster.
    pub(crate) struct Sender {
        pub(crate) awaited: Awaited,
        map: Metadata,
    }

    impl Sender {
        pub(crate) fn new() -> Sender {
            let (awaited, mut map) = (Awaited::new(3), Metadata::default());
            map.apply(Change::Found { cluster: 1, member: member(1), copies: 2 });
            awaited.set_incarnation(member(1).incarnation);
            Sender { awaited, map }
        }

        /// What members know once it has told them.
        pub(crate) fn told(&self) -> Senders {
            self.awaited.learn(1, self.awaited.own());
            self.awaited.senders(&self.map)
        }
    }

    #[test]
    fn a_number_is_awaited_until_its_ticket_has_ended_and_that_is_told() {
        let sender = Sender::new();
        let tickets = [(0, 1), (0, 3), (2, 2)].map(|(worker, count)| sender.awaited.begin(worker, count));
        let numbers = [(0, 0, true), (1, 0, false), (1, 2, true), (2, 1, false)]
            .map(|(ticket, nth, may_block): (usize, _, _)| tickets[ticket].number(nth, may_block));
        let all = |senders: &Senders| numbers.map(|number| senders.status(number));
        assert_eq!(all(&sender.awaited.senders(&sender.map)), [Status::Awaited; 4]);
        let before = sender.told();
        sender.awaited.end(&tickets[1], 0);
        assert_eq!(all(&before), [Status::Awaited; 4]);
        assert_eq!(all(&sender.told()), [Status::Awaited, Status::Done, Status::Done, Status::Awaited]);
        assert_eq!(before.status(sender.awaited.begin(1, 1).number(0, false)), Status::Awaited);
        for foreign in [numbers[0] + 2 * MAX_LEAD, numbers[0] + RANGE, u64::MAX / 3] {
            assert_eq!(sender.told().status(foreign), Status::Foreign);
        }
    }

    #[test]
    fn the_requests_of_many_gateways_are_told_apart_until_these_fall_silent() {
        let (member, map) = (Awaited::new(1), Metadata::default());
        let numbers = Vec::from_iter((1..=200).map(|nth| {
            // Neighbours overlap.
            let gateway = Awaited::new(2);
            gateway.set_incarnation(nth * (RANGE / 3));
            let [done, open] = [0, 1].map(|worker| gateway.begin(worker, 1));
            gateway.end(&done, 0);
            member.learn_of_gateway(gateway.own(), 0);
            [done, open].map(|ticket| ticket.number(0, false))
        }));
        for (now_ns, statuses) in [(0, [Status::Done, Status::Awaited]), (FORGET_NS, [Status::Foreign; 2])] {
            member.forget_silent_gateways(now_ns);
            let senders = member.senders(&map);
            assert!(numbers.iter().all(|two| two.map(|number| senders.status(number)) == statuses));
        }
    }

    #[test]
    fn large_answers_have_the_members_told_at_once() {
        let awaited = Awaited::new(1);
        awaited.end(&awaited.begin(0, 10), 100);
        assert_eq!(awaited.urgent.get(), 0);
        awaited.end(&awaited.begin(0, 1), NEEDLESS_BYTES);
        assert_eq!(awaited.urgent.get(), 1);
    }
}
