//! Keeps the messages of one connection in the order of its requests, although these run on several nodes at once.
//!
//! A request that may overtake an earlier one has its notices *held* at the subscribers' nodes. Once the whole batch is answered, the
//! connection *releases* them, together with what it has published itself (`state/pubsub/order.rs`). So a pipeline of writes and
//! messages takes one more round trip, however long it is. Replies that leave early, after a distributed transaction, take their
//! messages along (`routing/batch.rs`).

use super::queries::Queries;
use crate::engine::client::{Client, Ending};
use crate::engine::context::RequestContext;
use crate::engine::keys::Keys;
use crate::engine::keys::messages::add_fingerprints;
use crate::engine::place::forwarded::{Form, Forwarded};
use crate::engine::record::report;
use crate::engine::table;
use crate::memory::{MESSAGES, Permit};
use crate::state::State;
use crate::state::clients::client_flag;
use crate::state::pubsub::beginning::Period;
use crate::state::pubsub::coverage::Coverage;
use crate::state::pubsub::notice::{Message, ReleasedRequest, bytes_of};
use crate::state::pubsub::outbox::{Arrivals, Targets};
use std::sync::Arc;

/// Where a request stands in its batch. Positions sort in the order of the requests.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Position {
    /// How many requests were forwarded before it. For a forwarded request, that is its index.
    forwarded_before: usize,
    is_forwarded: bool,
}

/// The position of a step whose forwarded request is being answered, until [`answered`] sets the real one.
const UNPLACED: Position = Position { forwarded_before: usize::MAX, is_forwarded: true };

/// What a connection has to do for pub/sub before its replies may leave.
#[derive(Default)]
pub(crate) struct Messages {
    /// The change of subscriptions that other nodes have to hear of.
    pub(crate) interest: Option<Interest>,
    /// Whether it waits until [a gap](State::may_have_gap) is ruled out.
    pub(crate) may_have_gap: bool,
    /// The [place](State::await_place) that it waits for before it unsubscribes.
    pub(crate) follows: Option<u64>,
    /// The replies that a member has to fill in.
    pub(crate) queries: Queries,
    /// The steps to release. A *step* is what one request has left: the holds of its notices, or messages that it has
    /// published.
    steps: Vec<(Position, ReleasedRequest)>,
    targets: Targets,
    /// The total size of the messages in `steps`.
    bytes: usize,
    /// Room for encoding them, kept while the connection waits for other nodes.
    permit: Permit<MESSAGES>,
    /// Set while it has published messages, as its later requests may go by the same subscriptions.
    period: Option<Arc<Period>>,
}

/// How subscriptions have changed.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Interest {
    /// Only counts depend on it, so a silent node is not waited for.
    Less,
    More,
}

impl Messages {
    /// Releases the steps of the connection `client`.
    pub(crate) fn release(mut self, state: &State, client: u64) -> Arrivals {
        // This node may have learned of further subscribers while it waited, and they may have heard its earlier messages.
        for message in self.steps.iter().flat_map(|(_, step)| &step.messages) {
            state.find_targets(message, &mut self.targets);
        }
        if self.targets.is_empty() && self.steps.iter().all(|(_, step)| step.holds.is_empty()) {
            return Arrivals::default();
        }
        // The outboxes keep that memory from here on.
        self.permit.set(0);
        self.steps.sort_by_key(|(position, _)| *position);
        state.release(client, self.steps.into_iter().map(|(_, step)| step).collect(), &self.targets)
    }

    /// Takes the steps of the first `count` forwarded requests, and of the requests before them.
    pub(crate) fn take_first(&mut self, count: usize) -> Messages {
        let period = self.period.clone();
        let steps = self.remove_steps(|position, _| position.forwarded_before < count);
        let mut first = Messages { steps, period, ..Messages::default() };
        first.targets.extend(&self.targets);
        first
    }

