//! Carries out a step of a transaction: waits for its partitions, reserves them, and does its work in place.

use super::copy::{copy_keys, touch_keys, wanted_of};
use super::{Participant, is_unchanged, led, watch_epoch};
use crate::engine::admit::disk::{saves_key, saves_large_value};
use crate::engine::client::Client;
use crate::engine::context::RequestContext;
use crate::engine::keys::Routed;
use crate::engine::keys::tracking::Tracked;
use crate::engine::replay::{Replayer, ahead};
use crate::engine::table::needs::reach;
use crate::engine::{encoding, run, table};
use crate::state::keyspace::Held;
use crate::state::keyspace::partition::{DbKey, Partition, PartitionSet};
use crate::state::replication::effect;
use crate::state::transaction::{
    Answer, Call, CopiedKeys, End, Expect, Holder, Output, PartitionChange, Step, Stepped, TransactionId,
    Values, Wanted, Work,
};
use crate::state::warm::Access;
use crate::store::hasher::hash;
use crate::transaction::foresight::number_in;
use crate::transaction::replies::HeldReplies;
use crate::transaction::{Net, within};
use shoal_protocol::resp::{self, Proto};
use std::time::Duration;

/// Delay before the first in the queue looks at its partitions again, unless one is released before.
const FIRST_DELAY: Duration = Duration::from_millis(1);
/// Delay before the others do, to notice that they wait in vain.
const QUEUED_DELAY: Duration = Duration::from_millis(50);

/// How long a step that commits waits for its partitions, in ns. If its answer is lost, the coordinator has to ask for the
/// outcome of all that time, which is not remembered for long.
const COMMIT_PATIENCE_NS: u64 = 1_000_000_000;

/// What keeps a step from reserving its partitions.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Obstacle {
    /// A younger transaction, or one that waits for nobody.
    Younger,
    /// An older transaction, or something else that may be waiting for this one.
    Older,
}

/// Saves the large values that `step` will change for a snapshot that is being taken, while others go on.
pub(super) async fn help_snapshot(net: &Net, step: &Step) {
    for work in &step.work {
        if let Work::Apply(number, change) = work {
            for (db, key) in &change.keys {
                while let Some(delay) = saves_key(&net.worker().state, *number, *db, hash(key)) {
                    net.sleep(delay).await;
                }
            }
        }
        let Work::Call(call) = work else { continue };
        let Ok(row) = table::find(call.args.as_args()) else { continue };
        while row.command.may_change()
            && let Some(delay) =
                saves_large_value(&net.worker().state, call.db, row.command, call.args.as_args())
        {
            net.sleep(delay).await;
        }
    }
}

/// Decodes the large values that `step` will store, while others go on.
pub(super) async fn decode_ahead(net: &Net, step: &mut Step) -> Vec<ahead::Offer> {
    let mut offers = Vec::new();
    for work in &mut step.work {
        if let Work::Apply(_, change) = work
            && change.effects.len() >= ahead::MIN_BYTES
        {
            offers.extend(Box::pin(ahead::decode_lent(&net.worker().state, &mut change.effects)).await);
        }
    }
    offers
}

/// Reserves the partitions that `step` wants; an error is the answer to it.
pub(super) async fn reserve(net: &Net, step: &Step) -> Result<(), Answer> {
    if step.wanted.is_empty() {
        return Ok(());
    }
    let worker = net.worker();
    let cluster = &worker.state.cluster;
    let place = cluster.reserving.join_by_age(step.id, step.age, step.wanted);
    let (began_ns, mut behind_older_since_ns) = (cluster.now_ns(), None);
    loop {
        let (releases, is_first) = (cluster.releases(), place.is_first());
        let obstacle = match Participant::new(worker).try_reserve(step, is_first) {
            None => {
                net.give_way().await;
                continue;
            }
            Some(result) => result?,
        };
        let now_ns = cluster.now_ns();
        let mut delay = if is_first { FIRST_DELAY } else { QUEUED_DELAY };
        match obstacle {
            None => return Ok(()),
            _ if matches!(step.end, End::Commit { .. }) && now_ns - began_ns > COMMIT_PATIENCE_NS => {
                return Err(Answer::Busy);
            }
            Some(Obstacle::Younger) => behind_older_since_ns = None,
            Some(Obstacle::Older) => {
                let waited_ns = now_ns - *behind_older_since_ns.get_or_insert(now_ns);
                let left_ns = step.patience_ns.checked_sub(waited_ns).filter(|left_ns| *left_ns > 0);
                delay = delay.min(Duration::from_nanos(left_ns.ok_or(Answer::Busy)?));
            }
        }
        if is_first {
            within(net, delay, cluster.released(releases)).await;
        } else {
            within(net, delay, place.turn()).await;
        }
    }
}

