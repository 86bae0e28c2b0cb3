//! Which servers of a pool are ejected, and which keys have been changed elsewhere meanwhile.
//!
//! A server that returns still has the old values of those keys, so they are deleted there before it is readmitted
//! (`upstream/readmission.rs`). The keys are in one log, in which each ejected server has its position.
//!
//! Invariant: a server is readmitted only once it has none of the keys that were logged since its ejection.

use crate::memory;
use crate::ordered::VecMap;
use crate::state::sync::event_count::EventCount;
use hashbrown::HashMap;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::{Acquire, Release};

/// The memory of the log of one database. It is also never more than a part of what the process may have.
const MAX_LOG_BYTES: usize = 64 << 20;
const LIMIT_DIVISOR: usize = 16;
/// What a logged key takes besides its own bytes.
const ENTRY_BYTES: usize = 112;
/// So many keys are deleted in one round trip.
pub(crate) const BATCH_KEYS: usize = 4096;

/// A key that was changed at another server than its own, or at its own after that.
#[derive(Clone)]
pub(crate) struct Displaced {
    pub(crate) key: Arc<[u8]>,
    /// The place of that server in the pool.
    pub(crate) stand_in: usize,
    /// Whether it was changed by memcached's binary protocol, which may be the only one that the servers take.
    pub(crate) is_binary: bool,
}

/// A change that is about to be made while servers are ejected. Its fields are those of [`Displaced`].
#[derive(Clone, Copy)]
pub(crate) struct Change<'k> {
    pub(crate) key: &'k [u8],
    pub(crate) stand_in: usize,
    /// Whether that is the key's own server after all.
    pub(crate) is_at_home: bool,
    pub(crate) is_binary: bool,
}

/// A server has been ejected or readmitted since a key was placed.
pub(crate) struct Outdated;

/// What the readmission of a server needs next.
pub(crate) enum Next {
    /// These keys must be deleted there.
    Delete(Vec<Displaced>),
    /// The server must be found empty, as more keys were changed than the log holds.
    Emptiness,
    /// It is readmitted. Its stand-ins have these keys, and would show them in its next outage.
    Readmitted(Vec<Displaced>),
}

/// An ejected server.
struct Absence {
    /// The position of the log from which on it may have old values; `None` if the log no longer has those keys.
    ///
    /// It starts at that of the servers that were ejected before. Those have moved keys to and from this one, and the deletion of
    /// such a key here may have failed just before its own ejection.
    from: Option<u64>,
    /// The end of the log at its ejection.
    since: u64,
    /// Whether a task tries to readmit it.
    is_claimed: bool,
    /// Up to where that task has got the keys.
    taken: u64,
}

#[derive(Default)]
struct Record {
    /// By their places in the pool.
    ejected: VecMap<usize, Absence>,
    log: VecDeque<Displaced>,
    /// The position of the log's first key, and its end at the latest ejection.
    start: u64,
    latest_ejection: u64,
    /// The last position of each key.
    positions: HashMap<Arc<[u8]>, u64>,
    bytes: usize,
}

/// The ejections of one database, for all workers.
pub(crate) struct Ejections {
    record: Mutex<Record>,
    max_bytes: usize,
    /// Grows with each ejection and readmission, under the lock of `record`.
    version: AtomicU64,
    /// The number of readmissions that hold requests back.
    pub(crate) holds: EventCount,
}

impl Default for Ejections {
    fn default() -> Ejections {
        Ejections::within(MAX_LOG_BYTES.min(memory::system_limit() / LIMIT_DIVISOR))
    }
}

impl Ejections {
    fn within(max_bytes: usize) -> Ejections {
        Ejections {
            record: Mutex::default(),
            max_bytes,
            version: AtomicU64::new(0),
            holds: EventCount::default(),
        }
    }

    #[inline]
    pub(crate) fn version(&self) -> u64 {
        self.version.load(Acquire)
    }

    /// Ejects those that are `down` of so many `servers`, but never the last. Returns the version, and the servers that are left.
    pub(crate) fn eject(&self, servers: usize, down: impl Iterator<Item = usize>) -> (u64, Vec<usize>) {
        let mut record = self.record.lock();
        for server in down {
            if record.ejected.len() + 1 < servers && !record.ejected.contains_key(&server) {
                let end = record.end();
                let from = record.first_needed().or(Some(end));
                record.ejected.insert(server, Absence { from, since: end, is_claimed: false, taken: end });
                record.latest_ejection = end;
                self.version.fetch_add(1, Release);
            }
        }
        (self.version(), (0..servers).filter(|server| !record.ejected.contains_key(server)).collect())
    }

