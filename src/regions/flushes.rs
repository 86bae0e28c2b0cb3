//! Keeps memcached's flushes and the steps of regions apart. Each node flushes its partitions at a time of its own, so a key that moved
//! meanwhile would be flushed twice, or not at all.
//!
//! A step is proposed only once every running member holds back the flushes of its clients, and has none under way. A member
//! releases them when it gets a newer table. That is either the step's table, or another change, which makes the step fail.

use super::{RETRY_DELAY, propose};
use crate::cluster::regions::Regions;
use crate::ordered::VecSet;
use crate::state::transaction::Ask;
use crate::transaction::{Net, ask, within};
use futures_util::future::join_all;
use std::time::Duration;

/// How long flushes wait for a step, and a step for flushes.
pub(super) const HOLD: Duration = Duration::from_secs(2);
/// How much longer flushes wait at a node that cannot change the table. It has lost its majority then, and its clients must
/// get an answer.
const CUT_OFF_TIMEOUT: Duration = Duration::from_secs(8);
/// Delay before a member is asked again.
const ASK_DELAY: Duration = Duration::from_millis(2);

/// Has all running members hold flushes back for a step from the table with this `revision`; false if that takes too long.
pub(super) async fn hold(net: &Net, revision: u64) -> bool {
    let asking = async {
        let mut holding = VecSet::new();
        loop {
            let map = net.worker().state.cluster.map();
            let running = map.members.keys().copied().filter(|node| map.is_up(*node));
            let left = Vec::from_iter(running.filter(|node| !holding.contains(node)));
            if left.is_empty() {
                return;
            }
            let answers = join_all(left.iter().map(|node| ask(net, *node, Ask::HoldFlushes(revision)))).await;
            for (node, answer) in left.iter().zip(&answers) {
                if answer.is_done() {
                    holding.insert(*node);
                }
            }
            if answers.iter().any(|answer| !answer.is_done()) {
                net.sleep(ASK_DELAY).await;
            }
        }
    };
    within(net, HOLD, asking).await.is_some()
}

/// Releases this node's flushes once it has applied a table newer than `revision`.
pub(super) async fn release(net: &Net, revision: u64) {
    let state = &net.worker().state;
    if within(net, HOLD, replaced(net, revision)).await.is_none() {
        // The step may never come, or come late. Storing the unchanged table under the next revision makes sure that it fails.
        let ruling_out = async {
            while let table = Regions::of(&state.cluster.map())
                && table.revision <= revision
            {
                if propose(net, &table).await != Ok(true) {
                    net.sleep(RETRY_DELAY).await;
                }
            }
            replaced(net, revision).await;
        };
        within(net, CUT_OFF_TIMEOUT, ruling_out).await;
    }
    state.regions.flushes.release();
}

/// Waits until this node has applied a table newer than `revision`.
async fn replaced(net: &Net, revision: u64) {
    let cluster = &net.worker().state.cluster;
    loop {
        let map = cluster.map();
        if Regions::of(&map).revision > revision {
            return cluster.settled(map.version).await;
        }
        cluster.newer(map.version).await;
    }
}
