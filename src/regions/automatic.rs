//! Makes a region of a whole database whose requests keep spanning partitions, or else of a prefix that its transactions keep using.
//!
//! A candidate (`state/regions.rs`) must first pass a trial. A database has to be small, and to stay so. A prefix must not be that of a
//! cache, even if some script keeps using two of its keys: they must be used mainly by those transactions, and there must be no more
//! than these could have created. To avoid flapping, a region is created only up to half the size at which it is dissolved (`watch.rs`).

use super::{describe, edit_with, home, may_move, measure};
use crate::cluster::key::Key;
use crate::cluster::metadata::Metadata;
use crate::cluster::regions::{Region, Regions};
use crate::cluster::spreading::Spreading;
use crate::cluster::unfinished::Unfinished;
use crate::config::id;
use crate::state::State;
use crate::state::cluster::announced;
use crate::state::keyspace::partition::{PARTITIONS, PartitionSet};
use crate::state::regions::{MIN_TRANSACTIONS, Totals};
use crate::state::transaction::regions::Usage;
use crate::state::transaction::{Answer, Ask};
use crate::transaction::{Net, ask};
use futures_util::future::join_all;
use std::time::Duration;

/// The greatest number of automatic regions.
const MAX_AUTOMATIC: usize = 256;
/// The length of a trial, which counts the requests for a candidate's keys outside distributed transactions.
const TRIAL: Duration = Duration::from_secs(1);
/// Requests that a trial always tolerates. For a prefix, it allows one more per node for each key that the transactions name meanwhile.
const BASE_REQUESTS: u64 = 100;
/// The number of keys that any prefix may have.
const BASE_KEYS: u64 = 1000;
/// Further keys that a prefix may have for each new key that its transactions have named.
const KEYS_PER_FRESH_KEY: u64 = 16;
/// The requests that a database may have for each command that spans partitions.
const REQUESTS_PER_SPANNING: u64 = 32;
/// Batches are a reason only if so many come during the trial. Otherwise they have filled the database, or looked through it.
const MIN_BATCHES: u64 = 10;
/// A database must stay small for so many times the length of its trial, if it goes on growing as it has meanwhile.
const FORESEEN_TRIALS: u64 = 10;
/// A database that was too busy has to get this many times fewer commands. Clients that wait for their replies slow down when it is spread.
const CALM_DIVISOR: u64 = 8;

