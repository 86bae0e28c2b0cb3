//! Bytes on their way out. Long runs are passed on by reference: from a replication stream or a stored value to the queue, from
//! there to the socket, and to what is [kept](super::resume) for the peer. Short ones are copied, which costs less than an allocation.

use bytes::{Buf, Bytes};
use shoal_base::memory::aside;
use std::collections::VecDeque;
use std::ops::RangeInclusive;

/// A run of this many bytes is long.
const LONG_BYTES: usize = 1 << 10;
/// The most room that is made for bytes before they are there.
const MAX_SPARE_BYTES: usize = 256 << 10;
/// The sizes of the tails whose memory is used again.
const REUSED_BYTES: RangeInclusive<usize> = 16 << 10..=2 * MAX_SPARE_BYTES;
/// A part of a payload is worth a piece of its own from this size on.
const MIN_SHARED_BYTES: usize = 16 << 10;

/// The contents of a frame, some of which a link may send without a copy.
pub trait Payload: Buf + Send + 'static {
    /// The next [chunk](Buf::chunk), if it can be shared.
    fn shared_chunk(&self) -> Option<Bytes> {
        None
    }
}

impl Payload for Bytes {
    fn shared_chunk(&self) -> Option<Bytes> {
        Some(self.clone())
    }
}

impl Payload for std::io::Cursor<Vec<u8>> {}

impl<P: Payload> Payload for bytes::buf::Chain<&'static [u8], P> {}

/// A queue of bytes.
#[derive(Default)]
pub(super) struct Pieces {
    shared: VecDeque<Bytes>,
    shared_len: usize,
    /// The last bytes, to which anybody may append.
    pub(super) tail: Vec<u8>,
    /// The tails that were taken from another queue. Once their bytes are dropped, they become its tail again: the allocator
    /// would return blocks of their size to the system, and each page would fault again.
    taken: VecDeque<Bytes>,
}

