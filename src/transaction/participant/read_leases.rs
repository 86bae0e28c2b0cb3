//! A primary's answer to a replica that asks for read leases (`state/replication/read_leases.rs`).
//!
//! The answer waits until the replica has all that it was sent before the pledge. A replica asks again only then, so one that
//! answers reads but applies no entries loses its leases, too.

use crate::state::keyspace::partition::Partition;
use crate::state::replication::read_leases::{Grant, Renewal, longest_ns};
use crate::state::replication::recent::EntryId;
use crate::state::replication::{ReplicationStream, Role, Waits};
use crate::state::unix_ms;
use crate::transaction::{Net, within};
use std::future::poll_fn;
use std::sync::Arc;
use std::time::Duration;

/// For how long reads are recorded before clients have a turn, in ns.
const SLICE_NS: u64 = 250_000;

/// Answers [`Ask::Renew`](crate::state::transaction::Ask::Renew); `None` if nothing is granted.
pub(super) async fn grant(net: &Net, renewal: Renewal) -> Option<Grant> {
    let (state, replica) = (&*net.worker().state, renewal.replica);
    let (cluster, pledges) = (&state.cluster, &state.cluster.read_leases.pledges);
    record_reads(net, &renewal).await;
    let stream = cluster.stream_to(replica).filter(|stream| !stream.is_broken())?;
    let wanted_ns = renewal.length_ns.min(longest_ns(&cluster.local_map()));
    // A pledge to a replica that is too slow to use it would only delay writes.
    if !pledges.has_any(replica)
        && !within(net, Duration::from_nanos(wanted_ns / 3), has_caught_up(&stream)).await?
    {
        return None;
    }
    // A successor waits only for this node's own lease.
    let length_ns = Some(wanted_ns.min(cluster.lease_left_ms() * 1_000_000)).filter(|ns| *ns > 0)?;
    let (partitions, databases) =
        pledges.make(cluster.me(), replica, cluster.read_leases.databases(), length_ns, cluster.now_ns())?;
    let (mut committed, mut waits) = (Vec::new(), Waits::default());
    for number in renewal.unsure.iter().filter(|number| partitions.contains(*number)) {
        let partition = state.keyspace.try_enter(number);
        let last = partition.and_then(|partition| last_entry(&partition, &stream, databases, &mut waits));
        committed.extend(last.map(|last| (number, last)));
    }
    let arrived = async { has_caught_up(&stream).await && poll_fn(|task| waits.poll(task)).await };
    // By then the pledge has ended, so the next request of a slow replica is tested above.
    let patience = Duration::from_nanos(2 * length_ns);
    within(net, patience, arrived).await?.then_some(Grant { length_ns, databases, partitions, committed })
}

async fn record_reads(net: &Net, renewal: &Renewal) {
    let state = &*net.worker().state;
    let (now_ms, mut began_ns) = (unix_ms(), state.cluster.now_ns());
    for (number, reads) in &renewal.reads {
        // The leases must not wait for a slow command.
        if let Some(mut partition) = state.keyspace.try_enter(*number) {
            reads.record(state, &mut partition, now_ms);
        }
        if state.cluster.now_ns() - began_ns > SLICE_NS {
            net.sleep(Duration::ZERO).await;
            began_ns = state.cluster.now_ns();
        }
    }
}

/// The entry from which the node of `stream` may read these `databases` of `partition`, if it may. Adds what commits that to `waits`.
fn last_entry(
    partition: &Partition,
    stream: &Arc<ReplicationStream>,
    databases: u64,
    waits: &mut Waits,
) -> Option<EntryId> {
    let own = partition.replication.as_deref()?;
    let is_awaited =
        own.replicas.iter().any(|replica| replica.in_sync && Arc::ptr_eq(&replica.stream, stream));
    // Replicas do not know the keys of a delegated transaction, so all stay dirty until it has run.
    let decides = partition.claims().iter().any(|claim| claim.delegated.is_some() && claim.holds());
    if own.role != Role::Primary || !is_awaited || decides || own.unreplicated & databases != 0 {
        return None;
    }
    // Whoever has pushed an element for a blocked client must not see it in the queue.
    if partition.has_promised() {
        return None;
    }
    own.add_unsafe_entries(waits);
    Some(EntryId { epoch: own.epoch, sequence: own.sequence })
}

/// Waits until the node of `stream` itself has all present records; false if it never will.
async fn has_caught_up(stream: &Arc<ReplicationStream>) -> bool {
    let ends = Vec::from_iter(stream.lanes().map(|lane| (lane, lane.end())));
    ends.iter().for_each(|(lane, end)| lane.hurry(*end));
    for (lane, end) in ends {
        if !poll_fn(|task| lane.poll_has(end, task)).await {
            return false;
        }
    }
    !stream.is_over()
}
