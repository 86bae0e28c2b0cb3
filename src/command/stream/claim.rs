//! Pending entries that change hands: claimed from consumers that are gone, or given back by their consumer.

use super::group::{existing, known_group, no_key_or_group, see_consumer};
use super::read::ReadArgs;
use super::{exported, interval_end, reply_entry, reply_id, stream_id};
use crate::command::stream;
use crate::engine::error::{self, CmdError};
use crate::engine::keys::Keys;
use crate::engine::parse::{self, is, operand};
use crate::engine::table::command::{Command, Cx, Flags, Group as Family, command, flag, flags};
use crate::engine::table::facts::{Edit, Fact, ForFollowers};
use crate::engine::table::spec;
use crate::store::extra::Extra;
use crate::store::types::stream::{Entry, Stream, StreamId};
use shoal_protocol::resp::{Args, Output};
use std::ops::Bound;
use std::time::Duration;

/// A blocked request that claims idle entries looks for them at most this often.
const SHORTEST_WAIT: Duration = Duration::from_millis(100);

const WRITE: Flags = flags([flag::WRITE, flag::FAST]);

/// The commands of this family.
pub(crate) const COMMANDS: &[Command] = &[
    command("xautoclaim", -6, Family::Stream, xautoclaim).fact(Fact::MayGrow).exports(ForFollowers::Told).edits(Edit::Recorded)
        .flags(WRITE)
        .keys(spec::DELETE)
        .tips(&["nondeterministic_output"])
        .history(&[("7.0.0", "Added the IDs of deleted entries to the reply.")])
        .doc(
            "6.2.0",
            "key group consumer min-idle-time start [COUNT count] [JUSTID]",
            "Changes, or acquires, ownership of messages in a consumer group, as if the messages were delivered to as consumer group member.",
        ),
    command("xclaim", -6, Family::Stream, xclaim).fact(Fact::MayGrow).exports(ForFollowers::Told).edits(Edit::Recorded)
        .flags(WRITE)
        .keys(spec::UPDATE)
        .tips(&["nondeterministic_output"])
        .complexity("O(log(N))")
        .doc(
            "5.0.0",
            "key group consumer min-idle-time id [id ...] [IDLE ms] [TIME unix-time-milliseconds] [RETRYCOUNT count] [FORCE] [JUSTID] [LASTID lastid]",
            "Changes, or acquires, ownership of a message in a consumer group, as if the message was delivered a consumer group member.",
        ),
    command("xnack", -7, Family::Stream, xnack).fact(Fact::MayGrow).exports(ForFollowers::Holding(Extra::StreamDetails)).edits(Edit::Recorded).flags(WRITE).keys(spec::UPDATE).complexity("O(N)").doc(
        "8.8.0",
        "key group <SILENT | FAIL | FATAL> IDS numids id [id ...] [RETRYCOUNT count] [FORCE]",
        "Releases claimed messages back to the group's PEL without acknowledging them, making them available for re-delivery.",
    ),
];

/// The values that XCLAIM sets for claimed entries.
struct ClaimOptions {
    delivered_ms: i64,
    retries: Option<u64>,
    force: bool,
    just_id: bool,
    last_id: Option<StreamId>,
}

fn claim_options(args: Args, from: usize, now_ms: i64) -> Result<ClaimOptions, CmdError> {
    let mut claim =
        ClaimOptions { delivered_ms: now_ms, retries: None, force: false, just_id: false, last_id: None };
    let number = |arg: &[u8], option: &str| {
        parse::int(arg)
            .map_err(|_| CmdError::with(format!("ERR Invalid {option} option argument for XCLAIM")))
    };
    let mut at = from;
    while at < args.len() {
        let word = &args[at];
        let more = at + 1 < args.len();
        if is(word, "force") {
            claim.force = true;
        } else if is(word, "justid") {
            claim.just_id = true;
        } else if is(word, "idle") && more {
            claim.delivered_ms = now_ms.wrapping_sub(number(operand(&args, &mut at)?, "IDLE")?);
        } else if is(word, "time") && more {
            claim.delivered_ms = number(operand(&args, &mut at)?, "TIME")?;
        } else if is(word, "retrycount") && more {
            // A negative count is none.
            claim.retries = u64::try_from(number(operand(&args, &mut at)?, "RETRYCOUNT")?).ok();
        } else if is(word, "lastid") && more {
            claim.last_id = Some(stream_id(operand(&args, &mut at)?, 0)?);
        } else {
            return Err(CmdError::quoting(&[b"ERR Unrecognized XCLAIM option '", word, b"'"]));
        }
        at += 1;
    }
    Ok(claim)
}

