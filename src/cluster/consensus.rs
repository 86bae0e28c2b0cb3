//! The Raft group that agrees on the [`Metadata`]: the library, its store and its elections, behind one
//! handle.
//!
//! `openraft` decides, [`disk`] stores, [`machine`] applies, [`election`] replaces the library's election
//! timer, and a [`Transport`] carries messages. A [`Consensus`] lives on the tokio runtime it was opened on.
//! Only its file has its own thread, so a slow disk never blocks the runtime.
//!
//! Guarantees to callers:
//! - A change for which [`Consensus::propose`] returned an outcome is committed, and never lost while a
//!   quorum of the voters' files survives. Without one, the rest can go on by [`forcing`]. A quorum of
//!   earlier files loses it too: see [`fork`].
//! - [`ProposeError::NotLeader`] means that the change will never happen; [`ProposeError::Unknown`] that it
//!   may have happened or may still happen, so it must be harmless to propose a change twice.
//! - When [`Consensus::confirm_quorum`] returns `Ok`, this node was the leader at some moment after the call.
//! - [`Consensus::confirm_term`] guarantees the same about leadership only, and does not wait for a disk.
//! - Membership changes return whether they are done. Any error other than [`ProposeError::Refused`] leaves
//!   this open; [`Status::voters`] and [`Status::learners`] tell. They may be repeated.
//! - [`Status::leader`] is a hint. A node that was restarted or isolated may believe for a while that it
//!   leads.
//!
//! A node whose file was lost must never be opened under its old identifier, since it could vote twice in one
//! term. It needs a new identifier instead.

mod calm;
mod disk;
mod election;
mod error;
mod forcing;
mod fork;
mod log;
mod machine;
mod network;
#[cfg(test)]
mod tests;
mod timeouts;
mod voters;
mod wire;

pub use disk::{FILE_NAME, Owner, file_in};
pub use disk::{forget_log, probe};
pub(crate) use error::ConfirmError;
pub use error::{ProposeError, StoreError};
pub use forcing::Progress;
pub use network::Transport;
pub use timeouts::transfer_time;
pub use voters::Voters;

use crate::metadata::{Change, Metadata, NodeId, Outcome};
use calm::Calm;
use disk::{Disk, Write};
use election::{Electorate, Pulse, Watchman};
use log::Log;
use machine::Machine;
use network::Network;
use openraft::error::{ChangeMembershipError, CheckIsLeaderError, ClientWriteError, RaftError};
use openraft::{BasicNode, ChangeMembers, Raft, RaftMetrics, ServerState, Snapshot, SnapshotPolicy};
use shoal_base::ordered::{CollectTree, VecSet};
use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;
use timeouts::Timeouts;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use wire::{
    APPEND, Install, Mark, PRE_VOTE, PROOF, PreVote, Proposal, SNAPSHOT, Types, VOTE, decode, encode,
};

/// Timeouts and limits of the group, the same on all members. Those of elections grow with the length of leases.
#[derive(Clone, Debug)]
pub struct Config {
    /// A leader sends a message at least every one and a half of these intervals, unless the cluster is calm.
    pub(crate) heartbeat_ms: u64,
    /// A member that hears from no leader for this long asks for an election once it is its turn, at the latest
    /// after [`Config::election_max_ms`]. Must be more than twice the heartbeat.
    pub(crate) election_min_ms: u64,
    /// See [`Config::election_min_ms`].
    pub(crate) election_max_ms: u64,
    /// How long to wait for a proposal or a membership change, besides the time that it travels.
    pub(crate) propose_ms: u64,
    /// A snapshot is made after this many entries, each of which may have a few hundred kilobytes. A fourth as
    /// many older ones are kept for members that lag behind.
    pub(crate) snapshot_after: u64,
}

impl Default for Config {
    fn default() -> Self {
        Config {
            heartbeat_ms: 75,
            election_min_ms: 300,
            election_max_ms: 600,
            propose_ms: 5000,
            snapshot_after: 250,
        }
    }
}

/// A member's role in the group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Role {
    /// The member has the log but no vote.
    #[default]
    Learner,
    /// The member follows a leader.
    Follower,
    /// The member is a candidate in an election.
    Candidate,
    /// The member leads, or believes that it does.
    Leader,
    /// The member has stopped, after a failure or on request.
    Stopped,
}

