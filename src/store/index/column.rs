//! The values that the documents of an index have in one field, and the postings that lead from a value to its documents.
//!
//! A posting is one integer: a *token* of 96 bits, then the document's number. The token of a number sorts as the number does.
//! That of a term has its first eight bytes and its hash, so the terms with a prefix lie together. A longer term has a second
//! posting for longer prefixes ([`of_long_prefix`]). Postings may thus name too many documents; the values decide.
//!
//! A huge value gets no postings, as adding and removing them could not pause. Every lookup names its document instead.
//! The same holds for a column with only a few short values, as a small index has in each partition: there it saves memory.

use super::schema::Kind;
use super::sketch::Sketch;
use super::terms::Terms;
use super::vector::Vectors;
use crate::defrag::Mover;
use crate::hasher::hash;
use shoal_base::ordered::CollectTree;
use smallvec::SmallVec;
use std::collections::BTreeSet;
use std::ops::{Range, RangeInclusive};

/// What a posting takes in a B-tree whose nodes are two thirds full, and the time to add or remove one.
pub(super) const POSTING_BYTES: usize = 28;
const POSTING_NS: usize = 300;
/// A column gets postings once it has more documents or bytes than this.
const FEW_DOCUMENTS: u32 = 8;
const FEW_BYTES: usize = 1 << 10;
/// How many bytes of a term its token has as they are.
const HEAD_BYTES: usize = 8;

/// What one document has in a field. A JSON path may select several values.
#[derive(PartialEq)]
pub enum Value {
    Missing,
    Numbers(SmallVec<f64, 1>),
    Terms(Terms),
    Vectors(Vectors),
}

impl Value {
    /// The part of its memory for which it would get postings.
    pub(super) fn posted_bytes(&self) -> usize {
        if let Value::Vectors(_) = self { 0 } else { self.heap_bytes() }
    }

    pub(super) fn heap_bytes(&self) -> usize {
        match self {
            Value::Numbers(numbers) if numbers.spilled() => size_of_val(&**numbers),
            Value::Missing | Value::Numbers(_) => 0,
            Value::Terms(terms) => terms.as_bytes().len().next_multiple_of(16),
            Value::Vectors(vectors) => vectors.bytes(),
        }
    }

    /// Its tokens, in order.
    fn tokens(&self) -> Tokens {
        let mut all: Tokens = match self {
            Value::Numbers(numbers) => {
                numbers.iter().map(|number| u128::from(ordered(*number)) << 64).collect()
            }
            Value::Terms(terms) => {
                let postings =
                    terms.iter().flat_map(|term| [of_term(term)].into_iter().chain(of_long_prefix(term)));
                postings.chain(terms.stems().map(of_stem)).map(|postings| *postings.start()).collect()
            }
            Value::Missing | Value::Vectors(_) => SmallVec::new(),
        };
        all.sort_unstable();
        all.dedup();
        all
    }
}

type Tokens = SmallVec<u128, 4>;

/// A new value for a document, whose memory is known before the column takes it.
pub(super) struct Replacement {
    value: Value,
    is_posted: bool,
    before: Tokens,
    after: Tokens,
    /// The bytes that the column gains, and those that it loses.
    pub(super) taken: usize,
    pub(super) freed: usize,
}

#[derive(Default)]
pub(super) struct Column {
    /// By the number of the document.
    values: Vec<Value>,
    /// Likewise, in a field of vectors.
    sketches: Vec<Option<Sketch>>,
    lookup: Option<Box<Lookup>>,
    heap_bytes: usize,
}

struct Lookup {
    postings: BTreeSet<u128>,
    /// The documents whose values have none.
    unposted: BTreeSet<u32>,
}

impl Column {
    #[inline]
    pub(super) fn get(&self, number: u32) -> &Value {
        &self.values[number as usize]
    }

    #[inline]
    pub(super) fn sketch(&self, number: u32) -> Option<&Sketch> {
        self.sketches[number as usize].as_ref()
    }

    /// The bytes that a document takes in a field of this `kind` even if it has no value.
    pub(super) fn slot_bytes(kind: &Kind) -> usize {
        size_of::<Value>() + if let Kind::Vector(..) = kind { size_of::<Sketch>() } else { 0 }
    }

    /// Makes room for one more document.
    pub(super) fn push(&mut self, kind: &Kind) {
        push_tightly(&mut self.values, Value::Missing);
        if let Kind::Vector(..) = kind {
            push_tightly(&mut self.sketches, None);
        }
    }

