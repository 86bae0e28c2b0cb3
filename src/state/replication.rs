//! Replication of a partition to other nodes: what is sent to each replica, and what it has acknowledged.
//!
//! Every change to a partition is an *effect*: what a replica must do to reach the same state. The effects of
//! one command (or transaction, or script) form one *entry*, numbered in the partition's order. The primary
//! appends each entry, under the partition's lock, to the [`ReplicationStream`] of every node that keeps a
//! copy. Two nodes share one stream for all their partitions, with a lane for each worker (`link.rs`), so one position
//! per lane says how much has been applied. A reply, even to a read, waits until the entries that it depends on have
//! been acknowledged ([`Waits`]). So nothing that a client was told can be lost with the primary.
//!
//! Sockets are unknown here; `replication/sender.rs` sends what a stream holds and reports what was
//! acknowledged.

mod acknowledgement;
pub mod catch_up;
pub mod completions;
pub mod effect;
pub(crate) mod exported;
pub mod hints;
pub mod history;
mod link;
pub(crate) mod logged;
mod notices;
pub(crate) mod quotes;
pub(crate) mod read_leases;
pub(crate) mod recent;
mod record;
pub(crate) mod restored;
mod stability;
pub(crate) mod staging;
mod stream;
pub(crate) mod tail;
pub(crate) mod unreplicated;
mod waits;

pub use acknowledgement::{Acknowledgement, Refused};
pub(crate) use link::ReplicaLink;
pub use record::Record;
pub(crate) use record::{Head, append_entries, entries};
pub(crate) use stream::Haste;
pub use stream::ReplicationStream;
pub(crate) use waits::Waits;

use super::cluster::Cluster;
use super::keyspace::partition::DbKey;
use super::log::{self, item::Item};
use crate::cluster::metadata::NodeId;
use crate::store::prefetch::{prefetch, prefetch_lines};
use completions::Completions;
use history::History;
use recent::{EntryId, Recent};
use staging::{Argument, Staged};
use std::mem::offset_of;
use std::sync::Arc;

/// The number of unacknowledged records beyond which replies wait for a replica even where writes are
/// acknowledged at once.
const FAR_BEHIND: u64 = 16 * 1024;

/// The capacity that the list of changed keys keeps between two commands.
const MAX_KEPT_CHANGES: usize = 4;

/// A node's role for a partition.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Role {
    /// Serves the partition.
    Primary,
    /// Will serve the partition, but first finds out what the replicas have.
    Promoting,
    /// No longer serves the partition, and waits until the node that takes over has every entry.
    Demoting,
    /// Keeps a copy.
    Replica,
    /// Holds nothing of the partition.
    None,
}

/// A partition's replication state. A node outside any cluster has none, unless it has had an append-only log or a follower.
///
/// The fields before `epoch` are all that a read needs, so it [prefetches](Replication::prefetch) only those.
#[repr(C)]
pub struct Replication {
    /// This node's role for the partition.
    pub role: Role,
    /// At the primary: whether the partition is about to be handed over, and accepts no further
    /// distributed transactions.
    pub(crate) is_closing: bool,
    /// Whether the copy is complete up to its [last entry](Replication::last_entry). False during a catch-up.
    pub is_whole: bool,
    /// Whether effects are written even if there is no replica.
    pub(crate) is_recording: bool,
    /// Whether any effect has contained the whole value of a key. Read only for scratch copies.
    pub(crate) has_put: bool,
    /// Whether `effects` hold a large value that was encoded ahead. The log may then take their buffer without copying.
    has_encoded: bool,
    /// The version of the map from which this node learned of the current `epoch`.
    pub(crate) since: u64,
    /// At the primary: the replicas that entries are sent to.
    pub replicas: Vec<ReplicaLink>,
    /// At a replica: its right to answer reads, while that is being renewed.
    pub(crate) read_lease: Option<Box<read_leases::ReadLease>>,
    /// Effects of the command that holds the partition's lock.
    effects: Vec<u8>,
    /// Keys changed since the last effect was written, by database.
    changed: Vec<DbKey>,
    /// The partition's pub/sub messages and invalidations, while any are in flight.
    notices: Option<Box<notices::Notices>>,
    /// The partition's positions in the append-only log, while the log is on.
    logged: Option<logged::Logged>,
    /// The partition's latest entries, while there are followers.
    pub(crate) tail: Option<Box<tail::Tail>>,
    /// The epoch of the partition's primary; it grows with every change of primary.
    pub epoch: u64,
    /// The number of the last entry written or applied.
    pub sequence: u64,
    /// The epoch in which the last entry was written. Two primaries may have written different entries with the same
    /// number.
    pub(crate) made_in: u64,

