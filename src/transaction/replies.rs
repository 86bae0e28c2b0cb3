//! Keeps the replies of a transaction within the memory that one request may take. Each has its own limit, but they add up.

use crate::engine::error::REPLY_TOO_LARGE;
use crate::engine::table::command::Command;
use crate::memory;

/// Replies up to this length are always kept: they tell the outcome of a change, and an error would save little.
const MAX_SHORT_BYTES: usize = 256;
/// A node's replies take one part in this many of the coordinator's free memory: it copies them, and gets those of others too.
const ROOM_DIVISOR: usize = 6;

/// The replies that are held together.
#[derive(Default)]
pub(super) struct HeldReplies {
    bytes: usize,
    /// Whether one has been replaced by an error.
    pub has_dropped: bool,
}

impl HeldReplies {
    /// Counts a `reply` that must not be lost.
    pub(super) fn keep(&mut self, reply: &[u8]) {
        self.bytes += reply.len();
    }

    /// Whether there is no memory to pass on more.
    pub(super) fn is_full(&self) -> bool {
        self.bytes > memory::ALWAYS_ALLOWED && !memory::has_room(4 * self.bytes)
    }

    /// Counts the `reply` of `command`, or replaces it by an error if there is no memory to pass it on with the others. False if that
    /// loses the reply of a write, which should then be undone.
    pub(super) fn add(&mut self, command: &Command, reply: &mut Vec<u8>) -> bool {
        self.add_for(command, reply, || None)
    }

    /// [`HeldReplies::add`] for replies to another node, which has so much `room` if it has told.
    pub(super) fn add_for(
        &mut self,
        command: &Command,
        reply: &mut Vec<u8>,
        room: impl FnOnce() -> Option<usize>,
    ) -> bool {
        let all = self.bytes + reply.len();
        let is_small = reply.len() <= MAX_SHORT_BYTES || all <= memory::ALWAYS_ALLOWED;
        // A read can be asked for again, but what a pop has taken is only here.
        let is_kept = is_small || (command.may_change() && memory::has_room(2 * all));
        if is_kept || (memory::may_copy(all) && room().is_none_or(|room| all <= room / ROOM_DIVISOR)) {
            self.bytes = all;
            return true;
        }
        self.has_dropped = true;
        *reply = REPLY_TOO_LARGE.to_reply();
        !command.may_change()
    }
}
