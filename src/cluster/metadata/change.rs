//! The changes of the metadata, and what each of them does.

use super::{Assignment, Member, Metadata, NodeId, Period, Setting, Settings, Standing, raw};
use crate::regions;
use crate::search;
use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize};
use shoal_base::ordered::VecSet;
use std::cell::Cell;

/// How many removed settings are remembered at most.
const MAX_REMOVED: usize = 1000;

/// A change of the metadata.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change {
    /// The first member founds the cluster and, unless it is a witness, holds all partitions.
    Found {
        /// The cluster's identifier.
        cluster: u64,
        /// The founder.
        member: Member,
        /// See [`Metadata::copies`].
        copies: usize,
    },
    /// A member is silent: it no longer serves. Its copies may be complete, and stay in sync until the partition's
    /// new primary, which is known to be alive, has it [cut off](Change::Cut): if the others have died meanwhile,
    /// the silent member has the only copy.
    Down(NodeId),
    /// A member that was down is back, running as the same process.
    Up {
        /// The member.
        node: NodeId,
        /// Its process.
        incarnation: u64,
    },
    /// Start or stop moving a member's partitions to others.
    Drain {
        /// The member.
        node: NodeId,
        /// Whether to start; false stops it.
        drain: bool,
    },
    /// A member that is up becomes a hint holder, or one that is not ceases to be one.
    Keeper {
        /// The member.
        node: NodeId,
        /// Whether it is one from now on.
        keeps: bool,
    },
    /// A member is removed for good.
    Leave(NodeId),
    /// A node is given a copy of a partition.
    AddCopy {
        /// The partition.
        partition: u8,
        /// Its epoch.
        epoch: u64,
        /// The node.
        node: NodeId,
    },
    /// A copy is given up.
    DropCopy {
        /// The partition.
        partition: u8,
        /// Its epoch.
        epoch: u64,
        /// The node that holds the copy; never the primary.
        node: NodeId,
    },
    /// Joining nodes have caught up: proposed by the primary.
    InSync {
        /// The primary.
        primary: NodeId,
        /// The partition, the period and the node of each copy.
        caught_up: Vec<(u8, Period, NodeId)>,
    },
    /// A primary continues without a replica that does not keep up, in all its partitions.
    Cut {
        /// The primary.
        primary: NodeId,
        /// Its process.
        incarnation: u64,
        /// The replica.
        replica: NodeId,
    },
    /// A primary is told to hand over a partition.
    HandOver {
        /// The partition.
        partition: u8,
        /// Its epoch.
        epoch: u64,
        /// The in-sync replica that takes over; `None` cancels the hand-over.
        to: Option<NodeId>,
    },
    /// A primary has stopped serving a partition, and the node that takes over has every entry: proposed by
    /// the old primary.
    HandedOver {
        /// The partition.
        partition: u8,
        /// The period in which this happened.
        period: Period,
        /// The node that takes over.
        to: NodeId,
    },
    /// A partition that has lost all copies starts over, empty.
    Restart {
        /// The partition.
        partition: u8,
        /// Its epoch.
        epoch: u64,
        /// The node that serves it from now on.
        node: NodeId,
    },
    /// Set how many nodes should hold each partition.
    Copies(usize),
    /// Apply all of these changes in order, each if it is possible.
    Several(#[serde(deserialize_with = "nested")] Vec<Change>),
    /// Change settings that all nodes share.
    Set(#[serde(serialize_with = "raw::write_list", deserialize_with = "raw::read_settings")] Settings),
    /// Place partitions by hand.
    Pin {
        /// The partitions.
        partitions: Vec<u8>,
        /// The node that serves them whenever it can; `None` leaves them to the plan again.
        node: Option<NodeId>,
    },
    /// A member joins, or announces a new process or address. A late request from a process that has ended is
    /// refused: it would remove the process that replaced it, and other nodes would take over while that one
    /// still serves.
    Admit {
        /// The member.
        member: Member,
        /// The member's previous process, as far as the member knows.
        replaces: u64,
    },
    /// A change that is proposed again while its outcome is unknown, but applied once: other changes may have
    /// overwritten it since.
    Once {
        /// The node that proposes it, one such change at a time.
        node: NodeId,
        /// Distinguishes it from the node's previous such change.
        number: u64,
        /// The change.
        #[serde(deserialize_with = "nested")]
        change: Box<Change>,
    },
    /// A primary that has yet to serve gets a later epoch, as its copy has entries of epochs that the metadata have lost: see
    /// `consensus/fork.rs`.
    RaiseEpoch {
        /// The partition.
        partition: u8,
        /// Its epoch.
        epoch: u64,
        /// The epoch of the copy's last entry.
        above: u64,
    },
}

impl Change {
    /// Its approximate size in bytes.
    pub(crate) fn size(&self) -> usize {
        match self {
            Change::Set(settings) => size_of_settings(settings),
            Change::Once { change, .. } => change.size(),
            Change::Several(changes) => changes.iter().map(Change::size).sum(),
            _ => 64,
        }
    }

    /// The numbers of the partitions whose copies it may change itself, not by the changes that it contains.
    fn partitions(&self) -> Box<dyn Iterator<Item = usize> + '_> {
        match self {
            Change::AddCopy { partition, .. }
            | Change::DropCopy { partition, .. }
            | Change::HandOver { partition, .. }
            | Change::HandedOver { partition, .. }
            | Change::RaiseEpoch { partition, .. }
            | Change::Restart { partition, .. } => Box::new(std::iter::once(usize::from(*partition))),
            Change::InSync { caught_up, .. } => Box::new(caught_up.iter().map(|(at, ..)| usize::from(*at))),
            Change::Several(_) | Change::Once { .. } | Change::Set(_) => Box::new(std::iter::empty()),
            _ => Box::new(0..),
        }
    }
}

