//! Runs TAG.DEL in slices, between which the worker serves its other connections.
//!
//! A slice removes a few hundred keys. It locks one partition at a time, as a request for these keys would. Then the
//! request is called again, like one that has found a partition locked. Its [`Progress`] waits in the client meanwhile.
//! The next slice begins once the replicas have the last one, so other writes never queue behind more than that.
//!
//! In a cluster each node does this for the partitions that it serves. The request may be sent again at any time: it
//! then finds fewer keys.

use super::blocking;
use crate::engine::context::{Flow, RequestContext};
use crate::engine::keys::Routed;
use crate::engine::place;
use crate::engine::record::{self, Cost};
use crate::engine::settle::end_caching;
use crate::engine::table::Row;
use crate::engine::tagged::Selection;
use crate::state::cluster::Route;
use crate::state::keyspace::Held;
use crate::state::replication::Waits;
use shoal_protocol::resp::Args;

/// The work of a slice: about this many keys, which take a quarter of a millisecond.
const SLICE: usize = 384;

/// How the answer of a node begins that has lost a partition midway. The number of removed keys follows, and the
/// request must be sent again.
const UNFINISHED: &[u8] = b"*1\r\n";

/// How far a request has come.
#[derive(Default)]
pub(crate) struct Progress {
    /// The version of the table of regions that the position is for.
    regions: u64,
    /// The partition at which it goes on, and the cursor there.
    partition: u8,
    cursor: u64,
    removed: i64,
    nanos: u64,
    waits: Waits,
}

/// How a slice ends.
enum End {
    /// No key is left.
    Done,
    /// There is more to do.
    Paused(Flow),
    /// This node does not serve the next partition.
    Unserved,
}

/// The count in a node's answer to a request in slices, as a reply, if the request must be sent again for the rest.
pub(crate) fn unfinished(answer: &[u8]) -> Option<&[u8]> {
    answer.strip_prefix(UNFINISHED)
}

/// Runs the next slice of a request.
#[inline(never)]
pub(super) fn call(context: &mut RequestContext, row: &'static Row, args: Args) -> Flow {
    let progress = context.client.request.progress.take();
    if let Some(flow) = place::forward(context, row, args, &Held::new()) {
        return flow;
    }
    let Ok(selection) = Selection::to_remove(context.state, context.client, row.command, args) else {
        // The command's function writes the error.
        let mut keys = context.keys(Held::new(), Routed::new());
        super::command(context, row, args, &mut keys);
        return Flow::Next;
    };
    context.client.shared.command.store(row.id, std::sync::atomic::Ordering::Relaxed);
    let (mut progress, began_ns, mark) =
        (progress.unwrap_or_default(), context.clock.now_ns(), context.out.mark());
    let end = slice(context, &selection, &mut progress);
    context.state.settle_tracking();
    context.clock.lap();
    progress.nanos += context.clock.now_ns() - began_ns;
    match end {
        End::Paused(flow) => {
            context.client.request.progress = Some(progress);
            return flow;
        }
        End::Unserved if progress.removed == 0 => {
            context.client.refuse();
            return Flow::Next;
        }
        End::Unserved => context.out.raw(UNFINISHED),
        End::Done => {}
    }
    context.out.int(progress.removed);
    context.client.conditions.waits.append(progress.waits);
    let cost = Cost { nanos: progress.nanos, reply: context.out.len_since(mark) };
    record::count(context, row, cost);
    record::ran(context, row, args, cost);
    end_caching(context, row);
    Flow::Next
}

fn slice(context: &mut RequestContext, selection: &Selection, progress: &mut Progress) -> End {
    let (state, cover) = (context.state, context.client.cover());
    // Without a lease, the replicas may never answer.
    if progress.waits.is_pending() && state.cluster.has_lease() {
        return End::Paused(Flow::Contended);
    }
    let sharding = state.keyspace.sharding();
    if std::mem::replace(&mut progress.regions, sharding.version) != sharding.version {
        (progress.partition, progress.cursor) = (0, 0);
    }
    let (first, mut budget, partitions) = (progress.partition, SLICE, sharding.partitions(context.client.db));
    for number in partitions.filter(|number| *number >= first && cover.contains(*number)) {
        if std::mem::replace(&mut progress.partition, number) != number {
            progress.cursor = 0;
        }
        let entered = state.keyspace.try_enter(number).filter(|partition| budget > 0 && !partition.is_paused);
        let Some(partition) = entered else { return End::Paused(Flow::Contended) };
        let is_late =
            partition.is_newer_than(context.client.known()) || place::is_misrouted(state, context.client);
        let held = Held::from_buf([(number, partition)]);
        match if state.cluster.is_on() { state.cluster.route(&held) } else { Route::Here } {
            Route::Here if !is_late => {}
            Route::Reserved => return End::Paused(Flow::Reserved),
            _ if context.client.is_peer() => return End::Unserved,
            // This node has just joined a cluster: the request is routed when it is called again.
            _ => return End::Paused(Flow::Contended),
        }
        let mut keys = context.keys(held, Routed::new());
        progress.removed += selection.remove(&mut keys, number, &mut progress.cursor, &mut budget);
        keys.note_states();
        let ready = keys.leave(&mut progress.waits);
        if !ready.is_empty() {
            blocking::serve(context, ready);
        }
        if progress.cursor != 0 {
            return End::Paused(Flow::Contended);
        }
    }
    if place::is_misrouted(state, context.client) { End::Unserved } else { End::Done }
}
