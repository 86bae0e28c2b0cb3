//! The transaction that brings the keys of misfiled partitions to where the table of regions has them, and files these
//! partitions under their stamps (`cluster/regions.rs`).
//!
//! It may run any number of times, and on any node: partitions that are not misfiled stay as they are. Clients hear
//! nothing of it, as no key changes.

use super::{Abort, Attempt, Committed, Origin};
use crate::cluster::regions::RegionChange;
use crate::state::keyspace::partition::PartitionSet;
use crate::state::replication::effect;
use crate::state::transaction::regions::{Leaving, Position};
use crate::state::transaction::{Caller, Output, PartitionChange, Use, Work};
use crate::transaction::Net;
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;

/// How many partitions are looked through in one round. A worker does nothing else meanwhile.
const SOURCES_AT_ONCE: usize = 16;

/// What a refiling has done.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Refiled {
    /// How many keys were moved.
    pub(crate) keys: u64,
    /// The size of the moved keys.
    pub(crate) bytes: u64,
    /// How many entries were looked at to find them.
    pub(crate) visited: u64,
    /// Whether keys were dropped because the partition where they belong has a later state.
    has_dropped: bool,
}

/// Why partitions may still be misfiled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Failure {
    /// A node could not take part. A retry may succeed.
    Aborted,
    /// More has changed than the [`RegionChange`] says, so all partitions have to take part.
    Outdated,
}

impl From<Abort> for Failure {
    fn from(_: Abort) -> Failure {
        Failure::Aborted
    }
}

/// Makes one attempt to refile the partitions that a `change` concerns, or all. Earlier changes must be complete.
pub(crate) async fn refile(net: &Net, change: Option<&RegionChange>) -> Result<Refiled, Failure> {
    let state = &net.worker().state;
    // Age 1 makes this the oldest transaction. It must win every conflict, as the others wait for the refiling.
    let user = Arc::clone(state.acl.peer());
    let caller = Caller::default();
    let mut attempt = Attempt::new(Rc::new(Origin {
        net: Rc::clone(net),
        age: 1,
        caller,
        user,
        tracker: None,
        caches: false,
        memory: Default::default(),
        changes: Default::default(),
    }));
    attempt.refiles = true;
    if change.is_some_and(|change| change.after.version != attempt.sharding.version) {
        return Err(Failure::Outdated);
    }
    let concerned = change.map_or(PartitionSet::ALL, |change| change.concerned.iter().copied().collect());
    let misfiled = attempt.misfiled(concerned).await?;
    let numbers: PartitionSet = misfiled.iter().map(|(number, ..)| *number).collect();
    let refiled = match change {
        _ if misfiled.is_empty() => return Ok(Refiled::default()),
        Some(change)
            if numbers != concerned
                || misfiled.iter().any(|(number, has, _)| *has != change.before.stamp(*number)) =>
        {
            return Err(Failure::Outdated);
        }
        Some(change) => {
            let sources = change.sources.iter().copied().collect();
            attempt.move_keys(sources, change.db..change.db + 1, PartitionSet::ALL).await?
        }
        None => attempt.move_keys(numbers, 0..state.keyspace.databases(), numbers).await?,
    };
    for (number, _, wanted) in misfiled {
        let mut effects = Vec::new();
        effect::write_filed(&mut effects, wanted);
        attempt.change(number, effects).await?;
    }
    if !matches!(attempt.commit().await, Committed::Yes) {
        return Err(Failure::Aborted);
    }
    if refiled.has_dropped {
        tracing::warn!(
            "some keys of an older file are left out: they have moved since, to partitions that have a later state"
        );
    }
    Ok(refiled)
}

impl Attempt {
    /// Locks `partitions`, and returns those that are misfiled: each with its present stamp, and the one that it needs.
    async fn misfiled(&mut self, partitions: PartitionSet) -> Result<Vec<(u8, u64, u64)>, Abort> {
        let mut slots = Vec::new();
        for (node, share) in self.plan_whole(partitions).await? {
            slots.extend(share.iter().map(|number| (number, self.queue(node, Work::Filing(number)))));
        }
        self.flush(|_| true).await?;
        let mut misfiled = Vec::new();
        for (number, slot) in slots {
            let Some(Output::Filing(has, wanted)) = self.output(slot) else { return Err(Abort::Unserved) };
            if has != wanted {
                misfiled.push((number, has, wanted));
            }
        }
        Ok(misfiled)
    }

    /// Removes the keys of `dbs` that belong elsewhere from the `sources`, a slice at a time. A key is moved if its
    /// partition is among the `destinations`, and dropped otherwise.
    async fn move_keys(
        &mut self,
        sources: PartitionSet,
        dbs: Range<usize>,
        destinations: PartitionSet,
    ) -> Result<Refiled, Abort> {
        let mut refiled = Refiled::default();
        let mut unfinished: Vec<(u8, Position)> =
            sources.iter().map(|source| (source, Position::default())).collect();
        while !unfinished.is_empty() {
            let mut slots = Vec::new();
            for (partition, from) in unfinished.split_off(unfinished.len().saturating_sub(SOURCES_AT_ONCE)) {
                let (node, _) = self.enlist(&[Use::whole(partition)]).await?[0];
                slots
                    .push((partition, self.queue(node, Work::Leaving { partition, dbs: dbs.clone(), from })));
            }
            self.flush(|_| true).await?;
            for (partition, slot) in slots {
                let Some(Output::Leaving(leaving)) = self.output(slot) else { return Err(Abort::Unserved) };
                let Leaving { removals, arrivals, keys, bytes, visited, next } = leaving;
                self.change(partition, removals).await?;
                for (to, effects) in arrivals {
                    let to = u8::try_from(to).map_err(|_| Abort::Unserved)?;
                    if destinations.contains(to) {
                        self.change(to, effects.0).await?;
                    } else {
                        refiled.has_dropped = true;
                    }
                }
                refiled.keys += keys;
                refiled.bytes += bytes;
                refiled.visited += visited;
                if let Some(next) = next {
                    unfinished.push((partition, next));
                }
            }
        }
        Ok(refiled)
    }

    /// Queues `effects` for a partition.
    async fn change(&mut self, partition: u8, effects: Vec<u8>) -> Result<(), Abort> {
        if !effects.is_empty() {
            let (node, _) = self.enlist(&[Use::whole(partition)]).await?[0];
            self.queue(
                node,
                Work::Apply(partition, PartitionChange { effects, ..PartitionChange::default() }),
            );
        }
        Ok(())
    }
}
