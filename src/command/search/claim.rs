//! The memory of the searches that are under way. They run in slices, so any number of them may hold some at the same time.

use crate::engine::error::CmdError;
use crate::memory::{self, For};
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

/// A search that needs no more is never refused because of others.
const SMALL_BYTES: usize = 32 << 10;

const CROWDED: CmdError =
    CmdError::new("OOM this search and those that are under way need more memory than searches may take");

/// The sum of the claims in the process, without the small ones.
static CLAIMED: AtomicUsize = AtomicUsize::new(0);

/// The most bytes that a search has asked for. They count until it is dropped.
#[derive(Default)]
pub(super) struct Claim(usize);

impl Claim {
    pub(super) fn raise_to(&mut self, bytes: usize) -> Result<(), CmdError> {
        if bytes <= self.0.max(SMALL_BYTES) {
            return Ok(());
        }
        let more = bytes - std::mem::replace(&mut self.0, bytes);
        let before = CLAIMED.fetch_add(more, Relaxed);
        // About half of a claim is for copies that are yet to be made.
        if before + more <= memory::room(For::Request(before / 2)) / 2 * 3 { Ok(()) } else { Err(CROWDED) }
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        if self.0 > 0 {
            CLAIMED.fetch_sub(self.0, Relaxed);
        }
    }
}
