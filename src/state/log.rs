//! The append-only log as the workers see it: a queue of records, and how much of it is on disk.
//!
//! Partitions append their entries under their own locks (`log/lanes.rs`), and each partition's entries stay in order. One thread takes all
//! that is queued and writes it (`persistence/log/writer.rs`). It syncs as soon as a reply waits for that, so one sync
//! serves all requests that ran during the previous one. Files are unknown here.
//!
//! Even with `everysec`, votes and the ends of catch-ups wait for a sync, as other nodes' logs rely on them. The votes of a
//! combined pipeline do not, if each of its requests has one partition. A commit follows from the votes, so it needs no sync,
//! but it is forgotten only once all disks have it (`transaction/forgetting.rs`). Recovering all logs to a common point, as
//! Silo does, would save the sync of the votes. But each partition restarts from its own newest copy, and that point would have
//! to hold across failovers and moves.
//!
//! Invariants: a *position* counts the bytes ever gathered from the lanes. `synced <= written`, and both lie between two
//! records. A record is on disk as a whole or not at all, so everything that one request changes is one record.

pub(crate) mod item;
mod lanes;
mod waiting;

pub(crate) use lanes::Record;
pub(crate) use waiting::{Goal, LogHandle};

use crate::config::{Config, id};
use crate::memory::aside;
use lanes::Lanes;
use parking_lot::{Condvar, Mutex};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// The size of a record's head, in bytes. In the queue, its first 8 bytes are the length of what follows the head.
pub(crate) const RECORD_HEAD: usize = 12;

/// A node's append-only log.
pub(crate) struct Log {
    /// Whether partitions append to it. It is raised while all of them are locked.
    is_on: AtomicBool,
    /// Whether the files restore all that was written: not before the first base is there, nor after records were lost.
    is_complete: AtomicBool,
    is_failing: AtomicBool,
    /// `appendfsync always`, and `appendfsync no`.
    syncs_always: AtomicBool,
    syncs_never: AtomicBool,
    lanes: Lanes,
    queue: Mutex<Queue>,
    /// Whether the writer is to be woken by the next record.
    is_idle: AtomicBool,
    /// Wakes the writer.
    work: Condvar,
    written: AtomicU64,
    synced: AtomicU64,
    /// What INFO shows.
    pub(crate) status: Mutex<Status>,
}

#[derive(Default)]
struct Queue {
    /// Records that have been gathered from the lanes.
    bytes: Vec<u8>,
    /// How many of the bytes precede the cut of a new base.
    cut: Option<usize>,
    /// Whether the writer has been called since it last took anything.
    is_called: bool,
    orders: Orders,
}

/// What the writer is asked to do, besides writing.
#[derive(Clone, Copy, Default)]
pub(crate) struct Orders {
    /// The position up to which somebody waits for a sync.
    pub(crate) sync_to: u64,
    /// Write a new base.
    pub(crate) rewrite: bool,
    /// The same, as the files no longer lead to the present data.
    pub(crate) start_over: bool,
    /// The node's data is loaded, so the writer may begin.
    pub(crate) is_open: bool,
    /// Nothing more is appended: the writer ends.
    pub(crate) is_closed: bool,
}

/// What the writer has taken from the queue.
pub(crate) struct Taken {
    /// The position after the records.
    pub(crate) end: u64,
    /// Whether the cut of a new base follows them.
    pub(crate) is_cut: bool,
    pub(crate) orders: Orders,
}

/// The figures of the log.
#[derive(Clone, Default)]
pub(crate) struct Status {
    /// Why the log cannot be written.
    pub(crate) failure: Option<String>,
    /// Whether a rewrite is asked for, and since when one runs.
    pub(crate) is_scheduled: bool,
    pub(crate) rewriting_since: Option<Instant>,
    pub(crate) last_rewrite: Option<Duration>,
    pub(crate) rewrites: u64,
    pub(crate) failed_rewrites: u64,
    /// The size of all files in bytes: at present, and after the last rewrite or the start.
    pub(crate) size: u64,
    pub(crate) base_size: u64,
    /// How many syncs took more than two seconds.
    pub(crate) delayed_syncs: u64,
}

