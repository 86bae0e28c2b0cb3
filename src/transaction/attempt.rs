//! One attempt at a distributed transaction, as its coordinator keeps it: which keys it has locked on which node, and
//! the work that has not been sent yet.
//!
//! Work is queued for each node and sent once somebody needs a result, or at the commit. So a transaction costs a few
//! messages for each node, however many commands it has.
//!
//! Invariants: an attempt that is dropped before its commit releases everything, and has changed nothing. One of whose steps has failed
//! is never committed, as other nodes may have done their part of the same command.

mod commit;
mod copies;
mod fetched;
mod memory;
mod mirror;
mod operands;
mod ordered;
mod postponed;
mod readers;
mod refile;
mod steps;
mod submit;
mod time;

pub(super) use commit::{CommitError, Committed};
pub(super) use memory::Memory;
pub(super) use mirror::runs_on_copy;
pub(super) use postponed::Postponed;
pub(crate) use refile::{Failure, Refiled, refile};
pub(super) use submit::{Pending, Reply, Request};

use super::Net;
use super::messages::Messages;
use crate::cluster::metadata::NodeId;
use crate::engine::error::CmdError;
use crate::engine::place::rounds::Changes;
use crate::engine::place::used::UsedKeys;
use crate::ordered::VecMap;
use crate::process::thread_cpu_ns;
use crate::script::stateful::Loans;
use crate::state::State;
use crate::state::acl::User;
use crate::state::cluster::awaited::Allotment;
use crate::state::keyspace::partition::{PartitionSet, Sharding};
use crate::state::pubsub::tracking::Tracker;
use crate::state::transaction::{Caller, Locks, Mode, Output, TransactionId, Use, Work};
use fetched::FetchedCopies;
use mirror::{MIRROR, Mirror};
use shoal_protocol::resp::OwnedArgs;
use smallvec::SmallVec;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use time::Time;

/// Why an attempt ends early.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Abort {
    /// Another request holds a key, or waits for it.
    Conflict,
    /// A node has failed, or a partition has moved.
    Unserved,
    /// A script went on without waiting for a reply, and the reply was not what it assumed (`foresight.rs`).
    Unforeseen,
    /// A script has run on guessed replies, in order to name its keys (`lookahead.rs`).
    LookedAhead,
    /// The attempt is ordered, delegated or combined, and needs more keys, time or round trips than planned.
    Unplanned,
    /// A key has expired after the attempt's time, before it was locked (`time.rs`).
    Late,
    /// A watched key has changed.
    Changed,
    /// The clients of a node are paused, or its budget has no memory for the results now.
    Paused,
    /// A node is out of memory.
    NoMemory,
    /// There is no memory for the reply of a write.
    RepliesTooLarge,
    /// There is no memory to replicate its changes.
    ChangesTooLarge,
    /// A node refuses writes, as it cannot store them.
    Unsaved,
    /// Warm mode cannot provide a key.
    Unfetched(crate::state::warm::Refusal),
    /// A write has failed after some nodes have done their part of it: see [`Attempt::failure`].
    HalfDone,
    /// A script that has exceeded its time limit holds a key.
    Slow,
}

/// What all attempts at a request have in common.
pub(super) struct Origin {
    pub(crate) net: Net,
    /// See [`Step::age`](crate::state::transaction::Step::age).
    pub(crate) age: u64,
    pub(crate) caller: Caller,
    pub(crate) user: Arc<User>,
    /// The tracker that records the keys read, if the client caches them.
    pub(crate) tracker: Option<Arc<Tracker>>,
    /// Whether the client uses client-side caching, and must get the invalidations for its own changes with the reply.
    pub(crate) caches: bool,
    /// What the attempts have changed in the definitions of indexes.
    pub(crate) changes: Cell<Changes>,
    pub(crate) memory: RefCell<Memory>,
}

/// When the commands of an attempt run.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Way {
    /// Before the vote, under locks that the attempt takes as it goes.
    Locking,
    /// After the vote, in the transaction's turn. All locks are taken at the start.
    Ordered,
    /// At once: this node is the decider of a delegated transaction that has its turn.
    Delegated,
}

/// What has to be cleaned up if an attempt is dropped now.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Phase {
    /// No partition has voted, so the locks only have to be released.
    Open,
    /// Partitions may have voted, but the attempt has not been committed. They have to be told to abort.
    Failed,
    /// Nothing to clean up. The attempt may be committed, which only its partitions can tell.
    Closed,
}

