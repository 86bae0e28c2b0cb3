//! Which part of a large value a request may change in place. That follows from the [`Edit`] in its command's row.
//! Saving more than a command changes does no harm, except at the ends of a list.

use crate::engine::encoding;
use crate::engine::parse::is;
use crate::engine::table::command::flag;
use crate::engine::table::command::{Command, Group};
use crate::engine::table::facts::Edit;
use crate::memory::{self, Copies};
use crate::state::State;
use crate::store::entry::{Entry, ValueRef};
use crate::store::types::bloom::Bloom;
use crate::store::types::index_range;
use crate::store::types::list::{End, List, ListLimits};
use crate::store::types::zset::ZSet;
use crate::store::undo::Part;
use crate::store::value::Object;
use crate::text::number::parse_i64;
use shoal_protocol::resp::Args;
use smallvec::SmallVec;
use std::ops::Range;

/// Elements of a list are saved one by one only if they are at most this fraction (1/n) of it. Beyond that, copying its
/// listpacks is faster.
const FEW_OF_LIST: usize = 8;
/// The most elements removed by LREM that are saved by their indexes. Putting one back takes a search for its listpack.
const FEW_MATCHES: usize = 1000;

/// What to save of a value.
pub(super) enum Before {
    Whole,
    /// These parts, in the order in which they change.
    Parts(SmallVec<Part, 2>),
}

/// Whether the value of `entry` is a string.
pub(super) fn is_string(entry: &Entry) -> bool {
    !matches!(entry.value(), ValueRef::Object(_))
}

/// The memory that a copy of the value of `entry` takes. Long strings and documents share theirs.
pub(super) fn bytes_of_copy(entry: &Entry) -> usize {
    match entry.value() {
        ValueRef::Object(object) if !matches!(object, Object::Json(_)) => object.weight(),
        _ => 0,
    }
}

/// What to save of `entry`, whose key is argument `at`. `is_replaced` says that the command only overwrites or removes
/// the key.
pub(super) fn before(
    state: &State,
    command: &Command,
    args: Args,
    at: usize,
    entry: &Entry,
    is_replaced: bool,
) -> Before {
    let keeps_contents = matches!((command.group, command.edit), (Group::Generic | Group::String, Edit::Any));
    // Such a command may end a lock. If the key then expires at once, only a copy can bring it back.
    if keeps_contents && entry.attachment().lock.is_some() {
        return Before::Whole;
    }
    let names = |step: usize| args.iter().skip(2).step_by(step);
    let part = match (entry.value(), command.group) {
        // A copy would share the bytes, and make a later change in place copy them all.
        (ValueRef::Shared(_), _) if keeps_contents => Some(Part::Nothing),
        (ValueRef::Shared(bytes), _) => of_string(command.edit, args, bytes),
        (ValueRef::Inline(_) | ValueRef::Int(_) | ValueRef::Compressed(_), _) => None,
        // A copy of a document shares its parts.
        (ValueRef::Object(Object::Json(_)), Group::Json) => None,
        (ValueRef::Object(_), _) if is_replaced => return Before::Parts(SmallVec::new()),
        (ValueRef::Object(Object::List(list)), Group::List) if list.as_listpack().is_none() => {
            return of_list(command, args, at, list, encoding::limits(state).list).unwrap_or(Before::Whole);
        }
        (ValueRef::Object(Object::Hash(hash)), Group::Hash) if hash.packed().is_none() => {
            Some(Part::of_hash(hash, names(if matches!(command.edit, Edit::Pairs) { 2 } else { 1 })))
        }
        (ValueRef::Object(Object::Set(set)), Group::Set) if set.encoding() == "hashtable" => {
            match command.edit {
                Edit::Members => Some(Part::of_set(set, names(1))),
                Edit::Drawn => Some(Part::Nothing),
                _ => None,
            }
        }
        (ValueRef::Object(Object::ZSet(zset)), Group::SortedSet | Group::Geo) if !zset.is_small() => {
            of_zset(command, args, zset)
        }
        (ValueRef::Object(Object::Stream(stream)), Group::Stream) => {
            Some(Part::Stream(Box::new(stream.checkpoint())))
        }
        (ValueRef::Object(Object::Bloom(filter)), Group::Bloom) => {
            Some(of_filter(command.edit, args, filter))
        }
        (ValueRef::Object(Object::List(_)), Group::List)
        | (ValueRef::Object(Object::Hash(_)), Group::Hash)
        | (ValueRef::Object(Object::Set(_)), Group::Set)
        | (ValueRef::Object(Object::ZSet(_)), Group::SortedSet | Group::Geo) => None,
        // A command of another type, or one on keys of any type, leaves the contents alone.
        (ValueRef::Object(_), _) => Some(Part::Nothing),
    };
    part.map_or(Before::Whole, |part| Before::Parts(SmallVec::from([part])))
}

