//! Announces changes of keys: to WATCH, client-side caches, blocked clients, and as keyspace events.

use super::Keys;
use super::warm::Touch;
use crate::config::notify;
use crate::state::keyspace::field_events::ChangedFields;
use crate::state::pubsub::tracking::Reader;

impl Keys<'_> {
    /// Announces a change of `key`: counts it, clears its version number, tells its watchers, and publishes
    /// `event` of `class`.
    #[inline]
    pub(crate) fn modified(&mut self, class: i64, event: &'static str, key: &[u8]) {
        self.note(class, event, key, true);
    }

    /// Records a change of `key` for replicas only. As in Redis, watchers and blocked clients do not hear of
    /// what consumers are given and acknowledge.
    pub(crate) fn noted(&mut self, changes: u64, key: &[u8]) {
        if self.is_cache() && self.note_event("", key, true) {
            return;
        }
        self.dirty += changes;
        let db = self.db;
        self.enter(key).0.note_change(db, key);
        self.note_touch(key, || Touch::Edited);
    }

    /// Lets the clients that are blocked on `key` look at it again.
    pub(crate) fn awake(&mut self, key: &[u8]) {
        let db = self.db;
        if self.enter(key).0.is_awaited(db, key) {
            self.rare().ready.keys.push((db, key.into()));
        }
    }

    /// Announces a change that keeps the version number: the value is the same, or was set together with its
    /// number.
    #[inline]
    pub(crate) fn announce(&mut self, class: i64, event: &'static str, key: &[u8]) {
        self.note(class, event, key, false);
    }

    #[inline]
    fn note(&mut self, class: i64, event: &'static str, key: &[u8], voids_version: bool) {
        if (self.caches != 0 || self.is_replaying) && event == "expire" {
            self.note_own_lifetime(key);
        }
        if self.is_cache() && self.note_event(event, key, true) {
            return;
        }
        self.dirty += 1;
        let (state, db, by) = (self.state, self.db, self.author);
        let (at, h) = self.enter_at(key);
        let partition = &mut *self.held[at].1;
        state.key_changed(partition, db, key, by);
        if voids_version {
            partition.dbs[db].changed(h, key);
        }
        if partition.is_awaited(db, key) {
            self.rare().ready.keys.push((db, key.into()));
        }
        self.note_touch(key, || Touch::of(event));
        self.notify(class, event, db, key);
    }

    /// The type of the value of `key`, which is about to be replaced, if there are events for that.
    #[inline]
    pub(crate) fn type_to_overwrite(&self, key: &[u8]) -> Option<&'static str> {
        let is_wanted = self.state.notifies(notify::OVERWRITTEN | notify::TYPE_CHANGED);
        if is_wanted { self.peek(key).map(|entry| entry.type_name()) } else { None }
    }

    /// Publishes that the value of `key` has replaced one of the type `old`, if any.
    #[inline]
    pub(crate) fn note_overwritten(&mut self, key: &[u8], old: Option<&'static str>) {
        if let Some(old) = old {
            self.notify_overwritten(key, old);
        }
    }

    #[cold]
    fn notify_overwritten(&mut self, key: &[u8], old: &str) {
        self.event(notify::OVERWRITTEN, "overwritten", key);
        if self.peek(key).is_some_and(|entry| entry.type_name() != old) {
            self.event(notify::TYPE_CHANGED, "type_changed", key);
        }
    }

    /// Publishes an event that is not a change of its own.
    #[inline]
    pub(crate) fn event(&mut self, class: i64, event: &'static str, key: &[u8]) {
        if (self.caches != 0 || self.is_replaying) && event == "expire" {
            self.note_own_lifetime(key);
        }
        if !(self.is_cache() && self.note_event(event, key, false)) {
            self.notify(class, event, self.db, key);
        }
    }

    /// Announces a change of the hash at `key` like [`Keys::modified`], and publishes which of its fields have `changed`.
    #[inline]
    pub(crate) fn modified_fields(&mut self, event: &'static str, key: &[u8], changed: &ChangedFields) {
        self.modified(notify::HASH, event, key);
        self.notify_fields(event, key, changed);
    }

    /// Publishes that the last `event` of the hash at `key` applies to all `fields`. They are read only if such events are on.
    #[inline]
    pub(crate) fn event_of_fields<'f>(
        &mut self,
        event: &str,
        key: &[u8],
        fields: impl IntoIterator<Item = &'f [u8]>,
    ) {
        let mut changed = ChangedFields::new(self.state);
        if changed.keeps_names() {
            for field in fields {
                changed.add(field);
            }
            self.notify_fields(event, key, &changed);
        }
    }

    #[inline]
    fn notify_fields(&mut self, event: &str, key: &[u8], changed: &ChangedFields) {
        let Some(name) = changed.event_name(event) else { return };
        let is_dropped = self.is_cache() && self.note_event(event, key, false);
        if !is_dropped {
            self.notify(notify::FIELD_CHANNELS, &name, self.db, key);
        }
    }

    /// Records that `reader` has read `key`.
    pub(crate) fn remember(&mut self, key: &[u8], reader: Reader) {
        let reader = match reader {
            Reader::Node(node, _) => Reader::Node(node, Some(self.db as u32)),
            client => client,
        };
        let state = self.state;
        let (partition, _) = self.enter(key);
        state.tracking.remember(partition, key, reader);
    }
}
