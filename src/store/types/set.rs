//! A set: unordered unique members.
//!
//! The encodings and the rules for them are those of Redis 7.2. A few integers are an [`IntSet`] ("intset"),
//! a few short members a [`Listpack`] ("listpack"), all others a table ("hashtable"). A growing set is
//! converted in this order, and never back except by [`Set::compact_ints`].
//!
//! The limits are passed in, because they are configurable.
//!
//! Invariant: members are unique in every encoding; an [`Element::Int`] and its text are the same member.

#[cfg(test)]
mod tests;

use super::intset::IntSet;
use super::listpack::{Element, Listpack};
use super::member::Member;
use crate::defrag::{Mover, Position};
use crate::hasher::hash;
use crate::journal::{Journal, Name};
use crate::table::{Keyed, LookupStage, Table};
use shoal_base::text::number::parse_i64;
use std::collections::HashSet;

/// Maximum number of members of an [`IntSet`], whatever the settings, as in Redis.
const MAX_INTS: usize = 1 << 30;

/// Maximum sizes of the small encodings of a set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SetLimits {
    /// `set-max-intset-entries`: members, all of them integers.
    pub max_intset_entries: usize,
    /// `set-max-listpack-entries`: members.
    pub max_listpack_entries: usize,
    /// `set-max-listpack-value`: bytes of the longest member.
    pub max_listpack_value: usize,
}

impl Default for SetLimits {
    fn default() -> Self {
        SetLimits { max_intset_entries: 512, max_listpack_entries: 128, max_listpack_value: 64 }
    }
}

/// A set of unique members.
#[derive(Clone)]
pub struct Set {
    form: Form,
}

#[derive(Clone)]
enum Form {
    Ints(IntSet),
    Listpack(Listpack),
    Table(Box<Members>),
}

/// The table of a large set.
#[derive(Clone, Default)]
struct Members {
    table: Table<Member<()>>,
    /// Total size of the members' allocations.
    bytes: usize,
    journal: Journal,
}

impl Default for Set {
    fn default() -> Self {
        Set::new()
    }
}

impl std::fmt::Debug for Set {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_set().entries(self.iter()).finish()
    }
}

impl Set {
    /// An empty set with the encoding `intset`.
    pub fn new() -> Self {
        Set { form: Form::Ints(IntSet::new()) }
    }

    /// An empty set in the encoding suited to `count` members that are about to be added, `first` being one
    /// of them.
    pub fn for_members(first: &[u8], count: usize, limits: SetLimits) -> Self {
        let form = if count <= limits.max_intset_entries && parse_i64(first).is_some() {
            Form::Ints(IntSet::new())
        } else if count <= limits.max_listpack_entries {
            Form::Listpack(Listpack::new())
        } else {
            Form::Table(Box::default())
        };
        Set { form }
    }

    /// Builds a set from a dumped intset; `None` if it is empty.
    pub(crate) fn from_intset(ints: IntSet, limits: SetLimits) -> Option<Self> {
        let mut set = Set { form: Form::Ints(ints) };
        set.widen_if_long(limits);
        (!set.is_empty()).then_some(set)
    }

    /// Builds a set from a dumped listpack of members; `None` if it is empty or repeats a member.
    pub(crate) fn from_listpack(listpack: Listpack, limits: SetLimits) -> Option<Self> {
        if listpack.is_empty() || !listpack.is_unique(0) {
            return None;
        }
        let len = listpack.len();
        let mut set = Set { form: Form::Listpack(listpack) };
        set.expect_members(len, limits);
        Some(set)
    }

    /// The intset, if the set has this encoding, for a dump.
    pub(crate) fn as_intset(&self) -> Option<&IntSet> {
        match &self.form {
            Form::Ints(ints) => Some(ints),
            _ => None,
        }
    }

    /// The listpack, if the set has this encoding, for a dump.
    pub(crate) fn as_listpack(&self) -> Option<&Listpack> {
        match &self.form {
            Form::Listpack(listpack) => Some(listpack),
            _ => None,
        }
    }

