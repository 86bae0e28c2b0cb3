//! The replica's side of a *patch*: a staged value that begins as the one that its key had before the catch-up.
//!
//! | value | until the last record | then |
//! |---|---|---|
//! | table, string, filter, pending entries | is changed in place, with an undo log | is complete |
//! | list, stream | stays as it is, and the new nodes are staged beside it | gives up the elements that are kept |
//! | document | likewise | shares the blocks that are kept |
//!
//! So a replica does not hold a value twice, and can still undo a catch-up that breaks off. A patch is finished by the record that
//! completes the copy, as nothing could undo that.

use super::Staged;
use super::members::{Named, write_pending, write_string};
use super::value::Value;
use crate::state::keyspace::lazyfree::Lazyfree;
use crate::state::replication::effect::{Reader, bytes, number};
use crate::store::diff::Piece;
use crate::store::entry::{Entry, Payload, ValueRef};
use crate::store::journal::Name;
use crate::store::types::Limits;
use crate::store::types::bloom::Header;
use crate::store::types::json::Pieces;
use crate::store::types::stream::{Group, StreamId};
use crate::store::value::{Object, Stored};
use serde::de::DeserializeOwned;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

/// The values that one catch-up patches.
#[derive(Default)]
pub(crate) struct Patches {
    /// By the numbers under which they are staged.
    all: BTreeMap<u64, Patch>,
    /// The sum of [`Patch::spare_bytes`].
    spare_bytes: usize,
    /// Whether any has been finished, so that the old copy is gone.
    is_spent: bool,
}

struct Patch {
    value: Value,
    origin: Origin,
    /// The writes that restore what `value` has lost, the latest last, and where each begins.
    undo: Vec<u8>,
    undo_starts: Vec<usize>,
    /// The memory of the old value, and of the nodes beside it.
    old_bytes: usize,
    node_bytes: usize,
    /// The memory of the old stream's groups that are not patched. They are gone, or are sent whole.
    group_bytes: usize,
    /// Whether the primary has given it up, as its own value was replaced.
    is_released: bool,
}

enum Origin {
    /// The key's entry without its value, and what `value` lacks of that.
    Key { db: usize, entry: Entry, rest: Rest },
    /// A group of the stream that is staged under this number.
    Group { stream: u64, name: Name },
}

enum Rest {
    Nothing,
    Header(Header),
    /// A list, stream or document.
    All(Object),
}

impl Patches {
    /// Stages the value of `entry`, which is from database `db`.
    pub(crate) fn open(&mut self, number: u64, db: usize, entry: Entry, limits: &Limits) {
        let (old_bytes, bare) = (entry.weight(), entry.with_value(Payload::Int(0)));
        let (value, rest) = take_apart(entry, limits);
        self.all.insert(number, Patch::new(value, Origin::Key { db, entry: bare, rest }, old_bytes));
        self.change(number, Patch::weigh_groups);
    }

    /// Stages the pending entries of the group `name`, which the `stream` may lack; `None` if no such stream is patched.
    pub(crate) fn open_group(&mut self, number: u64, stream: u64, name: &[u8]) -> Option<()> {
        let pending = self.group(stream, name)?.map(Group::take_pending).unwrap_or_default();
        let origin = Origin::Group { stream, name: name.into() };
        self.all.insert(number, Patch::new(Value::Pending(pending), origin, 0));
        self.change(stream, Patch::weigh_groups)
    }

    pub(crate) fn contains(&self, number: u64) -> bool {
        self.all.contains_key(&number)
    }

    /// The memory that is free again once the catch-up has ended.
    pub(crate) fn spare_bytes(&self) -> usize {
        self.spare_bytes
    }

    /// Like [`Staged::set_members`].
    pub(crate) fn set_members(
        &mut self,
        number: u64,
        count: u64,
        body: &mut Reader<'_>,
        limits: &Limits,
    ) -> Option<()> {
        self.change(number, |patch| {
            (0..count).try_for_each(|_| {
                patch.save_member(Reader(body.0).bytes()?)?;
                patch.value.set_member(body, limits)
            })
        })
    }

    /// Like [`Staged::write_text`].
    pub(crate) fn write_text(&mut self, number: u64, len: usize, offset: usize, new: &[u8]) -> Option<()> {
        self.change(number, |patch| {
            patch.save_text(offset, offset.checked_add(new.len())?)?;
            patch.value.write_text(len.max(patch.value.text()?.len()), offset, new)?;
            if len < patch.value.text()?.len() {
                patch.save_text(len, usize::MAX)?;
                patch.value.write_text(len, len, &[])?;
            }
            Some(())
        })
    }

