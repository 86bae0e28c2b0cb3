//! The changes that the leader of a cluster proposes: copies where they are missing, with primaries and
//! copies spread in proportion to the nodes' memory.
//!
//! [`plan`] looks only at the metadata and returns the next few changes towards the desired state; once those
//! are made, it is called again. It is safe to stop, to continue under another leader, or to be late at any
//! point, because each change is safe by itself (see [`metadata`](super::metadata)).
//!
//! Partitions placed by hand go to their node first, and stay there; all others are spread around them. No
//! node is given a copy for which it has had no room (see `capacity.rs`).
//!
//! A node whose disk is failing (`disks.rs`) hands over its partitions. It gives up a copy only once enough nodes that can
//! write have one, and is given those that no such node can take. If all disks fail, nothing is moved for balance.
//!
//! A node on probation (`probation.rs`) keeps its share of the copies, but hands over every partition that another node has.

use super::capacity::{self, Capacity, Shortage};
use super::homes::Homes;
use super::key::Key;
use super::metadata::{Assignment, Change, Metadata, NodeId, Outcome, Refusal, Setting};
use super::{disks, probation, zones};
use shoal_base::ordered::{ColdSort, VecMap, VecSet};

mod returning;
#[cfg(test)]
mod tests;

/// How many copies may be in progress to one node at a time: for balance, and to replace missing ones. The latter must not
/// run out while finished ones are being reported.
const JOINING_PER_NODE: usize = 8;
const REBUILDS_PER_NODE: usize = 32;
/// How many hand-overs a node may have pending at a time.
const HAND_OVERS_PER_NODE: usize = 4;
/// How many partitions, per node, may have extra copies at a time because they are being moved.
const MOVES: usize = 8;

/// The changes to propose now. `lost` are members that have been silent for so long that data held only by
/// them is given up.
pub fn plan(metadata: &Metadata, lost: &VecSet<NodeId>) -> Vec<Change> {
    planned(metadata, &Homes::of(metadata), lost, &VecSet::new()).changes
}

/// [`plan`], followed by the change that records the [`Homes`]. The copies of `awaited` members are not made elsewhere yet.
pub(super) fn next_step(metadata: &Metadata, lost: &VecSet<NodeId>, awaited: &VecSet<NodeId>) -> Vec<Change> {
    let homes = Homes::of(metadata);
    let Planner { next, mut changes, .. } = planned(metadata, &homes, lost, awaited);
    changes.extend(homes.update(metadata, &next));
    changes
}

fn planned<'a>(
    metadata: &Metadata,
    homes: &'a Homes,
    lost: &VecSet<NodeId>,
    awaited: &'a VecSet<NodeId>,
) -> Planner<'a> {
    let (writers, failing): (Vec<NodeId>, Vec<NodeId>) = {
        let (takers, failing) = (metadata.members.keys().copied(), disks::failing(metadata));
        takers.filter(|node| metadata.takes_partitions(*node)).partition(|node| !failing.contains(node))
    };
    let shortages = Shortage::all(metadata);
    let on_probation = probation::current(metadata).into_keys().collect();
    let mut planner = Planner {
        next: metadata.clone(),
        changes: Vec::new(),
        shortages,
        writers,
        failing,
        on_probation,
        homes,
        awaited,
    };
    planner.restart_lost(lost);
    planner.give_back();
    planner.add_copies();
    planner.fall_back_on_failing();
    planner.copy_to_pinned();
    planner.drop_copies();
    // A balance before all nodes have their copies back would only have to be undone.
    if !planner.numbers().any(|partition| planner.is_returning(partition)) {
        planner.separate_zones();
        planner.spread_copies();
    }
    planner.hand_over();
    planner
}

/// The metadata after `change` and everything that [`plan`] would do because of it, if all succeeds and
/// nothing else happens.
pub fn forecast(metadata: &Metadata, change: Change) -> Result<Metadata, Refusal> {
    let mut next = metadata.clone();
    match next.apply(change) {
        Outcome::Refused(why) => Err(why),
        _ => Ok(completed(next)),
    }
}

