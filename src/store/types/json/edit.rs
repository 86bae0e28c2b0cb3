//! Changes documents. Every change gives a new value, which shares with the old one all blocks that it does not touch.
//!
//! Changes to one array or object are collected and made in one pass, so a path with many matches rewrites each block once.

use super::build::{Builder, Open};
use super::node::{Item, View};
use super::tree::{Body, Tree};
use super::{Form, Json, Kind, Node};
use shoal_base::ordered::ColdSort;
use std::collections::btree_map::{BTreeMap, Entry};
use std::ops::Range;
use std::sync::Arc;

/// A document with changes at some places. A *place* is the positions of the items that lead from the root to a value.
pub struct Draft {
    value: Json,
    /// Drafts of the items of `value`, by position.
    changed: BTreeMap<usize, Draft>,
    /// The position of the item that was entered last.
    entered: usize,
}

impl Draft {
    pub fn new(value: Json) -> Draft {
        Draft { value, changed: BTreeMap::new(), entered: 0 }
    }

    /// The value at `place` with all changes so far. None of these may have moved or removed it.
    pub fn at(&mut self, place: &[usize]) -> &mut Json {
        let mut draft = self;
        for &position in place {
            // A draft within a block is a copy, so those of many blocks would take several times the document's memory.
            let left = std::mem::replace(&mut draft.entered, position);
            if left != position
                && let Some(small @ Draft { value: Json(Form::Packed(_)), .. }) = draft.changed.get_mut(&left)
            {
                small.settle();
            }
            draft = match draft.changed.entry(position) {
                Entry::Occupied(entry) => entry.into_mut(),
                Entry::Vacant(entry) => entry.insert(Draft::new(
                    draft.value.root().item(position).expect("the place exists").value.to_json(),
                )),
            };
        }
        draft.settle();
        &mut draft.value
    }

    pub fn finish(mut self) -> Json {
        self.settle();
        self.value
    }

    fn settle(&mut self) {
        if self.changed.is_empty() {
            return;
        }
        let mut splices = Vec::with_capacity(self.changed.len());
        for (&position, draft) in &mut self.changed {
            draft.settle();
            splices.push(Splice::put(position..position + 1, None, draft.value.root()));
        }
        self.value = self.value.root().spliced(&splices);
        self.changed.clear();
    }
}

/// Replaces a range of items by one or none. A member without a name takes that of the member it replaces.
struct Splice<'a> {
    range: Range<usize>,
    item: Option<Item<'a>>,
}

impl<'a> Splice<'a> {
    fn put(range: Range<usize>, name: Option<Node<'a>>, value: Node<'a>) -> Splice<'a> {
        debug_assert!(range.len() <= 1);
        Splice { range, item: Some(Item { name, value }) }
    }

    fn cut(range: Range<usize>) -> Option<Splice<'a>> {
        (!range.is_empty()).then_some(Splice { range, item: None })
    }
}

