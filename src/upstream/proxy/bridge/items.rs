//! Reads and changes strings with their flags and lifetimes, at a memcached or a Redis.
//!
//! A Redis has no place for flags and versions. So flags are stored in the value (`upstream/flags.rs`),
//! and the version of a value is its hash.

use super::super::memcached::{OTHER_KEY, write_line, write_store};
use super::super::redis::{elements, int, outcome, string};
use super::super::{Fault, parts};
use crate::client::memcached::{is_error, meta, values};
use crate::state::unix_ms;
use crate::upstream::flags::{flagged, with_flags};
use crate::upstream::{Dialect, Effect, Exchange, Expect, write_request};
use shoal_protocol::memcache::{Store, Verb};
use shoal_protocol::resp::{parse_i64, parse_u64};
use std::borrow::Cow;
use std::ops::Range;

/// memcached takes longer lifetimes for Unix time.
const MAX_RELATIVE_S: i64 = 30 * 86_400;
/// Runs the command in `ARGV[2..]` on a key if that has the value `ARGV[1]`.
const IF_UNCHANGED: &[u8] =
    b"if redis.call('GET',KEYS[1])~=ARGV[1] then return 0 end redis.call(ARGV[2],KEYS[1],unpack(ARGV,3)) return 1";

/// A string.
#[derive(Clone, Default)]
pub(super) struct Item {
    pub data: Vec<u8>,
    pub flags: u32,
    /// Unix time in ms.
    pub expires_at: Option<i64>,
    pub version: u64,
}

impl Item {
    fn from_redis(stored: &[u8], expires_at: Option<i64>) -> Item {
        let (flags, data) = flagged(stored).unwrap_or((0, stored));
        let item = Item { data: data.into(), flags, expires_at, version: 0 };
        Item { version: item.hash(), ..item }
    }

    fn for_redis(&self) -> Cow<'_, [u8]> {
        with_flags(&self.data, self.flags)
    }

    /// The item without the blanks that memcached leaves after a number that has become shorter.
    pub(super) fn unpadded(mut self) -> Item {
        let digits = self.data.iter().take_while(|byte| byte.is_ascii_digit()).count();
        if digits > 0 && self.data[digits..].iter().all(|byte| *byte == b' ') {
            self.data.truncate(digits);
        }
        self
    }

    /// Its version at a Redis: odd, and within the range of signed numbers.
    pub(super) fn hash(&self) -> u64 {
        xxhash_rust::xxh3::xxh3_64_with_seed(&self.data, self.flags.into()) >> 1 | 1
    }
}

/// How much of an item is read.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Depth {
    /// Not its lifetime, nor its version at a memcached. A key of another type is missing.
    Value,
    Whole,
}

/// Asks for the item at `key`.
pub(super) fn ask(exchange: &mut Exchange, key: &[u8], depth: Depth) {
    let (to, reads) = (&exchange.pool().place(key), Effect::Reads);
    match (exchange.dialect(), depth) {
        (Dialect::Text, Depth::Value) => {
            exchange.send(to, Expect::Values, reads, |out| write_line(out, "get", key, []))
        }
        (Dialect::Text, Depth::Whole) => {
            exchange.send(to, Expect::Meta, reads, |out| out.extend([b"mg ", key, b" v f t c\r\n"].concat()))
        }
        (_, Depth::Value) => exchange.command(to, reads, &[b"MGET", key]),
        (_, Depth::Whole) => exchange.send(to, Expect::Resp(4), reads, |out| {
            let commands: [&[&[u8]]; 4] = [&[b"MULTI"], &[b"GET", key], &[b"PTTL", key], &[b"EXEC"]];
            commands.iter().for_each(|words| write_request(out, words));
        }),
    };
}

/// The items at `keys`, which were asked for with the numbers from `first` on.
pub(super) fn fetched(
    exchange: &Exchange,
    first: usize,
    keys: &[Vec<u8>],
    depth: Depth,
) -> Result<Vec<Option<Item>>, Fault> {
    let replies = parts(exchange, first..first + keys.len(), Effect::Reads)?.into_iter().zip(keys);
    let is_memcached = exchange.dialect() == Dialect::Text;
    replies
        .map(|(reply, key)| if is_memcached { of_memcached(reply, key, depth) } else { of_redis(reply) })
        .collect()
}

