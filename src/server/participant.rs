//! The participant's side of distributed transactions, whichever node coordinates them: reserves partitions,
//! stores prepared changes, applies committed ones, and finds out the outcome if the coordinator falls
//! silent.
//!
//! The partitions' ledgers (`state/two_phase.rs`) decide, under the partitions' locks, which step is allowed
//! when. This module carries the steps out: it reads keys, makes changes and replicates them. An answer is
//! sent once all in-sync replicas have everything it relies on.

use super::forward::REQUEST_TIMEOUT;
use super::proxy::{proxy_client, wait};
use crate::command::dump;
use crate::command::engine::blocking::{Nothing, Timeout};
use crate::command::engine::call;
use crate::command::engine::client::{Blocked, Client};
use crate::command::engine::replay::Replayer;
use crate::command::table;
use crate::state::State;
use crate::state::access::AccessClock;
use crate::state::clients::Mail;
use crate::state::completions::{Attempt, Found, MAX_ANSWER_BYTES};
use crate::state::effect;
use crate::state::evict::{self, Room};
use crate::state::expiry::Expiry;
use crate::state::keyspace::{Guard, Held};
use crate::state::partition::{DbKey, Partition, PartitionSet, partition_of};
use crate::state::replication::{Replication, Role, Waits};
use crate::state::tracking::Author;
use crate::state::two_phase::{
    Answer, Ask, PartitionChange, Replies, Requests, Reserve, Seen, TransactionId, Values, WatchedKey,
};
use crate::state::unix_ms;
use crate::state::waiting::Waiter;
use crate::store::hasher::hash;
use crate::worker::Worker;
use shoal_protocol::resp::{Output, OwnedArgs, Proto};
use std::future::poll_fn;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

mod copy;
mod overdue;
use copy::{copy_keys, touch_keys, wanted_of};
pub(super) use overdue::keep;

/// How long [`Ask::Look`] waits for a reserved partition.
const RESERVED_TIMEOUT: Duration = Duration::from_millis(100);
/// How long a proxy client waits in the queues of keys for a request that runs on another node.
const KEYS_TIMEOUT: Duration = Duration::from_secs(2);
/// Delay before another look if no release is reported.
const RETRY_DELAY: Duration = Duration::from_millis(1);
/// Maximum bytes of keys and values sent for patterns.
const LISTED_BYTES: usize = 32 << 20;

/// Waits until a partition is released, or for [`RETRY_DELAY`].
pub(super) async fn released(state: &State) {
    let seen = state.cluster.releases();
    let _ = tokio::time::timeout(RETRY_DELAY, state.cluster.released(seen)).await;
}

/// Ends the wait of the proxy client with this token.
pub(super) fn cancel(worker: &Worker, token: u64) {
    if let Some(proxy) = worker.proxies.borrow_mut().remove(&token) {
        proxy.send(Mail::Close);
    }
}

/// Handles a coordinator's message.
pub(super) async fn answer(worker: &Rc<Worker>, ask: Ask) -> Answer {
    if let Ask::Await { id, partitions, db, keys, token } = ask {
        let mut proxy = loop {
            match begin_waiting(worker, id, &partitions, db, &keys) {
                Some(Some(proxy)) => break proxy,
                Some(None) => return Answer::Done,
                None => worker.give_way().await,
            }
        };
        worker.proxies.borrow_mut().insert(token, Arc::clone(&proxy.shared));
        let _ = wait(worker, &mut proxy, &mut Output::default()).await;
        worker.proxies.borrow_mut().remove(&token);
        return Answer::Done;
    }
    let cluster = &worker.state.cluster;
    // A release may arrive before the reservation it is for, if the client is gone: then nothing must be
    // reserved.
    if let Ask::Release { id, .. } = &ask {
        cluster.reserving.cancel(*id, cluster.now_ns());
    }
    let (mut until, mut place) = (Instant::now() + RESERVED_TIMEOUT, None);
    if let Ask::Reserve(wish) = &ask {
        let mut partitions = PartitionSet::default();
        let new = wish.wanted.iter().filter(|wanted| !wanted.is_held);
        new.for_each(|wanted| partitions.insert(wanted.partition));
        until = Instant::now() + Duration::from_nanos(wish.timeout_ns);
        let waiting = place.insert(cluster.reserving.join(wish.id, partitions));
        if tokio::time::timeout_at(until.into(), waiting.turn()).await.is_err() {
            return Answer::Busy;
        }
    }
    loop {
        let lease_epoch = cluster.lease_epoch();
        match try_answer(worker, &ask) {
            None => worker.give_way().await,
            Some((Answer::Busy, _)) if Instant::now() < until => released(&worker.state).await,
            Some((answer, mut waits)) => {
                drop(place);
                // The lease must hold now: a later check would say nothing about what other nodes served in
                // the meantime.
                let in_time = cluster.has_lease_since(lease_epoch);
                let arriving = tokio::time::timeout(REQUEST_TIMEOUT, poll_fn(|task| waits.poll(task)));
                let arrived = arriving.await.unwrap_or(false);
                return if arrived && in_time { answer } else { Answer::Unknown };
            }
        }
    }
}

