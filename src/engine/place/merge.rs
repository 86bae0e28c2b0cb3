//! Merges the answers of several nodes, which are in RESP2, into one reply. Pure.

use crate::engine::error::REPLY_TOO_LARGE;
use crate::engine::scan;
use crate::engine::table::command::Merge;
use crate::memory;
use crate::state::keyspace::partition::PARTITIONS;
use crate::text::error_code::ErrorCode;
use crate::text::number::parse_i64;
use redis_protocol::resp2::decode::decode as decode_reply;
use redis_protocol::resp2::types::{OwnedFrame, Resp2Frame};
use shoal_protocol::resp::{Args, Output, Proto};
use smallvec::SmallVec;

/// The decoded elements of answers up to this size count against `maxmemory` during a merge. For larger answers they
/// are set aside.
const MAX_COUNTED_BYTES: usize = 64 << 10;
/// Maximum steps of one SCAN: neighbouring partitions may lie on different nodes.
const SCAN_STEPS: usize = 2 * PARTITIONS;

/// The first answer that is an error, which is then the reply.
pub(crate) fn take_error(answers: &mut Vec<Vec<u8>>) -> Option<Vec<u8>> {
    let at = answers.iter().position(|answer| answer.first() == Some(&b'-'))?;
    Some(answers.swap_remove(at))
}

/// Merges `answers`, of which there is at least one. `parts` has the places of each one's keys in the request.
pub(crate) fn merge(how: Merge, parts: &[&[usize]], proto: Proto, answers: Vec<Vec<u8>>) -> Vec<u8> {
    let bytes = answers.iter().map(Vec::len).sum();
    if answers.len() > 1 && !memory::may_copy(bytes) {
        return REPLY_TOO_LARGE.to_reply();
    }
    // Set memory aside for all decoded elements at once, as most are too small to be set aside one by one.
    let elements = memory::Aside::default();
    elements.set(if bytes > MAX_COUNTED_BYTES && how != Merge::Concat { 2 * bytes } else { 0 });
    memory::aside(|| combine(how, parts, proto, answers))
}

fn combine(how: Merge, parts: &[&[usize]], proto: Proto, mut answers: Vec<Vec<u8>>) -> Vec<u8> {
    let merge_frames: Option<MergeFrames> = match how {
        Merge::Only | Merge::Scan(_) | Merge::Items | Merge::MoreItems => {
            return answers.pop().unwrap_or_default();
        }
        Merge::Success => return success(answers),
        Merge::Same | Merge::Places | Merge::Concat => None,
        Merge::Sum => Some(|out, frames| out.int(frames.iter().filter_map(as_int).sum())),
        Merge::Random => Some(random),
        Merge::Union => Some(union),
        Merge::Greatest => Some(|out, frames| by_place(out, frames, |numbers| numbers.max().unwrap_or(0))),
        Merge::Counts => Some(|out, frames| by_place(out, frames, |numbers| numbers.sum())),
        Merge::Figures => Some(figures),
    };
    if let Some(error) = take_error(&mut answers) {
        return error;
    }
    match how {
        Merge::Places => return places(parts, proto, &answers),
        Merge::Concat => return concat(&answers),
        _ => {}
    }
    let Some(merge_frames) = merge_frames else { return answers.pop().unwrap_or_default() };
    let frames: Vec<OwnedFrame> =
        answers.iter().filter_map(|answer| Some(decode_reply(answer).ok()??.0)).collect();
    let mut out = Output::new(proto);
    merge_frames(&mut out, &frames);
    out.take_bytes()
}

/// Writes the reply that the decoded answers make.
type MergeFrames = fn(&mut Output, &[OwnedFrame]);

fn random(out: &mut Output, frames: &[OwnedFrame]) {
    let some: Vec<&[u8]> = frames.iter().filter_map(OwnedFrame::as_bytes).collect();
    match fastrand::choice(some) {
        Some(bytes) => out.bulk(bytes),
        None => out.null(),
    }
}

/// Joins arrays without decoding their elements, which must be the same in RESP2 and RESP3.
fn concat(answers: &[Vec<u8>]) -> Vec<u8> {
    let arrays = answers
        .iter()
        .filter_map(|answer| line(answer).and_then(|(len, start)| Some((len?, &answer[start..]))));
    let head = format!("*{}\r\n", arrays.clone().map(|(len, _)| len).sum::<usize>());
    Vec::from_iter([head.as_bytes()].into_iter().chain(arrays.map(|(_, elements)| elements))).concat()
}

