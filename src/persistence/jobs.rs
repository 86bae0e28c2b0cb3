//! When snapshots are saved: as clients' commands ask, as the rules of `save` do, and after partitions have moved.

use super::coordinator::Sessions;
use super::{kept, reload, stop};
use crate::command::cluster::health::Health;
use crate::config::id;
use crate::process::until_due;
use crate::state::clients::waiting::Waiter;
use crate::state::import::Phase;
use crate::state::snapshots::{Condition, Job, Purpose, SnapshotError, has_rules};
use crate::state::{State, saved, unix_ms};
use crate::worker::tasks::spawn_local;
use crate::worker::{Worker, mail};
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::time::{sleep, timeout};

/// How often the rules are checked.
const RULES_INTERVAL: Duration = Duration::from_millis(100);
/// The delay before another attempt after a failure, in ms, and before another look at a saving in progress.
const RETRY_DELAY_MS: i64 = 5000;
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// For how long no partition has to move before those that have moved are saved.
const CALM_DELAY: Duration = Duration::from_millis(500);
/// How many failures each make that four times as long: up to two minutes.
const MAX_BACKOFFS: u32 = 4;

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
async fn save_next(worker: &Rc<Worker>, purpose: Purpose) -> Result<(), SnapshotError> {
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
        // Its own file is not enough, and the node that has failed may have no reason to try again.
        if outcome.is_err() {
            state.snapshots.files.lock().placement = None;
        }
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

/// Saves snapshots when they are due or asked for, and removes those that are no longer needed, for ever.
pub(crate) async fn run(worker: Rc<Worker>) {
    let (state, mut calm) = (&worker.state, Calm::default());
    loop {
        if let Ok(requests) = timeout(until_due(RULES_INTERVAL), state.snapshots.requests.receive()).await {
            let outcome = save_next(&worker, state.own_purpose()).await.map_err(String::from);
            requests.into_iter().for_each(|answer| answer(outcome.clone()));
        }
        if kept::can_prune(state) {
            let state = Arc::clone(state);
            // Removing a large file takes long. There is no error but a panic, which has been logged.
            let _ = tokio::task::spawn_blocking(move || kept::prune(&state)).await;
        }
        let Some(purpose) = due(state).or_else(|| calm.ends_in_save(state).then(|| state.own_purpose()))
        else {
            continue;
        };
        let scheduled = worker.state.snapshots.status().scheduled.take();
        match begin(&worker, purpose, false).await {
            Ok(saving) => calm.failures += u32::from(saving.await.is_err()),
            // The snapshot that keeps a node busy may be the one that the rules ask for.
            Err(SnapshotError::Busy | SnapshotError::InProgress) => {
                let mut status = worker.state.snapshots.status();
                status.scheduled = status.scheduled.or(scheduled);
            }
            Err(_) => calm.failures += 1,
        }
    }
}

/// Times the snapshot that is [due](State::is_save_due) after partitions have moved.
#[derive(Default)]
struct Calm {
    placement: u64,
    /// Since when it has been due under that placement, and how often it has failed.
    since: Option<Instant>,
    failures: u32,
}

impl Calm {
    /// Whether it has been due for long enough. Meanwhile, the plan may go on, and other nodes tell what they have saved.
    fn ends_in_save(&mut self, state: &State) -> bool {
        let (map, mut since) = (state.cluster.map(), self.since.take());
        let is_saving = state.snapshots.status().is_in_progress();
        let is_calm = state.cluster.is_on() && state.readiness().is_ok() && !is_saving && map.moving() == 0;
        // A snapshot would keep all partitions locked while it waits for one.
        if !is_calm || !state.is_save_due(&map) || Health::of(&state.cluster).unserved() > 0 {
            return false;
        }
        let placement = saved::placement(&map);
        if placement != self.placement {
            (self.placement, self.failures, since) = (placement, 0, None);
        }
        // One full disk must not keep all nodes saving.
        let delay = CALM_DELAY * 4_u32.pow(self.failures.min(MAX_BACKOFFS));
        self.since = Some(since.unwrap_or_else(Instant::now)).filter(|since| since.elapsed() < delay);
        self.since.is_none()
    }
}

/// Why a snapshot is due, if one is.
fn due(state: &State) -> Option<Purpose> {
    let (status, now_ms) = (state.snapshots.status(), unix_ms());
    if status.is_in_progress() || state.snapshots.keep_keys() {
        return None;
    }
    if status.scheduled.is_some() || !has_rules(&state.config) {
        return status.scheduled;
    }
    // The last snapshot is better than one of half a full sync.
    if state.import_progress().is_some_and(|(_, progress)| progress.phase() == Phase::Loading) {
        return None;
    }
    if status.has_failed || state.snapshots.is(Condition::Failed) {
        return (!(0..RETRY_DELAY_MS).contains(&(now_ms - status.ended_ms))).then_some(Purpose::Rules);
    }
    let rules = state.config.text(id::SAVE);
    let numbers: Vec<i64> = rules.split(' ').filter_map(|word| word.parse().ok()).collect();
    let (passed_s, changes) = (now_ms / 1000 - state.last_save(), state.changes_since_save() as i64);
    let is_met = |[seconds, least]: &[i64; 2]| passed_s > *seconds && changes >= *least;
    numbers.as_chunks().0.iter().any(is_met).then_some(Purpose::Rules)
}