/// The state of the group, as this member sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Status {
    /// This member's role.
    pub role: Role,
    /// The current term.
    pub term: u64,
    /// The leader, as far as is known; not this member if no quorum has followed it for
    /// [`Config::election_max_ms`].
    pub leader: Option<NodeId>,
    /// The voters; during a membership change, both old and new ones.
    pub voters: VecSet<NodeId>,
    /// Whether a membership change is in progress. Until it is done, a quorum of the old voters and a quorum
    /// of the new ones are needed.
    pub is_joint: bool,
    /// The members that have the log but no vote.
    pub learners: VecSet<NodeId>,
    /// The index of the last entry in this member's log.
    pub last_log: Option<u64>,
    /// The index of the last entry applied to the metadata.
    pub applied: Option<u64>,
    /// The failure that stopped this member, if any.
    pub failure: Option<String>,
}

impl Status {
    /// `followed` tells whether a quorum has recently followed this member.
    fn of(now: &RaftMetrics<NodeId, BasicNode>, followed: bool, log: &Log) -> Status {
        let membership = now.membership_config.membership();
        let role = match now.state {
            ServerState::Learner => Role::Learner,
            ServerState::Follower => Role::Follower,
            ServerState::Candidate => Role::Candidate,
            ServerState::Leader => Role::Leader,
            ServerState::Shutdown => Role::Stopped,
        };
        let failure = match &now.running_state {
            Ok(()) | Err(openraft::error::Fatal::Stopped) => None,
            Err(fatal) => Some(log.explain(fatal)),
        };
        Status {
            role,
            term: now.current_term,
            leader: now
                .current_leader
                .filter(|leader| *leader != now.id || (role == Role::Leader && followed)),
            voters: membership.voter_ids().collect(),
            is_joint: membership.get_joint_config().len() > 1,
            learners: membership.learner_ids().collect(),
            last_log: now.last_log_index,
            applied: now.last_applied.map(|id| id.index),
            failure,
        }
    }
}

/// Whether frames of this kind are meant for [`Consensus::handle`].
pub fn is_own_kind(kind: u8) -> bool {
    matches!(kind, PRE_VOTE | VOTE | PROOF | APPEND | SNAPSHOT)
}

/// The member that owns the file in `directory`; `None` if there is no file, or a blank one. The file must not be open.
pub fn owner(directory: &Path) -> Result<Option<Owner>, StoreError> {
    disk::owner(directory)
}

/// The metadata in the file in `directory`, with changes that may not be committed. The file must not be open.
pub fn stored_metadata(directory: &Path) -> Result<Metadata, StoreError> {
    disk::metadata(directory)
}

/// Removes the file in `directory`, if there is one; it must not be open. Its node is gone for good, and its
/// identifier must not be used again in its cluster.
pub fn erase(directory: &Path) -> Result<(), StoreError> {
    let path = disk::file_in(directory);
    match std::fs::remove_file(&path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(StoreError::at(&path, &error)),
        _ => Ok(()),
    }
}

/// The handle of the Raft group on this node. Cheap to clone.
#[derive(Clone)]
pub struct Consensus {
    inner: Arc<Inner>,
}

struct Inner {
    me: NodeId,
    timeouts: Timeouts,
    raft: Raft<Types>,
    log: Log,
    /// The last entry of an earlier process, if this one leads on in its term.
    inherited: Option<openraft::LogId<NodeId>>,
    disk: Disk,
    pulse: Pulse,
    metadata: watch::Receiver<Arc<Metadata>>,
    status: watch::Receiver<Status>,
    /// See [`Consensus::forked`].
    has_forked: watch::Sender<bool>,
    /// Allows one membership change at a time.
    changing: tokio::sync::Mutex<()>,
    watchman: tokio::task::AbortHandle,
    /// See [`Electorate::confirm`].
    confirm: Box<dyn Fn() -> Confirming + Send + Sync>,
}

/// Resolves to the term in which this member leads, once that is proved.
type Confirming = Pin<Box<dyn Future<Output = Option<u64>> + Send>>;

impl Drop for Inner {
    fn drop(&mut self) {
        self.watchman.abort();
    }
}

