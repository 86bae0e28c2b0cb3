//! Compression of strings, as a matter of this node alone: which databases use it, and how it shares their memory.
//!
//! Each partition decides which of its strings are compressed (`store/db/compression.rs`). It is asked to whenever its memory is
//! counted, so a request, a replica or a catch-up is never charged for the plain size. Each database has dictionaries of its own
//! (`compression/codec.rs`), so the size of one cache's values tells nothing about another's.

mod codec;
mod encoders;
mod kinds;
mod learning;

use super::caches::bit;
use super::keyspace::evict::{self, Room, Scope};
use super::keyspace::partition::{Partition, PartitionSet};
use super::sync::read_mostly::ReadMostly;
use super::{State, unix_ms};
use crate::config::cache::MAX_CACHES;
use crate::config::id;
use crate::memory;
use crate::ordered::VecMap;
use crate::process::uptime_ns;
use crate::store::db::{Compressor, Savings};
use crate::store::entry::Entry;
use codec::{Codec, Counts};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};

/// The plain bytes of one step of a sweep, which takes a fraction of a millisecond.
const STEP_BYTES: usize = 32 << 10;
/// The first step is longer, so that it finishes a table that one change has just filled, as after a flush or in a full sync.
const FIRST_STEP_BYTES: usize = 512 << 10;
/// The hot strings of a database may take its memory limit, divided by this.
const HOT_DIVISOR: usize = 16;
/// How full a cache may be, in percent, for strings to become plain: without need, because they are hot, and because they are hot
/// where eviction makes room. A cache that evicts is always about full.
const AMPLE_PERCENT: usize = 75;
const HOT_PERCENT: usize = 95;
const HOT_EVICTING_PERCENT: usize = 101;
/// How long a request compresses to make room. If that has freed less than so many bytes, it had better evict.
const ROOM_TIMEOUT_NS: u64 = 500_000;
const MIN_GAIN_BYTES: usize = 4 << 10;

/// The compression of a node.
pub(crate) struct Compression {
    /// The set of databases that compress.
    on: AtomicU64,
    /// Those that did when this member last ran. They go on until it has its cluster's settings.
    assumed: AtomicU64,
    /// Whether any has since the start. Strings stay compressed while there is no room for more.
    has_been_on: AtomicBool,
    codecs: ReadMostly<VecMap<usize, Arc<Codec>>>,
}

/// What a partition keeps for compression.
#[derive(Default)]
pub(super) struct InPartition {
    /// The partition's number; `None` for a scratch copy, which compresses nothing.
    pub(super) number: Option<u8>,
    by_db: VecMap<usize, InDatabase>,
}

/// What it keeps for one database, whatever is swapped into that.
#[derive(Clone, Copy, Default)]
struct InDatabase {
    /// What it has added to the node's sums.
    counted: Counts,
    /// The cursor of the scan that makes its strings plain once compression is off.
    cursor: u64,
}

impl Compression {
    pub(crate) fn new(workers: usize) -> Compression {
        Compression {
            on: AtomicU64::new(0),
            assumed: AtomicU64::new(0),
            has_been_on: AtomicBool::new(false),
            codecs: ReadMostly::new(workers),
        }
    }

    #[inline]
    pub(crate) fn has_been_on(&self) -> bool {
        self.has_been_on.load(Relaxed)
    }

    fn is_on(&self, db: usize) -> bool {
        self.on.load(Relaxed) & bit(db) != 0
    }

    fn codec(&self, db: usize) -> Arc<Codec> {
        let known = self.codecs.read().get(&db).cloned();
        known.unwrap_or_else(|| {
            Arc::clone(self.codecs.write().entry(db).or_insert_with(|| Arc::new(Codec::new())))
        })
    }

    /// The databases in which more may be compressed, with their codecs.
    fn active(&self) -> Vec<(usize, Arc<Codec>)> {
        if !self.has_been_on() {
            return Vec::new();
        }
        let codecs = self.codecs.read();
        let used = codecs.iter().filter(|(db, codec)| self.is_on(**db) && codec.has_work());
        used.map(|(db, codec)| (*db, Arc::clone(codec))).collect()
    }

    /// Drops what was learnt from database `db`, which is being flushed or swapped.
    pub(crate) fn forget(&self, db: usize) {
        if let Some(codec) = self.codecs.read().get(&db) {
            codec.forget();
        }
    }

    /// What is saved in database `db` or in all, copies included.
    pub(crate) fn savings(&self, db: Option<usize>) -> Savings {
        let codecs = self.codecs.read();
        let each = codecs
            .iter()
            .filter(|(own, _)| db.is_none_or(|db| db == **own))
            .map(|(_, codec)| codec.savings());
        each.fold(Savings::default(), |sum, more| Savings {
            keys: sum.keys + more.keys,
            bytes: sum.bytes + more.bytes,
        })
    }
}

