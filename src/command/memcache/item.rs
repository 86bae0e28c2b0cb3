//! Operations on single items, shared by all requests.
//!
//! All functions except [`store`] require that the partition has been entered.

use super::{Lent, on_key};
use crate::config::notify;
use crate::engine::admit::memory::make_room;
use crate::engine::admit::process::has_room_for_item;
use crate::engine::context::{Flow, RequestContext};
use crate::engine::keys::{Keys, Longs, Purpose, text};
use crate::engine::memcache::configured_limits;
use crate::state::memcache::watchers::Topic;
use crate::state::memcache::{Count, PrefixCounts};
use crate::state::stats::WorkerStats;
use crate::state::warm::Access;
use crate::store::entry::{Entry, Extras, Mark, Payload, ValueRef};
use crate::store::long::Long;
use shoal_protocol::memcache::{Fault, Limits, Verb, expires_at};
use shoal_protocol::resp::Output;
use std::sync::Arc;

/// When a changed item gets its new CAS version.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Version {
    /// When a client asks for it.
    Later,
    /// Immediately, because the reply contains it.
    Now,
    /// Immediately; the client specifies the version.
    Is(u64),
}

/// The parameters of a storage request.
pub(super) struct Storing<'a> {
    pub(crate) verb: Verb,
    pub(crate) data: &'a [u8],
    pub(crate) client_flags: u32,
    pub(crate) exptime: i64,
    /// The CAS version that the item must have.
    pub(crate) compare: Option<u64>,
    pub(crate) version: Version,
    /// Whether to store the value even if the item is newer than `compare`, and mark it as stale.
    pub(crate) invalidate: bool,
    /// Whether appending to a missing item creates it.
    pub(crate) vivify: bool,
}

/// The result of a storage request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Outcome {
    Stored,
    NotStored,
    Exists,
    NotFound,
}

impl Outcome {
    /// The name of the result for clients that use `watch`.
    fn name(self) -> &'static str {
        match self {
            Outcome::Stored => "stored",
            Outcome::NotStored => "not_stored",
            Outcome::Exists => "exists",
            Outcome::NotFound => "not_found",
        }
    }
}

/// Data about a stored item for meta replies.
pub(super) struct Stored {
    pub(crate) outcome: Outcome,
    /// The CAS version of the item; 0 if it was not requested.
    pub(crate) version: u64,
    /// Length of the value in bytes.
    pub(crate) len: usize,
}

/// The reason why [`count`] failed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Uncounted {
    NotFound,
    Exists,
}

/// Converts an expiration time to Unix time in ms.
pub(super) fn expiry_ms(exptime: i64, now_ms: i64) -> Option<i64> {
    let at_s = expires_at(exptime, now_ms.div_euclid(1000))?;
    let at_ms = at_s.saturating_mul(1000);
    // Relative times keep the fraction of a second; otherwise a TTL of one second would last from zero to
    // one.
    let is_relative = at_s != exptime && exptime > 0;
    Some(if is_relative { at_ms.saturating_add(now_ms.rem_euclid(1000)) } else { at_ms })
}

/// The limits of a client's next request.
pub(crate) fn limits(context: &RequestContext) -> Limits {
    if !context.client.is_free() && context.client.needs_login() {
        // Room for a user and a password, but not for strangers to fill the memory.
        return Limits { max_item: 16 << 10, max_line: 2048 };
    }
    configured_limits(context.state)
}

/// An item as read by a client.
pub(super) struct Found<'v> {
    pub(crate) client_flags: u32,
    /// The CAS version; 0 if it was not requested.
    pub(crate) cas: u64,
    pub(crate) value: Value<'v>,
}

