//! Moves the data of a running Redis, Valkey or Shoal in (REPLICAOF), compares two servers (`shoal compare`), and
//! fills a running cluster from files (`shoal restore`).
//!
//! One node imports, for the whole cluster. It is a replica to the source and a client to Shoal, so routing, copies and
//! the log treat its writes like any others. This file decides which node imports, and carries out REPLICAOF. The work
//! is a [`session`], on a thread of its own, so that nothing keeps it from reading what the source sends.
//!
//! - A new importer starts with a full sync, as no offset is stored with the data.
//! - Only the source may expire keys, so the importer's commands see expired ones.
//! - The shards of a Redis Cluster have no common order, so the changed keys of a moved slot are read again (`writer.rs`).
//! - A full sync may break off, so the importer records whether the data is complete (`recorder.rs`).
//! - The source may restart empty, so a new process is checked before its keys replace Shoal's (`lineage.rs`).
//! - If the source refuses PSYNC, its keyspace events tell which keys to copy (`scan.rs`).
//!
//! Invariant: a session begins with a full sync, and under a new claim, which makes all nodes refuse the writes of
//! earlier ones. So no command is applied twice, whatever was in flight when a session ended.

mod apply;
mod caches;
mod cluster;
pub mod compare;
mod doubts;
mod eviction;
mod filters;
mod indexes;
mod lineage;
mod link;
mod recorder;
mod repair;
pub mod restore;
mod scan;
mod session;
mod shard;
mod snapshot;
mod standby;
pub(crate) mod tool;
mod writer;

use crate::broadcast::settings;
use crate::client::{Address, Client};
use crate::cluster::metadata::Settings;
use crate::connection::{Batches, open_internal};
use crate::engine::client;
use crate::persistence::following;
use crate::state::import::{Data, ImportRequest, Plan, Progress, Record, new_importer};
use crate::state::{State, unix_ms};
use crate::worker::tasks::spawn_local;
use crate::worker::{Worker, mail};
use session::{Break, End, Method, Setup};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tokio::time::{sleep, timeout};

/// How often a node looks whether it has to take over.
const LOOK_INTERVAL: Duration = Duration::from_millis(50);
/// The bounds of the pause before an import starts over. It grows, as each full sync is a burden to the source.
const RESTART_DELAY: Duration = Duration::from_secs(1);
const MAX_RESTART_DELAY: Duration = Duration::from_secs(30);
/// How often it may start over during a cut-over.
const MAX_RESTARTS_WHILE_ENDING: usize = 3;
/// How long REPLICAOF waits to learn whether the source is one that cannot be followed.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

const NOT_AGREED: &str =
    "CLUSTERDOWN the nodes have not agreed on this so far: look at CLUSTER STATUS and ask again";
const STOPPED_WHILE_ENDING: &str = "ERR the import has stopped before it had all data; INFO replication says why. Another \
                                    REPLICAOF NO ONE keeps what there is";

/// Carries out REPLICAOF, and imports when it is this node's turn, as long as the node runs.
pub(crate) async fn run(batches: Rc<Batches>) {
    let (worker, state) = (&batches.worker, &*batches.worker.state);
    spawn_local(crate::broadcast::import::run(Rc::clone(worker)));
    spawn_local(take_orders(Rc::clone(worker)));
    loop {
        state.import.changes.wait_for(|_| state.import.is_following()).await;
        if let Some(plan) = state.import.plan().filter(|plan| is_own_turn(state, plan)) {
            import(&batches, plan).await;
        }
        sleep(LOOK_INTERVAL).await;
    }
}

/// Whether this node is the one to import: the plan names it, or a node that is gone.
fn is_own_turn(state: &State, plan: &Plan) -> bool {
    let cluster = &state.cluster;
    if cluster.is_learning() || state.snapshots.is_loading() {
        return false;
    }
    let (me, map) = (cluster.me(), cluster.map());
    let is_named = (plan.node == me && !cluster.is_gateway())
        || !map.is_up(plan.node) && map.serving_nodes().next() == Some(me);
    !cluster.is_on() || cluster.is_settled() && cluster.has_lease() && is_named
}

