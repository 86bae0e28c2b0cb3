//! Stream commands: add, delete, trim. XREAD is in [`read`], consumer groups are
//! in [`group`].

mod budget;
pub(crate) mod claim;
mod exported;
pub(crate) mod group;
pub(crate) mod idempotent;
pub mod info;
pub mod read;

use crate::config::{id, notify};
use crate::engine::error::{self, CmdError};
use crate::engine::parse::{self, is, operand};
use crate::engine::table::command::{Command, Cx, Flags, Group, command, flag, flags};
use crate::engine::table::facts::{Edit, ForFollowers};
use crate::engine::table::inspect::Inspect;
use crate::engine::table::spec;
use crate::state::State;
use crate::state::keyspace::partition::Portion;
use crate::store::entry::{self, ValueRef};
use crate::store::extra::Extra;
use crate::store::types::stream::{Entry, Keep, Producers, References, Stream, StreamId, StreamLimits};
use crate::store::value::Object;
use crate::text::number;
use shoal_protocol::resp::{Args, Output};
use smallvec::SmallVec;
use xxhash_rust::xxh3::xxh3_128;

const WRITE: Flags = flags([flag::WRITE, flag::DENYOOM, flag::FAST]);

const ADDS: Inspect = Inspect::sparing(spares);

/// The commands of this family.
pub(crate) const COMMANDS: &[Command] = &[
    command("xadd", -5, Group::Stream, xadd).exports(ForFollowers::Told).edits(Edit::Recorded).inspect(&ADDS)
        .flags(WRITE)
        .keys(spec::UPDATE)
        .tips(&["nondeterministic_output"])
        .history(&[
            ("6.2.0", "Added the `NOMKSTREAM`, `MINID` and `LIMIT` options."),
            ("7.0.0", "Added support for the `<ms>-*` explicit ID form."),
            ("8.2.0", "Added the `KEEPREF`, `DELREF` and `ACKED` options."),
        ])
        .doc(
            "5.0.0",
            "key [NOMKSTREAM] [KEEPREF | DELREF | ACKED] [IDMPAUTO pid | IDMP pid iid] [<MAXLEN | MINID> [= | ~] threshold [LIMIT count]] <* | id> field value [field value ...]",
            "Appends a new message to a stream. Creates the key if it doesn't exist.",
        ),
    command("xcfgset", -2, Group::Stream, xcfgset).exports(ForFollowers::Holding(Extra::StreamDetails))
        .flags(flags([flag::WRITE, flag::FAST]))
        .keys(spec::UPDATE)
        .doc(
            "8.6.0",
            "key [IDMP-DURATION idmp-duration] [IDMP-MAXSIZE idmp-maxsize]",
            "Sets the IDMP configuration parameters for a stream.",
        ),
    command("xdel", -3, Group::Stream, xdel).edits(Edit::Recorded)
        .flags(flags([flag::WRITE, flag::FAST]))
        .keys(spec::DELETE)
        .complexity("O(N)")
        .doc(
            "5.0.0",
            "key id [id ...]",
            "Returns the number of messages after removing them from a stream.",
        ),
    command("xdelex", -5, Group::Stream, xdelex).exports(ForFollowers::Told).edits(Edit::Recorded)
        .flags(flags([flag::WRITE, flag::FAST]))
        .keys(spec::DELETE)
        .complexity("O(N)")
        .doc(
            "8.2.0",
            "key [KEEPREF | DELREF | ACKED] IDS numids id [id ...]",
            "Deletes messages from a stream, depending on the consumer groups that refer to them.",
        ),
    command("xlen", 2, Group::Stream, xlen)
        .flags(flags([flag::READONLY, flag::FAST]))
        .keys(spec::READ_META)
        .doc("5.0.0", "key", "Return the number of messages in a stream."),
    command("xrange", -4, Group::Stream, xrange)
        .flags(flag::READONLY)
        .keys(spec::READ)
        .complexity("O(N)")
        .history(&[("6.2.0", "Added exclusive ranges.")])
        .doc(
            "5.0.0",
            "key start end [COUNT count]",
            "Returns the messages from a stream within a range of IDs.",
        ),
    command("xrevrange", -4, Group::Stream, xrevrange)
        .flags(flag::READONLY)
        .keys(spec::READ)
        .complexity("O(N)")
        .history(&[("6.2.0", "Added exclusive ranges.")])
        .doc(
            "5.0.0",
            "key end start [COUNT count]",
            "Returns the messages from a stream within a range of IDs in reverse order.",
        ),
    command("xsetid", -3, Group::Stream, xsetid).edits(Edit::Recorded)
        .flags(WRITE)
        .keys(spec::UPDATE)
        .history(&[("7.0.0", "Added the `entries_added` and `max_deleted_entry_id` arguments.")])
        .doc(
            "5.0.0",
            "key last-id [ENTRIESADDED entries-added] [MAXDELETEDID max-deleted-id]",
            "An internal command for replicating stream values.",
        ),
    command("xtrim", -4, Group::Stream, xtrim).exports(ForFollowers::Told).edits(Edit::Recorded)
        .flags(flag::WRITE)
        .keys(spec::DELETE)
        .tips(&["nondeterministic_output"])
        .complexity("O(N)")
        .history(&[
            ("6.2.0", "Added the `MINID` trimming strategy and the `LIMIT` option."),
            ("8.2.0", "Added the `KEEPREF`, `DELREF` and `ACKED` options."),
        ])
        .doc(
            "5.0.0",
            "key <MAXLEN | MINID> [= | ~] threshold [LIMIT count] [KEEPREF | DELREF | ACKED]",
            "Deletes messages from the beginning of a stream.",
        ),
];

