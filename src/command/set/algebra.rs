//! Intersections, unions and differences of sets.
//!
//! All sources are first checked and counted as reads, then borrowed together. Stored results have the same
//! encoding as in Redis: a union or difference grows member by member like any set, and an intersection is
//! converted to an intset if it contains only integers.

use super::reply_all;
use crate::config::notify;
use crate::engine::encoding::set_limits;
use crate::engine::error::{self, CmdError};
use crate::engine::keys::Keys;
use crate::engine::parse::{self, is, operand};
use crate::engine::reply;
use crate::engine::table::command::{Command, Cx, Flags, Group, command, flag, flags};
use crate::engine::table::facts::Edit;
use crate::engine::table::inspect::Inspect;
use crate::engine::table::shape::ReplyShape;
use crate::engine::table::spec;
use crate::memory::Permit;
use crate::store::partial::{Extent, Part};
use crate::store::types::listpack::Element;
use crate::store::types::set::{Set, SetLimits};
use crate::store::value::Stored;
use shoal_protocol::resp::Args;
use smallvec::SmallVec;
use std::collections::HashSet;

const STORE: Flags = flags([flag::WRITE, flag::DENYOOM]);
const COUNT: Flags = flags([flag::READONLY, flag::MOVABLE_KEYS]);

const ORDERLESS: &[&str] = &["nondeterministic_output_order"];

/// SINTERSTORE only replaces its destination, although its key specification says that it updates it.
const STORES_COMMON: Inspect =
    Inspect::using(|_, at| Part::of(if at == 1 { Extent::Presence } else { Extent::Undecided }));

/// With a LIMIT, SUNIONCARD may need only the size of one set.
const COUNTS_ALL: Inspect = Inspect::using(|args, _| {
    Part::of(if parse::final_limit(args).is_some() { Extent::Undecided } else { Extent::Whole })
});

/// The commands of this family.
pub(crate) const COMMANDS: &[Command] = &[
    command("sdiff", -2, Group::Set, sdiff)
        .inspect(&Inspect::ASKING)
        .in_resp3(&ReplyShape::Set)
        .flags(flag::READONLY)
        .keys(spec::READ_ALL)
        .tips(ORDERLESS)
        .complexity("O(N)")
        .doc("1.0.0", "key [key ...]", "Returns the difference of multiple sets."),
    command("sdiffcard", -3, Group::Set, sdiffcard)
        .inspect(&Inspect::SAMPLING)
        .flags(COUNT)
        .keys(spec::READ_COUNTED)
        .complexity("O(N)")
        .doc(
            "8.10.0",
            "numkeys key [key ...] [LIMIT limit]",
            "Counts the members of a set that are in none of the others.",
        ),
    command("sdiffstore", -3, Group::Set, sdiffstore)
        .inspect(&Inspect::ASKING)
        .flags(STORE)
        .keys(spec::STORE_ALL)
        .complexity("O(N)")
        .doc("1.0.0", "destination key [key ...]", "Stores the difference of multiple sets in a key."),
    command("sinter", -2, Group::Set, sinter)
        .inspect(&Inspect::ASKING)
        .in_resp3(&ReplyShape::Set)
        .flags(flag::READONLY)
        .keys(spec::READ_ALL)
        .tips(ORDERLESS)
        .complexity("O(N*M)")
        .doc("1.0.0", "key [key ...]", "Returns the intersect of multiple sets."),
    command("sintercard", -3, Group::Set, sintercard)
        .inspect(&Inspect::SAMPLING)
        .flags(COUNT)
        .keys(spec::READ_COUNTED)
        .complexity("O(N*M)")
        .doc(
            "7.0.0",
            "numkeys key [key ...] [LIMIT limit]",
            "Returns the number of members of the intersect of multiple sets.",
        ),
    command("sinterstore", -3, Group::Set, sinterstore)
        .inspect(&STORES_COMMON)
        // Nothing is copied ahead for an undo: storing the result saves the old value.
        .edits(Edit::Drawn)
        .flags(STORE)
        .keys(spec::UPDATE_STORE_ALL)
        .complexity("O(N*M)")
        .doc("1.0.0", "destination key [key ...]", "Stores the intersect of multiple sets in a key."),
    command("sunion", -2, Group::Set, sunion)
        .in_resp3(&ReplyShape::Set)
        .flags(flag::READONLY)
        .keys(spec::READ_ALL)
        .tips(ORDERLESS)
        .complexity("O(N)")
        .doc("1.0.0", "key [key ...]", "Returns the union of multiple sets."),
    command("sunioncard", -3, Group::Set, sunioncard)
        .inspect(&COUNTS_ALL)
        .flags(COUNT)
        .keys(spec::READ_COUNTED)
        .complexity("O(N)")
        .doc(
            "8.10.0",
            "numkeys key [key ...] [APPROX] [LIMIT limit]",
            "Counts the members that are in any of several sets.",
        ),
    command("sunionstore", -3, Group::Set, sunionstore)
        .flags(STORE)
        .keys(spec::STORE_ALL)
        .complexity("O(N)")
        .doc("1.0.0", "destination key [key ...]", "Stores the union of multiple sets in a key."),
];

