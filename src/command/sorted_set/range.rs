//! Sorted set commands on ranges by rank, score or member: read, count, copy and remove.
//!
//! Every range is first converted to a range of ranks, so each operation is a single call.

use super::{members_gone, open_members, reply_member, store};
use crate::engine::encoding::sorted_set_limits;
use crate::engine::error::{self, CmdError};
use crate::engine::parse::{self, is, operand};
use crate::engine::table::command::{Command, Cx, Flags, Group, command, flag, flags};
use crate::engine::table::facts::{Edit, Fact};
use crate::engine::table::inspect::Inspect;
use crate::engine::table::shape::ReplyShape;
use crate::engine::table::spec;
use crate::store::partial::{self, Selection};
use crate::store::types::zset::{AddOptions, Iter, LexRange, ScoreRange, ZSet};
use crate::store::value::{Object, Stored};
use shoal_protocol::resp::Args;
use std::ops::Range;

const READ: Flags = flag::READONLY;
const COUNT: Flags = flags([flag::READONLY, flag::FAST]);
const REMOVE: Flags = flag::WRITE;

const fn row(name: &'static str, arity: i32, run: crate::engine::table::command::Run) -> Command {
    command(name, arity, Group::SortedSet, run)
}

/// The commands of this family.
pub(crate) const COMMANDS: &[Command] = &[
    row("zcount", 4, zcount).flags(COUNT).keys(spec::READ).complexity("O(log(N))").doc(
        "2.0.0",
        "key min max",
        "Returns the count of members in a sorted set that have scores within a range.",
    ),
    row("zlexcount", 4, zlexcount).flags(COUNT).keys(spec::READ).complexity("O(log(N))").doc(
        "2.8.9",
        "key min max",
        "Returns the number of members in a sorted set within a lexicographical range.",
    ),
    row("zrange", -4, zrange).in_resp3(&ReplyShape::WITH_SCORES)
        .flags(READ)
        .keys(spec::READ)
        .complexity("O(log(N)+M)")
        .history(&[("6.2.0", "Added the `REV`, `BYSCORE`, `BYLEX` and `LIMIT` options.")])
        .doc(
            "1.2.0",
            "key start stop [BYSCORE | BYLEX] [REV] [LIMIT offset count] [WITHSCORES]",
            "Returns members in a sorted set within a range of indexes.",
        ),
    row("zrangebylex", -4, zrangebylex)
        .flags(READ)
        .keys(spec::READ)
        .complexity("O(log(N)+M)")
        .deprecated("6.2.0", "`ZRANGE` with `BYLEX`")
        .doc(
            "2.8.9",
            "key min max [LIMIT offset count]",
            "Returns members in a sorted set within a lexicographical range.",
        ),
    row("zrangebyscore", -4, zrangebyscore).in_resp3(&ReplyShape::WITH_SCORES)
        .flags(READ)
        .keys(spec::READ)
        .complexity("O(log(N)+M)")
        .deprecated("6.2.0", "`ZRANGE` with `BYSCORE`")
        .history(&[("2.0.0", "Added the `WITHSCORES` modifier.")])
        .doc(
            "1.0.5",
            "key min max [WITHSCORES] [LIMIT offset count]",
            "Returns members in a sorted set within a range of scores.",
        ),
    row("zrangestore", -5, zrangestore).inspect(&Inspect::selecting(ranks_stored))
        .flags(flags([flag::WRITE, flag::DENYOOM]))
        .keys(spec::STORE_ONE)
        .complexity("O(log(N)+M)")
        .doc(
            "6.2.0",
            "dst src min max [BYSCORE | BYLEX] [REV] [LIMIT offset count]",
            "Stores a range of members from sorted set in a key.",
        ),
    row("zremrangebylex", 4, zremrangebylex).fact(Fact::LooksFirst).edits(Edit::Ranks(|args, zset| ranks(By::Lex, args, zset))).flags(REMOVE).keys(spec::DELETE).complexity("O(log(N)+M)").doc(
        "2.8.9",
        "key min max",
        "Removes members in a sorted set within a lexicographical range. Deletes the sorted set if all members were removed.",
    ),
    row("zremrangebyrank", 4, zremrangebyrank).fact(Fact::LooksFirst).edits(Edit::Ranks(|args, zset| ranks(By::Rank, args, zset)))
        .flags(REMOVE)
        .keys(spec::DELETE)
        .complexity("O(log(N)+M)")
        .doc(
            "2.0.0",
            "key start stop",
            "Removes members in a sorted set within a range of indexes. Deletes the sorted set if all members were removed.",
        ),
    row("zremrangebyscore", 4, zremrangebyscore).fact(Fact::LooksFirst).edits(Edit::Ranks(|args, zset| ranks(By::Score, args, zset)))
        .flags(REMOVE)
        .keys(spec::DELETE)
        .complexity("O(log(N)+M)")
        .doc(
            "1.2.0",
            "key min max",
            "Removes members in a sorted set within a range of scores. Deletes the sorted set if all members were removed.",
        ),
    row("zrevrange", -4, zrevrange).in_resp3(&ReplyShape::WITH_SCORES)
        .flags(READ)
        .keys(spec::READ)
        .complexity("O(log(N)+M)")
        .deprecated("6.2.0", "`ZRANGE` with `REV`")
        .doc(
            "1.2.0",
            "key start stop [WITHSCORES]",
            "Returns members in a sorted set within a range of indexes in reverse order.",
        ),
    row("zrevrangebylex", -4, zrevrangebylex)
        .flags(READ)
        .keys(spec::READ)
        .complexity("O(log(N)+M)")
        .deprecated("6.2.0", "`ZRANGE` with `BYLEX` and `REV`")
        .doc(
            "2.8.9",
            "key max min [LIMIT offset count]",
            "Returns members in a sorted set within a lexicographical range in reverse order.",
        ),
    row("zrevrangebyscore", -4, zrevrangebyscore).in_resp3(&ReplyShape::WITH_SCORES)
        .flags(READ)
        .keys(spec::READ)
        .complexity("O(log(N)+M)")
        .deprecated("6.2.0", "`ZRANGE` with `BYSCORE` and `REV`")
        .history(&[("2.1.6", "`min` and `max` can be exclusive.")])
        .doc(
            "2.2.0",
            "key max min [WITHSCORES] [LIMIT offset count]",
            "Returns members in a sorted set within a range of scores in reverse order.",
        ),
];

