//! Reads a value within a document, whichever form it has.

use super::packed::{self, Contents, Packed};
use super::tree::{Body, Tree};
use super::{Form, Json, Number};
use crate::hasher::hash;
use std::borrow::Cow;
use std::sync::Arc;

/// The type of a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Null,
    Boolean,
    Integer,
    Float,
    String,
    Array,
    Object,
}

/// A value within a document.
#[derive(Clone, Copy)]
pub struct Node<'a>(pub(super) View<'a>);

#[derive(Clone, Copy)]
pub(super) enum View<'a> {
    Packed(Packed<'a>),
    /// Invariant: not a single block.
    Tree(&'a Arc<Tree>),
}

/// An element of an array, or a member of an object.
#[derive(Clone, Copy)]
pub struct Item<'a> {
    /// The string that names a member.
    pub name: Option<Node<'a>>,
    pub value: Node<'a>,
}

impl<'a> Node<'a> {
    #[inline]
    pub(super) fn of(packed: Packed<'a>) -> Node<'a> {
        Node(View::Packed(packed))
    }

    #[inline]
    pub(super) fn of_block(block: &'a [u8]) -> Node<'a> {
        Node::of(Packed::of(block))
    }

    pub(super) fn of_tree(tree: &'a Arc<Tree>) -> Node<'a> {
        match &tree.body {
            Body::Block(block) => Node::of_block(block),
            _ => Node(View::Tree(tree)),
        }
    }

    /// A copy, which shares the parts of a large value.
    pub fn to_json(self) -> Json {
        Json(match self.0 {
            View::Packed(Packed { tag, body }) => Form::Packed([&[tag], body].concat().into()),
            View::Tree(tree) => Form::Tree(tree.clone()),
        })
    }

    #[inline]
    pub fn kind(self) -> Kind {
        match self.0 {
            View::Packed(packed) => packed.kind(),
            View::Tree(tree) => tree.kind,
        }
    }

    /// Whether this is an array or an object.
    #[inline]
    pub(crate) fn is_container(self) -> bool {
        matches!(self.kind(), Kind::Array | Kind::Object)
    }

    /// The number of elements, members, or bytes of a string; 0 for other values.
    #[inline]
    pub fn len(self) -> usize {
        match self.0 {
            View::Packed(packed) => packed.len(),
            View::Tree(tree) => tree.len,
        }
    }

    /// The length of the compact text.
    #[inline]
    pub fn text_len(self) -> usize {
        match self.0 {
            View::Packed(packed) => packed.text_len(),
            View::Tree(tree) => tree.text_len,
        }
    }

    /// The bytes of memory that the value takes.
    pub fn weight(self) -> usize {
        match self.0 {
            View::Packed(packed) => 1 + packed.body.len(),
            View::Tree(tree) => tree.weight(),
        }
    }

    /// How deeply arrays and objects are nested; 0 for other values. Visits the whole value.
    pub fn depth(self) -> usize {
        let mut deepest = 0;
        for item in self.items() {
            deepest = deepest.max(item.value.depth());
        }
        deepest + usize::from(self.is_container())
    }

    pub fn as_bool(self) -> Option<bool> {
        match self.0 {
            View::Packed(Packed { tag: packed::TRUE, .. }) => Some(true),
            View::Packed(Packed { tag: packed::FALSE, .. }) => Some(false),
            _ => None,
        }
    }

    #[inline]
    pub fn as_number(self) -> Option<Number> {
        match self.0 {
            View::Packed(packed) => packed.number(),
            View::Tree(_) => None,
        }
    }

    /// The value of an integer or a float.
    #[inline]
    pub fn as_f64(self) -> Option<f64> {
        self.as_number().map(Number::to_f64)
    }

    /// The UTF-8 of a string. One that is longer than a block is copied.
    #[inline]
    pub fn as_bytes(self) -> Option<Cow<'a, [u8]>> {
        match self.0 {
            View::Packed(packed) => packed.string().map(Cow::Borrowed),
            View::Tree(tree) => (tree.kind == Kind::String).then(|| tree.joined().into()),
        }
    }

    /// A string. One that is longer than a block is copied.
    pub fn as_str(self) -> Option<Cow<'a, str>> {
        match self.as_bytes()? {
            Cow::Borrowed(bytes) => str::from_utf8(bytes).ok().map(Cow::Borrowed),
            Cow::Owned(bytes) => String::from_utf8(bytes).ok().map(Cow::Owned),
        }
    }

    /// Whether this is an array of one float or more, which all fit 32 bits.
    pub(super) fn holds_only_f32(self) -> bool {
        match self.0 {
            View::Packed(packed) => packed.holds_only_f32(),
            View::Tree(tree) => {
                matches!(&tree.body, Body::Branch(parts) if parts.iter().all(|part| Node::of_tree(part).holds_only_f32()))
            }
        }
    }

    /// The elements of an array; none for other values.
    pub fn elements(self) -> impl ExactSizeIterator<Item = Node<'a>> + Clone {
        self.items_from(if self.kind() == Kind::Array { 0 } else { usize::MAX }).map(|item| item.value)
    }

