//! Consumer groups: deliver the entries of a stream and track which are not acknowledged yet.

use super::budget::{Budget, CLAIM_BYTES, size_of_entry};
use super::claim;
use super::exported;
use super::read::{self, ReadArgs};
use super::{interval_end, no_group, reply_entry, reply_id, stream_id, stream_ids};
use crate::command::stream;
use crate::config::notify;
use crate::engine::error::{self, CmdError};
use crate::engine::keys::Keys;
use crate::engine::parse::{self, is, operand};
use crate::engine::reply::{Delivery, bytes_of};
use crate::engine::run::blocking::promises::is_promised;
use crate::engine::run::blocking::{self, Nothing};
use crate::engine::table::command::{Command, Cx, Flags, Group as Family, command, flag, flags};
use crate::engine::table::facts::Fact;
use crate::engine::table::facts::{Edit, ForFollowers};
use crate::engine::table::inspect::Inspect;
use crate::engine::table::shape::ReplyShape;
use crate::engine::table::spec;
use crate::state::keyspace::partition::Portion;
use crate::store::types::stream::{Group, Stream, StreamId};
use shoal_protocol::resp::Args;
use smallvec::SmallVec;

/// XACK of earlier entries does not concern those that are about to be delivered.
const ACKNOWLEDGES: Inspect = Inspect::sparing(|_, args, _, portion| {
    let Portion::Entries { first, .. } = portion else { return false };
    args.from(3).iter().all(|id| StreamId::parse(id, 0).is_some_and(|id| id < first))
});

const WRITE: Flags = flags([flag::WRITE, flag::FAST]);
/// The memory that delivering an entry takes, without its fields: for the lists of pending entries, and in the reply.
const DELIVERY_BYTES: usize = 256;
/// About the bytes of an id in a reply, with the headers of its entry.
const ID_BYTES: usize = 32;
/// A read of up to so many entries is not measured before it runs, if they stay pending.
const FEW_ENTRIES: usize = 10;

