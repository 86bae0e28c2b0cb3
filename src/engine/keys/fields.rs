//! Access to hashes, whose fields can expire.
//!
//! An expired field does not exist: an access to the hash first removes such fields, or hides them if nothing
//! may be removed or there are many. The housekeeping finds hashes by the earliest expiry of their fields, so
//! every change of a hash must go through this module, which tracks that time.

use super::{Keys, object, object_mut};
use crate::engine::error::CmdError;
use crate::state::keyspace::expiry::Expiry;
use crate::store::table::Place;
use crate::store::types::hash::Hash;
use std::sync::atomic::Ordering;

/// Maximum due fields that a command removes. The housekeeping removes the others: a million would take half
/// a second.
const MAX_EXPIRED: usize = 100;

impl Keys<'_> {
    /// The hash of `key`, to read it.
    #[inline]
    pub(crate) fn read_hash(&mut self, key: &[u8]) -> Result<Option<&Hash>, CmdError> {
        let found = self.place_of_fields(key);
        self.count(key, found, !self.no_touch).map(|entry| object(entry)).transpose()
    }

    /// Applies `change` to the hash of `key`; `None` if there is no such key. Call [`Keys::modified`]
    /// afterwards, and [`Keys::remove`] if the hash is empty then.
    #[inline]
    pub(crate) fn change_hash<R>(
        &mut self,
        key: &[u8],
        change: impl FnOnce(&mut Hash) -> R,
    ) -> Result<Option<R>, CmdError> {
        match self.place_of_fields(key) {
            None => Ok(None),
            Some((at, place)) => self.change_at(key, at, place, change).map(Some),
        }
    }

    /// Applies `change` to the hash of `key`, or to a new one if there is none; `change` must not leave it
    /// empty.
    #[inline]
    pub(crate) fn create_hash<R>(
        &mut self,
        key: &[u8],
        change: impl FnOnce(&mut Hash) -> R,
    ) -> Result<R, CmdError> {
        let (at, place) = match self.place_of_fields(key) {
            Some(found) => found,
            None => self.create::<Hash>(key, Hash::new),
        };
        self.change_at(key, at, place, change)
    }

    /// Where `key` lies if it has not expired. Removes or hides expired fields of a hash.
    #[inline(always)]
    fn place_of_fields(&mut self, key: &[u8]) -> Option<(usize, Place)> {
        let (at, place) = self.place(key)?;
        let db = &self.held[at].1.dbs[self.db];
        if db.fielded_len() == 0 {
            return Some((at, place));
        }
        let entry = db.at(place)?;
        // A reader of this copy may have hidden fields that are not due by the primary's clock.
        let hides = |entry| object::<Hash>(entry).is_ok_and(Hash::hides_any);
        if entry.field_expiry().is_some_and(|at_ms| at_ms <= self.now_ms || hides(entry)) {
            self.expire_fields(key);
            return self.place(key);
        }
        Some((at, place))
    }

    #[inline]
    fn change_at<R>(
        &mut self,
        key: &[u8],
        at: usize,
        place: Place,
        change: impl FnOnce(&mut Hash) -> R,
    ) -> Result<R, CmdError> {
        let touch = !self.no_touch;
        let (_, h) = self.enter_at(key);
        self.held[at].1.dbs[self.db].before_change(h, key);
        let entry = self.entry_at(at, place, touch).expect("nothing moved since");
        let before = entry.field_expiry();
        let result = change(object_mut(entry)?);
        let after = entry.field_expiry();
        if before != after {
            self.held[at].1.dbs[self.db].index_fields(h, before, after, self.now_ms);
        }
        Ok(result)
    }

    #[cold]
    fn expire_fields(&mut self, key: &[u8]) {
        let (at, h) = self.enter_at(key);
        // If active expiry is switched off, the user wants to see due fields.
        let may_expire = self.may_expire() && self.state.active_expire.load(Ordering::Relaxed);
        let [now_ms, hidden_ms] = [self.now_ms, self.due_ms].map(|at_ms| u64::try_from(at_ms).unwrap_or(0));
        let entry = self.held[at].1.dbs[self.db].find_mut(h, key);
        let Some(Ok(hash)) = entry.map(object_mut::<Hash>) else { return };
        hash.hide_due(hidden_ms);
        // Replicas that run the same command must decide alike.
        if !may_expire || hash.has_many_due(now_ms, MAX_EXPIRED) {
            return;
        }
        let mut expiry = Expiry::new(self.state, self.stats, self.now_ms);
        expiry.remove_fields(&mut self.held[at].1, self.db, h, key);
        self.finish_expiry(expiry);
    }
}
