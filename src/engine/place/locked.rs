//! When a request that runs here as it is may use keys beside distributed transactions.
//!
//! It waits for their locks, and for the ordered ones that may have run elsewhere. On a busy key there are always some of those. So a
//! request on one key waits only for those that were within the horizon when it arrived (`state/transaction/order.rs`). One that must see
//! several keys at one instant cannot do that, and becomes a distributed transaction itself.

use crate::engine::client::Client;
use crate::engine::table::command::{Command, Spread, flag};
use crate::engine::table::facts::Fact;
use crate::engine::table::needs::selected;
use crate::engine::table::uses::{Uses, read_mode, uses};
use crate::engine::table::{Row, spec};
use crate::state::keyspace::Held;
use crate::state::keyspace::partition::Partition;
use crate::state::replication::Waits;
use crate::state::transaction::{Clash, Ledger, Mode, Place, Use};
use crate::state::{State, unix_ms};
use crate::store::entry::Entry;
use crate::store::hasher::hash;
use shoal_protocol::resp::{Args, OwnedArgs};

/// What a request has to do.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Passage {
    Run,
    Wait,
    /// Answer that a slow script holds its keys.
    Refuse,
    /// Take its turn as a distributed transaction.
    Distribute,
}

/// How a request deals with ordered transactions.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Manner {
    /// It passes those that came after it.
    KeyByKey,
    /// It joins them.
    Atomic,
    /// It keeps new ones away until there are none.
    Draining,
}

/// Whether any distributed transaction has used the `held` partitions lately.
#[inline]
pub(crate) fn may_be_locked(held: &Held<'_>) -> bool {
    held.iter().any(|(_, partition)| partition.ledger().is_some())
}