impl Log {
    /// A log that is off, for a node with so many `workers`.
    pub(crate) fn new(workers: usize) -> Log {
        Log {
            is_on: AtomicBool::default(),
            is_complete: AtomicBool::default(),
            is_failing: AtomicBool::default(),
            syncs_always: AtomicBool::default(),
            syncs_never: AtomicBool::default(),
            lanes: Lanes::new(workers),
            queue: Mutex::default(),
            is_idle: AtomicBool::default(),
            work: Condvar::default(),
            written: AtomicU64::default(),
            synced: AtomicU64::default(),
            status: Mutex::default(),
        }
    }

    /// Whether changes are logged.
    #[inline(always)]
    pub(crate) fn is_on(&self) -> bool {
        self.is_on.load(Ordering::Relaxed)
    }

    /// Whether replies wait until what they rest on is synced.
    #[inline(always)]
    pub(crate) fn confirms(&self) -> bool {
        self.is_on() && self.syncs_always.load(Ordering::Relaxed)
    }

    /// Whether the log is ever synced unasked.
    pub(crate) fn syncs(&self) -> bool {
        !self.syncs_never.load(Ordering::Relaxed)
    }

    /// Whether the log cannot be written, so that changes are refused.
    #[inline(always)]
    pub(crate) fn is_failing(&self) -> bool {
        self.is_failing.load(Ordering::Acquire)
    }

    /// The error for a change while the log cannot be written, in Redis's words.
    #[cold]
    pub(crate) fn refusal(&self) -> Option<String> {
        let status = self.status.lock();
        status.failure.as_ref().map(|why| format!("MISCONF Errors writing to the AOF file: {why}"))
    }

    /// Whether the files restore all that has been written.
    pub(crate) fn is_complete(&self) -> bool {
        self.is_complete.load(Ordering::Acquire)
    }

    /// Applies the directives, for a node that `is_member` of a cluster or not.
    pub(crate) fn configure(&self, config: &Config, is_member: bool) {
        let policy = config.choice(id::APPENDFSYNC);
        self.syncs_always.store(policy == "always", Ordering::Relaxed);
        self.syncs_never.store(policy == "no", Ordering::Relaxed);
        // INFO shows the first base as scheduled from the reply on, so that a client can wait for its end.
        let mut status = self.status.lock();
        status.is_scheduled |= config.wants_log(is_member) && !self.is_on();
        drop(status);
        self.order(|_| {});
    }

    /// Appends a record of an `item` that concerns the whole node, and returns its [position](Record::position). It comes
    /// after all records so far, and before all later ones.
    pub(crate) fn append(&self, item: item::Item) -> u64 {
        self.lanes.gather(&mut self.queue.lock().bytes);
        let mut record = self.record(0);
        record.add(item);
        let position = record.position();
        drop(record);
        self.lanes.gather(&mut self.queue.lock().bytes);
        position
    }

    /// A position that is reached when all records so far are.
    pub(crate) fn end(&self) -> u64 {
        self.lanes.end()
    }

    /// The bytes that are appended but not written.
    pub(crate) fn backlog(&self) -> u64 {
        let _no_gathering = self.queue.lock();
        (self.lanes.gathered() + self.lanes.len() as u64).saturating_sub(self.written.load(Ordering::Acquire))
    }

    /// Asks for a new base; false if one is being written or asked for.
    pub(crate) fn rewrite(&self) -> bool {
        let mut status = self.status.lock();
        if status.is_scheduled || status.rewriting_since.is_some() {
            return false;
        }
        status.is_scheduled = true;
        self.order(|orders| orders.rewrite = true);
        true
    }

    /// Tells the log that it does not lead to the present data: that was changed without effects, or with the log off.
    pub(crate) fn start_over(&self) {
        self.status.lock().is_scheduled = true;
        self.order(|orders| orders.start_over = true);
    }

    /// Lets the writer begin.
    pub(crate) fn open(&self) {
        self.order(|orders| orders.is_open = true);
    }

