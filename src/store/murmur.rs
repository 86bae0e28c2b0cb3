//! Austin Appleby's MurmurHash2, on which formats of Redis and twemproxy rest. The output must never change.

/// The variant of 64 bits, MurmurHash64A.
#[inline]
pub(crate) fn murmur64(text: &[u8], seed: u64) -> u64 {
    const FACTOR: u64 = 0xc6a4_a793_5bd1_e995;
    const SHIFT: u32 = 47;
    let mut hash = seed ^ (text.len() as u64).wrapping_mul(FACTOR);
    let (words, tail) = text.as_chunks();
    for &word in words {
        let mixed = u64::from_le_bytes(word).wrapping_mul(FACTOR);
        hash = (hash ^ (mixed ^ mixed >> SHIFT).wrapping_mul(FACTOR)).wrapping_mul(FACTOR);
    }
    if !tail.is_empty() {
        hash = (hash ^ little_endian(tail)).wrapping_mul(FACTOR);
    }
    hash = (hash ^ hash >> SHIFT).wrapping_mul(FACTOR);
    hash ^ hash >> SHIFT
}

/// The variant of 32 bits.
pub fn murmur32(text: &[u8], seed: u32) -> u32 {
    const FACTOR: u32 = 0x5bd1_e995;
    let mut hash = seed ^ text.len() as u32;
    let (words, tail) = text.as_chunks();
    for &word in words {
        let mixed = u32::from_le_bytes(word).wrapping_mul(FACTOR);
        hash = hash.wrapping_mul(FACTOR) ^ (mixed ^ mixed >> 24).wrapping_mul(FACTOR);
    }
    if !tail.is_empty() {
        hash = (hash ^ little_endian(tail) as u32).wrapping_mul(FACTOR);
    }
    hash = (hash ^ hash >> 13).wrapping_mul(FACTOR);
    hash ^ hash >> 15
}

fn little_endian(bytes: &[u8]) -> u64 {
    bytes.iter().rev().fold(0, |number, &byte| number << 8 | u64::from(byte))
}
