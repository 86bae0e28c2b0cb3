//! FUNCTION manages function libraries; FCALL calls their functions.

use super::{Busy, RUN, RUN_READ_ONLY};
use crate::cluster::metadata::{Setting, Settings};
use crate::command::server::container;
use crate::command::server::shared_settings;
use crate::config::optional::HAS_LUA;
use crate::engine::admit::lua;
use crate::engine::clock::Clock;
use crate::engine::error::CmdError;
use crate::engine::keys::Stray;
use crate::engine::run::script_run::{self, Script, log};
use crate::engine::table::command::{Command, Cx, Flags, Group, Merge, Spread, command, flag, flags};
use crate::engine::table::facts::Fact;
use crate::engine::table::facts::InProxy;
use crate::engine::table::shape::ReplyShape;
use crate::engine::table::spec;
use crate::ordered::CollectTree;
use crate::script::library::Libraries;
use crate::script::shebang::library_name;
use crate::script::stateful::{Loans, Stateful};
use crate::script::{Host, Style, Verdict};
use crate::state::State;
use crate::state::scripts::Machines;
use crate::state::transaction::Mode;
use crate::store::rdb;
use crate::text::glob::Glob;
use shoal_protocol::resp::{Args, Output, Proto};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

const CHANGE: Flags = flags([flag::NOSCRIPT, flag::WRITE, flag::SCRIPT]);
const ADD: Flags = flags([flag::NOSCRIPT, flag::WRITE, flag::DENYOOM, flag::SCRIPT]);
const TO_ALL: &[&str] = &["request_policy:all_shards", "response_policy:all_succeeded"];

/// The commands of this family.
pub(crate) const COMMANDS: &[Command] = &[
    command("fcall", -3, Group::Scripting, fcall)
        .fact(Fact::CallsFunction)
        .flags(RUN)
        .keys(spec::SCRIPT)
        .complexity("depends on the commands that are run")
        .doc("7.0.0", "function numkeys [key [key ...]] [arg [arg ...]]", "Invokes a function."),
    command("fcall_ro", -3, Group::Scripting, fcall_ro)
        .fact(Fact::CallsFunction)
        .flags(RUN_READ_ONLY)
        .keys(spec::SCRIPT_READ)
        .complexity("depends on the commands that are run")
        .doc("7.0.0", "function numkeys [key [key ...]] [arg [arg ...]]", "Invokes a read-only function."),
    command("function", -2, Group::Scripting, container)
        .doc("7.0.0", "", "A container for function commands.")
        .subcommands(&[
            command("function|delete", 3, Group::Scripting, function_delete)
                .in_proxy(InProxy::Passed)
                .flags(CHANGE)
                .tips(TO_ALL)
                .doc("7.0.0", "library-name", "Deletes a library and its functions."),
            command("function|dump", 2, Group::Scripting, function_dump)
                .flags(flags([flag::NOSCRIPT, flag::SCRIPT]))
                .complexity("O(N)")
                .doc("7.0.0", "", "Dumps all libraries into a serialized binary payload."),
            command("function|flush", -2, Group::Scripting, function_flush)
                .in_proxy(InProxy::Passed)
                .flags(CHANGE)
                .tips(TO_ALL)
                .complexity("O(N)")
                .doc("7.0.0", "[ASYNC | SYNC]", "Deletes all libraries and functions."),
            command("function|help", 2, Group::Scripting, function_help)
                .in_proxy(InProxy::Answered)
                .flags(flags([flag::LOADING, flag::STALE]))
                .doc("7.0.0", "", "Returns helpful text about the different subcommands."),
            command("function|kill", 2, Group::Scripting, function_kill)
                .spread(Spread::Nodes(Merge::Success))
                .flags(flags([flag::NOSCRIPT, flag::ALLOW_BUSY]))
                .tips(&["request_policy:all_shards", "response_policy:one_succeeded"])
                .doc("7.0.0", "", "Terminates a function during execution."),
            command("function|list", -2, Group::Scripting, function_list)
                .in_resp3(&ReplyShape::LIBRARIES)
                .in_proxy(InProxy::Passed)
                .flags(flags([flag::NOSCRIPT, flag::SCRIPT]))
                .tips(&["nondeterministic_output_order"])
                .complexity("O(N)")
                .doc(
                    "7.0.0",
                    "[LIBRARYNAME library-name-pattern] [WITHCODE]",
                    "Returns information about all libraries.",
                ),
            command("function|load", -3, Group::Scripting, function_load)
                .fact(Fact::Compiles)
                .in_proxy(InProxy::Passed)
                .flags(ADD)
                .tips(TO_ALL)
                .doc("7.0.0", "[REPLACE] function-code", "Creates a library."),
            command("function|restore", -3, Group::Scripting, function_restore)
                .flags(ADD)
                .tips(TO_ALL)
                .complexity("O(N)")
                .doc(
                    "7.0.0",
                    "serialized-value [FLUSH | APPEND | REPLACE]",
                    "Restores all libraries from a payload.",
                ),
            command("function|stats", 2, Group::Scripting, function_stats)
                .fact(Fact::RunsOnEach)
                .flags(flags([flag::NOSCRIPT, flag::ALLOW_BUSY]))
                .tips(&["nondeterministic_output", "request_policy:all_shards", "response_policy:special"])
                .doc("7.0.0", "", "Returns information about a function during execution."),
        ]),
];

