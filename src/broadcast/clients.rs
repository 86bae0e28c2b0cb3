//! Asks other nodes for their share of CLIENT LIST, KILL and UNBLOCK (`engine/client/other_clients.rs`), and adds the shares up.
//!
//! No lease and no majority is needed. A list leaves out the nodes that do not answer: job queues must find the remaining
//! workers during a failure. KILL and UNBLOCK fail if such a node may have a client that is meant, unless it has
//! been replaced, or is down and refuses connections.
//!
//! All gateways count as one node.

use super::survey::{self, ANSWER_TIMEOUT, Silence};
use crate::cluster::gateways;
use crate::cluster::metadata::NodeId;
use crate::engine::client::other_clients::{Leaving, Question, Total};
use crate::engine::error::{self, CmdError};
use crate::memory;
use crate::ordered::ColdSort;
use crate::state::State;
use crate::state::clients::first_id;
use crate::transport::data::{self, NoLink, kind};
use crate::worker::Worker;
use crate::worker::tasks::spawn_local;
use bytes::Bytes;
use redis_protocol::resp2::types::OwnedFrame;
use shoal_protocol::resp::Output;
use std::rc::Rc;
use std::time::{Duration, Instant};
use tokio::time::{sleep, timeout};

/// How long a reply is held for clients to leave their queues at other nodes. That takes one round trip, unless such a
/// node is silent. It must be less than [`ANSWER_TIMEOUT`], and at a gateway less than what that has for its answer.
const LEAVING_TIMEOUT: Duration = Duration::from_millis(500);
const LEAVING_INTERVAL: Duration = Duration::from_millis(1);
/// Delay before a node is tried again.
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// What a node has contributed to a reply.
pub(crate) enum Share {
    Lines(Vec<u8>),
    Count(i64),
    /// Nothing, as its process counts as ended.
    Ended,
    /// The command has failed there.
    Error(String),
    /// Nothing, with the text of the error for that.
    Silent(String),
}

impl Share {
    /// The share that `bytes` begin with, and its length.
    pub(crate) fn decode(bytes: &[u8]) -> (Share, usize) {
        match redis_protocol::resp2::decode::decode(bytes) {
            Ok(Some((OwnedFrame::BulkString(lines), len))) => (Share::Lines(lines), len),
            Ok(Some((OwnedFrame::Integer(count), len))) => (Share::Count(count), len),
            Ok(Some((OwnedFrame::Error(text), len))) => (Share::Error(text), len),
            _ => (Share::Error("ERR the reply of another node cannot be understood".into()), 0),
        }
    }
}

/// Waits until clients that were killed or unblocked have left their queues at other nodes.
pub(crate) async fn await_left(state: &State, mut leaving: Vec<Leaving>) {
    let limit = if state.cluster.is_gateway() { super::gateways::TIMEOUT / 2 } else { LEAVING_TIMEOUT };
    let until = Instant::now() + state.cluster.stretched(limit);
    while !leaving.is_empty() && Instant::now() < until {
        sleep(LEAVING_INTERVAL).await;
        leaving.retain(|client| !client.has_left());
    }
}

/// The shares of the nodes that `question` is for, which are all asked at once.
pub(crate) async fn ask_all(worker: &Rc<Worker>, question: &Question) -> Vec<(NodeId, Share)> {
    let payload: Rc<[u8]> = survey::command_for_peer(&question.args).into();
    let changes = question.total != Total::Lines;
    let start = |node: &NodeId| {
        let (worker, payload, node) = (Rc::clone(worker), Rc::clone(&payload), *node);
        spawn_local(async move { ask(&worker, node, &payload, changes).await })
    };
    let tasks: Vec<_> = question.nodes.iter().map(start).collect();
    let mut shares = Vec::with_capacity(tasks.len() + 1);
    for (node, task) in question.nodes.iter().zip(tasks) {
        let share = task.await.unwrap_or_else(|_| Err(Silence::without_link(&worker.state, *node)));
        let silent = |silence: Silence| Share::Silent(silence.error(&survey::name_of(&worker.state, *node)));
        shares.push((*node, share.unwrap_or_else(silent)));
    }
    shares
}

/// Asks one node, unless it counts as down and the request only lists. A request that `changes` something goes to such a
/// node too: it may only be cut off from the leader, or have just started, and keep its clients.
async fn ask(worker: &Rc<Worker>, node: NodeId, payload: &[u8], changes: bool) -> Result<Share, Silence> {
    if node == gateways::ALL {
        return ask_gateways(worker, payload, changes).await;
    }
    let answer = ask_member(worker, node, payload, changes).await?;
    Ok(answer.map_or(Share::Ended, |answer| Share::decode(&answer).0))
}

