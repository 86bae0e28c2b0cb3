//! Applies the effects that a primary sends to its replicas (see `state/replication/effect.rs`), and decides which
//! commands are replicated as they stand.

use super::client::{Client, Waiting};
use super::clock::Clock;
use super::encoding;
use super::keys::{Keys, Routed, edit};
use super::table::command::{Command, Cx, flag};
use super::table::{self, needs};
use crate::state::State;
use crate::state::keyspace::access::Recorder;
use crate::state::keyspace::events::silently;
use crate::state::keyspace::lazyfree::Garbage;
use crate::state::keyspace::partition::{DbKey, Partition, Sharding};
use crate::state::keyspace::{Guard, Held};
use crate::state::pubsub::tracking::{Author, NOBODY};
use crate::state::replication::effect::{self, Attach, Effect, Effects, Put};
use crate::state::replication::exported::Exported;
use crate::state::replication::quotes::Quoting;
use crate::state::replication::{Replication, Role};
use crate::state::stats::WorkerStats;
use crate::state::transaction::{Decision, PartitionChange};
use crate::state::warm::record::Record;
use crate::store::entry::{Entry, Extras, Payload};
use crate::store::hasher::hash;
use crate::store::table::Keyed;
use crate::store::undo::Part;
use shoal_protocol::resp::{Args, Output, Proto};
use std::sync::Arc;

pub(crate) mod ahead;
mod dirty;
mod staged;
#[cfg(test)]
mod tests;

/// The partition on which replicas can run this request themselves with the same result: everything it reads
/// lies in that partition, and it is deterministic.
pub(crate) fn replayed_in(sharding: &Sharding, db: usize, command: &Command, args: Args) -> Option<u8> {
    if !command.flags.has(flag::WRITE) || command.flags.any(flag::SCRIPT | flag::BY_RESULT) {
        return None;
    }
    needs::needs(sharding, db, command, args, None).only_partition()
}

/// Applies effects to partitions this node keeps copies of.
pub(crate) struct Replayer {
    client: Client,
    out: Output,
    /// Made at its first use, and taken out meanwhile: setting a clock takes longer than applying a change.
    clock: Option<Clock>,
    /// The client whose changes these are.
    pub(crate) author: Author,
    /// Whether it writes new effects for what it applies, so that the given ones need not be passed on. These may not
    /// suit a replica that lacks their keys during a move, or a follower, which must be told which commands it may run.
    pub(crate) records: bool,
    /// At a primary: the keys for which commands have woken blocked clients, perhaps without changing them.
    woken: Option<Vec<DbKey>>,
}

/// An effect that cannot be decoded: the copy is useless from here on.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct BadEffect;

impl Replayer {
    /// Creates a replayer for `state`.
    pub(crate) fn new(state: &State) -> Replayer {
        let client = Client::new(state.clients.stand_in(), Arc::clone(state.acl.peer()));
        Replayer {
            client,
            out: Output::new(Proto::Resp2),
            clock: None,
            author: NOBODY,
            records: false,
            woken: None,
        }
    }

