//! Carries out a step of a transaction: decides whether this node can take it, locks its keys, does its work, and ends
//! it.

use super::work::Runner;
use super::{Response, affected, ahead, copy, enter, lock, serves, vote, warm};
use crate::config::features::Features;
use crate::engine::admit::disk::{Obstacle, obstacle_to_writes};
use crate::engine::keys::tracking::Tracked;
use crate::engine::run::blocking::behind;
use crate::engine::{reply, table};
use crate::memory::{self, Permit};
use crate::state::clients::limits;
use crate::state::clients::pause::Paused;
use crate::state::import::is_importer;
use crate::state::keyspace::Held;
use crate::state::keyspace::evict::{self, Room};
use crate::state::keyspace::partition::PartitionSet;
use crate::state::transaction::{Answer, Ballot, Call, End, Step, TransactionId, Work, fingerprint};
use crate::state::{State, unix_ms};
use crate::transaction::Net;
use crate::transaction::replies::reply_bytes;
use crate::worker::Worker;
use crate::worker::prefetch::Expected;
use std::collections::BTreeMap;

/// Up to this age, a transaction starts again if it lacks memory that others have. It may not fit even alone.
const MEMORY_PATIENCE_NS: u64 = 5_000_000_000;

/// After a longer wait for its first locks, a transaction's time is too early: it would shorten the TTLs that it sets.
const MAX_TIMELY_WAIT_NS: u64 = 50_000_000;

/// The result of a deferred command is in its answer, and in its record here, in the log and at a replica.
const RESULT_COPIES: usize = 4;

/// The keys of a step with so many pieces of work are prefetched.
const MIN_PREFETCHED: usize = 3;

/// The commands that wait for their transaction's turn, by partition.
pub(super) type Deferred = BTreeMap<u8, Vec<Call>>;

/// Answers [`Ask::Step`](crate::state::transaction::Ask::Step).
pub(super) async fn take(net: &Net, mut step: Step) -> Answer {
    let state = &*net.worker().state;
    let read_bytes = copy::weigh(net, &step).await;
    let _step_permit = match copy::grant_for(state, &mut step, read_bytes) {
        Ok(permit) => permit,
        Err(refusal) => return refusal,
    };
    let (mut runner, deferred, _copies_permit) = match lock_and_work(net, &mut step, read_bytes).await {
        Ok(worked) => worked,
        Err(answer) => return answer,
    };
    let stepped = std::mem::take(&mut runner.stepped);
    let waits = std::mem::take(&mut runner.waits);
    let (syncs, has_copied_cached) = (!runner.is_divisible, runner.has_copied_cached);
    drop(runner);
    let is_time_too_early = step.now_ms.is_some_and(|now_ms| stepped.now_ms > now_ms);
    if is_time_too_early && matches!(step.end, End::Vote(ballot) if !ballot.is_ordered) {
        // The coordinator decides whether to ask for the vote again.
        step.end = End::Continue;
    }
    let has_nothing_to_confirm = step.end == End::Continue && waits.is_empty();
    if stepped.has_failed || has_nothing_to_confirm {
        return Answer::Stepped(stepped);
    }
    // The replies may have to wait for replicas. This node's own transactions have a permit already.
    let bytes = if step.id.node == state.cluster.me() { 0 } else { reply_bytes(&stepped.outputs) };
    let Some(_replies_permit) = Permit::for_peer(bytes) else {
        limits::close_stalled(state, net.worker().stats());
        return Answer::Paused;
    };
    let mut held = enter(net, step.held).await;
    let mut response = Response::new(net);
    response.waits = waits;
    response.syncs = syncs;
    if !serves(state, &held) || !held.iter().all(|(_, partition)| partition.is_open_to(step.id)) {
        return Answer::Refused;
    }
    if !matches!(step.end, End::Continue | End::Release) && !vote::has_room(state, step.id, &held) {
        return Answer::ChangesTooLarge;
    }
    let answer = match step.end {
        End::Continue => Answer::Stepped(stepped),
        End::Release => {
            for (number, partition) in &mut held {
                response.release_unchanged(step.id, (*number, partition));
            }
            Answer::Concluded(stepped)
        }
        End::Vote(_) if !may_defer(state, step.id, &held, &deferred) => Answer::Paused,
        End::Vote(ballot)
            if ballot.is_ordered
                && (has_copied_cached
                    || affected::may_change_cached(state, step.id, &held, &deferred)
                    || disturbs_blocked(state, step.id, ballot, &held, &deferred)) =>
        {
            Answer::Paused
        }
        End::Vote(ballot) if ballot.is_ordered => {
            vote::propose(&mut response, &step, ballot, &mut held, deferred, stepped)
        }
        End::Vote(ballot) => vote::cast(&mut response, &step, ballot, &mut held, stepped),
        End::Unused1 | End::Unused2 => Answer::Refused,
    };
    drop(held);
    if matches!((step.end, &answer), (End::Vote(_), Answer::Concluded(_))) {
        response.await_movers();
    }
    response.confirm(answer).await
}

