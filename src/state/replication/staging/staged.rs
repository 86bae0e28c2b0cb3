//! The replica's side of staging: the values that it builds beside the keys of a partition.

use super::Shape;
use crate::state::keyspace::lazyfree::Lazyfree;
use crate::state::replication::effect::Reader;
use crate::state::replication::effect::staged::{StagedArgument, StagedArguments};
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
use shoal_protocol::resp::{Args, Span};
use std::collections::HashMap;
use std::sync::Arc;

/// Spare capacity after a staged string, in bytes, so that [`Staged::lend`] can append a command's other arguments
/// without reallocating.
const SPARE_BYTES: usize = 1024;

/// The staged values of a partition.
#[derive(Default)]
pub(crate) struct Staged {
    /// The number of the stream that the values came from.
    stream: u64,
    values: HashMap<u64, Value>,
}

enum Value {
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

/// The arguments of a command. They share the buffer of the first staged argument, which therefore is not copied.
pub(crate) struct Arguments {
    /// The number under which the first staged argument was kept.
    first_number: u64,
    /// The length of the first staged argument, with which `bytes` begins.
    first_len: usize,
    bytes: Vec<u8>,
    spans: Vec<Span>,
}

impl Arguments {
    pub(crate) fn as_args(&self) -> Args<'_> {
        Args::new(&self.bytes, &self.spans)
    }
}

impl Staged {
    /// Switches to `stream`, and drops all values if they came from a different one.
    #[inline]
    pub(crate) fn follow(&mut self, stream: u64, lazyfree: &Lazyfree) {
        if std::mem::replace(&mut self.stream, stream) != stream {
            self.clear(lazyfree);
        }
    }

    /// Drops all values.
    pub(crate) fn clear(&mut self, lazyfree: &Lazyfree) {
        std::mem::take(&mut self.values).into_values().for_each(|value| value.dispose(lazyfree));
    }

    /// The staged strings, with their numbers.
    pub(crate) fn texts(&self) -> impl Iterator<Item = (u64, &[u8])> {
        self.values.iter().filter_map(|(number, value)| match value {
            Value::Text(text) => Some((*number, &text[..])),
            _ => None,
        })
    }

    #[cfg(test)]
    pub(crate) fn is_empty(&self) -> bool {
        self.values.is_empty()
    }

    /// Begins to stage a collection under this `number`.
    pub(crate) fn begin(&mut self, number: u64, shape: Shape, limits: &Limits) {
        self.values.insert(number, Value::new(shape, limits));
    }

    /// Sets or removes the `count` members that come next in `body`; `None` if they are malformed.
    pub(crate) fn set_members(
        &mut self,
        number: u64,
        count: u64,
        body: &mut Reader<'_>,
        limits: &Limits,
    ) -> Option<()> {
        let value = self.values.get_mut(&number)?;
        (0..count).try_for_each(|_| value.set_member(body, limits))
    }

    /// Adds the node that comes next in `body`; `None` if it is malformed.
    pub(crate) fn add_node(&mut self, number: u64, stamp: u64, body: &mut Reader<'_>) -> Option<()> {
        self.values.get_mut(&number)?.add_node(stamp, body)
    }

    /// Drops a value, if it is there.
    pub(crate) fn release(&mut self, number: u64, lazyfree: &Lazyfree) {
        if let Some(value) = self.values.remove(&number) {
            value.dispose(lazyfree);
        }
    }

