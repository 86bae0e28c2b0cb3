//! The shared settings as this node's files and command line have them, whatever its cluster has agreed on.

use super::sync::event_count::EventCount;
use crate::cluster::declared::{Item, Values, fingerprint};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};

/// What the files say.
#[derive(Clone, Default)]
pub(crate) struct Declaration {
    /// The values of a lone node with these files, including the defaults.
    pub(crate) values: Values,
    /// The items that the files mention.
    pub(crate) named: BTreeSet<Item>,
    /// The text of `requirepass`. The values have only its digest.
    pub(crate) password: String,
}

impl Declaration {
    pub(crate) fn fingerprints(&self) -> BTreeMap<Item, u64> {
        let named = self.values.iter().filter(|(item, _)| self.named.contains(item));
        named.map(|(item, value)| (item.clone(), fingerprint(value))).collect()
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
}

impl Declared {
    pub(crate) fn get(&self) -> Declaration {
        self.declaration.lock().clone()
    }

    pub(crate) fn update(&self, change: impl FnOnce(&mut Declaration)) {
        change(&mut self.declaration.lock());
        self.revision.increase();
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
