//! List commands. The blocking ones are in [`blocking`].

pub(crate) mod blocking;
pub(crate) mod moving;

use crate::config::{id, notify};
use crate::engine::encoding::list_limits;
use crate::engine::error::{self, CmdError};
use crate::engine::parse::{self, is, operand};
use crate::engine::reply;
use crate::engine::run::blocking::{one_of_several, promises};
use crate::engine::table::command::{Command, Cx, Flags, Group, Spread, command, flag, flags};
use crate::engine::table::facts::{Edit, ForFollowers};
use crate::engine::table::inspect::Inspect;
use crate::engine::table::spec;
use crate::state::State;
use crate::state::keyspace::partition::Portion;
use crate::state::replication::exported::Audience;
use crate::store::entry::Entry;
use crate::store::partial::Part;
use crate::store::types::index_range;
use crate::store::types::list::{End, List, ListLimits};
use shoal_protocol::resp::{Args, Output};

const READ: Flags = flags([flag::READONLY, flag::FAST]);
const SLOW_READ: Flags = flag::READONLY;
const PUSH: Flags = flags([flag::WRITE, flag::DENYOOM, flag::FAST]);
const POP: Flags = flags([flag::WRITE, flag::FAST]);
const GROW: Flags = flags([flag::WRITE, flag::DENYOOM]);
const REMOVE: Flags = flag::WRITE;

const PUSHES_FIRST: Inspect =
    Inspect::sparing(|state, _, list, portion| spares(state, list, portion, End::Back));
const PUSHES_LAST: Inspect =
    Inspect::sparing(|state, _, list, portion| spares(state, list, portion, End::Front));
const MOVES: Inspect = Inspect {
    destination_end: |args| end(&args[4]).ok(),
    ..Inspect::using(|args, at| part_moved(end(&args[3]).ok(), at))
};
const MOVES_LAST: Inspect = Inspect {
    destination_end: |_| Some(End::Front),
    ..Inspect::using(|_, at| part_moved(Some(End::Back), at))
};
const POPS_SEVERAL: Inspect = Inspect::popping(|args, _| Several::part(args, 1));

