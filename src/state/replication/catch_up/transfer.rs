//! The transfer of one large value, which is staged at the replica while it may change.
//!
//! This works like the live migration of a virtual machine, in passes. The first sends everything, or in a patch what a
//! comparison has found to differ. Each further one sends what has changed since: the members that a table's journal names, the
//! nodes of a list or stream that have new stamps, the new nodes of a document, or the blocks in which a string differs from a snapshot.
//!
//! Invariant: after a pass during which the value did not change, and that [began](Transfer::begin_pass) after its last
//! change, the staged value is equal to it.

mod members;
mod nodes;
mod text;

use crate::ordered::CollectTree;
use crate::state::replication::effect::staged::{
    self, write_adopt, write_node_head, write_patch, write_patch_group, write_release,
};
use crate::state::replication::effect::{bytes, number};
use crate::state::replication::staging::Shape;
use crate::store::diff::Difference;
use crate::store::entry::{Entry, ValueRef};
use crate::store::journal::{Name, unique_number};
use crate::store::rdb;
use crate::store::types::json::PieceWriter;
use crate::store::types::stream::Stream;
use crate::store::value::Object;
use members::Members;
use nodes::Nodes;
use std::collections::BTreeMap;
use std::sync::Arc;
use text::Text;

/// What has been sent of a value.
pub(super) enum Transfer {
    Text(Text),
    Table(Members),
    List(Nodes),
    /// The nodes, and the pending entries of each group.
    Stream(Nodes, BTreeMap<Name, Members>),
    /// The number of the staged value, and its pieces.
    Document(u64, PieceWriter),
}

impl Transfer {
    /// Begins to send the value of `entry`; `None` if that has a compact encoding.
    pub(super) fn begin(entry: &mut Entry, out: &mut Vec<u8>) -> Option<Transfer> {
        if let ValueRef::Shared(text) = entry.value() {
            return Some(Transfer::Text(Text::whole(Arc::clone(text))));
        }
        Some(match entry.object_mut()? {
            Object::List(list) => {
                // A list in its compact encoding has no stamps.
                list.stamp(0)?;
                Transfer::List(Nodes::begin(Shape::List, out))
            }
            Object::Stream(_) => Transfer::Stream(Nodes::begin(Shape::Stream, out), BTreeMap::new()),
            Object::Json(document) => {
                let mut pieces = PieceWriter::default();
                pieces.aim_at(document);
                Transfer::Document(write_begin(Shape::Document, out), pieces)
            }
            table => {
                let shape = match table {
                    Object::Set(_) => Shape::Set,
                    Object::Hash(_) => Shape::Hash,
                    Object::ZSet(_) => Shape::ZSet,
                    _ => Shape::Filter,
                };
                Transfer::Table(Members::begin(shape, table.journal()?, out))
            }
        })
    }

    /// The transfer of a `difference`. It has to be [opened](Transfer::open), and to [begin a pass](Transfer::begin_pass).
    pub(super) fn patching(difference: Difference) -> Transfer {
        match difference {
            Difference::Text { scanned, missing } => Transfer::Text(Text::patching(scanned, missing)),
            Difference::Document { scanned, matches } => {
                Transfer::Document(unique_number(), PieceWriter::patching(&scanned, matches))
            }
            Difference::Members(changes, names) => Transfer::Table(Members::patching((changes, names))),
            Difference::List(known) => Transfer::List(Nodes::patching(known)),
            Difference::Stream(known, groups) => {
                let groups = groups.into_iter().map(|(name, own)| (name, Members::patching(own)));
                Transfer::Stream(Nodes::patching(known), groups.collect_tree())
            }
        }
    }

    /// Writes the effects by which the replica stages its own value of `key` for a patch.
    pub(super) fn open(&self, db: usize, key: &[u8], out: &mut Vec<u8>) {
        write_patch(out, self.staged(), db, key);
        if let Transfer::Stream(nodes, groups) = self {
            groups
                .iter()
                .for_each(|(name, members)| write_patch_group(out, members.staged, nodes.staged, name));
        }
    }

    /// Whether the transfer can continue with the value of `entry`, which may have been replaced since it began.
    pub(super) fn fits(&self, entry: &mut Entry) -> bool {
        let is_text = matches!(entry.value(), ValueRef::Shared(_));
        match (self, entry.object_mut()) {
            (Transfer::Text(_), _) => is_text,
            (Transfer::Table(members), Some(table)) => {
                table.journal().is_some_and(|journal| journal.feeds(&members.changes))
            }
            (Transfer::List(_), Some(Object::List(list))) => list.stamp(0).is_some(),
            (Transfer::Stream(..), Some(Object::Stream(_)))
            | (Transfer::Document(..), Some(Object::Json(_))) => true,
            _ => false,
        }
    }

