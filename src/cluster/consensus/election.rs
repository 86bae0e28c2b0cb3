//! When to ask for an election: replaces the library's own timer.
//!
//! The library starts an election whenever it has not heard from a leader for long enough. A member that was
//! isolated or paused would thus raise the term and, on its return, depose a leader that all others follow;
//! and its timeout, drawn once per process, starts only when the leader's lease has ended. Here, a member
//! first asks the others whether they miss the leader, too ([`PreVote`]). An election starts only if a quorum
//! does and the member's log is recent enough. Members ask in a fixed order, the first as soon as the others can miss the
//! leader: so a successor grants leases before those of a silent leader end.
//!
//! A leader whose process has closed its links is missed at once. After hearing from a leader, the library
//! refuses to vote for as long as it waits for votes itself, and slow disks require that time to be long. But
//! it does vote once it has been a candidate. So a member that is asked for its vote and misses the leader
//! becomes a candidate first.
//!
//! A leader whose answers reach a member too late for leases is missed, too, though it is heard from: the
//! member can serve nothing under it.
//!
//! The library sends a member one message at a time, which may take long. So a leader that asks for no
//! [proofs](Electorate::confirm) otherwise asks for them as its heartbeat.
//!
//! Invariant: a member approves no election if it leads, has stopped, or has recently heard from a leader
//! that is near enough, and whose links have not been closed since.

use super::network::Transport;
use super::timeouts::Timeouts;
use super::wire::{PRE_VOTE, PROOF, PreVote, Types, decode, encode};
use super::{Role, Status, fork, log::Log};
use crate::metadata::NodeId;
use openraft::error::Fatal;
use openraft::raft::VoteRequest;
use openraft::{BasicNode, Raft, RaftMetrics, ServerState, Vote};
use parking_lot::Mutex;
use shoal_base::ordered::VecSet;
use shoal_base::process::until_due;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout};

/// How long to wait for votes, which must be written to disk, in ms.
pub(super) const VOTE_TIMEOUT_MS: u64 = 2000;
/// How long to wait for a possible winner before concluding that disks are slow, in ms.
const CANDIDATE_TIMEOUT_MS: u64 = 75;
/// How soon after a leader is missed the first member asks for an election, in ms: the others may
/// notice it slightly later.
const FIRST_ELECTION_DELAY_MS: u64 = 5;
/// The delay between one member's turn to ask for an election and the next member's, in ms.
const NEXT_ELECTION_DELAY_MS: u64 = 25;
/// How often a calm leader has the library send a heartbeat. The library shields a leader for [`VOTE_TIMEOUT_MS`] after each.
const CALM_HEARTBEAT_INTERVAL: Duration = Duration::from_millis(450);

/// What this member last heard from a leader.
#[derive(Clone)]
pub(super) struct Pulse {
    last: Arc<Mutex<Last>>,
    gone: Arc<Notify>,
}

struct Last {
    leader: Option<NodeId>,
    heard: Instant,
    /// Whether the leader's process has closed its links since.
    is_gone: bool,
    /// Whether the leader's answers take too long to reach this member: what it sends no longer counts.
    is_too_far: bool,
    /// How often this member has been a candidate since. Once it has, the library votes for other candidates.
    stood: u32,
    /// When this member voted for a successor.
    voted: Option<Instant>,
    /// When this member approved the election of a successor.
    approved: Option<Instant>,
}

impl Last {
    fn now(leader: Option<NodeId>) -> Last {
        let heard = Instant::now();
        Last { leader, heard, is_gone: false, is_too_far: false, stood: 0, voted: None, approved: None }
    }
}

impl Pulse {
    pub(super) fn new() -> Pulse {
        Pulse { last: Arc::new(Mutex::new(Last::now(None))), gone: Arc::default() }
    }

    /// Records a message from `leader`.
    pub(super) fn beat(&self, leader: Option<NodeId>) {
        let mut last = self.last.lock();
        if !last.is_too_far || last.leader != leader {
            *last = Last::now(leader);
        }
    }

