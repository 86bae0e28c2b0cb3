//! Publish/subscribe through the servers.
//!
//! A script or a transaction publishes at the server of its keys. So a subscriber listens at every server of a pool, over
//! connections of its own, which lets the servers count it. A Redis Cluster passes messages on, so one node will do.
//! PUBLISH goes to the same server for all channels, which keeps a client's messages in order.
//!
//! The client is also subscribed at this node, which confirms, lists and limits it as any other subscriber. Its [`Relay`] follows
//! those subscriptions, and delivers messages as mail.
//!
//! Invariant: a subscription is confirmed only once all servers that answer have it, and no message follows its end. If a server gets it
//! later, messages may have been missed, so the client is disconnected.

mod identity;
mod link;

use super::redis::{elements, int, write_array};
use super::{Fault, ask_all};
use crate::client::Address;
use crate::engine::client::Client;
use crate::engine::client::subscriptions::{Changes, Topic};
use crate::engine::place::upstream::Form;
use crate::engine::table::command::{Command, Merge, Spread};
use crate::engine::table::facts::InProxy;
use crate::ordered::CollectTree;
use crate::state::State;
use crate::state::clients::{ClientShared, Mail};
use crate::state::pubsub::{Kind, encode, has_event_prefix};
use crate::upstream::slots::MESSAGES;
use crate::upstream::{Dialect, Effect, Exchange, Pool, Target, pool};
use crate::worker::tasks::spawn_local;
use link::Link;
use shoal_protocol::resp::{Args, Output, Proto};
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use tokio::sync::Notify;
use tokio::task::AbortHandle;

#[inline]
pub(super) fn publishes(command: &Command) -> bool {
    matches!(command.in_proxy, InProxy::Publishes)
}

/// Whether a request must wait for the replies up to that of the one `before`. A message may announce a write at another server.
#[inline]
pub(super) fn must_wait(pool: &Pool, form: &Form, before: &Form) -> bool {
    let announces = match form {
        Form::Command(row) => {
            publishes(row.command) && !matches!(before, Form::Command(other) if other.id == row.id)
        }
        Form::Transaction(_, queue, _) => queue.iter().any(|(row, _)| publishes(row.command)),
        _ => false,
    };
    announces && pool.has_several()
}