/// The coordinator's state of one attempt at a transaction.
pub(super) struct Attempt {
    pub(crate) origin: Rc<Origin>,
    pub(crate) id: TransactionId,
    pub(crate) sharding: Sharding,
    pub(crate) way: Way,
    pub(crate) phase: Phase,
    /// True if the attempt asks all nodes at once, and gives up at any conflict. Otherwise it takes its planned locks
    /// node after node, and waits for them.
    pub(crate) is_optimistic: bool,
    /// Whether even reads take write locks. Another reader could remove an expired key, which would abort the attempt
    /// again.
    pub(crate) is_exclusive: bool,
    pub(crate) time: Time,
    pub(crate) nodes: VecMap<NodeId, Member>,
    mirror: Option<Box<Mirror>>,
    /// All locks that were asked for.
    pub(crate) locks: Locks,
    /// Whether the locks that were known to be needed from the start have yet to be taken.
    is_plan_pending: bool,
    /// The partitions that the commands have used.
    pub(crate) reached: PartitionSet,
    /// How long the attempt has waited for other transactions, in ns.
    pub(crate) waited_ns: u64,
    /// Keyspace hits of the commands, to be counted at the commit.
    pub(crate) hits: u64,
    /// Keyspace misses of the commands, to be counted at the commit.
    pub(crate) misses: u64,
    /// Set if a blocking command has found nothing.
    pub(crate) would_wait: Option<OwnedArgs>,
    /// The error of the write that is [half done](Abort::HalfDone).
    pub(crate) failure: Option<CmdError>,
    /// The libraries whose state its functions may change.
    pub(crate) loans: Loans,
    fetched: FetchedCopies,
    postponed_replies: Vec<Reply>,
    /// Whether copies were fetched for several commands at once. If memory then ran out, it may suffice for one at a
    /// time.
    pub(crate) has_shared_rounds: bool,
    /// Set if the attempt combines several requests of a pipeline.
    pub(crate) budget: Option<Budget>,
    /// Set if the present script must use no other keys than these.
    pub(crate) declared: Option<Locks>,
    /// True if it has only bulk commands, and requests that use one partition each: see [`Work::Divisible`].
    pub(crate) is_divisible: bool,
    /// Whether its reply waits until all copies have the commit, which frees the memory of what it has deleted.
    pub(crate) awaits_commit: bool,
    /// Its partitions at the nodes where it has changed a key that a client caches.
    cached: PartitionSet,
    /// Whether it has changed a key on which a client is blocked in a move.
    has_movers: bool,
    /// Whether it is for a request that may block.
    pub(crate) is_blocking: bool,
    /// The minimum COUNT for the next step of a SCAN.
    min_scan_count: usize,
    /// If it is combined: for each script that has strayed, the keys that its commands have named.
    pub(crate) used_by_strays: Vec<UsedKeys>,
    /// The keys that its commands have named.
    pub(crate) used: UsedKeys,
    pub(crate) messages: Messages,
    /// Whether the attempt has changed search indexes, so that it must vote even if no key has changed.
    has_changed_indexes: bool,
    /// Whether it has a command such as FLUSHDB, which tells caching clients of its end even in the partitions that it leaves unchanged.
    changes_whole: bool,
    /// Whether the attempt moves the keys of regions (`refile.rs`).
    refiles: bool,
    /// `None` if another attempt coordinates the transaction.
    pub(crate) running: Option<Rc<Running>>,
}

/// The round trips and time that combined requests have left. These are limited, as the keys of all requests stay
/// locked meanwhile.
pub(super) struct Budget {
    pub(crate) round_trips: usize,
    /// The deadline, in the worker's CPU time so that a busy machine does not cause retries. What the worker does
    /// during a round trip is not counted.
    pub(crate) until_cpu_ns: u64,
}

/// What the coordinator keeps for one participating node.
#[derive(Default)]
pub(super) struct Member {
    /// The node's partitions in which locks were asked for.
    pub(crate) partitions: PartitionSet,
    /// The partitions in which locks were granted.
    pub(crate) held: PartitionSet,
    /// The locks that its next step takes.
    wanted: Locks,
    /// The partitions that earlier steps have changed.
    pub(crate) changed: PartitionSet,
    /// The partitions that the queued work may change.
    pub(crate) changing: PartitionSet,
    work: Vec<Work>,
    work_bytes: usize,
    needs_memory: bool,
    /// Whether any of its steps has written. A pause then refuses the later ones too, and so the vote.
    writes: bool,
    /// Whether it has turned a step down, and so has not voted. It may serve nothing for long, so an abort does not insist on its answer.
    has_declined: bool,
    /// The results that have arrived and were not taken yet, by the index of their [`Slot`].
    outputs: BTreeMap<usize, Output>,
    /// How many results there will have been once the queued work is done.
    expected: usize,
    /// The partition of each deferred command, and the index of its result.
    deferred: Vec<(u8, usize)>,
}

