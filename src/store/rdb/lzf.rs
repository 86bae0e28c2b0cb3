//! LZF, the compression of strings in Redis's serialisation format: fast, weak, and without a header.
//!
//! ```text
//! 000LLLLL                       L+1 literal bytes
//! LLLooooo oooooooo              L+2 bytes (L from 1 to 6) from o+1 bytes back
//! 111ooooo LLLLLLLL oooooooo     L+9 bytes from o+1 bytes back
//! ```
//!
//! Invariant: for any input, decompression takes time and memory proportional to the expected length or 88
//! times the size of the input, whichever is smaller.

const MAX_LITERALS: usize = 32;
pub(super) const MAX_DISTANCE: usize = 1 << 13;
const MAX_MATCH: usize = 264;
/// Maximum number of output bytes per input byte: three input bytes encode the longest match.
pub(super) const MAX_GROWTH: usize = MAX_MATCH / 3;
/// Minimum number of saved bytes that makes compression worthwhile.
const MIN_GAIN: usize = 4;
/// Number of bytes copied at once where there is room: copying a constant number takes no call.
const BLOCK: usize = 32;

/// Compresses `input`; `None` if that would not save at least four bytes.
pub(crate) fn compress(input: &[u8]) -> Option<Vec<u8>> {
    let limit = input.len().checked_sub(MIN_GAIN).filter(|&limit| limit > 0)?;
    // Positions are stored in 32 bits.
    u32::try_from(input.len()).ok()?;
    // For each hash of three bytes, the last position at which it was seen, plus one. The table is small for
    // small inputs, because it has to be cleared.
    let table_bits = input.len().ilog2().clamp(8, 16);
    let mut seen = vec![0u32; 1 << table_bits];
    let mut out = Vec::with_capacity(limit);
    let (mut at, mut literals_from) = (0, 0);
    while let Some(next) = three_bytes(input, at) {
        let previous = std::mem::replace(&mut seen[hash(next, table_bits)], at as u32 + 1) as usize;
        let distance = at + 1 - previous;
        if previous == 0 || distance > MAX_DISTANCE || three_bytes(input, previous - 1) != Some(next) {
            // The longer there is no match, the larger the steps.
            at += 1 + ((at - literals_from) >> 7);
            continue;
        }
        let most = (input.len() - at).min(MAX_MATCH);
        let len = common_prefix(&input[at..at + most], &input[previous - 1..]);
        push_literals(&mut out, &input[literals_from..at]);
        push_match(&mut out, len, distance);
        if out.len() > limit {
            return None;
        }
        // The bytes after a match often repeat those after one of its last bytes.
        for inside in at + len - 2..at + len {
            if let Some(bytes) = three_bytes(input, inside) {
                seen[hash(bytes, table_bits)] = inside as u32 + 1;
            }
        }
        at += len;
        literals_from = at;
    }
    if out.len() + input.len() - literals_from > limit {
        return None;
    }
    push_literals(&mut out, &input[literals_from..]);
    (out.len() <= limit).then_some(out)
}

/// Compresses the pieces of a string, each by itself. The results together are the compressed string.
#[derive(Default)]
pub(super) struct Packer {
    /// The last piece, and its result. Most pieces of a sparse filter or bitmap are the same zeros.
    piece: Vec<u8>,
    packed: Vec<u8>,
}

impl Packer {
    pub(super) fn pack(&mut self, piece: &[u8]) -> &[u8] {
        if self.piece != piece {
            piece.clone_into(&mut self.piece);
            self.packed = compress(piece).unwrap_or_default();
            if self.packed.is_empty() {
                push_literals(&mut self.packed, piece);
            }
        }
        &self.packed
    }
}

/// Decompresses `input`; `None` unless the result is exactly `len` bytes long.
pub(crate) fn decompress(input: &[u8], len: usize) -> Option<Vec<u8>> {
    if len > input.len().saturating_mul(MAX_GROWTH) {
        return None;
    }
    let mut out = vec![0; len];
    (expand(input, &mut out, 0)? == (input.len(), len)).then_some(out)
}

/// Decompresses into `out` from `at` on, until either ends or would end within a run. Returns the positions in both; `None`
/// if the input is invalid.
pub(super) fn expand(whole: &[u8], out: &mut [u8], mut at: usize) -> Option<(usize, usize)> {
    let mut input = whole;
    let len = out.len();
    while let Some((&control, rest)) = input.split_first() {
        let control = usize::from(control);
        if control < MAX_LITERALS {
            let room = out.get_mut(at..)?;
            if control >= rest.len().min(room.len()) {
                break;
            }
            let (literals, behind) = rest.split_at(control + 1);
            match (room.first_chunk_mut::<BLOCK>(), rest.first_chunk::<BLOCK>()) {
                (Some(room), Some(block)) => *room = *block,
                _ => room.get_mut(..literals.len())?.copy_from_slice(literals),
            }
            at += literals.len();
            input = behind;
        } else {
            let (extra, low, rest) = match (control >> 5, rest) {
                (7, [extra, low, rest @ ..]) => (extra, *low, rest),
                (..7, [low, rest @ ..]) => (&0, *low, rest),
                _ => break,
            };
            let count = (control >> 5) + usize::from(*extra) + 2;
            let distance = ((control & 0x1f) << 8 | usize::from(low)) + 1;
            let from = at.checked_sub(distance)?;
            let end = at + count;
            if end > len {
                break;
            }
            if count <= BLOCK && distance >= BLOCK && at + BLOCK <= len {
                out.copy_within(from..from + BLOCK, at);
                at = end;
            }
            // If the source overlaps the output, it is a pattern, which doubles with each copy.
            while at < end {
                let copied = (at - from).min(end - at);
                out.copy_within(from..from + copied, at);
                at += copied;
            }
            input = rest;
        }
    }
    Some((whole.len() - input.len(), at))
}

