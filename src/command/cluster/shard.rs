//! Chooses the map that cluster-aware clients are shown.
//!
//! Such a client adds up what all primaries reply to KEYS and the like, and at `port` each node answers for all keys. So the
//! nodes appear as one shard: a primary that has all slots, and its replicas. Only the map differs. Every node still takes
//! every request, so a client with an outdated map gets the right replies too.
//!
//! The real primaries are shown only where they answer for their own keys: at `cluster-client-port`, or with `redirect moved`.
//!
//! GLIDE's `AZ_AFFINITY` skips the primary, even if it is the only node in the client's zone. Lettuce's
//! `ReadFrom.subnet` fails while the subnet has no node. The manual therefore recommends other settings.

use super::view::{Range, View};
use crate::cluster::metadata::NodeId;
use crate::engine::place::redirect::{acts_as_shard, redirects};
use crate::engine::table::command::Cx;
use crate::state::cluster::announced::{Addresses, Approach};
use crate::state::cluster::sentinel::{Masters, Origin};
use crate::state::keyspace::partition::SLOTS;

/// The start of the library name of Shoal's packages. They ask for the map only to find further nodes, and follow no redirection.
const OWN_PACKAGES: &[u8] = b"Shoal.Cache";

/// The cluster as the client is to route by it, and its only primary if it is shown as one shard.
pub(super) fn shown(cx: &Cx) -> (View, Option<NodeId>) {
    let (mut view, cluster) = (View::of(cx), &cx.state.cluster);
    let addresses =
        Addresses { state: cx.state, map: &cluster.map(), approach: Approach::of(&cx.client.shared) };
    let is_own_package = cx.client.shared.labels.lock().lib_name.starts_with(OWN_PACKAGES);
    if addresses.has_cluster_client_ports() && !is_own_package {
        for place in &mut view.places {
            if let Some(port) = addresses.cluster_client_port(place.id) {
                place.port = port.into();
                place.tls_port = if addresses.approach.by_tls { place.port } else { 0 };
            }
        }
        return (view, None);
    }
    let is_folded = cluster.is_on() && !cluster.is_gateway() && !redirects(cx.state);
    let primary = if is_folded { fold(&mut view, master(cx)) } else { None };
    (view, primary)
}

/// The offset of replication that a node without followers reports at least, as it may be shown as a replica. Lettuce takes a
/// replica with offset 0 for empty, and does not read from it.
pub(crate) fn least_offset(cx: &Cx) -> u64 {
    let cluster = &cx.state.cluster;
    u64::from(cluster.is_on() && !cluster.is_gateway() && !acts_as_shard(cx.state, &cx.client.shared))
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
    let epoch = view.ranges.iter().map(|range| range.epoch).max().unwrap_or(0);
    view.ranges = vec![Range { first: 0, last: SLOTS - 1, epoch, holders }];
    Some(primary)
}
