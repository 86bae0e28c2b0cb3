//! How many partitions a node would have to hold if another were lost.
//!
//! This estimates where the plan would end. Running the plan for each member would take too long for every scrape.

use super::metadata::{Metadata, NodeId, PARTITIONS};
use super::{capacity, zones};
use shoal_base::ordered::VecSet;

/// The most partitions that `node` would hold, as primary or replica, once the copies of any one other node are made again.
pub fn partitions_after(map: &Metadata, node: NodeId) -> usize {
    let held = map.partitions.iter().filter(|assignment| assignment.in_sync.contains(&node)).count();
    if !map.takes_partitions(node) {
        return held;
    }
    let takers = || map.members.keys().copied().filter(|taker| map.takes_partitions(*taker));
    let without = |lost| takers().filter(|taker| *taker != lost).collect::<Vec<_>>();
    takers().filter(|lost| *lost != node).map(|lost| share(map, &without(lost), node)).fold(held, usize::max)
}

/// How many partitions `node` holds if only `nodes` hold any.
fn share(map: &Metadata, nodes: &[NodeId], node: NodeId) -> usize {
    let among = |nodes: &[NodeId], copies: usize| {
        capacity::shares(map, nodes, PARTITIONS * copies.min(nodes.len()), PARTITIONS)[&node]
    };
    let all: VecSet<&str> = nodes.iter().map(|other| zones::of(map, *other)).collect();
    if all.contains(&"") || all.len() > map.copies {
        return among(nodes, map.copies);
    }
    // With so few zones, each has a copy of every partition, however few nodes it has left.
    let is_beside = |other: &NodeId| zones::of(map, *other) == zones::of(map, node);
    let in_zone = among(&nodes.iter().copied().filter(is_beside).collect::<Vec<_>>(), 1);
    if all.len() == map.copies { in_zone } else { in_zone.max(among(nodes, map.copies)) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metadata::samples::{admit, member};
    use crate::metadata::{Change, Member};
    use crate::plan::{completed, forecast};

    #[test]
    fn the_estimate_agrees_with_the_plan() {
        // A letter is a node in that zone, and a blank one in none.
        for (nodes, copies) in
            [("  ", 2), ("   ", 2), ("   ", 3), ("     ", 2), ("aaaa", 2), ("aabb", 2), ("aabbcc", 2)]
        {
            let in_zone =
                |(zone, id): (char, NodeId)| Member { zone: zone.to_string().trim().into(), ..member(id) };
            let (mut map, mut members) = (Metadata::default(), nodes.chars().zip(1..).map(in_zone));
            map.apply(Change::Found { cluster: 1, member: members.next().unwrap(), copies });
            for member in members {
                admit(&mut map, member);
            }
            let map = completed(map);
            let held_without = |lost| {
                let after = forecast(&map, Change::Down(lost)).unwrap();
                after.partitions.iter().filter(|assignment| assignment.involves(1)).count()
            };
            let planned = (2..=nodes.len() as NodeId).map(held_without).max().unwrap();
            let estimated = partitions_after(&map, 1);
            assert!(estimated.abs_diff(planned) <= 3, "{nodes:?}, {copies}: {estimated} for {planned}");
        }
    }
}
