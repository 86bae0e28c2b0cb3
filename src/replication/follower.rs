//! The replica's side of replication: applies the records of a primary's stream in order.
//!
//! A record is applied if it comes from the partition's primary, in the current epoch, and directly follows the present
//! state. If this node's map is too old for a record, the caller must try again under a newer one. `receiver.rs`
//! receives the records from the network.

use super::reconciler::{Position, Question};
use crate::cluster::metadata::NodeId;
use crate::engine::replay::Replayer;
use crate::engine::table;
use crate::memory::{self, For};
use crate::state::State;
use crate::state::keyspace::Guard;
use crate::state::keyspace::partition::Partition;
use crate::state::log::item::Item;
use crate::state::replication::catch_up::{Attempt, Incoming};
use crate::state::replication::effect::staged;
use crate::state::replication::recent::{EntryId, LogEntry};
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
    /// for it. It must not be acknowledged. Other partitions are not affected.
    Wrong,
}

/// Applies the records of one stream.
pub struct Follower {
    /// The node that sends the stream.
    node: NodeId,
    replayer: Replayer,
    /// Counters for replayed commands, which keep them out of the node's statistics. Nothing reads them.
    stats: Stats,
    /// The entries, and the keys of catch-ups, that have been applied. They count as changes for `save`.
    pub(crate) changes: u64,
}

impl Follower {
    /// Creates a follower of `node`'s stream.
    pub fn new(state: &State, node: NodeId) -> Follower {
        Follower { node, replayer: Replayer::new(state), stats: Stats::new(0, table::len()), changes: 0 }
    }

