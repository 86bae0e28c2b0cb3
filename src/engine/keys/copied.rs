//! Commands on scratch copies of partitions, which contain only some keys: that is how a command runs that needs
//! values of several nodes, such as SUNIONSTORE.
//!
//! An access to any other key is recorded, so that the command can run again with that key: only SORT does that.
//! In the same way, a command that has an excerpt of a value says what it needs of it. On real keys, these calls do nothing.

use super::Keys;
use crate::engine::error::CmdError;
use crate::state::keyspace::Held;
use crate::store::entry::{Entry, ValueRef};
use crate::store::partial::{self, Contents, Extent, NAME_BYTES, Outline, Part, Selection};
use crate::store::value::Object;
use crate::text::glob::glob_match;
use hashbrown::{HashMap, HashSet};
use shoal_protocol::resp::Args;
use std::cell::RefCell;

/// Ends a run that is discarded, so no client gets it.
const LACKS_PART: CmdError = CmdError::new("ERR a part of a value has not been fetched");

/// A sample that was too small is followed by one that is so many times as large.
const SAMPLE_GROWTH: usize = 8;

/// What a run on scratch copies needs: single keys, and all keys that match some patterns.
#[derive(Clone, Default)]
pub struct Needed {
    /// The keys.
    pub(crate) keys: Vec<Box<[u8]>>,
    /// The patterns, in the syntax of KEYS.
    pub(crate) patterns: Vec<Box<[u8]>>,
}

impl Needed {
    /// Adds further keys and patterns; sorts them and removes duplicates.
    pub(crate) fn extend(&mut self, more: Needed) {
        for (all, more) in [(&mut self.keys, more.keys), (&mut self.patterns, more.patterns)] {
            all.extend(more);
            all.sort_unstable();
            all.dedup();
        }
    }
}

/// What a run has accessed, but the scratch copies did not contain. Unless it is empty, the run's result must be
/// discarded.
#[derive(Default)]
pub(crate) struct Lacking {
    pub(crate) keys: Vec<Box<[u8]>>,
    /// For each value whose excerpt was not enough, the part that the run needs.
    pub(crate) parts: HashMap<Box<[u8]>, Part>,
}

impl Lacking {
    pub(crate) fn is_empty(&self) -> bool {
        self.keys.is_empty() && self.parts.is_empty()
    }
}

/// The keys that scratch copies contain, and those that a run has missed.
#[derive(Default)]
pub struct Fetched {
    known: HashSet<Box<[u8]>>,
    /// All keys that match one of these are present, too.
    patterns: Vec<Box<[u8]>>,
    /// The keys of the request's database that have excerpts as their values.
    pub(crate) outlines: HashMap<Vec<u8>, Outline>,
    /// For a command that takes samples: the parts that were asked for by names, which may be those of an earlier sample.
    pub(crate) named: HashMap<Vec<u8>, Part>,
    lacking: RefCell<Lacking>,
}

impl Fetched {
    /// The copies contain what is `needed`.
    pub(crate) fn new(needed: &Needed) -> Fetched {
        let known = needed.keys.iter().cloned().collect();
        Fetched { known, patterns: needed.patterns.clone(), ..Fetched::default() }
    }

    pub(crate) fn into_lacking(self) -> Lacking {
        self.lacking.into_inner()
    }

    pub(super) fn note(&self, key: &[u8]) {
        if !self.known.contains(key) && !self.patterns.iter().any(|pattern| matches(pattern, key)) {
            self.lacking.borrow_mut().keys.push(key.into());
        }
    }
}

/// Whether KEYS with this pattern lists a key. A single star matches every key, also the empty one, which a
/// glob would not.
pub(crate) fn matches(pattern: &[u8], key: &[u8]) -> bool {
    pattern == b"*" || glob_match(pattern, key, false)
}

impl<'a> Keys<'a> {
    /// The contents of the scratch copies, if the held partitions are such.
    #[inline]
    pub(super) fn fetched(&self) -> Option<&Fetched> {
        self.rare.as_ref()?.fetched.as_ref()
    }

    /// Marks the held partitions, of which there must be at least one, as scratch copies that contain the
    /// `fetched` keys.
    pub(crate) fn copied(mut self, fetched: Fetched) -> Self {
        self.cover(self.held_set(), u64::MAX);
        self.rare().fetched = Some(fetched);
        self
    }

    /// Whether the held partitions are scratch copies.
    pub(crate) fn is_copy(&self) -> bool {
        self.fetched().is_some()
    }

