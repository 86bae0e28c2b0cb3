//! RESP clients on the strings of a memcached pool, and memcached clients on those of a Redis.
//!
//! No command is translated. Its items are fetched, Shoal's own command runs on them in a scratch node, and what that
//! changes is written back, on the condition that nobody else has changed the item meanwhile. Requests that only read,
//! replace or remove items take one round trip; all others take two.

mod items;
mod scratch;

use super::memcached::{binary_flush, check_key, flush, parse_binary, parse_text};
use super::{Fault, ReplySource};
use crate::engine::place::upstream::refusal;
use crate::engine::table;
use crate::engine::table::Row;
use crate::engine::table::command::Group;
use crate::engine::table::facts::Fact;
use crate::engine::table::spec;
use crate::upstream::{Effect, Exchange};
use items::{Change, Depth, Item};
use scratch::Work;
use shoal_protocol::memcache::{KeyScratch, Request, Verb, binary, write};
use shoal_protocol::resp::{Args, Proto};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout_at};

const TOO_BUSY: &str =
    "the key is changed too often, or its upstream server is too slow; nothing was changed";

/// What a request does to its items.
#[derive(Clone, Copy)]
enum Access {
    Read(Depth),
    /// It stores new ones, whatever was there.
    Replace,
    Remove,
    /// What it does depends on them. It has one key, or only changes lifetimes.
    Update,
}

/// Runs a command of RESP on a memcached pool.
pub(super) fn command<'a>(
    exchange: &mut Exchange,
    row: &'static Row,
    args: Args<'a>,
    proto: Proto,
) -> Result<ReplySource<'a>, Fault> {
    let (command, mut keys) = (row.command, Vec::new());
    for spec in command.keys {
        spec.visit(args, &mut |at| keys.push(args[at].to_vec()));
    }
    let refuse = |why| Err(refusal(command, why).into());
    let is_on_strings =
        matches!(command.group, Group::String | Group::Bitmap) && !command.is(Fact::UsesExtras);
    let access = if command.is(Fact::Flushes) {
        return Ok(flush(exchange, 0, b"+OK\r\n".into()));
    } else if !is_on_strings && !command.is(Fact::FitsItems) {
        return refuse("a memcached pool takes only commands on strings and their lifetimes");
    } else if (command.inspect.replaces)(args) {
        Access::Replace
    } else if (command.inspect.has_tags)(args) {
        return refuse("memcached has no tags");
    } else if !command.may_change() {
        Access::Read(if is_on_strings { Depth::Value } else { Depth::Whole })
    } else if command.keys == spec::DELETE_ALL {
        Access::Remove
    } else if keys.len() > 1 {
        return refuse("memcached cannot change several keys at once");
    } else {
        Access::Update
    };
    keys.iter().try_for_each(|key| check_key(key))?;
    plan(exchange, Work::Command(args, proto), keys, access)
}

/// Runs a request of memcached's text protocol on a Redis.
pub(super) fn text<'a>(exchange: &mut Exchange, raw: &'a [u8]) -> Result<ReplySource<'a>, Fault> {
    let request = parse_text(raw);
    let refuse = |what: &str| Err(Fault::new(format!("{what} is not available in proxy mode for a Redis")));
    if let Request::MetaGet(meta)
    | Request::MetaSet { meta, .. }
    | Request::MetaDelete(meta)
    | Request::MetaArith { meta, .. } = &request
    {
        // A Redis has no place for the marks, times and versions that these need.
        let letters: &[u8] = if matches!(request, Request::MetaGet(_)) { b"EhlNR" } else { b"EI" };
        if let Some(letter) = letters.iter().find(|letter| meta.has(**letter)) {
            return refuse(&format!("the flag {}", char::from(*letter)));
        }
    }
    let access = match &request {
        Request::FlushAll { delay, .. } => return Ok(flush(exchange, *delay, write::OK.into())),
        Request::MetaDebug(_) => return refuse("me"),
        Request::Get { .. } => Access::Read(Depth::Value),
        Request::MetaGet(meta) if !meta.has(b'T') => {
            Access::Read(if meta.has(b't') { Depth::Whole } else { Depth::Value })
        }
        Request::Store { store, .. } if store.verb == Verb::Set && store.cas.is_none() => Access::Replace,
        Request::MetaSet { meta, verb: Verb::Set, .. } if meta.cas().is_none() => Access::Replace,
        Request::Delete { .. } => Access::Remove,
        _ => Access::Update,
    };
    let keys = match request {
        Request::Get { keys, .. } | Request::Gat { keys, .. } => keys.map(Vec::from).collect(),
        _ => request.key(&mut KeyScratch::default()).map(Vec::from).into_iter().collect(),
    };
    plan(exchange, Work::Memcached(raw), keys, access)
}

/// Runs a request of memcached's binary protocol on a Redis.
pub(super) fn binary<'a>(exchange: &mut Exchange, raw: &'a [u8]) -> Result<ReplySource<'a>, Fault> {
    let frame = parse_binary(raw);
    let access = match frame.request {
        binary::Request::FlushAll { exptime } => return Ok(binary_flush(exchange, &frame, exptime)),
        binary::Request::Get { .. } => Access::Read(Depth::Value),
        binary::Request::Store { verb: Verb::Set, compare: None, .. } => Access::Replace,
        binary::Request::Delete { compare: None, .. } => Access::Remove,
        _ => Access::Update,
    };
    plan(exchange, Work::Memcached(raw), frame.request.key().map(Vec::from).into_iter().collect(), access)
}

