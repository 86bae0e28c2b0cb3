//! Where a key lies: its slot, and the partition that the slot belongs to.

use super::PARTITIONS;
use crate::store::entry::Entry;
use crate::store::table::Keyed;
use serde::{Deserialize, Serialize};

/// Slots of the keyspace, as Redis Cluster defines them.
pub(crate) const SLOTS: u16 = 16384;
/// The number of slots in a partition; they share their high bits.
pub(crate) const SLOTS_PER_PARTITION: u16 = SLOTS / PARTITIONS as u16;

/// A partition's number is a byte, and every byte is a valid number.
const _: () = assert!(PARTITIONS == u8::MAX as usize + 1);

const CRC: crc::Crc<u16, crc::Table<16>> = crc::Crc::<u16, crc::Table<16>>::new(&crc::CRC_16_XMODEM);

/// The slot of `key`: CRC16 of its first `{hash tag}` if that is not empty, else of the whole key.
#[inline]
pub fn slot(key: &[u8]) -> u16 {
    crc(hash_tag(key)) % SLOTS
}

/// The CRC16 of `bytes`.
///
/// A block of 16 bytes is looked up all at once, single bytes one after another. As zeros at the front do not change
/// this CRC, they make up a first block from the bytes that would be left over.
#[inline]
fn crc(bytes: &[u8]) -> u16 {
    let (over, blocks) = bytes.split_at(bytes.len() % 16);
    if over.is_empty() {
        return CRC.checksum(blocks);
    }
    let number = match (over.first_chunk(), over.last_chunk()) {
        (Some(first), Some(last)) => {
            u128::from(u64::from_be_bytes(*first)) << (8 * (over.len() - 8))
                | u128::from(u64::from_be_bytes(*last))
        }
        _ => over.iter().fold(0, |number, byte| number << 8 | u128::from(*byte)),
    };
    if blocks.is_empty() {
        return CRC.checksum(&number.to_be_bytes());
    }
    let mut digest = CRC.digest();
    digest.update(&number.to_be_bytes());
    digest.update(blocks);
    digest.finalize()
}

/// Whether only a part of `key` decides its slot.
pub(crate) fn has_hash_tag(key: &[u8]) -> bool {
    hash_tag(key).len() < key.len()
}

/// The part of `key` that decides its slot.
#[inline]
fn hash_tag(key: &[u8]) -> &[u8] {
    let Some(open) = position_of_open(key) else { return key };
    match memchr::memchr(b'}', &key[open + 1..]) {
        Some(len) if len > 0 => &key[open + 1..open + 1 + len],
        _ => key,
    }
}

/// The position of the first `{` in `key`. Most keys have none and are too short for a call to memchr to pay
/// off, so they are searched eight bytes at a time.
#[inline]
fn position_of_open(key: &[u8]) -> Option<usize> {
    const ONES: u64 = u64::MAX / 255;
    let has_open = |word: &[u8; 8]| {
        let zeros = u64::from_ne_bytes(*word) ^ (ONES * b'{' as u64);
        zeros.wrapping_sub(ONES) & !zeros & (ONES << 7) != 0
    };
    // If the key's length is not a multiple of eight, the last word overlaps the one before it.
    let found = match key.last_chunk::<8>() {
        Some(last) => has_open(last) || key.as_chunks::<8>().0.iter().any(has_open),
        None => key.contains(&b'{'),
    };
    if found { memchr::memchr(b'{', key) } else { None }
}

/// The slot of an entry.
pub(crate) fn slot_of(entry: &Entry) -> u16 {
    slot(entry.key())
}

/// The partition of `key`.
#[inline]
pub fn partition_of(key: &[u8]) -> u8 {
    (slot(key) / SLOTS_PER_PARTITION) as u8
}

/// A set of partitions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartitionSet([u64; PARTITIONS / 64]);

impl PartitionSet {
    /// The size of its encoding, in bytes.
    pub(crate) const BYTES: usize = PARTITIONS / 8;

    /// All partitions.
    pub(crate) const ALL: PartitionSet = PartitionSet([u64::MAX; PARTITIONS / 64]);

    /// Adds a partition.
    #[inline]
    pub(crate) fn insert(&mut self, partition: u8) {
        self.0[usize::from(partition / 64)] |= 1 << (partition % 64);
    }

    pub(crate) fn remove(&mut self, partition: u8) {
        self.0[usize::from(partition) / 64] &= !(1 << (partition % 64));
    }

    /// Whether the set contains `partition`.
    pub(crate) fn contains(&self, partition: u8) -> bool {
        self.0[usize::from(partition / 64)] & 1 << (partition % 64) != 0
    }

