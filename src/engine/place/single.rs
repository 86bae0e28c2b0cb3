//! Decides where one command runs, once the earlier requests of its pipeline allow it to.
//!
//! Each step returns `None` if the command is to run here and now. Otherwise it has forwarded or refused the command, or
//! says what it waits for. The steps have one caller each, and are inlined, as every request in a cluster takes them.

use super::distributed::Distributed;
use super::forwarded::{self, Part, Target};
use super::locked::{self, Passage};
use super::redirect::moved;
use super::watch::{self, Watch};
use super::whole::{
    changes_at_once, end_whole, is_refiling_stuck, push_flush, shared, waits_for_transactions, whole,
};
use super::{
    aware, copies, count_for_regions, distribute, is_late, is_misrouted, is_spread, is_staged, leased,
    must_be_sent_again, note_local_read, note_written, pops, push, push_command, push_distributed, scatter,
    wanders,
};
use crate::engine::context::{Flow, RequestContext};
use crate::engine::pubsub::answers_by_messages;
use crate::engine::run::blocking::promises;
use crate::engine::run::script_run;
use crate::engine::table::command::{Command, Merge, Spread};
use crate::engine::table::facts::Fact;
use crate::engine::table::needs::{Needs, is_keyless, needs};
use crate::engine::table::{self, Row};
use crate::state::cluster::Route;
use crate::state::keyspace::{Guard, Held};
use shoal_protocol::resp::Args;
use smallvec::smallvec;

/// Places a command whose partitions are `held`.
#[inline(always)]
pub(super) fn decide(
    context: &mut RequestContext,
    row: &'static Row,
    args: Args,
    held: &Held<'_>,
) -> Option<Flow> {
    let command = row.command;
    let wanders = if context.client.is_peer() { Some(false) } else { wanders(context, row, args) };
    if wanders == Some(true) || (!context.client.is_peer() && concerns_all_nodes(command, args)) {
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
    aware::note_keys(context.state, context.client, command, args);
    // MIGRATE reads its keys itself, wherever they are.
    if command.is(Fact::Transfers) && !context.client.is_peer() {
        let error = moved(context, command, args)?;
        context.answer_error(&error);
        return Some(Flow::Next);
    }
    by_route(context, row, args, held, wanders.is_none())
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
        if changes_at_once(command) {
            return Some(push_flush(context, parts));
        }
        push(context, parts, merge);
        // It may be sent again, and must not find what later requests have written.
        context.client.pipeline.is_barred |= command.is(Fact::Sliced);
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
        end_whole(context);
        return Some(Flow::Next);
    }
    if !waits_for_transactions(context, command, args, held) {
        return None;
    }
    // A peer has a deadline, so it is refused if the wait may be long.
    if context.client.is_peer() && (is_refiling_stuck(context, held) || !context.state.cluster.has_lease()) {
        context.client.refuse();
        return Some(Flow::Next);
    }
    Some(Flow::Reserved)
}

/// Places a command by the nodes that serve its keys. It `is_untried` if it is a script of which nobody knows yet whether
/// it uses undeclared keys.
#[inline(always)]
fn by_route(
    context: &mut RequestContext,
    row: &'static Row,
    args: Args,
    held: &Held<'_>,
    is_untried: bool,
) -> Option<Flow> {
    let command = row.command;
    let changes_several = held.len() > 1 && Distributed::changes_several(row) && !context.client.is_peer();
    let route = context.state.cluster.route(held);
    if !std::mem::take(&mut context.client.request.needs_primary)
        && matches!(route, Route::At(_) | Route::Scattered)
        && leased::may_run(context, command, args, held)
    {
        context.client.request.is_untried = is_untried;
        note_local_read(context);
        return None;
    }
    if command.is(Fact::Introspects)
        && args.get(row.only_key).is_some_and(|key| leased::awaits_report(context, key, &held[0].1))
    {
        return Some(Flow::Reserved);
    }
    if !matches!(route, Route::Here | Route::Reserved) && copies::may_read(context, command, held) {
        context.client.request.reads_copy = true;
        return None;
    }
    match route {
        Route::Here | Route::At(_) | Route::Reserved
            if changes_several && context.state.cluster.is_any_copied(held) =>
        {
            push_distributed(context, Distributed::single(row, args));
            Some(Flow::Next)
        }
        Route::Here => served_here(context, row, args, held, is_untried),
        Route::Reserved => Some(Flow::Reserved),
        Route::At(_) | Route::Nowhere | Route::Scattered => {
            served_elsewhere(context, row, args, held, route, is_untried)
        }
    }
}

