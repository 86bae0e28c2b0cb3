//! XREAD, and what it shares with XREADGROUP: the arguments, and what they need of a stream.

use super::budget::{Budget, size_of_entry};
use super::{reply_entry, stream_id};
use crate::engine::error::{self, CmdError};
use crate::engine::parse::{self, is, operand};
use crate::engine::run::blocking::{self, Nothing};
use crate::engine::table;
use crate::engine::table::command::{Command, Cx, Group, command, flag, flags};
use crate::engine::table::inspect::Inspect;
use crate::engine::table::shape::ReplyShape;
use crate::engine::table::spec::{Begin, Find, KeySpec, Usage};
use crate::ordered::CollectTree;
use crate::store::entry::{Entry, ValueRef};
use crate::store::types::stream::{Stream, StreamId};
use crate::store::value::Object;
use shoal_protocol::resp::{Args, Deferred, Output, OwnedArgs, Proto};
use smallvec::SmallVec;
use std::collections::BTreeMap;

/// The keys after the word STREAMS: the first half of the remaining arguments.
pub(crate) const fn behind_streams(from: i32) -> KeySpec {
    KeySpec {
        begin: Begin::Keyword("STREAMS", from),
        find: Find::Range { last: -1, step: 1, limit: 2 },
        usage: &[Usage::RO, Usage::Access],
    }
}

/// The commands of this family.
pub(crate) const COMMANDS: &[Command] = &[
    command("xread", -4, Group::Stream, xread).in_resp3(&ReplyShape::MapOfPairs)
        .flags(flags([flag::READONLY, flag::BLOCKING, flag::MOVABLE_KEYS]))
        .keys(&[behind_streams(1)])
        .inspect(&WITHOUT_GROUP)
        .complexity("O(N)")
        .history(&[("8.10.0", "Added the `MAXCOUNT` and `MAXSIZE` options.")])
        .doc(
            "5.0.0",
            "[COUNT count] [MAXCOUNT maxcount] [MAXSIZE maxsize] [BLOCK milliseconds] STREAMS key [key ...] id [id ...]",
            "Returns messages from multiple streams with IDs greater than the ones requested. Blocks until a message is available otherwise.",
        ),
];

/// Begins a reply with several streams: a map by key, or in RESP2 an array of pairs.
pub(super) fn open_streams(out: &mut Output) -> Deferred {
    if out.proto == Proto::Resp3 { out.deferred_map() } else { out.deferred_array() }
}

/// Begins a stream in such a reply.
pub(super) fn reply_stream_key(out: &mut Output, key: &[u8]) {
    if out.proto == Proto::Resp2 {
        out.array(2);
    }
    out.bulk(key);
}

/// The arguments of XREAD and XREADGROUP.
pub(super) struct ReadArgs<'a> {
    /// The most entries that one stream gives.
    pub(crate) count: usize,
    pub(crate) budget: Budget,
    pub(crate) block: Option<blocking::Timeout>,
    pub(crate) group: Option<(&'a [u8], &'a [u8])>,
    pub(crate) no_ack: bool,
    /// The idle time in ms from which on XREADGROUP takes over pending entries, if it does.
    pub(crate) claim: Option<i64>,
    pub(crate) keys: Args<'a>,
    pub(crate) ids: Args<'a>,
    /// The index of the first id among the arguments.
    pub(crate) ids_at: usize,
}