const BAD_ID: CmdError = CmdError::new("ERR Invalid stream ID specified as stream command argument");

/// Parses an id; `seq` is the default for a missing sequence number.
pub(super) fn stream_id(arg: &[u8], seq: u64) -> Result<StreamId, CmdError> {
    StreamId::parse(arg, seq).ok_or(BAD_ID)
}

/// The stream at `key` has no such group.
pub(super) fn no_group(key: &[u8], group: &[u8]) -> CmdError {
    CmdError::quoting(&[b"NOGROUP No such consumer group '", group, b"' for key name '", key, b"'"])
}

pub(super) fn limits(cx: &Cx) -> StreamLimits {
    let config = &cx.state.config;
    StreamLimits {
        max_bytes: config.size(id::STREAM_NODE_MAX_BYTES),
        max_entries: config.size(id::STREAM_NODE_MAX_ENTRIES),
    }
}

pub(super) fn reply_id(out: &mut Output, id: StreamId) {
    out.bulk(&id.spelled());
}

pub(super) fn reply_entry(out: &mut Output, entry: &Entry) {
    out.array(2);
    reply_id_and_pairs(out, entry);
}

/// The two elements that each reply about an entry begins with.
pub(super) fn reply_id_and_pairs(out: &mut Output, entry: &Entry) {
    reply_id(out, entry.id);
    out.array(entry.pairs.len() * 2);
    let mut buffer = itoa::Buffer::new();
    for (field, value) in entry.pairs.clone() {
        out.bulk(field.as_bytes(&mut buffer));
        out.bulk(value.as_bytes(&mut buffer));
    }
}

/// The trimming options of XADD and XTRIM.
struct Trim {
    keep: Keep,
    references: References,
    approximate: bool,
    limit: u64,
}

impl Trim {
    /// Whether it only removes the first entries.
    fn is_plain(&self) -> bool {
        self.references == References::Keep
    }

    /// Returns how many entries it has removed, and their ids if it has looked at each.
    fn run(&self, stream: &mut Stream) -> (u64, Vec<StreamId>) {
        if self.is_plain() {
            return (stream.trim(self.keep, self.approximate, self.limit), Vec::new());
        }
        let ids = stream.trim_one_by_one(self.keep, self.references, self.limit);
        (ids.len() as u64, ids)
    }
}

/// Parses what to do about references to deleted entries.
fn references(word: &[u8]) -> Option<References> {
    let options =
        [("keepref", References::Keep), ("delref", References::Delete), ("acked", References::Respect)];
    options.into_iter().find(|(name, _)| is(word, name)).map(|(_, references)| references)
}

