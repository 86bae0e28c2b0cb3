//! A node that is told to stop, as in `membership/leaving.rs`: it hands over its partitions, announces its departure, and ends.

use crate::world::{MS, World};
use crate::{disks, node};
use shoal::internals::cluster::metadata::Change;
use shoal::internals::cluster::returning::Has;
use shoal::internals::persistence::simulated;

const LOOK: u64 = 10 * MS;

/// How far a hand-over has come.
#[derive(Clone, Copy)]
struct Progress {
    /// The fewest partitions that have been left, and since when.
    least: usize,
    since: u64,
    is_agreed: bool,
}

/// Shuts a node down.
pub fn leave(w: &mut World, at: usize) {
    w.note(|| format!("n{at} leaves"));
    hand_over(w, at, Progress { least: usize::MAX, since: w.now, is_agreed: false });
}

fn hand_over(w: &mut World, at: usize, progress: Progress) {
    let (me, map) = (w.nodes[at].id, w.nodes[at].state.cluster.map());
    let change = w.nodes[at].copies.hand_over_all(&map);
    let is_offered = map.partitions.iter().any(|a| a.hand_over == Some(me));
    if progress.is_agreed && map.draining.contains(&me) && !is_offered {
        return look(w, at, progress);
    }
    node::propose(w, at, change.unwrap_or(Change::Drain { node: me, drain: true }), move |w, outcome| {
        look(w, at, Progress { is_agreed: outcome.is_some(), ..progress });
    });
}

fn look(w: &mut World, at: usize, mut progress: Progress) {
    let (node, map) = (&w.nodes[at], w.nodes[at].state.cluster.map());
    let Some((left, copies)) = simulated::duties(&node.state, &node.copies) else {
        return say_goodbye(w, at);
    };
    let are_served = || {
        copies.iter().all(|(primary, numbers)| {
            let told = disks::inventory(w, at, *primary);
            let has = told
                .filter(|told| told.incarnation == map.members[primary].incarnation)
                .map(|told| told.has());
            has.is_some_and(|has| numbers.iter().all(|number| has[usize::from(*number)] == Has::Live))
        })
    };
    if left < progress.least {
        (progress.least, progress.since) = (left, w.now);
    }
    // Among faults, a node is made to go sooner than `shutdown-timeout` would have it.
    let patience = if w.setting.persistence.is_some() { 10_000 * MS } else { 2000 * MS };
    if left == 0 && map.draining.contains(&node.id) && are_served() || w.now - progress.since >= patience {
        return say_goodbye(w, at);
    }
    w.on_node(at, LOOK, move |w| hand_over(w, at, progress));
}

fn say_goodbye(w: &mut World, at: usize) {
    let node = &mut w.nodes[at];
    node.is_stopping = true;
    if node.copies.leads_any(&node.state.cluster.map()) {
        node.state.cluster.end_lease();
    }
    let goodbye = Change::Down(node.id);
    node::propose(w, at, goodbye, move |w, _| w.on_node(at, MS, move |w| node::stop(w, at)));
}