    /// Records whether answers of `leader` take too long to reach this member.
    pub(super) fn note_distance(&self, leader: NodeId, is_too_far: bool) {
        let mut last = self.last.lock();
        if last.leader == Some(leader) {
            if last.is_too_far && !is_too_far {
                last.heard = Instant::now();
            }
            last.is_too_far = is_too_far;
        }
    }

    /// Records that a leader's message has been processed. A leader that is gone stays so: its process may
    /// have ended while its message was being written to disk.
    pub(super) fn refresh(&self) {
        let mut last = self.last.lock();
        if !last.is_too_far {
            last.heard = Instant::now();
        }
    }

    /// Records a vote by this member, so that there may soon be a leader. The vote may also arrive too late.
    pub(super) fn vote(&self) {
        let mut last = self.last.lock();
        last.heard = Instant::now();
        last.voted = Some(last.heard);
    }

    /// Records the approval of an election, so that there may soon be a leader.
    fn approve(&self) {
        self.last.lock().approved = Some(Instant::now());
    }

    /// Records that the process of `node` has closed its links, in case it leads.
    pub(super) fn end(&self, node: NodeId) {
        let leads = self.last.lock().leader == Some(node);
        if leads {
            self.stop();
        }
    }

    /// Records that there is no leader any more.
    pub(super) fn stop(&self) {
        self.last.lock().is_gone = true;
        self.gone.notify_one();
    }

    /// When a leader was last heard from.
    fn heard(&self) -> Instant {
        self.last.lock().heard
    }

    /// Whether this process has yet to hear from a leader.
    fn is_first_election(&self) -> bool {
        self.last.lock().leader.is_none()
    }

    /// Whether the leader's process has closed its links.
    fn is_gone(&self) -> bool {
        self.last.lock().is_gone
    }

    /// Whether this member must become a candidate, once: it misses the leader, but could not vote for
    /// another candidate otherwise.
    pub(super) fn is_to_stand(&self, silence: Duration) -> bool {
        let mut last = self.last.lock();
        let is_to = last.stood == 0 && (last.is_gone || last.heard.elapsed() >= silence);
        last.stood += u32::from(is_to);
        is_to
    }

    /// Records that this member becomes a candidate; returns how often it did before, since there was a
    /// leader.
    fn stand(&self) -> u32 {
        let mut last = self.last.lock();
        last.stood += 1;
        last.stood - 1
    }

    /// Whether no leader was heard from for this long, or the leader is known to be gone and no successor is
    /// being elected.
    fn is_missed(&self, silence: Duration) -> bool {
        let last = self.last.lock();
        last.heard.elapsed() >= silence || last.is_gone && !is_recent(last.voted)
    }

    /// Whether another member may be about to be elected.
    fn is_to_wait(&self) -> bool {
        is_recent(self.last.lock().approved)
    }
}

/// Whether this happened so recently that a leader may still result from it.
fn is_recent(at: Option<Instant>) -> bool {
    at.is_some_and(|at| at.elapsed() < Duration::from_millis(2 * CANDIDATE_TIMEOUT_MS))
}

/// Whether this member approves the election of the asking member.
pub(super) fn approves(
    question: &PreVote,
    metrics: &RaftMetrics<NodeId, BasicNode>,
    log: &Log,
    pulse: &Pulse,
    timeouts: &Timeouts,
) -> bool {
    let votes = !matches!(metrics.state, ServerState::Leader | ServerState::Shutdown);
    let missed = pulse.is_missed(timeouts.silence());
    let approves = votes && missed && question.last_log >= log.last();
    if approves {
        pulse.approve();
    }
    approves
}

/// The voters, for questions that commit them to nothing.
#[derive(Clone)]
pub(super) struct Electorate<T> {
    pub(super) me: NodeId,
    pub(super) raft: Raft<Types>,
    pub(super) log: Log,
    pub(super) timeouts: Timeouts,
    pub(super) proofs: Arc<Mutex<Proofs>>,
    pub(super) transport: T,
}

