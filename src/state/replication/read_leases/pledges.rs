//! What a primary has pledged to the replicas that read: no reply rests on an entry that they lack.
//!
//! Replies wait for in-sync replicas anyway, so a pledge only puts off what would end that:
//!
//! | until the pledge has ended | kept by |
//! |---|---|
//! | hint holders do not stand in for the replica | `hints/sending.rs` |
//! | a map without the replica does not take effect, and the partition is not handed over | `replication/reconciler/` |
//! | its databases do not change to `ack primary` | `Cluster::acknowledges_at_once` |
//! | no ordered transaction takes effect before the replica knows of it | [`Pledges::proposals`] |
//!
//! A write also takes effect later: not when its primary has run it, but when the replicas have it. So the following wait for that, too: WATCH,
//! an atomic read of several partitions while it has its locks, and a push behind the write in its pipeline.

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

/// No read lease is longer, so that the loss of a replica costs less than that of a primary.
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
    /// The databases that they are for; 0 if there are none. It changes under the lock.
    databases: AtomicU64,
    proposals: Mutex<Proposals>,
}

#[derive(Default)]
struct Inner {
    /// The map that the reconciler follows, which may not be published yet, and its databases without replicas.
    map: Arc<Metadata>,
    unreplicated: u64,
    /// When they end, by replica and partition.
    until_ns: VecMap<NodeId, Box<[u64; PARTITIONS]>>,
}

/// The places that this node has proposed for ordered transactions, with the entries that tell the replicas of these.
#[derive(Default)]
pub(crate) struct Proposals(Vec<(Place, Waits)>);

impl Proposals {
    pub(crate) fn add(&mut self, place: Place, waits: &Waits) {
        self.0.push((place, waits.of_replicas()));
    }

    /// Adds the entries of those up to `place`.
    pub(crate) fn add_waits(&self, place: Place, waits: &mut Waits) {
        let earlier = self.0.iter().filter(|(proposed, _)| *proposed <= place);
        earlier.for_each(|(_, own)| waits.append(own.of_replicas()));
    }
}

impl Pledges {
    /// Makes further pledges by this `map`. Call it before partitions get their roles.
    pub(crate) fn follow(&self, map: &Arc<Metadata>, unreplicated: u64) {
        let mut inner = self.inner.lock();
        (inner.map, inner.unreplicated) = (Arc::clone(map), unreplicated);
    }

    /// Has the primary `me` pledge to `replica` what it can of these `databases`. Returns the partitions and databases, if any.
    pub(crate) fn make(
        &self,
        me: NodeId,
        replica: NodeId,
        databases: u64,
        length_ns: u64,
        now_ns: u64,
    ) -> Option<(PartitionSet, u64)> {
        let mut inner = self.current(now_ns);
        let (map, databases) = (&inner.map, databases & !inner.unreplicated);
        // Writes would wait for a replica that stops or stalls, and hand-overs for each of their pledges.
        let is_steady = map.serves(replica)
            && !map.is_draining(replica)
            && !probation::is_on(map, replica)
            && !map.is_draining(me);
        let is_shared = |(_, a): &(u8, &Assignment)| {
            a.primary() == Some(me) && a.replicas().contains(&replica) && a.hand_over.is_none()
        };
        let partitions: PartitionSet = map.numbered().filter(is_shared).map(|(number, _)| number).collect();
        if !is_steady
            || partitions.is_empty()
            || databases == 0
            || ![0, databases].contains(&self.databases())
        {
            return None;
        }
        self.databases.store(databases, Ordering::Release);
        let all = inner.until_ns.entry(replica).or_insert_with(|| Box::new([0; PARTITIONS]));
        for number in partitions.iter().map(usize::from) {
            all[number] = all[number].max(now_ns + with_margin(length_ns));
        }
        Some((partitions, databases))
    }

    /// The databases that replicas may be reading. Under a partition's lock, this includes all pledges on which a lease for it rests.
    #[inline]
    pub(crate) fn databases(&self) -> u64 {
        self.databases.load(Ordering::Acquire)
    }

    /// Forgets the replicas whose pledges have all ended.
    pub(crate) fn expire(&self, now_ns: u64) {
        if self.databases() != 0 {
            drop(self.current(now_ns));
        }
    }

    fn current(&self, now_ns: u64) -> MutexGuard<'_, Inner> {
        let mut inner = self.inner.lock();
        inner.until_ns.retain(|_, all| all.iter().any(|until_ns| now_ns < *until_ns));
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
        self.inner.lock().until_ns.values().any(|all| now_ns < all[usize::from(partition)])
    }

    /// Whether the map would break a pledge if it took effect in `partition` now.
    pub(crate) fn hold_back(&self, partition: u8, now_ns: u64) -> bool {
        let (inner, number) = (self.inner.lock(), usize::from(partition));
        let is_left_out = |replica| {
            !inner.map.partitions[number].in_sync.contains(replica)
                || inner.unreplicated & self.databases() != 0
        };
        inner.until_ns.iter().any(|(replica, all)| now_ns < all[number] && is_left_out(replica))
    }

    /// The proposals that replicas may not know of; `None` if no replica reads.
    ///
    /// An ordered transaction takes effect when the horizons reach it, which a later one may bring about. So whoever raises a horizon waits
    /// for these. Whoever proposes a place holds them until it has added that.
    pub(crate) fn proposals(&self) -> Option<MutexGuard<'_, Proposals>> {
        let mut proposals = (self.databases() != 0).then(|| self.proposals.lock())?;
        proposals.0.retain(|(_, waits)| waits.is_pending());
        Some(proposals)
    }
}
