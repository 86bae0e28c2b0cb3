//! Lets a batch go on after a request that all later ones have to wait for, such as a distributed transaction.
//!
//! The later ones form the next *stage*. It has waves of its own (`waves.rs`), and is forwarded as a whole, also what this node serves.
//! By itself that saves nothing, but routing can then run many short stages as one transaction (`routing/combined.rs`). Where it
//! could not, the batch ends instead.

mod overlaps;

pub(crate) use overlaps::Overlaps;

use super::distributed::runs_script;
use super::forwarded::Forwarded;
use super::waves::{self, Waves};
use super::whole::shared;
use crate::engine::client::Requester;
use crate::engine::context::RequestContext;
use crate::engine::run::script_run::is_unknown;
use crate::engine::table::command::flag;
use crate::engine::table::facts::Fact;
use crate::engine::table::{Row, spec};
use crate::state::State;
use shoal_protocol::resp::Args;

/// Waves per stage: the first wave of stage n is `n * WAVES`.
pub(super) const WAVES: u16 = 4;
/// Maximum requests in a stage that is combined with others. A longer one is worth its own round trips.
pub(crate) const MAX_REQUESTS: usize = 32;
/// How many stages a batch has at most. If they run one by one, their replies and messages may wait for the last.
const MAX_STAGES: u16 = 256;
/// Maximum stages after a PUBLISH. Subscribers' nodes hold its message for only a few seconds until it is released.
const MAX_STAGES_AFTER_MESSAGE: u16 = 32;

/// Splits `requests`, which are sorted by their waves, into stages.
pub(crate) fn split(requests: &[Forwarded]) -> impl Iterator<Item = &[Forwarded]> {
    requests.chunk_by(share_stage)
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
    may_combine(context.state, &Requester::of(context.client, context.out.proto))
}

/// Whether the requests of `caller` have the same effect in one transaction as one by one. [`Overlaps`] has the
/// exceptions.
pub(crate) fn may_combine(state: &State, caller: &Requester) -> bool {
    // Monitors would be shown another order, and warm mode treats a transaction as one request.
    !caller.imports && !caller.script_oom && !state.monitors.any() && !state.warm.is_on()
}

/// Whether a command names keys, and does the same in a transaction.
pub(crate) fn is_combinable(state: &State, row: &Row, args: Args) -> bool {
    let command = row.command;
    if runs_script(command) {
        return spec::names_key(command, args) && !is_unknown(state, command, args);
    }
    let publishes = command.flags.has(flag::SIGNAL) && command.keys.is_empty() && shared(command).is_some();
    let is_on_keys = waves::is_plain(command, args) && !command.flags.any(flag::NO_MULTI | flag::PUBSUB);
    // A transaction makes a dump in one piece, and touches the keys that it copies.
    let would_differ = command.is(Fact::Dumps) || command.is(Fact::Introspects);
    (is_on_keys && !would_differ) || publishes || command.is(Fact::Anywhere)
}
