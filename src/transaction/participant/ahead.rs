//! Saves, decodes, encodes and copies the large values of a step before it takes its locks, while other requests go on.

use crate::engine::admit::disk::{saves_key, saves_large_value};
use crate::engine::replay::ahead;
use crate::engine::run::ahead::moving::{Move, Moving, Wants};
use crate::engine::table;
use crate::state::transaction::{Step, Values, Work};
use crate::state::{State, unix_ms};
use crate::store::hasher::hash;
use crate::transaction::Net;

/// Saves the large values that `step` will change for a snapshot that is being taken, while others go on.
pub(super) async fn save_for_snapshot(net: &Net, step: &Step) {
    for work in &step.work {
        if let Work::Apply(number, change) = work {
            for (db, key) in &change.keys {
                while let Some(pause) = saves_key(&net.worker().state, *number, *db, hash(key)) {
                    net.worker().pause(pause).await;
                }
            }
        }
        let Work::Call(call) = work else { continue };
        let Ok(row) = table::find_sent(call.args.as_args()) else { continue };
        while row.command.may_change()
            && let Some(pause) =
                saves_large_value(&net.worker().state, call.db, row.command, call.args.as_args())
        {
            net.worker().pause(pause).await;
        }
    }
}

/// Decodes the large values that `step` will store, while others go on.
pub(super) async fn decode(net: &Net, step: &mut Step) -> Vec<ahead::Offer> {
    let mut offers = Vec::new();
    for work in &mut step.work {
        if let Work::Apply(_, change) = work
            && change.effects.len() >= ahead::MIN_BYTES
        {
            offers.extend(Box::pin(ahead::decode_lent(&net.worker().state, &mut change.effects)).await);
        }
    }
    offers
}

/// Encodes and copies the large values that `step` will send or move. The step can use that work as long as the result
/// is kept.
pub(super) async fn prepare_moves(net: &Net, step: &Step) -> Vec<Moving> {
    let state = &net.worker().state;
    let mut moves = plan(state, step);
    for moving in &mut moves {
        while let Some(pause) = moving.step(state) {
            net.worker().pause(pause).await;
        }
    }
    moves
}

/// Finds the large values that `step` will send or move.
fn plan(state: &State, step: &Step) -> Vec<Moving> {
    let mut moves: Vec<Moving> = Vec::new();
    let mut add = |db: usize, key: &[u8], wants: Wants| {
        if db < state.keyspace.max_databases()
            && !moves.iter().any(|moving| moving.is_for(db, key))
            && let Some(partition) =
                state.keyspace.enter_unless_scripted(state.keyspace.partition_of(db, key))
            && partition.is_led()
            && let Some(entry) = partition.dbs[db].find(hash(key), key)
        {
            moves.extend(Moving::plan(state, db, entry, wants));
        }
    };
    for work in &step.work {
        match work {
            Work::Copy { wanted, values: Values::Whole | Values::Excerpts, .. } => {
                for key in wanted.keys.iter().filter(|key| !wanted.parts.contains_key(*key)) {
                    add(wanted.reads.db, key, Wants { encoded: true, copy: false });
                }
            }
            Work::Call(call) if call.db < state.keyspace.max_databases() => {
                let args = call.args.as_args();
                if let Ok(row) = table::find(args)
                    && let Some(request) = Move::of(state, call.db, row.command, args)
                    && !is_refused(state, &request)
                {
                    // A value that leaves its partition is copied for the undo log.
                    let leaves = request.target != state.keyspace.partition_of(call.db, &args[1]);
                    add(call.db, &args[1], Wants { copy: request.wants.copy || leaves, ..request.wants });
                }
            }
            _ => {}
        }
    }
    moves
}

/// Whether a move will do nothing, as its destination exists.
fn is_refused(state: &State, request: &Move) -> bool {
    let target = state.keyspace.enter_unless_scripted(request.target);
    target.is_some_and(|target| request.is_refused_by(&target, unix_ms()))
}
