//! Effects: the encoded changes that a replica applies to reach the same state as its primary.
//!
//! A command whose keys are all in one partition is its own effect: a replica runs it again with the
//! primary's clock and, given the same contents, gets the same result. All others (keys in several
//! partitions, random choices, memcached requests, expiry, eviction) are replicated by their results: each
//! key's new value, or its removal. So is SET, whose result is as short and less work to apply.
//! `engine/replay.rs` applies what is written here.
//!
//! Nodes agree on a version of the format when they connect. The append-only log stores effects, so the layout of a kind
//! never changes.

use crate::state::State;
use crate::state::transaction::{PartitionChange, TransactionId};
use crate::store::entry::{Entry, Extras, INLINE_MAX, Marks, Payload, ValueRef};
use crate::store::rdb::{self, Value};
use crate::store::table::Keyed;
use crate::store::types::Limits;
use std::sync::Arc;

/// The kinds of effects, stored in their first byte. Those from 32 on belong to `staging.rs`.
pub mod kind {
    /// Run a command.
    pub const COMMAND: u8 = 0;
    /// Set a string in its usual encoding.
    pub const PUT_TEXT: u8 = 1;
    /// Set a string that is `raw` whatever its length.
    pub const PUT_RAW: u8 = 2;
    /// Set any other value.
    pub const PUT_OBJECT: u8 = 3;
    /// Remove a key.
    pub const REMOVE: u8 = 4;
    /// Clear a database.
    pub const CLEAR: u8 = 5;
    /// Swap two databases.
    pub const SWAP: u8 = 6;
    /// Store the prepared change of a distributed transaction.
    pub const PREPARE: u8 = 7;
    /// Apply a prepared change, or drop it.
    pub const FINISH: u8 = 8;
    /// Record that a distributed transaction is committed.
    pub const DECIDE: u8 = 9;
    /// Forget a decision that all participants know.
    pub const FORGET: u8 = 10;
    /// Remove expired fields of a hash.
    pub const EXPIRE_FIELDS: u8 = 11;
    /// Record that the entry answers a request.
    pub const COMPLETE: u8 = 12;
    /// Name the partitions that prepare the same transaction, which has no decision.
    pub(crate) const PARTNERS: u8 = 14;
    /// Record under which table of regions the keys are filed.
    pub(crate) const FILED: u8 = 15;
    /// Set the expiry of a key and nothing else.
    pub(crate) const LIFETIME: u8 = 20;
    /// Remove a key, and keep its value as a stale one.
    pub(crate) const KEEP_STALE: u8 = 21;
    /// Remove a key, and give it the remains that the next effect would set as an entry.
    pub(crate) const REMAINS: u8 = 22;
    /// Remove the remains of a key.
    pub(crate) const DROP_REMAINS: u8 = 23;
    /// Begin or end to keep the keys of caches without replicas: see `unreplicated.rs`.
    pub(crate) const MOVE: u8 = 24;
    /// Record that something is outdated upstream: see `state/warm/record.rs`.
    pub(crate) const UPSTREAM_OWED: u8 = 25;
    /// Drop such a record.
    pub(crate) const UPSTREAM_PAID: u8 = 26;
    /// Nothing, for a replica: see `exported.rs`.
    pub(crate) const EXPORTED: u8 = 16;
    /// Set the version, the tags and the lock of a key, if it is there.
    pub(crate) const ATTACH: u8 = 13;
}
use kind::{
    CLEAR, COMMAND, COMPLETE, DECIDE, EXPIRE_FIELDS, FINISH, FORGET, PREPARE, PUT_OBJECT, PUT_RAW, PUT_TEXT,
    REMOVE, SWAP,
};

/// Writes the effect of a command that ran at `now_ms` on database `db`.
pub fn write_command<'a>(
    out: &mut Vec<u8>,
    db: usize,
    now_ms: i64,
    args: impl ExactSizeIterator<Item = &'a [u8]>,
) {
    out.push(COMMAND);
    number(out, db as u64);
    number(out, now_ms as u64);
    number(out, args.len() as u64);
    args.for_each(|arg| bytes(out, arg));
}