/// The answer, and what it has to wait for; `None` if a partition is locked.
fn try_answer(worker: &Worker, ask: &Ask) -> Option<(Answer, Waits)> {
    let mut participant = Participant { worker, waits: Waits::default(), ready: Vec::new() };
    let answer = match ask {
        Ask::Reserve(wish) => participant.reserve(wish),
        Ask::Hold { id, partitions, lasts_ns } => participant.hold(*id, partitions, *lasts_ns),
        Ask::Release { id, partitions } => participant.release(*id, partitions),
        Ask::Prepare { id, decider, changes } => participant.prepare(*id, *decider, changes),
        Ask::Decide { id, decider, change, prepared, within_ns } => {
            participant.decide(*id, *decider, change, prepared, *within_ns)
        }
        Ask::Finish { id, partitions, commit } => participant.finish(*id, partitions, *commit),
        Ask::Forget { id, decider } => participant.forget(*id, *decider),
        Ask::Outcome { id, decider } => participant.outcome(*id, *decider),
        Ask::Recall { id, decider, is_alone, age_ns } => {
            participant.recall(*id, *decider, *is_alone, *age_ns)
        }
        Ask::Look { partition, db, keys } => participant.look(*partition, *db, keys),
        Ask::Await { .. } => Some(Answer::Refused),
    }?;
    let Participant { waits, ready, .. } = participant;
    worker.serve(ready);
    Some((answer, waits))
}

