//! MAXCOUNT and MAXSIZE, which bound the whole reply of XREAD and XREADGROUP.
//!
//! The budget only decides how many entries each stream gives. So a replica repeats the read of a group with a plain COUNT.

use crate::store::types::listpack::Element;
use crate::store::types::stream::Entry;

/// A reply takes more than this for an entry.
const MIN_ENTRY_BYTES: usize = 24;
/// The most that a reply takes for its own head, for that of a stream besides its key, and for an entry besides its id and pairs.
const HEAD_BYTES: usize = 12;
/// The most that CLAIM adds to an entry.
pub(super) const CLAIM_BYTES: usize = 32;

/// What a reply may still take.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Budget {
    entries: usize,
    bytes: usize,
    /// The first entry is given whatever its size.
    has_first: bool,
}

impl Budget {
    pub(super) const UNLIMITED: Budget = Budget::new(usize::MAX, usize::MAX);

    pub(super) const fn new(entries: usize, bytes: usize) -> Budget {
        Budget { entries, bytes, has_first: false }
    }

    /// No stream gives more entries than this.
    pub(super) fn most_entries(self) -> usize {
        if self.bytes == usize::MAX {
            self.entries
        } else {
            self.entries.min(self.bytes / MIN_ENTRY_BYTES + 1)
        }
    }

    pub(super) fn most_bytes(self) -> usize {
        self.bytes
    }

    /// How many entries with these `sizes` decide what a stream gives: those that fit, and the first that does not.
    pub(super) fn decisive(self, sizes: impl Iterator<Item = usize>) -> usize {
        let mut sum = 0;
        sizes
            .take_while(|size| {
                let before = sum;
                sum += size;
                before <= self.bytes
            })
            .count()
    }

    /// Spends it on entries of the stream `key` that have these `sizes`. Returns their number; `None` if it has no room for any.
    pub(super) fn spend(&mut self, key: &[u8], sizes: impl Iterator<Item = usize>) -> Option<usize> {
        let (mut count, mut head) = (0, 2 * HEAD_BYTES + bulk_bytes(key.len()));
        for size in sizes.take(self.entries) {
            let size = size + std::mem::take(&mut head);
            if size > self.bytes && self.has_first {
                // Later streams must not overtake this one.
                self.entries = 0;
                break;
            }
            *self = Budget::new(self.entries - 1, self.bytes.saturating_sub(size));
            (self.has_first, count) = (true, count + 1);
        }
        (count > 0 || self.entries > 0).then_some(count)
    }
}

/// The bytes of an entry in a reply, or a few more. `None` stands for one that has been deleted.
pub(super) fn size_of_entry(entry: Option<Entry>) -> usize {
    let Some(Entry { id, pairs }) = entry else { return 2 * MIN_ENTRY_BYTES + HEAD_BYTES };
    let size = |element: Element| bulk_bytes(element.as_bytes(&mut itoa::Buffer::new()).len());
    let pairs: usize = pairs.map(|(field, value)| size(field) + size(value)).sum();
    HEAD_BYTES + bulk_bytes(digits(id.ms) + 1 + digits(id.seq)) + pairs
}

fn bulk_bytes(len: usize) -> usize {
    "$\r\n\r\n".len() + digits(len as u64) + len
}

fn digits(number: u64) -> usize {
    number.checked_ilog10().unwrap_or(0) as usize + 1
}
