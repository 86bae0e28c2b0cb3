//! Tells all members which of its forwarded requests this node still waits for, so that they can drop the records of the
//! others (`state/cluster/awaited.rs`).

use super::Announcer;
use crate::memory;
use crate::process::until_due;
use crate::state::State;
use crate::transport::data::kind;
use crate::worker::Worker;
use std::rc::Rc;
use std::time::{Duration, Instant};
use tokio::time::timeout;

/// How often changes are told, and how often the same is told again, for members that are new or have missed it.
const INTERVAL: Duration = Duration::from_millis(200);
const REPEAT_INTERVAL: Duration = Duration::from_secs(2);
/// A gateway that awaits nothing stops repeating itself after this time, as there may be hundreds.
const IDLE_TIME: Duration = Duration::from_secs(10);

/// Tells the members, as long as this node runs.
pub(crate) async fn run(worker: Rc<Worker>) {
    let (mut announcer, cluster) = (Announcer::default(), &worker.state.cluster);
    let (mut told, mut told_at, mut seen) = (Default::default(), Instant::now(), 0);
    let mut changed_at = Instant::now();
    loop {
        let _ = timeout(until_due(INTERVAL), cluster.awaited.urgent.wait_for(|now| now != seen)).await;
        seen = cluster.awaited.urgent.get();
        if !cluster.is_on() {
            continue;
        }
        cluster.awaited.forget_absent(&cluster.local_map(), cluster.now_ns());
        let own = cluster.awaited.own();
        if own != told {
            changed_at = Instant::now();
        }
        let is_idle =
            || cluster.is_gateway() && changed_at.elapsed() > IDLE_TIME && !cluster.awaited.has_open();
        if own != told || (told_at.elapsed() >= REPEAT_INTERVAL && !is_idle()) {
            announcer.tell(&worker, kind::AWAITED, &own);
            cluster.awaited.learn(own.clone());
            (told, told_at) = (own, Instant::now());
        }
    }
}

/// Takes in what another node has sent.
pub(crate) fn learn(state: &State, payload: &[u8]) {
    if let Ok(windows) = postcard::from_bytes(payload) {
        state.cluster.awaited.learn(windows);
        if memory::is_beyond_budget(0) {
            drop_long_records(state);
        }
    }
}

/// Frees the needless records of long answers. A crowd of pops could fill the memory before their partitions are next tidied.
#[cold]
fn drop_long_records(state: &State) {
    for mut partition in (0..=u8::MAX).filter_map(|number| state.keyspace.try_enter(number)) {
        if let Some(replication) = &mut partition.replication
            && replication.completions.buffered_bytes() > memory::SMALL_REPLY_BYTES
        {
            replication.completions.tidy(&state.cluster.senders(), state.cluster.now_ns());
        }
    }
}
