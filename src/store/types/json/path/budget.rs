//! What the paths of one request may cost. They cannot pause, and `$..*..*..*` is short although its work multiplies with each step.
//!
//! Work in proportion to the documents is allowed, however large they are. Only a path that multiplies its work gets a fixed amount.
//! The unit is a *visit* of a value.

use super::{Json, Path, PathError};
use shoal_base::memory;

/// The time of a visit.
pub(crate) const VISIT_NS: usize = 20;

/// The visits that any request may make.
const BASE_VISITS: usize = 5_000_000;
/// A path gets so many more, and some for each byte of the documents' text.
const FURTHER_VISITS: usize = 5_000_000;
const VISITS_PER_BYTE: usize = 64;
/// Beyond about half a second's worth, a byte allows only the visits for a few passes.
const MAX_GENEROUS_VISITS: usize = 20_000_000;
const MIN_VISITS_PER_BYTE: usize = 8;
/// With more [passes](super::passes) over a document, a [`Forecast`] may end the work early.
const FEW_PASSES: usize = 16;
/// A path with more passes gets two visits for a byte, up to [`FURTHER_VISITS`].
const MANY_PASSES: usize = 1000;
/// A join is quadratic if it goes through a list of more than so many visits for more than so many items.
const SHORT_LIST_VISITS: usize = 2000;
const FEW_ITEMS: usize = 256;
/// Each of the first steps of a path brings the visits for a lookup, so a request may have any number of simple paths.
const FREE_STEPS: usize = 8;
const VISITS_PER_STEP: usize = 20;

pub struct Budget {
    spent: usize,
    allowed: usize,
    /// The part of `allowed` that does not depend on the documents.
    base: usize,
    /// The length of the documents' texts.
    bytes: usize,
    /// The passes over the latest document.
    passes: usize,
    /// A bound of `allowed` that counts regular expressions at their worst.
    nominal: usize,
    /// How often the present path has gone through a long list for a join, and the visits for that.
    long_lists: usize,
    long_list_visits: usize,
    /// The matches that the present path has left.
    pub(super) matches: usize,
    /// The matches that are allowed besides those for the size of a document.
    spare_matches: usize,
    /// The memory of the paths that were parsed, apart from short and simple ones.
    parsed_bytes: usize,
    /// A bound of `allowed`, however large the documents are.
    max_visits: usize,
    is_limited: bool,
}

impl Budget {
    fn new(spare_matches: usize) -> Budget {
        Budget {
            spent: 0,
            allowed: BASE_VISITS,
            base: BASE_VISITS,
            bytes: 0,
            passes: 0,
            nominal: usize::MAX,
            long_lists: 0,
            long_list_visits: 0,
            matches: spare_matches,
            spare_matches,
            parsed_bytes: 0,
            max_visits: usize::MAX,
            is_limited: true,
        }
    }

    pub fn of_read() -> Budget {
        Budget::new(1_000_000)
    }

    /// Allows fewer repeated matches, as each may rewrite a block.
    pub fn of_write() -> Budget {
        Budget::new(10_000)
    }

    /// For a write or a definition that has succeeded before, perhaps under other limits.
    pub fn unlimited() -> Budget {
        Budget { is_limited: false, ..Budget::new(usize::MAX / 2) }
    }

    /// The same budget, which ends after `max_visits` at the latest.
    pub fn up_to(self, max_visits: usize) -> Budget {
        Budget { max_visits, allowed: self.allowed.min(max_visits), ..self }
    }

    /// For a read of one `document`.
    pub fn of(document: &Json) -> Budget {
        let mut budget = Budget::of_read();
        budget.add(document);
        budget
    }

    /// Allows for a `document` that the request has not met before.
    pub fn add(&mut self, document: &Json) {
        self.add_value(document);
        self.passes = 0;
    }

    /// Allows for a `value` that has become a part of a document.
    pub fn add_value(&mut self, value: &Json) {
        self.bytes += value.text_len();
    }

    pub(crate) fn spent(&self) -> usize {
        self.spent
    }

    pub fn parsed_bytes(&self) -> usize {
        self.parsed_bytes
    }

    /// Whether the paths go over a document many times.
    pub fn is_repetitive(&self) -> bool {
        self.is_limited && self.passes > FEW_PASSES
    }

