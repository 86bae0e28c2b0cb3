//! Delays or refuses requests while the node saves a snapshot, or cannot store changes on its disk.
//!
//! A member that cannot store changes still forwards writes. Writes to its own partitions wait while it hands these
//! over to a node with a working disk. They are refused only if there is no such node, or the handover takes too long.

use super::{Stop, commands};
use crate::cluster::disks;
use crate::engine::context::{Flow, RequestContext};
use crate::engine::error::{self, CmdError};
use crate::engine::run::ahead::moving::await_shelf;
use crate::engine::run::ahead::{self, Pause};
use crate::engine::run::script_run::promises_no_writes;
use crate::engine::run::walk::is_gone;
use crate::engine::table::command::{Command, flag};
use crate::engine::table::facts::Fact;
use crate::engine::table::needs::{Needs, needs, reach};
use crate::process::uptime_ns;
use crate::state::State;
use crate::state::keyspace::Guard;
use crate::state::keyspace::partition::PartitionSet;
use crate::state::snapshots::Condition;
use crate::store::db::Db;
use shoal_protocol::resp::Args;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// A write that waits for room in a snapshot says twice in this time that its client is still there.
pub(crate) const WRITE_ABSENCE: Duration = Duration::from_secs(1);

/// Why a request of either protocol does not run.
pub(crate) enum Obstacle {
    /// Its changes could not be stored.
    Unsaved(CmdError),
    /// It has to wait in [`Snapshots::waiting`](crate::state::snapshots::Snapshots::waiting).
    Wait,
}

/// What keeps a request from running, if anything. `written` is the partitions that it may change; `None` for a read.
#[cold]
pub(crate) fn obstacle(state: &State, needs_data: bool, written: Option<PartitionSet>) -> Option<Obstacle> {
    let snapshots = &state.snapshots;
    let waits = needs_data && snapshots.is(Condition::Held) || written.is_some() && snapshots.are_behind();
    written.and_then(|written| obstacle_to_writes(state, written)).or(waits.then_some(Obstacle::Wait))
}

/// What keeps a write to `partitions` from running. `None` if the disk works, or other nodes serve all of them.
#[cold]
pub(crate) fn obstacle_to_writes(state: &State, partitions: PartitionSet) -> Option<Obstacle> {
    let error = failure(state)?;
    let cluster = &state.cluster;
    if !cluster.is_on() {
        return Some(Obstacle::Unsaved(error));
    }
    let (map, me) = (cluster.map(), cluster.me());
    if !partitions.iter().any(|number| map.primary(number) == Some(me)) {
        return None;
    }
    let has_successor = disks::writers(&map).any(|node| node != me) && !cluster.disk.is_hand_over_late();
    Some(if has_successor { Obstacle::Wait } else { Obstacle::Unsaved(error) })
}

