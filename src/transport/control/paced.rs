//! Large requests on control links, such as a library of functions or a snapshot, are paced.
//!
//! Leases share these links, and whatever the kernel has accepted is ahead of them. So, unlike the link's own parts,
//! each of these waits for the answer to the previous one, and they grow only while that adds little to a round trip.

use crate::cluster::link::Frame;
use std::collections::VecDeque;
use std::time::Duration;

/// The kind of frame that carries a part: the request's number (8 bytes), the part's offset (8), the request's kind (1),
/// whether the part is the last (1), and its bytes. The answer to the last part is that to the request.
pub(super) const PART: u8 = 0x15;
const HEADER: usize = 18;

/// The sizes of parts, in bytes.
const SMALLEST: usize = 4 << 10;
const FIRST: usize = 16 << 10;
const LARGEST: usize = 256 << 10;
/// How much longer than the fastest one a part should take.
const TARGET_DELAY: Duration = Duration::from_millis(50);
/// How many incomplete requests a link remembers. Senders give some up without a word.
const INCOMPLETE: usize = 4;

/// Whether a request is sent in parts.
pub(super) fn is_needed(payload: &[u8]) -> bool {
    payload.len() > FIRST
}

/// Cuts a request into parts.
pub(super) struct Parts<'a> {
    number: u64,
    kind: u8,
    payload: &'a [u8],
    sent: usize,
    size: usize,
    fastest: Duration,
}

impl Parts<'_> {
    pub(super) fn of(kind: u8, payload: &[u8]) -> Parts<'_> {
        Parts { number: fastrand::u64(..), kind, payload, sent: 0, size: FIRST, fastest: Duration::MAX }
    }

    /// The payload of the next frame, and whether it is the last.
    pub(super) fn take(&mut self) -> (Vec<u8>, bool) {
        let (from, to) = (self.sent, self.payload.len().min(self.sent + self.size));
        let is_last = to == self.payload.len();
        self.sent = to;
        let (number, offset) = (self.number.to_le_bytes(), (from as u64).to_le_bytes());
        ([&number, &offset, &[self.kind, is_last.into()][..], &self.payload[from..to]].concat(), is_last)
    }

    /// Records how long the answer to the latest part took.
    pub(super) fn note(&mut self, took: Duration) {
        self.fastest = self.fastest.min(took);
        let delay = took - self.fastest;
        if delay > TARGET_DELAY {
            self.size = SMALLEST.max(self.size / 2);
        } else if delay < TARGET_DELAY / 2 {
            self.size = LARGEST.min(self.size * 2);
        }
    }
}

/// The incomplete requests of a link, by their numbers.
#[derive(Default)]
pub(super) struct Assembly(VecDeque<(u64, Vec<u8>)>);

impl Assembly {
    /// Adds a part; returns the request once it is complete.
    pub(super) fn add(&mut self, part: &Frame) -> Result<Option<Frame>, &'static str> {
        let (header, bytes) = part.payload.split_first_chunk::<HEADER>().ok_or("a part is too short")?;
        let (words, [kind, is_last]) = (header.as_chunks().0, [header[16], header[17]]);
        let [number, offset] = [words[0], words[1]].map(u64::from_le_bytes);
        let known = self.0.iter().position(|(other, _)| *other == number);
        let mut payload = known.and_then(|at| self.0.remove(at)).unwrap_or_default().1;
        if payload.len() as u64 != offset {
            return Err("the earlier parts of a request are missing");
        }
        payload.extend_from_slice(bytes);
        if is_last != 0 {
            return Ok(Some(Frame { kind, id: part.id, payload: payload.into() }));
        }
        self.0.truncate(INCOMPLETE - 1);
        self.0.push_front((number, payload));
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame((payload, _): (Vec<u8>, bool)) -> Frame {
        Frame { kind: PART, id: 9, payload: payload.into() }
    }

    #[test]
    fn requests_arrive_whole_although_their_parts_alternate() {
        let payloads =
            [100_000, 70_001].map(|size: usize| (0..size).map(|at| (at % 251) as u8).collect::<Vec<_>>());
        let mut sending = VecDeque::from([Parts::of(1, &payloads[0]), Parts::of(2, &payloads[1])]);
        let (mut assembly, mut whole) = (Assembly::default(), Vec::new());
        while let Some(mut parts) = sending.pop_front() {
            match assembly.add(&frame(parts.take())).unwrap() {
                Some(request) => whole.push((request.kind, request.id, request.payload.to_vec())),
                None => sending.push_back(parts),
            }
        }
        assert_eq!(whole, [(2, 9, payloads[1].clone()), (1, 9, payloads[0].clone())]);
        assert!(assembly.0.is_empty());
    }

    #[test]
    fn abandoned_requests_are_forgotten_and_never_completed_wrongly() {
        let (payload, mut assembly) = (vec![0; 2 * FIRST], Assembly::default());
        let mut all: Vec<Parts> = (0..=INCOMPLETE).map(|_| Parts::of(1, &payload)).collect();
        for parts in &mut all {
            assert_eq!(assembly.add(&frame(parts.take())), Ok(None));
        }
        assert!(assembly.add(&frame(all[0].take())).is_err());
        assert!(assembly.add(&frame(all[1].take())).unwrap().is_some());
        assert!(assembly.add(&frame((vec![0; HEADER - 1], false))).is_err());
    }

    #[test]
    fn parts_grow_with_the_bandwidth_and_not_with_the_distance() {
        let largest = |bytes_per_ms: usize, round_trip_ms: usize| {
            let mut parts = Parts::of(1, &[]);
            let sizes = (0..20).map(|_| {
                parts.note(Duration::from_millis((round_trip_ms + parts.size / bytes_per_ms) as u64));
                parts.size
            });
            sizes.max().unwrap()
        };
        assert_eq!([largest(125, 0), largest(125, 200)], [2 * FIRST; 2]);
        assert_eq!(largest(100_000, 200), LARGEST);
    }
}
