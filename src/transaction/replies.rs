//! Keeps the replies of a transaction within the memory that one request may take. Each has its own limit, but they add up.

use crate::engine::error::REPLY_TOO_LARGE;
use crate::memory;

/// Replies up to this length are always kept: they tell the outcome of a change, and an error would save little.
const MAX_SHORT_BYTES: usize = 256;

/// The bytes of the replies that are held together.
#[derive(Default)]
pub(super) struct HeldReplies(usize);

impl HeldReplies {
    /// Counts `reply`, or replaces it by an error if there is no memory to pass it on with the others.
    pub(super) fn add(&mut self, reply: &mut Vec<u8>) {
        self.add_if(reply, |_| true);
    }

    /// [`HeldReplies::add`] for replies whose sum must also be such that it `fits` at their receiver.
    pub(super) fn add_if(&mut self, reply: &mut Vec<u8>, fits: impl FnOnce(usize) -> bool) {
        let all = self.0 + reply.len();
        let is_small = reply.len() <= MAX_SHORT_BYTES || all <= memory::ALWAYS_ALLOWED;
        if is_small || (memory::may_copy(all) && fits(all)) {
            self.0 = all;
        } else {
            *reply = [b"-", REPLY_TOO_LARGE.text(), b"\r\n"].concat();
        }
    }
}
