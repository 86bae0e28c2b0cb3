//! Partial values of large values, for a script that runs on another node and needs only some of their elements.

use super::types::Limits;
use super::types::hash::Hash;
use super::types::list::{End, List};
use super::types::listpack::Element;
use super::types::set::Set;
use super::types::zset::{AddOptions, ZSet};
use super::value::Object;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// Values that take no more memory than this are not worth a partial value.
const SMALL_BYTES: usize = 16 << 10;

/// How often a part is extended before the whole value is copied.
const MAX_EXTENDED: u32 = 8;

/// The part of a value that is needed, besides its type and length.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Part {
    /// How many elements at each end of a list or sorted set.
    pub ends: usize,
    /// Fields of a hash, or members of a set or sorted set.
    pub names: BTreeSet<Vec<u8>>,
    /// How often more of the value was wanted.
    pub extended: u32,
}

impl Default for Part {
    /// What a queue needs for its next element.
    fn default() -> Self {
        Part { ends: 16, names: BTreeSet::new(), extended: 0 }
    }
}

impl Part {
    /// The whole value.
    pub fn whole() -> Part {
        Part { ends: usize::MAX, ..Part::default() }
    }

    /// Whether it is the whole value.
    pub fn is_whole(&self) -> bool {
        self.ends == usize::MAX
    }

    /// Adds what another part contains.
    pub fn add(&mut self, more: Part) {
        self.ends = self.ends.max(more.ends);
        self.names.extend(more.names);
    }

    /// Adds what a run lacked; in the end everything, as each time costs a run.
    pub fn extend(&mut self, more: Part) {
        self.add(more);
        self.extended += 1;
        if self.extended > MAX_EXTENDED {
            self.ends = usize::MAX;
        }
    }
}

/// What a partial value lacks.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Gap {
    /// The number of elements that are missing; `None` if that is no longer known.
    pub len: Option<usize>,
    /// The number of elements of a list before the gap.
    pub before: usize,
    /// The members of a sorted set between which elements are missing, with their scores.
    pub edges: Option<[(Vec<u8>, f64); 2]>,
}

/// A partial value of `object` that contains `part` and at least one other element, so that it does not become
/// empty if `part` is removed; `None` if the whole value is wanted or hardly larger.
pub fn excerpt(object: &Object, part: &Part, limits: &Limits) -> Option<(Object, Gap)> {
    if part.is_whole() || object.memory_bytes() <= SMALL_BYTES {
        return None;
    }
    let (excerpt, mut gap) = match object {
        Object::List(list) => of_list(list, part, limits)?,
        Object::Hash(hash) => (of_hash(hash, part, limits)?, Gap::default()),
        Object::Set(set) => (of_set(set, part, limits), Gap::default()),
        Object::ZSet(zset) => of_zset(zset, part, limits)?,
        Object::Stream(stream) => {
            let last = stream.last_entry_id()?.prev()?;
            (Object::Stream(Box::new(stream.excerpt(last, 1, None))), Gap::default())
        }
    };
    gap.len = Some(object.len() - excerpt.len());
    Some((excerpt, gap))
}

fn of_list(list: &List, part: &Part, limits: &Limits) -> Option<(Object, Gap)> {
    let before = part.ends;
    let rest = list.len().checked_sub(before).filter(|rest| *rest > before)?;
    let mut excerpt = List::new();
    let mut buffer = itoa::Buffer::new();
    let last = list.iter_from(rest, End::Back);
    for element in list.iter().take(before).chain(last) {
        excerpt.push(End::Back, [element.as_bytes(&mut buffer)], limits.list);
    }
    Some((Object::List(excerpt), Gap { before, ..Gap::default() }))
}

/// `None` if fields can expire, as others could then show it.
fn of_hash(hash: &Hash, part: &Part, limits: &Limits) -> Option<Object> {
    if hash.next_expiry().is_some() {
        return None;
    }
    let mut excerpt = Hash::new();
    let (mut one, mut other) = (itoa::Buffer::new(), itoa::Buffer::new());
    for name in &part.names {
        if let Some(value) = hash.get(name) {
            excerpt.set(name, value.as_bytes(&mut one), limits.hash);
        }
    }
    let rest = hash.iter().find(|(field, _)| !part.names.contains(field.as_bytes(&mut one)));
    if let Some((field, value)) = rest {
        excerpt.set(field.as_bytes(&mut one), value.as_bytes(&mut other), limits.hash);
    }
    Some(Object::Hash(excerpt))
}

