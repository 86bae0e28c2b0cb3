//! Cuts a value into chunks, and builds its tree.
//!
//! | value | a chunk is | a position is |
//! |---|---|---|
//! | set, hash, sorted set | a bucket of members | a bucket |
//! | stream | a bucket of pending entries; after these, the entries of a node, or which of them are deleted | a chunk |
//! | list | some elements, whose hashes decide where it ends | an element |
//! | document | likewise, some of the texts between commas | a byte of the text |
//! | string, filter | the bytes at an offset | a byte |
//!
//! The chunks of a list or stream that changes meanwhile are those of the nodes that the scan has met. They need never have
//! been there together, as each node is known by its stamp.

use super::Slice;
use super::members::Walk;
use super::tree::{Tree, chain, cut, largest};
use crate::entry::{Entry, ValueRef};
use crate::journal::{Changes, Name};
use crate::long::Long;
use crate::types::bloom::Bloom;
use crate::types::json::{Json, TextWriter};
use crate::types::list::List;
use crate::types::listpack::Element;
use crate::types::stream::Stream;
use crate::value::Object;
use hashbrown::HashMap;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// The cost of an element, a text between commas or a block, besides its bytes, in the unit of a [`Slice`].
const UNIT_COST: usize = 32;
/// The cost of a byte of a document's text or of a stream's node.
const DECODED_BYTE_COST: usize = 8;
/// About the memory of a pending entry.
const PENDING_BYTES: usize = 72;
/// How many chunks of a string, filter or document are read at a time.
const CHUNKS_AT_ONCE: usize = 64;

/// How both nodes cut their values. The primary chooses.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Terms {
    /// It is random, so that no client can make two chunks collide.
    pub(super) seed: u64,
    pub(super) chunk_bytes: usize,
    pub(super) buckets: usize,
    pub(super) kind: Kind,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Kind {
    Text,
    List,
    Set,
    Hash,
    ZSet,
    Stream,
    Document,
    /// With the length of each link.
    Filter(Vec<usize>),
}

impl Kind {
    fn of(entry: &Entry) -> Kind {
        match entry.object() {
            None => Kind::Text,
            Some(Object::List(_)) => Kind::List,
            Some(Object::Set(_)) => Kind::Set,
            Some(Object::Hash(_)) => Kind::Hash,
            Some(Object::ZSet(_)) => Kind::ZSet,
            Some(Object::Stream(_)) => Kind::Stream,
            Some(Object::Json(_)) => Kind::Document,
            Some(Object::Bloom(filter)) => {
                Kind::Filter(filter.links().iter().map(|link| link.bits.len()).collect())
            }
        }
    }
}

impl Terms {
    pub(super) fn of(entry: &Entry, seed: u64, chunk_bytes: usize) -> Terms {
        let buckets = |members: usize, bytes: usize| (bytes / chunk_bytes).min(2 * members).max(1);
        let buckets = match entry.object() {
            Some(table @ (Object::Set(_) | Object::Hash(_) | Object::ZSet(_))) => {
                buckets(table.len(), table.weight())
            }
            Some(Object::Stream(stream)) => {
                let pending = stream.groups().values().map(|group| group.pending().len()).sum();
                buckets(pending, pending * PENDING_BYTES)
            }
            _ => 0,
        };
        Terms { seed, chunk_bytes, buckets, kind: Kind::of(entry) }
    }

    /// Whether the replica's `entry` could become the primary's value, and would be a good part of it.
    pub(super) fn suit(&self, entry: &Entry) -> bool {
        let is_alike = match (&self.kind, Kind::of(entry)) {
            (Kind::Filter(links), Kind::Filter(own)) => links.starts_with(&own),
            (kind, own) => *kind == own,
        };
        is_alike && self.chunk_bytes > 0 && self.buckets <= 4 * entry.weight() / self.chunk_bytes + 1
    }
}

/// How a scan can tell what has changed since it began.
pub(super) enum Watch {
    /// Strings and documents are scanned in a snapshot, which takes no memory until the key changes.
    Text(Arc<Long>),
    Document(Json),
    /// The journal of a table or filter.
    Journal(Changes),
    List,
    /// The journals of the groups that have been there all along.
    Stream(BTreeMap<Name, Changes>),
}

impl Watch {
    /// `None` if the value has a compact encoding.
    fn begin(entry: &mut Entry) -> Option<Watch> {
        if let ValueRef::Shared(text) = entry.value() {
            return Some(Watch::Text(Arc::clone(text)));
        }
        Some(match entry.object_mut()? {
            Object::Json(document) => Watch::Document(document.clone()),
            Object::List(list) => list.stamp(0).map(|_| Watch::List)?,
            Object::Stream(stream) => {
                let groups = stream.groups_mut().iter_mut();
                Watch::Stream(groups.map(|(name, group)| (name.clone(), group.journal().follow())).collect())
            }
            other => Watch::Journal(other.journal()?.follow()),
        })
    }

