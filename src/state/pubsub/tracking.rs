//! Client-side caching: which connections cache which keys, and their invalidation messages (CLIENT
//! TRACKING).
//!
//! A [`Tracker`] is one connection's tracking, from ON to OFF. The readers of a key are recorded in its
//! partition, under its lock, by number. A change of the key removes them and notifies their trackers.
//! Broadcast trackers name prefixes instead; their pending invalidations are collected and sent once the
//! command that changed the keys is done, in one message per prefix.
//!
//! Readers that have turned tracking off, or are gone, stay in partitions and are ignored. Readers that turn
//! it on again are also notified of keys they read before.
//!
//! In a cluster, a key may be read and changed on another node than the one its reader is connected to. The
//! other node then records the reader's node as the reader, with a tracker of its own ([`Tracker::of_node`]),
//! and the reader's node records the reader. A change is passed on from one to the other; a partition that
//! moves is forgotten by both. The reply to the change waits until the reader's node has heard of it.
//!
//! As in Redis, keys are tracked by name in all databases. But a connection hears nothing of a key that its user has no right to.

use super::notice::{Change, Item};
use super::outbox::{Arrivals, Outbox};
use crate::cluster::metadata::NodeId;
use crate::memory::Account;
use crate::state::acl::User;
use crate::state::acl::rules::Rules;
use crate::state::acl::selector::Access;
use crate::state::clients::{ClientShared, Mail};
use crate::state::keyspace::partition::{PARTITIONS, Partition};
use hashbrown::HashMap;
use hashbrown::hash_map::Entry;
use parking_lot::{Mutex, RwLock};
use shoal_protocol::resp::{Output, Proto};
use smallvec::SmallVec;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

/// The channel on which RESP2 connections receive invalidations.
const CHANNEL: &[u8] = b"__redis__:invalidate";

/// Which reads are tracked.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Mode {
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
    pub node: NodeId,
    /// The client's connection there; 0 if no client changed the key.
    pub client: u64,
}

/// The author of changes that no client made, such as expiry and eviction.
pub const NOBODY: Author = Author { node: 0, client: 0 };

/// A reader of keys: a connection of this node, or the connections of another node.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Reader {
    /// A connection, by its id.
    Client(u64),
    /// Another node, and the database in which it has read, if that is known.
    Node(NodeId, Option<u32>),
}

/// What a connection may hear of.
struct Rights {
    user: Arc<User>,
    /// The rules under which it has filled its cache; `None` if it has done so as several users.
    cached_under: Option<Arc<Rules>>,
}

/// The owner of a tracker.
enum Owner {
    Client(Arc<ClientShared>, Mutex<Rights>),
    /// The clients of another node.
    Node(Arc<Outbox>),
    /// A near cache of the program that embeds this node, which reads through many connections. It has a client's id.
    Program(u64, Invalidate),
}

/// The connection that receives the invalidations of another.
pub(crate) enum Redirect {
    Here(Arc<ClientShared>),
    /// Its id, and the outbox for its node.
    There(u64, Arc<Outbox>),
}

impl Redirect {
    pub(crate) fn id(&self) -> u64 {
        match self {
            Redirect::Here(client) => client.id,
            Redirect::There(id, _) => *id,
        }
    }
}

/// Drops a key, or all keys, from a near cache. It is called while partitions are locked.
pub(crate) type Invalidate = Box<dyn Fn(Option<&[u8]>) + Send + Sync>;

/// The tracking of one connection, or that of another node for its connections.
pub struct Tracker {
    owner: Owner,
    /// The connection that receives the invalidations instead, if there is one.
    pub(crate) redirect: Option<Redirect>,
    /// Which reads are tracked.
    pub mode: Mode,
    /// Whether the connection's own changes are not reported.
    pub no_loop: bool,
    /// The prefixes in broadcast mode; the empty prefix matches every key.
    pub prefixes: Vec<Box<[u8]>>,
    /// Whether the connection that invalidations are redirected to is gone.
    pub broken: AtomicBool,
    /// The changes that a broadcast tracker has yet to report.
    pending: Mutex<Vec<Change>>,
}

impl Tracker {
    /// Creates the tracker of a connection.
    pub(crate) fn new(
        owner: Arc<ClientShared>,
        user: Arc<User>,
        redirect: Option<Redirect>,
        mode: Mode,
        no_loop: bool,
        prefixes: Vec<Box<[u8]>>,
    ) -> Arc<Tracker> {
        Arc::new(Tracker {
            owner: Owner::Client(owner, Mutex::new(Rights { cached_under: Some(user.rules()), user })),
            redirect,
            mode,
            no_loop,
            prefixes,
            broken: AtomicBool::new(false),
            pending: Mutex::default(),
        })
    }

