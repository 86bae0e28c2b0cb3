//! Divides the forwarded requests of a batch into *stages*, each of which is sent once the one before is answered
//! (`engine/place/order.rs`). Many short stages run as one transaction instead (`combined.rs`).

use crate::engine::place::forwarded::{Form, Forwarded, Part, Pipeline};
use crate::engine::table;
use crate::engine::table::command::Group;

/// Whether all that `pipeline` has forwarded may be sent at once.
#[inline]
pub(super) fn is_one(pipeline: &mut Pipeline) -> bool {
    if let [only] = &*pipeline.forwarded
        && only.validation.is_none()
    {
        return !is_wide_change(only);
    }
    let grouping = pipeline.grouping();
    if grouping.is_read {
        return grouping.partition.is_some() || !pipeline.order.needs_locks;
    }
    grouping.partition.is_some()
        && first_len(&pipeline.forwarded, pipeline.has_long_answers) == pipeline.forwarded.len()
}

/// How many of the first `requests` form a stage: those for one partition. `has_long_answers` is that of their pipeline.
pub(super) fn first_len(requests: &[Forwarded], has_long_answers: bool) -> usize {
    let partition = requests[0].grouping.partition;
    if partition.is_none() {
        return 1;
    }
    let mut has_long_read = false;
    let belongs = |request: &&Forwarded| {
        // A read that a change follows gets a record for retries. That would copy a long answer to the replicas, and have only a part of
        // the answer to a multi-get.
        let is_too_late = has_long_read && !request.grouping.is_read;
        has_long_read |= request.parts.first().is_some_and(is_multi_get)
            || (has_long_answers && request.grouping.is_read && !reads_string(request));
        request.grouping.partition == partition && !is_too_late
    };
    requests.iter().take_while(belongs).count()
}

fn is_multi_get(part: &Part) -> bool {
    part.form == Form::Memcached && part.places.len() > 1
}

/// Whether `request` reads a string, to which its record only has to refer.
fn reads_string(request: &Forwarded) -> bool {
    let part = &request.parts[0];
    part.form == Form::Memcached
        || table::find(part.requests[0].as_args()).is_ok_and(|row| row.command.group == Group::String)
}

/// Whether a `request` on keys takes a transaction even if it runs alone.
pub(super) fn needs_transaction(request: &Forwarded) -> bool {
    request.distributed.is_some() || request.is_bulk_read() || is_wide_change(request)
}

/// Whether `request` is memcached's `gat` of several keys, which only a transaction makes atomic.
#[inline]
pub(super) fn is_wide_change(request: &Forwarded) -> bool {
    request.parts.first().is_some_and(|part| {
        part.form == Form::Memcached
            && !part.is_repeatable
            && !part.places.is_empty()
            && (request.parts.len() > 1 || part.places.len() > 1)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::routing::run::tests::forwarded;

    #[test]
    fn a_stage_ends_with_its_partition_and_before_a_change_behind_a_long_read() {
        for (lines, has_long_answers, len) in [
            (&["set a 1", "get {a}2", "get b", "get a"][..], false, 2),
            (&["lrange a 0 -1", "rpush a x"], false, 2),
            (&["rpush a x", "lrange a 0 -1", "llen a", "rpush a x"], true, 3),
            (&["get a", "set a x"], true, 2),
        ] {
            let requests = Vec::from_iter(lines.iter().copied().map(forwarded));
            assert_eq!(first_len(&requests, has_long_answers), len, "{lines:?}");
        }
    }
}
