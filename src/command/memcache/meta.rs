//! The meta commands: `mg`, `ms`, `md`, `ma`, `me`.
//!
//! If several clients find an item missing, about to expire or stale, only one is asked to refresh it. The
//! marks of the item record this: the first client receives `W` (won), the others receive `Z`. An invalidated
//! value is returned with `X` until it is replaced.
//!
//! Replies contain the flags in the order of the request, and a flag that changes the item affects the flags
//! after it.

use super::item::{self, Outcome, Storing, Uncounted, Version};
use super::{Lent, has_room, on_key};
use crate::config::notify;
use crate::engine::context::{Flow, RequestContext};
use crate::engine::keys::{Keys, Purpose, text};
use crate::state::keyspace::access::Recorder;
use crate::state::memcache::Count;
use crate::state::warm::Access;
use crate::store::entry::{Entry, Extras, Mark, Payload, ValueRef};
use shoal_protocol::memcache::write::{self, Code, ItemInfo, MetaLine};
use shoal_protocol::memcache::{Fault, KeyScratch, Meta, Verb, WireKey};
use shoal_protocol::resp::Output;

/// When the item gets a new CAS version if it is changed.
fn version_wanted(meta: &Meta) -> Version {
    match meta.new_cas() {
        Some(cas) => Version::Is(cas),
        None if meta.has(b'c') => Version::Now,
        None => Version::Later,
    }
}

/// Replies with the fault, if any.
#[inline]
fn end(out: &mut Output, result: Result<(), Fault>) {
    if let Err(fault) = result {
        out.raw(fault.line());
    }
}

/// The remaining TTL in seconds, rounded up; `None` if the item never expires.
fn ttl_s(expires_at: Option<i64>, now_ms: i64) -> Option<u64> {
    // One millisecond less, because the clock of the worker that set the expiry may be ahead of this one's.
    let left_s = |at_ms: i64| u64::try_from(at_ms.saturating_sub(now_ms + 1)).unwrap_or(0).div_ceil(1000);
    expires_at.map(|at_ms| left_s(at_ms).max(u64::from(at_ms > now_ms)))
}

/// `mg <key> <flags>*`
#[inline]
pub(super) fn get<'s>(context: &mut RequestContext<'s, '_>, lent: Lent<'_, 's>, meta: &Meta) -> Flow {
    let mut scratch = KeyScratch::default();
    let wire = meta.key();
    let key = wire.decode(&mut scratch);
    let has_room = !meta.has(b'N') || has_room(context, &lent);
    let access = if meta.has(b'N') || meta.has(b'T') { Access::Update } else { Access::Read };
    on_key(context, lent, key, access, |keys, out| match get_here(keys, out, key, meta, has_room) {
        // As in a `get` of several keys, a value of the wrong type is reported as a miss.
        Err(Fault::WrongType) if meta.quiet() => {}
        result => end(out, result),
    })
}

fn get_here(keys: &mut Keys, out: &mut Output, key: &[u8], meta: &Meta, has_room: bool) -> Result<(), Fault> {
    let (now_ms, recorder, counts) = (keys.now_ms, keys.recorder(), &keys.stats().memcache);
    let expired = keys.stats().expired.get();
    let touches = meta.has(b'T');
    if meta.has(b'c') {
        item::shown_version(keys, key);
    }
    if !touches && !meta.has(b'N') && !meta.has(b'u') {
        keys.purpose = Purpose::Read;
    }
    let is_won = |keys: &Keys| keys.peek(key).is_some_and(|entry| entry.is_marked(Mark::Won));
    let may_win = meta.has(b'R') && !is_won(keys);
    let (fetched, created) = match keys.read_untouched(key) {
        Some(entry) => (answer_hit(out, meta, entry, false, now_ms, recorder)?, false),
        None if meta.has(b'N') && has_room => {
            item::create(keys, key, Payload::text(b""), version_wanted(meta));
            let Some(entry) = keys.entry_mut(key) else { return Err(Fault::OutOfMemory) };
            (answer_hit(out, meta, entry, true, now_ms, recorder)?, true)
        }
        None => {
            [Count::CmdGet, Count::GetMisses].into_iter().for_each(|count| counts.add(count));
            item::note_miss(keys, key, expired);
            if !meta.quiet() {
                let mut line = MetaLine::new(out, Code::En);
                line.echo_all(meta);
                line.end();
            }
            return Ok(());
        }
    };
    let hit = if touches { [Count::CmdTouch, Count::TouchHits] } else { [Count::CmdGet, Count::GetHits] };
    hit.into_iter().for_each(|count| counts.add(count));
    if touches || created {
        item::expire(keys, key, fetched);
    } else if may_win && is_won(keys) {
        keys.replicate_marks(key);
    }
    Ok(())
}