/// So many sources are taken without looking for repetitions.
const FEW_SOURCES: usize = 4;
/// What a member may take in a table of members that grows.
const REMEMBERED_BYTES: usize = 4 * size_of::<Element>();

/// The source sets; `None` for a missing key.
type Sources<'a> = SmallVec<Option<&'a Set>, 4>;

struct Operands<'k, 'a> {
    sets: Sources<'k>,
    /// The key of the first set.
    first: &'a [u8],
    /// The size of the largest set.
    longest: usize,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Operation {
    Union,
    Intersection,
    Difference,
}

/// The sets of `names`, each counted as a read; an error if one of the keys is not a set.
/// Those of an intersection are in ascending order of size: the smallest set requires the fewest lookups, and the next smallest is the
/// most likely to lack a member.
fn sources<'k>(keys: &'k mut Keys<'_>, names: Args, operation: Operation) -> Result<Sources<'k>, CmdError> {
    Ok(operands(keys, names, operation, usize::MAX)?.sets)
}

/// [`sources`] for a command that counts up to `limit`. A union has only excerpts if one set reaches that.
fn operands<'k, 'a>(
    keys: &'k mut Keys<'_>,
    names: Args<'a>,
    operation: Operation,
    limit: usize,
) -> Result<Operands<'k, 'a>, CmdError> {
    for name in names {
        keys.read_as::<Set>(name)?;
    }
    let keys = &*keys;
    // A repeated key changes nothing, except that the first may be subtracted from itself.
    let mut seen: HashSet<&[u8], ahash::RandomState> = HashSet::default();
    let needed = names.iter().enumerate().filter(|&(at, name)| at < FEW_SOURCES || seen.insert(name));
    let mut all = SmallVec::<(usize, &[u8], Option<&Set>), 4>::new();
    for (_, name) in needed {
        let set = keys.peek_as::<Set>(name)?;
        all.push((keys.outline(name).map_or(set.map_or(0, Set::len), |outline| outline.len), name, set));
    }
    if operation == Operation::Intersection {
        all.sort_by_key(|(len, ..)| *len);
    }
    let (first, longest) = (all[0].1, all.iter().map(|(len, ..)| *len).max().unwrap_or(0));
    if operation != Operation::Union {
        keys.need_members_of(first, names)?;
    } else if longest < limit {
        for name in names.iter().filter(|name| keys.outline(name).is_some()) {
            keys.ask_for(name, Part::of(Extent::Whole));
        }
        keys.check_fetched()?;
    }
    Ok(Operands { sets: all.into_iter().map(|(.., set)| set).collect(), first, longest })
}

/// The memory of a copy of each source, whose members may no longer be packed.
fn weights(sources: &Sources<'_>) -> impl Iterator<Item = usize> {
    const MEMBER_BYTES: usize = 32;
    sources.iter().map(|set| set.map_or(0, |set| set.weight().max(set.len() * MEMBER_BYTES)))
}

/// Stores the set computed by the command `event` at `destination` and replies with its size.
fn store(cx: &mut Cx, destination: &[u8], set: Set, event: &'static str) {
    cx.out.int(set.len() as i64);
    if !set.is_empty() {
        cx.keys.put_object(destination, set.into_object(), None);
        cx.keys.modified(notify::SET, event, destination);
    } else if cx.keys.remove(destination) {
        cx.keys.modified(notify::GENERIC, "del", destination);
    }
}

/// The keys of a request for the size of a result, and the size at which counting stops.
fn names_and_limit(args: Args<'_>, operation: Operation) -> Result<(Args<'_>, usize), CmdError> {
    let number = parse::at_least(1, &args[1], error::BAD_NUMKEYS)?;
    if number > args.len() - 2 {
        return Err(CmdError::new("ERR Number of keys can't be greater than number of args"));
    }
    let (mut limit, mut at) = (0, 2 + number);
    while at < args.len() {
        if is(&args[at], "limit") {
            limit =
                parse::at_least(0, operand(&args, &mut at)?, CmdError::new("ERR LIMIT can't be negative"))?;
        } else if operation != Operation::Union || !is(&args[at], "approx") {
            return Err(error::SYNTAX);
        }
        at += 1;
    }
    Ok((args.from(2).first(number), if limit == 0 { usize::MAX } else { limit }))
}

// Intersections.

/// Visits the members common to all `sources` until `visit` returns false.
fn intersect(sources: Sources<'_>, mut visit: impl FnMut(Element<'_>) -> bool) {
    let Some(sets) = sources.into_iter().collect::<Option<SmallVec<&Set, 4>>>() else { return };
    let Some((smallest, others)) = sets.split_first() else { return };
    for member in smallest.iter() {
        if others.iter().all(|set| set.contains(member)) && !visit(member) {
            return;
        }
    }
}

