//! Checks, under their locks, that the keys which a client has watched are unchanged.
//!
//! A key of another node is compared with the version that WATCH has seen. A key of this node has raised the client's flag.

use crate::engine::client::Watching;
use crate::ordered::VecMap;
use crate::state::transaction::{Output, WatchedKey, Work};
use crate::state::unix_ms;
use crate::store::hasher::hash;
use crate::transaction::attempt::{Abort, Attempt, Slot};
use std::sync::atomic::Ordering;

/// Queues the comparisons for other nodes, and returns those to wait for. If the request `is_undoable` there are none: they go with its
/// commands, and make their step fail.
pub(super) fn queue(attempt: &mut Attempt, watching: &Watching, is_undoable: bool) -> Vec<Slot> {
    let (mut by_partition, mut slots) = (VecMap::<u8, Vec<WatchedKey>>::new(), Vec::new());
    for watched in &watching.elsewhere {
        by_partition
            .entry(attempt.sharding.partition_of(watched.db, &watched.key))
            .or_default()
            .push(watched.clone());
    }
    for (partition, watched) in by_partition {
        let node = attempt.runner_of(partition);
        if is_undoable {
            attempt.queue(node, Work::Require(partition, watched));
        } else {
            slots.push(attempt.queue(node, Work::Check(partition, watched)));
        }
    }
    slots
}

/// Fails if a key of this node has changed, or a comparison in these `slots` says so.
pub(super) async fn check(attempt: &mut Attempt, watching: &Watching, slots: Vec<Slot>) -> Result<(), Abort> {
    if !slots.is_empty() {
        Box::pin(attempt.flush(|_| true)).await?;
    } else if !watching.keys.is_empty() {
        Box::pin(attempt.lock_here()).await?;
    }
    let keyspace = &attempt.origin.net.worker().state.keyspace;
    let holds_here = |(db, key): &(usize, Box<[u8]>)| {
        // If the partition of a key watched here has moved, the key may have changed there.
        let partition = attempt.sharding.partition_of(*db, key);
        attempt.is_here(partition) && {
            let table = &mut keyspace.enter(partition).dbs[*db];
            table.waive_tombstone(key, attempt.id.run());
            !table
                .find(hash(key), key)
                .is_some_and(|entry| entry.is_expired(unix_ms()) && !entry.is_placeholder())
        }
    };
    let holds = watching.keys.iter().all(holds_here)
        && !watching.changed.load(Ordering::Relaxed)
        && slots.into_iter().all(|slot| attempt.output(slot) == Some(Output::Unchanged(true)));
    if holds { Ok(()) } else { Err(Abort::Changed) }
}