const NOT_FOUND: CmdError = CmdError::new("ERR Function not found");
const BAD_NUMBER: CmdError = CmdError::new("ERR Bad number of keys provided");
/// Maximum loading time of a library in ms.
const LOAD_TIMEOUT_MS: i64 = 500;

/// FCALL function numkeys [key [key ...]] [arg [arg ...]]
fn fcall(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    run(cx, args, false)
}

/// FCALL_RO function numkeys [key [key ...]] [arg [arg ...]]
fn fcall_ro(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    run(cx, args, true)
}

fn run(cx: &mut Cx, args: Args, read_only: bool) -> Result<(), CmdError> {
    if !HAS_LUA {
        return Err(lua::hand_back(cx));
    }
    let (state, remote) = (cx.state, cx.keys.remote());
    let machines = script_run::machines(state, cx.stats, &remote);
    let name = std::str::from_utf8(&args[1]).unwrap_or_default();
    if let Some(remote) = &remote {
        return match stateful(state, name).filter(|library| remote.has_borrowed(library)) {
            Some(library) => run_in(cx, library.machine().as_ref(), args, read_only),
            None => run_in(cx, machines.functions.lock().as_ref(), args, read_only),
        };
    }
    let mut copies = state.scripts.copied_functions(machines);
    if copies.as_ref().is_none_or(|copies| copies.find(name).is_none()) {
        match stateful(state, name) {
            Some(library) => return run_stateful(cx, &library, args, read_only),
            None => copy_library(state, &mut copies, name, false),
        }
    }
    run_in(cx, copies.as_ref(), args, read_only)
}

/// The library of the function `name`, if it may keep something between calls.
fn stateful(state: &State, name: &str) -> Option<Arc<Stateful>> {
    state.scripts.functions().as_ref()?.library_of(name)?.stateful.clone()
}

/// Loads the library of the function `name`, if there is one, into `copies`.
fn copy_library(state: &State, copies: &mut Option<Libraries>, name: &str, may_have_state: bool) {
    let code = state.scripts.functions().as_ref().and_then(|main| {
        // It may have been replaced just now, by one that must not run in a worker's machine.
        let library = main.library_of(name).filter(|library| may_have_state || library.stateful.is_none());
        library.map(|library| library.code.clone())
    });
    // It has loaded in time once, and a busy machine must not make a call fail.
    let mut host = Load { clock: &mut Clock::new(), deadline_ms: i64::MAX };
    if let Some(Err(why)) = code.map(|code| copies.get_or_insert_default().load(&mut host, &code, true)) {
        tracing::warn!("the library of function {name} cannot be copied: {why}");
    }
}