fn of_memcached(reply: &[u8], key: &[u8], depth: Depth) -> Result<Option<Item>, Fault> {
    if depth == Depth::Value && !is_error(reply) {
        if values(reply).any(|value| value.key != key) {
            return Err(Fault::new(OTHER_KEY));
        }
        let value = values(reply).next();
        return Ok(value.map(|value| Item {
            data: value.data.into(),
            flags: value.flags,
            ..Item::default()
        }));
    }
    if reply.starts_with(b"ERROR") {
        return Err(Fault::new("in proxy mode, this command needs memcached 1.6 or later"));
    }
    let item = meta(reply).and_then(|meta| {
        if meta.code == b"EN" {
            return Some(None);
        }
        let left_s = parse_i64(meta.flag(b't')?).filter(|left_s| *left_s <= u32::MAX.into())?;
        Some(Some(Item {
            data: meta.data.into(),
            flags: parse_u64(meta.flag(b'f')?)?.try_into().ok()?,
            expires_at: (left_s >= 0).then(|| unix_ms() + left_s.max(1) * 1000),
            version: parse_u64(meta.flag(b'c')?)?,
        }))
    });
    item.ok_or_else(|| Fault::unexpected(reply))
}

fn of_redis(replies: &[u8]) -> Result<Option<Item>, Fault> {
    let mut elements = elements(outcome(replies))?;
    let stored = string(elements.next().unwrap_or_default())?;
    let left_ms = elements.next().map(int).transpose()?.filter(|left_ms| *left_ms >= 0);
    Ok(stored.map(|stored| {
        Item::from_redis(stored, left_ms.map(|left_ms| unix_ms().saturating_add(left_ms.max(1))))
    }))
}

/// What becomes of a key.
pub(super) enum Change {
    /// It gets this item, whatever it has.
    Replace(Item),
    /// It gets this item if it has none.
    Add(Item),
    /// It gets the second item if it still has the first.
    Swap(Item, Item),
    /// It is removed; if this has an item, only if the key still has that.
    Remove(Option<Item>),
    /// It gets another lifetime.
    Expire(Option<i64>),
}

impl Change {
    /// What makes the item `after` of the one `before`; `None` if they are the same.
    pub(super) fn between(before: Option<Item>, after: Option<Item>) -> Option<Change> {
        match (before, after) {
            (None, after) => after.map(Change::Add),
            (before, None) => Some(Change::Remove(before)),
            (Some(old), Some(new)) if old.data != new.data || old.flags != new.flags => {
                Some(Change::Swap(old, new))
            }
            (Some(old), Some(new)) => {
                (old.expires_at != new.expires_at).then_some(Change::Expire(new.expires_at))
            }
        }
    }
}

/// Refuses an item that would be read back as another.
pub(super) fn check(exchange: &Exchange, change: &Change) -> Result<(), Fault> {
    match change {
        Change::Replace(item) | Change::Add(item) | Change::Swap(_, item)
            if exchange.dialect() != Dialect::Text && item.flags == 0 && flagged(&item.data).is_some() =>
        {
            Err(Fault::new("the value begins with the mark by which flags are stored in a Redis"))
        }
        _ => Ok(()),
    }
}

/// Sends one request that makes a `change`.
pub(super) fn change(exchange: &mut Exchange, key: &[u8], change: &Change) {
    let (to, mut request) = (&exchange.place(key, Effect::Writes), Vec::new());
    let expect = if exchange.dialect() == Dialect::Text {
        for_memcached(&mut request, key, change)
    } else {
        for_redis(&mut request, key, change);
        Expect::Resp(1)
    };
    exchange.send(to, expect, Effect::Writes, |out| out.extend_from_slice(&request));
}

