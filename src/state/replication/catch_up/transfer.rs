//! The transfer of one large value, which is staged at the replica while it may change.
//!
//! This works like the live migration of a virtual machine, in passes. The first sends everything, and each further
//! one what has changed since: the members that a table's journal names, the nodes of a list or stream that have new
//! stamps, the new nodes of a document, or the blocks in which a string differs from a snapshot.
//!
//! Invariant: after a pass during which the value did not change, and that [began](Transfer::begin_pass) after its last
//! change, the staged value is equal to it.

use crate::state::replication::effect::staged::{
    self, write_adopt, write_members_head, write_node_head, write_release, write_text,
};
use crate::state::replication::effect::{bytes, number};
use crate::state::replication::staging::Shape;
use crate::store::entry::{Entry, ValueRef};
use crate::store::journal::{Changes, Journal, Name, unique_number};
use crate::store::long::Long;
use crate::store::rdb;
use crate::store::types::json::PieceWriter;
use crate::store::types::stream::{Group, Stream, StreamId};
use crate::store::value::Object;
use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

/// Strings are compared in blocks of this many bytes.
const BLOCK_BYTES: usize = 4096;
/// Within a block that differs, changes are found and sent in pieces of this many bytes.
const PATCH_BYTES: usize = 64;
/// How many bytes of a string are compared for each byte that may be sent.
const COMPARED_PER_SENT_BYTE: usize = 256;
/// How many pending entries are listed at a time.
const PENDING_AT_ONCE: usize = 256;

/// What has been sent of a value.
pub(super) enum Transfer {
    Text(Text),
    Table(Members),
    List(Nodes),
    /// The nodes, and the pending entries of each group.
    Stream(Nodes, BTreeMap<Name, Members>),
    /// The number of the staged value, and its pieces.
    Document(u64, PieceWriter),
}

impl Transfer {
    /// Begins to send the value of `entry`; `None` if that has a compact encoding.
    pub(super) fn begin(entry: &mut Entry, out: &mut Vec<u8>) -> Option<Transfer> {
        if let ValueRef::Shared(text) = entry.value() {
            let text = Text { staged: unique_number(), old: Arc::default(), new: Arc::clone(text), at: 0 };
            return Some(Transfer::Text(text));
        }
        Some(match entry.object_mut()? {
            Object::List(list) => {
                // A list in its compact encoding has no stamps.
                list.stamp(0)?;
                Transfer::List(Nodes::begin(Shape::List, out))
            }
            Object::Stream(_) => Transfer::Stream(Nodes::begin(Shape::Stream, out), BTreeMap::new()),
            Object::Json(document) => {
                let mut pieces = PieceWriter::default();
                pieces.aim_at(document);
                Transfer::Document(write_begin(Shape::Document, out), pieces)
            }
            table => {
                let (shape, journal) = journal_of(table)?;
                Transfer::Table(Members::begin(shape, journal, out))
            }
        })
    }

    /// Whether the transfer can continue with the value of `entry`, which may have been replaced since it began.
    pub(super) fn fits(&self, entry: &mut Entry) -> bool {
        let is_text = matches!(entry.value(), ValueRef::Shared(_));
        match (self, entry.object_mut()) {
            (Transfer::Text(_), _) => is_text,
            (Transfer::Table(members), Some(table)) => {
                journal_of(table).is_some_and(|(_, journal)| journal.feeds(&members.changes))
            }
            (Transfer::List(_), Some(Object::List(list))) => list.stamp(0).is_some(),
            (Transfer::Stream(..), Some(Object::Stream(_)))
            | (Transfer::Document(..), Some(Object::Json(_))) => true,
            _ => false,
        }
    }

    /// Begins a further pass over the value of `entry`, after the previous one is complete.
    pub(super) fn begin_pass(&mut self, entry: &Entry) {
        debug_assert!(!self.is_amid_pass(), "the previous pass is complete");
        match self {
            Transfer::Text(text) => {
                if let ValueRef::Shared(current) = entry.value() {
                    text.old = std::mem::replace(&mut text.new, Arc::clone(current));
                    text.at = 0;
                }
            }
            Transfer::Table(members) => members.begin_pass(),
            Transfer::Document(_, pieces) => {
                if let ValueRef::Object(Object::Json(document)) = entry.value() {
                    pieces.aim_at(document);
                }
            }
            Transfer::List(nodes) => nodes.at = 0,
            Transfer::Stream(nodes, groups) => {
                nodes.at = 0;
                groups.values_mut().for_each(Members::begin_pass);
            }
        }
    }