/// The ids after the word IDS at `*at` and their number; advances `*at` to the last of them.
pub(super) fn counted_ids<'a>(
    args: Args<'a>,
    at: &mut usize,
    bad: CmdError,
    mismatch: CmdError,
) -> Result<Args<'a>, CmdError> {
    let count = parse::int(operand(&args, at)?).ok().and_then(|count| i32::try_from(count).ok());
    let count = count.filter(|count| *count > 0).ok_or(bad)? as usize;
    let start = *at + 1;
    *at += count;
    if *at < args.len() { Ok(args.first(start + count).from(start)) } else { Err(mismatch) }
}

/// Parses ids that must all be valid.
pub(super) fn stream_ids(args: Args) -> Result<SmallVec<StreamId, 2>, CmdError> {
    args.iter().map(|arg| stream_id(arg, 0)).collect()
}

/// The arguments of XDELEX and XACKDEL from `at` on: what to do about references, and the ids.
pub(super) fn delete_args(args: Args<'_>, mut at: usize) -> Result<(References, Args<'_>), CmdError> {
    let (mut policy, mut ids) = (None, None);
    while at < args.len() {
        if let Some(given) = references(&args[at]).filter(|_| policy.is_none()) {
            policy = Some(given);
        } else if is(&args[at], "ids") && at + 1 < args.len() {
            let bad = CmdError::new("ERR Number of IDs must be a positive integer");
            let mismatch = CmdError::new("ERR The `numids` parameter must match the number of arguments");
            ids = Some(counted_ids(args, &mut at, bad, mismatch)?);
        } else {
            return Err(error::SYNTAX);
        }
        at += 1;
    }
    let ids = ids.ok_or(CmdError::new("ERR IDS option is required"))?;
    Ok((policy.unwrap_or_default(), ids))
}

/// The names that an idempotent producer gives itself and, unless its content is to identify it, the message.
type Message<'a> = (&'a [u8], Option<&'a [u8]>);

/// Parses `IDMPAUTO pid` or `IDMP pid iid` at `*at`.
fn message<'a>(args: &Args<'a>, at: &mut usize) -> Result<Message<'a>, CmdError> {
    let option = args[*at].to_ascii_uppercase();
    let name = |at: &mut usize, what: &str| match operand(args, at)? {
        b"" => Err(CmdError::quoting(&[
            b"ERR syntax error, ",
            &option,
            b" requires a non-empty ",
            what.as_bytes(),
        ])),
        name => Ok(name),
    };
    let producer = name(at, "producer ID")?;
    Ok((producer, if option == b"IDMP" { Some(name(at, "idempotent ID")?) } else { None }))
}

/// The name of a message without one: the same for the same fields and values, in any order.
fn name_of_content(pairs: Args) -> [u8; 16] {
    let pair = |at: usize| {
        let both = [&pairs[at], &pairs[at + 1]].map(|arg| xxh3_128(arg).to_le_bytes());
        xxh3_128(both.as_flattened())
    };
    (0..pairs.len()).step_by(2).map(pair).fold(0, u128::wrapping_add).to_le_bytes()
}

/// The arguments before the fields of XADD, or after the key of XTRIM.
struct TrimArgs<'a> {
    trim: Option<Trim>,
    no_make: bool,
    message: Option<Message<'a>>,
    id: Option<NewId>,
    /// The index of the id, or the end of the arguments.
    at: usize,
}