impl<'w> Participant<'w> {
    /// Reserves the partitions of a step unless there is an obstacle; `None` if one is locked.
    fn try_reserve(&self, step: &Step, is_first: bool) -> Option<Result<Option<Obstacle>, Answer>> {
        let (state, now_ns) = (self.state(), self.now_ns());
        let mut held = self.enter(step.wanted.iter())?;
        // If the transaction ends later, its release waits for the locks held here.
        if state.cluster.reserving.is_cancelled(step.id) {
            return Some(Err(Answer::Refused));
        }
        let (regions, refiles) = step.under();
        let is_misfiled = || held.iter().any(|(_, partition)| partition.is_misfiled());
        if regions != state.keyspace.regions_version() || !refiles && is_misfiled() || !self.serves(&mut held)
        {
            return Some(Err(Answer::Elsewhere));
        }
        // Whoever holds transactions back may be waiting for a refiling.
        let is_held_back = step.held.is_empty() && !refiles && state.cluster.reserving.is_held_back(now_ns);
        let mut obstacle = (!is_first || is_held_back).then_some(Obstacle::Older);
        for (_, partition) in &held {
            let holder = partition.ledger().and_then(|ledger| ledger.holder());
            // An earlier attempt at the same request has ended, and its release is on its way.
            let is_earlier = |holder: Holder| holder.id.node == step.id.node && holder.age == step.age;
            if partition.is_paused || holder.is_some_and(|holder| holder.is_slow && !is_earlier(holder)) {
                return Some(Err(Answer::Slow));
            }
            let is_closing = partition.replication.as_ref().is_some_and(|own| own.is_closing);
            let by_age =
                holder.map(|holder| if holder.age > step.age { Obstacle::Younger } else { Obstacle::Older });
            obstacle = obstacle.max(by_age).max(is_closing.then_some(Obstacle::Older));
        }
        for (number, partition) in held.iter_mut().filter(|_| obstacle.is_none()) {
            let epoch = led(partition).map_or(0, |own| own.epoch);
            partition.with_ledger(|ledger| ledger.reserve(step.id, epoch, now_ns, step.age));
            partition.begin_undoable(*number, Some(step.id));
        }
        Some(Ok(obstacle))
    }

    /// Does the work of a step whose partitions are reserved, for `client`.
    pub(super) fn work(&mut self, step: Step, client: &mut Client, waited_ns: u64) -> Answer {
        let (worker, stats) = (self.worker, self.worker.stats());
        let (hits, misses) = (stats.hits.get(), stats.misses.get());
        let (mut held, (regions, _)) = (step.held, step.under());
        held.extend(&step.wanted);
        let mut stepped = Stepped { waited_ns, ..Stepped::default() };
        let done = worker.with_site(client, &mut resp::Output::default(), |context| {
            stepped.now_ms = step.now_ms.unwrap_or(context.clock.unix_ms);
            let mut running = Running {
                participant: self,
                context,
                id: step.id,
                regions,
                held,
                stepped: &mut stepped,
                replies: HeldReplies::default(),
            };
            step.work.into_iter().try_for_each(|work| running.work(work))
        });
        // They count at the client's node.
        (stepped.hits, stepped.misses) = (stats.hits.lower_to(hits), stats.misses.lower_to(misses));
        match done {
            Some(()) if step.end == End::Continue => Answer::Stepped(stepped),
            Some(()) => self
                .end_step((step.id, step.caller.client), held, step.end, stepped)
                .unwrap_or(Answer::Refused),
            None if stepped.has_failed => Answer::Stepped(stepped),
            None => Answer::Refused,
        }
    }

