//! FT.AGGREGATE: the matches of a query become rows, which pass through the stages of a plan (`aggregate/plan.rs`).
//!
//! Each node runs the first stage on its own documents, so only its groups or its best rows travel. The client's node merges these
//! and runs the other stages. Both work in slices.

pub(super) mod check;
pub(super) mod cursor;
mod expression;
mod plan;
mod table;

use super::property::{Datum, Match, Named, add_fields, check_copy, write_fields};
use super::results::write_reply;
use super::scan::Scan;
use super::share::{self, Pieces, Place, Work};
use crate::engine::error::CmdError;
use crate::engine::place::rounds::{Round, Site};
use crate::engine::run::walk::{Request, Walk};
use crate::state::cursors::{IndexId, Rows};
use crate::store::budget::Budget;
use crate::store::index::terms::normalized;
use plan::{Column, Plan};
use serde::{Deserialize, Serialize};
use shoal_protocol::resp::{Args, Output, Proto};
use table::{Row, Table};

/// The most rows in a piece of a node's answer.
const PIECE_ROWS: usize = 64;

/// A piece of a node's table.
#[derive(Serialize, Deserialize)]
struct Piece {
    rows: Vec<Row>,
    /// See [`Table::offered`].
    offered: usize,
    is_partial: bool,
    has_repeated: bool,
}

/// A node's half.
pub(super) fn reduce(request: &Request) -> Result<Box<dyn Walk>, CmdError> {
    share::begin(request, &request.args[1], |schema| {
        let plan = Plan::begin(request.state, schema, request.args)?.ok();
        Ok(plan.map(|plan| Reducing { plan, scan: Scan::default(), table: Table::default() }))
    })
}

struct Reducing {
    plan: Plan,
    scan: Scan,
    table: Table,
}

impl Work for Reducing {
    type Found = Piece;

    fn step(&mut self, place: &mut Place, budget: &mut Budget) -> Result<bool, CmdError> {
        let plan = &self.plan;
        let is_done = self.scan.is_late(&plan.selection, place)?
            || self.scan.step(&plan.selection, place, budget, |found, budget| {
                offer(plan, found, &mut self.table, budget)
            })?;
        // The rows are copied into the answer.
        self.plan.selection.claim(2 * self.table.set_aside())?;
        Ok(is_done)
    }

    fn size(&self) -> (usize, usize) {
        (self.table.len().div_ceil(PIECE_ROWS).max(1), self.table.set_aside())
    }

    fn take(&mut self) -> Piece {
        self.scan.take_total();
        Piece {
            rows: std::iter::from_fn(|| self.table.take_first()).take(PIECE_ROWS).collect(),
            offered: std::mem::take(&mut self.table.offered),
            is_partial: self.scan.is_partial,
            has_repeated: std::mem::take(&mut self.scan.has_repeated),
        }
    }
}

/// Runs the first stage on a match. What that stage does not look at is loaded only if the row is kept.
fn offer(plan: &Plan, found: &Match, table: &mut Table, budget: &mut Budget) -> Result<(), CmdError> {
    let load = |row: &mut Row, is_early: bool, budget: &mut Budget| {
        let mut bytes = 0;
        for (value, column) in
            row.values.iter_mut().zip(&plan.columns).filter(|(_, column)| column.is_early == is_early)
        {
            *value = read(column, found, budget)?;
            bytes += value.bytes();
            check_copy(bytes)?;
        }
        if plan.has_all_fields && !is_early {
            row.other_fields = found.all_fields(bytes)?;
        }
        Ok(())
    };
    let mut row = Row::of_key(&found.document.key, plan.columns.len());
    load(&mut row, true, budget)?;
    table.offer(&plan.stages[0], row, budget, |row, budget| load(row, false, budget))
}

fn read(column: &Column, found: &Match, budget: &mut Budget) -> Result<Datum, CmdError> {
    Ok(match found.shown(&column.property, budget)? {
        Datum::Text(text) if column.is_lowered => Datum::Text(normalized(&text, false)),
        datum => datum,
    })
}

