//! Leases: requests them, and grants them if this node leads.
//!
//! A lease is as much shorter as the leader's proof and the member's request are old. So neither waits for the previous
//! one: over a long distance, several are under way.

use super::{Failure, Membership, decode, encode, kind};
use crate::cluster::consensus::{self, Consensus};
use crate::cluster::lead::{Asker, LateAnswers};
use crate::cluster::lease;
use crate::cluster::link::Peer;
use crate::cluster::metadata::{Change, NodeId, Standing};
use crate::cluster::numbered::Numbered;
use crate::cluster::stalls::{StallMeter, Stalls};
use crate::config::id;
use crate::process::until_due_at;
use crate::state::clients::monitors::Watchers;
use crate::worker::tasks::{erased, spawn_local};
use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

/// How often a node requests a lease, unless the cluster is calm.
pub(super) const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(50);
/// How soon it asks again if it got none: a new leader grants them a moment after it is known, and what is left of the
/// last lease is short by then.
const RETRY_DELAY: Duration = Duration::from_millis(15);
/// How soon a request or a proof follows one that has no answer yet. This and the next time grow with the length of
/// leases.
const OVERLAP_DELAY: Duration = Duration::from_millis(25);
/// How long a node waits for a lease.
const LEASE_TIMEOUT: Duration = Duration::from_millis(225);
/// How often a leader checks its members, unless the cluster is calm.
const CHECK_INTERVAL: Duration = Duration::from_millis(25);
/// How often any other member checks that it is still part of the group.
const FOLLOWER_INTERVAL: Duration = Duration::from_millis(100);
/// The delays of the timer that measures stalls, in ms. They are random, as a throttled process stalls in a fixed rhythm.
const PROBE_DELAYS_MS: std::ops::Range<u64> = 20..180;

/// The outcome of a request for a lease.
struct Renewal {
    asked_ns: u64,
    is_in_time: bool,
    /// The length of the lease in ns, counted from the request.
    granted: Result<u64, Failure>,
}

impl Membership {
    /// Requests leases regularly.
    pub(super) async fn renew_leases(self: Rc<Self>) {
        let Some(consensus) = self.consensus() else { return };
        let cluster = &self.state.cluster;
        let (mut asking, mut asked, mut next) = (JoinSet::new(), Instant::now(), Instant::now());
        let (mut late, mut counted_ns) = (LateAnswers::default(), 0);
        let (mut has_lease, meter) = (false, Rc::new(RefCell::new(StallMeter::default())));
        spawn_local(Rc::clone(&self).measure_stalls(Rc::clone(&meter)));
        let (mut is_renewed, mut last_asked_ns) = (false, 0);
        loop {
            let until_next = move |rest: Duration| {
                let due = if is_renewed && !rest.is_zero() {
                    // A calm member asks when its other timers wake it anyway.
                    asked + until_due_at(rest, last_asked_ns).min(rest)
                } else {
                    next
                };
                due.saturating_duration_since(Instant::now())
            };
            let renewal = tokio::select! {
                biased;
                Some(Ok(renewal)) = asking.join_next() => Some(renewal),
                () = consensus.calm().sleep(until_next) => None,
            };
            cluster.note_running();
            if self.is_leaving.get() {
                return;
            }
            let Some(Renewal { asked_ns, is_in_time, granted }) = renewal else {
                let leader = self.observe(&consensus);
                let is_too_far = late.is_too_far(leader);
                if let Some(leader) = leader {
                    consensus.note_distance(leader, is_too_far);
                }
                let reports = self.state.config.flag(crate::config::id::CLUSTER_REPORT_STALLS);
                let stalls = if reports { meter.borrow().stalls() } else { Stalls::default() };
                self.mind_stalls(stalls);
                is_renewed = false;
                asking.spawn_local(erased(Rc::clone(&self).request_lease(
                    consensus.clone(),
                    is_too_far,
                    stalls,
                )));
                asked = Instant::now();
                last_asked_ns = self.now_ns();
                next = asked + cluster.stretched(OVERLAP_DELAY);
                continue;
            };
            // Requests that overlap are late for the same reason, and count once.
            if is_in_time || asked_ns >= counted_ns {
                late.note(is_in_time);
                counted_ns = if is_in_time { 0 } else { self.now_ns() };
            }
            if asking.is_empty() {
                is_renewed = granted.is_ok();
                next = if is_renewed { asked + HEARTBEAT_INTERVAL } else { Instant::now() + RETRY_DELAY };
            }
            match granted {
                Ok(left_ns) if asked_ns + left_ns <= self.now_ns() => {
                    cluster.contact.refused("leases end before they arrive: see cluster-lease-time".into());
                }
                Ok(left_ns) => {
                    if cluster.extend_lease(asked_ns + left_ns) && has_lease {
                        tracing::warn!(
                            "this node served nothing for a moment: its lease lapsed before it could renew it"
                        );
                    }
                }
                Err(why) => cluster.contact.refused(why.to_string()),
            }
            if has_lease != cluster.has_lease() {
                has_lease = !has_lease;
                if has_lease {
                    tracing::info!("this node may serve its keys");
                } else {
                    tracing::warn!(
                        "this node has no lease and serves no keys: {}",
                        cluster.contact.refusal()
                    );
                }
            }
        }
    }