/// A value to be sent to a client.
pub(super) enum Value<'v> {
    Bytes(&'v [u8]),
    Shared(&'v Arc<Long>),
}

/// Passes the item at `key` to `send`; returns whether it exists. `touches`: whether to count the read as a
/// touch.
#[inline]
pub(super) fn read(
    keys: &mut Keys,
    key: &[u8],
    with_cas: bool,
    touches: bool,
    send: impl FnOnce(Found),
) -> Result<bool, Fault> {
    let expired = keys.stats().expired.get();
    let cas = if with_cas { shown_version(keys, key) } else { 0 };
    note_prefix(keys, key, |counts| counts.get += 1);
    let (recorder, now_ms, counts) = (keys.recorder(), keys.now_ms, &keys.stats().memcache);
    counts.add(if touches { Count::CmdTouch } else { Count::CmdGet });
    keys.purpose = if touches { Purpose::Other } else { Purpose::Read };
    let Some(entry) = keys.read_untouched(key) else {
        counts.add(if touches { Count::TouchMisses } else { Count::GetMisses });
        note_miss(keys, key, expired);
        return Ok(false);
    };
    let client_flags = entry.client_flags();
    let found = |value| Found { client_flags, cas, value };
    match entry.value() {
        ValueRef::Inline(data) => send(found(Value::Bytes(data))),
        ValueRef::Shared(data) => send(found(Value::Shared(data))),
        ValueRef::Compressed(text) => send(Found { client_flags, cas, value: Value::Bytes(&text.plain()) }),
        ValueRef::Int(n) => send(found(Value::Bytes(itoa::Buffer::new().format(n).as_bytes()))),
        ValueRef::Object(_) => return Err(Fault::WrongType),
    }
    recorder.read(entry, now_ms);
    entry.mark(Mark::Fetched, true);
    counts.add(if touches { Count::TouchHits } else { Count::GetHits });
    note_prefix(keys, key, |counts| counts.hit += 1);
    Ok(true)
}

/// The CAS version of the item at `key` for a client that reads it; 0 if there is no item. A new version is
/// sent to the replicas, so that it stays valid if one of them takes over.
pub(super) fn shown_version(keys: &mut Keys, key: &[u8]) -> u64 {
    let is_news = keys.state().cluster.is_on() && keys.peek(key).is_some_and(|entry| entry.cas() == 0);
    if is_news { keys.shown_version(key) } else { keys.version(key) }.unwrap_or(0)
}

/// Counts the cause of a miss, if the item had expired or was flushed. The number of expired keys was
/// `expired_before` when the read began.
pub(super) fn note_miss(keys: &Keys, key: &[u8], expired_before: u64) {
    let stats = keys.stats();
    if stats.expired.get() != expired_before {
        stats.memcache.add(Count::GetExpired);
    } else if let Some(cause) = keys.state().memcache.tombstones.take(keys.db, key) {
        stats.memcache.add(cause);
    }
}

/// Stores an item, and writes the reply with `answer`. Does nothing if its partition is locked.
#[inline]
pub(super) fn store<'s>(
    context: &mut RequestContext<'s, '_>,
    lent: Lent<'_, 's>,
    key: &[u8],
    storing: &Storing,
    answer: impl FnOnce(&mut Output, Result<&Stored, Fault>),
) -> Flow {
    if lent.is_none() && (!make_room(context) || !has_room_for_item(context.state, storing.data.len())) {
        return store_nothing(context, key, storing, |out| answer(out, Err(Fault::OutOfMemory)));
    }
    let longs = match lent {
        Some(_) => Some(Longs::default()),
        None => Longs::copy(&context.state.keyspace, key, storing.data.len(), [storing.data]),
    };
    let Some(longs) = longs else { return Flow::Contended };
    let (mut status, mut len) = ("error", storing.data.len());
    let is_plain_set = storing.verb == Verb::Set && storing.compare.is_none();
    let access = if is_plain_set { Access::Replace } else { Access::Update };
    let flow = on_key(context, lent, key, access, |keys, out| {
        keys.bring(longs);
        keys.stats().memcache.add(Count::CmdSet);
        note_prefix(keys, key, |counts| counts.set += 1);
        let stored = store_here(keys, key, storing);
        if let Ok(stored) = &stored {
            (status, len) = (stored.outcome.name(), stored.len);
            if stored.outcome == Outcome::Stored {
                keys.stats().memcache.add(Count::TotalItems);
            }
        }
        answer(out, stored.as_ref().map_err(|fault| *fault));
    });
    if flow == Flow::Next && context.state.memcache.watchers.want(Topic::Mutations) {
        tell_stored(context, key, storing, status, len);
    }
    flow
}

/// Refuses to store an item, as memory is used up. Deletes the old item, so that the client does not mistake its value
/// for the new one.
#[cold]
fn store_nothing(
    context: &mut RequestContext,
    key: &[u8],
    storing: &Storing,
    answer: impl FnOnce(&mut Output),
) -> Flow {
    if storing.verb == Verb::Set && storing.compare.is_none() {
        let flow = on_key(context, None, key, Access::Replace, |keys, out| {
            super::warm::discard_refused(keys, key);
            answer(out);
        });
        if flow != Flow::Next {
            return flow;
        }
    } else {
        answer(context.out);
    }
    context.stats.memcache.add(Count::StoreNoMemory);
    tell_stored(context, key, storing, "no_memory", storing.data.len());
    Flow::Next
}

