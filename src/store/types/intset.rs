//! A sorted set of integers in one block, with the smallest width that fits its widest member.
//!
//! The bytes are exactly those of Redis's *intset*, because DUMP and RESTORE copy them unchanged:
//!
//! ```text
//! width u32 LE (2, 4 or 8) | members u32 LE | members, ascending, each `width` bytes LE
//! ```
//!
//! Adding a member that does not fit widens all members. They are never narrowed again, as in Redis: a set
//! that once contained a large number is likely to contain another.
//!
//! The owner limits the number of members.
//!
//! Invariant: `bytes` passes [`IntSet::validate`], or is only the header of an empty set.

use crate::defrag::Mover;

/// Size of the header in bytes.
const HEADER: usize = 8;

/// A sorted set of `i64`.
#[derive(Clone)]
pub(crate) struct IntSet {
    bytes: Vec<u8>,
}

impl Default for IntSet {
    fn default() -> Self {
        IntSet::new()
    }
}

impl std::fmt::Debug for IntSet {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_set().entries(self.iter()).finish()
    }
}

/// Size of a member in bytes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Width {
    Two = 2,
    Four = 4,
    Eight = 8,
}

impl Width {
    fn of(member: i64) -> Width {
        if i16::try_from(member).is_ok() {
            Width::Two
        } else if i32::try_from(member).is_ok() {
            Width::Four
        } else {
            Width::Eight
        }
    }
}

impl IntSet {
    /// An empty set.
    pub(crate) fn new() -> Self {
        IntSet { bytes: vec![Width::Two as u8, 0, 0, 0, 0, 0, 0, 0] }
    }

    /// Reads a set from untrusted bytes; `None` unless [`IntSet::validate`] accepts them.
    pub(crate) fn from_bytes(bytes: &[u8]) -> Option<Self> {
        IntSet::validate(bytes).then(|| IntSet { bytes: bytes.to_vec() })
    }

    /// The serialised set, as in DUMP.
    pub(crate) fn as_bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Whether `bytes` are exactly one well-formed set with at least one member, strictly ascending.
    pub(crate) fn validate(bytes: &[u8]) -> bool {
        let Some((&[w0, w1, w2, w3, n0, n1, n2, n3], members)) = bytes.split_first_chunk::<HEADER>() else {
            return false;
        };
        let width = u32::from_le_bytes([w0, w1, w2, w3]) as usize;
        let len = u32::from_le_bytes([n0, n1, n2, n3]) as usize;
        matches!(width, 2 | 4 | 8)
            && len > 0
            && len.checked_mul(width) == Some(members.len())
            && members.chunks_exact(width).map(read).is_sorted_by(|a, b| a < b)
    }

    /// Number of members.
    pub(crate) fn len(&self) -> usize {
        u32::from_le_bytes([self.bytes[4], self.bytes[5], self.bytes[6], self.bytes[7]]) as usize
    }

    /// Whether the set is empty.
    pub(crate) fn is_empty(&self) -> bool {
        self.bytes.len() == HEADER
    }

    /// Adds `member`; returns whether it is new. The owner keeps the number of members below 2^32.
    pub(crate) fn add(&mut self, member: i64) -> bool {
        if Width::of(member) > self.width() {
            self.widen(member);
            return true;
        }
        let Err(at) = self.search(member) else { return false };
        self.grow_by_one();
        match self.width() {
            Width::Two => insert(&mut self.bytes, at, (member as i16).to_le_bytes()),
            Width::Four => insert(&mut self.bytes, at, (member as i32).to_le_bytes()),
            Width::Eight => insert(&mut self.bytes, at, member.to_le_bytes()),
        }
        self.write_len(self.len() + 1);
        true
    }

    /// Removes `member`; returns whether it existed.
    pub(crate) fn remove(&mut self, member: i64) -> bool {
        let found = self.search(member);
        if let Ok(at) = found {
            self.remove_at(at);
        }
        found.is_ok()
    }

    /// Removes and returns the member at `index` in ascending order.
    pub(crate) fn remove_at(&mut self, index: usize) -> Option<i64> {
        let member = self.get(index)?;
        let at = self.offset(index);
        self.bytes.drain(at..at + self.width() as usize);
        self.write_len(self.len() - 1);
        if self.bytes.capacity() > self.bytes.len() * 2 {
            self.bytes.shrink_to(self.bytes.len());
        }
        Some(member)
    }

    /// Whether `member` is in the set.
    pub(crate) fn contains(&self, member: i64) -> bool {
        Width::of(member) <= self.width() && self.search(member).is_ok()
    }

    /// The member at `index` in ascending order.
    pub(crate) fn get(&self, index: usize) -> Option<i64> {
        if index >= self.len() {
            return None;
        }
        let at = self.offset(index);
        Some(read(&self.bytes[at..at + self.width() as usize]))
    }

