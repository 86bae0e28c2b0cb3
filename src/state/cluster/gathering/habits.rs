//! Which requests are known to be quick: those whose command, or script, this node's clients use often, unless it has been slow lately.

use std::sync::atomic::{AtomicI64, AtomicU8, Ordering::Relaxed};

/// A command that takes longer is slow. Shorter times are often those of a thread that has lost its core.
pub(crate) const SLOW_NS: u64 = 30_000_000;
/// A command counts as slow for so many times as long as it has taken, so a host spends little of its time on surprises.
const MEMORY_FACTOR: u64 = 2000;
/// So many uses make a habit. [`Habits::fade`] takes one away.
const USES: u8 = 16;
/// Commands have slots of their own. Scripts share as many further ones, by their hashes.
const SLOTS: usize = 1024;

pub(crate) struct Habits {
    /// They stop just above [`USES`], so that usual requests only read them, and a habit outlasts one fading.
    uses: Box<[AtomicU8]>,
    /// By command, as Unix time.
    slow_until_ms: Box<[AtomicI64]>,
}

/// Why a request may be slow.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Doubt {
    /// It is no habit yet. With its slot.
    Unusual(u16),
    /// It has been, or often is.
    Slow,
}

impl Default for Habits {
    fn default() -> Habits {
        Habits {
            uses: (0..2 * SLOTS).map(|_| AtomicU8::new(0)).collect(),
            slow_until_ms: (0..SLOTS).map(|_| AtomicI64::new(0)).collect(),
        }
    }
}

impl Habits {
    /// Judges a request by the number of its `command`, and the hash of its `script`.
    #[inline]
    pub(crate) fn doubt(&self, command: usize, script: Option<u32>, now_ms: i64) -> Option<Doubt> {
        if now_ms < self.slow_until_ms[command % SLOTS].load(Relaxed) {
            return Some(Doubt::Slow);
        }
        let slot = script.map_or(command % SLOTS, |hash| SLOTS + hash as usize % SLOTS);
        let uses = self.uses[slot].load(Relaxed);
        if uses == USES {
            self.uses[slot].store(USES + 1, Relaxed);
        }
        (uses < USES).then_some(Doubt::Unusual(slot as u16))
    }

    /// Counts an [unusual](Doubt::Unusual) request that has been answered.
    pub(crate) fn note_use(&self, slot: u16) {
        let _ = self.uses[usize::from(slot)]
            .try_update(Relaxed, Relaxed, |uses| (uses < USES).then_some(uses + 1));
    }

    /// Notes that a `command` has taken more than [`SLOW_NS`], at any node.
    #[cold]
    pub(crate) fn note_slow(&self, command: usize, nanos: u64) {
        let for_ms = (nanos / 1_000_000 * MEMORY_FACTOR) as i64;
        self.slow_until_ms[command % SLOTS].fetch_max(crate::state::unix_ms() + for_ms, Relaxed);
    }

    /// Call this once a second. What is used less often is no habit.
    pub(crate) fn fade(&self) {
        for uses in &self.uses {
            let _ = uses.try_update(Relaxed, Relaxed, |uses| uses.checked_sub(1));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_script_becomes_a_habit_by_use_until_one_is_slow() {
        let (habits, now_ms) = (Habits::default(), crate::state::unix_ms());
        for _ in 0..USES {
            let Some(Doubt::Unusual(slot)) = habits.doubt(7, Some(1), now_ms) else {
                panic!("it is trusted too soon")
            };
            habits.note_use(slot);
        }
        assert_eq!([1, 2].map(|script| habits.doubt(7, Some(script), now_ms).is_some()), [false, true]);
        habits.note_slow(7, SLOW_NS);
        assert_eq!(
            [now_ms, now_ms + 3_600_000].map(|at_ms| habits.doubt(7, Some(1), at_ms)),
            [Some(Doubt::Slow), None]
        );
    }
}
