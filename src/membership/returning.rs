//! Members that return with copies on their disks: asks nodes what they have, for the leader's decision whom to keep in
//! sync (`cluster/returning.rs`) and for a primary's decision which copy is the best.

use super::{Failure, Membership, decode, encode, kind};
use crate::cluster::consensus::{Consensus, ProposeError};
use crate::cluster::metadata::{Change, Member, NodeId, Outcome};
use crate::cluster::returning::{self, Has, Holdings};
use crate::replication::reconciler::Inventory;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

/// How long a node may take to say what it has.
const INVENTORY_TIMEOUT: Duration = Duration::from_millis(1000);

impl Membership {
    /// What this process has.
    async fn own_inventory(&self) -> Result<Inventory, Failure> {
        // A command may hold a partition for long, and this thread renews leases.
        let (state, incarnation) = (Arc::clone(&self.state), self.me.borrow().incarnation);
        Ok(tokio::task::spawn_blocking(move || Inventory::of(&state, incarnation)).await?)
    }

    /// Answers what this process has.
    pub(super) async fn answer_inventory(&self) -> Result<Vec<u8>, Failure> {
        encode(&self.own_inventory().await?)
    }

    /// What the process at the address of `member` has.
    pub(super) async fn inventory(&self, member: &Member) -> Result<Inventory, Failure> {
        if member.id == self.id() {
            return self.own_inventory().await;
        }
        let address = member.cluster_address();
        let asked = async { decode(&self.links.ask(&address, Some(member.id), kind::INVENTORY, &[]).await?) };
        timeout(self.state.cluster.stretched(INVENTORY_TIMEOUT), asked)
            .await
            .map_err(|_| "no answer in time")?
    }

    /// Asks `node` what it has, for the reconciler.
    pub(super) async fn ask_inventory(self: Rc<Self>, node: NodeId) {
        let map = self.map();
        let (told, refuses) = match map.members.get(&node) {
            Some(member) => (self.inventory(member).await.ok(), self.links.refuses(member)),
            None => (None, true),
        };
        self.with_reconciler(move |reconciler, state| {
            reconciler.told_inventory(node, told, refuses, state.cluster.now_ns());
        })
        .await;
    }

    /// Ends the wait for the disk of `member`, at whose address a new node runs, unless that is for the operator to do.
    pub(super) async fn give_up_disk(&self, member: &Member) -> Result<(), Failure> {
        let _alone = self.wiped.giving_up.lock().await;
        let map = self.map();
        let timeouts_s = [Some(self.state.absence_timeout_s()), returning::disk_timeout_s(&map, member.id)];
        if timeouts_s.contains(&Some(returning::NO_TIMEOUT_S)) && returning::has_last_disk(&map, member.id) {
            return Ok(());
        }
        if let Some(change) = returning::without_disk(&map, member.id) {
            self.propose_here(change).await?;
            tracing::warn!(
                "node {} is not waited for: a node without its dir has its address",
                member.name()
            );
        }
        Ok(())
    }

    /// Proposes to admit `member`. Fails if it is too early to tell which of the copies on its disk are needed; the member
    /// asks again.
    pub(super) async fn propose_admission(
        &self,
        consensus: &Consensus,
        member: &Member,
        replaces: u64,
    ) -> Result<Result<Outcome, ProposeError>, Failure> {
        let plain = Change::Admit { member: member.clone(), replaces };
        let leader = consensus.status().borrow().leader;
        if leader != Some(self.id()) {
            return Ok(Err(ProposeError::NotLeader { leader }));
        }
        let map = self.map();
        if !map.members.contains_key(&member.id) {
            let former =
                map.members.values().filter(|other| other.cluster_address() == member.cluster_address());
            for other in former {
                self.give_up_disk(other).await?;
            }
        }
        let is_new_process =
            self.map().members.get(&member.id).is_some_and(|known| known.incarnation != member.incarnation);
        let has = if is_new_process { self.inventory(member).await?.has() } else { Vec::new() };
        if !has.iter().any(|has| matches!(has, Has::Logged | Has::Saved)) {
            let _proposing = self.proposing.read().await;
            return Ok(consensus.propose(plain).await);
        }
        if !self.leader.borrow().has_proved() {
            return Err("the leader has just been elected".into());
        }
        let (map, mut told) = (self.map(), Vec::new());
        for node in returning::sharers(&map, member.id, &has) {
            told.extend(self.inventory(&map.members[&node]).await.ok().map(|inventory| (node, inventory)));
        }
        let _alone = self.proposing.write().await;
        let (now, mut others) = (self.map(), Holdings::new());
        for node in returning::sharers(&now, member.id, &has) {
            let is_same =
                map.members.get(&node).map(|then| then.incarnation) == Some(now.members[&node].incarnation);
            match told.iter().find(|(other, _)| *other == node && is_same) {
                Some((_, inventory)) if inventory.incarnation == now.members[&node].incarnation => {
                    others.insert(node, inventory.has());
                }
                // Its known process has ended.
                Some(_) => {}
                None => {
                    return Err(format!("it is not known yet whether node {} runs", now.name(node)).into());
                }
            }
        }
        Ok(consensus.propose(returning::admission(&now, member.clone(), replaces, &has, &others)).await)
    }
}
