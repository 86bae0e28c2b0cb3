//! Caches with `replicated=no`: only the primary has their keys, which are lost if it fails.
//!
//! Their changes produce no effects, except in a distributed transaction, which needs effects to commit; replicas
//! discard what they get that way. Before a partition is handed over, its primary sends these keys to the replicas
//! after all, while it still serves them, and from then on their changes. This is called a *move*. It lets a node stop
//! or be drained without losing keys.
//!
//! Invariant: a replica has keys of such a cache only during a move. Each key that it has then equals the primary's, so
//! a move may be cut short at any time.

use super::{Replication, Role, effect};
use crate::cluster::metadata::{Metadata, NodeId, Setting};
use crate::config::cache::Caches;
use crate::config::id;
use crate::state::caches::{bit, members};
use crate::state::keyspace::lazyfree::{Garbage, Lazyfree};
use crate::state::keyspace::partition::Partition;
use crate::state::log::item::Item;
use crate::store::db::Db;

/// The progress of a move, at the primary. A replica only needs to know that there is one.
#[derive(Clone, Copy, Default)]
pub(crate) struct Move {
    /// Whether the move must start over, as a replica may lack what was sent so far.
    is_outdated: bool,
    /// The databases that are yet to be sent, one bit each.
    unsent_databases: u64,
    /// Whether the keys of the first unsent database have been sent. Its tombstones and stale values follow them.
    is_at_remains: bool,
    /// The scan cursor in the first unsent database.
    cursor: u64,
}

/// The databases without replicas according to `map`, one bit each. They are read from the map because the node's
/// configuration may be older or newer than the map that gave the partitions their roles.
pub(crate) fn databases(map: &Metadata) -> u64 {
    let value = map.settings.get(&Setting::Directive(id::CACHE.name().into())).and_then(Option::as_deref);
    let caches = value.and_then(|value| Caches::parse(std::str::from_utf8(value).ok()?).ok());
    caches.map_or(0, |caches| caches.unreplicated())
}

impl Replication {
    /// Whether changes of database `db` become effects.
    #[inline]
    pub(crate) fn copies(&self, db: usize) -> bool {
        if !self.is_copied() {
            return false;
        }
        let is_replicated = self.unreplicated & bit(db) == 0;
        is_replicated || self.is_recording || self.moving.is_some()
    }

    /// Sets the `databases` without replicas, from a new map.
    ///
    /// A database that becomes replicated again is empty at that point. But the log may hold keys that a move has
    /// brought here, and holds none of their deletions, so the database is cleared in the log.
    pub(crate) fn set_unreplicated(&mut self, partition: u8, databases: u64) {
        let mut effects = Vec::new();
        let before = std::mem::replace(&mut self.unreplicated, databases);
        for db in members(before & !databases) {
            effect::write_clear(&mut effects, db);
        }
        if !effects.is_empty() {
            // A copy that was away all the while still has the keys from before.
            self.remember_unnamed();
            self.log(Item::Part(partition, &effects));
        }
    }

    /// Whether database `db` is part of a move. Replicas then get changes to keys that they may not have yet.
    #[inline]
    pub(crate) fn is_moving(&self, db: usize) -> bool {
        self.moving.is_some() && self.unreplicated & bit(db) != 0
    }

    /// Cancels the move of `partition`, if there is one, because the hand-over was called off.
    pub(crate) fn cancel_move(&mut self, partition: u8) {
        if self.moving.take().is_some() {
            self.announce_move(partition, false);
        }
    }

    /// Makes a move start over. Call this when a replica begins to get entries, as no catch-up brings it the moved keys.
    pub(super) fn restart_move(&mut self) {
        if let Some(moving) = &mut self.moving {
            debug_assert!(self.role != Role::Demoting, "the hand-over may have been reported");
            moving.is_outdated = true;
        }
    }

    /// Sends the replicas an entry which says that a move `begins` or ends.
    fn announce_move(&mut self, partition: u8, begins: bool) {
        effect::write_move(&mut self.effects, begins);
        self.commit(partition);
    }
}

impl Partition {
    /// Removes all keys of the databases without replicas.
    pub(crate) fn discard_unreplicated(&mut self, databases: u64, lazyfree: &Lazyfree) {
        for db in members(databases) {
            if self.dbs.get(db).is_some_and(|keys| !keys.holds_nothing()) {
                lazyfree.add(Garbage::Tables(vec![std::mem::take(&mut self.dbs[db])]));
            }
        }
    }

    /// At a replica: records that a move `begins` or ends, and drops the unreplicated keys in both cases.
    pub(crate) fn apply_move(&mut self, begins: bool, lazyfree: &Lazyfree) {
        let Some(replication) = &mut self.replication else { return };
        replication.moving = begins.then(Move::default);
        let databases = replication.unreplicated;
        self.discard_unreplicated(databases, lazyfree);
    }

    /// Whether the partition has unreplicated keys that must still be sent before a hand-over.
    pub(crate) fn has_keys_to_move(&self) -> bool {
        let Some(replication) = self.replication.as_ref() else { return false };
        let has_keys =
            |db| self.dbs.get(db).is_some_and(|keys| !keys.holds_nothing()) || self.may_get_back(db);
        match replication.moving {
            Some(moving) => moving.is_outdated || moving.unsent_databases != 0,
            None => members(replication.unreplicated).any(has_keys),
        }
    }

    /// Sends about `size` bytes of unreplicated keys. Returns the position of that entry in the lane to `node`, and its
    /// length. `number` is the number of this partition, which must have no uncommitted changes.
    pub(crate) fn continue_move(&mut self, number: u8, node: NodeId, size: usize) -> Option<(u64, usize)> {
        let replication = self.replication.as_mut()?;
        if replication.moving.is_none_or(|moving| moving.is_outdated) {
            // Set before the first entry is sent, because it keeps the partition in its present lane.
            replication.moving = Some(Move { unsent_databases: replication.unreplicated, ..Move::default() });
            replication.announce_move(number, true);
        }
        let moving = replication.moving.as_mut()?;
        let db = members(moving.unsent_databases).next()?;
        let keys = self.dbs.get(db);
        let remains = keys.and_then(Db::remains);
        let table = if moving.is_at_remains { remains } else { keys };
        let write = if moving.is_at_remains { effect::write_remains } else { effect::write_put };
        moving.cursor = table.map_or(0, |table| {
            table.scan_until(moving.cursor, |entry| {
                write(&mut replication.effects, db, entry);
                replication.effects.len() >= size
            })
        });
        if moving.cursor == 0 {
            moving.is_at_remains = !moving.is_at_remains && remains.is_some();
            if !moving.is_at_remains {
                moving.unsent_databases &= !bit(db);
            }
        }
        let bytes = replication.effects.len();
        replication.commit(number);
        Some((replication.replica(node)?.last, bytes))
    }
}
