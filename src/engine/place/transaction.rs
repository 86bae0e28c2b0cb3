//! Decides where a transaction runs: here, on one other node, or as a distributed transaction.

use super::distributed::{Distributed, runs_script};
use super::forwarded::{Form, Part, Target};
use super::locked::{self, Passage};
use super::watch::{self, Watch};
use super::waves::{self, Turn};
use super::{
    count_for_regions, distribute, is_staged, leased, messages, must_be_sent_again, note_local_read,
    note_written, push, push_distributed, wanders,
};
use crate::cluster::link::LARGE_BYTES;
use crate::engine::client::Multi;
use crate::engine::context::{Flow, RequestContext};
use crate::engine::record;
use crate::engine::run::blocking::promises::would_forestall;
use crate::engine::run::script_run;
use crate::engine::table::command::{Command, Group, Merge, flag};
use crate::engine::table::facts::Fact;
use crate::engine::table::needs::{is_keyless, moves_keys};
use crate::engine::table::{self, Row};
use crate::state::cluster::Route;
use crate::state::keyspace::Held;
use shoal_protocol::resp::Args;
use smallvec::{SmallVec, smallvec};
use std::sync::atomic::Ordering;

/// Forwards a transaction, or runs it across nodes, if it must not run here as it is.
pub fn forward_transaction(context: &mut RequestContext, multi: &Multi, held: &Held<'_>) -> Option<Flow> {
    if !context.state.cluster.is_on() {
        return None;
    }
    let state = context.state;
    let is_peer = context.client.is_peer();
    let wave = match turn(context, multi, held) {
        Turn::Now => None,
        Turn::InWave(wave) => Some(wave),
        Turn::Distributed => {
            push_distributed(context, Distributed::transaction(&multi.queue, Default::default()));
            return Some(Flow::Next);
        }
        Turn::Afterwards => return Some(Flow::Contended),
    };
    let wandering: SmallVec<[Option<bool>; 2]> = queued(multi)
        .filter(|(row, _)| !is_peer && runs_script(row.command))
        .map(|(row, args)| wanders(context, row, args))
        .collect();
    let must_distribute = must_distribute(context, multi, &wandering);
    if held.is_empty() && !must_distribute {
        return context.client.would_overtake(state).then_some(Flow::Contended);
    }
    if must_be_sent_again(context, held) {
        context.client.refuse();
        return Some(Flow::Next);
    }
    for (row, _) in &multi.queue {
        note_written(context, row.command, held);
    }
    if let Some((row, args)) = queued(multi).find(|(row, _)| !row.command.keys.is_empty()) {
        super::aware::note_keys(state, context.client, row.command, args);
    }
    let may_read_copies = !std::mem::take(&mut context.client.request.needs_primary) && !must_distribute;
    let may_meet_readers = state.cluster.read_leases.may_have_readers(context.client.db)
        || queued(multi).any(|(row, _)| row.is(Fact::Selects));
    let watching = &context.client.watching;
    let watches = watching.has_keys();
    let route = state.cluster.route(held);
    let may_meet_readers_elsewhere = may_meet_readers && matches!(route, Route::At(_));
    let spans_replicated = held.len() > 1
        && (may_write(multi) || may_meet_readers_elsewhere)
        && !is_peer
        && state.cluster.is_any_copied(held);
    let takes_watches_along = !watching.elsewhere.is_empty()
        && matches!(route, Route::At(_))
        && held.len() == 1
        && may_take_watches_along(context, multi);
    let fits_one_node = !must_distribute
        && !spans_replicated
        && (watching.elsewhere.is_empty() || is_peer || takes_watches_along);
    let may_forward = fits_one_node
        && watching.keys.is_empty()
        && !wandering.contains(&None)
        && !queued(multi).any(|(row, _)| is_about_the_asker(row.command) || table::is_whole(row.command));
    let has_large_args = may_forward
        && multi.queue.iter().any(|(row, args)| is_staged(context, row.command, args.as_args(), held));
    match route {
        _ if wave.is_some() && !may_forward => return Some(Flow::Contended),
        _ if wave.is_some() => send(context, multi, held, route, wave),
        Route::At(_) | Route::Scattered
            if may_read_copies && leased::may_exec(context, &multi.queue, held) =>
        {
            note_local_read(context);
            return None;
        }
        Route::Reserved if fits_one_node => return Some(Flow::Reserved),
        Route::Here if fits_one_node && !has_large_args => {
            return place_here(context, multi, held, may_meet_readers);
        }
        _ if is_peer => context.client.refuse(),
        _ if !watches && queued(multi).all(|(row, _)| is_keyless(row.command)) => {
            return context.client.would_overtake(state).then_some(Flow::Contended);
        }
        Route::Here | Route::At(_) | Route::Nowhere
            if may_forward && (route != Route::Nowhere || held.len() == 1) =>
        {
            send(context, multi, held, route, None);
        }
        _ => {
            let watching = std::mem::take(&mut context.client.watching);
            push_distributed(context, Distributed::transaction(&multi.queue, watching));
        }
    }
    Some(Flow::Next)
}

/// The commands of a transaction, with their arguments.
fn queued(multi: &Multi) -> impl Iterator<Item = (&'static Row, Args<'_>)> {
    multi.queue.iter().map(|(row, args)| (*row, args.as_args()))
}

fn may_write(multi: &Multi) -> bool {
    queued(multi).any(|(row, _)| row.command.flags.any(flag::WRITE | flag::SCRIPT))
}

