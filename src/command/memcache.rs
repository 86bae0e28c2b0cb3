//! The memcached commands, which use the same keys as the Redis commands.
//!
//! Values stored through one protocol can be read through the other: an item is a string, and its client
//! flags and CAS version are stored with it ([`Extras`](crate::store::entry::Extras)). Behaviour and messages
//! are those of memcached 1.6, with two exceptions that its protocol permits or does not cover: `decr` does
//! not pad a number that becomes shorter, and reading a key that does not hold a string returns a server
//! error.
//!
//! Invariant: a request that returns anything but [`Flow::Next`] has changed nothing that would be repeated
//! when it is called again.

mod admin;
mod admit;
mod binary;
pub(super) mod combined;
mod delayed;
mod disabled;
mod dump;
mod forward;
mod get;
mod item;
mod meta;
mod permission;
mod stats;
mod unconfirmed;
mod upstream;
mod warm;

use crate::config::features::Features;
use crate::engine::admit::memory::{holds_item, make_room};
use crate::engine::context::{Flow, RequestContext};
use crate::engine::keys::{Keys, Located, Routed};
use crate::engine::place::{is_late, is_misrouted};
use crate::engine::place::{leased, locked};
use crate::engine::record::memcached_errors;
use crate::engine::run::blocking::behind;
use crate::engine::settle;
use crate::engine::table::needs::located;
use crate::state::keyspace::{Held, Keyspace};
use crate::state::memcache::Count;
use crate::state::memcache::watchers::Topic;
use crate::state::transaction::Mode;
use crate::state::warm::Access;
pub(crate) use delayed::flush_due;
pub(crate) use forward::binary_delete;
pub(crate) use item::limits;
use item::{Outcome, Storing, Version};
use shoal_protocol::memcache::binary::{Frame, Request as BinaryRequest, Status};
use shoal_protocol::memcache::{Fault, KeyScratch, Request, WireKey, write};
use shoal_protocol::resp::{Args, Output};
use stats::Form;

/// The memcached version whose behaviour clients may expect.
pub(crate) const MEMCACHED_VERSION: &str = "1.6.45";

/// Size of the output in bytes at which it is sent before processing continues.
const MAX_OUTPUT_BYTES: usize = 1 << 20;

/// The partitions of a request, if a transaction holds them and has found memory for the request (`combined.rs`).
type Lent<'k, 's> = Option<&'k mut Keys<'s>>;

/// The progress of a request that could not be completed yet.
#[derive(Default)]
pub(crate) enum Progress {
    /// The request has not started.
    #[default]
    Fresh,
    /// This many keys have been processed.
    Keys(usize),
    /// A scan of all keys is in progress.
    Walk(dump::Walk),
}

impl Progress {
    /// The number of keys of a `get` that have been answered.
    fn answered(&self) -> usize {
        if let Progress::Keys(count) = *self { count } else { 0 }
    }
}

/// Runs a request, or continues it according to `progress`. `raw` contains its bytes, for forwarding to other
/// nodes.
pub fn call(context: &mut RequestContext, request: &Request, raw: &[u8], progress: &mut Progress) -> Flow {
    if is_full(context) {
        return Flow::Full;
    }
    let features = context.features();
    if !features.are_at_most(Features::MEMORY)
        && let Some(flow) = admit::text(context, features, request)
    {
        return flow;
    }
    if matches!(request, Request::FlushAll { .. }) && admin::keeps_items(context.state) {
        say(context.out, request.noreply(), Fault::FlushRefused.line());
        return Flow::Next;
    }
    if features.any(Features::PROXY)
        && let Some(flow) = upstream::text(context, request, raw, progress)
    {
        return flow;
    }
    if let Some(flow) = forward::text(context, request, raw, progress) {
        return flow;
    }
    if features.any(Features::MEMORY)
        && matches!(request, Request::Store { .. } | Request::MetaSet { .. })
        && holds_item(context)
    {
        return Flow::Contended;
    }
    let flow = if needs_confirmation(context) && !matches!(request, Request::Stats(_) | Request::Dump { .. })
    {
        unconfirmed::text(context, request, raw, progress, |context, progress| {
            let flow = run(context, None, request, progress);
            warm::end_text(context, request, flow)
        })
    } else {
        let flow = run(context, None, request, progress);
        warm::end_text(context, request, flow)
    };
    ran(context, flow)
}