fn trim_args<'a>(state: &State, args: Args<'a>, is_add: bool) -> Result<TrimArgs<'a>, CmdError> {
    let (mut keep, mut approximate, mut limit, mut no_make, mut id) = (None, false, None, false, None);
    let (mut policy, mut sent) = (None, None);
    let mut at = 2;
    while at < args.len() {
        let word = &args[at];
        let more = at + 1 < args.len();
        if is_add && word == b"*" {
            id = Some(NewId::Auto);
            break;
        } else if (is(word, "maxlen") || is(word, "minid")) && more {
            if keep.is_some() {
                return Err(CmdError::new(
                    "ERR syntax error, MAXLEN and MINID options at the same time are not compatible",
                ));
            }
            let by_len = is(word, "maxlen");
            approximate = false;
            if at + 2 < args.len() && matches!(&args[at + 1], b"~" | b"=") {
                approximate = &args[at + 1] == b"~";
                at += 1;
            }
            let threshold = operand(&args, &mut at)?;
            keep = Some(if by_len {
                let most = u64::try_from(parse::int(threshold)?);
                Keep::Newest(most.map_err(|_| CmdError::new("ERR The MAXLEN argument must be >= 0."))?)
            } else {
                Keep::From(stream_id(threshold, 0)?)
            });
        } else if is(word, "limit") && more {
            let count = u64::try_from(parse::int(operand(&args, &mut at)?)?);
            limit = Some(count.map_err(|_| CmdError::new("ERR The LIMIT argument must be >= 0."))?);
        } else if let Some(given) = references(word).filter(|_| policy.is_none()) {
            policy = Some(given);
        } else if is_add && is(word, "nomkstream") {
            no_make = true;
        } else if is_add && (is(word, "idmp") || is(word, "idmpauto")) && more {
            if sent.is_some() {
                return Err(CmdError::new("ERR syntax error, IDMP/IDMPAUTO specified multiple times"));
            }
            sent = Some(message(&args, &mut at)?);
        } else if is_add {
            id = Some(NewId::parse(word)?);
            break;
        } else {
            return Err(error::SYNTAX);
        }
        at += 1;
    }
    if limit.is_some_and(|limit| limit > 0) && keep.is_none() {
        return Err(CmdError::new(
            "ERR syntax error, LIMIT cannot be used without specifying a trimming strategy",
        ));
    }
    if !is_add && keep.is_none() {
        return Err(CmdError::new("ERR syntax error, XTRIM must be called with a trimming strategy"));
    }
    if limit.is_some() && !approximate {
        return Err(CmdError::new("ERR syntax error, LIMIT cannot be used without the special ~ option"));
    }
    // Without LIMIT, an approximate trim has a default limit, so that it does not take long.
    let usual = match state.config.size(id::STREAM_NODE_MAX_ENTRIES) as u64 {
        0 => 10_000,
        entries => entries.saturating_mul(100).min(1_000_000),
    };
    let limit = if approximate { limit.unwrap_or(usual) } else { 0 };
    let references = policy.unwrap_or_default();
    let trim = keep.map(|keep| Trim { keep, references, approximate, limit });
    Ok(TrimArgs { trim, no_make, message: sent, id, at })
}

/// The id argument of XADD.
#[derive(Clone, Copy)]
enum NewId {
    Auto,
    AutoSeq(u64),
    Given(StreamId),
}

impl NewId {
    fn parse(arg: &[u8]) -> Result<NewId, CmdError> {
        if arg == b"*" {
            return Ok(NewId::Auto);
        }
        if let Some(ms) = arg.strip_suffix(b"-*") {
            return Ok(NewId::AutoSeq(number::parse_u64_as_c(ms).ok_or(BAD_ID)?));
        }
        Ok(NewId::Given(stream_id(arg, 0)?))
    }

    /// The id of an entry added now after `last`.
    fn resolve(self, last: StreamId, now_ms: i64) -> Option<StreamId> {
        let id = match self {
            NewId::Auto if now_ms as u64 > last.ms => StreamId { ms: now_ms as u64, seq: 0 },
            NewId::Auto => last.next()?,
            NewId::AutoSeq(ms) if ms == last.ms => StreamId { ms, seq: last.seq.checked_add(1)? },
            NewId::AutoSeq(ms) => StreamId { ms, seq: 0 },
            NewId::Given(id) => id,
        };
        (id > last).then_some(id)
    }
}