/// Runs a function of a `library` with state on the partitions that the request holds.
fn run_stateful(cx: &mut Cx, library: &Arc<Stateful>, args: Args, read_only: bool) -> Result<(), CmdError> {
    let (state, mut own) = (cx.state, Loans::default());
    let is_sharded = state.keyspace.sharding().home(cx.client.db).is_none();
    let stray = match cx.keys.loans() {
        // A single node lets it wait for the script lock, with which nothing has to be saved or undone.
        Some(_) if !state.cluster.is_on() => Some(Stray::ScriptLock),
        Some(loans) => match borrow(state, loans, library, &args[1]) {
            Ok(Undo::Partial) if is_sharded => Some(Stray::Partition),
            // It must not meet a transaction halfway.
            Ok(Undo::Partial) if cx.keys.held().iter().any(|(_, held)| held.is_in_use(Mode::Write)) => {
                Some(Stray::ScriptLock)
            }
            Ok(_) => None,
            Err(Busy) => Some(Stray::ScriptLock),
        },
        None => lend(state, &mut own, library, &args[1]).err().map(|Busy| Stray::ScriptLock),
    };
    if let Some(stray) = stray {
        cx.keys.stray(stray);
        return Err(CmdError::new(script_run::GIVEN_UP));
    }
    run_in(cx, library.machine().as_ref(), args, read_only)
}

/// How much of what a function leaves in its library can be undone.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Undo {
    Complete,
    /// The library keeps a coroutine or an iterator, so nothing but a failure may undo the run.
    Partial,
}

/// Adds the `library` of the function that is `called` so to `loans`, and loads it if this is its first call.
fn lend(state: &State, loans: &mut Loans, library: &Arc<Stateful>, called: &[u8]) -> Result<(), Busy> {
    if !loans.borrow(library) {
        return Err(Busy);
    }
    let mut machine = library.machine();
    if machine.is_none() {
        copy_library(state, &mut machine, &String::from_utf8_lossy(called), true);
    }
    Ok(())
}

/// [`lend`] for a run that may be undone, unless its request has the library already.
fn borrow(state: &State, loans: &mut Loans, library: &Arc<Stateful>, called: &[u8]) -> Result<Undo, Busy> {
    if loans.contains(library) {
        return Ok(Undo::Complete);
    }
    lend(state, loans, library, called)?;
    Ok(if loans.save_last() { Undo::Complete } else { Undo::Partial })
}

fn run_in(cx: &mut Cx, libraries: Option<&Libraries>, args: Args, read_only: bool) -> Result<(), CmdError> {
    script_run::show(cx, args);
    let libraries = libraries.ok_or(NOT_FOUND)?;
    let name = std::str::from_utf8(&args[1]).map_err(|_| NOT_FOUND)?;
    let function = libraries.find(name).ok_or(NOT_FOUND)?;
    let (keys, rest) = script_run::split(args, &BAD_NUMBER)?;
    let script = Script {
        vm: libraries.vm(),
        function: function.function(),
        name: &function.name,
        flags: function.flags,
        style: Style::Function,
        read_only,
    };
    script_run::run(cx, &script, args, keys, rest)
}

/// The context of a library that is being loaded, which may only read the time.
struct Load<'x> {
    clock: &'x mut Clock,
    deadline_ms: i64,
}

impl Host for Load<'_> {
    fn is_script(&self) -> bool {
        false
    }

    fn call(&mut self, _: Args<'_>, _: &mut Output) -> Result<(), String> {
        Err("ERR no command can be run while a library is loaded".to_string())
    }

    fn may_run(&mut self, _: Args<'_>) -> Option<bool> {
        None
    }

    fn proto(&self) -> Proto {
        Proto::Resp2
    }

    fn set_proto(&mut self, _: Proto) {}

    fn log(&mut self, level: i64, text: &str) {
        log(level, text);
    }

    fn count_error(&mut self, _: &[u8]) {}

    fn interrupt(&mut self) -> Verdict {
        self.clock.look();
        if self.clock.unix_ms < self.deadline_ms {
            return Verdict::Continue;
        }
        Verdict::Kill("FUNCTION LOAD timeout")
    }

    fn is_due(&self) -> bool {
        false
    }
}

/// Loads one library.
fn load(
    clock: &mut Clock,
    libraries: &mut Libraries,
    source: &[u8],
    replace: bool,
) -> Result<String, CmdError> {
    let deadline_ms = clock.unix_ms + LOAD_TIMEOUT_MS;
    libraries.load(&mut Load { clock, deadline_ms }, source, replace).map_err(CmdError::with)
}

