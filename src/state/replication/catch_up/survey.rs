//! The checksums of all keys of a copy, ordered by a hash of their names, so that any range of hashes can be summed up at once.
//!
//! The order of the tables cannot be used for this, because their hash seed may differ between nodes. A survey is made in
//! slices, between which the partition is unlocked. It takes 24 bytes for each key.

use crate::memory::Aside;
use crate::state::caches::bit;
use crate::state::keyspace::partition::{DbKey, Dbs, Partition};
use crate::store::checksum::Checksum;
use crate::store::db::Db;
use crate::store::hasher::hash;
use crate::store::table::Keyed;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// A slice ends after about the time that hashing this many bytes takes.
const SLICE_COST: usize = 512 << 10;
/// The cost of visiting a key, in the unit of [`SLICE_COST`].
const KEY_COST: usize = 512;
/// The cost of sorting one key into its bucket.
const SORT_COST: usize = 64;
/// The fixed cost of a further step in the checksum of a large value.
const STEP_COST: usize = 16 << 10;
/// How many leading bits of a key's hash choose its bucket. Buckets let the sorting be spread over several slices.
const BUCKET_BITS: u32 = 8;

/// The low 24 bits of a sum or a hash.
pub(super) type Short = [u8; 3];

pub(super) fn shorten(number: u64) -> Short {
    let [a, b, c, ..] = number.to_le_bytes();
    [a, b, c]
}

pub(super) fn lengthen([a, b, c]: Short) -> u64 {
    u32::from_le_bytes([a, b, c, 0]).into()
}

/// All hashes with a common prefix. The number is a 1 bit followed by that prefix: 0b1 is all hashes, and 0b110 those that
/// begin with the bits 10.
#[derive(Clone, Copy)]
pub(super) struct Range(pub(super) u64);

impl Range {
    pub(super) const ALL: Range = Range(1);

    /// Its four parts; `None` if the prefix cannot get any longer.
    pub(super) fn quarters(self) -> Option<[Range; 4]> {
        let first = self.0.checked_mul(4)?;
        Some([0, 1, 2, 3].map(|nth| Range(first + nth)))
    }

    /// The first and the last hash.
    fn bounds(self) -> (u64, u64) {
        let bits = self.0.max(1).ilog2();
        let first = self.0.unbounded_shl(64 - bits);
        (first, first | u64::MAX >> bits)
    }
}

/// What a copy has in a range.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Summary {
    /// The number of keys. In a replica's answer, 2 may stand for more.
    pub(super) count: usize,
    /// The sum of their checksums.
    pub(super) sum: u64,
}

/// A key, or its remains.
pub(super) struct Item {
    /// The hash of the key's name and its table. It uses the survey's seed, so both nodes agree on it.
    pub(super) name_hash: u64,
    /// The item's checksum. Sorting its bucket turns this into a running total over all buckets, up to and including
    /// the item, so that the sum of a range is one subtraction.
    sum: u64,
    /// The key's hash in this node's table, by which its entry is found again.
    table_hash: u32,
    table: Table,
}

/// Twice the number of a database, plus 1 for its remains.
#[derive(Clone, Copy, Default)]
struct Table(u32);

impl Table {
    fn db(self) -> usize {
        self.0 as usize / 2
    }

    fn is_remains(self) -> bool {
        self.0 % 2 == 1
    }

    fn of(self, dbs: &Dbs) -> Option<&Db> {
        let db = dbs.get(self.db())?;
        if self.is_remains() { db.remains() } else { Some(db) }
    }
}

/// The checksums of one copy.
pub(super) struct Survey {
    pub(super) seed: u64,
    /// The databases that are left out, one bit each.
    pub(super) skipped: u64,
    /// The table and the cursor at which the scan goes on; `None` once it has ended.
    scan: Option<(Table, u64)>,
    /// The values that take more than one step.
    unfinished: Vec<(Item, Checksum)>,
    buckets: Vec<Vec<Item>>,
    /// For each bucket that is sorted, the summary of those before it.
    before: Vec<Summary>,
    /// The summary of the buckets that are sorted.
    pub(super) total: Summary,
    /// About how many bytes a full sync would send.
    pub(super) bytes: usize,
    /// The memory of `buckets`. It is needed only briefly, so it does not count against `maxmemory`.
    memory: Aside,
}

impl Survey {
    pub(super) fn new(seed: u64, skipped: u64) -> Survey {
        Survey {
            seed,
            skipped,
            scan: Some((Table::default(), 0)),
            unfinished: Vec::new(),
            buckets: (0..1 << BUCKET_BITS).map(|_| Vec::new()).collect(),
            before: Vec::new(),
            total: Summary::default(),
            bytes: 0,
            memory: Aside::default(),
        }
    }

    pub(super) fn is_done(&self) -> bool {
        self.before.len() == self.buckets.len()
    }

    /// Does one slice of the work.
    pub(super) fn advance(&mut self, dbs: &Dbs) {
        let mut cost = 0;
        while cost < SLICE_COST && !self.is_done() {
            cost += match (self.unfinished.pop(), self.scan) {
                (Some((item, checksum)), _) => self.continue_value(dbs, item, checksum),
                (None, Some((table, cursor))) => self.scan_from(dbs, table, cursor),
                (None, None) => self.sort_next(),
            };
        }
        self.memory.set(self.buckets.iter().map(Vec::capacity).sum::<usize>() * size_of::<Item>());
    }

