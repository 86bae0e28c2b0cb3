//! Where records of the log are appended: a lane for each worker, and one for all other threads. So workers write to no
//! common cache line.
//!
//! The writer gathers all lanes at once, and puts their records in the order of their *stamps* (Lamport's clock). A
//! lane's stamp never falls. It is raised when a record follows one of the same partition that has a higher stamp.
//!
//! Invariant: all records that are gathered together have one position, just after the end of those before.

use super::{Goal, Log, RECORD_HEAD};
use crate::memory::aside;
use crate::state::sync::worker::present_worker;
use crossbeam::utils::CachePadded;
use parking_lot::{Mutex, MutexGuard};
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::Waker;

/// The lanes keep their buffers unless these have more bytes in all.
const MAX_KEPT_BYTES: usize = 256 << 10;

/// The lanes of a log.
pub(super) struct Lanes {
    all: Box<[CachePadded<Lane>]>,
    /// The number of bytes that have been gathered. It changes while all lanes are locked.
    gathered: AtomicU64,
}

#[derive(Default)]
pub(super) struct Lane {
    records: Mutex<Records>,
    /// The position of its last record.
    last: AtomicU64,
    pub(super) waiters: Mutex<Waiters>,
}

/// The tasks of a lane's threads that wait for the writer.
#[derive(Default)]
pub(super) struct Waiters {
    pub(super) all: Vec<(Goal, Waker)>,
    /// What the writer has been called for.
    pub(super) asked: Goal,
    /// The task that calls it, on a worker: see [`Log::call_writer`].
    pub(super) caller: Option<Waker>,
}

#[derive(Default)]
struct Records {
    bytes: Vec<u8>,
    /// The stamp of the next record. Divided by the number of lanes, it leaves the index of this one.
    stamp: u64,
    /// The earlier stamps of these records, each with where its records end.
    earlier: Vec<(u64, usize)>,
}

/// A record that is being appended. It ends when it is dropped.
pub(crate) struct Record<'l> {
    log: &'l Log,
    lane: &'l Lane,
    records: MutexGuard<'l, Records>,
    start: usize,
}

impl Lanes {
    pub(super) fn new(workers: usize) -> Lanes {
        let lane =
            |stamp| Lane { records: Mutex::new(Records { stamp, ..Records::default() }), ..Lane::default() };
        let all = (0..=workers as u64).map(|index| CachePadded::new(lane(index))).collect();
        Lanes { all, gathered: AtomicU64::new(0) }
    }

    /// The lane of the present thread.
    #[inline]
    pub(super) fn own(&self) -> &Lane {
        let last = self.all.len() - 1;
        &self.all[present_worker().map_or(last, |worker| worker.min(last))]
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Lane> {
        self.all.iter().map(|lane| &**lane)
    }

    /// The position of the last record.
    pub(super) fn end(&self) -> u64 {
        self.iter().map(|lane| lane.last.load(Ordering::SeqCst)).max().unwrap_or(0)
    }

    /// The number of bytes that have been gathered.
    pub(super) fn gathered(&self) -> u64 {
        self.gathered.load(Ordering::Acquire)
    }

    /// The number of bytes that have not.
    pub(super) fn len(&self) -> usize {
        self.iter().map(|lane| lane.records.lock().bytes.len()).sum()
    }

    /// Moves all records to the end of `out`.
    pub(super) fn gather(&self, out: &mut Vec<u8>) {
        let mut lanes: Vec<_> = self.iter().map(|lane| lane.records.lock()).collect();
        let len: usize = lanes.iter().map(|lane| lane.bytes.len()).sum();
        debug_assert!(
            self.iter().zip(&lanes).all(|(lane, records)| {
                records.bytes.is_empty() || lane.last.load(Ordering::Relaxed) == self.gathered() + 1
            }),
            "records that are gathered together have one position"
        );
        self.gathered.fetch_add(len as u64, Ordering::AcqRel);
        if len <= MAX_KEPT_BYTES {
            merge(lanes.iter().flat_map(|lane| lane.runs()), len, out);
            for lane in &mut lanes {
                lane.earlier.clear();
                lane.bytes.clear();
            }
            return;
        }
        // Workers wait for their lanes while they hold partitions, so much is not copied under these locks.
        let take = |mut lane: MutexGuard<Records>| {
            let next = Records { stamp: lane.stamp, ..Records::default() };
            std::mem::replace(&mut *lane, next)
        };
        let mut taken: Vec<Records> = lanes.into_iter().map(take).collect();
        match taken.iter_mut().find(|lane| lane.bytes.len() == len) {
            Some(only) if out.is_empty() => *out = std::mem::take(&mut only.bytes),
            _ => merge(taken.iter().flat_map(Records::runs), len, out),
        }
    }
}

/// Appends `runs` of records, which have `len` bytes in all, in the order of their stamps.
fn merge<'r>(runs: impl Iterator<Item = (u64, &'r [u8])>, len: usize, out: &mut Vec<u8>) {
    let mut runs: Vec<_> = runs.collect();
    runs.sort_unstable_by_key(|(stamp, _)| *stamp);
    aside(|| out.reserve(len));
    runs.iter().for_each(|(_, run)| out.extend_from_slice(run));
}