impl<'a> ReadArgs<'a> {
    /// Parses the arguments of XREAD or, `with_group`, of XREADGROUP.
    pub(crate) fn parse(args: Args<'a>, with_group: bool) -> Result<ReadArgs<'a>, CmdError> {
        let (mut count, mut block, mut group, mut no_ack) = (usize::MAX, None, None, false);
        let (mut claim, mut max_count, mut max_size) = (None, usize::MAX, usize::MAX);
        let mut at = 1;
        while at < args.len() {
            let word = &args[at];
            let more = args.len() - at - 1;
            if is(word, "block") && more >= 1 {
                block = Some({
                    operand(&args, &mut at)?;
                    blocking::timeout_ms(args, at)?
                });
            } else if is(word, "count") && more >= 1 {
                let n = parse::int(operand(&args, &mut at)?)?;
                count = usize::try_from(n).ok().filter(|n| *n > 0).unwrap_or(usize::MAX);
            } else if is(word, "maxcount") && more >= 1 {
                let bad = CmdError::new("ERR MAXCOUNT must be a positive integer");
                max_count = parse::at_least(1, operand(&args, &mut at)?, bad)?;
            } else if is(word, "maxsize") && more >= 1 {
                let bad = CmdError::new("ERR MAXSIZE must be a positive integer");
                max_size = parse::at_least(1, operand(&args, &mut at)?, bad)?;
            } else if is(word, "group") && more >= 2 {
                only_for_groups("GROUP", with_group)?;
                group = Some((operand(&args, &mut at)?, operand(&args, &mut at)?));
            } else if is(word, "noack") {
                only_for_groups("NOACK", with_group)?;
                no_ack = true;
            } else if is(word, "claim") && more >= 1 {
                only_for_groups("CLAIM", with_group)?;
                claim = Some(min_idle(operand(&args, &mut at)?)?);
            } else if is(word, "streams") && more >= 1 {
                if !more.is_multiple_of(2) {
                    let name = if with_group { "xreadgroup" } else { "xread" };
                    let sign = if with_group { ">" } else { "$" };
                    return Err(CmdError::with(format!(
                        "ERR Unbalanced '{name}' list of streams: for each stream key an ID or '{sign}' must be specified."
                    )));
                }
                if with_group && group.is_none() {
                    return Err(CmdError::new("ERR Missing GROUP option for XREADGROUP"));
                }
                if count != usize::MAX && count > max_count {
                    return Err(CmdError::new("ERR MAXCOUNT must be greater than or equal to COUNT"));
                }
                let budget = Budget::new(max_count, max_size);
                let count = count.min(budget.most_entries());
                let ids_at = at + 1 + more / 2;
                let keys = args.first(ids_at).from(at + 1);
                let ids = args.from(ids_at);
                return Ok(ReadArgs { count, budget, block, group, no_ack, claim, keys, ids, ids_at });
            } else {
                return Err(error::SYNTAX);
            }
            at += 1;
        }
        Err(error::SYNTAX)
    }

    /// The request for the stream `key` alone, from `id` on.
    pub(crate) fn alone(&self, args: Args<'a>, key: &'a [u8], id: &'a [u8]) -> SmallVec<&'a [u8], 16> {
        args.first(self.ids_at - self.keys.len()).iter().chain([key, id]).collect()
    }

    /// The XREADGROUP request that takes `count` entries of the stream `key` from `id` on, without a budget.
    pub(crate) fn counted(&self, key: &[u8], id: &[u8], count: usize) -> OwnedArgs {
        let ((group, consumer), count) = (self.group.unwrap_or_default(), count.to_string());
        let mut request =
            OwnedArgs::from_iter([&b"XREADGROUP"[..], b"GROUP", group, consumer, b"COUNT", count.as_bytes()]);
        request.extend(self.claim.into_iter().flat_map(|min_idle| ["CLAIM".into(), min_idle.to_string()]));
        request.extend(self.no_ack.then_some("NOACK"));
        request.extend([b"STREAMS", key, id]);
        request
    }

    /// The request with all ids resolved, to be run again when entries have been added.
    pub(crate) fn definite(&self, args: Args, ids: &[Vec<u8>]) -> OwnedArgs {
        let mut request = OwnedArgs::new();
        args.first(self.ids_at).iter().for_each(|arg| request.push(arg));
        ids.iter().for_each(|id| request.push(id));
        request
    }
}

fn only_for_groups(option: &str, with_group: bool) -> Result<(), CmdError> {
    if with_group {
        return Ok(());
    }
    Err(CmdError::with(format!(
        "ERR The {option} option is only supported by XREADGROUP. You called XREAD instead."
    )))
}

fn min_idle(arg: &[u8]) -> Result<i64, CmdError> {
    match parse::int(arg) {
        Ok(ms @ 0..) => Ok(ms),
        Ok(_) => Err(CmdError::new("ERR min-idle-time must be a positive integer")),
        Err(_) => Err(CmdError::new("ERR min-idle-time is not an integer or out of range")),
    }
}

/// The group of an XREADGROUP request that asks only for new entries.
fn group_reading_on(request: Args<'_>) -> Option<&[u8]> {
    let read = ReadArgs::parse(request, true).ok()?;
    let (group, _) = read.group?;
    (read.claim.is_none() && read.ids.iter().all(|id| id == b">")).then_some(group)
}

/// The part of `stream`, stored at `key`, that an XREAD or XREADGROUP request reads; `None` if it may need
/// everything, or there is no request.
pub(crate) fn part_read(stream: &Stream, key: &[u8], request: Args) -> Option<Stream> {
    let Extent { after, count, group, pending } = extent_read(stream, key, request)?;
    Some(stream.excerpt(after, count, group, &pending))
}

/// About the number of entries in that part.
pub(crate) fn entries_read(stream: &Stream, key: &[u8], request: Args) -> Option<usize> {
    let Extent { after, count, pending, .. } = extent_read(stream, key, request)?;
    let new = after.next().map_or(0, |start| stream.range(start, StreamId::MAX).take(count).count());
    // Each pending entry may bring a node of its own.
    Some(new + pending.len() * (stream.len() as usize).div_ceil(stream.node_count().max(1)))
}

/// Splits an XREAD or XREADGROUP `request` into one for each partition of its streams; `None` if it is invalid.
pub(crate) fn by_partition<'a>(
    request: Args<'a>,
    partition_of: impl Fn(&[u8]) -> u8,
) -> Option<BTreeMap<u8, Vec<&'a [u8]>>> {
    let read = ReadArgs::parse(request, table::find(request).ok()?.command.may_change()).ok()?;
    let mut streams: BTreeMap<u8, [Vec<&[u8]>; 2]> = BTreeMap::new();
    for (key, id) in read.keys.iter().zip(read.ids) {
        let [keys, ids] = streams.entry(partition_of(key)).or_default();
        keys.push(key);
        ids.push(id);
    }
    let options = request.first(read.ids_at - read.keys.len());
    let requests = streams
        .into_iter()
        .map(|(partition, [keys, ids])| (partition, options.iter().chain(keys).chain(ids).collect()));
    Some(requests.collect_tree())
}

