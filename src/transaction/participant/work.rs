//! Does the work of a transaction, undoably: on the partitions of a participant, or on a coordinator's copies of them.

use super::affected;
use super::copy::{are_small, copy_keys, touch_keys, wanted_of};
use crate::engine::client::Client;
use crate::engine::error::{REPLY_TOO_LARGE, TAKES_TOO_MUCH};
use crate::engine::keys::Routed;
use crate::engine::keys::tracking::Tracked;
use crate::engine::place::distributed::is_bulk_write;
use crate::engine::place::pops;
use crate::engine::replay::Replayer;
use crate::engine::run::blocking::behind;
use crate::engine::table::needs::{Needs, is_keyless, needs, reach};
use crate::engine::table::uses::uses;
use crate::engine::{encoding, run, table};
use crate::memory;
use crate::state::State;
use crate::state::keyspace::Held;
use crate::state::keyspace::partition::{DbKey, Partition, PartitionSet};
use crate::state::replication::Waits;
use crate::state::transaction::{
    Answer, Call, Caller, Event, Expect, Output, PartitionChange, Stepped, TransactionId, Values, Wanted,
    WatchedKey, Work,
};
use crate::state::warm::Access;
use crate::transaction::foresight::number_in;
use crate::transaction::messages::has_boundaries;
use crate::transaction::replies::HeldReplies;
use crate::worker::Worker;
use shoal_protocol::resp::{self, Proto};

/// Runs pieces of work, and collects their results.
pub(in crate::transaction) struct Runner {
    id: TransactionId,
    /// Stands in for the transaction's client.
    pub(crate) client: Client,
    out: resp::Output,
    replies: HeldReplies,
    /// See [`Work::Combined`].
    is_combined: bool,
    /// See [`Work::Divisible`].
    pub(crate) is_divisible: bool,
    /// Whether it has copied a key that a client caches, in order to change it.
    pub(crate) has_copied_cached: bool,
    /// Whether a command has been refused for lack of memory.
    has_lacked_memory: bool,
    pub(crate) stepped: Stepped,
    /// What the results have to wait for.
    pub(crate) waits: Waits,
}

impl Runner {
    /// A runner for transaction `id`. It is boxed, as futures hold it.
    pub(in crate::transaction) fn new(state: &State, id: TransactionId, caller: &Caller) -> Box<Runner> {
        Box::new(Runner {
            id,
            client: Client::for_participant(state, id.node, caller),
            out: resp::Output::default(),
            replies: HeldReplies::default(),
            is_combined: false,
            is_divisible: false,
            has_copied_cached: false,
            has_lacked_memory: false,
            stepped: Stepped::default(),
            waits: Waits::default(),
        })
    }

    /// Sets the time against which TTLs are checked: the present, unless the coordinator has `fixed` it.
    pub(in crate::transaction) fn set_time(&mut self, worker: &Worker, fixed: Option<i64>) {
        let clock = &mut worker.buffers.borrow_mut().clock;
        clock.sync();
        self.stepped.now_ms = fixed.unwrap_or(clock.unix_ms);
    }

    /// Notes that the replies so far have been passed on.
    pub(in crate::transaction) fn forget_replies(&mut self) {
        self.replies = HeldReplies::default();
    }

    /// Whether a command or its reply has not fit.
    pub(super) fn lacks_memory(&self) -> bool {
        self.has_lacked_memory || self.replies.has_dropped
    }

    /// Whether others have much memory, beside its replies and what its transaction has changed in the `held` partitions.
    pub(super) fn is_crowded_out(&self, held: &Held) -> bool {
        let claims = held.iter().filter_map(|(_, partition)| partition.claim(self.id));
        let changed_bytes: usize = claims.map(|claim| claim.permit.bytes()).sum();
        memory::is_taken_by_others(self.replies.bytes() + changed_bytes)
    }

    /// The partitions that `work` needs, on a node where its transaction has locks in the `locked` ones. Also returns where
    /// the keys of its command lie, for a caller that holds just those partitions.
    pub(in crate::transaction) fn locate(
        state: &State,
        work: &Work,
        locked: PartitionSet,
    ) -> (PartitionSet, Routed) {
        let partitions = match work {
            Work::Call(call) => return locate_call(state, call, locked).unwrap_or_default(),
            Work::Under { .. } | Work::Combined | Work::Divisible | Work::RequireUnawaited { .. } => {
                PartitionSet::default()
            }
            Work::Check(partition, _)
            | Work::Require(partition, _)
            | Work::Defer(partition, _)
            | Work::Apply(partition, _)
            | Work::Filing(partition)
            | Work::Leaving { partition, .. }
            | Work::Copy { wanted: Wanted { partition, .. }, .. } => PartitionSet::from_iter([*partition]),
        };
        (partitions, Routed::new())
    }