    /// Begins a further pass over the value of `entry` after the previous one is complete, or the first pass of a patch.
    pub(super) fn begin_pass(&mut self, entry: &Entry) {
        match self {
            Transfer::Text(text) => {
                if let ValueRef::Shared(current) = entry.value() {
                    text.begin_pass(current);
                }
            }
            Transfer::Table(members) => members.begin_pass(),
            Transfer::Document(_, pieces) => {
                if let ValueRef::Object(Object::Json(document)) = entry.value() {
                    pieces.aim_at(document);
                }
            }
            Transfer::List(nodes) => nodes.begin_pass(),
            Transfer::Stream(nodes, groups) => {
                nodes.begin_pass();
                groups.values_mut().for_each(Members::begin_pass);
            }
        }
    }

    /// Goes on with the pass until `out` has about `size` bytes; returns whether it is complete. The value of `entry`
    /// must [fit](Transfer::fits).
    pub(super) fn send(&mut self, entry: &mut Entry, size: usize, out: &mut Vec<u8>) -> bool {
        match (self, entry.object_mut()) {
            (Transfer::Text(text), _) => text.send(size, out),
            (Transfer::List(nodes), Some(Object::List(list))) => nodes.send_list(list, size, out),
            (Transfer::Stream(nodes, groups), Some(Object::Stream(stream))) => {
                nodes.send_stream(stream, size, out) && send_groups(stream, groups, size, out)
            }
            (Transfer::Table(members), Some(table)) => members.send(table, size, out),
            (Transfer::Document(staged, pieces), _) => {
                while out.len() < size {
                    let Some((stamp, piece)) = pieces.next() else { return true };
                    write_node_head(out, *staged, stamp);
                    bytes(out, &piece);
                }
                false
            }
            _ => unreachable!("the value fits the transfer"),
        }
    }

    /// Writes the effects that set `entry` to what has been staged, which must be equal to its value.
    pub(super) fn finish(self, db: usize, entry: &mut Entry, out: &mut Vec<u8>) {
        debug_assert!(!self.is_amid_pass(), "the last pass is complete");
        let mut layout = Vec::new();
        match (&self, entry.object_mut()) {
            (Transfer::List(nodes), Some(Object::List(list))) => nodes.write_list(list, &mut layout),
            (Transfer::Stream(nodes, groups), Some(Object::Stream(stream))) => {
                nodes.write_stream(stream, &mut layout);
                let mut rest = Vec::new();
                rdb::append_value(
                    ValueRef::Object(&Object::Stream(Box::new(stream.hollow()))),
                    false,
                    &mut rest,
                );
                bytes(&mut layout, &rest);
                groups.values().for_each(|members| number(&mut layout, members.staged));
            }
            (Transfer::Table(_), Some(Object::Bloom(filter))) => layout = filter.header().encode(),
            (Transfer::Document(_, pieces), _) => number(&mut layout, pieces.root()),
            _ => {}
        }
        write_adopt(out, self.staged(), db, entry, &layout);
        self.release(out);
    }

    /// Writes the effects that drop what has been staged.
    pub(super) fn release(self, out: &mut Vec<u8>) {
        write_release(out, self.staged());
        if let Transfer::Stream(_, groups) = self {
            groups.values().for_each(|members| write_release(out, members.staged));
        }
    }

    /// Whether a pass is known to be incomplete. For the other kinds, only the value could tell.
    fn is_amid_pass(&self) -> bool {
        match self {
            Transfer::Text(text) => !text.is_complete(),
            Transfer::Table(members) => !members.is_complete(),
            Transfer::List(_) | Transfer::Stream(..) | Transfer::Document(..) => false,
        }
    }

    /// The number under which the replica stages the value.
    pub(super) fn staged(&self) -> u64 {
        match self {
            Transfer::Text(text) => text.staged,
            Transfer::Table(members) => members.staged,
            Transfer::Document(staged, _) => *staged,
            Transfer::List(nodes) | Transfer::Stream(nodes, _) => nodes.staged,
        }
    }
}

/// Begins to stage a collection; returns its number.
fn write_begin(shape: Shape, out: &mut Vec<u8>) -> u64 {
    let staged = unique_number();
    staged::write_begin(out, staged, shape);
    staged
}

/// Sends the pending entries of all groups of `stream`, like [`Transfer::send`].
fn send_groups(
    stream: &mut Stream,
    sent: &mut BTreeMap<Name, Members>,
    size: usize,
    out: &mut Vec<u8>,
) -> bool {
    let groups = stream.groups_mut();
    sent.retain(|name, members| {
        let stays = groups.get_mut(name).is_some_and(|group| group.journal().feeds(&members.changes));
        if !stays {
            write_release(out, members.staged);
        }
        stays
    });
    groups.iter_mut().all(|(name, group)| {
        let begin = || Members::begin(Shape::Pending, group.journal(), out);
        sent.entry(name.clone()).or_insert_with(begin).send(group, size, out)
    })
}
