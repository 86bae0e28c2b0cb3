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
/// The most time that one interval between checks adds to a hang. In a longer one, the process may have been paused.
const MAX_STEP_NS: u64 = SECOND_NS / 4;
/// How long writes wait for another node to take over, before they are refused.
const HAND_OVER_TIMEOUT_NS: u64 = 5 * SECOND_NS;
/// The length of the first probation.
const MIN_PROBATION_NS: u64 = 5 * SECOND_NS;
/// Each relapse multiplies the length of the probation by this.
const PROBATION_FACTOR: u64 = 3;
const MAX_PROBATION_NS: u64 = 900 * SECOND_NS;
/// A failure this soon after the end of a probation is a relapse.
const RELAPSE_NS: u64 = 3600 * SECOND_NS;

/// What a node keeps track of about its disk.
#[derive(Default)]
pub(super) struct Watch {
    checked_ns: u64,
    /// The position in the log that the disk is expected to reach next.
    awaited: u64,
    /// How long the log has taken so far to store `awaited`.
    waited_ns: u64,
    /// How many partitions this node led at the last check.
    led: usize,
    /// Since when writes have been waiting for a hand-over because the disk fails.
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
    /// Begins, extends or ends the probation, given whether the disk `fails` now and `has_room` for the node's share.
    fn note(&mut self, fails: bool, has_room: bool, now_ns: u64) {
        if fails && !self.is_on {
            let is_relapse = self.ended_ns.is_some_and(|ended_ns| now_ns - ended_ns < RELAPSE_NS);
            let longer_ns = if is_relapse { self.length_ns * PROBATION_FACTOR } else { 0 };
            self.length_ns = longer_ns.clamp(MIN_PROBATION_NS, MAX_PROBATION_NS);
        }
        // A disk with little room gets the longest probation, but not an endless one: files may be much smaller than
        // the data in memory.
        let length_ns = if has_room { self.length_ns } else { MAX_PROBATION_NS };
        if fails {
            self.is_on = true;
            self.failed_ns = now_ns;
        } else if self.is_on && now_ns - self.failed_ns >= length_ns {
            self.is_on = false;
            self.ended_ns = Some(now_ns);
        }
    }
}

impl Watch {
    /// Whether the log has not stored what it was given [`HANG_TIMEOUT_NS`] ago.
    fn hangs(&mut self, state: &State, now_ns: u64) -> bool {
        let step_ns = now_ns.saturating_sub(self.checked_ns).min(MAX_STEP_NS);
        self.checked_ns = now_ns;
        let log = &state.log;
        let is_sync_suspended =
            state.config.flag(id::NO_APPENDFSYNC_ON_REWRITE) && state.snapshots.is(Condition::Walking);
        let is_stored = if log.syncs() && log.is_complete() && !is_sync_suspended {
            log.has_synced(self.awaited)
        } else {
            log.has_written(self.awaited)
        };
        if is_stored || !log.is_on() {
            self.awaited = log.end();
            self.waited_ns = 0;
        } else {
            self.waited_ns += step_ns;
        }
        self.waited_ns >= HANG_TIMEOUT_NS
    }

    /// Limits how long writes wait for the `led` partitions to be handed over. The time starts again if a failover
    /// brings this node more partitions.
    fn time_hand_over(&mut self, state: &State, fails: bool, led: usize, now_ns: u64) {
        let leads_more = led > self.led;
        self.led = led;
        if leads_more || !fails {
            self.waiting_since_ns = None;
        }
        let is_late = fails && now_ns - *self.waiting_since_ns.get_or_insert(now_ns) > HAND_OVER_TIMEOUT_NS;
        state.cluster.disk.note_hand_over_late(is_late);
        if is_late {
            state.snapshots.waiting.wake();
        }
    }
}

/// Marks a log that `hangs` as failing, which ends all waits for it, and clears the mark when it recovers. A failing
/// log refuses writes whereas a slow one only delays them, so it is marked only once the node `has_handed_over` its
/// partitions.
fn fail_hanging_log(state: &State, hangs: bool, has_handed_over: bool) {
    let is_marked = state.log.is_failing() && state.log.status.lock().failure.as_deref() == Some(HANGS);
    let must_mark = hangs && has_handed_over && !state.log.is_failing();
    let must_clear = !hangs && is_marked;
    if must_mark || must_clear {
        state.snapshots.set(Condition::Unlogged, hangs);
        state.log.note_failure(hangs.then(|| HANGS.into()));
        state.snapshots.waiting.wake();
    }
}

impl Reconciler {
    /// Checks the disk. Returns the change that marks it as failing or working, if the map says otherwise.
    pub(super) fn watch_disk(&mut self, state: &State, map: &Metadata, now_ns: u64) -> Option<Change> {
        let watch = &mut self.disk;
        let is_reported = disks::is_failing(map, self.me);
        let led = map.partitions.iter().filter(|assignment| assignment.primary() == Some(self.me)).count();
        let hangs = watch.hangs(state, now_ns);
        state.cluster.disk.note_hanging(hangs);
        fail_hanging_log(state, hangs, is_reported && led == 0);
        let failure = Storage::failure(state);
        let was_failing = watch.probation.is_on;
        watch.time_hand_over(state, failure.is_some(), led, now_ns);
        let has_room = state.cluster.disk.free_bytes().is_none_or(|free| free >= watch.held_bytes);
        watch.probation.note(failure.is_some(), has_room, now_ns);
        if !was_failing && let Some(failure) = failure {
            tracing::warn!(
                "this node hands its partitions to nodes that can write, if there are any: {failure}"
            );
            let partitions = (0..=u8::MAX).filter_map(|number| state.keyspace.try_enter(number));
            watch.held_bytes = partitions.map(|partition| partition.about_bytes()).sum();
        } else if was_failing && !watch.probation.is_on {
            tracing::info!("the disk works again: this node takes partitions again");
        }
        // A mark from before a restart stays while partitions are restored. It tells `restoring.rs` that this node's
        // log may be incomplete.
        let keeps_mark = is_reported && !self.restoring.partitions.is_empty();
        let is_failing = watch.probation.is_on || keeps_mark;
        if is_failing == is_reported || !map.serves(self.me) {
            return None;
        }
        Some(Change::Set(vec![disks::setting(self.me, is_failing)]))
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
