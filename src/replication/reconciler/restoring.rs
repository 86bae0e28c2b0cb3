//! Restoring: a primary without a live copy finds the best one before anything is served.
//!
//! It asks all members what they have. A live copy of an in-sync node beats all that are on disk. Of those, the one with
//! the latest entry wins, whether it is in a log or a snapshot, and wherever the partition has moved since. The primary
//! hands over to a better copy. Otherwise it waits for the members that may have one, and then goes through a usual
//! promotion, which makes the copies equal.
//!
//! So a node keeps all copies that it has loaded, at least until their primaries have a live one (`keeping.rs`). A copy that has fallen
//! behind in memory competes like a snapshot.

use super::Reconciler;
use super::inventory::{Copy, Inventory};
use crate::cluster::homes::Homes;
use crate::cluster::metadata::{Assignment, Change, Metadata, NodeId};
use crate::cluster::{disks, logged, returning};
use crate::config::cache::POLICIES;
use crate::config::id;
use crate::ordered::{VecMap, VecSet};
use crate::state::State;
use crate::state::keyspace::lazyfree::Garbage;
use crate::state::keyspace::partition::{Partition, PartitionSet, UNFILED};
use crate::state::replication::recent::EntryId;
use crate::state::replication::restored::Source;
use crate::state::replication::{Replication, effect};
use crate::store::hasher::hash;
use crate::store::table::Keyed;

/// How often a node that is up is asked for its inventory, in ns.
const ASK_INTERVAL_NS: u64 = 20_000_000;
/// How often a node that is down is asked for its inventory, in ns.
const ASK_MISSING_INTERVAL_NS: u64 = 500_000_000;
/// How often the missing nodes are logged, in ns.
const LOG_INTERVAL_NS: u64 = 10_000_000_000;

/// The partitions that this node restores, and what it knows of other nodes.
#[derive(Default)]
pub(super) struct Restoring {
    /// The partitions being restored, each with the time when that began.
    pub(super) partitions: VecMap<u8, u64>,
    /// The latest answer of each node.
    inventories: VecMap<NodeId, Inventory>,
    /// When the last request to each node ended; `None` while one is in flight.
    asked: VecMap<NodeId, Option<u64>>,
    to_ask: Vec<NodeId>,
    /// The homes of the partitions. A home may have kept an outdated copy in memory.
    homes: Homes,
    /// How long a partition of which no copy has been found waits for a home that does not answer.
    home_patience_ns: u64,
    /// See [`State::absence_timeout_s`].
    absence_timeout_s: u64,
    /// The partitions whose copies here have been out of sync since they were loaded.
    pub(super) out_of_sync: PartitionSet,
    /// Nodes that refuse connections.
    refusing: VecSet<NodeId>,
    logged_ns: Option<u64>,
}

/// What to do about a partition.
enum Remedy {
    /// Wait for these nodes.
    Wait(Vec<NodeId>),
    /// Hand over to a better copy, or drop the replicas that did not come back.
    Propose(Vec<Change>),
    /// Use this node's copy, as there is no better one.
    Serve,
}

impl Restoring {
    /// Whether partition `number` is being restored.
    pub(super) fn has(&self, number: u8) -> bool {
        self.partitions.contains_key(&number)
    }

    /// What `node` has of partition `number`. `None` until its current process has answered under `epoch`.
    fn copy(&self, map: &Metadata, node: NodeId, number: u8, epoch: u64) -> Option<Copy> {
        if !map.serves(node) {
            return None;
        }
        let inventory = self.inventories.get(&node)?;
        let (known_epoch, copy) = *inventory.copies.get(usize::from(number))?;
        (map.members[&node].incarnation == inventory.incarnation && known_epoch == epoch).then_some(copy)
    }

    /// How much longer `node` is waited for by a partition that began to wait at `since_ns`.
    fn left_ns(&self, map: &Metadata, node: NodeId, since_ns: u64, now_ns: u64) -> u64 {
        returning::patience_for_ns(map, node, self.refusing.contains(&node), self.absence_timeout_s)
            .saturating_sub(now_ns - since_ns)
    }