/// Whether the streams of an XREAD or, `with_group`, XREADGROUP `request` share a budget.
pub(crate) fn has_budget(request: Args, with_group: bool) -> bool {
    ReadArgs::parse(request, with_group).is_ok_and(|read| read.budget != Budget::UNLIMITED)
}

/// Each stream of an XREAD or, `with_group`, XREADGROUP `request`, with the request for it alone. Empty if the request is invalid, or
/// changes groups and never blocks: it then stays atomic.
pub(crate) fn by_stream(request: Args<'_>, with_group: bool) -> impl Iterator<Item = (&[u8], OwnedArgs)> {
    let may_split =
        move |read: &ReadArgs| !with_group || (read.block.is_some() && read.ids.iter().all(|id| id == b">"));
    ReadArgs::parse(request, with_group).into_iter().filter(may_split).flat_map(move |read| {
        let all = read.keys.iter().zip(read.ids);
        all.map(move |(key, id)| (key, read.alone(request, key, id).into_iter().collect()))
    })
}

/// Whether `entry` is no stream with the group of an XREADGROUP `request`.
pub(crate) fn lacks_group(entry: Option<&Entry>, request: Args) -> bool {
    let Some(ValueRef::Object(Object::Stream(stream))) = entry.map(Entry::value) else { return true };
    let group = ReadArgs::parse(request, true).ok().and_then(|read| read.group);
    !group.is_some_and(|(group, _)| stream.groups().contains_key(group))
}

/// What a request may read of one stream.
struct Extent<'a> {
    /// It reads up to `count` entries after this id.
    after: StreamId,
    count: usize,
    group: Option<&'a [u8]>,
    /// The pending entries of the group that it may read again or claim, in the order in which it would.
    pending: Vec<StreamId>,
}

/// What `request` may read of `stream`, stored at `key`; `None` if that may be anything.
fn extent_read<'a>(stream: &Stream, key: &[u8], request: Args<'a>) -> Option<Extent<'a>> {
    let with_group = table::find(request).ok()?.command.may_change();
    let read = ReadArgs::parse(request, with_group).ok()?;
    let mut extent = extent_by_count(stream, key, &read)?;
    if read.budget.most_bytes() != usize::MAX && read.keys.iter().filter(|other| *other == key).count() == 1 {
        let new = extent.after.next().into_iter().flat_map(|start| stream.range(start, StreamId::MAX));
        extent.count = read.budget.decisive(new.take(extent.count).map(|entry| size_of_entry(Some(entry))));
        // CLAIM passes over an entry that has been deleted.
        let size =
            |id: &StreamId| stream.range(*id, *id).next().map_or(0, |entry| size_of_entry(Some(entry)));
        extent.pending.truncate(read.budget.decisive(extent.pending.iter().map(size)));
    }
    Some(extent)
}

