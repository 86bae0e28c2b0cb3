//! Remembers evicted keys, so that one that comes back is not taken for new.
//!
//! A *ghost* is 16 bits: a part of the key's hash, and a small number that the eviction policy chooses. Four share a bucket, in
//! which a new one pushes out the oldest. There are almost two ghosts for each entry of the database, which makes 3.5 bytes.
//! One new key in 2,000 is mistaken for a ghost.

use super::Db;

/// The bits of a ghost that hold its number.
const NUMBER_BITS: u32 = 3;
/// A table with this many buckets too few or too many is kept: the size of a small database varies widely.
const SLACK: usize = 8;

/// The buckets, each with the newest ghost first; 0 is an empty place.
pub(super) struct Ghosts(Box<[[u16; 4]]>);

impl Ghosts {
    fn bucket(&mut self, h: u32) -> &mut [u16; 4] {
        let at = (u64::from(h) * self.0.len() as u64) >> 32;
        &mut self.0[at as usize]
    }
}

/// The part of hash `h` that a ghost holds, with the number 0.
fn fingerprint(h: u32) -> u16 {
    ((h as u16) << NUMBER_BITS).max(1 << NUMBER_BITS)
}

impl Db {
    /// Remembers `number`, which is below 8, for the evicted key with hash `h`.
    pub fn add_ghost(&mut self, h: u32, number: u8) {
        debug_assert!(number >> NUMBER_BITS == 0);
        let len = self.len();
        if len == 0 {
            return;
        }
        self.ghosts.take_if(|ghosts| ghosts.0.len() + SLACK < len / 4);
        let new = || Box::new(Ghosts(vec![[0; 4]; (len * 7).div_ceil(16)].into()));
        let bucket = self.ghosts.get_or_insert_with(new).bucket(h);
        *bucket = [fingerprint(h) | u16::from(number), bucket[0], bucket[1], bucket[2]];
    }

    /// Forgets the ghost of the key with hash `h`, and returns its number.
    pub fn take_ghost(&mut self, h: u32) -> Option<u8> {
        let bucket = self.ghosts.as_mut()?.bucket(h);
        let at = bucket.iter().position(|ghost| (ghost ^ fingerprint(h)) >> NUMBER_BITS == 0)?;
        let number = (std::mem::take(&mut bucket[at]) ^ fingerprint(h)) as u8;
        bucket[at..].rotate_left(1);
        Some(number)
    }

    /// Forgets all ghosts if they take more than four bytes per entry.
    #[inline]
    pub(super) fn trim_ghosts(&mut self) {
        let len = self.len();
        self.ghosts.take_if(|ghosts| len == 0 || ghosts.0.len() > len / 2 + SLACK);
    }

    /// The memory of the ghosts, in bytes.
    pub(super) fn ghost_bytes(&self) -> usize {
        self.ghosts.as_ref().map_or(0, |ghosts| size_of::<Ghosts>() + size_of_val(&*ghosts.0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::entry::{Extras, Payload};
    use crate::hasher::hash;

    #[test]
    fn recent_ghosts_are_found_once_and_their_memory_follows_the_entries() {
        let (mut db, mut rng) = (Db::default(), fastrand::Rng::with_seed(1));
        let keys: Vec<[u8; 4]> = (0..4000u32).map(u32::to_le_bytes).collect();
        for key in &keys {
            db.put(hash(key), key, Payload::Int(0), Extras::default(), |_| 0, 0);
        }
        let evicted: Vec<u32> = (0..20_000).map(|_| rng.u32(..)).collect();
        evicted.iter().for_each(|h| db.add_ghost(*h, (h >> 20) as u8 % 8));
        let mut found =
            |all: &[u32]| all.iter().filter(|h| db.take_ghost(**h) == Some((*h >> 20) as u8 % 8)).count();
        assert!(found(&evicted[18_000..]) > 1950);
        assert!(found(&evicted[18_000..]) < 5 && found(&evicted[..2000]) < 50);
        for key in &keys {
            assert!(db.ghost_bytes() <= db.len() * 4 + 80);
            db.remove(hash(key), key);
        }
        assert_eq!(db.ghost_bytes(), 0);
    }
}
