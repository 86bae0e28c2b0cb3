//! What a node knows of its cluster: its own identity, the map of partitions, and its lease.
//!
//! A node outside any cluster knows that it is alone ([`Cluster::is_on`] is false), and commands check
//! nothing further. In a cluster, every command checks, under the locks of its partitions, whether this node
//! serves them. That check decides, not the map; the map only tells which node to ask instead.

pub(crate) mod activity;
pub(crate) mod announced;
pub(crate) mod awaited;
pub(crate) mod borrowed;
pub(crate) mod busy;
pub(crate) mod clocks;
pub(crate) mod contact;
pub(crate) mod cut_off;
pub(crate) mod dialing;
pub(crate) mod disk;
pub(crate) mod gateways;
pub(crate) mod gathering;
pub(crate) mod key_counts;
mod lease;
pub(crate) mod load;
mod losses;
mod map;
pub(crate) mod nearby;
mod proposals;
pub(crate) mod protection;
pub(crate) mod sealed;
pub(crate) mod sentinel;
mod sponsor;
pub(crate) mod syncs;
mod traffic;
pub(crate) mod unknown;
pub(crate) mod users;

pub(crate) use lease::LeaseCheck;
pub(crate) use map::LocalMap;
pub(crate) use proposals::SettingsProposal;

use super::keyspace::Held;
use super::keyspace::partition::Partition;
use super::replication::ReplicationStream;
use super::replication::read_leases::ReadLeases;
use super::sync::event_count::EventCount;
use super::sync::mailbox::Mailbox;
use super::sync::worker::PerWorker;
use super::transaction::contention::Contention;
use super::transaction::coordinated::Coordinated;
use super::transaction::queue::Queue;
use super::transaction::{Place, Sequencer};
use crate::cluster::link::{Identity, Steering, Tls};
use crate::cluster::metadata::{Change, Metadata, NodeId, Outcome};
use crate::cluster::plan::Outlook;
use crate::ordered::{VecMap, VecSet};
use atomic_waker::AtomicWaker;
use contact::Contact;
use lease::Lease;
use map::CurrentMap;
use parking_lot::{Mutex, RwLock};
use std::sync::atomic::{AtomicBool, AtomicU16, AtomicU64, Ordering, fence};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};

/// How long a node with a lease may lack a newer map, in ns.
const MAP_NS: u64 = 1_000_000_000;

