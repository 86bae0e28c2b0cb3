//! The small encoding of a sorted set: its members in a listpack and its scores in an array, both in order.
//!
//! Redis keeps both in one listpack, with fractions as text. Apart, a score takes 2 to 8 bytes instead of 2 to 26, is
//! found by binary search, and is never parsed.

use super::scores::Scores;
use super::{ScoreRange, ZSetLimits};
use crate::defrag::Mover;
use crate::prefetch::prefetch_lines;
use crate::types::listpack::{self, Draft, Element, Listpack};
use shoal_base::text::number::format_f64;
use std::ops::Range;

/// Maximum size of a score in a dumped listpack, in bytes.
const SCORE_BYTES: usize = 32;

/// Invariant: there are as many scores as members, and together they fit into one listpack.
#[derive(Clone)]
pub(super) struct Small {
    members: Listpack,
    scores: Scores,
}

/// Where a member is, or belongs. Valid until the set changes.
#[derive(Clone, Copy)]
pub(super) struct Place {
    pub(crate) rank: usize,
    /// The position in the listpack.
    position: usize,
}

impl Small {
    pub(crate) fn new() -> Small {
        Small { members: Listpack::new(), scores: Scores::new() }
    }

    /// A set of `members`, which must be unique and in order; `None` if it would not be small.
    pub(crate) fn of<'a>(
        members: impl Iterator<Item = (Element<'a>, f64)> + Clone,
        limits: ZSetLimits,
    ) -> Option<Small> {
        let lens = members.clone().map(|(member, _)| member.text_len());
        let (count, longest) = lens.fold((0, 0), |(count, longest), len| (count + 1, len.max(longest)));
        let most = Draft::most_bytes(longest + SCORE_BYTES).saturating_mul(count);
        let fits = count <= limits.max_listpack_entries
            && longest <= limits.max_listpack_value
            && most < Listpack::MAX_BYTES / 2;
        fits.then(|| {
            let mut draft = Draft::new(Draft::most_bytes(longest) * count);
            members.clone().for_each(|(member, _)| draft.push(member));
            Small { members: draft.finish(), scores: Scores::of(members.map(|(_, score)| score)) }
        })
    }

    /// Alternating members and scores, as Redis dumps them: a score is an integer if it is one and not huge, otherwise
    /// text.
    pub(crate) fn to_listpack(&self) -> Listpack {
        const HUGE: f64 = (1u64 << 62) as f64;
        let (mut draft, mut text) = (Draft::new(self.allocated_bytes() + 2 * self.len()), Vec::new());
        for (member, score) in self.iter(0..self.len(), false) {
            draft.push(member);
            if score.trunc() == score && score.abs() <= HUGE {
                draft.push(score as i64);
            } else {
                text.clear();
                format_f64(score, &mut text);
                draft.push(&text);
            }
        }
        draft.finish()
    }

    #[inline]
    pub(crate) fn len(&self) -> usize {
        self.scores.len()
    }

    pub(crate) fn allocated_bytes(&self) -> usize {
        self.members.byte_len() + self.scores.byte_len()
    }

    /// Prefetches the first `lines` cache lines of the members, and their scores.
    #[inline]
    pub(crate) fn prefetch(&self, lines: usize) {
        prefetch_lines(self.members.start(), lines);
        prefetch_lines(self.scores.start(), lines.div_ceil(2));
    }

    /// Whether the set stays small with `member`, which is new.
    pub(crate) fn has_room(&self, member: &[u8], limits: ZSetLimits) -> bool {
        self.len() < limits.max_listpack_entries
            && member.len() <= limits.max_listpack_value
            && self.members.fits(member.len() + (self.len() + 1) * SCORE_BYTES)
    }

    /// Where `member` is, and its score.
    pub(crate) fn find(&self, member: &[u8]) -> Option<(Place, f64)> {
        let (position, rank) = self.members.locate(member)?;
        Some((Place { rank, position }, self.scores.at(rank)))
    }