/// When a member last asked the voters whether it leads, and when they last confirmed it.
#[derive(Default)]
pub(super) struct Proofs {
    asked: Option<Instant>,
    confirmed: Option<Instant>,
}

impl<T: Transport> Electorate<T> {
    /// The term in which this member leads, if a quorum of the voters has not voted for another member since.
    ///
    /// This proves that no other member led until some moment after the call. A member elected in a later
    /// term has the votes of a quorum, and any two quorums share a voter. That voter has answered here that
    /// it had not cast a later vote, and it knows of its own vote before it sends it ([`Log::vote`]). This
    /// also holds while the voters change: they do so through a joint configuration, whose quorums share a
    /// voter with those before and after it, and this member's view of the voters is at most one step behind.
    /// Unlike the library's own proof, this waits for no disk, so it says nothing about what is committed.
    pub(super) async fn confirm(&self) -> Option<u64> {
        let now = self.raft.metrics().borrow().clone();
        let leads = now.state == ServerState::Leader && self.log.vote() <= Some(now.vote);
        // Such a leader cannot get anything agreed on: the others must notice that it is missing.
        if !leads || self.log.is_stuck() {
            return None;
        }
        let question = encode(&now.vote).ok()?;
        self.proofs.lock().asked = Some(Instant::now());
        if !self.agrees(&now, PROOF, question).await {
            return None;
        }
        self.proofs.lock().confirmed = Some(Instant::now());
        Some(now.vote.leader_id().term)
    }

    /// Whether a quorum has recently followed this member.
    fn is_followed(&self, now: &RaftMetrics<NodeId, BasicNode>) -> bool {
        let proved = self.proofs.lock().confirmed.map(|at| at.elapsed());
        let acknowledged = now.millis_since_quorum_ack.map(Duration::from_millis);
        proved.into_iter().chain(acknowledged).any(|age| age <= self.timeouts.longest_silence())
    }

    fn has_learners(&self) -> bool {
        let group = Arc::clone(&self.raft.metrics().borrow().membership_config);
        group.membership().learner_ids().count() > 0
    }

    /// Sends heartbeats whenever this member leads.
    async fn beat(&self) {
        let heartbeat = Duration::from_millis(self.timeouts.config.heartbeat_ms);
        let (calm, mut asking, mut sent) = (&self.timeouts.calm, JoinSet::new(), Instant::now());
        loop {
            calm.tick(self.timeouts.beat_interval()).await;
            while asking.try_join_next().is_some() {}
            if self.raft.metrics().borrow().state != ServerState::Leader {
                continue;
            }
            // A calm group has nothing new to learn, and proofs show that the leader lives. But only voters are asked for them.
            let proofs_suffice = calm.is_on() && !self.has_learners();
            if !proofs_suffice || sent.elapsed() >= CALM_HEARTBEAT_INTERVAL {
                sent = Instant::now();
                // This tells members what is committed. An error means that the library has stopped.
                let _: Result<(), Fatal<NodeId>> = self.raft.trigger().heartbeat().await;
            }
            if self.proofs.lock().asked.is_none_or(|at| at.elapsed() >= heartbeat + calm.rest()) {
                let this = self.clone();
                asking.spawn(async move { this.confirm().await });
            }
        }
    }

