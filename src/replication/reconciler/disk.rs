//! A disk that is full, broken or hangs: the node tells the cluster, whose plan moves its partitions to nodes that can write.
//!
//! A node without partitions writes next to nothing, so even a disk that is nearly full then seems to work. The node
//! therefore gets its share back only after a *probation*, which grows with each relapse, and is long unless the disk has
//! room for what the node held.

use super::Reconciler;
use crate::cluster::disks;
use crate::cluster::metadata::{Change, Metadata};
use crate::config::id;
use crate::state::State;
use crate::state::cluster::load::{HANGS, Storage};
use crate::state::snapshots::Condition;

const SECOND_NS: u64 = 1_000_000_000;
/// A log that stores nothing for this long hangs. Requests that wait for it time out only after 10 s.
const HANG_TIMEOUT_NS: u64 = 4 * SECOND_NS;
/// Of a longer time between two looks, only this much counts: the whole process may have been paused.
const MAX_STEP_NS: u64 = SECOND_NS / 4;
/// How long writes wait for another node to take over, before they are refused.
const HAND_OVER_TIMEOUT_NS: u64 = 5 * SECOND_NS;
/// The first probation, the factor for each relapse, and the longest one.
const MIN_PROBATION_NS: u64 = 5 * SECOND_NS;
const PROBATION_FACTOR: u64 = 3;
const MAX_PROBATION_NS: u64 = 900 * SECOND_NS;
/// A failure this soon after the end of a probation is a relapse.
const RELAPSE_NS: u64 = 3600 * SECOND_NS;

/// What a node keeps track of about its disk.
#[derive(Default)]
pub(super) struct Watch {
    looked_ns: u64,
    /// A position that the log has to store, and for how long it has not.
    awaited: u64,
    awaited_ns: u64,
    /// The partitions that this node led at the last look, and since when writes for them have been waiting.
    led: usize,
    waiting_since_ns: Option<u64>,
    /// About how much data the node held when its disk failed.
    held_bytes: u64,
    probation: Probation,
}

/// Decides whether the disk counts as failing.
#[derive(Default)]
struct Probation {
    is_on: bool,
    /// When the disk was last seen to fail.
    failed_ns: u64,
    length_ns: u64,
    ended_ns: Option<u64>,
}

impl Probation {
    /// Takes in whether the disk `fails` at present, and whether it `has_room` for the node's share.
    fn note(&mut self, fails: bool, has_room: bool, now_ns: u64) {
        if fails && !self.is_on {
            let is_relapse = self.ended_ns.is_some_and(|ended_ns| now_ns - ended_ns < RELAPSE_NS);
            let longer_ns = if is_relapse { self.length_ns * PROBATION_FACTOR } else { 0 };
            self.length_ns = longer_ns.clamp(MIN_PROBATION_NS, MAX_PROBATION_NS);
        }
        // Files may be much smaller than the data in memory, so a disk with little room is tried in the end.
        let length_ns = if has_room { self.length_ns } else { MAX_PROBATION_NS };
        if fails {
            (self.is_on, self.failed_ns) = (true, now_ns);
        } else if self.is_on && now_ns - self.failed_ns >= length_ns {
            (self.is_on, self.ended_ns) = (false, Some(now_ns));
        }
    }
}

impl Watch {
    /// Whether the log has not stored what it was given [`HANG_TIMEOUT_NS`] ago.
    fn hangs(&mut self, state: &State, now_ns: u64) -> bool {
        let step_ns = now_ns.saturating_sub(std::mem::replace(&mut self.looked_ns, now_ns)).min(MAX_STEP_NS);
        let log = &state.log;
        let is_put_off =
            state.config.flag(id::NO_APPENDFSYNC_ON_REWRITE) && state.snapshots.is(Condition::Walking);
        let is_stored = if log.syncs() && log.is_complete() && !is_put_off {
            log.has_synced(self.awaited)
        } else {
            log.has_written(self.awaited)
        };
        if is_stored || !log.is_on() {
            (self.awaited, self.awaited_ns) = (log.end(), 0);
        } else {
            self.awaited_ns += step_ns;
        }
        self.awaited_ns >= HANG_TIMEOUT_NS
    }

