//! Keeps the results that a coordinator collects within the permit of its request (`memory/permit.rs`).
//!
//! Their size shows only when they arrive, and by then the attempt has locks, so it must not wait. If the budget is used up, it drops
//! them and aborts. The request then waits for as much memory as it has learned that it needs.

use super::{Attempt, Origin, Way};
use crate::engine::client::Client;
use crate::memory::{
    ALWAYS_ALLOWED, Copies, Line, Permit, REPLIES, SMALL_REPLY_BYTES, Verdict, fits, guess_replies,
};
use crate::state::transaction::{Answer, End, Output};
use crate::transaction::replies::{repeatable_results, reply_bytes};
use shoal_protocol::resp;
use std::time::Duration;

/// The memory of a request, through all its attempts.
#[derive(Default)]
pub(in crate::transaction) struct Memory {
    permit: Permit<REPLIES>,
    /// The bytes of the results of the present attempt.
    received: usize,
    /// The bytes of the answers to earlier requests of its pipeline.
    earlier_bytes: usize,
    /// How many requests of its pipeline follow. Their replies are sent with its own, and are assumed to be as long.
    later_requests: usize,
    /// The bytes that its connection has booked already. Results up to this size are never dropped.
    covered: usize,
    /// Whether the present attempt has dropped results.
    has_dropped: bool,
}

impl Memory {
    pub(in crate::transaction) fn of(connection: &Client) -> Memory {
        let request = &connection.request;
        Memory {
            later_requests: request.later_requests as usize,
            earlier_bytes: request.relayed_bytes,
            covered: request.reply_permit.bytes(),
            ..Memory::default()
        }
    }

    /// Counts `bytes` of results; false if they have to be dropped.
    fn receive(&mut self, bytes: usize) -> bool {
        self.received += bytes;
        if bytes == 0 || self.received <= SMALL_REPLY_BYTES {
            return true;
        }
        if self.received <= self.covered {
            self.permit.expect(self.received);
        } else if !self.has_dropped {
            self.has_dropped = !self.permit.try_expect(self.expected());
        }
        !self.has_dropped
    }

    fn expected(&self) -> usize {
        guess_replies(self.received, 1 + self.later_requests)
    }

    /// Frees the permits of the request and its `connection` before a wait. The requests that it waits for may
    /// themselves be waiting for this memory.
    fn release(&mut self, connection: &mut Client) {
        connection.request.reply_permit.set(0);
        self.permit.set(0);
        self.covered = 0;
    }

    /// Leaves the memory to the `connection`, which keeps the reply until it is sent.
    pub(in crate::transaction) fn hand_over(&mut self, connection: &mut Client) {
        let permit = &mut connection.request.reply_permit;
        permit.set(permit.bytes().max(self.permit.bytes()));
        self.permit.set(0);
    }
}

impl Origin {
    /// Sleeps for `delay` with its memory given back, as the participant that refused the attempt may need it. Then it
    /// queues to book that memory again.
    pub(in crate::transaction) async fn pause(&self, connection: &mut Client, delay: Duration) {
        self.memory.borrow_mut().release(connection);
        let permit = &mut connection.request.work_permit;
        let shared = &connection.shared;
        let bytes = permit.make_way();
        self.net.sleep(delay).await;
        if bytes > 0 {
            // If the memory never comes, the next attempt is refused for lack of it.
            let is_over = |precedence: &mut _| {
                shared.has_given_up() || permit.book_in_turn(bytes, precedence) != Verdict::Wait
            };
            self.net.worker().await_memory(Line::Book, is_over).await;
        }
    }

    /// Resets the count after an aborted attempt. If that attempt has dropped results, waits until there is memory for
    /// the next one, and returns true.
    pub(in crate::transaction) async fn renew_memory(&self, connection: &mut Client) -> bool {
        let mut memory = self.memory.take();
        let has_dropped = std::mem::take(&mut memory.has_dropped);
        if has_dropped {
            // The attempt may have seen only a part of its results.
            let bytes = memory.expected().saturating_mul(2);
            memory.release(connection);
            let is_over = |precedence: &mut _| {
                connection.shared.has_given_up() || memory.permit.expect_in_turn(bytes, precedence)
            };
            Box::pin(self.net.worker().await_memory(Line::Hold, is_over)).await;
        }
        memory.received = 0;
        self.memory.replace(memory);
        has_dropped
    }
}

impl Attempt {
    /// Whether there is memory to pass on the replies that have arrived, with the earlier ones of their pipeline.
    pub(super) fn can_deliver(&self) -> bool {
        let memory = self.origin.memory.borrow();
        if memory.received < resp::Output::SHARE_MIN {
            return true;
        }
        let all = memory.earlier_bytes
            + reply_bytes(self.nodes.values().flat_map(|member| member.outputs.values()));
        all <= ALWAYS_ALLOWED || fits(Copies::Reply, all)
    }

    /// Books the results in the `answer` to a step with this `end`. If the budget is used up, drops them and returns
    /// [`Answer::Paused`], which aborts the attempt.
    pub(super) fn charge(&self, answer: Answer, end: End) -> Answer {
        let bytes_of = |output: &Output| match output {
            Output::Reply { bytes, .. } => bytes.len(),
            Output::Copies(copies) | Output::Outlined(copies, _) => copies.effects.len(),
            _ => 0,
        };
        // A refiling or an ordered transaction must not wait for memory, as the requests that hold it may wait for them.
        if self.refiles || self.way != Way::Locking {
            return answer;
        }
        let bytes = repeatable_results(&answer, end).iter().map(bytes_of).sum();
        if self.origin.memory.borrow_mut().receive(bytes) { answer } else { Answer::Paused }
    }
}
