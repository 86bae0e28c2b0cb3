//! The leader's work: granting leases, judging which members serve, and choosing voters.
//!
//! A member leads for a term. It repeatedly proves its leadership, grants leases based on that proof, and
//! checks the members: a member whose lease has expired is marked down, a member that is heard from again is
//! marked up, one that keeps failing is put on probation, and the [plan](super::plan) does the rest. The time and the metadata are passed in; this module returns
//! changes but makes none.
//!
//! Invariants: a member that is about to be marked down is granted nothing from then on. A member that was
//! down is granted nothing until it has learned of that, since it would serve partitions that other nodes
//! have taken over.

use super::absence;
use super::hint_holders;
use super::homes;
use super::lease::{LEASE_MS, Leases};
use super::logged;
use super::metadata::{Change, Member, Metadata, NodeId, Standing};
use super::plan::next_step;
use super::returning;
use super::stalls::Stalls;
use judge::Judge;
use serde::{Deserialize, Serialize};
use shoal_base::ordered::{VecMap, VecSet};

mod judge;
#[cfg(test)]
mod tests;
mod voters;

pub use voters::choose_voters;
pub(crate) use voters::choose_voters_as;

/// How often a leader proves its leadership, in ns.
const PROOF_INTERVAL_NS: u64 = 50_000_000;
/// A member that was heard from within this time is marked up again, in ns. This, [`AWAY_TIMEOUT_NS`] and
/// [`BEHIND_TIMEOUT_NS`] grow with the length of leases.
const RECENT_NS: u64 = 200_000_000;
/// A leader without proof of its leadership for this long was paused or isolated, and has not heard from its
/// members, in ns.
const AWAY_TIMEOUT_NS: u64 = 300_000_000;
/// How long a member whose address another one has taken is silent before data held only by it is given up, in ns.
pub(crate) const LOST_TIMEOUT_NS: u64 = 30_000_000_000;
/// The least such time for a member whose process may run, in ns: if only its network is cut, its data is still there.
pub const CUT_OFF_TIMEOUT_NS: u64 = 600_000_000_000;
/// A member that does not know a version of the metadata this long after the leader does is as good as silent: its
/// disk may hang. In ns.
pub const BEHIND_TIMEOUT_NS: u64 = 2_000_000_000;
/// How long a node may take from entering the Raft group to becoming a member, in ns.
const STRANGER_TIMEOUT_NS: u64 = 60_000_000_000;
/// How long the plan waits for a silent hint holder to be replaced, in ns.
const HINT_HOLDERS_TIMEOUT_NS: u64 = 1_000_000_000;
/// A leader that has not answered so many requests in a row in time is too far away. The member has no lease by then.
const TOO_FAR: u32 = 3;

/// The leader's state, on any member that may lead.
#[derive(Default)]
pub struct Leader {
    /// The leases it has granted; `None` until it has proved its leadership.
    leases: Option<Leases>,
    confirmed_ns: u64,
    /// See [`Leader::want_leases_of`].
    wanted_ms: Option<u64>,
    /// The term in which it leads.
    term: u64,
    /// The version of the metadata when it first proved its leadership in this term.
    since: u64,
    /// A version that all members must know by now, and a later one with the time when this leader first saw it.
    overdue: u64,
    due: (u64, u64),
    /// Members that are about to be marked down.
    condemned: VecSet<NodeId>,
    /// Members that have been down during this term.
    out: VecMap<NodeId, Out>,
    /// What each member that is up said when it last requested a lease.
    heard: VecMap<NodeId, Asker>,
    /// Members that are too far away to get a lease.
    far: VecSet<NodeId>,
    hint_holders: hint_holders::Steps,
    /// The version of the metadata for which the plan had nothing to do, with no member lost and these awaited.
    settled: Option<(u64, VecSet<NodeId>)>,
    /// See [`Leader::delay_rebuilds`].
    rebuild_delay_ns: u64,
    loading: VecSet<NodeId>,
    /// See [`Leader::wait_for_absent`].
    absence_timeout_s: u64,
    /// The members that are down or stop, and when this leader first saw that.
    away: VecMap<NodeId, u64>,
    /// See [`Leader::note_processes`].
    running: VecSet<NodeId>,
    refusing: VecSet<NodeId>,
    /// Nodes in the Raft group that are no members, and when this leader first saw them.
    strangers: VecMap<NodeId, u64>,
    judge: Judge,
}

