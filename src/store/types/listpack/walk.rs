//! Skipping over entries of a listpack without decoding them, and searching among them.
//!
//! The length of an entry is known only from its first bytes, so a walk is a chain of dependent loads. Two
//! techniques avoid this:
//!
//! - Entries of a collection tend to have the same lengths. [`walk`] predicts that the next groups are as
//!   long as the last one and checks four predictions at once, with independent loads.
//! - A search looks for the encoded bytes of an entry, as in any text ([`find_spelled`]), at many offsets at
//!   once. Only if there is a match does a walk check that it is an entry and not the middle of one.
//!
//! This file knows nothing of header and count. Invariant: `bytes` are entries of a valid listpack, and
//! positions are those of entries.

use super::entry::{Needle, entry_end, short_len};

/// Number of groups of entries that are checked against a prediction at once.
const LEAP: usize = 4;

/// Number of bytes from which checking many offsets at once is faster than checking each entry.
const WORTHWHILE: usize = 256;

/// Skips groups of `GROUP` entries starting at `at`: up to `most` groups, and none that begins at or after
/// `limit`. Only the last group before the end of `bytes` may be incomplete.
///
/// Returns the final position and the number of skipped groups.
fn walk<const GROUP: usize>(bytes: &[u8], mut at: usize, limit: usize, most: usize) -> (usize, usize) {
    let mut left = most;
    while at < limit && left > 0 {
        let mut lens = [0; GROUP];
        let mut next = at;
        for len in &mut lens {
            if next >= bytes.len() {
                break;
            }
            let end = entry_end(bytes, next);
            *len = end - next;
            next = end;
        }
        at = next;
        left -= 1;
        let stride: usize = lens.iter().sum();
        while left >= LEAP && limit.saturating_sub(at) >= LEAP * stride && alike(&bytes[at..], stride, &lens)
        {
            at += LEAP * stride;
            left -= LEAP;
        }
    }
    (at, most - left)
}

/// Whether the entries at the start of `bytes` have these lengths, in every group.
#[inline]
fn alike<const GROUP: usize>(bytes: &[u8], stride: usize, lens: &[usize; GROUP]) -> bool {
    let mut equal = true;
    for nth in 0..LEAP {
        let mut at = nth * stride;
        for &len in lens {
            // If the length of one entry differs, the later ones are read at wrong offsets, but the result is
            // already false.
            equal &= short_len(bytes[at]) == len;
            at += len;
        }
    }
    equal
}

/// Skips `count` entries starting at `at`, or all up to the end of `bytes`.
pub(super) fn pass(bytes: &[u8], at: usize, count: usize) -> usize {
    walk::<1>(bytes, at, bytes.len(), count).0
}

/// Position of the first entry with the text of `needle`. Compares the entry at `from`, then skips `skip`
/// entries after each comparison. Also returns how many of the compared entries precede it.
pub(super) fn find(bytes: &[u8], from: usize, needle: &Needle<'_>, skip: usize) -> Option<(usize, usize)> {
    let Some(entry) = needle.spelled().filter(|_| bytes.len() - from >= WORTHWHILE) else {
        return compare_each(bytes, (from, 0), needle, skip);
    };
    let (mut known, mut index) = (from, 0);
    let mut at = from;
    for _ in 0..3 {
        at = find_spelled(bytes, at, entry)?;
        let (reached, passed) = match skip {
            0 => walk::<1>(bytes, known, at, usize::MAX),
            1 => walk::<2>(bytes, known, at, usize::MAX),
            _ => break,
        };
        index += passed;
        if reached == at {
            return Some((at, index));
        }
        (known, at) = (reached, at + 1);
    }
    // Too many false matches: compare entry by entry instead.
    compare_each(bytes, (known, index), needle, skip)
}

/// Like [`find`], from a position with an index.
fn compare_each(
    bytes: &[u8],
    from: (usize, usize),
    needle: &Needle<'_>,
    skip: usize,
) -> Option<(usize, usize)> {
    let ((mut at, mut index), end) = (from, bytes.len());
    while at < end {
        let mut next = entry_end(bytes, at);
        if needle.is_at(bytes, at, next) {
            return Some((at, index));
        }
        for _ in 0..skip {
            if next >= end {
                return None;
            }
            next = entry_end(bytes, next);
        }
        (at, index) = (next, index + 1);
    }
    None
}

/// The first offset from `from` on at which `bytes` contain `entry`, which has at least four bytes.
///
/// Comparing the end of the entry, two bytes of text and the length, excludes most others, because similar
/// names differ at the end.
fn find_spelled(bytes: &[u8], from: usize, entry: &[u8]) -> Option<usize> {
    // AVX2 checks twice as many offsets at once in half the time, which saves a sixth of an HGET in a
    // hash of 50 fields.
    #[cfg(target_arch = "x86_64")]
    if is_x86_feature_detected!("avx2") {
        // SAFETY: the processor supports the instructions the function is compiled for.
        return unsafe { find_spelled_avx2(bytes, from, entry) };
    }
    find_spelled_in(bytes, from, entry)
}

#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "avx2")]
fn find_spelled_avx2(bytes: &[u8], from: usize, entry: &[u8]) -> Option<usize> {
    find_spelled_in(bytes, from, entry)
}

#[inline(always)]
fn find_spelled_in(bytes: &[u8], from: usize, entry: &[u8]) -> Option<usize> {
    /// Number of offsets checked at once.
    const LANES: usize = 32;
    let &[.., a, b, c] = entry else { return None };
    let ends = bytes.get(from + entry.len() - 3..)?;
    let places = ends.len().checked_sub(2)?;
    // Compare the length first: it rarely occurs anywhere but at the ends of entries.
    let first = |at: usize, window: &[u8]| {
        let is_spelled =
            |at: &usize| ends[at + 1] == b && ends[*at] == a && bytes[from + at..].starts_with(entry);
        memchr::memchr_iter(c, &window[2..]).map(|lane| at + lane).find(is_spelled).map(|at| from + at)
    };
    if places < LANES {
        return first(0, ends);
    }
    let mut at = 0;
    loop {
        let window = ends[at..].first_chunk::<{ LANES + 2 }>()?;
        let mut any = false;
        for lane in 0..LANES {
            any |= (window[lane] == a) & (window[lane + 1] == b) & (window[lane + 2] == c);
        }
        if any && let Some(found) = first(at, window) {
            return Some(found);
        }
        if at + LANES >= places {
            return None;
        }
        // The last window overlaps the previous one.
        at = (at + LANES).min(places - LANES);
    }
}
