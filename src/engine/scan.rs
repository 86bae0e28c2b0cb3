//! Functions shared by SCAN, HSCAN, SSCAN and ZSCAN: cursors, options, replies.
//!
//! A position in a table is valid only under the seed of the hash function that has ordered it. Members with a `cluster-secret`
//! share their seed. Any other marks its cursors, and a scan whose cursor does not fit the node begins again.

use super::error::{self, CmdError};
use super::parse::{self, is, operand};
use super::reply;
use crate::state::State;
use crate::store::hasher;
use crate::store::types::listpack::Element;
use crate::text::glob::Glob;
use crate::text::number::parse_u64_as_c;
use shoal_protocol::resp::{Args, Output, OwnedArgs};

/// The default of COUNT.
const COUNT: usize = 10;

/// The bits of a SCAN cursor that say how often keys had moved between partitions when it was made. The partition and
/// the position in it lie below them. All bits together fit into a double, as JavaScript and Lua need.
pub(crate) const MARKS: u64 = 0xFFF << 40;
/// The highest bit that still fits into a double. It is set once a move has made the scan start over.
pub(crate) const RESTARTED: u64 = 1 << 52;
/// The bits of the partition and the position in it.
pub(crate) const POSITION: u64 = (1 << 40) - 1;
/// The bits of the position in a table.
pub(crate) const IN_TABLE: u64 = (1 << 32) - 1;

/// The [`MARKS`] for a database that has had so many `moves`.
pub(crate) fn mark(moves: u64) -> u64 {
    if moves == 0 { 0 } else { (1 + moves % 0xFFF) << 40 }
}

/// A part of a SCAN whose cursors have a mark of their own. Where that does not fit, they are [outdated](is_outdated).
#[derive(Clone, Copy)]
pub(crate) enum Stage {
    /// The keys of one node's partitions.
    Share,
    /// The keys that upstream servers have for these.
    ShareUpstream,
    /// The keys that upstream servers have for all nodes.
    Upstream,
}

/// A number that increases whenever a partition gets a new primary.
pub(crate) fn placement(state: &State) -> u64 {
    state.cluster.local_map().partitions.iter().map(|assignment| assignment.epoch).sum()
}

/// The upper bits of the cursors in a `stage`. They change with the [`placement`].
pub(crate) fn stage_mark(state: &State, db: usize, stage: Stage) -> u64 {
    RESTARTED | other_mark(state.keyspace.moves(db), stage as u64, placement(state))
}

/// The [`MARKS`] of a SCAN cursor within `partition`, if no other process could go on there. They follow from the partition's
/// epoch, as each has one primary. A random number would not do: so few bits would be those of another node too often.
pub(crate) fn private_mark(state: &State, db: usize, partition: u8) -> Option<u64> {
    private_order(state)?;
    let map = state.cluster.local_map();
    let assignment = map.partitions.get(usize::from(partition))?;
    // A new primary serves a moment before its map says so.
    let epoch = assignment.epoch + u64::from(assignment.primary() != Some(state.cluster.me()));
    Some(other_mark(state.keyspace.moves(db), Stage::Upstream as u64 + 1, epoch))
}

/// Whether a SCAN `cursor` has the present [`private_mark`].
pub(crate) fn is_private(state: &State, db: usize, cursor: u64) -> bool {
    partition_at(cursor).and_then(|partition| private_mark(state, db, partition)) == Some(cursor & MARKS)
}

/// [`MARKS`] that differ from the [`mark`] for so many `moves`, for each `kind` of four, and for values of `version` that are less than
/// 1023 apart. They are scattered, so that a few further moves do not lead to them.
fn other_mark(moves: u64, kind: u64, version: u64) -> u64 {
    debug_assert!(kind < 4);
    mark(moves % 0xFFF + 1 + kind + 4 * ((version % 1023 * 389 + 511) % 1023))
}

/// See [`hasher::private_order`]. The cursors of a lone node need no mark, and stay as short as those of Redis.
fn private_order(state: &State) -> Option<u64> {
    state.cluster.is_on().then(hasher::private_order)?
}

/// Continues the scan of one table at a client's `cursor`, and returns the next one. `scan` takes and returns positions.
pub(crate) fn in_table(state: &State, cursor: u64, scan: impl FnOnce(u64) -> u64) -> u64 {
    // Twenty bits, so that the cursor fits into a double.
    let order = private_order(state).map_or(0, |order| 1 + order % 0xF_FFFF) << 32;
    let is_valid = cursor & !IN_TABLE == order || !state.cluster.is_on();
    match scan(if is_valid { cursor & !order } else { 0 }) {
        0 => 0,
        position => order | position,
    }
}

/// Whether a scan has to begin again, as its `cursor` was not made under this `mark`.
pub(crate) fn is_outdated(cursor: u64, mark: u64) -> bool {
    let is_marked = mark != 0 || cursor & !(MARKS | POSITION) == RESTARTED;
    is_marked && cursor != 0 && cursor & MARKS != mark
}

