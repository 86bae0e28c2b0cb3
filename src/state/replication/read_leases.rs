//! Read leases, under which a replica answers reads that are never stale (`read-from local`).
//!
//! A primary *pledges* to a replica that, for a short time, no reply will depend on an entry which that replica lacks
//! (`pledges.rs`). So the replica has every write that a client may know of. It may also have writes that are not
//! committed yet. As in CRAQ (Terrace and Freedman, 2009), their keys are *dirty*, and reads of them are forwarded to
//! the primary (`lease.rs`).
//!
//! The protocol is one periodic exchange. The replica sends a [`Renewal`], which also reports its reads for eviction
//! (`replication/read_leases.rs`). The primary answers with a [`Grant`], which extends the leases and says which
//! entries are committed (`transaction/participant/read_leases.rs`).
//!
//! Under a pledge, a write takes effect when its replicas have it, not when the primary runs it. These therefore wait for the
//! replicas, too:
//!
//! | what | or else |
//! |---|---|
//! | whatever follows a write in a pipeline, in another partition | a consumer could get a job or a lock, and not find its data |
//! | an atomic read of several partitions | two readers could see two writes in opposite orders |
//! | WATCH | a later read could be older than the watched version |
//! | the raising of a horizon | a reader could miss a transaction that precedes one which it has seen |

mod lease;
mod pledges;
pub(crate) mod reads;

pub(crate) use lease::ReadLease;
pub(crate) use pledges::{Pledges, longest_ns, with_margin};

use super::recent::EntryId;
use crate::cluster::metadata::NodeId;
use crate::state::caches::bit;
use crate::state::keyspace::partition::PartitionSet;
use crate::state::sync::event_count::EventCount;
use crate::state::sync::ticket::WaitQueue;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// How often a script that could not run on a replica is tried there again, in ns.
const SCRIPT_RETRY_NS: u64 = 10_000_000_000;

/// A replica's request for leases on all partitions that it replicates from one primary.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Renewal {
    pub(crate) replica: NodeId,
    pub(crate) length_ns: u64,
    /// The partitions that have dirty keys, or no lease.
    pub(crate) unsure: PartitionSet,
    pub(crate) reads: Vec<(u8, reads::Reads)>,
}

/// The answer to a [`Renewal`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Grant {
    /// How long the leases last, counted from the request.
    pub length_ns: u64,
    /// The databases that may be read, one bit each. They change only after all leases have ended.
    pub(crate) databases: u64,
    /// The partitions whose leases are extended. A lease that has lapsed also needs an entry in `committed`.
    pub(crate) partitions: PartitionSet,
    /// For the partitions with dirty keys or no lease: the last entry when the pledge was made. That entry is
    /// committed, and the replica has it.
    pub(crate) committed: Vec<(u8, EntryId)>,
}

/// The node-wide state of read leases. The leases themselves are kept in their partitions.
#[derive(Default)]
pub struct ReadLeases {
    /// The databases with `read-from local`, one bit each.
    databases: AtomicU64,
    /// What this node has pledged as a primary.
    pub(crate) pledges: Arc<Pledges>,
    /// When the pledges that this node has received as a replica will have ended at their primaries.
    received_until_ns: AtomicU64,
    /// Rung by a read that finds no lease, to start the renewals.
    pub(crate) demand: Bell,
    /// Rung by a request that a fresher lease would have helped, to bring the next renewal forward.
    pub(crate) haste: Bell,
    /// The requests that wait until a renewal has reported what was read here.
    pub(crate) reported: WaitQueue,
    /// Marks of the scripts that recently turned out to need the primary: see [`ReadLeases::mark_of`].
    primary_only_scripts: [AtomicU64; 32],
}

impl ReadLeases {
    /// Sets the databases that replicas may read: one bit each, the last for all from 63 on.
    pub fn allow(&self, databases: u64) {
        self.databases.store(databases, Ordering::Relaxed);
    }

    /// The databases that replicas may read.
    #[inline]
    pub(crate) fn databases(&self) -> u64 {
        self.databases.load(Ordering::Relaxed)
    }

    /// Whether replicas may read database `db`.
    #[inline]
    pub(crate) fn allows(&self, db: usize) -> bool {
        self.databases() & bit(db) != 0
    }

    /// Whether replicas may be reading this node's partitions. A write then takes effect only when they all have it.
    #[inline]
    pub(crate) fn are_granted(&self) -> bool {
        self.pledges.databases() != 0
    }

    /// Whether replicas may be reading database `db` in this node's partitions.
    #[inline]
    pub(crate) fn are_granted_in(&self, db: usize) -> bool {
        self.pledges.databases() & bit(db) != 0
    }

    /// Whether replicas read database `db` or may begin to. Their leases outlast a change of the setting.
    #[inline]
    pub(crate) fn may_have_readers(&self, db: usize) -> bool {
        self.allows(db) || self.are_granted_in(db)
    }

    /// Notes a `grant` that has just arrived.
    pub(crate) fn note_received(&self, grant: &Grant, now_ns: u64) {
        self.received_until_ns.fetch_max(now_ns + with_margin(grant.length_ns), Ordering::Relaxed);
    }

    /// Whether primaries may still have to wait for this node, because of the leases that it has received.
    pub(crate) fn are_held(&self, now_ns: u64) -> bool {
        now_ns < self.received_until_ns.load(Ordering::Relaxed)
    }

    /// Records that the script with this `fingerprint` needs the primary, so that it is forwarded at once for a while.
    pub(crate) fn note_needs_primary(&self, fingerprint: u64, now_ns: u64) {
        let (slot, mark) = self.mark_of(fingerprint, now_ns);
        slot.store(mark, Ordering::Relaxed);
    }

    /// Whether the script with this `fingerprint` recently turned out to need the primary.
    pub(crate) fn needs_primary(&self, fingerprint: u64, now_ns: u64) -> bool {
        let (slot, mark) = self.mark_of(fingerprint, now_ns);
        slot.load(Ordering::Relaxed) == mark
    }

    /// The slot for a script, and the value that marks it there. The value changes every [`SCRIPT_RETRY_NS`], so marks
    /// expire without being removed.
    fn mark_of(&self, fingerprint: u64, now_ns: u64) -> (&AtomicU64, u64) {
        let slot = &self.primary_only_scripts[fingerprint as usize % self.primary_only_scripts.len()];
        let period = now_ns / SCRIPT_RETRY_NS;
        (slot, fingerprint ^ period)
    }
}

/// A signal that wakes waiting tasks. It is cheap enough for every request to ring, because only the first ring after a
/// task began to wait writes to shared memory.
#[derive(Default)]
pub(crate) struct Bell {
    is_awaited: AtomicBool,
    rings: EventCount,
}

impl Bell {
    #[inline]
    pub(crate) fn ring(&self) {
        if self.is_awaited.load(Ordering::Relaxed) && self.is_awaited.swap(false, Ordering::AcqRel) {
            self.rings.increase();
        }
    }

    /// Ready once it has rung since this call.
    pub(crate) fn next(&self) -> impl Future<Output = ()> {
        let seen = self.rings.get();
        self.is_awaited.store(true, Ordering::Release);
        self.rings.wait_for(move |rings| rings != seen)
    }
}
