//! A partition and the regions (`cluster/regions.rs`): under which table its keys are filed, which of them belong elsewhere,
//! and how much a region is used.
//!
//! Invariant: a partition that is *misfiled* serves nothing but the transaction that refiles it.

use super::slots::has_hash_tag;
use super::{Partition, Sharding};
use crate::cluster::regions::Region;
use crate::state::replication::effect;
use crate::state::transaction::regions::{Leaving, Position, Usage};
use crate::store::db::Db;
use crate::store::entry::Entry;
use crate::store::hasher::hash;
use crate::store::table::Keyed;
use std::cell::Cell;
use std::ops::Range;

/// How many entries one look visits at most, and after how many bytes of effects it ends.
const SLICE_ENTRIES: u64 = 4096;
const SLICE_BYTES: usize = 1 << 20;

/// A key is hot after so many writes. One request of an application often has several.
const HOT_WRITES: u16 = 16;
/// A key's lead grows no further, so that it soon makes room once it is no longer written.
const MAX_LEAD: u16 = 64;

/// What a partition is filed under if its keys may be anywhere. No table has this version.
pub(crate) const UNFILED: u64 = 1;

/// What a partition knows of regions.
#[derive(Default)]
pub(crate) struct Filing {
    /// The stamp under which its keys are filed. That is part of its contents: replicas and files have it, too.
    pub(crate) has: u64,
    /// Its stamp in this node's table.
    pub(crate) wanted: u64,
    counters: Vec<Counter>,
    /// The hashes of the keys that are written most in gathered databases, each with its lead over the others (Misra and Gries, 1982).
    written: Cell<[(u16, u16); 8]>,
}

/// Counts the requests that have run here for the keys with a prefix.
struct Counter {
    db: usize,
    prefix: Box<[u8]>,
    /// True while the prefix is on trial, false if it is a region.
    is_trial: bool,
    is_automatic: bool,
    requests: Cell<Requests>,
}

/// Numbers of requests: all, and those of them that would be distributed transactions, or parts of such, without a region.
/// In a [gathered](Partition::has_gathered) database, the latter are the rigid ones (`engine/place/used.rs`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Requests {
    pub(crate) all: u64,
    pub(crate) atomic: u64,
    /// The commands that their scripts have called, if the region is a whole database.
    pub(crate) calls: u64,
}

impl Partition {
    /// Whether it may have keys that belong elsewhere, or lack some that belong here.
    #[inline]
    pub(crate) fn is_misfiled(&self) -> bool {
        self.filing.has != self.filing.wanted
    }

    /// Records that its keys are filed under `stamp`.
    pub(crate) fn file_under(&mut self, stamp: u64) {
        let before = std::mem::replace(&mut self.filing.has, stamp);
        self.unsettled.wake();
        if let Some(uncommitted) = &mut self.uncommitted {
            uncommitted.filed.get_or_insert(before);
        }
    }

    /// Writes the effect that tells another copy under which stamp this one is filed. Nodes that know no regions never get it.
    pub(crate) fn write_filing(&self, out: &mut Vec<u8>) {
        if self.filing.has != 0 {
            effect::write_filed(out, self.filing.has);
        }
    }

    /// Some of the keys and remains in the databases `dbs` that do not belong here, `from` a position on. `number` is the
    /// partition's own.
    pub(crate) fn leaving(
        &self,
        number: u8,
        sharding: &Sharding,
        dbs: Range<usize>,
        from: Position,
    ) -> Leaving {
        let mut leaving = Leaving::default();
        let tables = self.dbs.iter().enumerate().filter(|(db, _)| dbs.contains(db));
        let tables = tables.flat_map(|(db, table)| [(db, false, Some(table)), (db, true, table.remains())]);
        for (db, is_remains, table) in
            tables.filter(|(db, is_remains, _)| (*db, *is_remains) >= (from.db, from.is_remains))
        {
            let Some(table) = table.filter(|table| !table.is_empty()) else { continue };
            let start = if (db, is_remains) == (from.db, from.is_remains) { from.cursor } else { 0 };
            let cursor = table.scan_until(start, |entry| {
                leaving.visited += 1;
                let to = sharding.partition_of(db, entry.key());
                if to != number {
                    leaving.add(db, entry, is_remains, to);
                }
                leaving.visited >= SLICE_ENTRIES || leaving.bytes >= SLICE_BYTES as u64
            });
            if cursor != 0 {
                leaving.next = Some(Position { db, is_remains, cursor });
                break;
            }
        }
        leaving
    }

