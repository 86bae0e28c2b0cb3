//! The role of each partition on this node under a new map.

use super::promoting::Promotion;
use super::{Action, Reconciler, keeping};
use crate::cluster::metadata::{Assignment, Metadata, NodeId};
use crate::ordered::VecSet;
use crate::state::State;
use crate::state::keyspace::Guard;
use crate::state::keyspace::partition::Partition;
use crate::state::log::item::Item;
use crate::state::replication::restored::{Restored, Source};
use crate::state::replication::{ReplicaLink, Replication, Role, unreplicated};
use std::sync::Arc;

impl Reconciler {
    /// Gives each partition its role under `map`, then publishes the map.
    pub fn adopt(&mut self, state: &State, map: Arc<Metadata>, now_ns: u64) -> Vec<Action> {
        let before = state.cluster.map();
        // A partition that this node takes over must not serve a paused request.
        state.pause.adopt(&map.settings);
        self.unreplicated = unreplicated::databases(&map);
        state.cluster.read_leases.pledges.follow(&map, self.unreplicated);
        self.readers.note_dropped(state, &before, &map, now_ns);
        self.keeping.wanted = keeping::wanted(&map, self.me);
        self.assign_all(state, &before, &map, now_ns);
        self.publish_kept(state);
        self.cut_off.clear();
        self.has_map_since_proposal = true;
        self.reported
            .retain(|(partition, period, _)| map.partitions[usize::from(*partition)].period() == *period);
        // Parts of new copies are applied as soon as the map is published.
        self.holding.follow(state, &map, self.me, self.unreplicated, &self.keeping.kept, now_ns);
        state.cluster.publish(map);
        std::mem::take(&mut self.actions)
    }

    /// Gives all partitions their roles as far as that is possible now, and ends the streams that they no longer need.
    pub(super) fn assign_all(&mut self, state: &State, before: &Metadata, map: &Metadata, now_ns: u64) {
        let mut was_deposed = false;
        let mut receivers = VecSet::new();
        self.readers.held_back.clear();
        self.readers.streams.clear();
        for (number, assignment) in map.numbered() {
            let old = before.partitions.get(usize::from(number));
            let leads =
                |other: &Assignment| other.primary() == Some(self.me) && other.epoch == assignment.epoch;
            let keeps_leading = old.is_some_and(leads) && leads(assignment);
            let keeps_role = keeps_leading || old == Some(assignment);
            let is_held_back =
                keeps_leading && state.cluster.read_leases.pledges.would_be_broken(number, now_ns);
            let entered = if is_held_back {
                self.readers.held_back.insert(number);
                None
            } else if keeps_role {
                // A script may hold the partition for long, and waiting would delay the map for all others.
                state.keyspace.enter_unless_scripted(number)
            } else {
                Some(state.keyspace.enter(number))
            };
            let Some(mut partition) = entered else {
                receivers.extend(assignment.replicas().iter().chain(&assignment.joining));
                self.deferred.insert(number);
                continue;
            };
            self.deferred.remove(&number);
            was_deposed |= self.assign(state, &mut partition, number, map, now_ns);
            if let Some(replication) = &partition.replication {
                receivers.extend(replication.replicas.iter().map(|replica| replica.stream.node));
            }
        }
        if was_deposed {
            self.lose_streams(state, map, now_ns);
        } else {
            self.keep_streams(state, map, &receivers);
        }
        for promotion in self.promoting.values_mut() {
            promotion.relying.get_or_insert_with(|| state.cluster.rely_on_keepers());
        }
    }

    /// Applies the map to the partitions that [`Reconciler::adopt`] skipped because of a script or a read lease.
    pub(super) fn assign_deferred(&mut self, state: &State, map: &Metadata, now_ns: u64) {
        for number in std::mem::take(&mut self.deferred) {
            match self.enter_unless_deferred(state, number) {
                Some(mut partition) => {
                    self.assign(state, &mut partition, number, map, now_ns);
                }
                None => {
                    self.deferred.insert(number);
                }
            }
        }
    }

