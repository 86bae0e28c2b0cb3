//! The *mirror* of an attempt: copies of small keys of other nodes, on which its commands run without a round trip.
//!
//! It takes the place of a partition's node for as long as all commands keep to the copied keys. Then the partition
//! *leaves* it: the changes are queued for the real node, and so are all later commands.
//!
//! Invariant: the real keys are locked, so they stay as they were copied.

use super::{Abort, Attempt, Member, Request, Slot, Way};
use crate::cluster::metadata::NodeId;
use crate::engine::keys::Routed;
use crate::engine::replay::Replayer;
use crate::engine::table::command::{Command, Group, flag};
use crate::engine::table::facts::Fact;
use crate::engine::table::spec;
use crate::ordered::VecMap;
use crate::state::keyspace::partition::PartitionSet;
use crate::state::keyspace::{Held, ScratchPartitions};
use crate::state::transaction::{
    CopiedKeys, Locks, Mode, Output, PartitionChange, Use, Values, Wanted, Work,
};
use crate::store::partial::SMALL_BYTES;
use crate::transaction::participant::work::Runner;
use std::borrow::Cow;
use std::collections::BTreeSet;
use std::rc::Rc;

/// Stands for the mirror among the nodes. No node has this identifier.
pub(super) const MIRROR: NodeId = 0;
/// The largest value that is mirrored, in bytes. Copying it takes about as long as a round trip within a data centre.
const MAX_VALUE_BYTES: usize = 32 << 10;
/// How many bytes all copies of an attempt may take. If some keys are guessed, those beside named keys may take as much again.
const MAX_BYTES: usize = 2 << 20;

pub(super) struct Mirror {
    /// The mirror's queued work and results, and the partitions that are still mirrored.
    pub(crate) member: Member,
    scratch: ScratchPartitions,
    /// The copied keys.
    keys: Locks,
    runner: Box<Runner>,
    /// The partitions in which a command has run that a full node would refuse.
    pub(crate) growing: PartitionSet,
    /// Set if some keys were only guessed, so that copying them has counted as no access. It has those that commands have used since.
    accessed: Option<Accessed>,
}

/// Keys of one database, by partition.
struct Accessed {
    db: usize,
    keys: VecMap<u8, BTreeSet<Vec<u8>>>,
}

/// Whether `command` does the same on a copy as on the real key. That excludes commands that reveal how a value is
/// stored, or return versions or cursors.
pub(in crate::transaction) fn runs_on_copy(command: &Command) -> bool {
    const TIED_TO_NODE: [Fact; 4] = [Fact::Introspects, Fact::NeedsPrimary, Fact::UsesExtras, Fact::ScansKey];
    !matches!(command.group, Group::Server | Group::Cluster | Group::Search)
        && !TIED_TO_NODE.iter().any(|fact| command.is(*fact))
}

impl Attempt {
    /// Takes all planned locks, and mirrors those keys of database `db` that are small and on other nodes. The request has `named` some,
    /// and others are only `guessed` (`lookahead.rs`).
    pub(in crate::transaction) async fn mirror(
        &mut self,
        db: usize,
        named: &[&[u8]],
        guessed: &[&[u8]],
    ) -> Result<(), Abort> {
        let elsewhere =
            self.locks.partitions().iter().filter(|partition| !self.is_here(*partition)).collect();
        // Combined requests get a lower limit, as many of them would need no copies if they ran alone.
        let limit = if self.is_combined() { SMALL_BYTES } else { MAX_VALUE_BYTES };
        let keys = &*if guessed.is_empty() { Cow::from(named) } else { [named, guessed].concat().into() };
        let slots = self.ask_for_copies(db, keys, named.len(), elsewhere, limit);
        self.flush(|_| true).await?;
        debug_assert!(
            self.nodes.values().all(|member| member.held == member.partitions),
            "keys are mirrored only once they are locked"
        );
        let copy = |slot| if let Some(Output::Copies(copy)) = self.output(slot) { Some(copy) } else { None };
        let copies = Vec::from_iter(slots.into_iter().filter_map(copy));
        let mirrored_keys = keys
            .iter()
            .map(|key| Use::of(self.sharding.partition_of(db, key), db, key, Mode::Read))
            .collect();
        self.load_mirror(&copies, mirrored_keys)?;
        if let Some(mirror) =
            self.mirror.as_mut().filter(|_| !guessed.is_empty() && !self.origin.caller.no_touch)
        {
            mirror.accessed = Some(Accessed { db, keys: VecMap::new() });
        }
        Ok(())
    }

