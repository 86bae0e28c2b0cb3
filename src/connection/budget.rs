//! A connection's part in the memory budget: its unsent replies (`memory/permit.rs`) and its unfinished input (`memory/upload.rs`).

use super::Connection;
use crate::memory::Line;
use crate::state::clients::limits;
use std::sync::atomic::Ordering;

/// How much counts of what a request has only announced: the first step by which its buffer grows.
const MAX_ANNOUNCED_BYTES: usize = 1 << 20;

impl Connection {
    /// Leaves only the unsent replies in the permits of its requests.
    #[inline]
    pub(super) fn settle_permits(&mut self) {
        let (request, shared) = (&mut self.client.request, &self.client.shared);
        if self.output.is_empty() || !limits::may_be_awaited(shared) {
            request.relayed_bytes = 0;
            request.keep_memory_of(0);
        } else {
            // Of what the output shares, only answers take memory: this node's values are stored anyway.
            request.relayed_bytes = request.relayed_bytes.min(self.output.len() + self.output.shared_sent());
            request.keep_memory_of(self.output.memory().max(request.relayed_bytes));
        }
        shared.figures.relayed.store(request.relayed_bytes, Ordering::Relaxed);
        shared.figures.held.store(request.reply_permit.bytes(), Ordering::Relaxed);
    }

    /// Counts the request that is arriving.
    #[inline]
    pub(super) fn count_upload(&mut self) {
        let queued = self.client.multi.as_ref().map_or(0, |multi| multi.bytes);
        let arrived = self.input.len() + queued;
        // Input behind a request that waits would not run sooner if it had a turn.
        let counts = arrived > 0 && !self.waits() && !self.client.is_closing();
        self.upload.set(if counts { arrived + self.codec.missing().min(MAX_ANNOUNCED_BYTES) } else { 0 });
    }

    /// Waits until more input may be read, or there is mail.
    pub(super) async fn await_upload(&self) {
        let is_over = |precedence: &mut _| self.client.shared.has_mail() || self.upload.may_grow(precedence);
        self.worker.await_memory(Line::Upload, is_over).await;
    }
}
