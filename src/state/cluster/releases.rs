//! Keeps JSON, Bloom filters and search apart from nodes of the last release, which could not hold them.
//!
//! Whichever comes first excludes the other. While such a node is known, their commands are refused. Once they are in use, the
//! map has a [`mark`], and such a node is refused.

use crate::cluster::link::Peer;
use crate::cluster::metadata::{Metadata, NodeId, Setting};
use crate::config::features::Features;
use crate::state::State;
use crate::store::value::has_used_modules;
use parking_lot::Mutex;
use std::collections::BTreeSet;

/// The members and candidates whose latest link was of the last release.
#[derive(Default)]
pub(crate) struct Outdated(Mutex<BTreeSet<NodeId>>);

/// The shared setting which says that the cluster has used them.
pub(crate) fn mark() -> Setting {
    Setting::Directive("has used modules".into())
}

fn is_marked(map: &Metadata) -> bool {
    map.settings.contains_key(&mark())
}

impl State {
    /// Notes the release of the `peer` of a new link.
    pub(crate) fn note_release(&self, peer: &Peer) {
        let is_outdated = peer.is_of_last_release() && !self.excludes_last_release();
        self.change_outdated(|nodes| {
            _ = if is_outdated { nodes.insert(peer.node) } else { nodes.remove(&peer.node) }
        });
    }

    /// Forgets the nodes that have left, or are refused. Returns whether the map is to get the [`mark`].
    pub(crate) fn review_releases(&self) -> bool {
        let map = self.cluster.map();
        let is_around = |node: &NodeId| {
            map.members.contains_key(node)
                || self.cluster.protection.links().iter().any(|link| link.node() == *node)
        };
        self.change_outdated(|nodes| nodes.retain(|node| !is_marked(&map) && is_around(node)));
        !is_marked(&map) && self.excludes_last_release()
    }

    /// Whether no node of the last release may be a member.
    pub(crate) fn excludes_last_release(&self) -> bool {
        is_marked(&self.cluster.map()) || has_used_modules() && self.cluster.outdated.0.lock().is_empty()
    }

    /// The name of a node of the last release, if there is one.
    pub(crate) fn outdated_node(&self) -> Option<String> {
        if !self.config.switches.on().any(Features::OUTDATED_NODE) {
            return None;
        }
        let first = self.cluster.outdated.0.lock().first().copied();
        first.map(|node| self.cluster.map().name(node))
    }

    fn change_outdated(&self, change: impl FnOnce(&mut BTreeSet<NodeId>)) {
        let mut nodes = self.cluster.outdated.0.lock();
        change(&mut nodes);
        self.config.switches.set(Features::OUTDATED_NODE, !nodes.is_empty());
    }
}