    /// Limits how long writes wait for the `led` partitions to be handed over. More may come to this node by a failover.
    fn time_hand_over(&mut self, state: &State, fails: bool, led: usize, now_ns: u64) {
        if led > std::mem::replace(&mut self.led, led) || !fails {
            self.waiting_since_ns = None;
        }
        let is_late = fails && now_ns - *self.waiting_since_ns.get_or_insert(now_ns) > HAND_OVER_TIMEOUT_NS;
        state.cluster.disk.note_hand_over_late(is_late);
    }
}

/// Makes a log that `hangs` count as failing, which ends all waits for it, or takes that back. A failing log refuses
/// writes and a slow one only delays them, so this waits until the node `is_relieved` of its partitions.
fn give_up_waiting(state: &State, hangs: bool, is_relieved: bool) {
    let is_given_up = state.log.is_failing() && state.log.status.lock().failure.as_deref() == Some(HANGS);
    if hangs && is_relieved && !state.log.is_failing() || !hangs && is_given_up {
        state.snapshots.set(Condition::Unlogged, hangs);
        state.log.note_failure(hangs.then(|| HANGS.into()));
    }
}

impl Reconciler {
    /// Looks at the disk; returns the change that tells whether it is failing, if the map says otherwise.
    pub(super) fn watch_disk(&mut self, state: &State, map: &Metadata, now_ns: u64) -> Option<Change> {
        let (watch, is_told) = (&mut self.disk, disks::is_failing(map, self.me));
        let led = map.partitions.iter().filter(|a| a.primary() == Some(self.me)).count();
        let hangs = watch.hangs(state, now_ns);
        state.cluster.disk.note_hanging(hangs);
        give_up_waiting(state, hangs, is_told && led == 0);
        let (failure, was_failing) = (Storage::failure(state), watch.probation.is_on);
        watch.time_hand_over(state, failure.is_some(), led, now_ns);
        let has_room = state.cluster.disk.free_bytes().is_none_or(|free| free >= watch.held_bytes);
        watch.probation.note(failure.is_some(), has_room, now_ns);
        if let Some(failure) = failure.filter(|_| !was_failing) {
            tracing::warn!(
                "this node hands its partitions to nodes that can write, if there are any: {failure}"
            );
            let partitions = (0..=u8::MAX).filter_map(|number| state.keyspace.try_enter(number));
            watch.held_bytes = partitions.map(|partition| partition.about_bytes()).sum();
        } else if was_failing && !watch.probation.is_on {
            tracing::info!("the disk works again: this node takes partitions again");
        }
        // The log of an earlier process that could not write is not the last word: see `restoring.rs`.
        let is_failing = watch.probation.is_on || is_told && !self.restoring.partitions.is_empty();
        (is_failing != is_told && map.serves(self.me))
            .then(|| Change::Set(vec![disks::setting(self.me, is_failing)]))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Lets the disk fail at second `at`; returns for how many seconds it counts as failing.
    fn fail(probation: &mut Probation, at: u64, has_room: bool) -> u64 {
        probation.note(true, has_room, at * SECOND_NS);
        let has_ended = |after: &u64| {
            probation.note(false, has_room, (at + after) * SECOND_NS);
            !probation.is_on
        };
        (0..10_000).find(has_ended).expect("it ends")
    }

    #[test]
    fn a_disk_that_fails_again_and_again_or_has_no_room_is_trusted_late() {
        let mut probation = Probation::default();
        assert_eq!([0, 100, 200, 10_000].map(|at| fail(&mut probation, at, true)), [5, 15, 45, 5]);
        assert_eq!(fail(&mut probation, 20_000, false), 900);
    }
}
