//! Where the scan goes on for each index that is not yet built.
//!
//! After a restart thousands of indexes share one scan, so a cursor is kept for a range of positions, not for each.

use std::collections::BTreeMap;
use std::ops::Range;

/// The end and the cursor of each range, by its start. Invariant: no two ranges overlap.
#[derive(Default)]
pub(super) struct Scans(BTreeMap<usize, (usize, u64)>);

impl Scans {
    /// `None` if the index at `position` is built.
    pub(super) fn cursor(&self, position: usize) -> Option<u64> {
        let (_, &(end, cursor)) = self.0.range(..=position).next_back()?;
        (position < end).then_some(cursor)
    }

    /// The first cursor, and in order all positions that have it. These can share a scan.
    pub(super) fn first(&self) -> Option<(u64, Vec<Range<usize>>)> {
        let &(_, first) = self.0.values().next()?;
        let alike = self.0.iter().filter(|(_, (_, cursor))| *cursor == first);
        Some((first, alike.map(|(start, (end, _))| *start..*end).collect()))
    }

    pub(super) fn restart(&mut self, position: usize) {
        self.set(position..position + 1, Some(0));
    }

    /// Gives these `positions` a cursor, or ends their scan.
    pub(super) fn set(&mut self, positions: Range<usize>, cursor: Option<u64>) {
        if positions.is_empty() {
            return;
        }
        self.split_at(positions.start);
        self.split_at(positions.end);
        self.0.extract_if(positions.clone(), |_, _| true).for_each(drop);
        debug_assert!(
            self.0.range(..positions.end).next_back().is_none_or(|(_, (end, _))| *end <= positions.start),
            "a range overlaps these positions"
        );
        let Some(cursor) = cursor else { return };
        match self.0.range_mut(..positions.start).next_back() {
            Some((_, before)) if *before == (positions.start, cursor) => before.0 = positions.end,
            _ => _ = self.0.insert(positions.start, (positions.end, cursor)),
        }
    }

    fn split_at(&mut self, position: usize) {
        if let Some((_, (end, cursor))) = self.0.range_mut(..position).next_back()
            && *end > position
        {
            let rest = (std::mem::replace(end, position), *cursor);
            self.0.insert(position, rest);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_position_has_the_cursor_that_it_was_last_given() {
        let (mut scans, mut expected, mut rng) = (Scans::default(), [None; 16], fastrand::Rng::with_seed(1));
        for _ in 0..5000 {
            let start = rng.usize(..12);
            let positions = start..start + rng.usize(..5);
            let cursor = rng.u64(..3).checked_sub(1);
            expected[positions.clone()].fill(cursor);
            scans.set(positions, cursor);
            assert_eq!(std::array::from_fn(|at| scans.cursor(at)), expected);
            let (first, alike) = scans.first().unwrap_or_default();
            assert!(alike.into_iter().flatten().eq((0..16).filter(|at| expected[*at] == Some(first))));
        }
    }
}