    /// The bytes of a document's value, if that has postings.
    pub(super) fn posted_bytes(&self, number: u32) -> usize {
        if self.is_huge(number) { 0 } else { self.get(number).posted_bytes() }
    }

    fn is_huge(&self, number: u32) -> bool {
        self.lookup.as_ref().is_some_and(|lookup| lookup.unposted.contains(&number))
    }

    /// The most bytes that it takes to post its present values, if a new `value` of the document `number` makes it do so.
    pub(super) fn deferred_bytes(&self, number: u32, value: &Value) -> Option<usize> {
        let stays_small = number < FEW_DOCUMENTS && self.heap_bytes + value.heap_bytes() <= FEW_BYTES;
        if self.lookup.is_some() || stays_small || matches!(value, Value::Vectors(_)) {
            return None;
        }
        Some((FEW_DOCUMENTS as usize + self.heap_bytes.min(FEW_BYTES) / 2) * POSTING_BYTES)
    }

    /// The postings that a small column does without.
    fn deferred(&self) -> impl Iterator<Item = u128> {
        let values = self.values.iter().zip(0..FEW_DOCUMENTS);
        values.flat_map(|(value, number)| {
            value.tokens().into_iter().map(move |token| token | u128::from(number))
        })
    }

    /// Prepares a new `value` for a document, which may have an `old` one in a column.
    pub(super) fn prepare(old: Option<(&Column, u32)>, value: Value, is_posted: bool) -> Replacement {
        let was_posted = old.is_some_and(|(column, number)| !column.is_huge(number));
        let old = old.map_or(&Value::Missing, |(column, number)| column.get(number));
        let measure = |value: &Value, is_posted| {
            let tokens = if is_posted { value.tokens() } else { Tokens::new() };
            let sketch = if let Value::Vectors(vectors) = value { vectors.bytes() / 4 } else { 0 };
            (value.heap_bytes() + sketch + tokens.len() * POSTING_BYTES, tokens)
        };
        let ((freed, before), (taken, after)) = (measure(old, was_posted), measure(&value, is_posted));
        Replacement { value, is_posted, before, after, taken, freed }
    }

    /// Replaces the value of a document in a field of this `kind`; returns the cost of removing the old one, in ns.
    pub(super) fn set(&mut self, kind: &Kind, number: u32, replacement: Replacement) -> usize {
        let Replacement { value, is_posted, before, after, .. } = replacement;
        if self.deferred_bytes(number, &value).is_some() {
            self.lookup = Some(Box::new(Lookup {
                postings: self.deferred().collect_tree(),
                unposted: BTreeSet::new(),
            }));
        }
        if let Some(lookup) = &mut self.lookup {
            for token in difference(&before, &after) {
                lookup.postings.remove(&(token | u128::from(number)));
            }
            lookup.postings.extend(difference(&after, &before).map(|token| token | u128::from(number)));
            if is_posted {
                lookup.unposted.remove(&number);
            } else {
                lookup.unposted.insert(number);
            }
        }
        let old = &mut self.values[number as usize];
        self.heap_bytes = self.heap_bytes + value.heap_bytes() - old.heap_bytes();
        if let Kind::Vector(space, _) = kind {
            let sketch =
                if let Value::Vectors(vectors) = &value { Sketch::of(*space, vectors) } else { None };
            self.heap_bytes += sketch.as_ref().map_or(0, Sketch::bytes);
            self.heap_bytes -=
                std::mem::replace(&mut self.sketches[number as usize], sketch).map_or(0, |old| old.bytes());
        }
        *old = value;
        (1 + before.len()) * POSTING_NS
    }

    /// The documents of these `postings`. One may come several times.
    pub(super) fn posted(&self, postings: &RangeInclusive<u128>) -> impl Iterator<Item = u32> {
        let from_first = self.lookup.iter().flat_map(|lookup| lookup.postings.range(postings.start()..));
        from_first.take_while(|posting| *posting <= postings.end()).map(|posting| *posting as u32)
    }

    /// The documents among these `numbers` that have a value without postings.
    pub(super) fn unposted(&self, numbers: Range<u32>) -> impl Iterator<Item = u32> {
        let few = if self.lookup.is_some() { 0 } else { FEW_DOCUMENTS.min(self.values.len() as u32) };
        (numbers.start..numbers.end.min(few))
            .filter(|number| !matches!(self.get(*number), Value::Missing))
            .chain(self.lookup.iter().flat_map(move |lookup| lookup.unposted.range(numbers.clone()).copied()))
    }

    pub(super) fn postings(&self) -> usize {
        self.lookup.as_ref().map_or_else(|| self.deferred().count(), |lookup| lookup.postings.len())
    }

