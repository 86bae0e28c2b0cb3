//! EVAL and its variants, and SCRIPT.

pub(crate) mod function;

use super::server::container;
use crate::cluster::key::Key;
use crate::cluster::metadata::{Agreed, Member};
use crate::config::optional::HAS_LUA;
use crate::engine::admit::lua;
use crate::engine::error::{self, CmdError};
use crate::engine::record::report;
use crate::engine::run::script_run::{self, Script};
use crate::engine::table;
use crate::engine::table::command::{Command, Cx, Flags, Group, Merge, Spread, command, flag, flags};
use crate::engine::table::facts::Fact;
use crate::engine::table::facts::InProxy;
use crate::engine::table::spec;
use crate::script::Style;
use crate::script::eval::{self, Digest, Source};
use crate::script::stateful::Loans;
use crate::state::State;
use crate::state::scripts::{Machines, Unkillable};
use shoal_protocol::resp::{Args, OwnedArgs};
use std::sync::Arc;

/// The flags of commands that run a script or a function.
pub(super) const RUN: Flags = flags([
    flag::NOSCRIPT,
    flag::STALE,
    flag::SKIP_MONITOR,
    flag::MAY_REPLICATE,
    flag::NO_MANDATORY_KEYS,
    flag::MOVABLE_KEYS,
    flag::SCRIPT,
]);
/// The flags of commands that run a script or a function which changes nothing.
pub(super) const RUN_READ_ONLY: Flags = flags([
    flag::NOSCRIPT,
    flag::STALE,
    flag::SKIP_MONITOR,
    flag::READONLY,
    flag::NO_MANDATORY_KEYS,
    flag::MOVABLE_KEYS,
    flag::SCRIPT,
]);

/// The commands of this family.
pub(crate) const COMMANDS: &[Command] = &[
    command("eval", -3, Group::Scripting, eval)
        .flags(RUN)
        .keys(spec::SCRIPT)
        .complexity("depends on the commands that are run")
        .doc("2.6.0", "script numkeys [key [key ...]] [arg [arg ...]]", "Executes a server-side Lua script."),
    command("eval_ro", -3, Group::Scripting, eval_ro)
        .flags(RUN_READ_ONLY)
        .keys(spec::SCRIPT_READ)
        .complexity("depends on the commands that are run")
        .doc(
            "7.0.0",
            "script numkeys [key [key ...]] [arg [arg ...]]",
            "Executes a read-only server-side Lua script.",
        ),
    command("evalsha", -3, Group::Scripting, evalsha)
        .fact(Fact::CallsDigest)
        .flags(RUN)
        .keys(spec::SCRIPT)
        .complexity("depends on the commands that are run")
        .doc(
            "2.6.0",
            "sha1 numkeys [key [key ...]] [arg [arg ...]]",
            "Executes a server-side Lua script by SHA1 digest.",
        ),
    command("evalsha_ro", -3, Group::Scripting, evalsha_ro)
        .fact(Fact::CallsDigest)
        .flags(RUN_READ_ONLY)
        .keys(spec::SCRIPT_READ)
        .complexity("depends on the commands that are run")
        .doc(
            "7.0.0",
            "sha1 numkeys [key [key ...]] [arg [arg ...]]",
            "Executes a read-only server-side Lua script by SHA1 digest.",
        ),
    command("script", -2, Group::Scripting, container)
        .doc("2.6.0", "", "A container for Lua scripts management commands.")
        .subcommands(&[
            command("script|debug", 3, Group::Scripting, script_debug).flags(flag::NOSCRIPT).doc(
                "3.2.0",
                "<YES | SYNC | NO>",
                "Sets the debug mode of server-side Lua scripts.",
            ),
            command("script|exists", -3, Group::Scripting, script_exists)
                .fact(Fact::KeepsScripts)
                .in_proxy(InProxy::Passed)
                .spread(Spread::Nodes(Merge::Greatest))
                .flags(flags([flag::NOSCRIPT, flag::SCRIPT]))
                .tips(&["request_policy:all_shards", "response_policy:agg_logical_and"])
                .complexity("O(N)")
                .doc(
                    "2.6.0",
                    "sha1 [sha1 ...]",
                    "Determines whether server-side Lua scripts exist in the script cache.",
                ),
            command("script|flush", -2, Group::Scripting, script_flush)
                .fact(Fact::KeepsScripts)
                .in_proxy(InProxy::Passed)
                .spread(Spread::Nodes(Merge::Same))
                .flags(flags([flag::NOSCRIPT, flag::SCRIPT]))
                .tips(&["request_policy:all_nodes", "response_policy:all_succeeded"])
                .complexity("O(N)")
                .history(&[("6.2.0", "Added the `ASYNC` and `SYNC` flushing mode modifiers.")])
                .doc("2.6.0", "[ASYNC | SYNC]", "Removes all server-side Lua scripts from the script cache."),
            command("script|help", 2, Group::Scripting, script_help)
                .in_proxy(InProxy::Answered)
                .flags(flags([flag::LOADING, flag::STALE]))
                .doc("5.0.0", "", "Returns helpful text about the different subcommands."),
            command("script|kill", 2, Group::Scripting, script_kill)
                .spread(Spread::Nodes(Merge::Success))
                .flags(flags([flag::NOSCRIPT, flag::ALLOW_BUSY]))
                .tips(&["request_policy:all_shards", "response_policy:one_succeeded"])
                .doc("2.6.0", "", "Terminates a server-side Lua script during execution."),
            command("script|load", 3, Group::Scripting, script_load)
                .fact(Fact::KeepsMemory)
                .fact(Fact::Compiles)
                .fact(Fact::KeepsScripts)
                .in_proxy(InProxy::Passed)
                .spread(Spread::Nodes(Merge::Same))
                .flags(flags([flag::NOSCRIPT, flag::STALE, flag::SCRIPT]))
                .tips(&["request_policy:all_nodes", "response_policy:all_succeeded"])
                .complexity("O(N)")
                .doc("2.6.0", "script", "Loads a server-side Lua script to the script cache."),
            command("script|show", 3, Group::Scripting, script_show)
                .spread(Spread::Nodes(Merge::Success))
                .flags(flags([flag::NOSCRIPT, flag::STALE, flag::SCRIPT]))
                .doc("8.0.0", "sha1", "Shows the source of a server-side Lua script."),
        ]),
];

