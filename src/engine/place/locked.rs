//! Decides whether a request that runs in place may use its keys while distributed transactions are under way.
//!
//! The request waits for their locks, and for ordered transactions that may already have run at other nodes. A hot key
//! always has some of those, so waiting until there are none could take forever. A request on one key therefore waits
//! only for those that were within the horizon when it first waited (`state/transaction/order.rs`). A request that must see
//! several keys at one instant cannot do that, and becomes a distributed transaction itself.

use crate::engine::client::Client;
use crate::engine::context::Flow;
use crate::engine::keys::tracking::Tracked;
use crate::engine::table::command::{Command, Spread, flag};
use crate::engine::table::facts::Fact;
use crate::engine::table::needs::selected;
use crate::engine::table::uses::{Uses, read_mode, uses};
use crate::engine::table::{Row, spec};
use crate::state::keyspace::Held;
use crate::state::keyspace::partition::Partition;
use crate::state::replication::Waits;
use crate::state::sync::ticket::{Hold, Ticket};
use crate::state::transaction::{Clash, Ledger, Mode, Place, Use};
use crate::state::{State, unix_ms};
use crate::store::entry::Entry;
use crate::store::hasher::hash;
use shoal_protocol::resp::{Args, OwnedArgs};

/// What a request has to do.
pub(crate) enum Passage {
    Run,
    Wait(Ticket),
    /// Answer that a slow script holds its keys, or else wait for that.
    Refuse(Ticket),
    /// Take its turn as a distributed transaction.
    Distribute,
}

/// The horizon at the time when a request first had to wait. It keeps that, so that later ordered transactions cannot starve it.
///
/// The next request of its pipeline must not miss a transaction that precedes one which this has seen. So it takes the horizon over only
/// if it uses the same key.
#[derive(Clone, Copy)]
pub(crate) struct Horizon {
    place: Place,
    /// The fingerprint of the request's key, if it has only one.
    key: Option<u64>,
    /// Whether it is that of the request before the present one.
    is_handed_down: bool,
}

impl Horizon {
    /// What is left of it for the next request.
    pub(crate) fn for_next(self) -> Option<Horizon> {
        (self.key.is_some() && !self.is_handed_down).then_some(Horizon { is_handed_down: true, ..self })
    }
}

/// How a request deals with ordered transactions.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Manner {
    /// It waits only for those that were within its [`Horizon`]. The value is the fingerprint of its key, if it has only one.
    KeyByKey(Option<u64>),
    /// It becomes a distributed transaction, and is ordered among them.
    Atomic,
    /// It holds new ones back, and waits until the present ones have ended.
    Draining,
}

/// Whether any distributed transaction has used the `held` partitions lately.
#[inline]
pub(crate) fn may_be_locked(held: &Held<'_>) -> bool {
    held.iter().any(|(_, partition)| partition.ledger().is_some())
}

/// What a command or script has to do. Its partitions are `held`.
#[inline(never)]
pub(super) fn of_command(
    state: &State,
    client: &mut Client,
    command: &Command,
    args: Args,
    held: &Held<'_>,
) -> Passage {
    let all = declared(state, client.db, command, args, held);
    // The client's node validates a part of a split read, and cannot run it alone as a distributed transaction.
    let is_part = client.is_peer() && matches!(command.spread, Spread::Keys(..));
    let is_by_key = is_one_key(&all) || (is_part && held.len() > 1) || command.is(Fact::Watches);
    let manner = if is_by_key && !command.flags.has(flag::SCRIPT) {
        Manner::KeyByKey(only_key(&all))
    } else if is_part || command.flags.has(flag::BLOCKING) {
        Manner::Draining
    } else {
        Manner::Atomic
    };
    let db = client.db;
    pass(state, client, &all, manner, held, || names_expired(state, db, command, args, held))
}

/// Whether a key of a request has expired, so that the request would remove it.
fn names_expired(state: &State, db: usize, command: &Command, args: Args, held: &Held<'_>) -> bool {
    let mut has_any = false;
    spec::visit(command, args, &mut |at, _| {
        has_any |= args.get(at).is_some_and(|key| is_expired(state, db, key, held))
    });
    has_any
}

