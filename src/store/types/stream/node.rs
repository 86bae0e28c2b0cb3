//! A node of a stream: several entries in one [`Listpack`].
//!
//! A master entry stores the field names of the first entry; entries with the same fields store only values. Ids
//! are stored as differences from the node's first id. Similar entries therefore take little more space than
//! their values.
//!
//! ```text
//! master: count, deleted, number of fields, field ..., 0
//! entry:  flags, ms difference, sequence difference, [number of fields,] [field,] value ...
//! ```
//!
//! This is Redis's format, except that there each entry ends with a *trailer*: the number of its elements, for walking
//! backwards. Trailers are added for a dump.

use super::{Entry, StreamId, StreamLimits};
use crate::journal::Stamp;
use crate::types::listpack::{Draft, Element, Iter, Listpack, Spliced};
use smallvec::SmallVec;
use xxhash_rust::xxh3::xxh3_64_with_seed;

const DELETED: i64 = 1;
const SAME_FIELDS: i64 = 2;
/// The number of elements of a master entry, besides its fields.
const MASTER_NUMBERS: usize = 4;

/// Entries in a listpack.
#[derive(Clone)]
pub(super) struct Node {
    /// No entry has a lower id.
    pub(crate) first: StreamId,
    pub(crate) listpack: Listpack,
    /// The bytes that trailers would take. They count for the size of a node, so that nodes end where those of Redis
    /// do: an approximate trim shows that.
    trailers: usize,
    pub(crate) stamp: Stamp,
}

/// The decoded master entry.
struct Master {
    /// Position of the first field.
    names: usize,
    /// Number of fields.
    fields: usize,
    /// Position of the first entry.
    entries: usize,
}

/// The location of an entry in a node.
pub(super) struct Slot {
    pub(crate) id: StreamId,
    flags: i64,
    /// Position of the flags.
    at: usize,
    /// Position of the first field of the master entry.
    names: usize,
    /// Position of the first value or field.
    body: usize,
    /// Number of fields.
    fields: usize,
    /// Position of the next entry, or the end.
    next: usize,
}

/// The fields of an entry, each with its value.
#[derive(Clone)]
pub struct Pairs<'n> {
    /// The fields, unless they are among the `body`.
    names: Option<Iter<'n>>,
    body: Iter<'n>,
    left: usize,
}

impl<'n> Iterator for Pairs<'n> {
    type Item = (Element<'n>, Element<'n>);

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        self.left = self.left.checked_sub(1)?;
        let name = self.names.as_mut().unwrap_or(&mut self.body).next()?;
        Some((name, self.body.next()?))
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        (self.left, Some(self.left))
    }
}

impl ExactSizeIterator for Pairs<'_> {}

