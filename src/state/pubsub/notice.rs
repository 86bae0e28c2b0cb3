//! What nodes tell each other for their subscribers and caching clients.

use super::Kind;
use super::coverage::Coverage;
use crate::cluster::metadata::NodeId;
use crate::cluster::numbered::Numbered;
use crate::memory::Aside;
use crate::state::replication::recent::EntryId;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use std::sync::Arc;

/// About what a name, a key or a message takes in memory beyond its bytes.
pub(super) const OVERHEAD_BYTES: usize = 96;

/// In place of the connection of an [`Item::Invalidate`]: no client of the sender caches these keys any more.
pub(super) const UNCACHED: u64 = 0;
/// Likewise, and only in answer to [`UNCACHED`]: the sender no longer tracks these keys for the receiver.
pub(super) const UNTRACKED: u64 = u64::MAX;

/// A published message, or a keyspace event on one of its channels.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Message {
    pub(crate) kind: Kind,
    #[serde(with = "serde_bytes")]
    pub(crate) channel: Vec<u8>,
    #[serde(with = "serde_bytes")]
    pub(crate) text: Vec<u8>,
    pub(crate) cause: Cause,
}

/// Why a message is sent. That gives it its place among those of a request on several partitions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Cause {
    /// An event of the key with this fingerprint.
    Event(u64),
    /// PUBLISH, once the request had used so many of [its keys](ReleasedRequest::keys).
    Publish(usize),
}

impl Message {
    /// The message of a PUBLISH or SPUBLISH.
    pub(crate) fn published(kind: Kind, channel: &[u8], text: &[u8]) -> Message {
        Message { kind, channel: channel.to_vec(), text: text.to_vec(), cause: Cause::Publish(usize::MAX) }
    }

    /// About how much memory it takes.
    pub(crate) fn bytes(&self) -> usize {
        OVERHEAD_BYTES + self.channel.len() + self.text.len()
    }
}

/// A connection at any node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub(crate) struct Publisher {
    pub(crate) node: NodeId,
    pub(crate) client: u64,
    /// Tells the processes of its node apart, whose clients have the same ids. Each receiver [counts them](super::outbox::Outbox::generation_of).
    #[serde(skip)]
    pub(crate) generation: u32,
}

/// The messages that one request has caused in one partition.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Notice {
    /// The partition and the entry that record it, if any. Such a notice is sent again after a failover.
    pub(crate) entry: Option<(u8, EntryId)>,
    /// `None` for expiry and eviction.
    pub(crate) publisher: Option<Publisher>,
    /// If it has to wait for a [`Item::Release`]: the number by which that names it.
    pub(crate) hold: Option<u64>,
    /// The fingerprints of its keys, each once. Notices with a common key keep their order.
    pub(crate) keys: Vec<u64>,
    pub(crate) messages: Vec<Message>,
    /// Set if its transaction has published a message, which has its turn in all its partitions.
    pub(crate) parts: Option<Box<Parts>>,
}

/// The notices of one distributed transaction.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Parts {
    pub(crate) count: usize,
    /// The nodes that want all of them. One of 0.4.0 waits for them all only if it is named.
    pub(crate) nodes: Vec<NodeId>,
}

/// One request of an [`Item::Release`].
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct ReleasedRequest {
    /// The [holds](Notice::hold) of its notices.
    pub(crate) holds: Vec<u64>,
    /// If it is split or distributed: the fingerprints of its keys, in the order in which it has used them.
    pub(crate) keys: Vec<u64>,
    /// Its messages, if no partition has them.
    pub(crate) messages: Vec<Message>,
}

/// An [`Item::Release`] from the uplink of another node.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Relayed {
    /// That node, its process, and the number of the item in its uplink.
    pub(crate) node: NodeId,
    pub(crate) process: u64,
    pub(crate) number: u64,
    pub(crate) client: u64,
    pub(crate) steps: Vec<ReleasedRequest>,
}