    /// At a replica: the latest catch-up in this epoch.
    pub(crate) incoming: Option<catch_up::Incoming>,
    /// Whether this node's last copy was outdated, and was dropped because clients needed the memory.
    pub(crate) was_dropped_for_memory: bool,
    /// At a replica: the number of the stream that it follows or is synced from; 0 if there is none.
    pub(crate) stream: u64,
    /// The staged arguments that `effects` refer to.
    pub(super) referred: Vec<Arc<Argument>>,
    /// In a scratch copy: all keys changed so far. `None` in any other copy.
    touched: Option<Vec<(usize, Vec<u8>)>>,
    /// The databases without replicas, one bit each.
    pub(crate) unreplicated: u64,
    /// Set while the keys of unreplicated databases are sent for a hand-over: see `unreplicated.rs`.
    pub(crate) moving: Option<unreplicated::Move>,
    /// Set while the copy may be outdated: it comes from disk, or has fallen behind.
    pub(crate) restored: Option<restored::Restored>,
    /// At a replica: the most recent entries, if the partition has other replicas.
    pub(crate) recent: Recent,
    /// At a replica: large values that are on their way.
    pub(crate) staged: Staged,
    /// The answers to requests from other nodes, kept so that a retry does not run twice.
    pub completions: Completions,
    /// At the primary: for how long its keys have been unchanged.
    pub(crate) stability: stability::Stability,
    /// The latest changes, for copies that have missed them. It comes last, as only its beginning is prefetched.
    pub(crate) history: History,
}

impl Replication {
    /// The state of a partition for which this node has `role`.
    pub(crate) fn new(role: Role, epoch: u64) -> Replication {
        Replication {
            role,
            epoch,
            since: 0,
            sequence: 0,
            made_in: 0,
            is_closing: false,
            is_whole: false,
            stream: 0,
            history: History::with_limit(history::MIN_BYTES),
            stability: Default::default(),
            incoming: None,
            was_dropped_for_memory: false,
            recent: Recent::default(),
            completions: Completions::default(),
            replicas: Vec::new(),
            read_lease: None,
            is_recording: false,
            changed: Vec::new(),
            touched: None,
            has_put: false,
            has_encoded: false,
            effects: Vec::new(),
            referred: Vec::new(),
            staged: Staged::default(),
            unreplicated: 0,
            moving: None,
            notices: None,
            logged: None,
            tail: None,
            restored: None,
        }
    }

    /// The state of a scratch copy: nothing is sent, but changes are recorded.
    pub(crate) fn scratch() -> Replication {
        let mut replication = Replication::new(Role::Primary, 0);
        replication.is_recording = true;
        replication.touched = Some(Vec::new());
        replication
    }

    /// Whether this is the state of a [scratch copy](Replication::scratch).
    pub(crate) fn is_scratch(&self) -> bool {
        self.touched.is_some()
    }

    /// Consumes a scratch copy; returns the effects of everything done to it, and the keys that changed.
    pub(crate) fn into_effects(self) -> (Vec<u8>, Vec<(usize, Vec<u8>)>) {
        (self.effects, sorted_unique(self.touched.unwrap_or_default()))
    }

    /// Prefetches the fields that a request needs: nearly all if it `changes` the partition, otherwise those for a
    /// read.
    #[inline]
    pub(crate) fn prefetch(&self, changes: bool) {
        let bytes = if changes {
            offset_of!(Replication, history) + History::HOT_BYTES
        } else {
            offset_of!(Replication, epoch)
        };
        prefetch_lines(std::ptr::from_ref(self).cast(), bytes.div_ceil(64));
    }

    /// Prefetches the heap memory behind the fields that [`Replication::prefetch`] has loaded.
    #[inline]
    pub(crate) fn prefetch_buffers(&self, changes: bool) {
        self.replicas.iter().for_each(|replica| prefetch(std::ptr::from_ref(replica).cast()));
        if let Some(lease) = &self.read_lease {
            prefetch_lines(std::ptr::from_ref(&**lease).cast(), 2);
        }
        if changes {
            self.completions.prefetch();
            self.history.prefetch();
            prefetch(self.changed.as_ptr().cast());
            prefetch_lines(self.effects.as_ptr(), self.effects.capacity().div_ceil(64).min(4));
        }
    }