    /// Like [`Staged::add_node`]. A stream's node may also be one of the old stream, with other entries deleted.
    pub(crate) fn add_node(&mut self, number: u64, stamp: u64, body: &mut Reader<'_>) -> Option<()> {
        self.change(number, |patch| {
            let before = body.0.len();
            if let (Value::Stream(nodes), [0, rest @ ..]) = (&mut patch.value, body.0)
                && let Origin::Key { rest: Rest::All(Object::Stream(old)), .. } = &patch.origin
            {
                body.0 = rest;
                let node = old.node_with(&postcard::from_bytes(body.bytes()?).ok()?);
                patch.node_bytes += node.bytes();
                nodes.insert(stamp, node);
                return Some(());
            }
            patch.value.add_node(stamp, body)?;
            patch.node_bytes = match &patch.value {
                Value::Document(pieces) => pieces.parsed_bytes,
                _ => patch.node_bytes + before - body.0.len(),
            };
            Some(())
        })
    }

    /// Notes that the primary has given a patch up. The old value is still needed to undo the catch-up.
    pub(crate) fn release(&mut self, number: u64) {
        self.change(number, |patch| {
            patch.is_released = true;
            Some(())
        });
    }

    /// Like [`Staged::finish`]. The groups of a stream that were sent whole are in `staged`.
    pub(crate) fn finish(
        &mut self,
        number: u64,
        layout: &[u8],
        staged: &mut Staged,
        limits: &Limits,
    ) -> Option<Payload<'static>> {
        self.is_spent = true;
        let Patch { value, origin: Origin::Key { rest, .. }, .. } = self.all.remove(&number)? else {
            return None;
        };
        let mut reader = Reader(layout);
        let object = match (value, rest) {
            (Value::List(mut nodes), Rest::All(Object::List(old))) => {
                let new = |(stamp, len): (u64, usize)| nodes.get_mut(&stamp)?.take_front(len);
                Object::List(old.patched(read_pieces(&mut reader, new)?, limits.list)?)
            }
            (Value::Stream(mut nodes), Rest::All(Object::Stream(old))) => {
                let nodes = old.into_nodes(read_pieces(&mut reader, |stamp: u64| nodes.remove(&stamp))?);
                let pending = |number| {
                    self.all.remove(&number).map(|group| group.value).or_else(|| staged.take(number))
                };
                super::value::stream_of(nodes, &mut reader, pending, limits)?
            }
            (Value::Text(mut text), _) if text.capacity() > 2 * text.len() => {
                Arc::make_mut(&mut text).to_mut().shrink_to_fit();
                return Some(Payload::Shared(text));
            }
            (value, _) => return value.finish(layout, |_| None, limits),
        };
        Some(Payload::Object(object))
    }

    /// The entries as they were, each with its database; `None` if a patch has been finished.
    pub(crate) fn undo(mut self) -> Option<Vec<(usize, Entry)>> {
        if self.is_spent {
            return None;
        }
        let is_group = |_: &u64, patch: &mut Patch| matches!(patch.origin, Origin::Group { .. });
        for (_, patch) in Vec::from_iter(self.all.extract_if(.., is_group)) {
            if let (Value::Pending(pending), Origin::Group { stream, name }) = patch.undo()
                && let Some(Some(group)) = self.group(stream, &name)
            {
                group.set_pending(pending);
            }
        }
        let entry = |patch: Patch| {
            let (value, Origin::Key { db, entry, rest }) = patch.undo() else {
                unreachable!("no group is left")
            };
            let payload = match rest {
                Rest::All(object) => Some(Payload::Object(object)),
                Rest::Header(header) => value.finish(&header.encode(), |_| None, &Limits::default()),
                Rest::Nothing => value.finish(&[], |_| None, &Limits::default()),
            };
            (db, entry.with_value(payload.expect("the value was taken apart here")))
        };
        Some(self.all.into_values().map(entry).collect())
    }

    /// Frees the old values that are left.
    pub(crate) fn discard(self, lazyfree: &Lazyfree) {
        for Patch { value, origin, .. } in self.all.into_values() {
            value.dispose(lazyfree);
            if let Origin::Key { rest: Rest::All(object), .. } = origin {
                drop(lazyfree.dispose(object, true));
            }
        }
    }

    fn change(&mut self, number: u64, change: impl FnOnce(&mut Patch) -> Option<()>) -> Option<()> {
        let patch = self.all.get_mut(&number)?;
        self.spare_bytes -= patch.spare_bytes();
        let changed = change(patch);
        self.spare_bytes += patch.spare_bytes();
        changed
    }

    /// The group `name` of the old `stream`, if it has one; `None` if no such stream is patched.
    fn group(&mut self, stream: u64, name: &[u8]) -> Option<Option<&mut Group>> {
        match &mut self.all.get_mut(&stream)?.origin {
            Origin::Key { rest: Rest::All(Object::Stream(stream)), .. } => {
                Some(stream.groups_mut().get_mut(name))
            }
            _ => None,
        }
    }
}