/// The commands of this family.
pub(crate) const COMMANDS: &[Command] =
    &[
        command("xack", -4, Family::Stream, xack).edits(Edit::Recorded).inspect(&ACKNOWLEDGES).flags(WRITE).keys(spec::UPDATE).complexity("O(N)").doc(
            "5.0.0",
            "key group id [id ...]",
            "Returns the number of messages that were successfully acknowledged by the consumer group member of a stream.",
        ),
        command("xackdel", -6, Family::Stream, xackdel).exports(ForFollowers::Told).edits(Edit::Recorded)
            .flags(WRITE)
            .keys(spec::UPDATE_DELETE)
            .complexity("O(N)")
            .doc(
                "8.2.0",
                "key group [KEEPREF | DELREF | ACKED] IDS numids id [id ...]",
                "Acknowledges messages in a consumer group and deletes them from the stream, depending on the other groups that refer to them.",
            ),
        command("xgroup", -2, Family::Stream, crate::command::server::container)
            .doc("5.0.0", "", "A container for consumer groups commands.")
            .subcommands(&[
                command("xgroup|create", -5, Family::Stream, create).inspect(&Inspect::CONDITIONAL).edits(Edit::Recorded)
                    .flags(flags([flag::WRITE, flag::DENYOOM]))
                    .keys(spec::SUB_INSERT)
                    .history(&[("7.0.0", "Added the `entries_read` named argument.")])
                    .doc(
                        "5.0.0",
                        "key group <id | $> [MKSTREAM] [ENTRIESREAD entries-read]",
                        "Creates a consumer group.",
                    ),
                command("xgroup|createconsumer", 5, Family::Stream, createconsumer).edits(Edit::Recorded)
                    .flags(flags([flag::WRITE, flag::DENYOOM]))
                    .keys(spec::SUB_INSERT)
                    .doc("6.2.0", "key group consumer", "Creates a consumer in a consumer group."),
                command("xgroup|delconsumer", 5, Family::Stream, delconsumer).edits(Edit::Recorded)
                    .flags(flag::WRITE)
                    .keys(spec::SUB_DELETE)
                    .doc("5.0.0", "key group consumer", "Deletes a consumer from a consumer group."),
                command("xgroup|destroy", 4, Family::Stream, destroy).edits(Edit::Recorded)
                    .flags(flag::WRITE)
                    .keys(spec::SUB_DELETE)
                    .complexity("O(N)")
                    .doc("5.0.0", "key group", "Destroys a consumer group."),
                command("xgroup|help", 2, Family::Stream, help)
                    .flags(flags([flag::LOADING, flag::STALE]))
                    .doc("5.0.0", "", "Returns helpful text about the different subcommands."),
                command("xgroup|setid", -5, Family::Stream, setid).edits(Edit::Recorded)
                    .flags(flag::WRITE)
                    .keys(spec::SUB_UPDATE)
                    .history(&[("7.0.0", "Added the optional `entries_read` argument.")])
                    .doc(
                        "5.0.0",
                        "key group <id | $> [ENTRIESREAD entries-read]",
                        "Sets the last-delivered ID of a consumer group.",
                    ),
            ]),
        command("xpending", -3, Family::Stream, xpending)
            .flags(flag::READONLY)
            .keys(spec::READ)
            .tips(&["nondeterministic_output"])
            .complexity("O(N)")
            .history(&[("6.2.0", "Added the `IDLE` option and exclusive range intervals.")])
            .doc(
                "5.0.0",
                "key group [[IDLE min-idle-time] start end count [consumer]]",
                "Returns the information and entries from a stream consumer group's pending entries list.",
            ),
        command("xreadgroup", -7, Family::Stream, xreadgroup).fact(Fact::MayGrow).exports(ForFollowers::Told).in_resp3(&ReplyShape::MapOfPairs).edits(Edit::Recorded).fact(Fact::ChangesReadKeys)
            .flags(flags([flag::WRITE, flag::BLOCKING, flag::MOVABLE_KEYS, flag::NEEDS_KEY]))
            .keys(&[read::behind_streams(4)])
            .inspect(&read::OF_GROUP)
            .complexity("O(M)")
            .history(&[("8.10.0", "Added the `MAXCOUNT` and `MAXSIZE` options.")])
            .doc(
                "5.0.0",
                "GROUP group consumer [COUNT count] [MAXCOUNT maxcount] [MAXSIZE maxsize] [BLOCK milliseconds] [CLAIM min-idle-time] [NOACK] STREAMS key [key ...] id [id ...]",
                "Returns new or historical messages from a stream for a consumer in a group. Blocks until a message is available otherwise.",
            ),
    ];

pub(super) fn no_key_or_group(key: &[u8], group: &[u8]) -> CmdError {
    CmdError::quoting(&[b"NOGROUP No such key '", key, b"' or consumer group '", group, b"'"])
}

/// The stream of an XGROUP subcommand.
pub(super) fn existing<'k>(keys: &'k mut Keys, key: &[u8]) -> Result<&'k mut Stream, CmdError> {
    keys.update_as::<Stream>(key)?.ok_or(CmdError::new(
        "ERR The XGROUP subcommand requires the key to exist. Note that for CREATE you may want to use the MKSTREAM option to create an empty stream automatically.",
    ))
}

fn existing_group<'k>(keys: &'k mut Keys, key: &[u8], group: &[u8]) -> Result<&'k mut Group, CmdError> {
    existing(keys, key)?.group_mut(group).ok_or_else(|| no_group(key, group))
}

/// A group that has been looked up before.
pub(super) fn known_group<'s>(stream: &'s mut Stream, name: &[u8]) -> &'s mut Group {
    stream.group_mut(name).expect("looked up before")
}

/// The position at which a group starts; `$` is the end of the stream.
fn group_start(arg: &[u8], stream: Option<&Stream>) -> Result<StreamId, CmdError> {
    match arg {
        b"$" => Ok(stream.map_or(StreamId::MIN, |stream| stream.last_id)),
        arg => stream_id(arg, 0),
    }
}

