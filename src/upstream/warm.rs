//! Warm mode's side of the upstream servers: carries out the fetches and write-backs of `state/warm.rs`.
//!
//! That happens on a thread of its own, which exists once a database is in warm mode. So a script can wait for a key that
//! it has not declared, although it blocks its worker. The thread never waits for a partition.

mod ahead;
mod checks;
mod drain;
mod flush;
mod listing;
mod memcached;
mod notices;
mod redis;
mod redis_writes;
mod write_backs;

pub(crate) use ahead::fetch_ahead;
pub(crate) use drain::{before_import, drain};
pub(super) use listing::Bookmarks;

use super::{Pool, Target, pool};
use crate::config::upstream::Kind;
use crate::ordered::VecSet;
use crate::state::keyspace::evict;
use crate::state::transaction::Ask;
use crate::state::warm::notes::{Backlog, is_abandoned};
use crate::state::warm::plan::layout;
use crate::state::warm::{ALL_SERVERS, Fetch, Job, Outcome, Refusal, ServerId};
use crate::state::{State, unix_ms};
use crate::store::entry::{Entry, Extras};
use crate::transaction::Net;
use crate::worker::tasks::{erased, spawn_local};
use notices::{Notices, broadcast};
use std::cell::Cell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::JoinHandle;
use std::time::Duration;
use tokio::runtime::{Builder, LocalOptions};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

/// The time between two rounds of maintenance.
const ROUND: Duration = Duration::from_millis(250);
/// How many written keys of a database a node remembers for earlier settings.
const MAX_REMEMBERED: usize = 100_000;
/// Refused writes are logged at most once in this time.
const LOG_INTERVAL_MS: i64 = 10_000;
/// The TTL of a value whose server does not tell it, unless its cache has a `ttl`.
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

impl From<Failed> for Refusal {
    fn from(_: Failed) -> Refusal {
        Refusal::Silent
    }
}

/// The result of an order that a server has accepted.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Applied {
    Done,
    /// The server did not have the value that the order builds on.
    Differs,
    /// The server cannot store the value, and no longer has the key.
    Unstorable,
}

/// A value and its TTL, if a server has one.
type Found = Result<Option<(Entry, Lifetime)>, Refusal>;

/// Starts the thread once it is needed, and joins it when the node stops.
pub(crate) async fn run(net: Net) {
    struct Joined(Option<JoinHandle<()>>);
    impl Drop for Joined {
        fn drop(&mut self) {
            let _ = self.0.take().map(JoinHandle::join);
        }
    }
    let state = &net.worker().state;
    state.warm.woken.wait_for(|times| times > 0).await;
    let thread_state = Arc::clone(state);
    let (notices, mut noticed) = tokio::sync::mpsc::unbounded_channel();
    let work = move || match Builder::new_current_thread().enable_all().build_local(LocalOptions::default()) {
        Ok(runtime) => {
            runtime.block_on(erased(serve(&thread_state, notices)));
            runtime.shutdown_background();
        }
        Err(error) => thread_state.fail(format!("cannot start the runtime of warm mode: {error}")),
    };
    let thread = std::thread::Builder::new().name("warm".into()).spawn(work);
    let failed =
        |error: &std::io::Error| state.fail(format!("cannot start the thread of warm mode: {error}"));
    let _thread = Joined(thread.inspect_err(failed).ok());
    spawn_local(checks::run(Rc::clone(&net)));
    while let Some(notice) = noticed.recv().await {
        spawn_local(notice.spread(Rc::clone(&net)));
    }
    state.stopped().await;
}

async fn serve(state: &Arc<State>, notices: Notices) {
    spawn_local(maintain(Arc::clone(state), notices.clone()));
    spawn_local(write_backs::run(Arc::clone(state)));
    loop {
        tokio::select! {
            () = state.stopped() => return,
            jobs = state.warm.next_jobs() => for job in jobs {
                spawn_local(carry_out(Arc::clone(state), job, notices.clone()));
            },
        }
    }
}

