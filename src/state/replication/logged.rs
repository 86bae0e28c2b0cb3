//! How a partition writes to the append-only log (`state/log.rs`).
//!
//! A primary logs the entries that it sends, and a replica what it applies. An entry that refers to staged arguments is
//! logged together with them, so that it needs no record before it.

use super::effect::staged::{refers, write_release, write_text_head};
use super::{Haste, Replication, Role, Waits};
use crate::state::keyspace::Held;
use crate::state::keyspace::partition::Partition;
use crate::state::log::item::Item;
use crate::state::log::{Log, Record};
use std::sync::Arc;

/// The log, and the positions of a partition's records in it.
pub(crate) struct Logged {
    pub(crate) log: Arc<Log>,
    /// The position of the partition's last record.
    last: u64,
    /// The stamp of the partition's last record. Its next record is ordered after that.
    stamp: u64,
    /// The last record that other disks rely on: see [`Replication::make_durable`].
    durable: u64,
}

impl Partition {
    /// Logs all changes from now on. Outside a cluster, the partition's entries are those of epoch 0.
    pub(crate) fn start_logging(&mut self, log: &Arc<Log>) {
        let replication = self.replication.get_or_insert_with(|| Box::new(Replication::alone()));
        if replication.logged.is_none() {
            if !replication.is_copied() {
                // Discard what a script may have left behind if it was paused when the log was last turned off.
                replication.take_changed();
                replication.effects.clear();
                if replication.epoch != 0 {
                    replication.count_unnumbered();
                }
            }
            replication.logged = Some(Logged { log: Arc::clone(log), last: 0, stamp: 0, durable: 0 });
        }
    }

    /// Logs no more changes.
    pub(crate) fn stop_logging(&mut self) {
        if let Some(replication) = &mut self.replication {
            replication.logged = None;
        }
    }
}

impl Replication {
    /// The state of a partition of a node outside any cluster.
    pub(crate) fn alone() -> Replication {
        Replication {
            is_whole: true,
            history: super::History::with_limit(0),
            ..Replication::new(Role::Primary, 0)
        }
    }

    /// Logs `item`, if the log is on.
    pub(crate) fn log(&mut self, item: Item) {
        if let Some(logged) = &mut self.logged {
            let mut record = logged.log.record(logged.stamp);
            record.add(item);
            logged.last = record.position();
            logged.stamp = record.stamp();
        }
    }

    /// At a replica: logs the last entry, whose `effects` have been applied.
    pub(crate) fn log_applied(&mut self, partition: u8, effects: &[u8]) {
        let entry = Item::Entry(partition, self.last_entry(), effects);
        let Some(logged) = &mut self.logged else { return };
        let mut record = logged.log.record(logged.stamp);
        let staged = refers(effects).then(|| self.staged.texts());
        add_entry(&mut record, partition, entry, staged.into_iter().flatten());
        logged.last = record.position();
        logged.stamp = record.stamp();
    }

    /// At the primary: logs the entry that is being sent, as part of `record` if there is one. If the effects hold a
    /// large value and only the log needs them, it takes their buffer instead of copying it.
    #[inline]
    pub(super) fn log_sent(&mut self, partition: u8, record: Option<&mut Record>) {
        let id = self.last_entry();
        let log_takes_buffer = std::mem::take(&mut self.has_encoded)
            && self.replicas.is_empty()
            && self.tail.is_none()
            && self.referred.is_empty();
        let Some(logged) = &mut self.logged else { return };
        let mut add = |record: &mut Record| {
            if log_takes_buffer {
                record.add_large_entry(partition, id, std::mem::take(&mut self.effects));
            } else {
                let entry = Item::Entry(partition, id, &self.effects);
                add_entry(record, partition, entry, self.referred.iter().map(|argument| argument.text()));
            }
            (record.position(), record.stamp())
        };
        let (position, stamp) = match record {
            Some(record) => add(record),
            None => add(&mut logged.log.record(logged.stamp)),
        };
        logged.last = position;
        logged.stamp = stamp;
    }

    /// Makes the answers of distributed transactions wait until all entries so far are on disk, whatever `appendfsync`
    /// says. Each step of a commit relies on the one before, which another disk may have.
    pub(crate) fn make_durable(&mut self) {
        if let Some(logged) = &mut self.logged {
            logged.durable = logged.last;
        }
    }

    /// Adds the wait that [`Replication::make_durable`] has asked for.
    pub(crate) fn add_durable_wait(&self, waits: &mut Waits) {
        if let Some(Logged { log, durable, .. }) = &self.logged {
            waits.add_logged(log, log.strict_goal(*durable));
        }
    }

    /// Adds what a reply has to wait for in the log. While the log cannot be written, only replies to changes fail.
    #[inline]
    pub(super) fn add_log_wait(&self, waits: &mut Waits, is_change: bool) {
        let Some(Logged { log, last, .. }) = &self.logged else { return };
        let reads_wait = || log.confirms() && !log.is_failing();
        if is_change || reads_wait() {
            waits.add_logged(log, log.usual_goal(*last));
        }
    }
}

/// Ends a command that holds several partitions: their entries become one record.
#[inline(never)]
pub(crate) fn commit_together(log: &Log, held: &mut Held) {
    let logged = held.iter().filter_map(|(_, partition)| partition.replication.as_ref()?.logged.as_ref());
    let after = logged.map(|logged| logged.stamp).max().unwrap_or(0);
    let mut record = None;
    for (number, partition) in held {
        if let Some(replication) = &mut partition.replication
            && replication.logged.is_some()
            && !replication.effects.is_empty()
        {
            replication.send(*number, Some(record.get_or_insert_with(|| log.record(after))), Haste::Now);
        }
    }
}

/// Adds `entry` to `record`. The `staged` strings that it may refer to are written before it, and released after it.
#[inline]
fn add_entry<'t>(
    record: &mut Record,
    partition: u8,
    entry: Item,
    staged: impl Iterator<Item = (u64, &'t [u8])>,
) {
    let mut releases = Vec::new();
    for (number, text) in staged {
        let mut head = Vec::new();
        write_text_head(&mut head, number, text.len());
        record.add_part(partition, &head, text);
        write_release(&mut releases, number);
    }
    record.add(entry);
    if !releases.is_empty() {
        record.add(Item::Part(partition, &releases));
    }
}
