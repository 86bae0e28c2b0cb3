//! Builds and drops the search indexes of a worker's partitions in the background, so that a search seldom has to. Replicas have
//! theirs too: a failover then needs neither time nor memory for them.

use super::Worker;
use crate::memory;
use crate::process::until_due;
use crate::state::keyspace::evict::Scope;
use crate::state::keyspace::partition::{PARTITIONS, Partition};
use crate::state::search::Definitions;
use crate::state::{State, unix_ms};
use crate::store::budget::Budget;
use crate::store::db::Behind;
use std::rc::Rc;
use std::time::Duration;

const INTERVAL: Duration = Duration::from_millis(100);

/// Looks after the indexes of `worker`, one of `workers`, for ever.
pub(crate) async fn run(worker: Rc<Worker>, workers: usize) {
    let catalog = &worker.state.search;
    catalog.newer(0).await;
    loop {
        // Indexes get the memory that the data leaves, or the files might not load.
        worker.state.snapshots.loaded().await;
        let definitions = catalog.now();
        // A new index is taken up at once: writes that come before that are not charged for it, and may leave it no room.
        let changed = catalog.newer(definitions.version);
        if pass(&worker, workers, &definitions).await && definitions.iter().len() == 0 {
            changed.await;
        } else {
            _ = tokio::time::timeout(until_due(INTERVAL), changed).await;
        }
    }
}

/// Gives each partition of `worker` the indexes of these `definitions`; false if it had to leave one out.
async fn pass(worker: &Worker, workers: usize, definitions: &Definitions) -> bool {
    let (state, mut budget, mut is_complete) = (&*worker.state, Budget::slice(), true);
    let indexed = definitions.databases().min(state.keyspace.databases());
    for number in (worker.index..PARTITIONS).step_by(workers) {
        let mut is_done = false;
        while !is_done {
            match state.keyspace.try_enter(number as u8) {
                // Older definitions would drop what a search has built since.
                Some(_) if state.search.version() != definitions.version => return false,
                Some(mut partition) => {
                    is_done = (0..partition.dbs.used().count().max(indexed))
                        .all(|db| update(state, definitions, &mut partition, db, &mut budget));
                    state.count_memory(&mut partition);
                }
                None => (is_done, is_complete) = (true, false),
            }
            if budget.is_spent() {
                tokio::task::yield_now().await;
                budget = Budget::slice();
            }
        }
    }
    is_complete
}

/// Goes on with the indexes of database `number`; returns whether it has done what it can.
fn update(
    state: &State,
    definitions: &Definitions,
    partition: &mut Partition,
    number: usize,
    budget: &mut Budget,
) -> bool {
    let schemas = definitions.of(number);
    if schemas.is_none() && !partition.dbs[number].is_searchable() {
        return true;
    }
    let db = &mut partition.dbs[number];
    state.lazyfree.add_indexes(db.follow_schemas(schemas, budget));
    state.lazyfree.add_indexes(db.renew_sparse_indexes());
    let scope = Scope::of(state, number);
    let room = scope.room_for_indexes(state);
    // Data that has come since, such as copies, must find memory. An index can be built again.
    let staying = memory::counted().saturating_sub(state.lazyfree.pending_bytes());
    if staying > memory::used_leaving(3) {
        state.lazyfree.add_indexes(db.shed_index());
    }
    scope.awaits_eviction(state) || db.build_indexes(unix_ms(), room, budget) != Err(Behind::Budget)
}
