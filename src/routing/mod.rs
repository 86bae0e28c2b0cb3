//! Forwarding: sends requests to the nodes that serve their keys, waits, and puts the answers in place of the
//! replies.
//!
//! All requests that one batch of a connection forwards are sent at once, or in stages (`stages.rs`); the answers
//! are awaited in order (`batch.rs`). As long as they are plain and nothing fails, `flight.rs` does that without futures.
//! While no node serves a key (its primary is dead, or the partition is moving), the request is held and sent
//! again under the next map, up to a deadline (`pending/retry.rs`). A request that may have run is sent again only if it
//! changes nothing, or if its partition would know that it has run (`state/replication/completions.rs`).

mod anew;
mod batch;
mod blocking;
mod combined;
pub(crate) mod dedup;
pub(crate) mod distribute;
pub(crate) mod flight;
pub mod header;
mod here;
mod large;
mod merge;
mod multiget;
mod nearby;
pub(crate) mod network;
mod outcome;
mod overlaps;
pub(crate) mod peer;
mod pending;
mod rounds;
mod run;
mod size;
mod stages;

pub(crate) use batch::{Outlet, answer, answer_blocking};
pub(crate) use pending::PendingRequest;

use crate::cluster::link::{CallError, LARGE_BYTES, Reply, Sender, Veto};
use crate::cluster::metadata::NodeId;
use crate::command::script;
use crate::config::id;
use crate::engine::client::{Client, Peer};
use crate::engine::place::forwarded::{Form, Forwarded, Part, Target, by_primary};
use crate::engine::place::watch;
use crate::engine::record::report::{self, Detail, Report};
use crate::engine::record::{self, memcached_errors};
use crate::engine::run::walk;
use crate::engine::settle::unconfirmed::{Answered, Inserts};
use crate::engine::table::command::Merge;
use crate::state::State;
use crate::state::clients::ClientShared;
use crate::state::cluster::LocalMap;
use crate::transport::data::{MISROUTED, STRAYS, kind, tell_all};
use crate::worker::{REQUEST_TIMEOUT, Worker, patience};
use bytes::Bytes;
use header::{FOLLOWS, IMPORTS, Kind, NO_TOUCH, REPORTS, REPORTS_COMMANDS, RequestHeader, TRACKS};
use run::{Numbers, Run};
use shoal_protocol::resp::{Limits, Output, OwnedArgs, Proto};
use size::Sent;
use smallvec::SmallVec;
use std::rc::Rc;
use std::time::{Duration, Instant};

/// Delay before the first retry under the same map.
const FIRST_RETRY_DELAY: Duration = Duration::from_millis(1);
/// Maximum delay between retries, up to which the delay doubles.
const RETRY_DELAY: Duration = Duration::from_millis(20);
/// Maximum capacity of the list of forwarded requests that a connection keeps between batches.
const MAX_KEPT_REQUESTS: usize = 4;
/// An answer of at least this size is sent from the buffer in which it arrived. A shorter one is copied, or a slow
/// reader would pin a link's buffer of many times its size.
const MIN_SHARED_BYTES: usize = 256 << 10;

/// The client's reply when a request was sent and no answer came.
pub(crate) const UNKNOWN: &[u8] =
    b"-UNKNOWN the node that was asked went away before it answered: the command may or may not have run\r\n";
/// The client's reply when voters or replicas did not confirm a change in time.
pub(crate) const UNCONFIRMED: &[u8] =
    b"-UNKNOWN other nodes did not confirm it in time: the command may or may not have run; see CLUSTER STATUS\r\n";
/// Start of the client's reply when no node served the keys for too long; the reason follows.
const UNSERVED: &[u8] = b"-CLUSTERDOWN no node serves these keys at present";

/// The parts that were sent together; `None` for one that could not be sent.
type Asks = SmallVec<Option<Asked>, 1>;

/// A request in flight.
pub(crate) struct Asked {
    /// The node it was sent to.
    node: NodeId,
    reply: Reply,
    run: Run,
}

impl Asked {
    fn new(sender: &Sender, reply: Reply, run: Run) -> Asked {
        Asked { node: sender.peer().node, reply, run }
    }
}