/// XADD key [NOMKSTREAM] [KEEPREF | DELREF | ACKED] [IDMPAUTO pid | IDMP pid iid] [<MAXLEN | MINID> [= | ~]
/// threshold [LIMIT count]] <* | id> field value [field value ...]
fn xadd(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let key = &args[1];
    let options = trim_args(cx.state, args, true)?;
    // The source of an import sends the id that it has chosen.
    if options.message.is_some() && !matches!(options.id, None | Some(NewId::Auto)) && !cx.keys.is_importing()
    {
        return Err(CmdError::new(
            "ERR syntax error, IDMP/IDMPAUTO can be used only with auto-generated IDs",
        ));
    }
    let pairs = args.from((options.at + 1).min(args.len()));
    let Some(id) = options.id.filter(|_| !pairs.is_empty() && pairs.len().is_multiple_of(2)) else {
        return Err(error::wrong_arity("xadd"));
    };
    if matches!(id, NewId::Given(StreamId::MIN)) {
        return Err(CmdError::new("ERR The ID specified in XADD must be greater than 0-0"));
    }
    let (limits, now_ms) = (limits(cx), cx.keys.now_ms);
    let last = cx.keys.update_as::<Stream>(key)?.map(|stream| stream.last_id);
    if last.is_none() && options.no_make {
        cx.out.null();
        return Ok(());
    }
    if last == Some(StreamId::MAX) {
        return Err(CmdError::new(
            "ERR The stream has exhausted the last possible ID, unable to add more items",
        ));
    }
    let named = options.message.map(|(producer, name)| match name {
        Some(name) => (producer, name.to_vec()),
        None => (producer, name_of_content(pairs).to_vec()),
    });
    if let Some((producer, name)) = &named
        && matches!(id, NewId::Auto)
        && let Some(id) = sent_before(cx, key, producer, name)?
    {
        reply_id(cx.out, id);
        return Ok(());
    }
    // The source of an import leaves the id open only for a duplicate, which may be forgotten here by now.
    if named.is_some() && matches!(id, NewId::Auto) && cx.client.is_importer() {
        cx.out.null();
        return Ok(());
    }
    let id = id.resolve(last.unwrap_or_default(), now_ms).ok_or(CmdError::new(
        "ERR The ID specified in XADD is equal or smaller than the target stream top item",
    ))?;
    let pairs = (0..pairs.len()).step_by(2).map(|at| (&pairs[at], &pairs[at + 1]));
    if !Stream::can_hold(pairs.clone()) {
        return Err(CmdError::new("ERR Elements are too large to be stored"));
    }
    let stream = cx.keys.create_as::<Stream>(key)?;
    stream.add(id, pairs.clone(), limits);
    if let Some((producer, name)) = &named {
        stream.remember_message(producer, name, id);
    }
    let (trimmed, ids) = options.trim.as_ref().map(|trim| trim.run(stream)).unwrap_or_default();
    exported::added(cx.keys, key, id, args.from(options.at + 1), named);
    cx.keys.modified(notify::STREAM, "xadd", key);
    if cx.keys.has_written() && options.trim.as_ref().is_none_or(Trim::is_plain) {
        let id = id.spelled();
        cx.keys.copy_as(
            [b"xadd", key, &id].into_iter().chain(pairs.flat_map(|(field, value)| [field, value])),
            key,
        );
        if trimmed > 0 {
            copy_trim(cx, key);
        }
    }
    if let Some(trim) = options.trim.filter(|_| trimmed > 0) {
        exported::trimmed(cx.keys, key, trim.references, &ids);
        cx.keys.event(notify::STREAM, "xtrim", key);
    }
    reply_id(cx.out, id);
    Ok(())
}

/// Whether an XADD trims none of the entries that a blocked client is going to read.
fn spares(state: &State, args: Args, found: Option<&entry::Entry>, portion: Portion) -> bool {
    let Portion::Entries { first, before } = portion else { return false };
    let added = match found.map(entry::Entry::value) {
        Some(ValueRef::Object(Object::Stream(stream))) => stream.entries_added,
        _ => 0,
    };
    match trim_args(state, args, true).ok().and_then(|options| options.trim).map(|trim| trim.keep) {
        Some(Keep::Newest(most)) => i128::from(added) - before < i128::from(most),
        Some(Keep::From(least)) => least <= first,
        None => true,
    }
}

/// The entry of a message that has been sent before and is still remembered.
fn sent_before(cx: &mut Cx, key: &[u8], producer: &[u8], name: &[u8]) -> Result<Option<StreamId>, CmdError> {
    let now_ms = cx.keys.now_ms as u64;
    let stream = cx.keys.update_as::<Stream>(key)?;
    let Some(producers) = stream.and_then(|stream| stream.producers.as_mut()) else { return Ok(None) };
    let found = producers.find(producer, name, now_ms);
    if found.is_some() {
        producers.duplicates = producers.duplicates.wrapping_add(1);
        cx.keys.noted(0, key);
    }
    Ok(found)
}