/// XCLAIM key group consumer min-idle-time id [id ...] [IDLE ms] [TIME unix-time-milliseconds] [RETRYCOUNT
/// count] [FORCE] [JUSTID] [LASTID lastid]
fn xclaim(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let (key, name, consumer) = (&args[1], &args[2], &args[3]);
    let now_ms = cx.keys.now_ms;
    let stream = cx.keys.update_as::<Stream>(key)?;
    if !stream.is_some_and(|stream| stream.groups().contains_key(name)) {
        return Err(no_key_or_group(key, name));
    }
    let min_idle = parse::int(&args[4])
        .map_err(|_| CmdError::new("ERR Invalid min-idle-time argument for XCLAIM"))?
        .max(0);
    let options_at =
        (5..args.len()).find(|&at| StreamId::parse(&args[at], 0).is_none()).unwrap_or(args.len());
    let ids: Vec<StreamId> =
        (5..options_at).map(|at| stream_id(&args[at], 0)).collect::<Result<Vec<_>, _>>()?;
    let claim = claim_options(args, options_at, now_ms)?;
    // An entry with a future delivery time would never become idle.
    let delivered_ms =
        Some(claim.delivered_ms).filter(|at_ms| (0..=now_ms).contains(at_ms)).unwrap_or(now_ms);
    see_consumer(cx, key, name, consumer)?;
    let stream = existing(cx.keys, key)?;
    let mut has_changed = false;
    if let Some(last_id) = claim.last_id {
        let group = known_group(stream, name);
        has_changed = last_id > group.last_id;
        group.last_id = group.last_id.max(last_id);
    }
    let list = cx.out.deferred_array();
    let mut len = 0;
    for id in ids.iter().copied() {
        let known = stream.groups()[name].pending().get(&id).cloned();
        if !stream.contains(id) {
            if known.is_some() {
                known_group(stream, name).forget(id);
                has_changed = true;
            }
            continue;
        }
        let (idle, before) = match &known {
            None if !claim.force => continue,
            // That it is pending counts as a delivery.
            None => (i64::MAX, 1),
            Some(pending) => (now_ms.saturating_sub(pending.shown_ms()), pending.deliveries),
        };
        if idle < min_idle {
            continue;
        }
        let deliveries = claim.retries.unwrap_or(before + u64::from(!claim.just_id));
        if claim.just_id {
            reply_id(cx.out, id);
        } else if let Some(entry) = stream.range(id, id).next() {
            reply_entry(cx.out, &entry);
        }
        let group = known_group(stream, name);
        group.deliver(id, consumer, delivered_ms, deliveries);
        group.consumer(consumer, now_ms).0.active_ms = now_ms;
        len += 1;
    }
    cx.out.set_deferred(list, len);
    if len > 0 || has_changed {
        exported::pending(cx.keys, key, name, &ids);
        if claim.last_id.is_some() {
            exported::position(cx.keys, key, name);
        }
        cx.keys.noted(len as u64, key);
    }
    Ok(())
}

