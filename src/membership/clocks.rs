//! Compares the members' clocks, and sets this node's time as `cluster/time.rs` decides.

use super::{Failure, Membership, decode, encode, kind};
use crate::cluster::metadata::{Metadata, NodeId};
use crate::cluster::time::{Round, is_wrong};
use crate::state::cluster::clocks::warning;
use crate::state::time::system_base_ns;
use crate::worker::tasks::erased;
use std::rc::Rc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};

/// How often a node looks whether a round is due.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

impl Membership {
    /// Keeps the time for as long as this node is a member.
    pub(super) async fn keep_time(self: Rc<Self>) {
        let Some(consensus) = self.consensus() else { return };
        let mut metadata = consensus.metadata();
        if let Some(borrowed_ns) = self.state.cluster.clocks.base_ns() {
            self.timekeeper.borrow_mut().start_at(borrowed_ns, system_base_ns());
        }
        while !self.is_leaving.get() {
            let map = metadata.borrow_and_update().clone();
            let asked = self.timekeeper.borrow_mut().begin(&map, system_base_ns(), self.now_ns());
            if let Some(asked) = asked {
                let was_disputed = self.timekeeper.borrow().is_disputed();
                self.compare_clocks(&map, asked).await;
                if !was_disputed && self.timekeeper.borrow().is_disputed() {
                    tracing::warn!(
                        "the clocks of the running members disagree: this node waits for another member"
                    );
                }
                self.publish_time(&map);
            }
            tokio::select! {
                () = consensus.calm().tick(CHECK_INTERVAL) => {}
                // A node that joins learns of the members only now, and waits for its time.
                Ok(()) = metadata.changed(), if self.state.cluster.lacks_time() => {}
            }
        }
    }

    /// Runs one round with the members that are to be `asked`.
    async fn compare_clocks(self: &Rc<Self>, map: &Metadata, asked: Vec<NodeId>) {
        let (asked_ns, deadline) = (self.now_ns(), Instant::now() + self.state.cluster.lease_time());
        let (mut asking, mut round) = (JoinSet::new(), Round::default());
        for node in asked {
            let this = Rc::clone(self);
            asking.spawn_local(erased(async move { (node, this.ask(node, kind::CLOCK, &[]).await) }));
        }
        while let Ok(Some(Ok((node, answer)))) = timeout_at(deadline, asking.join_next()).await {
            if let Ok(reading) = answer.and_then(|bytes| decode(&bytes)) {
                round.hear(node, reading, asked_ns, self.now_ns());
            }
            if self.timekeeper.borrow_mut().conclude_early(map, &round, system_base_ns()) {
                return;
            }
        }
        self.timekeeper.borrow_mut().conclude(map, &round, system_base_ns(), self.now_ns());
    }

    /// Sets the time of this process, and logs which clocks have gone wrong or are right again.
    fn publish_time(&self, map: &Metadata) {
        let (timekeeper, cluster) = (self.timekeeper.borrow(), &self.state.cluster);
        let Some(base_ns) = timekeeper.base() else { return };
        let were_wrong = cluster.clocks.wrong();
        self.state.set_time(base_ns);
        cluster.clocks.note_offsets(timekeeper.offsets_ms().clone());
        for (node, offset_ms) in timekeeper.offsets_ms() {
            match (were_wrong.contains_key(node), is_wrong(*offset_ms)) {
                (false, true) => tracing::warn!("{}", warning(&map.name(*node), *offset_ms)),
                (true, false) => tracing::info!("the clock of node {} is right again", map.name(*node)),
                _ => {}
            }
        }
    }

    /// Answers another member's question for the clock.
    pub(super) fn read_clock(&self) -> Result<Vec<u8>, Failure> {
        encode(&self.timekeeper.borrow().reading(system_base_ns(), self.now_ns()))
    }
}
