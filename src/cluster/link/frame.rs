//! Frames between nodes: `length u64, kind u8, id u64` (little-endian), then `length` bytes of payload.
//!
//! The header has a fixed size and is checked before the payload is awaited, so that a peer cannot make this
//! node reserve more memory than its kind of frame may carry. The functions are pure: bytes in, frames out.
//! Invariant: a decoded frame is removed from the input entirely; an incomplete one stays there entirely.

use super::{LEAST_READ, READ};
use bytes::{Buf, Bytes, BytesMut};
use shoal_base::memory::aside;

/// The size of a frame's header, in bytes.
pub(crate) const HEADER: usize = 17;

/// Frame kinds from here on may carry [`BULK_LIMIT`] bytes, lower ones [`CONTROL_LIMIT`].
pub(crate) const FIRST_BULK_KIND: u8 = 128;

/// The largest payload of a control frame, in bytes.
pub(crate) const CONTROL_LIMIT: usize = 1 << 20;

/// The largest payload of a bulk frame, in bytes: in effect, memory is the limit. One key may hold many
/// gigabytes.
pub(crate) const BULK_LIMIT: usize = 1 << 40;

/// The memory reserved at once for an incomplete frame, in bytes: a peer that announces more has to send this
/// much first.
const ROOM: usize = 64 << 20;

/// A buffer that grew beyond this size is freed once it is empty.
pub(super) const KEPT: usize = 1 << 20;

/// Frame kinds from here on belong to the link itself.
pub(crate) const FIRST_OWN_KIND: u8 = 0xf0;

/// Asks the peer for a [`PONG`] with the same id, which is 0 or the time. A node of 0.4.0 always answers with 0.
pub(super) const PING: u8 = 0xf0;
/// Shows that this side is alive.
pub(super) const PONG: u8 = 0xf1;
/// This side has received the first `id` bytes of the link's frames: see [`resume`](super::resume).
pub(super) const RECEIVED: u8 = 0xf2;
/// A part of the large frame with the number `id`: see [`parts`](super::parts).
pub(super) const PART: u8 = 0xf3;
/// Requests that share a header of `id` bytes: see [`bundle`](super::bundle).
pub const BUNDLE: u8 = 0xf4;
/// The outcome of the request `id` is unknown, and will stay so.
pub const LOST: u8 = 0xfd;
/// The request `id` was refused; the payload says why.
pub const REFUSAL: u8 = 0xfe;
/// The answer to the request `id`.
pub const REPLY: u8 = 0xff;

/// A received frame.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Frame {
    /// What the frame is about; handlers only see kinds below [`FIRST_OWN_KIND`].
    pub kind: u8,
    /// The identifier that an answer must carry; 0 if no answer is wanted.
    pub id: u64,
    /// A slice of the input buffer. Keeping it also keeps up to 64 KiB around it, so copy data that is kept
    /// for long.
    pub payload: Bytes,
}

/// A frame whose header announces more than its kind may carry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TooLarge {
    /// Its kind.
    pub(crate) kind: u8,
    /// The announced payload, in bytes.
    pub(crate) length: usize,
}

impl std::fmt::Display for TooLarge {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "a frame of kind {} of {} bytes: at most {} are allowed",
            self.kind,
            self.length,
            limit(self.kind)
        )
    }
}

impl std::error::Error for TooLarge {}

/// The largest payload of a frame of this kind, in bytes.
pub(crate) fn limit(kind: u8) -> usize {
    if kind >= FIRST_BULK_KIND { BULK_LIMIT } else { CONTROL_LIMIT }
}

/// Appends a frame whose payload `fill` appends. If the frame is too large, nothing is appended.
#[inline]
pub fn append(out: &mut Vec<u8>, kind: u8, id: u64, fill: impl FnOnce(&mut Vec<u8>)) -> Result<(), TooLarge> {
    let start = out.len();
    aside(|| {
        append_header(out, 0, kind, id);
        fill(out);
    });
    let length = out.len().saturating_sub(start + HEADER);
    if length > limit(kind) {
        out.truncate(start);
        return Err(TooLarge { kind, length });
    }
    set_length(out, start);
    Ok(())
}

