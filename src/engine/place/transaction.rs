//! Places a transaction: here, on one other node, or as a distributed transaction.

use super::distributed::{Distributed, concerns_connection, runs_script};
use super::forwarded::{Form, Part, Target};
use super::locked::{self, Passage};
use super::order::{self, Commands, Grouping, When};
use super::used::count_for_regions;
use super::watch::{self, Watch};
use super::way::{self, Needs, Shape, Span, Way};
use super::{
    distribute, is_among_reads, is_script_for_coordinator, is_staged, leased, messages, must_be_sent_again,
    note_written, push, push_distributed,
};
use crate::cluster::link::LARGE_BYTES;
use crate::engine::client::Multi;
use crate::engine::context::{Flow, RequestContext};
use crate::engine::record;
use crate::engine::run::blocking::behind;
use crate::engine::run::script_run;
use crate::engine::table::command::{Group, Merge, flag};
use crate::engine::table::facts::Fact;
use crate::engine::table::needs::{is_keyless, moves_keys};
use crate::engine::table::{self, Row};
use crate::state::cluster::Route;
use crate::state::keyspace::Held;
use shoal_protocol::resp::Args;
use smallvec::SmallVec;
use std::sync::atomic::Ordering;

/// Forwards a transaction, or runs it across nodes, if it must not run here as it is. A distributed one takes the queue along.
pub(crate) fn forward_transaction(
    context: &mut RequestContext,
    multi: &mut Multi,
    held: &Held<'_>,
) -> Option<Flow> {
    if !context.state.cluster.is_on() {
        return await_blocked(context, multi, held);
    }
    let state = context.state;
    let is_peer = context.client.is_peer();
    if !context.client.pipeline.forwarded.is_empty()
        && queued(multi).any(|(row, _)| super::follows_forwarded(row.command))
    {
        return Some(Flow::Contended);
    }
    // As in `messages.rs`, its subscriptions cannot change before its earlier messages have arrived.
    if !is_peer
        && queued(multi).any(|(row, _)| row.is(Fact::Subscribes))
        && (context.client.has_messages_on_their_way()
            || queued(multi).any(|(row, args)| messages::is_put_off(state, context.client, row, args)))
    {
        return Some(Flow::Contended);
    }
    if messages::follows_subscriber(context, queued(multi).map(|(row, _)| row.command)) {
        return Some(Flow::Contended);
    }
    if !is_peer && may_publish(multi) {
        // One without keys may hold the partition of a shard channel, and yet run here.
        let has_keys = !queued(multi).all(|(row, _)| is_keyless(row.command));
        if messages::follows_messages(context.client, held)
            || (!has_keys && messages::follows_messages(context.client, &[]))
        {
            return Some(Flow::Contended);
        }
    }
    let (when, grouping) =
        if is_peer { (When::Now, Grouping::default()) } else { order_of(context, multi, held) };
    if when == When::Afterwards {
        return Some(Flow::Contended);
    }
    let must_distribute = !is_peer && must_distribute(context, multi);
    if held.is_empty() && !must_distribute {
        return None;
    }
    if must_be_sent_again(context, held) {
        context.client.refuse();
        return Some(Flow::Next);
    }
    for (row, _) in &multi.queue {
        note_written(context, row.command, held);
    }
    let route = state.cluster.route(held);
    let shape = Shape {
        span: span(context, multi, held),
        needs: needs(context, multi, held, route, must_distribute),
        is_from_peer: is_peer,
        is_deferred: when == When::Deferred,
        fits_replica: !std::mem::take(&mut context.client.request.needs_primary)
            && matches!(route, Route::At(_) | Route::Scattered)
            && leased::may_exec(context, &multi.queue, held),
        // Its commands were redirected when they were queued.
        is_redirected: false,
        is_staged: queued(multi).any(|(row, args)| is_staged(context, row.command, args, held)),
    };
    match way::choose(shape, route) {
        Way::InPlace if route == Route::Here => return past_locks(context, multi, held),
        Way::InPlace => return None,
        Way::OnReplica => {
            context.client.request.reads_copy = true;
            context.stats.local_reads.add(1);
            return None;
        }
        Way::Forwarded => send(context, multi, held, grouping),
        Way::Distributed => {
            let watching = std::mem::take(&mut context.client.watching);
            push_distributed(context, Distributed::transaction(std::mem::take(&mut multi.queue), watching));
        }
        Way::Later => return Some(locked::await_refiling(held)),
        Way::Refused => context.client.refuse(),
        Way::Split | Way::Redirected => unreachable!("no transaction has such a shape"),
    }
    Some(Flow::Next)
}

