//! The values a key can hold.

pub mod bits;
mod block;
pub mod bloom;
pub mod geohash;
pub mod hash;
pub mod hyperloglog;
pub(crate) mod intset;
pub mod json;
pub mod lcs;
pub mod list;
pub mod listpack;
mod member;
pub mod set;
pub mod stream;
pub mod zset;

use std::ops::Range;

/// The elements from `start` to `stop`, both inclusive, of `len` ones. Negative indexes count from the end.
pub fn index_range(len: usize, start: i64, stop: i64) -> Range<usize> {
    let len = len as i64;
    let from_start = |index: i64| if index < 0 { index.saturating_add(len) } else { index };
    let start = from_start(start).clamp(0, len);
    let end = from_start(stop).saturating_add(1).clamp(start, len);
    start as usize..end as usize
}

/// Like [`index_range`], but for bytes and bits of strings, where an `end` before the first one means the
/// first, as in Redis.
pub fn string_range(len: usize, start: i64, end: i64) -> Range<usize> {
    index_range(len, start, end.max(-(len as i64)))
}

/// The maximum sizes of the small encodings of all types.
#[derive(Clone, Copy, Debug, Default)]
pub struct Limits {
    /// Of lists.
    pub list: list::ListLimits,
    /// Of hashes.
    pub hash: hash::HashLimits,
    /// Of sets.
    pub set: set::SetLimits,
    /// Of sorted sets.
    pub zset: zset::ZSetLimits,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_are_clamped_to_what_exists() {
        for (start, stop, elements, bytes) in [
            (0, -1, 0..5, 0..5),
            (1, 2, 1..3, 1..3),
            (-2, -1, 3..5, 3..5),
            (-100, 100, 0..5, 0..5),
            (4, 4, 4..5, 4..5),
            (5, 9, 5..5, 5..5),
            (3, 2, 3..3, 3..3),
            (-1, -2, 4..4, 4..4),
            (0, -6, 0..0, 0..1),
            (i64::MIN, i64::MAX, 0..5, 0..5),
            (i64::MAX, i64::MIN, 5..5, 5..5),
            (i64::MIN, i64::MIN, 0..0, 0..1),
        ] {
            assert_eq!(index_range(5, start, stop), elements, "{start} {stop}");
            assert_eq!(string_range(5, start, stop), bytes, "{start} {stop}");
        }
        assert_eq!((index_range(0, 0, -1), string_range(0, 0, -1)), (0..0, 0..0));
    }
}
