//! Nodes with a directory, in which the real code saves and loads snapshots.
//!
//! All nodes cut and write their files at one instant, in place of `persistence/coordinator.rs`.

use crate::world::World;
use crate::{checks, consensus};
use shoal::internals::persistence::simulated;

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
