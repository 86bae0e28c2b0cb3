//! What the metadata say about disks that fail: the plan moves partitions away from such a node.
//!
//! Each node keeps its own [`Key::FailingDisk`] up to date: see `replication/reconciler/disk.rs`.

use super::key::{Entry, Family, Key};
use super::metadata::{Metadata, NodeId};
use shoal_base::ordered::VecSet;

/// Whether `node` has told that it cannot store changes.
pub fn is_failing(map: &Metadata, node: NodeId) -> bool {
    failing(map).contains(&node)
}

/// The nodes that have told so.
pub fn failing(map: &Metadata) -> VecSet<NodeId> {
    map.keys_of(Family::FailingDisk).filter_map(Key::node).collect()
}

/// The nodes that may be given partitions, and can store their changes.
pub fn writers(map: &Metadata) -> impl Iterator<Item = NodeId> {
    let failing = failing(map);
    map.members.keys().copied().filter(move |node| map.takes_partitions(*node) && !failing.contains(node))
}

/// The setting that tells whether the disk of `node` is failing.
pub fn setting(node: NodeId, is_failing: bool) -> Entry {
    Key::FailingDisk(node).entry(is_failing.then(Vec::new))
}
