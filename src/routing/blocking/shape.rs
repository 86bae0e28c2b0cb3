//! Cuts a blocking request into one for each key that it waits for, and joins the replies.

use crate::command::{list, stream};
use crate::engine::run::blocking;
use crate::engine::table::command::{Command, Group};
use crate::engine::table::spec::{self, Find};
use crate::state::State;
use crate::state::transaction::Awaited;
use shoal_protocol::resp::{Args, OwnedArgs};

/// How a request runs if its keys lie in several partitions.
#[derive(Clone, Copy)]
pub(super) enum Shape {
    /// On the first key that has an element.
    Pop,
    /// On each of its streams.
    Read,
    /// As a distributed transaction, once its source has an element.
    Move,
    /// As a distributed transaction, as its streams share a budget.
    Budgeted,
    /// As a distributed transaction. Invalid requests go this way too, so that the command itself reports the error.
    Whole,
}

/// The shape of a request, and the keys that it waits for; `None` if there is no memory for these.
pub(super) fn of(command: &Command, args: Args) -> Option<(Shape, Vec<Awaited>)> {
    let (shape, keys) = if command.group == Group::Stream {
        let shape =
            if stream::read::has_budget(args, command.may_change()) { Shape::Budgeted } else { Shape::Read };
        (shape, collect(stream::read::by_stream(args, command.may_change()))?)
    } else if command.inspect.takes_from_first {
        (Shape::Pop, by_queue(command, args)?)
    } else {
        let is_move = command.group == Group::List && is_valid_move(args);
        let shape = if is_move { Shape::Move } else { Shape::Whole };
        (shape, collect(args.get(1).map(|key| (key, OwnedArgs::from(args))))?)
    };
    Some((if keys.is_empty() { Shape::Whole } else { shape }, keys))
}

/// Collects the requests for single keys; `None` if memory is short. Each repeats the options, so together they may be far
/// larger than the original.
fn collect<'a>(cuts: impl IntoIterator<Item = (&'a [u8], OwnedArgs)>) -> Option<Vec<Awaited>> {
    let mut keys = Vec::new();
    let mut bytes = 0;
    for (key, request) in cuts {
        bytes += request.memory() + key.len() + size_of::<Awaited>();
        if !crate::memory::may_copy(bytes) {
            return None;
        }
        keys.push(Awaited { nth: keys.len(), key: key.into(), request });
    }
    Some(keys)
}

/// Splits a pop from several keys into one pop per key. The list is empty if the request is invalid.
fn by_queue(command: &Command, args: Args) -> Option<Vec<Awaited>> {
    let spec = &command.keys[0];
    let mut places = Vec::new();
    let is_valid = spec.visit(args, &mut |at| places.push(at));
    if !is_valid {
        return Some(Vec::new());
    }
    let (Some(first), Some(last)) = (places.first(), places.last()) else {
        return Some(Vec::new());
    };
    // A command such as BLMPOP has the number of keys before them, which becomes 1.
    let count = matches!(spec.find, Find::Count { .. }).then_some(&b"1"[..]);
    let head = args.first(first - usize::from(count.is_some()));
    let tail = args.from(last + 1);
    let keys = args.first(last + 1).from(*first).iter();
    collect(keys.map(|key| (key, head.iter().chain(count).chain([key]).chain(tail).collect::<OwnedArgs>())))
}

fn is_valid_move(args: Args) -> bool {
    // The timeout follows the keys, and the ends if the command has any.
    let timeout_at = (args.len() - 1).min(5);
    blocking::timeout(args, timeout_at).is_ok()
        && (3..timeout_at).all(|at| list::end(&args[at]).is_ok())
        && list::moving::has_valid_options(args)
}

/// Whether the keys of a request lie in several partitions.
pub(super) fn is_split(state: &State, db: usize, command: &Command, args: Args) -> bool {
    let mut first = None;
    let mut is_split = false;
    spec::visit(command, args, &mut |at, _| {
        let partition = state.keyspace.partition_of(db, &args[at]);
        is_split |= *first.get_or_insert(partition) != partition;
    });
    is_split
}

/// Joins the `replies` for single streams into one; `None` if there are no replies.
pub(super) fn join(command: &Command, mut replies: Vec<Vec<u8>>) -> Option<Vec<u8>> {
    // A reply with entries is an array or a map of length 1. Keep its contents and its type byte.
    let found = Vec::from_iter(
        replies.iter().filter_map(|reply| Some((reply.get(1..)?.strip_prefix(b"1\r\n")?, reply[0]))),
    );
    let error = replies.iter().position(|reply| reply.starts_with(b"-"));
    match found.first() {
        // What a group has delivered must reach its consumer, whose next request gets the error.
        Some((_, kind)) if error.is_none() || command.may_change() => {
            let mut reply = format!("{}{}\r\n", char::from(*kind), found.len()).into_bytes();
            found.iter().for_each(|(stream, _)| reply.extend_from_slice(stream));
            Some(reply)
        }
        _ if replies.is_empty() => None,
        _ => Some(replies.swap_remove(error.unwrap_or(0))),
    }
}
