//! Expiry of keys: a hierarchical timing wheel of key hashes.
//!
//! The design follows Varghese and Lauck (1987), with two savings. A record is only the four-byte hash of the
//! key, so it never dangles: the key is looked up when the record is due. And a record only guarantees a
//! check *no later* than the expiry. A key whose expiry is extended, like a sliding session on every access,
//! keeps its old record and gets a new one when that is due.
//!
//! Deleted keys leave stale records, which the owner prunes once they outnumber the live ones. A level takes
//! kilobytes, so a wheel with few records keeps them in a list instead.
//!
//! Invariant: for the hash of every key with an expiry there is a record no later than the earliest such
//! expiry.

use super::defrag::{Mover, join, split};

/// Length of a tick in ms, as a power of two: 128 ms.
const TICK_BITS: u32 = 7;
/// Number of slots per level, as a power of two.
const SLOT_BITS: u32 = 6;
const SLOTS: usize = 1 << SLOT_BITS;
/// 64^5 ticks of 128 ms are four years. Later times go to the last slot and are checked when that is due.
const LEVELS: usize = 5;

/// Maximum number of records kept in a list instead of the levels.
const FEW: usize = 32;
/// Number of records in a full block.
const BLOCK: usize = 64;

/// The records of one slot, in blocks, so that a slot with many records grows without being moved.
#[derive(Default)]
struct Slot {
    full: Vec<Box<[u32]>>,
    open: Vec<u32>,
}

impl Slot {
    fn push(&mut self, hash: u32) {
        self.open.push(hash);
        if self.open.len() == BLOCK {
            self.full.push(std::mem::take(&mut self.open).into());
        }
    }

    fn len(&self) -> usize {
        self.full.len() * BLOCK + self.open.len()
    }

    fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Removes and returns a block of records.
    fn take(&mut self) -> Vec<u32> {
        self.full.pop().map_or_else(|| std::mem::take(&mut self.open), Vec::from)
    }

    fn get(&self, at: usize) -> Option<&u32> {
        self.full.get(at / BLOCK).map_or(&*self.open, |block| block).get(at % BLOCK)
    }

    /// Removes the record at an index; the last record takes its place.
    fn remove(&mut self, at: usize) {
        if self.open.is_empty() {
            self.open = self.full.pop().map_or_else(Vec::new, Vec::from);
        }
        let last = self.open.pop();
        let block = self.full.get_mut(at / BLOCK).map_or(&mut *self.open, |block| block);
        if let (Some(place), Some(last)) = (block.get_mut(at % BLOCK), last) {
            *place = last;
        }
    }
}

/// Key hashes, ordered by the time at which to check them.
#[derive(Default)]
pub(crate) struct Wheel {
    /// The first tick whose records have not been returned yet.
    tick: u64,
    /// The records with their due ticks, as long as there are few of them. The levels are then empty.
    few: Vec<(u64, u32)>,
    levels: [Option<Box<[Slot; SLOTS]>>; LEVELS],
    /// Number of records per level.
    counts: [usize; LEVELS],
    records: usize,
}

impl Wheel {
    /// Number of records, including stale ones.
    pub(crate) fn records(&self) -> usize {
        self.records
    }

    /// Schedules a check of the keys with this hash once the clock has passed `at_ms`.
    pub(crate) fn add(&mut self, hash: u32, at_ms: i64, now_ms: i64) {
        if self.records == 0 {
            self.tick = tick(now_ms);
        }
        self.turn_back(now_ms);
        // A tick is due when it is over, so that the key has expired by the time of the check.
        let due = tick(at_ms);
        self.records += 1;
        if self.records <= FEW && self.few.len() == self.records - 1 {
            return self.few.push((due, hash));
        }
        for (due, hash) in std::mem::take(&mut self.few) {
            self.file(hash, due);
        }
        self.file(hash, due);
    }

    /// Adapts to a clock that was set back. Records may then be returned early, which is harmless.
    fn turn_back(&mut self, now_ms: i64) {
        self.tick = self.tick.min(tick(now_ms));
    }

    fn file(&mut self, hash: u32, due: u64) {
        let due = due.max(self.tick);
        let distance = due - self.tick;
        let level = (0..LEVELS).find(|&level| distance >> (SLOT_BITS * (level as u32 + 1)) == 0);
        let (level, due) = match level {
            Some(level) => (level, due),
            None => (LEVELS - 1, self.tick + (1 << (SLOT_BITS * LEVELS as u32)) - 1),
        };
        let slot = (due >> (SLOT_BITS * level as u32)) as usize % SLOTS;
        let slots =
            self.levels[level].get_or_insert_with(|| Box::new(std::array::from_fn(|_| Slot::default())));
        slots[slot].push(hash);
        self.counts[level] += 1;
    }

    /// Removes and returns some of the records due at `now_ms`; `None` if there are no more.
    ///
    /// The caller checks the keys and adds a new record for those that have not expired.
    pub(crate) fn due(&mut self, now_ms: i64) -> Option<Vec<u32>> {
        if self.records == 0 {
            return None;
        }
        let end = tick(now_ms);
        self.turn_back(now_ms);
        if !self.few.is_empty() {
            self.tick = end;
            let is_due = |(due, _): &mut (u64, u32)| *due < end;
            let records: Vec<u32> = self.few.extract_if(.., is_due).map(|(_, hash)| hash).collect();
            self.records -= records.len();
            return (!records.is_empty()).then_some(records);
        }
        while self.tick < end && self.records > 0 {
            // Slots of higher levels that begin with this tick are redistributed first, because their records
            // may be due in it.
            for level in (0..LEVELS).rev() {
                let bits = SLOT_BITS * level as u32;
                if self.counts[level] == 0 || self.tick & ((1 << bits) - 1) != 0 {
                    continue;
                }
                let slot = (self.tick >> bits) as usize % SLOTS;
                if let Some(slots) = &mut self.levels[level]
                    && !slots[slot].is_empty()
                {
                    let records = slots[slot].take();
                    self.records -= records.len();
                    self.counts[level] -= records.len();
                    if self.records == 0 {
                        self.levels = Default::default();
                    }
                    return Some(records);
                }
            }
            // While the low levels are empty, nothing is due before the next slot of the level above begins.
            let empty = self.counts.iter().take_while(|count| **count == 0).count() as u32;
            let step = SLOT_BITS * empty;
            self.tick = (((self.tick >> step) + 1) << step).min(end);
        }
        None
    }