/// Releases partitions that `id` has reserved and, under the same locks, puts a proxy client into the queues
/// of `keys`, so that it misses no change. `Some(None)` if they are no longer reserved; `None`, with nothing
/// done, if a partition is locked.
fn begin_waiting(
    worker: &Worker,
    id: TransactionId,
    partitions: &[u8],
    db: usize,
    keys: &[Vec<u8>],
) -> Option<Option<Client>> {
    let state = &*worker.state;
    let mut participant = Participant { worker, waits: Waits::default(), ready: Vec::new() };
    let mut held = participant.enter(partitions.iter().copied())?;
    let now_ns = participant.now_ns();
    let is_reserved = held.iter_mut().all(|(_, partition)| {
        let epoch = led(partition).map_or(0, |own| own.epoch);
        partition.ledger().is_some_and(|ledger| ledger.is_reserved_by(id, epoch, now_ns))
    });
    let mut proxy = is_reserved.then(|| proxy_client(state));
    if let Some(client) = &mut proxy {
        // It only matters that the request runs, not what it answers.
        let request =
            OwnedArgs::from_iter([&b"EXISTS"[..]].into_iter().chain(keys.iter().map(Vec::as_slice)));
        let row = table::find(request.as_args()).map_or(0, |row| row.id);
        let named: Vec<Box<[u8]>> = keys.iter().map(|key| key.as_slice().into()).collect();
        let waiter =
            Arc::new(Waiter::new(&client.shared, &client.user, db, Proto::Resp2, row, request, named));
        for key in keys {
            let number = partition_of(key);
            if let Some((_, partition)) = held.iter_mut().find(|(other, _)| *other == number) {
                partition.enqueue(&waiter, key);
            }
        }
        *client.shared.waiter.lock() = Some(Arc::clone(&waiter));
        let deadline = Some(Instant::now() + KEYS_TIMEOUT);
        client.blocked = Some(Blocked {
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
    let ready = participant.ready;
    drop(held);
    worker.serve(ready);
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
}

impl<'w> Participant<'w> {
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

    fn reserve(&mut self, wish: &Reserve) -> Option<Answer> {
        let Reserve { id, ref wanted, ref values, needs_memory, tracks, lasts_ns, .. } = *wish;
        let state = self.state();
        // The coordinator tracks reads of its own clients itself.
        let tracker = if tracks && id.node != state.cluster.me() {
            // That node must have subscribed before it can be told of invalidations. It is about to.
            match state.remote_subscribers.reader(id.node, &state.tracking) {
                None => return Some(Answer::Elsewhere),
                tracker => tracker,
            }
        } else {
            None
        };
        if !wanted.is_sorted_by(|a, b| a.partition < b.partition) {
            return Some(Answer::Refused);
        }
        if needs_memory
            && evict::is_over(state)
            && evict::make_room(state, self.worker.stats(), unix_ms()) == Room::None
        {
            return Some(Answer::NoMemory);
        }
        let mut held = self.enter(wanted.iter().map(|wanted| wanted.partition))?;
        // The transaction may be over by now. If it ends later, its release waits for the locks held here.
        if state.cluster.reserving.is_cancelled(id) {
            return Some(Answer::Refused);
        }
        if !self.serves(&mut held) {
            return Some(Answer::Elsewhere);
        }
        // A paused script may still write to its partitions.
        let is_taken = |partition: &Partition| {
            let is_closing = partition.replication.as_ref().is_some_and(|own| own.is_closing);
            partition.is_reserved() || partition.is_paused || is_closing
        };
        let now_ns = self.now_ns();
        for ((_, partition), wanted) in held.iter_mut().zip(wanted) {
            if wanted.is_held {
                let epoch = led(partition).map_or(0, |own| own.epoch);
                if !partition.ledger().is_some_and(|ledger| ledger.is_reserved_by(id, epoch, now_ns)) {
                    return Some(Answer::Refused);
                }
            } else if is_taken(partition) {
                return Some(Answer::Busy);
            }
        }
        // Reading may remove further keys that have expired.
        let unchanged = held.iter().zip(wanted).all(|((_, partition), wanted)| {
            let epoch = partition.replication.as_ref().map_or(0, |own| own.epoch);
            wanted.watched.iter().all(|watched| is_unchanged(partition, epoch, watched))
        });
        let began_ns = self.now_ns();
        let listed: Vec<Vec<Vec<u8>>> =
            held.iter().zip(wanted).map(|((_, partition), wanted)| wanted_of(partition, wanted)).collect();
        let limits = dump::limits(state);
        let mut copies = Vec::with_capacity(wanted.len());
        let mut bytes = 0;
        let brings = *values != Values::Nothing;
        for (((number, partition), keys), wanted) in held.iter().zip(&listed).zip(wanted).filter(|_| brings) {
            let copy = copy_keys(*number, partition, keys, values, &wanted.parts, &limits);
            bytes += copy.effects.len();
            copies.push(copy);
            if bytes > LISTED_BYTES && !wanted.patterns.is_empty() {
                return Some(Answer::TooMuch);
            }
        }
        let clock = AccessClock::of(&state.config);
        for ((_, partition), wanted) in held.iter_mut().zip(wanted).filter(|_| brings) {
            if !wanted.reads.no_touch {
                touch_keys(partition, wanted, clock, unix_ms());
            }
        }
        let by = self.author(id, 0);
        let mut replies = Replies::new();
        for (at, wanted) in wanted.iter().enumerate().filter(|(_, wanted)| !wanted.reads.all.is_empty()) {
            let (number, partition) = held.remove(at);
            let (mut partition, read) = self.run(number, partition, &wanted.reads, by);
            // Reading may have removed expired keys.
            self.tell(number, &mut partition, |_| {});
            held.insert(at, (number, partition));
            replies.push((number, read));
        }
        // Reading may have taken long.
        let now_ns = self.now_ns();
        let for_ns = lasts_ns.min(state.cluster.lease_left_ms() * 1_000_000) + (now_ns - began_ns);
        for (((_, partition), keys), wanted) in held.iter_mut().zip(&listed).zip(wanted) {
            let Some(own) = led(partition) else { return Some(Answer::Elsewhere) };
            own.add_waits(&mut self.waits, false);
            let epoch = own.epoch;
            partition.with_ledger(|ledger| {
                if wanted.is_held {
                    ledger.hold(id, epoch, now_ns, lasts_ns)
                } else {
                    ledger.reserve(id, epoch, now_ns, lasts_ns)
                }
            });
            if let Some(tracker) = &tracker {
                keys.iter().for_each(|key| state.tracking.remember(partition, key, tracker.reader()));
            }
        }
        Some(Answer::Reserved { copies, replies, unchanged, for_ns })
    }

    /// Prolongs the reservations of `id`.
    fn hold(&mut self, id: TransactionId, partitions: &[u8], lasts_ns: u64) -> Option<Answer> {
        let mut held = self.enter(partitions.iter().copied())?;
        if !self.serves(&mut held) {
            return Some(Answer::Elsewhere);
        }
        let now_ns = self.now_ns();
        let is_held = held.iter_mut().all(|(_, partition)| {
            let epoch = led(partition).map_or(0, |own| own.epoch);
            partition.with_ledger(|ledger| ledger.hold(id, epoch, now_ns, lasts_ns))
        });
        let for_ns = lasts_ns.min(self.state().cluster.lease_left_ms() * 1_000_000);
        Some(if is_held { Answer::Held(for_ns) } else { Answer::Refused })
    }

    /// The connection `client` of the coordinator, as this node identifies it.
    fn author(&self, id: TransactionId, client: u64) -> Author {
        Author { node: if id.node == self.state().cluster.me() { 0 } else { id.node }, client }
    }

    /// Runs requests on a partition and returns it with the replies. Does not yet send anything to replicas.
    fn run(
        &mut self,
        number: u8,
        partition: Guard<'w>,
        requests: &Requests,
        by: Author,
    ) -> (Guard<'w>, Vec<Vec<u8>>) {
        let worker = self.worker;
        let mut client = proxy_client(&worker.state);
        client.db = requests.db.min(worker.state.keyspace.databases() - 1);
        (client.author, client.no_touch, client.imports) = (by, requests.no_touch, requests.imports);
        let mut out = Output::new(if requests.resp3 { Proto::Resp3 } else { Proto::Resp2 });
        let all: Vec<OwnedArgs> =
            requests.all.iter().map(|args| args.iter().map(Vec::as_slice).collect()).collect();
        let held = Held::from_iter([(number, partition)]);
        let (held, replies, ready) =
            worker.with_site(&mut client, &mut out, |site| call::run_each(site, held, &all));
        self.ready.extend(ready);
        let partition = held.into_iter().next().expect("as many are given back");
        (partition.1, replies)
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
            if own.is_copied() {
                write(own.effects());
            }
            own.commit(number);
            own.add_waits(&mut self.waits, false);
        }
    }

    fn prepare(
        &mut self,
        id: TransactionId,
        decider: u8,
        changes: &[(u8, PartitionChange)],
    ) -> Option<Answer> {
        if !changes.is_sorted_by(|a, b| a.0 < b.0) {
            return Some(Answer::Refused);
        }
        let mut held = self.enter(changes.iter().map(|(number, _)| *number))?;
        if !self.serves(&mut held) {
            return Some(Answer::Elsewhere);
        }
        let now_ns = self.now_ns();
        for ((number, partition), (_, change)) in held.iter_mut().zip(changes) {
            let Some(epoch) = led(partition).map(|own| own.epoch) else { return Some(Answer::Elsewhere) };
            let kept =
                partition.with_ledger(|ledger| ledger.prepare(id, epoch, now_ns, decider, change.clone()));
            if !kept {
                return Some(Answer::Refused);
            }
            self.tell(*number, partition, |out| effect::write_prepare(out, id, decider, change));
        }
        Some(Answer::Done)
    }

    fn decide(
        &mut self,
        id: TransactionId,
        decider: u8,
        change: &PartitionChange,
        prepared: &[u8],
        within_ns: u64,
    ) -> Option<Answer> {
        let mut held = self.enter(std::iter::once(decider))?;
        if !self.serves(&mut held) {
            return Some(Answer::Elsewhere);
        }
        let now_ns = self.now_ns();
        let (_, mut partition) = held.pop()?;
        let Some(epoch) = led(&mut partition).map(|own| own.epoch) else { return Some(Answer::Elsewhere) };
        if !partition.with_ledger(|ledger| ledger.decide(id, epoch, now_ns, within_ns, prepared)) {
            return Some(Answer::Refused);
        }
        Some(self.apply(id, decider, partition, change, |out, sends_state| {
            if !prepared.is_empty() {
                effect::write_decide(out, id, prepared);
            }
            if !sends_state {
                out.extend_from_slice(&change.effects);
            }
        }))
    }

    /// Applies a change. `write` writes it for the replicas; its second argument says whether they get the
    /// keys' new state anyway. The answer is recorded.
    fn apply(
        &mut self,
        id: TransactionId,
        number: u8,
        partition: Guard<'w>,
        change: &PartitionChange,
        write: impl FnOnce(&mut Vec<u8>, bool),
    ) -> Answer {
        let by = self.author(id, change.client);
        if !change.requests.all.is_empty() {
            let mut partition = partition;
            // Replicas get the end of the transaction and its effects in one entry.
            if let Some(own) = partition.replication.as_mut().filter(|own| own.is_copied()) {
                write(own.effects(), true);
            }
            let (mut partition, replies) = self.run(number, partition, &change.requests, by);
            let answer = Answer::Ran(vec![(number, replies)]);
            self.record(id, &mut partition, &answer);
            self.tell(number, &mut partition, |_| {});
            self.let_go(&mut partition);
            return answer;
        }
        let (state, stats) = (self.state(), self.worker.stats());
        let mut replayer = Replayer::new(state);
        replayer.author = by;
        let Some(mut partition) = replayer.change(state, stats, number, partition, change, &mut self.ready)
        else {
            tracing::error!("a change of another node's transaction cannot be understood");
            return Answer::Unknown;
        };
        // A replica in full sync may lack the keys that the change builds on, so it gets their new state.
        let sends_state = partition.is_syncing();
        if sends_state {
            partition.note_states_of(&change.keys);
        }
        self.record(id, &mut partition, &Answer::Done);
        self.tell(number, &mut partition, |out| write(out, sends_state));
        self.let_go(&mut partition);
        Answer::Done
    }

    /// Records the answer to the coordinator, which may miss it and ask again.
    fn record(&self, id: TransactionId, partition: &mut Partition, answer: &Answer) {
        let (Some(own), Ok(answer)) = (&mut partition.replication, postcard::to_stdvec(answer)) else {
            return;
        };
        let answer = Some(&*answer).filter(|answer| answer.len() <= MAX_ANSWER_BYTES);
        own.complete(id.number, answer, || self.now_ns());
    }

    fn finish(&mut self, id: TransactionId, partitions: &[u8], commit: bool) -> Option<Answer> {
        let held = self.enter(partitions.iter().copied())?;
        let has_lease = self.state().cluster.has_lease();
        let (mut is_all, mut replies) = (true, Replies::new());
        for (number, mut partition) in held {
            if !has_lease || led(&mut partition).is_none() {
                // The node that serves this partition finds out the outcome. The other partitions need not
                // wait for that.
                is_all = false;
                partition.with_ledger(|ledger| ledger.release(id));
                self.let_go(&mut partition);
                continue;
            }
            match partition.with_ledger(|ledger| ledger.finish(id)) {
                Some(prepared) if commit => {
                    let tell =
                        |out: &mut Vec<u8>, sends_state: bool| effect::write_finish(out, id, !sends_state);
                    match self.apply(id, number, partition, &prepared.change, tell) {
                        Answer::Done => {}
                        Answer::Ran(ran) => replies.extend(ran),
                        _ => return Some(Answer::Unknown),
                    }
                }
                Some(_) => {
                    self.tell(number, &mut partition, |out| effect::write_finish(out, id, false));
                    self.let_go(&mut partition);
                }
                // Already finished: answer as before, once all in-sync replicas know.
                None => {
                    let answer = led(&mut partition).and_then(|own| own.completions.answer_to(id.number));
                    if let Some(Ok(Answer::Ran(ran))) = answer.as_deref().map(postcard::from_bytes) {
                        replies.extend(ran);
                    }
                    self.tell(number, &mut partition, |_| {});
                    self.let_go(&mut partition);
                }
            }
        }
        Some(if !is_all {
            Answer::Elsewhere
        } else if replies.is_empty() {
            Answer::Done
        } else {
            Answer::Ran(replies)
        })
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
        if !self.serves(&mut held) {
            return Some(Answer::Elsewhere);
        }
        let now_ns = self.now_ns();
        let (_, mut partition) = held.pop()?;
        let epoch = led(&mut partition).map_or(0, |own| own.epoch);
        let answer = partition.with_ledger(|ledger| ledger.outcome(id, epoch, now_ns));
        self.tell(decider, &mut partition, |_| {});
        self.let_go(&mut partition);
        Some(answer)
    }

    fn recall(&mut self, id: TransactionId, decider: u8, is_alone: bool, age_ns: u64) -> Option<Answer> {
        // From now on, no decision can be made that arrives late.
        let outcome = self.outcome(id, decider)?;
        if !matches!(outcome, Answer::Aborted | Answer::Committed) {
            return Some(outcome);
        }
        let mut held = self.enter(std::iter::once(decider))?;
        let (now_ns, (_, mut partition)) = (self.now_ns(), held.pop()?);
        let Some(own) = led(&mut partition) else { return Some(Answer::Elsewhere) };
        let attempt = Attempt { request: id.number, before: 1 };
        Some(match own.completions.find(attempt, age_ns, now_ns) {
            Found::Answer(answer) => postcard::from_bytes(&answer).unwrap_or(Answer::Forgotten),
            Found::Unknown if is_alone => Answer::Forgotten,
            Found::Nothing | Found::Unknown => outcome,
        })
    }

    fn look(&mut self, number: u8, db: usize, keys: &[Vec<u8>]) -> Option<Answer> {
        let (state, now_ms) = (self.state(), unix_ms());
        let mut expiry = Expiry::new(state, self.worker.stats(), now_ms);
        let mut held = self.enter(std::iter::once(number))?;
        if !self.serves(&mut held) || db >= state.keyspace.databases() {
            return Some(Answer::Elsewhere);
        }
        let (_, mut partition) = held.pop()?;
        if partition.is_reserved() {
            return Some(Answer::Busy);
        }
        let Some(own) = led(&mut partition) else { return Some(Answer::Elsewhere) };
        own.add_waits(&mut self.waits, false);
        let epoch = own.epoch;
        // The later removal of a key that has expired would count as a change.
        for key in keys {
            let h = hash(key);
            if partition.dbs[db].find(h, key).is_some_and(|entry| entry.is_expired(now_ms)) {
                expiry.remove_key(&mut partition, db, h, key);
            }
        }
        let table = &mut partition.dbs[db];
        let mut see = |key: &Vec<u8>| match table.version(hash(key), key, || state.versions.next(key)) {
            Some(version) => Seen::Version { epoch, version },
            None => Seen::Absent { epoch, removals: table.count_removals(hash(key)) },
        };
        let seen = keys.iter().map(&mut see).collect();
        self.ready.append(&mut expiry.ready);
        partition.tell_copies(number);
        Some(Answer::Seen(seen))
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
