//! How much memory one request may take, so that it fails before the process does.
//!
//! The limit follows from what the system allows the process and what the process uses, so it needs no setting
//! and grows with the data. `docs/limits.md` states it for users.
//!
//! A local string above 4 KB that GET or MGET reads is sent from where it is stored, and does not count as part of the
//! reply. Once the reserve is gone, a reply of many elements gets only 1 MB.

use super::permit::{MESSAGES, sum};
use super::{For, SMALL_BYTES, aside, bytes_aside, counted, is_short, room, used};
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

/// A request may always take this many bytes.
pub const ALWAYS_ALLOWED: usize = 8 << 20;
/// A request may take this many bytes and twice the size of the data, if there is that much.
const BEYOND_DATA: usize = 1 << 30;

/// The memory that the system allows the process, in bytes; 0 before it is first needed.
static ALLOWED: AtomicUsize = AtomicUsize::new(0);

/// The part of that which needs no swap space.
static IN_MEMORY: AtomicUsize = AtomicUsize::new(0);

/// Asks the system how much memory it allows the process. Returns whether the [`system_limit`] has changed.
pub fn refresh_allowed() -> bool {
    let machine = Some(crate::process::machine_memory()).filter(|bytes| *bytes > 0).unwrap_or(usize::MAX);
    let allowed = match crate::process::allowed_memory() {
        Ok(allowed) => allowed,
        // A node that is out of descriptors has not been given the whole machine.
        Err(_) if IN_MEMORY.load(Relaxed) > 0 => return false,
        Err(_) => machine,
    };
    ALLOWED.store(allowed, Relaxed);
    let limit = allowed.min(machine);
    ![0, limit].contains(&IN_MEMORY.swap(limit, Relaxed))
}

fn known(figure: &AtomicUsize) -> usize {
    if figure.load(Relaxed) == 0 {
        refresh_allowed();
    }
    figure.load(Relaxed)
}

/// The memory of the machine, in bytes, unless a control group or a resource limit allows the process less.
pub fn system_limit() -> usize {
    known(&IN_MEMORY)
}

/// The memory that the system allows the process, with swap space, in bytes.
pub(super) fn allowed() -> usize {
    known(&ALLOWED)
}

/// What the system still allows the process, if the `held` bytes that it uses were free.
pub(super) fn spare(held: usize) -> usize {
    allowed().saturating_sub(used().saturating_sub(held) + sum(MESSAGES))
}

/// What one request may take of so many `spare` bytes, beside so much `data`.
pub(super) fn limit(spare: usize, data: usize) -> usize {
    // A buffer that grows is there twice for a moment, and then copied to where it is needed.
    (spare / 3).min(BEYOND_DATA.saturating_add(data.saturating_mul(2))).max(ALWAYS_ALLOWED)
}

/// Whether what is set aside takes more than is left.
pub fn is_crowded() -> bool {
    bytes_aside() > spare(0).max(ALWAYS_ALLOWED)
}

/// Whether replies of which so much is `written` may not grow to the `needed` bytes, although these are [`ALWAYS_ALLOWED`].
#[inline]
pub fn cuts_reply(written: usize, needed: usize) -> bool {
    // That may be most of the reserve of a small node. A single element always fits, as a pop has removed it.
    written > 4 * SMALL_BYTES && is_short() && 2 * needed > room(For::Replay)
}

/// Makes room for `more` bytes in a buffer of replies. If it `may_refuse`, returns false instead of exceeding the
/// limit of a request.
pub fn reserve_replies(buffer: &mut Vec<u8>, more: usize, may_refuse: bool) -> bool {
    let needed = buffer.len().saturating_add(more);
    if needed <= ALWAYS_ALLOWED {
        if may_refuse && cuts_reply(buffer.len(), needed) {
            return false;
        }
        aside(|| buffer.reserve(more));
        return true;
    }
    let capacity = needed.max(buffer.capacity() / 2 * 3);
    if !may_refuse {
        aside(|| buffer.reserve_exact(capacity - buffer.len()));
        return true;
    }
    let limit = room(For::Request(buffer.capacity()));
    needed <= limit && aside(|| buffer.try_reserve_exact(capacity.min(limit) - buffer.len())).is_ok()
}

/// Watches how much the data grows during a request of many commands, which `maxmemory` does not interrupt.
#[derive(Clone, Copy)]
pub struct Growth {
    before: usize,
}

impl Growth {
    /// Begins to watch.
    #[inline]
    pub fn from_now() -> Growth {
        Growth { before: counted() }
    }

    /// The limit in bytes, if the data has grown by more.
    #[inline]
    pub fn exceeded_limit(self) -> Option<usize> {
        let grown = counted().saturating_sub(self.before);
        (grown > ALWAYS_ALLOWED).then(|| limit(spare(grown), self.before)).filter(|limit| grown > *limit)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_grows_with_the_data_as_far_as_there_is_memory() {
        const GB: usize = 1 << 30;
        assert_eq!(limit(60 * GB, 0), GB);
        assert_eq!(limit(60 * GB, 4 * GB), 9 * GB);
        assert_eq!(limit(60 * GB, 40 * GB), 20 * GB);
        assert_eq!(limit(0, 40 * GB), ALWAYS_ALLOWED);
    }
}
