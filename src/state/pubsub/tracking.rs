//! Client-side caching: which connections cache which keys, and their invalidation messages (CLIENT
//! TRACKING).
//!
//! A [`Tracker`] is one connection's tracking, from ON to OFF. The readers of a key are recorded in its
//! partition, under its lock, by number. A change of the key removes them and notifies their trackers.
//! Broadcast trackers name prefixes instead; their pending invalidations are collected and sent once the
//! command that changed the keys is done, in one message per prefix.
//!
//! Readers that have turned tracking off, or are gone, are ignored until a sweep removes them (`tracking/sweep.rs`).
//!
//! In a cluster, a key may be read and changed on another node than the one its reader is connected to. The
//! other node then records the reader's node as the reader, with a tracker of its own ([`Tracker::of_node`]),
//! and the reader's node records the reader. A change is passed on from one to the other; a partition that
//! moves is forgotten by both. The reply to the change waits until the reader's node has heard of it.
//!
//! A replica answers with the old value until it has the write. So while replicas answer reads, the invalidations of a write wait
//! for them in their outboxes. Those in broadcast mode need not, as no replica answers for such a key.
//!
//! As in Redis, keys are tracked by name in all databases. But a connection hears nothing of a key that its user has no right to.
//!
//! A write finds its caching clients by its key or by a search among their prefixes, so it visits no others.

mod prefixes;
mod readers;
mod registry;
mod sweep;
#[cfg(test)]
mod tests;
mod tracker;

pub(crate) use readers::ReaderTable;
pub(crate) use tracker::Tracker;
pub(crate) use tracker::{Redirect, push_invalidation};

use super::notice::Change;
use super::outbox::{Arrivals, Outbox};
use crate::cluster::metadata::NodeId;
use crate::memory::Permit;
use crate::state::keyspace::Keyspace;
use crate::state::keyspace::partition::{PARTITIONS, Partition};
use crossbeam::utils::CachePadded;
use parking_lot::{Mutex, RwLock};
use registry::Registry;
use smallvec::SmallVec;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use sweep::Sweep;

/// Which reads are tracked.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum Mode {
    /// All reads.
    #[default]
    All,
    /// Reads after CLIENT CACHING YES.
    OptIn,
    /// All reads except those after CLIENT CACHING NO.
    OptOut,
    /// No reads: invalidations are sent by prefix.
    Broadcast,
}

/// The client that changed a key.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Author {
    /// The node that the client is connected to; 0 for this one.
    pub(crate) node: NodeId,
    /// The client's connection there; 0 if no client changed the key.
    pub(crate) client: u64,
}

/// The author of changes that no client made, such as expiry and eviction.
pub(crate) const NOBODY: Author = Author { node: 0, client: 0 };

/// A reader of keys: a connection of this node, or the connections of another node.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) enum Reader {
    /// A connection, by its id.
    Client(u64),
    /// Another node, and the database in which it has read, if that is known.
    Node(NodeId, Option<u32>),
}

impl Reader {
    /// The connection or node alone, wherever it has read.
    fn owner(self) -> Reader {
        match self {
            Reader::Client(_) => self,
            Reader::Node(node, _) => Reader::Node(node, None),
        }
    }
}

/// Has the reply to a change of `partition` wait for what `tracker` tells another node of it.
fn await_told(partition: &mut Partition, tracker: &Arc<Tracker>) {
    if tracker.outbox().is_some()
        && partition.is_led()
        && let Some(replication) = &mut partition.replication
    {
        replication.note_invalidated(tracker);
    }
}

/// All trackers of a node.
#[derive(Default)]
pub struct Tracking {
    all: RwLock<Registry>,
    on: AtomicUsize,
    broadcasting: AtomicUsize,
    /// The number of tracked keys in all partitions.
    keys: AtomicUsize,
    /// The number of their readers, summed over the keys.
    items: AtomicUsize,
    /// The broadcast trackers that have pending invalidations.
    pending: Mutex<Vec<Arc<Tracker>>>,
    /// Locked while those are sent.
    sending: Mutex<()>,
    /// Whether any invalidations are pending or being sent. Written under the lock of `pending`.
    has_pending: AtomicBool,
    /// Apart, as each tick writes it, and each request reads the counts.
    sweep: Box<CachePadded<Sweep>>,
}

impl Tracking {
    /// Whether there are any trackers, or keys left over from earlier ones.
    #[inline]
    pub(crate) fn is_active(&self) -> bool {
        self.on.load(Ordering::Relaxed) > 0 || self.keys.load(Ordering::Relaxed) > 0
    }

