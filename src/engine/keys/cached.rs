//! The rules of named caches for the keys that commands use: `ttl`, `sliding`, `tombstone` and `stale`.
//!
//! Commands know nothing of them. Accesses are noted while a command runs, and the rules are applied once it has ended and its
//! own effects are written. So a replica, which runs the command without rules, gets the same result from it, and then the
//! effects of the rules (`state/keyspace/partition/cached.rs`).
//!
//! A write that a tombstone stops is carried out, so that its reply is the usual one. Nobody is told of it, and the key is
//! removed again before anybody else can see it.
//!
//! Lifetimes are given after each command, also in a transaction or script, so that no way of ending one can leave them out.
//! The run itself does not see them (`cached/runs.rs`).
//!
//! A TTL that comes from the cache's default is marked, so that `EXPIRE ... NX` may replace it. Replay ignores that mark, so
//! that old logs give the same result as when they were written. The primary therefore replicates `EXPIRE ... NX` without its
//! condition.

mod runs;

use super::Keys;
use super::warm::Touch;
use crate::engine::table::command::{Command, flag};
use crate::engine::table::facts::Fact;
use crate::state::caches::{Rules, bit};
use crate::store::db::{Tombstone, is_stale};
use crate::store::entry::Entry;
use crate::store::table::Keyed;
use crate::store::table::Place;
use shoal_protocol::resp::Args;
use std::collections::BTreeMap;

/// How long a reader has to refill a stale value before another is asked to, unless that is more than half of `stale`.
const REFILL_MS: i64 = 1000;

/// What a request is for, as far as that matters to the rules.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Purpose {
    /// It reads strings and nothing else, so it may get stale ones.
    Read,
    /// It stores what it brings, whether or not its keys exist, so tombstones stop it.
    PlainWrite,
    /// It adds to a counter, whose window must neither begin late nor grow.
    Count,
    /// Anything else.
    Other,
}

impl Purpose {
    /// The purpose of a request.
    pub(crate) fn of(command: &Command, args: Args) -> Purpose {
        if command.is(Fact::ReadsStrings) {
            return Purpose::Read;
        }
        if command.is(Fact::Counts) || (command.inspect.counts)(args) {
            return Purpose::Count;
        }
        // What a command takes from another key would be lost.
        let is_plain = command.flags.has(flag::DENYOOM)
            && command.keys.len() == 1
            && !command.is(Fact::UsesExtras)
            && !(command.inspect.is_conditional)(args);
        if is_plain { Purpose::PlainWrite } else { Purpose::Other }
    }
}

/// What the running command has done to a key.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Use {
    Read,
    Written,
    Counted,
    /// It has set the key's expiry, or brought it along.
    Timed,
    /// It has removed the expiry and nothing else.
    Persisted,
    Deleted,
    /// It has written the key although this tombstone forbids that, so the write will be dropped. `ends_lock` is set if
    /// the key had a lock with tags. The write has removed these, so a removal by tag could no longer end the lock.
    Dropped {
        tombstone: Tombstone,
        ends_lock: bool,
    },
}

/// What the rules have yet to do for a command, transaction or script.
#[derive(Default)]
pub(super) struct Pending {
    /// By key, with its database.
    uses: BTreeMap<Box<[u8]>, (usize, Use)>,
    run: runs::Run,
}

