//! Makes a read atomic whose parts have run at different instants, such as an MGET of keys on several nodes.
//!
//! Each part reports for how long its keys had been unchanged (`state/replication/stability.rs`). If that is longer than the request has
//! taken, all its values held at the instant at which it was sent. Otherwise it is read again (`batch/repeats.rs`). This is
//! optimistic validation, as in Silo and FaRM. It compares durations, so the nodes' clocks need not agree.
//!
//! A node of 0.4.0 reports nothing, so its keys are always read again.

use super::PendingRequest;
use crate::engine::place::distributed::Distributed;
use crate::engine::place::forwarded::{Forwarded, Validation};
use crate::engine::record::report::{self, Report};
use crate::engine::table;
use crate::routing::outcome::Failure;
use crate::routing::unserved_error;
use crate::state::State;
use crate::state::replication::read_leases::with_margin;
use crate::worker::codec::MEMCACHED_ERROR;

/// Whether the answers to `request` need no second read. The `report` has those of all its parts.
pub(in crate::routing) fn passes(state: &State, request: &Forwarded, report: &Report) -> bool {
    request.validation.is_none_or(|Validation { count, since_ns, .. }| {
        let unchanged = report.unchanged();
        unchanged.count == count.get() as usize
            && unchanged.for_ns > with_margin(state.cluster.now_ns() - since_ns)
    })
}

/// Notes that the parts of `request` are about to be sent, which may be long after it was placed.
#[inline]
pub(in crate::routing) fn begin(state: &State, request: &mut Forwarded) {
    if let Some(validation) = &mut request.validation {
        validation.since_ns = state.cluster.now_ns();
    }
}

impl PendingRequest<'_> {
    /// Whether the request has to be read again, instead of getting this `answer`. An error shows no keys, and stands.
    pub(in crate::routing) fn is_invalid(&self, answer: &[u8]) -> bool {
        !passes(&self.worker.state, self.request, &self.client.report)
            && self.failure.is_none()
            && !answer.starts_with(b"-")
            && !answer.starts_with(MEMCACHED_ERROR)
    }

    /// Reads the keys of a RESP request at one instant.
    pub(in crate::routing) async fn read_under_locks(&mut self) -> Vec<u8> {
        let parts = &self.request.parts;
        let args =
            if parts[0].places.is_empty() { parts[0].requests[0].clone() } else { report::join(parts) };
        let row = table::find(args.as_args()).expect("it has been placed by its row");
        self.distribute_instead(Distributed::single(row, args.as_args())).await
    }

    /// The error for a read whose locks in these `partitions` could not be taken.
    pub(in crate::routing) fn refuse_unserved(&mut self, partitions: &[u8]) -> Vec<u8> {
        self.note_failure(Failure::Unserved);
        self.fail(&self.request.parts[0], &unserved_error(self.worker, partitions))
    }
}
