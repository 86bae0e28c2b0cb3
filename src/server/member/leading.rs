//! Leases: requests them, and grants them if this node leads.

use super::{Failure, Membership, decode, encode, kind};
use crate::cluster::consensus::{self, Consensus};
use crate::cluster::lead::{Asker, LateAnswers};
use crate::cluster::link::Peer;
use crate::cluster::metadata::{Change, Standing};
use std::rc::Rc;
use std::time::Duration;
use tokio::time::{interval, timeout};

/// How often a node requests a lease.
pub(super) const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(50);
/// How soon it asks again if it got none: a new leader grants them a moment after it is known, and what is left of the
/// last lease is short by then.
const RETRY_DELAY: Duration = Duration::from_millis(15);
/// How long a node waits for a lease.
const LEASE_TIMEOUT: Duration = Duration::from_millis(225);
/// How often a leader checks its members.
const CHECK_INTERVAL: Duration = Duration::from_millis(25);

impl Membership {
    /// Requests leases regularly.
    pub(super) async fn renew_leases(self: Rc<Self>) {
        let mut beat = interval(HEARTBEAT_INTERVAL);
        beat.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut has_lease = false;
        let mut late = LateAnswers::default();
        loop {
            beat.tick().await;
            self.state.cluster.note_running();
            let Some(consensus) = self.consensus() else { continue };
            if self.is_leaving.get() {
                return;
            }
            let (node, incarnation) = (self.id(), self.me.borrow().incarnation);
            let version = self.state.cluster.version();
            let asked_ns = self.now_ns();
            let (role, leader) = {
                let status = consensus.status();
                let status = status.borrow();
                (status.role, status.leader)
            };
            self.state.cluster.note_leader(leader);
            let relies_on_keepers = self.state.cluster.relies_on_keepers();
            let is_too_far = late.is_too_far(leader);
            if let Some(leader) = leader {
                consensus.note_distance(leader, is_too_far);
            }
            let asker = Asker { node, incarnation, version, relies_on_keepers, is_too_far };
            let Ok(payload) = encode(&asker) else { continue };
            // With a slow disk, a leader may not appear as one in its own status. What it has proved counts.
            let granted = if role == consensus::Role::Leader {
                self.grant(&payload)
            } else {
                let answer = timeout(LEASE_TIMEOUT, self.ask_leader(kind::LEASE, &payload)).await;
                late.note(answer.is_ok());
                answer.unwrap_or_else(|_| Err("the leader does not answer".into()))
            };
            match granted.and_then(|bytes| decode::<u64>(&bytes)) {
                Ok(left_ns) if !self.is_leaving.get() => {
                    if self.state.cluster.extend_lease(asked_ns + left_ns) && has_lease {
                        tracing::warn!(
                            "this node served nothing for a moment: its lease lapsed before it could renew it"
                        );
                    }
                }
                Ok(_) => {}
                Err(why) => {
                    self.state.cluster.contact.refused(why.to_string());
                    beat.reset_after(RETRY_DELAY);
                }
            }
            if has_lease != self.state.cluster.has_lease() {
                has_lease = !has_lease;
                if has_lease {
                    tracing::info!("this node may serve its keys");
                } else {
                    let why = self.state.cluster.contact.refusal();
                    tracing::warn!("this node has no lease and serves no keys: {why}");
                }
            }
        }
    }

    /// Grants a lease, if this node leads.
    pub(super) fn grant(&self, payload: &[u8]) -> Result<Vec<u8>, Failure> {
        let (asker, now_ns) = (decode(payload)?, self.now_ns());
        encode(&self.leader.borrow_mut().grant(&self.map(), asker, now_ns)?)
    }

