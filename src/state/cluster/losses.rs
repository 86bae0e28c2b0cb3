//! Whether the cluster has lost partitions between two times, which imports and standby sites must know.
//!
//! The map says so of partitions whose nodes were given up. Nodes that come back empty before that tell it by a setting.

use super::Cluster;
use crate::cluster::metadata::{Metadata, Setting, Settings};
use std::sync::atomic::Ordering::Relaxed;

/// The name of the setting. Its value is the latest version of the map under which a partition has begun empty.
const LAST_LOSS: &str = "partition-last-loss";

fn last_loss(map: &Metadata) -> u64 {
    let value = map.settings.get(&Setting::Directive(LAST_LOSS.into())).and_then(Option::as_deref);
    value.and_then(|value| std::str::from_utf8(value).ok()?.parse().ok()).unwrap_or(0)
}

impl Cluster {
    /// Counts a partition that this node serves from this `version` of the map on although all its copies are lost.
    pub(crate) fn note_begun_empty(&self, version: u64) {
        self.begun_empty.fetch_add(1, Relaxed);
        self.last_loss.fetch_max(version, Relaxed);
    }

    /// The setting that tells of that, if `map` lacks it.
    pub(crate) fn untold_loss(&self, map: &Metadata) -> Settings {
        let own = Some(self.last_loss.load(Relaxed)).filter(|own| *own > 0 && *own > last_loss(map));
        own.map(|own| (Setting::Directive(LAST_LOSS.into()), Some(own.to_string().into())))
            .into_iter()
            .collect()
    }

    /// A number that grows whenever a partition starts again, empty. Its new primary knows first.
    pub(crate) fn losses(&self) -> u64 {
        let map = self.map();
        let given_up: u64 = map.partitions.iter().map(|partition| partition.empty_since).sum();
        given_up + last_loss(&map).max(self.last_loss.load(Relaxed))
    }
}
