//! Requests of memcached's protocols for servers that speak them.
//!
//! Connections are shared, so every request must have one reply: `noreply`, `q` and quiet opcodes are removed, and the
//! replies that the client does not want are dropped here. Lines are written anew, so that a server cannot read them
//! otherwise than this node has.

use super::{Fault, ReplySource, ask_all, by_target, reply};
use crate::client::memcached::{HEADER_BYTES, is_error, is_plain_key, status, values};
use crate::config::upstream::Kind;
use crate::upstream::{Dialect, Effect, Exchange, Expect, Pool, Target, write_request};
use shoal_protocol::memcache::binary::{self, Frame, Status};
use shoal_protocol::memcache::{KeyScratch, Limits, Request, RequestParser, Store, Tokens, Verb, write};
use shoal_protocol::resp::Output;
use std::rc::Rc;
use std::sync::atomic::Ordering::Relaxed;

/// memcached closes the connection at a longer line, unless that is a `get`.
const MAX_LINE_BYTES: usize = 2000;
/// So many keys of a `gat` fit into a line.
const MAX_GAT_KEYS: usize = 7;
pub(super) const OTHER_KEY: &str = "the upstream server answers with another key";
/// The requests have passed the node's limits.
const NO_LIMITS: Limits = Limits { max_item: u32::MAX as usize, max_line: u32::MAX as usize };

/// Parses a request of the text protocol again.
pub(super) fn parse_text(raw: &[u8]) -> Request<'_> {
    RequestParser::new().parse(raw, &NO_LIMITS).ok().flatten().expect("it has been parsed before").0
}

/// Parses a request of the binary protocol again.
pub(super) fn parse_binary(raw: &[u8]) -> Frame<'_> {
    binary::RequestParser::new().parse(raw, &NO_LIMITS).ok().flatten().expect("it has been parsed before").0
}

/// Refuses a key that cannot be written into a line.
pub(super) fn check_key(key: &[u8]) -> Result<(), Fault> {
    let wrong =
        || Fault::new("memcached takes only keys of 1 to 250 bytes without blanks, line ends and zero bytes");
    is_plain_key(key).then_some(()).ok_or_else(wrong)
}

/// Appends a line: `verb`, `key` and `numbers`.
pub(super) fn write_line(out: &mut Vec<u8>, verb: &str, key: &[u8], numbers: impl IntoIterator<Item = i128>) {
    out.extend_from_slice(verb.as_bytes());
    out.push(b' ');
    out.extend_from_slice(key);
    for number in numbers {
        out.push(b' ');
        out.extend_from_slice(itoa::Buffer::new().format(number).as_bytes());
    }
    out.extend_from_slice(b"\r\n");
}

/// Appends a classic storage command.
pub(super) fn write_store(out: &mut Vec<u8>, store: &Store, data: &[u8]) {
    let verb = match store.verb {
        _ if store.cas.is_some() => "cas",
        Verb::Set => "set",
        Verb::Add => "add",
        Verb::Replace => "replace",
        Verb::Append => "append",
        Verb::Prepend => "prepend",
    };
    let numbers = [store.flags.into(), store.exptime.into(), data.len() as i128];
    write_line(out, verb, store.key, numbers.into_iter().chain(store.cas.map(Into::into)));
    out.extend_from_slice(data);
    out.extend_from_slice(b"\r\n");
}

