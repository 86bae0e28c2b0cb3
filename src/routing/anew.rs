//! Reroutes forwarded requests whose keys a region has moved. A part that has not run is placed again. A request on all keys
//! starts over, unless it is a flush that has run somewhere.
//!
//! A node runs a request only if it has the same table of regions as the sender had. So a request runs in the partition that
//! its sender has named, or not at all, and that partition's records tell which (`dedup.rs`).

use super::pending::{PendingRequest, as_distributed};
use crate::engine::place::forwarded::{Forwarded, Part, Parts, Target, by_primary};
use crate::engine::scan;
use crate::engine::table::command::Merge;
use crate::engine::table::parts::{part_changes, reach_of};
use crate::state::cluster::unknown::Cause;
use crate::state::keyspace::partition::PartitionSet;
use shoal_protocol::resp::OwnedArgs;
use smallvec::SmallVec;

impl PendingRequest<'_> {
    /// Whether the keys of `part` may lie elsewhere than they did when it was placed.
    pub(super) fn may_have_moved(&self, part: &Part) -> bool {
        let keyspace = &self.worker.state.keyspace;
        let placed_by = &self.request.sharding;
        match part.target {
            Target::Node(_) => false,
            // A flush goes to all partitions under any sharding, so only a step of a region matters to it.
            _ if self.request.flush.is_some() => keyspace.regions_version() != placed_by.version,
            _ => !keyspace.is_sharded_as(placed_by),
        }
    }

    /// Places `part` again under the present sharding, and gets its answer. A part for several partitions is only added to
    /// `given_up`, as its whole request has to start over.
    pub(super) async fn place_anew(&mut self, part: &Part) -> Vec<u8> {
        let Target::Partition(before) = part.target else {
            self.given_up.extend(&PartitionSet::from_iter(part.target.partitions()));
            return Vec::new();
        };
        let request = self.request_of(Parts::new());
        let reach = reach_of(&self.worker.state, &request.sharding, request.caller.db, part);
        let mut reach = Vec::from_iter(reach.iter());
        if let Merge::Scan(_) = request.merge {
            let at_cursor = scan::cursor(&part.requests[0].as_args()[1]).ok().and_then(scan::partition_at);
            reach = Vec::from_iter(at_cursor.max(reach.first().copied()));
        }
        let mut pending = self.with(&request);
        match as_distributed(part) {
            _ if part.places.len() > 1 => pending.resolve_each(part).await,
            Some(distributed) if reach.len() > 1 || request.required().is_some() => {
                pending.distribute_instead(distributed).await
            }
            _ => {
                let target = Target::Partition(reach.first().copied().unwrap_or(before));
                let requests = part.requests.clone();
                let places = part.places.clone();
                pending.resolve(&Part { target, requests, places, ..*part }, None).await
            }
        }
    }

    /// Asks all nodes again, after these `answers` to a request on all keys: a key may have moved from a node that had not
    /// answered to one that had.
    pub(super) async fn ask_all_anew(&mut self, args: &OwnedArgs, mut answers: Vec<Vec<u8>>) -> Vec<u8> {
        let first = &self.request.parts[0];
        let mut removed = 0;
        loop {
            // A region's step normally waits for flushes, so keys rarely move in the middle of one. It does not wait
            // for a node that counts as down (`regions/flushes.rs`), whose flush then has an unknown outcome. Nor does
            // it wait for a gateway. That is no failure, so a gateway's flush starts over instead.
            let is_partial = self.request.flush.is_some() && self.given_up != PartitionSet::ALL;
            if is_partial && !self.worker.state.cluster.is_gateway() {
                // This error replaces the answers of all parts.
                *self.failure = None;
                return self.unknown(first, Cause::Unconfirmed);
            }
            if self.request.merge == Merge::Sum && part_changes(first) {
                removed += answers.iter().filter_map(|answer| count_in(answer)).sum::<i64>();
            }
            let map = self.worker.state.cluster.map();
            let shares = by_primary(PartitionSet::ALL, &map).into_values();
            let part = |share| Part {
                target: Target::Partitions(share),
                requests: SmallVec::from([args.clone()]),
                places: Vec::new(),
                ..*first
            };
            let request = self.request_of(shares.map(part).collect());
            let (asked, _numbers) =
                super::ask_all(self.worker, self.client, std::slice::from_ref(&request), map.version);
            // A failure is dropped together with its answer.
            answers.clear();
            *self.failure = None;
            let mut pending = self.with(&request);
            for (part, asked) in request.parts.iter().zip(asked) {
                answers.push(pending.resolve(part, asked).await);
            }
            self.given_up = pending.given_up;
            if self.given_up.is_empty() {
                if removed > 0 {
                    answers.push(format!(":{removed}\r\n").into_bytes());
                }
                return super::merge::merge(&request, request.caller.proto, answers);
            }
        }
    }

    /// This request with other `parts`, which are placed by the present sharding.
    pub(super) fn request_of(&self, parts: Parts) -> Forwarded {
        let Forwarded { mark, merge, ref caller, is_counted, .. } = *self.request;
        let sharding = self.worker.state.keyspace.sharding();
        let flush = self.request.flush.clone();
        Forwarded { sharding, flush, is_counted, ..Forwarded::new(mark, parts, merge, caller.clone()) }
    }

    /// A pending request for another `request`, which shares the client, the deadline and the failure of this one.
    pub(super) fn with<'p>(&'p mut self, request: &'p Forwarded) -> PendingRequest<'p> {
        let PendingRequest { worker, later, until, .. } = *self;
        PendingRequest {
            worker,
            client: self.client,
            request,
            later,
            until,
            shares: Vec::new(),
            given_up: PartitionSet::default(),
            failure: self.failure,
            lone_answers: 0,
        }
    }
}

/// The value of an integer reply; `None` for any other reply.
fn count_in(answer: &[u8]) -> Option<i64> {
    std::str::from_utf8(answer.strip_prefix(b":")?).ok()?.trim_end().parse().ok()
}
