//! How the API and the events describe a member.

use crate::cluster::metadata::{Member, NodeId};
use crate::command::cluster::health::Health;
use crate::ordered::VecSet;
use crate::state::State;
use crate::state::cluster::load::Storage;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Condition {
    Up,
    Witness,
    Draining,
    /// It may be stopped.
    Drained,
    /// This node does not reach it, but the cluster has not given it up.
    Unreached,
    Down,
}

impl Condition {
    pub(super) fn of(health: &Health, doubted: &VecSet<NodeId>, member: &Member) -> Condition {
        let (map, id) = (&*health.map, member.id);
        let is_needed = || map.partitions.iter().any(|a| a.involves(id)) || health.needs_vote_of(id);
        if !map.is_up(id) {
            Condition::Down
        } else if doubted.contains(&id) {
            Condition::Unreached
        } else if map.is_draining(id) {
            if is_needed() { Condition::Draining } else { Condition::Drained }
        } else if member.witness {
            Condition::Witness
        } else {
            Condition::Up
        }
    }

    pub(super) fn name(self) -> &'static str {
        match self {
            Condition::Up => "up",
            Condition::Witness => "witness",
            Condition::Draining => "draining",
            Condition::Drained => "drained",
            Condition::Unreached => "unreached",
            Condition::Down => "down",
        }
    }
}

/// What `node` keeps on disk, if it is this one or has told lately.
pub(super) fn storage(state: &State, node: NodeId) -> Option<Storage> {
    let cluster = &state.cluster;
    if node == cluster.me() {
        return Some(Storage::of(state, cluster.disk.free_bytes()));
    }
    cluster.loads.storage_of(node, cluster.now_ns())
}
