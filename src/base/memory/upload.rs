//! The memory of large requests that are still arriving, or are queued by MULTI.
//!
//! Half a request can neither run nor give its memory back. So once such requests exceed the budget (`permit.rs`), the node reads
//! them one at a time, and TCP holds the other clients back.

use super::line::{Line, Precedence, Verdict};
use super::permit::{INPUT, Permit, SMALL_REPLY_BYTES, budget, sum};
use crate::process::uptime_ns;
use parking_lot::Mutex;

/// A client loses its turn if it sends nothing for so long, or has had it for so long.
const SILENCE_NS: u64 = 200_000_000;
const LONGEST_TURN_NS: u64 = 2_000_000_000;

static TURN: Mutex<Option<Turn>> = Mutex::new(None);

struct Turn {
    client: u64,
    began_ns: u64,
    read_ns: u64,
}

/// The unfinished request of one connection.
pub struct Upload {
    client: u64,
    permit: Permit<INPUT>,
}

impl Upload {
    pub fn of(client: u64) -> Upload {
        Upload { client, permit: Permit::default() }
    }

    /// Sets its size.
    #[inline]
    pub fn set(&mut self, bytes: usize) {
        if self.permit.bytes() > 0 && bytes <= SMALL_REPLY_BYTES && sum(INPUT) > budget() {
            TURN.lock().take_if(|turn| turn.client == self.client);
        }
        self.permit.set(bytes);
    }

    /// Whether more of it may be read now.
    #[inline]
    pub fn may_grow(&self, precedence: &mut Precedence) -> bool {
        let own = self.permit.bytes();
        own == 0 || sum(INPUT).saturating_sub(own) <= budget() || self.takes_turn(precedence)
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
