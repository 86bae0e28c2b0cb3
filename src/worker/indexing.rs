//! Builds and drops the search indexes of a worker's partitions in the background, so that a search seldom has to. Replicas have
//! theirs too: a failover then needs neither time nor memory for them.

use super::Worker;
use crate::state::keyspace::partition::{PARTITIONS, Partition};
use crate::state::search::Definitions;
use crate::state::{State, unix_ms};
use crate::store::budget::Budget;
use crate::store::db::Behind;
use std::time::{Duration, Instant};

/// How much of a tick may go into indexes. The rest of the housekeeping waits meanwhile.
const TICK_TIMEOUT: Duration = Duration::from_millis(80);

/// A worker's progress.
#[derive(Default)]
pub(super) struct Indexing {
    /// A version without any definitions, which all its partitions have taken.
    idle_version: u64,
}

impl Indexing {
    /// Does the work of one tick for `worker`, one of `workers`.
    pub(super) async fn tick(&mut self, worker: &Worker, workers: usize) {
        let state = &*worker.state;
        if worker.index == 0 {
            state.search.close_proposals(state.cluster.settled_version());
        }
        if state.search.version() == self.idle_version {
            return;
        }
        let (definitions, began, mut budget) = (state.search.now(), Instant::now(), Budget::slice());
        let mut is_idle = definitions.iter().len() == 0;
        for number in (worker.index..PARTITIONS).step_by(workers) {
            loop {
                // Older definitions would drop what a search has built since.
                let entered = state
                    .keyspace
                    .try_enter(number as u8)
                    .filter(|_| state.search.version() == definitions.version);
                is_idle &= entered
                    .map(|mut partition| update(state, &definitions, &mut partition, &mut budget))
                    .is_some();
                if !budget.is_spent() {
                    break;
                }
                if began.elapsed() >= TICK_TIMEOUT {
                    return;
                }
                tokio::task::yield_now().await;
                budget = Budget::slice();
            }
        }
        if is_idle {
            self.idle_version = definitions.version;
        }
    }
}

fn update(state: &State, definitions: &Definitions, partition: &mut Partition, budget: &mut Budget) {
    for number in 0..partition.dbs.used().count() {
        let schemas = definitions.of(number);
        if schemas.is_none() && !partition.dbs[number].is_searchable() {
            continue;
        }
        let db = &mut partition.dbs[number];
        state.lazyfree.add_indexes(db.follow_schemas(schemas));
        state.lazyfree.add_indexes(db.renew_sparse_indexes());
        if db.update_indexes(unix_ms(), budget) == Err(Behind::Budget) {
            break;
        }
    }
    state.count_memory(partition);
}