impl Consensus {
    /// Opens the group's file in `directory` for `me`, or creates it, and joins the group. The contents of
    /// the file are in [`Consensus::metadata`] at once. The cluster identifier 0 means unknown, and matches
    /// any file of that node.
    pub async fn open(
        directory: &Path,
        me: Owner,
        config: Config,
        transport: impl Transport,
    ) -> Result<Consensus, StoreError> {
        let settings = settings(&config)?;
        let (disk, contents) = Disk::open(directory, me).await?;
        Consensus::start(disk, contents, directory, me.node, config, settings, transport).await
    }

    async fn start(
        disk: Disk,
        mut contents: disk::Contents,
        directory: &Path,
        me: NodeId,
        config: Config,
        settings: openraft::Config,
        transport: impl Transport,
    ) -> Result<Consensus, StoreError> {
        // The library would let a restarted leader lead on in its term. But its last entries may have been committed
        // without it knowing: it has to be elected again, if it can be.
        let led = contents.vote.filter(|vote| vote.committed && vote.leader_id().voted_for() == Some(me));
        let leads_on = led.is_some() && is_giving_up_vote(&contents, me);
        if let Some(vote) = led.filter(|_| !leads_on) {
            contents.vote = Some(openraft::Vote::new(vote.leader_id().term, me));
        }
        let machine = Machine::new(disk.clone(), &mut contents);
        let machine = machine.map_err(|error| StoreError::at(&disk::file_in(directory), &error))?;
        let log = Log::new(disk.clone(), &mut contents, machine.kept());
        let inherited = log.last().filter(|_| leads_on);
        let metadata = machine.watch();
        let timeouts = Timeouts::new(config);
        let network = Network { transport: transport.clone(), timeouts: timeouts.clone() };
        let raft = Raft::new(me, Arc::new(settings), network, log.clone(), machine).await;
        let raft = raft.map_err(|error| StoreError::Raft(error.to_string()))?;
        let pulse = Pulse::new();
        if led.is_some() {
            pulse.stop();
        }
        let (told, status) = watch::channel(Status::of(&raft.metrics().borrow().clone(), false, &log));
        let electorate = Electorate {
            me,
            raft: raft.clone(),
            log: log.clone(),
            timeouts: timeouts.clone(),
            proofs: Arc::default(),
            transport,
        };
        let asked = electorate.clone();
        let confirm = Box::new(move || -> Confirming {
            let asked = asked.clone();
            Box::pin(async move { asked.confirm().await })
        });
        let watchman = Watchman { electorate, pulse: pulse.clone(), status: told };
        let watchman = tokio::spawn(watchman.run()).abort_handle();
        let changing = tokio::sync::Mutex::new(());
        let inner = Inner {
            me,
            timeouts,
            raft,
            log,
            inherited,
            disk,
            pulse,
            metadata,
            status,
            has_forked: watch::Sender::new(false),
            changing,
            watchman,
            confirm,
        };
        Ok(Consensus { inner: Arc::new(inner) })
    }

    /// This node's identifier.
    pub(crate) fn me(&self) -> NodeId {
        self.inner.me
    }

    /// Adapts the timeouts to leases of `lease_ms`.
    pub fn fit_timeouts(&self, lease_ms: u64) {
        self.inner.timeouts.fit(lease_ms);
    }

    /// How long this member's periodic work may rest.
    pub fn calm(&self) -> &Calm {
        &self.inner.timeouts.calm
    }

    /// Watches the metadata, as far as this node knows it.
    pub fn metadata(&self) -> watch::Receiver<Arc<Metadata>> {
        self.inner.metadata.clone()
    }

    /// Watches the state of the group.
    pub fn status(&self) -> watch::Receiver<Status> {
        self.inner.status.clone()
    }

    /// Founds a group of this node alone, which other nodes reach at `address`. Refused if the node is
    /// already in a group.
    pub async fn initialise(&self, address: &str) -> Result<(), ProposeError> {
        let members: BTreeMap<_, _> = [(self.inner.me, BasicNode::new(address))].into_iter().collect_tree();
        match self.inner.raft.initialize(members).await {
            Ok(()) => Ok(()),
            Err(RaftError::APIError(_)) => {
                Err(ProposeError::Refused("this node is in a cluster already".into()))
            }
            Err(RaftError::Fatal(fatal)) => Err(ProposeError::Stopped(self.inner.log.explain(&fatal))),
        }
    }

