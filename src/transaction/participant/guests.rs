//! Keeps *guests*, the blocked requests that their clients' nodes run, in the queues of this node's keys
//! (`state/clients/guests.rs`), and answers those nodes.
//!
//! A guest stays until its node says that it has left, or their link ends. Nothing here takes an element, so any
//! message may be lost or repeated.

use super::{enter, serves};
use crate::command::stream::read::lacks_group;
use crate::engine::run::blocking::{self, promises::Promised};
use crate::engine::table::{self, Row, command::Group};
use crate::state::clients::guests::{Bell, Guest, Origin, Standing, Stay};
use crate::state::clients::waiting::Waiter;
use crate::state::keyspace::partition::{DbKey, Partition};
use crate::state::pubsub::tracking::Author;
use crate::state::transaction::{
    Answer, Awaited, Clash, Mode, Place, Question, Queued, Queueing, WaitId, fingerprint,
};
use crate::state::{State, unix_ms};
use crate::store::hasher::hash;
use crate::transaction::{Net, within};
use crate::worker::Worker;
use shoal_protocol::resp::Proto;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

/// How long an element stays promised to a woken guest, in ns. Then the next guest is woken, in vain if the first was
/// only slow.
const PROMISE_NS: u64 = 500_000_000;

/// Answers [`Ask::Queue`](crate::state::transaction::Ask::Queue).
pub(crate) async fn queue(net: &Net, asked: Queueing) -> Answer {
    let row = asked.keys.first().and_then(|first| table::find(first.request.as_args()).ok());
    let Some(row) = row else { return Answer::Elsewhere };
    if asked.db >= net.worker().state.keyspace.max_databases() {
        return Answer::Elsewhere;
    }
    let stay = stay(net, &asked);
    let answer = look(net, &stay, row, &asked, asked.question).await;
    if asked.question != Question::Next || !matches!(answer, Answer::Queued(_)) {
        return answer;
    }
    let keys_where = |predicate: fn(&Waiter) -> bool| {
        let waiters = stay.waiters.borrow();
        let indexes = asked.keys.iter().map(|awaited| awaited.nth);
        Vec::from_iter(indexes.filter(|nth| waiters.get(nth).is_some_and(|waiter| predicate(waiter))))
    };
    let is_awake = |waiter: &Waiter| waiter.is_over() || waiter.standing() != Some(Standing::Asleep);
    stay.bell.rings.wait_for(|_| stay.has_left.get() || !keys_where(is_awake).is_empty()).await;
    match keys_where(|waiter| waiter.standing() == Some(Standing::Promised)) {
        _ if stay.has_left.get() => Answer::Aborted,
        // The transaction that has filled one key may be about to fill an earlier one.
        ready if row.command.inspect.takes_from_first && ready.first() > Some(&asked.keys[0].nth) => {
            look(net, &stay, row, &asked, Question::Now).await
        }
        ready => Answer::Queued(Queued { ready, may_fail: false }),
    }
}

/// Takes a guest out of its queues, and passes on what was promised to it.
pub(crate) fn leave(worker: &Worker, id: WaitId) {
    let Some(stay) = worker.guests.borrow_mut().stays.remove(&id) else { return };
    stay.has_left.set(true);
    stay.bell.rings.increase();
    let mut ready = Vec::new();
    for waiter in stay.waiters.take().into_values().filter(|waiter| waiter.cancel()) {
        blocking::leave_queues(&worker.state, &waiter);
        // If the waiter is still in its queue, another worker holds the partition, and may be waking it at this moment.
        if waiter.standing() != Some(Standing::Asleep) || Arc::strong_count(&waiter) > 1 {
            ready.push(key_of(&waiter));
        }
    }
    worker.serve(ready);
}

/// Finds or creates this worker's state for the guest that has `asked`.
fn stay(net: &Net, asked: &Queueing) -> Rc<Stay> {
    let state = &net.worker().state;
    let guests = &mut *net.worker().guests.borrow_mut();
    let node = asked.id.node;
    let origin =
        guests.origins.entry(node).or_insert_with(|| Arc::new(Origin::new(node, state.clients.detached())));
    origin.note_heard(&state.cluster);
    Rc::clone(guests.stays.entry(asked.id).or_insert_with(|| {
        let bell = Bell { origin: Arc::clone(origin), is_prompt: asked.is_prompt, rings: Default::default() };
        let stay =
            Rc::new(Stay { bell: Arc::new(bell), waiters: Default::default(), has_left: false.into() });
        net.spawn(Box::pin(end_promises(Rc::clone(net), Rc::clone(&stay))));
        stay
    }))
}

/// Runs until the guest has left. Whenever it does not take a promised element in time, the next client in the queue is
/// served.
async fn end_promises(net: Net, stay: Rc<Stay>) {
    let cluster = &net.worker().state.cluster;
    let rings = &stay.bell.rings;
    let promised_ns = |waiter: &Arc<Waiter>| waiter.guest.as_ref()?.promised_ns();
    let oldest_ns = || stay.waiters.borrow().values().filter_map(promised_ns).min();
    while !stay.has_left.get() {
        rings.wait_for(|_| stay.has_left.get() || oldest_ns().is_some()).await;
        let Some(since_ns) = oldest_ns() else { continue };
        let timeout = Duration::from_nanos(
            (since_ns + cluster.stretched_ns(PROMISE_NS)).saturating_sub(cluster.now_ns()),
        );
        within(&net, timeout, rings.wait_for(|_| stay.has_left.get())).await;
        let mut lapsed = Vec::new();
        for waiter in stay.waiters.borrow().values() {
            if promised_ns(waiter) == Some(since_ns) && waiter.guest.as_ref().is_some_and(Guest::pass) {
                lapsed.push(key_of(waiter));
            }
        }
        if !lapsed.is_empty() {
            stay.bell.origin.note_lapse(since_ns);
            net.worker().serve(lapsed);
        }
    }
}

