//! The participant's side of distributed transactions, whichever node coordinates them: reserves partitions and runs
//! commands on them (`participant/step.rs`), commits or undoes their changes, and finds out the outcome if the
//! coordinator falls silent (`participant/overdue.rs`).
//!
//! The partitions' ledgers (`state/transaction.rs`) decide, under the partitions' locks, what is allowed when. An answer
//! that a commit relies on is sent once all in-sync replicas have what it rests on.

mod ahead;
mod copy;
mod measure;
mod one_phase;
mod overdue;
mod step;
mod warm;

pub(super) use one_phase::settle;
pub use overdue::keep;

use super::{Net, within};
use crate::engine::admit::disk::{Obstacle, obstacle_to_writes};
use crate::engine::client::{Blocked, Client};
use crate::engine::keys::tracking::Tracked;
use crate::engine::replay::Replayer;
use crate::engine::run::blocking::{Nothing, Timeout};
use crate::engine::table;
use crate::process::until_due_at;
use crate::state::clients::waiting::Waiter;
use crate::state::keyspace::evict::{self, Room};
use crate::state::keyspace::expiry::Expiry;
use crate::state::keyspace::partition::PartitionSet;
use crate::state::keyspace::partition::{DbKey, Partition};
use crate::state::keyspace::{Guard, Held};
use crate::state::pubsub::tracking::Author;
use crate::state::replication::completions::{Attempt, Began, Found};
use crate::state::replication::effect;
use crate::state::replication::{Replication, Role, Waits};
use crate::state::transaction::{
    Answer, Ask, End, PartitionChange, Seen, Step, TransactionId, WatchedKey, Work,
};
use crate::state::{State, unix_ms};
use crate::store::hasher::hash;
use crate::worker::Worker;
use shoal_protocol::resp::{OwnedArgs, Proto};
use std::future::poll_fn;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How long [`Ask::Look`] waits for a reserved partition, in ns.
const RESERVED_TIMEOUT_NS: u64 = 100_000_000;
/// How long a proxy client waits in the queues of keys for a request that runs on another node.
const KEYS_TIMEOUT: Duration = Duration::from_secs(2);
/// Delay before another look if no release is reported.
pub(crate) const RETRY_DELAY: Duration = Duration::from_millis(1);
/// How often the ends of transactions that have found no company are sent, and are answered.
const FINISH_INTERVAL: Duration = Duration::from_millis(5);
/// How often the lease is checked while an answer waits for replicas, and how many times at most.
const REPLICAS_WAIT: (Duration, u32) = (Duration::from_secs(1), 60);

/// Handles a coordinator's message. [`Ask::Await`] is left to [`begin_waiting`].
pub async fn answer(net: &Net, ask: Ask) -> Answer {
    let worker = net.worker();
    let cluster = &worker.state.cluster;
    let until_ns = cluster.now_ns() + RESERVED_TIMEOUT_NS;
    match ask {
        Ask::Step(step) => return take_step(net, step).await,
        Ask::Measure { partitions, db, prefix, enough } => {
            return measure::measure(net, &partitions, (db, &prefix), enough).await;
        }
        Ask::Space(db) => return Answer::Space(measure::space(&worker.state, db)),
        Ask::HoldFlushes(_) if worker.state.memcache.is_flush_near(crate::state::unix_ms()) => {
            return Answer::Busy;
        }
        Ask::HoldFlushes(revision) => {
            return if worker.state.regions.hold_flushes(revision) { Answer::Done } else { Answer::Busy };
        }
        Ask::IsRescanned(db) if worker.state.regions.is_rescanned(db, cluster.now_ns()) => {
            return Answer::Busy;
        }
        Ask::IsRescanned(_) => return Answer::Done,
        Ask::Drain(dbs) => return Answer::Lag(worker.state.drain(dbs)),
        Ask::Flushed { db, node, has_failed } => {
            return Answer::Lag(worker.state.note_flushed(db, node, has_failed));
        }
        Ask::ForgetPast(db) => return Answer::Lag(worker.state.forget_past(db)),
        Ask::AwaitUpstream(id) => return Box::pin(warm::await_payments(net, id)).await,
        Ask::IsRunning(id) if !cluster.coordinated.is_running(id.number) => return Answer::Aborted,
        Ask::IsRunning(_) if worker.state.scripts.is_busy() => return Answer::Slow,
        Ask::IsRunning(_) => return Answer::Done,
        // The end may arrive before the reservation it is for: then nothing must be reserved.
        Ask::Release { id, .. } | Ask::Finish { id, commit: false, .. } => {
            cluster.reserving.cancel(id, cluster.now_ns());
        }
        Ask::Look { partition, db, ref keys } if worker.state.is_warming(db) => {
            Box::pin(warm::load_watched(net, partition, db, keys)).await;
        }
        _ => {}
    }
    loop {
        let (lease_epoch, releases) = (cluster.lease_epoch(), cluster.releases());
        match try_answer(worker, &ask) {
            None => net.give_way().await,
            Some((Answer::Busy, _)) if cluster.now_ns() < until_ns => {
                within(net, RETRY_DELAY, cluster.released(releases)).await;
            }
            Some((answer, waits)) if matches!(ask, Ask::Finish { commit: true, .. }) => {
                return confirm_finish(net, answer, waits, lease_epoch).await;
            }
            Some((answer, waits)) => {
                return confirm(net, answer, waits, lease_epoch).await;
            }
        }
    }
}

