//! LMOVEM and BLMOVEM, which move several elements from one list to another.
//!
//! Replicas, followers and upstream servers are sent a push and a pop, which all of them know.

use super::{end, pop_at, popped, push_at, pushed};
use crate::engine::encoding::list_limits;
use crate::engine::error::{self, CmdError};
use crate::engine::parse::{self, is};
use crate::engine::reply::{self, Delivery};
use crate::engine::run::blocking::promises::is_promised;
use crate::engine::run::blocking::{self, Nothing};
use crate::engine::table::command::{Command, Cx, Flags, Group, Spread, command, flag, flags};
use crate::engine::table::facts::Edit;
use crate::engine::table::inspect::Inspect;
use crate::engine::table::spec;
use crate::store::partial::Part;
use crate::store::types::list::{End, Iter, List};
use shoal_protocol::resp::{Args, OwnedArgs};

/// Where the options begin, without and with a timeout before them.
const OPTIONS_AT: usize = 5;
const BLOCKING_OPTIONS_AT: usize = 6;
/// What an element takes in a request or a reply, besides its bytes.
const ELEMENT_BYTES: usize = 16;

const MOVE: Flags = flags([flag::WRITE, flag::DENYOOM, flag::BY_RESULT]);

const MOVES: Inspect = Inspect::using(|args, at| part_used(args, OPTIONS_AT, at));
const WAITS: Inspect = Inspect {
    timeout: |args| Some((args.get(OPTIONS_AT)?, 1.0)),
    least_elements: |args| Move::parse(args, BLOCKING_OPTIONS_AT).map_or(1, |request| request.least),
    destination_end: |args| end(&args[4]).ok(),
    ..Inspect::using(|args, at| part_used(args, BLOCKING_OPTIONS_AT, at))
};

/// The commands of this family.
pub(crate) const COMMANDS: &[Command] = &[
    command("blmovem", -6, Group::List, blmovem)
        .edits(Edit::MoveSeveral)
        .inspect(&WAITS)
        .spread(Spread::Together)
        .flags(MOVE.or(flag::BLOCKING))
        .keys(spec::MOVE)
        .complexity("O(N)")
        .doc(
            "8.10.0",
            "source destination <LEFT | RIGHT> <LEFT | RIGHT> timeout [<COUNT count | EXACTLY exactly> <OBO | BULK>]",
            "Moves several elements from one list to another and returns them. Blocks until there are enough.",
        ),
    command("lmovem", -5, Group::List, lmovem)
        .edits(Edit::MoveSeveral)
        .inspect(&MOVES)
        .spread(Spread::Together)
        .flags(MOVE)
        .keys(spec::MOVE)
        .complexity("O(N)")
        .doc(
            "8.10.0",
            "source destination <LEFT | RIGHT> <LEFT | RIGHT> [<COUNT count | EXACTLY exactly> <OBO | BULK>]",
            "Moves several elements from one list to another and returns them.",
        ),
];

/// What a request moves.
struct Move<'a> {
    source: &'a [u8],
    destination: &'a [u8],
    from: End,
    to: End,
    /// Nothing moves unless the source has `least` elements.
    least: usize,
    most: usize,
    /// Whether the elements keep their order (BULK), or each is pushed as it is popped (OBO).
    keeps_order: bool,
}

