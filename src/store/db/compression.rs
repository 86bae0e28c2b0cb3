//! Which strings of a database are compressed: all that shrink, except the *hot* ones, which are used several times a second.
//!
//! A string is stored plain, and the meter notes that. It is compressed when its partition is about to be left, as replicas and the log
//! have got it by then. A hot string is compressed again after some seconds, so a plain read need not record anything.
//! What was there before compression was turned on, or before a new dictionary, is found by a *sweep*.
//!
//! Only the form of a value changes, so neither a snapshot nor an index need to be told.

use super::Db;
use super::meter::Weights;
use crate::entry::Entry;
use crate::hasher::hash;
use crate::table::Keyed;
use hashbrown::HashMap;

/// A key is hot from so many uses within [`HEAT_MS`] on. Decompressing and compressing it again costs about as many reads.
const HOT_USES: u8 = 4;
const HEAT_MS: i64 = 1000;
/// For how long it then stays plain, in ms.
const HOT_MS: i64 = 10_000;
/// The uses of so many keys are counted at a time. The others push out those that are used rarely.
const HEAT_SLOTS: usize = 32;
/// Looking at an entry in a sweep takes about as long as compressing so many bytes.
const LOOK_BYTES: usize = 16;

/// The compressed strings of a database.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub struct Savings {
    pub keys: usize,
    /// How much more memory they would take if they were plain.
    pub bytes: usize,
}

/// What a database needs of its node to compress.
pub trait Compressor {
    /// Compresses the string of `entry`, unless it has the present dictionary or does not shrink. Later dictionaries learn only
    /// from those that are `new`, or the hot ones would shape them.
    fn compress(&self, entry: &mut Entry, is_new: bool);

    /// Whether the hot strings of this table may take so many `bytes`.
    fn admits_hot(&self, bytes: usize) -> bool;

    /// The Unix time in ms.
    fn now_ms(&self) -> i64;
}

/// What a database keeps while it compresses, or has compressed strings. Keys are known by their hashes.
#[derive(Default)]
pub(super) struct Compressing {
    /// The keys that have got plain strings since [`Db::compress_written`].
    pub(super) written: Vec<u32>,
    /// Keys with their uses since `cooled_ms`.
    heat: [(u32, u8); HEAT_SLOTS],
    cooled_ms: i64,
    hot: HashMap<u32, Hot>,
    hot_bytes: usize,
    /// The number that the node has given the latest sweep.
    sweep: u64,
    /// How far that sweep is; `None` once it is complete.
    cursor: Option<u64>,
}

#[derive(Clone, Copy)]
struct Hot {
    /// The plain weight that was admitted.
    bytes: usize,
    since_ms: i64,
}

impl Compressing {
    /// Counts a use of a key that is not hot; returns whether it is by now.
    fn warms_up(&mut self, h: u32) -> bool {
        let (known, uses) = &mut self.heat[h as usize % HEAT_SLOTS];
        *uses = if std::mem::replace(known, h) == h { uses.saturating_add(1) } else { 1 };
        *uses >= HOT_USES
    }
}

impl Db {
    /// What compression saves, apart from the change of an entry that is still lent.
    pub fn savings(&self) -> Savings {
        self.meter.as_ref().map_or_else(Savings::default, |meter| meter.savings)
    }

    /// The memory of the strings that are plain because they are hot.
    pub fn hot_bytes(&self) -> usize {
        self.meter.as_ref().and_then(|meter| meter.compressing.as_ref()).map_or(0, |own| own.hot_bytes)
    }

    fn compressing(&mut self) -> Option<&mut Compressing> {
        self.meter.as_mut()?.compressing.as_deref_mut()
    }

    /// Has the database compress from now on, and begins a sweep unless it has had the one with this `number`. Returns whether it
    /// has not compressed so far.
    pub fn follow_sweep(&mut self, number: u64) -> bool {
        self.begin_to_meter();
        let Some(meter) = &mut self.meter else { return false };
        let is_new = meter.compressing.is_none();
        let own = meter.compressing.get_or_insert_default();
        if is_new || own.sweep != number {
            (own.sweep, own.cursor) = (number, Some(0));
        }
        is_new
    }

    /// Has the database compress no further strings. Those that it has stay as they are, and are still counted.
    pub fn stop_compressing(&mut self) {
        self.begin_to_meter();
        self.take_back();
        if let Some(meter) = &mut self.meter {
            meter.compressing = None;
        }
    }