    /// Decides what to do next about partition `number`, from the inventories so far.
    fn step(&self, map: &Metadata, me: NodeId, number: u8, replication: &Replication, now_ns: u64) -> Remedy {
        let assignment = &map.partitions[usize::from(number)];
        let epoch = assignment.epoch;
        let replicas = assignment.replicas();
        let local_last = Copy::of(replication).last();
        let since_ns = self.partitions[&number];
        let copy = |node: &NodeId| self.copy(map, *node, number, epoch);
        // The latest copy from disk among `nodes`, if it is later than this node's.
        let best = |nodes: &[NodeId]| {
            let on_disk = nodes.iter().filter_map(|node| Some((copy(node)?.last()?, *node)));
            on_disk.max().filter(|(last, _)| Some(*last) > local_last)
        };
        // An in-sync replica with a better copy takes over at once.
        if let Some(live) = replicas.iter().find(|node| copy(node) == Some(Copy::Live)) {
            let mut changes = hand_over(number, assignment, *live);
            changes.push(Change::DropCopy { partition: number, epoch: epoch + 1, node: me });
            return Remedy::Propose(changes);
        }
        if let Some((_, better)) = best(replicas) {
            return Remedy::Propose(hand_over(number, assignment, better));
        }
        // Copies are ranked by their last entries, so new ones must come after those of a lost history of the metadata.
        if let Some(last) = local_last.filter(|last| last.epoch >= epoch) {
            return Remedy::Propose(vec![Change::RaiseEpoch { partition: number, epoch, above: last.epoch }]);
        }
        // Otherwise wait for every member that may have a better copy than the best one found so far.
        let others = map.members.values().filter(|other| other.id != me && !other.witness);
        let others: Vec<NodeId> = others.map(|other| other.id).collect();
        let elsewhere = best(&others);
        let found = elsewhere.map(|(last, _)| last).or(local_last);
        // The log of a node that is not in sync is usually older than ours. It matters only if no copy was found, or if our own
        // disk had failed, so that our log lacks entries that we had in memory. Snapshots may have been saved before a move.
        let may_have_better = |node: &NodeId| {
            let has_snapshots = !logged::has_log(map, *node) && !disks::is_failing(map, *node);
            let is_doubtful = found.is_none() || disks::is_failing(map, me) || has_snapshots;
            replicas.contains(node)
                || is_doubtful
                    && epoch != assignment.empty_since
                    && returning::disk_timeout_s(map, *node).is_some()
        };
        let may_keep_copy = |node: &NodeId| {
            found.is_none()
                && epoch != assignment.empty_since
                && self.homes.get(number).contains(node)
                && now_ns - since_ns < self.home_patience_ns
        };
        let is_awaited = |node: &NodeId| {
            let has_time = self.left_ns(map, *node, since_ns, now_ns) > 0;
            copy(node).is_none()
                && (map.serves(*node) || may_keep_copy(node) || has_time && may_have_better(node))
        };
        let awaited: Vec<NodeId> = others.iter().copied().filter(is_awaited).collect();
        if !awaited.is_empty() {
            return Remedy::Wait(awaited);
        }
        // The wait is over. Drop the replicas that have not answered, and then use the best copy.
        let lost = replicas.iter().filter(|node| copy(node).is_none());
        let drops: Vec<_> =
            lost.map(|node| Change::DropCopy { partition: number, epoch, node: *node }).collect();
        if !drops.is_empty() {
            return Remedy::Propose(drops);
        }
        let Some((_, node)) = elsewhere else { return Remedy::Serve };
        let mut changes = returning::count_in_sync(number, assignment, me, node);
        changes.extend(hand_over(number, assignment, node));
        Remedy::Propose(changes)
    }

    /// Whether this node's log of partition `number` may lack acknowledged writes. It is then the best copy only because
    /// the in-sync nodes have been given up, or have come back without their disks. The log ends in epoch `made_in`.
    fn is_log_behind(&self, map: &Metadata, number: u8, made_in: u64) -> bool {
        let assignment = &map.partitions[usize::from(number)];
        let has_copy =
            |node: &NodeId| self.copy(map, *node, number, assignment.epoch).and_then(Copy::last).is_some();
        made_in < assignment.empty_since
            || self.out_of_sync.contains(number) && !assignment.replicas().iter().any(has_copy)
    }

