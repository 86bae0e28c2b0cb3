//! The queue of what one node is yet to be told. Items are numbered, and kept until that node has acknowledged them, so
//! the end of a link loses none. `broadcast/subscriptions.rs` sends them.
//!
//! Invariant: if news is dropped, the next item that the node gets says so.

use super::notice::{Addresses, Item, Parcel};
use crate::cluster::gateways;
use crate::cluster::metadata::NodeId;
use crate::memory::{self, MESSAGES, Permit};
use crate::state::cluster::awaited::belongs_to;
use crate::state::replication::Waits;
use atomic_waker::AtomicWaker;
use parking_lot::Mutex;
use smallvec::SmallVec;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::task::{Context, Poll, Waker};

/// A node that is behind by more bytes is given up. Clients wait for their messages, so it takes a silent node to get there.
const MAX_QUEUED_BYTES: usize = 256 << 20;
/// The same while the process is about to run out of memory.
const MAX_QUEUED_BYTES_IF_FULL: usize = 4 << 20;
/// A batch ends with the item that takes it beyond so many bytes.
const BATCH_BYTES: usize = 256 << 10;
/// For how many items an empty queue keeps room.
const MAX_KEPT_ITEMS: usize = 256;

/// The items for one node.
#[derive(Default)]
pub(crate) struct Outbox {
    /// The node; 0 for this one, whose items wait for their replicas as all others do. [`gateways::ALL`] for the uplink.
    pub(crate) node: NodeId,
    /// The node's process; 0 if it is unknown.
    pub(super) process: AtomicU64,
    /// The one before it, or 0, and how often the process has changed.
    former_process: AtomicU64,
    generation: AtomicU32,
    queue: Mutex<Queue>,
    /// The number of the last item that has arrived or was dropped.
    done: AtomicU64,
    /// The number of the last [`Item::Invalidate`].
    last_invalidation: AtomicU64,
    is_open: AtomicBool,
    has_missed: AtomicBool,
    sender: AtomicWaker,
}

#[derive(Default)]
struct Queue {
    /// The items after `done`, each with the replicas that must have its write first.
    items: VecDeque<(Arc<Parcel>, Option<Box<Waits>>)>,
    /// How many of them were sent on the present link.
    sent: usize,
    bytes: usize,
    waiters: Vec<(u64, Waker)>,
    /// The numbers and sizes of the items that are too large to be encoded in the reserve.
    large: VecDeque<(u64, usize)>,
    /// Room for encoding the largest item that is yet to be sent. Large items are encoded one at a time.
    permit: Permit<MESSAGES>,
}

impl Queue {
    /// Keeps room for encoding the items after this `number`.
    fn keep_room_after(&mut self, number: u64) {
        let sizes = self.large.iter().filter(|(other, _)| *other > number).map(|(_, bytes)| *bytes);
        self.permit.set(sizes.max().unwrap_or(0));
    }
}

/// Items that are due, with their numbers.
pub(crate) struct Batch {
    pub(crate) items: Vec<(u64, Arc<Parcel>)>,
    /// The number to acknowledge once they have arrived.
    pub(crate) last: u64,
}

impl Outbox {
    /// The uplink of a node.
    pub(super) fn uplink() -> Outbox {
        Outbox { node: gateways::ALL, is_open: AtomicBool::new(true), ..Outbox::default() }
    }

    /// A closed outbox for `node`.
    pub(super) fn new(node: NodeId) -> Outbox {
        Outbox { node, ..Outbox::default() }
    }

    /// Its node, if this one is `me`.
    pub(crate) fn node_or(&self, me: NodeId) -> NodeId {
        if self.node == 0 { me } else { self.node }
    }

    pub(crate) fn is_open(&self) -> bool {
        self.is_open.load(Ordering::Acquire)
    }

    pub(crate) fn process(&self) -> u64 {
        self.process.load(Ordering::Acquire)
    }

    /// Whether the node has this `process`, or either is unknown.
    pub(super) fn has_process(&self, process: u64) -> bool {
        process == 0 || [0, process].contains(&self.process())
    }

    /// Records that the node's process has replaced this `former` one.
    pub(crate) fn note_restart(&self, former: u64) {
        self.former_process.store(former, Ordering::Release);
        // This node has had no notice before its own restart.
        if self.node != 0 {
            self.generation.fetch_add(1, Ordering::AcqRel);
        }
    }

    /// Whether `hold` is of a request of the former process, which will release nothing. A new primary sends such notices again.
    pub(super) fn is_of_former_process(&self, hold: Option<u64>) -> bool {
        let former = self.former_process.load(Ordering::Acquire);
        hold.is_some_and(|hold| former != 0 && belongs_to(hold, former) && !belongs_to(hold, self.process()))
    }