/// The approximate size of settings in bytes.
pub fn size_of_settings(settings: &Settings) -> usize {
    settings.iter().map(|(_, value)| value.as_ref().map_or(0, Vec::len) + 64).sum()
}

/// Reads what a change contains in turn. Real changes are nested three levels deep; without a limit, a message
/// could overflow the stack.
fn nested<'de, D: Deserializer<'de>, T: Deserialize<'de>>(input: D) -> Result<T, D::Error> {
    const LEVELS: usize = 8;
    thread_local!(static LEVEL: Cell<usize> = const { Cell::new(0) });
    let level = LEVEL.get();
    if level == LEVELS {
        return Err(D::Error::custom("changes are nested too deeply"));
    }
    LEVEL.set(level + 1);
    let inner = T::deserialize(input);
    LEVEL.set(level);
    inner
}

/// The outcome of a change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// Something changed.
    Changed,
    /// The metadata was already so.
    Unchanged,
    /// The change is not possible; nothing changed.
    Refused(Refusal),
    /// The requested settings are in effect as of this version of the metadata.
    Set(u64),
}

/// Why a change was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Refusal {
    /// The cluster is already founded.
    Founded,
    /// The change names an unknown node.
    Unknown,
    /// The change comes from a process that has been replaced.
    OldIncarnation,
    /// The change was proposed in an earlier epoch.
    OldEpoch,
    /// The change names a node that does not have the required role.
    WrongRole,
    /// A partition would lose its last copy.
    LastCopy,
    /// The change names a node that is up.
    Up,
}

impl Metadata {
    /// Applies `change` if it is possible.
    pub fn apply(&mut self, change: Change) -> Outcome {
        if !cfg!(debug_assertions) {
            return self.apply_unchecked(change);
        }
        let concerned = change.partitions().take_while(|number| *number < self.partitions.len());
        let before: Vec<_> =
            concerned.map(|at| (at, self.partitions[at].epoch, self.partitions[at].primary())).collect();
        let outcome = self.apply_unchecked(change);
        for (at, epoch, primary) in before {
            self.assert_invariants(&self.partitions[at], epoch, primary);
        }
        outcome
    }