    /// Removes and returns the steps that are `chosen`, and keeps no more room for their messages.
    fn remove_steps(
        &mut self,
        chosen: impl Fn(Position, &ReleasedRequest) -> bool,
    ) -> Vec<(Position, ReleasedRequest)> {
        let removed = Vec::from_iter(self.steps.extract_if(.., |(position, step)| chosen(*position, step)));
        self.bytes -= removed.iter().map(|(_, step)| bytes_of(&step.messages)).sum::<usize>();
        self.permit.set(self.bytes);
        self.period.take_if(|_| self.bytes == 0);
        removed
    }

    /// Adds the `step` of a distributed transaction, whose messages are for these `targets`.
    pub(crate) fn add_distributed(&mut self, step: ReleasedRequest, targets: &Targets) {
        self.add(UNPLACED, step, targets);
    }

    fn add(&mut self, position: Position, step: ReleasedRequest, targets: &Targets) {
        self.targets.extend(targets);
        self.bytes += bytes_of(&step.messages);
        self.permit.set(self.bytes);
        self.steps.push((position, step));
    }
}

impl Client {
    /// Makes replies wait until other nodes know of a `change` of its subscriptions.
    pub(crate) fn note_interest(&mut self, state: &State, change: Interest) {
        state.note_interest();
        if !self.hears_other_nodes(state) {
            return;
        }
        // One that leaves may have yet to learn whether it has missed anything.
        if !state.may_have_gap(&self.shared) {
            self.note_reliance(state);
        }
        if state.cluster.is_on() {
            if change == Interest::More {
                state.want_listing();
                state.audience.beginnings.note_made();
                self.request.put_off = None;
            } else {
                // The reply would tell it that it has heard all.
                self.check_for_gap(state);
            }
            self.request.has_awaited_messages = false;
            self.await_interest(change);
        }
    }

    /// Makes replies wait until this node and the others know each other's subscriptions, as after such a `change`.
    pub(crate) fn await_interest(&mut self, change: Interest) {
        let interest = &mut self.conditions.messages.get_or_insert_default().interest;
        *interest = (*interest).max(Some(change));
    }

    fn hears_other_nodes(&self, state: &State) -> bool {
        !self.shared.has_flag(client_flag::SENTINEL) && !state.upstreams.is_proxied_to_redis(self.db)
    }

    /// Whether a subscription that needs this `coverage` has to wait; if so, this sets up the wait (`state/pubsub/beginning.rs`).
    pub(crate) fn puts_off_subscribing(&mut self, state: &State, coverage: Coverage) -> bool {
        // Where other nodes may have dropped messages for this one, some of the earlier ones could still arrive, in any order.
        let waits = self.hears_other_nodes(state)
            && (!state.covers(coverage) || (!self.shared.is_subscribed() && state.may_be_given_up()));
        if waits {
            state.want_listing();
            self.request.put_off = Some(state.audience.beginnings.put_off(coverage, state.cluster.now_ns()));
            self.conditions.messages.get_or_insert_default().may_have_gap = true;
            state.audience.contacts.increase();
        }
        waits
    }

    /// Whether it has to wait before it unsubscribes, for messages whose requests may have been answered; if so, this sets up the wait.
    pub(crate) fn puts_off_unsubscribing(&mut self, state: &State) -> bool {
        let is_new = self.shared.is_subscribed() && !self.request.has_awaited_messages;
        let Some(place) = state.last_due().filter(|_| is_new) else { return false };
        self.request.has_awaited_messages = true;
        self.conditions.messages.get_or_insert_default().follows = Some(place);
        true
    }

    /// Makes its output wait if it [may lack a message](State::may_have_gap). Call this after pushes were added.
    #[inline]
    pub(crate) fn check_for_gap(&mut self, state: &State) {
        if state.may_have_gap(&self.shared) {
            self.conditions.messages.get_or_insert_default().may_have_gap = true;
        }
    }

    /// Notes whether it has to be closed for a gap. That holds from the start of a subscription, even before it is confirmed.
    pub(crate) fn note_reliance(&self, state: &State) {
        let is_subscribed = self.shared.is_subscribed();
        if !is_subscribed || self.hears_other_nodes(state) {
            self.shared.set_flag(client_flag::RELIES_ON_MESSAGES, is_subscribed);
        }
    }

