//! Hinted handoff: entries are kept elsewhere for a replica that does not answer (after Dynamo, DeCandia et al.,
//! 2007).
//!
//! A reply waits until all in-sync replicas have what it depends on. Before a silent replica may be left out, its
//! lease must have ended, which takes half a second. Meanwhile its primary sends the same entries to the members
//! that the metadata names as *hint holders*. Once enough of them have an entry, replies no longer wait for the replica.
//! If the primary fails before the replica has caught up, the replica takes over, and asks the hint holders for what it
//! lacks before it serves (`replication/reconciler/promoting.rs`). `cluster/hint_holders.rs` defines how many are enough.
//!
//! A hint holder that has answered a successor refuses what earlier primaries send it later. So for each entry, either the
//! successor learns of it, or its primary learns that it was deposed and answers no client.
//!
//! Hint holders hold entries in memory only and never apply them. They are of no use to an in-sync replica that lacks a part of
//! a catch-up or the first entry of the epoch, so replies wait for such a replica itself.

mod sending;

pub use sending::{Hint, HintSender};

use super::entries;
use super::recent::{EntryId, LogEntry};
use crate::cluster::metadata::{Metadata, NodeId};
use crate::ordered::VecMap;
use parking_lot::Mutex;
use std::collections::BTreeMap;

/// The maximum size of the entries kept for one period, in bytes.
const MAX_BYTES: usize = 16 << 20;
/// How long entries are kept after the last one of their period, in ns. By then, a replica that could not take over
/// has been given up.
const RETENTION_NS: u64 = 60_000_000_000;

/// The entries that this node keeps for others.
#[derive(Default)]
pub struct Hints(Mutex<Inner>);

#[derive(Default)]
struct Inner {
    periods: BTreeMap<PeriodId, Kept>,
    /// By partition, the highest epoch whose primary has asked what is kept. Entries of earlier ones are refused.
    min_epochs: VecMap<u8, u64>,
}

/// Identifies a *period*, a time in which a replica did not answer: the node that sends the stream, the number of
/// the stream there, and the number of the period. Messages may overtake one another, so the end of one period must not
/// affect the next.
type PeriodId = (NodeId, u64, u64);

/// The entries of one period.
#[derive(Default)]
struct Kept {
    /// Effects, by partition and entry.
    entries: BTreeMap<(u8, EntryId), Vec<u8>>,
    /// The total length of the effects.
    size: usize,
    last_added_ns: u64,
}

impl Hints {
    /// Takes the message of a [`Hint`] from node `from`; false if there is no room for its entries, or if a partition
    /// has a new primary.
    pub fn take(&self, from: NodeId, message: &[u8], map: &Metadata, now_ns: u64) -> bool {
        let Some((stream, rest)) = message.split_first_chunk() else { return false };
        let Some((period, records)) = rest.split_first_chunk() else { return false };
        let period = (from, u64::from_le_bytes(*stream), u64::from_le_bytes(*period));
        let mut inner = self.0.lock();
        if records.is_empty() {
            inner.periods.remove(&period);
            return true;
        }
        if inner.periods.get(&period).map_or(0, |kept| kept.size) + records.len() > MAX_BYTES {
            return false;
        }
        // A restart loses `min_epochs`, but the new process learns the epoch from the map before it is a member again.
        let is_current = |(partition, entry): &(u8, LogEntry)| {
            let asked = inner.min_epochs.get(partition).copied().unwrap_or_default();
            entry.id.epoch >= asked.max(map.partitions[usize::from(*partition)].epoch)
        };
        let entries: Vec<_> = entries(records).collect();
        if !map.is_founded() || !entries.iter().all(is_current) {
            return false;
        }
        inner.add(period, entries, now_ns);
        true
    }

    /// Keeps entries that this node sent as a primary, each with its partition.
    pub(crate) fn add(&self, (from, stream): (NodeId, u64), entries: Vec<(u8, LogEntry)>, now_ns: u64) {
        self.0.lock().add((from, stream, 0), entries, now_ns);
    }

    /// The number of bytes kept, by the node that sent them.
    pub fn sizes(&self) -> VecMap<NodeId, usize> {
        let mut sizes = VecMap::new();
        for ((from, ..), kept) in self.0.lock().periods.iter() {
            *sizes.entry(*from).or_default() += kept.size;
        }
        sizes
    }

    /// Drops the periods that have had no new entry for so long that no successor can need them.
    pub(crate) fn expire(&self, now_ns: u64) {
        self.0.lock().periods.retain(|_, kept| now_ns.saturating_sub(kept.last_added_ns) < RETENTION_NS);
    }

