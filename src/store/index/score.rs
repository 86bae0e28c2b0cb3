//! How well a document matches a query, by BM25 (Robertson and others, 1994) as Redis's BM25STD has it.
//!
//! A score is a sum over the terms of the query that the document has. A rare term counts more, which takes the [`Statistics`] of
//! the whole index. These are integers, and terms are added in the order of the query, so each node computes the same bits.
//!
//! Unlike in Redis, `$weight` also applies to the stems and completions of a single word.

use super::Index;
use super::census::Statistics;
use super::filter::Filter;
use super::schema::{Field, Kind, Schema};
use super::terms::{MAX_SCORED_BYTES, Pattern};
use crate::budget::Budget;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// How slowly further occurrences of a term lose their effect.
const K1: f64 = 1.2;
/// How much a long document is put at a disadvantage.
const B: f64 = 0.75;
/// The share of its field's weight that a word has if only its stem matches.
const STEM_SHARE: f64 = 0.2;
/// The most time for scoring or counting one document. Further terms add nothing, which is better than to fail the search.
pub(super) const MAX_DOCUMENT_NS: usize = 20_000_000;
/// The time that a term's part of a score takes, besides that for reading the document.
const TERM_NS: usize = 80;

/// Where a term is counted. As in Redis, that does not depend on the fields in which a query looks for a word.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Scope {
    Words,
    Stems,
    /// With the number of their field.
    Tags(usize),
}

impl Scope {
    /// That of a `pattern` which is looked for in these `fields`.
    pub(super) fn of(schema: &Schema, fields: &[usize], pattern: &Pattern) -> Scope {
        match (fields, pattern) {
            ([field], _) if matches!(schema.fields[*field].kind, Kind::Tag(_)) => Scope::Tags(*field),
            (_, Pattern::Stem(_)) => Scope::Stems,
            _ => Scope::Words,
        }
    }

    /// What the statistics call a `term`.
    pub(super) fn id(self, term: &[u8]) -> u64 {
        let seed = match self {
            Scope::Words => 0,
            Scope::Stems => 1,
            Scope::Tags(field) => 2 + field as u64,
        };
        xxh3_64_with_seed(term, seed)
    }

    /// What they call a `pattern` with wildcards.
    pub(super) fn pattern_id(self, pattern: &Pattern) -> u64 {
        pattern.digest(self.id(if let Pattern::Glob(_) = pattern { b"glob" } else { b"affix" }))
    }

    /// How often an occurrence in `field` counts. Redis keeps whole numbers, and at least 1.
    fn weight(self, field: &Field) -> u64 {
        let share = if self == Scope::Stems { STEM_SHARE } else { 1.0 };
        u64::from((field.weight * share) as u32).max(1)
    }
}

/// The length of a document: its words, each times the weight of its field.
pub(super) fn length(index: &Index, number: u32) -> u32 {
    let of_field = |field| {
        let words = index.terms(field, number).map_or(0, |terms| terms.count() as u64);
        words.saturating_mul(Scope::Words.weight(&index.schema.fields[field]))
    };
    index.schema.texts().map(of_field).fold(0, u64::saturating_add).try_into().unwrap_or(u32::MAX)
}

/// The terms of a document in these `fields` that fit a `pattern` with wildcards.
pub(super) fn completions<'i>(
    index: &'i Index,
    number: u32,
    fields: &[usize],
    pattern: &Pattern,
    budget: &mut Budget,
) -> Vec<&'i [u8]> {
    let mut all = Vec::new();
    for terms in fields.iter().filter_map(|field| index.terms(*field, number)) {
        if budget.allows(pattern.cost_ns(terms) + 2 * terms.as_bytes().len().min(MAX_SCORED_BYTES)) {
            all.extend(terms.scored(false).filter(|term| pattern.fits(term)));
        }
    }
    budget.spend(all.len() * TERM_NS);
    all
}

/// A document that gets a score.
pub struct Scoring<'a> {
    pub statistics: &'a Statistics,
    pub index: &'a Index,
    pub number: u32,
}