impl Pieces {
    pub(super) fn len(&self) -> usize {
        self.shared_len + self.tail.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Appends `piece`.
    pub(super) fn push(&mut self, piece: &Bytes) {
        if piece.len() < LONG_BYTES {
            return aside(|| self.tail.extend_from_slice(piece));
        }
        if !self.tail.is_empty() {
            self.share_tail(None);
        }
        self.push_shared(piece.clone());
    }

    /// Moves the next `count` bytes of `payload` here.
    pub(super) fn put(&mut self, payload: &mut dyn Payload, mut count: usize) {
        while count > 0 {
            let chunk = payload.chunk();
            let len = chunk.len().min(count);
            if len >= MIN_SHARED_BYTES
                && let Some(shared) = payload.shared_chunk()
            {
                self.push(&shared.slice(..len));
            } else {
                aside(|| self.tail.extend_from_slice(&chunk[..len]));
            }
            payload.advance(len);
            count -= len;
        }
    }

    /// Copies all bytes into the tail.
    pub(super) fn unshare(&mut self) {
        if !self.shared.is_empty() {
            let tail = aside(|| Vec::from_iter(self.runs()).concat());
            *self = Pieces { tail, ..Pieces::default() };
        }
    }

    /// Appends all of `other`.
    pub(super) fn extend(&mut self, other: &mut Pieces) {
        if other.tail.len() >= LONG_BYTES {
            let (capacity, spare) = (other.tail.capacity(), self.spare());
            other.share_tail(spare);
            self.taken.extend(other.shared.back().filter(|_| REUSED_BYTES.contains(&capacity)).cloned());
        }
        other.shared.iter().for_each(|piece| self.push(piece));
        aside(|| self.tail.extend_from_slice(&other.tail));
    }

    /// The memory of the oldest tail that was taken, if nothing refers to its bytes any more.
    fn spare(&mut self) -> Option<Vec<u8>> {
        let mut piece = self.taken.pop_front_if(|piece| piece.is_unique())?;
        piece.clear();
        Some(piece.into())
    }

    /// Makes the tail a piece. The next one begins in `spare`, if there is one.
    fn share_tail(&mut self, spare: Option<Vec<u8>>) {
        let piece = aside(|| {
            if self.tail.len() >= LONG_BYTES {
                let next =
                    spare.unwrap_or_else(|| Vec::with_capacity((2 * self.tail.len()).min(MAX_SPARE_BYTES)));
                return Bytes::from(std::mem::replace(&mut self.tail, next));
            }
            Bytes::copy_from_slice(self.tail.drain(..).as_slice())
        });
        self.push_shared(piece);
    }

    fn push_shared(&mut self, piece: Bytes) {
        self.shared_len += piece.len();
        self.shared.push_back(piece);
    }

    /// Removes the first `count` bytes.
    pub(super) fn drop_first(&mut self, mut count: usize) {
        while let Some(first) = self.shared.front_mut().filter(|_| count > 0) {
            let part = count.min(first.len());
            first.advance(part);
            self.shared.pop_front_if(|first| first.is_empty());
            self.shared_len -= part;
            count -= part;
        }
        self.tail.drain(..count);
    }

    /// All bytes, in runs that are not empty.
    pub(super) fn runs(&self) -> impl Iterator<Item = &[u8]> {
        let tail = Some(&self.tail[..]).filter(|tail| !tail.is_empty());
        self.shared.iter().map(|piece| &piece[..]).chain(tail)
    }

    /// Frees the memory that a burst has taken.
    pub(super) fn shrink(&mut self) {
        self.taken = VecDeque::new();
        self.shared.shrink_to(2 * self.shared.len());
        self.tail.shrink_to(2 * self.tail.len().max(LONG_BYTES));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_come_out_as_they_went_in() {
        let mut random = fastrand::Rng::with_seed(1);
        let (mut pieces, mut other, mut expected) = (Pieces::default(), Pieces::default(), Vec::<u8>::new());
        for _ in 0..2000 {
            let run: Vec<u8> = (0..random.usize(..2 * LONG_BYTES)).map(|_| random.u8(..)).collect();
            expected.extend(&run);
            match random.u8(..3) {
                0 => pieces.tail.extend(run),
                1 => pieces.push(&run.into()),
                _ => {
                    let (first, second) = run.split_at(random.usize(..=run.len()));
                    other.push(&Bytes::copy_from_slice(first));
                    other.tail.extend(second);
                    pieces.extend(&mut other);
                    assert_eq!(other.runs().collect::<Vec<_>>().concat(), run);
                    other.drop_first(run.len());
                }
            }
            let dropped = random.usize(..=expected.len()) / 2;
            pieces.drop_first(dropped);
            expected.drain(..dropped);
            assert_eq!(pieces.len(), expected.len());
            assert_eq!(pieces.runs().collect::<Vec<_>>().concat(), expected);
        }
    }

    #[test]
    fn a_tail_is_used_again_once_its_bytes_are_dropped() {
        let (mut queue, mut kept, len) = (Pieces::default(), Pieces::default(), *REUSED_BYTES.start());
        let mut send = |kept: &mut Pieces, byte| {
            queue.tail.resize(len, byte);
            let address = queue.tail.as_ptr();
            kept.extend(&mut queue);
            queue.drop_first(len);
            address
        };
        let first = send(&mut kept, 1);
        assert!([2, 3].map(|byte| send(&mut kept, byte)).iter().all(|address| *address != first));
        kept.drop_first(len);
        assert_eq!([4, 5].map(|byte| send(&mut kept, byte))[1], first);
        assert_eq!(kept.runs().map(|run| run[0]).collect::<Vec<_>>(), [2, 3, 4, 5]);
    }

    #[test]
    fn long_runs_are_not_copied() {
        let (mut queue, mut kept) = (Pieces::default(), Pieces::default());
        let records = Bytes::from(vec![1; LONG_BYTES]);
        queue.tail.extend(b"header");
        queue.push(&records);
        queue.tail.extend([2; LONG_BYTES]);
        let requests = queue.tail.as_ptr();
        kept.extend(&mut queue);
        let addresses: Vec<_> = kept.runs().skip(1).map(<[u8]>::as_ptr).collect();
        assert_eq!(addresses, [records.as_ptr(), requests]);
    }
}
