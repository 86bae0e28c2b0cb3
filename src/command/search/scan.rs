//! Goes through the documents of a node that match a query, in slices and within the time limit.
//!
//! A match is read while its partition is locked, so every result fulfils the query as it is returned.

use super::property::Match;
use super::selection::Selection;
use super::share::Place;
use crate::config::id;
use crate::engine::error::CmdError;
use crate::process::uptime_ns;
use crate::store::budget::Budget;
use crate::store::index::{Cursor, Value};

/// How many documents ahead vectors are prefetched.
const AHEAD: usize = 6;
/// The limit if neither the query nor `search-timeout` sets one. A client may vanish without closing its connection.
const DEFAULT_TIMEOUT_MS: u64 = 60_000;

pub(super) const TOO_COSTLY: CmdError =
    CmdError::new("SEARCH_LIMIT_OVER The query has too many terms or patterns for a document of this size");
const TIMED_OUT: CmdError = CmdError::new("SEARCH_TIMEOUT Timeout limit was reached");

#[derive(Default)]
pub(super) struct Scan {
    /// See [`Cursor::is_reversed`].
    pub(super) is_reversed: bool,
    /// Whether it has run out of time.
    pub(super) is_partial: bool,
    /// Whether it has visited matches twice, as an index was built anew in the midst of it. They count only once.
    pub(super) has_repeated: bool,
    /// The matches in the partitions that are done.
    total: usize,
    /// The position in the present partition, and the matches there.
    open: Option<(Cursor, usize)>,
    began_ms: Option<i64>,
}

impl Scan {
    /// Whether the time is up, and the node answers with what it has.
    pub(super) fn is_late(&mut self, selection: &Selection, place: &Place) -> Result<bool, CmdError> {
        let (limit_ms, now_ms) = match selection.timeout_ms {
            Some(0) => return Ok(false),
            Some(limit_ms) => (limit_ms, (uptime_ns() / 1_000_000) as i64),
            // This time stands still in a transaction or script, which only a limit that was asked for may disturb.
            None => (DEFAULT_TIMEOUT_MS, place.keys.now_ms),
        };
        if now_ms <= self.began_ms.get_or_insert(now_ms).saturating_add_unsigned(limit_ms) {
            return Ok(false);
        }
        self.is_partial = true;
        self.total += self.open.take().map_or(0, |(_, matches)| matches);
        if place.keys.state().config.choice(id::SEARCH_ON_TIMEOUT) == "return" {
            Ok(true)
        } else {
            Err(TIMED_OUT)
        }
    }

    /// Has `visit` see the next matches in a partition; returns whether it is done there.
    pub(super) fn step(
        &mut self,
        selection: &Selection,
        place: &mut Place,
        budget: &mut Budget,
        mut visit: impl FnMut(&Match, &mut Budget) -> Result<(), CmdError>,
    ) -> Result<bool, CmdError> {
        let (due_ms, allowed) = (place.keys.due_ms, place.filter);
        let (filter, prefetched) = (&selection.query.filter, selection.query.distances.first());
        let is_done = place.read(budget, |db, index, budget| {
            let outdated = self.open.take_if(|(cursor, _)| !cursor.fits(index));
            self.has_repeated |= outdated.is_some_and(|(_, matches)| matches > 0);
            let (cursor, matches) = self.open.get_or_insert_with(|| {
                let mut cursor = Cursor::new(index, filter, budget);
                cursor.is_reversed = self.is_reversed;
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
                    && selection.query.nearest.as_ref().is_none_or(|(_, target)| {
                        matches!(index.value(target.field, number), Value::Vectors(_))
                    })
                {
                    *matches += 1;
                    visit(&Match { selection, db, index, number, document, due_ms }, budget)?;
                }
            }
            Ok(cursor.is_done())
        })?;
        self.total += self.open.take_if(|_| is_done).map_or(0, |(_, matches)| matches);
        Ok(is_done)
    }

    /// Returns the number of matches, and gets ready to begin again.
    pub(super) fn take_total(&mut self) -> usize {
        self.open = None;
        std::mem::take(&mut self.total)
    }
}