/// The cluster as this node sees it.
#[derive(Default)]
pub struct Cluster {
    on: AtomicBool,
    me: AtomicU64,
    map: CurrentMap,
    /// The version of the map, readable without locking the map.
    version: AtomicU64,
    /// Counts the maps. Each request to another node waits for the next one, and to wait takes a lock.
    new_maps: PerWorker<EventCount>,
    lease: Lease,
    /// The leases under which replicas answer reads.
    pub read_leases: ReadLeases,
    /// The time of a round trip to the farthest member; 0 while that is unknown.
    pub distance_ns: AtomicU64,
    /// Distributed transactions that wait for locks here.
    pub(crate) reserving: Queue,
    /// The clock that orders distributed transactions.
    pub(crate) sequencer: Sequencer,
    /// The keys at which the transactions of this node's clients have met others.
    pub(crate) contention: Contention,
    /// Whether a stream has broken and this has not been handled yet.
    broken: AtomicBool,
    breaking: AtomicWaker,
    /// This node's credentials for links to other nodes.
    identity: RwLock<Option<Identity>>,
    /// The TLS configuration for new links, if they are encrypted.
    tls: RwLock<Option<Tls>>,
    /// Its links, and what protects them.
    pub(crate) protection: protection::Protection,
    /// What its control links and its data links have carried.
    pub(crate) control_traffic: Mutex<traffic::Totals>,
    pub(crate) data_traffic: Mutex<traffic::Totals>,
    /// The number of workers: replication streams have a lane for each.
    pub workers: usize,
    /// The links to which other nodes may open further connections, by node and name.
    pub(crate) accepted_links: Mutex<VecMap<(NodeId, u64), Steering>>,
    /// Settings that clients change, to be proposed in order.
    pub(crate) settings_proposals: Mailbox<Arc<SettingsProposal>>,
    /// The version of the map whose settings this node has applied.
    settled: EventCount,
    /// Whether this node belongs to a cluster, or will join one, but has not received the cluster's settings
    /// yet.
    learning: AtomicBool,
    /// How well this node knows the cluster's users.
    pub(crate) users: users::Knowledge,
    /// What other members have told this one while it loads its files.
    pub(crate) borrowed: borrowed::Borrowed,
    /// The gateways that have reached this member.
    pub(crate) gateways: gateways::Gateways,
    /// The member that this gateway follows.
    pub(crate) sponsor: sponsor::Sponsor,
    /// Set at a gateway that has a zone.
    pub(crate) nearby: std::sync::OnceLock<nearby::Nearby>,
    /// Whether this node founded the cluster and has yet to publish its own settings.
    founded: AtomicBool,
    /// The leader, as far as this node knows; 0 if it knows of none.
    leader: AtomicU64,
    /// The databases in which writes are acknowledged before replicas have them, one bit each; the last bit
    /// stands for all databases from 63 on.
    at_once: AtomicU64,
    /// Changes that administrators ask for, on their way to the member's thread.
    pub(crate) admin_proposals: Mailbox<AdminProposal>,
    /// The nodes that administrators want this one to meet, on their way to the member's thread.
    pub(crate) meetings: Mailbox<Meeting>,
    /// The requests of CLUSTER RECOVER, on their way to the same thread.
    pub(crate) recoveries: Mailbox<Recovery>,
    /// The last proposal of a client. Proposals are answered in order.
    latest_proposal: Mutex<Weak<SettingsProposal>>,
    /// The settings that clients have changed here, and that the map has yet to catch up with.
    pub(crate) open: proposals::OpenSettings,
    /// Requests to apply the map's settings again. Each is called once that is done.
    pub(crate) reversions: Mailbox<Box<dyn FnOnce() + Send>>,
    /// How full and how busy the other nodes are.
    pub(crate) loads: load::Loads,
    /// Whose workers are held up.
    pub(crate) busy: busy::Busy,
    pub(crate) gathering: Arc<gathering::Gathering>,
    /// The cluster's time, and the members' clocks.
    pub(crate) clocks: clocks::Clocks,
    /// The forwarded requests that this node and the others still wait for.
    pub awaited: awaited::Awaited,
    /// How often clients were not told whether their request has run.
    pub(crate) unknown: unknown::Counts,
    /// How this node's disk is doing.
    pub(crate) disk: disk::Disk,
    /// The distributed transactions that this node coordinates.
    pub(crate) coordinated: Coordinated,
    /// Whatever sends entries to hint holders holds a clone, and every partition that asks hint holders before it is served.
    relying: Arc<()>,
    /// The streams of this node. Also after one has broken, its replica may lack what only hint holders have.
    streams: Mutex<Vec<Weak<ReplicationStream>>>,
    /// The number of the latest of them. It changes under their lock.
    last_stream: AtomicU64,
    /// Whether this node starts no further distributed transactions.
    is_closing: AtomicBool,
    /// What this node observes of its contact with other members.
    pub(crate) contact: Contact,
    /// How its attempts to connect to them have gone.
    pub(crate) dialing: dialing::Dialing,
    /// The clients that use this node as a sentinel.
    pub(crate) sentinel_clients: sentinel::RecentClients,
    /// For CLUSTER STATUS: the nodes whose disks the partitions of this one wait for, a line each.
    pub(crate) missing_disks: Mutex<Vec<String>>,
    /// Figures about catch-ups.
    pub syncs: Mutex<syncs::Syncs>,
    /// Where moves are expected to end.
    pub(crate) outlook: Mutex<Outlook>,
    port: AtomicU16,
    failovers: AtomicU64,
    begun_empty: AtomicU64,
    /// Whether this process has given up its stored metadata for the leader's: see `cluster/consensus/fork.rs`.
    pub(crate) has_forked: AtomicBool,
    /// See `losses.rs`.
    last_loss: AtomicU64,
}

/// A change that an administrator asks for.
pub(crate) struct AdminProposal {
    /// The change. It must be harmless if proposed twice.
    pub(crate) change: Change,
    /// Called with the outcome, or with the reason why it is unknown.
    pub(crate) done: Box<dyn FnOnce(Result<Outcome, String>) + Send>,
}

