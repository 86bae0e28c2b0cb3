//! The lines of CLUSTER STATUS about memory.

use super::verdict::Warnings;
use crate::cluster::absence;
use crate::cluster::capacity::{Capacity, Shortage};
use crate::cluster::metadata::{Metadata, NodeId};

/// Tells how much memory the nodes have if that differs, and which of them have no room for copies.
pub(super) fn describe(map: &Metadata, warnings: &mut Warnings, text: &mut String) {
    let serving = || map.members.values().filter(|member| map.serves(member.id));
    let known: Vec<_> =
        serving().filter_map(|member| Some((member, Capacity::of(map, member.id)?))).collect();
    let differ = known.windows(2).any(|two| two[0].1.bytes != two[1].1.bytes);
    if differ && known.iter().any(|(_, capacity)| capacity.is_limit) {
        let each = known.iter().map(|(member, Capacity { bytes, is_limit })| {
            let which = if *is_limit { "" } else { " (no maxmemory)" };
            format!("{}:{} {} MB{which}", member.host, member.port, bytes >> 20)
        });
        *text += &format!(
            "partitions are placed in proportion to memory: {}\n",
            each.collect::<Vec<_>>().join(", ")
        );
    }
    let shortages = Shortage::all(map);
    let advice = match absence::awaited(map).first() {
        Some(node) => format!(
            "Node {} is expected back: until it has been away for cluster-evict-delay, copies take only free memory",
            map.name(*node)
        ),
        None => "Raise the limit, remove keys, or add a node".into(),
    };
    for member in serving() {
        let lacks = |(number, shortage): &(&u8, &Shortage)| {
            shortage.nodes.contains_key(&member.id) && !is_placed(map, **number, member.id)
        };
        let count = shortages.iter().filter(lacks).count();
        if count > 0 {
            warnings.write(text, &format!(
                "no room: copies of {count} partitions do not fit under the maxmemory of {}:{}, or on its disk, \
                 and are not made there. {advice}",
                member.host, member.port
            ));
        }
    }
}

/// Whether other nodes than `node` have taken all copies of a partition, so that its lack of room does not matter.
fn is_placed(map: &Metadata, partition: u8, node: NodeId) -> bool {
    let in_sync = &map.partitions[usize::from(partition)].in_sync;
    let copies = in_sync.iter().filter(|holder| map.takes_partitions(**holder)).count();
    copies >= map.copies && map.pins.get(&partition) != Some(&node)
}
