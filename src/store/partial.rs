//! Excerpts of values. A command on keys of several nodes runs on copies, and mostly needs little of a large value: the end of a queue, some
//! members, a range, or only that it exists.
//!
//! Invariant: an excerpt of a list, set, sorted set or hash is never empty. That for a pop or move has an element besides the part that was
//! asked for, so it becomes empty no sooner than its value.

use super::entry::{Entry, Payload, ValueRef};
use super::types::Limits;
use super::types::hash::Hash;
use super::types::json::{self, Json};
use super::types::list::{End, List};
use super::types::listpack::Element;
use super::types::set::Set;
use super::types::zset::{AddOptions, ZSet};
use super::value::Object;
use serde::{Deserialize, Serialize};
use shoal_base::ordered::CollectTree;
use std::collections::BTreeSet;
use std::ops::Range;

/// A value of up to so many bytes costs no more than an excerpt.
const TINY_BYTES: usize = 512;
/// Copying a value of so many bytes takes about the CPU time of another round trip.
pub const SMALL_BYTES: usize = 8 << 10;
/// About the memory of a member or field, besides its text.
pub const NAME_BYTES: usize = 32;

/// The part of a value that a command uses, besides its type.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Part {
    /// How many elements at an end of a list or sorted set, or in a [sample](Part::sample). Invariant: at least 1.
    pub ends: usize,
    /// Members or fields.
    pub names: BTreeSet<Vec<u8>>,
    pub extent: Extent,
}

/// The kinds of [`Part`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Extent {
    /// Enough to add an element, or to move the named members of a set.
    NoEnd,
    /// Enough to pop at the front.
    Front,
    /// Enough to pop at the back.
    Back,
    /// Nothing: the command replaces the value, or only asks whether there is one.
    Presence,
    /// All of a small value. Of a large one the size, until the command has seen its other keys and asks for more.
    Undecided,
    /// The named members or fields, to read them. All of a string.
    Named,
    /// What this request selects, which only the value's node can tell.
    Selected(Vec<Vec<u8>>),
    /// All of it.
    Whole,
}

/// Positions in a list or sorted set, or among the members of a set. For a JSON document, the positions in a request of the paths that change it.
pub type Selection = Vec<Range<usize>>;

/// What a command is told about a value of which it has an excerpt.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outline {
    /// The number of elements of the value.
    pub len: usize,
    /// About the memory of the value.
    pub bytes: usize,
    pub contents: Contents,
}

/// What an excerpt has of its value.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Contents {
    /// Only the type.
    Nothing,
    /// Those of the wanted names that the value has.
    Named,
    /// The elements at these positions of the value. If there are none, it has one element that only keeps it from being empty.
    Selected(Selection),
}

impl Default for Part {
    /// No element: enough to add one.
    fn default() -> Part {
        Part::of(Extent::NoEnd)
    }
}

impl Part {
    pub fn of(extent: Extent) -> Part {
        Part { ends: 1, names: BTreeSet::new(), extent }
    }

    /// `count` elements at this `end`. The front of a sorted set has the lowest scores.
    pub fn at(end: End, count: usize) -> Part {
        Part { ends: count.max(1), ..Part::of(if end == End::Front { Extent::Front } else { Extent::Back }) }
    }

    /// An undecided part that has `count` members of a set or sorted set, if that is many times as large. Nodes of 0.4.0 send none.
    pub fn sample(count: usize) -> Part {
        Part { ends: count.max(1), ..Part::of(Extent::Undecided) }
    }

    /// One member of a set, which it may lack.
    pub fn member(name: &[u8]) -> Part {
        Part { names: [name.to_vec()].into_iter().collect_tree(), ..Part::default() }
    }

    /// The members or fields with these `names`, which are only read.
    pub fn named(names: impl Iterator<Item = Vec<u8>>) -> Part {
        Part { names: names.collect_tree(), ..Part::of(Extent::Named) }
    }