/// Maintains the notes of all partitions, and samples the counters.
async fn maintain(state: Arc<State>, notices: Notices) {
    let mut sampled = Instant::now();
    let mut logged = BTreeSet::new();
    loop {
        let woken = state.warm.woken.get();
        let mut backlog = Backlog::default();
        for number in 0..=u8::MAX {
            match state.keyspace.try_enter(number) {
                Some(mut partition) if !state.snapshots.is_loading() => {
                    partition.maintain_notes(&state, number, &mut backlog)
                }
                _ => backlog.has_notes = true,
            }
            if number % 16 == 0 {
                tokio::task::yield_now().await;
            }
        }
        state.warm.note_backlog(&backlog);
        warn(&state, &backlog, &mut logged);
        state.warm.transactions.prune();
        for (db, _) in backlog.remembered.into_iter().filter(|(_, keys)| *keys > MAX_REMEMBERED) {
            state.warm.plans.forget(db);
            forget_past(&state, db).await;
            // Any node may be asked to return to those servers, and must then warn of them.
            let notices = notices.clone();
            spawn_local(async move {
                if !broadcast(&notices, Ask::ForgetPast(db)).await {
                    tracing::warn!(
                        "not all nodes may know that the earlier upstream servers of database {db} are outdated"
                    );
                }
            });
        }
        if state.import.is_following() {
            state.warm.release_writes();
        }
        if sampled.elapsed() >= Duration::from_secs(1) {
            sampled = Instant::now();
            state.warm.sample(&state.stats);
        }
        crate::memory::report();
        let next = state.warm.woken.wait_for(|times| times != woken);
        if state.warm.is_on() || backlog.has_notes {
            let _ = timeout(ROUND, next).await;
        } else {
            next.await;
        }
    }
}

/// Logs what the operator has to know, unless it has been `logged` in this use of warm mode.
fn warn(state: &State, backlog: &Backlog, logged: &mut BTreeSet<String>) {
    if state.upstreams.warm() == 0 {
        logged.clear();
    }
    let warm = (0..state.keyspace.databases()).filter(|db| state.upstreams.is_warm(*db));
    let modes = VecSet::from_iter(warm.map(|db| state.warm.plans.of(db).copies)).into_iter().map(|copies| if copies {
        "warm mode: writes and flushes are copied to the upstream servers".into()
    } else {
        "warm mode: writes remove their keys from the upstream servers, and flushes empty them. To keep a way back, set upstream-writes copy".into()
    });
    let abandoned = backlog.abandoned.iter().map(|server| {
        format!("upstream server {server} has missed a flush or too many removals, and is not read any more until a flush \
             succeeds. With upstream-writes copy and a Redis, no key is evicted meanwhile")
    });
    let undecided = backlog.has_undecided.then(|| {
        String::from(
            "for some keys of the snapshot, either Shoal or the upstream servers may have the later value. Shoal serves its \
             own, and does not send their edits. To overwrite the servers, set upstream-writes to remove and then to copy",
        )
    });
    for line in modes.chain(abandoned).chain(undecided) {
        if logged.insert(line.clone()) {
            tracing::warn!("{line}");
        }
    }
}

async fn forget_past(state: &State, db: usize) {
    tracing::info!(
        "database {db} no longer remembers the writes that its earlier upstream servers have missed"
    );
    for number in 0..=u8::MAX {
        let mut partition = loop {
            if let Some(partition) = state.keyspace.try_enter(number) {
                break partition;
            }
            tokio::time::sleep(crate::state::sync::ticket::LOCK_DELAY).await;
        };
        partition.edit_notes(state, number, |notes_db, notes, _, emit| {
            if notes_db == db {
                notes.forget_past(emit);
            }
        });
    }
}

fn warm_pool(state: &Arc<State>, db: usize) -> Option<Rc<Pool>> {
    let pool = pool(state, db)?;
    state.upstreams.is_warm(db).then_some(pool)
}

async fn carry_out(state: Arc<State>, job: Job, notices: Notices) {
    let counts = &state.stats.worker(0).warm;
    match &job {
        Job::ForgetPast(db) => forget_past(&state, *db).await,
        Job::Fetch(fetch) => {
            let outcome = match warm_pool(&state, fetch.db) {
                Some(pool) => find(&state, pool, fetch).await,
                None => Outcome::Failed(Refusal::Switching),
            };
            counts.misses.add(matches!(outcome, Outcome::Missing).into());
            counts.fetch_errors.add(matches!(outcome, Outcome::Failed(_)).into());
            fetch.end(outcome);
        }
        Job::List(asked) => asked.end(listing::list(&state, asked).await),
        Job::Flush { flush, promise } => {
            let failed_at = flush::flush(&state, flush, &notices).await;
            if !failed_at.is_empty() {
                promise.fail();
            }
            state.warm.note_removed(flush.db, None);
            counts.removals.add(failed_at.is_empty().into());
            let _ = flush.failed_at.set(failed_at);
            (0..=u8::MAX).for_each(|number| state.warm.note_due(number));
        }
    }
}

