//! A model of the Raft group that simulates what it guarantees: terms, deposed leaders that do not know it
//! yet, changes that a majority must store, unknown outcomes, lagging members. The real implementation has
//! tests of its own.
//!
//! There is a single log of committed entries. A leader's round is evaluated at one moment: members that are
//! reachable then, and have not promised themselves to a later term, accept the entries. A candidate is
//! elected only if it has all entries of its voters.

use crate::gateways::PLACE_BITS;
use crate::network::{self, reaches};
use crate::planted::Fault;
use crate::world::{MS, World};
use shoal::internals::cluster::gateways::{self, Listing};
use shoal::internals::cluster::metadata::{Change, Metadata, NodeId, Outcome};
use shoal::internals::cluster::returning::admission;
use shoal::internals::ordered::VecSet;
use std::collections::VecDeque;
use std::sync::Arc;

/// Interval between heartbeats in ns.
const HEARTBEAT: u64 = 75 * MS;
/// Range of the time without a leader after which a node starts an election, in ms.
const ELECTION_MS: (u64, u64) = (300, 600);
/// The delay between one voter's turn to start an election and the next one's, in ns.
const TURN: u64 = 25 * MS;
/// Maximum waiting time for a proposal in ns.
const PATIENCE: u64 = 5000 * MS;

/// An entry of the log.
#[derive(Clone, Debug)]
pub enum Entry {
    /// The first entry of a new leader.
    Noop,
    Change(Change),
    Return(crate::disks::Return),
    /// Changes the list of gateways as it is then, since the leader makes no other change of it meanwhile.
    Listings(Vec<Listing>),
    Learner(NodeId),
    Voters(VecSet<NodeId>),
}

type Told = Box<dyn FnOnce(&mut World, Result<Outcome, ()>)>;

struct Proposal {
    entry: Entry,
    number: u64,
    told: Option<Told>,
}

/// The committed state.
pub struct Group {
    pub term: u64,
    /// The metadata after each entry.
    maps: Vec<Arc<Metadata>>,
    outcomes: Vec<Outcome>,
    pub voters: VecSet<NodeId>,
    pub learners: VecSet<NodeId>,
    /// Proposals of deposed leaders with their terms: they may still be committed, unless an entry of a later
    /// term is.
    limbo: Vec<(u64, Entry)>,
    planted: Option<Fault>,
    /// The term of the last committed entry.
    last_term: u64,
    next_proposal: u64,
}

impl Group {
    pub fn new(partitions: usize, planted: Option<Fault>) -> Group {
        let mut map = Metadata::default();
        map.partitions.truncate(partitions);
        Group {
            term: 0,
            maps: vec![Arc::new(map)],
            outcomes: vec![Outcome::Unchanged],
            voters: VecSet::new(),
            learners: VecSet::new(),
            limbo: Vec::new(),
            planted,
            last_term: 0,
            next_proposal: 0,
        }
    }

    /// The latest metadata, which no node need know yet.
    pub fn last(&self) -> &Arc<Metadata> {
        &self.maps[self.maps.len() - 1]
    }

    /// The committed map of this `version`.
    pub fn map_at(&self, version: u64) -> &Metadata {
        self.maps.iter().rfind(|map| map.version == version).expect("nodes know only committed maps")
    }

    /// Whether `node` is up in all maps from this `version` on.
    pub fn was_up_since(&self, node: NodeId, version: u64) -> bool {
        self.maps.iter().filter(|map| map.version >= version).all(|map| map.is_up(node))
    }

    fn end(&self) -> usize {
        self.maps.len() - 1
    }

    fn has(&self, node: NodeId) -> bool {
        self.voters.contains(&node) || self.learners.contains(&node)
    }