impl Node {
    /// A node for `pairs`, whose first entry will have the id `first`.
    pub(crate) fn new<'a>(
        first: StreamId,
        pairs: impl Iterator<Item = (&'a [u8], &'a [u8])> + Clone,
    ) -> Node {
        let zero = [Element::Int(0), Element::Int(0), Element::Int(pairs.clone().count() as i64)];
        let names = pairs.map(|(field, _)| Element::from(field));
        let listpack = Listpack::of(zero.into_iter().chain(names).chain([Element::Int(0)]));
        Node { first, listpack, trailers: 0, stamp: Stamp::default() }
    }

    /// Number of entries that are not deleted.
    pub(crate) fn len(&self) -> u64 {
        self.counts()[0] as u64
    }

    /// Number of entries that are not deleted, and of those that are.
    fn counts(&self) -> [i64; 2] {
        let at = self.listpack.first().expect("a node has a master entry");
        [at, self.listpack.end_of(at)].map(|at| self.int(at))
    }

    /// Whether an entry with these `pairs` may be added.
    pub(crate) fn has_room<'a>(
        &self,
        pairs: impl Iterator<Item = (&'a [u8], &'a [u8])> + Clone,
        limits: StreamLimits,
    ) -> bool {
        let size: usize = pairs.clone().map(|(field, value)| field.len() + value.len()).sum();
        let count: i64 = self.counts().iter().sum();
        (limits.max_bytes == 0 || self.listpack.byte_len() + self.trailers + size < limits.max_bytes)
            && (limits.max_entries == 0 || (count as usize) < limits.max_entries)
            && self.listpack.fits(self.trailers + packed_bytes(pairs))
    }

    /// Adds an entry behind all others.
    pub(crate) fn push<'a>(
        &mut self,
        id: StreamId,
        pairs: impl Iterator<Item = (&'a [u8], &'a [u8])> + Clone,
    ) {
        self.stamp = Stamp::default();
        let master = self.master();
        let fields = pairs.clone().count();
        let same = master.fields == fields && {
            let mut at = master.names;
            pairs.clone().all(|(field, _)| {
                let equal = self.listpack.at(at).eq_bytes(field);
                at = self.listpack.end_of(at);
                equal
            })
        };
        let differences =
            [id.ms.wrapping_sub(self.first.ms) as i64, id.seq.wrapping_sub(self.first.seq) as i64];
        let mut elements: SmallVec<Element<'a>, 16> = SmallVec::new();
        elements.push(Element::Int(if same { SAME_FIELDS } else { 0 }));
        elements.extend(differences.map(Element::Int));
        if !same {
            elements.push(Element::Int(fields as i64));
        }
        for (field, value) in pairs {
            if !same {
                elements.push(Element::from(field));
            }
            elements.push(Element::from(value));
        }
        self.trailers += Element::Int(elements.len() as i64).packed_len();
        self.listpack.push_back_all(elements);
        self.change_counts(1, 0);
    }

    /// Where the entries are that are not deleted.
    pub(crate) fn slots(&self) -> impl Iterator<Item = Slot> {
        self.all_slots().filter(|slot| slot.flags & DELETED == 0)
    }

    fn all_slots(&self) -> impl Iterator<Item = Slot> {
        let master = self.master();
        let mut at = master.entries;
        std::iter::from_fn(move || {
            let slot = self.slot(at, &master)?;
            at = slot.next;
            Some(slot)
        })
    }

    /// The entry at `slot`.
    #[inline]
    pub(crate) fn entry(&self, slot: &Slot) -> Entry<'_> {
        let names = (slot.flags & SAME_FIELDS != 0).then(|| self.listpack.iter_from(slot.names));
        Entry {
            id: slot.id,
            pairs: Pairs { names, body: self.listpack.iter_from(slot.body), left: slot.fields },
        }
    }

    /// A copy with each entry that `is_wanted`. It also has the first, so that it is never empty.
    pub(crate) fn excerpt(&self, mut is_wanted: impl FnMut(StreamId) -> bool) -> Node {
        let kept =
            Vec::from_iter(self.slots().enumerate().filter(|(nth, slot)| is_wanted(slot.id) || *nth == 0));
        if 2 * kept.len() as u64 >= self.len() {
            return self.clone();
        }
        Node::of_entries(self.first, kept.iter().map(|(_, slot)| self.entry(slot)))
    }

    /// A node with copies of these `entries`, none of which is below `first`. There may be none.
    pub(crate) fn of_entries<'e>(first: StreamId, entries: impl Iterator<Item = Entry<'e>>) -> Node {
        let mut node = None;
        for entry in entries {
            let pairs = Vec::from_iter(entry.pairs.map(|(field, value)| (field.to_vec(), value.to_vec())));
            let pairs = pairs.iter().map(|(field, value)| (&**field, &**value));
            node.get_or_insert_with(|| Node::new(first, pairs.clone())).push(entry.id, pairs);
        }
        node.unwrap_or_else(|| Node::new(first, std::iter::empty()))
    }

    /// Marks entries as deleted.
    pub(crate) fn delete(&mut self, slots: &[Slot]) {
        self.stamp = Stamp::default();
        // Entries are marked from last to first, and the counts at the front are updated at the end, because a
        // change of length moves everything after it.
        for slot in slots.iter().rev() {
            self.listpack.replace(slot.at, Element::Int(slot.flags | DELETED));
        }
        self.change_counts(-(slots.len() as i64), slots.len() as i64);
    }

    /// The id of the last entry that is not deleted.
    pub(crate) fn last_id(&self) -> StreamId {
        self.slots().last().map_or(self.first, |slot| slot.id)
    }

    /// Its entries, deleted or not.
    pub(crate) fn all_entries(&self) -> impl Iterator<Item = Entry<'_>> {
        self.all_slots().map(|slot| self.entry(&slot))
    }

    /// The id of each entry, and whether it is deleted.
    pub(crate) fn all_ids(&self) -> impl Iterator<Item = (StreamId, bool)> {
        self.all_slots().map(|slot| (slot.id, slot.flags & DELETED != 0))
    }

    /// See [`Stream::hash_node`](super::Stream::hash_node).
    pub(crate) fn hashes(&self, seed: u64) -> [u64; 2] {
        let (bytes, master) = (self.listpack.as_bytes(), self.master());
        let mut hash = xxh3_64_with_seed(&self.first.name(), seed);
        hash = xxh3_64_with_seed(&bytes[master.names..master.entries], hash);
        let mut deleted = Vec::new();
        for slot in self.all_slots() {
            let rest = &bytes[self.listpack.end_of(slot.at)..slot.next];
            hash = xxh3_64_with_seed(rest, hash ^ (slot.flags & !DELETED) as u64);
            deleted.push(u8::from(slot.flags & DELETED != 0));
        }
        [hash, xxh3_64_with_seed(&deleted, hash)]
    }

    /// A copy in which just those entries are deleted for whose id that `is_so`.
    pub(crate) fn with_deleted(&self, is_so: impl Fn(StreamId) -> bool) -> Node {
        let mut copy = Node { stamp: Stamp::default(), ..self.clone() };
        let mut more = 0;
        for slot in Vec::from_iter(self.all_slots()).into_iter().rev() {
            let is_deleted = is_so(slot.id);
            if is_deleted != (slot.flags & DELETED != 0) {
                copy.listpack.replace(slot.at, Element::Int(slot.flags ^ DELETED));
                more += if is_deleted { 1 } else { -1 };
            }
        }
        copy.change_counts(-more, more);
        copy
    }

    /// The node in Redis's format.
    pub(crate) fn to_dump(&self) -> Listpack {
        self.with_trailers().to_listpack(&self.listpack)
    }

    /// [`Node::to_dump`] without copies of large entries.
    pub(crate) fn with_trailers(&self) -> Spliced {
        let (mut dump, master) = (Spliced::new(self.listpack.byte_len() + self.trailers), self.master());
        let start = self.listpack.first().expect("a node has a master entry");
        dump.take(&self.listpack, start..master.entries, MASTER_NUMBERS + master.fields);
        for slot in self.all_slots() {
            let elements = elements(slot.flags, slot.fields);
            dump.take(&self.listpack, slot.at..slot.next, elements);
            dump.push(Element::Int(elements as i64));
        }
        dump.finish()
    }

    /// Reads an untrusted node in Redis's format; `None` if it is malformed. Also returns the id of the last entry that
    /// is not deleted, if there is one.
    pub(crate) fn from_dump(first: StreamId, dump: &Listpack) -> Option<(Node, Option<StreamId>)> {
        let number = |rest: &mut Iter| rest.next()?.int();
        // No listpack has so many elements, and sums of such sizes do not overflow.
        let size = |rest: &mut Iter| usize::try_from(number(rest)?).ok().filter(|n| *n < Listpack::MAX_BYTES);
        let skip = |rest: &mut Iter, count: usize| (0..count).try_for_each(|_| rest.next().map(drop));
        let (mut rest, mut draft) = (dump.iter(), Draft::new(dump.byte_len()));
        let (count, deleted, names) = (size(&mut rest)?, size(&mut rest)?, size(&mut rest)?);
        skip(&mut rest, names)?;
        number(&mut rest).filter(|zero| *zero == 0)?;
        draft.copy(dump, dump.first()?..rest.front(), MASTER_NUMBERS + names);
        let (mut living, mut dead) = (0, 0);
        let mut last: Option<StreamId> = None;
        while !dump.is_end(rest.front()) {
            let (start, flags) = (rest.front(), number(&mut rest)?);
            let id = id_after(first, number(&mut rest)?, number(&mut rest)?);
            let has_names = flags & SAME_FIELDS == 0;
            let fields = if has_names { size(&mut rest)? } else { names };
            skip(&mut rest, if has_names { 2 * fields } else { fields })?;
            draft.copy(dump, start..rest.front(), elements(flags, fields));
            size(&mut rest).filter(|trailer| *trailer == elements(flags, fields))?;
            if flags & DELETED != 0 {
                // The id of a deleted entry may exceed the next one: XSETID can set the last id to before deleted
                // entries.
                dead += 1;
            } else if id < first || last.is_some_and(|last| id <= last) {
                return None;
            } else {
                living += 1;
                last = Some(id);
            }
        }
        let listpack = draft.finish();
        let trailers = dump.byte_len() - listpack.byte_len();
        (living == count && dead == deleted)
            .then_some((Node { first, listpack, trailers, stamp: Stamp::default() }, last))
    }

    fn master(&self) -> Master {
        let start = self.listpack.first().expect("a node has a master entry");
        let fields_at = self.skip(start, 2);
        let fields = self.int(fields_at) as usize;
        let names = self.listpack.end_of(fields_at);
        Master { names, fields, entries: self.skip(names, fields + 1) }
    }

    /// The entry whose flags are at `at`, deleted or not.
    #[inline]
    fn slot(&self, at: usize, master: &Master) -> Option<Slot> {
        let mut elements = self.listpack.iter_from(at);
        let mut number = || Some(elements.next()?.int().unwrap_or(0));
        let (flags, id) = (number()?, id_after(self.first, number()?, number()?));
        let (fields, len) = if flags & SAME_FIELDS != 0 {
            (master.fields, master.fields)
        } else {
            let fields = number()? as usize;
            (fields, fields * 2)
        };
        let body = elements.front();
        Some(Slot { id, flags, at, names: master.names, body, fields, next: self.skip(body, len) })
    }

    fn int(&self, at: usize) -> i64 {
        self.listpack.at(at).int().unwrap_or(0)
    }

    /// The position `steps` elements after `at`.
    #[inline]
    fn skip(&self, at: usize, steps: usize) -> usize {
        (0..steps).fold(at, |at, _| self.listpack.end_of(at))
    }

    fn change_counts(&mut self, living: i64, deleted: i64) {
        let [now_living, now_deleted] = self.counts();
        let at = self.listpack.first().expect("a node has a master entry");
        self.listpack.replace(at, Element::Int(now_living + living));
        if deleted != 0 {
            let at = self.listpack.end_of(at);
            self.listpack.replace(at, Element::Int(now_deleted + deleted));
        }
    }
}

/// The id with these differences from the `first`.
fn id_after(first: StreamId, ms: i64, seq: i64) -> StreamId {
    StreamId { ms: first.ms.wrapping_add(ms as u64), seq: first.seq.wrapping_add(seq as u64) }
}

/// The number of elements of an entry, without its trailer.
fn elements(flags: i64, fields: usize) -> usize {
    if flags & SAME_FIELDS != 0 { 3 + fields } else { 4 + 2 * fields }
}

/// Maximum size of an entry in a node in bytes, including the node's overhead and the names of its fields.
pub(super) fn packed_bytes<'a>(pairs: impl Iterator<Item = (&'a [u8], &'a [u8])>) -> usize {
    // An element has up to ten bytes of overhead.
    pairs.map(|(field, value)| field.len() + value.len() + 30).sum::<usize>() + 128
}
