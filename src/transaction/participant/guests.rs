//! Keeps *guests*, the blocked requests that their clients' nodes run, in the queues of this node's keys
//! (`state/clients/guests.rs`), and answers those nodes.
//!
//! A guest stays until it is served, its node says that it has left, or their link ends. Nothing here takes an element, so any
//! message may be lost or repeated.

mod porter;

use super::{enter, serves};
use crate::cluster::gateways::is_gateway;
use crate::command::stream::read::lacks_group;
use crate::engine::run::blocking::{
    self,
    promises::{self, Promised},
};
use crate::engine::table::{self, Row, command::Group};
use crate::state::clients::guests::{Bell, Guest, Origin, Respond, Standing, Stay, Unanswered};
use crate::state::clients::waiting::Waiter;
use crate::state::keyspace::partition::{DbKey, Partition, ReadyKeys};
use crate::state::pubsub::tracking::Author;
use crate::state::transaction::{
    Answer, Awaited, Clash, Mode, Place, Question, Queued, Queueing, WaitId, fingerprint,
};
use crate::state::{State, unix_ms};
use crate::store::hasher::hash;
use crate::transaction::Net;
use crate::worker::Worker;
use shoal_protocol::resp::Proto;
use std::rc::Rc;
use std::sync::Arc;

/// Takes an [`Ask::Queue`](crate::state::transaction::Ask::Queue). The answer to [`Question::Next`] may follow after this has returned.
pub(crate) async fn queue(net: &Net, asked: Queueing, respond: Respond) {
    let row = asked.keys.first().and_then(|first| table::find(first.request.as_args()).ok());
    let Some(row) = row else { return respond(Answer::Elsewhere) };
    if asked.db >= net.worker().state.keyspace.max_databases() {
        return respond(Answer::Elsewhere);
    }
    let stay = stay(net, &asked);
    let answer = look(net, &stay, row, &asked).await;
    if asked.question != Question::Next || !matches!(answer, Answer::Queued(_)) {
        return respond(answer);
    }
    let places = asked.keys.iter().map(|awaited| awaited.nth).collect();
    // A second question arrives if the guest's keys have moved. Abort the first: if its node still needs that answer,
    // it asks again.
    if let Some(other) = stay.question.replace(Some(Unanswered { places, respond })) {
        (other.respond)(Answer::Aborted);
    }
    answer_if_awake(net, &stay);
}

/// Answers a guest's pending [`Question::Next`], unless the guest is asleep on all keys that the question names.
fn answer_if_awake(net: &Net, stay: &Rc<Stay>) {
    let waiters = stay.waiters.borrow();
    let is_awake = |nth: &usize| waiters[nth].is_over() || waiters[nth].standing() != Some(Standing::Asleep);
    let due = stay.question.borrow_mut().take_if(|question| question.places.iter().any(is_awake));
    let Some(Unanswered { places, respond }) = due else { return };
    let is_promised = |nth: &usize| waiters[nth].standing() == Some(Standing::Promised);
    let ready = Vec::from_iter(places.iter().copied().filter(is_promised));
    let first = &waiters[&places[0]];
    let row = table::by_number(first.row);
    if !row.command.inspect.takes_from_first || ready.first() <= places.first() {
        return respond(Answer::Queued(Queued { ready, may_fail: false }));
    }
    // The command takes from its first non-empty key, but a later key has woken it. The transaction that has filled that
    // key may be about to fill an earlier one, so check all keys again under their locks.
    let awaited = |nth: &usize| Awaited {
        nth: *nth,
        key: waiters[nth].keys[0].to_vec(),
        request: waiters[nth].request.clone(),
    };
    let asked = Queueing {
        id: stay.bell.id,
        db: first.db,
        keys: places.iter().map(awaited).collect(),
        question: Question::Now,
        is_prompt: stay.bell.is_prompt,
    };
    let own_net = Rc::clone(net);
    let stay = Rc::clone(stay);
    net.spawn(Box::pin(async move { respond(look(&own_net, &stay, row, &asked).await) }));
}

/// Whether one successful attempt is all that a guest makes here. A reader of several streams may make one for each.
pub(crate) fn takes_once(worker: &Worker, id: WaitId) -> bool {
    worker.guests.borrow().stays.get(&id).is_some_and(|stay| {
        let waiters = stay.waiters.borrow();
        waiters.len() == 1 || waiters.values().any(|waiter| waiter.pops)
    })
}

/// [`leave`] for a guest whose node has not asked for that. It may wait for an answer, as after asking again over a new link.
pub(crate) fn expel(worker: &Worker, id: WaitId) {
    let question = worker.guests.borrow().stays.get(&id).and_then(|stay| stay.question.take());
    leave(worker, id);
    if let Some(question) = question {
        (question.respond)(Answer::Aborted);
    }
}

/// Takes a guest out of its queues, and passes on what was promised to it. Its open question gets no answer.
pub(crate) fn leave(worker: &Worker, id: WaitId) {
    let Some(stay) = worker.guests.borrow_mut().stays.remove(&id) else { return };
    stay.has_left.set(true);
    stay.question.take();
    let mut ready = ReadyKeys::default();
    for waiter in stay.waiters.take().into_values().filter(|waiter| waiter.cancel()) {
        blocking::leave_queues(&worker.state, &waiter);
        // If the waiter is still in its queue, another worker holds the partition, and may be waking it at this moment.
        if waiter.standing() != Some(Standing::Asleep) || Arc::strong_count(&waiter) > 1 {
            ready.keys.push(key_of(&waiter));
        }
        ready.behind.extend(waiter.guest.as_ref().and_then(Guest::pass));
    }
    worker.serve(ready);
}

/// Finds or creates this worker's state for the guest that has `asked`.
fn stay(net: &Net, asked: &Queueing) -> Rc<Stay> {
    let state = &net.worker().state;
    let guests = &mut *net.worker().guests.borrow_mut();
    let node = asked.id.node;
    let door = guests.door.get_or_insert_with(|| {
        let door = Arc::default();
        net.spawn(Box::pin(porter::run(Rc::clone(net), Arc::clone(&door))));
        door
    });
    if !guests.origins.contains_key(&node) {
        // A gateway gets a new identifier with each start, so drop the unused entries of gateways, or they would pile up.
        guests.origins.retain(|node, origin| !is_gateway(*node) || Arc::strong_count(origin) > 1);
    }
    let new_origin = || Arc::new(Origin::new(node, Arc::clone(door), state.clients.detached()));
    let origin = guests.origins.entry(node).or_insert_with(new_origin);
    origin.note_heard(&state.cluster);
    Rc::clone(guests.stays.entry(asked.id).or_insert_with(|| {
        let bell = Arc::new(Bell::new(asked.id, Arc::clone(origin), asked.is_prompt));
        Rc::new(Stay { bell, waiters: Default::default(), has_left: false.into(), question: None.into() })
    }))
}

fn key_of(waiter: &Waiter) -> DbKey {
    (waiter.db, waiter.keys[0].clone())
}

/// Queues the guest for all its keys and checks them, under the locks of all their partitions, so that it misses no
/// later change.
async fn look(net: &Net, stay: &Stay, row: &Row, asked: &Queueing) -> Answer {
    let question = asked.question;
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
        partition.ledger_mut().deferred.keys.insert(key_of(waiter));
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
        if question == Question::Next {
            promises::make(state, partition, waiter);
        } else {
            guest.wake(&state.cluster);
        }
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
