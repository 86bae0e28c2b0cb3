//! Commands on whole partitions, which visit these one after the other.

use super::Keys;
use crate::state::keyspace::expiry::Expiry;
use crate::state::keyspace::lazyfree::Garbage;
use crate::state::keyspace::partition::{Partition, PartitionSet};
use crate::state::replication::exported::Whole;
use crate::store::hasher::hash;
use std::ops::Range;
use std::sync::Arc;

impl Keys<'_> {
    /// Whether any partition is held.
    #[inline]
    pub(crate) fn is_holding(&self) -> bool {
        !self.held.is_empty()
    }

    /// Restricts the command to some partitions, all of which this node must serve ([`Keys::is_uncovered`]).
    /// `known` is the version of the map by which they were chosen.
    pub(crate) fn cover(&mut self, cover: PartitionSet, known: u64) {
        self.known = known;
        self.rare().cover = Some(cover);
    }

    /// Whether the command runs for some partitions only, and the client's node puts the answers together.
    pub(crate) fn is_part(&self) -> bool {
        self.rare.as_ref().is_some_and(|rare| rare.cover.is_some() && rare.tentative.is_none())
    }

    /// Whether the command may visit `partition`.
    pub(crate) fn covers(&self, partition: u8) -> bool {
        self.rare.as_ref().and_then(|rare| rare.cover).is_none_or(|cover| cover.contains(partition))
    }

    /// Whether `partition` is served here, and has no uncommitted changes but those of this command's own run.
    pub(crate) fn may_read(&mut self, partition: u8) -> bool {
        let is_held = self.index_of(partition).is_some();
        self.covers(partition)
            && self.with_partition(partition, |found| found.is_led() && (is_held || !found.is_changing()))
    }

    /// Whether this node did not serve a partition that the command had to visit, or a transaction was changing it.
    pub(crate) fn is_uncovered(&self) -> bool {
        self.rare.as_ref().is_some_and(|rare| rare.is_uncovered)
    }

    /// Visits every partition that the command covers, in order: those held, and the others one at a time.
    pub(crate) fn each_partition(&mut self, mut visit: impl FnMut(u8, &mut Partition)) {
        for partition in 0..=u8::MAX {
            self.visit(partition, |found| visit(partition, found));
        }
    }

    /// Looks at every partition that this node serves, for statistics. Answers that reveal no keys do not
    /// wait for replicas, so they work even if replicas are unreachable.
    pub(crate) fn look_at_each(&mut self, mut look: impl FnMut(&mut Partition)) {
        self.look_at_numbered(|_, partition| look(partition));
    }

    /// [`Keys::look_at_each`] with the numbers of the partitions.
    pub(crate) fn look_at_numbered(&mut self, mut look: impl FnMut(u8, &mut Partition)) {
        let mut look = |number, partition: &mut Partition| {
            if partition.is_led() {
                look(number, partition);
            }
        };
        let is_copy = self.is_copy();
        for partition in 0..=u8::MAX {
            match self.index_of(partition) {
                Some(at) if !is_copy => look(partition, &mut self.held[at].1),
                _ => look(partition, &mut self.state.keyspace.enter(partition)),
            }
        }
    }

    /// Visits one partition, if the command covers it and this node serves it.
    pub(crate) fn visit(&mut self, partition: u8, visit: impl FnOnce(&mut Partition)) {
        let cover = self.rare.as_ref().and_then(|rare| rare.cover);
        if cover.is_some_and(|cover| !cover.contains(partition)) {
            return;
        }
        // A command without a cover cannot be refused and sent again. So in the rare case that a transaction has begun
        // meanwhile, it sees the partition as it is.
        let (known, sees_all) = (self.known, cover.is_none() || self.index_of(partition).is_some());
        let is_led = self.with_partition(partition, |found| {
            let is_led = found.is_led() && !found.is_newer_than(known) && (sees_all || !found.is_changing());
            if is_led {
                visit(found);
            }
            is_led
        });
        if !is_led && cover.is_some() {
            self.rare().is_uncovered = true;
        }
    }

    /// The index of a partition among those held.
    pub(super) fn index_of(&self, partition: u8) -> Option<usize> {
        // Most commands that come here hold all partitions or none.
        match self.held.get(usize::from(partition)) {
            Some((held, _)) if *held == partition => Some(partition.into()),
            _ => self.held.binary_search_by_key(&partition, |(held, _)| *held).ok(),
        }
    }

    /// Visits one partition, held or not, whichever node serves it. Only for commands that hold all
    /// partitions or none.
    pub(crate) fn with_partition<R>(&mut self, partition: u8, visit: impl FnOnce(&mut Partition) -> R) -> R {
        if let Some(at) = self.index_of(partition) {
            if !self.held[at].1.claims().is_empty() {
                self.held[at].1.add_unconfirmed(&mut self.rare.get_or_insert_default().waits);
            }
            return visit(&mut self.held[at].1);
        }
        let mut entered = self.state.keyspace.enter(partition);
        let result = visit(&mut entered);
        self.state.count_memory(&mut entered);
        if let Some(replication) = &mut entered.replication {
            let is_change = !replication.effects().is_empty();
            if self.may_lock_more && (is_change || replication.has_changed()) && !self.state.cluster.is_on() {
                // All that a script changes is one record of the log.
                self.hold_more(partition, entered);
                return result;
            }
            replication.commit(partition);
            // The visit may have changed any database, also one that replicas read.
            let cluster = &self.state.cluster;
            let at_once = cluster.acknowledges_at_once(self.db) && !cluster.read_leases.are_granted();
            replication.add_waits_of(&mut self.rare().waits, at_once, is_change);
            entered.add_unconfirmed(&mut self.rare().waits);
        }
        result
    }

    /// Removes all keys of some databases. With `in_thread`, the lazy-free thread frees their memory, else it
    /// is freed once the partitions are unlocked.
    ///
    /// The memory of a cache with a quota always goes to that thread, and counts as freed as soon as it has left the
    /// cache. Otherwise the databases without a quota would be charged for it meanwhile, and evict.
    pub(crate) fn flush(&mut self, dbs: Range<usize>, in_thread: bool) {
        // First check that this node serves all covered partitions. Otherwise the request is refused and sent again,
        // and a second flush would also remove what was written in between.
        self.each_partition(|_, _| {});
        if self.is_uncovered() {
            return;
        }
        let mut tables = Vec::new();
        let state = self.state;
        let mut removed = 0;
        let mut quota_tables = Vec::new();
        let mut quota_bytes = 0;
        debug_assert!(dbs.len() == 1 || dbs.start == 0);
        // Other nodes may use further databases a moment before this one knows of them.
        let dbs = if dbs.len() == 1 { dbs } else { 0..state.keyspace.max_databases() };
        let whole = if dbs.len() == 1 { Whole::Clear(dbs.start) } else { Whole::ClearAll };
        let among = whole.partitions(state);
        self.each_partition(|number, partition| {
            partition.export_whole(number, whole, among);
            for db in dbs.clone() {
                if partition.dbs[db].holds_nothing() {
                    continue;
                }
                let table = partition.clear(db);
                removed += table.len() as u64;
                match &mut partition.uncommitted {
                    Some(uncommitted) => uncommitted.save_table(&state.lazyfree, db, table),
                    None if state.caches.quota(db) != 0 => {
                        let bytes = table.bytes_to_free();
                        state.lazyfree.announce(bytes);
                        quota_bytes += bytes;
                        quota_tables.push(table);
                    }
                    None => tables.push(table),
                }
            }
        });
        dbs.clone().for_each(|db| state.compression.forget(db));
        self.invalidate_all();
        // A flush counts as a change even if there were no keys.
        self.dirty += 1 + removed;
        if !quota_tables.is_empty() {
            state.lazyfree.add_announced(Garbage::Tables(quota_tables), quota_bytes);
        }
        if !tables.is_empty() {
            self.dispose(Garbage::Tables(tables), in_thread);
        }
        if removed > 0 {
            self.appeared(dbs);
        }
    }

    /// Tells caching clients of a flush. In a distributed transaction, that waits for the commit: until all have voted, other nodes
    /// may answer with the old values.
    fn invalidate_all(&mut self) {
        let (tracking, mut flush) = (&self.state.tracking, None);
        let all = self.held.iter_mut().filter_map(|(_, partition)| partition.uncommitted.as_mut());
        for uncommitted in all.filter(|uncommitted| uncommitted.owner.is_some()) {
            uncommitted.flush = Some(Arc::clone(flush.get_or_insert_default()));
        }
        if flush.is_none() {
            self.held.iter_mut().for_each(|(_, partition)| tracking.clear(partition));
            tracking.clear_free(&self.state.keyspace);
            tracking.flushed();
        }
    }

    /// Removes `key` of `partition` if it has expired; for commands that find it while visiting partitions.
    pub(crate) fn reap(&mut self, partition: u8, key: &[u8]) {
        if !self.may_expire() {
            return;
        }
        let (db, now_ms) = (self.db, self.now_ms);
        let mut expiry = Expiry::new(self.state, self.stats, now_ms);
        self.with_partition(partition, |partition| {
            let h = hash(key);
            if partition.dbs[db].find(h, key).is_some_and(|entry| entry.is_expired(now_ms)) {
                expiry.remove_key(partition, db, h, key);
                // The end of the command does that only for the partitions that it holds.
                partition.note_states();
            }
        });
        self.finish_expiry(expiry);
    }
}
