//! Subscriptions to channels, and keyspace notifications.
//!
//! A message is encoded once per protocol version, shared by all receivers, and put into their inboxes.
//! Publishing takes only a read lock, so it may be done while partitions are held: the events of one key are
//! sent in the order they happened.
//!
//! In a cluster, a message passes these files on its way here:
//!
//! | file | what it does |
//! |---|---|
//! | `audience.rs`, `remote_subscribers.rs`, `census.rs` | know the subscriptions of all nodes |
//! | `beginning.rs`, `coverage.rs`, `era.rs` | let a subscription begin at one place of the order |
//! | `../replication/notices.rs` | records the messages of a write with it, as a *notice* (`notice.rs`) |
//! | `outbox.rs` | keeps them for a node until it has them |
//! | `hub.rs`, `relay.rs` | pass them through one node, which gives them their order, and drop duplicates |
//! | `neighbour.rs`, `upkeep.rs` | take in what a node sends, and give up one that is gone |
//! | `listing.rs` | makes gateways neighbours of the members |
//! | `order.rs`, `delivery.rs` | put notices in order, and close the subscribers that may have missed one |

pub(crate) mod audience;
pub(crate) mod beginning;
pub(crate) mod census;
pub(crate) mod coverage;
mod delivery;
mod era;
pub(crate) mod hub;
mod listing;
pub(crate) mod neighbour;
pub(crate) mod notice;
mod order;
pub(crate) mod outbox;
mod relay;
pub(crate) mod remote_subscribers;
pub mod tracking;
pub(crate) mod upkeep;

use super::clients::{ClientShared, Mail, client_flag};
use crate::ordered::VecSet;
use crate::store::hasher::hash;
use crate::text::glob::Reading;
use crate::text::number::parse_i64;
use hashbrown::HashMap;
use parking_lot::{Mutex, RwLock};
use shoal_protocol::resp::{Output, Proto};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// The kind of a subscription.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, serde::Serialize, serde::Deserialize)]
pub enum Kind {
    /// A channel.
    Channel,
    /// A glob pattern of channels.
    Pattern,
    /// A channel that belongs to a slot.
    Shard,
}

/// A client's subscription to one name.
pub(crate) struct Subscription {
    pub(crate) client: Arc<ClientShared>,
    /// It hears no message up to this place (`order.rs`). These had to wait when it began, and may have been answered.
    after: u64,
}

/// The subscriptions that do not get a message.
#[derive(Clone, Copy)]
struct Except {
    /// Those of clients with any of these flags.
    flags: u32,
    /// The message's place, for those that begin after it.
    place: u64,
}

impl Except {
    const NONE: Except = Except { flags: 0, place: u64::MAX };
}

type Receivers = Vec<Subscription>;
type Names = Vec<(Kind, Box<[u8]>)>;
type OfPattern = (Reading, Receivers);

/// The subscriptions of a node.
#[derive(Default)]
pub(crate) struct PubSub {
    channels: RwLock<HashMap<Box<[u8]>, Receivers>>,
    shards: RwLock<HashMap<Box<[u8]>, Receivers>>,
    patterns: RwLock<BTreeMap<Box<[u8]>, OfPattern>>,
    /// The number of subscriptions of all kinds: publishing without subscribers costs one load.
    count: AtomicUsize,
    /// The number of subscriptions that may receive keyspace events.
    for_events: AtomicUsize,
    /// The number of subscriptions of clients that have come by the port of a cache.
    of_cache_ports: AtomicUsize,
    /// The same for `sentinel-port`. These receive no published messages.
    of_sentinels: AtomicUsize,
    /// The names whose subscribers have changed since [`PubSub::take_changed`].
    changed: Mutex<Names>,
    /// Locked while a message is sent, by channel: all receivers get the messages of a channel in the same order.
    sending: [Mutex<()>; 32],
}

/// How the channels of keyspace events begin.
const EVENT_PREFIXES: [&[u8]; 2] = [b"__key", b"__subkey"];

/// Whether a channel or pattern begins like the channels of keyspace events.
pub(crate) fn has_event_prefix(name: &[u8]) -> bool {
    EVENT_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
}

/// Whether a subscription may receive keyspace events.
pub(crate) fn hears_events(kind: Kind, name: &[u8]) -> bool {
    let literal = match kind {
        Kind::Shard => return false,
        Kind::Channel => name,
        Kind::Pattern => {
            let end = name.iter().position(|byte| matches!(byte, b'*' | b'?' | b'[' | b'\\'));
            &name[..end.unwrap_or(name.len())]
        }
    };
    has_event_prefix(literal)
        || (kind == Kind::Pattern && EVENT_PREFIXES.iter().any(|prefix| prefix.starts_with(literal)))
}

