//! Makes values, from the front to the back, for the parsers and for edits.
//!
//! Nested values are packed in place at the end of one buffer, so a small document takes no other allocation. When an
//! array or object outgrows a block, its items so far leave the buffer as a leaf.

use super::names::{Entry, Names};
use super::node::{Item, View};
use super::packed::{self, Contents, HEADER, MAX_BYTES, MAX_STRING, Packed};
use super::tree::{Body, Tree};
use super::{Form, Json, Kind, Node, Number};
use crate::hasher::hash;
use arrayvec::ArrayVec;
use std::ops::Range;
use std::sync::Arc;

/// The maximum number of elements in a block. Numbers then nearly fill a size class of the allocator.
const MAX_ELEMENTS: usize = 504;
/// The maximum number of members in a block, and in an object that is searched without an index.
pub(super) const MAX_MEMBERS: usize = 128;

/// A value that has just been made.
pub(super) enum Made {
    /// It is at the end of the buffer.
    Packed {
        text_len: usize,
    },
    Tree(Arc<Tree>),
}

pub(super) struct Builder {
    bytes: Vec<u8>,
}

/// An array or object that is being made.
pub(super) struct Open {
    kind: Kind,
    /// Where its current block starts in the buffer, and where the last complete item ends.
    start: usize,
    end: usize,
    /// The items in that block, and the length of their texts with a separator after each.
    count: usize,
    text_len: usize,
    leaves: Vec<Arc<Tree>>,
}

impl Open {
    #[inline]
    fn has_room(&self, items: usize, bytes: usize) -> bool {
        let max = if self.kind == Kind::Object { MAX_MEMBERS } else { MAX_ELEMENTS };
        self.count + items <= max && self.end - self.start + bytes <= MAX_BYTES
    }
}

impl Builder {
    /// A builder for a value of about this size.
    pub(crate) fn new(bytes: usize) -> Builder {
        Builder { bytes: Vec::with_capacity(bytes.min(MAX_BYTES) + 64) }
    }

    /// The outermost value.
    pub(crate) fn finish(self, made: Made) -> Json {
        Json(match made {
            Made::Packed { .. } => Form::Packed(self.bytes[..].into()),
            Made::Tree(tree) => Form::Tree(tree),
        })
    }

    /// Null, false or true.
    pub(crate) fn constant(&mut self, tag: u8) -> Made {
        self.copy(Node::of_block(&[tag]))
    }

    #[inline]
    pub(crate) fn number(&mut self, number: Number) -> Made {
        self.measured_number(number, number.text_len())
    }

    /// A number of which the length of the text is known.
    #[inline]
    pub(crate) fn measured_number(&mut self, number: Number, text_len: usize) -> Made {
        packed::push_number(&mut self.bytes, number);
        Made::Packed { text_len }
    }

    /// A string, which must be UTF-8.
    pub(crate) fn string(&mut self, string: &[u8]) -> Made {
        self.measured_string(string, super::print::escaped_len(string))
    }

    /// A string of which the length with escapes is known.
    #[inline]
    pub(crate) fn measured_string(&mut self, string: &[u8], escaped_len: usize) -> Made {
        if string.len() > MAX_STRING {
            return self.copy(Tree::join(Kind::String, Tree::of_string(string)).root());
        }
        packed::push_string(&mut self.bytes, string, escaped_len > string.len());
        Made::Packed { text_len: escaped_len + 2 }
    }

    #[inline]
    pub(crate) fn copy(&mut self, node: Node) -> Made {
        match node.0 {
            // It may come from a uniform array whose other elements needed that width.
            View::Packed(packed) if let Some(number) = packed.number() => self.number(number),
            View::Packed(packed) => {
                self.bytes.push(packed.tag);
                self.bytes.extend_from_slice(packed.body);
                Made::Packed { text_len: packed.text_len() }
            }
            View::Tree(tree) => Made::Tree(tree.clone()),
        }
    }

    #[inline]
    pub(crate) fn open(&mut self, kind: Kind) -> Open {
        let start = self.bytes.len();
        self.bytes.extend_from_slice(&[0; HEADER]);
        Open { kind, start, end: start + HEADER, count: 0, text_len: 0, leaves: Vec::new() }
    }

