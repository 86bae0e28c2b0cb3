//! The tags and locks of a database's entries: changes them together with the index, and finds entries by them.

use super::Db;
use super::index::{Index, Query};
use crate::attachment::{Attachment, Lock, Tags};
use crate::entry::Entry;

impl Db {
    /// Number of keys, including expired ones: the entries that are no placeholders.
    pub fn key_count(&self) -> usize {
        self.len() - self.placeholders()
    }

    /// Number of entries that only hold the lock of a missing key.
    pub fn placeholders(&self) -> usize {
        self.index.as_ref().map_or(0, |index| index.placeholders)
    }

    /// The entry that holds the lock of `key`, if that key is missing; `h` is its hash.
    pub fn placeholder(&self, h: u32, key: &[u8]) -> Option<&Entry> {
        if self.placeholders() == 0 {
            return None;
        }
        self.find(h, key).filter(|entry| entry.is_placeholder())
    }

    /// Number of sessions of the State Server, which are never evicted.
    pub fn sessions(&self) -> usize {
        self.index.as_ref().map_or(0, |index| index.sessions)
    }

    /// Number of records in the index of tags: one for each tag of each key.
    pub fn tag_records(&self) -> usize {
        self.index.as_ref().map_or(0, |index| index.tag_records())
    }

    /// Estimated size of the index of tags and locks, in bytes.
    pub fn index_bytes(&self) -> usize {
        self.index.as_ref().map_or(0, |index| index.bytes())
    }

    /// Replaces the tags and the lock of `key`; returns false if it has no entry.
    pub fn set_attachment(&mut self, h: u32, key: &[u8], new: Attachment, now_ms: i64) -> bool {
        self.preserve_all_but_value(h);
        self.lend_key(h, key);
        let Some(entry) = self.table.find_hashed_mut(h, key) else { return false };
        let before = entry.next_expiry();
        reattach(&mut self.index, h, entry, new);
        self.search.iter_mut().for_each(|indexes| indexes.note_expiry(h, entry));
        // The wheel may have put the entry off until the end of its lock.
        let after = entry.next_expiry();
        self.file(h, before, after, now_ms);
        true
    }

    /// Sets or removes the lock of `key`, if that has an entry.
    pub fn set_lock(&mut self, h: u32, key: &[u8], lock: Option<Lock>, now_ms: i64) {
        if let Some(tags) = self.find(h, key).map(|entry| entry.attachment().tags.owned()) {
            self.set_attachment(h, key, Attachment { lock, tags: tags.as_tags() }, now_ms);
        }
    }

    /// The entries that have locks, with these; the one that runs out first comes first.
    pub fn locks(&self) -> impl Iterator<Item = (&Entry, Lock)> {
        self.index.iter().flat_map(|index| index.locks()).flat_map(move |(until_ms, h)| {
            let locked = self.table.with_hash(h).filter_map(|entry| Some((entry, entry.attachment().lock?)));
            locked.filter(move |(_, lock)| lock.until_ms == until_ms)
        })
    }

    /// Visits the entries that match `query`, expired ones too, from `cursor` on, and returns the next cursor, which
    /// is 0 at the end. Each step takes something from `budget`, until that is used up. An entry that matches all the
    /// time is visited exactly once.
    pub fn scan_tagged(
        &self,
        query: &Query,
        cursor: u64,
        budget: &mut usize,
        mut visit: impl FnMut(&Entry),
    ) -> u64 {
        /// Tags of this many bytes cost as much as a key.
        const STEP_BYTES: usize = 64;
        let (Some(index), Ok(from)) = (&self.index, u32::try_from(cursor)) else { return 0 };
        let last = index.search(query, from, |h, may_match| {
            let mut cost = 1;
            for entry in may_match.then(|| self.table.with_hash(h)).into_iter().flatten() {
                let attachment = entry.attachment();
                cost += attachment.encoded_len() / STEP_BYTES;
                if query.matches(attachment.tags) {
                    visit(entry);
                }
            }
            *budget = budget.saturating_sub(cost);
            *budget > 0
        });
        last.map_or(0, |last| last.wrapping_add(1).into())
    }

    /// Whether the index is the one that the entries make.
    #[cfg(any(test, feature = "testing"))]
    pub fn has_exact_index(&self) -> bool {
        use crate::{hasher::hash, table::Keyed};
        let mut built = None;
        for entry in self.iter().filter(|entry| entry.is_attached()) {
            Index::update(&mut built, hash(entry.key()), Attachment::NONE, entry.attachment());
        }
        built == self.index
    }
}

/// Prepares `entry` for a new value: it gets `tags`, or keeps its own, and keeps a lock that has not run out.
pub(super) fn renew(
    index: &mut Option<Box<Index>>,
    h: u32,
    entry: &mut Entry,
    tags: Option<Tags>,
    now_ms: i64,
) {
    let old = entry.attachment();
    let lock =
        old.lock.filter(|lock| lock.holds_at(now_ms)).map(|lock| Lock { is_placeholder: false, ..lock });
    match tags.or(entry.is_expired(now_ms).then_some(Tags::NONE)) {
        Some(tags) => reattach(index, h, entry, Attachment { lock, tags }),
        None => {
            let tags = old.tags.owned();
            reattach(index, h, entry, Attachment { lock, tags: tags.as_tags() });
        }
    }
}

fn reattach(index: &mut Option<Box<Index>>, h: u32, entry: &mut Entry, new: Attachment) {
    if entry.attachment() != new {
        Index::update(index, h, entry.attachment(), new);
        entry.set_attachment(new);
    }
}
