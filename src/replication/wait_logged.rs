//! WAITAOF: finds out which logs have synced everything that a connection wrote.
//!
//! The primary of each partition syncs its log, and says which replicas have applied the writes. Then those sync theirs.
//! The primaries together stand for the local disk of Redis; the number of replicas is the lowest of all partitions.

use crate::cluster::metadata::NodeId;
use crate::cluster::saved::Saved;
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

/// Whether a node's log has synced, and for each partition that it was asked about, the replicas that have all of it.
type Answer = (bool, Vec<Vec<NodeId>>);

/// Answers `waiter`, whose `request` concerns the partitions in `written`, and the primaries' logs if it `needs_local`.
pub(crate) async fn answer(
    worker: Rc<Worker>,
    waiter: Arc<Waiter>,
    request: WaitRequest,
    needs_local: bool,
    written: PartitionSet,
) {
    let (mut is_local, mut most) = (false, 0);
    let count = async {
        loop {
            let replicas = count(&worker, written, &mut is_local).await;
            most = most.max(replicas);
            if most >= request.wanted && (is_local || !needs_local) {
                return;
            }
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
        out.int(is_local.into());
        out.int(most as i64);
    });
}

/// The number of replicas whose logs have everything written. Sets `is_local` if those of the primaries have.
async fn count(worker: &Rc<Worker>, written: PartitionSet, is_local: &mut bool) -> usize {
    if !worker.state.cluster.is_on() {
        *is_local |= sync(&worker.state).await;
        return 0;
    }
    let (map, written) =
        (worker.state.cluster.map(), if written.is_empty() { PartitionSet::ALL } else { written });
    let (mut are_synced, mut copies) = (true, Vec::new());
    for (node, partitions) in by_primary(written, &map) {
        let Some(node) = node else { return 0 };
        let Some((is_synced, replicas)) = ask(worker, node, &partitions.iter().collect::<Vec<_>>()).await
        else {
            return 0;
        };
        are_synced &= is_synced;
        copies.extend(replicas);
    }
    *is_local |= are_synced;
    let mut synced: VecMap<NodeId, bool> = copies.iter().flatten().map(|node| (*node, false)).collect();
    for (node, is_synced) in &mut synced {
        *is_synced = ask(worker, *node, &[]).await.is_some_and(|(is_synced, _)| is_synced);
    }
    copies.iter().map(|nodes| nodes.iter().filter(|node| synced[*node]).count()).min().unwrap_or(0)
}

/// Has every serving node that would start from its log sync that; false if one cannot.
pub(crate) async fn sync_all(worker: &Rc<Worker>) -> bool {
    let (state, map) = (&worker.state, worker.state.cluster.map());
    for node in map.serving_nodes().filter(|node| *node != state.cluster.me()) {
        if Saved::of(&map, node) == Some(Saved::Log)
            && !matches!(ask(worker, node, &[]).await, Some((true, _)))
        {
            return false;
        }
    }
    // A log counts only once it has its first base.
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

async fn ask(worker: &Rc<Worker>, node: NodeId, partitions: &[u8]) -> Option<Answer> {
    if node == worker.state.cluster.me() {
        return here(&worker.state, partitions).await;
    }
    let sender = link(worker, node).await?;
    postcard::from_bytes(&sender.try_request(kind::SYNC_LOG, partitions).ok()?.await.ok()?).ok()?
}

/// Answers the question that another node sends in [`ask`].
pub(crate) async fn asked(state: &State, partitions: &[u8]) -> Vec<u8> {
    postcard::to_stdvec(&here(state, partitions).await).unwrap_or_default()
}

/// `None` unless this node serves `partitions`.
async fn here(state: &State, partitions: &[u8]) -> Option<Answer> {
    let mut goals = Vec::with_capacity(partitions.len());
    for number in partitions {
        let partition = loop {
            match state.keyspace.try_enter(*number) {
                Some(partition) => break partition,
                None => sleep(RETRY_DELAY).await,
            }
        };
        goals.push(partition.replication.as_ref().filter(|own| own.role == Role::Primary)?.goals());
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

/// Syncs all that this node has logged; false if it has no log that holds it.
async fn sync(state: &State) -> bool {
    let log = &state.log;
    log.is_complete() && log.reach(Goal { synced: log.end(), ..Goal::default() }).await && log.is_complete()
}
