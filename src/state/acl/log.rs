//! ACL LOG: the latest denials, with repeated ones grouped.

use crate::memory;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// Denials within this many ms of each other are grouped.
const TOGETHER_MS: i64 = 60_000;
/// The number of latest entries that a new denial may be added to.
const LOOKED_AT: usize = 10;
/// Longer texts are cut off, or a user without any rights could fill the memory.
const MAX_TEXT_BYTES: usize = 16 << 10;
/// So many entries stay even if memory is short.
const ALWAYS_KEPT: usize = 10;

/// The permission that was missing.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[expect(missing_docs, reason = "the names say it")]
pub enum Reason {
    Command,
    Key,
    Channel,
    Auth,
    Database,
    Certificate,
}

impl Reason {
    /// Its name in the log.
    pub(crate) fn word(self) -> &'static str {
        match self {
            Reason::Command => "command",
            Reason::Key => "key",
            Reason::Channel => "channel",
            Reason::Auth => "auth",
            Reason::Database => "database",
            Reason::Certificate => "tls-cert",
        }
    }
}

/// A denial.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Refusal {
    /// The permission that was missing.
    pub(crate) reason: Reason,
    /// Where it happened: `toplevel`, `multi` or `lua`.
    pub(crate) context: &'static str,
    /// The command, key, channel or database that was denied.
    pub(crate) object: Vec<u8>,
    /// The user, or the name given at login.
    pub(crate) user: Vec<u8>,
}

/// A group of equal denials.
#[derive(Clone, Debug)]
pub struct Entry {
    /// The denial.
    pub(crate) refusal: Refusal,
    /// How often it happened.
    pub(crate) count: u64,
    /// The entry's number, which increases.
    pub(crate) id: u64,
    /// When it first happened, as Unix time in ms.
    pub(crate) created_ms: i64,
    /// When it last happened, as Unix time in ms.
    pub(crate) updated_ms: i64,
    /// The last connection it happened to, in the format of CLIENT LIST.
    pub(crate) client: String,
}

impl Entry {
    fn bytes(&self) -> usize {
        size_of::<Entry>() + self.refusal.object.len() + self.refusal.user.len() + self.client.len()
    }
}

/// The latest denials, and counts of all of them.
#[derive(Default)]
pub struct Log {
    /// A reply shares the entries, as there may be no room for a copy.
    entries: Mutex<(u64, VecDeque<Arc<Entry>>)>,
    counts: [AtomicU64; 6],
}

impl Log {
    /// Records a denial; at most `most` entries are kept.
    pub(crate) fn add(&self, mut refusal: Refusal, mut client: String, now_ms: i64, most: usize) {
        for name in [&mut refusal.object, &mut refusal.user] {
            name.truncate(MAX_TEXT_BYTES);
            name.shrink_to_fit();
        }
        client.truncate(client.floor_char_boundary(MAX_TEXT_BYTES));
        client.shrink_to_fit();
        self.counts[refusal.reason as usize].fetch_add(1, Ordering::Relaxed);
        let (next_id, entries) = &mut *self.entries.lock();
        let belongs =
            |entry: &Arc<Entry>| entry.refusal == refusal && now_ms - entry.updated_ms <= TOGETHER_MS;
        match entries.iter().take(LOOKED_AT).position(belongs) {
            Some(at) => {
                if let Some(mut shared) = entries.remove(at) {
                    let entry = Arc::make_mut(&mut shared);
                    entry.count += 1;
                    entry.updated_ms = now_ms;
                    entry.client = client;
                    entries.push_front(shared);
                }
            }
            None => {
                let (id, count) = (*next_id, 1);
                *next_id += 1;
                entries.push_front(Arc::new(Entry {
                    refusal,
                    count,
                    id,
                    created_ms: now_ms,
                    updated_ms: now_ms,
                    client,
                }));
                entries.truncate(most);
            }
        }
        // A log that may be very long must not take the reserve, so older entries pay for the latest.
        let mut freed = 0;
        while memory::is_short() && entries.len() > ALWAYS_KEPT && freed < entries[0].bytes() {
            freed += entries.pop_back().map_or(0, |oldest| oldest.bytes());
        }
    }

    #[cfg(test)]
    pub(crate) fn latest(&self, most: usize) -> Vec<Entry> {
        self.latest_shared(most).into_iter().map(Arc::unwrap_or_clone).collect()
    }

    /// At most `most` entries, latest first.
    pub(crate) fn latest_shared(&self, most: usize) -> Vec<Arc<Entry>> {
        self.entries.lock().1.iter().take(most).cloned().collect()
    }

    /// Removes all entries.
    pub(crate) fn clear(&self) {
        self.entries.lock().1.clear();
    }

    /// The number of denials for `reason`.
    pub(crate) fn count(&self, reason: Reason) -> u64 {
        self.counts[reason as usize].load(Ordering::Relaxed)
    }

    /// Resets the counts to 0.
    pub(crate) fn reset_counts(&self) {
        self.counts.iter().for_each(|count| count.store(0, Ordering::Relaxed));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refusal(object: &str) -> Refusal {
        Refusal { reason: Reason::Key, context: "toplevel", object: object.into(), user: b"u".to_vec() }
    }

    #[test]
    fn repeated_refusals_are_merged_for_a_minute() {
        let log = Log::default();
        log.add(refusal("a"), "1".into(), 0, 10);
        log.add(refusal("b"), "1".into(), 1, 10);
        log.add(refusal("a"), "2".into(), TOGETHER_MS, 10);
        let told: Vec<_> = log.latest(10).into_iter().map(|e| (e.refusal.object, e.count, e.id)).collect();
        assert_eq!(told, [(b"a".to_vec(), 2, 0), (b"b".to_vec(), 1, 1)]);
        log.add(refusal("a"), "2".into(), 2 * TOGETHER_MS + 1, 10);
        assert_eq!(log.latest(1)[0].count, 1);
        assert_eq!(log.count(Reason::Key), 4);
    }

    #[test]
    fn the_oldest_go_first() {
        let log = Log::default();
        (0..5).for_each(|n| log.add(refusal(&n.to_string()), String::new(), 0, 3));
        let left: Vec<_> = log.latest(9).into_iter().map(|entry| entry.id).collect();
        assert_eq!(left, [4, 3, 2]);
        log.add(refusal("x"), String::new(), 0, 0);
        assert!(log.latest(9).is_empty());
    }
}
