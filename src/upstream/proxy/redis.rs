//! Commands of RESP for servers that speak it. Replies pass unchanged, unless several servers answer together.

use super::scan::scan;
use super::{Fault, ReplySource, ask_all, by_target, foreign, guard, parts, pubsub, reply};
use crate::engine::table::Row;
use crate::engine::table::command::{Command, Group, Merge, Spread, flag};
use crate::engine::table::facts::{Fact, InProxy};
use crate::upstream::{Dialect, Effect, Exchange, Expect, Pool, Target, write_request};
use shoal_protocol::resp::{Args, Output, OwnedArgs, frame_len, parse_i64};
use std::rc::Rc;

/// The commands of a transaction.
pub(super) type Queue = [(&'static Row, OwnedArgs)];

/// Sends a command that does not block.
#[inline]
pub(super) fn command<'a>(
    exchange: &mut Exchange,
    row: &'static Row,
    args: Args<'a>,
) -> Result<ReplySource<'a>, Fault> {
    let (command, pool, effect) = (row.command, exchange.pool(), effect(row.command));
    let target = match command.spread {
        // Only in a cluster does a shard channel have a place, as a key has.
        _ if pubsub::publishes(command) && (command.keys.is_empty() || !pool.is_cluster()) => {
            let number = exchange.send_to_any(Expect::Resp(1), Effect::Writes, |out| args.write_request(out));
            return Ok(ReplySource::Relay(number, Effect::Writes));
        }
        _ if row.only_key > 0 && row.only_key < args.len() => exchange.place(&args[row.only_key], effect),
        Spread::Keys(stride, merge) if args.len() > 1 + stride && (args.len() - 1).is_multiple_of(stride) => {
            return Ok(split(exchange, command, args, stride, merge));
        }
        // There is one key, or the server refuses the number of arguments.
        Spread::Keys(..) => exchange.place(&args[1], effect),
        Spread::Cursor => return Ok(ReplySource::alone(scan(exchange.another(), args))),
        _ if matches!(command.in_proxy, InProxy::CountsSubscribers) => {
            return Ok(ReplySource::alone(pubsub::count(Rc::clone(pool), exchange.dialect(), command, args)));
        }
        _ if command.keys.is_empty() => {
            return Ok(ReplySource::alone(everywhere(Rc::clone(pool), exchange.dialect(), command, args)));
        }
        _ => common_target(exchange, [(command, args)], None)?,
    };
    let pool = Rc::clone(pool);
    let write = |out: &mut Vec<u8>| guard::write(pool.state(), command, args, out);
    Ok(ReplySource::Relay(exchange.send(&target, Expect::Resp(1), effect, write), effect))
}

pub(super) fn effect(command: &Command) -> Effect {
    match command.group {
        Group::Scripting => Effect::Script,
        Group::PubSub => Effect::Writes,
        _ if command.may_change() || command.is(Fact::Foreign) => Effect::Writes,
        _ => Effect::Reads,
    }
}

/// The target of all keys of some `requests`, which has to be the `known` one if there is one.
pub(super) fn common_target<'r>(
    exchange: &Exchange,
    requests: impl IntoIterator<Item = (&'r Command, Args<'r>)>,
    mut known: Option<Target>,
) -> Result<Target, Fault> {
    let pool = exchange.pool();
    let (is_cluster, has_several) = (pool.is_cluster(), pool.has_several());
    for (command, args) in requests {
        let mut is_apart = has_several && command.keys.iter().any(|spec| spec.is_open(args));
        let mut add = |key: &[u8]| {
            let target = exchange.place(key, effect(command));
            is_apart |= *known.get_or_insert(target) != target;
        };
        let (foreign_keys, words) = foreign::split(command, args);
        foreign_keys.iter().for_each(&mut add);
        command.keys.iter().for_each(|spec| _ = spec.visit(args, &mut |at| add(&args[at])));
        if is_apart {
            let place =
                if is_cluster { "in one slot of the upstream cluster" } else { "on one upstream server" };
            let name = if foreign_keys.is_empty() { command.name.into() } else { foreign::name(words) };
            let text = format!("in proxy mode, '{name}' needs all keys {place}: use a hash tag");
            return Err(Fault { code: "CROSSSLOT", text });
        }
    }
    Ok(known.unwrap_or_else(|| pool.place(b"")))
}

