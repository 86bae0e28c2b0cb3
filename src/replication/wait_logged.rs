//! WAITAOF: finds out which logs have synced everything that a connection wrote.
//!
//! The primary of each partition syncs its log, and says which replicas have applied the writes. Those replicas are
//! then asked to sync their logs. The reply's count of local syncs is 1 if all primaries have synced. Its count of
//! replicas is the lowest of all partitions.

use crate::cluster::logged;
use crate::cluster::metadata::NodeId;
use crate::engine::client::job::WaitRequest;
use crate::engine::place::forwarded::by_primary;
use crate::ordered::VecMap;
use crate::state::State;
use crate::state::clients::waiting::Waiter;
use crate::state::keyspace::partition::PartitionSet;
use crate::state::log::Goal;
use crate::state::replication::Role;
use crate::transport::data::{kind, link};
use crate::worker::{Worker, mail};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// The delay before the nodes are asked again, and how often the task checks that its client still waits.
const RETRY_DELAY: Duration = Duration::from_millis(10);
/// How long a primary waits for its replicas' acknowledgements.
const ACK_TIMEOUT: Duration = Duration::from_millis(50);

/// Whether a node's log has synced, and for each partition asked about, the replicas that have all its entries.
type Answer = (bool, Vec<Vec<NodeId>>);

/// Answers the WAITAOF of `waiter`, who has written to the partitions in `written`. With `needs_local`, it also waits
/// for the primaries' logs.
pub(crate) async fn answer(
    worker: Rc<Worker>,
    waiter: Arc<Waiter>,
    request: WaitRequest,
    needs_local: bool,
    written: PartitionSet,
) {
    let mut primaries_synced = false;
    let mut best_count = 0;
    let count = async {
        loop {
            let replicas = count(&worker, written, &mut primaries_synced).await;
            best_count = best_count.max(replicas);
            let is_local_met = primaries_synced || !needs_local;
            if best_count >= request.wanted && is_local_met {
                return;
            }
            waiter.begin_to_wait();
            sleep(RETRY_DELAY).await;
        }
    };
    let given_up = async {
        while !waiter.is_over()
            && request.deadline.is_none_or(|deadline| std::time::Instant::now() < deadline)
        {
            sleep(RETRY_DELAY).await;
        }
    };
    tokio::select! {
        () = count => {}
        () = given_up => {}
    }
    mail::answer(&worker, &waiter, Duration::ZERO, |out| {
        out.array(2);
        out.int(primaries_synced.into());
        out.int(best_count as i64);
    });
}

/// The number of replicas whose logs have synced everything written. Sets `primaries_synced` if the primaries' logs have.
async fn count(worker: &Rc<Worker>, written: PartitionSet, primaries_synced: &mut bool) -> usize {
    if !worker.state.cluster.is_on() {
        *primaries_synced |= sync(&worker.state).await;
        return 0;
    }
    let map = worker.state.cluster.map();
    let written = if written.is_empty() { PartitionSet::ALL } else { written };
    let mut are_synced = true;
    let mut copies = Vec::new();
    for (node, partitions) in by_primary(written, &map) {
        let Some(node) = node else { return 0 };
        let Some((is_synced, replicas)) = ask(worker, node, &partitions.iter().collect::<Vec<_>>()).await
        else {
            return 0;
        };
        are_synced &= is_synced;
        copies.extend(replicas);
    }
    *primaries_synced |= are_synced;
    let mut synced: VecMap<NodeId, bool> = copies.iter().flatten().map(|node| (*node, false)).collect();
    for (node, is_synced) in &mut synced {
        *is_synced = ask(worker, *node, &[]).await.is_some_and(|(is_synced, _)| is_synced);
    }
    copies.iter().map(|nodes| nodes.iter().filter(|node| synced[*node]).count()).min().unwrap_or(0)
}

/// Syncs the logs of all serving nodes that would restart from their log. Returns false if one cannot be synced.
pub(crate) async fn sync_all(worker: &Rc<Worker>) -> bool {
    let state = &worker.state;
    let map = state.cluster.map();
    for node in map.serving_nodes().filter(|node| *node != state.cluster.me()) {
        if logged::has_log(&map, node) && !matches!(ask(worker, node, &[]).await, Some((true, _))) {
            return false;
        }
    }
    // A log cannot be loaded until its base snapshot has been written.
    let log = &state.log;
    while log.is_on()
        && !log.is_complete()
        && !log.is_failing()
        && log.status.lock().rewriting_since.is_some()
    {
        sleep(RETRY_DELAY).await;
    }
    !log.is_on() || sync(state).await
}

/// Runs [`sync_local`] on `node`; `None` also if it does not answer.
async fn ask(worker: &Rc<Worker>, node: NodeId, partitions: &[u8]) -> Option<Answer> {
    if node == worker.state.cluster.me() {
        return sync_local(&worker.state, partitions).await;
    }
    let sender = link(worker, node).await?;
    postcard::from_bytes(&sender.try_request(kind::SYNC_LOG, partitions).ok()?.await.ok()?).ok()?
}

/// Answers the question that another node sends in [`ask`].
pub(crate) async fn asked(state: &State, partitions: &[u8]) -> Vec<u8> {
    postcard::to_vec(&sync_local(state, partitions).await).unwrap_or_default()
}

/// Syncs this node's log, and finds the replicas that have all entries of `partitions`. `None` unless this node is
/// their primary.
async fn sync_local(state: &State, partitions: &[u8]) -> Option<Answer> {
    let mut goals = Vec::with_capacity(partitions.len());
    for number in partitions {
        let partition = loop {
            match state.keyspace.try_enter(*number) {
                Some(partition) => break partition,
                None => sleep(RETRY_DELAY).await,
            }
        };
        goals.push(
            partition.replication.as_ref().filter(|replication| replication.role == Role::Primary)?.goals(),
        );
    }
    let is_synced = sync(state).await;
    let arrived = async {
        for (stream, position) in goals.iter().flatten() {
            std::future::poll_fn(|task| stream.poll_has(*position, task)).await;
        }
    };
    let _ = timeout(ACK_TIMEOUT, arrived).await;
    let mut replicas = Vec::new();
    for copies in &goals {
        // A copy that was given up does not count, whatever it acknowledged.
        let have = copies.iter().filter(|(stream, position)| !stream.is_over() && stream.has(*position));
        replicas.push(have.map(|(stream, _)| stream.node).collect());
    }
    Some((is_synced, replicas))
}

/// Syncs all that this node has logged. Returns false if that fails, or if the node has no complete log.
async fn sync(state: &State) -> bool {
    let log = &state.log;
    log.is_complete() && log.reach(Goal { synced: log.end(), ..Goal::default() }).await && log.is_complete()
}
