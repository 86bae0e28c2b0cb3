//! Which reads a node answers from its copies after READONLY, although they may be stale.

use super::redirect::acts_as_shard;
use crate::engine::context::RequestContext;
use crate::engine::table::command::{Command, flag};
use crate::engine::table::facts::Fact;
use crate::state::caches::bit;
use crate::state::clients::client_flag;
use crate::state::keyspace::Held;
use crate::state::replication::Role;

/// Whether this node may answer a READONLY client from its copies: all needed partitions must be here,
/// complete and in sync. A client that caches keys always reads from the primary: the primary tells it of
/// changes, and it might otherwise cache an older value after that.
pub(super) fn may_read(context: &RequestContext, command: &Command, held: &Held<'_>) -> bool {
    if !context.client.shared.has_flag(client_flag::READONLY)
        || context.client.tracking.is_some()
        // Under leases, the copies give current values. Clients such as Redisson send READONLY without being asked to.
        || (context.state.cluster.read_leases.allows(context.client.db)
            && !acts_as_shard(context.state, &context.client.shared))
        || command.may_change()
        || command.flags.has(flag::BLOCKING)
        || command.is(Fact::NeedsPrimary)
        // A cursor is valid only for one copy, and a client that spreads its reads may take it to another node.
        || command.is(Fact::ScansKey)
        // EXEC compares with what the primary had at WATCH, so the reads in between must not be older.
        || command.is(Fact::Watches)
        || !context.client.watching.elsewhere.is_empty()
        // Only the primary fetches from upstream.
        || context.state.is_warming(context.client.db)
        || context.state.caches.unreplicated() & bit(context.client.db) != 0
        || !context.state.cluster.has_lease()
    {
        return false;
    }
    let (map, me) = (context.state.cluster.local_map(), context.state.cluster.me());
    held.iter().all(|(number, partition)| {
        !partition.is_reserved()
            && partition.replication.as_ref().is_some_and(|own| match own.role {
                Role::Primary => true,
                Role::Replica => own.is_whole && map.partitions[usize::from(*number)].in_sync.contains(&me),
                Role::Promoting | Role::Demoting | Role::None => false,
            })
    })
}