/// A request of CLUSTER MEET.
pub(crate) struct Meeting {
    /// The other node, as `join` would name it.
    pub(crate) seed: String,
    /// Called once both are in one cluster, or with the reason why they are not.
    pub(crate) done: Box<dyn FnOnce(Result<(), String>) + Send>,
}

/// A request of CLUSTER RECOVER. It is called with what was done, or with the reason why nothing was.
pub(crate) type Recovery = Box<dyn FnOnce(Result<String, String>) + Send>;

/// Where to run a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Route {
    /// On this node.
    Here,
    /// On this node, once its misfiled partitions have been refiled.
    Reserved,
    /// On another node.
    At(NodeId),
    /// No node serves it at this moment: try again soon.
    Nowhere,
    /// Several nodes serve its keys.
    Scattered,
}

impl Cluster {
    /// For a node with so many `workers`, which is alone so far.
    pub(crate) fn new(workers: usize) -> Cluster {
        Cluster {
            workers,
            new_maps: PerWorker::new(workers),
            contention: Contention::new(workers),
            busy: busy::Busy::new(workers),
            gathering: Arc::new(gathering::Gathering::new(workers)),
            awaited: awaited::Awaited::new(workers),
            coordinated: Coordinated::new(workers),
            ..Cluster::default()
        }
    }

    /// The port that other nodes are told to connect to; 0 if there is none.
    pub(crate) fn port(&self) -> u16 {
        self.port.load(Ordering::Relaxed)
    }

    /// Sets the port that other nodes are told to connect to.
    pub(crate) fn announce_port(&self, port: u16) {
        self.port.store(port, Ordering::Relaxed);
    }

    /// Whether this node belongs to a cluster.
    #[inline]
    pub(crate) fn is_on(&self) -> bool {
        self.on.load(Ordering::Acquire)
    }

    /// Sets this node's identity, and turns on the check of whether it serves a partition. Call this before
    /// any partition has a [`Role`](super::replication::Role).
    pub fn turn_on(&self, me: NodeId) {
        self.me.store(me, Ordering::Release);
        self.miss_lease();
        self.on.store(true, Ordering::SeqCst);
    }

    /// This node's identity; 0 while it is alone.
    pub(crate) fn me(&self) -> NodeId {
        self.me.load(Ordering::Acquire)
    }

    /// This node's credentials, if it may connect to other nodes.
    pub(crate) fn identity(&self) -> Option<Identity> {
        let identity = self.identity.read().clone()?;
        Some(Identity { tls: self.tls(), ..identity })
    }

    /// The number of this process among those of its node, once it has credentials.
    pub(crate) fn incarnation(&self) -> Option<u64> {
        self.identity.read().as_ref().map(|identity| identity.incarnation)
    }

    /// Sets whether and how new links are encrypted.
    pub(crate) fn encrypt(&self, tls: Option<Tls>) {
        *self.tls.write() = tls;
    }

    /// The setup for new links, if they are to be encrypted.
    pub(crate) fn tls(&self) -> Option<Tls> {
        self.tls.read().clone().or_else(|| self.protection.followed_tls())
    }

    /// Sets this node's credentials for links to other nodes.
    pub fn identify(&self, identity: Identity) {
        self.awaited.set_incarnation(identity.incarnation);
        *self.identity.write() = Some(identity);
    }

    /// The current map.
    pub fn map(&self) -> Arc<Metadata> {
        self.map.shared()
    }

    /// The current map, for requests. Unlike [`Cluster::map`], this writes nothing that other threads read.
    #[inline]
    pub(crate) fn local_map(&self) -> LocalMap {
        self.map.local()
    }

    /// The version of the map.
    pub fn version(&self) -> u64 {
        self.version.load(Ordering::Acquire)
    }

    /// Publishes a newer map. The roles of partitions must be set before.
    pub(crate) fn publish(&self, map: Arc<Metadata>) {
        let version = map.version;
        let before = self.map();
        let has_failed_over = before.partitions.iter().zip(&map.partitions).any(|(old, new)| {
            old.primary().is_some() && old.primary() != new.primary() && !new.was_handed_over
        });
        self.failovers.fetch_add(has_failed_over.into(), Ordering::Relaxed);
        for member in map.members.values() {
            if map.is_up(member.id) && !before.runs(member.id, member.incarnation) {
                self.dialing.note_alive(member.id);
            }
        }
        self.map.replace(map);
        self.version.store(version, Ordering::Release);
        self.new_maps.iter().for_each(EventCount::increase);
    }

