//! Counts the hits and misses of requests that the servers have answered. Only the replies tell them.

use super::memcached::{parse_binary, parse_text};
use super::redis::{elements, int};
use crate::client::memcached::{status, values};
use crate::engine::place::upstream::{Form, Request};
use crate::engine::table::command::{Command, Group, Merge, Spread, flag};
use crate::engine::table::facts::Fact;
use crate::engine::table::spec;
use crate::state::State;
use crate::state::caches::bit;
use crate::state::memcache::Count;
use crate::state::stats::WorkerStats;
use shoal_protocol::memcache as text;
use shoal_protocol::memcache::binary::{self, Status};
use shoal_protocol::resp::Args;

/// How many keys were found, and how many were not.
#[derive(Clone, Copy, Default)]
struct Found {
    hits: u64,
    misses: u64,
}

impl Found {
    fn of(hits: usize, keys: usize) -> Found {
        Found { hits: hits as u64, misses: keys.saturating_sub(hits) as u64 }
    }

    fn one(is_hit: bool) -> Found {
        Found::of(is_hit.into(), 1)
    }
}

/// Counts a `request` by its `reply`, which is no error.
#[inline]
pub(super) fn count(state: &State, stats: &WorkerStats, request: &Request, args: Args, reply: &[u8]) {
    let add = |Found { hits, misses }| {
        stats.hits.add(hits);
        stats.misses.add(misses);
        if state.caches.named() & bit(request.db) != 0 {
            stats.cache(request.db).hits.add(hits);
            stats.cache(request.db).misses.add(misses);
        }
    };
    match &request.form {
        Form::Command(row) => add(of_command(row.command, args, reply)),
        Form::Transaction(_, queue, _) => {
            for ((row, args), reply) in queue.iter().zip(elements(reply).into_iter().flatten()) {
                add(of_command(row.command, args.as_args(), reply));
            }
        }
        Form::Text => add(count_item(stats, of_text(&parse_text(&args[0]), reply))),
        Form::Binary => add(count_item(stats, of_binary(parse_binary(&args[0]), reply))),
        _ => {}
    }
}

#[inline]
fn of_command(command: &Command, args: Args, reply: &[u8]) -> Found {
    let reads = if command.flags.has(flag::READONLY) {
        !command.keys.is_empty() && !matches!(command.group, Group::Scripting | Group::PubSub)
    } else {
        command.group == Group::String
            && !command.is(Fact::Counts)
            && (command.keys == spec::ACCESS_UPDATE || command.keys == spec::ACCESS_DELETE)
    };
    match (command.spread, reply) {
        _ if !reads => Found::default(),
        (_, [b'-', ..]) => Found::default(),
        (Spread::Keys(_, Merge::Sum), _) => Found::of(int(reply).unwrap_or(0) as usize, args.len() - 1),
        (Spread::Keys(..), _) => {
            let each = elements(reply).into_iter().flatten();
            let (hits, keys) =
                each.fold((0, 0), |(hits, keys), it| (hits + usize::from(!is_nothing(it)), keys + 1));
            Found::of(hits, keys)
        }
        // It may be the length of a missing key, or the first rank in one that is there.
        (_, b":0\r\n") => Found::default(),
        // HMGET and the like have a null for each part of a missing key.
        (_, [b'*', ..]) => Found::one(elements(reply).into_iter().flatten().any(|it| !is_nothing(it))),
        _ => Found::one(!is_nothing(reply)),
    }
}

/// Whether a `reply` is null or empty, or is what TTL or TYPE say of a missing key.
fn is_nothing(reply: &[u8]) -> bool {
    matches!(
        reply,
        b"$-1\r\n" | b"*-1\r\n" | b"_\r\n" | b"*0\r\n" | b"%0\r\n" | b"~0\r\n" | b":-2\r\n" | b"+none\r\n"
    )
}

/// What a request of memcached has done.
enum Outcome {
    Get(Found),
    /// It has touched items, and may have returned them.
    Touch(Found, bool),
    /// It has stored an item or not, and has this counter if it has compared versions.
    Store(bool, Option<Count>),
    /// It has this counter.
    Other(Count),
    Uncounted,
}

