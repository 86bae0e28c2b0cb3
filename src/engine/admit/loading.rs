//! Admission while the node loads its files. A member forwards a request if other members serve its keys
//! (`state/cluster/borrowed.rs`). Any other node refuses it.

use super::{Stop, commands};
use crate::engine::context::{Flow, RequestContext};
use crate::engine::error;
use crate::engine::table::command::{Command, Group, flag};
use crate::engine::table::facts::Fact;
use crate::engine::table::needs::reach;
use crate::state::State;
use crate::state::cluster::borrowed::Verdict;
use crate::state::keyspace::partition::PartitionSet;
use crate::state::sync::ticket::Wakes;
use shoal_protocol::resp::Args;

/// Decides on a request of either protocol. One without keys, such as a health check, `needs` all partitions.
#[cold]
pub(super) fn verdict(state: &State, needs: &PartitionSet) -> Verdict {
    state.cluster.borrowed.verdict(needs, state.cluster.now_ns())
}

/// Has a request wait for word from another member, or for the end of the loading.
pub(super) fn wait(state: &State, wakes: Wakes) -> Flow {
    Flow::Wait(wakes.ticket().within(state.cluster.borrowed.patience(state.cluster.now_ns())))
}

/// Whether health checks must fail, as this member is loading and cannot forward all requests. A node without a cluster
/// answers them as Redis and memcached do.
pub(crate) fn fails_health_checks(state: &State) -> bool {
    state.snapshots.is_loading()
        && state.cluster.is_on()
        && verdict(state, &PartitionSet::ALL) == Verdict::Refuse
}

/// Refuses or delays a command.
#[cold]
pub(super) fn admit(context: &RequestContext, command: &Command, args: Args) -> Result<(), Stop> {
    let (state, client, keyspace) = (context.state, &*context.client, &context.state.keyspace);
    let wakes = state.snapshots.waiting.wakes();
    if !state.snapshots.is_loading() {
        return Ok(());
    }
    let all = || commands(client, command, args);
    let needing = || all().filter(|(command, _)| !command.flags.has(flag::LOADING));
    let needs_data = needing().next().is_some();
    if needing().any(|(command, _)| concerns_this_node(command)) {
        return Err(error::LOADING.into());
    }
    // Pub/sub commands are never refused. But they wait for a map, as a message would reach no other node without one.
    let is_message = command.flags.has(flag::PUBSUB) && !state.cluster.is_settled();
    if !needs_data && !is_message {
        return Ok(());
    }
    let mut needs = PartitionSet::default();
    for (command, args) in needing() {
        needs.extend(&reach(&keyspace.sharding(), client.present_db(), keyspace.databases(), command, args));
    }
    if needs.is_empty() || all().any(|(command, _)| command.is(Fact::Selects)) {
        needs = PartitionSet::ALL;
    }
    match verdict(state, &needs) {
        Verdict::Wait => Err(Stop::Hold(wait(state, wakes))),
        Verdict::Refuse if needs_data => Err(error::LOADING.into()),
        Verdict::Forward | Verdict::Refuse => Ok(()),
    }
}

/// Whether a command works on this node's own data, as SAVE does, or reports on its part in the cluster, as CLUSTER STATUS does.
fn concerns_this_node(command: &Command) -> bool {
    command.flags.has(flag::ADMIN) || (command.group == Group::Cluster && command.is(Fact::RunsOnEach))
}
