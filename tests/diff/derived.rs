//! Rows for the commands of Shoal's table that the grammar lacks, derived from the arguments in COMMAND DOCS. So a new
//! command is drawn without anybody writing a row for it.

use std::io;

use shoal::internals::engine::table;
use shoal::internals::engine::table::command::flag;
use shoal_testkit::Value;
use shoal_testkit::resp::Client;

use crate::commands::FAMILIES;
use crate::grammar::{Arg, Reply, Row, Type, row};

/// Commands whose requests or replies concern one server: its memory, its peers, its slots, or its own format of a value.
const LEFT_OUT: &[&str] = &["bigkeys", "clusterscan", "dump", "lolwut", "memory|usage", "migrate"];

/// The tags that are drawn.
pub const TAGS: &[&str] = &["red", "green", "blue"];

/// A row for each command that reads or writes keys, and is in no family of the grammar.
pub fn rows(server: &mut Client) -> io::Result<Vec<&'static Row>> {
    let written: Vec<&Row> = FAMILIES.iter().flat_map(|(_, parts)| parts.iter().copied().flatten()).collect();
    let mut rows = Vec::new();
    for command in table::all().map(|row| row.command) {
        let name = command.name.replace('|', " ").to_uppercase();
        let has_row = written.iter().any(|row| row.name == name || row.command() == name);
        let is_about_keys = !command.keys.is_empty() || table::is_whole(command);
        if has_row
            || crate::modules::has_command(name.as_bytes())
            || !is_about_keys
            || !command.flags.any(flag::READONLY | flag::WRITE)
            || LEFT_OUT.contains(&command.name)
        {
            continue;
        }
        let docs = server.call(&["COMMAND", "DOCS", command.name])?;
        let args = sequence(field(&docs.items()[1], "arguments").map_or(&[], Value::items));
        let reply = match args.first() {
            Some(Arg::All([Arg::Word("0")])) => Reply::Scan(1),
            _ if command.keys.is_empty() => Reply::Unordered,
            _ => Reply::Exact,
        };
        rows.push(&*Box::leak(Box::new(row(name.leak(), args).reply(reply))));
    }
    Ok(rows)
}

/// The value of a field of a map in RESP2.
fn field<'a>(map: &'a Value, name: &str) -> Option<&'a Value> {
    map.items().chunks(2).find(|pair| pair[0].text() == Some(name.as_bytes())).map(|pair| &pair[1])
}

fn text(map: &Value, name: &str) -> Option<&'static str> {
    Some(String::from_utf8_lossy(field(map, name)?.text()?).into_owned().leak())
}

fn has_flag(argument: &Value, flag: &str) -> bool {
    field(argument, "flags")
        .is_some_and(|all| all.items().iter().any(|one| one.text() == Some(flag.as_bytes())))
}

/// Arguments that follow each other.
fn sequence(arguments: &[Value]) -> &'static [Arg] {
    let (mut args, mut rest) = (Vec::new(), arguments.iter().peekable());
    while let Some(argument) = rest.next() {
        // A request that waits would stop the sequence.
        if text(argument, "name") == Some("timeout") && has_flag(argument, "optional") {
            continue;
        }
        let is_count =
            text(argument, "name").is_some_and(|name| name.starts_with("num") || name.ends_with("-count"));
        let one = match rest.next_if(|next| is_count && has_flag(next, "multiple")) {
            Some(counted) => Arg::Counted(once(counted)),
            None if has_flag(argument, "multiple") => Arg::Many(1, 3, once(argument)),
            None => Arg::All(once(argument)),
        };
        args.push(if has_flag(argument, "optional") { Arg::Opt(vec![one].leak()) } else { one });
    }
    args.leak()
}

/// One occurrence of an argument, with its token.
fn once(argument: &Value) -> &'static [Arg] {
    let inner = field(argument, "arguments").map_or(&[][..], Value::items);
    let value = match (text(argument, "type").unwrap_or_default(), text(argument, "name").unwrap_or_default())
    {
        ("pure-token", _) => None,
        ("block", _) => Some(Arg::All(sequence(inner))),
        ("oneof", _) => Some(Arg::One(inner.chunks(1).map(sequence).collect::<Vec<_>>().leak())),
        ("key", _) => Some(Arg::One(&[&[Arg::Key(Type::Str)], &[Arg::Key(Type::Any)]])),
        (_, "tag") => Some(Arg::Of(TAGS)),
        (_, "cursor") => Some(Arg::Word("0")),
        // Each server gets the last one that it has given out for the key.
        (_, "version") => Some(Arg::Of(&["$version", "$version", "0"])),
        (_, "handle") => Some(Arg::Of(&["$handle"])),
        (_, "cookie") => Some(Arg::Of(&["1", "2", "2", "3"])),
        (_, "minutes") => Some(Arg::Of(&["2000", "2000", "3000", "0"])),
        (_, "seconds") => Some(Arg::Seconds),
        (_, "milliseconds") => Some(Arg::Millis),
        (_, "unix-time-seconds") => Some(Arg::Instant),
        ("unix-time", _) => Some(Arg::InstantMs),
        ("integer", _) => Some(Arg::Count),
        ("double", _) => Some(Arg::Float),
        ("pattern", _) => Some(Arg::KeyGlob),
        _ => Some(Arg::Value),
    };
    text(argument, "token").map(Arg::Word).into_iter().chain(value).collect::<Vec<_>>().leak()
}
