//! COMMAND: information about the command table.

use super::syntax::{self, Argument, Shape};
use crate::command::cluster::sentinel::port::offers;
use crate::engine::error::{self, CmdError};
use crate::engine::parse::is;
use crate::engine::table::command::{Command, Cx, Flags, Group, category, command, flag, flags};
use crate::engine::table::facts::Fact;
use crate::engine::table::inspect::Inspect;
use crate::engine::table::spec::{self, Begin, Find, KeySpec, Usage};
use crate::engine::table::{self, Row};
use crate::text::glob::Glob;
use shoal_protocol::resp::{Args, Output};

const FLAGS: Flags = flags([flag::LOADING, flag::STALE]);

/// The commands of this family.
pub(crate) const COMMANDS: &[Command] = &[command("command", -1, Group::Server, command_)
    .fact(Fact::OfSentinel)
    .flags(FLAGS)
    .categories(category::CONNECTION)
    .tips(ORDERLESS)
    .complexity("O(N)")
    .doc("2.8.13", "", "Returns detailed information about all commands.")
    .subcommands(&[
        sub("command|count", 2, count).doc("2.8.13", "", "Returns a count of commands."),
        sub("command|docs", -2, docs).tips(ORDERLESS).complexity("O(N)").doc(
            "7.0.0",
            "[command-name [command-name ...]]",
            "Returns documentary information about one, multiple or all commands.",
        ),
        sub("command|getkeys", -3, getkeys).inspect(&Inspect::wrapping(2)).complexity("O(N)").doc(
            "2.8.13",
            "command [arg [arg ...]]",
            "Extracts the key names from an arbitrary command.",
        ),
        sub("command|getkeysandflags", -3, getkeysandflags)
            .inspect(&Inspect::wrapping(2))
            .complexity("O(N)")
            .doc(
                "7.0.0",
                "command [arg [arg ...]]",
                "Extracts the key names and access flags for an arbitrary command.",
            ),
        sub("command|help", 2, help).doc(
            "5.0.0",
            "",
            "Returns helpful text about the different subcommands.",
        ),
        sub("command|info", -2, info)
            .tips(ORDERLESS)
            .complexity("O(N)")
            .history(&[("7.0.0", "Allowed to be called with no argument to get info on all commands.")])
            .doc(
                "2.8.13",
                "[command-name [command-name ...]]",
                "Returns information about one, multiple or all commands.",
            ),
        sub("command|list", -2, list).tips(ORDERLESS).complexity("O(N)").doc(
            "7.0.0",
            "[FILTERBY <MODULE module-name | ACLCAT category | PATTERN pattern>]",
            "Returns a list of command names.",
        ),
    ])];

const ORDERLESS: &[&str] = &["nondeterministic_output_order"];

const fn sub(name: &'static str, arity: i32, run: crate::engine::table::command::Run) -> Command {
    command(name, arity, Group::Server, run).flags(FLAGS).categories(category::CONNECTION)
}

/// The names of flags in COMMAND INFO, in its order.
const FLAG_NAMES: &[(Flags, &str)] = &[
    (flag::WRITE, "write"),
    (flag::READONLY, "readonly"),
    (flag::DENYOOM, "denyoom"),
    (flag::MODULE, "module"),
    (flag::ADMIN, "admin"),
    (flag::PUBSUB, "pubsub"),
    (flag::NOSCRIPT, "noscript"),
    (flag::BLOCKING, "blocking"),
    (flag::LOADING, "loading"),
    (flag::STALE, "stale"),
    (flag::SKIP_MONITOR, "skip_monitor"),
    (flag::SKIP_SLOWLOG, "skip_slowlog"),
    (flag::ASKING, "asking"),
    (flag::FAST, "fast"),
    (flag::NO_AUTH, "no_auth"),
    (flag::NO_MANDATORY_KEYS, "no_mandatory_keys"),
    (flag::NO_ASYNC_LOADING, "no_async_loading"),
    (flag::NO_MULTI, "no_multi"),
    (flag::MOVABLE_KEYS, "movablekeys"),
    (flag::ALLOW_BUSY, "allow_busy"),
];

/// The ACL categories in the order of COMMAND INFO.
pub(crate) const CATEGORY_NAMES: &[&str] = &[
    "keyspace",
    "read",
    "write",
    "set",
    "sortedset",
    "list",
    "hash",
    "string",
    "bitmap",
    "hyperloglog",
    "geo",
    "stream",
    "pubsub",
    "admin",
    "fast",
    "slow",
    "blocking",
    "dangerous",
    "connection",
    "transaction",
    "scripting",
    "bloom",
    "search",
    "json",
];