/// Whether a `partition` may have work in database `db`. A deleted key counts as hot until it has cooled down.
fn is_tended(partition: &Partition, db: usize) -> bool {
    !partition.dbs[db].is_empty() || partition.dbs[db].hot_bytes() != 0
}

/// What a step has achieved in a partition.
struct Progress {
    freed: usize,
    is_finished: bool,
}

/// Compresses in one database of one partition.
struct Site<'a> {
    state: &'a State,
    codec: Arc<Codec>,
    partition: u8,
    db: usize,
}

impl Compressor for Site<'_> {
    fn compress(&self, entry: &mut Entry, is_new: bool) {
        self.codec.compress(entry, is_new);
    }

    fn admits_hot(&self, bytes: usize) -> bool {
        let (state, scope) = (self.state, Scope::of(self.state, self.db));
        let limit = Some(scope.limit(state)).filter(|limit| *limit != 0).unwrap_or_else(memory::system_limit);
        // This counts the partition's own twice, but also those that the present request has added.
        if self.codec.hot_bytes() + bytes > limit / HOT_DIVISOR {
            return false;
        }
        if state.evicts_for_plain(self.db) {
            return true;
        }
        let has_room = state.is_within(self.db, HOT_PERCENT);
        if has_room {
            // They are compressed again before a write is refused.
            self.codec.unfinished.lock().insert(self.partition);
        }
        has_room
    }

    fn now_ms(&self) -> i64 {
        unix_ms()
    }
}

impl State {
    /// Has this set of `databases` compress, whatever the directives say.
    pub(crate) fn assume_compression(&self, databases: u64) {
        self.compression.assumed.store(databases, Relaxed);
        self.configure_compression();
    }

    /// Takes over `compression` and the caches' settings.
    pub(crate) fn configure_compression(&self) {
        let on = self.config.compressing() | self.compression.assumed.load(Relaxed);
        if on != 0 && !self.compression.has_been_on.swap(true, Relaxed) {
            self.usage.count_all();
        }
        let turned_on = on & !self.compression.on.swap(on, Relaxed);
        // Databases from `MAX_CACHES` on share a bit. They get their codecs when they are next written.
        let known = Vec::from_iter(self.compression.codecs.read().keys().copied());
        for db in
            (0..self.keyspace.databases().min(MAX_CACHES)).chain(known).filter(|db| turned_on & bit(*db) != 0)
        {
            self.compression.codec(db).begin_sweep();
        }
    }