/// What a command or script has to do whose partitions are `held`.
#[inline(never)]
pub(super) fn of_command(
    state: &State,
    client: &mut Client,
    command: &Command,
    args: Args,
    held: &Held<'_>,
) -> Passage {
    let all = declared(state, client.db, command, args, held);
    let is_by_key =
        is_one_key(&all) || matches!(command.spread, Spread::Keys(..)) || command.is(Fact::Watches);
    let manner = if is_by_key && !command.flags.has(flag::SCRIPT) {
        Manner::KeyByKey
    } else if command.flags.has(flag::BLOCKING) {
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
    let (mut all, mut db) = (Uses::new(), client.db);
    for (row, args) in queue {
        all.extend(declared(state, db, row.command, args.as_args(), held));
        if let Some(next) = selected(state, row.command, args.as_args()) {
            db = next;
            // The user may have lost the right to select it, and would stay in another database.
            if !client.is_free() {
                all.extend(held.iter().map(|(number, _)| Use::whole(*number)));
            }
        }
    }
    let watched = client.watching.all();
    all.extend(watched.map(|(db, key)| Use::of(state.keyspace.partition_of(db, key), db, key, Mode::Read)));
    let is_by_key = is_one_key(&all) && !queue.iter().any(|(row, _)| row.command.flags.has(flag::SCRIPT));
    let has_expired =
        || queue.iter().any(|(row, args)| names_expired(state, db, row.command, args.as_args(), held));
    pass(state, client, &all, if is_by_key { Manner::KeyByKey } else { Manner::Atomic }, held, has_expired)
}

/// Whether a request of memcached may use `key` of the `held` partition in this `mode` now.
#[inline(never)]
pub(crate) fn admits_item(
    state: &State,
    client: &mut Client,
    key: &[u8],
    mode: Mode,
    held: &Held<'_>,
) -> bool {
    let (db, all) = (client.db, [Use::of(held[0].0, client.db, key, mode)]);
    pass(state, client, &all, Manner::KeyByKey, held, || is_expired(state, db, key, held)) == Passage::Run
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

/// What a blocked request in database `db` meets when one of its keys is ready. Adds what its reply would wait for.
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
    // It has come before all ordered transactions that are still to run. But those that have taken effect may decide which key it pops.
    let deciding = if is_one_key(&all) {
        0
    } else if command.inspect.takes_from_first {
        missing_first(state, db, command, args, held, |entry| !entry.is_expired(now_ms)).min(all.len())
    } else {
        all.len()
    };
    let (first, others) = all.split_at(deciding);
    let clash = worst_within(first, held, waits, || state.cluster.horizon()).max(worst(
        others,
        held,
        Place::default(),
        waits,
    ));
    match clash {
        Clash::None | Clash::Unconfirmed => note_passed(state, &all, held),
        Clash::Locked => want(state, &all, held),
        Clash::Ordered | Clash::Slow => {}
    }
    clash
}

/// Whether a request that visits `partition` may use all its keys in this `mode` now. It sees a transaction in some partitions earlier than
/// in others anyway.
pub(crate) fn admits_visit(state: &State, partition: &Partition, mode: Mode) -> bool {
    let waits = partition.is_changing() || (mode == Mode::Write && partition.is_reserved());
    if waits {
        partition.want_whole(mode, state.cluster.now_ns());
    } else if partition.ledger().is_some_and(|ledger| ledger.note_passed(None, mode)) {
        state.cluster.note_release();
    }
    !waits
}

/// The keys that a request uses in its `held` partitions.
fn declared(state: &State, db: usize, command: &Command, args: Args, held: &Held<'_>) -> Uses {
    let mut all = uses(state, &state.keyspace.sharding(), db, command, args);
    // Workers keep asking their empty queues, which others are reading in the same way.
    if command.inspect.takes_from_first
        && missing_first(state, db, command, args, held, |_| true) == all.len()
        && held.len() == 1
    {
        all.iter_mut().for_each(|lock| lock.mode = read_mode(state, db));
    }
    all
}

/// How many of a request's keys precede the first that exists and `counts`.
fn missing_first(
    state: &State,
    db: usize,
    command: &Command,
    args: Args,
    held: &Held<'_>,
    counts: impl Fn(&Entry) -> bool,
) -> usize {
    let (mut count, mut is_found) = (0, false);
    spec::visit(command, args, &mut |at, _| {
        let (key, own) = (&args[at], state.keyspace.partition_of(db, &args[at]));
        is_found = is_found
            || held.iter().any(|(number, partition)| {
                *number == own && partition.dbs[db].find(hash(key), key).is_some_and(&counts)
            });
        count += usize::from(!is_found);
    });
    count
}

fn is_one_key(all: &[Use]) -> bool {
    all.iter().all(|lock| lock.key.is_some() && lock.key == all[0].key)
}

/// What a request has to do that uses `all` of these. `has_expired` tells whether it would remove one of them.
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
    let clash = worst_within(all, held, &mut waits, || {
        // Even a transaction that comes after this request may have a time at which the key still lives.
        if has_expired() {
            manner = Manner::Draining;
            return Place::LAST;
        }
        // An unsharded database keeps the order across keys, in MGET and in pipelines.
        if manner == Manner::KeyByKey && state.keyspace.sharding().home(client.db).is_some() {
            manner = Manner::Draining;
        }
        client.request.horizon.iter_mut().for_each(|horizon| renew_horizon(state, horizon));
        client.request.horizon.filter(|_| manner == Manner::KeyByKey).unwrap_or_else(|| cluster.horizon())
    });
    match (clash, manner) {
        (Clash::None | Clash::Unconfirmed, _) => {
            if !cluster.acknowledges_at_once(client.db) {
                client.conditions.waits.append(waits);
            }
            note_passed(state, all, held);
            Passage::Run
        }
        (Clash::Slow, _) => Passage::Refuse,
        (Clash::Ordered, Manner::KeyByKey) => Passage::Wait,
        (Clash::Ordered, Manner::Atomic) => Passage::Distribute,
        (Clash::Ordered, Manner::Draining) | (Clash::Locked, _) => {
            want(state, all, held);
            Passage::Wait
        }
    }
}

/// Replaces the `horizon` at which a request has arrived if it is of an older map: this node may now have partitions for which it was not raised.
pub(crate) fn renew_horizon(state: &State, horizon: &mut Place) {
    if horizon.version < state.cluster.version() {
        *horizon = state.cluster.horizon();
    }
}

/// Keeps new transactions off `all` of these for a moment.
fn want(state: &State, all: &[Use], held: &Held<'_>) {
    let now_ns = state.cluster.now_ns();
    with_ledgers(all, held).for_each(|(lock, _, ledger)| ledger.want(lock.key, lock.mode, now_ns));
}

/// Lets transactions use `all` of these again.
fn note_passed(state: &State, all: &[Use], held: &Held<'_>) {
    if with_ledgers(all, held).filter(|(lock, _, ledger)| ledger.note_passed(lock.key, lock.mode)).count() > 0
    {
        state.cluster.note_release();
    }
}

/// [`worst`], which asks for the `horizon` only if it matters: that has a lock which all workers share.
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
