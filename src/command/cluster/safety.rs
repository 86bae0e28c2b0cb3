//! Whether this node could die now without loss or outage: what an operator waits for between two restarts.
//!
//! A node that has just started has nothing to lose, so the answer also covers the copies of the others. Once it is yes, the
//! next node may stop. Caches with `replicated=no` do not count, or no node would ever be safe. It takes no partition's lock.

use super::health::Health;
use crate::cluster::metadata::Assignment;
use crate::cluster::{disks, hint_holders};
use crate::state::State;

/// Ok, or the reason why not. Its numbers change while the cluster works on it.
pub(crate) fn check(state: &State) -> Result<(), String> {
    let cluster = &state.cluster;
    state.readiness().map_err(|why| why.to_string())?;
    if !cluster.is_on() {
        return Err("alone: no other node has its keys".into());
    }
    // Its own clients lose their server, but the cluster loses nothing.
    if cluster.is_gateway() {
        return Ok(());
    }
    let (health, me) = (Health::of(cluster), cluster.me());
    let map = &*health.map;
    if let count @ 1.. = health.unserved() {
        return Err(format!("unserved: nobody serves {count} partitions"));
    }
    // A node that has just died is up in the map for as long as its lease lasts.
    let doubted = cluster.doubted();
    let stays = |node| node != me && health.is_up(node) && !doubted.contains(&node);
    let is_only_here = |in_sync: &[_]| !in_sync.iter().any(|node| stays(*node));
    if let count @ 1.. = map.partitions.iter().filter(|a| is_only_here(&a.in_sync)).count() {
        return Err(format!("last copy: no other running node has {count} partitions"));
    }
    if let count @ 1.. = cluster.outlook.lock().left(map, cluster.now_ns()).copies {
        return Err(format!("copying: {count} copies are yet to be made"));
    }
    let wanted = map.copies.min(map.members.keys().filter(|node| map.takes_partitions(**node)).count());
    if let count @ 1.. = map.partitions.iter().filter(|a| a.in_sync.len() < wanted).count() {
        return Err(format!("no room: {count} partitions lack copies"));
    }
    // Promotions would wait for this node if other hint holders were silent too.
    if !hint_holders::silent(map).is_empty() || map.keepers.keys().any(|node| *node != me && !stays(*node)) {
        return Err(
            "hint holders: one is down or has restarted, and the cluster is yet to allow for that".into()
        );
    }
    if !health.voters.has_majority(stays) {
        return Err("majority: without this node, too few voters would run to form a majority".into());
    }
    if health.voters.is_changing {
        return Err("majority: the cluster is changing its voters".into());
    }
    let failing = disks::failing(map);
    let is_unstored = |a: &&Assignment| a.in_sync.iter().all(|node| !stays(*node) || failing.contains(node));
    if let count @ 1.. = map.partitions.iter().filter(is_unstored).count() {
        return Err(format!("disk: the other copies of {count} partitions are at nodes whose disks fail"));
    }
    if let count @ 1.. = super::disks::logs_to_come(state, false) {
        return Err(format!("saving: {count} nodes are writing the first base of their logs"));
    }
    Ok(())
}