    /// Adds some of the keys that a region with `prefix` would have here to `usage`, from `cursor` on. Returns the next cursor,
    /// or 0.
    pub(crate) fn measure(&self, db: usize, prefix: &[u8], cursor: u64, usage: &mut Usage) -> u64 {
        let belongs = |key: &[u8]| prefix.is_empty() || key.starts_with(prefix) && !has_hash_tag(key);
        let scan = |table: &Db| {
            table.scan(cursor, SLICE_ENTRIES as usize, |entry| {
                if belongs(entry.key()) {
                    usage.keys += u64::from(!entry.is_placeholder());
                    usage.bytes += entry.weight() as u64;
                }
            })
        };
        self.dbs.get(db).map_or(0, scan)
    }

    /// Whether [`Partition::count_request`] has anything to do.
    #[inline]
    pub(crate) fn counts_requests(&self) -> bool {
        !self.filing.counters.is_empty()
    }

    /// Whether it is the home of all of database `db` by the cluster's own choice.
    pub(crate) fn has_gathered(&self, db: usize) -> bool {
        self.filing.counters.iter().any(|it| it.is_automatic && it.db == db && it.prefix.is_empty())
    }

    /// Notes a write of `key` in such a database, and returns whether it has had many, and a good share of all.
    pub(crate) fn is_rewritten(&self, key: &[u8]) -> bool {
        let (mut written, h) = (self.filing.written.get(), hash(key) as u16);
        let own = written.iter().position(|(other, _)| *other == h);
        let at = own.or_else(|| written.iter().position(|(_, lead)| *lead == 0));
        match at {
            Some(at) => written[at] = (h, MAX_LEAD.min(written[at].1 + 1)),
            None => written.iter_mut().for_each(|(_, lead)| *lead -= 1),
        }
        self.filing.written.set(written);
        at.is_some_and(|at| written[at].1 >= HOT_WRITES)
    }

    /// Counts a request whose first key is `key`. For `is_atomic`, see [`Requests`].
    #[cold]
    pub(crate) fn count_request(&self, db: usize, key: &[u8], is_atomic: bool) {
        for counter in self.filing.counters.iter().filter(|it| it.db == db && key.starts_with(&it.prefix)) {
            let add =
                |it: Requests| Requests { all: it.all + 1, atomic: it.atomic + u64::from(is_atomic), ..it };
            counter.requests.update(add);
        }
    }

    /// Counts the `calls` of a script in database `db`.
    pub(crate) fn count_calls(&self, db: usize, calls: u64) {
        for counter in self.filing.counters.iter().filter(|it| it.db == db && it.prefix.is_empty()) {
            counter.requests.update(|it| Requests { calls: it.calls + calls, ..it });
        }
    }

    /// The requests that were counted for `prefix`.
    pub(crate) fn requests_for(&self, db: usize, prefix: &[u8]) -> Requests {
        let own = self.filing.counters.iter().find(|it| !it.is_trial && it.db == db && *it.prefix == *prefix);
        own.map(|counter| counter.requests.get()).unwrap_or_default()
    }

    /// Begins to count the requests for a `prefix` that is no region.
    pub(crate) fn begin_trial(&mut self, db: usize, prefix: &[u8]) {
        self.filing.counters.push(Counter {
            db,
            prefix: prefix.into(),
            is_trial: true,
            is_automatic: false,
            requests: Cell::default(),
        });
    }

