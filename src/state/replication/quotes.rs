//! Completion records that *quote* long values: they name the key or field instead of containing its value.
//!
//! A request that reads a session and renews its TTL needs a record of its answer (`completions.rs`), but the replicas
//! have the session already. So the effect contains the answer without the long values, and names the strings and hash
//! fields to insert. Each copy looks them up when it applies the entry, and keeps them with the record, so later
//! changes to the keys do not alter the answer.

use crate::state::keyspace::partition::Dbs;
use crate::store::entry::ValueRef;
use crate::store::hasher::hash;
use crate::store::long::Long;
use crate::store::types::listpack::Element;
use crate::store::value::Object;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// Where a quoted value is stored: in a string key, or in a field of a hash.
#[derive(Serialize, Deserialize)]
pub(crate) struct Source {
    pub(crate) db: usize,
    pub(crate) key: Vec<u8>,
    pub(crate) field: Option<Vec<u8>>,
}

/// An answer with references in place of its long values, as sent in an effect. Logs store this layout.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Quoting {
    /// The answer without the quoted values.
    #[serde(with = "serde_bytes")]
    rest: Vec<u8>,
    quotes: Vec<Quote>,
}

#[derive(Serialize, Deserialize)]
struct Quote {
    /// The offset in [`Quoting::rest`] at which the value is inserted.
    at: usize,
    len: usize,
    source: Source,
}

/// An answer whose quotes have been looked up, as kept in a completion record.
pub(crate) struct Quoted {
    /// The answer without the quoted values.
    rest: Vec<u8>,
    /// The values, each with the offset in `rest` at which it is inserted.
    values: Vec<(usize, Arc<Long>)>,
}

impl Source {
    /// Looks up the value. Returns its bytes, and for a string key also the allocation that can be shared.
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
    /// Replaces the values of `sources` in the `chunks` of an answer with quotes. They are searched for in order.
    /// `None` if the answer contains none of them.
    pub(crate) fn of(mut chunks: &[&[u8]], sources: Vec<Source>, dbs: &Dbs) -> Option<Quoting> {
        let mut quoting = Quoting::default();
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
                quoting.rest.extend_from_slice(std::mem::replace(&mut unread, *next));
            }
            quoting.rest.extend_from_slice(&unread[..at]);
            quoting.quotes.push(Quote { at: quoting.rest.len(), len: value.len(), source });
            unread = &unread[at + value.len()..];
            chunks = &chunks[nth..];
        }
        if quoting.quotes.is_empty() {
            return None;
        }
        quoting.rest.extend_from_slice(unread);
        for chunk in chunks {
            quoting.rest.extend_from_slice(chunk);
        }
        Some(quoting)
    }

    /// Looks up the quoted values in `dbs`, on a node that can hold this many `databases`. `None` if a value is
    /// missing, as when a log is loaded after the key has expired.
    pub(crate) fn resolve(self, dbs: &Dbs, databases: usize) -> Option<Quoted> {
        let mut values = Vec::with_capacity(self.quotes.len());
        let mut previous_at = 0;
        for Quote { at, len, source } in self.quotes {
            if source.db >= databases || !(previous_at..=self.rest.len()).contains(&at) {
                return None;
            }
            let (text, shared) = source.find(dbs).filter(|(text, _)| text.len() == len)?;
            let copy = || Arc::new(Long::from(crate::memory::aside(|| text.to_vec())));
            values.push((at, shared.map_or_else(copy, Arc::clone)));
            previous_at = at;
        }
        Some(Quoted { rest: self.rest, values })
    }
}

/// The offset of `value` in a `chunk` of an answer. It must be the whole chunk, or the first bulk string of its length.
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

    /// Puts the complete answer together.
    pub(super) fn join(&self) -> Vec<u8> {
        let mut answer = Vec::with_capacity(self.bytes());
        let mut done = 0;
        for (at, value) in &self.values {
            answer.extend_from_slice(&self.rest[done..*at]);
            answer.extend_from_slice(value);
            done = *at;
        }
        answer.extend_from_slice(&self.rest[done..]);
        answer
    }
}
