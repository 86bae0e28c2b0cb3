//! One plain Bloom filter of a chain: its dimensions, and which of its bits stand for an item.

use super::MAX_BYTES;
use super::bits::Bits;
use crate::murmur::{murmur32, murmur64};
use crate::prefetch::prefetch;
use smallvec::SmallVec;

// With more digits, some filters would have other dimensions than in Redis.
#[expect(clippy::approx_constant, reason = "see above")]
const LN_2: f64 = 0.693_147_180_559_945;
const LN_2_SQUARED: f64 = 0.480_453_013_918_201;
/// The least error rate that a double can express needs this many hashes.
const MAX_HASHES: u32 = 1075;
/// No link has as many bits, and the counts of all links add up to an integer of RESP.
const MAX_COUNT: u64 = 1 << 48;

/// The two hashes of an item, from which all its bits follow.
#[derive(Clone, Copy)]
pub(super) struct Hashes(u64, u64);

impl Hashes {
    #[inline]
    pub(super) fn of(item: &[u8], is_wide: bool) -> Hashes {
        if is_wide {
            let first = murmur64(item, 0xc6a4_a793_5bd1_e995);
            return Hashes(first, murmur64(item, first));
        }
        let first = murmur32(item, 0x9747_b28c);
        Hashes(first.into(), murmur32(item, first).into())
    }
}

/// All of a link but its bits.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Shape {
    pub bytes: u64,
    pub bits: u64,
    /// How many items have been added to it.
    pub items: u64,
    pub error_rate: f64,
    pub(crate) bits_per_item: f64,
    pub hashes: u32,
    pub capacity: u64,
    /// Old filters use two to this power of bits; 0 in others.
    pub(crate) power: u8,
}

impl Shape {
    /// The shape of an empty link, which may be beyond the limits. An old filter `rounds` its bits up to a power of two.
    pub(super) fn new(mut capacity: u64, error_rate: f64, rounds: bool) -> Shape {
        let bits_per_item = -error_rate.ln() / LN_2_SQUARED;
        let needed = capacity as f64 * bits_per_item;
        let (mut bits, mut power) = ((needed as u64).clamp(1, u64::MAX >> 2), 0);
        if rounds {
            power = bits.ilog2() as u8 + 1;
            bits = 1 << power;
            capacity = capacity.saturating_add(((bits as f64 - needed).trunc() / bits_per_item) as u64);
        }
        let (bits, hashes) = (bits.next_multiple_of(64), hashes_for(bits_per_item));
        Shape { bytes: bits / 8, bits, items: 0, error_rate, bits_per_item, hashes, capacity, power }
    }

    /// Whether its figures agree with each other, and are within the limits.
    pub(crate) fn is_valid(&self) -> bool {
        (1..=MAX_BYTES).contains(&self.bytes)
            && self.bits == self.bytes * 8
            && u32::from(self.power) <= self.bits.ilog2()
            && (self.error_rate > 0.0 && self.error_rate < 1.0)
            && (1..=MAX_HASHES).contains(&self.hashes)
            && self.hashes == hashes_for(self.bits_per_item)
            && (1..=MAX_COUNT).contains(&self.capacity)
            && self.items <= MAX_COUNT
    }

    /// The bits of an item, each as the index of a byte and a mask.
    #[inline]
    pub(super) fn probes(&self, Hashes(first, step): Hashes) -> impl Iterator<Item = (usize, u8)> + use<> {
        let used = if self.power == 0 { self.bits } else { 1 << self.power };
        (0..u64::from(self.hashes)).map(move |nth| {
            let bit = first.wrapping_add(nth.wrapping_mul(step)) % used;
            ((bit / 8) as usize, 1 << (bit % 8))
        })
    }
}

fn hashes_for(bits_per_item: f64) -> u32 {
    (LN_2 * bits_per_item).ceil() as u32
}

#[derive(Clone, PartialEq)]
pub struct Link {
    pub shape: Shape,
    /// Invariant: as many bytes as the shape says.
    pub(crate) bits: Bits,
}

impl Link {
    /// One without set bits; `None` if the shape is invalid.
    pub(super) fn new(shape: Shape) -> Option<Link> {
        shape.is_valid().then(|| Link { shape, bits: Bits::new(shape.bytes as usize) })
    }

    #[inline]
    pub(super) fn contains(&self, hashes: Hashes) -> bool {
        self.shape.probes(hashes).all(|(at, mask)| self.bits.byte(at) & mask != 0)
    }

    /// Sets the bits of an item; returns whether any was clear.
    #[inline]
    pub(super) fn insert(&mut self, hashes: Hashes) -> bool {
        debug_assert_eq!(self.bits.len() as u64, self.shape.bytes, "the bits do not fit the shape");
        // The bytes lie anywhere, and would otherwise be waited for one after the other.
        let probes: SmallVec<_, 16> =
            self.shape.probes(hashes).inspect(|(at, _)| prefetch(self.bits.byte(*at))).collect();
        let mut is_new = false;
        for &(at, mask) in &probes {
            if self.bits.byte(at) & mask == 0 {
                *self.bits.byte_mut(at) |= mask;
                is_new = true;
            }
        }
        self.shape.items += u64::from(is_new);
        is_new
    }
}
