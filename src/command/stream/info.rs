//! XINFO: information about a stream, its consumer groups and consumers.

use super::{no_group, reply_entry, reply_id};
use crate::engine::client::Client;
use crate::engine::error::{self, CmdError};
use crate::engine::parse::{self, is};
use crate::engine::table::command::{Command, Cx, Group as Family, command, flag, flags};
use crate::engine::table::facts::Fact;
use crate::engine::table::inspect::Inspect;
use crate::engine::table::shape::ReplyShape;
use crate::engine::table::spec;
use crate::state::State;
use crate::store::types::stream::{Group, Producers, Stream, StreamId};
use shoal_protocol::resp::{Args, Output, OwnedArgs};

/// As the last argument of XINFO STREAM, it leaves out the fields of Redis 8.6 and 8.8 where they have nothing to tell.
const BRIEF: &[u8] = b"\0brief";
/// Before this version, go-redis fails at some of these fields.
const TOLERANT_GO_REDIS: [u32; 2] = [9, 19];

/// The commands of this family.
pub(crate) const COMMANDS: &[Command] =
    &[command("xinfo", -2, Family::Stream, crate::command::server::container)
        .doc("5.0.0", "", "A container for stream introspection commands.")
        .subcommands(&[
            command("xinfo|consumers", 4, Family::Stream, consumers)
                .fact(Fact::DiffersByCopy)
                .in_resp3(&ReplyShape::MAPS)
                .flags(flag::READONLY)
                .keys(spec::SUB_READ)
                .tips(&["nondeterministic_output"])
                .history(&[("7.2.0", "Added the `inactive` field, and changed the meaning of `idle`.")])
                .doc("5.0.0", "key group", "Returns a list of the consumers in a consumer group."),
            command("xinfo|groups", 3, Family::Stream, groups)
                .in_resp3(&ReplyShape::MAPS)
                .flags(flag::READONLY)
                .keys(spec::SUB_READ)
                .history(&[("7.0.0", "Added the `entries-read` and `lag` fields.")])
                .doc("5.0.0", "key", "Returns a list of the consumer groups of a stream."),
            command("xinfo|help", 2, Family::Stream, help).flags(flags([flag::LOADING, flag::STALE])).doc(
                "5.0.0",
                "",
                "Returns helpful text about the different subcommands.",
            ),
            command("xinfo|stream", -3, Family::Stream, stream)
                .fact(Fact::Completed)
                .inspect(&Inspect { complete: brief_for_old_clients, ..Inspect::NONE })
                .fact(Fact::DiffersByCopy)
                .in_resp3(&ReplyShape::STREAM_INFO)
                .flags(flag::READONLY)
                .keys(spec::SUB_READ)
                .history(&[
                    ("6.0.0", "Added the `FULL` modifier."),
                    ("7.0.0", "Added fields on deleted and added entries, and on the lag of groups."),
                    ("7.2.0", "Added the `active-time` field, and changed the meaning of `seen-time`."),
                    ("8.6.0", "Added fields on entries that are added only once (`IDMP`)."),
                    ("8.8.0", "Added the `nacked-count` field to consumer groups in `FULL` output."),
                ])
                .doc("5.0.0", "key [FULL [COUNT count]]", "Returns information about a stream."),
        ])];

fn field(out: &mut Output, name: &str) {
    out.bulk(name.as_bytes());
}

fn number(out: &mut Output, name: &str, value: u64) {
    field(out, name);
    out.int(value as i64);
}

fn id(out: &mut Output, name: &str, value: StreamId) {
    field(out, name);
    reply_id(out, value);
}

fn optional(out: &mut Output, name: &str, value: Option<i64>) {
    field(out, name);
    match value {
        Some(value) => out.int(value),
        None => out.null(),
    }
}

/// Whether a request of XINFO STREAM ends with [`BRIEF`].
fn is_brief(args: Args) -> bool {
    args.len() > 3 && &args[args.len() - 1] == BRIEF
}

fn brief_for_old_clients(_: &State, client: &mut Client, args: Args) -> Result<Option<OwnedArgs>, CmdError> {
    let labels = client.shared.labels.lock();
    let numbers = labels
        .lib_version
        .split(|byte| *byte == b'.')
        .map(|number| str::from_utf8(number).ok()?.parse::<u32>().ok());
    let is_old = labels.lib_name.starts_with(b"go-redis") && numbers.lt(TOLERANT_GO_REDIS.map(Some));
    Ok((is_old && !is_brief(args)).then(|| args.iter().chain([BRIEF]).collect()))
}

