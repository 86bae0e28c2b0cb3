//! A string, array or object that is too large for a block: a B-tree whose leaves hold its bytes or items in order.
//!
//! Every node is a value of the same kind as the whole, which is the concatenation of its parts. A part of a string may
//! end within a character.
//!
//! Invariant: no node is empty, and all leaves have the same depth.

use super::names::{BYTES_PER_NAME, Names};
use super::node::Item;
use super::packed::{self, MAX_STRING, Packed};
use super::{Form, Json, Kind, Node};
use crate::defrag::Mover;
use std::sync::Arc;

/// The maximum number of parts of a branch. A change counts a reference to each, on every level.
const MAX_PARTS: usize = 16;
/// A node with the counters of its `Arc`, and the pointer to it.
const NODE_BYTES: usize = size_of::<Tree>() + 3 * size_of::<usize>();

#[derive(Clone)]
pub(super) struct Tree {
    pub(crate) kind: Kind,
    pub(crate) len: usize,
    pub(crate) text_len: usize,
    /// The allocated bytes, without `names`.
    bytes: usize,
    /// Invariant: the root of an object with more members than a block holds has this, and no other node.
    pub(crate) names: Option<Arc<Names>>,
    pub(crate) body: Body,
}

#[derive(Clone)]
pub(super) enum Body {
    Block(Box<[u8]>),
    Single(Box<Single>),
    Branch(Box<[Arc<Tree>]>),
}

/// An item that is too large for a block.
#[derive(Clone)]
pub(super) struct Single {
    pub(crate) name: Option<Json>,
    pub(crate) value: Json,
}

impl Single {
    pub(crate) fn item(&self) -> Item<'_> {
        Item { name: self.name.as_ref().map(Json::root), value: self.value.root() }
    }
}

impl Tree {
    fn new(kind: Kind, len: usize, text_len: usize, bytes: usize, body: Body) -> Arc<Tree> {
        debug_assert!(len > 0);
        Arc::new(Tree { kind, len, text_len, bytes: NODE_BYTES + bytes, names: None, body })
    }

    pub(crate) fn of_block(block: &[u8]) -> Arc<Tree> {
        let packed = Packed::of(block);
        Tree::new(packed.kind(), packed.len(), packed.text_len(), block.len(), Body::Block(block.into()))
    }

    pub(crate) fn of_single(name: Option<Json>, value: Json) -> Arc<Tree> {
        let kind = if name.is_some() { Kind::Object } else { Kind::Array };
        let text_len = name.as_ref().map_or(0, |name| name.text_len() + 1) + value.text_len() + 2;
        let bytes = size_of::<Single>() + name.as_ref().map_or(0, Json::weight) + value.weight();
        Tree::new(kind, 1, text_len, bytes, Body::Single(Box::new(Single { name, value })))
    }

    fn of_parts(parts: Box<[Arc<Tree>]>) -> Arc<Tree> {
        let kind = parts[0].kind;
        debug_assert!(parts.iter().all(|part| part.height() == parts[0].height()), "leaves differ in depth");
        debug_assert!(parts.iter().all(|part| part.names.is_none()), "only a root has names");
        let sum = |of: fn(&Tree) -> usize| parts.iter().map(|part| of(part)).sum::<usize>();
        let commas = if kind == Kind::String { 0 } else { parts.len() - 1 };
        let text_len = sum(|part| part.text_len - 2) + commas + 2;
        Tree::new(kind, sum(|part| part.len), text_len, sum(|part| part.bytes), Body::Branch(parts))
    }

    /// The number of branches on the way to its first leaf.
    fn height(&self) -> usize {
        if let Body::Branch(parts) = &self.body { 1 + parts[0].height() } else { 0 }
    }

    /// The leaves of a string.
    pub(crate) fn of_string(string: &[u8]) -> Vec<Arc<Tree>> {
        let mut block = Vec::new();
        let leaf = |part: &[u8]| {
            block.clear();
            packed::push_string(&mut block, part, super::print::needs_escapes(part));
            Tree::of_block(&block)
        };
        string.chunks(MAX_STRING).map(leaf).collect()
    }