/// Runs a request of the binary protocol, like [`call`].
pub(crate) fn call_binary(
    context: &mut RequestContext,
    frame: &Frame,
    raw: &[u8],
    progress: &mut Progress,
) -> Flow {
    if is_full(context) {
        return Flow::Full;
    }
    let features = context.features();
    if !features.are_at_most(Features::MEMORY)
        && let Some(flow) = admit::binary(context, features, frame)
    {
        return flow;
    }
    if matches!(frame.request, BinaryRequest::FlushAll { .. }) && admin::keeps_items(context.state) {
        binary::decline(context, frame, Status::AuthFailure);
        return Flow::Next;
    }
    if features.any(Features::PROXY)
        && let Some(flow) = upstream::binary(context, frame, raw)
    {
        return flow;
    }
    if let Some(flow) = forward::binary(context, frame, raw) {
        return flow;
    }
    if features.any(Features::MEMORY)
        && matches!(frame.request, BinaryRequest::Store { .. })
        && holds_item(context)
    {
        return Flow::Contended;
    }
    let flow = if needs_confirmation(context) {
        unconfirmed::binary(context, frame, raw, |context| {
            let flow = binary::run(context, None, frame, progress);
            warm::end_binary(context, frame, flow)
        })
    } else {
        let flow = binary::run(context, None, frame, progress);
        warm::end_binary(context, frame, flow)
    };
    ran(context, flow)
}

/// Whether the connection's replies may have to wait for replicas, or for the log.
#[inline]
fn needs_confirmation(context: &RequestContext) -> bool {
    context.state.confirms_replies() && !context.client.is_peer()
}

/// Whether to send the output before writing more. The reply to a forwarded request is always sent as a
/// whole.
#[inline]
fn is_full(context: &RequestContext) -> bool {
    // Changes take memory until the replicas and the log have them, and replies until they are sent.
    let holds_memory = crate::memory::is_pressed()
        && (context.out.len() > crate::memory::SMALL_REPLY_BYTES
            || crate::memory::is_short() && !context.client.conditions.waits.is_empty());
    (context.out.len() >= MAX_OUTPUT_BYTES || holds_memory) && !context.client.is_peer()
}

fn ran(context: &mut RequestContext, flow: Flow) -> Flow {
    if flow == Flow::Next {
        context.stats.memcache.add(Count::Requests);
    }
    flow
}

/// Whether there is memory for a new item, which it may evict others for.
#[inline]
fn has_room(context: &mut RequestContext, lent: &Lent) -> bool {
    lent.is_some() || make_room(context)
}

/// Whether a request may modify data.
fn writes(request: &Request) -> bool {
    match request {
        Request::MetaGet(meta) => meta.has(b'N') || meta.has(b'T'),
        Request::Store { .. }
        | Request::Arith { .. }
        | Request::Touch { .. }
        | Request::Delete { .. }
        | Request::Gat { .. }
        | Request::MetaSet { .. }
        | Request::MetaDelete(_)
        | Request::MetaArith { .. }
        | Request::FlushAll { .. }
        | Request::TooLarge { .. } => true,
        _ => false,
    }
}