    /// Counts work.
    #[inline]
    pub fn spend(&mut self, visits: usize) -> Result<(), PathError> {
        self.spent = self.spent.saturating_add(visits);
        self.require(self.spent <= self.allowed)
    }

    /// Counts work that takes so many `visits` only at worst.
    pub(super) fn risk(&mut self, visits: usize) -> Result<(), PathError> {
        self.nominal = self.nominal.saturating_sub(visits);
        self.allowed = self.allowed.min(self.nominal);
        self.require(visits <= BASE_VISITS.min(self.max_visits) && self.spent <= self.allowed)
    }

    /// Notes that an operand which is the same for all items has taken so many `visits`. By the document's size alone, long
    /// strings would pay for minutes of a quadratic join.
    pub(super) fn note_join(&mut self, visits: usize) -> Result<(), PathError> {
        if visits > SHORT_LIST_VISITS {
            self.long_lists += 1;
            self.long_list_visits += visits;
        }
        self.require(self.long_lists <= FEW_ITEMS || self.long_list_visits <= BASE_VISITS + FURTHER_VISITS)
    }

    /// A test of whether so many bytes can be allocated.
    pub(super) fn has_room(&self) -> fn(usize) -> bool {
        if self.is_limited { |bytes| memory::has_room(2 * bytes) } else { |_| true }
    }

    /// Counts the memory of something that is parsed, and the time for that.
    pub(super) fn parse(&mut self, bytes: usize) -> Result<(), PathError> {
        self.parsed_bytes += bytes;
        self.spend(bytes / 16)?;
        if self.has_room()(self.parsed_bytes) { Ok(()) } else { Err(PathError::NoMemory(self.parsed_bytes)) }
    }

    /// Sets the limits for applying a `path` to a `document`.
    pub(super) fn begin(&mut self, path: &Path, document: &Json) {
        self.passes = self.passes.saturating_add(path.passes);
        self.base += VISITS_PER_STEP * path.steps.len().min(FREE_STEPS);
        let generous = MAX_GENEROUS_VISITS.min(VISITS_PER_BYTE * self.bytes);
        let further = match path.passes {
            ..=MANY_PASSES => FURTHER_VISITS + generous.max(MIN_VISITS_PER_BYTE * self.bytes),
            _ => FURTHER_VISITS.min(2 * self.bytes),
        };
        // It cannot use what other documents have left over.
        self.nominal =
            self.spent.saturating_add(BASE_VISITS + FURTHER_VISITS + VISITS_PER_BYTE * document.text_len());
        self.allowed = self.nominal.min(self.base + further).min(self.max_visits);
        self.matches = self.spare_matches + document.text_len() / 2;
        (self.long_lists, self.long_list_visits) = (0, 0);
    }

    #[inline]
    fn require(&self, is_within: bool) -> Result<(), PathError> {
        if is_within || !self.is_limited { Ok(()) } else { Err(PathError::TooCostly) }
    }
}

/// Gives a row of like items up once it is plain that the budget will not last, and not only when all is spent.
#[derive(Default)]
pub struct Forecast {
    /// What had been spent before the last item, and what its size excuses.
    spent: usize,
    /// How many items in a row have cost far too much for the rest.
    costly_items: u8,
}

impl Forecast {
    /// Notes that the present item has so many `bytes`. Work in proportion to them says nothing about the other items.
    pub(super) fn excuse(&mut self, bytes: usize) {
        self.spent += VISITS_PER_BYTE * bytes;
    }

    /// Must be called before each item, with the number of those `left` after it.
    #[inline]
    pub fn check(&mut self, budget: &Budget, left: usize) -> Result<(), PathError> {
        const MAX_COSTLY_ITEMS: u8 = 4;
        let cost = budget.spent.saturating_sub(std::mem::replace(&mut self.spent, budget.spent));
        let rest = cost.saturating_mul(left);
        self.costly_items = if rest / 2 > budget.allowed { self.costly_items.saturating_add(1) } else { 0 };
        // A legacy path ends at its first match, which may be near.
        budget.require(
            self.costly_items <= MAX_COSTLY_ITEMS
                || !budget.is_repetitive()
                || budget.spent < BASE_VISITS / 5,
        )
    }
}
