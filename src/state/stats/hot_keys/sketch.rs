//! The heaviest keys of a stream, in bounded memory: weighted lossy counting.
//!
//! When the table is full, its lighter half is dropped. A key that enters later may have had that much weight before,
//! which counts for its staying but not for its result. So a result is never too high, and is too low by at most
//! 2 / [`CAPACITY`] of the total weight.

use hashbrown::HashMap;

use crate::ordered::ColdSort;

/// Maximum keys in a sketch.
const CAPACITY: usize = 1024;
/// Keys are cut to this many bytes.
const MAX_KEY_BYTES: usize = 4096;

/// The weights of the heaviest keys.
#[derive(Default)]
pub(super) struct Sketch {
    keys: HashMap<Box<[u8]>, Weight>,
    /// Invariant: no key outside the table has had more weight.
    floor: u64,
}

struct Weight {
    /// The weight since the key entered the table.
    counted: u64,
    /// The most it may have had before.
    missed: u64,
}

impl Sketch {
    /// Adds `weight` to `key`.
    pub(super) fn add(&mut self, key: &[u8], weight: u64) {
        let key = &key[..key.len().min(MAX_KEY_BYTES)];
        if let Some(known) = self.keys.get_mut(key) {
            known.counted += weight;
            return;
        }
        if self.keys.len() == CAPACITY {
            let mut bounds: Vec<u64> = self.keys.values().map(|own| own.counted + own.missed).collect();
            let floor = *bounds.select_nth_unstable(CAPACITY / 2).1;
            self.keys.retain(|_, own| own.counted + own.missed > floor);
            debug_assert!(floor >= self.floor, "a key that was dropped earlier may be heavier");
            self.floor = floor;
        }
        self.keys.insert(key.into(), Weight { counted: weight, missed: self.floor });
    }

    /// The keys with their weights.
    pub(super) fn weights(&self) -> impl Iterator<Item = (&[u8], u64)> {
        self.keys.iter().map(|(key, own)| (&**key, own.counted))
    }
}

/// Keys with their weights, the heaviest first.
pub(crate) type Ranking = Vec<(Vec<u8>, u64)>;

/// Adds up the `weights` of each key, and returns the `count` heaviest that have any.
pub(super) fn heaviest<'k>(weights: impl Iterator<Item = (&'k [u8], u64)>, count: usize) -> Ranking {
    let mut sums: HashMap<&[u8], u64> = HashMap::new();
    weights.for_each(|(key, weight)| *sums.entry(key).or_default() += weight);
    let mut sums: Vec<(&[u8], u64)> = sums.into_iter().filter(|(_, sum)| *sum > 0).collect();
    sums.cold_sort_by_key(|(key, sum)| (std::cmp::Reverse(*sum), *key));
    sums.into_iter().take(count).map(|(key, sum)| (key.to_vec(), sum)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn heavy_keys_are_found_among_many_even_if_they_come_late() {
        let (mut sketch, mut rng, mut total) = (Sketch::default(), fastrand::Rng::with_seed(1), 0);
        for turn in 0..50_000_u32 {
            let weight = rng.u64(1..20);
            sketch.add(&turn.to_le_bytes(), weight);
            total += weight;
            if turn % 50 == 0 {
                sketch.add(if turn < 30_000 { &b"early"[..] } else { b"late" }, 10);
                total += 10;
            }
            assert!(sketch.keys.len() <= CAPACITY);
        }
        let found = heaviest(sketch.weights(), 2);
        assert_eq!([&*found[0].0, &*found[1].0], [&b"early"[..], b"late"]);
        for ((_, counted), weight) in found.into_iter().zip([6000, 4000]) {
            assert!((weight - 2 * total / CAPACITY as u64..=weight).contains(&counted), "{counted}");
        }
    }
}
