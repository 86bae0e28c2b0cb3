//! Keeps the voters of the group in line with the members in the metadata, as
//! [`choose_voters`](crate::lead::choose_voters) decides.
//!
//! The library lets a leader lead on without a vote. So a member that is about to stop cannot tell from its role whether
//! the others need it: it [waits](Consensus::hand_over_vote) until they do not.

use super::{Consensus, ProposeError};
use crate::lead::{choose_voters, choose_voters_as};
use crate::metadata::NodeId;
use openraft::ChangeMembers;
use shoal_base::ordered::{CollectTree, VecSet};

/// The voters, as far as a member knows.
#[derive(Clone, Default)]
pub struct Voters {
    pub nodes: VecSet<NodeId>,
    /// Whether a change is under way, so that earlier voters may be needed as well.
    pub is_changing: bool,
}

impl Voters {
    /// Whether most voters are among those that `counts`.
    pub fn has_majority(&self, counts: impl Fn(NodeId) -> bool) -> bool {
        2 * self.nodes.iter().filter(|node| counts(**node)).count() > self.nodes.len()
    }
}

impl Consensus {
    /// The voters, as far as this member knows.
    pub fn voters(&self) -> Voters {
        let metrics = self.inner.raft.metrics();
        let now = metrics.borrow();
        let is_joint = now.membership_config.membership().get_joint_config().len() > 1;
        Voters {
            nodes: now.membership_config.voter_ids().collect(),
            is_changing: is_joint || now.last_applied < *now.membership_config.log_id(),
        }
    }

    /// Changes the voters if necessary, on a leader that knows all that was committed. `is_there` tells which members
    /// are reachable. Returns the new voters.
    pub async fn adjust_voters(
        &self,
        is_there: impl Fn(NodeId) -> bool,
    ) -> Result<Option<VecSet<NodeId>>, ProposeError> {
        // A choice made before another change has ended might name members that have stopped since.
        let alone = self.inner.changing.lock().await;
        let stored = self.inner.raft.metrics().borrow().membership_config.clone();
        let (group, map) = (stored.membership(), self.inner.metadata.borrow().clone());
        let (voters, learners) = (group.voter_ids().collect(), group.learner_ids().collect());
        let chosen = choose_voters_as(Some(self.me()), &map, &voters, &learners, is_there);
        // The leader that started a change of voters may have died or given up halfway. Until the change is
        // completed, a quorum of the old voters is still needed.
        let begun = group.get_joint_config().get(1).map(|voters| voters.iter().copied().collect());
        let Some(next) = chosen.or(begun) else { return Ok(None) };
        self.change_alone(&alone, ChangeMembers::ReplaceAllVoters(next.iter().copied().collect_tree()))
            .await?;
        Ok(Some(next))
    }

    /// Waits until this member, which has been marked down, has lost its vote, unless no other member can have it.
    pub async fn hand_over_vote(&self) {
        let (mut metadata, mut metrics) = (self.metadata(), self.inner.raft.metrics());
        loop {
            let map = metadata.borrow_and_update().clone();
            let learners = metrics.borrow_and_update().membership_config.membership().learner_ids().collect();
            let Voters { nodes: voters, is_changing } = self.voters();
            let is_replaceable =
                voters.contains(&self.me()) && choose_voters(&map, &voters, &learners, |_| true).is_some();
            if !map.is_up(self.me()) && !is_changing && !is_replaceable {
                return;
            }
            let changed = tokio::select! {
                changed = metadata.changed() => changed,
                changed = metrics.changed() => changed,
            };
            if changed.is_err() {
                return;
            }
        }
    }
}
