//! Removes the readers that have gone. If their keys never changed, they would stay for ever, and evict other keys.
//!
//! A list of each reader's keys would double the memory of tracking. So a departure begins a *pass* over all partitions instead, in
//! short slices. Each tick runs one, and more while they find much. Requests that make the tables grow run slices too, so clients
//! cannot come and go faster than they are forgotten.
//!
//! The primary of another node's key knows only this node as its reader, and is told once no client here caches the key. A new
//! read may overtake that message, as it takes another link. So the primary answers with the keys that it has stopped tracking,
//! and this node invalidates these for whoever has read them meanwhile.

use super::readers::Slice;
use super::{Reader, Tracking, await_told};
use crate::cluster::metadata::NodeId;
use crate::ordered::VecMap;
use crate::state::State;
use crate::state::keyspace::partition::{PARTITIONS, PartitionSet, partition_of};
use crate::state::pubsub::notice::{Item, UNCACHED, UNTRACKED};
use parking_lot::Mutex;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

/// How many buckets and items one slice looks at.
const SLICE_LOOKS: usize = 4096;
/// A slice has found much if it has removed one in so many items.
const MUCH_DIVISOR: usize = 8;
/// Requests run up to one slice for so many new items.
const ITEMS_PER_SLICE: usize = 512;
/// So few items are swept only after `QUIET_TICKS` without a departure. A client that reconnects reads the same keys again at once, and
/// would risk needless invalidations.
const FEW_ITEMS: usize = 1024;
const QUIET_TICKS: u64 = 5;
/// Ticks between the passes that begin without a departure. A pass misses keys if their table is resized meanwhile, and a forwarded read
/// may be recorded after its client has turned tracking off.
const PASS_TICKS: u64 = 100;
/// A pass ends with the partition in whose middle it may have begun.
const PASS_PARTITIONS: usize = PARTITIONS + 1;
/// A message ends with the key that takes it beyond so many bytes.
const MESSAGE_BYTES: usize = 64 << 10;

/// The state of a node's sweep.
#[derive(Default)]
pub(super) struct Sweep {
    /// Whether a reader has gone of which `progress` does not know.
    has_departure: AtomicBool,
    /// The number of items when the sweep last had a turn.
    last_items: AtomicUsize,
    progress: Mutex<Progress>,
}

#[derive(Default)]
struct Progress {
    partition: u8,
    bucket: usize,
    /// How many partitions the pass has yet to finish.
    partitions_left: usize,
    ticks: u64,
    departure_tick: u64,
}

impl Sweep {
    pub(super) fn note_departure(&self) {
        self.has_departure.store(true, Ordering::Release);
    }

    fn take_departure(&self, progress: &mut Progress) {
        if self.has_departure.swap(false, Ordering::Acquire) {
            progress.partitions_left = PASS_PARTITIONS;
            progress.departure_tick = progress.ticks;
        }
    }
}

impl Tracking {
    /// Counts a tick of the node's housekeeping, and returns whether that should [sweep](State::sweep_readers).
    pub(crate) fn tick(&self) -> bool {
        let items = self.items();
        self.sweep.last_items.store(items, Ordering::Relaxed);
        let Some(mut progress) = self.sweep.progress.try_lock() else { return false };
        progress.ticks += 1;
        self.sweep.take_departure(&mut progress);
        if items > 0 && progress.ticks.is_multiple_of(PASS_TICKS) {
            progress.partitions_left = PASS_PARTITIONS;
            return true;
        }
        progress.partitions_left > 0
            && (items > FEW_ITEMS || progress.ticks - progress.departure_tick >= QUIET_TICKS)
    }
}

impl State {
    /// Sweeps in proportion to the items that have been added.
    pub(in crate::state) fn sweep_readers_if_grown(&self) {
        let last_items = &self.tracking.sweep.last_items;
        let items = self.tracking.items();
        let added = items.saturating_sub(last_items.load(Ordering::Relaxed));
        if added <= FEW_ITEMS {
            return;
        }
        for _ in 0..added / ITEMS_PER_SLICE {
            if !self.sweep_readers() {
                break;
            }
        }
    }

