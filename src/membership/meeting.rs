//! CLUSTER MEET: brings two running nodes into one cluster.
//!
//! The node that got the command asks the other about itself, and decides which of them joins: the other if it can, else
//! this one. Only a node that has no cluster and no keys can. It joins as if `join` had named its partner, so the same
//! rules decide who is admitted. Until it is, a file names that partner, so that a restart does not leave it half joined.

use super::{Failure, Membership, POLL_INTERVAL, decode, encode, kind};
use crate::cluster::link::{Identity, Link, LinkError, Sender};
use crate::config::id;
use crate::os;
use crate::persistence::{aside, file, start};
use crate::state::cluster::Meeting;
use crate::state::keyspace::Held;
use crate::text::address::Address;
use crate::transport::control::ANSWER_TIMEOUT;
use crate::transport::names::{self, Host};
use crate::transport::{self, HANDSHAKE_TIMEOUT, Purpose};
use crate::worker::tasks::spawn_local;
use serde::{Deserialize, Serialize};
use std::io::{ErrorKind, Write};
use std::rc::Rc;
use std::time::Duration;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

/// How long a client waits for a node to be admitted, and for the whole command.
const JOIN_TIMEOUT: Duration = Duration::from_secs(15);
const MEET_TIMEOUT: Duration = Duration::from_secs(30);

/// The file in `dir` with the nodes by which CLUSTER MEET has asked this one to join, one to a line.
const SEEDS_FILE: &str = "shoal-cluster.seeds";

/// What a node tells about itself.
#[derive(Serialize, Deserialize)]
pub(super) struct Profile {
    /// Why it cannot join a cluster, as the rest of a sentence about it.
    obstacle: Option<String>,
    databases: usize,
    /// The device and inode of its `dir`.
    dir: Option<(u64, u64)>,
}

impl Membership {
    /// Carries out the CLUSTER MEETs of clients, one after the other.
    pub(super) async fn meet_for_admins(self: Rc<Self>) {
        loop {
            for Meeting { seed, done } in self.state.cluster.meetings.receive().await {
                done(match timeout(MEET_TIMEOUT, self.meet(&seed)).await {
                    Ok(met) => met.map_err(|why| why.to_string()),
                    Err(_) => Err(format!("cannot meet {seed}: it does not answer")),
                });
            }
        }
    }

