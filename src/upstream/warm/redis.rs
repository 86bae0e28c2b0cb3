//! Fetches the keys of Redis servers.
//!
//! A value comes as a DUMP. If the server refuses that command, or Shoal the payload, the value is read with the commands of
//! its type, and built by the corresponding writes on a scratch partition.

use super::{Failed, Found, Lifetime};
use crate::engine::encoding;
use crate::engine::replay::Replayer;
use crate::memory;
use crate::state::State;
use crate::state::keyspace::ScratchPartitions;
use crate::state::replication::effect;
use crate::state::stats::WorkerStats;
use crate::state::warm::Refusal;
use crate::store::entry::{Entry, Extras, Payload};
use crate::store::hasher::hash;
use crate::store::rdb::{self, Leniency, Value};
use crate::upstream::flags::flagged;
use crate::upstream::{Dialect, Effect, Exchange, Pool, Target};
use shoal_protocol::resp::Reply;
use std::rc::Rc;

/// The memory overhead of each line of a reply while it is turned into a collection.
const LINE_BYTES: usize = 64;

/// Fetches a value of any type.
pub(super) async fn fetch(state: &State, pool: Rc<Pool>, target: &Target, key: &[u8]) -> Found {
    let mut exchange = Exchange::new(pool, Dialect::Resp2);
    let [dump, left] = ask(&mut exchange, target, [&[b"DUMP", key], &[b"PTTL", key]]).await?;
    let (left, unit_ms) = match left {
        Reply::Error(_) => ask(&mut exchange, target, [&[b"TTL", key]]).await.map(|[left]| (left, 1000))?,
        left => (left, 1),
    };
    let lifetime = match left {
        Reply::Int(-1) => Lifetime::Unlimited,
        Reply::Int(..0) => return Ok(None),
        Reply::Int(left) => Lifetime::Ms(left.saturating_mul(unit_ms)),
        _ if matches!(dump, Reply::Null) => return Ok(None),
        // Guessing a TTL could make a key expire that should stay.
        _ => return Err(Refusal::Denied),
    };
    let value = match dump {
        Reply::Null => return Ok(None),
        Reply::Bulk(payload) => {
            let room = state.room_for_payload();
            let leniency = Leniency { any_version: true, ..Leniency::default() };
            let value = rdb::restore_within(&payload, &encoding::limits(state), leniency, &room);
            if room.is_exceeded() {
                return Err(Refusal::NoRoom);
            }
            value.ok()
        }
        Reply::Error(_) => None,
        _ => return Err(Refusal::Silent),
    };
    let entry = match value {
        Some(Value::String(text)) => Some(string(key, &text)),
        Some(Value::Object(object)) => Some(Entry::new(key, Payload::Object(object), Extras::default())),
        None => by_type(state, &mut exchange, target, key).await?,
    };
    Ok(entry.map(|entry| (entry, lifetime)))
}

/// The entry for a string that a Redis has `stored`.
fn string(key: &[u8], stored: &[u8]) -> Entry {
    let (client_flags, data) = flagged(stored).unwrap_or((0, stored));
    Entry::new(key, Payload::string(data), Extras { client_flags, ..Extras::default() })
}

/// Sends `requests` together, and decodes their replies.
async fn ask<const N: usize>(
    exchange: &mut Exchange,
    target: &Target,
    requests: [&[&[u8]]; N],
) -> Result<[Reply; N], Refusal> {
    exchange.clear();
    let asked = requests.map(|request| exchange.command(target, Effect::Reads, request));
    exchange.finish().await;
    // The text is decoded, and may be turned into commands and then into a value.
    let cost = |reply: &[u8]| match reply {
        [b'*', ..] => 4 * reply.len() + LINE_BYTES * memchr::memchr_iter(b'\n', reply).count(),
        _ => 2 * reply.len(),
    };
    if !memory::has_room(asked.iter().filter_map(|asked| exchange.reply(*asked).ok()).map(cost).sum()) {
        return Err(Refusal::NoRoom);
    }
    let decode = |asked| Some(Reply::decode(exchange.reply(asked).ok()?).ok()??.0);
    asked.into_iter().filter_map(decode).collect::<Vec<_>>().try_into().map_err(|_| Refusal::Silent)
}

