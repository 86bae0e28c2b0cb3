//! A partition's shares of all databases.

use crate::config::cache::MAX_CACHES;
use crate::state::caches;
use crate::store::db::Db;
use crate::store::entry::Entry;
use crate::store::table::Place;
use std::ops::{Index, IndexMut};
use std::sync::LazyLock;

/// Stands in for databases that have never been changed.
static UNUSED: LazyLock<Db> = LazyLock::new(Db::default);

/// The databases, by number.
pub struct Dbs {
    /// Most clients use no other. It lies beside the partition's lock, which saves each request a wait for memory.
    first: Db,
    /// The following ones, up to the last that has been changed: sixteen in each partition would take a megabyte of `maxmemory`.
    others: Vec<Db>,
    count: usize,
    /// Bit `n % 64` is set if another database `n` may have changed since [`Dbs::awaiting_expiry`]. Looking into all
    /// databases of all partitions ten times a second would empty the processor's caches.
    changed: u64,
    /// The set of databases that may have changed since [`Dbs::weigh`].
    unweighed: u64,
}

impl Dbs {
    /// Creates `count` empty databases, at least one.
    pub(crate) fn new(count: usize) -> Dbs {
        Dbs { first: Db::default(), others: Vec::new(), count: count.max(1), changed: 0, unweighed: u64::MAX }
    }

    /// Appends the [deferred removals](Db::take_deferred_removals) of all, each with the number of its database.
    pub(super) fn take_deferred_removals(&mut self, all: &mut Vec<(usize, u32)>) {
        for (number, db) in std::iter::once(&mut self.first).chain(&mut self.others).enumerate() {
            all.extend(db.take_deferred_removals().into_iter().map(|h| (number, h)));
        }
    }

    /// How many there are.
    pub(crate) fn count(&self) -> usize {
        self.count
    }

    /// Database `number`, if there is one.
    #[inline]
    pub(crate) fn get(&self, number: usize) -> Option<&Db> {
        if number == 0 {
            return Some(&self.first);
        }
        self.others.get(number - 1).or_else(|| (number < self.count).then(|| &*UNUSED))
    }

    /// Database `number`, to change it, if there is one.
    #[inline]
    pub(crate) fn get_mut(&mut self, number: usize) -> Option<&mut Db> {
        if number == 0 {
            // Mostly nobody weighs it, and a store would take one more cache line from the other workers.
            if self.unweighed & 1 == 0 {
                self.unweighed |= 1;
            }
            return Some(&mut self.first);
        }
        self.changed |= bit(number);
        self.unweighed |= caches::bit(number);
        if number > self.others.len() && number < self.count {
            self.create_up_to(number);
        }
        self.others.get_mut(number - 1)
    }

    /// The entry at `place` of database `number`, to change nothing but its access clock. So a read leaves nothing to weigh.
    #[inline(always)]
    pub(crate) fn entry_to_stamp(&mut self, number: usize, place: Place) -> Option<&mut Entry> {
        self.unmarked(number)?.entry_to_stamp(place)
    }

    /// Database `number` if it has ever been changed, without taking it for changed now.
    #[inline(always)]
    fn unmarked(&mut self, number: usize) -> Option<&mut Db> {
        if number == 0 { Some(&mut self.first) } else { self.others.get_mut(number - 1) }
    }

    #[cold]
    fn create_up_to(&mut self, number: usize) {
        self.others.reserve_exact(number - self.others.len());
        self.others.resize_with(number, Db::default);
    }

    /// Leaves database `number` empty, and returns what it was.
    pub(crate) fn take(&mut self, number: usize) -> Db {
        if number > self.others.len() { Db::default() } else { std::mem::take(&mut self[number]) }
    }