    /// Has the writer sync all that is left, and end.
    pub(crate) fn close(&self) {
        self.order(|orders| orders.is_closed = true);
    }

    /// Calls the writer, with the orders that `give` changes. `benches/shared_lines.py` looks for this name.
    #[inline(never)]
    pub(crate) fn order(&self, give: impl FnOnce(&mut Orders)) {
        let mut queue = self.queue.lock();
        give(&mut queue.orders);
        queue.is_called = true;
        drop(queue);
        self.work.notify_one();
    }

    // The writer's side.

    /// Records whether partitions append to the log.
    pub(crate) fn set_on(&self, is_on: bool) {
        // A CONFIG SET since the first base was begun has scheduled it again, and no further one would end that.
        if !self.is_on.swap(is_on, Ordering::Relaxed) && is_on {
            self.status.lock().is_scheduled = false;
        }
    }

    /// Marks the cut of a new base, which holds all records so far. All partitions must be locked.
    pub(crate) fn cut(&self) {
        let mut queue = self.queue.lock();
        self.lanes.gather(&mut queue.bytes);
        queue.cut = Some(queue.bytes.len());
        drop(queue);
        self.order(|_| {});
    }

    /// Waits until the writer is called, for at most `limit`; with `or_record`, also until there is a record.
    pub(crate) fn rest(&self, limit: Option<Duration>, or_record: bool) {
        let mut queue = self.queue.lock();
        self.is_idle.store(or_record, Ordering::SeqCst);
        let has_records = || !queue.bytes.is_empty() || self.end() > self.lanes.gathered();
        match limit {
            _ if queue.is_called || or_record && has_records() => {}
            Some(limit) => drop(self.work.wait_for(&mut queue, limit)),
            None => self.work.wait(&mut queue),
        }
        self.is_idle.store(false, Ordering::SeqCst);
    }

    /// The orders, which stay.
    pub(crate) fn orders(&self) -> Orders {
        let mut queue = self.queue.lock();
        queue.is_called = false;
        queue.orders
    }

    /// Takes the orders, and moves the records up to the next cut into `records`, if that is given. It must be empty.
    pub(crate) fn take(&self, records: Option<&mut Vec<u8>>) -> Taken {
        let mut queue = self.queue.lock();
        let orders = queue.orders;
        (queue.orders.rewrite, queue.orders.start_over, queue.is_called) = (false, false, false);
        let mut is_cut = false;
        if let Some(records) = records {
            debug_assert!(records.is_empty());
            self.lanes.gather(&mut queue.bytes);
            std::mem::swap(&mut queue.bytes, records);
            if let Some(cut) = queue.cut.take() {
                aside(|| queue.bytes.extend_from_slice(&records[cut..]));
                records.truncate(cut);
                (is_cut, queue.is_called) = (true, true);
            }
        }
        Taken { end: self.lanes.gathered() - queue.bytes.len() as u64, is_cut, orders }
    }

    /// Records that everything up to `position` is written.
    pub(crate) fn note_written(&self, position: u64) {
        debug_assert!(position >= self.synced.load(Ordering::Relaxed), "less is written than was synced");
        self.written.store(position, Ordering::Release);
        self.wake();
    }

    /// Records that everything up to `position` outlives a power cut.
    pub(crate) fn note_synced(&self, position: u64) {
        debug_assert!(position <= self.written.load(Ordering::Relaxed), "more is synced than was written");
        self.synced.store(position, Ordering::Release);
        self.wake();
    }

    /// Records whether the files restore all that has been written.
    pub(crate) fn note_complete(&self, is_complete: bool) {
        self.is_complete.store(is_complete, Ordering::Release);
        self.wake();
    }

    /// Records why the log cannot be written, or that it can.
    pub(crate) fn note_failure(&self, failure: Option<String>) {
        let mut status = self.status.lock();
        self.is_failing.store(failure.is_some(), Ordering::Release);
        status.failure = failure;
        drop(status);
        self.wake();
    }
}