    /// Creates the tracker of a node whose clients read keys here, or listen to `prefixes`.
    pub(super) fn of_node(outbox: &Arc<Outbox>, mode: Mode, prefixes: Vec<Box<[u8]>>) -> Arc<Tracker> {
        Tracker::without_connection(Owner::Node(Arc::clone(outbox)), mode, prefixes)
    }

    /// Creates the tracker of a near cache, under an `id` that no connection has.
    pub(crate) fn of_program(id: u64, invalidate: Invalidate) -> Arc<Tracker> {
        Tracker::without_connection(Owner::Program(id, invalidate), Mode::All, Vec::new())
    }

    fn without_connection(owner: Owner, mode: Mode, prefixes: Vec<Box<[u8]>>) -> Arc<Tracker> {
        Arc::new(Tracker {
            owner,
            redirect: None,
            mode,
            no_loop: false,
            prefixes,
            broken: AtomicBool::new(false),
            pending: Mutex::default(),
        })
    }

    /// The connection that owns the tracker; `None` if another node or a near cache does.
    pub fn client(&self) -> Option<&Arc<ClientShared>> {
        match &self.owner {
            Owner::Client(client, _) => Some(client),
            Owner::Node(_) | Owner::Program(..) => None,
        }
    }

    /// The reader whose keys this tracker reports.
    pub fn reader(&self) -> Reader {
        match &self.owner {
            Owner::Client(client, _) => Reader::Client(client.id),
            Owner::Node(outbox) => Reader::Node(outbox.node, None),
            Owner::Program(id, _) => Reader::Client(*id),
        }
    }

    /// Notes that its connection has logged in as `user`.
    pub(crate) fn note_login(&self, user: &Arc<User>) {
        let Owner::Client(_, rights) = &self.owner else { return };
        let mut rights = rights.lock();
        if !Arc::ptr_eq(&rights.user, user) {
            *rights = Rights { user: Arc::clone(user), cached_under: None };
        }
    }

    /// Whether a change of `key` in `db` is kept from its owner. One that may have cached the key all the same is told to drop all keys.
    fn withholds(&self, db: Option<usize>, key: &[u8]) -> bool {
        let Owner::Client(_, rights) = &self.owner else { return false };
        let mut rights = rights.lock();
        if rights.user.is_free() {
            return false;
        }
        let rules = rights.user.rules();
        // EXISTS and STRLEN are tracked too, and need no right to read.
        let access = if self.mode == Mode::Broadcast { Access::READ } else { Access::default() };
        if rules.may_use_key(db, key, access) {
            return false;
        }
        let had_same_rules = rights.cached_under.as_ref().is_some_and(|before| Arc::ptr_eq(before, &rules));
        if !had_same_rules || db.is_none() {
            rights.cached_under = Some(rules);
            self.tell(None);
        }
        true
    }

    /// Whether changes by `by` are not reported.
    fn ignores(&self, by: Author) -> bool {
        self.no_loop && by.node == 0 && self.client().is_some_and(|client| client.id == by.client)
    }

    /// The id of the connection `by` on the node that owns the tracker; 0 if it is not connected there.
    fn author_there(&self, by: Author) -> u64 {
        match &self.owner {
            Owner::Node(outbox) if outbox.node == by.node => by.client,
            _ => 0,
        }
    }

    /// Sends a connection the invalidation of these `keys`, or of all.
    pub(crate) fn tell(&self, keys: Option<&[&[u8]]>) {
        let Some(owner) = self.client() else { return };
        match &self.redirect {
            None => push_invalidation(owner, false, keys),
            Some(Redirect::Here(target)) if target.is_closed() => self.note_broken(),
            Some(Redirect::Here(target)) => push_invalidation(target, true, keys),
            Some(Redirect::There(id, outbox)) => {
                let keys = keys.map(|keys| keys.iter().map(|key| key.to_vec()).collect());
                if outbox.tell(Item::Invalidate(*id, keys)) == 0 {
                    self.note_broken();
                }
            }
        }
    }

    /// Tells the owner that an invalidation could not be redirected.
    fn note_broken(&self) {
        self.broken.store(true, Ordering::Relaxed);
        if let Some((owner, target)) = self.client().zip(self.redirect.as_ref())
            && owner.resp3.load(Ordering::Relaxed)
        {
            let mut out = Output::new(Proto::Resp3);
            out.push(2);
            out.bulk(b"tracking-redir-broken");
            out.int(target.id() as i64);
            owner.send(Mail::Push(out.take_bytes().into()));
        }
    }