/// The same for the `queue` of a transaction, which begins in `db` and may select others.
fn queue_names_expired(state: &State, mut db: usize, queue: &[(&Row, OwnedArgs)], held: &Held<'_>) -> bool {
    for (row, args) in queue {
        if names_expired(state, db, row.command, args.as_args(), held) {
            return true;
        }
        db = selected(state, row.command, args.as_args()).unwrap_or(db);
    }
    false
}

fn is_expired(state: &State, db: usize, key: &[u8], held: &Held<'_>) -> bool {
    let own = state.keyspace.partition_of(db, key);
    let entry = held
        .iter()
        .find(|(number, _)| *number == own)
        .and_then(|(_, partition)| partition.dbs[db].find(hash(key), key));
    entry.is_some_and(|entry| entry.is_expired(unix_ms()))
}

/// What the EXEC of this `queue` has to do.
pub(super) fn of_transaction(
    state: &State,
    client: &mut Client,
    queue: &[(&Row, OwnedArgs)],
    held: &Held<'_>,
) -> Passage {
    let mut all = Uses::new();
    let mut db = client.db;
    for (row, args) in queue {
        all.extend(declared(state, db, row.command, args.as_args(), held));
        if let Some(next) = selected(state, row.command, args.as_args()) {
            db = next;
            // SELECT fails if the user has lost the right to that database. The later commands would then use other
            // keys than these, so assume that they use whole partitions.
            if !client.is_free() {
                all.extend(held.iter().map(|(number, _)| Use::whole(*number)));
            }
        }
    }
    let watched = client.watching.all();
    all.extend(watched.map(|(db, key)| Use::of(state.keyspace.partition_of(db, key), db, key, Mode::Read)));
    let is_by_key = is_one_key(&all) && !queue.iter().any(|(row, _)| row.command.flags.has(flag::SCRIPT));
    let first_db = client.db;
    let has_expired = || queue_names_expired(state, first_db, queue, held);
    let manner = if is_by_key { Manner::KeyByKey(only_key(&all)) } else { Manner::Atomic };
    pass(state, client, &all, manner, held, has_expired)
}

/// A ticket if a request of memcached has to wait before it uses `key` of this `partition`, which is among the `held` ones, in this `mode`.
#[inline(never)]
pub(crate) fn await_item(
    state: &State,
    client: &mut Client,
    (partition, key): (u8, &[u8]),
    mode: Mode,
    is_one_of_several: bool,
    held: &Held<'_>,
) -> Option<Ticket> {
    let db = client.db;
    let all = [Use::of(partition, db, key, mode)];
    let by_key = Manner::KeyByKey(only_key(&all).filter(|_| !is_one_of_several));
    let manner = if is_one_of_several && !client.is_peer() { Manner::Draining } else { by_key };
    match pass(state, client, &all, manner, held, || is_expired(state, db, key, held)) {
        Passage::Run => None,
        Passage::Wait(ticket) | Passage::Refuse(ticket) => Some(ticket),
        Passage::Distribute => unreachable!("it has one key"),
    }
}

/// Has a request wait whose `held` partitions include a misfiled one.
#[cold]
pub(crate) fn await_refiling(held: &Held<'_>) -> Flow {
    let misfiled = held.iter().find(|(_, partition)| partition.is_misfiled());
    misfiled.map_or(Flow::Contended, |(_, partition)| Flow::Wait(partition.unsettled.ticket()))
}

/// Whether a script that holds its partitions may run a command. It cannot wait.
#[inline(never)]
pub(crate) fn admits_scripted(
    state: &State,
    client: &mut Client,
    command: &Command,
    args: Args,
    held: &Held<'_>,
) -> bool {
    let all = declared(state, client.db, command, args, held);
    worst_within(&all, held, &mut client.conditions.waits, || state.cluster.horizon()) <= Clash::Unconfirmed
}

