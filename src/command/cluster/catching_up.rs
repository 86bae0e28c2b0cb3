//! Which members catch up and which are waited for, for CLUSTER STATUS and the dashboard.
//!
//! Each primary reports on its own replicas, so the figures are sums over the latest reports. A node that has sent none is left out.

use super::health::Health;
use crate::cluster::homes::{self, Homes};
use crate::cluster::metadata::NodeId;
use crate::cluster::{absence, disks};
use crate::config::id;
use crate::state::State;
use crate::state::cluster::syncs::Progress;
use crate::state::replication::catch_up::Cause;
use serde::Serialize;

const SECOND_NS: u64 = 1_000_000_000;

/// The cluster's wait for a missing member.
#[derive(Serialize)]
pub(crate) struct Wait {
    /// The member's copies that no other node has been given.
    copies: usize,
    /// What is left of `cluster-rebuild-delay`.
    left_s: u64,
    /// Whether the member is loading its files, which prolongs the wait.
    is_loading: bool,
}

impl Wait {
    /// The wait for `node`, if there is one. This is an estimate, as the leader counts from when it saw the node go.
    pub(crate) fn of(state: &State, health: &Health, node: NodeId) -> Option<Wait> {
        let map = &*health.map;
        let delay_ns = state.config.int(id::CLUSTER_REBUILD_DELAY) as u64 * SECOND_NS;
        let now_ns = state.cluster.now_ns();
        let away_ns = |node| state.cluster.syncs.lock().away_ns(node, now_ns);
        let loading = state.cluster.borrowed.borrowers(now_ns);
        let is_awaited = |node: &NodeId| {
            !map.takes_partitions(*node)
                && homes::is_awaited(map, *node, away_ns(*node), delay_ns, loading.contains(node))
        };
        if health.is_stalled || !is_awaited(&node) {
            return None;
        }
        let awaited = absence::holders(map).into_iter().filter(is_awaited).collect();
        let homes = Homes::of(map);
        let writers = Vec::from_iter(disks::writers(map));
        let waits =
            |number: &u8| homes.get(*number).contains(&node) && homes.waits(map, *number, &writers, &awaited);
        let copies = map.numbered().map(|(number, _)| number).filter(waits).count();
        let left_ns = if absence::is_drained(map, node) { 0 } else { delay_ns.saturating_sub(away_ns(node)) };
        let left_s = left_ns.div_ceil(SECOND_NS);
        (copies > 0).then_some(Wait { copies, left_s, is_loading: loading.contains(&node) })
    }
}

/// The progress of all primaries together.
pub(crate) fn progress(state: &State, health: &Health) -> Progress {
    let cluster = &state.cluster;
    let mut sum = cluster.syncs.lock().progress();
    let others = health.map.members.keys().filter(|node| **node != cluster.me() && health.is_up(**node));
    for told in others.filter_map(|node| cluster.loads.progress_of(*node, cluster.now_ns())) {
        sum.merge(&told);
    }
    sum.left.retain(|node, _| health.is_up(*node));
    sum
}

/// Writes a line for each member that is waited for or catches up, and one about past full syncs.
pub(super) fn describe(state: &State, health: &Health, text: &mut String) {
    let map = &*health.map;
    for node in map.members.keys().copied() {
        let Some(Wait { copies, left_s, is_loading }) = Wait::of(state, health, node) else { continue };
        let how_long =
            if is_loading { "while it loads its files".to_string() } else { format!("for about {left_s} s") };
        *text += &format!(
            "waited for: node {}: its {copies} copies are not made elsewhere {how_long} (cluster-rebuild-delay)\n",
            map.name(node)
        );
    }
    let Progress { left, full_syncs, .. } = progress(state, health);
    for (node, left) in left {
        *text += &format!(
            "catching up: node {}: {} copies and about {} keys left; {} being compared, {} getting changes, \
             {} in full sync{}\n",
            map.name(node),
            left.copies(),
            left.keys,
            left.comparing,
            left.catching_up,
            left.full.iter().sum::<usize>(),
            causes(left.full.map(|count| count as u64)),
        );
    }
    if let sent @ 1.. = full_syncs.iter().sum::<u64>() {
        *text += &format!("full syncs sent by the running nodes: {sent}{}\n", causes(full_syncs));
    }
}

/// The causes of so many full syncs, in brackets; nothing if there are none.
fn causes(counts: [u64; Cause::ALL.len()]) -> String {
    let occurred = Cause::ALL.into_iter().zip(counts).filter(|(_, count)| *count > 0);
    let each: Vec<String> = occurred.map(|(cause, count)| format!("{count} as {}", reason(cause))).collect();
    if each.is_empty() { String::new() } else { format!(" ({})", each.join(", ")) }
}

fn reason(cause: Cause) -> &'static str {
    match cause {
        Cause::NoCopy => "the replica had no copy",
        Cause::Memory => "the copy was dropped to free memory",
        Cause::MostlyChanged => "most keys had changed",
    }
}