/// Parses the options of XGROUP CREATE and SETID: whether to create the stream, and the number of entries
/// read.
fn group_options(args: Args, may_make: bool) -> Result<(bool, Option<u64>), CmdError> {
    let (mut make, mut read) = (false, None);
    let mut at = 5;
    while at < args.len() {
        if may_make && is(&args[at], "mkstream") {
            make = true;
        } else if is(&args[at], "entriesread") && at + 1 < args.len() {
            read = match parse::int(operand(&args, &mut at)?)? {
                -1 => None,
                n => Some(
                    u64::try_from(n)
                        .map_err(|_| CmdError::new("ERR value for ENTRIESREAD must be positive or -1"))?,
                ),
            };
        } else {
            return Err(error::bad_subcommand("XGROUP", &args[1]));
        }
        at += 1;
    }
    // Each option may be given only once.
    if args.len() > if may_make { 8 } else { 7 } {
        return Err(error::bad_subcommand("XGROUP", &args[1]));
    }
    Ok((make, read))
}

/// XGROUP CREATE key group <id | $> [MKSTREAM] [ENTRIESREAD entries-read]
fn create(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let (key, name) = (&args[2], &args[3]);
    let (make, read) = group_options(args, true)?;
    let found = cx.keys.update_as::<Stream>(key)?.map(|stream| &*stream);
    let missing = found.is_none();
    let start = group_start(&args[4], found);
    if missing && !make {
        existing(cx.keys, key)?;
    }
    let start = start?;
    let stream = cx.keys.create_as::<Stream>(key)?;
    if stream.groups().contains_key(name) {
        return Err(CmdError::new("BUSYGROUP Consumer Group name already exists"));
    }
    let read = read.map(|read| read.min(stream.entries_added));
    stream.create_group(name, Group::new(start, read));
    if missing {
        cx.keys.modified(notify::STREAM, "xgroup-create", key);
    } else {
        regrouped(cx.keys, "xgroup-create", key);
    }
    cx.out.ok();
    Ok(())
}

/// Reports a change of a group. The stream itself is unchanged, so clients that watch or cache it are not
/// notified.
pub(super) fn regrouped(keys: &mut Keys, event: &'static str, key: &[u8]) {
    keys.noted(1, key);
    keys.event(notify::STREAM, event, key);
}

/// XGROUP SETID key group <id | $> [ENTRIESREAD entries-read]
fn setid(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let (key, name) = (&args[2], &args[3]);
    let (_, read) = group_options(args, false)?;
    let stream = existing(cx.keys, key)?;
    let read = read.map(|read| read.min(stream.entries_added));
    // Unlike for a new group, `-` and `+` are also allowed here.
    let start = match &args[4] {
        b"-" => Ok(StreamId::MIN),
        b"+" => Ok(StreamId::MAX),
        arg => group_start(arg, Some(stream)),
    };
    let group = existing_group(cx.keys, key, name)?;
    group.last_id = start?;
    group.entries_read = read;
    regrouped(cx.keys, "xgroup-setid", key);
    cx.out.ok();
    Ok(())
}

/// XGROUP DESTROY key group
fn destroy(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let gone = existing(cx.keys, &args[2])?.destroy_group(&args[3]);
    if gone {
        regrouped(cx.keys, "xgroup-destroy", &args[2]);
        // Wakes the clients that wait for the group, which get an error.
        cx.keys.awake(&args[2]);
    }
    cx.out.int(i64::from(gone));
    Ok(())
}

/// XGROUP CREATECONSUMER key group consumer
fn createconsumer(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let now_ms = cx.keys.now_ms;
    let group = existing_group(cx.keys, &args[2], &args[3])?;
    // This is no request of a consumer that is there already, which stays as idle as it was.
    let new = !group.consumers().contains_key(&args[4]);
    if new {
        group.consumer(&args[4], now_ms);
        regrouped(cx.keys, "xgroup-createconsumer", &args[2]);
    }
    cx.out.int(i64::from(new));
    Ok(())
}

