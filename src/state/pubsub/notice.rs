//! What nodes tell each other for their subscribers and caching clients.

use super::Kind;
use crate::cluster::gateways;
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
/// The bit that makes an [`Item::Probe`] a [fence](super::neighbour::Neighbour::send_fence).
pub(super) const FENCE: u64 = 1 << 63;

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
    /// The nodes that get all of them, or [`gateways::ALL`] for any with subscribers. Others get only those with events.
    pub(crate) nodes: Vec<NodeId>,
}

impl Parts {
    /// Whether `node` is certain to get more than those that have `arrived` there.
    pub(super) fn are_missing_at(&self, node: NodeId, arrived: usize) -> bool {
        arrived < self.count && self.nodes.iter().any(|other| [node, gateways::ALL].contains(other))
    }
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
    /// The Unix time at which it entered the uplink; 0 if it has passed a node of 0.4.0. This travels in [`Fields`].
    #[serde(skip)]
    pub(crate) made_ms: i64,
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
    /// The receiver is down by the sender's map, so it may lack what other nodes have sent before the next items.
    MarkedDown,
    /// Asks for another [`Item::Begin`].
    Repeat,
    /// How many of the sender's clients have these subscriptions now.
    Subscribers(Vec<(Kind, ByteBuf, usize)>),
    /// The prefixes that they track in broadcast mode.
    Prefixes(Vec<Vec<u8>>),
    /// Asks for an [`Item::Echo`] of this lease epoch, which shows that the sender knows all subscriptions. Or, with [`FENCE`], of
    /// the number of a fence.
    Probe(u64),
    Echo(u64),
    Notice(Notice),
    /// A connection of the sender has got the replies to these requests. Their notices have arrived, and are due in this order.
    /// In an uplink, the last field is [`Relayed::made_ms`].
    Release(u64, Vec<ReleasedRequest>, #[serde(skip)] i64),
    /// A key has changed that was read for the receiver's clients.
    Changed(Change),
    /// One command has changed keys with the receiver's prefixes.
    Broadcast(Vec<Change>),
    /// A database was flushed or swapped: any key that was read for the receiver's clients may have changed.
    Replaced,
    /// A client of the sender redirects its invalidations to this connection of the receiver.
    Redirects(u64),
    /// An invalidation for such a connection: of these keys, or of all. See also [`UNCACHED`] and [`UNTRACKED`].
    Invalidate(u64, Option<Vec<Vec<u8>>>),
    /// Answers an [`Item::Invalidate`] for this connection, which is closed.
    Gone(u64),
    /// Only while the cluster has gateways: a release that the sender passes on.
    Relayed(Box<Relayed>),
    /// To a gateway: this other one will release nothing more.
    GatewayGone(NodeId),
}

/// What a frame of items has besides their positional encoding.
#[derive(prost::Message)]
struct Fields {
    /// [`Relayed::made_ms`] of each release, whether relayed or not.
    #[prost(int64, repeated, tag = "1")]
    made_ms: Vec<i64>,
}

/// Encodes numbered `items`. The databases of their changes follow the last one, and then their [`Fields`].
pub(crate) fn encode_items(items: &[(u64, &Item)]) -> Vec<u8> {
    let changes = items.iter().flat_map(|(_, item)| match item {
        Item::Changed(change) => std::slice::from_ref(change),
        Item::Broadcast(changes) => changes,
        _ => &[],
    });
    let made_ms = items.iter().filter_map(|(_, item)| match item {
        Item::Release(.., made_ms) => Some(*made_ms),
        Item::Relayed(relayed) => Some(relayed.made_ms),
        _ => None,
    });
    // Most frames have only releases that have passed no uplink, and need no list of zeros.
    let has_any = made_ms.clone().any(|made_ms| made_ms != 0);
    let fields = Fields { made_ms: if has_any { made_ms.collect() } else { Vec::new() } };
    let dbs = Vec::from_iter(changes.map(|change| change.db));
    crate::state::transaction::encode(&(items, dbs, Numbered(fields)))
}

/// The inverse of [`encode_items`].
pub(crate) fn decode_items(bytes: &[u8]) -> postcard::Result<Vec<(u64, Item)>> {
    type Encoded = (Vec<(u64, Item)>, Vec<Option<usize>>, Numbered<Fields>);
    let (mut items, dbs, Numbered(fields)): Encoded = postcard::from_bytes(bytes)?;
    let times = items.iter_mut().filter_map(|(_, item)| match item {
        Item::Release(.., made_ms) => Some(made_ms),
        Item::Relayed(relayed) => Some(&mut relayed.made_ms),
        _ => None,
    });
    for (time, made_ms) in times.zip(fields.made_ms) {
        *time = made_ms;
    }
    let changes = items.iter_mut().flat_map(|(_, item)| match item {
        Item::Changed(change) => std::slice::from_mut(change),
        Item::Broadcast(changes) => changes,
        _ => &mut [],
    });
    for (change, db) in changes.zip(dbs) {
        change.db = db;
    }
    Ok(items)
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
            | Item::GatewayGone(_) => false,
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
            Item::Release(_, steps, _) => steps.iter().map(of_step).sum(),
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
    pub(crate) bytes: usize,
    /// The event of an eviction must not cause the next one.
    _aside: Mutex<Aside>,
}

impl Parcel {
    pub(crate) fn new(item: Item) -> Arc<Parcel> {
        let (bytes, aside) = (item.bytes(), Aside::default());
        aside.set(bytes);
        Arc::new(Parcel { item, bytes, _aside: Mutex::new(aside) })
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
        let bytes = encode_items(&[(7, &Item::Changed(Change { key: b"k".into(), by: 5, db: Some(2) }))]);
        assert_eq!(bytes, [1, 7, 9, 1, b'k', 5, 1, 1, 2, 0]);
        let items = decode_items(&bytes).unwrap();
        assert!(matches!(&items[..], [(7, Item::Changed(change))] if change.db == Some(2)));
    }

    #[test]
    fn the_time_of_a_release_follows_what_0_4_0_writes_and_reads() {
        let relayed = Relayed { node: 1, process: 2, number: 3, client: 4, steps: Vec::new(), made_ms: 61 };
        let items = [Item::Release(5, Vec::new(), 60), Item::Replaced, Item::Relayed(Box::new(relayed))];
        let bytes = encode_items(&Vec::from_iter((7..).zip(&items)));
        let (positional, fields) = bytes.split_at(15);
        assert_eq!(positional, [3, 7, 8, 5, 0, 8, 11, 9, 15, 1, 2, 3, 4, 0, 0]);
        assert_eq!(fields, [4, 0x0a, 2, 60, 61]);
        for (bytes, times) in [(&bytes[..], (60, 61)), (positional, (0, 0))] {
            let items = decode_items(bytes).unwrap();
            let [(7, Item::Release(5, _, made_ms)), _, (9, Item::Relayed(relayed))] = &items[..] else {
                panic!("{items:?}")
            };
            assert_eq!((*made_ms, relayed.made_ms), times);
        }
    }
}
