//! Changes of the sharding, the caches or the upstream mode, in a cluster. No key may be written until all nodes know of them.
//!
//! A database with keys changes its sharding by way of a region with the empty prefix: while that has all keys, the directive
//! does not matter.

use crate::broadcast::settings;
use crate::engine::keys::Routed;
use crate::engine::place::distributed::Distributed;
use crate::engine::run;
use crate::engine::table::facts::Fact;
use crate::engine::table::inspect::{Concerned, Redefinition};
use crate::engine::table::{self, Row};
use crate::ordered::ColdSort;
use crate::regions;
use crate::routing::{PendingRequest, network};
use crate::state::State;
use crate::state::keyspace::Held;
use crate::state::keyspace::resharding::not_empty;
use crate::state::warm::switch::Switch;
use crate::transaction::coordinator::Coordinator;
use crate::worker::Worker;
use shoal_protocol::resp::{Args, Output, OwnedArgs};

impl PendingRequest<'_> {
    /// Runs a command that makes such a change.
    pub(super) async fn redefine_databases(
        &mut self,
        row: &'static Row,
        args: Args<'_>,
        how: Redefinition,
    ) -> Vec<u8> {
        let (worker, mut out) = (self.worker, Output::new(self.request.proto));
        if row.is(Fact::DropsCache) {
            let flush = OwnedArgs::from_iter([&args[0], b"FLUSH", &args[2], b"LOCAL"]);
            let row = table::find(flush.as_args()).expect("a command");
            let reply = self.run_distributed(&mut Distributed::single(row, flush.as_args())).await;
            if reply.starts_with(b"-") {
                return reply;
            }
        }
        let mut gathered = Vec::new();
        let frozen = self.freeze(|| (how.concerned)(&worker.state, args), &mut gathered).await;
        worker.with_site(self.client, &mut out, |context| match &frozen {
            Ok(_) => run::command(context, row, args, &mut context.keys(Held::new(), Routed::new())),
            Err(why) => context.answer_error(&(how.refusal)(args, why)),
        });
        let asked = std::mem::take(&mut self.client.conditions.asked);
        if !settings::agreed(worker, asked).await {
            return self.counted_unknown();
        }
        let is_done = frozen.map(drop).is_ok();
        for db in gathered {
            if let (Err(why), true) = (regions::remove(&network::of(worker), db, b"").await, is_done) {
                return self.counted(format!("-ERR the sharding is changed, but {why}\r\n").into_bytes());
            }
        }
        out.take_bytes()
    }

    /// Reserves all partitions at a moment when the change that `concerned` tells of moves no key; nothing if there is no
    /// change. Notes the databases whose keys a region has `gathered` for that.
    async fn freeze<C: Fn() -> Option<Concerned>>(
        &mut self,
        concerned: C,
        gathered: &mut Vec<usize>,
    ) -> Result<Option<impl Sized + use<C>>, String> {
        let (state, net, mut is_saved) = (&*self.worker.state, network::of(self.worker), false);
        loop {
            let Some(dbs) = concerned() else { return Ok(None) };
            crate::upstream::warm::drain(&net, dbs.upstream.to_proxy).await?;
            let empty = must_be_empty(state, &dbs);
            let mut coordinator = Coordinator::new(&net, self.client, self.request.proto, None);
            let frozen = match coordinator.freeze_empty(&empty).await? {
                Ok(frozen) => frozen,
                Err(db) if dbs.upstream.to_warm.contains(&db) => return Err(Switch::not_empty(db)),
                Err(db) if dbs.switched.contains(&db) || state.is_warming(db) || gathered.contains(&db) => {
                    return Err(not_empty(db));
                }
                Err(db) => {
                    let added = regions::add(&net, db, b"").await;
                    gathered.push(db);
                    added.map_err(|why| format!("database {db} has keys, and {why}"))?;
                    continue;
                }
            };
            // Keys that a snapshot still has in these databases would not fit the new sharding.
            if !is_saved && !empty.is_empty() && state.relies_on_snapshots() {
                drop(frozen);
                save(self.worker)
                    .await
                    .map_err(|why| format!("the cluster has to save first, and cannot: {why}"))?;
                is_saved = true;
                continue;
            }
            // Another change may have come first.
            if concerned().is_none_or(|now| must_be_empty(state, &now) == empty) {
                gathered.extend(dbs.resharded.iter().filter(|db| !empty.contains(db)));
                gathered.cold_sort();
                gathered.dedup();
                return Ok(Some(frozen));
            }
        }
    }
}

/// The databases that must have no keys for a change.
fn must_be_empty(state: &State, dbs: &Concerned) -> Vec<usize> {
    let sharding = state.keyspace.sharding();
    let would_move = |db: &&usize| !sharding.whole(**db).is_some_and(|whole| whole.is_complete());
    dbs.switched
        .iter()
        .chain(&dbs.upstream.to_warm)
        .chain(dbs.resharded.iter().filter(would_move))
        .copied()
        .collect()
}

/// Has the cluster save a snapshot.
pub(crate) async fn save(worker: &Worker) -> Result<(), String> {
    let (answer, outcome) = tokio::sync::oneshot::channel();
    worker.state.snapshots.requests.send(Box::new(|outcome| drop(answer.send(outcome))));
    outcome.await.unwrap_or_else(|_| Err("the node stops".into()))
}