pub(crate) const NO_SCRIPT: CmdError = CmdError::new("NOSCRIPT No matching script. Please use EVAL.");

/// EVAL script numkeys [key [key ...]] [arg [arg ...]]
fn eval(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    run_source(cx, args, false)
}

/// EVAL_RO script numkeys [key [key ...]] [arg [arg ...]]
fn eval_ro(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    run_source(cx, args, true)
}

/// EVALSHA sha1 numkeys [key [key ...]] [arg [arg ...]]
fn evalsha(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    run_digest(cx, args, false)
}

/// EVALSHA_RO sha1 numkeys [key [key ...]] [arg [arg ...]]
fn evalsha_ro(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    run_digest(cx, args, true)
}

fn run_source(cx: &mut Cx, args: Args, read_only: bool) -> Result<(), CmdError> {
    script_run::show(cx, args);
    let (state, stats) = (cx.state, cx.stats);
    run(cx, args, eval::digest(&args[1]), read_only, || {
        let mut scripts = state.scripts.eval();
        let scripts = scripts.get_or_insert_default();
        let digest = scripts.add(&args[1], false).map_err(CmdError::with)?;
        stats.evicted_scripts.add(std::mem::take(&mut scripts.evicted));
        state.scripts.note_scripts(Some(scripts));
        Ok(scripts.find(&digest).ok_or(NO_SCRIPT)?.1.original())
    })
}

fn run_digest(cx: &mut Cx, args: Args, read_only: bool) -> Result<(), CmdError> {
    script_run::show(cx, args);
    let (state, digest) = (cx.state, eval::parse_digest(&args[1]).ok_or(NO_SCRIPT)?);
    let mut is_missing = false;
    let result = run(cx, args, digest, read_only, || {
        let source =
            state.scripts.eval().as_ref().and_then(|scripts| Some(scripts.find(&digest)?.1.original()));
        is_missing = source.is_none();
        source.ok_or(NO_SCRIPT)
    });
    if is_missing {
        ask_for_source(cx);
    }
    result
}

/// Refuses a forwarded call of a script that this node lacks, so that its sender passes the source along. A transaction has brought
/// its scripts.
fn ask_for_source(cx: &mut Cx) {
    let may_ask = cx.client.author.node != 0 && !report::is_nested(cx.client);
    if may_ask && let Some(peer) = cx.client.peer_mut() {
        peer.refused = true;
        peer.lacks_script = true;
    }
}

