//! Which requests and transactions their nodes still wait for. What another node keeps for one lasts that long: its record
//! (`state/replication/completions.rs`), and the mark that a late message of it must do nothing (`state/transaction/queue.rs`).
//!
//! A process numbers its requests upwards from its incarnation, which is random, so a number also tells whose it is. Each
//! worker has a *lane* of that range to itself, and a [`Window`] that says which of its numbers are done. A node tells all
//! members its windows (`broadcast/awaited.rs`). These reports do not go along with later requests, because replicas and idle
//! partitions need them too.
//!
//! A message can only arrive by a link, which knows its peer's process. So a node knows a process while the map names it, while it
//! has a [link](Linked) with it, and for [`FORGET_NS`] more, in which it may open another.
//!
//! Invariant: a number that is done stays done at every node, until no message of its process is on its way there.

use super::gateways::FORGET_NS;
use crate::cluster::metadata::Metadata;
use crate::ordered::VecMap;
use crate::state::sync::event_count::EventCount;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

/// The length of a process's range: enough for a million requests a second, for seventeen years.
const RANGE: u64 = 1 << 50;
/// How far a lane can be ahead of the window that is known of it. A number beyond that is in the range by chance.
const MAX_LEAD: u64 = 1 << 36;
/// The size of the records that a lane lets become needless before it has the members told, in bytes.
const NEEDLESS_BYTES: usize = 256 << 10;
/// What a record takes besides its answer, and at most what an open allotment adds to the message, in bytes.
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

/// The windows of all lanes of a process; none until it has told them.
type Windows = Arc<[Window]>;

/// How far the `windows` of a process have come. Later ones are greater.
fn progress(windows: &[Window]) -> (u64, Reverse<usize>) {
    let open = windows.iter().map(|window| window.open.len()).sum();
    (windows.iter().fold(0, |sum, window| window.next.saturating_add(sum)), Reverse(open))
}

/// What the windows of the process whose numbers begin at `start` say of `number`; `None` if it is out of their range.
fn status_in(start: u64, windows: &[Window], number: u64) -> Option<Status> {
    let offset = Some(number.wrapping_sub(start)).filter(|offset| *offset < RANGE)?;
    if windows.is_empty() {
        return Some(Status::Awaited);
    }
    let bits = lane_bits(windows.len());
    Some(windows.get((offset >> bits) as usize)?.status(offset & ((1 << bits) - 1)))
}

/// What is known of the sender of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Status {
    /// Its process is forgotten, or has yet to be heard of. No link with it is open.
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
    /// The size of the records of the allotments that have ended since the members were told.
    needless_bytes: usize,
}

/// The lanes of this process, and the windows of all.
#[derive(Default)]
pub struct Awaited {
    incarnation: AtomicU64,
    lanes: Vec<Mutex<Lane>>,
    known: Mutex<Known>,
    /// Grows when the members should be told without delay.
    pub(crate) urgent: EventCount,
}

/// The processes that this node knows, by their first numbers.
#[derive(Default)]
struct Known {
    senders: Senders,
    links: VecMap<u64, Weak<()>>,
    /// Since when those have had no link that the map does not name.
    absent_since_ns: VecMap<u64, u64>,
}

impl Known {
    fn add(&mut self, incarnation: u64) {
        if !self.senders.0.contains_key(&start_of(incarnation)) {
            Arc::make_mut(&mut self.senders.0).insert(start_of(incarnation), Windows::default());
        }
    }
}

/// Keeps a process known. It must be held until all messages of a link are handled.
#[must_use]
pub(crate) struct Linked {
    _count: Arc<()>,
}

/// Numbers for some requests, which are awaited until the allotment is [ended](Awaited::end).
#[must_use]
pub struct Allotment {
    lane: usize,
    start: u64,
    first: u64,
    count: usize,
}