/// The metadata once the plan has nothing left to do, if all succeeds and nothing else happens.
pub(crate) fn completed(mut metadata: Metadata) -> Metadata {
    /// More rounds than any number of partitions and nodes needs.
    const ROUNDS: usize = 10_000;
    for _ in 0..ROUNDS {
        let changes = next_step(&metadata, &VecSet::new(), &VecSet::new());
        let before = metadata.version;
        for change in changes {
            metadata.apply(change);
        }
        finish(&mut metadata, |_| true);
        if metadata.version == before {
            break;
        }
    }
    metadata
}

/// Where the plan is expected to end. Working that out takes milliseconds, for which a node's clients wait, and whoever
/// watches a move asks again and again.
#[derive(Default)]
pub struct Outlook {
    /// The result of [`completed`], and when it was worked out, in ns.
    last: Option<(Metadata, u64)>,
}

impl Outlook {
    /// For how long a result is used, in ns. The plan may go another way, depending on which copies are done first.
    const LIFE_NS: u64 = 5_000_000_000;

    /// What the plan has left to do.
    pub fn left(&mut self, now: &Metadata, now_ns: u64) -> Movement {
        // The homes change with every step of the plan.
        let homes = Key::Homes.setting();
        let is_input = |(setting, _): &(&Setting, &Option<Vec<u8>>)| **setting != homes;
        let holds = |(then, at_ns): &(Metadata, u64)| {
            now_ns.saturating_sub(*at_ns) < Outlook::LIFE_NS
                && (&now.members, now.copies, &now.pins, &now.draining)
                    == (&then.members, then.copies, &then.pins, &then.draining)
                && crate::search::besides_search(&now.settings)
                    .filter(is_input)
                    .eq(crate::search::besides_search(&then.settings).filter(is_input))
                && now.partitions.iter().any(Assignment::is_moving)
        };
        let last = self.last.take().filter(holds).unwrap_or_else(|| (completed(now.clone()), now_ns));
        Movement::between(now, &self.last.insert(last).0)
    }
}

/// What has to move to get from one state of the metadata to another.
#[derive(Clone, Copy, Default, Debug, PartialEq, Eq)]
pub struct Movement {
    /// The number of copies to make.
    pub copies: usize,
    /// The number of partitions that change their primary.
    pub hand_overs: usize,
    /// The number of copies to give up.
    pub drops: usize,
}

impl Movement {
    /// What has to move to get from `now` to `then`.
    pub fn between(now: &Metadata, then: &Metadata) -> Movement {
        let mut movement = Movement::default();
        for (now, then) in now.partitions.iter().zip(&then.partitions) {
            movement.copies += then.in_sync.iter().filter(|node| !now.in_sync.contains(node)).count();
            movement.drops += now.in_sync.iter().filter(|node| !then.in_sync.contains(node)).count();
            movement.hand_overs += usize::from(now.primary().is_some() && now.primary() != then.primary());
        }
        movement
    }
}

/// Completes the copies and hand-overs of all partitions that are `done`, as their primaries would report.
fn finish(metadata: &mut Metadata, mut done: impl FnMut(u8) -> bool) {
    for partition in (0..=u8::MAX).take(metadata.partitions.len()).filter(|partition| done(*partition)) {
        let assignment = &metadata.partitions[usize::from(partition)];
        let (period, hand_over) = (assignment.period(), assignment.hand_over);
        let Some(primary) = assignment.primary().filter(|node| metadata.serves(*node)) else { continue };
        let is_down = |node: &NodeId| !metadata.serves(*node);
        let down: Vec<NodeId> = assignment.replicas().iter().copied().filter(is_down).collect();
        let caught_up = assignment.joining.iter().map(|node| (partition, period, *node)).collect();
        let incarnation = metadata.members[&primary].incarnation;
        for replica in down {
            metadata.apply(Change::Cut { primary, incarnation, replica });
        }
        metadata.apply(Change::InSync { primary, caught_up });
        if let Some(to) = hand_over {
            metadata.apply(Change::HandedOver { partition, period, to });
        }
    }
}

