//! Refuses JSON, Bloom filters and search during a rolling upgrade (`state/cluster/releases.rs`).

use crate::engine::error::CmdError;
use crate::engine::table::command::Command;
use crate::state::State;

/// Checks a command in database `db`. A proxy only passes it on.
pub(super) fn admit(state: &State, db: usize, command: &Command) -> Result<(), CmdError> {
    let is_new = command.group.module().is_some() && !state.upstreams.is_proxied(db);
    if is_new { require_upgraded(state) } else { Ok(()) }
}

/// Fails while the cluster has a node of the last release.
pub(crate) fn require_upgraded(state: &State) -> Result<(), CmdError> {
    state.outdated_node().map_or(Ok(()), |node| {
        Err(CmdError::with(format!("ERR JSON, Bloom filters and search need node {node} to be upgraded")))
    })
}
