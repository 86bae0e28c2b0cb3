//! The stage that ends a request: it unlocks the partitions, and notes what must hold before the reply may leave. The
//! connection waits for these [`Conditions`], and repairs the replies if they fail (`unconfirmed.rs`).

pub(crate) mod messages;
pub(crate) mod queries;
pub(crate) mod unconfirmed;

use super::client::{Caller, ReplyMode};
use super::context::RequestContext;
use super::keys::Keys;
use super::run::blocking;
use super::table::facts::Fact;
use super::table::{self, Row};
use crate::cluster::metadata::Settings;
use crate::state::State;
use crate::state::cluster::{LeaseCheck, SettingsProposal};
use crate::state::log::item::Item;
use crate::state::replication::Waits;
use shoal_protocol::resp::Mark;
use std::sync::Arc;

/// What must hold before replies may be sent.
#[derive(Default)]
pub(crate) struct Conditions {
    /// What replicas must acknowledge.
    pub(crate) waits: Waits,
    /// Changes that all nodes must have agreed on.
    pub(crate) asked: Vec<Arc<SettingsProposal>>,
    /// What other nodes must have heard of subscriptions and messages. A proxy client has only queries.
    pub(crate) messages: Option<Box<messages::Messages>>,
    /// The lease under which data was read.
    pub(crate) lease: LeaseCheck,
}

impl Conditions {
    /// Whether there are none.
    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.waits.is_empty() && self.asked.is_empty() && self.messages.is_none() && !self.lease.is_due
    }

    /// Proposes `settings` to the cluster, or logs them on a single node, and has the replies wait for that.
    pub(crate) fn share(&mut self, state: &State, settings: Settings) {
        if settings.is_empty() {
            return;
        }
        if state.cluster.is_on() {
            self.asked.push(state.cluster.propose_applied(settings, None));
        } else if state.log.is_on() {
            let position = state.log.append(Item::Settings(&postcard::to_vec(&settings).unwrap_or_default()));
            self.waits.add_logged(&state.log, state.log.usual_goal(position));
        }
    }

    /// Adds those of further replies.
    pub(crate) fn append(&mut self, more: Conditions) {
        self.waits.append(more.waits);
        self.asked.extend(more.asked);
        self.lease.is_due |= more.lease.is_due;
        if let Some(messages) = more.messages.filter(|messages| !messages.queries.is_empty()) {
            self.messages.get_or_insert_default().queries.append(messages.queries);
        }
    }
}

/// Ends a request whose command has run with these `keys`.
#[inline(always)]
pub(super) fn answer(context: &mut RequestContext, row: &Row, keys: &mut Keys) {
    if let Caller::Peer(peer) = &mut context.client.caller {
        peer.refused |= keys.is_uncovered();
        // Partitions that are read one after the other may have exchanged keys meanwhile.
        if row.only_key == 0
            && !keys.is_holding()
            && table::is_whole(row.command)
            && !row.command.may_change()
            && !table::needs::is_keyless(row.command)
        {
            peer.refused |=
                peer.regions.is_some_and(|version| version != context.state.keyspace.regions_version());
        }
        if row.only_key == 0 && peer.cover.is_none() && row.is(Fact::Watches) {
            // The answer to WATCH needs no record and need not wait for replicas, as the watch fails anyway after a
            // failover. But if replicas answer reads, they must have the watched version first.
            if context.state.cluster.read_leases.are_granted_in(keys.db) {
                return release(context, keys);
            }
            let earlier = std::mem::take(&mut context.client.conditions.waits);
            release(context, keys);
            context.client.conditions.waits = earlier;
            return;
        }
    }
    unlock(context, keys);
    end_caching(context, row);
}

/// Records the answer to a peer's request, which is all of the output, and [releases](release) the partitions.
#[inline(always)]
pub(crate) fn unlock(context: &mut RequestContext, keys: &mut Keys) {
    if let Caller::Peer(peer) = &mut context.client.caller {
        if peer.is_validated {
            context.client.report.note_unchanged(keys.unchanged());
        }
        // A request that waits has no answer yet, whatever it has changed.
        if peer.attempt.request != 0 && !peer.refused && context.client.request.blocked.is_none() {
            peer.is_unrecorded = !keys.record(peer.attempt, context.out);
        }
    }
    release(context, keys);
}

/// Unlocks the partitions and serves the clients that waited for the changed keys.
#[inline(always)]
pub(super) fn release(context: &mut RequestContext, keys: &mut Keys) {
    if context.state.cluster.is_on() {
        // Commands on whole partitions have already unlocked them.
        context.client.conditions.lease.is_due |= keys.is_holding() || keys.dirty > 0;
        if keys.has_messages() {
            messages::end(context, keys);
        }
    }
    if let Some(ready) = keys.unlock(&mut context.client.conditions.waits) {
        blocking::serve(context, ready);
    }
    context.state.settle_tracking();
}

/// CLIENT CACHING applies only to the next command or transaction, other CLIENT commands not counted.
#[inline]
pub(super) fn end_caching(context: &mut RequestContext, row: &Row) {
    if let Some(tracked) = &mut context.client.tracking
        && context.client.multi.is_none()
        && !row.is(Fact::KeepsCaching)
    {
        tracked.caching = false;
    }
}

/// Where the reply to one request begins, so that it can be dropped again.
pub(super) struct Reply {
    mark: Mark,
    /// How many requests had been forwarded before it.
    forwarded_before: usize,
}

impl Reply {
    #[inline(always)]
    pub(super) fn begin(context: &RequestContext) -> Reply {
        Reply { mark: context.out.mark(), forwarded_before: context.client.pipeline.forwarded.len() }
    }

    /// Drops it if the client does not want it (CLIENT REPLY). The answers to subscribing are messages, and stay.
    #[inline(always)]
    pub(super) fn end(self, context: &mut RequestContext, row: Option<&Row>) {
        if context.client.replies != ReplyMode::On {
            self.take_back(context, row);
        }
    }

    #[cold]
    fn take_back(self, context: &mut RequestContext, row: Option<&Row>) {
        let client = &mut *context.client;
        if !row.is_some_and(|row| row.is(Fact::Subscribes)) {
            context.out.truncate(self.mark);
            for request in &mut client.pipeline.forwarded[self.forwarded_before..] {
                request.is_silent = true;
                request.mark = self.mark;
            }
            if let Some(blocked) = &mut client.request.blocked {
                blocked.is_silent = true;
            }
        }
        client.replies = match client.replies {
            ReplyMode::SkipNext => ReplyMode::Skip,
            ReplyMode::Skip => ReplyMode::On,
            lasting @ (ReplyMode::On | ReplyMode::Off) => lasting,
        };
    }
}
