//! Checks memcached requests against ACL rules.
//!
//! The rules refer to Redis commands, so each request requires permission for the Redis command that does the
//! same.

use crate::engine::admit::permission;
use crate::engine::context::RequestContext;
use crate::engine::table;
use shoal_protocol::memcache::binary::Request as Binary;
use shoal_protocol::memcache::{KeyScratch, Request, Verb};
use shoal_protocol::resp::OwnedArgs;

/// Whether the connection's user may run a request.
#[cold]
pub(super) fn admits(context: &RequestContext, request: &Request) -> bool {
    let mut scratch = KeyScratch::default();
    match request {
        Request::Get { keys, .. } => keys.clone().all(|key| may(context, &[b"get", key])),
        Request::Gat { keys, .. } => keys.clone().all(|key| may(context, &[b"getex", key])),
        Request::Store { store, .. } => may_store(context, store.verb, store.key),
        Request::MetaSet { meta, verb, .. } => may_store(context, *verb, meta.key().decode(&mut scratch)),
        Request::Arith { key, .. } => may(context, &[b"incrby", key, b"1"]),
        Request::MetaArith { meta, .. } => may(context, &[b"incrby", meta.key().decode(&mut scratch), b"1"]),
        Request::Touch { key, .. } => may(context, &[b"expire", key, b"1"]),
        Request::Delete { key, .. } => may(context, &[b"del", key]),
        Request::MetaDelete(meta) => may(context, &[b"del", meta.key().decode(&mut scratch)]),
        Request::TooLarge { key, .. } => may(context, &[b"del", key.decode(&mut scratch)]),
        // The request may create the item or change its expiry.
        Request::MetaGet(meta) => {
            let key = meta.key().decode(&mut scratch);
            let changes = meta.has(b'N') || meta.has(b'T');
            may(context, &[b"get", key]) && (!changes || may(context, &[b"set", key, b""]))
        }
        Request::MetaDebug(key) => may(context, &[b"object", b"encoding", key.decode(&mut scratch)]),
        Request::FlushAll { .. } => may(context, &[b"flushall"]),
        Request::Shutdown { .. } => may(context, &[b"shutdown"]),
        Request::MoveTime { .. } => may(context, &[b"debug", b"sleep", b"0"]),
        Request::Watch(_) => may(context, &[b"monitor"]),
        Request::Dump { .. } => may(context, &[b"keys", b"*"]),
        Request::Stats(words) => may_see_stats(context, words.clone().next()),
        Request::CacheMemlimit { .. }
        | Request::Tuning { .. }
        | Request::Crawler(_)
        | Request::Verbosity { .. }
        | Request::RefreshCerts { .. } => may(context, &[b"config", b"set", b"maxmemory", b"0"]),
        _ => true,
    }
}

/// [`admits`] for the binary protocol.
#[cold]
pub(super) fn admits_binary(context: &RequestContext, request: &Binary) -> bool {
    match request {
        Binary::Get { key, .. } => may(context, &[b"get", key]),
        Binary::Touch { key, with_value: true, .. } => may(context, &[b"getex", key]),
        Binary::Touch { key, .. } => may(context, &[b"expire", key, b"1"]),
        Binary::Store { verb, key, .. } => may_store(context, *verb, key),
        Binary::Delete { key, .. } | Binary::TooLarge { key, .. } => may(context, &[b"del", key]),
        Binary::Arith { key, .. } => may(context, &[b"incrby", key, b"1"]),
        Binary::FlushAll { .. } => may(context, &[b"flushall"]),
        Binary::Stats(words) => may_see_stats(context, words.clone().next()),
        Binary::Noop
        | Binary::Version
        | Binary::Quit
        | Binary::ListMechanisms
        | Binary::Authenticate { .. }
        | Binary::AuthenticateOn
        | Binary::Unknown
        | Binary::Broken(_)
        | Binary::Ignored => true,
    }
}

fn may_see_stats(context: &RequestContext, topic: Option<&[u8]>) -> bool {
    match topic {
        Some(b"cachedump") => may(context, &[b"keys", b"*"]),
        Some(b"reset") => may(context, &[b"config", b"resetstat"]),
        Some(b"conns") => may(context, &[b"client", b"list"]),
        _ => may(context, &[b"info"]),
    }
}

fn may_store(context: &RequestContext, verb: Verb, key: &[u8]) -> bool {
    match verb {
        Verb::Set | Verb::Replace => may(context, &[b"set", key, b""]),
        Verb::Add => may(context, &[b"setnx", key, b""]),
        Verb::Append | Verb::Prepend => may(context, &[b"append", key, b""]),
    }
}

fn may(context: &RequestContext, words: &[&[u8]]) -> bool {
    let mut args = OwnedArgs::new();
    words.iter().for_each(|word| args.push(word));
    let args = args.as_args();
    table::find_any_count(args).is_some_and(|row| permission::admit(context, row, args).is_ok())
}
