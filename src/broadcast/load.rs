//! Tells the other nodes how full and how busy this one is, so that CLUSTER STATUS has to ask nobody.

use super::Announcer;
use crate::cluster::metadata::NodeId;
use crate::state::State;
use crate::state::cluster::load::Load;
use crate::transport::data::kind;
use crate::worker::Worker;
use std::rc::Rc;
use std::time::Duration;

/// How often the other nodes are told.
const INTERVAL: Duration = Duration::from_millis(500);

/// Tells the other nodes, as long as this one runs.
pub(crate) async fn run(worker: Rc<Worker>) {
    let mut announcer = Announcer::default();
    loop {
        tokio::time::sleep(INTERVAL).await;
        if worker.state.cluster.is_on() {
            announcer.tell(&worker, kind::LOAD, &Load::of(&worker.state));
        }
    }
}

/// Takes in what `node` has sent.
pub(crate) fn learn(state: &State, node: NodeId, payload: &[u8]) {
    if let Ok(load) = postcard::from_bytes(payload) {
        state.cluster.loads.learn(node, load, state.cluster.now_ns());
    }
}