/// Replies to `mg` for an existing or newly `created` item and updates its marks. Returns the new expiry.
fn answer_hit(
    out: &mut Output,
    meta: &Meta,
    entry: &mut Entry,
    created: bool,
    now_ms: i64,
    recorder: Recorder,
) -> Result<Option<i64>, Fault> {
    let mut value = text(entry).map_err(|_| Fault::WrongType)?;
    let len = value.len();
    // A client that sends the current CAS version already has the value.
    let with_value = meta.has(b'v') && !meta.cas().is_some_and(|known| known != 0 && known == entry.cas());
    let (has_won, is_stale) = (entry.is_marked(Mark::Won), entry.is_marked(Mark::Stale));
    let mut expires_at = entry.expires_at();
    let mut wins = created || is_stale && !has_won;
    let mut line = if with_value { MetaLine::with_value(out, len) } else { MetaLine::new(out, Code::Hd) };
    for letter in meta.letters() {
        match letter {
            b'T' => expires_at = meta.exptime().and_then(|at| item::expiry_ms(at, now_ms)),
            b'N' if created => expires_at = meta.vivify().and_then(|at| item::expiry_ms(at, now_ms)),
            b'R' if !has_won && !created => {
                // In whole seconds, like `t`: an item that has just been stored with this TTL has not less.
                let least_s = ttl_s(meta.recache().and_then(|at| item::expiry_ms(at, now_ms)), now_ms);
                wins |= ttl_s(expires_at, now_ms).is_some_and(|left_s| left_s < least_s.unwrap_or(0));
            }
            b's' => line.number(b's', len as u64),
            b't' => line.ttl(ttl_s(expires_at, now_ms)),
            b'c' => line.number(b'c', entry.cas()),
            b'f' => line.number(b'f', u64::from(entry.client_flags())),
            b'l' => line.number(b'l', recorder.idle_s(entry.clock(), now_ms)),
            b'h' => line.number(b'h', u64::from(entry.is_marked(Mark::Fetched))),
            _ => line.echo(meta, letter),
        }
    }
    if has_won {
        line.mark(b'Z');
    }
    if is_stale {
        line.mark(b'X');
    }
    if wins {
        line.mark(b'W');
    }
    match entry.value() {
        _ if !with_value => line.end(),
        ValueRef::Shared(data) => line.end_with_shared(data),
        _ => line.end_with(value.bytes()),
    }
    if wins {
        entry.mark(Mark::Won, true);
    }
    if !meta.has(b'u') {
        recorder.read(entry, now_ms);
        entry.mark(Mark::Fetched, true);
    }
    Ok(expires_at)
}

