//! The snapshot of a node that stops.
//!
//! A lone node holds its clients' requests, saves, and goes on serving if it cannot, as Redis does. A member of a cluster
//! has its log, and saves only if it is told to: after it has handed over its partitions, and all its threads have ended.

use super::snapshot::{self, Scope, Snapshot, await_turn};
use super::{complete, session};
use crate::config::Config;
use crate::config::table::Id;
use crate::state::State;
use crate::state::snapshots::{Ask, Condition, Purpose, SnapshotError, Stop};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How long a node that has stopped waits for a snapshot that it was taking to be given up.
const EXIT_TIMEOUT: Duration = Duration::from_secs(5);

/// How a signal stops the node, by its `directive`.
pub(crate) fn by_signal(config: &Config, directive: Id) -> Stop {
    let has = |word| config.has_word(directive, word);
    let saves = (has("save") || has("nosave")).then(|| has("save"));
    Stop { saves, is_forced: has("force"), is_hurried: has("now") }
}

/// Has the node save a snapshot once it has stopped, if `how` or its rules say so; returns whether they do.
pub(crate) fn plan(state: &State, how: Stop) -> bool {
    let saves = how.saves.unwrap_or_else(|| state.relies_on_snapshots())
        && !state.snapshots.is_loading()
        && !state.cluster.is_gateway();
    state.snapshots.status().saves_at_exit = saves;
    saves
}

/// Asks the node to stop; false if it goes on, as it cannot save its data.
pub(crate) async fn stop(state: &Arc<State>, how: Stop) -> bool {
    if plan(state, how) && !state.cluster.is_on() {
        let shared = Arc::clone(state);
        let saved = super::unblocked(move || {
            hold(&shared)?;
            tracing::info!("Saving the final RDB snapshot before exiting.");
            save_all(&shared).inspect_err(|_| _ = shared.snapshots.set(Condition::Held, false))?;
            complete::note(&shared);
            Ok(())
        });
        let is_saved = saved.await.is_ok();
        state.snapshots.status().saves_at_exit = false;
        if !is_saved && !how.is_forced && !state.is_stopping() {
            tracing::error!(
                "Error trying to save the DB, can't exit. SHUTDOWN NOSAVE stops the node without its data"
            );
            return false;
        }
        state.snapshots.status().is_exit_decided |= is_saved;
    } else {
        state.snapshots.status().is_exit_decided = true;
    }
    if how.is_hurried {
        state.stop()
    } else {
        state.leave()
    }
    true
}

/// Saves all that has been written, and calls `then` before any further request runs.
pub(crate) fn save_and_then(state: &State, then: impl FnOnce() -> Result<(), String>) -> Result<(), String> {
    hold(state)?;
    let outcome = save_all(state).and_then(|()| then());
    state.snapshots.set(Condition::Held, false);
    outcome
}

/// Makes requests wait until the caller says otherwise.
pub(super) fn hold(state: &State) -> Result<(), String> {
    while state.snapshots.set(Condition::Held, true) {
        if state.is_stopping() {
            return Err(SnapshotError::Cancelled.into());
        }
        std::thread::sleep(super::snapshot::LONG_DELAY);
    }
    Ok(())
}

/// Saves all that has been written. Requests must be held.
pub(super) fn save_all(state: &State) -> Result<(), String> {
    // Those that had begun before are not held.
    loop {
        for orders in state.snapshots.sessions.lock().values() {
            let _ = orders.send((Ask::Close, Box::new(drop)));
        }
        let snapshot =
            Snapshot::take(state, Scope::Copies, |held| Some(snapshot::copies_of_member(state, held)))
                .ok_or(SnapshotError::Cancelled)?;
        session::save(state, snapshot, Purpose::Foreground, &mut || state.is_stopping())?;
        if state.changes_since_save() == 0 {
            return Ok(());
        }
    }
}

/// Ends the snapshots of a node whose threads have ended, and saves the last one if that is planned.
pub(crate) fn exit(state: &State) {
    let began = Instant::now();
    let gives_up = || began.elapsed() > EXIT_TIMEOUT;
    let turn = await_turn(state, &gives_up);
    if !std::mem::take(&mut state.snapshots.status().saves_at_exit) {
        return;
    }
    let snapshot = turn.and_then(|turn| {
        Snapshot::cut(state, turn, Scope::Copies, &gives_up, |held| {
            Some(snapshot::copies_of_member(state, held))
        })
    });
    let snapshot = snapshot.ok_or_else(|| SnapshotError::from("a script or another snapshot has not ended"));
    match snapshot.and_then(|snapshot| session::save(state, snapshot, Purpose::Foreground, &mut || false)) {
        Ok(()) => complete::note(state),
        Err(why) => state.fail(format!("the node has stopped without saving its data: {}", why.text())),
    }
}
