//! The stage that locks the partitions of a request and runs its command: alone, in a transaction (`multi.rs`,
//! `exec.rs`), in a script (`scripted.rs`, `script_run.rs`), in slices (`sliced.rs`, `ahead.rs`), or once a key is
//! ready (`blocking.rs`).
//!
//! A request waits only briefly for its locks. If it does not get all, nothing is done, and the request is called again.

pub(crate) mod ahead;
pub(crate) mod blocking;
pub(super) mod exec;
pub mod multi;
pub(crate) mod script_run;
pub(super) mod scripted;
pub(crate) mod sliced;
pub(crate) mod strain;
pub(crate) mod walk;

use super::context::{Flow, RequestContext};
use super::error::CmdError;
use super::keys::{Keys, Located, Longs, Routed};
use super::record::{self, Cost};
use super::reply::run_bounded;
use super::table::command::{Command, Cx, Databases, flag};
use super::table::facts::Fact;
use super::table::needs::{Needs, located, needs};
use super::table::{self, Row};
use super::{Single, under_locks};
use crate::state::State;
use crate::state::keyspace::partition::PartitionSet;
use crate::state::keyspace::{Held, Keyspace};
use crate::store::entry::INLINE_MAX;
use shoal_protocol::resp::Args;

/// Locks the partitions of a request for `keys`, which must have none yet; `None` if it has them now.
#[inline(always)]
pub(super) fn lock<'s>(
    context: &mut RequestContext<'s, '_>,
    row: &'static Row,
    args: Args,
    first: Option<Located>,
    keys: &mut Keys<'s>,
) -> Option<Flow> {
    let (state, command) = (context.state, row.command);
    let stamp = state.keyspace.sharding_stamp();
    let is_by_slot = Keyspace::is_by_slot(stamp);
    match args.get(row.only_key) {
        // With regions, the second database of MOVE may need another partition.
        Some(name) if row.only_key > 0 && (is_by_slot || command.databases == Databases::None) => {
            let mut key = located(name, first);
            if !is_by_slot {
                key.partition = state.keyspace.correct(context.client.db, name, key.partition);
            }
            let Some(guard) = state.keyspace.try_enter(key.partition) else { return Some(Flow::Contended) };
            keys.hold_only(key, guard);
        }
        _ if command.is(Fact::Sliced) => return Some(sliced::call(context, row, args)),
        _ if would_wait_for_script(state, command) => return Some(Flow::Contended),
        _ => {
            let mut needs = needs(&state.keyspace.sharding(), context.client.db, command, args, first);
            let Some(held) = enter(state, &mut needs) else { return Some(Flow::Contended) };
            *keys = context.keys(held, if let Needs::Keys(routed) = needs { routed } else { Routed::new() });
        }
    }
    // If the sharding has changed meanwhile, these may be the wrong partitions.
    (state.keyspace.sharding_stamp() != stamp).then_some(Flow::Contended)
}

/// Runs a request that stores long strings, which are copied before its partitions are locked.
#[cold]
pub(super) fn with_long_strings(
    context: &mut RequestContext,
    row: &'static Row,
    args: Args,
    first: Option<Located>,
) -> Flow {
    let Some(longs) = Longs::copy(&context.state.keyspace, &args[1], args.extent(), args) else {
        return Flow::Contended;
    };
    under_locks(context, row, args, &Single(first), |context, keys| {
        keys.bring(longs);
        command(context, row, args, keys);
        Flow::Next
    })
}

/// Whether a command that visits partitions one by one would wait for one that a script holds, and block the worker.
#[inline]
pub(crate) fn would_wait_for_script(state: &State, command: &Command) -> bool {
    table::is_whole(command) && state.scripts.is_running() && !state.keyspace.is_free()
}

/// Runs a command of a script or a transaction, whose changes may have to be undone. No other keys may be routed.
pub(super) fn inner<'s>(
    context: &mut RequestContext<'s, '_>,
    row: &'static Row,
    args: Args,
    keys: &mut Keys<'s>,
) {
    if keys.is_tentative() && !row.command.flags.has(flag::SCRIPT) {
        if let Err(error) = keys.undoably(row.command, args, |keys| command(context, row, args, keys)) {
            context.out.error(error.text());
            record::failed(context, row, &error);
        }
    } else {
        command(context, row, args, keys);
    }
    keys.count_compressed_reads();
    keys.forget_routed();
}

