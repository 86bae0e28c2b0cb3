//! A node's half of FT.SEARCH: it counts the matches in its partitions, and keeps the best.
//!
//! A match is read while its partition is locked, so every result fulfils the query as it is returned.

use super::hit::{Hit, Match};
use super::request::Search;
use super::share::{self, Place, Work};
use crate::config::id;
use crate::engine::error::{CmdError, REPLY_TOO_LARGE};
use crate::engine::run::walk::{Request, Walk};
use crate::memory;
use crate::process::uptime_ns;
use crate::store::budget::Budget;
use crate::store::index::{Cursor, Value};
use serde::{Deserialize, Deserializer, Serialize};
use std::collections::BinaryHeap;

/// How many documents ahead vectors are prefetched.
const AHEAD: usize = 6;
/// The most hits in a piece of a node's answer.
pub(super) const PIECE_HITS: usize = 16;
/// The limit if neither the query nor `search-timeout` sets one. A client may vanish without closing its connection.
const DEFAULT_TIMEOUT_MS: u64 = 60_000;

const TOO_COSTLY: CmdError =
    CmdError::new("SEARCH_LIMIT_OVER The query has too many terms or patterns for a document of this size");
const TIMED_OUT: CmdError = CmdError::new("SEARCH_TIMEOUT Timeout limit was reached");

/// A piece of what a node has found.
#[derive(Serialize, Deserialize)]
pub(super) struct Found {
    pub(super) total: usize,
    pub(super) hits: Vec<Hit>,
    /// Whether the node has run out of time. It must come last: nodes of 0.2.0 neither send nor read it.
    #[serde(deserialize_with = "false_if_missing")]
    pub(super) is_partial: bool,
}

fn false_if_missing<'de, D: Deserializer<'de>>(rest: D) -> Result<bool, D::Error> {
    bool::deserialize(rest).or(Ok(false))
}

pub(super) fn find(request: &Request) -> Result<Box<dyn Walk>, CmdError> {
    let config = &request.state.config;
    share::begin(request, &request.args[1], |schema| {
        let search = Search::begin(schema, request.args)?.ok();
        Ok(search.map(|search| Finding {
            best: Best::of(&search),
            timeout_ms: search.timeout_ms.or(u64::try_from(config.int(id::SEARCH_TIMEOUT)).ok()),
            may_be_partial: config.choice(id::SEARCH_ON_TIMEOUT) == "return",
            is_partial: false,
            search,
            total: 0,
            open: None,
            began_ms: None,
        }))
    })
}

struct Finding {
    search: Search,
    best: Best,
    /// The matches in the partitions that are done.
    total: usize,
    /// The position in the present partition, and the matches there.
    open: Option<(Cursor, usize)>,
    began_ms: Option<i64>,
    /// The limit that the query or the configuration sets.
    timeout_ms: Option<u64>,
    may_be_partial: bool,
    is_partial: bool,
}

impl Finding {
    fn is_late(&mut self, place: &Place) -> bool {
        let (limit_ms, now_ms) = match self.timeout_ms {
            Some(0) => return false,
            Some(limit_ms) => (limit_ms, (uptime_ns() / 1_000_000) as i64),
            // This time stands still in a transaction or script, which only a limit that was asked for may disturb.
            None => (DEFAULT_TIMEOUT_MS, place.keys.now_ms),
        };
        now_ms > self.began_ms.get_or_insert(now_ms).saturating_add_unsigned(limit_ms)
    }
}

impl Work for Finding {
    type Found = Found;