/// [`extent_read`], whatever the sizes of the entries.
fn extent_by_count<'a>(stream: &Stream, key: &[u8], read: &ReadArgs<'a>) -> Option<Extent<'a>> {
    let ids =
        Vec::from_iter(read.keys.iter().zip(read.ids).filter(|(other, _)| *other == key).map(|(_, id)| id));
    let mut extent = Extent { after: stream.last_id, count: 0, group: None, pending: Vec::new() };
    let Some((name, consumer)) = read.group else {
        for id in ids {
            let after = match id {
                b"$" => stream.last_id,
                b"+" => stream.last_entry_id().and_then(StreamId::prev).unwrap_or_default(),
                id => StreamId::parse(id, 0)?,
            };
            // Two reads of one stream may lie far apart.
            let is_apart = extent.count > 0 && after != extent.after;
            extent.count = if is_apart { usize::MAX } else { extent.count.max(read.count) };
            extent.after = extent.after.min(after);
        }
        return Some(extent);
    };
    // Without its group, the request fails before it reads anything.
    let Some(group) = stream.groups().get(name) else { return Some(extent) };
    extent.group = Some(name);
    for &id in &ids {
        let is_new = id == b">";
        if ids.len() > 1 && (!is_new || read.claim.is_some()) {
            // The first read changes which pending entries the second finds.
            return None;
        }
        if is_new {
            extent.after = group.last_id;
            extent.count = extent.count.saturating_add(read.count);
            if read.claim.is_some() {
                // Which entries are idle depends on the clock of the node that runs the request, so that gets the oldest.
                let oldest = group.by_time().iter().map(|(_, id)| *id);
                // Deleted entries do not use up COUNT.
                let takes_all = read.count >= group.pending().len();
                extent.pending.extend(oldest.filter(|id| takes_all || stream.contains(*id)).take(read.count));
            }
        } else if let Some(start) = StreamId::parse(id, 0)?.next() {
            extent.pending.extend(group.pending_of(consumer, start).take(read.count).copied());
        }
    }
    Some(extent)
}

/// What the engine can ask about XREAD.
const WITHOUT_GROUP: Inspect = Inspect {
    has_news: |stream, key, args| has_news(stream, key, args, false),
    last_read: |stream, key, args| last_read(stream, key, args, false).unwrap_or(StreamId::MIN),
    timeout,
    ..Inspect::NONE
};

/// What the engine can ask about XREADGROUP.
pub(super) const OF_GROUP: Inspect = Inspect {
    has_news: |stream, key, args| has_news(stream, key, args, true),
    last_read: |stream, key, args| last_read(stream, key, args, true).unwrap_or(StreamId::MIN),
    group_demand: |args| Some((group_reading_on(args)?, ReadArgs::parse(args, true).ok()?.count)),
    timeout,
    ..Inspect::NONE
};

/// Whether `stream`, stored at `key`, may have entries for a waiting XREAD or, `with_group`, XREADGROUP
/// request.
fn has_news(stream: &Stream, key: &[u8], request: Args, with_group: bool) -> bool {
    let Ok(read) = ReadArgs::parse(request, with_group) else { return true };
    if let Some((group, _)) = read.group {
        // The client must also be woken if the group no longer exists, or if entries were given back.
        let has_more = stream.groups().get(group).is_none_or(|group| group.last_id < stream.last_id);
        return has_more || read.claim.is_some();
    }
    let is_behind = |id: &[u8]| match id {
        b"+" => !stream.is_empty(),
        id => StreamId::parse(id, 0).is_none_or(|id| id < stream.last_id),
    };
    read.keys.iter().zip(read.ids).any(|(other, id)| other == key && is_behind(id))
}

/// The id after which such a request reads `stream`, if it is known.
fn last_read(stream: &Stream, key: &[u8], request: Args, with_group: bool) -> Option<StreamId> {
    let read = ReadArgs::parse(request, with_group).ok()?;
    match read.group {
        Some((group, _)) => Some(stream.groups().get(group)?.last_id),
        None => StreamId::parse(read.keys.iter().zip(read.ids).find(|(other, _)| *other == key)?.1, 0),
    }
}

/// The stream, if any. A request that has `waited` ignores keys of another type.
fn unless_waited(
    found: Result<Option<&Stream>, CmdError>,
    waited: bool,
) -> Result<Option<&Stream>, CmdError> {
    match found {
        Err(wrong) if waited && wrong == error::WRONG_TYPE => Ok(None),
        found => found,
    }
}

