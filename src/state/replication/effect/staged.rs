//! The effects by which a replica builds a large value in parts (`state/replication/staging.rs`), with their decoder.
//!
//! The number of the staged value follows the kind in most of them.

use super::{Effects, Reader, bytes, number, write_put};
use crate::state::replication::staging::Shape;
use crate::store::entry::{Entry, Payload};
use crate::store::table::Keyed;

const REFERS: u8 = 32;
const COMMAND: u8 = 33;
const TEXT: u8 = 34;
const BEGIN: u8 = 35;
const MEMBERS: u8 = 36;
const NODE: u8 = 37;
pub(super) const ADOPT: u8 = 38;
const RELEASE: u8 = 39;
const PATCH: u8 = 40;
const PATCH_GROUP: u8 = 41;
const EXPECT: u8 = 42;

/// An effect that builds or uses a staged value. `staged` is the number of that value.
///
/// The layout of a `body` depends on the [`Shape`] of that value, and nothing else tells where it ends. So the caller
/// must read all of it, or else stop decoding.
#[derive(Debug)]
pub(crate) enum StagedEffect<'a, 'd> {
    /// Does nothing; marks an entry that refers to staged values, or a part of a request's argument.
    Refers,
    /// Run a command with staged arguments.
    Command { db: usize, now_ms: i64, args: StagedArguments<'a> },
    /// Write `text` at `offset` into a staged string, which is to have `len` bytes.
    Text { staged: u64, len: usize, offset: usize, text: &'a [u8] },
    /// Begin to stage a collection.
    Begin { staged: u64, shape: Shape },
    /// Stage the value that a key had before the catch-up.
    Patch { staged: u64, db: usize, key: &'a [u8] },
    /// Stage the pending entries of a `group` of the patched `stream`.
    PatchGroup { staged: u64, stream: u64, group: &'a [u8] },
    /// Count a staged value as so many `bytes` of a database.
    Expect { staged: u64, db: usize, bytes: usize },
    /// Set or remove `count` members of a staged table.
    Members { staged: u64, count: u64, body: &'d mut Reader<'a> },
    /// Add a node to those of a staged list, stream or document.
    Node { staged: u64, stamp: u64, body: &'d mut Reader<'a> },
    /// Assign a staged value to a key.
    Adopt(Adopt<'a>),
    /// Drop a staged value.
    Release { staged: u64 },
}

impl<'a, 'd> StagedEffect<'a, 'd> {
    /// Reads what follows the `kind`; `None` also if there is no such kind.
    pub(super) fn read(kind: u8, effects: &'d mut Effects<'a>) -> Option<StagedEffect<'a, 'd>> {
        Some(match kind {
            REFERS => StagedEffect::Refers,
            COMMAND => StagedEffect::Command {
                db: effects.db()?,
                now_ms: effects.time()?,
                args: StagedArguments(effects.reader.list(StagedArgument::read)?),
            },
            TEXT => StagedEffect::Text {
                staged: effects.reader.number()?,
                len: effects.reader.number()? as usize,
                offset: effects.reader.number()? as usize,
                text: effects.reader.bytes()?,
            },
            BEGIN => StagedEffect::Begin {
                staged: effects.reader.number()?,
                shape: Shape::from_byte(effects.reader.byte()?)?,
            },
            PATCH => StagedEffect::Patch {
                staged: effects.reader.number()?,
                db: effects.db()?,
                key: effects.reader.bytes()?,
            },
            PATCH_GROUP => StagedEffect::PatchGroup {
                staged: effects.reader.number()?,
                stream: effects.reader.number()?,
                group: effects.reader.bytes()?,
            },
            EXPECT => StagedEffect::Expect {
                staged: effects.reader.number()?,
                db: effects.db()?,
                bytes: effects.reader.number()? as usize,
            },
            MEMBERS => StagedEffect::Members {
                staged: effects.reader.number()?,
                count: effects.reader.number()?,
                body: &mut effects.reader,
            },
            NODE => StagedEffect::Node {
                staged: effects.reader.number()?,
                stamp: effects.reader.number()?,
                body: &mut effects.reader,
            },
            ADOPT => StagedEffect::Adopt(Adopt::read(effects)?),
            RELEASE => StagedEffect::Release { staged: effects.reader.number()? },
            _ => return None,
        })
    }
}

/// Assigns a staged value to a key. The preceding effect has created the key with a dummy value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Adopt<'a> {
    pub(crate) staged: u64,
    pub(crate) db: usize,
    pub(crate) key: &'a [u8],
    /// How the parts of the value are put together.
    pub(crate) layout: &'a [u8],
}

impl<'a> Adopt<'a> {
    pub(super) fn read(effects: &mut Effects<'a>) -> Option<Adopt<'a>> {
        Some(Adopt {
            staged: effects.reader.number()?,
            db: effects.db()?,
            key: effects.reader.bytes()?,
            layout: effects.reader.bytes()?,
        })
    }
}

/// The arguments of a command, some of which are staged.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StagedArguments<'a>(&'a [u8]);

impl<'a> StagedArguments<'a> {
    pub(crate) fn iter(self) -> impl Iterator<Item = StagedArgument<'a>> {
        let mut reader = Reader(self.0);
        std::iter::from_fn(move || StagedArgument::read(&mut reader))
    }
}

/// One of [`StagedArguments`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StagedArgument<'a> {
    Inline(&'a [u8]),
    /// The staged string with this number, which is not 0.
    Staged(u64),
}

impl<'a> StagedArgument<'a> {
    fn read(reader: &mut Reader<'a>) -> Option<StagedArgument<'a>> {
        Some(match reader.number()? {
            0 => StagedArgument::Inline(reader.bytes()?),
            staged => StagedArgument::Staged(staged),
        })
    }
}

/// Whether `effects` are marked as referring to staged values. Only replicas that have those can apply them.
pub(crate) fn refers(effects: &[u8]) -> bool {
    effects.first() == Some(&REFERS)
}

/// Whether these effects only let the replicas drop a staged argument.
pub(crate) fn is_release(effects: &[u8]) -> bool {
    effects.starts_with(&[REFERS, RELEASE])
}

/// Puts the mark that [`refers`] looks for in front of `effects`.
pub(crate) fn mark_as_referring(effects: &mut Vec<u8>) {
    effects.insert(0, REFERS);
}

/// Writes the effect of a command that ran at `now_ms` on database `db`.
pub(crate) fn write_command<'a>(
    out: &mut Vec<u8>,
    db: usize,
    now_ms: i64,
    args: impl ExactSizeIterator<Item = StagedArgument<'a>>,
) {
    out.push(COMMAND);
    number(out, db as u64);
    number(out, now_ms as u64);
    number(out, args.len() as u64);
    for arg in args {
        match arg {
            StagedArgument::Inline(text) => {
                number(out, 0);
                bytes(out, text);
            }
            StagedArgument::Staged(staged) => number(out, staged),
        }
    }
}

/// Writes the effect that puts `text` at `offset` into a staged string, which is to have `len` bytes.
pub(crate) fn write_text(out: &mut Vec<u8>, staged: u64, len: usize, offset: usize, text: &[u8]) {
    write_head(out, TEXT, staged);
    number(out, len as u64);
    number(out, offset as u64);
    bytes(out, text);
}

/// Begins the effect that stages a whole string of `len` bytes; these must follow.
pub(crate) fn write_text_head(out: &mut Vec<u8>, staged: u64, len: usize) {
    write_head(out, TEXT, staged);
    let offset = 0;
    number(out, len as u64);
    number(out, offset);
    // The length of this part, which is the whole string.
    number(out, len as u64);
}

/// Writes the effect that begins to stage a collection.
pub(crate) fn write_begin(out: &mut Vec<u8>, staged: u64, shape: Shape) {
    write_head(out, BEGIN, staged);
    out.push(shape as u8);
}

/// Writes the effect that stages the value which `key` had before the catch-up.
pub(crate) fn write_patch(out: &mut Vec<u8>, staged: u64, db: usize, key: &[u8]) {
    write_head(out, PATCH, staged);
    number(out, db as u64);
    bytes(out, key);
}

/// Writes the effect that stages the pending entries of a `group` of the patched `stream`.
pub(crate) fn write_patch_group(out: &mut Vec<u8>, staged: u64, stream: u64, group: &[u8]) {
    write_head(out, PATCH_GROUP, staged);
    number(out, stream);
    bytes(out, group);
}

/// Writes the effect that counts a staged value as so many `bytes` of database `db`.
pub(crate) fn write_expect(out: &mut Vec<u8>, staged: u64, db: usize, bytes: usize) {
    write_head(out, EXPECT, staged);
    number(out, db as u64);
    number(out, bytes as u64);
}

/// Begins the effect that sets or removes `count` members; these must follow.
pub(crate) fn write_members_head(out: &mut Vec<u8>, staged: u64, count: u64) {
    write_head(out, MEMBERS, staged);
    number(out, count);
}

/// Begins the effect that adds the node with this `stamp`; its contents must follow.
pub(crate) fn write_node_head(out: &mut Vec<u8>, staged: u64, stamp: u64) {
    write_head(out, NODE, staged);
    number(out, stamp);
}

/// Writes the effects that set `entry`, whose value is staged. `layout` tells how its parts are put together.
pub(crate) fn write_adopt(out: &mut Vec<u8>, staged: u64, db: usize, entry: &Entry, layout: &[u8]) {
    write_put(out, db, &entry.with_value(Payload::Int(0)));
    write_head(out, ADOPT, staged);
    number(out, db as u64);
    bytes(out, entry.key());
    bytes(out, layout);
}

/// Writes the effect that drops a staged value.
pub(crate) fn write_release(out: &mut Vec<u8>, staged: u64) {
    write_head(out, RELEASE, staged);
}

fn write_head(out: &mut Vec<u8>, kind: u8, staged: u64) {
    out.push(kind);
    number(out, staged);
}