    /// Checks the invariants at the top of `metadata.rs` for a partition that had `epoch` and `primary` before a change.
    fn assert_invariants(&self, now: &Assignment, epoch: u64, primary: Option<NodeId>) {
        let nodes = [&now.in_sync[..], &now.joining].concat();
        for (at, node) in nodes.iter().enumerate() {
            assert!(self.members.contains_key(node), "a copy is on a node that is no member: {now:?}");
            assert!(!nodes[..at].contains(node), "two copies are on one node: {now:?}");
        }
        assert!(now.epoch >= epoch, "the epoch was {epoch}: {now:?}");
        let is_replaced = now.primary().is_some() && now.primary() != primary;
        assert!(now.epoch > epoch || !is_replaced, "a new primary has the old epoch: {now:?}");
    }

    fn apply_unchecked(&mut self, change: Change) -> Outcome {
        let outcome = match change {
            Change::Several(changes) => return self.several(changes),
            Change::Set(settings) => return self.set(settings),
            Change::Once { node, number, change } => return self.apply_once(node, number, *change),
            Change::Found { cluster, member, copies } => self.found(cluster, member, copies),
            Change::Admit { member, replaces } => self.admit(member, replaces),
            Change::Down(node) => self.down(node),
            Change::Up { node, incarnation } => self.up(node, incarnation),
            Change::Drain { node, drain } => self.drain(node, drain),
            Change::Keeper { node, keeps } => self.hint_holder(node, keeps),
            Change::Leave(node) => self.leave(node),
            Change::AddCopy { partition, epoch, node } => self.add_copy(partition, epoch, node),
            Change::DropCopy { partition, epoch, node } => self.drop_copy(partition, epoch, node),
            Change::InSync { primary, caught_up } => self.in_sync(primary, &caught_up),
            Change::Cut { primary, incarnation, replica } => self.cut(primary, incarnation, replica),
            Change::HandOver { partition, epoch, to } => self.hand_over(partition, epoch, to),
            Change::HandedOver { partition, period, to } => self.handed_over(partition, period, to),
            Change::Restart { partition, epoch, node } => self.restart(partition, epoch, node),
            Change::RaiseEpoch { partition, epoch, above } => self.raise_epoch(partition, epoch, above),
            Change::Copies(copies) => self.set_copies(copies),
            Change::Pin { partitions, node } => self.pin(&partitions, node),
        };
        self.version += u64::from(outcome == Outcome::Changed);
        outcome
    }

    fn found(&mut self, cluster: u64, mut member: Member, copies: usize) -> Outcome {
        if self.is_founded() {
            return Outcome::Refused(Refusal::Founded);
        }
        member.standing = Standing::Up;
        // The plan gives the partitions of a witness to the first member that holds data.
        if !member.witness {
            self.partitions.iter_mut().for_each(|assignment| assignment.promote(member.id));
        }
        self.cluster = cluster;
        self.copies = copies.max(1);
        self.members.insert(member.id, member);
        Outcome::Changed
    }

    fn admit(&mut self, mut member: Member, replaces: u64) -> Outcome {
        member.standing = Standing::Up;
        if let Some(known) = self.members.get(&member.id) {
            if known.incarnation != replaces && known.incarnation != member.incarnation {
                return Outcome::Refused(Refusal::OldIncarnation);
            }
            if *known == member {
                return Outcome::Unchanged;
            }
            if known.incarnation != member.incarnation {
                // A member that restarts is no longer drained.
                self.draining.remove(&member.id);
                self.lose(member.id, member.witness);
            }
        }
        self.members.insert(member.id, member);
        Outcome::Changed
    }

    /// Handles the loss of everything `node` held: other nodes take over where they can. A partition whose
    /// only copy was there stays with it, empty, under a new epoch, unless the node is now a witness.
    fn lose(&mut self, node: NodeId, is_witness: bool) {
        let members = &self.members;
        let serves = |other: &NodeId| members.get(other).is_some_and(Member::serves);
        for assignment in &mut self.partitions {
            let (was_primary, was_there) = (assignment.primary() == Some(node), assignment.involves(node));
            if !was_there {
                continue;
            }
            let alone = assignment.in_sync == [node];
            assignment.forget(node);
            if alone && !is_witness {
                assignment.promote(node);
            } else if was_primary {
                let next = assignment.in_sync.iter().copied().find(serves);
                let next = next.or_else(|| assignment.primary());
                if let Some(next) = next {
                    assignment.promote(next);
                }
            }
        }
    }