/// The greatest obstacle to a blocked request in database `db`, when one of its keys is ready. Adds to `waits` what its
/// reply would have to wait for.
#[inline(never)]
pub(crate) fn of_waiter(
    state: &State,
    db: usize,
    command: &Command,
    args: Args,
    held: &Held<'_>,
    now_ms: i64,
    waits: &mut Waits,
) -> Clash {
    let all = declared(state, db, command, args, held);
    // The request arrived before all ordered transactions that have yet to run, so it need not wait for them on the key
    // that it pops. But one that has taken effect elsewhere may fill an earlier key, and so change which key that is.
    // The keys on which the choice depends are therefore checked against the horizon.
    let deciding_count = if is_one_key(&all) {
        0
    } else if command.inspect.takes_from_first {
        count_leading_missing(state, db, command, args, held, |entry| !entry.is_expired(now_ms))
            .min(all.len())
    } else {
        all.len()
    };
    let (deciding, others) = all.split_at(deciding_count);
    let clash = worst_within(deciding, held, waits, || state.cluster.horizon()).max(worst(
        others,
        held,
        Place::default(),
        waits,
    ));
    // The first transaction's end has the waiter served, or this is decided anew.
    if clash == Clash::Locked
        && let Some(ledger) = held.iter().find(|(_, it)| it.is_reserved()).and_then(|(_, it)| it.ledger())
    {
        want(&all, held, &ledger.deferred.hold());
    }
    clash
}

/// A ticket if a request that goes through the partitions one by one, such as SCAN, has to wait before it uses all keys of
/// `partition` in this `mode`. It is not atomic, so it may see a transaction in some partitions and not in others.
pub(crate) fn await_visit(partition: &Partition, mode: Mode) -> Option<Ticket> {
    let ticket = partition.await_free(mode)?;
    partition.ledger().inspect(|ledger| ledger.want(None, mode, ticket.hold()));
    Some(ticket)
}

/// The keys that a request uses in its `held` partitions.
fn declared(state: &State, db: usize, command: &Command, args: Args, held: &Held<'_>) -> Uses {
    let mut all = uses(state, &state.keyspace.sharding(), db, command, args);
    // A pop that finds all its keys missing changes nothing, so it counts as a read. Otherwise consumers that poll the
    // same empty queues would keep excluding each other.
    if command.inspect.takes_from_first
        && count_leading_missing(state, db, command, args, held, |_| true) == all.len()
        && held.len() == 1
    {
        all.iter_mut().for_each(|lock| lock.mode = read_mode(state, db));
    }
    all
}

/// The number of a request's keys before the first that exists and passes `is_live`.
fn count_leading_missing(
    state: &State,
    db: usize,
    command: &Command,
    args: Args,
    held: &Held<'_>,
    is_live: impl Fn(&Entry) -> bool,
) -> usize {
    let mut count = 0;
    let mut is_found = false;
    spec::visit(command, args, &mut |at, _| {
        let (key, own) = (&args[at], state.keyspace.partition_of(db, &args[at]));
        is_found = is_found
            || held.iter().any(|(number, partition)| {
                *number == own && partition.dbs[db].find(hash(key), key).is_some_and(&is_live)
            });
        count += usize::from(!is_found);
    });
    count
}

fn is_one_key(all: &[Use]) -> bool {
    all.iter().all(|lock| lock.key.is_some() && lock.key == all[0].key)
}

fn only_key(all: &[Use]) -> Option<u64> {
    all.first().filter(|_| is_one_key(all))?.key
}