/// Writes the effect that sets an entry.
pub fn write_put(out: &mut Vec<u8>, db: usize, entry: &Entry) {
    let kind = match entry.value() {
        ValueRef::Object(_) => PUT_OBJECT,
        _ if entry.encoding() == "raw" => PUT_RAW,
        _ => PUT_TEXT,
    };
    out.push(kind);
    number(out, db as u64);
    bytes(out, entry.key());
    let extras = entry.extras();
    number(out, extras.expires_at.map_or(0, |at_ms| at_ms.max(0) as u64 + 1));
    number(out, u64::from(extras.client_flags));
    number(out, extras.cas);
    number(out, u64::from(entry.clock()));
    out.push(entry.marks().bits());
    match entry.value() {
        ValueRef::Inline(text) => bytes(out, text),
        ValueRef::Shared(text) => bytes(out, text),
        ValueRef::Int(n) => bytes(out, itoa::Buffer::new().format(n).as_bytes()),
        object @ ValueRef::Object(_) => {
            let mut value = Vec::new();
            crate::memory::aside(|| rdb::append_value(object, false, &mut value));
            bytes(out, &value);
        }
    }
    if entry.is_attached() {
        write_attach(out, db, entry);
    }
}

/// What [`write_put`] has written, up to the attachment.
#[derive(Clone, Copy)]
pub(crate) struct Put<'a> {
    pub(crate) kind: u8,
    pub(crate) db: usize,
    pub(crate) key: &'a [u8],
    pub(crate) extras: Extras,
    clock: u32,
    pub(crate) marks: Marks,
    pub(crate) value: &'a [u8],
}