/// XGROUP DELCONSUMER key group consumer
fn delconsumer(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let pending = existing_group(cx.keys, &args[2], &args[3])?.remove_consumer(&args[4]);
    if pending.is_some() {
        regrouped(cx.keys, "xgroup-delconsumer", &args[2]);
    }
    cx.out.int(pending.unwrap_or(0) as i64);
    Ok(())
}

/// XGROUP HELP
fn help(cx: &mut Cx, _: Args) -> Result<(), CmdError> {
    let lines = [
        "CREATE <key> <groupname> <id|$> [option]",
        "    Create a new consumer group. Options are:",
        "    * MKSTREAM",
        "      Create the empty stream if it does not exist.",
        "    * ENTRIESREAD entries_read",
        "      Set the group's entries_read counter (internal use).",
        "CREATECONSUMER <key> <groupname> <consumer>",
        "    Create a new consumer in the specified group.",
        "DELCONSUMER <key> <groupname> <consumer>",
        "    Remove the specified consumer.",
        "DESTROY <key> <groupname>",
        "    Remove the specified group.",
        "SETID <key> <groupname> <id|$> [ENTRIESREAD entries_read]",
        "    Set the current group ID and entries_read counter.",
    ];
    crate::engine::table::command::reply_help(cx.out, "XGROUP", &lines);
    Ok(())
}

/// XACK key group id [id ...]
fn xack(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let stream = cx.keys.update_as::<Stream>(&args[1])?;
    let Some(group) = stream.and_then(|stream| stream.group_mut(&args[2])) else {
        cx.out.int(0);
        return Ok(());
    };
    let ids = stream_ids(args.from(3))?;
    let done = ids.into_iter().filter(|id| group.forget(*id)).count();
    if done > 0 {
        cx.keys.noted(1, &args[1]);
    }
    cx.out.int(done as i64);
    Ok(())
}

/// XACKDEL key group [KEEPREF | DELREF | ACKED] IDS numids id [id ...]
fn xackdel(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let (key, name) = (&args[1], &args[2]);
    cx.keys.update_as::<Stream>(key)?;
    let (references, ids) = stream::delete_args(args, 3)?;
    cx.out.array(ids.len());
    let stream = cx.keys.update_as::<Stream>(key)?.filter(|stream| stream.groups().contains_key(name));
    let Some(stream) = stream else {
        ids.iter().for_each(|_| cx.out.int(-1));
        return Ok(());
    };
    let (mut done, mut gone) = (SmallVec::<StreamId, 2>::new(), 0);
    for id in stream_ids(ids)? {
        if !stream.group_mut(name).is_some_and(|group| group.forget(id)) {
            cx.out.int(-1);
            continue;
        }
        done.push(id);
        let removed = stream.remove_referenced(id, references);
        gone += usize::from(removed == Some(true));
        cx.out.int(if removed.is_some() { 1 } else { 2 });
    }
    exported::pending(cx.keys, key, name, &done);
    exported::deleted(cx.keys, key, references, &done);
    if gone > 0 {
        cx.keys.modified(notify::STREAM, "xdel", key);
    } else if !done.is_empty() {
        cx.keys.noted(1, key);
    }
    Ok(())
}

