//! The stages of an aggregation, and the rows that each holds: its groups, or the first rows of an order.
//!
//! Both are kept by *rank*, a string of bytes that identifies a row and sorts as the results do. So the tables of several nodes
//! merge, and the order does not depend on where the documents lie.

use super::expression::{self, Expression, Operand};
use crate::command::search::property::{Datum, Named, check_copy};
use crate::engine::error::CmdError;
use crate::memory;
use crate::store::budget::Budget;
use crate::store::index::ordered;
use serde::{Deserialize, Serialize};
use std::collections::btree_map::{BTreeMap, Entry};

/// Filters, and the step after them that needs all rows before it can pass any on.
pub(super) struct Stage {
    pub(super) filters: Vec<Expression>,
    pub(super) step: TableStep,
}

/// Its numbers are those of columns.
pub(super) enum TableStep {
    Group {
        keys: Vec<usize>,
        reducers: Vec<(Reducer, Option<usize>)>,
    },
    /// Each key says whether it is descending. Without keys, the rows keep their order.
    Sort {
        keys: Vec<(usize, bool)>,
        offset: usize,
        count: usize,
    },
}

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Reducer {
    Count,
    Sum,
    Min,
    Max,
    Avg,
}

/// What a reducer has made of some rows.
#[derive(Clone, Copy, Serialize, Deserialize)]
struct Partial {
    /// How many of them have a number.
    count: u64,
    value: f64,
}

impl Reducer {
    fn of(self, number: Option<f64>) -> Partial {
        let neutral = match self {
            Reducer::Min => f64::INFINITY,
            Reducer::Max => f64::NEG_INFINITY,
            Reducer::Count | Reducer::Sum | Reducer::Avg => 0.0,
        };
        Partial { count: number.is_some().into(), value: number.unwrap_or(neutral) }
    }

    fn merge(self, all: &mut Partial, more: Partial) {
        all.count += more.count;
        all.value = match self {
            Reducer::Min => all.value.min(more.value),
            Reducer::Max => all.value.max(more.value),
            Reducer::Count | Reducer::Sum | Reducer::Avg => all.value + more.value,
        };
    }

    fn result(self, Partial { count, value }: Partial) -> f64 {
        match self {
            Reducer::Sum if count == 0 => f64::NAN,
            Reducer::Avg => value / count as f64,
            Reducer::Count | Reducer::Sum | Reducer::Min | Reducer::Max => value,
        }
    }
}

#[derive(Default, Serialize, Deserialize)]
pub(super) struct Row {
    /// Empty while the row is in a table, which has it as its key.
    #[serde(with = "serde_bytes")]
    rank: Vec<u8>,
    /// By column.
    pub(super) values: Vec<Datum>,
    /// What `LOAD *` has found in a hash.
    pub(super) other_fields: Vec<Named>,
    /// By reducer, in a group that is not yet complete.
    partials: Vec<Partial>,
}

impl Row {
    /// The row of a document, with so many `columns` that are yet to be loaded. Shorter keys come first, as in FT.SEARCH.
    pub(super) fn of_key(key: &[u8], columns: usize) -> Row {
        let rank = [&(key.len() as u32).to_be_bytes(), key].concat();
        Row { rank, values: vec![Datum::Missing; columns], ..Row::default() }
    }

    /// Its memory in a table, whose nodes are half empty at worst.
    fn bytes(&self) -> usize {
        2 * size_of::<(Vec<u8>, Row)>()
            + self.rank.len()
            + self.values.iter().map(Datum::bytes).sum::<usize>()
            + self.other_fields.iter().map(Named::bytes).sum::<usize>()
            + size_of_val(&*self.partials)
    }

    /// The time that it takes to make it, or to pass it on.
    pub(super) fn cost_ns(&self) -> usize {
        self.bytes()
    }
}

impl Stage {
    /// How many of its first rows it does not pass on.
    pub(super) fn skipped(&self) -> usize {
        if let TableStep::Sort { offset, .. } = self.step { offset } else { 0 }
    }

    /// The most rows that it needs.
    fn needed(&self) -> usize {
        if let TableStep::Sort { offset, count, .. } = self.step {
            offset.saturating_add(count)
        } else {
            usize::MAX
        }
    }

    fn reducers(&self) -> impl Iterator<Item = Reducer> {
        let all = if let TableStep::Group { reducers, .. } = &self.step { &**reducers } else { &[] };
        all.iter().map(|(reducer, _)| *reducer)
    }

    /// Gives a `row` of its complete table the results of the reducers.
    pub(super) fn finish(&self, mut row: Row) -> Row {
        let results = self.reducers().zip(std::mem::take(&mut row.partials));
        row.values.extend(results.map(|(reducer, partial)| Datum::Number(reducer.result(partial))));
        row
    }
}

#[derive(Default)]
pub(super) struct Table {
    rows: BTreeMap<Vec<u8>, Row>,
    /// How many rows have passed the filters of its stage.
    pub(super) offered: usize,
    bytes: usize,
    aside: memory::Aside,
}

impl Table {
    pub(super) fn len(&self) -> usize {
        self.rows.len()
    }

