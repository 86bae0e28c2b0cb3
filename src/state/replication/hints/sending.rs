//! The primary's side of hinted handoff: when entries are sent to hint holders, and what follows from their answers.

use super::MAX_BYTES;
use crate::cluster::hint_holders::suffices;
use crate::cluster::metadata::{Metadata, NodeId};
use crate::ordered::{VecMap, VecSet};
use crate::state::cluster::Cluster;
use crate::state::replication::read_leases::Pledges;
use crate::state::replication::{ReplicationStream, append_entries};
use std::collections::VecDeque;
use std::sync::Arc;

/// Sends what a replica does not acknowledge to the hint holders.
///
/// The caller calls [`HintSender::tick`] at regular intervals. A record that was not acknowledged between two ticks
/// starts this; it ends when the replica has caught up.
pub struct HintSender {
    me: NodeId,
    stream: Arc<ReplicationStream>,
    /// Where the stream ended at the last tick.
    end: u64,
    hint_holders: VecMap<NodeId, Progress>,
    /// The number of the last message.
    last: u64,
    /// How often this was started.
    period: u64,
    /// Held while replies may rest on what hint holders have.
    relying: Option<Arc<()>>,
    /// The position up to which enough hint holders have all entries.
    kept: u64,
    /// What this node has pledged to its replicas. It is set when a period begins.
    pledges: Arc<Pledges>,
}

/// What a hint holder was sent of the stream.
struct Progress {
    sent: u64,
    kept: u64,
    /// The messages that it has not answered: their numbers, and where they end.
    under_way: VecDeque<(u64, u64)>,
    /// Whether it has refused any.
    has_failed: bool,
}

/// A message for a hint holder.
pub struct Hint {
    /// The hint holder.
    pub to: NodeId,
    /// Tells its answer from those to other messages.
    pub number: u64,
    /// The numbers of the stream and of the period in 8 bytes each, then records. Without any, the hint holder drops what it
    /// has of that period.
    pub message: Vec<u8>,
}

impl HintSender {
    /// For a stream of node `me`.
    pub fn new(me: NodeId, stream: Arc<ReplicationStream>) -> HintSender {
        HintSender {
            me,
            stream,
            end: 0,
            hint_holders: VecMap::new(),
            last: 0,
            period: 0,
            relying: None,
            kept: 0,
            pledges: Arc::default(),
        }
    }

    /// What each message of the present period begins with.
    fn head(&self) -> Vec<u8> {
        // The lanes of a stream share its number.
        let period = (self.stream.index() as u64) << 48 | self.period;
        [self.stream.number, period].map(u64::to_le_bytes).concat()
    }

    /// Whether the hint holders are being sent entries.
    pub fn is_on(&self) -> bool {
        self.relying.is_some()
    }

    /// Finds out whether the replica answers. Returns messages that end this, if it does again.
    pub fn tick(&mut self, cluster: &Cluster) -> Vec<Hint> {
        let acked = self.stream.acked();
        let is_late = acked < self.end;
        self.end = self.stream.end();
        if is_late && !self.is_on() {
            self.relying = Some(cluster.rely_on_keepers());
            self.pledges = Arc::clone(&cluster.read_leases.pledges);
            (self.period, self.kept) = (self.period + 1, 0);
        } else if is_late {
            self.pledges.expire(cluster.now_ns());
            self.stand_in();
        } else if self.is_on() && self.stream.has_all_kept() {
            self.relying = None;
            let message = self.head();
            let told = std::mem::take(&mut self.hint_holders).into_keys();
            return told.map(|to| Hint { to, number: 0, message: message.clone() }).collect();
        }
        Vec::new()
    }

    /// The messages to send now, while this is on, to the hint holders that `reaches` says can be reached.
    pub fn due(&mut self, map: &Metadata, reaches: impl Fn(NodeId) -> bool) -> Vec<Hint> {
        let mut due = Vec::new();
        if !self.is_on() || self.stream.unacked_bytes() > MAX_BYTES {
            return due;
        }
        let head = self.head();
        for to in living_hint_holders(map) {
            if to == self.me || to == self.stream.node || !reaches(to) {
                continue;
            }
            let acked = self.stream.acked();
            let progress = self.hint_holders.entry(to).or_insert(Progress {
                sent: acked,
                kept: acked,
                under_way: VecDeque::new(),
                has_failed: false,
            });
            if progress.has_failed {
                continue;
            }
            let mut message = head.clone();
            while let Some(frame) = self.stream.frame_after(progress.sent) {
                append_entries(&frame.records, &mut message);
                progress.sent = frame.end;
            }
            if message.len() > head.len() {
                self.last += 1;
                progress.under_way.push_back((self.last, progress.sent));
                due.push(Hint { to, number: self.last, message });
            } else if progress.under_way.is_empty() {
                progress.kept = progress.sent;
            }
        }
        due
    }

