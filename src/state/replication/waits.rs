//! What a reply waits for before it may be sent.

use super::ReplicationStream;
use crate::state::log::{Goal, Log, LogHandle};
use crate::state::pubsub::outbox::{Arrivals, Outbox};
use crate::state::sync::ticket::Ticket;
use crate::state::warm::{Receipt, Receipts};
use smallvec::SmallVec;
use std::sync::Arc;
use std::task::{Context, Poll};

/// The positions that must be acknowledged, by replicas and by the log, before a client gets its reply.
#[derive(Default)]
pub struct Waits {
    replicas: SmallVec<(Arc<ReplicationStream>, u64), 2>,
    /// See [`Waits::additions`].
    additions: u32,
    log: Option<(LogHandle, Goal)>,
    rare: Option<Box<RareWaits>>,
}

/// The waits that few replies have. They are boxed to keep [`Waits`] small.
#[derive(Default)]
struct RareWaits {
    /// Writes to upstream servers, in warm mode.
    receipts: Receipts,
    /// Pub/sub messages and invalidations that must reach their nodes first.
    arrivals: Arrivals,
    /// Blocked clients of other nodes that have yet to move what the request has pushed.
    movers: Vec<Ticket>,
}

impl Waits {
    /// Whether there is nothing to wait for.
    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.replicas.is_empty() && self.log.is_none() && self.rare.is_none()
    }

    /// A number that changes whenever a position is added, even one that is already awaited.
    #[inline]
    pub(crate) fn additions(&self) -> u32 {
        self.additions
    }

    pub(super) fn add(&mut self, stream: &Arc<ReplicationStream>, position: u64) {
        self.additions = self.additions.wrapping_add(1);
        match self.replicas.iter_mut().find(|(other, _)| Arc::ptr_eq(other, stream)) {
            Some((_, awaited)) => *awaited = position.max(*awaited),
            None => self.replicas.push((Arc::clone(stream), position)),
        }
    }

    /// Whether a replica's acknowledgement is missing and may still come. The log is ignored, because it is flushed
    /// promptly only for callers of [`Waits::poll`].
    pub(crate) fn is_pending(&self) -> bool {
        self.replicas.iter().any(|(stream, at)| !stream.is_safe(*at) && !stream.is_lost())
    }

    /// Makes the reply wait until the log has reached `goal`.
    #[inline]
    pub(crate) fn add_logged(&mut self, log: &Arc<Log>, goal: Goal) {
        if !log.has_reached(goal) {
            self.additions = self.additions.wrapping_add(1);
            let (_, awaited) = self.log.get_or_insert_with(|| (LogHandle::of(log), goal));
            *awaited = awaited.and(goal);
        }
    }

    /// Whether both wait for the same nodes, and both or neither for the log. False if either waits for an upstream
    /// server or a blocked client, since those are not compared.
    pub(crate) fn awaits_same_nodes(&self, other: &Waits) -> bool {
        self.log.is_some() == other.log.is_some()
            && match (&self.rare, &other.rare) {
                (None, None) => true,
                (Some(ours), Some(theirs)) => {
                    !self.has_receipts()
                        && !other.has_receipts()
                        && ours.movers.is_empty()
                        && theirs.movers.is_empty()
                        && ours.arrivals.has_same_nodes(&theirs.arrivals)
                }
                _ => false,
            }
            && self.replicas.len() == other.replicas.len()
            && self
                .replicas
                .iter()
                .zip(&other.replicas)
                .all(|((ours, _), (theirs, _))| Arc::ptr_eq(ours, theirs))
    }

    /// Whether the reply waits for an upstream server. That can happen even on a node without replicas or a log.
    #[inline]
    pub(crate) fn has_receipts(&self) -> bool {
        self.rare.as_ref().is_some_and(|rare| !rare.receipts.0.is_empty())
    }

    /// Makes the reply wait for a write to an upstream server.
    pub(crate) fn add_receipt(&mut self, receipt: Arc<Receipt>) {
        self.additions = self.additions.wrapping_add(1);
        self.rare.get_or_insert_default().receipts.0.push(receipt);
    }

    /// Makes the reply wait until a blocked client has had its turn, which calls the `ticket`.
    pub(crate) fn add_mover(&mut self, ticket: Ticket) {
        self.additions = self.additions.wrapping_add(1);
        self.rare.get_or_insert_default().movers.push(ticket);
    }

    /// Whether the reply waits for such a client.
    #[inline]
    pub(crate) fn has_movers(&self) -> bool {
        self.rare.as_ref().is_some_and(|rare| !rare.movers.is_empty())
    }

    /// Leaves the waits for such clients to `other`.
    pub(crate) fn pass_movers_to(&mut self, other: &mut Waits) {
        self.rare
            .iter_mut()
            .flat_map(|rare| rare.movers.drain(..))
            .for_each(|ticket| other.add_mover(ticket));
    }

    /// Makes the reply wait until these messages or invalidations have arrived.
    pub(crate) fn add_arrivals(&mut self, arrivals: &Arrivals) {
        if !arrivals.are_done() {
            self.additions = self.additions.wrapping_add(1);
            self.rare.get_or_insert_default().arrivals.extend(arrivals);
        }
    }

    /// Makes the reply wait until item `number` of `outbox` has arrived.
    pub(crate) fn add_arrival(&mut self, outbox: &Arc<Outbox>, number: u64) {
        self.rare.get_or_insert_default().arrivals.add(outbox, number);
    }

    /// Whether the reply waits for messages or invalidations.
    pub(crate) fn has_arrivals(&self) -> bool {
        self.rare.as_ref().is_some_and(|rare| !rare.arrivals.is_empty())
    }

    /// A copy that waits only for the replicas.
    pub(crate) fn of_replicas(&self) -> Waits {
        Waits { replicas: self.replicas.clone(), ..Waits::default() }
    }

    /// Whether any of the awaited streams is [lost](ReplicationStream::lose).
    pub(crate) fn is_lost(&self) -> bool {
        self.replicas.iter().any(|(stream, _)| stream.is_lost())
    }

    /// Adds everything that `other` waits for.
    pub(crate) fn append(&mut self, other: Waits) {
        if let Some(rare) = other.rare {
            self.add_arrivals(&rare.arrivals);
            for receipt in rare.receipts.0 {
                self.add_receipt(receipt);
            }
            rare.movers.into_iter().for_each(|ticket| self.add_mover(ticket));
        }
        if let Some((handle, goal)) = &other.log {
            self.add_logged(handle.log(), *goal);
        }
        for (stream, position) in &other.replicas {
            self.add(stream, *position);
        }
    }

    /// Ready once everything is acknowledged; yields false if that can no longer be known.
    pub(crate) fn poll(&mut self, task: &mut Context<'_>) -> Poll<bool> {
        // The log is usually written while the replicas work. A task that polled it first would be woken twice.
        if let Some((handle, goal)) = self.log.as_ref().filter(|_| !self.replicas.is_empty()) {
            handle.log().ask_for(*goal);
        }
        while let Some((stream, position)) = self.replicas.last() {
            match stream.poll_safe(*position, task) {
                Poll::Ready(true) => drop(self.replicas.pop()),
                other => return other,
            }
        }
        if let Some((handle, goal)) = &self.log {
            match handle.log().poll(*goal, task) {
                Poll::Ready(true) => self.log = None,
                other => return other,
            }
        }
        if let Some(rare) = &mut self.rare {
            if !std::task::ready!(rare.receipts.poll(task)) {
                return Poll::Ready(false);
            }
            std::task::ready!(rare.arrivals.poll(task));
            while let Some(ticket) = rare.movers.last_mut() {
                std::task::ready!(ticket.poll(task));
                rare.movers.pop();
            }
            self.rare = None;
        }
        Poll::Ready(true)
    }
}
