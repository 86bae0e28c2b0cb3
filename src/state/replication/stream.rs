//! The stream of records from one node to another, and what has been acknowledged of it.

use super::acknowledgement::{Acknowledgement, Refused};
use super::effect::staged;
use super::recent::LogEntry;
use super::record::{Record, entries};
use crate::cluster::metadata::NodeId;
use atomic_waker::AtomicWaker;
use bytes::Bytes;
use crossbeam::utils::CachePadded;
use parking_lot::{Mutex, MutexGuard};
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::{Context, Poll, Waker};

/// When a record is sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Haste {
    /// At the end of the worker's turn.
    Now,
    /// At the end of the turn, too, but only replies about the keys of its transaction wait for it.
    Beside,
    /// With the next record of its lane, or once somebody waits for it. No reply does.
    Along,
}

/// The stream of replication records to one node, which is also its first lane; or one of its further lanes. Each lane is
/// sent by another worker: see [`ReplicaLink`](super::ReplicaLink).
///
/// Invariant: positions count the records ever appended to a lane; the node has applied the first `acked` of them, apart from
/// those that it has refused and on which nothing rests any more.
#[repr(C)]
pub struct ReplicationStream {
    /// The node that receives the stream.
    pub node: NodeId,
    /// Distinguishes streams to the same node: a later stream has a greater number.
    pub number: u64,
    /// The number of this lane, and the worker that sends it.
    index: usize,
    pub(crate) worker: usize,
    /// The further lanes, if this is the first.
    others: Box<[Arc<ReplicationStream>]>,
    common: Arc<Common>,
    /// All workers read the fields above, so this keeps them out of the cache lines of those that change.
    queue: CachePadded<Mutex<Queue>>,
    /// The position of the last record.
    end: AtomicU64,
    /// The position up to which records are to be sent now. Later ones wait for company.
    due: AtomicU64,
    acked: AtomicU64,
    /// The position of the last record that ends a full sync, and up to which the node has such records on its disk.
    sync_end: AtomicU64,
    stored: AtomicU64,
    /// The position up to which enough hint holders have all entries: see [`hints`](super::hints).
    kept: AtomicU64,
    /// The position up to which hint holders cannot stand in for the node.
    required: AtomicU64,
    /// Whether a link to the node has been opened.
    is_connected: AtomicBool,
    turns: AtomicU64,
    lost: AtomicBool,
    waiters: Mutex<Vec<(u64, Waker)>>,
    sender: AtomicWaker,
}

/// What holds for all lanes of a stream.
struct Common {
    /// How many bytes the node had left when it last acknowledged anything: for any copy, and for a partition's last one.
    room: [AtomicU64; 2],
    broken: AtomicBool,
}

#[derive(Default)]
struct Queue {
    /// Records that are in no frame yet.
    bytes: Vec<u8>,
    /// How many bytes were last put into frames at once. The next records are likely to take as many.
    last_cut: usize,
    /// Unacknowledged records, ready to be sent.
    frames: VecDeque<StreamFrame>,
    /// The position up to which records were put into frames.
    framed: u64,
    /// The positions and sizes of unacknowledged records of more than [`LARGE_RECORD_BYTES`].
    large: VecDeque<(u64, usize)>,
    /// The size of the arguments that are being staged.
    staging: usize,
    /// The position up to which the node has answered, and what it has refused of that, the earliest first.
    answered: u64,
    refusals: Vec<Refusal>,
}

/// Records of one partition and epoch that the node has refused. They lie after position `after`, and up to `end`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Refusal {
    pub(crate) of: Refused,
    after: u64,
    pub(crate) end: u64,
}

/// Consecutive records of a stream.
#[derive(Clone)]
pub struct StreamFrame {
    /// The position of the last of them.
    pub end: u64,
    /// The records.
    pub records: Bytes,
}

/// Approximate bytes of records per frame.
const FRAME_BYTES: usize = 1 << 20;

/// The most room that is made for records before they are there, in bytes.
const MAX_SPARE_BYTES: usize = 32 << 10;

/// The room of a node is known to one part in so many.
const ROOM_PRECISION: u64 = 256;

/// The size above which a record may take noticeable time to send and apply.
const LARGE_RECORD_BYTES: usize = 1 << 20;