/// The partition at which a scan goes on; `None` if the `cursor` is beyond the last.
pub(crate) fn partition_at(cursor: u64) -> Option<u8> {
    u8::try_from((cursor & !(MARKS | RESTARTED)) >> 32).ok()
}

/// The partition of `cursor`, and the request that continues the scan with these `args` there.
pub(crate) fn continued(args: Args, cursor: u64) -> Option<(u8, OwnedArgs)> {
    let mut digits = itoa::Buffer::new();
    let head = [&args[0], digits.format(cursor).as_bytes()];
    Some((partition_at(cursor)?, head.into_iter().chain(args.from(2)).collect()))
}

/// The options.
pub(crate) struct Options<'a> {
    /// Approximate number of elements to visit.
    pub(crate) count: usize,
    pattern: Option<Glob<&'a [u8]>>,
}

impl<'a> Options<'a> {
    /// Parses `[MATCH pattern] [COUNT count]` from argument `from` on. Other options are passed to `more`
    /// with their index, which `more` advances past their operands; it returns false for unknown options.
    pub(crate) fn parse(
        args: Args<'a>,
        from: usize,
        mut more: impl FnMut(&Args<'a>, &mut usize) -> Result<bool, CmdError>,
    ) -> Result<Self, CmdError> {
        let mut options = Options { count: COUNT, pattern: None };
        let mut at = from;
        while at < args.len() {
            if is(&args[at], "count") {
                options.count = match parse::int(operand(&args, &mut at)?)? {
                    ..1 => return Err(error::SYNTAX),
                    count => count as usize,
                };
            } else if is(&args[at], "match") {
                let pattern = operand(&args, &mut at)?;
                options.pattern = (pattern != b"*").then(|| Glob::new(pattern, false));
            } else if !more(&args, &mut at)? {
                return Err(if is(&args[at], "novalues") {
                    CmdError::new("ERR NOVALUES option can only be used in HSCAN")
                } else if is(&args[at], "noscores") {
                    CmdError::new("ERR NOSCORES option can only be used in ZSCAN")
                } else {
                    error::SYNTAX
                });
            }
            at += 1;
        }
        Ok(options)
    }

    /// Whether the name of an element matches the pattern.
    #[inline]
    pub(crate) fn accepts(&self, name: &[u8]) -> bool {
        self.pattern.as_ref().is_none_or(|glob| glob.matches(name))
    }

    /// The pattern, unless it matches everything.
    pub(crate) fn pattern(&self) -> Option<&'a [u8]> {
        self.pattern.as_ref().map(|glob| *glob.pattern())
    }
}

/// The COUNT of a SCAN request, as far as its options are valid.
pub(crate) fn count(args: Args) -> usize {
    let given = (2..args.len().saturating_sub(1)).find(|at| is(&args[*at], "count"));
    let given = given.and_then(|at| parse::int(&args[at + 1]).ok()?.try_into().ok());
    given.unwrap_or(COUNT)
}

/// Parses a cursor.
pub(crate) fn cursor(arg: &[u8]) -> Result<u64, CmdError> {
    parse_u64_as_c(arg).ok_or(error::BAD_CURSOR)
}

/// Builds a reply. The cursor comes first but is known last.
pub struct Reply {
    elements: Output,
    len: usize,
}

impl Reply {
    /// Creates a reply without elements, in the protocol version of `out`.
    pub(crate) fn new(out: &Output) -> Reply {
        let mut elements = Output::new(out.proto);
        elements.bound();
        Reply { elements, len: 0 }
    }

    /// Adds an element.
    pub(crate) fn push(&mut self, element: Element<'_>) {
        reply::element(&mut self.elements, element);
        self.len += 1;
    }

    /// Adds an element written by `write`.
    pub(crate) fn push_with(&mut self, write: impl FnOnce(&mut Output)) {
        write(&mut self.elements);
        self.len += 1;
    }

    /// Sends the reply with the next cursor.
    pub(crate) fn send(self, out: &mut Output, next: u64) {
        self.send_with(out, itoa::Buffer::new().format(next).as_bytes());
    }

    /// Sends the reply with a cursor that is not a number.
    pub(crate) fn send_with(mut self, out: &mut Output, next: &[u8]) {
        out.array(2);
        out.bulk(next);
        out.array(self.len);
        out.append(&mut self.elements);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn marks_of_different_kinds_and_versions_differ_and_are_outdated_elsewhere() {
        for moves in [0, 1, 0xFFE, 0xFFF, 70_000] {
            let marks: BTreeSet<u64> = (0..4)
                .flat_map(|kind| (5..5 + 1023).map(move |version| other_mark(moves, kind, version)))
                .collect();
            assert_eq!(marks.len(), 4 * 1023);
            assert!(
                marks.iter().all(|other| other & !MARKS == 0 && is_outdated(RESTARTED | other, mark(moves)))
            );
        }
    }
}
