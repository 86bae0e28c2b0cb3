//! Sends what is left of a pipeline again at once, after a failover or a hand-over.
//!
//! The first part that has failed is retried alone (`retry.rs`), and so finds out when its keys are served again. The parts behind it then
//! leave together, as far as sending them again is all that they need. Each still goes through the retry loop, which now finds its answer.
//!
//! Invariant: a part is sent only if each earlier one for its node is answered, or leaves before it at the same time.

use super::as_distributed;
use super::retry::{Recovery, has_scattered, recovery, spans_nodes};
use super::split::{group_by_partition, split_by_key};
use crate::cluster::link::Sender;
use crate::cluster::metadata::NodeId;
use crate::engine::client::Client;
use crate::engine::place::forwarded::{Form, Forwarded, Part, Parts, Target};
use crate::engine::table::command::Merge;
use crate::ordered::VecMap;
use crate::routing::run::{self, Numbers, Run};
use crate::routing::size::Sent;
use crate::routing::{Asked, Asks, large, node_of, send, size};
use crate::transport::data::{Refusal, open_link};
use crate::worker::Worker;
use std::rc::Rc;
use std::time::Instant;

/// Size limit of each round of resending after the first. Without a limit, resending would take quadratic time if every request
/// made its node refuse the rest.
const MIN_SPAN: usize = 32;
/// How much that limit grows for each request that has been answered since the last round.
const SPAN_PER_ANSWER: usize = 8;

/// Sends the requests of one stage again, or the parts of one request.
#[derive(Default)]
pub(in crate::routing) struct Resender {
    /// The numbers of the parts that were sent for the first time. Their records are kept until this is dropped.
    numbers: Vec<Numbers>,
    /// How many requests or parts were unanswered when the last round was sent.
    left: Option<usize>,
    /// How many of them that round has left out.
    left_out: usize,
    /// Set once an answer has been dropped.
    room: Option<Room>,
}

/// How many requests a round may have for the memory of their answers.
#[derive(Clone, Copy)]
struct Room {
    /// Shrinks while answers are dropped, as sending them is wasted then, and grows otherwise.
    now: usize,
    most: usize,
}

/// A part with its request.
#[derive(Clone, Copy)]
pub(super) struct Slot<'a> {
    pub(super) request: &'a Forwarded,
    pub(super) part: &'a Part,
    /// The requests behind it.
    pub(super) later: &'a [Forwarded],
}

/// What a part needs next.
enum Need {
    Nothing,
    /// To be sent, with this retry state unless that is the first time.
    Sending(Option<Run>),
    /// To be split by partition first.
    Splitting,
    /// The retry loop, which later parts must not overtake.
    RetryLoop,
}

impl Resender {
    /// Sends the first of these `requests` again. `asked` has their parts from index `first` on.
    pub(in crate::routing) async fn send_requests(
        &mut self,
        worker: &Rc<Worker>,
        client: &Client,
        requests: &mut [Forwarded],
        asked: &mut Asks,
        first: usize,
    ) {
        let span = self.span(requests.len());
        let count = requests[..span].iter().take_while(|request| !request.parts.is_empty()).count();
        for (slot, asked) in slots(requests, count).zip(&mut asked[first..]) {
            slot.settle(worker, asked).await;
        }
        split(worker, requests, count, asked, first);
        let is_followed = run::followed(&worker.state, requests);
        let sent = if size::may_repeat(&worker.state, requests) { Sent::Resent } else { Sent::InFixedBatch };
        self.send(worker, client, &mut slots(requests, count), &mut asked[first..], &is_followed, sent);
    }

    /// Sends the first of these `parts` again, which follow the part in `previous` in its request.
    pub(super) async fn send_parts(
        &mut self,
        worker: &Rc<Worker>,
        client: &Client,
        previous: Slot<'_>,
        parts: &[Part],
        asked: &mut [Option<Asked>],
    ) {
        let mut slots = parts[..self.span(parts.len())].iter().map(|part| Slot { part, ..previous });
        for (slot, asked) in slots.clone().zip(&mut *asked) {
            slot.settle(worker, asked).await;
        }
        self.send(worker, client, &mut slots, asked, &|_| false, Sent::InFixedBatch);
    }

    /// Limits further rounds, as an answer of so many `bytes` had to wait for memory. So many requests are `left` behind it.
    pub(in crate::routing) fn expect_answers_of(&mut self, bytes: usize, left: usize) {
        let most = crate::memory::window() / bytes.max(1);
        // One that the last round has left out was dropped before, and does not show that this round was too long.
        let divisor = if left < self.left_out { 1 } else { 8 };
        self.room = Some(Room { now: self.room.map_or(most, |room| most.min(room.now / divisor)), most });
    }

    /// How many of those that are `left` the next round may have.
    fn span(&mut self, left: usize) -> usize {
        let most = self.room.map_or(left, |room| room.now.min(left));
        if let Some(room) = &mut self.room {
            room.now = room.most.min(2 * room.now + 1);
        }
        let span = self
            .left
            .replace(left)
            .map_or(most, |before| most.min(MIN_SPAN + SPAN_PER_ANSWER * (before - left)));
        self.left_out = left - span;
        span
    }

