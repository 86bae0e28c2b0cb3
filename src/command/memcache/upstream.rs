//! Leaves the memcached requests of a database in proxy mode to its servers: see `engine/place/upstream.rs`.

use super::{Progress, say};
use crate::engine::context::{Flow, RequestContext};
use crate::engine::place::upstream::{Form, is_full, pass, undeclared};
use crate::state::memcache::Count;
use shoal_protocol::memcache::binary::{self, Frame, Status};
use shoal_protocol::memcache::{Fault, KeyScratch, Request};

const NO_LISTING: &[u8] = b"SERVER_ERROR metadump, mgdump and cachedump are not available in proxy mode\r\n";

/// Passes on or refuses a request of the text protocol, whose bytes are `raw`; `None` if it runs here.
#[inline(never)]
pub(super) fn text(
    context: &mut RequestContext,
    request: &Request,
    raw: &[u8],
    progress: &Progress,
) -> Option<Flow> {
    let uses_items = || {
        matches!(request, Request::Get { .. } | Request::Gat { .. } | Request::FlushAll { .. })
            || request.key(&mut KeyScratch::default()).is_some()
    };
    if let Some(why) = refusal(context).filter(|_| uses_items()) {
        say(context.out, request.noreply(), format!("SERVER_ERROR {why}\r\n").as_bytes());
        return Some(Flow::Next);
    }
    if let Some(flow) = unless_proxied(context) {
        return flow;
    }
    match request {
        // It began before the mode changed.
        _ if !matches!(progress, Progress::Fresh) => return None,
        Request::Dump { .. } => context.out.raw(NO_LISTING),
        Request::Stats(words) if words.clone().next() == Some(b"cachedump") => context.out.raw(NO_LISTING),
        Request::TooLarge { key, evict, noreply } => {
            too_large(context, key.decode(&mut KeyScratch::default()), *evict);
            say(context.out, *noreply, Fault::TooLarge.line());
        }
        Request::Get { .. } | Request::Gat { .. } | Request::FlushAll { .. } => {
            pass(context, Form::Text, [raw], request.noreply());
        }
        _ => {
            request.key(&mut KeyScratch::default())?;
            pass(context, Form::Text, [raw], request.noreply());
        }
    }
    Some(super::ran(context, Flow::Next))
}

/// Like [`text`], for the binary protocol.
#[inline(never)]
pub(super) fn binary(context: &mut RequestContext, frame: &Frame, raw: &[u8]) -> Option<Flow> {
    let uses_items =
        || matches!(frame.request, binary::Request::FlushAll { .. }) || frame.request.key().is_some();
    if let Some(why) = refusal(context).filter(|_| uses_items()) {
        binary::write::failure(context.out, frame.tag, &why);
        return Some(Flow::Next);
    }
    if let Some(flow) = unless_proxied(context) {
        return flow;
    }
    match frame.request {
        binary::Request::TooLarge { key, evict } => {
            too_large(context, key, evict);
            super::binary::decline(context, frame, Status::TooLarge);
        }
        binary::Request::FlushAll { .. } => pass(context, Form::Binary, [raw], false),
        request => {
            request.key()?;
            pass(context, Form::Binary, [raw], false);
        }
    }
    Some(super::ran(context, Flow::Next))
}

/// Why the connection's database has no items, if a proxy refuses it.
fn refusal(context: &RequestContext) -> Option<String> {
    let client = &*context.client;
    (context.state.upstreams.is_undeclared(client.db) && !client.is_peer())
        .then(|| undeclared(client.db).to_string().trim_start_matches("ERR ").into())
}

/// What becomes of any request, unless the connection is in proxy mode and has room for it.
fn unless_proxied(context: &RequestContext) -> Option<Option<Flow>> {
    let client = &*context.client;
    if client.is_peer() || !context.state.upstreams.is_proxied(client.db) {
        return Some(client.pipeline.proxied.is_some().then_some(Flow::Contended));
    }
    is_full(client).then_some(Some(Flow::Contended))
}

/// Counts a value that is too large. With `evict`, deletes the existing item, which could be taken for the new one.
fn too_large(context: &mut RequestContext, key: &[u8], evict: bool) {
    context.stats.memcache.add(Count::StoreTooLarge);
    if evict && key.iter().all(|byte| *byte > b' ') {
        pass(context, Form::Text, [&*[b"delete ", key, b"\r\n"].concat()], true);
    } else if evict {
        pass(context, Form::Binary, [&*super::forward::binary_delete(key)], true);
    }
}
