//! The blocking list commands. Each does the same as its counterpart in [`list`](crate::command::list), but waits if
//! there is no element.

use super::{Several, pop_one, popped_one_of_several};
use crate::command::list;
use crate::engine::client::Waiting;
use crate::engine::encoding::list_limits;
use crate::engine::error::{self, CmdError};
use crate::engine::reply;
use crate::engine::run::blocking::promises::is_promised;
use crate::engine::run::blocking::{self, Nothing, Timeout};
use crate::engine::table::command::{Command, Cx, Flags, Group, Spread, command, flag, flags};
use crate::engine::table::facts::{Edit, ForFollowers};
use crate::engine::table::inspect::Inspect;
use crate::engine::table::spec;
use crate::store::partial::Part;
use crate::store::types::list::{End, List};
use shoal_protocol::resp::Args;

const POP: Flags = flags([flag::WRITE, flag::BLOCKING]);
const MOVE: Flags = flags([flag::WRITE, flag::DENYOOM, flag::BLOCKING]);

const POPS_FIRST: Inspect = Inspect::popping(|_, _| Part::at(End::Front, 1));
const POPS_LAST: Inspect = Inspect::popping(|_, _| Part::at(End::Back, 1));
const POPS_SEVERAL: Inspect = Inspect::popping(|args, _| Several::part(args, 2)).with_timeout_first();

/// The commands of this family.
pub(crate) const COMMANDS: &[Command] = &[
    command("blmove", 6, Group::List, blmove).exports(ForFollowers::Told).edits(Edit::Move).inspect(&list::MOVES).spread(Spread::Together).flags(MOVE).keys(spec::MOVE).doc(
        "6.2.0",
        "source destination <LEFT | RIGHT> <LEFT | RIGHT> timeout",
        "Pops an element from a list, pushes it to another list and returns it. Blocks until an element is available otherwise. Deletes the list if the last element was moved.",
    ),
    command("blmpop", -5, Group::List, blmpop).exports(ForFollowers::Told).edits(Edit::PopNamed).inspect(&POPS_SEVERAL)
        .flags(flags([flag::WRITE, flag::BLOCKING, flag::MOVABLE_KEYS]))
        .keys(spec::ACCESS_DELETE_COUNTED_SECOND)
        .complexity("O(N+M)")
        .doc(
            "7.0.0",
            "timeout numkeys key [key ...] <LEFT | RIGHT> [COUNT count]",
            "Pops the first element from one of multiple lists. Blocks until an element is available otherwise. Deletes the list if the last element was popped.",
        ),
    command("blpop", -3, Group::List, blpop).exports(ForFollowers::Told).edits(Edit::Pop(End::Front)).inspect(&POPS_FIRST)
        .flags(POP)
        .keys(spec::ACCESS_DELETE_BUT_LAST)
        .complexity("O(N)")
        .history(&[("6.0.0", "`timeout` is interpreted as a double instead of an integer.")])
        .doc(
            "2.0.0",
            "key [key ...] timeout",
            "Removes and returns the first element in a list. Blocks until an element is available otherwise. Deletes the list if the last element was popped.",
        ),
    command("brpop", -3, Group::List, brpop).exports(ForFollowers::Told).edits(Edit::Pop(End::Back)).inspect(&POPS_LAST)
        .flags(POP)
        .keys(spec::ACCESS_DELETE_BUT_LAST)
        .complexity("O(N)")
        .history(&[("6.0.0", "`timeout` is interpreted as a double instead of an integer.")])
        .doc(
            "2.0.0",
            "key [key ...] timeout",
            "Removes and returns the last element in a list. Blocks until an element is available otherwise. Deletes the list if the last element was popped.",
        ),
    command("brpoplpush", 4, Group::List, brpoplpush).exports(ForFollowers::Told).edits(Edit::MoveLast).inspect(&list::MOVES_LAST)
        .spread(Spread::Together)
        .flags(MOVE)
        .keys(spec::MOVE)
        .deprecated("6.2.0", "`BLMOVE` with `RIGHT` and `LEFT`")
        .history(&[("6.0.0", "`timeout` is interpreted as a double instead of an integer.")])
        .doc(
            "2.2.0",
            "source destination timeout",
            "Pops an element from a list, pushes it to another list and returns it. Block until an element is available otherwise. Deletes the list if the last element was popped.",
        ),
];

