//! Applies the records of another node's replication stream to this node's copies.
//!
//! They are acknowledged in order, once the append-only log has them as far as `appendfsync` asks.

use super::follower::{Follower, Verdict};
use crate::cluster::link::{Frame, Sender};
use crate::engine::saving::saves_key;
use crate::state::keyspace::evict;
use crate::state::log::Goal;
use crate::state::replication::Record;
use crate::state::replication::effect;
use crate::store::hasher::hash;
use crate::worker::Worker;
use crate::worker::prefetch::Expected;
use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;
use std::time::Duration;

/// How long a node whose log cannot be written waits before it refuses records. It is given copies again at once.
const REFUSAL_DELAY: Duration = Duration::from_millis(500);

/// Applies the stream of one peer.
pub(crate) struct Applier {
    worker: Rc<Worker>,
    node: u64,
    queue: RefCell<VecDeque<(Sender, Frame)>>,
    /// Frames that are applied, and wait for the log.
    unlogged: RefCell<VecDeque<(Sender, u64, Goal)>>,
    /// Whether a record was refused. Later records would leave a gap.
    has_refused: Cell<bool>,
    follower: RefCell<Follower>,
}

impl Applier {
    pub(crate) fn new(worker: Rc<Worker>, node: u64) -> Applier {
        let follower = RefCell::new(Follower::new(&worker.state, node));
        let (queue, unlogged) = Default::default();
        Applier { worker, node, queue, unlogged, has_refused: Cell::new(false), follower }
    }

    pub(crate) fn take(this: &Rc<Applier>, sender: &Sender, frame: Frame) {
        let mut queue = this.queue.borrow_mut();
        queue.push_back((sender.clone(), frame));
        if queue.len() == 1 {
            tokio::task::spawn_local(Applier::work_off(Rc::clone(this)));
        }
    }

    async fn work_off(this: Rc<Applier>) {
        loop {
            let Some((sender, frame)) = this.queue.borrow().front().cloned() else { return };
            if !this.has_refused.get()
                && let Some(goal) = this.apply(&frame.payload).await
            {
                Applier::acknowledge_at(&this, sender, frame.id, goal);
            } else {
                this.has_refused.set(true);
                sender.refuse(frame.id, "a record that does not follow what is here");
            }
            let mut queue = this.queue.borrow_mut();
            queue.pop_front();
            if queue.is_empty() {
                return;
            }
        }
    }

    /// Acknowledges the frame `id` after all earlier ones, once the log has reached `goal`.
    fn acknowledge_at(this: &Rc<Applier>, sender: Sender, id: u64, goal: Goal) {
        let mut unlogged = this.unlogged.borrow_mut();
        if unlogged.is_empty() && this.worker.state.log.has_reached(goal) {
            return this.acknowledge(&sender, id);
        }
        unlogged.push_back((sender, id, goal));
        if unlogged.len() == 1 {
            tokio::task::spawn_local(Applier::await_log(Rc::clone(this)));
        }
    }

    async fn await_log(this: Rc<Applier>) {
        let log = &this.worker.state.log;
        loop {
            let Some((sender, id, goal)) = this.unlogged.borrow().front().cloned() else { return };
            if !log.reach(goal).await && log.confirms() {
                this.has_refused.set(true);
                tokio::time::sleep(REFUSAL_DELAY).await;
                let refuse =
                    |(sender, id, _): (Sender, u64, Goal)| sender.refuse(id, "its log cannot be written");
                return this.unlogged.take().into_iter().for_each(refuse);
            }
            this.acknowledge(&sender, id);
            this.unlogged.borrow_mut().pop_front();
        }
    }

    fn acknowledge(&self, sender: &Sender, id: u64) {
        let room = evict::room_for_copies(&self.worker.state);
        sender.reply_with(id, |out| out.extend(room.into_iter().flat_map(u64::to_le_bytes)));
    }

    /// Applies all records, and returns what the log has to reach for them; `None` at the first invalid one.
    async fn apply(&self, mut records: &[u8]) -> Option<Goal> {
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
                    // Parts of a full sync are large, so let others run in between.
                    Verdict::Applied if matches!(record, Record::Part(_)) => {
                        tokio::task::yield_now().await;
                        break;
                    }
                    Verdict::Applied => break,
                    Verdict::Wrong => {
                        let name = state.cluster.map().name(self.node);
                        tracing::warn!(
                            "node {name} sent a change that does not fit this node's copy of its partition"
                        );
                        return None;
                    }
                    Verdict::Early => state.cluster.newer(seen).await,
                }
            }
        }
        self.worker.stats().changes.add(std::mem::take(&mut self.follower.borrow_mut().changes));
        Some(match &state.log {
            log if !log.is_on() => Goal::default(),
            // Other nodes may give up their copies, and with them all of the partition that is on any disk.
            log if ends_sync => log.strict_goal(log.end()),
            log => log.usual_goal(log.end()),
        })
    }
}
