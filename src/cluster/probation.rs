//! What the metadata say about members that keep failing or are slow. A member *on probation* holds copies, but the plan
//! has it serve only partitions that no other node has.
//!
//! The leader keeps each member's [`Key::Probation`] up to date (`lead/judge.rs`), so the next leader goes on from there.

use super::key::{Entry, Family, Key};
use super::metadata::{Metadata, NodeId};
use serde::{Deserialize, Serialize};
use shoal_base::ordered::VecMap;

/// The length of a member's first probation, in s.
const FIRST_S: u64 = 10;
/// How often that doubles at most.
const MAX_DOUBLINGS: u32 = 6;

/// Why a member is on probation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Cause {
    /// It has lost its lease again and again.
    Flapping,
    /// Its process stands still far more than those of the others.
    Slow,
}

/// A member's recent troubles.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// How often it has come back after losing its lease.
    pub losses: u32,
    /// How often it has been put on probation.
    pub probations: u32,
    /// Set while it is on probation.
    pub cause: Option<Cause>,
}

impl Record {
    /// For how long the member must be healthy to end its latest probation, in s.
    pub(crate) fn length_s(&self) -> u64 {
        FIRST_S << self.probations.saturating_sub(1).min(MAX_DOUBLINGS)
    }

    /// The setting that makes this the record of `node`.
    pub fn setting(&self, node: NodeId) -> Entry {
        Key::Probation(node).entry(postcard::to_vec(self).ok().filter(|_| *self != Record::default()))
    }

    /// The warning about the member with this `name`, which is on probation.
    pub fn warning(&self, name: &str) -> String {
        let why = match self.cause {
            Some(Cause::Slow) => "it is far slower than the others".to_string(),
            Some(Cause::Flapping) | None => format!("it has lost its lease {} times", self.losses),
        };
        format!(
            "node {name} is on probation, as {why}. It serves only what no other node has, until it has been healthy for {} s",
            self.length_s()
        )
    }
}

/// The records of all nodes that have one.
pub(crate) fn records(map: &Metadata) -> VecMap<NodeId, Record> {
    map.keys_of(Family::Probation).filter_map(|key| Some((key.node()?, map.decoded(key)?))).collect()
}

/// The members that are on probation. Nobody is while they would be most of the nodes that take partitions, as after
/// the death of others.
pub fn current(map: &Metadata) -> VecMap<NodeId, Record> {
    let mut current = records(map);
    current.retain(|node, record| record.cause.is_some() && map.members.contains_key(node));
    let takers = || map.members.keys().filter(|node| map.takes_partitions(**node));
    if 2 * takers().filter(|node| current.contains_key(node)).count() > takers().count() {
        current.clear();
    }
    current
}

/// Whether `node` is on probation.
pub fn is_on(map: &Metadata, node: NodeId) -> bool {
    current(map).contains_key(&node)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metadata::Change;

    #[test]
    fn the_sample_is_read() {
        let (mut map, sample) =
            (Metadata::default(), include_bytes!("../../tests/it/samples/probation-1.record"));
        map.apply(Change::Set(vec![Key::Probation(1).entry(Some(sample.to_vec()))]));
        assert_eq!(records(&map)[&1], Record { losses: 3, probations: 2, cause: Some(Cause::Slow) });
    }
}
