//! One partition's share of a search index: its documents, and a column for each field of the schema.
//!
//! A document is a key that the index covers. It keeps its number for as long as it exists, so a search can pause anywhere.
//! `db/search.rs` decides when documents are put in.
//!
//! The first document in each of the 256 partitions also pays for that share: up to 200 bytes, and 50 for each field.

pub mod census;
pub(super) mod check;
mod column;
pub mod document;
pub(crate) mod draft;
pub mod filter;
pub mod geo;
pub mod language;
pub mod query;
pub mod room;
pub mod schema;
mod schemas;
pub mod score;
mod sketch;
mod sums;
pub mod terms;
pub mod vector;
pub mod words;

pub use column::{Value, ordered, unordered};
pub use schemas::Schemas;

use super::budget::Budget;
use super::defrag::{Mover, Position};
use super::entry::Entry;
use super::hasher::spread;
use super::table::Keyed;
use column::{Column, Replacement, push_tightly};
use document::Content;
use draft::{Draft, Unfinished};
use filter::Filter;
use hashbrown::HashTable;
use room::{LeftOut, Room};
use schema::Schema;
use std::collections::BTreeSet;
use std::sync::Arc;

/// The time that indexing takes for a document, besides that for its values.
const DOCUMENT_NS: usize = 500;
/// An index with fewer unused numbers is never worth building anew.
const FEW_UNUSED: usize = 64;
/// The memory that a byte of a value takes at most while its tokens are sorted.
const SORTING_BYTES: usize = 12;
/// How much of a key an error keeps.
const NAMED_BYTES: usize = 1 << 10;
const NEVER: i64 = i64::MAX;

pub struct Index {
    schema: Arc<Schema>,
    /// Tells it from other indexes that have been in its place, whose documents had other numbers.
    serial: u64,
    /// By number.
    documents: Vec<Option<Document>>,
    numbers: HashTable<u32>,
    unused: Vec<u32>,
    /// Empty until the first document comes.
    columns: Vec<Column>,
    /// The documents that have a field with an expiry, by that.
    expiring: BTreeSet<(i64, u32)>,
    /// The sum of the lengths of the documents.
    length: u64,
    key_bytes: usize,
    column_bytes: usize,
    /// How often a key was left out as it does not fit the schema.
    pub failures: u64,
    pub left_out: LeftOut,
    /// The last key of either kind, and the reason.
    pub last_failure: Option<Box<(Vec<u8>, String)>>,
}

pub struct Document {
    pub key: Box<[u8]>,
    /// The hash of the key.
    pub h: u32,
    /// See [`score::length`].
    length: u32,
    /// When the key expires or, if that is later, its lock ends; and when the next field expires. Unix times in ms.
    expires_ms: i64,
    field_expires_ms: i64,
}

impl Index {
    pub(crate) fn new(schema: &Arc<Schema>) -> Index {
        Index {
            schema: Arc::clone(schema),
            serial: fastrand::u64(..),
            documents: Vec::new(),
            numbers: HashTable::new(),
            unused: Vec::new(),
            columns: Vec::new(),
            expiring: BTreeSet::new(),
            length: 0,
            key_bytes: 0,
            column_bytes: 0,
            failures: 0,
            left_out: LeftOut::default(),
            last_failure: None,
        }
    }

    pub fn schema(&self) -> &Arc<Schema> {
        &self.schema
    }

    /// The number of documents, including those that have expired and are not yet removed.
    pub fn len(&self) -> usize {
        self.numbers.len()
    }

    /// The number of postings: one for each number or term of a document, and two for a long term.
    pub fn postings(&self) -> usize {
        self.columns.iter().map(Column::postings).sum()
    }

    /// An estimate of its memory in bytes.
    pub fn bytes(&self) -> usize {
        let numbers = self.documents.capacity() * size_of::<Document>() + self.numbers.allocation_size();
        size_of::<Index>()
            + numbers
            + self.left_out.bytes()
            + self.key_bytes
            + self.column_bytes
            + self.expiring.len() * column::POSTING_BYTES
    }

