//! Keeps the replies of a transaction within the memory that one request may take. Each has its own limit, but they add
//! up.

use crate::engine::error::REPLY_TOO_LARGE;
use crate::engine::table::command::Command;
use crate::memory::{self, Copies};
use crate::state::transaction::{Answer, End, Output};

/// Replies up to this length are always kept: they tell the outcome of a change, and an error would save little.
const MAX_SHORT_BYTES: usize = 256;

/// The results in the `answer` to a step with this `end`, if they may be dropped: its node has not voted, so another attempt gets
/// them again.
pub(crate) fn repeatable_results(answer: &Answer, end: End) -> &[Output] {
    match answer {
        Answer::Stepped(stepped) => &stepped.outputs,
        Answer::Concluded(stepped) if end == End::Release => &stepped.outputs,
        _ => &[],
    }
}

/// The bytes of the replies among these `results`.
pub(crate) fn reply_bytes<'o>(results: impl IntoIterator<Item = &'o Output>) -> usize {
    results
        .into_iter()
        .map(|output| if let Output::Reply { bytes, .. } = output { bytes.len() } else { 0 })
        .sum()
}

/// Counts the replies that are in memory at the same time.
#[derive(Default)]
pub(super) struct HeldReplies {
    bytes: usize,
    /// Whether a reply has been replaced by an error.
    pub(crate) has_dropped: bool,
}

impl HeldReplies {
    /// Counts a `reply` that must not be lost.
    pub(super) fn keep(&mut self, reply: &[u8]) {
        self.bytes += reply.len();
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Whether there is no memory to pass on more.
    pub(super) fn is_full(&self) -> bool {
        self.bytes > memory::ALWAYS_ALLOWED && !memory::fits(Copies::Message, self.bytes)
    }

    /// Counts the `reply` of `command`, or replaces it by an error if there is no memory to pass it on with the others.
    /// False if that loses the reply of a write, which should then be undone.
    pub(super) fn add(&mut self, command: &Command, reply: &mut Vec<u8>) -> bool {
        self.add_for(command, reply, |_, _| true)
    }

    /// [`HeldReplies::add`] for replies that go to another node. They are kept only if their sum `fits_there`.
    pub(super) fn add_for(
        &mut self,
        command: &Command,
        reply: &mut Vec<u8>,
        fits_there: impl Fn(Copies, usize) -> bool,
    ) -> bool {
        let total = self.bytes + reply.len();
        let is_small = reply.len() <= MAX_SHORT_BYTES || total <= memory::ALWAYS_ALLOWED;
        // A read can be repeated, but the reply of a pop is the only copy of its elements, so writes get more room.
        let fits_as_write =
            || command.may_change() && memory::fits(Copies::Reply, total) && fits_there(Copies::Reply, total);
        let fits_at_both_nodes = || memory::may_copy(total) && fits_there(Copies::Message, total);
        if is_small || fits_as_write() || fits_at_both_nodes() {
            self.bytes = total;
            return true;
        }
        self.has_dropped = true;
        *reply = REPLY_TOO_LARGE.to_reply();
        !command.may_change()
    }
}