    /// Locks a partition, unless a script or a read lease keeps the map from taking effect in it.
    fn enter_unless_deferred<'s>(&self, state: &'s State, number: u8) -> Option<Guard<'s>> {
        if self.readers.held_back.contains(&number) {
            None
        } else {
            state.keyspace.enter_unless_scripted(number)
        }
    }

    /// Gives a partition its role. Returns whether this node was deposed as its primary while entries may
    /// still have been on their way to replicas.
    fn assign(
        &mut self,
        state: &State,
        partition: &mut Partition,
        number: u8,
        map: &Metadata,
        now_ns: u64,
    ) -> bool {
        let assignment = &map.partitions[usize::from(number)];
        let is_primary = assignment.primary() == Some(self.me);
        let is_in_sync = assignment.in_sync.contains(&self.me);
        state.versions.enter_epoch(number, assignment.epoch);
        let is_same_epoch =
            partition.replication.as_ref().is_some_and(|replication| replication.epoch == assignment.epoch);
        if !is_primary || !is_same_epoch {
            partition.roll_back();
        }
        if !assignment.involves(self.me) || !is_same_epoch {
            partition.abandon_catch_up(number, &state.lazyfree);
        }
        let mut replication =
            partition.replication.take().unwrap_or_else(|| Box::new(Replication::new(Role::None, 0)));
        let is_new_epoch = replication.epoch != assignment.epoch;
        // No request waits for a partition that is no longer served and whose entries have all been
        // acknowledged.
        let replies_may_wait = match replication.role {
            Role::Primary => true,
            Role::Demoting => !replication.has_all_arrived(),
            Role::Promoting | Role::Replica | Role::None => false,
        };
        let keeps_leading = is_primary && !is_new_epoch;
        let was_deposed = replies_may_wait && !keeps_leading;
        if was_deposed {
            self.keep_unacked(state, &replication, number, now_ns);
        }
        if !is_primary {
            self.promoting.remove(&number);
            self.restoring.partitions.remove(&number);
            partition.send_waiters_on();
        }
        if is_new_epoch || !assignment.involves(self.me) {
            replication.staged.clear(&state.lazyfree);
        }
        if is_new_epoch || !assignment.replicas().contains(&self.me) {
            replication.read_lease = None;
        }
        replication.set_unreplicated(number, self.unreplicated);
        // A copy that drops out of sync is kept, but marked as outdated.
        if falls_behind(&replication, assignment, self.me) && self.keeping.wanted.contains(number) {
            replication.count_unnumbered();
            replication.recent.clear();
            replication.forget_notices();
            replication.restored = Some(unconfirmed(state, self.keeping.leased_ns.or(Some(now_ns))));
        }
        if is_new_epoch {
            debug_assert!(replication.epoch < assignment.epoch, "maps are adopted in order");
            // Keys of unreplicated caches survive a change of primary only if a hand-over has moved them here, or if
            // this node had them before it joined the cluster.
            let was_handed_here = is_primary && assignment.was_handed_over;
            let has_moved_here = replication.moving.take().is_some() && was_handed_here;
            let is_first_live_epoch = replication.epoch == 0 && replication.restored.is_none();
            if !is_first_live_epoch && !has_moved_here {
                partition.discard_unreplicated(self.unreplicated, &state.lazyfree);
            }
            replication.since = map.version;
            replication.incoming = None;
        }
        if is_primary {
            if is_new_epoch {
                // Watched keys may have changed under another primary, which this node could not notice.
                partition.touch_all_watched();
            }
            if self.lead(state, &mut replication, number, map, now_ns) {
                partition.empty(&state.lazyfree);
            }
        } else if assignment.involves(self.me) {
            become_replica(&mut replication, assignment.epoch, is_in_sync);
        } else if replication.restored.is_some() && replication.is_whole {
            // The map gives this node no copy, but it keeps its outdated one: see `keeping.rs`.
            replication.replicas.clear();
            replication.role = Role::None;
            replication.epoch = assignment.epoch;
            replication.stream = 0;
        } else {
            forget_copy(&mut replication, number, assignment.epoch, now_ns);
            partition.empty(&state.lazyfree);
            // Quotas shrink with the number of copies.
            state.count_memory(partition);
        }
        if is_in_sync {
            replication.completions.count_from(map.version);
        }
        if !is_in_sync && replication.restored.is_some() {
            self.keeping.kept.insert(number);
            self.restoring.out_of_sync.insert(number);
        } else {
            self.keeping.kept.remove(&number);
        }
        partition.replication = Some(replication);
        partition.unsettled.wake();
        was_deposed
    }

    /// Keeps the entries that replicas have not acknowledged. The next primary may lack them, and answers to clients may
    /// depend on this node as one of their hint holders: see `state/replication/hints.rs`.
    fn keep_unacked(&self, state: &State, replication: &Replication, number: u8, now_ns: u64) {
        for stream in replication.replicas.iter().map(ReplicaLink::lane) {
            state.hints.add((self.me, stream.number), stream.unacked(number), now_ns);
        }
    }

    /// Makes this node the primary, or keeps it so. Returns true if it has no valid copy, and the caller must empty the
    /// partition.
    fn lead(
        &mut self,
        state: &State,
        replication: &mut Replication,
        number: u8,
        map: &Metadata,
        now_ns: u64,
    ) -> bool {
        let assignment = &map.partitions[usize::from(number)];
        let is_new =
            replication.epoch != assignment.epoch || matches!(replication.role, Role::None | Role::Replica);
        // The founder brings its keys into the first epoch.
        let is_founding = replication.epoch == 0 && assignment.epoch == 1;
        let lacks_copy = replication.epoch == 0 || !replication.is_whole;
        let must_empty = is_new && lacks_copy && !is_founding && replication.restored.is_none();
        if must_empty {
            replication.log(Item::Drop(number));
            replication.is_whole = false;
            replication.restored = Some(unconfirmed(state, None));
        }
        // Another node may have a better copy, which `restoring.rs` finds out before the promotion begins.
        if replication.restored.is_some() {
            replication.replicas.clear();
            replication.role = Role::Promoting;
            replication.epoch = assignment.epoch;
            self.promoting.remove(&number);
            self.restoring.partitions.entry(number).or_insert(now_ns);
            return must_empty;
        }
        if is_new {
            replication.epoch = assignment.epoch;
            replication.is_whole = true;
            // After a hand-over, hint holders need not be asked, unless the last primary never wrote an entry. In that
            // case it had only a copy from disk and handed over without serving, so it never collected their entries.
            let has_all = assignment.was_handed_over && replication.made_in + 1 == assignment.epoch;
            let hint_holders = if has_all { VecSet::new() } else { map.keepers.keys().copied().collect() };
            self.begin_promotion(replication, number, assignment, hint_holders, now_ns);
        }
        // Serve again as before if a hand-over has been called off.
        if assignment.hand_over.is_none() {
            replication.is_closing = false;
            if replication.role == Role::Demoting {
                replication.role = Role::Primary;
            }
            if replication.role == Role::Primary {
                replication.cancel_move(number);
            }
        }
        self.restart_promotion_if_lost(state, replication, number, map, now_ns);
        // A copy that was given up and restarted since is a new copy, and has nothing yet.
        let stays = |node: NodeId, begun: u64| {
            let is_same = begun == assignment.given_up && assignment.joining.contains(&node);
            is_same || assignment.in_sync.contains(&node)
        };
        replication.replicas.retain(|replica| stays(replica.stream.node, replica.begun));
        for replica in &mut replication.replicas {
            if assignment.in_sync.contains(&replica.stream.node) {
                replica.count_in_sync();
            }
        }
        false
    }

    /// Starts a promotion: the partition is served once it is known what its replicas and the hint holders have.
    pub(super) fn begin_promotion(
        &mut self,
        replication: &mut Replication,
        number: u8,
        assignment: &Assignment,
        hint_holders: VecSet<NodeId>,
        now_ns: u64,
    ) {
        replication.replicas.clear();
        let promotion = Promotion::new(replication.epoch, replication.last_entry(), now_ns, hint_holders);
        if assignment.replicas().is_empty()
            && self.reported_of(number, assignment).next().is_none()
            && !promotion.awaits_hint_holders(self.me, now_ns)
            && !self.readers.must_delay_promotion(number, assignment, now_ns)
        {
            replication.begin_to_serve(number);
            self.promoting.remove(&number);
        } else {
            replication.role = Role::Promoting;
            self.promoting.insert(number, promotion);
        }
    }

    /// Ends the streams that are no longer needed: those to nodes without a copy, and broken ones that no
    /// partition uses.
    fn keep_streams(&mut self, state: &State, map: &Metadata, receivers: &VecSet<NodeId>) {
        let me = self.me;
        self.streams.retain(|node, progress| {
            let involved = map
                .partitions
                .iter()
                .any(|assignment| assignment.primary() == Some(me) && assignment.involves(*node));
            let is_defunct = !receivers.contains(node) && progress.stream.is_broken();
            if involved && !is_defunct {
                return true;
            }
            // Releasing the stream would confirm writes that a replica with a read lease lacks.
            if state.cluster.read_leases.pledges.has_any(*node) {
                self.readers.streams.insert(*node);
                return true;
            }
            progress.stream.release();
            false
        });
    }

    /// Ends all streams, since this node lost a partition whose records they may still carry. Partitions that
    /// are still served here find out again what their replicas have.
    fn lose_streams(&mut self, state: &State, map: &Metadata, now_ns: u64) {
        for progress in std::mem::take(&mut self.streams).into_values() {
            progress.stream.lose();
        }
        // Keep only the pending proposal: a queued one may report a replica that is no longer caught up.
        self.proposals.truncate(1);
        self.finished.clear();
        for number in (0..=u8::MAX).take(map.partitions.len()) {
            // Until a deferred partition is assigned, its changes go to a lost stream and are not acknowledged.
            let Some(mut partition) = self.enter_unless_deferred(state, number) else {
                self.deferred.insert(number);
                continue;
            };
            if let Some(replication) = &mut partition.replication {
                self.restart_promotion_if_lost(state, replication, number, map, now_ns);
            }
        }
    }

    /// Restarts the promotion of a partition that is served here if the streams to its replicas are lost.
    fn restart_promotion_if_lost(
        &mut self,
        state: &State,
        replication: &mut Replication,
        number: u8,
        map: &Metadata,
        now_ns: u64,
    ) {
        // A partition that is ready to be handed over stays so: the control plane may have been told already.
        let is_done = replication.role == Role::Demoting && replication.has_all_arrived();
        if !is_done && replication.replicas.iter().any(|replica| replica.stream.is_lost()) {
            self.keep_unacked(state, replication, number, now_ns);
            let assignment = &map.partitions[usize::from(number)];
            self.begin_promotion(replication, number, assignment, VecSet::new(), now_ns);
        }
    }
}

