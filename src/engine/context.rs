//! What all stages know of the request that is running, and what they tell its connection.

use super::client::Client;
use super::clock::Clock;
use super::error::CmdError;
use super::keys::{Keys, Located, Routed};
use super::record;
use super::table::Row;
use crate::config::features::Features;
use crate::state::State;
use crate::state::keyspace::Held;
use crate::state::stats::WorkerStats;
use crate::state::sync::ticket::Ticket;
use shoal_protocol::resp::Output;

/// What the connection does after a call.
#[derive(PartialEq, Debug)]
#[must_use]
pub enum Flow {
    /// Continue with the next request.
    Next,
    /// The request cannot go on yet: let others run and call again with the same request. For example, a partition is
    /// locked, earlier requests are unanswered, or the request runs in slices and has only finished one.
    Contended,
    /// Nothing was done, as a script may run for long: call again on a separate stack, where it can pause.
    OnStack,
    /// Nothing was done, as the request has to wait: for keys that a distributed transaction has locked or that are
    /// being fetched from upstream, or for memory, the disk or another thread. Call again once the ticket is called, and
    /// drop that only afterwards.
    Wait(Ticket),
    /// Nothing was done, as CLIENT PAUSE holds such requests: call again after the pause.
    Paused,
    /// Send the output, then call again with the same request.
    Full,
}

/// The environment in which a request runs.
pub struct RequestContext<'s, 'c> {
    /// The node.
    pub(crate) state: &'s State,
    /// The worker's counters.
    pub(crate) stats: &'s WorkerStats,
    /// The connection.
    pub(crate) client: &'c mut Client,
    /// Its replies.
    pub(crate) out: &'c mut Output,
    /// The worker's clock.
    pub(crate) clock: &'c mut Clock,
    /// Lets the worker serve its other connections in the middle of this request, where that is possible. No
    /// partition may be held meanwhile.
    pub(crate) pause: Option<&'c dyn Fn()>,
}

impl<'s> RequestContext<'s, '_> {
    /// The features that are on for the node and for the caller.
    #[inline(always)]
    pub(crate) fn features(&self) -> Features {
        let (node, client) = (self.state.config.switches.on(), &*self.client);
        // Branches that are never taken cost less than computing each bit.
        if client.is_free()
            && client.multi.is_none()
            && client.subscriptions.is_empty()
            && !client.is_importer()
            && client.shared.first_db() == 0
        {
            return node;
        }
        with_client_features(client, node)
    }

    /// The keys in the `held` partitions, as the connection sees them. `routed` is what routing has already
    /// computed for them.
    #[inline(always)]
    pub(crate) fn keys(&self, held: Held<'s>, routed: Routed) -> Keys<'s> {
        let client = &*self.client;
        let mut keys = Keys::new(self.state, self.stats, held, routed, client.db, self.clock.unix_ms);
        keys.no_touch = client.no_touch;
        keys.author = client.author;
        if client.imports && self.state.keeps_expired() {
            keys.see_expired();
        }
        keys
    }

    /// Writes an error reply and counts the error by its code.
    pub(crate) fn answer_error(&mut self, error: &CmdError) {
        self.out.error(error.text());
        record::error(self.state, self.stats, self.client, error.text(), false);
    }
}

#[inline(never)]
fn with_client_features(client: &Client, node: Features) -> Features {
    node.with(Features::ACL, !client.is_free())
        .with(Features::MULTI, client.multi.is_some())
        .with(Features::SUBSCRIBED, !client.subscriptions.is_empty())
        .with(Features::IMPORT, client.is_importer())
        .with(Features::CACHE_PORT, client.shared.first_db() != 0)
}

/// What has been computed for a request before it runs, if anything.
#[derive(Clone, Copy, Default)]
pub struct Prefetched {
    /// The result of [`table::find`](super::table::find).
    pub(crate) row: Option<&'static Row>,
    /// Its first key.
    pub(crate) key: Option<Located>,
}
