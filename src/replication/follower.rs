//! The replica's side of replication: applies the records of a primary's stream in order.
//!
//! A record is applied if it comes from the partition's primary, in the current epoch, and directly follows
//! the present state. If this node's map is too old for a record, the record must be sent again later.
//! `server/peer.rs` receives the records from the network.

use super::reconciler::{Position, Question};
use crate::cluster::metadata::NodeId;
use crate::engine::replay::Replayer;
use crate::engine::table;
use crate::memory;
use crate::state::State;
use crate::state::keyspace::Guard;
use crate::state::log::item::Item;
use crate::state::replication::effect::staged;
use crate::state::replication::recent::{EntryId, LogEntry, Recent};
use crate::state::replication::{Head, Record, Replication, Role};
use crate::state::stats::Stats;

/// The result of applying a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The record was applied, or nothing depends on this copy any more.
    Applied,
    /// This node does not have the record's map yet.
    Early,
    /// The sender is not this partition's primary, the record does not follow the present state, or there is no memory
    /// for it. It must not count as arrived. Other partitions are not concerned.
    Wrong,
}

/// Applies the records of one stream.
pub struct Follower {
    /// The node that sends the stream.
    node: NodeId,
    replayer: Replayer,
    /// Discarded counters.
    stats: Stats,
    /// The entries, and the keys of whole copies, that have been applied. They count as changes for `save`.
    pub(crate) changes: u64,
}

impl Follower {
    /// Creates a follower of `node`'s stream.
    pub fn new(state: &State, node: NodeId) -> Follower {
        let (replayer, stats) = (Replayer::new(state), Stats::new(0, table::len()));
        Follower { node, replayer, stats, changes: 0 }
    }

    /// Applies a record with its effects.
    pub fn apply(&mut self, state: &State, record: Record, effects: &[u8]) -> Verdict {
        let head = record.head();
        let is_syncing = !matches!(record, Record::Entry(_));
        // Under an older map, this node may have a copy that is about to be given up, together with what was
        // synced into it.
        if is_syncing && state.cluster.version() < head.origin {
            return Verdict::Early;
        }
        let mut guard = state.keyspace.enter(head.partition);
        match guard.replication.as_deref() {
            None => return Verdict::Early,
            Some(own) if own.epoch < head.epoch => return Verdict::Early,
            Some(own) if own.epoch > head.epoch || own.stream > head.stream || own.role == Role::None => {
                return match record {
                    // The sender had not yet heard that this copy was given up. Nothing depends on it any
                    // more.
                    Record::Entry(_) if own.epoch == head.epoch && own.role == Role::None => Verdict::Applied,
                    Record::Entry(_) => Verdict::Wrong,
                    // This copy was to be filled, but has been given up since.
                    Record::Begin(_) | Record::Part(_) | Record::Last(_) => Verdict::Applied,
                };
            }
            Some(own) if own.role != Role::Replica => return Verdict::Wrong,
            Some(_) => {}
        }
        let map = state.cluster.local_map();
        // Partitions get their roles before the map is published.
        if map.partitions[usize::from(head.partition)].epoch < head.epoch {
            return Verdict::Early;
        }
        if map.primary(head.partition) != Some(self.node) {
            return Verdict::Wrong;
        }
        let is_counted = || map.partitions[usize::from(head.partition)].in_sync.contains(&state.cluster.me());
        let Some(own) = &mut guard.replication else { return Verdict::Early };
        own.staged.follow(head.stream, &state.lazyfree);
        let is_synced = !own.is_whole && own.stream == head.stream;
        match record {
            Record::Entry(_) | Record::Part(_) if own.is_whole && !has_memory_for(own, record, effects) => {
                tracing::warn!("the process has no memory left for a change of partition {}", head.partition);
                Verdict::Wrong
            }
            Record::Entry(_) if own.is_whole && own.sequence + 1 == head.sequence => {
                own.stream = head.stream;
                // Whether there are in-sync replicas besides the primary and this node.
                let are_others = map.partitions[usize::from(head.partition)].in_sync.len() > 2;
                let epoch = if head.origin == 0 { head.epoch } else { head.origin };
                note_applied(own, EntryId { epoch, sequence: head.sequence }, effects, are_others);
                if effects.is_empty() {
                    // See `Replication::make_all_dirty`.
                    own.note_dirty(None);
                } else {
                    self.changes += 1;
                }
                self.replay_entry(state, guard, head.partition, effects)
            }
            Record::Begin(_) => {
                guard.begin_resync(&state.lazyfree);
                if let Some(own) = &mut guard.replication {
                    (own.is_whole, own.stream, own.read_lease) = (false, head.stream, None);
                    own.staged.clear(&state.lazyfree);
                    own.completions.restart(state.cluster.now_ns());
                    own.forget_notices();
                    own.log(Item::Begin(head.partition));
                }
                self.replay_part(state, guard, head.partition, effects)
            }
            Record::Entry(_) | Record::Part(_) if is_synced => {
                self.replay_part(state, guard, head.partition, effects)
            }
            // A staged argument is logged with the entry that refers to it.
            Record::Part(_) if own.is_whole && staged::refers(effects) => {
                self.replay(state, guard, head.partition, effects, |_| {})
            }
            Record::Last(_) if is_synced => {
                let Ok(made_in) = effects.try_into().map(u64::from_le_bytes) else { return Verdict::Wrong };
                (own.sequence, own.made_in, own.is_whole) = (head.sequence, made_in, true);
                own.restored = None;
                own.log_applied(head.partition, &[]);
                guard.drop_fallback(&state.lazyfree);
                self.changes += guard.dbs.iter().map(|db| db.len() as u64).sum::<u64>();
                Verdict::Applied
            }
            // These records belong to a copy that was given up and will be synced again: nothing depends on
            // it.
            Record::Entry(_) if own.is_whole || own.stream != 0 || is_counted() => Verdict::Wrong,
            Record::Entry(_) | Record::Part(_) | Record::Last(_) => Verdict::Applied,
        }
    }