/// Reports the result of a storage request, after which the value has `len` bytes, to clients that use `watch`.
#[cold]
fn tell_stored(context: &RequestContext, key: &[u8], storing: &Storing, status: &str, len: usize) {
    let verb = match storing.verb {
        _ if storing.compare.is_some() => "cas",
        Verb::Set => "set",
        Verb::Add => "add",
        Verb::Replace => "replace",
        Verb::Append => "append",
        Verb::Prepend => "prepend",
    };
    let now_ms = context.clock.unix_ms;
    let ttl_s = expiry_ms(storing.exptime, now_ms).map_or(0, |at_ms| (at_ms - now_ms).max(0) / 1000);
    let (watchers, client) = (&context.state.memcache.watchers, &context.client.shared);
    watchers.stored(client, key, verb, status, ttl_s, len);
}

#[inline]
fn store_here(keys: &mut Keys, key: &[u8], storing: &Storing) -> Result<Stored, Fault> {
    let is_plain_set = storing.verb == Verb::Set && storing.compare.is_none();
    if is_plain_set {
        keys.purpose = Purpose::PlainWrite;
        return Ok(put(keys, key, storing, expiry_ms(storing.exptime, keys.now_ms)));
    }
    let not = |outcome| Ok(Stored { outcome, version: 0, len: storing.data.len() });
    let is_cas = storing.compare.is_some() && matches!(storing.verb, Verb::Set | Verb::Replace);
    let counts = &keys.stats().memcache;
    let expires_at = expiry_ms(storing.exptime, keys.now_ms);
    let (recorder, now_ms) = (keys.recorder(), keys.now_ms);
    let Some(old) = keys.entry_mut(key) else {
        return match storing.verb {
            _ if is_cas => {
                counts.add(Count::CasMisses);
                not(Outcome::NotFound)
            }
            Verb::Set | Verb::Add => Ok(put(keys, key, storing, expires_at)),
            Verb::Append | Verb::Prepend if storing.vivify => Ok(put(keys, key, storing, expires_at)),
            Verb::Replace | Verb::Append | Verb::Prepend => not(Outcome::NotStored),
        };
    };
    let same_version = storing.compare.is_some_and(|given| given != 0 && given == old.cas());
    match storing.verb {
        Verb::Add => {
            recorder.read(old, now_ms);
            not(Outcome::NotStored)
        }
        Verb::Set | Verb::Replace if !is_cas || same_version => {
            if is_cas {
                counts.add(Count::CasHits);
            }
            Ok(put(keys, key, storing, expires_at))
        }
        Verb::Set | Verb::Replace => {
            let (given, version) = (storing.compare.unwrap_or(0), old.cas());
            let (expires_at, won) = (old.expires_at(), old.is_marked(Mark::Won));
            // A value without a CAS version is newer than all existing versions.
            let is_older = given != 0 && given < if version == 0 { keys.next_version(key) } else { version };
            if !(storing.invalidate && is_older) {
                counts.add(Count::CasBadval);
                return not(Outcome::Exists);
            }
            keys.stats().memcache.add(Count::CasHits);
            let stored = put(keys, key, storing, expires_at);
            if let Some(entry) = keys.entry_mut(key) {
                entry.mark(Mark::Stale, true);
                entry.mark(Mark::Won, won);
            }
            Ok(stored)
        }
        Verb::Append | Verb::Prepend => {
            if storing.compare.is_some_and(|given| given != 0) && !same_version {
                return not(Outcome::Exists);
            }
            attach(keys, key, storing)
        }
    }
}

/// Stores the new value at `key`, replacing any old one.
#[inline]
fn put(keys: &mut Keys, key: &[u8], storing: &Storing, expires_at: Option<i64>) -> Stored {
    let version = match storing.version {
        Version::Later => 0,
        Version::Now => keys.next_version(key),
        Version::Is(version) => version,
    };
    let stored = Stored { outcome: Outcome::Stored, version, len: storing.data.len() };
    if expires_at.is_some_and(|at_ms| at_ms <= keys.now_ms) {
        discard_expired(keys, key);
        return stored;
    }
    let extras = Extras { expires_at, client_flags: storing.client_flags, cas: version };
    let payload = keys.string(storing.data);
    keys.put(key, payload, extras);
    keys.announce(notify::STRING, "set", key);
    if expires_at.is_some() {
        keys.event(notify::GENERIC, "expire", key);
    }
    stored
}