    /// As few branches as can hold `parts`, evenly filled.
    pub(crate) fn branches(parts: Vec<Arc<Tree>>) -> Vec<Arc<Tree>> {
        let count = parts.len().div_ceil(MAX_PARTS);
        let mut parts = parts.into_iter();
        let branch = |done| {
            let share = parts.len() / (count - done);
            Tree::of_parts(parts.by_ref().take(share).collect())
        };
        (0..count).map(branch).collect()
    }

    /// The value that consists of `parts`, which have one height. It lacks the index of names.
    pub(crate) fn join(kind: Kind, mut parts: Vec<Arc<Tree>>) -> Json {
        while parts.len() > 1 {
            parts = Tree::branches(parts);
        }
        let Some(mut root) = parts.first() else { return Json::empty(kind) };
        while let Body::Branch(parts) = &root.body
            && let [only] = &**parts
        {
            root = only;
        }
        Node::of_tree(root).to_json()
    }

    pub(crate) fn weight(&self) -> usize {
        self.bytes + self.names.as_ref().map_or(0, |_| self.len * BYTES_PER_NAME)
    }

    /// Visits the blocks of a string.
    pub(crate) fn each_block(&self, visit: &mut impl FnMut(Packed)) {
        match &self.body {
            Body::Block(block) => visit(Packed::of(block)),
            Body::Branch(parts) => parts.iter().for_each(|part| part.each_block(visit)),
            Body::Single(_) => unreachable!("a string has no items"),
        }
    }

    /// The bytes of a string.
    pub(crate) fn joined(&self) -> Vec<u8> {
        let mut string = Vec::with_capacity(self.len);
        self.each_block(&mut |block| string.extend_from_slice(block.string().unwrap_or_default()));
        string
    }

    /// What replaces this part of a string when `more` is appended.
    pub(crate) fn appended(&self, more: &[u8]) -> Vec<Arc<Tree>> {
        match &self.body {
            Body::Branch(parts) if let [others @ .., last] = &**parts => {
                Tree::branches(others.iter().cloned().chain(last.appended(more)).collect())
            }
            _ => Tree::of_string(&[&self.joined(), more].concat()),
        }
    }

    /// See [`Json::defragment_from`].
    pub(crate) fn defragment(
        tree: &mut Arc<Tree>,
        mut start: u128,
        done: &mut u128,
        mover: &mut Mover,
    ) -> bool {
        let end = start + tree.bytes as u128;
        if end <= *done {
            return true;
        } else if start >= *done && mover.is_spent() {
            return false;
        }
        let hits = mover.moves.hits;
        match Arc::get_mut(tree).map(|tree| &mut tree.body) {
            None => mover.spend(1),
            Some(Body::Block(block)) => mover.slice(block),
            Some(Body::Single(single)) => {
                // The value comes first, so that no step is spent on the way down to it.
                for json in [&mut single.value].into_iter().chain(&mut single.name) {
                    if !json.defragment_from(start, done, mover) {
                        return false;
                    }
                    start += json.weight() as u128;
                }
                mover.boxed(single);
            }
            Some(Body::Branch(parts)) => {
                for part in parts.iter_mut() {
                    if !Tree::defragment(part, start, done, mover) {
                        return false;
                    }
                    start += part.bytes as u128;
                }
                mover.slice(parts);
            }
        }
        // A mover cannot look at an `Arc`. A node is as old as its contents, so it moves when they do.
        if let Some(old) = Arc::get_mut(tree).filter(|_| mover.moves.hits > hits) {
            let body = std::mem::replace(&mut old.body, Body::Block(Box::default()));
            *tree = Arc::new(Tree { body, names: old.names.take(), ..*old });
        }
        *done = end;
        true
    }
}

impl Json {
    /// Gives a large object its index.
    pub(super) fn with_names(mut self, names: Arc<Names>) -> Json {
        if let Form::Tree(tree) = &mut self.0 {
            Arc::make_mut(tree).names = Some(names);
        }
        self
    }
}
