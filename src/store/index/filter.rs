//! Which documents a query wants: a tree of conditions that is tried on one document at a time.
//!
//! The postings of its most selective part say which documents are worth trying, so the time grows with their number.

use super::Index;
use super::column::{self, Value, ordered};
use super::geo::{Circle, POSITION_NS};
use super::terms::Pattern;
use super::vector::Target;
use crate::budget::Budget;
use crate::hasher::hash;
use shoal_base::text::number::parse_f64;
use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::sync::Arc;

/// The time of a lookup among postings, of reading the next one, and of trying a condition.
pub(super) const LOOKUP_NS: usize = 200;
pub(super) const POSTING_NS: usize = 15;
const TRY_NS: usize = 30;
/// The time that it takes to see that a document lacks a field.
const MISS_NS: usize = 5;
/// Finding candidates cannot pause. If it takes longer than this, all documents are tried instead.
const MAX_GATHERING_NS: usize = 1_000_000;

/// A condition. Its first part is mostly the number of a field.
pub enum Filter {
    /// Without any conditions, all documents match.
    And(Vec<Filter>),
    /// Without any, none does.
    Or(Vec<Filter>),
    Not(Box<Filter>),
    /// All documents match, and those that fulfil this get its score.
    Optional(Box<Filter>),
    /// With a factor for its score.
    Weighted(Box<Filter>, f64),
    Keys(BTreeSet<Vec<u8>>),
    Missing(usize),
    /// A number's [`ordered`] form is in the range.
    Range(usize, RangeInclusive<u64>),
    /// A tag is among these.
    Tags(usize, BTreeSet<Vec<u8>>),
    /// The terms of any of these fields have the pattern.
    Terms(Arc<[usize]>, Pattern),
    /// A position is in the circle.
    Near(usize, Box<Circle>),
    /// A vector is at most so far from the target.
    Within(Arc<Target>, f64),
}

/// One end of a range of numbers.
#[derive(Clone, Copy)]
pub struct Limit {
    pub(super) number: f64,
    pub(super) is_exclusive: bool,
}

impl Limit {
    /// A number, after a `(` if it does not belong to the range.
    pub fn parse(text: &[u8]) -> Option<Limit> {
        let exclusive = text.strip_prefix(b"(");
        parse_f64(exclusive.unwrap_or(text)).map(|number| Limit { number, is_exclusive: exclusive.is_some() })
    }
}

impl Filter {
    pub const ALL: Filter = Filter::And(Vec::new());
    pub const NONE: Filter = Filter::Or(Vec::new());

    pub fn between(field: usize, min: Limit, max: Limit) -> Filter {
        Filter::Range(
            field,
            ordered(min.number) + u64::from(min.is_exclusive)
                ..=ordered(max.number) - u64::from(max.is_exclusive),
        )
    }

    /// Whether the document with this `number` fulfils it. The answer means nothing if the `budget` is overdrawn then.
    pub(super) fn matches(&self, index: &Index, number: u32, budget: &mut Budget) -> bool {
        budget.spend(TRY_NS);
        let terms_of = |field: &usize| index.terms(*field, number);
        match self {
            Filter::Tags(field, tags) => {
                terms_of(field).is_some_and(|terms| budget.allows(TRY_NS) && terms.have_any(tags, budget))
            }
            Filter::Terms(fields, pattern) => {
                budget.allows(fields.len() * MISS_NS)
                    && fields
                        .iter()
                        .filter_map(terms_of)
                        .any(|terms| budget.allows(TRY_NS + pattern.cost_ns(terms)) && pattern.is_in(terms))
            }
            Filter::And(all) => all.iter().all(|filter| filter.matches(index, number, budget)),
            Filter::Or(all) => all.iter().any(|filter| filter.matches(index, number, budget)),
            Filter::Not(filter) => !filter.matches(index, number, budget),
            Filter::Optional(_) => true,
            Filter::Weighted(filter, _) => filter.matches(index, number, budget),
            Filter::Near(field, circle) => {
                let Value::Numbers(all) = index.value(*field, number) else { return false };
                all.iter().any(|geohash| budget.allows(POSITION_NS) && circle.contains(*geohash))
            }
            Filter::Keys(keys) => index.documents[number as usize]
                .as_ref()
                .is_some_and(|document| keys.contains(&*document.key)),
            Filter::Missing(field) => matches!(index.value(*field, number), Value::Missing),
            Filter::Range(field, range) => {
                matches!(index.value(*field, number), Value::Numbers(all) if budget.allows(all.len()) && all.iter().any(|one| range.contains(&ordered(*one))))
            }
            Filter::Within(target, radius) => {
                !budget.is_overdrawn() && target.distance_up_to(index, number, *radius, budget).is_some()
            }
        }
    }

