//! Members that are back without their `dir`.
//!
//! One that has `join` asks to be let in. But the founder mostly has none, and cannot tell that it has ever had a cluster: alone, it
//! would grant the locks that the cluster holds. So the members keep calling at the address of one that is missing, and tell a new
//! node there to join them. And a node that starts empty and alone listens for such a call before it serves its first request.

use super::{Failure, Membership, POLL_INTERVAL, decode, encode, kind};
use crate::cluster::consensus::Consensus;
use crate::cluster::link::LinkError;
use crate::cluster::metadata::{Member, NodeId};
use crate::cluster::returning;
use crate::ordered::VecSet;
use crate::persistence::{aside, start, stop};
use crate::process::until_due;
use crate::transport::HANDSHAKE_TIMEOUT;
use crate::transport::control::{self, ANSWER_TIMEOUT};
use crate::transport::names::{self, Host};
use crate::worker::tasks::{erased, spawn_local};
use crossbeam::sync::WaitGroup;
use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{sleep, timeout};

/// How often a member looks for others that are missing, and calls at an address where it has found a process.
const LOOK_INTERVAL: Duration = Duration::from_millis(500);
/// How often it asks for a link to one whose port is closed. `state/cluster/dialing.rs` lets every other attempt through.
const CALL_INTERVAL: Duration = Duration::from_millis(25);
/// How long a new node listens for a call. That covers several of them, but proves nothing: the members may be down or cut off.
const LISTENING_TIME: Duration = Duration::from_millis(200);
/// A node admits no stranger while it is joining, so this many refusals are not logged.
const USUAL_REFUSALS: u64 = 10;

/// The state of both sides.
#[derive(Default)]
pub(super) struct Wiped {
    /// Whether this node has started alone, and without keys. An operator who wants a former member to be a single node leaves it its files.
    has_started_empty: Cell<bool>,
    /// Whether a node has connected that may be a member of a cluster.
    pub(super) is_called: Cell<bool>,
    /// Held while this node listens for a call.
    listening: Arc<Mutex<()>>,
    /// Held while the leader gives up a disk, or two could each be given up because there is the other.
    pub(super) giving_up: Mutex<()>,
}

impl Membership {
    /// Begins as a node without a cluster and without `join`. Its workers start once `workers_wait` is dropped.
    pub(super) fn begin_alone(self: &Rc<Self>, workers_wait: Option<WaitGroup>) {
        self.wiped.has_started_empty.set(self.state.keyspace.is_empty());
        let Some(workers_wait) = workers_wait else { return };
        let (this, listening) = (Rc::clone(self), Arc::clone(&self.wiped.listening).try_lock_owned());
        spawn_local(async move {
            sleep(LISTENING_TIME).await;
            // A member finds out with its first connection that another node is here, and says more with its second.
            let is_decided = async {
                while this.wiped.is_called.get() && !this.state.cluster.is_on() {
                    sleep(POLL_INTERVAL).await;
                }
            };
            let _ = timeout(HANDSHAKE_TIMEOUT, is_decided).await;
            drop((listening, workers_wait));
        });
    }

    /// Waits until this node may found a cluster for one that wants to join it, and which is therefore no caller.
    pub(super) async fn finish_listening(&self) {
        self.wiped.is_called.set(false);
        drop(self.wiped.listening.lock().await);
    }

    /// Answers a member that misses another one at this node's address.
    pub(super) async fn rejoin(self: &Rc<Self>, payload: &[u8]) -> Result<Vec<u8>, Failure> {
        let (seeds, is_at_work): (Vec<String>, bool) = decode(payload)?;
        let _alone = self.founding.lock().await;
        if self.state.cluster.is_on() {
            return Ok(Vec::new());
        }
        if !self.wiped.has_started_empty.get() || self.state.import.is_following() {
            self.wiped.is_called.set(false);
            return Err("it has started with keys of its own, or imports some".into());
        }
        let has_keys = !self.state.keyspace.is_empty();
        if has_keys && !is_at_work {
            return Err("it has got keys since its start, and this cluster does not serve".into());
        }
        if has_keys && self.state.keeps_data() {
            let (state, me) = (Arc::clone(&self.state), self.id());
            let keep = move || {
                stop::save_and_then(&state, || {
                    aside::snapshot_before_joining(&start::path(&state.config))?;
                    state.await_cluster(me);
                    Ok(())
                })
            };
            spawn_blocking(keep).await??;
        } else {
            self.state.await_cluster(self.id());
        }
        tracing::warn!(
            "a cluster misses a member at this node's address, so this node has lost its dir. It serves again once it has joined by {}. \
             To make it a single node instead, stop it, run CLUSTER FORGET for that member, and empty its dir",
            seeds.join(" or ")
        );
        self.note_seeds(seeds).inspect_err(|why| self.state.fail(why.clone()))?;
        self.join_by_seeds();
        Ok(Vec::new())
    }

