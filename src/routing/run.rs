//! Numbers the parts of a batch for retries, and decides which get a record of their answer
//! (`state/replication/completions.rs`).

use super::dedup::Again;
use crate::engine::place::forwarded::{Forwarded, Part, Target};
use crate::engine::table::parts::part_changes;
use crate::state::State;
use crate::state::caches::bit;
use crate::state::cluster::awaited::Allotment;
use crate::state::cluster::gateways::FORGET_NS;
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

/// Which of the `requests` of a stage are [followed](Attempt::is_followed), by their indexes: the reads that come before a change, and
/// all changes but the last request. Only a stage for one partition has both, and each of its requests has one part.
pub(super) fn followed<'r>(state: &'r State, requests: &'r [Forwarded]) -> impl Fn(usize) -> bool + 'r {
    let changes = |request: &Forwarded| request.parts.iter().any(part_changes);
    let last_change = if requests.len() < 2 { None } else { requests.iter().rposition(changes) };
    move |nth| {
        last_change.is_some_and(|last_change| {
            let Some(request) = requests.get(nth) else { return false };
            if changes(request) {
                nth + 1 < requests.len() && request.parts[0].is_recorded
            } else {
                // The values of a cache without replicas go to no other node, nor to the log.
                nth < last_change && state.caches.unreplicated() & bit(request.caller.db) == 0
            }
        })
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::config::Config;
    use crate::engine::place::order::Grouping;
    use crate::engine::table;
    use crate::engine::table::command::Merge;
    use crate::state::keyspace::partition::partition_of;
    use shoal_protocol::resp::{Mark, OwnedArgs};
    use smallvec::SmallVec;

    /// The request in `line`, for the partition of its first key.
    pub(in crate::routing) fn forwarded(line: &str) -> Forwarded {
        let args: OwnedArgs = line.split(' ').collect();
        let args = args.as_args();
        let row = table::find(args).expect("a command");
        let part = Part::new(Target::Partition(partition_of(&args[1])), row.command, args);
        let grouping = Grouping { partition: Some(partition_of(&args[1])), is_read: part.is_repeatable };
        let parts = SmallVec::from([Part { is_recorded: !part.is_repeatable, ..part }]);
        Forwarded { grouping, ..Forwarded::new(Mark::default(), parts, Merge::Only, Default::default()) }
    }

    #[test]
    fn a_part_is_recorded_if_running_it_again_would_break_the_order_of_its_partition() {
        let state = State::new(Config::default(), 1, Default::default());
        for (lines, expected) in [
            (&["get a", "get a"][..], &[][..]),
            (&["get {a}value", "del {a}lock"], &[0]),
            (&["get a", "setnx a 1", "get a", "get a"], &[0, 1]),
            (&["del a", "del a"], &[0]),
        ] {
            let requests: Vec<Forwarded> = lines.iter().copied().map(forwarded).collect();
            let is_followed = followed(&state, &requests);
            assert_eq!(
                Vec::from_iter((0..lines.len()).filter(|nth| is_followed(*nth))),
                expected,
                "{lines:?}"
            );
        }
    }
}
