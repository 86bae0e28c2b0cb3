//! Numbers the parts of a batch for retries, and decides which get a record of their answer
//! (`state/replication/completions.rs`).

use super::dedup::Again;
use crate::engine::place::forwarded::{Forwarded, Part, Target};
use crate::engine::table::footprint::{
    self, Footprint, Footprints, is_recordable, is_unrecordable_read, part_changes, partitions_of,
};
use crate::state::State;
use crate::state::cluster::awaited::Allotment;
use crate::state::cluster::gateways::FORGET_NS;
use crate::state::keyspace::partition::PartitionSet;
use crate::state::replication::completions::Attempt;
use crate::worker::Worker;
use std::rc::Rc;
use std::time::Instant;

/// The retry state of one part.
#[derive(Clone, Copy)]
pub(super) struct Run {
    /// The latest attempt.
    pub(super) attempt: Attempt,
    /// When the part was first sent.
    pub(super) began: Instant,
    /// The version of the map before the first attempt that may have run.
    pub(super) version: u64,
    /// The time from which the members may have dropped its record, by a clock that also runs while the machine is
    /// suspended. Only a process that the map may not name has such a limit: a gateway, or a member that is starting.
    pub(super) kept_until_ns: u64,
    /// Whether the attempt goes to a replica: see `nearby.rs`.
    pub(super) reads_copy: bool,
}

impl Run {
    /// Where to look for the record of `part`.
    pub(super) fn again(self, part: &Part) -> Again {
        let age_ms = || self.began.elapsed().as_millis() as u32;
        let recorded_in = |partition| Again { partition, age_ms: age_ms(), first_known: Some(self.version) };
        match part.target {
            Target::Partition(partition) if self.attempt.before > 0 => recorded_in(partition),
            _ => Again::default(),
        }
    }
}

/// Request numbers for the parts that are sent together. Other nodes keep the records of these parts until this is dropped.
pub(super) struct Numbers {
    worker: Rc<Worker>,
    count: usize,
    /// `None` until a part needs a number.
    allotment: Option<Allotment>,
    /// The total length of the answers so far.
    answer_bytes: usize,
}

impl Numbers {
    /// Numbers for at most `count` parts. They are reserved when the first is needed.
    pub(super) fn new(worker: &Rc<Worker>, count: usize) -> Numbers {
        Numbers { worker: Rc::clone(worker), count, allotment: None, answer_bytes: 0 }
    }

    /// Adds the length of an answer, as an estimate of the memory that its record takes.
    pub(super) fn note_answer(&mut self, answer: &[u8]) {
        self.answer_bytes += answer.len();
    }

    /// The initial retry state of the `nth` part, which is sent under the map of `version`.
    #[inline]
    pub(super) fn run(
        &mut self,
        nth: usize,
        part: &Part,
        is_followed: bool,
        began: Instant,
        version: u64,
    ) -> Run {
        let mut attempt = Attempt { is_followed, ..Attempt::default() };
        let mut kept_until_ns = u64::MAX;
        if part.is_recorded || is_followed {
            let cluster = &self.worker.state.cluster;
            if cluster.is_gateway() || cluster.is_learning() {
                kept_until_ns = cluster.now_ns() + FORGET_NS / 2;
            }
            let begin = || cluster.awaited.begin(self.worker.index, self.count);
            attempt.request = self.allotment.get_or_insert_with(begin).number(nth);
        }
        Run { attempt, began, version, kept_until_ns, reads_copy: false }
    }
}

impl Drop for Numbers {
    fn drop(&mut self) {
        if let Some(allotment) = &self.allotment {
            self.worker.state.cluster.awaited.end(allotment, self.answer_bytes);
        }
    }
}

