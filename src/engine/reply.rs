//! Replies shared by commands on several types.

use super::error::{self, CmdError};
use super::table::command::{Command, Cx, Group, flag};
use super::table::spec::{self, Usage};
use crate::cluster::metadata::NodeId;
use crate::memory::{self, Copies, For};
use crate::state::State;
use crate::state::clients::limits;
use crate::state::keyspace::partition::Partition;
use crate::store::entry::ValueRef;
use crate::store::hasher::hash;
use crate::store::types::listpack::Element;
use shoal_protocol::resp::{Args, Output};

/// Writes an element of a collection as a bulk string.
#[inline]
pub fn element(out: &mut Output, element: Element<'_>) {
    match element {
        Element::Str(text) => out.bulk(text),
        Element::Int(number) => out.bulk_int(number),
    }
}

/// About the bytes that [`element`] writes.
pub(crate) fn bytes_of(element: Element<'_>) -> usize {
    const FRAME_BYTES: usize = 12;
    FRAME_BYTES + element.as_bytes(&mut itoa::Buffer::new()).len()
}

/// Visits the keys of a request whose values may be part of its reply.
pub(crate) fn visit_returned_keys(command: &Command, args: Args, mut visit: impl FnMut(&[u8])) {
    spec::visit(command, args, &mut |at, usage| {
        if let Some(key) = args.get(at)
            && usage.contains(&Usage::Access)
        {
            visit(key);
        }
    });
}

/// About the most bytes that a request returns of such a `key`.
pub(crate) fn estimate(command: &Command, args: Args, partition: &Partition, db: usize, key: &[u8]) -> usize {
    let Some(entry) = partition.dbs.get(db).and_then(|table| table.find(hash(key), key)) else { return 0 };
    let ValueRef::Object(object) = entry.value() else { return entry.plain_weight() };
    let elements = most_elements(command, args).filter(|most| *most < object.len());
    elements.map_or(entry.weight(), |most| entry.weight() / object.len() * most)
}

/// How many elements of a collection a request returns at most, if its arguments tell.
fn most_elements(command: &Command, args: Args) -> Option<usize> {
    let number = |at| args.get(at).and_then(crate::text::number::parse_i64);
    if command.flags.has(flag::FAST) {
        // An element for each argument, or as many as a pop asks for.
        let count = number(2).filter(|_| super::place::pops(command));
        return Some(count.map_or(0, |count| count.unsigned_abs() as usize).max(args.len() - 1));
    }
    match (command.group, number(2), number(3)) {
        (Group::List, Some(first), Some(last)) if (first < 0) == (last < 0) => {
            Some((first.abs_diff(last) as usize).saturating_add(1))
        }
        _ => None,
    }
}

/// Whether [`estimate`] is likely to be close. It is far too high for a page of a ranking, or a bit of a bitmap.
pub(crate) fn is_foreseeable(command: &Command, args: Args) -> bool {
    let is_whole = args.len() == 2 || matches!((args.get(2), args.get(3)), (Some(b"0"), Some(b"-1")));
    match command.group {
        Group::Bitmap | Group::Bloom => false,
        // SET and the like return the old value only if they are asked to.
        Group::String if command.flags.has(flag::DENYOOM) && !command.flags.has(flag::FAST) => {
            args.from(2).iter().any(|arg| arg.eq_ignore_ascii_case(b"get"))
        }
        Group::String => true,
        _ => is_whole || most_elements(command, args).is_some(),
    }
}

/// Runs the command of `cx`. A reply for which there is no memory becomes an error.
#[inline(always)]
pub(super) fn run_bounded(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    cx.out.bound();
    let result = (cx.command.run)(cx, args);
    if cx.out.unbound() && (memory::may_copy(cx.out.len()) || !is_copied(cx)) {
        result
    } else {
        Err(result.err().filter(CmdError::is_for_cost).unwrap_or(error::REPLY_TOO_LARGE))
    }
}

/// Whether the reply goes to a script or through the cluster. Otherwise large values are sent from where they are stored.
#[inline]
fn is_copied(cx: &Cx) -> bool {
    cx.client.is_peer() || cx.client.request.in_script || cx.keys.is_copy()
}

/// Tells a command that removes what it returns whether its reply will arrive. If not, it must remove nothing.
#[derive(Clone, Copy)]
pub(crate) struct Delivery<'s> {
    state: &'s State,
    /// The client's node; 0 for this one.
    node: NodeId,
    is_copied: bool,
    /// The bytes of this node's earlier answers that the client's node keeps until it has this one.
    ahead: usize,
    /// The bytes of the records for retries that its partition has buffered already. This answer's record would be
    /// added to them.
    recorded: usize,
    /// Whether the command has already run elsewhere, so that nobody wants the reply.
    is_settled: bool,
}

