//! The whole values that an attempt has fetched, so that further commands on them fetch nothing.
//!
//! Invariant: a copy is dropped before any work is queued that uses its partition in place. The keys are locked, so
//! nothing else changes them.

use crate::state::keyspace::partition::PartitionSet;
use crate::state::transaction::{CopiedKeys, Wanted};
use std::collections::BTreeMap;
use std::rc::Rc;

/// How many bytes of copies an attempt keeps at most.
const MAX_BYTES: usize = 16 << 20;

/// The latest copy of each partition's keys.
#[derive(Default)]
pub(super) struct FetchedCopies {
    by_partition: BTreeMap<u8, Kept>,
    bytes: usize,
}

struct Kept {
    keys: Vec<Vec<u8>>,
    dbs: Vec<usize>,
    copies: Rc<CopiedKeys>,
}

impl FetchedCopies {
    /// The copies of the `wanted` keys in the databases `dbs`, if exactly these have been fetched.
    pub(super) fn find(&self, wanted: &Wanted, dbs: &[usize]) -> Option<Rc<CopiedKeys>> {
        let kept = self.by_partition.get(&wanted.partition)?;
        (kept.keys == wanted.keys && kept.dbs == dbs).then(|| Rc::clone(&kept.copies))
    }

    /// Keeps the `copies` of `keys` in the databases `dbs`, if there is room.
    pub(super) fn keep(&mut self, keys: Vec<Vec<u8>>, dbs: &[usize], copies: &Rc<CopiedKeys>) {
        self.forget(PartitionSet::from_iter([copies.partition]));
        if self.bytes + copies.effects.len() <= MAX_BYTES {
            self.bytes += copies.effects.len();
            self.by_partition
                .insert(copies.partition, Kept { keys, dbs: dbs.to_vec(), copies: Rc::clone(copies) });
        }
    }

    /// Drops the copies of `partitions`.
    pub(super) fn forget(&mut self, partitions: PartitionSet) {
        if !self.by_partition.is_empty() {
            let dropped = partitions.iter().filter_map(|partition| self.by_partition.remove(&partition));
            self.bytes -= dropped.map(|kept| kept.copies.effects.len()).sum::<usize>();
        }
    }
}