    fn commit(&mut self, entry: &Entry) -> usize {
        let mut map = self.last().clone();
        let outcome = match entry {
            Entry::Change(change) => Arc::make_mut(&mut map).apply(change.clone()),
            Entry::Return(it) => {
                let change = admission(&map, it.member.clone(), it.replaces, &it.has, &it.others);
                Arc::make_mut(&mut map).apply(change)
            }
            Entry::Listings(requests) => gateways::change(&map, requests)
                .map_or(Outcome::Unchanged, |change| Arc::make_mut(&mut map).apply(change)),
            Entry::Learner(node) => {
                if !self.has(*node) {
                    self.learners.insert(*node);
                }
                Outcome::Changed
            }
            Entry::Voters(voters) => {
                let mut all = std::mem::take(&mut self.learners);
                all.extend(std::mem::take(&mut self.voters));
                self.voters = voters.clone();
                self.learners = all.difference(voters).copied().collect();
                Outcome::Changed
            }
            Entry::Noop => Outcome::Unchanged,
        };
        if self.planted == Some(Fault::PromotesAnyone) {
            promote_anyone(self.last(), &mut map);
        }
        if self.planted == Some(Fault::KeepsEpochs) {
            let before = self.last().partitions.iter().map(|a| a.epoch.max(1));
            let after = &mut Arc::make_mut(&mut map).partitions;
            after.iter_mut().zip(before).for_each(|(assignment, epoch)| assignment.epoch = epoch);
        }
        self.maps.push(map);
        self.outcomes.push(outcome);
        self.end()
    }
}

