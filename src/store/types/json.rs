//! A JSON document.
//!
//! A small value is one block of bytes, with all that it contains (`packed.rs`). A large one is a tree of such blocks
//! (`tree.rs`), which never change: an edit makes new blocks on its way, and shares the others with the old value. So a
//! clone is cheap at any size, and a change to one field costs a few blocks. A `Node` reads both forms.
//!
//! Invariant: the form of a value never shows. A document that is printed and parsed again behaves as before.

mod build;
mod cbor;
pub mod check;
mod edit;
mod names;
mod node;
mod number;
mod packed;
mod parse;
mod path;
mod pieces;
mod print;
#[cfg(test)]
mod tests;
mod tree;

pub use edit::Draft;
pub use node::{Kind, Node};
pub use number::{Number, Precision};
pub(crate) use path::VISIT_NS;
pub use path::{Budget, Forecast, Path, PathError};
pub use pieces::{PieceWriter, Pieces};
pub use print::{Style, TextWriter};

use crate::defrag::{Mover, Position};
use std::fmt;
use std::sync::Arc;
use tree::Tree;

/// How deeply commands may nest arrays and objects, as in Redis.
pub const MAX_DEPTH: usize = 127;
/// How deeply they may be nested in a document that is loaded. Valkey allows one level more.
const MAX_LOADED_DEPTH: usize = MAX_DEPTH + 1;

/// A JSON document, or a value on its way into one.
#[derive(Clone)]
pub struct Json(Form);

#[derive(Clone)]
enum Form {
    Packed(Box<[u8]>),
    Tree(Arc<Tree>),
}

/// Why bytes are not a document.
#[derive(Clone, Debug, PartialEq)]
pub struct JsonError(String);

impl fmt::Display for JsonError {
    fn fmt(&self, f: &mut fmt::Formatter) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl Json {
    /// The whole document.
    pub fn root(&self) -> Node<'_> {
        match &self.0 {
            Form::Packed(bytes) => Node::of_block(bytes),
            Form::Tree(tree) => Node::of_tree(tree),
        }
    }

    /// The length of the compact text, which is known without printing it.
    pub fn text_len(&self) -> usize {
        self.root().text_len()
    }

    /// The bytes that a clone allocates.
    pub fn clone_bytes(&self) -> usize {
        if let Form::Packed(bytes) = &self.0 { bytes.len() } else { 0 }
    }

    /// Whether it is an unchanged clone of `other`. Unlike a comparison, this is quick for large documents.
    pub fn is_clone_of(&self, other: &Json) -> bool {
        match (&self.0, &other.0) {
            (Form::Packed(own), Form::Packed(other)) => own == other,
            (Form::Tree(own), Form::Tree(other)) => Arc::ptr_eq(own, other),
            _ => false,
        }
    }

    /// The allocated bytes, including those shared with clones.
    pub fn weight(&self) -> usize {
        self.root().weight()
    }

    /// About the number of allocations, which determines the cost of dropping the document. At least 1.
    pub(crate) fn len(&self) -> usize {
        1 + self.weight() / 1024
    }

    /// Offers the allocations from `at` on, except those shared with a clone; returns whether it is done.
    pub(crate) fn defragment(&mut self, at: &mut Position, mover: &mut Mover) -> bool {
        at.part(0, |done| self.defragment_from(0, done, mover))
    }

    /// `start` is the weight of all that precedes this value, and `done` that of all that has been offered.
    fn defragment_from(&mut self, start: u128, done: &mut u128, mover: &mut Mover) -> bool {
        match &mut self.0 {
            Form::Packed(bytes) => mover.slice(bytes),
            Form::Tree(tree) => return Tree::defragment(tree, start, done, mover),
        }
        true
    }
}

impl Default for Json {
    fn default() -> Json {
        Json(Form::Packed([packed::NULL].into()))
    }
}

/// Documents are equal if their texts are.
impl PartialEq for Json {
    fn eq(&self, other: &Json) -> bool {
        self.text_len() == other.text_len() && self.root().text() == other.root().text()
    }
}

impl fmt::Debug for Json {
    fn fmt(&self, f: &mut fmt::Formatter) -> fmt::Result {
        f.write_str(&String::from_utf8_lossy(&self.root().text()))
    }
}