    /// Takes up the meetings of an earlier process that has begun to join.
    pub(super) fn recall_meetings(&self) -> Result<(), String> {
        let path = self.dir.join(SEEDS_FILE);
        match std::fs::read_to_string(&path) {
            Ok(seeds) => self.met.borrow_mut().extend(seeds.lines().map(String::from)),
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) => return Err(format!("cannot read {}: {error}", path.display())),
        }
        Ok(())
    }

    /// Adds to the nodes by which this one is to join.
    pub(super) fn note_seeds(&self, mut more: Vec<String>) -> Result<(), String> {
        let (mut seeds, path) = (self.met.borrow_mut(), self.dir.join(SEEDS_FILE));
        more.retain(|seed| !seeds.contains(seed));
        seeds.extend(more);
        file::replace(&path, |file| writeln!(file, "{}", seeds.join("\n")))
            .map_err(|error| format!("cannot write {}: {error}", path.display()))
    }

    /// Begins to join by those nodes.
    pub(super) fn join_by_seeds(self: &Rc<Self>) {
        let this = Rc::clone(self);
        spawn_local(async move {
            this.join(&[]).await;
            this.forget_meetings();
        });
    }

    /// Removes the file of seeds, as this node is a member now, or alone.
    pub(super) fn forget_meetings(&self) {
        let path = self.dir.join(SEEDS_FILE);
        if path.exists() {
            file::discard(&path);
        }
    }

    async fn meet(self: &Rc<Self>, seed: &str) -> Result<(), Failure> {
        let client_address = client_address(seed);
        let found = names::resolve_address(Host::Server, client_address)
            .await
            .ok()
            .and_then(|found| found.first().copied());
        let ip = found.ok_or_else(|| format!("Invalid node address specified: {client_address}"))?.ip();
        let map = self.map();
        let mut members = map.members.values().filter(|member| map.is_up(member.id));
        if members.any(|member| member.address() == client_address) {
            return Ok(());
        }
        let met = self.meet_at(seed, ip.is_loopback()).await;
        met.map_err(|why| format!("cannot meet {client_address}: {why}").into())
    }

    /// Meets the node that `seed` names, which `is_near` if it runs on this machine.
    async fn meet_at(self: &Rc<Self>, seed: &str, is_near: bool) -> Result<(), Failure> {
        if self.state.cluster.port() == 0 {
            return Err("this node does not listen on a cluster-port".into());
        }
        let (address, hint) = self.find(seed).await?;
        let link = match self.connect_as_stranger(&address).await {
            Ok(link) => link,
            Err(LinkError::Itself) => return Ok(()),
            Err(error) => return Err(format!("{address}: {error}{hint}").into()),
        };
        let sender = link.sender();
        // It has not proved what this node requires of others, so it may ask nothing here.
        spawn_local(link.run(|sender, frame| sender.refuse(frame.id, "not on this link")));
        let met =
            timeout(JOIN_TIMEOUT + ANSWER_TIMEOUT, self.negotiate(&sender, seed, &address, is_near)).await;
        sender.close();
        met.unwrap_or_else(|_| Err("it does not answer".into()))
    }

    /// Connects to a node that knows no key of this cluster. It admits this one as it would any that wants to join it.
    pub(super) async fn connect_as_stranger(&self, address: &str) -> Result<Link, LinkError> {
        let own = transport::identity(&self.state).expect("a node has an identity before it asks or answers");
        let me = Identity { cluster: 0, key: 0, ..own };
        let connecting = transport::connect(&self.state, address, None, Purpose::Control, &me);
        timeout(self.state.cluster.stretched(HANDSHAKE_TIMEOUT), connecting)
            .await
            .unwrap_or(Err(LinkError::Timeout))
    }

    /// Has the node at the other end of `link`, which listens at `address`, join this one, or joins it.
    async fn negotiate(
        self: &Rc<Self>,
        link: &Sender,
        seed: &str,
        address: &str,
        is_near: bool,
    ) -> Result<(), Failure> {
        let peer = *link.peer();
        if peer.cluster != 0 && peer.cluster == self.cluster_id() {
            // A node knows its cluster before it is admitted.
            let are_members = async {
                while ![self.id(), peer.node].iter().all(|node| self.map().members.contains_key(node)) {
                    sleep(POLL_INTERVAL).await;
                }
            };
            let why = "one of the two is still waiting to be admitted; its CLUSTER STATUS says why";
            return timeout(JOIN_TIMEOUT, are_members).await.map_err(|_| why.into());
        }
        let own = self.profile().await;
        let theirs: Profile = decode(&link.request(kind::INTRODUCE, &[]).await?)?;
        if let (Some(that), Some(this)) = (&theirs.obstacle, &own.obstacle) {
            return Err(format!("that node {that}, and this node {this}; one must be empty and alone").into());
        }
        if theirs.databases != own.databases {
            return Err(
                format!("that node has {} databases, this one {}", theirs.databases, own.databases).into()
            );
        }
        if is_near && own.dir.is_some() && theirs.dir == own.dir {
            return Err("both nodes have the same `dir`, and each needs its own".into());
        }
        let is_waiting = self.state.cluster.is_on() && self.cluster_id() == 0;
        if theirs.obstacle.is_some() || is_waiting {
            return self.join_running(seed).await.map(drop).map_err(|why| format!("this node {why}").into());
        }
        if self.state.cluster.is_on() && !self.state.cluster.has_lease() {
            return Err("this node cannot reach a leader with a quorum: see CLUSTER STATUS".into());
        }
        let me = self.me.borrow().clone();
        let is_announced = !self.state.config.text(id::CLUSTER_ANNOUNCE_IP).is_empty();
        let host =
            if is_announced { me.host } else { self.own_address(Host::Server, address).await?.to_string() };
        let answer =
            link.request(kind::INVITE, &encode(&format!("{host}:{}@{}", me.port, me.cluster_port))?).await?;
        match decode::<Result<u64, String>>(&answer)? {
            Ok(cluster) if cluster == self.cluster_id() => Ok(()),
            Ok(cluster) => Err(format!("that node has joined cluster {cluster:016x} meanwhile").into()),
            Err(why) => Err(format!("that node {why}").into()),
        }
    }

    /// The identifier of this node's cluster; 0 if it has none.
    fn cluster_id(&self) -> u64 {
        self.state.cluster.identity().map_or(0, |identity| identity.cluster)
    }

    /// What this node tells about itself.
    pub(super) async fn profile(&self) -> Profile {
        Profile {
            obstacle: self.hold_if_free().await.err(),
            databases: self.state.keyspace.databases(),
            dir: os::file_id(&self.dir).ok(),
        }
    }

    /// Locks all partitions if this node can join a cluster, else tells why it cannot.
    async fn hold_if_free(&self) -> Result<Held<'_>, String> {
        let state = &*self.state;
        let until_ns = self.now_ns() + HANDSHAKE_TIMEOUT.as_nanos() as u64;
        loop {
            if let cluster @ 1.. = self.cluster_id() {
                return Err(format!("is a member of cluster {cluster:016x}"));
            }
            if state.import.is_following() {
                return Err("imports from another server (REPLICAOF)".into());
            }
            if let Some(held) =
                state.keyspace.try_enter_all(0..=u8::MAX).filter(|_| !state.scripts.is_running())
            {
                let keys: usize = held.iter().flat_map(|(_, own)| own.dbs.iter()).map(|db| db.len()).sum();
                return if keys == 0 {
                    Ok(held)
                } else {
                    Err(format!("holds keys ({keys}), which joining would drop"))
                };
            }
            if self.now_ns() > until_ns {
                return Err("is busy".into());
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Answers the invitation of another node, with the cluster that this one has joined.
    pub(super) async fn invited(self: &Rc<Self>, payload: &[u8]) -> Result<Vec<u8>, Failure> {
        let seed: String = decode(payload)?;
        encode(&self.join_running(&seed).await)
    }

    /// Joins the cluster of `seed`, and returns its identifier. An error is the rest of a sentence about this node.
    async fn join_running(self: &Rc<Self>, seed: &str) -> Result<u64, String> {
        let cluster = &self.state.cluster;
        // Until it is admitted, a node serves nothing. So it stays alone if it cannot even connect.
        let reached = async {
            // A lookup may take longer than an attempt to connect.
            names::look_up(Address::host_of(client_address(seed))).await?;
            Ok::<_, Failure>(self.links.link(&self.find(seed).await?.0, None).await?)
        };
        reached.await.map_err(|why| format!("cannot connect to {seed}: {why}"))?;
        {
            let _alone = self.founding.lock().await;
            if !cluster.is_on() {
                drop(self.hold_if_free().await?);
                // The node has no keys, but its snapshot may. A log that it has not loaded is kept when it is replaced.
                let path = start::path(&self.state.config);
                let kept = spawn_blocking(move || aside::snapshot_before_joining(&path)).await;
                kept.map_err(|panic| panic.to_string())??;
            }
            let _held = self.hold_if_free().await?;
            self.note_seeds(vec![seed.into()])?;
            if !cluster.is_on() {
                tracing::info!("CLUSTER MEET: this node serves requests again once it has joined by {seed}");
                self.state.await_cluster(self.id());
                self.join_by_seeds();
            }
        }
        let serves = async {
            cluster.settled(1).await;
            while !cluster.has_lease() {
                sleep(POLL_INTERVAL).await;
            }
        };
        timeout(JOIN_TIMEOUT, serves).await.map(|()| self.cluster_id()).map_err(|_| {
            let why = cluster.contact.search().map_or_else(|| cluster.contact.refusal(), |search| search.why);
            format!("has not been admitted so far ({why}); it goes on trying, and serves nothing until then")
        })
    }
}

/// The address of a `seed`, without the cluster port that may follow it.
fn client_address(seed: &str) -> &str {
    seed.split_once('@').map_or(seed, |(address, _)| address)
}