    /// The ejected servers.
    pub(crate) fn ejected(&self) -> Vec<usize> {
        self.record.lock().ejected.keys().copied().collect()
    }

    /// Those of them that have missed a change.
    pub(crate) fn outdated(&self) -> Vec<usize> {
        let record = self.record.lock();
        let outdated = record.ejected.iter().filter(|(_, absence)| absence.from != Some(record.end()));
        outdated.map(|(server, _)| *server).collect()
    }

    /// Logs a `change` whose server was chosen under this `version`. Returns the server of the key's last logged change.
    pub(crate) fn note(&self, version: u64, change: Change) -> Result<Option<usize>, Outdated> {
        let (mut record, Change { key, stand_in, is_at_home, is_binary }) = (self.record.lock(), change);
        if version != self.version() {
            return Err(Outdated);
        }
        let last =
            record.positions.get(key).map(|at| (*at, record.log[(at - record.start) as usize].stand_in));
        let former = last.map(|(_, former)| former);
        let is_known =
            last.map_or(is_at_home, |(at, former)| at >= record.latest_ejection && former == stand_in);
        if is_known || record.first_needed().is_none() {
            return Ok(former);
        }
        let (key, end) = (Arc::<[u8]>::from(key), record.end());
        record.bytes += key.len() + ENTRY_BYTES;
        record.positions.insert(Arc::clone(&key), end);
        record.log.push_back(Displaced { key, stand_in, is_binary });
        while record.bytes > self.max_bytes {
            record.give_up_oldest();
        }
        Ok(former)
    }

    /// Makes the caller the one that readmits `server`, until it does so or calls [`Ejections::release`]. False if there is another.
    pub(crate) fn claim(&self, server: usize) -> bool {
        let mut record = self.record.lock();
        let Some(absence) = record.ejected.get_mut(&server).filter(|absence| !absence.is_claimed) else {
            return false;
        };
        (absence.is_claimed, absence.taken) = (true, absence.from.unwrap_or(0));
        true
    }

    pub(crate) fn release(&self, server: usize) {
        self.record
            .lock()
            .ejected
            .get_mut(&server)
            .into_iter()
            .for_each(|absence| absence.is_claimed = false);
    }

    /// Notes that a claimed `server` has no keys.
    pub(crate) fn note_empty(&self, server: usize) {
        let mut record = self.record.lock();
        let end = record.end();
        let absence = record.ejected.get_mut(&server).expect("only its claimer readmits it");
        (absence.from, absence.since, absence.taken) = (Some(end), end, end);
    }

    /// The next step for a claimed `server`, at which the earlier ones are done.
    pub(crate) fn next(&self, server: usize) -> Next {
        let record = &mut *self.record.lock();
        let (start, end) = (record.start, record.end());
        let absence = record.ejected.get_mut(&server).expect("only its claimer readmits it");
        let Some(from) = absence.from else { return Next::Emptiness };
        debug_assert!(
            [start, from, absence.taken, end].is_sorted(),
            "the log lacks keys that the server needs"
        );
        let logged = |first: u64| record.log.range((first - start) as usize..).cloned();
        if absence.taken < end {
            let batch = Vec::from_iter(logged(absence.taken).take(BATCH_KEYS));
            absence.taken += batch.len() as u64;
            return Next::Delete(batch);
        }
        record.ejected.remove(&server);
        // A stand-in that is ejected itself is cleared of them when it returns.
        let leftovers = Vec::from_iter(logged(from).filter(|it| !record.ejected.contains_key(&it.stand_in)));
        record.trim();
        self.version.fetch_add(1, Release);
        Next::Readmitted(leftovers)
    }
}

impl Record {
    fn end(&self) -> u64 {
        self.start + self.log.len() as u64
    }

    fn first_needed(&self) -> Option<u64> {
        self.ejected.values().filter_map(|absence| absence.from).min()
    }

    /// Gives up the server that has been away for longest, which must not cost the others their return. The others forget the keys from
    /// before their ejection, as the operator now has to flush the pool.
    fn give_up_oldest(&mut self) {
        let remembered = self.ejected.values().filter(|absence| absence.from.is_some());
        let oldest = remembered.map(|absence| absence.since).min();
        for absence in self.ejected.values_mut().filter(|absence| absence.from.is_some()) {
            absence.from = (Some(absence.since) != oldest).then_some(absence.since);
            absence.taken = absence.taken.max(absence.since);
        }
        self.trim();
    }

