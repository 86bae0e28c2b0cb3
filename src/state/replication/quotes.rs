//! Records of answers that *quote* long values instead of holding them.
//!
//! A request that reads a session and renews it needs a record (`completions.rs`), but the replicas have the session already.
//! So the effect has only the rest of the answer, and names the strings and fields that belong into it. Each copy looks them
//! up when it applies the entry, and keeps them with the record, so later changes do not affect that.

use crate::state::keyspace::partition::Dbs;
use crate::store::entry::ValueRef;
use crate::store::hasher::hash;
use crate::store::long::Long;
use crate::store::types::listpack::Element;
use crate::store::value::Object;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// A string, or a field of a hash.
#[derive(Serialize, Deserialize)]
pub(crate) struct Source {
    pub(crate) db: usize,
    pub(crate) key: Vec<u8>,
    pub(crate) field: Option<Vec<u8>>,
}

/// An answer as an effect has it. Logs hold this layout.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Quoting {
    #[serde(with = "serde_bytes")]
    rest: Vec<u8>,
    quotes: Vec<Quote>,
}

#[derive(Serialize, Deserialize)]
struct Quote {
    /// Its place in the rest of the answer.
    at: usize,
    len: usize,
    source: Source,
}

/// An answer as a record has it: its rest, and the values with their places in that.
pub(crate) struct Quoted {
    rest: Vec<u8>,
    values: Vec<(usize, Arc<Long>)>,
}

impl Source {
    /// Its bytes, and the string that has them if that can be shared.
    fn find<'d>(&self, dbs: &'d Dbs) -> Option<(&'d [u8], Option<&'d Arc<Long>>)> {
        match (dbs[self.db].find(hash(&self.key), &self.key)?.value(), &self.field) {
            (ValueRef::Shared(text), None) => Some((&text[..], Some(text))),
            (ValueRef::Object(Object::Hash(fields)), Some(field)) => match fields.get(field)? {
                Element::Str(text) => Some((text, None)),
                Element::Int(_) => None,
            },
            _ => None,
        }
    }
}

impl Quoting {
    /// Takes out of the `chunks` of an answer what it has of these `sources`, in their order; `None` if that is nothing.
    pub(crate) fn of(mut chunks: &[&[u8]], sources: Vec<Source>, dbs: &Dbs) -> Option<Quoting> {
        let mut this = Quoting::default();
        // What is left of the answer is `unread`, followed by `chunks`.
        let mut unread: &[u8] = &[];
        for source in sources {
            let Some((value, _)) = source.find(dbs) else { continue };
            let mut ahead = [unread].into_iter().chain(chunks.iter().copied()).enumerate();
            let Some((nth, at)) = ahead.find_map(|(nth, chunk)| Some((nth, position(chunk, value)?))) else {
                continue;
            };
            // All that comes before the value belongs to the rest.
            for next in &chunks[..nth] {
                this.rest.extend_from_slice(std::mem::replace(&mut unread, *next));
            }
            this.rest.extend_from_slice(&unread[..at]);
            this.quotes.push(Quote { at: this.rest.len(), len: value.len(), source });
            unread = &unread[at + value.len()..];
            chunks = &chunks[nth..];
        }
        if this.quotes.is_empty() {
            return None;
        }
        [unread].iter().chain(chunks).for_each(|chunk| this.rest.extend_from_slice(chunk));
        Some(this)
    }

    /// Looks up its values in a copy that can hold so many `databases`. `None` if that lacks one, as when a log is loaded
    /// after the key has expired.
    pub(crate) fn resolve(self, dbs: &Dbs, databases: usize) -> Option<Quoted> {
        let (mut values, mut done) = (Vec::with_capacity(self.quotes.len()), 0);
        for Quote { at, len, source } in self.quotes {
            if source.db >= databases || !(done..=self.rest.len()).contains(&at) {
                return None;
            }
            let (text, shared) = source.find(dbs).filter(|(text, _)| text.len() == len)?;
            let copy = || Arc::new(Long::from(crate::memory::aside(|| text.to_vec())));
            values.push((at, shared.map_or_else(copy, Arc::clone)));
            done = at;
        }
        Some(Quoted { rest: self.rest, values })
    }
}

/// Where a `chunk` of an answer has `value`: all of it, or as the first bulk string of that length.
fn position(chunk: &[u8], value: &[u8]) -> Option<usize> {
    if chunk.len() <= value.len() {
        return (std::ptr::eq(chunk, value) || chunk == value).then_some(0);
    }
    let head = format!("${}\r\n", value.len());
    let at = memchr::memmem::find(chunk, head.as_bytes())? + head.len();
    chunk[at..].starts_with(value).then_some(at)
}

impl Quoted {
    /// The length of the answer.
    pub(super) fn bytes(&self) -> usize {
        self.rest.len() + self.values.iter().map(|(_, value)| value.len()).sum::<usize>()
    }

    /// The answer.
    pub(super) fn join(&self) -> Vec<u8> {
        let (mut answer, mut done) = (Vec::with_capacity(self.bytes()), 0);
        for (at, value) in &self.values {
            answer.extend_from_slice(&self.rest[done..*at]);
            answer.extend_from_slice(value);
            done = *at;
        }
        answer.extend_from_slice(&self.rest[done..]);
        answer
    }
}
