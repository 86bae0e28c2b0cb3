//! Brings a gateway's map up to date. Settings may take megabytes and seldom change, so only their changes are sent.

use super::super::{Failure, encode};
use crate::cluster::key::Key;
use crate::cluster::metadata::{Agreed, Metadata, Setting};
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};

/// How many earlier maps a member knows the settings of. A gateway that is further behind gets all settings.
const REMEMBERED: usize = 32;

/// Names a map. Versions begin anew with another cluster, and may go back after CLUSTER RECOVER, which always expels somebody.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::membership) struct Known {
    version: u64,
    cluster: u64,
    expelled: Vec<u8>,
}

impl Known {
    pub(in crate::membership) fn of(map: &Metadata) -> Known {
        let expelled = map.value(Key::ExpelledNodes).unwrap_or_default().to_vec();
        Known { version: map.version, cluster: map.cluster, expelled }
    }

    /// Whether the versions of both can be compared.
    pub(in crate::membership) fn has_history_of(&self, other: &Known) -> bool {
        (self.cluster, &self.expelled) == (other.cluster, &other.expelled)
    }
}

/// A map, with only those settings that differ from an earlier one.
#[derive(Serialize, Deserialize)]
pub(in crate::membership) struct Update {
    pub(in crate::membership) name: Known,
    /// The version of that earlier map; `None` if all settings follow.
    base: Option<u64>,
    without_settings: Metadata,
    /// `None` stands for a setting that is gone, unlike one that is marked as removed.
    changes: Vec<(Setting, Option<Option<ByteBuf>>)>,
}

impl Update {
    fn of(map: &Metadata, base: Option<&(u64, Agreed)>) -> Update {
        let mut without_settings = map.clone();
        without_settings.settings = Agreed::default();
        let changed = map.settings.changed_since(base.map_or(&Agreed::default(), |(_, settings)| settings));
        let value = |setting| Some(map.settings.get(setting)?.clone().map(ByteBuf::from));
        let changes = changed.iter().map(|setting| (Setting::clone(setting), value(setting))).collect();
        Update { name: Known::of(map), base: base.map(|(version, _)| *version), without_settings, changes }
    }

    /// The map that it makes of `present`; `None` if it is not newer, or builds on another one.
    pub(in crate::membership) fn applied_to(self, present: &Metadata) -> Option<Metadata> {
        if self.name.version <= present.version || self.base.is_some_and(|base| base != present.version) {
            return None;
        }
        let mut changes = BTreeMap::new();
        if self.base.is_none() {
            changes.extend(present.settings.iter().map(|(setting, _)| (setting.clone(), None)));
        }
        changes.extend(self.changes);
        // Unchanged settings stay shared with the present map, so that their readers skip them.
        let mut map = self.without_settings;
        map.settings = present.settings.clone();
        for (setting, value) in changes {
            match value.map(|value| value.map(ByteBuf::into_vec)) {
                None => _ = map.settings.remove(&setting),
                Some(value) if map.settings.get(&setting) == Some(&value) => {}
                Some(value) => map.settings.insert(setting, value),
            }
        }
        Some(map)
    }
}

/// A member's latest maps, and the updates to the last of them.
#[derive(Default)]
pub(super) struct Updates {
    settings: VecDeque<(u64, Agreed)>,
    latest: Known,
    /// By their bases.
    encoded: BTreeMap<Option<u64>, Vec<u8>>,
}

impl Updates {
    pub(super) fn remember(&mut self, map: &Metadata) {
        let name = Known::of(map);
        if name == self.latest {
            return;
        }
        if !name.has_history_of(&self.latest) {
            self.settings.clear();
        }
        self.settings.drain(..self.settings.len().saturating_sub(REMEMBERED));
        self.settings.push_back((map.version, map.settings.clone()));
        self.encoded.clear();
        self.latest = name;
    }

    /// The encoded update from the `known` map to `map`; empty if none is needed.
    pub(super) fn since(&mut self, known: &Known, map: &Metadata) -> Result<Vec<u8>, Failure> {
        self.remember(map);
        let is_comparable = known.has_history_of(&self.latest);
        if is_comparable && known.version >= map.version {
            return Ok(Vec::new());
        }
        let base = self.settings.iter().find(|(version, _)| is_comparable && *version == known.version);
        Ok(match self.encoded.entry(base.map(|(version, _)| *version)) {
            Entry::Occupied(known) => known.get().clone(),
            Entry::Vacant(new) => new.insert(encode(&Update::of(map, base))?).clone(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::metadata::Change;

    #[test]
    fn a_gateway_gets_the_map_however_far_it_is_behind() {
        let mut rng = fastrand::Rng::with_seed(1);
        let (mut map, mut updates) = (Metadata::default(), Updates::default());
        let mut gateways = [2, 20, 200].map(|pause| (pause, Metadata::default()));
        for step in 0..2000_u32 {
            let name = rng.u8(..6).to_string();
            let setting = if rng.bool() { Setting::Library(name) } else { Setting::User(name.into()) };
            map.apply(Change::Set(vec![(setting, rng.bool().then(|| step.to_le_bytes().to_vec()))]));
            updates.remember(&map);
            for (_, own) in gateways.iter_mut().filter(|(pause, _)| rng.u32(..*pause) == 0) {
                let update = updates.since(&Known::of(own), &map).unwrap();
                if !update.is_empty() {
                    *own = postcard::from_bytes::<Update>(&update).unwrap().applied_to(own).unwrap();
                }
                assert_eq!(*own, map);
            }
        }
    }

    #[test]
    fn a_large_setting_is_sent_once() {
        let (mut map, mut updates) = (Metadata::default(), Updates::default());
        map.apply(Change::Set(vec![(Setting::Library("large".into()), Some(vec![0; 1 << 20]))]));
        assert!(updates.since(&Known::default(), &map).unwrap().len() > 1 << 20);
        let known = Known::of(&map);
        map.apply(Change::Set(vec![(Setting::User(b"app".into()), Some(b"on".into()))]));
        assert!(updates.since(&known, &map).unwrap().len() < 4 << 10);
    }
}