/// XREADGROUP GROUP group consumer [COUNT count] [MAXCOUNT count] [MAXSIZE bytes] [BLOCK milliseconds] [CLAIM min-idle-time]
/// [NOACK] STREAMS key [key ...] id [id ...]
fn xreadgroup(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let read = ReadArgs::parse(args, true)?;
    let (group, consumer) = read.group.ok_or(error::SYNTAX)?;
    let mut starts = SmallVec::<_, 4>::new();
    let (mut entries, mut reply_bytes) = (0, 0);
    for (key, arg) in read.keys.iter().zip(read.ids) {
        let stream = cx.keys.update_as::<Stream>(key)?;
        let Some(stream) = stream.filter(|stream| stream.groups().contains_key(group)) else {
            return Err(CmdError::quoting(&[
                b"NOGROUP No such key '",
                key,
                b"' or consumer group '",
                group,
                b"' in XREADGROUP with GROUP option",
            ]));
        };
        if arg == b">"
            && (read.count > FEW_ENTRIES || read.no_ack)
            && let Some(start) = stream.groups()[group].last_id.next()
        {
            for entry in stream.range(start, StreamId::MAX).take(read.count) {
                if entries >= read.budget.most_entries() || reply_bytes > read.budget.most_bytes() {
                    break;
                }
                entries += 1;
                reply_bytes +=
                    entry.pairs.map(|(field, value)| bytes_of(field) + bytes_of(value)).sum::<usize>();
            }
        }
        starts.push(match arg {
            b"$" => return Err(meaningless('$')),
            b"+" => return Err(meaningless('+')),
            b">" => None,
            arg => Some(stream_id(arg, 0)?),
        });
    }
    Delivery::of(cx).check_ahead(cx.out, reply_bytes + entries * ID_BYTES)?;
    let _memory = cx.keys.grants().for_replayed_work(entries * DELIVERY_BYTES)?;
    let reply = cx.out.mark();
    let map = read::open_streams(cx.out);
    let (mut streams, mut budget) = (0, read.budget);
    for ((key, id), start) in read.keys.iter().zip(read.ids).zip(&starts) {
        if start.is_none() && read.block.is_some() && is_promised(cx, args, key) {
            continue;
        }
        let mut count = read.count;
        if read.budget != Budget::UNLIMITED {
            let now_ms = cx.keys.now_ms;
            let Some(allowed) = spend(&mut budget, existing(cx.keys, key)?, key, &read, *start, now_ms)
            else {
                break;
            };
            // A count of 0 would mean all to a replica. There is nothing to read then.
            count = allowed.max(1);
        }
        let told = match start {
            Some(after) => tell_history(cx, key, group, consumer, *after, count)?,
            None => tell_new(cx, key, group, consumer, &ReadArgs { count, ..read })?,
        };
        streams += usize::from(told);
        // Clients of this node may have let a guest go first.
        if told && cx.client.is_peer() {
            cx.keys.awake(key);
        }
        // The streams may lie in several partitions. Without this, replicas would be sent all of them.
        if read.budget == Budget::UNLIMITED {
            cx.keys.replay_as(read.alone(args, key, id).into_iter(), key);
        } else {
            cx.keys.replay_as(read.counted(key, id, count).as_args().iter(), key);
        }
    }
    cx.out.set_deferred(map, streams);
    if streams > 0 {
        return Ok(());
    }
    cx.out.truncate(reply);
    match read.block {
        None => cx.out.null_array(),
        Some(mut timeout) => {
            timeout.again = claim::next_idle(cx.keys, &read)?;
            blocking::wait(cx, args, read.keys.iter(), timeout, Nothing::Array);
        }
    }
    Ok(())
}

/// [Spends](Budget::spend) the `budget` on what a request reads of the `stream` at `key`: pending entries after `start`, or else new ones.
fn spend(
    budget: &mut Budget,
    stream: &Stream,
    key: &[u8],
    read: &ReadArgs,
    start: Option<StreamId>,
    now_ms: i64,
) -> Option<usize> {
    let (name, consumer) = read.group?;
    let (group, entry) = (&stream.groups()[name], |id: &StreamId| stream.range(*id, *id).next());
    if let Some(after) = start {
        let pending = after.next().into_iter().flat_map(|start| group.pending_of(consumer, start));
        return budget.spend(key, pending.take(read.count).map(entry).map(size_of_entry));
    }
    let until = read.claim.map(|min_idle| (now_ms.saturating_sub(min_idle), StreamId::MAX));
    let idle =
        until.into_iter().flat_map(|until| group.by_time().range(..=until)).filter_map(|(_, id)| entry(id));
    let new = group.last_id.next().into_iter().flat_map(|start| stream.range(start, StreamId::MAX));
    let more = if read.claim.is_some() { CLAIM_BYTES } else { 0 };
    budget.spend(key, idle.chain(new).take(read.count).map(|entry| size_of_entry(Some(entry)) + more))
}

