//! Regions: prefixes whose keys lie in one partition (`cluster/regions.rs`). This folder carries out the orders of
//! administrators, has the keys moved (`moving.rs`), and makes and dissolves regions by itself (`automatic.rs`, `watch.rs`).
//!
//! Any node may change the table. Sockets and timers are behind [`Net`].

mod automatic;
mod flushes;
mod home;
mod moving;
pub(crate) mod turn;
mod watch;

use crate::cluster::key::Entry;
use crate::cluster::metadata::{Change, Metadata, Outcome};
use crate::cluster::regions::{MAX_REGIONS, Region, Regions};
use crate::cluster::spreading::Spreading;
use crate::engine::place::forwarded::by_primary;
use crate::state::State;
use crate::state::cluster::AdminProposal;
use crate::state::keyspace::partition::PartitionSet;
use crate::state::keyspace::resharding::UNSERVED;
use crate::state::regions::{Listed, RegionRequest};
use crate::state::transaction::regions::Usage;
use crate::state::transaction::{Answer, Ask};
use crate::transaction::{Net, ask, within};
use futures_util::future::join_all;
use std::rc::Rc;
use std::time::Duration;

/// How long an order waits for the next step of its region, or for the nodes that have its keys.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(30);
/// Delay before another attempt while partitions change their nodes.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// How long to retry while a partition has no primary. Like the deadline of any request, it outlasts a failover.
const UNSERVED_TIMEOUT: Duration = Duration::from_secs(10);

/// Starts the background tasks for regions, and carries out orders. Never returns.
pub(crate) async fn keep(net: Net) {
    net.spawn(Box::pin(moving::run(Rc::clone(&net))));
    net.spawn(Box::pin(watch::run(Rc::clone(&net))));
    // Trials take turns, so that a database is tried before its prefixes.
    let trials = Rc::new(tokio::sync::Mutex::new(()));
    loop {
        for order in net.worker().state.regions.orders.receive().await {
            let (task_net, trials) = (Rc::clone(&net), Rc::clone(&trials));
            net.spawn(Box::pin(async move {
                match order {
                    RegionRequest::Add(db, prefix, done) => done(add(&task_net, db, &prefix).await),
                    RegionRequest::Remove(db, prefix, done) => done(remove(&task_net, db, &prefix).await),
                    RegionRequest::List(done) => done(Ok(list(&task_net).await)),
                    RegionRequest::ReleaseFlushes(revision) => flushes::release(&task_net, revision).await,
                    RegionRequest::Count(db, prefix, done) => {
                        done(Ok(automatic::count_requests(&task_net, db, &prefix).await))
                    }
                    RegionRequest::Try(db, prefix) => {
                        let _turn = trials.lock().await;
                        automatic::try_out(&task_net, db, &prefix).await;
                    }
                }
            }));
        }
    }
}

/// Creates a manual region, and waits until it has all its keys. An automatic one with that prefix becomes manual.
pub(crate) async fn add(net: &Net, db: usize, prefix: &[u8]) -> Result<(), String> {
    let home = home_for(net, db, prefix).await?;
    edit(net, |table| enter(table, db, prefix, home)).await?;
    if !prefix.is_empty() {
        spread_automatic(net, db, "it has got a region by hand").await?;
    }
    await_keys(net, db, prefix, false).await
}

/// The home for a manual region: the present one if the region exists, or else a newly chosen one.
async fn home_for(net: &Net, db: usize, prefix: &[u8]) -> Result<u8, String> {
    let state = &*net.worker().state;
    may_move(state, db)?;
    if state.keyspace.unsharded().contains(db) && !prefix.is_empty() {
        return Err(format!("database {db} is unsharded: all its keys lie in one partition already"));
    }
    match all_regions(state, &state.cluster.map()).get(db, prefix) {
        Some(region) => Ok(region.home()),
        None => {
            let usage = measure(net, PartitionSet::ALL, db, prefix, u64::MAX).await?;
            when_served(net, || home::choose(net, (db, prefix), usage.bytes, None)).await
        }
    }
}

