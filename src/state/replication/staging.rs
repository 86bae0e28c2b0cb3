//! Staging: a large value reaches a replica in small records, and becomes a key's value with a last small one.
//!
//! A replica applies its stream in order, so a large record would delay all records behind it. Instead the replica
//! builds the value beside its keys, under a number ([`Staged`]), from the effects of this module. Two things are staged:
//! the large arguments of a request, before it runs ([`Argument`]), and the large values of a full sync
//! (`full_sync/transfer.rs`).
//!
//! Invariant: an entry that refers to a staged value makes sense only to the replicas it was written for. It begins with
//! [`kind::REFERS`]; nobody keeps it for others, and hint holders stand in only for a replica that has it.

mod argument;
mod staged;

pub(crate) use argument::{Argument, is_worth_staging};
pub(crate) use staged::Staged;

use super::effect::{self, bytes, number};
use crate::store::entry::{Entry, Payload};
use crate::store::table::Keyed;

/// The kinds of effects, besides those of [`effect::kind`]. The number of a staged value follows most of them.
pub(crate) mod kind {
    /// Does nothing; marks an entry that refers to staged values, or a part of a request's argument.
    pub(crate) const REFERS: u8 = 32;
    /// Run a command with staged arguments.
    pub(crate) const COMMAND: u8 = 33;
    /// Write some bytes of a staged string, and set its length.
    pub(crate) const TEXT: u8 = 34;
    /// Begin to stage a collection of some [`Shape`](super::Shape).
    pub(crate) const BEGIN: u8 = 35;
    /// Set or remove some members of a staged table.
    pub(crate) const MEMBERS: u8 = 36;
    /// Add a node to those of a staged list, stream or document.
    pub(crate) const NODE: u8 = 37;
    /// Make a staged value that of a key.
    pub(crate) const ADOPT: u8 = 38;
    /// Drop a staged value.
    pub(crate) const RELEASE: u8 = 39;
}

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
    fn from_byte(byte: u8) -> Option<Shape> {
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

/// Whether these effects make sense only to the replicas that they were written for.
pub(crate) fn refers(effects: &[u8]) -> bool {
    effects.first() == Some(&kind::REFERS)
}

/// Whether these effects only let the replicas drop a staged argument.
pub(super) fn is_release(effects: &[u8]) -> bool {
    effects.starts_with(&[kind::REFERS, kind::RELEASE])
}

/// Begins an effect of `kind` on the staged value `staged`.
pub(super) fn write_head(out: &mut Vec<u8>, kind: u8, staged: u64) {
    out.push(kind);
    number(out, staged);
}

/// Writes the effect that puts `text` at `offset` into a staged string, which is to have `len` bytes.
pub(super) fn write_text(out: &mut Vec<u8>, staged: u64, len: usize, offset: usize, text: &[u8]) {
    write_head(out, kind::TEXT, staged);
    number(out, len as u64);
    number(out, offset as u64);
    bytes(out, text);
}

/// Begins the effect that stages a whole string of `len` bytes; these must follow.
pub(super) fn write_text_head(out: &mut Vec<u8>, staged: u64, len: usize) {
    write_head(out, kind::TEXT, staged);
    [len as u64, 0, len as u64].into_iter().for_each(|value| number(out, value));
}

/// Writes the effects that set `entry`, whose value is staged. `layout` tells how its parts are put together.
pub(super) fn write_adopt(out: &mut Vec<u8>, staged: u64, db: usize, entry: &Entry, layout: &[u8]) {
    effect::write_put(out, db, &entry.with_value(Payload::Int(0)));
    write_head(out, kind::ADOPT, staged);
    number(out, db as u64);
    bytes(out, entry.key());
    bytes(out, layout);
}