    /// A uniformly random member.
    pub(crate) fn random(&self, rng: &mut fastrand::Rng) -> Option<i64> {
        if self.is_empty() { None } else { self.get(rng.usize(..self.len())) }
    }

    /// Iterates over the members in ascending order, from either end.
    pub(crate) fn iter(&self) -> impl DoubleEndedIterator<Item = i64> + ExactSizeIterator + Clone + '_ {
        self.bytes[HEADER..].chunks_exact(self.width() as usize).map(read)
    }

    /// Bytes allocated for the block.
    pub(crate) fn allocated_bytes(&self) -> usize {
        self.bytes.capacity()
    }

    fn width(&self) -> Width {
        match self.bytes[0] {
            2 => Width::Two,
            4 => Width::Four,
            _ => Width::Eight,
        }
    }

    fn offset(&self, index: usize) -> usize {
        HEADER + index * self.width() as usize
    }

    fn write_len(&mut self, len: usize) {
        debug_assert_eq!(self.offset(len), self.bytes.len());
        let len = u32::try_from(len).expect("owners convert long before 2^32 members");
        self.bytes[4..HEADER].copy_from_slice(&len.to_le_bytes());
    }

    /// The index of `member`, or its insertion position as an error.
    fn search(&self, member: i64) -> Result<usize, usize> {
        let members = &self.bytes[HEADER..];
        match self.width() {
            Width::Two => search::<2>(members, member),
            Width::Four => search::<4>(members, member),
            Width::Eight => search::<8>(members, member),
        }
    }

    /// Reserves space for one more member. Reserves only an eighth more than needed; doubling would often
    /// leave half unused. The allocator rounds up to multiples of 16 bytes.
    fn grow_by_one(&mut self) {
        let (len, width) = (self.bytes.len(), self.width() as usize);
        if self.bytes.capacity() < len + width {
            self.bytes.reserve_exact((len + width.max(len / 8)).next_multiple_of(16) - len);
        }
    }

    /// Converts all members to the width of `member`, which is less or greater than all of them.
    fn widen(&mut self, member: i64) {
        let width = Width::of(member) as usize;
        let mut wide = Vec::with_capacity(HEADER + (self.len() + 1) * width);
        wide.extend_from_slice(&[0; HEADER]);
        wide[0] = width as u8;
        let (below, above) = if member < 0 { (Some(member), None) } else { (None, Some(member)) };
        for each in below.into_iter().chain(self.iter()).chain(above) {
            wide.extend_from_slice(&each.to_le_bytes()[..width]);
        }
        let len = self.len() + 1;
        self.bytes = wide;
        self.write_len(len);
        debug_assert!(IntSet::validate(&self.bytes), "the new member belongs at one end");
    }

    /// Offers its memory.
    pub(crate) fn defragment(&mut self, mover: &mut Mover) {
        mover.vec(&mut self.bytes);
    }
}

/// Binary search over members of `W` bytes. The width is a constant, so that each probe is a single load.
fn search<const W: usize>(members: &[u8], member: i64) -> Result<usize, usize> {
    let (members, _) = members.as_chunks::<W>();
    members.binary_search_by_key(&member, |raw| read(raw))
}

/// Reads an integer of 2, 4 or 8 bytes.
#[inline]
fn read(raw: &[u8]) -> i64 {
    match *raw {
        [a, b] => i16::from_le_bytes([a, b]).into(),
        [a, b, c, d] => i32::from_le_bytes([a, b, c, d]).into(),
        [a, b, c, d, e, f, g, h] => i64::from_le_bytes([a, b, c, d, e, f, g, h]),
        _ => unreachable!("members are 2, 4 or 8 bytes wide"),
    }
}