    /// The elements of an array or the members of an object; none for other values.
    #[inline]
    pub fn items(self) -> Items<'a> {
        self.items_from(0)
    }

    /// The [items](Self::items) from position `first` on.
    #[inline]
    pub fn items_from(self, first: usize) -> Items<'a> {
        let left = if self.is_container() { self.len().saturating_sub(first) } else { 0 };
        let mut items =
            Items { block: Contents::default(), tree: None, left, has_names: self.kind() == Kind::Object };
        match self.0 {
            View::Packed(packed) if left > 0 => items.enter(packed, first),
            View::Packed(_) => {}
            View::Tree(tree) => items.tree = Some(tree),
        }
        items
    }

    /// The element or member at `position`.
    pub fn item(self, position: usize) -> Option<Item<'a>> {
        self.items_from(position).next()
    }

    /// The position and the value of the member of an object that has this `name`.
    pub fn member(self, name: &[u8]) -> Option<(usize, Node<'a>)> {
        let named = |(position, item): (usize, Item<'a>)| {
            (item.name?.len() == name.len() && item.name_bytes() == name).then_some((position, item.value))
        };
        match self.0 {
            _ if self.kind() != Kind::Object => None,
            View::Tree(tree) if let Some(names) = &tree.names => {
                names.positions(hash(name)).find_map(|position| named((position, self.item(position)?)))
            }
            _ => self.items().enumerate().find_map(named),
        }
    }

    /// Whether both have the same type and contents. The order of members does not matter.
    pub fn equals(self, other: Node) -> bool {
        if self.kind() != other.kind() || self.len() != other.len() {
            return false;
        }
        match self.kind() {
            Kind::Null | Kind::Boolean => self.as_bool() == other.as_bool(),
            Kind::Integer | Kind::Float => self.as_number() == other.as_number(),
            Kind::String => self.as_bytes() == other.as_bytes(),
            Kind::Array => self.elements().zip(other.elements()).all(|(a, b)| a.equals(b)),
            Kind::Object => {
                self.items().all(|a| other.member(&a.name_bytes()).is_some_and(|(_, b)| a.value.equals(b)))
            }
        }
    }
}

impl<'a> Item<'a> {
    /// The name of a member; empty for an element.
    #[inline]
    pub fn name_bytes(self) -> Cow<'a, [u8]> {
        self.name.and_then(Node::as_bytes).unwrap_or_default()
    }

    pub(super) fn name_hash(self) -> u32 {
        hash(&self.name_bytes())
    }
}

/// The elements of an array or the members of an object.
#[derive(Clone)]
pub struct Items<'a> {
    block: Contents<'a>,
    /// Where further blocks come from. Each is looked up from the root, which spares a stack.
    tree: Option<&'a Tree>,
    left: usize,
    has_names: bool,
}

impl<'a> Items<'a> {
    #[inline]
    fn enter(&mut self, block: Packed<'a>, first: usize) {
        self.block = block.contents();
        self.block.advance(if self.has_names { 2 * first } else { first });
    }

    #[inline]
    fn next_in_block(&mut self) -> Option<Item<'a>> {
        let name = if self.has_names { Some(Node::of(self.block.next()?)) } else { None };
        Some(Item { name, value: Node::of(self.block.next()?) })
    }

    fn first_of_next_leaf(&mut self) -> Option<Item<'a>> {
        let mut tree = self.tree?;
        let mut position = tree.len - self.left - 1;
        loop {
            match &tree.body {
                Body::Block(block) => {
                    self.enter(Packed::of(block), position);
                    return self.next_in_block();
                }
                Body::Single(single) => return Some(single.item()),
                Body::Branch(parts) => {
                    for part in parts {
                        tree = part;
                        let Some(beyond) = position.checked_sub(part.len) else { break };
                        position = beyond;
                    }
                }
            }
        }
    }
}

impl<'a> Iterator for Items<'a> {
    type Item = Item<'a>;

    #[inline]
    fn next(&mut self) -> Option<Item<'a>> {
        self.left = self.left.checked_sub(1)?;
        self.next_in_block().or_else(|| self.first_of_next_leaf())
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        (self.left, Some(self.left))
    }
}

impl ExactSizeIterator for Items<'_> {}
