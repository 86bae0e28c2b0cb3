//! Runs a [`Walk`] in slices, between which the worker serves its other connections.
//!
//! A slice locks one partition at a time, as a request for its keys would. Then the request is called again, like one that has
//! found a partition locked. Its [`Progress`] waits in the client meanwhile. The next slice of a write begins once the replicas
//! have the last one, so other writes never queue behind more than that.
//!
//! In a cluster each node does this for the partitions that it serves. The request may be sent again at any time: a write
//! then finds fewer keys.
//!
//! A read ends with an error once its client is gone. Other nodes hear of that from the client's node.

use super::blocking;
use super::walk::{ABANDONED, After, Ending, GRACE, GRACE_WORK_NS, Request, Walk, is_gone};
use crate::engine::context::{Flow, RequestContext};
use crate::engine::error::CmdError;
use crate::engine::keys::Routed;
use crate::engine::place;
use crate::engine::place::locked;
use crate::engine::record::{self, Cost};
use crate::engine::settle::end_caching;
use crate::engine::table::Row;
use crate::state::cluster::Route;
use crate::state::keyspace::Held;
use crate::state::replication::Waits;
use crate::state::transaction::Mode;
use crate::store::budget::Budget;
use shoal_protocol::resp::{Args, OwnedArgs};
use std::time::Duration;

/// The time that it takes to enter a partition and leave it.
const PARTITION_NS: usize = 300;

/// The prefix of a node's answer if it has lost a partition midway. The number of removed keys follows, and the request
/// must be sent again.
const UNFINISHED: &[u8] = b"*1\r\n";

/// How far a request has come.
#[derive(Default)]
pub(crate) struct Progress {
    /// The state of a request that works ahead (`ahead.rs`). Such a request has no walk, and uses no other field.
    pub(super) ahead: Option<super::ahead::Ahead>,
    /// The request of a later round.
    later: Option<OwnedArgs>,
    walk: Option<Box<dyn Walk>>,
    position: Position,
    /// Set once the walk has left its last partition.
    ending: Option<Ending>,
    nanos: u64,
    /// When its first slice began.
    began_ns: Option<u64>,
    /// Whether another node has said that its client is gone.
    pub(crate) is_abandoned: bool,
}

#[derive(Default)]
struct Position {
    /// The version of the table of regions that it is for.
    regions: u64,
    /// The partition at which the walk goes on.
    partition: u8,
    /// What the reply waits for. If the walk `has_written`, the next slice waits for that too.
    waits: Waits,
    has_written: bool,
    /// What its steps have spent of their budgets.
    work_ns: usize,
}

/// How a slice ends.
enum End {
    /// No partition is left.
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
    context.client.shared.command.store(row.id, std::sync::atomic::Ordering::Relaxed);
    let mut progress = progress.unwrap_or_default();
    let began_ns = context.clock.now_ns();
    let mark = context.out.mark();
    let end = go_on(context, row, args, &mut progress);
    context.state.settle_tracking();
    context.clock.lap();
    progress.nanos += context.clock.now_ns() - began_ns;
    match end {
        Ok(End::Done) => {}
        Ok(End::Paused(flow)) => {
            progress.began_ns.get_or_insert(began_ns);
            context.client.request.progress = Some(progress);
            return flow;
        }
        Ok(End::Unserved) => {
            context.client.refuse();
            return Flow::Next;
        }
        Err(error) => {
            context.out.error(error.text());
            record::failed(context, row, &error);
        }
    }
    context.client.conditions.waits.append(progress.position.waits);
    context.client.conditions.lease.is_due |= context.state.cluster.is_on() && !row.command.may_change();
    let cost = Cost { nanos: progress.nanos, reply: context.out.len_since(mark) };
    record::count(context, row, cost);
    record::ran(context, row, args, cost);
    end_caching(context, row);
    Flow::Next
}

