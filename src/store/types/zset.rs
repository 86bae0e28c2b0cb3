//! A sorted set: members ordered by (score, member bytes).
//!
//! A small sorted set is a listpack of members and an array of scores ([`Small`]). Beyond the limits it is converted
//! to a table from member to score and a counted tree in order, which share one copy of each member. `OBJECT ENCODING`
//! reports "listpack" and "skiplist" for them, as Redis does.
//!
//! Commands use *ranks*, positions in the order from 0. [`ZSet::score_ranks`] and [`ZSet::lex_ranks`] convert
//! a range to ranks. Counting, iterating (with an offset at no cost) and removing then work the same way for
//! all kinds of ranges.
//!
//! The limits are passed in, because they are configurable.
//!
//! Invariant: scores are never NaN. In the large encoding, table and tree have the same members with the same
//! scores, and an entry is removed from the tree before the table frees the member it refers to.

mod defrag;
mod range;
mod scores;
mod small;
mod tree;

#[cfg(test)]
mod tests;

pub use range::{LexRange, ScoreRange};

use super::index_range;
use super::listpack::{Element, Listpack};
use super::member::Member;
use crate::hasher::hash;
use crate::journal::{Journal, Name};
use crate::table::{LookupStage, Table};
use shoal_base::text::number::parse_f64;
use small::Small;
use smallvec::SmallVec;
use std::cmp::Ordering;
use std::collections::BTreeSet;
use std::ops::Range;
use tree::{Entry, ScoreTree, count_scores};

/// Maximum size of a sorted set in listpack encoding.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ZSetLimits {
    /// `zset-max-listpack-entries`: members.
    pub max_listpack_entries: usize,
    /// `zset-max-listpack-value`: bytes of the longest member.
    pub max_listpack_value: usize,
}

impl Default for ZSetLimits {
    fn default() -> Self {
        ZSetLimits { max_listpack_entries: 128, max_listpack_value: 64 }
    }
}

/// The members that [`ZSet::add`] may change.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Touch {
    /// All members.
    #[default]
    Any,
    /// Only members that do not exist yet (`NX`).
    Absent,
    /// Only members that exist (`XX`).
    Present,
}

/// The directions in which [`ZSet::add`] may change the score of an existing member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Direction {
    /// Up and down.
    #[default]
    Any,
    /// Only up (`GT`).
    Up,
    /// Only down (`LT`).
    Down,
}

/// The options of [`ZSet::add`]. The default is ZADD without options.
#[derive(Clone, Copy, Debug, Default)]
pub struct AddOptions {
    /// Which members may be changed.
    pub touch: Touch,
    /// In which direction scores may change.
    pub direction: Direction,
    /// Whether to add the score to an existing one (`INCR`).
    pub increment: bool,
}

/// The result of [`ZSet::add`].
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Added {
    /// The member is new and has this score.
    New(f64),
    /// The member existed and now has this score.
    Changed(f64),
    /// The member existed and already had this score.
    Same(f64),
    /// The options excluded the change.
    Refused,
    /// The new score would be NaN; nothing was changed.
    NotANumber,
}

impl Added {
    /// The member's score after the operation, if the operation was carried out.
    pub fn score(self) -> Option<f64> {
        match self {
            Added::New(score) | Added::Changed(score) | Added::Same(score) => Some(score),
            Added::Refused | Added::NotANumber => None,
        }
    }
}

/// A sorted set.
pub struct ZSet {
    form: Form,
}

enum Form {
    Small(Small),
    Large(Box<Large>),
}

struct Large {
    members: Table<Member<f64>>,
    order: ScoreTree,
    /// Total size of the members' allocations.
    member_bytes: usize,
    journal: Journal,
}

impl Default for ZSet {
    fn default() -> Self {
        ZSet::new()
    }
}

impl Clone for ZSet {
    fn clone(&self) -> Self {
        let form = match &self.form {
            Form::Small(small) => Form::Small(small.clone()),
            Form::Large(_) => Form::Large(Large::of(self.iter())),
        };
        ZSet { form }
    }
}

