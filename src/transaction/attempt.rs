//! One attempt at a distributed transaction, as its coordinator keeps it: which partitions it holds on which node, and
//! the work that has not been sent yet.
//!
//! Work is queued for each node and sent once somebody needs a result, or at the commit. So a transaction costs a few
//! messages for each node, however many commands it has.
//!
//! Invariant: an attempt that is dropped without having committed releases everything, and has changed nothing.

mod commit;
mod copies;
mod fetched;
mod refile;
mod submit;
mod used;

pub(super) use commit::Committed;
pub(crate) use refile::{Failure, Refiled, refile};
pub(super) use submit::{Pending, Reply, Request};

use super::{Net, ask};
use crate::cluster::metadata::NodeId;
use crate::engine::client::WouldWait;
use crate::engine::place::rounds::Changes;
use crate::script::stateful::Loans;
use crate::state::acl::User;
use crate::state::keyspace::partition::{PartitionSet, Sharding};
use crate::state::pubsub::tracking::Tracker;
use crate::state::replication::completions;
use crate::state::transaction::coordinated::Running;
use crate::state::transaction::{Answer, Ask, Caller, End, Output, Step, TransactionId, Work};
use crate::state::{State, unix_ms};
use fetched::FetchedCopies;
use smallvec::SmallVec;
use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use used::UsedKeys;

/// How long a step waits for older transactions if it takes its partitions in the order in which all do, in ns. A
/// deadlock is unlikely then.
const ORDERED_PATIENCE_NS: u64 = 20_000_000;
/// How long any other step waits for them while the transaction holds partitions, in ns.
const PATIENCE_NS: u64 = 1_000_000;
/// The work queued for a node is sent once it has this many pieces, or bytes.
const MAX_QUEUED: (usize, usize) = (1024, 1 << 20);

/// Why an attempt ends early.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Abort {
    /// An older transaction holds a partition.
    Conflict,
    /// A node has failed, or a partition has moved.
    Unserved,
    /// A command has not done what its script took for granted.
    Unforeseen,
    /// A node is out of memory.
    NoMemory,
    /// A node refuses writes, as it cannot store them.
    Unsaved,
    /// A key cannot be had in warm mode.
    Unfetched(crate::state::warm::Refusal),
    /// A script that has exceeded its time limit holds a partition.
    Slow,
}

/// What all attempts at a request have in common.
pub(super) struct Origin {
    pub net: Net,
    /// See [`Step::age`].
    pub age: u64,
    pub caller: Caller,
    pub user: Arc<User>,
    /// The tracker that records the keys read, if the client caches them.
    pub tracker: Option<Arc<Tracker>>,
    /// What the attempts have changed in the definitions of indexes.
    pub changes: Cell<Changes>,
}

/// An attempt.
pub(super) struct Attempt {
    pub origin: Rc<Origin>,
    pub id: TransactionId,
    pub sharding: Sharding,
    /// The time for commands that run on copies.
    now_ms: i64,
    nodes: BTreeMap<NodeId, Member>,
    /// The partitions that were known to be needed from the start.
    planned: PartitionSet,
    /// All partitions that were asked for.
    pub reached: PartitionSet,
    /// How long it has waited for other transactions, in ns.
    pub waited_ns: u64,
    /// Set if a blocking command has found nothing.
    pub would_wait: Option<WouldWait>,
    /// The libraries whose state its functions may change.
    pub loans: Loans,
    fetched: FetchedCopies,
    /// The keys that its commands have named.
    pub used: UsedKeys,
    /// Whether it moves the keys of regions.
    refiles: bool,
    /// Whether some node may have prepared a change.
    may_be_prepared: bool,
    running: Rc<Running>,
}

/// A node that takes part.
#[derive(Default)]
struct Member {
    held: PartitionSet,
    /// The partitions that its next step reserves.
    wanted: PartitionSet,
    changed: PartitionSet,
    /// The partitions that the queued work may change.
    changing: PartitionSet,
    now_ms: Option<i64>,
    work: Vec<Work>,
    work_bytes: usize,
    needs_memory: bool,
    writes: bool,
    /// The results so far, unless they were taken, and how many there will be once the queued work is done.
    outputs: BTreeMap<usize, Output>,
    expected: usize,
}

/// Where the result of a piece of work will be.
#[derive(Clone, Copy)]
pub(super) struct Slot {
    node: NodeId,
    index: usize,
}

/// Partitions by the node that serves them.
type Shares = SmallVec<[(NodeId, PartitionSet); 1]>;

