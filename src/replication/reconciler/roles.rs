//! The role of each partition on this node under a new map.

use super::promoting::Promotion;
use super::{Action, Reconciler, restoring};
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
        self.unreplicated = unreplicated::databases(&map);
        state.cluster.read_leases.pledges.follow(&map, self.unreplicated);
        self.readers.note_dropped(state, &before, &map, now_ns);
        self.assign_all(state, &before, &map, now_ns);
        self.cut.clear();
        self.is_overtaken = true;
        self.reported
            .retain(|(partition, period, _)| map.partitions[usize::from(*partition)].period() == *period);
        // Parts of new copies are applied as soon as the map is published.
        self.holding.follow(state, &map, self.me, self.unreplicated, now_ns);
        state.cluster.publish(map);
        std::mem::take(&mut self.actions)
    }

    /// Gives all partitions their roles as far as that is possible now, and ends the streams that they no longer need.
    pub(super) fn assign_all(&mut self, state: &State, before: &Metadata, map: &Metadata, now_ns: u64) {
        let (mut was_deposed, mut receivers) = (false, VecSet::new());
        self.readers.held_back.clear();
        self.readers.streams.clear();
        for (number, assignment) in map.numbered() {
            let old = before.partitions.get(usize::from(number));
            let leads = |a: &Assignment| a.primary() == Some(self.me) && a.epoch == assignment.epoch;
            let stays = old.is_some_and(|old| old == assignment || leads(old) && leads(assignment));
            let is_read =
                stays && leads(assignment) && state.cluster.read_leases.pledges.hold_back(number, now_ns);
            let entered = if is_read {
                self.readers.held_back.insert(number);
                None
            } else if stays {
                // A script may hold the partition for long, and this thread must not wait: it also renews leases.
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
            if let Some(own) = &partition.replication {
                receivers.extend(own.replicas.iter().map(|replica| replica.stream.node));
            }
        }
        if was_deposed {
            self.lose_streams(state, map, now_ns);
        } else {
            self.keep_streams(state, map, &receivers);
        }
        for promotion in self.promoting.values_mut() {
            promotion.asking.get_or_insert_with(|| state.cluster.rely_on_keepers());
        }
    }

    /// Applies the map to the partitions that [`Reconciler::adopt`] skipped because a script was using them.
    pub(super) fn catch_up(&mut self, state: &State, map: &Metadata, now_ns: u64) {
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
        state.versions.enter_epoch(number, assignment.epoch);
        let is_same_epoch = partition.replication.as_ref().is_some_and(|own| own.epoch == assignment.epoch);
        if assignment.primary() != Some(self.me) || !is_same_epoch {
            partition.roll_back();
        }
        if !assignment.involves(self.me) {
            partition.drop_fallback(&state.lazyfree);
        } else if !is_same_epoch && partition.has_fallback() {
            partition.fall_back(&state.lazyfree);
            partition.replication.iter_mut().for_each(|own| own.log(Item::FallBack(number)));
        }
        restoring::drop_if_void(state, partition, number, assignment);
        let mut own =
            partition.replication.take().unwrap_or_else(|| Box::new(Replication::new(Role::None, 0)));
        // No request waits for a partition that is no longer served and whose entries have all been
        // acknowledged.
        let led = own.role == Role::Primary || (own.role == Role::Demoting && !own.has_all_arrived());
        let was_deposed = led && (assignment.primary() != Some(self.me) || assignment.epoch != own.epoch);
        if was_deposed {
            self.keep_unacked(state, &own, number, now_ns);
        }
        if assignment.primary() != Some(self.me) {
            self.promoting.remove(&number);
            self.restoring.partitions.remove(&number);
            partition.send_waiters_on();
        }
        if own.epoch != assignment.epoch || !assignment.involves(self.me) {
            own.staged.clear(&state.lazyfree);
        }
        if own.epoch != assignment.epoch || !assignment.replicas().contains(&self.me) {
            own.read_lease = None;
        }
        own.follow_unreplicated(number, self.unreplicated);
        self.restoring.spares.remove(&number);
        if own.epoch != assignment.epoch {
            debug_assert!(own.epoch < assignment.epoch, "maps are adopted in order");
            let is_heir = assignment.primary() == Some(self.me) && assignment.was_handed_over;
            let has_moved_here = own.moving.take().is_some() && is_heir;
            if (own.epoch != 0 || own.restored.is_some()) && !has_moved_here {
                partition.discard_unreplicated(self.unreplicated, &state.lazyfree);
            }
            own.since = map.version;
        }
        if assignment.primary() == Some(self.me) {
            if own.epoch != assignment.epoch {
                // Changes that were made elsewhere meanwhile raised no flags here.
                partition.touch_all_watched();
            }
            if self.lead(state, &mut own, number, map, now_ns) {
                partition.empty(&state.lazyfree);
            }
        } else if assignment.involves(self.me) {
            if !assignment.in_sync.contains(&self.me) && own.role != Role::Replica && own.restored.is_none() {
                own.is_whole = false;
            }
            own.replicas.clear();
            if own.epoch != assignment.epoch {
                own.stream = 0;
                // A copy that was finished but not reported is later than this node's files, and competes in their place.
                if own.is_whole && !assignment.in_sync.contains(&self.me) && state.keeps_data() {
                    own.restored.get_or_insert(unconfirmed(state));
                }
            }
            (own.role, own.epoch) = (Role::Replica, assignment.epoch);
        } else if own.restored.is_some() && own.is_whole {
            self.restoring.spares.insert(number);
            (own.role, own.epoch, own.stream) = (Role::None, assignment.epoch, 0);
        } else {
            own.replicas.clear();
            if own.is_whole || own.role != Role::None {
                own.log(Item::Drop(number));
            }
            (own.is_whole, own.stream, own.restored) = (false, 0, None);
            (own.role, own.epoch) = (Role::None, assignment.epoch);
            own.completions.restart(now_ns);
            own.forget_notices();
            partition.empty(&state.lazyfree);
            // Quotas shrink with the number of copies.
            state.count_memory(partition);
        }
        if assignment.in_sync.contains(&self.me) {
            own.completions.count_from(map.version);
        }
        partition.replication = Some(own);
        was_deposed
    }

    /// Keeps the entries that replicas have not acknowledged. The next primary may lack them, and answers to clients may
    /// rest on this node as one of their hint holders: see `state/replication/hints.rs`.
    fn keep_unacked(&self, state: &State, own: &Replication, number: u8, now_ns: u64) {
        for stream in own.replicas.iter().map(ReplicaLink::lane) {
            state.hints.add((self.me, stream.number), stream.unacked(number), now_ns);
        }
    }

    /// Makes this node the primary, or keeps it so; returns whether what the partition holds is void.
    fn lead(
        &mut self,
        state: &State,
        own: &mut Replication,
        number: u8,
        map: &Metadata,
        now_ns: u64,
    ) -> bool {
        let assignment = &map.partitions[usize::from(number)];
        let is_new = own.epoch != assignment.epoch || own.role == Role::None || own.role == Role::Replica;
        // The founder brings its keys into the first epoch.
        let is_founding = own.epoch == 0 && assignment.epoch == 1;
        let lacks_copy = own.epoch == 0 || !own.is_whole || own.epoch < assignment.empty_since;
        let is_void = is_new && lacks_copy && !is_founding && own.restored.is_none();
        if is_void {
            own.log(Item::Drop(number));
            own.is_whole = false;
            own.restored = Some(unconfirmed(state));
        }
        if own.restored.is_some() {
            own.replicas.clear();
            (own.role, own.epoch) = (Role::Promoting, assignment.epoch);
            self.promoting.remove(&number);
            self.restoring.partitions.entry(number).or_insert(now_ns);
            return is_void;
        }
        if is_new {
            own.epoch = assignment.epoch;
            own.is_whole = true;
            // A primary that has never served, as its copy came from disk, has not passed on what hint holders keep.
            let has_all = assignment.was_handed_over && own.made_in + 1 == assignment.epoch;
            let hint_holders = map.keepers.keys().copied().filter(|_| !has_all).collect();
            self.begin_rise(own, number, assignment, hint_holders, now_ns);
        }
        if assignment.hand_over.is_none() {
            own.is_closing = false;
            if own.role == Role::Demoting {
                own.role = Role::Primary;
            }
            if own.role == Role::Primary {
                own.cancel_move(number);
            }
        }
        self.rise_anew(state, own, number, map, now_ns);
        // A copy that was given up and restarted since is a new copy, and has nothing yet.
        let stays = |node: NodeId, begun: u64| {
            let is_same = begun == assignment.given_up && assignment.joining.contains(&node);
            is_same || assignment.in_sync.contains(&node)
        };
        own.replicas.retain(|replica| stays(replica.stream.node, replica.begun));
        let counted =
            own.replicas.iter_mut().filter(|replica| assignment.in_sync.contains(&replica.stream.node));
        counted.for_each(ReplicaLink::count_in_sync);
        false
    }

    /// Starts a promotion: the partition is served once it is known what its replicas and the hint holders have.
    pub(super) fn begin_rise(
        &mut self,
        own: &mut Replication,
        number: u8,
        assignment: &Assignment,
        hint_holders: VecSet<NodeId>,
        now_ns: u64,
    ) {
        own.replicas.clear();
        let promotion = Promotion::new(own.epoch, own.last_entry(), now_ns, hint_holders);
        if assignment.replicas().is_empty()
            && !promotion.may_lack(self.me, now_ns)
            && !self.readers.delay_promotion(number, assignment, now_ns)
        {
            own.begin_to_serve(number);
            self.promoting.remove(&number);
        } else {
            own.role = Role::Promoting;
            self.promoting.insert(number, promotion);
        }
    }

    /// Ends the streams that are no longer needed: those to nodes without a copy, and broken ones that no
    /// partition uses.
    fn keep_streams(&mut self, state: &State, map: &Metadata, receivers: &VecSet<NodeId>) {
        let me = self.me;
        self.streams.retain(|node, progress| {
            let involved = map.partitions.iter().any(|a| a.primary() == Some(me) && a.involves(*node));
            let stays = involved && (receivers.contains(node) || !progress.stream.is_broken());
            if !stays && state.cluster.read_leases.pledges.has_any(*node) {
                self.readers.streams.insert(*node);
                return true;
            }
            if !stays {
                progress.stream.release();
            }
            stays
        });
    }

    /// Ends all streams, since this node lost a partition whose records they may still carry. Partitions that
    /// are still served here find out again what their replicas have.
    fn lose_streams(&mut self, state: &State, map: &Metadata, now_ns: u64) {
        for progress in std::mem::take(&mut self.streams).into_values() {
            progress.stream.lose();
        }
        // A replica that is to be reported as caught up may not be so any more.
        self.wishes.truncate(1);
        self.finished.clear();
        for number in (0..=u8::MAX).take(map.partitions.len()) {
            // Until then, the script's changes go to a lost stream and are not acknowledged.
            let Some(mut partition) = self.enter_unless_deferred(state, number) else {
                self.deferred.insert(number);
                continue;
            };
            if let Some(own) = &mut partition.replication {
                self.rise_anew(state, own, number, map, now_ns);
            }
        }
    }

    /// Restarts the promotion of a partition that is served here if the streams to its replicas are lost.
    fn rise_anew(&mut self, state: &State, own: &mut Replication, number: u8, map: &Metadata, now_ns: u64) {
        // A partition that is ready to be handed over stays so: the control plane may have been told already.
        let is_done = own.role == Role::Demoting && own.has_all_arrived();
        if !is_done && own.replicas.iter().any(|replica| replica.stream.is_lost()) {
            self.keep_unacked(state, own, number, now_ns);
            let assignment = &map.partitions[usize::from(number)];
            self.begin_rise(own, number, assignment, VecSet::new(), now_ns);
        }
    }
}

/// Marks a partition in memory that has to be compared with the copies on disk.
fn unconfirmed(state: &State) -> Restored {
    Restored { source: Source::Snapshot, sharding: state.keyspace.sharding().unsharded }
}