/// How an item gets from an uplink to the subscribers. Nodes of 0.4.0 neither write nor read this.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Route {
    /// The nodes that are to get it, if its sender knows the subscriptions. Otherwise the hub finds them.
    #[prost(message, optional, tag = "1")]
    pub(crate) to: Option<Addresses>,
    /// Whether its sender's own subscribers get it like all others. If not, they have it already.
    #[prost(bool, tag = "2")]
    pub(crate) returns: bool,
    /// The Unix time at which it entered the uplink, or 0.
    #[prost(int64, tag = "3")]
    pub(crate) made_ms: i64,
    /// Names a notice that no entry records, once it has left its uplink.
    #[prost(message, optional, tag = "4")]
    pub(crate) origin: Option<Origin>,
    /// Set in a release that a subscribers' node makes, as this connection has not.
    #[prost(message, optional, tag = "5")]
    pub(crate) abandoned_by: Option<Absentee>,
    /// Set in an [`Item::Subscribers`] by which its sender asks for another coverage.
    #[prost(enumeration = "Coverage", optional, tag = "6")]
    pub(crate) coverage: Option<i32>,
    /// The era in which it was made (`era.rs`), or 0.
    #[prost(uint64, tag = "7")]
    pub(crate) era: u64,
}

/// Some nodes.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Addresses {
    #[prost(fixed64, repeated, tag = "1")]
    nodes: Vec<NodeId>,
    /// The process of each, or 0 for any. A later one is not meant, as its subscribers are newer than the item.
    #[prost(fixed64, repeated, tag = "2")]
    processes: Vec<u64>,
}

impl Addresses {
    /// Each node with its process.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (NodeId, u64)> {
        self.nodes.iter().copied().zip(self.processes.iter().copied())
    }
}

impl FromIterator<(NodeId, u64)> for Addresses {
    fn from_iter<I: IntoIterator<Item = (NodeId, u64)>>(all: I) -> Addresses {
        let (nodes, processes) = all.into_iter().unzip();
        Addresses { nodes, processes }
    }
}

/// A node, its process, and the number of an item in its uplink.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct Origin {
    #[prost(fixed64, tag = "1")]
    pub(crate) node: NodeId,
    #[prost(fixed64, tag = "2")]
    pub(crate) process: u64,
    #[prost(uint64, tag = "3")]
    pub(crate) number: u64,
}

/// A connection whose release is overdue, or whose node is gone.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct Absentee {
    #[prost(fixed64, tag = "1")]
    pub(crate) node: NodeId,
    #[prost(uint64, tag = "2")]
    pub(crate) client: u64,
}

impl Route {
    /// The route of an item that enters this node's uplink now.
    pub(crate) fn new(to: Option<Addresses>) -> Route {
        Route { to, returns: true, made_ms: crate::state::unix_ms(), ..Route::default() }
    }
}

/// A change of a key, for caching clients.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Change {
    #[serde(with = "serde_bytes")]
    pub(crate) key: Vec<u8>,
    /// The connection of the receiver that has made it, or 0.
    pub(crate) by: u64,
    /// `None` if it may concern any database. This travels behind the items ([`encode_items`]).
    #[serde(skip)]
    pub(crate) db: Option<usize>,
}

/// What one node tells another, in order.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Item {
    /// The sender begins anew, and all its subscriptions follow.
    Begin {
        /// Whether it has dropped anything that the receiver's clients should have heard.
        has_missed: bool,
    },
    /// The receiver may lack messages that came before the next items: it is down by the sender's map, or an uplink has overflowed.
    MarkedDown,
    /// Asks for another [`Item::Begin`].
    Repeat,
    /// How many of the sender's clients have these subscriptions now.
    Subscribers(Vec<(Kind, ByteBuf, usize)>),
    /// The prefixes that they track in broadcast mode.
    Prefixes(Vec<Vec<u8>>),
    /// Asks for an [`Item::Echo`] of this lease epoch, which shows that the sender knows all subscriptions.
    Probe(u64),
    Echo(u64),
    Notice(Notice),
    /// A connection of the sender has got the replies to these requests. Their notices have arrived, and are due in this order.
    Release(u64, Vec<ReleasedRequest>),
    /// A key has changed that was read for the receiver's clients.
    Changed(Change),
    /// One command has changed keys with the receiver's prefixes.
    Broadcast(Vec<Change>),
    /// A database was flushed or swapped: any key that was read for the receiver's clients may have changed.
    Replaced,
    /// A client of the sender redirects its invalidations to this connection of the receiver.
    Redirects(u64),
    /// An invalidation for such a connection, or in a node's own outbox for a caching client: of these keys, or of all.
    /// See also [`UNCACHED`] and [`UNTRACKED`].
    Invalidate(u64, Option<Vec<Vec<u8>>>),
    /// Answers an [`Item::Invalidate`] for this connection, which is closed.
    Gone(u64),
    /// A release that the sender passes on.
    Relayed(Box<Relayed>),
    /// To a gateway: this other one will release nothing more.
    GatewayGone(NodeId),
    /// Asks a member for an [`Item::Passed`] with this number (`broadcast/coverage.rs`). A node of 0.4.0 must get none.
    Barrier(u64),
    Passed(u64),
}

