//! Turns a document that matches into a result: its place in the order, and its fields.
//!
//! A *rank* is a string of bytes that sorts as the results do: first by the value of SORTBY, the distance or the score, then by the key.
//! Shorter keys come first, so `doc:9` is before `doc:10`. That order is the same on every copy, so pages outlast a failover.

use super::property::{Datum, Match, Named, add_fields, check_copy};
use super::request::{Search, Wanted};
use crate::engine::error::CmdError;
use crate::store::budget::Budget;
use crate::store::index::filter::Filter;
use crate::store::index::score::Scoring;
use crate::store::index::{ordered, unordered};
use crate::text::number::format_general;
use serde::{Deserialize, Serialize};

/// The time that it takes to write a rank.
const RANK_NS: usize = 50;

/// The first byte of a rank. Documents without a value come last in both directions.
const HAS_VALUE: u8 = 0;
const LACKS_VALUE: u8 = 1;

/// A result. Its order is that of its rank.
#[derive(PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Hit {
    #[serde(with = "serde_bytes")]
    pub(super) rank: Vec<u8>,
    /// Its rank by SORTBY, if the first is by distance.
    pub(super) second_rank: Vec<u8>,
    #[serde(with = "serde_bytes")]
    pub(super) key: Vec<u8>,
    pub(super) sort_key: Option<Vec<u8>>,
    pub(super) fields: Vec<Named>,
    /// The bits of its score. They travel apart, and only if the reply shows them.
    #[serde(skip)]
    pub(super) score: u64,
}

impl Hit {
    /// The time that it takes to make it, or to write it.
    pub(super) fn cost_ns(&self) -> usize {
        1_000 + 2 * self.bytes()
    }

    /// Its memory.
    pub(super) fn bytes(&self) -> usize {
        size_of::<Hit>()
            + self.rank.len()
            + self.second_rank.len()
            + self.key.len()
            + self.sort_key.as_ref().map_or(0, Vec::len)
            + self.fields.iter().map(Named::bytes).sum::<usize>()
    }
}

impl Search {
    /// Replaces `rank` by that of a match. It may return false instead if that would be beyond the `worst`.
    #[inline]
    pub(super) fn write_rank(
        &self,
        found: &Match,
        rank: &mut Vec<u8>,
        worst: Option<&[u8]>,
        budget: &mut Budget,
    ) -> Result<bool, CmdError> {
        let Some((_, target)) = &self.selection.query.nearest else {
            return self.write_sorted_rank(found, rank, budget).map(|()| true);
        };
        let most = worst
            .and_then(|worst| worst[1..].first_chunk())
            .map_or(f64::INFINITY, |bytes| unordered(u64::from_be_bytes(*bytes)));
        let distance = target.distance_up_to(found.index, found.number, most, budget);
        Ok(distance
            .map(|distance| write_rank(rank, Datum::Number(distance), &found.document.key, false))
            .is_some())
    }

    fn write_sorted_rank(
        &self,
        found: &Match,
        rank: &mut Vec<u8>,
        budget: &mut Budget,
    ) -> Result<(), CmdError> {
        let (value, is_descending) = match &self.order {
            Some(order) => (found.sort_value(&order.by, budget)?, order.is_descending),
            None => (self.score(found, budget).map_or(Datum::Missing, |score| Datum::Number(-score)), false),
        };
        write_rank(rank, value, &found.document.key, is_descending);
        budget.spend(RANK_NS + rank.len());
        Ok(())
    }

    /// `None` if this search computes no scores.
    fn score(&self, found: &Match, budget: &mut Budget) -> Option<f64> {
        let scoring =
            Scoring { statistics: self.statistics.as_ref()?, index: found.index, number: found.number };
        let query = &self.selection.query;
        // As in Redis, `*` scores only by itself.
        let is_bare_knn =
            query.nearest.is_some() && matches!(&query.filter, Filter::And(all) if all.is_empty());
        Some(if is_bare_knn { 0.0 } else { scoring.score(&query.filter, budget) })
    }

    pub(super) fn hit(&self, found: &Match, rank: Vec<u8>, budget: &mut Budget) -> Result<Hit, CmdError> {
        let mut hit = Hit {
            rank,
            second_rank: Vec::new(),
            key: found.document.key.to_vec(),
            sort_key: None,
            fields: Vec::new(),
            score: 0,
        };
        if self.sorts_nearest() {
            self.write_sorted_rank(found, &mut hit.second_rank, budget)?;
        }
        if self.has_scores {
            hit.score = self.score(found, budget).unwrap_or(0.0).to_bits();
        }
        if let Some(order) = self.order.as_ref().filter(|_| self.has_sort_keys) {
            match found.sort_value(&order.by, budget)? {
                Datum::Number(number) => format_general(number, 17, hit.sort_key.insert(b"#".to_vec())),
                Datum::Text(text) | Datum::Spelled(_, text) => hit.sort_key = Some([b"$", &*text].concat()),
                Datum::Missing | Datum::Null => {}
            }
        }
        if let Some(wanted) = self.content.as_ref().filter(|_| !self.seeks_page()) {
            hit.fields = fields(found, wanted, budget)?;
        }
        Ok(hit)
    }
}

fn fields(found: &Match, wanted: &Wanted, budget: &mut Budget) -> Result<Vec<Named>, CmdError> {
    let (mut fields, mut bytes) = (Vec::with_capacity(wanted.named.len()), 0);
    for (name, property) in &wanted.named {
        let datum = found.shown(property, budget)?;
        // RETURN may ask for one large value under many names.
        bytes += datum.bytes();
        check_copy(bytes)?;
        fields.extend(datum.named(name));
    }
    if wanted.has_all_fields {
        add_fields(&mut fields, found.all_fields(bytes)?);
    }
    Ok(fields)
}

/// A text must be normalized, and so have no zero.
fn write_rank(rank: &mut Vec<u8>, value: Datum, key: &[u8], is_descending: bool) {
    rank.clear();
    match value {
        Datum::Missing | Datum::Null => rank.push(LACKS_VALUE),
        Datum::Number(number) => rank.extend([HAS_VALUE].into_iter().chain(ordered(number).to_be_bytes())),
        Datum::Text(text) | Datum::Spelled(_, text) => {
            rank.extend([HAS_VALUE].into_iter().chain(text).chain([0]))
        }
    }
    rank.extend((key.len() as u32).to_be_bytes());
    rank.extend_from_slice(key);
    if is_descending {
        rank[1..].iter_mut().for_each(|byte| *byte = !*byte);
    }
}