    /// Measures how much this process stands still, which it tells the leader when it asks for a lease.
    async fn measure_stalls(self: Rc<Self>, meter: Rc<RefCell<StallMeter>>) {
        loop {
            let (delay_ns, began_ns) = (fastrand::u64(PROBE_DELAYS_MS) * 1_000_000, self.now_ns());
            sleep(Duration::from_nanos(delay_ns)).await;
            meter.borrow_mut().note(delay_ns, self.now_ns().saturating_sub(began_ns + delay_ns));
        }
    }

    /// Publishes the state of the group, and has timeouts follow the length of leases. Returns the leader.
    fn observe(&self, consensus: &Consensus) -> Option<NodeId> {
        let (cluster, leader) = (&self.state.cluster, consensus.status().borrow().leader);
        cluster.note_leader(leader);
        cluster.contact.note_voters(consensus.voters());
        let lease_ms = self.configured_lease_ms().max(lease::bound_ms(&self.map()));
        cluster.note_lease_time(lease_ms);
        consensus.fit_timeouts(lease_ms);
        leader
    }

    pub(super) fn configured_lease_ms(&self) -> u64 {
        self.state.config.int(id::CLUSTER_LEASE_TIME) as u64
    }

    async fn request_lease(
        self: Rc<Self>,
        consensus: Consensus,
        is_too_far: bool,
        stalls: Stalls,
    ) -> Renewal {
        let cluster = &self.state.cluster;
        let (node, incarnation) = (self.id(), self.me.borrow().incarnation);
        let (version, asked_ns) = (cluster.version(), self.now_ns());
        let asker =
            Asker { node, incarnation, version, relies_on_keepers: cluster.relies_on_keepers(), is_too_far };
        // With a slow disk, a leader may not appear as one in its own status. What it has proved counts.
        let leads = consensus.status().borrow().role == consensus::Role::Leader;
        let ask = async {
            let payload = encode(&(asker, stalls))?;
            let grant =
                if leads { self.grant(&payload)? } else { self.ask_leader(kind::LEASE, &payload).await? };
            let (length_ns, Numbered(watchers)) = decode::<(u64, Numbered<Watchers>)>(&grant)?;
            self.state.monitors.expect(&watchers);
            Ok::<_, Failure>(length_ns)
        };
        let answer = timeout(cluster.stretched(LEASE_TIMEOUT), ask).await;
        let is_in_time = answer.is_ok();
        Renewal {
            asked_ns,
            is_in_time,
            granted: answer.unwrap_or_else(|_| Err("the leader does not answer".into())),
        }
    }

    /// Grants a lease, if this node leads.
    pub(super) fn grant(&self, payload: &[u8]) -> Result<Vec<u8>, Failure> {
        let (asker, stalls) = decode::<(Asker, Stalls)>(payload)?;
        let mut leader = self.leader.borrow_mut();
        leader.note_stalls(asker.node, stalls);
        self.mind_stalls(stalls);
        encode(&(leader.grant(&self.map(), asker, self.now_ns())?, Numbered(self.state.monitors.watchers())))
    }