    /// Whether the scan can go on with the value of `entry`, which may have been replaced.
    fn fits(&mut self, entry: &mut Entry) -> bool {
        match (self, entry.object_mut()) {
            (Watch::Text(_), None) | (Watch::Document(_), Some(Object::Json(_))) => true,
            (Watch::Journal(changes), Some(object)) => object.journal().is_some_and(|own| own.feeds(changes)),
            (Watch::List, Some(Object::List(list))) => list.stamp(0).is_some(),
            (Watch::Stream(watched), Some(Object::Stream(stream))) => {
                let groups = stream.groups_mut();
                watched.retain(|name, changes| {
                    groups.get_mut(name).is_some_and(|own| own.journal().feeds(changes))
                });
                true
            }
            _ => false,
        }
    }
}

/// An element of a list, or a text between commas.
struct Unit {
    hash: u64,
    bytes: usize,
    len: usize,
}

/// The scan of one value.
pub(super) struct Scan {
    pub(super) terms: Terms,
    pub(super) watch: Watch,
    pub(super) tree: Tree,
    /// By the stamps of the nodes that it has met, their first positions.
    pub(super) starts: HashMap<u64, usize>,
    walk: Walk,
    /// The position after all that has been read. `units` may have some of that.
    position: usize,
    /// The index of the next node, and the stamp of the one before.
    node: (usize, u64),
    /// The units of the next chunks, and the sum of their bytes.
    units: Vec<Unit>,
    unit_bytes: usize,
    /// The rest of a document, and the text of it that is in no unit yet.
    document: Option<(TextWriter, Vec<u8>)>,
    has_all_chunks: bool,
}

impl Scan {
    /// `None` if the value has a compact encoding.
    pub(super) fn begin(entry: &mut Entry, terms: Terms) -> Option<Scan> {
        Some(Scan {
            watch: Watch::begin(entry)?,
            tree: Tree::new(terms.buckets),
            starts: HashMap::new(),
            walk: Walk::default(),
            position: terms.buckets,
            node: (0, 0),
            units: Vec::new(),
            unit_bytes: 0,
            document: None,
            has_all_chunks: false,
            terms,
        })
    }

    /// Goes on for the rest of `slice`; returns whether the tree is complete. `None` if the value has been replaced, or is too long.
    pub(super) fn advance(&mut self, entry: &mut Entry, slice: &mut Slice) -> Option<bool> {
        if !self.watch.fits(entry) {
            return None;
        }
        while !self.has_all_chunks {
            if slice.is_over() {
                return Some(false);
            }
            self.step(entry, slice)?;
        }
        self.tree.grow(slice)
    }

    fn step(&mut self, entry: &mut Entry, slice: &mut Slice) -> Option<()> {
        slice.spend(UNIT_COST);
        if self.tree.chunk_count() < self.terms.buckets {
            // With its number in its hash, an empty bucket matches no other.
            self.tree.push(chain(self.terms.seed, [self.tree.chunk_count() as u64]), 1);
            return Some(());
        }
        if self.terms.buckets > 0 && !self.walk.is_over {
            self.walk.step(entry.object()?, slice, |member| {
                let (bucket, name_hash) = member.locate(&self.terms);
                self.tree.add_member(bucket, member.hash(name_hash));
            });
            return Some(());
        }
        let has_more = match (&self.watch, entry.object_mut()) {
            (Watch::Text(text), _) => self.step_in_text(&Arc::clone(text), slice),
            (Watch::Document(document), _) => self.step_in_document(&document.clone(), slice)?,
            (_, Some(Object::List(list))) => self.step_in_list(list, slice),
            (_, Some(Object::Stream(stream))) => self.step_in_stream(stream, slice),
            (_, Some(Object::Bloom(filter))) => self.step_in_filter(filter, slice),
            _ => false,
        };
        if !has_more {
            self.make_chunks(1);
            self.has_all_chunks = true;
        }
        Some(())
    }

    fn step_in_text(&mut self, text: &[u8], slice: &mut Slice) -> bool {
        let end = text.len().min(self.position + CHUNKS_AT_ONCE * self.terms.chunk_bytes);
        self.add_blocks(&text[self.position..end], slice);
        end < text.len()
    }