    /// Does a piece of `work` on its partitions, which are `held` and undoable. `routed` is empty, or what
    /// [`Runner::locate`] has returned. An error is the answer to its step.
    pub(in crate::transaction) fn work<'h>(
        &mut self,
        worker: &'h Worker,
        held: &mut Held<'h>,
        work: Work,
        routed: Routed,
    ) -> Result<(), Answer> {
        let state = &*worker.state;
        // The transaction may come from an importer that has been replaced since it began.
        if self.client.is_importer() && state.import.refuses(self.client.author.client) {
            return Err(Answer::Refused);
        }
        if self.is_combined && disturbs_blocked(state, held, &work) {
            return Err(Answer::Refused);
        }
        let output = match work {
            Work::Call(call) => self.call(worker, held, &call, routed, false),
            Work::Defer(_, call) => self.call(worker, held, &call, routed, true),
            Work::Check(number, watched) => {
                Ok(Some(Output::Unchanged(self.check(number, &mut held[0].1, &watched))))
            }
            Work::Require(number, watched) if self.check(number, &mut held[0].1, &watched) => Ok(None),
            Work::Require(..) => Err(Answer::Changed),
            Work::Combined => {
                self.is_combined = true;
                Ok(None)
            }
            Work::Divisible => {
                self.is_divisible = true;
                Ok(None)
            }
            Work::Copy { wanted, values, dbs } => {
                self.copy(worker, &mut held[0].1, &wanted, &values, &dbs).map(Some)
            }
            Work::Apply(_, change) => self.apply(worker, held, change).map(|()| None),
            Work::Under { .. } | Work::RequireUnawaited { .. } => Ok(None),
            Work::Filing(_) => Ok(Some(Output::Filing(held[0].1.filing.has, held[0].1.filing.wanted))),
            Work::Leaving { partition, dbs, from } => {
                Ok(Some(Output::Leaving(held[0].1.leaving(partition, &state.keyspace.sharding(), dbs, from))))
            }
        };
        for (number, partition) in held {
            if partition.set_effects_aside() {
                self.stepped.changed.insert(*number);
            }
        }
        self.stepped.outputs.extend(output?);
        Ok(())
    }

    /// Runs a command. One that `is_committed` cannot be refused, so it runs even if a region is about to move its
    /// keys.
    fn call<'h>(
        &mut self,
        worker: &'h Worker,
        held: &mut Held<'h>,
        call: &Call,
        routed: Routed,
        is_committed: bool,
    ) -> Result<Option<Output>, Answer> {
        let state = &*worker.state;
        let stats = worker.stats();
        let args = call.args.as_args();
        let row = table::find_sent(args).map_err(|_| Answer::Refused)?;
        if call.db >= state.keyspace.max_databases() {
            return Err(Answer::Refused);
        }
        self.client.db = call.db;
        self.client.request.in_script = call.in_script;
        self.out.proto = if call.resp3 { Proto::Resp3 } else { Proto::Resp2 };
        let hits = stats.hits.get();
        let misses = stats.misses.get();
        let mut was_refused = false;
        let (result, nanos) = worker.with_site_in_batch(&mut self.client, &mut self.out, |context| {
            let mut keys = context.keys(std::mem::take(held), routed);
            keys.set_time(self.stepped.now_ms);
            if is_committed {
                keys.pin();
            } else if table::is_whole(row.command) {
                keys.cover(keys.held_set(), u64::MAX);
            }
            let began_ns = context.clock.now_ns();
            let execute = |keys: &mut _| run::execute(context, row, args, keys);
            let ran = if !is_committed {
                keys.undoably(row.command, args, execute)
            } else if self.replies.is_full() && pops(row.command) {
                // There is no memory to send the popped elements, and a committed pop cannot be undone.
                Err(TAKES_TOO_MUCH)
            } else {
                Ok(keys.holding_events(execute))
            };
            was_refused = ran.is_err();
            let result = ran.inspect_err(|refusal| context.out.error(refusal.text())).flatten();
            if state.warm.is_on() {
                state.warm.transactions.add(self.id, keys.take_waits());
            }
            let (partitions, ready) = keys.into_held_and_ready();
            *held = partitions;
            serve_at_release(state, held, ready);
            context.clock.lap();
            (result, context.clock.now_ns() - began_ns)
        });
        if row.command.may_change() && has_boundaries(state) {
            let changes = held.iter_mut().filter_map(|(_, partition)| partition.uncommitted.as_mut());
            changes.for_each(|uncommitted| uncommitted.events.push(Event::boundary()));
        }
        // Hits and misses are counted at the client's node, so take them out of this node's statistics.
        self.stepped.hits += stats.hits.lower_to(hits);
        self.stepped.misses += stats.misses.lower_to(misses);
        if !is_committed && let Err(error) = &result {
            super::warm::abort_if_refused(row.command, error).inspect_err(|_| self.out.clear())?;
        }
        if let Err(error) = &result {
            self.has_lacked_memory |= *error == TAKES_TOO_MUCH || *error == REPLY_TOO_LARGE;
        }
        // Other nodes may have done their part of it.
        if was_refused && !is_committed && is_bulk_write(row.command) {
            self.out.clear();
            return Err(if self.is_combined { Answer::NoMemory } else { Answer::ChangesTooLarge });
        }
        self.stepped.has_failed = match call.expect {
            Expect::Success => result.is_err(),
            Expect::Number(number) => self.out.contiguous().and_then(number_in) != Some(number),
            Expect::Reply | Expect::Nothing => false,
        };
        if call.expect != Expect::Reply {
            self.out.clear();
            return Ok(None);
        }
        let mut bytes = self.out.take_bytes();
        self.out.clear();
        let fits_there = |copies, bytes| state.fits_at(self.id.node, copies, bytes);
        if is_committed && pops(row.command) {
            self.replies.keep(&bytes);
        } else if !self.replies.add_for(row.command, &mut bytes, fits_there) && !is_committed {
            return Err(Answer::RepliesTooLarge);
        }
        let lacks_memory = was_refused || self.replies.has_dropped;
        if self.is_combined && lacks_memory {
            return Err(Answer::NoMemory);
        }
        Ok(Some(Output::Reply { bytes, nanos }))
    }

    /// Whether the `watched` keys of the partition with this `number` are unchanged. Without any keys, it makes the
    /// answer wait for the replicas.
    fn check(&mut self, number: u8, partition: &mut Partition, watched: &[WatchedKey]) -> bool {
        for watched in watched {
            if let Some(db) = partition.dbs.get_mut(watched.db) {
                db.waive_tombstone(&watched.key, self.id.run());
            }
        }
        if let Some(replication) = &partition.replication
            && watched.is_empty()
        {
            replication.add_durable_wait(&mut self.waits);
            replication.add_all_waits(&mut self.waits);
        }
        watched.iter().all(|watched| partition.is_unchanged(number, watched))
    }

    /// Does a [`Work::Copy`].
    fn copy(
        &mut self,
        worker: &Worker,
        partition: &mut Partition,
        wanted: &Wanted,
        values: &Values,
        dbs: &[usize],
    ) -> Result<Output, Answer> {
        let state = &*worker.state;
        let now_ms = self.stepped.now_ms;
        let is_wanted = |db: usize| dbs.contains(&db);
        for db in dbs.iter().copied().filter(|db| state.is_warming(*db)) {
            for key in
                wanted.keys.iter().filter(|key| state.keyspace.partition_of(db, key) == wanted.partition)
            {
                let fetches = &mut self.client.request.fetches;
                partition.load((state, worker.stats()), (db, key), now_ms, fetches);
                partition
                    .admit(state, (db, key), Access::Source, fetches, state.warm.write_stops())
                    .map_err(|_| Answer::Refused)?;
            }
        }
        if matches!(*values, Values::Small(limit) if !are_small(partition, wanted, limit)) {
            return Ok(Output::TooLarge);
        }
        let keys = wanted_of(partition, wanted, is_wanted);
        if !wanted.reads.no_touch {
            touch_keys(state, partition, wanted, now_ms);
        }
        let copies = copy_keys(partition, wanted, &keys, is_wanted, values, now_ms, &encoding::limits(state));
        self.has_copied_cached |= wanted
            .keys
            .iter()
            .any(|key| affected::locks_cached(state, self.id, partition, wanted.reads.db, key));
        if let Some(Tracked { tracker, .. }) = &self.client.tracking {
            for key in &wanted.keys {
                state.tracking.remember(partition, key, tracker.reader());
            }
        }
        Ok(copies)
    }

    /// Does a [`Work::Apply`].
    fn apply<'h>(
        &mut self,
        worker: &'h Worker,
        held: &mut Held<'h>,
        mut change: PartitionChange,
    ) -> Result<(), Answer> {
        let state = &*worker.state;
        let (number, partition) = held.pop().expect("a change has one partition");
        let mut replayer = Replayer::new(state);
        let mut ready = Vec::new();
        let events = std::mem::take(&mut change.events);
        replayer.author = self.client.author;
        replayer.records = partition.may_replicas_lack_keys() || partition.is_followed();
        let Some(mut partition) =
            replayer.change(state, worker.stats(), number, partition, &change, &mut ready)
        else {
            tracing::error!("a change of another node's transaction cannot be understood");
            state.keyspace.enter(number).roll_back();
            return Err(Answer::Refused);
        };
        if let Some(uncommitted) = &mut partition.uncommitted {
            uncommitted.events.extend(events);
        }
        let pending_writes = if state.warm.is_on() {
            super::warm::pending_writes_of(state, number, &mut partition, &change)
        } else {
            Vec::new()
        };
        if !replayer.records {
            partition.effect(|out| *out = change.effects);
        }
        for write in pending_writes {
            super::warm::add_pending(state, self.id, &mut partition, write);
        }
        held.push((number, partition));
        serve_at_release(state, held, ready);
        Ok(())
    }
}