/// What a frame of items has besides their positional encoding. The number 1 is taken.
#[derive(prost::Message)]
struct Fields {
    /// One for each item, or none at all.
    #[prost(message, repeated, tag = "2")]
    routes: Vec<Route>,
    #[prost(bool, tag = "3")]
    knows_hub: bool,
    #[prost(uint64, tag = "4")]
    era: u64,
}

/// The content of a frame.
pub(crate) struct Items {
    /// Each with its number in its outbox.
    pub(crate) all: Vec<(u64, Item, Route)>,
    /// False if the sender is of 0.4.0.
    pub(crate) knows_hub: bool,
    /// The latest era that the sender knows, or 0.
    pub(crate) era: u64,
}

/// Encodes numbered `parcels` in this `era`. The databases of their changes follow the last item, and then their [`Fields`].
pub(crate) fn encode_items(parcels: &[(u64, Arc<Parcel>)], era: u64) -> Vec<u8> {
    let items = Vec::from_iter(parcels.iter().map(|(number, parcel)| (*number, &parcel.item)));
    let changes = items.iter().flat_map(|(_, item)| match item {
        Item::Changed(change) => std::slice::from_ref(change),
        Item::Broadcast(changes) => changes,
        _ => &[],
    });
    let dbs = Vec::from_iter(changes.map(|change| change.db));
    let routes = parcels.iter().map(|(_, parcel)| &parcel.route);
    let has_any = routes.clone().any(|route| *route != Route::default());
    let fields =
        Fields { routes: if has_any { routes.cloned().collect() } else { Vec::new() }, knows_hub: true, era };
    crate::state::transaction::encode(&(items, dbs, Numbered(fields)))
}

/// The inverse of [`encode_items`].
pub(crate) fn decode_items(bytes: &[u8]) -> std::io::Result<Items> {
    type Encoded = (Vec<(u64, Item)>, Vec<Option<usize>>, Numbered<Fields>);
    let (mut items, dbs, Numbered(Fields { routes, knows_hub, era })): Encoded =
        postcard::from_bytes(bytes).map_err(std::io::Error::other)?;
    let changes = items.iter_mut().flat_map(|(_, item)| match item {
        Item::Changed(change) => std::slice::from_mut(change),
        Item::Broadcast(changes) => changes,
        _ => &mut [],
    });
    for (change, db) in changes.zip(dbs) {
        change.db = db;
    }
    let mut routes = routes.into_iter();
    let all = items.into_iter().map(|(number, item)| (number, item, routes.next().unwrap_or_default()));
    Ok(Items { all: all.collect(), knows_hub, era })
}

impl Item {
    /// Whether the receiver's clients miss anything if it is dropped, and an [`Item::Begin`] follows.
    pub(super) fn is_news(&self) -> bool {
        match self {
            Item::Begin { has_missed } => *has_missed,
            Item::Invalidate(UNCACHED, _) => false,
            Item::Notice(_)
            | Item::Release(..)
            | Item::Relayed(_)
            | Item::Changed(..)
            | Item::Broadcast(_)
            | Item::Replaced
            | Item::Invalidate(..) => true,
            Item::Subscribers(_)
            | Item::Prefixes(_)
            | Item::MarkedDown
            | Item::Repeat
            | Item::Probe(_)
            | Item::Echo(_)
            | Item::Redirects(_)
            | Item::Gone(_)
            | Item::GatewayGone(_)
            | Item::Barrier(_)
            | Item::Passed(_) => false,
        }
    }

