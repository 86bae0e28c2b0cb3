//! The reads that a replica has answered, on their way to the primary, which evicts by them.
//!
//! Only a read that changes its key's access bits is kept: under LRU, one a second.

use crate::cluster::metadata::raw;
use crate::state::State;
use crate::state::keyspace::access::Recorder;
use crate::state::keyspace::partition::Partition;
use crate::store::entry::Mark;
use crate::store::hasher::hash;
use crate::store::table::Place;
use arrayvec::ArrayVec;
use serde::{Deserialize, Serialize};

/// How many bytes a partition keeps. Further reads are forwarded.
const MAX_BYTES: usize = 64 << 10;
/// How many entries the primary prefetches at once.
const AHEAD: usize = 16;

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
    /// How many of them are on their way.
    #[serde(skip)]
    sent: usize,
}

impl Reads {
    #[inline]
    pub(crate) fn has_room(&self, key: &[u8]) -> bool {
        self.bytes.len() + key.len() < MAX_BYTES
    }

    pub(crate) fn add(&mut self, Read { db, key, count, is_fetched }: Read) {
        let (head, mut buffer) = ((db, u32::from(count) << 1 | u32::from(is_fetched), key.len()), [0; 32]);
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

    /// A copy of those that have not been sent, if there are any.
    pub(crate) fn send(&mut self) -> Option<Reads> {
        self.forget_sent();
        self.sent = self.bytes.len();
        if self.sent == 0 {
            self.bytes = Vec::new();
        }
        (self.sent > 0).then(|| Reads { bytes: self.bytes.clone(), sent: 0 })
    }

    /// Drops those that have been sent, whether or not they have arrived.
    pub(crate) fn forget_sent(&mut self) {
        self.bytes.drain(..std::mem::take(&mut self.sent));
    }

    /// Records them in the primary's `partition`.
    pub(crate) fn record(&self, state: &State, partition: &mut Partition, now_ms: i64) {
        let dbs = &mut partition.dbs;
        let mut all = self.iter().filter(|read| read.db < state.keyspace.max_databases()).peekable();
        while all.peek().is_some() {
            let next = all.by_ref().take(AHEAD).map(|read| (read, hash(read.key), Place::NOWHERE));
            let mut next: ArrayVec<_, AHEAD> = next.collect();
            next.iter().for_each(|(read, h, _)| dbs[read.db].prefetch_table(*h));
            next.iter_mut().for_each(|(read, h, seen)| *seen = dbs[read.db].prefetch(*h));
            for (read, h, seen) in next {
                let place = dbs[read.db].locate_near(h, read.key, seen);
                let Some(entry) = place.and_then(|place| dbs.entry_to_stamp(read.db, place)) else {
                    continue;
                };
                let recorder = Recorder::of(state, read.db);
                (0..read.count).for_each(|_| recorder.read(entry, now_ms));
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
        let (second, mut reads) = (Read { db: 0, key: b"", count: 1, is_fetched: false }, Reads::default());
        reads.add(first);
        assert!(reads.send().unwrap().iter().eq([first]));
        reads.add(second);
        assert!(reads.iter().eq([first, second]));
        assert!(reads.send().unwrap().iter().eq([second]));
        assert_eq!(reads.send(), None);
    }
}