/// Keeps the participants from ending a transaction by themselves, and from forgetting it, until this is dropped.
pub(super) struct Running {
    net: Net,
    number: u64,
    allotment: Allotment,
}

/// Where the result of a piece of work will be.
#[derive(Clone, Copy)]
pub(super) struct Slot {
    node: NodeId,
    index: usize,
}

/// Partitions, grouped by the node that serves them. In an ordered attempt, each partition is a group by itself.
type Shares = SmallVec<(NodeId, PartitionSet), 1>;

impl Attempt {
    /// Begins an attempt.
    pub(super) fn new(origin: Rc<Origin>) -> Attempt {
        let net = Rc::clone(&origin.net);
        let cluster = &net.worker().state.cluster;
        let allotment = cluster.awaited.begin(net.worker().index, 1);
        let number = allotment.number(0);
        cluster.coordinated.begin(number);
        let mut attempt = Attempt::empty(origin, TransactionId { node: cluster.me(), number }, Way::Locking);
        attempt.messages = Messages::new(&net.worker().state);
        attempt.running = Some(Rc::new(Running { net, number, allotment }));
        attempt
    }

    /// An attempt that holds nothing.
    pub(super) fn empty(origin: Rc<Origin>, id: TransactionId, way: Way) -> Attempt {
        Attempt {
            id,
            sharding: origin.net.worker().state.keyspace.sharding(),
            way,
            phase: Phase::Open,
            is_optimistic: false,
            is_exclusive: false,
            time: Time::default(),
            nodes: VecMap::new(),
            mirror: None,
            locks: Locks::default(),
            is_plan_pending: false,
            reached: PartitionSet::default(),
            waited_ns: 0,
            hits: 0,
            misses: 0,
            would_wait: None,
            failure: None,
            loans: Loans::default(),
            fetched: FetchedCopies::default(),
            postponed_replies: Vec::new(),
            has_shared_rounds: false,
            budget: None,
            declared: None,
            is_divisible: false,
            awaits_commit: false,
            cached: PartitionSet::default(),
            has_movers: false,
            is_blocking: false,
            min_scan_count: 0,
            used_by_strays: Vec::new(),
            used: UsedKeys::default(),
            messages: Messages::default(),
            has_changed_indexes: false,
            changes_whole: false,
            refiles: false,
            running: None,
            origin,
        }
    }

    /// Moves the attempt out, and leaves one that holds nothing.
    pub(super) fn take(&mut self) -> Attempt {
        std::mem::replace(self, Attempt::empty(Rc::clone(&self.origin), self.id, self.way))
    }

    /// Whether the attempt runs several requests of a pipeline (`coordinator/combined.rs`).
    pub(super) fn is_combined(&self) -> bool {
        self.budget.is_some()
    }

    /// Fails if the commands of combined requests have used up their time.
    pub(super) fn check_budget(&self) -> Result<(), Abort> {
        let is_late = self.budget.as_ref().is_some_and(|budget| thread_cpu_ns() > budget.until_cpu_ns);
        if is_late { Err(Abort::Unplanned) } else { Ok(()) }
    }

    pub(super) fn net(&self) -> &Net {
        &self.origin.net
    }

    pub(super) fn state(&self) -> &State {
        &self.net().worker().state
    }

    /// Says which locks are certain to be needed. All are taken along with the first work.
    pub(super) async fn plan(&mut self, locks: impl Iterator<Item = Use>) -> Result<(), Abort> {
        self.is_plan_pending = true;
        for lock in locks {
            self.want(lock).await?;
        }
        Ok(())
    }

    /// [`Attempt::plan`] for whole `partitions`; returns them by node.
    pub(super) async fn plan_whole(&mut self, partitions: PartitionSet) -> Result<Shares, Abort> {
        self.is_plan_pending = true;
        self.is_optimistic = false;
        self.enlist(&Vec::from_iter(partitions.iter().map(Use::whole))).await
    }

