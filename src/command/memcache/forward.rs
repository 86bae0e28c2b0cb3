//! Forwards memcached requests for items on other nodes.
//!
//! Requests are forwarded unchanged. A `get` of several keys is split by node, and `flush_all` is sent to all
//! nodes.

use super::Progress;
use crate::cluster::metadata::NodeId;
use crate::engine::context::{Flow, RequestContext};
use crate::engine::memcache::page::Page;
use crate::engine::memcache::{DELETE, part};
use crate::engine::place::await_transactions;
use crate::engine::place::forwarded::{
    Forwarded, Part, Parts, Requester, Target, Validation, by_primary, may_read_twice,
};
use crate::engine::place::leased::{self, ItemRead};
use crate::engine::place::{owes, waves};
use crate::engine::table::command::Merge;
use crate::state::keyspace::Held;
use crate::state::keyspace::partition::{Partition, PartitionSet};
use crate::state::memcache::Count;
use crate::state::replication::staging::is_worth_staging;
use crate::state::sync::ticket::Ticket;
use crate::state::transaction::Mode;
use shoal_protocol::memcache::binary::{self, Frame, Status};
use shoal_protocol::memcache::{Fault, KeyScratch, Request, Tokens};
use shoal_protocol::resp::Proto;
use smallvec::SmallVec;

/// Forwards a request of the text protocol, whose bytes are `raw`; `None` if it is to run on this node. Keys that this node has
/// already answered are not forwarded.
#[inline]
pub(super) fn text(
    context: &mut RequestContext,
    request: &Request,
    raw: &[u8],
    progress: &Progress,
) -> Option<Flow> {
    if !context.state.cluster.is_on() {
        return None;
    }
    context.client.request.item_read = item_read(request);
    if context.client.is_peer() {
        return None;
    }
    if tells_of_use(request)
        && let Some(ticket) = await_report(context, request)
    {
        return Some(Flow::Wait(ticket));
    }
    if matches!(request, Request::Gat { .. }) && waves::items::is_wide_change_held(context, raw) {
        return Some(Flow::Contended);
    }
    route(context, request, raw, progress.answered()).then_some(Flow::Next)
}

/// What a request shows of its items, if a copy may answer it.
fn item_read(request: &Request) -> Option<ItemRead> {
    let with_cas = match request {
        Request::Get { with_cas, .. } => *with_cas,
        Request::MetaGet(meta) if !meta.has(b'R') && !super::writes(request) && !tells_of_use(request) => {
            meta.has(b'c')
        }
        _ => return None,
    };
    Some(if with_cas { ItemRead::Version } else { ItemRead::Value })
}

/// Whether a request tells if, or when, its item was read.
fn tells_of_use(request: &Request) -> bool {
    match request {
        Request::MetaGet(meta) => meta.has(b'h') || meta.has(b'l'),
        _ => matches!(request, Request::MetaDebug(_)),
    }
}

#[cold]
fn await_report(context: &RequestContext, request: &Request) -> Option<Ticket> {
    let (keyspace, mut scratch) = (&context.state.keyspace, KeyScratch::default());
    let key = request.key(&mut scratch)?;
    let partition = keyspace.try_enter(keyspace.partition_of(context.client.db, key))?;
    leased::await_report(context, key, &partition)
}

#[cold]
fn route(context: &mut RequestContext, request: &Request, raw: &[u8], answered: usize) -> bool {
    let mut scratch = KeyScratch::default();
    let earlier = context.client.pipeline.forwarded.len();
    let is_forwarded = match request {
        Request::Get { keys, with_cas } => {
            let verb = if *with_cas { "gets" } else { "get" };
            several(context, *keys, answered, verb, raw)
        }
        Request::Gat { exptime, keys, with_cas } => {
            let verb = if *with_cas { "gats" } else { "gat" };
            several(context, *keys, answered, &format!("{verb} {exptime}"), raw)
        }
        Request::TooLarge { key, evict, noreply } => {
            let gone = !evict || remove(context, key.decode(&mut scratch));
            if gone {
                note_too_large(context);
                super::say(context.out, *noreply, Fault::TooLarge.line());
            }
            gone
        }
        _ => request.key(&mut scratch).is_some_and(|key| one(context, key, raw, super::writes(request))),
    };
    if request.noreply() {
        // Not even a failure to forward is reported.
        context.client.pipeline.forwarded[earlier..]
            .iter_mut()
            .for_each(|forwarded| forwarded.is_silent = true);
    }
    is_forwarded
}

