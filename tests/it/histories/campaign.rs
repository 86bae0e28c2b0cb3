//! Puts a workload through one fault after the other. The cluster is whole again before each.

use std::time::Duration;

use fastrand::Rng;
use parking_lot::Mutex;
use shoal_testkit::stalls::repeat_if_stalled;

use super::driver::{Workload, seed, setting};
use super::nodes::{Fault, NODES, Nodes, Setup};
use crate::harness::copies;

/// How much longer a run may go on if its workload [needs more](Workload::needs_more).
const EXTRA_SECONDS: u64 = 120;

pub enum Faults<'a> {
    /// These faults at these nodes, in this order. All clients make progress between them.
    Listed(&'a [(Fault, usize)]),
    /// At random nodes and times: all that are `due`, and then any of `more` until so many `seconds` are over.
    Drawn { due: &'a [Fault], more: &'a [Fault], seconds: u64 },
}

/// The length of a long run.
pub fn seconds() -> u64 {
    setting("SHOAL_HISTORY_SECONDS", 10)
}

pub fn run<W: Workload + Clone>(workload: W, setup: Setup, faults: Faults) {
    // Two such clusters would keep each other from renewing their leases on a small machine. This lock is for `cargo test`.
    // nextest gives each test a process, so every caller must also be in the group `histories` of `.config/nextest.toml`.
    static TURN: Mutex<()> = Mutex::new(());
    let _turn = TURN.lock();
    repeat_if_stalled(|| {
        let mut rng = Rng::with_seed(seed() << 8 | setup.variant);
        let mut nodes = Nodes::start(setup);
        let run = nodes.run(workload.clone());
        match faults {
            Faults::Listed(faults) => {
                nodes.cluster.settle(NODES);
                for (fault, victim) in faults {
                    run.await_progress(&nodes.cluster);
                    nodes.suffer(*fault, *victim, &run, &mut rng);
                }
            }
            Faults::Drawn { due, more, seconds } => {
                let mut due = due.to_vec();
                rng.shuffle(&mut due);
                let extra = || if W::needs_more(&run.stage.history()) { EXTRA_SECONDS } else { 0 };
                while !due.is_empty() || run.stage.now_us() / 1_000_000 < seconds + extra() {
                    std::thread::sleep(Duration::from_millis(rng.u64(300..1000)));
                    if let Some(fault) = due.pop().or_else(|| rng.choice(more).copied()) {
                        nodes.suffer(fault, rng.usize(..NODES), &run, &mut rng);
                    }
                }
            }
        }
        run.await_progress(&nodes.cluster);
        run.judge(&nodes.cluster);
        copies::await_equal(&Vec::from_iter(&nodes.cluster.nodes), 2)
            .unwrap_or_else(|why| panic!("{why}{}", nodes.cluster.logs()));
    });
}