/// Runs this machine's copy of the script with `digest`, which is made from the `original` if there is none.
fn run(
    cx: &mut Cx,
    request: Args,
    digest: Digest,
    read_only: bool,
    original: impl FnOnce() -> Result<Arc<Source>, CmdError>,
) -> Result<(), CmdError> {
    if !HAS_LUA {
        return Err(lua::hand_back(cx));
    }
    let (keys, args) = script_run::split(request, &error::NOT_AN_INTEGER)?;
    let remote = cx.keys.remote();
    let mut scripts = script_run::machines(cx.state, cx.stats, &remote).eval.lock();
    let (vm, script) = scripts.get_or_insert_default().copy(digest, original, CmdError::with)?;
    let (function, name, flags) = (script.function(), script.name(), script.flags);
    script_run::run(
        cx,
        &Script { vm, function, name, flags, style: Style::Script, read_only },
        request,
        keys,
        args,
    )
}

/// The digest in a request that runs a script by digest; `None` for other requests.
pub(crate) fn digest(request: Args<'_>) -> Option<&[u8]> {
    request.get(1).filter(|_| table::find(request).is_ok_and(|row| row.is(Fact::CallsDigest)))
}

/// Replaces the digest in a request with the source of the script.
pub(crate) fn with_source(request: Args, source: &[u8]) -> OwnedArgs {
    let read_only = table::find(request).is_ok_and(|row| row.command.flags.has(flag::READONLY));
    let mut own = OwnedArgs::new();
    own.push(if read_only { b"EVAL_RO" } else { b"EVAL" });
    own.push(source);
    request.from(2).iter().for_each(|arg| own.push(arg));
    own
}

/// The source of the script with this digest, if it is known on this node. Returns [`Busy`] while another
/// thread uses the scripts; the caller must then retry.
pub(crate) fn source(state: &State, digest: &[u8]) -> Result<Option<Vec<u8>>, Busy> {
    let scripts = state.scripts.main().eval.try_lock().ok_or(Busy)?;
    Ok(scripts.as_ref().and_then(|scripts| Some(scripts.find(digest)?.1.source().to_vec())))
}

/// Adds a script to those that this node knows, as EVAL does, unless it is invalid.
pub(crate) fn learn(state: &State, source: &[u8]) {
    let mut scripts = state.scripts.eval();
    let scripts = scripts.get_or_insert_default();
    let _invalid = scripts.add(source, false);
    state.scripts.note_scripts(Some(scripts));
}

/// Gives `spare` machines the libraries that `command` may need.
pub(crate) fn prepare(
    state: &State,
    spare: &Machines,
    loans: &mut Loans,
    command: &Command,
    args: Args,
) -> Result<function::Undo, Busy> {
    if command.is(Fact::CallsFunction) {
        function::prepare(state, spare, loans, &args[1])
    } else {
        Ok(function::Undo::Complete)
    }
}

/// Another thread uses the scripts or functions.
#[derive(Debug)]
pub(crate) struct Busy;

/// SCRIPT LOAD script
fn script_load(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    // The client's node has Lua. It checks and keeps the script, and runs it on this node's keys.
    if !HAS_LUA && cx.client.is_peer() {
        cx.out.bulk(&eval::digest(&args[2]));
        return Ok(());
    }
    let mut scripts = cx.state.scripts.eval();
    let scripts = scripts.get_or_insert_default();
    let digest = scripts.add(&args[2], true).map_err(CmdError::with)?;
    cx.state.scripts.note_scripts(Some(scripts));
    cx.out.bulk(&digest);
    Ok(())
}

/// SCRIPT EXISTS sha1 [sha1 ...]
fn script_exists(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let scripts = cx.state.scripts.eval();
    cx.out.array(args.len() - 2);
    for digest in args.from(2) {
        let known = scripts.as_ref().is_some_and(|scripts| scripts.find(digest).is_some());
        cx.out.int(known.into());
    }
    Ok(())
}

/// SCRIPT SHOW sha1
fn script_show(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let scripts = cx.state.scripts.eval();
    let (_, script) = scripts.as_ref().and_then(|scripts| scripts.find(&args[2])).ok_or(NO_SCRIPT)?;
    cx.out.bulk(script.source());
    Ok(())
}