/// Places a command whose keys are all served by this node.
#[inline(always)]
fn served_here(
    context: &mut RequestContext,
    row: &'static Row,
    args: Args,
    held: &Held<'_>,
    is_untried: bool,
) -> Option<Flow> {
    let command = row.command;
    if is_staged(context, command, args, held) {
        let mut part = Part::new(Target::Partition(held[0].0), command, args);
        part.is_recorded = true;
        push_command(context, row, args, part, held);
        return Some(Flow::Next);
    }
    // Each partition sends its own events, and only those of a forwarded request are put in order.
    if held.len() > 1 && has_split_events(context, command, args, held) {
        scatter(context, command, args);
        return Some(Flow::Next);
    }
    let passage = if locked::may_be_locked(held) {
        locked::of_command(context.state, context.client, command, args, held)
    } else {
        Passage::Run
    };
    match passage {
        Passage::Run if !promises::take_turn(context.state, context.client, command, args, held) => {
            return Some(Flow::Reserved);
        }
        Passage::Run
            if leased::is_atomic_read(context, command, args, held)
                && leased::sees_uncommitted(context.state, held) =>
        {
            distribute(context, Distributed::single(row, args));
        }
        Passage::Run => {
            count_for_regions(context, command, args, held, false);
            context.client.request.is_untried = is_untried;
            return None;
        }
        Passage::Wait => return Some(Flow::Reserved),
        Passage::Refuse if command.is(Fact::Watches) && context.client.is_peer() => {
            return Some(Flow::Reserved);
        }
        Passage::Refuse => context.answer_error(&script_run::busy_elsewhere()),
        Passage::Distribute => distribute(context, Distributed::single(row, args)),
    }
    Some(Flow::Next)
}

/// Places a command with a key that this node does not serve.
#[inline(always)]
fn served_elsewhere(
    context: &mut RequestContext,
    row: &'static Row,
    args: Args,
    held: &Held<'_>,
    route: Route,
    is_untried: bool,
) -> Option<Flow> {
    let command = row.command;
    match route {
        _ if context.client.is_peer() => context.client.refuse(),
        Route::At(_) if let Some(error) = moved(context, command, args) => {
            context.answer_error(&error);
        }
        // The client's node handles shard channels, as it receives the messages of all nodes.
        _ if answers_by_messages(command) => return None,
        _ if command.is(Fact::Watches) => return watch_elsewhere(context, command, args, held),
        Route::Nowhere if held.len() > 1 && !matches!(command.spread, Spread::Keys(..)) => {
            push_distributed(context, Distributed::single(row, args));
        }
        Route::At(_) if held.len() > 1 && command.may_change() && is_spread(command, args) => {
            scatter(context, command, args);
        }
        // What is popped would be lost with a node that dies before it answers: a forwarded request is only recorded if
        // it concerns one partition.
        Route::At(_) if held.len() > 1 && pops(command) => {
            push_distributed(context, Distributed::single(row, args));
        }
        // That node would refuse it whenever a write is on its way to a replica, and the rest of the pipeline with it.
        Route::At(_)
            if leased::is_atomic_read(context, command, args, held)
                && context.state.cluster.is_any_copied(held) =>
        {
            push_distributed(context, Distributed::single(row, args));
        }
        Route::Scattered if is_spread(command, args) => scatter(context, command, args),
        Route::Scattered => push_distributed(context, Distributed::single(row, args)),
        _ => forward_unchanged(context, row, args, held, is_untried),
    }
    Some(Flow::Next)
}

/// Places a WATCH for keys of other nodes.
#[inline(always)]
fn watch_elsewhere(
    context: &mut RequestContext,
    command: &Command,
    args: Args,
    held: &Held<'_>,
) -> Option<Flow> {
    // WATCH is not allowed after MULTI. The command's function writes that error.
    if context.client.multi.is_some() {
        return None;
    }
    if args.len() == 2 && watch::may_forward(context.state, context.client, args.from(1).iter()) {
        let part = Part::new(Target::Partition(held[0].0), command, args);
        push(context, smallvec![part], Merge::Only).caller.watch = Some(Box::new(Watch::Begins));
        context.client.pipeline.waves.note_watch(held[0].0);
    } else {
        push_distributed(context, Distributed::watch(args));
    }
    Some(Flow::Next)
}

/// Forwards a command to the node that serves its first key.
#[inline(always)]
fn forward_unchanged(
    context: &mut RequestContext,
    row: &'static Row,
    args: Args,
    held: &Held<'_>,
    is_untried: bool,
) {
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
    let untried = if is_untried { Distributed::called(row, args) } else { None };
    push_command(context, row, args, part, held).untried = untried;
    context.client.pipeline.is_barred |= untried.is_some();
}

/// Whether a request changes which partitions hold the keys of a database, or the rules for them. A swap may, and
/// could not be repeated on all nodes if a region moved keys while only some had made it.
fn concerns_all_nodes(command: &Command, args: Args) -> bool {
    command.is(Fact::Swaps) || command.redefinition(args).is_some()
}

/// Whether a client's command changes the `held` partitions one by one, and its events are heard.
fn has_split_events(context: &RequestContext, command: &Command, args: Args, held: &Held<'_>) -> bool {
    context.state.are_events_heard()
        && command.may_change()
        && is_spread(command, args)
        && !context.client.is_peer()
        && context.state.cluster.is_any_copied(held)
}