fn key_of(waiter: &Waiter) -> DbKey {
    (waiter.db, waiter.keys[0].clone())
}

/// Queues the guest for all its keys and checks them, under the locks of all their partitions, so that it misses no
/// later change.
async fn look(net: &Net, stay: &Stay, row: &Row, asked: &Queueing, question: Question) -> Answer {
    let state = &*net.worker().state;
    let sharding = state.keyspace.sharding();
    let numbers =
        Vec::from_iter(asked.keys.iter().map(|awaited| sharding.partition_of(asked.db, &awaited.key)));
    let mut held = enter(net, numbers.iter().copied().collect()).await;
    if stay.has_left.get() {
        return Answer::Aborted;
    }
    let is_filed =
        state.keyspace.is_sharded_as(&sharding) && !held.iter().any(|(_, partition)| partition.is_misfiled());
    if !is_filed || !serves(state, &held) {
        return Answer::Elsewhere;
    }
    let mut queued = Queued::default();
    for (awaited, number) in asked.keys.iter().zip(numbers) {
        let (_, partition) = held.iter_mut().find(|(other, _)| *other == number).expect("it was entered");
        let waiter = enqueue(state, partition, stay, row, asked, awaited);
        if is_ready(state, partition, &waiter, question) {
            queued.ready.push(awaited.nth);
        }
        if question == Question::First && row.command.group == Group::Stream {
            let entry = partition.dbs[asked.db].find(hash(&awaited.key), &awaited.key);
            queued.may_fail |=
                lacks_group(entry.filter(|entry| !entry.is_expired(unix_ms())), awaited.request.as_args());
        }
    }
    Answer::Queued(queued)
}

/// The guest's waiter for one key. It is created and queued if there is none.
fn enqueue(
    state: &State,
    partition: &mut Partition,
    stay: &Stay,
    row: &Row,
    &Queueing { id, db, .. }: &Queueing,
    Awaited { nth, key, request }: &Awaited,
) -> Arc<Waiter> {
    let mut waiters = stay.waiters.borrow_mut();
    if let Some(waiter) = waiters.get(nth).filter(|waiter| !waiter.is_over()) {
        return Arc::clone(waiter);
    }
    let client = &stay.bell.origin.client;
    let keys = vec![key[..].into()];
    let mut waiter = Waiter::new(client, state.acl.peer(), db, Proto::Resp2, row.id, request.clone(), keys);
    waiter.author =
        Author { node: if id.node == state.cluster.me() { 0 } else { id.node }, client: id.client };
    waiter.pops = blocking::pops(row.command);
    waiter.guest = Some(Guest::new(&stay.bell));
    let waiter = Arc::new(waiter);
    partition.enqueue(&waiter, key);
    waiters.insert(*nth, Arc::clone(&waiter));
    waiter
}

/// Wakes a guest or lets it sleep, and returns whether its node should try the request on this key.
fn is_ready(state: &State, partition: &mut Partition, waiter: &Waiter, question: Question) -> bool {
    let guest = waiter.guest.as_ref().expect("it is a guest");
    let db = waiter.db;
    let key = &*waiter.keys[0];
    // A sleeping guest waits for the next change. A stream may seem to have new entries although an attempt has just
    // found none.
    if question == Question::Next && guest.standing() == Standing::Asleep {
        return false;
    }
    if partition.ledger().is_some_and(|ledger| ledger.pins(db, key)) {
        // A transaction has locked the key, so its value says nothing yet. Look again when the lock is released.
        partition.ledger_mut().deferred.insert(key_of(waiter));
        if guest.standing() == Standing::Passed {
            guest.sleep();
        }
        return true;
    }
    let command = table::by_number(waiter.row).command;
    let entry = partition.dbs[db].find(hash(key), key);
    let has_news = blocking::is_news(waiter, key, entry, unix_ms());
    let is_same_client = |other: &Waiter| other.author == waiter.author;
    let promised = || match question {
        Question::Next => Promised::before(partition, db, key, is_same_client),
        Question::First | Question::Now => Promised::firmly_before(partition, db, key, is_same_client),
    };
    if has_news && !promised().exhausts(entry, command, waiter.request.as_args()) {
        guest.wake(&state.cluster);
        return true;
    }
    guest.sleep();
    // An attempt would wait for the ordered transactions that may have taken effect.
    let has_ordered_below = |horizon| {
        partition.ledger().is_some_and(|ledger| {
            ledger.clash(Some(fingerprint(db, key)), Mode::Read, horizon) >= Clash::Ordered
        })
    };
    // A new request must get its WRONGTYPE error, or fetch a missing key from upstream.
    let needs_first_try = if entry.is_some() { !has_news } else { state.is_warming(db) };
    if question == Question::First && needs_first_try {
        return true;
    }
    // Reading the horizon takes a lock, which the first test mostly avoids.
    has_ordered_below(Place::LAST) && has_ordered_below(state.cluster.horizon())
}
