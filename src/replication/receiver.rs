//! Applies the records of another node's replication stream to this node's copies.

use super::follower::{Follower, Verdict};
use crate::cluster::link::{Frame, Sender};
use crate::engine::saving::saves_key;
use crate::state::keyspace::evict;
use crate::state::replication::Record;
use crate::state::replication::effect;
use crate::store::hasher::hash;
use crate::worker::Worker;
use crate::worker::prefetch::Expected;
use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;

/// Applies the stream of one peer.
pub(crate) struct Applier {
    worker: Rc<Worker>,
    node: u64,
    queue: RefCell<VecDeque<(Sender, Frame)>>,
    /// Whether a record was refused. Later records would leave a gap.
    has_refused: Cell<bool>,
    follower: RefCell<Follower>,
}

impl Applier {
    pub(crate) fn new(worker: Rc<Worker>, node: u64) -> Applier {
        let follower = RefCell::new(Follower::new(&worker.state, node));
        Applier { worker, node, queue: RefCell::default(), has_refused: Cell::new(false), follower }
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
            if !this.has_refused.get() && this.apply(&frame.payload).await {
                let room = evict::room_for_copies(&this.worker.state);
                sender.reply_with(frame.id, |out| out.extend(room.into_iter().flat_map(u64::to_le_bytes)));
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

    /// Applies all records; returns false at the first invalid one.
    async fn apply(&self, mut records: &[u8]) -> bool {
        let (state, mut expected, mut rest) = (&self.worker.state, Expected::default(), records);
        while let Some((record, effects)) = Record::read(&mut rest) {
            expected.add(state, effect::first_key(effects).filter(|_| matches!(record, Record::Entry(_))));
        }
        while !records.is_empty() {
            expected.begin_next(state);
            let Some((record, effects)) = Record::read(&mut records) else { return false };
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
                        return false;
                    }
                    Verdict::Early => state.cluster.newer(seen).await,
                }
            }
        }
        true
    }
}