/// Replaces a failed primary with a member that is not in sync, if there is one.
fn promote_anyone(before: &Metadata, after: &mut Arc<Metadata>) {
    let is_up = |node: NodeId| after.takes_partitions(node);
    let mut promoted = Vec::new();
    for (at, (old, new)) in before.partitions.iter().zip(&after.partitions).enumerate() {
        let died = old.primary().is_some_and(|node| new.primary() != Some(node) && !is_up(node));
        let other = after.members.keys().copied().find(|node| is_up(*node) && !new.in_sync.contains(node));
        promoted.extend(other.filter(|_| died).map(|node| (at, node)));
    }
    for (at, node) in promoted {
        let assignment = &mut Arc::make_mut(after).partitions[at];
        assignment.joining.retain(|other| *other != node);
        assignment.in_sync.insert(0, node);
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Role {
    #[default]
    Follower,
    Leader,
}

/// The group as seen by a node.
#[derive(Default)]
pub struct Raft {
    pub role: Role,
    pub term: u64,
    /// The leader, as far as the node knows.
    hint: Option<NodeId>,
    /// When the node last heard from a leader; for a leader, when a majority last followed it.
    heard: u64,
    election_timeout: u64,
    /// Up to this entry the node has the log and knows that it is committed.
    stored: usize,
    applied: usize,
    /// A leader's uncommitted proposals, and whether its first entry has been committed.
    pending: VecDeque<Proposal>,
    is_ready: bool,
    /// Callers that wait for a confirmation that the node leads.
    doubts: Vec<(u64, Told)>,
}

impl Raft {
    /// The initial state of a process that finds the file of its predecessor.
    pub fn reopened(&self) -> Raft {
        Raft { term: self.term, stored: self.stored, applied: self.applied, ..Raft::default() }
    }
}

pub fn map_of(w: &World, at: usize) -> Arc<Metadata> {
    Arc::clone(&w.group.maps[w.nodes[at].raft.applied])
}

/// The voters, and the future voters during a change of members: a majority of each is required.
pub fn electorates(w: &World) -> Vec<VecSet<NodeId>> {
    let pending = w.nodes.iter().filter(|node| node.alive).flat_map(|node| &node.raft.pending);
    let wanted = pending.filter_map(|proposal| match &proposal.entry {
        Entry::Voters(voters) => Some(voters.clone()),
        _ => None,
    });
    wanted.chain([w.group.voters.clone()]).collect()
}

/// The leader, as far as a node knows.
pub fn leader(w: &World, at: usize) -> Option<NodeId> {
    let (node, raft) = (&w.nodes[at], &w.nodes[at].raft);
    match raft.role {
        Role::Leader => (w.now - raft.heard <= ELECTION_MS.1 * MS).then_some(node.id),
        Role::Follower => raft.hint,
    }
}

/// The first node founds the group.
pub fn found(w: &mut World, at: usize, change: Change) {
    let id = w.nodes[at].id;
    w.group.voters.insert(id);
    let end = w.group.commit(&Entry::Change(change));
    (w.nodes[at].raft.stored, w.nodes[at].raft.applied) = (end, end);
}

/// Starts the participation of a node's process.
pub fn begin(w: &mut World, at: usize) {
    w.nodes[at].raft.heard = w.now;
    w.nodes[at].raft.election_timeout = election_timeout(w, at);
    w.on_node(at, TURN, move |w| watch(w, at));
}

/// How long a node waits for a leader, in ns: until its turn, or longer, as busy machines do.
fn election_timeout(w: &mut World, at: usize) -> u64 {
    if w.rng.bool() { ELECTION_MS.0 * MS + turn(w, at) } else { w.between_ms(ELECTION_MS.0, ELECTION_MS.1) }
}

/// How long after a leader is missed a node may start an election, in ns.
fn turn(w: &World, at: usize) -> u64 {
    5 * MS + w.group.voters.iter().filter(|voter| **voter < w.nodes[at].id).count() as u64 * TURN
}

fn watch(w: &mut World, at: usize) {
    w.on_node(at, TURN, move |w| watch(w, at));
    let (id, raft) = (w.nodes[at].id, &w.nodes[at].raft);
    if raft.role == Role::Leader
        || !w.group.voters.contains(&id)
        || w.now - raft.heard < raft.election_timeout
    {
        return;
    }
    w.nodes[at].raft.election_timeout = election_timeout(w, at);
    let there = network::delay(w);
    w.after(there, move |w| campaign(w, at));
}

fn campaign(w: &mut World, at: usize) {
    if !w.nodes[at].alive || w.nodes[at].raft.role == Role::Leader {
        return;
    }
    let mine = w.nodes[at].raft.stored;
    let grants = |w: &World, voter: NodeId| {
        let place = place(voter);
        let node = &w.nodes[place];
        place == at
            || (talk(w, at, place)
                && w.now - node.raft.heard > ELECTION_MS.0 * MS
                && node.raft.stored <= mine)
    };
    let voters: Vec<NodeId> = w.group.voters.iter().copied().filter(|voter| grants(w, *voter)).collect();
    if voters.len() * 2 <= w.group.voters.len() {
        return;
    }
    w.group.term += 1;
    let term = w.group.term;
    for voter in voters.iter().map(|voter| place(*voter)) {
        depose(w, voter);
        let raft = &mut w.nodes[voter].raft;
        (raft.term, raft.hint, raft.heard) = (term, None, w.now);
    }
    w.note(|| format!("n{at} leads term {term}"));
    let raft = &mut w.nodes[at].raft;
    raft.role = Role::Leader;
    raft.is_ready = false;
    propose_entry(w, at, Entry::Noop, None);
    w.on_node(at, HEARTBEAT, move |w| beat(w, at, term));
}

/// Ends the leadership of a node: the outcome of its proposals remains unknown.
fn depose(w: &mut World, at: usize) {
    let raft = &mut w.nodes[at].raft;
    if raft.role != Role::Leader {
        return;
    }
    raft.role = Role::Follower;
    let term = raft.term;
    let pending = std::mem::take(&mut raft.pending);
    let doubts = std::mem::take(&mut raft.doubts);
    let told = pending.into_iter().filter_map(|proposal| {
        if let entry @ Entry::Change(_) = proposal.entry {
            w.group.limbo.push((term, entry));
        }
        proposal.told
    });
    let told: Vec<Told> = told.chain(doubts.into_iter().map(|(_, told)| told)).collect();
    for told in told {
        let soon = w.rng.u64(..5 * MS);
        w.on_node(at, soon, move |w| told(w, Err(())));
    }
}

/// Handles the end of a process, whose proposals may have reached other nodes.
pub fn lose_process(w: &mut World, at: usize) {
    let raft = &mut w.nodes[at].raft;
    raft.doubts.clear();
    let term = raft.term;
    for proposal in std::mem::take(&mut raft.pending) {
        if let entry @ Entry::Change(_) = proposal.entry {
            w.group.limbo.push((term, entry));
        }
    }
    // Followers that see its links end miss it at once, long before the leases that it has granted end.
    let id = w.nodes[at].id;
    for other in 0..w.nodes.len() {
        if other != at && w.nodes[other].raft.hint == Some(id) && w.chance(70) {
            let timeout = ELECTION_MS.0 * MS + turn(w, other);
            let raft = &mut w.nodes[other].raft;
            (raft.heard, raft.election_timeout) = (w.now.saturating_sub(ELECTION_MS.0 * MS), timeout);
        }
    }
}

/// The index of a member or a gateway among the world's nodes.
pub fn place(node: NodeId) -> usize {
    if gateways::is_gateway(node) { node as usize % (1 << PLACE_BITS) } else { node as usize - 1 }
}

/// Whether two processes can currently exchange messages.
pub fn talk(w: &World, a: usize, b: usize) -> bool {
    reaches(w, a, b) && reaches(w, b, a) && w.nodes[b].paused_until <= w.now
}

fn beat(w: &mut World, at: usize, term: u64) {
    let raft = &w.nodes[at].raft;
    if raft.role == Role::Leader && raft.term == term {
        round(w, at);
        w.on_node(at, HEARTBEAT, move |w| beat(w, at, term));
    }
}

/// Sends a leader's entries to all members.
fn round(w: &mut World, at: usize) {
    let (term, life) = (w.nodes[at].raft.term, w.nodes[at].life);
    let asked = w.now;
    let there = network::delay(w) + w.rng.u64(MS / 10..3 * MS);
    w.after(there, move |w| judge(w, (at, life), term, asked));
}

/// Evaluates a round when it arrives.
fn judge(w: &mut World, (at, life): (usize, u64), term: u64, asked: u64) {
    let node = &w.nodes[at];
    if !node.alive || node.life != life || node.raft.role != Role::Leader || node.raft.term != term {
        return;
    }
    let others: Vec<usize> = (0..w.nodes.len())
        .filter(|other| *other != at && w.group.has(w.nodes[*other].id))
        .filter(|other| reaches(w, at, *other) && w.nodes[*other].paused_until <= w.now)
        .collect();
    let back = network::delay(w);
    let mut take = vec![at];
    for other in others {
        if w.nodes[other].raft.term > term {
            if reaches(w, other, at) {
                let newer = w.nodes[other].raft.term;
                w.on_node(at, back, move |w| step_down(w, at, newer));
            }
            continue;
        }
        depose(w, other);
        let raft = &mut w.nodes[other].raft;
        (raft.term, raft.hint, raft.heard) = (term, Some(at as NodeId + 1), w.now);
        take.push(other);
    }
    let heard: VecSet<NodeId> =
        take.iter().filter(|other| reaches(w, **other, at)).map(|other| w.nodes[*other].id).collect();
    let most = |voters: &VecSet<NodeId>| voters.intersection(&heard).count() * 2 > voters.len();
    let follows = most(&w.group.voters);
    if follows {
        commit(w, at, &most);
        w.nodes[at].raft.heard = w.now;
        let doubts = std::mem::take(&mut w.nodes[at].raft.doubts);
        let (sure, left) = doubts.into_iter().partition(|(since, _)| *since <= asked);
        w.nodes[at].raft.doubts = left;
        if w.nodes[at].raft.is_ready {
            let end = w.group.end();
            w.on_node(at, back, move |w| {
                learn(w, at, end);
                sure.into_iter().for_each(|(_, told)| told(w, Ok(Outcome::Unchanged)));
            });
        }
    }
    // The other nodes learn what is committed with this round or a later one.
    let end = if w.nodes[at].raft.is_ready { w.group.end() } else { 0 };
    for other in take.into_iter().filter(|other| *other != at) {
        if follows {
            w.nodes[other].raft.stored = w.nodes[other].raft.stored.max(end);
        }
        let slowly = w.chance(5);
        let wait = if slowly { w.between_ms(10, 300) } else { w.rng.u64(MS / 10..10 * MS) };
        w.on_node(other, wait, move |w| learn(w, other, end));
    }
}

fn step_down(w: &mut World, at: usize, newer: u64) {
    if w.nodes[at].raft.term < newer {
        // Its proposals belong to the term in which it led.
        depose(w, at);
        let raft = &mut w.nodes[at].raft;
        (raft.term, raft.hint, raft.heard) = (newer, None, w.now);
    }
}

/// Commits, in order, the entries that a majority has accepted.
fn commit(w: &mut World, at: usize, most: &impl Fn(&VecSet<NodeId>) -> bool) {
    while let Some(proposal) = w.nodes[at].raft.pending.front() {
        let allowed = match &proposal.entry {
            Entry::Voters(new) => most(new) && most(&w.group.voters),
            _ => most(&w.group.voters),
        };
        if !allowed {
            return;
        }
        let Some(proposal) = w.nodes[at].raft.pending.pop_front() else { return };
        if let Entry::Noop = proposal.entry {
            w.nodes[at].raft.is_ready = true;
            // The new leader's log contains some of the proposals of previous leaders.
            let last_term = w.group.last_term;
            for (term, entry) in std::mem::take(&mut w.group.limbo) {
                if term >= last_term && w.rng.bool() {
                    commit_one(w, at, &entry);
                }
            }
        }
        w.group.last_term = w.nodes[at].raft.term;
        let end = commit_one(w, at, &proposal.entry);
        if let Some(told) = proposal.told {
            let outcome = w.group.outcomes[end];
            let slowly = w.chance(5);
            let wait = if slowly { w.between_ms(5, 200) } else { w.rng.u64(MS / 20..3 * MS) };
            w.on_node(at, wait, move |w| {
                learn(w, at, end);
                told(w, Ok(outcome));
            });
        }
    }
}

fn commit_one(w: &mut World, at: usize, entry: &Entry) -> usize {
    let end = w.group.commit(entry);
    w.nodes[at].raft.stored = end;
    let outcome = w.group.outcomes[end];
    w.note(|| format!("committed {end} {outcome:?}: {}", crate::node::brief(entry)));
    crate::checks::after_commit(w, entry);
    end
}

/// Informs a node that the log is committed up to `end`.
fn learn(w: &mut World, at: usize, end: usize) {
    let raft = &mut w.nodes[at].raft;
    if end > raft.applied {
        raft.applied = end;
        raft.stored = raft.stored.max(end);
        let soon = w.rng.u64(..MS / 2);
        w.on_node(at, soon, move |w| crate::node::follow(w, at));
    }
}

/// Makes a proposal at a node; returns an error if the node does not lead or the outcome is unknown.
pub fn propose(
    w: &mut World,
    at: usize,
    entry: Entry,
    told: impl FnOnce(&mut World, Result<Outcome, ()>) + 'static,
) {
    if w.nodes[at].raft.role != Role::Leader {
        return told(w, Err(()));
    }
    let number = propose_entry(w, at, entry, Some(Box::new(told)));
    w.on_node(at, PATIENCE, move |w| {
        let late = w.nodes[at].raft.pending.iter_mut().find(|proposal| proposal.number == number);
        if let Some(told) = late.and_then(|proposal| proposal.told.take()) {
            told(w, Err(()));
        }
    });
}

fn propose_entry(w: &mut World, at: usize, entry: Entry, told: Option<Told>) -> u64 {
    w.group.next_proposal += 1;
    let number = w.group.next_proposal;
    w.nodes[at].raft.pending.push_back(Proposal { entry, number, told });
    round(w, at);
    number
}

/// Checks within 300 ms whether a node leads.
pub fn confirm(w: &mut World, at: usize, told: impl FnOnce(&mut World, bool) + 'static) {
    if w.nodes[at].raft.role != Role::Leader {
        return told(w, false);
    }
    let asked = w.now;
    w.nodes[at].raft.doubts.push((asked, Box::new(move |w, sure| told(w, sure.is_ok()))));
    round(w, at);
    w.on_node(at, 300 * MS, move |w| {
        let doubts = &mut w.nodes[at].raft.doubts;
        if let Some(found) = doubts.iter().position(|(since, _)| *since == asked) {
            let (_, told) = doubts.remove(found);
            told(w, Err(()));
        }
    });
}
