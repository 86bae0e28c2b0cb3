//! A replica's answer to a frame of a replication stream, and its layout on links.
//!
//! A refusal concerns one partition. The replica goes on with all others, and the primary counts the frame as
//! acknowledged once no reply depends on the refused records (`replication/reconciler/refused.rs`).

use crate::state::State;
use crate::state::keyspace::evict::copies;

/// The room of a node that has no limit.
const UNLIMITED: [u64; 2] = [u64::MAX; 2];

/// A partition of which a replica has left out records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Refused {
    /// The partition.
    pub partition: u8,
    /// The epoch of the refused records.
    pub epoch: u64,
}

/// What a replica says once it is done with a frame.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Acknowledgement {
    /// The replica's free bytes: first for an ordinary new copy, then for a copy that is about to be its partition's
    /// only one.
    pub(super) room: [u64; 2],
    /// The partitions whose records the replica has not applied.
    pub refused: Vec<Refused>,
}

impl Acknowledgement {
    /// The answer of this node.
    pub fn of(state: &State, refused: Vec<Refused>) -> Acknowledgement {
        Acknowledgement { room: copies::room_at_present(state), refused }
    }

    /// Writes the room as two numbers, and then the refusals. The usual answer of a node without a limit is empty.
    pub(crate) fn write(&self, out: &mut Vec<u8>) {
        if self.room == UNLIMITED && self.refused.is_empty() {
            return;
        }
        out.extend_from_slice(self.room.map(u64::to_le_bytes).as_flattened());
        for Refused { partition, epoch } in &self.refused {
            out.push(*partition);
            out.extend_from_slice(&epoch.to_le_bytes());
        }
    }

    /// Reads what [`Acknowledgement::write`] has written; `None` if these `bytes` are anything else.
    pub(crate) fn read(bytes: &[u8]) -> Option<Acknowledgement> {
        if bytes.is_empty() {
            return Some(Acknowledgement { room: UNLIMITED, refused: Vec::new() });
        }
        let (any, rest) = bytes.split_first_chunk()?;
        let (last, rest) = rest.split_first_chunk()?;
        let (refused, []) = rest.as_chunks::<9>() else { return None };
        let refused = refused.iter().map(|[partition, epoch @ ..]| Refused {
            partition: *partition,
            epoch: u64::from_le_bytes(*epoch),
        });
        Some(Acknowledgement { room: [*any, *last].map(u64::from_le_bytes), refused: refused.collect() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_acknowledgement_is_read_as_it_was_written_and_never_without_its_refusals() {
        let some = vec![Refused { partition: 0, epoch: 1 }, Refused { partition: 255, epoch: 1 << 40 }];
        for (room, refused, len) in [(UNLIMITED, vec![], 0), ([7, 9], vec![], 16), (UNLIMITED, some, 34)] {
            let answer = Acknowledgement { room, refused };
            let mut bytes = Vec::new();
            answer.write(&mut bytes);
            assert_eq!((bytes.len(), Acknowledgement::read(&bytes)), (len, Some(answer)));
            bytes.push(0);
            assert_eq!(Acknowledgement::read(&bytes), None);
        }
    }
}