    /// The generation of the process whose request has this `hold`.
    pub(super) fn generation_of(&self, hold: Option<u64>) -> u32 {
        self.generation.load(Ordering::Acquire).wrapping_sub(self.is_of_former_process(hold).into())
    }

    /// Begins to take items; false if it does already.
    pub(super) fn open(&self) -> bool {
        let mut queue = self.queue.lock();
        let was_closed = !self.is_open.swap(true, Ordering::AcqRel);
        if was_closed {
            let has_missed = self.has_missed.swap(false, Ordering::AcqRel);
            self.append(&mut queue, Parcel::new(Item::Begin { has_missed }), None);
        }
        was_closed
    }

    /// Drops all items, and takes no further ones. Nobody waits for the node any more.
    pub(crate) fn close(&self) {
        self.give_up(&mut self.queue.lock());
    }

    fn give_up(&self, queue: &mut Queue) {
        self.is_open.store(false, Ordering::Release);
        if queue.items.iter().any(|(parcel, _)| parcel.item.is_news()) {
            self.has_missed.store(true, Ordering::Release);
        }
        self.remove(queue, queue.items.len());
    }

    /// Whether news can be queued. If not, the node will hear that it has missed some.
    pub(super) fn takes_news(&self) -> bool {
        if self.has_missed.load(Ordering::Acquire) {
            return false;
        }
        self.is_open() || {
            let _queue = self.queue.lock();
            self.has_missed.store(!self.is_open(), Ordering::Release);
            self.is_open()
        }
    }

    /// Queues an item, and returns its number; 0 if it is dropped.
    pub(crate) fn tell(&self, item: Item) -> u64 {
        self.push(Parcel::new(item), Waits::default())
    }

    /// [`Outbox::push`] for the uplink, which never stays closed. If it has dropped anything, the hub tells all subscribers' nodes.
    pub(crate) fn submit(&self, parcel: Arc<Parcel>, waits: Waits) -> u64 {
        loop {
            match self.push(Arc::clone(&parcel), waits.of_replicas()) {
                0 => _ = self.open(),
                number => return number,
            }
        }
    }

    /// [`Outbox::tell`] for an item that `waits` for replicas. Later ones wait behind it.
    pub(crate) fn push(&self, parcel: Arc<Parcel>, waits: Waits) -> u64 {
        let mut queue = self.queue.lock();
        let limit = if memory::is_critical() { MAX_QUEUED_BYTES_IF_FULL } else { MAX_QUEUED_BYTES };
        // A gateway may have a hub of 0.4.0, which would tell nobody of the loss. Its clients wait for its uplink, which bounds the size.
        let may_drop = self.node != gateways::ALL || parcel.route.to.is_some();
        if queue.bytes > limit && parcel.item.is_news() && may_drop {
            tracing::warn!(
                "{} bytes of messages are dropped, and their subscribers will be closed",
                queue.bytes
            );
            self.give_up(&mut queue);
        }
        if !self.is_open() {
            self.has_missed.fetch_or(parcel.item.is_news(), Ordering::AcqRel);
            return 0;
        }
        self.append(&mut queue, parcel, (!waits.is_empty()).then(|| Box::new(waits)))
    }

    fn append(&self, queue: &mut Queue, parcel: Arc<Parcel>, waits: Option<Box<Waits>>) -> u64 {
        debug_assert!(
            !self.has_missed.load(Ordering::Relaxed),
            "the node must first hear of the dropped news"
        );
        queue.bytes += parcel.bytes;
        let number = self.done() + queue.items.len() as u64 + 1;
        // This node's own items are not encoded.
        if parcel.bytes > memory::SMALL_BYTES && self.node != 0 {
            queue.large.push_back((number, parcel.bytes));
            queue.permit.set(queue.permit.bytes().max(parcel.bytes));
        }
        if matches!(parcel.item, Item::Invalidate(..)) {
            self.last_invalidation.store(number, Ordering::Release);
        }
        queue.items.push_back((parcel, waits));
        if queue.sent + 1 == queue.items.len() {
            self.sender.wake();
        }
        number
    }

    pub(super) fn done(&self) -> u64 {
        self.done.load(Ordering::Acquire)
    }

    /// Adds its invalidations for single connections to the `arrivals`.
    pub(crate) fn add_invalidations(self: &Arc<Self>, arrivals: &mut Arrivals) {
        arrivals.add(self, self.last_invalidation.load(Ordering::Acquire));
    }

