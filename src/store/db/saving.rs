//! Saves a table as it was at one instant, the *cut*, while it goes on changing.
//!
//! A walk encodes the entries, segment by segment. Whatever is about to change an entry that the walk has not passed
//! encodes it first, and notes its hash so that the walk skips it ([`Db::preserve`]). A large collection is encoded in
//! steps; a change of it has to wait for the rest. Of a large document or filter, a frozen copy is encoded instead.
//! A table that is dropped leaves its entries to the walk. The table
//! of the remains is saved in the same way, but only its tombstones are written.
//!
//! Invariant: every entry that was there at the cut is encoded once, as it was then, and no other is.

use super::{Db, is_stale};
use crate::memory::aside;
use crate::store::entry::{Entry, ValueRef};
use crate::store::extra::{Extra, ExtraCounts};
use crate::store::hasher::hash;
use crate::store::long::Long;
use crate::store::rdb::file::{self, Access, Record, Style};
use crate::store::table::{Keyed, Segments, Table};
use crate::store::value::Object;
use hashbrown::HashSet;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering::{AcqRel, Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicBool, AtomicUsize};

/// A step ends once it has written this many bytes, and so many are passed on at once.
const STEP_BYTES: usize = 16 << 10;
/// A collection is large with more elements or bytes than these.
const LARGE_LEN: usize = 1024;
const LARGE_BYTES: usize = 128 << 10;
/// Longer strings are not encoded under the partition's lock.
const LONG_BYTES: usize = 32 << 10;

/// The partition into which a key of a database is loaded unless the file names another.
type Place = dyn Fn(usize, &[u8]) -> u8 + Send + Sync;

/// Where the tables of one snapshot leave what the walk has not encoded itself.
pub(crate) struct Outbox {
    style: Style,
    /// Interprets the access bits of an entry of a database.
    access: Box<dyn Fn(usize, u32) -> Access + Send + Sync>,
    place: Box<Place>,
    pieces: Mutex<VecDeque<Piece>>,
    /// The bytes of the encoded pieces.
    backlog: Arc<AtomicUsize>,
    /// The number of tables that are not complete, and of the entries that they have yet to begin.
    tables: AtomicUsize,
    left: AtomicUsize,
    is_closed: AtomicBool,
    omits_placeholders: AtomicBool,
    omits_modules: AtomicBool,
    /// How many of the entries so far have each [`Extra`].
    extras: [AtomicUsize; Extra::ALL.len()],
}

enum Piece {
    /// A database's number and whole records.
    Records(Vec<u8>),
    /// The same, but for the string that ends the last record. It `is_held` if the entry is about to let go of it.
    Text { head: Vec<u8>, record: Record, text: Arc<Long>, is_held: bool },
    /// The same for a frozen object, which is taken in steps. `head` is empty after the first.
    Frozen { head: Vec<u8>, record: Record, object: Object },
    /// A table that was dropped.
    Orphan(Box<Db>),
}

/// What has been saved of a table.
pub(super) struct Saving {
    outbox: Arc<Outbox>,
    /// The number of its database at the cut.
    db: usize,
    /// The number of its partition, if that may hold keys of regions.
    home: Option<u8>,
    /// Whether its entries are remains, which do not count as keys.
    has_remains: bool,
    /// Its segments at the cut, and how many of them the walk has passed.
    segments: Segments,
    passed: usize,
    /// The hashes in other segments whose entries have been begun, or did not exist.
    begun: HashSet<u32>,
    /// The number of entries that have not been begun, and that number when the outbox was last told.
    left: usize,
    told: usize,
    /// The large collections that have been begun.
    large: Vec<Large>,
    /// Records for the outbox.
    out: Vec<u8>,
}

struct Large {
    h: u32,
    key: Box<[u8]>,
    record: Record,
    out: Vec<u8>,
}

impl Piece {
    /// The memory that only the snapshot needs.
    fn bytes(&self) -> usize {
        match self {
            Piece::Records(records) => records.len(),
            Piece::Text { head, text, is_held, .. } => head.len() + if *is_held { text.len() } else { 0 },
            Piece::Frozen { .. } | Piece::Orphan(_) => 0,
        }
    }
}