/// SINTER key [key ...]
fn sinter(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let sources = sources(cx.keys, args.from(1), Operation::Intersection)?;
    let out = &mut *cx.out;
    let (reply, mut len) = (out.deferred_set(), 0);
    intersect(sources, |member| {
        reply::element(out, member);
        len += 1;
        true
    });
    out.set_deferred(reply, len);
    Ok(())
}

/// SINTERSTORE destination key [key ...]
fn sinterstore(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let limits = set_limits(cx.state);
    let mut result = None;
    let grants = cx.keys.grants();
    let sources = sources(cx.keys, args.from(2), Operation::Intersection)?;
    let _memory = grants.for_value(weights(&sources).min().unwrap_or(0))?;
    intersect(sources, |member| {
        add(&mut result, member, limits);
        true
    });
    let mut result = result.unwrap_or_default();
    result.compact_ints(limits);
    store(cx, &args[1], result, "sinterstore");
    Ok(())
}

/// Adds a member to a set, creating the set in the encoding suited to its first member.
fn add(set: &mut Option<Set>, member: Element<'_>, limits: SetLimits) {
    let make = || Set::for_members(member.as_bytes(&mut itoa::Buffer::new()), 1, limits);
    set.get_or_insert_with(make).add(member, limits);
}

/// SINTERCARD numkeys key [key ...] [LIMIT limit]
fn sintercard(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let ((names, limit), mut len) = (names_and_limit(args, Operation::Intersection)?, 0);
    let Operands { sets, first, .. } = operands(cx.keys, names, Operation::Intersection, limit)?;
    intersect(sets, |_| {
        len += 1;
        len < limit
    });
    if len < limit {
        cx.keys.need_other_members_of(first, names)?;
    }
    cx.out.int(len as i64);
    Ok(())
}

// Unions.

fn union(sources: &Sources<'_>, limits: SetLimits) -> Set {
    let mut result = Set::new();
    for member in sources.iter().flatten().flat_map(|set| set.iter()) {
        result.add(member, limits);
    }
    result
}

/// SUNION key [key ...]
fn sunion(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let limits = set_limits(cx.state);
    let grants = cx.keys.grants();
    let sources = sources(cx.keys, args.from(1), Operation::Union)?;
    match *sources {
        [Some(only)] => reply_all(cx.out, only),
        _ => {
            let _memory = grants.for_work(weights(&sources).sum())?;
            reply_all(cx.out, &union(&sources, limits));
        }
    }
    Ok(())
}