    pub(super) fn bytes(&self) -> usize {
        size_of::<Column>()
            + self.values.capacity() * size_of::<Value>()
            + self.sketches.capacity() * size_of::<Sketch>()
            + self.heap_bytes
            + self
                .lookup
                .as_ref()
                .map_or(0, |lookup| size_of::<Lookup>() + lookup.postings.len() * POSTING_BYTES)
    }

    pub(super) fn defragment_value(&mut self, number: u32, mover: &mut Mover) {
        self.sketches
            .get_mut(number as usize)
            .into_iter()
            .flatten()
            .for_each(|sketch| sketch.defragment(mover));
        match &mut self.values[number as usize] {
            Value::Terms(terms) => terms.defragment(mover),
            Value::Vectors(vectors) => vectors.defragment(mover),
            Value::Missing | Value::Numbers(_) => {}
        }
    }

    pub(super) fn defragment_postings(&mut self, cursor: &mut u128, mover: &mut Mover) -> bool {
        self.lookup.as_mut().is_none_or(|lookup| mover.set(&mut lookup.postings, cursor))
    }
}

/// Adds an `item`. The `list` doubles as usual, but from one item instead of four.
pub(super) fn push_tightly<T>(list: &mut Vec<T>, item: T) {
    if list.len() == list.capacity() {
        list.reserve_exact(list.len().max(1));
    }
    list.push(item);
}

/// The `tokens` that are not among the `others`. Both are in order.
fn difference(tokens: &[u128], others: &[u128]) -> impl Iterator<Item = u128> {
    let mut others = others.iter().copied().peekable();
    tokens.iter().copied().filter(move |token| {
        while others.next_if(|other| other < token).is_some() {}
        others.peek() != Some(token)
    })
}

/// An integer that sorts as `number` does.
pub fn ordered(number: f64) -> u64 {
    // The addition makes -0 a 0.
    let bits = (number + 0.0).to_bits();
    if bits >> 63 == 0 { bits | 1 << 63 } else { !bits }
}

/// The inverse of [`ordered`].
pub fn unordered(integer: u64) -> f64 {
    f64::from_bits(if integer >> 63 == 1 { integer & !(1 << 63) } else { !integer })
}

/// The postings of the numbers whose [`ordered`] forms are in `range`.
pub(super) fn of_numbers(range: &RangeInclusive<u64>) -> RangeInclusive<u128> {
    u128::from(*range.start()) << 64..=u128::from(*range.end()) << 64 | u128::from(u64::MAX)
}

/// The postings of a term.
pub(super) fn of_term(term: &[u8]) -> RangeInclusive<u128> {
    let token = of_prefix(term).start() | u128::from(hash(term)) << 32;
    token..=token | u128::from(u32::MAX)
}

/// The postings of the words that have this `stem` and differ from it. Their first byte is one that UTF-8 never has.
pub(super) fn of_stem(stem: &[u8]) -> RangeInclusive<u128> {
    let token = 0xfe << 120 | u128::from(xxhash_rust::xxh3::xxh3_64(stem)) << 32;
    token..=token | u128::from(u32::MAX)
}

/// The postings of the terms that begin with `prefix`.
pub(super) fn of_prefix(prefix: &[u8]) -> RangeInclusive<u128> {
    let (mut bytes, len) = ([0; 16], prefix.len().min(HEAD_BYTES));
    bytes[..len].copy_from_slice(&prefix[..len]);
    let first = u128::from_be_bytes(bytes);
    first..=first | u128::MAX >> (8 * len)
}

/// Other postings of the terms that begin with `prefix`, if it is long. They tell `customer_17` from `customer_42`: after a byte
/// that UTF-8 never has, the token has three bits for each byte beyond the head, of a hash of the term up to there.
pub(super) fn of_long_prefix(prefix: &[u8]) -> Option<RangeInclusive<u128>> {
    const BITS: u32 = 3;
    let (head, rest) = prefix.split_first_chunk::<HEAD_BYTES>().filter(|(_, rest)| !rest.is_empty())?;
    let (mut state, mut token, mut free_bits) = (u64::from_le_bytes(*head), 0xff, u128::BITS - u8::BITS);
    for byte in rest.iter().take(((free_bits - u32::BITS) / BITS) as usize) {
        state = (state.rotate_left(23) ^ u64::from(*byte)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        token = token << BITS | u128::from(state >> (u64::BITS - BITS));
        free_bits -= BITS;
    }
    Some(token << free_bits..=token << free_bits | ((1 << free_bits) - 1))
}