/// The commands of this family.
pub(crate) const COMMANDS: &[Command] = &[
    command("lindex", 3, Group::List, lindex).flags(SLOW_READ).keys(spec::READ).complexity("O(N)").doc(
        "1.0.0",
        "key index",
        "Returns an element from a list by its index.",
    ),
    command("linsert", 5, Group::List, linsert).edits(Edit::Pivot).flags(GROW).keys(spec::INSERT).complexity("O(N)").doc(
        "2.2.0",
        "key <BEFORE | AFTER> pivot element",
        "Inserts an element before or after another element in a list.",
    ),
    command("llen", 2, Group::List, llen).flags(READ).keys(spec::READ_META).doc(
        "1.0.0",
        "key",
        "Returns the length of a list.",
    ),
    command("lmove", 5, Group::List, lmove).exports(ForFollowers::Told).edits(Edit::Move).inspect(&MOVES).spread(Spread::Together).flags(GROW).keys(spec::MOVE).doc(
        "6.2.0",
        "source destination <LEFT | RIGHT> <LEFT | RIGHT>",
        "Returns an element after popping it from one list and pushing it to another. Deletes the list if the last element was moved.",
    ),
    command("lmpop", -4, Group::List, lmpop).exports(ForFollowers::Told).edits(Edit::PopNamed).inspect(&POPS_SEVERAL)
        .flags(flags([flag::WRITE, flag::MOVABLE_KEYS]))
        .keys(spec::ACCESS_DELETE_COUNTED)
        .complexity("O(N+M)")
        .doc(
            "7.0.0",
            "numkeys key [key ...] <LEFT | RIGHT> [COUNT count]",
            "Returns multiple elements from a list after removing them. Deletes the list if the last element was popped.",
        ),
    command("lpop", -2, Group::List, lpop).edits(Edit::Pop(End::Front))
        .flags(POP)
        .keys(spec::ACCESS_DELETE)
        .complexity("O(N)")
        .history(&[("6.2.0", "Added the `count` argument.")])
        .doc(
            "1.0.0",
            "key [count]",
            "Returns and removes one or more elements from the beginning of a list. Deletes the list if the last element was popped.",
        ),
    command("lpos", -3, Group::List, lpos).flags(SLOW_READ).keys(spec::READ).complexity("O(N)").doc(
        "6.0.6",
        "key element [RANK rank] [COUNT num-matches] [MAXLEN len]",
        "Returns the index of matching elements in a list.",
    ),
    command("lpush", -3, Group::List, lpush).edits(Edit::Push(End::Front)).inspect(&PUSHES_FIRST)
        .flags(PUSH)
        .keys(spec::INSERT)
        .complexity("O(N)")
        .history(&[("2.4.0", "Accepts multiple `element` arguments.")])
        .doc(
            "1.0.0",
            "key element [element ...]",
            "Prepends one or more elements to a list. Creates the key if it doesn't exist.",
        ),
    command("lpushx", -3, Group::List, lpushx).edits(Edit::Push(End::Front))
        .flags(PUSH)
        .keys(spec::INSERT)
        .complexity("O(N)")
        .history(&[("4.0.0", "Accepts multiple `element` arguments.")])
        .doc(
            "2.2.0",
            "key element [element ...]",
            "Prepends one or more elements to a list only when the list exists.",
        ),
    command("lrange", 4, Group::List, lrange).flags(SLOW_READ).keys(spec::READ).complexity("O(S+N)").doc(
        "1.0.0",
        "key start stop",
        "Returns a range of elements from a list.",
    ),
    command("lrem", 4, Group::List, lrem).edits(Edit::Matches).flags(REMOVE).keys(spec::DELETE).complexity("O(N+M)").doc(
        "1.0.0",
        "key count element",
        "Removes elements from a list. Deletes the list if the last element was removed.",
    ),
    command("lset", 4, Group::List, lset).edits(Edit::Index).flags(GROW).keys(spec::UPDATE).complexity("O(N)").doc(
        "1.0.0",
        "key index element",
        "Sets the value of an element in a list by its index.",
    ),
    command("ltrim", 4, Group::List, ltrim).edits(Edit::Trim).flags(REMOVE).keys(spec::DELETE).complexity("O(N)").doc(
        "1.0.0",
        "key start stop",
        "Removes elements from both ends a list. Deletes the list if all elements were trimmed.",
    ),
    command("rpop", -2, Group::List, rpop).edits(Edit::Pop(End::Back))
        .flags(POP)
        .keys(spec::ACCESS_DELETE)
        .complexity("O(N)")
        .history(&[("6.2.0", "Added the `count` argument.")])
        .doc(
            "1.0.0",
            "key [count]",
            "Returns and removes one or more elements from the end of a list. Deletes the list if the last element was popped.",
        ),
    command("rpoplpush", 3, Group::List, rpoplpush).exports(ForFollowers::Told).edits(Edit::MoveLast).inspect(&MOVES_LAST)
        .spread(Spread::Together)
        .flags(GROW)
        .keys(spec::MOVE)
        .deprecated("6.2.0", "`LMOVE` with `RIGHT` and `LEFT`")
        .doc(
            "1.2.0",
            "source destination",
            "Returns the last element of a list after removing and pushing it to another list. Deletes the list if the last element was popped.",
        ),
    command("rpush", -3, Group::List, rpush).edits(Edit::Push(End::Back)).inspect(&PUSHES_LAST)
        .flags(PUSH)
        .keys(spec::INSERT)
        .complexity("O(N)")
        .history(&[("2.4.0", "Accepts multiple `element` arguments.")])
        .doc(
            "1.0.0",
            "key element [element ...]",
            "Appends one or more elements to a list. Creates the key if it doesn't exist.",
        ),
    command("rpushx", -3, Group::List, rpushx).edits(Edit::Push(End::Back))
        .flags(PUSH)
        .keys(spec::INSERT)
        .complexity("O(N)")
        .history(&[("4.0.0", "Accepts multiple `element` arguments.")])
        .doc("2.2.0", "key element [element ...]", "Appends an element to a list only when the list exists."),
];

/// Parses LEFT or RIGHT.
pub fn end(word: &[u8]) -> Result<End, CmdError> {
    if is(word, "left") {
        Ok(End::Front)
    } else if is(word, "right") {
        Ok(End::Back)
    } else {
        Err(error::SYNTAX)
    }
}