    /// About how much memory it takes.
    fn bytes(&self) -> usize {
        let of_name = |name: &[u8]| OVERHEAD_BYTES + name.len();
        let of_step =
            |step: &ReleasedRequest| OVERHEAD_BYTES + size_of_val(&*step.keys) + bytes_of(&step.messages);
        let content = match self {
            Item::Subscribers(all) => all.iter().map(|(_, name, _)| of_name(name)).sum(),
            Item::Prefixes(all) | Item::Invalidate(_, Some(all)) => {
                all.iter().map(|name| of_name(name)).sum()
            }
            Item::Notice(notice) => size_of_val(&*notice.keys) + bytes_of(&notice.messages),
            Item::Release(_, steps) => steps.iter().map(of_step).sum(),
            Item::Relayed(relayed) => relayed.steps.iter().map(of_step).sum(),
            Item::Changed(change) => change.key.len(),
            Item::Broadcast(changes) => changes.iter().map(|change| of_name(&change.key)).sum(),
            _ => 0,
        };
        size_of::<Parcel>() + OVERHEAD_BYTES + content
    }
}

/// About how much memory these `messages` take.
pub(crate) fn bytes_of(messages: &[Message]) -> usize {
    messages.iter().map(Message::bytes).sum()
}

/// An item on its way to any number of nodes.
pub(crate) struct Parcel {
    pub(crate) item: Item,
    pub(crate) route: Route,
    pub(crate) bytes: usize,
    /// The event of an eviction must not cause the next one.
    _aside: Mutex<Aside>,
}

impl Parcel {
    pub(crate) fn new(item: Item) -> Arc<Parcel> {
        Parcel::routed(item, Route::default())
    }

    pub(crate) fn routed(item: Item, route: Route) -> Arc<Parcel> {
        let (bytes, aside) = (item.bytes(), Aside::default());
        aside.set(bytes);
        Arc::new(Parcel { item, route, bytes, _aside: Mutex::new(aside) })
    }
}

/// Names a use of the `key` with this fingerprint, which follows so many `commands` of its transaction in its partition.
pub(crate) fn use_of(key: u64, commands: u64) -> u64 {
    key.wrapping_add(commands)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_database_of_a_change_follows_the_items() {
        let change = Item::Changed(Change { key: b"k".into(), by: 5, db: Some(2) });
        let bytes = encode_items(&[(7, Parcel::new(change))], 0);
        assert_eq!(bytes, [1, 7, 9, 1, b'k', 5, 1, 1, 2, 2, 0x18, 1]);
        let items = decode_items(&bytes).unwrap().all;
        assert!(matches!(&items[..], [(7, Item::Changed(change), _)] if change.db == Some(2)));
    }

    #[test]
    fn routes_follow_what_0_4_0_writes_and_reads() {
        let relayed = Relayed { node: 1, process: 2, number: 3, client: 4, steps: Vec::new() };
        let items = [Item::Release(5, Vec::new()), Item::Replaced, Item::Relayed(Box::new(relayed))];
        let route = |(item, made_ms)| Parcel::routed(item, Route { made_ms, ..Route::default() });
        let bytes =
            encode_items(&Vec::from_iter((7..).zip(items.into_iter().zip([60, 0, 61]).map(route))), 0);
        let (positional, fields) = bytes.split_at(15);
        assert_eq!(positional, [3, 7, 8, 5, 0, 8, 11, 9, 15, 1, 2, 3, 4, 0, 0]);
        assert_eq!(fields, [12, 0x12, 2, 0x18, 60, 0x12, 0, 0x12, 2, 0x18, 61, 0x18, 1]);
        for (bytes, times, knows_hub) in [(&bytes[..], [60, 0, 61], true), (positional, [0; 3], false)] {
            let items = decode_items(bytes).unwrap();
            assert!(items.all.iter().map(|(.., route)| route.made_ms).eq(times));
            assert_eq!(items.knows_hub, knows_hub);
        }
    }
}