    pub(super) fn has_trackers(&self) -> bool {
        self.on.load(Ordering::Relaxed) > 0
    }

    /// The number of connections with tracking on.
    pub(crate) fn clients(&self) -> usize {
        self.all.read().trackers().filter(|tracker| tracker.client().is_some()).count()
    }

    /// The number of tracked keys.
    pub(crate) fn keys(&self) -> usize {
        self.keys.load(Ordering::Relaxed)
    }

    /// The number of readers, summed over the tracked keys.
    pub(crate) fn items(&self) -> usize {
        self.items.load(Ordering::Relaxed)
    }

    /// The number of prefixes that connections listen to.
    pub(crate) fn prefixes(&self) -> usize {
        let all = self.all.read();
        all.trackers()
            .filter(|tracker| tracker.client().is_some())
            .map(|tracker| tracker.prefixes.len())
            .sum()
    }

    /// The prefixes that connections of this node listen to.
    pub(crate) fn own_prefixes(&self) -> Vec<Vec<u8>> {
        if self.broadcasting.load(Ordering::Relaxed) == 0 {
            return Vec::new();
        }
        self.all.read().prefixes().of_clients().map(<[u8]>::to_vec).collect()
    }

    /// Whether a client of any node listens to a prefix of `key`.
    #[inline]
    pub(crate) fn is_broadcast(&self, key: &[u8]) -> bool {
        self.broadcasting.load(Ordering::Relaxed) > 0
            && self.all.read().prefixes().listeners(key).next().is_some()
    }

    /// Whether a client of any node may cache `key`, which is in this `partition`.
    #[inline]
    pub(crate) fn is_cached(&self, partition: &Partition, key: &[u8]) -> bool {
        self.is_active() && (partition.tracked.has_key(key) || self.is_broadcast(key))
    }

    /// The tracker of the connection `id`.
    pub(crate) fn of(&self, id: u64) -> Option<Arc<Tracker>> {
        if !self.is_active() {
            return None;
        }
        let all = self.all.read();
        [false, true].into_iter().find_map(|broadcasts| all.get(Reader::Client(id), broadcasts).cloned())
    }

    /// Starts a tracker, replacing the reader's previous one of the same kind.
    pub(crate) fn start(&self, tracker: &Arc<Tracker>) {
        let broadcasts = tracker.mode == Mode::Broadcast;
        let before = self.all.write().insert(tracker);
        if let Some(before) = before {
            return before.send_pending();
        }
        self.broadcasting.fetch_add(usize::from(broadcasts), Ordering::Relaxed);
        self.on.fetch_add(1, Ordering::Relaxed);
    }

    /// Stops a tracker, unless another has replaced it.
    pub(crate) fn stop(&self, tracker: &Arc<Tracker>) {
        if !self.all.write().remove(tracker) {
            return;
        }
        self.on.fetch_sub(1, Ordering::Relaxed);
        if tracker.mode == Mode::Broadcast {
            self.broadcasting.fetch_sub(1, Ordering::Relaxed);
            tracker.pending.lock().clear();
        } else {
            self.sweep.note_departure();
        }
    }

    /// Changes the readers of a `partition`, and keeps the node's counts in step.
    fn edit<T>(&self, partition: &mut Partition, change: impl FnOnce(&mut ReaderTable) -> T) -> T {
        let adjust = |count: &AtomicUsize, before: usize, after: usize| {
            if before != after {
                count.fetch_add(after.wrapping_sub(before), Ordering::Relaxed);
            }
        };
        let table = &mut partition.tracked;
        let keys = table.key_count();
        let items = table.item_count();
        let result = change(table);
        adjust(&self.keys, keys, table.key_count());
        adjust(&self.items, items, table.item_count());
        result
    }

    /// Records that `reader` has read `key`.
    pub(crate) fn remember(&self, partition: &mut Partition, key: &[u8], reader: Reader) {
        let memory = Permit::of(partition.tracked.growth());
        if memory.is_none() {
            self.forget_all(partition);
        }
        self.edit(partition, |table| table.insert(key, reader));
    }

    /// Notifies the clients that cache `key` that `by` changed it in `db`.
    pub(crate) fn changed(&self, partition: &mut Partition, db: usize, key: &[u8], by: Author) {
        self.written(partition, db, key, by, None);
    }