/// What a leader knows of a member that was marked down.
#[derive(Clone, Copy, Default)]
struct Out {
    /// Whether it was heard from while it was down.
    heard: bool,
    /// Now that it is up again: the version of the metadata that it must have before it gets a lease.
    back: Option<u64>,
}

/// A member that requests a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Asker {
    /// The member.
    pub node: NodeId,
    /// Its process.
    pub incarnation: u64,
    /// The version of the metadata that it uses.
    pub version: u64,
    /// Whether answers to its clients may rest on what [`keepers`] have, or it is asking them.
    pub relies_on_keepers: bool,
    /// See [`LateAnswers::is_too_far`].
    pub is_too_far: bool,
}

/// What a member counts to know whether the leader answers it too late for a lease: its own requests arrive, but it
/// cannot serve.
#[derive(Default)]
pub struct LateAnswers {
    leader: Option<NodeId>,
    /// How many requests in a row `leader` has not answered in time.
    count: u32,
}

impl LateAnswers {
    /// Whether `leader`, which the member is about to ask, is too far away.
    pub fn is_too_far(&mut self, leader: Option<NodeId>) -> bool {
        if self.leader != leader {
            *self = LateAnswers { leader, count: 0 };
        }
        self.count >= TOO_FAR
    }

    /// Records whether that leader answered in time. A refusal is an answer, too.
    pub fn note(&mut self, is_in_time: bool) {
        self.count = if is_in_time { 0 } else { self.count + 1 };
    }
}

impl Leader {
    /// Gives up leadership: all knowledge of leases becomes void.
    pub fn resign(&mut self) {
        *self = Leader::default();
    }

    /// Starts leading in `term`: knowledge from an earlier term becomes void.
    pub fn lead(&mut self, term: u64) {
        if self.term != term {
            self.resign();
            self.term = term;
        }
    }

    /// Sets how long leases should be in this term, in ms.
    pub fn want_leases_of(&mut self, wanted_ms: u64) {
        self.wanted_ms = Some(wanted_ms);
    }

    /// Gives leases the length that `map` allows.
    fn follow(&mut self, map: &Metadata, now_ns: u64) {
        if let Some(leases) = &mut self.leases {
            leases.follow(map, self.wanted_ms.unwrap_or(LEASE_MS), now_ns);
        }
    }

    fn stretched(&self, usual_ns: u64) -> u64 {
        self.leases.as_ref().map_or(usual_ns, |leases| leases.stretched(usual_ns))
    }

    /// Whether it is time to prove its leadership, which it does repeatedly, even while changes are pending.
    pub fn is_to_prove(&self, now_ns: u64) -> bool {
        self.leases.is_none() || now_ns - self.confirmed_ns >= PROOF_INTERVAL_NS
    }

    /// Whether it has proved its leadership in this term, so that its metadata include everything committed
    /// in earlier terms.
    pub fn has_proved(&self) -> bool {
        self.leases.is_some()
    }

    /// Records the proof that it led in `term` at some moment after `asked_ns`. At the first proof in a term,
    /// `map` contains everything committed before. Later ones may arrive in any order.
    pub fn proved(&mut self, term: u64, asked_ns: u64, map: &Metadata, now_ns: u64) {
        if self.term != term {
            return;
        }
        if self.leases.is_none() {
            self.since = map.version;
        }
        let leases = self.leases.get_or_insert_with(|| Leases::new(now_ns));
        if asked_ns.saturating_sub(self.confirmed_ns) > leases.stretched(AWAY_TIMEOUT_NS) {
            leases.excuse(now_ns);
        }
        leases.confirm(asked_ns);
        self.confirmed_ns = self.confirmed_ns.max(asked_ns);
    }

