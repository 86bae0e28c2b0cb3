//! Moves an entry, and the long string that it owns.

use super::{Entry, Tag};
use crate::compression::Frame;
use crate::defrag::Mover;
use crate::long::Long;
use std::sync::Arc;

/// The size of a shared string's own allocation: two counters and a vector.
const SHARED_BYTES: usize = 2 * size_of::<usize>() + size_of::<Vec<u8>>();

impl Entry {
    /// Offers the entry and its string, unless a reply or a snapshot shares that. An object's contents are not offered.
    pub(crate) fn defragment(&mut self, mover: &mut Mover) {
        // SAFETY: this is the entry's layout, and nothing points into an entry while it is borrowed mutably.
        self.0 = unsafe { mover.block(self.0.cast(), Self::layout(self.size())) }.cast();
        let header = *self.header();
        if header.tag == Tag::LongCompressed {
            // SAFETY: the tag says that such an `Arc` lies there.
            let frame = unsafe { &mut *self.at_mut::<Arc<Frame>>(header.word_at()) };
            if let Some(frame) = Arc::get_mut(frame) {
                mover.vec(&mut frame.bytes);
            }
            return;
        }
        if header.tag != Tag::Shared {
            return;
        }
        // SAFETY: the tag says that an `Arc` lies there.
        let shared = unsafe { &mut *self.at_mut::<Arc<Long>>(header.word_at()) };
        let Some(bytes) = Arc::get_mut(shared) else { return };
        bytes.own_mut().into_iter().for_each(|bytes| mover.vec(bytes));
        // SAFETY: the string lies in the allocation of the `Arc`.
        if unsafe { mover.wants(std::ptr::from_ref(bytes).cast(), SHARED_BYTES) } {
            *shared = Arc::new(std::mem::take(bytes));
        }
    }
}