    /// Queues requests for those of the `keys` that lie in these `partitions`, if no value there has more than `limit`
    /// bytes. The first `named` keys are not just guessed. The slots are in the order of the partitions.
    pub(super) fn ask_for_copies(
        &mut self,
        db: usize,
        keys: &[&[u8]],
        named: usize,
        partitions: PartitionSet,
        limit: usize,
    ) -> Vec<Slot> {
        let mut by_partition = VecMap::<u8, Vec<Vec<u8>>>::new();
        let mut with_named = PartitionSet::default();
        for (at, key) in keys.iter().enumerate() {
            let partition = self.sharding.partition_of(db, key);
            if partitions.contains(partition) {
                by_partition.entry(partition).or_default().push(key.to_vec());
            }
            if at < named {
                with_named.insert(partition);
            }
        }
        let (share, has_guessed) = (MAX_BYTES / keys.len().max(1), named < keys.len());
        let ask = |(partition, keys): (u8, Vec<Vec<u8>>)| {
            // Guesses in other partitions must not keep a named key out.
            let own = if has_guessed && with_named.contains(partition) {
                MAX_BYTES / named / keys.len()
            } else {
                0
            };
            let limit = limit.min(share.max(own));
            let mut wanted = Wanted { partition, keys, ..Wanted::default() };
            wanted.reads.db = db;
            wanted.reads.no_touch = self.origin.caller.no_touch || has_guessed;
            self.queue(
                self.runner_of(partition),
                Work::Copy { wanted, values: Values::Small(limit), dbs: vec![db] },
            )
        };
        by_partition.into_iter().map(ask).collect()
    }

    /// Makes a mirror of these `copies`, which have all `keys` of their partitions.
    pub(in crate::transaction) fn load_mirror(
        &mut self,
        copies: &[CopiedKeys],
        keys: Locks,
    ) -> Result<(), Abort> {
        if copies.is_empty() {
            return Ok(());
        }
        let worker = self.origin.net.worker();
        let state = &*worker.state;
        let partitions = PartitionSet::from_iter(copies.iter().map(|copy| copy.partition));
        let scratch = ScratchPartitions::new(partitions.iter(), state.keyspace.max_databases());
        let mut replayer = None;
        for copy in copies {
            let mut partition = scratch.enter_one(copy.partition).expect("it has just been made");
            if !copy.effects.is_empty() {
                let replayer = replayer.get_or_insert_with(|| Replayer::new(state));
                let loaded =
                    replayer.apply_and_hold(state, worker.stats(), copy.partition, partition, &copy.effects);
                partition = loaded.map_err(|_| Abort::Unserved)?;
            }
            partition.begin_undoable(copy.partition, Some(self.id));
        }
        let mut runner = Runner::new(state, self.id, &self.origin.caller);
        runner.set_time(worker, Some(self.time.fix()));
        let member = Member { partitions, ..Member::default() };
        self.mirror = Some(Box::new(Mirror {
            member,
            scratch,
            keys,
            runner,
            growing: PartitionSet::default(),
            accessed: None,
        }));
        Ok(())
    }

    pub(super) fn is_mirrored(&self, partition: u8) -> bool {
        self.mirror.as_ref().is_some_and(|mirror| mirror.member.partitions.contains(partition))
    }

    /// Notes which mirrored keys `request` accesses, if their nodes have yet to hear of that.
    pub(super) fn note_accesses(&mut self, request: &Request) {
        let Some(mirror) = &mut self.mirror else { return };
        let Some(accessed) = &mut mirror.accessed else { return };
        let Request { row, args, db, .. } = *request;
        // As in Redis, TTL, TYPE and the like are no accesses.
        if row.command.group == Group::Generic && row.command.flags.has(flag::READONLY | flag::FAST) {
            return;
        }
        spec::visit(row.command, args, &mut |at, _| {
            let Some(key) = args.get(at) else { return };
            let partition = self.sharding.partition_of(db, key);
            if mirror.member.partitions.contains(partition) {
                accessed.keys.entry(partition).or_default().insert(key.to_vec());
            }
        });
    }

