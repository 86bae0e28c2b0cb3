//! The last part of the process's memory limit, which data must leave free, and grants for large pieces of work.
//!
//! A failed allocation ends the process, and so does a control group at its limit. `maxmemory` alone prevents neither: it may
//! be unset, it is checked only between requests, and it leaves out buffers. So the node gives way in stages:
//!
//! | free memory | the node |
//! |---|---|
//! | less than the reserve: it is *short* | refuses what would keep more memory. Reads and deletions go on |
//! | less than half of it: it is *critical* | closes the connections that hold most, and makes no [`Grant`] |
//! | less than a quarter | gives up the copies that other nodes write to |
//!
//! Work that knows its size ahead takes a [`Grant`]. Work that grows in steps, or runs under its request's grant, asks
//! [`has_room`](super::has_room) before each step.
//!
//! Requests above 256 KB are counted before they run, with the copies for log, replicas and monitors. A union counts as if
//! its sources were disjoint. The slow log, ACL LOG and `stats detail` stop growing at the reserve.

use super::limit::{allowed, spare};
use super::used;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};

/// Work that takes at most so many bytes is paid from the reserve, and not counted ahead.
pub(crate) const SMALL_BYTES: usize = 256 << 10;
/// The reserve is one part in this many of the limit.
const RESERVE_DIVISOR: usize = 8;
const MAX_RESERVE_BYTES: usize = 1 << 30;
/// The waste is measured again before work of so many bytes, and once the used memory has changed by as much.
const MEASURED_BYTES: usize = 4 << 20;
/// The allocator may map this much for the smallest block.
const SEGMENT_BYTES: usize = 32 << 20;
/// How often a defragmentation is begun because of the waste, at most, in ns.
const PURGE_INTERVAL_NS: u64 = 10_000_000_000;

/// See [`waste`]; and the used bytes when that was measured.
static WASTE: AtomicUsize = AtomicUsize::new(0);
static MEASURED_AT: AtomicUsize = AtomicUsize::new(0);
static NEXT_PURGE_NS: AtomicU64 = AtomicU64::new(0);
static RESERVE: AtomicUsize = AtomicUsize::new(0);
/// The used bytes above which memory is short.
static SHORT_ABOVE: AtomicUsize = AtomicUsize::new(usize::MAX);
/// Every request reads this, and would otherwise share the count's cache line with all threads that allocate.
static IS_SHORT: crossbeam::utils::CachePadded<AtomicBool> =
    crossbeam::utils::CachePadded::new(AtomicBool::new(false));
/// The bytes of all grants.
static GRANTED: AtomicUsize = AtomicUsize::new(0);

/// Sizes the reserve for the present limit of the process, and for this `maxmemory`. Call it several times a second.
pub(crate) fn size_reserve(maxmemory: usize) {
    // The memory of a program that embeds the node is not the node's to judge.
    if !super::is_dedicated() {
        return;
    }
    let reserve = reserve_for(allowed(), maxmemory);
    RESERVE.store(reserve, Relaxed);
    // An idle node measures nothing, unless it waits for the allocator to return memory.
    if used().abs_diff(MEASURED_AT.load(Relaxed)) > MEASURED_BYTES || waste() > reserve / 4 {
        measure_waste();
    }
    SHORT_ABOVE.store(allowed().saturating_sub(reserve.max(waste() + reserve / 2)), Relaxed);
    note_used(used());
    // The waste may be below the threshold of defragmentation, and would then keep a cache from reaching its `maxmemory`.
    let is_in_the_way = waste() > reserve / 2 && room_for_data() < reserve / 2;
    let now_ns = crate::process::uptime_ns();
    if is_in_the_way && now_ns >= NEXT_PURGE_NS.load(Relaxed) {
        NEXT_PURGE_NS.store(now_ns + PURGE_INTERVAL_NS, Relaxed);
        super::purge();
    }
}

/// The memory that the system counts beyond what is used, in bytes: mostly freed blocks that the allocator still has.
pub(super) fn waste() -> usize {
    WASTE.load(Relaxed)
}

fn measure_waste() {
    let Some(footprint) = super::is_dedicated().then(crate::process::footprint).flatten() else { return };
    let unmappable = allowed().saturating_sub(footprint.mappable.saturating_sub(SEGMENT_BYTES));
    WASTE.store(footprint.resident.max(unmappable).saturating_sub(used()), Relaxed);
    MEASURED_AT.store(used(), Relaxed);
}

