//! Large frames, which travel in parts between other frames.
//!
//! Each part is a frame of kind [`PART`], whose id numbers the large frame. Together, the payloads of the parts are the
//! large frame with its header. Several large frames take turns, so a smaller one may overtake a larger one.
//!
//! Everything here is pure. Invariant: no step copies more than one part.

use super::frame::{self, Frame, HEADER, PART, TooLarge};
use super::pieces::{Payload, Pieces};
use bytes::{Buf, BufMut};
use shoal_base::memory::{For, aside};
use std::collections::hash_map::Entry;
use std::collections::{HashMap, VecDeque};

/// Payloads from this size on are worth sending in parts.
pub const LARGE_BYTES: usize = 1 << 20;

/// The size of a part, in bytes.
pub(super) const PART_BYTES: usize = 256 << 10;

/// The parts of a longer frame are copied. Shared ones keep all its memory until the peer's receipt, and a write to a value in
/// it would copy that value.
const MAX_SHARED_BYTES: usize = shoal_base::memory::ALWAYS_ALLOWED;

/// How many large frames take turns. The receiver holds memory for each of them.
const AT_ONCE: usize = 8;

/// The large frames that wait to be sent.
#[derive(Default)]
pub(super) struct Outgoing {
    frames: VecDeque<Unsent>,
    last_number: u64,
}

struct Unsent {
    number: u64,
    kind: u8,
    id: u64,
    length: usize,
    payload: Box<dyn Payload>,
}

impl Outgoing {
    /// Queues a frame.
    pub(super) fn push(&mut self, kind: u8, id: u64, payload: Box<dyn Payload>) {
        self.last_number += 1;
        self.frames.push_back(Unsent {
            number: self.last_number,
            kind,
            id,
            length: payload.remaining(),
            payload,
        });
    }

    pub(super) fn is_empty(&self) -> bool {
        self.frames.is_empty()
    }

    /// The bytes that are left of all frames.
    pub(super) fn bytes(&self) -> usize {
        self.frames.iter().map(|frame| frame.payload.remaining()).sum()
    }

    /// Appends the next part to `out`, if there is one. Returns the kind and the id of the frame that it completes.
    pub(super) fn append_part(&mut self, out: &mut Pieces) -> Option<(u8, u64)> {
        let mut next = self.frames.pop_front()?;
        let left = next.payload.remaining();
        let (len, is_first) = (left.min(PART_BYTES), left == next.length);
        aside(|| {
            frame::append_header(&mut out.tail, len + if is_first { HEADER } else { 0 }, PART, next.number);
            if is_first {
                frame::append_header(&mut out.tail, left, next.kind, next.id);
            }
            if next.length <= MAX_SHARED_BYTES {
                out.put(&mut *next.payload, len);
            } else {
                out.tail.put((&mut next.payload).take(len));
            }
        });
        if !next.payload.has_remaining() {
            return Some((next.kind, next.id));
        }
        self.frames.insert(self.frames.len().min(AT_ONCE - 1), next);
        None
    }
}

/// The large frames of which parts have arrived, by number.
#[derive(Default)]
pub(super) struct Incoming(HashMap<u64, Partial>);

struct Partial {
    length: usize,
    arrived: usize,
    kind: u8,
    id: u64,
    /// `None` for an answer that is passed over.
    payload: Option<Vec<u8>>,
}

impl Incoming {
    /// Takes a part; returns the frame that it completes. Fails if that is larger than it may be, than it was announced,
    /// or than memory allows. An answer is passed over unless the caller `admits` its id and length.
    pub(super) fn take(
        &mut self,
        part: &Frame,
        admits: impl FnOnce(u64, usize) -> bool,
    ) -> Result<Option<Frame>, TooLarge> {
        let (mut bytes, has_room) = (&part.payload[..], self.0.len() < AT_ONCE);
        let mut partial = match self.0.entry(part.id) {
            Entry::Occupied(partial) => partial,
            Entry::Vacant(place) => {
                let header = frame::header(bytes).filter(|_| has_room);
                let (length, kind, id) = header.ok_or(TooLarge { kind: PART, length: bytes.len() })?;
                let payload = match kind {
                    frame::REPLY if !admits(id, length) => None,
                    // A request may become a value, but an answer is passed on.
                    frame::REPLY => Some(aside(|| allocate(kind, length))?),
                    _ => Some(allocate(kind, length)?),
                };
                bytes.advance(HEADER);
                place.insert_entry(Partial { length, arrived: 0, kind, id, payload })
            }
        };
        let Partial { length, arrived, kind, payload, .. } = partial.get_mut();
        *arrived += bytes.len();
        if *arrived > *length {
            return Err(TooLarge { kind: *kind, length: *arrived });
        }
        if let Some(payload) = payload {
            payload.extend_from_slice(bytes);
        }
        if *arrived < *length {
            return Ok(None);
        }
        let Partial { kind, id, payload, .. } = partial.remove();
        Ok(payload.map(|payload| Frame { kind, id, payload: payload.into() }))
    }
}

