//! The scores of a small sorted set: an array in which all have the narrowest [`Width`] that holds them exactly.
//!
//! ```text
//! bytes of the block u32 LE | width u8 | scores, ascending, LE
//! ```
//!
//! Removals do not narrow them: a set that once had a fraction is likely to get another. -0 loses its sign, as in
//! the listpacks of Redis.

use crate::defrag::Mover;
use crate::types::block::Block;
use std::ops::Range;

/// Where the width is stored.
const WIDTH_AT: usize = 4;
/// Size of the header in bytes.
const HEADER: usize = WIDTH_AT + 1;

/// The type as which scores are stored.
#[derive(Clone, Copy)]
enum Width {
    I16,
    I32,
    F32,
    F64,
}

impl Width {
    /// From the narrowest to the widest.
    const ALL: [Width; 4] = [Width::I16, Width::I32, Width::F32, Width::F64];

    #[inline]
    fn bytes(self) -> usize {
        match self {
            Width::I16 => 2,
            Width::I32 | Width::F32 => 4,
            Width::F64 => 8,
        }
    }

    #[inline]
    fn holds(self, score: f64) -> bool {
        match self {
            Width::I16 => f64::from(score as i16) == score,
            Width::I32 => f64::from(score as i32) == score,
            Width::F32 => f64::from(score as f32) == score,
            Width::F64 => true,
        }
    }

    /// Reads the score at the start of `bytes`.
    #[inline]
    fn read(self, bytes: &[u8]) -> f64 {
        fn first<const N: usize>(bytes: &[u8]) -> [u8; N] {
            *bytes.first_chunk().expect("a score for every rank")
        }
        match self {
            Width::I16 => i16::from_le_bytes(first(bytes)).into(),
            Width::I32 => i32::from_le_bytes(first(bytes)).into(),
            Width::F32 => f32::from_le_bytes(first(bytes)).into(),
            Width::F64 => f64::from_le_bytes(first(bytes)),
        }
    }

    /// Fills `place` with a score that this width holds.
    #[inline]
    fn write(self, score: f64, place: &mut [u8]) {
        // The sum of -0 and 0 is 0.
        let score = score + 0.0;
        match self {
            Width::I16 => place.copy_from_slice(&(score as i16).to_le_bytes()),
            Width::I32 => place.copy_from_slice(&(score as i32).to_le_bytes()),
            Width::F32 => place.copy_from_slice(&(score as f32).to_le_bytes()),
            Width::F64 => place.copy_from_slice(&score.to_le_bytes()),
        }
    }
}

/// Scores by rank. None is NaN.
#[derive(Clone)]
pub(super) struct Scores {
    bytes: Block,
}

impl Scores {
    /// No scores.
    pub(crate) fn new() -> Scores {
        Scores { bytes: Block::of(&[0; HEADER]) }
    }

    /// These scores, with a single allocation.
    pub(crate) fn of(scores: impl Iterator<Item = f64> + Clone) -> Scores {
        let holds_all = |width: &Width| scores.clone().all(|score| width.holds(score));
        let width = Width::ALL.into_iter().find(holds_all).unwrap_or(Width::F64);
        let mut bytes = vec![0; HEADER + scores.clone().count() * width.bytes()];
        bytes[WIDTH_AT] = width as u8;
        let places = bytes[HEADER..].chunks_exact_mut(width.bytes());
        places.zip(scores).for_each(|(place, score)| width.write(score, place));
        Scores { bytes: Block::of(&bytes) }
    }

    /// The address of the block. Does not access the block.
    #[inline]
    pub(crate) fn start(&self) -> *const u8 {
        self.bytes.start()
    }

    /// Size of the block in bytes.
    pub(crate) fn byte_len(&self) -> usize {
        self.bytes.len()
    }

    #[inline]
    pub(crate) fn len(&self) -> usize {
        (self.bytes.len() - HEADER) >> self.width().bytes().ilog2()
    }

    /// The score at `rank`, which must exist.
    #[inline]
    pub(crate) fn at(&self, rank: usize) -> f64 {
        self.width().read(&self.bytes[self.offset(rank)..])
    }

    /// The number of scores at the start for which `is_low` holds. It must hold for none after those.
    #[inline]
    pub(crate) fn count_while(&self, is_low: impl Fn(f64) -> bool) -> usize {
        let (mut low, mut high) = (0, self.len());
        while low < high {
            let middle = low.midpoint(high);
            (low, high) = if is_low(self.at(middle)) { (middle + 1, high) } else { (low, middle) };
        }
        low
    }

    /// Replaces the scores of `ranks` with one, or with none.
    pub(crate) fn splice(&mut self, ranks: Range<usize>, score: Option<f64>) {
        let (width, at) = (self.width(), self.offset(ranks.start));
        if score.is_some_and(|score| !width.holds(score)) {
            let old = |ranks: Range<usize>| ranks.map(|rank| self.at(rank));
            *self = Scores::of(old(0..ranks.start).chain(score).chain(old(ranks.end..self.len())));
            return;
        }
        self.bytes.resize_span(at, ranks.len() * width.bytes(), score.map_or(0, |_| width.bytes()));
        if let Some(score) = score {
            width.write(score, self.bytes.part_mut(at..at + width.bytes()));
        }
    }

    #[inline]
    fn width(&self) -> Width {
        Width::ALL[usize::from(self.bytes[WIDTH_AT]) % Width::ALL.len()]
    }

    #[inline]
    fn offset(&self, rank: usize) -> usize {
        HEADER + rank * self.width().bytes()
    }

    /// Offers its memory.
    pub(super) fn defragment(&mut self, mover: &mut Mover) {
        self.bytes.defragment(mover);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn all(scores: &Scores) -> Vec<f64> {
        (0..scores.len()).map(|rank| scores.at(rank)).collect()
    }

    #[test]
    fn scores_take_the_narrowest_width_that_holds_them_all() {
        for (added, bytes) in [
            (&[-32_768.0, 0.0, 32_767.0][..], 2),
            (&[1.0, 32_768.0], 4),
            (&[1.0, 2_147_483_647.0], 4),
            (&[f64::NEG_INFINITY, 1.5, 70_000.0, f64::INFINITY], 4),
            (&[1.5, 2_147_483_647.0], 8),
            (&[0.1, 1.0], 8),
            (&[1.0, 1_700_000_000_001.0], 8),
            (&[5e-324, 1.0, f64::MAX], 8),
        ] {
            let (mut appended, mut prepended) = (Scores::new(), Scores::new());
            added.iter().enumerate().for_each(|(rank, score)| appended.splice(rank..rank, Some(*score)));
            added.iter().rev().for_each(|score| prepended.splice(0..0, Some(*score)));
            for scores in [appended, prepended, Scores::of(added.iter().copied())] {
                assert_eq!((all(&scores), scores.byte_len()), (added.to_vec(), HEADER + added.len() * bytes));
            }
        }
    }

    #[test]
    fn a_replaced_score_may_need_another_width() {
        let mut scores = Scores::of([1.0, 2.0, 3.0, 4.0].into_iter());
        scores.splice(1..2, Some(2.1));
        scores.splice(2..3, None);
        assert_eq!(all(&scores), [1.0, 2.1, 4.0]);
    }

    #[test]
    fn zero_has_no_sign_in_any_width() {
        for other in [1.0, 1e5, 1.5, 1.1] {
            assert!(Scores::of([-0.0, other].into_iter()).at(0).is_sign_positive());
        }
    }
}
