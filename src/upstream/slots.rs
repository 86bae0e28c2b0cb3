//! Which node of a Redis Cluster serves each slot, as far as a worker knows.
//!
//! A wrong entry costs a redirection. That, or a node that does not answer, has the worker ask the nodes in turn for
//! the whole map. No request for a slot is sent before there is a map, as the servers may not be a cluster.

use super::exchange::{Effect, Exchange};
use super::pool::{Pool, Target};
use crate::client::ClientError;
use crate::client::pipeline::{Dialect, Failure};
use crate::client::redirection::Owners;
use crate::client::topology::{self, Shard};
use shoal_protocol::resp::Reply;
use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;

/// The map is asked for at most once in this time.
pub(super) const REFRESH_INTERVAL: Duration = Duration::from_millis(50);
const SILENCE: &str = "no node of the upstream cluster answers";

/// The map of a Redis Cluster. Nodes are given by their places in the pool.
pub(super) struct Slots {
    owners: RefCell<Owners>,
    /// The nodes of the last map.
    nodes: RefCell<Vec<usize>>,
    /// How many nodes are configured.
    seeds: usize,
    /// How often the map has been asked for, and when last.
    asked: Cell<(usize, Option<Instant>)>,
    /// Which of those times the present map is from; 0 before the first.
    learned: Cell<usize>,
    /// Why a node has last given no map, and the nodes that have refused to give one.
    failure: RefCell<Failure>,
    refusers: RefCell<BTreeSet<usize>>,
    /// Tells that a node has answered or failed.
    heard: Notify,
}

impl Slots {
    pub(super) fn new(seeds: usize) -> Slots {
        Slots {
            owners: RefCell::new(Owners::new()),
            nodes: RefCell::default(),
            seeds,
            asked: Cell::default(),
            learned: Cell::new(0),
            failure: RefCell::new(Failure::new(false, SILENCE)),
            refusers: RefCell::default(),
            heard: Notify::new(),
        }
    }

    /// Whether there is a map.
    #[inline]
    pub(super) fn is_known(&self) -> bool {
        self.learned.get() > 0
    }

    /// Waits for the first map, `until` the time is up or all nodes have refused.
    pub(super) async fn first_map(&self, pool: &Rc<Pool>, until: Instant) -> Result<(), Failure> {
        while !self.is_known() {
            self.refresh(pool);
            if self.refusers.borrow().len() == self.seeds || Instant::now() >= until {
                return Err(self.failure.borrow().clone());
            }
            let next = until.min(Instant::now() + REFRESH_INTERVAL);
            let _ = tokio::time::timeout_at(next, self.heard.notified()).await;
        }
        Ok(())
    }

    #[inline]
    pub(super) fn owner(&self, slot: u16) -> usize {
        self.owners.borrow().of(slot)
    }

    /// Notes that `slot` has moved to `node`.
    pub(super) fn moved(&self, slot: u16, node: usize) {
        self.owners.borrow_mut().moved(slot, node);
    }

    /// Has the map asked for, unless that has just been done.
    pub(super) fn refresh(&self, pool: &Rc<Pool>) {
        if self.asked.get().1.is_none_or(|last| last.elapsed() >= REFRESH_INTERVAL) {
            tokio::task::spawn_local(self.ask_next(pool));
        }
    }

    /// The nodes that have slots, by the first map that arrives.
    pub(super) async fn primaries(&self, pool: &Rc<Pool>) -> Result<Vec<Target>, Failure> {
        let (until, before) = (Instant::now() + pool.settings().timeout, self.asked.get().0);
        let mut failure = Failure::new(false, SILENCE);
        while self.learned.get() <= before {
            if Instant::now() >= until {
                return Err(failure);
            }
            // A node that hangs goes on being asked while the next one is.
            let next = Instant::now() + REFRESH_INTERVAL;
            let asking = tokio::task::spawn_local(self.ask_next(pool));
            if let Ok(Ok(Err(why))) = tokio::time::timeout_at(next, asking).await {
                failure = Failure::new(false, why.to_string());
                tokio::time::sleep_until(next).await;
            }
        }
        let mut owners = self.owners.borrow().nodes();
        // All workers and nodes must agree on the order, as a cursor of SCAN refers to it.
        owners.sort_by_key(|node| pool.server(*node).address.clone());
        Ok(owners.into_iter().map(Target::Server).collect())
    }

    /// Asks the node whose turn it is for the map, and takes that over.
    fn ask_next(&self, pool: &Rc<Pool>) -> impl Future<Output = Result<(), Failure>> + use<> {
        let (times, nodes, pool) = (self.asked.get().0, self.nodes.borrow(), Rc::clone(pool));
        self.asked.set((times + 1, Some(Instant::now())));
        let turn = times % (self.seeds + nodes.len());
        let node = turn.checked_sub(self.seeds).map_or(turn, |at| nodes[at]);
        async move {
            let mut exchange = Exchange::new(Rc::clone(&pool), Dialect::Resp2);
            exchange.command(&Target::Server(node), Effect::Reads, &[b"CLUSTER", b"NODES"]);
            exchange.finish_as_sent().await;
            let slots = pool.slots.as_ref().expect("only a cluster has slots");
            slots.heard.notify_waiters();
            let shards = match exchange.reply(0) {
                Ok(reply) => slots.shards(&pool, node, reply),
                Err(failure) => Err(Failure::new(false, failure.to_string())),
            };
            let shards = shards.inspect_err(|failure| *slots.failure.borrow_mut() = failure.clone())?;
            slots.learn(&pool, &shards, times + 1);
            Ok(())
        }
    }

    /// The shards in the `reply` of a `node` to CLUSTER NODES. A node that tells none counts as failing.
    fn shards(&self, pool: &Pool, node: usize, reply: &[u8]) -> Result<Vec<Shard>, Failure> {
        let server = pool.server(node);
        let decoded = Reply::decode(reply).ok().flatten().map_or(Reply::Null, |(reply, _)| reply);
        if let Reply::Bulk(text) = &decoded
            && let Some(shards) = topology::parse(&String::from_utf8_lossy(text), &server.address)
        {
            return Ok(shards);
        }
        if !reply.starts_with(b"-LOADING") {
            self.refusers.borrow_mut().insert(node);
        }
        let error = ClientError::unexpected("CLUSTER NODES", decoded);
        let why = format!("upstream {}: redis-cluster needs CLUSTER NODES, but {error}", server.address);
        server.pipelines[Dialect::Resp2 as usize].count_failure(&why);
        Err(Failure::new(false, why))
    }

    /// Takes over the `shards` that were asked for this `time`, unless a later answer has come.
    fn learn(&self, pool: &Pool, shards: &[Shard], time: usize) {
        if time < self.learned.get() {
            return;
        }
        self.learned.set(time);
        let (mut nodes, mut primaries) = (Vec::new(), Vec::new());
        for shard in shards {
            let Some(node) = pool.admit(&shard.address) else { continue };
            primaries.push((node, shard));
            nodes.push(node);
            nodes.extend(shard.replicas.iter().filter_map(|(_, address)| pool.admit(address)));
        }
        self.owners.borrow_mut().learn(primaries);
        // Requests need not wait for a node that the cluster has given up.
        for gone in self.nodes.replace(nodes.clone()).into_iter().filter(|node| !nodes.contains(node)) {
            pool.server(gone)
                .pipelines
                .iter()
                .for_each(|pipeline| pipeline.close("it has failed or left the cluster"));
        }
    }
}
