//! Lets a batch go on after a request that all later ones have to wait for, such as a distributed transaction.
//!
//! The later ones form the next *stage*. It has waves of its own (`waves.rs`), and is forwarded as a whole, also what this node serves.
//! By itself that saves nothing, but routing can then run many short stages as one transaction (`routing/combined.rs`). Where it
//! could not, the batch ends instead.

use super::distributed::Distributed;
use super::forwarded::Forwarded;
use super::redirect;
use super::waves::{self, Waves};
use super::whole::shared;
use crate::engine::client::Requester;
use crate::engine::context::RequestContext;
use crate::engine::run::script_run::is_unknown;
use crate::engine::table::command::flag;
use crate::engine::table::facts::Fact;
use crate::engine::table::{Row, spec};
use crate::state::State;
use crate::state::caches::bit;
use shoal_protocol::resp::Args;

/// Stage n has the waves from n times this number on.
pub(super) const WAVES: u16 = 4;
/// A longer stage is worth its own round trips.
pub(crate) const MAX_REQUESTS: usize = 32;
/// How many stages a batch has at most. If they run one by one, their replies and messages may wait for the last.
const MAX_STAGES: u16 = 256;
/// The same after a PUBLISH. Subscribers' nodes wait for its turn only for some seconds.
const MAX_STAGES_AFTER_MESSAGE: u16 = 32;

/// Splits `requests`, which are sorted by their waves, into stages.
pub(crate) fn split(requests: &[Forwarded]) -> impl Iterator<Item = &[Forwarded]> {
    requests.chunk_by(share_stage)
}

pub(crate) fn split_mut(requests: &mut [Forwarded]) -> impl Iterator<Item = &mut [Forwarded]> {
    requests.chunk_by_mut(share_stage)
}

fn share_stage(one: &Forwarded, next: &Forwarded) -> bool {
    one.wave / WAVES == next.wave / WAVES
}

/// Ends the present stage of the client's batch; false if the batch has to end instead.
pub(super) fn begin_next(context: &mut RequestContext) -> bool {
    let may_combine = may_combine_next(context);
    let client = &mut *context.client;
    let next = client.pipeline.waves.last / WAVES + 1;
    let limit = if client.has_steps() { MAX_STAGES_AFTER_MESSAGE } else { MAX_STAGES };
    let may_begin = next < limit && !client.pipeline.waves.has_watch() && may_combine;
    if may_begin {
        client.pipeline.waves = Waves::of_stage(next * WAVES, client.pipeline.forwarded.len());
    }
    may_begin
}

/// [`may_combine`] for the request that is being placed.
pub(super) fn may_combine_next(context: &RequestContext) -> bool {
    !redirect::is_redirected(context.state, context.client)
        && may_combine(context.state, &Requester::of(context.client, context.out.proto))
}

/// Whether the requests of `caller` do the same in one transaction as one by one.
pub(crate) fn may_combine(state: &State, caller: &Requester) -> bool {
    // Events, invalidations and monitors would show another order.
    let is_observed = state.are_events_heard() || caller.caches || state.monitors.any();
    // Tombstones, lifetimes and fetches treat a transaction as one request.
    let rules = (state.caches_with_rules() & bit(caller.db) != 0).then(|| state.caches.rules(caller.db));
    let has_rules = state.warm.is_on()
        || rules.is_some_and(|rules| {
            rules.sliding || rules.ttl_ms > 0 || rules.tombstone_ms > 0 || rules.stale_ms > 0
        });
    !caller.imports && !caller.script_oom && !is_observed && !has_rules
}

/// Whether a command is expected to use only the keys that it names, and does the same in a transaction.
pub(crate) fn is_combinable(state: &State, row: &Row, args: Args) -> bool {
    let command = row.command;
    if let Some(called) = Distributed::called(row, args) {
        let mut has_keys = false;
        spec::visit(command, args, &mut |_, _| has_keys = true);
        return has_keys && !state.scripts.has_strayed(called) && !is_unknown(state, command, args);
    }
    let publishes = command.flags.has(flag::SIGNAL) && command.keys.is_empty() && shared(command).is_some();
    let is_on_keys = waves::is_plain(command, args) && !command.flags.any(flag::NO_MULTI | flag::PUBSUB);
    // A transaction makes a dump in one piece, and touches the keys that it copies.
    let would_differ = command.is(Fact::Dumps) || command.is(Fact::Introspects);
    (is_on_keys && !would_differ) || publishes || command.is(Fact::Anywhere)
}
