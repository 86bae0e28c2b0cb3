//! What the metadata say about memory: how much each node has, and for which copies a node has had no room.
//!
//! Both are settings with names that no directive has, so nodes that do not know them ignore them. Each node keeps its own
//! [`Capacity`] up to date. A [`Shortage`] is recorded by the partition's primary, and withdrawn by that or by the node
//! that was short: see `replication/reconciler/room.rs`. A lost update costs one more attempt to make a copy.

use super::metadata::{Metadata, NodeId, Setting};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

const CAPACITY: &str = "memory of ";
const SHORTAGE: &str = "no room for ";

/// A setting with its value.
pub(super) type Entry = (Setting, Option<Vec<u8>>);

/// The memory of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Capacity {
    pub(crate) bytes: u64,
    /// Whether this is its `maxmemory`, and not the memory of its container or machine.
    pub(crate) is_limit: bool,
}

/// The nodes that had no room for a copy of a partition.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Shortage {
    /// The size of the partition then, as its primary estimated it, in bytes.
    pub(crate) size: u64,
    /// For each node, a number of free bytes that is known to be too small.
    pub(crate) nodes: BTreeMap<NodeId, u64>,
}

pub(super) fn read<T: DeserializeOwned>(map: &Metadata, name: String) -> Option<T> {
    postcard::from_bytes(map.settings.get(&Setting::Directive(name))?.as_deref()?).ok()
}

/// The settings whose names begin with `prefix`, each with the rest of its name.
pub(crate) fn all<'m>(map: &'m Metadata, prefix: &'m str) -> impl Iterator<Item = (&'m str, &'m Setting)> {
    let from = map.settings.range(Setting::Directive(prefix.into())..).filter(|(_, value)| value.is_some());
    from.map_while(move |(setting, _)| match setting {
        Setting::Directive(name) => Some((name.strip_prefix(prefix)?, setting)),
        _ => None,
    })
}

/// The entries that remove the settings whose names are `prefix` and a node that is no member any more.
pub(crate) fn of_former_members<'m>(map: &'m Metadata, prefix: &'m str) -> impl Iterator<Item = Entry> {
    let is_former = |node: &str| node.parse().is_ok_and(|node| !map.members.contains_key(&node));
    all(map, prefix).filter(move |(node, _)| is_former(node)).map(|(_, setting)| (setting.clone(), None))
}

impl Capacity {
    /// The capacity of `node`, if it has told.
    pub(crate) fn of(map: &Metadata, node: NodeId) -> Option<Capacity> {
        read(map, format!("{CAPACITY}{node}"))
    }

    /// The setting that makes this the capacity of `node`.
    pub(crate) fn setting(self, node: NodeId) -> Entry {
        (Setting::Directive(format!("{CAPACITY}{node}")), postcard::to_stdvec(&self).ok())
    }

    /// Whether any of `nodes` has a `maxmemory`.
    pub(crate) fn is_any_limited(map: &Metadata, mut nodes: impl Iterator<Item = NodeId>) -> bool {
        all(map, CAPACITY).next().is_some()
            && nodes.any(|node| Capacity::of(map, node).is_some_and(|capacity| capacity.is_limit))
    }

    /// The settings that remove the capacities of former members.
    pub(crate) fn of_former_members(map: &Metadata) -> impl Iterator<Item = Entry> {
        of_former_members(map, CAPACITY)
    }
}

impl Shortage {
    /// The shortages by partition, as far as they concern members.
    pub(crate) fn all(map: &Metadata) -> BTreeMap<u8, Shortage> {
        let shortage = |(partition, _): (&str, _)| {
            let mut shortage: Shortage = read(map, format!("{SHORTAGE}{partition}"))?;
            shortage.nodes.retain(|node, _| map.members.contains_key(node));
            Some((partition.parse().ok().filter(|_| !shortage.nodes.is_empty())?, shortage))
        };
        all(map, SHORTAGE).filter_map(shortage).collect()
    }

    /// The setting that makes this the shortage of `partition`. It is never removed, as the metadata remember only so many
    /// removed settings.
    pub(crate) fn setting(&self, partition: u8) -> Entry {
        (Setting::Directive(format!("{SHORTAGE}{partition}")), postcard::to_stdvec(self).ok())
    }
}

/// How many of `total` things each of `nodes` should have, in proportion to their memory, rounded up, and `most` at most.
/// Without any `maxmemory`, all have the same share. A node that has not told counts as the largest.
pub(crate) fn shares(map: &Metadata, nodes: &[NodeId], total: usize, most: usize) -> BTreeMap<NodeId, usize> {
    if !Capacity::is_any_limited(map, nodes.iter().copied()) {
        return nodes.iter().map(|node| (*node, total.div_ceil(nodes.len()))).collect();
    }
    let bytes = |node: &NodeId| Capacity::of(map, *node).map(|capacity| capacity.bytes);
    let largest = nodes.iter().filter_map(bytes).max().unwrap_or(1);
    let mut weights: Vec<(u128, NodeId)> =
        nodes.iter().map(|node| (bytes(node).unwrap_or(largest).max(1).into(), *node)).collect();
    weights.sort_unstable_by(|one, other| other.cmp(one));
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
