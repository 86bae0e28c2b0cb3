//! What nodes tell each other about the keys of regions.

use super::wire;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// How far the tables of a partition have been looked through.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Position {
    pub(crate) db: usize,
    /// Whether the cursor is in the database's table of tombstones and stale values.
    pub(crate) is_remains: bool,
    pub(crate) cursor: u64,
}

/// Effects for one partition.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Effects(#[serde(with = "wire::bytes")] pub(crate) Vec<u8>);

/// Keys that have to move out of a partition, as the table of regions puts them elsewhere.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Leaving {
    /// The effects that remove the keys from this partition.
    #[serde(with = "wire::bytes")]
    pub(crate) removals: Vec<u8>,
    /// The effects that create the keys, by the number of their new partition.
    pub(crate) arrivals: BTreeMap<u16, Effects>,
    /// The number of keys.
    pub(crate) keys: u64,
    /// The length of the effects in `arrivals`.
    pub(crate) bytes: u64,
    /// How many entries were looked at to find the keys.
    pub(crate) visited: u64,
    /// Where to look for more.
    pub(crate) next: Option<Position>,
}

/// The size and the use of the keys with a prefix.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Usage {
    pub(crate) keys: u64,
    pub(crate) bytes: u64,
    /// If the prefix is a region: how many requests its present node has run for it.
    pub(crate) requests: u64,
}

/// The limit that a node has for the memory of a database: its quota, or what it shares of `maxmemory`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Space {
    /// The limit in bytes; 0 if there is none.
    pub(crate) limit: u64,
    pub(crate) used: u64,
    /// True if keys are evicted at the limit, false if writes are refused.
    pub(crate) evicts: bool,
}