/// Reads a value without DUMP.
async fn by_type(
    state: &State,
    exchange: &mut Exchange,
    target: &Target,
    key: &[u8],
) -> Result<Option<Entry>, Refusal> {
    let [Reply::Simple(kind)] = ask(exchange, target, [&[b"TYPE", key]]).await? else {
        return Err(Refusal::Denied);
    };
    let (read, write): (&[&[u8]], &[u8]) = match &*kind {
        b"none" => return Ok(None),
        b"string" => (&[b"GET", key], b"SET"),
        b"list" => (&[b"LRANGE", key, b"0", b"-1"], b"RPUSH"),
        b"set" => (&[b"SMEMBERS", key], b"SADD"),
        b"hash" => (&[b"HGETALL", key], b"HSET"),
        b"zset" => (&[b"ZRANGE", key, b"0", b"-1", b"WITHSCORES"], b"ZADD"),
        b"stream" => (&[b"XINFO", b"STREAM", key, b"FULL", b"COUNT", b"0"], b"XADD"),
        b"ReJSON-RL" => (&[b"JSON.GET", key], b"JSON.SET"),
        b"MBbloom--" => return filter(state, exchange, target, key).await.map(Some),
        _ => return Err(Refusal::UnknownType),
    };
    let [reply] = ask(exchange, target, [read]).await?;
    let mut writes = Writes { effects: Vec::new(), now_ms: crate::state::unix_ms() };
    match &reply {
        Reply::Null => return Ok(None),
        Reply::Array(items) if items.is_empty() => return Ok(None),
        Reply::Bulk(text) if kind == b"string" => return Ok(Some(string(key, text))),
        Reply::Bulk(text) if kind == b"ReJSON-RL" => writes.add(&[write, key, b"$", text]),
        Reply::Error(_) => return Err(Refusal::Denied),
        Reply::Array(_) if kind == b"stream" => writes.add_stream(key, &reply).ok_or(Failed)?,
        _ => {
            let mut words = texts(&reply).ok_or(Failed)?;
            if kind == b"zset" {
                // ZADD takes each score before its member.
                words.reverse();
            }
            writes.add(&[&[write, key], &*words].concat());
        }
    }
    writes.run(state, key).map(Some).ok_or(Refusal::Silent)
}

/// Reads a Bloom filter without DUMP.
async fn filter(
    state: &State,
    exchange: &mut Exchange,
    target: &Target,
    key: &[u8],
) -> Result<Entry, Refusal> {
    let mut writes = Writes { effects: Vec::new(), now_ms: crate::state::unix_ms() };
    let mut cursor = 0;
    loop {
        let [reply] = ask(exchange, target, [&[b"BF.SCANDUMP", key, cursor.to_string().as_bytes()]]).await?;
        match items(&reply).ok_or(Refusal::Denied)? {
            [Reply::Int(0), _] => return writes.run(state, key).ok_or(Refusal::UnknownType),
            [Reply::Int(next), Reply::Bulk(bytes)] if *next > cursor => {
                writes.add(&[b"BF.LOADCHUNK", key, next.to_string().as_bytes(), bytes]);
                cursor = *next;
            }
            _ => return Err(Refusal::Silent),
        }
    }
}

/// The commands that build a value.
struct Writes {
    effects: Vec<u8>,
    now_ms: i64,
}

impl Writes {
    fn add(&mut self, args: &[&[u8]]) {
        effect::write_command(&mut self.effects, 0, self.now_ms, args.iter().copied());
    }

    /// Adds the commands that build the stream which `info`, a reply to XINFO STREAM FULL, describes.
    fn add_stream(&mut self, key: &[u8], info: &Reply) -> Option<()> {
        // A temporary group creates the stream even if it has no entries.
        self.add(&[b"XGROUP", b"CREATE", key, b"", b"0", b"MKSTREAM"]);
        self.add(&[b"XGROUP", b"DESTROY", key, b""]);
        for entry in items(field(info, b"entries")?)? {
            let [id, pairs] = items(entry)? else { return None };
            self.add(&[&[b"XADD", key, text(id)?], &*texts(pairs)?].concat());
        }
        self.add(&[b"XSETID", key, text(field(info, b"last-generated-id")?)?]);
        for group in items(field(info, b"groups")?)? {
            let name = text(field(group, b"name")?)?;
            self.add(&[b"XGROUP", b"CREATE", key, name, text(field(group, b"last-delivered-id")?)?]);
            for pending in items(field(group, b"pending")?)? {
                let [id, consumer, Reply::Int(at_ms), Reply::Int(count)] = items(pending)? else {
                    return None;
                };
                let id = text(id)?;
                let consumer = text(consumer)?;
                let at_ms = at_ms.to_string();
                let count = count.to_string();
                let options: [&[u8]; 5] =
                    [b"TIME", at_ms.as_bytes(), b"RETRYCOUNT", count.as_bytes(), b"FORCE"];
                self.add(&[&[b"XCLAIM", key, name, consumer, b"0", id], &options[..]].concat());
            }
        }
        Some(())
    }

    /// Runs the commands on a scratch partition, and returns the entry of `key`.
    fn run(self, state: &State, key: &[u8]) -> Option<Entry> {
        let scratch = ScratchPartitions::new([0].into_iter(), 1);
        let stats = WorkerStats::default();
        Replayer::new(state).apply(state, &stats, 0, scratch.enter_one(0)?, &self.effects).ok()?;
        scratch.enter_one(0)?.dbs[0].remove(hash(key), key)
    }
}

fn items(reply: &Reply) -> Option<&[Reply]> {
    if let Reply::Array(items) = reply { Some(items) } else { None }
}

fn text(reply: &Reply) -> Option<&[u8]> {
    if let Reply::Bulk(text) = reply { Some(text) } else { None }
}

fn texts(reply: &Reply) -> Option<Vec<&[u8]>> {
    items(reply)?.iter().map(text).collect()
}

/// The value after `name` in an array of names and values.
fn field<'r>(reply: &'r Reply, name: &[u8]) -> Option<&'r Reply> {
    items(reply)?.as_chunks::<2>().0.iter().find(|pair| text(&pair[0]) == Some(name)).map(|pair| &pair[1])
}