/// The command that pops from `end`, and its event.
fn pop_at(end: End) -> &'static str {
    if end == End::Front { "lpop" } else { "rpop" }
}

/// The command that pushes at `end`, and its event.
fn push_at(end: End) -> &'static str {
    if end == End::Front { "lpush" } else { "rpush" }
}

/// Reports that an element was removed from `end` of the list at `key`, and removes the key if the list is
/// now `empty`.
pub(crate) fn popped(cx: &mut Cx, key: &[u8], end: End, empty: bool) {
    cx.keys.modified(notify::LIST, pop_at(end), key);
    cx.keys.remove_if_emptied(key, empty);
}

/// Reports that `count` elements were removed from `end` of one of the lists that a request names, and removes
/// the key if the list is now `empty`.
pub(crate) fn popped_one_of_several(cx: &mut Cx, key: &[u8], end: End, count: usize, empty: bool) {
    popped(cx, key, end, empty);
    // The lists may lie in several partitions. Without this, replicas would be sent the whole list.
    let mut buffer = itoa::Buffer::new();
    cx.keys.replay_as([pop_at(end).as_bytes(), key, buffer.format(count).as_bytes()].into_iter(), key);
}

// Pushing.

/// LPUSH key element [element ...]
fn lpush(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    push(cx, args, End::Front)
}

/// RPUSH key element [element ...]
fn rpush(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    push(cx, args, End::Back)
}

/// LPUSHX key element [element ...]
fn lpushx(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    push_to_present(cx, args, End::Front)
}

/// RPUSHX key element [element ...]
fn rpushx(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    push_to_present(cx, args, End::Back)
}

/// Rejects elements longer than a list can store. Only a very high `proto-max-bulk-len` admits such
/// arguments.
pub fn check(state: &State, elements: Args) -> Result<(), CmdError> {
    let may_come = state.config.size(id::PROTO_MAX_BULK_LEN) > List::MAX_ELEMENT_BYTES;
    if may_come && elements.iter().any(|element| element.len() > List::MAX_ELEMENT_BYTES) {
        return Err(TOO_LONG);
    }
    Ok(())
}

/// An element is longer than a list can store.
pub(crate) const TOO_LONG: CmdError = CmdError::new("ERR Element exceeds the maximum size of 1 GiB");

fn push(cx: &mut Cx, args: Args, end: End) -> Result<(), CmdError> {
    let (key, limits) = (&args[1], list_limits(cx.state));
    check(cx.state, args.from(2))?;
    let list = cx.keys.create_as::<List>(key)?;
    let before = list.len();
    list.push(end, args.from(2), limits);
    let len = list.len() - promises::count_elements(cx, key, before);
    pushed(cx, key, end);
    cx.out.int(len as i64);
    Ok(())
}

/// Whether a push to `list` may overtake a pop at the `other` end. If that removes the key, its TTL, tags and lock end too.
fn spares(state: &State, list: Option<&Entry>, portion: Portion, other: End) -> bool {
    portion == Portion::Element(other)
        && list.is_none_or(|list| list.expires_at().is_none() && !list.is_attached())
        && !state.notifies(notify::LIST)
}

fn push_to_present(cx: &mut Cx, args: Args, end: End) -> Result<(), CmdError> {
    let (key, limits) = (&args[1], list_limits(cx.state));
    check(cx.state, args.from(2))?;
    let Some(list) = cx.keys.update_as::<List>(key)? else {
        cx.out.int(0);
        return Ok(());
    };
    list.push(end, args.from(2), limits);
    let len = list.len();
    pushed(cx, key, end);
    cx.out.int(len as i64);
    Ok(())
}

fn pushed(cx: &mut Cx, key: &[u8], end: End) {
    cx.keys.modified(notify::LIST, push_at(end), key);
}

