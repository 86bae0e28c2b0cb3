//! What a primary asks a replica that is to catch up, and the answers. They cross links in postcard's encoding.
//!
//! A query may be lost, repeated or late. None changes the keys of a complete copy.

use super::Attempt;
use super::survey::{Short, Summary};
use crate::cluster::numbered::Numbered;
use crate::state::keyspace::partition::DbKey;
use crate::state::replication::history::Span;
use crate::state::replication::recent::EntryId;
use crate::store::diff::{Question, Reply};
use serde::{Deserialize, Serialize};

/// A primary's question about the copy of one partition.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Query {
    /// The partition.
    pub(crate) partition: u8,
    pub(super) epoch: u64,
    pub(crate) attempt: Attempt,
    pub(super) ask: Ask,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Ask {
    /// Asks for [`Answer::History`]. The primary knows all changes since any entry in these spans.
    History(Vec<Span>),
    /// Asks for [`Answer::Total`], with this seed and without the `skipped` databases.
    Total { seed: u64, skipped: u64 },
    /// Asks for [`Answer::Ranges`]. Each range is given as its distance from the one before, which mostly takes one byte.
    Ranges {
        /// The ranges to split in four.
        splits: Vec<u64>,
        /// The ranges in which the replica has one key, each with the short hash of the primary's key there, if any.
        /// Usually it is the same key, and the replica then need not send its name.
        singles: Vec<(u64, Option<Short>)>,
    },
    /// Asks for [`Answer::Values`], about the long values of these keys.
    Values(Vec<(DbKey, Question)>),
}

/// A replica's answers to a batch of queries.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Answers {
    /// One for each query.
    pub all: Vec<Answer>,
    /// What the replica can do.
    pub abilities: Numbered<Abilities>,
}

/// What a replica can do that one of 0.4.0 cannot.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct Abilities {
    /// Whether it answers about long values, and knows the effects for patches.
    #[prost(bool, tag = "1")]
    pub takes_patches: bool,
}

impl From<Vec<Answer>> for Answers {
    fn from(all: Vec<Answer>) -> Answers {
        Answers { all, abilities: Numbered(Abilities { takes_patches: true }) }
    }
}

/// A replica's answer to a [`Query`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Answer {
    /// Ask again: the replica lacks the map, or has more checksums to compute.
    Later,
    /// The replica needs all keys.
    Full(Cause),
    /// Where the copy ends, and what the replica remembers.
    History {
        /// The copy's last entry.
        last: EntryId,
        /// The number of the latest entry that both histories reach back to.
        common: Option<u64>,
        /// The keys that the replica has changed since then.
        keys: Vec<DbKey>,
    },
    /// The summary of the whole copy.
    Total(Summary),
    /// What is in the ranges that were asked for.
    Ranges {
        /// For each range to split: the counts of its quarters in two bits each, and the sums of all but the last.
        splits: Vec<(u8, [Short; 3])>,
        /// The replica's key in each of the query's `singles`, as far as they fit; `None` if the primary has that key too.
        singles: Vec<Option<DbKey>>,
        /// The sum of those keys' full checksums, plus the full hashes of the keys that are not named. The primary uses it
        /// to detect a mistake caused by shortened sums or hashes.
        sum: u64,
    },
    /// The replies about the first of the values, as far as they fit.
    Values(Vec<Reply>),
}

/// Why a replica needs a full sync.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Cause {
    /// It has no complete copy: it is new to the partition, or has restarted without files.
    NoCopy,
    /// It has dropped its copy, as it needed the memory.
    Memory,
    /// Finding the keys that differ would cost more than sending all.
    MostlyChanged,
}

impl Cause {
    pub(crate) const ALL: [Cause; 3] = [Cause::NoCopy, Cause::Memory, Cause::MostlyChanged];
}