/// Whether there is memory for the replies of these `deferred` commands. They run after the commit, when they can neither wait
/// nor be repeated. Any number of such transactions may be in flight, so there must be room for a crowd of them.
fn may_defer(state: &State, id: TransactionId, held: &Held, deferred: &Deferred) -> bool {
    let mut bytes = 0;
    for (number, partition) in held.iter() {
        for call in deferred.get(number).into_iter().flatten() {
            let args = call.args.as_args();
            let Ok(row) = table::find(args) else { continue };
            if !reply::is_foreseeable(row.command, args) {
                continue;
            }
            reply::visit_returned_keys(row.command, args, |key| {
                bytes += reply::estimate(row.command, args, partition, call.db, key);
            });
        }
    }
    state.fits_for_a_crowd(id.node, bytes * RESULT_COPIES)
}

/// Whether an ordered transaction could take what the one before it pushes for a blocked client. It then has to run under locks.
fn disturbs_blocked(
    state: &State,
    id: TransactionId,
    ballot: Ballot,
    held: &Held,
    deferred: &Deferred,
) -> bool {
    if ballot.decider.is_none() {
        return deferred.values().flatten().any(|call| behind::disturbs(state, call, held));
    }
    held.iter().any(|(_, partition)| {
        let is_locked =
            |db, key| partition.claim(id).is_some_and(|it| it.locks.mode_of(fingerprint(db, key)).is_some());
        partition
            .all_awaited()
            .any(|(db, key)| is_locked(*db, key) && behind::has_sleeper(partition, *db, key))
    })
}

/// Takes the locks of `step` and does its work, except for the deferred commands. It is expected to copy
/// `read_bytes`. An error is the answer with which the step is refused.
async fn lock_and_work(
    net: &Net,
    step: &mut Step,
    read_bytes: usize,
) -> Result<(Box<Runner>, Deferred, Permit), Answer> {
    let worker = net.worker();
    let state = &*worker.state;
    let (regions, _) = step.under();
    await_eviction(net, step).await;
    let mut runner = admit(worker, step)?;
    if state.snapshots.concern_requests() {
        Box::pin(ahead::save_for_snapshot(net, step)).await;
    }
    let _offers = ahead::decode(net, step).await;
    if state.warm.is_on() {
        runner.client.request.fetches = Box::pin(warm::fetch_for(net, step)).await?;
    }
    let _moving = ahead::prepare_moves(net, step).await;
    let locked = step.wanted.partitions();
    let lock::Acquired { waited_ns, expired_ms } = lock::acquire(net, step).await?;
    runner.stepped.waited_ns = waited_ns;
    // A pause may have begun during the waits above.
    if is_paused(state, step) {
        return Err(Answer::Paused);
    }
    if state.cluster.read_leases.are_granted() && matches!(step.end, End::Continue | End::Release) {
        Box::pin(await_earlier_writes(net, locked)).await?;
    }
    // The values may have grown before they were locked. The next attempt then reserves more memory.
    if copy::has_outgrown(net, step, read_bytes).await {
        return Err(Answer::Refused);
    }
    // Steps that wait for a lock must not keep this memory from its holder.
    let copies = copy::book(if read_bytes > memory::SMALL_BYTES {
        memory::Copies::Message.of(read_bytes)
    } else {
        0
    })?;
    runner.set_time(worker, step.now_ms);
    let mut deferred = Deferred::new();
    let mut expected = Expected::default();
    if step.work.len() >= MIN_PREFETCHED {
        step.work.iter().for_each(|work| expected.add(state, likely_key(work)));
    }
    for work in std::mem::take(&mut step.work) {
        expected.begin_next(state);
        if let Work::Defer(number, call) = work {
            deferred.entry(number).or_default().push(call);
            continue;
        }
        let (partitions, routed) = Runner::locate(state, &work, step.held);
        let mut held = enter(net, partitions).await;
        let is_open = held.iter().all(|(_, partition)| partition.is_open_to(step.id));
        if !is_open || regions != state.keyspace.regions_version() {
            return Err(Answer::Refused);
        }
        if state.warm.is_on()
            && let Work::Apply(_, change) = &work
        {
            warm::admit_change(state, &mut held[0].1, change)?;
        }
        for (number, partition) in &mut held {
            partition.resume(*number, step.id);
        }
        let done = runner.work(worker, &mut held, work, routed);
        for (_, partition) in &mut held {
            partition.suspend();
        }
        drop(held);
        // Start again, rather than commit without a command that has failed only because other requests have the memory.
        if runner.lacks_memory()
            && net.unix_ns().saturating_sub(step.age) < MEMORY_PATIENCE_NS
            && runner.is_crowded_out(&enter(net, step.held).await)
        {
            return Err(Answer::Paused);
        }
        done?;
        if runner.stepped.has_failed {
            break;
        }
    }
    // A later time than the step's tells the coordinator that its own was too early (`attempt/time.rs`).
    if step.now_ms.is_some() {
        let has_waited_long = step.is_first && waited_ns > MAX_TIMELY_WAIT_NS;
        runner.stepped.now_ms =
            runner.stepped.now_ms.max(if has_waited_long { unix_ms() } else { expired_ms });
    }
    Ok((runner, deferred, copies))
}