    /// Runs one slice of the sweep, and returns whether the next one is worth running at once. It waits for no partition.
    pub(crate) fn sweep_readers(&self) -> bool {
        let tracking = &self.tracking;
        let Some(mut progress) = tracking.sweep.progress.try_lock() else { return false };
        tracking.sweep.take_departure(&mut progress);
        let mut slice = Slice { looks_left: SLICE_LOOKS, ..Slice::default() };
        let mut uncached = Vec::new();
        for _ in 0..progress.partitions_left {
            let number = progress.partition;
            if let Some(mut partition) = self.keyspace.glance(number) {
                let all = tracking.all.read();
                let is_gone = |reader| all.tracker_of(reader).is_none();
                let note_uncached = |key: &[u8]| {
                    // What is read of other nodes is recorded by its slot.
                    if self.cluster.is_on() && partition_of(key) == number {
                        uncached.push(key.to_vec());
                    }
                };
                let next = tracking.edit(&mut partition, |table| {
                    table.sweep(progress.bucket, &mut slice, is_gone, note_uncached)
                });
                if let Some(bucket) = next {
                    progress.bucket = bucket;
                    break;
                }
            } else {
                // The pass has to come round to this partition again.
                progress.partitions_left = PASS_PARTITIONS;
            }
            progress.partitions_left -= 1;
            progress.partition = number.wrapping_add(1);
            progress.bucket = 0;
        }
        tracking.sweep.last_items.store(tracking.items(), Ordering::Relaxed);
        drop(progress);
        if !uncached.is_empty() {
            self.tell_uncached(uncached);
        }
        slice.removed_items * MUCH_DIVISOR > slice.seen_items
    }

    /// Tells the primaries of `keys` that no client of this node caches them.
    fn tell_uncached(&self, mut keys: Vec<Vec<u8>>) {
        // The order of a table is random, and a simulation must be repeatable.
        keys.sort_unstable();
        let map = self.cluster.map();
        let mut by_node = VecMap::<NodeId, Vec<&[u8]>>::new();
        for (number, keys) in self.by_partition(&keys) {
            if let Some(node) = map.primary(number).filter(|node| *node != self.cluster.me()) {
                by_node.entry(node).or_default().extend(keys);
            }
        }
        for (node, keys) in by_node {
            let Some(outbox) = self.outbox_of(node) else { continue };
            let mut bytes = 0;
            let ends_message = |key: &&[u8]| {
                bytes += key.len();
                let is_full = bytes > MESSAGE_BYTES;
                if is_full {
                    bytes = 0;
                }
                is_full
            };
            for some in keys.split_inclusive(ends_message) {
                outbox.tell(Item::Invalidate(UNCACHED, Some(some.iter().map(|key| key.to_vec()).collect())));
            }
        }
    }

    /// Stops tracking `keys` for the clients of `node`, and tells it so. The caller must not hold a partition.
    pub(in crate::state) fn untrack_for(&self, node: NodeId, keys: &[Vec<u8>]) {
        let owner = Reader::Node(node, None);
        let Some(tracker) = self.tracking.all.read().tracker_of(owner).cloned() else { return };
        let outbox = tracker.outbox().expect("it is a node's");
        for (number, mut keys) in self.by_partition(keys) {
            let mut partition = self.keyspace.enter(number);
            self.tracking.edit(&mut partition, |table| keys.retain(|key| table.remove_owner(key, owner)));
            if !keys.is_empty() {
                // This stands for the invalidation of the next write, whose reply must wait for it.
                outbox
                    .tell(Item::Invalidate(UNTRACKED, Some(keys.into_iter().map(<[u8]>::to_vec).collect())));
                await_told(&mut partition, &tracker);
            }
        }
    }

    /// Groups `keys` by the partitions in which they lie in any database, as they are tracked by name.
    fn by_partition<'k>(&self, keys: &'k [Vec<u8>]) -> VecMap<u8, Vec<&'k [u8]>> {
        let sharding = self.keyspace.sharding();
        let dbs = Vec::from_iter((0..self.keyspace.databases()).filter(|db| sharding.has_regions(*db)));
        let mut groups = VecMap::<u8, Vec<&[u8]>>::new();
        for key in keys {
            let by_slot = partition_of(key);
            let homes = dbs.iter().map(|db| sharding.correct(*db, key, by_slot));
            for number in homes.chain([by_slot]).collect::<PartitionSet>().iter() {
                groups.entry(number).or_default().push(key);
            }
        }
        groups
    }
}