/// The sum of the shares of all gateways but this node.
async fn ask_gateways(worker: &Rc<Worker>, payload: &[u8], changes: bool) -> Result<Share, Silence> {
    let mut answers = super::gateways::ask_all(worker, payload, changes).await?;
    answers.cold_sort_by_key(|answer| first_id(answer.node));
    let (mut lines, mut count) = (Vec::new(), 0);
    for answer in answers {
        match answer.bytes(&worker.state).map(|bytes| Share::decode(bytes).0) {
            Ok(Share::Lines(more)) => lines.extend(more),
            Ok(Share::Count(more)) => count += more,
            Ok(failure) => return Ok(failure),
            Err(silence) if changes => return Ok(Share::Error(silence.error(&answer.name))),
            Err(_) => {}
        }
    }
    Ok(if changes { Share::Count(count) } else { Share::Lines(lines) })
}

/// A member's answer to an encoded question; `None` if its process has ended.
pub(super) async fn ask_member(
    worker: &Rc<Worker>,
    node: NodeId,
    payload: &[u8],
    changes: bool,
) -> Result<Option<Bytes>, Silence> {
    let limit = worker.state.cluster.stretched(ANSWER_TIMEOUT);
    tokio::select! {
        biased;
        () = data::is_down(worker, node), if !changes => Err(Silence::without_link(&worker.state, node)),
        answer = timeout(limit, insist(worker, node, payload, changes)) => answer.map_err(|_| Silence::after(limit)),
    }
}

/// Sends a request until the node has answered or ended. One that is stopping does neither for a moment.
async fn insist(worker: &Rc<Worker>, node: NodeId, payload: &[u8], changes: bool) -> Option<Bytes> {
    let mut may_have_run = false;
    loop {
        match data::link_if_running(worker, node).await {
            Err(NoLink::Ended) => return None,
            // If it is down but still runs, it has no lease: its clients reach no keys, and are about to be let go.
            Err(NoLink::Refused) if !changes || !worker.state.cluster.map().is_up(node) => {
                return None;
            }
            Err(NoLink::Silent | NoLink::Refused) => {}
            // A second run would not count the clients of the first, and might end their next requests.
            Ok(_) if may_have_run => {}
            Ok(sender) => match sender.request(kind::SURVEY, payload).await {
                Ok(answer) => return Some(answer),
                Err(error) => may_have_run = changes && !error.is_harmless(),
            },
        }
        sleep(RETRY_DELAY).await;
    }
}

/// Writes the reply that the `shares` of all nodes make.
pub(crate) fn add_up(
    total: Total,
    mut shares: Vec<(NodeId, Share)>,
    out: &mut Output,
) -> Result<(), CmdError> {
    // As in Redis, the ids of a list ascend.
    shares.cold_sort_by_key(|(node, _)| first_id(*node));
    let (mut lines, mut count, mut failure) = (Vec::new(), 0, None);
    for (_, share) in shares {
        match share {
            Share::Lines(more) => lines.push(more),
            Share::Count(more) => count += more,
            Share::Ended => {}
            Share::Silent(_) if total == Total::Lines => {}
            Share::Silent(text) | Share::Error(text) => failure = failure.or(Some(text)),
        }
    }
    match (total, failure) {
        (Total::Target, None) if lines.iter().all(Vec::is_empty) => return Err(error::NO_SUCH_TARGET),
        (Total::Target, None) => out.ok(),
        (Total::Lines | Total::Target, Some(text)) => return Err(CmdError::with(text)),
        (Total::Lines, None) if !memory::may_copy(out.len() + lines.iter().map(Vec::len).sum::<usize>()) => {
            return Err(error::REPLY_TOO_LARGE);
        }
        (Total::Lines, None) => out.verbatim(*b"txt", &lines.concat()),
        (Total::Found, _) if count > 0 => out.ok(),
        (Total::Found, None) => return Err(error::NO_SUCH_CLIENT),
        (Total::Count { .. }, None) => out.int(count),
        (Total::Count { enough: Some(enough) }, _) if count >= enough as i64 => out.int(count),
        (_, Some(text)) => {
            return Err(CmdError::with(format!(
                "{}; the command may not have reached that node's clients, and has reached {count} of other nodes",
                text.trim_end_matches('.')
            )));
        }
    }
    Ok(())
}
