//! Forwards memcached requests for items on other nodes.
//!
//! Requests are forwarded unchanged. A `get` of several keys is split by node, and `flush_all` is sent to all
//! nodes.

use super::Progress;
use crate::cluster::metadata::NodeId;
use crate::engine::client::Client;
use crate::engine::context::{Flow, RequestContext};
use crate::engine::memcache::page::Page;
use crate::engine::memcache::{self, part};
use crate::engine::place::forwarded::{
    Forwarded, Part, Parts, Requester, Target, Validation, by_primary, may_read_twice,
};
use crate::engine::place::leased::{self, ItemRead};
use crate::engine::place::order::{self, Grouping, Keyed, When};
use crate::engine::place::owes;
use crate::engine::table::command::Merge;
use crate::state::State;
use crate::state::keyspace::partition::{Partition, PartitionSet};
use crate::state::memcache::Count;
use crate::state::replication::staging::is_worth_staging;
use crate::state::sync::ticket::Ticket;
use shoal_protocol::memcache::binary::{self, Frame, Status};
use shoal_protocol::memcache::{Fault, KeyScratch, Request, Tokens};
use shoal_protocol::resp::Proto;
use smallvec::SmallVec;

/// The opcode of `delete` in the binary protocol.
const DELETE: u8 = 0x04;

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
    if let Request::FlushAll { delay, noreply } = *request {
        return flush_all(context, delay, raw, noreply);
    }
    if context.client.is_peer() {
        return None;
    }
    if tells_of_use(request)
        && let Some(ticket) = await_report(context, request)
    {
        return Some(Flow::Wait(ticket));
    }
    route(context, request, raw, progress.answered())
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
fn route(context: &mut RequestContext, request: &Request, raw: &[u8], answered: usize) -> Option<Flow> {
    let mut scratch = KeyScratch::default();
    let earlier = context.client.pipeline.forwarded.len();
    let flow = match request {
        Request::Get { keys, with_cas } => {
            let verb = if *with_cas { "gets" } else { "get" };
            several(context, *keys, answered, verb, raw)
        }
        Request::Gat { exptime, keys, with_cas } => {
            let verb = if *with_cas { "gats" } else { "gat" };
            several(context, *keys, answered, &format!("{verb} {exptime}"), raw)
        }
        Request::TooLarge { key, evict, noreply } => {
            let flow = if *evict { remove(context, key.decode(&mut scratch)) } else { Some(Flow::Next) };
            if flow == Some(Flow::Next) {
                note_too_large(context);
                super::say(context.out, *noreply, Fault::TooLarge.line());
            }
            flow
        }
        Request::MetaNoop | Request::Version | Request::Invalid(_) | Request::Ignored => None,
        _ => match request.key(&mut scratch) {
            Some(key) => one(context, key, raw, super::writes(request)),
            None => after_all(context),
        },
    };
    if request.noreply() {
        // Not even a failure to forward is reported.
        context.client.pipeline.forwarded[earlier..]
            .iter_mut()
            .for_each(|forwarded| forwarded.is_silent = true);
    }
    flow
}

/// Has a request without a key, such as `stats`, wait until all earlier ones have taken effect.
fn after_all(context: &RequestContext) -> Option<Flow> {
    order::has_unfinished(context.client).then_some(Flow::Contended)
}

/// Forwards a request of the binary protocol, like [`text`].
#[inline]
pub(super) fn binary(context: &mut RequestContext, frame: &Frame, raw: &[u8]) -> Option<Flow> {
    if context.state.cluster.is_on() { route_binary(context, frame, raw) } else { None }
}