    /// Takes the queries whose markers are in its output, if there are any.
    pub(crate) fn take_queries(&mut self) -> Option<Queries> {
        let queries = &mut self.conditions.messages.as_mut()?.queries;
        (!queries.is_empty()).then(|| std::mem::take(queries))
    }

    /// Discards the unreleased messages that belong to no write.
    pub(crate) fn discard_published(&mut self) {
        if let Some(messages) = &mut self.conditions.messages {
            messages.remove_steps(|_, step| step.holds.is_empty());
        }
    }

    /// Whether requests that have run have messages that are not released yet.
    pub(crate) fn has_steps(&self) -> bool {
        self.conditions.messages.as_ref().is_some_and(|messages| !messages.steps.is_empty())
    }

    /// Whether any of those messages belong to no write. Their nodes are found when they are released.
    pub(crate) fn has_unreleased_messages(&self) -> bool {
        self.conditions.messages.as_ref().is_some_and(|messages| messages.bytes > 0)
    }

    /// Whether requests that have run on this node have messages that follow the forwarded request with this `index`.
    pub(crate) fn has_steps_after(&self, index: usize) -> bool {
        self.conditions
            .messages
            .iter()
            .flat_map(|messages| &messages.steps)
            .any(|(position, _)| position.forwarded_before > index)
    }

    /// Whether the messages of the first `count` forwarded requests can be released before the end of its batch, which also settles
    /// subscriptions and invalidations.
    pub(crate) fn may_release_early(&self, count: usize) -> bool {
        // A release takes all held notices along.
        let is_later_hold = |(position, step): &(Position, ReleasedRequest)| {
            position.forwarded_before >= count && !step.holds.is_empty()
        };
        let messages = self.conditions.messages.as_ref();
        let has_more_to_do = messages.is_some_and(|messages| {
            messages.interest.is_some()
                || messages.may_have_gap
                || !messages.queries.is_empty()
                || messages.steps.iter().any(is_later_hold)
        });
        !has_more_to_do && self.tracking.is_none()
    }

    /// Whether a request that runs on this node now could be heard before an earlier one.
    fn has_unreleased(&self) -> bool {
        !self.pipeline.forwarded.is_empty() || self.has_steps()
    }

    /// Whether requests that have run have messages that may not have arrived.
    pub(crate) fn has_messages_on_their_way(&self) -> bool {
        self.has_steps() || self.conditions.waits.has_arrivals()
    }

    /// Whether the notice of a request that is placed now could be heard before an earlier one.
    pub(crate) fn has_unheard(&self) -> bool {
        !self.pipeline.forwarded.is_empty() || self.has_messages_on_their_way()
    }

    fn add_step(&mut self, step: ReleasedRequest, targets: &Targets) {
        let position = Position { forwarded_before: self.pipeline.forwarded.len(), is_forwarded: false };
        self.conditions.messages.get_or_insert_default().add(position, step, targets);
    }
}

/// Publishes `messages` that no partition records, after those of the client's earlier requests.
pub(crate) fn publish(state: &State, client: &mut Client, messages: Vec<Message>) {
    // A subscriber may leave as soon as it has the message, so a member has to count the receivers before that.
    let is_first = !client.has_unreleased() && client.conditions.waits.is_empty() && !state.uses_uplink();
    send(state, client, messages, (is_first || client.is_peer()).then_some(State::release));
}

/// [`publish`] for a transaction that is about to change its own subscriptions, and so cannot wait for replicas or the hub.
pub(crate) fn publish_now(state: &State, client: &mut Client, messages: Vec<Message>) {
    send(state, client, messages, (!client.has_unreleased()).then_some(State::release_now));
}

type Release = fn(&State, u64, Vec<ReleasedRequest>, &Targets) -> Arrivals;

