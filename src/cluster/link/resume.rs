//! What a link needs to go on over another connection without losing or repeating a byte.
//!
//! Each side keeps what it has written until the peer says that it has [`RECEIVED`](super::frame::RECEIVED) it. A new
//! connection begins with the number of bytes that each side has received, and the rest is written again:
//!
//! ```text
//! connecting                                  listening
//! name of the link, bytes received  ->
//!                                   <-  bytes received
//! what the other side lacks        <->  what the other side lacks
//! ```
//!
//! Numbers have 8 bytes, little-endian. Invariant: a side reads no earlier connection once it has said its number.
//! Everything here is pure.

use super::LinkError;
use super::pieces::Pieces;
use std::collections::VecDeque;

/// The most that is kept for the peer, in bytes: more than the buffers of a relayed connection hold.
const MAX_KEPT: usize = 32 << 20;
/// The peer is told what has arrived after this many bytes if something is sent anyway, and after that many otherwise.
const RECEIPT_ALONG: u64 = 16 << 10;
const RECEIPT_ALONE: u64 = 512 << 10;

/// What was written to a link and read from it.
#[derive(Default)]
pub(super) struct Resume {
    /// The bytes that the peer may lack, and the number of those before them.
    kept: Pieces,
    dropped: u64,
    /// The number of bytes that a connection has accepted. The last of those that are kept may not be among them.
    written: u64,
    /// The number of bytes read, and what the peer was last told of it.
    received: u64,
    told: u64,
    /// What must be written to the present connection before any further frame.
    pub(super) again: VecDeque<u8>,
    /// What has arrived of the peer's number, while that is awaited.
    number: Option<Vec<u8>>,
}

impl Resume {
    /// Keeps the frames that are written next.
    pub(super) fn keep(&mut self, frames: &mut Pieces) {
        self.kept.extend(frames);
    }

    /// Records that a connection has accepted this many bytes of them for the first time.
    pub(super) fn note_written(&mut self, count: usize) {
        self.written += count as u64;
        self.note_receipt(self.written.saturating_sub(MAX_KEPT as u64));
    }

    /// Records that this many bytes of frames were read.
    pub(super) fn note_read(&mut self, count: usize) {
        debug_assert!(self.number.is_none(), "no frames are read until both sides have said their numbers");
        self.received += count as u64;
    }

    /// The number of bytes received, if the peer is to be told now. `is_sending`: whether frames wait to be sent.
    pub(super) fn receipt(&mut self, is_sending: impl FnOnce() -> bool) -> Option<u64> {
        let untold = self.received - self.told;
        (untold >= RECEIPT_ALONG && (untold >= RECEIPT_ALONE || is_sending())).then(|| {
            self.told = self.received;
            self.received
        })
    }

    /// Records that the peer has received this many bytes.
    pub(super) fn note_receipt(&mut self, received: u64) {
        let count = received.min(self.written).saturating_sub(self.dropped);
        self.kept.drop_first(count as usize);
        self.dropped += count;
    }

    /// Frees the memory that a burst has taken.
    pub(super) fn shrink(&mut self) {
        // The peer sends no receipt for so few bytes, and they may keep a large value alive.
        if self.kept.len() < RECEIPT_ALONG as usize {
            self.kept.unshare();
        }
        self.kept.shrink();
        self.again.shrink_to_fit();
    }

    /// Begins a new connection. The connecting side gives the `name` of the link.
    pub(super) fn begin(&mut self, name: Option<u64>) {
        self.again = name.into_iter().chain([self.received]).flat_map(u64::to_le_bytes).collect();
        self.number = Some(Vec::new());
    }

    /// How many bytes of the peer's number have yet to be read. Until there are none, no frames are read or written.
    pub(super) fn awaited(&self) -> usize {
        self.number.as_ref().map_or(0, |number| size_of::<u64>() - number.len())
    }

    /// Takes some of the [awaited](Resume::awaited) bytes. Fails if the number names bytes that are not kept.
    pub(super) fn take(&mut self, bytes: &[u8]) -> Result<(), LinkError> {
        let number = self.number.get_or_insert_default();
        number.extend_from_slice(bytes);
        if let Some(received) = number.first_chunk().copied().map(u64::from_le_bytes) {
            if !(self.dropped..=self.written).contains(&received) {
                return Err(LinkError::NotResumed);
            }
            self.note_receipt(received);
            let before = self.again.len();
            self.kept.runs().for_each(|run| self.again.extend(run));
            self.again.truncate(before + (self.written - self.dropped) as usize);
            self.number = None;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Keeps `frames`, of which all but `left` bytes are written.
    fn write(resume: &mut Resume, frames: &[u8], left: usize) {
        let mut pieces = Pieces::default();
        pieces.tail.extend(frames);
        resume.keep(&mut pieces);
        resume.note_written(frames.len() - left);
    }

    #[test]
    fn what_the_peer_lacks_is_written_again() {
        let mut resume = Resume::default();
        write(&mut resume, b"abcdefgh", 2);
        resume.note_receipt(2);
        resume.note_read(7);
        resume.begin(Some(9));
        for byte in 4_u64.to_le_bytes() {
            assert!(resume.awaited() > 0);
            resume.take(&[byte]).unwrap();
        }
        assert_eq!(resume.awaited(), 0);
        assert_eq!(resume.again, [&9_u64.to_le_bytes()[..], &7_u64.to_le_bytes(), b"ef"].concat());
    }

    #[test]
    fn numbers_of_bytes_that_are_not_kept_are_refused() {
        for (received, is_taken) in [(1, false), (2, true), (6, true), (7, false), (u64::MAX, false)] {
            let mut resume = Resume::default();
            write(&mut resume, b"abcdefgh", 2);
            resume.note_receipt(2);
            resume.begin(None);
            assert_eq!(resume.take(&received.to_le_bytes()).is_ok(), is_taken, "{received}");
        }
    }

    #[test]
    fn the_last_bytes_of_a_value_do_not_keep_it_alive() {
        let (mut resume, mut pieces) = (Resume::default(), Pieces::default());
        let value = bytes::Bytes::from(vec![7; 100_000]);
        pieces.put(&mut value.clone(), value.len());
        resume.keep(&mut pieces);
        drop(pieces);
        resume.note_written(value.len());
        resume.note_receipt(99_000);
        assert!(!value.is_unique());
        resume.shrink();
        assert!(value.is_unique() && resume.kept.tail == [7; 1000]);
    }

    #[test]
    fn a_peer_that_gives_no_receipts_takes_bounded_memory() {
        let mut resume = Resume::default();
        (0..40).for_each(|_| write(&mut resume, &vec![0; 1 << 20], 0));
        assert_eq!((resume.kept.len(), resume.dropped), (MAX_KEPT, 8 << 20));
        resume.note_receipt(u64::MAX);
        resume.shrink();
        assert!(resume.kept.is_empty() && resume.dropped == 40 << 20);
    }
}