async fn take_step(net: &Net, mut step: Step) -> Answer {
    let worker = net.worker();
    let (state, cluster) = (&*worker.state, &worker.state.cluster);
    if step.under().0 != state.keyspace.regions_version() {
        return Answer::Elsewhere;
    }
    // Boxed, as this future is copied several times, and lasts until the replicas have answered.
    let mut client = Box::new(Client::for_participant(state, step.id.node, &step.caller));
    if let Some(name) = &step.user {
        client.user =
            state.acl.user(name).unwrap_or_else(|| std::sync::Arc::clone(state.acl.unauthenticated()));
    }
    // The coordinator tracks what its own clients read there.
    if step.caller.tracks && step.id.node != cluster.me() {
        // That node must have subscribed before it can be told of invalidations. It is about to.
        let Some(tracker) = state.remote_subscribers.reader(step.id.node, &state.tracking) else {
            return Answer::Elsewhere;
        };
        client.tracking = Some(Tracked { tracker, caching: false });
    }
    if step.needs_memory && is_out_of_memory(worker, &step) {
        return Answer::NoMemory;
    }
    let Some(_memory) = copy::grant_for(state, &step) else { return Answer::NoMemory };
    if state.snapshots.concern_requests() {
        match obstacle_to_writes(state, PartitionSet::ALL).filter(|_| step.writes) {
            // The coordinator tries again, until the partitions are handed over.
            Some(Obstacle::Wait) => return Answer::Elsewhere,
            Some(_) => return Answer::Unsaved,
            None => {}
        }
        step::help_snapshot(net, &step).await;
    }
    let _offers = step::decode_ahead(net, &mut step).await;
    if state.warm.is_on() {
        match Box::pin(warm::fetch_for(net, &step)).await {
            Ok(fetches) => client.request.fetches = fetches,
            Err(answer) => return answer,
        }
    }
    let moving = ahead::work_for(net, &step).await;
    let began_ns = cluster.now_ns();
    if let Err(answer) = step::reserve(net, &step).await {
        return answer;
    }
    let (lease_epoch, end, mut participant) = (cluster.lease_epoch(), step.end, Participant::new(worker));
    let (id, answer) = (step.id, participant.work(step, &mut client, cluster.now_ns() - began_ns));
    drop((client, moving));
    let (partners, waits) = (std::mem::take(&mut participant.partners), participant.end());
    if end == End::Continue && waits.is_empty() {
        return answer;
    }
    one_phase::conclude(net, (id, partners), answer, waits, lease_epoch).await
}

/// Whether any database that `step` may write to is full, even after eviction.
fn is_out_of_memory(worker: &Worker, step: &Step) -> bool {
    let is_full = |db| is_full(worker, db);
    step.work.iter().any(|work| match work {
        Work::Call(call) => is_full(call.db),
        Work::Apply(_, change) => change.keys.iter().any(|(db, _)| is_full(*db)),
        _ => false,
    })
}

fn is_full(worker: &Worker, db: usize) -> bool {
    let exceeds_maxmemory = evict::is_over_for(&worker.state, db)
        && evict::make_room_for(&worker.state, worker.stats(), unix_ms(), db, true) == Room::None;
    exceeds_maxmemory || crate::memory::is_short()
}

