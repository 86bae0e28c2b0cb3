//! Warm mode (`state/warm.rs`) for the requests of memcached.

use super::{item, say};
use crate::engine::client::Client;
use crate::engine::context::{Flow, RequestContext};
use crate::engine::keys::Keys;
use crate::state::warm::Access;
use shoal_protocol::memcache::Request;
use shoal_protocol::memcache::binary::{Frame, write};

/// Gets the item at `key` from upstream; `None` if the request can go on. One that is refused stops as if it had to wait, and
/// [`end_text`] or [`end_binary`] answers it in its own protocol.
#[cold]
pub(super) fn load(client: &mut Client, keys: &mut Keys, key: &[u8], access: Access) -> Option<Flow> {
    if access.writes() && keys.write_stops().is_switching(keys.db) {
        return Some(Flow::Contended);
    }
    if access != Access::Replace && keys.needs_fetch(keys.db, key, &mut client.request.fetches) {
        return Some(Flow::Wait(client.request.fetches.ticket()));
    }
    client.request.refusal = keys.load(keys.db, key, access, &mut client.request.fetches).err();
    client.request.refusal.map(|_| Flow::Contended)
}

/// Answers a request that has stopped with `flow`, if it was refused.
#[inline(always)]
pub(super) fn end_text(context: &mut RequestContext, request: &Request, flow: Flow) -> Flow {
    if flow != Flow::Next
        && let Some(refusal) = context.client.request.refusal.take()
    {
        say(context.out, request.noreply(), format!("SERVER_ERROR {}\r\n", refusal.reason()).as_bytes());
        return Flow::Next;
    }
    flow
}

/// [`end_text`] for the binary protocol.
#[inline(always)]
pub(super) fn end_binary(context: &mut RequestContext, frame: &Frame, flow: Flow) -> Flow {
    if flow != Flow::Next
        && let Some(refusal) = context.client.request.refusal.take()
    {
        write::failure(context.out, frame.tag, refusal.reason());
        return Flow::Next;
    }
    flow
}

/// Deletes the item that a refused `set` would have replaced, as memcached does. A Redis upstream keeps its value.
pub(super) fn discard_refused(keys: &mut Keys, key: &[u8]) {
    let state = keys.state();
    if !(state.is_warming(keys.db) && state.warm.plans.of(keys.db).is_redis) {
        item::discard(keys, key);
        keys.delete_upstream(key);
    }
}