    /// The outbox that takes its invalidations, if these are for another node.
    fn outbox(&self) -> Option<&Arc<Outbox>> {
        match (&self.owner, &self.redirect) {
            (Owner::Node(outbox), _) | (_, Some(Redirect::There(_, outbox))) => Some(outbox),
            _ => None,
        }
    }

    /// Sends what it has for another node, and adds that to the `arrivals`.
    pub(crate) fn flush(&self, arrivals: &mut Arrivals) {
        if let Some(outbox) = self.outbox() {
            self.send_pending();
            arrivals.add(outbox, outbox.end());
        }
    }

    /// Reports that the tracked key `key` has changed.
    fn tell_changed(&self, db: Option<usize>, key: &[u8], by: Author) {
        match &self.owner {
            Owner::Client(..) if self.ignores(by) => {}
            Owner::Client(..) => self.tell(Some(&[key])),
            Owner::Program(_, invalidate) => invalidate(Some(key)),
            Owner::Node(outbox) => {
                outbox.tell(Item::Changed(Change { key: key.into(), by: self.author_there(by), db }));
            }
        }
    }

    /// Sends the pending invalidations of a broadcast tracker.
    fn send_pending(&self) {
        // Locked to the end, so that whoever finds nothing here knows that it has been sent.
        let mut pending = self.pending.lock();
        let mut keys = std::mem::take(&mut *pending);
        if keys.is_empty() {
            return;
        }
        // Each key is sent once, in the order that Redis uses.
        keys.sort_by(|one, other| one.key.cmp(&other.key));
        if let Owner::Node(outbox) = &self.owner {
            keys.dedup_by(|later, first| later.key == first.key && later.db == first.db);
            outbox.tell(Item::Broadcast(keys));
            return;
        }
        keys.dedup_by(|later, first| later.key == first.key);
        // There is one message for each prefix, since prefixes never overlap.
        for prefix in &self.prefixes {
            let first = keys.partition_point(|change| *change.key < **prefix);
            let concerned = keys[first..].iter().map(|change| &*change.key);
            let concerned: Vec<&[u8]> = concerned.take_while(|key| key.starts_with(prefix)).collect();
            if !concerned.is_empty() {
                self.tell(Some(&concerned));
            }
        }
    }
}

/// Sends `target` the invalidation of these `keys`, or of all, unless its protocol has no way for that.
pub(super) fn push_invalidation(target: &ClientShared, is_redirected: bool, keys: Option<&[&[u8]]>) {
    let resp3 = target.resp3.load(Ordering::Relaxed);
    let mut out = Output::new(if resp3 { Proto::Resp3 } else { Proto::Resp2 });
    if resp3 {
        out.push(2);
        out.bulk(b"invalidate");
    } else if is_redirected && target.is_subscribed() {
        out.push(3);
        out.bulk(b"message");
        out.bulk(CHANNEL);
    } else {
        return;
    }
    match keys {
        Some(keys) => {
            out.array(keys.len());
            keys.iter().for_each(|key| out.bulk(key));
        }
        None => out.null(),
    }
    target.send(Mail::Push(out.take_bytes().into()));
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
    /// The active trackers, by reader and by whether they broadcast: another node may have one of either
    /// kind.
    all: RwLock<HashMap<(Reader, bool), Arc<Tracker>>>,
    on: AtomicUsize,
    broadcasting: AtomicUsize,
    /// The number of tracked keys in all partitions.
    keys: AtomicUsize,
    /// Whether any broadcast tracker has pending invalidations.
    has_pending: AtomicBool,
}

impl Tracking {
    /// Whether there are any trackers, or keys left over from earlier ones.
    #[inline]
    pub fn is_active(&self) -> bool {
        self.on.load(Ordering::Relaxed) > 0 || self.keys.load(Ordering::Relaxed) > 0
    }

    /// The number of connections with tracking on.
    pub fn clients(&self) -> usize {
        self.all.read().values().filter(|tracker| tracker.client().is_some()).count()
    }

    /// The number of tracked keys.
    pub fn keys(&self) -> usize {
        self.keys.load(Ordering::Relaxed)
    }

    /// The number of prefixes that connections listen to.
    pub fn prefixes(&self) -> usize {
        let all = self.all.read();
        all.values().filter(|tracker| tracker.client().is_some()).map(|tracker| tracker.prefixes.len()).sum()
    }

