//! Refuses writes to partitions with too few replicas (`min-replicas-to-write`).

use crate::config::id;
use crate::engine::context::RequestContext;
use crate::engine::error::{self, CmdError};
use crate::engine::table::command::Command;
use crate::engine::table::command::flag;
use crate::engine::table::needs::Needs;
use crate::state::State;
use shoal_protocol::resp::Args;

/// Refuses a write, or a transaction with one. Scripts are checked while they run.
#[cold]
pub(super) fn admit(context: &RequestContext, command: &Command, args: Args) -> Result<(), CmdError> {
    let client = &*context.client;
    let db = if command.flags.has(flag::EXEC) { client.db } else { client.present_db() };
    let lacks = |(command, args): (&Command, Args)| {
        command.flags.has(flag::WRITE) && lacks_copies(context.state, db, command, args)
    };
    if super::commands(client, command, args).any(lacks) { Err(error::FEW_COPIES) } else { Ok(()) }
}

/// Whether a request would modify partitions with fewer in-sync replicas than `min-replicas-to-write`
/// requires.
#[inline]
pub(crate) fn lacks_copies(state: &State, db: usize, command: &Command, args: Args) -> bool {
    wants_copies(state)
        && match crate::engine::table::needs::needs(&state.keyspace.sharding(), db, command, args, None) {
            Needs::Keys(routed) => have_few_copies(state, routed.iter().map(|key| key.partition)),
            Needs::All | Needs::Nothing => have_few_copies(state, 0..=u8::MAX),
        }
}

/// Whether writes require a minimum number of replicas.
#[inline]
pub(crate) fn wants_copies(state: &State) -> bool {
    state.config.int(id::MIN_REPLICAS_TO_WRITE) > 0
}

/// Whether any of these partitions has fewer in-sync replicas than `min-replicas-to-write` requires.
#[cold]
pub(crate) fn have_few_copies(state: &State, mut partitions: impl Iterator<Item = u8>) -> bool {
    let least = state.config.size(id::MIN_REPLICAS_TO_WRITE);
    let map = state.cluster.map();
    partitions.any(|partition| map.partitions[usize::from(partition)].replicas().len() < least)
}
