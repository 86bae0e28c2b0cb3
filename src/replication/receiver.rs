//! Applies the records of another node's replication stream to this node's copies.
//!
//! They are acknowledged in order, once the append-only log has them as far as `appendfsync` asks. If the log cannot be
//! written, the node first has to tell the cluster: from then on its copies count as copies in memory only. A frame that
//! ends a catch-up is acknowledged once it is synced, and later ones do not wait for that.
//!
//! A record that does not fit its partition is left out, and the acknowledgement says so.

use super::follower::{Follower, Verdict, is_late};
use crate::cluster::disks;
use crate::cluster::link::{Frame, Sender};
use crate::engine::admit::disk::saves_key;
use crate::engine::replay::ahead;
use crate::state::log::{Goal, Log};
use crate::state::replication::{Acknowledgement, Head, Record, Refused, effect};
use crate::store::hasher::hash;
use crate::worker::Worker;
use crate::worker::prefetch::Expected;
use crate::worker::tasks::spawn_local;
use bytes::Bytes;
use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;
use std::time::{Duration, Instant};

/// The most bytes to queue for a log that cannot be written. They pile up only if the disk hangs, as the log's writer
/// drops them otherwise.
const MAX_UNWRITTEN_BYTES: u64 = 256 << 20;
/// How often a node whose log cannot be written checks whether it may go on.
const RETRY_DELAY: Duration = Duration::from_millis(10);
/// How often a node that waits for its first dictionaries does.
const COMPRESSION_DELAY: Duration = Duration::from_millis(1);
/// How many times a full log is checked before a frame is refused.
const RETRIES: usize = 1000;
/// How long a value that was decoded ahead waits for the entry that finishes its transaction.
const OFFER_TIME: Duration = Duration::from_secs(10);
/// The shortest time slice in which parts of a catch-up are applied before the task yields to clients.
const MIN_SLICE: Duration = Duration::from_micros(200);
/// The longest time slice for parts of a catch-up. An overloaded worker spends about this long on its other tasks
/// between two slices. With shorter slices, a frame would take so long that its sender gives up.
const MAX_SLICE: Duration = Duration::from_millis(100);

thread_local! {
    /// How long this worker has applied parts of catch-ups, from all nodes.
    static CATCH_UP_TIME: Cell<Duration> = const { Cell::new(Duration::ZERO) };
}

