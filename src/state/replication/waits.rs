//! What a reply waits for before it may leave.

use super::ReplicationStream;
use crate::state::log::{Goal, Log, LogHandle};
use crate::state::pubsub::outbox::{Arrivals, Outbox};
use crate::state::warm::{Receipt, Receipts};
use smallvec::SmallVec;
use std::sync::Arc;
use std::task::{Context, Poll};

/// The positions that must be acknowledged, by replicas and by the log, before a client gets its reply.
#[derive(Default)]
pub struct Waits {
    replicas: SmallVec<[(Arc<ReplicationStream>, u64); 2]>,
    /// See [`Waits::additions`].
    additions: u32,
    log: Option<(LogHandle, Goal)>,
    others: Option<Box<Others>>,
}

/// What few replies wait for.
#[derive(Default)]
struct Others {
    /// Payments upstream, in warm mode.
    receipts: Receipts,
    /// Messages and invalidations.
    arrivals: Arrivals,
}

impl Waits {
    /// Whether there is nothing to wait for.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.replicas.is_empty() && self.log.is_none() && self.others.is_none()
    }

    /// A number that changes whenever a position is added, even one that is already awaited.
    #[inline]
    pub(crate) fn additions(&self) -> u32 {
        self.additions
    }

    pub(super) fn add(&mut self, stream: &Arc<ReplicationStream>, position: u64) {
        self.additions = self.additions.wrapping_add(1);
        match self.replicas.iter_mut().find(|(other, _)| Arc::ptr_eq(other, stream)) {
            Some((_, at)) => *at = position.max(*at),
            None => self.replicas.push((Arc::clone(stream), position)),
        }
    }

    /// Whether a replica's acknowledgement is missing that may still come. The log does not count: it hurries only for
    /// those who [poll](Waits::poll).
    pub(crate) fn is_pending(&self) -> bool {
        self.replicas.iter().any(|(stream, at)| !stream.is_safe(*at) && !stream.is_lost())
    }

    /// Adds a `goal` of the log, unless it is reached.
    #[inline]
    pub(crate) fn add_logged(&mut self, log: &Arc<Log>, goal: Goal) {
        if !log.has_reached(goal) {
            self.additions = self.additions.wrapping_add(1);
            let (_, awaited) = self.log.get_or_insert_with(|| (LogHandle::of(log), goal));
            *awaited = awaited.and(goal);
        }
    }

    /// Whether `other` waits for the same nodes, and for the log if this does. Upstream servers may all be different.
    pub(crate) fn has_same_parties(&self, other: &Waits) -> bool {
        self.log.is_some() == other.log.is_some()
            && match (&self.others, &other.others) {
                (None, None) => true,
                (Some(own), Some(theirs)) => {
                    !self.has_receipts()
                        && !other.has_receipts()
                        && own.arrivals.has_same_nodes(&theirs.arrivals)
                }
                _ => false,
            }
            && self.replicas.len() == other.replicas.len()
            && self.replicas.iter().zip(&other.replicas).all(|((own, _), (other, _))| Arc::ptr_eq(own, other))
    }

    /// Whether it waits for upstream servers, as even a node without replicas and without a log may.
    #[inline]
    pub(crate) fn has_receipts(&self) -> bool {
        self.others.as_ref().is_some_and(|others| !others.receipts.0.is_empty())
    }

    /// Adds the receipt of a payment upstream, whose failure changes no reply.
    pub(crate) fn add_receipt(&mut self, receipt: Arc<Receipt>) {
        self.others.get_or_insert_default().receipts.0.push(receipt);
    }

    /// Adds messages or invalidations, unless they have arrived.
    pub(crate) fn add_arrivals(&mut self, arrivals: &Arrivals) {
        if !arrivals.are_done() {
            self.additions = self.additions.wrapping_add(1);
            self.others.get_or_insert_default().arrivals.extend(arrivals);
        }
    }

    /// Adds the item of `outbox` with this `number`.
    pub(crate) fn add_arrival(&mut self, outbox: &Arc<Outbox>, number: u64) {
        self.others.get_or_insert_default().arrivals.add(outbox, number);
    }

    /// Whether it waits for messages or invalidations.
    pub(crate) fn has_arrivals(&self) -> bool {
        self.others.as_ref().is_some_and(|others| !others.arrivals.is_empty())
    }

    /// A copy of what it awaits of replicas.
    pub(crate) fn of_replicas(&self) -> Waits {
        Waits { replicas: self.replicas.clone(), ..Waits::default() }
    }

    /// Whether this node has lost a stream that it waits for.
    pub(crate) fn is_lost(&self) -> bool {
        self.replicas.iter().any(|(stream, _)| stream.is_lost())
    }

    /// Adds everything that `other` waits for.
    pub fn append(&mut self, other: Waits) {
        if let Some(others) = other.others {
            self.add_arrivals(&others.arrivals);
            others.receipts.0.into_iter().for_each(|receipt| self.add_receipt(receipt));
        }
        other.log.iter().for_each(|(handle, goal)| self.add_logged(handle.log(), *goal));
        other.replicas.iter().for_each(|(stream, position)| self.add(stream, *position));
    }

    /// Ready once everything is acknowledged; yields false if that can no longer be known.
    pub fn poll(&mut self, task: &mut Context<'_>) -> Poll<bool> {
        // First, so that the disk syncs while the replicas work.
        if let Some((handle, goal)) = &self.log {
            match handle.log().poll(*goal, task) {
                Poll::Ready(true) => self.log = None,
                other => return other,
            }
        }
        while let Some((stream, position)) = self.replicas.last() {
            match stream.poll_safe(*position, task) {
                Poll::Ready(true) => drop(self.replicas.pop()),
                other => return other,
            }
        }
        if let Some(others) = &mut self.others {
            std::task::ready!(others.receipts.poll(task));
            std::task::ready!(others.arrivals.poll(task));
            self.others = None;
        }
        Poll::Ready(true)
    }
}