/// Those of `rows` whose commands the client can use on its port.
fn offered(cx: &Cx, rows: impl IntoIterator<Item = &'static Row>) -> Vec<&'static Row> {
    rows.into_iter().filter(|row| offers(cx.client, row)).collect()
}

/// COMMAND
fn command_(cx: &mut Cx, _: Args) -> Result<(), CmdError> {
    let rows = offered(cx, table::rows());
    cx.out.array(rows.len());
    rows.iter().for_each(|row| describe(cx.out, row));
    Ok(())
}

/// COMMAND COUNT
fn count(cx: &mut Cx, _: Args) -> Result<(), CmdError> {
    cx.out.int(offered(cx, table::rows()).len() as i64);
    Ok(())
}

/// COMMAND INFO [command-name ...]
fn info(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let names = args.from(2);
    if names.is_empty() {
        return command_(cx, args);
    }
    cx.out.array(names.len());
    for name in names {
        match table::by_name(name).filter(|row| offers(cx.client, row)) {
            Some(row) => describe(cx.out, row),
            None => cx.out.null(),
        }
    }
    Ok(())
}

/// COMMAND LIST [FILTERBY MODULE name | ACLCAT category | PATTERN pattern]
fn list(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    if args.len() != 2 && !(args.len() == 5 && args[2].eq_ignore_ascii_case(b"filterby")) {
        return Err(error::SYNTAX);
    }
    let all = offered(cx, table::all()).into_iter();
    let names: Vec<&str> = match args.get(3).map(<[u8]>::to_ascii_lowercase).as_deref() {
        None => all.map(|row| row.command.name).collect(),
        Some(b"module") => {
            let rows = all.filter(|row| row.command.group.module().is_some_and(|name| is(&args[4], name)));
            rows.map(|row| row.command.name).collect()
        }
        Some(b"aclcat") => {
            let wanted = String::from_utf8_lossy(&args[4]).to_ascii_lowercase();
            let rows = all.filter(|row| row.command.is_in_category(&wanted));
            rows.map(|row| row.command.name).collect()
        }
        Some(b"pattern") => {
            let glob = Glob::new(&args[4], true);
            let rows = all.filter(|row| glob.matches(row.command.name.as_bytes()));
            rows.map(|row| row.command.name).collect()
        }
        Some(_) => return Err(error::SYNTAX),
    };
    cx.out.array(names.len());
    names.iter().for_each(|name| cx.out.bulk(name.as_bytes()));
    Ok(())
}

/// COMMAND GETKEYS command [arg ...]
fn getkeys(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let keys = keys_of(cx, args.from(2))?;
    cx.out.array(keys.len());
    keys.iter().for_each(|(at, _)| cx.out.bulk(&args[at + 2]));
    Ok(())
}

/// COMMAND GETKEYSANDFLAGS command [arg ...]
fn getkeysandflags(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let keys = keys_of(cx, args.from(2))?;
    cx.out.array(keys.len());
    for (at, usage) in keys {
        cx.out.array(2);
        cx.out.bulk(&args[at + 2]);
        write_usage(cx.out, usage);
    }
    Ok(())
}

/// The positions of the keys in a request and the access to each.
fn keys_of(cx: &Cx, args: Args) -> Result<Vec<(usize, &'static [Usage])>, CmdError> {
    let row = table::find_any_count(args)
        .filter(|row| offers(cx.client, row))
        .ok_or(CmdError::new("ERR Invalid command specified"))?;
    if row.command.keys.iter().all(|spec| spec.usage == spec::NO_KEY) {
        return Err(CmdError::new("ERR The command has no key arguments"));
    }
    if !row.command.takes(args.len()) {
        return Err(CmdError::new("ERR Invalid number of arguments specified for command"));
    }
    let mut keys = Vec::new();
    let valid = spec::visit(row.command, args, &mut |at, usage| keys.push((at, usage)));
    if valid && !keys.is_empty() {
        Ok(keys)
    } else if row.command.flags.has(flag::NO_MANDATORY_KEYS) {
        Ok(Vec::new())
    } else {
        Err(CmdError::new("ERR Invalid arguments specified for command"))
    }
}

/// COMMAND DOCS [command-name ...]
fn docs(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let names = args.from(2);
    let rows: Vec<&Row> = if names.is_empty() {
        offered(cx, table::rows())
    } else {
        offered(cx, names.into_iter().filter_map(table::by_name))
    };
    cx.out.map(rows.len());
    rows.into_iter().for_each(|row| document(cx.out, row));
    Ok(())
}

/// COMMAND HELP
fn help(cx: &mut Cx, _: Args) -> Result<(), CmdError> {
    crate::engine::table::command::reply_help(
        cx.out,
        "COMMAND",
        &[
            "(no subcommand)",
            "    Return details about all commands.",
            "COUNT",
            "    Return the total number of commands in this server.",
            "LIST",
            "    Return a list of all commands in this server.",
            "INFO [<command-name> ...]",
            "    Return details about multiple commands.",
            "    If no command names are given, documentation details for all",
            "    commands are returned.",
            "DOCS [<command-name> ...]",
            "    Return documentation details about multiple commands.",
            "    If no command names are given, documentation details for all",
            "    commands are returned.",
            "GETKEYS <full-command>",
            "    Return the keys from a full command.",
            "GETKEYSANDFLAGS <full-command>",
            "    Return the keys and the access flags from a full command.",
        ],
    );
    Ok(())
}

/// Writes a row in the format of COMMAND INFO.
fn describe(out: &mut Output, row: &Row) {
    let command = row.command;
    let (first, last, step) = command.key_range();
    out.array(10);
    out.bulk(command.name.as_bytes());
    out.int(command.arity.into());
    let all_flags = command.all_flags();
    let names: Vec<&str> =
        FLAG_NAMES.iter().filter(|(flag, _)| all_flags.has(*flag)).map(|(_, name)| *name).collect();
    out.set(names.len());
    names.iter().for_each(|name| out.simple(name));
    out.int(first);
    out.int(last);
    out.int(step);
    let categories: Vec<_> =
        CATEGORY_NAMES.iter().filter(|category| command.is_in_category(category)).collect();
    out.set(categories.len());
    categories.iter().for_each(|category| out.simple(format!("@{category}")));
    out.set(command.tips.len());
    command.tips.iter().for_each(|tip| out.bulk(tip.as_bytes()));
    out.set(command.keys.len());
    command.keys.iter().for_each(|spec| describe_keys(out, spec));
    out.array(row.subcommands.len());
    row.subcommands.iter().for_each(|row| describe(out, row));
}

fn describe_keys(out: &mut Output, spec: &KeySpec) {
    let note = note(spec.begin);
    out.map(3 + usize::from(note.is_some()));
    if let Some(note) = note {
        out.bulk(b"notes");
        out.bulk(note.as_bytes());
    }
    out.bulk(b"flags");
    write_usage(out, spec.usage);
    out.bulk(b"begin_search");
    out.map(2);
    out.bulk(b"type");
    match spec.begin {
        Begin::Index(index) => {
            out.bulk(b"index");
            out.bulk(b"spec");
            out.map(1);
            pair(out, "index", index as i64);
        }
        Begin::Keyword(word, from) => {
            out.bulk(b"keyword");
            out.bulk(b"spec");
            out.map(2);
            out.bulk(b"keyword");
            out.bulk(word.as_bytes());
            pair(out, "startfrom", from.into());
        }
        Begin::SortPatterns | Begin::SortStore => unknown(out),
    }
    out.bulk(b"find_keys");
    out.map(2);
    out.bulk(b"type");
    match spec.find {
        _ if note.is_some() => unknown(out),
        Find::Range { last, step, limit } => {
            out.bulk(b"range");
            out.bulk(b"spec");
            out.map(3);
            pair(out, "lastkey", last.into());
            pair(out, "keystep", step as i64);
            pair(out, "limit", limit as i64);
        }
        Find::Count { count, first, step } => {
            out.bulk(b"keynum");
            out.bulk(b"spec");
            out.map(3);
            pair(out, "keynumidx", count as i64);
            pair(out, "firstkey", first as i64);
            pair(out, "keystep", step as i64);
        }
    }
}

fn unknown(out: &mut Output) {
    out.bulk(b"unknown");
    out.bulk(b"spec");
    out.map(0);
}

/// The note in COMMAND INFO for keys that no specification can describe.
fn note(begin: Begin) -> Option<&'static str> {
    match begin {
        Begin::Index(_) | Begin::Keyword(..) => None,
        Begin::SortPatterns => Some(
            "For the optional BY/GET keyword. It is marked 'unknown' because the key names derive from the content of \
             the key we sort",
        ),
        Begin::SortStore => Some(
            "For the optional STORE keyword. It is marked 'unknown' because the keyword can appear anywhere in the \
             argument array",
        ),
    }
}

