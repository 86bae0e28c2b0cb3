//! The keys that a partition has lately removed for their TTLs. A distributed transaction with an earlier time would miss them
//! (`transaction/attempt/time.rs`).

use crate::state::transaction::KeyLocks;
use std::collections::VecDeque;

/// How many keys are told apart, and for how long. Earlier ones stand for any key.
const KEYS: usize = 128;
const MEMORY_MS: i64 = 2000;

#[derive(Default)]
pub(crate) struct Expired {
    /// Fingerprints, with the Unix times at which they have expired.
    latest: VecDeque<(u64, i64)>,
    /// The greatest of these times, and the greatest among the keys that are no longer listed.
    latest_ms: i64,
    forgotten_ms: i64,
}

impl Expired {
    /// Notes that the `key` with this fingerprint, or some of its fields, have expired `at_ms`.
    pub(crate) fn note(&mut self, key: u64, at_ms: i64) {
        while let Some(&(_, forgotten_ms)) = self.latest.front()
            && (self.latest.len() == KEYS || forgotten_ms < at_ms - MEMORY_MS)
        {
            self.latest.pop_front();
            self.forgotten_ms = self.forgotten_ms.max(forgotten_ms);
        }
        self.latest.push_back((key, at_ms));
        self.latest_ms = self.latest_ms.max(at_ms);
    }

    /// The latest time after `now_ms` at which a key of these `locks` may have expired.
    #[inline]
    pub(crate) fn after(&self, now_ms: i64, locks: &KeyLocks) -> Option<i64> {
        if self.latest_ms <= now_ms {
            return None;
        }
        let locked = self.latest.iter().filter(|(key, _)| locks.mode_of(*key).is_some());
        locked.map(|(_, at_ms)| *at_ms).chain([self.forgotten_ms]).max().filter(|at_ms| *at_ms > now_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::transaction::{Locks, Mode, Use};

    #[test]
    fn only_its_own_keys_concern_a_transaction_until_too_many_have_expired() {
        let locks_of = |lock| Locks::from_iter([lock]).0.into_values().next().expect("a partition");
        let key = |key| locks_of(Use { partition: 0, key: Some(key), mode: Mode::Read });
        let mut expired = Expired::default();
        expired.note(1, 100);
        assert_eq!([99, 100].map(|now_ms| expired.after(now_ms, &key(1))), [Some(100), None]);
        assert_eq!(
            [key(2), locks_of(Use::whole(0))].map(|locks| expired.after(99, &locks)),
            [None, Some(100)]
        );
        (0..KEYS).for_each(|_| expired.note(3, 101));
        assert_eq!([99, 100].map(|now_ms| expired.after(now_ms, &key(2))), [Some(100), None]);
    }
}