/// Sends a request of the text protocol.
pub(super) fn text<'a>(exchange: &mut Exchange, raw: &'a [u8]) -> Result<ReplySource<'a>, Fault> {
    let mut relay = |key: &[u8], expect, write: &dyn Fn(&mut Vec<u8>)| {
        check_key(key)?;
        let target = exchange.place(key, Effect::Writes);
        Ok(ReplySource::Relay(exchange.send(&target, expect, Effect::Writes, write), Effect::Writes))
    };
    match parse_text(raw) {
        Request::Store { store, data } => {
            relay(store.key, Expect::Stored, &|out| write_store(out, &store, data))
        }
        Request::Arith { key, delta, decr, .. } => relay(key, Expect::Line, &|out| {
            write_line(out, if decr { "decr" } else { "incr" }, key, [delta.into()])
        }),
        Request::Touch { key, exptime, .. } => {
            relay(key, Expect::Line, &|out| write_line(out, "touch", key, [exptime.into()]))
        }
        Request::Delete { key, .. } => relay(key, Expect::Line, &|out| write_line(out, "delete", key, [])),
        Request::Get { keys, with_cas } => get(exchange, if with_cas { "gets" } else { "get" }, keys, false),
        Request::Gat { exptime, keys, with_cas } => {
            get(exchange, &format!("{} {exptime}", if with_cas { "gats" } else { "gat" }), keys, true)
        }
        Request::FlushAll { delay, .. } => Ok(flush(exchange, delay, write::OK.into())),
        request => meta(exchange, &request, raw),
    }
}

/// The effect by which a read is placed. One that `touches` its item counts as a write, as an ejected server misses the new lifetime.
fn placed_as(touches: bool) -> Effect {
    if touches { Effect::Writes } else { Effect::Reads }
}

/// Sends each server lines that begin with `verb` and have its `keys`.
fn get<'a>(
    exchange: &mut Exchange,
    verb: &str,
    keys: Tokens<'a>,
    touches: bool,
) -> Result<ReplySource<'a>, Fault> {
    let most = if touches { MAX_GAT_KEYS } else { usize::MAX };
    keys.clone().try_for_each(check_key)?;
    if let (Some(key), None) = (keys.clone().next(), keys.clone().nth(1)) {
        let target = exchange.place(key, placed_as(touches));
        let number =
            exchange.send(&target, Expect::Values, Effect::Reads, |out| write_line(out, verb, key, []));
        return Ok(ReplySource::then(move |exchange, out| {
            let reply = reply(exchange, number, Effect::Reads)?;
            if values(reply).any(|value| value.key != key) {
                return Err(Fault::new(OTHER_KEY));
            }
            out.raw(reply);
            Ok(())
        }));
    }
    let (keys, first): (Vec<&[u8]>, _) = (keys.collect(), exchange.len());
    // For each key, which of the lines has it.
    let mut lines = vec![0; keys.len()];
    let placed = by_target(exchange, keys.iter().copied(), placed_as(touches));
    for group in placed.chunk_by(|a, b| a.0 == b.0).flat_map(|group| group.chunks(most)) {
        let number = exchange.send(&group[0].0, Expect::Values, Effect::Reads, |out| {
            out.extend_from_slice(verb.as_bytes());
            for (_, at) in group {
                out.push(b' ');
                out.extend_from_slice(keys[*at]);
            }
            out.extend_from_slice(b"\r\n");
        });
        group.iter().for_each(|(_, at)| lines[*at] = number - first);
    }
    let numbers = first..exchange.len();
    Ok(ReplySource::then(move |exchange, out| {
        let items = |number| values(exchange.reply(number).unwrap_or_default()).peekable();
        let mut items: Vec<_> = numbers.clone().map(items).collect();
        for (key, line) in keys.iter().zip(lines) {
            items[line].next_if(|value| value.key == *key).into_iter().for_each(|value| out.raw(value.bytes));
        }
        // The items of the other servers precede the error.
        for number in numbers {
            let reply = reply(exchange, number, Effect::Reads)?;
            let end = &reply[values(reply).map(|value| value.bytes.len()).sum()..];
            if end != write::END {
                return Err(Fault::unexpected(end));
            }
        }
        if items.iter_mut().any(|rest| rest.peek().is_some()) {
            return Err(Fault::new(OTHER_KEY));
        }
        out.raw(write::END);
        Ok(())
    }))
}

