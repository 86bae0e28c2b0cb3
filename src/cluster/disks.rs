//! What the metadata say about disks that fail: the plan moves partitions away from such a node.
//!
//! This is a setting with a name that no directive has, as in `capacity.rs`. Each node keeps its own up to date: see
//! `replication/reconciler/disk.rs`.

use super::capacity::{self, Entry};
use super::metadata::{Metadata, NodeId, Setting};
use std::collections::BTreeSet;

const FAILING: &str = "failing disk of ";

/// Whether `node` has told that it cannot store changes.
pub(crate) fn is_failing(map: &Metadata, node: NodeId) -> bool {
    failing(map).contains(&node)
}

/// The nodes that have told so.
pub(crate) fn failing(map: &Metadata) -> BTreeSet<NodeId> {
    capacity::all(map, FAILING).filter_map(|(node, _)| node.parse().ok()).collect()
}

/// The nodes that may be given partitions, and can store their changes.
pub(crate) fn writers(map: &Metadata) -> impl Iterator<Item = NodeId> {
    let failing = failing(map);
    map.members.keys().copied().filter(move |node| map.takes_partitions(*node) && !failing.contains(node))
}

/// The setting that tells whether the disk of `node` is failing.
pub(crate) fn setting(node: NodeId, is_failing: bool) -> Entry {
    (Setting::Directive(format!("{FAILING}{node}")), is_failing.then(Vec::new))
}
