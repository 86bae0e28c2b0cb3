//! The keys that a request selects by their tags.

use super::admit::permission::KeyFilter;
use super::error::CmdError;
use super::keys::Keys;
use super::parse::is;
use crate::config::notify;
use crate::store::attachment::{MAX_TAG_BYTES, MAX_TAGS, TagLimit};
use crate::store::db::{Db, Query};
use crate::store::entry::Entry;
use crate::store::table::Keyed;
use shoal_protocol::resp::Args;

/// The keys that a request concerns: those that match its query, as far as its user may use them.
pub(crate) struct Selection<'a> {
    pub(crate) query: Query<'a>,
    filter: KeyFilter<'a>,
}

impl<'a> Selection<'a> {
    pub(crate) fn new(mode: &[u8], tags: Args<'a>, filter: KeyFilter<'a>) -> Result<Self, CmdError> {
        if !is(mode, "any") && !is(mode, "all") {
            return Err(CmdError::new("ERR syntax error: ANY or ALL must come before the tags"));
        }
        if tags.is_empty() {
            return Err(CmdError::new("ERR at least one tag is needed"));
        }
        Ok(Selection { query: Query::new(is(mode, "all"), tags.iter()).map_err(exceeded)?, filter })
    }

    /// Visits its entries in `db`, expired ones too: see [`Db::scan_tagged`].
    pub(crate) fn scan(
        &self,
        db: &Db,
        cursor: u64,
        budget: &mut usize,
        mut visit: impl FnMut(&Entry),
    ) -> u64 {
        db.scan_tagged(&self.query, cursor, budget, |entry| {
            if self.filter.allows(entry.key()) {
                visit(entry);
            }
        })
    }

    /// Removes the selected keys of `partition`, from `cursor` on and as far as `budget` lasts. In a cache, it then
    /// removes the stale values that match. Advances `cursor`, to 0 at the end, and returns the number of removed keys.
    pub(crate) fn remove(&self, keys: &mut Keys, partition: u8, cursor: &mut u64, budget: &mut usize) -> i64 {
        /// Set in the cursors of stale values.
        const STALE: u64 = 1 << 32;
        let mut removed = 0;
        if *cursor < STALE {
            for key in &self.find(keys, partition, |db| Some(db), cursor, budget) {
                // A script may not have held the partition, so the key may have changed.
                let matches = |entry: &Entry| self.query.matches(entry.attachment().tags);
                if keys.peek_and_expire(key).is_some_and(matches) && keys.discard(key, true) {
                    keys.modified(notify::GENERIC, "del", key);
                    keys.note_delete(key, true);
                    removed += 1;
                } else if keys.placeholder(key).is_some_and(matches) {
                    keys.void_lock_of_missing(key);
                }
            }
        }
        if (*cursor == 0 || *cursor >= STALE) && keys.is_cache() {
            let mut next = *cursor & !STALE;
            let stale = self.find(keys, partition, Db::remains, &mut next, budget);
            stale.iter().for_each(|key| keys.note_delete(key, false));
            *cursor = if next == 0 { 0 } else { next | STALE };
        } else if *cursor >= STALE {
            // The database has ceased to be a cache since the last call.
            *cursor = 0;
        }
        removed
    }

    /// The next of its keys in a `table` of the present database in `partition`. Advances `cursor`.
    pub(crate) fn find(
        &self,
        keys: &mut Keys,
        partition: u8,
        table: fn(&Db) -> Option<&Db>,
        cursor: &mut u64,
        budget: &mut usize,
    ) -> Vec<Box<[u8]>> {
        let db = keys.db;
        let from = std::mem::take(cursor);
        let mut found = Vec::new();
        keys.visit(partition, |partition| {
            if let Some(table) = table(&partition.dbs[db]).filter(|table| table.tag_records() > 0) {
                *cursor = self.scan(table, from, budget, |entry| found.push(entry.key().into()));
                *budget = budget.saturating_sub(self.query.tag_count());
            }
        });
        found
    }
}

pub(crate) fn exceeded(limit: TagLimit) -> CmdError {
    CmdError::with(match limit {
        TagLimit::Count => format!("ERR too many tags: the limit is {MAX_TAGS}"),
        TagLimit::Length => format!("ERR a tag is too long: the limit is {MAX_TAG_BYTES} bytes"),
    })
}