    fn down(&mut self, node: NodeId) -> Outcome {
        let Some(member) = self.members.get_mut(&node) else { return Outcome::Refused(Refusal::Unknown) };
        if member.standing == Standing::Down {
            return Outcome::Unchanged;
        }
        member.standing = Standing::Down;
        let members = &self.members;
        let serves = |other: &NodeId| members.get(other).is_some_and(Member::serves);
        for assignment in &mut self.partitions {
            if assignment.joining.contains(&node) {
                assignment.forget(node);
            }
            if assignment.hand_over == Some(node) {
                assignment.hand_over = None;
            }
            if assignment.primary() == Some(node) {
                // If all in-sync nodes are down, no other node may serve in their place.
                match assignment.in_sync.iter().copied().find(serves) {
                    Some(next) => assignment.promote(next),
                    None => assignment.hand_over = None,
                }
            }
        }
        Outcome::Changed
    }

    fn up(&mut self, node: NodeId, incarnation: u64) -> Outcome {
        let Some(member) = self.members.get_mut(&node) else { return Outcome::Refused(Refusal::Unknown) };
        if member.incarnation != incarnation {
            return Outcome::Refused(Refusal::OldIncarnation);
        }
        if member.standing != Standing::Down {
            return Outcome::Unchanged;
        }
        member.standing = Standing::Up;
        let members = &self.members;
        for assignment in &mut self.partitions {
            let is_served = assignment.primary().and_then(|id| members.get(&id)).is_some_and(Member::serves);
            if !is_served && assignment.in_sync.contains(&node) {
                assignment.promote(node);
            }
        }
        Outcome::Changed
    }

    fn drain(&mut self, node: NodeId, drain: bool) -> Outcome {
        if !self.members.contains_key(&node) {
            return Outcome::Refused(Refusal::Unknown);
        }
        let is_new = if drain { self.draining.insert(node) } else { self.draining.remove(&node) };
        if is_new { Outcome::Changed } else { Outcome::Unchanged }
    }

    fn hint_holder(&mut self, node: NodeId, keeps: bool) -> Outcome {
        let member = self.members.get(&node).filter(|member| member.standing == Standing::Up);
        let (before, after) = match (keeps, member) {
            (true, None) => return Outcome::Refused(Refusal::WrongRole),
            (true, Some(member)) => (self.keepers.insert(node, member.incarnation), Some(member.incarnation)),
            (false, _) => (self.keepers.remove(&node), None),
        };
        if before == after { Outcome::Unchanged } else { Outcome::Changed }
    }

    fn leave(&mut self, node: NodeId) -> Outcome {
        match self.members.get(&node) {
            None => return Outcome::Unchanged,
            // It may have come back since this was proposed, and hold a lease.
            Some(member) if member.standing == Standing::Up => return Outcome::Refused(Refusal::Up),
            Some(_) => {}
        }
        let holds_last = |assignment: &Assignment| assignment.in_sync == [node];
        if self.partitions.iter().any(holds_last) {
            return Outcome::Refused(Refusal::LastCopy);
        }
        // The others stay in sync without this one, even if all of them are down.
        for assignment in &mut self.partitions {
            let was_primary = assignment.primary() == Some(node);
            assignment.forget(node);
            if let Some(next) = assignment.primary().filter(|_| was_primary) {
                assignment.promote(next);
            }
        }
        self.members.remove(&node);
        self.answered.remove(&node);
        self.pins.retain(|_, pinned| *pinned != node);
        self.draining.remove(&node);
        Outcome::Changed
    }

