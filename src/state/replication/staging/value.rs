//! One staged value, in the form in which its parts are added.

use super::Shape;
use crate::state::keyspace::lazyfree::Lazyfree;
use crate::state::replication::effect::Reader;
use crate::store::entry::Payload;
use crate::store::long::Long;
use crate::store::rdb;
use crate::store::types::Limits;
use crate::store::types::bloom::{Header, LooseBits};
use crate::store::types::hash::Hash;
use crate::store::types::json::Pieces;
use crate::store::types::list::List;
use crate::store::types::listpack::Listpack;
use crate::store::types::set::Set;
use crate::store::types::stream::{LooseNode, LoosePending, StreamId};
use crate::store::types::zset::{AddOptions, ZSet};
use crate::store::value::{Object, Stored};
use std::collections::HashMap;
use std::sync::Arc;

/// Spare capacity after a staged string, in bytes, so that [`Staged::lend`](super::Staged::lend) can append a command's other arguments
/// without reallocating.
const SPARE_BYTES: usize = 1024;

pub(super) enum Value {
    Text(Arc<Long>),
    /// A set, hash or sorted set.
    Table(Object),
    /// Nodes, by their stamps.
    List(HashMap<u64, Listpack>),
    Stream(HashMap<u64, LooseNode>),
    Pending(LoosePending),
    Filter(LooseBits),
    Document(Pieces),
}

impl Value {
    /// An empty collection in its large encoding.
    pub(super) fn new(shape: Shape, limits: &Limits) -> Value {
        match shape {
            Shape::Set => Value::Table(Object::Set(Set::for_members(b"", usize::MAX, limits.set))),
            Shape::Hash => {
                let mut hash = Hash::new();
                hash.expect_fields(usize::MAX, limits.hash);
                Value::Table(Object::Hash(hash))
            }
            Shape::ZSet => {
                let mut zset = ZSet::new();
                zset.expect_members(usize::MAX, 0, limits.zset);
                Value::Table(Object::ZSet(zset))
            }
            Shape::List => Value::List(HashMap::new()),
            Shape::Stream => Value::Stream(HashMap::new()),
            Shape::Pending => Value::Pending(LoosePending::default()),
            Shape::Filter => Value::Filter(LooseBits::default()),
            Shape::Document => Value::Document(Pieces::default()),
        }
    }

    pub(super) fn set_member(&mut self, reader: &mut Reader<'_>, limits: &Limits) -> Option<()> {
        let name = reader.bytes()?;
        let exists = reader.byte()? == 1;
        match self {
            Value::Table(Object::Set(set)) if exists => drop(set.add(name, limits.set)),
            Value::Table(Object::Set(set)) => drop(set.remove(name)),
            Value::Table(Object::Hash(hash)) if exists => {
                hash.set(name, reader.bytes()?, limits.hash);
                if let Some(expiry_ms) = reader.number()?.checked_sub(1) {
                    hash.set_expiry(name, Some(expiry_ms));
                }
            }
            Value::Table(Object::Hash(hash)) => drop(hash.remove(name)),
            Value::Table(Object::ZSet(zset)) => {
                // Remove it first, because an update would treat the scores 0 and -0 as equal.
                zset.remove(name);
                if exists {
                    let score = f64::from_bits(reader.number()?.swap_bytes());
                    if score.is_nan() {
                        return None;
                    }
                    zset.add(name, score, AddOptions::default(), limits.zset);
                }
            }
            Value::Filter(bits) if exists => bits.set(name, reader.bytes()?)?,
            Value::Pending(pending) => {
                let id = StreamId::from_name(name)?;
                pending.remove(id);
                if exists {
                    let delivered_ms = reader.number()? as i64;
                    let deliveries = reader.number()?;
                    let consumer = if reader.byte()? == 1 { Some(reader.bytes()?) } else { None };
                    pending.insert(id, consumer, delivered_ms, deliveries);
                }
            }
            _ => return None,
        }
        Some(())
    }