/// Whether the copy of node `me` has been complete and live, but may lack acknowledged writes under this `assignment`.
fn falls_behind(replication: &Replication, assignment: &Assignment, me: NodeId) -> bool {
    let was_live = replication.is_whole && replication.restored.is_none() && replication.epoch != 0;
    // A joining copy that is complete has just caught up, and follows the primary of its epoch.
    let follows =
        assignment.in_sync.contains(&me) || assignment.involves(me) && replication.epoch == assignment.epoch;
    was_live && (!follows || replication.epoch < assignment.empty_since)
}

/// Makes this node a replica of the partition in `epoch`. It is a joining one unless it `is_in_sync`.
fn become_replica(replication: &mut Replication, epoch: u64, is_in_sync: bool) {
    if !is_in_sync && replication.role != Role::Replica && replication.restored.is_none() {
        replication.is_whole = false;
    }
    replication.replicas.clear();
    if replication.epoch != epoch {
        replication.stream = 0;
    }
    replication.role = Role::Replica;
    replication.epoch = epoch;
}

/// Resets the state of partition `number`, of which this node has no copy in `epoch`. The caller removes the keys.
fn forget_copy(replication: &mut Replication, number: u8, epoch: u64, now_ns: u64) {
    replication.replicas.clear();
    if replication.is_whole || replication.role != Role::None {
        replication.log(Item::Drop(number));
    }
    replication.is_whole = false;
    replication.stream = 0;
    replication.restored = None;
    replication.history.restart(replication.last_entry());
    replication.role = Role::None;
    replication.epoch = epoch;
    replication.completions.restart(now_ns);
    replication.forget_notices();
}

/// Marks a partition in memory that has to be compared with all other copies before it is served.
fn unconfirmed(state: &State, behind_since_ns: Option<u64>) -> Restored {
    Restored { source: Source::Snapshot, behind_since_ns, sharding: state.keyspace.unsharded() }
}
