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
/// The caller calls [`HintSender::tick`] at regular intervals. A *period* of hinting begins when a record stays
/// unacknowledged from one tick to the next, and ends when the replica has caught up.
pub struct HintSender {
    me: NodeId,
    stream: Arc<ReplicationStream>,
    /// Where the stream ended at the last tick.
    end: u64,
    hint_holders: VecMap<NodeId, Progress>,
    /// The number of the last message.
    last_message: u64,
    /// The number of the current or last period of hinting.
    period: u64,
    /// The token of [`Cluster::rely_on_keepers`], held during a period so that the hint holders are not replaced.
    relying: Option<Arc<()>>,
    /// The position up to which enough hint holders have all entries.
    kept: u64,
    /// What this node has pledged to its replicas. It is set when a period begins.
    pledges: Arc<Pledges>,
}

/// What a hint holder was sent of the stream.
struct Progress {
    /// The position up to which it was sent all entries.
    sent: u64,
    /// The position up to which it has confirmed all entries.
    kept: u64,
    /// The messages that it has not answered: their numbers, and where they end.
    in_flight: VecDeque<(u64, u64)>,
    /// Whether it has refused a message. It is then sent no more entries in this period.
    has_failed: bool,
}

/// A message for a hint holder.
pub struct Hint {
    /// The hint holder.
    pub to: NodeId,
    /// The number of the message, by which the answer is matched to it.
    pub number: u64,
    /// The numbers of the stream and of the period in 8 bytes each, then records. A message without records ends the
    /// period, and the hint holder drops that period's entries.
    pub message: Vec<u8>,
}

impl HintSender {
    /// A sender of hints for one lane of a stream from node `me`.
    pub fn new(me: NodeId, stream: Arc<ReplicationStream>) -> HintSender {
        HintSender {
            me,
            stream,
            end: 0,
            hint_holders: VecMap::new(),
            last_message: 0,
            period: 0,
            relying: None,
            kept: 0,
            pledges: Arc::default(),
        }
    }

    /// What each message of the present period begins with.
    fn head(&self) -> Vec<u8> {
        // All lanes have the same stream number, so the lane's index keeps their periods apart.
        let period = (self.stream.index() as u64) << 48 | self.period;
        [self.stream.number, period].map(u64::to_le_bytes).concat()
    }

    /// Whether the hint holders are being sent entries.
    pub fn is_on(&self) -> bool {
        self.relying.is_some()
    }

    /// Begins a period if the replica is late, or ends one if it has caught up. Returns the messages that tell the hint
    /// holders of the end.
    pub fn tick(&mut self, cluster: &Cluster) -> Vec<Hint> {
        let acked = self.stream.acked();
        let is_late = acked < self.end;
        self.end = self.stream.end();
        if is_late && !self.is_on() {
            self.relying = Some(cluster.rely_on_keepers());
            self.pledges = Arc::clone(&cluster.read_leases.pledges);
            self.period += 1;
            self.kept = 0;
        } else if is_late {
            self.pledges.expire(cluster.now_ns());
            self.stand_in();
        } else if self.is_on() && self.stream.has_all_kept() {
            self.relying = None;
            let message = self.head();
            let hint_holders = std::mem::take(&mut self.hint_holders).into_keys();
            return hint_holders.map(|to| Hint { to, number: 0, message: message.clone() }).collect();
        }
        Vec::new()
    }

    /// The messages to send now to the hint holders for which `reaches` is true. There are none outside a period.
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
                in_flight: VecDeque::new(),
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
                self.last_message += 1;
                progress.in_flight.push_back((self.last_message, progress.sent));
                due.push(Hint { to, number: self.last_message, message });
            } else if progress.in_flight.is_empty() {
                progress.kept = progress.sent;
            }
        }
        due
    }

    /// Takes a hint holder's answer to message `number`. Answers come in the order of the messages.
    pub fn answered(&mut self, map: &Metadata, by: NodeId, number: u64, is_kept: bool) {
        let Some(progress) = self.hint_holders.get_mut(&by) else { return };
        let Some((_, end)) = progress.in_flight.pop_front_if(|(next, _)| *next == number) else { return };
        progress.has_failed |= !is_kept;
        if !progress.has_failed {
            // Frames without entries advance `sent` without a message, so the last answer covers them too.
            progress.kept = if progress.in_flight.is_empty() { progress.sent } else { end };
        }
        // Find the highest position that enough hint holders have confirmed. This node counts as having everything.
        let living: VecSet<NodeId> = living_hint_holders(map).collect();
        let hint_holders = map.keepers.keys().copied().collect();
        let reached: VecSet<u64> = self.hint_holders.values().map(|progress| progress.kept).collect();
        let is_enough = |position: &&u64| {
            let keeping = self
                .hint_holders
                .iter()
                .filter(|(node, progress)| progress.kept >= **position && living.contains(node));
            let holders = keeping.map(|(node, _)| *node).chain([self.me]).collect();
            suffices(&hint_holders, &holders, map.copies)
        };
        if let Some(position) = reached.iter().rev().find(is_enough) {
            self.kept = *position;
            self.stand_in();
        }
    }

    /// Releases the replies whose entries the hint holders have, unless the replica may hold a read lease. It gets a
    /// new lease only once it has these entries.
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
    use crate::cluster::metadata::samples::member;
    use crate::state::replication::{Head, Record, Replication, Role};

    #[test]
    fn nothing_rests_on_a_hint_holder_that_has_refused() {
        let cluster = Cluster::default();
        let mut map = Metadata::default();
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

    /// Cutting off a silent replica may take long after its link ends. If the hint holders changed meanwhile and the
    /// replica took over, it would not ask those that have its entries.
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

    /// Hint holders get no parts of a catch-up, so what they keep would not fit the copy that the replica had before.
    #[test]
    fn nothing_rests_on_hint_holders_while_an_in_sync_replica_is_filled() {
        let stream = ReplicationStream::new(2, 7);
        let mut primary = Replication::new(Role::Primary, 1);
        primary.attach(Arc::clone(&stream), 0);
        // This entry stands for the last part of a catch-up.
        primary.replicas[0].in_sync = false;
        primary.effects().extend(b"part");
        primary.commit(0);
        stream.keep(1);
        primary.replicas[0].count_in_sync();
        assert!(!stream.is_safe(1));
        primary.effects().extend(b"effect");
        primary.commit(0);
        stream.keep(2);
        assert!(!stream.is_safe(2));
        stream.ack(1);
        assert!(stream.is_safe(2));
    }
}