    fn name_hash(&self, table: Table, key: &[u8]) -> u64 {
        xxh3_64_with_seed(key, xxh3_64_with_seed(&table.0.to_le_bytes(), self.seed))
    }

    /// Adds the keys of `table` from `cursor` on, for at most about one slice. Returns the cost.
    fn scan_from(&mut self, dbs: &Dbs, table: Table, cursor: u64) -> usize {
        let mut cost = 0;
        let is_skipped = self.skipped & bit(table.db()) != 0;
        let entries = if is_skipped { None } else { table.of(dbs) };
        let cursor = entries.map_or(0, |entries| {
            entries.scan_until(cursor, |entry| {
                let item = Item {
                    name_hash: self.name_hash(table, entry.key()),
                    sum: 0,
                    table_hash: hash(entry.key()),
                    table,
                };
                let mut checksum = Checksum::new(item.name_hash);
                checksum.bytes = entry.key().len();
                let sum = checksum.step(entry, table.is_remains());
                cost += KEY_COST + checksum.bytes;
                self.file(item, checksum, sum);
                cost >= SLICE_COST
            })
        });
        // A cursor of 0 means that the table is done, so the scan goes on with the next one.
        let next = Table(table.0 + u32::from(cursor == 0));
        self.scan = (next.db() < dbs.used().count()).then_some((next, cursor));
        cost
    }

    /// Takes another step in the checksum of a large value. Returns the cost.
    fn continue_value(&mut self, dbs: &Dbs, item: Item, mut checksum: Checksum) -> usize {
        let Some(entry) = self.entry(dbs, &item) else { return 0 };
        let before = checksum.bytes;
        let sum = checksum.step(entry, item.table.is_remains());
        let cost = STEP_COST + checksum.bytes - before;
        self.file(item, checksum, sum);
        cost
    }

    /// Sorts the next bucket, and turns its checksums into running totals. Returns the cost.
    fn sort_next(&mut self) -> usize {
        let bucket = &mut self.buckets[self.before.len()];
        self.before.push(self.total);
        bucket.sort_unstable_by_key(|item| item.name_hash);
        for item in bucket.iter_mut() {
            self.total.sum = self.total.sum.wrapping_add(item.sum);
            item.sum = self.total.sum;
        }
        self.total.count += bucket.len();
        bucket.len() * SORT_COST
    }

    /// Adds `item` if the last step of its `checksum` has given a `sum`, and keeps it for another step otherwise.
    fn file(&mut self, item: Item, checksum: Checksum, sum: Option<u64>) {
        let Some(sum) = sum else { return self.unfinished.push((item, checksum)) };
        self.bytes += checksum.bytes;
        self.buckets[bucket_of(item.name_hash)].push(Item { sum, ..item });
    }

    fn entry<'d>(&self, dbs: &'d Dbs, item: &Item) -> Option<&'d crate::store::entry::Entry> {
        item.table
            .of(dbs)?
            .with_hash(item.table_hash)
            .find(|entry| self.name_hash(item.table, entry.key()) == item.name_hash)
    }

    /// The key of `item`; `None` if it has been removed since.
    pub(super) fn key(&self, dbs: &Dbs, item: &Item) -> Option<DbKey> {
        Some((item.table.db(), self.entry(dbs, item)?.key().into()))
    }

    /// The items in `range`. The survey must be done.
    pub(super) fn items(&self, range: Range) -> impl Iterator<Item = &Item> {
        let (first, last) = range.bounds();
        let buckets = self.buckets[bucket_of(first)..=bucket_of(last)].iter();
        let from_first =
            buckets.flat_map(move |bucket| &bucket[bucket.partition_point(|item| item.name_hash < first)..]);
        from_first.take_while(move |item| item.name_hash <= last)
    }

    /// The summary of `range`. The survey must be done.
    pub(super) fn summary(&self, range: Range) -> Summary {
        let (first, last) = range.bounds();
        let start = self.below(first);
        let end = last.checked_add(1).map_or(self.total, |next| self.below(next));
        Summary { count: end.count - start.count, sum: end.sum.wrapping_sub(start.sum) }
    }

    /// The summary of all items whose hashes are less than `name_hash`.
    fn below(&self, name_hash: u64) -> Summary {
        let bucket = &self.buckets[bucket_of(name_hash)];
        let before = self.before[bucket_of(name_hash)];
        let count = bucket.partition_point(|item| item.name_hash < name_hash);
        Summary {
            count: before.count + count,
            sum: bucket[..count].last().map_or(before.sum, |item| item.sum),
        }
    }
}

fn bucket_of(name_hash: u64) -> usize {
    (name_hash >> (64 - BUCKET_BITS)) as usize
}

impl Partition {
    /// A number that is the same for two copies if a comparison would find no difference between them. This reads all keys at once.
    pub fn checksum(&self) -> u64 {
        let mut survey = Survey::new(0, self.replication.as_ref().map_or(0, |own| own.unreplicated));
        while !survey.is_done() {
            survey.advance(&self.dbs);
        }
        survey.total.sum
    }
}
