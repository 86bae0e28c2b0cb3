//! Fetches and writes the items of memcached servers.

use super::{Applied, Failed, Found, Lifetime, refused};
use crate::client::memcached::{is_plain_key, meta, meta_key, values};
use crate::engine::keys::text;
use crate::state::unix_ms;
use crate::state::warm::write_back::KeyAction;
use crate::store::entry::{Entry, Extras, Mark, Payload};
use crate::upstream::{Dialect, Effect, Exchange, Expect, Pool, Target};
use base64::prelude::{BASE64_STANDARD, Engine};
use std::rc::Rc;
use std::str::FromStr;

/// memcached reads a larger expiry as a Unix time.
const MAX_RELATIVE_S: i64 = 30 * 86_400;
/// Added before a TTL is rounded down, so that one that has just been set does not lose a whole second.
const SLACK_MS: i64 = 50;

/// Fetches an item by `mg`, or by `get` from a server before version 1.6, which does not tell TTLs.
pub(super) async fn fetch(pool: Rc<Pool>, target: &Target, key: &[u8]) -> Found {
    let Some(word) = meta_key(key) else { return Ok(None) };
    let mut exchange = Exchange::new(pool, Dialect::Text);
    let asked = exchange.send(target, Expect::Meta, Effect::Reads, line(&[b"mg ", &word, b" v f t"]));
    exchange.finish().await;
    let reply = exchange.reply(asked).map_err(|_| Failed)?;
    if !is_unknown(reply) {
        return of_meta(key, reply);
    }
    if !is_plain_key(key) {
        return Ok(None);
    }
    exchange.clear();
    let asked = exchange.send(target, Expect::Values, Effect::Reads, line(&[b"get ", key]));
    exchange.finish().await;
    let reply = exchange.reply(asked).map_err(|_| Failed)?;
    match values(reply).find(|value| value.key == key) {
        Some(value) => Ok(Some((entry(key, value.data, value.flags), Lifetime::Unknown))),
        None if reply == b"END\r\n" => Ok(None),
        None => Err(Failed.into()),
    }
}

/// The item in the `reply` to `mg`.
fn of_meta(key: &[u8], reply: &[u8]) -> Found {
    let reply = meta(reply).ok_or(Failed)?;
    let is_stale = reply.flag(b'X').is_some();
    // An empty item with this flag only marks that some client is computing the value.
    let is_placeholder = reply.flag(b'Z').is_some() && reply.data.is_empty();
    match reply.code {
        b"VA" if !is_stale && !is_placeholder => {}
        b"VA" | b"EN" => return Ok(None),
        _ => return Err(Failed.into()),
    }
    let lifetime = match number::<i64>(reply.flag(b't'))? {
        -1 => Lifetime::Unlimited,
        seconds => Lifetime::Ms(seconds.saturating_mul(1000)),
    };
    Ok(Some((entry(key, reply.data, number(reply.flag(b'f'))?), lifetime)))
}

/// Has a server carry out an `order` for `key`.
pub(super) async fn apply(
    pool: &Rc<Pool>,
    target: &Target,
    key: &[u8],
    order: &KeyAction,
) -> Result<Applied, Failed> {
    let Some(word) = meta_key(key) else {
        return Ok(if matches!(order, KeyAction::Store(_)) { Applied::Unstorable } else { Applied::Done });
    };
    let is_plain = is_plain_key(key);
    let ask = async |expect, pieces: &[&[u8]]| {
        let mut exchange = Exchange::new(Rc::clone(pool), Dialect::Text);
        let asked = exchange.send(target, expect, Effect::Writes, line(pieces));
        exchange.finish().await;
        exchange.reply(asked).map(|reply| reply.trim_ascii_end().to_vec()).map_err(|_| Failed)
    };
    let mut applied = Applied::Done;
    match order {
        KeyAction::Expire(at) if let Some(exptime) = exptime(*at) => {
            let reply = if is_plain {
                ask(Expect::Line, &[b"touch ", key, b" ", exptime.as_bytes()]).await?
            } else {
                ask(Expect::Meta, &[b"mg ", &word, b" T", exptime.as_bytes()]).await?
            };
            return match &*reply {
                b"TOUCHED" | b"HD" | b"OK" => Ok(Applied::Done),
                b"NOT_FOUND" | b"EN" => Ok(Applied::Differs),
                other if !is_plain && is_unknown(other) => Ok(Applied::Done),
                other => Err(refused(other)),
            };
        }
        KeyAction::Store(entry)
            if let (Some(exptime), Ok(mut text)) = (exptime(entry.expires_at()), text(entry))
                && !is_void(entry) =>
        {
            let (flags, data) = (entry.client_flags(), text.bytes());
            let head = if is_plain {
                [b"set ", key, format!(" {flags} {exptime} {}", data.len()).as_bytes()].concat()
            } else {
                format!("ms {} {} b F{flags} T{exptime}", BASE64_STANDARD.encode(key), data.len()).into()
            };
            match &*ask(Expect::Stored, &[&head, b"\r\n", data]).await? {
                b"STORED" | b"HD" | b"OK" => return Ok(Applied::Done),
                b"SERVER_ERROR object too large for cache" => applied = Applied::Unstorable,
                other => return Err(refused(other)),
            }
        }
        _ => {}
    }
    let (expect, verb) = if is_plain { (Expect::Line, "delete ") } else { (Expect::Meta, "md ") };
    match &*ask(expect, &[verb.as_bytes(), &word]).await? {
        b"DELETED" | b"NOT_FOUND" | b"HD" | b"OK" | b"NF" => Ok(applied),
        // A server without meta commands is not asked for such a key either.
        other if !is_plain && is_unknown(other) => Ok(applied),
        other => Err(refused(other)),
    }
}

/// Whether an item is stale, or only marks that some client is computing the value.
fn is_void(entry: &Entry) -> bool {
    let is_placeholder = || entry.is_marked(Mark::Won) && text(entry).is_ok_and(|mut text| text.is_empty());
    entry.is_marked(Mark::Stale) || is_placeholder()
}

/// An expiry as memcached takes it; `None` if less than a second is left. It is rounded down, as an item that outlived its
/// key would be fetched again.
fn exptime(expires_at: Option<i64>) -> Option<String> {
    let Some(at_ms) = expires_at else { return Some("0".into()) };
    match at_ms.saturating_sub(unix_ms() - SLACK_MS) / 1000 {
        ..=0 => None,
        left_s @ 1..=MAX_RELATIVE_S => Some(left_s.to_string()),
        _ => Some((at_ms / 1000).min(i32::MAX.into()).to_string()),
    }
}

/// Whether `reply` says that the server does not know the command.
fn is_unknown(reply: &[u8]) -> bool {
    reply.starts_with(b"ERROR") || reply.starts_with(b"CLIENT_ERROR")
}

/// Writes a request that consists of `pieces`.
fn line(pieces: &[&[u8]]) -> impl Fn(&mut Vec<u8>) {
    move |out| pieces.iter().chain([&&b"\r\n"[..]]).for_each(|piece| out.extend_from_slice(piece))
}

fn number<T: FromStr>(digits: Option<&[u8]>) -> Result<T, Failed> {
    digits.and_then(|digits| std::str::from_utf8(digits).ok()?.parse().ok()).ok_or(Failed)
}

fn entry(key: &[u8], data: &[u8], client_flags: u32) -> Entry {
    Entry::new(key, Payload::string(data), Extras { client_flags, ..Extras::default() })
}
