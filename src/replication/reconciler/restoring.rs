//! Restoring: a primary whose copy comes from disk finds the best copy before anything is served.
//!
//! It asks the in-sync replicas what they have. A live copy beats all that are on disk; of those, the one with the latest
//! entry wins. The primary hands over to a better copy as soon as it knows of one. Otherwise it waits until all replicas
//! have answered or are given up, and then goes through a usual promotion, which makes the copies equal.
//!
//! If no in-sync node has a copy and the primary keeps snapshots, the partition has moved since they were taken. Then it
//! waits for all members, and the copies of joining nodes count (`cluster/returning.rs`).

use super::Reconciler;
use crate::cluster::metadata::{Assignment, Change, Metadata, NodeId};
use crate::cluster::returning::{self, Has};
use crate::config::id;
use crate::state::State;
use crate::state::keyspace::lazyfree::Garbage;
use crate::state::keyspace::partition::Partition;
use crate::state::log::item::Item;
use crate::state::replication::recent::EntryId;
use crate::state::replication::restored::Source;
use crate::state::replication::{Replication, Role};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// How often a node is asked, and how often the log says who is missing, in ns.
const ASK_INTERVAL_NS: u64 = 20_000_000;
const ASK_MISSING_INTERVAL_NS: u64 = 500_000_000;
const LOG_INTERVAL_NS: u64 = 10_000_000_000;

/// What a process has of all partitions.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Inventory {
    /// The process.
    pub incarnation: u64,
    /// For each partition, the epoch that it knows and its copy.
    copies: Vec<(u64, Copy)>,
}

/// What a process has of one partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Copy {
    Nothing,
    Disk(EntryId, Source),
    Live,
}

impl Copy {
    fn of(own: &Replication) -> Copy {
        match own.restored {
            Some(restored) if own.is_whole => Copy::Disk(own.last_entry(), restored.source),
            // During a full sync it has a copy to fall back on, or is not in sync.
            None if own.role != Role::None => Copy::Live,
            _ => Copy::Nothing,
        }
    }

    fn last(self) -> Option<EntryId> {
        if let Copy::Disk(last, _) = self { Some(last) } else { None }
    }
}

impl Inventory {
    /// That of this node, whose process is `incarnation`. The caller must not hold a partition.
    pub fn of(state: &State, incarnation: u64) -> Inventory {
        let copy = |number| match state.keyspace.enter_unless_scripted(number) {
            Some(partition) => {
                partition.replication.as_deref().map_or((0, Copy::Nothing), |own| (own.epoch, Copy::of(own)))
            }
            // Only live copies are used, but the epoch is unknown.
            None => (0, Copy::Live),
        };
        Inventory { incarnation, copies: (0..=u8::MAX).map(copy).collect() }
    }

    /// That of a process of a version without disks: whatever `map` gives it is live.
    pub(crate) fn of_released(map: &Metadata, incarnation: u64) -> Inventory {
        Inventory { incarnation, copies: map.partitions.iter().map(|a| (a.epoch, Copy::Live)).collect() }
    }

    /// What it has of each partition.
    pub fn has(&self) -> Vec<Has> {
        let has = |(_, copy): &(u64, Copy)| match copy {
            Copy::Nothing => Has::Nothing,
            Copy::Disk(_, Source::Log) => Has::Logged,
            Copy::Disk(_, Source::Snapshot) => Has::Saved,
            Copy::Live => Has::Live,
        };
        self.copies.iter().map(has).collect()
    }
}

/// The partitions that this node restores, and what it knows of other nodes.
#[derive(Default)]
pub(super) struct Restoring {
    /// Each with the time when it began.
    pub(super) partitions: BTreeMap<u8, u64>,
    told: BTreeMap<NodeId, Inventory>,
    /// When each node was last asked; `None` while the answer is due.
    asked: BTreeMap<NodeId, Option<u64>>,
    to_ask: Vec<NodeId>,
    /// Nodes whose processes are known to have ended.
    ended: BTreeSet<NodeId>,
    logged_ns: Option<u64>,
}

/// What to do about a partition.
enum Step {
    Wait(Vec<NodeId>),
    Propose(Vec<Change>),
    Serve,
}

impl Restoring {
    /// Whether partition `number` is being restored.
    pub(super) fn has(&self, number: u8) -> bool {
        self.partitions.contains_key(&number)
    }

