//! OBJECT: metadata of a key's value.

use crate::command::server::container;
use crate::engine::error::CmdError;
use crate::engine::table::command::{Command, Cx, Group, category, command, flag, flags, reply_help};
use crate::engine::table::facts::Fact;
use crate::engine::table::spec;
use shoal_protocol::resp::Args;

/// The commands of this family.
pub(crate) const COMMANDS: &[Command] = &[command("object", -2, Group::Generic, container)
    .doc("2.2.3", "", "A container for object introspection commands.")
    .subcommands(&[
        sub("object|encoding", encoding).doc("2.2.3", "key", "Returns the internal encoding of an object."),
        sub("object|freq", freq).fact(Fact::NeedsPrimary).doc(
            "4.0.0",
            "key",
            "Returns the logarithmic access frequency counter of an object.",
        ),
        command("object|help", 2, Group::Generic, help)
            .flags(flags([flag::LOADING, flag::STALE]))
            .categories(category::KEYSPACE)
            .doc("6.2.0", "", "Returns helpful text about the different subcommands."),
        sub("object|idletime", idletime).fact(Fact::NeedsPrimary).doc(
            "2.2.3",
            "key",
            "Returns the time since the last access to an object.",
        ),
        sub("object|refcount", refcount).doc(
            "2.2.3",
            "key",
            "Returns the reference count of a value of a key.",
        ),
    ])];

const fn sub(name: &'static str, run: crate::engine::table::command::Run) -> Command {
    command(name, 3, Group::Generic, run)
        .fact(Fact::Introspects)
        .flags(flag::READONLY)
        .keys(spec::SUB_READ_META)
        .categories(category::KEYSPACE)
        .tips(&["nondeterministic_output"])
}

/// OBJECT ENCODING key
fn encoding(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    match cx.keys.peek_and_expire(&args[2]) {
        Some(entry) => cx.out.bulk(entry.encoding().as_bytes()),
        None => cx.out.null(),
    }
    Ok(())
}

/// OBJECT REFCOUNT key. Values are not shared between keys.
fn refcount(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    match cx.keys.peek_and_expire(&args[2]) {
        Some(_) => cx.out.int(1),
        None => cx.out.null(),
    }
    Ok(())
}

/// OBJECT IDLETIME key
fn idletime(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let (recorder, now_ms) = (cx.keys.recorder(), cx.keys.now_ms);
    match cx.keys.peek_and_expire(&args[2]).map(|entry| entry.clock()) {
        None => cx.out.null(),
        Some(_) if !recorder.has_idle_time() => {
            return Err(CmdError::new(
                "ERR An LFU maxmemory policy is selected, idle time not tracked. Please note that when switching \
                 between policies at runtime LRU and LFU data will take some time to adjust.",
            ));
        }
        Some(clock) => cx.out.int(recorder.idle_s(clock, now_ms) as i64),
    }
    Ok(())
}

/// OBJECT FREQ key
fn freq(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let (recorder, now_ms) = (cx.keys.recorder(), cx.keys.now_ms);
    match cx.keys.peek_and_expire(&args[2]).map(|entry| entry.clock()) {
        None => cx.out.null(),
        Some(clock) if recorder.has_frequency() => cx.out.int(recorder.frequency(clock, now_ms).into()),
        Some(_) => {
            return Err(CmdError::new(
                "ERR An LFU maxmemory policy is not selected, access frequency not tracked. Please note that when \
                 switching between policies at runtime LRU and LFU data will take some time to adjust.",
            ));
        }
    }
    Ok(())
}

/// OBJECT HELP
fn help(cx: &mut Cx, _: Args) -> Result<(), CmdError> {
    reply_help(
        cx.out,
        "OBJECT",
        &[
            "ENCODING <key>",
            "    Return the kind of internal representation used in order to store the value",
            "    associated with a <key>.",
            "FREQ <key>",
            "    Return the access frequency index of the <key>. The returned integer is",
            "    proportional to the logarithm of the recent access frequency of the key.",
            "IDLETIME <key>",
            "    Return the idle time of the <key>, that is the approximated number of",
            "    seconds elapsed since the last access to the key.",
            "REFCOUNT <key>",
            "    Return the number of references of the value associated with the specified",
            "    <key>.",
        ],
    );
    Ok(())
}