/// Whether a transaction must be distributed wherever its keys are. `wandering` has the result of [`wanders`] for each script.
fn must_distribute(context: &RequestContext, multi: &Multi, wandering: &[Option<bool>]) -> bool {
    if wandering.contains(&Some(true)) {
        return true;
    }
    // A script that strays makes the transaction run again, and a command without keys cannot be undone.
    if !wandering.is_empty() && queued(multi).any(|(row, _)| is_keyless(row.command)) {
        return true;
    }
    let concerns_all_nodes = |(row, args): (&Row, Args)| {
        row.command.redefines_indexes() || moves_keys(&context.state.keyspace.sharding(), row.command, args)
    };
    !context.client.is_peer() && queued(multi).any(concerns_all_nodes)
}

/// Places a transaction whose keys this node serves; `None` if it can run now. It cannot while other transactions have
/// locked these keys.
fn place_here(
    context: &mut RequestContext,
    multi: &Multi,
    held: &Held<'_>,
    may_meet_readers: bool,
) -> Option<Flow> {
    let state = context.state;
    let passage = if may_meet_readers && leased::sees_uncommitted(state, held) {
        Passage::Distribute
    } else if locked::may_be_locked(held) {
        locked::of_transaction(state, context.client, &multi.queue, held)
    } else {
        Passage::Run
    };
    match passage {
        Passage::Run => {
            if queued(multi)
                .any(|(row, args)| would_forestall(state, context.client, row.command, args, held))
            {
                return Some(Flow::Reserved);
            }
            for (row, args) in queued(multi) {
                count_for_regions(context, row.command, args, held, true);
            }
            if may_write(multi) {
                waves::note_own_change(context, &queued(multi).collect::<SmallVec<[_; 4]>>(), held);
            }
            context.client.would_overtake(state).then_some(Flow::Contended)
        }
        Passage::Wait => Some(Flow::Reserved),
        Passage::Refuse => {
            context.answer_error(&crate::engine::error::exec_refused(&script_run::busy_elsewhere()));
            Some(Flow::Next)
        }
        Passage::Distribute => {
            let watching = if context.client.is_peer() {
                Default::default()
            } else {
                std::mem::take(&mut context.client.watching)
            };
            distribute(context, Distributed::transaction(&multi.queue, watching));
            Some(Flow::Next)
        }
    }
}

/// Forwards a transaction with the client's watches. In a later `wave`, it goes to whichever node serves it by then.
fn send(context: &mut RequestContext, multi: &Multi, held: &Held<'_>, route: Route, wave: Option<u16>) {
    let node = waves::node_of(&context.state.cluster, route);
    let part = Part {
        target: Target::Partition(held[0].0),
        requests: multi.queue.iter().map(|(_, args)| args.clone()).collect(),
        form: Form::Transaction,
        is_repeatable: !multi.queue.iter().any(|(row, _)| row.command.may_change()),
        is_recorded: held.len() == 1,
        places: Vec::new(),
    };
    let publishes = queued(multi).any(|(row, _)| row.command.flags.any(flag::PUBSUB | flag::SCRIPT));
    let holds = publishes && messages::holds_published(context);
    let was_owed = context.client.pipeline.is_owed;
    let watched = std::mem::take(&mut context.client.watching.elsewhere);
    let caller = &mut push(context, smallvec![part], Merge::Only).caller;
    caller.holds |= holds;
    caller.watch = (!watched.is_empty()).then(|| Box::new(Watch::Requires(watched)));
    if let Some(wave) = wave {
        context.client.pipeline.defer_last(wave, was_owed);
    }
    for (row, args) in queued(multi) {
        record::passed_on(context, row, args);
        context.client.pipeline.waves.note_forwarded(context.client.db, row, args, node);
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
        && watch::may_forward(
            context.state,
            context.client,
            watching.elsewhere.iter().map(|watched| &*watched.key),
        )
}

/// When a transaction may run, given the requests that its batch has forwarded.
fn turn(context: &mut RequestContext, multi: &Multi, held: &Held<'_>) -> Turn {
    if context.client.pipeline.forwarded.is_empty() && !waves::has_own_changes(context.client, held) {
        return Turn::Now;
    }
    let mut commands: SmallVec<[_; 4]> = queued(multi).collect();
    // Its messages are held until the earlier requests are answered.
    commands.retain(|(row, _)| !row.command.flags.has(flag::PUBSUB));
    // The waves know nothing of watched keys.
    let watches = context.client.watching.has_keys();
    if watches && context.client.pipeline.waves.last > 0 {
        return Turn::Afterwards;
    }
    match waves::turn(context, &commands, held) {
        Turn::InWave(_) | Turn::Distributed if watches || held.is_empty() => Turn::Afterwards,
        Turn::InWave(_) if held.len() > 1 => Turn::Distributed,
        turn => turn,
    }
}

/// Whether a request is about its own connection or node. If it were forwarded in a transaction, it would
/// subscribe or name the proxy client, or return that client's id.
fn is_about_the_asker(command: &Command) -> bool {
    match command.group {
        Group::Connection | Group::Server => {
            let is_on_keys = !command.keys.is_empty() || table::is_whole(command);
            !is_on_keys && !command.is(Fact::Anywhere)
        }
        Group::PubSub => crate::engine::pubsub::answers_by_messages(command),
        _ => false,
    }
}