/// Sends the parts of these requests without waiting, as far as the links accept them. Nothing is sent if the map has changed
/// since version `routed_under`: the keys of one part may have several primaries now, and later requests for some of them would
/// arrive first. Nor is anything sent for a client that has given up.
fn ask_all(
    worker: &Rc<Worker>,
    client: &Client,
    requests: &[Forwarded],
    routed_under: u64,
) -> (Asks, Numbers) {
    let map = worker.state.cluster.local_map();
    let may_send = map.version == routed_under && !client.shared.has_given_up();
    let began = Instant::now();
    let mut asked = Asks::new();
    let count = requests.iter().map(|request| request.parts.len()).sum();
    asked.reserve_exact(count);
    let mut numbers = Numbers::new(worker, count);
    let links = worker.links.borrow();
    let is_followed = run::followed(&worker.state, requests);
    let nearby = nearby::for_batch(worker, requests);
    let sent_as = match count {
        1 if client.request.later_requests == 0 => Sent::Alone,
        _ if size::may_repeat(&worker.state, requests) => Sent::InBatch,
        _ => Sent::InFixedBatch,
    };
    // The target nodes so far, each with its link. The link becomes `None` once a part is not sent, as later requests must not
    // overtake that part.
    let mut nodes: SmallVec<(NodeId, Option<&Sender>), 4> = SmallVec::new();
    for request in requests {
        for part in &request.parts {
            let is_followed = is_followed(asked.len());
            // A flush may become a transaction.
            let is_current = may_send
                && !request.is_flush_at_once()
                && worker.state.keyspace.is_sharded_as(&request.sharding);
            let replica = nearby
                .and_then(|all| nearby::replica_for(all, part))
                .filter(|node| links.get(node).is_some());
            let target = if is_current { replica.or_else(|| node_of(&map, part)) } else { None };
            let Some(node) = target else {
                asked.push(None);
                continue;
            };
            let known = nodes.iter().position(|(other, _)| *other == node);
            let at = known.unwrap_or_else(|| {
                nodes.push((node, links.get(&node)));
                nodes.len() - 1
            });
            let link = &mut nodes[at].1;
            let sent = match *link {
                Some(sender) if !large::is_large(part) && part.form.token().is_none() => {
                    let run = numbers.run(asked.len(), part, is_followed, began, map.version);
                    let run = Run { reads_copy: replica.is_some(), ..run };
                    let veto = size::veto(part, sent_as);
                    send(worker, sender, request, part, run, known.is_some(), veto).ok()
                }
                _ => None,
            };
            if sent.is_none() {
                *link = None;
            }
            asked.push(sent);
        }
    }
    if nodes.len() > 1 {
        worker.state.count_batch(client.db, requests.len());
    }
    (asked, numbers)
}

/// Counts an answered request in the statistics, and returns the reply for its client. The reply's length is added to `held`,
/// the total of the batch. `queue` has the original commands of a transaction that was rewritten for sending.
#[inline]
fn account(
    worker: &Worker,
    client: &mut Client,
    request: &Forwarded,
    queue: Option<&[OwnedArgs]>,
    answer: Bytes,
    held: &mut usize,
) -> Bytes {
    let answer = if request.begins_watch() { watch::note_seen(client, request, answer) } else { answer };
    let sent =
        request.parts.first().filter(|part| part.form == Form::Transaction).map(|part| &*part.requests);
    let queue = queue.or(sent).unwrap_or_default();
    report::answered(&worker.state, worker.stats(), client, request, queue, &answer);
    if request.is_silent { Bytes::new() } else { size::keep(worker, client, request, answer, held) }
}

/// Counts an `error`, in either protocol, that no report on the `request` covers.
#[cold]
fn count_error(worker: &Worker, request: &Forwarded, error: &[u8]) {
    if !memcached_errors::count(&worker.state, worker.stats(), request.caller.db, error) {
        record::if_error(&worker.state, worker.stats(), request.caller.db, error);
    }
}

/// Puts the answers in their places among the replies.
pub(crate) fn insert(answered: Answered, client: &mut Client, out: &mut Output) {
    if !answered.requests.is_empty() {
        let bytes = answered.answers.iter().map(|(_, answer)| answer.len()).sum();
        if bytes < MIN_SHARED_BYTES {
            out.splice(&answered.answers);
        } else {
            out.splice_sharing(&answered.answers, min_shared(bytes));
        }
        keep_capacity(client, answered.requests);
    }
}