#[cold]
fn route_binary(context: &mut RequestContext, frame: &Frame, raw: &[u8]) -> Option<Flow> {
    use binary::Request;
    let is_read = matches!(frame.request, Request::Get { .. });
    context.client.request.item_read = is_read.then_some(ItemRead::Version);
    match (&frame.request, frame.request.key()) {
        (Request::FlushAll { exptime }, _) => flush_all(context, (*exptime).into(), raw, false),
        _ if context.client.is_peer() => None,
        (_, Some(key)) => one(context, key, raw, super::binary::writes(&frame.request)),
        (Request::TooLarge { key, evict: true }, None) => {
            let flow = remove(context, key);
            if flow == Some(Flow::Next) {
                note_too_large(context);
                super::binary::decline(context, frame, Status::TooLarge);
            }
            flow
        }
        (Request::Noop | Request::Version | Request::Ignored, _) => None,
        _ => after_all(context),
    }
}

fn note_too_large(context: &RequestContext) {
    [Count::Requests, Count::StoreTooLarge].into_iter().for_each(|count| context.stats.memcache.add(count));
}

/// Whether this node currently serves `key` of this `partition`.
fn is_served(context: &RequestContext, partition: u8, key: &[u8]) -> bool {
    if !context.state.cluster.leads(partition) {
        let may_read_copies = context.state.cluster.read_leases.allows(context.client.db);
        return context.client.request.item_read.filter(|_| may_read_copies).is_some_and(|read| {
            let guard = context.state.keyspace.try_enter(partition);
            guard.is_some_and(|guard| leased::may_read_item(context, key, read, &[(partition, guard)]))
        });
    }
    // A locked partition may be served here; this is checked again when it is entered.
    let guard = context.state.keyspace.try_enter(partition);
    guard.is_none_or(|guard| guard.is_led() && !context.state.cluster.is_stuck(&guard))
        && context.state.cluster.has_lease()
}

/// The keys of a request, and their partition if they have only one.
struct Items<I> {
    keys: I,
    partition: Option<u8>,
}

impl<'k, I: Iterator<Item = &'k [u8]> + Clone> Keyed for Items<I> {
    fn is_replicated_from_here(&self, state: &State) -> bool {
        self.partition.is_some_and(|number| state.cluster.leads(number) && state.cluster.is_copied(number))
    }

    fn sees_unconfirmed(&self, state: &State) -> bool {
        let may_matter =
            |number: &u8| state.cluster.read_leases.are_granted() && state.cluster.leads(*number);
        self.partition.filter(may_matter).is_some_and(|number| {
            let partition = state.keyspace.try_enter(number);
            partition.is_none_or(|it| self.keys.clone().any(|key| leased::is_unconfirmed(state, &it, key)))
        })
    }

    fn has_home(&self, state: &State, db: usize) -> bool {
        let sharding = state.keyspace.sharding();
        sharding.has_regions(db) && self.keys.clone().any(|key| sharding.home_of(db, key).is_some())
    }

    fn is_combinable(&self, state: &State) -> bool {
        memcache::is_combinable(state)
    }

    fn is_redirected(&self, _: &State, _: &Client) -> bool {
        false
    }
}

impl<'k, I: Iterator<Item = &'k [u8]> + Clone> Items<I> {
    /// When their request may run, and with which others it may be sent.
    fn order(&self, context: &mut RequestContext) -> (When, Grouping) {
        let is_read =
            context.client.request.item_read.is_some() && may_read_twice(context.state, context.client.db);
        let grouping = Grouping { partition: self.partition, is_read };
        let when =
            if order::is_alone(context.client) { When::Now } else { order::when(context, grouping, self) };
        (when, grouping)
    }
}

/// Forwards a request for one key, which may change it if `writes` is set.
fn one(context: &mut RequestContext, key: &[u8], raw: &[u8], writes: bool) -> Option<Flow> {
    let partition = context.state.keyspace.partition_of(context.client.db, key);
    let (when, grouping) = Items { keys: std::iter::once(key), partition: Some(partition) }.order(context);
    match when {
        When::Afterwards => return Some(Flow::Contended),
        // A large value is staged at the replicas on the way of a forwarded request.
        When::Now if is_served(context, partition, key) && !is_worth_staging(raw.len()) => return None,
        When::Now | When::Deferred => {}
    }
    let part = Part { is_recorded: writes, ..part(Target::Partition(partition), raw, !writes) };
    let may_read_copy = leased::may_ask_copy(context) && context.client.request.item_read.is_some();
    let request = push(context, SmallVec::from([part]), Merge::Only);
    (request.may_read_copy, request.grouping) = (may_read_copy, grouping);
    Some(Flow::Next)
}

