//! The *turn* is a cluster-wide lock for changing the sharding or dropping a cache. A record in the metadata names the task
//! that holds it (`cluster/unfinished.rs`).

use super::{
    PROGRESS_TIMEOUT, ProgressWait, RETRY_DELAY, await_keys, enter, home_for, may_move, propose_change,
    when_served,
};
use crate::cluster::gateways::is_gateway;
use crate::cluster::metadata::{Change, Metadata, Settings};
use crate::cluster::regions::Regions;
use crate::cluster::unfinished::Unfinished;
use crate::state::State;
use crate::state::cluster::gateways::Presence;
use crate::state::keyspace::resharding::UNSERVED;
use crate::transaction::{Net, within};
use std::rc::Rc;
use std::sync::Arc;

/// Why this task stops working on a change.
pub(crate) enum Halt {
    /// The change cannot be made, for this reason.
    Refused(String),
    /// The cluster may have recorded the change, and another task may finish it.
    Unknown,
}

impl From<String> for Halt {
    fn from(why: String) -> Halt {
        Halt::Refused(why)
    }
}

/// Held by the task that has the turn. If it is dropped before its record is removed, another task takes over.
pub(crate) struct Turn {
    net: Net,
    task: u64,
}

impl Drop for Turn {
    fn drop(&mut self) {
        self.net.worker().state.regions.tasks.lock().retain(|task| *task != self.task);
    }
}

/// Waits until nobody has the turn and, for a request that `concerns_sharding`, until the keys of earlier changes are spread.
/// Returns the map that says so.
pub(crate) async fn await_free(net: &Net, concerns_sharding: bool) -> Result<Arc<Metadata>, String> {
    let state = &*net.worker().state;
    if concerns_sharding && state.cluster.map().is_founded() {
        when_served(net, || async { Ok(state.cluster.is_up_to_date(&state.cluster.map()).then_some(())) })
            .await?;
    }
    let mut progress = ProgressWait::new(net);
    loop {
        let map = state.cluster.map();
        let table = Regions::of(&map);
        let spreading = table.iter().find(|region| region.prefix.is_empty() && region.is_ending);
        if concerns_sharding && let Some(region) = spreading {
            may_move(state, region.db)?;
        } else if Unfinished::of(&map).is_none() {
            within(net, PROGRESS_TIMEOUT, state.cluster.settled(map.version)).await.ok_or(UNSERVED)?;
            return Ok(map);
        }
        if !progress.await_next(&map, &table).await {
            return Err("an earlier change of the sharding or the caches is not finished yet: see CLUSTER REGION LIST and CLUSTER STATUS".into());
        }
    }
}

/// Waits until the regions that had all keys of `dbs` are dissolved, as the map with this `version` has ordered.
pub(crate) async fn await_spread(net: &Net, version: u64, dbs: &[usize]) -> Result<(), String> {
    let state = &*net.worker().state;
    within(net, PROGRESS_TIMEOUT, state.cluster.settled(version)).await.ok_or(UNSERVED)?;
    for db in dbs.iter().copied() {
        if Regions::of(&state.cluster.map()).get(db, b"").is_some() {
            may_move(state, db)?;
            await_keys(net, db, b"", true).await?;
        }
    }
    Ok(())
}

/// Whether this node can be expected to take the steps of a change now.
fn can_take_steps(state: &State) -> bool {
    let cluster = &state.cluster;
    cluster.is_up_to_date(&cluster.map()) && !cluster.is_closing() && cluster.local_map().is_all_served()
}

impl Turn {
    /// Takes the turn, which is free in `map`, for a `request`; `None` if the map was outdated.
    pub(crate) async fn take(net: &Net, map: &Metadata, request: Vec<Vec<u8>>) -> Result<Option<Turn>, Halt> {
        // Wait before proposing: a failure here is a definite refusal, while a later one has an unknown outcome.
        when_served(net, || async { Ok(can_take_steps(&net.worker().state).then_some(())) }).await?;
        Turn::claim(net, map, request, Vec::new()).await
    }