    /// All of them, in order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &Db> {
        std::iter::once(&self.first).chain(&self.others).chain(std::iter::repeat(&*UNUSED)).take(self.count)
    }

    /// All of them in order, but for those at the end that have never been changed.
    pub(crate) fn used(&self) -> impl Iterator<Item = &Db> {
        std::iter::once(&self.first).chain(&self.others)
    }

    /// All of them in order, to change them, but for those at the end that have never been changed.
    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = &mut Db> {
        self.touch_all();
        std::iter::once(&mut self.first).chain(&mut self.others)
    }

    /// At least those that [count removals](Db::count_removals), in which no entry may be changed this way.
    pub(super) fn counting_removals(&mut self) -> impl Iterator<Item = &mut Db> {
        std::iter::once(&mut self.first).chain(&mut self.others)
    }

    /// Exchanges the contents of two databases.
    pub(crate) fn swap(&mut self, a: usize, b: usize) {
        if a != b {
            let of_a = std::mem::take(&mut self[a]);
            self[a] = std::mem::replace(&mut self[b], of_a);
        }
    }

    /// Whether [`Dbs::weigh`] has anything to tell.
    #[inline(always)]
    pub(crate) fn has_unweighed(&self, counted: u64) -> bool {
        self.unweighed & counted != 0
    }

    /// The numbers of the databases that may have changed since they were last weighed.
    pub(crate) fn unweighed(&self) -> impl Iterator<Item = usize> + use<> {
        let used = self.others.len() + 1;
        let of_bit = move |first| first..if first == MAX_CACHES { used } else { used.min(first + 1) };
        caches::members(self.unweighed).flat_map(of_bit)
    }

    /// Tells `weighed` the numbers and the bytes of those in the set `counted` that may have changed since they were last weighed.
    /// Only the first `count` can have had any bytes.
    pub(crate) fn weigh(&mut self, counted: u64, count: usize, mut weighed: impl FnMut(usize, usize)) {
        let wanted = counted & self.unweighed;
        self.unweighed &= !counted;
        for first in caches::members(wanted).take_while(|first| *first < count) {
            for number in first..if first == MAX_CACHES { count } else { first + 1 } {
                weighed(number, self.unmarked(number).map_or(0, Db::bytes));
            }
        }
    }

    /// Takes database `number` for changed.
    pub(crate) fn touch(&mut self, number: usize) {
        self.get_mut(number);
    }

    /// Takes all databases for changed.
    pub(super) fn touch_all(&mut self) {
        (self.changed, self.unweighed) = (u64::MAX, u64::MAX);
    }

    /// The numbers of those for which [`Db::awaits_expiry`] holds.
    pub(crate) fn awaiting_expiry(&mut self) -> Vec<usize> {
        // The others have never been changed.
        let may_await =
            (0..=self.others.len()).filter(|number| *number == 0 || self.changed & bit(*number) != 0);
        let awaiting: Vec<usize> = may_await.filter(|number| self[*number].awaits_expiry()).collect();
        self.changed = awaiting.iter().fold(0, |bits, number| bits | bit(*number));
        awaiting
    }
}

#[inline]
fn bit(number: usize) -> u64 {
    1 << (number % 64)
}

impl Index<usize> for Dbs {
    type Output = Db;

    #[inline]
    fn index(&self, number: usize) -> &Db {
        self.get(number).expect("the number of a database")
    }
}

impl IndexMut<usize> for Dbs {
    #[inline]
    fn index_mut(&mut self, number: usize) -> &mut Db {
        self.get_mut(number).expect("the number of a database")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::entry::{Extras, Payload};
    use crate::store::hasher::hash;

    #[test]
    fn a_change_is_weighed_once_its_database_is_counted_and_a_read_never() {
        let weighed = |dbs: &mut Dbs, counted| {
            let mut numbers = Vec::new();
            dbs.weigh(counted, dbs.count(), |number, _| numbers.push(number));
            numbers
        };
        let mut dbs = Dbs::new(3);
        assert_eq!(weighed(&mut dbs, u64::MAX), [0, 1, 2]);
        for number in [0, 2] {
            dbs[number].put(hash(b"key"), b"key", Payload::text(b"value"), Extras::default(), |_| 0, 0);
            assert!(weighed(&mut dbs, 0b010).is_empty());
            assert_eq!(weighed(&mut dbs, u64::MAX), [number]);
            let place = dbs[number].locate_near(hash(b"key"), b"key", Place::NOWHERE).unwrap();
            dbs.entry_to_stamp(number, place).unwrap().set_clock(7);
            assert!(!dbs.has_unweighed(u64::MAX));
        }
    }

    #[test]
    fn keys_that_expire_are_found_in_whichever_database_they_get() {
        let mut dbs = Dbs::new(100);
        let extras = Extras { expires_at: Some(1000), ..Extras::default() };
        for number in [0, 9, 73] {
            dbs[number].put(hash(b"key"), b"key", Payload::text(b"value"), extras, |_| 0, 0);
        }
        assert_eq!(dbs.awaiting_expiry(), [0, 9, 73]);
        assert_eq!(dbs.awaiting_expiry(), [0, 9, 73]);
        dbs.swap(9, 5);
        dbs.swap(0, 0);
        assert_eq!(dbs.awaiting_expiry(), [0, 5, 73]);
        let taken = std::mem::take(&mut dbs[73]);
        assert_eq!(dbs.awaiting_expiry(), [0, 5]);
        *dbs.iter_mut().nth(70).unwrap() = taken;
        assert_eq!(dbs.awaiting_expiry(), [0, 5, 70]);
    }

    #[test]
    fn databases_take_memory_once_they_are_changed() {
        let mut dbs = Dbs::new(16);
        assert!(
            dbs[15].is_empty()
                && dbs.take(15).is_empty()
                && dbs.get(16).is_none()
                && dbs.get_mut(16).is_none()
        );
        assert_eq!((dbs.iter().count(), dbs.others.capacity()), (16, 0));
        dbs[3].put(hash(b"key"), b"key", Payload::text(b"value"), Extras::default(), |_| 0, 0);
        assert_eq!((dbs.iter().count(), dbs.others.capacity()), (16, 3));
        assert_eq!((dbs.take(3).len(), dbs[3].len()), (1, 0));
    }
}