/// How many of `requests` may be on their way at once. A change waits for the answers to earlier reads of its keys that no
/// record can hold: if these were sent again, they would see it. Most such changes are in a later wave already.
/// A read that fails its validation runs again in spite of any record, and so may all reads behind it.
pub(super) fn sendable(state: &State, requests: &[Forwarded]) -> usize {
    let is_final = |part: &Part| !part.is_repeatable || part_changes(part);
    if requests.len() < 2 || !requests.iter().flat_map(|request| &request.parts).any(is_final) {
        return requests.len();
    }
    let mut unrecorded = Footprints::default();
    let mut footprints = Vec::new();
    let mut may_run_again = false;
    for (at, request) in requests.iter().enumerate() {
        let db = request.caller.db;
        may_run_again |= request.validation.is_some();
        for part in request.parts.iter().filter(|part| !matches!(part.target, Target::Node(_))) {
            let has_one_record =
                part.is_recorded && part.places.len() <= 1 && matches!(part.target, Target::Partition(_));
            if has_one_record && unrecorded.is_empty() {
                continue;
            }
            footprints.clear();
            // A script that only reads is not repeated with them.
            if part_changes(part) || (may_run_again && is_final(part)) {
                if !unrecorded.is_empty() {
                    footprint::of_part(state, part, &mut footprints);
                }
                if unrecorded.meet(&footprints) {
                    return at;
                }
            } else if may_run_again || is_unrecordable_read(state, db, part) {
                match state.keyspace.sharding().home(db) {
                    Some(_) => footprints.push(Footprint::All),
                    None => footprint::of_part(state, part, &mut footprints),
                }
                unrecorded.add(&footprints);
            }
        }
    }
    requests.len()
}

/// The indexes of the parts of `requests` that are [followed](Attempt::is_followed), in descending order: the reads that
/// come before a change of their partition, and the changes that come before any request for one of theirs.
pub(super) fn followed(state: &State, requests: &[Forwarded]) -> Vec<usize> {
    let parts = || {
        requests.iter().flat_map(|request| request.parts.iter().map(move |part| (request.caller.db, part)))
    };
    let mut followed = Vec::new();
    if requests.len() < 2 || !parts().any(|(_, part)| part_changes(part)) {
        return followed;
    }
    let mut changed = PartitionSet::default();
    let mut used = PartitionSet::default();
    for (nth, (db, part)) in (0..parts().count()).rev().zip(parts().rev()) {
        let partitions = partitions_of(state, db, part);
        if !part_changes(part) {
            if changed.intersects(&partitions) && is_recordable(state, db, part, partitions) {
                followed.push(nth);
            }
        } else {
            if used.intersects(&partitions) && part.is_recorded {
                followed.push(nth);
            }
            changed.extend(&partitions);
        }
        used.extend(&partitions);
    }
    followed
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::config::Config;
    use crate::engine::table;
    use crate::engine::table::command::Merge;
    use crate::state::caches::bit;
    use crate::state::keyspace::partition::{Unsharded, partition_of};
    use shoal_protocol::resp::{Mark, OwnedArgs};
    use smallvec::SmallVec;

    /// The request in `line`, for the partition of its first key.
    pub(in crate::routing) fn forwarded(line: &str) -> Forwarded {
        let args: OwnedArgs = line.split(' ').collect();
        let args = args.as_args();
        let row = table::find(args).expect("a command");
        let part = Part::new(Target::Partition(partition_of(&args[1])), row.command, args);
        let parts = SmallVec::from([Part { is_recorded: !part.is_repeatable, ..part }]);
        Forwarded::new(Mark::default(), parts, Merge::Only, Default::default())
    }

    #[test]
    fn a_part_is_recorded_if_running_it_again_would_break_the_order_of_its_partition() {
        let state = State::new(Config::default(), 1, Default::default());
        for (lines, expected) in [
            (&["get a", "get a"][..], &[][..]),
            (&["get a", "set b 1", "set c 1"], &[]),
            (&["get {a}value", "del {a}lock"], &[0]),
            (&["get a", "setnx a 1", "get b", "get a", "get a"], &[1, 0]),
            (&["sinter {a}1 {a}2", "sinter a b", "sadd a x"], &[0]),
            (&["del b", "sinter a b"], &[0]),
        ] {
            let requests: Vec<Forwarded> = lines.iter().copied().map(forwarded).collect();
            assert_eq!(followed(&state, &requests), expected, "{lines:?}");
        }
    }

    /// A DEL that finds nothing needs a record here. Sent again without one, it could delete the key that has arrived since.
    #[test]
    fn a_part_is_followed_by_a_key_from_another_database() {
        let state = State::new(Config::default(), 1, Default::default());
        state.keyspace.begin_with(Unsharded(bit(1)));
        let home = state.keyspace.sharding().partition_of(1, b"a");
        assert_ne!(home, partition_of(b"a"));
        for (line, expected) in [("move a 1", &[0][..]), ("copy a a db 1", &[0]), ("rename a {a}2", &[])] {
            let [mut first, mut second] = ["del a", line].map(forwarded);
            first.caller.db = 1;
            first.parts[0].target = Target::Partition(home);
            second.parts[0].is_recorded = false;
            assert_eq!(followed(&state, &[first, second]), expected, "{line}");
        }
    }
}