/// SUNIONCARD numkeys key [key ...] [APPROX] [LIMIT limit]
///
/// The count is exact also with APPROX.
fn sunioncard(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let ((names, limit), grants) = (names_and_limit(args, Operation::Union)?, cx.keys.grants());
    let Operands { sets, longest, .. } = operands(cx.keys, names, Operation::Union, limit)?;
    if longest >= limit {
        cx.out.int(limit as i64);
        return Ok(());
    }
    let mut sets = Vec::from_iter(sets.into_iter().flatten());
    sets.sort_by_key(|set| set.len());
    // Only the members that the largest set lacks have to be remembered.
    let largest = sets.pop();
    let known = largest.map_or(0, Set::len);
    let most = sets.iter().map(|set| set.len()).sum::<usize>().min(limit - known);
    let _memory = grants.for_work(most * REMEMBERED_BYTES)?;
    let mut further: HashSet<Element, ahash::RandomState> = HashSet::default();
    for member in sets.iter().flat_map(|set| set.iter()) {
        if further.len() == most {
            break;
        }
        if largest.is_none_or(|largest| !largest.contains(member)) {
            further.insert(member);
        }
    }
    cx.out.int((known + further.len()) as i64);
    Ok(())
}

/// SUNIONSTORE destination key [key ...]
fn sunionstore(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let limits = set_limits(cx.state);
    let grants = cx.keys.grants();
    let sources = sources(cx.keys, args.from(2), Operation::Union)?;
    let _memory = grants.for_value(weights(&sources).sum())?;
    let result = union(&sources, limits);
    drop(sources);
    store(cx, &args[1], result, "sunionstore");
    Ok(())
}

// Differences.

/// Visits the members of the first source that are in no other, but at most `limit` of them.
fn subtract<'a>(sources: &Sources<'a>, limit: usize, visit: impl FnMut(Element<'a>)) {
    let Some((first, others)) = sources.split_first() else { return };
    // The largest set is the most likely to contain the member.
    let mut others: SmallVec<&Set, 4> = others.iter().flatten().copied().collect();
    if first.is_some_and(|first| others.iter().any(|other| std::ptr::eq(*other, first))) {
        return;
    }
    let members = first.iter().flat_map(|set| set.iter());
    // Many small sets are merged, so that each member is looked up once and not in every one of them.
    let others_len: usize = others.iter().map(|set| set.len()).sum();
    if others.len() > 2
        && others_len < first.map_or(0, Set::len)
        && let Some(_memory) = Permit::of(others_len * REMEMBERED_BYTES)
    {
        let gone: HashSet<Element<'a>, ahash::RandomState> =
            others.iter().flat_map(|set| set.iter()).collect();
        return members.filter(|member| !gone.contains(member)).take(limit).for_each(visit);
    }
    others.sort_by_key(|set| std::cmp::Reverse(set.len()));
    members.filter(|&member| !others.iter().any(|set| set.contains(member))).take(limit).for_each(visit);
}

/// SDIFF key [key ...]
fn sdiff(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let sources = sources(cx.keys, args.from(1), Operation::Difference)?;
    let out = &mut *cx.out;
    let (reply, mut len) = (out.deferred_set(), 0);
    subtract(&sources, usize::MAX, |member| {
        reply::element(out, member);
        len += 1;
    });
    out.set_deferred(reply, len);
    Ok(())
}

/// SDIFFCARD numkeys key [key ...] [LIMIT limit]
fn sdiffcard(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let ((names, limit), mut len) = (names_and_limit(args, Operation::Difference)?, 0);
    subtract(&sources(cx.keys, names, Operation::Difference)?, limit, |_| len += 1);
    if len < limit {
        cx.keys.need_other_members_of(&names[0], names)?;
    }
    cx.out.int(len as i64);
    Ok(())
}

/// SDIFFSTORE destination key [key ...]
fn sdiffstore(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let limits = set_limits(cx.state);
    let mut result = Set::new();
    let grants = cx.keys.grants();
    let sources = sources(cx.keys, args.from(2), Operation::Difference)?;
    let _memory = grants.for_value(weights(&sources).next().unwrap_or(0))?;
    subtract(&sources, usize::MAX, |member| {
        result.add(member, limits);
    });
    drop(sources);
    store(cx, &args[1], result, "sdiffstore");
    Ok(())
}