    /// The prefixes that connections of this node listen to.
    pub fn own_prefixes(&self) -> Vec<Vec<u8>> {
        if self.broadcasting.load(Ordering::Relaxed) == 0 {
            return Vec::new();
        }
        let all = self.all.read();
        let own = all.values().filter(|tracker| tracker.client().is_some());
        let mut prefixes: Vec<Vec<u8>> =
            own.flat_map(|tracker| &tracker.prefixes).map(|prefix| prefix.to_vec()).collect();
        prefixes.sort_unstable();
        prefixes.dedup();
        prefixes
    }

    /// Whether a client of any node listens to a prefix of `key`.
    #[inline]
    pub(crate) fn is_broadcast(&self, key: &[u8]) -> bool {
        self.broadcasting.load(Ordering::Relaxed) > 0
            && self
                .all
                .read()
                .values()
                .flat_map(|tracker| &tracker.prefixes)
                .any(|prefix| key.starts_with(prefix))
    }

    /// The tracker of the connection `id`.
    pub fn of(&self, id: u64) -> Option<Arc<Tracker>> {
        if !self.is_active() {
            return None;
        }
        let all = self.all.read();
        [false, true].into_iter().find_map(|broadcasts| all.get(&(Reader::Client(id), broadcasts)).cloned())
    }

    /// Starts a tracker, replacing the reader's previous one of the same kind.
    pub fn start(&self, tracker: &Arc<Tracker>) {
        let broadcasts = tracker.mode == Mode::Broadcast;
        let before = self.all.write().insert((tracker.reader(), broadcasts), Arc::clone(tracker));
        if let Some(before) = before {
            return before.send_pending();
        }
        self.broadcasting.fetch_add(usize::from(broadcasts), Ordering::Relaxed);
        self.on.fetch_add(1, Ordering::Relaxed);
    }

    /// Stops a tracker, unless another has replaced it.
    pub fn stop(&self, tracker: &Arc<Tracker>) {
        let broadcasts = tracker.mode == Mode::Broadcast;
        let mut all = self.all.write();
        if let Entry::Occupied(found) = all.entry((tracker.reader(), broadcasts))
            && Arc::ptr_eq(found.get(), tracker)
        {
            found.remove();
            self.broadcasting.fetch_sub(usize::from(broadcasts), Ordering::Relaxed);
            self.on.fetch_sub(1, Ordering::Relaxed);
        }
    }

