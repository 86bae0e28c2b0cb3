//! A node's half of FT.SEARCH: it counts the matches in its partitions, and keeps the best.
//!
//! If the search needs scores, its first round takes a census instead.

use super::hit::Hit;
use super::property::Match;
use super::request::Search;
use super::scan::Scan;
use super::share::{self, Place, Work};
use crate::engine::error::{CmdError, REPLY_TOO_LARGE};
use crate::engine::run::walk::{Request, Walk};
use crate::memory::{self, Copies};
use crate::store::budget::Budget;
use crate::store::index::census::{Census, Statistics};
use serde::{Deserialize, Serialize};
use std::collections::BinaryHeap;

/// The most hits in a piece of a node's answer.
pub(super) const PIECE_HITS: usize = 16;

/// A piece of what a node has found.
#[derive(Serialize, Deserialize)]
pub(super) struct Found {
    pub(super) total: usize,
    pub(super) hits: Vec<Hit>,
    /// Whether the node has run out of time.
    pub(super) is_partial: bool,
    /// Those of the hits, if the reply shows them.
    pub(super) scores: Vec<u64>,
    pub(super) statistics: Option<Statistics>,
}

pub(super) fn find(request: &Request) -> Result<Box<dyn Walk>, CmdError> {
    share::begin(request, &request.args[1], |schema| {
        let Ok(search) = Search::begin(request.state, schema, request.args)? else { return Ok(None) };
        let census = search.takes_census().then(|| Census::new(schema, &search.selection.query.filter));
        let mut scan = Scan::default();
        // For "newest first", each match would otherwise be the best so far, and be read in vain.
        scan.is_reversed = search.order.as_ref().is_some_and(|order| order.is_descending);
        Ok(Some(Finding { best: Best::of(&search), search, scan, census }))
    })
}

struct Finding {
    search: Search,
    scan: Scan,
    best: Best,
    census: Option<Census>,
}

impl Work for Finding {
    type Found = Found;

    fn step(&mut self, place: &mut Place, budget: &mut Budget) -> Result<bool, CmdError> {
        if self.scan.is_late(&self.search.selection, place)? {
            return Ok(true);
        }
        if let Some(census) = &mut self.census {
            self.search.selection.claim(census.bytes())?;
            if !place.read(budget, |_, index, budget| Ok(census.go_on(index, budget)))? {
                return Ok(false);
            }
            census.leave();
            return Ok(true);
        }
        let search = &self.search;
        // The client's node drops the hits that a scan has repeated.
        let is_done = self
            .scan
            .step(&search.selection, place, budget, |found, budget| self.best.offer(search, found, budget))?;
        // The hits are copied into the answer.
        self.search.selection.claim(2 * self.best.bytes)?;
        Ok(is_done)
    }

    fn size(&self) -> (usize, usize) {
        (self.best.hits.len().div_ceil(PIECE_HITS).max(1), self.best.bytes)
    }

    fn take(&mut self) -> Found {
        self.best.aside.set(self.best.bytes);
        let hits = Vec::from_iter(std::iter::from_fn(|| self.best.take_worst()).take(PIECE_HITS));
        Found {
            total: self.scan.take_total(),
            is_partial: self.scan.is_partial,
            scores: if self.search.has_scores {
                hits.iter().map(|hit| hit.score).collect()
            } else {
                Vec::new()
            },
            statistics: self.census.as_mut().map(Census::take),
            hits,
        }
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
    fn offer(&mut self, search: &Search, found: &Match, budget: &mut Budget) -> Result<(), CmdError> {
        let worst = self.hits.peek().filter(|_| self.hits.len() == self.needed).map(|worst| &*worst.rank);
        let is_better = self.needed > 0
            && search.write_rank(found, &mut self.rank, worst, budget)?
            && worst.is_none_or(|worst| *self.rank < *worst)
            && search.after.as_ref().is_none_or(|after| self.rank > *after);
        if is_better { self.add(search.hit(found, self.rank.clone(), budget)?, budget) } else { Ok(()) }
    }

    fn take_worst(&mut self) -> Option<Hit> {
        self.hits.pop().inspect(|worst| self.bytes -= worst.bytes())
    }

    fn add(&mut self, hit: Hit, budget: &mut Budget) -> Result<(), CmdError> {
        budget.spend(hit.cost_ns());
        self.bytes += hit.bytes();
        self.hits.push(hit);
        if self.hits.len() > self.needed {
            self.take_worst();
        }
        self.aside.set(self.bytes);
        if memory::may_copy(Copies::Reply.of(self.bytes)) { Ok(()) } else { Err(REPLY_TOO_LARGE) }
    }
}
