//! What a coordinator has learned from earlier transactions. It uses this to choose the locks of a transaction and how
//! it runs, so a wrong or missing entry only costs time.

use crate::state::sync::read_mostly::ReadMostly;
use hashbrown::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};

/// How long a key stays hot after two transactions have contended for it, in ns.
const HOT_NS: u64 = 1_000_000_000;
/// Maximum number of remembered keys, and of remembered scripts.
const MAX_KNOWN: usize = 4096;

/// The contended keys, and the keys that scripts change.
#[derive(Default)]
pub(crate) struct Contention {
    /// Until when each key is hot, by its fingerprint.
    hot: ReadMostly<HashMap<u64, AtomicU64>>,
    /// A time at which all keys have cooled down. After that, none is looked up.
    until_ns: AtomicU64,
    /// By the fingerprint of a script: a bit for each declared key that it has ever changed. Bit 63 stands for all
    /// further keys.
    written: ReadMostly<HashMap<u64, u64>>,
}

impl Contention {
    /// For a node with so many `workers`.
    pub(crate) fn new(workers: usize) -> Contention {
        Contention {
            hot: ReadMostly::new(workers),
            until_ns: AtomicU64::new(0),
            written: ReadMostly::new(workers),
        }
    }

    /// Marks these `keys` as hot, because transactions have contended for them.
    pub(crate) fn note(&self, keys: &[u64], now_ns: u64) {
        if keys.is_empty() {
            return;
        }
        let until_ns = now_ns + HOT_NS;
        // Every transaction reads this, so it is set far ahead in order to be written rarely.
        if self.until_ns.load(Ordering::Relaxed) < until_ns {
            self.until_ns.store(until_ns + HOT_NS, Ordering::Relaxed);
        }
        if self.renew(keys, until_ns) {
            return;
        }
        let mut hot = self.hot.write();
        if hot.len() >= MAX_KNOWN {
            // Drop the older entries. The hottest keys are noted most often, so they stay.
            let mean_ns: u64 =
                hot.values().map(|until_ns| until_ns.load(Ordering::Relaxed) / hot.len() as u64 + 1).sum();
            hot.retain(|_, until_ns| *until_ns.get_mut() > mean_ns);
        }
        hot.extend(keys.iter().map(|key| (*key, AtomicU64::new(until_ns))));
    }

    /// Keeps known `keys` hot without holding up other workers. False if one is not known.
    fn renew(&self, keys: &[u64], until_ns: u64) -> bool {
        let hot = self.hot.read();
        for key in keys {
            let Some(known) = hot.get(key) else { return false };
            known.store(until_ns, Ordering::Relaxed);
        }
        true
    }

    /// Those of the `keys` that are hot, in ascending order.
    pub(crate) fn hot_among(&self, keys: impl Iterator<Item = u64>, now_ns: u64) -> Vec<u64> {
        if now_ns >= self.until_ns.load(Ordering::Relaxed) {
            return Vec::new();
        }
        let hot = self.hot.read();
        let mut found =
            Vec::from_iter(keys.filter(|key| {
                hot.get(key).is_some_and(|until_ns| now_ns < until_ns.load(Ordering::Relaxed))
            }));
        found.sort_unstable();
        found
    }

    /// Tells for each position among its declared keys whether a `script` has ever changed that key.
    pub(crate) fn written_by(&self, script: u64) -> impl Fn(usize) -> bool + use<> {
        let bits = self.written.read().get(&script).copied().unwrap_or(0);
        move |position| bits & bit(position) != 0
    }

    /// Whether a `script` has run to its end here.
    pub(crate) fn knows(&self, script: u64) -> bool {
        self.written.read().contains_key(&script)
    }

    /// Notes that a `script` has changed its declared keys at these `positions`.
    pub(crate) fn note_written(&self, script: u64, positions: impl Iterator<Item = usize>) {
        let bits = positions.fold(0, |bits, position| bits | bit(position));
        if self.written.read().get(&script).is_some_and(|known| known & bits == bits) {
            return;
        }
        let mut written = self.written.write();
        if written.len() >= MAX_KNOWN {
            written.clear();
        }
        *written.entry(script).or_default() |= bits;
    }
}

fn bit(position: usize) -> u64 {
    1 << position.min(63)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::sync::worker::run_beside;

    #[test]
    fn keys_cool_down_unless_they_are_noted_again() {
        let contention = Contention::default();
        let hot = |now_ns| contention.hot_among([3, 2, 1].into_iter(), now_ns);
        contention.note(&[1, 3], 0);
        contention.note(&[3], 5);
        assert_eq!(hot(HOT_NS - 1), [1, 3]);
        assert_eq!(hot(HOT_NS), [3]);
        assert!(hot(HOT_NS + 5).is_empty());
    }

    #[test]
    fn a_flood_of_keys_is_bounded_and_leaves_the_hottest() {
        let contention = Contention::default();
        for key in 1..3 * MAX_KNOWN as u64 {
            let now_ns = key * 1000;
            contention.note(&[0], now_ns);
            contention.note(&[key], now_ns);
            assert_eq!(contention.hot_among([0, key].into_iter(), now_ns), [0, key]);
            assert!(contention.hot.read().len() <= MAX_KNOWN);
        }
    }

    #[test]
    fn the_writes_of_a_script_add_up() {
        let contention = Contention::default();
        contention.note_written(7, 1..2);
        contention.note_written(7, 100..101);
        assert_eq!([0, 1, 62, 63, 500].map(contention.written_by(7)), [false, true, false, true, true]);
        assert!(!contention.written_by(8)(1));
    }

    #[test]
    fn to_note_what_is_known_waits_for_no_other_worker() {
        let contention = Contention::new(2);
        let note = |now_ns| {
            contention.note(&[1], now_ns);
            contention.note_written(7, 0..2);
        };
        note(0);
        run_beside((contention.hot.read(), contention.written.read()), 1, || note(5 * HOT_NS));
        assert_eq!(contention.hot_among(0..3, 5 * HOT_NS), [1]);
    }
}