impl Node<'_> {
    /// This array with `values` before the element at `position`.
    pub fn with_elements(self, position: usize, values: &[Json]) -> Json {
        self.spliced(&Vec::from_iter(
            values.iter().map(|value| Splice::put(position..position, None, value.root())),
        ))
    }

    /// This array with only the elements in `range`.
    pub fn trimmed(self, range: Range<usize>) -> Json {
        self.spliced(&Vec::from_iter(
            [0..range.start, range.end..self.len()].into_iter().filter_map(Splice::cut),
        ))
    }

    /// This object with a further member, whose `name` it must not have yet.
    pub fn with_member(self, name: Node, value: Node) -> Json {
        self.spliced(&[Splice::put(self.len()..self.len(), Some(name), value)])
    }

    /// This array or object without the items at distinct `positions`. Members are removed in the given order.
    pub fn without(self, positions: impl IntoIterator<Item = usize>) -> Json {
        if self.kind() == Kind::Object {
            let mut members = Members::of(self);
            positions.into_iter().for_each(|position| members.remove(position));
            return members.finish();
        }
        let mut splices = Vec::from_iter(positions.into_iter().filter_map(|at| Splice::cut(at..at + 1)));
        splices.cold_sort_by_key(|splice| splice.range.start);
        self.spliced(&splices)
    }

    /// This string with `more` at its end.
    pub fn with_suffix(self, more: &str) -> Json {
        match self.0 {
            View::Packed(packed) => {
                let string = [packed.string().unwrap_or_default(), more.as_bytes()].concat();
                Json::build(string.len(), |builder| builder.string(&string))
            }
            View::Tree(tree) => Tree::join(Kind::String, tree.appended(more.as_bytes())),
        }
    }

    /// This value after a merge `patch` of RFC 7396.
    pub fn merged(self, patch: Node) -> Json {
        if patch.kind() != Kind::Object {
            return patch.to_json();
        }
        let empty = Json::empty(Kind::Object);
        let mut members = Members::of(if self.kind() == Kind::Object { self } else { empty.root() });
        for item in patch.items() {
            match (self.member(&item.name_bytes()), item.value.kind()) {
                (Some((origin, _)), Kind::Null) => members.remove(origin),
                (None, Kind::Null) => {}
                (Some((origin, old)), _) => members.put(Some(origin), item.name, old.merged(item.value)),
                (None, _) => members.put(None, item.name, empty.root().merged(item.value)),
            }
        }
        members.finish()
    }

    /// This array or object after `splices`, which are in order and do not overlap. They must not shift members.
    fn spliced(self, splices: &[Splice]) -> Json {
        let mut pass = Pass { builder: Builder::new(self.weight()), splices, position: 0, len: self.len() };
        match self.0 {
            View::Tree(tree) if let Body::Branch(parts) = &tree.body => {
                let new = Tree::join(tree.kind, pass.parts(parts));
                let Some(mut names) = tree.names.clone().filter(|_| new.needs_index()) else {
                    return new.indexed();
                };
                for splice in
                    splices.iter().filter(|splice| splice.item.is_none_or(|item| item.name.is_some()))
                {
                    let names = Arc::make_mut(&mut names);
                    for (position, old) in splice.range.clone().zip(self.items_from(splice.range.start)) {
                        names.remove(old.name_hash(), position);
                    }
                    if let Some(item) = splice.item {
                        names.insert(item.name_hash(), splice.range.start);
                    }
                }
                new.with_names(names)
            }
            _ => {
                let mut open = pass.builder.open(self.kind());
                pass.leaf(&mut open, self);
                let made = pass.builder.close(open);
                pass.builder.finish(made)
            }
        }
    }
}

/// Goes through an array or object and applies splices. Those that start at its end or beyond append.
struct Pass<'a> {
    builder: Builder,
    /// The splices that are not complete.
    splices: &'a [Splice<'a>],
    /// How many of the `len` old items have been passed.
    position: usize,
    len: usize,
}

/// What the splices do to a part of a tree.
enum Fate {
    Kept,
    Removed,
    Changed,
}

