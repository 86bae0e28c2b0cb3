//! Makes a region of a prefix that distributed transactions keep using, and dissolves it when it is too large, idle,
//! or used as a cache.
//!
//! A cache whose keys share a prefix must stay spread, even if some script keeps using two of them. So a candidate
//! (`state/regions.rs`) first stands a trial: its keys must be used mainly by those transactions, and must be no more than
//! these could have made. A region is made only with half the size at which it is dissolved, so that it does not flap.
//!
//! Nothing is made or dissolved unasked in a cluster that would restart from snapshots. A partition that came back from a
//! snapshot would lack the keys that have moved there since, while the partitions that they have left go on without them.

use super::{describe, edit, home, may_move, measure, measure_once};
use crate::cluster::regions::{Region, Regions};
use crate::state::keyspace::partition::{PARTITIONS, PartitionSet, Requests};
use crate::state::transaction::{Answer, Ask};
use crate::transaction::{Net, ask, join_all, within};
use std::collections::BTreeMap;
use std::time::Duration;

/// The greatest number of automatic regions.
const MAX_AUTOMATIC: usize = 256;
/// For how long the other requests for a candidate's keys are counted.
const TRIAL: Duration = Duration::from_secs(1);
/// How many of them there may be meanwhile, besides one for each key of the transactions at each node.
const FEW_REQUESTS: u64 = 100;
/// How many keys a candidate may have: so many, and so many more for each new key that its transactions have named.
const FEW_KEYS: u64 = 1000;
const KEYS_PER_FRESH_KEY: u64 = 16;
/// How often the regions of this node are looked at, and how many times as long as that takes it then rests at least.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const REST_FACTOR: u32 = 100;
/// A region is a cache if at so many checks in a row it has had so many single commands per second, and so many more for each
/// other request.
const CACHE_CHECKS: u32 = 5;
const FEW_COMMANDS: u64 = 1000;
const COMMANDS_PER_ATOMIC: u64 = 32;
/// A region without requests for so long is dissolved, in ns.
const IDLE_NS: u64 = 24 * 3600 * 1_000_000_000;

/// Why keys stay where they are in a cluster with snapshots.
const SAVED_KEYS_STAY: &str = "keys move only on order while a node has snapshots and no append-only log";

/// Makes a candidate a region if it stands its trial.
pub(super) async fn try_out(net: &Net, db: usize, prefix: &[u8]) {
    if let Err(why) = make(net, db, prefix).await {
        tracing::debug!("{} is not made: {why}", describe(net, db, prefix));
    }
}

async fn make(net: &Net, db: usize, prefix: &[u8]) -> Result<(), String> {
    let state = &*net.worker().state;
    may_move(state, db)?;
    has_place(&Regions::of(&state.cluster.map()), db, prefix)?;
    let before = state.regions.totals(db, prefix);
    let others = count_requests(net, db, prefix).await;
    let (totals, nodes) = (state.regions.totals(db, prefix), state.cluster.serving_nodes().len() as u64);
    if others > FEW_REQUESTS + nodes * totals.keys.saturating_sub(before.keys) {
        return Err("most requests for its keys are no transactions".into());
    }
    let most_bytes = state.region_max_bytes(db) / 2;
    let usage = measure(net, PartitionSet::ALL, db, prefix, most_bytes).await?;
    if usage.bytes > most_bytes || usage.keys > FEW_KEYS + KEYS_PER_FRESH_KEY * totals.fresh {
        return Err(format!("it has at least {} keys of {} bytes", usage.keys, usage.bytes));
    }
    // The node that counts enough transactions first is the one that most of them come to.
    let home = home::choose(net, (db, prefix), usage.bytes, Some(state.cluster.me()))
        .await?
        .ok_or(super::UNSERVED)?;
    if is_rescanned(net, db).await {
        return Err("a scan would have to begin once more".into());
    }
    if state.expects_snapshots() {
        tracing::info!(
            "{} would speed up transactions, but {SAVED_KEYS_STAY}: see CLUSTER REGION ADD",
            describe(net, db, prefix)
        );
        return Ok(());
    }
    edit(net, |table| {
        has_place(table, db, prefix)?;
        take_in(table, db, prefix);
        table.add(Region::new(db, prefix, home, true));
        Ok(())
    })
    .await?;
    tracing::info!("{} is made, as transactions keep using its keys together", describe(net, db, prefix));
    Ok(())
}

/// Whether a scan of database `db` goes on that a move has made begin again. It might never end if further moves did not wait.
async fn is_rescanned(net: &Net, db: usize) -> bool {
    let nodes = net.worker().state.cluster.serving_nodes();
    join_all(nodes.into_iter().map(|node| ask(net, node, Ask::IsRescanned(db)))).await.contains(&Answer::Busy)
}

/// Fails unless `table` can take an automatic region with `prefix`.
fn has_place(table: &Regions, db: usize, prefix: &[u8]) -> Result<(), String> {
    let is_taken_in = |region: &Region| region.is_automatic && region.prefix.len() > prefix.len();
    if table.iter().any(|region| region.overlaps(db, prefix) && !is_taken_in(region)) {
        return Err("another region has some of its keys".into());
    }
    if table.iter().filter(|region| region.is_automatic).count() >= MAX_AUTOMATIC {
        return Err("there are too many".into());
    }
    Ok(())
}