    /// Records in the file which member it belongs to. The file of a founder has no cluster identifier until
    /// then.
    pub async fn name(&self, owner: Owner) -> io::Result<()> {
        self.inner.disk.write(vec![Write::owner(&owner)?]).await
    }

    /// Proposes a change, on the leader; returns its outcome once it is committed.
    pub async fn propose(&self, change: Change) -> Result<Outcome, ProposeError> {
        let (mark, limit) = (Mark::new(), self.inner.timeouts.agreement(change.size()));
        let proposal = Proposal { change, mark: mark.clone() };
        let written = timeout(limit, self.inner.raft.client_write(proposal)).await;
        let error = match written {
            Ok(Ok(written)) => {
                let nothing = || ProposeError::Unknown("committed without an outcome".into());
                return written.data.ok_or_else(nothing);
            }
            Ok(Err(error)) => error,
            Err(_) => return Err(ProposeError::Unknown("no answer in time".into())),
        };
        // The library returns the same error for a proposal it never accepted and for one that a new leader
        // truncated from this node's log; the latter may survive on other nodes.
        Err(match refusal(error, &self.inner.log) {
            ProposeError::NotLeader { .. } if mark.is_set() => {
                ProposeError::Unknown("another node has become the leader".into())
            }
            error if mark.is_set() => ProposeError::Unknown(error.to_string()),
            error => error,
        })
    }

    /// Proves that this node leads: if this returns `Ok`, the node was the leader, followed by a quorum, at
    /// some moment after the call, and everything committed before that moment is in its metadata. Takes at
    /// most [`Config::election_min_ms`].
    pub async fn confirm_quorum(&self) -> Result<(), ConfirmError> {
        let limit = Instant::now() + self.inner.timeouts.silence();
        loop {
            let confirmed = tokio::time::timeout_at(limit, self.inner.raft.ensure_linearizable()).await;
            let began = Instant::now();
            match confirmed {
                Ok(Ok(_)) if self.inner.raft.metrics().borrow().last_applied < self.inner.inherited => {}
                Ok(Ok(_)) => return Ok(()),
                Err(_) => return Err(ConfirmError::NoQuorum),
                Ok(Err(RaftError::APIError(CheckIsLeaderError::ForwardToLeader(to)))) => {
                    return Err(ConfirmError::NotLeader { leader: to.leader_id });
                }
                Ok(Err(RaftError::Fatal(_))) => return Err(ConfirmError::Stopped),
                Ok(Err(RaftError::APIError(CheckIsLeaderError::QuorumNotEnough(_)))) => {}
            }
            // An unreachable peer fails at once.
            let pause = Duration::from_millis(self.inner.timeouts.config.heartbeat_ms / 5);
            if began + pause >= limit {
                return Err(ConfirmError::NoQuorum);
            }
            tokio::time::sleep(pause).await;
        }
    }

    /// The term in which this node leads, if it is proved that no other node led until some moment after the
    /// call. Unlike [`Consensus::confirm_quorum`], this does not wait for a disk, and entries committed by
    /// earlier leaders may be missing from the metadata. Takes at most [`Config::election_min_ms`].
    pub async fn confirm_term(&self) -> Option<u64> {
        (self.inner.confirm)().await
    }

    /// Adds `node`, reached at `address`, as a member without a vote, or changes the address of an existing
    /// member. Only on the leader. Does not wait until the node has the log. Harmless if repeated.
    pub async fn add_learner(&self, node: NodeId, address: &str) -> Result<(), ProposeError> {
        let known = self.node(node);
        let node = [(node, BasicNode::new(address))].into_iter().collect_tree();
        match known {
            Some(known) if known.addr == address => Ok(()),
            Some(_) => self.change(ChangeMembers::SetNodes(node)).await,
            None => self.change(ChangeMembers::AddNodes(node)).await,
        }
    }

    /// Makes `voters` the voters: all of them must be learners or voters already. All other voters become
    /// learners. Only on the leader, which may remove itself. Harmless if repeated.
    #[cfg(test)]
    pub(crate) async fn set_voters(&self, voters: VecSet<NodeId>) -> Result<(), ProposeError> {
        self.change(ChangeMembers::ReplaceAllVoters(voters.into_iter().collect_tree())).await
    }