    /// The number of rows that its `stage` would pass on without a limit.
    pub(super) fn total(&self, stage: &Stage) -> usize {
        if let TableStep::Group { .. } = stage.step { self.len() } else { self.offered }
    }

    /// Keeps its present bytes from counting against `maxmemory`, and returns them: a search must not evict what it finds.
    pub(super) fn set_aside(&self) -> usize {
        self.aside.set(self.bytes);
        self.bytes
    }

    /// Runs a `stage` on a `row`. `complete` is called if the row itself is kept.
    pub(super) fn offer(
        &mut self,
        stage: &Stage,
        mut row: Row,
        budget: &mut Budget,
        complete: impl FnOnce(&mut Row, &mut Budget) -> Result<(), CmdError>,
    ) -> Result<(), CmdError> {
        budget.spend(row.cost_ns());
        if !expression::all_hold(&stage.filters, &row.values, budget)? {
            return Ok(());
        }
        self.offered += 1;
        match &stage.step {
            TableStep::Group { keys, reducers } => row = group_of(row, keys, reducers),
            TableStep::Sort { keys, .. } => {
                sort(&mut row, keys)?;
                let is_better = self.rows.last_key_value().is_some_and(|(worst, _)| row.rank < *worst);
                if self.len() == stage.needed() && !is_better {
                    return Ok(());
                }
                complete(&mut row, budget)?;
            }
        }
        self.merge(stage, row, budget);
        Ok(())
    }

    /// Adds a `row` that has been through the `stage`, here or at another node.
    pub(super) fn merge(&mut self, stage: &Stage, mut row: Row, budget: &mut Budget) {
        budget.spend(row.cost_ns());
        let bytes = row.bytes();
        match self.rows.entry(std::mem::take(&mut row.rank)) {
            Entry::Occupied(mut same) => {
                for ((reducer, all), more) in
                    stage.reducers().zip(&mut same.get_mut().partials).zip(row.partials)
                {
                    reducer.merge(all, more);
                }
            }
            Entry::Vacant(place) => {
                place.insert(row);
                self.bytes += bytes;
            }
        }
        if self.len() > stage.needed()
            && let Some((rank, worst)) = self.rows.pop_last()
        {
            self.bytes -= rank.len() + worst.bytes();
        }
    }

    pub(super) fn take_first(&mut self) -> Option<Row> {
        let (rank, row) = self.rows.pop_first()?;
        self.bytes -= rank.len() + row.bytes();
        Some(Row { rank, ..row })
    }
}

/// The group that has only this `row`.
fn group_of(mut row: Row, keys: &[usize], reducers: &[(Reducer, Option<usize>)]) -> Row {
    let mut group = Row {
        values: Vec::with_capacity(keys.len()),
        partials: Vec::with_capacity(reducers.len()),
        ..Row::default()
    };
    for (reducer, column) in reducers {
        // COUNT has no column, and adds up ones.
        let number = column.map_or(Some(1.0), |column| Operand::of(&row.values[column]).number());
        group.partials.push(reducer.of(number.filter(|number| !number.is_nan())));
    }
    for key in keys {
        let value = match std::mem::take(&mut row.values[*key]) {
            Datum::Missing => Datum::Null,
            value => value,
        };
        add_to_rank(&mut group.rank, &value, false);
        group.values.push(value);
    }
    group
}

/// Gives a `row` its rank by these `keys`. Its earlier rank breaks ties, in the direction of the last key.
fn sort(row: &mut Row, keys: &[(usize, bool)]) -> Result<(), CmdError> {
    let Some((_, is_reversed)) = keys.last() else { return Ok(()) };
    let earlier = std::mem::take(&mut row.rank);
    for (column, is_descending) in keys {
        add_to_rank(&mut row.rank, &row.values[*column], *is_descending);
        check_copy(row.rank.len())?;
    }
    row.rank.extend(earlier.into_iter().map(|byte| if *is_reversed { !byte } else { byte }));
    Ok(())
}

/// Nulls sort before numbers, and these before texts. What is missing or NaN comes last in both directions.
fn add_to_rank(rank: &mut Vec<u8>, value: &Datum, is_descending: bool) {
    let start = rank.len();
    match value {
        Datum::Missing => return rank.push(u8::MAX),
        Datum::Number(number) if number.is_nan() => return rank.push(u8::MAX),
        Datum::Null => rank.push(1),
        Datum::Number(number) | Datum::Spelled(number, _) => {
            rank.push(2);
            rank.extend(ordered(*number).to_be_bytes());
            // Large ids differ only in digits that a float lacks.
            if number.abs() >= (1u64 << f64::MANTISSA_DIGITS) as f64 {
                add_text(rank, if let Datum::Spelled(_, text) = value { text } else { &[] });
            }
        }
        Datum::Text(text) => {
            rank.push(3);
            add_text(rank, text);
        }
    }
    if is_descending {
        rank[start..].iter_mut().for_each(|byte| *byte = !*byte);
    }
}

/// Two zeros end a text, so a zero within it is followed by 1.
fn add_text(rank: &mut Vec<u8>, text: &[u8]) {
    for part in text.split(|byte| *byte == 0) {
        rank.extend_from_slice(part);
        rank.extend([0, 1]);
    }
    *rank.last_mut().expect("even an empty text has one part") = 0;
}