    /// The part of that which one field takes.
    pub fn bytes_of(&self, field: usize) -> usize {
        self.columns.get(field).map_or(0, Column::bytes)
    }

    /// Whether most of its numbers are unused. They cost memory and time until it is built anew.
    pub(crate) fn is_sparse(&self) -> bool {
        self.unused.len() >= FEW_UNUSED + 4 * self.len()
    }

    /// What the document with this `number` has in a field.
    #[inline]
    pub fn value(&self, field: usize, number: u32) -> &Value {
        self.columns[field].get(number)
    }

    #[inline]
    fn terms(&self, field: usize, number: u32) -> Option<&terms::Terms> {
        if let Value::Terms(terms) = self.value(field, number) { Some(terms) } else { None }
    }

    /// Makes the document of `entry`, whose key has the hash `h`, what the entry is at the Unix time `due_ms`, without any limits.
    fn put(&mut self, h: u32, entry: &Entry, due_ms: i64) {
        let draft = &mut Draft::new(due_ms, Room::ANY, 1);
        while self.go_on(h, entry, draft, &mut Budget::slice()).is_err() {}
    }

    /// Goes on with the `draft` of `entry`, whose key has the hash `h`. The document changes only once that is complete. One that
    /// does not fit the schema is removed and counted, which is no error.
    pub(crate) fn go_on(
        &mut self,
        h: u32,
        entry: &Entry,
        draft: &mut Draft,
        budget: &mut Budget,
    ) -> Result<(), Unfinished> {
        budget.spend(DOCUMENT_NS);
        let Some(content) = Content::of(&self.schema, entry, draft.due_ms) else {
            self.remove(h, entry.key());
            return Ok(());
        };
        let number = self.number_of(h, entry.key());
        let old = |field: usize| number.map_or(&Value::Missing, |number| self.columns[field].get(number));
        match draft.read(content, &self.schema, old, budget) {
            Err(Unfinished::Misfit(why)) => {
                self.fail(h, entry.key(), why);
                self.failures += 1;
                return Ok(());
            }
            read => read?,
        }
        let replacements = self.prepare(number, entry.key(), draft)?;
        self.left_out.remove(h, entry.key());
        let (number, field_expiry) =
            (number.unwrap_or_else(|| self.add(h, entry.key())), content.field_expiry(&self.schema));
        let has_new_text = replacements
            .iter()
            .any(|(field, _)| matches!(self.schema.fields[*field].kind, schema::Kind::Text));
        for (field, replacement) in replacements {
            budget.spend(self.columns[field].set(&self.schema.fields[field].kind, number, replacement));
        }
        let length = has_new_text.then(|| score::length(self, number));
        let document = self.documents[number as usize].as_mut().expect("it has a number");
        if let Some(length) = length {
            self.length = self.length - u64::from(document.length) + u64::from(length);
            document.length = length;
        }
        self.expiring.remove(&(document.field_expires_ms, number));
        self.expiring.extend(field_expiry.map(|at_ms| (at_ms, number)));
        (document.expires_ms, document.field_expires_ms) =
            (entry.removable_at().unwrap_or(NEVER), field_expiry.unwrap_or(NEVER));
        self.column_bytes = self.columns.iter().map(Column::bytes).sum();
        Ok(())
    }

