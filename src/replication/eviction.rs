//! When this node's memory is used up, asks the primaries of its copies to evict their share: see
//! `state/keyspace/evict/remote.rs`.

use crate::cluster::metadata::NodeId;
use crate::process::until_due;
use crate::state::keyspace::evict::{self, Room, Scope};
use crate::state::unix_ms;
use crate::transport::data::{kind, link};
use crate::worker::Worker;
use std::rc::Rc;
use std::time::{Duration, Instant};

/// How often primaries are asked, and the maximum time a primary spends on one request.
const EVICTION_INTERVAL: Duration = Duration::from_millis(100);
/// How often primaries are asked while their evictions lag behind the writes.
const HURRIED_INTERVAL: Duration = Duration::from_millis(10);

/// Periodically asks primaries to evict keys for this node, as long as it runs.
pub(crate) async fn run(worker: Rc<Worker>) {
    loop {
        let is_hurried = evict::has_made_up_for_others(&worker.state);
        tokio::time::sleep(until_due(if is_hurried { HURRIED_INTERVAL } else { EVICTION_INTERVAL })).await;
        if !worker.state.cluster.is_on() {
            continue;
        }
        for scope in Scope::all(&worker.state) {
            for (node, bytes) in evict::shares_in(&worker.state, scope) {
                let mut request = (bytes as u64).to_le_bytes().to_vec();
                if let Scope::Cache(db) = scope {
                    request.push(db as u8);
                }
                // A node that is unreachable now is asked again later.
                if let Some(sender) = link(&worker, node).await {
                    let _ = sender.try_send(kind::EVICT, &request);
                }
            }
        }
    }
}

/// Evicts the bytes that `node` asked for in a `request` of [`run`], letting others run in between.
pub(crate) async fn relieve(worker: Rc<Worker>, node: NodeId, request: Vec<u8>) {
    let Some((bytes, db)) = request.split_first_chunk() else { return };
    let mut bytes = u64::from_le_bytes(*bytes);
    let scope = db.first().map_or(Scope::Shared, |db| Scope::Cache((*db).into()));
    let state = &worker.state;
    let began = Instant::now();
    while began.elapsed() < EVICTION_INTERVAL {
        let (freed, room) = evict::relieve(state, worker.stats(), unix_ms(), scope, node, bytes as usize);
        state.settle_tracking();
        bytes = bytes.saturating_sub(freed as u64);
        if room != Room::Wanted {
            return;
        }
        worker.give_way().await;
    }
}
