//! Tells the other nodes of this one's cluster-aware clients: see `state/cluster/aware.rs`.

use crate::cluster::link::{Frame, Sender};
use crate::cluster::metadata::NodeId;
use crate::engine::place::aware;
use crate::process::until_due;
use crate::state::cluster::aware::Report;
use crate::state::{State, unix_ms};
use crate::transport::data::{kind, link};
use crate::worker::Worker;
use crate::worker::tasks::spawn_local;
use std::rc::Rc;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// How often the connections are counted. All is told each time, which also serves nodes that have just started.
const INTERVAL: Duration = Duration::from_millis(500);
/// How long a node is awaited that is not yet known to be lost.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(250);

/// Tells the other nodes, as long as this one runs.
pub(crate) async fn run(worker: Rc<Worker>) {
    let (state, mut has_listeners) = (&worker.state, false);
    loop {
        sleep(until_due(INTERVAL)).await;
        if aware::may_have_any(state) {
            let connections = aware::connections(state);
            let reports =
                state.cluster.aware_clients.lock().review(state.cluster.me(), &connections, unix_ms());
            if !reports.is_empty() {
                tell(&worker, &reports).await;
            }
        }
        if has_listeners || aware::may_have_any(state) {
            has_listeners = aware::mark_listeners(state);
        }
    }
}

/// Sends `reports` to all serving nodes at once, and waits until they have them or the time is up.
pub(crate) async fn tell(worker: &Rc<Worker>, reports: &[Report]) {
    let payload: Rc<[u8]> = postcard::to_stdvec(reports).unwrap_or_default().into();
    let cluster = &worker.state.cluster;
    let (lost, mut tasks) = (cluster.lost(), Vec::new());
    for node in
        cluster.serving_nodes().into_iter().filter(|node| *node != cluster.me() && !lost.contains(node))
    {
        let (worker, payload) = (Rc::clone(worker), Rc::clone(&payload));
        tasks.push(spawn_local(async move {
            let _ = timeout(ANSWER_TIMEOUT, tell_one(&worker, node, &payload)).await;
        }));
    }
    for task in tasks {
        let _ = task.await;
    }
}

async fn tell_one(worker: &Rc<Worker>, node: NodeId, payload: &[u8]) {
    if let Some(sender) = link(worker, node).await
        && let Ok(reply) = sender.as_chatter(|| sender.try_request(kind::AWARE_CLIENTS, payload))
    {
        let _ = reply.await;
    }
}

/// Takes in what `node` has sent.
pub(crate) fn learn(state: &State, node: NodeId, sender: &Sender, frame: &Frame) {
    let now_ms = unix_ms();
    for report in postcard::from_bytes::<Vec<Report>>(&frame.payload).unwrap_or_default() {
        state.cluster.aware_clients.lock().learn(node, report, now_ms);
    }
    sender.as_chatter(|| sender.reply(frame.id, &[]));
}