    /// What a complete `draft` changes, by field, if there is room for that. The document may have a `number` already.
    fn prepare(
        &self,
        number: Option<u32>,
        key: &[u8],
        draft: &mut Draft,
    ) -> Result<Vec<(usize, Replacement)>, Unfinished> {
        let old = |field: usize| number.map(|number| (&self.columns[field], number));
        let kept = draft.values.iter().enumerate().filter(|(_, value)| value.is_none());
        let mut posted: usize = kept
            .filter_map(|(field, _)| old(field))
            .map(|(column, number)| column.posted_bytes(number))
            .sum();
        let sorted: usize = draft.values.iter().flatten().map(Value::posted_bytes).sum();
        let sorting = SORTING_BYTES * sorted.min(draft.posted_bytes);
        let (mut taken, mut freed) = (if number.is_some() { 0 } else { key.len() + self.growth() }, 0);
        let mut all = Vec::with_capacity(draft.values.iter().flatten().count());
        let scratch = sorting + all.capacity() * size_of::<Replacement>();
        if !draft.room.can_allocate(sorting) {
            return Err(Unfinished::Needs(draft.held_bytes + scratch));
        }
        for (field, value) in draft.values.drain(..).enumerate() {
            let Some(value) = value else { continue };
            let is_posted = value.posted_bytes() <= draft.posted_bytes.saturating_sub(posted);
            posted += if is_posted { value.posted_bytes() } else { 0 };
            let highest = number.unwrap_or(self.documents.len() as u32);
            taken += self
                .columns
                .get(field)
                .and_then(|column| column.deferred_bytes(highest, &value))
                .unwrap_or(0);
            let replacement = Column::prepare(old(field), value, is_posted);
            (taken, freed) = (taken + replacement.taken, freed + replacement.freed);
            all.push((field, replacement));
        }
        match taken.saturating_sub(freed) {
            0 => Ok(all),
            growth if growth > draft.room.free => Err(Unfinished::Needs(taken)),
            _ if draft.room.can_allocate(taken - draft.held_bytes) => Ok(all),
            _ => Err(Unfinished::Needs(taken + scratch)),
        }
    }

    /// The bytes by which its lists grow for one more document. They double when they are full.
    fn growth(&self) -> usize {
        let (fields, len) = (&self.schema.fields, self.documents.len());
        if !self.unused.is_empty() || len < self.documents.capacity() {
            return 0;
        }
        let slots: usize = fields.iter().map(|field| Column::slot_bytes(&field.kind)).sum();
        len.max(1) * (slots + 2 * size_of::<Document>())
            + (fields.len() - self.columns.len()) * size_of::<Column>()
    }

    /// Does without a document that has `needed` more bytes than there are.
    pub(crate) fn leave_out(&mut self, h: u32, key: &[u8], needed: usize) {
        self.fail(
            h,
            key,
            format!("OOM there is no memory to index the document, which needs {needed} bytes or more"),
        );
        self.left_out.add(h, key, needed);
    }

    fn fail(&mut self, h: u32, key: &[u8], why: String) {
        self.remove(h, key);
        self.last_failure = Some(Box::new((key[..key.len().min(NAMED_BYTES)].to_vec(), why)));
    }

    pub(crate) fn remove(&mut self, h: u32, key: &[u8]) {
        self.left_out.remove(h, key);
        let Ok(found) = self.numbers.find_entry(spread(h), |number| has_key(&self.documents, *number, key))
        else {
            return;
        };
        let (number, _) = found.remove();
        let document = self.documents[number as usize].take().expect("it has a number");
        self.expiring.remove(&(document.field_expires_ms, number));
        for (column, field) in self.columns.iter_mut().zip(&self.schema.fields) {
            if !matches!(column.get(number), Value::Missing) {
                column.set(
                    &field.kind,
                    number,
                    Column::prepare(Some((column, number)), Value::Missing, true),
                );
            }
        }
        self.column_bytes = self.columns.iter().map(Column::bytes).sum();
        self.length -= u64::from(document.length);
        self.key_bytes -= key.len();
        self.unused.push(number);
    }

    pub(crate) fn set_expiry(&mut self, h: u32, key: &[u8], at_ms: Option<i64>) {
        if let Some(document) =
            self.number_of(h, key).and_then(|number| self.documents[number as usize].as_mut())
        {
            document.expires_ms = at_ms.unwrap_or(NEVER);
        }
    }

    /// A document that has to be indexed again, as one of its fields has expired by `due_ms`.
    pub(crate) fn with_expired_field(&self, due_ms: i64) -> Option<&Document> {
        let (_, number) = self.expiring.first().filter(|(at_ms, _)| *at_ms <= due_ms)?;
        self.documents[*number as usize].as_ref()
    }