    fn site(&self, partition: u8, db: usize) -> Site<'_> {
        Site { state: self, codec: self.compression.codec(db), partition, db }
    }

    /// Whether database `db` has used at most so many `percent` of its limit, and the node has memory.
    fn is_within(&self, db: usize, percent: usize) -> bool {
        let scope = Scope::of(self, db);
        let fits = |used: usize, limit: usize, percent: usize| limit == 0 || used <= limit / 100 * percent;
        fits(scope.used(self), scope.limit(self), percent)
            && fits(evict::node_bytes(self), self.config.size(id::MAXMEMORY), HOT_EVICTING_PERCENT)
            && !memory::is_short()
    }

    /// Whether database `db` is far enough from all its limits that strings may be plain without need.
    pub(crate) fn has_room_for_plain(&self, db: usize) -> bool {
        self.is_within(db, AMPLE_PERCENT) && memory::used() <= memory::system_limit() / 2
    }

    /// Whether eviction keeps making room in database `db`. A string that is used is then worth the few cold ones that it displaces.
    fn evicts_for_plain(&self, db: usize) -> bool {
        evict::evicts_in(self, db)
            && !evict::has_no_room(self, db)
            && self.is_within(db, HOT_EVICTING_PERCENT)
    }

    /// Drops the dictionaries and samples that no string needs. Call this every second.
    pub(crate) fn forget_unused_dictionaries(&self) {
        if self.compression.has_been_on() {
            self.usage.collect();
            for (db, codec) in self.compression.codecs.read().iter() {
                codec.forget_if_unused(self.compression.is_on(*db) && self.usage.of(*db) != 0);
            }
        }
    }

    /// Compresses what has been written to `partition`, and counts what that saves.
    pub(super) fn compress_changes(&self, partition: &mut Partition) {
        let Some(number) = partition.compression.number.filter(|_| !partition.is_paused) else { return };
        for db in partition.dbs.unweighed() {
            let table = &mut partition.dbs[db];
            if self.compression.is_on(db) {
                let site = self.site(number, db);
                if table.follow_sweep(site.codec.sweep()) && !table.sweep(FIRST_STEP_BYTES, &site) {
                    site.codec.unfinished.lock().insert(number);
                }
                table.compress_written(&site);
            } else {
                table.stop_compressing();
            }
            self.count_savings(partition, db);
        }
    }

    /// Brings what `partition` adds to the sums of database `db` up to date.
    fn count_savings(&self, partition: &mut Partition, db: usize) {
        let Partition { dbs, compression: InPartition { by_db, .. }, .. } = partition;
        let now = Counts { savings: dbs[db].savings(), hot_bytes: dbs[db].hot_bytes() };
        if now != by_db.get(&db).map_or_else(Counts::default, |own| own.counted) {
            let before = std::mem::replace(&mut by_db.entry(db).or_default().counted, now);
            self.compression.codec(db).count(before, now);
        }
    }

    /// Counts a read of the compressed string with key hash `h`.
    pub(crate) fn note_compressed_read(&self, number: u8, partition: &mut Partition, db: usize, h: u32) {
        if self.compression.is_on(db) {
            partition.dbs[db].note_compressed_read(h, &self.site(number, db));
            // The other partitions of the same request must see what is left for hot strings.
            if partition.compression.number.is_some() {
                self.count_savings(partition, db);
            }
        } else if self.evicts_for_plain(db) {
            // A full cache would never have the room to unpack it in the background.
            partition.dbs[db].decompress(h);
        }
    }

    /// Compresses an `entry` that is being loaded into database `db`. This may block.
    pub(crate) fn compress_loaded(&self, db: usize, entry: &mut Entry) {
        if self.compression.is_on(db) && entry.compressible().is_some() {
            let codec = self.compression.codec(db);
            codec.wait_for_training();
            codec.compress(entry, true);
        }
    }

    /// Blocks while a dictionary is trained, and brings it into use if memory is short. Call this between the records of a log, which
    /// would otherwise outrun the dictionaries that its strings have had.
    pub(crate) fn keep_up_with_log(&self) {
        for (db, codec) in self.compression.active() {
            codec.wait_for_training();
            if Scope::of(self, db).is_over(self) {
                self.finish_sweep(db, &codec);
            }
        }
    }

    /// Whether a node that is being sent copies has to pause, as they would fill it before its first dictionaries are in use. Takes a
    /// step towards that.
    #[inline]
    pub(crate) fn lags_behind_copies(&self) -> bool {
        self.compression.has_been_on()
            && self.eviction.copies.are_moving.load(Relaxed)
            && self.step_for_copies()
    }

    fn step_for_copies(&self) -> bool {
        let began_ns = uptime_ns();
        for (db, codec) in self.compression.active() {
            if !codec.is_new() || self.is_within(db, AMPLE_PERCENT) {
                continue;
            }
            let unfinished = *codec.unfinished.lock();
            for number in unfinished.iter() {
                let is_unfinished =
                    self.finish_step(number, db).is_some_and(|progress| !progress.is_finished);
                if is_unfinished || uptime_ns() - began_ns >= ROOM_TIMEOUT_NS {
                    return true;
                }
            }
            if codec.is_worth_awaiting(true) {
                return true;
            }
        }
        false
    }

    /// Has the strings that were loaded before their dictionaries use them. Returns each database with the bytes that it has gained.
    /// This may block.
    pub(crate) fn recompress_loaded(&self) -> Vec<(usize, usize)> {
        Vec::from_iter(
            self.compression.active().into_iter().map(|(db, codec)| (db, self.finish_sweep(db, &codec))),
        )
    }

    /// Compresses all that it can in the databases that are over their limits, now that a file is loaded. This may block.
    pub(crate) fn finish_compressing_loaded(&self) {
        for (db, codec) in self.compression.active() {
            if Scope::of(self, db).is_over(self) {
                codec.hurry();
                codec.wait_for_training();
                self.finish_sweep(db, &codec);
            }
        }
    }

    /// Completes the sweep of database `db` in the partitions that are free; returns the bytes gained.
    fn finish_sweep(&self, db: usize, codec: &Codec) -> usize {
        let (unfinished, mut freed) = (*codec.unfinished.lock(), 0);
        for number in unfinished.iter() {
            while let Some(progress) = self.finish_step(number, db) {
                freed += progress.freed;
                if progress.is_finished {
                    break;
                }
            }
        }
        freed
    }

    /// Takes a step of housekeeping in the partition with this `number`; returns whether there is more to do. Without `may_sweep`, it
    /// only compresses strings that have cooled down.
    pub(crate) fn tend_compression(&self, number: u8, may_sweep: bool) -> bool {
        let Some(mut partition) = self.keyspace.glance(number).filter(|it| !it.is_paused) else {
            return false;
        };
        let mut has_more = false;
        for db in 0..partition.dbs.used().count() {
            if self.compression.is_on(db) && is_tended(&partition, db) {
                let (site, table) = (self.site(number, db), &mut partition.dbs[db]);
                table.follow_sweep(site.codec.sweep());
                table.cool_down(false, &site);
                has_more |= may_sweep && !table.sweep(STEP_BYTES, &site);
            } else if may_sweep && partition.dbs[db].savings().keys > 0 && self.has_room_for_plain(db) {
                let Partition { dbs, compression, .. } = &mut *partition;
                let InDatabase { cursor, .. } = compression.by_db.entry(db).or_default();
                *cursor = dbs[db].decompress_some(*cursor, STEP_BYTES);
                has_more = true;
            }
        }
        self.count_memory(&mut partition);
        has_more
    }

    /// The databases of `scope` in which compression may free memory now or in a moment.
    fn may_gain(&self, scope: Scope) -> Vec<(usize, Arc<Codec>)> {
        let may_gain = |(db, codec): &(&usize, &Arc<Codec>)| {
            self.compression.is_on(**db)
                && Scope::of(self, **db) == scope
                && (!codec.unfinished.lock().is_empty() || codec.is_worth_awaiting(scope.evicts(self)))
        };
        self.compression
            .codecs
            .read()
            .iter()
            .filter(may_gain)
            .map(|(db, codec)| (*db, Arc::clone(codec)))
            .collect()
    }

    /// Whether [`State::compress_for_room`] may free memory.
    #[inline]
    pub(crate) fn may_compress_more(&self, scope: Scope) -> bool {
        self.compression.has_been_on() && !self.may_gain(scope).is_empty()
    }

    /// Compresses what has been left for later, while `scope` has an `excess`. `None` if that is not enough, so that keys must be evicted
    /// or writes refused. The caller must not hold a partition.
    pub(crate) fn compress_for_room(&self, scope: Scope, excess: impl Fn() -> usize) -> Option<Room> {
        let (began_ns, evicts, mut gained) = (uptime_ns(), scope.evicts(self), 0);
        let mut is_waiting = false;
        for (db, codec) in self.may_gain(scope) {
            let (sweep, unfinished) = (codec.sweep(), *codec.unfinished.lock());
            for number in unfinished.iter() {
                loop {
                    if excess() == 0 {
                        return Some(Room::Made);
                    }
                    if uptime_ns() - began_ns >= ROOM_TIMEOUT_NS {
                        return (!evicts || gained >= MIN_GAIN_BYTES).then_some(Room::Wanted);
                    }
                    let Some(Progress { freed, is_finished }) = self.finish_step(number, db) else {
                        is_waiting |= !evicts;
                        break;
                    };
                    gained += freed;
                    if is_finished {
                        break;
                    }
                }
            }
            if !evicts {
                codec.hurry();
            }
            // A training that has just ended has left a sweep.
            is_waiting |= codec.is_worth_awaiting(evicts) || codec.sweep() != sweep;
        }
        is_waiting.then_some(Room::Wanted)
    }

    /// Leaves the hot strings of `scope` to [`State::compress_for_room`], as eviction has found nothing. Returns whether there are any.
    pub(crate) fn give_up_hot_strings(&self, scope: Scope) -> bool {
        let mut has_any = false;
        for (db, codec) in self.compression.codecs.read().iter() {
            if self.compression.is_on(*db) && Scope::of(self, *db) == scope && codec.hot_bytes() != 0 {
                *codec.unfinished.lock() = PartitionSet::ALL;
                has_any = true;
            }
        }
        has_any
    }

    /// Compresses more in an unfinished partition; `None` if it is in use.
    fn finish_step(&self, number: u8, db: usize) -> Option<Progress> {
        let mut partition = self.keyspace.glance(number).filter(|partition| !partition.is_paused)?;
        let site = self.site(number, db);
        if !is_tended(&partition, db) {
            site.codec.unfinished.lock().remove(number);
            return Some(Progress { freed: 0, is_finished: true });
        }
        let (table, sweep) = (&mut partition.dbs[db], site.codec.sweep());
        table.follow_sweep(sweep);
        let before = table.savings().bytes;
        let is_finished = table.sweep(STEP_BYTES, &site);
        if is_finished {
            table.cool_down(true, &site);
            let mut unfinished = site.codec.unfinished.lock();
            if site.codec.sweep() == sweep {
                unfinished.remove(number);
            }
        }
        let freed = table.savings().bytes.saturating_sub(before);
        self.count_memory(&mut partition);
        Some(Progress { freed, is_finished })
    }
}