/// Appends or prepends to the existing value.
fn attach(keys: &mut Keys, key: &[u8], storing: &Storing) -> Result<Stored, Fault> {
    let (old, client_flags) = match keys.entry_mut(key) {
        Some(entry) => (text(entry).map_err(|_| Fault::WrongType)?.len(), entry.client_flags()),
        None => (0, 0),
    };
    let len = old + storing.data.len();
    if !configured_limits(keys.state()).item_fits(key.len(), client_flags, len) {
        return Ok(Stored { outcome: Outcome::NotStored, version: 0, len: storing.data.len() });
    }
    let _grant = keys.grant_for_editing(key, len).map_err(|_| Fault::OutOfMemory)?;
    if !keys.may_resend(key) {
        return Err(Fault::OutOfMemory);
    }
    keys.edit(key, storing.data.len(), |value| match storing.verb {
        Verb::Prepend => drop(value.splice(..0, storing.data.iter().copied())),
        _ => value.extend_from_slice(storing.data),
    });
    if let Some(entry) = keys.entry_mut(key) {
        entry.set_marks(entry.marks().of_new_value());
    }
    let event = if storing.verb == Verb::Prepend { "prepend" } else { "append" };
    keys.modified(notify::STRING, event, key);
    let version = give_version(keys, key, storing.version);
    keys.amend(key, storing.data, storing.verb == Verb::Prepend);
    Ok(Stored { outcome: Outcome::Stored, version, len })
}

/// Assigns a CAS version to a changed value and returns it; 0 if it does not get one yet.
pub(super) fn give_version(keys: &mut Keys, key: &[u8], version: Version) -> u64 {
    match version {
        Version::Later => 0,
        Version::Now => keys.version(key).unwrap_or(0),
        Version::Is(cas) => {
            if let Some(extras) = keys.entry_mut(key).map(|entry| entry.extras()) {
                keys.set_extras(key, Extras { cas, ..extras });
            }
            cas
        }
    }
}

/// Increments the value, wrapping around at 64 bits, or decrements it to at least 0. If `compare` is not 0,
/// the item must have this CAS version.
pub(super) fn count(
    keys: &mut Keys,
    key: &[u8],
    delta: u64,
    decr: bool,
    compare: u64,
) -> Result<Result<u64, Uncounted>, Fault> {
    let counts = &keys.stats().memcache;
    keys.purpose = Purpose::Count;
    let Some(entry) = keys.entry_mut(key) else { return Ok(Err(Uncounted::NotFound)) };
    if matches!(entry.value(), ValueRef::Object(_)) {
        return Err(Fault::WrongType);
    }
    let is_empty = matches!(entry.value(), ValueRef::Inline(b""));
    if compare != 0 && compare != entry.cas() && !is_empty {
        return Ok(Err(Uncounted::Exists));
    }
    let old = number(entry).ok_or(Fault::NonNumeric)?;
    let sum = if decr { old.saturating_sub(delta) } else { old.wrapping_add(delta) };
    let mut digits = itoa::Buffer::new();
    let digits = digits.format(sum).as_bytes();
    // In memcached, a number that needs more space becomes a new item.
    let grows = text(entry).map_or(0, |mut text| text.len()) < digits.len();
    if grows {
        counts.add(Count::TotalItems);
    }
    let marks = if grows { entry.marks().of_new_value() } else { entry.marks() };
    entry.set_marks(marks);
    if !i64::try_from(sum).is_ok_and(|n| entry.set_int(n)) {
        let extras = Extras { cas: 0, ..entry.extras() };
        keys.update(key, Payload::string(digits), extras);
        if let Some(entry) = keys.entry_mut(key) {
            entry.set_marks(marks);
        }
    }
    keys.modified(notify::STRING, "incrby", key);
    counts.add(if decr { Count::DecrHits } else { Count::IncrHits });
    Ok(Ok(sum))
}

/// Counts a failed increment or decrement.
pub(super) fn note_uncounted(stats: &WorkerStats, why: Uncounted, decr: bool) {
    if why == Uncounted::NotFound {
        stats.memcache.add(if decr { Count::DecrMisses } else { Count::IncrMisses });
    }
}