struct Planner<'a> {
    /// The metadata with all planned changes applied.
    next: Metadata,
    changes: Vec<Change>,
    shortages: VecMap<u8, Shortage>,
    /// The nodes that may be given partitions: those that can write to their disks, and the others.
    writers: Vec<NodeId>,
    failing: Vec<NodeId>,
    on_probation: VecSet<NodeId>,
    homes: &'a Homes,
    /// The nodes that are away, and are still waited for.
    awaited: &'a VecSet<NodeId>,
}

/// How many partitions or copies each node has.
type Load = VecMap<NodeId, usize>;

impl Planner<'_> {
    fn change(&mut self, change: Change) {
        if self.next.apply(change.clone()) == Outcome::Changed {
            self.changes.push(change);
        }
    }

    /// The numbers of all partitions.
    fn numbers(&self) -> impl Iterator<Item = u8> + use<> {
        (0..=u8::MAX).take(self.next.partitions.len())
    }

    /// The nodes over which partitions are spread.
    fn nodes(&self) -> Vec<NodeId> {
        self.writers.clone()
    }

    /// The nodes over which primaries are spread.
    fn servers(&self) -> Vec<NodeId> {
        self.writers.iter().copied().filter(|node| !self.on_probation.contains(node)).collect()
    }

    /// How many copies of each partition are possible, with those on failing disks.
    fn possible_copies(&self) -> usize {
        self.next.copies.min(self.writers.len() + self.failing.len())
    }

    /// The node that should serve `partition`, if it was placed by hand and the node is available.
    fn pinned(&self, partition: u8) -> Option<NodeId> {
        let is_available = |node: &NodeId| self.writers.contains(node) && !self.on_probation.contains(node);
        self.next.pins.get(&partition).copied().filter(is_available)
    }

    fn load(&self, nodes: &[NodeId], counts: impl Fn(&Assignment, NodeId) -> bool) -> Load {
        let count = |node| self.next.partitions.iter().filter(|assignment| counts(assignment, node)).count();
        nodes.iter().map(|node| (*node, count(*node))).collect()
    }

    /// The load of `nodes` and their fair share, if each partition `counts` at `copies` of them. A node whose share is
    /// smaller than the greatest counts as loaded with the difference, so that all have the same share.
    fn weighed(
        &self,
        nodes: &[NodeId],
        copies: usize,
        counts: impl Fn(&Assignment, NodeId) -> bool,
    ) -> (Load, usize) {
        let partitions = self.next.partitions.len();
        let shares = capacity::shares(&self.next, nodes, partitions * copies.min(nodes.len()), partitions);
        let (mut load, greatest) = (self.load(nodes, counts), shares.values().copied().max().unwrap_or(0));
        load.iter_mut().for_each(|(node, load)| *load += greatest - shares[node]);
        (load, greatest)
    }

    /// Whether `node` may have room for a copy of `partition`.
    fn may_fit(&self, partition: u8, node: NodeId) -> bool {
        self.shortages.get(&partition).is_none_or(|shortage| !shortage.nodes.contains_key(&node))
    }

    /// The number of copies in progress to each node. Copies whose primary does not serve make no progress,
    /// and do not count.
    fn under_way(&self, nodes: &[NodeId]) -> Load {
        self.load(nodes, |assignment, node| {
            assignment.joining.contains(&node) && self.next.is_served(assignment)
        })
    }

    fn zone(&self, node: NodeId) -> &str {
        zones::of(&self.next, node)
    }

    /// Whether another node with a copy is in `node`'s zone.
    fn shares_zone(&self, assignment: &Assignment, node: NodeId) -> bool {
        self.shares_zone_without(assignment, node, node)
    }

    /// Whether another node with a copy is in `node`'s zone, not counting `gone`.
    fn shares_zone_without(&self, assignment: &Assignment, node: NodeId, gone: NodeId) -> bool {
        let zone = self.zone(node);
        let mut others = assignment.in_sync.iter().chain(&assignment.joining);
        let is_beside = |other: &NodeId| *other != node && *other != gone && self.zone(*other) == zone;
        !zone.is_empty() && others.any(is_beside)
    }

    /// Restarts partitions whose every copy was on lost members.
    fn restart_lost(&mut self, lost: &VecSet<NodeId>) {
        let choices = [self.servers(), self.nodes(), self.failing.clone()];
        let nodes = choices.into_iter().find(|nodes| !nodes.is_empty()).unwrap_or_default();
        let (mut load, _) = self.weighed(&nodes, 1, |assignment, node| assignment.primary() == Some(node));
        for partition in self.numbers() {
            let assignment = &self.next.partitions[usize::from(partition)];
            let is_lost = assignment.in_sync.iter().all(|node| lost.contains(node));
            let Some(node) = least(&load).filter(|_| is_lost) else { continue };
            let epoch = assignment.epoch;
            self.change(Change::Restart { partition, epoch, node });
            add(&mut load, node);
        }
    }

    /// Adds copies to partitions that have too few.
    fn add_copies(&mut self) {
        let nodes = self.nodes();
        let wanted = self.next.copies.min(nodes.len());
        let (mut load, share) = self.weighed(&nodes, wanted, Assignment::involves);
        let is_limited = Capacity::is_any_limited(&self.next, nodes.iter().copied());
        let mut joining = self.under_way(&nodes);
        // Partitions with the fewest copies come first, as they are most at risk. Copies on nodes being
        // drained do not count.
        for have in 0..wanted {
            for partition in self.numbers() {
                let assignment = &self.next.partitions[usize::from(partition)];
                let copies = nodes.iter().filter(|node| assignment.involves(**node)).count();
                if copies != have || !self.next.is_served(assignment) || self.waits(partition) {
                    continue;
                }
                let room = |node: &NodeId| joining.get(node).is_some_and(|n| *n < REBUILDS_PER_NODE);
                // A node on probation would have to serve an only copy.
                let is_fit = |node: &NodeId| wanted > 1 || !self.on_probation.contains(node);
                let has_fit = self.node_for(partition, &load, share, is_fit).is_some();
                let room = |node: &NodeId| room(node) && (is_fit(node) || !has_fit);
                let Some(node) = self.node_for(partition, &load, share, room) else { continue };
                // A node with a limit would evict keys for a copy beyond its share, so a better one is waited for.
                let best = || self.node_for(partition, &load, share, is_fit);
                if is_limited && load[&node] >= share && best().is_some_and(|best| load[&best] < share) {
                    continue;
                }
                self.change(Change::AddCopy { partition, epoch: self.epoch(partition), node });
                add(&mut load, node);
                add(&mut joining, node);
            }
        }
    }

    /// Adds the missing copies that no node with a working disk can take: one in memory is better than none.
    fn fall_back_on_failing(&mut self) {
        if self.failing.is_empty() {
            return;
        }
        let mut joining = self.under_way(&self.failing);
        for partition in self.numbers() {
            let assignment = &self.next.partitions[usize::from(partition)];
            let copies = self.writers.iter().chain(&self.failing).filter(|node| assignment.involves(**node));
            let may_take = |node: &&NodeId| !assignment.involves(**node) && self.may_fit(partition, **node);
            if copies.count() >= self.possible_copies()
                || !self.next.is_served(assignment)
                || self.writers.iter().any(|node| may_take(&node))
            {
                continue;
            }
            let node = self.failing.iter().filter(may_take).min_by_key(|node| joining[node]).copied();
            if let Some(node) = node.filter(|node| joining[node] < REBUILDS_PER_NODE) {
                self.change(Change::AddCopy { partition, epoch: self.epoch(partition), node });
                add(&mut joining, node);
            }
        }
    }

    /// Adds copies on the nodes that should serve partitions placed by hand.
    fn copy_to_pinned(&mut self) {
        let nodes = self.nodes();
        let mut joining = self.under_way(&nodes);
        for partition in self.numbers() {
            let Some(node) = self.pinned(partition) else { continue };
            let assignment = &self.next.partitions[usize::from(partition)];
            let is_wanted = self.next.is_served(assignment) && !assignment.involves(node);
            if is_wanted && joining[&node] < JOINING_PER_NODE && self.may_fit(partition, node) {
                self.change(Change::AddCopy { partition, epoch: self.epoch(partition), node });
                add(&mut joining, node);
            }
        }
    }

    /// The best node for a new copy of `partition`.
    fn node_for(
        &self,
        partition: u8,
        load: &Load,
        share: usize,
        room: impl Fn(&NodeId) -> bool,
    ) -> Option<NodeId> {
        let assignment = &self.next.partitions[usize::from(partition)];
        let free = load.keys().copied().filter(|node| !assignment.involves(*node) && room(node));
        let free = free.filter(|node| self.may_fit(partition, *node));
        // Of the nodes below their share, the first is taken, so that neighbouring partitions end up
        // together.
        free.min_by_key(|node| {
            (self.shares_zone(assignment, *node), load.get(node).map(|load| share.max(*load)))
        })
    }

    fn epoch(&self, partition: u8) -> u64 {
        self.next.partitions[usize::from(partition)].epoch
    }

    /// Gives up extra copies once enough others are in sync: first those on nodes being drained, then those
    /// on the nodes with the most copies.
    fn drop_copies(&mut self) {
        let nodes = self.nodes();
        let wanted = self.next.copies.min(nodes.len()).max(1);
        let (mut load, share) = self.weighed(&nodes, wanted, Assignment::involves);
        for partition in self.numbers() {
            let assignment = &self.next.partitions[usize::from(partition)];
            let staying = assignment.in_sync.iter().filter(|node| nodes.contains(node)).count();
            if staying < wanted || assignment.in_sync.len() == wanted || assignment.hand_over.is_some() {
                continue;
            }
            let assignment = assignment.clone();
            let (epoch, primary) = (assignment.epoch, assignment.primary());
            // The primary of a node that is down gives up its copy, or needs it once more.
            let in_memory = assignment.in_sync.iter().filter(|node| self.failing.contains(node)).count();
            let may_go = |node: &&NodeId| {
                let others = if self.failing.contains(node) { staying } else { staying + in_memory };
                !nodes.contains(node) && self.next.serves(**node) && others >= self.possible_copies()
            };
            let extra: Vec<NodeId> = assignment.replicas().iter().filter(may_go).copied().collect();
            for node in &extra {
                self.change(Change::DropCopy { partition, epoch, node: *node });
            }
            if staying == wanted {
                continue;
            }
            // Among nodes above their share, a replica goes first: the primary would have to hand over
            // before.
            let pinned = self.pinned(partition);
            let own = assignment.in_sync.iter().filter(|node| nodes.contains(node) && Some(**node) != pinned);
            let least = own.clone().map(|node| load[node]).min();
            let victim = own.copied().max_by_key(|node| {
                let has_stood_in = load[node] >= share && self.has_stood_in(partition, *node);
                // Never the node with the fewest copies, or it would be given as many again.
                let gives = load[node] > share && Some(load[node]) > least;
                let load = if gives { usize::MAX } else { load[node] };
                (self.shares_zone(&assignment, *node), has_stood_in, load, primary != Some(*node))
            });
            let Some(victim) = victim else { continue };
            if primary != Some(victim) {
                self.change(Change::DropCopy { partition, epoch, node: victim });
            } else if let Some(heir) = pinned
                .filter(|node| assignment.replicas().contains(node))
                .or_else(|| self.lightest(assignment.replicas(), &load))
            {
                self.change(Change::HandOver { partition, epoch, to: Some(heir) });
            }
            if let Some(count) = load.get_mut(&victim) {
                *count -= 1;
            }
        }
    }

    fn lightest(&self, nodes: &[NodeId], load: &Load) -> Option<NodeId> {
        let able = nodes.iter().copied().filter(|node| load.contains_key(node));
        able.min_by_key(|node| (self.on_probation.contains(node), load[node]))
    }

    /// Who takes over from a primary that is drained or cannot write, if the best node has no copy.
    fn any_heir(&self, partition: u8, load: &Load) -> Option<NodeId> {
        let assignment = &self.next.partitions[usize::from(partition)];
        let replicas = assignment.replicas();
        let on_probation = |node: &NodeId| self.writers.contains(node) && self.on_probation.contains(node);
        let last_resort = replicas.iter().copied().find(on_probation);
        if assignment.primary().is_some_and(|primary| self.failing.contains(&primary)) {
            return self.lightest(replicas, load).or(last_resort);
        }
        let is_coming = |node: &NodeId| assignment.involves(*node) || self.may_fit(partition, *node);
        let failing = replicas.iter().copied().find(|node| self.failing.contains(node));
        let is_drained = assignment.primary().is_some_and(|primary| !self.writers.contains(&primary));
        // With one copy, no further one is made once the node on probation has it.
        let is_better =
            |node: &NodeId| if self.next.copies == 1 { assignment.involves(*node) } else { is_coming(node) };
        let last_resort = last_resort.filter(|_| is_drained && !load.keys().any(is_better));
        last_resort.or(failing.filter(|_| !self.writers.iter().any(is_coming)))
    }

    /// Starts moving copies that share a zone to a zone that has none: [`Planner::drop_copies`] then gives up one of those
    /// that share it. A node with a limit would evict keys for copies beyond its share, so it gets only as many as make
    /// [`Planner::spread_copies`] take others away.
    fn separate_zones(&mut self) {
        if zones::all(&self.next).is_empty() {
            return;
        }
        let nodes = self.nodes();
        let wanted = self.next.copies.min(nodes.len());
        let (mut load, share) = self.weighed(&nodes, wanted, Assignment::involves);
        let is_limited = Capacity::is_any_limited(&self.next, nodes.iter().copied());
        let mut joining = self.under_way(&nodes);
        for partition in self.numbers() {
            let assignment = &self.next.partitions[usize::from(partition)];
            let is_at_rest = assignment.in_sync.len() == wanted
                && !assignment.is_moving()
                && assignment.in_sync.iter().all(|node| nodes.contains(node));
            if !is_at_rest || !assignment.in_sync.iter().any(|node| self.shares_zone(assignment, *node)) {
                continue;
            }
            let fits = |node: &NodeId| {
                joining[node] < JOINING_PER_NODE
                    && !self.shares_zone(assignment, *node)
                    && (!is_limited || load[node] < share + 2)
            };
            let Some(node) = self.node_for(partition, &load, share, fits) else { continue };
            self.change(Change::AddCopy { partition, epoch: self.epoch(partition), node });
            add(&mut load, node);
            add(&mut joining, node);
        }
    }

    /// Starts moving copies from nodes with many to nodes with few.
    fn spread_copies(&mut self) {
        let nodes = self.nodes();
        let wanted = self.next.copies.min(nodes.len());
        let (mut load, share) = self.weighed(&nodes, wanted, Assignment::involves);
        let mut joining = self.under_way(&nodes);
        let moving = |a: &Assignment| a.in_sync.len() + a.joining.len() > wanted;
        let mut moves = self.next.partitions.iter().filter(|assignment| moving(assignment)).count();
        // Nodes that have too few copies, and no room for more.
        let mut passed = VecSet::new();
        if wanted == 1 {
            // A node has to serve what only it has.
            passed.extend(self.on_probation.iter());
        }
        // A copy that is being moved still counts at the node that it moves from.
        while moves < MOVES * nodes.len() {
            let to = load.iter().filter(|(node, _)| !passed.contains(*node)).min_by_key(|(_, count)| **count);
            let Some(to) = to.map(|(to, _)| *to).filter(|to| joining[to] < JOINING_PER_NODE) else { return };
            // All partitions of an overloaded node may have been placed by hand: then the next node is tried.
            let mut from: Vec<NodeId> = nodes.iter().copied().filter(|n| load[n] >= load[&to] + 2).collect();
            // Nodes above their share give copies one after the other, so that few nodes send copies at the
            // same time.
            from.cold_sort_by_key(|node| {
                std::cmp::Reverse(if load[node] > share { usize::MAX } else { load[node] })
            });
            let found = from.into_iter().find_map(|from| {
                let fits = |(number, a): &(u8, &Assignment)| {
                    a.in_sync.contains(&from)
                        && !a.involves(to)
                        && self.may_fit(*number, to)
                        && !moving(a)
                        && a.hand_over.is_none()
                        && self.pinned(*number) != Some(from)
                        // Otherwise the new copy would be the first to be given up again.
                        && (!self.shares_zone_without(a, to, from) || self.shares_zone(a, from))
                };
                // Partitions that `from` is primary of cost more: it would have to hand them over first.
                let cost = |(_, a): &(u8, &Assignment)| (self.shares_zone(a, to), a.primary() == Some(from));
                self.next.numbered().filter(fits).min_by_key(cost).map(|found| (from, found))
            });
            let Some((from, (partition, assignment))) = found else {
                if self.numbers().all(|partition| self.may_fit(partition, to)) {
                    return;
                }
                passed.insert(to);
                continue;
            };
            let epoch = assignment.epoch;
            self.change(Change::AddCopy { partition, epoch, node: to });
            add(&mut load, to);
            add(&mut joining, to);
            if let Some(count) = load.get_mut(&from) {
                *count -= 1;
            }
            moves += 1;
        }
    }

    /// Hands over primaries from nodes that are being drained or on probation, and from nodes with many.
    fn hand_over(&mut self) {
        let nodes = self.servers();
        let will_lead = |assignment: &Assignment, node: NodeId| {
            assignment.hand_over.or(assignment.primary()) == Some(node)
        };
        // While copies are in progress, only nodes above their share hand over: the node with the fewest may
        // yet get some from another.
        let (mut load, share) = self.weighed(&nodes, 1, will_lead);
        let is_calm = self.next.partitions.iter().all(|assignment| assignment.joining.is_empty());
        let mut pending = Load::new();
        for assignment in &self.next.partitions {
            if let (Some(_), Some(primary)) = (assignment.hand_over, assignment.primary()) {
                *pending.entry(primary).or_default() += 1;
            }
        }
        for partition in self.numbers() {
            let assignment = &self.next.partitions[usize::from(partition)];
            let Some(primary) = assignment.primary().filter(|primary| self.next.serves(*primary)) else {
                continue;
            };
            // Requests wait for a node whose disk fails or that is on probation, so it hands over all at once.
            let is_failing = self.failing.contains(&primary) || self.on_probation.contains(&primary);
            if assignment.hand_over.is_some()
                || !is_failing && pending.get(&primary).is_some_and(|count| *count >= HAND_OVERS_PER_NODE)
            {
                continue;
            }
            let pinned = self.pinned(partition);
            if pinned == Some(primary) {
                continue;
            }
            let mut heirs = assignment.replicas().iter().copied().filter(|node| nodes.contains(node));
            let heir = match pinned {
                Some(pinned) => heirs.find(|node| *node == pinned),
                None => heirs.min_by_key(|node| load[node]),
            };
            // A node that cannot go on does not wait for the best heir.
            let heir = heir.or_else(|| self.any_heir(partition, &load).filter(|_| !nodes.contains(&primary)));
            let Some(heir) = heir else { continue };
            let gives = |count: &usize| *count >= load[&heir] + 2 && (*count > share || is_calm);
            let too_many = load.get(&primary).is_none_or(gives);
            if too_many || pinned.is_some() {
                let epoch = assignment.epoch;
                self.change(Change::HandOver { partition, epoch, to: Some(heir) });
                if let Some(count) = load.get_mut(&heir) {
                    *count += 1;
                }
                if let Some(count) = load.get_mut(&primary) {
                    *count -= 1;
                }
                *pending.entry(primary).or_default() += 1;
            }
        }
    }
}

fn add(load: &mut Load, node: NodeId) {
    *load.entry(node).or_default() += 1;
}

fn least(load: &Load) -> Option<NodeId> {
    load.iter().min_by_key(|(_, count)| **count).map(|(node, _)| *node)
}
