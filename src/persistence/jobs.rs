//! When snapshots are saved: as clients' commands ask, and as the rules of `save` do.

use super::coordinator::Sessions;
use super::{reload, stop};
use crate::command::cluster::health::Health;
use crate::config::id;
use crate::process::until_due;
use crate::state::clients::waiting::Waiter;
use crate::state::import::Phase;
use crate::state::snapshots::{Condition, Job, Purpose, SnapshotError};
use crate::state::{State, unix_ms};
use crate::worker::tasks::spawn_local;
use crate::worker::{Worker, mail};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

/// How often the rules are checked.
const RULES_INTERVAL: Duration = Duration::from_millis(100);
/// The delay before another attempt after a failure, in ms, and before another look at a saving in progress.
const RETRY_DELAY_MS: i64 = 5000;
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Does the `job` of a command that waits, and answers it.
pub(crate) async fn answer(worker: Rc<Worker>, waiter: Arc<Waiter>, job: Job) {
    let state = &worker.state;
    let outcome = match job {
        Job::Save => save(&worker, Purpose::Foreground).await.map(|()| "OK"),
        Job::Begin => match begin(&worker, Purpose::Background, false).await {
            Ok(saving) => {
                spawn_local(saving);
                Ok("Background saving started")
            }
            Err(SnapshotError::Busy) => {
                state.snapshots.status().scheduled = Some(Purpose::Background);
                Ok("Background saving scheduled")
            }
            Err(why) => Err(why),
        },
        Job::Cancel => cancel(state).await,
        Job::Flushed => {
            state.snapshots.cancel(drop);
            // The keys are gone even if that cannot be saved.
            let _ = save_next(&worker, Purpose::Rules).await;
            Ok("OK")
        }
        Job::Reload(options) => {
            reload::reload(&worker, options).await.map(|()| "OK").map_err(SnapshotError::Failed)
        }
        // There is no reply: the connection is closed when the node stops.
        Job::Stop(how) if stop::stop(state, how).await => return,
        Job::Stop(_) => Err("Errors trying to SHUTDOWN. Check logs.".into()),
    };
    mail::answer(&worker, &waiter, Duration::ZERO, |out| match outcome {
        Ok(status) => out.simple(status),
        Err(why) => out.error(format!("ERR {}", why.text().replace(['\r', '\n'], " "))),
    });
}

async fn save(worker: &Rc<Worker>, purpose: Purpose) -> Result<(), SnapshotError> {
    loop {
        match begin(worker, purpose, true).await {
            // In Redis, clients that send SAVE take turns.
            Err(SnapshotError::InProgress) if worker.state.snapshots.status().is_foreground => {
                sleep(POLL_INTERVAL).await
            }
            begun => return begun?.await,
        }
    }
}

/// Saves a snapshot that begins after all that are in progress.
pub(crate) async fn save_next(worker: &Rc<Worker>, purpose: Purpose) -> Result<(), SnapshotError> {
    loop {
        match save(worker, purpose).await {
            Err(SnapshotError::InProgress | SnapshotError::Cancelled) => sleep(POLL_INTERVAL).await,
            outcome => return outcome,
        }
    }
}

/// Has all nodes cut; the result is ready once they have saved their files. If it `waits`, it does so for other snapshots.
async fn begin(
    worker: &Rc<Worker>,
    purpose: Purpose,
    waits: bool,
) -> Result<impl Future<Output = Result<(), SnapshotError>> + use<>, SnapshotError> {
    let state = Arc::clone(&worker.state);
    {
        let mut status = state.snapshots.status();
        if status.is_in_progress() {
            return Err(SnapshotError::InProgress);
        }
        (status.is_coordinating, status.is_foreground) = (true, purpose == Purpose::Foreground);
    }
    let sessions =
        Sessions::begin(worker, purpose, waits).await.inspect_err(|why| conclude(&state, Some(why)))?;
    Ok(async move {
        let outcome = sessions.finish().await;
        conclude(&state, outcome.as_ref().err());
        outcome
    })
}