/// Runs a command whose partitions are locked, and records it.
#[inline(always)]
pub fn command<'s>(context: &mut RequestContext<'s, '_>, row: &'static Row, args: Args, keys: &mut Keys<'s>) {
    let (mark, began_ns) = (context.out.mark(), context.clock.now_ns());
    context.client.shared.command.store(row.id, std::sync::atomic::Ordering::Relaxed);
    if let Err(error) = execute(context, row, args, keys) {
        // The script will run again, and is counted then.
        if keys.has_strayed() {
            return;
        }
        record::failed(context, row, &error);
    }
    // Commands run by a script have read the clock in the meantime.
    context.clock.lap();
    let cost = Cost { nanos: context.clock.now_ns() - began_ns, reply: context.out.len_since(mark) };
    if cost.reply > INLINE_MAX && context.client.is_peer() {
        keys.note_long_reply(context.client, row.command, args);
    }
    account(context, row, args, keys, cost);
}

/// Records that a request has run at this `cost`: for the pacing of its client, the statistics and the slow log.
#[inline(always)]
fn account(context: &mut RequestContext, row: &'static Row, args: Args, keys: &Keys, cost: Cost) {
    strain::note(context.state, context.client, row, keys.held().len(), cost.nanos);
    record::count(context, row, cost);
    record::ran(context, row, args, cost);
}

/// Runs a command whose partitions are locked, without recording it. An error has been written as its reply.
#[inline(always)]
pub(crate) fn execute<'s>(
    context: &mut RequestContext<'s, '_>,
    row: &'static Row,
    args: Args,
    keys: &mut Keys<'s>,
) -> Result<(), CmdError> {
    let (state, stats, command, mark, pause) =
        (context.state, context.stats, row.command, context.out.mark(), context.pause);
    let admitted = keys.before_command(context.client, command, args);
    let (client, out, clock) = (&mut *context.client, &mut *context.out, &mut *context.clock);
    let result = match admitted {
        Ok(()) => {
            run_bounded(&mut Cx { state, stats, client, keys: &mut *keys, out, clock, pause, command }, args)
        }
        Err(refusal) => Err(refusal.into()),
    };
    // A refused command may still have removed an expired key. Replicate that as a state: a replica is never refused,
    // so it would run the whole command.
    if result.as_ref().is_err_and(CmdError::is_for_cost) {
        keys.note_states();
    }
    keys.after_command(context.client, command, args, result.is_ok());
    if let Err(error) = &result {
        context.out.truncate(mark);
        context.out.error(error.text());
    }
    result
}

/// Locks the partitions a command needs and records with its keys where each stands among them; `None` if one
/// is taken.
#[inline]
pub(crate) fn enter<'a>(state: &'a State, needs: &mut Needs) -> Option<Held<'a>> {
    let keyspace = &state.keyspace;
    match needs {
        Needs::Nothing => Some(Held::new()),
        Needs::Keys(routed) => match &mut **routed {
            [only] => {
                let guard = keyspace.try_enter(only.partition)?;
                Some(Held::inline([(only.partition, guard)]))
            }
            several => enter_several(keyspace, several),
        },
        Needs::All => keyspace.try_enter_every(),
    }
}

fn enter_several<'a>(keyspace: &'a Keyspace, routed: &mut [Located]) -> Option<Held<'a>> {
    // Prefetch all locks first. Taking one waits for its cache line, and the processor cannot load the next meanwhile.
    routed.iter().for_each(|key| keyspace.prefetch_lock(key.partition));
    let wanted: PartitionSet = routed.iter().map(|key| key.partition).collect();
    let held = keyspace.try_enter_all(wanted.iter())?;
    routed.iter_mut().for_each(|key| key.held_at = wanted.rank(key.partition));
    Some(held)
}
