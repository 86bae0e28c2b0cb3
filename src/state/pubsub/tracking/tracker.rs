//! The tracking of one connection, near cache or other node: what it may hear of, and how it is told.

use super::{Author, Mode, Reader};
use crate::state::acl::User;
use crate::state::acl::rules::Rules;
use crate::state::acl::selector::Access;
use crate::state::clients::{ClientShared, Mail};
use crate::state::pubsub::notice::{Change, Item};
use crate::state::pubsub::outbox::{Arrivals, Outbox};
use parking_lot::Mutex;
use shoal_protocol::resp::{Output, Proto};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// The channel on which RESP2 connections receive invalidations.
const CHANNEL: &[u8] = b"__redis__:invalidate";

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
    pub(crate) mode: Mode,
    /// Whether the connection's own changes are not reported.
    pub(crate) no_loop: bool,
    /// The prefixes in broadcast mode, sorted and each once; the empty prefix matches every key.
    pub(crate) prefixes: Vec<Box<[u8]>>,
    /// Whether the connection that invalidations are redirected to is gone.
    pub(crate) broken: AtomicBool,
    /// The changes that a broadcast tracker has yet to report.
    pub(super) pending: Mutex<Vec<Change>>,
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
    pub(crate) fn of_node(outbox: &Arc<Outbox>, mode: Mode, prefixes: Vec<Box<[u8]>>) -> Arc<Tracker> {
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
    pub(crate) fn client(&self) -> Option<&Arc<ClientShared>> {
        match &self.owner {
            Owner::Client(client, _) => Some(client),
            Owner::Node(_) | Owner::Program(..) => None,
        }
    }

    /// The reader whose keys this tracker reports.
    pub(crate) fn reader(&self) -> Reader {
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
    pub(super) fn withholds(&self, db: Option<usize>, key: &[u8]) -> bool {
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
    pub(super) fn ignores(&self, by: Author) -> bool {
        self.no_loop && by.node == 0 && self.client().is_some_and(|client| client.id == by.client)
    }

    /// The id of the connection `by` on the node that owns the tracker; 0 if it is not connected there.
    pub(super) fn author_there(&self, by: Author) -> u64 {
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
    pub(super) fn note_broken(&self) {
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
    pub(super) fn outbox(&self) -> Option<&Arc<Outbox>> {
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
    pub(super) fn tell_changed(&self, db: Option<usize>, key: &[u8], by: Author) {
        match &self.owner {
            Owner::Client(..) if self.ignores(by) => {}
            Owner::Client(..) => self.tell(Some(&[key])),
            Owner::Program(_, invalidate) => invalidate(Some(key)),
            Owner::Node(outbox) => {
                outbox.tell(Item::Changed(Change { key: key.into(), by: self.author_there(by), db }));
            }
        }
    }

    /// [`Tracker::tell_changed`] as an item that can wait in an outbox, which may be this node's `own`. `None` if nothing has to wait.
    pub(super) fn invalidation(
        &self,
        own: &Arc<Outbox>,
        db: Option<usize>,
        key: &[u8],
        by: Author,
    ) -> Option<(Arc<Outbox>, Item)> {
        let of = |id| Item::Invalidate(id, Some(vec![key.to_vec()]));
        let item = match (self.reader(), &self.redirect) {
            _ if self.ignores(by) => return None,
            (Reader::Node(..), _) => Item::Changed(Change { key: key.into(), by: self.author_there(by), db }),
            (_, Some(Redirect::There(id, _))) => of(*id),
            (Reader::Client(id), _) => of(id),
        };
        let outbox = self.outbox().unwrap_or(own);
        outbox.is_open().then(|| (Arc::clone(outbox), item))
    }

    /// Tells a near cache or another node that any key may have changed.
    pub(super) fn tell_replaced(&self) {
        match &self.owner {
            Owner::Client(..) => {}
            Owner::Node(outbox) => _ = outbox.tell(Item::Replaced),
            Owner::Program(_, invalidate) => invalidate(None),
        }
    }

    /// Sends the pending invalidations of a broadcast tracker.
    pub(super) fn send_pending(&self) {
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
pub(crate) fn push_invalidation(target: &ClientShared, is_redirected: bool, keys: Option<&[&[u8]]>) {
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