    /// Takes a hint holder's answer to message `number`. Answers come in the order of the messages.
    pub fn answered(&mut self, map: &Metadata, by: NodeId, number: u64, is_kept: bool) {
        let Some(progress) = self.hint_holders.get_mut(&by) else { return };
        let Some((_, end)) = progress.under_way.pop_front_if(|(next, _)| *next == number) else { return };
        progress.has_failed |= !is_kept;
        if !progress.has_failed {
            // What follows may have contained no entries, and was not sent.
            progress.kept = if progress.under_way.is_empty() { progress.sent } else { end };
        }
        let living: VecSet<NodeId> = living_hint_holders(map).collect();
        let hint_holders = map.keepers.keys().copied().collect();
        let reached: VecSet<u64> = self.hint_holders.values().map(|progress| progress.kept).collect();
        let is_enough = |position: &&u64| {
            let have = self
                .hint_holders
                .iter()
                .filter(|(node, own)| own.kept >= **position && living.contains(node));
            let holders = have.map(|(node, _)| *node).chain([self.me]).collect();
            suffices(&hint_holders, &holders, map.copies)
        };
        if let Some(position) = reached.iter().rev().find(is_enough) {
            self.kept = *position;
            self.stand_in();
        }
    }

    /// Lets replies rest on what the hint holders have, unless the replica may be reading. A later lease begins only when it has these entries.
    fn stand_in(&self) {
        if !self.pledges.has_any(self.stream.node) {
            self.stream.keep(self.kept);
        }
    }
}

fn living_hint_holders(map: &Metadata) -> impl Iterator<Item = NodeId> {
    map.keepers.keys().copied().filter(|node| map.is_up(*node))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::metadata::tests::member;
    use crate::state::replication::{Head, Record, Replication, Role};

    #[test]
    fn nothing_rests_on_a_hint_holder_that_has_refused() {
        let (cluster, mut map) = (Cluster::default(), Metadata::default());
        map.members = (1..=3).map(|id| (id, member(id))).collect();
        map.keepers = (1..=3).map(|id| (id, 0)).collect();
        let stream = ReplicationStream::new(2, 7);
        let mut sender = HintSender::new(1, Arc::clone(&stream));
        let write = |sequence| {
            let head = Head { partition: 0, epoch: 1, sequence, stream: 7, origin: 0 };
            stream.append(&Record::Entry(head), b"effect")
        };
        let first = write(1);
        assert!(sender.tick(&cluster).is_empty() && sender.due(&map, |_| true).is_empty());
        assert!(sender.tick(&cluster).is_empty());
        let to: Vec<NodeId> = sender.due(&map, |_| true).iter().map(|hint| hint.to).collect();
        assert_eq!(to, [3]);
        assert!(!stream.is_safe(first));
        sender.answered(&map, 3, 1, true);
        assert!(stream.is_safe(first) && !stream.has(first));
        let second = write(2);
        assert_eq!(sender.due(&map, |_| true).len(), 1);
        sender.answered(&map, 3, 2, false);
        assert!(sender.due(&map, |_| true).is_empty());
        assert!(!stream.is_safe(second));
    }

    /// The link to a silent replica ended, and cutting it off took long. Meanwhile the hint holders were changed, and when the
    /// replica took over, it did not ask those that had its entries.
    #[test]
    fn hint_holders_are_relied_on_until_the_replica_is_cut_off() {
        let cluster = Cluster::default();
        let stream = cluster.begin_stream(2, 7);
        assert!(!cluster.relies_on_keepers());
        stream.keep(1);
        stream.break_off();
        assert!(cluster.relies_on_keepers());
        stream.release();
        assert!(!cluster.relies_on_keepers());
    }

    /// Hint holders get no parts of a full sync, so what they keep would not fit the copy that the replica had before.
    #[test]
    fn nothing_rests_on_hint_holders_while_an_in_sync_replica_is_filled() {
        let stream = ReplicationStream::new(2, 7);
        let mut own = Replication::new(Role::Primary, 1);
        own.attach_empty(0, Arc::clone(&stream), 0, &[], 1);
        stream.keep(1);
        own.replicas[0].count_in_sync();
        assert!(!stream.is_safe(1));
        own.effects().extend(b"effect");
        own.commit(0);
        stream.keep(2);
        assert!(!stream.is_safe(2));
        stream.ack(1);
        assert!(stream.is_safe(2));
    }
}