    fn step(&mut self, place: &mut Place, budget: &mut Budget) -> Result<bool, CmdError> {
        if self.is_late(place) {
            self.is_partial = true;
            self.total += self.open.take().map_or(0, |(_, matches)| matches);
            return if self.may_be_partial { Ok(true) } else { Err(TIMED_OUT) };
        }
        let (search, due_ms, allowed) = (&self.search, place.keys.due_ms, place.filter);
        let (filter, prefetched) = (&search.query.filter, search.query.distances.first());
        let is_done = place.read(budget, |db, index, budget| {
            // In an index that has been built anew, the partition is counted again. The client's node drops the double hits.
            self.open.take_if(|(cursor, _)| !cursor.fits(index));
            let (cursor, matches) = self.open.get_or_insert_with(|| {
                let mut cursor = Cursor::new(index, filter, budget);
                // For "newest first", each match would otherwise be the best so far, and be read in vain.
                cursor.is_reversed = search.order.as_ref().is_some_and(|order| order.is_descending);
                (cursor, 0)
            });
            while !cursor.is_done() && !budget.is_spent() {
                if let Some((distance, ahead)) = prefetched.zip(cursor.ahead(AHEAD)) {
                    distance.target.prefetch(index, ahead);
                }
                let found = cursor.try_next(index, filter, due_ms, budget);
                if budget.is_overdrawn() {
                    return Err(TOO_COSTLY);
                }
                if let Some((number, document)) = found
                    && allowed.allows(&document.key)
                    && search.query.nearest.as_ref().is_none_or(|(_, target)| {
                        matches!(index.value(target.field, number), Value::Vectors(_))
                    })
                {
                    *matches += 1;
                    self.best.offer(&Match { search, db, index, number, document, due_ms }, budget)?;
                }
            }
            Ok(cursor.is_done())
        })?;
        // The hits are copied into the answer.
        self.search.claim(2 * self.best.bytes)?;
        self.total += self.open.take_if(|_| is_done).map_or(0, |(_, matches)| matches);
        Ok(is_done)
    }

    fn size(&self) -> (usize, usize) {
        (self.best.hits.len().div_ceil(PIECE_HITS).max(1), self.best.bytes)
    }

    fn take(&mut self) -> Found {
        self.open = None;
        self.best.aside.set(self.best.bytes);
        let hits = std::iter::from_fn(|| self.best.take_worst()).take(PIECE_HITS).collect();
        Found { total: std::mem::take(&mut self.total), hits, is_partial: self.is_partial }
    }
}

/// The matches with the lowest ranks so far.
struct Best {
    needed: usize,
    /// The worst is on top.
    hits: BinaryHeap<Hit>,
    bytes: usize,
    /// Keeps the hits from counting against `maxmemory`: a search must not evict what it finds.
    aside: memory::Aside,
    /// Room for the rank of the next match.
    rank: Vec<u8>,
}

impl Best {
    fn of(search: &Search) -> Best {
        Best {
            needed: search.needed(),
            hits: BinaryHeap::new(),
            bytes: 0,
            aside: Default::default(),
            rank: Vec::new(),
        }
    }

    #[inline]
    fn offer(&mut self, found: &Match, budget: &mut Budget) -> Result<(), CmdError> {
        let worst = self.hits.peek().filter(|_| self.hits.len() == self.needed).map(|worst| &*worst.rank);
        let is_better = self.needed > 0
            && found.write_rank(&mut self.rank, worst, budget)?
            && worst.is_none_or(|worst| *self.rank < *worst)
            && found.search.after.as_ref().is_none_or(|after| self.rank > *after);
        if is_better { self.add(found, budget) } else { Ok(()) }
    }

    fn take_worst(&mut self) -> Option<Hit> {
        self.hits.pop().inspect(|worst| self.bytes -= worst.bytes())
    }

    fn add(&mut self, found: &Match, budget: &mut Budget) -> Result<(), CmdError> {
        let hit = found.hit(self.rank.clone(), budget)?;
        budget.spend(hit.cost_ns());
        self.bytes += hit.bytes();
        self.hits.push(hit);
        if self.hits.len() > self.needed {
            self.take_worst();
        }
        self.aside.set(self.bytes);
        if memory::may_copy(2 * self.bytes) { Ok(()) } else { Err(REPLY_TOO_LARGE) }
    }
}
