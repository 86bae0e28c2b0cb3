//! WAIT: counts the replicas that have everything a connection wrote.
//!
//! The primary of a partition knows what its replicas have acknowledged; other nodes are asked over the
//! worker's link. The result is the lowest count of all partitions, plus this node's followers that have it all. The
//! connection is blocked meanwhile; a separate task repeats the count until it suffices or the time is up, and mails the answer.

use crate::cluster::metadata::NodeId;
use crate::engine::client::job::WaitRequest;
use crate::engine::place::forwarded::by_primary;
use crate::state::State;
use crate::state::clients::waiting::Waiter;
use crate::state::export::Receipts;
use crate::state::keyspace::partition::PartitionSet;
use crate::state::replication::{ReplicationStream, Role};
use crate::transport::data::{kind, link};
use crate::worker::Worker;
use crate::worker::mail;
use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How long to ask one node at a time, before checking that the client still waits.
const ROUND_TIMEOUT: Duration = Duration::from_millis(50);
/// How often to check the acknowledgements.
const POLL_INTERVAL: Duration = Duration::from_millis(1);
/// How much longer than its time limit another node's answer may take.
const ANSWER_DELAY: Duration = Duration::from_millis(500);

/// Answers `waiter`, whose `request` concerns the partitions in `written`.
pub(crate) async fn answer(
    worker: Rc<Worker>,
    waiter: Arc<Waiter>,
    request: WaitRequest,
    written: PartitionSet,
) {
    let replicas = Cell::new(0);
    let mut receipts = Receipts::ask(&worker.state);
    let followers_suffice = async {
        loop {
            let (confirmed, expected) = receipts.count();
            if confirmed > 0 && replicas.get() + confirmed >= request.wanted {
                return;
            }
            tokio::time::sleep(if confirmed + expected > 0 { POLL_INTERVAL } else { ROUND_TIMEOUT }).await;
        }
    };
    tokio::select! {
        () = count_replicas(&worker, &waiter, &request, written, &replicas) => {}
        () = followers_suffice => {}
    }
    if !waiter.is_over() {
        let count = replicas.get() + receipts.count().0;
        mail::answer(&worker, &waiter, Duration::ZERO, |out| out.int(count as i64));
    }
}

/// Counts until enough replicas have the writes, or the wait is over. `best_count` keeps the highest count so far, because
/// the count of a partition is briefly unknown while it moves.
async fn count_replicas(
    worker: &Rc<Worker>,
    waiter: &Waiter,
    request: &WaitRequest,
    written: PartitionSet,
    best_count: &Cell<usize>,
) {
    let cluster = &worker.state.cluster;
    loop {
        let seen = cluster.version();
        let end_of_round = Instant::now() + ROUND_TIMEOUT;
        let until = request.deadline.map_or(end_of_round, |end| end.min(end_of_round));
        if cluster.is_on() {
            best_count.set(best_count.get().max(count(worker, written, request.wanted, until).await));
        }
        let is_late = request.deadline.is_some_and(|deadline| Instant::now() >= deadline);
        if best_count.get() >= request.wanted || is_late || waiter.is_over() {
            return;
        }
        // Only another copy, or a link that was down, can raise the count now.
        let newer = cluster.newer(seen);
        let _ = tokio::time::timeout_at((until.max(Instant::now() + POLL_INTERVAL)).into(), newer).await;
        waiter.begin_to_wait();
    }
}

/// The number of replicas that have everything written. Waits for `wanted` of them, but no longer than `until`.
async fn count(worker: &Rc<Worker>, written: PartitionSet, wanted: usize, until: Instant) -> usize {
    let map = worker.state.cluster.map();
    if written.is_empty() {
        return map.partitions.iter().map(|assignment| assignment.replicas().len()).min().unwrap_or(0);
    }
    let mut least = usize::MAX;
    for (node, partitions) in by_primary(written, &map) {
        let partitions: Vec<u8> = partitions.iter().collect();
        let count = match node {
            None => 0,
            Some(node) if node == worker.state.cluster.me() => {
                count_local(&worker.state, &partitions, wanted, until).await
            }
            Some(node) => count_remote(worker, node, &partitions, wanted, until).await.unwrap_or(0),
        };
        least = least.min(count);
    }
    least
}

/// Runs [`count_local`] on `node`; `None` if it does not answer in time.
async fn count_remote(
    worker: &Rc<Worker>,
    node: NodeId,
    partitions: &[u8],
    wanted: usize,
    until: Instant,
) -> Option<usize> {
    let sender = link(worker, node).await?;
    let left = until.saturating_duration_since(Instant::now());
    // The wanted count and the time left in ms take four bytes each. The partitions follow.
    let mut question = Vec::with_capacity(8 + partitions.len());
    question.extend_from_slice(&u32::try_from(wanted).unwrap_or(u32::MAX).to_le_bytes());
    question.extend_from_slice(&(left.as_millis() as u32).to_le_bytes());
    question.extend_from_slice(partitions);
    let asked = sender.try_request(kind::COUNT, &question).ok()?;
    let answer = tokio::time::timeout(left + ANSWER_DELAY, asked).await.ok()?.ok()?;
    Some(u32::from_le_bytes(answer.first_chunk().copied()?) as usize)
}

/// Answers the question that another node sends in [`count_remote`].
pub(crate) async fn asked(state: &State, question: &[u8]) -> Vec<u8> {
    let number_at =
        |at: usize| question.get(at..at + 4).and_then(|bytes| bytes.try_into().ok()).map(u32::from_le_bytes);
    let (Some(wanted), Some(left_ms)) = (number_at(0), number_at(4)) else { return Vec::new() };
    let until = Instant::now() + Duration::from_millis(left_ms.into()).min(ROUND_TIMEOUT);
    let count = count_local(state, &question[8..], wanted as usize, until).await;
    u32::try_from(count).unwrap_or(u32::MAX).to_le_bytes().to_vec()
}

/// The number of replicas that have everything `partitions` contained at the time of the call. This node must
/// serve them.
async fn count_local(state: &State, partitions: &[u8], wanted: usize, until: Instant) -> usize {
    let mut goals: Vec<Vec<(Arc<ReplicationStream>, u64)>> = Vec::with_capacity(partitions.len());
    for number in partitions {
        let partition = loop {
            match state.keyspace.try_enter(*number) {
                Some(partition) => break partition,
                None if Instant::now() >= until => return 0,
                // A script may hold the partition for long, so let others run.
                None => tokio::time::sleep(POLL_INTERVAL).await,
            }
        };
        match &partition.replication {
            Some(replication) if matches!(replication.role, Role::Primary | Role::Demoting) => {
                goals.push(replication.goals())
            }
            _ => return 0,
        }
    }
    // A copy that was given up does not count, whatever it acknowledged.
    let has_acknowledged =
        |(stream, position): &&(Arc<ReplicationStream>, u64)| !stream.is_over() && stream.has(*position);
    // Do not wait for more replicas than each partition has.
    let wanted = goals.iter().map(Vec::len).fold(wanted, usize::min);
    loop {
        let count =
            goals.iter().map(|copies| copies.iter().filter(has_acknowledged).count()).min().unwrap_or(0);
        if count >= wanted || Instant::now() >= until {
            return count;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
