//! Takes a SCAN from node to node, until it has found as many keys as it asks for.
//!
//! A node serves several *runs* of neighbouring partitions, and a scan stops at the end of each. If few keys are found, the next
//! runs are asked at once. Such an answer counts only once the scan has reached the cursor that it was asked for.

use super::PendingRequest;
use crate::engine::place::forwarded::{Forwarded, Part, Target};
use crate::engine::place::merge::Scanned;
use crate::engine::scan;
use crate::routing::{Asked, ask_all};
use crate::state::keyspace::partition::PARTITIONS;
use smallvec::SmallVec;

/// So many times the partitions that should have the missing keys are asked ahead, as a needless answer costs less than a round trip.
const MARGIN: usize = 4;

impl PendingRequest<'_> {
    /// Continues a SCAN on further nodes after this `answer` of the first.
    pub(super) async fn scan_on(&mut self, mut answer: Vec<u8>) -> Vec<u8> {
        let request = self.request;
        let mut scanned = Scanned::default();
        let mut ahead: Vec<(u64, Option<Asked>)> = Vec::new();
        while scanned.add(&answer) {
            let next = scanned.next_cursor(request.parts[0].requests[0].as_args());
            let Some((cursor, step)) = next.and_then(|cursor| Some((cursor, step_at(request, cursor)?)))
            else {
                return scanned.reply(request.caller.proto);
            };
            if ahead.iter().all(|(other, _)| *other != cursor) {
                self.ask_ahead(cursor, &scanned, &mut ahead);
            }
            let at = ahead.iter().position(|(other, _)| *other == cursor);
            answer = self.resolve(&step, at.and_then(|at| ahead.swap_remove(at).1)).await;
        }
        answer
    }

    /// If `cursor` is at the start of a partition, sends the steps for the runs that the scan will probably need from there on.
    /// They are added to `ahead`, each with its cursor.
    fn ask_ahead(&self, cursor: u64, scanned: &Scanned, ahead: &mut Vec<(u64, Option<Asked>)>) {
        let (state, request) = (&*self.worker.state, self.request);
        let first = &request.parts[0];
        let (Target::Partition(began), Some(next)) = (first.target, scan::partition_at(cursor)) else {
            return;
        };
        // An answer may be dropped, so it must leave no record or held events behind, end no stale values, and ask no upstream server.
        let db = request.caller.db;
        let may_drop = !first.is_recorded
            && !request.caller.holds
            && !state.caches.keeps_stale(db)
            && !state.is_warming(db);
        if !may_drop || cursor & scan::IN_TABLE != 0 {
            return;
        }
        let missing = scan::count(first.requests[0].as_args()).saturating_sub(scanned.found());
        let passed = usize::from(next.saturating_sub(began));
        let width = missing.saturating_mul(MARGIN * passed) / (scanned.found() + 1);
        let map = state.cluster.local_map();
        let begins_run = |number: &u8| *number == next || map.primary(*number) != map.primary(number - 1);
        let cursors = (next..=u8::MAX)
            .take(width.min(PARTITIONS))
            .filter(begins_run)
            .map(|number| (cursor & !scan::POSITION) | u64::from(number) << 32)
            .filter(|cursor| ahead.iter().all(|(other, _)| other != cursor));
        let cursors = Vec::from_iter(cursors);
        if cursors.len() < 2 {
            return;
        }
        let steps = cursors.iter().filter_map(|cursor| step_at(request, *cursor)).collect();
        let steps = Forwarded { sharding: request.sharding.clone(), ..self.request_of(steps) };
        let (asked, _) = ask_all(self.worker, self.client, &[steps], map.version);
        ahead.extend(cursors.into_iter().zip(asked));
    }
}

/// The part that continues the SCAN of `request` at `cursor`; `None` if that is beyond the last partition.
fn step_at(request: &Forwarded, cursor: u64) -> Option<Part> {
    let first = &request.parts[0];
    let (partition, args) = scan::continued(first.requests[0].as_args(), cursor)?;
    let (target, requests) = (Target::Partition(partition), SmallVec::from([args]));
    Some(Part { target, requests, places: Vec::new(), ..*first })
}
