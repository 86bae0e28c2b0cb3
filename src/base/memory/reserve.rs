//! The last part of the process's memory limit, which data must leave free.
//!
//! A failed allocation ends the process, and so does a control group at its limit. `maxmemory` alone prevents neither: it may
//! be unset, it is checked only between requests, and it leaves out buffers. So the node gives way in stages:
//!
//! | free memory | the node |
//! |---|---|
//! | less than the reserve: it is *short* | refuses what would keep more memory. Reads and deletions go on |
//! | less than half of it: it is *critical* | closes the connections that hold most, and books no memory |
//! | less than a quarter | gives up the copies that other nodes write to |
//!
//! Work that knows its size ahead takes a [`Permit`](super::Permit). Work that grows in steps, or runs under its request's permit, asks
//! [`has_room`](super::has_room) before each step.
//!
//! Requests above 256 KB are counted before they run, with the copies for log, replicas and monitors. A union counts as if
//! its sources were disjoint. The slow log, ACL LOG and `stats detail` stop growing at the reserve.

use super::limit::allowed;
use super::permit::{self, MESSAGES};
use super::unallocated::unallocated;
use super::{For, allocated, room, used};
use crossbeam::utils::CachePadded;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU8, AtomicU64, AtomicUsize};

/// Work that takes at most so many bytes is paid from the reserve, and not counted ahead.
pub const SMALL_BYTES: usize = 256 << 10;
/// The reserve is one part in this many of the limit.
const RESERVE_DIVISOR: usize = 8;
const MAX_RESERVE_BYTES: usize = 1 << 30;
/// The waste is measured again before work of so many bytes, and once the used memory has changed by as much.
pub(super) const MEASURED_BYTES: usize = 4 << 20;
/// It is also measured again once one part in this many of the room that was left has been allocated, or
/// [`MEASURED_BYTES`] if that is more.
const UNMEASURED_DIVISOR: usize = 8;
/// The allocator may map this much for the smallest block.
const SEGMENT_BYTES: usize = 32 << 20;
/// How often a defragmentation is begun because of the waste, at most, in ns.
const PURGE_INTERVAL_NS: u64 = 10_000_000_000;

/// See [`waste`]; and the used bytes when that was measured.
static WASTE: AtomicUsize = AtomicUsize::new(0);
static MEASURED_AT: AtomicUsize = AtomicUsize::new(0);
/// The sum of [all allocations](allocated) above which that measurement is outdated.
static OUTDATED_ABOVE: AtomicU64 = AtomicU64::new(u64::MAX);
static NEXT_PURGE_NS: AtomicU64 = AtomicU64::new(0);
static RESERVE: AtomicUsize = AtomicUsize::new(0);
/// The used bytes above which memory is short.
static SHORT_ABOVE: AtomicUsize = AtomicUsize::new(usize::MAX);
/// Every request reads this, and would otherwise share the count's cache line with all threads that allocate.
static PRESSURE: CachePadded<AtomicU8> = CachePadded::new(AtomicU8::new(0));
/// Its bits: see [`is_short`] and [`is_used_up`].
const SHORT: u8 = 1;
pub(super) const USED_UP: u8 = 2;
/// The waste has to be measured before [`SHORT`] is believed. A burst of requests can fill the process between two ticks.
const OUTDATED: u8 = 4;