    /// Queues these `locks`, to be taken before any further work in their partitions. Returns the nodes to which that
    /// work goes.
    pub(super) async fn enlist(&mut self, locks: &[Use]) -> Result<Shares, Abort> {
        self.leave_mirror_for(locks)?;
        let mut shares = Shares::new();
        for lock in locks {
            self.reached.insert(lock.partition);
            match self.way {
                Way::Locking => self.want(*lock).await?,
                Way::Ordered | Way::Delegated if self.locks.allow(*lock) => {}
                Way::Ordered | Way::Delegated => return Err(Abort::Unplanned),
            }
            let node = self.runner_of(lock.partition);
            let fits = |share: &PartitionSet| self.way != Way::Ordered || share.contains(lock.partition);
            match shares.iter_mut().find(|(other, share)| *other == node && fits(share)) {
                Some((_, share)) => share.insert(lock.partition),
                None => shares.push((node, PartitionSet::from_iter([lock.partition]))),
            }
        }
        Ok(shares)
    }

    /// Adds `lock` to the next step for its node, unless it has already been asked for.
    async fn want(&mut self, lock: Use) -> Result<(), Abort> {
        let lock = if self.way == Way::Locking && self.is_exclusive {
            Use { mode: Mode::Write, ..lock }
        } else {
            lock
        };
        if !self.locks.add(lock) {
            return Ok(());
        }
        let node = self.node_of(lock.partition).or_else(|| {
            let map = self.state().cluster.local_map();
            map.primary(lock.partition).filter(|node| map.serves(*node))
        });
        let node = node.ok_or(Abort::Unserved)?;
        let is_new = node != self.state().cluster.me() && !self.nodes.contains_key(&node);
        if is_new && !self.net().connect(node).await {
            return Err(Abort::Unserved);
        }
        let member = self.nodes.entry(node).or_default();
        member.partitions.insert(lock.partition);
        member.wanted.add(lock);
        Ok(())
    }

    /// The node on which `partition` is enlisted.
    pub(super) fn node_of(&self, partition: u8) -> Option<NodeId> {
        self.nodes.iter().find(|(_, member)| member.partitions.contains(partition)).map(|(node, _)| *node)
    }

    /// Where the work for an enlisted `partition` goes: to the mirror, or to its node.
    pub(super) fn runner_of(&self, partition: u8) -> NodeId {
        if self.is_mirrored(partition) { MIRROR } else { self.node_of(partition).expect("it was enlisted") }
    }

    /// The state for `node`, which is enlisted or is the mirror.
    fn enlisted(&mut self, node: NodeId) -> &mut Member {
        match &mut self.mirror {
            Some(mirror) if node == MIRROR => &mut mirror.member,
            _ => self.nodes.get_mut(&node).expect("work is only for nodes that were enlisted"),
        }
    }

    /// The nodes for which `predicate` is true, in ascending order.
    pub(super) fn nodes_where(&self, predicate: impl Fn(NodeId, &Member) -> bool) -> SmallVec<NodeId, 4> {
        self.nodes.iter().filter(|(node, member)| predicate(**node, member)).map(|(node, _)| *node).collect()
    }

    /// Whether the attempt holds a lock or a function library, so that others may be waiting for it.
    pub(super) fn holds_anything(&self) -> bool {
        !self.loans.is_empty() || self.nodes.values().any(|member| !member.held.is_empty())
    }

    /// The partitions that it has changed, or that its queued work may change.
    fn changed(&self) -> PartitionSet {
        let mut all = PartitionSet::default();
        for member in self.nodes.values() {
            all.extend(&member.changed);
            all.extend(&member.changing);
        }
        all
    }

    /// Whether `partition` is enlisted on this very node.
    pub(super) fn is_here(&self, partition: u8) -> bool {
        self.node_of(partition) == Some(self.state().cluster.me())
    }

    /// Queues work for `node`. The slot means nothing if the work has no result.
    pub(super) fn queue(&mut self, node: NodeId, work: Work) -> Slot {
        let member = self.enlisted(node);
        let slot = Slot { node, index: member.expected };
        member.expected += usize::from(work.has_output());
        match &work {
            Work::Call(call) => member.work_bytes += call.args.as_args().extent(),
            Work::Apply(partition, change) => {
                member.work_bytes += change.effects.len();
                member.changing.insert(*partition);
            }
            Work::Defer(partition, _) => member.deferred.push((*partition, slot.index)),
            _ => {}
        }
        member.work.push(work);
        slot
    }

    /// The result in `slot`, once it has arrived.
    pub(super) fn output(&mut self, slot: Slot) -> Option<Output> {
        self.enlisted(slot.node).outputs.remove(&slot.index)
    }
}

impl Drop for Attempt {
    fn drop(&mut self) {
        if let Some(release) = self.abort() {
            self.net().spawn(release);
        }
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let cluster = &self.net.worker().state.cluster;
        cluster.coordinated.end(self.number);
        cluster.awaited.end(&self.allotment, 0);
    }
}
