//! What a connection's replies wait for on behalf of subscribers and caching clients: see `engine/settle/messages.rs`.

use super::Connection;
use crate::broadcast::subscriptions;
use crate::engine::settle::messages::Interest;
use crate::engine::settle::queries::Queries;
use crate::routing::network;
use crate::state::pubsub::outbox::Arrivals;
use crate::transaction;
use crate::worker::mail;
use crate::worker::patience;
use std::future::poll_fn;
use std::rc::Rc;
use std::time::{Duration, Instant};
use tokio::time::timeout;

/// How long the reply to UNSUBSCRIBE waits for other nodes.
const UNSUBSCRIBE_TIMEOUT: Duration = Duration::from_millis(200);

impl Connection {
    /// If its requests may be heard, waits until the subscriptions that this node has got before them have begun. That ends at the latest
    /// with their deadline `until`, by when those subscribers have given up. Other changes wait only briefly.
    pub(super) async fn await_subscribers(&mut self, until: Instant) {
        let (state, client) = (&self.worker.state, &mut self.client);
        let messages = client.conditions.messages.as_ref();
        if client.request.put_off.is_some() && messages.is_some_and(|it| it.may_have_gap) {
            return;
        }
        // If it still has one, its own subscription was refused.
        client.request.put_off = None;
        let may_be_heard = client.has_steps()
            || messages.is_some_and(|it| it.interest == Some(Interest::More))
            || client.pipeline.forwarded.iter().any(|request| request.may_be_heard(state));
        let may_change =
            messages.is_some() || client.pipeline.forwarded.iter().any(|request| !request.grouping.is_read);
        let (beginnings, has_steps) = (&state.audience.beginnings, client.has_steps());
        let made = async {
            // Those subscriptions may be waiting for its release, and have come after its requests.
            if !has_steps {
                beginnings.all_made().await;
            }
        };
        if may_be_heard {
            let begun = async {
                made.await;
                subscriptions::told(state).await;
            };
            patience::await_until(&state.cluster, until, begun).await;
        } else if may_change {
            let _ = timeout(beginnings.delay(state.cluster.now_ns()), made).await;
        }
    }

    /// Ends a batch whose requests are all answered: has its messages and subscriptions reach the other nodes, and takes in the
    /// invalidations that it has caused. If a node neither answers nor is marked down, the connection is closed.
    pub(super) async fn settle_messages(&mut self) {
        let worker = Rc::clone(&self.worker);
        if let Some(queries) = self.client.take_queries()
            && patience::await_in_time(&worker.state.cluster, self.answer_queries(queries)).await
                != Some(true)
        {
            // The client will publish them again, and the uplink would keep each attempt until a member is back.
            self.client.discard_published();
            self.kill();
            return;
        }
        if patience::await_in_time(&worker.state.cluster, self.try_settle_messages()).await != Some(true) {
            self.kill();
        }
    }

    /// False if the client may lack a message.
    async fn try_settle_messages(&mut self) -> bool {
        let messages = self.client.conditions.messages.as_ref();
        let (mut may_have_gap, follows) =
            messages.map(|it| (it.may_have_gap, it.follows)).unwrap_or_default();
        self.tell_others().await;
        let (state, client) = (&self.worker.state, &mut self.client);
        if client.tracking.is_some() && client.request.blocked.is_none() {
            // A new primary may have answered for one that took its invalidations along.
            state.has_followed_map().await;
            // They leave with the replies, as a library looks into its cache as soon as it has these.
            mail::open(state, self.worker.stats(), client, &mut self.output);
            may_have_gap |= client.conditions.messages.take().is_some_and(|it| it.may_have_gap);
        }
        if let Some(place) = follows {
            state.await_place(place).await;
        }
        let coverage = client.request.put_off.as_ref().map(|it| it.coverage).unwrap_or_default();
        let has_all = !may_have_gap || state.rules_out_gap(&client.shared, coverage).await;
        // One that has left has relied on its messages up to this check.
        if !client.shared.is_subscribed() {
            client.note_reliance(state);
        }
        has_all
    }

    /// Has a member fill in the replies to PUBLISH and PUBSUB; false if none does.
    async fn answer_queries(&mut self, mut queries: Queries) -> bool {
        if self.client.conditions.messages.as_ref().is_some_and(|messages| messages.interest.is_some()) {
            // Its own subscriptions count too.
            subscriptions::told(&self.worker.state).await;
        }
        let Some(replies) = transaction::census(&network::of(&self.worker), queries.take_for_member()).await
        else {
            return false;
        };
        queries.replace(&replies, &mut self.output);
        self.confirmed = self.output.mark();
        true
    }

    async fn tell_others(&mut self) {
        let state = &self.worker.state;
        match self.client.conditions.messages.as_ref().and_then(|messages| messages.interest) {
            Some(Interest::More) => subscriptions::told(state).await,
            Some(Interest::Less) => {
                _ = timeout(state.cluster.stretched(UNSUBSCRIBE_TIMEOUT), subscriptions::told(state)).await
            }
            None => {}
        }
        let mut arrivals = self.release_messages();
        let state = &self.worker.state;
        if let Some(tracked) = &self.client.tracking {
            tracked.tracker.flush(&mut arrivals);
            // It may have read a write of this node whose invalidations are still waiting for their turn.
            state.audience.own.add_invalidations(&mut arrivals);
        }
        poll_fn(|task| arrivals.poll(task)).await;
    }

    /// Lets the subscribers have the messages of its requests.
    pub(super) fn release_messages(&mut self) -> Arrivals {
        let messages = self.client.conditions.messages.take();
        messages
            .map(|messages| messages.release(&self.worker.state, self.client.shared.id))
            .unwrap_or_default()
    }
}