fn run<'s>(
    context: &mut RequestContext<'s, '_>,
    lent: Lent<'_, 's>,
    request: &Request,
    progress: &mut Progress,
) -> Flow {
    match *request {
        Request::Get { keys, with_cas } => get::get(context, lent, keys, with_cas, None, progress),
        Request::Gat { exptime, keys, with_cas } => {
            get::get(context, lent, keys, with_cas, Some(exptime), progress)
        }
        Request::Store { store, data } => {
            let storing = Storing {
                verb: store.verb,
                data,
                client_flags: store.flags,
                exptime: store.exptime,
                compare: store.cas,
                version: Version::Later,
                invalidate: false,
                vivify: false,
            };
            item::store(context, lent, store.key, &storing, |out, stored| {
                let line = stored.map_or_else(Fault::line, |stored| line(stored.outcome));
                say(out, store.noreply, line);
            })
        }
        Request::Arith { key, delta, decr, noreply } => {
            on_key(context, lent, key, Access::Update, |keys, out| {
                match item::count(keys, key, delta, decr, 0) {
                    Err(fault) => say(out, noreply, fault.line()),
                    Ok(Err(why)) => {
                        item::note_uncounted(keys.stats(), why, decr);
                        say(out, noreply, write::NOT_FOUND);
                    }
                    Ok(Ok(_)) if noreply => {}
                    Ok(Ok(sum)) => write::number(out, sum),
                }
            })
        }
        Request::Touch { key, exptime, noreply } => {
            on_key(context, lent, key, Access::Update, |keys, out| {
                let touched = item::touch(keys, key, exptime);
                say(out, noreply, if touched { write::TOUCHED } else { write::NOT_FOUND });
            })
        }
        Request::Delete { key, noreply } => on_key(context, lent, key, Access::Delete, |keys, out| {
            let deleted = item::delete(keys, key, "delete");
            say(out, noreply, if deleted { write::DELETED } else { write::NOT_FOUND });
        }),
        Request::MetaGet(ref meta) => meta::get(context, lent, meta),
        Request::MetaSet { ref meta, verb, data } => meta::set(context, lent, meta, verb, data),
        Request::MetaDelete(ref meta) => meta::delete(context, lent, meta),
        Request::MetaArith { ref meta, decr } => meta::arith(context, lent, meta, decr),
        Request::MetaDebug(ref key) => meta::debug(context, lent, key),
        Request::TooLarge { ref key, evict, noreply } => too_large(context, key, evict, noreply),
        Request::Dump { format, has_items } => dump::keys(context, format, has_items, progress),
        Request::Stats(words) => stats::stats(context, Form::Text, words, progress),
        Request::FlushAll { delay, noreply } => {
            let flow = admin::flush_all(context, lent, delay);
            if flow == Flow::Next {
                say(context.out, noreply, write::OK);
            }
            flow
        }
        _ => {
            admin::run(context, request);
            Flow::Next
        }
    }
}

/// Enters the partition of `key`, calls `work`, leaves the partition and serves the clients that waited for
/// the changes. Does nothing if the partition is locked, or the item is being fetched from upstream.
///
/// Whatever changes the item also writes the reply in `work`, as the two are recorded together: see
/// `state/replication/completions.rs`.
#[inline]
fn on_key<'s>(
    context: &mut RequestContext<'s, '_>,
    lent: Lent<'_, 's>,
    key: &[u8],
    access: Access,
    work: impl FnOnce(&mut Keys<'s>, &mut Output),
) -> Flow {
    let (is_lent, mut own) = (lent.is_some(), None);
    let keys = match lent {
        Some(keys) => keys,
        None => match enter(context, key, access) {
            Ok(keys) => own.insert(keys),
            Err(flow) => return flow,
        },
    };
    if let Some(flow) = use_item(context, keys, key, 0, access, work) {
        return flow;
    }
    keys.note_states();
    if !is_lent {
        if context.client.is_peer() && context.out.len() > Output::SHARE_MIN {
            keys.note_read(context.client, key, Args::new(&[], &[]));
        }
        settle::unlock(context, keys);
    }
    Flow::Next
}

/// Enters the partition of `key`, unless the request has to wait.
#[inline(always)]
fn enter<'s>(context: &mut RequestContext<'s, '_>, key: &[u8], access: Access) -> Result<Keys<'s>, Flow> {
    let stamp = context.state.keyspace.sharding_stamp();
    let located = locate(context, key, stamp);
    let guard = context.state.keyspace.try_enter(located.partition);
    let Some(guard) = guard.filter(|_| context.state.keyspace.sharding_stamp() == stamp) else {
        return Err(Flow::Contended);
    };
    let held = Held::inline([(located.partition, guard)]);
    match obstacle(context, key, access, false, &held, 0) {
        Some(flow) => Err(flow),
        None => Ok(context.keys(held, Routed::inline([located]))),
    }
}

/// Where `key` lies under the sharding with this `stamp`.
#[inline(always)]
fn locate(context: &RequestContext, key: &[u8], stamp: u64) -> Located {
    let mut located = located(key, context.client.request.located);
    if !Keyspace::is_by_slot(stamp) {
        located.partition = context.state.keyspace.correct(context.client.db, key, located.partition);
    }
    located
}