/// The number in an item, parsed as in memcached: leading blanks are allowed, as is anything after a blank
/// that follows the number.
fn number(entry: &Entry) -> Option<u64> {
    let is_blank = |byte: &u8| matches!(byte, b' ' | b'\t'..=b'\r');
    let ends = |byte: &u8| *byte == 0 || is_blank(byte);
    if let ValueRef::Int(n) = entry.value() {
        return u64::try_from(n).ok();
    }
    let mut text = text(entry).ok()?;
    let bytes = text.bytes();
    let start = bytes.iter().position(|byte| !is_blank(byte))?;
    let word = bytes[start..].split(ends).next()?;
    std::str::from_utf8(word).ok()?.parse().ok()
}

/// Sets the expiration time of an item; returns false if it does not exist.
pub(super) fn touch(keys: &mut Keys, key: &[u8], exptime: i64) -> bool {
    let (recorder, now_ms, counts) = (keys.recorder(), keys.now_ms, &keys.stats().memcache);
    counts.add(Count::CmdTouch);
    let Some(entry) = keys.entry_mut(key) else {
        counts.add(Count::TouchMisses);
        return false;
    };
    counts.add(Count::TouchHits);
    recorder.read(entry, now_ms);
    entry.mark(Mark::Fetched, true);
    expire(keys, key, expiry_ms(exptime, now_ms));
    true
}

/// Sets or removes the expiry of an existing item.
pub(super) fn expire(keys: &mut Keys, key: &[u8], expires_at: Option<i64>) {
    if expires_at.is_some_and(|at_ms| at_ms <= keys.now_ms) {
        discard_expired(keys, key);
    } else if keys.set_expiry(key, expires_at) {
        keys.announce_expiry(key, expires_at);
    }
}

/// Creates an item after a miss.
pub(super) fn create(keys: &mut Keys, key: &[u8], payload: Payload, version: Version) {
    let cas = match version {
        Version::Later => 0,
        Version::Now => keys.next_version(key),
        Version::Is(cas) => cas,
    };
    keys.put(key, payload, Extras { cas, ..Extras::default() });
    keys.announce(notify::STRING, "set", key);
    keys.stats().memcache.add(Count::TotalItems);
}

/// Deletes an item on behalf of a client that sent `verb`; returns false if it does not exist.
pub(super) fn delete(keys: &mut Keys, key: &[u8], verb: &str) -> bool {
    note_prefix(keys, key, |counts| counts.del += 1);
    let watchers = &keys.state().memcache.watchers;
    if watchers.want(Topic::Deletions)
        && let Some(entry) = keys.peek(key)
    {
        watchers.deleted(entry, verb);
    }
    let deleted = discard(keys, key);
    keys.note_delete(key, deleted);
    keys.stats().memcache.add(if deleted { Count::DeleteHits } else { Count::DeleteMisses });
    deleted
}

/// Deletes an item like [`delete`]; if `compare` is given, the item must have this CAS version.
pub(super) fn delete_version(keys: &mut Keys, key: &[u8], compare: Option<u64>) -> Result<(), Uncounted> {
    let version = keys.entry_mut(key).map(|entry| entry.cas());
    if let (Some(given), Some(version)) = (compare, version)
        && given != version
    {
        return Err(Uncounted::Exists);
    }
    if delete(keys, key, "delete") { Ok(()) } else { Err(Uncounted::NotFound) }
}

/// Removes an item; returns false if it does not exist.
pub(super) fn discard(keys: &mut Keys, key: &[u8]) -> bool {
    let removed = keys.remove(key);
    if removed {
        keys.modified(notify::GENERIC, "del", key);
    }
    // A stale value goes, too. Only a request to delete the item leaves a tombstone.
    keys.note_delete(key, false);
    removed
}

/// Removes an item whose expiration time a client has set to the past.
fn discard_expired(keys: &mut Keys, key: &[u8]) {
    discard(keys, key);
    keys.state().memcache.tombstones.add(keys.db, key, Count::GetExpired, keys.now_ms);
}

/// Updates the statistics of the key's prefix, if they are enabled.
#[inline]
fn note_prefix(keys: &Keys, key: &[u8], count: impl FnOnce(&mut PrefixCounts)) {
    let prefixes = &keys.state().memcache.prefixes;
    if prefixes.are_counted() {
        prefixes.count(key, count);
    }
}