/// If `channel` is that of a keyspace event: its database, and the same channel of database 0.
fn in_database_zero(channel: &[u8]) -> Option<(usize, Vec<u8>)> {
    const STARTS: [&[u8]; 6] = [
        b"__keyspace@",
        b"__keyevent@",
        b"__subkeyspace@",
        b"__subkeyevent@",
        b"__subkeyspaceitem@",
        b"__subkeyspaceevent@",
    ];
    let start = STARTS.into_iter().find(|start| channel.starts_with(start))?;
    let rest = &channel[start.len()..];
    let (number, end) = rest.split_at(memchr::memchr(b'_', rest)?);
    Some((parse_i64(number)?.try_into().ok()?, [start, b"0", end].concat()))
}

/// A message in the protocol versions of its receivers, each encoded when first needed.
struct Message<'a> {
    words: &'a [&'a [u8]],
    resp2: Option<Arc<[u8]>>,
    resp3: Option<Arc<[u8]>>,
}

impl Message<'_> {
    /// Sends it to those of the receivers for which it `is_meant`.
    fn send(&mut self, to: &Receivers, except: Except, is_meant: impl Fn(&ClientShared) -> bool) -> usize {
        let mut receivers = 0;
        let clients = to.iter().filter(|it| it.after < except.place).map(|it| &it.client);
        for client in
            clients.filter(|client| !client.is_closed() && !client.has_flag(except.flags) && is_meant(client))
        {
            receivers += 1;
            let resp3 = client.resp3.load(Ordering::Relaxed);
            let (slot, proto) =
                if resp3 { (&mut self.resp3, Proto::Resp3) } else { (&mut self.resp2, Proto::Resp2) };
            let bytes = slot.get_or_insert_with(|| encode(self.words, proto));
            client.send(Mail::Push(Arc::clone(bytes)));
        }
        receivers
    }
}

/// A message as a subscriber gets it.
pub(crate) fn encode(words: &[&[u8]], proto: Proto) -> Arc<[u8]> {
    let mut out = Output::new(proto);
    out.push(words.len());
    words.iter().for_each(|word| out.bulk(word));
    out.take_bytes().into()
}