/// XCFGSET key [IDMP-DURATION idmp-duration] [IDMP-MAXSIZE idmp-maxsize]
fn xcfgset(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let key = &args[1];
    let stream = cx.keys.update_as::<Stream>(key)?.ok_or(error::NO_SUCH_KEY)?;
    let names = ["IDMP-DURATION", "IDMP-MAXSIZE"];
    let ranges = [(Producers::MAX_DURATION_S, "86400 seconds"), (10_000, "10000 entries")];
    let mut given = [None; 2];
    let mut at = 2;
    while at < args.len() {
        let which = names.iter().position(|name| is(&args[at], name)).ok_or(error::SYNTAX)?;
        let (name, (most, range)) = (names[which], ranges[which]);
        let value = operand(&args, &mut at)?;
        if given[which].is_some() {
            return Err(CmdError::with(format!("ERR {name} specified multiple times")));
        }
        let value = u64::try_from(parse::int(value)?).ok().filter(|value| (1..=most).contains(value));
        let bad = || CmdError::with(format!("ERR {name} must be between 1 and {range}"));
        given[which] = Some(value.ok_or_else(bad)?);
        at += 1;
    }
    if given == [None; 2] {
        return Err(CmdError::new("ERR At least one parameter must be specified"));
    }
    let producers = stream.producers.get_or_insert_default();
    let before = (producers.duration_s, producers.most);
    producers.duration_s = given[0].unwrap_or(before.0);
    producers.most = given[1].unwrap_or(before.1);
    if before != (producers.duration_s, producers.most) {
        stream.forget_messages();
    }
    cx.keys.noted(1, key);
    cx.out.ok();
    Ok(())
}

/// XTRIM key <MAXLEN | MINID> [= | ~] threshold [LIMIT count] [KEEPREF | DELREF | ACKED]
fn xtrim(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let key = &args[1];
    let trim = trim_args(cx.state, args, false)?.trim.ok_or(error::SYNTAX)?;
    let stream = cx.keys.update_as::<Stream>(key)?;
    let (gone, ids) = stream.map(|stream| trim.run(stream)).unwrap_or_default();
    if gone > 0 {
        exported::trimmed(cx.keys, key, trim.references, &ids);
        cx.keys.modified(notify::STREAM, "xtrim", key);
        if cx.keys.has_written() && trim.is_plain() {
            copy_trim(cx, key);
        }
    }
    cx.out.int(gone as i64);
    Ok(())
}

/// Has upstream trim the stream at `key` to its length here. With `~`, it would keep other entries.
fn copy_trim(cx: &mut Cx, key: &[u8]) {
    let len = cx.keys.peek_as::<Stream>(key).ok().flatten().map_or(0, Stream::len);
    cx.keys.copy_as([b"xtrim", key, b"maxlen", len.to_string().as_bytes()], key);
}

/// XLEN key
fn xlen(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let len = cx.keys.read_as::<Stream>(&args[1])?.map_or(0, Stream::len);
    cx.out.int(len as i64);
    Ok(())
}

/// XDEL key id [id ...]
fn xdel(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let key = &args[1];
    let Some(stream) = cx.keys.update_as::<Stream>(key)? else {
        cx.out.int(0);
        return Ok(());
    };
    let ids = stream_ids(args.from(2))?;
    let gone = ids.into_iter().filter(|id| stream.remove(*id)).count();
    if gone > 0 {
        cx.keys.modified(notify::STREAM, "xdel", key);
    }
    cx.out.int(gone as i64);
    Ok(())
}

/// XDELEX key [KEEPREF | DELREF | ACKED] IDS numids id [id ...]
fn xdelex(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let key = &args[1];
    cx.keys.update_as::<Stream>(key)?;
    let (references, ids) = delete_args(args, 2)?;
    cx.out.array(ids.len());
    let Some(stream) = cx.keys.update_as::<Stream>(key)? else {
        ids.iter().for_each(|_| cx.out.int(-1));
        return Ok(());
    };
    let (ids, mut gone) = (stream_ids(ids)?, 0);
    for id in ids.iter().copied() {
        let removed = stream.remove_referenced(id, references);
        gone += usize::from(removed == Some(true));
        cx.out.int(match removed {
            None => 2,
            Some(true) => 1,
            Some(false) => -1,
        });
    }
    exported::deleted(cx.keys, key, references, &ids);
    if gone > 0 {
        cx.keys.modified(notify::STREAM, "xdel", key);
    } else if references == References::Delete {
        cx.keys.noted(1, key);
    }
    Ok(())
}