    /// The copy of `node`, once its present process has taken its role under `epoch`.
    fn copy(&self, map: &Metadata, node: NodeId, number: u8, epoch: u64) -> Option<Copy> {
        let told = self.told.get(&node).filter(|_| map.serves(node))?;
        let (known, copy) = *told.copies.get(usize::from(number))?;
        (map.members[&node].incarnation == told.incarnation && known == epoch).then_some(copy)
    }

    /// How much longer `node` is waited for by a partition that began to wait at `since_ns`.
    fn left_ns(&self, map: &Metadata, node: NodeId, since_ns: u64, now_ns: u64) -> u64 {
        returning::patience_for_ns(map, node, self.ended.contains(&node)).saturating_sub(now_ns - since_ns)
    }

    fn step(&self, map: &Metadata, me: NodeId, number: u8, own: &Replication, now_ns: u64) -> Step {
        let (assignment, mine) = (&map.partitions[usize::from(number)], Copy::of(own).last());
        let (epoch, since_ns) = (assignment.epoch, self.partitions[&number]);
        let copy = |node: &NodeId| self.copy(map, *node, number, epoch);
        let best = |nodes: &[NodeId]| {
            let on_disk = nodes.iter().filter_map(|node| Some((copy(node)?.last()?, *node)));
            on_disk.max().filter(|(last, _)| Some(*last) > mine).map(|(_, node)| node)
        };
        let replicas = assignment.replicas();
        if let Some(live) = replicas.iter().find(|node| copy(node) == Some(Copy::Live)) {
            let mut changes = hand_over(number, assignment, *live);
            changes.push(Change::DropCopy { partition: number, epoch: epoch + 1, node: me });
            return Step::Propose(changes);
        }
        if let Some(better) = best(replicas) {
            return Step::Propose(hand_over(number, assignment, better));
        }
        let is_awaited = |node: &NodeId| {
            copy(node).is_none() && (map.serves(*node) || self.left_ns(map, *node, since_ns, now_ns) > 0)
        };
        let has_moved = mine.is_none() && own.restored.is_some_and(|own| own.source == Source::Snapshot);
        let others =
            map.members.values().filter(|other| other.id != me && !other.witness).map(|other| other.id);
        let awaited: Vec<NodeId> =
            others.filter(|node| has_moved || replicas.contains(node)).filter(is_awaited).collect();
        if !awaited.is_empty() {
            return Step::Wait(awaited);
        }
        let lost = replicas.iter().filter(|node| copy(node).is_none());
        let drops: Vec<_> =
            lost.map(|node| Change::DropCopy { partition: number, epoch, node: *node }).collect();
        if !drops.is_empty() {
            return Step::Propose(drops);
        }
        let Some(earlier) = best(&assignment.joining).filter(|_| has_moved) else { return Step::Serve };
        let mut changes =
            vec![Change::InSync { primary: me, caught_up: vec![(number, assignment.period(), earlier)] }];
        changes.extend(hand_over(number, assignment, earlier));
        Step::Propose(changes)
    }
}

/// The changes that make `to` the primary of a partition that has not been served in its epoch.
fn hand_over(partition: u8, assignment: &Assignment, to: NodeId) -> Vec<Change> {
    vec![
        Change::HandOver { partition, epoch: assignment.epoch, to: Some(to) },
        Change::HandedOver { partition, period: assignment.period(), to },
    ]
}

impl Reconciler {
    /// The nodes to ask for their [`Inventory`]. The answers go to [`Reconciler::told_inventory`].
    pub fn inventories_to_ask(&mut self) -> Vec<NodeId> {
        std::mem::take(&mut self.restoring.to_ask)
    }

    /// Takes the answer of `node`, or notes that there is none, and whether its process `has_ended`.
    pub fn told_inventory(&mut self, node: NodeId, told: Option<Inventory>, has_ended: bool, now_ns: u64) {
        let this = &mut self.restoring;
        this.asked.insert(node, Some(now_ns));
        this.told.extend(told.map(|told| (node, told)));
        if has_ended {
            this.ended.insert(node);
        } else {
            this.ended.remove(&node);
        }
    }

