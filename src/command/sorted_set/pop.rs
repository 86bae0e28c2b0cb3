//! Commands that remove the members with the lowest or highest scores, optionally waiting for one.

use super::members_gone;
use crate::engine::error::{self, CmdError};
use crate::engine::parse::{self, is};
use crate::engine::reply::Delivery;
use crate::engine::run::blocking::promises::is_promised;
use crate::engine::run::blocking::{self, Nothing, Timeout};
use crate::engine::table::command::{Command, Cx, Flags, Group, command, flag, flags};
use crate::engine::table::facts::{Edit, ForFollowers};
use crate::engine::table::inspect::Inspect;
use crate::engine::table::shape::ReplyShape;
use crate::engine::table::spec;
use crate::store::partial::Part;
use crate::store::types::list::End;
use crate::store::types::zset::ZSet;
use shoal_protocol::resp::{Args, Output};

const POP: Flags = flags([flag::WRITE, flag::FAST]);
const WAIT: Flags = flags([flag::WRITE, flag::BLOCKING, flag::FAST]);

const POPS_LOWEST: Inspect = Inspect::popping(|_, _| Part::at(End::Front, 1));
const POPS_HIGHEST: Inspect = Inspect::popping(|_, _| Part::at(End::Back, 1));
const POPS_MANY: Inspect = Inspect::popping(|args, _| part_of_many(args, 1));
const WAITS_FOR_MANY: Inspect = Inspect::popping(|args, _| part_of_many(args, 2)).with_timeout_first();

const fn row(name: &'static str, arity: i32, run: crate::engine::table::command::Run) -> Command {
    command(name, arity, Group::SortedSet, run)
}

/// The commands of this family.
pub(crate) const COMMANDS: &[Command] = &[
    row("bzmpop", -5, bzmpop).exports(ForFollowers::Told).in_resp3(&ReplyShape::KEY_AND_MANY_POPPED).edits(Edit::PopNamed).inspect(&WAITS_FOR_MANY)
        .flags(flags([flag::WRITE, flag::BLOCKING]))
        .keys(spec::ACCESS_DELETE_COUNTED_SECOND)
        .complexity("O(K)+O(M*log(N))")
        .doc(
            "7.0.0",
            "timeout numkeys key [key ...] <MIN | MAX> [COUNT count]",
            "Removes and returns a member by score from one or more sorted sets. Blocks until a member is available otherwise. Deletes the sorted set if the last element was popped.",
        ),
    row("bzpopmax", -3, bzpopmax).exports(ForFollowers::Told).in_resp3(&ReplyShape::KEY_AND_POPPED).edits(Edit::Pop(End::Back)).inspect(&POPS_HIGHEST)
        .flags(WAIT)
        .keys(spec::ACCESS_DELETE_BUT_LAST)
        .complexity("O(log(N))")
        .history(&[("6.0.0", "`timeout` is interpreted as a double instead of an integer.")])
        .doc(
            "5.0.0",
            "key [key ...] timeout",
            "Removes and returns the member with the highest score from one or more sorted sets. Blocks until a member available otherwise. Deletes the sorted set if the last element was popped.",
        ),
    row("bzpopmin", -3, bzpopmin).exports(ForFollowers::Told).in_resp3(&ReplyShape::KEY_AND_POPPED).edits(Edit::Pop(End::Front)).inspect(&POPS_LOWEST)
        .flags(WAIT)
        .keys(spec::ACCESS_DELETE_BUT_LAST)
        .complexity("O(log(N))")
        .history(&[("6.0.0", "`timeout` is interpreted as a double instead of an integer.")])
        .doc(
            "5.0.0",
            "key [key ...] timeout",
            "Removes and returns the member with the lowest score from one or more sorted sets. Blocks until a member is available otherwise. Deletes the sorted set if the last element was popped.",
        ),
    row("zmpop", -4, zmpop).exports(ForFollowers::Told).in_resp3(&ReplyShape::KEY_AND_MANY_POPPED).edits(Edit::PopNamed).inspect(&POPS_MANY)
        .flags(flag::WRITE)
        .keys(spec::ACCESS_DELETE_COUNTED)
        .complexity("O(K)+O(M*log(N))")
        .doc(
            "7.0.0",
            "numkeys key [key ...] <MIN | MAX> [COUNT count]",
            "Returns the highest- or lowest-scoring members from one or more sorted sets after removing them. Deletes the sorted set if the last member was popped.",
        ),
    row("zpopmax", -2, zpopmax).in_resp3(&ReplyShape::POPPED).edits(Edit::Pop(End::Back)).flags(POP).keys(spec::ACCESS_DELETE).complexity("O(M*log(N))").doc(
        "5.0.0",
        "key [count]",
        "Returns the highest-scoring members from a sorted set after removing them. Deletes the sorted set if the last member was popped.",
    ),
    row("zpopmin", -2, zpopmin).in_resp3(&ReplyShape::POPPED).edits(Edit::Pop(End::Front)).flags(POP).keys(spec::ACCESS_DELETE).complexity("O(M*log(N))").doc(
        "5.0.0",
        "key [count]",
        "Returns the lowest-scoring members from a sorted set after removing them. Deletes the sorted set if the last member was popped.",
    ),
];

/// The formats of the reply.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Shape {
    /// A member and its score.
    One,
    /// Members and scores, as pairs if the protocol supports it.
    Pairs,
    /// The key, a member and its score.
    KeyAndOne,
    /// The key and an array of pairs.
    KeyAndPairs,
}

impl Shape {
    fn open(self, out: &mut Output, key: &[u8], len: usize) {
        match self {
            Shape::One => out.array(2),
            Shape::Pairs => out.pairs(len),
            Shape::KeyAndOne => {
                out.array(3);
                out.bulk(key);
            }
            Shape::KeyAndPairs => {
                out.array(2);
                out.bulk(key);
                out.array(len);
            }
        }
    }

