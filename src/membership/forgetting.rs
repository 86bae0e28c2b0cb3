//! Forgets members that have been down for `cluster-forget-timeout`, as far as `cluster/forgetting.rs` allows, and brings this
//! node back if it has been forgotten while it was cut off.

use super::{Failure, Membership, decode, encode, kind};
use crate::cluster::consensus::Consensus;
use crate::cluster::declared::Record;
use crate::cluster::forgetting;
use crate::cluster::metadata::{Change, Member, NodeId, Outcome};
use crate::config::id;
use crate::ordered::VecMap;
use crate::process::until_due;
use crate::state::cluster::announced;
use crate::state::restrictions;
use std::rc::Rc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// How often the leader looks for members to forget, and a node without a lease asks whether it is one.
const INTERVAL: Duration = Duration::from_secs(1);

/// What the leader knows of a member that is down. A new leader counts anew.
struct Absence {
    since: Instant,
    /// Why it stays, as last logged.
    reason: String,
}

impl Membership {
    /// Forgets the members that are gone, whenever this node leads.
    pub(super) async fn forget_absent(self: Rc<Self>) {
        let Some(consensus) = self.consensus() else { return };
        let mut absences = VecMap::<(NodeId, u64), Absence>::new();
        loop {
            sleep(until_due(INTERVAL)).await;
            let (map, mut earlier) = (self.map(), std::mem::take(&mut absences));
            let patience = Duration::from_secs(self.state.config.int(id::CLUSTER_FORGET_TIMEOUT) as u64);
            for member in map.members.values().filter(|member| !map.is_up(member.id)) {
                if !self.leader.borrow().has_proved() {
                    break;
                }
                let process = (member.id, member.incarnation);
                let new = || Absence { since: Instant::now(), reason: String::new() };
                let mut absence = earlier.remove(&process).unwrap_or_else(new);
                if !patience.is_zero()
                    && absence.since.elapsed() >= patience
                    && let Err(why) = self.forget(&consensus, member).await
                    && absence.reason != why.to_string()
                {
                    tracing::info!("node {} is not forgotten yet: {why}", member.name());
                    absence.reason = why.to_string();
                }
                absences.insert(process, absence);
            }
            // However a member has gone, it must return as a new one: see `forgetting::leftovers`.
            let records = Vec::from_iter(Record::of_former_members(&self.map()));
            let leads = self.leader.borrow().has_proved();
            if leads
                && !records.is_empty()
                && let Err(error) = self.propose_here(Change::Set(records)).await
            {
                tracing::debug!("a change was not made: {error}");
            }
        }
    }

    async fn forget(&self, consensus: &Consensus, member: &Member) -> Result<(), Failure> {
        let check = || forgetting::obstacle(&self.map(), &consensus.voters(), member.id).map_or(Ok(()), Err);
        check()?;
        // The map does not tell whether a primary that has restarted is still looking for the best disk.
        let (map, mut by_primary) = (self.map(), VecMap::<NodeId, Vec<u8>>::new());
        for (number, assignment) in map.numbered() {
            by_primary
                .entry(assignment.primary().ok_or("a partition has no primary")?)
                .or_default()
                .push(number);
        }
        if !self.are_served(&map, &by_primary).await {
            return Err("not all partitions are served".into());
        }
        check()?;
        if let Outcome::Refused(_) = self.propose_here(Change::Leave(member.id)).await? {
            return Err("it has just returned".into());
        }
        self.remove_settings_of(member.id).await;
        tracing::info!(
            "node {} is forgotten: it has been down for cluster-forget-timeout, and holds nothing",
            member.name()
        );
        Ok(())
    }

    /// Removes what a former member has told of itself. If it returns, it tells that again.
    async fn remove_settings_of(&self, node: NodeId) {
        let map = self.map();
        let addresses = announced::TOLD.map(|directive| (announced::setting(directive, node), None));
        let all =
            forgetting::leftovers(&map, node).chain(addresses).chain([restrictions::key(node).entry(None)]);
        let told = all.filter(|(setting, _)| map.settings.contains_key(setting)).collect();
        if let Err(error) = self.propose_here(Change::Set(told)).await {
            tracing::debug!("a change was not made: {error}");
        }
    }

    /// Answers whether the cluster has forgotten `node`. A member that is cut off itself cannot tell.
    pub(super) fn answer_forgotten(&self, node: NodeId) -> Result<Vec<u8>, Failure> {
        let consensus =
            self.consensus().filter(|_| self.state.cluster.has_lease()).ok_or("it has no lease")?;
        // A node that was admitted just as it was being forgotten may be a member that the group sends nothing.
        let is_in_group =
            consensus.voters().nodes.contains(&node) || consensus.status().borrow().learners.contains(&node);
        encode(&!(is_in_group && self.map().members.contains_key(&node)))
    }

    /// Joins again whenever the cluster has forgotten this process, which nobody tells it unasked. Never ends.
    pub(super) async fn return_when_forgotten(&self, seeds: &[String]) {
        let mut was_out = false;
        loop {
            sleep(until_due(INTERVAL)).await;
            let is_out = self.map().is_founded() && !self.state.cluster.has_lease();
            // A lease that lapses for a moment is no reason to ask.
            if !(std::mem::replace(&mut was_out, is_out) && is_out && self.is_forgotten(seeds).await) {
                continue;
            }
            match self.tell_any_member(seeds).await {
                Ok(()) => tracing::info!("the cluster had forgotten this node, which has joined again"),
                Err(why) => {
                    self.state.cluster.contact.refused(format!("it is forgotten, and not let in: {why}"))
                }
            }
        }
    }

    /// Asks the members that this node knows, and then the `seeds`, as all may have moved meanwhile.
    async fn is_forgotten(&self, seeds: &[String]) -> bool {
        let map = self.map();
        for node in map.members.keys().filter(|node| **node != self.id()) {
            if let Ok(answer) = self.ask(*node, kind::FORGOTTEN, &[]).await {
                return decode(&answer).unwrap_or(false);
            }
        }
        for seed in seeds {
            if let Ok((address, _)) = self.find(seed).await
                && let Ok(answer) = self.links.ask(&address, None, kind::FORGOTTEN, &[]).await
            {
                return decode(&answer).unwrap_or(false);
            }
        }
        false
    }
}