    /// Proves regularly that this node leads, if it does: leases depend on that. Once it leads, nothing here
    /// waits for a disk.
    pub(super) async fn confirm_leadership(self: Rc<Self>) {
        let Some(consensus) = self.consensus() else { return };
        let mut statuses = consensus.status();
        let mut look = interval(CHECK_INTERVAL);
        look.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut led = 0;
        loop {
            // Leases that earlier leaders granted may still be valid. They count from the moment when this
            // node knows that it leads.
            let is_new =
                |status: &consensus::Status| status.role == consensus::Role::Leader && status.term != led;
            tokio::select! {
                _ = look.tick() => {}
                Ok(_) = statuses.wait_for(is_new) => {}
            }
            let status = statuses.borrow().clone();
            if status.role == consensus::Role::Stopped {
                let why = status.failure.unwrap_or_else(|| "its metadata are kept no more".into());
                let file = consensus::file_in(&self.dir);
                return self.state.fail(format!(
                    "cannot go on as a member of the cluster (its file: {}): {why}",
                    file.display()
                ));
            }
            if status.role != consensus::Role::Leader {
                self.leader.borrow_mut().resign();
                continue;
            }
            led = status.term;
            self.leader.borrow_mut().lead(led);
            let asked_ns = self.now_ns();
            if !self.leader.borrow().is_to_prove(asked_ns) {
                continue;
            }
            let has_proved = self.leader.borrow().has_proved();
            let term = if has_proved {
                consensus.confirm_term().await
            } else {
                // First, this node must know what was agreed on under earlier leaders. It may have lost one
                // election and won another meanwhile.
                consensus.confirm_quorum().await.ok().map(|()| consensus.status().borrow().term)
            };
            if let Some(term) = term {
                self.leader.borrow_mut().proved(term, asked_ns, &self.map(), self.now_ns());
            }
        }
    }

    /// Makes the changes that this node wants as the leader.
    pub(super) async fn propose_plan(self: Rc<Self>) {
        let Some(consensus) = self.consensus() else { return };
        let mut look = interval(CHECK_INTERVAL);
        look.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            look.tick().await;
            if self.leader.borrow().has_proved() {
                self.look_after_members(&consensus).await;
            }
        }
    }

    async fn look_after_members(&self, consensus: &Consensus) {
        let map = consensus.metadata().borrow().clone();
        let peers = self.links.peers().into_iter();
        let is_known = |peer: &Peer| {
            map.members.get(&peer.node).is_some_and(|member| member.incarnation == peer.incarnation)
        };
        let running = peers.filter(is_known).map(|peer| peer.node).collect();
        let down = map.members.iter().filter(|(_, member)| member.standing == Standing::Down);
        let ended = down.filter(|(_, member)| self.links.has_ended(member));
        self.leader.borrow_mut().note_processes(running, ended.map(|(node, _)| *node).collect());
        let changes = self.leader.borrow_mut().wants(&map, self.now_ns());
        for change in &changes {
            match change {
                Change::Down(node) => {
                    tracing::warn!("node {} is marked down: no heartbeat", map.name(*node));
                }
                Change::Up { node, .. } => tracing::info!("node {} is back", map.name(*node)),
                Change::Leave(node) => {
                    tracing::info!("node {} is gone for good: another one has its address", map.name(*node));
                }
                _ => {}
            }
        }
        if !changes.is_empty()
            && let Err(error) = self.propose_here(Change::Several(changes)).await
        {
            return tracing::debug!("a change was not made: {error}");
        }
        match consensus.adjust_voters(|node| self.leader.borrow().has_heard_of(node, self.now_ns())).await {
            Ok(Some(voters)) => {
                let names: Vec<String> = voters.iter().map(|node| map.name(*node)).collect();
                tracing::info!("the voters are: {}", names.join(", "));
            }
            Ok(None) => {}
            Err(error) => tracing::debug!("the voters were not changed: {error}"),
        }
        let learners = consensus.status().borrow().learners.clone();
        let stranger = self.leader.borrow_mut().stranger(&map, &learners, self.now_ns());
        if let Some(node) = stranger
            && let Err(error) = consensus.remove(node).await
        {
            tracing::debug!("node {node:016x} was not removed from the group: {error}");
        }
    }
}
