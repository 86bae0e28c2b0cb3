//! Which keys a command on copies needs, and how much of each. The command table gives the first guess, and each run
//! adds what it lacked.
//!
//! Invariant: a part that is decided changes only to the whole value, or is undecided again while the sample of another key grows.
//! So the runs come to an end.

use super::{Abort, Request};
use crate::engine::keys::{Lacking, Needed};
use crate::engine::table;
use crate::engine::table::command::{Group, flag};
use crate::engine::table::spec::Usage;
use crate::memory::{self, Copies};
use crate::store::partial::{Extent, Part};
use hashbrown::{HashMap, HashSet};

pub(super) struct Operands<'a> {
    request: Request<'a>,
    pub(crate) needed: Needed,
    /// Whether the command is XREAD or XREADGROUP. The node of each stream then selects the entries from the request.
    pub(crate) reads_streams: bool,
    /// A key without a part is needed whole.
    parts: HashMap<Box<[u8]>, Part>,
    /// The keys whose values the command may replace.
    destinations: HashSet<&'a [u8]>,
    /// Whether the command begins with samples.
    has_samples: bool,
}

impl<'a> Operands<'a> {
    pub(super) fn of(request: Request<'a>) -> Operands<'a> {
        let command = request.row.command;
        let args = request.args;
        let mut operands = Operands {
            request,
            needed: Needed::default(),
            reads_streams: command.group == Group::Stream && command.flags.has(flag::BLOCKING),
            parts: HashMap::default(),
            destinations: HashSet::default(),
            has_samples: false,
        };
        let mut named = Needed::default();
        if table::is_whole(command) {
            named.patterns.push((command.inspect.key_pattern)(args).unwrap_or(b"*").into());
        }
        for spec in command.keys {
            // If the arguments do not fit the specification, the command itself refuses them.
            spec.visit(args, &mut |at| {
                let Some(key) = args.get(at) else { return };
                named.keys.push(key.into());
                let is_replaced = spec.usage.contains(&Usage::OW);
                let part = if is_replaced { Part::of(Extent::Presence) } else { operands.part_at(at) };
                operands.add_named(key, part);
            });
        }
        operands.needed.extend(named);
        operands
    }

    /// The part that the command uses of the key in argument `at`.
    fn part_at(&self, at: usize) -> Part {
        let part_used = self.request.row.command.inspect.part_used;
        part_used.map_or_else(|| Part::of(Extent::Whole), |part_used| part_used(self.request.args, at))
    }

    /// Records that the request names `key`, and needs this `part` of it.
    fn add_named(&mut self, key: &'a [u8], part: Part) {
        if part.extent == Extent::Presence {
            self.destinations.insert(key);
        }
        self.has_samples |= part.extent == Extent::Undecided && part.ends > 1;
        // A key that is both source and destination needs the part of the source. A move names its source first.
        if self.parts.get(key).is_none_or(|known| known.extent == Extent::Presence) {
            self.parts.insert(key.into(), part);
        }
    }

    /// The part to ask for; `None` for the whole value of `key`.
    pub(super) fn part_of(&self, key: &[u8]) -> Option<&Part> {
        self.parts.get(key).filter(|part| part.extent != Extent::Whole)
    }

    /// The parts in which the members of a sample are looked up.
    pub(super) fn named_by_samples(&self) -> HashMap<Vec<u8>, Part> {
        let all = self.has_samples.then_some(&self.parts).into_iter().flatten();
        let named = all.filter(|(_, part)| part.extent == Extent::Named);
        named.map(|(key, part)| (key.to_vec(), part.clone())).collect()
    }

    /// Whether only parts of values are fetched, so that the copies are small.
    pub(super) fn are_excerpts(&self) -> bool {
        self.needed.patterns.is_empty() && self.needed.keys.iter().all(|key| self.part_of(key).is_some())
    }

    /// Widens the parts to serve the `next` command too, if that is the same move or pop on the same keys; false
    /// otherwise.
    pub(super) fn extend(&mut self, next: &Operands) -> bool {
        let is_alike = |key: &[u8], part: &Part| {
            part.is_for_moving() && next.parts.get(key).is_some_and(|other| other.extent == part.extent)
        };
        let repeats = self.request.row.id == next.request.row.id
            && !self.parts.is_empty()
            && self.needed.keys == next.needed.keys
            && self.parts.iter().all(|(key, part)| is_alike(key, part));
        if repeats {
            for (key, part) in &mut self.parts {
                part.extend(&next.parts[key]);
            }
        }
        repeats
    }

    /// Adds what a run has lacked.
    pub(super) fn add(&mut self, Lacking { keys, parts }: Lacking) -> Result<(), Abort> {
        // Position 0 stands for the keys that the request does not name.
        let unnamed = if keys.is_empty() { Part::of(Extent::Whole) } else { self.part_at(0) };
        let bytes = keys.len() * unnamed.memory() + parts.values().map(Part::memory).sum::<usize>();
        if !memory::fits(Copies::Message, bytes) {
            return Err(Abort::NoMemory);
        }
        for (key, part) in parts {
            // A decided part has proved too small, so the key is now needed whole, unless it is to be decided anew.
            let is_replaced =
                |known: Part| known.extent == Extent::Undecided || part.extent == Extent::Undecided;
            if self.parts.remove(&key).is_some_and(is_replaced) {
                self.parts.insert(key, part);
            }
        }
        if unnamed.extent != Extent::Whole {
            self.parts.extend(keys.iter().map(|key| (key.clone(), unnamed.clone())));
        }
        self.needed.extend(Needed { keys, patterns: Vec::new() });
        Ok(())
    }

    /// Whether effects that store a whole value under `key` may in fact store an excerpt. `has_outline` is true if the
    /// key was fetched as an excerpt with an outline.
    pub(super) fn may_store_excerpt(&self, key: &[u8], has_outline: bool) -> bool {
        let is_moved = self.part_of(key).is_some_and(Part::is_for_moving);
        let is_source = has_outline && !self.destinations.contains(key);
        self.reads_streams || is_moved || is_source
    }

    /// Makes all further fetches ask for whole values.
    pub(super) fn need_whole(&mut self) {
        self.parts.clear();
        self.reads_streams = false;
    }
}