/// Records how a saving that this node has coordinated has ended.
fn conclude(state: &State, error: Option<&SnapshotError>) {
    let failure = error.filter(|why| !matches!(why, SnapshotError::Busy | SnapshotError::Cancelled));
    match failure {
        Some(why) if state.cluster.is_on() => {
            tracing::warn!("the cluster's snapshot is not complete: {}", why.text())
        }
        _ if error.is_none() => state.note_save_time(),
        _ => {}
    }
    let mut status = state.snapshots.status();
    status.is_coordinating = false;
    // A lone node has recorded its own failure.
    if failure.is_some() && state.cluster.is_on() {
        (status.has_failed, status.ended_ms) = (true, unix_ms());
    }
}

async fn cancel(state: &State) -> Result<&'static str, SnapshotError> {
    let (reply, answer) = tokio::sync::oneshot::channel();
    state.snapshots.cancel(|answer| drop(reply.send(answer)));
    if answer.await.is_ok() {
        return Ok("Background saving cancelled");
    }
    let scheduled = state.snapshots.status().scheduled.take();
    scheduled
        .map(|_| "Scheduled background saving cancelled")
        .ok_or_else(|| "Background saving is currently not in progress or scheduled".into())
}

/// Saves snapshots when they are due, for ever.
pub(crate) async fn run(worker: Rc<Worker>) {
    loop {
        sleep(until_due(RULES_INTERVAL)).await;
        let Some(purpose) = due(&worker.state) else { continue };
        let scheduled = worker.state.snapshots.status().scheduled.take();
        match begin(&worker, purpose, false).await {
            // The outcome has been logged and recorded.
            Ok(saving) => drop(saving.await),
            // The snapshot that keeps a node busy may be the one that the rules ask for.
            Err(SnapshotError::Busy | SnapshotError::InProgress) => {
                let mut status = worker.state.snapshots.status();
                status.scheduled = status.scheduled.or(scheduled);
            }
            Err(_) => {}
        }
    }
}

/// Why a snapshot is due, if one is.
fn due(state: &State) -> Option<Purpose> {
    let (status, now_ms) = (state.snapshots.status(), unix_ms());
    if status.is_in_progress() || state.snapshots.keep_keys() {
        return None;
    }
    if status.scheduled.is_some() || !state.wants_snapshots() {
        return status.scheduled;
    }
    let failed_ms = (status.has_failed || state.snapshots.is(Condition::Failed)).then_some(status.ended_ms);
    drop(status);
    // The last snapshot is better than one of half a full sync.
    if state.import_progress().is_some_and(|(_, progress)| progress.phase() == Phase::Loading) {
        return None;
    }
    let is_due = match failed_ms {
        Some(failed_ms) => !(0..RETRY_DELAY_MS).contains(&(now_ms - failed_ms)),
        None => is_rule_met(state, now_ms),
    };
    (is_due && can_cut(state)).then_some(Purpose::Rules)
}

fn is_rule_met(state: &State, now_ms: i64) -> bool {
    let rules = state.config.text(id::SAVE);
    let numbers: Vec<i64> = rules.split(' ').filter_map(|word| word.parse().ok()).collect();
    let (passed_s, changes) = (now_ms / 1000 - state.last_save(), state.changes_since_save() as i64);
    numbers.as_chunks().0.iter().any(|[seconds, least]: &[i64; 2]| passed_s > *seconds && changes >= *least)
}

/// Whether all partitions are served, and stay where they are. A snapshot would keep the others locked while it waits for one.
fn can_cut(state: &State) -> bool {
    let cluster = &state.cluster;
    !cluster.is_on()
        || state.readiness().is_ok() && cluster.map().moving() == 0 && Health::of(cluster).unserved() == 0
}