impl std::fmt::Debug for ZSet {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_map().entries(self.iter()).finish()
    }
}

impl ZSet {
    /// An empty set.
    pub fn new() -> Self {
        ZSet { form: Form::Small(Small::new()) }
    }

    /// Builds a small set of these members, none of whose scores is NaN; `None` if it would not be small or a
    /// member is repeated.
    pub fn small_of(members: &[(f64, &[u8])], limits: ZSetLimits) -> Option<Self> {
        if members.is_empty() || members.len() > limits.max_listpack_entries {
            return None;
        }
        let mut sorted: SmallVec<(f64, &[u8]), 16> = members.into();
        sorted.sort_unstable_by_key(|(_, member)| *member);
        if sorted.windows(2).any(|pair| pair[0].1 == pair[1].1) {
            return None;
        }
        // Not `total_cmp`, which orders -0 before 0. The sort is stable, so equal scores stay in the order of members.
        sorted.sort_by(|(a, _), (b, _)| a.partial_cmp(b).unwrap_or(Ordering::Equal));
        let small = Small::of(sorted.iter().map(|&(score, member)| (member.into(), score)), limits)?;
        Some(ZSet { form: Form::Small(small) })
    }

    /// Converts to the large encoding now if `count` members that are about to be added, the longest of
    /// `longest` bytes, would not fit into a listpack. Commands call this only for new sets.
    pub fn expect_members(&mut self, count: usize, longest: usize, limits: ZSetLimits) {
        if count > limits.max_listpack_entries || longest > limits.max_listpack_value {
            self.enlarge();
        }
    }

    /// Builds a set from a dumped listpack of alternating members and scores; `None` if it is empty, out of
    /// order, repeats a member or has an invalid score.
    pub(crate) fn from_listpack(listpack: &Listpack, limits: ZSetLimits) -> Option<Self> {
        if listpack.is_empty() || listpack.len() % 2 == 1 || !listpack.is_unique(1) {
            return None;
        }
        let scores = listpack.iter().skip(1).step_by(2).map(|score| match score {
            Element::Int(score) => Some(score as f64),
            Element::Str(text) => parse_f64(text),
        });
        let scores: Vec<f64> = scores.collect::<Option<_>>()?;
        let members = listpack.iter().step_by(2).zip(scores.iter().copied());
        if !members
            .clone()
            .is_sorted_by(|(a, low), (b, high)| low < high || low == high && a.cmp_text(*b).is_lt())
        {
            return None;
        }
        let form =
            Small::of(members.clone(), limits).map_or_else(|| Form::Large(Large::of(members)), Form::Small);
        Some(ZSet { form })
    }

    /// A small set as a listpack of alternating members and scores, for a dump; `None` for a large set.
    pub(crate) fn to_listpack(&self) -> Option<Listpack> {
        match &self.form {
            Form::Small(small) => Some(small.to_listpack()),
            Form::Large(_) => None,
        }
    }

    /// Whether the set has the small encoding.
    pub fn is_small(&self) -> bool {
        matches!(self.form, Form::Small(_))
    }

    /// Prefetches the first `lines` cache lines of the members of a small set, and their scores.
    #[inline]
    pub(crate) fn prefetch_small(&self, lines: usize) {
        if let Form::Small(small) = &self.form {
            small.prefetch(lines);
        }
    }

    /// Prefetches the data of one `step` of the lookup of the member with hash `h`; returns false if the set
    /// is small.
    pub(crate) fn approach(&self, step: LookupStage, h: u32) -> bool {
        let Form::Large(large) = &self.form else { return false };
        large.members.approach(step, h);
        true
    }