    /// Locks partitions that `id` has reserved; `None` if it has lost one. Others hold them only to see that.
    fn enter_own(&self, id: TransactionId, partitions: PartitionSet) -> Option<Held<'w>> {
        let held = loop {
            match self.enter(partitions.iter()) {
                Some(held) => break held,
                None => std::thread::yield_now(),
            }
        };
        held.iter().all(|(_, partition)| partition.is_led() && partition.is_undoable_by(id)).then_some(held)
    }

    /// Carries out the `end` of the last step of `id`, which has reserved `all` for `client`; `None` if one was lost.
    fn end_step(
        &mut self,
        (id, client): (TransactionId, u64),
        all: PartitionSet,
        end: End,
        stepped: Stepped,
    ) -> Option<Answer> {
        let mut held = self.enter_own(id, all)?;
        // A miss is an event without an effect. It waits for the outcome, too, or another attempt would repeat it.
        let has_changed = |partition: &Partition| {
            partition
                .uncommitted
                .as_ref()
                .is_some_and(|own| !own.effects.is_empty() || !own.events.is_empty())
        };
        let changed: PartitionSet =
            held.iter().filter(|(_, own)| has_changed(own)).map(|(number, _)| *number).collect();
        if !self.serves(&mut held) {
            return None;
        }
        let decider = match end {
            End::Commit { decider, epoch }
                if !changed.is_empty()
                    && self.commit_here((id, client), &mut held, changed, (decider, epoch), &stepped) =>
            {
                return Some(Answer::Concluded(stepped));
            }
            // Without a change there is nothing to decide.
            End::Commit { decider, .. } => Some(decider).filter(|_| !changed.is_empty()),
            End::Prepare { decider } => decider,
            End::Continue => unreachable!("that step does not end the transaction"),
        };
        for (number, partition) in &mut held {
            match decider {
                Some(decider) if decider == *number => self.tell(*number, partition, |_| {}),
                Some(decider) if changed.contains(*number) => {
                    self.prepare(id, (*number, partition), decider, client, |_| {})
                }
                _ => self.release_unchanged(id, *number, partition),
            }
        }
        let stepped =
            Stepped { changed: if decider.is_some() { changed } else { PartitionSet::default() }, ..stepped };
        Some(if decider.is_none() && matches!(end, End::Commit { .. }) {
            Answer::Concluded(stepped)
        } else {
            Answer::Stepped(stepped)
        })
    }

    /// Prepares what `id` has changed in a partition for `client`. `write` adds effects to that entry.
    pub(super) fn prepare(
        &mut self,
        id: TransactionId,
        (number, partition): (u8, &mut Partition),
        decider: u8,
        client: u64,
        write: impl FnOnce(&mut Vec<u8>),
    ) {
        let change = partition.uncommitted.as_mut().map(|own| own.take_change(client)).unwrap_or_default();
        self.tell(number, partition, |out| {
            effect::write_prepare(out, id, decider, &change);
            write(out);
        });
        let now_ns = self.now_ns();
        partition.with_ledger(|ledger| {
            ledger.release(id);
            ledger.keep(id, decider, change, now_ns);
        });
    }

    /// Releases a partition that `id` has only read. It may still have removed expired keys, which needs no decision.
    pub(super) fn release_unchanged(&mut self, id: TransactionId, number: u8, partition: &mut Partition) {
        let effects = partition.keep_changes(self.state());
        partition.with_ledger(|ledger| ledger.release(id));
        self.tell(number, partition, |out| out.extend(effects));
        self.let_go(partition);
    }
}

/// A step that is doing its work.
struct Running<'r, 'w, 'c> {
    participant: &'r mut Participant<'w>,
    context: &'r mut RequestContext<'w, 'c>,
    id: TransactionId,
    /// The version of the table of regions that the coordinator has.
    regions: u64,
    /// All partitions of this node that the transaction has reserved.
    held: PartitionSet,
    stepped: &'r mut Stepped,
    replies: HeldReplies,
}

