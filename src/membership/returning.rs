//! Members that return with copies on their disks: asks nodes what they have, for the leader's decision whom to keep in
//! sync (`cluster/returning.rs`) and for a primary's decision which copy is the best.

use super::{Failure, Membership, decode, encode, kind};
use crate::cluster::consensus::{Consensus, ProposeError};
use crate::cluster::metadata::{Change, Member, NodeId, Outcome};
use crate::cluster::returning::{self, Has, Holdings};
use crate::persistence::spare;
use crate::process::until_due;
use crate::replication::reconciler::Inventory;
use crate::state::keyspace::partition::PartitionSet;
use crate::worker::tasks::spawn_local;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// How long a node may take to say what it has.
const INVENTORY_TIMEOUT: Duration = Duration::from_millis(1000);
/// How often the leader looks for members that have come back without their disks.
const WIPED_INTERVAL: Duration = Duration::from_millis(500);

impl Membership {
    /// What this process has.
    async fn own_inventory(&self) -> Result<Inventory, Failure> {
        // A command may hold a partition for long, and this thread renews leases.
        let (state, incarnation) = (Arc::clone(&self.state), self.me.borrow().incarnation);
        Ok(tokio::task::spawn_blocking(move || Inventory::of(&state, incarnation)).await?)
    }

    /// Answers what this process has. The question may name partitions that it is to load from its files.
    pub(super) async fn answer_inventory(self: Rc<Self>, payload: &[u8]) -> Result<Vec<u8>, Failure> {
        self.load_spares(payload.try_into().map(PartitionSet::from_bytes).unwrap_or_default());
        encode(&self.own_inventory().await?)
    }

    /// Begins to load the `wanted` partitions, unless others are being loaded: the primary asks again.
    fn load_spares(self: &Rc<Self>, wanted: PartitionSet) {
        if wanted.is_empty() || self.is_loading_spares.replace(true) {
            return;
        }
        let (this, state, cluster) = (Rc::clone(self), Arc::clone(&self.state), self.map().cluster);
        spawn_local(async move {
            let loaded = tokio::task::spawn_blocking(move || spare::load(&state, cluster, wanted)).await;
            if let Err(why) = loaded.unwrap_or_else(|panic| Err(panic.to_string())) {
                tracing::error!("{why}");
            }
            this.with_reconciler(move |reconciler, state| reconciler.note_loaded(state, wanted)).await;
            this.is_loading_spares.set(false);
        });
    }

    /// What the process at the address of `member` has.
    pub(super) async fn inventory(&self, member: &Member) -> Result<Inventory, Failure> {
        self.inventory_wanting(member, PartitionSet::default()).await
    }

    /// The same, while another node is asked to load the `wanted` partitions.
    async fn inventory_wanting(&self, member: &Member, wanted: PartitionSet) -> Result<Inventory, Failure> {
        if member.id == self.id() {
            return self.own_inventory().await;
        }
        let address = member.cluster_address();
        let asked = async {
            decode(&self.links.ask(&address, Some(member.id), kind::INVENTORY, &wanted.to_bytes()).await?)
        };
        timeout(self.state.cluster.stretched(INVENTORY_TIMEOUT), asked)
            .await
            .map_err(|_| "no answer in time")?
    }

    /// Asks `node` what it has, for the reconciler.
    pub(super) async fn ask_inventory(self: Rc<Self>, node: NodeId) {
        let wanted = self.with_reconciler(move |reconciler, _| reconciler.wanted_of(node)).await;
        if node == self.id() {
            self.load_spares(wanted);
        }
        let map = self.map();
        let (told, refuses) = match map.members.get(&node) {
            Some(member) => (self.inventory_wanting(member, wanted).await.ok(), self.links.refuses(member)),
            None => (None, true),
        };
        self.with_reconciler(move |reconciler, state| {
            reconciler.told_inventory(node, told, refuses, state.cluster.now_ns());
        })
        .await;
    }

    /// As the leader, looks for members that are back without their `dir` and do not join, as the first node has no `join`.
    pub(super) async fn find_wiped(self: Rc<Self>) {
        loop {
            sleep(until_due(WIPED_INTERVAL)).await;
            let map = self.map();
            let is_suspect = |member: &&Member| {
                self.leader.borrow().has_proved()
                    && !map.is_up(member.id)
                    && self.links.has_found_other(member)
                    && returning::without_disk(&map, member.id).is_some()
            };
            for member in map.members.values().filter(is_suspect) {
                let link = self.connect_as_stranger(&member.cluster_address()).await;
                if link.is_ok_and(|link| link.peer().cluster == 0)
                    && let Err(error) = self.give_up_disk(member).await
                {
                    tracing::debug!("a change was not made: {error}");
                }
            }
        }
    }

    /// Ends the wait for the disk of `member`, at whose address a new node runs.
    async fn give_up_disk(&self, member: &Member) -> Result<(), Failure> {
        if let Some(change) = returning::without_disk(&self.map(), member.id) {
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
