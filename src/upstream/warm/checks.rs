//! Checks the keys of a snapshot against upstream (`state/warm/notes/suspects.rs`): fetches those that no client asks for, and
//! finds out whether a key that a server lacks was deleted, and whether one that it has may be outdated.

use super::{Failed, Found, identity, redis};
use crate::client::memcached::stat;
use crate::config::upstream::Kind;
use crate::engine::place::locked::await_visit;
use crate::state::keyspace::Guard;
use crate::state::keyspace::partition::PartitionSet;
use crate::state::stats::WorkerStats;
use crate::state::transaction::Mode;
use crate::state::warm::{Fetch, Fetches, Outcome, Refusal};
use crate::state::{State, unix_ms};
use crate::transaction::Net;
use crate::upstream::{Dialect, Effect, Exchange, Expect, Pool, Target};
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// The pause after a batch in which a fetch has failed.
const FAILURE_DELAY: Duration = Duration::from_millis(50);
/// By how many seconds a memcached overstates its uptime.
const MEMCACHED_HEAD_START_S: i64 = 2;

/// Checks the partitions that maintenance names, one batch of keys at a time, as long as the node runs.
pub(super) async fn run(net: Net) {
    // These fetches must not count as reads by clients.
    let uncounted = WorkerStats::default();
    loop {
        let due: PartitionSet = net.worker().state.warm.unchecked.receive().await.into_iter().collect();
        for number in due.iter() {
            let dbs = enter(&net, number).await.checked_databases();
            for db in dbs {
                check(&net, &uncounted, number, db).await;
            }
        }
    }
}

/// Goes through database `db` of a partition once. If all its keys are checked then, it has no suspects any more.
async fn check(net: &Net, stats: &WorkerStats, number: u8, db: usize) {
    let state = &*net.worker().state;
    let Some(term) = enter(net, number).await.term_of_checks(state, db) else { return };
    let mut cursor = 0;
    let mut is_complete = true;
    loop {
        let mut fetches = Fetches::default();
        let keys = enter(net, number).await.begin_checks(state, db, &mut cursor, &mut fetches);
        fetches.ended().await;
        let mut partition = enter(net, number).await;
        if partition.term_of_checks(state, db) != Some(term) {
            return;
        }
        let has_worked = partition.end_checks((state, stats), db, &keys, &mut fetches);
        is_complete &= has_worked;
        if cursor == 0 && is_complete {
            partition.notes(state, db).clear_suspects();
        }
        partition.tell_copies(number);
        state.count_memory(&mut partition);
        drop(partition);
        net.sleep(if has_worked { Duration::ZERO } else { FAILURE_DELAY }).await;
        if cursor == 0 {
            return;
        }
    }
}

/// Locks a partition once no transaction or script is using it.
async fn enter(net: &Net, number: u8) -> Guard<'_> {
    let mut ticket;
    loop {
        let partition = net.worker().enter(number).await;
        ticket = await_visit(&partition, Mode::Write)
            .or_else(|| partition.is_paused.then(|| partition.unsettled.ticket()));
        let Some(ticket) = &mut ticket else { return partition };
        drop(partition);
        net.worker().wait(ticket).await;
    }
}

/// Carries out the `fetch` of a checked key at a Redis. Unlike a memcached, that may return from a restart with older values.
pub(super) async fn at_redis(state: &State, pool: Rc<Pool>, target: &Target, fetch: &Fetch) -> Found {
    let found = redis::fetch(state, Rc::clone(&pool), target, &fetch.key).await?;
    if found.is_some()
        && let Some(mirrored_ms @ 1..) = fetch.check
        && loss_stats(&pool, target).await?.started_ms.is_some_and(|started_ms| started_ms > mirrored_ms)
    {
        fetch.may_be_older.store(true, Ordering::Relaxed);
    }
    Ok(found)
}

/// Decides whether a checked key that none of the `asked` servers has was deleted. They have had all keys since `mirrored_ms`.
/// A server that has restarted or evicted may have lost the key, and then the snapshot has the last copy.
pub(super) async fn lack(pool: &Rc<Pool>, asked: &[Target], mirrored_ms: i64) -> Outcome {
    let kept = Outcome::Lacking { is_deleted: false };
    if asked.is_empty() || mirrored_ms == 0 {
        return kept;
    }
    for target in asked {
        let server = identity(pool, target);
        // A server that is known to have lost keys is not asked again for each of them.
        if pool.lossy_until_ms.borrow().get(&server).is_some_and(|until_ms| *until_ms > mirrored_ms) {
            return kept;
        }
        let Ok(losses) = loss_stats(pool, target).await else {
            return Outcome::Failed(Refusal::Silent);
        };
        // The time since which the server has lost no key.
        let intact_ms = match (losses.started_ms, losses.evictions) {
            (Some(started_ms), Some(0)) => started_ms,
            _ => i64::MAX,
        };
        if intact_ms > mirrored_ms {
            pool.lossy_until_ms.borrow_mut().insert(server, intact_ms);
            return kept;
        }
    }
    Outcome::Lacking { is_deleted: true }
}

/// The statistics that show whether a server may have lost keys. Each is `None` if the server does not report it.
struct LossStats {
    /// The Unix time in ms of its start.
    started_ms: Option<i64>,
    evictions: Option<i64>,
}

async fn loss_stats(pool: &Rc<Pool>, target: &Target) -> Result<LossStats, Failed> {
    let is_memcached = pool.settings().kind == Kind::Memcached;
    let mut exchange =
        Exchange::new(Rc::clone(pool), if is_memcached { Dialect::Text } else { Dialect::Resp2 });
    let (now_s, uptime_s, evictions) = if is_memcached {
        let asked = exchange.send(target, Expect::Stats, Effect::Reads, |out| out.extend(b"stats\r\n"));
        exchange.finish().await;
        let reply = exchange.reply(asked).map_err(|_| Failed)?;
        let uptime_s = stat(reply, b"uptime").map(|uptime_s| uptime_s.saturating_sub(MEMCACHED_HEAD_START_S));
        (stat(reply, b"time"), uptime_s, stat(reply, b"evictions"))
    } else {
        let [server, stats] = ["server", "stats"]
            .map(|section| exchange.command(target, Effect::Reads, &[b"INFO", section.as_bytes()]));
        exchange.finish().await;
        exchange.reply(server).and(exchange.reply(stats)).map_err(|_| Failed)?;
        let number = |asked, name: &str| exchange.info(asked).field(name)?.parse::<i64>().ok();
        let now_s = number(server, "server_time_usec").map(|now_us| now_us / 1_000_000);
        (now_s, number(server, "uptime_in_seconds"), number(stats, "evicted_keys"))
    };
    let now_s = now_s.unwrap_or(unix_ms() / 1000);
    let started_ms = uptime_s.map(|uptime_s| now_s.saturating_sub(uptime_s).saturating_mul(1000));
    Ok(LossStats { started_ms, evictions })
}
