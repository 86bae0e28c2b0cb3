//! Applies the records of another node's replication stream to this node's copies.
//!
//! They are acknowledged in order, once the append-only log has them as far as `appendfsync` asks. If the log cannot be
//! written, the node first has to tell the cluster: from then on its copies count as copies in memory only. A frame that
//! ends a full sync is acknowledged once it is synced, and later ones do not wait for that.

use super::follower::{Follower, Verdict, why_wrong};
use crate::cluster::disks;
use crate::cluster::link::{Frame, Sender};
use crate::engine::admit::disk::saves_key;
use crate::state::keyspace::evict::copies::CopyRoom;
use crate::state::log::{Goal, Log};
use crate::state::replication::Record;
use crate::state::replication::effect;
use crate::store::hasher::hash;
use crate::worker::prefetch::Expected;
use crate::worker::tasks::spawn_local;
use crate::worker::{Worker, tasks};
use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;
use std::time::{Duration, Instant};

/// How many bytes are queued for a log that cannot be written. Its writer drops them, unless the disk hangs.
const MAX_UNWRITTEN_BYTES: u64 = 256 << 20;
/// How often a node whose log cannot be written checks whether it may go on, and how many times.
const RETRY_DELAY: Duration = Duration::from_millis(10);
const RETRIES: usize = 1000;
/// For how long parts of a full sync are applied before clients have a turn: at least, and at most.
const MIN_SLICE: Duration = Duration::from_micros(200);
const MAX_SLICE: Duration = Duration::from_millis(1);

