//! The hash function for keys, fields and members.
//!
//! It is seeded per process, so that clients cannot choose colliding keys. The nodes of a cluster may share a
//! [seed], which makes cursors valid on all of them. 32 bits are sufficient, because tables are split by some
//! of them and each segment stays small.
//!
//! Invariant: a seed and a key give the same hash on every processor and in every version of Shoal, as a scan goes on
//! at another node after a failover. The function is the one that aHash 0.8 uses on 64-bit processors without AES
//! instructions. It is written out here because that library's output may change with the target and the version.

use parking_lot::Mutex;
use std::sync::LazyLock;

/// The second 256 bits of the fraction of pi: they turn a seed with few set bits into one with many.
const PI: [u64; 4] =
    [0x4528_21e6_38d0_1377, 0xbe54_66cf_34e9_0c6c, 0xc0ac_29b7_c97c_50dd, 0x3f84_d5b5_b547_0917];
/// The multiplier of Knuth's linear congruential generator for 64 bits.
const MULTIPLIER: u64 = 6_364_136_223_846_793_005;

static SHARED: Mutex<Option<[u64; 4]>> = Mutex::new(None);
static USED: LazyLock<[u64; 4]> = LazyLock::new(|| {
    given_seed().unwrap_or_else(|| [0_u8, 1, 2, 3].map(|word| ahash::RandomState::new().hash_one(word)))
});
static SEED: LazyLock<Seed> = LazyLock::new(|| Seed::new(*USED));
/// It must tell nothing of the seed, as clients see it.
static PROCESS: LazyLock<u64> = LazyLock::new(|| ahash::RandomState::new().hash_one(0_u8));

/// Sets the hash seed of this process. Has no effect once anything has been hashed.
pub fn seed(seed: [u64; 4]) {
    *SHARED.lock() = Some(seed);
}

/// The seed that was last [set](seed).
pub fn given_seed() -> Option<[u64; 4]> {
    *SHARED.lock()
}

/// A random number that stands for the order of this process's tables; `None` if it uses the seed that was [set](seed),
/// and so has the order of the other nodes.
pub fn private_order() -> Option<u64> {
    let used = *USED;
    (given_seed() != Some(used)).then(|| *PROCESS)
}

/// The hash by which a [`Table`](super::table::Table) files `key`.
#[inline]
pub fn hash(key: &[u8]) -> u32 {
    SEED.hash(key)
}

/// The hash by which a table of hashbrown files `key`.
#[inline]
pub fn wide_hash(key: &[u8]) -> u64 {
    spread(hash(key))
}

/// Widens a [`hash`] for hashbrown, which uses both ends of its 64 bits.
#[inline]
pub(super) fn spread(h: u32) -> u64 {
    u64::from(h) << 32 | u64::from(h)
}

struct Seed {
    pad: u64,
    start: u64,
    low: u64,
    high: u64,
}

impl Seed {
    fn new([pad, start, low, high]: [u64; 4]) -> Seed {
        Seed { pad: pad ^ PI[0], start: start ^ PI[1], low: low ^ PI[2], high: high ^ PI[3] }
    }

    #[inline]
    fn hash(&self, key: &[u8]) -> u32 {
        let length = key.len() as u64;
        let mut state = fold(length ^ self.start, MULTIPLIER).wrapping_add(length).wrapping_mul(MULTIPLIER);
        if let Some((_, last)) = key.split_last_chunk().filter(|(before, _)| !before.is_empty()) {
            state = self.absorb(state, halves(last));
            for block in key[..key.len() - 1].as_chunks().0 {
                state = self.absorb(state, halves(block));
            }
        } else {
            state = self.absorb(state, ends(key));
        }
        (fold(state, self.pad).rotate_left(state as u32 & 63) >> 32) as u32
    }

    #[inline]
    fn absorb(&self, state: u64, (low, high): (u64, u64)) -> u64 {
        (state.wrapping_add(self.pad) ^ fold(low ^ self.low, high ^ self.high)).rotate_left(23)
    }
}

/// The two halves of the full product, combined.
#[inline]
fn fold(a: u64, b: u64) -> u64 {
    let product = u128::from(a) * u128::from(b);
    product as u64 ^ (product >> 64) as u64
}

#[inline]
fn halves(block: &[u8; 16]) -> (u64, u64) {
    let both = u128::from_le_bytes(*block);
    (both as u64, (both >> 64) as u64)
}

/// The beginning and the end of a key of up to 16 bytes, which together cover all of it.
#[inline]
fn ends(key: &[u8]) -> (u64, u64) {
    if key.len() > 8
        && let (Some(first), Some(last)) = (key.first_chunk(), key.last_chunk())
    {
        return (u64::from_le_bytes(*first), u64::from_le_bytes(*last));
    }
    if let (Some(first), Some(last)) = (key.first_chunk(), key.last_chunk()) {
        return (u32::from_le_bytes(*first).into(), u32::from_le_bytes(*last).into());
    }
    match *key {
        [first, second] => (u16::from_le_bytes([first, second]).into(), second.into()),
        [first, second, last] => (u16::from_le_bytes([first, second]).into(), last.into()),
        [only] => (only.into(), only.into()),
        _ => (0, 0),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected values are those of aHash 0.8.12 on x86-64, which released nodes use. If they change, a scan
    /// misses keys while a cluster is upgraded.
    #[test]
    fn hashes_never_change() {
        let seed = Seed::new([1, 2, 3, 4]);
        let bytes: Vec<u8> = (0..300_u32).map(|at| (at * 37 + 11) as u8).collect();
        let known = [
            (0, 0xbe39_2f95),
            (1, 0xc894_b18a),
            (3, 0x6546_63d4),
            (8, 0xe6f9_15f9),
            (16, 0x4325_8365),
            (17, 0x9c9b_014d),
            (32, 0xfa7d_5108),
            (300, 0xea48_1842),
        ];
        for (length, hash) in known {
            assert_eq!(seed.hash(&bytes[..length]), hash, "{length} bytes");
        }
        let all = (0..=300).fold(0_u32, |all, length| all.rotate_left(1) ^ seed.hash(&bytes[..length]));
        assert_eq!(all, 0xba49_1f95);
    }
}
