//! Runs a part of a forwarded request on the client's own node, as if another node had sent it.

use super::dedup::{Forgotten, recall};
use super::network;
use super::{Run, proto, why_refused};
use crate::cluster::link::CallError;
use crate::engine::client::{Caller, Peer};
use crate::engine::client::{Client, Multi, Watching};
use crate::engine::context::{Flow, Prefetched, RequestContext};
use crate::engine::keys::tracking::Tracked;
use crate::engine::place::forwarded::{Form, Forwarded, Part, Target};
use crate::engine::place::watch;
use crate::engine::record::report::{self, Detail};
use crate::engine::{self, table};
use crate::state::replication::completions::Attempt;
use crate::transport::data::FORGOTTEN;
use crate::worker::run_memcache;
use crate::worker::{Buffers, Worker, on_stack};
use bytes::Bytes;
use shoal_protocol::resp::{Output, OwnedArgs};
use std::rc::Rc;
use std::sync::Arc;

/// Initial capacity per key for the answer to a part of several keys.
const GUESSED_BYTES: usize = 96;
/// Maximum number of keys for which capacity is reserved ahead.
const GUESSED_KEYS: usize = 32;

/// What a part does if it cannot run at once.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum IfBlocked {
    Waits,
    /// It counts as refused, so its future is ready when it is first polled.
    GivesUp,
}

/// Runs a part on this node. The error says whether this node no longer serves the keys, or cannot tell whether the part
/// has run before.
pub(super) async fn run_here(
    worker: &Rc<Worker>,
    client: &mut Client,
    request: &Forwarded,
    part: &Part,
    run: Run,
    if_blocked: IfBlocked,
) -> Result<Vec<u8>, CallError> {
    let mut out = Output::with_capacity(proto(request), part.places.len().min(GUESSED_KEYS) * GUESSED_BYTES);
    // The client acts as a peer for this part. Its state may belong to later requests by now, and is restored below.
    let db = std::mem::replace(&mut client.db, request.db);
    let multi = client.multi.take();
    let fetches = std::mem::take(&mut client.request.fetches);
    // A later request of the pipeline may be between two of its slices.
    let progress = client.request.progress.take();
    let cover = match part.target {
        Target::Partitions(partitions) => Some(partitions),
        Target::Partition(_) | Target::Node(_) => None,
    };
    let regions = if matches!(part.target, Target::Node(_)) { None } else { Some(request.sharding.version) };
    let as_peer = |attempt| {
        Caller::Peer(Peer { cover, regions, attempt, holds: request.caller.holds, ..Peer::default() })
    };
    let caller = std::mem::replace(&mut client.caller, as_peer(run.attempt));
    let caching = client.tracking.as_ref().map(|tracked| tracked.caching);
    // Whether the lease still has to be checked for an earlier write.
    let was_due = client.conditions.lease.is_due;
    let horizon = client.request.horizon;
    let with_head = request.head().map(|head| [&[head], &part.requests[..]].concat());
    let mut is_forgotten = false;
    let mut earlier = std::mem::take(&mut client.report);
    loop {
        client.report.begin(Detail::wanted(&worker.state));
        // A `get` of many keys may have been partly answered before it met a locked partition.
        out.clear();
        if let Some(tracked) = &mut client.tracking {
            tracked.remember_if(request.caller.tracker.is_some());
        }
        // The part may have waited for longer than a lease lasts.
        client.conditions.lease.begin(&worker.state.cluster);
        let again = run.again(part);
        client.caller = as_peer(run.attempt);
        let recalled = recall(&worker.state, client, &mut out, again);
        // A local answer cannot get lost on a link, so it needs no record.
        if let Some(peer) = client.peer_mut() {
            peer.attempt = Attempt::default();
        }
        let flow = match recalled {
            Ok(Some(flow)) => flow,
            Ok(None) => worker.with_site(client, &mut out, |context| {
                report::capture(context, part.form == Form::Memcached, |context| match part.form {
                    Form::Memcached => run_memcache::run_one(context, &part.requests[0].as_args()[0]),
                    form => run_all(
                        context,
                        form == Form::Transaction,
                        with_head.as_deref().unwrap_or(&part.requests),
                    ),
                })
            }),
            Err(Forgotten) => {
                is_forgotten = true;
                break;
            }
        };
        let flow = match flow {
            flow if flow != Flow::Next && if_blocked == IfBlocked::GivesUp => {
                client.refuse();
                break;
            }
            Flow::OnStack => Box::pin(run_as_proxy(worker, client, request, part, &mut out)).await,
            flow => flow,
        };
        if client.is_refused() {
            break;
        }
        match flow {
            Flow::Next => break,
            _ if client.shared.has_given_up() || (client.shared.has_withdrawn() && part.is_attempt()) => {
                client.refuse();
                break;
            }
            Flow::Reserved if client.request.fetches.are_awaited() => client.request.fetches.ended().await,
            Flow::Reserved => {
                client.request.horizon.get_or_insert_with(|| worker.state.cluster.horizon());
                network::released(&worker.state).await;
            }
            _ => worker.give_way().await,
        }
    }
    client.request.horizon = horizon;
    let mut refused = client.is_refused();
    let why = client.peer().filter(|peer| peer.strayed.is_some() || peer.is_misrouted).map(why_refused);
    client.db = db;
    client.caller = caller;
    client.multi = multi;
    client.request.fetches = fetches;
    client.request.progress = progress;
    if let (Some(tracked), Some(caching)) = (&mut client.tracking, caching) {
        tracked.caching = caching;
    }
    // What was read is up to date if the lease has lasted until now. Check before waiting for others, as the
    // lease may lapse then.
    let in_time = client.conditions.lease.passes(&worker.state.cluster);
    client.conditions.lease.is_due = was_due;
    if !in_time {
        // A read is simply retried. A write has happened, so its reply has to depend on the lease.
        if part.is_repeatable {
            refused = true;
        } else {
            client.conditions.lease.is_due = true;
        }
    }
    if !refused {
        earlier.append(&client.report);
    }
    client.report = earlier;
    if is_forgotten {
        return Err(CallError::Refused(Bytes::from_static(FORGOTTEN.as_bytes())));
    }
    if let Some(why) = why {
        return Err(CallError::Refused(Bytes::from_static(why.as_bytes())));
    }
    if refused { Err(CallError::Full) } else { Ok(out.take_bytes()) }
}

