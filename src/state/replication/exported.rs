//! The effects that only followers need: other servers that replicate from the cluster (`state/export.rs`). They are
//! written only while there are followers.
//!
//! A replica runs a command with its primary's clock and code. A Redis has neither, so the primary marks each command
//! with the followers that may run it, and adds equivalent commands for the others. Replicas do not apply these
//! effects, but keep them in their tails.

use super::effect::{self, Reader};
use crate::state::State;
use crate::state::keyspace::Held;
use crate::state::keyspace::partition::{Partition, PartitionSet};
use crate::store::extra::Extra;

/// The followers that are to run a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Audience {
    Nobody,
    All,
    /// The followers that support this feature. For the others, the command is counted as left out.
    With(Extra),
    /// The followers that do not support this feature.
    Without(Extra),
}

impl Audience {
    fn to_byte(self) -> u8 {
        match self {
            Audience::Nobody => 0,
            Audience::All => 1,
            Audience::With(extra) => 2 + 2 * extra as u8,
            Audience::Without(extra) => 3 + 2 * extra as u8,
        }
    }

    fn from_byte(byte: u8) -> Option<Audience> {
        let extra = || Extra::ALL.get(usize::from(byte / 2 - 1)).copied();
        match byte {
            0 => Some(Audience::Nobody),
            1 => Some(Audience::All),
            _ if byte.is_multiple_of(2) => extra().map(Audience::With),
            _ => extra().map(Audience::Without),
        }
    }
}

/// A change of whole databases.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(crate) enum Whole {
    Clear(usize),
    ClearAll,
    Swap(usize, usize),
}

impl Whole {
    /// The partitions that may have keys of the affected databases. The change can skip all others.
    pub(crate) fn partitions(self, state: &State) -> PartitionSet {
        let sharding = state.keyspace.sharding();
        let homes: Option<PartitionSet> = match self {
            Whole::Clear(db) => sharding.home(db).map(|home| PartitionSet::from_iter([home])),
            Whole::ClearAll => (0..state.keyspace.databases()).map(|db| sharding.home(db)).collect(),
            Whole::Swap(a, b) => [a, b].into_iter().map(|db| sharding.home(db)).collect(),
        };
        homes.unwrap_or(PartitionSet::ALL)
    }
}

/// An effect for followers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Exported<'a> {
    /// Names the followers that are to run the next command effect.
    Next(Audience),
    /// A command in a database. Its arguments lie one after the other, each as [`effect::bytes`].
    Command(Audience, usize, &'a [u8]),
    /// Marks the entry as part of a request that changed all these partitions. The number identifies the request.
    Together(u64, PartitionSet),
    /// Comes with the last part of a catch-up, and tells the copy to keep a tail.
    Followed,
    /// Each of these partitions makes this change, even if it has no such keys.
    Whole(Whole, PartitionSet),
}

impl<'a> Exported<'a> {
    /// Appends the encoded effect to `out`.
    pub(crate) fn write(self, out: &mut Vec<u8>) {
        effect::begin_exported(out);
        match self {
            Exported::Next(audience) => out.extend([0, audience.to_byte()]),
            Exported::Command(audience, db, args) => {
                out.extend([1, audience.to_byte()]);
                effect::number(out, db as u64);
                effect::bytes(out, args);
            }
            Exported::Together(number, partitions) => {
                out.push(2);
                effect::number(out, number);
                effect::bytes(out, &partitions.to_bytes());
            }
            Exported::Followed => out.push(3),
            Exported::Whole(change, partitions) => {
                out.push(4);
                effect::bytes(out, &postcard::to_vec(&change).unwrap_or_default());
                effect::bytes(out, &partitions.to_bytes());
            }
        }
    }

    /// Reads what follows the kind.
    pub(super) fn read(reader: &mut Reader<'a>) -> Option<Exported<'a>> {
        let partitions =
            |reader: &mut Reader| Some(PartitionSet::from_bytes(reader.bytes()?.try_into().ok()?));
        Some(match reader.byte()? {
            0 => Exported::Next(Audience::from_byte(reader.byte()?)?),
            1 => Exported::Command(
                Audience::from_byte(reader.byte()?)?,
                reader.number()? as usize,
                reader.bytes()?,
            ),
            2 => Exported::Together(reader.number()?, partitions(reader)?),
            3 => Exported::Followed,
            4 => Exported::Whole(postcard::from_bytes(reader.bytes()?).ok()?, partitions(reader)?),
            _ => return None,
        })
    }
}

impl Partition {
    /// Tells followers of a `change` that is about to be made, if this partition's `number` is `among` those concerned.
    pub(crate) fn export_whole(&mut self, number: u8, change: Whole, among: PartitionSet) {
        if self.is_followed() && among.contains(number) {
            self.break_claims();
            self.effect(|out| Exported::Whole(change, among).write(out));
        }
    }

    /// Writes a command in database `db` for the followers in `audience`. Does nothing if there are no followers.
    pub(crate) fn export<A: AsRef<[u8]>>(
        &mut self,
        audience: Audience,
        db: usize,
        args: impl IntoIterator<Item = A>,
    ) {
        if let Some(replication) = &mut self.replication
            && replication.is_followed()
            && replication.copies(db)
        {
            let mut encoded = Vec::with_capacity(64);
            for arg in args {
                effect::bytes(&mut encoded, arg.as_ref());
            }
            Exported::Command(audience, db, &encoded).write(replication.effects());
        }
    }
}

/// Marks the entries that one request is about to write in the `held` partitions, so that followers get them together.
///
/// Does nothing if a partition has replicas. Atomic requests are distributed transactions then, and a failover may lose
/// one entry of any other request, for which the remaining entries must not wait.
#[cold]
pub(crate) fn mark_as_one_request(held: &mut Held) {
    let mut changed: Vec<_> = held
        .iter_mut()
        .filter_map(|(number, partition)| Some((*number, partition.replication.as_deref_mut()?)))
        .filter(|(_, replication)| replication.is_followed() && !replication.effects.is_empty())
        .collect();
    if changed.len() > 1 && changed.iter().all(|(_, replication)| replication.replicas.is_empty()) {
        let together =
            Exported::Together(fastrand::u64(..), changed.iter().map(|(number, _)| *number).collect());
        for (_, replication) in &mut changed {
            together.write(&mut replication.effects);
        }
    }
}