    /// [`Tracking::changed`] that waits for the replicas if it is given this node's `own` outbox.
    pub(crate) fn written(
        &self,
        partition: &mut Partition,
        db: usize,
        key: &[u8],
        by: Author,
        own: Option<&Arc<Outbox>>,
    ) {
        self.tell_readers(partition, Some(db), key, by, own);
        if self.broadcasting.load(Ordering::Relaxed) > 0 {
            self.note_broadcast(Some(db), key, by, Some(partition));
        }
    }

    /// Notifies all readers of `key`, and forgets them.
    pub(crate) fn forget(&self, partition: &mut Partition, key: &[u8], by: Author) {
        self.tell_readers(partition, None, key, by, None);
    }

    /// Notifies the readers of `key` that `by` changed it in `db`. It forgets them, except those that may not be told.
    fn tell_readers(
        &self,
        partition: &mut Partition,
        db: Option<usize>,
        key: &[u8],
        by: Author,
        own: Option<&Arc<Outbox>>,
    ) {
        let Some(readers) = self.edit(partition, |table| table.remove(key)) else { return };
        let all = self.all.read();
        let mut told_nodes = SmallVec::<NodeId, 4>::new();
        for &reader in &readers {
            let Some(tracker) = all.tracker_of(reader) else { continue };
            let mut tell = |db| {
                let later = own.and_then(|own| tracker.invalidation(own, db, key, by));
                match later.zip(partition.replication.as_mut()) {
                    Some(((outbox, item), replication)) => replication.add_invalidation(outbox, item),
                    None => tracker.tell_changed(db, key, by),
                }
            };
            let stays = match reader {
                Reader::Client(..) if db.is_some() && tracker.withholds(db, key) => true,
                Reader::Client(..) => {
                    tell(db);
                    false
                }
                // Only that node knows the rights of its clients. It may keep those that have read in another database, so it
                // must hear of the next change too. If the database of a read is unknown, it has to tell them all.
                Reader::Node(node, read_in) => {
                    let db = if readers.contains(&reader.owner()) { None } else { db };
                    if !told_nodes.contains(&node) {
                        told_nodes.push(node);
                        tell(db);
                    }
                    db.is_some_and(|db| read_in != Some(db as u32))
                }
            };
            await_told(partition, tracker);
            if stays {
                self.edit(partition, |table| table.insert(key, reader));
            }
        }
    }

    /// Notifies the readers of another node's key of its `change`. A client that ignores its own changes remains a reader,
    /// as it may have read the key again since.
    pub(crate) fn changed_there(&self, partition: &mut Partition, change: &Change) {
        let Change { ref key, by: client, db } = *change;
        let by = Author { node: 0, client };
        let author = self.of(client).filter(|tracker| tracker.ignores(by)).map(|tracker| tracker.reader());
        let staying = author.filter(|reader| partition.tracked.contains(key, *reader));
        self.tell_readers(partition, db, key, by, None);
        if let Some(reader) = staying {
            self.remember(partition, key, reader);
        }
    }

    /// Tells the connection or near cache `id` that these `keys` have changed, now that the replicas have their write.
    pub(super) fn tell_late(&self, id: u64, keys: &[Vec<u8>]) {
        if let Some(tracker) = self.of(id) {
            keys.iter().for_each(|key| tracker.tell_changed(None, key, NOBODY));
        }
    }

    /// Tells all readers of a partition's keys that these may have changed: this node would no longer know.
    pub(crate) fn forget_all(&self, partition: &mut Partition) {
        // Each search for keys passes the buckets that are already empty.
        const BATCH: usize = 64;
        loop {
            let keys = Vec::from_iter(partition.tracked.keys().take(BATCH).map(<[u8]>::to_vec));
            if keys.is_empty() {
                return;
            }
            keys.iter().for_each(|key| self.forget(partition, key, NOBODY));
        }
    }

    /// Notifies this node's broadcast trackers of keys that changed on another node.
    pub(crate) fn changed_elsewhere(&self, changes: &[Change]) {
        for Change { key, by, db } in changes {
            self.note_broadcast(*db, key, Author { node: 0, client: *by }, None);
        }
        self.settle();
    }

    /// Tells this node's broadcast trackers that keys may have changed unnoticed on another node.
    pub(crate) fn missed(&self) {
        let all = self.all.read();
        all.trackers().filter(|tracker| tracker.mode == Mode::Broadcast).for_each(|t| t.tell(None));
    }