/// XAUTOCLAIM key group consumer min-idle-time start [COUNT count] [JUSTID]
fn xautoclaim(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let (key, name, consumer) = (&args[1], &args[2], &args[3]);
    let min_idle = parse::int(&args[4])
        .map_err(|_| CmdError::new("ERR Invalid min-idle-time argument for XAUTOCLAIM"))?
        .max(0);
    let start = interval_end(&args[5], true)?;
    let (mut count, mut just_id) = (100, false);
    let mut at = 6;
    while at < args.len() {
        if is(&args[at], "count") && at + 1 < args.len() {
            let n = parse::int(operand(&args, &mut at)?).ok().and_then(|n| usize::try_from(n).ok());
            count = n
                .filter(|n| *n > 0 && *n <= i64::MAX as usize / 32)
                .ok_or(CmdError::new("ERR COUNT must be > 0"))?;
        } else if is(&args[at], "justid") {
            just_id = true;
        } else {
            return Err(error::SYNTAX);
        }
        at += 1;
    }
    let now_ms = cx.keys.now_ms;
    let stream = cx.keys.update_as::<Stream>(key)?;
    if !stream.is_some_and(|stream| stream.groups().contains_key(name)) {
        return Err(no_key_or_group(key, name));
    }
    see_consumer(cx, key, name, consumer)?;
    let stream = existing(cx.keys, key)?;
    // Checks at most ten entries for each one requested, so that a long list of recently delivered entries
    // does not take long.
    let looked: Vec<(StreamId, i64, u64)> = {
        let pending = stream.groups()[name].pending().range(start..);
        pending.take(count * 10 + 1).map(|(id, found)| (*id, found.shown_ms(), found.deliveries)).collect()
    };
    let (mut claimed, mut deleted, mut next) = (Vec::new(), Vec::new(), StreamId::MIN);
    for (step, (id, delivered_ms, deliveries)) in looked.into_iter().enumerate() {
        if claimed.len() + deleted.len() == count || step == count * 10 {
            next = id;
            break;
        }
        if !stream.contains(id) {
            deleted.push(id);
        } else if now_ms.saturating_sub(delivered_ms) >= min_idle {
            claimed.push((id, deliveries + u64::from(!just_id)));
        }
    }
    cx.out.array(3);
    reply_id(cx.out, next);
    cx.out.array(claimed.len());
    for (id, _) in &claimed {
        if just_id {
            reply_id(cx.out, *id);
        } else if let Some(entry) = stream.range(*id, *id).next() {
            reply_entry(cx.out, &entry);
        }
    }
    cx.out.array(deleted.len());
    deleted.iter().for_each(|id| reply_id(cx.out, *id));
    let group = known_group(stream, name);
    for id in &deleted {
        group.forget(*id);
    }
    claimed.iter().for_each(|(id, deliveries)| group.deliver(*id, consumer, now_ms, *deliveries));
    if !claimed.is_empty() {
        group.consumer(consumer, now_ms).0.active_ms = now_ms;
    }
    if !claimed.is_empty() || !deleted.is_empty() {
        deleted.extend(claimed.iter().map(|(id, _)| id));
        exported::pending(cx.keys, key, name, &deleted);
        cx.keys.noted(claimed.len() as u64, key);
    }
    Ok(())
}

/// Writes an entry with the time since its last delivery and the number of its deliveries.
pub(super) fn reply_delivery(out: &mut Output, entry: &Entry, idle_ms: i64, deliveries: u64) {
    out.array(4);
    stream::reply_id_and_pairs(out, entry);
    out.int(idle_ms);
    out.int(deliveries as i64);
}

/// Delivers to `consumer` the pending entries of a group that were last delivered up to `until_ms`, those
/// first that have waited longest, but at most `count`. Replies with them and returns their ids.
pub(super) fn claim_idle(
    stream: &mut Stream,
    group: &[u8],
    consumer: &[u8],
    until_ms: i64,
    count: usize,
    now_ms: i64,
    out: &mut Output,
) -> Vec<StreamId> {
    let mut claimed = Vec::new();
    let (mut after, end) = (Bound::Unbounded, Bound::Included((until_ms, StreamId::MAX)));
    while claimed.len() < count
        && let Some(&(delivered_ms, id)) = known_group(stream, group).by_time().range((after, end)).next()
    {
        after = Bound::Excluded((delivered_ms, id));
        let pending = &stream.groups()[group].pending()[&id];
        // An entry that has been deleted stays pending until it is acknowledged.
        if let Some(entry) = stream.range(id, id).next() {
            reply_delivery(out, &entry, now_ms.saturating_sub(pending.shown_ms()), pending.deliveries);
            claimed.push((id, pending.deliveries));
        }
    }
    let group = known_group(stream, group);
    claimed.iter().for_each(|(id, deliveries)| group.deliver(*id, consumer, now_ms, deliveries + 1));
    if !claimed.is_empty() {
        group.consumer(consumer, now_ms).0.active_ms = now_ms;
    }
    claimed.into_iter().map(|(id, _)| id).collect()
}

