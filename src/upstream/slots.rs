//! Which node of a Redis Cluster serves each slot, as far as a worker knows. The primary that Sentinels name counts as a
//! cluster of one node, whose map they tell.
//!
//! A wrong entry costs a redirection. That, or a node that does not answer, has the worker ask the nodes in turn for
//! the whole map. No request for a slot is sent before there is a map, as the servers may not be a cluster.

use super::discovery::{self, View};
use super::exchange::{Effect, Exchange};
use super::pool::{Pool, Target};
use crate::client::Address;
use crate::client::pipeline::{Dialect, Failure};
use crate::client::redirection::Owners;
use crate::client::topology::Shard;
use crate::ordered::VecSet;
use crate::text::error_code::ErrorCode;
use crate::worker::tasks::{erased, spawn_local};
use shoal_protocol::resp::Reply;
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::Instant;

/// The map is asked for at most once in this time.
pub(super) const REFRESH_INTERVAL: Duration = Duration::from_millis(50);
/// A lower epoch counts once no Sentinel has told the known one for this long: they may have been set up anew.
const EPOCH_LIFETIME: Duration = Duration::from_secs(10);
/// After the first Sentinel has answered, a new pool waits for the others: a quarter of the timeout, and at most this.
const MAX_GRACE: Duration = Duration::from_secs(2);
/// A slot beyond all real ones, whose owner has the pool's plain messages. A cluster passes them to all its nodes, so any will do, and
/// subscribers need not move with the keys.
pub(super) const MESSAGES: u16 = u16::MAX;
const SILENCE: &str = "no Sentinel or node of the upstream cluster answers";

/// The map of a Redis Cluster. Nodes are given by their places in the pool.
pub(super) struct Slots {
    owners: RefCell<Owners>,
    /// The owner of [`MESSAGES`].
    messenger: Cell<usize>,
    /// The last map, with the place of each primary.
    shards: RefCell<Vec<(usize, Shard)>>,
    /// Its epoch, and when that was last told.
    epoch: Cell<(u64, Instant)>,
    /// Its nodes, with their ids.
    nodes: RefCell<Vec<(usize, String)>>,
    /// The nodes of earlier maps that have failed, and may come back.
    lost: RefCell<Vec<(usize, String)>>,
    /// How many nodes are configured.
    seeds: usize,
    /// How often the map has been asked for, and when last.
    asked: Cell<(usize, Option<Instant>)>,
    /// Which of those times the present map is from; 0 before the first.
    learned: Cell<usize>,
    /// Why a node has last given no map, and the nodes that have refused to give one.
    failure: RefCell<Failure>,
    refusers: RefCell<VecSet<usize>>,
    /// Tells that a node has answered or failed.
    heard: Notify,
}

