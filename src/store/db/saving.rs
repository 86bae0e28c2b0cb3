//! Saves a table as it was at one instant, the *cut*, while it goes on changing.
//!
//! A walk encodes the entries, segment by segment. Whatever is about to change an entry that the walk has not passed
//! encodes it first, and notes its hash so that the walk skips it ([`Db::preserve`]). A large collection is encoded in
//! steps; a change of it has to wait for the rest, and one that can neither wait nor find room ends the snapshot. Of a long
//! string, document or filter, a frozen copy is encoded instead. A table that is dropped leaves its entries to the walk. The
//! table of the remains is saved in the same way, but only its tombstones are written.
//!
//! Invariant: every entry that was there at the cut is encoded once, as it was then, and no other is.
//!
//! Of the preserved values, only strings above 32 KB count against `maxmemory`. A snapshot also fails if its reader holds
//! up a client's write for 5 s.

mod outbox;

pub use outbox::Outbox;

use super::{Db, is_stale};
use crate::entry::{Entry, ValueRef};
use crate::extra::Extra;
use crate::hasher::hash;
use crate::rdb::file::{self, Record};
use crate::table::{Keyed, Segments, Table};
use crate::value::Object;
use hashbrown::HashSet;
use outbox::{Frozen, Piece};
use shoal_base::memory::{self, Copies, aside};
use std::sync::Arc;
use std::sync::atomic::Ordering::{AcqRel, Relaxed};

/// A step ends once it has written this many bytes, and so many are passed on at once.
const STEP_BYTES: usize = 16 << 10;
/// A collection is large with more elements or bytes than these.
const LARGE_LEN: usize = 1024;
const LARGE_BYTES: usize = 128 << 10;
/// Longer strings are not encoded under the partition's lock.
const LONG_BYTES: usize = 32 << 10;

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
    /// The large values that have been begun.
    large: Vec<Large>,
    /// Records for the outbox.
    out: Vec<u8>,
}

struct Large {
    h: u32,
    key: Box<[u8]>,
    record: Record,
    /// The number of its record in the outbox.
    number: u64,
}

/// How much of a large value has to be encoded before its entry changes.
#[derive(Clone, Copy, PartialEq)]
enum Ahead {
    Nothing,
    /// One step, if there is room. The change waits for the rest.
    Step,
    All,
}