    /// Applies the effects of one entry to a locked partition. Publishes nothing, as the primary does that.
    /// `stats` are discarded, as no client asked this node.
    pub(crate) fn apply<'s>(
        &mut self,
        state: &'s State,
        stats: &'s WorkerStats,
        number: u8,
        guard: Guard<'s>,
        effects: &[u8],
    ) -> Result<(), BadEffect> {
        self.apply_and_hold(state, stats, number, guard, effects).map(drop)
    }

    /// [`Replayer::apply`] for a caller that goes on with the partition.
    pub(crate) fn apply_and_hold<'s>(
        &mut self,
        state: &'s State,
        stats: &'s WorkerStats,
        number: u8,
        guard: Guard<'s>,
        effects: &[u8],
    ) -> Result<Guard<'s>, BadEffect> {
        let held = Held::from_iter([(number, guard)]);
        let applied = silently(|| self.apply_all(state, stats, held, effects));
        let (_, mut guard) = applied.and_then(|mut held| held.pop()).ok_or(BadEffect)?;
        let is_replica = |own: &&Replication| matches!(own.role, Role::Replica | Role::Promoting);
        if let Some(own) = guard.replication.as_deref().filter(is_replica).filter(|own| own.moving.is_none())
        {
            let databases = own.unreplicated;
            guard.discard_unreplicated(databases, &state.lazyfree);
        }
        state.count_memory(&mut guard);
        Ok(guard)
    }

    /// Applies the change of a distributed transaction at the partition's primary, including events and
    /// invalidations. Adds keys that clients wait for to `ready`. The caller informs the replicas. `None` if
    /// the change cannot be decoded.
    pub(crate) fn change<'s>(
        &mut self,
        state: &'s State,
        stats: &'s WorkerStats,
        number: u8,
        guard: Guard<'s>,
        change: &PartitionChange,
        ready: &mut Vec<DbKey>,
    ) -> Option<Guard<'s>> {
        let held = Held::from_iter([(number, guard)]);
        self.woken = Some(Vec::new());
        let held = silently(|| self.apply_all(state, stats, held, &change.effects))?;
        ready.extend(self.woken.take().unwrap_or_default());
        let (_, mut guard) = held.into_iter().next()?;
        if self.records {
            guard.note_states();
        } else if let Some(own) = &mut guard.replication {
            own.effects().clear();
        }
        for (db, key) in change.keys.iter().filter(|(db, _)| *db < state.keyspace.max_databases()) {
            state.key_changed(&mut guard, *db, key, self.author);
            if guard.is_awaited(*db, key) {
                ready.push((*db, key.as_slice().into()));
            }
        }
        if let Some(own) = &mut guard.replication {
            own.take_changed();
        }
        state.notify_all(&mut guard, &change.events);
        stats.changes.add(change.keys.len() as u64);
        Some(guard)
    }

    fn apply_all<'s>(
        &mut self,
        state: &'s State,
        stats: &'s WorkerStats,
        held: Held<'s>,
        effects: &[u8],
    ) -> Option<Held<'s>> {
        let mut clock = self.clock.take().unwrap_or_default();
        clock.sync();
        let held = self.apply_at(state, stats, held, &mut clock, effects);
        self.clock = Some(clock);
        held
    }

    fn apply_at<'s>(
        &mut self,
        state: &'s State,
        stats: &'s WorkerStats,
        mut held: Held<'s>,
        clock: &mut Clock,
        effects: &[u8],
    ) -> Option<Held<'s>> {
        let mut effects = Effects::within(effects, state.keyspace.max_databases());
        while let Some(effect) = effects.next() {
            let effect = effect.ok()?;
            if let Some(own) = held[0].1.replication.as_deref_mut().filter(|own| own.read_lease.is_some()) {
                dirty::note(own, &effect);
            }
            match effect {
                Effect::Command { db, now_ms, args } => {
                    clock.unix_ms = now_ms;
                    held = self.run(state, stats, held, clock, db, args.as_args())?;
                }
                Effect::Put(put) => {
                    let entry = entry_of(state, &put, clock.unix_ms)?;
                    state.versions.observe(held[0].0, entry.cas());
                    let partition = &mut *held[0].1;
                    partition.before_replacing(put.db, put.key);
                    self.put(state, partition, put.db, entry, clock.unix_ms);
                }
                Effect::Attach(effect) => {
                    state.versions.observe(held[0].0, effect.cas);
                    attach(&mut held[0].1, effect, clock.unix_ms);
                }
                Effect::Remove { db, key } => self.remove(state, &mut held[0].1, db, key),
                Effect::ExpireFields { db, key, now_ms, count } => {
                    let partition = &mut *held[0].1;
                    if let Some(uncommitted) = &mut partition.uncommitted {
                        uncommitted.note_expired(db, key);
                    }
                    if self.records {
                        partition.note_change(db, key);
                    }
                    partition.remember(db, key);
                    let _gone = partition.dbs[db].expire_fields(hash(key), key, now_ms, count);
                }
                Effect::Lifetime { db, key, until_ms } => {
                    held[0].1.set_lifetime(db, key, until_ms, clock.unix_ms)
                }
                Effect::KeepStale { db, key, until_ms } => {
                    held[0].1.follow_stale(db, key, until_ms, clock.unix_ms)
                }
                Effect::DropRemains { db, key } => held[0].1.drop_remains(db, key),
                Effect::Remains(put) => {
                    let mut remains = entry_of(state, &put, clock.unix_ms)?;
                    if let Some(attachment) = effects.next_if_tags_of(&put) {
                        remains.set_attachment(attachment);
                    }
                    held[0].1.save_copy_of_remains(put.db, hash(put.key), put.key);
                    held[0].1.save_remains(put.db, put.key, None);
                    held[0].1.put_remains(put.db, remains, clock.unix_ms);
                }
                Effect::Upstream { db, record } => {
                    held[0].1.apply_warm_record(state, db, Record::read(record)?)
                }
                Effect::Exported(exported) => {
                    if exported == Exported::Followed && !state.snapshots.is_loading() {
                        state.exports.taps.expect(state.cluster.now_ns());
                        held[0].1.begin_tail(state);
                    }
                }
                Effect::Move { begins } => held[0].1.apply_move(begins, &state.lazyfree),
                Effect::Clear { db } => clear(state, &mut held[0].1, db),
                Effect::Swap { a, b } => {
                    held[0].1.swap(a, b);
                    state.compression.forget(a);
                    state.compression.forget(b);
                }
                Effect::Prepare { id, decider, change } => {
                    let change = change.to_stored()?;
                    let now_ns = state.cluster.now_ns();
                    held[0].1.ledger_mut().follow_prepare(id, decider, change, now_ns);
                }
                Effect::Partners(partners) => {
                    held[0].1.ledger_mut().follow_partners(partners.iter().collect())?
                }
                Effect::Vote { id, terms } => held[0].1.ledger_mut().follow_vote(id, terms)?,
                Effect::Commit { id, partitions, rest } => {
                    let record = Some(postcard::from_bytes(rest).ok()?);
                    let decision = Decision { partitions, record, since_ns: state.cluster.now_ns() };
                    held[0].1.ledger_mut().decisions.insert(id, decision);
                }
                Effect::Filed { stamp } => {
                    let partition = &mut *held[0].1;
                    partition.file_under(stamp);
                    if self.records
                        && let Some(own) = &mut partition.replication
                    {
                        effect::write_filed(own.effects(), stamp);
                    }
                }
                Effect::Finish { id, commit } => {
                    let claim = held[0].1.ledger_mut().remove(id)?;
                    let prepared = claim.prepared()?;
                    if commit {
                        let own_ms = clock.unix_ms;
                        held = self.apply_at(state, stats, held, clock, &prepared.change.effects)?;
                        clock.unix_ms = own_ms;
                    }
                }
                Effect::Decide { id, prepared } => {
                    let partitions = prepared.iter().copied().collect();
                    let decision = Decision { partitions, record: None, since_ns: state.cluster.now_ns() };
                    held[0].1.ledger_mut().decisions.insert(id, decision);
                }
                Effect::Complete { request, answer } => {
                    if let Some(own) = &mut held[0].1.replication {
                        own.completions.add(request, answer);
                    }
                }
                Effect::Quoting { request, answer } => {
                    let answer: Quoting = postcard::from_bytes(answer).ok()?;
                    let answer = answer.resolve(&held[0].1.dbs, state.keyspace.max_databases());
                    if let Some(own) = &mut held[0].1.replication {
                        own.completions.add_quoted(request, answer);
                    }
                }
                Effect::Amend { in_front, put } => {
                    state.versions.observe(held[0].0, put.extras.cas);
                    amend(state, &mut held[0].1, &put, in_front, clock.unix_ms);
                }
                // Notices in a log are not sent again: another copy has delivered them, or else their subscribers were
                // disconnected.
                Effect::Notices(_) if state.snapshots.is_loading() => {}
                Effect::Notices(effect) => {
                    if let Some(own) = &mut held[0].1.replication {
                        own.apply_notices(state, effect)?;
                    }
                }
                Effect::Forget { id } => {
                    held[0].1.ledger_mut().decisions.remove(&id);
                }
                Effect::Staged(effect) => held = self.apply_staged(state, stats, held, clock, effect)?,
            }
        }
        Some(held)
    }

    /// Runs a command; returns the partitions held. `clock` shows the primary's time.
    fn run<'s>(
        &mut self,
        state: &'s State,
        stats: &'s WorkerStats,
        mut held: Held<'s>,
        clock: &mut Clock,
        db: usize,
        args: Args,
    ) -> Option<Held<'s>> {
        let row = table::find(args).ok()?;
        if self.records {
            // Write the effects of earlier changes now, or the command's own effect would replace them.
            held[0].1.note_states();
        }
        self.client.db = db;
        // A negative time has its bits inverted, and means that the command sees expired keys (`Keys::effect_time`).
        let sees_expired = clock.unix_ms < 0;
        clock.unix_ms = clock.unix_ms.max(!clock.unix_ms);
        let mut keys = Keys::new(state, stats, held, Routed::new(), db, clock.unix_ms);
        if sees_expired {
            keys.see_expired();
        }
        keys.author = self.author;
        keys.confine();
        keys.save_before(row.command, args).expect("a replay is granted all memory");
        // The command changed something on the primary, so it does not block here. Like a request that has
        // waited, it ignores keys of another type.
        let blocks = row.command.flags.has(flag::BLOCKING);
        self.client.request.waiting = if blocks { Waiting::Served { again: false } } else { Waiting::Denied };
        let (client, out) = (&mut self.client, &mut self.out);
        let mut cx =
            Cx { state, stats, client, keys: &mut keys, out, clock, pause: None, command: row.command };
        // A command that fails here failed on the primary, too.
        let _ = super::reply::run_bounded(&mut cx, args);
        if self.records {
            keys.note_effects(row.command, args);
        }
        if let Some(woken) = &mut self.woken {
            woken.extend(keys.take_woken());
        }
        let held = keys.into_held();
        self.out.clear();
        Some(held)
    }

    /// Gives the key of `entry` that value.
    fn put(&self, state: &State, partition: &mut Partition, db: usize, entry: Entry, now_ms: i64) {
        // A transaction has to save what there was, under the key.
        if partition.uncommitted.is_some() || self.records {
            partition.save_copy_of_remains(db, hash(entry.key()), entry.key());
            self.remove(state, partition, db, entry.key());
        }
        let old = partition.dbs[db].insert(entry, now_ms);
        drop(old.and_then(|old| state.lazyfree.dispose_entry(old, true)));
    }

    /// Removes `key`, which may be about to get a new value.
    fn remove(&self, state: &State, partition: &mut Partition, db: usize, key: &[u8]) {
        remove(state, partition, db, key);
        if self.records {
            partition.note_change(db, key);
        }
    }
}