/// The size from which the answers of a batch are not copied, if they have so many `bytes` in all.
fn min_shared(bytes: usize) -> usize {
    if crate::memory::has_room(2 * bytes) { MIN_SHARED_BYTES } else { Output::SHARE_MIN }
}

/// Reuses the allocation of a short list of `answered` requests, as the next batch is likely to be as long.
fn keep_capacity(client: &mut Client, mut answered: Vec<Forwarded>) {
    answered.clear();
    if answered.capacity() <= MAX_KEPT_REQUESTS && client.pipeline.forwarded.is_empty() {
        client.pipeline.forwarded = answered;
    }
}

/// Whether the deadline `until` has passed. It is false shortly after this process was paused, as the pause may have
/// used up the time. A busy node extends the deadline only if the request's partitions have a node (`is_served`).
pub(crate) fn is_overdue(worker: &Worker, until: Instant, is_served: bool) -> bool {
    let cluster = &worker.state.cluster;
    Instant::now() > until
        && !cluster.has_stood_still_within(REQUEST_TIMEOUT)
        && !(is_served && patience::is_extended(cluster, until))
}

/// Whether the client's connection is closed instead of answering UNKNOWN.
pub(crate) fn closes_unknown(worker: &Worker) -> bool {
    worker.state.config.choice(id::UNKNOWN_OUTCOME) == "close"
}

/// Moves the report at the end of an answer into `report`.
fn without_report(mut answer: Bytes, report: &mut Report) -> Bytes {
    answer.truncate(report.read(&answer));
    answer
}

/// Takes an answer out of its link's buffer. One that came in parts has memory of its own, which is taken over.
fn into_vec(answer: Bytes) -> Vec<u8> {
    if answer.len() >= LARGE_BYTES { answer.into() } else { crate::memory::aside(|| answer.to_vec()) }
}

/// Has the other nodes end the searches of `client` once it is gone; never returns.
pub(crate) async fn pass_on_hang_up(worker: &Worker, client: &ClientShared) {
    loop {
        // The cancellation is repeated, as a search may be retried or have another round.
        tokio::time::sleep(walk::GRACE / 4).await;
        if walk::is_gone(client) {
            abandon(worker, client);
        }
    }
}

/// Tells the other nodes that `client` no longer waits for its searches and attempts, or for anything if it has given up.
pub(crate) fn abandon(worker: &Worker, client: &ClientShared) {
    tell_all(
        worker,
        kind::CANCEL,
        [client.has_given_up().into(), client.id].map(u64::to_le_bytes).as_flattened(),
    );
}

/// The protocol version in which a part is requested: RESP2 if the answers are merged, as that has to decode
/// them.
fn proto(request: &Forwarded) -> Proto {
    if request.merge == Merge::Only { request.caller.proto } else { Proto::Resp2 }
}

/// The node that `part` goes to under `map`; `None` if its partition has no primary.
fn node_of(map: &LocalMap, part: &Part) -> Option<NodeId> {
    match part.target {
        Target::Node(node) => Some(node),
        Target::Partition(partition) => map.primary(partition),
        // If several nodes serve them, `resolve` splits the part.
        Target::Partitions(partitions) => by_primary(partitions, map).into_keys().next().flatten(),
    }
}

/// Sends one `part`. It `follows` if an earlier part of its batch went to the same node, and must then not run unless
/// that one did. `veto` checks the size of its answer.
fn send(
    worker: &Worker,
    sender: &Sender,
    request: &Forwarded,
    part: &Part,
    run: Run,
    follows: bool,
    veto: Option<Veto>,
) -> Result<Asked, CallError> {
    let header = header(worker, request, part, run, if follows { FOLLOWS } else { 0 })?;
    let size = part.requests.iter().map(|args| args.as_args().extent() + 64).sum::<usize>();
    let write = |out: &mut Vec<u8>| match &*part.requests {
        [raw] if part.form == Form::Memcached => out.extend_from_slice(&raw.as_args()[0]),
        requests => {
            if let Some(head) = request.head() {
                head.write_request(out);
            }
            requests.iter().for_each(|args| args.write_request(out));
        }
    };
    let with_header = |out: &mut Vec<u8>| {
        header.write(out);
        write(out);
    };
    let reply = if header.fits_bundle() {
        let (shared, own_part) = header.split();
        sender.try_request_bundled([&shared, header.user], size, veto, |out| {
            out.extend_from_slice(&own_part);
            write(out);
        })?
    } else {
        sender
            .try_request_with(kind::FORWARD, 8 + RequestHeader::LEN + header.user.len() + size, with_header)?
            .with_veto(veto)
    };
    Ok(Asked::new(sender, reply, run))
}