    /// Completes a change of voters that was left half done, for example by a leader that died. Only on the
    /// leader. Harmless if repeated.
    #[cfg(test)]
    pub(crate) async fn settle_voters(&self) -> Result<(), ProposeError> {
        // Without voters to add, this leaves exactly the new voters.
        self.change(ChangeMembers::AddVoterIds(Default::default())).await
    }

    /// Removes `node`, a voter or a learner, from the group. Its identifier must not be used again. Only on
    /// the leader. A leader that removes itself ends up as a learner, and the next leader must remove it.
    pub async fn remove(&self, node: NodeId) -> Result<(), ProposeError> {
        let stored = self.inner.raft.metrics().borrow().membership_config.clone();
        if stored.voter_ids().any(|voter| voter == node) {
            self.change(ChangeMembers::RemoveVoters([node].into_iter().collect_tree())).await?;
        }
        match self.node(node) {
            Some(_) => self.change(ChangeMembers::RemoveNodes([node].into_iter().collect_tree())).await,
            None => Ok(()),
        }
    }

    /// Reports that the process of `node` has closed its links to this node: if it was the leader, an
    /// election need not wait for the timeout.
    pub fn note_gone(&self, node: NodeId) {
        self.inner.pulse.end(node);
    }

    /// Reports whether answers of `leader` take too long to reach this node. If so, messages from it no longer
    /// keep this node from electing another leader.
    pub fn note_distance(&self, leader: NodeId, is_too_far: bool) {
        self.inner.pulse.note_distance(leader, is_too_far);
    }

    /// Answers a message from another member: a frame whose kind [belongs to the group](is_own_kind). An
    /// error is meant for the log, and to be sent back as a refusal.
    pub async fn handle(&self, kind: u8, payload: &[u8]) -> io::Result<Vec<u8>> {
        let raft = &self.inner.raft;
        match kind {
            PRE_VOTE => {
                let question: PreVote = decode(payload)?;
                let now = raft.metrics().borrow().clone();
                let Inner { log, pulse, timeouts, .. } = &*self.inner;
                encode(&election::approves(&question, &now, log, pulse, timeouts))
            }
            VOTE => {
                let request: openraft::raft::VoteRequest<NodeId> = decode(payload)?;
                let known = raft.metrics().borrow().vote;
                let silence = self.inner.timeouts.silence();
                let is_good = request.vote > known && request.last_log_id >= self.inner.log.last();
                if is_good && known.is_committed() && self.inner.pulse.is_to_stand(silence) {
                    // Otherwise the library would keep refusing for a while: see [`election`].
                    raft.trigger().elect().await.map_err(io::Error::other)?;
                }
                let answer = raft.vote(request).await.map_err(io::Error::other)?;
                if answer.vote_granted {
                    self.inner.pulse.vote();
                }
                encode(&answer)
            }
            PROOF => {
                let vote = decode(payload)?;
                let follows = self.inner.log.vote() <= Some(vote);
                if follows {
                    self.note_message(&vote);
                }
                encode(&follows)
            }
            APPEND => {
                let request: openraft::raft::AppendEntriesRequest<Types> = decode(payload)?;
                self.note_message(&request.vote);
                let entries = request.entries.iter().map(|entry| entry.log_id);
                self.check_history(&request.vote, request.prev_log_id.into_iter().chain(entries), None)?;
                let answer = raft.append_entries(request).await.map_err(io::Error::other)?;
                if !matches!(answer, openraft::raft::AppendEntriesResponse::HigherVote(_)) {
                    self.inner.pulse.refresh();
                }
                encode(&answer)
            }
            SNAPSHOT => {
                let Install { vote, meta, data } = decode(payload)?;
                self.note_message(&vote);
                // An unreadable snapshot would stop the whole group on this node.
                let map = wire::decode_metadata(&data)?;
                self.check_history(&vote, meta.last_log_id.into_iter(), Some(&map))?;
                let snapshot = Snapshot { meta, snapshot: Box::new(data) };
                let answer = raft.install_full_snapshot(vote, snapshot).await.map_err(io::Error::other)?;
                if answer.vote == vote {
                    self.inner.pulse.refresh();
                }
                encode(&answer)
            }
            kind => Err(io::Error::new(io::ErrorKind::InvalidInput, format!("kind {kind} is unknown"))),
        }
    }

