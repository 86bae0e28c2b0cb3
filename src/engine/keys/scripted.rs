//! The partitions of a script that runs in place: with the script lock and outside a cluster it may lock more while it runs,
//! and it unlocks all of them during a pause.

use super::{Keys, Located};
use crate::state::keyspace::Guard;
use crate::state::keyspace::Keyspace;
use crate::state::keyspace::partition::Partition;
use crate::store::hasher::hash;

impl<'a> Keys<'a> {
    /// Allows accesses to lock further partitions, waiting for them. Only for the script with the script lock; `known` is
    /// the version of the map under which it was sent.
    pub(crate) fn grow_as_needed(&mut self, known: u64) {
        self.may_lock_more = true;
        self.known = known;
    }

    /// Makes `key` the only routed one, if its partition is held; returns whether it did.
    #[inline]
    pub(crate) fn route_only(&mut self, key: &[u8]) -> bool {
        self.forget_routed();
        let mut located = Located::new(key);
        if !Keyspace::is_by_slot(self.state.keyspace.sharding_stamp()) {
            located.partition = self.state.keyspace.correct(self.db, key, located.partition);
        }
        let Some(at) = self.index_of(located.partition) else { return false };
        located.held_at = at as u8;
        self.at = 0;
        self.routed.push(located);
        true
    }

    /// Whether `partition` is held.
    pub(crate) fn holds(&self, partition: u8) -> bool {
        self.index_of(partition).is_some()
    }

    /// Locks `partition`, too, unless it stays in use for some milliseconds. Only for the script with the script lock.
    pub(crate) fn try_hold(&mut self, partition: u8) -> bool {
        debug_assert!(self.may_lock_more && !self.holds(partition));
        let Some(guard) = self.state.keyspace.enter_for_script(partition) else { return false };
        self.hold_more(partition, guard);
        true
    }

    /// Unlocks the partitions while `pause` runs and locks them again; returns whether this node still serves
    /// them. Only for a running script, while other requests are refused and housekeeping rests.
    pub(crate) fn pause(&mut self, pause: &dyn Fn()) -> bool {
        let left: Vec<Left> = self.held.drain(..).map(|(number, guard)| Left::new(number, guard)).collect();
        pause();
        let mut are_ours = true;
        for left in left {
            let number = left.number;
            let mut partition = self.state.keyspace.enter(number);
            are_ours &= left.take_back(&mut partition);
            self.held.push((number, partition));
        }
        are_ours
    }

    #[cold]
    pub(super) fn enter_more(&mut self, key: &[u8]) -> (usize, u32) {
        assert!(self.may_lock_more, "a command touched a key that its row does not name");
        let partition = self.partition_of(key);
        (self.hold_more(partition, self.state.keyspace.enter(partition)), hash(key))
    }

    /// Adds a partition to those held, and returns its index.
    pub(super) fn hold_more(&mut self, partition: u8, guard: Guard<'a>) -> usize {
        // The indexes of held partitions change.
        self.forget_routed();
        let at = self.held.partition_point(|(held, _)| *held < partition);
        self.held.insert(at, (partition, guard));
        at
    }
}

/// The state of a partition that its script has left for a pause.
struct Left {
    number: u8,
    epoch: Option<u64>,
    is_undoable: bool,
    /// The script's effects so far. Replicas must get all of them or none, but another entry may be sent
    /// meanwhile.
    effects: Vec<u8>,
}

impl Left {
    fn new(number: u8, mut partition: Guard<'_>) -> Left {
        partition.is_paused = true;
        if let Some(uncommitted) = &mut partition.uncommitted {
            uncommitted.is_running = false;
        }
        let is_undoable = partition.uncommitted.is_some();
        let own = partition.replication.as_mut();
        let (epoch, effects) = own.map(|own| (own.epoch, std::mem::take(own.effects()))).unzip();
        Left { number, epoch, is_undoable, effects: effects.unwrap_or_default() }
    }

    /// Restores the state of the partition; returns whether this node still serves it.
    fn take_back(self, partition: &mut Partition) -> bool {
        partition.is_paused = false;
        partition.unsettled.wake();
        if let Some(uncommitted) = &mut partition.uncommitted {
            uncommitted.is_running = true;
        }
        let is_ours = partition.is_led()
            && partition.replication.as_ref().map(|own| own.epoch) == self.epoch
            && partition.uncommitted.is_some() == self.is_undoable;
        if is_ours && let Some(own) = &mut partition.replication {
            *own.effects() = self.effects;
        }
        is_ours
    }
}
