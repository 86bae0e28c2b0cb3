//! Keeps the plan's [`Record`] true, so that a later session knows what the nodes hold.
//!
//! Invariant: the data is recorded as partial before a full sync removes a key, and as whole only once the files that the
//! nodes would start from have all of that sync. A cut-over succeeds only with old or whole data.

use super::session::{End, Session};
use crate::cluster::metadata::Settings;
use crate::persistence::jobs;
use crate::replication::wait_logged;
use crate::state::State;
use crate::state::import::{Data, Plan, Record};
use crate::state::snapshots::Purpose;
use crate::worker::Worker;
use crate::worker::tasks::spawn_local;
use std::cell::Cell;
use std::convert::Infallible;
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::{Mutex, mpsc, oneshot};
use tokio::time::sleep;

/// How often a session looks whether its full sync is loaded, and the pause after a failure to store that.
const LOOK_INTERVAL: Duration = Duration::from_millis(10);
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// What a session leaves to a worker, which has the links to other nodes.
pub(super) enum Job {
    Agree(Settings),
    /// Brings the files of all nodes up to date; also snapshots that no rule asks for, if one may be partial.
    Store {
        has_partial_snapshot: bool,
    },
}

/// A job, and where its outcome goes.
pub(super) type Request = (Job, oneshot::Sender<Result<(), String>>);

/// Does the jobs of the session that writes as `client`, until that has ended.
pub(super) async fn serve(worker: Rc<Worker>, client: u64, mut requests: mpsc::UnboundedReceiver<Request>) {
    while let Some((job, outcome)) = requests.recv().await {
        let worker = Rc::clone(&worker);
        spawn_local(async move {
            // A session that has ended has recorded nothing that rests on the job.
            let _ = outcome.send(match job {
                _ if worker.state.import.refuses(client) => Err("another import has begun".into()),
                Job::Agree(settings) => super::agree(&worker, settings).await,
                Job::Store { has_partial_snapshot } => store(&worker, has_partial_snapshot).await,
            });
        });
    }
}

pub(super) async fn store(worker: &Rc<Worker>, has_partial_snapshot: bool) -> Result<(), String> {
    let state = &*worker.state;
    // Without rules, a snapshot from before the import is somebody's backup.
    if !state.wants_log() && (state.relies_on_snapshots() || has_partial_snapshot) {
        jobs::save_next(worker, Purpose::Background).await?;
    }
    if wait_logged::sync_all(worker).await {
        Ok(())
    } else {
        Err("an append-only log cannot be synced".into())
    }
}

/// A session's hold on the record.
pub(super) struct Recorder {
    /// Locked until the nodes have agreed on a change.
    plan: Mutex<Plan>,
    requests: mpsc::UnboundedSender<Request>,
    /// How many full syncs have begun to replace keys.
    syncs: Cell<u64>,
    /// How many snapshots the node had saved when the data became partial; `None` if that was before this session.
    saves: Cell<Option<u64>>,
    /// Held while the data is stored, so that a cut-over waits for that and does not repeat it.
    storing: Mutex<()>,
}

impl Recorder {
    pub(super) fn new(state: &State, requests: mpsc::UnboundedSender<Request>) -> Recorder {
        let plan = Mutex::new(state.import.plan().unwrap_or_default());
        Recorder { plan, requests, syncs: Cell::new(0), saves: Cell::new(None), storing: Mutex::new(()) }
    }

    pub(super) async fn record(&self) -> Record {
        self.plan.lock().await.record.clone()
    }

    /// Changes the record, and waits until that would outlive a restart.
    pub(super) async fn change(&self, change: impl FnOnce(&mut Record)) -> Result<(), End> {
        let mut plan = self.plan.lock().await;
        let mut changed = plan.clone();
        change(&mut changed.record);
        if changed != *plan {
            let agreed = self.ask(Job::Agree(changed.recorded())).await;
            agreed.map_err(|why| End::Restart(format!("its state cannot be recorded: {why}")))?;
            *plan = changed;
        }
        Ok(())
    }

    /// Records that a full sync is about to replace keys.
    pub(super) async fn begin_sync(&self, state: &State) -> Result<(), End> {
        self.syncs.set(self.syncs.get() + 1);
        self.change(|record| {
            if std::mem::replace(&mut record.data, Data::Partial) != Data::Partial {
                self.saves.set(Some(state.snapshots.status().saves));
            }
        })
        .await
    }

    /// Stores each full sync once it is loaded, until the session has to end.
    pub(super) async fn run(&self, session: &Session) -> Result<Infallible, End> {
        loop {
            match self.complete(session).await {
                // The keys in memory can be kept current meanwhile.
                Err(End::Stop(why)) => {
                    tracing::warn!("import from {}: {why}", session.source());
                    sleep(RETRY_DELAY).await;
                }
                outcome => outcome?,
            }
            sleep(LOOK_INTERVAL).await;
        }
    }

    /// Fails unless clients may be given the data.
    pub(super) async fn check_cut_over(&self, session: &Session) -> Result<(), End> {
        self.complete(session).await?;
        match self.record().await.data {
            Data::Old => Ok(()),
            Data::Whole { losses } if losses == session.state.cluster.losses() => Ok(()),
            _ => Err(End::Stop(
                "the data here may be only a part of the source's, and the source cannot be reached for a full sync".into(),
            )),
        }
    }

    /// Stores the data and records it as whole, if a full sync has been loaded since it last was.
    async fn complete(&self, session: &Session) -> Result<(), End> {
        let (_storing, state) = (self.storing.lock().await, &session.state);
        if self.plan.lock().await.record.data != Data::Partial || !session.is_loaded() {
            return Ok(());
        }
        let (syncs, losses) = (self.syncs.get(), state.cluster.losses());
        let has_partial_snapshot = match self.saves.get() {
            Some(saves) => {
                let status = state.snapshots.status();
                status.saves != saves || status.is_in_progress()
            }
            None => state.files.import.lock().is_some() || state.relies_on_snapshots(),
        };
        let stored = self.ask(Job::Store { has_partial_snapshot }).await;
        stored.map_err(|why| End::Stop(format!("the imported data cannot be stored: {why}")))?;
        self.change(|record| {
            if self.syncs.get() == syncs {
                record.data = Data::Whole { losses };
            }
        })
        .await
    }

    pub(super) async fn ask(&self, job: Job) -> Result<(), String> {
        let (sender, outcome) = oneshot::channel();
        self.requests.send((job, sender)).map_err(|_| "the node stops")?;
        outcome.await.map_err(|_| "the node stops")?
    }
}
