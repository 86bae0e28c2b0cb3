//! The reads that a replica has answered. It reports them to the primary, which needs them to choose keys for eviction.
//!
//! A read is kept only if it changes its key's access bits. Under LRU, that happens once a second for each key.

use crate::cluster::metadata::raw;
use crate::state::State;
use crate::state::keyspace::access::Recorder;
use crate::state::keyspace::partition::Partition;
use crate::store::entry::Mark;
use crate::store::hasher::hash;
use crate::store::table::Place;
use arrayvec::ArrayVec;
use serde::{Deserialize, Serialize};

/// The most bytes of reads that a partition buffers. Further reads are forwarded to the primary.
const MAX_BYTES: usize = 64 << 10;
/// How many entries the primary prefetches at once.
const PREFETCH_BATCH: usize = 16;

/// Reads of one key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Read<'k> {
    pub(crate) db: usize,
    pub(crate) key: &'k [u8],
    pub(crate) count: u16,
    /// Whether a client of memcached has fetched it.
    pub(crate) is_fetched: bool,
}

/// Reads in one partition.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Reads {
    #[serde(serialize_with = "raw::write_bytes", deserialize_with = "raw::read_bytes")]
    bytes: Vec<u8>,
    /// The length of the prefix of `bytes` that has been sent to the primary.
    #[serde(skip)]
    sent_bytes: usize,
}

impl Reads {
    #[inline]
    pub(crate) fn has_room(&self, key: &[u8]) -> bool {
        self.bytes.len() + key.len() < MAX_BYTES
    }

    pub(crate) fn add(&mut self, Read { db, key, count, is_fetched }: Read) {
        let head = (db, u32::from(count) << 1 | u32::from(is_fetched), key.len());
        let mut buffer = [0; 32];
        self.bytes.extend_from_slice(postcard::to_slice(&head, &mut buffer).expect("three numbers fit"));
        self.bytes.extend_from_slice(key);
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = Read<'_>> {
        let mut rest = &self.bytes[..];
        std::iter::from_fn(move || {
            let ((db, bits, key), after) = postcard::take_from_bytes::<(usize, u32, &[u8])>(rest).ok()?;
            rest = after;
            Some(Read { db, key, count: (bits >> 1) as u16, is_fetched: bits & 1 != 0 })
        })
    }

    /// Returns a copy of the unsent reads, if there are any, and marks them as sent.
    pub(crate) fn send(&mut self) -> Option<Reads> {
        self.forget_sent();
        self.sent_bytes = self.bytes.len();
        if self.sent_bytes == 0 {
            self.bytes = Vec::new();
            return None;
        }
        Some(Reads { bytes: self.bytes.clone(), sent_bytes: 0 })
    }

    /// Drops the reads that have been sent, whether or not they have arrived.
    pub(crate) fn forget_sent(&mut self) {
        self.bytes.drain(..std::mem::take(&mut self.sent_bytes));
    }

    /// At the primary: updates the access bits of the keys in `partition` as if it had answered these reads.
    pub(crate) fn record(&self, state: &State, partition: &mut Partition, now_ms: i64) {
        let dbs = &mut partition.dbs;
        let mut reads = self.iter().filter(|read| read.db < state.keyspace.max_databases()).peekable();
        while reads.peek().is_some() {
            let batch =
                reads.by_ref().take(PREFETCH_BATCH).map(|read| (read, hash(read.key), Place::NOWHERE));
            let mut batch: ArrayVec<_, PREFETCH_BATCH> = batch.collect();
            for (read, key_hash, _) in &batch {
                dbs[read.db].prefetch_table(*key_hash);
            }
            for (read, key_hash, likely_place) in &mut batch {
                *likely_place = dbs[read.db].prefetch(*key_hash);
            }
            for (read, key_hash, likely_place) in batch {
                let place = dbs[read.db].locate_near(key_hash, read.key, likely_place);
                let Some(entry) = place.and_then(|place| dbs.entry_to_stamp(read.db, place)) else {
                    continue;
                };
                let recorder = Recorder::of(state, read.db);
                for _ in 0..read.count {
                    recorder.read(entry, now_ms);
                }
                if read.is_fetched {
                    entry.mark(Mark::Fetched, true);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_are_sent_once_and_kept_until_their_answer() {
        let first = Read { db: 300, key: &[7; 200], count: u16::MAX, is_fetched: true };
        let second = Read { db: 0, key: b"", count: 1, is_fetched: false };
        let mut reads = Reads::default();
        reads.add(first);
        assert!(reads.send().unwrap().iter().eq([first]));
        reads.add(second);
        assert!(reads.iter().eq([first, second]));
        assert!(reads.send().unwrap().iter().eq([second]));
        assert_eq!(reads.send(), None);
    }
}