impl<'a> Put<'a> {
    /// Reads what follows the `kind`.
    #[inline]
    pub(crate) fn read(reader: &mut Reader<'a>, kind: u8) -> Option<Put<'a>> {
        let (db, key) = (usize::try_from(reader.number()?).ok()?, reader.bytes()?);
        let expires_at = reader.number()?.checked_sub(1).map(|at_ms| at_ms as i64);
        let (client_flags, cas) = (u32::try_from(reader.number()?).ok()?, reader.number()?);
        let (clock, marks) = (u32::try_from(reader.number()?).ok()?, Marks::from_bits(reader.byte()?));
        let extras = Extras { expires_at, client_flags, cas };
        Some(Put { kind, db, key, extras, clock, marks, value: reader.bytes()? })
    }

    /// The entry that it sets; `None` if its value is damaged.
    #[inline]
    pub(crate) fn entry(&self, limits: impl FnOnce() -> Limits) -> Option<Entry> {
        let value = self.value;
        let payload = match self.kind {
            PUT_OBJECT => match rdb::take_value(&mut rdb::Reader::new(value), &limits())? {
                Value::Object(object) => Payload::Object(object),
                Value::String(_) => return None,
            },
            _ if value.len() > INLINE_MAX => Payload::Shared(Arc::new(value.to_vec().into())),
            PUT_RAW => Payload::Inline(value),
            _ => Payload::string(value),
        };
        let mut entry = Entry::new(self.key, payload, self.extras);
        entry.set_clock(self.clock);
        entry.set_marks(self.marks);
        if self.kind == PUT_RAW && value.len() <= INLINE_MAX {
            entry.set_raw();
        }
        Some(entry)
    }
}

/// Writes the effect that gives a key the version, the tags and the lock of `entry`.
pub(crate) fn write_attach(out: &mut Vec<u8>, db: usize, entry: &Entry) {
    out.push(kind::ATTACH);
    number(out, db as u64);
    bytes(out, entry.key());
    number(out, entry.cas());
    let attachment = entry.attachment();
    number(out, attachment.encoded_len() as u64);
    attachment.append_to(out);
}

/// Writes the effect that removes `key`.
pub fn write_remove(out: &mut Vec<u8>, db: usize, key: &[u8]) {
    out.push(REMOVE);
    number(out, db as u64);
    bytes(out, key);
}

/// Writes the effect that removes the `count` fields of `key` that expired first, as of `now_ms`.
pub fn write_expire_fields(out: &mut Vec<u8>, db: usize, key: &[u8], now_ms: i64, count: usize) {
    out.push(EXPIRE_FIELDS);
    number(out, db as u64);
    bytes(out, key);
    number(out, now_ms as u64);
    number(out, count as u64);
}

/// Writes an effect of `kind` on `key` that lasts until the Unix time `until_ms`.
pub(crate) fn write_until(out: &mut Vec<u8>, kind: u8, db: usize, key: &[u8], until_ms: i64) {
    out.push(kind);
    number(out, db as u64);
    bytes(out, key);
    number(out, until_ms as u64);
}

/// Writes the effect that sets the `remains` of a key.
pub(crate) fn write_remains(out: &mut Vec<u8>, db: usize, remains: &Entry) {
    out.push(kind::REMAINS);
    write_put(out, db, remains);
}

/// Writes the effect that clears the partition's part of database `db`.
pub fn write_clear(out: &mut Vec<u8>, db: usize) {
    out.push(CLEAR);
    number(out, db as u64);
}

/// Writes the effect that swaps two databases.
pub fn write_swap(out: &mut Vec<u8>, a: usize, b: usize) {
    out.push(SWAP);
    number(out, a as u64);
    number(out, b as u64);
}

/// Writes the effect that stores the prepared `change` of a transaction until the partition `decider` knows
/// the outcome.
pub fn write_prepare(out: &mut Vec<u8>, id: TransactionId, decider: u8, change: &PartitionChange) {
    out.push(PREPARE);
    transaction(out, id);
    out.push(decider);
    bytes(out, &postcard::to_stdvec(change).unwrap_or_default());
}

/// Writes the effect that names the `partners` of the change that has just been prepared.
pub(crate) fn write_partners(out: &mut Vec<u8>, partners: &[u8]) {
    out.push(kind::PARTNERS);
    number(out, partners.len() as u64);
    // Not as bytes, so that the layout outlasts a greater number of partitions.
    partners.iter().for_each(|partner| number(out, (*partner).into()));
}

/// Writes the effect that says under which `stamp` the partition is filed.
pub(crate) fn write_filed(out: &mut Vec<u8>, stamp: u64) {
    out.push(kind::FILED);
    number(out, stamp);
}

/// Writes the effect that applies a prepared change, or drops it.
pub fn write_finish(out: &mut Vec<u8>, id: TransactionId, commit: bool) {
    out.push(FINISH);
    transaction(out, id);
    out.push(commit.into());
}

/// Writes the effect that records a committed transaction, with its prepared partitions.
pub fn write_decide(out: &mut Vec<u8>, id: TransactionId, prepared: &[u8]) {
    out.push(DECIDE);
    transaction(out, id);
    bytes(out, prepared);
}

/// Writes the effect that forgets a decision known to all partitions.
pub fn write_forget(out: &mut Vec<u8>, id: TransactionId) {
    out.push(FORGET);
    transaction(out, id);
}

/// Writes the effect that records the `answer` to a request; `None` if it is not kept.
pub fn write_complete(out: &mut Vec<u8>, request: u64, answer: Option<&[u8]>) {
    out.push(COMPLETE);
    out.extend_from_slice(&request.to_le_bytes());
    out.push(answer.is_some().into());
    bytes(out, answer.unwrap_or_default());
}

fn transaction(out: &mut Vec<u8>, id: TransactionId) {
    number(out, id.node);
    number(out, id.number);
}

/// Writes a number in as few bytes as it needs (LEB128).
pub(crate) fn number(out: &mut Vec<u8>, mut value: u64) {
    while value >= 0x80 {
        out.push(value as u8 | 0x80);
        value >>= 7;
    }
    out.push(value as u8);
}

pub(crate) fn bytes(out: &mut Vec<u8>, value: &[u8]) {
    number(out, value.len() as u64);
    out.extend_from_slice(value);
}

/// The database and the key that the first of `effects` is likely to concern, for lookahead.
pub fn first_key(effects: &[u8]) -> Option<(usize, &[u8])> {
    let mut reader = Reader(effects);
    while let [kind::EXPORTED, rest @ ..] = reader.0 {
        reader.0 = rest;
        super::exported::Exported::read(&mut reader)?;
    }
    let (kind, db) = (reader.byte()?, reader.number()?);
    match kind {
        // The time, the number of arguments and the command's name precede the key.
        COMMAND => drop((reader.number()?, reader.number().filter(|count| *count > 1)?, reader.bytes()?)),
        PUT_TEXT | PUT_RAW | PUT_OBJECT | REMOVE | kind::ATTACH => {}
        _ => return None,
    }
    Some((db as usize, reader.bytes()?))
}

/// Reads the parts of effects in the order in which they were written. Each is `None` if it is cut off.
pub struct Reader<'a>(pub &'a [u8]);

