//! What the metadata say about memory: how much each node has, and for which copies a node has had no room.
//!
//! Both are stored under a [`Key`], so nodes that do not know them ignore them. Each node keeps its own
//! [`Capacity`] up to date. A [`Shortage`] is recorded by the partition's primary, and withdrawn by that or by the node
//! that was short: see `replication/reconciler/room.rs`. A lost update costs one more attempt to make a copy.

use super::key::{Entry, Family, Key};
use super::metadata::{Metadata, NodeId};
use serde::{Deserialize, Serialize};
use shoal_base::ordered::{ColdSort, VecMap};

/// About how many bytes a node needs without any keys. A small node would otherwise get more than fits.
const OVERHEAD_BYTES: u64 = 4 << 20;

/// The memory of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Capacity {
    pub bytes: u64,
    /// Whether this is its `maxmemory`, and not the memory of its container or machine.
    pub is_limit: bool,
}

/// The nodes that had no room for a copy of a partition.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Shortage {
    /// The size of the partition then, as its primary estimated it, in bytes.
    pub size: u64,
    /// For each node, a number of free bytes that is known to be too small.
    pub nodes: VecMap<NodeId, u64>,
}

impl Capacity {
    /// The capacity of `node`, if it has told.
    pub fn of(map: &Metadata, node: NodeId) -> Option<Capacity> {
        map.decoded(Key::Capacity(node))
    }

    /// The setting that makes this the capacity of `node`.
    pub fn setting(self, node: NodeId) -> Entry {
        Key::Capacity(node).entry(postcard::to_vec(&self).ok())
    }

    /// Whether any of `nodes` has a `maxmemory`.
    pub fn is_any_limited(map: &Metadata, mut nodes: impl Iterator<Item = NodeId>) -> bool {
        map.keys_of(Family::Capacity).next().is_some()
            && nodes.any(|node| Capacity::of(map, node).is_some_and(|capacity| capacity.is_limit))
    }

    /// The settings that remove the capacities of former members.
    pub fn of_former_members(map: &Metadata) -> impl Iterator<Item = Entry> {
        map.of_former_members(Family::Capacity)
    }
}

impl Shortage {
    /// The shortages by partition, as far as they concern members.
    pub fn all(map: &Metadata) -> VecMap<u8, Shortage> {
        let shortage = |key| {
            let Key::Shortage(partition) = key else { return None };
            let mut shortage: Shortage = map.decoded(key)?;
            shortage.nodes.retain(|node, _| map.members.contains_key(node));
            (!shortage.nodes.is_empty()).then_some((partition, shortage))
        };
        map.keys_of(Family::Shortage).filter_map(shortage).collect()
    }

    /// The setting that makes this the shortage of `partition`. It is never removed, as the metadata remember only so many
    /// removed settings.
    pub fn setting(&self, partition: u8) -> Entry {
        Key::Shortage(partition).entry(postcard::to_vec(self).ok())
    }
}

/// How many of `total` things each of `nodes` should have, in proportion to their memory, rounded up, and `most` at most.
/// Without any `maxmemory`, all have the same share. A node that has not told counts as the largest.
pub fn shares(map: &Metadata, nodes: &[NodeId], total: usize, most: usize) -> VecMap<NodeId, usize> {
    if !Capacity::is_any_limited(map, nodes.iter().copied()) {
        return nodes.iter().map(|node| (*node, total.div_ceil(nodes.len()))).collect();
    }
    let bytes =
        |node: &NodeId| Capacity::of(map, *node).map(|it| it.bytes - OVERHEAD_BYTES.min(it.bytes / 2));
    let largest = nodes.iter().filter_map(bytes).max().unwrap_or(1);
    let mut weights: Vec<(u128, NodeId)> =
        nodes.iter().map(|node| (bytes(node).unwrap_or(largest).max(1).into(), *node)).collect();
    weights.cold_sort_by(|one, other| other.cmp(one));
    let (mut total, mut sum) = (total as u128, weights.iter().map(|(weight, _)| weight).sum::<u128>());
    let share = |(weight, node): (u128, NodeId)| {
        let share = (total * weight).div_ceil(sum) as usize;
        if share > most {
            // What a large node cannot take goes to the smaller ones.
            (total, sum) = (total - most as u128, sum - weight);
        }
        (node, share.min(most))
    };
    weights.into_iter().map(share).collect()
}
