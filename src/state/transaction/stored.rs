//! A change that waits for the outcome of its transaction.

use super::{Event, PartitionChange, Requests, wire};
use serde::Serialize;
use smallvec::SmallVec;

/// A [`PartitionChange`] of which all but the effects stays encoded. Only a new primary needs more.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct StoredChange {
    pub(crate) effects: Vec<u8>,
    /// The encoding of the later fields.
    pub(crate) rest: SmallVec<u8, 56>,
}

/// Keys with their databases.
#[derive(Serialize)]
struct Keys<'a>(#[serde(with = "wire::db_keys")] &'a [(usize, &'a [u8])]);

impl StoredChange {
    /// The change that has these fields.
    pub(crate) fn new(
        effects: Vec<u8>,
        keys: &[(usize, &[u8])],
        client: u64,
        events: &[Event],
    ) -> StoredChange {
        let fields = (Keys(keys), client, events, Requests::default());
        let mut rest = SmallVec::new();
        postcard::to_extend(&fields, &mut rest).expect("memory takes all bytes");
        StoredChange { effects, rest }
    }

    /// Takes the encoding of a [`PartitionChange`]; `None` if its effects are truncated.
    pub(crate) fn read(encoded: &[u8]) -> Option<StoredChange> {
        let (effects, rest) = postcard::take_from_bytes::<&[u8]>(encoded).ok()?;
        Some(StoredChange { effects: effects.to_vec(), rest: SmallVec::from(rest) })
    }

    /// `None` if it is damaged.
    pub(crate) fn decode(self) -> Option<PartitionChange> {
        let (keys, client, events, requests) = postcard::from_bytes(&self.rest).ok()?;
        Some(PartitionChange { effects: self.effects, keys, client, events, requests })
    }
}

impl Default for StoredChange {
    fn default() -> StoredChange {
        StoredChange::new(Vec::new(), &[], 0, &[])
    }
}