/// `ms <key> <datalen> <flags>*`
#[inline]
pub(super) fn set<'s>(
    context: &mut RequestContext<'s, '_>,
    lent: Lent<'_, 's>,
    meta: &Meta,
    verb: Verb,
    data: &[u8],
) -> Flow {
    let mut scratch = KeyScratch::default();
    let wire = meta.key();
    let key = wire.decode(&mut scratch);
    let vivify = meta.vivify().filter(|_| matches!(verb, Verb::Append | Verb::Prepend));
    let version = match version_wanted(meta) {
        // Unlike in the other commands, version 0 stands for a new one.
        Version::Is(0) => Version::Now,
        version => version,
    };
    let storing = Storing {
        verb,
        data,
        client_flags: meta.client_flags(),
        exptime: vivify.or(meta.exptime()).unwrap_or(0),
        compare: meta.cas(),
        version,
        invalidate: meta.has(b'I'),
        vivify: vivify.is_some(),
    };
    item::store(context, lent, key, &storing, |out, stored| {
        let stored = match stored {
            Ok(stored) => stored,
            Err(fault) => return out.raw(fault.line()),
        };
        let code = match stored.outcome {
            Outcome::Stored if meta.quiet() => return,
            Outcome::Stored => Code::Hd,
            Outcome::NotStored => Code::Ns,
            Outcome::Exists => Code::Ex,
            Outcome::NotFound => Code::Nf,
        };
        let mut line = MetaLine::new(out, code);
        for letter in meta.letters() {
            match letter {
                b'c' => line.number(b'c', stored.version),
                b's' => line.number(b's', stored.len as u64),
                _ => line.echo(meta, letter),
            }
        }
        line.end();
    })
}

/// `md <key> <flags>*`
pub(super) fn delete<'s>(context: &mut RequestContext<'s, '_>, lent: Lent<'_, 's>, meta: &Meta) -> Flow {
    let mut scratch = KeyScratch::default();
    let wire = meta.key();
    let key = wire.decode(&mut scratch);
    let access = if meta.cas().is_some() { Access::Update } else { Access::Delete };
    on_key(context, lent, key, access, |keys, out| {
        let code = delete_here(keys, key, meta);
        if !(code == Code::Hd && meta.quiet()) {
            let mut line = MetaLine::new(out, code);
            line.echo_all(meta);
            line.end();
        }
    })
}

fn delete_here(keys: &mut Keys, key: &[u8], meta: &Meta) -> Code {
    let exptime = meta.exptime().map(|at| item::expiry_ms(at, keys.now_ms));
    let Some(entry) = keys.entry_mut(key) else {
        item::delete(keys, key, "md");
        return Code::Nf;
    };
    if meta.cas().is_some_and(|given| given == 0 || given != entry.cas()) {
        keys.stats().memcache.add(Count::DeleteMisses);
        return Code::Ex;
    }
    let (invalidates, empties) = (meta.has(b'I'), meta.has(b'x'));
    let version = entry.cas();
    // An invalidation must not fail, so a value is deleted if there is no memory to replicate it as stale.
    let stays_stale = invalidates && keys.may_resend(key);
    if !stays_stale && !empties {
        item::delete(keys, key, "md");
        return Code::Hd;
    }
    if empties {
        // An invalidated item gets a new version below.
        let cas = if invalidates { 0 } else { version };
        let extras = Extras { expires_at: exptime.flatten(), client_flags: meta.client_flags(), cas };
        keys.put(key, Payload::text(b""), extras);
        keys.announce(notify::STRING, "set", key);
        keys.stats().memcache.add(Count::TotalItems);
    } else {
        // The value is the same, but clients with its CAS version must not take it for the previous one.
        keys.modified(notify::STRING, "set", key);
        keys.note_kept_value(key);
    }
    if !invalidates {
        keys.stats().memcache.add(Count::DeleteHits);
    } else if let Some(entry) = keys.entry_mut(key) {
        entry.mark(Mark::Stale, true);
        entry.mark(Mark::Won, false);
    }
    match meta.new_cas() {
        Some(cas) => drop(item::give_version(keys, key, Version::Is(cas))),
        None if invalidates => drop(item::give_version(keys, key, Version::Now)),
        None => {}
    }
    if let Some(expires_at) = exptime {
        item::expire(keys, key, expires_at);
    }
    keys.amend(key, &[], false);
    Code::Hd
}

