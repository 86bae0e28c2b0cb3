//! Staging: a large value reaches a replica in small records, and becomes a key's value with a last small one.
//!
//! A replica applies its stream in order, so a large record would delay all records behind it. Instead the replica
//! builds the value beside its keys, under a number ([`Staged`]), from the effects of `effect/staged.rs`.
//! Two things are staged: the large arguments of a request, before it runs ([`Argument`]), and the large values of a full
//! sync (`full_sync/transfer.rs`).
//!
//! Invariant: an entry that refers to a staged value makes sense only to the replicas it was written for. It begins with
//! a mark that says so; nobody keeps it for others, and hint holders stand in only for a replica that has it.

mod argument;
mod staged;

pub(crate) use argument::{Argument, is_worth_staging};
pub(crate) use staged::Staged;

/// The kinds of staged collections.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Shape {
    Set,
    Hash,
    ZSet,
    List,
    Stream,
    /// The pending entries of a stream's consumer group.
    Pending,
    Filter,
    Document,
}

impl Shape {
    pub(super) fn from_byte(byte: u8) -> Option<Shape> {
        let all = [
            Shape::Set,
            Shape::Hash,
            Shape::ZSet,
            Shape::List,
            Shape::Stream,
            Shape::Pending,
            Shape::Filter,
            Shape::Document,
        ];
        all.into_iter().find(|shape| *shape as u8 == byte)
    }
}