/// An argument as a count or an offset.
fn number(arg: Option<&[u8]>) -> Option<usize> {
    usize::try_from(parse_i64(arg?)?).ok()
}

/// A copy of a long string shares its bytes, so it costs something only if they are then changed in place.
fn of_string(edit: Edit, args: Args, bytes: &[u8]) -> Option<Part> {
    let bits = |first: usize, count: usize| first / 8..first.saturating_add(count) / 8 + 1;
    let ranges: Vec<Range<usize>> = match edit {
        Edit::Append => Vec::new(),
        Edit::Bytes => {
            number(args.get(2)).map(|at| at..at.saturating_add(args[3].len())).into_iter().collect()
        }
        Edit::Bit => number(args.get(2)).map(|at| bits(at, 1)).into_iter().collect(),
        Edit::BitFields => {
            let field = |at: usize| {
                let (width, offset) = (number(args[at].get(1..))?, args.get(at + 1)?);
                match offset.strip_prefix(b"#") {
                    Some(index) => Some(bits(number(Some(index))?.saturating_mul(width), width)),
                    None => Some(bits(number(Some(offset))?, width)),
                }
            };
            (2..args.len()).filter_map(field).collect()
        }
        _ => return None,
    };
    Some(Part::of_bytes(bytes, ranges.into_iter()))
}

/// The count of LMPOP and ZMPOP, or of a pop from a single key.
fn pop_count(command: &Command, args: Args) -> Option<usize> {
    let last = args.len() - 1;
    let has_count = match command.edit {
        Edit::PopNamed => is(&args[last - 1], "count"),
        _ => last == 2 && !command.flags.has(flag::BLOCKING),
    };
    if has_count { number(args.get(last)) } else { Some(1) }
}