/// Refuses or delays a command.
#[cold]
pub(super) fn admit(context: &RequestContext, command: &Command, args: Args) -> Result<(), Stop> {
    let (state, client) = (context.state, &*context.client);
    let all = || commands(client, command, args);
    let wakes = state.snapshots.waiting.wakes();
    let wait = || Err(Stop::Hold(Flow::Wait(wakes.ticket())));
    let needs_data = all().any(|(command, _)| !command.flags.has(flag::LOADING));
    let writes = all().any(|(command, _)| command.flags.has(flag::WRITE));
    let written = || {
        let keyspace = &state.keyspace;
        let mut written = PartitionSet::default();
        for (command, args) in all() {
            written.extend(&reach(&keyspace.sharding(), client.db, keyspace.databases(), command, args));
        }
        let selects = all().any(|(command, _)| command.is(Fact::Selects));
        if selects || written.is_empty() { PartitionSet::ALL } else { written }
    };
    // Finding the partitions takes time, and they matter only if the disk fails. So skip that during a normal snapshot.
    let fails = state.log.is_failing() || state.snapshots.is(Condition::Failed);
    let written = writes.then(|| if fails { written() } else { PartitionSet::ALL });
    let may_write = |(command, args): (&Command, Args)| {
        command.flags.has(flag::SCRIPT) && !promises_no_writes(state, command, args)
    };
    match obstacle(state, needs_data, written) {
        Some(Obstacle::Unsaved(error)) => return Err(error.into()),
        Some(Obstacle::Wait) => return wait(),
        None => {}
    }
    let has_script = fails && all().any(may_write);
    if has_script || command.is(Fact::HealthCheck) {
        match obstacle_to_writes(state, PartitionSet::ALL) {
            // A script is refused at its first write, but cannot wait there.
            Some(Obstacle::Wait) if has_script => return wait(),
            // As in Redis, a health check fails while writes do.
            Some(Obstacle::Unsaved(error)) if !has_script => return Err(error.into()),
            _ => {}
        }
    }
    if client.is_queueing(command) || !state.snapshots.need_old_values() {
        return Ok(());
    }
    for (command, args) in all().filter(|request| request.0.flags.has(flag::WRITE) || may_write(*request)) {
        if state.snapshots.are_behind() {
            return wait();
        }
        let Needs::Keys(keys) = needs(&state.keyspace.sharding(), client.db, command, args, None) else {
            continue;
        };
        for key in &keys {
            let mut partition = state.keyspace.try_enter(key.partition).ok_or(Stop::Hold(Flow::Contended))?;
            let Some(table) = partition.dbs.get_mut(client.db) else { continue };
            if let Some(pause) = save_some(state, table, key.hash, || !is_gone(&client.shared)) {
                return Err(Stop::Hold(pause.into()));
            }
            // Another request is encoding this value in slices (`run/ahead/moving.rs`), and a write would spoil that.
            if table.has_shelves()
                && !ahead::has_begun(client)
                && let Some(ticket) = await_shelf(table, key.hash)
            {
                state.snapshots.delayed_writes.lock().add(ticket.hold());
                return Err(Stop::Hold(Flow::Wait(ticket)));
            }
        }
    }
    Ok(())
}

/// The error for the writes of a script, if the node cannot store them and serves any partition.
#[inline]
pub(crate) fn refusal_of_writes(state: &State) -> Option<CmdError> {
    let error = failure(state)?;
    obstacle_to_writes(state, PartitionSet::ALL).is_some().then_some(error)
}

/// The error that says why the node cannot store changes, if it cannot.
#[inline]
fn failure(state: &State) -> Option<CmdError> {
    if state.log.is_failing() {
        return state.log.refusal().map(CmdError::with);
    }
    state.cannot_save().then_some(error::UNSAVED)
}

/// Saves the next slice of the old values of a command's keys for a running snapshot. Returns the pause before the next
/// slice, or `None` if all is saved. The command would save a large collection all at once, and keep others waiting.
pub(crate) fn saves_large_value(state: &State, db: usize, command: &Command, args: Args) -> Option<Pause> {
    let Needs::Keys(keys) = needs(&state.keyspace.sharding(), db, command, args, None) else { return None };
    keys.iter().find_map(|key| saves_key(state, key.partition, db, key.hash))
}

/// [`saves_large_value`] for the key of database `db` that has the hash `h` and lies in `partition`.
pub(crate) fn saves_key(state: &State, partition: u8, db: usize, h: u32) -> Option<Pause> {
    if !state.snapshots.need_old_values() {
        return None;
    }
    let step = |mut partition: Guard<'_>| save_some(state, partition.dbs.get_mut(db)?, h, || true);
    state.keyspace.try_enter(partition).map_or(Some(Pause::Turn), step)
}

/// [`saves_key`] for a `table` that is locked already. A write that has to wait for room notes that, which may make the
/// snapshot give up. It does so only if `is_awaited` says that its client still waits for the reply.
fn save_some(state: &State, table: &mut Db, h: u32, is_awaited: impl FnOnce() -> bool) -> Option<Pause> {
    let wakes = state.snapshots.waiting.wakes();
    if !table.preserve_some(h) {
        return None;
    }
    if !table.lacks_room_to_preserve(h) {
        return Some(Pause::Turn);
    }
    if is_awaited() {
        state.snapshots.write_waited_ns.store(uptime_ns(), Ordering::Relaxed);
    }
    Some(Pause::Wait(wakes.ticket().within(WRITE_ABSENCE / 2)))
}
