//! The checksum of an entry, by which two copies are compared.
//!
//! It covers what replication keeps equal: the value, the expiry, the flags, the version, the tags and the lock. It does not depend
//! on the value's encoding, on the hash seed of the process, or on who has read the entry. Unlike `digest.rs`, it need not match
//! Redis, and takes a large value in steps. If the entry changes between two steps, the result is meaningless.
//!
//! Nodes of different releases compare these numbers. If their definition changes, equal values are sent again.

use super::db::is_stale;
use super::entry::{Entry, Mark, ValueRef};
use super::types::json::{Json, TextWriter};
use super::types::listpack::Element;
use super::types::stream::{Stream, StreamId};
use super::value::Object;
use xxhash_rust::xxh3::{Xxh3, xxh3_64_with_seed};

/// One step takes this many bytes of a text, or this many elements.
const STEP_BYTES: usize = 64 << 10;
const STEP_ELEMENTS: usize = 512;

/// A checksum that is being computed. It is a sum over the value's parts, each hashed with its name or position.
pub struct Checksum {
    seed: u64,
    sum: u64,
    /// The offset, index, scan cursor or stream id at which the next step begins.
    cursor: u128,
    /// In a stream: the index of the group that the cursor is in; `None` while it is in the entries.
    group: Option<usize>,
    document: Option<Box<(TextWriter, Xxh3)>>,
    /// About how many bytes the parts so far would take on a link.
    pub bytes: usize,
}

impl Checksum {
    pub fn new(seed: u64) -> Checksum {
        Checksum { seed, sum: 0, cursor: 0, group: None, document: None, bytes: 0 }
    }

    /// Takes one step; returns the checksum if that was the last. `is_remains` says that `entry` is a tombstone or a stale value.
    pub fn step(&mut self, entry: &Entry, is_remains: bool) -> Option<u64> {
        // The value of a tombstone and the version of a stale value are the primary's own notes.
        let is_tombstone = is_remains && !is_stale(entry);
        if !is_tombstone && !entry.is_placeholder() && !self.add_value(entry.value()) {
            return None;
        }
        let extras = entry.extras();
        let mut attachment = Vec::new();
        if entry.is_attached() {
            entry.attachment().append_to(&mut attachment);
        }
        let marks = [entry.is_marked(Mark::Stale), entry.is_marked(Mark::Won), entry.has_default_lifetime()];
        let numbers = [
            extras.expires_at.map_or(0, |at_ms| at_ms.max(0) as u64 + 1),
            extras.client_flags.into(),
            if is_remains { 0 } else { extras.cas },
            marks.into_iter().fold(0, |bits, is_set| 2 * bits + u64::from(is_set)),
        ];
        self.add(numbers, &[entry.type_name().as_bytes(), &attachment]);
        Some(self.sum)
    }

    fn add<const N: usize>(&mut self, numbers: [u64; N], texts: &[&[u8]]) {
        let mut hash = xxh3_64_with_seed(numbers.map(u64::to_le_bytes).as_flattened(), self.seed);
        for text in texts {
            hash = xxh3_64_with_seed(text, hash);
            self.bytes += text.len() + 1;
        }
        self.sum = self.sum.wrapping_add(hash);
    }

    fn add_element(&mut self, number: u64, element: Element<'_>) {
        self.add([number], &[element.as_bytes(&mut itoa::Buffer::new())]);
    }

    /// Adds the next parts of `value`; returns whether they were the last.
    fn add_value(&mut self, value: ValueRef<'_>) -> bool {
        match value {
            ValueRef::Inline(text) => self.add_text(text),
            ValueRef::Shared(text) => self.add_text(text),
            ValueRef::Compressed(text) => {
                // In one go, as each step would decompress all of it.
                let plain = text.plain();
                while !self.add_text(&plain) {}
                true
            }
            ValueRef::Int(number) => self.add_text(itoa::Buffer::new().format(number).as_bytes()),
            ValueRef::Object(object) => self.add_object(object),
        }
    }

    /// The next `step` of `len` positions.
    fn advance(&mut self, step: usize, len: usize) -> std::ops::Range<usize> {
        let start = len.min(self.cursor as usize);
        let end = len.min(start + step);
        self.cursor = end as u128;
        start..end
    }

    fn add_text(&mut self, text: &[u8]) -> bool {
        let range = self.advance(STEP_BYTES, text.len());
        self.add([range.start as u64], &[&text[range.clone()]]);
        range.end == text.len()
    }