impl Attempt {
    /// Begins an attempt.
    pub(super) fn new(origin: Rc<Origin>) -> Attempt {
        let state = &origin.net.worker().state;
        let id = TransactionId { node: state.cluster.me(), number: completions::foreign_number() };
        Attempt {
            id,
            sharding: state.keyspace.sharding(),
            now_ms: unix_ms(),
            nodes: BTreeMap::new(),
            planned: PartitionSet::default(),
            reached: PartitionSet::default(),
            waited_ns: 0,
            would_wait: None,
            loans: Loans::default(),
            fetched: FetchedCopies::default(),
            used: UsedKeys::default(),
            refiles: false,
            may_be_prepared: false,
            running: Rc::new(state.cluster.coordinated.begin(id.number)),
            origin,
        }
    }

    /// Moves the attempt out, and leaves one that holds nothing.
    pub(super) fn take(&mut self) -> Attempt {
        Attempt {
            origin: Rc::clone(&self.origin),
            nodes: std::mem::take(&mut self.nodes),
            would_wait: self.would_wait.take(),
            loans: std::mem::take(&mut self.loans),
            fetched: std::mem::take(&mut self.fetched),
            used: std::mem::take(&mut self.used),
            sharding: self.sharding.clone(),
            running: Rc::clone(&self.running),
            ..*self
        }
    }

    pub(super) fn net(&self) -> &Net {
        &self.origin.net
    }

    fn state(&self) -> &State {
        &self.net().worker().state
    }

    /// Says which partitions are certain to be needed. They are reserved node by node, in ascending order, along with
    /// the first work.
    pub(super) async fn plan(&mut self, partitions: PartitionSet) -> Result<(), Abort> {
        self.planned = partitions;
        self.enlist(partitions).await.map(drop)
    }

    /// Has `partitions` reserved before any further work on them; returns them by node.
    pub(super) async fn enlist(&mut self, partitions: PartitionSet) -> Result<Shares, Abort> {
        let (mut shares, mut map) = (Shares::new(), None);
        self.reached.extend(&partitions);
        for partition in partitions.iter() {
            let has = |member: &Member| member.held.contains(partition) || member.wanted.contains(partition);
            let node = match self.nodes.iter().find(|(_, member)| has(member)) {
                Some((node, _)) => *node,
                None => {
                    let map = map.get_or_insert_with(|| self.state().cluster.local_map());
                    let node = map.primary(partition).filter(|node| map.serves(*node));
                    let node = node.ok_or(Abort::Unserved)?;
                    self.member(node).await?.wanted.insert(partition);
                    node
                }
            };
            match shares.iter_mut().find(|(other, _)| *other == node) {
                Some((_, share)) => share.insert(partition),
                None => shares.push((node, PartitionSet::from_iter([partition]))),
            }
        }
        Ok(shares)
    }

    /// The member for `node`, which is added if it is new.
    async fn member(&mut self, node: NodeId) -> Result<&mut Member, Abort> {
        let is_new = node != self.id.node && !self.nodes.contains_key(&node);
        if is_new && !self.net().connect(node).await {
            return Err(Abort::Unserved);
        }
        Ok(self.nodes.entry(node).or_default())
    }

    fn enlisted(&mut self, node: NodeId) -> &mut Member {
        self.nodes.get_mut(&node).expect("work is only for nodes that were enlisted")
    }

    /// Whether others may be waiting for it.
    pub(super) fn holds_anything(&self) -> bool {
        !self.loans.is_empty() || self.nodes.values().any(|member| !member.held.is_empty())
    }

    /// Whether `partition` is enlisted on this very node.
    pub(super) fn is_here(&self, partition: u8) -> bool {
        let own = self.nodes.get(&self.id.node);
        own.is_some_and(|own| own.held.contains(partition) || own.wanted.contains(partition))
    }

    /// Queues work for `node`. The slot means nothing if the work has no result.
    pub(super) fn queue(&mut self, node: NodeId, work: Work) -> Slot {
        let member = self.enlisted(node);
        let slot = Slot { node, index: member.expected };
        member.expected += usize::from(work.has_output());
        member.work_bytes += match &work {
            Work::Call(call) => call.args.as_args().extent(),
            Work::Apply(_, change) => change.effects.len(),
            _ => 0,
        };
        member.work.push(work);
        slot
    }

    /// The result in `slot`, once it has arrived.
    pub(super) fn output(&mut self, slot: Slot) -> Option<Output> {
        self.nodes.get_mut(&slot.node)?.outputs.remove(&slot.index)
    }