    /// The number of the last item.
    pub(crate) fn end(&self) -> u64 {
        let queue = self.queue.lock();
        self.done() + queue.items.len() as u64
    }

    /// Whether any item has been sent, and is not acknowledged.
    pub(super) fn awaits_answer(&self) -> bool {
        self.queue.lock().sent > 0
    }

    /// The size of the first item that is not acknowledged, in bytes.
    pub(super) fn first_bytes(&self) -> usize {
        self.queue.lock().items.front().map_or(0, |(parcel, _)| parcel.bytes)
    }

    /// Keeps room for encoding all items again, while there is no link. Those that were sent still await their answer.
    pub(crate) fn note_lost_link(&self) {
        self.queue.lock().keep_room_after(0);
    }

    /// Has all items sent again, on a new link.
    pub(crate) fn rewind(&self) {
        let queue = &mut *self.queue.lock();
        queue.keep_room_after(0);
        queue.sent = 0;
    }

    /// Ready with the next items to send.
    pub(crate) fn poll_batch(&self, task: &mut Context<'_>) -> Poll<Batch> {
        self.sender.register(task.waker());
        let queue = &mut *self.queue.lock();
        let (before, mut items, mut bytes) = (queue.sent, Vec::new(), 0);
        while bytes < BATCH_BYTES
            && let Some((parcel, waits)) = queue.items.get_mut(queue.sent)
        {
            // Whether such a write survives is for the next primary to say, who then sends its notice. So does the next hub.
            let is_sent_again = match &parcel.item {
                Item::Notice(notice) => notice.entry.is_some() || self.node != gateways::ALL,
                item => matches!(item, Item::Relayed(_)),
            };
            let is_safe = match waits
                .as_mut()
                .map(|waits| if waits.is_lost() { Poll::Ready(false) } else { waits.poll(task) })
            {
                Some(Poll::Pending) => break,
                Some(Poll::Ready(is_safe)) => is_safe,
                None => true,
            };
            queue.sent += 1;
            if is_safe || !is_sent_again {
                bytes += parcel.bytes;
                items.push((self.done() + queue.sent as u64, Arc::clone(parcel)));
            }
        }
        if queue.sent == before {
            return Poll::Pending;
        }
        let last = self.done() + queue.sent as u64;
        queue.keep_room_after(last);
        Poll::Ready(Batch { items, last })
    }

    /// Notes that the node has all items up to this `number`.
    pub(crate) fn acknowledge(&self, number: u64) {
        let mut queue = self.queue.lock();
        self.remove(&mut queue, number.saturating_sub(self.done()) as usize);
    }

    fn remove(&self, queue: &mut Queue, count: usize) {
        queue.bytes -= queue.items.drain(..count).map(|(parcel, _)| parcel.bytes).sum::<usize>();
        queue.sent = queue.sent.saturating_sub(count);
        if queue.items.is_empty() {
            queue.items.shrink_to(MAX_KEPT_ITEMS);
        }
        let done = self.done.fetch_add(count as u64, Ordering::AcqRel) + count as u64;
        queue.large.retain(|(number, _)| *number > done);
        queue.keep_room_after(done + queue.sent as u64);
        queue.waiters.extract_if(.., |(number, _)| *number <= done).for_each(|(_, waker)| waker.wake());
    }

    fn poll_done(&self, number: u64, task: &Context<'_>) -> Poll<()> {
        let mut queue = self.queue.lock();
        if self.done() >= number {
            return Poll::Ready(());
        }
        queue.waiters.push((number, task.waker().clone()));
        Poll::Pending
    }
}

/// The outboxes of some nodes, which may include this one.
#[derive(Default)]
pub(crate) struct Targets(SmallVec<Arc<Outbox>, 3>);

impl Targets {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn contains(&self, outbox: &Arc<Outbox>) -> bool {
        self.iter().any(|other| Arc::ptr_eq(other, outbox))
    }

    pub(crate) fn add(&mut self, outbox: &Arc<Outbox>) {
        if !self.contains(outbox) {
            self.0.push(Arc::clone(outbox));
        }
    }

    pub(crate) fn extend(&mut self, more: &Targets) {
        more.iter().for_each(|outbox| self.add(outbox));
    }

