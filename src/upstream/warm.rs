//! Warm mode's side of the upstream servers: carries out the fetches and removals of `state/warm.rs`.
//!
//! That happens on a thread of its own, which exists once a database is in warm mode. So a script can wait for a key that
//! it has not declared, although it blocks its worker. The thread never waits for a partition.

mod ahead;
mod memcached;
mod redis;

pub(crate) use ahead::fetch_ahead;

use super::{Pool, Target, pool};
use crate::config::upstream::Kind;
use crate::state::State;
use crate::state::warm::notes::{Backlog, is_abandoned};
use crate::state::warm::{ALL_SERVERS, Fetch, Job, Outcome, Removal};
use crate::store::entry::{Entry, Extras};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::JoinHandle;
use std::time::Duration;
use tokio::runtime::{Builder, LocalOptions};
use tokio::task::{JoinSet, spawn_local};
use tokio::time::{Instant, timeout};

/// The time between two rounds of maintenance.
const ROUND: Duration = Duration::from_millis(250);
/// The lifetime of a value whose server does not tell it, unless its cache has a `ttl`.
const UNKNOWN_LIFETIME_MS: i64 = 3_600_000;

/// How long a value has left.
#[derive(Clone, Copy)]
enum Lifetime {
    Unlimited,
    Ms(i64),
    Unknown,
}

/// A server has not answered, or not as it should.
struct Failed;

/// A value and its lifetime, if a server has one.
type Found = Result<Option<(Entry, Lifetime)>, Failed>;

/// Starts the thread once it is needed, and joins it when the node stops.
pub(crate) async fn run(state: Arc<State>) {
    struct Joined(Option<JoinHandle<()>>);
    impl Drop for Joined {
        fn drop(&mut self) {
            let _ = self.0.take().map(JoinHandle::join);
        }
    }
    until_on(&state).await;
    let own = Arc::clone(&state);
    let work = move || match Builder::new_current_thread().enable_all().build_local(LocalOptions::default()) {
        Ok(runtime) => {
            runtime.block_on(serve(&own));
            runtime.shutdown_background();
        }
        Err(error) => own.fail(format!("cannot start the runtime of warm mode: {error}")),
    };
    let thread = std::thread::Builder::new().name("warm".into()).spawn(work);
    let failed =
        |error: &std::io::Error| state.fail(format!("cannot start the thread of warm mode: {error}"));
    let _thread = Joined(thread.inspect_err(failed).ok());
    state.stopped().await;
}

/// Ready once a database is in warm mode.
async fn until_on(state: &State) {
    while let (version, 0) = (state.upstreams.version(), state.upstreams.warm()) {
        state.upstreams.changed(version).await;
    }
}

async fn serve(state: &Arc<State>) {
    spawn_local(maintain(Arc::clone(state)));
    loop {
        tokio::select! {
            () = state.stopped() => return,
            jobs = state.warm.next_jobs() => for job in jobs {
                spawn_local(carry_out(Arc::clone(state), job));
            },
        }
    }
}

/// Maintains the notes of all partitions, and samples the counters.
async fn maintain(state: Arc<State>) {
    let (mut sampled, mut abandoned) = (Instant::now(), Default::default());
    loop {
        let (version, mut backlog) = (state.upstreams.version(), Backlog::default());
        // Until then, the settings of the cluster may be missing.
        let has_started = !state.snapshots.is_loading() && !state.cluster.is_learning();
        for number in 0..=u8::MAX {
            match state.keyspace.try_enter(number).filter(|_| has_started) {
                Some(mut partition) => partition.maintain_notes(&state, number, &mut backlog),
                None => backlog.has_notes = true,
            }
            if number % 16 == 0 {
                tokio::task::yield_now().await;
            }
        }
        state.warm.note_backlog(&backlog);
        for server in backlog.abandoned.difference(&abandoned) {
            tracing::warn!(
                "upstream server {server} has missed a flush or too many removals, and is not read any more"
            );
        }
        if state.upstreams.warm() == 0 {
            abandoned.clear();
        }
        abandoned.append(&mut backlog.abandoned);
        if sampled.elapsed() >= Duration::from_secs(1) {
            sampled = Instant::now();
            state.warm.sample(&state.stats);
        }
        crate::memory::report();
        if state.upstreams.warm() == 0 && !backlog.has_notes {
            until_on(&state).await;
        } else {
            let _ = timeout(ROUND, state.upstreams.changed(version)).await;
        }
    }
}