    /// How many partitions of the set come before `partition`.
    #[inline]
    pub(crate) fn rank(&self, partition: u8) -> u8 {
        let word = usize::from(partition / 64);
        let before: u32 = self.0[..word].iter().map(|bits| bits.count_ones()).sum();
        (before + (self.0[word] & ((1 << (partition % 64)) - 1)).count_ones()) as u8
    }

    /// Adds all partitions of `other`.
    pub(crate) fn extend(&mut self, other: &PartitionSet) {
        self.0.iter_mut().zip(other.0).for_each(|(own, other)| *own |= other);
    }

    /// Whether the sets have a partition in common.
    pub(crate) fn intersects(&self, other: &PartitionSet) -> bool {
        self.0.iter().zip(other.0).any(|(own, other)| own & other != 0)
    }

    /// Whether the set is empty.
    pub fn is_empty(&self) -> bool {
        self.0.iter().all(|bits| *bits == 0)
    }

    /// The set without the partitions of `other`.
    pub(crate) fn without(mut self, other: &PartitionSet) -> PartitionSet {
        self.0.iter_mut().zip(other.0).for_each(|(own, other)| *own &= !other);
        self
    }

    /// Whether the set contains all partitions of `other`.
    pub(crate) fn includes(&self, other: &PartitionSet) -> bool {
        other.without(self).is_empty()
    }

    /// The partitions in the set, in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = u8> + use<> {
        let (mut words, mut at) = (self.0, 0);
        // With its length known, a list of locks is allocated once.
        (0..words.map(u64::count_ones).iter().sum::<u32>()).map(move |_| {
            while words[at] == 0 {
                at += 1;
            }
            let bit = words[at].trailing_zeros();
            words[at] &= words[at] - 1;
            at as u8 * 64 + bit as u8
        })
    }

    /// Encodes the set for links between nodes.
    pub(crate) fn to_bytes(self) -> [u8; PartitionSet::BYTES] {
        let mut bytes = [0; PartitionSet::BYTES];
        bytes
            .as_chunks_mut::<8>()
            .0
            .iter_mut()
            .zip(self.0)
            .for_each(|(at, word)| at.copy_from_slice(&word.to_le_bytes()));
        bytes
    }

    /// Decodes what [`PartitionSet::to_bytes`] encoded.
    pub(crate) fn from_bytes(bytes: &[u8; PartitionSet::BYTES]) -> PartitionSet {
        let mut set = PartitionSet::default();
        for (word, at) in set.0.iter_mut().zip(bytes.as_chunks().0) {
            *word = u64::from_le_bytes(*at);
        }
        set
    }
}

impl FromIterator<u8> for PartitionSet {
    fn from_iter<I: IntoIterator<Item = u8>>(partitions: I) -> PartitionSet {
        let mut set = PartitionSet::default();
        partitions.into_iter().for_each(|partition| set.insert(partition));
        set
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_crc_is_that_of_the_bytes_as_they_are() {
        let bytes: Vec<u8> = (0..70u8).map(|n| n.wrapping_mul(37) ^ 0x80).collect();
        for len in 0..=bytes.len() {
            assert_eq!(crc(&bytes[..len]), CRC.checksum(&bytes[..len]), "{len} bytes");
        }
    }

    #[test]
    fn an_opening_brace_is_found_wherever_it_stands() {
        for len in 0..40 {
            for at in 0..len {
                // Bytes next to `{`, which a careless search would mistake for it.
                let mut key: Vec<u8> = (0..len).map(|at| [b'z', b'|', 0xFB, b'}'][at % 4]).collect();
                assert_eq!(position_of_open(&key), None);
                key[at] = b'{';
                assert_eq!(position_of_open(&key), Some(at));
            }
        }
    }

    #[test]
    fn slots_are_those_of_redis_cluster() {
        let known: [(&[u8], u16); 6] = [
            (b"foo", 12182),
            (b"bar", 5061),
            (b"hello", 866),
            (b"123456789", 12739),
            (b"", 0),
            (b"{}", 15257),
        ];
        for (key, expected) in known {
            assert_eq!(slot(key), expected, "{}", key.escape_ascii());
        }
        assert_eq!(slot(b"{user1000}.following"), slot(b"user1000"));
        assert_eq!(slot(b"foo{{bar}}zap"), slot(b"{bar"));
        assert_eq!(slot(b"foo{bar}{zap}"), slot(b"bar"));
        assert_ne!(slot(b"foo{}{bar}"), slot(b"bar"));
    }
}
