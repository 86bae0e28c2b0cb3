//! The shared settings as this node's files and command line have them, whatever its cluster has agreed on.

use super::sync::event_count::EventCount;
use crate::cluster::declared::{Item, Values, fingerprint};
use crate::config::damage::Damage;
use crate::ordered::CollectTree;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

/// What the files say.
#[derive(Clone, Default)]
pub(crate) struct Declaration {
    /// The values of a lone node with these files, including the defaults.
    pub(crate) values: Values,
    /// The items that the files mention.
    pub(crate) named: BTreeSet<Item>,
    /// The text of `requirepass`. The values have only its digest.
    pub(crate) password: String,
    /// The users that are in the files only because this process has written them there.
    pub(crate) saved: BTreeSet<Item>,
    /// Whether the cluster has its first settings from this process.
    pub(crate) has_founded: bool,
    /// What suggested at the start that a file is incomplete.
    pub(crate) damage: Damage,
}

impl Declaration {
    pub(crate) fn fingerprints(&self) -> BTreeMap<Item, u64> {
        let named = self.values.iter().filter(|(item, _)| self.named.contains(item));
        named.map(|(item, value)| (item.clone(), fingerprint(value))).collect_tree()
    }
}

/// A node's declaration, and whether its edits have reached the cluster.
#[derive(Default)]
pub(crate) struct Declared {
    declaration: Mutex<Declaration>,
    /// How often the declaration has been changed.
    pub(crate) revision: EventCount,
    /// 1 from the start of a member until it has tried each of its edits once, else 0.
    applying: EventCount,
    /// The value of `cache` that an edit is about to set, and the one that it was made from.
    pub(crate) caches: Mutex<Option<(Vec<u8>, Arc<str>)>>,
    /// The number of members whose files disagree, which is too costly to count for each INFO.
    disagreeing: AtomicUsize,
}

impl Declared {
    pub(crate) fn get(&self) -> Declaration {
        self.declaration.lock().clone()
    }

    pub(crate) fn update(&self, change: impl FnOnce(&mut Declaration)) {
        change(&mut self.declaration.lock());
        self.revision.increase();
    }

    /// Whether setting `cache` to `value` is an edit that would undo another change, as it was not made from the `present` value.
    pub(crate) fn is_outdated(&self, value: &[u8], present: &str) -> bool {
        let edit = self.caches.lock();
        value != present.as_bytes()
            && edit.as_ref().is_some_and(|(edited, base)| edited == value && **base != *present)
    }

    pub(crate) fn note_disagreeing(&self, members: usize) {
        self.disagreeing.store(members, Relaxed);
    }

    pub(crate) fn disagreeing(&self) -> usize {
        self.disagreeing.load(Relaxed)
    }

    pub(crate) fn set_applying(&self, is_applying: bool) {
        self.applying.set(is_applying.into());
    }

    pub(crate) fn is_applying(&self) -> bool {
        self.applying.get() != 0
    }

    /// Ready once the node has tried each of its edits.
    pub(crate) async fn applied(&self) {
        self.applying.wait_for(|applying| applying == 0).await;
    }
}
