//! Finds the keys in which two copies differ, without any history.
//!
//! Both nodes make a [`Survey`]. The primary asks for the sum of all checksums, and then splits each range that differs in four, as
//! in a Merkle tree, until the range has at most one key on either side. Equal copies cost a few bytes, and a key that differs about
//! fifty.
//!
//! Only 24 bits of each sum are sent, so a difference is overlooked now and then. But in the end, the equal ranges and the differing
//! keys must add up to all 64 bits of the replica's total. If they do not, the comparison starts over with another seed.
//!
//! The replica's copy stands still meanwhile, but the primary's does not. So every key that changes counts as differing.

use super::messages::{Answer, Ask};
use super::survey::{Range, Short, Summary, Survey, lengthen, shorten};
use crate::state::keyspace::partition::{DbKey, Dbs};
use std::collections::{BTreeSet, VecDeque};

/// The most ranges of either kind in one query.
const RANGES_PER_QUERY: usize = 512;
/// An answer takes no further key once its key names have reached this many bytes.
const ANSWER_BYTES: usize = 32 << 10;
/// About how many bytes it takes to split one range.
const SPLIT_BYTES: usize = 11;
/// The traffic that any comparison may cause before it can count as [futile](Comparison::is_futile).
const FREE_BYTES: usize = 512;
/// In addition, it may cause the traffic of a full sync divided by this number.
const FREE_DIVISOR: usize = 16;

/// A comparison, at the primary.
pub(super) struct Comparison {
    survey: Survey,
    /// The summary of the replica's copy, once it has answered.
    total: Option<Summary>,
    /// The ranges to split, each with the replica's sum. Their numbers ascend.
    splits: VecDeque<(Range, u64)>,
    /// The ranges in which the replica has one key, which differs. Their numbers ascend.
    singles: VecDeque<Range>,
    /// The keys that are known to differ.
    pub(super) differing: BTreeSet<DbKey>,
    /// The number of keys that are known to be equal.
    equal: usize,
    /// The wrapping sum of the replica's checksums for the equal ranges and the differing keys found so far. It ends up
    /// equal to the replica's total unless a difference was overlooked.
    explained: u64,
    /// About how much traffic the splits have caused.
    spent_bytes: usize,
}

impl Comparison {
    pub(super) fn new(seed: u64, skipped: u64) -> Comparison {
        Comparison {
            survey: Survey::new(seed, skipped),
            total: None,
            splits: VecDeque::new(),
            singles: VecDeque::new(),
            differing: BTreeSet::new(),
            equal: 0,
            explained: 0,
            spent_bytes: 0,
        }
    }

    /// Does one slice of this node's survey; returns false if that was done already.
    pub(super) fn survey_more(&mut self, dbs: &Dbs) -> bool {
        if self.survey.is_done() {
            return false;
        }
        self.survey.advance(dbs);
        self.compare_totals(dbs);
        true
    }

    /// Starts at the root, if both surveys are done.
    fn compare_totals(&mut self, dbs: &Dbs) {
        if let Some(total) = self.total
            && self.survey.is_done()
        {
            self.compare(Range::ALL, total, dbs);
        }
    }

    pub(super) fn is_done(&self) -> bool {
        self.survey.is_done() && self.total.is_some() && self.splits.is_empty() && self.singles.is_empty()
    }

    /// Whether a comparison that is done has found all differences.
    pub(super) fn adds_up(&self) -> bool {
        self.total.is_some_and(|total| total.sum == self.explained)
    }

    /// Whether it has cost a good part of a full sync, and has found few keys that need not be sent.
    pub(super) fn is_futile(&self) -> bool {
        self.spent_bytes > FREE_BYTES + self.survey.bytes / FREE_DIVISOR
            && self.equal <= self.survey.total.count / 8
    }

    /// What to ask the replica; `None` while only this node has work to do.
    pub(super) fn ask(&self) -> Option<Ask> {
        if self.total.is_none() {
            return Some(Ask::Total { seed: self.survey.seed, skipped: self.survey.skipped });
        }
        let own_hash = |range: &Range| self.survey.items(*range).next().map(|item| shorten(item.name_hash));
        self.survey.is_done().then(|| Ask::Ranges {
            splits: distances(self.splits.iter().map(|(range, _)| *range)).collect(),
            singles: distances(self.singles.iter().copied()).zip(self.singles.iter().map(own_hash)).collect(),
        })
    }