/// Asks the servers that may have a key, and takes the first value that arrives.
async fn find(state: &Arc<State>, pool: Rc<Pool>, fetch: &Arc<Fetch>) -> Outcome {
    // A TTL counts from the request, so that a value never outlives its original.
    let asked_ms = unix_ms();
    let mut asked = JoinSet::new();
    let is_read = |target: &Target| {
        (fetch.abandoned.is_empty() || !is_abandoned(&fetch.abandoned, &name(&pool, target)))
            && fetch.sources.as_ref().is_none_or(|sources| sources.contains(&identity(&pool, target)))
    };
    let mut targets = pool.holders(&fetch.key);
    targets.retain(|target| is_read(target));
    for &target in &targets {
        let (state, pool, fetch) = (Arc::clone(state), Rc::clone(&pool), Arc::clone(fetch));
        asked.spawn_local(erased(async move {
            match pool.settings().kind {
                Kind::Memcached => memcached::fetch(pool, &target, &fetch.key).await,
                _ if fetch.check.is_some() => checks::at_redis(&state, pool, &target, &fetch).await,
                _ => redis::fetch(&state, pool, &target, &fetch.key).await,
            }
        }));
    }
    let first = async {
        let mut outcome = Outcome::Missing;
        while let Some(found) = asked.join_next().await {
            match found {
                Ok(Ok(Some((entry, lifetime)))) => {
                    let is_full = fetch.check.is_none() && evict::has_no_room(state, fetch.db);
                    if is_full || !fetch.take_room(state, &entry) {
                        return Outcome::Failed(Refusal::NoRoom);
                    }
                    return Outcome::Found(expiring(state, fetch, entry, lifetime, asked_ms));
                }
                Ok(Ok(None)) => {}
                Ok(Err(why)) => outcome = Outcome::Failed(why),
                Err(_) => outcome = Outcome::Failed(Refusal::Silent),
            }
        }
        outcome
    };
    let outcome = timeout(pool.settings().timeout, first).await.unwrap_or(Outcome::Failed(Refusal::Silent));
    // The requests run on: one that reaches its own timeout marks its server as failed, so that later ones do not wait.
    asked.detach_all();
    match (outcome, fetch.check) {
        (Outcome::Missing, Some(mirrored_ms)) => checks::lack(&pool, &targets, mirrored_ms).await,
        (outcome, _) => outcome,
    }
}

/// Gives the `entry` that `fetch` has found the `lifetime` that it had at the Unix time `asked_ms`.
fn expiring(state: &State, fetch: &Fetch, mut entry: Entry, lifetime: Lifetime, asked_ms: i64) -> Entry {
    let default_ttl_ms =
        Some(state.caches.rules_for(fetch.db, &fetch.key).ttl_ms).filter(|ttl_ms| *ttl_ms > 0);
    let left_ms = match lifetime {
        Lifetime::Ms(left_ms) => Some(left_ms),
        Lifetime::Unlimited => {
            if default_ttl_ms.is_some() {
                fetch.has_default_ttl.store(true, Ordering::Relaxed);
            }
            default_ttl_ms
        }
        Lifetime::Unknown => default_ttl_ms.or(Some(UNKNOWN_LIFETIME_MS)),
    };
    let expires_at = left_ms.map(|left_ms| asked_ms.saturating_add(left_ms));
    entry.set_extras(Extras { expires_at, ..entry.extras() });
    entry.set_default_lifetime(default_ttl_ms.is_some() && !matches!(lifetime, Lifetime::Ms(_)));
    entry
}

/// Logs the `error` with which a server has refused a write.
fn refused(error: &[u8]) -> Failed {
    thread_local!(static LOGGED_MS: Cell<i64> = const { Cell::new(0) });
    if unix_ms() - LOGGED_MS.get() >= LOG_INTERVAL_MS {
        LOGGED_MS.set(unix_ms());
        // A Redis quotes the arguments of an unknown command after a comma.
        let reason = error.split(|byte| *byte == b',').next().unwrap_or_default().trim_ascii_end();
        tracing::warn!(
            "an upstream server refuses a write, which is tried again: {}",
            String::from_utf8_lossy(reason)
        );
    }
    Failed
}

/// The id under which a server is listed as having confirmed a write.
fn identity(pool: &Pool, target: &Target) -> ServerId {
    match name(pool, target) {
        name if name == ALL_SERVERS => layout(pool.settings()),
        name => xxhash_rust::xxh3::xxh3_64_with_seed(
            name.as_bytes(),
            pool.settings().db.map_or(0, |db| db as u64 + 1),
        ),
    }
}

/// The name by which a server is abandoned. The nodes of a Redis Cluster pass their keys on, so they count as one.
fn name(pool: &Pool, target: &Target) -> String {
    match *target {
        Target::Server(at) if !pool.settings().kind.is_discovered() => pool.settings().servers[at].address(),
        _ => ALL_SERVERS.into(),
    }
}