    /// The encoding, as reported by OBJECT ENCODING.
    pub(crate) fn encoding(&self) -> &'static str {
        match &self.form {
            Form::Small(_) => "listpack",
            Form::Large(_) => "skiplist",
        }
    }

    /// Number of members.
    pub fn len(&self) -> usize {
        match &self.form {
            Form::Small(small) => small.len(),
            Form::Large(large) => large.order.len(),
        }
    }

    /// Whether there are no members.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// [`ZSet::allocated_bytes`] without visiting the table and the tree.
    pub fn weight(&self) -> usize {
        /// An entry of the tree, whose leaves are two thirds full.
        const BYTES_IN_TREE: usize = 24;
        let Form::Large(large) = &self.form else { return self.allocated_bytes() };
        size_of::<Large>()
            + large.member_bytes
            + self.len() * (crate::table::BYTES_PER_MEMBER + BYTES_IN_TREE)
    }

    /// Allocated bytes. The time is proportional to a hundredth of the number of members.
    pub(crate) fn allocated_bytes(&self) -> usize {
        match &self.form {
            Form::Small(small) => small.allocated_bytes(),
            Form::Large(large) => {
                size_of::<Large>()
                    + large.member_bytes
                    + large.members.allocated_bytes()
                    + large.order.allocated_bytes()
            }
        }
    }

    // Single members.

    /// Sets the score of `member`, subject to `options`.
    pub fn add(&mut self, member: &[u8], score: f64, options: AddOptions, limits: ZSetLimits) -> Added {
        if score.is_nan() {
            return Added::NotANumber;
        }
        let small = match &mut self.form {
            Form::Large(large) => return large.add(member, score, options),
            Form::Small(small) => small,
        };
        if let Some((place, old)) = small.find(member) {
            let outcome = settle(old, score, options);
            if let Added::Changed(score) = outcome {
                small.rescore(place, member, score);
            }
            return outcome;
        }
        if options.touch == Touch::Present {
            return Added::Refused;
        }
        if small.has_room(member, limits) {
            small.insert(member, score);
        } else {
            self.enlarge().insert(hash(member), member, score);
        }
        Added::New(score)
    }

    /// Removes `member` and returns its score.
    pub fn remove(&mut self, member: &[u8]) -> Option<f64> {
        match &mut self.form {
            Form::Small(small) => {
                let (place, score) = small.find(member)?;
                small.remove(place);
                Some(score)
            }
            Form::Large(large) => {
                let score = large.members.find(member)?.head();
                let rank = large.order.rank(score, member);
                large.order.remove(rank..rank + 1, &mut |_| ());
                large.forget(member);
                Some(score)
            }
        }
    }

    /// The score of `member`.
    pub fn score(&self, member: &[u8]) -> Option<f64> {
        match &self.form {
            Form::Small(small) => small.find(member).map(|(_, score)| score),
            Form::Large(large) => large.members.find(member).map(Member::head),
        }
    }

    /// The rank and score of `member`; with `reverse`, the rank counts from the other end.
    pub fn rank(&self, member: &[u8], reverse: bool) -> Option<(usize, f64)> {
        let (rank, score) = match &self.form {
            Form::Small(small) => small.find(member).map(|(place, score)| (place.rank, score))?,
            Form::Large(large) => {
                let score = large.members.find(member)?.head();
                (large.order.rank(score, member), score)
            }
        };
        Some((if reverse { self.len() - 1 - rank } else { rank }, score))
    }

    /// The member at a rank, and its score.
    pub(crate) fn get(&self, rank: usize) -> Option<(Element<'_>, f64)> {
        self.iter_ranks(rank..rank.saturating_add(1), false).next()
    }

    // Ranges.

    /// The ranks of all members with scores in `range`.
    pub fn score_ranks(&self, range: &ScoreRange) -> Range<usize> {
        let Range { start, end } = match &self.form {
            Form::Small(small) => small.score_ranks(range),
            Form::Large(large) => {
                let start = large.order.border(|all| count_scores(all, |score| range.is_after(score)));
                start..large.order.border(|all| count_scores(all, |score| !range.is_before(score)))
            }
        };
        start..end.max(start)
    }

    /// The ranks of all members in `range`. As in Redis, the result is meaningful only if all scores are
    /// equal.
    pub fn lex_ranks(&self, range: &LexRange<'_>) -> Range<usize> {
        match &self.form {
            Form::Small(_) => {
                let mut text = itoa::Buffer::new();
                let mut members = self.iter().map(|(member, _)| member).peekable();
                let mut start = 0;
                while members.next_if(|member| range.is_after(member.as_bytes(&mut text))).is_some() {
                    start += 1;
                }
                start
                    ..start
                        + members.take_while(|member| !range.is_before(member.as_bytes(&mut text))).count()
            }
            Form::Large(large) => {
                let order = &large.order;
                let start =
                    order.border(|all| all.partition_point(|each| range.is_after(each.member.bytes())));
                let end =
                    order.border(|all| all.partition_point(|each| !range.is_before(each.member.bytes())));
                start..end.max(start)
            }
        }
    }

    /// The ranks from `start` to `stop` as in ZRANGE: both inclusive, negative indexes count from the end.
    /// With `reverse`, the indexes refer to the reversed order.
    pub fn index_ranks(&self, start: i64, stop: i64, reverse: bool) -> Range<usize> {
        let (len, range) = (self.len(), index_range(self.len(), start, stop));
        if reverse { len - range.end..len - range.start } else { range }
    }

    /// Iterates over the members of a range of ranks, with `reverse` from last to first. Ranks past the end
    /// are ignored. The iterator knows its length, and `skip` costs nothing in the large encoding.
    pub fn iter_ranks(&self, ranks: Range<usize>, reverse: bool) -> Iter<'_> {
        let end = ranks.end.min(self.len());
        let start = ranks.start.min(end);
        let walk = match &self.form {
            Form::Small(small) => Walk::Small(small.iter(start..end, reverse)),
            Form::Large(large) if reverse => Walk::LargeBack(large.order.iter(start..end)),
            Form::Large(large) => Walk::Large(large.order.iter(start..end)),
        };
        Iter { walk }
    }

    /// Iterates over all members in order.
    pub fn iter(&self) -> Iter<'_> {
        self.iter_ranks(0..usize::MAX, false)
    }

    /// Iterates over the members with scores in `range`.
    pub fn range_by_score(&self, range: &ScoreRange, reverse: bool) -> Iter<'_> {
        self.iter_ranks(self.score_ranks(range), reverse)
    }

    /// About the memory that a sorted set of these `members` takes, in bytes.
    pub fn weight_of<'m>(members: impl Iterator<Item = Element<'m>>) -> usize {
        const MEMBER_BYTES: usize = 64;
        members.map(|member| MEMBER_BYTES + member.text_len()).sum()
    }

    /// Removes the members of a range of ranks; returns the number removed. Ranks past the end are ignored.
    pub fn remove_ranks(&mut self, ranks: Range<usize>) -> usize {
        let end = ranks.end.min(self.len());
        let ranks = ranks.start.min(end)..end;
        match &mut self.form {
            Form::Small(small) => small.remove_ranks(ranks.clone()),
            Form::Large(large) => {
                let Large { members, order, member_bytes, journal } = &mut **large;
                order.remove(ranks.clone(), &mut |entry| {
                    journal.note(entry.member.bytes());
                    let gone = members.remove(entry.member.bytes()).expect("table and tree agree");
                    *member_bytes -= gone.allocated_bytes();
                });
                debug_assert_eq!(members.len(), order.len(), "table and tree disagree");
            }
        }
        ranks.len()
    }

    /// Removes up to `count` members with the lowest scores, or with `highest` those with the highest, and
    /// passes each to `taken`, starting from that end; returns the number removed.
    #[cfg(test)]
    pub(crate) fn pop(&mut self, highest: bool, count: usize, taken: impl FnMut(&[u8], f64)) -> usize {
        self.remove_ranks(self.visit_end(highest, count, taken))
    }

    /// Visits the members that a pop of `count` would take, and returns their ranks.
    pub fn visit_end(&self, highest: bool, count: usize, mut visit: impl FnMut(&[u8], f64)) -> Range<usize> {
        let len = self.len();
        let count = count.min(len);
        let ranks = if highest { len - count..len } else { 0..count };
        let mut buffer = itoa::Buffer::new();
        for (member, score) in self.iter_ranks(ranks.clone(), highest) {
            visit(member.as_bytes(&mut buffer), score);
        }
        ranks
    }

    // Random members and scans.

    /// A uniformly random member.
    pub fn random(&self, rng: &mut fastrand::Rng) -> Option<(Element<'_>, f64)> {
        if self.is_empty() { None } else { self.get(rng.usize(..self.len())) }
    }

    /// Visits `count` random members, possibly with repetitions, until `visit` wants no more; none if the set
    /// is empty.
    pub fn random_many(
        &self,
        count: usize,
        rng: &mut fastrand::Rng,
        mut visit: impl FnMut(Element<'_>, f64) -> bool,
    ) {
        if self.is_empty() {
            return;
        }
        // A listpack must be walked for each rank; for many draws this is done only once.
        let all: Vec<_> = match &self.form {
            Form::Small(_) if count > 1 => self.iter().collect(),
            _ => Vec::new(),
        };
        let mut drawn = (0..count).filter_map(|_| {
            let rank = rng.usize(..self.len());
            all.get(rank).copied().or_else(|| self.get(rank))
        });
        while drawn.next().is_some_and(|(member, score)| visit(member, score)) {}
    }

    /// Visits `count` distinct random members, or all if there are fewer, in the order of the set.
    pub fn sample(&self, count: usize, rng: &mut fastrand::Rng, mut visit: impl FnMut(Element<'_>, f64)) {
        let len = self.len();
        let mut needed = count.min(len);
        if let Form::Large(large) = &self.form
            && needed < len / 16
        {
            for rank in choose(needed, len, rng) {
                let entry = large.order.get(rank).expect("chosen below the length");
                visit(Element::Str(entry.member.bytes()), entry.score);
            }
            return;
        }
        for (passed, (member, score)) in self.iter().enumerate() {
            if rng.usize(..len - passed) < needed {
                needed -= 1;
                visit(member, score);
            }
        }
    }

    /// Visits at least `count` members (all of a small set), starting at `cursor`; returns the next cursor,
    /// which is 0 at the end. A member that is present during the whole scan is visited exactly once.
    pub fn scan(&self, cursor: u64, count: usize, mut visit: impl FnMut(Element<'_>, f64)) -> u64 {
        match &self.form {
            Form::Small(_) => {
                self.iter().for_each(|(member, score)| visit(member, score));
                0
            }
            Form::Large(large) => {
                large.members.scan(cursor, count, |each| visit(Element::Str(each.bytes()), each.head()))
            }
        }
    }

    /// The journal of a large set.
    pub(crate) fn journal(&mut self) -> Option<&mut Journal> {
        let Form::Large(large) = &mut self.form else { return None };
        Some(&mut large.journal)
    }

    /// The names in one segment of a large set: see [`Table::segment`](crate::table::Table::segment).
    pub fn names_in(&self, segment: usize) -> Option<Vec<Name>> {
        let Form::Large(large) = &self.form else { return None };
        large.members.keys_in(segment)
    }

    /// The members in one segment of a large set, with their scores; `None` after the last segment.
    pub(crate) fn members_in(&self, segment: usize) -> Option<impl Iterator<Item = (&[u8], f64)>> {
        let Form::Large(large) = &self.form else { return None };
        Some(large.members.prefetched_segment(segment)?.iter().map(|member| (member.bytes(), member.head())))
    }

    // Encodings.

    /// Converts to the large encoding.
    fn enlarge(&mut self) -> &mut Large {
        if self.is_small() {
            self.form = Form::Large(Large::of(self.iter()));
        }
        match &mut self.form {
            Form::Large(large) => large,
            Form::Small(_) => unreachable!("enlarged just now"),
        }
    }
}

/// Iterator over the members of a range of ranks with their scores, in either direction.
#[derive(Clone)]
pub struct Iter<'z> {
    walk: Walk<'z>,
}

#[derive(Clone)]
enum Walk<'z> {
    Small(small::Iter<'z>),
    LargeBack(tree::Iter<'z>),
    Large(tree::Iter<'z>),
}

impl<'z> Iterator for Iter<'z> {
    type Item = (Element<'z>, f64);

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        let entry = match &mut self.walk {
            Walk::Small(members) => return members.next(),
            Walk::LargeBack(entries) => entries.next_back()?,
            Walk::Large(entries) => entries.next()?,
        };
        Some((Element::Str(entry.member.bytes()), entry.score))
    }

    fn nth(&mut self, n: usize) -> Option<Self::Item> {
        let entry = match &mut self.walk {
            Walk::Small(members) => return members.nth(n),
            Walk::LargeBack(entries) => entries.nth_back(n)?,
            Walk::Large(entries) => entries.nth(n)?,
        };
        Some((Element::Str(entry.member.bytes()), entry.score))
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        match &self.walk {
            Walk::Small(members) => members.size_hint(),
            Walk::Large(entries) | Walk::LargeBack(entries) => entries.size_hint(),
        }
    }
}

impl ExactSizeIterator for Iter<'_> {}

impl Large {
    fn new() -> Self {
        Large { members: Table::new(), order: ScoreTree::new(), member_bytes: 0, journal: Journal::default() }
    }

    fn of<'a>(members: impl Iterator<Item = (Element<'a>, f64)>) -> Box<Self> {
        let (mut large, mut text) = (Box::new(Large::new()), itoa::Buffer::new());
        for (member, score) in members {
            // `add` checks whether the member already exists, which should never happen: a duplicate would leave a
            // dangling reference in the tree.
            large.add(member.as_bytes(&mut text), score, AddOptions::default());
        }
        large
    }

    fn add(&mut self, member: &[u8], score: f64, options: AddOptions) -> Added {
        self.journal.note(member);
        let h = hash(member);
        let Some(found) = self.members.find_hashed_mut(h, member) else {
            if options.touch == Touch::Present {
                return Added::Refused;
            }
            self.insert(h, member, score);
            return Added::New(score);
        };
        let old = found.head();
        let outcome = settle(old, score, options);
        if let Added::Changed(score) = outcome {
            found.set_head(score);
            // SAFETY: read only here, where nothing is dropped, and in the tree, which holds it already.
            self.order.rescore(old, unsafe { found.alias() }, score);
        }
        outcome
    }

    /// Inserts a member that is not in the set; `h` is its hash.
    fn insert(&mut self, h: u32, member: &[u8], score: f64) {
        let member = Member::new(score, member);
        self.member_bytes += member.allocated_bytes();
        // SAFETY: the table owns the member. Any code that removes the member from the table first removes
        // its entry from the tree, and does not read the entry after the member is dropped.
        let alias = unsafe { member.alias() };
        self.members.insert_new(h, member);
        self.order.insert(Entry { score, member: alias });
        debug_assert_eq!(self.members.len(), self.order.len());
    }

    /// Removes a member from the table after its entry was removed from the tree.
    fn forget(&mut self, member: &[u8]) {
        self.journal.note(member);
        let gone = self.members.remove(member).expect("table and tree agree");
        self.member_bytes -= gone.allocated_bytes();
        debug_assert_eq!(self.members.len(), self.order.len(), "the tree still refers to the member");
    }
}

/// The result of setting `score` for a member whose score is `old`.
fn settle(old: f64, score: f64, options: AddOptions) -> Added {
    if options.touch == Touch::Absent {
        return Added::Refused;
    }
    let score = if options.increment { old + score } else { score };
    if score.is_nan() {
        return Added::NotANumber;
    }
    match options.direction {
        Direction::Up if score <= old => Added::Refused,
        Direction::Down if score >= old => Added::Refused,
        _ if score == old => Added::Same(score),
        _ => Added::Changed(score),
    }
}

/// Chooses `count` distinct numbers below `len`, ascending and uniformly distributed (Floyd's algorithm).
fn choose(count: usize, len: usize, rng: &mut fastrand::Rng) -> Vec<usize> {
    let mut chosen = BTreeSet::new();
    for top in len - count..len {
        if !chosen.insert(rng.usize(..=top)) {
            chosen.insert(top);
        }
    }
    chosen.into_iter().collect()
}
