//! Where and when the commands of pub/sub run, and which forwarded requests have their messages held (`settle/messages.rs`).

use super::forwarded::Part;
use super::whole::shared;
use crate::engine::context::RequestContext;
use crate::engine::settle::messages::Interest;
use crate::engine::table::Row;
use crate::engine::table::facts::Fact;

/// What becomes of a client's request of pub/sub.
pub(super) enum Placement {
    /// It runs on this node, now.
    Here,
    /// It is called again once the connection's conditions hold.
    Later,
    /// It is placed as any other request.
    AsUsual,
}

/// Places a client's request of pub/sub.
#[inline(never)]
pub(super) fn place(context: &mut RequestContext, row: &Row) -> Placement {
    let (state, client, command) = (context.state, &mut *context.client, row.command);
    if shared(command).is_some() {
        if !state.is_in_touch() {
            client.await_interest(Interest::More);
            return Placement::Later;
        }
        if state.counts_subscribers() {
            return Placement::Here;
        }
    } else if !client.pipeline.forwarded.is_empty()
        || (command.is(Fact::AddsSubscriptions) && client.puts_off_subscribing(state))
    {
        return Placement::Later;
    }
    // Wait for the client's earlier messages to arrive. It must get exactly those that it was subscribed to when it
    // sent them, so its subscriptions cannot change yet. Nor may a PUBLISH that goes to all nodes overtake them.
    if client.has_messages_on_their_way() { Placement::Later } else { Placement::AsUsual }
}

/// Whether the keyspace events of a request with these `parts`, which is about to be forwarded, are to be held.
#[inline]
pub(crate) fn holds_events(context: &RequestContext, parts: &[Part]) -> bool {
    context.state.are_events_heard()
        && parts.iter().any(|part| !part.is_repeatable && part.form.token().is_none())
        && (context.client.has_unheard() || parts.iter().any(|part| !part.places.is_empty()))
}