/// Removes `key`. A large value is dropped on a separate thread: the settings for this node's clients do not apply.
fn remove(state: &State, partition: &mut Partition, db: usize, key: &[u8]) {
    partition.before_replacing(db, key);
    let mut old = partition.dbs[db].remove(hash(key), key);
    if let Some(uncommitted) = &mut partition.uncommitted {
        old = uncommitted.save(db, key, old);
    }
    drop(old.and_then(|old| state.lazyfree.dispose_entry(old, true)));
}

/// Removes all keys of database `db`.
fn clear(state: &State, partition: &mut Partition, db: usize) {
    let table = partition.clear(db);
    // Forget the dictionary only if this table had all of the database's compressed keys. A full sync also clears
    // single partitions, and the others still need it.
    if table.savings().keys >= state.compression.savings(Some(db)).keys.max(1) {
        state.compression.forget(db);
    }
    match &mut partition.uncommitted {
        Some(uncommitted) => uncommitted.save_table(&state.lazyfree, db, table),
        None => state.lazyfree.add(Garbage::Tables(vec![table])),
    }
}

/// Gives a key its version, its tags and its lock.
fn attach(partition: &mut Partition, Attach { db, key, cas, attachment }: Attach<'_>, now_ms: i64) {
    partition.remember(db, key);
    let h = hash(key);
    let table = &mut partition.dbs[db];
    // A replica may lack the key during a move.
    let Some(entry) = table.find(h, key) else { return };
    if let Some(uncommitted) = &mut partition.uncommitted {
        uncommitted.save_part(db, entry, Part::Nothing);
    }
    let extras = Extras { cas, ..entry.extras() };
    table.set_extras(h, key, extras, now_ms);
    table.set_attachment(h, key, attachment, now_ms);
}

