//! What it means for a request that the node loads or saves a snapshot, or has failed to save one.

use super::call::{self, Flow, Needs, RequestContext};
use super::command::{Command, flag};
use super::error::{self, CmdError};
use super::needs::needs;
use super::script_run::promises_no_writes;
use super::table::Row;
use crate::state::State;
use crate::state::keyspace::Guard;
use crate::state::snapshots::Condition;
use shoal_protocol::resp::Args;

/// Why a request of either protocol does not run.
pub(crate) enum Obstacle {
    Loading,
    /// Its changes could not be stored.
    Unsaved(CmdError),
    /// It has to be tried again.
    Wait,
}

/// What keeps a request from running, if anything does.
#[cold]
pub(crate) fn obstacle(state: &State, needs_data: bool, writes: bool) -> Option<Obstacle> {
    let snapshots = &state.snapshots;
    if needs_data && snapshots.is_loading() {
        return Some(Obstacle::Loading);
    }
    let waits = needs_data && snapshots.is(Condition::Held) || writes && snapshots.are_behind();
    let refusal = if writes { refusal_of_writes(state) } else { None };
    refusal.map(Obstacle::Unsaved).or(waits.then_some(Obstacle::Wait))
}

/// Refuses or delays a command; `None` if it may run.
#[cold]
pub(super) fn hold_up(context: &mut RequestContext, row: &Row, args: Args) -> Option<Flow> {
    let (state, client, flags) = (context.state, &*context.client, row.command.flags);
    let queue = client.multi.as_ref().filter(|_| flags.has(flag::EXEC)).map_or(&[][..], |multi| &multi.queue);
    let all = || queue.iter().map(|(row, args)| (row.command, args.as_args())).chain([(row.command, args)]);
    let needs_data = all().any(|(command, _)| !command.flags.has(flag::LOADING));
    let writes = all().any(|(command, _)| command.flags.has(flag::WRITE));
    let refusal = match obstacle(state, needs_data, writes) {
        Some(Obstacle::Loading) => Some(error::LOADING),
        Some(Obstacle::Unsaved(error)) => Some(error),
        Some(Obstacle::Wait) => return Some(Flow::Reserved),
        // As in Redis, a health check fails while writes do.
        None if row.command.name == "ping" => refusal_of_writes(state),
        None => None,
    };
    if let Some(error) = refusal {
        call::reject(context, args, &error);
        return Some(Flow::Next);
    }
    let is_queued = client.multi.is_some() && !flags.has(flag::RUNS_IN_MULTI);
    if is_queued || !state.snapshots.is(Condition::Walking) {
        return None;
    }
    let mut changing = all().filter(|(command, args)| {
        command.flags.has(flag::WRITE)
            || command.flags.has(flag::SCRIPT) && !promises_no_writes(state, command, *args)
    });
    if state.snapshots.are_behind() {
        return changing.next().map(|_| Flow::Reserved);
    }
    changing
        .any(|(command, args)| saves_large_value(state, client.db, command, args))
        .then_some(Flow::Contended)
}

/// The error for writes if the node cannot store them.
#[inline]
pub(crate) fn refusal_of_writes(state: &State) -> Option<CmdError> {
    if state.log.is_failing() {
        return state.log.refusal().map(CmdError::with);
    }
    state.snapshots.refuse_writes(&state.config).then_some(error::UNSAVED)
}

/// Takes a step in saving the keys that a command names; returns whether there is more to do. The command itself would do
/// it all at once, which keeps others waiting if a key is a large collection.
pub(crate) fn saves_large_value(state: &State, db: usize, command: &Command, args: Args) -> bool {
    let Needs::Keys(keys) = needs(state.keyspace.sharding(), db, command, args, None) else { return false };
    keys.iter().any(|key| saves_key(state, key.partition, db, key.hash))
}

/// [`saves_large_value`] for the key of database `db` that has the hash `h` and lies in `partition`.
pub(crate) fn saves_key(state: &State, partition: u8, db: usize, h: u32) -> bool {
    let step = |mut partition: Guard<'_>| partition.dbs.get_mut(db).is_some_and(|db| db.preserve_some(h));
    state.snapshots.is(Condition::Walking) && state.keyspace.try_enter(partition).is_none_or(step)
}