    fn member(self, out: &mut Output, member: &[u8], score: f64) {
        match self {
            Shape::Pairs => out.pair(),
            Shape::KeyAndPairs => out.array(2),
            Shape::One | Shape::KeyAndOne => {}
        }
        out.bulk(member);
        out.double(score);
    }
}

/// The members to remove and the format of the reply.
#[derive(Clone, Copy)]
struct Pop {
    highest: bool,
    count: usize,
    shape: Shape,
}

/// Removes members from the sorted set at `key` and replies with them; returns false if there are none.
fn pop(cx: &mut Cx, key: &[u8], pop: Pop) -> Result<bool, CmdError> {
    let delivery = Delivery::of(cx);
    let found = blocking::one_of_several::<ZSet>(cx.keys, cx.client.request.waiting, key)?;
    let Some(zset) = found else { return Ok(false) };
    let Pop { highest, count, shape } = pop;
    let out = &mut *cx.out;
    shape.open(out, key, count.min(zset.len()));
    let ranks = zset.visit_end(highest, count, |member, score| shape.member(out, member, score));
    delivery.check(out)?;
    zset.remove_ranks(ranks);
    let is_empty = zset.is_empty();
    let event = if highest { "zpopmax" } else { "zpopmin" };
    members_gone(cx, key, event, is_empty);
    if let Shape::KeyAndOne | Shape::KeyAndPairs = shape {
        // The request may name keys of several partitions. Without this, replicas would be sent the whole set.
        let mut buffer = itoa::Buffer::new();
        let same = [event.as_bytes(), key, buffer.format(count).as_bytes()];
        cx.keys.replay_as(same.into_iter(), key);
    }
    Ok(true)
}

/// ZPOPMIN key [count]
fn zpopmin(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    pop_one_key(cx, args, false)
}

/// ZPOPMAX key [count]
fn zpopmax(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    pop_one_key(cx, args, true)
}

fn pop_one_key(cx: &mut Cx, args: Args, highest: bool) -> Result<(), CmdError> {
    let (count, shape) = match args.get(2) {
        _ if args.len() > 3 => return Err(error::SYNTAX),
        Some(count) => (parse::non_negative(count)?, Shape::Pairs),
        None => (1, Shape::One),
    };
    let found = if count == 0 {
        cx.keys.update_as::<ZSet>(&args[1])?;
        false
    } else {
        pop(cx, &args[1], Pop { highest, count, shape })?
    };
    if !found {
        cx.out.array(0);
    }
    Ok(())
}

/// ZMPOP numkeys key [key ...] <MIN | MAX> [COUNT count]
fn zmpop(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let (keys, wanted) = parse_many(args, 1)?;
    for key in keys {
        if pop(cx, key, wanted)? {
            return Ok(());
        }
    }
    cx.out.null_array();
    Ok(())
}

/// BZMPOP timeout numkeys key [key ...] <MIN | MAX> [COUNT count]
fn bzmpop(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let (keys, wanted) = parse_many(args, 2)?;
    let timeout = blocking::timeout(args, 1)?;
    pop_or_wait(cx, args, keys, wanted, timeout)
}

/// BZPOPMIN key [key ...] timeout
fn bzpopmin(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    pop_one_or_wait(cx, args, false)
}

/// BZPOPMAX key [key ...] timeout
fn bzpopmax(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    pop_one_or_wait(cx, args, true)
}

fn pop_one_or_wait(cx: &mut Cx, args: Args, highest: bool) -> Result<(), CmdError> {
    let last = args.len() - 1;
    let timeout = blocking::timeout(args, last)?;
    let wanted = Pop { highest, count: 1, shape: Shape::KeyAndOne };
    pop_or_wait(cx, args, args.first(last).from(1), wanted, timeout)
}

fn pop_or_wait(cx: &mut Cx, args: Args, keys: Args, wanted: Pop, timeout: Timeout) -> Result<(), CmdError> {
    for key in keys {
        if !is_promised(cx, args, key) && pop(cx, key, wanted)? {
            return Ok(());
        }
    }
    blocking::wait(cx, args, keys, timeout, Nothing::Array);
    Ok(())
}

/// Parses `numkeys key [key ...] <MIN | MAX> [COUNT count]` from argument `at` on.
fn parse_many(args: Args, at: usize) -> Result<(Args, Pop), CmdError> {
    let count = parse::at_least(1, &args[at], error::BAD_NUMKEYS)?;
    let rest = args.from(at + 1);
    let highest = match rest.get(count) {
        Some(word) if is(word, "min") => false,
        Some(word) if is(word, "max") => true,
        _ => return Err(error::SYNTAX),
    };
    let taken = match (rest.len() - count - 1, rest.get(count + 1)) {
        (0, _) => 1,
        (2.., Some(word)) if is(word, "count") => {
            let taken = parse::at_least(1, &rest[count + 2], error::BAD_COUNT)?;
            // A second COUNT is a syntax error, but an invalid first count is reported before it.
            if rest.len() > count + 3 {
                return Err(error::SYNTAX);
            }
            taken
        }
        _ => return Err(error::SYNTAX),
    };
    Ok((rest.first(count), Pop { highest, count: taken, shape: Shape::KeyAndPairs }))
}

/// What a request, [parsed](parse_many) from argument `at` on, may take of each sorted set.
fn part_of_many(args: Args, at: usize) -> Part {
    let Ok((_, pop)) = parse_many(args, at) else { return Part::default() };
    Part::at(if pop.highest { End::Back } else { End::Front }, pop.count)
}