    /// Inserts a member that is not in the set.
    pub(crate) fn insert(&mut self, member: &[u8], score: f64) {
        debug_assert!(!score.is_nan());
        let Place { rank, position } = self.place_for(member, score);
        self.members.insert_before(position, member);
        self.scores.splice(rank..rank, Some(score));
        debug_assert_eq!(self.members.len(), self.scores.len());
    }

    /// Changes the score of `member`, which is at `place`.
    pub(crate) fn rescore(&mut self, place: Place, member: &[u8], score: f64) {
        let rank = place.rank;
        let stays = (rank == 0 || self.scores.at(rank - 1) < score)
            && (rank + 1 == self.len() || score < self.scores.at(rank + 1));
        if stays {
            self.scores.splice(rank..rank + 1, Some(score));
        } else {
            self.remove(place);
            self.insert(member, score);
        }
    }

    pub(crate) fn remove(&mut self, Place { rank, position }: Place) {
        self.members.remove_at(position, 1);
        self.scores.splice(rank..rank + 1, None);
    }

    /// Removes the members of `ranks`, which must exist.
    pub(crate) fn remove_ranks(&mut self, ranks: Range<usize>) {
        self.members.remove_range(ranks.start as isize, ranks.len());
        self.scores.splice(ranks, None);
        debug_assert_eq!(self.members.len(), self.scores.len());
    }

    /// The ranks of the first score that is not below `range`, and of the first that is above it.
    pub(crate) fn score_ranks(&self, range: &ScoreRange) -> Range<usize> {
        let start = self.scores.count_while(|score| range.is_after(score));
        start..self.scores.count_while(|score| !range.is_before(score))
    }

    /// The members of `ranks`, which must exist, with their scores.
    pub(crate) fn iter(&self, ranks: Range<usize>, reverse: bool) -> Iter<'_> {
        let first = if reverse { ranks.clone().next_back() } else { ranks.clone().next() };
        let members = match first.and_then(|rank| self.members.seek(rank as isize)) {
            Some(position) if reverse => self.members.iter_through(position),
            Some(position) => self.members.iter_from(position),
            None => listpack::Iter::default(),
        };
        Iter { members, scores: &self.scores, ranks, reverse }
    }

    fn place_for(&self, member: &[u8], score: f64) -> Place {
        let mut rank = self.scores.count_while(|other| other < score);
        let mut position = self.members.seek(rank as isize).unwrap_or(self.members.end());
        if rank == self.len() || self.scores.at(rank) != score {
            return Place { rank, position };
        }
        // A binary search among the members with this score.
        let mut end = self.scores.count_while(|other| other <= score);
        while rank < end {
            let middle = rank.midpoint(end);
            let at = self.members.pass(position, middle - rank);
            if self.members.at(at).cmp_text(member.into()).is_lt() {
                (rank, position) = (middle + 1, self.members.end_of(at));
            } else {
                end = middle;
            }
        }
        Place { rank, position }
    }

    /// Offers its memory.
    pub(super) fn defragment(&mut self, mover: &mut Mover) {
        self.members.defragment(mover);
        self.scores.defragment(mover);
    }
}

/// Iterator over members with their scores, in one direction.
#[derive(Clone)]
pub(super) struct Iter<'z> {
    /// Begins, or with `reverse` ends, as `ranks` do.
    members: listpack::Iter<'z>,
    scores: &'z Scores,
    ranks: Range<usize>,
    reverse: bool,
}

impl<'z> Iterator for Iter<'z> {
    type Item = (Element<'z>, f64);

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        self.nth(0)
    }

    #[inline]
    fn nth(&mut self, n: usize) -> Option<Self::Item> {
        let (rank, member) = if self.reverse {
            (self.ranks.nth_back(n)?, self.members.nth_back(n)?)
        } else {
            (self.ranks.nth(n)?, self.members.nth(n)?)
        };
        Some((member, self.scores.at(rank)))
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        self.ranks.size_hint()
    }
}
