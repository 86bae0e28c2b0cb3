//! Merges the answers of several nodes into one reply. Pure.

use super::UNSERVED;
use super::{multiget, size};
use crate::command::Merge;
use crate::command::engine::forward::{Form, Forwarded};
use crate::memory;
use redis_protocol::resp2::decode::decode as decode_reply;
use redis_protocol::resp2::types::{OwnedFrame, Resp2Frame};
use shoal_protocol::resp::{Output, Proto};

/// While answers up to this size are merged, their elements count against `maxmemory`.
const MAX_COUNTED_BYTES: usize = 64 << 10;

/// The first answer that is an error, which is then the reply.
pub(super) fn take_error(answers: &mut Vec<Vec<u8>>) -> Option<Vec<u8>> {
    let at = answers.iter().position(|answer| answer.first() == Some(&b'-'))?;
    Some(answers.swap_remove(at))
}

/// Merges the answers to all parts. Empty answers are ignored.
pub(super) fn merge(request: &Forwarded, proto: Proto, answers: Vec<Vec<u8>>) -> Vec<u8> {
    let bytes = answers.iter().map(Vec::len).sum();
    if answers.len() > 1 && !memory::may_copy(bytes) {
        return size::too_large(request);
    }
    // For the elements that are decoded, which are mostly too small to be set aside one by one.
    let elements = memory::Aside::default();
    elements.set(if bytes > MAX_COUNTED_BYTES { 2 * bytes } else { 0 });
    memory::aside(|| combine(request, proto, answers))
}

fn combine(request: &Forwarded, proto: Proto, mut answers: Vec<Vec<u8>>) -> Vec<u8> {
    let merge_frames: Option<fn(&mut Output, &Forwarded, &[OwnedFrame])> = match request.merge {
        Merge::Only | Merge::Scan(_) | Merge::MoreItems => return answers.pop().unwrap_or_default(),
        Merge::Items => return multiget::merge(&request.parts, &answers),
        Merge::Success | Merge::Same => None,
        Merge::Sum => Some(|out, _, frames| out.int(frames.iter().filter_map(as_int).sum())),
        Merge::Random => Some(random),
        Merge::Concat => Some(concat),
        Merge::Union => Some(union),
        Merge::Greatest => Some(|out, _, frames| by_place(out, frames, |numbers| numbers.max().unwrap_or(0))),
        Merge::Counts => Some(|out, _, frames| by_place(out, frames, |numbers| numbers.sum())),
        Merge::Places => Some(places),
    };
    // Nodes that are gone give empty answers, and so do memcached requests without a reply.
    answers.retain(|answer| !answer.is_empty());
    if answers.is_empty() {
        let wants_one = request.parts.first().is_none_or(|part| part.form != Form::Memcached);
        return if wants_one { [UNSERVED, b"\r\n"].concat() } else { Vec::new() };
    }
    if request.merge == Merge::Success {
        return success(answers);
    }
    if let Some(error) = take_error(&mut answers) {
        return error;
    }
    let Some(merge_frames) = merge_frames else { return answers.pop().unwrap_or_default() };
    let frames: Vec<OwnedFrame> =
        answers.iter().filter_map(|answer| Some(decode_reply(answer).ok()??.0)).collect();
    let mut out = Output::new(proto);
    merge_frames(&mut out, request, &frames);
    out.take_bytes()
}

fn random(out: &mut Output, _: &Forwarded, frames: &[OwnedFrame]) {
    let some: Vec<&[u8]> = frames.iter().filter_map(OwnedFrame::as_bytes).collect();
    match fastrand::choice(some) {
        Some(bytes) => out.bulk(bytes),
        None => out.null(),
    }
}

fn concat(out: &mut Output, _: &Forwarded, frames: &[OwnedFrame]) {
    let all: Vec<&OwnedFrame> = frames.iter().flat_map(elements).collect();
    out.array(all.len());
    all.into_iter().for_each(|element| bulk(out, Some(element)));
}

fn union(out: &mut Output, _: &Forwarded, frames: &[OwnedFrame]) {
    let mut all: Vec<&[u8]> = frames.iter().flat_map(elements).filter_map(OwnedFrame::as_bytes).collect();
    all.sort_unstable();
    all.dedup();
    out.array(all.len());
    all.into_iter().for_each(|element| out.bulk(element));
}

/// Combines the numbers at the same place of all arrays. Anything else is the same in all of them.
fn by_place(out: &mut Output, frames: &[OwnedFrame], combine: fn(&mut dyn Iterator<Item = i64>) -> i64) {
    let first = frames.first().map_or(&[][..], elements);
    out.array(first.len());
    for (at, element) in first.iter().enumerate() {
        match element {
            OwnedFrame::Integer(_) => {
                out.int(combine(&mut frames.iter().filter_map(|frame| as_int(elements(frame).get(at)?))));
            }
            _ => bulk(out, Some(element)),
        }
    }
}

fn places(out: &mut Output, request: &Forwarded, frames: &[OwnedFrame]) {
    let count = request.parts.iter().map(|part| part.places.len()).sum();
    let mut places: Vec<Option<&OwnedFrame>> = vec![None; count];
    for (part, frame) in request.parts.iter().zip(frames) {
        for (place, element) in part.places.iter().zip(elements(frame)) {
            places[*place] = Some(element);
        }
    }
    out.array(count);
    places.into_iter().for_each(|element| bulk(out, element));
}

/// The first answer that is no error; else the first error other than NOTBUSY and NOSCRIPT.
fn success(mut answers: Vec<Vec<u8>>) -> Vec<u8> {
    let is_error = |answer: &Vec<u8>| answer.first() == Some(&b'-');
    let says_little = |answer: &Vec<u8>| answer.starts_with(b"-NOTBUSY") || answer.starts_with(b"-NOSCRIPT");
    let best = answers.iter().position(|answer| !is_error(answer));
    let best = best.or_else(|| answers.iter().position(|answer| !says_little(answer)));
    answers.swap_remove(best.unwrap_or(0))
}

/// The cursor and the keys in an answer to SCAN.
pub(super) fn scanned(answer: &[u8]) -> Option<(String, Vec<OwnedFrame>)> {
    match decode_reply(answer).ok()??.0 {
        OwnedFrame::Array(mut both) if both.len() == 2 => {
            let OwnedFrame::Array(keys) = both.pop()? else { return None };
            let cursor = String::from_utf8(both.pop()?.as_bytes()?.to_vec()).ok()?;
            Some((cursor, keys))
        }
        _ => None,
    }
}

fn as_int(frame: &OwnedFrame) -> Option<i64> {
    match frame {
        OwnedFrame::Integer(n) => Some(*n),
        _ => None,
    }
}

fn elements(frame: &OwnedFrame) -> &[OwnedFrame] {
    match frame {
        OwnedFrame::Array(elements) => elements,
        _ => &[],
    }
}

pub(super) fn bulk(out: &mut Output, frame: Option<&OwnedFrame>) {
    match frame.and_then(OwnedFrame::as_bytes) {
        Some(bytes) => out.bulk(bytes),
        None => out.null(),
    }
}
