//! EXEC: locks the partitions of all queued commands, and runs these.

use super::scripted::{Way, undoably};
use crate::engine::admit::permission;
use crate::engine::client::Waiting;
use crate::engine::context::{Flow, RequestContext};
use crate::engine::keys::{Keys, Routed, Stray};
use crate::engine::place::distributed::Distributed;
use crate::engine::record::{self, Cost};
use crate::engine::settle::{end_caching, release, unlock};
use crate::engine::table::command::flag;
use crate::engine::table::facts::Fact;
use crate::engine::table::needs::{Needs, needs, selected};
use crate::engine::table::{self, Row};
use crate::engine::{error, place};
use crate::state::keyspace::Held;
use crate::state::warm::Refusal;
use shoal_protocol::resp::{Args, OwnedArgs};
use smallvec::SmallVec;

/// EXEC: runs all queued commands under the locks of all their keys.
#[inline(never)]
pub(in crate::engine) fn call(context: &mut RequestContext, row: &'static Row, args: Args) -> Flow {
    let Some(multi) = context.client.multi.as_ref().filter(|multi| !multi.aborted) else {
        // The command's function writes the error.
        let mut keys = context.keys(Held::new(), Routed::new());
        super::command(context, row, args, &mut keys);
        drop(keys);
        if context.client.multi.is_some() {
            super::multi::leave(context.state, context.client);
        }
        return Flow::Next;
    };
    let scripted = multi.queue.iter().any(|(row, _)| row.command.flags.has(flag::SCRIPT));
    if scripted && context.pause.is_none() {
        return Flow::OnStack;
    }
    // Not all that a transaction does can be undone to wait for the claim.
    let claim = if scripted { context.state.scripts.try_claim() } else { None };
    if scripted && claim.is_none() {
        return Flow::Contended;
    }
    let (began_ns, mark) = (context.clock.now_ns(), context.out.mark());
    let mut partitions: SmallVec<[u8; 8]> = SmallVec::new();
    let (sharding, mut db, mut all) = (context.state.keyspace.sharding(), context.client.db, false);
    for (row, args) in &multi.queue {
        match needs(&sharding, db, row.command, args.as_args(), None) {
            Needs::Nothing => all |= table::is_whole(row.command),
            Needs::Keys(routed) => partitions.extend(routed.iter().map(|key| key.partition)),
            Needs::All => all = true,
        }
        // The user may have lost the right to select a database since.
        all |= !sharding.is_default() && row.is(Fact::Selects) && !context.client.is_free();
        db = selected(context.state, row.command, args.as_args()).unwrap_or(db);
    }
    for (db, key) in context.client.watching.all() {
        partitions.push(sharding.partition_of(db, key));
    }
    partitions.sort_unstable();
    partitions.dedup();
    let held = if all {
        context.state.keyspace.try_enter_every()
    } else {
        context.state.keyspace.try_enter_all(partitions.iter().copied())
    };
    let is_free = |held: &Held| !scripted || held.iter().all(|(_, partition)| !partition.is_paused);
    let Some(held) = held.filter(|held| context.state.keyspace.is_sharded_as(&sharding) && is_free(held))
    else {
        return Flow::Contended;
    };
    if let Some(multi) = context.client.multi.take() {
        let asked = context.client.pipeline.forwarded.len();
        let forwarded = place::forward_transaction(context, &multi, &held);
        context.client.multi = Some(multi);
        if let Some(flow) = forwarded {
            drop(held);
            if context
                .client
                .pipeline
                .forwarded
                .get(asked)
                .is_some_and(|request| request.distributed.is_none())
            {
                record::passed_on(context, row, args);
            }
            if flow == Flow::Next {
                super::multi::leave(context.state, context.client);
            }
            return flow;
        }
    }
    let mut keys = context.keys(held, Routed::new());
    keys.looks_only = std::mem::take(&mut context.client.request.reads_copy);
    let admitted = if context.state.warm.is_on() { fetch_keys(context, &mut keys) } else { Some(Ok(())) };
    let Some(admitted) = admitted else { return Flow::Reserved };
    let valid = super::multi::watches_hold(&context.client.watching, &keys);
    // Take the watches first: an UNWATCH in the queue must find nothing to end while partitions are held.
    let watching = std::mem::take(&mut context.client.watching);
    let multi = context.client.multi.take().unwrap_or_default();
    let queue = &multi.queue;
    // A write of a watched key is not blind.
    watching.all().for_each(|(db, key)| keys.waive_tombstone(db, key));
    if let Err(refusal) = admitted {
        context.answer_error(&error::exec_refused(&refusal.into()));
    } else if !valid {
        context.out.null_array();
    } else if !scripted || !context.state.cluster.is_on() {
        run_queue(context, queue, &mut keys);
    } else if let Err(stray) =
        undoably(context, &mut keys, Way::Claimed, |context, keys| run_queue(context, queue, keys))
    {
        // If another request has the state of a function, it waits here: anywhere else it would get that of another node.
        // After a run on copies, it is placed anew.
        if matches!(stray, Stray::Claim | Stray::Primary) {
            (context.client.multi, context.client.watching) = (Some(multi), watching);
            release(context, &mut keys);
            return Flow::Contended;
        }
        place::strayed(context, Distributed::transaction(queue, watching));
        unlock(context, &mut keys);
        return Flow::Next;
    }
    if keys.has_messages() {
        queue
            .iter()
            .for_each(|(row, args)| keys.order_messages_by(context.client.db, row.command, args.as_args()));
    }
    context.client.shared.command.store(row.id, std::sync::atomic::Ordering::Relaxed);
    let nanos = context.clock.now_ns() - began_ns;
    let cost = Cost { nanos, reply: context.out.len_since(mark) };
    super::strain::note(context.state, context.client, row, keys.held().len(), nanos);
    record::count(context, row, cost);
    record::ran(context, row, args, cost);
    unlock(context, &mut keys);
    end_caching(context, row);
    super::multi::end_watches(context.state, watching);
    Flow::Next
}