    pub(super) fn add_node(&mut self, stamp: u64, reader: &mut Reader<'_>) -> Option<()> {
        if let Value::Document(pieces) = self {
            return pieces.add(stamp, reader.bytes()?);
        }
        let listpack = Listpack::from_bytes(reader.bytes()?)?;
        match self {
            Value::List(nodes) => drop(nodes.insert(stamp, listpack)),
            Value::Stream(nodes) => {
                let first = StreamId::from_name(reader.bytes()?)?;
                nodes.insert(stamp, LooseNode::from_dump(first, &listpack)?);
            }
            _ => return None,
        }
        Some(())
    }

    /// The bytes of a string.
    pub(super) fn text(&self) -> Option<&[u8]> {
        if let Value::Text(text) = self { Some(text) } else { None }
    }

    /// Writes `bytes` at `offset` into a string whose final length is `len`. `None` if the value is not a string, the range is
    /// invalid, or there is no memory.
    pub(super) fn write_text(&mut self, len: usize, offset: usize, bytes: &[u8]) -> Option<()> {
        let Value::Text(text) = self else { return None };
        let text = Arc::make_mut(text).to_mut();
        text.truncate(len);
        if len > text.capacity() {
            text.try_reserve_exact((len - text.len()).checked_add(SPARE_BYTES)?).ok()?;
        }
        let existing = text.get_mut(offset..)?;
        if offset + bytes.len() > len {
            return None;
        }
        let (overwriting, appended) = bytes.split_at(bytes.len().min(existing.len()));
        existing[..overwriting.len()].copy_from_slice(overwriting);
        text.extend_from_slice(appended);
        Some(())
    }

    /// Puts the value together, as `layout` says. `take` gives the other staged values that this names.
    pub(super) fn finish(
        self,
        layout: &[u8],
        take: impl FnMut(u64) -> Option<Value>,
        limits: &Limits,
    ) -> Option<Payload<'static>> {
        let mut layout = Reader(layout);
        Some(Payload::Object(match self {
            Value::Text(text) => return Some(Payload::Shared(text)),
            Value::Table(object) => object,
            Value::Document(pieces) => pieces.finish(layout.number()?)?.into_object(),
            Value::Filter(bits) => bits.finish(&Header::decode(layout.0)?)?.into_object(),
            Value::List(nodes) => {
                Object::List(List::from_listpacks(in_order(nodes, &mut layout)?, limits.list)?)
            }
            Value::Stream(nodes) => stream_of(in_order(nodes, &mut layout)?, &mut layout, take, limits)?,
            Value::Pending(_) => return None,
        }))
    }

    pub(super) fn dispose(self, lazyfree: &Lazyfree) {
        if let Value::Table(object) = self {
            drop(lazyfree.dispose(object, true));
        }
    }
}

/// Reads a list of stamps from `layout`, and returns their `nodes` in that order. `None` if one is missing.
fn in_order<N>(mut nodes: HashMap<u64, N>, layout: &mut Reader<'_>) -> Option<Vec<N>> {
    (0..layout.number()?).map(|_| nodes.remove(&layout.number()?)).collect()
}

/// The stream with these `nodes`. `layout` has the rest of it, and the numbers under which `take` gives the pending entries of its groups.
pub(super) fn stream_of(
    nodes: Vec<LooseNode>,
    layout: &mut Reader<'_>,
    mut take: impl FnMut(u64) -> Option<Value>,
    limits: &Limits,
) -> Option<Object> {
    let rest = rdb::take_value(&mut rdb::Reader::new(layout.bytes()?), limits)?;
    let rdb::Value::Object(Object::Stream(mut stream)) = rest else { return None };
    stream.set_nodes(nodes);
    for group in stream.groups_mut().values_mut() {
        let Value::Pending(pending) = take(layout.number()?)? else { return None };
        group.set_pending(pending);
    }
    Some(Object::Stream(stream))
}
