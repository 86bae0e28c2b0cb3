//! Nodes with a directory, in which the real code saves and loads snapshots.
//!
//! All nodes cut and write their files at one instant, in place of `persistence/coordinator.rs`.

use crate::world::{MS, World};
use crate::{checks, consensus, node};
use shoal::persistence::simulated;
use shoal_testkit::operator::Persistence;

/// How often a node looks whether a snapshot is due, in ns.
const LOOK: u64 = 100 * MS;
/// For how long nothing has to move before the cluster saves by itself, in ns.
const CALM: u64 = 500 * MS;
/// The time in the rule of [`Persistence::Often`], in ns.
const RULE: u64 = 1000 * MS;

/// Has all nodes save that node `at` knows to serve.
pub fn save(w: &mut World, at: usize) -> Result<(), String> {
    let map = w.nodes[at].state.cluster.map();
    let places: Vec<usize> = map.serving_nodes().map(consensus::place).collect();
    let is_served = |number| places.iter().any(|place| checks::serves(w, *place, number));
    if !places.iter().all(|place| w.nodes[*place].alive) || !(0..w.setting.partitions as u8).all(is_served) {
        return Err("a node or a partition is missing".into());
    }
    w.note(|| format!("n{at} has {places:?} save"));
    for place in places {
        simulated::save(&w.nodes[place].state).expect("a snapshot is saved");
    }
    Ok(())
}

/// Saves snapshots when they are due, for as long as the process runs.
pub fn begin(w: &mut World, at: usize) {
    w.on_node(at, LOOK, move |w| look(w, at, None));
    if w.setting.persistence == Some(Persistence::Often) {
        w.on_node(at, RULE, move |w| follow_rule(w, at));
    }
}

/// `calm` is the placement under which a save has been due, and since when.
fn look(w: &mut World, at: usize, calm: Option<(u64, u64)>) {
    node::tell_voters(w, at);
    let placement = simulated::look_after_files(&w.nodes[at].state);
    let mut calm = placement.map(|now| calm.filter(|(then, _)| *then == now).unwrap_or((now, w.now)));
    if calm.is_some_and(|(_, since)| w.now - since >= CALM) && save(w, at).is_ok() {
        calm = None;
    }
    w.on_node(at, LOOK, move |w| look(w, at, calm));
}

fn follow_rule(w: &mut World, at: usize) {
    let has_failed = simulated::has_unsaved_changes(&w.nodes[at].state) && save(w, at).is_err();
    w.on_node(at, if has_failed { LOOK } else { RULE }, move |w| follow_rule(w, at));
}