impl Allotment {
    /// The number of its `nth` request. It is even, as odd ones have another meaning in old logs (`Completions::add`).
    pub(crate) fn number(&self, nth: usize) -> u64 {
        debug_assert!(nth < self.count, "the allotment has no number for this request");
        self.first.wrapping_add(2 * nth as u64)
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
    pub(crate) fn begin(&self, worker: usize, count: usize) -> Allotment {
        let window = &mut self.lanes[worker].lock().window;
        let start = window.next;
        window.next += 2 * count.max(1) as u64;
        window.open.insert(start, window.next);
        let lane = (worker as u64) << lane_bits(self.lanes.len());
        let first = start_of(self.incarnation.load(Ordering::Acquire)).wrapping_add(lane + start);
        Allotment { lane: worker, start, first, count }
    }

    /// Notes that the requests of `allotment`, whose answers had so many bytes, will not be sent again.
    pub(crate) fn end(&self, allotment: &Allotment, answer_bytes: usize) {
        let mut lane = self.lanes[allotment.lane].lock();
        lane.window.open.remove(&allotment.start);
        lane.needless_bytes += answer_bytes + allotment.count * RECORD_BYTES;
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

    /// Takes in what [`Awaited::own`] has returned at any node, unless later windows have overtaken it.
    pub(crate) fn learn(&self, (incarnation, windows): (u64, Vec<Window>)) {
        let all = &mut self.known.lock().senders.0;
        let start = start_of(incarnation);
        if all.get(&start).is_none_or(|known| known.is_empty() || progress(known) < progress(&windows)) {
            Arc::make_mut(all).insert(start, windows.into());
        }
    }

    /// Notes a link with the process that has this `incarnation`.
    pub(crate) fn link(&self, incarnation: u64) -> Linked {
        let mut known = self.known.lock();
        known.add(incarnation);
        known.absent_since_ns.remove(&start_of(incarnation));
        let links = known.links.entry(start_of(incarnation)).or_default();
        let count = links.upgrade().unwrap_or_default();
        *links = Arc::downgrade(&count);
        Linked { _count: count }
    }

    /// Forgets the processes that have had no link for long, and that `map` does not name. Call this regularly.
    pub(crate) fn forget_absent(&self, map: &Metadata, now_ns: u64) {
        let Known { senders: Senders(all), links, absent_since_ns } = &mut *self.known.lock();
        links.retain(|_, links| links.strong_count() > 0);
        let is_named = |start: u64| map.members.values().any(|member| start_of(member.incarnation) == start);
        let absent = all.keys().filter(|start| !links.contains_key(start) && !is_named(**start));
        *absent_since_ns =
            absent.map(|start| (*start, absent_since_ns.get(start).copied().unwrap_or(now_ns))).collect();
        for (start, _) in absent_since_ns.iter().filter(|(_, since_ns)| **since_ns + FORGET_NS <= now_ns) {
            Arc::make_mut(all).remove(start);
        }
        absent_since_ns.retain(|start, _| all.contains_key(start));
    }

    /// Whether any request of this process is awaited.
    pub(crate) fn has_open(&self) -> bool {
        self.lanes.iter().any(|lane| !lane.lock().window.open.is_empty())
    }

    /// What is known of all processes, among them those that `map` names.
    pub(crate) fn senders(&self, map: &Metadata) -> Senders {
        let mut known = self.known.lock();
        map.members.values().for_each(|member| known.add(member.incarnation));
        known.senders.clone()
    }
}

/// The windows of the known processes, by their first numbers. There may be hundreds of gateways, so a clone shares them all.
#[derive(Clone, Default)]
pub(crate) struct Senders(Arc<VecMap<u64, Windows>>);

impl Senders {
    /// What is known of request `number`.
    pub(crate) fn status(&self, number: u64) -> Status {
        // Only the ranges that begin just below the number can have it. The last ones may wrap around.
        let (starts, windows) = (self.0.keys().as_slice(), self.0.values().as_slice());
        let above = starts.partition_point(|start| *start <= number);
        let below = (0..above).rev().chain((above..starts.len()).rev());
        let near = below.take_while(|at| number.wrapping_sub(starts[*at]) < RANGE);
        // Two ranges may overlap, though hardly the parts of them that are used.
        near.filter_map(|at| status_in(starts[at], &windows[at], number)).max().unwrap_or(Status::Foreign)
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::cluster::metadata::Change;
    use crate::cluster::metadata::samples::member;

    /// Far longer than anything is kept by the clock, in ns.
    pub(crate) const YEAR_NS: u64 = 365 * 86_400 * 1_000_000_000;

    /// A process with two workers that no map names.
    pub(crate) fn gateway(incarnation: u64) -> Awaited {
        let gateway = Awaited::new(2);
        gateway.set_incarnation(incarnation);
        gateway
    }

    /// What a `member` knows once it has looked for absent processes at `now_ns`, and a year before.
    pub(crate) fn known_at(member: &Awaited, now_ns: u64) -> Senders {
        let map = Metadata::default();
        member.forget_absent(&map, now_ns - YEAR_NS);
        member.forget_absent(&map, now_ns);
        member.senders(&map)
    }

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
            self.awaited.learn(self.awaited.own());
            self.awaited.senders(&self.map)
        }
    }

    #[test]
    fn a_number_is_awaited_until_its_allotment_has_ended_and_that_is_told() {
        let sender = Sender::new();
        let allotments = [(0, 1), (0, 3), (2, 2)].map(|(worker, count)| sender.awaited.begin(worker, count));
        let numbers = [(0, 0), (1, 0), (1, 2), (2, 1)]
            .map(|(allotment, nth): (usize, _)| allotments[allotment].number(nth));
        let all = |senders: &Senders| numbers.map(|number| senders.status(number));
        assert_eq!(all(&sender.awaited.senders(&sender.map)), [Status::Awaited; 4]);
        let before = sender.told();
        sender.awaited.end(&allotments[1], 0);
        assert_eq!(all(&before), [Status::Awaited; 4]);
        assert_eq!(all(&sender.told()), [Status::Awaited, Status::Done, Status::Done, Status::Awaited]);
        assert_eq!(before.status(sender.awaited.begin(1, 1).number(0)), Status::Awaited);
        for foreign in [numbers[0] + 2 * MAX_LEAD, numbers[0] + RANGE, u64::MAX / 3] {
            assert_eq!(sender.told().status(foreign), Status::Foreign);
        }
    }

    #[test]
    fn the_requests_of_many_gateways_are_told_apart_until_these_are_forgotten() {
        let (member, map) = (Awaited::new(1), Metadata::default());
        // Neighbours overlap, and the last one wraps around.
        let incarnations = (1..=200).map(|nth| nth * (RANGE / 3)).chain([u64::MAX - RANGE / 4]);
        let numbers = Vec::from_iter(incarnations.map(|incarnation| {
            let gateway = gateway(incarnation);
            let [done, open] = [0, 1].map(|worker| gateway.begin(worker, 1));
            gateway.end(&done, 0);
            member.learn(gateway.own());
            [done, open].map(|allotment| allotment.number(0))
        }));
        for (now_ns, statuses) in [(0, [Status::Done, Status::Awaited]), (FORGET_NS, [Status::Foreign; 2])] {
            member.forget_absent(&map, now_ns);
            let senders = member.senders(&map);
            assert!(numbers.iter().all(|two| two.map(|number| senders.status(number)) == statuses));
        }
    }

    #[test]
    fn a_process_is_known_while_any_link_with_it_is_open_however_long_it_is_silent() {
        let (member, number) = (Awaited::new(1), gateway(1 << 60).begin(0, 1).number(0));
        let status = |years| known_at(&member, years * YEAR_NS).status(number);
        assert_eq!(status(1), Status::Foreign);
        let [first, second] = [(); 2].map(|()| member.link(1 << 60));
        drop(first);
        assert_eq!(status(2), Status::Awaited);
        drop(second);
        assert_eq!(status(3), Status::Foreign);
        let known = member.known.lock();
        assert!(known.senders.0.is_empty() && known.links.is_empty() && known.absent_since_ns.is_empty());
    }

    #[test]
    fn each_link_begins_the_time_anew_after_which_a_process_is_forgotten() {
        let (member, map) = (Awaited::new(1), Metadata::default());
        for now_ns in [0, FORGET_NS, 2 * FORGET_NS] {
            drop(member.link(1 << 60));
            member.forget_absent(&map, now_ns);
            assert_eq!(member.senders(&map).status(1 << 60), Status::Awaited);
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
