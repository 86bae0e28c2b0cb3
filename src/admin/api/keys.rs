//! Keys that deserve a look: the biggest, the hottest, and those that are locked.

use super::{Answer, Parameters, shown};
use crate::admin::session::{Session, bytes, field, items, number, pairs, text};
use crate::ordered::{ColdSort, CollectTree};
use crate::state::{State, unix_ms};
use axum::extract::Query;
use axum::{Extension, Json};
use serde::Deserialize;
use serde_json::{Value, json};
use shoal_protocol::resp::Reply;
use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// How many of the biggest keys are shown.
const BIG_KEYS: usize = 10;
/// How many locks are shown.
const LOCKS: usize = 20;
/// How long one request goes on looking for keys.
pub(super) const SCAN_TIME: Duration = Duration::from_millis(250);
/// The pause after each step of that, which takes a tenth of it.
const SCAN_DELAY: Duration = Duration::from_millis(1);

/// Where a search for big keys goes on.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Place {
    #[serde(default)]
    db: usize,
    #[serde(default)]
    cursor: u64,
}

/// GET /api/bigkeys?db=0&cursor=0: the biggest keys from the cursor on, and the next cursor, which is 0 at the end.
pub(super) async fn biggest(Extension(session): Extension<Session>, place: Parameters<Place>) -> Answer {
    let Query(Place { db, mut cursor }) = place?;
    let (mut commands, began) = (session.connect(db)?, Instant::now());
    let mut biggest: Vec<Value> = Vec::new();
    loop {
        let reply = commands.run(&["BIGKEYS", &cursor.to_string()]).await?;
        let [next, found] = items(&reply) else { unreachable!("a scan answers with a cursor and elements") };
        cursor = number(next) as u64;
        let describe = |key: &[Reply; 3]| json!({ "key": shown(bytes(&key[0])), "type": text(bytes(&key[1])), "bytes": number(&key[2]) });
        biggest.extend(items(found).as_chunks::<3>().0.iter().map(describe));
        biggest.cold_sort_by_key(|key| Reverse(key["bytes"].as_i64()));
        biggest.truncate(BIG_KEYS);
        if cursor == 0 || began.elapsed() >= SCAN_TIME {
            return Ok(Json(json!({ "db": db, "cursor": cursor, "keys": biggest })));
        }
        tokio::time::sleep(SCAN_DELAY).await;
    }
}

/// GET /api/hotkeys: the results of the latest sample, if there is one.
pub(super) async fn hottest(Extension(session): Extension<Session>) -> Answer {
    let reply = session.run(&["HOTKEYS", "GET"]).await?;
    let Some(sample) = items(&reply).first() else { return Ok(Json(json!({ "sample": null }))) };
    let ranking = |name: &str, unit: &str| -> Vec<Value> {
        let key = |(key, amount): (&Reply, &Reply)| json!({ "key": shown(bytes(key)), unit: number(amount) });
        pairs(field(sample, name)).map(key).collect()
    };
    Ok(Json(json!({ "sample": {
        "is_running": number(field(sample, "tracking-active")) == 1,
        "began_ms": number(field(sample, "collection-start-time-unix-ms")),
        "duration_ms": number(field(sample, "collection-duration-ms")),
        "total_us": number(field(sample, "all-commands-all-slots-us")),
        "by_time": ranking("by-cpu-time-us", "us"),
        "by_traffic": ranking("by-net-bytes", "bytes"),
    }})))
}

/// GET /api/locks: the number of locks, and the oldest ones.
pub(super) async fn locks(Extension(session): Extension<Session>) -> Answer {
    const COMMAND: [&str; 1] = ["ITEM.LOCKS"];
    let mut databases = session.on_worker(databases_in_use).await?;
    databases.retain(|db| session.may(*db, &COMMAND));
    let (mut oldest, mut count) = (Vec::new(), 0);
    // If the user may look into none, database 0 gives the reason.
    for db in if databases.is_empty() { [0].into_iter().collect_tree() } else { databases } {
        let replies = session.connect(db)?.run_on_each(&COMMAND).await?;
        let mut locks: Vec<&[Reply]> =
            replies.iter().flat_map(|(_, locks)| items(locks)).map(items).collect();
        count += locks.len();
        locks.cold_sort_by_key(|lock| lock.get(3).map(number));
        oldest.extend(locks.into_iter().take(LOCKS).filter_map(|lock| describe_lock(db, lock)));
    }
    oldest.cold_sort_by_key(|lock| Reverse(lock["held_ms"].as_i64()));
    oldest.truncate(LOCKS);
    Ok(Json(json!({ "count": count, "locks": oldest })))
}

fn describe_lock(db: usize, lock: &[Reply]) -> Option<Value> {
    let [key, holder @ .., waiters] = lock else { return None };
    let mut all = describe_holder(holder)?;
    all["db"] = db.into();
    all["key"] = shown(bytes(key)).into();
    all["waiters"] = number(waiters).into();
    Some(all)
}

/// Who holds a lock, and for how long.
pub(super) fn describe_holder(holder: &[Reply]) -> Option<Value> {
    let [node, client, since_ms, until_ms] = holder else { return None };
    Some(json!({
        "node": text(bytes(node)),
        "client": number(client),
        "held_ms": unix_ms().saturating_sub(number(since_ms)).max(0),
        "left_ms": number(until_ms).saturating_sub(unix_ms()).max(0),
    }))
}

/// The databases that have entries at any node, but for those in partitions that are in use at this moment.
fn databases_in_use(state: &State) -> BTreeSet<usize> {
    let counts = state.key_counts.all();
    let mut all: BTreeSet<usize> =
        counts.values().flat_map(|partition| &partition.dbs).map(|count| count.db).collect_tree();
    for partition in (0..=u8::MAX).filter_map(|number| state.keyspace.try_enter(number)) {
        all.extend(partition.dbs.iter().enumerate().filter(|(_, keys)| !keys.is_empty()).map(|(db, _)| db));
    }
    all
}