    fn step_in_filter(&mut self, filter: &Bloom, slice: &mut Slice) -> bool {
        // The journal has all of a link that was added later.
        let is_within = matches!(&self.terms.kind, Kind::Filter(links) if self.position < links.iter().sum());
        let bytes = filter.read(self.position as u64, CHUNKS_AT_ONCE * self.terms.chunk_bytes);
        bytes.filter(|_| is_within).inspect(|bytes| self.add_blocks(bytes, slice)).is_some()
    }

    /// Adds chunks that match only at their own offset.
    fn add_blocks(&mut self, bytes: &[u8], slice: &mut Slice) {
        for block in bytes.chunks(self.terms.chunk_bytes) {
            let seed = chain(self.terms.seed, [self.position as u64]);
            self.tree.push(xxh3_64_with_seed(block, seed), block.len());
            self.position += block.len();
            slice.spend(UNIT_COST + block.len());
        }
    }

    fn step_in_document(&mut self, document: &Json, slice: &mut Slice) -> Option<bool> {
        let (mut writer, mut text) =
            self.document.take().unwrap_or_else(|| (TextWriter::new(document.clone()), Vec::new()));
        let is_last = writer.write(&mut text, CHUNKS_AT_ONCE * self.terms.chunk_bytes);
        let most = largest(self.terms.chunk_bytes);
        let mut rest = &text[..];
        while rest.len() >= most || is_last && !rest.is_empty() {
            let window = &rest[..rest.len().min(most)];
            let len = memchr::memchr(b',', window).map_or(window.len(), |at| at + 1);
            self.add_unit(Unit { hash: xxh3_64_with_seed(&rest[..len], self.terms.seed), bytes: len, len });
            slice.spend(UNIT_COST + DECODED_BYTE_COST * len);
            rest = &rest[len..];
        }
        if !is_last {
            self.document = Some((writer, rest.to_vec()));
            return Some(true);
        }
        // Pieces are found again by the lengths that the document has stored.
        (self.position == document.text_len()).then_some(false)
    }

    fn step_in_list(&mut self, list: &mut List, slice: &mut Slice) -> bool {
        let nth = self.next_node(list.node_count(), |nth| list.stamp(nth));
        let Some(listpack) = nth.and_then(|nth| list.listpack(nth)) else { return false };
        for element in listpack {
            let (hash, bytes) = match element {
                Element::Str(text) => (xxh3_64_with_seed(text, self.terms.seed), text.len() + 2),
                Element::Int(number) => (chain(chain(self.terms.seed, [0]), [number as u64]), 5),
            };
            self.add_unit(Unit { hash, bytes, len: 1 });
            slice.spend(UNIT_COST + bytes);
        }
        true
    }

    fn step_in_stream(&mut self, stream: &mut Stream, slice: &mut Slice) -> bool {
        let Some(nth) = self.next_node(stream.node_count(), |nth| stream.stamp(nth)) else { return false };
        stream.hash_node(nth, self.terms.seed).into_iter().for_each(|hash| self.tree.push(hash, 1));
        self.position += 2;
        slice.spend(DECODED_BYTE_COST * stream.stored_node(nth).1.byte_len());
        true
    }

    /// The index of the next of `count` nodes, which is noted as met.
    fn next_node(&mut self, count: usize, mut stamp: impl FnMut(usize) -> Option<u64>) -> Option<usize> {
        let (mut nth, last) = self.node;
        if nth > 0 && stamp(nth - 1) != Some(last) {
            // Nodes have moved or changed. Going back for those that have changed might never end.
            let is_met = |nth: &usize| stamp(*nth).is_some_and(|stamp| self.starts.contains_key(&stamp));
            nth = (0..count).rfind(is_met).map_or(0, |nth| nth + 1);
        }
        self.node = (nth + 1, stamp(nth)?);
        self.starts.insert(self.node.1, self.position);
        Some(nth)
    }

    #[inline]
    fn add_unit(&mut self, unit: Unit) {
        self.position += unit.len;
        self.unit_bytes += unit.bytes;
        self.units.push(unit);
        self.make_chunks(largest(self.terms.chunk_bytes));
    }

    /// Makes chunks for as long as the units have at `least` so many bytes.
    #[inline]
    fn make_chunks(&mut self, least: usize) {
        while self.unit_bytes >= least {
            let count = cut(self.units.iter().map(|unit| (unit.hash, unit.bytes)), self.terms.chunk_bytes);
            let units = &self.units[..count];
            let hash = chain(0, units.iter().map(|unit| unit.hash));
            self.tree.push(hash, units.iter().map(|unit| unit.len).sum());
            self.unit_bytes -= self.units.drain(..count).map(|unit| unit.bytes).sum::<usize>();
        }
    }
}
