//! For how long the keys of a partition have been unchanged, which lets a read of several nodes do without locks
//! (`routing/pending/validation.rs`).
//!
//! A change takes effect at the latest when all replicas have it, as some of them answer reads. So its time is that of the first look
//! which finds it *confirmed*. Writers, readers and a timer look.
//!
//! Invariant: a key has not changed since the time that is given for it. The time may be too late, which only costs a second read.

use super::{Replication, Role};
use crate::process::uptime_ns;
use crate::state::keyspace::partition::Partition;
use crate::state::replication::Waits;
use crate::store::hasher::hash;
use std::cell::Cell;

/// How many of a partition's latest changes are told apart. Any other key counts as changed with the oldest of them.
const SLOTS: u64 = 16;
/// Writers look after so many changes. Otherwise all slots would be new to a reader that comes by seldom.
const LOOK_INTERVAL: u64 = 4;

/// The latest changes of a partition, each in the slot of its number.
pub(crate) struct Stability {
    /// The hashes of their keys.
    hashes: [u32; SLOTS as usize],
    count: u64,
    /// How many of them are in entries that have been sent.
    sent: u64,
    /// How many of them are confirmed, and since when.
    confirmed: Cell<u64>,
    confirmed_ns: [Cell<u64>; SLOTS as usize],
}

impl Default for Stability {
    /// Any key may have changed just now.
    fn default() -> Stability {
        let confirmed_ns = Default::default();
        Stability { hashes: Default::default(), count: SLOTS, sent: 0, confirmed: Cell::new(0), confirmed_ns }
    }
}

impl Stability {
    fn note(&mut self, hash: u32) {
        self.hashes[(self.count % SLOTS) as usize] = hash;
        self.count += 1;
    }

    /// Notes that any key may have changed.
    pub(crate) fn note_all(&mut self) {
        self.count += SLOTS;
    }

    /// Notes that all changes so far are in entries.
    #[inline]
    pub(super) fn note_sent(&mut self) {
        self.sent = self.count;
    }

    /// Notes that the first `count` changes are confirmed at `now_ns`.
    fn confirm(&self, count: u64, now_ns: u64) {
        for number in self.confirmed.get().max(self.count - SLOTS)..count {
            self.confirmed_ns[(number % SLOTS) as usize].set(now_ns);
        }
        self.confirmed.set(self.confirmed.get().max(count));
    }

    /// Since when the key with this `hash` has been unchanged, or without one all keys. `None` if that change is not confirmed.
    fn since_ns(&self, hash: Option<u32>) -> Option<u64> {
        let oldest = self.count - SLOTS;
        let is_of_key = |number: &u64| hash.is_none_or(|hash| self.hashes[(number % SLOTS) as usize] == hash);
        // Most keys are in no slot, which one comparison of vectors shows.
        let is_recent = hash.is_none_or(|hash| self.hashes.contains(&hash));
        let latest = if is_recent { (oldest..self.count).rfind(is_of_key).unwrap_or(oldest) } else { oldest };
        (latest < self.confirmed.get()).then(|| self.confirmed_ns[(latest % SLOTS) as usize].get())
    }
}

impl Replication {
    /// Notes a change of `key` in its [`Stability`].
    #[inline]
    pub(super) fn destabilise(&mut self, key: &[u8]) {
        // A replica's keys all count as changed when it is promoted.
        if matches!(self.role, Role::Replica | Role::None) {
            return;
        }
        if self.stability.count.is_multiple_of(LOOK_INTERVAL)
            && self.replicas.iter().all(|replica| !replica.in_sync || replica.lane().is_safe(replica.last))
        {
            // The present command may have changed other keys already, which the replicas lack.
            let count = if self.replicas.is_empty() { self.stability.count } else { self.stability.sent };
            self.stability.confirm(count, uptime_ns());
        }
        self.stability.note(hash(key));
    }
}

impl Partition {
    /// Looks whether all its changes are confirmed.
    pub(crate) fn confirm_changes(&self) {
        let Some(own) = self.replication.as_deref() else { return };
        let stability = &own.stability;
        // A read may itself have removed an expired key, which no replica knows yet.
        if stability.confirmed.get() < stability.count && own.effects.is_empty() && !own.has_changed() {
            let mut waits = Waits::default();
            self.add_uncommitted(&mut waits);
            if self.is_led() && !waits.is_pending() {
                stability.confirm(stability.count, uptime_ns());
            }
        }
    }

    /// The [`uptime_ns`] since which the key with this `hash` has been unchanged, or without one all keys. `None` if a replica may
    /// still have an older state, or if this node is a replica that may not answer for the key.
    pub(crate) fn unchanged_since_ns(&self, hash: Option<u32>) -> Option<u64> {
        let own = self.replication.as_deref()?;
        if !self.is_led() {
            return own.read_lease.as_ref()?.clean_since_ns(hash?);
        }
        self.confirm_changes();
        own.stability.since_ns(hash)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::replication::ReplicationStream;

    #[test]
    fn a_key_has_the_time_of_its_own_change_while_that_has_a_slot() {
        let mut stability = Stability::default();
        assert_eq!(stability.since_ns(Some(7)), None);
        stability.confirm(stability.count, 10);
        stability.note(7);
        assert_eq!([Some(7), Some(8), None].map(|key| stability.since_ns(key)), [None, Some(10), None]);
        stability.confirm(stability.count, 20);
        assert_eq!([Some(7), Some(8), None].map(|key| stability.since_ns(key)), [20, 10, 20].map(Some));
        (0..SLOTS).for_each(|_| stability.note(9));
        assert_eq!(stability.since_ns(Some(7)), None);
        stability.confirm(stability.count, 30);
        assert_eq!(stability.since_ns(Some(7)), Some(30));
        stability.note_all();
        assert_eq!(stability.since_ns(Some(8)), None);
    }

    #[test]
    fn writers_confirm_only_what_the_replicas_have() {
        let (stream, mut own) = (ReplicationStream::new(2, 1), Replication::new(Role::Primary, 1));
        own.attach(std::sync::Arc::clone(&stream), 0);
        let write = |own: &mut Replication, key: &[u8]| {
            (0..LOOK_INTERVAL).for_each(|_| own.remember(0, key));
            own.effects().extend(b"effect");
            own.commit(0);
        };
        let is_confirmed = |own: &Replication, key: &[u8]| own.stability.since_ns(Some(hash(key))).is_some();
        write(&mut own, b"first");
        write(&mut own, b"second");
        assert!(!is_confirmed(&own, b"first"));
        stream.ack(2);
        write(&mut own, b"third");
        assert!(is_confirmed(&own, b"second") && !is_confirmed(&own, b"third"));
    }
}