/// The types of bounds.
#[derive(Clone, Copy, PartialEq, Eq)]
enum By {
    Rank,
    Score,
    Lex,
}

/// The two bounds of a range.
enum Bounds<'a> {
    Rank { start: i64, stop: i64 },
    Score(ScoreRange),
    Lex(LexRange<'a>),
}

impl<'a> Bounds<'a> {
    fn parse(by: By, min: &'a [u8], max: &'a [u8]) -> Result<Self, CmdError> {
        match by {
            By::Rank => Ok(Bounds::Rank { start: parse::int(min)?, stop: parse::int(max)? }),
            By::Score => ScoreRange::parse(min, max)
                .map(Bounds::Score)
                .ok_or(CmdError::new("ERR min or max is not a float")),
            By::Lex => LexRange::parse(min, max)
                .map(Bounds::Lex)
                .ok_or(CmdError::new("ERR min or max not valid string range item")),
        }
    }

    /// The ranks in the range; with `reverse`, indexes refer to the reversed order.
    fn ranks(&self, zset: &ZSet, reverse: bool) -> Range<usize> {
        match self {
            Bounds::Rank { start, stop } => zset.index_ranks(*start, *stop, reverse),
            Bounds::Score(range) => zset.score_ranks(range),
            Bounds::Lex(range) => zset.lex_ranks(range),
        }
    }
}

/// What is fixed by the command name and what its arguments determine.
struct Shape {
    /// The type of the bounds, unless options determine it.
    by: Option<By>,
    /// The direction, unless an option determines it.
    reverse: Option<bool>,
    /// The index of the source key; the bounds follow it.
    source: usize,
    /// Whether WITHSCORES is supported.
    scores: bool,
}

/// The shape of ZRANGESTORE.
const STORING: Shape = Shape { by: None, reverse: None, source: 2, scores: false };

