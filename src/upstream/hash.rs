//! The hash functions of twemproxy and libmemcached, bit for bit.
//!
//! Several differ from the functions whose names they bear: they keep fewer bits, or extend the sign of bytes above
//! 127, as C does on x86.

use crate::store::murmur::murmur32;
use crc::{CRC_16_XMODEM, CRC_32_ISO_HDLC, Crc};
use md5::{Digest, Md5};

/// A hash function.
pub(super) type Hash = fn(&[u8]) -> u32;

static CRC16: Crc<u16> = Crc::<u16>::new(&CRC_16_XMODEM);
static CRC32: Crc<u32> = Crc::<u32>::new(&CRC_32_ISO_HDLC);

/// The offset basis and the prime of FNV. Of the 64-bit ones, only the lower halves matter.
const FNV_64: (u32, u32) = (0x8422_2325, 0x1b3);
const FNV_32: (u32, u32) = (0x811c_9dc5, 0x0100_0193);

/// The function for a word of `upstream-hash`.
pub(super) fn by_name(name: &str) -> Hash {
    match name {
        "fnv1a_64" => |key| fnv1a(FNV_64, key),
        "fnv1_64" => |key| fnv1(FNV_64, key),
        "fnv1a_32" => |key| fnv1a(FNV_32, key),
        "fnv1_32" => |key| fnv1(FNV_32, key),
        "one_at_a_time" => one_at_a_time,
        "md5" => |key| md5(key)[0],
        "crc16" => crc16,
        "crc32" => |key| CRC32.checksum(key) >> 16 & 0x7fff,
        "crc32a" => |key| CRC32.checksum(key),
        "hsieh" => hsieh,
        "murmur" => murmur,
        "jenkins" => jenkins,
        _ => unreachable!("the directive has no other words"),
    }
}

/// The MD5 digest as four little-endian numbers.
pub(super) fn md5(bytes: &[u8]) -> [u32; 4] {
    let digest = Md5::digest(bytes);
    std::array::from_fn(|at| word(&digest[at * 4..]))
}

fn signed(byte: &u8) -> u32 {
    i32::from(byte.cast_signed()).cast_unsigned()
}

/// The little-endian number in the first four `bytes`, or in as many as there are.
fn word(bytes: &[u8]) -> u32 {
    bytes.iter().take(4).rev().fold(0, |word, byte| word << 8 | u32::from(*byte))
}

fn fnv1((basis, prime): (u32, u32), key: &[u8]) -> u32 {
    key.iter().fold(basis, |hash, byte| hash.wrapping_mul(prime) ^ signed(byte))
}

fn fnv1a((basis, prime): (u32, u32), key: &[u8]) -> u32 {
    key.iter().fold(basis, |hash, byte| (hash ^ signed(byte)).wrapping_mul(prime))
}

/// Bob Jenkins' one-at-a-time hash.
fn one_at_a_time(key: &[u8]) -> u32 {
    let hash = key.iter().fold(0u32, |hash, byte| {
        let hash = hash.wrapping_add(signed(byte)).wrapping_mul(1 + (1 << 10));
        hash ^ hash >> 6
    });
    let hash = hash.wrapping_mul(1 + (1 << 3));
    (hash ^ hash >> 11).wrapping_mul(1 + (1 << 15))
}

/// CRC-16 in a register of 32 bits, whose upper half keeps what is shifted out.
fn crc16(key: &[u8]) -> u32 {
    key.iter().fold(0, |crc: u32, byte| crc << 8 ^ u32::from(CRC16.checksum(&[(crc >> 8) as u8 ^ byte])))
}

/// Paul Hsieh's SuperFastHash, beginning at 0.
fn hsieh(key: &[u8]) -> u32 {
    let stir = |hash: u32, left: u32, extra: u32, right: u32| {
        let hash = hash ^ hash << left ^ extra;
        hash.wrapping_add(hash >> right)
    };
    let hash = key.chunks(4).fold(0u32, |hash, chunk| {
        let hash = hash.wrapping_add(word(chunk) & 0xffff);
        match chunk {
            [_] => stir(hash, 10, 0, 1),
            [_, _] => stir(hash, 11, 0, 17),
            [_, _, last] => stir(hash, 16, signed(last) << 18, 11),
            _ => stir(hash, 16, word(chunk) >> 16 << 11, 11),
        }
    });
    [(3, 5), (4, 17), (25, 6)].into_iter().fold(hash, |hash, (left, right)| stir(hash, left, 0, right))
}

/// MurmurHash2, with a seed that depends on the length.
fn murmur(key: &[u8]) -> u32 {
    murmur32(key, (key.len() as u32).wrapping_mul(0xdead_beef))
}

/// Bob Jenkins' lookup3, with the seed 13.
fn jenkins(key: &[u8]) -> u32 {
    let mut state = [(key.len() as u32).wrapping_add(0xdead_beef + 13); 3];
    let mut blocks = key.chunks(12).peekable();
    while let Some(block) = blocks.next() {
        state.iter_mut().zip(block.chunks(4)).for_each(|(own, bytes)| *own = own.wrapping_add(word(bytes)));
        if blocks.peek().is_some() {
            for (step, bits) in [4, 6, 8, 16, 19, 4].into_iter().enumerate() {
                let [this, next, last] = [step % 3, (step + 1) % 3, (step + 2) % 3];
                state[this] = state[this].wrapping_sub(state[last]) ^ state[last].rotate_left(bits);
                state[last] = state[last].wrapping_add(state[next]);
            }
        } else {
            for (step, bits) in [14, 11, 25, 16, 4, 14, 24].into_iter().enumerate() {
                let (this, other) = ((step + 2) % 3, state[(step + 1) % 3]);
                state[this] = (state[this] ^ other).wrapping_sub(other.rotate_left(bits));
            }
        }
    }
    state[2]
}
