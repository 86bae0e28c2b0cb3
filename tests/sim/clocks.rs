//! The nodes' clocks, of which one at a time may be wrong, and their rounds: stands in for `membership/clocks.rs`.
//!
//! All simulated nodes share one process and thus one time for their keys. So this checks the time that each would use.

use crate::consensus;
use crate::network::{Answer, Body, Heard};
use crate::node;
use crate::world::{MS, World};
use shoal::internals::cluster::metadata::Metadata;
use shoal::internals::cluster::time::{Reading, Round};
use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;

const CHECK_INTERVAL: u64 = 100 * MS;
const ROUND_TIMEOUT: u64 = 500 * MS;
/// By how much a clock is wrong, in ns.
const ERROR: i64 = 3_600_000 * MS as i64;
/// A time is right within this many ns. Monotonic clocks drift by up to 5 % here, also while a node is cut off.
const DRIFT: u64 = 60_000 * MS;

/// The clock of a node's machine.
#[derive(Clone, Copy, Default)]
pub struct WallClock {
    /// How far it is ahead, in ns.
    error: i64,
    /// Whether a process here had too few clocks to outvote the wrong one, and took its time. Nothing is promised then.
    was_misled: bool,
}

/// Makes the clock of node `at` the only wrong one.
pub fn set_wrong(w: &mut World, at: usize) {
    let error = if w.rng.bool() { ERROR } else { -ERROR };
    set_error(w, at, error);
}

/// Puts all clocks right, and then that of node `at` ahead by `error` ns.
pub fn set_error(w: &mut World, at: usize, error: i64) {
    w.note(|| format!("the clock of n{at} is {} ms ahead", error / MS as i64));
    w.nodes.iter_mut().for_each(|node| node.wall_clock.error = 0);
    w.nodes[at].wall_clock.error = error;
}

/// The base of a clock at node `at` that is right.
fn right_base(w: &World, at: usize) -> i64 {
    w.now as i64 - node::clock(w, at) as i64
}

/// The base of the clock of the machine of node `at`.
pub fn own_base(w: &World, at: usize) -> i64 {
    right_base(w, at) + w.nodes[at].wall_clock.error
}

/// The answer of node `at` to another one.
pub fn reading(w: &World, at: usize) -> Reading {
    w.nodes[at].timekeeper.reading(own_base(w, at), node::clock(w, at))
}

/// Runs the rounds of node `at`.
pub fn keep_time(w: &mut World, at: usize) {
    let (map, own, asked_ns) = (consensus::map_of(w, at), own_base(w, at), node::clock(w, at));
    let Some(asked) = w.nodes[at].timekeeper.begin(&map, own, asked_ns) else { return go_on(w, at) };
    if asked.is_empty() {
        return conclude(w, at, &map, &Round::default(), 0);
    }
    // The round until it ends, and how many members have answered and failed.
    let open = Rc::new(RefCell::new(Some((Round::default(), 0, 0))));
    for other in asked.iter().copied() {
        let (open, map, count) = (Rc::clone(&open), Arc::clone(&map), asked.len());
        node::ask(w, at, consensus::place(other), Body::Clock, ROUND_TIMEOUT, move |w, heard| {
            let Some((mut round, mut answered, mut failed)) = open.take() else { return };
            if let Heard::Answer(Answer::Clock(reading)) = heard {
                round.hear(other, reading, asked_ns, node::clock(w, at));
                answered += 1;
            } else {
                failed += 1;
            }
            let own = own_base(w, at);
            if w.nodes[at].timekeeper.conclude_early(&map, &round, own) {
                node::follow(w, at);
                go_on(w, at);
            } else if answered + failed == count {
                conclude(w, at, &map, &round, answered);
            } else {
                open.replace(Some((round, answered, failed)));
            }
        });
    }
}

fn conclude(w: &mut World, at: usize, map: &Metadata, round: &Round, answered: usize) {
    let (own, now_ns, is_new) =
        (own_base(w, at), node::clock(w, at), w.nodes[at].timekeeper.base().is_none());
    w.nodes[at].timekeeper.conclude(map, round, own, now_ns);
    let is_lone = map.members.len() == 1;
    let is_misled = (is_lone || (is_new && answered < 2)) && !is_right(w, at, w.nodes[at].timekeeper.base());
    w.nodes[at].wall_clock.was_misled |= is_misled;
    if is_new {
        node::follow(w, at);
    }
    go_on(w, at);
}

fn is_right(w: &World, at: usize, base: Option<i64>) -> bool {
    base.is_none_or(|base| base.abs_diff(right_base(w, at)) < DRIFT)
}

/// Checks the `base` of the time that node `at` goes by.
pub fn check(w: &World, at: usize, base: Option<i64>) {
    let is_excused = w.nodes.iter().any(|node| node.wall_clock.was_misled);
    assert!(is_excused || is_right(w, at, base), "n{at} goes by a wrong clock");
}

/// Checks the time of node `at`, which only a round changes, and schedules the next one.
fn go_on(w: &mut World, at: usize) {
    check(w, at, w.nodes[at].timekeeper.base());
    w.on_node(at, CHECK_INTERVAL, move |w| keep_time(w, at));
}