/// The time after which a request that found no idle entries may find some.
pub(super) fn next_idle(keys: &mut Keys, read: &ReadArgs) -> Result<Option<Duration>, CmdError> {
    let (Some(min_idle), Some((group, _))) = (read.claim, read.group) else { return Ok(None) };
    let now_ms = keys.now_ms;
    // What is delivered from now on is not idle before.
    let mut oldest_ms = now_ms;
    for key in read.keys {
        let group = known_group(existing(keys, key)?, group);
        oldest_ms =
            group.by_time().first().map_or(oldest_ms, |(delivered_ms, _)| oldest_ms.min(*delivered_ms));
    }
    let left = u64::try_from(min_idle.saturating_sub(now_ms.saturating_sub(oldest_ms))).unwrap_or(0);
    Ok(Some(Duration::from_millis(left).max(SHORTEST_WAIT)))
}

/// XNACK key group <SILENT | FAIL | FATAL> IDS numids id [id ...] [RETRYCOUNT count] [FORCE]
fn xnack(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let (key, name) = (&args[1], &args[2]);
    let stream = cx.keys.update_as::<Stream>(key)?;
    let stream = stream.filter(|stream| stream.groups().contains_key(name));
    let stream = stream.ok_or_else(|| no_key_or_group(key, name))?;
    // What the consumer says of its failure changes how often the entry counts as delivered.
    let count: fn(u64) -> u64 = match &args[3] {
        mode if is(mode, "silent") => |deliveries| deliveries.saturating_sub(1),
        mode if is(mode, "fail") => |deliveries| deliveries,
        mode if is(mode, "fatal") => |_| u64::MAX,
        _ => return Err(CmdError::new("ERR mode must be SILENT, FAIL, or FATAL")),
    };
    let (mut ids, mut retries, mut force) = (args.first(0), None, false);
    let mut at = 4;
    while at < args.len() {
        let (word, more) = (&args[at], at + 1 < args.len());
        if is(word, "ids") && more {
            let bad = CmdError::new("ERR numids must be a positive integer");
            let mismatch = CmdError::new("ERR number of IDs doesn't match numids");
            ids = stream::counted_ids(args, &mut at, bad, mismatch)?;
        } else if is(word, "retrycount") && more {
            let count = u64::try_from(parse::int(operand(&args, &mut at)?)?);
            retries = Some(count.map_err(|_| CmdError::new("ERR Invalid RETRYCOUNT value, must be >= 0"))?);
        } else if is(word, "force") {
            force = true;
        } else {
            return Err(CmdError::quoting(&[b"ERR Unrecognized XNACK option '", word, b"'"]));
        }
        at += 1;
    }
    let (ids, mut released) = (stream::stream_ids(ids)?, 0);
    for id in ids.iter().copied() {
        let known = stream.groups()[name].pending().get(&id).map(|pending| pending.deliveries);
        if known.is_some() || force && stream.contains(id) {
            known_group(stream, name).release(id, retries.unwrap_or_else(|| count(known.unwrap_or(0))));
            released += 1;
        }
    }
    if released > 0 {
        exported::pending(cx.keys, key, name, &ids);
        cx.keys.noted(released, key);
        cx.keys.awake(key);
    }
    cx.out.int(released as i64);
    Ok(())
}
