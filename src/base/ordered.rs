//! Sorting and ordered collections that compile to little code.
//!
//! The standard library compiles a sort anew for each element type and comparison, and a B-tree for each pair of key and
//! value types. Each copy has several kilobytes of machine code, which only pays where speed or size matters.
//!
//! | need | use |
//! |---|---|
//! | to sort on the request path, or data of a client | the standard sorts |
//! | to sort anything else | [`ColdSort`] |
//! | a map or set with a small bound on its size, such as by node or by partition | [`VecMap`], [`VecSet`] |
//! | a map or set whose size clients control | `BTreeMap`, `BTreeSet`, built with [`CollectTree`] |
//! | a large map that is published after each change | [`PersistentMap`] |

mod map;
mod persistent;
mod set;
mod sort;
#[cfg(test)]
mod tests;

pub use map::Entry;
pub use map::VecMap;
pub use persistent::PersistentMap;
pub use set::VecSet;
pub use sort::ColdSort;

/// Builds a `BTreeMap` or `BTreeSet` from an iterator.
pub trait CollectTree: Iterator + Sized {
    /// Inserts the items one by one. `collect` gives an equal tree, but compiles a sort and a bulk builder for it.
    fn collect_tree<Tree: Default + Extend<Self::Item> + IntoIterator<Item = Self::Item>>(self) -> Tree {
        let mut tree = Tree::default();
        tree.extend(self);
        tree
    }
}

impl<I: Iterator> CollectTree for I {}
