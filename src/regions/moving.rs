//! Takes the steps of the regions that grow or dissolve, one at a time. The primary of partition 0 does that. If two nodes
//! believe that they are that primary, only one of their steps is accepted.
//!
//! The partitions of a step serve nothing until its keys have moved, so the width of the steps adapts to keep that pause short.

use super::{describe, flushes, may_move, propose};
use crate::cluster::metadata::PARTITIONS;
use crate::cluster::regions::{Region, RegionChange, Regions};
use crate::transaction::{Failure, Net, Refiled, refile, within};
use std::time::Duration;

/// The width of the first step of a region, in partitions.
const FIRST_WIDTH: u16 = 4;
/// The least width for a database that grows faster than it is spread.
const HURRIED_WIDTH: u16 = 32;
/// The target cost of a step. Scanning one key costs 1.
const STEP_WORK: u64 = 50_000;
/// The cost of moving one key, apart from its size.
const MOVE_WORK: u64 = 20;
/// Moving this many bytes costs 1.
const BYTES_PER_WORK: u64 = 32;
/// Delay before the first retry. It doubles up to `MAX_DELAY`.
const FIRST_DELAY: Duration = Duration::from_millis(1);
const MAX_DELAY: Duration = Duration::from_millis(100);

/// Moves the keys of regions whenever this node is the primary of partition 0. Never returns.
pub(super) async fn run(net: Net) {
    let state = &*net.worker().state;
    // The version under which all partitions are known to be filed.
    let mut filed = None;
    let mut last = None;
    let mut width = FIRST_WIDTH;
    loop {
        let map = state.cluster.map();
        let table = Regions::of(&map);
        if table.next_moving(|_| true).is_none() || map.primary(0) != Some(state.cluster.me()) {
            filed = None;
            last = None;
            state.cluster.newer(map.version).await;
            continue;
        }
        let region = match table.next_moving(|region| may_move(state, region.db).is_ok()) {
            Some(region) if state.cluster.local_map().is_all_served() => region,
            _ => {
                within(&net, MAX_DELAY, state.cluster.newer(map.version)).await;
                continue;
            }
        };
        if filed != Some(table.version) {
            state.cluster.settled(map.version).await;
            match refile(&net, None).await {
                Ok(_) if state.keyspace.regions_version() == table.version => filed = Some(table.version),
                _ => net.sleep(MAX_DELAY).await,
            }
            continue;
        }
        let work = (region.db, region.prefix.clone(), region.is_ending);
        if last.replace(work.clone()) != Some(work) {
            // No key of an unsharded database moves.
            let is_unsharded = state.keyspace.unsharded().contains(region.db);
            width = if is_unsharded { PARTITIONS as u16 } else { FIRST_WIDTH };
        }
        if !flushes::hold(&net, table.revision).await {
            // Let the flushes run that were held back for this attempt.
            net.sleep(flushes::HOLD).await;
            continue;
        }
        if !state.cluster.local_map().is_all_served() {
            continue;
        }
        let step = table.step(region, width, fastrand::u64(..));
        let began_ns = state.cluster.now_ns();
        let Some(refiled) = take(&net, &step).await else {
            within(&net, MAX_DELAY, state.cluster.newer(map.version)).await;
            continue;
        };
        filed = Some(step.after.version);
        // Short pauses matter less than a full node.
        let estimate = refiled.bytes * PARTITIONS as u64 / u64::from(width);
        let is_hurried =
            region.is_automatic && region.is_ending && estimate > 2 * state.region_max_bytes(region.db);
        width = next_width(region, width, refiled).max(if is_hurried { HURRIED_WIDTH } else { 1 });
        match step.after.get(region.db, &region.prefix) {
            None => tracing::info!("{} is dissolved", describe(&net, region.db, &region.prefix)),
            Some(now) if !now.is_moving() => {
                tracing::info!("{} has all its keys", describe(&net, now.db, &now.prefix))
            }
            Some(_) if is_hurried => {}
            // Each step blocks the home, so let it serve clients for as long as this step took.
            Some(_) => net.sleep(Duration::from_nanos(state.cluster.now_ns() - began_ns)).await,
        }
    }
}

/// Proposes `step`, and moves its keys. After `None`, the caller's next round refiles all partitions if the table has changed.
async fn take(net: &Net, step: &RegionChange) -> Option<Refiled> {
    if propose(net, &step.after).await != Ok(true) {
        return None;
    }
    let mut delay = FIRST_DELAY;
    // Giving up would help nobody: a refiling of all partitions needs these nodes, too.
    loop {
        match refile(net, Some(step)).await {
            Ok(refiled) => return Some(refiled),
            // Other nodes get the table a moment later.
            Err(Failure::Aborted) => net.sleep(delay).await,
            Err(Failure::Outdated) => return None,
        }
        delay = MAX_DELAY.min(delay * 2);
    }
}

/// The width of the step after one of this `width`.
fn next_width(region: &Region, width: u16, Refiled { keys, bytes, visited, .. }: Refiled) -> u16 {
    let moving = keys * MOVE_WORK + bytes / BYTES_PER_WORK;
    // Each step of a region that dissolves looks through all of its home, however narrow it is.
    let (work, wanted) =
        if region.is_ending { (moving, STEP_WORK.max(2 * visited)) } else { (moving + visited, STEP_WORK) };
    (u64::from(width) * wanted / work.max(1)).clamp(1, 4 * u64::from(width)).min(PARTITIONS as u64) as u16
}