    /// The last entry written or applied.
    pub(crate) fn last_entry(&self) -> EntryId {
        EntryId { epoch: self.made_in, sequence: self.sequence }
    }

    /// Whether there are replicas to send changes to, or changes are recorded, logged or followed anyway.
    #[inline]
    pub(crate) fn is_copied(&self) -> bool {
        if !self.replicas.is_empty() || self.is_recording {
            return true;
        }
        let is_logged_or_followed = self.logged.is_some() || self.tail.is_some();
        is_logged_or_followed && self.role == Role::Primary
    }

    /// Records that `key` changed.
    pub(crate) fn note(&mut self, db: usize, key: &[u8]) {
        self.remember(db, key);
        // Repeated changes to one key are mostly consecutive; other duplicates are removed when the keys are
        // taken.
        let is_known = self.changed.last().is_some_and(|(other, known)| *other == db && **known == *key);
        if self.copies(db) && !is_known {
            self.changed.push((db, key.into()));
            if let Some(touched) = &mut self.touched {
                touched.push((db, key.to_vec()));
            }
        }
    }

    /// Takes the keys that changed since the last call.
    pub(crate) fn take_changed(&mut self) -> Vec<DbKey> {
        sorted_unique(std::mem::take(&mut self.changed))
    }

    /// Forgets the keys that changed. Call it when an effect already covers them.
    pub(crate) fn forget_changed(&mut self) {
        self.changed.clear();
        self.changed.shrink_to(MAX_KEPT_CHANGES);
    }

    /// Calls `visit` with each key that changed, and forgets them.
    #[inline]
    pub(crate) fn drain_changed(&mut self, mut visit: impl FnMut(&mut Replication, usize, &[u8])) {
        let changed = self.take_changed();
        for (db, key) in &changed {
            visit(self, *db, key);
        }
        debug_assert!(self.changed.is_empty(), "the visitor changes no key");
        // Put the vector back to reuse its allocation.
        self.changed = changed;
        self.forget_changed();
    }

    /// The keys that changed since [`Replication::take_changed`], some of them more than once.
    pub(super) fn changed(&self) -> &[DbKey] {
        &self.changed
    }

    /// The number of recorded key changes.
    pub(crate) fn noted(&self) -> usize {
        self.changed.len()
    }

    /// Removes the last recorded change: the replicas are told of it by another effect.
    pub(crate) fn retract(&mut self) {
        self.changed.pop();
    }

    /// Whether any key changed since the last [`Replication::take_changed`].
    #[inline]
    pub(crate) fn has_changed(&self) -> bool {
        !self.changed.is_empty()
    }

    /// The buffer for the effects of the current command.
    pub(crate) fn effects(&mut self) -> &mut Vec<u8> {
        &mut self.effects
    }

    /// Records the answer to a request with the effects of the current command.
    pub(crate) fn complete(&mut self, request: u64, answer: Option<&[u8]>) {
        self.completions.add(request, answer);
        if self.is_copied() {
            effect::write_complete(&mut self.effects, request, answer);
        }
    }

    /// Drops the completion records that nobody waits for, if enough have accumulated.
    #[inline]
    pub fn tidy_completions(&mut self, cluster: &Cluster) {
        if self.completions.has_grown() {
            self.completions.tidy(&cluster.senders(), cluster.now_ns());
        }
    }

    /// Ends the current command: its effects, if any, become an entry that is sent to all replicas.
    #[inline]
    pub(crate) fn commit(&mut self, partition: u8) {
        self.commit_with(partition, Haste::Now);
    }

    /// [`Replication::commit`] for a step of a distributed transaction. Unless `haste` is [`Haste::Now`], ordinary replies
    /// do not wait for the entry, so a caller that relies on it must wait for [all entries](Replication::add_all_waits).
    #[inline]
    pub(crate) fn commit_with(&mut self, partition: u8, haste: Haste) {
        if !self.effects.is_empty() {
            self.send(partition, None, haste);
        }
        if self.notices.is_some() {
            self.send_notices();
        }
    }

