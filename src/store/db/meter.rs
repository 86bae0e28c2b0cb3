//! Counts the memory of a database, from the first time that somebody asks for it.
//!
//! Values change in place, through references that the database lends. So it notes the weight of the entry that it lends,
//! and looks at that entry again before anything else changes.
//!
//! Invariant: `bytes` is the sum of the entries' weights, except for changes of the entry that is lent. Whatever moves entries
//! in the table calls [`Db::take_back`] first.
//!
//! A weight is exact for a string, and an estimate for a collection.
//!
//! As it sees all changes, the meter also notes the strings that are to be compressed (`compression.rs`).

use super::Db;
use super::compression::{Compressing, Savings};
use crate::entry::Entry;
use crate::hasher::hash;
use crate::table::{BYTES_PER_ITEM, Keyed, Place};

/// The size of a record in the timing wheel.
const BYTES_PER_EXPIRY: usize = 4;

/// The memory of a database's entries.
#[derive(Default)]
pub(super) struct Meter {
    pub(super) bytes: usize,
    pub(super) savings: Savings,
    lent: Option<Loan>,
    pub(super) compressing: Option<Box<Compressing>>,
}

/// The entry that may have changed.
#[derive(Clone, Copy)]
struct Loan {
    place: Place,
    before: Weights,
    is_overwritten: bool,
}

/// What an entry adds to a meter.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Weights {
    bytes: usize,
    /// 0 unless it is compressed.
    plain_bytes: usize,
}

impl Weights {
    #[inline]
    pub(super) fn of(entry: &Entry) -> Weights {
        Weights {
            bytes: entry.weight(),
            plain_bytes: if entry.is_compressed() { entry.plain_weight() } else { 0 },
        }
    }
}

impl Meter {
    #[inline]
    pub(super) fn add(&mut self, Weights { bytes, plain_bytes }: Weights) {
        self.bytes += bytes;
        if plain_bytes != 0 {
            self.savings.keys += 1;
            self.savings.bytes += plain_bytes.saturating_sub(bytes);
        }
    }

    #[inline]
    pub(super) fn remove(&mut self, Weights { bytes, plain_bytes }: Weights) {
        self.bytes = self.bytes.saturating_sub(bytes);
        if plain_bytes != 0 {
            self.savings.keys = self.savings.keys.saturating_sub(1);
            self.savings.bytes = self.savings.bytes.saturating_sub(plain_bytes.saturating_sub(bytes));
        }
    }

    #[inline]
    fn note_written(&mut self, entry: &Entry) {
        if let Some(own) = self.compressing.as_mut().filter(|_| entry.compressible().is_some()) {
            own.written.push(hash(entry.key()));
        }
    }
}

impl Db {
    /// The memory that the database takes, in bytes. The first call visits all entries.
    pub fn bytes(&mut self) -> usize {
        self.take_back();
        // A quota must know what a write takes in the indexes before it admits the next.
        if let Some(indexes) = &mut self.search {
            indexes.settle(&self.table);
        }
        self.begin_to_meter();
        let entries = self.meter.as_ref().map_or(0, |meter| meter.bytes);
        entries + self.bytes_beside_entries() + self.remains.as_mut().map_or(0, |remains| remains.bytes())
    }

    pub(super) fn begin_to_meter(&mut self) {
        if self.meter.is_none() && !self.is_empty() {
            let meter = self.meter.insert(Box::default());
            self.table.iter().for_each(|entry| meter.add(Weights::of(entry)));
        }
    }

    /// The memory that dropping the database frees, in bytes: what was counted for it, or else an estimate.
    pub fn bytes_to_free(&self) -> usize {
        let own = match &self.meter {
            Some(meter) => meter.bytes + self.bytes_beside_entries(),
            None => self.about_memory_bytes() + self.search_bytes(),
        };
        own + self.remains().map_or(0, Db::bytes_to_free)
    }

    fn bytes_beside_entries(&self) -> usize {
        self.len() * BYTES_PER_ITEM
            + self.volatile * BYTES_PER_EXPIRY
            + self.index_bytes()
            + self.search_bytes()
            + self.ghost_bytes()
    }

