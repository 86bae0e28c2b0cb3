//! A primary's view of one replica of a partition, and the choice of the lane that carries the partition's records.
//!
//! A stream has a lane for each worker. A worker that appends to its own lane shares no memory with others, and the
//! record leaves and is acknowledged with the rest of its traffic. But lanes overtake each other. So a partition changes
//! its lane only while the replica has all its records; until then other workers append to the lane that it is in.
//!
//! Invariant: the unacknowledged records that change a partition are in one lane. The replica need not know of lanes.

use super::catch_up::CatchUp;
use super::staging::Argument;
use super::{Haste, Record, ReplicationStream};
use crate::state::sync::worker::present_worker;
use std::sync::{Arc, Weak};

/// A partition does not switch to a lane whose backlog exceeds twice that of its present lane plus this many records.
/// Partitions leave a slow lane less often, so it would otherwise collect them all.
const LANE_SLACK: u64 = 256;

/// A replica, as its primary sees it. What each request needs comes first, in one cache line.
#[repr(C)]
pub struct ReplicaLink {
    /// The stream to the replica's node.
    pub(crate) stream: Arc<ReplicationStream>,
    /// Whether replies wait for this replica.
    pub(crate) in_sync: bool,
    /// How many copies had been given up when this one was started: see
    /// [`Period`](crate::cluster::metadata::Period).
    pub(crate) begun: u64,
    /// The lane of the stream that the partition is in. All positions are in that lane.
    lane: usize,
    /// The position of this partition's last record.
    pub(crate) last: u64,
    /// The position of the last record that all replies wait for: see [`Haste`].
    pub(super) awaited: u64,
    /// The progress of the catch-up, while there is one.
    pub(crate) catch_up: Option<CatchUp>,
    /// The position of the catch-up's first record; `u64::MAX` until that is sent.
    pub(crate) first: u64,
    /// The most free bytes that the node has reported since the catch-up began.
    pub(crate) most_room: u64,
    /// The position at which the catch-up ended.
    pub(crate) sync_end: u64,
    /// The arguments of requests that are staged at this replica.
    pub(super) staged: Vec<Weak<Argument>>,
}

impl ReplicaLink {
    pub(super) fn new(stream: Arc<ReplicationStream>, begun: u64) -> ReplicaLink {
        ReplicaLink {
            stream,
            in_sync: false,
            begun,
            catch_up: None,
            lane: 0,
            last: 0,
            awaited: 0,
            first: 0,
            most_room: 0,
            sync_end: 0,
            staged: Vec::new(),
        }
    }

    /// The link to a replica that has to catch up on `partition`. If records for its previous copy are still in
    /// flight, the sync uses their lane, so that they cannot arrive after it has begun.
    pub(super) fn behind(
        partition: u8,
        stream: Arc<ReplicationStream>,
        begun: u64,
        catch_up: CatchUp,
    ) -> ReplicaLink {
        let lane = stream.lanes().skip(1).find(|lane| lane.carries(partition)).map_or(0, |lane| lane.index());
        ReplicaLink { lane, first: u64::MAX, catch_up: Some(catch_up), ..ReplicaLink::new(stream, begun) }
    }

    /// The lane that the partition is in.
    #[inline]
    pub(crate) fn lane(&self) -> &Arc<ReplicationStream> {
        self.stream.lane(self.lane)
    }

    /// Sends a record that replies wait for.
    #[inline]
    pub(crate) fn append(&mut self, record: &Record, effects: &[u8]) {
        self.append_with(Haste::Now, record, effects);
    }

    /// Sends a record. Ordinary replies wait for it only with [`Haste::Now`].
    #[inline]
    pub(super) fn append_with(&mut self, haste: Haste, record: &Record, effects: &[u8]) {
        self.last = self.lane().append_with(haste, record, effects);
        if haste == Haste::Now {
            self.awaited = self.last;
        }
    }

