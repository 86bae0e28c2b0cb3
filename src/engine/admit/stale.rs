//! `replica-serve-stale-data no`: refuses requests while the link to the source of REPLICAOF is down.
//!
//! The client's node decides, as the directive is its own.

use crate::engine::client::Client;
use crate::engine::context::RequestContext;
use crate::engine::error::CmdError;
use crate::engine::table::command::{Command, flag};
use crate::state::State;
use shoal_protocol::resp::Args;

pub(crate) const ERROR: CmdError =
    CmdError::new("MASTERDOWN Link with MASTER is down and replica-serve-stale-data is set to 'no'.");

/// Whether `client` gets no data at present.
#[inline]
pub(crate) fn applies(state: &State, client: &Client) -> bool {
    state.withholds_stale_data(client.author.client) && !client.is_peer()
}

/// Refuses a command that needs data, or a transaction with one.
pub(super) fn admit(context: &RequestContext, command: &Command, args: Args) -> Result<(), CmdError> {
    let (state, client) = (context.state, &*context.client);
    let needs_data = |(command, _): (&Command, Args)| {
        // A script is checked while it runs. But in a cluster it may be forwarded, and the other node does not check
        // it.
        let runs_script = command.flags.has(flag::SCRIPT) && !command.keys.is_empty();
        let may_leave = runs_script && state.cluster.is_on();
        may_leave || !command.flags.has(flag::STALE)
    };
    if applies(state, client) && super::commands(client, command, args).any(needs_data) {
        Err(ERROR)
    } else {
        Ok(())
    }
}