/// [`Runner::locate`] for a command; `None` if it needs no partition.
fn locate_call(state: &State, call: &Call, locked: PartitionSet) -> Option<(PartitionSet, Routed)> {
    let keyspace = &state.keyspace;
    let args = call.args.as_args();
    let command = table::find_sent(args).ok()?.command;
    if call.db >= keyspace.max_databases() || is_keyless(command) {
        return None;
    }
    let sharding = keyspace.sharding();
    // Invalid arguments may name no key. The command then has no lock, even in the home of its database.
    if sharding.home(call.db).is_some() && uses(state, &sharding, call.db, command, args).is_empty() {
        return None;
    }
    if table::is_whole(command) {
        // Each node runs a command on the whole keyspace for its own partitions.
        let reached = reach(&sharding, call.db, keyspace.databases(), command, args);
        let elsewhere = reached.without(&locked);
        return Some((reached.without(&elsewhere), Routed::new()));
    }
    match needs(&sharding, call.db, command, args, None) {
        Needs::Nothing => None,
        Needs::All => Some((PartitionSet::ALL, Routed::new())),
        Needs::Keys(mut routed) => {
            let partitions: PartitionSet = routed.iter().map(|key| key.partition).collect();
            routed.iter_mut().for_each(|key| key.held_at = partitions.rank(key.partition));
            Some((partitions, routed))
        }
    }
}

/// Whether `work` of combined requests could take what one of them has pushed for a blocked client, which is served only at the commit.
fn disturbs_blocked(state: &State, held: &Held, work: &Work) -> bool {
    let has_sleeper = |db: usize, key: &[u8]| behind::has_sleeper(&held[0].1, db, key);
    match work {
        Work::Call(call) => behind::disturbs(state, call, held),
        Work::Copy { wanted, dbs, .. } => {
            dbs.iter().any(|db| wanted.keys.iter().any(|key| has_sleeper(*db, key)))
        }
        Work::Apply(_, change) => change.keys.iter().any(|(db, key)| has_sleeper(*db, key)),
        _ => false,
    }
}

/// Notes the `ready` keys in their ledgers, so that their blocked clients are served when the locks are released.
fn serve_at_release(state: &State, held: &mut Held, ready: Vec<DbKey>) {
    for (db, key) in ready {
        let number = state.keyspace.partition_of(db, &key);
        let at = held.iter().position(|(other, _)| *other == number).unwrap_or(0);
        held[at].1.ledger_mut().deferred.keys.insert((db, key));
    }
}
