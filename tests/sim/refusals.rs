//! A record that a replica refuses costs no other partition its copy, in a cluster without any other fault.

use crate::planted::Fault;
use crate::stories::{self, Cast};
use crate::world::{Setting, World};
use crate::{SETTLES_MS, checks, clients, node, settle};
use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::rc::Rc;

const SEEDS: u64 = 10;

/// Three nodes with busy clients, and the holders of a key.
fn calm(seed: u64, planted: Option<Fault>) -> (World, Cast) {
    let setting = Setting { nodes: 3, copies: 2, partitions: 16, planted, ..Setting::of(seed) };
    let mut w = crate::start(setting, Rc::default());
    w.trouble = false;
    clients::begin(&mut w);
    settle(&mut w, SETTLES_MS);
    let cast = stories::cast(&w, 0).expect("it has a replica");
    (w, cast)
}

/// Lets a second pass; returns the partitions that had a single copy at some time, and whether any record was refused.
fn watch(w: &mut World) -> (BTreeSet<u8>, bool) {
    let mut exposed = BTreeSet::new();
    for _ in 0..1000 {
        w.run_ms(1);
        exposed
            .extend(w.group.last().numbered().filter(|(_, a)| a.in_sync.len() < 2).map(|(number, _)| number));
    }
    (exposed, w.nodes.iter().any(|node| node.streams.refusals > 0))
}

/// Ends the process of node `at`, and checks that all that clients were told is still true.
fn lose(w: &mut World, at: usize) {
    node::stop(w, at);
    node::restart(w, at);
    settle(w, SETTLES_MS);
    w.clients.is_over = true;
    w.run_while(|w| (!clients::is_idle(w)).then(|| "calls are not answered".into()));
    settle(w, SETTLES_MS);
    assert!(!w.checks.excused.contains(&true), "partitions are lost");
    checks::copies_are_alike(w);
    checks::histories(w);
}

/// A node that is being given a copy pauses while that partition is handed over, and then refuses a late record. Its
/// sender must not cut it off from its other partitions, as it may die a second later.
#[test]
fn a_late_part_costs_no_copy() {
    let mut late = 0;
    for seed in 1..=SEEDS {
        let (mut w, cast) = calm(seed, None);
        let before = w.catch_ups.late_parts;
        assert!(stories::hand_over_during_copy(&mut w, cast));
        assert_eq!(watch(&mut w), (BTreeSet::new(), false), "seed {seed}");
        late += u64::from(w.catch_ups.late_parts > before);
        lose(&mut w, cast.primary);
    }
    assert!(late > SEEDS / 2, "only {late} runs had a late part");
}

#[test]
fn an_entry_that_does_not_fit_costs_one_copy_for_a_moment() {
    let tell = |seed, planted| {
        let (mut w, cast) = calm(seed, planted);
        w.nodes[cast.heir].streams.misfit = Some(cast.partition);
        stories::write(&mut w, cast, cast.primary);
        let outcome = watch(&mut w);
        settle(&mut w, SETTLES_MS);
        lose(&mut w, cast.primary);
        (outcome, cast.partition)
    };
    for seed in 1..=SEEDS {
        let (outcome, partition) = tell(seed, None);
        assert_eq!(outcome, (BTreeSet::from([partition]), true), "seed {seed}");
    }
    let loses_writes = |seed| {
        let failure = catch_unwind(AssertUnwindSafe(|| tell(seed, Some(Fault::OverlooksRefusals)))).err();
        failure.is_some_and(|it| {
            it.downcast_ref::<String>().is_some_and(|why| why.contains("no order explains"))
        })
    };
    assert!((1..=SEEDS).any(loses_writes));
    assert!((1..=SEEDS).any(|seed| tell(seed, Some(Fault::RefusesWholeStreams)).0.0.len() > 1));
}