/// Runs one session after another, until the import is over or another node has it.
async fn import(batches: &Rc<Batches>, mut plan: Plan) {
    let (worker, state) = (&batches.worker, &batches.worker.state);
    // An earlier importer has probably replaced the data.
    let has_begun = Arc::new(AtomicBool::new(plan.record.data != Data::Old));
    let (mut method, mut restarts, mut delay) = (Method::Psync, 0, RESTART_DELAY);
    let outcome = loop {
        // A node that keeps no record may have made the plan.
        let first_record = if plan.client == 0 { plan.recorded() } else { Vec::new() };
        (plan.node, plan.client) = (state.cluster.me(), new_importer());
        let (client, began) = (plan.client, Instant::now());
        if agree(worker, [plan.claim(), first_record].concat()).await.is_err() || state.import.refuses(client)
        {
            return;
        }
        let replaced = || state.import.changes.wait_for(|_| state.import.refuses(client));
        let is_ending = || state.import.plan().is_some_and(|plan| plan.is_ending);
        let (requests, asked) = tokio::sync::mpsc::unbounded_channel();
        spawn_local(recorder::serve(Rc::clone(worker), client, asked));
        let setup =
            Setup { state: Arc::clone(state), requests, client, method, has_begun: Arc::clone(&has_begun) };
        let ended = tokio::select! {
            ended = run_session(batches, setup) => ended,
            () = replaced() => return,
            () = loses_data(state) => Err(End::Restart("the cluster has lost all copies of a partition".into())),
        };
        method = match ended {
            Ok(()) => break Ok(()),
            Err(End::Switch(method)) => method,
            Err(End::Unfit(why)) if !has_begun.load(Ordering::Relaxed) => break Err(why),
            Err(End::Restart(why)) if restarts < MAX_RESTARTS_WHILE_ENDING => {
                tracing::warn!("the import starts over: {}", state.config.for_log(&why));
                restarts += usize::from(is_ending());
                if is_ending() || began.elapsed() > MAX_RESTART_DELAY {
                    delay = RESTART_DELAY;
                }
                let progress = Progress { client, problem: Some(why), ..Progress::default() };
                hold_back(state, progress, delay).await;
                delay = MAX_RESTART_DELAY.min(delay * 2);
                Method::Psync
            }
            Err(End::Stop(why) | End::Restart(why) | End::Unfit(why)) => {
                tracing::error!(
                    "the import has stopped: {}. REPLICAOF starts it again; REPLICAOF NO ONE ends it",
                    state.config.for_log(&why)
                );
                stay_stopped(worker, client, &why).await;
                if state.import.refuses(client) {
                    return;
                }
                break Err(why);
            }
        };
        if state.import.refuses(client) {
            return;
        }
    };
    if let Err(why) = outcome {
        tracing::warn!("the import ends, but is incomplete: {}", state.config.for_log(&why));
        if state.import.plan().is_some_and(|plan| plan.record.data == Data::Partial)
            && let Err(why) = recorder::store(worker, false).await
        {
            tracing::error!("what has been imported cannot be stored: {why}");
        }
    }
    while !state.import.refuses(plan.client)
        && let Err(why) = agree(worker, Plan::end()).await
    {
        if state.cluster.is_on() {
            sleep(LOOK_INTERVAL).await;
        } else {
            // The next start would take the import up again, and replace what clients have written.
            tracing::error!("the import cannot end: {why}");
            stay_stopped(worker, plan.client, &why).await;
        }
    }
}

/// Shows `why` the import of `client` has stopped, until it is replaced or another cut-over is asked for.
async fn stay_stopped(worker: &Rc<Worker>, client: u64, why: &str) {
    let state = &*worker.state;
    let is_ending = || state.import.plan().is_some_and(|plan| plan.is_ending);
    let last = state.import_progress().map(|(_, progress)| progress).unwrap_or_default();
    state.note_import_progress(Progress { client, stopped: Some(why.into()), ..last });
    // Whoever has asked for the cut-over expects all data, and is told that some is missing.
    while is_ending() && !state.import.refuses(client) && agree(worker, Plan::not_ending()).await.is_err() {
        sleep(LOOK_INTERVAL).await;
    }
    state.import.changes.wait_for(|_| is_ending() || state.import.refuses(client)).await;
}

/// Reports `progress` for the time of a `delay`, or until the plan changes.
async fn hold_back(state: &State, progress: Progress, delay: Duration) {
    let (began, seen) = (Instant::now(), state.import.changes.get());
    while began.elapsed() < delay && state.import.changes.get() == seen {
        state.note_import_progress(progress.clone());
        sleep(LOOK_INTERVAL).await;
    }
}

/// Runs a session on a thread of its own, which ends if this is cancelled.
async fn run_session(batches: &Rc<Batches>, setup: Setup) -> Result<(), End> {
    let state = &*batches.worker.state;
    let mut own = client::Client::new(state.clients.detached_as(setup.client), Arc::clone(state.acl.peer()));
    own.imports = true;
    let failed = |error| End::Restart(format!("cannot begin: {error}"));
    let socket = open_internal(batches, own).map_err(failed)?;
    let (sender, ended) = tokio::sync::oneshot::channel();
    let thread = std::thread::Builder::new().name("import".into());
    thread.spawn(move || session::run(setup, socket, sender)).map_err(failed)?;
    ended.await.unwrap_or_else(|_| Err(End::Stop("its thread has failed".into())))
}