    fn add_object(&mut self, object: &Object) -> bool {
        let cursor = self.cursor as u64;
        let next = match object {
            Object::Set(set) => set.scan(cursor, STEP_ELEMENTS, |member| self.add_element(0, member)),
            // Adding 0 turns -0 into 0, which only some encodings tell apart.
            Object::ZSet(zset) => zset.scan(cursor, STEP_ELEMENTS, |member, score| {
                self.add_element((score + 0.0).to_bits(), member)
            }),
            Object::Hash(hash) => hash.scan(cursor, STEP_ELEMENTS, |name, value| {
                let mut digits = itoa::Buffer::new();
                let name = name.as_bytes(&mut digits);
                let expiry_ms = hash.next_expiry().and_then(|_| hash.stored_expiry(name)?);
                // A scan skips fields that are due, but the length counts them.
                self.add(
                    [expiry_ms.unwrap_or(0), hash.len() as u64],
                    &[name, value.as_bytes(&mut itoa::Buffer::new())],
                );
            }),
            Object::List(list) => {
                // Each step passes the nodes before its first element, so a long list takes longer steps.
                let range = self.advance(STEP_ELEMENTS.max(list.node_count() / 8), list.len());
                let mut index = range.start as u64;
                if !range.is_empty() {
                    list.visit(range.clone(), |element| {
                        self.add_element(index, element);
                        index += 1;
                    });
                }
                return range.end == list.len();
            }
            // The first part is the filter's header.
            Object::Bloom(filter) => filter.scan(cursor, STEP_BYTES).map_or(0, |(next, bits)| {
                self.add([cursor], &[&bits]);
                next
            }),
            Object::Json(document) => return self.add_document(document),
            Object::Stream(stream) => return self.add_stream(stream),
        };
        self.cursor = next.into();
        next == 0
    }

    fn add_document(&mut self, document: &Json) -> bool {
        let begin = || Box::new((TextWriter::new(document.clone()), Xxh3::with_seed(self.seed)));
        let (writer, hash) = &mut **self.document.get_or_insert_with(begin);
        let mut text = Vec::new();
        let is_last = writer.write(&mut text, STEP_BYTES);
        hash.update(&text);
        self.bytes += text.len();
        self.sum = hash.digest();
        is_last
    }

    /// Takes the entries, and then one group after the other. The times at which consumers were seen are not replicated.
    fn add_stream(&mut self, stream: &Stream) -> bool {
        let start = StreamId { ms: (self.cursor >> 64) as u64, seq: self.cursor as u64 };
        let next = match self.group.map(|nth| stream.groups().iter().nth(nth)) {
            None => {
                let mut entries = stream.range(start, StreamId::MAX);
                for entry in entries.by_ref().take(STEP_ELEMENTS) {
                    for (nth, element) in (0..).zip(entry.pairs.flat_map(<[_; 2]>::from)) {
                        self.add(
                            [entry.id.ms, entry.id.seq, nth],
                            &[element.as_bytes(&mut itoa::Buffer::new())],
                        );
                    }
                }
                entries.next().map(|entry| entry.id)
            }
            Some(Some((name, group))) => {
                if start == StreamId::MIN {
                    self.add([group.entries_read.unwrap_or(u64::MAX)], &[name, &group.last_id.name()]);
                    group.consumers().keys().for_each(|consumer| self.add([], &[name, consumer]));
                }
                let mut all = group.pending().range(start..);
                for (id, pending) in all.by_ref().take(STEP_ELEMENTS) {
                    let consumer = pending.consumer.as_deref().unwrap_or_default();
                    self.add(
                        [id.ms, id.seq, pending.shown_ms() as u64, pending.deliveries],
                        &[name, consumer],
                    );
                }
                all.next().map(|(id, _)| *id)
            }
            Some(None) => {
                self.add([stream.entries_added], &[&stream.last_id.name(), &stream.max_deleted_id.name()]);
                if let Some(producers) = &stream.producers {
                    self.add([producers.duration_s, producers.most, producers.added], &[]);
                }
                return true;
            }
        };
        self.cursor = next.map_or(0, |id| u128::from(id.ms) << 64 | u128::from(id.seq));
        if next.is_none() {
            self.group = Some(self.group.map_or(0, |nth| nth + 1));
        }
        false
    }
}
