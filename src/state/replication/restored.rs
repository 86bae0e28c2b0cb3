//! Copies of partitions on disk: what a file says about them besides their keys, and their state once they are loaded.
//!
//! A copy from disk may lack the latest entries, so it is neither served nor read until it has been compared with the
//! others (`replication/reconciler/restoring.rs`).

use super::effect::{Reader, bytes, number};
use super::recent::EntryId;
use super::{Replication, Role};
use crate::state::State;
use crate::state::keyspace::Held;
use crate::state::keyspace::partition::{PARTITIONS, Unsharded};
use serde::{Deserialize, Serialize};

/// The name of the field of an RDB file that holds a [`Description`].
pub(crate) const FIELD: &[u8] = b"shoal-copies";
/// The version of that field.
const VERSION: u8 = 1;

/// Where a node's data came from when it started.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Source {
    /// The append-only log, which follows partitions as they come and go.
    Log,
    /// A snapshot, which lacks the partitions that came later.
    Snapshot,
}

/// Marks a partition whose state comes from disk, and has not been confirmed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Restored {
    pub(crate) source: Source,
    /// The databases that were unsharded when its keys were filed.
    pub(crate) sharding: Unsharded,
}

/// What a file says about the copies in it.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Description {
    /// The cluster of the node that wrote it; 0 if there was none.
    pub(crate) cluster: u64,
    pub(crate) sharding: Unsharded,
    /// For each partition of which the file has a complete copy: its last entry, and the effects that restore its part in
    /// distributed transactions.
    pub(crate) copies: Vec<Option<(EntryId, Vec<u8>)>>,
    /// The version of the table of regions. Where that of two files differs, keys have moved in between.
    pub(crate) regions: u64,
}

/// Describes the copies in a snapshot whose cut is being made. `held` are all partitions.
pub(crate) fn describe(state: &State, held: &mut Held) -> Vec<u8> {
    debug_assert_eq!(held.len(), PARTITIONS);
    let mut out = vec![VERSION];
    number(&mut out, state.cluster.identity().map_or(0, |identity| identity.cluster));
    number(&mut out, state.keyspace.sharding().unsharded.0);
    for (_, partition) in held {
        partition.replication.iter_mut().for_each(|own| own.count_unnumbered());
        let last = match &partition.replication {
            None => Some(EntryId::default()),
            Some(own) => own.is_whole.then(|| own.last_entry()),
        };
        out.push(last.is_some().into());
        if let Some(last) = last {
            number(&mut out, last.epoch);
            number(&mut out, last.sequence);
            bytes(&mut out, &partition.ledger_effects());
        }
    }
    if let version @ 1.. = state.keyspace.regions_version() {
        number(&mut out, version);
    }
    out
}

impl Description {
    /// That of a file which says nothing about copies: it has all partitions, as a node outside any cluster does.
    pub(crate) fn of_all(sharding: Unsharded) -> Description {
        Description { cluster: 0, sharding, copies: vec![Some(Default::default()); PARTITIONS], regions: 0 }
    }

    /// Reads what [`describe`] has written.
    pub(crate) fn read(field: &[u8]) -> Result<Description, String> {
        let Some((&VERSION, rest)) = field.split_first() else {
            return Err("its field shoal-copies is of a later version of Shoal".into());
        };
        let read = |mut reader: Reader| {
            let (cluster, sharding) = (reader.number()?, Unsharded(reader.number()?));
            let mut copy = || {
                if reader.byte()? == 0 {
                    return Some(None);
                }
                let last = EntryId { epoch: reader.number()?, sequence: reader.number()? };
                Some(Some((last, reader.bytes()?.to_vec())))
            };
            let copies = (0..PARTITIONS).map(|_| copy()).collect::<Option<_>>()?;
            let regions = if reader.0.is_empty() { 0 } else { reader.number()? };
            Some(Description { cluster, sharding, copies, regions })
        };
        read(Reader(rest)).ok_or_else(|| "its field shoal-copies is damaged".into())
    }
}

impl Replication {
    /// Gives an entry's number to the changes that a primary may have made without replicas, log or followers. Copies
    /// from before and after them would otherwise seem equal.
    pub(super) fn count_unnumbered(&mut self) {
        if self.role == Role::Primary
            && self.replicas.is_empty()
            && self.logged.is_none()
            && self.tail.is_none()
        {
            self.sequence += 1;
        }
    }

    /// The last entry of the copy, if another one that ends there is known to be equal. Files that were written outside
    /// the cluster have nothing to do with each other.
    pub(crate) fn comparable_entry(&self) -> Option<EntryId> {
        (self.is_whole && (self.restored.is_none() || self.made_in != 0)).then(|| self.last_entry())
    }
}