    /// Adds the item whose `name` and `value` have just been made, in this order.
    #[inline]
    pub(crate) fn add(&mut self, open: &mut Open, name: Option<Made>, value: Made) {
        let bytes = self.bytes.len() - open.end;
        let fits = HEADER + bytes <= MAX_BYTES;
        let text_len = match (name, value) {
            (None, Made::Packed { text_len }) if fits => text_len,
            (Some(Made::Packed { text_len: name }), Made::Packed { text_len }) if fits => name + 1 + text_len,
            (name, value) => return self.add_single(open, name, value),
        };
        if !open.has_room(1, bytes) {
            self.end_block(open);
        }
        open.count += 1;
        open.text_len += text_len + 1;
        open.end = self.bytes.len();
    }

    fn add_single(&mut self, open: &mut Open, name: Option<Made>, value: Made) {
        let mut packed = Contents::tagged(&self.bytes[open.end..]);
        let mut own = |made| match made {
            Made::Packed { .. } => Node::of(packed.next().expect("it has been made")).to_json(),
            Made::Tree(tree) => Json(Form::Tree(tree)),
        };
        let leaf = Tree::of_single(name.map(&mut own), own(value));
        self.bytes.truncate(open.end);
        self.end_block(open);
        open.leaves.push(leaf);
    }

    #[inline]
    pub(crate) fn add_copy(&mut self, open: &mut Open, item: Item) {
        let name = item.name.map(|name| self.copy(name));
        let value = self.copy(item.value);
        self.add(open, name, value);
    }

    /// Adds the items of `block`, with `new` in place of those in `range`. Returns false and adds nothing if the current
    /// block lacks the room. This is faster than adding them one by one, which prints each float to measure it.
    pub(crate) fn add_spliced(
        &mut self,
        open: &mut Open,
        block: Packed,
        range: Range<usize>,
        new: Option<Item>,
    ) -> bool {
        let values_per_item = if open.kind == Kind::Object { 2 } else { 1 };
        let mut after = block.contents();
        let before = after.split_off(values_per_item * range.start);
        let removed = after.split_off(values_per_item * range.len());
        let (kept, mut bytes) = (block.len() - range.len(), before.tagged_len() + after.tagged_len());
        for node in new.iter().flat_map(|item| item.name.into_iter().chain([item.value])) {
            let View::Packed(_) = node.0 else { return false };
            bytes += node.weight();
        }
        if !open.has_room(kept + usize::from(new.is_some()), bytes) {
            return false;
        }
        before.push_to(&mut self.bytes);
        open.end = self.bytes.len();
        if let Some(new) = new {
            self.add_copy(open, new);
        }
        after.push_to(&mut self.bytes);
        open.end = self.bytes.len();
        if kept > 0 {
            open.count += kept;
            // After the opening bracket, one byte follows each name and each value.
            open.text_len += block.text_len() - 1 - removed.map(|value| value.text_len() + 1).sum::<usize>();
        }
        true
    }

    /// Adds the items of a leaf. It is shared, unless they fit into the current block: that keeps blocks from dwindling.
    pub(crate) fn add_leaf(&mut self, open: &mut Open, leaf: &Arc<Tree>) {
        match &leaf.body {
            // The elements of a uniform array get tags.
            Body::Block(block) if open.count > 0 && open.has_room(leaf.len, block.len() + leaf.len) => {
                Node::of_block(block).items().for_each(|item| self.add_copy(open, item));
            }
            _ => {
                self.end_block(open);
                open.leaves.push(leaf.clone());
            }
        }
    }

    /// Turns the complete items in the buffer into a leaf.
    fn end_block(&mut self, open: &mut Open) {
        if open.count > 0 {
            let next_item = self.bytes.split_off(open.end);
            packed::seal(&mut self.bytes, open.start, open.kind, open.count, open.text_len + 1);
            open.leaves.push(Tree::of_block(&self.bytes[open.start..]));
            (open.end, open.count, open.text_len) = (open.start + HEADER, 0, 0);
            self.bytes.truncate(open.end);
            self.bytes.extend(next_item);
        }
    }

    /// Ends `open` as a part of a tree.
    pub(crate) fn leaves(&mut self, mut open: Open) -> Vec<Arc<Tree>> {
        self.end_block(&mut open);
        self.bytes.truncate(open.start);
        open.leaves
    }