    /// Drops the keys that no server needs.
    fn trim(&mut self) {
        let Some(first) = self.first_needed() else {
            self.start = self.end();
            (self.log, self.positions, self.bytes) = Default::default();
            return;
        };
        for (at, Displaced { key, .. }) in (self.start..).zip(self.log.drain(..(first - self.start) as usize))
        {
            self.bytes -= key.len() + ENTRY_BYTES;
            if self.positions.get(&key) == Some(&at) {
                self.positions.remove(&key);
            }
        }
        self.start = first;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(key: &[u8], stand_in: usize) -> Change<'_> {
        Change { key, stand_in, is_at_home: false, is_binary: false }
    }

    fn change(ejections: &Ejections, keys: &str, stand_in: usize) {
        assert!(keys.bytes().all(|key| ejections.note(ejections.version(), at(&[key], stand_in)).is_ok()));
    }

    fn next(ejections: &Ejections, server: usize) -> String {
        let text = |keys: Vec<Displaced>| String::from_iter(keys.iter().map(|it| char::from(it.key[0])));
        match ejections.next(server) {
            Next::Delete(keys) => format!("delete {}", text(keys)),
            Next::Emptiness => "emptiness".into(),
            Next::Readmitted(keys) => format!("readmitted {}", text(keys)),
        }
    }

    #[test]
    fn a_server_returns_once_it_has_lost_all_that_changed_since_its_ejection() {
        let ejections = Ejections::default();
        let (version, left) = ejections.eject(3, [0].into_iter());
        assert_eq!(left, [1, 2]);
        change(&ejections, "aba", 1);
        assert_eq!(ejections.eject(3, 0..3).1, [2], "the last one stays");
        assert!(ejections.note(version, at(b"x", 1)).is_err());
        change(&ejections, "bc", 2);
        assert!(ejections.claim(0) && !ejections.claim(0) && !ejections.claim(2));
        assert_eq!(next(&ejections, 0), "delete abbc");
        change(&ejections, "cd", 2);
        assert_eq!([0, 0].map(|server| next(&ejections, server)), ["delete d", "readmitted bcd"]);
        // It has stood in for the first, and a failed attempt begins anew.
        for _ in 0..2 {
            ejections.release(1);
            assert!(ejections.claim(1));
            assert_eq!(next(&ejections, 1), "delete abbcd");
        }
        assert_eq!(next(&ejections, 1), "readmitted abbcd");
        assert!(ejections.ejected().is_empty());
        assert_eq!(ejections.record.lock().bytes, 0);
    }

    #[test]
    fn a_change_at_home_is_logged_only_if_a_stand_in_has_the_key() {
        let ejections = Ejections::default();
        ejections.eject(4, [0].into_iter());
        change(&ejections, "a", 1);
        let (version, _) = ejections.eject(4, [1].into_iter());
        let at_home = |key| ejections.note(version, Change { is_at_home: true, ..at(key, 2) }).ok();
        assert_eq!([at_home(b"a"), at_home(b"b")], [Some(Some(1)), Some(None)]);
        assert!(ejections.claim(1));
        assert_eq!(next(&ejections, 1), "delete aa");
    }

    /// The deletion at the key's own server may fail, and that server be ejected only afterwards.
    #[test]
    fn a_server_loses_the_keys_that_an_earlier_ejection_has_moved_away_from_it() {
        let ejections = Ejections::default();
        ejections.eject(3, [0].into_iter());
        change(&ejections, "a", 2);
        ejections.eject(3, [1].into_iter());
        for server in [0, 1] {
            assert!(ejections.claim(server));
            assert_eq!([server; 2].map(|server| next(&ejections, server)), ["delete a", "readmitted a"]);
        }
    }

    #[test]
    fn beyond_its_memory_the_log_gives_up_only_the_server_that_has_been_away_for_longest() {
        let ejections = Ejections::within(4 * (1 + ENTRY_BYTES));
        ejections.eject(3, [0].into_iter());
        change(&ejections, "abc", 2);
        ejections.eject(3, [1].into_iter());
        change(&ejections, "de", 2);
        assert!(ejections.claim(0) && ejections.claim(1));
        assert_eq!(
            [0, 1, 1].map(|server| next(&ejections, server)),
            ["emptiness", "delete de", "readmitted de"]
        );
        change(&ejections, "fghijk", 2);
        assert_eq!(ejections.record.lock().bytes, 0);
        ejections.note_empty(0);
        assert_eq!(next(&ejections, 0), "readmitted ");
    }
}
