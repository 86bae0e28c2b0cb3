//! Makes a region of a prefix that distributed transactions keep using, and dissolves it when it is too large, idle,
//! or used as a cache.
//!
//! A cache whose keys share a prefix must stay spread, even if some script keeps using two of them. So a candidate
//! (`state/regions.rs`) must first pass a trial: its keys must be used mainly by those transactions, and there must be no more
//! keys than the transactions could have created. To avoid flapping, a region is created only up to half the size at which it
//! is dissolved.

use super::{describe, edit, home, may_move, measure, measure_once};
use crate::cluster::regions::{Region, Regions};
use crate::state::keyspace::partition::{PARTITIONS, PartitionSet, Requests};
use crate::state::transaction::{Answer, Ask};
use crate::transaction::{Net, ask, ask_any_member, within};
use futures_util::future::join_all;
use std::collections::BTreeMap;
use std::time::Duration;

/// The greatest number of automatic regions.
const MAX_AUTOMATIC: usize = 256;
/// The length of a trial, which counts the requests for a candidate's keys outside distributed transactions.
const TRIAL: Duration = Duration::from_secs(1);
/// Requests that a trial always tolerates. It allows one more per node for each key that the transactions name meanwhile.
const BASE_REQUESTS: u64 = 100;
/// The number of keys that any candidate may have.
const BASE_KEYS: u64 = 1000;
/// Further keys that a candidate may have for each new key that its transactions have named.
const KEYS_PER_FRESH_KEY: u64 = 16;
/// Minimum time between two checks of this node's regions.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Checks are spaced by this multiple of their duration, up to ten intervals, so that they cost little.
const REST_FACTOR: u32 = 100;
/// Checks in a row that must find cache traffic before a region is dissolved.
const CACHE_CHECKS: u32 = 5;
/// Single commands per second that never count as cache traffic.
const BASE_COMMANDS_PER_S: u64 = 1000;
/// Further single commands that are tolerated for each request that would be distributed without the region.
const COMMANDS_PER_ATOMIC: u64 = 32;
/// A region is dissolved after this time without requests.
const IDLE_NS: u64 = 24 * 3600 * 1_000_000_000;

/// Makes a region of a candidate prefix if it passes its trial.
pub(super) async fn try_out(net: &Net, db: usize, prefix: &[u8]) {
    if let Err(why) = make(net, db, prefix).await {
        tracing::debug!("{} is not made: {why}", describe(net, db, prefix));
    }
}

async fn make(net: &Net, db: usize, prefix: &[u8]) -> Result<(), String> {
    let state = &*net.worker().state;
    may_move(state, db)?;
    check_can_add(&Regions::of(&state.cluster.map()), db, prefix)?;
    let before = state.regions.totals(db, prefix);
    let others = if state.cluster.is_gateway() {
        // It has no partitions to count in.
        let answer = ask_any_member(net, Ask::Trial(db, prefix.to_vec())).await;
        let Some(Answer::Measured(usage)) = answer else { return Err(super::UNSERVED.into()) };
        usage.requests
    } else {
        count_requests(net, db, prefix).await
    };
    let totals = state.regions.totals(db, prefix);
    let nodes = state.cluster.serving_nodes().len().max(state.cluster.gateway_count()) as u64;
    if others > BASE_REQUESTS + nodes * totals.keys.saturating_sub(before.keys) {
        return Err("most requests for its keys are no transactions".into());
    }
    let max_bytes = state.region_max_bytes(db) / 2;
    let usage = measure(net, PartitionSet::ALL, db, prefix, max_bytes).await?;
    if usage.bytes > max_bytes || usage.keys > BASE_KEYS + KEYS_PER_FRESH_KEY * totals.fresh {
        return Err(format!("it has at least {} keys of {} bytes", usage.keys, usage.bytes));
    }
    // Prefer this node: it has counted enough transactions first, so it probably gets most of them.
    let home = home::choose(net, (db, prefix), usage.bytes, Some(state.cluster.me()))
        .await?
        .ok_or(super::UNSERVED)?;
    if is_rescanned(net, db).await {
        return Err("a scan would have to begin once more".into());
    }
    edit(net, |table| {
        check_can_add(table, db, prefix)?;
        absorb_nested(table, db, prefix);
        table.add(Region::new(db, prefix, home, true));
        Ok(())
    })
    .await?;
    tracing::info!("{} is made, as transactions keep using its keys together", describe(net, db, prefix));
    Ok(())
}

/// Whether a SCAN of database `db` is running that a move has already restarted. Further moves wait, or it might never end.
async fn is_rescanned(net: &Net, db: usize) -> bool {
    let nodes = net.worker().state.cluster.serving_nodes();
    join_all(nodes.into_iter().map(|node| ask(net, node, Ask::IsRescanned(db)))).await.contains(&Answer::Busy)
}

/// Fails unless `table` can take an automatic region with `prefix`.
fn check_can_add(table: &Regions, db: usize, prefix: &[u8]) -> Result<(), String> {
    let is_absorbed = |region: &Region| region.is_automatic && region.prefix.len() > prefix.len();
    if table.iter().any(|region| region.overlaps(db, prefix) && !is_absorbed(region)) {
        return Err("another region has some of its keys".into());
    }
    if table.iter().filter(|region| region.is_automatic).count() >= MAX_AUTOMATIC {
        return Err("there are too many".into());
    }
    Ok(())
}

