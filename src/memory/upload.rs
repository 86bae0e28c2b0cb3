//! The memory of large requests that are still arriving, or are queued by MULTI.
//!
//! Half a request can neither run nor give its memory back. So once such requests exceed the budget (`account.rs`), the node reads
//! them one at a time, and TCP holds the other clients back. They have a sum of their own, as they go on to wait for accounts.

use super::account::{SMALL_REPLY_BYTES, budget};
use super::line::{self, Line, Precedence, Verdict};
use crate::process::uptime_ns;
use parking_lot::Mutex;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

/// A client loses its turn if it sends nothing for so long, or has had it for so long.
const SILENCE_NS: u64 = 200_000_000;
const LONGEST_TURN_NS: u64 = 2_000_000_000;

static BYTES: AtomicUsize = AtomicUsize::new(0);
static TURN: Mutex<Option<Turn>> = Mutex::new(None);

struct Turn {
    client: u64,
    began_ns: u64,
    read_ns: u64,
}

/// The unfinished request of one connection.
pub(crate) struct Upload {
    client: u64,
    bytes: usize,
}

impl Upload {
    pub(crate) fn of(client: u64) -> Upload {
        Upload { client, bytes: 0 }
    }

    /// Sets its size.
    #[inline]
    pub(crate) fn set(&mut self, bytes: usize) {
        let bytes = if bytes > SMALL_REPLY_BYTES { bytes } else { 0 };
        if bytes != self.bytes {
            self.change(bytes);
        }
    }

    #[cold]
    fn change(&mut self, bytes: usize) {
        let before = BYTES.fetch_add(bytes.wrapping_sub(self.bytes), Relaxed);
        self.bytes = bytes;
        if bytes == 0 && before > budget() {
            TURN.lock().take_if(|turn| turn.client == self.client);
        }
        if bytes == 0 {
            line::wake_first();
        }
    }

    /// Whether more of it may be read now.
    #[inline]
    pub(crate) fn may_grow(&self, precedence: &mut Precedence) -> bool {
        self.bytes == 0
            || BYTES.load(Relaxed).saturating_sub(self.bytes) <= budget()
            || self.takes_turn(precedence)
    }

    #[cold]
    fn takes_turn(&self, precedence: &mut Precedence) -> bool {
        let (turn, now_ns) = (&mut *TURN.lock(), uptime_ns());
        turn.take_if(|turn| now_ns > turn.began_ns + LONGEST_TURN_NS);
        if let Some(turn) = turn.as_mut().filter(|turn| turn.client == self.client) {
            turn.read_ns = now_ns;
            return true;
        }
        // Complete requests would pile up if they were read faster than they can begin.
        let is_free =
            turn.as_ref().is_none_or(|turn| now_ns > turn.read_ns + SILENCE_NS) && !Line::Book.has_waiters();
        let is_next = Line::Upload.ask(precedence, |_| is_free) == Verdict::Admitted;
        if is_next {
            *turn = Some(Turn { client: self.client, began_ns: now_ns, read_ns: now_ns });
        }
        is_next
    }
}

impl Drop for Upload {
    fn drop(&mut self) {
        self.set(0);
    }
}
