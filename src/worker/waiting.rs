//! Waits for the tickets of requests (`state/sync/ticket.rs`).

use super::Worker;
use crate::engine::client::InFlight;
use crate::engine::context::Flow;
use crate::engine::run::ahead::Pause;
use crate::memory::{Line, Precedence};
use crate::state::clients::limits::queue_for_memory;
use crate::state::sync::ticket::Ticket;
use futures_util::FutureExt;
use std::future::{pending, poll_fn};
use std::pin::pin;
use std::task::{Context, Poll};

impl Worker {
    /// Waits until `ticket` is called. A request is placed under one map and one lease, so the wait also ends with either.
    pub(crate) async fn wait(&self, ticket: &mut Ticket) {
        self.wait_under(self.state.cluster.version(), ticket).await;
    }

    /// [`Worker::wait`] for a request that was placed under the map of `version`.
    pub(crate) async fn wait_under(&self, version: u64, ticket: &mut Ticket) {
        let cluster = &self.state.cluster;
        let lease = cluster.is_on().then(|| cluster.until_lease_ends());
        let timeout = ticket.timeout().into_iter().chain(lease).min();
        let mut called = pin!(ticket.called());
        // A request that never has to wait for its ticket must not keep the worker to itself.
        if called.as_mut().now_or_never().is_some() {
            return tokio::task::yield_now().await;
        }
        let timer = async {
            match timeout {
                Some(timeout) => tokio::time::sleep(timeout).await,
                None => pending().await,
            }
        };
        tokio::select! {
            biased;
            () = called => {}
            () = cluster.newer(version) => {}
            () = timer => {}
        }
    }

    /// [`Worker::wait`], unless the wait `is_over` before. That is asked whenever the task is woken.
    pub(crate) async fn wait_unless(
        &self,
        ticket: &mut Ticket,
        mut is_over: impl FnMut(&mut Context<'_>) -> bool,
    ) {
        tokio::select! {
            biased;
            () = self.wait(ticket) => {}
            () = poll_fn(|task| if is_over(task) { Poll::Ready(()) } else { Poll::Pending }) => {}
        }
    }

    /// [`Worker::wait_unless`] for the ticket of a `request`.
    pub(crate) async fn wait_in_flight(
        &self,
        request: &mut InFlight,
        is_over: impl FnMut(&mut Context<'_>) -> bool,
    ) {
        self.wait_unless(request.ticket.as_mut().expect("a request that waits has one"), is_over).await;
        request.fetches.have_ended();
    }

    /// Ready when a task may go on with its work after this `pause`.
    pub(crate) async fn pause(&self, pause: Pause) {
        match pause {
            Pause::Turn => tokio::task::yield_now().await,
            Pause::Wait(mut ticket) => self.wait(&mut ticket).await,
        }
    }

    /// The ticket for a request without a connection that has ended with this `flow`. `None` if it only has to give way.
    pub(crate) fn ticket_for(&self, flow: Flow) -> Option<Ticket> {
        match flow {
            Flow::Wait(ticket) => Some(ticket),
            Flow::Paused => Some(self.state.pause.ticket(crate::state::unix_ms())),
            Flow::Next | Flow::Contended | Flow::OnStack | Flow::Full => None,
        }
    }

    /// Waits in `line` until a request `is_admitted`. That is asked whenever the task is woken. It must hold no locks.
    pub(crate) async fn await_memory(
        &self,
        line: Line,
        mut is_admitted: impl FnMut(&mut Precedence) -> bool,
    ) {
        let (mut precedence, mut ticket) = (Precedence::Behind, None);
        let mut has_turn = is_admitted(&mut precedence);
        while !has_turn {
            let next = ticket.insert(queue_for_memory(&self.state, line, &mut precedence));
            let is_over = |_: &mut Context<'_>| {
                has_turn = is_admitted(&mut precedence);
                has_turn
            };
            self.wait_unless(next, is_over).await;
            has_turn = has_turn || is_admitted(&mut precedence);
        }
    }
}
