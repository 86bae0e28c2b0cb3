//! Checks, under their locks, that the keys which a client has watched are unchanged.
//!
//! A key of another node is compared with the version that WATCH has seen. A change to a key of this node sets a flag
//! at the client.

use crate::engine::client::Watching;
use crate::ordered::VecMap;
use crate::state::transaction::{Output, WatchedKey, Work};
use crate::state::unix_ms;
use crate::store::hasher::hash;
use crate::transaction::attempt::{Abort, Attempt, Slot};
use std::sync::atomic::Ordering;

/// Queues the checks of the keys that are watched on other nodes, and returns the slots of their results. If the
/// request `is_undoable`, there is nothing to wait for: the checks travel with its commands, and make their step fail.
pub(super) fn queue(attempt: &mut Attempt, watching: &Watching, is_undoable: bool) -> Vec<Slot> {
    let mut by_partition = VecMap::<u8, Vec<WatchedKey>>::new();
    let mut slots = Vec::new();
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

/// Fails if a watched key has changed on this node, or according to the results in these `slots`.
pub(super) async fn check(attempt: &mut Attempt, watching: &Watching, slots: Vec<Slot>) -> Result<(), Abort> {
    if !slots.is_empty() {
        Box::pin(attempt.flush(|_| true)).await?;
    } else if !watching.keys.is_empty() {
        Box::pin(attempt.lock_here()).await?;
    }
    let keyspace = &attempt.origin.net.worker().state.keyspace;
    let is_unchanged_here = |(db, key): &(usize, Box<[u8]>)| {
        // If the partition of a key watched here has moved, the key may have changed there.
        let partition = attempt.sharding.partition_of(*db, key);
        if !attempt.is_here(partition) {
            return false;
        }
        let table = &mut keyspace.enter(partition).dbs[*db];
        table.waive_tombstone(key, attempt.id.run());
        let has_expired = table
            .find(hash(key), key)
            .is_some_and(|entry| entry.is_expired(unix_ms()) && !entry.is_placeholder());
        !has_expired
    };
    let are_unchanged = watching.keys.iter().all(is_unchanged_here)
        && !watching.changed.load(Ordering::Relaxed)
        && slots.into_iter().all(|slot| attempt.output(slot) == Some(Output::Unchanged(true)));
    if are_unchanged { Ok(()) } else { Err(Abort::Changed) }
}
