//! A primary's *pledge* to a replica with a read lease: no reply will depend on an entry that this replica lacks.
//!
//! Replies wait for in-sync replicas anyway, so a pledge only delays the events that would stop them from waiting:
//!
//! | until the pledge has ended | enforced by |
//! |---|---|
//! | hint holders do not stand in for the replica | `hints/sending.rs` |
//! | a map without the replica does not take effect, and the partition is not handed over | `replication/reconciler/` |
//! | its databases do not change to `ack primary` | `Cluster::acknowledges_at_once` |
//! | no ordered transaction takes effect before the replica knows of it | [`Pledges::proposals`] |
//!
//! Under a pledge, a write takes effect when the replicas have it, not when the primary runs it. So these also wait for
//! the replicas: WATCH, an atomic read of several partitions before it releases its locks, and a push that follows the
//! write in its pipeline.

use crate::cluster::lease::bound_ms;
use crate::cluster::metadata::{Assignment, Metadata, NodeId, PARTITIONS};
use crate::cluster::probation;
use crate::ordered::VecMap;
use crate::state::keyspace::partition::PartitionSet;
use crate::state::replication::Waits;
use crate::state::transaction::Place;
use parking_lot::{Mutex, MutexGuard};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The maximum length of a read lease. It is half a primary's lease, so that losing a replica delays writes less than
/// losing a primary.
pub(crate) fn longest_ns(map: &Metadata) -> u64 {
    bound_ms(map) * 1_000_000 / 2
}

/// The time after which a lease of `length_ns` has ended, even by a slower clock.
pub(crate) fn with_margin(length_ns: u64) -> u64 {
    length_ns + length_ns / 8
}

/// The pledges of a node.
#[derive(Default)]
pub(crate) struct Pledges {
    inner: Mutex<Inner>,
    /// The databases that the pledges cover, one bit each; 0 if there are no pledges. Written only under the lock of
    /// `inner`.
    databases: AtomicU64,
    proposals: Mutex<Proposals>,
}

#[derive(Default)]
struct Inner {
    /// The reconciler's latest map, which may not be published yet.
    map: Arc<Metadata>,
    /// The databases without replicas according to `map`, one bit each.
    unreplicated: u64,
    /// When the pledges end, by replica and partition.
    until_ns: VecMap<NodeId, Box<[u64; PARTITIONS]>>,
}

/// The places that this node has proposed for ordered transactions, each with the wait for replicas to learn of it.
#[derive(Default)]
pub(crate) struct Proposals(Vec<(Place, Waits)>);

impl Proposals {
    pub(crate) fn add(&mut self, place: Place, waits: &Waits) {
        self.0.push((place, waits.of_replicas()));
    }

    /// Makes `waits` wait until the replicas know of all proposals up to `place`.
    pub(crate) fn add_waits(&self, place: Place, waits: &mut Waits) {
        for (proposed, proposal_waits) in &self.0 {
            if *proposed <= place {
                waits.append(proposal_waits.of_replicas());
            }
        }
    }
}

impl Pledges {
    /// Sets the `map` on which new pledges are based. Call it before partitions get their roles from that map.
    pub(crate) fn follow(&self, map: &Arc<Metadata>, unreplicated: u64) {
        let mut inner = self.inner.lock();
        inner.map = Arc::clone(map);
        inner.unreplicated = unreplicated;
    }

    /// Makes pledges from the primary `me` to `replica`, for those of the `databases` that are replicated. Returns the
    /// partitions and databases covered; `None` if nothing can be pledged.
    pub(crate) fn make(
        &self,
        me: NodeId,
        replica: NodeId,
        databases: u64,
        length_ns: u64,
        now_ns: u64,
    ) -> Option<(PartitionSet, u64)> {
        let mut inner = self.lock_and_expire(now_ns);
        let map = &inner.map;
        let databases = databases & !inner.unreplicated;
        // A pledge to a replica that stops or stalls would delay writes. A pledge by a draining primary would delay its
        // hand-overs.
        let is_steady = map.serves(replica)
            && !map.is_draining(replica)
            && !probation::is_on(map, replica)
            && !map.is_draining(me);
        let can_pledge = |(_, assignment): &(u8, &Assignment)| {
            assignment.primary() == Some(me)
                && assignment.replicas().contains(&replica)
                && assignment.hand_over.is_none()
        };
        let partitions: PartitionSet = map.numbered().filter(can_pledge).map(|(number, _)| number).collect();
        // All pledges cover the same databases, so the set can change only after they have ended.
        let pledged = self.databases();
        let changes_databases = pledged != 0 && pledged != databases;
        if !is_steady || partitions.is_empty() || databases == 0 || changes_databases {
            return None;
        }
        self.databases.store(databases, Ordering::Release);
        let ends_ns = inner.until_ns.entry(replica).or_insert_with(|| Box::new([0; PARTITIONS]));
        for number in partitions.iter().map(usize::from) {
            ends_ns[number] = ends_ns[number].max(now_ns + with_margin(length_ns));
        }
        Some((partitions, databases))
    }

    /// The databases that replicas may be reading, one bit each. A caller that holds a partition's lock sees the
    /// pledges behind all read leases on that partition.
    #[inline]
    pub(crate) fn databases(&self) -> u64 {
        self.databases.load(Ordering::Acquire)
    }

    /// Forgets the replicas whose pledges have all ended.
    pub(crate) fn expire(&self, now_ns: u64) {
        if self.databases() != 0 {
            drop(self.lock_and_expire(now_ns));
        }
    }

    fn lock_and_expire(&self, now_ns: u64) -> MutexGuard<'_, Inner> {
        let mut inner = self.inner.lock();
        inner.until_ns.retain(|_, ends_ns| ends_ns.iter().any(|until_ns| now_ns < *until_ns));
        if inner.until_ns.is_empty() {
            self.databases.store(0, Ordering::Release);
        }
        inner
    }

    /// Whether `replica` has a pledge that has not been [expired](Pledges::expire).
    pub(crate) fn has_any(&self, replica: NodeId) -> bool {
        self.inner.lock().until_ns.contains_key(&replica)
    }

    /// Whether any replica may be reading `partition`.
    pub(crate) fn is_read(&self, partition: u8, now_ns: u64) -> bool {
        self.inner.lock().until_ns.values().any(|ends_ns| now_ns < ends_ns[usize::from(partition)])
    }

    /// Whether the map would break a pledge if it took effect in `partition` now.
    pub(crate) fn would_be_broken(&self, partition: u8, now_ns: u64) -> bool {
        let inner = self.inner.lock();
        let number = usize::from(partition);
        let is_left_out = |replica| {
            !inner.map.partitions[number].in_sync.contains(replica)
                || inner.unreplicated & self.databases() != 0
        };
        inner.until_ns.iter().any(|(replica, ends_ns)| now_ns < ends_ns[number] && is_left_out(replica))
    }

    /// The proposals that replicas may not know of; `None` if no replica reads.
    ///
    /// An ordered transaction takes effect when the horizons reach its place, and a later transaction may raise them
    /// that far. So a caller that raises a horizon must wait for these proposals. A caller that proposes a place must
    /// hold the guard until it has added that place.
    pub(crate) fn proposals(&self) -> Option<MutexGuard<'_, Proposals>> {
        if self.databases() == 0 {
            return None;
        }
        let mut proposals = self.proposals.lock();
        proposals.0.retain(|(_, waits)| waits.is_pending());
        Some(proposals)
    }
}