/// Parses an end of an interval: `-`, `+`, an id, or an exclusive id preceded by `(`.
pub(super) fn interval_end(arg: &[u8], is_start: bool) -> Result<StreamId, CmdError> {
    match arg {
        b"-" => return Ok(StreamId::MIN),
        b"+" => return Ok(StreamId::MAX),
        _ => {}
    }
    let seq = if is_start { 0 } else { u64::MAX };
    let Some(excluded) = arg.strip_prefix(b"(") else { return stream_id(arg, seq) };
    let id = stream_id(excluded, seq)?;
    if is_start {
        id.next().ok_or(CmdError::new("ERR invalid start ID for the interval"))
    } else {
        id.prev().ok_or(CmdError::new("ERR invalid end ID for the interval"))
    }
}

/// XRANGE key start end [COUNT count]
fn xrange(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let (start, end) = (interval_end(&args[2], true)?, interval_end(&args[3], false)?);
    reply_range(cx, args, start, end, false)
}

/// XREVRANGE key end start [COUNT count]
fn xrevrange(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let (end, start) = (interval_end(&args[2], false)?, interval_end(&args[3], true)?);
    reply_range(cx, args, start, end, true)
}

fn reply_range(cx: &mut Cx, args: Args, start: StreamId, end: StreamId, back: bool) -> Result<(), CmdError> {
    let mut count = usize::MAX;
    let mut at = 4;
    while at < args.len() {
        if !is(&args[at], "count") || at + 1 >= args.len() {
            return Err(error::SYNTAX);
        }
        count = usize::try_from(parse::int(operand(&args, &mut at)?)?).unwrap_or(0);
        at += 1;
    }
    let Some(stream) = cx.keys.read_as::<Stream>(&args[1])? else {
        cx.out.array(0);
        return Ok(());
    };
    if count == 0 {
        cx.out.null_array();
        return Ok(());
    }
    let reply = cx.out.deferred_array();
    let mut len = 0;
    let mut each = |entry: Entry| {
        reply_entry(cx.out, &entry);
        len += 1;
    };
    if back {
        stream.range_back(start, end).take(count).for_each(&mut each);
    } else {
        stream.range(start, end).take(count).for_each(&mut each);
    }
    cx.out.set_deferred(reply, len);
    Ok(())
}

/// XSETID key last-id [ENTRIESADDED entries-added] [MAXDELETEDID max-deleted-id]
fn xsetid(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let key = &args[1];
    let id = stream_id(&args[2], 0)?;
    let (mut added, mut max_deleted) = (None, None);
    let mut at = 3;
    while at < args.len() {
        let more = at + 1 < args.len();
        if is(&args[at], "entriesadded") && more {
            let n = u64::try_from(parse::int(operand(&args, &mut at)?)?);
            added = Some(n.map_err(|_| CmdError::new("ERR entries_added must be positive"))?);
        } else if is(&args[at], "maxdeletedid") && more {
            let deleted = stream_id(operand(&args, &mut at)?, 0)?;
            if id < deleted {
                return Err(CmdError::new(
                    "ERR The ID specified in XSETID is smaller than the provided max_deleted_entry_id",
                ));
            }
            // No entry can have had the smallest id.
            max_deleted = Some(deleted).filter(|id| *id != StreamId::MIN);
        } else {
            return Err(error::SYNTAX);
        }
        at += 1;
    }
    let stream = cx.keys.update_as::<Stream>(key)?.ok_or(error::NO_SUCH_KEY)?;
    if id < stream.max_deleted_id {
        return Err(CmdError::new(
            "ERR The ID specified in XSETID is smaller than current max_deleted_entry_id",
        ));
    }
    if !stream.is_empty() {
        if stream.last_entry_id().is_some_and(|last| id < last) {
            return Err(CmdError::new(
                "ERR The ID specified in XSETID is smaller than the target stream top item",
            ));
        }
        if added.is_some_and(|added| added < stream.len()) {
            return Err(CmdError::new(
                "ERR The entries_added specified in XSETID is smaller than the target stream length",
            ));
        }
    }
    stream.last_id = id;
    stream.entries_added = added.unwrap_or(stream.entries_added);
    stream.max_deleted_id = max_deleted.unwrap_or(stream.max_deleted_id);
    group::regrouped(cx.keys, "xsetid", key);
    cx.out.ok();
    Ok(())
}
