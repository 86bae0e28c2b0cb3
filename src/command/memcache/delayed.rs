//! Runs a delayed `flush_all` when its time has come.
//!
//! A partition may be between two primaries at that time. So each flushed partition gets a record, as for a forwarded request
//! (`state/replication/completions.rs`), and for a while each node also flushes the partitions that it gains without one.

use super::admin::flush;
use crate::engine::keys::{Keys, Routed};
use crate::state::cluster::gateways::FORGET_NS;
use crate::state::keyspace::Held;
use crate::state::keyspace::partition::{Partition, PartitionSet};
use crate::state::memcache::DueFlush;
use crate::state::replication::completions::{Attempt, Found};
use crate::state::replication::{Waits, effect};
use crate::state::stats::WorkerStats;
use crate::state::transaction::fingerprint;
use crate::state::{State, unix_ms};

/// For how long after its time a flush is made up for. Its records are kept for twice as long.
const MAKE_UP_MS: i64 = (FORGET_NS / 2_000_000) as i64;
/// Nodes that have yet to agree on the time of a flush differ by less than this. Two flushes are a second apart.
const SAME_FLUSH_MS: i64 = 500;

/// Flushes the databases whose delayed `flush_all` is due, and forgets earlier flushes.
pub(crate) fn flush_due(state: &State, stats: &WorkerStats) {
    let now_ms = unix_ms();
    state.memcache.tombstones.sweep(now_ms);
    let Some(mut recent) = state.memcache.flushing.try_lock() else { return };
    while state.memcache.is_flush_due(now_ms)
        && let Some(held) = state.keyspace.try_enter_every()
        && let Some((db, at_ms)) = state.memcache.due_flush(now_ms)
    {
        let served =
            held.iter().filter(|(_, partition)| partition.is_led()).map(|(number, _)| *number).collect();
        run(state, stats, db, held, None);
        if state.cluster.is_on() {
            let mut due =
                DueFlush { db, at_ms, version: state.cluster.version(), done: PartitionSet::default() };
            record(state, &mut due, served);
            recent.push(due);
        }
    }
    recent.retain(|due| now_ms < due.at_ms + MAKE_UP_MS);
    // A node that was away may have missed that its flush was called off.
    let stands = |due: &&mut DueFlush| {
        state.agreed_flush_ms(due.db).is_some_and(|at_ms| (at_ms - due.at_ms).abs() < SAME_FLUSH_MS)
    };
    for due in recent.iter_mut().filter(|_| state.cluster.has_lease()).filter(stands) {
        let missed = missed(state, due);
        if !missed.is_empty() && run(state, stats, due.db, Held::new(), Some(missed)) {
            record(state, due, missed);
        }
    }
}

/// Flushes database `db` in these `partitions`, or in all that this node serves; false if it no longer serves them.
fn run<'s>(
    state: &'s State,
    stats: &'s WorkerStats,
    db: usize,
    held: Held<'s>,
    partitions: Option<PartitionSet>,
) -> bool {
    let mut keys = Keys::new(state, stats, held, Routed::new(), db, unix_ms());
    partitions.inspect(|partitions| keys.cover(*partitions, u64::MAX));
    flush(&mut keys);
    let is_done = !keys.is_uncovered();
    let _nobody = keys.leave(&mut Waits::default());
    is_done
}

/// The partitions that this node has gained, and that are known to lack the `due` flush.
fn missed(state: &State, due: &mut DueFlush) -> PartitionSet {
    let mut missed = PartitionSet::default();
    for number in PartitionSet::ALL.without(&due.done).iter().filter(|number| state.cluster.leads(*number)) {
        let entered = state.keyspace.try_enter(number);
        match entered.filter(|it| it.is_led() && !it.is_changing()).map(|mut it| lacks(&mut it, due)) {
            Some(true) => missed.insert(number),
            Some(false) => due.done.insert(number),
            None => {}
        }
    }
    missed
}

fn lacks(partition: &mut Partition, due: &DueFlush) -> bool {
    let attempt = Attempt { request: request(due), ..Attempt::default() };
    partition.replication.as_mut().is_some_and(|own| match own.completions.find(attempt, Some(due.version)) {
        Found::Answer(at_ms) => {
            at_ms.try_into().is_ok_and(|at_ms| i64::from_le_bytes(at_ms) + SAME_FLUSH_MS < due.at_ms)
        }
        Found::Nothing => true,
        // A second flush would remove what has been stored since.
        Found::Unknown => false,
    })
}

/// Gives the `flushed` partitions their records, as far as this node still serves them.
fn record(state: &State, due: &mut DueFlush, flushed: PartitionSet) {
    let (request, answer) = (request(due), due.at_ms.to_le_bytes());
    for number in flushed.iter() {
        let mut partition = state.keyspace.enter(number);
        if partition.is_led() {
            partition.effect(|out| effect::write_complete(out, request, Some(&answer)));
            partition.replication.iter_mut().for_each(|own| own.completions.add(request, Some(&answer)));
            partition.tell_copies(number);
            due.done.insert(number);
        }
    }
}

/// The number of the records of a database's flushes. It is even, as those of all requests are.
fn request(due: &DueFlush) -> u64 {
    fingerprint(due.db, b"flush_all") & !1
}