impl Slots {
    pub(super) fn new(seeds: usize) -> Slots {
        Slots {
            owners: RefCell::new(Owners::new()),
            messenger: Cell::new(0),
            shards: RefCell::default(),
            epoch: Cell::new((0, Instant::now())),
            nodes: RefCell::default(),
            lost: RefCell::default(),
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
        if slot == MESSAGES { self.messenger.get() } else { self.owners.borrow().of(slot) }
    }

    /// Notes that `slot` has moved to `node`.
    pub(super) fn moved(&self, slot: u16, node: usize) {
        if slot != MESSAGES {
            self.owners.borrow_mut().moved(slot, node);
        }
    }

    /// Has the map asked for, unless that has just been done.
    pub(super) fn refresh(&self, pool: &Rc<Pool>) {
        if self.asked.get().1.is_none_or(|last| last.elapsed() >= REFRESH_INTERVAL) {
            spawn_local(self.ask_next(pool));
        }
    }

    /// Finds out whether failed nodes of a cluster are back. They return as replicas, which may never get a request.
    pub(super) fn look_for_returns(&self, pool: &Rc<Pool>) {
        let is_failing = |node: usize| pool.server(node).dialer.stats.is_failing.load(Relaxed);
        let primaries = self.primaries();
        let mut needs_map = self.lost.borrow().iter().any(|(node, _)| is_failing(*node));
        for (node, _) in &*self.nodes.borrow() {
            if is_failing(*node) && !primaries.contains(node) {
                pool.server(*node).dialer.recheck();
                needs_map = true;
            }
        }
        if needs_map {
            self.refresh(pool);
        }
    }

    /// The nodes that have slots, by address. If none has, any one, which says so.
    pub(super) fn primaries(&self) -> Vec<usize> {
        let shards = self.shards.borrow();
        let owners = shards.iter().enumerate().filter(|(at, (_, shard))| *at == 0 || !shard.slots.is_empty());
        owners.map(|(_, (node, _))| *node).collect()
    }

    /// The addresses of the replicas of a `primary` in a cluster.
    pub(super) fn replicas(&self, primary: usize) -> Vec<Address> {
        let shards = self.shards.borrow();
        let replicas =
            shards.iter().filter(|(node, _)| *node == primary).flat_map(|(_, shard)| &shard.replicas);
        replicas.map(|(_, address)| address.clone()).collect()
    }

    /// Waits for a map that is asked for from now on. While all Sentinels fail, the last one will do.
    pub(super) async fn fresh_map(&self, pool: &Rc<Pool>) -> Result<(), Failure> {
        let (until, before) = (Instant::now() + pool.settings().timeout, self.asked.get().0);
        let mut failure = Failure::new(false, SILENCE);
        let is_failing = |seed| pool.server(seed).dialer.stats.is_failing.load(Relaxed);
        while self.learned.get() <= before {
            if self.is_known() && !pool.is_cluster() && (0..self.seeds).all(is_failing) {
                break;
            }
            if Instant::now() >= until {
                return Err(failure);
            }
            // A node that hangs goes on being asked while the next one is.
            let next = Instant::now() + REFRESH_INTERVAL;
            let asking = spawn_local(self.ask_next(pool));
            if let Ok(Ok(Err(why))) = tokio::time::timeout_at(next, asking).await {
                failure = Failure::new(false, why.to_string());
                tokio::time::sleep_until(next).await;
            }
        }
        Ok(())
    }

    /// Asks the node whose turn it is for the map, and takes that over.
    fn ask_next(&self, pool: &Rc<Pool>) -> impl Future<Output = Result<(), Failure>> + use<> {
        let (times, nodes, pool) = (self.asked.get().0, self.nodes.borrow(), Rc::clone(pool));
        self.asked.set((times + 1, Some(Instant::now())));
        let turn = times % (self.seeds + if pool.is_cluster() { nodes.len() } else { 0 });
        let node = turn.checked_sub(self.seeds).map_or(turn, |at| nodes[at].0);
        async move {
            let slots = pool.slots.as_ref().expect("only a cluster has slots");
            if !slots.is_known() && !pool.is_cluster() {
                return slots.ask_all_sentinels(&pool, times + 1).await;
            }
            ask(Rc::clone(&pool), node).await.map(|view| slots.learn(&pool, view, times + 1))
        }
    }

    /// Takes over the latest of the Sentinels' views. Without an epoch to compare with, any one of them may be stale.
    async fn ask_all_sentinels(&self, pool: &Rc<Pool>, time: usize) -> Result<(), Failure> {
        let mut asking = JoinSet::new();
        (0..self.seeds).for_each(|node| _ = asking.spawn_local(erased(ask(Rc::clone(pool), node))));
        let mut latest = next_view(&mut asking).await.ok_or_else(|| self.failure.borrow().clone())?;
        let until = Instant::now() + MAX_GRACE.min(pool.settings().timeout / 4);
        while let Ok(Some(view)) = tokio::time::timeout_at(until, next_view(&mut asking)).await {
            if view.epoch > latest.epoch {
                latest = view;
            }
        }
        self.learn(pool, latest, time);
        self.heard.notify_waiters();
        while let Some(late) = next_view(&mut asking).await {
            self.learn(pool, late, time);
        }
        Ok(())
    }

    /// The view in the `replies` of a `node`. A node that tells none counts as failing.
    fn view(&self, pool: &Pool, node: usize, replies: [Reply; 2]) -> Result<View, Failure> {
        let server = pool.server(node);
        let is_loading =
            matches!(&replies[0], Reply::Error(text) if ErrorCode::of(text) == ErrorCode::Loading);
        discovery::view(pool.settings(), &server.address, replies).map_err(|why| {
            if !is_loading {
                self.refusers.borrow_mut().insert(node);
            }
            let why = format!("{}: {why}", server.dialer.name);
            server.dialer.count_failures(1, &why);
            Failure::new(false, why)
        })
    }

    /// Takes over the `view` that was asked for this `time`, unless a later one has come.
    fn learn(&self, pool: &Pool, view: View, time: usize) {
        let (epoch, told) = self.epoch.get();
        // A higher epoch is news however long it has taken to arrive.
        if time < self.learned.get() && view.epoch <= epoch {
            return;
        }
        self.learned.set(time.max(self.learned.get()));
        if view.epoch < epoch && told.elapsed() < EPOCH_LIFETIME {
            return;
        }
        let shards: Vec<_> =
            view.shards.into_iter().filter_map(|it| Some((pool.admit(&it.address)?, it))).collect();
        // A node that has been removed from its cluster knows only itself, and would be the only one asked from then on.
        let is_outsider =
            shards.iter().all(|(_, shard)| shard.slots.is_empty()) && !self.shards.borrow().is_empty();
        if shards.is_empty() || is_outsider && pool.is_cluster() {
            return;
        }
        self.epoch.set((view.epoch, Instant::now()));
        let mut nodes = Vec::new();
        for (node, shard) in &shards {
            nodes.push((*node, shard.id.clone()));
            nodes.extend(
                shard.replicas.iter().filter_map(|(id, address)| Some((pool.admit(address)?, id.clone()))),
            );
        }
        self.owners.borrow_mut().learn(shards.iter().map(|(node, shard)| (*node, shard)));
        let has_changed = self.shards.replace(shards) != *self.shards.borrow();
        let messenger = self.choose_messenger(pool, &nodes);
        if self.messenger.replace(messenger) != messenger || has_changed {
            pool.rearranged.send_replace(());
        }
        self.replace_nodes(pool, nodes, &view.failed);
    }

    /// The owner of [`MESSAGES`] among these `nodes`. All workers choose the same, so that PUBLISH counts the subscribers.
    fn choose_messenger(&self, pool: &Pool, nodes: &[(usize, String)]) -> usize {
        let mut chosen = pool.upstream.messenger.lock();
        // A primary that fails is replaced by its cluster. Nothing would make a replica give way.
        let may_stay = |node: usize| {
            !pool.server(node).dialer.stats.is_failing.load(Relaxed) || self.primaries().contains(&node)
        };
        let kept = nodes.iter().find(|(node, id)| pool.is_cluster() && *id == *chosen && may_stay(*node));
        let (node, id) =
            kept.or_else(|| nodes.iter().find(|(node, _)| *node == self.owner(0))).unwrap_or(&nodes[0]);
        chosen.clone_from(id);
        *node
    }

    /// Takes over the `nodes` of a new map. The others are no longer shown, unless their ids are among the `failed` members.
    fn replace_nodes(&self, pool: &Pool, nodes: Vec<(usize, String)>, failed: &[String]) {
        let is_gone = |(node, _): &(usize, String)| nodes.iter().all(|(other, _)| other != node);
        let why = if pool.is_cluster() {
            "it has failed or left the cluster"
        } else {
            "it is no longer the primary"
        };
        let mut lost = self.lost.borrow_mut();
        lost.retain(is_gone);
        for (node, id) in self.nodes.take().into_iter().filter(is_gone) {
            // Requests need not wait for a node that the cluster has given up.
            pool.server(node).pipelines.iter().for_each(|pipeline| pipeline.close(why));
            pool.server(node).replicas.take();
            lost.push((node, id));
        }
        for (node, _) in lost.extract_if(.., |(_, id)| !failed.contains(id)) {
            // A configured node goes on being asked for the map.
            if node >= self.seeds {
                let stats = &pool.server(node).dialer.stats;
                stats.is_retired.store(true, Relaxed);
                stats.is_failing.store(false, Relaxed);
            }
        }
        self.nodes.replace(nodes);
    }
}

/// Asks a `node` for its view.
async fn ask(pool: Rc<Pool>, node: usize) -> Result<View, Failure> {
    let mut exchange = Exchange::new(Rc::clone(&pool), Dialect::Resp2);
    for words in discovery::requests(pool.settings()) {
        let words: Vec<&[u8]> = words.iter().map(Vec::as_slice).collect();
        exchange.command(&Target::Server(node), Effect::Reads, &words);
    }
    exchange.finish_as_sent().await;
    let slots = pool.slots.as_ref().expect("only a cluster has slots");
    slots.heard.notify_waiters();
    let view = match (exchange.decoded(0), exchange.decoded(1)) {
        (Ok(first), Ok(second)) => slots.view(&pool, node, [first, second]),
        (Err(failure), _) | (_, Err(failure)) => {
            let hint = if pool.is_cluster() { "" } else { "; no Sentinel can be asked for the primary" };
            Err(Failure::new(false, format!("{failure}{hint}")))
        }
    };
    view.inspect_err(|failure| *slots.failure.borrow_mut() = failure.clone())
}

/// The next view that arrives; `None` once all nodes have answered or failed.
async fn next_view(asking: &mut JoinSet<Result<View, Failure>>) -> Option<View> {
    loop {
        if let Ok(Ok(view)) = asking.join_next().await? {
            return Some(view);
        }
    }
}
