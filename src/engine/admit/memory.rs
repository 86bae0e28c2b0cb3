//! Evicts keys before a request, and refuses it if it needs memory beyond `maxmemory` or the quota of its cache.

use super::{Stop, commands};
use crate::engine::context::{Flow, RequestContext};
use crate::engine::error::{self, CmdError};
use crate::engine::place;
use crate::engine::table::Row;
use crate::engine::table::command::{Command, flag};
use crate::engine::table::needs::other_database;
use crate::state::keyspace::evict::{self, Room};
use shoal_protocol::resp::Args;

/// Whether a command may run scripts. What these may do depends on the memory used when they begin.
#[inline(always)]
pub(super) fn concerns_scripts(command: &Command) -> bool {
    command.flags.any(flag::SCRIPT.or(flag::EXEC))
}

/// Evicts keys before a request, even a read, as memory is over the limit. Returns false if there are none to evict.
#[cold]
pub(super) fn evict_before(context: &mut RequestContext, row: Option<&Row>) -> Result<bool, Stop> {
    let grows = |row: &Row| row.command.flags.has(flag::DENYOOM) || concerns_scripts(row.command);
    let grows = row.is_some_and(grows);
    let room = evict_for(context, grows);
    if grows && must_wait(context, room) {
        return Err(Stop::Hold(Flow::Contended));
    }
    // Yield, so that the connection sends the invalidations for evicted keys before the reply. A peer's client must not
    // yield for that, as nobody reads its mail.
    if context.client.shared.has_mail() && !context.client.is_peer() {
        return Err(Stop::Hold(Flow::Contended));
    }
    Ok(room != Room::None)
}

/// Refuses a request that needs memory while the node or its cache `is_full`. Also refuses a MOVE or COPY into another
/// cache that has used up its quota.
#[inline]
pub(super) fn admit(
    context: &RequestContext,
    command: &Command,
    args: Args,
    is_full: bool,
) -> Result<(), CmdError> {
    let (state, client) = (context.state, &*context.client);
    // A request that works ahead was admitted before, and what it has encoded or decoded since may be what fills the
    // memory.
    if crate::engine::run::ahead::has_begun(client) {
        return Ok(());
    }
    // Queueing a command takes memory, whatever the command.
    let needs_memory = || {
        client.is_queueing(command)
            || commands(client, command, args).any(|(command, _)| command.flags.has(flag::DENYOOM))
    };
    let other = other_database(command, args).map(|(db, _)| db);
    let is_short = is_full && needs_memory()
        || state.caches.limited() != 0 && other.is_some_and(|db| evict::is_used_up(state, db));
    if is_short
        && (client.multi.is_some() || !place::runs_elsewhere(context, command, args))
        && !state.upstreams.is_proxied(client.db)
    {
        let full_db = match other {
            Some(other) if !is_full => other,
            _ => client.present_db(),
        };
        return Err(error::out_of_memory(state, full_db));
    }
    Ok(())
}

/// Whether the node, or the cache that the connection uses, has more memory than it may.
#[inline(always)]
pub(super) fn is_over(context: &RequestContext) -> bool {
    evict::is_over_for(context.state, context.client.present_db())
}

/// Evicts keys for a write if necessary; false if memory is used up and nothing may be evicted.
#[inline]
pub(crate) fn make_room(context: &mut RequestContext) -> bool {
    let is_within_maxmemory = !is_over(context) || evict_for(context, true) != Room::None;
    is_within_maxmemory && !crate::memory::is_short()
}

/// Evicts keys for a write of an item if necessary, and returns whether it has to wait for more of that.
#[inline]
pub(crate) fn holds_item(context: &mut RequestContext) -> bool {
    is_over(context) && {
        let room = evict_for(context, true);
        must_wait(context, room)
    }
}

/// Whether a write has to wait and be tried again, as eviction lags behind the writes. `room` is the result of
/// evicting.
fn must_wait(context: &RequestContext, room: Room) -> bool {
    room == Room::Wanted
        && evict::is_outrun(context.state, context.clock.unix_ms, context.client.present_db())
}

/// Evicts keys for a request. `grows` says whether the request may add data.
#[cold]
fn evict_for(context: &mut RequestContext, grows: bool) -> Room {
    let db = context.client.present_db();
    evict::make_room_for(context.state, context.stats, context.clock.unix_ms, db, grows)
}
