//! Changes of whole databases, which each partition makes by itself and a follower makes once.
//!
//! The follower is sent such a change when the first partition has made it. The others *owe* it from then on, and what they
//! write until they make it is sent as it will be afterwards: not at all, or to the other database.

use crate::state::keyspace::partition::PartitionSet;
use crate::state::replication::exported::Whole;
use std::collections::VecDeque;

impl Whole {
    /// Where the keys of database `db` are afterwards.
    fn moves(self, db: usize) -> Option<usize> {
        match self {
            Whole::ClearAll => None,
            Whole::Clear(cleared) => (db != cleared).then_some(db),
            Whole::Swap(a, b) if db == a => Some(b),
            Whole::Swap(a, b) => Some(if db == b { a } else { db }),
        }
    }

    /// Whether it makes no difference which of the two comes first.
    fn commutes_with(self, other: Whole) -> bool {
        match (self, other) {
            (Whole::ClearAll, _) | (_, Whole::ClearAll) => true,
            (Whole::Swap(a, b), rest) | (rest, Whole::Swap(a, b)) => {
                rest.moves(a) == Some(a) && rest.moves(b) == Some(b)
            }
            _ => true,
        }
    }
}

/// The changes that have been sent and that some partitions owe, the oldest first.
#[derive(Default)]
pub(super) struct Owed(VecDeque<Debt>);

struct Debt {
    change: Whole,
    debtors: PartitionSet,
    /// Up to when the feed had all writes when the change was sent.
    as_of_ns: u64,
}

impl Owed {
    /// Notes that `partition` has made a `change` that all those `among` make; true if it is the first.
    pub(super) fn note(
        &mut self,
        partition: u8,
        change: Whole,
        among: PartitionSet,
        as_of_ns: u64,
    ) -> Result<bool, String> {
        let own = PartitionSet::from_iter([partition]);
        for debt in self.0.iter_mut().filter(|debt| debt.debtors.contains(partition)) {
            if debt.change == change {
                debt.debtors = debt.debtors.without(&own);
                self.0.retain(|debt| !debt.debtors.is_empty());
                return Ok(false);
            }
            if !debt.change.commutes_with(change) {
                return Err("partitions have swapped or flushed databases in different orders".into());
            }
        }
        if among != own {
            self.0.push_back(Debt { change, debtors: among.without(&own), as_of_ns });
        }
        Ok(true)
    }

    /// The follower's database for what `partition` writes to `db`; `None` if that is about to be cleared.
    pub(super) fn database(&self, partition: u8, db: usize) -> Option<usize> {
        let mut owed = self.0.iter().filter(|debt| debt.debtors.contains(partition));
        owed.try_fold(db, |db, debt| debt.change.moves(db))
    }

    /// Since when the follower may differ from the cluster, if a change is owed.
    pub(super) fn since_ns(&self) -> Option<u64> {
        self.0.front().map(|debt| debt.as_of_ns)
    }
}
