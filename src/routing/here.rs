//! Runs a part of a forwarded request on the client's own node, as if another node had sent it.

use super::dedup::{Again, Forgotten, recall};
use super::{Run, proto, why_refused};
use crate::cluster::link::CallError;
use crate::engine::client::{Caller, Client, Multi, Peer};
use crate::engine::context::{Flow, Prefetched, RequestContext};
use crate::engine::place::forwarded::{Form, Forwarded, Part, Target};
use crate::engine::place::watch;
use crate::engine::record::report::{self, Detail, Report};
use crate::engine::settle::Conditions;
use crate::engine::{self, table};
use crate::state::replication::completions::Attempt;
use crate::transport::data::FORGOTTEN;
use crate::worker::run_memcache;
use crate::worker::{Buffers, Worker, on_stack};
use bytes::Bytes;
use shoal_protocol::resp::{Output, OwnedArgs};
use std::rc::Rc;

/// Initial capacity per key for the answer to a part of several keys.
const GUESSED_BYTES: usize = 96;
/// Maximum number of keys for which capacity is reserved ahead.
const GUESSED_KEYS: usize = 32;

/// A part on its way through this node's engine.
struct LocalRun<'a> {
    request: &'a Forwarded,
    part: &'a Part,
    proxy: Client,
    out: Output,
}

/// The answer to a part, and what it depends on.
pub(super) struct LocalAnswer {
    pub(super) bytes: Vec<u8>,
    pub(super) report: Report,
    pub(super) conditions: Conditions,
}

/// Runs a part of a request of `connection`. It fails like a call to another node: if this node no longer serves the
/// keys, or cannot tell whether the part has run before.
pub(super) async fn run_here(
    worker: &Rc<Worker>,
    connection: &mut Client,
    request: &Forwarded,
    part: &Part,
    run: Run,
) -> Result<Vec<u8>, CallError> {
    let mut local = LocalRun::new(worker, connection, request, part);
    let is_needless =
        || connection.shared.has_given_up() || (connection.shared.has_withdrawn() && part.is_attempt());
    loop {
        let mut flow =
            local.try_once(worker, run.attempt, run.again(part)).map_err(|Forgotten| refusal(FORGOTTEN))?;
        if flow == Flow::OnStack {
            debug_assert!(request.required().is_none(), "a watched script is a distributed transaction");
            let is_transaction = part.form == Form::Transaction;
            let running = run_on_stack(
                Rc::clone(worker),
                local.proxy,
                local.out,
                is_transaction,
                part.requests.to_vec(),
            );
            (local.proxy, local.out, flow) = Box::pin(running).await;
        }
        if flow == Flow::Next || local.proxy.is_refused() {
            break;
        }
        if is_needless() {
            return Err(CallError::Full);
        }
        let request = &mut local.proxy.request;
        request.ticket = worker.ticket_for(flow);
        match request.ticket {
            Some(_) => worker.wait_in_flight(request, |_| is_needless()).await,
            None => worker.give_way().await,
        }
    }
    let LocalAnswer { bytes, report, conditions } = local.end(worker)?;
    if !connection.conditions.lease.is_due {
        connection.conditions.lease = conditions.lease;
    }
    connection.conditions.append(conditions);
    connection.report.append(&report);
    connection.written.extend(&local.proxy.written);
    Ok(bytes)
}

/// Runs a part that only reads, unless it would have to wait or is refused.
pub(super) fn try_read(
    worker: &Worker,
    connection: &Client,
    request: &Forwarded,
    part: &Part,
) -> Option<LocalAnswer> {
    let mut local = LocalRun::new(worker, connection, request, part);
    let flow = local.try_once(worker, Attempt::default(), Again::default()).ok()?;
    if flow == Flow::Next { local.end(worker).ok() } else { None }
}

impl<'a> LocalRun<'a> {
    #[inline]
    fn new(worker: &Worker, connection: &Client, request: &'a Forwarded, part: &'a Part) -> LocalRun<'a> {
        let out = Output::with_capacity(proto(request), part.places.len().min(GUESSED_KEYS) * GUESSED_BYTES);
        LocalRun { request, part, proxy: request.caller.proxy(&worker.state, connection), out }
    }

    /// Answers the part from its record, or calls the engine.
    fn try_once(&mut self, worker: &Worker, attempt: Attempt, again: Again) -> Result<Flow, Forgotten> {
        let LocalRun { request, part, proxy, out } = self;
        let regions =
            if matches!(part.target, Target::Node(_)) { None } else { Some(request.sharding.version) };
        let (cover, holds, is_validated) =
            (part.target.cover(), request.caller.holds, request.validation.is_some());
        proxy.caller = Caller::Peer(Peer { cover, regions, attempt, holds, is_validated, ..Peer::default() });
        proxy.report.begin(Detail::wanted(&worker.state));
        // The part may have waited for longer than a lease lasts.
        proxy.conditions.lease.begin(&worker.state.cluster);
        // A `get` of many keys may have been partly answered before it met a locked partition.
        out.clear();
        if let Some(flow) = recall(&worker.state, proxy, out, again)? {
            return Ok(flow);
        }
        // A local answer cannot get lost on a link, so it needs no record.
        if let Some(peer) = proxy.peer_mut() {
            peer.attempt = Attempt::default();
        }
        let with_head = request.head().map(|head| [&[head], &part.requests[..]].concat());
        let requests = with_head.as_deref().unwrap_or(&part.requests);
        Ok(worker.with_site(proxy, out, |context| {
            report::capture(context, part.form == Form::Memcached, |context| match part.form {
                Form::Memcached => run_memcache::run_one(context, &requests[0].as_args()[0]),
                form => run_all(context, form == Form::Transaction, requests),
            })
        }))
    }

    fn end(&mut self, worker: &Worker) -> Result<LocalAnswer, CallError> {
        match self.proxy.peer() {
            Some(peer) if peer.strayed.is_some() || peer.is_misrouted => {
                return Err(refusal(why_refused(peer)));
            }
            Some(peer) if peer.refused => return Err(CallError::Full),
            _ => {}
        }
        // What was read is up to date if the lease has lasted until now. Check before waiting for others, as the lease may lapse then.
        let mut conditions = std::mem::take(&mut self.proxy.conditions);
        conditions.lease.try_pass(&worker.state.cluster);
        // A read is simply retried. A write has happened, so its reply has to depend on the lease.
        if conditions.lease.is_due && self.part.is_repeatable {
            return Err(CallError::Full);
        }
        Ok(LocalAnswer {
            bytes: self.out.take_bytes(),
            report: std::mem::take(&mut self.proxy.report),
            conditions,
        })
    }
}

fn refusal(why: &'static str) -> CallError {
    CallError::Refused(Bytes::from_static(why.as_bytes()))
}

/// Runs the requests of a part for `client` on a separate stack; returns `client` and `out` with the result.
pub(super) async fn run_on_stack(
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
pub(super) fn run_all(context: &mut RequestContext, is_transaction: bool, requests: &[OwnedArgs]) -> Flow {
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
    context.client.watching.elsewhere = elsewhere;
    let flow = engine::call(context, exec.as_args(), &Prefetched::default());
    context.client.watching.elsewhere.clear();
    if flow != Flow::Next {
        // The transaction runs again from the start. Meanwhile `client` may act for other clients, whose
        // requests would be queued.
        context.client.multi = None;
    }
    flow
}