/// The table of `map`, with the regions that the directives make.
fn all_regions(state: &State, map: &Metadata) -> Regions {
    state.keyspace.unsharded().added_to(Regions::of(map), state.keyspace.databases())
}

/// Adds a manual region to `table`, or makes the existing region manual.
fn enter(table: &mut Regions, db: usize, prefix: &[u8], home: u8) -> Result<(), String> {
    if table.iter().len() >= MAX_REGIONS && table.get(db, prefix).is_none() {
        return Err(format!("a cluster has at most {MAX_REGIONS} regions"));
    }
    table.add(Region::new(db, prefix, home, false));
    if let Some(region) = table.get_mut(db, prefix) {
        region.is_automatic = false;
        region.is_ending = false;
    }
    automatic::absorb_nested(table, db, prefix);
    Ok(())
}

/// Dissolves a region, and waits until its keys are spread.
pub(crate) async fn remove(net: &Net, db: usize, prefix: &[u8]) -> Result<(), String> {
    let state = &*net.worker().state;
    may_move(state, db)?;
    let record = Spreading { why: "CLUSTER REGION DEL has dissolved its region".into(), busy_rate: 0 };
    let is_whole = prefix.is_empty();
    edit_with(net, is_whole.then(|| record.setting(db)), |table| match table.get_mut(db, prefix) {
        Some(region) => {
            region.is_ending = true;
            Ok(())
        }
        None if is_whole && state.keyspace.sharding().home(db).is_some() => {
            Err(format!("database {db} is unsharded by `sharded` or by its cache: change that setting"))
        }
        None => Err("there is no such region: see CLUSTER REGION LIST".into()),
    })
    .await?;
    await_keys(net, db, prefix, true).await
}

/// Has an automatic region dissolved, and records the reason if it is a whole database.
async fn dissolve_automatic(net: &Net, db: usize, prefix: &[u8], record: Spreading) -> Result<(), String> {
    let why = record.why.clone();
    let end = |table: &mut Regions| {
        let region = table.get_mut(db, prefix).filter(|region| region.is_automatic);
        region.map(|region| region.is_ending = true).ok_or_else(|| "another order has come first".into())
    };
    edit_with(net, prefix.is_empty().then(|| record.setting(db)), end).await?;
    tracing::info!("{} is being dissolved: {why}", describe(net, db, prefix));
    Ok(())
}

/// Waits until database `db` is spread for this reason, if the cluster has gathered it by itself.
pub(crate) async fn spread_automatic(net: &Net, db: usize, why: &str) -> Result<(), String> {
    let table = Regions::of(&net.worker().state.cluster.map());
    let Some(whole) = table.get(db, b"").filter(|whole| whole.is_automatic) else { return Ok(()) };
    may_move(&net.worker().state, db)?;
    if !whole.is_ending {
        dissolve_automatic(net, db, b"", Spreading { why: why.into(), busy_rate: 0 }).await?;
    }
    await_keys(net, db, b"", true).await
}

/// Spreads a database that is about to be swapped with a spread one, whose keys would otherwise all have to fit its home.
pub(crate) async fn prepare_swap(net: &Net, one: usize, other: usize) {
    for (db, other) in [(one, other), (other, one)] {
        if net.worker().state.keyspace.sharding().home(other).is_none() && db != other {
            // After a failure, the keys are exchanged one by one.
            let _ = spread_automatic(net, db, "SWAPDB has exchanged it with a spread one").await;
        }
    }
}

