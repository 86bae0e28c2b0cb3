//! Shows a cluster-aware client all nodes as one shard: a primary that has all slots, and its replicas (`cluster-map`).
//!
//! Such a client sends KEYS, SCAN, DBSIZE and the like to every primary and adds up the replies, but each node answers for
//! the whole cluster. A node cannot answer this client for its own keys only: its pooled connections send the same bytes
//! as those of a plain client of the same library and host, which would then miss keys. With one primary, both are right.
//!
//! Only the map differs. Every node still takes every request, so a client with an outdated map gets the right replies too.

use super::view::{Range, View};
use crate::cluster::metadata::NodeId;
use crate::config::id;
use crate::engine::place::redirect::redirects;
use crate::engine::table::command::Cx;
use crate::state::keyspace::partition::SLOTS;
use std::net::SocketAddr;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// The cluster as the client is to route by it, and its only primary if it is shown as one shard.
pub(super) fn shown(cx: &Cx) -> (View, Option<NodeId>) {
    let mut view = View::of(cx);
    let primary = if is_wanted(cx) { fold(&mut view, &cx.client.shared.addr) } else { None };
    (view, primary)
}

/// The offset of replication that a node without followers reports at least. Lettuce takes a replica with offset 0 for
/// empty, and does not read from it.
pub(crate) fn least_offset(cx: &Cx) -> u64 {
    u64::from(is_wanted(cx))
}

fn is_wanted(cx: &Cx) -> bool {
    // Redirections would contradict the map.
    if !cx.state.cluster.is_on() || redirects(cx.state) {
        return false;
    }
    match cx.state.config.choice(id::CLUSTER_MAP) {
        "one-shard" => true,
        "primaries" => false,
        _ => {
            // Administrators, benchmarks and other servers name no library, and want to know where the keys are.
            let is_library = !cx.client.shared.labels.lock().lib_name.is_empty();
            // During an upgrade, the map would change with each node that the client asks.
            let all_agree = !cx.state.cluster.may_have_old_nodes();
            is_library && all_agree && !super::is_shown(cx.state)
        }
    }
}

/// Makes one shard of the serving nodes, and returns its primary for the client at `address`. Does nothing if none serves.
fn fold(view: &mut View, address: &str) -> Option<NodeId> {
    let serves = |node: &NodeId| view.ranges.iter().any(|range| range.holders.first() == Some(node));
    let up = view.places.iter().filter(|place| place.is_up).map(|place| place.id);
    let mut holders: Vec<NodeId> = up.filter(serves).collect();
    let primary = primary_for(address, &holders)?;
    holders.retain(|node| *node != primary);
    holders.insert(0, primary);
    // Clients look for the node that they have asked in CLUSTER NODES.
    let me = view.me;
    view.places.retain(|place| place.id == me || holders.contains(&place.id));
    let epoch = view.ranges.iter().map(|range| range.epoch).max().unwrap_or(0);
    view.ranges = vec![Range { first: 0, last: SLOTS - 1, epoch, holders }];
    Some(primary)
}

/// Chooses by rendezvous hashing of the client's host: all nodes agree, hosts are spread, and a node that leaves moves only
/// its own clients.
fn primary_for(address: &str, nodes: &[NodeId]) -> Option<NodeId> {
    let ip = address.parse::<SocketAddr>().map(|address| address.ip().to_canonical());
    let host = ip.map(|ip| ip.to_string()).unwrap_or_default();
    nodes.iter().copied().max_by_key(|node| xxh3_64_with_seed(host.as_bytes(), *node))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_are_spread_and_keep_their_primary_while_it_serves() {
        let mut with_third = 0;
        for host in 0..240 {
            let address = format!("10.0.0.{host}:4000");
            let primary = primary_for(&address, &[1, 2, 3]);
            assert_eq!(primary_for(&format!("[::ffff:10.0.0.{host}]:5000"), &[3, 1, 2]), primary);
            if primary == Some(3) {
                with_third += 1;
            } else {
                assert_eq!(primary_for(&address, &[1, 2]), primary);
            }
        }
        assert!((50..110).contains(&with_third), "{with_third} of 240");
    }
}
