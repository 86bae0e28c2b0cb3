//! The half of FT.SEARCH at the client's node: it picks the page from what the nodes have found, and writes the reply.
//!
//! There may be a million results, so this runs in slices too.

use super::find::{Found, PIECE_HITS};
use super::hit::{Hit, Named};
use super::request::{AFTER, Search};
use super::share::{self, Pieces};
use crate::engine::error::CmdError;
use crate::engine::place::rounds::{Round, Site};
use crate::memory;
use crate::store::budget::Budget;
use hashbrown::HashSet;
use shoal_protocol::resp::{Args, Output, Proto};
use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::sync::Arc;
use xxhash_rust::xxh3::xxh3_128;

/// FT.SEARCH index query [option ...]
pub(super) fn ft_search(site: &mut Site, args: Args, answer: &[u8]) -> Result<Round, CmdError> {
    let schema = share::schema(site, &args[1])?;
    let mut search = Search::begin(&schema, args)?.map_err(CmdError::with)?;
    let pieces = Pieces::of(&schema, answer)?;
    // Growing could not pause, so there is room for all hits at once.
    let most = pieces.left * PIECE_HITS;
    // The answer becomes hits, and these become the page.
    search.claim(3 * answer.len() + 2 * most * size_of::<Hit>())?;
    let picking = memory::aside(|| Picking {
        pieces,
        total: 0,
        is_partial: false,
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

    fn add(&mut self, piece: Found) -> Result<(), CmdError> {
        self.total += piece.total;
        self.is_partial |= piece.is_partial;
        self.aside.set(self.aside.bytes() + piece.hits.iter().map(Hit::bytes).sum::<usize>());
        self.search.claim(2 * self.aside.bytes())?;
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

    fn end(mut self, out: &mut Output, args: Args) -> Round {
        let search = &self.search;
        if let Some(rank) = self.before_page.filter(|_| search.seeks_page() && !self.is_partial) {
            return Round::Next(args.iter().chain([AFTER.as_bytes(), &rank]).collect());
        }
        let total =
            search.query.nearest.as_ref().map_or(self.total, |(count, _)| self.total.min(*count)) as i64;
        let len = self.placed.saturating_sub(search.offset).min(search.count);
        let page = Arc::new(self.page.take_bytes());
        if out.proto == Proto::Resp2 {
            out.array(1 + len * parts(search));
            out.int(total);
            out.raw_shared(&page);
            return Round::Last;
        }
        out.map(5);
        out.simple("attributes");
        out.array(0);
        out.simple("format");
        out.simple("STRING");
        out.simple("results");
        out.array(len);
        out.raw_shared(&page);
        out.simple("total_results");
        out.int(total);
        out.simple("warning");
        out.array(usize::from(self.is_partial));
        if self.is_partial {
            out.simple("Timeout limit was reached");
        }
        Round::Last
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
    1 + usize::from(search.has_sort_keys) + usize::from(search.content.is_some())
}

/// Writes the parts of a result, each after its `label`.
fn write_hit(out: &mut Output, search: &Search, hit: &Hit, label: fn(&mut Output, &str)) {
    let optional = |out: &mut Output, value: &Option<Vec<u8>>| match value {
        Some(value) => out.bulk(value),
        None => out.null(),
    };
    label(out, "id");
    out.bulk(&hit.key);
    if search.has_sort_keys {
        label(out, "sortkey");
        optional(out, &hit.sort_key);
    }
    if search.content.is_some() {
        label(out, "extra_attributes");
        out.map(hit.fields.len());
        for Named { name, value } in &hit.fields {
            out.bulk(name);
            optional(out, value);
        }
    }
}