/// Has the frame that begins at `start` end where `out` does.
#[inline]
pub(super) fn set_length(out: &mut [u8], start: usize) {
    let length = (out.len() - start - HEADER) as u64;
    out[start..start + 8].copy_from_slice(&length.to_le_bytes());
}

/// Appends the header of a frame whose payload has `length` bytes.
#[inline]
pub(super) fn append_header(out: &mut Vec<u8>, length: usize, kind: u8, id: u64) {
    let mut header = [kind; HEADER];
    header[..8].copy_from_slice(&(length as u64).to_le_bytes());
    header[9..].copy_from_slice(&id.to_le_bytes());
    out.extend_from_slice(&header);
}

/// Takes the first frame off `input`; returns `None` while it is incomplete, after reserving space for the
/// rest.
pub fn take(input: &mut BytesMut) -> Result<Option<Frame>, TooLarge> {
    let Some((length, kind, id)) = header(input) else { return Ok(None) };
    if length > limit(kind) {
        return Err(TooLarge { kind, length });
    }
    let whole = HEADER + length;
    if input.len() < whole {
        aside(|| make_room(input, whole));
        return Ok(None);
    }
    let mut frame = input.split_to(whole);
    if whole > KEPT {
        // The rest would keep the whole allocation, and be written to it again and again.
        *input = aside(|| BytesMut::from(&input[..]));
    }
    frame.advance(HEADER);
    Ok(Some(Frame { kind, id, payload: frame.freeze() }))
}

/// Makes room for the rest of a frame of `whole` bytes.
fn make_room(input: &mut BytesMut, whole: usize) {
    let missing = whole - input.len();
    if !(READ..=KEPT).contains(&whole) {
        input.reserve(missing.min(ROOM));
    } else if !input.try_reclaim(missing + LEAST_READ) {
        // The buffer must not double, now or for the last read: an answer keeps all of it until its client has read that.
        let mut exact = BytesMut::with_capacity(whole + LEAST_READ);
        exact.extend_from_slice(input);
        *input = exact;
    }
}

/// The kinds and payloads of the complete frames in `input`, which stays as it is.
pub(crate) fn peek(mut input: &[u8]) -> impl Iterator<Item = (u8, &[u8])> {
    std::iter::from_fn(move || {
        let (length, kind, _) = header(input)?;
        let payload;
        (payload, input) = input[HEADER..].split_at_checked(length)?;
        Some((kind, payload))
    })
}

/// Gives each of the complete `frames` the kind that `choose` returns for its present one and its id.
pub(super) fn change_kinds(mut frames: &mut [u8], choose: impl Fn(u8, u64) -> u8) {
    while let Some((length, kind, id)) = header(frames) {
        frames[8] = choose(kind, id);
        frames = &mut frames[HEADER + length..];
    }
}