    /// Takes the answer to [`Comparison::ask`].
    pub(super) fn take(&mut self, answer: Answer, dbs: &Dbs) {
        match answer {
            Answer::Total(total) if self.total.is_none() => {
                self.total = Some(total);
                self.compare_totals(dbs);
            }
            Answer::Ranges { splits, singles, sum } => {
                self.explained = self.explained.wrapping_add(sum);
                for key in singles {
                    let Some(range) = self.singles.pop_front() else { return };
                    // The replica did not name its key if the short hash matched ours, and added the full hash to `sum`
                    // instead. Subtracting ours cancels that only if it really is the same key.
                    if key.is_none()
                        && let Some(item) = self.survey.items(range).next()
                    {
                        self.explained = self.explained.wrapping_sub(item.name_hash);
                    }
                    self.differing.extend(key);
                }
                for (counts, sums) in splits {
                    let Some((range, sum)) = self.splits.pop_front() else { return };
                    let [a, b, c] = sums.map(lengthen);
                    // The sum of the last quarter is not sent, as it follows from that of the whole range.
                    let sums = [a, b, c, sum.wrapping_sub(a + b + c)];
                    for (nth, quarter) in range.quarters().into_iter().flatten().enumerate() {
                        self.compare(
                            quarter,
                            Summary { count: usize::from(counts >> (2 * nth) & 3), sum: sums[nth] },
                            dbs,
                        );
                    }
                    self.spent_bytes += SPLIT_BYTES;
                }
            }
            _ => {}
        }
    }

    /// Compares the replica's summary of `range` with ours. A range that differs is split, or its keys are noted.
    fn compare(&mut self, range: Range, theirs: Summary, dbs: &Dbs) {
        let ours = self.survey.summary(range);
        if shorten(ours.sum) == shorten(theirs.sum) && ours.count.min(2) == theirs.count.min(2) {
            self.explained = self.explained.wrapping_add(ours.sum);
            self.equal += ours.count;
            return;
        }
        // If the replica has nothing here, all our keys differ. A large range is still split, to limit how many keys
        // are looked up while the partition is locked.
        let most = if theirs.count == 0 { 16 } else { 1 };
        if ours.count > most || theirs.count > 1 {
            return self.splits.push_back((range, theirs.sum));
        }
        self.differing.extend(self.survey.items(range).filter_map(|item| self.survey.key(dbs, item)));
        if theirs.count == 1 {
            self.singles.push_back(range);
        }
    }
}

/// Encodes as many of these ascending `ranges` as fit into one query, each as its distance from the one before.
fn distances(ranges: impl Iterator<Item = Range>) -> impl Iterator<Item = u64> {
    ranges.take(RANGES_PER_QUERY).scan(0, |last, range| Some(range.0 - std::mem::replace(last, range.0)))
}

/// Decodes what [`distances`] has encoded.
fn ranges(distances: impl Iterator<Item = u64>) -> impl Iterator<Item = Range> {
    distances.scan(0_u64, |last, distance| {
        *last = last.checked_add(distance)?;
        Some(Range(*last))
    })
}

/// The replica's answer to [`Ask::Ranges`]; `None` if two keys have the same hash, and cannot be told apart.
pub(super) fn describe(
    survey: &Survey,
    dbs: &Dbs,
    splits: &[u64],
    singles: &[(u64, Option<Short>)],
) -> Option<Answer> {
    let split = |range: Range| {
        let quarters = range.quarters()?.map(|quarter| survey.summary(quarter));
        let counts = quarters.iter().rev().fold(0, |bits, quarter| bits << 2 | quarter.count.min(2) as u8);
        Some((counts, [0, 1, 2].map(|nth| shorten(quarters[nth].sum))))
    };
    let mut keys = Vec::new();
    let mut bytes = 0;
    let mut sum = 0_u64;
    for (range, (_, known)) in ranges(singles.iter().map(|(distance, _)| *distance)).zip(singles) {
        let item = survey.items(range).next()?;
        let is_known = Some(shorten(item.name_hash)) == *known;
        sum = sum.wrapping_add(survey.summary(range).sum).wrapping_add(if is_known {
            item.name_hash
        } else {
            0
        });
        // The item may be gone if it was remains that have expired since the survey. An empty name is sent then, which
        // at worst makes the primary send a key needlessly.
        let key = (!is_known).then(|| survey.key(dbs, item).unwrap_or_default());
        bytes += key.as_ref().map_or(0, |(_, key)| key.len());
        keys.push(key);
        if bytes >= ANSWER_BYTES {
            break;
        }
    }
    Some(Answer::Ranges {
        splits: ranges(splits.iter().copied()).map(split).collect::<Option<_>>()?,
        singles: keys,
        sum,
    })
}