/// XINFO STREAM key [FULL [COUNT count]]
fn stream(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let shows_all = !is_brief(args);
    let args = args.first(args.len() - usize::from(is_brief(args)));
    let now_ms = cx.keys.now_ms as u64;
    let stream = cx.keys.read_as::<Stream>(&args[2])?.ok_or(error::NO_SUCH_KEY)?;
    let full = args.len() > 3;
    let mut count = 10;
    if full {
        let counted = args.get(4).is_none_or(|word| is(word, "count"));
        if !is(&args[3], "full") || !counted || !matches!(args.len(), 4 | 6) {
            return Err(error::bad_subcommand("XINFO", &args[1]));
        }
        if let Some(arg) = args.get(5) {
            count = usize::try_from(parse::int(arg)?).unwrap_or(10);
        }
    }
    let out = &mut *cx.out;
    let none = Producers::default();
    let producers = stream.producers.as_deref().or(shows_all.then_some(&none));
    out.map(if full { 9 } else { 10 } + if producers.is_some() { 6 } else { 0 });
    number(out, "length", stream.len());
    number(out, "radix-tree-keys", stream.node_count() as u64);
    number(out, "radix-tree-nodes", stream.node_count() as u64 + 1);
    id(out, "last-generated-id", stream.last_id);
    id(out, "max-deleted-entry-id", stream.max_deleted_id);
    number(out, "entries-added", stream.entries_added);
    id(out, "recorded-first-entry-id", stream.first_id().unwrap_or_default());
    if let Some(producers) = producers {
        let (tracked, messages) = producers.count(now_ms);
        number(out, "idmp-duration", producers.duration_s);
        number(out, "idmp-maxsize", producers.most);
        number(out, "pids-tracked", tracked as u64);
        number(out, "iids-tracked", messages as u64);
        number(out, "iids-added", producers.added);
        number(out, "iids-duplicates", producers.duplicates);
    }
    if full {
        let most = if count == 0 { usize::MAX } else { count };
        field(out, "entries");
        let shown = stream.range(StreamId::MIN, StreamId::MAX).take(most).count();
        out.array(shown);
        stream.range(StreamId::MIN, StreamId::MAX).take(most).for_each(|entry| reply_entry(out, &entry));
        field(out, "groups");
        out.array(stream.groups().len());
        for (name, group) in stream.groups() {
            full_group(out, stream, (name, group), most, shows_all);
        }
    } else {
        number(out, "groups", stream.groups().len() as u64);
        let ends = [
            ("first-entry", stream.range(StreamId::MIN, StreamId::MAX).next()),
            ("last-entry", stream.range_back(StreamId::MIN, StreamId::MAX).next()),
        ];
        for (name, entry) in ends {
            field(out, name);
            match entry {
                Some(entry) => reply_entry(out, &entry),
                None => out.null(),
            }
        }
    }
    Ok(())
}

fn full_group(
    out: &mut Output,
    stream: &Stream,
    (name, group): (&[u8], &Group),
    most: usize,
    shows_all: bool,
) {
    let released = Some(group.released_len()).filter(|released| shows_all || *released > 0);
    out.map(7 + usize::from(released.is_some()));
    field(out, "name");
    out.bulk(name);
    id(out, "last-delivered-id", group.last_id);
    optional(out, "entries-read", group.entries_read.map(|read| read as i64));
    optional(out, "lag", stream.lag(group));
    number(out, "pel-count", group.pending().len() as u64);
    if let Some(released) = released {
        number(out, "nacked-count", released as u64);
    }
    field(out, "pending");
    out.array(group.pending().len().min(most));
    for (id, pending) in group.pending().iter().take(most) {
        out.array(4);
        reply_id(out, *id);
        out.bulk(pending.consumer.as_deref().unwrap_or_default());
        out.int(pending.shown_ms());
        out.int(pending.deliveries as i64);
    }
    field(out, "consumers");
    out.array(group.consumers().len());
    for (name, consumer) in group.consumers() {
        out.map(5);
        field(out, "name");
        out.bulk(name);
        field(out, "seen-time");
        out.int(consumer.seen_ms);
        field(out, "active-time");
        out.int(consumer.active_ms);
        number(out, "pel-count", consumer.pending_len() as u64);
        field(out, "pending");
        out.array(consumer.pending_len().min(most));
        for id in group.pending_of(name, StreamId::MIN).take(most) {
            let pending = &group.pending()[id];
            out.array(3);
            reply_id(out, *id);
            out.int(pending.delivered_ms);
            out.int(pending.deliveries as i64);
        }
    }
}

/// XINFO GROUPS key
fn groups(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let stream = cx.keys.read_as::<Stream>(&args[2])?.ok_or(error::NO_SUCH_KEY)?;
    let out = &mut *cx.out;
    out.array(stream.groups().len());
    for (name, group) in stream.groups() {
        out.map(6);
        field(out, "name");
        out.bulk(name);
        number(out, "consumers", group.consumers().len() as u64);
        number(out, "pending", group.pending().len() as u64);
        id(out, "last-delivered-id", group.last_id);
        optional(out, "entries-read", group.entries_read.map(|read| read as i64));
        optional(out, "lag", stream.lag(group));
    }
    Ok(())
}

/// XINFO CONSUMERS key group
fn consumers(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let (key, name, now_ms) = (&args[2], &args[3], cx.keys.now_ms);
    let stream = cx.keys.read_as::<Stream>(key)?.ok_or(error::NO_SUCH_KEY)?;
    let group = stream.groups().get(name).ok_or_else(|| no_group(key, name))?;
    let out = &mut *cx.out;
    out.array(group.consumers().len());
    for (name, consumer) in group.consumers() {
        out.map(4);
        field(out, "name");
        out.bulk(name);
        number(out, "pending", consumer.pending_len() as u64);
        field(out, "idle");
        // A dump may contain any time.
        out.int(now_ms.wrapping_sub(consumer.seen_ms).max(0));
        field(out, "inactive");
        out.int(if consumer.active_ms < 0 { -1 } else { (now_ms - consumer.active_ms).max(0) });
    }
    Ok(())
}

/// XINFO HELP
fn help(cx: &mut Cx, _: Args) -> Result<(), CmdError> {
    let lines = [
        "CONSUMERS <key> <groupname>",
        "    Show consumers of <groupname>.",
        "GROUPS <key>",
        "    Show the stream consumer groups.",
        "STREAM <key> [FULL [COUNT <count>]",
        "    Show information about the stream.",
    ];
    crate::engine::table::command::reply_help(cx.out, "XINFO", &lines);
    Ok(())
}