    /// How often this node has seen partitions get another primary without a hand-over.
    pub(crate) fn failovers(&self) -> u64 {
        self.failovers.load(Ordering::Relaxed)
    }

    /// How many partitions have begun again here, empty.
    pub(crate) fn begun_empty(&self) -> u64 {
        self.begun_empty.load(Ordering::Relaxed)
    }

    /// How many records of this node each of its replicas has not acknowledged.
    pub(crate) fn lags(&self) -> VecMap<NodeId, u64> {
        let streams: Vec<_> = self.streams.lock().iter().filter_map(Weak::upgrade).collect();
        let open = streams.iter().filter(|stream| !stream.is_over() && !stream.is_broken());
        open.map(|stream| (stream.node, stream.sum_over_lanes(ReplicationStream::behind))).collect()
    }

    /// Records the current leader.
    pub fn note_leader(&self, leader: Option<NodeId>) {
        self.leader.store(leader.unwrap_or(0), Ordering::Relaxed);
    }

    /// Sets the databases in which writes are acknowledged before replicas have them: one bit each, the last
    /// for all databases from 63 on.
    pub(crate) fn acknowledge_at_once(&self, databases: u64) {
        self.at_once.store(databases, Ordering::Relaxed);
    }

    /// Whether writes in database `db` are acknowledged before replicas have them.
    #[inline]
    pub(crate) fn acknowledges_at_once(&self, db: usize) -> bool {
        let bit = super::caches::bit(db);
        self.at_once.load(Ordering::Relaxed) & bit != 0 && self.read_leases.pledges.databases() & bit == 0
    }

    /// The leader, as far as this node knows.
    pub(crate) fn leader(&self) -> Option<NodeId> {
        Some(self.leader.load(Ordering::Relaxed)).filter(|leader| *leader != 0)
    }

    /// Ready once the map's version differs from `seen`.
    pub(crate) async fn newer(&self, seen: u64) {
        self.new_maps.own().wait_for(|_| self.version() != seen).await;
    }

    /// A token to hold while answers to clients may rest on what [hint holders](crate::cluster::hint_holders) have, or they
    /// are being asked.
    pub(crate) fn rely_on_keepers(&self) -> Arc<()> {
        Arc::clone(&self.relying)
    }

    /// Whether answers to clients may rest on what hint holders have.
    pub fn relies_on_keepers(&self) -> bool {
        let lacks = |stream: Arc<ReplicationStream>| {
            !stream.is_over() && stream.lanes().any(|lane| !lane.has_all_kept())
        };
        let is_held = Arc::strong_count(&self.relying) > 1;
        // The count is read without ordering, and the streams must show what was kept under a token that is gone.
        fence(Ordering::Acquire);
        is_held || self.streams.lock().iter().filter_map(Weak::upgrade).any(lacks)
    }

    /// Begins a stream to `node`, whose number is at least `number`, and greater than that of all earlier ones: hint holders
    /// tell the streams of a node apart by it alone.
    pub(crate) fn begin_stream(&self, node: NodeId, number: u64) -> Arc<ReplicationStream> {
        let mut streams = self.streams.lock();
        let number = number.max(self.last_stream.load(Ordering::Relaxed) + 1);
        self.last_stream.store(number, Ordering::Relaxed);
        streams.retain(|stream| stream.strong_count() > 0);
        let workers = self.workers.max(1);
        let stream = ReplicationStream::for_workers(node, number, streams.len() % workers, workers);
        streams.push(Arc::downgrade(&stream));
        stream
    }

    /// How many records `node` has not acknowledged, if this node sends it any.
    pub(crate) fn unacknowledged_by(&self, node: NodeId) -> Option<u64> {
        self.stream_to(node).map(|stream| stream.sum_over_lanes(ReplicationStream::behind))
    }

    /// The present stream to `node`, if there is one.
    pub(crate) fn stream_to(&self, node: NodeId) -> Option<Arc<ReplicationStream>> {
        let streams = self.streams.lock();
        let mut open = streams.iter().filter_map(Weak::upgrade).filter(|stream| !stream.is_over());
        open.rfind(|stream| stream.node == node)
    }