fn of_list(command: &Command, args: Args, at: usize, list: &List, limits: ListLimits) -> Option<Before> {
    let len = list.len();
    let may_block = command.flags.has(flag::BLOCKING);
    let side = |arg: &[u8]| {
        [("left", End::Front), ("right", End::Back)]
            .into_iter()
            .find(|(word, _)| is(arg, word))
            .map(|(_, end)| end)
    };
    let only = |part: Option<Part>| Some(Before::Parts(part.into_iter().collect()));
    // For each end that changes, in order: how many elements there may change or go.
    let ends: SmallVec<(End, usize), 2> = match command.edit {
        Edit::Push(end) => SmallVec::from([(end, 0)]),
        Edit::Pop(end) => SmallVec::from([(end, pop_count(command, args)?)]),
        Edit::PopNamed => {
            let keys_at = 1 + usize::from(may_block);
            let end = side(args.get(number(args.get(keys_at))?.checked_add(keys_at + 1)?)?)?;
            SmallVec::from([(end, pop_count(command, args)?)])
        }
        Edit::MoveSeveral if args[1] == args[2] => {
            let is_few = command.inspect.part_used?(args, 1).ends <= len / FEW_OF_LIST;
            return if is_few { only(Some(Part::Nothing)) } else { None };
        }
        Edit::Move | Edit::MoveSeveral | Edit::MoveLast => {
            let has_sides = !matches!(command.edit, Edit::MoveLast);
            let (from, to) =
                if has_sides { (side(&args[3])?, side(&args[4])?) } else { (End::Back, End::Front) };
            match (args[1] == args[2], at) {
                (false, 1) => SmallVec::from([(from, command.inspect.part_used?(args, 1).ends)]),
                (false, _) => SmallVec::from([(to, 0)]),
                // With an invalid timeout nothing would move.
                (true, _) if may_block => return None,
                (true, 1) => SmallVec::from([(from, 1), (to, 0)]),
                (true, _) => SmallVec::new(),
            }
        }
        Edit::Trim => {
            let kept = index_range(len, parse_i64(&args[2])?, parse_i64(&args[3])?);
            SmallVec::from([(End::Front, kept.start), (End::Back, len - kept.end)])
        }
        Edit::Index => {
            let index = parse_i64(&args[2])?;
            return only(list.get(index).map(|old| Part::ListElement {
                index,
                element: old.to_vec(),
                limits,
            }));
        }
        Edit::Pivot => {
            let pivot = list.positions(&args[3], 1, 1, usize::MAX).pop();
            let index = pivot.map(|pivot| pivot + usize::from(is(&args[2], "after")));
            return only(index.map(|index| Part::ListGap { index, len }));
        }
        Edit::Matches => {
            let count = parse_i64(&args[2])?;
            let most = usize::try_from(count.unsigned_abs()).ok().filter(|most| *most > 0);
            let mut found =
                list.positions(&args[3], count.signum() | 1, most.unwrap_or(usize::MAX), usize::MAX);
            if (1..=FEW_MATCHES.min(len / FEW_OF_LIST)).contains(&found.len()) {
                if count < 0 {
                    found.reverse();
                }
                return only(Some(Part::ListMatches {
                    indexes: found,
                    element: args[3].to_vec(),
                    len,
                    limits,
                }));
            }
            let (first, last) = (found.iter().min(), found.iter().max());
            let both =
                first.zip(last).map(|(first, last)| [(End::Front, last + 1), (End::Back, len - first)]);
            both.and_then(|both| both.into_iter().min_by_key(|(_, count)| *count)).into_iter().collect()
        }
        _ => return None,
    };
    let total = ends.iter().fold(0usize, |total, (_, count)| total.saturating_add(*count));
    let mut rest = len;
    let part = |(end, count): (End, usize)| {
        rest -= count;
        Part::of_list(list, end, count, rest, limits)
    };
    (total <= len / FEW_OF_LIST).then(|| Before::Parts(ends.into_iter().map(part).collect()))
}

fn of_zset(command: &Command, args: Args, zset: &ZSet) -> Option<Part> {
    let ends = || {
        let (len, count) = (zset.len(), pop_count(command, args)?.min(zset.len()));
        Some([0..count, len - count..len])
    };
    // If the members may not fit into memory, save the whole value instead. That asks for memory first, and so can be
    // refused.
    let if_few = |ranks: Range<usize>| {
        let bytes = ranks.len() * (zset.weight() / zset.len().max(1));
        memory::fits(Copies::Message, bytes).then_some(ranks)
    };
    Some(match command.edit {
        Edit::Members => Part::of_zset(zset, args.iter().skip(2)),
        Edit::Pop(end) => Part::of_ranks(zset, [if_few(ends()?[usize::from(end == End::Back)].clone())?]),
        Edit::PopNamed => {
            let [front, back] = ends()?;
            Part::of_ranks(zset, [if_few(front)?, back])
        }
        Edit::Ranks(removed) => Part::of_ranks(zset, [if_few(removed(args, zset)?)?]),
        _ => return None,
    })
}

fn of_filter(edit: Edit, args: Args, filter: &Bloom) -> Part {
    Part::Filter(Box::new(match edit {
        Edit::Bytes => {
            let cursor = number(args.get(2)).unwrap_or(0) as u64;
            filter.before_writing(Bloom::offset_of(cursor, &args[3]), args[3].len())
        }
        _ => filter.before_adding(args.from(2).iter()),
    }))
}