/// The target of a transaction.
pub(super) fn queue_target(
    exchange: &Exchange,
    queue: &Queue,
    known: Option<Target>,
) -> Result<Target, Fault> {
    common_target(exchange, queue.iter().map(|(row, args)| (row.command, args.as_args())), known)
}

/// Sends a transaction that watches no keys.
pub(super) fn transaction<'a>(exchange: &mut Exchange, queue: &'a Queue) -> Result<ReplySource<'a>, Fault> {
    let number = if queue.iter().all(|(row, _)| row.command.keys.is_empty() && !row.is(Fact::Foreign)) {
        let pool = Rc::clone(exchange.pool());
        exchange.send_to_any(Expect::Resp(queue.len() + 2), Effect::Writes, |out| {
            write_transaction(&pool, out, queue)
        })
    } else {
        let target = queue_target(exchange, queue, None)?;
        send_transaction(exchange, target, queue)
    };
    Ok(ReplySource::then(move |exchange, out| {
        reply(exchange, number, Effect::Writes).map(|all| out.raw(outcome(all)))
    }))
}

pub(super) fn send_transaction(exchange: &mut Exchange, target: Target, queue: &Queue) -> usize {
    let pool = Rc::clone(exchange.pool());
    exchange.send(&target, Expect::Resp(queue.len() + 2), Effect::Writes, |out| {
        write_transaction(&pool, out, queue)
    })
}

fn write_transaction(pool: &Pool, out: &mut Vec<u8>, queue: &Queue) {
    write_request(out, &[b"MULTI"]);
    for (row, args) in queue {
        guard::write(pool.state(), row.command, foreign::split(row.command, args.as_args()).1, out);
    }
    write_request(out, &[b"EXEC"]);
}

/// The reply to EXEC, given `all` replies of a transaction: the first error, or else the last reply.
pub(super) fn outcome(all: &[u8]) -> &[u8] {
    frames(all).find(|frame| frame[0] == b'-').or_else(|| frames(all).last()).unwrap_or_default()
}

/// The replies in some complete ones.
pub(super) fn frames(mut bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || bytes.split_off(..frame_len(bytes).ok()??))
}

/// The elements of a `reply` that is an array.
pub(super) fn elements(reply: &[u8]) -> Result<impl Iterator<Item = &[u8]>, Fault> {
    let header = memchr::memchr(b'\n', reply).filter(|_| reply[0] == b'*');
    Ok(frames(&reply[header.ok_or_else(|| Fault::unexpected(reply))? + 1..]))
}

/// The number in a `reply`.
pub(super) fn int(reply: &[u8]) -> Result<i64, Fault> {
    let digits = reply.strip_prefix(b":").map(<[u8]>::trim_ascii_end);
    digits.and_then(parse_i64).ok_or_else(|| Fault::unexpected(reply))
}

/// The string in a `reply`; `None` if it is null.
pub(super) fn string(reply: &[u8]) -> Result<Option<&[u8]>, Fault> {
    match (reply, memchr::memchr(b'\n', reply)) {
        (b"$-1\r\n" | b"_\r\n", _) => Ok(None),
        ([b'$', ..], Some(header)) => Ok(Some(&reply[header + 1..reply.len() - 2])),
        _ => Err(Fault::unexpected(reply)),
    }
}

