//! Sends the first replies of a batch while its later requests still run (`routing/batch.rs`).
//!
//! Places in the output must stay valid until the batch is answered. So replies are copied from it, and removed at the end.

use crate::engine::settle::unconfirmed::Answered;
use bytes::Bytes;
use shoal_protocol::resp::{Mark, Output};

/// Limits the copies of this node's replies, and also those of the answers. Beyond it, replies wait for the end of the batch.
/// So they do if the output refers to a large value.
const MAX_COPIED_BYTES: usize = 256 << 10;

/// The replies that have been taken from a batch.
#[derive(Default)]
pub(super) struct EarlyReplies {
    /// How many answers to forwarded requests are among them.
    answers: usize,
    /// How many bytes of the output are among them.
    output_bytes: usize,
    /// What the socket has not taken of them.
    unsent: Vec<u8>,
}

impl EarlyReplies {
    /// Sends the batch's first `answers` and the replies before them in `output`, except for what was sent earlier.
    /// `write` returns how many bytes the socket has taken. Returns false if some answers exceed the limit.
    pub(super) fn send(
        &mut self,
        output: &Output,
        answers: &mut [(Mark, Bytes)],
        write: impl FnOnce(&[u8]) -> usize,
    ) -> bool {
        let Some(replies) = output.contiguous().filter(|replies| replies.len() <= MAX_COPIED_BYTES) else {
            return false;
        };
        for (mark, answer) in &mut answers[self.answers..] {
            if self.unsent.len() + answer.len() > MAX_COPIED_BYTES {
                break;
            }
            let offset = output.len_before(*mark);
            self.unsent.extend_from_slice(&replies[self.output_bytes..offset]);
            self.unsent.extend_from_slice(&std::mem::take(answer));
            self.output_bytes = offset;
            self.answers += 1;
        }
        if !self.unsent.is_empty() {
            let sent = write(&self.unsent);
            self.unsent.drain(..sent);
        }
        self.answers == answers.len()
    }

    /// Leaves in `output` only what has not been sent, and moves the places of the answers accordingly. Returns the end of
    /// the early replies, if there were any.
    pub(super) fn end(self, output: &mut Output, answered: &mut Answered) -> Option<Mark> {
        if self.answers == 0 {
            return None;
        }
        let offsets = Vec::from_iter(answered.answers.iter().map(|(mark, _)| output.len_before(*mark)));
        let replies = output.take_bytes();
        output.raw(&self.unsent);
        let end = output.mark();
        let mut copied = self.output_bytes;
        for ((mark, _), offset) in answered.answers.iter_mut().zip(offsets) {
            if offset > copied {
                output.raw(&replies[copied..offset]);
                copied = offset;
            }
            *mark = output.mark();
        }
        output.raw(&replies[copied..]);
        for (request, (mark, _)) in answered.requests.iter_mut().zip(&answered.answers) {
            request.mark = *mark;
        }
        Some(end)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_byte_is_sent_once_and_in_order_however_little_the_socket_takes() {
        for second in ["B".to_owned(), "B".repeat(MAX_COPIED_BYTES + 1)] {
            for room in 0..8 {
                let mut output = Output::default();
                output.raw(b"sent earlier");
                output.advance("sent ".len());
                let mut answered = Answered::default();
                for (reply, answer) in [("a", "A"), ("", &*second), ("c", "C"), ("d", "D")] {
                    output.raw(reply.as_bytes());
                    answered.answers.push((output.mark(), Bytes::copy_from_slice(answer.as_bytes())));
                }
                output.raw(b"e");
                let mut early = EarlyReplies::default();
                let mut received = Vec::new();
                for count in [1, 3] {
                    let fits = early.send(&output, &mut answered.answers[..count], |bytes| {
                        let taken = bytes.len().min(room);
                        received.extend_from_slice(&bytes[..taken]);
                        taken
                    });
                    assert_eq!(fits, count == 1 || second.len() <= MAX_COPIED_BYTES);
                }
                assert!(received.len() >= room);
                early.end(&mut output, &mut answered).expect("there were early replies");
                output.splice(&answered.answers);
                received.extend(output.take_bytes());
                assert!(received == format!("earlieraA{second}cCdDe").as_bytes(), "room for {room} bytes");
            }
        }
    }
}