/// What a request that uses `all` of these keys has to do. `has_expired` tells whether it would remove an expired one.
fn pass(
    state: &State,
    client: &mut Client,
    all: &[Use],
    mut manner: Manner,
    held: &Held<'_>,
    has_expired: impl FnOnce() -> bool,
) -> Passage {
    let cluster = &state.cluster;
    let mut waits = Waits::default();
    let mut horizon = Place::LAST;
    let clash = worst_within(all, held, &mut waits, || {
        // Removing an expired key has to wait for all ordered transactions. Even one that comes after this request may
        // run at a time at which the key was still alive. So has caching a key, as they count on nobody doing that.
        if has_expired() || client.tracking.as_ref().is_some_and(Tracked::is_wanted) {
            manner = Manner::Draining;
            return Place::LAST;
        }
        horizon = match manner {
            // An unsharded database has no validation to fall back on.
            Manner::KeyByKey(None) if state.keyspace.sharding().home(client.db).is_some() => {
                manner = Manner::Draining;
                cluster.horizon()
            }
            Manner::KeyByKey(key) => {
                // Under a newer map, this node may have gained partitions whose transactions the old horizon does not cover.
                let is_valid = |own: &Horizon| {
                    own.place.version >= cluster.version() && (!own.is_handed_down || own.key == key)
                };
                let place = client
                    .request
                    .horizon
                    .filter(is_valid)
                    .map_or_else(|| cluster.horizon(), |own| own.place);
                client.request.horizon = Some(Horizon { place, key, is_handed_down: false });
                place
            }
            Manner::Atomic | Manner::Draining => cluster.horizon(),
        };
        horizon
    });
    let ticket = || {
        let mut claims = with_ledgers(all, held)
            .filter_map(|(lock, _, ledger)| ledger.in_the_way(lock.key, lock.mode, horizon));
        claims.next().expect("one has clashed").waiting.ticket()
    };
    match (clash, manner) {
        (Clash::None | Clash::Unconfirmed, _) => {
            if !cluster.acknowledges_at_once(client.db) {
                client.conditions.waits.append(waits);
            }
            Passage::Run
        }
        (Clash::Slow, _) => Passage::Refuse(ticket()),
        (Clash::Ordered, Manner::KeyByKey(_)) => Passage::Wait(ticket()),
        (Clash::Ordered, Manner::Atomic) => Passage::Distribute,
        (Clash::Ordered, Manner::Draining) | (Clash::Locked, _) => {
            let ticket = ticket();
            want(all, held, &ticket.hold());
            Passage::Wait(ticket)
        }
    }
}

/// Keeps new transactions off `all` of these until the `hold` is over.
fn want(all: &[Use], held: &Held<'_>, hold: &Hold) {
    with_ledgers(all, held).for_each(|(lock, _, ledger)| ledger.want(lock.key, lock.mode, hold.clone()));
}

/// Like [`worst`], but calls `horizon` only if an ordered transaction is in the way. Reading the horizon takes a lock
/// that all workers share.
fn worst_within(all: &[Use], held: &Held<'_>, waits: &mut Waits, horizon: impl FnOnce() -> Place) -> Clash {
    match worst(all, held, Place::LAST, waits) {
        Clash::Ordered => worst(all, held, horizon(), waits),
        clash => clash,
    }
}

/// The greatest obstacle to `all` of these. Adds to `waits` what replicas may lack of their keys.
fn worst(all: &[Use], held: &Held<'_>, horizon: Place, waits: &mut Waits) -> Clash {
    let mut worst = Clash::None;
    for (lock, partition, ledger) in with_ledgers(all, held) {
        let clash = ledger.clash(lock.key, lock.mode, horizon);
        if clash == Clash::Unconfirmed {
            partition.add_unconfirmed(waits);
        }
        worst = worst.max(clash);
    }
    worst
}

/// Those of `all` whose partitions are `held` and have a ledger.
fn with_ledgers<'a>(
    all: &'a [Use],
    held: &'a Held<'_>,
) -> impl Iterator<Item = (Use, &'a Partition, &'a Ledger)> {
    all.iter().filter_map(|lock| {
        let partition = &*held[held.binary_search_by_key(&lock.partition, |(number, _)| *number).ok()?].1;
        Some((*lock, partition, partition.ledger()?))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;
    use crate::engine::table;
    use crate::store::entry::{Extras, Payload};

    /// A transaction may select several databases, and the last one does not hold for all its keys.
    #[test]
    fn queued_commands_find_expired_keys_in_their_own_database() {
        let state = State::new(Config::default(), 1, Default::default());
        let number = state.keyspace.partition_of(0, b"k");
        let mut partition = state.keyspace.enter(number);
        let expired = Extras { expires_at: Some(2), ..Extras::default() };
        partition.dbs[0].insert(Entry::new(b"k", Payload::string(b"v"), expired), 1);
        let held = Held::inline([(number, partition)]);
        let queued = |line: &str| {
            let args = OwnedArgs::from_iter(line.split(' ').map(str::as_bytes));
            (table::find(args.as_args()).expect("a command"), args)
        };
        assert!(queue_names_expired(&state, 0, &["GET k", "SELECT 1"].map(queued), &held));
        assert!(!queue_names_expired(&state, 0, &["SELECT 1", "GET k", "SELECT 0"].map(queued), &held));
    }
}