    /// Calls at the addresses of missing members, for ever.
    pub(super) async fn find_wiped(self: Rc<Self>) {
        let Some(consensus) = self.consensus() else { return };
        let (mut status, mut calling, mut called) = (consensus.status(), JoinSet::new(), VecSet::new());
        loop {
            let leader = status.borrow().leader;
            tokio::select! {
                () = sleep(until_due(LOOK_INTERVAL)) => {}
                () = self.links.any_ended() => {}
                Ok(_) = status.wait_for(|status| status.leader != leader) => {}
                Some(Ok(node)) = calling.join_next() => { called.remove(&node); }
            }
            for node in self.map().members.keys().copied() {
                if self.missed(&consensus, node).is_some() && called.insert(node) {
                    calling.spawn_local(erased(Rc::clone(&self).keep_calling(consensus.clone(), node)));
                }
            }
        }
    }

    /// The member `node`, if it is up to this one to call at its address: the leader does, and all do that lack one.
    fn missed(&self, consensus: &Consensus, node: NodeId) -> Option<Member> {
        let peers = self.links.peers();
        let is_there = |node: NodeId| node == self.id() || peers.iter().any(|peer| peer.node == node);
        let is_led =
            consensus.status().borrow().leader.is_some_and(|leader| leader != self.id() && is_there(leader));
        let is_missed = !is_led && !is_there(node) && !self.is_leaving.get();
        is_missed.then(|| self.map().members.get(&node).cloned()).flatten()
    }

    /// Calls at the address of `node` while it is missed, and returns it.
    async fn keep_calling(self: Rc<Self>, consensus: Consensus, node: NodeId) -> NodeId {
        let mut refusals = 0;
        while let Some(member) = self.missed(&consensus, node) {
            let error = self.links.link(&member.cluster_address(), Some(node)).await.err();
            let pause = match error.as_ref().and_then(control::cause_of) {
                None | Some(LinkError::Io(_) | LinkError::Ended) => CALL_INTERVAL,
                // A node without the cluster's key proves no more than that it is another one.
                Some(LinkError::OtherNode { .. } | LinkError::WrongSecret | LinkError::NoSecret { .. })
                    if !returning::has_successor(&self.map(), node) =>
                {
                    if let Err(why) = self.call_stranger(&member).await {
                        refusals += 1;
                        if refusals == USUAL_REFUSALS + 1 {
                            tracing::warn!(
                                "another node has the address of node {}, and does not join: {why}",
                                member.name()
                            );
                        }
                    }
                    LOOK_INTERVAL
                }
                Some(_) => LOOK_INTERVAL,
            };
            sleep(pause).await;
        }
        node
    }

    /// Tells the node at the address of `member` to join, if it has no cluster.
    async fn call_stranger(&self, member: &Member) -> Result<(), Failure> {
        let called = names::resolve(Host::Server, &member.host, member.cluster_port).await?;
        let link = self.connect_as_stranger(&member.cluster_address()).await?;
        let (map, sender) = (self.map(), link.sender());
        match link.peer().cluster {
            0 => {}
            cluster if cluster == map.cluster => return Ok(()),
            cluster => return Err(format!("it belongs to another cluster, {cluster:016x}").into()),
        }
        let seeds =
            Vec::from_iter(map.members.values().filter(|other| other.id != member.id).map(Member::seed));
        let question = encode(&(seeds, self.state.cluster.has_lease()))?;
        // It has not proved what this node requires of others, so it may ask nothing here.
        spawn_local(link.run(|sender, frame| sender.refuse(frame.id, "not on this link")));
        let answer = timeout(ANSWER_TIMEOUT, sender.request(kind::REJOIN, &question)).await;
        sender.close();
        // Whoever has an earlier address of its name is not its successor. The call itself could not wait for a slow lookup.
        let is_successor =
            names::look_up(&member.host).await?.iter().any(|ip| called.iter().any(|at| at.ip() == *ip));
        if is_successor && self.leader.borrow().has_proved() && !self.map().is_up(member.id) {
            self.give_up_disk(member).await?;
        }
        Ok(answer?.map(drop)?)
    }
}