impl Outbox {
    /// An empty one, which keeps the number of bytes that wait in it in `backlog`.
    pub(crate) fn new(
        style: Style,
        access: impl Fn(usize, u32) -> Access + Send + Sync + 'static,
        place: impl Fn(usize, &[u8]) -> u8 + Send + Sync + 'static,
        backlog: Arc<AtomicUsize>,
    ) -> Arc<Outbox> {
        let (tables, left, is_closed) = Default::default();
        Arc::new(Outbox {
            style,
            access: Box::new(access),
            place: Box::new(place),
            pieces: Mutex::default(),
            backlog,
            tables,
            left,
            is_closed,
            omits_placeholders: AtomicBool::new(false),
            omits_modules: AtomicBool::new(false),
            extras: Default::default(),
        })
    }

    /// How many of the entries so far have each [`Extra`].
    pub(crate) fn extras(&self) -> ExtraCounts {
        self.extras.each_ref().map(|count| count.load(Relaxed) as u64)
    }

    /// Leaves out the entries that only hold a lock. A replica would take them for keys, as it lets none expire.
    pub(crate) fn omit_placeholders(&self) {
        self.omits_placeholders.store(true, Relaxed);
    }

    /// Leaves out the keys for which Redis needs a module.
    pub(crate) fn omit_modules(&self) {
        self.omits_modules.store(true, Relaxed);
    }

    /// Whether what has been taken ends within a record. Nothing but the next piece may follow it then.
    pub(crate) fn is_within_record(&self) -> bool {
        matches!(self.pieces.lock().front(), Some(Piece::Frozen { head, .. }) if head.is_empty())
    }

    /// About how many entries have yet to be encoded.
    pub(crate) fn left(&self) -> usize {
        self.left.load(Relaxed)
    }

    /// Whether all tables are complete, and everything has been taken.
    pub(crate) fn is_done(&self) -> bool {
        self.tables.load(Acquire) == 0 && self.pieces.lock().is_empty()
    }

    /// Appends the oldest piece to `out`; false if there is none.
    pub(crate) fn take(&self, out: &mut Vec<u8>) -> bool {
        let Some(piece) = self.pieces.lock().pop_front() else { return false };
        self.backlog.fetch_sub(piece.bytes(), Relaxed);
        match piece {
            Piece::Records(records) if out.is_empty() => *out = records,
            Piece::Records(records) => aside(|| out.extend(records)),
            Piece::Text { head, mut record, text, .. } => {
                out.extend(head);
                aside(|| record.write(ValueRef::Shared(&text), usize::MAX, out));
            }
            Piece::Frozen { mut head, mut record, object } => {
                out.append(&mut head);
                if !aside(|| record.write(ValueRef::Object(&object), out.len() + STEP_BYTES, out)) {
                    self.pieces.lock().push_front(Piece::Frozen { head, record, object });
                }
            }
            Piece::Orphan(mut db) => {
                db.save_some(out);
                if db.saving.is_some() {
                    self.add(Piece::Orphan(db));
                }
            }
        }
        true
    }

    /// Ends the snapshot. Tables forget it when they next notice.
    pub(crate) fn close(&self) {
        let mut pieces = self.pieces.lock();
        self.is_closed.store(true, Release);
        self.backlog.store(0, Relaxed);
        let dropped = std::mem::take(&mut *pieces);
        drop(pieces);
        drop(dropped);
    }

    fn is_closed(&self) -> bool {
        self.is_closed.load(Acquire)
    }

    fn add(&self, piece: Piece) {
        let mut pieces = self.pieces.lock();
        if !self.is_closed() {
            self.backlog.fetch_add(piece.bytes(), Relaxed);
            pieces.push_back(piece);
        }
    }
}

impl Db {
    /// Makes this instant the cut of a snapshot in which this is database `db`. `home` is the number of its partition, if
    /// that may hold keys of regions.
    pub(crate) fn begin_saving(&mut self, db: usize, home: Option<u8>, outbox: &Arc<Outbox>) {
        self.begin_saving_table(db, home, false, outbox);
        if let Some(remains) = &mut self.remains {
            remains.begin_saving_table(db, home, true, outbox);
        }
    }