    /// Writes `bytes` at `offset` into a staged string whose final length is `len`. `None` if the value is not a
    /// string, the range is invalid, or there is no memory.
    pub(crate) fn write_text(&mut self, number: u64, len: usize, offset: usize, bytes: &[u8]) -> Option<()> {
        if offset > 0 && !self.values.contains_key(&number) {
            // A catch-up has dropped the earlier parts, so no entry will refer to this string.
            return Some(());
        }
        let Value::Text(text) = self.values.entry(number).or_insert_with(|| Value::Text(Arc::default()))
        else {
            return None;
        };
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

    /// Puts a value together. A string stays staged, as several keys may be set to one argument.
    pub(crate) fn finish(&mut self, number: u64, layout: &[u8], limits: &Limits) -> Option<Payload<'static>> {
        let mut layout = Reader(layout);
        if let Value::Text(text) = self.values.get(&number)? {
            return Some(Payload::Shared(Arc::clone(text)));
        }
        Some(Payload::Object(match self.values.remove(&number)? {
            Value::Table(object) => object,
            Value::Document(pieces) => pieces.finish(layout.number()?)?.into_object(),
            Value::Filter(bits) => bits.finish(&Header::decode(layout.0)?)?.into_object(),
            Value::List(nodes) => {
                Object::List(List::from_listpacks(in_order(nodes, &mut layout)?, limits.list)?)
            }
            Value::Stream(nodes) => {
                let nodes = in_order(nodes, &mut layout)?;
                let rest = rdb::take_value(&mut rdb::Reader::new(layout.bytes()?), limits)?;
                let rdb::Value::Object(Object::Stream(mut stream)) = rest else { return None };
                stream.set_nodes(nodes);
                for group in stream.groups_mut().values_mut() {
                    let Value::Pending(pending) = self.values.remove(&layout.number()?)? else { return None };
                    group.set_pending(pending);
                }
                Object::Stream(stream)
            }
            Value::Text(_) | Value::Pending(_) => return None,
        }))
    }

    /// Puts the arguments of a command together. They must be [given back](Staged::give_back).
    pub(crate) fn lend(&mut self, args: StagedArguments<'_>) -> Option<Arguments> {
        let first = args.iter().find_map(|arg| match arg {
            StagedArgument::Staged(number) => Some(number),
            StagedArgument::Inline(_) => None,
        })?;
        let Value::Text(text) = self.values.remove(&first)? else { return None };
        let mut bytes = std::mem::take(Arc::unwrap_or_clone(text).to_mut());
        let len = bytes.len();
        let mut spans = Vec::with_capacity(args.iter().count());
        for arg in args.iter() {
            let arg: &[u8] = match arg {
                StagedArgument::Inline(text) => text,
                StagedArgument::Staged(number) if number == first => {
                    spans.push(Span { start: 0, len });
                    continue;
                }
                StagedArgument::Staged(number) => {
                    let Value::Text(text) = self.values.get(&number)? else { return None };
                    text
                }
            };
            spans.push(Span { start: bytes.len(), len: arg.len() });
            bytes.extend_from_slice(arg);
        }
        Some(Arguments { first_number: first, first_len: len, bytes, spans })
    }

    /// Restores the staged string whose buffer [`Staged::lend`] has used for `arguments`.
    pub(crate) fn give_back(&mut self, arguments: Arguments) {
        let Arguments { first_number, first_len, mut bytes, .. } = arguments;
        bytes.truncate(first_len);
        self.values.insert(first_number, Value::Text(Arc::new(bytes.into())));
    }
}

/// Reads a list of stamps from `layout`, and returns their `nodes` in that order. `None` if one is missing.
fn in_order<N>(mut nodes: HashMap<u64, N>, layout: &mut Reader<'_>) -> Option<Vec<N>> {
    (0..layout.number()?).map(|_| nodes.remove(&layout.number()?)).collect()
}

impl Value {
    /// An empty collection in its large encoding.
    fn new(shape: Shape, limits: &Limits) -> Value {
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

    fn set_member(&mut self, reader: &mut Reader<'_>, limits: &Limits) -> Option<()> {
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

    fn add_node(&mut self, stamp: u64, reader: &mut Reader<'_>) -> Option<()> {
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

    fn dispose(self, lazyfree: &Lazyfree) {
        if let Value::Table(object) = self {
            drop(lazyfree.dispose(object, true));
        }
    }
}
