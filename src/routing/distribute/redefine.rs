//! Changes of the sharding, the caches or the upstream mode, in a cluster. No key may be written until all nodes know
//! of the change.
//!
//! To change the sharding of a database with keys, these are first gathered into a region with the empty prefix. While
//! that has all keys, the directive has no effect on where they lie, and can be changed safely. Such a change, like the
//! drop of a cache, takes several steps. So it first takes the cluster's turn (`regions/turn.rs`), and another node
//! finishes it if this one cannot.

use crate::broadcast::settings;
use crate::cluster::metadata;
use crate::cluster::regions::is_table;
use crate::cluster::unfinished::{Sighting, Unfinished};
use crate::engine::client::Client;
use crate::engine::error::CmdError;
use crate::engine::keys::Routed;
use crate::engine::place::distributed::Distributed;
use crate::engine::run;
use crate::engine::table::facts::Fact;
use crate::engine::table::inspect::{Concerned, Redefinition};
use crate::engine::table::{self, Row};
use crate::regions::turn::{self, Halt, Turn};
use crate::routing::{PendingRequest, network};
use crate::state::keyspace::Held;
use crate::state::keyspace::resharding::not_empty;
use crate::state::warm::switch::Switch;
use crate::state::{State, unix_ms};
use crate::transaction::coordinator::{Coordinator, Outcome};
use crate::transaction::{Net, within};
use crate::worker::Worker;
use shoal_protocol::resp::{Args, Output, OwnedArgs, Proto};
use std::any::Any;
use std::future::poll_fn;
use std::rc::Rc;
use std::time::Duration;

/// How often a node checks whether it has to finish a change that is under way.
const TAKE_OVER_INTERVAL: Duration = Duration::from_millis(100);

impl PendingRequest<'_> {
    /// Runs a command that changes the sharding, the caches or the upstream mode.
    pub(super) async fn redefine_databases(
        &mut self,
        row: &'static Row,
        args: Args<'_>,
        how: Redefinition,
    ) -> Vec<u8> {
        let net = network::of(self.worker);
        let proto = self.request.caller.proto;
        let change = Redefining { net: &net, client: &mut *self.client, proto, row, args, how, turn: None };
        let outcome = change.run().await;
        self.reply_of(outcome)
    }
}

/// Finishes the changes whose nodes or connections are gone, as long as this node runs.
pub(crate) async fn finish_abandoned(worker: Rc<Worker>) {
    let net = network::of(&worker);
    let cluster = &worker.state.cluster;
    let mut sighting = Sighting::default();
    loop {
        let map = cluster.map();
        let Some(record) = Unfinished::of(&map) else {
            cluster.newer(map.version).await;
            continue;
        };
        if cluster.is_up_to_date(&map) {
            sighting.note(&record, &map, unix_ms());
        }
        if let Some(turn) = Turn::take_over(&net, &map, &record).await {
            let is_recent = sighting.is_recent(&record, unix_ms());
            resume(&net, turn, &record.request, &map.name(record.node), is_recent).await;
        }
        within(&net, TAKE_OVER_INTERVAL, cluster.newer(map.version)).await;
    }
}

/// Runs the `request` that node `name` has left unfinished, and logs what its client would have been told. A cache is
/// dropped only if the request `is_recent`.
async fn resume(net: &Net, turn: Turn, request: &[Vec<u8>], name: &str, is_recent: bool) {
    let words = OwnedArgs::from_iter(request);
    let args = words.as_args();
    let row = if request.is_empty() { None } else { table::find(args).ok() };
    let Some((row, how)) = row.and_then(|row| Some((row, row.command.redefinition(args)?))) else {
        tracing::warn!(
            "a change of the sharding that node {name} has begun is undone, as its command also had a password or a \
             directive of that node alone. Send it again"
        );
        // After a failure, the record is still there for the next attempt.
        let _ = turn.give_up().await;
        return;
    };
    let command = request.join(&b' ').escape_ascii().to_string();
    if row.is(Fact::DropsCache) && !is_recent {
        tracing::warn!(
            "`{command}`, which node {name} has begun, is given up, as the cache may have been defined anew since. If it is \
             still to go, send the command again"
        );
        let _ = turn.give_up().await;
        return;
    }
    tracing::info!("node {name} has not finished `{command}`, so this node does");
    let client = &mut Client::detached(&net.worker().state);
    match (Redefining { net, client, proto: Proto::Resp2, row, args, how, turn: Some(turn) }).run().await {
        Outcome::Answered(reply) if reply.starts_with(b"-") => {
            tracing::warn!("`{command}` has failed: {}", reply[1..].trim_ascii_end().escape_ascii());
        }
        Outcome::Answered(_) => tracing::info!("`{command}` is finished"),
        Outcome::Unserved(_) => tracing::warn!("`{command}` has failed, as not all partitions are served"),
        Outcome::Unknown | Outcome::Waits { .. } => {}
    }
}