    /// Sends the parts in these settled `slots` under one map, and replaces what was `asked`.
    fn send<'a>(
        &mut self,
        worker: &Rc<Worker>,
        client: &Client,
        slots: &mut dyn Iterator<Item = Slot<'a>>,
        asked: &mut [Option<Asked>],
        is_followed: &dyn Fn(usize) -> bool,
        sent: Sent,
    ) {
        let cluster = &worker.state.cluster;
        let (map, began) = (cluster.local_map(), Instant::now());
        let numbers = self.numbers.push_mut(Numbers::new(worker, asked.len()));
        // A link becomes `None` once a part is not sent. This node has none: its own parts run in their turn.
        let mut links = VecMap::<NodeId, Option<Sender>>::new();
        for (nth, (slot, asked)) in slots.zip(asked).enumerate() {
            let run = match slot.need(worker, asked) {
                Need::Nothing => continue,
                Need::Sending(run) => run,
                Need::Splitting | Need::RetryLoop => return,
            };
            let Some(node) = node_of(&map, slot.part) else { return };
            if cluster.local_map().version != map.version || client.shared.has_given_up() {
                return;
            }
            let follows = links.contains_key(&node);
            let link = links.entry(node).or_insert_with(|| open_link(worker, node));
            let Some(sender) = link else { continue };
            let mut run =
                run.unwrap_or_else(|| numbers.run(nth, slot.part, is_followed(nth), began, map.version));
            if run.attempt.before == 0 {
                run.version = map.version;
            }
            match send(worker, sender, slot.request, slot.part, run, follows, size::veto(slot.part, sent)) {
                Ok(sent) => *asked = Some(sent),
                Err(_) => *link = None,
            }
        }
    }
}

/// The parts of the first `count` of these `requests`.
fn slots(requests: &[Forwarded], count: usize) -> impl Iterator<Item = Slot<'_>> {
    requests[..count].iter().enumerate().flat_map(move |(at, request)| {
        request.parts.iter().map(move |part| Slot { request, part, later: &requests[at + 1..] })
    })
}

/// Splits the parts of the first `count` requests that need it. The pieces share what has become of their part.
fn split(worker: &Worker, requests: &mut [Forwarded], count: usize, asked: &mut Asks, first: usize) {
    let needs = slots(requests, count).zip(&mut asked[first..]).map(|(slot, asked)| {
        // The other kinds of merging expect one answer.
        slot.part.places.len() > 1
            && !matches!(slot.request.merge, Merge::Only | Merge::MoreItems)
            && matches!(slot.need(worker, asked), Need::Splitting)
    });
    let needs = Vec::from_iter(needs);
    if !needs.contains(&true) {
        return;
    }
    let mut old = Vec::from_iter(asked.drain(first..)).into_iter();
    let mut needs = needs.into_iter();
    for request in &mut requests[..count] {
        let mut parts = Parts::new();
        for (part, mut own) in std::mem::take(&mut request.parts).into_iter().zip(&mut old) {
            if needs.next() == Some(true) {
                let by_key = split_by_key(request, &part);
                let pieces = if part.form == Form::Memcached { by_key } else { group_by_partition(by_key) };
                asked.extend(pieces.iter().map(|_| own.as_mut().map(Asked::with_same_error)));
                parts.extend(pieces);
            } else {
                asked.push(own);
                parts.push(part);
            }
        }
        request.parts = parts;
    }
    asked.extend(old);
}

impl Slot<'_> {
    async fn settle(self, worker: &Worker, asked: &mut Option<Asked>) {
        if let Some(asked) = asked {
            asked.settle(worker, self.part).await;
        }
    }

    /// What the part needs, now that what was `asked` has settled.
    fn need(self, worker: &Worker, asked: &mut Option<Asked>) -> Need {
        let (Slot { request, part, later }, mut run) = (self, None);
        if let Some(asked) = asked {
            let Some(error) = asked.error() else { return Need::Nothing };
            if !matches!(Refusal::of(&error), None | Some(Refusal::NotBefore | Refusal::Other)) {
                return Need::RetryLoop;
            }
            let run = run.insert(asked.run);
            match recovery(&worker.state, request, part, later, *run, &error) {
                Recovery::Again | Recovery::Now | Recovery::Each => {}
                Recovery::Recall => run.attempt.before += 1,
                Recovery::Answer(_) | Recovery::Fail(_) | Recovery::Unknown(_) => return Need::RetryLoop,
            }
        }
        let is_plain = matches!(part.target, Target::Partition(_))
            && !matches!(request.merge, Merge::Scan(_))
            && !request.begins_watch()
            && !large::is_large(part)
            && part.form.token().is_none()
            && worker.state.keyspace.is_sharded_as(&request.sharding)
            && !as_distributed(part)
                .is_some_and(|whole| has_scattered(worker, request.caller.db, part, &whole));
        if !is_plain {
            return Need::RetryLoop;
        }
        if part.places.len() > 1 && spans_nodes(worker, &split_by_key(request, part)) {
            return Need::Splitting;
        }
        Need::Sending(run)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rounds_shrink_only_if_their_own_answers_are_dropped() {
        let mut resender = Resender { room: Some(Room { now: 16, most: 16 }), ..Resender::default() };
        assert_eq!(resender.span(100), 16);
        // The request behind the round has lost its first answer.
        resender.expect_answers_of(1, 83);
        assert_eq!(resender.span(83), 16);
        // So has the last one of this round.
        resender.expect_answers_of(1, 67);
        assert!(resender.span(67) < 8);
    }
}