/// Sends a meta command.
fn meta<'a>(exchange: &mut Exchange, request: &Request<'a>, raw: &'a [u8]) -> Result<ReplySource<'a>, Fault> {
    // The first words of the replies that `q` suppresses.
    let (meta, usual): (_, &'static [&[u8]]) = match request {
        Request::MetaGet(meta) => (Some(meta), &[b"EN"]),
        Request::MetaSet { meta, .. } | Request::MetaDelete(meta) => (Some(meta), &[b"HD"]),
        Request::MetaArith { meta, .. } => (Some(meta), &[b"HD", b"VA"]),
        _ => (None, &[]),
    };
    let usual = if meta.is_some_and(|meta| meta.quiet()) { usual } else { &[] };
    let line = raw.split(|byte| *byte == b'\n').next().unwrap_or_default();
    let words =
        line.strip_suffix(b"\r").unwrap_or(line).split(|byte| *byte == b' ').filter(|word| !word.is_empty());
    if line.len() > MAX_LINE_BYTES {
        return Err(Fault::new("the line is too long for memcached"));
    }
    words.clone().take(2).try_for_each(check_key)?;
    if line.contains(&0) {
        return Err(Fault::new("memcached takes no zero byte in a line"));
    }
    let (expect, effect, data) = match request {
        Request::MetaSet { data, .. } => (Expect::Stored, Effect::Writes, Some(*data)),
        Request::MetaGet(_) | Request::MetaDebug(_) => (Expect::Meta, Effect::Reads, None),
        _ => (Expect::Meta, Effect::Writes, None),
    };
    let touches = effect != Effect::Reads
        || matches!(request, Request::MetaGet(meta) if meta.has(b'T') || meta.has(b'N'));
    let target =
        exchange.place(request.key(&mut KeyScratch::default()).unwrap_or_default(), placed_as(touches));
    let write_request = move |out: &mut Vec<u8>, has_length_flag: bool| {
        for (at, word) in words.enumerate().filter(|(at, word)| *at < 2 || word[0] != b'q') {
            out.extend((at == 2 && has_length_flag).then_some(b'S'));
            out.extend_from_slice(word);
            out.push(b' ');
        }
        out.pop();
        data.into_iter().flat_map(|data| [&b"\r\n"[..], data]).for_each(|bytes| out.extend_from_slice(bytes));
        out.extend_from_slice(b"\r\n");
    };
    // Before 1.6.10, `ms` takes the length as a flag.
    if let Some(has_length_flag) = data.map_or(Some(false), |_| is_early(exchange.pool(), target)) {
        let number = exchange.send(&target, expect, effect, |out| write_request(out, has_length_flag));
        return Ok(ReplySource::then(move |exchange, out| {
            reply(exchange, number, effect).map(|reply| write_meta_reply(out, reply, usual))
        }));
    }
    let (mut exchange, mut out) = (exchange.another(), Output::default());
    Ok(ReplySource::alone(async move {
        let has_length_flag = ask_whether_early(exchange.another(), target).await?;
        exchange.send(&target, expect, effect, |out| write_request(out, has_length_flag));
        exchange.finish().await;
        write_meta_reply(&mut out, reply(&exchange, 0, effect)?, usual);
        Ok(out.take_bytes())
    }))
}

/// Writes the `reply` to a meta command as today's memcached would, unless its code is one of the `unwanted`.
fn write_meta_reply(out: &mut Output, reply: &[u8], unwanted: &[&[u8]]) {
    let (code, rest) = reply.split_at(2);
    let code = if code == b"OK" { b"HD" } else { code };
    if !unwanted.contains(&code) {
        out.raw(code);
        // Early versions put a blank too many after the code.
        out.raw(if matches!(rest, [b' ', b' ' | b'\r', ..]) { &rest[1..] } else { rest });
    }
}

/// Whether a server is older than 1.6.10; `None` if it may have been restarted since it was asked.
fn is_early(pool: &Pool, target: Target) -> Option<bool> {
    let server = pool.server(pool.resolve(target));
    let (is_early, connects) = server.is_early.get()?;
    let is_open = server.pipelines[Dialect::Text as usize].connection().is_some();
    (is_open && connects == server.dialer.stats.connects.load(Relaxed)).then_some(is_early)
}