/// Describes all regions, by database and prefix.
async fn list(net: &Net) -> Vec<Listed> {
    let state = &*net.worker().state;
    let map = state.cluster.map();
    let mut all = Vec::new();
    for region in all_regions(state, &map).iter() {
        let db = region.db;
        let is_by_setting = region.prefix.is_empty() && state.keyspace.unsharded().contains(db);
        let home = state.keyspace.sharding().home(db).unwrap_or(region.home());
        let is_moving = region.is_moving();
        let made = match region.is_automatic {
            _ if is_by_setting => "by setting",
            true => "automatically",
            false => "by hand",
        };
        let partitions = if is_moving { PartitionSet::ALL } else { PartitionSet::from_iter([home]) };
        let usage = measure_once(net, partitions, db, &region.prefix, u64::MAX).await;
        let state = if !is_moving {
            "ready"
        } else if region.is_ending {
            "dissolving"
        } else {
            "gathering"
        };
        all.push(Listed {
            db,
            prefix: region.prefix.clone(),
            node: map.primary(home),
            home,
            usage,
            made,
            state,
        });
    }
    all
}

/// Fails if database `db` is in warm mode, as a partition's pending writes would not move with its keys.
fn may_move(state: &State, db: usize) -> Result<(), String> {
    if state.is_warming(db) {
        return Err(format!("the keys of database {db} cannot move while it is in warm mode"));
    }
    Ok(())
}

/// Has all members agree on a `change` of the table.
async fn edit(net: &Net, change: impl FnMut(&mut Regions) -> Result<(), String>) -> Result<(), String> {
    edit_with(net, None, change).await
}

/// [`edit`], together with another `setting`.
async fn edit_with(
    net: &Net,
    setting: Option<Entry>,
    mut change: impl FnMut(&mut Regions) -> Result<(), String>,
) -> Result<(), String> {
    let cluster = &net.worker().state.cluster;
    loop {
        let map = cluster.map();
        let mut table = Regions::of(&map);
        change(&mut table)?;
        let is_new = |(name, value): &Entry| map.settings.get(name).unwrap_or(&None) != value;
        let changed = (table != Regions::of(&map)).then(|| table.entry());
        let settings = Vec::from_iter(changed.into_iter().chain(setting.clone().filter(is_new)));
        if settings.is_empty() || propose_change(net, Change::Set(settings)).await? {
            return Ok(());
        }
        within(net, RETRY_DELAY, cluster.newer(map.version)).await;
    }
}

/// Proposes `table`, and waits until this node has applied it. Returns false if another change has come first.
async fn propose(net: &Net, table: &Regions) -> Result<bool, String> {
    propose_change(net, table.change()).await
}

/// [`propose`] for a `change` of the metadata that includes a table.
async fn propose_change(net: &Net, change: Change) -> Result<bool, String> {
    let cluster = &net.worker().state.cluster;
    let (done, outcome) = tokio::sync::oneshot::channel();
    let done = Box::new(move |outcome| drop(done.send(outcome)));
    cluster.admin_proposals.send(AdminProposal { change, done });
    match outcome.await.unwrap_or_else(|_| Err("the node stops".into())) {
        Ok(Outcome::Set(version)) => {
            let settled = within(net, PROGRESS_TIMEOUT, cluster.settled(version)).await;
            settled
                .map(|()| true)
                .ok_or_else(|| "this node does not hear from the leader; see CLUSTER STATUS".into())
        }
        Ok(_) => Ok(false),
        Err(why) => Err(format!("no leader has made the change so far ({why}): see CLUSTER STATUS")),
    }
}

/// Waits until a region has all its keys or, if it `ends`, is gone.
async fn await_keys(net: &Net, db: usize, prefix: &[u8], ends: bool) -> Result<(), String> {
    let cluster = &net.worker().state.cluster;
    let mut progress = ProgressWait::new(net);
    loop {
        let map = cluster.map();
        let table = Regions::of(&map);
        let region = table.get(db, prefix);
        let is_gone_or_ending = region.is_none_or(|region| region.is_ending);
        if is_gone_or_ending != ends {
            return Err("another order for that region has come in between".into());
        }
        match region {
            Some(region) if region.is_moving() => {}
            _ => {
                // The last step is agreed on, but its keys may still be moving. Measuring its partitions waits for them.
                within(net, PROGRESS_TIMEOUT, cluster.settled(map.version)).await.ok_or(UNSERVED)?;
                let last = (0..=u8::MAX).filter(|partition| table.stamp(*partition) == table.version);
                return measure(net, last.collect(), db, prefix, 0).await.map(drop);
            }
        }
        if !progress.await_next(&map, &table).await {
            return Err("its keys do not move at present, and will once they can: see CLUSTER REGION LIST and CLUSTER STATUS".into());
        }
    }
}