fn union(out: &mut Output, frames: &[OwnedFrame]) {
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

/// Merges maps of statistics by adding up their numbers, except that `memory` is the greatest of its values.
fn figures(out: &mut Output, frames: &[OwnedFrame]) {
    let first = frames.first().map_or(&[][..], elements);
    out.map(first.len() / 2);
    for (at, pair) in first.as_chunks::<2>().0.iter().enumerate() {
        let numbers = frames.iter().filter_map(|frame| as_int(elements(frame).get(2 * at + 1)?));
        bulk(out, pair.first());
        match as_int(&pair[1]) {
            Some(_) if pair[0].as_bytes() == Some(b"memory") => out.int(numbers.max().unwrap_or(0)),
            Some(_) => out.int(numbers.sum()),
            None => bulk(out, pair.last()),
        }
    }
}

/// Puts the elements of the `answers`, which are arrays of strings, at the places of their keys. They are copied as they are.
fn places(parts: &[&[usize]], proto: Proto, answers: &[Vec<u8>]) -> Vec<u8> {
    let null: &[u8] = if proto == Proto::Resp3 { b"_\r\n" } else { b"$-1\r\n" };
    let mut digits = itoa::Buffer::new();
    let mut places: SmallVec<&[u8], 32> =
        std::iter::repeat_n(null, parts.iter().map(|part| part.len()).sum()).collect();
    for (part, answer) in parts.iter().zip(answers) {
        let mut rest = line(answer).map_or(&[][..], |(_, start)| &answer[start..]);
        for place in *part {
            let Some((len, start)) = line(rest) else { break };
            let end = len.map_or(start, |len| len.saturating_add(start + 2));
            let Some((element, after)) = rest.split_at_checked(end) else { break };
            places[*place] = if len.is_some() { element } else { null };
            rest = after;
        }
    }
    let head = [b"*", digits.format(places.len()).as_bytes(), b"\r\n"];
    let mut reply = Vec::with_capacity(head.iter().chain(&places).map(|piece| piece.len()).sum());
    head.iter().chain(&places).for_each(|piece| reply.extend_from_slice(piece));
    reply
}

/// Parses a RESP header line such as `$3` or `*2` at the start of `bytes`. Returns its number, or `None` in its place
/// for a null, and the length of the line.
#[inline]
pub(crate) fn line(bytes: &[u8]) -> Option<(Option<usize>, usize)> {
    let end = bytes.iter().position(|byte| *byte == b'\r')?;
    Some((usize::try_from(parse_i64(bytes.get(1..end)?)?).ok(), bytes.len().min(end + 2)))
}

/// The first answer that is no error; else the first error other than NOTBUSY and NOSCRIPT.
fn success(mut answers: Vec<Vec<u8>>) -> Vec<u8> {
    let is_error = |answer: &Vec<u8>| answer.first() == Some(&b'-');
    let says_little = |answer: &Vec<u8>| {
        matches!(ErrorCode::of_reply(answer), Some(ErrorCode::NotBusy | ErrorCode::NoScript))
    };
    let best = answers.iter().position(|answer| !is_error(answer));
    let best = best.or_else(|| answers.iter().position(|answer| !says_little(answer)));
    answers.swap_remove(best.unwrap_or(0))
}

/// A SCAN that goes on from node to node, until it has found as many keys as it asks for.
#[derive(Default)]
pub(crate) struct Scanned {
    cursor: Vec<u8>,
    keys: Vec<OwnedFrame>,
    steps: usize,
}

impl Scanned {
    /// Adds a node's answer in RESP2; false if that is an error.
    pub(crate) fn add(&mut self, answer: &[u8]) -> bool {
        let Ok(Some((OwnedFrame::Array(both), _))) = decode_reply(answer) else { return false };
        let Ok([OwnedFrame::BulkString(cursor), OwnedFrame::Array(keys)]) = <[_; 2]>::try_from(both) else {
            return false;
        };
        self.keys.extend(keys);
        self.cursor = cursor;
        self.steps += 1;
        true
    }

    /// The number of keys so far.
    pub(crate) fn found(&self) -> usize {
        self.keys.len()
    }

    /// The cursor at which the SCAN with these `args` goes on; `None` if it is done.
    pub(crate) fn next_cursor(&self, args: Args) -> Option<u64> {
        let has_enough = self.found() >= scan::count(args) || self.steps >= SCAN_STEPS;
        scan::cursor(&self.cursor).ok().filter(|cursor| *cursor != 0 && !has_enough)
    }

    /// The reply.
    pub(crate) fn reply(&self, proto: Proto) -> Vec<u8> {
        let mut out = Output::new(proto);
        out.array(2);
        out.bulk(&self.cursor);
        out.array(self.keys.len());
        self.keys.iter().for_each(|key| bulk(&mut out, Some(key)));
        out.take_bytes()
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

fn bulk(out: &mut Output, frame: Option<&OwnedFrame>) {
    match frame.and_then(OwnedFrame::as_bytes) {
        Some(bytes) => out.bulk(bytes),
        None => out.null(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn strings_keep_their_bytes_and_get_their_places() {
        let answers =
            [&b"*3\r\n$4\r\n\r\n$1\r\n$-1\r\n$0\r\n\r\n"[..], b"*1\r\n$1\r\nb\r\n"].map(<[u8]>::to_vec);
        let merged = |proto| merge(Merge::Places, &[&[0, 2, 3], &[1]], proto, answers.to_vec());
        assert_eq!(merged(Proto::Resp2), b"*4\r\n$4\r\n\r\n$1\r\n$1\r\nb\r\n$-1\r\n$0\r\n\r\n");
        assert_eq!(merged(Proto::Resp3), b"*4\r\n$4\r\n\r\n$1\r\n$1\r\nb\r\n_\r\n$0\r\n\r\n");
    }
}