async fn ask_whether_early(mut exchange: Exchange, target: Target) -> Result<bool, Fault> {
    exchange.send(&target, Expect::Line, Effect::Reads, |out| out.extend(b"version\r\n"));
    exchange.finish().await;
    let patch = reply(&exchange, 0, Effect::Reads)?.strip_prefix(b"VERSION 1.6.");
    let is_early = matches!(patch, Some([_, next, ..]) if !next.is_ascii_digit());
    let server = exchange.pool().server(exchange.last_server());
    server.is_early.set(Some((is_early, server.dialer.stats.connects.load(Relaxed))));
    Ok(is_early)
}

/// Removes all items of all servers, of either kind, after a `delay`. The reply is `done`.
pub(super) fn flush<'a>(exchange: &Exchange, delay: i64, done: Vec<u8>) -> ReplySource<'a> {
    let pool: Rc<Pool> = Rc::clone(exchange.pool());
    ReplySource::alone(async move {
        let mut request = Vec::new();
        let dialect = if pool.settings().kind == Kind::Memcached {
            write_line(&mut request, "flush_all", delay.max(0).to_string().as_bytes(), []);
            Dialect::Text
        } else if delay > 0 {
            return Err(Fault::new("flush_all with a delay is not available in proxy mode for a Redis"));
        } else {
            write_request(&mut request, &[b"FLUSHDB"]);
            Dialect::Resp2
        };
        let replies = ask_all(pool, dialect, Effect::Writes, &request).await?;
        let refusal = replies.iter().find(|reply| is_error(reply) || reply[0] == b'-');
        refusal.map_or(Ok(done), |refusal| Err(Fault::unexpected(refusal)))
    })
}

/// [`flush`] for a request of the binary protocol.
pub(super) fn binary_flush<'a>(exchange: &Exchange, frame: &Frame, delay: u32) -> ReplySource<'a> {
    let mut done = Output::default();
    if !frame.quiet {
        binary::write::done(&mut done, frame.tag, 0);
    }
    flush(exchange, delay.cast_signed().into(), done.take_bytes())
}

/// Sends a request of the binary protocol.
pub(super) fn binary<'a>(exchange: &mut Exchange, raw: &'a [u8]) -> Result<ReplySource<'a>, Fault> {
    let frame = parse_binary(raw);
    let (effect, usual) = match frame.request {
        binary::Request::FlushAll { exptime } => return Ok(binary_flush(exchange, &frame, exptime)),
        binary::Request::Get { .. } | binary::Request::Touch { .. } => {
            (Effect::Reads, Status::NotFound.code())
        }
        _ => (Effect::Writes, 0),
    };
    let loud = match frame.tag.opcode {
        0x09 => 0x00,
        quiet @ (0x0d | 0x1e | 0x24) => quiet - 1,
        quiet @ 0x11..=0x18 => quiet - 0x10,
        quiet @ (0x19 | 0x1a) => quiet - 0x0b,
        loud => loud,
    };
    let touches = !matches!(frame.request, binary::Request::Get { .. });
    let target = exchange.place(frame.request.key().unwrap_or_default(), placed_as(touches));
    let number = exchange.send(&target, Expect::Binary, effect, |out| {
        let start = out.len();
        out.extend_from_slice(raw);
        out[start + 1] = loud;
        // A value that the request has no use for has been skipped.
        out[start + 8..start + 12].copy_from_slice(&((raw.len() - HEADER_BYTES) as u32).to_be_bytes());
    });
    Ok(ReplySource::then(move |exchange, out| {
        let reply = reply(exchange, number, effect)?;
        if reply[1] != loud || reply[12..16] != frame.tag.opaque {
            return Err(Fault::new("the upstream server answers another request"));
        }
        if !frame.quiet || status(reply) != usual {
            out.raw(&[reply[0], frame.tag.opcode]);
            out.raw(&reply[2..]);
        }
        Ok(())
    }))
}