/// Deletes the old item of an oversized value on another node; the original request cannot be forwarded,
/// because its data was skipped. Uses the binary protocol, in which a key may contain any bytes, including
/// line ends.
fn remove(context: &mut RequestContext, key: &[u8]) -> Option<Flow> {
    let flow = one(context, key, &binary_delete(key), true);
    if flow == Some(Flow::Next)
        && let Some(request) = context.client.pipeline.forwarded.last_mut()
    {
        (request.is_silent, request.is_counted) = (true, false);
    }
    flow
}

/// The request of the binary protocol that deletes `key`, which has at most 250 bytes.
pub(crate) fn binary_delete(key: &[u8]) -> Vec<u8> {
    let len = key.len() as u16;
    [&[binary::MAGIC, DELETE][..], &len.to_be_bytes(), &[0; 4], &u32::from(len).to_be_bytes(), &[0; 12], key]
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
fn several(
    context: &mut RequestContext,
    keys: Tokens,
    answered: usize,
    verb: &str,
    raw: &[u8],
) -> Option<Flow> {
    let (state, db, reads) = (context.state, context.client.db, verb.len() <= "gets".len());
    let mut rest = keys;
    if let (0, Some(only), None) = (answered, rest.next(), rest.next()) {
        return one(context, only, raw, !reads);
    }
    let mut partitions = keys.skip(answered).map(|key| state.keyspace.partition_of(db, key));
    let only = partitions.next().filter(|first| partitions.all(|other| other == *first));
    let (when, grouping) = Items { keys: keys.skip(answered), partition: only }.order(context);
    if when == When::Afterwards {
        return Some(Flow::Contended);
    }
    let may_run_here = |key| {
        let number = state.keyspace.partition_of(db, key);
        let may_tear =
            || state.keyspace.try_enter(number).is_some_and(|partition| may_tear(context, &partition, key));
        // Only a transaction gives the replicas all changes of several partitions, or none.
        is_served(context, number, key)
            && !(state.cluster.read_leases.are_granted() && may_tear())
            && (reads || only.is_some() || !state.cluster.is_copied(number))
    };
    if when == When::Now && keys.skip(answered).all(may_run_here) {
        return None;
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
    let request = push(context, parts, merge);
    request.grouping = grouping;
    request.validation = Validation::of(count).filter(|_| reads && only.is_none());
    Some(Flow::Next)
}

/// Forwards `flush_all` to every node; `None` if it is to run here. One without a delay becomes a transaction (`routing/pending/flush.rs`).
#[cold]
fn flush_all(context: &mut RequestContext, delay: i64, raw: &[u8], noreply: bool) -> Option<Flow> {
    if context.client.is_peer() {
        return None;
    }
    if let Some(flow) = after_all(context) {
        return Some(flow);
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
    let request = push(context, parts, Merge::Same);
    (request.flush, request.is_silent) = (Some(flush), noreply);
    Some(Flow::Next)
}

/// Asks for a `page` of a listing. Its items become part of the present reply.
pub(super) fn page(context: &mut RequestContext, page: Page) {
    let part = part(Target::Partition(page.from.partition as u8), &page.to_request(), true);
    push(context, SmallVec::from([part]), Merge::MoreItems).is_counted = false;
}

fn push<'c>(context: &'c mut RequestContext, parts: Parts, merge: Merge) -> &'c mut Forwarded {
    let (mark, db) = (context.out.mark(), context.client.db);
    context.client.pipeline.order.has_local_part |= owes(&context.state.cluster, &parts);
    let holds = crate::engine::place::messages::holds_events(context, &parts);
    let caller = Requester {
        client: context.client.shared.id,
        db,
        proto: Proto::Resp2,
        holds,
        ..Requester::default()
    };
    context.client.pipeline.push(Forwarded::new(mark, parts, merge, caller))
}
