//! How a node joins a cluster, and how it returns to it in a new process.
//!
//! The node tells any member its address. Whoever passes this on to the leader first checks that it can connect there. Until
//! then, members reach the new process over the links that it has opened itself.

use super::{Failure, Membership, decode, directory, encode, kind};
use crate::cluster::consensus::{self, Consensus, FILE_NAME, Owner, ProposeError, StoreError};
use crate::cluster::joining::{Backup, BootstrapState, Prepared, Waiting, named, told};
use crate::cluster::link::LinkError;
use crate::cluster::metadata::{Change, Member, Metadata, NodeId, Outcome, Standing};
use crate::cluster::recovery;
use crate::config::id;
use crate::ordered::{ColdSort, VecMap, VecSet};
use crate::persistence::origin;
use crate::text::error_code::ErrorCode;
use crate::transport::control::ANSWER_TIMEOUT;
use crate::transport::names::{self, Host};
use crate::transport::{self, control};
use futures_util::StreamExt;
use futures_util::future::LocalBoxFuture;
use futures_util::stream::FuturesUnordered;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::rc::Rc;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// How often a node logs that it waits for its cluster.
const WAITING_LOG_INTERVAL: Duration = Duration::from_secs(5);
/// How often a node that finds no cluster to join repeats the same message.
const REPEATED_LOG_INTERVAL: Duration = Duration::from_secs(60);
/// How long a returning node waits for an answer before it also asks at the next address.
const HEDGE_DELAY: Duration = Duration::from_millis(500);

/// The result of an attempt to join.
enum Tried {
    Joined,
    /// The node that was asked waits for a cluster itself. The flag says whether all nodes on its own list
    /// wait, too.
    Waits(bool),
    /// This node has asked itself.
    Itself,
}

/// The requests by which a process asks to be admitted, by the names of their receivers. They outlast a round: a silent address
/// takes a whole timeout, and the other members may elect a leader meanwhile.
#[derive(Default)]
struct Requests<'a> {
    answers: FuturesUnordered<LocalBoxFuture<'a, (Receiver, Result<(), Failure>)>>,
    unanswered: VecSet<Receiver>,
    failures: VecMap<String, Failure>,
}

/// A name, and whether a link with that node was open. One that opens a link is asked again while its old address is silent.
type Receiver = (String, bool);

impl Requests<'_> {
    /// Takes in answers until `receiver` has answered, if one is given, or any has admitted this process. Returns whether it is admitted.
    async fn hear(&mut self, receiver: Option<&Receiver>) -> bool {
        while receiver.is_none_or(|receiver| self.unanswered.contains(receiver)) {
            let Some((from, answer)) = self.answers.next().await else { return std::future::pending().await };
            let Err(why) = answer else { return true };
            self.unanswered.remove(&from);
            self.failures.insert(from.0, why);
        }
        false
    }
}

/// Whether joining failed because the node had asked itself.
fn is_itself(error: &std::io::Error) -> bool {
    matches!(control::cause_of(error), Some(LinkError::Itself))
}

impl Membership {
    /// Answers another node that wants to join with the cluster's name. A node without a cluster founds one.
    pub(super) async fn prepare(self: &Rc<Self>, asker: &[u8]) -> Result<Vec<u8>, Failure> {
        self.finish_listening().await;
        let _alone = self.founding.lock().await;
        if let Some(identity) = self.state.cluster.identity().filter(|identity| identity.cluster != 0) {
            return encode(&Prepared::Cluster(identity.cluster, identity.key));
        }
        if self.state.cluster.is_on() {
            let mut bootstrap = self.bootstrap.borrow_mut();
            let bootstrap = bootstrap.as_mut().ok_or("this node is about to join a cluster itself")?;
            if let Ok((Some(other), backup)) = decode::<(Option<Waiting>, Backup)>(asker) {
                bootstrap.hear_with(other, backup, self.now_ns());
            }
            return encode(&(bootstrap.answer(), bootstrap.first_backup()));
        }
        // The asking node shows this to whoever started it.
        let founded = self.found().await.map_err(|why| format!("that node cannot found a cluster: {why}"))?;
        encode(&Prepared::Cluster(founded.cluster, founded.key))
    }

