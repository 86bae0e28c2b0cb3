//! What the metadata say about the members' logs.
//!
//! A member reports its log under [`Key::Saved`] once that is complete, and for as long as it works. Its disk then has every
//! write of the partitions for which it is in sync.

use super::key::{Entry, Family, Key};
use super::metadata::{Metadata, NodeId};

/// The value for a log. Any other one stands for snapshots, which may be of any age.
const LOG: [u8; 1] = [0];

/// Whether `node` would start from a log.
pub fn has_log(map: &Metadata, node: NodeId) -> bool {
    map.value(Key::Saved(node)) == Some(&LOG)
}

/// The setting that decides [`has_log`].
pub fn setting(node: NodeId, has_log: bool) -> Entry {
    Key::Saved(node).entry(has_log.then(|| LOG.to_vec()))
}

/// Whether the `map` has that [`setting`] already.
pub fn is_told(map: &Metadata, node: NodeId, has_log: bool) -> bool {
    map.value(Key::Saved(node)) == has_log.then_some(&LOG[..])
}

/// The settings that remove what former members have told.
pub fn of_former_members(map: &Metadata) -> impl Iterator<Item = Entry> {
    map.of_former_members(Family::Saved)
}