    /// What `request` selects.
    pub fn selected_by<'a>(request: impl IntoIterator<Item = &'a [u8]>) -> Part {
        Part::of(Extent::Selected(request.into_iter().map(<[u8]>::to_vec).collect()))
    }

    /// Whether it is for a pop or move, whose [`excerpt`] comes without an [`Outline`].
    pub fn is_for_moving(&self) -> bool {
        matches!(self.extent, Extent::NoEnd | Extent::Front | Extent::Back)
    }

    /// Makes a part [for moving](Part::is_for_moving) also serve a `next` one of the same extent.
    pub fn extend(&mut self, next: &Part) {
        self.ends = self.ends.saturating_add(next.ends);
        self.names.extend(next.names.iter().cloned());
    }

    /// About the memory that its names or its request take.
    pub fn weight(&self) -> usize {
        let request = if let Extent::Selected(request) = &self.extent { &request[..] } else { &[] };
        self.names.iter().chain(request).map(|word| NAME_BYTES + word.len()).sum()
    }

    /// About all of its memory. For a few short names, that is many times their [weight](Part::weight).
    pub fn memory(&self) -> usize {
        /// The smallest B-tree has room for eleven names.
        const TREE_BYTES: usize = 12 * size_of::<Vec<u8>>();
        size_of::<Part>() + self.weight() + if self.names.is_empty() { 0 } else { TREE_BYTES }
    }

    /// Whether `entry` travels as an excerpt with an [`Outline`].
    pub fn outlines(&self, entry: &Entry) -> bool {
        match self.extent {
            Extent::NoEnd | Extent::Front | Extent::Back | Extent::Whole => false,
            Extent::Presence => entry.plain_weight() > TINY_BYTES,
            Extent::Named => entry.weight() > TINY_BYTES && matches!(entry.value(), ValueRef::Object(_)),
            Extent::Undecided | Extent::Selected(_) => entry.plain_weight() > SMALL_BYTES,
        }
    }
}

impl Outline {
    /// The outline for a `part` that [outlines](Part::outlines) `entry`. `select` says what a request selects.
    pub fn of(
        entry: &Entry,
        part: &Part,
        select: impl FnOnce(&[Vec<u8>], &Object) -> Option<Selection>,
    ) -> Outline {
        let ValueRef::Object(object) = entry.value() else {
            return Outline { len: 0, bytes: entry.plain_weight(), contents: Contents::Nothing };
        };
        // If most of a value is selected, the command has to ask for all of it, which is encoded while other requests go on.
        let is_worth_it =
            |selection: &Selection| matches!(object, Object::Json(_)) || count(selection) <= object.len() / 2;
        let contents = match &part.extent {
            Extent::Named if !has_negative_zero(object, part) => Contents::Named,
            Extent::Selected(request) => {
                select(request, object).filter(is_worth_it).map_or(Contents::Nothing, Contents::Selected)
            }
            Extent::Undecided
                if matches!(object, Object::Set(_) | Object::ZSet(_))
                    && (2..=object.len() / 4).contains(&part.ends) =>
            {
                Contents::Selected(std::iter::once(0..part.ends).collect())
            }
            _ => Contents::Nothing,
        };
        Outline { len: object.len(), bytes: entry.weight(), contents }
    }

    /// About the memory of [`Outline::excerpt`].
    pub fn weight_of_excerpt(&self, entry: &Entry, part: &Part) -> usize {
        match (&self.contents, entry.value()) {
            (Contents::Named, ValueRef::Object(Object::Hash(hash))) => {
                part.weight() + part.names.iter().map(|name| hash.value_len(name)).sum::<usize>()
            }
            (Contents::Named, _) => part.weight(),
            (Contents::Selected(all), ValueRef::Object(Object::ZSet(zset))) => {
                ZSet::weight_of(members_at(zset, all).map(|(member, _)| member))
            }
            (Contents::Selected(all), ValueRef::Object(Object::Set(set))) => {
                set.iter().take(count(all)).map(|member| NAME_BYTES + member.text_len()).sum()
            }
            (Contents::Selected(all), ValueRef::Object(Object::List(list))) => {
                let mut bytes = 0;
                for range in all {
                    list.visit(range.clone(), |element| bytes += element.text_len() + 2);
                }
                bytes
            }
            (Contents::Selected(_) | Contents::Nothing, _) => 0,
        }
    }

    /// The value that stands for that of `entry`, at the Unix time `now_ms`.
    pub fn excerpt(&self, entry: &Entry, part: &Part, now_ms: i64, limits: &Limits) -> Payload<'static> {
        let ValueRef::Object(object) = entry.value() else { return Payload::Inline(b"") };
        let selection = if let Contents::Selected(all) = &self.contents { &all[..] } else { &[] };
        let names = part.names.iter().map(Vec::as_slice);
        Payload::Object(match object {
            Object::List(list) => {
                let mut excerpt = list_of(list, selection, limits);
                if excerpt.is_empty() {
                    excerpt.push(End::Back, [&b""[..]], limits.list);
                }
                Object::List(excerpt)
            }
            Object::Set(_) if self.contents == Contents::Nothing => set_of([Element::Int(0)], limits),
            Object::Set(set) => {
                let found = names.map(Element::from).filter(|name| set.contains(*name));
                set_of(or_first(found.chain(set.iter().take(count(selection))), set.iter()), limits)
            }
            Object::ZSet(_) if self.contents == Contents::Nothing => {
                zset_of([(Element::Int(0), 0.0)], limits)
            }
            Object::ZSet(zset) => {
                let found = names.filter_map(|name| Some((Element::from(name), zset.score(name)?)));
                zset_of(or_first(found.chain(members_at(zset, selection)), zset.iter()), limits)
            }
            Object::Hash(hash) => Object::Hash(fields_of(hash, part, now_ms, limits)),
            Object::Json(_) => Object::Json(Json::empty(json::Kind::Object)),
            // Both are the wrong type for all commands that get outlines.
            Object::Stream(_) | Object::Bloom(_) => Object::Stream(Box::default()),
        })
    }
}