    fn begin_saving_table(&mut self, db: usize, home: Option<u8>, has_remains: bool, outbox: &Arc<Outbox>) {
        let (segments, left) = (self.table.segments(), self.table.len());
        self.saving = (left > 0).then(|| {
            outbox.tables.fetch_add(1, AcqRel);
            outbox.left.fetch_add(if has_remains { 0 } else { left }, Relaxed);
            let (outbox, begun, large, out) = (Arc::clone(outbox), HashSet::new(), Vec::new(), Vec::new());
            Box::new(Saving {
                outbox,
                db,
                home,
                has_remains,
                segments,
                passed: 0,
                begun,
                left,
                told: left,
                large,
                out,
            })
        });
    }

    /// Whether a snapshot may still need something of it.
    pub(crate) fn is_saving(&self) -> bool {
        self.saving.is_some()
    }

    /// Whether [`Db::save_some`] has more to do, with the keys or with their remains.
    pub(crate) fn has_more_to_save(&self) -> bool {
        self.is_saving() || self.remains().is_some_and(Db::is_saving)
    }

    /// Must be called before an entry with hash `h` is added, changed or removed.
    #[inline(always)]
    pub(crate) fn preserve(&mut self, h: u32) {
        if self.saving.is_some() {
            self.save_ahead(h, usize::MAX);
        }
    }

    /// [`Db::preserve`] before a change that leaves the value alone: a large one need not be complete.
    #[inline(always)]
    pub(super) fn preserve_all_but_value(&mut self, h: u32) {
        if self.saving.is_some() {
            self.save_ahead(h, 0);
        }
    }

    /// Takes a step of [`Db::preserve`]; returns whether that has more to do.
    pub(crate) fn preserve_some(&mut self, h: u32) -> bool {
        self.save_ahead(h, STEP_BYTES);
        self.saving.as_ref().is_some_and(|saving| saving.large.iter().any(|large| large.h == h))
    }

    #[cold]
    fn save_ahead(&mut self, h: u32, bytes: usize) {
        self.with_saving(|saving, table| {
            if saving.segments.of(h) >= saving.passed && saving.left > 0 && saving.begun.insert(h) {
                table.with_hash(h).for_each(|entry| saving.begin(entry, true));
            }
            saving.go_on(table, |large| large.h == h, bytes);
            if saving.out.len() >= STEP_BYTES {
                saving.pass_on();
            }
        });
    }

    /// Takes a step of the walk, and appends what that has encoded to `out`.
    pub(crate) fn save_some(&mut self, out: &mut Vec<u8>) {
        self.with_saving(|saving, table| {
            out.append(&mut std::mem::take(&mut saving.out));
            if let Some(h) = saving.large.first().map(|large| large.h) {
                return saving.go_on(table, |large| large.h == h, STEP_BYTES);
            }
            file::select(saving.db, out);
            std::mem::swap(&mut saving.out, out);
            saving.walk(table);
            std::mem::swap(&mut saving.out, out);
            saving.tell_progress();
        });
        if let Some(remains) = self.remains.as_mut().filter(|_| self.saving.is_none()) {
            remains.save_some(out);
        }
    }

    /// Calls `work` unless the snapshot is over, and ends the saving if it is complete then.
    fn with_saving(&mut self, work: impl FnOnce(&mut Saving, &Table<Entry>)) {
        let Some(mut saving) = self.saving.take().filter(|saving| !saving.outbox.is_closed()) else { return };
        aside(|| work(&mut saving, &self.table));
        if saving.left > 0 || !saving.large.is_empty() {
            self.saving = Some(saving);
        } else {
            saving.pass_on();
            saving.outbox.tables.fetch_sub(1, AcqRel);
        }
    }

    /// Gives the entries to a snapshot that still needs some of them. Only for a database that is being dropped.
    pub(super) fn leave_to_snapshot(&mut self) {
        if let Some(saving) = self.saving.take().filter(|saving| !saving.outbox.is_closed()) {
            let (outbox, mut orphan) = (Arc::clone(&saving.outbox), Box::<Db>::default());
            (orphan.table, orphan.saving) = (std::mem::take(&mut self.table), Some(saving));
            outbox.add(Piece::Orphan(orphan));
        }
    }
}

impl Drop for Db {
    fn drop(&mut self) {
        self.leave_to_snapshot();
    }
}

