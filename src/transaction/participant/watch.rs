//! Requests of other nodes' clients that look out for changes of keys: WATCH, and blocking commands.

use super::{RETRY_DELAY, Response, enter, serves, warm};
use crate::engine::client::{Blocked, Client};
use crate::engine::run::blocking::{Nothing, Timeout};
use crate::engine::table;
use crate::state::clients::waiting::Waiter;
use crate::state::keyspace::expiry::Expiry;
use crate::state::keyspace::partition::{Partition, PartitionSet};
use crate::state::transaction::{Answer, Clash, Mode, Place, Seen, TransactionId, WatchedKey, fingerprint};
use crate::state::unix_ms;
use crate::store::hasher::hash;
use crate::transaction::{Net, within};
use shoal_protocol::resp::{OwnedArgs, Proto};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How long [`look`] waits for transactions, in ns.
const LOOK_TIMEOUT_NS: u64 = 1_000_000_000;
/// How long a proxy client waits in the queues of keys for a request that runs on another node.
const KEYS_TIMEOUT: Duration = Duration::from_secs(2);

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

/// Releases the locks of `id` and, before anybody else can take them, puts a proxy client into the queues of `keys`, so that it misses no
/// change. `None` if the locks have been lost.
pub(crate) async fn begin_waiting(
    net: &Net,
    id: TransactionId,
    partitions: &[u8],
    db: usize,
    keys: &[Vec<u8>],
) -> Option<Client> {
    let state = &*net.worker().state;
    let mut held = enter(net, partitions.iter().copied().collect()).await;
    let mut proxy =
        held.iter().all(|(_, partition)| partition.is_open_to(id)).then(|| Client::for_peer(state));
    if let Some(client) = &mut proxy {
        // It only matters that the request runs, not what it answers.
        let request =
            OwnedArgs::from_iter([&b"EXISTS"[..]].into_iter().chain(keys.iter().map(Vec::as_slice)));
        let row = table::find(request.as_args()).map_or(0, |row| row.id);
        let named: Vec<Box<[u8]>> = keys.iter().map(|key| key.as_slice().into()).collect();
        let waiter =
            Arc::new(Waiter::new(&client.shared, &client.user, db, Proto::Resp2, row, request, named));
        for key in keys {
            let number = state.keyspace.partition_of(db, key);
            if let Some((_, partition)) = held.iter_mut().find(|(other, _)| *other == number) {
                partition.enqueue(&waiter, key);
            }
        }
        *client.shared.waiter.lock() = Some(Arc::clone(&waiter));
        let deadline = Some(Instant::now() + KEYS_TIMEOUT);
        client.request.blocked = Some(Blocked {
            waiter,
            deadline,
            again_at: None,
            nothing: Nothing::Null,
            timeout: Timeout::NEVER,
            is_silent: false,
        });
    }
    let mut response = Response::new(net);
    for (_, mut partition) in held {
        partition.release(id);
        response.note_release(&mut partition);
    }
    response.wake();
    proxy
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