    fn take_over(&mut self, state: &State, question: Question, further: &[LogEntry]) {
        let mut before = question.last;
        for entry in further {
            let mut guard = state.keyspace.enter(question.partition);
            let Some(own) = &mut guard.replication else { return };
            if own.role != Role::Promoting || own.epoch != question.epoch {
                return;
            }
            // Another replica may have had this entry, too, and further ones.
            if own.last_entry() == before {
                note_applied(own, entry.id, &entry.effects, true);
                if self.replay_entry(state, guard, question.partition, &entry.effects) != Verdict::Applied {
                    return;
                }
            }
            before = entry.id;
        }
    }

    fn replay_entry(&mut self, state: &State, guard: Guard<'_>, partition: u8, effects: &[u8]) -> Verdict {
        self.replay(state, guard, partition, effects, |own| {
            own.log_applied(partition, effects);
            own.tidy_completions(&state.cluster);
        })
    }

    fn replay_part(&mut self, state: &State, guard: Guard<'_>, partition: u8, effects: &[u8]) -> Verdict {
        self.replay(state, guard, partition, effects, |own| own.log(Item::Part(partition, effects)))
    }

    /// Applies effects, and then calls `log`: effects that make no sense would keep the log from being loaded.
    fn replay(
        &mut self,
        state: &State,
        guard: Guard<'_>,
        partition: u8,
        effects: &[u8],
        log: impl FnOnce(&mut Replication),
    ) -> Verdict {
        let applied = self.replayer.apply_and_hold(state, self.stats.worker(0), partition, guard, effects);
        let Ok(mut guard) = applied else { return Verdict::Wrong };
        if let Some(own) = &mut guard.replication {
            log(own);
        }
        Verdict::Applied
    }
}

/// Whether the process can apply and log a record. If not, the primary gives up this copy, which frees its memory.
#[inline]
fn has_memory_for(own: &Replication, record: Record, effects: &[u8]) -> bool {
    let mut bytes = 2 * effects.len();
    if matches!(record, Record::Entry(_)) && staged::refers(effects) {
        bytes += own.staged.texts().map(|(_, text)| text.len()).sum::<usize>();
    }
    (bytes <= memory::SMALL_BYTES && !memory::is_short()) || bytes <= memory::room_for_replay()
}

/// Whether a [wrong](Verdict::Wrong) record is of an epoch or a stream that has ended. That is usual after a stall, and
/// no sign of damage.
pub(crate) fn is_late(state: &State, head: Head) -> bool {
    let partition = state.keyspace.enter(head.partition);
    partition.replication.as_ref().is_some_and(|own| own.epoch > head.epoch || own.stream > head.stream)
}

/// Applies the entries that replicas on `node` have and this new primary lacks, before it serves the
/// partitions.
pub fn take_over(state: &State, node: NodeId, asked: &[Question], told: &[Position]) {
    let mut follower = Follower::new(state, node);
    for (question, position) in asked.iter().zip(told) {
        follower.take_over(state, *question, &position.further);
    }
}

/// Records the last entry of a copy. Also keeps the entry itself if other replicas may lack it later.
fn note_applied(own: &mut Replication, id: EntryId, effects: &[u8], are_others: bool) {
    debug_assert_eq!(id.sequence, own.sequence + 1, "entries are applied without a gap");
    own.keep_in_tail(id, effects);
    if are_others && Recent::keeps(effects) {
        own.recent.push(own.last_entry(), LogEntry { id, effects: effects.to_vec() });
    } else {
        own.recent.clear();
    }
    (own.made_in, own.sequence, own.restored) = (id.epoch, id.sequence, None);
}
