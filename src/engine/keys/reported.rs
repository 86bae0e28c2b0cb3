//! Notes the reads of a replica's keys for their primary (`state/replication/read_leases/reads.rs`).

use super::{Keys, Rare};
use crate::state::replication::read_leases::reads::Read;
use crate::store::entry::{Entry, Mark};
use crate::store::table::Place;

impl Keys<'_> {
    /// Records a read of `key`, which lies at `place` of the held copy `at`.
    #[inline(never)]
    pub(super) fn touch_copy(&mut self, key: &[u8], at: usize, place: Place) -> Option<&mut Entry> {
        let (db, now_ms, recorder) = (self.db, self.now_ms, self.recorder());
        let (number, partition) = &mut self.held[at];
        let partition = &mut **partition;
        let lease = partition.replication.as_mut().and_then(|own| own.read_lease.as_mut());
        let entry = partition.dbs.entry_to_stamp(db, place)?;
        let before = entry.clock();
        recorder.in_replica(lease.is_some()).read(entry, now_ms);
        if let Some(lease) = lease.filter(|lease| entry.clock() != before && lease.reads.has_room(key)) {
            let count = recorder.reads_between(before, entry.clock(), now_ms);
            lease.reads.add(Read { db, key, count, is_fetched: false });
        }
        if entry.is_compressed() {
            Rare::note_compressed(&mut self.rare, *number, db, key);
        }
        Some(entry)
    }

    /// The access bits of `key`, and whether it is marked as fetched. memcached's reads update these themselves.
    pub(crate) fn item_use(&self, key: &[u8]) -> Option<(u32, bool)> {
        self.peek(key).map(|entry| (entry.clock(), entry.is_marked(Mark::Fetched)))
    }

    /// Notes a memcached read of `key` for the primary, if [`Keys::item_use`] differs from what it was `before` the
    /// read.
    pub(crate) fn report_item_use(&mut self, key: &[u8], before: (u32, bool)) {
        let Some((bits, is_fetched)) = self.item_use(key).filter(|after| *after != before) else { return };
        let (db, count) = (self.db, self.recorder().reads_between(before.0, bits, self.now_ms));
        if let Some(lease) = self.enter(key).0.replication.as_mut().and_then(|own| own.read_lease.as_mut()) {
            lease.reads.add(Read { db, key, count, is_fetched });
        }
    }
}