    /// Sends an empty entry, which makes replicas with read leases forward all reads until it is committed.
    pub(crate) fn make_all_dirty(&mut self, partition: u8) {
        debug_assert!(self.effects.is_empty(), "no command is running");
        self.send(partition, None, Haste::NowUnawaited);
    }

    /// Makes later replies wait for all entries so far, including those not sent with [`Haste::Now`].
    pub(crate) fn await_all(&mut self) {
        self.replicas.iter_mut().for_each(|replica| replica.awaited = replica.last);
    }

    /// Makes the effects an entry. In the log it becomes part of `record`, if there is one.
    #[inline(never)]
    fn send(&mut self, partition: u8, record: Option<&mut log::Record>, haste: Haste) {
        debug_assert!(!matches!(self.role, Role::Replica | Role::None), "only a primary writes entries");
        debug_assert!(self.made_in <= self.epoch, "an entry follows one of a later epoch");
        let previous = self.last_entry();
        self.sequence += 1;
        self.made_in = self.epoch;
        if self.notices.is_some() {
            self.record_notice(partition);
        }
        let refers = !self.referred.is_empty();
        if refers {
            effect::staged::mark_as_referring(&mut self.effects);
        }
        self.log_sent(partition, record);
        let id = self.last_entry();
        self.history.advance(id);
        if !self.changed.is_empty() {
            self.remember_changed();
        } else {
            self.stability.note_sent();
        }
        if let Some(tail) = &mut self.tail {
            tail.push((previous, id), &self.effects, self.referred.iter().map(|argument| argument.text()));
        }
        let needs_disks = self.logged.as_ref().is_some_and(|logged| logged.log.confirms());
        for replica in &mut self.replicas {
            if replica.is_syncing() {
                debug_assert!(
                    !replica.in_sync || self.role != Role::Primary,
                    "replies would not wait for this replica"
                );
                continue;
            }
            let head = Head {
                partition,
                epoch: self.epoch,
                sequence: self.sequence,
                stream: replica.stream.number,
                origin: 0,
            };
            // The pace of a move is measured by positions in one lane, so the partition must stay in it.
            if self.moving.is_none() {
                replica.follow_worker();
            }
            replica.append_with(haste, &Record::Entry(head), &self.effects);
            if needs_disks {
                // Hint holders keep entries only in memory.
                replica.lane().require(replica.last);
            }
        }
        self.referred.clear();
        self.effects.clear();
        if self.effects.capacity() > 1 << 16 {
            self.effects = Vec::new();
        }
    }

    /// Adds the changed keys to the history again. They were recorded under the entry that has just been sent, but their
    /// effects are not written yet, and will be in a later one.
    #[cold]
    fn remember_changed(&mut self) {
        for (db, key) in self.changed.clone() {
            self.remember(db, &key);
        }
    }

    /// Adds the positions that a reply based on the partition's current state must wait for. With `at_once`,
    /// a reply waits only for replicas that are far behind, since unacknowledged records take memory.
    #[inline]
    pub(crate) fn add_waits(&self, waits: &mut Waits, at_once: bool) {
        self.add_waits_of(waits, at_once, true);
    }

    /// Like [`Replication::add_waits`]. Unless `is_change`, the reply does not wait for notices or for a failing log.
    #[inline]
    pub(crate) fn add_waits_of(&self, waits: &mut Waits, at_once: bool, is_change: bool) {
        self.add_log_wait(waits, is_change);
        if is_change {
            self.add_arrivals(waits);
        }
        for replica in &self.replicas {
            let allowed_lag = if at_once { FAR_BEHIND / replica.stream.lanes().count() as u64 } else { 0 };
            if replica.in_sync && !replica.lane().is_safe(replica.awaited.saturating_sub(allowed_lag)) {
                waits.add(replica.lane(), replica.awaited);
            }
        }
    }

    /// [`Replication::add_waits`], also for the entries of [transactions](Replication::commit_with).
    pub(crate) fn add_all_waits(&self, waits: &mut Waits) {
        self.add_log_wait(waits, true);
        self.add_arrivals(waits);
        self.add_unsafe_entries(waits);
    }

    /// Adds waits for the entries that would be lost if this node failed now.
    pub(crate) fn add_unsafe_entries(&self, waits: &mut Waits) {
        for replica in
            self.replicas.iter().filter(|replica| replica.in_sync && !replica.lane().is_safe(replica.last))
        {
            waits.add(replica.lane(), replica.last);
        }
    }

