//! The values of one document on their way into an index. They are made in slices, and their memory is counted before it is taken.
//!
//! If the document changes meanwhile, its fields are read again, but the work on strings that are still the same is kept.

use super::Value;
use super::document::{Content, Input};
use super::room::Room;
use super::schema::Schema;
use super::terms::{Splitter, Strings};
use crate::budget::Budget;

/// So many bytes are not held against a quota until the document is complete: it may free as much as it takes.
const SCRATCH_BYTES: usize = 64 << 10;
/// The time that it takes to post a byte of a value, and how many bytes are compared with earlier ones in a ns.
const POSTED_BYTE_NS: usize = 40;
const DIGESTED_BYTES_PER_NS: usize = 8;

/// Why a document is not in its index yet.
#[derive(Debug, PartialEq)]
pub(crate) enum Unfinished {
    /// The budget is spent.
    Paused,
    /// It needs at least so many bytes, which is more than there is.
    Needs(usize),
    /// It does not fit the schema, for this reason.
    Misfit(String),
}

pub(crate) struct Draft {
    /// The Unix time in ms for which the document is read.
    pub(crate) due_ms: i64,
    /// The room that there was at its beginning.
    pub(super) room: Room,
    /// How many bytes of its values may get postings.
    pub(super) posted_bytes: usize,
    /// By field; `None` for a value that the index has already.
    pub(super) values: Vec<Option<Value>>,
    /// How many of these are of the document as it is now, their memory, and that of the values which they replace.
    done: usize,
    pub(super) held_bytes: usize,
    replaced_bytes: usize,
    unsplit: Option<Unsplit>,
}

/// A field whose strings are being split.
struct Unsplit {
    field: usize,
    splitter: Splitter,
    /// The strings, if they had to be copied out of the document.
    copied: Option<Strings<'static>>,
    is_current: bool,
}

impl Draft {
    /// For a key that so many `indexes` cover. Postings are added and removed without a pause, so these share an allowance.
    pub(crate) fn new(due_ms: i64, room: Room, indexes: usize) -> Draft {
        Draft {
            due_ms,
            room,
            posted_bytes: ((1 << 20) / indexes).max(1 << 10),
            values: Vec::new(),
            done: 0,
            held_bytes: 0,
            replaced_bytes: 0,
            unsplit: None,
        }
    }

    /// Notes that the document has changed.
    pub(crate) fn restart(&mut self) {
        (self.done, self.held_bytes, self.replaced_bytes) = (0, 0, 0);
        if let Some(unsplit) = &mut self.unsplit {
            (unsplit.copied, unsplit.is_current) = (None, false);
        }
    }

    /// Goes on until it has a value for each field of `schema`. `old` gives those in the index.
    pub(super) fn read<'v>(
        &mut self,
        content: Content,
        schema: &Schema,
        old: impl Fn(usize) -> &'v Value,
        budget: &mut Budget,
    ) -> Result<(), Unfinished> {
        self.values.resize_with(schema.fields.len(), || None);
        while self.done < self.values.len() {
            let old = old(self.done);
            let value = self.read_next(content, schema, old, budget)?;
            if let Some(value) = &value {
                self.held_bytes += value.heap_bytes();
                self.replaced_bytes += old.heap_bytes();
                if self.held_bytes <= self.posted_bytes {
                    budget.spend(value.posted_bytes() * POSTED_BYTE_NS);
                }
            }
            self.values[self.done] = value;
            self.done += 1;
            if budget.is_spent() && self.done < self.values.len() {
                return Err(Unfinished::Paused);
            }
        }
        Ok(())
    }

    fn read_next(
        &mut self,
        content: Content,
        schema: &Schema,
        old: &Value,
        budget: &mut Budget,
    ) -> Result<Option<Value>, Unfinished> {
        let (number, room, held) = (self.done, self.room, self.held_bytes);
        let free = room.free + SCRATCH_BYTES + self.replaced_bytes + old.heap_bytes();
        // What is asked for is added up, as a part of it is still held when the next is needed.
        let mut asked = 0;
        let mut take = |bytes: usize| {
            asked += bytes;
            let fits = held + bytes <= free && room.can_allocate(bytes);
            if fits { Ok(()) } else { Err(Unfinished::Needs(held + asked)) }
        };
        let (field, earlier) = (&schema.fields[number], self.values[number].take());
        let mut unsplit = self.unsplit.take_if(|unsplit| unsplit.field == number);
        let strings = match unsplit.as_mut().and_then(|unsplit| unsplit.copied.take()) {
            Some(strings) => strings,
            None => match content.input(schema, field, budget, &mut take)? {
                Input::Value(value) => return Ok(Some(value).filter(|value| value != old)),
                Input::Strings(strings) => strings,
            },
        };
        let mut splitter = match unsplit {
            Some(Unsplit { splitter, is_current: true, .. }) => splitter,
            outdated => {
                budget.spend(strings.bytes() / DIGESTED_BYTES_PER_NS);
                let digest = strings.digest();
                let is_same = |value: &Value| matches!(value, Value::Terms(terms) if terms.source == digest);
                if is_same(old) {
                    return Ok(None);
                } else if let Some(earlier) = earlier.filter(is_same) {
                    return Ok(Some(earlier));
                }
                match outdated.filter(|unsplit| unsplit.splitter.source == digest) {
                    Some(unsplit) => unsplit.splitter,
                    None => {
                        let bytes = strings.most_term_bytes();
                        take(bytes)?;
                        Splitter::new(digest, bytes)
                    }
                }
            }
        };
        let is_done = splitter.go_on(&strings, schema, field, budget);
        if let bytes @ 1.. = splitter.further_bytes(is_done)
            && take(bytes).is_err()
        {
            // What earlier slices have taken counts too, or the document would seem to fit and be tried without end.
            let copied = strings.if_copied().map_or(0, |strings| strings.bytes());
            return Err(Unfinished::Needs(held + copied + splitter.bytes() + bytes));
        }
        if is_done {
            return Ok(Some(Value::Terms(splitter.finish())));
        }
        self.unsplit =
            Some(Unsplit { field: number, splitter, copied: strings.if_copied(), is_current: true });
        Err(Unfinished::Paused)
    }
}