impl Keys<'_> {
    /// Whether the present database is a named cache, and these are not the keys of a replica that follows its primary.
    #[inline(always)]
    pub(crate) fn is_cache(&self) -> bool {
        self.caches != 0 && self.caches & bit(self.db) != 0
    }

    fn rules(&self) -> Rules {
        self.state.caches.rules(self.db)
    }

    fn rules_for(&self, key: &[u8]) -> Rules {
        self.state.caches.rules_for(self.db, key)
    }

    /// Whether `key` has a lifetime that its cache has given it. Replicas never see one, so a command that acts on it must
    /// not be sent to them as it stands.
    #[inline]
    pub(crate) fn has_default_lifetime(&self, key: &[u8]) -> bool {
        self.is_cache() && self.peek(key).is_some_and(Entry::has_default_lifetime)
    }

    /// [`Keys::alive`] in a cache.
    #[inline(never)]
    pub(super) fn alive_in_cache(&mut self, key: &[u8], counted: bool, touch: bool) -> Option<&mut Entry> {
        match self.place(key) {
            Some((at, place)) if !counted => self.entry_at(at, place, touch),
            None if !counted => None,
            None if self.purpose == Purpose::Read && self.gets_stale(key) => {
                let (db, now_ms) = (self.db, self.now_ms);
                let counts = self.stats.cache(db);
                let recorder = self.recorder();
                self.stats.hits.add(1);
                counts.hits.add(1);
                counts.stale_hits.add(1);
                let (partition, h) = self.enter(key);
                let stale = partition.dbs[db].stale(h, key, now_ms)?;
                recorder.read(stale, now_ms);
                Some(stale)
            }
            found => self.count(key, found, touch),
        }
    }

    /// Whether the reader of a missing `key` gets its stale value.
    fn gets_stale(&mut self, key: &[u8]) -> bool {
        let (state, db, now_ms, stale_ms) = (self.state, self.db, self.now_ms, self.rules().stale_ms);
        let (partition, h) = self.enter(key);
        stale_ms > 0
            && partition.dbs[db].stale(h, key, now_ms).is_some()
            && state.caches.rules_for(db, key).stale_ms > 0
            && !partition.dbs[db].takes_turn_to_refill(h, key, now_ms, REFILL_MS.min(stale_ms / 2))
    }

    /// Whether the present database keeps stale values that the command may end.
    pub(crate) fn may_end_stale(&self) -> bool {
        self.is_cache() && self.rules().stale_ms > 0 && !self.looks_only
    }

    /// Removes the stale values that a scan of `partition` would have listed between two cursors. Frameworks clear a
    /// cache by deleting the keys that it lists, and would otherwise leave these behind. Returns how many remains it
    /// has looked at.
    pub(crate) fn end_stale(
        &mut self,
        partition: u8,
        (from, to): (u64, u64),
        is_listed: impl Fn(&Entry) -> bool,
    ) -> usize {
        let (state, db) = (self.state, self.db);
        let mut looks = 0;
        self.visit(partition, |partition| {
            let mut listed: Vec<Box<[u8]>> = Vec::new();
            partition.dbs[db].scan_remains(from, to, |remains| {
                looks += 1;
                if is_stale(remains) && is_listed(remains) {
                    listed.push(remains.key().into());
                }
            });
            listed.iter().for_each(|key| partition.end_stale(state, db, key));
        });
        looks
    }

    /// Notes that a read has found `key` at `place` of the held partition `at`, and whether it will `touch` it.
    #[inline(never)]
    pub(super) fn note_hit(&mut self, key: &[u8], at: usize, place: Place, touch: bool) {
        self.stats.cache(self.db).hits.add(1);
        let expires_at = self.held[at].1.dbs[self.db].at(place).and_then(Entry::expires_at);
        if self.rules().renewal(expires_at, self.now_ms).is_some()
            && (touch || self.purpose == Purpose::Read && !self.no_touch)
            && self.use_of(key).is_none()
            && self.rules_for(key).sliding
            && self.may_expire()
        {
            self.note_use(key, Use::Read);
        }
    }

    /// Notes that `key` of the held partition `at` is about to get a new value.
    #[inline(never)]
    pub(super) fn note_put(&mut self, at: usize, h: u32, key: &[u8]) {
        let tombstone = self.held[at].1.dbs[self.db].tombstone(h, key, self.now_ms);
        // A tombstone does not stop the transaction or script that has itself deleted the key or found it missing.
        if let Some(tombstone) = tombstone
            && self.purpose == Purpose::PlainWrite
            && self.rules_for(key).tombstone_ms > 0
            && tombstone.run != self.run(at)
        {
            let placeholder = self.held[at].1.dbs[self.db].placeholder(h, key);
            let ends_lock = placeholder.is_some_and(|entry| !entry.attachment().tags.is_empty());
            self.note_use(key, Use::Dropped { tombstone, ends_lock });
        }
    }

    /// Notes an `event` of `key`; `is_change` is false for one that only accompanies a change. Returns true if a
    /// tombstone drops the write, which must then not be announced.
    #[inline(never)]
    pub(super) fn note_event(&mut self, event: &str, key: &[u8], is_change: bool) -> bool {
        let new = match (self.use_of(key), event) {
            (Some(Use::Dropped { .. }), _) => return true,
            (_, "expire" | "restore") => Use::Timed,
            (None | Some(Use::Read), "persist") => Use::Persisted,
            (None | Some(Use::Read), _) if is_change && self.purpose == Purpose::Count => Use::Counted,
            (None | Some(Use::Read), _) if is_change => Use::Written,
            _ => return false,
        };
        if self.rules().ttl_ms > 0 {
            self.note_use(key, new);
        }
        false
    }

    /// Notes that a client has set the expiry of `key`, perhaps to the very time that its cache had given it. Replicas do
    /// this too.
    #[inline(never)]
    pub(super) fn note_own_lifetime(&mut self, key: &[u8]) {
        if self.state.caches.named() & bit(self.db) != 0
            && self.peek(key).is_some_and(Entry::has_default_lifetime)
        {
            let db = self.db;
            let (partition, h) = self.enter(key);
            partition.dbs[db].set_default_lifetime(h, key, false);
        }
    }

    /// Notes that a client has deleted `key`, whether or not that `existed`. Call it after [`Keys::modified`].
    #[inline(always)]
    pub(crate) fn note_delete(&mut self, key: &[u8], existed: bool) {
        if !existed {
            self.void_lock_of_missing(key);
            if self.state.warm.is_on() {
                self.delete_upstream(key);
            }
        }
        if self.is_cache() {
            self.note_delete_in_cache(key, existed);
        }
    }

    #[inline(never)]
    fn note_delete_in_cache(&mut self, key: &[u8], existed: bool) {
        let (state, db, now_ms, by) = (self.state, self.db, self.now_ms, self.author);
        // The value may have expired just now.
        let was_there = existed || self.exists(key);
        let (partition, h) = self.enter(key);
        if !was_there && partition.dbs[db].stale(h, key, now_ms).is_some() {
            partition.drop_remains(db, key);
            state.key_changed(partition, db, key, by);
        } else if existed && self.rules_for(key).tombstone_ms > 0 {
            self.note_use(key, Use::Deleted);
        }
    }

    fn use_of(&self, key: &[u8]) -> Option<Use> {
        let (db, what) = self.rare.as_ref()?.pending.uses.get(key)?;
        (*db == self.db).then_some(*what)
    }

    fn note_use(&mut self, key: &[u8], what: Use) {
        let db = self.db;
        self.rare().pending.uses.insert(key.into(), (db, what));
    }

    /// Applies the rules to the keys of a command whose own effects are written.
    #[inline(always)]
    pub(super) fn apply_rules(&mut self) {
        if self.rare.as_ref().is_some_and(|rare| !rare.pending.uses.is_empty()) {
            self.apply_pending();
        }
    }

    #[inline(never)]
    fn apply_pending(&mut self) {
        let selected_db = self.db;
        for (key, (db, what)) in std::mem::take(&mut self.rare().pending.uses) {
            self.db = db;
            if let Some((at, h)) = self.search(&key) {
                self.apply_rule(at, h, &key, what);
            }
        }
        self.db = selected_db;
    }

    fn apply_rule(&mut self, at: usize, h: u32, key: &[u8], what: Use) {
        let (db, now_ms, rules) = (self.db, self.now_ms, self.rules_for(key));
        let tombstone = match what {
            Use::Dropped { tombstone, .. } => {
                self.stats.cache(db).dropped_writes.add(1);
                tombstone
            }
            Use::Deleted => {
                self.held[at].1.save_remains(db, key, None);
                Tombstone { until_ms: now_ms + rules.tombstone_ms, run: self.run(at) }
            }
            Use::Read | Use::Written | Use::Counted | Use::Timed | Use::Persisted => {
                let Some(entry) = self.held[at].1.dbs[db].find(h, key) else { return };
                let old = entry.expires_at();
                let until_ms = match (what, old) {
                    (Use::Written | Use::Counted | Use::Timed, None) => {
                        (rules.ttl_ms > 0).then_some(now_ms + rules.ttl_ms)
                    }
                    (Use::Written | Use::Read, _) => rules.renewal(old, now_ms),
                    (Use::Counted, _) if entry.has_default_lifetime() => rules.renewal(old, now_ms),
                    _ => None,
                };
                if let Some(until_ms) = until_ms {
                    self.held[at].1.set_lifetime(db, key, until_ms, now_ms);
                    self.note_timed(key, old);
                    self.note_touch(key, || Touch::Lifetime);
                }
                return;
            }
        };
        let mut remains = tombstone.entry(key);
        remains.set_clock(self.recorder().fresh(now_ms));
        self.held[at].1.put_remains(db, remains, now_ms);
        if matches!(what, Use::Dropped { ends_lock: true, .. }) {
            self.void_lock_of_missing(key);
        }
    }
}
