//! Admission for the requests of memcached's protocols, which differ only in how they word a refusal.

use super::min_replicas::have_few_copies;
use super::{disk, loading, pause, stale};
use crate::config::features::Features;
use crate::engine::context::{Flow, RequestContext};
use crate::state::cluster::borrowed::Verdict;
use crate::state::keyspace::partition::PartitionSet;

/// What a request needs.
pub(crate) struct Demands<'a> {
    /// Whether it could see what a script has half done.
    pub(crate) sees_scripts: bool,
    /// Whether the data must be loaded for it.
    pub(crate) needs_data: bool,
    pub(crate) writes: bool,
    /// Its only key, if it has one.
    pub(crate) key: Option<&'a [u8]>,
}

/// Why a request does not run.
pub(crate) enum Obstacle {
    SlowScript,
    Loading,
    /// Its changes could not be stored.
    Unsaved,
    /// A source is followed (REPLICAOF).
    ReadOnly,
    /// The link to that source is down.
    Stale,
    /// Too few replicas are in sync (`min-replicas-to-write`).
    FewCopies,
    /// It is not refused, but has to be called again.
    Hold(Flow),
}

/// Asks the `features` that are on. Memory is checked where an item is stored, and rights by each protocol.
pub(crate) fn obstacle(context: &RequestContext, features: Features, request: &Demands) -> Option<Obstacle> {
    let state = context.state;
    let only = |key| PartitionSet::from_iter([state.keyspace.partition_of(context.client.db, key)]);
    let reach = || request.key.map_or(PartitionSet::ALL, only);
    let written = || request.writes.then(reach);
    if features.any(Features::SLOW_SCRIPT) && request.sees_scripts {
        return Some(Obstacle::SlowScript);
    }
    let wakes = state.snapshots.waiting.wakes();
    if request.needs_data && state.snapshots.is_loading() {
        match loading::verdict(state, &reach()) {
            Verdict::Forward => {}
            Verdict::Wait => return Some(Obstacle::Hold(loading::wait(state, wakes))),
            Verdict::Refuse => return Some(Obstacle::Loading),
        }
    }
    if features.any(Features::DISK)
        && let Some(obstacle) = disk::obstacle(state, request.needs_data, written())
    {
        return Some(match obstacle {
            disk::Obstacle::Unsaved(_) => Obstacle::Unsaved,
            disk::Obstacle::Wait => Obstacle::Hold(Flow::Wait(wakes.ticket())),
        });
    }
    if features.any(Features::PAUSE) && pause::holds(context, || request.writes) {
        return Some(Obstacle::Hold(Flow::Paused));
    }
    if features.any(Features::IMPORT) && request.writes && state.import.is_following() {
        return Some(Obstacle::ReadOnly);
    }
    if features.any(Features::IMPORT) && request.needs_data && stale::applies(state, context.client) {
        return Some(Obstacle::Stale);
    }
    let lacks_copies = features.any(Features::MIN_REPLICAS) && have_few_copies(state, written()?.iter());
    lacks_copies.then_some(Obstacle::FewCopies)
}