    /// Ends an array, or an object whose names are distinct.
    pub(crate) fn close(&mut self, open: Open) -> Made {
        if open.leaves.is_empty() {
            let text_len = open.text_len.max(1) + 1;
            packed::seal(&mut self.bytes, open.start, open.kind, open.count, text_len);
            return Made::Packed { text_len };
        }
        let whole = Tree::join(open.kind, self.leaves(open)).indexed();
        self.copy(whole.root())
    }

    /// Ends an array or object. A name that is repeated keeps its first position and gets its last value.
    pub(crate) fn close_checked(&mut self, open: Open) -> Made {
        if open.kind == Kind::Array || (open.leaves.is_empty() && !self.may_repeat_names(&open)) {
            return self.close(open);
        }
        let object = Tree::join(Kind::Object, self.leaves(open));
        let (root, entries) = (object.root(), sorted_names(object.root()));
        let name = |entry: &Entry| root.item(entry.1 as usize).map(Item::name_bytes);
        let repeats =
            |alike: &[Entry]| (1..alike.len()).any(|n| alike[..n].iter().any(|e| name(e) == name(&alike[n])));
        if entries.chunk_by(|a, b| a.0 == b.0).any(repeats) {
            self.copy_distinct(root, entries)
        } else if object.needs_index() {
            self.copy(object.with_names(Arc::new(Names::new(&entries, 0))).root())
        } else {
            self.copy(root)
        }
    }

    fn may_repeat_names(&self, open: &Open) -> bool {
        let mut seen = ArrayVec::<u32, MAX_MEMBERS>::new();
        let names =
            Contents::tagged(&self.bytes[open.start + HEADER..]).step_by(2).filter_map(Packed::string);
        names.map(hash).any(|hash| seen.contains(&hash) || seen.try_push(hash).is_err())
    }

    /// `entries` are the [`sorted_names`] of the `object`.
    fn copy_distinct(&mut self, object: Node, entries: Vec<Entry>) -> Made {
        let name = |position: u32| object.item(position as usize).map(Item::name_bytes);
        // For the first member with each name, the position of the last. A table of the names would take ten times the memory.
        let (mut lasts, mut firsts) = (vec![u32::MAX; entries.len()], Vec::new());
        for alike in entries.chunk_by(|a, b| a.0 == b.0) {
            firsts.clear();
            for &(_, position) in alike {
                let first = firsts.iter().copied().find(|first| name(*first) == name(position));
                firsts.extend(first.is_none().then_some(position));
                lasts[first.unwrap_or(position) as usize] = position;
            }
        }
        drop(entries);
        let mut open = self.open(Kind::Object);
        for ((position, item), last) in (0..).zip(object.items()).zip(lasts) {
            if let Some(last) = if last == position { Some(item) } else { object.item(last as usize) } {
                self.add_copy(&mut open, last);
            }
        }
        self.close(open)
    }
}

fn sorted_names(object: Node) -> Vec<Entry> {
    let mut entries: Vec<Entry> = object.items().map(Item::name_hash).zip(0..).collect();
    entries.sort_unstable();
    entries
}

impl Json {
    pub(super) fn build(bytes: usize, make: impl FnOnce(&mut Builder) -> Made) -> Json {
        let mut builder = Builder::new(bytes);
        let made = make(&mut builder);
        builder.finish(made)
    }

    /// An empty array or object.
    pub fn empty(kind: Kind) -> Json {
        Json::build(0, |builder| {
            let open = builder.open(kind);
            builder.close(open)
        })
    }

    pub fn boolean(value: bool) -> Json {
        Node::of_block(&[if value { packed::TRUE } else { packed::FALSE }]).to_json()
    }

    pub fn number(number: Number) -> Json {
        Json::build(0, |builder| builder.number(number))
    }

    pub fn string(string: &str) -> Json {
        Json::build(string.len(), |builder| builder.string(string.as_bytes()))
    }

    pub(super) fn needs_index(&self) -> bool {
        self.root().kind() == Kind::Object && self.root().len() > MAX_MEMBERS
    }

    /// The value with a new index of names, if it needs one.
    pub(super) fn indexed(self) -> Json {
        if !self.needs_index() {
            return self;
        }
        let names = Names::new(&sorted_names(self.root()), 0);
        self.with_names(Arc::new(names))
    }
}