    /// Their nodes, if this one is `me`; `None` if the hub has to find them. An item may be repeated long after a node's restart, so
    /// it names their processes, provided that this node `knows_processes`. With an outdated one, the hub would drop it.
    pub(crate) fn addresses(&self, me: NodeId, knows_processes: bool) -> Option<Addresses> {
        let address =
            |outbox: &Arc<Outbox>| (outbox.node_or(me), if knows_processes { outbox.process() } else { 0 });
        self.iter().all(|outbox| outbox.node != gateways::ALL).then(|| self.iter().map(address).collect())
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Arc<Outbox>> {
        self.0.iter()
    }
}

/// The numbers of items that somebody waits for, in the outboxes of their nodes.
#[derive(Clone, Default)]
pub(crate) struct Arrivals(SmallVec<(Arc<Outbox>, u64), 2>);

impl Arrivals {
    /// Adds the item with this `number`, unless it has arrived.
    pub(crate) fn add(&mut self, outbox: &Arc<Outbox>, number: u64) {
        match self.0.iter_mut().find(|(other, _)| Arc::ptr_eq(other, outbox)) {
            Some((_, awaited)) => *awaited = number.max(*awaited),
            None if outbox.done() < number => self.0.push((Arc::clone(outbox), number)),
            None => {}
        }
    }

    pub(crate) fn extend(&mut self, more: &Arrivals) {
        more.0.iter().for_each(|(outbox, number)| self.add(outbox, *number));
    }

    /// Whether no item was added that has not been [polled](Arrivals::poll) to its end.
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether all have arrived, or their nodes were given up.
    pub(crate) fn are_done(&self) -> bool {
        self.0.iter().all(|(outbox, number)| outbox.done() >= *number)
    }

    /// Whether `other` waits for the same nodes.
    pub(crate) fn has_same_nodes(&self, other: &Arrivals) -> bool {
        self.0.iter().map(|(outbox, _)| outbox.node).eq(other.0.iter().map(|(outbox, _)| outbox.node))
    }

    /// Ready once all [are done](Arrivals::are_done).
    pub(crate) fn poll(&mut self, task: &Context<'_>) -> Poll<()> {
        while let Some((outbox, number)) = self.0.last() {
            std::task::ready!(outbox.poll_done(*number, task));
            self.0.pop();
        }
        Poll::Ready(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn next(outbox: &Outbox) -> Vec<String> {
        let Poll::Ready(batch) = outbox.poll_batch(&mut Context::from_waker(Waker::noop())) else {
            return Vec::new();
        };
        batch.items.iter().map(|(number, parcel)| format!("{number} {:?}", parcel.item)).collect()
    }

    fn opened() -> Arc<Outbox> {
        let outbox = Arc::new(Outbox::new(7));
        outbox.open();
        assert_eq!(next(&outbox), ["1 Begin { has_missed: false }"]);
        outbox.acknowledge(1);
        outbox
    }

    #[test]
    fn a_new_link_gets_what_was_not_acknowledged() {
        let outbox = opened();
        outbox.tell(Item::Replaced);
        outbox.tell(Item::Gone(5));
        assert_eq!(next(&outbox), ["2 Replaced", "3 Gone(5)"]);
        outbox.acknowledge(2);
        assert!(next(&outbox).is_empty());
        outbox.rewind();
        assert_eq!(next(&outbox), ["3 Gone(5)"]);
    }

    #[test]
    fn room_is_kept_for_the_largest_item_that_has_to_be_encoded() {
        let outbox = opened();
        let megabytes = || outbox.queue.lock().permit.bytes() >> 20;
        let send = || assert!(outbox.poll_batch(&mut Context::from_waker(Waker::noop())).is_ready());
        for size in [3 << 20, 1 << 20, 1] {
            outbox.tell(Item::Invalidate(9, Some(vec![vec![0; size]])));
        }
        assert_eq!(megabytes(), 3);
        send();
        assert_eq!(megabytes(), 1);
        send();
        assert_eq!(megabytes(), 0);

        outbox.acknowledge(2);
        outbox.note_lost_link();
        assert_eq!(megabytes(), 1);
        assert!(outbox.awaits_answer());
        outbox.close();
        assert_eq!(megabytes(), 0);
    }

    #[test]
    fn dropped_news_is_reported_until_the_report_has_arrived() {
        let (outbox, mut arrivals) = (opened(), Arrivals::default());
        arrivals.add(&outbox, outbox.tell(Item::Replaced));
        assert!(!arrivals.are_done());
        for number in [3, 4] {
            outbox.close();
            outbox.open();
            assert_eq!(next(&outbox), [format!("{number} Begin {{ has_missed: true }}")]);
        }
        assert!(arrivals.are_done());
        outbox.acknowledge(4);
        outbox.tell(Item::Probe(1));
        outbox.close();
        outbox.open();
        assert_eq!(next(&outbox), ["6 Begin { has_missed: false }"]);
    }
}
