//! One attempt at a distributed transaction, as its coordinator keeps it: which keys it has locked on which node, and
//! the work that has not been sent yet.
//!
//! Work is queued for each node and sent once somebody needs a result, or at the commit. So a transaction costs a few
//! messages for each node, however many commands it has.
//!
//! Invariant: an attempt that is dropped before its commit releases everything, and has changed nothing.

mod commit;
mod copies;
mod fetched;
mod mirror;
mod operands;
mod ordered;
mod postponed;
mod refile;
mod steps;
mod submit;
mod used;

pub(super) use commit::{Committed, Doubt};
pub(super) use postponed::Postponed;
pub(crate) use refile::{Failure, Refiled, refile};
pub(super) use submit::{Pending, Reply, Request};
pub(super) use used::UsedKeys;

use super::Net;
use super::messages::Messages;
use crate::cluster::metadata::NodeId;
use crate::engine::client::WouldWait;
use crate::engine::place::rounds::Changes;
use crate::ordered::VecMap;
use crate::process::thread_cpu_ns;
use crate::script::stateful::Loans;
use crate::state::acl::User;
use crate::state::cluster::awaited::Ticket;
use crate::state::keyspace::partition::{PartitionSet, Sharding};
use crate::state::pubsub::tracking::Tracker;
use crate::state::replication::completions;
use crate::state::transaction::{Caller, Locks, Mode, Output, TransactionId, Use, Work};
use crate::state::{State, unix_ms};
use fetched::FetchedCopies;
use mirror::{MIRROR, Mirror};
use smallvec::SmallVec;
use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

/// Why an attempt ends early.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Abort {
    /// Another request holds a key, or waits for it.
    Conflict,
    /// A node has failed, or a partition has moved.
    Unserved,
    /// A command has not done what its script took for granted.
    Unforeseen,
    /// It is ordered or combines requests, and needs more than it has planned for.
    Unplanned,
    /// A watched key has changed.
    Changed,
    /// The clients of a node are paused.
    Paused,
    /// A node is out of memory.
    NoMemory,
    /// There is no memory for the reply of a write.
    RepliesTooLarge,
    /// There is no memory to replicate its changes.
    ChangesTooLarge,
    /// A node refuses writes, as it cannot store them.
    Unsaved,
    /// A key cannot be had in warm mode.
    Unfetched(crate::state::warm::Refusal),
    /// A script that has exceeded its time limit holds a key.
    Slow,
}

/// What all attempts at a request have in common.
pub(super) struct Origin {
    pub net: Net,
    /// See [`Step::age`](crate::state::transaction::Step::age).
    pub age: u64,
    pub caller: Caller,
    pub user: Arc<User>,
    /// The tracker that records the keys read, if the client caches them.
    pub tracker: Option<Arc<Tracker>>,
    /// Whether the client has a cache, and must hear of its own changes with the reply.
    pub caches: bool,
    /// What the attempts have changed in the definitions of indexes.
    pub changes: Cell<Changes>,
}

/// When the commands of an attempt run.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Way {
    /// Before the vote, under locks that it takes as it goes.
    Locking,
    /// In its turn. It has all its locks from the start.
    Ordered,
    /// Now, as it has been delegated to this node and has its turn.
    Delegated,
    /// As [`Way::Locking`], but see `protocol7.rs`.
    Protocol7,
}

/// What an attempt leaves to be done if it ends now.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Phase {
    /// No partition has voted, so its locks are released.
    Open,
    /// Some may have, but it can no longer be committed. They are told so.
    Failed,
    /// Nothing: it may be committed, which only its partitions can tell.
    Closed,
}

/// An attempt.
pub(super) struct Attempt {
    pub origin: Rc<Origin>,
    pub id: TransactionId,
    pub sharding: Sharding,
    pub way: Way,
    pub phase: Phase,
    /// Whether it asks all nodes at once, and gives up at any conflict. Otherwise it takes its planned locks node after node, and waits.
    pub is_hasty: bool,
    /// Whether it shares no lock with other readers, who may make a key expire.
    pub is_exclusive: bool,
    /// The time for commands that run on copies.
    now_ms: i64,
    pub nodes: VecMap<NodeId, Member>,
    mirror: Option<Box<Mirror>>,
    /// All locks that were asked for.
    pub locks: Locks,
    /// Whether the locks that were known to be needed from the start have yet to be taken.
    is_plan_due: bool,
    /// The partitions of all its commands.
    pub reached: PartitionSet,
    /// How long it has waited for other transactions, in ns.
    pub waited_ns: u64,
    /// The hits and the misses of its commands, until they are counted.
    pub found: [u64; 2],
    /// Set if a blocking command has found nothing.
    pub would_wait: Option<WouldWait>,
    /// The libraries whose state its functions may change.
    pub loans: Loans,
    fetched: FetchedCopies,
    postponed_replies: Vec<Reply>,
    /// Whether it has held the copies for several commands at once.
    pub has_shared_rounds: bool,
    /// Set if it combines requests.
    pub budget: Option<Budget>,
    /// The keys that its commands have named.
    pub used: UsedKeys,
    pub messages: Messages,
    /// The partition that is asked for the outcome of its changes of indexes, if it has any.
    pub index_decider: Option<u8>,
    /// Whether it moves the keys of regions.
    refiles: bool,
    /// `None` if another attempt coordinates the transaction.
    pub running: Option<Rc<Running>>,
}

/// What the commands of combined requests may still take. The keys of all stay locked meanwhile.
pub(super) struct Budget {
    pub round_trips: usize,
    /// In the CPU time of the worker, so that a busy machine makes no more work for itself. Each round trip puts it off.
    pub until_cpu_ns: u64,
}