/// LINSERT key <BEFORE | AFTER> pivot element
fn linsert(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let key = &args[1];
    let after = is(&args[2], "after");
    if !after && !is(&args[2], "before") {
        return Err(error::SYNTAX);
    }
    let (pivot, element, limits) = (&args[3], &args[4], list_limits(cx.state));
    check(cx.state, args.from(4))?;
    let Some(list) = cx.keys.update_as::<List>(key)? else {
        cx.out.int(0);
        return Ok(());
    };
    let found = if after {
        list.insert_after(pivot, element, limits)
    } else {
        list.insert_before(pivot, element, limits)
    };
    let len = list.len();
    if found {
        cx.keys.modified(notify::LIST, "linsert", key);
    }
    cx.out.int(if found { len as i64 } else { -1 });
    Ok(())
}

/// LSET key index element
fn lset(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let (key, limits) = (&args[1], list_limits(cx.state));
    check(cx.state, args.from(3))?;
    let list = cx.keys.update_as::<List>(key)?.ok_or(error::NO_SUCH_KEY)?;
    if !list.set(parse::int(&args[2])?, &args[3], limits) {
        return Err(error::OUT_OF_RANGE);
    }
    cx.keys.modified(notify::LIST, "lset", key);
    cx.out.ok();
    Ok(())
}

// Reading.

/// LLEN key
fn llen(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let len = cx.keys.read_as::<List>(&args[1])?.map_or(0, List::len);
    cx.out.int(len as i64);
    Ok(())
}

/// LINDEX key index
fn lindex(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let found = match cx.keys.read_as::<List>(&args[1])? {
        Some(list) => list.get(parse::int(&args[2])?),
        None => None,
    };
    match found {
        Some(element) => reply::element(cx.out, element),
        None => cx.out.null(),
    }
    Ok(())
}

/// LRANGE key start stop
fn lrange(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let (first, last) = (parse::int(&args[2])?, parse::int(&args[3])?);
    let Some(list) = cx.keys.read_as::<List>(&args[1])? else {
        cx.out.array(0);
        return Ok(());
    };
    let range = index_range(list.len(), first, last);
    cx.out.array(range.len());
    list.visit(range, |element| reply::element(cx.out, element));
    Ok(())
}

/// LPOS key element [RANK rank] [COUNT num-matches] [MAXLEN len]
fn lpos(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let (mut rank, mut count, mut compared) = (1, None, 0);
    let mut at = 3;
    while at < args.len() {
        let word = &args[at];
        let value = operand(&args, &mut at)?;
        if is(word, "rank") {
            rank = parse::symmetric(value)?;
            if rank == 0 {
                return Err(RANK_ZERO);
            }
        } else if is(word, "count") {
            count = Some(parse::at_least(0, value, CmdError::new("ERR COUNT can't be negative"))?);
        } else if is(word, "maxlen") {
            compared = parse::at_least(0, value, CmdError::new("ERR MAXLEN can't be negative"))?;
        } else {
            return Err(error::SYNTAX);
        }
        at += 1;
    }
    // 0 means no limit for both.
    let unlimited = |n: usize| if n == 0 { usize::MAX } else { n };
    let list = cx.keys.read_as::<List>(&args[1])?;
    let most = count.map_or(1, unlimited);
    let found = list.map_or_else(Vec::new, |list| list.positions(&args[2], rank, most, unlimited(compared)));
    match count {
        Some(_) => {
            cx.out.array(found.len());
            found.iter().for_each(|&index| cx.out.int(index as i64));
        }
        None => match found.first() {
            Some(&index) => cx.out.int(index as i64),
            None => cx.out.null(),
        },
    }
    Ok(())
}

const RANK_ZERO: CmdError = CmdError::new(
    "ERR RANK can't be zero: use 1 to start from the first match, 2 from the second ... or use negative to start from the end of the list",
);

// Removing.

/// LPOP key [count]
fn lpop(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    pop(cx, args, End::Front)
}

/// RPOP key [count]
fn rpop(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    pop(cx, args, End::Back)
}