/// Fails if the transaction cannot have all its keys from upstream; `None` while it has to wait for them.
#[cold]
fn fetch_keys(context: &mut RequestContext, keys: &mut Keys) -> Option<Result<(), Refusal>> {
    let mut admitted = Ok(());
    let (client, mut db, mut waits) = (&mut *context.client, keys.db, false);
    for (row, args) in client.multi.iter().flat_map(|multi| &multi.queue) {
        waits |= keys.need_fetches(db, row.command, args.as_args(), &mut client.request.fetches);
        admitted = admitted.and(keys.admit_all(db, row.command, args.as_args(), &client.request.fetches));
        db = selected(context.state, row.command, args.as_args()).unwrap_or(db);
    }
    (!waits).then_some(admitted)
}

/// Runs the queued commands of a transaction, under the locks of all its keys.
fn run_queue<'s>(
    context: &mut RequestContext<'s, '_>,
    queue: &[(&'static Row, OwnedArgs)],
    keys: &mut Keys<'s>,
) {
    context.client.request.waiting = Waiting::Denied;
    context.out.array(queue.len());
    let growth = crate::memory::Growth::from_now();
    for (row, args) in queue {
        let args = args.as_args();
        match permission::admit_queued(context, row, args) {
            Ok(()) if keys.has_strayed() => break,
            Ok(()) if row.command.flags.has(flag::DENYOOM) && growth.exceeded_limit().is_some() => {
                context.answer_error(&error::TAKES_TOO_MUCH);
            }
            Ok(()) => super::inner(context, row, args, keys),
            Err(error) => {
                record::rejected(context.stats, context.client, row);
                context.answer_error(&error);
            }
        }
    }
    context.client.request.waiting = Waiting::Allowed;
}