    /// Whether a quorum of the voters, including this member, answers a question with yes.
    async fn agrees(&self, now: &RaftMetrics<NodeId, BasicNode>, kind: u8, question: Vec<u8>) -> bool {
        let configs = now.membership_config.membership().get_joint_config().clone();
        let mut yes = VecSet::from([self.me]);
        let quorum = |yes: &VecSet<NodeId>| {
            configs
                .iter()
                .all(|config| yes.iter().filter(|node| config.contains(node)).count() > config.len() / 2)
        };
        let mut asked = JoinSet::new();
        for (id, node) in now.membership_config.nodes() {
            if *id == self.me || !configs.iter().any(|config| config.contains(id)) {
                continue;
            }
            let (id, address, limit) = (*id, node.addr.clone(), self.timeouts.silence());
            let (transport, question) = (self.transport.clone(), question.clone());
            asked.spawn(async move {
                let answer = timeout(limit, transport.call(id, &address, kind, question)).await;
                (id, matches!(answer, Ok(Ok(answer)) if decode(&answer).unwrap_or(false)))
            });
        }
        while !quorum(&yes) {
            match asked.join_next().await {
                None => return false,
                Some(Ok((id, true))) => drop(yes.insert(id)),
                Some(_) => {}
            }
        }
        true
    }
}

/// The task that watches the leader and asks for elections.
pub(super) struct Watchman<T> {
    pub(super) electorate: Electorate<T>,
    pub(super) pulse: Pulse,
    pub(super) status: watch::Sender<Status>,
}

impl<T: Transport> Watchman<T> {
    /// Publishes the state of the group, sends heartbeats and asks for elections, until the library stops.
    pub(super) async fn run(self) {
        tokio::select! {
            () = self.watch() => {}
            () = self.electorate.beat() => {}
        }
    }

    async fn watch(&self) {
        let Electorate { raft, log, timeouts, .. } = &self.electorate;
        let (me, config) = (self.electorate.me, &timeouts.config);
        let mut metrics = raft.metrics();
        let heartbeat = Duration::from_millis(config.heartbeat_ms);
        let mut election_timeout = self.election_timeout(&metrics.borrow());
        let mut not_before = Instant::now();
        let mut pause_ms = FIRST_ELECTION_DELAY_MS;
        let mut led = false;
        // The first state is published at once.
        metrics.mark_changed();
        loop {
            let soon = not_before > Instant::now() && self.pulse.is_gone();
            let missed_at = self.pulse.heard() + election_timeout;
            let is_heard = missed_at > Instant::now();
            let has_leader = is_heard && !self.pulse.is_gone() && self.status.borrow().leader.is_some();
            // Only elections need frequent ticks. Otherwise they share the wake-ups of heartbeats.
            let until_tick = |rest: Duration| {
                if has_leader { until_due(rest.max(timeouts.beat_interval())) } else { heartbeat / 2 }
            };
            tokio::select! {
                () = timeouts.calm.sleep(until_tick) => {}
                () = sleep_until(missed_at), if is_heard => {}
                () = sleep_until(not_before), if soon => {}
                () = self.pulse.gone.notified() => {
                    not_before = Instant::now() + turn(me, &metrics.borrow());
                    pause_ms = FIRST_ELECTION_DELAY_MS;
                }
                changed = metrics.changed() => {
                    if changed.is_err() {
                        self.publish(|status| status.role = Role::Stopped);
                        return;
                    }
                }
            }
            let now = metrics.borrow_and_update().clone();
            self.publish(|status| *status = Status::of(&now, self.electorate.is_followed(&now), log));
            if now.state == ServerState::Shutdown {
                return;
            }
            if now.state == ServerState::Leader {
                self.pulse.beat(Some(me));
            } else if led && now.current_leader.is_none() {
                // Another candidate has deposed this leader, and may not be elected itself: this member must
                // become a candidate again soon.
                self.pulse.stop();
            }
            led = now.state == ServerState::Leader;
            election_timeout = self.election_timeout(&now);
            let is_free = Instant::now() >= not_before && !self.pulse.is_to_wait();
            let due = is_free && self.pulse.is_missed(election_timeout);
            if due && is_voter(me, &now) {
                // A leader that is known to be gone does not return in the meantime.
                let is_gone = self.pulse.is_gone();
                let wait_ms = if self.stand(&now, election_timeout).await {
                    let first_ms = if is_gone { CANDIDATE_TIMEOUT_MS } else { config.election_min_ms };
                    (timeouts.stretched_ms(first_ms) << self.pulse.stand().min(8)).min(VOTE_TIMEOUT_MS)
                } else if is_gone {
                    // The others may be about to notice it, too.
                    pause_ms = (2 * pause_ms).min(2 * CANDIDATE_TIMEOUT_MS);
                    pause_ms / 2
                } else {
                    config.election_min_ms / 8
                };
                not_before = Instant::now() + drawn(wait_ms);
            }
        }
    }

