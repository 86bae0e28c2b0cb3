//! The metadata with which the survivors of a lost majority go on: see `membership/recovering.rs`.
//!
//! All other members are *expelled*. Their files still name them as members and voters, and several of them may even be a
//! majority again. So a setting with a name that no directive has lists them, and the cluster turns them away.

use super::key::Key;
use super::metadata::{Assignment, Change, Metadata, NodeId};
use serde::{Deserialize, Serialize};
use shoal_base::ordered::{VecMap, VecSet};

/// The refusal of every request of an expelled node. It is compared, so it must stay as it is.
pub const EXPELLED: &str = "the cluster has gone on without this node, by CLUSTER RECOVER";

/// A survivor's complete copy of a partition. A better one is greater.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Holding {
    /// The epoch and the number of its last entry.
    pub last: (u64, u64),
    /// The last epoch in which it is known to have counted.
    pub epoch: u64,
}

/// What each survivor has of each partition.
pub(crate) type Survivors = VecMap<NodeId, Vec<Option<Holding>>>;

/// How many partitions a recovery has harmed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Losses {
    /// No survivor has them, so they begin anew.
    pub empty: usize,
    /// They go on from a copy that was not in sync, in memory or in a snapshot.
    pub stale: usize,
}

fn expelled(map: &Metadata) -> VecSet<NodeId> {
    map.decoded(Key::ExpelledNodes).unwrap_or_default()
}

/// Whether a recovery has gone on without `node`.
pub fn is_expelled(map: &Metadata, node: NodeId) -> bool {
    !map.members.contains_key(&node) && expelled(map).contains(&node)
}

/// Makes `survivors` the only members. It is an error if none of them can hold data.
pub fn recover(map: &mut Metadata, survivors: &Survivors) -> Result<Losses, &'static str> {
    let (staying, gone): (Vec<_>, Vec<_>) = map
        .members
        .values()
        .map(|it| (it.id, it.incarnation))
        .partition(|(node, _)| survivors.contains_key(node));
    for (node, incarnation) in staying {
        map.apply(Change::Up { node, incarnation });
    }
    for (node, _) in &gone {
        map.apply(Change::Down(*node));
        map.apply(Change::Keeper { node: *node, keeps: false });
    }
    let serving: Vec<NodeId> = map.serving_nodes().collect();
    if serving.is_empty() {
        return Err("only witnesses are left, which hold no data");
    }
    if !serving.iter().any(|node| map.takes_partitions(*node)) {
        map.draining.clear();
    }
    let mut losses = Losses::default();
    for (number, assignment) in map.partitions.iter_mut().enumerate() {
        // A copy from before the partition's last empty beginning is void.
        let holding = |node: &NodeId| {
            survivors[node].get(number).copied().flatten().filter(|it| it.epoch >= assignment.empty_since)
        };
        if serving.iter().any(|node| assignment.in_sync.contains(node) && holding(node).is_some()) {
            continue;
        }
        if let Some((_, best)) = serving.iter().filter_map(|node| Some((holding(node)?, *node))).max() {
            give(assignment, best);
            losses.stale += 1;
        } else {
            give(assignment, serving[number % serving.len()]);
            assignment.empty_since = assignment.epoch;
            losses.empty += 1;
        }
    }
    let mut all = expelled(map);
    for (node, _) in gone {
        map.apply(Change::Leave(node));
        debug_assert!(!map.members.contains_key(&node), "every partition is in sync on a survivor");
        all.insert(node);
    }
    map.apply(Change::Set(vec![Key::ExpelledNodes.entry(postcard::to_vec(&all).ok())]));
    map.version += 1;
    Ok(losses)
}

/// Makes `node` the primary of a new epoch, and the only holder.
fn give(assignment: &mut Assignment, node: NodeId) {
    *assignment = Assignment {
        epoch: assignment.epoch + 1,
        in_sync: vec![node],
        given_up: assignment.given_up + 1,
        empty_since: assignment.empty_since,
        ..Assignment::default()
    };
}