/// The error for an id that only XREAD takes.
fn meaningless(id: char) -> CmdError {
    CmdError::with(format!(
        "ERR The {id} ID is meaningless in the context of XREADGROUP: you want to read the history of this consumer by specifying a proper ID, or use the > ID to get new messages. The {id} ID would just return an empty result set."
    ))
}

/// Records a request of `consumer` and creates the consumer if necessary.
pub(super) fn see_consumer(cx: &mut Cx, key: &[u8], group: &[u8], consumer: &[u8]) -> Result<(), CmdError> {
    let now_ms = cx.keys.now_ms;
    let (_, new) = existing_group(cx.keys, key, group)?.consumer(consumer, now_ms);
    if new {
        exported::consumer(cx.keys, key, group, consumer);
        regrouped(cx.keys, "xgroup-createconsumer", key);
    }
    Ok(())
}

/// Replies with entries that were not yet delivered to the group, and before them with the idle ones that
/// CLAIM asks for; returns false if there are none.
fn tell_new(
    cx: &mut Cx,
    key: &[u8],
    group_name: &[u8],
    consumer: &[u8],
    read: &ReadArgs,
) -> Result<bool, CmdError> {
    see_consumer(cx, key, group_name, consumer)?;
    let now_ms = cx.keys.now_ms;
    let stream = existing(cx.keys, key)?;
    let mark = cx.out.mark();
    read::reply_stream_key(cx.out, key);
    let list = cx.out.deferred_array();
    let claimed = match read.claim {
        Some(min_idle) => {
            let until_ms = now_ms.saturating_sub(min_idle);
            claim::claim_idle(stream, group_name, consumer, until_ms, read.count, now_ms, cx.out)
        }
        None => Vec::new(),
    };
    let last = stream.groups()[group_name].last_id;
    let start = last.next().filter(|_| stream.last_id > last);
    let new = start.into_iter().flat_map(|start| stream.range(start, StreamId::MAX));
    let mut ids = SmallVec::<StreamId, 16>::new();
    for entry in new.take(read.count - claimed.len()) {
        if read.claim.is_some() {
            claim::reply_delivery(cx.out, &entry, 0, 0);
        } else {
            reply_entry(cx.out, &entry);
        }
        ids.push(entry.id);
    }
    if claimed.len() + ids.len() == 0 {
        cx.out.truncate(mark);
        return Ok(false);
    }
    cx.out.set_deferred(list, claimed.len() + ids.len());
    if let Some(newest) = ids.last() {
        let entries_read = stream.entries_read_with(&ids, last, stream.groups()[group_name].entries_read);
        let group = known_group(stream, group_name);
        group.last_id = *newest;
        group.entries_read = entries_read;
    }
    if !read.no_ack && !ids.is_empty() {
        let group = known_group(stream, group_name);
        group.consumer(consumer, now_ms).0.active_ms = now_ms;
        ids.iter().for_each(|id| group.deliver(*id, consumer, now_ms, 1));
        exported::pending(cx.keys, key, group_name, &ids);
    }
    exported::pending(cx.keys, key, group_name, &claimed);
    exported::position(cx.keys, key, group_name);
    cx.keys.noted(1, key);
    Ok(true)
}

