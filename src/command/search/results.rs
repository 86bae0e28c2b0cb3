//! The half of FT.SEARCH at the client's node: it picks the page from what the nodes have found, and writes the reply.
//!
//! There may be a million results, so this runs in slices too.

use super::find::{Found, PIECE_HITS};
use super::hit::Hit;
use super::property::write_fields;
use super::request::{AFTER, STATISTICS, Search};
use super::share::{self, Pieces};
use crate::engine::error::CmdError;
use crate::engine::place::rounds::{Round, Site};
use crate::memory;
use crate::store::budget::Budget;
use crate::store::index::census::Statistics;
use hashbrown::HashSet;
use shoal_protocol::resp::{Args, Output, Proto};
use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::sync::Arc;
use xxhash_rust::xxh3::xxh3_128;

/// FT.SEARCH index query [option ...]
pub(super) fn ft_search(site: &mut Site, args: Args, answer: &[u8]) -> Result<Round, CmdError> {
    let schema = share::schema(site, &args[1])?;
    let mut search = Search::begin(site.state, &schema, args)?.map_err(CmdError::with)?;
    let pieces = Pieces::of(&schema, answer)?;
    // Growing could not pause, so there is room for all hits at once.
    let most = pieces.left * PIECE_HITS;
    // The answer becomes hits, and these become the page.
    search.selection.claim(3 * answer.len() + 2 * most * size_of::<Hit>())?;
    let picking = memory::aside(|| Picking {
        pieces,
        total: 0,
        is_partial: false,
        statistics: search.takes_census().then(Statistics::default),
        found: BinaryHeap::with_capacity(most),
        taken: HashSet::with_capacity(most.min(search.needed())),
        nearest: BinaryHeap::new(),
        placed: 0,
        before_page: None,
        page: Output::new(site.out.proto),
        aside: Default::default(),
        search,
    });
    picking.go_on(site, args, answer)
}

/// How far the reply has come. Hits pass through its fields from top to bottom.
struct Picking {
    search: Search,
    pieces: Pieces,
    total: usize,
    /// Whether any node has run out of time.
    is_partial: bool,
    /// The sum of a census.
    statistics: Option<Statistics>,
    found: BinaryHeap<Reverse<Hit>>,
    /// The hashes of the keys of the best. A key that is deleted and stored again during the search may be found twice.
    taken: HashSet<u128>,
    /// The best, if they are sorted a second time.
    nearest: BinaryHeap<Reverse<Hit>>,
    /// How many have their place, before, on or after the page.
    placed: usize,
    /// The rank of the last hit before the page.
    before_page: Option<Vec<u8>>,
    page: Output,
    /// The hits that are held.
    aside: memory::Aside,
}

impl Picking {
    fn go_on(mut self, site: &mut Site, args: Args, answer: &[u8]) -> Result<Round, CmdError> {
        let budget = &mut Budget::slice();
        while !budget.is_spent() {
            if self.pieces.left > 0 {
                let Some(piece) = self.pieces.read(answer, budget)? else { return Ok(Round::Again) };
                self.add(piece)?;
            } else if let Some(mut statistics) = self.statistics {
                statistics.is_partial = self.is_partial;
                let encoded = postcard::to_vec(&statistics).expect("plain data");
                return Ok(Round::Next(args.iter().chain([STATISTICS.as_bytes(), &encoded]).collect()));
            } else if let Some(Reverse(hit)) = self.found.pop() {
                budget.spend(hit.cost_ns());
                self.pick(hit);
            } else if let Some(Reverse(hit)) = self.nearest.pop() {
                budget.spend(hit.cost_ns());
                self.place(hit);
            } else {
                return Ok(self.end(site.out, args));
            }
        }
        Ok(Round::Paused(Box::new(|site, args, answer| self.go_on(site, args, answer))))
    }