impl Db {
    /// Makes this instant the cut of a snapshot in which this is database `db`. `home` is the number of its partition, if
    /// that may hold keys of regions.
    pub fn begin_saving(&mut self, db: usize, home: Option<u8>, outbox: &Arc<Outbox>) {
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

    /// Whether a snapshot or a request may be in the middle of a value.
    pub(super) fn is_encoding(&self) -> bool {
        self.is_saving() || self.is_dumping(|_| true) || self.has_shelves()
    }

    /// Whether [`Db::save_some`] has more to do, with the keys or with their remains.
    pub fn has_more_to_save(&self) -> bool {
        self.is_saving() || self.remains().is_some_and(Db::is_saving)
    }

    /// Whether it has the value within whose record the snapshot stands, and more of that to encode.
    pub fn has_open_record(&self) -> bool {
        let saving = self.saving.as_ref().filter(|saving| !saving.large.is_empty());
        saving.and_then(|saving| saving.outbox.open_record()).is_some_and(|number| self.has_record(number))
    }

    fn has_record(&self, number: u64) -> bool {
        self.saving.as_ref().is_some_and(|saving| saving.large.iter().any(|large| large.number == number))
    }

    /// Must be called before an entry with hash `h` is added, changed or removed.
    #[inline(always)]
    pub(crate) fn preserve(&mut self, h: u32) {
        if self.saving.is_some() {
            self.save_ahead(h, Ahead::All);
        }
        while self.dumps.is_some() && self.dump_ahead(h) {}
        if self.shelves.is_some() {
            self.unlist_shelf(h);
        }
    }

    /// [`Db::preserve`] before a change that leaves the value alone: a large one need not be complete.
    #[inline(always)]
    pub(super) fn preserve_all_but_value(&mut self, h: u32) {
        if self.saving.is_some() {
            self.save_ahead(h, Ahead::Nothing);
        }
    }

    /// Takes a step of [`Db::preserve`], if there is room; returns whether that has more to do.
    pub fn preserve_some(&mut self, h: u32) -> bool {
        self.save_ahead(h, Ahead::Step);
        self.dump_ahead(h);
        self.is_dumping(|other| other == h)
            || self.saving.as_ref().is_some_and(|saving| saving.large.iter().any(|large| large.h == h))
    }

    /// Whether [`Db::preserve_some`] gets no further until parts are taken from the outbox.
    pub fn lacks_room_to_preserve(&self, h: u32) -> bool {
        self.saving.as_ref().is_some_and(|saving| {
            saving.large.iter().any(|large| large.h == h) && !saving.outbox.admits_part(true)
        })
    }

    #[cold]
    fn save_ahead(&mut self, h: u32, ahead: Ahead) {
        self.with_saving(|saving, table| {
            if saving.segments.of(h) >= saving.passed && saving.left > 0 && saving.begun.insert(h) {
                table.with_hash(h).for_each(|entry| saving.begin(entry, true));
            }
            saving.encode_ahead(table, h, ahead);
            if saving.out.len() >= STEP_BYTES {
                saving.pass_on();
            }
        });
    }

    /// Takes a step of the walk, and appends what that has encoded to `out`. Within a record, it only goes on with that, for
    /// the outbox.
    pub fn save_some(&mut self, out: &mut Vec<u8>) {
        self.with_saving(|saving, table| {
            if saving.outbox.is_within_record() {
                let open = saving.outbox.open_record();
                if let Some(at) = saving.large.iter().position(|large| Some(large.number) == open) {
                    saving.go_on(table, at, 8 * STEP_BYTES);
                }
                return;
            }
            out.append(&mut std::mem::take(&mut saving.out));
            if saving.left > 0 {
                file::select(saving.db, out);
                std::mem::swap(&mut saving.out, out);
                saving.walk(table);
                std::mem::swap(&mut saving.out, out);
                saving.tell_progress();
            }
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
            let (outbox, mut orphan) = (Arc::clone(&saving.outbox), Db::default());
            (orphan.table, orphan.saving) = (std::mem::take(&mut self.table), Some(saving));
            outbox.adopt(orphan);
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
        // The groups of a stream are encoded in one piece, which is copied twice.
        if let ValueRef::Object(Object::Stream(stream)) = entry.value()
            && !memory::fits(Copies::Message, stream.bytes_of_groups())
        {
            return outbox.give_up();
        }
        let begin = |out: &mut Vec<u8>| {
            if out.is_empty() {
                file::select(db, out);
            }
            Record::begin(entry, (outbox.access)(db, entry.clock()), displaced, outbox.style, out)
        };
        let frozen = match entry.value() {
            // A change in place copies a string that is shared. Without ample room for that, it stays with its entry.
            ValueRef::Shared(text) if text.len() > LONG_BYTES => memory::has_room(2 * text.len())
                .then(|| Frozen::Text { text: Arc::clone(text), is_held: will_change }),
            // One write may change many keys, whose plain strings have no room together.
            ValueRef::Compressed(text) if will_change || text.plain_len() > LONG_BYTES => {
                Some(Frozen::Compressed(entry.frame()))
            }
            ValueRef::Object(object) if object.len() > LARGE_LEN || object.memory_bytes() > LARGE_BYTES => {
                object.freeze().map(Frozen::Object)
            }
            value => {
                begin(&mut self.out).write(value, usize::MAX, &mut self.out);
                return;
            }
        };
        let mut head = Vec::new();
        let record = begin(&mut head);
        match frozen {
            Some(value) => outbox.add(Piece::Frozen { head, record: Box::new(record), value }),
            None => {
                let number = outbox.add_large(head);
                self.large.push(Large { h: hash(entry.key()), key: entry.key().into(), record, number });
            }
        }
    }

    /// Encodes what a change needs of the large values with hash `h`.
    fn encode_ahead(&mut self, table: &Table<Entry>, h: u32, ahead: Ahead) {
        while let Some(at) = self.large.iter().position(|large| large.h == h) {
            match ahead {
                Ahead::Step if self.outbox.admits_part(true) => return self.go_on(table, at, STEP_BYTES),
                Ahead::Step | Ahead::Nothing => return,
                Ahead::All if self.outbox.admits_part(false) => self.go_on(table, at, STEP_BYTES),
                Ahead::All => return self.outbox.give_up(),
            }
        }
    }

    /// Encodes about `bytes` more of the large value `at` this index.
    fn go_on(&mut self, table: &Table<Entry>, at: usize, bytes: usize) {
        let large = &mut self.large[at];
        let entry =
            table.find_hashed(large.h, &large.key).expect("an entry is complete before it is removed");
        let mut part = Vec::new();
        let is_complete = large.record.write(entry.value(), bytes, &mut part);
        // A copy has no spare capacity, which the outbox would not count.
        self.outbox.add_part(large.number, part.as_slice().into(), is_complete);
        if is_complete {
            self.large.swap_remove(at);
        }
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
    use crate::db::Visit;
    use crate::defrag::Mover;
    use crate::digest::Digest;
    use crate::entry::{Extras, Payload};
    use crate::rdb::file::{Access, FileReader, FileWriter, Item, Style, Version};
    use crate::types::Limits;
    use crate::types::bloom::{Bloom, Header};
    use crate::types::set::Set;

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
