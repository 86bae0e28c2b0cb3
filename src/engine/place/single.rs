//! Places one command, once the earlier requests of its pipeline allow it.
//!
//! Each step returns `None` if the command is to run here and now. Otherwise it has forwarded or refused the command, or
//! says what it waits for. The steps have one caller each, and are inlined, as every request in a cluster takes them.

use super::distributed::{Distributed, is_bulk_write, runs_script};
use super::forwarded::{self, Part, Parts, Target, may_read_twice};
use super::locked::{self, Passage};
use super::redirect::moved;
use super::used::count_for_regions;
use super::watch::Watch;
use super::way::{self, Shape, Span, Way};
use super::whole::{await_whole, changes_at_once, shared, validation_of_whole, whole};
use super::{
    copies, distribute, is_among_reads, is_late, is_misrouted, is_script_for_coordinator, is_spread,
    is_staged, leased, messages, must_be_sent_again, note_written, pops, push, push_distributed, scatter,
};
use crate::engine::context::{Flow, RequestContext};
use crate::engine::pubsub::answers_by_messages;
use crate::engine::run::blocking::promises;
use crate::engine::run::script_run;
use crate::engine::table::command::{Command, Merge};
use crate::engine::table::facts::Fact;
use crate::engine::table::needs::{Needs, is_keyless, needs};
use crate::engine::table::{self, Row};
use crate::state::cluster::Route;
use crate::state::keyspace::{Guard, Held};
use shoal_protocol::resp::Args;

/// Places a command whose partitions are `held`. It `is_deferred` if it must not run in place (`order.rs`).
#[inline(always)]
pub(super) fn place(
    context: &mut RequestContext,
    row: &'static Row,
    args: Args,
    held: &Held<'_>,
    is_deferred: bool,
) -> Option<Flow> {
    let command = row.command;
    if !context.client.is_peer()
        && (is_script_for_coordinator(context, row, args) || concerns_all_nodes(command, args))
    {
        push_distributed(context, Distributed::single(row, args));
        return Some(Flow::Next);
    }
    if table::is_whole(command) || shared(command).is_some() {
        return on_whole_keyspace(context, row, args, held);
    }
    if held.is_empty() {
        return None;
    }
    if must_be_sent_again(context, held) {
        context.client.refuse();
        return Some(Flow::Next);
    }
    note_written(context, command, held);
    // MIGRATE reads its keys itself, wherever they are.
    if command.is(Fact::Transfers) && !context.client.is_peer() {
        let error = moved(context, command, args)?;
        context.answer_error(&error);
        return Some(Flow::Next);
    }
    on_keys(context, row, args, held, is_deferred)
}

/// Places a command that concerns all partitions, or state that all nodes share.
#[inline(always)]
fn on_whole_keyspace(
    context: &mut RequestContext,
    row: &'static Row,
    args: Args,
    held: &Held<'_>,
) -> Option<Flow> {
    let command = row.command;
    if !context.client.is_peer()
        && let Some((parts, merge)) = whole(context, row, args)
    {
        let validation = validation_of_whole(context, command, &parts);
        let request = push(context, parts, merge);
        (request.validation, request.grouping.is_read) = (validation, validation.is_some());
        context.client.pipeline.ends_batch = true;
        return Some(Flow::Next);
    }
    // A request that is refused must have done nothing, not even in warm mode: it is sent again.
    let is_gone = |(number, partition): &(u8, Guard)| {
        context.client.cover().contains(*number)
            && (!partition.is_led() || is_late(context.client, partition))
    };
    let lost_a_partition = context.client.is_peer() && changes_at_once(command) && held.iter().any(is_gone);
    let depends_on_regions = !is_keyless(command) && !command.is(Fact::Sliced);
    if lost_a_partition || (depends_on_regions && is_misrouted(context.state, context.client)) {
        context.client.refuse();
        return Some(Flow::Next);
    }
    await_whole(context, command, args, held)
}

/// Chooses the way of a command on keys, and takes it.
#[inline(always)]
fn on_keys(
    context: &mut RequestContext,
    row: &'static Row,
    args: Args,
    held: &Held<'_>,
    is_deferred: bool,
) -> Option<Flow> {
    let command = row.command;
    if command.is(Fact::Introspects)
        && !is_deferred
        && let Some(key) = args.get(row.only_key)
        && let Some(ticket) = leased::await_report(context, key, &held[0].1)
    {
        return Some(Flow::Wait(ticket));
    }
    let route = context.state.cluster.route(held);
    let is_from_peer = context.client.is_peer();
    let is_elsewhere = !matches!(route, Route::Here | Route::Reserved) && !is_deferred;
    let needs_primary = std::mem::take(&mut context.client.request.needs_primary);
    let is_leased = !needs_primary
        && is_elsewhere
        && route != Route::Nowhere
        && leased::may_run(context, command, args, held);
    let fits_replica = is_leased || (is_elsewhere && copies::may_read(context, command, held));
    let redirection = if is_elsewhere && !fits_replica { moved(context, command, args) } else { None };
    let shape = if is_from_peer {
        Shape { is_from_peer, fits_replica: is_leased, ..Shape::default() }
    } else {
        Shape {
            span: span(context, row, args, held),
            needs: if is_elsewhere { needs_of(context, command, held) } else { way::Needs::Keys },
            is_from_peer,
            is_deferred,
            fits_replica,
            is_redirected: redirection.is_some(),
            is_staged: route == Route::Here && is_staged(context, command, args, held),
        }
    };
    match way::choose(shape, route) {
        Way::InPlace if route == Route::Here => return past_locks(context, row, args, held),
        Way::InPlace => return None,
        Way::OnReplica => {
            context.client.request.reads_copy = true;
            context.stats.local_reads.add(is_leased.into());
            return None;
        }
        way @ (Way::Forwarded | Way::Split) => {
            if way == Way::Split {
                scatter(context, command, args);
            } else {
                forward(context, row, args, held);
            }
            if command.is(Fact::Watches) {
                note_watch(context, args, held);
            }
        }
        Way::Distributed => push_distributed(context, Distributed::single(row, args)),
        Way::Later => return Some(locked::await_refiling(held)),
        Way::Redirected => context.answer_error(&redirection.expect("its shape says so")),
        Way::Refused => context.client.refuse(),
    }
    Some(Flow::Next)
}