/// Dissolves the automatic regions within `prefix`, which would keep their keys apart from the others.
pub(super) fn take_in(table: &mut Regions, db: usize, prefix: &[u8]) {
    let is_within =
        |it: &&Region| it.is_automatic && it.prefix.len() > prefix.len() && it.prefix.starts_with(prefix);
    let within: Vec<_> = table.of_database(db).iter().filter(is_within).map(|it| it.prefix.clone()).collect();
    within.iter().for_each(|prefix| table.get_mut(db, prefix).into_iter().for_each(|it| it.is_ending = true));
}

/// About how many requests for keys with `prefix` the cluster runs during a trial outside distributed transactions, judging by
/// the partitions of this node.
async fn count_requests(net: &Net, db: usize, prefix: &[u8]) -> u64 {
    let (state, mut requests) = (&*net.worker().state, 0);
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

/// What was last seen of a region: its requests, since when it has had so many, and its size in bytes.
#[derive(Default)]
struct Seen {
    requests: Option<Requests>,
    since_ns: u64,
    bytes: u64,
    /// At how many checks in a row it has been used as a cache.
    as_cache: u32,
    checked_ns: u64,
    /// The last reason to dissolve it that the log has warned of.
    warned_of: Option<&'static str>,
}

/// Whether the requests between two counts, `apart_ns`, are those of a cache, which all nodes should share.
fn are_of_cache(before: Requests, now: Requests, apart_ns: u64) -> bool {
    let (all, atomic) = (now.all.saturating_sub(before.all), now.atomic.saturating_sub(before.atomic));
    all.saturating_sub(atomic) > FEW_COMMANDS * apart_ns / 1_000_000_000 + COMMANDS_PER_ATOMIC * atomic
}

/// Dissolves the automatic regions of this node that should not go on, as long as it runs.
pub(super) async fn watch(net: Net) {
    let state = &*net.worker().state;
    let (mut seen, mut due_ns) = (BTreeMap::<(usize, Vec<u8>), Seen>::new(), 0);
    loop {
        let (map, now_ns) = (state.cluster.map(), state.cluster.now_ns());
        let table = Regions::of(&map);
        table.iter().filter(|it| it.is_ending).for_each(|it| state.regions.rest(it.db, &it.prefix, now_ns));
        let is_own = |it: &&Region| it.is_automatic && !it.is_ending && state.cluster.leads(it.home());
        let own: Vec<&Region> = table.iter().filter(is_own).collect();
        seen.retain(|(db, prefix), _| own.iter().any(|it| it.db == *db && it.prefix == *prefix));
        if own.is_empty() {
            state.cluster.newer(map.version).await;
            continue;
        }
        if now_ns >= due_ns {
            for region in own {
                check(&net, region, seen.entry((region.db, region.prefix.clone())).or_default()).await;
            }
            let took = Duration::from_nanos(state.cluster.now_ns() - now_ns);
            due_ns =
                now_ns + (took * REST_FACTOR).clamp(CHECK_INTERVAL, 10 * CHECK_INTERVAL).as_nanos() as u64;
        }
        within(&net, Duration::from_nanos(due_ns - now_ns), state.cluster.newer(map.version)).await;
    }
}

/// Dissolves `region` if it should not go on.
async fn check(net: &Net, region: &Region, seen: &mut Seen) {
    let (state, Region { db, prefix, .. }) = (&*net.worker().state, region);
    let (now_ns, most_bytes) = (state.cluster.now_ns(), state.region_max_bytes(*db));
    let requests = state.keyspace.try_enter(region.home()).map(|home| home.requests_for(*db, prefix));
    let apart_ns = now_ns - std::mem::replace(&mut seen.checked_ns, now_ns);
    if let Some((before, now)) = seen.requests.zip(requests) {
        seen.as_cache = if are_of_cache(before, now, apart_ns) { seen.as_cache + 1 } else { 0 };
    }
    if requests.is_none() || requests != seen.requests {
        (seen.requests, seen.since_ns) = (requests, now_ns);
    }
    // Distributed transactions add keys, too, and count as no requests.
    if seen.since_ns == now_ns || fastrand::u8(..16) == 0 {
        let usage = measure_once(net, PartitionSet::from_iter([region.home()]), *db, prefix, u64::MAX).await;
        seen.bytes = usage.map_or(seen.bytes, |usage| usage.bytes);
    }
    let why = match seen {
        _ if !state.makes_regions() => "automatic regions are off",
        Seen { bytes, .. } if *bytes > most_bytes => "it has grown beyond region-max-size",
        Seen { as_cache: CACHE_CHECKS.., .. } => "nearly all of its requests are single commands",
        Seen { since_ns, .. } if now_ns - *since_ns > IDLE_NS => "it has not been used for a day",
        _ => return,
    };
    // To turn automatic regions off is an order.
    if state.makes_regions() && state.expects_snapshots() {
        if seen.warned_of.replace(why) != Some(why) {
            tracing::warn!(
                "{} stays although {why}, as {SAVED_KEYS_STAY}: see CLUSTER REGION DEL",
                describe(net, *db, prefix)
            );
        }
        return;
    }
    if state.makes_regions() && is_rescanned(net, *db).await {
        return;
    }
    let end = |table: &mut Regions| {
        table.get_mut(*db, prefix).into_iter().for_each(|it| it.is_ending |= it.is_automatic);
        Ok(())
    };
    if edit(net, end).await.is_ok() {
        tracing::info!("{} is being dissolved: {why}", describe(net, *db, prefix));
    }
}