impl Records {
    /// The records by their stamps.
    fn runs(&self) -> impl Iterator<Item = (u64, &[u8])> {
        let (mut start, last) = (0, (self.stamp, self.bytes.len()));
        let all = self.earlier.iter().copied().chain([last]);
        all.map(move |(stamp, end)| (stamp, &self.bytes[std::mem::replace(&mut start, end)..end]))
    }
}

impl Log {
    /// Begins a record that follows those with stamps up to `after`.
    #[inline]
    pub(crate) fn record(&self, after: u64) -> Record<'_> {
        let (lane, lanes) = (self.lanes.own(), self.lanes.all.len() as u64);
        let mut records = lane.records.lock();
        let (stamp, start) = (records.stamp, records.bytes.len());
        if after > stamp {
            records.earlier.push((stamp, start));
            records.stamp += (after - stamp).next_multiple_of(lanes);
        }
        let mut record = Record { log: self, lane, records, start };
        record.reserve(RECORD_HEAD).extend_from_slice(&[0; RECORD_HEAD]);
        record
    }
}

impl Record<'_> {
    /// A position that is reached when this record is, and no sooner.
    #[inline]
    pub(crate) fn position(&self) -> u64 {
        self.log.lanes.gathered() + 1
    }

    /// Its stamp, for the next record of each of its partitions.
    #[inline]
    pub(crate) fn stamp(&self) -> u64 {
        self.records.stamp
    }

    /// The lane's bytes, with room for `more`. Evicting keys would not shorten the queue, so it is set aside.
    #[inline]
    pub(super) fn reserve(&mut self, more: usize) -> &mut Vec<u8> {
        let bytes = &mut self.records.bytes;
        if bytes.capacity() - bytes.len() < more {
            aside(|| crate::memory::extend_capacity(bytes, more));
        }
        bytes
    }
}

impl Drop for Record<'_> {
    #[inline]
    fn drop(&mut self) {
        let (position, start, bytes) = (self.position(), self.start, &mut self.records.bytes);
        let len = bytes.len() - start;
        if len == RECORD_HEAD {
            return bytes.truncate(start);
        }
        bytes[start..start + 8].copy_from_slice(&((len - RECORD_HEAD) as u64).to_le_bytes());
        if start == 0 {
            // Either the writer sees this before it rests, or this thread sees that it does.
            self.lane.last.store(position, Ordering::SeqCst);
            if self.log.is_idle.load(Ordering::SeqCst) {
                // The writer locks the lanes while it has the queue.
                MutexGuard::unlocked(&mut self.records, || self.log.order(|_| {}));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::item::Item;
    use super::*;
    use crate::state::replication::effect::Reader;
    use crate::state::sync::worker::become_worker;

    #[test]
    fn records_of_a_partition_or_of_a_worker_keep_their_order() {
        let (log, mut random) = (Log::new(3), fastrand::Rng::with_seed(1));
        let (mut stamps, mut taken) = ([0; 8], Vec::new());
        for number in 0..5000_u16 {
            let (worker, partitions) = (random.u8(..4), [random.u8(..8), random.u8(..8)]);
            become_worker(worker.into());
            let mut record =
                log.record(stamps[usize::from(partitions[0])].max(stamps[usize::from(partitions[1])]));
            record.add(Item::Part(worker, &[partitions, number.to_le_bytes()].concat()));
            partitions.iter().for_each(|partition| stamps[usize::from(*partition)] = record.stamp());
            drop(record);
            if random.u8(..) == 0 {
                log.lanes.gather(&mut taken);
            }
        }
        log.lanes.gather(&mut taken);
        assert_eq!(log.lanes.gathered(), taken.len() as u64);
        let (mut rest, mut last, mut count) = (&taken[..], [None; 12], 0);
        while !rest.is_empty() {
            let mut reader = Reader(&rest[RECORD_HEAD..]);
            let Some(Item::Part(worker, &[one, other, low, high])) = Item::read(&mut reader) else {
                panic!("not as it was written");
            };
            let number = Some(u16::from_le_bytes([low, high]));
            for order in [one, other, 8 + worker] {
                assert!(std::mem::replace(&mut last[usize::from(order)], number) <= number);
            }
            (rest, count) = (reader.0, count + 1);
        }
        assert_eq!(count, 5000);
    }
}