/// Forwards a request of the binary protocol, like [`text`].
#[inline]
pub(super) fn binary(context: &mut RequestContext, frame: &Frame, raw: &[u8]) -> bool {
    context.state.cluster.is_on() && route_binary(context, frame, raw)
}

#[cold]
fn route_binary(context: &mut RequestContext, frame: &Frame, raw: &[u8]) -> bool {
    let is_read = matches!(frame.request, binary::Request::Get { .. });
    context.client.request.item_read = is_read.then_some(ItemRead::Version);
    match (&frame.request, frame.request.key()) {
        _ if context.client.is_peer() => false,
        (_, Some(key)) => one(context, key, raw, super::binary::writes(&frame.request)),
        (binary::Request::TooLarge { key, evict: true }, None) => {
            let gone = remove(context, key);
            if gone {
                note_too_large(context);
                super::binary::decline(context, frame, Status::TooLarge);
            }
            gone
        }
        _ => false,
    }
}

fn note_too_large(context: &RequestContext) {
    [Count::Requests, Count::StoreTooLarge].into_iter().for_each(|count| context.stats.memcache.add(count));
}

/// Whether this node currently serves `key` of this `partition`, and no forwarded request has to run first.
fn is_served(context: &RequestContext, partition: u8, key: &[u8]) -> bool {
    if !context.state.cluster.leads(partition) {
        let may_read_copies = context.state.cluster.read_leases.allows(context.client.db);
        return context.client.request.item_read.filter(|_| may_read_copies).is_some_and(|read| {
            let guard = context.state.keyspace.try_enter(partition);
            guard.is_some_and(|guard| leased::may_read_item(context, key, read, &[(partition, guard)]))
        });
    }
    !context.client.pipeline.queues_own()
        // A locked partition may be served here; this is checked again when it is entered.
        && context.state.keyspace.try_enter(partition).is_none_or(|guard| guard.is_led() && !context.state.cluster.is_stuck(&guard))
        && context.state.cluster.has_lease()
}

/// Forwards a request for one key, which may change it if `writes` is set.
fn one(context: &mut RequestContext, key: &[u8], raw: &[u8], writes: bool) -> bool {
    let partition = context.state.keyspace.partition_of(context.client.db, key);
    let wave = if writes { waves::items::of_change(context, raw, partition) } else { 0 };
    // A large value is staged at the replicas on the way of a forwarded request.
    let elsewhere = wave > 0 || !is_served(context, partition, key) || is_worth_staging(raw.len());
    if elsewhere {
        let part = Part { is_recorded: writes, ..part(Target::Partition(partition), raw, !writes) };
        let may_read_copy = leased::may_ask_copy(context) && context.client.request.item_read.is_some();
        push(context, SmallVec::from([part]), Merge::Only, wave).may_read_copy = may_read_copy;
    } else if writes {
        waves::items::note_own_change(context, raw, partition);
    }
    elsewhere
}

/// Deletes the old item of an oversized value on another node; the original request cannot be forwarded,
/// because its data was skipped. Uses the binary protocol, in which a key may contain any bytes, including
/// line ends.
fn remove(context: &mut RequestContext, key: &[u8]) -> bool {
    let elsewhere = one(context, key, &binary_delete(key), true);
    if elsewhere && let Some(request) = context.client.pipeline.forwarded.last_mut() {
        (request.is_silent, request.is_counted) = (true, false);
    }
    elsewhere
}

/// The request of the binary protocol that deletes `key`, which has at most 250 bytes.
pub(crate) fn binary_delete(key: &[u8]) -> Vec<u8> {
    let len = key.len() as u16;
    [
        &[binary::MAGIC, DELETE[0]][..],
        &len.to_be_bytes(),
        &[0; 4],
        &u32::from(len).to_be_bytes(),
        &[0; 12],
        key,
    ]
    .concat()
}

/// Whether a client's `get` of several keys would see a change of `key` that a replica lacks. Only a forwarded one can wait for that under
/// locks.
pub(super) fn may_tear(context: &RequestContext, partition: &Partition, key: &[u8]) -> bool {
    context.client.request.item_read.is_some()
        && !context.client.is_peer()
        && leased::is_unconfirmed(context.state, partition, key)
}