/// XREAD [COUNT count] [MAXCOUNT count] [MAXSIZE bytes] [BLOCK milliseconds] STREAMS key [key ...] id [id ...]
fn xread(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let read = ReadArgs::parse(args, false)?;
    let mut after = Vec::with_capacity(read.ids.len());
    let waited = cx.client.request.waiting.has_waited();
    for (key, arg) in read.keys.iter().zip(read.ids) {
        let stream = unless_waited(cx.keys.read_as::<Stream>(key), waited)?;
        after.push(match arg {
            b"$" => stream.map_or(StreamId::MIN, |stream| stream.last_id),
            // `+` is the last entry itself.
            b"+" => {
                let last = stream.and_then(Stream::last_entry_id).and_then(StreamId::prev);
                last.or_else(|| stream.map(|stream| stream.last_id)).unwrap_or_default()
            }
            b">" => {
                return Err(CmdError::new(
                    "ERR The > ID can be specified only when calling XREADGROUP using the GROUP <group> <consumer> option.",
                ));
            }
            arg => stream_id(arg, 0)?,
        });
    }
    let reply = cx.out.mark();
    let map = open_streams(cx.out);
    let (mut streams, mut budget) = (0, read.budget);
    for (key, after) in read.keys.iter().zip(&after) {
        let stream = unless_waited(cx.keys.peek_as::<Stream>(key), waited)?;
        let (Some(stream), Some(start)) = (stream, after.next()) else { continue };
        if stream.is_empty() || stream.last_id <= *after {
            continue;
        }
        let (range, mut count) = (|count| stream.range(start, StreamId::MAX).take(count), read.count);
        if read.budget != Budget::UNLIMITED {
            count = budget.spend(key, range(count).map(|entry| size_of_entry(Some(entry)))).unwrap_or(0);
        }
        let mut entries = range(count).peekable();
        if entries.peek().is_none() {
            continue;
        }
        streams += 1;
        reply_stream_key(cx.out, key);
        let list = cx.out.deferred_array();
        let mut len = 0;
        entries.for_each(|entry| {
            reply_entry(cx.out, &entry);
            len += 1;
        });
        cx.out.set_deferred(list, len);
    }
    cx.out.set_deferred(map, streams);
    if streams > 0 {
        return Ok(());
    }
    cx.out.truncate(reply);
    match read.block {
        None => cx.out.null_array(),
        Some(timeout) => {
            // `+` stands for the entry that is last when the wait ends.
            let pin = |(arg, id): (&[u8], &StreamId)| {
                if arg == b"+" { arg.to_vec() } else { id.to_string().into_bytes() }
            };
            let ids = Vec::from_iter(read.ids.iter().zip(&after).map(pin));
            let request = read.definite(args, &ids);
            blocking::wait(cx, request.as_args(), read.keys.iter(), timeout, Nothing::Array);
        }
    }
    Ok(())
}

/// The time after BLOCK in XREAD or XREADGROUP, and its unit in seconds.
fn timeout(args: Args<'_>) -> Option<(&[u8], f64)> {
    let (mut at, mut time) = (1, None);
    while let Some(word) = args.get(at).filter(|word| !parse::is(word, "streams")) {
        time = if parse::is(word, "block") { args.get(at + 1) } else { time };
        at += if parse::is(word, "group") { 3 } else { 1 };
    }
    Some((time?, 0.001))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::types::stream::{Group, StreamLimits};

    /// A change of a stream must not rerun the requests of waiting clients that have read it to its end.
    #[test]
    fn only_who_has_something_to_read_is_told_of_a_stream() {
        let mut stream = Stream::new();
        let id = |ms| StreamId { ms, seq: 0 };
        stream.add(id(5), [(&b"a"[..], &b"1"[..])].into_iter(), StreamLimits::default());
        stream.groups_mut().insert(b"done"[..].into(), Group::new(id(5), None));
        stream.groups_mut().insert(b"new"[..].into(), Group::new(id(4), None));
        let hears = |request: &str| {
            let mut args = OwnedArgs::new();
            request.split(' ').for_each(|arg| args.push(arg.as_bytes()));
            has_news(&stream, b"x", args.as_args(), request.starts_with("XREADGROUP"))
        };
        assert!(hears("XREAD BLOCK 0 STREAMS x 4-9") && !hears("XREAD BLOCK 0 STREAMS x 5-0"));
        assert!(!hears("XREAD BLOCK 0 STREAMS y x 0-0 5-0") && hears("XREAD BLOCK 0 STREAMS x x 5-0 4-0"));
        let of_group = |group: &str| hears(&format!("XREADGROUP GROUP {group} c BLOCK 0 STREAMS x >"));
        assert!(of_group("new") && !of_group("done"));
        assert!(of_group("gone"), "to hear that there is no such group");
    }
}