    /// The assignment of `partition`, if `epoch` is its current epoch.
    fn present(&mut self, partition: u8, epoch: u64) -> Result<&mut Assignment, Outcome> {
        let assignment = &mut self.partitions[usize::from(partition)];
        if assignment.epoch == epoch { Ok(assignment) } else { Err(Outcome::Refused(Refusal::OldEpoch)) }
    }

    fn add_copy(&mut self, partition: u8, epoch: u64, node: NodeId) -> Outcome {
        if !self.serves(node) {
            return Outcome::Refused(Refusal::WrongRole);
        }
        match self.present(partition, epoch) {
            Err(refused) => refused,
            Ok(assignment) if assignment.involves(node) => Outcome::Unchanged,
            Ok(assignment) => {
                assignment.joining.push(node);
                Outcome::Changed
            }
        }
    }

    fn drop_copy(&mut self, partition: u8, epoch: u64, node: NodeId) -> Outcome {
        match self.present(partition, epoch) {
            Err(refused) => refused,
            Ok(assignment) if assignment.primary() == Some(node) => Outcome::Refused(Refusal::WrongRole),
            Ok(assignment) if !assignment.involves(node) => Outcome::Unchanged,
            Ok(assignment) => {
                assignment.forget(node);
                Outcome::Changed
            }
        }
    }

    fn in_sync(&mut self, primary: NodeId, caught_up: &[(u8, Period, NodeId)]) -> Outcome {
        let mut outcome = Outcome::Unchanged;
        let is_down = !self.serves(primary);
        for (partition, period, node) in caught_up {
            if is_down && !self.serves(*node) {
                continue;
            }
            let Ok(assignment) = self.present(*partition, period.epoch) else { continue };
            if assignment.primary() != Some(primary)
                || assignment.period() != *period
                || !assignment.joining.contains(node)
            {
                continue;
            }
            assignment.joining.retain(|other| other != node);
            assignment.in_sync.push(*node);
            // The primary reported this before it went down. Since then it has acknowledged nothing without
            // this copy.
            if is_down {
                assignment.promote(*node);
            }
            outcome = Outcome::Changed;
        }
        outcome
    }

    fn cut(&mut self, primary: NodeId, incarnation: u64, replica: NodeId) -> Outcome {
        match self.members.get(&primary) {
            None => return Outcome::Refused(Refusal::Unknown),
            Some(member) if member.incarnation != incarnation => {
                return Outcome::Refused(Refusal::OldIncarnation);
            }
            Some(member) if member.standing == Standing::Down => {
                return Outcome::Refused(Refusal::WrongRole);
            }
            Some(_) => {}
        }
        if primary == replica {
            return Outcome::Refused(Refusal::WrongRole);
        }
        let mut outcome = Outcome::Unchanged;
        for assignment in &mut self.partitions {
            if assignment.primary() == Some(primary) && assignment.involves(replica) {
                assignment.forget(replica);
                outcome = Outcome::Changed;
            }
        }
        outcome
    }

    fn hand_over(&mut self, partition: u8, epoch: u64, to: Option<NodeId>) -> Outcome {
        if to.is_some_and(|to| !self.serves(to)) {
            return Outcome::Refused(Refusal::WrongRole);
        }
        match self.present(partition, epoch) {
            Err(refused) => refused,
            Ok(assignment) if assignment.hand_over == to => Outcome::Unchanged,
            Ok(assignment) if to.is_some_and(|to| !assignment.replicas().contains(&to)) => {
                Outcome::Refused(Refusal::WrongRole)
            }
            Ok(assignment) => {
                assignment.hand_over = to;
                Outcome::Changed
            }
        }
    }

    fn handed_over(&mut self, partition: u8, period: Period, to: NodeId) -> Outcome {
        match self.present(partition, period.epoch) {
            Err(refused) => refused,
            // The hand-over may have been cancelled, and the primary may have gone on serving.
            Ok(assignment) if assignment.period() != period || assignment.hand_over != Some(to) => {
                Outcome::Refused(Refusal::WrongRole)
            }
            Ok(assignment) => {
                assignment.promote(to);
                assignment.was_handed_over = true;
                Outcome::Changed
            }
        }
    }

