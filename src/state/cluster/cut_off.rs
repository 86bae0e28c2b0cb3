//! When a node counts as *cut off*: it has no lease, and is not about to get one. It then lets its clients go
//! (`connection/cut_off.rs`), so that they find another node under the same name.
//!
//! It also drops the requests of clients that may have given up. Such a client may have written newer values through another
//! node, and its late request would overwrite them.

use crate::config::features::Features;
use crate::state::State;
use std::time::Duration;

/// How much longer than a lease an election may take on busy machines.
pub(crate) const ELECTION_TIME: Duration = Duration::from_secs(3);
/// The most that one step adds to an [`Absence`]. A node that has stood still has had no chance to ask for a lease.
const MAX_STEP: Duration = Duration::from_millis(500);

/// For how long a node has been running without a lease.
#[derive(Default)]
pub(crate) struct Absence {
    length: Duration,
    /// The part of it in which the node had yet to find a cluster.
    searching: Duration,
    lease_epoch: u64,
    seen_ns: u64,
}

impl Absence {
    /// Looks at the node's lease, and notes in `state` whether it is cut off. If so, returns how long it has had no lease.
    /// Call this several times a second.
    pub(crate) fn look(&mut self, state: &State) -> Option<Duration> {
        let cluster = &state.cluster;
        let (now_ns, lease_epoch) = (cluster.now_ns(), cluster.lease_epoch());
        if !lacks_lease(state) || lease_epoch != self.lease_epoch {
            self.length = Duration::ZERO;
        } else {
            self.length += MAX_STEP.min(Duration::from_nanos(now_ns.saturating_sub(self.seen_ns)));
        }
        let has_cluster = cluster.identity.read().as_ref().is_some_and(|identity| identity.cluster != 0);
        self.searching = if has_cluster { self.searching.min(self.length) } else { self.length };
        self.lease_epoch = lease_epoch;
        self.seen_ns = now_ns;
        let is_cut_off = self.length >= ELECTION_TIME + cluster.lease_time();
        if is_cut_off != state.config.switches.on().any(Features::CUT_OFF) {
            state.config.switches.set(Features::CUT_OFF, is_cut_off);
        }
        is_cut_off.then_some(self.length)
    }

    /// Whether the others have had the time to go on without this member.
    pub(crate) fn exceeds_a_lease(&self, state: &State) -> bool {
        self.length >= self.searching + state.cluster.lease_time()
    }

    /// Whether the node would not be cut off but for the time that it has waited for a cluster to join.
    pub(crate) fn is_of_new_node(&self, state: &State) -> bool {
        self.length < self.searching + ELECTION_TIME + state.cluster.lease_time()
    }
}

/// What `connection/cut_off.rs` needs to notice that the node was frozen. Times are by the cluster's clock.
#[derive(Default)]
pub(crate) struct Freezes {
    /// When the node was last seen running.
    pub(crate) running_at_ns: Option<u64>,
    /// Connections that are accepted before this may have been made during the last freeze.
    pub(crate) backlog_until_ns: u64,
}

/// Whether the node has lost its lease by standing still since `since_ns`, for as long as would have cut off a running one.
pub(crate) fn was_frozen_since(state: &State, since_ns: u64) -> bool {
    let slept = Duration::from_nanos(state.cluster.now_ns().saturating_sub(since_ns));
    slept >= ELECTION_TIME + state.cluster.lease_time() && lacks_lease(state)
}

fn lacks_lease(state: &State) -> bool {
    // A node asks for no lease while it loads its files.
    state.cluster.is_on() && !state.cluster.has_lease() && !state.snapshots.is_loading()
}

impl State {
    /// Whether this node is cut off. That ends at the moment when it gets a lease.
    pub(crate) fn is_cut_off(&self) -> bool {
        self.config.switches.on().any(Features::CUT_OFF) && !self.cluster.has_lease()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::cluster::Cluster;
    use crate::state::snapshots::Condition;

    const MS: u64 = 1_000_000;

    fn member() -> (State, Absence) {
        let mut state = State::new(Default::default(), 1, Default::default());
        state.cluster = Cluster::with_clock_by_hand();
        state.cluster.turn_on(1);
        (state, Absence::default())
    }

    /// Lets the node run for so many tenths of a second; returns whether it is cut off then.
    fn run(state: &State, absence: &mut Absence, tenths: u64) -> bool {
        for _ in 0..tenths {
            state.cluster.set_clock(state.cluster.now_ns() + 100 * MS);
            absence.look(state);
        }
        state.is_cut_off()
    }

    #[test]
    fn elections_do_not_add_up_and_a_lease_ends_it_at_once() {
        let (state, mut absence) = member();
        for _ in 0..3 {
            assert!(!run(&state, &mut absence, 30));
            state.cluster.extend_lease(state.cluster.now_ns() + MS);
        }
        assert!(run(&state, &mut absence, 40));
        state.cluster.extend_lease(state.cluster.now_ns() + MS);
        assert!(!state.is_cut_off());
    }

    #[test]
    fn neither_loading_nor_standing_still_counts() {
        let (state, mut absence) = member();
        state.snapshots.set(Condition::Loading, true);
        assert!(!run(&state, &mut absence, 100));
        state.snapshots.set(Condition::Loading, false);
        state.cluster.set_clock(state.cluster.now_ns() + 60_000 * MS);
        assert!(!run(&state, &mut absence, 20));
        assert!(run(&state, &mut absence, 20));
    }
}