impl Queue {
    fn frame_after(&mut self, position: u64) -> Option<StreamFrame> {
        if self.frames.back().is_none_or(|last| last.end <= position) {
            self.cut_frames();
        }
        let at = self.frames.partition_point(|frame| frame.end <= position);
        self.frames.get(at).cloned()
    }

    /// Puts all records into frames.
    fn cut_frames(&mut self) {
        if self.bytes.is_empty() {
            return;
        }
        self.last_cut = self.bytes.len();
        let mut records = Bytes::from(std::mem::take(&mut self.bytes));
        while !records.is_empty() {
            let mut rest = &records[..];
            while records.len() - rest.len() < FRAME_BYTES && Record::read(&mut rest).is_some() {
                self.framed += 1;
            }
            let frame = records.split_to(records.len() - rest.len());
            self.frames.push_back(StreamFrame { end: self.framed, records: frame });
        }
    }
}

impl ReplicationStream {
    /// An empty stream with one lane.
    pub fn new(node: NodeId, number: u64) -> Arc<ReplicationStream> {
        ReplicationStream::for_workers(node, number, 0, 1)
    }

    /// An empty stream with a lane for each of so many `workers`. The `first` one sends the first lane, and with it the
    /// full syncs.
    pub(crate) fn for_workers(
        node: NodeId,
        number: u64,
        first: usize,
        workers: usize,
    ) -> Arc<ReplicationStream> {
        let common =
            Arc::new(Common { room: [u64::MAX; 2].map(AtomicU64::new), broken: AtomicBool::new(false) });
        let lane = |index| ReplicationStream::empty(node, number, index, (first + index) % workers, &common);
        let others = (1..workers).map(|index| Arc::new(lane(index))).collect();
        Arc::new(ReplicationStream { others, ..lane(0) })
    }

    fn empty(
        node: NodeId,
        number: u64,
        index: usize,
        worker: usize,
        common: &Arc<Common>,
    ) -> ReplicationStream {
        ReplicationStream {
            node,
            number,
            index,
            worker,
            others: Box::default(),
            common: Arc::clone(common),
            queue: CachePadded::default(),
            end: AtomicU64::new(0),
            due: AtomicU64::new(0),
            acked: AtomicU64::new(0),
            sync_end: AtomicU64::new(0),
            stored: AtomicU64::new(u64::MAX),
            kept: AtomicU64::new(0),
            required: AtomicU64::new(0),
            is_connected: AtomicBool::new(false),
            turns: AtomicU64::new(0),
            lost: AtomicBool::new(false),
            waiters: Mutex::default(),
            sender: AtomicWaker::new(),
        }
    }

    /// All lanes of this stream.
    pub fn lanes(self: &Arc<Self>) -> impl Iterator<Item = &Arc<ReplicationStream>> {
        std::iter::once(self).chain(&self.others)
    }

    /// The lane of this stream with this `index`.
    #[inline]
    pub(super) fn lane(self: &Arc<Self>, index: usize) -> &Arc<ReplicationStream> {
        index.checked_sub(1).map_or(self, |other| &self.others[other])
    }

    /// The index of the lane of this stream that `worker` sends.
    #[inline]
    pub(super) fn lane_of(&self, worker: usize) -> usize {
        let index =
            worker.checked_sub(self.worker).unwrap_or_else(|| worker + self.others.len() + 1 - self.worker);
        index.min(self.others.len())
    }

    /// The index of this lane in its stream.
    pub(crate) fn index(&self) -> usize {
        self.index
    }

    /// The sum of a `figure` over all lanes of this stream.
    pub(crate) fn in_all_lanes(&self, figure: impl Fn(&ReplicationStream) -> u64) -> u64 {
        self.others.iter().fold(figure(self), |sum, lane| sum + figure(lane))
    }

    /// Records that a link to the node has been opened.
    pub fn note_connected(&self) {
        self.is_connected.store(true, Ordering::Release);
    }

    /// Whether a link to the node has been opened.
    pub(crate) fn is_connected(&self) -> bool {
        self.is_connected.load(Ordering::Acquire)
    }

    /// Records how many bytes the node has left: for any copy, and for the last one of a partition.
    fn note_room(&self, rooms: [u64; 2]) {
        for (known, room) in self.common.room.iter().zip(rooms) {
            // All workers share this, and it rarely changes by much.
            if known.load(Ordering::Acquire).abs_diff(room) > room / ROOM_PRECISION {
                known.store(room, Ordering::Release);
            }
        }
    }