/// Waits until `log` can take more; false if it cannot for long. The primary has cut this node off by then.
async fn has_room(log: &Log) -> bool {
    for _ in 0..RETRIES {
        if !log.is_failing() || log.backlog() <= MAX_UNWRITTEN_BYTES {
            return true;
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
    false
}

/// Applies the stream of one peer.
pub(crate) struct Applier {
    worker: Rc<Worker>,
    node: u64,
    queue: RefCell<VecDeque<(Sender, Frame)>>,
    /// Frames that are applied, and wait for the log.
    unlogged: RefCell<VecDeque<(Sender, u64, Goal)>>,
    /// The stream of the last frame that had records, and the latest one of which a record was refused. Its later records
    /// would leave a gap. A link outlasts its streams.
    stream: Cell<u64>,
    refused: Cell<u64>,
    /// When others have their next turn.
    slice_ends: Cell<Instant>,
    follower: RefCell<Follower>,
}

impl Applier {
    pub(crate) fn new(worker: Rc<Worker>, node: u64) -> Applier {
        let follower = RefCell::new(Follower::new(&worker.state, node));
        let (queue, unlogged) = Default::default();
        Applier {
            worker,
            node,
            queue,
            unlogged,
            stream: Cell::new(0),
            refused: Cell::new(0),
            slice_ends: Cell::new(Instant::now()),
            follower,
        }
    }

    pub(crate) fn take(this: &Rc<Applier>, sender: &Sender, frame: Frame) {
        let mut queue = this.queue.borrow_mut();
        queue.push_back((sender.clone(), frame));
        if queue.len() == 1 {
            tasks::spawn(Applier::work_off(Rc::clone(this)));
        }
    }

    async fn work_off(this: Rc<Applier>) {
        let log = &this.worker.state.log;
        loop {
            let Some((sender, frame)) = this.queue.borrow().front().cloned() else { return };
            if let Some((first, _)) = Record::read(&mut &frame.payload[..]) {
                this.stream.set(first.head().stream);
            }
            if this.stream.get() > this.refused.get()
                && has_room(log).await
                && let Some(ends_sync) = this.apply(&frame.payload).await
            {
                Applier::acknowledge_logged(&this, sender, frame.id, ends_sync);
            } else {
                this.refused.set(this.stream.get().max(this.refused.get()));
                sender.refuse(frame.id, "a record that does not follow what is here");
            }
            let mut queue = this.queue.borrow_mut();
            queue.pop_front();
            if queue.is_empty() {
                return;
            }
        }
    }

    /// Acknowledges the frame `id`, which has just been applied, once the log has it.
    fn acknowledge_logged(this: &Rc<Applier>, sender: Sender, id: u64, ends_sync: bool) {
        let log = &this.worker.state.log;
        if log.is_on() && ends_sync {
            // Other nodes may give up their copies, and with them all of the partition that is on any disk.
            let (this, goal) = (Rc::clone(this), log.strict_goal(log.end()));
            spawn_local(async move { this.acknowledge_at(&sender, id, goal).await });
            return;
        }
        let goal = if log.is_on() { log.usual_goal(log.end()) } else { Goal::default() };
        let mut unlogged = this.unlogged.borrow_mut();
        if unlogged.is_empty() && log.has_reached(goal) {
            return this.acknowledge(&sender, id);
        }
        unlogged.push_back((sender, id, goal));
        if unlogged.len() == 1 {
            tasks::spawn(Applier::await_log(Rc::clone(this)));
        }
    }

    async fn await_log(this: Rc<Applier>) {
        loop {
            let Some((sender, id, goal)) = this.unlogged.borrow().front().cloned() else { return };
            this.acknowledge_at(&sender, id, goal).await;
            this.unlogged.borrow_mut().pop_front();
        }
    }

    /// Acknowledges the frame `id` once the log has reached `goal`, or the cluster knows that it cannot.
    async fn acknowledge_at(&self, sender: &Sender, id: u64, goal: Goal) {
        let (log, cluster) = (&self.worker.state.log, &self.worker.state.cluster);
        while !log.reach(goal).await && !disks::is_failing(&cluster.map(), cluster.me()) {
            if sender.closed().is_some() {
                return;
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
        self.acknowledge(sender, id);
    }

    fn acknowledge(&self, sender: &Sender, id: u64) {
        let room = Some(CopyRoom::at_present(&self.worker.state)).filter(|room| *room != [u64::MAX; 2]);
        sender.reply_with(id, |out| out.extend(room.into_iter().flatten().flat_map(u64::to_le_bytes)));
    }

    /// Lets others run between the parts of a full sync. The next slice is as long as their turn was, so that a busy worker
    /// is shared equally.
    async fn give_way(&self) {
        let began = Instant::now();
        if began >= self.slice_ends.get() {
            tokio::task::yield_now().await;
            let now = Instant::now();
            self.slice_ends.set(now + (now - began).clamp(MIN_SLICE, MAX_SLICE));
        }
    }

    /// Applies all records, and returns whether they end a full sync; `None` at the first invalid one.
    async fn apply(&self, mut records: &[u8]) -> Option<bool> {
        let mut ends_sync = false;
        let (state, mut expected, mut rest) = (&self.worker.state, Expected::default(), records);
        while let Some((record, effects)) = Record::read(&mut rest) {
            ends_sync |= matches!(record, Record::Last(_));
            expected.add(state, effect::first_key(effects).filter(|_| matches!(record, Record::Entry(_))));
        }
        while !records.is_empty() {
            expected.begin_next(state);
            let (record, effects) = Record::read(&mut records)?;
            if state.snapshots.concern_requests()
                && let (Record::Entry(head), Some((db, key))) = (record, effect::first_key(effects))
            {
                while saves_key(state, head.partition, db, hash(key)) {
                    tokio::task::yield_now().await;
                }
            }
            loop {
                let seen = state.cluster.version();
                let verdict = self.follower.borrow_mut().apply(state, record, effects);
                match verdict {
                    Verdict::Applied if matches!(record, Record::Part(_)) => {
                        self.give_way().await;
                        break;
                    }
                    Verdict::Applied => break,
                    Verdict::Wrong => {
                        let (name, why) = (state.cluster.map().name(self.node), why_wrong(state, record));
                        tracing::warn!("node {name} sent a change that {why}: refused");
                        return None;
                    }
                    Verdict::Early => state.cluster.newer(seen).await,
                }
            }
        }
        self.worker.stats().changes.add(std::mem::take(&mut self.follower.borrow_mut().changes));
        Some(ends_sync)
    }
}