impl Saving {
    /// Begins the entries of the next segment, or as many of them as make a step.
    fn walk(&mut self, table: &Table<Entry>) {
        let (segments, nth, until) = (self.segments, self.passed, self.out.len() + 4 * STEP_BYTES);
        assert!(nth < segments.count(), "the walk meets every entry that has not been begun");
        let entries = || table.split_from(segments, nth);
        entries().for_each(Entry::prefetch);
        for (at, entry) in entries().enumerate() {
            if self.out.len() >= until {
                // Entries with the same hash are begun together.
                let met: HashSet<u32> = entries().take(at).map(|entry| hash(entry.key())).collect();
                for entry in entries().skip(at).filter(|entry| met.contains(&hash(entry.key()))) {
                    self.meet(entry);
                }
                return self.begun.extend(met);
            }
            self.meet(entry);
        }
        self.passed += 1;
    }

    fn meet(&mut self, entry: &Entry) {
        if self.begun.is_empty() || !self.begun.contains(&hash(entry.key())) {
            self.begin(entry, false);
        }
    }

    /// Encodes `entry`, or only its beginning if it is large.
    fn begin(&mut self, entry: &Entry, will_change: bool) {
        self.left -= 1;
        let displaced = self.home.filter(|home| (self.outbox.place)(self.db, entry.key()) != *home);
        if self.has_remains {
            if let Some(until_ms) = entry.expires_at().filter(|_| !is_stale(entry)) {
                file::tombstones::write((self.db, entry.key(), until_ms, displaced), &mut self.out);
            }
            return;
        }
        let (db, outbox) = (self.db, &*self.outbox);
        if entry.is_placeholder() && outbox.omits_placeholders.load(Relaxed) {
            return;
        }
        Extra::of(entry).for_each(|extra| _ = outbox.extras[extra as usize].fetch_add(1, Relaxed));
        if outbox.omits_modules.load(Relaxed) && Extra::ModuleValues.is_in(entry) {
            return;
        }
        let begin = |out: &mut Vec<u8>| {
            if out.is_empty() {
                file::select(db, out);
            }
            Record::begin(entry, (outbox.access)(db, entry.clock()), displaced, outbox.style, out)
        };
        let mut out = Vec::new();
        match entry.value() {
            ValueRef::Shared(text) if text.len() > LONG_BYTES => {
                let record = begin(&mut out);
                outbox.add(Piece::Text { head: out, record, text: Arc::clone(text), is_held: will_change });
            }
            ValueRef::Object(object) if object.len() > LARGE_LEN || object.memory_bytes() > LARGE_BYTES => {
                let record = begin(&mut out);
                match object.freeze() {
                    Some(object) => outbox.add(Piece::Frozen { head: out, record, object }),
                    None => {
                        self.large.push(Large { h: hash(entry.key()), key: entry.key().into(), record, out })
                    }
                }
            }
            value => _ = begin(&mut self.out).write(value, usize::MAX, &mut self.out),
        }
    }

    /// Encodes about `bytes` more of each large collection that is `wanted`.
    fn go_on(&mut self, table: &Table<Entry>, wanted: impl Fn(&Large) -> bool, bytes: usize) {
        self.large.retain_mut(|large| {
            if !wanted(large) {
                return true;
            }
            let entry =
                table.find_hashed(large.h, &large.key).expect("an entry is complete before it is removed");
            let is_complete =
                large.record.write(entry.value(), large.out.len().saturating_add(bytes), &mut large.out);
            if is_complete {
                self.outbox.add(Piece::Records(std::mem::take(&mut large.out)));
            }
            !is_complete
        });
    }

    fn pass_on(&mut self) {
        if !self.out.is_empty() {
            self.outbox.add(Piece::Records(std::mem::take(&mut self.out)));
        }
        self.tell_progress();
    }

