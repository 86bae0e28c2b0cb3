//! Applies `rename-command` to memcached requests.
//!
//! A request is refused if any Redis command that does the same is disabled or renamed: memcached clients have
//! no way to give the new name.

use crate::config::features::Features;
use crate::engine::context::RequestContext;
use shoal_protocol::memcache::binary::Request as Binary;
use shoal_protocol::memcache::{Request, Verb};

type Commands = &'static [&'static str];

const GET_AND_TOUCH: Commands = &["get", "getex", "expire"];
const FLUSH: Commands = &["flushall", "flushdb"];

/// Whether a request of the text protocol is disabled.
#[inline]
pub(super) fn text(context: &RequestContext, request: &Request) -> bool {
    applies(context) && is_any_renamed(context, of_text(request))
}

/// Whether a request of the binary protocol is disabled.
#[inline]
pub(super) fn binary(context: &RequestContext, request: &Binary) -> bool {
    applies(context) && is_any_renamed(context, of_binary(request))
}

/// The client's own node has checked a request that it forwards.
#[inline]
fn applies(context: &RequestContext) -> bool {
    context.state.config.switches.on().any(Features::RENAMES) && !context.client.is_peer()
}

fn is_any_renamed(context: &RequestContext, commands: Commands) -> bool {
    context.state.renamed.read().iter().any(|(own, new)| own != new && commands.contains(&own.as_str()))
}

fn of_text(request: &Request) -> Commands {
    match request {
        Request::Get { .. } => &["get"],
        Request::Gat { .. } => GET_AND_TOUCH,
        Request::Store { store, .. } => of_store(store.verb),
        Request::MetaSet { verb, .. } => of_store(*verb),
        Request::TooLarge { .. } => &["set"],
        Request::Arith { decr, .. } | Request::MetaArith { decr, .. } => of_count(*decr),
        Request::Touch { .. } => &["expire"],
        Request::Delete { .. } | Request::MetaDelete(_) => &["del"],
        Request::MetaGet(meta) => match (meta.has(b'N'), meta.has(b'T')) {
            (false, false) => &["get"],
            (false, true) => GET_AND_TOUCH,
            (true, false) => &["get", "set"],
            (true, true) => &["get", "getex", "expire", "set"],
        },
        Request::MetaDebug(_) => &["object"],
        Request::FlushAll { .. } => FLUSH,
        Request::Shutdown { .. } => &["shutdown"],
        Request::MoveTime { .. } => &["debug"],
        Request::Watch(_) => &["monitor"],
        Request::Dump { .. } => &["keys"],
        Request::Stats(words) => of_stats(words.clone().next()),
        Request::CacheMemlimit { .. }
        | Request::Tuning { .. }
        | Request::Crawler(_)
        | Request::Verbosity { .. }
        | Request::RefreshCerts { .. } => &["config"],
        Request::MetaNoop | Request::Version | Request::Quit | Request::Invalid(_) | Request::Ignored => &[],
    }
}

fn of_binary(request: &Binary) -> Commands {
    match request {
        Binary::Get { .. } => &["get"],
        Binary::Touch { with_value: true, .. } => GET_AND_TOUCH,
        Binary::Touch { .. } => &["expire"],
        Binary::Store { verb, .. } => of_store(*verb),
        Binary::TooLarge { .. } => &["set"],
        Binary::Delete { .. } => &["del"],
        Binary::Arith { decr, .. } => of_count(*decr),
        Binary::FlushAll { .. } => FLUSH,
        Binary::Stats(words) => of_stats(words.clone().next()),
        Binary::Noop
        | Binary::Version
        | Binary::Quit
        | Binary::ListMechanisms
        | Binary::Authenticate { .. }
        | Binary::AuthenticateOn
        | Binary::Unknown
        | Binary::Broken(_)
        | Binary::Ignored => &[],
    }
}

fn of_store(verb: Verb) -> Commands {
    match verb {
        Verb::Set | Verb::Replace => &["set"],
        Verb::Add => &["set", "setnx"],
        Verb::Append | Verb::Prepend => &["append"],
    }
}

fn of_count(decr: bool) -> Commands {
    if decr { &["decr", "decrby"] } else { &["incr", "incrby"] }
}

fn of_stats(topic: Option<&[u8]>) -> Commands {
    match topic {
        Some(b"cachedump") => &["keys"],
        Some(b"reset") => &["config"],
        Some(b"conns") => &["client"],
        _ => &["info"],
    }
}