    /// Sends the work queued for the nodes that are `due`, and reserves all that was enlisted.
    pub(super) async fn flush(&mut self, is_due: impl Fn(NodeId) -> bool) -> Result<(), Abort> {
        let must_step = |(node, member): &(&NodeId, &Member)| {
            !member.wanted.is_empty() || !member.work.is_empty() && is_due(**node)
        };
        let nodes: SmallVec<[NodeId; 4]> =
            self.nodes.iter().filter(must_step).map(|(node, _)| *node).collect();
        for node in nodes {
            self.step(node, End::Continue).await?;
        }
        Ok(())
    }

    /// Sends queued work of which there is much.
    async fn flush_long(&mut self) -> Result<(), Abort> {
        let is_long =
            |member: &Member| member.work.len() >= MAX_QUEUED.0 || member.work_bytes >= MAX_QUEUED.1;
        match self.nodes.iter().find(|(_, member)| is_long(member)).map(|(node, _)| *node) {
            Some(long) => self.flush(|node| node == long).await,
            None => Ok(()),
        }
    }

    /// Carries out the next step on `node`.
    async fn step(&mut self, node: NodeId, end: End) -> Result<(), Abort> {
        let step = self.next_step(node, end);
        let answer = ask(self.net(), node, Ask::Step(step)).await;
        self.note_answer(node, answer)
    }

    /// Takes the work that is queued for `node`.
    fn next_step(&mut self, node: NodeId, end: End) -> Step {
        let last = self.nodes.iter().rfind(|(_, member)| !member.held.is_empty()).map(|(last, _)| *last);
        let (id, Origin { age, caller, user, .. }, planned) = (self.id, &*self.origin, self.planned);
        let user = (!user.is_free()).then(|| user.name.to_vec());
        let (regions, refiles) = (self.sharding.version, self.refiles);
        let (age, caller, member) = (*age, *caller, self.enlisted(node));
        if regions != 0 || refiles {
            member.work.insert(0, Work::Under { regions, refiles });
        }
        let patience_ns = match last {
            None => u64::MAX,
            Some(last) if last < node && planned.includes(&member.wanted) => ORDERED_PATIENCE_NS,
            Some(_) => PATIENCE_NS,
        };
        (member.work_bytes, member.changing) = (0, PartitionSet::default());
        Step {
            id,
            age,
            held: member.held,
            wanted: member.wanted,
            patience_ns,
            now_ms: member.now_ms,
            caller,
            user,
            needs_memory: std::mem::take(&mut member.needs_memory),
            writes: std::mem::take(&mut member.writes),
            work: std::mem::take(&mut member.work),
            end,
        }
    }

    fn note_answer(&mut self, node: NodeId, answer: Answer) -> Result<(), Abort> {
        if matches!(
            answer,
            Answer::Busy | Answer::NoMemory | Answer::Unsaved | Answer::Unfetched(_) | Answer::Slow
        ) {
            // Nothing was reserved.
            self.enlisted(node).wanted = PartitionSet::default();
        }
        let stepped = match answer {
            Answer::Stepped(stepped) | Answer::Concluded(stepped) => stepped,
            Answer::Busy => return Err(Abort::Conflict),
            Answer::NoMemory => return Err(Abort::NoMemory),
            Answer::Unsaved => return Err(Abort::Unsaved),
            Answer::Unfetched(why) => return Err(Abort::Unfetched(why)),
            Answer::Slow => return Err(Abort::Slow),
            _ => return Err(Abort::Unserved),
        };
        let stats = self.net().worker().stats();
        stats.hits.add(stepped.hits);
        stats.misses.add(stepped.misses);
        self.waited_ns += stepped.waited_ns;
        let member = self.enlisted(node);
        member.held.extend(&std::mem::take(&mut member.wanted));
        member.changed.extend(&stepped.changed);
        member.now_ms = Some(stepped.now_ms);
        let first = member.expected.saturating_sub(stepped.outputs.len());
        member.outputs.extend((first..).zip(stepped.outputs));
        if stepped.has_failed { Err(Abort::Unforeseen) } else { Ok(()) }
    }

    /// Passes the reservations, by node, to a caller that has them released.
    pub(super) fn into_reservations(mut self) -> Vec<(NodeId, Vec<u8>)> {
        let nodes = std::mem::take(&mut self.nodes).into_iter();
        nodes.map(|(node, member)| (node, member.held.iter().collect())).collect()
    }
}

impl Drop for Attempt {
    fn drop(&mut self) {
        if let Some(release) = self.abort() {
            self.net().spawn(release);
        }
    }
}