    /// The outline of the value of `key`, if that is alive and the command has only an excerpt.
    #[inline]
    pub(crate) fn outline(&self, key: &[u8]) -> Option<&Outline> {
        let outline = self.fetched()?.outlines.get(key)?;
        self.peek(key).and(Some(outline))
    }

    /// Has the command run again with this `part` of `key`, which has an outline. If it has asked before, it gets the whole value.
    pub(crate) fn ask_for(&self, key: &[u8], part: Part) {
        if let Some(fetched) = self.fetched() {
            fetched.lacking.borrow_mut().parts.insert(key.into(), part);
        }
    }

    /// Fails if the command will run again.
    pub(crate) fn check_fetched(&self) -> Result<(), CmdError> {
        let lacks = self.fetched().is_some_and(|fetched| !fetched.lacking.borrow().is_empty());
        if lacks { Err(LACKS_PART) } else { Ok(()) }
    }

    /// Fails unless the command has all of the value of `key`.
    pub(crate) fn need_whole(&self, key: &[u8]) -> Result<(), CmdError> {
        if self.outline(key).is_some() {
            self.ask_for(key, Part::of(Extent::Whole));
        }
        self.check_fetched()
    }

    /// Fails unless the command has what it selects of `key`. Returns where that lay in the value; `None` if it has all of it.
    pub(crate) fn need_selection(&self, key: &[u8]) -> Result<Option<&Selection>, CmdError> {
        match self.outline(key) {
            Some(Outline { contents: Contents::Selected(selection), .. }) => Ok(Some(selection)),
            _ => self.need_whole(key).map(|()| None),
        }
    }

    /// Fails unless the command can go through the set or sorted set at `first`, and look up its members in all `sources`.
    /// A command that has asked for [samples](Part::sample) may have only one of `first`: see [`Keys::need_other_members_of`].
    pub(crate) fn need_members_of(&self, first: &[u8], sources: Args) -> Result<(), CmdError> {
        if !self.is_copy() {
            return Ok(());
        }
        let Some(entry) = self.peek(first) else { return Ok(()) };
        let outline = self.outline(first).filter(|_| self.sample_len(first).is_none());
        let bytes = match (outline, entry.value()) {
            (Some(outline), _) => outline.bytes + NAME_BYTES * outline.len,
            (None, ValueRef::Object(object)) => entry.weight() + NAME_BYTES * object.len(),
            (None, _) => entry.weight(),
        };
        let mut seen = HashSet::<&[u8]>::from_iter([first]);
        let mut memory = 0;
        for key in sources {
            let Some(other) = self.outline(key) else { continue };
            let is_current = || {
                let asked = self.fetched().and_then(|fetched| fetched.named.get(key));
                asked.is_none_or(|asked| *asked == members_of(entry))
            };
            if !seen.insert(key) || (other.contents == Contents::Named && is_current()) {
                continue;
            }
            // Asking for members by name sends all names to the other node, and many may come back. So a value that is
            // not much larger than the names is fetched whole.
            if other.bytes <= 2 * bytes {
                self.ask_for(key, Part::of(Extent::Whole));
            } else if outline.is_none() {
                memory += bytes;
                let _memory = self.grants().for_work(memory)?;
                self.ask_for(key, members_of(entry));
            }
        }
        if outline.is_some() { self.need_whole(first) } else { self.check_fetched() }
    }

    /// Fails if the command has gone through only a sample of `first`, which it has looked up in the `sources`. It then runs again
    /// with more members.
    pub(crate) fn need_other_members_of(&self, first: &[u8], sources: Args) -> Result<(), CmdError> {
        let Some(len) = self.sample_len(first) else { return Ok(()) };
        for key in sources.iter().filter(|key| self.outline(key).is_some()) {
            self.ask_for(key, Part::of(Extent::Undecided));
        }
        self.ask_for(first, Part::sample(len * SAMPLE_GROWTH));
        self.check_fetched()
    }

    fn sample_len(&self, key: &[u8]) -> Option<usize> {
        let Contents::Selected(sample) = &self.outline(key)?.contents else { return None };
        Some(partial::count(sample))
    }

    /// Returns the scratch copies and their contents.
    pub(crate) fn into_copies(self) -> (Held<'a>, Fetched) {
        (self.held, self.rare.and_then(|rare| rare.fetched).unwrap_or_default())
    }
}

/// The part of another value that has the members of `entry`.
fn members_of(entry: &Entry) -> Part {
    match entry.value() {
        ValueRef::Object(Object::Set(set)) => Part::named(set.iter().map(|member| member.to_vec())),
        ValueRef::Object(Object::ZSet(zset)) => Part::named(zset.iter().map(|(member, _)| member.to_vec())),
        _ => Part::of(Extent::Whole),
    }
}