fn pair(out: &mut Output, name: &str, value: i64) {
    out.bulk(name.as_bytes());
    out.int(value);
}

fn write_usage(out: &mut Output, usage: &[Usage]) {
    out.set(usage.len());
    usage.iter().for_each(|usage| out.simple(usage.name()));
}

impl Usage {
    /// The name in COMMAND INFO.
    fn name(self) -> &'static str {
        match self {
            Usage::RO => "RO",
            Usage::RW => "RW",
            Usage::OW => "OW",
            Usage::RM => "RM",
            Usage::Access => "access",
            Usage::Update => "update",
            Usage::Insert => "insert",
            Usage::Delete => "delete",
            Usage::NotKey => "not_key",
            Usage::Incomplete => "incomplete",
            Usage::VariableFlags => "variable_flags",
        }
    }
}

/// Writes a row in the format of COMMAND DOCS.
fn document(out: &mut Output, row: &Row) {
    let command = row.command;
    out.bulk(command.name.as_bytes());
    let map = out.deferred_map();
    let mut len = 3;
    out.bulk(b"summary");
    out.bulk(command.summary.as_bytes());
    out.bulk(b"since");
    out.bulk(command.since.as_bytes());
    out.bulk(b"group");
    out.bulk(command.group.name().as_bytes());
    if row.subcommands.is_empty() {
        len += 1;
        out.bulk(b"complexity");
        out.bulk(command.complexity.as_bytes());
    }
    if let Some(module) = command.group.module() {
        len += 1;
        out.bulk(b"module");
        out.bulk(module.as_bytes());
    }
    if let Some((since, instead)) = command.deprecated {
        len += 3;
        out.bulk(b"doc_flags");
        out.set(1);
        out.simple("deprecated");
        out.bulk(b"deprecated_since");
        out.bulk(since.as_bytes());
        out.bulk(b"replaced_by");
        out.bulk(instead.as_bytes());
    }
    if !command.history.is_empty() {
        len += 1;
        out.bulk(b"history");
        out.set(command.history.len());
        for (version, change) in command.history {
            out.array(2);
            out.bulk(version.as_bytes());
            out.bulk(change.as_bytes());
        }
    }
    let arguments = syntax::parse(command.syntax).unwrap_or_default();
    if !arguments.is_empty() {
        len += 1;
        out.bulk(b"arguments");
        write_arguments(out, &arguments, &mut KeyCount { next: 0, specs: command.keys.len() });
    }
    if !row.subcommands.is_empty() {
        len += 1;
        out.bulk(b"subcommands");
        out.map(row.subcommands.len());
        row.subcommands.iter().for_each(|row| document(out, row));
    }
    out.set_deferred(map, len);
}