/// Whether a named member has the score -0. It would lose its sign in an excerpt, as in any small sorted set.
fn has_negative_zero(object: &Object, part: &Part) -> bool {
    let Object::ZSet(zset) = object else { return false };
    part.names
        .iter()
        .filter_map(|name| zset.score(name))
        .any(|score| score == 0.0 && score.is_sign_negative())
}

/// The number of positions in a `selection`.
pub fn count(selection: &[Range<usize>]) -> usize {
    selection.iter().map(ExactSizeIterator::len).sum()
}

/// A value that a pop or move which uses only `part` cannot tell from `object`; `None` if it needs all of that.
pub fn excerpt(object: &Object, part: &Part, limits: &Limits) -> Option<Object> {
    let count = match part.extent {
        Extent::NoEnd => 0,
        Extent::Front | Extent::Back => part.ends,
        _ => return None,
    };
    let rest = object.len().checked_sub(count).filter(|rest| *rest > part.names.len())?;
    let (is_back, mut buffer) = (part.extent == Extent::Back, itoa::Buffer::new());
    match object {
        Object::List(list) => {
            let mut excerpt = list_of(list, &[if is_back { rest..list.len() } else { 0..count }], limits);
            // An empty string stands for the rest, whose elements may be large.
            excerpt.push(if is_back { End::Front } else { End::Back }, [&b""[..]], limits.list);
            Some(Object::List(excerpt))
        }
        Object::Set(set) => {
            let other = set.iter().find(|member| !part.names.contains(member.as_bytes(&mut buffer)));
            let named = part.names.iter().map(|name| Element::from(&name[..]));
            Some(set_of(named.filter(|name| set.contains(*name)).chain(other), limits))
        }
        Object::ZSet(zset) => {
            let ranks = if is_back { rest - 1..zset.len() } else { 0..count + 1 };
            Some(zset_of(zset.iter_ranks(ranks, false), limits))
        }
        Object::Hash(_) | Object::Stream(_) | Object::Bloom(_) | Object::Json(_) => None,
    }
}

/// The elements that were `found`; if there are none, the first of `all`.
fn or_first<T>(
    mut found: impl Iterator<Item = T>,
    mut all: impl Iterator<Item = T>,
) -> impl Iterator<Item = T> {
    found.next().or_else(|| all.next()).into_iter().chain(found)
}

fn members_at<'a>(zset: &'a ZSet, ranks: &'a [Range<usize>]) -> impl Iterator<Item = (Element<'a>, f64)> {
    ranks.iter().flat_map(move |ranks| zset.iter_ranks(ranks.clone(), false))
}

fn list_of(list: &List, ranges: &[Range<usize>], limits: &Limits) -> List {
    let (mut excerpt, mut buffer) = (List::new(), itoa::Buffer::new());
    for range in ranges {
        list.visit(range.clone(), |element| {
            excerpt.push(End::Back, [element.as_bytes(&mut buffer)], limits.list);
        });
    }
    excerpt
}

fn set_of<'a>(members: impl IntoIterator<Item = Element<'a>>, limits: &Limits) -> Object {
    let mut set = Set::new();
    for member in members {
        set.add(member, limits.set);
    }
    debug_assert!(!set.is_empty(), "an empty excerpt");
    Object::Set(set)
}

fn zset_of<'a>(members: impl IntoIterator<Item = (Element<'a>, f64)>, limits: &Limits) -> Object {
    let (mut zset, mut buffer) = (ZSet::new(), itoa::Buffer::new());
    let members = Vec::from_iter(members);
    // As in a stored result: the small encoding would drop the sign of -0 on the way.
    zset.expect_members(members.len(), 0, limits.zset);
    for (member, score) in members {
        zset.add(member.as_bytes(&mut buffer), score, AddOptions::default(), limits.zset);
    }
    debug_assert!(!zset.is_empty(), "an empty excerpt");
    Object::ZSet(zset)
}

/// The named fields that are alive at `now_ms`. They get no expiries: only the whole hash can tell what these remove.
fn fields_of(hash: &Hash, part: &Part, now_ms: i64, limits: &Limits) -> Hash {
    let (mut excerpt, mut buffer) = (Hash::new(), itoa::Buffer::new());
    // No pattern of SORT names the empty field.
    excerpt.set(b"", b"", limits.hash);
    for name in &part.names {
        if let Some(value) = hash.get(name)
            && hash.expiry(name).flatten().is_none_or(|at_ms| at_ms as i64 > now_ms)
        {
            excerpt.set(name, value.as_bytes(&mut buffer), limits.hash);
        }
    }
    excerpt
}