    /// Compresses the strings that have been written since the last call, unless they are hot.
    pub fn compress_written(&mut self, compressor: &impl Compressor) {
        self.take_back();
        let Some(own) = self.compressing() else { return };
        let mut written = std::mem::take(&mut own.written);
        for h in written.drain(..) {
            if !self.use_key(h, compressor) {
                self.reshape(h, |entry| compressor.compress(entry, true));
            }
        }
        written.shrink_to(HEAT_SLOTS);
        if let Some(own) = self.compressing() {
            own.written = written;
        }
    }

    /// Counts a read of the compressed string with key hash `h`, and makes it plain if it has become hot.
    pub fn note_compressed_read(&mut self, h: u32, compressor: &impl Compressor) {
        if self.use_key(h, compressor) {
            self.decompress(h);
        }
    }

    /// Makes the string with key hash `h` plain.
    pub fn decompress(&mut self, h: u32) {
        self.reshape(h, Entry::decompress);
    }

    /// Counts a use of the key with hash `h`; returns whether it is hot.
    fn use_key(&mut self, h: u32, compressor: &impl Compressor) -> bool {
        let Some(meter) = &mut self.meter else { return false };
        let Some(own) = &mut meter.compressing else { return false };
        let known = own.hot.get(&h).copied();
        if known.is_none() && !own.warms_up(h) {
            return false;
        }
        let bytes = self.table.with_hash(h).map(Entry::plain_weight).sum();
        if known.is_some_and(|hot| bytes <= hot.bytes) {
            return true;
        }
        own.hot_bytes -= own.hot.remove(&h).map_or(0, |hot| hot.bytes);
        let is_admitted = compressor.admits_hot(own.hot_bytes + bytes);
        if is_admitted {
            let since_ms = known.map_or_else(|| compressor.now_ms(), |hot| hot.since_ms);
            own.hot.insert(h, Hot { bytes, since_ms });
            own.hot_bytes += bytes;
        }
        is_admitted
    }

    /// Compresses the strings that have been hot for long enough, or `all` hot ones. Call this several times a second.
    pub fn cool_down(&mut self, all: bool, compressor: &impl Compressor) {
        let Some(own) = self.compressing() else { return };
        let now_ms = compressor.now_ms();
        if !all && now_ms.abs_diff(own.cooled_ms) < HEAT_MS as u64 {
            return;
        }
        (own.cooled_ms, own.heat) = (now_ms, Default::default());
        let is_over = |since_ms: i64| all || now_ms.abs_diff(since_ms) >= HOT_MS as u64;
        let cold = Vec::from_iter(own.hot.extract_if(|_, hot| is_over(hot.since_ms)));
        own.hot_bytes -= cold.iter().map(|(_, hot)| hot.bytes).sum::<usize>();
        own.hot.shrink_to(2 * own.hot.len());
        for (h, _) in cold {
            self.reshape(h, |entry| compressor.compress(entry, false));
        }
    }

    /// Goes on with the sweep for about so many `bytes` of strings; returns whether it is complete.
    pub fn sweep(&mut self, bytes: usize, compressor: &impl Compressor) -> bool {
        let Some(cursor) = self.compressing().and_then(|own| own.cursor) else { return true };
        let (hashes, next) = self.strings_from(cursor, bytes);
        for h in hashes {
            if self.compressing().is_some_and(|own| !own.hot.contains_key(&h)) {
                self.reshape(h, |entry| compressor.compress(entry, !entry.is_compressed()));
            }
        }
        if let Some(own) = self.compressing() {
            own.cursor = (next != 0).then_some(next);
        }
        next == 0
    }

    /// Makes about so many `bytes` of strings plain from the `cursor` of a scan on, and returns the next cursor.
    pub fn decompress_some(&mut self, cursor: u64, bytes: usize) -> u64 {
        let (hashes, next) = self.strings_from(cursor, bytes);
        hashes.into_iter().for_each(|h| self.decompress(h));
        next
    }

    /// The hashes of the next keys of a scan whose strings are compressed or may shrink, and the cursor behind them.
    fn strings_from(&self, cursor: u64, mut bytes: usize) -> (Vec<u32>, u64) {
        let mut hashes = Vec::new();
        let next = self.table.scan_until(cursor, |entry| {
            let is_wanted = entry.is_compressed() || entry.compressible().is_some();
            hashes.extend(is_wanted.then(|| hash(entry.key())));
            bytes = bytes.saturating_sub(if is_wanted { entry.plain_weight() } else { LOOK_BYTES });
            bytes == 0
        });
        (hashes, next)
    }

