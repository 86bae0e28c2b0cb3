//! The near cache: values of other nodes' keys, kept right by client tracking.
//!
//! It is one reader for the node's tracking (`state/pubsub/tracking.rs`), whichever connection reads for it. So a change
//! of a key, a flush, a partition with another primary and a lost link all drop what they concern.
//!
//! Invariant: a value is kept only if no invalidation of its key has come since before it was asked for. A read
//! therefore first enters the key without a value, and fills that entry if it is still there.

use super::Error;
use super::named::Named;
use super::request::{Request, string};
use crate::state::State;
use crate::state::pubsub::tracking::Tracker;
use crate::store::hasher::hash;
use crossbeam::utils::CachePadded;
use hashbrown::HashTable;
use parking_lot::Mutex;
use shoal_protocol::resp::Reply;
use std::sync::Arc;

const SHARDS: usize = 16;
/// The memory of an entry beside its key and value, in bytes: its place in both tables, which may be half empty, and
/// the overhead of two allocations.
const ENTRY_BYTES: usize = 2 * (size_of::<Entry>() + size_of::<usize>()) + 48;
/// How long a value is kept at most, in ms. The key's node hears of no hits, and would soon evict it as unused.
const MAX_AGE_MS: i64 = 30_000;
/// In a cache with `sliding`, a value is kept for its `ttl` divided by this, as only reads at its node renew a key.
const SLIDING_SHARE: i64 = 100;

/// The figures of a near cache.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct NearCacheStats {
    /// Reads that it has answered. The node's statistics do not include them.
    pub hits: u64,
    /// Reads that it has passed on to other nodes.
    pub misses: u64,
    /// The number of keys that it holds.
    pub keys: usize,
    /// Its approximate memory.
    pub bytes: usize,
}

pub(super) struct Near {
    state: Arc<State>,
    shards: Arc<Shards>,
    tracker: Arc<Tracker>,
}

#[derive(Default)]
struct Shards([CachePadded<Mutex<Shard>>; SHARDS]);

/// Some of the entries, evicted by the CLOCK algorithm.
#[derive(Default)]
struct Shard {
    entries: Vec<Entry>,
    /// The places in `entries`.
    index: HashTable<usize>,
    /// The next place that eviction looks at.
    hand: usize,
    bytes: usize,
    max_bytes: usize,
    last_ticket: u64,
    hits: u64,
    misses: u64,
}

struct Entry {
    key: Box<[u8]>,
    hash: u64,
    /// Tells this entry from earlier and later ones of the key.
    ticket: u64,
    value: Option<Value>,
    /// Whether it had a hit since the hand last passed.
    is_used: bool,
}

struct Value {
    bytes: Arc<[u8]>,
    /// Until when it may be used, by the clock of leases.
    until_ns: u64,
    epochs: Epochs,
}

/// The lease epoch and the version of the caches' settings. A value counts only under those that it was asked for in.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Epochs(u64, u64);

impl Epochs {
    fn of(state: &State) -> Epochs {
        Epochs(state.cluster.lease_epoch(), state.caches.version())
    }
}

impl Near {
    /// A near cache without room.
    pub(super) fn new(state: &Arc<State>) -> Near {
        let shards = Arc::<Shards>::default();
        let told = Arc::clone(&shards);
        let tracker =
            Tracker::of_program(state.clients.detached().id, Box::new(move |key| told.invalidate(key)));
        state.tracking.start(&tracker);
        state.want_listing();
        Near { state: Arc::clone(state), shards, tracker }
    }

    pub(super) fn resize(&self, max_bytes: usize) {
        for shard in &self.shards.0 {
            let mut shard = shard.lock();
            if std::mem::replace(&mut shard.max_bytes, max_bytes / SHARDS) > max_bytes / SHARDS {
                shard.take_all();
            }
        }
    }

    pub(super) fn get(&self, key: &[u8]) -> Option<Arc<[u8]>> {
        let (cluster, now_ns) = (&self.state.cluster, self.state.cluster.now_ns());
        // Without a lease this node may be cut off, and hear of no changes.
        let epochs = cluster.has_lease_at(now_ns).then(|| Epochs::of(&self.state));
        let (shard, hash) = self.shards.of(key);
        let shard = &mut *shard.lock();
        let found = shard.find(hash, key).and_then(|at| {
            let entry = &mut shard.entries[at];
            let value = entry
                .value
                .as_ref()
                .filter(|value| now_ns < value.until_ns && Some(value.epochs) == epochs)?;
            entry.is_used = true;
            Some(Arc::clone(&value.bytes))
        });
        shard.hits += u64::from(found.is_some());
        shard.misses += u64::from(found.is_none());
        found
    }