    fn restart(&mut self, partition: u8, epoch: u64, node: NodeId) -> Outcome {
        let down: VecSet<NodeId> = self.members.keys().copied().filter(|id| !self.serves(*id)).collect();
        if down.contains(&node) || !self.members.contains_key(&node) {
            return Outcome::Refused(Refusal::WrongRole);
        }
        match self.present(partition, epoch) {
            Err(refused) => refused,
            Ok(assignment) if assignment.in_sync.iter().any(|other| !down.contains(other)) => {
                Outcome::Refused(Refusal::WrongRole)
            }
            Ok(assignment) => {
                assignment.in_sync.clear();
                assignment.joining.clear();
                assignment.promote(node);
                assignment.empty_since = assignment.epoch;
                Outcome::Changed
            }
        }
    }

    fn raise_epoch(&mut self, partition: u8, epoch: u64, above: u64) -> Outcome {
        match self.present(partition, epoch) {
            Err(refused) => refused,
            Ok(assignment) => {
                let Some(primary) = assignment.primary() else { return Outcome::Refused(Refusal::WrongRole) };
                assignment.epoch = epoch.max(above);
                assignment.promote(primary);
                Outcome::Changed
            }
        }
    }

    /// Applies the changes in order. Returns `Changed` if any of them changed something, else the last
    /// outcome.
    fn several(&mut self, changes: Vec<Change>) -> Outcome {
        let mut outcome = Outcome::Unchanged;
        for change in changes {
            let next = self.apply(change);
            if outcome != Outcome::Changed {
                outcome = next;
            }
        }
        outcome
    }

    fn apply_once(&mut self, node: NodeId, number: u64, change: Change) -> Outcome {
        match self.answered.get(&node) {
            Some((last, outcome)) if *last == number => *outcome,
            _ => {
                let outcome = self.apply(change);
                self.answered.insert(node, (number, outcome));
                outcome
            }
        }
    }

    fn set(&mut self, settings: Settings) -> Outcome {
        if settings.iter().any(|(setting, value)| regions::is_stale_table(self, setting, value.as_deref()))
            || settings.iter().any(|change| search::is_outdated(&self.settings, change))
        {
            return Outcome::Refused(Refusal::OldEpoch);
        }
        let mut changed = false;
        for (setting, value) in settings {
            // A node has no libraries or indexes of its own that a `None` would have to override.
            changed |= match (&setting, &value) {
                (Setting::Library(_), None) => self.settings.remove(&setting),
                (_, None) if setting.is_of_search() => self.settings.remove(&setting),
                _ if self.settings.get(&setting) == Some(&value) => false,
                _ => {
                    self.settings.insert(setting, value);
                    true
                }
            };
        }
        // These only keep a node from bringing a removed user back from its own file.
        let removed = || crate::search::besides_search(&self.settings).filter(|(_, value)| value.is_none());
        if removed().count() > MAX_REMOVED {
            for setting in Vec::from_iter(removed().map(|(setting, _)| setting.clone())) {
                self.settings.remove(&setting);
            }
        }
        self.version += u64::from(changed);
        Outcome::Set(self.version)
    }

    fn set_copies(&mut self, copies: usize) -> Outcome {
        let copies = copies.max(1);
        if self.copies == copies {
            return Outcome::Unchanged;
        }
        self.copies = copies;
        Outcome::Changed
    }

    fn pin(&mut self, partitions: &[u8], node: Option<NodeId>) -> Outcome {
        match node.map(|node| self.members.get(&node)) {
            Some(None) => return Outcome::Refused(Refusal::Unknown),
            Some(Some(member)) if member.witness => return Outcome::Refused(Refusal::WrongRole),
            _ => {}
        }
        let mut outcome = Outcome::Unchanged;
        for partition in partitions {
            let before = match node {
                Some(node) => self.pins.insert(*partition, node),
                None => self.pins.remove(partition),
            };
            if before != node {
                outcome = Outcome::Changed;
            }
        }
        outcome
    }
}
