//! A primary's answer to a replica that asks for read leases (`state/replication/read_leases.rs`).
//!
//! The answer waits until the replica has all that it was sent before the pledge. A replica asks again only then, so
//! one that answers reads but applies no entries loses its leases, too.

use crate::state::keyspace::partition::Partition;
use crate::state::replication::read_leases::{Grant, Renewal, longest_ns};
use crate::state::replication::recent::EntryId;
use crate::state::replication::{ReplicationStream, Role, Waits};
use crate::state::unix_ms;
use crate::transaction::{Net, within};
use std::future::poll_fn;
use std::sync::Arc;
use std::time::Duration;

/// How long a replica's reads are recorded before the worker serves clients again, in ns.
const SLICE_NS: u64 = 250_000;

/// Answers [`Ask::Renew`](crate::state::transaction::Ask::Renew); `None` if nothing is granted.
pub(super) async fn grant(net: &Net, renewal: Renewal) -> Option<Grant> {
    let state = &*net.worker().state;
    let replica = renewal.replica;
    let cluster = &state.cluster;
    let pledges = &state.cluster.read_leases.pledges;
    record_reads(net, &renewal).await;
    let stream = cluster.stream_to(replica).filter(|stream| !stream.is_broken())?;
    let wanted_ns = renewal.length_ns.min(longest_ns(&cluster.local_map()));
    // A pledge to a replica that is too slow to use it would only delay writes.
    if !pledges.has_any(replica)
        && !within(net, Duration::from_nanos(wanted_ns / 3), has_caught_up(&stream)).await?
    {
        return None;
    }
    // A new primary waits only until this node's own lease has ended, so a read lease must not outlast that.
    let length_ns = wanted_ns.min(cluster.lease_left_ms() * 1_000_000);
    if length_ns == 0 {
        return None;
    }
    let (partitions, databases) =
        pledges.make(cluster.me(), replica, cluster.read_leases.databases(), length_ns, cluster.now_ns())?;
    let mut committed = Vec::new();
    let mut waits = Waits::default();
    for number in renewal.unsure.iter().filter(|number| partitions.contains(*number)) {
        if let Some(partition) = state.keyspace.try_enter(number)
            && let Some(last) = last_entry(&partition, &stream, databases, &mut waits)
        {
            committed.push((number, last));
        }
    }
    let arrived = async { has_caught_up(&stream).await && poll_fn(|task| waits.poll(task)).await };
    // The pledge ends before this timeout, so a slow replica has to catch up before it gets another.
    let timeout = Duration::from_nanos(2 * length_ns);
    within(net, timeout, arrived).await?.then_some(Grant { length_ns, databases, partitions, committed })
}

/// Records the reads that a replica has answered as accesses to the primary's keys.
async fn record_reads(net: &Net, renewal: &Renewal) {
    let state = &*net.worker().state;
    let now_ms = unix_ms();
    let mut began_ns = state.cluster.now_ns();
    for (number, reads) in &renewal.reads {
        // Skip a busy partition: the leases must not wait for a slow command.
        if let Some(mut partition) = state.keyspace.try_enter(*number) {
            reads.record(state, &mut partition, now_ms);
        }
        if state.cluster.now_ns() - began_ns > SLICE_NS {
            net.sleep(Duration::ZERO).await;
            began_ns = state.cluster.now_ns();
        }
    }
}

/// The entry that the replica behind `stream` must have before it reads these `databases` of `partition`; `None` if it
/// may not read them. Adds the acknowledgements that commit this entry to `waits`.
fn last_entry(
    partition: &Partition,
    stream: &Arc<ReplicationStream>,
    databases: u64,
    waits: &mut Waits,
) -> Option<EntryId> {
    let replication = partition.replication.as_deref()?;
    let is_in_sync =
        replication.replicas.iter().any(|replica| replica.in_sync && Arc::ptr_eq(&replica.stream, stream));
    // Replicas do not know the keys of a delegated transaction, so all stay dirty until it has run.
    let is_decider = partition.claims().iter().any(|claim| claim.delegated.is_some() && claim.holds());
    if replication.role != Role::Primary
        || !is_in_sync
        || is_decider
        || replication.unreplicated & databases != 0
    {
        return None;
    }
    // An element that is promised to a blocked client counts as popped, but the replica would still show it.
    if partition.promises.exist() {
        return None;
    }
    replication.add_unsafe_entries(waits);
    Some(EntryId { epoch: replication.epoch, sequence: replication.sequence })
}

/// Waits until the replica behind `stream` has all records that were written so far; false if it never will.
async fn has_caught_up(stream: &Arc<ReplicationStream>) -> bool {
    let ends = Vec::from_iter(stream.lanes().map(|lane| (lane, lane.end())));
    for (lane, end) in &ends {
        lane.hurry(*end);
    }
    for (lane, end) in ends {
        if !poll_fn(|task| lane.poll_has(end, task)).await {
            return false;
        }
    }
    !stream.is_over()
}