/// SCRIPT FLUSH [ASYNC|SYNC]
fn script_flush(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let known = |word: &[u8]| word.eq_ignore_ascii_case(b"sync") || word.eq_ignore_ascii_case(b"async");
    if args.len() > 3 || args.get(2).is_some_and(|word| !known(word)) {
        return Err(CmdError::new("ERR SCRIPT FLUSH only support SYNC|ASYNC option"));
    }
    flush(cx.state);
    let cluster = &cx.state.cluster;
    if !cluster.is_gateway() && cluster.gateways.knows_any() {
        // The only gateway that runs the request itself is its client's, unless that has passed a transaction on.
        let has_run_at = if report::is_nested(cx.client) { 0 } else { cx.client.author.node };
        let value = format!("{has_run_at:x} {:x}", fastrand::u64(..));
        cx.client.conditions.share(cx.state, vec![Key::ScriptFlush.entry(Some(value.into()))]);
    }
    cx.out.ok();
    Ok(())
}

fn flush(state: &State) {
    let mut scripts = state.scripts.eval();
    *scripts = None;
    state.scripts.note_scripts(None);
}

/// Has a gateway follow a SCRIPT FLUSH that another node has got since the settings `before`. Returns false if that must be tried again.
pub(crate) fn adopt_flush(state: &State, before: Option<&Agreed>, settings: &Agreed) -> bool {
    let (latest, own) = (Key::ScriptFlush.value_in(settings), format!("{:x} ", state.cluster.me()));
    let is_new = before.is_some_and(|before| Key::ScriptFlush.value_in(before) != latest);
    if !state.cluster.is_gateway() || !is_new || latest.is_none_or(|it| it.starts_with(own.as_bytes())) {
        return true;
    }
    state.scripts.try_lock().map(|_script_lock| flush(state)).is_some()
}

/// SCRIPT KILL
fn script_kill(cx: &mut Cx, _: Args) -> Result<(), CmdError> {
    kill(cx, false)
}

/// Implements SCRIPT KILL and FUNCTION KILL.
pub(super) fn kill(cx: &mut Cx, function: bool) -> Result<(), CmdError> {
    match cx.state.scripts.kill(function) {
        Ok(()) => cx.out.ok(),
        Err(Unkillable::NotBusy) => {
            return Err(CmdError::with(format!(
                "NOTBUSY No scripts in execution right now{}.",
                unasked(cx.state)
            )));
        }
        Err(Unkillable::Wrote) => {
            return Err(CmdError::new(
                "UNKILLABLE Sorry the script already executed write commands against the dataset. You can either wait the \
                 script termination or kill the server in a hard way using the SHUTDOWN NOSAVE command.",
            ));
        }
        Err(Unkillable::Other) => return Err(script_run::busy(cx.state, cx.client.is_peer())),
    }
    Ok(())
}

/// The part of an error message that lists the unreachable nodes, on which scripts may be running; empty if
/// there are none.
fn unasked(state: &State) -> String {
    let cluster = &state.cluster;
    let (map, doubted) = (cluster.map(), cluster.doubted());
    let is_silent =
        |member: &&Member| !member.witness && (!map.serves(member.id) || doubted.contains(&member.id));
    let silent: Vec<String> = map.members.values().filter(is_silent).map(Member::name).collect();
    if silent.is_empty() {
        return String::new();
    }
    format!(" at the nodes that can be asked, which {} cannot", silent.join(" and "))
}

/// SCRIPT DEBUG YES|SYNC|NO
fn script_debug(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    match args[2].to_ascii_lowercase().as_slice() {
        b"no" => cx.out.ok(),
        b"yes" | b"sync" => return Err(CmdError::new("ERR There is no debugger of scripts")),
        _ => return Err(CmdError::new("ERR Use SCRIPT DEBUG YES/SYNC/NO")),
    }
    Ok(())
}

/// SCRIPT HELP
fn script_help(cx: &mut Cx, _: Args) -> Result<(), CmdError> {
    crate::engine::table::command::reply_help(
        cx.out,
        "SCRIPT",
        &[
            "DEBUG (YES|SYNC|NO)",
            "    Set the debug mode for subsequent scripts executed.",
            "EXISTS <sha1> [<sha1> ...]",
            "    Return information about the existence of the scripts in the script cache.",
            "FLUSH [ASYNC|SYNC]",
            "    Flush the Lua scripts cache. Very dangerous on replicas.",
            "    When called without the optional mode argument, the behavior is determined by the",
            "    lazyfree-lazy-user-flush configuration directive. Valid modes are:",
            "    * ASYNC: Asynchronously flush the scripts cache.",
            "    * SYNC: Synchronously flush the scripts cache.",
            "KILL",
            "    Kill the currently executing Lua script.",
            "LOAD <script>",
            "    Load a script into the scripts cache without executing it.",
        ],
    );
    Ok(())
}