/// Sends each server a request for its own keys, each of which has `stride` arguments.
fn split<'a>(
    exchange: &mut Exchange,
    command: &Command,
    args: Args<'a>,
    stride: usize,
    merge: Merge,
) -> ReplySource<'a> {
    let (args, common) = crate::engine::table::spec::own_and_common(command.keys, args);
    let placed = by_target(exchange, args.from(1).iter().step_by(stride), effect(command));
    let (first, effect, mut words) = (exchange.len(), effect(command), Vec::new());
    for group in placed.chunk_by(|a, b| a.0 == b.0) {
        words.clear();
        words.push(&args[0]);
        words.extend(group.iter().flat_map(|(_, at)| args.from(1 + at * stride).first(stride)));
        words.extend(common);
        exchange.command(&group[0].0, effect, &words);
    }
    let numbers = first..exchange.len();
    if numbers.len() == 1 {
        return ReplySource::Relay(first, effect);
    }
    ReplySource::then(move |exchange, out| {
        let replies = parts(exchange, numbers, effect)?;
        if merge != Merge::Places || replies.iter().any(|reply| reply[0] == b'-') {
            return combine(merge, &replies, out);
        }
        let mut ordered = vec![&[][..]; placed.len()];
        for (group, reply) in placed.chunk_by(|a, b| a.0 == b.0).zip(replies) {
            let mut elements = elements(reply)?;
            for (_, at) in group {
                ordered[*at] = elements.next().ok_or_else(|| Fault::unexpected(reply))?;
            }
        }
        write_array(out, &ordered);
        Ok(())
    })
}

pub(super) fn write_array(out: &mut Output, elements: &[&[u8]]) {
    out.array(elements.len());
    elements.iter().for_each(|element| out.raw(element));
}

/// Writes the one reply that the `replies` of several servers make.
fn combine(merge: Merge, replies: &[&[u8]], out: &mut Output) -> Result<(), Fault> {
    if let Some(error) = replies.iter().find(|reply| reply[0] == b'-') {
        out.raw(error);
        return Ok(());
    }
    let arrays =
        || replies.iter().map(|reply| Ok(elements(reply)?.collect())).collect::<Result<Vec<Vec<_>>, Fault>>();
    match merge {
        Merge::Sum => {
            out.int(replies.iter().try_fold(0i64, |sum, reply| int(reply).map(|n| sum.saturating_add(n)))?)
        }
        Merge::Concat => write_array(out, &arrays()?.concat()),
        Merge::Random => {
            let keys: Vec<_> = replies.iter().filter(|reply| matches!(string(reply), Ok(Some(_)))).collect();
            out.raw(fastrand::choice(keys).unwrap_or(&replies[0]));
        }
        // A script exists if every server has it.
        Merge::Greatest => {
            let arrays = arrays()?;
            let least = |at: usize| arrays.iter().filter_map(|array| array.get(at).copied()).min();
            write_array(out, &(0..arrays[0].len()).filter_map(least).collect::<Vec<_>>());
        }
        _ => out.raw(replies[0]),
    }
    Ok(())
}

/// Runs a command without keys on all servers.
async fn everywhere(
    pool: Rc<Pool>,
    dialect: Dialect,
    command: &Command,
    args: Args<'_>,
) -> Result<Vec<u8>, Fault> {
    let (mut words, mut request): (Vec<&[u8]>, _) = (args.iter().collect(), Vec::new());
    // The other databases of a cache's servers are not the cache's.
    if command.is(Fact::Flushes) && pool.settings().db.is_some() {
        words[0] = b"FLUSHDB";
    }
    write_request(&mut request, &words);
    let effect = if command.flags.any(flag::WRITE | flag::ADMIN) {
        Effect::Writes
    } else if command.may_change() {
        Effect::Script
    } else {
        Effect::Reads
    };
    let replies = ask_all(pool, dialect, effect, &request).await?;
    let merge = if let Spread::Partitions(merge) | Spread::Nodes(merge) = command.spread {
        merge
    } else {
        Merge::Same
    };
    let mut out = Output::default();
    combine(merge, &replies.iter().map(Vec::as_slice).collect::<Vec<_>>(), &mut out)?;
    Ok(out.take_bytes())
}
