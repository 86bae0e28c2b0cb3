//! Sends the first replies of a batch while its later requests still run (`routing/batch.rs`).
//!
//! Places in the output must stay valid until the batch is answered. So replies are copied from it, and removed at the end.

use super::admission::Entry;
use super::awaiting::until_closed;
use super::note_sent;
use super::socket::Stream;
use crate::config::id;
use crate::engine::settle::unconfirmed::Answered;
use crate::memory::ALWAYS_ALLOWED;
use crate::routing::Outlet;
use crate::state::clients::{ClientShared, client_flag, limits};
use crate::state::unix_ms;
use crate::worker::Worker;
use bytes::Bytes;
use shoal_protocol::resp::{Mark, Output};
use std::cell::RefCell;
use std::io::ErrorKind;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll};

/// The replies that have been taken from a batch.
#[derive(Default)]
pub(super) struct EarlyReplies {
    /// How many answers to forwarded requests are among them.
    answers: usize,
    /// Where they end in the output.
    end: Mark,
    /// What the socket has not taken of them.
    unsent: Output,
}

impl EarlyReplies {
    /// Takes the batch's first `answers` and the replies before them in `output`, except for what was taken earlier.
    /// Returns false if the output is too large to be copied.
    fn take(&mut self, output: &Output, answers: &mut [(Mark, Bytes)]) -> bool {
        if output.memory() > ALWAYS_ALLOWED {
            return false;
        }
        for (mark, answer) in answers.iter_mut().skip(self.answers) {
            self.unsent.copy_from(output, self.end..*mark);
            match std::mem::take(answer) {
                // A copy of them all would double the memory that sending them is to free.
                long if long.len() >= Output::SHARE_MIN => self.unsent.raw_shared(&Arc::new(long)),
                short => self.unsent.raw(&short),
            }
            self.end = *mark;
            self.answers += 1;
        }
        true
    }

    /// Sends them, as long as `write` returns that the socket has taken some bytes.
    fn send(&mut self, mut write: impl FnMut(&Output) -> usize) {
        while !self.unsent.is_empty()
            && let sent @ 1.. = write(&self.unsent)
        {
            self.unsent.advance(sent);
        }
    }

    /// Leaves in `output` only what has not been sent, and moves the places of the answers accordingly. Returns the end of
    /// the early replies, if there were any.
    pub(super) fn end(mut self, output: &mut Output, answered: &mut Answered) -> Option<Mark> {
        if self.answers == 0 {
            return None;
        }
        self.unsent.proto = output.proto;
        let all = std::mem::replace(output, self.unsent);
        let (end, mut copied) = (output.mark(), self.end);
        for (nth, (mark, _)) in answered.answers.iter_mut().enumerate() {
            if nth >= self.answers {
                output.copy_from(&all, copied..*mark);
                copied = *mark;
            }
            *mark = output.mark();
        }
        output.copy_from(&all, copied..all.mark());
        for (request, (mark, _)) in answered.requests.iter_mut().zip(&answered.answers) {
            request.mark = *mark;
        }
        Some(end)
    }
}

/// A connection, as far as its batch needs it to send early replies.
pub(super) struct Socket<'a, 's> {
    pub(super) worker: &'a Worker,
    pub(super) shared: &'a ClientShared,
    pub(super) stream: &'a RefCell<&'s mut Stream>,
    pub(super) input: &'a mut Vec<u8>,
    pub(super) output: &'a Output,
    pub(super) entry: &'a mut Entry,
    pub(super) early: EarlyReplies,
}

impl Socket<'_, '_> {
    fn write(&mut self) {
        self.early.send(|unsent| match self.stream.borrow_mut().try_write_output(unsent) {
            Ok(sent) => {
                note_sent(self.worker, self.shared, sent);
                sent
            }
            Err(error) if error.kind() == ErrorKind::WouldBlock => 0,
            // The write at the end of the batch fails too, and the rest of the input runs.
            Err(_) => unsent.len(),
        });
    }

    /// Reads on, as a client may send all its requests before it reads a reply. Returns false if that is too much.
    fn read(&mut self, task: &mut Context<'_>) -> bool {
        let limit = self.worker.state.config.size(id::CLIENT_QUERY_BUFFER_LIMIT);
        let (mut stream, fits) = (self.stream.borrow_mut(), |input: &Vec<u8>| input.len() <= limit);
        pin!(until_closed(self.worker, self.shared, &mut stream, self.input, fits)).poll(task)
            != Poll::Ready(false)
    }
}

impl Outlet for Socket<'_, '_> {
    fn send(&mut self, answers: &mut [(Mark, Bytes)]) -> bool {
        let is_taken = self.early.take(self.output, answers);
        self.write();
        is_taken
    }

    fn poll_sent(&mut self, task: &mut Context<'_>) -> Poll<bool> {
        while !self.early.unsent.is_empty() && self.stream.borrow().poll_write_ready(task).is_ready() {
            self.write();
            self.shared.active_ms.store(unix_ms(), Relaxed);
        }
        let (state, unsent) = (&self.worker.state, self.early.unsent.len());
        self.shared.figures.output.store(unsent, Relaxed);
        if unsent == 0 {
            self.early.unsent = Output::default();
            return Poll::Ready(true);
        }
        // Other connections must not wait for this one's client.
        self.entry.return_credit();
        let may_wait = self.read(task) && !limits::overflows(state, self.shared, unsent, unix_ms());
        limits::account(state, self.worker.stats(), self.shared, unsent + self.input.capacity());
        let has_to_end = self.shared.is_closed() || self.shared.has_flag(client_flag::FINISHES);
        if may_wait && !has_to_end { Poll::Pending } else { Poll::Ready(false) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_byte_is_sent_once_and_in_order_however_little_the_socket_takes() {
        for len in [1, Output::SHARE_MIN] {
            for offered in (0..20).chain([len + 7, 2 * len + 9, 3 * len + 20]) {
                let mut room = offered;
                let [earlier, second, third] = ["e", "B", "c"].map(|letter| letter.repeat(len + 1));
                let shared = |text: &str| Arc::new(text.as_bytes().to_vec());
                let mut output = Output::default();
                output.raw_shared(&shared(&earlier));
                output.advance(1);
                let mut answered = Answered::default();
                for (reply, answer) in [("a", "A"), ("", &*second), (&*third, "C"), (&*third, "D")] {
                    output.raw_shared(&shared(reply));
                    answered.answers.push((output.mark(), Bytes::copy_from_slice(answer.as_bytes())));
                }
                output.raw(b"z");
                let (mut early, mut received) = (EarlyReplies::default(), Vec::new());
                for count in [1, 3] {
                    assert!(early.take(&output, &mut answered.answers[..count]));
                    early.send(|unsent| {
                        let before = received.len();
                        received.extend(unsent.chunks().flatten().take(room));
                        room -= received.len() - before;
                        received.len() - before
                    });
                }
                let first_replies = format!("{}aA{second}{third}C", &earlier[1..]);
                assert_eq!(
                    received.len(),
                    offered.min(first_replies.len()),
                    "the socket gets all that it takes"
                );
                early.end(&mut output, &mut answered).expect("there were early replies");
                output.splice(&answered.answers);
                received.extend(output.take_bytes());
                assert!(received == format!("{}aA{second}{third}C{third}Dz", &earlier[1..]).as_bytes());
            }
        }
    }
}
