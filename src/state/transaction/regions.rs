//! What nodes tell each other about the keys of regions.

use super::wire;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// How far the tables of a partition have been looked through.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Position {
    pub(crate) db: usize,
    /// Whether the table is that of the database's remains.
    pub(crate) is_remains: bool,
    pub(crate) cursor: u64,
}

/// Effects for one partition.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Effects(#[serde(with = "wire::bytes")] pub(crate) Vec<u8>);

/// Keys of a partition that belong into others.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Leaving {
    /// The effects that remove them.
    #[serde(with = "wire::bytes")]
    pub(crate) removals: Vec<u8>,
    /// The effects that make them, by the number of their partition.
    pub(crate) arrivals: BTreeMap<u16, Effects>,
    /// How many they are, the length of those effects, and how many entries were looked at.
    pub(crate) keys: u64,
    pub(crate) bytes: u64,
    pub(crate) visited: u64,
    /// Where to look for more.
    pub(crate) next: Option<Position>,
}

/// The size and the use of the keys with a prefix.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Usage {
    pub(crate) keys: u64,
    pub(crate) bytes: u64,
    /// The requests that its present node has run for a region.
    pub(crate) requests: u64,
}

/// The limit that a node has for the memory of a database: its quota, or what it shares of `maxmemory`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Space {
    /// In bytes; 0 if there is none.
    pub(crate) limit: u64,
    pub(crate) used: u64,
    /// Whether keys are evicted beyond it, instead of writes refused.
    pub(crate) evicts: bool,
}