/// A key that `work` probably uses, with its database.
fn likely_key(work: &Work) -> Option<(usize, &[u8])> {
    match work {
        Work::Call(call) => Some((call.db, call.args.as_args().get(1)?)),
        Work::Copy { wanted, .. } => Some((wanted.reads.db, wanted.keys.first()?)),
        _ => None,
    }
}

/// Waits until the replicas with read leases have all writes that a transaction is about to read in the `locked`
/// partitions. A vote would ensure that before any lock is released, but a transaction that only reads casts none.
async fn await_earlier_writes(net: &Net, locked: PartitionSet) -> Result<(), Answer> {
    let mut response = Response::new(net);
    for (_, partition) in enter(net, locked).await.iter() {
        partition.add_uncommitted(&mut response.waits);
    }
    if response.confirm(Answer::Done).await == Answer::Done { Ok(()) } else { Err(Answer::Refused) }
}

/// Checks that this node can take `step`, and returns a runner for its work.
fn admit(worker: &Worker, step: &Step) -> Result<Box<Runner>, Answer> {
    let state = &*worker.state;
    let (regions, _) = step.under();
    if regions != state.keyspace.regions_version() {
        return Err(Answer::Elsewhere);
    }
    let is_foreign = step.id.node != state.cluster.me();
    if is_paused(state, step) {
        return Err(Answer::Paused);
    }
    if grows_any(step, |db| make_room(worker, db) == Room::None || memory::is_short()) {
        return Err(Answer::NoMemory);
    }
    if step.writes && state.snapshots.concern_requests() {
        match obstacle_to_writes(state, PartitionSet::ALL) {
            // The coordinator tries again, until the partitions are handed over.
            Some(Obstacle::Wait) => return Err(Answer::Elsewhere),
            Some(_) => return Err(Answer::Unsaved),
            None => {}
        }
    }
    let mut runner = Runner::new(state, step.id, &step.caller);
    if let Some(name) = &step.user {
        runner.client.user = crate::transaction::user_named(state, name);
    }
    // Track the reads for the coordinator's node, which passes invalidations on to its client.
    if step.caller.tracks && is_foreign {
        let tracker = state.reader_for(step.id.node).ok_or(Answer::Elsewhere)?;
        runner.client.tracking = Some(Tracked { tracker, caching: false });
    }
    Ok(runner)
}

/// Whether CLIENT PAUSE applies to `step`. It does not apply to snapshots and moves of regions, which run no commands.
fn is_paused(state: &State, step: &Step) -> bool {
    let is_for_client = |work: &Work| matches!(work, Work::Call(_) | Work::Defer(..) | Work::Copy { .. });
    if !state.config.switches.on().any(Features::PAUSE) || is_importer(step.caller.client) {
        return false;
    }
    let pause = if step.id.node != state.cluster.me() {
        state.pause.at(unix_ms())
    } else {
        // A pause of this node alone may have been begun by the very request.
        state.pause.asked().at(unix_ms()).filter(|_| state.cluster.is_on())
    };
    let Some((paused, _)) = pause else { return false };
    if step.writes {
        return true;
    }
    paused == Paused::All && step.work.iter().any(is_for_client)
}

/// Whether `step` may take more memory in any database for which `predicate` holds.
fn grows_any(step: &Step, predicate: impl Fn(usize) -> bool) -> bool {
    step.needs_memory
        && step.work.iter().any(|work| match work {
            Work::Call(call) | Work::Defer(_, call) => predicate(call.db),
            // A delegated transaction only copies here. Its changes arrive after the commit, when they can no longer be
            // refused. A copy from no database only records accesses.
            Work::Copy { wanted, dbs, .. } if step.end != End::Continue && !dbs.is_empty() => {
                predicate(wanted.reads.db)
            }
            Work::Apply(_, change) => change.keys.iter().any(|(db, _)| predicate(*db)),
            _ => false,
        })
}

/// Waits while writes outrun eviction, but not for long: the keys to evict may be locked by this transaction.
async fn await_eviction(net: &Net, step: &Step) {
    const MAX_ROUNDS: usize = 64;
    let worker = net.worker();
    let must_wait =
        |db| make_room(worker, db) == Room::Wanted && evict::is_outrun(&worker.state, unix_ms(), db);
    for _ in 0..MAX_ROUNDS {
        if !grows_any(step, must_wait) {
            return;
        }
        net.give_way().await;
    }
}

fn make_room(worker: &Worker, db: usize) -> Room {
    if evict::is_over_for(&worker.state, db) {
        evict::make_room_for(&worker.state, worker.stats(), unix_ms(), db, true)
    } else {
        Room::Made
    }
}