impl<'w> Running<'_, 'w, '_> {
    /// Does a piece of work; `None` if the step cannot go on.
    fn work(&mut self, work: Work) -> Option<()> {
        // An importer that has been replaced may have begun this long ago.
        let client = &self.context.client;
        if client.is_importer() && self.context.state.import.refuses(client.author.client) {
            return None;
        }
        let output = match work {
            Work::Call(call) => self.call(&call)?,
            Work::Check(number, watched) => {
                let mut held = self.enter(PartitionSet::from_iter([number]))?;
                for watched in &watched {
                    held[0].1.dbs.get_mut(watched.db)?.waive_tombstone(&watched.key, self.id.run());
                }
                let epoch = watch_epoch(number, &held[0].1);
                let is_same = watched.iter().all(|watched| is_unchanged(&held[0].1, epoch, watched));
                if watched.is_empty() {
                    self.participant.await_all(&held[0].1);
                }
                self.leave(held);
                Some(Output::Unchanged(is_same))
            }
            Work::Copy { wanted, values, dbs } => Some(Output::Copies(self.copy(&wanted, &values, &dbs)?)),
            Work::Apply(number, change) => self.apply(number, change).map(|()| None)?,
            Work::Under { .. } => None,
            Work::Filing(number) => {
                Some(self.look(number, |own| Output::Filing(own.filing.has, own.filing.wanted))?)
            }
            Work::Leaving { partition, dbs, from } => {
                let keyspace = &self.context.state.keyspace;
                Some(self.look(partition, |own| {
                    Output::Leaving(own.leaving(partition, &keyspace.sharding(), dbs, from))
                })?)
            }
        };
        self.stepped.outputs.extend(output);
        Some(())
    }

    fn look(&mut self, number: u8, look: impl FnOnce(&Partition) -> Output) -> Option<Output> {
        let held = self.enter(PartitionSet::from_iter([number]))?;
        let output = look(&held[0].1);
        self.leave(held);
        Some(output)
    }