impl Pass<'_> {
    /// Passes the next `count` items, unless they are [`Fate::Changed`].
    fn skip(&mut self, count: usize) -> Fate {
        let end = self.position + count;
        let fate = match self.splices.first() {
            None => Fate::Kept,
            Some(_) if end == self.len => return Fate::Changed,
            Some(next) if next.range.start >= end => Fate::Kept,
            Some(next) if next.range.start <= self.position && next.range.end > end => Fate::Removed,
            Some(_) => return Fate::Changed,
        };
        self.position = end;
        fate
    }

    /// What replaces the `parts` of a branch.
    fn parts(&mut self, parts: &[Arc<Tree>]) -> Vec<Arc<Tree>> {
        // Either all parts are branches, or all are leaves.
        let mut branches = Vec::new();
        let mut open = self.builder.open(parts[0].kind);
        for part in parts {
            match (self.skip(part.len), &part.body) {
                (Fate::Removed, _) => {}
                (Fate::Kept, Body::Branch(_)) => branches.push(part.clone()),
                (Fate::Changed, Body::Branch(parts)) => branches.extend(Tree::branches(self.parts(parts))),
                (Fate::Kept, _) => self.builder.add_leaf(&mut open, part),
                (Fate::Changed, _) => self.leaf(&mut open, Node::of_tree(part)),
            }
        }
        branches.extend(self.builder.leaves(open));
        branches
    }

    /// The quick way through a `leaf`, for the usual case of a block with one splice. Returns whether it applies.
    fn splice_block(&mut self, open: &mut Open, leaf: Node) -> bool {
        let (View::Packed(block), [splice, later @ ..]) = (leaf.0, self.splices) else { return false };
        let (start, end) = (self.position, self.position + block.len());
        let has_more = later.first().is_some_and(|next| next.range.start < end || end == self.len);
        if has_more || splice.range.start < start || splice.range.end > end {
            return false;
        }
        let range = splice.range.start - start..splice.range.end - start;
        let old_name = || if leaf.kind() == Kind::Object { leaf.item(range.start)?.name } else { None };
        let new = splice.item.map(|new| Item { name: new.name.or_else(old_name), ..new });
        let is_done = self.builder.add_spliced(open, block, range, new);
        if is_done {
            (self.position, self.splices) = (end, later);
        }
        is_done
    }

    /// Adds what replaces the items of `leaf`.
    fn leaf(&mut self, open: &mut Open, leaf: Node) {
        if self.splice_block(open, leaf) {
            return;
        }
        for old in leaf.items() {
            let mut is_kept = true;
            while let Some(next) =
                self.splices.first().filter(|next| is_kept && next.range.start <= self.position)
            {
                if let Some(new) = next.item {
                    self.builder.add_copy(open, Item { name: new.name.or(old.name), ..new });
                }
                is_kept = next.range.is_empty();
                if next.range.end <= self.position + 1 {
                    self.splices = &self.splices[1..];
                }
            }
            if is_kept {
                self.builder.add_copy(open, old);
            }
            self.position += 1;
        }
        if self.position == self.len {
            for new in std::mem::take(&mut self.splices).iter().filter_map(|splice| splice.item) {
                self.builder.add_copy(open, new);
            }
        }
    }
}

/// Changes to the members of an object, which are known by their *origin*: their position before all changes. As in
/// Redis, the last member takes the position of one that is removed.
struct Members<'a> {
    object: Node<'a>,
    len: usize,
    /// The members that are new, changed or moved, by position.
    changed: BTreeMap<usize, Member<'a>>,
    /// The positions of moved members, by origin.
    moved: BTreeMap<usize, usize>,
}

struct Member<'a> {
    origin: Option<usize>,
    name: Option<Node<'a>>,
    value: Json,
}

impl<'a> Members<'a> {
    fn of(object: Node<'a>) -> Members<'a> {
        Members { object, len: object.len(), changed: BTreeMap::new(), moved: BTreeMap::new() }
    }

    /// Replaces a member, or adds one that has no `origin`.
    fn put(&mut self, origin: Option<usize>, name: Option<Node<'a>>, value: Json) {
        let position = origin.map_or(self.len, |origin| *self.moved.get(&origin).unwrap_or(&origin));
        self.len += usize::from(origin.is_none());
        self.changed.insert(position, Member { origin, name, value });
    }

    fn remove(&mut self, origin: usize) {
        let gap = self.moved.remove(&origin).unwrap_or(origin);
        self.len -= 1;
        let last = self.changed.remove(&self.len);
        if gap < self.len {
            let last = last.unwrap_or_else(|| {
                let item = self.object.item(self.len).expect("all other members are in `changed`");
                Member { origin: Some(self.len), name: item.name, value: item.value.to_json() }
            });
            self.moved.extend(last.origin.map(|origin| (origin, gap)));
            self.changed.insert(gap, last);
        }
    }

    fn finish(&self) -> Json {
        let puts = self.changed.iter().map(|(&at, member)| {
            // A member that stays needs no new entry in the index.
            Splice::put(at..at + 1, member.name.filter(|_| member.origin != Some(at)), member.value.root())
        });
        self.object.spliced(&Vec::from_iter(puts.chain(Splice::cut(self.len..self.object.len()))))
    }
}