/// Waits until `log` can take more records. Returns false after [`RETRIES`] checks; the primary has cut this node off
/// by then.
async fn wait_for_log_room(log: &Log) -> bool {
    for _ in 0..RETRIES {
        if !log.is_failing() || log.backlog() <= MAX_UNWRITTEN_BYTES {
            return true;
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
    false
}

/// A frame that has been applied, and is yet to be acknowledged.
#[derive(Clone)]
struct Applied {
    sender: Sender,
    id: u64,
    refused: Vec<Refused>,
}

/// Applies the stream of one peer.
pub(crate) struct Applier {
    worker: Rc<Worker>,
    node: u64,
    /// The frames to apply. The first stays here while it is applied, so a task is running unless this is empty.
    queue: RefCell<VecDeque<(Sender, Frame)>>,
    /// Frames that are applied, and wait for the log.
    unlogged: RefCell<VecDeque<(Applied, Goal)>>,
    /// The number of the stream of the last frame that had records. One link may carry several streams in turn.
    stream: Cell<u64>,
    /// The latest stream of which a whole frame was refused. Its later frames are refused too, as they would leave a
    /// gap.
    broken_stream: Cell<u64>,
    /// The refusals in the last frame that had records. The answer to an empty frame repeats them, because the sender
    /// takes it as the acknowledgement of the frame before.
    refused: RefCell<Vec<Refused>>,
    /// When the current time slice for parts of a catch-up ends.
    slice_ends: Cell<Instant>,
    follower: RefCell<Follower>,
}

impl Applier {
    pub(crate) fn new(worker: Rc<Worker>, node: u64) -> Applier {
        let follower = RefCell::new(Follower::new(&worker.state, node));
        Applier {
            worker,
            node,
            queue: RefCell::default(),
            unlogged: RefCell::default(),
            stream: Cell::new(0),
            broken_stream: Cell::new(0),
            refused: RefCell::default(),
            slice_ends: Cell::new(Instant::now()),
            follower,
        }
    }

    /// Queues a `frame`, and starts the task that applies frames unless it is running.
    pub(crate) fn take(this: &Rc<Applier>, sender: &Sender, frame: Frame) {
        let mut queue = this.queue.borrow_mut();
        queue.push_back((sender.clone(), frame));
        if queue.len() == 1 {
            this.worker.tasks.spawn(Applier::work_off(Rc::clone(this)));
        }
    }

    /// Applies and answers the queued frames in order, until none is left.
    async fn work_off(this: Rc<Applier>) {
        let log = &this.worker.state.log;
        loop {
            let Some((sender, frame)) = this.queue.borrow().front().cloned() else { return };
            if let Some((first, _)) = Record::read(&mut &frame.payload[..]) {
                this.stream.set(first.head().stream);
                this.refused.borrow_mut().clear();
            }
            while this.worker.state.lags_behind_copies() {
                tokio::time::sleep(COMPRESSION_DELAY).await;
            }
            if this.stream.get() > this.broken_stream.get()
                && wait_for_log_room(log).await
                && let Some(ends_sync) = this.apply(&frame.payload).await
            {
                let applied = Applied { sender, id: frame.id, refused: this.refused.borrow().clone() };
                Applier::acknowledge_logged(&this, applied, ends_sync);
            } else {
                this.broken_stream.set(this.stream.get().max(this.broken_stream.get()));
                sender.refuse(frame.id, "a record that does not follow what is here");
            }
            let mut queue = this.queue.borrow_mut();
            queue.pop_front();
            if queue.is_empty() {
                return;
            }
        }
    }

    /// Acknowledges a `frame` that has just been applied, once the log has it.
    fn acknowledge_logged(this: &Rc<Applier>, frame: Applied, ends_sync: bool) {
        let log = &this.worker.state.log;
        if log.is_on() && ends_sync {
            // Always sync: after this answer, other nodes may drop their copies, which may be the only ones on disk.
            let this = Rc::clone(this);
            let goal = log.strict_goal(log.end());
            spawn_local(async move { this.acknowledge_at(frame, goal).await });
            return;
        }
        let goal = if log.is_on() { log.usual_goal(log.end()) } else { Goal::default() };
        let mut unlogged = this.unlogged.borrow_mut();
        if unlogged.is_empty() && log.has_reached(goal) {
            return this.acknowledge(frame);
        }
        unlogged.push_back((frame, goal));
        if unlogged.len() == 1 {
            this.worker.tasks.spawn(Applier::await_log(Rc::clone(this)));
        }
    }

    /// Acknowledges the frames in `unlogged` in order, as the log stores them.
    async fn await_log(this: Rc<Applier>) {
        loop {
            let Some((frame, goal)) = this.unlogged.borrow().front().cloned() else { return };
            this.acknowledge_at(frame, goal).await;
            this.unlogged.borrow_mut().pop_front();
        }
    }

    /// Acknowledges a `frame` once the log has reached `goal`, or the cluster knows that it cannot.
    async fn acknowledge_at(&self, frame: Applied, goal: Goal) {
        let log = &self.worker.state.log;
        let cluster = &self.worker.state.cluster;
        while !log.reach(goal).await && !disks::is_failing(&cluster.map(), cluster.me()) {
            if frame.sender.closed().is_some() {
                return;
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
        self.acknowledge(frame);
    }

    fn acknowledge(&self, frame: Applied) {
        let answer = Acknowledgement::of(&self.worker.state, frame.refused);
        frame.sender.reply_with(frame.id, |out| answer.write(out));
    }

    /// Adds the partition of a record that was not applied to the frame's refusals, and logs that once per frame.
    fn refuse(&self, head: Head) {
        let state = &self.worker.state;
        let Head { partition, epoch, .. } = head;
        let mut refused = self.refused.borrow_mut();
        if refused.contains(&Refused { partition, epoch }) {
            return;
        }
        refused.push(Refused { partition, epoch });
        let name = state.cluster.map().name(self.node);
        if is_late(state, head) {
            tracing::debug!("a change of partition {partition} from node {name} has come too late: refused");
        } else {
            tracing::warn!(
                "node {name} sent a change that does not fit this node's copy of partition {partition}: refused"
            );
        }
    }

    /// Yields to other tasks if the time slice for catch-ups is used up. `began` is when the part that has just been
    /// applied started. The next slice is as long as the other tasks ran, so each side gets half of a busy worker.
    async fn give_way(&self, began: Instant) {
        let ended = Instant::now();
        let catch_up_time = CATCH_UP_TIME.get() + (ended - began);
        CATCH_UP_TIME.set(catch_up_time);
        if ended >= self.slice_ends.get() {
            tokio::task::yield_now().await;
            let now = Instant::now();
            // Subtract the time of other catch-ups, or their slices would keep lengthening each other.
            let turn = (now - ended).saturating_sub(CATCH_UP_TIME.get() - catch_up_time);
            self.slice_ends.set(now + turn.clamp(MIN_SLICE, MAX_SLICE));
        }
    }

    /// Applies the records of a frame, and notes those that are refused. Returns whether any of them ends a catch-up;
    /// `None` if a record is malformed.
    async fn apply(&self, payload: &Bytes) -> Option<bool> {
        let mut records = &payload[..];
        let mut ends_sync = false;
        let state = &self.worker.state;
        // A first pass collects the keys to prefetch.
        let mut expected = Expected::default();
        let mut rest = records;
        while let Some((record, effects)) = Record::read(&mut rest) {
            ends_sync |= matches!(record, Record::Last(_));
            let key = if matches!(record, Record::Entry(_)) { effect::first_key(effects) } else { None };
            expected.add(state, key);
        }
        while !records.is_empty() {
            expected.begin_next(state);
            let (record, effects) = Record::read(&mut records)?;
            // Decode a large value before the partition is locked, while the worker serves others.
            if effects.len() >= ahead::MIN_BYTES
                && !matches!(record, Record::Last(_))
                && let Some(offer) = Box::pin(ahead::decode(state, payload.slice_ref(effects))).await
            {
                spawn_local(async move {
                    tokio::time::sleep(OFFER_TIME).await;
                    drop(offer);
                });
            }
            // A running snapshot may have to save the key's large value before the entry changes it.
            if state.snapshots.concern_requests()
                && let Record::Entry(head) = record
                && let Some((db, key)) = effect::first_key(effects)
            {
                while let Some(pause) = saves_key(state, head.partition, db, hash(key)) {
                    Box::pin(self.worker.pause(pause)).await;
                }
            }
            loop {
                let seen = state.cluster.version();
                let part_began = matches!(record, Record::Part(_)).then(Instant::now);
                let verdict = self.follower.borrow_mut().apply(state, record, effects);
                match verdict {
                    Verdict::Applied if let Some(began) = part_began => {
                        self.give_way(began).await;
                        break;
                    }
                    Verdict::Applied => break,
                    Verdict::Wrong => {
                        self.refuse(record.head());
                        break;
                    }
                    Verdict::Early => state.cluster.newer(seen).await,
                }
            }
        }
        self.worker.stats().changes.add(std::mem::take(&mut self.follower.borrow_mut().changes));
        Some(ends_sync)
    }
}