    /// Grants a member a lease of this many ns from its request, or returns the reason for refusing.
    pub fn grant(&mut self, map: &Metadata, asker: Asker, now_ns: u64) -> Result<u64, &'static str> {
        let Asker { node, incarnation, version, .. } = asker;
        self.follow(map, now_ns);
        let is_behind = self.is_behind(version, map.version, now_ns);
        if asker.is_too_far {
            self.far.insert(node);
        } else {
            self.far.remove(&node);
        }
        let is_far = asker.is_too_far && !self.is_remote(map);
        let leases = self.leases.as_mut().ok_or("not the leader")?;
        match map.members.get(&node) {
            None => Err("not a member"),
            Some(member) if member.incarnation != incarnation => Err("another process"),
            Some(_) if is_behind => {
                Err("it applies no changes of the map: a long command holds it up, or its disk")
            }
            // Its keys would be served by nobody while it counts as alive.
            Some(_) if is_far => Err("answers take too long to reach it"),
            // The request marks the member as alive, so that it is marked up again, but its partitions have
            // been reassigned.
            Some(Member { standing: Standing::Down, .. }) => {
                self.condemned.remove(&node);
                self.out.insert(node, Out { heard: true, back: None });
                leases.grant(node, now_ns);
                Err("down")
            }
            Some(_) if self.condemned.contains(&node) => Err("about to be taken out"),
            Some(_) => {
                self.heard.insert(node, asker);
                let back = self.out.get_mut(&node).map(|out| *out.back.get_or_insert(map.version));
                // The member is alive, and will soon receive the newer metadata.
                let granted = leases.grant(node, now_ns).ok_or("not the leader any more");
                if version < back.unwrap_or(self.since) {
                    Err("it has not heard of what has changed")
                } else {
                    granted
                }
            }
        }
    }

    /// Records what a member has reported with its request for a lease.
    pub fn note_stalls(&mut self, node: NodeId, stalls: Stalls) {
        self.judge.note_stalls(node, stalls);
    }

    /// Whether most members are too far away: the fault is this node's, and the others are about to elect
    /// another leader.
    fn is_remote(&self, map: &Metadata) -> bool {
        let up = || map.members.keys().filter(|node| map.is_up(**node));
        2 * up().filter(|node| self.far.contains(node)).count() > up().count()
    }

    /// Whether a member that uses `version` of the metadata should know a later one. A new process uses none yet.
    fn is_behind(&mut self, version: u64, newest: u64, now_ns: u64) -> bool {
        if now_ns.saturating_sub(self.due.1) > self.stretched(BEHIND_TIMEOUT_NS) {
            (self.overdue, self.due) = (self.due.0, (newest, now_ns));
        }
        version != 0 && version < self.overdue
    }

    /// Whether a member is alive, as far as this node can know at this moment.
    pub fn has_heard_of(&self, node: NodeId, now_ns: u64) -> bool {
        self.leases
            .as_ref()
            .is_some_and(|leases| leases.heard_within(node, leases.stretched(RECENT_NS), now_ns))
    }

    /// Sets which members' processes are known to run, whether they request leases or not, and which
    /// refuse connections: a member that does not reach this leader still has its data.
    pub fn note_processes(&mut self, running: VecSet<NodeId>, refusing: VecSet<NodeId>) {
        (self.running, self.refusing) = (running, refusing);
    }

    /// Sets for how long a missing member's copies are not made elsewhere. Unless that is 0, the wait lasts while it is `loading` its files.
    pub fn delay_rebuilds(&mut self, delay_ns: u64, loading: VecSet<NodeId>) {
        self.rebuild_delay_ns = delay_ns;
        self.loading = loading;
    }

    /// Sets for how long keys that only absent members have are waited for, unless these have asked for longer.
    pub fn wait_for_absent(&mut self, timeout_s: u64) {
        self.absence_timeout_s = timeout_s;
    }

    /// The members whose return the plan still waits for.
    fn awaited(&mut self, map: &Metadata, now_ns: u64) -> VecSet<NodeId> {
        let away = absence::holders(map).into_iter().filter(|node| !map.takes_partitions(*node));
        self.away = away.map(|node| (node, self.away.get(&node).copied().unwrap_or(now_ns))).collect();
        let is_awaited = |(node, since_ns): &(&NodeId, &u64)| {
            homes::is_awaited(
                map,
                **node,
                now_ns - **since_ns,
                self.rebuild_delay_ns,
                self.loading.contains(node),
            )
        };
        self.away.iter().filter(is_awaited).map(|(node, _)| *node).collect()
    }

    /// A node that must be removed from the Raft group: it has been one of the `learners` for a while without being
    /// a member. It, or the leader, died while it joined or left.
    pub fn stranger(&mut self, map: &Metadata, learners: &VecSet<NodeId>, now_ns: u64) -> Option<NodeId> {
        let found = learners.iter().filter(|node| !map.members.contains_key(node));
        let found = found.map(|node| (*node, self.strangers.get(node).copied().unwrap_or(now_ns)));
        self.strangers = found.collect();
        let is_old = |since_ns: u64| now_ns - since_ns > STRANGER_TIMEOUT_NS;
        self.strangers.iter().find(|(_, since_ns)| is_old(**since_ns)).map(|(node, _)| *node)
    }

    /// The changes to propose now; none while it is not sure of its leadership.
    pub fn wants(&mut self, map: &Metadata, now_ns: u64) -> Vec<Change> {
        self.follow(map, now_ns);
        if !map.is_founded() || now_ns.saturating_sub(self.confirmed_ns) > self.stretched(AWAY_TIMEOUT_NS) {
            return Vec::new();
        }
        let recent_ns = self.stretched(RECENT_NS);
        let (mut changes, mut lost, mut is_clear) = (Vec::new(), VecSet::new(), true);
        if let Some(leases) = &mut self.leases {
            changes.extend(leases.next_bound(now_ns));
            for (node, member) in &map.members {
                leases.meet(*node, member.incarnation, now_ns);
                let (over, silent_ns) = (leases.is_over(*node, now_ns), leases.silent_ns(*node, now_ns));
                let mut is_heard = false;
                if member.standing == Standing::Down {
                    self.condemned.remove(node);
                    let out = self.out.entry(*node).or_default();
                    // It may have been up again in between.
                    *out = Out { heard: out.heard && out.back.is_none(), back: None };
                    is_heard = out.heard;
                }
                match member.standing {
                    Standing::Up if over || self.condemned.contains(node) => {
                        self.condemned.insert(*node);
                        changes.push(Change::Down(*node));
                    }
                    Standing::Down if is_heard && silent_ns < recent_ns => {
                        changes.push(Change::Up { node: *node, incarnation: member.incarnation });
                    }
                    Standing::Down if !self.running.contains(node) => {
                        let refuses = self.refusing.contains(node);
                        if silent_ns > returning::patience_for_ns(map, *node, refuses, self.absence_timeout_s)
                        {
                            lost.insert(*node);
                        }
                    }
                    // The member may be about to be marked down, and would be given copies until then.
                    Standing::Up => {
                        is_clear &= leases.heard_within(*node, recent_ns, now_ns);
                    }
                    Standing::Down => {}
                }
            }
        }
        changes.extend(self.judge.review(map, &changes, &self.heard, now_ns));
        let awaited = self.awaited(map, now_ns);
        if !changes.is_empty() || !is_clear {
            return changes;
        }
        match lost.iter().find(|node| is_replaced(map, **node)) {
            Some(node) => vec![Change::Leave(*node)],
            None if let changes @ [_, ..] = &rescues(map, &lost)[..] => changes.to_vec(),
            None => {
                let heard = |node| self.heard.get(&node).filter(|heard| !heard.relies_on_keepers);
                let step = self.hint_holders.next(map, |node| heard(node).map(|heard| heard.version));
                let patience_ns = self.stretched(HINT_HOLDERS_TIMEOUT_NS);
                if self.hint_holders.come_first(map, patience_ns, now_ns) {
                    return step.into_iter().collect();
                }
                // Planning copies the metadata, which is most of what an idle leader would do.
                let inputs = lost.is_empty().then(|| (map.version, awaited.clone()));
                let mut changes = if inputs.is_some() && inputs == self.settled {
                    Vec::new()
                } else {
                    next_step(map, &lost, &awaited)
                };
                self.settled = inputs.filter(|_| changes.is_empty());
                changes.extend(step);
                changes
            }
        }
    }
}

/// The changes that let the logs of other members stand in for those of the `lost` nodes that have come back without theirs.
fn rescues(map: &Metadata, lost: &VecSet<NodeId>) -> Vec<Change> {
    let wiped = lost.iter().filter(|node| returning::is_wiped(map, **node));
    let heir = || {
        let has_logs = map.members.keys().any(|node| logged::has_log(map, *node));
        map.serving_nodes().find(|node| map.takes_partitions(*node)).filter(|_| has_logs)
    };
    wiped.filter_map(|node| Some(returning::rescue(map, *node, heir()?))).flatten().collect()
}

/// Whether another member has the address of `node`, which does not hold the last copy of any partition: a
/// new process was started there without the old one's disk contents.
fn is_replaced(map: &Metadata, node: NodeId) -> bool {
    returning::has_successor(map, node)
        && !map.partitions.iter().any(|a| a.in_sync == [node])
        // Pods are given each other's addresses, and keep their disks. Snapshots may have partitions that have moved since.
        && (logged::has_log(map, node) || returning::disk_timeout_s(map, node).is_none())
}