/// The servers at which a subscriber listens for a topic.
fn sources(pool: &Pool, (kind, name): &Topic) -> Vec<usize> {
    match &pool.slots {
        Some(slots) if !slots.is_known() => Vec::new(),
        Some(_) if *kind == Kind::Shard => vec![pool.resolve(pool.place(name))],
        // Keyspace events stay at their node. A pattern that also matches other channels would get their messages many times.
        Some(_) if !has_event_prefix(name) => {
            // PUBLISH goes there too, and so counts the subscribers.
            vec![pool.resolve(Target::Slot(MESSAGES))]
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
        arrays.concat().into_iter().collect_tree::<BTreeSet<_>>().into_iter().collect()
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
        Task(spawn_local(work).abort_handle())
    }
}

impl Drop for Task {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// A link whose connection closes when this is dropped.
struct OwnedLink {
    link: Rc<Link>,
    _running: Task,
}

impl Drop for OwnedLink {
    fn drop(&mut self) {
        self.link.end();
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
            other_needs: Notify::new(),
            topics: RefCell::default(),
            fresh: RefCell::default(),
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
    /// Tells of another database, the first subscription, or the end of the last.
    other_needs: Notify,
    topics: RefCell<BTreeSet<Topic>>,
    /// Those of them that the servers are getting for the first time.
    fresh: RefCell<BTreeSet<Topic>>,
    /// The messages that arrive while a subscription may still be refused.
    held: RefCell<Option<Vec<(Topic, Mail)>>>,
    links: RefCell<BTreeMap<Place, OwnedLink>>,
}

impl Relay {
    /// Subscribes at the servers of database `db` to all `names`, or to none. A server that fails is told when it is back.
    pub(super) async fn subscribe(&self, db: usize, kind: Kind, names: Args<'_>) -> Result<(), Fault> {
        let has_moved = self.db.replace(db) != db;
        if has_moved {
            self.fresh.replace(self.topics.borrow().clone());
            self.other_needs.notify_one();
        }
        let pool = self.pool().ok_or_else(|| Fault::new("proxy mode has just ended"))?;
        // A subscription follows no redirection.
        if let Some(slots) = pool.slots.as_ref().filter(|slots| kind == Kind::Shard || !slots.is_known()) {
            slots.fresh_map(&pool).await.map_err(Fault::new)?;
        }
        if has_moved {
            self.rearrange(&pool);
        }
        let mut added: Vec<Topic> = names.iter().map(|name| (kind, name.into())).collect();
        added.retain(|topic| self.set(topic, true));
        self.held.replace(Some(Vec::new()));
        self.await_answers().await;
        let agreed = self.check(&pool, &added).await;
        if agreed.is_err() {
            added.iter().for_each(|topic| _ = self.set(topic, false));
            self.close_unused();
        }
        let held =
            self.held.take().into_iter().flatten().filter(|(topic, _)| self.topics.borrow().contains(topic));
        held.for_each(|(_, mail)| self.client.send(mail));
        agreed
    }

    /// Waits until the servers know what the client has changed at this node.
    pub(super) async fn settle(&self) {
        // A message that has just arrived may have taken over the changes.
        let has_work = self.catch_up() || !self.fresh.borrow().is_empty();
        if has_work || self.links.borrow().values().any(|owned| !owned.link.is_used()) {
            // Subscriptions from before proxy mode may be the first to need the map.
            if let Some(pool) = self.pool()
                && let Some(slots) = pool.slots.as_ref().filter(|slots| !slots.is_known())
                && slots.fresh_map(&pool).await.is_ok()
            {
                self.rearrange(&pool);
            }
            self.await_answers().await;
            self.close_unused();
        }
    }

    fn close_unused(&self) {
        self.links.borrow_mut().retain(|_, owned| owned.link.is_used());
        if self.topics.borrow().is_empty() {
            self.other_needs.notify_one();
        }
    }

    /// Whether the servers are a plain pool, so that all links have the same topics.
    fn is_pooled(&self) -> bool {
        self.pool().is_some_and(|pool| pool.slots.is_none())
    }

    fn pool(&self) -> Option<Rc<Pool>> {
        self.state.upstreams.is_proxied_to_redis(self.db.get()).then(|| pool(&self.state, self.db.get()))?
    }

    fn links(&self) -> Vec<Rc<Link>> {
        self.links.borrow().values().map(|owned| Rc::clone(&owned.link)).collect()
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
        if self.topics.borrow().is_empty() {
            self.other_needs.notify_one();
        }
        let is_new = self.topics.borrow_mut().insert(topic.clone());
        if let Some(pool) = self.pool().filter(|_| is_new) {
            self.fresh.borrow_mut().insert(topic.clone());
            self.add_to_links(&pool, topic);
        }
        is_new
    }

    fn add_to_links(&self, pool: &Pool, topic: &Topic) {
        for server in sources(pool, topic) {
            let (dialer, mut links) = (&pool.server(server).dialer, self.links.borrow_mut());
            let OwnedLink { link, .. } = links.entry(place(pool, server)).or_insert_with(|| {
                let link = Rc::new(Link::new(dialer));
                OwnedLink { link: Rc::clone(&link), _running: Task::spawn(link.run(Weak::clone(&self.this))) }
            });
            link.add(topic, dialer);
        }
    }

    async fn await_answers(&self) {
        let (began, timeout) = (tokio::time::Instant::now(), self.pool().map(|pool| pool.settings().timeout));
        // The links may be replaced meanwhile.
        while let Some((link, timeout)) = self.links().into_iter().find(|link| link.is_waiting()).zip(timeout)
        {
            link.await_answers(began, timeout).await;
        }
        self.fresh.take();
    }

    /// Notes that a `link` has begun to listen for a `topic`.
    fn note_subscribed(&self, link: &Link, topic: &Topic) {
        if link.has(topic) && !self.fresh.borrow().contains(topic) {
            tracing::debug!("client {} is disconnected, as it may have missed messages", self.client.id);
            self.state.clients.kill(&self.client);
        }
    }

    /// Fails unless the client will get the messages of these `topics`.
    async fn check(&self, pool: &Rc<Pool>, topics: &[Topic]) -> Result<(), Fault> {
        topics.iter().try_for_each(|topic| self.check_answers(topic))?;
        // Nothing is published at a dead server. But one that only this client cannot reach goes on taking messages.
        let (mut exchange, mut failed) = (Exchange::new(Rc::clone(pool), Dialect::Resp2), Vec::new());
        for ((address, _), OwnedLink { link, .. }) in &*self.links.borrow() {
            if let Some(why) = link.failure()
                && topics.iter().any(|topic| link.has(topic))
                && let Some(server) = pool.find(address)
            {
                failed.push((exchange.command(&Target::Server(server), Effect::Reads, &[b"PING"]), why));
            }
        }
        exchange.finish().await;
        let alive = failed.into_iter().find(|(number, _)| exchange.reply(*number).is_ok());
        alive.map_or(Ok(()), |(_, why)| Err(Fault::new(why)))
    }

    /// Fails if a server has refused a `topic`, or none has answered.
    fn check_answers(&self, topic: &Topic) -> Result<(), Fault> {
        let links: Vec<_> =
            self.links().into_iter().filter(|link| link.has(topic) && !link.is_spare()).collect();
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
                let Some(pool) = pool.as_ref().filter(|_| !self.topics.borrow().is_empty()) else {
                    self.links.take();
                    return std::future::pending().await;
                };
                self.rearrange(pool);
                pool.rearranged.subscribe().changed().await
            };
            tokio::select! {
                _ = rearranged => {}
                () = self.other_needs.notified() => {}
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
                .for_each(|(_, owned)| owned.link.remove(topic));
        }
        self.links.borrow_mut().retain(|_, owned| owned.link.is_used());
    }
}

fn place(pool: &Pool, server: usize) -> Place {
    let server = pool.server(server);
    (server.address.clone(), server.moves.get())
}
