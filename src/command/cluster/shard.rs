//! Shows a cluster-aware client all nodes as one shard: a primary that has all slots, and its replicas (`cluster-map`).
//!
//! Clients that read from the nearest replica can then choose among all nodes.
//!
//! Only the map differs. Every node still takes every request, so a client with an outdated map gets the right replies too.
//!
//! GLIDE's `AZ_AFFINITY` skips the primary, even if it is the only node in the client's zone. Lettuce's
//! `ReadFrom.subnet` fails while the subnet has no node. The manual therefore recommends other settings.

use super::view::{Range, View};
use crate::cluster::metadata::NodeId;
use crate::config::id;
use crate::engine::place::redirect::redirects;
use crate::engine::table::command::Cx;
use crate::state::cluster::sentinel::{Masters, Origin};
use crate::state::keyspace::partition::SLOTS;

/// The cluster as the client is to route by it, and its only primary if it is shown as one shard.
pub(super) fn shown(cx: &Cx) -> (View, Option<NodeId>) {
    let mut view = View::of(cx);
    let primary = if is_wanted(cx) { fold(&mut view, master(cx)) } else { None };
    (view, primary)
}

/// The offset of replication that a node without followers reports at least. Lettuce takes a replica with offset 0 for
/// empty, and does not read from it.
pub(crate) fn least_offset(cx: &Cx) -> u64 {
    u64::from(is_wanted(cx))
}

fn is_wanted(cx: &Cx) -> bool {
    // Redirections would contradict the map.
    cx.state.cluster.is_on()
        && !cx.state.cluster.is_gateway()
        && !redirects(cx.state)
        && cx.state.config.choice(id::CLUSTER_MAP) == "one-shard"
}

/// The node that the sentinels would name to the client: all nodes agree on it, and hosts are spread.
fn master(cx: &Cx) -> Option<NodeId> {
    let (cluster, map) = (&cx.state.cluster, cx.state.cluster.map());
    Masters::under(&map).avoiding(Origin::of(&cx.client.shared, &map, cluster.me()), &cluster.lost())
}

/// Makes one shard of the serving nodes, and returns its primary: `master`, if that serves. Does nothing if none does.
fn fold(view: &mut View, master: Option<NodeId>) -> Option<NodeId> {
    let serves = |node: &NodeId| view.ranges.iter().any(|range| range.holders.first() == Some(node));
    let up = view.places.iter().filter(|place| place.is_up).map(|place| place.id);
    let mut holders: Vec<NodeId> = up.filter(serves).collect();
    let primary = master.filter(|node| holders.contains(node)).or(holders.first().copied())?;
    holders.retain(|node| *node != primary);
    holders.insert(0, primary);
    // Clients look for the node that they have asked in CLUSTER NODES.
    let me = view.me;
    view.places.retain(|place| place.id == me || holders.contains(&place.id));
    let epoch = view.ranges.iter().map(|range| range.epoch).max().unwrap_or(0);
    view.ranges = vec![Range { first: 0, last: SLOTS - 1, epoch, holders }];
    Some(primary)
}