impl Scoring<'_> {
    /// The score for a `filter` that the document fulfils.
    pub fn score(&self, filter: &Filter, budget: &mut Budget) -> f64 {
        let sum = match filter {
            // Redis takes `*` for a term that every document has once.
            Filter::And(all) if all.is_empty() => self.saturated(1),
            _ => budget.capped(MAX_DOCUMENT_NS, |budget| self.sum(filter, budget)),
        };
        // Extreme weights may overflow, and infinity times 0 is no number.
        (self.index.schema.score * sum).max(0.0) + 0.0
    }

    fn sum(&self, filter: &Filter, budget: &mut Budget) -> f64 {
        match filter {
            _ if budget.is_overdrawn() => 0.0,
            Filter::And(all) => all.iter().map(|part| self.sum(part, budget)).sum(),
            Filter::Or(all) => all.iter().map(|part| self.sum_if_fulfilled(part, budget)).sum(),
            Filter::Optional(part) => self.sum_if_fulfilled(part, budget),
            Filter::Weighted(part, weight) => weight * self.sum(part, budget),
            Filter::Terms(fields, pattern) => self.of_pattern(fields, pattern, budget),
            Filter::Tags(field, tags) => self.of_tags(*field, |tag| tags.contains(tag), budget),
            Filter::Not(_)
            | Filter::Keys(_)
            | Filter::Missing(_)
            | Filter::Range(..)
            | Filter::Near(..)
            | Filter::Within(..) => 0.0,
        }
    }

    fn sum_if_fulfilled(&self, filter: &Filter, budget: &mut Budget) -> f64 {
        if filter.matches(self.index, self.number, budget) { self.sum(filter, budget) } else { 0.0 }
    }

    fn of_pattern(&self, fields: &[usize], pattern: &Pattern, budget: &mut Budget) -> f64 {
        let scope = Scope::of(&self.index.schema, fields, pattern);
        if let Some(terms) = pattern.whole_terms() {
            let of_term = |term| {
                self.statistics.rarity(scope.id(term)) * self.saturated(self.frequency(scope, term, budget))
            };
            return terms.map(of_term).sum();
        }
        // As in Redis, only one of the words that it finds counts.
        let word = completions(self.index, self.number, fields, pattern, budget)
            .into_iter()
            .min()
            .unwrap_or_default();
        self.statistics.rarity_of_completion(scope.pattern_id(pattern), word)
            * self.saturated(self.frequency(scope, word, budget))
    }

    fn of_tags(&self, field: usize, is_wanted: impl Fn(&[u8]) -> bool, budget: &mut Budget) -> f64 {
        let all = self.index.terms(field, self.number).into_iter().flat_map(|terms| terms.scored(false));
        let mut tags =
            Vec::from_iter(all.take_while(|_| budget.allows(TERM_NS)).filter(|tag| is_wanted(tag)));
        tags.sort_unstable();
        tags.dedup();
        tags.iter().map(|tag| self.statistics.rarity(Scope::Tags(field).id(tag)) * self.saturated(1)).sum()
    }

    /// The weighted number of occurrences of a `term` that the document has.
    fn frequency(&self, scope: Scope, term: &[u8], budget: &mut Budget) -> u64 {
        if let Scope::Tags(_) = scope {
            return 1;
        }
        let schema = &self.index.schema;
        budget.spend(TERM_NS + schema.fields.len());
        let mut sum = 0;
        for field in schema.texts() {
            if let Some(terms) = self.index.terms(field, self.number)
                && budget.allows(terms.as_bytes().len().min(MAX_SCORED_BYTES))
            {
                let occurrences = terms.scored(scope == Scope::Stems).filter(|own| *own == term).count();
                sum += occurrences as u64 * scope.weight(&schema.fields[field]);
            }
        }
        sum.max(1)
    }

    /// What a term counts that has this `frequency`, before its rarity.
    fn saturated(&self, frequency: u64) -> f64 {
        let length =
            self.index.documents[self.number as usize].as_ref().map_or(0, |document| document.length);
        let frequency = frequency as f64;
        frequency * (K1 + 1.0) / (frequency + K1 * (1.0 - B + B * self.statistics.relative_length(length)))
    }
}
