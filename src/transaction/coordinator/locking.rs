//! Takes locks before any command runs: on keys that are then read outside the transaction, and on whole partitions of several nodes.

use super::{Coordinator, UNSERVED_TIMEOUT_NS};
use crate::state::transaction::{Ask, Use};
use crate::transaction::attempt::{Abort, Attempt, Committed};
use crate::transaction::{RETRY_DELAY, ask, within};
use futures_util::future::join_all;
use std::rc::Rc;
use std::time::Duration;

/// For how long a first attempt may hold whole partitions while it waits for those of other nodes. Each further one gets twice as long.
pub(super) const FIRST_PATIENCE: Duration = Duration::from_millis(50);

/// Locks that are held until this is dropped.
pub(crate) struct Locked(Attempt);

impl Locked {
    /// Returns whether all have been held until now. A failover or an expiry ends them.
    pub(crate) async fn release(mut self) -> bool {
        matches!(self.0.commit().await, Committed::Yes)
    }
}

impl Coordinator<'_> {
    /// Takes these `locks`; `None` if that fails for as long as a request waits for a failover.
    pub(crate) async fn lock(&mut self, locks: &[Use]) -> Option<Locked> {
        let net = Rc::clone(&self.origin.net);
        let cluster = &net.worker().state.cluster;
        let began_ns = cluster.now_ns();
        loop {
            let mut attempt = Attempt::new(Rc::clone(&self.origin));
            attempt.is_optimistic = !self.has_conflicted;
            let locking = async {
                attempt.plan(locks.iter().copied()).await?;
                attempt.lock_all().await
            };
            let Err(abort) = locking.await else { return Some(Locked(attempt)) };
            drop(attempt);
            let is_overdue = abort != Abort::Conflict && cluster.now_ns() - began_ns > UNSERVED_TIMEOUT_NS;
            if is_overdue || self.require_client().is_err() {
                return None;
            }
            self.has_conflicted |= abort == Abort::Conflict;
            net.sleep(if abort == Abort::Conflict { Duration::ZERO } else { RETRY_DELAY }).await;
        }
    }

    /// Takes the planned locks of a request on all keys. They stop all clients, so they are not held while a node is silent.
    pub(super) async fn lock_whole(&mut self, attempt: &mut Attempt) -> Result<(), Abort> {
        if attempt.nodes.len() < 2 {
            return Ok(());
        }
        let net = Rc::clone(&self.origin.net);
        // Releasing nothing shows that a node answers.
        let probe =
            |node: &_| ask(&net, *node, Ask::Release { id: attempt.id, partitions: Default::default() });
        if !join_all(attempt.nodes.keys().map(probe)).await.iter().all(|answer| answer.is_done()) {
            return Err(Abort::Unserved);
        }
        within(&net, self.patience, attempt.lock_all()).await.unwrap_or_else(|| {
            self.patience = self.patience.saturating_mul(2);
            Err(Abort::Conflict)
        })
    }
}
