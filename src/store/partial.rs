//! Excerpts of lists, sets and sorted sets. A command on keys of several nodes runs on copies, and a pop or a move
//! needs only a few elements of a queue of any length.
//!
//! Invariant: an excerpt has an element besides the part that was asked for, so it becomes empty no sooner than its value.

use super::types::Limits;
use super::types::list::{End, List};
use super::types::listpack::Element;
use super::types::set::Set;
use super::types::zset::{AddOptions, ZSet};
use super::value::Object;
use crate::ordered::CollectTree;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The part of a value that a command uses, besides its type.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Part {
    /// How many elements at the `side` of a list or sorted set. Invariant: at least 1.
    pub ends: usize,
    /// Members of a set.
    pub names: BTreeSet<Vec<u8>>,
    side: Side,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Side {
    Neither,
    Front,
    Back,
}

impl Default for Part {
    /// No element: enough to add one.
    fn default() -> Part {
        Part { ends: 1, names: BTreeSet::new(), side: Side::Neither }
    }
}

impl Part {
    /// `count` elements at this `end`. The front of a sorted set has the lowest scores.
    pub(crate) fn at(end: End, count: usize) -> Part {
        let side = if end == End::Front { Side::Front } else { Side::Back };
        Part { ends: count.max(1), side, ..Part::default() }
    }

    /// One member of a set, which it may lack.
    pub(crate) fn member(name: &[u8]) -> Part {
        Part { names: [name.to_vec()].into_iter().collect_tree(), ..Part::default() }
    }
}

/// A value that a command which uses only `part` cannot tell from `object`; `None` if it needs all of that.
pub fn excerpt(object: &Object, part: &Part, limits: &Limits) -> Option<Object> {
    let count = if part.side == Side::Neither { 0 } else { part.ends };
    let rest = object.len().checked_sub(count).filter(|rest| *rest > part.names.len())?;
    let (is_back, mut buffer) = (part.side == Side::Back, itoa::Buffer::new());
    match object {
        Object::List(list) => {
            let mut excerpt = List::new();
            list.visit(if is_back { rest..list.len() } else { 0..count }, |element| {
                excerpt.push(End::Back, [element.as_bytes(&mut buffer)], limits.list);
            });
            // An empty string stands for the rest, whose elements may be large.
            excerpt.push(if is_back { End::Front } else { End::Back }, [&b""[..]], limits.list);
            Some(Object::List(excerpt))
        }
        Object::Set(set) => {
            let mut excerpt = Set::new();
            let other = set.iter().find(|member| !part.names.contains(member.as_bytes(&mut buffer)));
            let named = part.names.iter().map(|name| Element::from(&name[..]));
            for member in named.filter(|name| set.contains(*name)).chain(other) {
                excerpt.add(member, limits.set);
            }
            Some(Object::Set(excerpt))
        }
        Object::ZSet(zset) => {
            let mut excerpt = ZSet::new();
            let ranks = if is_back { rest - 1..zset.len() } else { 0..count + 1 };
            for (member, score) in zset.iter_ranks(ranks, false) {
                excerpt.add(member.as_bytes(&mut buffer), score, AddOptions::default(), limits.zset);
            }
            Some(Object::ZSet(excerpt))
        }
        Object::Hash(_) | Object::Stream(_) | Object::Bloom(_) | Object::Json(_) => None,
    }
}