impl Patch {
    fn new(value: Value, origin: Origin, old_bytes: usize) -> Patch {
        let (undo, undo_starts) = Default::default();
        Patch {
            value,
            origin,
            undo,
            undo_starts,
            old_bytes,
            node_bytes: 0,
            group_bytes: 0,
            is_released: false,
        }
    }

    /// Its undo log, and what will go of the old value. New nodes are taken to replace as many old ones.
    fn spare_bytes(&self) -> usize {
        let replaced = if self.is_released {
            self.old_bytes + self.node_bytes
        } else {
            self.old_bytes.min(self.node_bytes + self.group_bytes)
        };
        replaced + self.undo.capacity() + size_of::<usize>() * self.undo_starts.capacity()
    }

    /// `None` if it is no stream.
    fn weigh_groups(&mut self) -> Option<()> {
        let Origin::Key { rest: Rest::All(Object::Stream(old)), .. } = &self.origin else { return None };
        self.group_bytes = old.groups().values().map(Group::weight).sum();
        Some(())
    }

    /// Logs the present state of the member `name`.
    fn save_member(&mut self, name: &[u8]) -> Option<()> {
        let mut state = Vec::new();
        match &mut self.value {
            Value::Table(object) => object.write(name, &mut state),
            Value::Filter(bits) => write_string(Some(&bits.named(name)?), &mut state),
            Value::Pending(pending) => write_pending(pending.get(StreamId::from_name(name)?), &mut state),
            _ => return None,
        }
        self.undo_starts.push(self.undo.len());
        bytes(&mut self.undo, name);
        self.undo.append(&mut state);
        Some(())
    }

    /// Logs the length of a string, and its bytes from `start` to at most `end`.
    fn save_text(&mut self, start: usize, end: usize) -> Option<()> {
        let text = self.value.text()?;
        let old = text.get(start..end.min(text.len()))?;
        self.undo_starts.push(self.undo.len());
        number(&mut self.undo, text.len() as u64);
        number(&mut self.undo, start as u64);
        bytes(&mut self.undo, old);
        Some(())
    }

    fn undo(mut self) -> (Value, Origin) {
        for start in self.undo_starts.into_iter().rev() {
            let mut write = Reader(&self.undo[start..]);
            let mut restore = || match self.value {
                Value::Text(_) => {
                    self.value.write_text(write.number()? as usize, write.number()? as usize, write.bytes()?)
                }
                // Large values keep their encoding, whatever the limits of the small ones are.
                _ => self.value.set_member(&mut write, &Limits::default()),
            };
            restore().expect("it was logged here");
        }
        (self.value, self.origin)
    }
}

/// The value of `entry` as a staged one, and the rest of it. It may have any encoding: when a log is loaded, it comes from a snapshot.
fn take_apart(entry: Entry, limits: &Limits) -> (Value, Rest) {
    let text = match entry.value() {
        ValueRef::Shared(text) => Some(Arc::clone(text)),
        ValueRef::Inline(text) => Some(Arc::new(text.to_vec().into())),
        ValueRef::Compressed(text) => Some(Arc::new(text.plain().into())),
        ValueRef::Int(number) => Some(Arc::new(number.to_string().into_bytes().into())),
        ValueRef::Object(_) => None,
    };
    match entry.into_object() {
        None => (Value::Text(text.unwrap_or_default()), Rest::Nothing),
        Some(Object::Hash(mut hash)) => {
            hash.expect_fields(usize::MAX, limits.hash);
            hash.hide_due(0);
            (Value::Table(hash.into_object()), Rest::Nothing)
        }
        Some(table @ (Object::Set(_) | Object::ZSet(_))) => (Value::Table(table), Rest::Nothing),
        Some(Object::Bloom(filter)) => {
            let header = filter.header();
            (Value::Filter(filter.into_bits()), Rest::Header(header))
        }
        Some(Object::Json(document)) => {
            (Value::Document(Pieces::patching(document.clone())), Rest::All(document.into_object()))
        }
        Some(list @ Object::List(_)) => (Value::List(HashMap::new()), Rest::All(list)),
        Some(stream @ Object::Stream(_)) => (Value::Stream(HashMap::new()), Rest::All(stream)),
    }
}

/// Reads the pieces of a list or stream. `new` takes a new one from the staged nodes.
fn read_pieces<S: DeserializeOwned, N, K: DeserializeOwned>(
    layout: &mut Reader<'_>,
    mut new: impl FnMut(S) -> Option<N>,
) -> Option<Vec<Piece<N, K>>> {
    let pieces: Vec<Piece<S, K>> = postcard::from_bytes(layout.bytes()?).ok()?;
    let resolve = |piece| match piece {
        Piece::Kept(kept) => Some(Piece::Kept(kept)),
        Piece::New(staged) => new(staged).map(Piece::New),
    };
    pieces.into_iter().map(resolve).collect()
}