    /// Starts sending entries to another node, whose copy is in sync. `begun` is the number of copies that
    /// had been given up when this one was started.
    pub(crate) fn attach(&mut self, stream: Arc<ReplicationStream>, begun: u64) {
        self.detach(stream.node);
        self.replicas.push_mut(ReplicaLink::new(stream, begun)).in_sync = true;
        self.restart_move();
    }

    /// Attaches a replica like [`Replication::attach`], whose copy ends at `last`, and sends it the missing
    /// entries; returns false if these are not known.
    pub(crate) fn attach_behind(
        &mut self,
        partition: u8,
        stream: &Arc<ReplicationStream>,
        begun: u64,
        last: EntryId,
    ) -> bool {
        let Some(missing) = self.recent.between(last, self.last_entry()) else { return false };
        let mut position = 0;
        for entry in missing {
            let EntryId { epoch: origin, sequence } = entry.id;
            let head = Head { partition, epoch: self.epoch, sequence, stream: stream.number, origin };
            position = stream.append(&Record::Entry(head), &entry.effects);
        }
        self.attach(Arc::clone(stream), begun);
        for replica in &mut self.replicas {
            if replica.stream.number == stream.number {
                replica.last = position;
                replica.awaited = position;
            }
        }
        true
    }

    /// Ends a promotion. As in Raft, the epoch begins with an empty entry. Changes made without replicas produce no
    /// entries, so an entry that an earlier primary left with a hint holder could otherwise pass for the next one.
    ///
    /// No reply is sent until all replicas have acknowledged the empty entry; hint holders cannot stand in for that. So
    /// if a replica lacks a confirmed write, that write is from the same epoch as the replica's last entry.
    pub(crate) fn begin_to_serve(&mut self, partition: u8) {
        debug_assert!(!self.is_syncing(), "a replica that catches up would count as in sync");
        self.role = Role::Primary;
        self.stability.note_all();
        if self.made_in != self.epoch {
            self.send(partition, None, Haste::Now);
        }
        for replica in &mut self.replicas {
            replica.in_sync = true;
            replica.lane().require(replica.last);
        }
        self.send_notices_again();
    }

    /// Starts the present epoch with an empty copy. A copy elsewhere with the same entry number has other entries; the
    /// epoch tells them apart.
    pub(crate) fn begin_empty(&mut self, partition: u8, now_ns: u64) {
        self.begin_at(EntryId { epoch: self.epoch, sequence: 0 });
        self.completions.restart(now_ns);
        self.forget_notices();
        self.completions.count_from(self.since);
        self.log(Item::Drop(partition));
        self.log(Item::Entry(partition, self.last_entry(), &[]));
    }

    /// Writes the entry that clears database `db`, before the partition is served.
    pub(crate) fn note_cleared(&mut self, partition: u8, db: usize) {
        self.remember_unnamed();
        effect::write_clear(&mut self.effects, db);
        self.commit(partition);
    }

    /// Whether any replica is catching up.
    pub(crate) fn is_syncing(&self) -> bool {
        self.replicas.iter().any(ReplicaLink::is_syncing)
    }

    /// Stops sending to `node`.
    pub(crate) fn detach(&mut self, node: NodeId) {
        self.replicas.retain(|replica| replica.stream.node != node);
    }

    /// Whether `node` has a copy, or is being sent one.
    pub(crate) fn is_copied_to(&self, node: NodeId) -> bool {
        self.replicas.iter().any(|replica| replica.stream.node == node)
    }

    /// The replica on `node`.
    pub(crate) fn replica(&mut self, node: NodeId) -> Option<&mut ReplicaLink> {
        self.replicas.iter_mut().find(|replica| replica.stream.node == node)
    }

    /// The lane and position that each in-sync replica must acknowledge to have everything written so far.
    pub(crate) fn goals(&self) -> Vec<(Arc<ReplicationStream>, u64)> {
        self.replicas
            .iter()
            .filter(|replica| replica.in_sync)
            .map(|replica| (Arc::clone(replica.lane()), replica.last))
            .collect()
    }