/// Runs a slice. The answer is written if it ends with [`End::Done`].
fn go_on(
    context: &mut RequestContext,
    row: &Row,
    args: Args,
    progress: &mut Progress,
) -> Result<End, CmdError> {
    let age_ns = progress.began_ns.map_or(0, |began_ns| context.clock.now_ns().saturating_sub(began_ns));
    let is_long = Duration::from_nanos(age_ns) > GRACE && progress.position.work_ns > GRACE_WORK_NS;
    if is_long && !row.command.may_change() && (progress.is_abandoned || is_gone(&context.client.shared)) {
        return Err(ABANDONED);
    }
    let args = progress.later.as_ref().map_or(args, OwnedArgs::as_args);
    let request = Request::new(context.state, context.client, row.command, args)?;
    let walk = match &mut progress.walk {
        Some(walk) => &mut **walk,
        none => &mut **none.insert(request.begin()?),
    };
    if progress.ending.is_none() {
        match slice(context, &request, walk, &mut progress.position)? {
            End::Done => {}
            End::Unserved if walk.has_counted() => context.out.raw(UNFINISHED),
            unfinished => return Ok(unfinished),
        }
    }
    let ending = progress.ending.get_or_insert_default();
    // `change_here` requires the first partition to be held.
    let keyspace = &context.state.keyspace;
    let guard = (row.command.redefines_indexes() && !context.client.is_peer())
        .then(|| keyspace.try_enter(*keyspace.sharding().partitions(request.db).start()));
    if let Some(None) = guard {
        return Ok(End::Paused(Flow::Contended));
    }
    match request.end((walk, ending), context.client.is_peer(), context.client, context.out)? {
        After::Nothing => return Ok(End::Done),
        After::Pause => context.stats.steps.add(1),
        After::Round(next) => {
            progress.later = next;
            progress.walk = None;
            progress.ending = None;
            progress.position.partition = 0;
        }
    }
    Ok(End::Paused(Flow::Contended))
}

/// Walks on from `at` through the partitions that the request covers, until the budget of one slice is spent.
fn slice(
    context: &mut RequestContext,
    request: &Request,
    walk: &mut dyn Walk,
    at: &mut Position,
) -> Result<End, CmdError> {
    let (state, cover) = (context.state, context.client.cover());
    // Without a lease, the replicas may never answer.
    if at.has_written && at.waits.is_pending() && state.cluster.has_lease() {
        return Ok(End::Paused(Flow::Contended));
    }
    let sharding = state.keyspace.sharding();
    if std::mem::replace(&mut at.regions, sharding.version) != sharding.version {
        at.partition = 0;
        walk.restart();
    }
    let mode = if request.command.may_change() { Mode::Write } else { Mode::Read };
    let first = at.partition;
    let mut budget = Budget::slice();
    let partitions = sharding.partitions(context.client.db);
    for number in partitions.filter(|number| *number >= first && cover.contains(*number)) {
        at.partition = number;
        let entered =
            state.keyspace.try_enter(number).filter(|partition| !budget.is_spent() && !partition.is_paused);
        let Some(partition) = entered else { return Ok(End::Paused(Flow::Contended)) };
        let is_late =
            partition.is_newer_than(context.client.known()) || place::is_misrouted(state, context.client);
        let held = Held::inline([(number, partition)]);
        match if state.cluster.is_on() { state.cluster.route(&held) } else { Route::Here } {
            Route::Here if !is_late => match locked::await_visit(&held[0].1, mode) {
                Some(ticket) => return Ok(End::Paused(Flow::Wait(ticket))),
                None => held[0].1.add_unconfirmed(&mut at.waits),
            },
            Route::Reserved => return Ok(End::Paused(locked::await_refiling(&held))),
            _ if context.client.is_peer() => return Ok(End::Unserved),
            // This node has just joined a cluster: the request is routed when it is called again.
            _ => return Ok(End::Paused(Flow::Contended)),
        }
        if held[0].1.has_gathered(context.client.db) {
            held[0].1.count_request(context.client.db, b"", false);
        }
        let mut keys = context.keys(held, Routed::new());
        let before_ns = budget.spent_ns();
        let is_done = walk.step(&mut keys, request, number, &mut budget);
        at.work_ns += budget.spent_ns() - before_ns;
        budget.spend(PARTITION_NS);
        context.stats.steps.add(1);
        at.has_written |= keys.dirty > 0;
        keys.note_states();
        let ready = keys.leave(&mut at.waits);
        if !ready.keys.is_empty() {
            blocking::serve(context, ready);
        }
        if !is_done? {
            return Ok(End::Paused(Flow::Contended));
        }
    }
    Ok(if place::is_misrouted(state, context.client) { End::Unserved } else { End::Done })
}
