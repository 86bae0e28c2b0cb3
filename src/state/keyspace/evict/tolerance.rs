//! By how much memory may exceed its limit for a short period, because other nodes have yet to evict their share, or
//! notifications of evicted keys have yet to be sent. Without this, the next write would evict for the same excess again.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicI64, AtomicUsize};

/// The tolerated excess of a scope, which all threads share.
#[derive(Default)]
pub(super) struct Tolerance {
    bytes: AtomicUsize,
    /// The end of the period, as Unix time in ms.
    until_ms: AtomicI64,
}

/// What one thread tolerates on top of that. Keeping a small increase here saves a write to a counter that all workers read.
#[derive(Default)]
pub(super) struct OwnTolerance {
    bytes: usize,
    /// The end of the period in which `bytes` was set. A new period resets `bytes`.
    until_ms: i64,
}

/// The tolerance as a thread saw it before it evicted.
pub(super) struct SeenTolerance<'a> {
    shared: &'a Tolerance,
    own: &'a mut OwnTolerance,
    /// `None` if the period was over.
    shared_bytes: Option<usize>,
}

impl Tolerance {
    pub(super) fn read<'a>(&'a self, own: &'a mut OwnTolerance, now_ms: i64) -> SeenTolerance<'a> {
        let until_ms = self.until_ms.load(Relaxed);
        if own.until_ms != until_ms {
            *own = OwnTolerance { bytes: 0, until_ms };
        }
        let shared_bytes = (now_ms < until_ms).then(|| self.bytes.load(Relaxed));
        SeenTolerance { shared: self, own, shared_bytes }
    }

    /// Makes the period last at least until then.
    pub(super) fn extend_to(&self, until_ms: i64) {
        self.until_ms.fetch_max(until_ms, Relaxed);
    }
}

impl SeenTolerance<'_> {
    pub(super) fn is_in_period(&self) -> bool {
        self.shared_bytes.is_some()
    }

    pub(super) fn bytes(&self) -> usize {
        self.shared_bytes.map_or(0, |shared| shared + self.own.bytes)
    }

    /// Tolerates `bytes` from now on, plus at most `max_of_others` of what other threads have added since [`Tolerance::read`].
    /// An increase within the `slack` stays with this thread, and 0 leaves the shared figure as it is. If the period was over,
    /// a new one lasts until `until_ms`.
    pub(super) fn set(self, bytes: usize, slack: usize, max_of_others: usize, until_ms: i64) {
        if let Some(seen) = self.shared_bytes
            && (seen..=seen + slack).contains(&bytes)
        {
            self.own.bytes = bytes - seen;
        } else if bytes > 0 {
            self.own.bytes = 0;
            let _ = self.shared.bytes.try_update(Relaxed, Relaxed, |present| {
                let added_by_others = self.shared_bytes.map_or(0, |seen| present.saturating_sub(seen));
                Some(bytes + added_by_others.min(max_of_others))
            });
            if !self.is_in_period() {
                self.shared.until_ms.store(until_ms, Relaxed);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SLACK: usize = 100;

    #[test]
    fn an_excess_is_tolerated_until_the_period_ends_however_often_it_grows() {
        let (shared, mut own) = (Tolerance::default(), OwnTolerance::default());
        shared.read(&mut own, 0).set(1000, SLACK, 0, 500);
        shared.read(&mut own, 400).set(2000, SLACK, 0, 900);
        assert_eq!(shared.read(&mut own, 499).bytes(), 2000);
        assert_eq!(shared.read(&mut own, 500).bytes(), 0);
    }

    #[test]
    fn a_small_increase_stays_with_its_thread_and_ends_with_the_period() {
        let (shared, mut own, mut other) = <(Tolerance, OwnTolerance, OwnTolerance)>::default();
        shared.read(&mut own, 0).set(1000, SLACK, 0, 500);
        shared.read(&mut own, 1).set(1050, SLACK, 0, 501);
        assert_eq!((shared.read(&mut own, 2).bytes(), shared.read(&mut other, 2).bytes()), (1050, 1000));
        shared.read(&mut other, 600).set(300, SLACK, 0, 1100);
        assert_eq!(shared.read(&mut own, 601).bytes(), 300);
    }

    #[test]
    fn what_another_thread_has_added_meanwhile_is_kept_up_to_a_maximum() {
        let (shared, mut own, mut other) = <(Tolerance, OwnTolerance, OwnTolerance)>::default();
        shared.read(&mut own, 0).set(1000, SLACK, 0, 500);
        let seen = shared.read(&mut own, 1);
        shared.read(&mut other, 1).set(1700, SLACK, 0, 501);
        seen.set(1400, SLACK, 400, 501);
        assert_eq!(shared.read(&mut own, 2).bytes(), 1800);
    }
}
