//! Warm mode (`state/warm.rs`) at a participant: it waits for the fetches of keys before it locks or watches them.

use crate::engine::error::CmdError;
use crate::engine::keys::access::{is_repeatable, visit_keys};
use crate::engine::place::distributed::is_bulk_write;
use crate::engine::table;
use crate::engine::table::command::Command;
use crate::state::State;
use crate::state::keyspace::partition::{DbKey, Partition};
use crate::state::replication::Waits;
use crate::state::replication::effect::{Effect, Effects};
use crate::state::transaction::{Answer, PartitionChange, Step, TransactionId, Work};
use crate::state::warm::write_back::{Change, SMALL_BYTES};
use crate::state::warm::{Access, Fetches, Promise, Refusal};
use crate::store::hasher::hash;
use crate::transaction::{Net, UPSTREAM_TIMEOUT, within};
use std::collections::BTreeMap;
use std::future::poll_fn;

/// Fetches the missing keys that `step` reads. If a key is refused, the error is the answer to the step.
pub(super) async fn fetch_for(net: &Net, step: &Step) -> Result<Fetches, Answer> {
    let state = &*net.worker().state;
    let mut keys = keys_of(step);
    keys.retain(|((db, _), _)| state.tracks_writes(*db));
    let read = keys.iter().filter(|(_, access)| *access != Access::Replace);
    let fetches = fetch(net, |want| read.clone().for_each(|((db, key), _)| want(*db, key))).await;
    for ((db, key), access) in keys {
        let admitted = loop {
            match state.keyspace.try_enter(state.keyspace.partition_of(db, &key)) {
                Some(mut partition) if partition.is_led() => {
                    break partition.admit(state, (db, &key), access, &fetches, state.warm.write_stops());
                }
                Some(_) => break Ok(()),
                None => net.give_way().await,
            }
        };
        admitted.map_err(Answer::Unfetched)?;
    }
    Ok(fetches)
}

/// Fails if warm mode has stopped writes since [`fetch_for`] admitted this `change`, which may have waited for locks.
pub(super) fn admit_change(
    state: &State,
    partition: &mut Partition,
    change: &PartitionChange,
) -> Result<(), Answer> {
    let stops = state.warm.write_stops();
    for (db, key) in change.keys.iter().filter(|(db, _)| state.tracks_writes(*db)) {
        partition
            .admit(state, (*db, key), Access::Replace, &Fetches::default(), stops)
            .map_err(Answer::Unfetched)?;
    }
    Ok(())
}

/// Fails if `command` got `error` because warm mode has stopped writes since [`fetch_for`] admitted it. The whole
/// transaction is then undone, or its earlier commands would take effect alone. So it is if a write that other nodes may share lacks a key.
pub(super) fn abort_if_refused(command: &Command, error: &CmdError) -> Result<(), Answer> {
    let stops = [Refusal::Switching, Refusal::FarBehind];
    let lacks = [Refusal::Silent, Refusal::Denied, Refusal::UnknownType, Refusal::NoRoom];
    let mut fatal = stops.into_iter().chain(lacks.into_iter().filter(|_| is_bulk_write(command)));
    fatal.find(|why| *error == CmdError::from(*why)).map_or(Ok(()), |why| Err(Answer::Unfetched(why)))
}

fn keys_of(step: &Step) -> Vec<(DbKey, Access)> {
    let mut keys = Vec::new();
    let mut add = |db, key: &[u8], access| keys.push(((db, key.into()), access));
    for work in &step.work {
        match work {
            Work::Call(call) | Work::Defer(_, call) => {
                let Ok(row) = table::find_sent(call.args.as_args()) else { continue };
                visit_keys(call.db, row.command, call.args.as_args(), &mut add);
            }
            Work::Copy { wanted, dbs, .. } => {
                dbs.iter().for_each(|db| wanted.keys.iter().for_each(|key| add(*db, key, Access::Source)));
            }
            Work::Apply(_, change) => change.keys.iter().for_each(|(db, key)| add(*db, key, Access::Replace)),
            Work::Check(..)
            | Work::Require(..)
            | Work::Combined
            | Work::Divisible
            | Work::RequireUnawaited { .. }
            | Work::Under { .. }
            | Work::Filing(_)
            | Work::Leaving { .. } => {}
        }
    }
    keys
}

