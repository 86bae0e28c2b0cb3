//! Staging: a large value is sent to a replica in many small records, and a final small record assigns it to a key.
//!
//! A replica applies its stream in order, so a large record would delay all records behind it. Instead the replica
//! builds the value beside its keys, under a number ([`Staged`]), from the effects of `effect/staged.rs`.
//! Two things are staged: the large arguments of a request, before it runs ([`Argument`]), and the large values of a
//! catch-up (`catch_up/transfer.rs`). These may begin as the value that the replica has ([`Patches`]).
//!
//! Only forwarded requests are staged, so a primary forwards such a request of its own client to itself.
//!
//! Invariant: only the replicas that have a staged value can apply an entry which refers to it. Such an entry begins
//! with a mark. It is never kept for other replicas, and hint holders stand in for a replica only after that replica
//! has acknowledged it.

mod argument;
mod members;
mod patches;
mod staged;
mod value;

pub(crate) use argument::{Argument, is_worth_staging};
pub(crate) use members::Named;
pub(crate) use patches::Patches;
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