/// The range specified by a request.
struct Query<'a> {
    bounds: Bounds<'a>,
    reverse: bool,
    with_scores: bool,
    /// Number of members to skip; all if negative.
    offset: i64,
    /// Maximum number of members to return; all if negative.
    count: i64,
}

impl<'a> Query<'a> {
    fn parse(args: Args<'a>, shape: Shape) -> Result<Self, CmdError> {
        let Shape { mut by, mut reverse, source, scores } = shape;
        let (mut with_scores, mut offset, mut count) = (false, 0, -1);
        let mut at = source + 3;
        while at < args.len() {
            let word = &args[at];
            if scores && is(word, "withscores") {
                with_scores = true;
            } else if is(word, "limit") && at + 2 < args.len() {
                offset = parse::int(operand(&args, &mut at)?)?;
                count = parse::int(operand(&args, &mut at)?)?;
            } else if reverse.is_none() && is(word, "rev") {
                reverse = Some(true);
            } else if by.is_none() && is(word, "bylex") {
                by = Some(By::Lex);
            } else if by.is_none() && is(word, "byscore") {
                by = Some(By::Score);
            } else {
                return Err(error::SYNTAX);
            }
            at += 1;
        }
        let (by, reverse) = (by.unwrap_or(By::Rank), reverse.unwrap_or(false));
        if count != -1 && by == By::Rank {
            return Err(CmdError::new(
                "ERR syntax error, LIMIT is only supported in combination with either BYSCORE or BYLEX",
            ));
        }
        if with_scores && by == By::Lex {
            return Err(CmdError::new(
                "ERR syntax error, WITHSCORES not supported in combination with BYLEX",
            ));
        }
        // In the reversed order, the upper bound comes first.
        let (min, max) = if reverse && by != By::Rank { (2, 1) } else { (1, 2) };
        let bound = |at: usize| args.get(source + at).ok_or(error::SYNTAX);
        let bounds = Bounds::parse(by, bound(min)?, bound(max)?)?;
        Ok(Query { bounds, reverse, with_scores, offset, count })
    }

    /// The selected members in the requested direction.
    fn select<'z>(&self, zset: &'z ZSet) -> Iter<'z> {
        zset.iter_ranks(self.ranks(zset), self.reverse)
    }

    fn ranks(&self, zset: &ZSet) -> Range<usize> {
        let ranks = self.bounds.ranks(zset, self.reverse);
        match self.bounds {
            Bounds::Rank { .. } => ranks,
            _ => window(ranks, self.reverse, self.offset, self.count),
        }
    }
}

/// The part of `ranks` selected by LIMIT.
fn window(ranks: Range<usize>, reverse: bool, offset: i64, count: i64) -> Range<usize> {
    let len = ranks.len();
    let skip = usize::try_from(offset).unwrap_or(len).min(len);
    let take = usize::try_from(count).unwrap_or(len).min(len - skip);
    if reverse {
        let end = ranks.end - skip;
        end - take..end
    } else {
        let start = ranks.start + skip;
        start..start + take
    }
}

/// ZRANGE key start stop [BYSCORE | BYLEX] [REV] [LIMIT offset count] [WITHSCORES]
fn zrange(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    range(cx, args, None, None)
}

/// ZREVRANGE key start stop [WITHSCORES]
fn zrevrange(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    range(cx, args, Some(By::Rank), Some(true))
}

/// ZRANGEBYSCORE key min max [WITHSCORES] [LIMIT offset count]
fn zrangebyscore(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    range(cx, args, Some(By::Score), Some(false))
}

/// ZREVRANGEBYSCORE key max min [WITHSCORES] [LIMIT offset count]
fn zrevrangebyscore(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    range(cx, args, Some(By::Score), Some(true))
}

/// ZRANGEBYLEX key min max [LIMIT offset count]
fn zrangebylex(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    range(cx, args, Some(By::Lex), Some(false))
}

/// ZREVRANGEBYLEX key max min [LIMIT offset count]
fn zrevrangebylex(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    range(cx, args, Some(By::Lex), Some(true))
}