    /// Founds a cluster.
    async fn found(self: &Rc<Self>) -> Result<Owner, Failure> {
        if self.me.borrow().witness && !self.state.keyspace.is_empty() {
            return Err(
                "it is to be a witness, but holds data, which would be lost: FLUSHALL it first".into()
            );
        }
        directory::check_founder(&self.state.config)?;
        let me = self.me.borrow().clone();
        let mut key = [0; 16];
        getrandom::fill(&mut key).map_err(|error| error.to_string())?;
        let owner = Owner { cluster: fastrand::u64(1..), node: me.id, key: u128::from_le_bytes(key) };
        // A snapshot that ended later would be neither the cluster's nor the one that it was founded with.
        let _turn = self.state.snapshots.try_turn().ok_or("it is saving a snapshot")?;
        // The file has no cluster identifier until the cluster exists: a node that is stopped before that
        // starts over.
        let consensus = self.open_store(Owner { cluster: 0, ..owner }).await?;
        if let Err(error) = self.agree_alone(&consensus, owner, &me).await {
            // After a failure, the next attempt starts over, too.
            consensus.shutdown().await;
            directory::undo_founding(&self.state.config, &self.dir)?;
            return Err(error);
        }
        self.identify((owner.cluster, owner.key));
        // The node continues to serve everything: it needs a lease first, then the roles.
        let lease_ns = crate::cluster::lease::LEASE_MS * 1_000_000;
        self.state.cluster.extend_lease(self.now_ns() + lease_ns);
        self.state.cluster.turn_on(me.id);
        self.state.cluster.note_founded();
        self.state.configure_log();
        self.begin(consensus);
        tracing::info!("founded cluster {:016x} as node {}", owner.cluster, me.name());
        Ok(owner)
    }

    /// Creates a group of this node alone and founds the cluster in it.
    async fn agree_alone(&self, consensus: &Consensus, owner: Owner, me: &Member) -> Result<(), Failure> {
        origin::note(&self.state, owner.cluster, true)?;
        consensus.initialise(&me.cluster_address()).await?;
        let copies = self.state.config.int(id::COPIES).max(1) as usize;
        let change = Change::Found { cluster: owner.cluster, member: me.clone(), copies };
        let mut status = consensus.status();
        timeout(ANSWER_TIMEOUT, status.wait_for(|status| status.leader == Some(me.id))).await??;
        consensus.propose(change).await?;
        Ok(consensus.name(owner).await?)
    }

    /// Joins the cluster of any of `seeds` or of the nodes it has met, retrying until one accepts this node. If this
    /// node is a member already, it tells the cluster about its new process instead.
    pub(super) async fn join(self: &Rc<Self>, seeds: &[String]) {
        let contact = &self.state.cluster.contact;
        let all = || [&self.met.borrow()[..], seeds].concat();
        contact.joining(&all().join(" "), "", self.now_ns());
        let mut said_ns: Option<u64> = None;
        loop {
            let seeds = &all();
            let asks = seeds.join(" ");
            // A file alone does not make this node a member: it may have been stopped before a cluster
            // accepted it.
            if !self.map().members.is_empty() {
                return Rc::clone(self).announce_process(seeds).await;
            }
            let mut failures = Vec::with_capacity(seeds.len());
            let (mut waiting, mut settled) = (0, true);
            for seed in seeds {
                match self.join_by(seed).await {
                    Ok(Tried::Joined) => return contact.joined(),
                    Ok(Tried::Itself) => {}
                    Ok(Tried::Waits(among_waiting)) => {
                        (waiting, settled) = (waiting + 1, settled && among_waiting);
                        failures.push(format!(
                            "{seed} has no cluster yet either, as is usual while new nodes start together"
                        ));
                    }
                    Err(error) if error.is::<StoreError>() => {
                        return self.state.fail(format!("cannot become a member of the cluster: {error}"));
                    }
                    Err(error) => {
                        settled = false;
                        failures.push(format!("cannot join by {seed}: {error}"));
                    }
                }
            }
            // A node that knows its cluster's identifier does not found another cluster.
            let is_free = self.consensus().is_none();
            if waiting > 0 && is_free && self.ends_vigil(waiting == failures.len(), settled).await {
                return contact.joined();
            }
            if failures.is_empty() {
                failures.push(format!(
                    "`join` names only this node itself ({asks}): add another member, or leave `join` out to found a cluster"
                ));
            }
            let why = failures.join("; ");
            let now_ns = self.now_ns();
            let interval = if contact.joining(&asks, &why, now_ns) {
                WAITING_LOG_INTERVAL
            } else {
                REPEATED_LOG_INTERVAL
            };
            if said_ns.is_none_or(|said_ns| now_ns - said_ns > interval.as_nanos() as u64) {
                said_ns = Some(now_ns);
                tracing::warn!("{why}; it is tried again");
            }
            sleep(Duration::from_millis(200)).await;
        }
    }