/// Dissolves the automatic regions within `prefix`, which would keep their keys apart from the others.
pub(super) fn absorb_nested(table: &mut Regions, db: usize, prefix: &[u8]) {
    let is_within = |region: &&Region| {
        region.is_automatic && region.prefix.len() > prefix.len() && region.prefix.starts_with(prefix)
    };
    let within: Vec<_> =
        table.of_database(db).iter().filter(is_within).map(|region| region.prefix.clone()).collect();
    for prefix in &within {
        if let Some(region) = table.get_mut(db, prefix) {
            region.is_ending = true;
        }
    }
}

/// Runs a trial, and estimates the cluster's requests for keys with `prefix` outside distributed transactions. It counts in
/// this node's partitions, and extrapolates.
pub(super) async fn count_requests(net: &Net, db: usize, prefix: &[u8]) -> u64 {
    let state = &*net.worker().state;
    let mut requests = 0;
    let enter = async |number| loop {
        match state.keyspace.try_enter(number) {
            Some(partition) => break partition,
            None => net.give_way().await,
        }
    };
    for number in 0..=u8::MAX {
        enter(number).await.begin_trial(db, prefix);
    }
    net.sleep(TRIAL).await;
    for number in 0..=u8::MAX {
        requests += enter(number).await.end_trial(db, prefix);
    }
    let led = (0..=u8::MAX).filter(|number| state.cluster.leads(*number)).count();
    requests * PARTITIONS as u64 / led.max(1) as u64
}

/// What the latest check of a region has found.
#[derive(Default)]
struct LastCheck {
    requests: Option<Requests>,
    /// When the request counters last changed.
    since_ns: u64,
    bytes: u64,
    /// Checks in a row that have found cache traffic.
    cache_checks: u32,
    checked_ns: u64,
}

/// Whether the requests between two counts, taken `apart_ns` apart, are mostly single commands. Such load is better spread.
fn is_cache_traffic(before: Requests, now: Requests, apart_ns: u64) -> bool {
    let all = now.all.saturating_sub(before.all);
    let atomic = now.atomic.saturating_sub(before.atomic);
    all.saturating_sub(atomic) > BASE_COMMANDS_PER_S * apart_ns / 1_000_000_000 + COMMANDS_PER_ATOMIC * atomic
}

/// Periodically checks the automatic regions that this node serves. Never returns.
pub(super) async fn watch(net: Net) {
    let state = &*net.worker().state;
    let mut seen = BTreeMap::<(usize, Vec<u8>), LastCheck>::new();
    let mut due_ns = 0;
    loop {
        let map = state.cluster.map();
        let now_ns = state.cluster.now_ns();
        let table = Regions::of(&map);
        for region in table.iter().filter(|region| region.is_ending) {
            state.regions.back_off(region.db, &region.prefix, now_ns);
        }
        let is_watched =
            |region: &&Region| region.is_automatic && !region.is_ending && state.cluster.leads(region.home());
        let watched: Vec<&Region> = table.iter().filter(is_watched).collect();
        seen.retain(|(db, prefix), _| {
            watched.iter().any(|region| region.db == *db && region.prefix == *prefix)
        });
        if watched.is_empty() {
            state.cluster.newer(map.version).await;
            continue;
        }
        if now_ns >= due_ns {
            for region in watched {
                check(&net, region, seen.entry((region.db, region.prefix.clone())).or_default()).await;
            }
            let took = Duration::from_nanos(state.cluster.now_ns() - now_ns);
            due_ns =
                now_ns + (took * REST_FACTOR).clamp(CHECK_INTERVAL, 10 * CHECK_INTERVAL).as_nanos() as u64;
        }
        within(&net, Duration::from_nanos(due_ns - now_ns), state.cluster.newer(map.version)).await;
    }
}

/// Dissolves `region` if it is too large, idle or used as a cache, or if automatic regions are off.
async fn check(net: &Net, region: &Region, seen: &mut LastCheck) {
    let state = &*net.worker().state;
    let Region { db, prefix, .. } = region;
    let now_ns = state.cluster.now_ns();
    let max_bytes = state.region_max_bytes(*db);
    let requests = state.keyspace.try_enter(region.home()).map(|home| home.requests_for(*db, prefix));
    let apart_ns = now_ns - std::mem::replace(&mut seen.checked_ns, now_ns);
    if let Some((before, now)) = seen.requests.zip(requests) {
        seen.cache_checks = if is_cache_traffic(before, now, apart_ns) { seen.cache_checks + 1 } else { 0 };
    }
    if requests.is_none() || requests != seen.requests {
        seen.requests = requests;
        seen.since_ns = now_ns;
    }
    // A region that seems idle is still measured now and then: distributed transactions add keys, but are not counted as
    // requests.
    if seen.since_ns == now_ns || fastrand::u8(..16) == 0 {
        let usage = measure_once(net, PartitionSet::from_iter([region.home()]), *db, prefix, u64::MAX).await;
        seen.bytes = usage.map_or(seen.bytes, |usage| usage.bytes);
    }
    let why = match seen {
        _ if !state.makes_regions() => "automatic regions are off",
        LastCheck { bytes, .. } if *bytes > max_bytes => "it has grown beyond region-max-size",
        LastCheck { cache_checks: CACHE_CHECKS.., .. } => "nearly all of its requests are single commands",
        LastCheck { since_ns, .. } if now_ns - *since_ns > IDLE_NS => "it has not been used for a day",
        _ => return,
    };
    // Turning automatic regions off is an explicit order, so scans do not hold it up.
    if state.makes_regions() && is_rescanned(net, *db).await {
        return;
    }
    let end = |table: &mut Regions| {
        if let Some(region) = table.get_mut(*db, prefix)
            && region.is_automatic
        {
            region.is_ending = true;
        }
        Ok(())
    };
    if edit(net, end).await.is_ok() {
        tracing::info!("{} is being dissolved: {why}", describe(net, *db, prefix));
    }
}