    /// Queues the accesses to keys of these `partitions` for their nodes, as copies from no database.
    fn pass_on_accesses(&mut self, partitions: PartitionSet) {
        for partition in partitions.iter() {
            let Some(accessed) = self.mirror.as_mut().and_then(|mirror| mirror.accessed.as_mut()) else {
                return;
            };
            if let Some(keys) = accessed.keys.remove(&partition) {
                let mut wanted = Wanted { partition, keys: Vec::from_iter(keys), ..Wanted::default() };
                wanted.reads.db = accessed.db;
                let node = self.node_of(partition).expect("it was enlisted");
                self.queue(node, Work::Copy { wanted, values: Values::Whole, dbs: Vec::new() });
            }
        }
    }

    /// Does the work that is queued for the mirror.
    pub(super) fn run_mirror(&mut self) -> Result<(), Abort> {
        let Some(mirror) = self.mirror.as_mut().filter(|mirror| !mirror.member.work.is_empty()) else {
            return Ok(());
        };
        let worker = Rc::clone(self.origin.net.worker());
        // Commands find their keys by this node's sharding, which must stay that of the attempt.
        let _sharding_guard = worker.state.keyspace.keep_sharding(&self.sharding).ok_or(Abort::Unserved)?;
        let Mirror { member, scratch, runner, .. } = &mut **mirror;
        runner.stepped.now_ms = self.time.fix();
        let changes = worker.stats().changes.get();
        for work in member.work.drain(..) {
            let (partitions, _) = Runner::locate(&worker.state, &work, member.partitions);
            let mut held: Held =
                partitions.iter().filter_map(|number| Some((number, scratch.enter_one(number)?))).collect();
            // A script consumes each reply before the next, so replies do not add up against the memory limit.
            runner.forget_replies();
            if runner.work(&worker, &mut held, work, Routed::new()).is_err() || runner.stepped.has_failed {
                return Err(Abort::Unforeseen);
            }
        }
        // The changes are counted by the nodes that apply them to the real keys.
        worker.stats().changes.lower_to(changes);
        let stepped = std::mem::take(&mut runner.stepped);
        self.note_stepped(MIRROR, stepped)
    }

    /// Stops mirroring each partition in which one of these `locks` is for a key that was not copied.
    pub(super) fn leave_mirror_for(&mut self, locks: &[Use]) -> Result<(), Abort> {
        let Some(mirror) = &self.mirror else { return Ok(()) };
        let uncopied = locks.iter().filter(|lock| mirror.keys.mode_of(**lock).is_none());
        self.leave_mirror(uncopied.map(|lock| lock.partition).collect())
    }

    /// Stops mirroring these `partitions`, and queues their changes for their nodes.
    pub(super) fn leave_mirror(&mut self, partitions: PartitionSet) -> Result<(), Abort> {
        let Some(mirror) =
            self.mirror.as_ref().filter(|mirror| mirror.member.partitions.intersects(&partitions))
        else {
            return Ok(());
        };
        if self.way == Way::Delegated {
            return Err(Abort::Unplanned);
        }
        let growing = mirror.growing;
        let writes = mirror.member.writes;
        self.pass_on_accesses(partitions);
        for (partition, change) in self.take_mirrored(partitions)? {
            let node = self.runner_of(partition);
            // Writes have asked for their locks, but a read may have removed an expired key, which needs a write lock
            // too.
            let changed = change.keys.iter().map(|(db, key)| Use::of(partition, *db, key, Mode::Write));
            let lacking = Vec::from_iter(changed.filter(|lock| self.locks.add(*lock)));
            let member = self.enlisted(node);
            member.wanted.extend(lacking);
            member.needs_memory |= growing.contains(partition);
            member.writes |= writes;
            self.queue(node, Work::Apply(partition, change));
        }
        Ok(())
    }

    /// Takes these `partitions` out of the mirror, and returns their changes.
    pub(in crate::transaction) fn take_mirrored(
        &mut self,
        partitions: PartitionSet,
    ) -> Result<Vec<(u8, PartitionChange)>, Abort> {
        self.run_mirror()?;
        let Some(mirror) = &mut self.mirror else { return Ok(Vec::new()) };
        let leaving = mirror.member.partitions.iter().filter(|partition| partitions.contains(*partition));
        mirror.member.partitions = mirror.member.partitions.without(&partitions);
        let change_of = |partition| {
            let change = mirror
                .scratch
                .enter_one(partition)?
                .uncommitted
                .take()?
                .into_change(self.origin.caller.client);
            (!change.effects.is_empty() || !change.events.is_empty()).then_some((partition, change))
        };
        Ok(leaving.filter_map(change_of).collect())
    }
}
