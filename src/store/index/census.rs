//! Counts what scores need to know of a whole index: its documents, their length, and how many have each term of a query.
//!
//! Partitions and nodes count apart, and their [`Statistics`] add up to the same figures however the documents are divided.

use super::filter::{Filter, LOOKUP_NS, POSTING_NS};
use super::schema::Schema;
use super::score::{MAX_DOCUMENT_NS, Scope, completions};
use super::terms::Pattern;
use super::{Cursor, Index};
use crate::budget::Budget;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// So many terms of a query are counted, and so many of the words that its prefixes stand for.
const MAX_TERMS: usize = 4096;
/// For so many documents the postings of a term are counted without a pause.
const WINDOW: u32 = 4096;

#[derive(Default, PartialEq, Debug, Serialize, Deserialize)]
pub struct Statistics {
    /// Whether the counting has run out of time.
    pub is_partial: bool,
    documents: u64,
    /// The sum of their lengths.
    length: u64,
    /// How many documents have a term or pattern, by its [id](Scope::id).
    terms: BTreeMap<u64, u64>,
    /// The same for the words that prefixes stand for. Each node keeps the lowest ids, so the lowest of all have complete counts.
    completions: BTreeMap<u64, u64>,
}

impl Statistics {
    pub fn add(&mut self, other: Statistics) {
        self.documents += other.documents;
        self.length += other.length;
        other.terms.into_iter().for_each(|(id, count)| self.add_term(id, count));
        other.completions.into_iter().for_each(|(id, count)| self.add_completion(id, count));
    }

    fn add_term(&mut self, id: u64, count: u64) {
        if count > 0 {
            *self.terms.entry(id).or_default() += count;
        }
    }

    fn add_completion(&mut self, id: u64, count: u64) {
        *self.completions.entry(id).or_default() += count;
        if self.completions.len() > MAX_TERMS {
            self.completions.pop_last();
        }
    }

    /// About its memory.
    pub fn bytes(&self) -> usize {
        32 * (self.terms.len() + self.completions.len())
    }

    /// A document's `length` over the mean one.
    pub(super) fn relative_length(&self, length: u32) -> f64 {
        if self.length == 0 { 1.0 } else { f64::from(length) * self.documents as f64 / self.length as f64 }
    }

    /// The inverse document frequency of a term.
    pub(super) fn rarity(&self, id: u64) -> f64 {
        self.rarity_of_count(self.terms.get(&id))
    }

    /// The same for a `word` that a pattern has found. One that was not counted is taken to be as common as the whole pattern.
    pub(super) fn rarity_of_completion(&self, pattern_id: u64, word: &[u8]) -> f64 {
        self.rarity_of_count(
            self.completions.get(&xxh3_64_with_seed(word, pattern_id)).or(self.terms.get(&pattern_id)),
        )
    }

    fn rarity_of_count(&self, count: Option<&u64>) -> f64 {
        // A term that was not counted, or has been written since, is taken to be in half of the documents.
        let Some(&count) = count else { return std::f64::consts::LN_2 };
        ((self.documents.saturating_sub(count) as f64 + 0.5) / (count as f64 + 0.5)).ln_1p()
    }
}

/// The counting for one query, in one partition after the other.
pub struct Census {
    /// By id. Each is a [`Filter::Terms`] with a single term or pattern.
    wanted: BTreeMap<u64, Filter>,
    statistics: Statistics,
    /// The lowest id that is not yet done in this partition.
    next_id: u64,
    /// How far that has come: the next document for a term, and the cursor for a pattern.
    next_number: u32,
    cursor: Option<Cursor>,
}

impl Census {
    pub fn new(schema: &Schema, filter: &Filter) -> Census {
        let mut census = Census {
            wanted: BTreeMap::new(),
            statistics: Statistics::default(),
            next_id: 0,
            next_number: 0,
            cursor: None,
        };
        census.want(schema, &schema.texts().collect(), filter);
        census
    }

