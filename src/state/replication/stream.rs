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

/// How soon a record is sent, and which replies wait for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Haste {
    /// Sent at the end of the worker's turn. All replies from the partition wait for it.
    Now,
    /// Sent at the end of the worker's turn. Only replies about the keys of its transaction wait for it.
    NowUnawaited,
    /// Sent with the next record of its lane, or once a task waits for it. Ordinary replies do not wait for it.
    WithNext,
}

/// One lane of the stream of replication records to a node. The first lane owns the others, and so also stands for the
/// whole stream. Each lane is sent by a different worker: see [`ReplicaLink`](super::ReplicaLink).
///
/// Invariant: positions count the records ever appended to a lane. The node has applied the first `acked` of them,
/// except for refused records on which no reply depends any more.
#[repr(C)]
pub struct ReplicationStream {
    /// The node that receives the stream.
    pub node: NodeId,
    /// Distinguishes streams to the same node: a later stream has a greater number.
    pub number: u64,
    /// The index of this lane in its stream.
    index: usize,
    /// The worker that sends this lane.
    pub(crate) worker: usize,
    /// The other lanes of the stream. Empty except in the first lane.
    other_lanes: Box<[Arc<ReplicationStream>]>,
    common: Arc<Common>,
    /// Padded so that the fields above, which all workers read, share no cache line with fields that change.
    queue: CachePadded<Mutex<Queue>>,
    /// The position of the last record.
    end: AtomicU64,
    /// The position up to which records are to be sent now. Later ones wait to be batched with an urgent record.
    due: AtomicU64,
    /// The position up to which records count as acknowledged. It stops before the first open refusal, and is
    /// `u64::MAX` once the stream has been [released](ReplicationStream::release).
    acked: AtomicU64,
    /// The position of the last record that ends a catch-up.
    sync_end: AtomicU64,
    /// An acknowledged catch-up is on the node's disk if it ends at or before this position.
    stored: AtomicU64,
    /// The position up to which enough hint holders have all entries: see [`hints`](super::hints).
    kept: AtomicU64,
    /// The position that the node itself must have acknowledged before hint holders may stand in for it.
    required: AtomicU64,
    /// Whether a link to the node has been opened.
    is_connected: AtomicBool,
    /// Whether that link has brought substantial traffic since [`ReplicationStream::take_traffic`] was last called.
    has_traffic: AtomicBool,
    lost: AtomicBool,
    /// The tasks that wait for an acknowledgement, each with the position that it needs.
    waiters: Mutex<Vec<(u64, Waker)>>,
    sender: AtomicWaker,
}

/// The state that all lanes of a stream share.
struct Common {
    /// The node's free bytes as of its last acknowledgement: first for an ordinary new copy, then for a copy that is
    /// about to be its partition's only one.
    room: [AtomicU64; 2],
    broken: AtomicBool,
}

#[derive(Default)]
struct Queue {
    /// Records that are in no frame yet.
    bytes: Vec<u8>,
    /// How many bytes were last put into frames at once. The next records are likely to take as many.
    last_framed_bytes: usize,
    /// Unacknowledged records, ready to be sent.
    frames: VecDeque<StreamFrame>,
    /// The position up to which records were put into frames.
    framed: u64,
    /// The positions and sizes of unacknowledged records of more than [`LARGE_RECORD_BYTES`].
    large: VecDeque<(u64, usize)>,
    /// The size of the arguments that are being staged.
    staging_bytes: usize,
    /// The position up to which the node has applied or refused all records.
    answered: u64,
    /// The refusals that have not been dismissed, the earliest first.
    refusals: Vec<Refusal>,
}

/// Records of one partition and epoch that the node has refused. They lie after position `after`, and up to `end`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Refusal {
    pub(crate) refused: Refused,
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

/// The most buffer space that is reserved in advance for records, in bytes.
const MAX_SPARE_BYTES: usize = 32 << 10;

