//! Encodes and copies the large values that a step will send or move, before it reserves their partitions.

use super::RETRY_DELAY;
use crate::engine::run::ahead::Pause;
use crate::engine::run::ahead::moving::{Move, Moving, Wants};
use crate::engine::table;
use crate::state::State;
use crate::state::transaction::{Step, Values, Work};
use crate::store::hasher::hash;
use crate::transaction::Net;
use std::time::Duration;

/// Does that while others go on. The results are there for `step` until they are dropped.
pub(super) async fn work_for(net: &Net, step: &Step) -> Vec<Moving> {
    let state = &net.worker().state;
    let mut all = plan(state, step);
    for moving in &mut all {
        while let Some(pause) = moving.step(state) {
            net.sleep(if matches!(pause, Pause::Wait) { RETRY_DELAY } else { Duration::ZERO }).await;
        }
    }
    all
}

fn plan(state: &State, step: &Step) -> Vec<Moving> {
    let mut all: Vec<Moving> = Vec::new();
    let mut add = |db: usize, key: &[u8], wants: Wants| {
        if db < state.keyspace.max_databases()
            && !all.iter().any(|moving| moving.is_for(db, key))
            && let Some(partition) =
                state.keyspace.enter_unless_scripted(state.keyspace.partition_of(db, key))
            && let Some(entry) = partition.dbs[db].find(hash(key), key).filter(|_| partition.is_led())
        {
            all.extend(Moving::plan(state, db, entry, wants));
        }
    };
    for work in &step.work {
        match work {
            Work::Copy { wanted, values: Values::Whole, .. } => {
                wanted
                    .keys
                    .iter()
                    .for_each(|key| add(wanted.reads.db, key, Wants { encoded: true, copy: false }));
            }
            Work::Call(call) if call.db < state.keyspace.max_databases() => {
                let args = call.args.as_args();
                if let Ok(row) = table::find(args)
                    && let Some(request) = Move::of(state, call.db, row.command, args)
                {
                    // A value that leaves its key is copied for the undo log.
                    add(call.db, &args[1], Wants { copy: true, ..request.wants });
                }
            }
            _ => {}
        }
    }
    all
}
