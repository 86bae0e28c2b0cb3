//! What a node without the feature `lua` does with scripts.
//!
//! It refuses those of its own clients wherever their keys are, so that none works only until a partition moves. Those of
//! other nodes' clients go back to these nodes, which run them as distributed transactions.

use crate::config::optional::NO_LUA;
use crate::engine::context::RequestContext;
use crate::engine::error::CmdError;
use crate::engine::keys::Stray;
use crate::engine::place::distributed::runs_script;
use crate::engine::place::upstream::is_before_redis;
use crate::engine::table::command::{Command, Cx};
use crate::engine::table::facts::Fact;

/// Whether a request needs Lua at this node. In proxy mode, the upstream servers run scripts.
pub(crate) fn is_needed(context: &RequestContext, command: &Command) -> bool {
    (runs_script(command) || command.is(Fact::Compiles))
        && !context.client.is_peer()
        && !is_before_redis(context.state, context.client)
}

/// The error for such a request.
pub(crate) fn missing() -> CmdError {
    CmdError::with(format!("ERR {NO_LUA}"))
}

/// Gives up the run of a script. If another node has forwarded it, that node runs it, and nobody sees the error.
pub(crate) fn hand_back(cx: &mut Cx) -> CmdError {
    if cx.client.is_peer() && cx.keys.is_tentative() {
        cx.keys.stray(Stray::Partition);
    }
    missing()
}