/// Number of bytes at the start of `a` that are also at the start of `b`, which is not shorter.
fn common_prefix(a: &[u8], b: &[u8]) -> usize {
    let words = a.as_chunks::<8>().0.iter().zip(b.as_chunks::<8>().0);
    for (nth, (a, b)) in words.enumerate() {
        let differing = u64::from_le_bytes(*a) ^ u64::from_le_bytes(*b);
        if differing != 0 {
            return nth * 8 + differing.trailing_zeros() as usize / 8;
        }
    }
    let rest = a.len() / 8 * 8;
    rest + a[rest..].iter().zip(&b[rest..]).take_while(|(a, b)| a == b).count()
}

/// The bytes at `at`, the shortest match, if another one follows: a load of four bytes is faster than one of
/// three.
fn three_bytes(input: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_le_bytes(*input.get(at..)?.first_chunk()?) << 8)
}

fn hash(three_bytes: u32, bits: u32) -> usize {
    (three_bytes.wrapping_mul(0x9e37_79b1) >> (32 - bits)) as usize
}

fn push_literals(out: &mut Vec<u8>, literals: &[u8]) {
    for run in literals.chunks(MAX_LITERALS) {
        out.push(run.len() as u8 - 1);
        out.extend_from_slice(run);
    }
}

fn push_match(out: &mut Vec<u8>, len: usize, distance: usize) {
    let (len, offset) = (len - 2, distance - 1);
    let high = (offset >> 8) as u8;
    if len < 7 {
        out.push((len as u8) << 5 | high);
    } else {
        out.extend([7 << 5 | high, (len - 7) as u8]);
    }
    out.push(offset as u8);
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn shrinks_what_repeats_and_refuses_what_does_not() {
        let text = b"the quick brown fox jumps over the lazy dog, the quick brown fox does".repeat(3);
        let packed = compress(&text).unwrap();
        assert!(packed.len() < text.len() / 2);
        assert_eq!(decompress(&packed, text.len()).unwrap(), text);

        let zeros = vec![0; 1_000_000];
        let packed = compress(&zeros).unwrap();
        assert!(packed.len() < 12_000);
        assert_eq!(decompress(&packed, zeros.len()).unwrap(), zeros);

        assert_eq!(compress(b"abcdefghijklmnopqrstuvwxyz"), None);
        assert_eq!(compress(b""), None);
        assert_eq!(compress(b"aaaa"), None);
    }

    /// The compressed form written by redis-server.
    #[test]
    fn a_match_may_overlap_its_own_output() {
        let packed = [1, b'a', b'a', 0xe0, 0x2f, 0, 1, b'a', b'a'];
        assert_eq!(decompress(&packed, 60).unwrap(), [b'a'; 60]);
    }

    #[test]
    fn nonsense_is_refused() {
        for (input, len) in [
            (&b"\x05abc"[..], 6),   // literals missing
            (b"\x00a\x20", 4),      // offset missing
            (b"\x00a\xe0\x01", 12), // offset of a long match missing
            (b"\x00a\x20\x01", 4),  // starts before the beginning
            (b"\x00a\x20\x00", 3),  // longer than expected
            (b"\x00a\x20\x00", 5),  // shorter than expected
            (b"\x00a", usize::MAX), // longer than possible
        ] {
            assert_eq!(decompress(input, len), None);
        }
        assert_eq!(decompress(b"", 0), Some(Vec::new()));
    }

    proptest! {
        #[test]
        fn what_was_compressed_comes_back(pieces in prop::collection::vec((any::<u8>(), 0usize..400), 0..20), noise: Vec<u8>) {
            let mut input: Vec<u8> = pieces.iter().flat_map(|&(byte, len)| vec![byte; len]).collect();
            input.extend(&noise);
            input.extend_from_within(..);
            if let Some(packed) = compress(&input) {
                prop_assert!(packed.len() + MIN_GAIN <= input.len());
                prop_assert_eq!(decompress(&packed, input.len()), Some(input));
            }
        }

        #[test]
        fn decompressing_any_bytes_never_panics(input: Vec<u8>, len in 0usize..5000) {
            if let Some(out) = decompress(&input, len) {
                prop_assert_eq!(out.len(), len);
            }
        }
    }
}
