//! Publish/subscribe through the servers.
//!
//! A script or a transaction publishes at the server of its keys. So a subscriber listens at every server of a pool, over
//! connections of its own, which lets the servers count it. A Redis Cluster passes messages on, so one node will do.
//!
//! The client is also subscribed at this node, which confirms, lists and limits it as any other subscriber. Its [`Relay`] follows
//! those subscriptions, and delivers messages as mail.
//!
//! Invariant: a subscription is confirmed only once a server has it, and no message follows its end.

mod link;

use super::redis::{elements, int, write_array};
use super::{Fault, ask_all};
use crate::client::Address;
use crate::engine::client::Client;
use crate::engine::client::subscriptions::{Changes, Topic};
use crate::engine::table::command::{Command, Merge, Spread};
use crate::state::State;
use crate::state::clients::{ClientShared, Mail};
use crate::state::pubsub::{Kind, encode, hears_events};
use crate::upstream::{Dialect, Effect, Pool, Target, pool};
use link::Link;
use shoal_protocol::resp::{Args, Output, Proto};
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use tokio::sync::Notify;
use tokio::task::AbortHandle;

/// Where the messages of a `channel` are published. In a cluster that is where all subscribers listen, so that they are counted.
pub(super) fn home(pool: &Pool, channel: &[u8]) -> Target {
    if pool.slots.is_some() { Target::Slot(0) } else { pool.place(channel) }
}

/// The servers at which a subscriber listens for a topic.
fn sources(pool: &Pool, (kind, name): &Topic) -> Vec<usize> {
    match &pool.slots {
        Some(slots) if !slots.is_known() => Vec::new(),
        Some(_) if *kind == Kind::Shard => vec![pool.resolve(pool.place(name))],
        // Keyspace events stay at their node. A pattern that also matches other channels would get their messages many times.
        Some(_) if !(name.starts_with(b"__key") && hears_events(*kind, name)) => {
            vec![pool.resolve(home(pool, name))]
        }
        _ => pool.primaries(),
    }
}

/// Runs a subcommand of PUBSUB. Several servers may count the same subscriber, so each number is the greatest of theirs.
pub(super) async fn count(
    pool: Rc<Pool>,
    dialect: Dialect,
    command: &Command,
    args: Args<'_>,
) -> Result<Vec<u8>, Fault> {
    let (mut request, mut out) = (Vec::new(), Output::default());
    args.write_request(&mut request);
    let replies = ask_all(pool, dialect, Effect::Reads, &request).await?;
    let singles = replies.iter().filter(|reply| reply[0] != b'*');
    if let Some(number_or_error) = singles.max_by_key(|reply| int(reply).unwrap_or(i64::MAX)) {
        return Ok(number_or_error.clone());
    }
    let arrays: Vec<Vec<&[u8]>> =
        replies.iter().map(|reply| elements(reply).map(Vec::from_iter)).collect::<Result<_, _>>()?;
    let merged: Vec<&[u8]> = if matches!(command.spread, Spread::Nodes(Merge::Union)) {
        BTreeSet::from_iter(arrays.concat()).into_iter().collect()
    } else {
        let greatest = |at: usize| {
            arrays.iter().filter_map(|array| array.get(at).copied()).max_by_key(|it| int(it).ok())
        };
        (0..).map_while(greatest).collect()
    };
    write_array(&mut out, &merged);
    Ok(out.take_bytes())
}

/// A task that ends when this is dropped.
struct Task(AbortHandle);

impl Task {
    fn spawn(work: impl Future<Output = ()> + 'static) -> Task {
        Task(tokio::task::spawn_local(work).abort_handle())
    }
}

impl Drop for Task {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// A relay whose connections close when this is dropped.
pub(super) struct OwnedRelay {
    pub relay: Rc<Relay>,
    _following: Task,
}

impl OwnedRelay {
    pub(super) fn start(state: &Arc<State>, client: &mut Client) -> OwnedRelay {
        let relay = Rc::new_cyclic(|this| Relay {
            this: Weak::clone(this),
            state: Arc::clone(state),
            client: Arc::clone(&client.shared),
            changes: client.subscriptions.relay(),
            db: Cell::new(client.db),
            other_db: Notify::new(),
            topics: RefCell::default(),
            held: RefCell::default(),
            links: RefCell::default(),
        });
        OwnedRelay { _following: Task::spawn(Rc::clone(&relay).follow_servers()), relay }
    }
}

/// A server's address, and how often its host name has moved.
type Place = (Address, u64);

/// The subscriptions of one client at the servers.
pub(super) struct Relay {
    this: Weak<Relay>,
    state: Arc<State>,
    client: Arc<ClientShared>,
    changes: Changes,
    /// The database in which it has last subscribed.
    db: Cell<usize>,
    other_db: Notify,
    topics: RefCell<BTreeSet<Topic>>,
    /// The messages that arrive while a subscription may still be refused.
    held: RefCell<Option<Vec<(Topic, Mail)>>>,
    links: RefCell<BTreeMap<Place, (Rc<Link>, Task)>>,
}

impl Relay {
    /// Subscribes at the servers of database `db` to all `names`, or to none. A server that fails is told when it is back.
    pub(super) async fn subscribe(&self, db: usize, kind: Kind, names: Args<'_>) -> Result<(), Fault> {
        if self.db.replace(db) != db {
            self.other_db.notify_one();
        }
        let pool = self.pool().ok_or_else(|| Fault::new("proxy mode has just ended"))?;
        // A subscription follows no redirection.
        if let Some(slots) = pool.slots.as_ref().filter(|slots| kind == Kind::Shard || !slots.is_known()) {
            slots.fresh_map(&pool).await.map_err(Fault::new)?;
        }
        let mut added: Vec<Topic> = names.iter().map(|name| (kind, name.into())).collect();
        added.retain(|topic| self.set(topic, true));
        self.held.replace(Some(Vec::new()));
        self.await_answers().await;
        let agreed = added.iter().try_for_each(|topic| self.check(topic));
        if agreed.is_err() {
            added.iter().for_each(|topic| _ = self.set(topic, false));
        }
        let held =
            self.held.take().into_iter().flatten().filter(|(topic, _)| self.topics.borrow().contains(topic));
        held.for_each(|(_, mail)| self.client.send(mail));
        agreed
    }