fn of_set(set: &Set, part: &Part, limits: &Limits) -> Object {
    let mut excerpt = Set::new();
    let mut buffer = itoa::Buffer::new();
    let rest = set.iter().find(|member| !part.names.contains(member.as_bytes(&mut buffer)));
    let named = part.names.iter().map(|name| Element::from(&name[..])).filter(|name| set.contains(*name));
    for member in named.chain(rest) {
        excerpt.add(member, limits.set);
    }
    Object::Set(excerpt)
}

fn of_zset(zset: &ZSet, part: &Part, limits: &Limits) -> Option<(Object, Gap)> {
    let rest = zset.len().checked_sub(part.ends + 1).filter(|rest| *rest > part.ends + 1)?;
    let mut excerpt = ZSet::new();
    let mut buffer = itoa::Buffer::new();
    let mut add = |member: &[u8], score| excerpt.add(member, score, AddOptions::default(), limits.zset);
    let ends = zset.iter_ranks(0..part.ends + 1, false).chain(zset.iter_ranks(rest..zset.len(), false));
    for (member, score) in ends {
        add(member.as_bytes(&mut buffer), score);
    }
    for name in &part.names {
        if let Some(score) = zset.score(name) {
            add(name, score);
        }
    }
    let mut edge = |rank| {
        let (member, score) = zset.get(rank)?;
        Some((member.as_bytes(&mut buffer).to_vec(), score))
    };
    let edges = [edge(part.ends)?, edge(rest)?];
    Some((Object::ZSet(excerpt), Gap { edges: Some(edges), ..Gap::default() }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::types::list::ListLimits;

    const COUNT: usize = 2000;

    fn part(ends: usize, names: &[&str]) -> Part {
        let names = names.iter().map(|name| name.as_bytes().to_vec()).collect();
        Part { ends, names, extended: 0 }
    }

    fn name(i: usize) -> Vec<u8> {
        format!("element {i}").into_bytes()
    }

    /// Lists, hashes, sets and sorted sets of the same elements.
    fn objects(limits: &Limits) -> [Object; 4] {
        let (mut list, mut hash, mut set, mut zset) = (List::new(), Hash::new(), Set::new(), ZSet::new());
        for i in 0..COUNT {
            list.push(End::Back, [&name(i)[..]], limits.list);
            hash.set(&name(i), &name(i + 1), limits.hash);
            set.add(&name(i), limits.set);
            zset.add(&name(i), i as f64, AddOptions::default(), limits.zset);
        }
        [Object::List(list), Object::Hash(hash), Object::Set(set), Object::ZSet(zset)]
    }

    #[test]
    fn an_excerpt_has_what_was_asked_for_and_does_not_end_with_it() {
        let limits = Limits { list: ListLimits { max_listpack_size: -2 }, ..Limits::default() };
        let wanted = part(3, &["element 1000", "none"]);
        for object in objects(&limits) {
            let (excerpt, gap) = excerpt(&object, &wanted, &limits).expect("an excerpt");
            assert_eq!(excerpt.len() + gap.len.unwrap_or(0), COUNT);
            assert_eq!(excerpt.type_name(), object.type_name());
            match excerpt {
                Object::List(list) => {
                    let ends: Vec<_> = [0, 1, 2, 1997, 1998, 1999].map(name).into();
                    assert!(list.iter().eq(ends.iter().map(Element::from)));
                    assert_eq!(gap.before, 3);
                }
                Object::Hash(hash) => {
                    assert_eq!(hash.get(&name(1000)), Some(Element::from(&name(1001))));
                    assert_eq!(hash.len(), 2);
                }
                Object::Set(set) => assert!(set.contains(&name(1000)) && set.len() == 2),
                Object::ZSet(zset) => {
                    assert_eq!(zset.rank(&name(1000), false), Some((4, 1000.0)));
                    assert_eq!(gap.edges, Some([(name(3), 3.0), (name(1996), 1996.0)]));
                    assert_eq!(zset.len(), 9);
                }
                Object::Stream(_) => unreachable!("there is none"),
            }
        }
    }

    #[test]
    fn small_and_fully_wanted_values_are_copied_as_a_whole() {
        let limits = Limits::default();
        let mut small = List::new();
        small.push(End::Back, [&b"one"[..], b"two"], limits.list);
        assert!(excerpt(&Object::List(small), &part(0, &[]), &limits).is_none());
        for object in objects(&limits) {
            assert!(excerpt(&object, &Part::whole(), &limits).is_none());
        }
    }
}
