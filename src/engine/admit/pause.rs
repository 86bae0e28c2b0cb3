//! Holds requests back during CLIENT PAUSE.

use super::{Stop, commands};
use crate::engine::context::{Flow, RequestContext};
use crate::engine::run::script_run::promises_no_writes;
use crate::engine::table::command::{Command, flag};
use crate::engine::table::facts::Fact;
use crate::state::clients::client_flag;
use crate::state::clients::pause::Paused;
use shoal_protocol::resp::Args;

#[cold]
pub(super) fn admit(context: &RequestContext, command: &Command, args: Args) -> Result<(), Stop> {
    let (state, client) = (context.state, &*context.client);
    let changes = |(command, args): (&Command, Args)| {
        command.flags.any(flag::WRITE | flag::MAY_REPLICATE) && !promises_no_writes(state, command, args)
    };
    if !is_exempt(context, command) && holds(context, || commands(client, command, args).any(changes)) {
        return Err(Stop::Hold(Flow::Paused));
    }
    if command.is(Fact::Unblocks) {
        // Mark this client as resumed first. Otherwise two clients that both send CLIENT UNBLOCK would wait for each
        // other.
        state.pause.release(client.shared.id);
        // Wait until the paused requests have resumed, as the one to unblock may not have blocked yet.
        if state.pause.is_ending(context.clock.unix_ms) {
            return Err(Stop::Hold(Flow::Contended));
        }
    }
    Ok(())
}

/// Whether `command` runs in spite of a pause.
fn is_exempt(context: &RequestContext, command: &Command) -> bool {
    let (state, client) = (context.state, &*context.client);
    // As in Redis, a replica goes on following its source.
    if client.is_importer() {
        return true;
    }
    if !state.cluster.is_on() {
        return client.is_unpaused;
    }
    // MIGRATE works for a client. It is exempt only from the pause that it begins itself.
    if client.shared.has_flag(client_flag::INTERNAL) {
        return state.pause.asked().at(context.clock.unix_ms).is_none();
    }
    client.is_unpaused || command.is(Fact::PassesPause)
}

/// Whether CLIENT PAUSE holds a request back. `writes` is called only if the pause is limited to writes.
pub(super) fn holds(context: &RequestContext, writes: impl FnOnce() -> bool) -> bool {
    context.state.pause.at(context.clock.unix_ms).is_some_and(|(paused, _)| paused == Paused::All || writes())
}
