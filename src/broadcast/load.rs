//! Tells the other nodes how full and how busy this one is, and about its disk, so that CLUSTER STATUS and the dashboard's
//! history have to ask nobody.

use super::Announcer;
use crate::cluster::metadata::NodeId;
use crate::config::id;
use crate::memory::{self, For};
use crate::process::until_due;
use crate::state::State;
use crate::state::cluster::activity::Activity;
use crate::state::cluster::load::{Load, Report, Storage, free_disk_bytes};
use crate::transport::data::kind;
use crate::worker::Worker;
use crate::worker::tasks::spawn_local;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// How often the other nodes are told.
const INTERVAL: Duration = Duration::from_millis(500);

/// Tells the other nodes, as long as this one runs.
pub(crate) async fn run(worker: Rc<Worker>) {
    spawn_local(measure_disk(Arc::clone(&worker.state)));
    let (mut announcer, state) = (Announcer::default(), &worker.state);
    let mut seen = 0;
    loop {
        // Whether partitions are served is told at once.
        let _ = timeout(until_due(INTERVAL), state.cluster.loads.waiting_changed(seen)).await;
        seen = state.cluster.loads.waiting_changes();
        if state.cluster.is_on() {
            let storage = Storage::of(state, state.cluster.disk.free_bytes());
            // A witness is sent no data.
            let room = if state.config.flag(id::WITNESS) { usize::MAX } else { memory::room(For::Work) };
            let activity = Activity::of(state);
            let map = state.cluster.map();
            state.cluster.syncs.lock().note_absences(&map, state.cluster.now_ns());
            let progress = state.cluster.syncs.lock().progress();
            let report = (Load::of(state), storage, &activity, room, &activity.error_codes, progress);
            announcer.tell(&worker, kind::LOAD, &report);
            if let Ok(encoded) = postcard::to_vec(&report) {
                state.cluster.loads.note_encoded(state.cluster.me(), &encoded, state.cluster.now_ns());
            }
        }
    }
}

/// Keeps the free space up to date, on another thread, as a file system may hang.
async fn measure_disk(state: Arc<State>) {
    loop {
        if state.cluster.is_on() || state.config.int(id::ADMIN_PORT) != 0 {
            let state = Arc::clone(&state);
            let measure = move || state.cluster.disk.note_free_bytes(free_disk_bytes(&state.config));
            let _ = tokio::task::spawn_blocking(measure).await;
        }
        sleep(until_due(INTERVAL)).await;
    }
}

/// Takes in what `node` has sent. What follows the known parts is ignored, so a later version may add more.
pub(crate) fn learn(state: &State, node: NodeId, payload: &[u8]) {
    if let Ok((load, storage, activity, room, error_codes, progress)) = postcard::from_bytes(payload) {
        let activity = Activity { error_codes, ..activity };
        let report = Report { load, storage, activity, room, progress };
        state.cluster.loads.learn(node, report, state.cluster.now_ns());
        state.cluster.loads.note_encoded(node, payload, state.cluster.now_ns());
    }
}