async fn carry_out(state: Arc<State>, job: Job) {
    let counts = &state.stats.worker(0).warm;
    let pool = |db| pool(&state, db).filter(|_| state.upstreams.is_warm(db));
    match &job {
        Job::Fetch(fetch) => {
            let outcome = match pool(fetch.db) {
                Some(pool) => find(&state, pool, fetch).await,
                None => Outcome::Missing,
            };
            counts.misses.add(matches!(outcome, Outcome::Missing).into());
            counts.fetch_errors.add(matches!(outcome, Outcome::Failed).into());
            fetch.end(outcome);
            // Requests of other nodes wait for that.
            state.cluster.note_release();
        }
        Job::Remove(removal) => {
            let Some(pool) = pool(removal.db) else { return removal.end(Vec::new()) };
            let failed_at = remove(pool, removal).await;
            counts.removals.add(failed_at.is_empty().into());
            removal.end(failed_at);
        }
    }
}

/// Asks the servers that may have a key, and takes the first value that arrives.
async fn find(state: &Arc<State>, pool: Rc<Pool>, fetch: &Arc<Fetch>) -> Outcome {
    // A lifetime counts from the request, so that a value never outlives its original.
    let (asked_ms, mut asked) = (crate::state::unix_ms(), JoinSet::new());
    let is_read =
        |target: &Target| fetch.abandoned.is_empty() || !is_abandoned(&fetch.abandoned, &name(&pool, target));
    for target in pool.holders(&fetch.key).into_iter().filter(is_read) {
        let (state, pool, fetch) = (Arc::clone(state), Rc::clone(&pool), Arc::clone(fetch));
        asked.spawn_local(async move {
            match pool.settings().kind {
                Kind::Memcached => memcached::fetch(pool, &target, &fetch.key).await,
                Kind::Redis | Kind::RedisCluster => redis::fetch(&state, pool, &target, &fetch.key).await,
            }
        });
    }
    let first = async {
        let mut outcome = Outcome::Missing;
        while let Some(found) = asked.join_next().await {
            match found {
                Ok(Ok(Some((entry, lifetime)))) => {
                    return Outcome::Found(expiring(state, fetch, entry, lifetime, asked_ms));
                }
                Ok(Ok(None)) => {}
                Ok(Err(Failed)) | Err(_) => outcome = Outcome::Failed,
            }
        }
        outcome
    };
    let outcome = timeout(pool.settings().timeout, first).await.unwrap_or(Outcome::Failed);
    // A request that runs into its own timeout marks its server as failed, so that the next ones do not wait.
    asked.detach_all();
    outcome
}

/// Gives the `entry` that `fetch` has found the `lifetime` that it had at the Unix time `asked_ms`.
fn expiring(state: &State, fetch: &Fetch, mut entry: Entry, lifetime: Lifetime, asked_ms: i64) -> Entry {
    let of_cache = Some(state.caches.rules_for(fetch.db, &fetch.key).ttl_ms).filter(|ttl_ms| *ttl_ms > 0);
    let left_ms = match lifetime {
        Lifetime::Ms(left_ms) => Some(left_ms),
        Lifetime::Unlimited => of_cache.inspect(|_| fetch.is_cut_short.store(true, Ordering::Relaxed)),
        Lifetime::Unknown => of_cache.or(Some(UNKNOWN_LIFETIME_MS)),
    };
    let expires_at = left_ms.map(|left_ms| asked_ms.saturating_add(left_ms));
    entry.set_extras(Extras { expires_at, ..entry.extras() });
    entry.set_default_lifetime(of_cache.is_some() && !matches!(lifetime, Lifetime::Ms(_)));
    entry
}

/// Carries out a removal at all servers that it concerns; returns those that have not confirmed it.
async fn remove(pool: Rc<Pool>, removal: &Removal) -> Vec<String> {
    let key = removal.key.as_deref();
    let targets = match key {
        Some(key) => pool.holders(key).into_vec(),
        None => match pool.servers().await {
            Ok(all) => all,
            Err(_) => return vec![ALL_SERVERS.into()],
        },
    };
    let confirmed = match pool.settings().kind {
        Kind::Memcached => memcached::remove(Rc::clone(&pool), &targets, key).await,
        Kind::Redis | Kind::RedisCluster => redis::remove(Rc::clone(&pool), &targets, key).await,
    };
    let failed = targets.iter().zip(confirmed).filter(|(_, is_confirmed)| !is_confirmed);
    failed.map(|(target, _)| name(&pool, target)).collect()
}

/// The name by which a server is abandoned. The nodes of a Redis Cluster pass their keys on, so they count as one.
fn name(pool: &Pool, target: &Target) -> String {
    match *target {
        Target::Server(at) if pool.settings().kind != Kind::RedisCluster => {
            pool.settings().servers[at].address()
        }
        _ => ALL_SERVERS.into(),
    }
}
