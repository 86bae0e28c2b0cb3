//! How the buffer of an [`Output`] grows, and what happens to a reply for which there is no memory.
//!
//! Commands write without checking for errors. Between [`Output::bound`] and [`Output::unbound`], what does not
//! fit is dropped, and the caller replaces the reply by an error.

use super::Output;
use std::sync::OnceLock;

/// Makes room for more bytes in a buffer. If the flag is set, it may refuse and return false.
type Reserve = fn(&mut Vec<u8>, usize, bool) -> bool;

static RESERVE: OnceLock<Reserve> = OnceLock::new();

/// Sets the function by which all outputs of the process grow, so that it can account for their memory and limit it.
/// It gets the buffer, the number of bytes to make room for, and whether it may refuse. Only the first call counts.
pub fn reserve_with(reserve: Reserve) {
    let _ = RESERVE.set(reserve);
}

fn reserve(buffer: &mut Vec<u8>, more: usize, may_refuse: bool) -> bool {
    match RESERVE.get() {
        Some(reserve) => reserve(buffer, more, may_refuse),
        None => {
            buffer.reserve(more);
            true
        }
    }
}

/// An empty buffer for `capacity` bytes of replies.
pub(super) fn buffer(capacity: usize) -> Vec<u8> {
    let mut buffer = Vec::new();
    reserve(&mut buffer, capacity, false);
    buffer
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum Growth {
    #[default]
    Free,
    Bounded,
    /// Bytes have been dropped.
    Cut,
}

impl Output {
    /// Begins a reply that may be [cut](Self::is_cut).
    #[inline]
    pub fn bound(&mut self) {
        self.growth = Growth::Bounded;
    }

    /// Whether a part of the present reply was dropped for lack of memory. The rest need not be written.
    #[inline]
    pub fn is_cut(&self) -> bool {
        self.growth == Growth::Cut
    }

    /// Ends a reply; returns whether it is complete. If not, the caller must [`truncate`](Self::truncate) it.
    #[inline]
    #[must_use]
    pub fn unbound(&mut self) -> bool {
        std::mem::take(&mut self.growth) != Growth::Cut
    }

    /// Makes room for `more` bytes; returns whether there is.
    #[inline]
    pub(super) fn reserve(&mut self, more: usize) -> bool {
        self.buf.capacity() - self.buf.len() >= more || self.grow(more)
    }

    #[cold]
    fn grow(&mut self, more: usize) -> bool {
        if !self.is_cut() && !reserve(&mut self.buf, more, self.growth == Growth::Bounded) {
            self.growth = Growth::Cut;
        }
        !self.is_cut()
    }
}
