//! Changes the form of an entry's string, between plain and compressed (`store/compression.rs`). Nothing else about the entry changes.

use super::{Entry, Header, INLINE_MAX, Payload, RAW, Tag, ValueRef};
use crate::compression::{Compressed, Dictionary, Frame, may_shrink};
use crate::table::Keyed;
use shoal_base::memory::taken;
use std::sync::Arc;

impl Entry {
    #[inline(always)]
    pub fn is_compressed(&self) -> bool {
        matches!(self.header().tag, Tag::Compressed | Tag::LongCompressed)
    }

    /// Whether the value is a string of more than [`INLINE_MAX`] bytes, in either form.
    pub fn is_long_string(&self) -> bool {
        match self.value() {
            ValueRef::Shared(_) => true,
            ValueRef::Compressed(text) => text.plain_len() > INLINE_MAX,
            ValueRef::Inline(_) | ValueRef::Int(_) | ValueRef::Object(_) => false,
        }
    }

    /// The string of an entry that [is compressed](Entry::is_compressed).
    #[inline(never)]
    pub(super) fn compressed(&self) -> Compressed<'_> {
        let header = *self.header();
        assert!(self.is_compressed());
        // SAFETY: the tag says what lies at the word, and whether the bytes follow the key.
        unsafe {
            if header.tag == Tag::LongCompressed {
                return (*self.at::<Arc<Frame>>(header.word_at())).view();
            }
            let at = self.at::<u8>(header.key_at() + self.key().len());
            Compressed {
                dictionary: &*self.at::<Arc<Dictionary>>(header.word_at()),
                bytes: std::slice::from_raw_parts(at, header.value_len.into()),
            }
        }
    }

    /// Writes a `frame` as the value.
    ///
    /// # Safety
    /// The entry's `header` must have been shaped for it, and no value may lie there.
    #[inline(never)]
    pub(super) unsafe fn fill_compressed(&mut self, header: Header, key_len: usize, frame: Arc<Frame>) {
        // SAFETY: the header has a word, and with the short tag also room for the bytes behind the key.
        unsafe {
            if header.tag == Tag::LongCompressed {
                return self.at_mut::<Arc<Frame>>(header.word_at()).write(frame);
            }
            self.at_mut::<Arc<Dictionary>>(header.word_at()).write(Arc::clone(&frame.dictionary));
            self.at_mut::<u8>(header.key_at() + key_len)
                .copy_from_nonoverlapping(frame.bytes.as_ptr(), frame.size());
        }
    }

    /// The compressed string of an entry that has one, to keep beyond a change of the entry.
    #[cold]
    pub fn frame(&self) -> Arc<Frame> {
        if self.header().tag == Tag::LongCompressed {
            // SAFETY: the tag says that such an `Arc` lies there.
            return Arc::clone(unsafe { &*self.at::<Arc<Frame>>(self.header().word_at()) });
        }
        let Compressed { dictionary, bytes } = self.compressed();
        Arc::new(Frame { dictionary: Arc::clone(dictionary), bytes: bytes.into() })
    }

    /// The string, if it is plain and may shrink.
    pub fn compressible(&self) -> Option<&[u8]> {
        let plain: &[u8] = match self.value() {
            ValueRef::Inline(text) => text,
            // A shorter one would come back inline, where an undo does not look for it.
            ValueRef::Shared(text) if text.len() > INLINE_MAX && self.header().flags & RAW == 0 => text,
            _ => return None,
        };
        may_shrink(plain).then_some(plain)
    }

    /// Stores its string as this `frame`, if that takes less memory.
    pub fn compress(&mut self, frame: Frame) {
        let smaller = self.in_form(Payload::Compressed(Arc::new(frame)), self.extras(), self.attachment());
        if smaller.weight() < self.weight() {
            *self = smaller;
        }
    }

    /// Makes its string plain, if it is compressed.
    #[inline]
    pub fn decompress(&mut self) {
        if self.is_compressed() {
            self.make_plain();
        }
    }

    #[inline(never)]
    fn make_plain(&mut self) {
        let plain = self.compressed().to_value();
        *self = if plain.len() <= INLINE_MAX {
            self.in_form(Payload::Inline(&plain), self.extras(), self.attachment())
        } else {
            self.in_form(Payload::Shared(Arc::new(plain.into())), self.extras(), self.attachment())
        };
    }

    /// The [`Entry::weight`] that it has when it is plain, which is what a reply or a copy for another node takes.
    #[inline]
    pub fn plain_weight(&self) -> usize {
        if self.is_compressed() { self.weight_if_plain() } else { self.weight() }
    }

    #[inline(never)]
    fn weight_if_plain(&self) -> usize {
        let without_bytes = self.size() - usize::from(self.header().value_len);
        match self.compressed().plain_len() {
            len @ ..=INLINE_MAX => taken(without_bytes - size_of::<Arc<Dictionary>>() + len),
            len => taken(without_bytes) + taken(len) + taken(super::SHARED_BYTES),
        }
    }
}

#[cfg(all(test, feature = "compression"))]
mod tests {
    use super::*;
    use crate::compression::Encoder;
    use crate::compression::samples::record;
    use crate::entry::{Extras, Mark};
    use crate::rdb;

    #[test]
    fn only_the_weight_tells_the_forms_apart() {
        let (mut rng, encoder) = (fastrand::Rng::with_seed(1), Encoder::default());
        let extras = Extras { expires_at: Some(9000), client_flags: 7, cas: 8 };
        let seen = |entry: &Entry| {
            (
                entry.extras(),
                entry.marks(),
                entry.clock(),
                entry.encoding(),
                entry.is_long_string(),
                rdb::dump(entry.value()),
            )
        };
        for (key, len) in [(3, 1000), (300, INLINE_MAX - 30), (3, INLINE_MAX + 1), (3, 100_000)] {
            let plain = record(1, len, &mut rng);
            let mut entry = Entry::new(&vec![b'k'; key], Payload::text(&plain), extras);
            entry.mark(Mark::Stale, true);
            entry.set_default_lifetime(true);
            entry.set_clock(5);
            let (before, weight) = (seen(&entry), entry.weight());
            entry.compress(Frame::of(&plain, &encoder).expect("text"));
            assert!(
                entry.is_compressed() && entry.weight() < weight && entry.plain_weight() == weight,
                "{len}"
            );
            assert!(seen(&entry) == before);
            let mut renamed = entry.copy_as(b"other");
            renamed.set_extras(Extras::default());
            assert!(matches!(renamed.value(), ValueRef::Compressed(text) if text.plain() == plain));
            renamed.assign(Payload::Int(1), Extras::default());
            assert_eq!(entry.shared_mut(0).is_some(), len > INLINE_MAX);
            assert!(!entry.is_compressed() && seen(&entry) == before);
            assert_eq!(entry.compressible().is_none(), len > INLINE_MAX);
        }
        assert_eq!(Arc::strong_count(encoder.dictionary()), 1);
    }
}