    /// The numbers of the only documents that may match, in order; `None` if trying all is as good.
    pub(super) fn candidates(&self, index: &Index, budget: &mut Budget) -> Option<Vec<u32>> {
        // Which part of an AND has the fewest is not known, so each is tried with a limit that grows.
        let mut gathering = Gathering { index, found: Vec::new(), limit: 2, spent_ns: 0 };
        let mut is_complete = false;
        while !is_complete && gathering.limit < index.len() && gathering.spent_ns < MAX_GATHERING_NS {
            gathering.found.clear();
            is_complete = gathering.add(self);
            gathering.limit *= 4;
        }
        budget.spend(gathering.spent_ns);
        let mut found = is_complete.then_some(gathering.found)?;
        found.sort_unstable();
        found.dedup();
        Some(found)
    }
}

struct Gathering<'a> {
    index: &'a Index,
    found: Vec<u32>,
    limit: usize,
    spent_ns: usize,
}

impl Gathering<'_> {
    /// Adds at least the documents that match `filter`; false if they are too many, or postings do not tell.
    fn add(&mut self, filter: &Filter) -> bool {
        match filter {
            Filter::And(all) => self.add_any(all.iter(), Gathering::add),
            Filter::Or(all) => all.iter().all(|filter| self.add(filter)),
            Filter::Keys(keys) => {
                keys.iter().all(|key| self.add_all(self.index.number_of(hash(key), key).into_iter()))
            }
            Filter::Range(field, range) => self.add_postings(*field, &column::of_numbers(range)),
            Filter::Tags(field, tags) => {
                tags.iter().all(|tag| self.add_postings(*field, &column::of_term(tag)))
            }
            Filter::Terms(fields, pattern) => self.add_any(pattern.postings(), |gathering, postings| {
                fields.iter().all(|field| gathering.add_postings(*field, &postings))
            }),
            Filter::Near(field, circle) => circle.postings.iter().all(|cell| self.add_postings(*field, cell)),
            Filter::Weighted(filter, _) => self.add(filter),
            Filter::Not(_) | Filter::Optional(_) | Filter::Missing(_) | Filter::Within(..) => false,
        }
    }

    /// Adds the documents of the first of these `ways` that has few enough.
    fn add_any<W>(&mut self, mut ways: impl Iterator<Item = W>, add: impl Fn(&mut Self, W) -> bool) -> bool {
        let before = self.found.len();
        ways.any(|way| {
            self.found.truncate(before);
            add(self, way)
        })
    }

    fn add_postings(&mut self, field: usize, postings: &RangeInclusive<u128>) -> bool {
        let column = &self.index.columns[field];
        self.spent_ns < MAX_GATHERING_NS
            && self.add_all(column.posted(postings).chain(column.unposted(0..u32::MAX)))
    }

    fn add_all(&mut self, numbers: impl Iterator<Item = u32>) -> bool {
        let before = self.found.len();
        self.found.extend(numbers.take(self.limit + 1 - before));
        self.spent_ns += LOOKUP_NS + (self.found.len() - before) * POSTING_NS;
        self.found.len() <= self.limit && self.spent_ns < MAX_GATHERING_NS
    }
}