/// A wait whose timeout starts again with each step of any region.
struct ProgressWait<'n> {
    net: &'n Net,
    /// The latest version of the table, and when it was first seen.
    version: u64,
    stepped_ns: u64,
}

impl ProgressWait<'_> {
    fn new(net: &Net) -> ProgressWait<'_> {
        ProgressWait { net, version: 0, stepped_ns: net.worker().state.cluster.now_ns() }
    }

    /// Waits a while for the map after `map`, which has this `table`; false if there has been no step for too long.
    async fn await_next(&mut self, map: &Metadata, table: &Regions) -> bool {
        let cluster = &self.net.worker().state.cluster;
        if self.version != table.version {
            self.version = table.version;
            self.stepped_ns = cluster.now_ns();
        }
        if Duration::from_nanos(cluster.now_ns() - self.stepped_ns) > PROGRESS_TIMEOUT {
            return false;
        }
        within(self.net, Duration::from_secs(1), cluster.newer(map.version)).await;
        true
    }
}

/// Retries an `attempt` while it returns `None`, which means that a node is unavailable, for up to [`UNSERVED_TIMEOUT`].
async fn when_served<T, F>(net: &Net, attempt: impl Fn() -> F) -> Result<T, String>
where
    F: Future<Output = Result<Option<T>, String>>,
{
    let cluster = &net.worker().state.cluster;
    let began_ns = cluster.now_ns();
    loop {
        if let Some(result) = attempt().await? {
            return Ok(result);
        }
        if Duration::from_nanos(cluster.now_ns() - began_ns) > UNSERVED_TIMEOUT {
            return Err(UNSERVED.into());
        }
        net.sleep(RETRY_DELAY).await;
    }
}

/// Measures the keys with `prefix` in these `partitions`. Nodes stop counting once they have found `enough` bytes.
async fn measure(
    net: &Net,
    partitions: PartitionSet,
    db: usize,
    prefix: &[u8],
    enough: u64,
) -> Result<Usage, String> {
    when_served(net, || async move { Ok(measure_once(net, partitions, db, prefix, enough).await) }).await
}

/// [`measure`] without retries; `None` if some partition's primary does not answer.
async fn measure_once(
    net: &Net,
    partitions: PartitionSet,
    db: usize,
    prefix: &[u8],
    enough: u64,
) -> Option<Usage> {
    let measure = |(node, share): (Option<_>, PartitionSet)| async move {
        let what = Ask::Measure { partitions: share.iter().collect(), db, prefix: prefix.into(), enough };
        Some(ask(net, node?, what).await)
    };
    let shares = by_primary(partitions, &net.worker().state.cluster.map());
    join_all(shares.into_iter().map(measure)).await.into_iter().try_fold(Usage::default(), |sum, answer| {
        let Answer::Measured(Usage { keys, bytes, requests }) = answer? else { return None };
        Some(Usage { keys: sum.keys + keys, bytes: sum.bytes + bytes, requests: sum.requests + requests })
    })
}

/// A prefix as the log shows it.
fn describe(net: &Net, db: usize, prefix: &[u8]) -> String {
    if prefix.is_empty() {
        return format!("the region that keeps all of database {db} on one node");
    }
    net.worker().state.config.for_log(&format!("the region \"{}\" of database {db}", prefix.escape_ascii()))
}
