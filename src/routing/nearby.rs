//! Sends a gateway's reads to a replica in its own zone, which answers under its read lease (`engine/place/leased.rs`).
//!
//! A replica that cannot answer refuses, and the read goes to the primary like any refused request.

use crate::cluster::metadata::NodeId;
use crate::engine::place::forwarded::{Forwarded, Part, Target};
use crate::state::cluster::nearby::Nearby;
use crate::worker::Worker;

/// The nearby replicas, if all `requests` may go to them. If the batch has a write, its reads go to the primaries too,
/// so that they keep their order.
#[inline]
pub(super) fn for_batch<'w>(worker: &'w Worker, requests: &[Forwarded]) -> Option<&'w Nearby> {
    worker.state.cluster.nearby.get().filter(|_| requests.iter().all(|request| request.may_read_copy))
}

/// The replica that `part` goes to; `None` for the primary.
pub(super) fn replica_for(nearby: &Nearby, part: &Part) -> Option<NodeId> {
    let Target::Partition(partition) = part.target else { return None };
    nearby.replica(partition)
}