/// How a transaction uses its `held` partitions.
fn span(context: &RequestContext, multi: &Multi, held: &Held<'_>) -> Span {
    if held.len() == 1 {
        Span::One
    } else if !context.state.cluster.is_any_copied(held) {
        Span::Joint
    } else if may_write(multi) {
        Span::JointWrite
    } else if may_meet_readers(context, multi) {
        Span::JointRead
    } else {
        Span::Joint
    }
}

/// What a transaction needs in order to run, which limits where it may go.
fn needs(
    context: &RequestContext,
    multi: &Multi,
    held: &Held<'_>,
    route: Route,
    must_distribute: bool,
) -> Needs {
    let watching = &context.client.watching;
    let takes_watches_along =
        || matches!(route, Route::At(_)) && held.len() == 1 && may_take_watches_along(context, multi);
    if !watching.has_keys() && queued(multi).all(|(row, _)| is_keyless(row.command)) {
        Needs::Nothing
    } else if must_distribute || (!watching.elsewhere.is_empty() && !takes_watches_along()) {
        Needs::Coordinator
    } else if !watching.keys.is_empty()
        || queued(multi).any(|(row, _)| concerns_connection(row.command) || table::is_whole(row.command))
    {
        Needs::OwnNode
    } else {
        Needs::Keys
    }
}

/// Whether replicas may answer reads in a database that a transaction uses.
fn may_meet_readers(context: &RequestContext, multi: &Multi) -> bool {
    context.state.cluster.read_leases.may_have_readers(context.client.db)
        || queued(multi).any(|(row, _)| row.is(Fact::Selects))
}

/// The commands of a transaction, with their arguments.
fn queued(multi: &Multi) -> impl Iterator<Item = (&'static Row, Args<'_>)> {
    multi.queue.iter().map(|(row, args)| (*row, args.as_args()))
}

fn may_write(multi: &Multi) -> bool {
    queued(multi).any(|(row, _)| row.command.flags.any(flag::WRITE | flag::SCRIPT))
}

fn may_publish(multi: &Multi) -> bool {
    queued(multi).any(|(row, _)| messages::may_publish(row.command))
}

/// Whether a client's transaction must be distributed wherever its keys are.
fn must_distribute(context: &RequestContext, multi: &Multi) -> bool {
    // A script that strays makes the transaction run again, and a command without keys cannot be undone.
    if queued(multi).any(|(row, _)| runs_script(row.command))
        && queued(multi).any(|(row, _)| is_keyless(row.command))
    {
        return true;
    }
    queued(multi).any(|(row, args)| {
        is_script_for_coordinator(context, row, args)
            || row.command.redefines_indexes()
            || moves_keys(&context.state.keyspace.sharding(), row.command, args)
    })
}

/// Lets a transaction on this node's keys run, unless distributed transactions or blocked clients come first.
fn past_locks(context: &mut RequestContext, multi: &mut Multi, held: &Held<'_>) -> Option<Flow> {
    let state = context.state;
    let passage = if may_meet_readers(context, multi) && leased::sees_uncommitted(state, held) {
        Passage::Distribute
    } else if locked::may_be_locked(held) {
        locked::of_transaction(state, context.client, &multi.queue, held)
    } else {
        Passage::Run
    };
    match passage {
        Passage::Run => {
            if let Some(flow) = await_blocked(context, multi, held) {
                return Some(flow);
            }
            count_for_regions(context, queued(multi).map(|(row, args)| (row.command, args)), held, true);
            None
        }
        Passage::Wait(ticket) => Some(Flow::Wait(ticket)),
        Passage::Refuse(_) => {
            context.answer_error(&crate::engine::error::exec_refused(&script_run::busy_elsewhere()));
            Some(Flow::Next)
        }
        Passage::Distribute if is_among_reads(context.client) => Some(Flow::Contended),
        Passage::Distribute => {
            let watching = if context.client.is_peer() {
                Default::default()
            } else {
                std::mem::take(&mut context.client.watching)
            };
            distribute(context, Distributed::transaction(std::mem::take(&mut multi.queue), watching));
            Some(Flow::Next)
        }
    }
}