    /// The record at an index from 0 to [`Wheel::records`].
    pub(crate) fn get(&self, at: usize) -> Option<u32> {
        if let Some((_, hash)) = self.few.get(at) {
            return Some(*hash);
        }
        let (level, slot, at) = self.locate(at)?;
        self.levels[level].as_ref()?[slot].get(at).copied()
    }

    /// Removes the record at an index; another record may take its place.
    pub(crate) fn remove(&mut self, at: usize) {
        if at < self.few.len() {
            self.few.swap_remove(at);
        } else if let Some((level, slot, at)) = self.locate(at)
            && let Some(slots) = &mut self.levels[level]
        {
            slots[slot].remove(at);
            self.counts[level] -= 1;
        } else {
            return;
        }
        self.records -= 1;
        if self.records == 0 {
            self.levels = Default::default();
        }
    }

    /// The level, slot and index within the slot of a record, given its index among the records in levels.
    fn locate(&self, mut at: usize) -> Option<(usize, usize, usize)> {
        for (level, slots) in self.levels.iter().enumerate() {
            if at >= self.counts[level] {
                at -= self.counts[level];
                continue;
            }
            for (slot, records) in slots.iter().flat_map(|slots| slots.iter()).enumerate() {
                if at < records.len() {
                    return Some((level, slot, at));
                }
                at -= records.len();
            }
        }
        None
    }

    /// Offers its allocations; returns whether it is done.
    pub(crate) fn defragment(&mut self, cursor: &mut u128, mover: &mut Mover) -> bool {
        let (first, mut block) = split(*cursor);
        if *cursor == 0 {
            mover.vec(&mut self.few);
            self.levels.iter_mut().flatten().for_each(|level| mover.boxed(level));
        }
        let slots = self.levels.iter_mut().flatten().flat_map(|level| level.iter_mut());
        for (nth, slot) in slots.enumerate().skip(first).filter(|(_, slot)| !slot.is_empty()) {
            if block == 0 {
                mover.vec(&mut slot.open);
                mover.vec(&mut slot.full);
            }
            while let Some(records) = slot.full.get_mut(block) {
                mover.slice(records);
                block += 1;
                if mover.is_spent() {
                    *cursor = join(nth, block);
                    return false;
                }
            }
            block = 0;
        }
        true
    }
}

fn tick(at_ms: i64) -> u64 {
    (at_ms.max(0) as u64) >> TICK_BITS
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn everything_falls_due_at_its_time_and_not_before() {
        let mut rng = fastrand::Rng::with_seed(3);
        let mut wheel = Wheel::default();
        let start = 1_700_000_000_000i64;
        // Record n is due at times[n]; earlier checks add it again, as the owner does.
        let mut times: Vec<i64> = (0..5000)
            .map(|_| {
                let bits = rng.u32(1..41);
                start + rng.i64(0..1 << bits)
            })
            .collect();
        for (n, &at_ms) in times.iter().enumerate() {
            wheel.add(n as u32, at_ms, start);
        }
        let (mut now, mut left) = (start, times.clone());
        while wheel.records() > 0 {
            now += rng.i64(1..2000 + (now - start) / 16);
            // If the clock is set forward and back, keys that are stored afterwards must expire on time, and not only
            // when the clock has caught up.
            if rng.u8(..16) == 0 {
                now -= rng.i64(0..=(now - start) / 4);
                let at_ms = now + rng.i64(0..2000);
                wheel.add(times.len() as u32, at_ms, now);
                times.push(at_ms);
                left.push(at_ms);
            }
            while let Some(records) = wheel.due(now) {
                for n in records {
                    let at_ms = times[n as usize];
                    if at_ms <= now {
                        left[n as usize] = i64::MAX;
                    } else {
                        wheel.add(n, at_ms, now);
                    }
                }
            }
            assert_eq!(wheel.records(), left.iter().filter(|&&at_ms| at_ms < i64::MAX).count());
            assert!(left.iter().all(|&at_ms| at_ms > now - 256));
        }
    }

    #[test]
    fn few_records_take_no_levels() {
        let mut wheel = Wheel::default();
        let start = 1_700_000_000_000;
        let levels = |wheel: &Wheel| wheel.levels.iter().flatten().count();
        for n in 0..FEW as u32 {
            wheel.add(n, start + 1000 * i64::from(n), start);
        }
        assert_eq!((wheel.records(), levels(&wheel)), (FEW, 0));
        assert_eq!(wheel.due(start + 999), Some(vec![0]));
        assert_eq!(wheel.due(start + 999), None);
        for n in 0..2 {
            wheel.add(100 + n, start + 500, start + 999);
        }
        assert!(levels(&wheel) > 0);
        let mut seen = Vec::new();
        while let Some(records) = wheel.due(start + 10_000_000) {
            seen.extend(records);
        }
        seen.sort_unstable();
        assert_eq!(seen, (1..FEW as u32).chain([100, 101]).collect::<Vec<_>>());
        assert_eq!((wheel.records(), levels(&wheel)), (0, 0));
    }
}