    /// How many bytes the node has left for a copy that `is_last` or is not; the greatest number if it has no limit, or does
    /// not tell.
    pub(crate) fn room(&self, is_last: bool) -> u64 {
        self.common.room[usize::from(is_last)].load(Ordering::Acquire)
    }

    /// Appends a record and returns its position.
    pub fn append(&self, record: &Record, effects: &[u8]) -> u64 {
        self.append_for(Haste::Now, record, effects)
    }

    /// [`ReplicationStream::append`] for a record that may be in no hurry.
    pub(super) fn append_for(&self, haste: Haste, record: &Record, effects: &[u8]) -> u64 {
        let mut queue = self.queue.lock();
        if queue.bytes.is_empty() {
            let room = queue.last_cut.min(MAX_SPARE_BYTES);
            queue.bytes.reserve(room);
        }
        record.write(effects, &mut queue.bytes);
        let position = self.end() + 1;
        self.end.store(position, Ordering::Release);
        if staged::refers(effects) && matches!(record, Record::Entry(_)) {
            // Under the lock, so that hint holders are sent nothing from behind this entry before.
            self.require(position);
        }
        if matches!(record, Record::Last(_)) {
            self.sync_end.store(position, Ordering::Release);
        }
        if effects.len() > LARGE_RECORD_BYTES {
            queue.large.push_back((position, effects.len()));
        }
        let wakes = haste != Haste::Along && self.due.swap(position, Ordering::AcqRel) <= queue.framed;
        drop(queue);
        if wakes {
            self.sender.wake();
        }
        position
    }

    /// Has the records up to `position` sent now.
    #[inline]
    pub(crate) fn hurry(&self, position: u64) {
        if self.due.load(Ordering::Acquire) < position
            && self.due.fetch_max(position, Ordering::AcqRel) < position
        {
            self.sender.wake();
        }
    }

    /// Whether records after `position` are to be sent now.
    pub fn is_due_after(&self, position: u64) -> bool {
        self.due.load(Ordering::Acquire) > position
    }

    /// The unacknowledged frame that follows `position`; ready once that is due. One task at a time may wait.
    pub fn poll_frame(&self, position: u64, task: &mut Context<'_>) -> Poll<StreamFrame> {
        self.sender.register(task.waker());
        let frame = self.is_due_after(position).then(|| self.frame_after(position));
        frame.flatten().map_or(Poll::Pending, Poll::Ready)
    }

    /// The unacknowledged frame that follows `position`, if there is one.
    pub fn frame_after(&self, position: u64) -> Option<StreamFrame> {
        self.queue.lock().frame_after(position)
    }

    /// The entries of `partition` that have not been acknowledged.
    pub fn unacked(&self, partition: u8) -> Vec<(u8, LogEntry)> {
        let mut queue = self.queue.lock();
        queue.cut_frames();
        let all = queue.frames.iter().flat_map(|frame| entries(&frame.records));
        all.filter(|(of, _)| *of == partition).collect()
    }

    /// Whether any record of `partition` has not been acknowledged, apart from the end of a staged argument. That may stay
    /// behind in a lane that the partition has left, and does no harm whenever it arrives.
    pub(super) fn carries(&self, partition: u8) -> bool {
        let mut queue = self.queue.lock();
        queue.cut_frames();
        queue.frames.iter().any(|frame| {
            let mut rest = &frame.records[..];
            std::iter::from_fn(|| Record::read(&mut rest))
                .any(|(record, effects)| record.head().partition == partition && !staged::is_release(effects))
        })
    }

    /// The number of unacknowledged bytes.
    pub fn unacked_bytes(&self) -> usize {
        let queue = self.queue.lock();
        queue.bytes.len() + queue.frames.iter().map(|frame| frame.records.len()).sum::<usize>()
    }

    /// The number of bytes that are in no frame yet.
    pub fn unsent_bytes(&self) -> usize {
        self.queue.lock().bytes.len()
    }

    /// The position of the last record.
    pub fn end(&self) -> u64 {
        self.end.load(Ordering::Acquire)
    }

