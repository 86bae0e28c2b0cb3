//! Makes one reply of the answers to the parts of a forwarded request, in either protocol. Pure.

use super::{UNSERVED, multiget, size};
use crate::engine::place::forwarded::Forwarded;
use crate::engine::place::merge;
use crate::engine::table::command::Merge;
use crate::memory;
use shoal_protocol::resp::Proto;
use smallvec::SmallVec;

/// Merges the answers to all parts. Empty answers are ignored.
pub(super) fn merge(request: &Forwarded, proto: Proto, mut answers: Vec<Vec<u8>>) -> Vec<u8> {
    match request.merge {
        Merge::Only | Merge::Scan(_) | Merge::MoreItems => return answers.pop().unwrap_or_default(),
        Merge::Items if answers.len() > 1 && !memory::may_copy(answers.iter().map(Vec::len).sum()) => {
            return size::too_large(request);
        }
        Merge::Items => return memory::aside(|| multiget::merge(&request.parts, &answers)),
        _ => {}
    }
    if is_unserved(request, &answers) {
        return [UNSERVED, b"\r\n"].concat();
    }
    if request.begins_watch() {
        return merge::take_error(&mut answers).unwrap_or_else(|| answers.concat());
    }
    answers.retain(|answer| !answer.is_empty());
    if answers.is_empty() {
        return Vec::new();
    }
    let places: SmallVec<&[usize], 8> = request.parts.iter().map(|part| &*part.places).collect();
    merge::merge(request.merge, &places, proto, answers)
}

/// Whether `request` needs some node's answer, and has none. Nodes that are gone give empty `answers`, and so do memcached
/// requests without a reply.
pub(super) fn is_unserved(request: &Forwarded, answers: &[Vec<u8>]) -> bool {
    !matches!(request.merge, Merge::Only | Merge::Scan(_))
        && !request.is_memcached()
        && answers.iter().all(Vec::is_empty)
}