    fn number_of(&self, h: u32, key: &[u8]) -> Option<u32> {
        self.numbers.find(spread(h), |number| has_key(&self.documents, *number, key)).copied()
    }

    fn add(&mut self, h: u32, key: &[u8]) -> u32 {
        let number = self.unused.pop().unwrap_or_else(|| {
            self.columns.reserve_exact(self.schema.fields.len() - self.columns.len());
            self.columns.resize_with(self.schema.fields.len(), Column::default);
            self.columns
                .iter_mut()
                .zip(&self.schema.fields)
                .for_each(|(column, field)| column.push(&field.kind));
            push_tightly(&mut self.documents, None);
            self.documents.len() as u32 - 1
        });
        self.documents[number as usize] =
            Some(Document { key: key.into(), h, length: 0, expires_ms: NEVER, field_expires_ms: NEVER });
        let rehash =
            |number: &u32| self.documents[*number as usize].as_ref().map_or(0, |document| spread(document.h));
        self.numbers.insert_unique(spread(h), number, rehash);
        self.key_bytes += key.len();
        number
    }

    /// Offers its allocations from `at` on; returns whether it is done.
    pub(crate) fn defragment(&mut self, at: &mut Position, mover: &mut Mover) -> bool {
        let documents = |next: &mut u128| {
            while let Some(document) = self.documents.get_mut(*next as usize).filter(|_| !mover.is_spent()) {
                mover.spend(1);
                document.iter_mut().for_each(|document| mover.slice(&mut document.key));
                self.columns.iter_mut().for_each(|column| column.defragment_value(*next as u32, mover));
                *next += 1;
            }
            *next as usize >= self.documents.len()
        };
        at.part(0, documents)
            && self
                .columns
                .iter_mut()
                .zip(1..)
                .all(|(column, nth)| at.part(nth, |cursor| column.defragment_postings(cursor, mover)))
    }
}

fn has_key(documents: &[Option<Document>], number: u32, key: &[u8]) -> bool {
    documents[number as usize].as_ref().is_some_and(|document| *document.key == *key)
}

/// How far a search has come in one index. A document that matches all the time is found exactly once.
pub struct Cursor {
    serial: u64,
    /// The only documents that may match; `None` if all are tried.
    candidates: Option<Vec<u32>>,
    left: std::ops::Range<usize>,
    /// Whether it begins with the highest numbers, which are mostly those of the newest documents.
    pub is_reversed: bool,
}

impl Cursor {
    pub fn new(index: &Index, filter: &Filter, budget: &mut Budget) -> Cursor {
        let candidates = filter.candidates(index, budget);
        Cursor {
            serial: index.serial,
            left: 0..candidates.as_ref().map_or(index.documents.len(), Vec::len),
            candidates,
            is_reversed: false,
        }
    }

    /// Whether it was made for this `index`.
    pub fn fits(&self, index: &Index) -> bool {
        self.serial == index.serial
    }

    pub fn is_done(&self) -> bool {
        self.left.is_empty()
    }

    /// The number of a document that is tried soon, for prefetching.
    #[inline]
    pub fn ahead(&self, by: usize) -> Option<u32> {
        self.left.clone().nth(by).map(|at| self.number_at(at))
    }

    /// Tries the next document, and returns it if it matches and has not expired by `due_ms`.
    #[inline]
    pub fn try_next<'i>(
        &mut self,
        index: &'i Index,
        filter: &Filter,
        due_ms: i64,
        budget: &mut Budget,
    ) -> Option<(u32, &'i Document)> {
        let number = self.left.next().map(|at| self.number_at(at))?;
        budget.spend(if self.candidates.is_some() { 100 } else { 10 });
        let document =
            index.documents[number as usize].as_ref().filter(|document| document.expires_ms > due_ms)?;
        filter.matches(index, number, budget).then_some((number, document))
    }

    #[inline]
    fn number_at(&self, at: usize) -> u32 {
        let at = if self.is_reversed { self.left.end - 1 - at } else { at };
        self.candidates.as_ref().map_or(at as u32, |candidates| candidates[at])
    }
}

#[cfg(test)]
mod tests;