    /// The position up to which the node has applied all records.
    pub fn acked(&self) -> u64 {
        self.acked.load(Ordering::Acquire)
    }

    /// The size of the next large record that the node has to acknowledge, and of staged arguments, in bytes; 0 if there is none.
    pub fn awaited_bytes(&self) -> usize {
        let mut queue = self.queue.lock();
        while queue.large.pop_front_if(|(position, _)| self.has(*position)).is_some() {}
        queue.large.front().map_or(0, |(_, bytes)| *bytes) + queue.staging
    }

    /// Records that an argument of so many `bytes` is being staged. An entry that refers to it takes as long as a large one.
    pub(crate) fn begin_staging(&self, bytes: usize) {
        self.queue.lock().staging += bytes;
    }

    /// Records that no further entries refer to that argument.
    pub(crate) fn end_staging(&self, bytes: usize) {
        let mut queue = self.queue.lock();
        let end = self.end();
        queue.staging -= bytes;
        queue.large.push_back((end, bytes));
    }

    /// Records that the task which sends the stream has had a turn. It does so regularly while records are unacknowledged, unless its
    /// thread is held up.
    pub(crate) fn note_turn(&self) {
        self.turns.fetch_add(1, Ordering::Relaxed);
    }

    /// How often [`ReplicationStream::note_turn`] was called.
    pub(crate) fn turns(&self) -> u64 {
        self.turns.load(Ordering::Relaxed)
    }

    /// The number of unacknowledged records.
    pub fn behind(&self) -> u64 {
        self.end().saturating_sub(self.acked())
    }

    /// Whether the record at `position` has been acknowledged.
    #[inline]
    pub fn has(&self, position: u64) -> bool {
        self.acked.load(Ordering::Acquire) >= position
    }

    /// Takes the node's `answer` to the frame that ends at `position`.
    pub fn take_answer(&self, position: u64, answer: &Acknowledgement) {
        self.note_room(answer.room);
        answer.refused.iter().for_each(|refused| self.note_refused(position, *refused));
        self.ack(position);
    }

    /// Keeps the frame that ends at `position`, and all later ones, from counting as arrived.
    pub fn note_refused(&self, position: u64, of: Refused) {
        // What hint holders keep would not fit that copy either.
        self.require(position);
        let mut queue = self.queue.lock();
        let after = queue.answered;
        match queue.refusals.iter_mut().find(|refusal| refusal.of == of) {
            Some(refusal) => refusal.end = position,
            None => queue.refusals.push(Refusal { of, after, end: position }),
        }
    }

    /// The refusals that hold up this lane.
    pub(crate) fn refusals(&self) -> Vec<Refusal> {
        self.queue.lock().refusals.clone()
    }

    /// Records that nothing rests on the records of a `refusal` any more, unless further ones have been added to it.
    pub(crate) fn dismiss(&self, refusal: Refusal) {
        let mut queue = self.queue.lock();
        queue.refusals.retain(|other| *other != refusal);
        self.advance(queue);
    }

    /// The position up to which the node has applied or refused all records.
    pub(crate) fn answered(&self) -> u64 {
        self.queue.lock().answered
    }

    /// Records that the node has applied everything up to `position` that it has not refused.
    pub fn ack(&self, position: u64) {
        let mut queue = self.queue.lock();
        debug_assert!(position <= self.end() || position == u64::MAX, "more is acknowledged than was sent");
        queue.answered = queue.answered.max(position);
        self.advance(queue);
    }

    fn advance(&self, mut queue: MutexGuard<'_, Queue>) {
        let first = queue.refusals.first().filter(|_| queue.answered != u64::MAX);
        let position = first.map_or(queue.answered, |refusal| refusal.after);
        self.acked.fetch_max(position, Ordering::AcqRel);
        while queue.frames.pop_front_if(|frame| frame.end <= position).is_some() {}
        drop(queue);
        self.wake(|at| self.is_safe(at));
    }

    /// Whether a record after `position` ends a full sync.
    pub(crate) fn ends_sync_after(&self, position: u64) -> bool {
        self.sync_end.load(Ordering::Acquire) > position
    }

    /// Records that the node has the full syncs that end up to `position` on its disk, as far as it has
    /// acknowledged them and has a log.
    pub(crate) fn note_stored(&self, position: u64) {
        self.stored.store(position, Ordering::Release);
    }