    /// Records that `reader` has read `key`.
    pub fn remember(&self, partition: &mut Partition, key: &[u8], reader: Reader) {
        let memory = Account::of(partition.tracked_growth());
        if memory.is_none() {
            self.forget_all(partition);
        }
        if partition.track(key, reader) {
            self.keys.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Notifies the clients that cache `key` that `by` changed it in `db`.
    pub fn changed(&self, partition: &mut Partition, db: usize, key: &[u8], by: Author) {
        self.tell_readers(partition, Some(db), key, by);
        if self.broadcasting.load(Ordering::Relaxed) > 0 {
            self.note_broadcast(Some(db), key, by, Some(partition));
        }
    }

    /// Notifies all readers of `key`, and forgets them.
    pub fn forget(&self, partition: &mut Partition, key: &[u8], by: Author) {
        self.tell_readers(partition, None, key, by);
    }

    /// Notifies the readers of `key` that `by` changed it in `db`. It forgets them, except those that may not be told.
    fn tell_readers(&self, partition: &mut Partition, db: Option<usize>, key: &[u8], by: Author) {
        let Some(readers) = partition.untrack(key) else { return };
        self.keys.fetch_sub(1, Ordering::Relaxed);
        let all = self.all.read();
        let mut told_nodes = SmallVec::<[NodeId; 4]>::new();
        for &reader in &readers {
            let owner = if let Reader::Node(node, _) = reader { Reader::Node(node, None) } else { reader };
            let Some(tracker) = all.get(&(owner, false)) else { continue };
            let stays = match reader {
                Reader::Client(_) if db.is_some() && tracker.withholds(db, key) => true,
                Reader::Client(_) => {
                    tracker.tell_changed(db, key, by);
                    false
                }
                // Only that node knows the rights of its clients. It may keep those that have read in another database, so it
                // must hear of the next change too. If the database of a read is unknown, it has to tell them all.
                Reader::Node(node, read_in) => {
                    let db = if readers.contains(&owner) { None } else { db };
                    if !told_nodes.contains(&node) {
                        told_nodes.push(node);
                        tracker.tell_changed(db, key, by);
                    }
                    db.is_some_and(|db| read_in != Some(db as u32))
                }
            };
            await_told(partition, tracker);
            if stays && partition.track(key, reader) {
                self.keys.fetch_add(1, Ordering::Relaxed);
            }
        }
    }

    /// Notifies the readers of another node's key of its `change`. A client that ignores its own changes remains a reader,
    /// as it may have read the key again since.
    pub(crate) fn changed_there(&self, partition: &mut Partition, change: &Change) {
        let Change { ref key, by: client, db } = *change;
        let by = Author { node: 0, client };
        let ignores = |tracker: Arc<Tracker>| tracker.ignores(by);
        let stays =
            partition.is_tracked_by(key, Reader::Client(client)) && self.of(client).is_some_and(ignores);
        self.tell_readers(partition, db, key, by);
        if stays {
            self.remember(partition, key, Reader::Client(client));
        }
    }

    /// Tells all readers of a partition's keys that these may have changed: this node would no longer know.
    pub fn forget_all(&self, partition: &mut Partition) {
        // Each search for keys passes the buckets that are already empty.
        const BATCH: usize = 64;
        loop {
            let keys = partition.some_tracked(BATCH);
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
    pub fn missed(&self) {
        let all = self.all.read();
        all.values().filter(|tracker| tracker.mode == Mode::Broadcast).for_each(|t| t.tell(None));
    }

    /// Tells the clients that redirect to the connection `id` of another node that it is closed.
    pub(super) fn note_gone(&self, id: u64) {
        let is_concerned =
            |tracker: &&Arc<Tracker>| tracker.redirect.as_ref().is_some_and(|target| target.id() == id);
        self.all.read().values().filter(is_concerned).for_each(|tracker| tracker.note_broken());
    }

    /// Notes a change of `key` in this `partition`, or at another node, which tells all others itself.
    fn note_broadcast(
        &self,
        db: Option<usize>,
        key: &[u8],
        by: Author,
        mut partition: Option<&mut Partition>,
    ) {
        for tracker in self.all.read().values() {
            let listens = tracker.prefixes.iter().any(|prefix| key.starts_with(prefix));
            let is_concerned = partition.is_some() || tracker.client().is_some();
            if tracker.mode == Mode::Broadcast
                && listens
                && !tracker.ignores(by)
                && is_concerned
                && !tracker.withholds(db, key)
            {
                tracker.pending.lock().push(Change { key: key.into(), by: tracker.author_there(by), db });
                self.has_pending.store(true, Ordering::Relaxed);
                if let Some(partition) = &mut partition {
                    await_told(partition, tracker);
                }
            }
        }
    }

    /// Sends pending invalidations to broadcast trackers, once a command is done.
    #[inline]
    pub fn settle(&self) {
        if self.has_pending.load(Ordering::Relaxed) {
            self.send_pending();
        }
    }

    #[cold]
    fn send_pending(&self) {
        self.has_pending.store(false, Ordering::Relaxed);
        self.all.read().values().for_each(|tracker| tracker.send_pending());
    }

    /// Tells all connections that all keys are gone; every node does this. `forgotten` is the number of keys
    /// that the partitions no longer track.
    pub fn flushed(&self, forgotten: usize) {
        self.keys.fetch_sub(forgotten, Ordering::Relaxed);
        for tracker in self.all.read().values() {
            tracker.tell(None);
        }
        self.replaced();
    }

    /// Tells near caches and other nodes that any key of this node may have changed. Another node may have read keys
    /// here after its own part of a flush.
    pub(crate) fn replaced(&self) {
        for tracker in self.all.read().values().filter(|tracker| tracker.mode != Mode::Broadcast) {
            match &tracker.owner {
                Owner::Client(..) => {}
                Owner::Node(outbox) => _ = outbox.tell(Item::Replaced),
                Owner::Program(_, invalidate) => invalidate(None),
            }
        }
    }

    /// Whether more than `most` keys are tracked.
    #[inline]
    pub fn is_over(&self, most: usize) -> bool {
        most > 0 && self.keys.load(Ordering::Relaxed) > most
    }

    /// Forgets keys, and notifies their readers, until `most` are left. `enter` enters a partition; the
    /// caller must not hold one.
    pub fn shrink(&self, most: usize, mut enter: impl FnMut(u8, &mut dyn FnMut(&mut Partition))) {
        let start = fastrand::usize(..PARTITIONS);
        for step in 0..PARTITIONS {
            enter(((start + step) % PARTITIONS) as u8, &mut |partition| {
                while self.is_over(most)
                    && let Some(key) = partition.tracked_key()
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
