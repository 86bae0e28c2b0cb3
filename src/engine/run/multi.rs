//! The queue of a connection's MULTI, its end, and the keys that it watches.

use crate::engine::client::{Client, Watching};
use crate::engine::context::{Flow, RequestContext};
use crate::engine::keys::Keys;
use crate::engine::table::Row;
use crate::engine::table::needs::selected;
use crate::memory::{self, Permit};
use crate::state::State;
use shoal_protocol::resp::{Args, OwnedArgs};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// Memory for the queue of `client` to take one more request.
#[inline(never)]
pub(in crate::engine) fn grant_for_queueing(client: &Client) -> Option<Permit> {
    Permit::of(client.multi.as_ref().map_or(0, |multi| memory::list_growth(&multi.queue, 1)))
}

/// Adds a request to the transaction that the client is queueing.
#[inline(never)]
pub(in crate::engine) fn queue(context: &mut RequestContext, row: &'static Row, args: Args) -> Flow {
    let multi = context.client.multi.as_mut().expect("it is queueing");
    multi.db = selected(context.state, row.command, args).unwrap_or(multi.db);
    let owned = OwnedArgs::from(args);
    multi.bytes += owned.memory();
    multi.queue.push((row, owned));
    context.out.simple("QUEUED");
    Flow::Next
}

/// Discards the queued transaction and all watches.
pub fn leave(state: &State, client: &mut Client) {
    client.multi = None;
    end_watches(state, std::mem::take(&mut client.watching));
}

/// Whether no watched key has changed or expired since WATCH. The caller must hold the partitions of these
/// keys.
pub(crate) fn watches_hold(watching: &Watching, keys: &Keys<'_>) -> bool {
    let unchanged = |flag: &AtomicBool| !flag.load(Ordering::Relaxed);
    // These have come with a forwarded transaction, which has one partition.
    let holds =
        |watched| matches!(&**keys.held(), [(number, partition)] if partition.is_unchanged(*number, watched));
    unchanged(&watching.changed)
        && watching.elsewhere.iter().all(holds)
        && watching.keys.iter().all(|(db, key)| !keys.is_expired_in(*db, key))
}

/// Removes the watches of a connection, possibly with a delay. The caller must not hold a partition.
pub(crate) fn end_watches(state: &State, watching: Watching) {
    for (db, key) in watching.keys {
        let changed = Arc::clone(&watching.changed);
        let number = state.keyspace.partition_of(db, &key);
        state.keyspace.work_in(number, move |partition| partition.unwatch(db, &key, &changed));
    }
}
