//! Lets reads run at once on several nodes, and still take effect in order: those of a pipeline, and the parts of one such as MGET.
//!
//! Each answer reports for how long its keys had been unchanged (`state/replication/stability.rs`). If that is longer than the batch has
//! taken, its values held when the batch began, and until it was sent. Otherwise the batch is [cut](Cut) there, and the rest is read again,
//! usually under locks. This is optimistic validation, as in Silo and FaRM. It compares durations, so the nodes' clocks need not agree.
//!
//! A node of 0.4.0 reports nothing, so its keys are always read again.

use super::PendingRequest;
use crate::engine::client::Client;
use crate::engine::place::distributed::Distributed;
use crate::engine::place::forwarded::{Forwarded, Validation};
use crate::engine::record::report::{self, Report, Unchanged};
use crate::engine::settle::unconfirmed::Cut;
use crate::engine::table;
use crate::engine::table::command::Merge;
use crate::routing::outcome::Failure;
use crate::routing::unserved_error;
use crate::state::State;
use crate::state::replication::read_leases::with_margin;
use crate::worker::codec::MEMCACHED_ERROR;

/// Gives the forwarded requests of `client` the validations that they need, as they are about to be sent at once. Returns whether any
/// has one.
#[inline]
pub(in crate::routing) fn begin(state: &State, client: &mut Client) -> bool {
    let before_own_read = client.unconfirmed.forwarded_before_last();
    let pipeline = &mut client.pipeline;
    if before_own_read == 0 && pipeline.forwarded.len() == 1 && pipeline.forwarded[0].validation.is_none() {
        return false;
    }
    let grouping = pipeline.grouping();
    if before_own_read == 0 && grouping.partition.is_some() {
        return false;
    }
    if before_own_read == 0 {
        pipeline.order.since_ns = state.cluster.now_ns();
    }
    let followed = before_own_read.max(pipeline.forwarded.len() - 1);
    for request in &mut pipeline.forwarded[..followed] {
        debug_assert!(request.grouping.is_read, "only reads are on their way to several partitions at once");
        request.validation.get_or_insert(Validation::Followed);
    }
    true
}

/// Whether the answer to `request` is valid, `elapsed_ns` after its batch began. The `report` has those of all its parts.
#[inline]
pub(in crate::routing) fn passes(request: &Forwarded, report: &Report, elapsed_ns: u64) -> bool {
    let Some(validation) = request.validation else { return true };
    let unchanged = report.unchanged();
    is_complete(validation, unchanged) && unchanged.for_ns > with_margin(elapsed_ns)
}

/// Whether all that a read has covered is counted as `unchanged`, for however short a time.
#[inline]
fn is_complete(validation: Validation, unchanged: Unchanged) -> bool {
    match validation {
        Validation::Followed => unchanged.count > 0,
        Validation::Atomic(count) => unchanged.count == count.get() as usize,
    }
}

/// Whether `answer` is a key that RANDOMKEY has found. Changes of other keys do not matter then, and the request ends its batch. Only a nil
/// has to hold in all partitions at once.
pub(in crate::routing) fn is_one_key(request: &Forwarded, report: &Report, answer: &[u8]) -> bool {
    request.merge == Merge::Random
        && matches!(answer, [b'$', b'0'..=b'9', ..])
        && request.validation.is_none_or(|validation| is_complete(validation, report.unchanged()))
}

/// Where a batch has to be cut for the `answer` to its `request` at `place`, which has not [passed](passes). The rest
/// needs no locks if it `may_validate` again, and gets shorter.
pub(in crate::routing) fn cut(
    request: &Forwarded,
    place: usize,
    report: &Report,
    answer: &[u8],
    may_validate: bool,
) -> Cut {
    // A read that has run at one instant may have taken effect then, if all later ones follow it.
    let is_whole = !request.is_bulk_read() && report.unchanged().count > 0;
    let is_error = answer.starts_with(b"-") || answer.starts_with(MEMCACHED_ERROR);
    let is_void = !is_whole && !is_error;
    Cut { after: place, is_void, needs_locks: is_void || !may_validate }
}

impl PendingRequest<'_> {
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