/// The pending writes for a `change` that the coordinator has computed, and that the `partition` with this `number` has
/// applied.
pub(super) fn pending_writes_of(
    state: &State,
    number: u8,
    partition: &mut Partition,
    change: &PartitionChange,
) -> Vec<(DbKey, Change)> {
    let mut writes = repeatable_changes(state, &change.effects).unwrap_or_default();
    let weight =
        |db: usize, key: &[u8]| partition.dbs[db].find(hash(key), key).map(|entry| entry.plain_weight());
    for (db, key) in change.keys.iter().filter(|(db, _)| state.tracks_writes(*db)) {
        let write = writes.entry((*db, key[..].into())).or_insert(Change::Whole);
        if weight(*db, key) <= Some(SMALL_BYTES) {
            *write = Change::Whole;
        }
    }
    // A key that a region takes to another partition is not deleted.
    writes.retain(|(db, key), _| state.tracks_writes(*db) && state.keyspace.partition_of(*db, key) == number);
    for ((db, key), write) in writes.iter_mut().filter(|((db, _), _)| !state.is_warming(*db)) {
        if partition.dbs[*db].find(hash(key), key).is_some() || partition.notes(state, *db).withholds(key) {
            *write = Change::Blind;
        }
    }
    for ((db, key), write) in &mut writes {
        if partition.suspects(*db, key) && !write.is_lifetime() {
            *write = Change::Blind;
        }
    }
    writes.into_iter().collect()
}

/// Adds a pending write to `partition`, and makes the reply to transaction `id` wait for its write-back.
pub(super) fn add_pending(
    state: &State,
    id: TransactionId,
    partition: &mut Partition,
    ((db, key), change): (DbKey, Change),
) {
    let promise = Promise::default();
    let mut waits = Waits::default();
    waits.add_receipt(promise.receipt());
    state.warm.transactions.add(id, waits);
    partition.add_pending(state, db, &key, change, Some(promise));
}

/// Waits for the first write-back of each key that transaction `id` has changed.
pub(super) async fn await_write_backs(net: &Net, id: TransactionId) -> Answer {
    let mut waits = net.worker().state.warm.transactions.take(id);
    within(net, UPSTREAM_TIMEOUT, poll_fn(|task| waits.poll(task)))
        .await
        .map_or(Answer::Unknown, |_| Answer::Done)
}

/// The changes in `effects`, if these hold only TTLs and commands that upstream can repeat, as those of LMOVE do.
fn repeatable_changes(state: &State, effects: &[u8]) -> Option<BTreeMap<DbKey, Change>> {
    let mut effects = Effects::within(effects, state.keyspace.max_databases());
    let mut changes = BTreeMap::new();
    let mut add = |id: DbKey, change: Change| {
        let earlier = changes.remove(&id);
        changes.insert(id, change.after(earlier));
    };
    while let Some(effect) = effects.next() {
        match effect.ok()? {
            Effect::Lifetime { db, key, .. } => add((db, key.into()), Change::Lifetime),
            Effect::Command { db, args, .. } => {
                let args = args.as_args();
                let row = table::find(args).ok().filter(|row| is_repeatable(row.command, args))?;
                visit_keys(db, row.command, args, |db, key, _| {
                    add((db, key.into()), Change::step(args.iter()))
                });
            }
            Effect::Put(_)
            | Effect::Attach(_)
            | Effect::Remove { .. }
            | Effect::ExpireFields { .. }
            | Effect::KeepStale { .. }
            | Effect::Remains(_)
            | Effect::DropRemains { .. }
            | Effect::Clear { .. }
            | Effect::Swap { .. }
            | Effect::Prepare { .. }
            | Effect::Partners(_)
            | Effect::Vote { .. }
            | Effect::Commit { .. }
            | Effect::Finish { .. }
            | Effect::Decide { .. }
            | Effect::Forget { .. }
            | Effect::Notices(_)
            | Effect::Complete { .. }
            | Effect::Quoting { .. }
            | Effect::Amend { .. }
            | Effect::Filed { .. }
            | Effect::Move { .. }
            | Effect::Upstream { .. }
            | Effect::Exported(_)
            | Effect::Staged(_) => return None,
        }
    }
    Some(changes)
}

/// Fetches the missing ones among the keys that `list` passes to its argument.
async fn fetch(net: &Net, list: impl Fn(&mut dyn FnMut(usize, &[u8]))) -> Fetches {
    let mut fetches = Fetches::default();
    loop {
        let mut waits = false;
        list(&mut |db, key| waits |= net.worker().state.needs_fetch(db, key, &mut fetches) != Some(false));
        if !waits {
            return fetches;
        }
        if fetches.are_awaited() { fetches.ended().await } else { net.give_way().await }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_that_cannot_be_fetched_ends_the_transaction_only_of_a_write_that_may_be_split() {
        let ends = |name: &str, why: Refusal| {
            abort_if_refused(table::by_name(name.as_bytes()).expect(name).command, &why.into()).is_err()
        };
        assert!(ends("del", Refusal::Silent) && ends("incr", Refusal::Switching));
        assert!(!ends("incr", Refusal::Silent) && !ends("mget", Refusal::Silent));
    }
}
