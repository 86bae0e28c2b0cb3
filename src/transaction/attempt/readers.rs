//! Commits an attempt that has locked all keys and changed few, such as a script with KEYS and DEL. Its other partitions, the *readers*, are
//! spared their votes, at the price of three more rounds:
//!
//! 1. All work is done, which shows what has changed.
//! 2. The changed partitions vote. Their locks now outlast a failover, and their replicas answer no reads.
//! 3. The readers confirm that they still have their locks, and release them.
//! 4. One reader was kept back. Its vote commits the transaction, so none is committed whose reader has lost a lock.
//!
//! As for a plain read, what the readers have shown need not be on a disk yet.

use super::{Abort, Attempt, CommitError, Member, Phase, Way};
use crate::state::keyspace::partition::PartitionSet;
use crate::state::transaction::{Ballot, Record};
use crate::transaction::outcome;
use std::rc::Rc;

impl Attempt {
    /// Whether it has whole partitions, and changes fewer than half of all that it has locked. Announcements, flushes, changes of indexes
    /// and refilings count on the vote of each.
    pub(super) fn has_mostly_read(&self) -> bool {
        let needs_all = self.messages.announcement.is_some()
            || self.changes_whole
            || self.has_changed_indexes
            || self.refiles;
        !needs_all
            && self.locks.0.values().any(|locks| locks.is_whole)
            && 2 * self.changed().iter().count() < self.locks.partitions().iter().count()
    }

    /// The last three rounds, for an attempt that [has mostly read](Attempt::has_mostly_read), and has changed something.
    pub(super) async fn commit_without_readers(&mut self) -> Result<(), CommitError> {
        let mut voters = self.changed();
        let mut readers = self.split_off(self.locks.partitions().without(&voters));
        let kept_back = readers.nodes.values().flat_map(|member| member.partitions.iter()).take(1).collect();
        let mut last = readers.split_off(kept_back);
        voters.extend(&kept_back);
        let ballot = Ballot { partitions: voters, decider: None, is_ordered: false };

        let silent = self.vote(ballot).await?;
        self.phase = Phase::Failed;
        if !silent.is_empty() {
            return Err(Abort::Unserved.into());
        }
        // Whoever gets a reader's keys comes after this transaction, and must not find its keys in a cache.
        let cached = std::mem::take(&mut self.cached);
        if !cached.is_empty() && !Box::pin(outcome::invalidate(self.net(), self.id, cached)).await {
            return Err(Abort::Unserved.into());
        }
        readers.release().await?;
        self.phase = Phase::Closed;
        if !last.vote(ballot).await.inspect_err(|_| self.phase = Phase::Failed)?.is_empty() {
            Box::pin(self.recover(ballot)).await?;
        }
        self.finish(ballot, voters, Record::default()).await;
        Ok(())
    }

    /// Moves the locks in these `partitions` to an attempt that ends them by itself. No work may be queued.
    fn split_off(&mut self, partitions: PartitionSet) -> Attempt {
        let mut part = Attempt::empty(Rc::clone(&self.origin), self.id, Way::Locking);
        part.sharding = self.sharding.clone();
        for (node, member) in self.nodes.iter_mut() {
            let kept = member.partitions.without(&partitions);
            let moved = member.partitions.without(&kept);
            (member.partitions, member.held) = (kept, kept);
            if !moved.is_empty() {
                part.nodes.insert(*node, Member { partitions: moved, held: moved, ..Member::default() });
            }
        }
        part
    }
}