    /// Goes on with the pass until `out` has about `size` bytes; returns whether it is complete. The value of `entry`
    /// must [fit](Transfer::fits).
    pub(super) fn send(&mut self, entry: &mut Entry, size: usize, out: &mut Vec<u8>) -> bool {
        match (self, entry.object_mut()) {
            (Transfer::Text(text), _) => text.send(size, out),
            (Transfer::List(nodes), Some(Object::List(list))) => {
                while let Some(is_new) = nodes.next(list.stamp(nodes.at), size, out) {
                    if is_new && let Some(listpack) = list.listpack(nodes.at - 1) {
                        bytes(out, listpack.as_bytes());
                    }
                }
                list.stamp(nodes.at).is_none()
            }
            (Transfer::Stream(nodes, groups), Some(Object::Stream(stream))) => {
                while let Some(is_new) = nodes.next(stream.stamp(nodes.at), size, out) {
                    if is_new {
                        let (first, listpack) = stream.dump_node(nodes.at - 1);
                        bytes(out, listpack.as_bytes());
                        bytes(out, &first.name());
                    }
                }
                stream.stamp(nodes.at).is_none() && send_groups(stream, groups, size, out)
            }
            (Transfer::Table(members), Some(table)) => members.send(table, size, out),
            (Transfer::Document(staged, pieces), _) => {
                while out.len() < size {
                    let Some((stamp, piece)) = pieces.next() else { return true };
                    write_node_head(out, *staged, stamp);
                    bytes(out, &piece);
                }
                false
            }
            _ => unreachable!("the value fits the transfer"),
        }
    }

    /// Writes the effects that set `entry` to what has been staged, which must be equal to its value.
    pub(super) fn finish(self, db: usize, entry: &mut Entry, out: &mut Vec<u8>) {
        debug_assert!(!self.is_amid_pass(), "the last pass is complete");
        let mut layout = Vec::new();
        match (&self, entry.object_mut()) {
            (Transfer::List(_), Some(Object::List(list))) => write_stamps(|nth| list.stamp(nth), &mut layout),
            (Transfer::Stream(_, groups), Some(Object::Stream(stream))) => {
                write_stamps(|nth| stream.stamp(nth), &mut layout);
                let mut rest = Vec::new();
                rdb::append_value(
                    ValueRef::Object(&Object::Stream(Box::new(stream.hollow()))),
                    false,
                    &mut rest,
                );
                bytes(&mut layout, &rest);
                groups.values().for_each(|members| number(&mut layout, members.staged));
            }
            (Transfer::Table(_), Some(Object::Bloom(filter))) => layout = filter.header().encode(),
            (Transfer::Document(_, pieces), _) => number(&mut layout, pieces.root()),
            _ => {}
        }
        write_adopt(out, self.staged(), db, entry, &layout);
        self.release(out);
    }

    /// Writes the effects that drop what has been staged.
    pub(super) fn release(self, out: &mut Vec<u8>) {
        write_release(out, self.staged());
        if let Transfer::Stream(_, groups) = self {
            groups.values().for_each(|members| write_release(out, members.staged));
        }
    }

    /// Whether a pass is known to be incomplete. For the other kinds, only the value could tell.
    fn is_amid_pass(&self) -> bool {
        match self {
            Transfer::Text(text) => !Arc::ptr_eq(&text.old, &text.new),
            Transfer::Table(members) => !members.names.is_empty() || members.cursor.is_some(),
            Transfer::List(_) | Transfer::Stream(..) | Transfer::Document(..) => false,
        }
    }

    /// The number under which the replica stages the value.
    fn staged(&self) -> u64 {
        match self {
            Transfer::Text(text) => text.staged,
            Transfer::Table(members) => members.staged,
            Transfer::Document(staged, _) => *staged,
            Transfer::List(nodes) | Transfer::Stream(nodes, _) => nodes.staged,
        }
    }
}

