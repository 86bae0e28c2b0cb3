//! Keeps the answers of other nodes within the memory budget (`memory/permit.rs`).
//!
//! The size of an answer shows only when it arrives, and a link cannot wait. So an answer beyond the budget is dropped as if it were
//! lost. Its request waits for memory and is retried: a read runs again, and a write gets its answer from its record.

use super::{Asked, PendingRequest};
use crate::cluster::link::{CallError, LinkError, Veto};
use crate::engine::client::{Client, Ending};
use crate::engine::error::REPLY_TOO_LARGE;
use crate::engine::place::forwarded::{Forwarded, Part, Target};
use crate::engine::place::pops;
use crate::engine::table::parts::{part_changes, part_only_reads};
use crate::engine::table::{self, command::Merge};
use crate::memory::{self, Copies, For, Line};
use crate::state::State;
use crate::state::caches::bit;
use crate::transport::data::NO_ROOM;
use crate::worker::Worker;
use crate::worker::codec::MEMCACHED_ERROR;
use bytes::Bytes;
use shoal_protocol::resp::OwnedArgs;
use std::sync::Arc;
use std::time::Instant;

/// Answers up to this length are always kept: they may tell the outcome of a change.
const MAX_SHORT_BYTES: usize = 4096;

/// The reply in place of one that is too large.
pub(super) fn too_large(request: &Forwarded) -> Vec<u8> {
    let start = if request.is_memcached() { MEMCACHED_ERROR } else { b"-" };
    [start, REPLY_TOO_LARGE.text(), b"\r\n"].concat()
}

/// Whether the reads among `requests` that are sent together could be repeated. They cannot if a change follows in a
/// cache without replicas: such a cache neither records reads nor delays later changes, so a repeated read might see
/// it.
#[inline]
pub(super) fn may_repeat(state: &State, requests: &[Forwarded]) -> bool {
    let unreplicated = state.caches.unreplicated();
    unreplicated == 0
        || requests.iter().all(|request| unreplicated & bit(request.caller.db) == 0)
        || !requests.iter().skip(1).flat_map(|request| &request.parts).any(part_changes)
}

/// Discards the answers to the `later` reads, so that they run again. An earlier read has been repeated, and they must
/// not show an older state than it does.
#[cold]
pub(super) fn repeat_later_reads(state: &State, later: &[Forwarded], asked: &mut [Option<Asked>]) {
    if !may_repeat(state, later) {
        return;
    }
    let parts = later.iter().flat_map(|request| request.parts.iter().map(move |part| (request, part)));
    for ((request, part), asked) in parts.zip(asked) {
        let Some(asked) = asked else { continue };
        let is_read = part_only_reads(part) && matches!(part.target, Target::Partition(_));
        if is_read && !asked.run.attempt.is_followed && !request.begins_watch() {
            asked.reply = asked.reply.failed(CallError::Unknown(Arc::new(LinkError::Lost)));
        }
    }
}

/// How a part is sent.
#[derive(Clone, Copy)]
pub(super) enum Sent {
    /// For the first time, as the only part of its batch.
    Alone,
    /// For the first time, with others that [may be repeated](may_repeat).
    InBatch,
    /// Again, with others that may be repeated. Their pipeline has waited for memory already.
    Resent,
    /// With others, which cannot wait for memory: they belong to one request, or would lose their order.
    InFixedBatch,
    /// Again and by itself.
    Retried,
}

/// What it takes to get a dropped answer back.
enum Remedy {
    /// It is a read of one partition, which runs again.
    Repeat,
    /// It is a write, and its record has the answer. No record has the whole answer of several partitions.
    Recall,
    /// It is another read. Its client gets an error, and can ask again.
    Refuse,
    /// It is another write, whose answer may have the only copy of a popped element.
    Impossible,
}

/// The check on the length of the answer to `part`.
#[inline]
pub(super) fn veto(part: &Part, sent: Sent) -> Option<Veto> {
    let remedy = match part.target {
        Target::Partition(_) if part.is_repeatable => Remedy::Repeat,
        Target::Partition(_) if part.is_recorded && part.places.len() <= 1 => Remedy::Recall,
        _ if !part.is_repeatable => Remedy::Impossible,
        // A question to a node, as for a script's source, is not a client's read.
        Target::Node(_) => return None,
        _ => Remedy::Refuse,
    };
    Some(match (remedy, sent) {
        // A lone answer does not wait in a link, so only the permits matter.
        (Remedy::Repeat, Sent::Alone) => {
            |bytes| drop_large_if(bytes, memory::is_used_up).or_else(|| refuse_read(bytes))
        }
        (Remedy::Repeat, Sent::InBatch) => |bytes| put_off(bytes).or_else(|| refuse_read(bytes)),
        (Remedy::Repeat, Sent::Resent) => |bytes| {
            let lacks_room = bytes > MAX_SHORT_BYTES && memory::is_crowded() || refuse_read(bytes).is_some();
            lacks_room.then(|| dropped(bytes))
        },
        // Its pipeline has had its turn, and sends its replies before they pile up. So the reserve has room for a small one.
        (Remedy::Repeat, Sent::Retried) => {
            |bytes| refuse_read(bytes).filter(|_| bytes > memory::SMALL_REPLY_BYTES)
        }
        (Remedy::Repeat | Remedy::Refuse, _) => refuse_read,
        // The answer takes as much memory in its record as here, so it is dropped only as a last resort.
        (Remedy::Recall, Sent::Alone) => |bytes| drop_large_if(bytes, memory::is_overdrawn),
        (Remedy::Recall, Sent::InBatch) => put_off,
        (Remedy::Recall, Sent::Resent | Sent::InFixedBatch) => {
            |bytes| refuse_write(bytes).map(|_| dropped(bytes))
        }
        // The answer cannot be got back, so it may use most of the memory reserve.
        (Remedy::Impossible, Sent::InBatch | Sent::Resent | Sent::InFixedBatch) => refuse_write,
        (Remedy::Recall, Sent::Retried) | (Remedy::Impossible, Sent::Alone | Sent::Retried) => return None,
    })
}