/// Returns `answer` once the replicas have what it `waits` for, if the lease has lasted since `lease_epoch`.
async fn confirm(net: &Net, answer: Answer, mut waits: Waits, lease_epoch: u64) -> Answer {
    let cluster = &net.worker().state.cluster;
    // The lease must hold now: a later check would say nothing about what other nodes served in the meantime.
    let in_time = cluster.has_lease_since(lease_epoch);
    for _ in 0..REPLICAS_WAIT.1 {
        match within(net, REPLICAS_WAIT.0, poll_fn(|task| waits.poll(task))).await {
            Some(true) if in_time => return answer,
            None if cluster.has_lease() => {}
            _ => break,
        }
    }
    Answer::Unknown
}

/// [`confirm`] for the end of a committed transaction. No client waits for it, so it goes with other traffic if there is any.
async fn confirm_finish(net: &Net, answer: Answer, waits: Waits, lease_epoch: u64) -> Answer {
    if waits.is_pending() {
        net.sleep(until_due_at(FINISH_INTERVAL, net.worker().state.cluster.now_ns())).await;
    }
    confirm(net, answer, waits, lease_epoch).await
}

/// The answer, and what it has to wait for; `None` if a partition is locked.
fn try_answer(worker: &Worker, ask: &Ask) -> Option<(Answer, Waits)> {
    let mut participant = Participant::new(worker);
    let answer = match ask {
        Ask::Release { id, partitions } => participant.release(*id, partitions),
        Ask::Decide { id, decider, prepared, .. } => participant.decide(*id, *decider, prepared),
        Ask::Finish { id, partitions, commit } => participant.finish(*id, partitions, *commit),
        Ask::Forget { id, decider } => participant.forget(*id, *decider),
        Ask::Outcome { id, decider } => participant.outcome(*id, *decider),
        Ask::Recall { id, decider, is_alone, age_ns } => {
            participant.recall(*id, *decider, *is_alone, *age_ns)
        }
        Ask::Look { partition, db, keys } => participant.look(*partition, *db, keys),
        // A decision that cannot be forgotten now is left to the decider.
        Ask::ForgetAll(all) => {
            all.iter().for_each(|(id, decider)| drop(participant.forget(*id, *decider)));
            Some(Answer::Done)
        }
        Ask::Await { .. }
        | Ask::Step(_)
        | Ask::IsRunning(_)
        | Ask::Measure { .. }
        | Ask::Space(_)
        | Ask::HoldFlushes(_)
        | Ask::Drain(_)
        | Ask::ForgetPast(_)
        | Ask::Flushed { .. }
        | Ask::AwaitUpstream(_)
        | Ask::IsRescanned(_) => Some(Answer::Refused),
        Ask::Unused0 | Ask::Unused1 | Ask::Unused3 => Some(Answer::Refused),
    }?;
    Some((answer, participant.end()))
}

/// Releases partitions that `id` has reserved and, under the same locks, puts a proxy client into the queues
/// of `keys`, so that it misses no change. `Some(None)` if they are no longer reserved; `None`, with nothing
/// done, if a partition is locked.
pub(crate) fn begin_waiting(
    worker: &Worker,
    id: TransactionId,
    partitions: &[u8],
    db: usize,
    keys: &[Vec<u8>],
) -> Option<Option<Client>> {
    let state = &*worker.state;
    let mut participant = Participant::new(worker);
    let mut held = participant.enter(partitions.iter().copied())?;
    let is_reserved = held.iter_mut().all(|(_, partition)| {
        let epoch = led(partition).map_or(0, |own| own.epoch);
        partition.ledger().is_some_and(|ledger| ledger.is_reserved_by(id, epoch))
    });
    let mut proxy = is_reserved.then(|| Client::for_peer(state));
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
    for (_, partition) in &mut held {
        partition.with_ledger(|ledger| ledger.release(id));
        participant.let_go(partition);
    }
    drop(held);
    participant.end();
    Some(proxy)
}

/// The partition's replication state if this node is its primary.
fn led(partition: &mut Partition) -> Option<&mut Replication> {
    partition.replication.as_deref_mut().filter(|own| own.role == Role::Primary)
}

/// Carries out one message.
struct Participant<'w> {
    worker: &'w Worker,
    /// What the answer has to wait for.
    waits: Waits,
    /// Keys whose waiting clients must be served.
    ready: Vec<DbKey>,
    /// The partitions that have prepared a commit in one phase.
    partners: Vec<u8>,
}