    /// Becomes a candidate if a quorum approves; returns whether it did.
    async fn stand(&self, now: &RaftMetrics<NodeId, BasicNode>, election_timeout: Duration) -> bool {
        if !self.approved(now).await || !self.pulse.is_missed(election_timeout) {
            return false;
        }
        let raft = &self.electorate.raft;
        // An error means that the library has stopped, which [`Watchman::run`] notices.
        let _: Result<(), Fatal<NodeId>> = raft.trigger().elect().await;
        // See `fork.rs`. The library takes a later term only from a request, and only once this member has been a candidate.
        let is_first = self.pulse.is_first_election();
        if is_first {
            // No node has the identifier 0.
            let leap = VoteRequest::new(Vote::new(fork::term_by_clock(), 0), self.electorate.log.last());
            let _ = raft.vote(leap).await;
        }
        if is_first || rank(self.electorate.me, now) > 0 {
            // Members that rank before this one may be candidates in that term: this one is elected in the next.
            let _: Result<(), Fatal<NodeId>> = raft.trigger().elect().await;
        }
        true
    }

    fn publish(&self, change: impl FnOnce(&mut Status)) {
        self.status.send_if_modified(|status| {
            let mut next = status.clone();
            change(&mut next);
            let changed = next != *status;
            *status = next;
            changed
        });
    }

    fn election_timeout(&self, now: &RaftMetrics<NodeId, BasicNode>) -> Duration {
        let timeouts = &self.electorate.timeouts;
        timeouts.longest_silence().min(timeouts.silence() + turn(self.electorate.me, now))
    }

    /// Whether a quorum of the voters approves the election of this member.
    async fn approved(&self, now: &RaftMetrics<NodeId, BasicNode>) -> bool {
        let Ok(question) = encode(&PreVote { last_log: self.electorate.log.last() }) else { return false };
        // If a voter refuses, the silent leader's answer is awaited. That voter may be elected meanwhile, and this member
        // must publish that at once: its lease is about to end.
        let mut metrics = self.electorate.raft.metrics();
        let is_overtaken = async { metrics.wait_for(|later| later.vote != now.vote).await.is_ok() };
        tokio::select! {
            agrees = self.electorate.agrees(now, PRE_VOTE, question) => agrees,
            true = is_overtaken => false,
        }
    }
}

/// A random duration between `least_ms` and twice that.
fn drawn(least_ms: u64) -> Duration {
    Duration::from_millis(fastrand::u64(least_ms..=2 * least_ms))
}

/// How long after a leader is missed `me` asks for an election. Members take turns: otherwise votes would be split.
fn turn(me: NodeId, now: &RaftMetrics<NodeId, BasicNode>) -> Duration {
    Duration::from_millis(FIRST_ELECTION_DELAY_MS + NEXT_ELECTION_DELAY_MS * rank(me, now))
}

/// How many possible successors of the current leader come before `me`: among the candidates of one term, the
/// library prefers the greatest identifier.
fn rank(me: NodeId, now: &RaftMetrics<NodeId, BasicNode>) -> u64 {
    let membership = now.membership_config.membership();
    membership.voter_ids().filter(|id| *id > me && Some(*id) != now.current_leader).count() as u64
}

fn is_voter(me: NodeId, now: &RaftMetrics<NodeId, BasicNode>) -> bool {
    now.membership_config.membership().voter_ids().any(|id| id == me)
}