    /// Lets `change` give the entries with key hash `h` another form.
    fn reshape(&mut self, h: u32, change: impl Fn(&mut Entry)) {
        self.take_back();
        let Some(meter) = &mut self.meter else { return };
        for entry in self.table.alike_mut(h).iter_mut().filter(|entry| hash(entry.key()) == h) {
            meter.remove(Weights::of(entry));
            change(entry);
            meter.add(Weights::of(entry));
        }
    }
}

#[cfg(all(test, feature = "compression"))]
mod tests {
    use super::*;
    use crate::compression::samples::record;
    use crate::compression::{Encoder, Frame};
    use crate::entry::{Extras, Payload};
    use std::cell::Cell;

    #[derive(Default)]
    struct Plainly {
        encoder: Encoder,
        now_ms: Cell<i64>,
    }

    impl Compressor for Plainly {
        fn compress(&self, entry: &mut Entry, _: bool) {
            if let Some(frame) = entry.compressible().and_then(|plain| Frame::of(plain, &self.encoder)) {
                entry.compress(frame);
            }
        }

        fn admits_hot(&self, bytes: usize) -> bool {
            bytes < 20_000
        }

        fn now_ms(&self) -> i64 {
            self.now_ms.get()
        }
    }

    fn put(db: &mut Db, key: &[u8], text: &[u8]) {
        db.put(hash(key), key, Payload::text(text), Extras::default(), |_| 0, 0);
    }

    #[test]
    fn a_string_is_plain_only_while_it_is_hot() {
        let (mut db, node, h) = (Db::default(), Plainly::default(), hash(b"key"));
        put(&mut db, b"key", &[b'a'; 1000]);
        assert!(db.follow_sweep(1) && db.sweep(1 << 20, &node));
        for _ in 0..HOT_USES {
            assert_eq!(db.savings().keys, 1);
            db.note_compressed_read(h, &node);
        }
        put(&mut db, b"key", &[b'b'; 1000]);
        db.compress_written(&node);
        for (now_ms, keys) in [(HOT_MS - HEAT_MS, 0), (HOT_MS, 1)] {
            node.now_ms.set(now_ms);
            db.cool_down(false, &node);
            assert_eq!(db.savings().keys, keys);
        }
        (0..HOT_USES).for_each(|_| db.note_compressed_read(h, &node));
        put(&mut db, b"key", &[b'c'; 30_000]);
        db.compress_written(&node);
        assert_eq!(db.savings().keys, 1, "it has outgrown what hot strings may take");
    }

    #[test]
    fn all_strings_end_up_compressed_and_counted_after_any_changes() {
        let (mut db, node, mut rng) = (Db::default(), Plainly::default(), fastrand::Rng::with_seed(1));
        for round in 0..5000 {
            let key = rng.u16(..200).to_string().into_bytes();
            let (h, text) = (hash(&key), record(1, rng.usize(500..6000), &mut rng));
            node.now_ms.set(round * 20);
            match rng.u8(..9) {
                0 | 1 => put(&mut db, &key, &text),
                2 => drop(db.insert(Entry::new(&key, Payload::text(&text), Extras::default()), 0)),
                3 => drop(db.remove(h, &key)),
                4 => drop(db.version(h, &key, || 7)),
                5 => drop(
                    db.find_mut(h, &key).and_then(|entry| entry.shared_mut(0)).map(|own| own.extend(text)),
                ),
                6 => (0..HOT_USES).for_each(|_| db.note_compressed_read(h, &node)),
                7 => db.cool_down(false, &node),
                _ if round > 500 => _ = (db.follow_sweep(1), db.sweep(20_000, &node)),
                _ => {}
            }
            db.compress_written(&node);
        }
        db.cool_down(true, &node);
        let (bytes, savings) = (db.bytes(), db.savings());
        assert_eq!(savings.keys, db.iter().filter(|entry| entry.is_compressed()).count());
        assert!(savings.keys > 50 && db.iter().all(|entry| entry.compressible().is_none()));
        db.meter = None;
        assert_eq!((db.bytes(), db.savings()), (bytes, savings));
        assert_eq!(db.decompress_some(0, usize::MAX), 0);
        assert_eq!((db.bytes(), db.savings()), (bytes + savings.bytes, Savings::default()));
    }
}