    /// If other nodes wait for a cluster, too: founds it if that is this node's task, else tries to join the
    /// cluster of the node whose task it is. Returns whether this node is now in a cluster.
    async fn ends_vigil(self: &Rc<Self>, waiting: bool, settled: bool) -> bool {
        let (is_founder, first) = {
            let mut bootstrap = self.bootstrap.borrow_mut();
            let Some(bootstrap) = bootstrap.as_mut() else { return false };
            (bootstrap.note_round(waiting, settled, self.now_ns()), bootstrap.first().clone())
        };
        if !is_founder {
            if first.0 == self.id() {
                return false;
            }
            let tried = self.join_at(&first.1, Some(first.0)).await;
            if let Some(bootstrap) = self.bootstrap.borrow_mut().as_mut() {
                bootstrap.note_first(matches!(tried, Ok(Tried::Joined | Tried::Waits(_))), self.now_ns());
            }
            return matches!(tried, Ok(Tried::Joined));
        }
        let _alone = self.founding.lock().await;
        // A node with a large backup may still be writing the base of its log.
        if self.state.snapshots.try_turn().is_none() {
            return false;
        }
        tracing::info!("all nodes that `join` names wait for a cluster, as this one does: it founds one");
        match self.found().await {
            Ok(_) => true,
            Err(error) => {
                self.state.fail(format!("cannot found a cluster: {error}"));
                false
            }
        }
    }

    /// Joins through a member's client address.
    async fn join_by(self: &Rc<Self>, seed: &str) -> Result<Tried, Failure> {
        let (address, hint) = self.find(seed).await?;
        match self.join_at(&address, None).await {
            Err(error) if !error.is::<StoreError>() => Err(format!("{address}: {error}{hint}").into()),
            joined => joined,
        }
    }

    /// Asks a member at its client address at which address it listens for other nodes. Returns that address,
    /// and a hint in case it does not help.
    pub(super) async fn find(&self, seed: &str) -> Result<(String, String), Failure> {
        if let Some(address) = named(seed).filter(|_| seed.contains('@')) {
            return Ok((address, String::new()));
        }
        let password = self.state.config.text(id::REQUIREPASS);
        let tls = self.state.cluster.identity().and_then(|identity| identity.tls);
        let limit = self.state.cluster.stretched(transport::HANDSHAKE_TIMEOUT);
        let nodes = timeout(limit, control::nodes(&self.state, seed, &password, tls.as_ref()));
        let refuses_login = |line: &str| {
            matches!(ErrorCode::of_reply(line.as_bytes()), Some(ErrorCode::NoAuth | ErrorCode::WrongPass))
        };
        let hint = match nodes.await {
            Ok(Ok(answer)) if let Some(address) = told(seed, &answer) => return Ok((address, String::new())),
            // A gateway needs no password.
            Ok(Ok(answer)) if answer.lines().any(refuses_login) && self.state.cluster.is_gateway() => {
                format!(" (if the cluster-port of {seed} is another, name it host:port@cluster-port)")
            }
            Ok(Ok(answer)) if answer.lines().any(refuses_login) => {
                format!(" ({seed} wants another password: is requirepass the same here?)")
            }
            Ok(Ok(_)) => format!(" (and the server at {seed} is no Shoal node that others can join)"),
            _ => format!(" (nor does {seed} answer)"),
        };
        let unclear = || format!("it does not tell its cluster-port: name it host:port@cluster-port{hint}");
        Ok((named(seed).ok_or_else(unclear)?, hint))
    }

