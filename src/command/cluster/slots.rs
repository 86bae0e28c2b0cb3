//! Commands on the keys of slots: list, count and scan them.
//!
//! CLUSTERSCAN is a SCAN for cluster-aware clients. Its cursor begins with a name that hashes to the current
//! slot, so clients can send it to the node that serves the slot. It scans one partition at a time, with all
//! its slots together.

use super::is_shown;
use crate::engine::error::{self, CmdError};
use crate::engine::parse::{self, is, operand};
use crate::engine::scan;
use crate::engine::table::command::Cx;
use crate::ordered::ColdSort;
use crate::state::keyspace::partition::{SLOTS, SLOTS_PER_PARTITION, slot, slot_of};
use crate::store::table::Keyed;
use crate::store::types::listpack::Element;
use crate::text::glob::slot_bytes;
use shoal_protocol::resp::{Args, Output};

const BAD_SLOT: CmdError = CmdError::new("ERR Invalid or out of range slot");
const DISABLED: CmdError = CmdError::new("ERR This instance has cluster support disabled");

/// CLUSTER COUNTKEYSINSLOT slot
pub(crate) fn countkeysinslot(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let wanted = parse::int(&args[2])?;
    let wanted = u16::try_from(wanted).ok().filter(|slot| *slot < SLOTS);
    let wanted = wanted.ok_or(CmdError::new("ERR Invalid slot"))?;
    let count = keys_of(cx, wanted, usize::MAX).len();
    cx.out.int(count as i64);
    Ok(())
}

/// CLUSTER GETKEYSINSLOT slot count
pub(crate) fn getkeysinslot(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let (wanted, count) = (parse::int(&args[2])?, parse::int(&args[3])?);
    let wanted = u16::try_from(wanted).ok().filter(|slot| *slot < SLOTS);
    let (Some(wanted), Ok(count)) = (wanted, usize::try_from(count)) else {
        return Err(CmdError::new("ERR Invalid slot or number of keys"));
    };
    let keys = keys_of(cx, wanted, count);
    cx.out.array(keys.len());
    keys.iter().for_each(|key| cx.out.bulk(key));
    Ok(())
}

/// Up to `count` keys of a slot in database 0.
fn keys_of(cx: &mut Cx, wanted: u16, count: usize) -> Vec<Box<[u8]>> {
    let home = cx.state.keyspace.sharding().home(0);
    cx.keys.with_partition(home.unwrap_or(partition_of_slot(wanted)), |partition| {
        let found =
            partition.dbs[0].iter().filter(|entry| slot_of(entry) == wanted && !entry.is_placeholder());
        found.take(count).map(|entry| entry.key().into()).collect()
    })
}

fn partition_of_slot(slot: u16) -> u8 {
    (slot / SLOTS_PER_PARTITION) as u8
}

/// Parses a slot number.
pub(crate) fn parse_slot(arg: &[u8]) -> Result<u16, CmdError> {
    let number = parse::int(arg).ok().and_then(|number| u16::try_from(number).ok());
    number.filter(|slot| *slot < SLOTS).ok_or(BAD_SLOT)
}

/// Fails unless this node presents itself as part of a cluster.
pub(crate) fn check_enabled(cx: &Cx) -> Result<(), CmdError> {
    if is_shown(cx.state) || cx.state.cluster.is_on() { Ok(()) } else { Err(DISABLED) }
}

/// CLUSTER SLOT-STATS SLOTSRANGE start-slot end-slot, or CLUSTER SLOT-STATS ORDERBY metric [LIMIT limit] [ASC
/// | DESC]
pub(crate) fn slot_stats(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    check_enabled(cx)?;
    if is(&args[2], "slotsrange") && args.len() == 5 {
        let (first, last) = (parse_slot(&args[3])?, parse_slot(&args[4])?);
        if first > last {
            return Err(CmdError::with(format!(
                "ERR Start slot number {first} is greater than end slot number {last}"
            )));
        }
        let counts = key_counts(cx, first, last);
        write_stats(cx.out, &counts);
        return Ok(());
    }
    if !is(&args[2], "orderby") || args.len() < 4 {
        return Err(error::bad_subcommand("CLUSTER", &args[1]));
    }
    if !is(&args[3], "key-count") {
        return Err(CmdError::new("ERR Unrecognized sort metric for ORDERBY."));
    }
    let (limit, ascending) = parse_order(args)?;
    let mut counts = key_counts(cx, 0, SLOTS - 1);
    // Slots with equal numbers of keys are in ascending order in both cases.
    if ascending {
        counts.cold_sort_by_key(|(_, count)| *count);
    } else {
        counts.cold_sort_by_key(|(_, count)| std::cmp::Reverse(*count));
    }
    counts.truncate(limit);
    write_stats(cx.out, &counts);
    Ok(())
}