/// The length, kind and id of the frame at the start of `input`.
pub(super) fn header(input: &[u8]) -> Option<(usize, u8, u64)> {
    let mut header = input.get(..HEADER)?;
    Some((header.get_u64_le() as usize, header.get_u8(), header.get_u64_le()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample() -> Vec<Frame> {
        let frame = |kind, id, payload: &[u8]| Frame { kind, id, payload: Bytes::copy_from_slice(payload) };
        vec![
            frame(1, 0, b""),
            frame(2, 7, b"hello"),
            frame(200, u64::MAX, &[0xa5; 700]),
            frame(REPLY, 7, b"\0\0\0\0"),
            frame(PING, 0, b""),
        ]
    }

    fn written(frames: &[Frame]) -> Vec<u8> {
        let mut out = Vec::new();
        for frame in frames {
            append(&mut out, frame.kind, frame.id, |out| out.extend_from_slice(&frame.payload)).unwrap();
        }
        out
    }

    fn read(input: &mut BytesMut) -> Vec<Frame> {
        std::iter::from_fn(|| take(input).unwrap()).collect()
    }

    #[test]
    fn complete_frames_are_seen_before_they_are_taken() {
        let wire = written(&sample());
        for cut in 0..=wire.len() {
            let taken = read(&mut BytesMut::from(&wire[..cut]));
            assert!(peek(&wire[..cut]).eq(taken.iter().map(|frame| (frame.kind, &*frame.payload))), "{cut}");
        }
    }

    #[test]
    fn frames_survive_a_cut_at_every_byte() {
        let frames = sample();
        let bytes = written(&frames);
        for cut in 0..=bytes.len() {
            let mut input = BytesMut::from(&bytes[..cut]);
            let mut found = read(&mut input);
            input.extend_from_slice(&bytes[cut..]);
            found.extend(read(&mut input));
            assert_eq!(found, frames, "cut at {cut}");
            assert!(input.is_empty());
        }
    }

    #[test]
    fn random_bytes_never_panic_and_never_take_memory_beyond_the_limits() {
        let mut random = fastrand::Rng::with_seed(41);
        for _ in 0..20_000 {
            let mut input = BytesMut::new();
            let bytes: Vec<u8> = (0..random.usize(0..80)).map(|_| random.u8(..)).collect();
            // Half of the inputs get small lengths; otherwise hardly any would be a frame.
            input.extend_from_slice(&bytes);
            if random.bool() && input.len() >= 8 {
                input[1..8].copy_from_slice(&[0; 7]);
                input[0] %= 40;
            }
            let before = input.len();
            while let Ok(Some(frame)) = take(&mut input) {
                assert!(frame.payload.len() + HEADER <= before);
            }
            assert!(input.capacity() <= ROOM + HEADER + 128);
        }
    }

    #[test]
    fn random_frames_survive_random_cuts() {
        let mut random = fastrand::Rng::with_seed(42);
        for _ in 0..300 {
            let mut frames = Vec::new();
            for _ in 0..random.usize(0..12) {
                let payload: Vec<u8> = (0..random.usize(0..300)).map(|_| random.u8(..)).collect();
                frames.push(Frame { kind: random.u8(..), id: random.u64(..), payload: payload.into() });
            }
            let bytes = written(&frames);
            let (mut input, mut found, mut at) = (BytesMut::new(), Vec::new(), 0);
            while at < bytes.len() {
                let end = (at + random.usize(1..90)).min(bytes.len());
                input.extend_from_slice(&bytes[at..end]);
                found.extend(read(&mut input));
                at = end;
            }
            assert_eq!(found, frames);
        }
    }

    #[test]
    fn a_header_is_judged_before_its_payload() {
        let mut input = BytesMut::new();
        input.extend_from_slice(&(CONTROL_LIMIT as u64 + 1).to_le_bytes());
        input.extend_from_slice(&[1; 9]);
        assert_eq!(take(&mut input), Err(TooLarge { kind: 1, length: CONTROL_LIMIT + 1 }));
        let mut out = vec![9];
        let refused = append(&mut out, 1, 1, |out| out.resize(out.len() + CONTROL_LIMIT + 1, 0));
        assert!(refused.is_err());
        assert_eq!(out, [9]);
        append(&mut out, FIRST_BULK_KIND, 1, |out| out.resize(out.len() + CONTROL_LIMIT + 1, 0)).unwrap();
    }

    /// A key may take more than 4 GB.
    #[test]
    fn a_frame_may_hold_more_than_32_bits_can_count() {
        let mut input = BytesMut::new();
        input.extend_from_slice(&(5_u64 << 30).to_le_bytes());
        input.extend_from_slice(&[FIRST_BULK_KIND; 9]);
        assert_eq!(take(&mut input), Ok(None));
        assert!(input.capacity() <= 2 * ROOM);
    }
}