    /// Ends the oldest such trial, and returns its count.
    pub(crate) fn end_trial(&mut self, db: usize, prefix: &[u8]) -> u64 {
        let ended =
            self.filing.counters.extract_if(.., |it| it.is_trial && it.db == db && *it.prefix == *prefix);
        ended.take(1).map(|counter| counter.requests.get().all).sum()
    }

    /// Counts the requests for these `regions` from now on, and for no other ones.
    pub(in crate::state::keyspace) fn be_home_of(&mut self, regions: &[&Region]) {
        let counters = regions.iter().map(|Region { db, prefix, is_automatic, .. }| Counter {
            db: *db,
            prefix: prefix[..].into(),
            is_trial: false,
            is_automatic: *is_automatic,
            requests: Cell::new(self.requests_for(*db, prefix)),
        });
        let mut counters = Vec::from_iter(counters);
        counters.extend(self.filing.counters.extract_if(.., |it| it.is_trial));
        self.filing.counters = counters;
    }

    /// Lets go of the clients that watch or wait for keys that `have_left`: watches fail, and requests start over. Returns the
    /// keys that have left in any of `dbs` and that clients cache.
    pub(in crate::state::keyspace) fn release_clients(
        &mut self,
        dbs: &[usize],
        have_left: impl Fn(usize, &[u8]) -> bool,
    ) -> Vec<Box<[u8]>> {
        let ended = self.watched.extract_if(|(db, key), _| have_left(*db, key));
        ended
            .flat_map(|(_, flags)| flags)
            .for_each(|flag| flag.store(true, std::sync::atomic::Ordering::Relaxed));
        let sent_on = self.waiting.extract_if(|(db, key), _| have_left(*db, key));
        sent_on.flat_map(|(_, queue)| queue).for_each(|waiter| waiter.send_on());
        self.tracked.keys().filter(|key| dbs.iter().any(|db| have_left(*db, key))).map(Box::from).collect()
    }
}

impl Leaving {
    /// Adds an `entry` of database `db` that belongs into partition `to`.
    fn add(&mut self, db: usize, entry: &Entry, is_remains: bool, to: u8) {
        let arrivals = self.arrivals.entry(to.into()).or_default();
        let before = arrivals.0.len();
        if is_remains {
            effect::write_remains(&mut arrivals.0, db, entry);
            effect::write_drop_remains(&mut self.removals, db, entry.key());
        } else {
            effect::write_put(&mut arrivals.0, db, entry);
            effect::write_remove(&mut self.removals, db, entry.key());
        }
        self.bytes += (arrivals.0.len() - before) as u64;
        self.keys += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_queue_is_hot_among_its_jobs_but_a_counter_that_gets_a_ttl_is_not() {
        let partition = Partition::new(1);
        let is_hot = |key: &str| partition.is_rewritten(key.as_bytes());
        let turns = Vec::from_iter(
            (0..100)
                .map(|n| ["queue".into(), format!("job:{n}"), format!("job:{n}")].map(|key| is_hot(&key))),
        );
        assert!(turns[30..].iter().all(|[queue, ..]| *queue));
        assert!(turns.iter().filter(|[_, first, second]| *first || *second).count() < 2);
    }

    #[test]
    fn queues_are_hot_although_their_writes_come_at_random() {
        let (partition, mut rng) = (Partition::new(1), fastrand::Rng::with_seed(1));
        let mut write = |n: usize| {
            let key = if rng.u8(..10) < 6 { format!("queue:{}", rng.u8(..3)) } else { format!("job:{n}") };
            partition.is_rewritten(key.as_bytes())
        };
        let hot = (0..10_000).filter(|n| write(*n)).count();
        assert!((5500..6500).contains(&hot), "{hot}");
    }
}
