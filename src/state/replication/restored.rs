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
/// The version of the layout of [`FIELD`].
const VERSION: u8 = 1;

/// Where a node's data came from when it started.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Source {
    /// The append-only log, which follows partitions as they come and go.
    Log,
    /// A snapshot, which lacks the partitions that came later.
    Snapshot,
}

/// Marks a copy that may be outdated: it comes from disk and has not been confirmed, or it has fallen behind.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Restored {
    /// A copy that has fallen behind in memory counts as a snapshot.
    pub(crate) source: Source,
    /// Since when the copy is known to be behind, unless it comes from disk.
    pub(crate) behind_since_ns: Option<u64>,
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
    /// The version of the table of regions. If it differs between two files, keys have changed partitions in between.
    pub(crate) regions: u64,
}

/// Encodes the [`Description`] for a snapshot, at the point in time that it captures. `held` must be all partitions.
pub(crate) fn describe(state: &State, held: &mut Held) -> Vec<u8> {
    debug_assert_eq!(held.len(), PARTITIONS);
    let mut out = vec![VERSION];
    number(&mut out, state.cluster.identity().map_or(0, |identity| identity.cluster));
    number(&mut out, state.keyspace.unsharded().0);
    for (_, partition) in held {
        if let Some(replication) = &mut partition.replication {
            replication.count_unnumbered();
        }
        let last = match &partition.replication {
            None => Some(EntryId::default()),
            Some(replication) => replication.is_whole.then(|| replication.last_entry()),
        };
        out.push(last.is_some().into());
        if let Some(last) = last {
            number(&mut out, last.epoch);
            number(&mut out, last.sequence);
            bytes(&mut out, &partition.ledger_effects());
        }
    }
    let regions_version = state.keyspace.regions_version();
    if regions_version > 0 {
        number(&mut out, regions_version);
    }
    out
}

impl Description {
    /// The description of a file without [`FIELD`]. Such a file has all partitions, as a node outside any cluster does.
    pub(crate) fn of_all(sharding: Unsharded) -> Description {
        Description { cluster: 0, sharding, copies: vec![Some(Default::default()); PARTITIONS], regions: 0 }
    }

    /// Reads what [`describe`] has written.
    pub(crate) fn read(field: &[u8]) -> Result<Description, String> {
        let Some((&VERSION, rest)) = field.split_first() else {
            return Err("its field shoal-copies is of a later version of Shoal".into());
        };
        let read = |mut reader: Reader| {
            let cluster = reader.number()?;
            let sharding = Unsharded(reader.number()?);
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
    /// Advances the sequence number of a primary without replicas, log or followers. Such a primary writes no entries,
    /// so copies from before and after its changes would otherwise seem equal.
    pub(crate) fn count_unnumbered(&mut self) {
        if self.role == Role::Primary
            && self.replicas.is_empty()
            && self.logged.is_none()
            && self.tail.is_none()
        {
            self.sequence += 1;
            self.history.advance(self.last_entry());
        }
    }

    /// The last entry of the copy, if any other copy that ends with the same entry is known to be equal. That is not so
    /// for incomplete copies, or for files written outside the cluster, which all use epoch 0.
    pub(crate) fn comparable_entry(&self) -> Option<EntryId> {
        let is_from_outside = self.restored.is_some() && self.made_in == 0;
        (self.is_whole && !is_from_outside).then(|| self.last_entry())
    }
}