    /// Reads `key` from its node, and keeps the value.
    pub(super) async fn fetch(&self, named: &Named, key: &[u8]) -> Result<Option<Vec<u8>>, Error> {
        let (asked_ns, epochs) = (self.state.cluster.now_ns(), Epochs::of(&self.state));
        let (shard, hash) = self.shards.of(key);
        let ticket = shard.lock().enter(hash, key);
        let requests = ["GET", "PTTL"].map(|command| Request::new(command).arg(key));
        let [value, ttl] = named.read_all(requests, Some(&self.tracker)).await?;
        let bytes = string(value)?;
        let sliding = self.state.caches.find(named.name.as_bytes()).filter(|cache| cache.sliding);
        let max_age_ms = sliding.map_or(MAX_AGE_MS, |cache| MAX_AGE_MS.min(cache.ttl_ms / SLIDING_SHARE));
        let age_ms = match ttl {
            Reply::Int(-1) => max_age_ms,
            // The node has cut its time to whole milliseconds.
            Reply::Int(left_ms) => max_age_ms.min(left_ms - 1),
            _ => 0,
        };
        let max_bytes = shard.lock().max_bytes;
        let kept =
            bytes.as_deref().filter(|bytes| age_ms > 0 && ENTRY_BYTES + key.len() + bytes.len() <= max_bytes);
        let value = kept.map(|bytes| Value {
            bytes: bytes.into(),
            until_ns: asked_ns + age_ms as u64 * 1_000_000,
            epochs,
        });
        shard.lock().fill(hash, key, ticket, value);
        Ok(bytes)
    }

    /// Drops `key`, or all keys.
    pub(super) fn invalidate(&self, key: Option<&[u8]>) {
        self.shards.invalidate(key);
    }

    pub(super) fn stats(&self) -> NearCacheStats {
        let mut stats = NearCacheStats::default();
        for shard in self.shards.0.iter().map(|shard| shard.lock()) {
            stats.hits += shard.hits;
            stats.misses += shard.misses;
            stats.keys += shard.entries.len();
            stats.bytes += shard.bytes;
        }
        stats
    }
}

impl Drop for Near {
    fn drop(&mut self) {
        self.state.tracking.stop(&self.tracker);
    }
}

impl Shards {
    /// The shard of `key`, and its hash there.
    fn of(&self, key: &[u8]) -> (&Mutex<Shard>, u64) {
        // The table uses the lowest and the highest bits.
        let hash = u64::from(hash(key)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        (&self.0[(hash >> 40) as usize % SHARDS], hash)
    }

    fn invalidate(&self, key: Option<&[u8]>) {
        let Some(key) = key else {
            for shard in &self.0 {
                // They are freed once the lock is released.
                let _entries = shard.lock().take_all();
            }
            return;
        };
        let (shard, hash) = self.of(key);
        let mut shard = shard.lock();
        if let Some(at) = shard.find(hash, key) {
            shard.remove(at);
        }
    }
}

impl Shard {
    fn find(&self, hash: u64, key: &[u8]) -> Option<usize> {
        self.index.find(hash, |at| *self.entries[*at].key == *key).copied()
    }

    /// The ticket of the entry of `key`, which is added if there is none.
    fn enter(&mut self, hash: u64, key: &[u8]) -> u64 {
        if let Some(at) = self.find(hash, key) {
            return self.entries[at].ticket;
        }
        self.last_ticket += 1;
        let entry = Entry { key: key.into(), hash, ticket: self.last_ticket, value: None, is_used: true };
        if entry.bytes() <= self.max_bytes {
            self.bytes += entry.bytes();
            self.index.insert_unique(hash, self.entries.len(), |at| self.entries[*at].hash);
            self.entries.push(entry);
            self.evict();
        }
        self.last_ticket
    }

    /// Gives the entry with this `ticket` its value, or else removes it.
    fn fill(&mut self, hash: u64, key: &[u8], ticket: u64, value: Option<Value>) {
        let Some(at) = self.find(hash, key).filter(|at| self.entries[*at].ticket == ticket) else { return };
        if value.is_none() {
            return self.remove(at);
        }
        let entry = &mut self.entries[at];
        self.bytes -= entry.bytes();
        entry.value = value;
        self.bytes += entry.bytes();
        self.evict();
    }

    fn evict(&mut self) {
        while self.bytes > self.max_bytes {
            let at = self.hand % self.entries.len();
            if !std::mem::take(&mut self.entries[at].is_used) {
                self.remove(at);
            }
            self.hand = at + 1;
        }
    }

    fn remove(&mut self, at: usize) {
        let entry = self.entries.swap_remove(at);
        self.bytes -= entry.bytes();
        self.index
            .find_entry(entry.hash, |place| *place == at)
            .expect("every entry is in the index")
            .remove();
        if let Some(moved) = self.entries.get(at) {
            let last = self.entries.len();
            *self.index.find_mut(moved.hash, |place| *place == last).expect("every entry is in the index") =
                at;
        }
    }

    fn take_all(&mut self) -> Vec<Entry> {
        (self.index, self.bytes) = (HashTable::new(), 0);
        std::mem::take(&mut self.entries)
    }
}

impl Entry {
    fn bytes(&self) -> usize {
        ENTRY_BYTES + self.key.len() + self.value.as_ref().map_or(0, |value| value.bytes.len())
    }
}
