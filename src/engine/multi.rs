//! The end of a connection's MULTI, and the keys that it watches.

use super::client::{Client, Watching};
use super::keys::Keys;
use crate::state::State;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// Discards the queued transaction and all watches.
pub fn leave(state: &State, client: &mut Client) {
    client.multi = None;
    end_watches(state, std::mem::take(&mut client.watching));
}

/// Whether no watched key has changed or expired since WATCH. The caller must hold the partitions of these
/// keys.
pub fn watches_hold(watching: &Watching, keys: &Keys<'_>) -> bool {
    let unchanged = |flag: &AtomicBool| !flag.load(Ordering::Relaxed);
    unchanged(&watching.changed) && watching.keys.iter().all(|(db, key)| !keys.is_expired_in(*db, key))
}

/// Removes the watches of a connection, possibly with a delay. The caller must not hold a partition.
pub fn end_watches(state: &State, watching: Watching) {
    for (db, key) in watching.keys {
        let changed = Arc::clone(&watching.changed);
        let number = state.keyspace.partition_of(db, &key);
        state.keyspace.work_in(number, move |partition| partition.unwatch(db, &key, &changed));
    }
}
