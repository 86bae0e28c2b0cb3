//! The lines of CLUSTER STATUS about memory.

use crate::cluster::capacity::{Capacity, Shortage};
use crate::cluster::metadata::Metadata;

/// Tells how much memory the nodes have if that differs, and which of them have no room for copies.
pub(super) fn describe(map: &Metadata, text: &mut String) {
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
    for member in serving() {
        let count = shortages.values().filter(|shortage| shortage.nodes.contains_key(&member.id)).count();
        if count > 0 {
            *text += &format!(
                "no room: copies of {count} partitions do not fit under the maxmemory of {}:{}, or a quota, or on its disk, \
                 and are not made there. Raise the limit, remove keys, or add a node\n",
                member.host, member.port
            );
        }
    }
}
