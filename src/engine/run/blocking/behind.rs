//! Which requests wait while a key belongs to its blocked clients (`state/keyspace/partition/promises.rs`).
//!
//! All do, with three exceptions that keep a busy queue from taking a round trip for each job:
//!
//! - A request that [spares](crate::engine::table::inspect::Inspect::spares) what is promised, such as a push at the other end.
//! - A read, if the guest only reads too.
//! - A blocking request that would get nothing anyway. It joins the queue instead.
//!
//! A transaction that is ordered or combined cannot wait between its requests, so it is refused if it would disturb a blocked client.

use super::promises::{Promised, partition_of, portion};
use crate::engine::client::Client;
use crate::engine::table::command::{Command, Group, flag};
use crate::engine::table::needs::selected;
use crate::engine::table::{self, Row, spec};
use crate::state::State;
use crate::state::clients::guests::Standing;
use crate::state::clients::waiting::Waiter;
use crate::state::keyspace::Held;
use crate::state::keyspace::partition::{Partition, Portion, Promise, Taker};
use crate::state::pubsub::tracking::Author;
use crate::state::sync::ticket::Ticket;
use crate::state::transaction::{Call, End, KeyLocks, Step, Work, fingerprint};
use crate::store::hasher::hash;
use shoal_protocol::resp::{Args, OwnedArgs};
use std::sync::Arc;

/// Whether any key of the `held` partitions may belong to its blocked clients.
#[inline(always)]
pub(crate) fn may_wait(held: &Held<'_>) -> bool {
    held.iter().any(|(_, partition)| partition.promises.may_exist())
}

/// A ticket if a request that has no promise of its own has to wait.
#[inline(never)]
pub(crate) fn of_command(
    state: &State,
    client: &Client,
    command: &Command,
    args: Args,
    held: &Held<'_>,
) -> Option<Ticket> {
    let db = client.db;
    if !command.flags.has(flag::BLOCKING) || (command.inspect.timeout)(args).is_none() {
        return of_unblocked(state, db, command, args, held, 0);
    }
    let mut keys = 0;
    spec::visit(command, args, &mut |_, _| keys += 1);
    // Only commands on collections skip what is promised. One with several keys must not: the guest may take from another.
    let may_skip = keys == 1 && command.group != Group::String;
    find_in_keys(state, db, command, args, held, |partition, key| {
        let promised = Promised::firmly_before(partition, db, key, |waiter| waiter.author == client.author);
        let entry = partition.dbs[db].find(hash(key), key);
        let competes =
            promised.concerns(command, args) && !(may_skip && promised.exhausts(entry, command, args));
        // It need not hold up pushes: no further client blocks on the key meanwhile, so the promises come to an end.
        partition.promises.with(Some(fingerprint(db, key)), |all| {
            let last = all.filter(|promise| competes || promise.taker.is_none()).last()?;
            // But clients do go on blocking on the destination of a move.
            if (command.inspect.destination_end)(args).is_some() && key != &args[1] {
                last.is_awaited.set(true);
            }
            Some(last.hold.ticket())
        })
    })
}

/// The same for a blocked move that was woken at `since_ns`: it must not push in front of what an older promise has kept for another.
pub(super) fn of_move(
    state: &State,
    db: usize,
    command: &Command,
    args: Args,
    held: &Held<'_>,
    since_ns: u64,
) -> Option<Ticket> {
    let end = (command.inspect.destination_end)(args).filter(|_| may_wait(held))?;
    let (source, destination) = (&args[1], &args[2]);
    let partition = partition_of(held, state, db, destination).filter(|_| source != destination)?;
    let is_in_the_way = |taker: &Taker| {
        taker.since_ns < since_ns && !matches!(taker.portion, Portion::Element(other) if other != end)
    };
    let ticket = partition.promises.with(Some(fingerprint(db, destination)), |all| {
        Some(all.filter(|it| it.taker.as_ref().is_some_and(is_in_the_way)).last()?.hold.ticket())
    })?;
    // One that pops from both keys may have to let this move go first.
    let others = partition_of(held, state, db, source)?;
    let pops_from_both = |waiter: &Arc<Waiter>| {
        waiter.standing() == Some(Standing::Promised)
            && table::by_number(waiter.row).command.inspect.takes_from_first
            && others.waiters(db, source).any(|other| other.author == waiter.author)
    };
    (!partition.waiters(db, destination).any(pops_from_both)).then_some(ticket)
}

/// The same for the `queue` of a transaction.
#[inline(never)]
pub(crate) fn of_transaction(
    state: &State,
    mut db: usize,
    queue: &[(&Row, OwnedArgs)],
    held: &Held<'_>,
) -> Option<Ticket> {
    queue.iter().enumerate().find_map(|(earlier, (row, args))| {
        let ticket = of_unblocked(state, db, row.command, args.as_args(), held, earlier);
        db = selected(state, row.command, args.as_args()).unwrap_or(db);
        ticket
    })
}

/// The same for a command that cannot block, and will run after so many `earlier` ones.
#[inline(never)]
pub(crate) fn of_unblocked(
    state: &State,
    db: usize,
    command: &Command,
    args: Args,
    held: &Held<'_>,
    earlier: usize,
) -> Option<Ticket> {
    find_in_keys(state, db, command, args, held, |partition, key| {
        let spares =
            |portion: Portion| spares(state, partition, (db, key), command, args, portion.behind(earlier));
        partition
            .promises
            .with(Some(fingerprint(db, key)), |all| await_last(all, command.may_change(), spares))
    })
}

