//! WATCH for the clients of other nodes.

use super::{RETRY_DELAY, Response, enter, serves, warm};
use crate::state::keyspace::expiry::Expiry;
use crate::state::keyspace::partition::{Partition, PartitionSet};
use crate::state::transaction::{Answer, Clash, Mode, Place, Seen, WatchedKey, fingerprint};
use crate::state::unix_ms;
use crate::store::hasher::hash;
use crate::transaction::{Net, within};

/// How long [`look`] waits for transactions, in ns.
const LOOK_TIMEOUT_NS: u64 = 1_000_000_000;

/// Answers [`Ask::Look`](crate::state::transaction::Ask::Look).
pub(super) async fn look(net: &Net, number: u8, db: usize, keys: &[Vec<u8>]) -> Answer {
    let state = &*net.worker().state;
    if db >= state.keyspace.max_databases() {
        return Answer::Elsewhere;
    }
    if state.is_warming(db) {
        Box::pin(warm::load_watched(net, number, db, keys)).await;
    }
    let (horizon, until_ns) = (state.cluster.horizon(), state.cluster.now_ns() + LOOK_TIMEOUT_NS);
    loop {
        let mut held = enter(net, PartitionSet::from_iter([number])).await;
        let (mut response, releases, now_ns) =
            (Response::new(net), state.cluster.releases(), state.cluster.now_ns());
        if !serves(state, &held) {
            return Answer::Elsewhere;
        }
        if are_free(&held[0].1, db, keys, horizon, now_ns) {
            let seen = see(&mut response, (number, &mut held[0].1), db, keys);
            drop(held);
            return response.confirm(Answer::Seen(seen)).await;
        }
        drop(held);
        if now_ns > until_ns {
            return Answer::Busy;
        }
        within(net, RETRY_DELAY, state.cluster.released(releases)).await;
    }
}

/// Whether `keys` may be read, as in `engine/place/locked.rs`.
fn are_free(partition: &Partition, db: usize, keys: &[Vec<u8>], horizon: Place, now_ns: u64) -> bool {
    let Some(ledger) = partition.ledger() else { return !partition.is_misfiled() };
    let all = keys.iter().map(|key| Some(fingerprint(db, key)));
    let clash = all.clone().map(|key| ledger.clash(key, Mode::Read, horizon)).max().unwrap_or(Clash::None);
    for key in all {
        if clash >= Clash::Locked {
            ledger.want(key, Mode::Read, now_ns);
        } else {
            ledger.note_passed(key, Mode::Read);
        }
    }
    clash <= Clash::Unconfirmed && !partition.is_misfiled()
}

/// The state of `keys`. The answer need not wait for replicas: if they lack what was seen and take over, the epoch changes.
fn see(
    response: &mut Response,
    (number, partition): (u8, &mut Partition),
    db: usize,
    keys: &[Vec<u8>],
) -> Vec<Seen> {
    let (state, now_ms) = (response.state(), unix_ms());
    let mut expiry = Expiry::new(state, response.net.worker().stats(), now_ms);
    let epoch = watch_epoch(number, partition);
    // The later removal of a key that has expired would count as a change.
    for key in keys {
        let h = hash(key);
        if partition.dbs[db].find(h, key).is_some_and(|entry| entry.is_expired(now_ms)) {
            expiry.remove_key(partition, db, h, key);
        }
        partition.end_stale_for_watch(state, db, key, now_ms);
    }
    let mut see = |key: &Vec<u8>| {
        let (h, mut is_new) = (hash(key), false);
        let version = partition.dbs[db].version(h, key, || {
            is_new = true;
            state.versions.next(number)
        });
        // Clients that ask for the version later get this one, so it has to outlast a failover.
        if is_new {
            partition.note_attachment(db, key);
        }
        match version {
            Some(version) => Seen::Version { epoch, version },
            None => Seen::Absent { epoch, removals: partition.dbs[db].count_removals(h) },
        }
    };
    let seen = keys.iter().map(&mut see).collect();
    response.ready.append(&mut expiry.ready);
    partition.tell_copies(number);
    seen
}

/// What changes whenever a watch of a key in partition `number` may have missed something: its epoch, and its stamp, as a key
/// that a region has moved has no history in its new partition.
pub(super) fn watch_epoch(number: u8, partition: &Partition) -> u64 {
    let epoch = partition.replication.as_ref().map_or(0, |own| own.epoch);
    if partition.filing.has == 0 {
        epoch
    } else {
        epoch ^ partition.filing.has.rotate_left(16) ^ u64::from(number) << 56
    }
}

/// Whether a key has not changed since WATCH.
pub(super) fn is_unchanged(partition: &Partition, epoch: u64, watched: &WatchedKey) -> bool {
    let Some(db) = partition.dbs.get(watched.db) else { return false };
    let h = hash(&watched.key);
    let entry = db.find(h, &watched.key).filter(|entry| !entry.is_expired(unix_ms()));
    match (watched.seen, entry) {
        (Seen::Absent { epoch: then, removals }, None) => then == epoch && Some(removals) == db.removals(h),
        (Seen::Version { epoch: then, version }, Some(entry)) => {
            then == epoch && entry.extras().cas == version
        }
        _ => false,
    }
}