fn pop(cx: &mut Cx, args: Args, end: End) -> Result<(), CmdError> {
    let key = &args[1];
    let count = match args.len() {
        2 => None,
        3 => Some(parse::non_negative(&args[2])?),
        _ => return Err(error::wrong_arity(cx.command.name)),
    };
    let limits = list_limits(cx.state);
    let delivery = reply::Delivery::of(cx);
    let list = cx.keys.update_as::<List>(key)?;
    let Some(list) = list else {
        if count.is_some() {
            cx.out.null_array();
        } else {
            cx.out.null();
        }
        return Ok(());
    };
    let empty = match count {
        Some(0) => {
            cx.out.array(0);
            return Ok(());
        }
        Some(count) => pop_many(cx.out, delivery, list, end, count, limits)?,
        None => pop_one(cx.out, delivery, list, end, limits)?,
    };
    popped(cx, key, end, empty);
    Ok(())
}

/// Removes the element at `end` and replies with it. Returns whether it was the last.
#[inline]
fn pop_one(
    out: &mut Output,
    delivery: reply::Delivery,
    list: &mut List,
    end: End,
    limits: ListLimits,
) -> Result<bool, CmdError> {
    if let Some(element) = list.get(if end == End::Front { 0 } else { -1 }) {
        reply::element(out, element);
    }
    delivery.check(out)?;
    list.pop(end, limits, |_| ());
    Ok(list.is_empty())
}

/// Removes up to `count` elements from `end` and replies with them as an array. Returns whether these were
/// all elements; the list then still contains them and must be removed.
fn pop_many(
    out: &mut Output,
    delivery: reply::Delivery,
    list: &mut List,
    end: End,
    count: usize,
    limits: ListLimits,
) -> Result<bool, CmdError> {
    let len = list.len();
    let count = count.min(len);
    out.array(count);
    let (from, toward) = match end {
        End::Front => (0, End::Back),
        End::Back => (len - 1, End::Front),
    };
    list.iter_from(from, toward).take(count).for_each(|element| reply::element(out, element));
    delivery.check(out)?;
    if count < len {
        list.trim(if end == End::Front { count..len } else { 0..len - count }, limits);
    }
    Ok(count == len)
}

/// LREM key count element
fn lrem(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let (key, limits) = (&args[1], list_limits(cx.state));
    let count = parse::symmetric(&args[2])?;
    let Some(list) = cx.keys.update_as::<List>(key)? else {
        cx.out.int(0);
        return Ok(());
    };
    let removed = list.remove(count, &args[3], limits);
    let empty = list.is_empty();
    if removed > 0 {
        cx.keys.modified(notify::LIST, "lrem", key);
        cx.keys.remove_if_emptied(key, empty);
    }
    cx.out.int(removed as i64);
    Ok(())
}

/// LTRIM key start stop
fn ltrim(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let (key, limits) = (&args[1], list_limits(cx.state));
    let (first, last) = (parse::int(&args[2])?, parse::int(&args[3])?);
    if let Some(list) = cx.keys.update_as::<List>(key)? {
        let kept = index_range(list.len(), first, last);
        let empty = kept.is_empty();
        // An empty result is not trimmed: the whole list is removed below and its memory freed in the
        // background.
        if !empty {
            list.trim(kept, limits);
        }
        cx.keys.modified(notify::LIST, "ltrim", key);
        cx.keys.remove_if_emptied(key, empty);
    }
    cx.out.ok();
    Ok(())
}

// From one list to another.

/// LMOVE source destination <LEFT | RIGHT> <LEFT | RIGHT>
fn lmove(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let (from, to) = (end(&args[3])?, end(&args[4])?);
    move_or_null(cx, &args[1], &args[2], from, to)
}

/// RPOPLPUSH source destination
fn rpoplpush(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    move_or_null(cx, &args[1], &args[2], End::Back, End::Front)
}

fn move_or_null(cx: &mut Cx, source: &[u8], destination: &[u8], from: End, to: End) -> Result<(), CmdError> {
    if !move_element(cx, source, destination, from, to)? {
        cx.out.null();
    }
    Ok(())
}

