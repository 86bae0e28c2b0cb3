//! What a node without the feature `lua` does with scripts.
//!
//! It refuses the scripts of its own clients wherever their keys are. Otherwise a script would work until its partition
//! moved here, and then fail. A forwarded script goes back to its client's node, which runs it as a distributed
//! transaction.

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
