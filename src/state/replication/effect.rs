//! Effects: the encoded changes that a replica applies to reach the same state as its primary.
//!
//! A command whose keys are all in one partition is its own effect: a replica runs it again with the
//! primary's clock and, given the same contents, gets the same result. All others (keys in several
//! partitions, random choices, memcached requests, expiry, eviction) are replicated by their results: each
//! key's new value, or its removal. So is SET, whose result is as short and less work to apply.
//!
//! This file writes effects, and [`Effects`] reads them. No code outside this module knows the byte of a kind.
//! `engine/replay.rs` applies them.
//!
//! Nodes agree on a version of the format when they connect. The append-only log stores effects, so the layout of a kind
//! never changes.

mod decode;
pub(crate) mod staged;
#[cfg(test)]
mod tests;

pub(crate) use decode::{Attach, Effect, Effects, Put, first_completion};
pub(crate) use decode::{Reader, first_key};

use crate::state::keyspace::partition::PartitionSet;
use crate::state::transaction::{Record, StoredChange, TransactionId, encoded_len};
use crate::store::entry::{Entry, ValueRef};
use crate::store::rdb;
use crate::store::table::Keyed;
use crate::store::value::Object;
use serde::Serialize;

/// The kinds of effects, stored in their first byte. Those from 32 on are in `staged.rs`.
pub mod kind {
    /// Run a command.
    pub(crate) const COMMAND: u8 = 0;
    /// Set a string in its usual encoding.
    pub(crate) const PUT_TEXT: u8 = 1;
    /// Set a string that is `raw` whatever its length.
    pub(crate) const PUT_RAW: u8 = 2;
    /// Set any other value.
    pub(crate) const PUT_OBJECT: u8 = 3;
    /// Remove a key.
    pub(crate) const REMOVE: u8 = 4;
    /// Clear a database.
    pub const CLEAR: u8 = 5;
    /// Swap two databases.
    pub(crate) const SWAP: u8 = 6;
    /// Store the prepared change of a distributed transaction.
    pub(crate) const PREPARE: u8 = 7;
    /// Apply a prepared change, or drop it.
    pub(crate) const FINISH: u8 = 8;
    /// Record that a distributed transaction is committed.
    pub(crate) const DECIDE: u8 = 9;
    /// Forget a decision that all participants know.
    pub(crate) const FORGET: u8 = 10;
    /// Remove expired fields of a hash.
    pub(crate) const EXPIRE_FIELDS: u8 = 11;
    /// Record that the entry answers a request.
    pub(crate) const COMPLETE: u8 = 12;
    /// Name the partitions that prepare the same transaction, which has no decision.
    pub(super) const PARTNERS: u8 = 14;
    /// Give the change that has just been prepared its locks, and say what commits it.
    pub(super) const VOTE: u8 = 17;
    /// Record that the entry is the partition's part of a committed transaction.
    pub(super) const COMMIT: u8 = 18;
    /// Keep messages until their subscribers have them, or drop them: see `notices.rs`.
    pub(super) const NOTICES: u8 = 19;
    /// Record under which table of regions the keys are filed.
    pub(super) const FILED: u8 = 15;
    /// Set the expiry of a key and nothing else.
    pub(super) const LIFETIME: u8 = 20;
    /// Remove a key, and keep its value as a stale one.
    pub(super) const KEEP_STALE: u8 = 21;
    /// Remove a key, and keep a tombstone or stale value for it, which follows in the layout of a put.
    pub(super) const REMAINS: u8 = 22;
    /// Remove the remains of a key.
    pub(super) const DROP_REMAINS: u8 = 23;
    /// Start or stop keeping the keys of unreplicated caches: see `unreplicated.rs`.
    pub(super) const MOVE: u8 = 24;
    /// Record that something is outdated upstream: see `state/warm/record.rs`.
    pub(super) const UPSTREAM_PENDING: u8 = 25;
    /// Record that something is up to date upstream again.
    pub(super) const UPSTREAM_CLEARED: u8 = 26;
    /// [`COMPLETE`] with an answer that names its long values: see `quotes.rs`.
    pub(super) const QUOTING: u8 = 27;
    /// Add bytes to a string, and set its expiry, flags, version and marks.
    pub(super) const AMEND: u8 = 28;
    /// Inform followers. Replicas skip it: see `exported.rs`.
    pub(super) const EXPORTED: u8 = 16;
    /// Set the version, the tags and the lock of a key, if it is there.
    pub(super) const ATTACH: u8 = 13;
}
use kind::{
    CLEAR, COMMAND, COMPLETE, DECIDE, EXPIRE_FIELDS, FINISH, FORGET, PREPARE, PUT_OBJECT, PUT_RAW, PUT_TEXT,
    REMOVE, SWAP,
};

