//! Fetches and removes the items of memcached servers.

use super::{Failed, Found, Lifetime};
use crate::client::memcached::{is_plain_key, meta, values};
use crate::store::entry::{Entry, Extras, Payload};
use crate::upstream::{Dialect, Effect, Exchange, Expect, Pool, Target};
use base64::prelude::{BASE64_STANDARD, Engine};
use shoal_protocol::memcache::MAX_KEY;
use std::rc::Rc;
use std::str::FromStr;

/// Fetches an item by `mg`, or by `get` from a server before version 1.6, which does not tell lifetimes.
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
        None => Err(Failed),
    }
}

/// The item in the `reply` to `mg`.
fn of_meta(key: &[u8], reply: &[u8]) -> Found {
    let reply = meta(reply).ok_or(Failed)?;
    // An item that is stale, or that only stands for a client's turn to make it, is no value.
    let is_void = reply.flag(b'X').is_some() || reply.flag(b'Z').is_some() && reply.data.is_empty();
    match reply.code {
        b"VA" if !is_void => {}
        b"VA" | b"EN" => return Ok(None),
        _ => return Err(Failed),
    }
    let lifetime = match number::<i64>(reply.flag(b't'))? {
        -1 => Lifetime::Unlimited,
        seconds => Lifetime::Ms(seconds.saturating_mul(1000)),
    };
    Ok(Some((entry(key, reply.data, number(reply.flag(b'f'))?), lifetime)))
}

/// Removes `key`, or all items; returns for each of the `targets` whether it has confirmed that.
pub(super) async fn remove(pool: Rc<Pool>, targets: &[Target], key: Option<&[u8]>) -> Vec<bool> {
    let is_meta = key.is_some_and(|key| !is_plain_key(key));
    let request = match key.map(meta_key) {
        None => b"flush_all".to_vec(),
        Some(Some(word)) => [if is_meta { &b"md "[..] } else { b"delete " }, &word].concat(),
        Some(None) => return vec![true; targets.len()],
    };
    let mut exchange = Exchange::new(pool, Dialect::Text);
    let expect = if is_meta { Expect::Meta } else { Expect::Line };
    let send = |target| exchange.send(target, expect, Effect::Writes, line(&[&request]));
    let asked: Vec<_> = targets.iter().map(send).collect();
    exchange.finish().await;
    let confirms = |reply: &[u8]| match key {
        None => reply == b"OK\r\n",
        // A server without meta commands is not asked for such a key either.
        Some(_) if is_meta => matches!(reply, b"HD\r\n" | b"NF\r\n") || is_unknown(reply),
        Some(_) => matches!(reply, b"DELETED\r\n" | b"NOT_FOUND\r\n"),
    };
    asked.into_iter().map(|asked| exchange.reply(asked).is_ok_and(confirms)).collect()
}

/// `key` as meta commands take it; `None` if they cannot.
fn meta_key(key: &[u8]) -> Option<Vec<u8>> {
    if is_plain_key(key) {
        return Some(key.to_vec());
    }
    let fits = (1..=MAX_KEY / 4 * 3).contains(&key.len());
    fits.then(|| format!("{} b", BASE64_STANDARD.encode(key)).into_bytes())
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