impl<'a> Reader<'a> {
    /// A byte.
    pub fn byte(&mut self) -> Option<u8> {
        let (first, rest) = self.0.split_first()?;
        self.0 = rest;
        Some(*first)
    }

    /// A number.
    pub fn number(&mut self) -> Option<u64> {
        let (mut value, mut shift) = (0u64, 0);
        loop {
            let byte = self.byte()?;
            value |= u64::from(byte & 0x7f).checked_shl(shift)?;
            if byte < 0x80 {
                return Some(value);
            }
            shift += 7;
        }
    }

    /// Bytes of any length.
    pub fn bytes(&mut self) -> Option<&'a [u8]> {
        let len = usize::try_from(self.number()?).ok()?;
        let (value, rest) = self.0.split_at_checked(len)?;
        self.0 = rest;
        Some(value)
    }

    /// A request, and the answer to it if that was kept.
    pub fn complete(&mut self) -> Option<(u64, Option<&'a [u8]>)> {
        let (request, rest) = self.0.split_first_chunk()?;
        self.0 = rest;
        let is_kept = self.byte()? == 1;
        let answer = self.bytes()?;
        Some((u64::from_le_bytes(*request), is_kept.then_some(answer)))
    }

    /// The identity of a distributed transaction.
    pub fn transaction(&mut self) -> Option<TransactionId> {
        Some(TransactionId { node: self.number()?, number: self.number()? })
    }

    /// The number of a database that `state` has.
    pub fn db(&mut self, state: &State) -> Option<usize> {
        let db = usize::try_from(self.number()?).ok()?;
        (db < state.keyspace.max_databases()).then_some(db)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::entry::{Extras, Payload};

    #[test]
    fn the_first_key_is_found_in_effects_that_have_one() {
        let written = |write: &dyn Fn(&mut Vec<u8>)| {
            let mut out = Vec::new();
            write(&mut out);
            write_remove(&mut out, 0, b"later");
            first_key(&out).map(|(db, key)| (db, key.to_vec()))
        };
        let entry = Entry::new(b"key", Payload::string(b"value"), Extras::default());
        let key = Some((300, b"key".to_vec()));
        assert_eq!(written(&|out| write_command(out, 300, 1 << 40, [&b"incr"[..], b"key"].into_iter())), key);
        assert_eq!(written(&|out| write_put(out, 300, &entry)), key);
        assert_eq!(written(&|out| write_remove(out, 300, b"key")), key);
        assert_eq!(written(&|out| write_command(out, 300, 0, [&b"ping"[..]].into_iter())), None);
        assert_eq!(written(&|out| write_clear(out, 300)), None);
    }
}