impl<'s> Delivery<'s> {
    #[inline]
    pub(crate) fn of(cx: &Cx<'s, '_>) -> Delivery<'s> {
        Delivery {
            state: cx.state,
            node: cx.client.author.node,
            is_copied: is_copied(cx),
            ahead: cx.client.request.relayed_bytes,
            recorded: if cx.client.author.node == 0 { 0 } else { cx.keys.recorded_bytes() },
            is_settled: cx.keys.grants().is_settled() || cx.keys.is_importing(),
        }
    }

    /// Fails if there will be no memory to add so many `bytes` to `out`.
    pub(crate) fn check_ahead(self, out: &Output, bytes: usize) -> Result<(), CmdError> {
        self.check_behind(out.len(), bytes)
    }

    /// [`Delivery::check_ahead`] for an output that has `written` bytes so far.
    pub(crate) fn check_behind(self, written: usize, bytes: usize) -> Result<(), CmdError> {
        let all = written + bytes;
        // This is stricter than the checks on the reply itself, as callers estimate.
        let is_never_cut = all <= memory::ALWAYS_ALLOWED && !memory::cuts_reply(all, all);
        let is_small = bytes <= memory::SMALL_BYTES && is_never_cut;
        let fits_here = is_small
            || (memory::fits(For::Request(0), Copies::Reply.of(all)) && memory::fits(Copies::Reply, all));
        let arrives = fits_here && self.fits_at_its_node(all);
        if arrives || self.is_settled { Ok(()) } else { Err(error::TAKES_TOO_MUCH) }
    }

    /// Fails if there is no memory for the reply that has been written to `out`.
    #[inline]
    pub(crate) fn check(self, out: &Output) -> Result<(), CmdError> {
        let arrives = !out.is_cut()
            && (!self.is_copied || (memory::may_copy(out.len()) && self.fits_at_its_node(out.len())));
        if arrives || self.is_settled { Ok(()) } else { Err(error::TAKES_TOO_MUCH) }
    }

    /// Whether the client's node could receive and pass on so many `bytes`, as far as it has told.
    fn fits_at_its_node(self, bytes: usize) -> bool {
        if self.node == 0 || bytes < Output::SHARE_MIN {
            return true;
        }
        let cluster = &self.state.cluster;
        // Assume that every other node has answered as many bytes of the pipeline as this one.
        let nodes = if self.ahead > 0 { cluster.local_map().serving_nodes().count() } else { 0 };
        let all = bytes + nodes * self.ahead;
        let fits = all <= memory::ALWAYS_ALLOWED || self.state.fits_at(self.node, Copies::Reply, all);
        // If that node's budget is used up, it drops the answer, and asks for its record later.
        fits && self.state.has_room_for_record(bytes, Copies::Reply.of(self.recorded))
    }
}

/// The size limit of a reply whose number of elements the client chooses freely. Without it, a short request
/// could exhaust the memory.
pub(crate) struct Bound {
    /// Output size at which the connection is closed, if such a limit applies to this output.
    closing: Option<usize>,
}

impl Bound {
    /// Maximum number of bytes without such a limit.
    const MAX_BYTES: usize = 1 << 30;
    /// Maximum number of elements without such a limit.
    const MAX_ELEMENTS: u64 = 1 << 24;

    /// The limit for the current command.
    pub(crate) fn of(cx: &Cx) -> Bound {
        let is_own = !cx.client.is_peer() && !cx.client.request.in_script;
        Bound { closing: limits::hard_limit(cx.state, &cx.client.shared).filter(|_| is_own) }
    }

    /// Number of random elements to draw from `len` for the count of HRANDFIELD and similar commands. A
    /// negative count allows repetitions.
    pub(crate) fn draws(&self, count: i64, len: usize) -> Result<usize, CmdError> {
        match (count.unsigned_abs(), usize::try_from(count)) {
            (_, Ok(count)) => Ok(count.min(len)),
            (count, Err(_)) if count <= Bound::MAX_ELEMENTS || self.closing.is_some() => Ok(count as usize),
            _ => Err(error::VALUE_OUT_OF_RANGE),
        }
    }

    /// Whether the reply may still grow.
    #[inline]
    pub(crate) fn has_room(&self, out: &Output) -> bool {
        !out.is_cut() && out.len() < Bound::MAX_BYTES.min(self.closing.unwrap_or(usize::MAX))
    }

    /// Completes the reply; returns an error if it was cut off. If the connection is closed for exceeding its
    /// limit, no error is needed.
    pub(crate) fn end(&self, out: &Output) -> Result<(), CmdError> {
        if self.has_room(out) || self.closing.is_some_and(|most| out.len() >= most) {
            Ok(())
        } else {
            Err(error::VALUE_OUT_OF_RANGE)
        }
    }
}