/// Room for the payload of a frame.
fn allocate(kind: u8, length: usize) -> Result<Vec<u8>, TooLarge> {
    // A refusal ends the link, so a message may use most of the reserve.
    let most =
        shoal_base::memory::room(For::Replay).max(shoal_base::memory::ALWAYS_ALLOWED).min(frame::limit(kind));
    let mut payload = Vec::new();
    if length > most || payload.try_reserve_exact(length).is_err() {
        return Err(TooLarge { kind, length });
    }
    Ok(payload)
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::{Bytes, BytesMut};

    #[test]
    fn frames_take_turns_and_arrive_whole() {
        let frame = |id: u64| {
            let length = if id == 0 { 40 * PART_BYTES } else { id as usize * PART_BYTES / 4 };
            Frame { kind: 200, id, payload: vec![id as u8; length].into() }
        };
        let (mut outgoing, mut incoming, mut arrived) =
            (Outgoing::default(), Incoming::default(), Vec::new());
        (0..20).for_each(|id| outgoing.push(200, id, Box::new(frame(id).payload)));
        while !outgoing.is_empty() {
            let mut out = Pieces::default();
            let completed = outgoing.append_part(&mut out);
            assert!(out.len() <= PART_BYTES + 2 * HEADER);
            out.unshare();
            let part = frame::take(&mut BytesMut::from(&out.tail[..])).unwrap().unwrap();
            let whole = incoming.take(&part, |_, _| true).unwrap();
            assert_eq!(completed, whole.as_ref().map(|whole| (whole.kind, whole.id)));
            arrived.extend(whole);
        }
        assert_eq!((arrived.len(), arrived[19].id), (20, 0));
        assert!(arrived.iter().all(|whole| *whole == frame(whole.id)));
    }

    #[test]
    fn answers_that_are_passed_over_make_way_for_the_next() {
        let (mut outgoing, mut incoming, mut arrived) =
            (Outgoing::default(), Incoming::default(), Vec::new());
        let payload = Bytes::from(vec![7; 3 * PART_BYTES]);
        (0..20).for_each(|id| outgoing.push(frame::REPLY, id, Box::new(payload.clone())));
        while !outgoing.is_empty() {
            let mut out = Pieces::default();
            outgoing.append_part(&mut out);
            out.unshare();
            let part = frame::take(&mut BytesMut::from(&out.tail[..])).unwrap().unwrap();
            arrived.extend(incoming.take(&part, |id, _| id == 17).unwrap());
        }
        assert!(arrived == [Frame { kind: frame::REPLY, id: 17, payload }] && incoming.0.is_empty());
    }

    #[test]
    fn parts_that_make_no_frame_are_refused() {
        let part = |length, kind, more| {
            let mut payload = Vec::new();
            frame::append_header(&mut payload, length, kind, 1);
            payload.resize(HEADER + more, 0);
            Frame { kind: PART, id: 1, payload: payload.into() }
        };
        let cut_off = Frame { payload: Bytes::from_static(b"short"), ..part(0, 0, 0) };
        for wrong in
            [cut_off, part(3, 200, 4), part(frame::CONTROL_LIMIT + 1, 1, 0), part(usize::MAX, 200, 0)]
        {
            assert!(Incoming::default().take(&wrong, |_, _| true).is_err(), "{wrong:?}");
        }
        let mut incoming = Incoming::default();
        let begun = (0..100)
            .take_while(|id| incoming.take(&Frame { id: *id, ..part(2, 200, 1) }, |_, _| true).is_ok());
        assert_eq!(begun.count(), AT_ONCE);
    }
}