/// BLPOP key [key ...] timeout
fn blpop(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    pop(cx, args, End::Front)
}

/// BRPOP key [key ...] timeout
fn brpop(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    pop(cx, args, End::Back)
}

fn pop(cx: &mut Cx, args: Args, end: End) -> Result<(), CmdError> {
    let last = args.len() - 1;
    let timeout = blocking::timeout(args, last)?;
    let (limits, delivery) = (list_limits(cx.state), reply::Delivery::of(cx));
    let keys = args.first(last).from(1);
    for key in keys {
        if is_promised(cx, args, key) {
            continue;
        }
        let Some(list) = blocking::one_of_several::<List>(cx.keys, cx.client.request.waiting, key)? else {
            continue;
        };
        cx.out.array(2);
        cx.out.bulk(key);
        let empty = pop_one(cx.out, delivery, list, end, limits)?;
        popped_one_of_several(cx, key, end, 1, empty);
        return Ok(());
    }
    blocking::wait(cx, args, keys, timeout, Nothing::Array);
    Ok(())
}

/// BLMOVE source destination <LEFT | RIGHT> <LEFT | RIGHT> timeout
fn blmove(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let (from, to) = (list::end(&args[3])?, list::end(&args[4])?);
    let timeout = blocking::timeout(args, 5)?;
    move_or_wait(cx, args, from, to, timeout)
}

/// BRPOPLPUSH source destination timeout
fn brpoplpush(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let timeout = blocking::timeout(args, 3)?;
    move_or_wait(cx, args, End::Back, End::Front, timeout)
}

fn move_or_wait(cx: &mut Cx, args: Args, from: End, to: End, timeout: Timeout) -> Result<(), CmdError> {
    let (source, destination) = (&args[1], &args[2]);
    let moved = if is_promised(cx, args, source) {
        Ok(false)
    } else {
        list::move_element(cx, source, destination, from, to)
    };
    match is_over(cx, source, moved)? {
        true => {}
        // If blocking is not allowed, Redis replies with a null, but after a timeout with a null array.
        false if cx.client.request.waiting == Waiting::Denied => cx.out.null(),
        false => blocking::wait(cx, args, [source], timeout, Nothing::Array),
    }
    Ok(())
}

/// Whether a blocking request that has `moved` elements from `source`, or has not, has its reply.
pub(super) fn is_over(cx: &mut Cx, source: &[u8], moved: Result<bool, CmdError>) -> Result<bool, CmdError> {
    match moved {
        // After waiting, the request fails if only the destination is not a list, and else waits on.
        Err(wrong) if wrong == error::WRONG_TYPE && cx.client.request.waiting.has_waited() => {
            let fails = matches!(cx.keys.update_as::<List>(source), Ok(Some(_)));
            if fails {
                cx.out.error(wrong.text());
            }
            Ok(fails)
        }
        other => other,
    }
}

/// BLMPOP timeout numkeys key [key ...] <LEFT | RIGHT> [COUNT count]
fn blmpop(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let several = Several::parse(args, 2)?;
    let timeout = blocking::timeout(args, 1)?;
    for (at, key) in several.keys.iter().enumerate() {
        if !is_promised(cx, args, key)
            && (Several { keys: several.keys.from(at).first(1), ..several }).pop(cx)?
        {
            return Ok(());
        }
    }
    blocking::wait(cx, args, several.keys, timeout, Nothing::Array);
    Ok(())
}
