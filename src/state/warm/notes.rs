//! What a partition remembers of a warm database: its fetches, and what upstream may have but must not be asked for.
//!
//! A [`Debt`] is no entry, so it is neither evicted nor does it expire. It is part of the effects of its write, so
//! replicas, the log and snapshots have it. A removal that fails is tried again. If too many pile up, their server is
//! *abandoned*: it is not read any more, and they are forgotten.
//!
//! Invariant: if upstream may have an outdated value of a key, a debt covers that key and no fetch of it is listed.

use super::{ALL_SERVERS, Fetch, Job, Removal, Warm};
use crate::state::replication::effect::{self, Reader};
use hashbrown::HashMap;
use std::collections::BTreeSet;
use std::sync::Arc;

/// How much memory the failed removals of one partition and database may take.
const MAX_OWED_BYTES: usize = 256 << 10;
/// The memory of a removal, apart from two copies of its key.
const REMOVAL_BYTES: usize = 200;
/// How many removals a round tries again: the first number, and more for each that has worked, up to the second.
const RETRIES: (usize, usize) = (2, 256);

/// Something that upstream still has to forget.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Debt<'a> {
    Key(&'a [u8]),
    /// All keys.
    Flush,
    /// Unknown keys of the server with this name.
    Abandoned(&'a str),
}

impl<'a> Debt<'a> {
    /// Writes an effect of `kind` about this debt of database `db`.
    pub(crate) fn write(self, out: &mut Vec<u8>, kind: u8, db: usize) {
        let (tag, name) = match self {
            Debt::Key(key) => (0, key),
            Debt::Flush => (1, &[][..]),
            Debt::Abandoned(server) => (2, server.as_bytes()),
        };
        out.push(kind);
        effect::number(out, db as u64);
        out.push(tag);
        effect::bytes(out, name);
    }

    /// Reads what [`Debt::write`] has written after the database.
    pub(crate) fn read(reader: &mut Reader<'a>) -> Option<Debt<'a>> {
        match (reader.byte()?, reader.bytes()?) {
            (0, key) => Some(Debt::Key(key)),
            (1, _) => Some(Debt::Flush),
            (2, server) => std::str::from_utf8(server).ok().map(Debt::Abandoned),
            _ => None,
        }
    }
}

/// The latest attempt to pay a debt; `None` if another process has made it.
type Attempt = Option<Arc<Removal>>;

/// What a round of maintenance has left in all partitions.
#[derive(Default)]
pub(crate) struct Backlog {
    /// The number of removals that have failed.
    pub removals: usize,
    pub abandoned: BTreeSet<String>,
    /// Whether there are notes of any kind.
    pub has_notes: bool,
}

/// The notes of one partition about one database.
#[derive(Default)]
pub(crate) struct Notes {
    pub fetches: HashMap<Box<[u8]>, Arc<Fetch>>,
    keys: HashMap<Box<[u8]>, Attempt>,
    flush: Option<Attempt>,
    pub abandoned: Vec<String>,
}

impl Notes {
    pub(crate) fn is_empty(&self) -> bool {
        self.fetches.is_empty() && self.debts().next().is_none()
    }

    /// Whether `key` must not be fetched.
    pub(crate) fn hides(&self, key: &[u8]) -> bool {
        let is_owed = |attempt: &Attempt| !attempt.as_ref().is_some_and(|attempt| attempt.is_done());
        self.keys.get(key).is_some_and(is_owed) || self.flush.as_ref().is_some_and(is_owed)
    }

    pub(crate) fn debts(&self) -> impl Iterator<Item = Debt<'_>> {
        let abandoned = self.abandoned.iter().map(|server| Debt::Abandoned(server));
        self.keys
            .keys()
            .map(|key| Debt::Key(key))
            .chain(self.flush.as_ref().map(|_| Debt::Flush))
            .chain(abandoned)
    }

    /// Adds a `debt`. The fetches that it covers count for nothing.
    pub(crate) fn add(&mut self, debt: Debt, attempt: Attempt) {
        match debt {
            Debt::Key(key) => {
                self.fetches.remove(key);
                self.keys.insert(key.into(), attempt);
            }
            Debt::Flush => {
                self.fetches.clear();
                self.flush = Some(attempt);
            }
            Debt::Abandoned(server) if self.abandoned.iter().any(|other| other == server) => {}
            Debt::Abandoned(server) => self.abandoned.push(server.into()),
        }
    }

    pub(crate) fn remove(&mut self, debt: Debt) {
        match debt {
            Debt::Key(key) => drop(self.keys.remove(key)),
            Debt::Flush => self.flush = None,
            Debt::Abandoned(server) => self.abandoned.retain(|other| other != server),
        }
    }

    /// Drops the debts that are paid, tries others again, and keeps their number bounded. Calls `tell` with each debt that
    /// begins (true) or ends.
    pub(crate) fn maintain(
        &mut self,
        warm: &Warm,
        db: usize,
        backlog: &mut Backlog,
        mut tell: impl FnMut(Debt, bool),
    ) {
        self.conclude_flush(&mut tell);
        let (abandoned, mut worked, mut bytes) = (&self.abandoned, 0, 0);
        let (mut failed, mut failing) = (0, BTreeSet::new());
        self.keys.retain(|key, attempt| {
            if let Some(attempt) = attempt {
                let Some(servers) = attempt.failed_at() else { return true };
                let mut read = servers.iter().filter(|server| !is_abandoned(abandoned, server)).peekable();
                if read.peek().is_none() {
                    worked += usize::from(attempt.is_retry);
                    tell(Debt::Key(key), false);
                    return false;
                }
                // A single failure may only mean that a burst of writes has filled a queue.
                failing.extend(read.filter(|_| attempt.is_retry).cloned());
            }
            (failed, bytes) = (failed + 1, bytes + 2 * key.len() + REMOVAL_BYTES);
            true
        });
        if bytes > MAX_OWED_BYTES {
            self.abandon(failing, &mut tell);
        }
        if self.keys.len() < self.keys.capacity() / 4 {
            self.keys.shrink_to_fit();
        }
        self.retry(warm, db, failed, RETRIES.1.min(RETRIES.0 + 4 * worked));
        backlog.removals += failed;
        backlog.abandoned.extend(self.abandoned.iter().cloned());
    }

    /// Deals with a flush that has ended. It is never sent again: by then the servers may have other users.
    fn conclude_flush(&mut self, tell: &mut impl FnMut(Debt, bool)) {
        let failed_at = match self.flush.as_ref().map(|attempt| attempt.as_ref().map(|own| own.failed_at())) {
            None | Some(Some(None)) => return,
            Some(Some(Some(servers))) => servers.to_vec(),
            Some(None) => vec![ALL_SERVERS.into()],
        };
        if failed_at.is_empty() {
            self.abandoned.drain(..).for_each(|server| tell(Debt::Abandoned(&server), false));
        }
        self.abandon(failed_at, tell);
        self.flush = None;
        tell(Debt::Flush, false);
    }

    fn abandon(&mut self, servers: impl IntoIterator<Item = String>, tell: &mut impl FnMut(Debt, bool)) {
        for server in servers {
            self.add(Debt::Abandoned(&server), None);
            tell(Debt::Abandoned(&server), true);
        }
    }

    /// Tries `most` of the `failed` removals again. They are chosen by chance, so that those of one dead server do not keep
    /// others back.
    fn retry(&mut self, warm: &Warm, db: usize, failed: usize, most: usize) {
        let has_failed = |attempt: &Attempt| {
            attempt.as_ref().is_none_or(|own| own.failed_at().is_some_and(|servers| !servers.is_empty()))
        };
        let all = self.keys.iter_mut().filter(|(_, attempt)| has_failed(attempt));
        for (key, attempt) in all.skip(fastrand::usize(..=failed.saturating_sub(most))).take(most.min(failed))
        {
            let removal = attempt.insert(Removal::new(db, Some(key), true));
            warm.start(Job::Remove(Arc::clone(removal)));
        }
    }
}

/// Whether `server` is among those that are `abandoned`.
pub(crate) fn is_abandoned(abandoned: &[String], server: &str) -> bool {
    abandoned.iter().any(|other| other == server || other == ALL_SERVERS)
}
