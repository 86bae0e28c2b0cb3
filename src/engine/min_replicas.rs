//! Refuses writes to partitions with too few replicas (`min-replicas-to-write`).

use super::call::Needs;
use super::command::Command;
use crate::config::id;
use crate::state::State;
use shoal_protocol::resp::Args;

/// Whether a request would modify partitions with fewer in-sync replicas than `min-replicas-to-write`
/// requires.
#[inline]
pub fn lacks_copies(state: &State, db: usize, command: &Command, args: Args) -> bool {
    wants_copies(state)
        && match crate::engine::needs::needs(state.keyspace.sharding(), db, command, args, None) {
            Needs::Keys(routed) => have_few_copies(state, routed.iter().map(|key| key.partition)),
            Needs::All | Needs::Nothing => have_few_copies(state, 0..=u8::MAX),
        }
}

/// Whether writes require a minimum number of replicas.
#[inline]
pub fn wants_copies(state: &State) -> bool {
    state.config.int(id::MIN_REPLICAS_TO_WRITE) > 0
}

/// Whether any of these partitions has fewer in-sync replicas than `min-replicas-to-write` requires.
#[cold]
pub fn have_few_copies(state: &State, mut partitions: impl Iterator<Item = u8>) -> bool {
    let least = state.config.size(id::MIN_REPLICAS_TO_WRITE);
    let map = state.cluster.map();
    partitions.any(|partition| map.partitions[usize::from(partition)].replicas().len() < least)
}