    /// Switches the partition to the current worker's lane, if that cannot reorder its records and the lane keeps up.
    #[inline]
    pub(super) fn follow_worker(&mut self) {
        let Some(worker) = present_worker() else { return };
        let worker_lane = self.stream.lane_of(worker);
        if worker_lane == self.lane || !self.in_sync || !self.has_caught_up() {
            return;
        }
        let next = self.stream.lane(worker_lane);
        let is_staging = self.staged.iter().any(|argument| argument.strong_count() > 0);
        let keeps_up = |behind| behind <= LANE_SLACK || behind <= 2 * self.lane().behind() + LANE_SLACK;
        if next.is_connected() && !is_staging && keeps_up(next.behind()) {
            self.lane = worker_lane;
            // The old lane's positions are all acknowledged, and mean nothing in the new one.
            self.last = 0;
            self.awaited = 0;
            self.first = 0;
            self.sync_end = 0;
        }
    }

    /// Makes replies wait for this replica. Hint holders have nothing of its catch-up, so they stand in for it only once
    /// it has acknowledged that.
    pub(crate) fn count_in_sync(&mut self) {
        if !std::mem::replace(&mut self.in_sync, true) {
            self.lane().require(self.last);
        }
    }

    /// Whether the replica is fully synced, has that on its disk, and has acknowledged every record.
    pub(crate) fn has_caught_up(&self) -> bool {
        self.catch_up.is_none() && self.lane().has(self.last) && self.lane().has_stored(self.sync_end)
    }

    /// Whether the replica is catching up. It gets no entries meanwhile.
    pub(crate) fn is_syncing(&self) -> bool {
        self.catch_up.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::super::{Replication, Role, Waits};
    use super::*;
    use crate::state::sync::worker::become_worker;

    /// A primary whose stream has the lanes of workers 0 and 1.
    fn primary_with_two_lanes() -> (Replication, Arc<ReplicationStream>) {
        let mut primary = Replication::new(Role::Primary, 1);
        let stream = ReplicationStream::for_workers(2, 1, 0, 2);
        stream.lanes().for_each(|lane| lane.note_connected());
        primary.attach(Arc::clone(&stream), 0);
        (primary, stream)
    }

    /// Has `worker` write an entry of partition 3; returns the ends of the lanes.
    fn write(primary: &mut Replication, worker: usize) -> Vec<u64> {
        become_worker(worker);
        primary.effects().push(0);
        primary.commit(3);
        primary.replicas[0].stream.lanes().map(|lane| lane.end()).collect()
    }

    #[test]
    fn a_partition_changes_its_lane_only_when_all_its_records_have_arrived() {
        let (mut primary, stream) = primary_with_two_lanes();
        assert_eq!(write(&mut primary, 1), [0, 1]);
        assert_eq!(write(&mut primary, 0), [0, 2]);
        stream.lane(1).keep(2);
        stream.lane(1).ack(1);
        assert_eq!(write(&mut primary, 0), [0, 3]);
        stream.lane(1).ack(3);
        assert_eq!(write(&mut primary, 0), [1, 3]);
        let mut waits = Waits::default();
        primary.add_waits(&mut waits, false);
        assert!(waits.is_pending());
        stream.ack(1);
        assert!(!waits.is_pending());
    }

    #[test]
    fn a_lane_that_is_far_behind_gets_no_further_partition() {
        let (mut primary, stream) = primary_with_two_lanes();
        let mut other = Replication::new(Role::Primary, 1);
        other.attach(Arc::clone(&stream), 0);
        (0..=LANE_SLACK).for_each(|_| drop(write(&mut other, 1)));
        assert_eq!(write(&mut primary, 1), [1, LANE_SLACK + 1]);
    }

    #[test]
    fn a_new_copy_follows_the_records_for_the_last_one() {
        let (mut primary, stream) = primary_with_two_lanes();
        assert_eq!(write(&mut primary, 1), [0, 1]);
        primary.detach(2);
        primary.attach_to_catch_up(3, Arc::clone(&stream), 1, 1);
        assert_eq!(primary.replicas[0].lane().index(), 1);
    }

    #[test]
    fn all_lanes_end_together() {
        let (_, stream) = primary_with_two_lanes();
        stream.lane(1).break_off();
        assert!(stream.is_broken() && !stream.is_over());
        stream.lose();
        assert!(stream.lane(1).is_lost());
    }
}