/// Parses `[LIMIT limit] [ASC | DESC]` of CLUSTER SLOT-STATS: returns the limit and whether the order is
/// ascending.
fn parse_order(args: Args) -> Result<(usize, bool), CmdError> {
    let (mut limit, mut ascending) = (None, None);
    let mut at = 4;
    while at < args.len() {
        let again = if is(&args[at], "limit") && at + 1 < args.len() {
            let number =
                parse::int(operand(&args, &mut at)?).ok().and_then(|number| usize::try_from(number).ok());
            let number = number.filter(|number| (1..=usize::from(SLOTS)).contains(number));
            limit
                .replace(number.ok_or(CmdError::new(
                    "ERR Limit has to lie in between 1 and 16384 (maximum number of slots).",
                ))?)
                .is_some()
        } else if is(&args[at], "asc") || is(&args[at], "desc") {
            ascending.replace(is(&args[at], "asc")).is_some()
        } else {
            return Err(error::SYNTAX);
        };
        if again {
            return Err(CmdError::new("ERR Multiple filters of the same type are disallowed."));
        }
        at += 1;
    }
    Ok((limit.unwrap_or(usize::from(SLOTS)), ascending.unwrap_or(false)))
}

/// Number of keys, in all databases, of each slot of a range that this node serves.
fn key_counts(cx: &mut Cx, first: u16, last: u16) -> Vec<(u16, i64)> {
    let (mut counts, sharding) = (Vec::new(), cx.state.keyspace.sharding());
    for number in partition_of_slot(first)..=partition_of_slot(last) {
        cx.keys.with_partition(number, |partition| {
            if !partition.is_led() {
                return;
            }
            let begin = u16::from(number) * SLOTS_PER_PARTITION;
            let mut of_slot = [0; SLOTS_PER_PARTITION as usize];
            // The keys of an unsharded database, or of a region, belong to no slot of its partition.
            let sharded = partition.dbs.iter().enumerate().filter(|(db, _)| sharding.home(*db).is_none());
            for entry in sharded.flat_map(|(_, db)| db.iter()) {
                of_slot
                    .get_mut(usize::from(slot_of(entry).wrapping_sub(begin)))
                    .into_iter()
                    .for_each(|count| *count += 1);
            }
            let numbered = (begin..).zip(of_slot);
            counts.extend(numbered.filter(|(slot, _)| (first..=last).contains(slot)));
        });
    }
    counts
}

fn write_stats(out: &mut Output, counts: &[(u16, i64)]) {
    out.array(counts.len());
    for (slot, count) in counts {
        out.array(2);
        out.int((*slot).into());
        out.map(1);
        out.bulk(b"key-count");
        out.int(*count);
    }
}