    /// Whether all replicas have acknowledged every entry. Replicas that catch up are ignored: they start over under
    /// the next primary, and refuse entries that arrive late.
    pub(crate) fn has_all_arrived(&self) -> bool {
        // Nothing depends on a joining node's disk yet, so a hand-over does not wait for its fsync.
        let has_all = |replica: &ReplicaLink| {
            if replica.in_sync { replica.has_caught_up() } else { replica.lane().has(replica.last) }
        };
        self.replicas.iter().all(|replica| replica.is_syncing() || has_all(replica))
    }
}

/// Sorts the keys and removes duplicates.
fn sorted_unique<K: Ord>(mut keys: Vec<K>) -> Vec<K> {
    if keys.len() > 1 {
        keys.sort_unstable();
        keys.dedup();
    }
    keys
}

#[cfg(test)]
mod tests {
    use super::recent::LogEntry;
    use super::*;
    use std::task::{Context, Poll, Waker};

    fn poll(waits: &mut Waits) -> Poll<bool> {
        waits.poll(&mut Context::from_waker(Waker::noop()))
    }

    fn copied() -> (Replication, Arc<ReplicationStream>) {
        let stream = ReplicationStream::new(2, 1);
        let mut replication = Replication::new(Role::Primary, 1);
        replication.attach(Arc::clone(&stream), 0);
        (replication, stream)
    }

    #[test]
    fn an_answer_waits_for_what_was_before_it() {
        let (mut replication, stream) = copied();
        let mut waits = Waits::default();
        replication.add_waits(&mut waits, false);
        assert!(waits.is_empty());
        replication.effects().extend(b"one");
        replication.commit(3);
        replication.add_waits(&mut waits, true);
        assert!(waits.is_empty());
        replication.add_waits(&mut waits, false);
        assert_eq!(poll(&mut waits), Poll::Pending);
        stream.ack(1);
        assert_eq!(poll(&mut waits), Poll::Ready(true));
    }

    #[test]
    fn a_lost_stream_fails_what_waits_and_a_released_one_does_not() {
        let (mut replication, stream) = copied();
        replication.effects().extend(b"one");
        replication.commit(0);
        let mut waits = Waits::default();
        replication.add_waits(&mut waits, false);
        stream.lose();
        assert_eq!(poll(&mut waits), Poll::Ready(false));
        stream.release();
        assert_eq!(poll(&mut waits), Poll::Ready(true));
    }

    /// A new primary that has an entry which its replica lacks, and the stream to that replica.
    fn promoted() -> (Replication, Arc<ReplicationStream>) {
        let mut replication = Replication::new(Role::Promoting, 2);
        let stream = ReplicationStream::new(2, 1);
        let [theirs, id] = [10, 11].map(|sequence| EntryId { epoch: 1, sequence });
        replication.recent.push(theirs, LogEntry { id, effects: vec![1] });
        replication.made_in = id.epoch;
        replication.sequence = id.sequence;
        assert!(replication.attach_behind(0, &stream, 0, theirs));
        replication.begin_to_serve(0);
        (replication, stream)
    }

    /// Otherwise the replica, if it took over in turn, might get another entry of the earlier primary from one hint holder,
    /// after which those of this one would not fit.
    #[test]
    fn hint_holders_stand_in_only_for_a_replica_that_knows_the_epoch() {
        let (mut replication, stream) = promoted();
        replication.effects().extend(b"one");
        replication.commit(0);
        let mut waits = Waits::default();
        replication.add_waits(&mut waits, false);
        stream.keep(3);
        stream.ack(1);
        assert_eq!(poll(&mut waits), Poll::Pending);
        stream.ack(2);
        assert_eq!(poll(&mut waits), Poll::Ready(true));
    }

    /// Otherwise a replica that got only some of them could not ask hint holders for the rest.
    #[test]
    fn entries_that_are_passed_on_keep_their_epoch() {
        let frame = promoted().1.frame_after(0).expect("two records");
        let first = Record::read(&mut &frame.records[..]).map(|(record, _)| record);
        assert!(matches!(first, Some(Record::Entry(Head { epoch: 2, sequence: 11, origin: 1, .. }))));
    }

    #[test]
    fn a_key_is_noted_once_and_only_for_copies() {
        let (mut replication, _stream) = copied();
        replication.note(0, b"k");
        replication.note(0, b"k");
        replication.note(1, b"k");
        assert_eq!(replication.take_changed().len(), 2);
        replication.detach(2);
        replication.note(0, b"k");
        assert!(!replication.has_changed());
    }
}