/// The same for a request of memcached that changes `key`.
#[inline(never)]
pub(crate) fn of_item(partition: &Partition, db: usize, key: &[u8]) -> Option<Ticket> {
    partition.promises.with(Some(fingerprint(db, key)), |all| await_last(all, true, |_| false))
}

/// The same for a `step` that has wanted these `locks` since `began_ns`.
pub(crate) fn of_step(
    state: &State,
    step: &Step,
    partition: &Partition,
    locks: &KeyLocks,
    began_ns: u64,
) -> Option<Ticket> {
    let node = if step.id.node == state.cluster.me() { 0 } else { step.id.node };
    let author = Author { node, client: step.caller.client };
    locks.iter().find_map(|(key, mode)| {
        // Among all keys of a node, some may always be promised.
        let is_ahead =
            |taker: &Taker| if key.is_some() { taker.author != author } else { taker.since_ns <= began_ns };
        let spares = |portion| key.is_some_and(|key| step_spares(state, step, partition, key, portion));
        partition.promises.with(key, |all| {
            let is_ahead = |promise: &&Promise| promise.taker.as_ref().is_none_or(is_ahead);
            match key {
                Some(_) => await_last(all.take_while(is_ahead), !mode.only_reads(), spares),
                None => await_last(all.filter(is_ahead), true, spares),
            }
        })
    })
}

/// Whether a client is blocked on `key`. Guests that have only looked at it do not count.
pub(crate) fn has_sleeper(partition: &Partition, db: usize, key: &[u8]) -> bool {
    sleepers(partition, db, key).next().is_some()
}

/// Whether any of them moves its element to another key.
#[inline]
pub(crate) fn has_mover(partition: &Partition, db: usize, key: &[u8]) -> bool {
    sleepers(partition, db, key).any(moves)
}

/// Whether `call` could take or change what a blocked client should get from an earlier request, or has one fill a key for a later one.
pub(crate) fn disturbs(state: &State, call: &Call, held: &Held<'_>) -> bool {
    let (db, args) = (call.db, call.args.as_args());
    let Ok(Row { command, .. }) = table::find_sent(args) else { return false };
    let in_key = |partition: &Partition, key: &[u8]| {
        let sleeper = sleepers(partition, db, key).next()?;
        let is_spared = spares(state, partition, (db, key), command, args, portion(sleeper, None));
        (!is_spared || has_mover(partition, db, key)).then_some(())
    };
    find_in_keys(state, db, command, args, held, in_key).is_some()
}

/// Whether `waiter` moves its element to another key.
pub(super) fn moves(waiter: &Waiter) -> bool {
    table::by_number(waiter.row).command.keys.len() > 1
}

fn sleepers<'p>(partition: &'p Partition, db: usize, key: &[u8]) -> impl Iterator<Item = &'p Waiter> {
    let sleeps =
        |waiter: &&Waiter| !waiter.is_over() && waiter.standing().is_none_or(|it| it == Standing::Asleep);
    partition.waiters(db, key).map(|waiter| &**waiter).filter(sleeps)
}

/// The first result of `look` at the keys of a request.
fn find_in_keys<T>(
    state: &State,
    db: usize,
    command: &Command,
    args: Args,
    held: &Held<'_>,
    mut look: impl FnMut(&Partition, &[u8]) -> Option<T>,
) -> Option<T> {
    let mut found = None;
    spec::visit(command, args, &mut |at, _| {
        if found.is_none()
            && let Some(key) = args.get(at)
            && let Some(partition) = partition_of(held, state, db, key)
        {
            found = look(partition, key);
        }
    });
    found
}

/// A ticket for the last of these `promises` that is in the way of a request which `changes` their key, or does not.
fn await_last<'p>(
    promises: impl Iterator<Item = &'p Promise>,
    changes: bool,
    spares: impl Fn(Portion) -> bool,
) -> Option<Ticket> {
    let is_in_the_way = |promise: &&Promise| {
        promise.taker.as_ref().is_none_or(|taker| {
            (changes || taker.changes) && (promise.is_awaited.get() || !spares(taker.portion))
        })
    };
    let last = promises.filter(is_in_the_way).last()?;
    last.is_awaited.set(true);
    Some(last.hold.ticket())
}

fn spares(
    state: &State,
    partition: &Partition,
    (db, key): (usize, &[u8]),
    command: &Command,
    args: Args,
    portion: Portion,
) -> bool {
    (command.inspect.spares)(state, args, partition.dbs[db].find(hash(key), key), portion)
}

/// Whether `step` has all that its transaction will do with the key of this `print`, and that spares the `portion`.
fn step_spares(state: &State, step: &Step, partition: &Partition, print: u64, portion: Portion) -> bool {
    let call_spares = |call: &Call| {
        let (db, args) = (call.db, call.args.as_args());
        let Ok(Row { command, .. }) = table::find_sent(args) else { return true };
        let mut does = true;
        spec::visit(command, args, &mut |at, _| {
            if let Some(key) = args.get(at).filter(|key| fingerprint(db, key) == print) {
                does &= spares(state, partition, (db, key), command, args, portion.behind(step.work.len()));
            }
        });
        does
    };
    matches!(step.end, End::Vote(ballot) if ballot.decider.is_none())
        && step.work.iter().all(|work| match work {
            Work::Call(call) | Work::Defer(_, call) => call_spares(call),
            other => matches!(other, Work::Under { .. } | Work::Combined | Work::Divisible),
        })
}
