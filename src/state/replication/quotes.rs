//! Completion records that *quote* long values: they name the key or field instead of containing its value.
//!
//! A request that reads a session and renews its TTL needs a record of its answer (`completions.rs`), but the replicas
//! have the session already. So the effect contains the answer without the long values, and names the strings and hash
//! fields to insert. Each copy looks them up when it applies the entry, and keeps them with the record, so later
//! changes to the keys do not alter the answer.

use crate::state::keyspace::partition::Dbs;
use crate::store::compression::Frame;
use crate::store::entry::{Entry, ValueRef};
use crate::store::hasher::hash;
use crate::store::long::Long;
use crate::store::types::listpack::Element;
use crate::store::value::Object;
use serde::{Deserialize, Serialize};
use std::borrow::Cow;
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
    values: Vec<(usize, Kept)>,
}

/// A quoted value. That of a string key shares its memory with the key.
enum Kept {
    Plain(Arc<Long>),
    Compressed(Arc<Frame>),
}

impl Kept {
    fn len(&self) -> usize {
        match self {
            Kept::Plain(text) => text.len(),
            Kept::Compressed(frame) => frame.view().plain_len(),
        }
    }
}

impl Source {
    fn entry<'d>(&self, dbs: &'d Dbs) -> Option<&'d Entry> {
        dbs[self.db].find(hash(&self.key), &self.key)
    }

    /// The bytes of the value.
    fn find<'d>(&self, dbs: &'d Dbs) -> Option<Cow<'d, [u8]>> {
        match (self.entry(dbs)?.value(), &self.field) {
            (ValueRef::Shared(text), None) => Some(text[..].into()),
            (ValueRef::Compressed(text), None) => Some(text.plain().into()),
            (ValueRef::Object(Object::Hash(fields)), Some(field)) => match fields.get(field)? {
                Element::Str(text) => Some(text.into()),
                Element::Int(_) => None,
            },
            _ => None,
        }
    }

    /// The value, if it has `len` bytes.
    fn keep(&self, len: usize, dbs: &Dbs) -> Option<Kept> {
        let entry = self.entry(dbs)?;
        let kept = match (entry.value(), &self.field) {
            (ValueRef::Shared(text), None) => Kept::Plain(Arc::clone(text)),
            (ValueRef::Compressed(_), None) => Kept::Compressed(entry.frame()),
            _ => {
                let text = self.find(dbs).filter(|text| text.len() == len)?;
                Kept::Plain(Arc::new(Long::from(crate::memory::aside(|| text.into_owned()))))
            }
        };
        (kept.len() == len).then_some(kept)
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
            let Some(value) = source.find(dbs) else { continue };
            let mut ahead = [unread].into_iter().chain(chunks.iter().copied()).enumerate();
            let Some((nth, at)) = ahead.find_map(|(nth, chunk)| Some((nth, position(chunk, &value)?))) else {
                continue;
            };
            // Everything before the value is copied unchanged.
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
            values.push((at, source.keep(len, dbs)?));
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
            match value {
                Kept::Plain(text) => answer.extend_from_slice(text),
                Kept::Compressed(frame) => answer.extend(frame.view().plain()),
            }
            done = *at;
        }
        answer.extend_from_slice(&self.rest[done..]);
        answer
    }
}
