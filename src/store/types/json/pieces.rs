//! Sends a large document to a replica in numbered pieces, while it keeps changing.
//!
//! A piece stands for a node of the tree. Nodes never change, so a further version of the document costs only its new ones.
//! Pieces reach the log and other releases, and therefore hold text, not the bytes of blocks.

use super::tree::{Body, Tree};
use super::{Form, Json, Kind, MAX_LOADED_DEPTH, Node};
use std::collections::HashMap;
use std::sync::{Arc, Weak};

/// No tree that fits into memory has more levels of branches.
const MAX_HEIGHT: usize = 16;

/// The first byte of a piece. Numbers of other pieces have 64 bits, and are little-endian.
mod kind {
    /// The text of a whole value.
    pub(crate) const VALUE: u8 = 0;
    /// The text of an array or object that has some items of a larger one.
    pub(crate) const ITEMS: u8 = 1;
    /// Some bytes of a string.
    pub(crate) const BYTES: u8 = 2;
    /// One item: the number of its value, and that of its name if it has one.
    pub(crate) const ITEM: u8 = 3;
    /// The numbers of pieces that follow each other.
    pub(crate) const PARTS: u8 = 4;
}

/// The primary's side.
#[derive(Default)]
pub struct PieceWriter {
    /// The numbers of nodes, by their addresses. The weak reference keeps an address from being used again.
    numbers: HashMap<usize, (u64, Weak<Tree>)>,
    last_number: u64,
    unsent: Vec<(u64, Form)>,
    root: u64,
}

impl PieceWriter {
    /// Has the following pieces complete this version of the document.
    pub fn aim_at(&mut self, document: &Json) {
        self.root = self.number(document.0.clone());
    }

    /// The number of the piece that stands for that version.
    pub fn root(&self) -> u64 {
        self.root
    }

    /// The next piece, and its number.
    pub fn next(&mut self) -> Option<(u64, Vec<u8>)> {
        let (number, form) = self.unsent.pop()?;
        let (kind, rest) = match &form {
            Form::Packed(block) => (kind::VALUE, Node::of_block(block).text()),
            Form::Tree(tree) => match &tree.body {
                Body::Block(_) if tree.kind == Kind::String => (kind::BYTES, tree.joined()),
                Body::Block(block) => (kind::ITEMS, Node::of_block(block).text()),
                Body::Single(item) => (
                    kind::ITEM,
                    self.list([&item.value].into_iter().chain(&item.name).map(|json| json.0.clone())),
                ),
                Body::Branch(parts) => (kind::PARTS, self.list(parts.iter().cloned().map(Form::Tree))),
            },
        };
        Some((number, [&[kind], &*rest].concat()))
    }

    fn list(&mut self, forms: impl Iterator<Item = Form>) -> Vec<u8> {
        forms.flat_map(|form| self.number(form).to_le_bytes()).collect()
    }

    /// The number of the piece for `form`, which is queued if it is new.
    fn number(&mut self, form: Form) -> u64 {
        let new = self.last_number + 1;
        let number = match &form {
            Form::Packed(_) => new,
            Form::Tree(tree) => {
                self.numbers.entry(Arc::as_ptr(tree).addr()).or_insert_with(|| (new, Arc::downgrade(tree))).0
            }
        };
        if number == new {
            self.last_number = new;
            self.unsent.push((new, form));
        }
        number
    }
}

/// The replica's side.
#[derive(Default)]
pub struct Pieces(HashMap<u64, Piece>);

enum Piece {
    Value(Json),
    Leaves(Vec<Arc<Tree>>),
    Item { value: u64, name: Option<u64> },
    Parts(Vec<u64>),
}

impl Pieces {
    /// Adds a piece; `None` if it makes no sense.
    pub fn add(&mut self, number: u64, piece: &[u8]) -> Option<()> {
        let (&kind, rest) = piece.split_first()?;
        let mut numbers = rest.as_chunks().0.iter().copied().map(u64::from_le_bytes);
        let piece = match kind {
            kind::VALUE => Piece::Value(Json::parse(rest).ok()?),
            kind::ITEMS => match Json::parse(rest).ok().filter(|json| json.root().item(0).is_some())?.0 {
                Form::Packed(block) => Piece::Leaves(vec![Tree::of_block(&block)]),
                Form::Tree(tree) => Piece::Leaves(leaves_of(&tree)),
            },
            kind::BYTES => Piece::Leaves(Tree::of_string(rest)),
            kind::ITEM => Piece::Item { value: numbers.next()?, name: numbers.next() },
            kind::PARTS => Piece::Parts(numbers.collect()),
            _ => return None,
        };
        self.0.insert(number, piece);
        Some(())
    }

    /// The document for which the piece `root` stands; `None` if pieces are missing or do not fit.
    pub fn finish(self, root: u64) -> Option<Json> {
        self.value(root, 0)
    }

    fn value(&self, number: u64, depth: usize) -> Option<Json> {
        if let Piece::Value(value) = self.0.get(&number)? {
            return Some(value.clone());
        }
        let mut leaves = Vec::new();
        self.gather(number, (depth, 0), &mut leaves)?;
        let kind = leaves.first()?.kind;
        leaves.iter().all(|leaf| leaf.kind == kind).then(|| Tree::join(kind, leaves).indexed())
    }

    /// Adds the leaves of a piece that lies within `depth` values, and below `height` branches of its own value.
    fn gather(
        &self,
        number: u64,
        (depth, height): (usize, usize),
        leaves: &mut Vec<Arc<Tree>>,
    ) -> Option<()> {
        match self.0.get(&number).filter(|_| depth <= MAX_LOADED_DEPTH && height <= MAX_HEIGHT)? {
            Piece::Value(_) => return None,
            Piece::Leaves(own) => leaves.extend_from_slice(own),
            Piece::Item { value, name } => {
                let name = match name {
                    Some(name) => {
                        Some(self.value(*name, depth + 1).filter(|name| name.root().kind() == Kind::String)?)
                    }
                    None => None,
                };
                leaves.push(Tree::of_single(name, self.value(*value, depth + 1)?));
            }
            Piece::Parts(parts) => {
                parts.iter().try_for_each(|part| self.gather(*part, (depth, height + 1), leaves))?;
            }
        }
        Some(())
    }
}

fn leaves_of(tree: &Arc<Tree>) -> Vec<Arc<Tree>> {
    match &tree.body {
        Body::Branch(parts) => parts.iter().flat_map(leaves_of).collect(),
        _ => vec![Arc::clone(tree)],
    }
}