/// FT.AGGREGATE index query [step ...] [option ...]
pub(super) fn ft_aggregate(site: &mut Site, args: Args, answer: &[u8]) -> Result<Round, CmdError> {
    let schema = share::schema(site, &args[1])?;
    let merging = Merging {
        plan: Plan::begin(site.state, &schema, args)?.map_err(CmdError::with)?,
        pieces: Pieces::of(&schema, answer)?,
        index: cursor::index_id(site.db, &schema),
        is_partial: false,
        stage: 0,
        table: Table::default(),
        passed: 0,
        next: Table::default(),
        total: 0,
        rows: Rows::default(),
        page: Page::new(site.out.proto),
    };
    merging.go_on(site, answer)
}

/// How far the client's node has come. Rows pass through its fields from top to bottom.
struct Merging {
    plan: Plan,
    index: IndexId,
    is_partial: bool,
    /// The count with which the reply begins.
    total: usize,
    pieces: Pieces,
    /// The stage whose table is being emptied, and how many rows have left that.
    stage: usize,
    table: Table,
    passed: usize,
    /// The table of the following stage.
    next: Table,
    /// The results, if there is a cursor, and if there is none.
    rows: Rows,
    page: Page,
}

impl Merging {
    fn go_on(mut self, site: &mut Site, answer: &[u8]) -> Result<Round, CmdError> {
        let budget = &mut Budget::slice();
        while !budget.is_spent() {
            let stage = &self.plan.stages[self.stage];
            if self.pieces.left > 0 {
                let piece = self.pieces.read::<Piece>(answer, budget)?;
                // A group cannot take back a document that it has counted twice.
                let Some(piece) = piece.filter(|piece| !piece.has_repeated) else { return Ok(Round::Again) };
                self.is_partial |= piece.is_partial;
                self.table.offered += piece.offered;
                piece.rows.into_iter().for_each(|row| self.table.merge(stage, row, budget));
                self.total = self.table.total(stage);
            } else if let Some(row) = self.table.take_first() {
                budget.spend(row.cost_ns());
                self.passed += 1;
                if self.passed > stage.skipped() {
                    self.pass_on(stage.finish(row), budget)?;
                }
            } else if let Some(stage) = self.plan.stages.get(self.stage + 1) {
                self.table = std::mem::take(&mut self.next);
                self.total = self.table.total(stage);
                self.stage += 1;
                self.passed = 0;
            } else {
                return self.end(site).map(|()| Round::Last);
            }
        }
        let held =
            self.table.set_aside() + self.next.set_aside() + self.rows.bytes() + 2 * self.page.out.len();
        self.plan.selection.claim(answer.len() + 2 * held)?;
        Ok(Round::Paused(Box::new(|site, _, answer| self.go_on(site, answer))))
    }

    /// Gives a `row` to the next stage, or makes it a result.
    fn pass_on(&mut self, row: Row, budget: &mut Budget) -> Result<(), CmdError> {
        if let Some(stage) = self.plan.stages.get(self.stage + 1) {
            return self.next.offer(stage, row, budget, |_, _| Ok(()));
        }
        if !expression::all_hold(&self.plan.last_filters, &row.values, budget)? {
            self.total = self.total.saturating_sub(1);
            return Ok(());
        }
        let mut fields = Vec::from_iter(
            row.values.into_iter().zip(&self.plan.names).filter_map(|(value, name)| value.named(name)),
        );
        add_fields(&mut fields, row.other_fields);
        budget.spend(fields.iter().map(Named::bytes).sum());
        match self.plan.cursor {
            Some(_) => self.rows.push(&postcard::to_vec(&fields).expect("plain data")),
            None => self.page.add(&fields),
        }
        Ok(())
    }

    fn end(self, site: &mut Site) -> Result<(), CmdError> {
        match self.plan.cursor {
            Some(paging) => cursor::open(site, self.index, self.rows, paging, self.total, self.is_partial)?,
            None => self.page.write(site.out, self.total, self.is_partial),
        }
        Ok(())
    }
}

/// The rows of a reply.
struct Page {
    out: Output,
    rows: usize,
}

impl Page {
    fn new(proto: Proto) -> Page {
        Page { out: Output::new(proto), rows: 0 }
    }

    fn add(&mut self, fields: &[Named]) {
        self.rows += 1;
        if self.out.proto == Proto::Resp2 {
            return write_fields(&mut self.out, fields);
        }
        self.out.map(2);
        self.out.simple("extra_attributes");
        write_fields(&mut self.out, fields);
        self.out.simple("values");
        self.out.array(0);
    }

    fn write(self, out: &mut Output, total: usize, is_partial: bool) {
        write_reply(out, total, self.out, self.rows, is_partial);
    }
}
