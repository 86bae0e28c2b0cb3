//! A node that freezes again and again: as one of the random faults, and in runs of its own that check its probation.

use crate::consensus::Role;
use crate::world::{MS, Setting, World};
use crate::{SETTLES_MS, checks, clients, faults, seeds, settle, start};
use shoal::internals::cluster::probation;
use std::rc::Rc;

/// Freezes node `at` so many `times`, each for longer than its lease.
pub fn flap(w: &mut World, at: usize, times: u32) {
    if times > 0 && w.trouble {
        let (frozen, running) = (w.between_ms(600, 1300), w.between_ms(100, 600));
        faults::pause(w, at, frozen);
        w.after(frozen + running, move |w| flap(w, at, times - 1));
    }
}

/// Freezes node `at` until it is marked down, and waits until the cluster has settled with it.
fn freeze(w: &mut World, at: usize) {
    faults::pause(w, at, 2000 * MS);
    settle(w, SETTLES_MS);
}

fn leader(w: &World) -> usize {
    w.nodes.iter().position(|node| node.raft.role == Role::Leader).expect("a settled cluster has one")
}

#[test]
fn a_flapping_node_serves_nothing_until_it_has_recovered() {
    for seed in seeds(4) {
        let setting = Setting { nodes: 3 + seed as usize % 3, partitions: 16, ..Setting::of(seed) };
        let w = &mut start(setting, Rc::default());
        clients::begin(w);
        settle(w, SETTLES_MS);
        let sick = (leader(w) + seed as usize % 2) % w.nodes.len();
        let is_relieved = |w: &World| {
            let serves = (0..16).any(|number| checks::serves(w, sick, number));
            assert_eq!(probation::is_on(w.group.last(), w.nodes[sick].id), !serves, "seed {seed}");
            !serves
        };
        for losses in 1..=5 {
            freeze(w, sick);
            assert_eq!(is_relieved(w), losses >= 3, "seed {seed}, after {losses} losses");
        }
        let first = leader(w);
        freeze(w, first);
        assert!(is_relieved(w), "seed {seed}, under the next leader");
        w.run_ms(12_000);
        settle(w, SETTLES_MS);
        assert!(!is_relieved(w), "seed {seed}, in the end");
        checks::histories(w);
    }
}