    fn tell_progress(&mut self) {
        if !self.has_remains {
            self.outbox.left.fetch_sub(std::mem::replace(&mut self.told, self.left) - self.left, Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::db::Visit;
    use crate::store::defrag::Mover;
    use crate::store::digest::Digest;
    use crate::store::entry::{Extras, Payload};
    use crate::store::rdb::file::{FileReader, FileWriter, Item, Version};
    use crate::store::types::Limits;
    use crate::store::types::bloom::{Bloom, Header};
    use crate::store::types::set::Set;

    fn change(db: &mut Db, keys: usize, random: &mut fastrand::Rng) {
        let (key, limits) = (format!("key {}", random.usize(..keys)).into_bytes(), Limits::default());
        let (h, number) = (hash(&key), random.u32(..).to_string());
        let extras = Extras { expires_at: random.bool().then(|| random.i64(1..10_000)), ..Extras::default() };
        let len = [0, 20, 4000, 40_000][random.usize(..200).saturating_sub(196)];
        match random.u8(..100) {
            0 => {
                let mut set = Set::default();
                (0..random.usize(1..3000))
                    .for_each(|n| _ = set.add(format!("member {n}").as_bytes(), limits.set));
                db.put(h, &key, Payload::Object(Object::Set(set)), extras, |_| 0, 0);
            }
            1 => _ = db.expire_due(random.i64(..500).max(0), 8, drop),
            2 if random.u8(..4) == 0 => {
                let filter = Bloom::new(&Header::new(random.u64(1..200_000), 0.01, 2, false)).unwrap();
                db.put(h, &key, Payload::Object(Object::Bloom(filter.into())), extras, |_| 0, 0);
            }
            2..20 => drop(db.remove(h, &key)),
            20..25 => drop(db.remove_if(h, |_| true)),
            25..30 => _ = db.set_extras(h, &key, extras, 0),
            30..35 => drop(db.insert(Entry::new(&key, Payload::Int(1), extras), 0)),
            35..40 => _ = db.preserve_some(h),
            40..60 => match db.find_mut(h, &key).and_then(Entry::object_mut) {
                Some(Object::Bloom(filter)) => _ = filter.add(number.as_bytes(), |_, _| true),
                Some(Object::Set(set)) => _ = set.add(number.as_bytes(), limits.set),
                _ => _ = db.put(h, &key, Payload::text(&b"x".repeat(4000)), extras, |_| 0, 0),
            },
            _ => _ = db.put(h, &key, Payload::text((number + &"y".repeat(len)).as_bytes()), extras, |_| 0, 0),
        }
    }

    fn line(entry: &Entry) -> String {
        format!("{} {} {:?}", entry.key().escape_ascii(), Digest::of_value(entry), entry.expires_at())
    }

    #[test]
    fn a_table_is_saved_as_it_was_at_the_cut() {
        for seed in 0..12 {
            let (mut random, mut db) = (fastrand::Rng::with_seed(seed), Db::default());
            let keys = [5, 700, 1500][seed as usize % 3];
            (0..keys * 2).for_each(|_| change(&mut db, keys, &mut random));
            let mut expected: Vec<String> = db.iter().map(line).collect();
            let style = Style { version: Version::COMMON, compress: false };
            let outbox = Outbox::new(style, |_, _| Access::default(), |_, _| 0, Arc::default());
            db.begin_saving(3, None, &outbox);
            let mut writer = FileWriter::begin(Vec::new(), style.version, false).unwrap();
            let mut visit = Visit::default();
            while !outbox.is_done() {
                // The table grows meanwhile, so that its segments are split, and its entries are moved.
                (0..random.usize(..200)).for_each(|_| change(&mut db, keys * 4, &mut random));
                (0..20).for_each(|_| _ = db.defragment(&mut visit, &mut Mover::new(|_| true)));
                match random.u8(..30) {
                    0 => db = Db::default(),
                    1 => std::mem::take(&mut db).into_entries().for_each(drop),
                    _ => {}
                }
                let mut out = Vec::new();
                db.save_some(&mut out);
                while outbox.take(&mut out) && (outbox.is_within_record() || random.bool()) {}
                writer.keys(&out).unwrap();
            }
            assert_eq!((outbox.left(), outbox.backlog.load(Relaxed), db.is_saving()), (0, 0, false));
            let (file, mut saved) = (writer.finish().unwrap(), Vec::new());
            let mut reader = FileReader::open(&*file).unwrap();
            while let Some(Item::Keys(batch)) = reader.next().unwrap() {
                for key in batch.decode(&Limits::default()).map(Result::unwrap) {
                    assert_eq!(key.db, 3);
                    saved.push(line(&key.entry));
                }
            }
            expected.sort();
            saved.sort();
            assert!(saved == expected, "seed {seed}");
        }
    }
}
