//! The order of a pipeline's requests to different nodes, which are otherwise all sent at once.
//!
//! A request that announces something, such as a push, must not take effect before an earlier change on another
//! node: a client that reads "job 7 is queued" looks for the job at once. Such a request goes into a later *wave*, and a
//! wave is sent once the one before is answered. So a pipeline that stores a thousand jobs and queues each takes two
//! round trips. Changes by the same command count as bulk loading, which does not wait.
//!
//! A script may turn out to use any key. What follows a forwarded one waits for it, unless it goes to the same node,
//! which keeps the order, or is the same script again.
//!
//! Invariant: the requests for one partition never go into an earlier wave than one before them.

use super::distributed::{Distributed, runs_script};
use super::forwarded::{Forwarded, Target};
use super::redirect;
use crate::cluster::metadata::NodeId;
use crate::engine::context::RequestContext;
use crate::engine::table::command::{Spread, flag};
use crate::engine::table::facts::Fact;
use crate::engine::table::{self, Row};
use crate::state::cluster::Route;
use crate::state::keyspace::Held;
use crate::state::keyspace::partition::PartitionSet;
use hashbrown::HashMap;
use shoal_protocol::resp::Args;

/// What the forwarded requests of a batch mean for those that follow.
#[derive(Default)]
pub(crate) struct Waves(Option<Box<Order>>);

#[derive(Default)]
struct Order {
    /// The latest wave of each partition that has requests beyond the first.
    deferred: HashMap<u8, u16>,
    /// The changes among the first `seen` requests, by the number of their command.
    changes: HashMap<usize, Changes>,
    seen: usize,
    /// What all forwarded scripts have in common, if there are any: their fingerprint, their node.
    scripts: Option<(Option<u64>, Option<NodeId>)>,
}

/// The forwarded changes of one command.
#[derive(Default)]
struct Changes {
    last_wave: u16,
    partitions: PartitionSet,
}

/// When a request may run.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Turn {
    /// At once.
    Now,
    /// As a forwarded request of this wave.
    InWave(u16),
    /// Once all earlier requests are answered.
    Afterwards,
}

impl Waves {
    /// Records that a request was forwarded in a later `wave` than the first.
    pub(super) fn note_deferred(&mut self, partition: u8, wave: u16) {
        self.0.get_or_insert_default().deferred.insert(partition, wave);
    }

    /// Records that a request, which may be a script, was forwarded by this `route`.
    pub(super) fn note_forwarded(&mut self, row: &Row, args: Args, route: Route) {
        let Some(called) = Distributed::called(row, args) else { return };
        let node = if let Route::At(node) = route { Some(node) } else { None };
        let common = self.0.get_or_insert_default().scripts.get_or_insert((Some(called), node));
        *common = (common.0.filter(|other| *other == called), common.1.filter(|other| Some(*other) == node));
    }
}

impl Order {
    /// The first wave in which a request that announces something comes after the `forwarded` changes.
    fn wave_of_signal(&mut self, forwarded: &[Forwarded], row: &Row, held: &Held) -> u16 {
        for request in &forwarded[std::mem::replace(&mut self.seen, forwarded.len())..] {
            for part in request.parts.iter().filter(|part| !part.is_repeatable) {
                for other in part.requests.iter().filter_map(|args| table::find(args.as_args()).ok()) {
                    let changes = self.changes.entry(other.id).or_default();
                    changes.last_wave = changes.last_wave.max(request.wave);
                    match part.target {
                        Target::Partition(partition) => changes.partitions.insert(partition),
                        Target::Partitions(_) | Target::Node(_) => changes.partitions = PartitionSet::ALL,
                    }
                }
            }
        }
        // A partition takes its requests in order.
        let own: PartitionSet = held.iter().map(|(number, _)| *number).filter(|_| held.len() == 1).collect();
        let before = self.changes.iter().filter(|(id, changes)| **id != row.id && changes.partitions != own);
        before.map(|(_, changes)| changes.last_wave.saturating_add(1)).max().unwrap_or(0)
    }
}

/// When a request for the `held` partitions may run, if earlier ones of its batch were forwarded.
pub(super) fn turn(context: &mut RequestContext, row: &Row, args: Args, held: &Held) -> Turn {
    let (command, client) = (row.command, &mut *context.client);
    let is_signal = command.flags.has(flag::SIGNAL);
    if client.pipeline.waves.0.is_none() && !is_signal {
        return Turn::Now;
    }
    // The waves are by partition.
    if !context.state.keyspace.is_sharded_as(&client.pipeline.sharding) {
        return Turn::Afterwards;
    }
    let is_redirected = redirect::is_redirected(context.state, client);
    let order = client.pipeline.waves.0.get_or_insert_default();
    if let Some((called, node)) =
        order.scripts.filter(|_| !held.is_empty() || table::is_whole(command) || runs_script(command))
    {
        let is_same = called.is_some() && called == Distributed::called(row, args);
        if !is_same
            && node.is_none_or(|node| held.is_empty() || context.state.cluster.route(held) != Route::At(node))
        {
            return Turn::Afterwards;
        }
    }
    let signal = if is_signal { order.wave_of_signal(&client.pipeline.forwarded, row, held) } else { 0 };
    if signal == 0 && order.deferred.is_empty() {
        return Turn::Now;
    }
    let is_plain = !command.flags.any(flag::SCRIPT.or(flag::BLOCKING))
        && matches!(command.spread, Spread::Apart | Spread::Together | Spread::Keys(..))
        && ![Fact::Watches, Fact::Transfers, Fact::Subscribes].into_iter().any(|fact| command.is(fact))
        && !is_redirected;
    match **held {
        [(partition, _)] if is_plain => {
            match signal.max(order.deferred.get(&partition).copied().unwrap_or(0)) {
                0 => Turn::Now,
                u16::MAX => Turn::Afterwards,
                wave => Turn::InWave(wave),
            }
        }
        _ => Turn::Afterwards,
    }
}
