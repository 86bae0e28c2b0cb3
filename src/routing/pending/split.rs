//! Splits a part whose keys no single node serves any more, and merges the answers to the pieces.

use super::PendingRequest;
use crate::engine::place::forwarded::{Form, Forwarded, Part, Target, by_primary};
use crate::engine::place::merge::take_error;
use crate::engine::run::sliced;
use crate::engine::table::command::Merge;
use crate::routing::merge::merge;
use crate::routing::{multiget, proto};
use crate::state::keyspace::partition::PartitionSet;
use crate::worker::REQUEST_TIMEOUT;
use shoal_protocol::resp::OwnedArgs;
use smallvec::SmallVec;
use std::time::Instant;

impl PendingRequest<'_> {
    /// Completes the first `answer` to a part for the partitions in `share`, which may have moved to several nodes.
    /// They may go on moving one by one, so this must not recurse.
    pub(super) async fn resolve_shares(
        &mut self,
        part: &Part,
        mut share: PartitionSet,
        mut answer: Vec<u8>,
    ) -> Vec<u8> {
        let mut answers = Vec::new();
        loop {
            // Only a count can be unfinished. Other answers may begin with the same bytes by chance.
            if let Some(count) = sliced::unfinished(&answer)
                && self.request.merge == Merge::Sum
            {
                self.until = self.until.max(Instant::now() + REQUEST_TIMEOUT);
                self.shares.extend(by_primary(share, &self.worker.state.cluster.map()).into_values());
                answer = count.to_vec();
            }
            match self.shares.pop() {
                Some(next) => share = next,
                None if answers.is_empty() => return answer,
                None => break,
            }
            let target = Target::Partitions(share);
            let requests = part.requests.clone();
            let one = Part { target, requests, places: Vec::new(), ..*part };
            answers.push(std::mem::replace(&mut answer, self.resolve_unmodified(&one, None).await));
        }
        answers.push(answer);
        merge(self.request, proto(self.request), answers)
    }

    /// Gets the answer to a part of several keys by asking for each key separately.
    pub(in crate::routing) async fn resolve_each(&mut self, part: &Part) -> Vec<u8> {
        let parts = split_by_key(self.request, part);
        // Later changes cannot overtake these pieces, so they need not be considered. A WATCH keeps them, as it has to
        // know whether later reads may have been answered.
        let later = self.later;
        self.later = if self.request.begins_watch() { later } else { &[] };
        let mut answers = self.resolve_all(&parts, &mut Vec::from_iter(parts.iter().map(|_| None))).await;
        self.later = later;
        if part.form == Form::Memcached {
            return multiget::merge(&parts, &answers);
        }
        if self.request.merge != Merge::Places {
            return merge(self.request, proto(self.request), answers);
        }
        if let Some(error) = take_error(&mut answers) {
            return error;
        }
        // Each answer is an array of one element, in the order of this part's keys.
        let mut all = format!("*{}\r\n", answers.len()).into_bytes();
        for answer in &answers {
            all.extend_from_slice(answer.strip_prefix(b"*1\r\n").unwrap_or(answer));
        }
        all
    }
}

/// Splits a part of several keys of `request` into one part per key.
pub(in crate::routing) fn split_by_key(request: &Forwarded, part: &Part) -> Vec<Part> {
    let partition_of = |key: &[u8]| request.sharding.partition_of(request.caller.db, key);
    if part.form == Form::Memcached {
        return multiget::split_by_key(part, partition_of);
    }
    let (args, common) = part.own_and_common();
    let stride = (args.len() - 1) / part.places.len();
    let of_key = |(at, place): (usize, &usize)| {
        let first = 1 + at * stride;
        let mut request = OwnedArgs::from(args.first(1));
        args.from(first).first(stride).iter().chain(common).for_each(|arg| request.push(arg));
        let target = Target::Partition(partition_of(&args[first]));
        Part { target, requests: SmallVec::from([request]), places: vec![*place], ..*part }
    };
    part.places.iter().enumerate().map(of_key).collect()
}

/// Joins parts of one key each into one part per partition.
pub(super) fn group_by_partition(by_key: Vec<Part>) -> Vec<Part> {
    let mut parts: Vec<Part> = Vec::new();
    for one in &by_key {
        let (key_args, _) = one.own_and_common();
        match parts.iter_mut().find(|other| other.target == one.target) {
            Some(other) => {
                key_args.from(1).iter().for_each(|arg| other.requests[0].push(arg));
                other.places.extend(&one.places);
            }
            None => parts.push(Part {
                requests: SmallVec::from([key_args.into()]),
                places: one.places.clone(),
                ..*one
            }),
        }
    }
    if let Some(first) = by_key.first() {
        let (_, common) = first.own_and_common();
        for arg in common {
            parts.iter_mut().for_each(|part| part.requests[0].push(arg));
        }
    }
    parts
}