    /// Whether this node still listens at the address `host`.
    fn listens_on(&self, host: &str) -> bool {
        let Ok(ip) = host.parse::<IpAddr>() else { return false };
        self.listens_at.iter().any(|own| {
            let is_any = own.is_unspecified() && own.is_ipv4() == ip.is_ipv4();
            *own == ip || is_any && UdpSocket::bind((ip, 0)).is_ok()
        })
    }

    /// The address at which members on other machines reach this node, if it has announced one that only nodes of
    /// its own machine can use.
    pub(super) fn wider_host(&self, map: &Metadata) -> Option<String> {
        let ip = |host: &str| host.parse::<IpAddr>().ok();
        if !self.state.config.text(id::CLUSTER_ANNOUNCE_IP).is_empty()
            || !ip(&self.me.borrow().host)?.is_loopback()
        {
            return None;
        }
        let is_far = |other: &&Member| ip(&other.host).is_some_and(|ip| !ip.is_loopback());
        let far = map.members.values().find(is_far)?;
        let host = self
            .address_towards(&[SocketAddr::new(ip(&far.host)?, far.cluster_port)])
            .ok()
            .filter(|own| !own.is_loopback())?
            .to_string();
        self.listens_on(&host).then_some(host)
    }

    /// This node as a member that `other` can reach.
    async fn as_reached_by(&self, other: &str) -> std::io::Result<Member> {
        let mut me = self.me.borrow().clone();
        if me.host.is_empty() {
            me.host = self.own_address(Host::Server, other).await?.to_string();
        }
        Ok(me)
    }

    /// The local address from which this node reaches `other`, and at which `other` can thus reach it.
    pub(super) async fn own_address(&self, host: Host, other: &str) -> std::io::Result<IpAddr> {
        self.address_towards(&names::resolve_address(host, other).await?)
    }

    fn address_towards(&self, other: &[SocketAddr]) -> std::io::Result<IpAddr> {
        let reach = |from: IpAddr| {
            let probe = UdpSocket::bind((from, 0))?;
            probe.connect(other)?;
            Ok(probe.local_addr()?.ip())
        };
        let listens = self.listens_at.iter().find_map(|own| reach(*own).ok());
        listens.map_or_else(|| reach(Ipv4Addr::UNSPECIFIED.into()), Ok)
    }

    /// Joins through the cluster address of a member. If `meant` is given, any other node is refused.
    async fn join_at(self: &Rc<Self>, address: &str, meant: Option<NodeId>) -> Result<Tried, Failure> {
        let me = self.as_reached_by(address).await?;
        let now_ns = self.now_ns();
        let new_vigil = || {
            // A witness cannot keep data.
            let backup = if me.witness { Backup::default() } else { origin::backup(&self.state) };
            BootstrapState::with_backup((me.id, me.cluster_address()), backup, now_ns)
        };
        let is_new = self.bootstrap.borrow().is_none();
        let (first, first_backup) = {
            let mut bootstrap = self.bootstrap.borrow_mut();
            let bootstrap = bootstrap.get_or_insert_with(new_vigil);
            (bootstrap.first().clone(), bootstrap.first_backup())
        };
        let question = encode(&(Some(first), first_backup))?;
        let answer = match self.links.ask(address, meant, kind::PREPARE, &question).await {
            Err(error) if is_itself(&error) => {
                if is_new {
                    // Other nodes may not reach this one at the address where it reaches itself.
                    *self.bootstrap.borrow_mut() = None;
                }
                return Ok(Tried::Itself);
            }
            answer => answer?,
        };
        let (answer, rest) =
            postcard::take_from_bytes(&answer).map_err(|_| "its answer is not understood")?;
        self.me.borrow_mut().host.clone_from(&me.host);
        let (cluster, key) = match answer {
            Prepared::Cluster(cluster, key) => (cluster, key),
            Prepared::Waits { first, among_waiting } => {
                let backup = decode(rest)?;
                self.bootstrap.borrow_mut().get_or_insert_with(new_vigil).hear_with(
                    first,
                    backup,
                    self.now_ns(),
                );
                return Ok(Tried::Waits(among_waiting));
            }
        };
        let known = self.state.cluster.identity().map_or(0, |identity| identity.cluster);
        if self.consensus().is_none() {
            // Without word of another node, the first one is this node itself.
            let has_heard = self.bootstrap.borrow().as_ref().is_some_and(|it| it.first().0 != me.id);
            origin::tell_of_dropped(&self.state, has_heard.then_some(first_backup));
            origin::note(&self.state, cluster, false)?;
            self.open(Owner { cluster, node: me.id, key }).await?;
        } else if known != 0 && known != cluster {
            // The votes and the log in the file are the other cluster's.
            let file = consensus::file_in(&self.dir);
            return Err(format!("{} is of another cluster: remove it and start again", file.display()).into());
        }
        self.identify((cluster, key));
        self.ask_to_join(address, None).await?;
        tracing::info!("joined cluster {cluster:016x} as node {}", me.name());
        Ok(Tried::Joined)
    }