/// Spare capacity after a long effect. Without it, the next short effect would reallocate the whole buffer.
const LATER_EFFECTS_BYTES: usize = 1024;

/// Writes the effect of a command that ran at `now_ms` on database `db`.
pub(crate) fn write_command<'a>(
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
pub(crate) fn write_put(out: &mut Vec<u8>, db: usize, entry: &Entry) {
    write_put_by(out, db, entry, |out| match entry.value() {
        ValueRef::Inline(text) => bytes(out, text),
        ValueRef::Shared(text) => bytes(out, text),
        ValueRef::Compressed(text) => bytes(out, &text.plain()),
        ValueRef::Int(n) => bytes(out, itoa::Buffer::new().format(n).as_bytes()),
        ValueRef::Object(object) => write_object(out, object),
    });
}

/// [`write_put`] for an entry whose value has been `encoded`: a string as it is, an object as for [`rdb::take_value`].
pub(crate) fn write_encoded_put(out: &mut Vec<u8>, db: usize, entry: &Entry, encoded: Vec<u8>) {
    write_put_by(out, db, entry, |out| append_large(out, encoded));
}

/// A buffer in which to encode a large value whose estimated size is `bytes`. It has spare capacity for the headers
/// that the entry and the log's queue add.
pub(crate) fn buffer_for(bytes: usize) -> Vec<u8> {
    crate::memory::aside(|| Vec::with_capacity(bytes + bytes / 16 + LATER_EFFECTS_BYTES))
}

/// Like [`bytes`], but reuses the buffer of `value` as `out` if both fit into it. Shifting the value within its buffer
/// is many times faster than copying it to new pages.
pub(crate) fn append_large(out: &mut Vec<u8>, mut value: Vec<u8>) {
    let len = value.len();
    number(out, len as u64);
    if value.capacity() - len < out.len() {
        crate::memory::aside(|| crate::memory::extend_capacity(out, len));
        return out.extend_from_slice(&value);
    }
    value.resize(out.len() + len, 0);
    value.copy_within(..len, out.len());
    value[..out.len()].copy_from_slice(out);
    *out = value;
}

#[inline(always)]
fn write_put_by(out: &mut Vec<u8>, db: usize, entry: &Entry, write_value: impl FnOnce(&mut Vec<u8>)) {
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
    write_value(out);
    if entry.is_attached() {
        write_attach(out, db, entry);
    }
}

