//! The passes over a long string.

use crate::state::replication::effect::staged::write_text;
use crate::store::journal::unique_number;
use crate::store::long::Long;
use std::ops::Range;
use std::sync::Arc;

/// Strings are compared in blocks of this many bytes.
const BLOCK_BYTES: usize = 4096;
/// Within a block that differs, changes are found and sent in pieces of this many bytes.
const PATCH_BYTES: usize = 64;
/// How many bytes of a string are compared for each byte that may be sent.
const COMPARED_PER_SENT_BYTE: usize = 256;

/// The transfer of a string. `old` and `new` are copy-on-write snapshots, which take no memory until the key changes.
pub(crate) struct Text {
    pub(super) staged: u64,
    /// In a patch: the ranges of `old` that the replica lacks, the first one last. They are sent before all else.
    missing: Vec<Range<usize>>,
    /// The replica has `new` up to `at`, and `old` from there on.
    old: Arc<Long>,
    new: Arc<Long>,
    at: usize,
}

impl Text {
    pub(super) fn whole(text: Arc<Long>) -> Text {
        Text { staged: unique_number(), missing: Vec::new(), old: Arc::default(), new: text, at: 0 }
    }

    /// The transfer to a replica that has `text` but for the `missing` ranges.
    pub(super) fn patching(text: Arc<Long>, mut missing: Vec<Range<usize>>) -> Text {
        // The replica's string may be longer, and any write tells the length.
        missing.push(text.len()..text.len());
        missing.reverse();
        Text { missing, old: Arc::clone(&text), ..Text::whole(text) }
    }

    pub(super) fn begin_pass(&mut self, current: &Arc<Long>) {
        debug_assert!(self.is_complete(), "the previous pass is complete");
        (self.new, self.at) = (Arc::clone(current), 0);
    }

    pub(super) fn is_complete(&self) -> bool {
        Arc::ptr_eq(&self.old, &self.new)
    }

    pub(super) fn send(&mut self, size: usize, out: &mut Vec<u8>) -> bool {
        while let Some(range) = self.missing.last_mut() {
            if out.len() >= size {
                return false;
            }
            let end = range.end.min(range.start + BLOCK_BYTES);
            write_text(out, self.staged, self.old.len(), range.start, &self.old[range.start..end]);
            range.start = end;
            self.missing.pop_if(|range| range.start == range.end);
        }
        let len = self.new.len();
        let until = self.at.saturating_add(size.saturating_mul(COMPARED_PER_SENT_BYTE));
        if self.is_complete() {
            return true;
        }
        while self.at < len {
            if out.len() >= size || self.at >= until {
                return false;
            }
            let block = self.at..len.min(self.at + BLOCK_BYTES);
            let new = &self.new[block.clone()];
            match self.old.get(block.clone()) {
                None => write_text(out, self.staged, len, self.at, new),
                Some(old) if old == new => {}
                Some(old) => {
                    let patches = old.chunks(PATCH_BYTES).zip(new.chunks(PATCH_BYTES)).enumerate();
                    for (nth, (_, new)) in patches.filter(|(_, (old, new))| old != new) {
                        write_text(out, self.staged, len, self.at + nth * PATCH_BYTES, new);
                    }
                }
            }
            self.at = block.end;
        }
        // The string may have become shorter.
        write_text(out, self.staged, len, len, &[]);
        self.old = Arc::clone(&self.new);
        true
    }
}