/// Loads a library of a snapshot, which `replaces` one of its name or fails.
pub(crate) fn load_saved(state: &State, source: &[u8], replaces: bool) -> Result<(), String> {
    let mut libraries = state.scripts.functions();
    let loaded = load(&mut Clock::new(), libraries.get_or_insert_default(), source, replaces);
    state.scripts.note_functions(libraries.as_ref());
    loaded.map(drop).map_err(|error| format!("a function library: {}", String::from_utf8_lossy(error.text())))
}

/// The libraries of this node as settings for its cluster; `None` if the script lock is taken.
pub(crate) fn libraries(state: &State) -> Option<Settings> {
    let _script_lock = state.scripts.try_lock()?;
    let settings = codes(&state.scripts.functions());
    Some(settings.into_iter().map(|(name, code)| (Setting::Library(name), Some(code))).collect())
}

fn codes(libraries: &Option<Libraries>) -> BTreeMap<String, Vec<u8>> {
    let all = libraries.iter().flat_map(|libraries| libraries.all());
    all.map(|(name, library)| (name.to_string(), library.code.to_vec())).collect_tree()
}

/// Replaces the libraries of this node with those agreed by the cluster; returns false if the script lock is
/// taken.
pub(crate) fn adopt(state: &State, clock: &mut Clock, wanted: BTreeMap<&str, &[u8]>) -> bool {
    let Some(_script_lock) = state.scripts.try_lock() else { return false };
    let mut libraries = state.scripts.functions();
    let present = codes(&libraries);
    let before: BTreeSet<(&str, &[u8])> =
        present.iter().map(|(name, code)| (&**name, &**code)).collect_tree();
    // What a client has changed here since stays.
    let is_open = |name: &str| state.cluster.open.contains(&Setting::Library(name.into()));
    let own = before.iter().copied().filter(|(name, _)| is_open(name));
    let wanted: BTreeMap<_, _> =
        wanted.into_iter().filter(|(name, _)| !is_open(name)).chain(own).collect_tree();
    let after = wanted.iter().map(|(name, code)| (*name, *code)).collect_tree();
    let mut changed = before.symmetric_difference(&after).map(|(name, _)| name.to_string()).peekable();
    if changed.peek().is_none() {
        return true;
    }
    let mut adopted = state.scripts.adopted.lock();
    // Earlier deletions are forgotten, or the set would grow for ever.
    adopted.retain(|name| wanted.contains_key(&**name));
    adopted.extend(changed);
    drop(adopted);
    // All libraries are loaded again, because a function may have moved from one to another.
    let mut fresh = load_all(clock, wanted);
    libraries.iter().for_each(|earlier| fresh.inherit(earlier));
    *libraries = Some(fresh);
    state.scripts.note_functions(libraries.as_ref());
    true
}

/// Loads the libraries of the cluster, by name, into a new machine.
fn load_all<'a>(clock: &mut Clock, codes: impl IntoIterator<Item = (&'a str, &'a [u8])>) -> Libraries {
    let mut fresh = Libraries::default();
    for (name, code) in codes {
        clock.look();
        if let Err(error) = load(clock, &mut fresh, code, true) {
            let why = String::from_utf8_lossy(error.text()).into_owned();
            tracing::warn!("the cluster's library {name} cannot be loaded: {why}");
        }
    }
    fresh
}

/// Gives `spare` machines the libraries of this node, unless they have them. If the function that is `called` so keeps
/// state, its library is added to `loans`.
pub(super) fn prepare(
    state: &State,
    spare: &Machines,
    loans: &mut Loans,
    called: &[u8],
) -> Result<Undo, Busy> {
    let mut libraries = state.scripts.copied_functions(spare);
    if libraries.is_none() {
        let all =
            state.scripts.try_lock().map(|_script_lock| codes(&state.scripts.functions())).ok_or(Busy)?;
        *libraries = Some(load_all(&mut Clock::new(), all.iter().map(|(name, code)| (&**name, &**code))));
    }
    let library = stateful(state, &String::from_utf8_lossy(called));
    library.map_or(Ok(Undo::Complete), |library| borrow(state, loans, &library, called))
}

/// The libraries that the cluster or the log knows; empty without either.
fn agreed(cx: &Cx, libraries: &Option<Libraries>) -> BTreeMap<String, Vec<u8>> {
    if cx.state.writes_effects() { codes(libraries) } else { BTreeMap::new() }
}