    /// Tells the cluster that this node runs in a new process, retrying until it succeeds.
    pub(super) async fn announce_process(self: Rc<Self>, seeds: &[String]) {
        let (contact, mut said_ns) = (&self.state.cluster.contact, self.now_ns());
        let cluster = self.state.cluster.identity().map_or(0, |identity| identity.cluster);
        let mut requests = Requests::default();
        while let Err(why) = self.ask_round(seeds, &mut requests, HEDGE_DELAY).await {
            let map = self.map();
            let others = map.members.keys().filter(|node| **node != self.id()).map(|node| map.name(*node));
            contact.joining(&others.collect::<Vec<_>>().join(" "), &why.to_string(), self.now_ns());
            if self.now_ns() - said_ns > WAITING_LOG_INTERVAL.as_nanos() as u64 {
                said_ns = self.now_ns();
                tracing::info!(
                    "waiting for cluster {cluster:016x}, of which this node is a member by the file {FILE_NAME} in {}: no \
                     leader lets it in ({why}). If most of its nodes are gone for good, CLUSTER RECOVER FORCE goes on without \
                     them. If that cluster is gone, remove the file and {}, and start again",
                    self.dir.display(),
                    origin::FILE_NAME
                );
            }
            if timeout(Duration::from_millis(100), requests.hear(None)).await.is_ok() {
                break;
            }
        }
        contact.joined();
        tracing::info!("back in cluster {cluster:016x} as node {}", self.me.borrow().name());
    }

    /// Tells the cluster once that this node runs in a new process, at an address that may be new, too. Any
    /// member passes this on to the leader. If all have moved, `seeds` may name their new addresses.
    pub(super) async fn tell_any_member(&self, seeds: &[String]) -> Result<(), Failure> {
        self.ask_round(seeds, &mut Requests::default(), Duration::MAX).await
    }