    fn want(&mut self, schema: &Schema, texts: &Arc<[usize]>, filter: &Filter) {
        let mut add = |scope, id, pattern| {
            if self.wanted.len() == MAX_TERMS {
                return;
            }
            let fields = if let Scope::Tags(field) = scope { [field].into() } else { Arc::clone(texts) };
            self.wanted.insert(id, Filter::Terms(fields, pattern));
        };
        match filter {
            Filter::And(all) | Filter::Or(all) => all.iter().for_each(|part| self.want(schema, texts, part)),
            Filter::Optional(part) | Filter::Weighted(part, _) => self.want(schema, texts, part),
            Filter::Tags(field, tags) => {
                let scope = Scope::Tags(*field);
                tags.iter().for_each(|tag| add(scope, scope.id(tag), Pattern::exact(tag)));
            }
            Filter::Terms(fields, pattern) => {
                let scope = Scope::of(schema, fields, pattern);
                let alone = if scope == Scope::Stems { Pattern::stem } else { Pattern::exact };
                match pattern.whole_terms() {
                    Some(terms) => terms.for_each(|term| add(scope, scope.id(term), alone(term))),
                    // Only reading all documents would tell how rare a suffix is.
                    None if pattern.postings().next().is_none() => {}
                    None => add(scope, scope.pattern_id(pattern), pattern.clone()),
                }
            }
            Filter::Not(_)
            | Filter::Keys(_)
            | Filter::Missing(_)
            | Filter::Range(..)
            | Filter::Near(..)
            | Filter::Within(..) => {}
        }
    }

    /// About its memory.
    pub fn bytes(&self) -> usize {
        self.wanted.len() * 3 * size_of::<Filter>() + self.statistics.bytes()
    }

    /// Goes on in the `index` of a partition; returns whether it is done there.
    pub fn go_on(&mut self, index: &Index, budget: &mut Budget) -> bool {
        for (&id, filter) in self.wanted.range(self.next_id..) {
            self.next_id = id;
            let Filter::Terms(fields, pattern) = filter else { continue };
            if pattern.whole_terms().is_some() {
                while (self.next_number as usize) < index.documents.len() {
                    if budget.is_spent() {
                        return false;
                    }
                    self.statistics
                        .add_term(id, count_window(index, fields, pattern, &mut self.next_number, budget));
                }
                self.next_number = 0;
                continue;
            }
            let cursor = self.cursor.get_or_insert_with(|| Cursor::new(index, filter, budget));
            // If the index is built anew meanwhile, this one search has a count that is a little too low.
            while cursor.fits(index) && !cursor.is_done() && !budget.is_spent() {
                let found = budget.capped(MAX_DOCUMENT_NS, |budget| {
                    let (number, _) = cursor.try_next(index, filter, i64::MIN, budget)?;
                    Some(completions(index, number, fields, pattern, budget))
                });
                let Some(mut words) = found else { continue };
                words.sort_unstable();
                words.dedup();
                words.iter().for_each(|word| self.statistics.add_completion(xxh3_64_with_seed(word, id), 1));
                self.statistics.add_term(id, 1);
            }
            if budget.is_spent() {
                return false;
            }
            self.cursor = None;
        }
        self.statistics.documents += index.len() as u64;
        self.statistics.length += index.length;
        true
    }

    /// Gets ready for another partition.
    pub fn leave(&mut self) {
        self.next_id = 0;
        self.next_number = 0;
        self.cursor = None;
    }

    /// Takes what it has counted.
    pub fn take(&mut self) -> Statistics {
        self.leave();
        std::mem::take(&mut self.statistics)
    }
}

/// Counts the documents that have a `term` in any of the `fields`, among some from the number `next` on, and advances that.
fn count_window(index: &Index, fields: &[usize], term: &Pattern, next: &mut u32, budget: &mut Budget) -> u64 {
    let first = *next;
    let token = *term.postings().next().expect("a whole term has postings").start();
    // A value without postings has to be read, which may take long. So a window ends with the first one.
    let unposted =
        fields.iter().filter_map(|field| index.columns[*field].unposted(first..first + WINDOW).next()).min();
    let last = unposted.unwrap_or(first + WINDOW - 1);
    // A bit for each document, as one may have the term in several fields.
    let mut seen = [0u64; WINDOW as usize / 64];
    let mut mark = |number: u32| seen[(number - first) as usize / 64] |= 1 << ((number - first) % 64);
    for field in fields {
        budget.spend(LOOKUP_NS);
        for number in index.columns[*field].posted(&(token | u128::from(first)..=token | u128::from(last))) {
            mark(number);
            budget.spend(POSTING_NS);
        }
    }
    if let Some(number) = unposted {
        let mut values = fields.iter().filter_map(|field| index.terms(*field, number));
        if budget.capped(MAX_DOCUMENT_NS, |budget| {
            values.any(|terms| budget.allows(term.cost_ns(terms)) && term.is_in(terms))
        }) {
            mark(number);
        }
    }
    *next = last + 1;
    seen.iter().map(|bits| u64::from(bits.count_ones())).sum()
}