/// Sizes the reserve for the present limit of the process, and for this `maxmemory`. Call it several times a second.
pub fn size_reserve(maxmemory: usize) {
    permit::review();
    // The memory of a program that embeds the node is not the node's to judge.
    if !super::is_dedicated() {
        return;
    }
    let reserve = reserve_for(allowed(), maxmemory);
    let is_resized = RESERVE.swap(reserve, Relaxed) != reserve;
    let has_changed = used().abs_diff(MEASURED_AT.load(Relaxed)) > MEASURED_BYTES || is_outdated();
    // An idle node measures nothing, unless it waits for the allocator to return memory.
    if is_resized || has_changed || waste() > reserve / 4 {
        measure_waste();
    } else {
        set_short_above();
    }
    // The waste may be below the threshold of defragmentation, and would then keep a cache from reaching its `maxmemory`.
    let is_in_the_way = waste() > reserve / 2 && room(For::Data) < reserve / 2;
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

pub(super) fn measure_waste() {
    if !super::is_dedicated() {
        return;
    }
    if let Some(footprint) = crate::process::footprint() {
        let unmappable = allowed().saturating_sub(footprint.mappable.saturating_sub(SEGMENT_BYTES));
        let in_use = used().saturating_sub(unallocated());
        WASTE.store(footprint.resident.max(unmappable).saturating_sub(in_use), Relaxed);
        MEASURED_AT.store(used(), Relaxed);
    }
    set_short_above();
    let step = (room(For::Data) / UNMEASURED_DIVISOR).max(MEASURED_BYTES);
    OUTDATED_ABOVE.store(allocated().saturating_add(step as u64), Relaxed);
    note_pressure(OUTDATED, false);
}

fn is_outdated() -> bool {
    PRESSURE.load(Relaxed) & OUTDATED != 0
}

fn set_short_above() {
    SHORT_ABOVE.store(allowed().saturating_sub(reserve().max(waste() + reserve() / 2)), Relaxed);
    note_used(used());
}

fn reserve_for(allowed: usize, maxmemory: usize) -> usize {
    let usual = MAX_RESERVE_BYTES.min(allowed / RESERVE_DIVISOR);
    // A cache must reach its `maxmemory`, or it would refuse writes instead of evicting.
    if maxmemory < allowed { usual.min((allowed - maxmemory) / 2) } else { usual }
}

/// Notes that the process now uses so many `bytes`.
#[inline]
pub(super) fn note_used(bytes: usize) {
    note_pressure(SHORT, bytes > short_above());
}

#[inline]
fn short_above() -> usize {
    SHORT_ABOVE.load(Relaxed).saturating_sub(permit::sum(MESSAGES))
}

/// Notes the new sum of [all allocations](allocated). The allocator calls this, so it cannot measure itself.
#[inline]
pub(super) fn note_allocated(bytes: u64) {
    if bytes > OUTDATED_ABOVE.load(Relaxed) {
        note_pressure(OUTDATED, true);
    }
}

#[inline]
pub(super) fn note_pressure(bit: u8, is_on: bool) {
    match (PRESSURE.load(Relaxed) & bit != 0, is_on) {
        (false, true) => _ = PRESSURE.fetch_or(bit, Relaxed),
        (true, false) => _ = PRESSURE.fetch_and(!bit, Relaxed),
        _ => {}
    }
}

/// Whether memory [is short](is_short) or the budget [is used up](is_used_up).
#[inline(always)]
pub fn is_pressed() -> bool {
    PRESSURE.load(Relaxed) != 0 && has_pressure(SHORT | USED_UP)
}

/// Whether any of these `bits` is set, by a measurement that is not outdated.
#[cold]
fn has_pressure(bits: u8) -> bool {
    if is_outdated() {
        measure_waste();
    }
    PRESSURE.load(Relaxed) & bits != 0
}

/// Whether replies have used up the budget of requests.
#[inline]
pub fn is_used_up() -> bool {
    PRESSURE.load(Relaxed) & USED_UP != 0
}

/// Whether the process has begun to use its reserve.
#[inline(always)]
pub fn is_short() -> bool {
    PRESSURE.load(Relaxed) & (SHORT | OUTDATED) != 0 && has_pressure(SHORT)
}

/// Whether the process has used half of its reserve.
#[inline]
pub fn is_critical() -> bool {
    is_short() && room(For::Work) == 0
}

/// The used bytes at which so many `quarters` of the reserve are free.
pub fn used_leaving(quarters: usize) -> usize {
    let reserve = RESERVE.load(Relaxed);
    short_above().saturating_add(reserve).saturating_sub(reserve / 4 * quarters)
}

/// The size of the reserve, in bytes.
pub(super) fn reserve() -> usize {
    RESERVE.load(Relaxed)
}

/// Makes room for `more` bytes. A large buffer does not double, as the few bytes behind a large value would make it do.
#[inline]
pub fn extend_capacity(buffer: &mut Vec<u8>, more: usize) {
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