/// Writes the length and the bytes of `object`. It is encoded in place, as copying a large one would hold up the worker.
fn write_object(out: &mut Vec<u8>, object: &Object) {
    let start = out.len();
    // Reserve space for the length. The weight usually encodes to as many bytes, so the value need not be shifted.
    number(out, object.weight() as u64);
    let value_at = out.len();
    crate::memory::aside(|| {
        // Other types encode to far less than their weight, or reserve space themselves.
        if matches!(object, Object::List(_) | Object::Stream(_)) {
            out.reserve(object.weight());
        }
        rdb::append_value(ValueRef::Object(object), false, out);
    });
    let mut len = Vec::new();
    number(&mut len, (out.len() - value_at) as u64);
    out.splice(start..value_at, len);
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
pub(crate) fn write_remove(out: &mut Vec<u8>, db: usize, key: &[u8]) {
    out.push(REMOVE);
    number(out, db as u64);
    bytes(out, key);
}

/// Writes the effect that removes the `count` fields of `key` that expired first, as of `now_ms`.
pub(crate) fn write_expire_fields(out: &mut Vec<u8>, db: usize, key: &[u8], now_ms: i64, count: usize) {
    out.push(EXPIRE_FIELDS);
    number(out, db as u64);
    bytes(out, key);
    number(out, now_ms as u64);
    number(out, count as u64);
}

/// Writes the effect that lets `key` expire at the Unix time `until_ms`.
pub(crate) fn write_lifetime(out: &mut Vec<u8>, db: usize, key: &[u8], until_ms: i64) {
    write_until(out, kind::LIFETIME, db, key, until_ms);
}

/// Writes the effect that removes `key`, and keeps its value as a stale one until the Unix time `until_ms`.
pub(crate) fn write_keep_stale(out: &mut Vec<u8>, db: usize, key: &[u8], until_ms: i64) {
    write_until(out, kind::KEEP_STALE, db, key, until_ms);
}

/// Writes the effect that removes the remains of `key`.
pub(crate) fn write_drop_remains(out: &mut Vec<u8>, db: usize, key: &[u8]) {
    write_until(out, kind::DROP_REMAINS, db, key, 0);
}

fn write_until(out: &mut Vec<u8>, kind: u8, db: usize, key: &[u8], until_ms: i64) {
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
pub(crate) fn write_clear(out: &mut Vec<u8>, db: usize) {
    out.push(CLEAR);
    number(out, db as u64);
}

/// Writes the effect that swaps two databases.
pub(crate) fn write_swap(out: &mut Vec<u8>, a: usize, b: usize) {
    out.push(SWAP);
    number(out, a as u64);
    number(out, b as u64);
}

/// Writes the effect that stores the prepared `change` of a transaction until its outcome is known. Only a
/// two-phase commit has a `decider` here.
pub(crate) fn write_prepare(out: &mut Vec<u8>, id: TransactionId, decider: u8, change: &StoredChange) {
    out.push(PREPARE);
    transaction(out, id);
    out.push(decider);
    let len = encoded_len(&change.effects.len()) + change.effects.len() + change.rest.len();
    number(out, len as u64);
    out.reserve(len + LATER_EFFECTS_BYTES);
    bytes(out, &change.effects);
    out.extend_from_slice(&change.rest);
}

/// Writes the effect that gives the change which `id` has just prepared the `terms` of a vote.
pub(crate) fn write_vote(out: &mut Vec<u8>, id: TransactionId, terms: &impl Serialize) {
    out.push(kind::VOTE);
    transaction(out, id);
    encoded(out, terms);
}

/// Writes the effect that keeps the `record` of a committed transaction on these `partitions`.
pub(crate) fn write_commit(out: &mut Vec<u8>, id: TransactionId, partitions: PartitionSet, record: &Record) {
    out.push(kind::COMMIT);
    transaction(out, id);
    bytes(out, &partitions.to_bytes());
    encoded(out, record);
}

/// Writes the length and the encoding of `value`. It may be large, so it is measured first and then copied only once.
pub(crate) fn encoded(out: &mut Vec<u8>, value: &impl Serialize) {
    let len = encoded_len(value);
    number(out, len as u64);
    out.reserve(len + LATER_EFFECTS_BYTES);
    postcard::to_extend(value, out).expect("writing to a vector cannot fail");
}

/// Writes the effect that tells a replica of `notices`.
pub(super) fn write_notices(out: &mut Vec<u8>, notices: &impl Serialize) {
    out.push(kind::NOTICES);
    encoded(out, notices);
}

/// Writes the effect that names the `partners` of the change that has just been prepared.
pub(crate) fn write_partners(out: &mut Vec<u8>, partners: &[u8]) {
    out.push(kind::PARTNERS);
    number(out, partners.len() as u64);
    // Written as numbers, not bytes, so that the layout can stay if there are ever more than 256 partitions.
    partners.iter().for_each(|partner| number(out, (*partner).into()));
}

/// Writes the effect that records the version (`stamp`) of the table of regions by which the partition's keys are
/// placed.
pub(crate) fn write_filed(out: &mut Vec<u8>, stamp: u64) {
    out.push(kind::FILED);
    number(out, stamp);
}

/// Writes the effect that applies a prepared change, or drops it.
pub(crate) fn write_finish(out: &mut Vec<u8>, id: TransactionId, commit: bool) {
    out.push(FINISH);
    transaction(out, id);
    out.push(commit.into());
}

/// Writes the effect that records a committed transaction, with its prepared partitions.
pub(crate) fn write_decide(out: &mut Vec<u8>, id: TransactionId, prepared: &[u8]) {
    out.push(DECIDE);
    transaction(out, id);
    bytes(out, prepared);
}

/// Writes the effect that forgets a decision known to all partitions.
pub(crate) fn write_forget(out: &mut Vec<u8>, id: TransactionId) {
    out.push(FORGET);
    transaction(out, id);
}

/// Writes the effect that records the `answer` to a request; `None` if it is not kept.
pub(crate) fn write_complete(out: &mut Vec<u8>, request: u64, answer: Option<&[u8]>) {
    out.push(COMPLETE);
    out.extend_from_slice(&request.to_le_bytes());
    out.push(answer.is_some().into());
    bytes(out, answer.unwrap_or_default());
}

/// [`write_complete`] for an `answer` with quotes.
pub(crate) fn write_quoting(out: &mut Vec<u8>, request: u64, answer: &impl Serialize) {
    out.push(kind::QUOTING);
    number(out, request);
    encoded(out, answer);
}

/// Writes the effect that appends `added` to a string, or prepends it if `in_front`. `entry` is the result.
pub(crate) fn write_amend(out: &mut Vec<u8>, db: usize, entry: &Entry, added: &[u8], in_front: bool) {
    out.extend([kind::AMEND, in_front.into()]);
    write_put_by(out, db, entry, |out| bytes(out, added));
}

/// Writes the effect that `begins` or ends a move of the keys without replicas.
pub(super) fn write_move(out: &mut Vec<u8>, begins: bool) {
    out.extend([kind::MOVE, begins.into()]);
}

/// Begins an effect for followers. `Exported::write` adds the rest.
pub(super) fn begin_exported(out: &mut Vec<u8>) {
    out.push(kind::EXPORTED);
}

/// A record about upstream. `state/warm/record.rs` says what its tag and its name mean.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct UpstreamRecord<'a> {
    /// True if upstream has become outdated, false if it is up to date again.
    pub(crate) is_pending: bool,
    pub(crate) tag: u8,
    pub(crate) name: &'a [u8],
}

/// Writes the effect that holds a `record` about the upstream of database `db`.
pub(crate) fn write_upstream(out: &mut Vec<u8>, db: usize, record: UpstreamRecord<'_>) {
    out.push(if record.is_pending { kind::UPSTREAM_PENDING } else { kind::UPSTREAM_CLEARED });
    number(out, db as u64);
    out.push(record.tag);
    bytes(out, record.name);
}

/// Writes a transaction's id as two [`number`]s. They are long, so appending them at once is faster than byte by byte.
fn transaction(out: &mut Vec<u8>, id: TransactionId) {
    out.extend_from_slice(postcard::to_slice(&id, &mut [0; 20]).expect("a number takes at most ten bytes"));
}

/// Writes a number in as few bytes as it needs (LEB128).
pub(crate) fn number(out: &mut Vec<u8>, mut value: u64) {
    while value >= 0x80 {
        out.push(value as u8 | 0x80);
        value >>= 7;
    }
    out.push(value as u8);
}

/// Writes the length of `value`, and then its bytes.
pub(crate) fn bytes(out: &mut Vec<u8>, value: &[u8]) {
    number(out, value.len() as u64);
    if out.capacity() - out.len() < value.len() {
        return grow_and_append(out, value);
    }
    out.extend_from_slice(value);
}

/// Appends a `value` for which `out` has no room yet.
#[cold]
fn grow_and_append(out: &mut Vec<u8>, value: &[u8]) {
    crate::memory::extend_capacity(out, value.len());
    // A large value is page-aligned, and its copy starts a few bytes into a page. With that offset, the instruction
    // that glibc uses to copy more than 2 KB is ten times slower on AMD's Zen 3.
    value.chunks(2 << 10).for_each(|chunk| out.extend_from_slice(chunk));
}