/// Why a candidate gets no region.
enum Refusal {
    /// The status gives this as the reason why a database is spread.
    Lasting(&'static str),
    Passing(String),
}

impl<T: Into<String>> From<T> for Refusal {
    fn from(why: T) -> Refusal {
        Refusal::Passing(why.into())
    }
}

/// What has happened during a trial.
struct Trial {
    /// The cluster's requests outside distributed transactions.
    others: u64,
    /// This node's totals before and after it.
    before: Totals,
    after: Totals,
    /// How many nodes may have as much load as this one.
    nodes: u64,
    /// Whether no serving node runs 0.4.0.
    is_upgraded: bool,
}

/// Makes a region of a candidate if it passes its trial.
pub(super) async fn try_out(net: &Net, db: usize, prefix: &[u8]) {
    let name = describe(net, db, prefix);
    match make(net, db, prefix).await {
        Ok(()) => tracing::info!("{name} is made, as requests keep using its keys together"),
        Err(Refusal::Passing(why)) => tracing::debug!("{name} is not made: {why}"),
        Err(Refusal::Lasting(why)) => {
            let known = Spreading::of(&net.worker().state.cluster.map(), db).unwrap_or_default();
            if known.why != why {
                tracing::info!("database {db} stays spread: {why}");
                let record = Spreading { why: why.into(), ..known };
                // The next trial tries again.
                let _ = edit_with(net, Some(record.setting(db)), |_| Ok(())).await;
            }
        }
    }
}

async fn make(net: &Net, db: usize, prefix: &[u8]) -> Result<(), Refusal> {
    let state = &*net.worker().state;
    may_move(state, db).map_err(|_| Refusal::Lasting("it has been in warm mode"))?;
    check_can_add(state, &Regions::of(&state.cluster.map()), db, prefix)?;
    let home =
        if prefix.is_empty() { try_database(net, db).await? } else { try_prefix(net, db, prefix).await? };
    if is_rescanned(net, db).await {
        return Err("a scan would have to begin once more".into());
    }
    let add = |table: &mut Regions| {
        may_move(state, db)?;
        check_can_add(state, table, db, prefix)?;
        absorb_nested(table, db, prefix);
        table.add(Region::new(db, prefix, home, true));
        Ok(())
    };
    Ok(edit_with(net, prefix.is_empty().then(|| Key::Spreading(db).entry(None)), add).await?)
}

/// The home of database `db`, if it passes.
async fn try_database(net: &Net, db: usize) -> Result<u8, Refusal> {
    let state = &*net.worker().state;
    if are_clients_routed(&state.cluster.map()) {
        return Err(Refusal::Lasting(super::watch::ROUTED));
    }
    let most = state.region_max_bytes(db) / 2;
    let size = async || Ok::<_, String>(measure(net, PartitionSet::ALL, db, b"", most).await?.bytes);
    let bytes_before = size().await?;
    if bytes_before > most {
        return Err(Refusal::Lasting("it has more than half of region-max-size"));
    }
    let Trial { others, before, after, nodes, is_upgraded } = run_trial(net, db, b"").await?;
    if !is_upgraded {
        return Err("a node of 0.4.0 would not spread it in time".into());
    }
    if after.transactions < MIN_TRANSACTIONS && after.batches < before.batches + MIN_BATCHES {
        return Err("its batches have ended".into());
    }
    let spanning = nodes * after.commands.saturating_sub(before.commands);
    let busy_rate = Spreading::of(&state.cluster.map(), db).map_or(0, |record| record.busy_rate);
    if busy_rate != 0 && others + spanning > busy_rate / CALM_DIVISOR {
        return Err(Refusal::Lasting(super::watch::BUSY));
    }
    if others > BASE_REQUESTS + REQUESTS_PER_SPANNING * spanning {
        return Err(Refusal::Lasting("few of its requests span partitions"));
    }
    let bytes = size().await?;
    if bytes + FORESEEN_TRIALS * bytes.saturating_sub(bytes_before) > most {
        return Err(Refusal::Lasting("it grows too fast"));
    }
    if bytes > home::max_database_bytes(net, db).await.ok_or(super::UNSERVED)? / 2 {
        return Err(Refusal::Lasting(super::watch::FULL));
    }
    Ok(Region::whole(db).home())
}

/// The home of `prefix`, if it passes.
async fn try_prefix(net: &Net, db: usize, prefix: &[u8]) -> Result<u8, String> {
    let state = &*net.worker().state;
    let Trial { others, before, after, nodes, .. } = run_trial(net, db, prefix).await?;
    if others > BASE_REQUESTS + nodes * after.keys.saturating_sub(before.keys) {
        return Err("most requests for its keys are no transactions".into());
    }
    let max_bytes = state.region_max_bytes(db) / 2;
    let usage = measure(net, PartitionSet::ALL, db, prefix, max_bytes).await?;
    if usage.bytes > max_bytes || usage.keys > BASE_KEYS + KEYS_PER_FRESH_KEY * after.fresh {
        return Err(format!("it has at least {} keys of {} bytes", usage.keys, usage.bytes));
    }
    // Prefer this node: it has counted enough transactions first, so it probably gets most of them.
    let home = home::choose(net, (db, prefix), usage.bytes, Some(state.cluster.me())).await?;
    Ok(home.ok_or(super::UNSERVED)?)
}

async fn run_trial(net: &Net, db: usize, prefix: &[u8]) -> Result<Trial, String> {
    let state = &*net.worker().state;
    let before = state.regions.totals(db, prefix);
    // All are asked, as one partition may have most of the requests.
    let serving = state.cluster.serving_nodes();
    let answers = join_all(serving.iter().map(|node| ask(net, *node, Ask::Trial(db, prefix.to_vec())))).await;
    let (mut weighted, mut weights, mut is_upgraded) = (0, 0, true);
    for answer in answers {
        let Answer::Measured(Usage { keys: partitions, requests, .. }) = answer else {
            return Err(super::UNSERVED.into());
        };
        weighted += requests * partitions.max(1);
        weights += partitions.max(1);
        is_upgraded &= partitions > 0;
    }
    let nodes = serving.len().max(state.cluster.gateway_count()) as u64;
    let after = state.regions.totals(db, prefix);
    Ok(Trial { others: weighted / weights.max(1), before, after, nodes, is_upgraded })
}

/// Whether cluster-aware clients are sent to the nodes of their keys' slots. They would lose those routes, and list no keys at all
/// while they do not know the node of a gathered database.
pub(super) fn are_clients_routed(map: &Metadata) -> bool {
    map.serving_nodes().all(|node| announced::told(map, id::CLUSTER_CLIENT_PORT, node).is_some())
}

/// Whether a SCAN of database `db` is running that a move has already restarted. Further moves wait, or it might never end.
pub(super) async fn is_rescanned(net: &Net, db: usize) -> bool {
    let nodes = net.worker().state.cluster.serving_nodes();
    join_all(nodes.into_iter().map(|node| ask(net, node, Ask::IsRescanned(db)))).await.contains(&Answer::Busy)
}

/// Fails unless `table` can take an automatic region with `prefix`.
fn check_can_add(state: &State, table: &Regions, db: usize, prefix: &[u8]) -> Result<(), String> {
    let is_absorbed = |region: &Region| region.is_automatic && region.prefix.len() > prefix.len();
    if state.keyspace.unsharded().contains(db)
        || table.iter().any(|region| region.overlaps(db, prefix) && !is_absorbed(region))
    {
        return Err("another region has some of its keys".into());
    }
    if !state.makes_regions() || Unfinished::of(&state.cluster.map()).is_some() {
        return Err("the settings change".into());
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

/// Answers [`Ask::Trial`]: counts the requests for keys with `prefix` outside distributed transactions in this node's partitions, and
/// extrapolates.
pub(super) async fn count_requests(net: &Net, db: usize, prefix: &[u8]) -> Usage {
    let state = &*net.worker().state;
    let mut requests = 0;
    for number in 0..=u8::MAX {
        net.worker().enter(number).await.begin_trial(db, prefix);
    }
    net.sleep(TRIAL).await;
    for number in 0..=u8::MAX {
        requests += net.worker().enter(number).await.end_trial(db, prefix);
    }
    let led = (0..=u8::MAX).filter(|number| state.cluster.leads(*number)).count().max(1) as u64;
    Usage { keys: led, bytes: 0, requests: requests * PARTITIONS as u64 / led }
}