    /// Keeps all periods for `more_ns` longer.
    pub(crate) fn prolong(&self, more_ns: u64) {
        self.0.lock().periods.values_mut().for_each(|kept| kept.last_added_ns += more_ns);
    }

    /// The entries of a partition that follow `last` without a gap, for its primary of `epoch`. Only those of the same
    /// epoch count: see [`begin_to_serve`](super::Replication::begin_to_serve).
    pub(crate) fn recall(&self, partition: u8, epoch: u64, last: EntryId) -> Vec<LogEntry> {
        let mut inner = self.0.lock();
        let min_epoch = inner.min_epochs.entry(partition).or_default();
        *min_epoch = epoch.max(*min_epoch);
        let kept = |sequence| {
            let id = EntryId { sequence, ..last };
            let effects = inner.periods.values().find_map(|kept| kept.entries.get(&(partition, id)))?;
            Some(LogEntry { id, effects: effects.clone() })
        };
        (last.sequence + 1..).map_while(kept).collect()
    }
}

impl Inner {
    fn add(&mut self, period: PeriodId, entries: Vec<(u8, LogEntry)>, now_ns: u64) {
        let kept = self.periods.entry(period).or_default();
        kept.last_added_ns = now_ns;
        for (partition, entry) in entries {
            kept.size += entry.effects.len();
            let before = kept.entries.insert((partition, entry.id), entry.effects);
            kept.size -= before.map_or(0, |effects| effects.len());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ordered::VecMap;
    use crate::state::replication::{Head, Record, ReplicationStream};

    fn entry(epoch: u64, sequence: u64) -> (u8, LogEntry) {
        (3, LogEntry { id: EntryId { epoch, sequence }, effects: vec![epoch as u8] })
    }

    fn found(hints: &Hints, epoch: u64, sequence: u64) -> Vec<(u64, u64)> {
        let found = hints.recall(3, 0, EntryId { epoch, sequence });
        found.iter().map(|entry| (entry.id.epoch, entry.id.sequence)).collect()
    }

    /// The message with an entry of `epoch`.
    fn message(epoch: u64) -> Vec<u8> {
        let stream = ReplicationStream::new(2, 7);
        stream.append(
            &Record::Entry(Head { partition: 3, epoch, sequence: 8, stream: 7, origin: 0 }),
            b"effect",
        );
        let records = stream.frame_after(0).expect("it was appended").records;
        [&stream.number.to_le_bytes()[..], &1_u64.to_le_bytes(), &records].concat()
    }

    #[test]
    fn deposed_primary_is_refused_once_its_successor_has_asked() {
        let hints = Hints::default();
        let mut map = Metadata::default();
        map.cluster = 1;
        assert!(hints.take(1, &message(4), &map, 0));
        assert_eq!(found(&hints, 4, 7), [(4, 8)]);
        assert!(hints.recall(3, 5, EntryId { epoch: 4, sequence: 8 }).is_empty());
        assert!(!hints.take(1, &message(4), &map, 0));
        assert!(hints.take(1, &message(5), &map, 0));
        // A new process knows it from the metadata, and keeps nothing before it has them.
        map.partitions[3].epoch = 5;
        assert!(!Hints::default().take(1, &message(4), &map, 0));
        assert!(!Hints::default().take(1, &message(5), &Metadata::default(), 0));
    }

    #[test]
    fn what_follows_a_copy_is_found_up_to_the_first_gap() {
        let hints = Hints::default();
        hints.add((1, 1), vec![entry(4, 8), entry(4, 9), entry(4, 11)], 0);
        assert_eq!(found(&hints, 4, 7), [(4, 8), (4, 9)]);
        assert_eq!(found(&hints, 3, 8), []);
        assert_eq!(found(&hints, 4, 9), []);
        assert_eq!(found(&hints, 5, 7), []);
        assert!(hints.recall(4, 0, EntryId { epoch: 4, sequence: 7 }).is_empty());
        // Node 2 became primary without the eighth entry, and wrote its own.
        hints.add((2, 1), vec![entry(5, 8), entry(5, 9)], 0);
        assert_eq!(found(&hints, 4, 7), [(4, 8), (4, 9)]);
        assert_eq!(hints.sizes(), VecMap::from([(1, 3), (2, 2)]));
        // What belongs to the next period outlasts the end of the last one.
        let end = |period: u64| [1, period].map(u64::to_le_bytes).concat();
        assert!(hints.take(2, &end(1), &Metadata::default(), 0));
        assert_eq!(found(&hints, 5, 8), [(5, 9)]);
        assert!(hints.take(2, &end(0), &Metadata::default(), 0));
        assert_eq!(found(&hints, 5, 8), []);
        hints.expire(RETENTION_NS);
        assert_eq!(found(&hints, 4, 7), []);
    }
}
