//! Sends cluster-aware clients to the node that serves their keys, instead of forwarding their requests: at
//! `cluster-client-port`, or with `redirect moved`.
//!
//! Most such clients ask for the slots again only after MOVED. Without it, they would never learn of a node that joins or
//! returns, and their listings would lack its keys.

use crate::cluster::metadata::{Assignment, NodeId};
use crate::config::id;
use crate::engine::client::{Caller, Client};
use crate::engine::context::RequestContext;
use crate::engine::error::CmdError;
use crate::engine::table::command::Command;
use crate::ordered::{ColdSort, VecSet};
use crate::state::State;
use crate::state::clients::{ClientShared, client_flag};
use crate::state::cluster::announced::{Addresses, Approach};
use crate::state::keyspace::partition::{partition_of, slot};
use shoal_protocol::resp::Args;

/// Whether all clients' requests for other nodes' keys are answered with a redirection instead of being forwarded.
pub(crate) fn redirects(state: &State) -> bool {
    state.cluster.is_on() && state.config.choice(id::REDIRECT) == "moved" && !state.cluster.is_gateway()
}

/// Whether this node is only one shard of a Redis Cluster to `client`, which asks the others itself.
pub(crate) fn acts_as_shard(state: &State, client: &ClientShared) -> bool {
    state.cluster.is_on()
        && (client.has_flag(client_flag::CLUSTER_CLIENT) || state.config.choice(id::REDIRECT) == "moved")
        && !state.cluster.is_gateway()
}

/// Whether `client` gets redirections.
pub(crate) fn is_redirected(state: &State, client: &Client) -> bool {
    matches!(client.caller, Caller::Socket) && acts_as_shard(state, &client.shared)
}

/// The redirection to the node that serves all keys of a request, if that is another node and redirections
/// are on.
pub(crate) fn moved(context: &RequestContext, command: &Command, args: Args) -> Option<CmdError> {
    // Clients route by slot, so keys that lie elsewhere, in an unsharded database or a region, are never redirected.
    let (sharding, db) = (context.state.keyspace.sharding(), context.client.present_db());
    let is_unsharded = sharding.home(db).is_some();
    // At the other node's own port, the client of a cache's port would be in another database.
    if !is_redirected(context.state, context.client) || is_unsharded || context.client.shared.first_db() != 0
    {
        return None;
    }
    let mut first = None;
    let mut partitions = Vec::new();
    let mut is_displaced = false;
    for spec in command.keys {
        spec.visit(args, &mut |at| {
            first.get_or_insert(at);
            let by_slot = *partitions.push_mut(partition_of(&args[at]));
            is_displaced |= sharding.correct(db, &args[at], by_slot) != by_slot;
        });
    }
    if is_displaced {
        return None;
    }
    let first = first?;
    let cluster = &context.state.cluster;
    let map = cluster.map();
    let lost = cluster.lost();
    let to_ask = |partition: u8| to_ask(&map.partitions[usize::from(partition)], &lost).first().copied();
    let node = to_ask(*partitions.first()?)?;
    let is_elsewhere = node != cluster.me() && map.serves(node);
    if !is_elsewhere || partitions.iter().any(|partition| to_ask(*partition) != Some(node)) {
        return None;
    }
    let member = map.members.get(&node)?;
    let addresses =
        Addresses { state: context.state, map: &map, approach: Approach::of(&context.client.shared) };
    Some(CmdError::with(format!("MOVED {} {}", slot(&args[first]), addresses.redirection(member))))
}

/// The nodes with complete copies of a partition, in the order in which clients should ask them: the primary
/// first, unless it is `lost`. One of the others will soon take its place, and holds requests until then.
pub(crate) fn to_ask(assignment: &Assignment, lost: &VecSet<NodeId>) -> Vec<NodeId> {
    let mut nodes = assignment.in_sync.clone();
    nodes.cold_sort_by_key(|node| lost.contains(node));
    nodes
}

#[cfg(test)]
mod tests {

    use super::*;
    use crate::ordered::VecSet;

    #[test]
    fn the_primary_is_asked_first_unless_it_is_lost() {
        let assignment = Assignment { in_sync: vec![3, 1, 2], ..Assignment::default() };
        assert_eq!(to_ask(&assignment, &VecSet::from([1])), [3, 2, 1]);
        assert_eq!(to_ask(&assignment, &VecSet::from([3])), [1, 2, 3]);
        assert_eq!(to_ask(&assignment, &VecSet::from([1, 2, 3])), [3, 1, 2]);
    }
}
