//! Measures the load of each worker, and tells the other nodes how many workers this one needs (`state/cluster/gathering.rs`).

use crate::process::{thread_cpu_ns, until_due};
use crate::state::State;
use crate::state::cluster::busy::BEAT_INTERVAL;
use crate::state::cluster::gathering::FULL_LOAD;
use crate::transport::data::{kind, tell_all};
use crate::worker::Worker;
use std::rc::Rc;

const BEATS_PER_SECOND: u64 = 10;

/// Runs on each worker of a node that has several, for ever.
pub(crate) async fn run(worker: Rc<Worker>) {
    let (cluster, gathering) = (&worker.state.cluster, &worker.state.cluster.gathering);
    let (mut now_ns, mut cpu_ns) = (cluster.now_ns(), thread_cpu_ns());
    for beat in (0..BEATS_PER_SECOND).cycle() {
        tokio::time::sleep(until_due(BEAT_INTERVAL)).await;
        let passed_ns = cluster.now_ns() - now_ns;
        if !cluster.is_on() || passed_ns < BEAT_INTERVAL.as_nanos() as u64 / 2 {
            continue;
        }
        // More threads would not help a worker that lacks CPU time rather than uses it.
        let used_ns = thread_cpu_ns() - cpu_ns;
        (now_ns, cpu_ns) = (now_ns + passed_ns, cpu_ns + used_ns);
        // A host that is held up reports nothing, and must not get all new clients.
        let is_any_stuck =
            worker.index == 0 && cluster.busy.late_ns_of_last(gathering.hosts().max(1), now_ns).is_some();
        let load = if is_any_stuck { FULL_LOAD } else { used_ns / (passed_ns / FULL_LOAD) };
        let has_risen = gathering.demand.lock().note_load(worker.index, load, now_ns);
        if has_risen || worker.index == 0 {
            worker.state.choose_hosts();
            let demand = gathering.demand.lock().own();
            if demand > 1 && !cluster.is_gateway() {
                tell_all(&worker, kind::DEMAND, &(demand as u16).to_le_bytes());
            }
        }
        if worker.index == 0 && beat == 0 {
            gathering.habits.fade();
        }
    }
}

/// Takes in the `message` with another node's demand.
pub(crate) fn learn(state: &State, message: &[u8]) {
    if let Some(demand) = message.first_chunk() {
        state
            .cluster
            .gathering
            .demand
            .lock()
            .hear(u16::from_le_bytes(*demand).into(), state.cluster.now_ns());
        state.choose_hosts();
    }
}