/// Numbers the keys of a command by their specifications.
struct KeyCount {
    next: usize,
    specs: usize,
}

fn write_arguments(out: &mut Output, arguments: &[Argument], keys: &mut KeyCount) {
    out.array(arguments.len());
    for argument in arguments {
        write_argument(out, argument, keys);
    }
}

fn write_argument(out: &mut Output, argument: &Argument, keys: &mut KeyCount) {
    let kind = argument.kind();
    let map = out.deferred_map();
    let mut len = 2;
    let text = |out: &mut Output, name: &str, value: &str| {
        out.bulk(name.as_bytes());
        out.bulk(value.as_bytes());
        1
    };
    text(out, "name", &argument.name);
    text(out, "type", kind);
    if argument.shape == Shape::Operand {
        len += text(out, "display_text", &argument.name);
    }
    if kind == "key" && keys.specs > 0 {
        len += 1;
        pair(out, "key_spec_index", keys.next.min(keys.specs - 1) as i64);
        keys.next += 1;
    }
    if let Some(token) = &argument.token {
        len += text(out, "token", token);
    }
    let flags = [
        (argument.optional, "optional"),
        (argument.multiple, "multiple"),
        (argument.multiple_token, "multiple_token"),
    ];
    let flags: Vec<&str> = flags.iter().filter(|(on, _)| *on).map(|(_, name)| *name).collect();
    if !flags.is_empty() {
        len += 1;
        out.bulk(b"flags");
        out.set(flags.len());
        flags.iter().for_each(|flag| out.simple(flag));
    }
    if let Shape::OneOf(children) | Shape::Block(children) = &argument.shape {
        len += 1;
        out.bulk(b"arguments");
        write_arguments(out, children, keys);
    }
    out.set_deferred(map, len);
}