    /// Waits until the servers know what the client has changed at this node.
    pub(super) async fn settle(&self) {
        if self.catch_up() {
            self.await_answers().await;
        }
    }

    fn pool(&self) -> Option<Rc<Pool>> {
        self.state.upstreams.is_proxied_to_redis(self.db.get()).then(|| pool(&self.state, self.db.get()))?
    }

    fn links(&self) -> Vec<Rc<Link>> {
        self.links.borrow().values().map(|(link, _)| Rc::clone(link)).collect()
    }

    /// Takes over the client's changes; false if none is new.
    fn catch_up(&self) -> bool {
        let changes = std::mem::take(&mut *self.changes.lock());
        changes.iter().filter(|(topic, is_wanted)| self.set(topic, *is_wanted)).count() > 0
    }

    /// Begins or ends a subscription; false if it is so already.
    fn set(&self, topic: &Topic, is_wanted: bool) -> bool {
        if !is_wanted {
            self.links().iter().for_each(|link| link.remove(topic));
            return self.topics.borrow_mut().remove(topic);
        }
        let is_new = self.topics.borrow_mut().insert(topic.clone());
        if let Some(pool) = self.pool().filter(|_| is_new) {
            self.add_to_links(&pool, topic);
        }
        is_new
    }

    fn add_to_links(&self, pool: &Pool, topic: &Topic) {
        for server in sources(pool, topic) {
            let (dialer, mut links) = (&pool.server(server).dialer, self.links.borrow_mut());
            let (link, _) = links.entry(place(pool, server)).or_insert_with(|| {
                let link = Rc::new(Link::new(dialer));
                (Rc::clone(&link), Task::spawn(link.run(Weak::clone(&self.this))))
            });
            link.add(topic, dialer);
        }
    }

    async fn await_answers(&self) {
        let Some(timeout) = self.pool().map(|pool| pool.settings().timeout) else { return };
        let began = tokio::time::Instant::now();
        for link in self.links() {
            link.await_answers(began, timeout).await;
        }
    }

    /// Fails if a server has refused a `topic`, or none has answered.
    fn check(&self, topic: &Topic) -> Result<(), Fault> {
        let links: Vec<_> = self.links().into_iter().filter(|link| link.has(topic)).collect();
        let failures: Option<Vec<String>> = links.iter().map(|link| link.failure()).collect();
        let why = links.iter().find_map(|link| link.refusal(topic)).or_else(|| failures?.pop());
        why.map_or(Ok(()), |why| Err(Fault::new(why)))
    }

    /// Hands the client a message that has come by a `link`, unless the subscription has just ended or moved.
    fn deliver(&self, link: &Link, topic: &Topic, words: &[&[u8]]) {
        self.catch_up();
        if link.has(topic) && !self.client.is_closed() {
            let proto = if self.client.resp3.load(Relaxed) { Proto::Resp3 } else { Proto::Resp2 };
            let mail = Mail::Push(encode(words, proto));
            match &mut *self.held.borrow_mut() {
                Some(held) => held.push((topic.clone(), mail)),
                None => self.client.send(mail),
            }
        }
    }

    /// Moves the subscriptions whenever the servers change.
    async fn follow_servers(self: Rc<Self>) {
        loop {
            let (version, pool) = (self.state.upstreams.version(), self.pool());
            let rearranged = async {
                let Some(pool) = &pool else {
                    self.links.take();
                    return std::future::pending().await;
                };
                self.rearrange(pool);
                pool.rearranged.subscribe().changed().await
            };
            tokio::select! {
                _ = rearranged => {}
                () = self.other_db.notified() => {}
                () = self.state.upstreams.changed(version) => {}
            }
        }
    }

    fn rearrange(&self, pool: &Pool) {
        // Other settings make a new pool. Until that has its map, the old servers are the best guess.
        if pool.slots.as_ref().is_some_and(|slots| !slots.is_known()) {
            return;
        }
        for topic in &*self.topics.borrow() {
            self.add_to_links(pool, topic);
            let right: Vec<Place> =
                sources(pool, topic).into_iter().map(|server| place(pool, server)).collect();
            let links = self.links.borrow();
            links
                .iter()
                .filter(|(place, _)| !right.contains(place))
                .for_each(|(_, (link, _))| link.remove(topic));
        }
        self.links.borrow_mut().retain(|_, (link, _)| link.is_used());
    }
}

fn place(pool: &Pool, server: usize) -> Place {
    let server = pool.server(server);
    (server.address.clone(), server.moves.get())
}
