//! `get`, `gets`, `gat` and `gats` of the text protocol.
//!
//! Several keys are read under the locks of all their partitions, so at one instant. Only a reply that fills the output is continued
//! later, in the order of its keys, as memcached reads them.

use super::item::{self, Value};
use super::{Lent, MAX_OUTPUT_BYTES, Progress, is_full, locate, obstacle, on_key, use_item};
use crate::engine::context::{Flow, RequestContext};
use crate::engine::keys::Keys;
use crate::engine::table::needs::Needs;
use crate::engine::{run, settle};
use crate::memory;
use crate::state::warm::Access;
use shoal_protocol::memcache::{Fault, Tokens, write};
use shoal_protocol::resp::Output;
use smallvec::SmallVec;

/// How many keys are locked at a time when a reply is continued. Locking all of them each time would take quadratic time.
const CONTINUED_KEYS: usize = 64;

/// What is done with each item.
#[derive(Clone, Copy)]
struct Reading {
    with_cas: bool,
    exptime: Option<i64>,
}

/// Answers for the `names` that `progress` has not covered yet.
#[inline]
pub(super) fn get<'s>(
    context: &mut RequestContext<'s, '_>,
    lent: Lent<'_, 's>,
    names: Tokens,
    with_cas: bool,
    exptime: Option<i64>,
    progress: &mut Progress,
) -> Flow {
    let (reading, mut rest) = (Reading { with_cas, exptime }, names);
    match (rest.next(), rest.next()) {
        (Some(only), None) => on_key(context, lent, only, reading.access(), |keys, out| {
            let sent = reading.send(keys, out, only);
            out.raw(sent.map_or_else(Fault::line, |_| write::END));
        }),
        _ => several(context, names, reading, progress),
    }
}

fn several(context: &mut RequestContext, names: Tokens, reading: Reading, progress: &mut Progress) -> Flow {
    let mut done = progress.answered();
    let names = SmallVec::<&[u8], 32>::from_iter(names.skip(done));
    if context.state.upstreams.is_on() && need_fetches(context, &names) {
        return Flow::Wait(context.client.request.fetches.ticket());
    }
    for names in names.chunks(if done == 0 { usize::MAX } else { CONTINUED_KEYS }) {
        let flow = at_once(context, names, reading, &mut done);
        if flow != Flow::Next {
            *progress = Progress::Keys(done);
            return flow;
        }
    }
    context.out.raw(write::END);
    Flow::Next
}

/// Sends the items with these `names`, and adds to `done` how many of them it has dealt with.
fn at_once(context: &mut RequestContext, names: &[&[u8]], reading: Reading, done: &mut usize) -> Flow {
    let (state, stamp) = (context.state, context.state.keyspace.sharding_stamp());
    let mut needs = Needs::Keys(names.iter().map(|name| locate(context, name, stamp)).collect());
    let held = run::enter(state, &mut needs).filter(|_| state.keyspace.sharding_stamp() == stamp);
    let (Some(held), Needs::Keys(routed)) = (held, needs) else { return Flow::Contended };
    let located = SmallVec::<usize, 32>::from_iter(routed.iter().map(|key| key.held_at.into()));
    for (name, at) in names.iter().zip(&located) {
        if let Some(flow) = obstacle(context, name, reading.access(), true, &held, *at) {
            return flow;
        }
    }
    let mut keys = context.keys(held, routed);
    keys.prefetch();
    let (mut flow, is_continued, earlier_bytes) = (Flow::Next, *done > 0, context.out.len());
    let max_bytes = if memory::is_pressed() { memory::SMALL_REPLY_BYTES } else { MAX_OUTPUT_BYTES };
    for (name, at) in names.iter().zip(located) {
        // Earlier replies are no reason to give up the instant.
        if (is_continued || context.out.len() - earlier_bytes > max_bytes) && is_full(context) {
            flow = Flow::Full;
            break;
        }
        // Neither a value of the wrong type nor an item that cannot be fetched keeps the others back.
        let send = |keys: &mut Keys, out: &mut Output| _ = reading.send(keys, out, name);
        if let Some(stop) = use_item(context, &mut keys, name, at, reading.access(), send)
            && context.client.request.refusal.take().is_none()
        {
            flow = stop;
            break;
        }
        // Only a change that is noted alone can be replicated without its value.
        if reading.exptime.is_some() {
            keys.note_states();
        }
        *done += 1;
    }
    keys.note_states();
    settle::unlock(context, &mut keys);
    flow
}

/// Whether a `get` has to wait for some of these items from upstream, all of which are fetched at once.
#[cold]
fn need_fetches(context: &mut RequestContext, names: &[&[u8]]) -> bool {
    let (state, client) = (context.state, &mut *context.client);
    let is_needed =
        |name: &&&[u8]| state.needs_fetch(client.db, name, &mut client.request.fetches) == Some(true);
    names.iter().filter(is_needed).count() > 0
}

impl Reading {
    fn access(self) -> Access {
        if self.exptime.is_some() { Access::Update } else { Access::Read }
    }

    /// Writes the item with this `name` to `out`; returns whether there is one.
    #[inline]
    fn send(self, keys: &mut Keys, out: &mut Output, name: &[u8]) -> Result<bool, Fault> {
        let is_sent = item::read(keys, name, self.with_cas, self.exptime.is_some(), |found| {
            let (flags, cas) = (found.client_flags, self.with_cas.then_some(found.cas));
            match found.value {
                Value::Bytes(data) => write::value(out, name, flags, cas, data),
                Value::Shared(data) => write::value_shared(out, name, flags, cas, data),
            }
        })?;
        if let Some(exptime) = self.exptime.filter(|_| is_sent) {
            item::expire(keys, name, item::expiry_ms(exptime, keys.now_ms));
        }
        Ok(is_sent)
    }
}
