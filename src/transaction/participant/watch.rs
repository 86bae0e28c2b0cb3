//! WATCH for the clients of other nodes.

use super::{RETRY_DELAY, Response, enter, serves, warm};
use crate::state::keyspace::expiry::Expiry;
use crate::state::keyspace::partition::{Partition, PartitionSet};
use crate::state::transaction::{Answer, Clash, Mode, Place, Seen, fingerprint};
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
    let horizon = state.cluster.horizon();
    let until_ns = state.cluster.now_ns() + LOOK_TIMEOUT_NS;
    loop {
        let mut held = enter(net, PartitionSet::from_iter([number])).await;
        let mut response = Response::new(net);
        let now_ns = state.cluster.now_ns();
        if !serves(state, &held) {
            return Answer::Elsewhere;
        }
        if are_free(&held[0].1, db, keys, horizon, now_ns) {
            let seen = see(&mut response, (number, &mut held[0].1), db, keys);
            drop(held);
            return response.confirm(Answer::Seen(seen)).await;
        }
        let releases = state.cluster.watch_releases();
        drop(held);
        if now_ns > until_ns {
            return Answer::Busy;
        }
        within(net, RETRY_DELAY, state.cluster.released(releases)).await;
    }
}

/// Whether no transaction keeps `keys` from being read. If one has locked a key, new ones are kept off them, as in
/// `engine/place/locked.rs`.
fn are_free(partition: &Partition, db: usize, keys: &[Vec<u8>], horizon: Place, now_ns: u64) -> bool {
    let Some(ledger) = partition.ledger() else { return !partition.is_misfiled() };
    let fingerprints = keys.iter().map(|key| Some(fingerprint(db, key)));
    let clash =
        fingerprints.clone().map(|key| ledger.clash(key, Mode::Read, horizon)).max().unwrap_or(Clash::None);
    for key in fingerprints {
        if clash >= Clash::Locked {
            ledger.want(key, Mode::Read, now_ns);
        } else {
            ledger.note_passed(key, Mode::Read);
        }
    }
    clash <= Clash::Unconfirmed && !partition.is_misfiled()
}

/// The state of `keys`. The answer waits until replicas with read leases have that state. Other replicas need not have
/// it: if one takes over, the epoch changes and the watch fails.
fn see(
    response: &mut Response,
    (number, partition): (u8, &mut Partition),
    db: usize,
    keys: &[Vec<u8>],
) -> Vec<Seen> {
    let state = response.state();
    let now_ms = unix_ms();
    let mut expiry = Expiry::new(state, response.net.worker().stats(), now_ms);
    // Remove expired keys now, as their later removal would count as a change.
    for key in keys {
        let key_hash = hash(key);
        if partition.dbs[db].find(key_hash, key).is_some_and(|entry| entry.is_expired(now_ms)) {
            expiry.remove_key(partition, db, key_hash, key);
        }
        partition.end_stale_for_watch(state, db, key, now_ms);
    }
    let seen = keys.iter().map(|key| partition.see(state, number, db, key)).collect();
    response.ready.append(&mut expiry.ready);
    partition.tell_copies(number);
    if state.cluster.read_leases.are_granted_in(db) {
        partition.add_uncommitted(&mut response.waits);
    }
    seen
}