fn range(cx: &mut Cx, args: Args, by: Option<By>, reverse: Option<bool>) -> Result<(), CmdError> {
    let query = Query::parse(args, Shape { by, reverse, source: 1, scores: true })?;
    let Some(zset) = cx.keys.read_as::<ZSet>(&args[1])? else {
        cx.out.array(0);
        return Ok(());
    };
    let members = query.select(zset);
    open_members(cx.out, members.len(), query.with_scores);
    for (member, score) in members {
        reply_member(cx.out, member, score, query.with_scores);
    }
    Ok(())
}

/// ZRANGESTORE dst src min max [BYSCORE | BYLEX] [REV] [LIMIT offset count]
fn zrangestore(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let query = Query::parse(args, STORING)?;
    let limits = sorted_set_limits(cx.state);
    let mut result = ZSet::new();
    let grants = cx.keys.grants();
    cx.keys.read_as::<ZSet>(&args[2])?;
    if let Some(zset) = cx.keys.peek_as::<ZSet>(&args[2])? {
        let members = match cx.keys.need_selection(&args[2])? {
            Some(selection) => zset.iter_ranks(0..partial::count(selection), query.reverse),
            None => query.select(zset),
        };
        let _memory = grants.for_value(ZSet::weight_of(members.clone().map(|(member, _)| member)))?;
        result.expect_members(members.len(), 0, limits);
        let mut buffer = itoa::Buffer::new();
        for (member, score) in members {
            result.add(member.as_bytes(&mut buffer), score, AddOptions::default(), limits);
        }
    }
    store(cx, &args[1], result, "zrangestore");
    Ok(())
}

/// The ranks that ZRANGESTORE takes from its `source`.
fn ranks_stored(args: Args, source: &Object) -> Option<Selection> {
    Some(vec![Query::parse(args, STORING).ok()?.ranks(ZSet::of(source)?)])
}

/// ZCOUNT key min max
fn zcount(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    count(cx, args, By::Score)
}

/// ZLEXCOUNT key min max
fn zlexcount(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    count(cx, args, By::Lex)
}

fn count(cx: &mut Cx, args: Args, by: By) -> Result<(), CmdError> {
    let bounds = Bounds::parse(by, &args[2], &args[3])?;
    let zset = cx.keys.read_as::<ZSet>(&args[1])?;
    let count = zset.map_or(0, |zset| bounds.ranks(zset, false).len());
    cx.out.int(count as i64);
    Ok(())
}

/// The ranks of the members that a request removes.
fn ranks(by: By, args: Args, zset: &ZSet) -> Option<Range<usize>> {
    Some(Bounds::parse(by, &args[2], &args[3]).map_or(0..0, |bounds| bounds.ranks(zset, false)))
}

/// ZREMRANGEBYRANK key start stop
fn zremrangebyrank(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    remove(cx, args, By::Rank)
}

/// ZREMRANGEBYSCORE key min max
fn zremrangebyscore(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    remove(cx, args, By::Score)
}

/// ZREMRANGEBYLEX key min max
fn zremrangebylex(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    remove(cx, args, By::Lex)
}

fn remove(cx: &mut Cx, args: Args, by: By) -> Result<(), CmdError> {
    let bounds = Bounds::parse(by, &args[2], &args[3])?;
    let mut removed = 0;
    if let Some(zset) = cx.keys.update_as::<ZSet>(&args[1])? {
        removed = zset.remove_ranks(bounds.ranks(zset, false));
        let is_empty = zset.is_empty();
        if removed > 0 {
            members_gone(cx, &args[1], cx.command.name, is_empty);
        }
    }
    cx.out.int(removed as i64);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::window;

    #[test]
    fn limits_count_from_where_the_direction_begins() {
        for (reverse, offset, count, expected) in [
            (false, 0, -1, 10..20),
            (false, 3, 4, 13..17),
            (true, 3, 4, 13..17),
            (true, 0, 4, 16..20),
            (true, 7, 100, 10..13),
            (false, 7, i64::MAX, 17..20),
            (false, i64::MAX, i64::MAX, 20..20),
            (true, 10, 1, 10..10),
            (false, -1, 5, 20..20),
            (true, -1, -1, 10..10),
            (false, 0, 0, 10..10),
        ] {
            assert_eq!(window(10..20, reverse, offset, count), expected, "{reverse} {offset} {count}");
        }
    }
}