    /// Whether the node has the full sync that ends at `position` on its disk, once it has acknowledged that.
    pub(super) fn has_stored(&self, position: u64) -> bool {
        self.stored.load(Ordering::Acquire) >= position || self.acked() == u64::MAX
    }

    /// Whether the record at `position` outlives this node: the replica has applied it, or enough hint holders have it.
    #[inline]
    pub fn is_safe(&self, position: u64) -> bool {
        self.has(position) || self.kept() >= position && self.has(self.required.load(Ordering::Acquire))
    }

    /// Whether the replica has applied everything that was kept for it, under this primary or an earlier one.
    pub fn has_all_kept(&self) -> bool {
        self.has(self.kept()) && self.has(self.required.load(Ordering::Acquire))
    }

    /// The position up to which enough hint holders have all entries.
    pub fn kept(&self) -> u64 {
        self.kept.load(Ordering::Acquire)
    }

    /// Records that enough hint holders have all entries up to `position`.
    pub fn keep(&self, position: u64) {
        self.kept.fetch_max(position, Ordering::AcqRel);
        self.wake(|at| at <= position);
    }

    /// Makes what hint holders have count for nothing until the node itself has the record at `position`.
    pub(super) fn require(&self, position: u64) {
        self.required.fetch_max(position, Ordering::AcqRel);
    }

    /// Ends all waits for this node: the control plane no longer counts it as in sync.
    pub fn release(&self) {
        self.ack(u64::MAX);
        self.sender.wake();
        self.others.iter().for_each(|lane| lane.release());
    }

    /// Marks the stream, with all its lanes, as lost: this node is no longer primary, and cannot know whether unacknowledged
    /// records will arrive.
    pub fn lose(&self) {
        self.lost.store(true, Ordering::Release);
        self.wake(|_| true);
        self.sender.wake();
        self.others.iter().for_each(|lane| lane.lose());
    }

    /// Marks the stream of this lane as broken: its records do not arrive, and the receiving node must be cut off.
    pub fn break_off(&self) {
        self.common.broken.store(true, Ordering::Release);
    }

    /// Whether the stream is broken: see [`ReplicationStream::break_off`].
    pub fn is_broken(&self) -> bool {
        self.common.broken.load(Ordering::Acquire)
    }

    /// Whether the stream is lost: see [`ReplicationStream::lose`].
    pub fn is_lost(&self) -> bool {
        self.lost.load(Ordering::Acquire)
    }

    /// Whether the stream is no longer needed.
    pub fn is_over(&self) -> bool {
        self.is_lost() || self.acked() == u64::MAX
    }

    fn wake(&self, concerns: impl Fn(u64) -> bool) {
        let mut waiters = self.waiters.lock();
        waiters.retain(|(position, waker)| {
            let concerned = concerns(*position);
            if concerned {
                waker.wake_by_ref();
            }
            !concerned
        });
    }

    /// Forgets that a task waits for acknowledgements.
    pub(crate) fn stop_waking(&self, task: &Waker) {
        self.waiters.lock().retain(|(_, waker)| !waker.will_wake(task));
    }

    /// Ready once the record at `position` has been acknowledged; yields false if the stream is lost and this
    /// can no longer be known.
    pub(crate) fn poll_has(&self, position: u64, task: &mut Context<'_>) -> Poll<bool> {
        self.poll_until(|| self.has(position), position, task)
    }

    /// Ready once the record at `position` [is safe](ReplicationStream::is_safe), or like
    /// [`ReplicationStream::poll_has`].
    pub(super) fn poll_safe(&self, position: u64, task: &mut Context<'_>) -> Poll<bool> {
        self.poll_until(|| self.is_safe(position), position, task)
    }

    fn poll_until(&self, done: impl Fn() -> bool, position: u64, task: &mut Context<'_>) -> Poll<bool> {
        let look = || {
            if done() {
                return Some(true);
            }
            self.lost.load(Ordering::Acquire).then_some(false)
        };
        if let Some(outcome) = look() {
            return Poll::Ready(outcome);
        }
        self.hurry(position);
        // A task that is polled again before that, which is rare, is woken twice.
        self.waiters.lock().push((position, task.waker().clone()));
        // The acknowledgement may have come in between.
        look().map_or(Poll::Pending, Poll::Ready)
    }
}
