//! The other clients that a transaction affects, and for whom its reply has to wait.
//!
//! A client that caches one of its keys must hear of that before anybody can read another. So once all have voted, these keys are
//! invalidated in a round of their own, while all stay locked. Doing it with the vote would tell of changes that are often undone.
//! An ordered transaction has no such moment, and is refused if it may change a cached key. Only its decider may, as that commits first.

use super::Response;
use super::finish::enter_served;
use super::step::Deferred;
use crate::engine::run::blocking::behind;
use crate::engine::table::{self, spec};
use crate::state::State;
use crate::state::keyspace::Held;
use crate::state::keyspace::partition::{Partition, PartitionSet};
use crate::state::replication::Haste;
use crate::state::transaction::{Affected, Answer, Call, TransactionId, fingerprint};
use crate::transaction::Net;

/// Whom the changes of `id` in the `held` partitions affect.
pub(super) fn by_changes(state: &State, id: TransactionId, held: &Held) -> Affected {
    let mut affected = Affected::default();
    for (_, partition) in held.iter() {
        let Some(uncommitted) = partition.claim(id).and_then(|claim| claim.uncommitted.as_ref()) else {
            continue;
        };
        affected.caches |= uncommitted.flush.is_some() && state.tracking.is_active();
        for (db, key) in uncommitted.changed() {
            affected.caches |= state.tracking.is_cached(partition, key);
            affected.movers |= behind::has_mover(partition, *db, key);
        }
    }
    affected
}

/// Whether a client caches `key` of database `db`, and `id` has locked it in order to change it.
pub(super) fn locks_cached(
    state: &State,
    id: TransactionId,
    partition: &Partition,
    db: usize,
    key: &[u8],
) -> bool {
    let mode = || partition.claim(id)?.locks.mode_of(fingerprint(db, key));
    state.tracking.is_cached(partition, key) && mode().is_some_and(|mode| !mode.only_reads())
}

/// Whether the `deferred` commands of `id` in the `held` partitions may change a key that a client caches.
pub(super) fn may_change_cached(state: &State, id: TransactionId, held: &Held, deferred: &Deferred) -> bool {
    let changes_cached = |partition: &Partition, call: &Call| {
        let (args, mut does) = (call.args.as_args(), false);
        if let Ok(row) = table::find_sent(args) {
            spec::visit(row.command, args, &mut |at, _| {
                does |= args.get(at).is_some_and(|key| locks_cached(state, id, partition, call.db, key));
            });
        }
        does
    };
    state.tracking.is_active()
        && held.iter().any(|(number, partition)| {
            deferred.get(number).into_iter().flatten().any(|call| changes_cached(partition, call))
        })
}

/// Answers [`Ask::Invalidate`](crate::state::transaction::Ask::Invalidate).
pub(super) async fn invalidate(net: &Net, id: TransactionId, partitions: PartitionSet) -> Answer {
    let mut response = Response::new(net);
    let state = response.state();
    let mut held = enter_served(net, partitions).await;
    let (mut has_all, mut is_flush) = (held.len() == partitions.iter().count(), false);
    for (_, partition) in &mut held {
        let invalidated = partition.invalidate_changes(state, id);
        has_all &= invalidated.is_some();
        is_flush |= invalidated == Some(true);
    }
    // Only now, so that a client of prefixes gets this node's keys in one message.
    for (number, partition) in &mut held {
        if let Some(replication) = &mut partition.replication {
            replication.commit_with(*number, Haste::NowUnawaited);
            replication.add_arrivals(&mut response.waits);
        }
    }
    drop(held);
    if is_flush {
        response.waits.add_arrivals(&state.tracking.on_its_way());
    }
    response.confirm(if has_all { Answer::Done } else { Answer::Elsewhere }).await
}