/// A change of the sharding, the caches or the upstream mode that is in progress.
struct Redefining<'a> {
    net: &'a Net,
    client: &'a mut Client,
    proto: Proto,
    row: &'static Row,
    args: Args<'a>,
    how: Redefinition,
    /// Set while the cluster's record names this change.
    turn: Option<Turn>,
}

/// A lock on all partitions, taken when the change can be made without moving a key.
struct Frozen {
    /// `None` if the request changes nothing.
    _reservation: Option<Box<dyn Any>>,
    /// The databases whose sharding changes.
    resharded: Vec<usize>,
}

impl Redefining<'_> {
    async fn run(mut self) -> Outcome {
        let outcome = match self.change().await {
            Ok(Outcome::Unknown) | Err(Halt::Unknown) => return Outcome::Unknown,
            Ok(outcome) => outcome,
            Err(Halt::Refused(why)) => self.error(&(self.how.refusal)(self.args, &why)),
        };
        // Give up the turn before replying. While it is recorded, another node may still make the change, so a refusal
        // could be wrong.
        if let Some(turn) = self.turn
            && turn.give_up().await.is_err()
        {
            return Outcome::Unknown;
        }
        outcome
    }

    async fn change(&mut self) -> Result<Outcome, Halt> {
        loop {
            self.take_turn().await?;
            if self.row.is(Fact::DropsCache) {
                match self.flush_cache().await {
                    Outcome::Answered(reply) if !reply.starts_with(b"-") => {}
                    failure => return Ok(failure),
                }
            }
            if let Some(frozen) = self.freeze().await?
                && let Some(outcome) = self.apply(frozen).await?
            {
                return Ok(outcome);
            }
        }
    }

    fn concerned(&self) -> Option<Concerned> {
        (self.how.concerned)(&self.net.worker().state, self.args)
    }

    /// Waits for earlier changes, and takes the turn if this one has several steps. Until the earlier ones are finished, the
    /// directives do not tell whether there is anything left to do.
    async fn take_turn(&mut self) -> Result<(), Halt> {
        while self.turn.is_none() {
            let reshards = self.concerned().is_some_and(|dbs| !dbs.resharded.is_empty());
            let map = turn::await_free(self.net, reshards || (self.how.names_sharding)(self.args)).await?;
            let Some(dbs) = self.concerned() else { break };
            if dbs.resharded.is_empty() && !self.row.is(Fact::DropsCache) {
                break;
            }
            self.turn = Turn::take(self.net, &map, self.request_for_others()).await?;
        }
        Ok(())
    }

    /// The command to record, so that another node can finish the change. It is empty if the command is specific to this node,
    /// or has a password, which the metadata must not hold in clear.
    fn request_for_others(&self) -> Vec<Vec<u8>> {
        let has_secret = (0..self.args.len()).any(|at| (self.row.command.inspect.is_secret)(self.args, at));
        if has_secret || !(self.how.is_same_everywhere)(self.args) {
            return Vec::new();
        }
        self.args.iter().map(<[u8]>::to_vec).collect()
    }

    async fn flush_cache(&mut self) -> Outcome {
        let flush = OwnedArgs::from_iter([&self.args[0], b"FLUSH", &self.args[2], b"LOCAL"]);
        let row = table::find(flush.as_args()).expect("a command");
        let request = Distributed::single(row, flush.as_args());
        Coordinator::of(self.net, self.client, self.proto).run(&request, false).await
    }

    /// Gathers the keys that would move, and locks all partitions. `None` if that needs the turn after all.
    async fn freeze(&mut self) -> Result<Option<Frozen>, Halt> {
        let net = self.net;
        let state = &*self.net.worker().state;
        let mut gathered = Vec::new();
        loop {
            let Some(dbs) = self.concerned() else {
                return Ok(Some(Frozen { _reservation: None, resharded: Vec::new() }));
            };
            if self.turn.is_none() && !dbs.resharded.is_empty() {
                return Ok(None);
            }
            for db in dbs.upstream.gathered.iter().copied() {
                crate::regions::spread_automatic(net, db, "it has been in warm mode").await?;
            }
            crate::upstream::warm::drain(net, dbs.upstream.to_proxy).await?;
            let empty = must_be_empty(state, &dbs);
            let reserved = Coordinator::of(net, self.client, self.proto).freeze_empty(&empty).await?;
            let reservation = match reserved {
                Ok(reservation) => reservation,
                Err(db) if dbs.upstream.to_warm.contains(&db) => return Err(Switch::not_empty(db).into()),
                Err(db) => {
                    let may_move = !dbs.switched.contains(&db) && !state.is_warming(db);
                    match &self.turn {
                        Some(turn) if may_move && !gathered.contains(&db) => turn.gather(db).await?,
                        _ => return Err(not_empty(db).into()),
                    }
                    gathered.push(db);
                    continue;
                }
            };
            // Another change may have come first.
            if self.concerned().is_none_or(|now| now == dbs && must_be_empty(state, &now) == empty) {
                return Ok(Some(Frozen {
                    _reservation: Some(Box::new(reservation)),
                    resharded: dbs.resharded,
                }));
            }
        }
    }

    /// Runs the command, and waits until the keys are where they belong. Returns `None` if the cluster has rejected the change
    /// because the table of regions has changed meanwhile.
    async fn apply(&mut self, frozen: Frozen) -> Result<Option<Outcome>, Halt> {
        let worker = self.net.worker();
        let row = self.row;
        let args = self.args;
        let conclusion = self.turn.as_ref().map(|turn| turn.conclusion(&frozen.resharded)).transpose()?;
        let (ending, dissolved) = conclusion.unwrap_or_default();
        let mut out = Output::new(self.proto);
        worker.state.regions.with_ending(self.client.shared.id, ending, || {
            worker.with_site(self.client, &mut out, |context| {
                run::command(context, row, args, &mut context.keys(Held::new(), Routed::new()));
            });
        });
        let asked = std::mem::take(&mut self.client.conditions.asked);
        let ending = asked
            .iter()
            .find(|proposal| proposal.settings.iter().any(|(setting, _)| is_table(setting)))
            .cloned();
        if !settings::agreed(worker, asked).await {
            return Err(Halt::Unknown);
        }
        let Some(ending) = ending else { return Ok(Some(Outcome::Answered(out.take_bytes()))) };
        let Some(metadata::Outcome::Set(version)) = poll_fn(|task| ending.poll(task)).await else {
            settings::revert(&worker.state).await;
            return Ok(None);
        };
        drop(frozen);
        self.turn = None;
        Ok(Some(match turn::await_spread(self.net, version, &dissolved).await {
            Ok(()) => Outcome::Answered(out.take_bytes()),
            Err(why) => self.error(&CmdError::with(format!("ERR the sharding is changed, but {why}"))),
        }))
    }

    /// Counts an `error`, and makes it the reply.
    fn error(&mut self, error: &CmdError) -> Outcome {
        let mut out = Output::new(self.proto);
        self.net.worker().with_site(self.client, &mut out, |context| context.answer_error(error));
        Outcome::Answered(out.take_bytes())
    }
}

/// The databases that must have no keys for a change.
fn must_be_empty(state: &State, dbs: &Concerned) -> Vec<usize> {
    let would_move = |db: &&usize| !state.keyspace.is_gathered(**db);
    dbs.switched
        .iter()
        .chain(&dbs.upstream.to_warm)
        .chain(dbs.resharded.iter().filter(would_move))
        .copied()
        .collect()
}