    /// Proves regularly that this node leads, if it does: leases depend on that. Once it leads, nothing here
    /// waits for a disk.
    pub(super) async fn confirm_leadership(self: Rc<Self>) {
        let Some(consensus) = self.consensus() else { return };
        let mut statuses = consensus.status();
        let (mut led, mut proving, mut latest_ns) = (0, JoinSet::new(), 0);
        loop {
            // Leases that earlier leaders granted may still be valid. They count from the moment when this
            // node knows that it leads.
            let is_new =
                |status: &consensus::Status| status.role == consensus::Role::Leader && status.term != led;
            // One that has just been deposed has yet to resign.
            let leads =
                statuses.borrow().role == consensus::Role::Leader || self.leader.borrow().has_proved();
            tokio::select! {
                () = consensus.calm().tick(if leads { CHECK_INTERVAL } else { FOLLOWER_INTERVAL }) => {}
                Ok(_) = statuses.wait_for(is_new) => {}
            }
            let status = statuses.borrow().clone();
            if status.role == consensus::Role::Stopped {
                let why = status.failure.unwrap_or_else(|| "its metadata are kept no more".into());
                let file = consensus::file_in(&self.dir);
                return self.state.fail(format!(
                    "cannot go on as a member of the cluster (its file: {}): {why}",
                    file.display()
                ));
            }
            if status.role != consensus::Role::Leader {
                self.leader.borrow_mut().resign();
                continue;
            }
            led = status.term;
            self.leader.borrow_mut().lead(led);
            self.leader.borrow_mut().want_leases_of(self.configured_lease_ms());
            while proving.try_join_next().is_some() {}
            let asked_ns = self.now_ns();
            // Ticks are up to a millisecond early or late.
            let pause = self.state.cluster.stretched(OVERLAP_DELAY) - CHECK_INTERVAL / 2;
            let is_soon = !proving.is_empty() && Duration::from_nanos(asked_ns - latest_ns) < pause;
            // Calm ticks are as far apart as proofs, so none may be left out for being slightly early.
            let is_due = consensus.calm().is_on() || self.leader.borrow().is_to_prove(asked_ns);
            if is_soon || !is_due {
                continue;
            }
            latest_ns = asked_ns;
            if self.leader.borrow().has_proved() {
                let (this, consensus) = (Rc::clone(&self), consensus.clone());
                proving.spawn_local(erased(async move {
                    // Such a proof does not show what earlier leaders have committed, so it is never a term's first.
                    if consensus.confirm_term().await == Some(led) {
                        this.leader.borrow_mut().proved(led, asked_ns, &this.map(), this.now_ns());
                    }
                }));
            } else if consensus.confirm_quorum().await.is_ok() {
                // First, this node must know what was agreed on under earlier leaders. It may have lost one
                // election and won another meanwhile.
                let term = consensus.status().borrow().term;
                self.leader.borrow_mut().proved(term, asked_ns, &self.map(), self.now_ns());
            }
        }
    }

    /// Makes the changes that this node wants as the leader.
    pub(super) async fn propose_plan(self: Rc<Self>) {
        let Some(consensus) = self.consensus() else { return };
        let mut statuses = consensus.status();
        loop {
            if statuses.wait_for(|status| status.role == consensus::Role::Leader).await.is_err() {
                return;
            }
            consensus.calm().tick(CHECK_INTERVAL).await;
            if self.leader.borrow().has_proved() {
                self.look_after_members(&consensus).await;
            }
        }
    }

    async fn look_after_members(&self, consensus: &Consensus) {
        let map = consensus.metadata().borrow().clone();
        let peers = self.links.peers().into_iter();
        let is_known = |peer: &Peer| {
            map.members.get(&peer.node).is_some_and(|member| member.incarnation == peer.incarnation)
        };
        let running = peers.filter(is_known).map(|peer| peer.node).collect();
        let down = map.members.iter().filter(|(_, member)| member.standing == Standing::Down);
        let refusing = down.filter(|(_, member)| self.links.refuses(member));
        self.leader.borrow_mut().note_processes(running, refusing.map(|(node, _)| *node).collect());
        let delay_ns = self.state.config.int(id::CLUSTER_REBUILD_DELAY) as u64 * 1_000_000_000;
        self.leader
            .borrow_mut()
            .delay_rebuilds(delay_ns, self.state.cluster.borrowed.borrowers(self.now_ns()));
        self.leader.borrow_mut().wait_for_absent(self.state.absence_timeout_s());
        let changes = self.leader.borrow_mut().wants(&map, self.now_ns());
        for change in &changes {
            match change {
                Change::Down(node) => {
                    tracing::warn!("node {} is marked down: no heartbeat", map.name(*node));
                }
                Change::Up { node, .. } => tracing::info!("node {} is back", map.name(*node)),
                Change::Leave(node) => {
                    tracing::info!("node {} is gone for good: another one has its address", map.name(*node));
                }
                _ => {}
            }
        }
        if !changes.is_empty()
            && let Err(error) = self.propose_here(Change::Several(changes)).await
        {
            return tracing::debug!("a change was not made: {error}");
        }
        match consensus.adjust_voters(|node| self.leader.borrow().has_heard_of(node, self.now_ns())).await {
            Ok(Some(voters)) => {
                let names: Vec<String> = voters.iter().map(|node| self.map().name(*node)).collect();
                tracing::info!("the voters are: {}", names.join(", "));
            }
            Ok(None) => {}
            Err(error) => tracing::debug!("the voters were not changed: {error}"),
        }
        let learners = consensus.status().borrow().learners.clone();
        let stranger = self.leader.borrow_mut().stranger(&map, &learners, self.now_ns());
        if let Some(node) = stranger
            && let Err(error) = consensus.remove(node).await
        {
            tracing::debug!("node {node:016x} was not removed from the group: {error}");
        }
    }
}
