//! Admission for scripts, with Redis's errors in Redis's order. A script that declares its flags is checked before it begins,
//! and every script at each write.

use super::disk::refusal_of_writes;
use super::min_replicas::lacks_copies;
use crate::config::id;
use crate::engine::error::{self, CmdError};
use crate::engine::table::command::{Command, Cx};
use crate::script::shebang::ScriptFlags;
use crate::state::keyspace::evict;
use shoal_protocol::resp::Args;

/// Checks a script that declares `flags`, before it begins. `read_only` says that a command such as EVAL_RO has called
/// it.
pub(crate) fn declared(cx: &Cx, flags: ScriptFlags, read_only: bool, request: Args) -> Result<(), CmdError> {
    let (state, client) = (cx.state, &*cx.client);
    if flags.no_cluster && state.config.flag(id::CLUSTER_ENABLED) {
        return Err(CmdError::new("ERR Can not run script on cluster, 'no-cluster' flag is set."));
    }
    if flags.no_writes {
        return Ok(());
    }
    if !read_only && !flags.allow_oom && client.request.script_oom {
        return Err(error::out_of_memory(state, client.db));
    }
    if !read_only && state.import.refuses(client.author.client) {
        return Err(CmdError::new("READONLY Can not run script with write flag on readonly replica"));
    }
    first_write(cx, cx.command, request)?;
    if read_only {
        return Err(CmdError::new("ERR Can not execute a script with write flag using *_ro command."));
    }
    Ok(())
}

/// Checks a write of a script. One that `has_written` is not stopped halfway for want of replicas or of a disk.
pub(crate) fn write(
    cx: &Cx,
    command: &Command,
    args: Args,
    needs_memory: bool,
    has_written: bool,
) -> Result<(), CmdError> {
    let (state, client) = (cx.state, &*cx.client);
    if state.import.refuses(client.author.client) {
        return Err(error::READ_ONLY);
    }
    // The script may have selected another database since it began.
    if needs_memory && (client.request.script_oom || evict::is_used_up(state, client.db)) {
        return Err(error::out_of_memory(state, client.db));
    }
    super::process::admit_scripted(state, command, args, needs_memory)?;
    if has_written { Ok(()) } else { first_write(cx, command, args) }
}

fn first_write(cx: &Cx, command: &Command, args: Args) -> Result<(), CmdError> {
    if lacks_copies(cx.state, cx.client.db, command, args) {
        return Err(error::FEW_COPIES);
    }
    refusal_of_writes(cx.state).map_or(Ok(()), Err)
}