/// Runs scripts, which may pause, on a separate stack. A proxy client acts for `client`, which may disconnect
/// before they end.
async fn run_as_proxy(
    worker: &Rc<Worker>,
    client: &mut Client,
    request: &Forwarded,
    part: &Part,
    out: &mut Output,
) -> Flow {
    debug_assert!(request.required().is_none(), "a watched script is a distributed transaction");
    let mut proxy = Client::for_peer(&worker.state);
    proxy.db = request.db;
    proxy.author = client.author;
    // With the version of the regions, the script is refused if its keys have moved apart, and then runs as a distributed
    // transaction.
    proxy.caller = Caller::Peer(Peer {
        regions: client.peer().and_then(|peer| peer.regions),
        holds: request.caller.holds,
        ..Peer::default()
    });
    proxy.report.begin(client.report.detail);
    proxy.user = Arc::clone(&client.user);
    proxy.no_touch = client.no_touch;
    proxy.imports = client.imports;
    proxy.tracking = request.caller.tracker.clone().map(|tracker| {
        let mut tracked = Tracked { tracker, caching: false };
        tracked.remember_if(true);
        tracked
    });
    proxy.request.fetches = std::mem::take(&mut client.request.fetches);
    let reply = std::mem::take(out);
    let is_transaction = part.form == Form::Transaction;
    let (proxy, reply, flow) =
        run_on_stack(Rc::clone(worker), proxy, reply, is_transaction, part.requests.to_vec()).await;
    *out = reply;
    client.conditions.append(proxy.conditions);
    client.report.append(&proxy.report);
    client.caller = proxy.caller;
    client.request.fetches = proxy.request.fetches;
    flow
}

/// Runs the requests of a part for `client` on a separate stack; returns `client` and `out` with the result.
pub(crate) async fn run_on_stack(
    worker: Rc<Worker>,
    mut client: Client,
    mut out: Output,
    is_transaction: bool,
    requests: Vec<OwnedArgs>,
) -> (Client, Output, Flow) {
    let node = Rc::clone(&worker);
    let work = move |buffers: &mut Buffers, pause: &dyn Fn()| {
        buffers.clock.sync();
        let state = &*node.state;
        let stats = node.stats();
        let clock = &mut buffers.clock;
        let mut context =
            RequestContext { state, stats, client: &mut client, out: &mut out, clock, pause: Some(pause) };
        let flow =
            report::capture(&mut context, false, |context| run_all(context, is_transaction, &requests));
        (client, out, flow)
    };
    // Boxed, as a coroutine's closure may have at most 1 KB, and a client is about that large.
    on_stack::run(worker, Box::new(work)).await
}

/// Runs the requests of a part.
pub(crate) fn run_all(context: &mut RequestContext, is_transaction: bool, requests: &[OwnedArgs]) -> Flow {
    if !is_transaction {
        return requests
            .first()
            .map_or(Flow::Next, |args| engine::call(context, args.as_args(), &Prefetched::default()));
    }
    let split = watch::split_required(requests);
    let mut multi = Multi { aborted: split.is_none(), ..Multi::default() };
    let (elsewhere, queue) = split.unwrap_or_default();
    for args in queue {
        multi.bytes += args.memory();
        match table::find(args.as_args()) {
            Ok(row) => multi.queue.push((row, args.clone())),
            Err(_) => multi.aborted = true,
        }
    }
    context.client.multi = Some(multi);
    let exec = OwnedArgs::from_iter([b"EXEC".as_slice()]);
    // At its own node, the client may have begun to watch keys for its next transaction.
    let later =
        std::mem::replace(&mut context.client.watching, Watching { elsewhere, ..Watching::default() });
    let flow = engine::call(context, exec.as_args(), &Prefetched::default());
    context.client.watching = later;
    if flow != Flow::Next {
        // The transaction runs again from the start. Meanwhile `client` may act for other clients, whose
        // requests would be queued.
        context.client.multi = None;
    }
    flow
}