    fn enter(&self, partitions: PartitionSet) -> Option<Held<'w>> {
        let mut held = self.participant.enter_own(self.id, partitions)?;
        if self.regions != self.context.state.keyspace.regions_version() {
            return None;
        }
        held.iter_mut().flat_map(|(_, own)| &mut own.uncommitted).for_each(|own| own.is_running = true);
        Some(held)
    }

    /// Unlocks partitions, and sets their effects aside: other entries may be sent before the commit.
    fn leave(&mut self, held: Held) {
        for (number, mut partition) in held {
            let partition = &mut *partition;
            let (Some(own), Some(uncommitted)) = (&mut partition.replication, &mut partition.uncommitted)
            else {
                continue;
            };
            uncommitted.is_running = false;
            if !own.effects().is_empty() {
                uncommitted.take_effects(own.effects());
                self.stepped.changed.insert(number);
            }
        }
    }

    /// Has the clients that wait for `ready` keys served once their partitions are released.
    fn defer(&self, held: &mut Held, ready: Vec<DbKey>) {
        for (db, key) in ready {
            let number = self.context.state.keyspace.partition_of(db, &key);
            if let Some((_, partition)) = held.iter_mut().find(|(other, _)| *other == number) {
                partition.with_ledger(|ledger| ledger.defer(db, &key));
            }
        }
    }

    fn call(&mut self, call: &Call) -> Option<Option<Output>> {
        let (state, args) = (self.context.state, call.args.as_args());
        let row = table::find(args).ok().filter(|_| call.db < state.keyspace.max_databases())?;
        let mut partitions =
            reach(&state.keyspace.sharding(), call.db, state.keyspace.databases(), row.command, args);
        if table::is_whole(row.command) {
            // Other nodes do the rest.
            partitions = partitions.without(&partitions.without(&self.held));
        }
        let held = self.enter(partitions)?;
        (self.context.client.db, self.context.client.request.in_script) = (call.db, call.in_script);
        self.context.out.proto = if call.resp3 { Proto::Resp3 } else { Proto::Resp2 };
        let mut keys = self.context.keys(held, Routed::new());
        keys.set_time(self.stepped.now_ms);
        if table::is_whole(row.command) {
            keys.cover(partitions, u64::MAX);
        }
        let began_ns = self.context.clock.now_ns();
        let ran = keys.undoably(row.command, args, |keys| run::execute(self.context, row, args, keys));
        let result = ran.inspect_err(|refusal| self.context.out.error(refusal.text())).flatten();
        if state.warm.is_on() {
            state.warm.transactions.add(self.id, keys.take_waits());
        }
        let (mut held, ready) = keys.into_held_and_ready();
        self.defer(&mut held, ready);
        self.leave(held);
        self.context.clock.lap();
        let nanos = self.context.clock.now_ns() - began_ns;
        let reply = (call.expect == Expect::Reply).then(|| {
            let mut bytes = self.context.out.take_bytes();
            let room = || state.cluster.loads.room_of(self.id.node, state.cluster.now_ns());
            self.replies.add_for(row.command, &mut bytes, room);
            Output::Reply { bytes, nanos }
        });
        self.stepped.has_failed = match call.expect {
            Expect::Success => result.is_err(),
            Expect::Number(number) => self.context.out.contiguous().and_then(number_in) != Some(number),
            Expect::Reply | Expect::Nothing => false,
        };
        self.context.out.clear();
        (!self.stepped.has_failed).then_some(reply)
    }

    fn copy(&mut self, wanted: &Wanted, values: &Values, dbs: &[usize]) -> Option<CopiedKeys> {
        let (state, mut held) =
            (self.context.state, self.enter(PartitionSet::from_iter([wanted.partition]))?);
        let (partition, is_wanted) = (&mut *held[0].1, |db: usize| dbs.contains(&db));
        for db in dbs.iter().copied().filter(|db| state.is_warming(*db)) {
            for key in
                wanted.keys.iter().filter(|key| state.keyspace.partition_of(db, key) == wanted.partition)
            {
                let fetches = &mut self.context.client.request.fetches;
                partition.load((state, self.context.stats), (db, key), self.stepped.now_ms, fetches);
                partition.admit(state, (db, key), Access::Read, fetches).ok()?;
            }
        }
        let keys = wanted_of(partition, wanted, is_wanted);
        if !wanted.reads.no_touch {
            touch_keys(state, partition, wanted, self.stepped.now_ms);
        }
        let copies = copy_keys(partition, wanted, &keys, is_wanted, values, &encoding::limits(state));
        if let Some(Tracked { tracker, .. }) = &self.context.client.tracking {
            wanted.keys.iter().for_each(|key| state.tracking.remember(partition, key, tracker.reader()));
        }
        self.leave(held);
        Some(copies)
    }

    fn apply(&mut self, number: u8, mut change: PartitionChange) -> Option<()> {
        let (state, stats) = (self.context.state, self.context.stats);
        let (_, partition) = self.enter(PartitionSet::from_iter([number]))?.pop()?;
        let (mut replayer, mut ready, events) =
            (Replayer::new(state), Vec::new(), std::mem::take(&mut change.events));
        (replayer.author, replayer.records) =
            (self.context.client.author, partition.is_syncing() || partition.is_followed());
        let mut partition = replayer.change(state, stats, number, partition, &change, &mut ready)?;
        partition.uncommitted.as_mut()?.events.extend(events);
        let debts = if state.warm.is_on() {
            super::warm::debts_of(state, number, &mut partition, &change)
        } else {
            Vec::new()
        };
        if !replayer.records {
            *partition.replication.as_mut()?.effects() = change.effects;
        }
        debts.into_iter().for_each(|debt| super::warm::owe(state, self.id, &mut partition, debt));
        let mut held = Held::from_iter([(number, partition)]);
        self.defer(&mut held, ready);
        self.leave(held);
        Some(())
    }
}