/// Applies an [`Effect::Amend`]. No transaction has one, so it is never undone.
fn amend(state: &State, partition: &mut Partition, put: &Put<'_>, in_front: bool, now_ms: i64) {
    partition.remember(put.db, put.key);
    let (table, h) = (&mut partition.dbs[put.db], hash(put.key));
    table.set_extras(h, put.key, put.extras, now_ms);
    let Some(entry) = table.find_mut(h, put.key) else { return };
    // Skip an edit that adds nothing: it would copy the string if a record shares it.
    if !put.value.is_empty() {
        // It was a string at the primary.
        let _ = edit(entry, put.value.len(), |text| {
            let at = if in_front { 0 } else { text.len() };
            text.splice(at..at, put.value.iter().copied());
        });
    }
    entry.set_marks(put.marks);
    entry.set_clock(put.clock);
    Recorder::of(state, put.db).adopt(entry, now_ms);
}

/// The entry that `put` sets; `None` if its value is damaged.
#[inline]
fn entry_of(state: &State, put: &Put<'_>, now_ms: i64) -> Option<Entry> {
    let mut entry = match ahead::take(put) {
        Some(object) => put.entry_with(Payload::Object(object)),
        None => put.entry(|| encoding::limits(state))?,
    };
    Recorder::of(state, put.db).adopt(&mut entry, now_ms);
    Some(entry)
}