impl<'a> Move<'a> {
    fn parse(args: Args<'a>, options_at: usize) -> Result<Move<'a>, CmdError> {
        let word = |at| args.get(at).ok_or(error::SYNTAX);
        let (source, destination, from, to) = (word(1)?, word(2)?, end(word(3)?)?, end(word(4)?)?);
        let one = Move { source, destination, from, to, least: 1, most: 1, keeps_order: false };
        if args.len() == options_at {
            return Ok(one);
        }
        let is_exact = is(word(options_at)?, "exactly");
        if args.len() != options_at + 3 || !is_exact && !is(word(options_at)?, "count") {
            return Err(error::SYNTAX);
        }
        let most = parse::at_least(1, word(options_at + 1)?, error::BAD_COUNT)?;
        let keeps_order = is(word(options_at + 2)?, "bulk");
        if !keeps_order && !is(word(options_at + 2)?, "obo") {
            return Err(error::SYNTAX);
        }
        Ok(Move { least: if is_exact { most } else { 1 }, most, keeps_order, ..one })
    }

    /// The elements of the `source`, of which the first `count` move, in the order in which they are pushed.
    fn elements<'l>(&self, source: &'l List, count: usize) -> Iter<'l> {
        let len = source.len();
        match (self.from, self.keeps_order && self.from == self.to) {
            (End::Front, false) => source.iter_from(0, End::Back),
            (End::Back, false) => source.iter_from(len - 1, End::Front),
            (End::Front, true) => source.iter_from(count - 1, End::Front),
            (End::Back, true) => source.iter_from(len - count, End::Back),
        }
    }

    /// Moves the elements and replies with them; returns false, without a reply, if there are too few.
    fn run(&self, cx: &mut Cx) -> Result<bool, CmdError> {
        let Move { source, destination, from, to, .. } = *self;
        let Some(list) = cx.keys.update_as::<List>(source)?.filter(|list| list.len() >= self.least) else {
            return Ok(false);
        };
        let (len, count) = (list.len(), self.most.min(list.len()));
        let bytes: usize =
            self.elements(list, count).take(count).map(|it| reply::bytes_of(it) + ELEMENT_BYTES).sum();
        cx.keys.update_as::<List>(destination)?;
        Delivery::of(cx).check_ahead(cx.out, bytes)?;
        // They are in the push, in its effect, and in the destination, before they leave the source.
        let _memory = cx.keys.grants().for_value(2 * bytes)?;
        let (mut push, mut digits) =
            (OwnedArgs::from_iter([push_at(to).as_bytes(), destination]), itoa::Buffer::new());
        let Some(list) = cx.keys.peek_as::<List>(source)? else { return Ok(false) };
        push.reserve(count, bytes - count * ELEMENT_BYTES);
        self.elements(list, count).take(count).for_each(|element| push.push(element.as_bytes(&mut digits)));

        if source == destination {
            cx.keys.save_rotation(source, [from, to], count, list_limits(cx.state));
        }
        let is_in_place = source == destination && from == to;
        if is_in_place && count < len {
            self.pop(cx, from, count)?;
            self.push(cx, push.as_args())?;
        } else {
            // A list that is emptied would lose its TTL. So if all its elements move in place, the old ones go last, from the other end.
            let other = if from == End::Front { End::Back } else { End::Front };
            self.push(cx, push.as_args())?;
            self.pop(cx, if is_in_place { other } else { from }, count)?;
        }
        // A move counts as one change.
        cx.keys.dirty -= 1;
        cx.out.array(count);
        let elements = push.as_args().from(2);
        match to {
            End::Front => elements.iter().rev().for_each(|element| cx.out.bulk(element)),
            End::Back => elements.iter().for_each(|element| cx.out.bulk(element)),
        }
        Ok(true)
    }

    /// Carries out this `push` at the destination.
    fn push(&self, cx: &mut Cx, push: Args) -> Result<(), CmdError> {
        let limits = list_limits(cx.state);
        cx.keys.create_as::<List>(self.destination)?.push(self.to, push.from(2), limits);
        pushed(cx, self.destination, self.to);
        cx.keys.replay_as(push.iter(), self.destination);
        Ok(())
    }

    /// Removes `count` elements at an `end` of the source.
    fn pop(&self, cx: &mut Cx, end: End, count: usize) -> Result<(), CmdError> {
        let (limits, mut digits) = (list_limits(cx.state), itoa::Buffer::new());
        let Some(list) = cx.keys.update_as::<List>(self.source)? else { return Ok(()) };
        let len = list.len();
        if count < len {
            list.trim(if end == End::Front { count..len } else { 0..len - count }, limits);
        }
        popped(cx, self.source, self.from, count == len);
        let pop = [pop_at(end).as_bytes(), self.source, digits.format(count).as_bytes()];
        cx.keys.replay_as(pop.into_iter(), self.source);
        Ok(())
    }
}

/// What a request uses of the list at argument `at`.
fn part_used(args: Args, options_at: usize, at: usize) -> Part {
    let request = Move::parse(args, options_at).ok().filter(|_| at == 1);
    request.map(|request| Part::at(request.from, request.most)).unwrap_or_default()
}

/// Whether the options of a blocking move, if it has any, are valid.
pub(crate) fn has_valid_options(args: Args) -> bool {
    args.len() <= BLOCKING_OPTIONS_AT || Move::parse(args, BLOCKING_OPTIONS_AT).is_ok()
}

/// LMOVEM source destination <LEFT | RIGHT> <LEFT | RIGHT> [<COUNT | EXACTLY> count <OBO | BULK>]
fn lmovem(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    if !Move::parse(args, OPTIONS_AT)?.run(cx)? {
        cx.out.null_array();
    }
    Ok(())
}

/// BLMOVEM source destination <LEFT | RIGHT> <LEFT | RIGHT> timeout [<COUNT | EXACTLY> count <OBO | BULK>]
fn blmovem(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let (request, timeout) = (Move::parse(args, BLOCKING_OPTIONS_AT)?, blocking::timeout(args, OPTIONS_AT)?);
    let moved = if is_promised(cx, args, request.source) { Ok(false) } else { request.run(cx) };
    if !super::blocking::is_over(cx, request.source, moved)? {
        blocking::wait(cx, args, [request.source], timeout, Nothing::Array);
    }
    Ok(())
}
