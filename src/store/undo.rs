//! What a command is about to change of a large value, saved so that the change can be undone.
//!
//! A small value is simply copied. A queue of a million jobs is not: a push saves only its length.
//!
//! Invariant: a [`Part`] is restored to the value as the command left it, whether that succeeded or failed.

use super::entry::Entry;
use super::types::Limits;
use super::types::bloom;
use super::types::hash::Hash;
use super::types::list::{End, List, ListLimits};
use super::types::set::Set;
use super::types::stream::Checkpoint;
use super::types::zset::{AddOptions, ZSet};
use super::value::Object;
use std::ops::Range;

/// The value of a field, and when it expires.
type Field = (Vec<u8>, Option<u64>);

/// A part of a value as it was before a command.
pub enum Part {
    /// Nothing of the value itself: the command changes only its expiry.
    Nothing,
    /// The length of a string, and its bytes at some offsets.
    Bytes { len: usize, runs: Vec<(usize, Vec<u8>)> },
    /// The elements at one end of a list, the outermost first, and how many others it has.
    ListEnd { end: End, elements: Vec<Vec<u8>>, rest: usize, limits: ListLimits },
    /// The element at an index of a list.
    ListElement { index: i64, element: Vec<u8>, limits: ListLimits },
    /// The index at which a list of `len` elements may get another one.
    ListGap { index: usize, len: usize },
    /// The ascending indexes from which a list of `len` elements may lose this element: from all of them, or none.
    ListMatches { indexes: Vec<usize>, element: Vec<u8>, len: usize, limits: ListLimits },
    /// Fields of a hash; `None` for those that it lacks.
    Fields(Vec<(Vec<u8>, Option<Field>)>),
    /// Whether these are members of a set.
    Members(Vec<(Vec<u8>, bool)>),
    /// The scores of members of a sorted set; `None` for those that it lacks.
    Scores(Vec<(Vec<u8>, Option<f64>)>),
    /// What the command has changed of a stream.
    Stream(Box<Checkpoint>),
    /// The counts and some bytes of a Bloom filter.
    Filter(Box<bloom::Checkpoint>),
}

impl Part {
    /// These `ranges` of a string.
    pub fn of_bytes(bytes: &[u8], ranges: impl Iterator<Item = Range<usize>>) -> Part {
        let run = |range: Range<usize>| {
            Some((range.start, bytes.get(range.start..range.end.min(bytes.len()))?.to_vec()))
        };
        Part::Bytes { len: bytes.len(), runs: ranges.filter_map(run).collect() }
    }

    /// The `count` elements at an `end` of a list, which has `rest` others when the command gets to this end.
    pub fn of_list(list: &List, end: End, count: usize, rest: usize, limits: ListLimits) -> Part {
        let inwards = match end {
            End::Front => list.iter(),
            End::Back => list.iter_from(list.len().saturating_sub(1), End::Front),
        };
        let elements = inwards.take(count).map(|element| element.to_vec()).collect();
        Part::ListEnd { end, elements, rest, limits }
    }

    /// The fields of a hash with these `names`.
    pub fn of_hash<'a>(hash: &Hash, names: impl Iterator<Item = &'a [u8]>) -> Part {
        let field = |name| Some((hash.get(name)?.to_vec(), hash.expiry(name)?));
        Part::Fields(names.map(|name| (name.to_vec(), field(name))).collect())
    }

    /// The members of a set with these `names`.
    pub fn of_set<'a>(set: &Set, names: impl Iterator<Item = &'a [u8]>) -> Part {
        Part::Members(names.map(|name| (name.to_vec(), set.contains(name))).collect())
    }

    /// The members of a sorted set with these `names`.
    pub fn of_zset<'a>(zset: &ZSet, names: impl Iterator<Item = &'a [u8]>) -> Part {
        Part::Scores(names.map(|name| (name.to_vec(), zset.score(name))).collect())
    }

    /// The members of a sorted set with these `ranks`.
    pub fn of_ranks(zset: &ZSet, ranks: impl IntoIterator<Item = Range<usize>>) -> Part {
        let members = ranks.into_iter().flat_map(|ranks| zset.iter_ranks(ranks, false));
        Part::Scores(members.map(|(member, score)| (member.to_vec(), Some(score))).collect())
    }

    /// The length of the strings and elements that it has copied. What it keeps of a stream or filter is left out.
    pub fn bytes(&self) -> usize {
        let value_bytes = |field: &Option<Field>| field.as_ref().map_or(0, |(value, _)| value.len());
        match self {
            Part::Bytes { runs, .. } => runs.iter().map(|(_, run)| run.len()).sum(),
            Part::ListEnd { elements, .. } => elements.iter().map(Vec::len).sum(),
            Part::ListElement { element, .. } | Part::ListMatches { element, .. } => element.len(),
            Part::Fields(fields) => fields.iter().map(|(name, field)| name.len() + value_bytes(field)).sum(),
            Part::Members(members) => members.iter().map(|(name, _)| name.len()).sum(),
            Part::Scores(members) => members.iter().map(|(name, _)| name.len()).sum(),
            Part::Nothing | Part::ListGap { .. } | Part::Stream(_) | Part::Filter(_) => 0,
        }
    }

    /// Puts the part back into the value of `entry`.
    pub fn restore(self, entry: &mut Entry) {
        if let Part::Bytes { len, runs } = self {
            let Some(bytes) = entry.shared_mut(0) else { return };
            bytes.truncate(len);
            return runs.iter().for_each(|(at, run)| bytes[*at..][..run.len()].copy_from_slice(run));
        }
        // Large values keep their encoding, whatever the limits of the small ones are.
        let limits = Limits::default();
        match (self, entry.object_mut()) {
            (Part::ListEnd { end, elements, rest, limits }, Some(Object::List(list))) => {
                for _ in rest..list.len() {
                    list.pop(end, limits, |_| ());
                }
                list.push(end, elements.iter().rev().map(Vec::as_slice), limits);
            }
            (Part::ListElement { index, element, limits }, Some(Object::List(list))) => {
                list.set(index, &element, limits);
            }
            (Part::ListGap { index, len }, Some(Object::List(list))) => {
                if list.len() > len {
                    list.remove_at(index);
                }
            }
            (Part::ListMatches { indexes, element, len, limits }, Some(Object::List(list))) => {
                if list.len() < len {
                    indexes.into_iter().for_each(|index| list.insert_at(index, &element, limits));
                }
            }
            (Part::Fields(fields), Some(Object::Hash(hash))) => {
                for (name, field) in fields {
                    hash.remove(&name);
                    if let Some((value, expiry_ms)) = field {
                        hash.set(&name, &value, limits.hash);
                        hash.set_expiry(&name, expiry_ms);
                    }
                }
            }
            (Part::Members(members), Some(Object::Set(set))) => {
                for (name, was_member) in members {
                    let _ = if was_member { set.add(&name, limits.set) } else { set.remove(&name) };
                }
            }
            (Part::Scores(members), Some(Object::ZSet(zset))) => {
                for (name, score) in members {
                    zset.remove(&name);
                    if let Some(score) = score {
                        zset.add(&name, score, AddOptions::default(), limits.zset);
                    }
                }
            }
            (Part::Stream(checkpoint), Some(Object::Stream(stream))) => stream.restore(*checkpoint),
            (Part::Filter(checkpoint), Some(Object::Bloom(filter))) => filter.restore(*checkpoint),
            (part, _) => debug_assert!(matches!(part, Part::Nothing), "a value changed its type in place"),
        }
    }
}
