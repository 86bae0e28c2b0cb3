//! Draws entries at random: candidates for eviction, and entries with an expiry.

use super::Db;
use crate::entry::Entry;
use crate::hasher::hash;
use crate::table::Keyed;
use smallvec::SmallVec;

impl Db {
    /// About `count` random entries as candidates for eviction; with `volatile`, only entries with an expiry.
    /// Pinned entries are none. The result is empty only if there is no candidate at all.
    pub fn sample(&mut self, rng: &mut fastrand::Rng, volatile: bool, count: usize) -> SmallVec<&Entry, 16> {
        let is_candidate = |entry: &&Entry| (!volatile || entry.expires_at().is_some()) && !entry.is_pinned();
        if volatile && self.volatile * 2 < self.len() {
            let draws = 0..count.min(self.volatile);
            let drawn: SmallVec<u32, 16> =
                draws.filter_map(|_| self.draw_volatile(rng).map(|(h, _)| h)).collect();
            let found: SmallVec<_, _> =
                drawn.into_iter().filter_map(|h| self.volatile_of(h)).filter(is_candidate).collect();
            if !found.is_empty() || self.volatile == 0 {
                return found;
            }
            let hashes = from_anywhere(rng, self.expiry_records()).filter_map(|at| self.expiry_record(at));
            return hashes.flat_map(|h| self.table.with_hash(h)).filter(is_candidate).take(count).collect();
        }
        let run = self.table.random_run(rng, count);
        // Without the prefetch, sequential cache misses would take most of the time of an eviction.
        run.iter().for_each(Entry::prefetch_head);
        let found: SmallVec<_, _> = run.iter().filter(is_candidate).collect();
        if !found.is_empty() || self.index.as_ref().is_some_and(|index| index.pinned >= self.len()) {
            return found;
        }
        let segments =
            from_anywhere(rng, self.table.segments().count()).filter_map(|at| self.table.segment(at));
        segments.flatten().filter(is_candidate).take(count).collect()
    }

    /// A random entry with an expiry. Entries with several records are more likely to be drawn.
    #[cfg(test)]
    pub(crate) fn random_volatile(&mut self, rng: &mut fastrand::Rng) -> Option<&Entry> {
        let (h, _) = self.draw_volatile(rng)?;
        self.volatile_of(h)
    }

    /// The hash and the expiry of a random key that has one. Drops the stale records it finds, so each causes a
    /// retry only once.
    pub fn draw_volatile(&mut self, rng: &mut fastrand::Rng) -> Option<(u32, i64)> {
        if self.volatile == 0 {
            return None;
        }
        // Hashes with expiring fields have records too, and may be far more numerous.
        let mut fielded = 0;
        while self.expiry_records() > 0 && fielded < 64 {
            let at = rng.usize(..self.expiry_records());
            let (wheel, at) = match (at.checked_sub(self.wheel.records()), &mut self.pruning) {
                (Some(at), Some(pruning)) => (&mut pruning.old, at),
                _ => (&mut self.wheel, at),
            };
            let h = wheel.get(at)?;
            let found = self.table.with_hash(h).filter(|entry| entry.next_expiry().is_some());
            match found.map(Entry::expires_at).max() {
                Some(Some(at_ms)) => return Some((h, at_ms)),
                Some(None) => fielded += 1,
                None => wheel.remove(at),
            }
        }
        self.table.iter().find_map(|entry| entry.expires_at().map(|at_ms| (hash(entry.key()), at_ms)))
    }

    fn volatile_of(&self, h: u32) -> Option<&Entry> {
        self.table.with_hash(h).find(|entry| entry.expires_at().is_some())
    }

    /// The hash in record `at` of [`Db::expiry_records`].
    fn expiry_record(&self, at: usize) -> Option<u32> {
        match at.checked_sub(self.wheel.records()) {
            Some(at) => self.pruning.as_ref()?.old.get(at),
            None => self.wheel.get(at),
        }
    }
}

/// All numbers below `end`, from a random one on.
fn from_anywhere(rng: &mut fastrand::Rng, end: usize) -> impl Iterator<Item = usize> + use<> {
    let start = rng.usize(..end.max(1));
    (start..end).chain(0..start)
}