/// Moves an element from one end of a list to an end of another and replies with it; returns false, without a
/// reply, if there is none.
pub(crate) fn move_element(
    cx: &mut Cx,
    source: &[u8],
    destination: &[u8],
    from: End,
    to: End,
) -> Result<bool, CmdError> {
    let limits = list_limits(cx.state);
    let Some(list) = cx.keys.update_as::<List>(source)? else { return Ok(false) };
    let bytes = list.get(if from == End::Front { 0 } else { -1 }).map_or(0, reply::bytes_of);
    // The type of the destination must be checked before an element is removed from the source.
    cx.keys.update_as::<List>(destination)?;
    reply::Delivery::of(cx).check_ahead(cx.out, bytes)?;
    let _memory = cx.keys.grants().for_value(bytes)?;
    let Some(list) = cx.keys.update_as::<List>(source)? else { return Ok(false) };
    let Some(element) = list.pop(from, limits, |element| element.to_vec()) else { return Ok(false) };
    let target = cx.keys.create_as::<List>(destination)?;
    target.push(to, [&element[..]], limits);
    pushed(cx, destination, to);
    let empty = cx.keys.update_as::<List>(source)?.is_some_and(|list| list.is_empty());
    popped(cx, source, from, empty);
    // A move counts as one change.
    cx.keys.dirty -= 1;
    if cx.keys.partition_of(source) != cx.keys.partition_of(destination) {
        // Without this, replicas would be sent both lists.
        cx.keys.replay_as([pop_at(from).as_bytes(), source].into_iter(), source);
        cx.keys.replay_as([push_at(to).as_bytes(), destination, &element].into_iter(), destination);
    } else {
        cx.keys.copy_as([pop_at(from).as_bytes(), source], source);
        cx.keys.copy_as([push_at(to).as_bytes(), destination, &element], destination);
        if cx.keys.is_followed(source) {
            let side = |end| if end == End::Front { &b"LEFT"[..] } else { b"RIGHT" };
            cx.keys.export(source, Audience::All, [b"LMOVE", source, destination, side(from), side(to)]);
        }
    }
    cx.out.bulk(&element);
    Ok(true)
}

/// What a move `from` an end uses of the list at argument `at`.
fn part_moved(from: Option<End>, at: usize) -> Part {
    from.filter(|_| at == 1).map(|from| Part::at(from, 1)).unwrap_or_default()
}

// From one of several lists.

/// The lists and the number of elements for LMPOP and BLMPOP.
pub struct Several<'a> {
    /// The lists in the order in which they are tried.
    pub(crate) keys: Args<'a>,
    end: End,
    count: usize,
}

impl<'a> Several<'a> {
    /// Parses `numkeys key [key ...] <LEFT | RIGHT> [COUNT count]` from argument `from` on.
    pub(crate) fn parse(args: Args<'a>, from: usize) -> Result<Self, CmdError> {
        let number = parse::at_least(1, &args[from], error::BAD_NUMKEYS)?;
        let rest = args.from(from + 1);
        let end = end(rest.get(number).ok_or(error::SYNTAX)?)?;
        let mut count = None;
        let mut at = number + 1;
        while at < rest.len() {
            if count.is_some() || !is(&rest[at], "count") {
                return Err(error::SYNTAX);
            }
            count = Some(parse::at_least(1, operand(&rest, &mut at)?, error::BAD_COUNT)?);
            at += 1;
        }
        Ok(Several { keys: rest.first(number), end, count: count.unwrap_or(1) })
    }

    /// What a request, [parsed](Several::parse) from argument `from` on, may take of each list.
    fn part(args: Args, from: usize) -> Part {
        Several::parse(args, from).map(|several| Part::at(several.end, several.count)).unwrap_or_default()
    }

    /// Pops elements from the first existing list and replies with its key and the elements; returns false,
    /// without a reply, if no list exists.
    pub(crate) fn pop(&self, cx: &mut Cx) -> Result<bool, CmdError> {
        let limits = list_limits(cx.state);
        let delivery = reply::Delivery::of(cx);
        for key in self.keys {
            let Some(list) = one_of_several::<List>(cx.keys, cx.client.request.waiting, key)? else {
                continue;
            };
            cx.out.array(2);
            cx.out.bulk(key);
            let empty = pop_many(cx.out, delivery, list, self.end, self.count, limits)?;
            popped_one_of_several(cx, key, self.end, self.count, empty);
            return Ok(true);
        }
        Ok(false)
    }
}

/// LMPOP numkeys key [key ...] <LEFT | RIGHT> [COUNT count]
fn lmpop(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    if !Several::parse(args, 1)?.pop(cx)? {
        cx.out.null_array();
    }
    Ok(())
}