/// Has a transaction wait while any of its keys belongs to blocked clients.
fn await_blocked(context: &RequestContext, multi: &Multi, held: &Held<'_>) -> Option<Flow> {
    if !behind::may_wait(held) {
        return None;
    }
    behind::of_transaction(context.state, context.client.db, &multi.queue, held).map(Flow::Wait)
}

/// Forwards a transaction with the client's watches.
fn send(context: &mut RequestContext, multi: &Multi, held: &Held<'_>, grouping: Grouping) {
    let part = Part {
        target: Target::Partition(held[0].0),
        requests: multi.queue.iter().map(|(_, args)| args.clone()).collect(),
        form: Form::Transaction,
        is_repeatable: !multi.queue.iter().any(|(row, _)| row.command.may_change()),
        is_recorded: held.len() == 1,
        places: Vec::new(),
    };
    let publishes = may_publish(multi);
    context.client.pipeline.order.may_publish |= publishes;
    let holds = publishes && context.client.has_unheard();
    let watched = std::mem::take(&mut context.client.watching.elsewhere);
    let request = push(context, SmallVec::from([part]), Merge::Only);
    request.grouping = grouping;
    request.caller.holds |= holds;
    request.caller.watch = (!watched.is_empty()).then(|| Box::new(Watch::Requires(watched)));
    for (row, args) in queued(multi) {
        record::passed_on(context, row, args);
    }
}

/// Whether the node to which a transaction goes can check the client's watches.
fn may_take_watches_along(context: &RequestContext, multi: &Multi) -> bool {
    let watching = &context.client.watching;
    // Scripts and large requests are sent in other ways, and UNWATCH concerns the connection.
    let is_plain = multi.bytes < LARGE_BYTES / 2
        && !multi
            .queue
            .iter()
            .any(|(row, _)| row.command.flags.has(flag::SCRIPT) || row.command.group == Group::Transactions);
    let has_keys = multi.queue.iter().any(|(row, _)| !row.command.keys.is_empty());
    is_plain
        && has_keys
        // Monitors are shown forwarded commands before it is known whether they run.
        && !context.state.monitors.any()
        && !watching.changed.load(Ordering::Relaxed)
        && watch::may_forward(context.state, &watching.elsewhere)
}

/// When a transaction of this node's client may run, and with which others it may be sent.
fn order_of(context: &mut RequestContext, multi: &Multi, held: &Held<'_>) -> (When, Grouping) {
    let client = &mut *context.client;
    let is_watched = client.watching.has_keys();
    if held.is_empty() || (!is_watched && queued(multi).all(|(row, _)| is_keyless(row.command))) {
        let waits = |(row, _): (&Row, Args)| {
            // Its messages are held until the earlier requests are answered.
            !row.command.flags.has(flag::PUBSUB)
                && order::when_keyless(client, row.command) == When::Afterwards
        };
        let waits = queued(multi).any(waits) || (is_watched && order::has_unfinished(client));
        return (if waits { When::Afterwards } else { When::Now }, Grouping::default());
    }
    let all: SmallVec<_, 4> = queued(multi).collect();
    let commands = Commands { all: &all, held, are_queued: true };
    let mut grouping = commands.grouping(context.state, client.db);
    // A transaction is never split.
    grouping.is_read &= grouping.partition.is_some() && !is_watched;
    if !is_watched {
        return (order::when(context, grouping, &commands), grouping);
    }
    // Its watches are checked by the way on which it would go at once.
    if order::has_unfinished(client) {
        return (When::Afterwards, grouping);
    }
    order::note_unconfirmed(client, grouping.partition);
    (When::Now, grouping)
}