/// CLUSTERSCAN cursor [MATCH pattern] [COUNT count] [TYPE type] [SLOT slot]
pub(crate) fn clusterscan(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    check_enabled(cx)?;
    let (mut wanted_type, mut wanted_slot) = (None, None);
    let options = scan::Options::parse(args, 2, |args, at| {
        if is(&args[*at], "type") {
            wanted_type = Some(operand(args, at)?);
        } else if is(&args[*at], "slot") {
            wanted_slot = Some(parse_slot(operand(args, at)?)?);
        } else {
            return Ok(false);
        }
        Ok(true)
    })?;
    let of_pattern = options.pattern().and_then(slot_bytes).map(slot);
    let is_void = wanted_slot.zip(of_pattern).is_some_and(|(wanted, matched)| wanted != matched);
    let nothing = |out: &mut Output, next: &str| {
        scan::Reply::new(out).send_with(out, next.as_bytes());
        Ok(())
    };
    let (state, db, due_ms) = (cx.state, cx.keys.db, cx.keys.due_ms);
    let mark = if state.cluster.is_on() { 1 + state.keyspace.moves(db) } else { 0 };
    let cursor_at = |slot, cursor| format_cursor(mark, slot, cursor);
    let resumed =
        (&args[1] != b"0").then(|| parse_cursor(&args[1]).ok_or(CmdError::new("ERR Invalid cursor")));
    // If keys have moved between partitions, it may have passed their new one.
    let Some((_, first, cursor)) = resumed.transpose()?.filter(|(made, ..)| *made == 0 || *made == mark)
    else {
        let first = wanted_slot.or(of_pattern).unwrap_or(0);
        return nothing(cx.out, &if is_void { "0".to_string() } else { cursor_at(first, 0) });
    };
    if wanted_slot.is_some_and(|wanted| wanted != first) {
        return Err(CmdError::new("ERR Cursor slot mismatch with SLOT argument"));
    }
    if let Some(matched) = of_pattern.filter(|matched| *matched != first) {
        // Skips ahead to the slot of the pattern, but never back.
        let is_ahead = !is_void && matched > first;
        return nothing(cx.out, &if is_ahead { cursor_at(matched, 0) } else { "0".to_string() });
    }
    let only = wanted_slot.or(of_pattern);
    let number = partition_of_slot(first);
    let end = only.map_or((u16::from(number) + 1) * SLOTS_PER_PARTITION, |only| only + 1);
    let mut reply = scan::Reply::new(cx.out);
    let mut expired: Vec<Box<[u8]>> = Vec::new();
    // That is where the cursor has led the request.
    let home = Some(cx.state.keyspace.partition_of(db, &args[1])).filter(|held| *held != number);
    let is_unsharded = cx.state.keyspace.sharding().whole(db).is_some();
    // A scan of all slots has the keys of a region with the slots of its home.
    let is_guest = |slot| only.is_none() && !is_unsharded && partition_of_slot(slot) != number;
    let (is_covered, number) = (
        |slot| (first..end).contains(&slot) || is_guest(slot),
        home.filter(|_| is_unsharded).unwrap_or(number),
    );
    let cursor = cx.keys.with_partition(number, |partition| {
        scan::in_table(state, cursor, |at| {
            partition.dbs[db].scan(at, options.count, |entry| {
                let wanted = wanted_type.is_none_or(|name| is(name, entry.type_name()));
                if !wanted || !options.accepts(entry.key()) || !is_covered(slot_of(entry)) {
                } else if entry.is_expired(due_ms) {
                    expired.push(entry.key().into());
                } else {
                    reply.push(Element::Str(entry.key()));
                }
            })
        })
    });
    expired.drain(..).for_each(|key| cx.keys.reap(number, &key));
    let next = match cursor {
        0 if only.is_some() || end == SLOTS => "0".to_string(),
        0 => cursor_at(end, 0),
        cursor => cursor_at(first, cursor),
    };
    reply.send_with(cx.out, next.as_bytes());
    Ok(())
}

/// Parses `mark-{name of the slot}-cursor` into the mark, the slot and the cursor within its partition. The mark tells how
/// often keys had moved between partitions; 0 tells nothing.
fn parse_cursor(text: &[u8]) -> Option<(u64, u16, u64)> {
    let mut parts = text.splitn(3, |byte| *byte == b'-');
    let (mark, name, cursor) = (parts.next()?, parts.next()?, parts.next()?);
    Some((scan::cursor(mark).unwrap_or(0), slot(name), scan::cursor(cursor).ok()?))
}

/// Formats the cursor of a scan that has reached a slot.
fn format_cursor(mark: u64, wanted: u16, cursor: u64) -> String {
    // Among the first 200,000 or so numbers there is a name for every slot.
    let mut digits = itoa::Buffer::new();
    let name = (0u32..).find(|number| slot(digits.format(*number).as_bytes()) == wanted);
    format!("{mark}-{{{}}}-{cursor}", name.expect("numbers have all slots"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cursors_name_their_slot() {
        for wanted in [0, 1, 63, 64, 5000, SLOTS - 1] {
            assert_eq!(parse_cursor(format_cursor(3, wanted, 77).as_bytes()), Some((3, wanted, 77)));
        }
        assert_eq!(parse_cursor(b"0-{06S}-0"), Some((0, 0, 0)));
        for bad in ["", "1", "0-", "0-{0}", "abc-def-ghi", "0-{0}-x", "0-{0}-"] {
            assert_eq!(parse_cursor(bad.as_bytes()), None, "{bad}");
        }
    }
}