    /// Takes the next step for each partition that is being restored; returns the change that this needs.
    pub(super) fn restore(&mut self, state: &State, map: &Metadata, now_ns: u64) -> Option<Change> {
        // Keys are found by the cluster's sharding, which cannot change once they are served.
        if self.restoring.partitions.is_empty() || state.cluster.is_learning() {
            state.cluster.missing_disks.lock().clear();
            return None;
        }
        let (mut changes, mut awaited) = (Vec::new(), BTreeMap::<NodeId, (usize, u64)>::new());
        for (number, since_ns) in self.restoring.partitions.clone() {
            let mut partition = state.keyspace.enter(number);
            let Some(own) = &partition.replication else { continue };
            match self.restoring.step(map, self.me, number, own, now_ns) {
                Step::Wait(nodes) => {
                    for node in nodes {
                        let left_ns = self.restoring.left_ns(map, node, since_ns, now_ns);
                        let (count, least_ns) = awaited.entry(node).or_insert((0, left_ns));
                        (*count, *least_ns) = (*count + 1, left_ns.min(*least_ns));
                    }
                }
                Step::Propose(more) => changes.extend(more),
                Step::Serve => self.confirm(state, &mut partition, number, map, now_ns),
            }
        }
        for node in awaited.keys() {
            let interval_ns = if map.is_up(*node) { ASK_INTERVAL_NS } else { ASK_MISSING_INTERVAL_NS };
            let asked = self.restoring.asked.get(node);
            if asked.is_none_or(|at_ns| at_ns.is_some_and(|at_ns| now_ns - at_ns >= interval_ns)) {
                self.restoring.asked.insert(*node, None);
                self.restoring.to_ask.push(*node);
            }
        }
        awaited.retain(|node, _| !map.is_up(*node));
        self.tell_missing(state, map, &awaited, now_ns);
        (!changes.is_empty()).then_some(Change::Several(changes))
    }

    /// Says in the log and in CLUSTER STATUS which nodes are missing: for how many partitions, and for how long yet.
    fn tell_missing(
        &mut self,
        state: &State,
        map: &Metadata,
        missing: &BTreeMap<NodeId, (usize, u64)>,
        now_ns: u64,
    ) {
        let line = |(node, (count, left_ns)): (&NodeId, &(usize, u64))| {
            format!(
                "{count} partitions wait for node {}, which may have a fresher copy, for another {} s. To go on without \
                 it: CLUSTER FORGET {node:016x} FORCE",
                map.name(*node),
                left_ns.div_ceil(1_000_000_000)
            )
        };
        let lines: Vec<String> = missing.iter().map(line).collect();
        let logged_ns = &mut self.restoring.logged_ns;
        if !lines.is_empty() && logged_ns.is_none_or(|at_ns| now_ns - at_ns >= LOG_INTERVAL_NS) {
            *logged_ns = Some(now_ns);
            lines.iter().for_each(|line| tracing::warn!("{line}"));
        }
        *state.cluster.missing_disks.lock() = lines;
    }

    /// Makes this node's copy the partition, and begins its promotion.
    fn confirm(&mut self, state: &State, partition: &mut Partition, number: u8, map: &Metadata, now_ns: u64) {
        self.restoring.partitions.remove(&number);
        let Some(mut own) = partition.replication.take() else { return };
        let filed_by = own.restored.take().map_or(state.keyspace.sharding(), |restored| restored.sharding);
        if !own.is_whole {
            tracing::debug!("partition {number} begins anew: no disk has it");
            own.begin_anew(number, now_ns);
        }
        // A database was empty when its sharding changed, so these keys were removed after the file was written.
        for db in filed_by.differences(state.keyspace.sharding(), state.keyspace.databases()) {
            state.lazyfree.add(Garbage::Tables(vec![std::mem::take(&mut partition.dbs[db])]));
            own.note_cleared(number, db);
        }
        self.begin_rise(&mut own, number, &map.partitions[usize::from(number)], BTreeSet::new(), now_ns);
        partition.replication = Some(own);
        if self.restoring.partitions.is_empty() {
            tracing::info!("the partitions that this node leads are restored from disk");
        }
    }

    /// The change that tells the cluster whether this node keeps its data on disk, if the map says otherwise.
    pub(super) fn tell_disk(&self, state: &State, map: &Metadata) -> Option<Change> {
        let timeout_s = state.keeps_data().then(|| state.config.int(id::CLUSTER_DISK_TIMEOUT) as u64);
        let is_new = map.serves(self.me) && returning::disk_timeout_s(map, self.me) != timeout_s;
        is_new.then(|| Change::Set(vec![returning::disk_setting(self.me, timeout_s)]))
    }
}

/// Gives up a copy from disk that is older than the partition's last empty beginning.
pub(super) fn drop_if_void(state: &State, partition: &mut Partition, number: u8, assignment: &Assignment) {
    if let Some(own) = &mut partition.replication
        && own.restored.is_some()
        && own.is_whole
        && own.made_in < assignment.empty_since
    {
        own.is_whole = false;
        own.log(Item::Drop(number));
        partition.empty(&state.lazyfree);
    }
}