/// Why `key` cannot be used here now, if there is a reason. Its partition has the index `at` among the `held` ones.
#[inline(always)]
fn obstacle(
    context: &mut RequestContext,
    key: &[u8],
    access: Access,
    is_one_of_several: bool,
    held: &Held<'_>,
    at: usize,
) -> Option<Flow> {
    let (state, cluster, (number, partition)) = (context.state, &context.state.cluster, &held[at]);
    let may_run = if cluster.is_on() && !partition.is_led() {
        let may_read = |read| leased::may_read_item(context, key, read, std::array::from_ref(&held[at]));
        context.client.request.item_read.is_some_and(may_read)
    } else {
        let is_stale = || is_late(context.client, partition) || is_misrouted(state, context.client);
        let may_tear = || is_one_of_several && forward::may_tear(context, partition, key);
        !cluster.is_on()
            || (!is_stale() && cluster.has_lease() && !cluster.is_stuck(partition) && !may_tear())
    };
    if !may_run {
        context.client.refuse();
        return Some(Flow::Contended);
    }
    if partition.is_misfiled() {
        return Some(locked::await_refiling(held));
    }
    if access != Access::Read
        && partition.promises.may_exist()
        && let Some(ticket) = behind::of_item(partition, context.client.db, key)
    {
        return Some(Flow::Wait(ticket));
    }
    partition.ledger()?;
    let mode = if access == Access::Read { Mode::Read } else { Mode::Write };
    locked::await_item(state, context.client, (*number, key), mode, is_one_of_several, held).map(Flow::Wait)
}

/// Calls `work` for `key`, unless its item has to be fetched from upstream. Its partition has the index `at` among those of `keys`.
#[inline(always)]
fn use_item<'s>(
    context: &mut RequestContext<'s, '_>,
    keys: &mut Keys<'s>,
    key: &[u8],
    at: usize,
    access: Access,
    work: impl FnOnce(&mut Keys<'s>, &mut Output),
) -> Option<Flow> {
    let partition = &keys.held()[at].1;
    let is_copy = context.state.cluster.is_on() && !partition.is_led();
    if partition.counts_requests() {
        partition.count_request(context.client.db, key, false);
        context.state.regions.growth.look();
    }
    if context.state.warm.is_on()
        && let Some(flow) = warm::load(context.client, keys, key, access)
    {
        return Some(flow);
    }
    let watchers = &context.state.memcache.watchers;
    if watchers.want(Topic::Fetchers) {
        watchers.fetched(&context.client.shared, key, keys.peek(key));
    }
    let mut before = None;
    if is_copy {
        debug_assert!(access == Access::Read);
        context.stats.local_reads.add(1);
        (keys.looks_only, before) = (true, keys.item_use(key));
    }
    work(keys, context.out);
    keys.looks_only = false;
    if let Some(before) = before {
        keys.report_item_use(key, before);
    }
    None
}

/// Rejects a value that is too large. With `evict`, deletes the existing item, which the client could mistake
/// for the new one.
fn too_large(context: &mut RequestContext, key: &WireKey, evict: bool, noreply: bool) -> Flow {
    let mut scratch = KeyScratch::default();
    let key = key.decode(&mut scratch);
    if !refuse_large(context, key, evict) {
        return Flow::Contended;
    }
    say(context.out, noreply, Fault::TooLarge.line());
    Flow::Next
}

/// Deletes the existing item if necessary and counts the rejected value; returns false if the partition is
/// locked.
fn refuse_large(context: &mut RequestContext, key: &[u8], evict: bool) -> bool {
    let discard = |keys: &mut Keys, _: &mut Output| warm::discard_refused(keys, key);
    if evict && on_key(context, None, key, Access::Replace, discard) != Flow::Next {
        return false;
    }
    context.stats.memcache.add(Count::StoreTooLarge);
    let watchers = &context.state.memcache.watchers;
    if watchers.want(Topic::Mutations) {
        watchers.stored(&context.client.shared, key, "set", "too_large", 0, 0);
    }
    true
}

/// Writes a line unless the request has `noreply`. An error is written all the same: the client's node drops it once it has
/// counted it.
#[inline]
fn say(out: &mut Output, noreply: bool, line: &[u8]) {
    if !noreply || memcached_errors::message(line).is_some() {
        out.raw(line);
    }
}

fn line(outcome: Outcome) -> &'static [u8] {
    match outcome {
        Outcome::Stored => write::STORED,
        Outcome::NotStored => write::NOT_STORED,
        Outcome::Exists => write::EXISTS,
        Outcome::NotFound => write::NOT_FOUND,
    }
}