/// Sends the libraries that have changed since `before` to all nodes, or to the log.
fn agree(cx: &mut Cx, before: BTreeMap<String, Vec<u8>>) {
    if !cx.state.writes_effects() {
        return;
    }
    let after = codes(&cx.state.scripts.functions());
    let gone = before.keys().filter(|name| !after.contains_key(*name));
    let mut changes: Settings = gone.map(|name| (Setting::Library(name.clone()), None)).collect();
    let new = after.into_iter().filter(|(name, code)| before.get(name) != Some(code));
    changes.extend(new.map(|(name, code)| (Setting::Library(name), Some(code))));
    shared_settings::agree(cx, changes);
    shared_settings::await_open_changes(cx);
}

/// Whether this node has adopted exactly this change from another one: library `name` has this `code`, or is
/// gone if `None`. Cluster-aware clients send each change to every node and expect all to succeed, so every
/// node reports success for it once.
fn confirm(state: &State, libraries: &Option<Libraries>, name: &str, code: Option<&[u8]>) -> bool {
    let present = libraries.as_ref().and_then(|libraries| libraries.all().get(name));
    state.scripts.adopted.lock().remove(name) && present.map(|library| &*library.code) == code
}

/// FUNCTION LOAD [REPLACE] function-code
fn function_load(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    shared_settings::must_be_changeable(cx)?;
    let mut replace = false;
    for option in args.from(2).first(args.len() - 3) {
        if !option.eq_ignore_ascii_case(b"replace") {
            let option = String::from_utf8_lossy(option);
            return Err(CmdError::with(format!("ERR Unknown option given: {option}")));
        }
        replace = true;
    }
    let source = &args[args.len() - 1];
    must_have_lua(1)?;
    fits(cx, source.len())?;
    let state = cx.state;
    let mut libraries = state.scripts.functions();
    if let Ok((name, _)) = library_name(source)
        && confirm(state, &libraries, &name, Some(source))
    {
        cx.out.bulk(name.as_bytes());
        return Ok(());
    }
    let before = agreed(cx, &libraries);
    let all = libraries.get_or_insert_default();
    let name = load(cx.clock, all, source, replace)?;
    state.scripts.note_functions(Some(all));
    drop(libraries);
    agree(cx, before);
    cx.out.bulk(name.as_bytes());
    Ok(())
}

/// Only Lua can check libraries, or tell their functions. An import from a server that has none works without it.
fn must_have_lua(libraries: usize) -> Result<(), CmdError> {
    if HAS_LUA || libraries == 0 { Ok(()) } else { Err(lua::missing()) }
}

/// Checks that a library is small enough to be shared by the nodes of a cluster: its distribution blocks all
/// other cluster changes.
fn fits(cx: &Cx, bytes: usize) -> Result<(), CmdError> {
    const MAX_BYTES: usize = 512 * 1024;
    if cx.state.cluster.is_on() && bytes > MAX_BYTES {
        return Err(CmdError::new("ERR nodes of a cluster share no more than 512 KB of functions at once"));
    }
    Ok(())
}

/// FUNCTION DELETE library-name
fn function_delete(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    shared_settings::must_be_changeable(cx)?;
    let state = cx.state;
    let mut libraries = state.scripts.functions();
    let name = std::str::from_utf8(&args[2]).unwrap_or_default();
    if confirm(state, &libraries, name, None) {
        cx.out.ok();
        return Ok(());
    }
    let before = agreed(cx, &libraries);
    if !libraries.as_mut().is_some_and(|libraries| libraries.remove(name)) {
        return Err(CmdError::new("ERR Library not found"));
    }
    state.scripts.note_functions(libraries.as_ref());
    drop(libraries);
    agree(cx, before);
    cx.out.ok();
    Ok(())
}

/// FUNCTION FLUSH [ASYNC|SYNC]
fn function_flush(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    shared_settings::must_be_changeable(cx)?;
    let known = |word: &[u8]| word.eq_ignore_ascii_case(b"sync") || word.eq_ignore_ascii_case(b"async");
    if args.len() > 3 {
        return Err(crate::engine::error::bad_subcommand("FUNCTION", &args[1]));
    }
    if args.get(2).is_some_and(|word| !known(word)) {
        return Err(CmdError::new("ERR FUNCTION FLUSH only supports SYNC|ASYNC option"));
    }
    let before = cx.state.scripts.functions().take();
    cx.state.scripts.note_functions(None);
    agree(cx, codes(&before));
    cx.out.ok();
    Ok(())
}