    /// Prefetches the data of one `step` of the lookup of the member with hash `h`; returns false unless the
    /// set is a table.
    pub(crate) fn approach(&self, step: LookupStage, h: u32) -> bool {
        let Form::Table(members) = &self.form else { return false };
        members.table.approach(step, h);
        true
    }

    /// The encoding, as reported by OBJECT ENCODING.
    pub fn encoding(&self) -> &'static str {
        match self.form {
            Form::Ints(_) => "intset",
            Form::Listpack(_) => "listpack",
            Form::Table(_) => "hashtable",
        }
    }

    /// Number of members.
    pub fn len(&self) -> usize {
        match &self.form {
            Form::Ints(ints) => ints.len(),
            Form::Listpack(listpack) => listpack.len(),
            Form::Table(members) => members.table.len(),
        }
    }

    /// Whether there are no members.
    pub fn is_empty(&self) -> bool {
        match &self.form {
            Form::Ints(ints) => ints.is_empty(),
            Form::Listpack(listpack) => listpack.is_empty(),
            Form::Table(members) => members.table.is_empty(),
        }
    }

    /// [`Set::allocated_bytes`] without visiting the table.
    pub fn weight(&self) -> usize {
        let Form::Table(members) = &self.form else { return self.allocated_bytes() };
        size_of::<Members>() + members.bytes + self.len() * crate::table::BYTES_PER_MEMBER
    }

    /// Allocated bytes. For a table this visits every segment.
    pub(crate) fn allocated_bytes(&self) -> usize {
        match &self.form {
            Form::Ints(ints) => ints.allocated_bytes(),
            Form::Listpack(listpack) => listpack.byte_len(),
            Form::Table(members) => size_of::<Members>() + members.bytes + members.table.allocated_bytes(),
        }
    }

    // One member.

    /// Adds a member; returns whether it is new.
    pub fn add<'a>(&mut self, member: impl Into<Element<'a>>, limits: SetLimits) -> bool {
        let member = member.into();
        match &mut self.form {
            Form::Ints(ints) => match member.int() {
                Some(int) => {
                    let new = ints.add(int);
                    self.widen_if_long(limits);
                    new
                }
                None => {
                    self.leave_ints(member, limits);
                    true
                }
            },
            Form::Listpack(listpack) => {
                let mut buffer = itoa::Buffer::new();
                let text = member.as_bytes(&mut buffer);
                if find(listpack, text).is_some() {
                    return false;
                }
                let fits = listpack.len() < limits.max_listpack_entries
                    && text.len() <= limits.max_listpack_value
                    && listpack.fits(text.len());
                if fits {
                    listpack.push_back(member);
                } else {
                    self.make_table().add(text);
                }
                true
            }
            Form::Table(members) => members.add(member.as_bytes(&mut itoa::Buffer::new())),
        }
    }

    /// Removes a member; returns whether it existed.
    pub fn remove<'a>(&mut self, member: impl Into<Element<'a>>) -> bool {
        let member = member.into();
        match &mut self.form {
            Form::Ints(ints) => member.int().is_some_and(|int| ints.remove(int)),
            Form::Listpack(listpack) => {
                let found = find(listpack, member.as_bytes(&mut itoa::Buffer::new()));
                if let Some(at) = found {
                    listpack.remove(at);
                }
                found.is_some()
            }
            Form::Table(members) => members.remove(member.as_bytes(&mut itoa::Buffer::new())),
        }
    }

    /// Whether the set contains `member`.
    pub fn contains<'a>(&self, member: impl Into<Element<'a>>) -> bool {
        let member = member.into();
        match &self.form {
            Form::Ints(ints) => member.int().is_some_and(|int| ints.contains(int)),
            Form::Listpack(listpack) => find(listpack, member.as_bytes(&mut itoa::Buffer::new())).is_some(),
            Form::Table(members) => members.table.contains(member.as_bytes(&mut itoa::Buffer::new())),
        }
    }

    // All members.

    /// Iterates over the members: ascending for an intset, in insertion order for a listpack, in no
    /// particular order for a table.
    pub fn iter(&self) -> impl Iterator<Item = Element<'_>> {
        let (ints, listpack, members) = match &self.form {
            Form::Ints(ints) => (Some(ints), None, None),
            Form::Listpack(listpack) => (None, Some(listpack), None),
            Form::Table(members) => (None, None, Some(members)),
        };
        let ints = ints.into_iter().flat_map(IntSet::iter).map(Element::Int);
        let texts = members.into_iter().flat_map(|members| members.table.iter()).map(element);
        ints.chain(listpack.into_iter().flatten()).chain(texts)
    }

    /// Visits at least `count` members (all of a small set), starting at `cursor`; returns the next cursor,
    /// which is 0 at the end. A member that is present during the whole scan is visited exactly once.
    pub fn scan(&self, cursor: u64, count: usize, mut visit: impl FnMut(Element<'_>)) -> u64 {
        match &self.form {
            Form::Table(members) => members.table.scan(cursor, count, |member| visit(element(member))),
            _ => {
                self.iter().for_each(visit);
                0
            }
        }
    }

    /// The journal of a large set.
    pub(crate) fn journal(&mut self) -> Option<&mut Journal> {
        let Form::Table(members) = &mut self.form else { return None };
        Some(&mut members.journal)
    }

    /// The names in one segment of a large set: see [`Table::segment`](crate::table::Table::segment).
    pub fn names_in(&self, segment: usize) -> Option<Vec<Name>> {
        let Form::Table(members) = &self.form else { return None };
        members.table.keys_in(segment)
    }

    /// The members in a segment of a table, from the `nth` on; `None` after the last segment.
    pub(crate) fn members_in(&self, segment: usize, nth: usize) -> Option<impl Iterator<Item = &[u8]>> {
        let Form::Table(members) = &self.form else { return None };
        Some(members.table.prefetched_segment(segment)?[nth..].iter().map(Keyed::key))
    }

    // Random members.

    /// A uniformly random member.
    pub fn random(&self, rng: &mut fastrand::Rng) -> Option<Element<'_>> {
        match &self.form {
            Form::Ints(ints) => ints.random(rng).map(Element::Int),
            Form::Listpack(listpack) if listpack.is_empty() => None,
            Form::Listpack(listpack) => listpack.get(rng.usize(..listpack.len()) as isize),
            Form::Table(members) => members.table.random(rng).map(element),
        }
    }

    /// Visits `count` random members, possibly with repetitions, until `visit` wants no more; none if the set
    /// is empty.
    pub fn random_many(
        &self,
        count: usize,
        rng: &mut fastrand::Rng,
        mut visit: impl FnMut(Element<'_>) -> bool,
    ) {
        match &self.form {
            // A listpack must be walked to reach a member; for many draws this is done only once.
            Form::Listpack(listpack) if count > 1 && !listpack.is_empty() => {
                let all: Vec<_> = listpack.iter().collect();
                let mut drawn = (0..count).map(|_| all[rng.usize(..all.len())]);
                while drawn.next().is_some_and(&mut visit) {}
            }
            _ => {
                let mut drawn = (0..count).map_while(|_| self.random(rng));
                while drawn.next().is_some_and(&mut visit) {}
            }
        }
    }

    /// Visits `count` distinct random members, or all if there are fewer.
    pub fn sample(&self, count: usize, rng: &mut fastrand::Rng, mut visit: impl FnMut(Element<'_>)) {
        let len = self.len();
        if let Form::Table(members) = &self.form
            && count < len / 3
        {
            // The address of its bytes identifies a member: nothing is moved during the loop.
            let mut drawn: HashSet<*const u8, ahash::RandomState> = HashSet::default();
            while drawn.len() < count
                && let Some(member) = members.table.random(rng)
            {
                if drawn.insert(member.bytes().as_ptr()) {
                    visit(element(member));
                }
            }
            return;
        }
        // Accept each member with probability (still wanted) / (still left).
        let mut wanted = count.min(len);
        for (left, member) in (1..=len).rev().zip(self.iter()) {
            if wanted == 0 {
                break;
            }
            if rng.usize(..left) < wanted {
                wanted -= 1;
                visit(member);
            }
        }
    }

    // Encodings.

    /// Converts to a table now if `count` members that are about to be added would not fit into the current
    /// encoding.
    pub fn expect_members(&mut self, count: usize, limits: SetLimits) {
        let most = match self.form {
            Form::Ints(_) => limits.max_intset_entries,
            Form::Listpack(_) => limits.max_listpack_entries,
            Form::Table(_) => return,
        };
        if count > most {
            self.make_table();
        }
    }

    /// Converts back to an intset if all members are integers and their number is within the limit. For newly
    /// computed results.
    pub fn compact_ints(&mut self, limits: SetLimits) {
        if matches!(self.form, Form::Ints(_)) || self.len() > limits.max_intset_entries.min(MAX_INTS) {
            return;
        }
        let Some(mut members) = self.iter().map(Element::int).collect::<Option<Vec<i64>>>() else { return };
        members.sort_unstable();
        let mut ints = IntSet::new();
        for member in members {
            ints.add(member);
        }
        self.form = Form::Ints(ints);
    }

    fn widen_if_long(&mut self, limits: SetLimits) {
        if self.len() > limits.max_intset_entries.min(MAX_INTS) {
            self.make_table();
        }
    }

    /// Adds the first member that is not an integer. The set becomes a listpack if its integers fit into one
    /// too.
    fn leave_ints(&mut self, member: Element<'_>, limits: SetLimits) {
        let Form::Ints(ints) = &self.form else { return };
        // The smallest and the largest integer have the longest texts.
        let ends = ints.iter().next().into_iter().chain(ints.iter().next_back()).map(Element::Int);
        let longest = ends.chain([member]).map(Element::text_len).max().unwrap_or(0);
        let fits = ints.len() < limits.max_listpack_entries
            && longest <= limits.max_listpack_value
            && longest <= Listpack::MAX_BYTES / 2
            && ints.len() <= Listpack::MAX_BYTES / 64;
        if fits {
            let mut listpack = Listpack::of(ints.iter());
            listpack.push_back(member);
            self.form = Form::Listpack(listpack);
        } else {
            self.make_table().add(member.as_bytes(&mut itoa::Buffer::new()));
        }
    }

    /// Converts any other encoding to a table and returns the table.
    fn make_table(&mut self) -> &mut Members {
        if !matches!(self.form, Form::Table(_)) {
            let mut members = Box::<Members>::default();
            for member in self.iter() {
                members.add(member.as_bytes(&mut itoa::Buffer::new()));
            }
            debug_assert_eq!(members.table.len(), self.len(), "a member is repeated");
            self.form = Form::Table(members);
        }
        match &mut self.form {
            Form::Table(members) => members,
            _ => unreachable!("made a table just now"),
        }
    }

    /// See [`Object::defragment`](crate::value::Object::defragment).
    pub(crate) fn defragment(&mut self, at: &mut Position, may_merge: bool, mover: &mut Mover) -> bool {
        match &mut self.form {
            Form::Ints(ints) => ints.defragment(mover),
            Form::Listpack(listpack) => listpack.defragment(mover),
            Form::Table(members) => {
                mover.boxed(members);
                let may_merge = may_merge && !members.journal.is_followed();
                let visit = |member: &mut Member<()>, mover: &mut Mover| {
                    if let Some(moved) = member.moved(mover) {
                        *member = moved;
                    }
                };
                return at.part(0, |cursor| members.table.defragment(cursor, may_merge, mover, visit));
            }
        }
        true
    }
}

impl Members {
    fn add(&mut self, member: &[u8]) -> bool {
        let h = hash(member);
        if self.table.find_hashed(h, member).is_some() {
            return false;
        }
        self.journal.note(member);
        let member = Member::new((), member);
        self.bytes += member.allocated_bytes();
        self.table.insert_new(h, member);
        true
    }

    fn remove(&mut self, member: &[u8]) -> bool {
        self.journal.note(member);
        let gone = self.table.remove(member);
        self.bytes -= gone.as_ref().map_or(0, Member::allocated_bytes);
        gone.is_some()
    }
}

fn element(member: &Member<()>) -> Element<'_> {
    Element::Str(member.bytes())
}

/// Position of `member`.
fn find(listpack: &Listpack, member: &[u8]) -> Option<usize> {
    listpack.find(member, listpack.first()?, 0)
}