fn drop_large_if(bytes: usize, lacks_memory: fn() -> bool) -> Option<CallError> {
    (bytes > memory::SMALL_REPLY_BYTES && lacks_memory()).then(|| dropped(bytes))
}

/// Whether an answer of so many `bytes` is dropped for now, unless its request has been admitted.
pub(super) fn must_wait(bytes: usize) -> bool {
    bytes > MAX_SHORT_BYTES && memory::is_beyond_budget(bytes)
}

fn put_off(bytes: usize) -> Option<CallError> {
    must_wait(bytes).then(|| dropped(bytes))
}

fn dropped(bytes: usize) -> CallError {
    CallError::Unknown(Arc::new(LinkError::Dropped(bytes)))
}

/// The length of the answer, if this `error` stands for one that has to wait.
pub(super) fn dropped_bytes(error: &CallError) -> Option<usize> {
    let CallError::Unknown(why) = error else { return None };
    if let LinkError::Dropped(bytes) = **why { Some(bytes) } else { None }
}

impl PendingRequest<'_> {
    /// Waits until there is memory for an answer of `bytes`, and for the rest of its batch. If each part waited by itself, half-answered
    /// batches would fill the memory.
    pub(super) async fn await_memory(&mut self, bytes: usize) {
        let (request, shared) = (&mut self.client.request, &self.client.shared);
        // A request that holds too little memory gives it up, and queues for the whole amount like any other.
        if request.reply_permit.bytes() < bytes {
            request.reply_permit.set(0);
        }
        let count = self.request.parts.len().max(1) * (1 + request.later_requests as usize);
        let bytes = memory::guess_replies(bytes, count);
        let began = Instant::now();
        let is_over = |precedence: &mut _| {
            shared.has_given_up() || request.reply_permit.expect_in_turn(bytes, precedence)
        };
        self.worker.await_memory(Line::Hold, is_over).await;
        self.until += began.elapsed();
    }
}

fn refuse_read(bytes: usize) -> Option<CallError> {
    refuse_unless(bytes, || memory::fits(For::Work, Copies::Reply.of(bytes)))
}

fn refuse_write(bytes: usize) -> Option<CallError> {
    refuse_unless(bytes, || memory::fits(For::Replay, bytes))
}

fn refuse_unless(bytes: usize, fits: impl FnOnce() -> bool) -> Option<CallError> {
    // Refuse only if waiting answers take much memory. A node that is merely full of keys goes on answering.
    let adds_to_pile = bytes > MAX_SHORT_BYTES && memory::bytes_aside() > memory::ALWAYS_ALLOWED;
    (adds_to_pile && !fits()).then(|| CallError::Refused(NO_ROOM.into()))
}

/// Returns `answer` and adds it to the bytes `held` for the batch, or an error if these would be too many.
#[inline]
pub(super) fn keep(
    worker: &Worker,
    client: &mut Client,
    request: &Forwarded,
    answer: Bytes,
    held: &mut usize,
) -> Bytes {
    // A pipeline is not one request: its answers may take the whole budget.
    let is_within_budget = || memory::may_copy(answer.len()) && !memory::is_taken_by_others(0);
    let fits = || memory::may_copy(*held + answer.len()) || is_within_budget();
    if answer.len() <= MAX_SHORT_BYTES || fits() || must_pass_on(request, *held) {
        *held += answer.len();
        if answer.len() > MAX_SHORT_BYTES {
            client.request.relayed_bytes += answer.len();
        }
        return answer;
    }
    // An error has no place among the items of one reply, or in the binary protocol.
    if request.is_memcached() && request.merge != Merge::Items {
        client.ending = Ending::Now;
    }
    let error = too_large(request);
    super::count_error(worker, request, &error);
    error.into()
}

/// Whether the answer to `request` is kept although memory is scarce, beside the bytes that its batch has `held` so far.
#[cold]
fn must_pass_on(request: &Forwarded, held: usize) -> bool {
    let mut commands = request.parts.iter().flat_map(|part| &part.requests);
    let is_pop = |args: &OwnedArgs| table::find(args.as_args()).is_ok_and(|row| pops(row.command));
    // A read can be repeated, but a write may have removed what it returns. Sending its answer frees the memory as well as
    // dropping it would, unless the batch cannot send, and would pile up answers until the process ends.
    let may_write = request.parts.is_empty() || request.parts.iter().any(|part| !part.is_repeatable);
    let piles_up = memory::fills_window(held) && memory::is_critical();
    // The node of a pop has checked that its answer fits beside the earlier ones.
    may_write && (!piles_up || commands.any(is_pop))
}