/// A node's free memory is updated only if it has changed by more than `1 / ROOM_PRECISION`.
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
        self.last_framed_bytes = self.bytes.len();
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
    #[cfg(test)]
    pub(crate) fn new(node: NodeId, number: u64) -> Arc<ReplicationStream> {
        ReplicationStream::for_workers(node, number, 0, 1)
    }

    /// An empty stream with one lane for each worker. Worker `first` sends the first lane, which normally carries the
    /// catch-ups.
    pub(crate) fn for_workers(
        node: NodeId,
        number: u64,
        first: usize,
        workers: usize,
    ) -> Arc<ReplicationStream> {
        let common =
            Arc::new(Common { room: [u64::MAX; 2].map(AtomicU64::new), broken: AtomicBool::new(false) });
        let lane = |index| ReplicationStream::empty(node, number, index, (first + index) % workers, &common);
        let other_lanes = (1..workers).map(|index| Arc::new(lane(index))).collect();
        Arc::new(ReplicationStream { other_lanes, ..lane(0) })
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
            other_lanes: Box::default(),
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
            has_traffic: AtomicBool::new(false),
            lost: AtomicBool::new(false),
            waiters: Mutex::default(),
            sender: AtomicWaker::new(),
        }
    }

    /// All lanes of this stream.
    pub(crate) fn lanes(self: &Arc<Self>) -> impl Iterator<Item = &Arc<ReplicationStream>> {
        std::iter::once(self).chain(&self.other_lanes)
    }

    /// The lane of this stream with this `index`.
    #[inline]
    pub(super) fn lane(self: &Arc<Self>, index: usize) -> &Arc<ReplicationStream> {
        match index {
            0 => self,
            _ => &self.other_lanes[index - 1],
        }
    }

    /// The index of the lane of this stream that `worker` sends.
    #[inline]
    pub(super) fn lane_of(&self, worker: usize) -> usize {
        let lanes = self.other_lanes.len() + 1;
        let index = if worker >= self.worker { worker - self.worker } else { worker + lanes - self.worker };
        index.min(self.other_lanes.len())
    }

    /// The index of this lane in its stream.
    pub(crate) fn index(&self) -> usize {
        self.index
    }

    /// The sum of `measure` over all lanes of this stream.
    pub(crate) fn sum_over_lanes(&self, measure: impl Fn(&ReplicationStream) -> u64) -> u64 {
        self.other_lanes.iter().fold(measure(self), |sum, lane| sum + measure(lane))
    }

    /// Records that a link to the node has been opened.
    pub fn note_connected(&self) {
        self.is_connected.store(true, Ordering::Release);
    }

    /// Whether a link to the node has been opened.
    pub(crate) fn is_connected(&self) -> bool {
        self.is_connected.load(Ordering::Acquire)
    }

    /// Records that the node sends substantial traffic, behind which its acknowledgements may be queued.
    pub(crate) fn note_traffic(&self) {
        self.has_traffic.store(true, Ordering::Relaxed);
    }

    /// Whether [traffic](ReplicationStream::note_traffic) has been noted since the last call.
    pub(crate) fn take_traffic(&self) -> bool {
        self.has_traffic.swap(false, Ordering::Relaxed)
    }

    /// Records the node's free bytes: see [`Common::room`].
    fn note_room(&self, rooms: [u64; 2]) {
        for (known, room) in self.common.room.iter().zip(rooms) {
            // Small changes are skipped, because each store invalidates a cache line that all workers share.
            if known.load(Ordering::Acquire).abs_diff(room) > room / ROOM_PRECISION {
                known.store(room, Ordering::Release);
            }
        }
    }

    /// The node's free bytes for a new copy. `is_last` says that the copy is about to be its partition's only one.
    /// `u64::MAX` if the node has no limit, or has not reported one.
    pub(crate) fn room(&self, is_last: bool) -> u64 {
        self.common.room[usize::from(is_last)].load(Ordering::Acquire)
    }

    /// Appends a record and returns its position.
    pub(crate) fn append(&self, record: &Record, effects: &[u8]) -> u64 {
        self.append_with(Haste::Now, record, effects)
    }

    /// Appends a record and returns its position. With [`Haste::WithNext`], the sending task is not woken for it.
    pub(super) fn append_with(&self, haste: Haste, record: &Record, effects: &[u8]) -> u64 {
        let mut queue = self.queue.lock();
        if queue.bytes.is_empty() {
            let room = queue.last_framed_bytes.min(MAX_SPARE_BYTES);
            queue.bytes.reserve(room);
        }
        record.write(effects, &mut queue.bytes);
        let position = self.end() + 1;
        self.end.store(position, Ordering::Release);
        if staged::refers(effects) && matches!(record, Record::Entry(_)) {
            // Hint holders cannot keep this entry. That is recorded under the lock, before they can be sent any later
            // one.
            self.require(position);
        }
        if matches!(record, Record::Last(_)) {
            self.sync_end.store(position, Ordering::Release);
        }
        if effects.len() > LARGE_RECORD_BYTES {
            queue.large.push_back((position, effects.len()));
        }
        // If a due record is still unframed, the sending task has been woken already.
        let wakes = haste != Haste::WithNext && self.due.swap(position, Ordering::AcqRel) <= queue.framed;
        drop(queue);
        if wakes {
            self.sender.wake();
        }
        position
    }

    /// Wakes the sending task for the records up to `position`, unless they are due already.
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
    pub(crate) fn poll_frame(&self, position: u64, task: &mut Context<'_>) -> Poll<StreamFrame> {
        self.sender.register(task.waker());
        if !self.is_due_after(position) {
            return Poll::Pending;
        }
        self.frame_after(position).map_or(Poll::Pending, Poll::Ready)
    }

    /// The unacknowledged frame that follows `position`, if there is one.
    pub fn frame_after(&self, position: u64) -> Option<StreamFrame> {
        self.queue.lock().frame_after(position)
    }

    /// The entries of `partition` that have not been acknowledged.
    pub(crate) fn unacked(&self, partition: u8) -> Vec<(u8, LogEntry)> {
        let mut queue = self.queue.lock();
        queue.cut_frames();
        let all = queue.frames.iter().flat_map(|frame| entries(&frame.records));
        all.filter(|(number, _)| *number == partition).collect()
    }

    /// Whether this lane has an unacknowledged record of `partition`. Releases of staged arguments are ignored: they
    /// may stay behind in a lane that the partition has left, and are harmless whenever they arrive.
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
    pub(crate) fn unacked_bytes(&self) -> usize {
        let queue = self.queue.lock();
        queue.bytes.len() + queue.frames.iter().map(|frame| frame.records.len()).sum::<usize>()
    }

    /// The number of bytes that are in no frame yet.
    pub(crate) fn unsent_bytes(&self) -> usize {
        self.queue.lock().bytes.len()
    }

    /// The position of the last record.
    pub(crate) fn end(&self) -> u64 {
        self.end.load(Ordering::Acquire)
    }

    /// The position up to which the node has applied all records.
    pub fn acked(&self) -> u64 {
        self.acked.load(Ordering::Acquire)
    }

    /// The size of the next unacknowledged large record plus that of the arguments being staged, in bytes. The timeout
    /// for acknowledgements grows with it.
    pub(crate) fn awaited_bytes(&self) -> usize {
        let mut queue = self.queue.lock();
        while queue.large.pop_front_if(|(position, _)| self.has(*position)).is_some() {}
        queue.large.front().map_or(0, |(_, bytes)| *bytes) + queue.staging_bytes
    }

    /// Records that an argument of size `bytes` is being staged. An entry that refers to it takes as long to apply as a
    /// large record.
    pub(crate) fn begin_staging(&self, bytes: usize) {
        self.queue.lock().staging_bytes += bytes;
    }

    /// Records that no further entries will refer to a staged argument of size `bytes`. It counts as a large record
    /// until the entries so far are acknowledged.
    pub(crate) fn end_staging(&self, bytes: usize) {
        let mut queue = self.queue.lock();
        let end = self.end();
        queue.staging_bytes -= bytes;
        queue.large.push_back((end, bytes));
    }

    /// The number of unacknowledged records.
    pub(crate) fn behind(&self) -> u64 {
        self.end().saturating_sub(self.acked())
    }

    /// Whether the record at `position` has been acknowledged.
    #[inline]
    pub(crate) fn has(&self, position: u64) -> bool {
        self.acked.load(Ordering::Acquire) >= position
    }

    /// Handles the node's `answer` to the frame that ends at `position`.
    pub fn take_answer(&self, position: u64, answer: &Acknowledgement) {
        self.note_room(answer.room);
        for refused in &answer.refused {
            self.note_refused(position, *refused);
        }
        self.ack(position);
    }

    /// Records a refusal in the frame that ends at `position`. Neither that frame nor later ones count as acknowledged
    /// until the refusal is dismissed.
    pub fn note_refused(&self, position: u64, refused: Refused) {
        // The replica could not apply these entries if it got them from hint holders either.
        self.require(position);
        let mut queue = self.queue.lock();
        let after = queue.answered;
        match queue.refusals.iter_mut().find(|refusal| refusal.refused == refused) {
            Some(refusal) => refusal.end = position,
            None => queue.refusals.push(Refusal { refused, after, end: position }),
        }
    }

    /// The refusals that hold up this lane.
    pub(crate) fn refusals(&self) -> Vec<Refusal> {
        self.queue.lock().refusals.clone()
    }

    /// Removes a `refusal` on whose records no reply depends any more. It stays if more records have been added to it
    /// since the caller read it.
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

    /// Raises `acked` as far as answers and refusals allow, frees the frames up to there, and wakes their waiters.
    fn advance(&self, mut queue: MutexGuard<'_, Queue>) {
        let is_released = queue.answered == u64::MAX;
        let position = match queue.refusals.first() {
            Some(refusal) if !is_released => refusal.after,
            _ => queue.answered,
        };
        debug_assert!(self.acked() <= position, "a refused record counts as acknowledged");
        self.acked.fetch_max(position, Ordering::AcqRel);
        while queue.frames.pop_front_if(|frame| frame.end <= position).is_some() {}
        drop(queue);
        self.wake(|at| self.is_safe(at));
    }

    /// Whether a record after `position` ends a catch-up.
    pub(crate) fn ends_sync_after(&self, position: u64) -> bool {
        self.sync_end.load(Ordering::Acquire) > position
    }

    /// Records that each acknowledged catch-up that ends at or before `position` is on the node's disk, if it has a log.
    pub(crate) fn note_stored(&self, position: u64) {
        self.stored.store(position, Ordering::Release);
    }

    /// Whether the catch-up that ends at `position` is on the node's disk. Only meaningful once that position has been
    /// acknowledged.
    pub(super) fn has_stored(&self, position: u64) -> bool {
        self.stored.load(Ordering::Acquire) >= position || self.acked() == u64::MAX
    }

    /// Whether the record at `position` outlives this node: the replica has applied it, or enough hint holders have it.
    #[inline]
    pub(crate) fn is_safe(&self, position: u64) -> bool {
        self.has(position) || (self.kept() >= position && self.has_required())
    }

    /// Whether the replica has all records for which hint holders cannot stand in.
    #[inline]
    fn has_required(&self) -> bool {
        self.has(self.required.load(Ordering::Acquire))
    }

    /// Whether the replica has applied everything that hint holders kept for it, under this primary or an earlier one.
    pub(crate) fn has_all_kept(&self) -> bool {
        self.has(self.kept()) && self.has_required()
    }

    /// The position up to which enough hint holders have all entries.
    pub(crate) fn kept(&self) -> u64 {
        self.kept.load(Ordering::Acquire)
    }

    /// Records that enough hint holders have all entries up to `position`.
    pub(crate) fn keep(&self, position: u64) {
        self.kept.fetch_max(position, Ordering::AcqRel);
        self.wake(|at| at <= position);
    }

    /// Keeps hint holders from standing in for the node until it has acknowledged the record at `position`.
    pub(super) fn require(&self, position: u64) {
        self.required.fetch_max(position, Ordering::AcqRel);
    }

    /// Lets hint holders stand in for all records. This is unsafe: the simulation calls it to check that it finds the bug.
    pub fn waive_required(&self) {
        self.required.store(0, Ordering::Release);
        self.wake(|at| self.is_safe(at));
    }

    /// Ends all waits for this node: the control plane no longer counts it as in sync.
    pub(crate) fn release(&self) {
        self.ack(u64::MAX);
        self.sender.wake();
        self.other_lanes.iter().for_each(|lane| lane.release());
    }

    /// Marks the stream, with all its lanes, as lost: this node is no longer primary, and cannot know whether unacknowledged
    /// records will arrive.
    pub(crate) fn lose(&self) {
        self.lost.store(true, Ordering::Release);
        self.wake(|_| true);
        self.sender.wake();
        self.other_lanes.iter().for_each(|lane| lane.lose());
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
    pub(crate) fn is_lost(&self) -> bool {
        self.lost.load(Ordering::Acquire)
    }

    /// Whether the stream is no longer needed.
    pub fn is_over(&self) -> bool {
        self.is_lost() || self.acked() == u64::MAX
    }

    /// Wakes and removes the waiters whose positions satisfy `should_wake`.
    fn wake(&self, should_wake: impl Fn(u64) -> bool) {
        let mut waiters = self.waiters.lock();
        waiters.retain(|(position, waker)| {
            let is_woken = should_wake(*position);
            if is_woken {
                waker.wake_by_ref();
            }
            !is_woken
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

    /// Ready once the record at `position` [is safe](ReplicationStream::is_safe); yields false if the stream is lost.
    pub(super) fn poll_safe(&self, position: u64, task: &mut Context<'_>) -> Poll<bool> {
        self.poll_until(|| self.is_safe(position), position, task)
    }

    fn poll_until(&self, done: impl Fn() -> bool, position: u64, task: &mut Context<'_>) -> Poll<bool> {
        let outcome_now = || {
            if done() {
                return Some(true);
            }
            self.lost.load(Ordering::Acquire).then_some(false)
        };
        if let Some(outcome) = outcome_now() {
            return Poll::Ready(outcome);
        }
        self.hurry(position);
        // Duplicates are not looked for. A task rarely polls twice for one position, and is then just woken twice.
        self.waiters.lock().push((position, task.waker().clone()));
        // The acknowledgement may have come in between.
        outcome_now().map_or(Poll::Pending, Poll::Ready)
    }
}