    /// What is known of the requests that the members wait for.
    pub(crate) fn senders(&self) -> awaited::Senders {
        self.awaited.senders(&self.local_map())
    }

    /// Prevents further distributed transactions from starting here.
    pub(crate) fn close_transactions(&self) {
        self.is_closing.store(true, Ordering::Release);
    }

    /// Whether no further distributed transaction may start here.
    pub(crate) fn is_closing(&self) -> bool {
        self.is_closing.load(Ordering::Acquire)
    }

    /// Whether no distributed transaction coordinated here is running.
    pub(crate) fn coordinates_nothing(&self) -> bool {
        self.coordinated.is_idle()
    }

    /// Reports that a stream has broken, or that its node has refused records: the reconciler has to act.
    pub(crate) fn note_broken(&self) {
        self.broken.store(true, Ordering::Release);
        self.breaking.wake();
    }

    /// Ready once a stream has broken since the last time this was ready.
    pub(crate) fn poll_broken(&self, task: &mut Context<'_>) -> Poll<()> {
        self.breaking.register(task.waker());
        if self.broken.swap(false, Ordering::AcqRel) { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Records that this node has yet to receive the cluster's settings, including its users.
    pub(crate) fn learn_settings(&self) {
        self.learning.store(true, Ordering::Release);
    }

    /// Whether this node's settings may differ from those of its cluster.
    #[inline]
    pub(crate) fn is_learning(&self) -> bool {
        self.learning.load(Ordering::Acquire)
    }

    /// Records that this node has applied the settings of the map's `version`.
    pub fn note_settled(&self, version: u64) {
        self.learning.store(false, Ordering::Release);
        self.settled.raise(version);
    }

    /// Whether this node has applied the settings of any map.
    pub(crate) fn is_settled(&self) -> bool {
        self.settled.get() > 0
    }

    /// Ready once this node has applied the settings of the map's `version`.
    pub(crate) async fn settled(&self, version: u64) {
        self.settled.wait_for(|settled| settled >= version).await;
    }

    /// Records that this node founded the cluster: its own settings become those of the cluster.
    pub(crate) fn note_founded(&self) {
        self.learning.store(false, Ordering::Release);
        self.founded.store(true, Ordering::Release);
    }

    /// Whether [`Cluster::note_founded`] was called since the last call.
    pub(crate) fn take_founded(&self) -> bool {
        self.founded.swap(false, Ordering::AcqRel)
    }

    /// No ordered transaction above this place has run anywhere: see `state/transaction/order.rs`.
    pub(crate) fn horizon(&self) -> Place {
        self.sequencer.horizon(self.version())
    }

    /// Members that may be gone although the map does not say so. Without a lease, a node receives no newer
    /// map; with one, it does within a second.
    pub(crate) fn doubted(&self) -> VecSet<NodeId> {
        let (now_ns, has_lease) = (self.now_ns(), self.has_lease());
        let mut unreached = self.contact.unreached(now_ns);
        unreached.retain(|_, failure| !has_lease || now_ns.saturating_sub(failure.seen_ns) < MAP_NS);
        unreached.into_keys().collect()
    }

    /// Members that have just fallen silent: others are about to take their places. If the map still lists
    /// one of them after a second, only this node cannot reach it; without a lease, this node is cut off.
    pub(crate) fn lost(&self) -> VecSet<NodeId> {
        let (now_ns, has_lease) = (self.now_ns(), self.has_lease());
        let mut unreached = self.contact.unreached(now_ns);
        unreached.retain(|_, failure| has_lease && now_ns.saturating_sub(failure.since_ns) < MAP_NS);
        unreached.into_keys().collect()
    }

    /// Where to run a request for the `held` partitions.
    pub(crate) fn route(&self, held: &Held<'_>) -> Route {
        let (map, me) = (self.local_map(), self.me());
        // The map is in the processor's cache, and the roles of other nodes' partitions are not.
        if held.iter().all(|(number, partition)| !map.is_elsewhere(*number, me) && partition.is_led()) {
            if !held.iter().any(|(_, partition)| partition.is_misfiled()) {
                return if self.has_lease() { Route::Here } else { Route::Nowhere };
            }
            let is_stuck = held.iter().any(|(_, partition)| self.is_stuck(partition));
            // Without a lease, the refiling may never learn its outcome, so the request needs a deadline.
            return if is_stuck || !self.has_lease() { Route::Nowhere } else { Route::Reserved };
        }
        let mut at = None;
        for (partition, _) in held {
            let Some(primary) = map.primary(*partition) else { return Route::Nowhere };
            if *at.get_or_insert(primary) != primary {
                return Route::Scattered;
            }
        }
        match at {
            // The map names this node, but the partition's role does not match, not yet or no longer.
            Some(node) if map.is_elsewhere(held[0].0, me) => Route::At(node),
            _ => Route::Nowhere,
        }
    }

    /// Whether `partition` waits to be refiled while any partition has no node. A refiling may need them all, so requests
    /// treat it as unserved, and wait only until their deadline.
    #[inline]
    pub(crate) fn is_stuck(&self, partition: &Partition) -> bool {
        partition.is_misfiled() && !self.local_map().is_all_served()
    }

    /// Whether other nodes have copies of any of the `held` partitions.
    pub(crate) fn is_any_copied(&self, held: &Held<'_>) -> bool {
        held.iter().any(|(partition, _)| self.is_copied(*partition))
    }

    /// Whether `partition` has a replica, or is getting one.
    pub(crate) fn is_copied(&self, partition: u8) -> bool {
        // A simulated map has fewer partitions.
        let map = self.local_map();
        map.partitions
            .get(usize::from(partition))
            .is_some_and(|copies| copies.in_sync.len() + copies.joining.len() > 1)
    }

    /// Whether this node is the primary of `partition`, according to its map.
    pub(crate) fn leads(&self, partition: u8) -> bool {
        !self.is_on() || self.local_map().primary(partition) == Some(self.me())
    }

    /// The nodes that serve clients.
    pub(crate) fn serving_nodes(&self) -> Vec<NodeId> {
        self.local_map().serving_nodes().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Otherwise, when one of the streams no longer needs its hint holders, they would drop the entries of both.
    #[test]
    fn streams_that_begin_at_the_same_time_have_different_numbers() {
        let cluster = Cluster::with_clock_by_hand();
        assert_eq!(
            [(2, 7), (3, 7), (2, 8), (4, 20)].map(|(node, at)| cluster.begin_stream(node, at).number),
            [7, 8, 9, 20]
        );
    }

    /// A node may die between the agreement on a region's step and the move of its keys. The step's partitions then wait until
    /// all others are served again, which may take long, and their requests must not go unanswered meanwhile.
    #[test]
    fn a_misfiled_partition_counts_as_unserved_while_any_other_is() {
        let state = crate::state::State::new(Default::default(), 1, Default::default());
        state.cluster.extend_lease(u64::MAX);
        let mut held = state.keyspace.try_enter_all([7].into_iter()).expect("nobody else has it");
        assert_eq!(state.cluster.route(&held), Route::Here);
        held[0].1.filing.wanted = 2;
        assert_eq!(state.cluster.route(&held), Route::Nowhere);
    }

    /// Jedis asks for the map as soon as a node dies. If that still names the dead node, its next attempt comes up to
    /// nine seconds later.
    #[test]
    fn a_silent_member_is_lost_for_a_second_to_a_node_with_a_lease() {
        let (cluster, second) = (Cluster::with_clock_by_hand(), 1_000_000_000);
        let at = |now_ns| {
            cluster.set_clock(now_ns);
            cluster.contact.failed(2, "refused".into(), now_ns);
            cluster.lost().len()
        };
        assert_eq!(at(second), 0);
        cluster.extend_lease(9 * second);
        assert_eq!([at(second), at(2 * second - 1), at(2 * second)], [1, 1, 0]);
        cluster.contact.reached(2);
        assert_eq!([cluster.lost().len(), at(3 * second)], [0, 1]);
    }

    #[test]
    fn a_new_map_wakes_the_tasks_of_any_worker() {
        let cluster = Cluster::new(2);
        let mut task = Context::from_waker(std::task::Waker::noop());
        let mut newer = std::pin::pin!(cluster.newer(0));
        assert_eq!(newer.as_mut().poll(&mut task), Poll::Pending);
        let mut map = Metadata::default();
        map.version = 1;
        crate::state::sync::worker::run_beside((), 1, || cluster.publish(Arc::new(map)));
        assert_eq!(newer.as_mut().poll(&mut task), Poll::Ready(()));
    }
}