/// Forwards a `get` of the keys after the first `answered` ones.
fn several(context: &mut RequestContext, keys: Tokens, answered: usize, verb: &str, raw: &[u8]) -> bool {
    let (state, db, reads) = (context.state, context.client.db, verb.len() <= "gets".len());
    let mut rest = keys;
    if let (0, Some(only), None) = (answered, rest.next(), rest.next()) {
        return one(context, only, raw, !reads);
    }
    let may_run_here = |key| {
        let number = state.keyspace.partition_of(db, key);
        let may_tear =
            || state.keyspace.try_enter(number).is_some_and(|partition| may_tear(context, &partition, key));
        is_served(context, number, key) && !(state.cluster.read_leases.are_granted() && may_tear())
    };
    if keys.skip(answered).all(may_run_here) {
        return false;
    }
    let (map, mut count) = (state.cluster.local_map(), 0);
    let mut by_node: Vec<(NodeId, u8, Vec<u8>, Vec<usize>)> = Vec::new();
    for key in keys.skip(answered) {
        let partition = state.keyspace.partition_of(db, key);
        let node = map.primary(partition).unwrap_or_default();
        let at = by_node.iter().position(|(other, ..)| *other == node).unwrap_or_else(|| {
            by_node.push((node, partition, verb.into(), Vec::new()));
            by_node.len() - 1
        });
        by_node[at].2.push(b' ');
        by_node[at].2.extend_from_slice(key);
        by_node[at].3.push(count);
        count += 1;
    }
    let is_one = by_node.len() == 1;
    let parts: Parts = by_node
        .into_iter()
        .map(|(_, partition, mut line, places)| {
            line.extend_from_slice(b"\r\n");
            let line = if is_one && answered == 0 { raw } else { &line };
            Part {
                places,
                is_recorded: !reads && count == 1,
                ..part(Target::Partition(partition), line, reads)
            }
        })
        .collect();
    let merge = if is_one { Merge::Only } else { Merge::Items };
    let validation = Validation::of(state, count).filter(|_| reads);
    let is_optimistic = may_read_twice(state, db);
    push(context, parts, merge, 0).validation = validation.map(|usual| Validation { is_optimistic, ..usual });
    // Later requests must not overtake it.
    context.client.pipeline.ends_batch |= validation.is_some() && !is_optimistic;
    context.client.pipeline.waves.has_wide = true;
    true
}

/// Sends `flush_all` to every node, which deletes the items of its partitions immediately or after the delay.
/// `None` if it is to run here.
#[cold]
pub(super) fn flush_all(context: &mut RequestContext, delay: i64, raw: &[u8], noreply: bool) -> Option<Flow> {
    if !context.state.cluster.is_on() {
        return None;
    }
    if let Some(peer) = context.client.peer() {
        // One with a delay has no cover, and changes nothing yet.
        peer.cover?;
        return await_transactions(context, Mode::Write, &Held::new());
    }
    if context.client.pipeline.waves.last > 0 || waves::items::is_wide_change_held(context, raw) {
        return Some(Flow::Contended);
    }
    let flush = match context.state.regions.flushes.begin() {
        Ok(flush) => flush,
        Err(ticket) => return Some(Flow::Wait(ticket)),
    };
    let parts = if super::admin::flush_ms(delay, context.clock.unix_ms).is_none() {
        let shares = by_primary(PartitionSet::ALL, &context.state.cluster.map());
        shares.into_values().map(|share| part(Target::Partitions(share), raw, false)).collect()
    } else {
        let nodes = context.state.cluster.serving_nodes();
        nodes.into_iter().map(|node| part(Target::Node(node), raw, false)).collect()
    };
    let request = push(context, parts, Merge::Same, 0);
    (request.flush, request.is_silent) = (Some(flush), noreply);
    Some(Flow::Next)
}

/// Asks for a `page` of a listing. Its items become part of the present reply.
pub(super) fn page(context: &mut RequestContext, page: Page) {
    let part = part(Target::Partition(page.from.partition as u8), &page.to_request(), true);
    push(context, SmallVec::from([part]), Merge::MoreItems, 0).is_counted = false;
}

/// Forwards a request, in this `wave` at the earliest.
fn push<'c>(context: &'c mut RequestContext, parts: Parts, merge: Merge, wave: u16) -> &'c mut Forwarded {
    let (mark, db) = (context.out.mark(), context.client.db);
    context.client.pipeline.has_local_part |= owes(&context.state.cluster, &parts);
    let holds = crate::engine::place::messages::holds_events(context, &parts);
    let caller = Requester {
        client: context.client.shared.id,
        db,
        proto: Proto::Resp2,
        holds,
        ..Requester::default()
    };
    let wave = waves::items::of_forwarded(context, &parts, wave);
    context.client.pipeline.push(Forwarded { wave, ..Forwarded::new(mark, parts, merge, caller) })
}
