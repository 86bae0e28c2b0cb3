//! Commands on scratch copies of partitions, which contain only some keys: that is how a command runs that needs
//! values of several nodes, such as SUNIONSTORE.
//!
//! An access to any other key is recorded, so that the command can run again with that key: only SORT does that.

use super::Keys;
use crate::state::keyspace::Held;
use crate::text::glob::glob_match;
use hashbrown::HashSet;
use std::cell::RefCell;

/// What a run on scratch copies needs: single keys, and all keys that match some patterns.
#[derive(Clone, Default)]
pub struct Needed {
    /// The keys.
    pub keys: Vec<Box<[u8]>>,
    /// The patterns, in the syntax of KEYS.
    pub patterns: Vec<Box<[u8]>>,
}

impl Needed {
    /// Whether it is nothing.
    pub fn is_empty(&self) -> bool {
        self.keys.is_empty() && self.patterns.is_empty()
    }

    /// Adds further keys and patterns; sorts them and removes duplicates.
    pub fn extend(&mut self, more: Needed) {
        for (all, more) in [(&mut self.keys, more.keys), (&mut self.patterns, more.patterns)] {
            all.extend(more);
            all.sort_unstable();
            all.dedup();
        }
    }
}

/// The keys that scratch copies contain, and those that a run has missed.
#[derive(Default)]
pub struct Fetched {
    known: HashSet<Box<[u8]>>,
    /// All keys that match one of these are present, too.
    patterns: Vec<Box<[u8]>>,
    missed: RefCell<Vec<Box<[u8]>>>,
}

impl Fetched {
    /// The copies contain what is `needed`.
    pub fn new(needed: &Needed) -> Fetched {
        let known = needed.keys.iter().cloned().collect();
        Fetched { known, patterns: needed.patterns.clone(), ..Fetched::default() }
    }

    /// What was used but not present. Unless that is nothing, the result of the run must be discarded.
    pub(crate) fn into_missed(self) -> Needed {
        Needed { keys: self.missed.into_inner(), patterns: Vec::new() }
    }

    pub(super) fn note(&self, key: &[u8]) {
        if !self.known.contains(key) && !self.patterns.iter().any(|pattern| matches(pattern, key)) {
            self.missed.borrow_mut().push(key.into());
        }
    }
}

/// Whether KEYS with this pattern lists a key. A single star matches every key, also the empty one, which a
/// glob would not.
pub fn matches(pattern: &[u8], key: &[u8]) -> bool {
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
    pub fn copied(mut self, fetched: Fetched) -> Self {
        self.cover(self.held_set(), u64::MAX);
        self.rare().fetched = Some(fetched);
        self
    }

    /// Whether the held partitions are scratch copies.
    pub fn is_copy(&self) -> bool {
        self.fetched().is_some()
    }

    /// Returns the scratch copies and their contents.
    pub fn into_copies(self) -> (Held<'a>, Fetched) {
        (self.held, self.rare.and_then(|rare| rare.fetched).unwrap_or_default())
    }
}