/// FUNCTION LIST [LIBRARYNAME library-name-pattern] [WITHCODE]
fn function_list(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let (mut pattern, mut with_code) = (None, false);
    let mut options = args.from(2).iter();
    while let Some(option) = options.next() {
        if !with_code && option.eq_ignore_ascii_case(b"withcode") {
            with_code = true;
        } else if pattern.is_none() && option.eq_ignore_ascii_case(b"libraryname") {
            pattern = Some(options.next().ok_or(CmdError::new("ERR library name argument was not given"))?);
        } else {
            let option = String::from_utf8_lossy(option);
            return Err(CmdError::with(format!("ERR Unknown argument {option}")));
        }
    }
    let libraries = cx.state.scripts.functions();
    let all = libraries.iter().flat_map(|libraries| libraries.all());
    let glob = pattern.map(|pattern| Glob::new(pattern, true));
    let wanted: Vec<_> =
        all.filter(|(name, _)| glob.as_ref().is_none_or(|glob| glob.matches(name.as_bytes()))).collect();
    must_have_lua(wanted.len())?;
    cx.out.array(wanted.len());
    for (name, library) in wanted {
        cx.out.map(if with_code { 4 } else { 3 });
        cx.out.bulk(b"library_name");
        cx.out.bulk(name.as_bytes());
        cx.out.bulk(b"engine");
        cx.out.bulk(b"LUA");
        cx.out.bulk(b"functions");
        cx.out.array(library.functions.len());
        for function in library.functions.values() {
            cx.out.map(3);
            cx.out.bulk(b"name");
            cx.out.bulk(function.name.as_bytes());
            cx.out.bulk(b"description");
            match &function.description {
                Some(text) => cx.out.bulk(text),
                None => cx.out.null(),
            }
            cx.out.bulk(b"flags");
            cx.out.set(function.flags.names().count());
            function.flags.names().for_each(|name| cx.out.simple(name));
        }
        if with_code {
            cx.out.bulk(b"library_code");
            cx.out.bulk(&library.code);
        }
    }
    Ok(())
}

/// FUNCTION DUMP
fn function_dump(cx: &mut Cx, _: Args) -> Result<(), CmdError> {
    let libraries = cx.state.scripts.functions();
    let all = libraries.iter().flat_map(|libraries| libraries.all().values());
    if !crate::memory::may_copy(all.clone().map(|library| library.code.len()).sum()) {
        return Err(crate::engine::error::REPLY_TOO_LARGE);
    }
    cx.out.bulk(&rdb::dump_libraries(all.map(|library| &*library.code)));
    Ok(())
}

/// FUNCTION RESTORE serialized-value [FLUSH | APPEND | REPLACE]
fn function_restore(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    shared_settings::must_be_changeable(cx)?;
    if args.len() > 4 {
        return Err(crate::engine::error::bad_subcommand("FUNCTION", &args[1]));
    }
    let policy = args.get(3).unwrap_or(b"append").to_ascii_lowercase();
    if !matches!(policy.as_slice(), b"append" | b"replace" | b"flush") {
        return Err(CmdError::new(
            "ERR Wrong restore policy given, value should be either FLUSH, APPEND or REPLACE.",
        ));
    }
    let room = cx.keys.room_for_payload();
    let sources = rdb::restore_libraries(&args[2], &room).map_err(|error| match error {
        _ if room.is_exceeded() => crate::engine::error::TAKES_TOO_MUCH,
        rdb::RestoreError::Footer => CmdError::new("ERR DUMP payload version or checksum are wrong"),
        rdb::RestoreError::Format => CmdError::new("ERR failed loading the given functions payload"),
    })?;
    must_have_lua(sources.len())?;
    fits(cx, sources.iter().map(|source| source.len()).sum())?;
    let state = cx.state;
    let mut libraries = state.scripts.functions();
    let before = agreed(cx, &libraries);
    // All or nothing: the new libraries are loaded separately, and the previous ones are kept if that fails.
    let mut restored = Libraries::default();
    if policy != b"flush" {
        let present: Vec<Box<[u8]>> =
            libraries.iter().flat_map(|all| all.all().values().map(|library| library.code.clone())).collect();
        for source in present {
            load(cx.clock, &mut restored, &source, false)?;
        }
    }
    for source in sources {
        let name = library_name(&source).ok().filter(|(name, _)| restored.all().contains_key(name));
        if let (Some((name, _)), false) = (name, policy == b"replace") {
            if confirm(state, &libraries, &name, Some(&source)) {
                continue;
            }
            return Err(CmdError::with(format!("ERR Library {name} already exists")));
        }
        load(cx.clock, &mut restored, &source, policy == b"replace")?;
    }
    *libraries = Some(restored);
    state.scripts.note_functions(libraries.as_ref());
    drop(libraries);
    agree(cx, before);
    cx.out.ok();
    Ok(())
}