/// Inserts a member of `W` bytes at `index`.
fn insert<const W: usize>(bytes: &mut Vec<u8>, index: usize, member: [u8; W]) {
    let (at, end) = (HEADER + index * W, bytes.len());
    bytes.extend_from_slice(&member);
    bytes.copy_within(at..end, at + W);
    bytes[at..at + W].copy_from_slice(&member);
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeSet;

    fn of(members: &[i64]) -> IntSet {
        let mut set = IntSet::new();
        members.iter().for_each(|&member| assert!(set.add(member)));
        set
    }

    #[test]
    fn bytes_are_those_of_redis() {
        // Taken from DUMP of redis 7.0.15 after SADD s 5 -1 300 / 70000 / -5000000000.
        assert_eq!(of(&[5, -1, 300]).as_bytes(), b"\x02\0\0\0\x03\0\0\0\xff\xff\x05\0\x2c\x01");
        assert_eq!(of(&[5, 70_000]).as_bytes(), b"\x04\0\0\0\x02\0\0\0\x05\0\0\0\x70\x11\x01\0");
        assert_eq!(
            of(&[5, -5_000_000_000]).as_bytes(),
            b"\x08\0\0\0\x02\0\0\0\x00\x0e\xfa\xd5\xfe\xff\xff\xff\x05\0\0\0\0\0\0\0"
        );
    }

    #[test]
    fn members_keep_the_widest_width_there_ever_was() {
        let mut set = of(&[1, i64::MAX, i64::MIN]);
        assert!(set.remove(i64::MAX) && set.remove(i64::MIN) && !set.remove(0));
        assert_eq!(set.as_bytes(), b"\x08\0\0\0\x01\0\0\0\x01\0\0\0\0\0\0\0");
        assert!(set.remove(1) && set.is_empty() && set.random(&mut fastrand::Rng::new()).is_none());
    }

    #[test]
    fn foreign_bytes_are_checked() {
        let good = of(&[1, 2, 3]);
        assert_eq!(IntSet::from_bytes(good.as_bytes()).expect("valid").iter().collect::<Vec<_>>(), [1, 2, 3]);
        for (bytes, flaw) in [
            (&b""[..], "no header"),
            (b"\x02\0\0\0\0\0\0", "short header"),
            (b"\x02\0\0\0\0\0\0\0", "no member"),
            (b"\x03\0\0\0\x01\0\0\0\x01\0\x01", "width"),
            (b"\0\0\0\0\x01\0\0\0", "width 0"),
            (b"\x02\0\0\0\x02\0\0\0\x01\0", "a member missing"),
            (b"\x02\0\0\0\x01\0\0\0\x01\0\x02\0", "a member too many"),
            (b"\x08\0\0\0\xff\xff\xff\xff\x01\0", "a length past the end"),
            (b"\x02\0\0\0\x02\0\0\0\x02\0\x01\0", "descending"),
            (b"\x02\0\0\0\x02\0\0\0\x01\0\x01\0", "twice the same"),
        ] {
            assert!(IntSet::from_bytes(bytes).is_none(), "{flaw}");
        }
    }

    #[test]
    fn draws_are_fair() {
        let set = of(&[-5, 0, 7, 100, 1 << 40]);
        let mut rng = fastrand::Rng::with_seed(3);
        let mut drawn = std::collections::BTreeMap::<i64, u32>::new();
        (0..10_000).for_each(|_| *drawn.entry(set.random(&mut rng).expect("not empty")).or_default() += 1);
        assert!(drawn.len() == 5 && drawn.values().all(|n| n.abs_diff(2_000) < 200), "{drawn:?}");
    }

    /// Integers close to the limits of the widths.
    fn member() -> impl Strategy<Value = i64> {
        prop_oneof![
            -40..40i64,
            any::<i16>().prop_map(i64::from),
            any::<i64>(),
            prop::sample::select(vec![
                -32_769,
                -32_768,
                32_767,
                32_768,
                i64::MIN,
                i64::MAX,
                1 << 31,
                -(1 << 31) - 1
            ]),
        ]
    }

    proptest! {
        #[test]
        fn behaves_as_an_ordered_set(steps in prop::collection::vec((member(), 0..4u8), 0..300)) {
            let (mut set, mut model) = (IntSet::new(), BTreeSet::new());
            for (member, what) in steps {
                match what {
                    0 => prop_assert_eq!(set.remove(member), model.remove(&member)),
                    1 if !model.is_empty() => {
                        let at = member.unsigned_abs() as usize % model.len();
                        let nth = *model.iter().nth(at).expect("below the length");
                        prop_assert_eq!(set.remove_at(at), Some(nth));
                        model.remove(&nth);
                    }
                    _ => prop_assert_eq!(set.add(member), model.insert(member)),
                }
                prop_assert_eq!(set.contains(member), model.contains(&member));
                prop_assert_eq!(set.len(), model.len());
                prop_assert_eq!(set.is_empty(), model.is_empty());
                prop_assert!(set.is_empty() || IntSet::validate(set.as_bytes()));
            }
            prop_assert!(set.iter().eq(model.iter().copied()));
            prop_assert!(set.iter().rev().eq(model.iter().rev().copied()));
            prop_assert_eq!(set.get(usize::MAX), None);
            prop_assert!((0..=model.len()).map(|i| set.get(i)).eq(
                model.iter().copied().map(Some).chain([None])));
        }

        #[test]
        fn validate_never_panics(bytes in prop::collection::vec(prop_oneof![Just(0u8), Just(2), Just(1), any::<u8>()], 0..40)) {
            if let Some(set) = IntSet::from_bytes(&bytes) {
                prop_assert_eq!(set.iter().count(), set.len());
            }
        }
    }
}
