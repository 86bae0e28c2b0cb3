//! The active trackers of a node, by their owners and by their prefixes.

use super::prefixes::Prefixes;
use super::{Mode, Reader, Tracker};
use foldhash::fast::FixedState;
use hashbrown::HashMap;
use std::sync::Arc;

#[derive(Default)]
pub(super) struct Registry {
    /// By owner and by whether they broadcast: another node may have one of either kind.
    trackers: HashMap<(Reader, bool), Arc<Tracker>, FixedState>,
    prefixes: Prefixes,
}

impl Registry {
    pub(super) fn trackers(&self) -> impl Iterator<Item = &Arc<Tracker>> {
        self.trackers.values()
    }

    pub(super) fn prefixes(&self) -> &Prefixes {
        &self.prefixes
    }

    pub(super) fn get(&self, owner: Reader, broadcasts: bool) -> Option<&Arc<Tracker>> {
        self.trackers.get(&(owner, broadcasts))
    }

    /// The tracker that reports the keys of `reader`; `None` if that has gone, or has tracking off.
    pub(super) fn tracker_of(&self, reader: Reader) -> Option<&Arc<Tracker>> {
        self.get(reader.owner(), false)
    }

    /// Adds a `tracker`. Returns the one that it replaces, whose keys it takes over.
    pub(super) fn insert(&mut self, tracker: &Arc<Tracker>) -> Option<Arc<Tracker>> {
        let owner = tracker.reader().owner();
        let before = self.trackers.insert((owner, tracker.mode == Mode::Broadcast), Arc::clone(tracker));
        self.prefixes.replace(
            owner,
            before.as_ref().map_or(&[], |before| &before.prefixes),
            &tracker.prefixes,
        );
        before
    }

    /// Removes a `tracker`; false if it is not active.
    pub(super) fn remove(&mut self, tracker: &Arc<Tracker>) -> bool {
        let owner = tracker.reader().owner();
        let broadcasts = tracker.mode == Mode::Broadcast;
        let is_active = self.get(owner, broadcasts).is_some_and(|active| Arc::ptr_eq(active, tracker));
        if is_active {
            self.trackers.remove(&(owner, broadcasts));
            self.prefixes.replace(owner, &tracker.prefixes, &[]);
        }
        is_active
    }
}
