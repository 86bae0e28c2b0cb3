//! Logs for administrators what changed with a new map.

use crate::cluster::lease::bound_ms;
use crate::cluster::metadata::{Metadata, NodeId};
use crate::cluster::probation;
use crate::cluster::returning::disk_timeout_s;

/// Logs what administrators must know about a new map: partitions that are not served, lost data, and
/// settings that cannot be met.
pub(super) fn tell(old: &Metadata, new: &Metadata) {
    if !old.is_founded() {
        return;
    }
    let count = |is: &dyn Fn(u8) -> bool| (0..=u8::MAX).filter(|partition| is(*partition)).count();
    let (before, now) = (count(&|partition| old.is_unserved(partition)), count(&|p| new.is_unserved(p)));
    let lost = count(&|partition| is_lost(old, new, partition));
    // Any member's files may have them, which only their new primaries find out.
    if lost > 0 && new.members.keys().all(|node| disk_timeout_s(new, *node).is_none()) {
        tracing::warn!(
            "{lost} partitions begin anew, empty or from older copies: all nodes that had them in sync are gone"
        );
    }
    if now > before {
        tracing::warn!(
            "{now} partitions are served by nobody, as all their copies are at nodes that are down: see CLUSTER STATUS"
        );
    } else if now == 0 && before > 0 {
        tracing::info!("each partition has a running node again");
    }
    if bound_ms(old) != bound_ms(new) {
        tracing::info!("leases last {} ms", bound_ms(new));
    }
    let serving_nodes = new.serving_nodes().count();
    if old.copies != new.copies && new.copies > serving_nodes {
        tracing::warn!(
            "{} copies are wanted of each partition, but only {serving_nodes} nodes can hold any",
            new.copies
        );
    }
    tell_probations(old, new);
}

fn tell_probations(old: &Metadata, new: &Metadata) {
    let (before, now) = (probation::current(old), probation::current(new));
    for (node, record) in now.iter().filter(|(node, _)| !before.contains_key(node)) {
        tracing::warn!("{}", record.warning(&new.name(*node)));
    }
    for node in before.keys().filter(|node| !now.contains_key(node)) {
        tracing::info!("the probation of node {} has ended", new.name(*node));
    }
}

/// Whether all data of a partition is lost.
fn is_lost(old: &Metadata, new: &Metadata, partition: u8) -> bool {
    let had = &old.partitions[usize::from(partition)].in_sync;
    let has = &new.partitions[usize::from(partition)].in_sync;
    let process = |map: &Metadata, node: &NodeId| map.members.get(node).map(|member| member.incarnation);
    let is_gone = |node: &NodeId| !has.contains(node) || process(old, node) != process(new, node);
    !had.is_empty() && had.iter().all(is_gone) && !new.is_unserved(partition) && {
        // The partition's new primary may have received a copy in between, from a node that has gone since.
        old.is_unserved(partition) || new.primary(partition) == had.first().copied()
    }
}
