//! Has scripts obey this node's `rename-command` while they run at a server.
//!
//! Each script is sent behind `guard.lua`, whose local variables hide the server's API and every way to the global variables.
//! The guard turns a renamed command into one that the server does not know. It has only digests of the new names, as these
//! are secrets. It is sent as a part of the script's first line, so it can have no comments.
//!
//! The guard changes a script's digest. So this node keeps the scripts, and sends EVAL for EVALSHA.

use crate::command::script::{NO_SCRIPT, with_source};
use crate::config::to_bytes;
use crate::engine::error::CmdError;
use crate::engine::table::command::{Command, Group};
use crate::engine::table::facts::Fact;
use crate::engine::table::rename;
use crate::script::eval;
use crate::state::State;
use crate::upstream::write_request;
use shoal_protocol::resp::Args;

/// Appends the request for a `command` on keys, with the guard if it needs one.
#[inline]
pub(super) fn write(state: &State, command: &Command, args: Args, out: &mut Vec<u8>) {
    if command.group == Group::Scripting && rename::concerns_scripts(state) {
        write_script(state, command, args, out);
    } else {
        args.write_request(out);
    }
}

#[cold]
fn write_script(state: &State, command: &Command, args: Args, out: &mut Vec<u8>) {
    match source(state, command, &args[1]) {
        Ok(source) => with_source(args, &guarded(state, &source)).as_args().write_request(out),
        // The server echoes the error, which so gets its place among the replies of a transaction.
        Err(error) => write_request(out, &[b"EVAL", b"return {err=ARGV[1]}", b"0", error.text()]),
    }
}

/// The script that is `called` by its text or digest. It compiles by itself, so it cannot end the scope of the guard.
fn source(state: &State, command: &Command, called: &[u8]) -> Result<Vec<u8>, CmdError> {
    let mut scripts = state.scripts.eval();
    let scripts = scripts.get_or_insert_default();
    if command.is(Fact::CallsDigest) {
        return Ok(scripts.find(called).ok_or(NO_SCRIPT)?.1.source().to_vec());
    }
    scripts.add(called, false).map_err(CmdError::with)?;
    state.scripts.note_scripts(Some(scripts));
    Ok(called.to_vec())
}

fn guarded(state: &State, source: &[u8]) -> Vec<u8> {
    let (mut renamed, mut originals) = (String::new(), String::new());
    for (own, new) in &rename::for_scripts(state) {
        renamed += &format!("['{own}']=true,");
        if !new.is_empty() {
            originals += &format!("['{}']='{own}',", eval::digest(&to_bytes(new)).escape_ascii());
        }
    }
    let guard = include_str!("guard.lua")
        .replace('\n', " ")
        .replace("$RENAMED", &renamed)
        .replace("$ORIGINALS", &originals);
    let flags_len =
        if source.starts_with(b"#!") { memchr::memchr(b'\n', source).map_or(0, |end| end + 1) } else { 0 };
    let (flags, body) = source.split_at(flags_len);
    [flags, guard.as_bytes(), body].concat()
}