fn for_memcached(out: &mut Vec<u8>, key: &[u8], change: &Change) -> Expect {
    let exptime = |expires_at: Option<i64>| {
        let Some(at_ms) = expires_at else { return 0 };
        let left_s = (at_ms.saturating_sub(unix_ms()).saturating_add(999) / 1000).max(1);
        if left_s <= MAX_RELATIVE_S { left_s } else { (at_ms / 1000).min(i32::MAX.into()) }
    };
    let (verb, cas, item) = match change {
        Change::Replace(item) => (Verb::Set, None, item),
        Change::Add(item) => (Verb::Add, None, item),
        // Storing a counter anew could add a second to its lifetime each time.
        Change::Swap(old, new) if let Some(increase) = increase(old, new) => {
            out.extend([b"ma ", key, format!(" C{} D{increase}\r\n", old.version).as_bytes()].concat());
            return Expect::Meta;
        }
        Change::Swap(old, new) => (Verb::Set, Some(old.version), new),
        // An item that has expired takes its place. The `md` of early versions cannot compare.
        Change::Remove(Some(old)) => {
            write_store(
                out,
                &Store {
                    verb: Verb::Set,
                    key,
                    flags: 0,
                    exptime: -1,
                    cas: Some(old.version),
                    noreply: false,
                },
                b"",
            );
            return Expect::Stored;
        }
        Change::Remove(None) => {
            write_line(out, "delete", key, []);
            return Expect::Line;
        }
        Change::Expire(at) => {
            write_line(out, "touch", key, [exptime(*at).into()]);
            return Expect::Line;
        }
    };
    let store =
        Store { verb, key, flags: item.flags, exptime: exptime(item.expires_at), cas, noreply: false };
    write_store(out, &store, &item.data);
    Expect::Stored
}

/// By how much a counter has grown, if nothing else about it has changed.
fn increase(old: &Item, new: &Item) -> Option<u64> {
    let number =
        |item: &Item| parse_u64(&item.data).filter(|number| number.to_string().as_bytes() == item.data);
    number(new)?
        .checked_sub(number(old)?)
        .filter(|_| old.expires_at == new.expires_at && old.flags == new.flags)
}

fn for_redis(out: &mut Vec<u8>, key: &[u8], change: &Change) {
    let left_ms = |at_ms: i64| at_ms.saturating_sub(unix_ms()).max(1).to_string();
    let mut set = |head: &[&[u8]], item: &Item, tail: &[&[u8]]| {
        let left_ms = item.expires_at.filter(|_| tail != [b"KEEPTTL"]).map(left_ms);
        let lifetime = left_ms.as_ref().map(|left_ms| [&b"PX"[..], left_ms.as_bytes()]);
        write_request(
            out,
            &[head, &[&*item.for_redis()], lifetime.as_ref().map_or(&[], |words| words), tail].concat(),
        );
    };
    match change {
        Change::Replace(item) => set(&[b"SET", key], item, &[]),
        Change::Add(item) => set(&[b"SET", key], item, &[b"NX"]),
        Change::Swap(old, new) => {
            let tail: &[&[u8]] = if old.expires_at == new.expires_at { &[b"KEEPTTL"] } else { &[] };
            set(&[b"EVAL", IF_UNCHANGED, b"1", key, &old.for_redis(), b"SET"], new, tail);
        }
        Change::Remove(Some(old)) => {
            write_request(out, &[b"EVAL", IF_UNCHANGED, b"1", key, &old.for_redis(), b"DEL"])
        }
        Change::Remove(None) => write_request(out, &[b"DEL", key]),
        Change::Expire(Some(at_ms)) => write_request(out, &[b"PEXPIRE", key, left_ms(*at_ms).as_bytes()]),
        Change::Expire(None) => write_request(out, &[b"PERSIST", key]),
    }
}

/// For each of the changes with these `numbers`, whether it was made: false if its key was not as it had to be.
pub(super) fn outcomes(exchange: &Exchange, numbers: Range<usize>) -> Result<Vec<bool>, Fault> {
    let is_made = |reply: &[u8]| match reply.trim_ascii_end() {
        b"STORED" | b"DELETED" | b"TOUCHED" | b"HD" | b"OK" | b"+OK" | b":1" => Ok(true),
        b"NOT_STORED" | b"EXISTS" | b"NOT_FOUND" | b"EX" | b"NF" | b"$-1" | b":0" => Ok(false),
        _ => Err(Fault::unexpected(reply)),
    };
    parts(exchange, numbers, Effect::Writes)?.into_iter().map(is_made).collect()
}
