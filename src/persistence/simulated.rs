//! For the simulation (`tests/sim`), which has no threads or real time: the steps of saving and loading that
//! a node takes by itself. The files are real.

use super::snapshot::{Scope, Snapshot, copies_of_member};
use super::{origin, session, start};
use crate::cluster::consensus::Voters;
use crate::cluster::metadata::{Change, Metadata, NodeId};
use crate::cluster::returning;
use crate::command::cluster::health::Health;
use crate::command::cluster::safety;
use crate::ordered::{VecMap, VecSet};
use crate::replication::reconciler::{Reconciler, has_successors};
use crate::state::keyspace::evict;
use crate::state::snapshots::{Purpose, SnapshotError};
use crate::state::{State, unix_ms};

/// Opens the files of a member of `cluster`. If it `loads`, it does so from its snapshots.
pub fn start(state: &State, cluster: u64, loads: bool) -> Result<(), String> {
    if loads {
        start::prepare(state);
        start::restore(state, Some(cluster));
    } else {
        origin::note(state, cluster, false)?;
    }
    outcome(state)
}

/// Has a node count the memory of its own databases, as all nodes share one allocator.
pub fn count_databases(state: &State) {
    state.usage.embed();
}

/// Counts a node's memory, and returns it in bytes.
pub fn memory(state: &State) -> usize {
    state.keyspace.each(|_, partition| state.count_memory(partition));
    state.usage.total().unwrap_or(0)
}

/// Evicts what a node's housekeeping would, and what it would ask of the primaries of its copies, whose states `of` gives.
pub fn evict<'a>(state: &State, of: impl Fn(NodeId) -> Option<&'a State>) {
    memory(state);
    for scope in evict::Scope::all(state) {
        evict::make_room_in(state, state.stats.worker(0), unix_ms(), scope);
        for (primary, bytes) in evict::shares_in(state, scope) {
            if let Some(primary) = of(primary) {
                evict::relieve(primary, primary.stats.worker(0), unix_ms(), scope, state.cluster.me(), bytes);
            }
        }
    }
}

/// The number of partitions of which CLUSTER STATUS would say that they have fewer copies.
pub fn with_fewer_copies(state: &State) -> usize {
    Health::of(&state.cluster).degraded()
}

/// Tells a node what its part of the consensus would.
pub fn note_voters(state: &State, nodes: VecSet<NodeId>, is_changing: bool) {
    state.cluster.contact.note_voters(Voters { nodes, is_changing });
}

/// Saves this node's file of a snapshot of the cluster.
pub fn save(state: &State) -> Result<(), String> {
    let snapshot = Snapshot::take(state, Scope::Copies, |held| Some(copies_of_member(state, held)));
    session::save(state, snapshot.ok_or(SnapshotError::Cancelled)?, Purpose::Foreground, &mut || false)?;
    Ok(())
}

/// The answer to `/health/safe`.
pub fn safety(state: &State) -> Result<(), String> {
    safety::check(state)
}

/// Whether CLUSTER STATUS would say that `node` is drained.
pub fn is_drained(state: &State, node: NodeId) -> bool {
    let health = Health::of(&state.cluster);
    let map = &*health.map;
    map.is_draining(node)
        && !map.partitions.iter().any(|assignment| assignment.involves(node))
        && !health.needs_vote_of(node)
}

/// The change that ends the wait for `node`, at whose address a new one runs.
pub fn without_disk(map: &Metadata, node: NodeId) -> Option<Change> {
    returning::without_disk(map, node)
}

/// What a node that stops has left to do: the number of partitions to hand over, and those of which it is a replica, by their
/// primaries. `None` if nobody can take any.
pub fn duties(state: &State, reconciler: &Reconciler) -> Option<(usize, VecMap<NodeId, Vec<u8>>)> {
    let map = state.cluster.map();
    let duties = reconciler.duties(state, &map);
    has_successors(&map, state.cluster.me()).then_some((duties.partitions, duties.copies))
}

fn outcome(state: &State) -> Result<(), String> {
    state.failure().map_or(Ok(()), |why| Err(why.into()))
}
