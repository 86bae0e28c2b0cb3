//! The keys of a request in warm mode (`state/warm.rs`).
//!
//! Commands know nothing of it. A request first waits for the fetches of its missing keys. Each of its commands then finds
//! the values in place, and afterwards has the keys that it wrote removed upstream.

use super::Keys;
use super::access::visit_keys;
use crate::engine::table::command::{Command, flag};
use crate::state::warm::{Access, Fetches, Job, Removal};
use crate::store::hasher::hash;
use shoal_protocol::resp::Args;
use std::ops::Range;

impl Keys<'_> {
    /// Whether a request in database `db` has to wait for its client's `fetches`, which this starts.
    #[cold]
    pub(crate) fn need_fetches(
        &mut self,
        db: usize,
        command: &Command,
        args: Args,
        fetches: &mut Fetches,
    ) -> bool {
        let mut waits = false;
        visit_keys(db, command, args, |db, key, access| {
            waits |= access != Access::Replace && self.needs_fetch(db, key, fetches);
        });
        waits
    }

    /// [`Keys::need_fetches`] for one key that is read.
    #[cold]
    pub(crate) fn needs_fetch(&mut self, db: usize, key: &[u8], fetches: &mut Fetches) -> bool {
        self.warm_at(db, key).is_some_and(|at| self.held[at].1.needs_fetch(self.state, db, key, fetches))
    }

    /// Stores what upstream has of the keys that a command is about to read. Only a script has not waited for that, if it
    /// has not declared them: it cannot let others run, so its thread blocks.
    #[cold]
    pub(crate) fn load_all(&mut self, command: &Command, args: Args, fetches: &mut Fetches) {
        if !command.flags.has(flag::SCRIPT) {
            visit_keys(self.db, command, args, |db, key, access| self.load(db, key, access, fetches));
        }
    }

    /// [`Keys::load_all`] for one key.
    #[cold]
    pub(crate) fn load(&mut self, db: usize, key: &[u8], access: Access, fetches: &mut Fetches) {
        let Some(at) = self.warm_at(db, key).filter(|_| access != Access::Replace) else { return };
        let partition = &mut *self.held[at].1;
        if partition.load((self.state, self.stats), (db, key), self.now_ms, fetches)
            && partition.is_awaited(db, key)
        {
            self.rare().ready.push((db, key.into()));
        }
    }

    /// Has the keys of a command that has run removed upstream, as far as it has written them. It `has_changed` any, or
    /// none.
    #[cold]
    pub(crate) fn remove_all_upstream(
        &mut self,
        command: &Command,
        args: Args,
        has_changed: bool,
        fetches: &Fetches,
    ) {
        visit_keys(self.db, command, args, |db, key, access| {
            self.remove_upstream(db, key, access, has_changed, fetches);
        });
    }

    /// [`Keys::remove_all_upstream`] for one key.
    #[cold]
    pub(crate) fn remove_upstream(
        &mut self,
        db: usize,
        key: &[u8],
        access: Access,
        has_changed: bool,
        fetches: &Fetches,
    ) {
        let Some(at) = self.warm_at(db, key).filter(|_| access != Access::Read) else { return };
        let (partition, has_failed) = (&mut *self.held[at].1, fetches.miss(db, key));
        // A write that has found no key would have changed one that could not be fetched.
        let is_here = || partition.dbs[db].find(hash(key), key).is_some_and(|entry| !entry.is_placeholder());
        if !has_changed && (has_failed == Some(false) || is_here()) {
            return;
        }
        let removal = partition.remove_upstream(self.state, db, key);
        self.rare().has_debt = true;
        // A client waits for a slow server only once.
        if has_failed != Some(true) {
            self.rare().waits.add_removal(removal);
        }
    }

    /// Flushes the upstream servers of `dbs`. Call it before the keys are removed here, so that none is fetched in between.
    pub(crate) fn flush_upstream(&mut self, dbs: Range<usize>) {
        let state = self.state;
        for db in dbs.filter(|db| state.is_warming(*db)) {
            let removal = Removal::new(db, None, false);
            self.each_partition(|_, partition| partition.owe(&removal));
            self.rare().has_debt = true;
            self.rare().waits.add_removal(removal.clone());
            state.warm.start(Job::Remove(removal));
        }
    }

    /// The index of the partition of `key` among those held, if warm mode applies to it.
    fn warm_at(&self, db: usize, key: &[u8]) -> Option<usize> {
        if !self.state.is_warming(db) || self.is_copy() {
            return None;
        }
        self.index_of(self.state.keyspace.partition_of(db, key)).filter(|at| self.held[*at].1.is_led())
    }
}
