//! Keeps the answers of other nodes within the memory that a request may take. Each node limits its own answer, but
//! many answers add up.

use crate::cluster::link::{CallError, Veto};
use crate::engine::client::{Client, Ending};
use crate::engine::error::REPLY_TOO_LARGE;
use crate::engine::place::forwarded::{Form, Forwarded, Part, Target};
use crate::engine::table::command::Merge;
use crate::memory;
use crate::transport::data::NO_ROOM;
use crate::worker::Worker;
use crate::worker::codec::MEMCACHED_ERROR;
use bytes::Bytes;

/// Answers up to this length are always kept: they may tell the outcome of a change.
const MAX_SHORT_BYTES: usize = 4096;

/// The reply in place of one that is too large.
pub(super) fn too_large(request: &Forwarded) -> Vec<u8> {
    let start = if is_memcached(request) { MEMCACHED_ERROR } else { b"-" };
    [start, REPLY_TOO_LARGE.text(), b"\r\n"].concat()
}

fn is_memcached(request: &Forwarded) -> bool {
    request.parts.first().is_some_and(|part| part.form == Form::Memcached)
}

/// The check that drops the answer to a read if this node has no memory for it. While one node is slow, the answers of the
/// others pile up for all clients, although each is within its request's limit.
#[inline]
pub(super) fn veto(part: &Part) -> Option<Veto> {
    // A question to a node, as for a script's source, is not a client's read.
    let is_read = part.is_repeatable && !matches!(part.target, Target::Node(_));
    // Only half of the room counts, as the answer is copied once more.
    is_read.then_some(|bytes| refuse_beyond(bytes, || memory::room_before(bytes) / 2))
}

/// [`veto`] for a part whose answer will wait for those of others. The answer to a write may have the only copy of a popped
/// element, so it is dropped only if the node would otherwise run out of memory.
#[inline]
pub(super) fn veto_in_batch(part: &Part) -> Option<Veto> {
    if part.is_repeatable { veto(part) } else { Some(|bytes| refuse_beyond(bytes, memory::room_for_replay)) }
}

fn refuse_beyond(bytes: usize, room: impl FnOnce() -> usize) -> Option<CallError> {
    // A node that is full of keys, and not of waiting answers, goes on answering.
    let adds_to_pile = bytes > MAX_SHORT_BYTES && memory::bytes_aside() > memory::ALWAYS_ALLOWED;
    (adds_to_pile && bytes > room()).then(|| CallError::Refused(NO_ROOM.into()))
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
    // A write gets more room: a read can be repeated, but a popped element exists only in this answer.
    let is_distributed = request.parts.is_empty();
    let may_write = || is_distributed || request.parts.iter().any(|part| !part.is_repeatable);
    let fits = |bytes| memory::may_copy(bytes) || (may_write() && memory::has_room(bytes));
    if answer.len() <= MAX_SHORT_BYTES || fits(*held + answer.len()) {
        *held += answer.len();
        if answer.len() > MAX_SHORT_BYTES {
            client.request.relayed_bytes += answer.len();
        }
        return answer;
    }
    // An error has no place among the items of one reply, or in the binary protocol.
    if is_memcached(request) && request.merge != Merge::Items {
        client.ending = Ending::Now;
    }
    let error = too_large(request);
    super::count_error(worker, request, &error);
    error.into()
}