    /// Tells the clients that redirect to the connection `id` of another node that it is closed.
    pub(super) fn note_gone(&self, id: u64) {
        let is_concerned =
            |tracker: &&Arc<Tracker>| tracker.redirect.as_ref().is_some_and(|target| target.id() == id);
        self.all.read().trackers().filter(is_concerned).for_each(|tracker| tracker.note_broken());
    }

    /// Notes a change of `key` in this `partition`, or at another node, which tells all others itself.
    fn note_broadcast(
        &self,
        db: Option<usize>,
        key: &[u8],
        by: Author,
        mut partition: Option<&mut Partition>,
    ) {
        let all = self.all.read();
        for tracker in all.prefixes().listeners(key).filter_map(|owner| all.get(owner, true)) {
            let is_concerned = partition.is_some() || tracker.client().is_some();
            if is_concerned && !tracker.ignores(by) && !tracker.withholds(db, key) {
                self.add_pending(tracker, Change { key: key.into(), by: tracker.author_there(by), db });
                if let Some(partition) = &mut partition {
                    await_told(partition, tracker);
                }
            }
        }
    }

    fn add_pending(&self, tracker: &Arc<Tracker>, change: Change) {
        let mut changes = tracker.pending.lock();
        if changes.is_empty() {
            let mut trackers = self.pending.lock();
            trackers.push(Arc::clone(tracker));
            self.has_pending.store(true, Ordering::Release);
        }
        changes.push(change);
    }

    /// Sends pending invalidations to broadcast trackers, once a command is done.
    #[inline]
    pub(crate) fn settle(&self) {
        if self.has_pending.load(Ordering::Acquire) {
            self.send_pending();
        }
    }

    #[cold]
    fn send_pending(&self) {
        // Another worker may have taken the invalidations of this one's command, whose reply must not overtake them.
        let _sending = self.sending.lock();
        let trackers = std::mem::take(&mut *self.pending.lock());
        trackers.iter().for_each(|tracker| tracker.send_pending());
        let later = self.pending.lock();
        self.has_pending.store(!later.is_empty(), Ordering::Release);
    }

    /// Forgets the readers of a `partition`. The caller tells them with [`Tracking::flushed`].
    pub(crate) fn clear(&self, partition: &mut Partition) {
        self.edit(partition, |table| *table = ReaderTable::default());
    }

    /// Forgets the readers of all partitions that are free. The holder of another may be waiting for one that the caller holds, and
    /// keys that stay tracked do no harm. This also covers keys of other nodes, and clients that have disconnected.
    pub(crate) fn clear_free(&self, keyspace: &Keyspace) {
        if self.is_active() {
            (0..=u8::MAX)
                .filter_map(|number| keyspace.try_enter(number))
                .for_each(|mut free| self.clear(&mut free));
        }
    }

    /// Tells all connections that all keys are gone; every node does this.
    pub(crate) fn flushed(&self) {
        for tracker in self.all.read().trackers() {
            tracker.tell(None);
        }
        self.replaced();
    }

    /// Tells near caches and other nodes that any key of this node may have changed. Another node may have read keys
    /// here after its own part of a flush.
    pub(crate) fn replaced(&self) {
        self.all.read().trackers().for_each(|tracker| tracker.tell_replaced());
    }

    /// What has to arrive before other nodes know all that their trackers have been told.
    pub(crate) fn on_its_way(&self) -> Arrivals {
        let mut arrivals = Arrivals::default();
        self.all.read().trackers().for_each(|tracker| tracker.flush(&mut arrivals));
        arrivals
    }

    /// Whether more than `most` keys are tracked.
    #[inline]
    pub(crate) fn is_over(&self, most: usize) -> bool {
        most > 0 && self.keys.load(Ordering::Relaxed) > most
    }

    /// Forgets keys, and notifies their readers, until `most` are left. `enter` enters a partition; the
    /// caller must not hold one.
    pub(crate) fn shrink(&self, most: usize, mut enter: impl FnMut(u8, &mut dyn FnMut(&mut Partition))) {
        let start = fastrand::usize(..PARTITIONS);
        for step in 0..PARTITIONS {
            enter(((start + step) % PARTITIONS) as u8, &mut |partition| {
                while self.is_over(most)
                    && let Some(key) = partition.tracked.any_key()
                {
                    // The key has not changed, so broadcast trackers are not notified.
                    self.forget(partition, &key, NOBODY);
                }
            });
            if !self.is_over(most) {
                return;
            }
        }
    }
}