/// Adds to memcached's counters, and returns what was read.
fn count_item(stats: &WorkerStats, outcome: Outcome) -> Found {
    let counts = &stats.memcache;
    let add = |[all, hits, misses]: [Count; 3], found: Found| {
        counts.of(all).add(found.hits + found.misses);
        counts.of(hits).add(found.hits);
        counts.of(misses).add(found.misses);
    };
    match outcome {
        Outcome::Get(found) => {
            add([Count::CmdGet, Count::GetHits, Count::GetMisses], found);
            return found;
        }
        Outcome::Touch(found, reads) => {
            add([Count::CmdTouch, Count::TouchHits, Count::TouchMisses], found);
            return if reads { found } else { Found::default() };
        }
        Outcome::Store(is_stored, compared) => {
            counts.add(Count::CmdSet);
            counts.of(Count::TotalItems).add(is_stored.into());
            compared.into_iter().for_each(|count| counts.add(count));
        }
        Outcome::Other(count) => counts.add(count),
        Outcome::Uncounted => {}
    }
    Found::default()
}

/// How a change has ended. A quiet one that has succeeded has no reply.
#[derive(Clone, Copy, PartialEq, Eq)]
enum End {
    Done,
    Missing,
    Declined,
}

impl End {
    fn of_store(self, compares: bool) -> Outcome {
        let count = match self {
            End::Done => Count::CasHits,
            End::Missing => Count::CasMisses,
            End::Declined => Count::CasBadval,
        };
        Outcome::Store(self == End::Done, compares.then_some(count))
    }

    fn of_delete(self) -> Outcome {
        Outcome::Other(if self == End::Done { Count::DeleteHits } else { Count::DeleteMisses })
    }

    fn of_arithmetic(self, decrements: bool) -> Outcome {
        match self {
            End::Done => Outcome::Other(if decrements { Count::DecrHits } else { Count::IncrHits }),
            End::Missing => Outcome::Other(if decrements { Count::DecrMisses } else { Count::IncrMisses }),
            End::Declined => Outcome::Uncounted,
        }
    }
}

fn of_text(request: &text::Request, reply: &[u8]) -> Outcome {
    use text::Request::*;
    let end = || match reply {
        [b'N', b'F', ..] | b"NOT_FOUND\r\n" => End::Missing,
        [b'N', b'S', ..] | [b'E', b'X', ..] | b"NOT_STORED\r\n" => End::Declined,
        _ => End::Done,
    };
    match request {
        Get { keys, .. } => Outcome::Get(Found::of(values(reply).count(), keys.count())),
        Gat { keys, .. } => Outcome::Touch(Found::of(values(reply).count(), keys.count()), true),
        MetaGet(_) if reply.is_empty() || reply.starts_with(b"EN") => Outcome::Get(Found::one(false)),
        MetaGet(meta) if meta.has(b'T') => Outcome::Touch(Found::one(true), true),
        MetaGet(_) => Outcome::Get(Found::one(true)),
        Touch { .. } => Outcome::Touch(Found::one(end() == End::Done), false),
        Store { store, .. } => end().of_store(store.cas.is_some()),
        MetaSet { meta, .. } => end().of_store(meta.cas().is_some()),
        Delete { .. } | MetaDelete(_) => end().of_delete(),
        Arith { decr, .. } | MetaArith { decr, .. } => end().of_arithmetic(*decr),
        FlushAll { .. } => Outcome::Other(Count::CmdFlush),
        _ => Outcome::Uncounted,
    }
}

fn of_binary(frame: binary::Frame, reply: &[u8]) -> Outcome {
    use binary::Request::*;
    let end = match (!reply.is_empty()).then(|| status(reply)) {
        None | Some(0) => End::Done,
        Some(code) if code == Status::NotFound.code() => End::Missing,
        Some(_) => End::Declined,
    };
    // A quiet read has a reply only if it finds its item.
    let found = Found::one(end == End::Done && !reply.is_empty());
    match frame.request {
        Get { .. } => Outcome::Get(found),
        Touch { with_value, .. } => Outcome::Touch(found, with_value),
        Store { compare, .. } => end.of_store(compare.is_some()),
        Delete { .. } => end.of_delete(),
        Arith { decr, .. } => end.of_arithmetic(decr),
        FlushAll { .. } => Outcome::Other(Count::CmdFlush),
        _ => Outcome::Uncounted,
    }
}