    /// Notes that the entry at `place` may change.
    #[inline(always)]
    pub(super) fn lend(&mut self, place: Place) {
        if self.meter.is_some() {
            self.lend_metered(Some(place), false);
        }
    }

    /// Notes that the entry of `key` may change, if there is one.
    #[inline(always)]
    pub(super) fn lend_key(&mut self, h: u32, key: &[u8]) {
        if self.meter.is_some() {
            self.lend_metered(self.table.locate(h, key), false);
        }
    }

    /// [`Db::lend_key`] for a new value, which may weigh the same as the old one.
    #[inline(always)]
    pub(super) fn lend_to_overwrite(&mut self, h: u32, key: &[u8]) {
        if self.meter.is_some() {
            self.lend_metered(self.table.locate(h, key), true);
        }
    }

    /// Counts the change of the entry that was lent.
    #[inline(always)]
    pub(super) fn take_back(&mut self) {
        if self.meter.is_some() {
            self.lend_metered(None, false);
        }
    }

    #[inline(never)]
    fn lend_metered(&mut self, place: Option<Place>, is_overwritten: bool) {
        let Some(meter) = &mut self.meter else { return };
        if let Some(loan) = meter.lent
            && let Some(entry) = self.table.at(loan.place)
        {
            let now = Weights::of(entry);
            if now != loan.before || loan.is_overwritten {
                meter.add(now);
                meter.remove(loan.before);
                meter.note_written(entry);
            }
        }
        meter.lent = place.and_then(|place| {
            Some(Loan { place, before: Weights::of(self.table.at(place)?), is_overwritten })
        });
    }

    /// Counts an entry that is about to enter the table.
    #[inline(always)]
    pub(super) fn weigh_in(&mut self, entry: &Entry) {
        self.take_back();
        if let Some(meter) = &mut self.meter {
            meter.add(Weights::of(entry));
            meter.note_written(entry);
        }
    }

    /// Counts an entry that has left the table.
    #[inline(always)]
    pub(super) fn weigh_out(&mut self, entry: &Entry) {
        if let Some(meter) = &mut self.meter {
            meter.remove(Weights::of(entry));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::entry::{Extras, Payload};
    use crate::hasher::hash;
    use crate::types::Limits;
    use crate::types::set::Set;
    use crate::value::Object;

    #[test]
    fn the_running_count_is_that_of_a_fresh_one_after_any_changes() {
        let (mut db, mut rng) = (Db::default(), fastrand::Rng::with_seed(1));
        for now_ms in 0..5000 {
            let key = rng.u16(..300).to_string().into_bytes();
            let (h, text) = (hash(&key), vec![b'x'; rng.usize(..6000)]);
            let extras = Extras { expires_at: rng.bool().then_some(now_ms + 200), ..Extras::default() };
            match rng.u8(..10) {
                0 => drop(db.put(h, &key, Payload::text(&text), extras, |_| 0, now_ms)),
                1 => drop(
                    db.insert(Entry::new(&key, Payload::Object(Object::Set(Set::default())), extras), now_ms),
                ),
                2 => drop(db.remove(h, &key)),
                3 => drop(db.set_extras(h, &key, extras, now_ms)),
                4 => drop(db.version(h, &key, || 7)),
                5 => db.changed(h, &key),
                6 => drop(db.expire_due(now_ms, 10, drop)),
                7 => drop(db.bytes()),
                _ => match db.find_mut(h, &key).and_then(Entry::object_mut) {
                    Some(Object::Set(set)) => drop(set.add(&text[..], Limits::default().set)),
                    _ => drop(
                        db.find_mut(h, &key)
                            .and_then(|entry| entry.shared_mut(0))
                            .map(|own| own.extend(text)),
                    ),
                },
            }
        }
        let counted = db.bytes();
        assert_eq!(counted, db.bytes_to_free());
        db.meter = None;
        assert!(counted > 100_000);
        assert_eq!(counted, db.bytes());
    }
}