impl<'w> Participant<'w> {
    fn new(worker: &'w Worker) -> Participant<'w> {
        Participant { worker, waits: Waits::default(), ready: Vec::new(), partners: Vec::new() }
    }

    /// Serves the clients that wait for changed keys, and returns what the answer has to wait for.
    fn end(self) -> Waits {
        self.worker.serve(self.ready);
        self.waits
    }

    fn state(&self) -> &'w State {
        &self.worker.state
    }

    fn now_ns(&self) -> u64 {
        self.state().cluster.now_ns()
    }

    /// Locks partitions, which must be ascending and distinct.
    fn enter(&self, partitions: impl Iterator<Item = u8>) -> Option<Held<'w>> {
        self.state().keyspace.try_enter_all(partitions)
    }

    /// Whether this node now serves all of these partitions.
    fn serves(&self, held: &mut Held<'_>) -> bool {
        held.iter_mut().all(|(_, partition)| led(partition).is_some()) && self.state().cluster.has_lease()
    }

    /// The connection `client` of the coordinator, as this node identifies it.
    fn author(&self, id: TransactionId, client: u64) -> Author {
        Author { node: if id.node == self.state().cluster.me() { 0 } else { id.node }, client }
    }

    fn release(&mut self, id: TransactionId, partitions: &[u8]) -> Option<Answer> {
        let mut held = self.enter(partitions.iter().copied())?;
        let mut was_reserved = true;
        for (_, partition) in &mut held {
            was_reserved &= partition.with_ledger(|ledger| ledger.release(id));
            self.let_go(partition);
        }
        if was_reserved {
            self.state().cluster.reserving.forget(id);
        }
        Some(Answer::Done)
    }

    /// Notes that a partition may have been released.
    fn let_go(&mut self, partition: &mut Partition) {
        let deferred = partition.with_ledger(|ledger| ledger.take_deferred());
        self.ready.extend(deferred);
        self.state().cluster.note_release();
    }

    /// Sends a partition's changes to its replicas, and makes the answer wait for their acknowledgement.
    fn tell(&mut self, number: u8, partition: &mut Partition, write: impl FnOnce(&mut Vec<u8>)) {
        if let Some(own) = &mut partition.replication {
            let start = own.effects().len();
            if own.is_copied() {
                write(own.effects());
            }
            let is_step = effect::begins_with_step(&own.effects()[start..]);
            own.commit(number);
            if is_step {
                own.make_durable();
            }
            own.add_durable_wait(&mut self.waits);
            own.add_waits(&mut self.waits, false);
        }
    }

    /// Makes the answer wait until the replicas and the disk have all entries of `partition`.
    fn await_all(&mut self, partition: &Partition) {
        if let Some(own) = &partition.replication {
            own.add_durable_wait(&mut self.waits);
            own.add_all_waits(&mut self.waits);
        }
    }

    fn decide(&mut self, id: TransactionId, decider: u8, prepared: &[u8]) -> Option<Answer> {
        let mut held = self.enter(std::iter::once(decider))?;
        if !self.serves(&mut held) {
            return Some(Answer::Elsewhere);
        }
        let (_, mut partition) = held.pop()?;
        let Some(epoch) = led(&mut partition).map(|own| own.epoch) else { return Some(Answer::Elsewhere) };
        // The changes can be undone for as long as the reservation holds.
        let is_reserved = partition.ledger().is_some_and(|ledger| ledger.is_reserved_by(id, epoch));
        if !is_reserved || !partition.is_undoable_by(id) {
            return Some(Answer::Refused);
        }
        self.commit_alone(id, decider, &mut partition, prepared);
        Some(Answer::Done)
    }

    /// Commits `id` at its decider, which it has reserved, for that and for the partitions that are `prepared`.
    fn commit_alone(&mut self, id: TransactionId, decider: u8, partition: &mut Partition, prepared: &[u8]) {
        let (now_ns, effects) = (self.now_ns(), partition.keep_changes(self.state()));
        partition.with_ledger(|ledger| ledger.decide(id, now_ns, prepared));
        self.conclude(id, decider, partition, |out| {
            if !prepared.is_empty() {
                effect::write_decide(out, id, prepared);
            }
            out.extend(effects);
        });
    }

    /// Applies a committed change that was not made in place here, as this node has taken over the prepared partition.
    /// The partition remembers the commit for its `other_partners`.
    /// False if the change cannot be decoded.
    fn apply(
        &mut self,
        id: TransactionId,
        number: u8,
        partition: Guard<'w>,
        change: &PartitionChange,
        other_partners: &[u8],
    ) -> bool {
        let (state, stats) = (self.state(), self.worker.stats());
        let mut replayer = Replayer::new(state);
        replayer.author = self.author(id, change.client);
        let Some(mut partition) = replayer.change(state, stats, number, partition, change, &mut self.ready)
        else {
            tracing::error!("a change of another node's transaction cannot be understood");
            return false;
        };
        // A replica in full sync may lack the keys that the change builds on, so it gets their new state.
        let sends_state = partition.is_syncing();
        if sends_state {
            partition.note_states_of(&change.keys);
            let mut filing = Vec::new();
            partition.write_filing(&mut filing);
            partition.write_debts(&mut filing);
            partition.replication.iter_mut().for_each(|own| own.effects().extend(&filing));
        }
        self.conclude(id, number, &mut partition, |out| write_finish(out, id, !sends_state, other_partners));
        true
    }

    /// Ends a committed transaction on a partition that has its changes. `write` writes them for the replicas.
    fn conclude(
        &mut self,
        id: TransactionId,
        number: u8,
        partition: &mut Partition,
        write: impl FnOnce(&mut Vec<u8>),
    ) {
        self.record(id, partition, &Answer::Done);
        self.tell(number, partition, write);
        self.let_go(partition);
    }

    /// Records the answer to the coordinator, which may miss it and ask again.
    fn record(&self, id: TransactionId, partition: &mut Partition, answer: &Answer) {
        let (Some(own), Ok(answer)) = (&mut partition.replication, postcard::to_stdvec(answer)) else {
            return;
        };
        own.complete(id.number, Some(&answer));
    }

    fn finish(&mut self, id: TransactionId, partitions: &[u8], commit: bool) -> Option<Answer> {
        let held = self.enter(partitions.iter().copied())?;
        let has_lease = self.state().cluster.has_lease();
        let mut is_all = true;
        for (number, mut partition) in held {
            if !has_lease || led(&mut partition).is_none() {
                // The node that serves this partition finds out the outcome. The other partitions need not
                // wait for that.
                is_all = false;
                partition.with_ledger(|ledger| ledger.release(id));
                self.let_go(&mut partition);
                continue;
            }
            let is_in_place = commit && partition.is_undoable_by(id);
            if is_in_place {
                partition.keep_changes(self.state());
            }
            let (now_ns, mut others) = (self.now_ns(), Vec::new());
            let prepared = partition.with_ledger(|ledger| {
                others.extend(ledger.partners().iter().filter(|other| commit && **other != number));
                ledger.finish(id).inspect(|_| ledger.note_decision(id, others.clone(), now_ns))
            });
            match prepared {
                // A replica that takes over has the prepared change, and finds out that it is committed.
                Some(_) if is_in_place => {
                    self.record(id, &mut partition, &Answer::Done);
                    if let Some(own) = partition.replication.as_mut().filter(|own| own.is_copied()) {
                        write_finish(own.effects(), id, true, &others);
                        // A replica must not keep the keys of a cache without replicas once they can change again.
                        if own.unreplicated == 0 {
                            own.commit_along(number)
                        } else {
                            own.commit(number)
                        }
                        own.make_durable();
                    }
                    self.await_all(&partition);
                    self.let_go(&mut partition);
                }
                Some(prepared) if commit => {
                    if !self.apply(id, number, partition, &prepared.change, &others) {
                        return Some(Answer::Unknown);
                    }
                }
                Some(_) => {
                    self.tell(number, &mut partition, |out| effect::write_finish(out, id, false));
                    self.let_go(&mut partition);
                }
                // Already finished: answer as before, once all in-sync replicas know.
                None => {
                    self.await_all(&partition);
                    self.let_go(&mut partition);
                }
            }
        }
        Some(if is_all { Answer::Done } else { Answer::Elsewhere })
    }

    fn forget(&mut self, id: TransactionId, decider: u8) -> Option<Answer> {
        let mut held = self.enter(std::iter::once(decider))?;
        if !self.serves(&mut held) {
            return Some(Answer::Elsewhere);
        }
        for (number, partition) in &mut held {
            if partition.with_ledger(|ledger| ledger.forget(id)) {
                self.tell(*number, partition, |out| effect::write_forget(out, id));
            }
        }
        Some(Answer::Done)
    }

    fn outcome(&mut self, id: TransactionId, decider: u8) -> Option<Answer> {
        let mut held = self.enter(std::iter::once(decider))?;
        Some(if self.serves(&mut held) {
            self.outcome_at(id, decider, &mut held[0].1)
        } else {
            Answer::Elsewhere
        })
    }

    /// The outcome of `id`. If it is aborted, no decision that arrives late changes that.
    fn outcome_at(&mut self, id: TransactionId, decider: u8, partition: &mut Partition) -> Answer {
        let epoch = led(partition).map_or(0, |own| own.epoch);
        let answer = partition.with_ledger(|ledger| ledger.outcome(id, epoch));
        // A replica that has taken over may not have synced what it was sent.
        if let (Some(own), Answer::Prepared(_) | Answer::Committed) = (led(partition), &answer) {
            own.make_durable();
        }
        self.tell(decider, partition, |_| {});
        self.let_go(partition);
        answer
    }

    fn recall(&mut self, id: TransactionId, decider: u8, is_alone: bool, age_ns: u64) -> Option<Answer> {
        let mut held = self.enter(std::iter::once(decider))?;
        if !self.serves(&mut held) {
            return Some(Answer::Elsewhere);
        }
        let (now_ns, outcome) = (self.now_ns(), self.outcome_at(id, decider, &mut held[0].1));
        let own = led(&mut held[0].1).filter(|_| matches!(outcome, Answer::Aborted | Answer::Committed));
        let Some(own) = own else { return Some(outcome) };
        // From now on, a step that arrives late commits nothing.
        let mut find = |request| {
            let attempt = Attempt { request, before: 1, is_followed: false };
            own.completions.find(attempt, Began { version: None, age_ns }, now_ns)
        };
        Some(match (find(id.number), find(one_phase::results_number(id))) {
            (Found::Answer(_), Found::Answer(answer)) | (Found::Answer(answer), _) => {
                postcard::from_bytes(&answer).unwrap_or(Answer::Forgotten)
            }
            (Found::Unknown, _) if is_alone && outcome == Answer::Aborted => Answer::Forgotten,
            (Found::Nothing | Found::Unknown, _) => outcome,
        })
    }

    fn look(&mut self, number: u8, db: usize, keys: &[Vec<u8>]) -> Option<Answer> {
        let (state, now_ms) = (self.state(), unix_ms());
        let mut expiry = Expiry::new(state, self.worker.stats(), now_ms);
        let mut held = self.enter(std::iter::once(number))?;
        if !self.serves(&mut held) || db >= state.keyspace.max_databases() {
            return Some(Answer::Elsewhere);
        }
        let (_, mut partition) = held.pop()?;
        if partition.is_reserved() {
            return Some(Answer::Busy);
        }
        let Some(own) = led(&mut partition) else { return Some(Answer::Elsewhere) };
        own.add_waits(&mut self.waits, false);
        let epoch = watch_epoch(number, &partition);
        // The later removal of a key that has expired would count as a change.
        for key in keys {
            let h = hash(key);
            if partition.dbs[db].find(h, key).is_some_and(|entry| entry.is_expired(now_ms)) {
                expiry.remove_key(&mut partition, db, h, key);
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
        self.ready.append(&mut expiry.ready);
        partition.tell_copies(number);
        Some(Answer::Seen(seen))
    }
}

/// Writes the effects that end the committed transaction `id`: they apply its change or leave that to others, and remember
/// the commit for `other_partners`.
fn write_finish(out: &mut Vec<u8>, id: TransactionId, applies: bool, other_partners: &[u8]) {
    effect::write_finish(out, id, applies);
    if !other_partners.is_empty() {
        effect::write_decide(out, id, other_partners);
    }
}

/// What changes whenever a watch of a key in partition `number` may have missed something: its epoch, and its stamp, as a key
/// that a region has moved has no history in its new partition.
fn watch_epoch(number: u8, partition: &Partition) -> u64 {
    let epoch = partition.replication.as_ref().map_or(0, |own| own.epoch);
    if partition.filing.has == 0 {
        epoch
    } else {
        epoch ^ partition.filing.has.rotate_left(16) ^ u64::from(number) << 56
    }
}

/// Whether a key has not changed since WATCH.
fn is_unchanged(partition: &Partition, epoch: u64, watched: &WatchedKey) -> bool {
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