/// Ready once a partition has started again, empty.
async fn loses_data(state: &State) {
    let before = state.cluster.losses();
    loop {
        let seen = state.cluster.version();
        if state.cluster.losses() != before {
            return;
        }
        state.cluster.newer(seen).await;
    }
}

/// Changes the plan at all nodes. The error is a reply, and means that this may not have happened.
async fn agree(worker: &Rc<Worker>, changes: Settings) -> Result<(), String> {
    let is_agreed = following::change(&worker.state, &changes).await.map_err(|why| format!("ERR {why}"))?
        || settings::agreed(worker, vec![worker.state.cluster.propose_settings(changes)]).await;
    if is_agreed { Ok(()) } else { Err(NOT_AGREED.into()) }
}

async fn take_orders(worker: Rc<Worker>) {
    loop {
        for ImportRequest { source, waiter } in worker.state.import.orders.receive().await {
            let worker = Rc::clone(&worker);
            spawn_local(async move {
                let outcome = match source {
                    Some((host, port)) => follow(&worker, Address { host, port }).await,
                    None => cut_over(&worker).await,
                };
                match (waiter, outcome) {
                    (Some(waiter), outcome) => {
                        mail::answer(&worker, &waiter, Duration::ZERO, |out| match outcome {
                            Ok(status) => out.simple(status),
                            Err(error) => out.error(error),
                        })
                    }
                    (None, Err(error)) => tracing::warn!("REPLICAOF in a transaction has failed: {error}"),
                    (None, Ok(_)) => {}
                }
            });
        }
    }
}

/// REPLICAOF host port
async fn follow(worker: &Rc<Worker>, source: Address) -> Result<&'static str, String> {
    let state = &*worker.state;
    if state.import_login().set_ms > 0 && !state.import.is_following() {
        state.import.login_set_ms.store(unix_ms(), Ordering::Relaxed);
    }
    let endpoint = session::endpoint(state, source.clone()).map_err(|why| format!("ERR {why}"))?;
    // As in Redis, a source that cannot be reached yet is no error.
    let probe = async {
        let mut client = Client::connect(&endpoint).await?;
        let info = client.info().await?;
        standby::greet(state, &mut client, &info).await?;
        let filled = info.key_counts().map(|(db, _)| db);
        eviction::Source::of(&info).check(state, filled).map_err(|why| Break::End(End::Unfit(why)))
    };
    if let Ok(Err(Break::End(End::Unfit(why)))) = timeout(PROBE_TIMEOUT, probe).await {
        return Err(format!("ERR {why}"));
    }
    crate::upstream::warm::before_import(&crate::routing::network::of(worker)).await?;
    let Address { host, port } = source.clone();
    let changes = match state.import_progress() {
        Some((plan, _)) if plan.is_ending => return Err("ERR REPLICAOF NO ONE is still cutting over".into()),
        Some((plan, Progress { stopped: None, .. })) if (&plan.host, plan.port) == (&host, port) => {
            return Ok("OK Already connected to specified master");
        }
        // The new source may be able to go on with the stream of the old one.
        Some((plan, Progress { stopped: None, .. })) => Plan { host, port, ..plan }.source(),
        stopped => {
            let mut plan = Plan::new(host, port, state.cluster.me());
            plan.record = stopped.map(|(stopped, _)| stopped.record).unwrap_or_default();
            // The data stays what it is, but the servers are forgotten: the source is wanted as it is now.
            if plan.record.distrust.is_some() {
                plan.record = Record { data: plan.record.data, ..Record::default() };
            }
            plan.settings()
        }
    };
    tracing::info!("REPLICAOF {source}: its data will replace all keys and functions");
    agree(worker, changes).await.map(|()| "OK")
}

/// REPLICAOF NO ONE
async fn cut_over(worker: &Rc<Worker>) -> Result<&'static str, String> {
    let import = &worker.state.import;
    let Some(plan) = import.plan() else { return Ok("OK") };
    agree(worker, plan.ending()).await?;
    let present = || import.plan().filter(|present| present.id == plan.id);
    import.changes.wait_for(|_| present().is_none_or(|present| !present.is_ending)).await;
    if present().is_some() {
        return Err(STOPPED_WHILE_ENDING.into());
    }
    if worker.state.cluster.is_on() {
        settings::applied(worker, worker.state.cluster.version()).await;
    }
    Ok("OK")
}