fn message<'a>(words: &'a [&'a [u8]]) -> Message<'a> {
    Message { words, resp2: None, resp3: None }
}

impl PubSub {
    /// Subscribes `client`, which must not have this subscription yet, to the messages `after` that place.
    pub(crate) fn subscribe(&self, kind: Kind, name: &[u8], client: &Arc<ClientShared>, after: u64) {
        let mut changed = self.changed.lock();
        self.of_cache_ports.fetch_add(usize::from(client.first_db() != 0), Ordering::Relaxed);
        self.of_sentinels.fetch_add(client.has_flag(client_flag::SENTINEL).into(), Ordering::Relaxed);
        let subscription = Subscription { client: Arc::clone(client), after };
        match kind {
            Kind::Channel => self.channels.write().entry(name.into()).or_default().push(subscription),
            Kind::Shard => self.shards.write().entry(name.into()).or_default().push(subscription),
            Kind::Pattern => {
                let reading = Reading::of(name, false);
                self.patterns
                    .write()
                    .entry(name.into())
                    .or_insert((reading, Vec::new()))
                    .1
                    .push(subscription);
            }
        }
        changed.push((kind, name.into()));
        self.count.fetch_add(1, Ordering::Relaxed);
        self.for_events.fetch_add(usize::from(hears_events(kind, name)), Ordering::Relaxed);
    }

    /// The bytes by which the table of this `kind` grows for so many `more` names.
    pub(crate) fn growth(&self, kind: Kind, more: usize) -> usize {
        let table = match kind {
            Kind::Channel => self.channels.read(),
            Kind::Shard => self.shards.read(),
            Kind::Pattern => return 0,
        };
        crate::memory::table_growth::<(Box<[u8]>, Receivers)>(table.len(), table.capacity(), more)
    }

    /// Removes a subscription of `client`.
    pub(crate) fn unsubscribe(&self, kind: Kind, name: &[u8], client: &Arc<ClientShared>) {
        let mut changed = self.changed.lock();
        let leave = |receivers: &mut Receivers| {
            receivers.retain(|other| !Arc::ptr_eq(&other.client, client));
            receivers.is_empty()
        };
        match kind {
            Kind::Channel | Kind::Shard => {
                let mut channels =
                    if kind == Kind::Channel { self.channels.write() } else { self.shards.write() };
                if channels.get_mut(name).is_some_and(leave) {
                    channels.remove(name);
                }
            }
            Kind::Pattern => {
                let mut patterns = self.patterns.write();
                if patterns.get_mut(name).is_some_and(|(_, receivers)| leave(receivers)) {
                    patterns.remove(name);
                }
            }
        }
        self.of_cache_ports.fetch_sub(usize::from(client.first_db() != 0), Ordering::Relaxed);
        self.count.fetch_sub(1, Ordering::Relaxed);
        self.of_sentinels.fetch_sub(client.has_flag(client_flag::SENTINEL).into(), Ordering::Relaxed);
        changed.push((kind, name.into()));
        self.for_events.fetch_sub(usize::from(hears_events(kind, name)), Ordering::Relaxed);
    }

    /// Takes the names whose subscribers have changed.
    fn take_changed(&self) -> Names {
        std::mem::take(&mut self.changed.lock())
    }

    /// Whether any subscription may receive keyspace events.
    pub(crate) fn hears_events(&self) -> bool {
        self.for_events.load(Ordering::Relaxed) > 0
    }

    /// Sends `text` to the subscribers of the channel or shard channel `channel`, and returns their number.
    pub(crate) fn publish(&self, kind: Kind, channel: &[u8], text: &[u8]) -> usize {
        self.publish_except(Except::NONE, kind, channel, text)
    }

    fn publish_except(&self, except: Except, kind: Kind, channel: &[u8], text: &[u8]) -> usize {
        let except = Except { flags: except.flags | client_flag::SENTINEL, ..except };
        if self.count.load(Ordering::Relaxed) == 0 {
            return 0;
        }
        if kind == Kind::Channel
            && self.of_cache_ports.load(Ordering::Relaxed) > 0
            && let Some((db, alias)) = in_database_zero(channel)
        {
            return self.publish_event(except, db, channel, &alias, text);
        }
        self.send(except, kind, channel, text, |_, _| true)
    }

    /// Publishes an event of database `db`. The clients of a cache's port get that cache's as those of database 0, on the
    /// channel `alias`, and no others under that number.
    fn publish_event(&self, except: Except, db: usize, channel: &[u8], alias: &[u8], text: &[u8]) -> usize {
        let as_zero = self.send(except, Kind::Channel, alias, text, |client, _| client.first_db() == db);
        if db == 0 {
            return as_zero;
        }
        as_zero
            + self.send(except, Kind::Channel, channel, text, |client, pattern| {
                let has_it = client.first_db() == db
                    && pattern.is_some_and(|(pattern, reading)| reading.matches(pattern, alias));
                !has_it
            })
    }

    /// Publishes an event of a sentinel to the clients with these `ids`. The subscribers on `sentinel-port` get
    /// nothing else.
    pub(crate) fn announce(&self, ids: &VecSet<u64>, channel: &[u8], text: &[u8]) {
        self.send(Except::NONE, Kind::Channel, channel, text, |client, _| ids.contains(&client.id));
    }

    /// The clients that get the messages of `channel`, once for each of their subscriptions that matches.
    pub(crate) fn subscribers_of(&self, channel: &[u8]) -> Vec<Arc<ClientShared>> {
        let client = |subscription: &Subscription| Arc::clone(&subscription.client);
        let mut all = Vec::from_iter(self.channels.read().get(channel).into_iter().flatten().map(client));
        for (pattern, (reading, clients)) in self.patterns.read().iter() {
            if reading.matches(pattern, channel) {
                all.extend(clients.iter().map(client));
            }
        }
        all
    }

    /// Sends `text` to the subscribers for which it `is_meant`, who have subscribed by name or by a pattern.
    #[inline]
    fn send(
        &self,
        except: Except,
        kind: Kind,
        channel: &[u8],
        text: &[u8],
        is_meant: impl Fn(&ClientShared, Option<(&[u8], &Reading)>) -> bool,
    ) -> usize {
        let by_name = |client: &ClientShared| is_meant(client, None);
        let _sending = self.sending[hash(channel) as usize % self.sending.len()].lock();
        if kind == Kind::Shard {
            let shards = self.shards.read();
            return shards
                .get(channel)
                .map_or(0, |clients| message(&[b"smessage", channel, text]).send(clients, except, by_name));
        }
        let mut receivers = 0;
        if let Some(clients) = self.channels.read().get(channel) {
            receivers += message(&[b"message", channel, text]).send(clients, except, by_name);
        }
        for (pattern, (reading, clients)) in self.patterns.read().iter() {
            if reading.matches(pattern, channel) {
                receivers +=
                    message(&[b"pmessage", pattern, channel, text])
                        .send(clients, except, |client| is_meant(client, Some((&pattern[..], reading))));
            }
        }
        receivers
    }

    /// How many subscribers [`PubSub::publish`] would reach.
    pub(crate) fn receivers(&self, kind: Kind, channel: &[u8]) -> usize {
        let mut receivers = self.listeners(kind, channel);
        if kind == Kind::Channel {
            let patterns = self.patterns.read();
            let matching =
                patterns.iter().filter(|(pattern, (reading, _))| reading.matches(pattern, channel));
            receivers += matching.map(|(_, (_, clients))| self.count_of(clients)).sum::<usize>();
        }
        receivers
    }

    /// Whether [`PubSub::publish`] may reach anybody.
    fn may_hear(&self, kind: Kind, channel: &[u8]) -> bool {
        let has_alias = || {
            self.of_cache_ports.load(Ordering::Relaxed) > 0
                && in_database_zero(channel).is_some_and(|(_, alias)| self.receivers(kind, &alias) > 0)
        };
        !self.is_empty() && (self.receivers(kind, channel) > 0 || has_alias())
    }

    /// How many of these `clients` receive published messages.
    fn count_of(&self, clients: &[Subscription]) -> usize {
        if self.of_sentinels.load(Ordering::Relaxed) == 0 {
            return clients.len();
        }
        clients.iter().filter(|it| !it.client.has_flag(client_flag::SENTINEL)).count()
    }

    /// Visits the channels, shard channels or patterns that have subscribers.
    fn each_name(&self, kind: Kind, mut visit: impl FnMut(&[u8])) {
        match kind {
            Kind::Channel => self.channels.read().keys().for_each(|name| visit(name)),
            Kind::Shard => self.shards.read().keys().for_each(|name| visit(name)),
            Kind::Pattern => self.patterns.read().keys().for_each(|name| visit(name)),
        }
    }

    /// Visits each channel, shard channel and pattern with its subscribers.
    pub(crate) fn each(&self, mut visit: impl FnMut(Kind, &[u8], &[Subscription])) {
        self.channels.read().iter().for_each(|(name, clients)| visit(Kind::Channel, name, clients));
        self.shards.read().iter().for_each(|(name, clients)| visit(Kind::Shard, name, clients));
        self.patterns.read().iter().for_each(|(name, (_, clients))| visit(Kind::Pattern, name, clients));
    }

    /// The number of subscribers of the channel, shard channel or pattern `name`.
    pub(crate) fn listeners(&self, kind: Kind, name: &[u8]) -> usize {
        let count = match kind {
            Kind::Channel => self.channels.read().get(name).map(|clients| self.count_of(clients)),
            Kind::Shard => self.shards.read().get(name).map(|clients| self.count_of(clients)),
            Kind::Pattern => self.patterns.read().get(name).map(|(_, clients)| self.count_of(clients)),
        };
        count.unwrap_or(0)
    }

    /// The number of channels or shard channels with subscribers, or the number of patterns.
    pub(crate) fn len(&self, kind: Kind) -> usize {
        match kind {
            Kind::Channel => self.channels.read().len(),
            Kind::Shard => self.shards.read().len(),
            Kind::Pattern => self.patterns.read().len(),
        }
    }

    /// Whether there are no subscriptions.
    pub(crate) fn is_empty(&self) -> bool {
        self.count.load(Ordering::Relaxed) == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn event_channels_are_recognised_by_name() {
        for (kind, name, hears) in [
            (Kind::Channel, "__keyspace@0__:k", true),
            (Kind::Channel, "news", false),
            (Kind::Channel, "*", false),
            (Kind::Pattern, "*", true),
            (Kind::Pattern, "__ke*", true),
            (Kind::Pattern, "__keyevent@*:del", true),
            (Kind::Pattern, "__sub*", true),
            (Kind::Channel, "__subkeyevent@0__:hset", true),
            (Kind::Pattern, "[_a]*", true),
            (Kind::Pattern, "news.*", false),
            (Kind::Pattern, "__no*", false),
            (Kind::Shard, "__keyspace@0__:k", false),
        ] {
            assert_eq!(hears_events(kind, name.as_bytes()), hears, "{kind:?} {name}");
        }
    }
}
