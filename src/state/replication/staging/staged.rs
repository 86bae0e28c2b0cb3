//! The replica's side of staging: the values that it builds beside the keys of a partition.

use super::Shape;
use super::value::Value;
use crate::state::keyspace::lazyfree::Lazyfree;
use crate::state::replication::effect::Reader;
use crate::state::replication::effect::staged::{StagedArgument, StagedArguments};
use crate::store::entry::Payload;
use crate::store::types::Limits;
use shoal_protocol::resp::{Args, Span};
use std::collections::HashMap;
use std::sync::Arc;

/// The staged values of a partition.
#[derive(Default)]
pub(crate) struct Staged {
    /// The number of the stream that the values came from.
    stream: u64,
    values: HashMap<u64, Value>,
    /// For the values of a catch-up, patches included: the database, and about the memory that they will take there.
    expected: HashMap<u64, (usize, usize)>,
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
        self.expected = HashMap::new();
        std::mem::take(&mut self.values).into_values().for_each(|value| value.dispose(lazyfree));
    }

    /// The staged strings, with their numbers.
    pub(crate) fn texts(&self) -> impl Iterator<Item = (u64, &[u8])> {
        self.values.iter().filter_map(|(number, value)| Some((*number, value.text()?)))
    }

    /// Counts a value as so many `bytes` of database `db`, until it is released. If the database has a quota, the keys of
    /// others would otherwise be evicted for it.
    pub(crate) fn expect(&mut self, number: u64, db: usize, bytes: usize) {
        self.expected.insert(number, (db, bytes));
    }

    /// The bytes that are [expected](Staged::expect) in database `db`.
    pub(crate) fn expected_in(&self, db: usize) -> usize {
        self.expected.values().filter(|(other, _)| *other == db).map(|(_, bytes)| bytes).sum()
    }

    #[cfg(test)]
    pub(crate) fn is_empty(&self) -> bool {
        self.values.is_empty() && self.expected.is_empty()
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

    /// Drops a value, if it is there. Returns the database in which it was expected.
    pub(crate) fn release(&mut self, number: u64, lazyfree: &Lazyfree) -> Option<usize> {
        if let Some(value) = self.values.remove(&number) {
            value.dispose(lazyfree);
        }
        Some(self.expected.remove(&number)?.0)
    }

    /// Writes `bytes` at `offset` into a staged string whose final length is `len`. `None` if the value is not a
    /// string, the range is invalid, or there is no memory.
    pub(crate) fn write_text(&mut self, number: u64, len: usize, offset: usize, bytes: &[u8]) -> Option<()> {
        if offset > 0 && !self.values.contains_key(&number) {
            // A catch-up has dropped the earlier parts, so no entry will refer to this string.
            return Some(());
        }
        self.values
            .entry(number)
            .or_insert_with(|| Value::Text(Arc::default()))
            .write_text(len, offset, bytes)
    }

    /// Puts a value together. A string stays staged, as several keys may be set to one argument.
    pub(crate) fn finish(&mut self, number: u64, layout: &[u8], limits: &Limits) -> Option<Payload<'static>> {
        if let Value::Text(text) = self.values.get(&number)? {
            return Some(Payload::Shared(Arc::clone(text)));
        }
        self.take(number)?.finish(layout, |number| self.take(number), limits)
    }

    pub(super) fn take(&mut self, number: u64) -> Option<Value> {
        self.values.remove(&number)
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
                StagedArgument::Staged(number) => self.values.get(&number)?.text()?,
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