    /// Takes over the turn if the task that holds it is gone. `record` is the record in `map`.
    pub(crate) async fn take_over(net: &Net, map: &Metadata, record: &Unfinished) -> Option<Turn> {
        let state = &*net.worker().state;
        let is_this_process =
            record.node == state.cluster.me() && Some(record.incarnation) == state.cluster.incarnation();
        let is_gone = if is_this_process {
            !state.regions.tasks.lock().contains(&record.task)
        } else if state.cluster.is_gateway() {
            false
        } else if is_gateway(record.node) {
            // A member that has just started may not have heard of it yet.
            let uptime = state.started.elapsed();
            let presence = state.cluster.gateways.presence(
                record.node,
                state.cluster.now_ns(),
                uptime.as_nanos() as u64,
            );
            presence != Presence::Linked && uptime > 4 * state.cluster.lease_time()
        } else {
            record.has_lost_its_node(map)
        };
        // A directive that the cluster has not agreed on would make the change look done.
        if !is_gone || !can_take_steps(state) || state.cluster.has_open_change() {
            return None;
        }
        Turn::claim(net, map, record.request.clone(), record.gathered.clone()).await.ok().flatten()
    }

    async fn claim(
        net: &Net,
        map: &Metadata,
        request: Vec<Vec<u8>>,
        gathered: Vec<usize>,
    ) -> Result<Option<Turn>, Halt> {
        let state = &*net.worker().state;
        let turn = Turn { net: Rc::clone(net), task: fastrand::u64(..) };
        state.regions.tasks.lock().push(turn.task);
        let node = state.cluster.me();
        let incarnation = state.cluster.incarnation().unwrap_or(0);
        let record = Unfinished { task: turn.task, node, incarnation, request, gathered };
        let is_taken = turn.propose(map, record.stored_with(&Regions::of(map))).await?;
        Ok(is_taken.then_some(turn))
    }

    /// Proposes `settings` that were made from `map`; false if another change has come first.
    async fn propose(&self, map: &Metadata, settings: Settings) -> Result<bool, Halt> {
        let is_made = propose_change(&self.net, Change::Set(settings)).await.map_err(|_| Halt::Unknown)?;
        if !is_made {
            within(&self.net, RETRY_DELAY, self.net.worker().state.cluster.newer(map.version)).await;
        }
        Ok(is_made)
    }

    /// The present map and its record, unless another task has taken over.
    fn record(&self) -> Result<(Arc<Metadata>, Unfinished), Halt> {
        let map = self.net.worker().state.cluster.map();
        let record = Unfinished::of(&map).filter(|record| record.task == self.task).ok_or(Halt::Unknown)?;
        Ok((map, record))
    }

    /// Brings all keys of database `db` into one partition, for as long as the change lasts.
    pub(crate) async fn gather(&self, db: usize) -> Result<(), Halt> {
        let refused = |why| Halt::Refused(format!("database {db} has keys, and {why}"));
        let home = home_for(&self.net, db, b"").await.map_err(refused)?;
        loop {
            let (map, mut record) = self.record()?;
            let mut table = Regions::of(&map);
            enter(&mut table, db, b"", home).map_err(refused)?;
            if !record.gathered.contains(&db) {
                record.gathered.push(db);
            }
            if self.propose(&map, record.stored_with(&table)).await? {
                return await_keys(&self.net, db, b"", false).await.map_err(refused);
            }
        }
    }

    /// The settings that end the turn together with a change of the sharding of `resharded`, and the databases whose regions
    /// they dissolve.
    pub(crate) fn conclusion(&self, resharded: &[usize]) -> Result<(Settings, Vec<usize>), Halt> {
        let (map, mut record) = self.record()?;
        record.gathered.extend(resharded);
        Ok((record.ended_with(Regions::of(&map)), record.gathered))
    }

    /// Ends the turn without the change, and waits until the keys are back. A node that stops leaves the change to the others.
    pub(crate) async fn give_up(self) -> Result<(), Halt> {
        while !self.net.worker().state.cluster.is_closing() {
            let (map, record) = self.record()?;
            if self.propose(&map, record.ended_with(Regions::of(&map))).await? {
                // If the keys cannot move now, `moving.rs` moves them later.
                let _ = await_spread(&self.net, map.version, &record.gathered).await;
                return Ok(());
            }
        }
        Err(Halt::Unknown)
    }
}