    /// Records a message from the leader of `vote`. Called before the message is processed, which a slow disk
    /// may delay.
    fn note_message(&self, vote: &openraft::Vote<NodeId>) {
        if *vote >= self.inner.raft.metrics().borrow().vote {
            self.inner.pulse.beat(vote.leader_id().voted_for());
        }
    }

    /// Leaves the group and closes the file. Calls on other handles fail from then on.
    pub async fn shutdown(&self) {
        self.inner.watchman.abort();
        // An error means that the library had already stopped because of a panic.
        let _ = self.inner.raft.shutdown().await;
        self.inner.disk.stop().await;
    }

    /// The group's record of a member.
    fn node(&self, node: NodeId) -> Option<BasicNode> {
        let now = self.inner.raft.metrics().borrow().membership_config.clone();
        now.membership().get_node(&node).cloned()
    }

    async fn change(&self, change: ChangeMembers<NodeId, BasicNode>) -> Result<(), ProposeError> {
        self.change_alone(&self.inner.changing.lock().await, change).await
    }

    async fn change_alone(
        &self,
        _changing: &tokio::sync::MutexGuard<'_, ()>,
        change: ChangeMembers<NodeId, BasicNode>,
    ) -> Result<(), ProposeError> {
        match timeout(self.inner.timeouts.agreement(0), self.inner.raft.change_membership(change, true)).await
        {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(error)) => Err(refusal(error, &self.inner.log)),
            Err(_) => Err(ProposeError::Unknown("no answer in time".into())),
        }
    }
}

/// Whether the log takes the vote of `me` away, and the others may not know that yet. They then need its vote, which
/// their shorter logs do not get, and the library lets no member without a vote be a candidate.
fn is_giving_up_vote(contents: &disk::Contents, me: NodeId) -> bool {
    let mut open = contents.log.values().rev().take_while(|entry| Some(entry.log_id) > contents.committed);
    let last = open.find_map(|entry| match &entry.payload {
        openraft::EntryPayload::Membership(group) => Some(group),
        _ => None,
    });
    last.is_some_and(|group| group.voter_ids().all(|voter| voter != me))
}

fn refusal(error: RaftError<NodeId, ClientWriteError<NodeId, BasicNode>>, log: &Log) -> ProposeError {
    match error {
        RaftError::APIError(ClientWriteError::ForwardToLeader(to)) => {
            ProposeError::NotLeader { leader: to.leader_id }
        }
        RaftError::APIError(ClientWriteError::ChangeMembershipError(error)) => {
            let why = match error {
                ChangeMembershipError::InProgress(_) => "another change of the members is under way",
                ChangeMembershipError::EmptyMembership(_) => "no voter would be left",
                ChangeMembershipError::LearnerNotFound(_) => "a voter would not be a member",
            };
            ProposeError::Refused(why.into())
        }
        RaftError::Fatal(fatal) => ProposeError::Stopped(log.explain(&fatal)),
    }
}

/// The library's settings. Its own elections are off. Its lease, during which a voter refuses other
/// candidates, is as long as the time it waits for votes: see [`election`]. Its heartbeats are off, too: it takes
/// their interval for the time that an answer may take, and that must cover the longest round trip.
fn settings(config: &Config) -> Result<openraft::Config, StoreError> {
    if config.election_min_ms <= 2 * config.heartbeat_ms
        || config.heartbeat_ms == 0
        || config.election_max_ms < config.election_min_ms
    {
        return Err(StoreError::Config(format!(
            "a heartbeat of {} ms does not fit elections after {} to {} ms",
            config.heartbeat_ms, config.election_min_ms, config.election_max_ms
        )));
    }
    let settings = openraft::Config {
        cluster_name: "shoal".into(),
        heartbeat_interval: election::VOTE_TIMEOUT_MS - 2,
        election_timeout_min: election::VOTE_TIMEOUT_MS - 1,
        election_timeout_max: election::VOTE_TIMEOUT_MS,
        enable_elect: false,
        enable_heartbeat: false,
        max_payload_entries: 64,
        snapshot_policy: SnapshotPolicy::LogsSinceLast(config.snapshot_after.max(1)),
        replication_lag_threshold: config.snapshot_after.max(1) * 2,
        max_in_snapshot_log_to_keep: config.snapshot_after / 4,
        ..openraft::Config::default()
    };
    settings.validate().map_err(|error| StoreError::Config(error.to_string()))
}