/// FUNCTION STATS
fn function_stats(cx: &mut Cx, _: Args) -> Result<(), CmdError> {
    let scripts = &cx.state.scripts;
    if scripts.slow(|slow| slow.is_some_and(|(slow, _)| !slow.is_function)) {
        return Err(script_run::busy(cx.state, cx.client.is_peer()));
    }
    let out = &mut *cx.out;
    out.map(2);
    out.bulk(b"running_script");
    scripts.slow(|slow| match slow {
        Some((slow, duration_ms)) => {
            out.map(3);
            out.bulk(b"name");
            out.bulk(slow.name.as_bytes());
            out.bulk(b"command");
            let request = slow.request.as_args();
            out.array(request.len());
            request.iter().for_each(|arg| out.bulk(arg));
            out.bulk(b"duration_ms");
            out.int(duration_ms);
        }
        None => out.null(),
    });
    let count =
        |count: &std::sync::atomic::AtomicUsize| count.load(std::sync::atomic::Ordering::Relaxed) as i64;
    out.bulk(b"engines");
    out.map(1);
    out.bulk(b"LUA");
    out.map(2);
    out.bulk(b"libraries_count");
    out.int(count(&scripts.figures.libraries));
    out.bulk(b"functions_count");
    out.int(count(&scripts.figures.functions));
    Ok(())
}

/// FUNCTION KILL
fn function_kill(cx: &mut Cx, _: Args) -> Result<(), CmdError> {
    super::kill(cx, true)
}

/// FUNCTION HELP
fn function_help(cx: &mut Cx, _: Args) -> Result<(), CmdError> {
    crate::engine::table::command::reply_help(
        cx.out,
        "FUNCTION",
        &[
            "LOAD [REPLACE] <FUNCTION CODE>",
            "    Create a new library with the given library name and code.",
            "DELETE <LIBRARY NAME>",
            "    Delete the given library.",
            "LIST [LIBRARYNAME PATTERN] [WITHCODE]",
            "    Return general information on all the libraries:",
            "    * Library name",
            "    * The engine used to run the Library",
            "    * Library description",
            "    * Functions list",
            "    * Library code (if WITHCODE is given)",
            "    It also possible to get only function that matches a pattern using LIBRARYNAME argument.",
            "STATS",
            "    Return information about the current function running:",
            "    * Function name",
            "    * Command used to run the function",
            "    * Duration in MS that the function is running",
            "    If no function is running, return nil",
            "    In addition, returns a list of available engines.",
            "KILL",
            "    Kill the current running function.",
            "FLUSH [ASYNC|SYNC]",
            "    Delete all the libraries.",
            "    When called without the optional mode argument, the behavior is determined by the",
            "    lazyfree-lazy-user-flush configuration directive. Valid modes are:",
            "    * ASYNC: Asynchronously flush the libraries.",
            "    * SYNC: Synchronously flush the libraries.",
            "DUMP",
            "    Return a serialized payload representing the current libraries, can be restored using FUNCTION RESTORE command",
            "RESTORE <PAYLOAD> [FLUSH | APPEND | REPLACE]",
            "    Restore the libraries represented by the given payload, it is possible to give a restore policy to",
            "    control how to handle existing libraries (default APPEND):",
            "    * FLUSH: delete all existing libraries.",
            "    * APPEND: appends the restored libraries to the existing libraries. On collision, abort.",
            "    * REPLACE: appends the restored libraries to the existing libraries, On collision, replace the old",
            "      libraries with the new libraries (notice that even on this option there is a chance of failure",
            "      in case of functions name collision with another library).",
        ],
    );
    Ok(())
}
