//! Caches with `replicated=no`: their keys are at the primary alone, and end with it.
//!
//! Their changes are no effects, except in a distributed transaction, which needs effects to commit; replicas discard what they
//! get that way. Before a partition is handed over, its primary sends these keys after all, while it serves them, and from then
//! on their changes. So a node that stops or is drained takes nothing with it.
//!
//! Invariant: a replica has keys of such a cache only during a move. Each is then as the primary has it, so a move may be cut
//! short at any time.

use super::Replication;
use super::effect;
use crate::cluster::metadata::{Metadata, NodeId, Setting};
use crate::config::cache::Caches;
use crate::config::id;
use crate::state::caches::{bit, members};
use crate::state::keyspace::lazyfree::{Garbage, Lazyfree};
use crate::state::keyspace::partition::Partition;
use crate::state::log::item::Item;

/// The progress of a move, at the primary. A replica only needs to know that there is one.
#[derive(Clone, Copy, Default)]
pub(crate) struct Move {
    /// The databases that are yet to be sent.
    left: u64,
    /// The position in the first of them.
    cursor: u64,
}

/// The databases without replicas according to `map`. A node's own settings may be older or newer than its roles.
pub(crate) fn databases(map: &Metadata) -> u64 {
    let value = map.settings.get(&Setting::Directive(id::CACHE.name().into())).and_then(Option::as_deref);
    let caches = value.and_then(|value| Caches::parse(std::str::from_utf8(value).ok()?).ok());
    caches.map_or(0, |caches| caches.unreplicated())
}

impl Replication {
    /// Whether changes of database `db` become effects.
    #[inline]
    pub(crate) fn copies(&self, db: usize) -> bool {
        self.is_copied() && (self.unreplicated & bit(db) == 0 || self.is_recording || self.moving.is_some())
    }

    /// Takes the `databases` without replicas from a new map. One that gets replicas again is empty then, but the log may
    /// have keys of it that were moved here, and has none of their deletions.
    pub(crate) fn follow_unreplicated(&mut self, partition: u8, databases: u64) {
        let mut effects = Vec::new();
        let before = std::mem::replace(&mut self.unreplicated, databases);
        members(before & !databases).for_each(|db| effect::write_clear(&mut effects, db));
        if !effects.is_empty() {
            self.log(Item::Part(partition, &effects));
        }
    }

    /// Whether replicas may lack keys of database `db` that they get changes of.
    #[inline]
    pub(super) fn is_moving(&self, db: usize) -> bool {
        self.moving.is_some() && self.unreplicated & bit(db) != 0
    }

    /// Ends the move of this `partition`, if there is one, as it stays here.
    pub(crate) fn cancel_move(&mut self, partition: u8) {
        if self.moving.take().is_some() {
            self.tell_move(partition, false);
        }
    }

    fn tell_move(&mut self, partition: u8, begins: bool) {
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

    /// Notes at a replica that a move `begins`, or ends.
    pub(crate) fn follow_move(&mut self, begins: bool, lazyfree: &Lazyfree) {
        let Some(own) = &mut self.replication else { return };
        own.moving = begins.then(Move::default);
        let databases = own.unreplicated;
        self.discard_unreplicated(databases, lazyfree);
    }

    /// Whether it has keys without replicas that are yet to be sent before it is handed over.
    pub(crate) fn has_keys_to_move(&self) -> bool {
        let Some(own) = self.replication.as_ref() else { return false };
        let has_keys = |db| self.dbs.get(db).is_some_and(|keys| !keys.is_empty());
        own.moving.map_or_else(|| members(own.unreplicated).any(has_keys), |moving| moving.left != 0)
    }

    /// Sends about `size` bytes of these keys; returns the part's end in its lane to `node`, and its length. `number`
    /// is the partition's own, which must have no uncommitted changes.
    pub(crate) fn continue_move(&mut self, number: u8, node: NodeId, size: usize) -> Option<(u64, usize)> {
        let own = self.replication.as_mut()?;
        if own.moving.is_none() {
            // First, as the partition stays in its lane from here on.
            own.moving = Some(Move { left: own.unreplicated, cursor: 0 });
            own.tell_move(number, true);
        }
        let moving = own.moving.as_mut()?;
        let db = members(moving.left).next()?;
        moving.cursor = self.dbs.get(db).map_or(0, |keys| {
            keys.scan_until(moving.cursor, |entry| {
                effect::write_put(&mut own.effects, db, entry);
                own.effects.len() >= size
            })
        });
        if moving.cursor == 0 {
            moving.left &= !bit(db);
        }
        let bytes = own.effects.len();
        own.commit(number);
        Some((own.replica(node)?.last, bytes))
    }
}