/// The header for a part, with `more` flags besides those of its client.
#[inline]
fn header<'r>(
    worker: &Worker,
    request: &'r Forwarded,
    part: &Part,
    run: Run,
    more: u8,
) -> Result<RequestHeader<'r>, CallError> {
    let caller = &request.caller;
    let user = caller.user.as_ref().map_or(&b""[..], |user| &*user.name);
    if user.len() > usize::from(u16::MAX) {
        return Err(CallError::Full);
    }
    let mut again = run.again(part);
    // Its record answers it if that is still there, but a missing one proves nothing.
    if run.attempt.before > 0 && worker.state.cluster.now_ns() > run.kept_until_ns {
        (again.first_known, again.age_ms) = (None, u32::MAX);
    }
    let flags = [
        (true, REPORTS),
        (Detail::wanted(&worker.state) == Detail::Commands, REPORTS_COMMANDS),
        (caller.tracker.is_some(), TRACKS),
        (caller.no_touch, NO_TOUCH),
        (caller.imports, IMPORTS),
    ];
    Ok(RequestHeader {
        db: request.caller.db as u32,
        known: worker.state.cluster.version(),
        regions: request.sharding.version,
        proto: proto(request),
        kind: match part.form {
            Form::Single | Form::Blocking(_) => Kind::Single,
            Form::Transaction => Kind::Transaction,
            Form::Memcached => Kind::Memcached,
        },
        flags: flags.into_iter().filter(|(has, _)| *has).map(|(_, flag)| flag).sum::<u8>() | more,
        holds: caller.holds,
        reads_copy: run.reads_copy,
        is_validated: request.validation.is_some(),
        client: caller.client,
        attempt: run.attempt,
        again,
        user,
        cover: part.target.cover(),
    })
}

/// The source of the script with `digest`, if this node knows it.
pub(crate) async fn own_script(worker: &Rc<Worker>, digest: &[u8]) -> Option<Vec<u8>> {
    distribute::when_free(worker, || script::source(&worker.state, digest)).await
}

/// The reason to give the sending node for a refused request.
pub(crate) fn why_refused(peer: &Peer) -> &'static str {
    match peer {
        Peer { strayed: Some(_), .. } => STRAYS,
        Peer { is_misrouted: true, .. } => MISROUTED,
        Peer { lacks_script: true, .. } => crate::transport::data::LACKS_SCRIPT,
        _ => "moved",
    }
}

/// Limits for requests on links: everything that clients may send.
pub(crate) fn limits(state: &State) -> Limits {
    let max_bulk = if state.import.is_following() {
        u32::MAX as usize
    } else {
        state.config.size(id::PROTO_MAX_BULK_LEN)
    };
    Limits { max_bulk, ..Limits::default() }
}

/// The client's reply when no node served some of `partitions` for too long.
pub(crate) fn unserved_error(worker: &Worker, partitions: &[u8]) -> Vec<u8> {
    let cluster = &worker.state.cluster;
    let map = cluster.map();
    let silent = partitions.iter().find(|partition| map.is_unserved(**partition));
    let why = match silent {
        _ if cluster.contact.search().is_some() => "this node has not joined its cluster yet".to_string(),
        _ if !cluster.has_lease() => "this node cannot reach a leader with a quorum".to_string(),
        Some(partition) => {
            let holders = &map.partitions[usize::from(*partition)].in_sync;
            let names: Vec<String> = holders.iter().map(|node| map.name(*node)).collect();
            format!("all copies are at nodes that are down, {}", names.join(" and "))
        }
        None => "the node that serves them does not respond".to_string(),
    };
    [UNSERVED, b": ", why.as_bytes(), b"; see CLUSTER STATUS\r\n"].concat()
}
