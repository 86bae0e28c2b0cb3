//! Compressed strings. They exist only in the memory of one node: clients, other nodes and files get the plain bytes.
//!
//! A compressed string is its plain length in three bytes, followed by a frame of zstd without what both sides know already.

#[cfg_attr(not(feature = "compression"), path = "compression/absent.rs")]
mod zstd;

pub(crate) use zstd::Dictionary;
pub use zstd::Encoder;

use std::sync::Arc;

/// Shorter strings gain too little. They also include all whose encoding is `embstr` or `int`.
const MIN_BYTES: usize = 64;
/// Longer strings stay plain: they are worked on in steps, so that they hold up no worker.
const MAX_BYTES: usize = 1 << 20;
const LEN_BYTES: usize = 3;

/// A compressed string that is in no entry, or too long to lie within its entry.
pub struct Frame {
    pub(super) dictionary: Arc<Dictionary>,
    pub(super) bytes: Vec<u8>,
}

impl Frame {
    /// Compresses `plain`; `None` unless that saves an eighth.
    pub fn of(plain: &[u8], encoder: &Encoder) -> Option<Frame> {
        debug_assert!(plain.len() <= MAX_BYTES);
        let mut bytes = shoal_base::memory::aside(|| vec![0; plain.len() - plain.len() / 8]);
        let (head, rest) = bytes.split_at_mut_checked(LEN_BYTES)?;
        head.copy_from_slice(&plain.len().to_le_bytes()[..LEN_BYTES]);
        let len = LEN_BYTES + encoder.compress(plain, rest)?;
        Some(Frame { dictionary: Arc::clone(encoder.dictionary()), bytes: bytes[..len].into() })
    }

    /// Its size in bytes.
    pub fn size(&self) -> usize {
        self.bytes.len()
    }

    pub fn view(&self) -> Compressed<'_> {
        Compressed { dictionary: &self.dictionary, bytes: &self.bytes }
    }
}

/// A compressed string in its place.
#[derive(Clone, Copy)]
pub struct Compressed<'a> {
    pub(super) dictionary: &'a Arc<Dictionary>,
    pub(super) bytes: &'a [u8],
}

impl Compressed<'_> {
    /// The length of the plain string.
    pub fn plain_len(self) -> usize {
        u32::from_le_bytes([self.bytes[0], self.bytes[1], self.bytes[2], 0]) as usize
    }

    /// The plain string, for temporary use: no key is evicted for it.
    #[inline(never)]
    pub fn plain(self) -> Vec<u8> {
        shoal_base::memory::aside(|| self.to_value())
    }

    /// The plain string, to be stored.
    pub(super) fn to_value(self) -> Vec<u8> {
        self.dictionary.decompress(&self.bytes[LEN_BYTES..], self.plain_len())
    }

    pub fn is_made_by(self, encoder: &Encoder) -> bool {
        Arc::ptr_eq(self.dictionary, encoder.dictionary())
    }
}

/// Hashes of the *grams* of `bytes`, its runs of eight bytes, at every so many places. Strings that share grams shrink together.
pub fn grams(bytes: &[u8], step: usize) -> impl Iterator<Item = u32> {
    let hash = |gram: &[u8; 8]| (u64::from_le_bytes(*gram).wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 32) as u32;
    bytes.windows(8).step_by(step).filter_map(<[u8]>::first_chunk).map(hash)
}

/// Whether it is worth trying to compress `plain`. Much of what clients store is compressed or encrypted already.
pub(super) fn may_shrink(plain: &[u8]) -> bool {
    const RUN_BYTES: usize = 16;
    /// Of 64 random bytes about 57 differ, of Base64 about 41, and of text about 30.
    const MAX_DIFFERENT: u8 = 49;
    if !(MIN_BYTES..=MAX_BYTES).contains(&plain.len()) {
        return false;
    }
    let (mut seen, step) = ([0u8; 256], (plain.len() - RUN_BYTES) / 3);
    for run in 0..4 {
        plain[run * step..][..RUN_BYTES].iter().for_each(|byte| seen[usize::from(*byte)] = 1);
    }
    seen.iter().fold(0, |sum: u8, one| sum.wrapping_add(*one)) <= MAX_DIFFERENT
}

#[cfg(any(test, feature = "testing"))]
pub mod samples;

#[cfg(all(test, feature = "compression"))]
mod tests {
    use super::samples::record;
    use super::*;

    #[test]
    fn strings_come_back_whole_and_a_dictionary_makes_them_smaller() {
        let mut rng = fastrand::Rng::with_seed(1);
        let samples = Vec::from_iter((0..400).map(|_| record(1, 600, &mut rng)));
        let lens = Vec::from_iter(samples.iter().map(Vec::len));
        let trained = Encoder::train(&samples.concat(), &lens, 16 << 10).expect("there are enough samples");
        for len in [600, 5000, MAX_BYTES - 30] {
            let plain = record(1, len, &mut rng);
            let [without, with] =
                [&Encoder::default(), &trained].map(|it| Frame::of(&plain, it).expect("text"));
            assert!(without.view().plain() == plain && with.view().plain() == plain);
            assert!(len > 600 || 2 * with.size() < without.size(), "{} {}", with.size(), without.size());
        }
        assert!(Encoder::train(b"too few", &[7], 1024).is_none());
    }

    #[test]
    fn random_bytes_are_recognised_and_text_is_not_mistaken_for_them() {
        let mut rng = fastrand::Rng::with_seed(1);
        let mut random = |len| Vec::from_iter(std::iter::repeat_with(|| rng.u8(..)).take(len));
        assert!((64..1064).filter(|len| may_shrink(&random(*len))).count() < 10);
        assert!(Frame::of(&random(1000), &Encoder::default()).is_none());
        assert!((64..1064).all(|len| may_shrink(&record(len as u64, len, &mut rng))));
        assert_eq!(
            [63, 64, MAX_BYTES, MAX_BYTES + 1].map(|len| may_shrink(&vec![0; len])),
            [false, true, true, false]
        );
    }
}
