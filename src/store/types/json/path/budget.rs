//! What the paths of one request may cost. They cannot pause, and `$..*..*..*` is short although its work multiplies with each step.
//!
//! Paths that go over a document only a few times may take as long as its size requires. All others get a fraction of a second,
//! however large the document is. The unit is a *visit* of a value.

use super::{Json, Path, PathError};
use crate::memory;

/// The time of a visit.
pub(crate) const VISIT_NS: usize = 20;

/// The visits that any request may make.
const BASE_VISITS: usize = 5_000_000;
/// Up to so many [passes](super::passes) over a document, each byte of its text allows further visits.
const FEW_PASSES: usize = 16;
const VISITS_PER_BYTE: usize = 8;
/// If only the paths together make more passes, a byte allows so many visits, up to about half a second's worth.
const SHARED_VISITS_PER_BYTE: usize = 64;
const MAX_SHARED_VISITS: usize = 25_000_000;
/// If one path makes more passes, a byte allows two visits, up to so many.
const MAX_FURTHER_VISITS: usize = 5_000_000;
/// Each of the first steps of a path brings the visits for a lookup, so a request may have any number of simple paths.
const FREE_STEPS: usize = 8;
const VISITS_PER_STEP: usize = 20;

pub(crate) struct Budget {
    spent: usize,
    allowed: usize,
    /// The part of `allowed` that does not depend on the documents.
    base: usize,
    /// The length of the documents' texts.
    bytes: usize,
    /// The passes over the latest document.
    passes: usize,
    /// A bound of `allowed` that counts regular expressions at their worst. Replicas of 0.2.0 refuse a write beyond it.
    nominal: usize,
    pub(super) matches: usize,
    /// The matches that are allowed besides those for the size of a document.
    spare_matches: usize,
    /// The memory of the paths that were parsed, apart from short and simple ones.
    parsed_bytes: usize,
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
            matches: spare_matches,
            spare_matches,
            parsed_bytes: 0,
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
        self.matches += value.text_len() / 2;
    }

    pub fn spent(&self) -> usize {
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
        self.require(visits <= BASE_VISITS && self.spent <= self.allowed)
    }

    /// A test of whether so many bytes can be allocated.
    pub(super) fn has_room(&self) -> fn(usize) -> bool {
        if self.is_limited { |bytes| memory::has_room(2 * bytes) } else { |_| true }
    }

    /// Counts the memory of something that is parsed, and the time for that.
    pub(super) fn parse(&mut self, bytes: usize) -> Result<(), PathError> {
        self.parsed_bytes += bytes;
        self.spend(bytes / 16)?;
        if self.has_room()(self.parsed_bytes) { Ok(()) } else { Err(PathError::NoMemory) }
    }

    /// Has `search` apply a `path` to a `document`. It cannot use what other documents have left over.
    pub(super) fn apply<R>(
        &mut self,
        path: &Path,
        document: &Json,
        search: impl FnOnce(&mut Budget) -> R,
    ) -> R {
        self.passes = self.passes.saturating_add(path.passes);
        self.base += VISITS_PER_STEP * path.steps.len().min(FREE_STEPS);
        let further = if path.passes > FEW_PASSES {
            MAX_FURTHER_VISITS.min(2 * self.bytes)
        } else if self.is_repetitive() {
            MAX_SHARED_VISITS.min(SHARED_VISITS_PER_BYTE * self.bytes)
        } else {
            VISITS_PER_BYTE * self.bytes
        };
        let bytes = document.text_len();
        self.nominal = self.spent.saturating_add(10_000_000 + 64 * bytes);
        self.allowed = self.nominal.min(self.base + further);
        let of_others = (self.matches + 1).saturating_sub(self.spare_matches + bytes / 2);
        self.matches = self.matches + 1 - of_others;
        let result = search(self);
        self.matches += of_others;
        result
    }

    #[inline]
    fn require(&self, is_within: bool) -> Result<(), PathError> {
        if is_within || !self.is_limited { Ok(()) } else { Err(PathError::TooCostly) }
    }
}

/// Gives a row of like items up once it is plain that the budget will not last, and not only when all is spent.
#[derive(Default)]
pub(crate) struct Forecast {
    /// What had been spent before the last item.
    spent: usize,
    /// How many items in a row have cost far too much for the rest.
    costly_items: u8,
}

impl Forecast {
    /// Must be called before each item, with the number of those `left` after it.
    #[inline]
    pub fn check(&mut self, budget: &Budget, left: usize) -> Result<(), PathError> {
        const MAX_COSTLY_ITEMS: u8 = 4;
        let rest = (budget.spent - std::mem::replace(&mut self.spent, budget.spent)).saturating_mul(left);
        self.costly_items = if rest / 4 > budget.allowed { self.costly_items.saturating_add(1) } else { 0 };
        // A legacy path ends at its first match, which may be near.
        budget.require(
            self.costly_items <= MAX_COSTLY_ITEMS
                || !budget.is_repetitive()
                || budget.spent < BASE_VISITS / 5,
        )
    }
}