    /// Asks the members and then the `seeds`, until one admits this process. It waits for each new request at most for `patience`.
    async fn ask_round<'a>(
        &'a self,
        seeds: &[String],
        requests: &mut Requests<'a>,
        patience: Duration,
    ) -> Result<(), Failure> {
        let map = self.map();
        let known = map.members.get(&self.id());
        let kept = known.filter(|known| self.listens_on(&known.host)).map(|known| known.host.clone());
        if let Some(host) = kept.filter(|_| self.me.borrow().host.is_empty()) {
            self.me.borrow_mut().host = host;
        }
        let leader = self.consensus().and_then(|consensus| consensus.status().borrow().leader);
        let mut others: Vec<&Member> = map.members.values().filter(|other| other.id != self.id()).collect();
        others.cold_sort_by_key(|other| (Some(other.id) != leader, other.standing == Standing::Down));
        let members = others.iter().map(|other| (other.name(), other.cluster_address(), Some(other.id)));
        let receivers =
            Vec::from_iter(members.chain(seeds.iter().map(|seed| (seed.clone(), seed.clone(), None))));
        for (name, address, meant) in &receivers {
            let is_linked = self.links.peers().iter().any(|peer| Some(peer.node) == *meant);
            let receiver = (name.clone(), is_linked);
            if !requests.unanswered.insert(receiver.clone()) {
                continue;
            }
            let (from, address, meant) = (receiver.clone(), address.clone(), *meant);
            let asked = async move {
                let address = if meant.is_some() { address } else { self.find(&address).await?.0 };
                self.ask_to_join(&address, meant).await
            };
            requests.answers.push(Box::pin(async { (from, asked.await) }));
            // An address that has failed before must not hold up the members that answer.
            let is_promising = is_linked || !requests.failures.contains_key(name);
            if is_promising && timeout(patience, requests.hear(Some(&receiver))).await == Ok(true) {
                return Ok(());
            }
        }
        // A leader is asked by others, too, as only they can tell whether they reach it. But there may be none.
        let is_alone = self.links.peers().iter().all(|peer| recovery::is_expelled(&map, peer.node))
            && receivers.iter().all(|(name, ..)| requests.failures.contains_key(name));
        if let Some(known) = known.filter(|me| leader == Some(me.id) && is_alone) {
            let me = self.as_reached_by(&known.cluster_address()).await?;
            self.admit(me, known.incarnation).await?;
            return Ok(());
        }
        let failures = Vec::from_iter(receivers.iter().map(|(name, ..)| match requests.failures.get(name) {
            Some(why) => format!("{name}: {why}"),
            None => format!("{name}: it has not answered yet"),
        }));
        Err(if failures.is_empty() { "no leader is known".into() } else { failures.join("; ").into() })
    }

    /// Asks the node at `address` to let this one into its cluster, or to register its new process there. If
    /// `meant` is given, any other node is refused.
    async fn ask_to_join(&self, address: &str, meant: Option<NodeId>) -> Result<(), Failure> {
        let me = self.as_reached_by(address).await?;
        let known = self.known_process();
        if known != me.incarnation {
            self.state.audience.own.note_restart(known);
        }
        let asked = self.links.ask(address, meant, kind::JOIN, &encode(&(&me, known))?).await;
        // A clone's seed may be its original, with which no link comes about.
        if let Err(error) = &asked
            && meant.is_none()
            && known != me.incarnation
        {
            self.links.stop_if_unwanted(error);
        }
        asked?;
        self.me.borrow_mut().host = me.host;
        Ok(())
    }

    /// The process of this node that the cluster knows, according to this node's metadata; 0 if none.
    fn known_process(&self) -> u64 {
        self.map().members.get(&self.id()).map_or(0, |member| member.incarnation)
    }

    /// Adds `member` to the cluster, or registers its new process. `replaces` is the process that the cluster
    /// knows or may know.
    pub(super) async fn admit(&self, member: Member, replaces: u64) -> Result<Vec<u8>, Failure> {
        let consensus = self.consensus().ok_or("not a member")?;
        let replaced = "another process of this node is known";
        let known = self.map().members.get(&member.id).map(|known| known.incarnation);
        // Otherwise a late request would change the address at which the present process is reached.
        if known.is_some_and(|known| known != replaces && known != member.incarnation) {
            return Err(replaced.into());
        }
        if member.id != self.id() {
            let address = member.cluster_address();
            self.state.cluster.dialing.note_alive(member.id);
            self.links
                .link(&address, Some(member.id))
                .await
                .map_err(|error| format!("this node cannot be reached at {address}: {error}"))?;
        }
        // If the group knows the node from an earlier attempt, this succeeds even on a follower; then the
        // proposal fails and names the leader.
        let admitted = match consensus.add_learner(member.id, &member.cluster_address()).await {
            Ok(()) => self.propose_admission(&consensus, &member, replaces).await?,
            Err(error) => Err(error),
        };
        match admitted {
            Ok(Outcome::Refused(_)) => Err(replaced.into()),
            Ok(_) => Ok(Vec::new()),
            Err(ProposeError::NotLeader { leader: Some(leader) }) if leader != self.id() => {
                self.ask(leader, kind::JOIN, &encode(&(member, replaces))?).await
            }
            Err(error) => Err(error.into()),
        }
    }
}