#[inline(always)]
fn span(context: &RequestContext, row: &Row, args: Args, held: &Held<'_>) -> Span {
    let command = row.command;
    let is_replicated = || context.state.cluster.is_any_copied(held);
    if command.is(Fact::Watches) && args.len() > 2 {
        Span::Watch
    } else if held.len() == 1 {
        Span::One
    } else if is_spread(command, args) && !command.may_change() {
        if may_read_twice(context.state, context.client.db) { Span::BulkRead } else { Span::JointRead }
    } else if Distributed::changes_several(row) && is_replicated() {
        Span::JointWrite
    } else if leased::is_atomic_read(context, command, args, held) && is_replicated() {
        Span::JointRead
    } else {
        Span::Joint
    }
}

/// What a command needs that has keys of other nodes.
#[inline(always)]
fn needs_of(context: &RequestContext, command: &Command, held: &Held<'_>) -> way::Needs {
    // The client's node handles shard channels, as it receives the messages of all nodes. WATCH after MULTI is only an error.
    if answers_by_messages(command) || (command.is(Fact::Watches) && context.client.multi.is_some()) {
        way::Needs::Nothing
    } else if held.len() > 1 && (pops(command) || is_bulk_write(command)) {
        // A change of several partitions gets no record, so a pop's element or the count of a DEL would be lost with its answer.
        // It runs as a distributed transaction instead.
        way::Needs::OwnNode
    } else {
        way::Needs::Keys
    }
}

/// Lets a command on this node's keys run, unless distributed transactions or blocked clients come first.
#[inline(always)]
fn past_locks(context: &mut RequestContext, row: &'static Row, args: Args, held: &Held<'_>) -> Option<Flow> {
    let command = row.command;
    let passage = if locked::may_be_locked(held) {
        locked::of_command(context.state, context.client, command, args, held)
    } else {
        Passage::Run
    };
    match passage {
        Passage::Run
            if let Some(ticket) = promises::take_turn(context.state, context.client, command, args, held) =>
        {
            return Some(Flow::Wait(ticket));
        }
        Passage::Run if !leased::may_tear(context, command, args, held) => {
            count_for_regions(context, std::iter::once((command, args)), held, false);
            return None;
        }
        Passage::Wait(ticket) => return Some(Flow::Wait(ticket)),
        Passage::Refuse(ticket) if command.is(Fact::Watches) && context.client.is_peer() => {
            return Some(Flow::Wait(ticket));
        }
        Passage::Refuse(_) => context.answer_error(&script_run::busy_elsewhere()),
        Passage::Run | Passage::Distribute if is_among_reads(context.client) => return Some(Flow::Contended),
        Passage::Run | Passage::Distribute => distribute(context, Distributed::single(row, args)),
    }
    Some(Flow::Next)
}

/// Marks the request that has just been forwarded as a WATCH of the `held` partitions.
fn note_watch(context: &mut RequestContext, args: Args, held: &Held<'_>) {
    let pipeline = &mut context.client.pipeline;
    let request = pipeline.forwarded.last_mut().expect("it has been pushed");
    request.caller.watch = Some(Box::new(Watch::Begins));
    // A read may follow a WATCH of one key into its partition. A WATCH of several keys may be retried key by key, so
    // all reads have to wait for it.
    request.grouping.partition = (args.len() == 2).then(|| held[0].0);
    pipeline.order.has_watch = true;
}

/// Forwards a command to the node that serves its first key.
#[inline(always)]
fn forward(context: &mut RequestContext, row: &'static Row, args: Args, held: &Held<'_>) {
    let command = row.command;
    let first = if held.len() > 1
        && let Needs::Keys(routed) =
            needs(&context.state.keyspace.sharding(), context.client.db, command, args, None)
    {
        routed[0].partition
    } else {
        held[0].0
    };
    let request = forwarded::copy(args, context.client.request.len);
    let mut part = Part::of_command(Target::Partition(first), command, request);
    part.is_recorded = held.len() == 1 && command.may_change();
    // Also if this node knows no subscriber, as the primary may hear of one first.
    let holds = runs_script(command) && context.client.has_unheard();
    context.client.pipeline.order.may_publish |= messages::may_publish(command);
    let may_read_copy = leased::may_ask_copy(context)
        && held.len() == 1
        && leased::is_plain_read(context.state, command, args);
    let request = push(context, Parts::inline([part]), Merge::Only);
    request.caller.holds |= holds;
    request.may_read_copy = may_read_copy;
}

/// Whether a request changes all partitions, as a flush does, or which of them hold the keys of a database, or the rules for them.
fn concerns_all_nodes(command: &Command, args: Args) -> bool {
    changes_at_once(command) || command.redefinition(args).is_some()
}