fn reserve_for(allowed: usize, maxmemory: usize) -> usize {
    let usual = MAX_RESERVE_BYTES.min(allowed / RESERVE_DIVISOR);
    // A cache must reach its `maxmemory`, or it would refuse writes instead of evicting.
    if maxmemory < allowed { usual.min((allowed - maxmemory) / 2) } else { usual }
}

/// Notes that the process now uses so many `bytes`.
#[inline]
pub(super) fn note_used(bytes: usize) {
    let is_short_now = bytes > SHORT_ABOVE.load(Relaxed);
    if is_short() != is_short_now {
        IS_SHORT.store(is_short_now, Relaxed);
    }
}

/// Whether the process has begun to use its reserve.
#[inline(always)]
pub(crate) fn is_short() -> bool {
    IS_SHORT.load(Relaxed)
}

/// Whether the process has used half of its reserve.
#[inline]
pub(crate) fn is_critical() -> bool {
    is_short() && room_for_work() == 0
}

/// The used bytes at which so many `quarters` of the reserve are free.
pub(crate) fn used_leaving(quarters: usize) -> usize {
    let reserve = RESERVE.load(Relaxed);
    SHORT_ABOVE.load(Relaxed).saturating_add(reserve).saturating_sub(reserve / 4 * quarters)
}

/// The bytes that are left until memory is short.
pub(crate) fn room_for_data() -> usize {
    SHORT_ABOVE.load(Relaxed).saturating_sub(used())
}

/// The bytes that are left until memory is critical.
pub(crate) fn room_for_work() -> usize {
    let reserve = RESERVE.load(Relaxed);
    spare(0).saturating_sub((reserve / 2).max(waste() + reserve / 4))
}

/// [`room_for_work`], as exact as work of so many `bytes` needs it.
pub(crate) fn room_before(bytes: usize) -> usize {
    if bytes > MEASURED_BYTES {
        measure_waste();
    }
    room_for_work()
}

/// The bytes that are left for changes which another node has already made.
pub(crate) fn room_for_replay() -> usize {
    spare(0).saturating_sub((RESERVE.load(Relaxed) / 4).max(waste()))
}

/// Memory that is promised to some work until this is dropped, so that other workers do not count on it too.
#[derive(Default)]
#[must_use = "the memory is promised only while the grant lives"]
pub(crate) struct Grant(usize);

impl Grant {
    /// A grant of `bytes`, if they are free.
    #[inline]
    pub(crate) fn of(bytes: usize) -> Option<Grant> {
        if bytes <= SMALL_BYTES { Some(Grant(0)) } else { Grant::within(bytes, room_before(bytes)) }
    }

    /// A grant for work that can wait for other grants to end. Such work leaves most of the room to work that cannot.
    pub(crate) fn in_turn(bytes: usize) -> Option<Grant> {
        let room = room_for_work();
        Grant::within(bytes, room.min(bytes + room / 4))
    }

    fn within(bytes: usize, room: usize) -> Option<Grant> {
        let with_these = |granted: usize| granted.checked_add(bytes).filter(|all| *all <= room);
        GRANTED.fetch_update(Relaxed, Relaxed, with_these).ok().map(|_| Grant(bytes))
    }

    /// Keeps `other` for as long as this one.
    pub(crate) fn join(&mut self, mut other: Grant) {
        self.0 += std::mem::take(&mut other.0);
    }
}

impl Drop for Grant {
    #[inline]
    fn drop(&mut self) {
        if self.0 != 0 {
            GRANTED.fetch_sub(self.0, Relaxed);
        }
    }
}

/// Makes room for `more` bytes. A large buffer does not double, as the few bytes behind a large value would make it do.
#[inline]
pub(crate) fn extend_capacity(buffer: &mut Vec<u8>, more: usize) {
    #[cold]
    fn grow(buffer: &mut Vec<u8>, more: usize) {
        if buffer.len() + more <= 4 * SMALL_BYTES {
            // Without some room to spare, the few bytes that follow a long value would double the buffer.
            buffer.reserve(more + more / 64);
        } else {
            buffer.reserve_exact(more + buffer.len() / 4 + SMALL_BYTES / 4);
        }
    }
    if buffer.capacity() - buffer.len() < more {
        grow(buffer, more);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reserve_lies_above_any_maxmemory_that_fits() {
        for (maxmemory, reserve) in [(0, 100), (600, 100), (760, 20), (800, 100), (9000, 100)] {
            assert_eq!(reserve_for(800, maxmemory), reserve, "{maxmemory}");
        }
        assert_eq!(reserve_for(64 << 30, 0), 1 << 30);
    }
}
