//! How much memory there is for what: the one table by which all code decides whether something fits.
//!
//! It says what could fit at all. Whether a request has to wait for others is a matter of its permit (`permit.rs`).

use super::limit::{ALWAYS_ALLOWED, limit, spare};
use super::reserve::{MEASURED_BYTES, SMALL_BYTES, measure_waste, reserve, used_leaving, waste};
use super::{counted, used};

/// How often the bytes of something are in memory at once. Callers name what they have, and do not count its copies.
#[derive(Clone, Copy)]
pub enum Copies {
    /// It arrives in pieces, which are joined.
    Reply = 2,
    /// It is encoded into a buffer that doubles, and the old buffer is there meanwhile.
    Message = 4,
    /// Any number of clients may ask for it at once, and none of them could wait.
    Crowd = 256,
}

impl Copies {
    /// The memory for all copies of so many `bytes`.
    #[inline]
    pub fn of(self, bytes: usize) -> usize {
        bytes.saturating_mul(self as usize)
    }
}

impl From<Copies> for For {
    #[inline]
    fn from(copies: Copies) -> For {
        For::Copied(copies)
    }
}

/// What memory is wanted for.
#[derive(Clone, Copy)]
pub enum For {
    /// What stays. It leaves the whole reserve.
    Data,
    /// Temporary memory whose size is known, with all its copies. It leaves half of the reserve.
    Work,
    /// What another node has done already, so that it cannot be refused. It leaves a quarter of the reserve.
    Replay,
    /// Bytes that are copied on their way to another node, a client or a file.
    Copied(Copies),
    /// All that one reply or script takes, of which it has so much already.
    Request(usize),
    /// The same for a reply that is copied to a script or through another node.
    Relay(usize),
}

/// The most bytes that there are for this `purpose` now.
pub fn room(purpose: For) -> usize {
    match purpose {
        For::Data => used_leaving(4).saturating_sub(used()),
        For::Work => spare(0).saturating_sub((reserve() / 2).max(waste() + reserve() / 4)),
        For::Replay => spare(0).saturating_sub((reserve() / 4).max(waste())),
        For::Copied(copies) => room_for_estimate().max(SMALL_BYTES) / copies as usize,
        For::Request(held) => limit(spare(held).saturating_sub(waste()), counted()),
        For::Relay(held) => (room(For::Request(held)) / 3 * 2).max(ALWAYS_ALLOWED),
    }
}

/// Whether there is [`room`] for `bytes`. For a few, that reads none of the counts that other workers write.
#[inline]
pub fn fits(purpose: impl Into<For>, bytes: usize) -> bool {
    let purpose = purpose.into();
    match purpose {
        For::Copied(copies) if copies.of(bytes) <= SMALL_BYTES => return true,
        For::Request(_) | For::Relay(_) if bytes <= ALWAYS_ALLOWED => return true,
        For::Work => measure_before(bytes),
        _ => {}
    }
    bytes <= room(purpose)
}

/// [`fits`] for a reply that has been written, and is to be relayed.
#[inline]
pub fn may_copy(bytes: usize) -> bool {
    fits(For::Relay(bytes), bytes)
}

/// Whether so many `bytes` can be allocated. A short request may ask for more than there is, and a failed
/// allocation would end the process.
#[inline]
pub fn has_room(bytes: usize) -> bool {
    bytes <= SMALL_BYTES || bytes <= room_for_estimate()
}

fn room_for_estimate() -> usize {
    // An embedded node has no reserve to cover the errors of estimates.
    room(For::Work).min(spare(0) / 4 * 3)
}

/// Makes [`room`] as exact as work of so many `bytes` needs it.
#[inline]
pub(super) fn measure_before(bytes: usize) {
    if bytes > MEASURED_BYTES {
        measure_waste();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_larger_than_the_machine_has_no_room() {
        assert!(has_room(2 * ALWAYS_ALLOWED) && !has_room(1 << 50));
    }
}