/// A node that takes part.
#[derive(Default)]
pub(super) struct Member {
    /// Its partitions in which locks were asked for.
    pub partitions: PartitionSet,
    /// Those in which they were granted.
    pub held: PartitionSet,
    /// The locks that its next step takes.
    wanted: Locks,
    pub changed: PartitionSet,
    /// The partitions that the queued work may change.
    pub changing: PartitionSet,
    now_ms: Option<i64>,
    work: Vec<Work>,
    work_bytes: usize,
    needs_memory: bool,
    writes: bool,
    /// The results so far, unless they were taken, and how many there will be once the queued work is done.
    outputs: BTreeMap<usize, Output>,
    expected: usize,
    /// The partition of each deferred command, and the index of its result.
    deferred: Vec<(u8, usize)>,
}

/// Keeps the participants from ending a transaction by themselves, and from forgetting it, until this is dropped.
pub(super) struct Running {
    net: Net,
    number: u64,
    ticket: Ticket,
}

/// Where the result of a piece of work will be.
#[derive(Clone, Copy)]
pub(super) struct Slot {
    node: NodeId,
    index: usize,
}

/// Partitions by the node that serves them. In an ordered attempt, each is a share by itself.
type Shares = SmallVec<[(NodeId, PartitionSet); 1]>;

impl Attempt {
    /// Begins an attempt.
    pub(super) fn new(origin: Rc<Origin>) -> Attempt {
        let net = Rc::clone(&origin.net);
        let cluster = &net.worker().state.cluster;
        let ticket = cluster.awaited.begin(net.worker().index, 1);
        let (way, number) = if cluster.may_have_old_nodes() {
            (Way::Protocol7, completions::foreign_number())
        } else {
            (Way::Locking, ticket.number(0, false))
        };
        cluster.coordinated.begin(number);
        let mut attempt = Attempt::empty(origin, TransactionId { node: cluster.me(), number }, way);
        attempt.messages = Messages::new(&net.worker().state);
        attempt.running = Some(Rc::new(Running { net, number, ticket }));
        attempt
    }

    /// An attempt that holds nothing.
    pub(super) fn empty(origin: Rc<Origin>, id: TransactionId, way: Way) -> Attempt {
        Attempt {
            id,
            sharding: origin.net.worker().state.keyspace.sharding(),
            way,
            phase: Phase::Open,
            is_hasty: false,
            is_exclusive: false,
            now_ms: unix_ms(),
            nodes: VecMap::new(),
            mirror: None,
            locks: Locks::default(),
            is_plan_due: false,
            reached: PartitionSet::default(),
            waited_ns: 0,
            found: [0; 2],
            would_wait: None,
            loans: Loans::default(),
            fetched: FetchedCopies::default(),
            postponed_replies: Vec::new(),
            has_shared_rounds: false,
            budget: None,
            used: UsedKeys::default(),
            messages: Messages::default(),
            index_decider: None,
            refiles: false,
            running: None,
            origin,
        }
    }

    /// Moves the attempt out, and leaves one that holds nothing.
    pub(super) fn take(&mut self) -> Attempt {
        std::mem::replace(self, Attempt::empty(Rc::clone(&self.origin), self.id, self.way))
    }

    /// Whether it runs several requests of a pipeline (`coordinator/combined.rs`).
    pub(super) fn is_combined(&self) -> bool {
        self.budget.is_some()
    }

    /// Fails if it combines requests, and their commands have run for too long.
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
        self.is_plan_due = true;
        for lock in locks {
            self.want(lock).await?;
        }
        Ok(())
    }

    /// [`Attempt::plan`] for whole `partitions`; returns them by node.
    pub(super) async fn plan_whole(&mut self, partitions: PartitionSet) -> Result<Shares, Abort> {
        self.is_plan_due = true;
        self.is_hasty = false;
        self.enlist(&Vec::from_iter(partitions.iter().map(Use::whole))).await
    }

    /// Has these `locks` taken before any further work in their partitions; returns where that work goes.
    pub(super) async fn enlist(&mut self, locks: &[Use]) -> Result<Shares, Abort> {
        self.leave_mirror_for(locks)?;
        let mut shares = Shares::new();
        for lock in locks {
            self.reached.insert(lock.partition);
            match self.way {
                Way::Locking | Way::Protocol7 => self.want(*lock).await?,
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

    /// Has a `lock` taken by the next step on its node, unless it has been asked for.
    async fn want(&mut self, lock: Use) -> Result<(), Abort> {
        let lock = match self.way {
            Way::Protocol7 => Use::whole(lock.partition),
            Way::Locking if self.is_exclusive => Use { mode: Mode::Write, ..lock },
            _ => lock,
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

    fn enlisted(&mut self, node: NodeId) -> &mut Member {
        match &mut self.mirror {
            Some(mirror) if node == MIRROR => &mut mirror.member,
            _ => self.nodes.get_mut(&node).expect("work is only for nodes that were enlisted"),
        }
    }

    /// The nodes of which `holds` is true, in ascending order.
    pub(super) fn nodes_where(&self, holds: impl Fn(NodeId, &Member) -> bool) -> SmallVec<[NodeId; 4]> {
        self.nodes.iter().filter(|(node, member)| holds(**node, member)).map(|(node, _)| *node).collect()
    }

    /// Whether others may be waiting for it.
    pub(super) fn holds_anything(&self) -> bool {
        !self.loans.is_empty() || self.nodes.values().any(|member| !member.held.is_empty())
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
        cluster.awaited.end(&self.ticket, 0);
    }
}
