//! Proposes changes of the metadata to the leader, for clients, administrators and this node.

use super::leading::HEARTBEAT_INTERVAL;
use super::users::Edits;
use super::{Failure, Membership, decode, encode, kind};
use crate::cluster::consensus;
use crate::cluster::metadata::{self, Change, Metadata, NodeId, Outcome};
use crate::cluster::{gateways, regions, search};
use crate::state::cluster::AdminProposal;
use crate::transport::control::ANSWER_TIMEOUT;
use crate::worker::tasks::spawn_local;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// Maximum bytes of settings that are combined into one change.
const MAX_SETTINGS_CHANGE_BYTES: usize = 256 * 1024;

impl Membership {
    /// Proposes the settings that clients change, one after the other, so that they are changed in the order
    /// of the replies.
    pub(super) async fn propose_settings(self: Rc<Self>) {
        loop {
            let mut proposals = self.state.cluster.settings_proposals.receive().await;
            while let Some(first) = proposals.pop_front() {
                let mut edits = Edits::from_iter(first.edit.clone().map(|edit| (0, edit)));
                let (mut settings, mut together) = (first.settings.clone(), vec![first]);
                let mut size = together[0].size();
                // They are combined into one change: there may be thousands of users, for example.
                while let Some(next) = proposals.front()
                    && !may_be_refused(&together[0].settings)
                    && !may_be_refused(&next.settings)
                    && size + next.size() <= MAX_SETTINGS_CHANGE_BYTES
                {
                    size += next.size();
                    edits.extend(next.edit.clone().map(|edit| (settings.len(), edit)));
                    settings.extend_from_slice(&next.settings);
                    together.extend(proposals.pop_front());
                }
                // The deadline counts from the latest of them.
                let since_ns = together.last().map_or(0, |proposal| proposal.since_ns);
                let until_ns = since_ns + ANSWER_TIMEOUT.as_nanos() as u64;
                let (node, number) = (gateways::proposer(self.id()), fastrand::u64(..));
                together.iter().for_each(|proposal| _ = proposal.number.set(number));
                let change = Change::Once { node, number, change: Box::new(Change::Set(settings)) };
                // To the leader, and from there to the others.
                let travel = 2 * consensus::transfer_time(size);
                // Retry while there is no leader.
                let outcome = loop {
                    let left =
                        Duration::from_nanos(until_ns.saturating_sub(self.now_ns())).max(HEARTBEAT_INTERVAL);
                    match timeout(left + travel, self.propose_edited(&change, &edits)).await {
                        Ok(Ok(outcome)) => break Some(outcome),
                        _ if self.now_ns() > until_ns => break None,
                        _ => sleep(HEARTBEAT_INTERVAL).await,
                    }
                };
                // A failed change is undone, or this node alone would have it. Later ones may build on it, and fail with it.
                if outcome.is_none() {
                    together.extend(proposals.drain(..));
                    together.extend(self.state.cluster.settings_proposals.drain().await);
                    self.state.cluster.open.abandon(&together);
                    crate::broadcast::settings::revert(&self.state).await;
                }
                self.state.cluster.open.answer(&together, outcome);
            }
        }
    }

    /// Makes the changes that administrators ask for.
    pub(super) async fn propose_for_admins(self: Rc<Self>) {
        loop {
            for proposal in self.state.cluster.admin_proposals.receive().await {
                spawn_local(Rc::clone(&self).propose_for_admin(proposal));
            }
        }
    }

    async fn propose_for_admin(self: Rc<Self>, proposal: AdminProposal) {
        let until_ns = self.now_ns() + ANSWER_TIMEOUT.as_nanos() as u64;
        loop {
            match self.propose(proposal.change.clone()).await {
                // A new leader may be about to be elected.
                Err(_) if self.now_ns() < until_ns => sleep(HEARTBEAT_INTERVAL).await,
                outcome => return (proposal.done)(outcome.map_err(|error| error.to_string())),
            }
        }
    }

    pub(super) async fn propose_here(&self, change: Change) -> Result<Outcome, Failure> {
        let consensus = self.consensus().ok_or("not a member")?;
        let gone = match &change {
            Change::Leave(node) => Some(*node),
            Change::Several(changes) => match changes.last() {
                Some(Change::Leave(node)) => Some(*node),
                _ => None,
            },
            _ => None,
        };
        let proposing = self.proposing.read().await;
        let outcome = consensus.propose(change).await?;
        drop(proposing);
        let is_gone = |node: &NodeId| !consensus.metadata().borrow().members.contains_key(node);
        if let Some(node) = gone.filter(is_gone) {
            consensus.remove(node).await?;
        }
        Ok(outcome)
    }

    /// Proposes what `make` derives from the latest map, if this node leads. The caller holds the lock that keeps like changes apart.
    /// That guards `is_in_doubt`, which is true if the outcome of the last one is unknown.
    pub(super) async fn propose_on_latest(
        &self,
        is_in_doubt: &mut bool,
        make: impl AsyncFnOnce(Arc<Metadata>) -> Result<Change, Failure>,
    ) -> Result<Outcome, Failure> {
        let consensus = self.consensus().ok_or("not a member")?;
        let term = consensus.status().borrow().term;
        // A new leader may not have applied all that is agreed.
        consensus.confirm_quorum().await.map_err(|_| "this node does not lead a majority")?;
        if std::mem::replace(is_in_doubt, true) {
            // The last change may still be in the log. It is applied before this empty one.
            self.propose_here(Change::Set(metadata::Settings::new())).await?;
        }
        let map = consensus.metadata().borrow().clone();
        let change = make(map).await?;
        let _proposing = self.proposing.read().await;
        if consensus.status().borrow().term != term {
            return Err("another leader may have made a change meanwhile".into());
        }
        let outcome = consensus.propose(change).await?;
        *is_in_doubt = false;
        Ok(outcome)
    }

    /// Has a change made, by this node if it leads, else by the leader.
    pub(super) async fn propose(&self, change: Change) -> Result<Outcome, Failure> {
        self.propose_edited(&change, &Edits::new()).await
    }

    async fn propose_edited(&self, change: &Change, edits: &Edits) -> Result<Outcome, Failure> {
        match self.propose_edited_here(change.clone(), edits).await {
            Ok(outcome) => Ok(outcome),
            Err(_) => decode(&self.ask_leader(kind::PROPOSE, &encode(&(change, edits))?).await?),
        }
    }

    /// Makes the change that another node asks for.
    pub(super) async fn answer_proposal(&self, payload: &[u8]) -> Result<Vec<u8>, Failure> {
        let (change, edits): (Change, Edits) = decode(payload)?;
        encode(&self.propose_edited_here(change, &edits).await?)
    }
}

/// Whether a change may be refused as outdated. Others that were combined with it would be lost.
fn may_be_refused(settings: &metadata::Settings) -> bool {
    settings.iter().any(|(setting, _)| search::is_revision(setting) || regions::is_table(setting))
}