/// Replies with the entries after `after` that were delivered to the consumer but not acknowledged.
fn tell_history(
    cx: &mut Cx,
    key: &[u8],
    group_name: &[u8],
    consumer: &[u8],
    after: StreamId,
    count: usize,
) -> Result<bool, CmdError> {
    see_consumer(cx, key, group_name, consumer)?;
    let now_ms = cx.keys.now_ms;
    let stream = existing(cx.keys, key)?;
    let group = &stream.groups()[group_name];
    let mut ids: Vec<StreamId> = match after.next() {
        Some(start) => group.pending_of(consumer, start).take(count).copied().collect(),
        None => Vec::new(),
    };
    read::reply_stream_key(cx.out, key);
    cx.out.array(ids.len());
    ids.retain(|id| match stream.range(*id, *id).next() {
        Some(entry) => {
            reply_entry(cx.out, &entry);
            true
        }
        None => {
            // The entry has been deleted since its delivery, so it cannot be delivered again.
            cx.out.array(2);
            reply_id(cx.out, *id);
            cx.out.null_array();
            false
        }
    });
    let group = known_group(stream, group_name);
    ids.iter().for_each(|id| group.redeliver(*id, now_ms));
    if !ids.is_empty() {
        exported::pending(cx.keys, key, group_name, &ids);
        cx.keys.noted(1, key);
    }
    Ok(true)
}

/// XPENDING key group [[IDLE min-idle-time] start end count [consumer]]
fn xpending(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let (key, name) = (&args[1], &args[2]);
    let mut range = None;
    if args.len() > 3 {
        if !(6..=9).contains(&args.len()) {
            return Err(error::SYNTAX);
        }
        let (mut min_idle, mut at) = (0, 3);
        if is(&args[3], "idle") {
            min_idle = parse::int(&args[4])?;
            at = 5;
        }
        if args.len() < at + 3 {
            return Err(error::SYNTAX);
        }
        let count = parse::int(&args[at + 2])?.max(0) as usize;
        let (start, end) = (interval_end(&args[at], true)?, interval_end(&args[at + 1], false)?);
        range = Some((min_idle, start, end, count, args.get(at + 3)));
    }
    let now_ms = cx.keys.now_ms;
    let stream = cx.keys.read_as::<Stream>(key)?;
    let group = stream.and_then(|stream| stream.groups().get(name));
    let group = group.ok_or_else(|| no_key_or_group(key, name))?;
    let Some((min_idle, start, end, count, consumer)) = range else {
        reply_pending_summary(cx.out, group);
        return Ok(());
    };
    let list = cx.out.deferred_array();
    let mut len = 0;
    let all = (start <= end && consumer.is_none()).then(|| group.pending().range(start..=end));
    let own =
        consumer.into_iter().flat_map(|name| group.pending_of(name, start)).take_while(|id| **id <= end);
    let own = own.map(|id| (id, &group.pending()[id]));
    for (id, pending) in all.into_iter().flatten().chain(own) {
        if len == count {
            break;
        }
        let idle = now_ms.saturating_sub(pending.shown_ms());
        if min_idle != 0 && idle < min_idle {
            continue;
        }
        cx.out.array(4);
        reply_id(cx.out, *id);
        cx.out.bulk(pending.consumer.as_deref().unwrap_or_default());
        cx.out.int(if pending.consumer.is_some() { idle.max(0) } else { -1 });
        cx.out.int(pending.deliveries as i64);
        len += 1;
    }
    cx.out.set_deferred(list, len);
    Ok(())
}

fn reply_pending_summary(out: &mut shoal_protocol::resp::Output, group: &Group) {
    out.array(4);
    out.int(group.pending().len() as i64);
    let (Some((first, _)), Some((last, _))) =
        (group.pending().first_key_value(), group.pending().last_key_value())
    else {
        out.null();
        out.null();
        out.null_array();
        return;
    };
    reply_id(out, *first);
    reply_id(out, *last);
    let busy = || group.consumers().iter().filter(|(_, consumer)| consumer.pending_len() > 0);
    out.array(busy().count());
    for (name, consumer) in busy() {
        out.array(2);
        out.bulk(name);
        out.bulk_int(consumer.pending_len() as i64);
    }
}
