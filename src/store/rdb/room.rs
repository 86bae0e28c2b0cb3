//! The memory that decoding a client's payload may take. Compression alone lets a payload stand for 88 times its length.

use shoal_base::memory;
use std::cell::Cell;

/// Watches one payload, on the thread that decodes it.
pub struct Room {
    /// How many uncompressed copies of the payload will be made; `None` if nothing may be refused.
    copies: Option<usize>,
    /// The thread's memory at the start.
    before: i64,
    /// The length of the strings so far.
    text_bytes: Cell<usize>,
    is_exceeded: Cell<bool>,
}

impl Room {
    /// Room for a value, and for so many uncompressed `copies` of its payload.
    pub fn with_copies(copies: usize) -> Room {
        Room { copies: Some(copies), ..Room::unlimited() }
    }

    pub fn unlimited() -> Room {
        Room {
            copies: None,
            before: memory::of_thread(),
            text_bytes: Cell::new(0),
            is_exceeded: Cell::new(false),
        }
    }

    /// Whether decoding has failed for lack of memory.
    pub fn is_exceeded(&self) -> bool {
        self.is_exceeded.get()
    }

    /// Counts `text_bytes` of strings; returns whether `more` bytes may be allocated.
    pub(super) fn allows(&self, text_bytes: usize, more: usize) -> bool {
        let Some(copies) = self.copies else { return true };
        let text_bytes = self.text_bytes.get().saturating_add(text_bytes);
        self.text_bytes.set(text_bytes);
        // An embedded node does not see what is allocated.
        let taken = usize::try_from(memory::of_thread() - self.before).unwrap_or(0).max(text_bytes);
        // Half as much as the value has taken stays free for others.
        let needed = text_bytes.saturating_mul(copies).saturating_add(more).saturating_add(taken / 2);
        if !memory::has_room(needed) {
            self.is_exceeded.set(true);
        }
        !self.is_exceeded()
    }
}