/// Begins to stage a collection; returns its number.
fn write_begin(shape: Shape, out: &mut Vec<u8>) -> u64 {
    let staged = unique_number();
    staged::write_begin(out, staged, shape);
    staged
}

/// The transfer of a string. `old` and `new` are copy-on-write snapshots, which take no memory until the key changes.
pub(super) struct Text {
    staged: u64,
    /// The replica has `new` up to `at`, and `old` from there on.
    old: Arc<Long>,
    new: Arc<Long>,
    at: usize,
}

impl Text {
    fn send(&mut self, size: usize, out: &mut Vec<u8>) -> bool {
        let len = self.new.len();
        let until = self.at.saturating_add(size.saturating_mul(COMPARED_PER_SENT_BYTE));
        if Arc::ptr_eq(&self.old, &self.new) {
            return true;
        }
        while self.at < len {
            if out.len() >= size || self.at >= until {
                return false;
            }
            let block = self.at..len.min(self.at + BLOCK_BYTES);
            let new = &self.new[block.clone()];
            match self.old.get(block.clone()) {
                None => write_text(out, self.staged, len, self.at, new),
                Some(old) if old == new => {}
                Some(old) => {
                    let patches = old.chunks(PATCH_BYTES).zip(new.chunks(PATCH_BYTES)).enumerate();
                    for (nth, (_, new)) in patches.filter(|(_, (old, new))| old != new) {
                        write_text(out, self.staged, len, self.at + nth * PATCH_BYTES, new);
                    }
                }
            }
            self.at = block.end;
        }
        // The string may have become shorter.
        write_text(out, self.staged, len, len, &[]);
        self.old = Arc::clone(&self.new);
        true
    }
}

/// The transfer of the nodes of a list or stream. A pass misses nodes that move to the front meanwhile.
pub(super) struct Nodes {
    staged: u64,
    /// The stamps of the nodes that the replica has.
    sent: HashSet<u64>,
    /// The index of the next node.
    at: usize,
}

impl Nodes {
    fn begin(shape: Shape, out: &mut Vec<u8>) -> Nodes {
        Nodes { staged: write_begin(shape, out), sent: HashSet::new(), at: 0 }
    }

    /// Advances past the next node, which has `stamp`, and returns whether the replica lacks it. If so, the head of its
    /// effect is written, and the caller must add the contents. `None` if there is no node, or `out` is full.
    fn next(&mut self, stamp: Option<u64>, size: usize, out: &mut Vec<u8>) -> Option<bool> {
        let stamp = stamp?;
        if out.len() >= size {
            return None;
        }
        self.at += 1;
        let is_new = self.sent.insert(stamp);
        if is_new {
            write_node_head(out, self.staged, stamp);
        }
        Some(is_new)
    }
}

fn write_stamps(stamp: impl FnMut(usize) -> Option<u64>, layout: &mut Vec<u8>) {
    let stamps: Vec<u64> = (0..).map_while(stamp).collect();
    number(layout, stamps.len() as u64);
    stamps.into_iter().for_each(|stamp| number(layout, stamp));
}

/// Sends the pending entries of all groups of `stream`, like [`Transfer::send`].
fn send_groups(
    stream: &mut Stream,
    sent: &mut BTreeMap<Name, Members>,
    size: usize,
    out: &mut Vec<u8>,
) -> bool {
    let groups = stream.groups_mut();
    sent.retain(|name, members| {
        let stays = groups.get_mut(name).is_some_and(|group| group.journal().feeds(&members.changes));
        if !stays {
            write_release(out, members.staged);
        }
        stays
    });
    groups.iter_mut().all(|(name, group)| {
        let begin = || Members::begin(Shape::Pending, group.journal(), out);
        sent.entry(name.clone()).or_insert_with(begin).send(group, size, out)
    })
}

/// The transfer of a collection whose members have names.
pub(super) struct Members {
    staged: u64,
    changes: Changes,
    /// Where the listing of all names goes on; `None` once it is complete.
    cursor: Option<u128>,
    /// The members to send next.
    names: Vec<Name>,
}

/// A collection whose members have names.
trait Named {
    /// Adds some names from `cursor` on, and returns the next cursor; `None` at the end. A member that exists
    /// throughout the listing is listed at least once.
    fn list(&self, cursor: u128, names: &mut Vec<Name>) -> Option<u128>;

