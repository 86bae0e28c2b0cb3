//! Questions that the engine asks about a request without running it. Only its command can parse the arguments, so the few
//! commands concerned name functions in their rows.

use super::client::Client;
use crate::state::State;
use crate::store::entry::Entry;
use crate::store::partial::Part;
use crate::store::types::stream::Stream;
use crate::store::types::zset::ZSet;
use shoal_protocol::resp::Args;
use std::ops::Range;

/// The functions of one command. For all others, the engine assumes the most expensive case.
#[derive(Clone, Copy)]
pub(crate) struct Inspect {
    /// Whether a stream, stored at a key, may have entries for a waiting request.
    pub(crate) has_news: fn(&Stream, &[u8], Args) -> bool,
    /// Whether the entry of a key, at this Unix time in ms, may let any other waiting request succeed.
    pub(crate) is_ready: fn(Option<&Entry>, i64) -> bool,
    /// The only group whose state a request changes, by reading on.
    pub(crate) group_read: fn(Args<'_>) -> Option<&[u8]>,
    /// The ranks of the members that a request removes from a sorted set.
    pub(crate) ranks_removed: fn(Args, &ZSet) -> Option<Range<usize>>,
    /// The part that a request uses of the key at an argument position, unless it needs whole values. Only that travels
    /// between nodes, so the command must describe its changes with [`Keys::replay_as`](super::keys::Keys::replay_as).
    pub(crate) part_used: Option<fn(Args, usize) -> Part>,
    /// Whether a request takes from the first of its keys that has elements, and ignores those after it.
    pub(crate) takes_from_first: bool,
    /// Which nodes run a request, if that depends on the subcommand.
    pub(crate) reach: for<'a> fn(&State, &Client, Args<'a>) -> Reach<'a>,
}

impl Inspect {
    /// The answers for a command that knows no better.
    pub(crate) const NONE: Inspect = Inspect {
        has_news: |_, _, _| true,
        is_ready: |entry, _| entry.is_some(),
        group_read: |_| None,
        ranks_removed: |_, _| None,
        part_used: None,
        takes_from_first: false,
        reach: |_, _, _| Reach::Node,
    };

    /// The answers for a command that uses these parts of its keys.
    pub(crate) const fn using(part_used: fn(Args, usize) -> Part) -> Inspect {
        Inspect { part_used: Some(part_used), ..Inspect::NONE }
    }

    /// The answers for a command that takes this part from the first of its keys that has elements.
    pub(crate) const fn popping(part_used: fn(Args, usize) -> Part) -> Inspect {
        Inspect { takes_from_first: true, ..Inspect::using(part_used) }
    }
}

/// Which nodes run a subcommand.
pub enum Reach<'a> {
    /// The client's node.
    Node,
    /// The node that serves this key.
    Key(&'a [u8]),
    /// All nodes, each for the keys that it serves.
    Partitions,
    /// All nodes, as it is about all keys.
    Nodes,
}
