//! Keeps the answers of other nodes within the memory that a request may take. Each node limits its own answer, but
//! many answers add up.

use crate::engine::client::{Client, Ending};
use crate::engine::error::REPLY_TOO_LARGE;
use crate::engine::place::forwarded::{Form, Forwarded};
use crate::engine::table::command::Merge;
use crate::memory;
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

/// Returns `answer` and adds it to the bytes `held` for the batch, or an error if these would be too many.
#[inline]
pub(super) fn keep(
    worker: &Worker,
    client: &mut Client,
    request: &Forwarded,
    answer: Bytes,
    held: &mut usize,
) -> Bytes {
    // A read can be asked for again, but what a pop has taken is only here.
    let writes = || request.parts.iter().any(|part| !part.is_repeatable);
    let fits = |bytes| memory::may_copy(bytes) || (writes() && memory::has_room(bytes));
    if answer.len() <= MAX_SHORT_BYTES || fits(*held + answer.len()) {
        *held += answer.len();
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