    /// Writes whether the member `name` exists, and if so, its contents.
    fn write(&self, name: &[u8], out: &mut Vec<u8>);
}

impl Members {
    fn begin(shape: Shape, journal: &mut Journal, out: &mut Vec<u8>) -> Members {
        Members {
            staged: write_begin(shape, out),
            changes: journal.follow(),
            cursor: Some(0),
            names: Vec::new(),
        }
    }

    fn begin_pass(&mut self) {
        self.names.append(&mut self.changes.take());
    }

    fn send(&mut self, collection: &impl Named, size: usize, out: &mut Vec<u8>) -> bool {
        let mut count = 0;
        let mut members = Vec::new();
        while out.len() + members.len() < size {
            if let Some(name) = self.names.pop() {
                bytes(&mut members, &name);
                collection.write(&name, &mut members);
                count += 1;
            } else if let Some(cursor) = self.cursor {
                self.cursor = collection.list(cursor, &mut self.names);
            } else {
                break;
            }
        }
        if count > 0 {
            write_members_head(out, self.staged, count);
            out.append(&mut members);
        }
        self.names.is_empty() && self.cursor.is_none()
    }
}

/// The shape and the journal of a filter, or of a set, hash or sorted set that is a table.
fn journal_of(object: &mut Object) -> Option<(Shape, &mut Journal)> {
    match object {
        Object::Set(set) => Some((Shape::Set, set.journal()?)),
        Object::Hash(hash) => Some((Shape::Hash, hash.journal()?)),
        Object::ZSet(zset) => Some((Shape::ZSet, zset.journal()?)),
        Object::Bloom(filter) => Some((Shape::Filter, filter.journal())),
        Object::List(_) | Object::Stream(_) | Object::Json(_) => None,
    }
}

impl Named for Object {
    // Lists by segment. In scan order, the first members would all land in one segment of the replica's table, which
    // has the same hash seed.
    fn list(&self, cursor: u128, names: &mut Vec<Name>) -> Option<u128> {
        let segment = cursor as usize;
        names.extend(match self {
            Object::Set(set) => set.names_in(segment)?,
            Object::Hash(hash) => hash.names_in(segment)?,
            Object::ZSet(zset) => zset.names_in(segment)?,
            Object::Bloom(filter) => filter.names_in(segment)?,
            Object::List(_) | Object::Stream(_) | Object::Json(_) => return None,
        });
        Some(cursor + 1)
    }

    fn write(&self, name: &[u8], out: &mut Vec<u8>) {
        match self {
            Object::Set(set) => out.push(set.contains(name).into()),
            Object::Hash(hash) if let Some((value, expiry_ms)) = hash.stored(name) => {
                out.push(1);
                bytes(out, value);
                number(out, expiry_ms.map_or(0, |expiry_ms| expiry_ms + 1));
            }
            Object::ZSet(zset) if let Some(score) = zset.score(name) => {
                out.push(1);
                // The low bytes of most scores are 0. Swapped to the top, they take no space in LEB128.
                number(out, score.to_bits().swap_bytes());
            }
            Object::Bloom(filter) if let Some(named) = filter.named(name) => {
                out.push(1);
                bytes(out, &named);
            }
            _ => out.push(0),
        }
    }
}

impl Named for Group {
    fn list(&self, cursor: u128, names: &mut Vec<Name>) -> Option<u128> {
        let first = StreamId::from_name(&cursor.to_be_bytes())?;
        let mut ids = self.pending().range(first..).map(|(id, _)| id.name());
        names.extend(ids.by_ref().take(PENDING_AT_ONCE).map(Name::from));
        ids.next().map(u128::from_be_bytes)
    }

    fn write(&self, name: &[u8], out: &mut Vec<u8>) {
        let pending = StreamId::from_name(name).and_then(|id| self.pending().get(&id));
        out.push(pending.is_some().into());
        if let Some(pending) = pending {
            number(out, pending.delivered_ms as u64);
            number(out, pending.deliveries);
            out.push(pending.consumer.is_some().into());
            if let Some(consumer) = &pending.consumer {
                bytes(out, consumer);
            }
        }
    }
}