/// `ma <key> <flags>*`
pub(super) fn arith<'s>(
    context: &mut RequestContext<'s, '_>,
    lent: Lent<'_, 's>,
    meta: &Meta,
    decr: bool,
) -> Flow {
    let mut scratch = KeyScratch::default();
    let wire = meta.key();
    let key = wire.decode(&mut scratch);
    let has_room = !meta.has(b'N') || has_room(context, &lent);
    on_key(context, lent, key, Access::Update, |keys, out| {
        let result = arith_here(keys, out, key, meta, decr, has_room);
        end(out, result);
    })
}

fn arith_here(
    keys: &mut Keys,
    out: &mut Output,
    key: &[u8],
    meta: &Meta,
    decr: bool,
    has_room: bool,
) -> Result<(), Fault> {
    let mut created = false;
    let number = match item::count(keys, key, meta.delta(), decr, meta.cas().unwrap_or(0))? {
        Ok(number) => {
            item::give_version(keys, key, version_wanted(meta));
            number
        }
        Err(Uncounted::NotFound) if meta.has(b'N') => {
            if !has_room {
                return Err(Fault::OutOfMemoryForNumber);
            }
            created = true;
            let mut digits = itoa::Buffer::new();
            let digits = digits.format(meta.initial()).as_bytes();
            item::create(keys, key, Payload::string(digits), version_wanted(meta));
            meta.initial()
        }
        Err(why) => {
            item::note_uncounted(keys.stats(), why, decr);
            let code = if why == Uncounted::Exists { Code::Ex } else { Code::Nf };
            let mut line = MetaLine::new(out, code);
            line.echo_all(meta);
            line.end();
            return Ok(());
        }
    };
    let now_ms = keys.now_ms;
    let Some(entry) = keys.entry_mut(key) else { return Err(Fault::OutOfMemory) };
    let (mut expires_at, cas) = (entry.expires_at(), entry.cas());
    let mut digits = itoa::Buffer::new();
    let digits = digits.format(number).as_bytes();
    let (before, with_value) = (out.mark(), meta.has(b'v'));
    let mut line =
        if with_value { MetaLine::with_value(out, digits.len()) } else { MetaLine::new(out, Code::Hd) };
    for letter in meta.letters() {
        match letter {
            b'T' => expires_at = meta.exptime().and_then(|at| item::expiry_ms(at, now_ms)),
            b'N' if created => expires_at = meta.vivify().and_then(|at| item::expiry_ms(at, now_ms)),
            b'c' => line.number(b'c', cas),
            b't' => line.ttl(ttl_s(expires_at, now_ms)),
            _ => line.echo(meta, letter),
        }
    }
    if with_value {
        line.end_with(digits)
    } else {
        line.end()
    }
    if meta.quiet() {
        out.truncate(before);
    }
    if created || meta.has(b'T') {
        item::expire(keys, key, expires_at);
    }
    Ok(())
}

/// `me <key> [b]`
pub(super) fn debug<'s>(context: &mut RequestContext<'s, '_>, lent: Lent<'_, 's>, wire: &WireKey) -> Flow {
    let mut scratch = KeyScratch::default();
    let key = wire.decode(&mut scratch);
    on_key(context, lent, key, Access::Read, |keys, out| {
        item::shown_version(keys, key);
        // memcached counts only this one of the meta commands.
        keys.stats().memcache.add(Count::CmdMeta);
        let (recorder, now_ms) = (keys.recorder(), keys.now_ms);
        match keys.entry_mut(key) {
            Some(entry) => write::debug(out, wire, &info(entry, recorder, now_ms), now_ms.div_euclid(1000)),
            None => out.raw(write::EN),
        }
    })
}

/// The metadata of an entry for `me` and `metadump`.
pub(super) fn info(entry: &Entry, recorder: Recorder, now_ms: i64) -> ItemInfo {
    ItemInfo {
        expires_at: entry.expires_at().map(|at_ms| at_ms.div_euclid(1000)),
        last_access: now_ms.div_euclid(1000) - recorder.idle_s(entry.clock(), now_ms) as i64,
        cas: entry.cas(),
        fetched: entry.is_marked(Mark::Fetched),
        size: entry.memory_bytes() as u64,
        flags: entry.client_flags(),
    }
}