    /// Applies a record with its effects.
    pub fn apply(&mut self, state: &State, record: Record, effects: &[u8]) -> Verdict {
        let head = record.head();
        let is_entry = matches!(record, Record::Entry(_));
        // A catch-up waits for the map under which it began. A map in between may drop this node's copy, and would
        // drop the parts that were already applied with it.
        if !is_entry && state.cluster.version() < head.origin {
            return Verdict::Early;
        }
        let mut guard = state.keyspace.enter(head.partition);
        match guard.replication.as_deref() {
            None => return Verdict::Early,
            Some(replication) if replication.epoch < head.epoch => return Verdict::Early,
            Some(replication)
                if replication.epoch > head.epoch
                    || replication.stream > head.stream
                    || replication.role == Role::None =>
            {
                return match record {
                    // The sender had not yet heard that this copy was given up. Nothing depends on it any
                    // more.
                    Record::Entry(_) if replication.epoch == head.epoch && replication.role == Role::None => {
                        Verdict::Applied
                    }
                    Record::Entry(_) => Verdict::Wrong,
                    // The copy has been given up since this catch-up began. Note the attempt, so that its entries
                    // are not applied to a later copy.
                    Record::Begin(_) | Record::Resume(_) if replication.epoch == head.epoch => {
                        guard.expect_catch_up(head.partition, Attempt::of(head), &state.lazyfree);
                        Verdict::Applied
                    }
                    Record::Begin(_) | Record::Resume(_) | Record::Part(_) | Record::Last(_) => {
                        Verdict::Applied
                    }
                };
            }
            Some(replication) if replication.role != Role::Replica => return Verdict::Wrong,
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
        let counts_as_in_sync =
            || map.partitions[usize::from(head.partition)].in_sync.contains(&state.cluster.me());
        let Some(replication) = &mut guard.replication else { return Verdict::Early };
        replication.staged.follow(head.stream, &state.lazyfree);
        let incoming = replication.incoming.as_ref();
        let is_receiving = incoming.is_some_and(|incoming| incoming.is_receiving(head.stream));
        match record {
            Record::Part(_) if is_receiving => self.replay_part(state, guard, head.partition, effects),
            // The entry was meant for an earlier copy. It may be skipped only if no reply can depend on this node.
            Record::Entry(_) if incoming.is_some_and(|incoming| incoming.excludes(head.stream)) => {
                if counts_as_in_sync() {
                    Verdict::Wrong
                } else {
                    Verdict::Applied
                }
            }
            Record::Entry(_) | Record::Part(_)
                if replication.is_whole && !has_memory_for(replication, record, effects) =>
            {
                tracing::warn!("the process has no memory left for a change of partition {}", head.partition);
                Verdict::Wrong
            }
            Record::Entry(_) if replication.is_whole && replication.sequence + 1 == head.sequence => {
                replication.stream = head.stream;
                // Whether there are in-sync replicas besides the primary and this node.
                let has_other_replicas = map.partitions[usize::from(head.partition)].in_sync.len() > 2;
                let epoch = if head.origin == 0 { head.epoch } else { head.origin };
                note_applied(
                    replication,
                    EntryId { epoch, sequence: head.sequence },
                    effects,
                    has_other_replicas,
                );
                if effects.is_empty() {
                    // See `Replication::make_all_dirty`.
                    replication.note_dirty(None);
                } else {
                    self.changes += 1;
                }
                self.replay_entry(state, guard, head.partition, effects)
            }
            Record::Begin(_) | Record::Resume(_) => self.begin(state, guard, record, effects),
            // A staged argument is logged with the entry that refers to it.
            Record::Part(_) if replication.is_whole && staged::refers(effects) => {
                self.replay(state, guard, head.partition, effects, |_| {})
            }
            Record::Last(_) if is_receiving => self.end(state, guard, head, effects),
            // The entry does not follow this copy, and the primary may be counting on it.
            Record::Entry(_) if replication.is_whole || replication.stream != 0 || counts_as_in_sync() => {
                Verdict::Wrong
            }
            // These records belong to a copy that was given up and will be synced again, so nothing depends on them.
            Record::Entry(_) | Record::Part(_) | Record::Last(_) => Verdict::Applied,
        }
    }

    /// Applies the first record of a catch-up.
    fn begin(&mut self, state: &State, mut guard: Guard<'_>, record: Record, effects: &[u8]) -> Verdict {
        let head = record.head();
        if !guard.expect_catch_up(head.partition, Attempt::of(head), &state.lazyfree) {
            return Verdict::Applied;
        }
        let is_full = matches!(record, Record::Begin(_));
        // The copy may have been dropped or replaced since it was compared.
        let base = named_entry(head, effects).map(|(base, _)| base);
        let fits = |own: &Replication| own.is_whole && Some(own.last_entry()) == base;
        if !is_full && !guard.replication.as_deref().is_some_and(fits) {
            return Verdict::Wrong;
        }
        guard.begin_catch_up(is_full, &state.lazyfree);
        if let Some(replication) = &mut guard.replication {
            replication.incoming = Some(Incoming::receiving(Attempt::of(head)));
            replication.stream = head.stream;
            replication.read_lease = None;
            replication.completions.restart(state.cluster.now_ns());
            replication.forget_notices();
            replication.log(if is_full { Item::Begin(head.partition) } else { Item::Resume(head.partition) });
        }
        self.replay_part(state, guard, head.partition, &[])
    }

    /// Applies the last record of a catch-up.
    fn end(&mut self, state: &State, guard: Guard<'_>, head: Head, body: &[u8]) -> Verdict {
        let Some((last, effects)) = named_entry(head, body) else { return Verdict::Wrong };
        self.changes += guard.replaced_keys() as u64;
        self.replay(state, guard, head.partition, effects, |partition| {
            partition.drop_fallback(&state.lazyfree);
            let Some(own) = &mut partition.replication else { return };
            own.begin_at(last);
            own.restored = None;
            own.was_dropped_for_memory = false;
            own.incoming = Some(Incoming::done(Attempt::of(head)));
            own.log_applied(head.partition, effects);
        })
    }

    /// At a new primary: applies the `further` entries that another node has returned for `question`.
    fn take_over(&mut self, state: &State, question: Question, further: &[LogEntry]) {
        let mut before = question.last;
        for entry in further {
            let mut guard = state.keyspace.enter(question.partition);
            let Some(replication) = &mut guard.replication else { return };
            // Replicas are attached once all answers that matter are in. Entries from an answer that comes later are
            // ignored, as those replicas would not get them.
            if replication.role != Role::Promoting
                || replication.epoch != question.epoch
                || !replication.replicas.is_empty()
            {
                return;
            }
            // Skip entries that were already applied from another node's answer.
            if replication.last_entry() == before {
                note_applied(replication, entry.id, &entry.effects, true);
                if self.replay_entry(state, guard, question.partition, &entry.effects) != Verdict::Applied {
                    return;
                }
            }
            before = entry.id;
        }
    }

    fn replay_entry(&mut self, state: &State, guard: Guard<'_>, partition: u8, effects: &[u8]) -> Verdict {
        self.replay(state, guard, partition, effects, |copy| {
            let Some(own) = &mut copy.replication else { return };
            own.history.advance(own.last_entry());
            own.log_applied(partition, effects);
            own.tidy_completions(&state.cluster);
        })
    }

    fn replay_part(&mut self, state: &State, guard: Guard<'_>, partition: u8, effects: &[u8]) -> Verdict {
        self.replay(state, guard, partition, effects, |copy| {
            copy.discount_fallback(&state.lazyfree);
            let Some(own) = &mut copy.replication else { return };
            own.log(Item::Part(partition, effects));
        })
    }

    /// Applies effects, and calls `log` only if that succeeds: malformed effects would keep the log from being loaded.
    fn replay(
        &mut self,
        state: &State,
        guard: Guard<'_>,
        partition: u8,
        effects: &[u8],
        log: impl FnOnce(&mut Partition),
    ) -> Verdict {
        let applied = self.replayer.apply_and_hold(state, self.stats.worker(0), partition, guard, effects);
        let Ok(mut guard) = applied else {
            reset_after_failure(state, partition);
            return Verdict::Wrong;
        };
        log(&mut guard);
        Verdict::Applied
    }
}

/// The entry that a [`Record::Resume`] or [`Record::Last`] names, and the rest of its `body`.
fn named_entry(head: Head, body: &[u8]) -> Option<(EntryId, &[u8])> {
    let (epoch, rest) = body.split_first_chunk()?;
    Some((EntryId { epoch: u64::from_le_bytes(*epoch), sequence: head.sequence }, rest))
}

/// Resets a copy's last entry after a record has failed to apply, and undoes an unfinished catch-up. The copy may be
/// kept and catch up later, so it must not claim to have that record.
#[cold]
fn reset_after_failure(state: &State, number: u8) {
    let mut partition = state.keyspace.enter(number);
    partition.abandon_catch_up(number, &state.lazyfree);
    if let Some(own) = &mut partition.replication {
        let last = own.history.last();
        own.made_in = last.epoch;
        own.sequence = last.sequence;
    }
}

/// Whether the process can apply and log a record. If not, the primary gives up this copy, which frees its memory.
#[inline]
fn has_memory_for(replication: &Replication, record: Record, effects: &[u8]) -> bool {
    let mut bytes = 2 * effects.len();
    if matches!(record, Record::Entry(_)) && staged::refers(effects) {
        bytes += replication.staged.texts().map(|(_, text)| text.len()).sum::<usize>();
    }
    let surely_fits = bytes <= memory::SMALL_BYTES && !memory::is_short();
    surely_fits || bytes <= memory::room(For::Replay)
}

/// Whether a [wrong](Verdict::Wrong) record is of an epoch or a stream that has ended. That is usual after a stall, and
/// no sign of damage.
pub(crate) fn is_late(state: &State, head: Head) -> bool {
    let partition = state.keyspace.enter(head.partition);
    partition
        .replication
        .as_ref()
        .is_some_and(|replication| replication.epoch > head.epoch || replication.stream > head.stream)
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
fn note_applied(replication: &mut Replication, id: EntryId, effects: &[u8], has_other_replicas: bool) {
    debug_assert_eq!(id.sequence, replication.sequence + 1, "entries are applied without a gap");
    replication.keep_in_tail(id, effects);
    if has_other_replicas && replication.recent.keeps(effects) {
        replication.recent.push(replication.last_entry(), LogEntry { id, effects: effects.to_vec() });
    } else {
        replication.recent.clear();
    }
    replication.made_in = id.epoch;
    replication.sequence = id.sequence;
    replication.restored = None;
}
