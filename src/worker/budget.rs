//! Waits for the memory budget of requests (`memory/permit.rs`).

use super::Worker;
use crate::memory::{Line, Precedence};
use crate::state::clients::limits;
use std::future::poll_fn;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll};

impl Worker {
    /// Waits in `line`, unless a request `is_admitted` at once. It must hold no locks.
    pub(crate) async fn await_memory(
        &self,
        line: Line,
        mut is_admitted: impl FnMut(&mut Precedence) -> bool,
    ) {
        if !is_admitted(&mut Precedence::Behind) {
            self.stand_in(line, |mut precedence, _| is_admitted(&mut precedence)).await;
        }
    }

    /// Joins `line`, and stays until the wait `is_over`. That is asked whenever the task is woken.
    pub(crate) async fn stand_in(
        &self,
        line: Line,
        mut is_over: impl FnMut(Precedence, &mut Context<'_>) -> bool,
    ) {
        self.state.clients.memory_waits.count.fetch_add(1, Relaxed);
        let ticket = line.join(self.index);
        poll_fn(|task| {
            if is_over(ticket.precedence(task), task) {
                return Poll::Ready(());
            }
            limits::close_stalled(&self.state, self.stats());
            Poll::Pending
        })
        .await;
    }
}