/// Releases `messages` in the way `at_once`, or else at the end of the batch.
fn send(state: &State, client: &mut Client, mut messages: Vec<Message>, at_once: Option<Release>) {
    let mut targets = Targets::default();
    if !state.audience.knows_members() && !messages.is_empty() && !client.is_peer() {
        client.await_interest(Interest::More);
        return client.add_step(ReleasedRequest { messages, ..ReleasedRequest::default() }, &targets);
    }
    // No barrier may pass between choosing their nodes and sending them.
    let _period = state.has_subscribers().then(|| state.audience.beginnings.period());
    // Whoever hears an earlier message must hear these too, so their nodes are found once that has arrived.
    if at_once.is_some() || !client.has_messages_on_their_way() {
        messages.retain(|message| state.find_targets(message, &mut targets));
    }
    if messages.is_empty() {
        return;
    }
    let step = ReleasedRequest { messages, ..ReleasedRequest::default() };
    if let Some(release) = at_once {
        let arrivals = release(state, client.shared.id, vec![step], &targets);
        client.conditions.waits.add_arrivals(&arrivals);
    } else {
        let period = &mut client.conditions.messages.get_or_insert_default().period;
        period.get_or_insert_with(|| state.audience.beginnings.period());
        client.add_step(step, &targets);
    }
}

/// Ends a request that has run with these `keys`, and [has messages](Keys::has_messages).
#[cold]
pub(super) fn end(context: &mut RequestContext, keys: &mut Keys) {
    let (state, client) = (context.state, &mut *context.client);
    let hold = match client.peer() {
        // If its answer is lost, the record of the request is all that is left.
        Some(peer) if peer.holds && peer.attempt.request != 0 => Some(peer.attempt.request),
        Some(peer) => peer.holds.then(|| state.new_hold(client.author)),
        // The uplink alone keeps no order: if a partition moves, its new primary sends its notices too, and may be quicker.
        None => client.has_unheard().then(|| state.new_hold(client.author)),
    };
    if keys.sign_notices(hold)
        && let Some(hold) = hold
    {
        if client.is_peer() {
            client.report.note_held(hold);
        } else {
            client.add_step(
                ReleasedRequest { holds: vec![hold], ..ReleasedRequest::default() },
                &Targets::default(),
            );
        }
    }
    publish(state, client, keys.take_unrecorded());
}

/// Notes what is to be released of the forwarded `request` with this `index`, which has been answered.
#[inline]
pub(crate) fn answered(client: &mut Client, request: &Forwarded, index: usize) {
    if request.caller.holds {
        add_reported(client, request);
    }
    if let Some(messages) = &mut client.conditions.messages {
        let unplaced = messages.steps.iter_mut().rev().take_while(|(position, _)| *position == UNPLACED);
        for (position, _) in unplaced {
            *position = Position { forwarded_before: index, is_forwarded: true };
        }
    }
}

/// Discards what the client has published after the forwarded `request` with this `index`, which will never run. Subscribers
/// would otherwise hear of work that was not done. Messages that belong to a write stay, as the write does.
#[cold]
pub(crate) fn skipped(client: &mut Client, request: &Forwarded, index: usize) {
    // Here, an uncounted request is a read that is being sent again. All requests of its batch have run, so their
    // messages stay.
    if request.is_counted
        && let Some(messages) = &mut client.conditions.messages
    {
        let discarded = messages.remove_steps(|position, step| {
            position.forwarded_before > index && !position.is_forwarded && step.holds.is_empty()
        });
        // Close the connection, as the replies to the discarded messages would claim that these were delivered.
        if !discarded.is_empty() {
            client.ending = Ending::Now;
        }
    }
}

fn add_reported(client: &mut Client, request: &Forwarded) {
    let mut step = ReleasedRequest { holds: client.report.held().collect(), ..ReleasedRequest::default() };
    if step.holds.is_empty() {
        return;
    }
    if request.parts.first().is_some_and(|part| part.form == Form::Single && !part.places.is_empty()) {
        let whole = report::join(&request.parts);
        if let Ok(row) = table::find(whole.as_args()) {
            add_fingerprints(&mut step.keys, request.caller.db, row.command, whole.as_args());
        }
    }
    client.conditions.messages.get_or_insert_default().add(UNPLACED, step, &Targets::default());
}