    fn add(&mut self, mut piece: Found) -> Result<(), CmdError> {
        if let (Some(sum), Some(more)) = (&mut self.statistics, piece.statistics) {
            sum.add(more);
        }
        piece.hits.iter_mut().zip(piece.scores).for_each(|(hit, score)| hit.score = score);
        self.total += piece.total;
        self.is_partial |= piece.is_partial;
        self.aside.set(self.aside.bytes() + piece.hits.iter().map(Hit::bytes).sum::<usize>());
        self.search.selection.claim(2 * self.aside.bytes())?;
        self.found.extend(piece.hits.into_iter().map(Reverse));
        if self.pieces.left == 0 {
            // A hit takes more memory than its part of the reply.
            let each = self.aside.bytes() / self.found.len().max(1);
            self.page =
                Output::with_capacity(self.page.proto, each * self.found.len().min(self.search.count));
        }
        Ok(())
    }

    fn pick(&mut self, mut hit: Hit) {
        if self.taken.len() == self.search.needed() || !self.taken.insert(xxh3_128(&hit.key)) {
            self.aside.set(self.aside.bytes() - hit.bytes());
        } else if self.search.sorts_nearest() {
            std::mem::swap(&mut hit.rank, &mut hit.second_rank);
            self.nearest.push(Reverse(hit));
        } else {
            self.place(hit);
        }
    }

    fn place(&mut self, hit: Hit) {
        self.aside.set(self.aside.bytes() - hit.bytes());
        self.placed += 1;
        match self.placed.checked_sub(self.search.offset) {
            Some(0) => self.before_page = Some(hit.rank),
            Some(nth) if nth <= self.search.count => write_result(&mut self.page, &self.search, &hit),
            _ => {}
        }
    }

    fn end(self, out: &mut Output, args: Args) -> Round {
        let search = &self.search;
        if let Some(rank) = self.before_page.filter(|_| search.seeks_page() && !self.is_partial) {
            return Round::Next(args.iter().chain([AFTER.as_bytes(), &rank]).collect());
        }
        let total =
            search.selection.query.nearest.as_ref().map_or(self.total, |(count, _)| self.total.min(*count));
        let len = self.placed.saturating_sub(search.offset).min(search.count);
        let elements = if out.proto == Proto::Resp2 { len * parts(search) } else { len };
        write_reply(
            out,
            total,
            self.page,
            elements,
            self.is_partial || search.statistics.as_ref().is_some_and(|census| census.is_partial),
        );
        Round::Last
    }
}

/// Writes the reply around a `page` of so many `elements`.
pub(super) fn write_reply(
    out: &mut Output,
    total: usize,
    mut page: Output,
    elements: usize,
    is_partial: bool,
) {
    let page = Arc::new(page.take_bytes());
    if out.proto == Proto::Resp2 {
        out.array(1 + elements);
        out.int(total as i64);
        return out.raw_shared(&page);
    }
    out.map(5);
    out.simple("attributes");
    out.array(0);
    out.simple("format");
    out.simple("STRING");
    out.simple("results");
    out.array(elements);
    out.raw_shared(&page);
    out.simple("total_results");
    out.int(total as i64);
    out.simple("warning");
    out.array(usize::from(is_partial));
    if is_partial {
        out.simple("Timeout limit was reached");
    }
}

fn write_result(out: &mut Output, search: &Search, hit: &Hit) {
    if out.proto == Proto::Resp2 {
        return write_hit(out, search, hit, |_, _| {});
    }
    out.map(parts(search) + 1);
    write_hit(out, search, hit, |out, name| out.simple(name));
    out.simple("values");
    out.array(0);
}

/// How many parts each result has.
fn parts(search: &Search) -> usize {
    1 + usize::from(search.has_scores)
        + usize::from(search.has_sort_keys)
        + usize::from(search.content.is_some())
}

/// Writes the parts of a result, each after its `label`.
fn write_hit(out: &mut Output, search: &Search, hit: &Hit, label: fn(&mut Output, &str)) {
    label(out, "id");
    out.bulk(&hit.key);
    if search.has_scores {
        label(out, "score");
        out.double(f64::from_bits(hit.score));
    }
    if search.has_sort_keys {
        label(out, "sortkey");
        match &hit.sort_key {
            Some(value) => out.bulk(value),
            None => out.null(),
        }
    }
    if search.content.is_some() {
        label(out, "extra_attributes");
        write_fields(out, &hit.fields);
    }
}