    /// Queues a request for the inventory of `node`, unless one is in flight or has just ended.
    fn ask(&mut self, node: NodeId, is_urgent: bool, now_ns: u64) {
        let interval_ns = if is_urgent { ASK_INTERVAL_NS } else { ASK_MISSING_INTERVAL_NS };
        let is_due = match self.asked.get(&node) {
            None => true,
            Some(None) => false,
            Some(Some(ended_ns)) => now_ns - ended_ns >= interval_ns,
        };
        if is_due {
            self.asked.insert(node, None);
            self.to_ask.push(node);
        }
    }

    /// Whether the primary of partition `number` is known to have a live copy, so that it will not need a kept one.
    /// If that is not known, the primary is asked for its inventory.
    pub(super) fn is_live(&mut self, map: &Metadata, number: u8, now_ns: u64) -> bool {
        let assignment = &map.partitions[usize::from(number)];
        let Some(primary) = assignment.primary().filter(|node| map.serves(*node)) else { return false };
        let is_live = self.copy(map, primary, number, assignment.epoch) == Some(Copy::Live);
        if !is_live {
            self.ask(primary, true, now_ns);
        }
        is_live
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

    /// Records the `inventory` of `node`, which is `None` if it did not answer, and whether it `refuses` connections.
    pub fn told_inventory(&mut self, node: NodeId, inventory: Option<Inventory>, refuses: bool, now_ns: u64) {
        let restoring = &mut self.restoring;
        restoring.asked.insert(node, Some(now_ns));
        if let Some(inventory) = inventory {
            restoring.inventories.insert(node, inventory);
        }
        if refuses {
            restoring.refusing.insert(node);
        } else {
            restoring.refusing.remove(&node);
        }
    }

    /// Takes the next step for each partition that is being restored; returns the change that this needs.
    pub(super) fn restore(&mut self, state: &State, map: &Metadata, now_ns: u64) -> Option<Change> {
        // The node must have learned the cluster's sharding first, because that cannot change once keys are served.
        if self.restoring.partitions.is_empty() || state.cluster.is_learning() {
            state.cluster.missing_disks.lock().clear();
            return None;
        }
        let mut changes = Vec::new();
        // For each awaited node: how many partitions wait for it, and the shortest time left.
        let mut awaited = VecMap::<NodeId, (usize, u64)>::new();
        self.restoring.homes = Homes::of(map);
        self.restoring.absence_timeout_s = state.absence_timeout_s();
        self.restoring.home_patience_ns = state.config.int(id::CLUSTER_REBUILD_DELAY) as u64 * 1_000_000_000;
        let mut begun_empty = 0;
        for (number, since_ns) in self.restoring.partitions.clone() {
            let mut partition = state.keyspace.enter(number);
            let Some(replication) = &partition.replication else { continue };
            match self.restoring.step(map, self.me, number, replication, now_ns) {
                Remedy::Wait(nodes) => {
                    for node in nodes {
                        let is_only_home = returning::disk_timeout_s(map, node).is_none()
                            && !map.partitions[usize::from(number)].involves(node);
                        let left_ns = if is_only_home {
                            self.restoring.home_patience_ns.saturating_sub(now_ns - since_ns)
                        } else {
                            self.restoring.left_ns(map, node, since_ns, now_ns)
                        };
                        let (count, least_ns) = awaited.entry(node).or_insert((0, left_ns));
                        *count += 1;
                        *least_ns = left_ns.min(*least_ns);
                    }
                }
                Remedy::Propose(more) => changes.extend(more),
                Remedy::Serve => {
                    begun_empty += usize::from(!replication.is_whole);
                    self.confirm(state, &mut partition, number, map, now_ns);
                }
            }
        }
        for node in awaited.keys() {
            self.restoring.ask(*node, map.is_up(*node), now_ns);
        }
        awaited.retain(|node, _| !map.is_up(*node));
        if begun_empty > 0 {
            tracing::warn!(
                "{begun_empty} partitions begin again, empty: no node has them in memory or in a file"
            );
        }
        self.report_missing(state, map, &awaited, now_ns);
        (!changes.is_empty()).then_some(Change::Several(changes))
    }

    /// Says in the log and in CLUSTER STATUS which nodes are missing: for how many partitions, and for how long yet.
    fn report_missing(
        &mut self,
        state: &State,
        map: &Metadata,
        missing: &VecMap<NodeId, (usize, u64)>,
        now_ns: u64,
    ) {
        let line = |(node, (count, left_ns)): (&NodeId, &(usize, u64))| {
            format!(
                "{count} partitions wait for node {}, which may have a fresher copy, {}. Start it. Only if its \
                 disk is lost, go on without that copy: CLUSTER FORGET {node:016x} FORCE",
                map.name(*node),
                returning::describe_wait(*left_ns)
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

    /// Accepts this node's copy as the partition's contents, and begins its promotion.
    fn confirm(&mut self, state: &State, partition: &mut Partition, number: u8, map: &Metadata, now_ns: u64) {
        self.restoring.partitions.remove(&number);
        let Some(mut replication) = partition.replication.take() else { return };
        let is_from_snapshot =
            replication.restored.is_some_and(|restored| restored.source == Source::Snapshot);
        let is_log_behind =
            !is_from_snapshot && self.restoring.is_log_behind(map, number, replication.made_in);
        let behind_since_ns = replication.restored.and_then(|restored| restored.behind_since_ns);
        let (unsharded, version) = (state.keyspace.unsharded(), state.keyspace.regions_version());
        let filed_by = replication.restored.take().map_or(unsharded, |restored| restored.sharding);
        if !replication.is_whole {
            state.cluster.note_begun_empty(map.version);
            replication.begin_empty(number, now_ns);
        } else if is_log_behind || behind_since_ns.is_some() {
            let how = behind_since_ns.map_or_else(
                || "is from before this node's restart".into(),
                |since_ns| format!("fell behind about {:.0} s ago", (now_ns - since_ns) as f64 / 1e9),
            );
            let EntryId { epoch, sequence } = replication.last_entry();
            tracing::warn!(
                "partition {number} has lost all copies in sync, and goes on from one that {how}. Any writes after \
                 entry {sequence} of epoch {epoch} are lost"
            );
            state.cluster.note_begun_empty(map.version);
            prepare_outdated_copy(state, partition, &mut replication, number, now_ns);
        }
        // The sharding has changed since the file was written. With regions, keys may now belong to other partitions.
        if filed_by != unsharded && version != 0 {
            partition.file_under(UNFILED);
            partition.write_filing(replication.effects());
            replication.commit(number);
        }
        // Without regions, only an empty database can change its sharding. So the file's keys have been deleted since.
        if version == 0 {
            for db in filed_by.differences(unsharded, state.keyspace.databases()) {
                state.lazyfree.add(Garbage::Tables(vec![std::mem::take(&mut partition.dbs[db])]));
                replication.note_cleared(number, db);
            }
        }
        if is_from_snapshot || is_log_behind {
            partition.suspect_keys(state, replication.effects());
            replication.commit(number);
        }
        self.begin_promotion(
            &mut replication,
            number,
            &map.partitions[usize::from(number)],
            VecSet::new(),
            now_ns,
        );
        partition.replication = Some(replication);
        if self.restoring.partitions.is_empty() && state.keeps_data() {
            tracing::info!("the partitions that this node leads are restored from disk");
        }
    }
}

/// Prepares the copy of partition `number`, which is known to lack acknowledged writes, for being served.
fn prepare_outdated_copy(
    state: &State,
    partition: &mut Partition,
    replication: &mut Replication,
    number: u8,
    now_ns: u64,
) {
    replication.completions.restart(now_ns);
    replication.completions.count_from(replication.since);
    partition.withhold_pending_writes();
    // The clients of a cache expect misses, but not outdated values. So drop every key that could have been evicted.
    for db in 0..state.keyspace.databases() {
        let policy = POLICIES[state.caches.policy(&state.config, db)];
        if policy.starts_with("allkeys") && !partition.dbs[db].holds_nothing() {
            state.lazyfree.add(Garbage::Tables(vec![partition.dbs.take(db)]));
            replication.note_cleared(number, db);
        } else if policy.starts_with("volatile") {
            let volatile = partition.dbs[db].iter().filter(|entry| entry.expires_at().is_some());
            for key in Vec::from_iter(volatile.map(|entry| entry.key().to_vec())) {
                partition.dbs[db].remove(hash(&key), &key);
                replication.remember(db, &key);
                effect::write_remove(replication.effects(), db, &key);
            }
            replication.commit(number);
        }
    }
}