fn plan<'a>(
    exchange: &mut Exchange,
    work: Work<'a>,
    keys: Vec<Vec<u8>>,
    access: Access,
) -> Result<ReplySource<'a>, Fault> {
    let first = exchange.len();
    Ok(match access {
        Access::Read(depth) => {
            keys.iter().for_each(|key| items::ask(exchange, key, depth));
            ReplySource::then(move |exchange, out| {
                out.raw(&scratch::run(work, &keys, &items::fetched(exchange, first, &keys, depth)?).0);
                Ok(())
            })
        }
        Access::Replace => {
            let (reply, stored) = scratch::run(work, &keys, &vec![None; keys.len()]);
            // An item that has expired at once still replaces the old one.
            let changes: Vec<Change> =
                stored.into_iter().map(|item| item.map_or(Change::Remove(None), Change::Replace)).collect();
            let changes = if reply.starts_with(b"-") { Vec::new() } else { changes };
            changes.iter().try_for_each(|change| items::check(exchange, change))?;
            keys.iter().zip(&changes).for_each(|(key, change)| items::change(exchange, key, change));
            let numbers = first..exchange.len();
            ReplySource::then(move |exchange, out| {
                items::outcomes(exchange, numbers).map(|_| out.raw(&reply))
            })
        }
        Access::Remove => {
            keys.iter().for_each(|key| items::change(exchange, key, &Change::Remove(None)));
            let numbers = first..exchange.len();
            ReplySource::then(move |exchange, out| {
                let removed: Vec<_> = items::outcomes(exchange, numbers)?
                    .into_iter()
                    .map(|was| was.then(Item::default))
                    .collect();
                out.raw(&scratch::run(work, &keys, &removed).0);
                Ok(())
            })
        }
        Access::Update => ReplySource::alone(update_in_turn(exchange.another(), work, keys)),
    })
}

/// Runs [`update`] once the worker's other clients have done so for the same key, as only one of them could succeed.
async fn update_in_turn(exchange: Exchange, work: Work<'_>, keys: Vec<Vec<u8>>) -> Result<Vec<u8>, Fault> {
    thread_local! {
        static TURNS: RefCell<BTreeMap<Vec<u8>, Rc<Mutex<()>>>> = RefCell::default();
    }
    let (until, key) =
        (Instant::now() + exchange.pool().settings().timeout, keys.first().cloned().unwrap_or_default());
    let turns = TURNS.with_borrow_mut(|all| Rc::clone(all.entry(key.clone()).or_default()));
    let reply = match timeout_at(until, turns.lock()).await {
        Ok(_turn) => update(exchange, work, &keys, until).await,
        Err(_) => Err(Fault::new(TOO_BUSY)),
    };
    if Rc::strong_count(&turns) == 2 {
        TURNS.with_borrow_mut(|all| all.remove(&key));
    }
    reply
}

/// Whether the `work` is INCR, DECR or one of their variants.
fn is_arithmetic(work: Work<'_>) -> bool {
    let Work::Command(args, _) = work else { return false };
    table::find(args).is_ok_and(|row| row.is(Fact::Counts))
}

/// Fetches the items, runs the `work` and writes its changes back. If another change comes between, begins again `until`
/// the time is up.
async fn update(
    mut exchange: Exchange,
    work: Work<'_>,
    keys: &[Vec<u8>],
    until: Instant,
) -> Result<Vec<u8>, Fault> {
    loop {
        // An ejected server may have an item to change, even if its stand-in has none.
        keys.iter().for_each(|key| _ = exchange.place(key, Effect::Writes));
        keys.iter().for_each(|key| items::ask(&mut exchange, key, Depth::Whole));
        exchange.finish().await;
        let before = items::fetched(&exchange, 0, keys, Depth::Whole)?;
        let (reply, after) = if is_arithmetic(work) {
            let numbers: Vec<_> = before.iter().map(|item| item.clone().map(Item::unpadded)).collect();
            scratch::run(work, keys, &numbers)
        } else {
            scratch::run(work, keys, &before)
        };
        if reply.starts_with(b"-") {
            return Ok(reply);
        }
        exchange.clear();
        let mut is_conditional = false;
        for ((key, before), after) in keys.iter().zip(before).zip(after) {
            let Some(change) = Change::between(before, after) else { continue };
            is_conditional |= keys.len() == 1 && !matches!(change, Change::Expire(_));
            items::check(&exchange, &change)?;
            items::change(&mut exchange, key, &change);
        }
        exchange.finish().await;
        if items::outcomes(&exchange, 0..exchange.len())?
            .into_iter()
            .all(|is_done| is_done || !is_conditional)
        {
            return Ok(reply);
        }
        if Instant::now() >= until {
            return Err(Fault::new(TOO_BUSY));
        }
        exchange.clear();
    }
}
