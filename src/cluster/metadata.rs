//! The metadata that all members of a cluster agree on: the members, and which of them hold each partition.
//!
//! [`Metadata`] changes only through [`Metadata::apply`], with changes that the control plane has put into
//! one order for all members. So all members that have seen the same changes hold the same metadata. It never
//! contains cached data.
//!
//! The rules are those of PacificA (Lin et al., 2008): a partition has a primary and in-sync replicas; the
//! set of in-sync replicas changes only here, under the epoch that the proposer knew; and only an in-sync
//! replica may become primary, under a new epoch. A change that violates these rules is refused and changes
//! nothing, so a change that arrives twice or late does no harm.
//!
//! Invariants of an [`Assignment`]: the primary, if there is one, is first in `in_sync`; no node is in
//! `in_sync` or `joining` twice or in both; all of them are members; `epoch` never decreases, and two
//! primaries never share one.

mod change;
pub mod raw;

pub use change::{Change, Outcome};
pub use change::{Refusal, size_of_settings};

use serde::{Deserialize, Serialize};

use shoal_base::ordered::{PersistentMap, VecMap, VecSet};

#[cfg(any(test, feature = "testing"))]
pub mod samples;

#[cfg(test)]
mod tests;

/// The number of partitions of the keyspace.
pub const PARTITIONS: usize = 256;

/// A member's identifier: random, assigned once, never reused. Zero stands for no node.
pub type NodeId = u64;

/// A member of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// Its identifier.
    pub id: NodeId,
    /// A random identifier of its current process. A new one means that its memory is empty.
    pub incarnation: u64,
    /// The host name or address at which clients and members reach it.
    pub host: String,
    /// Its RESP port; the TLS port if there is no other.
    pub port: u16,
    /// Its port for RESP over TLS; 0 for none.
    pub tls_port: u16,
    /// Its port for the memcached protocol; 0 for none.
    pub memcached_port: u16,
    /// Its port for other members.
    pub cluster_port: u16,
    /// The rack, room or zone it is in; copies are kept in different zones where possible. Empty if unknown.
    pub zone: String,
    /// Whether it only votes and holds no data.
    pub witness: bool,
    /// Whether it serves.
    pub standing: Standing,
}

impl Member {
    /// Its name for logs and messages: identifier, host and port.
    pub fn name(&self) -> String {
        format!("{:016x} ({}:{})", self.id, self.host, self.port)
    }

    /// Where clients reach it, and how replies name it.
    pub fn address(&self) -> String {
        format!("{}:{}", self.host, self.port)
    }

    /// How `join` names it.
    pub fn seed(&self) -> String {
        format!("{}@{}", self.address(), self.cluster_port)
    }

    /// The port for a client that connects by TLS, or without it.
    pub fn client_port(&self, by_tls: bool) -> u16 {
        if by_tls && self.tls_port != 0 { self.tls_port } else { self.port }
    }

    /// Whether it holds data and is believed to serve.
    fn serves(&self) -> bool {
        self.standing != Standing::Down && !self.witness
    }

    /// The address at which it listens for other members.
    pub fn cluster_address(&self) -> String {
        format!("{}:{}", self.host, self.cluster_port)
    }
}

/// Whether a member serves.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Standing {
    /// The member is believed to serve.
    Up,
    /// The member was silent for too long: it holds no lease.
    Down,
}

/// The nodes that hold a partition.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Assignment {
    /// Increases with each new primary.
    pub epoch: u64,
    /// The nodes that have every acknowledged write, the primary first. Empty if the partition has yet to begin.
    pub in_sync: Vec<NodeId>,
    /// The nodes that are being given a copy.
    pub joining: Vec<NodeId>,
    /// The in-sync replica that will replace the primary.
    pub hand_over: Option<NodeId>,
    /// Whether the last primary handed over, so that this one has everything.
    pub was_handed_over: bool,
    /// Increases with each copy that is given up.
    pub given_up: u64,
    /// The epoch in which the partition last began empty: all earlier copies are void.
    pub empty_since: u64,
}

/// A period in which a partition has one primary and no copy of it is given up. A primary's report about its
/// copies refers to one such period: a copy that was given up and restarted since is a different one, even on
/// the same node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Period {
    /// See [`Assignment::epoch`].
    pub epoch: u64,
    /// See [`Assignment::given_up`].
    pub(crate) given_up: u64,
}

impl Assignment {
    /// The node that serves the partition.
    pub fn primary(&self) -> Option<NodeId> {
        self.in_sync.first().copied()
    }

    /// The in-sync nodes other than the primary.
    pub fn replicas(&self) -> &[NodeId] {
        self.in_sync.get(1..).unwrap_or_default()
    }

    /// Whether `node` has a copy, or is being given one.
    pub fn involves(&self, node: NodeId) -> bool {
        self.in_sync.contains(&node) || self.joining.contains(&node)
    }

    /// Whether the partition is being copied or handed over.
    pub fn is_moving(&self) -> bool {
        !self.joining.is_empty() || self.hand_over.is_some()
    }

    /// The current period, which reports must name.
    pub fn period(&self) -> Period {
        Period { epoch: self.epoch, given_up: self.given_up }
    }

    fn forget(&mut self, node: NodeId) {
        self.given_up += u64::from(self.involves(node));
        self.in_sync.retain(|other| *other != node);
        self.joining.retain(|other| *other != node);
        if self.hand_over == Some(node) {
            self.hand_over = None;
        }
    }

    /// Makes `node` the primary, under a new epoch.
    fn promote(&mut self, node: NodeId) {
        self.in_sync.retain(|other| *other != node);
        self.in_sync.insert(0, node);
        self.joining.retain(|other| *other != node);
        self.hand_over = None;
        self.was_handed_over = false;
        self.epoch += 1;
    }
}

/// The cluster's metadata.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Metadata {
    /// Increases with every effective change.
    pub version: u64,
    /// The cluster's random identifier; 0 before the cluster is founded.
    pub cluster: u64,
    /// The members.
    pub members: VecMap<NodeId, Member>,
    /// The nodes that hold each partition.
    pub partitions: Vec<Assignment>,
    /// How many nodes should hold each partition, including the primary.
    pub copies: usize,
    /// Settings that all nodes share. `None` marks a setting as removed, whatever a node's own configuration
    /// says.
    #[serde(serialize_with = "raw::write_map", deserialize_with = "raw::read_settings")]
    pub settings: Agreed,
    /// Partitions placed by hand, with the node that serves them whenever it can.
    pub pins: VecMap<u8, NodeId>,
    /// Members whose partitions are being moved to others, even while they are down.
    pub draining: VecSet<NodeId>,
    /// Members that keep entries for replicas that do not answer, and the process of each that has all of them: see
    /// [`keepers`](super::hint_holders).
    pub keepers: VecMap<NodeId, u64>,
    /// For each member, its last change proposed by [`Change::Once`], and the outcome.
    answered: VecMap<NodeId, (u64, Outcome)>,
}

/// The name of a setting.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Setting {
    /// A user; the value holds its rules in ACL-file format.
    User(Vec<u8>),
    /// A library of functions; the value is its code.
    Library(String),
    /// A configuration directive; the value is the directive's.
    Directive(String),
}

/// Settings and their values; `None` removes a setting.
pub type Settings = Vec<(Setting, Option<Vec<u8>>)>;

/// The settings that the members have agreed on.
pub type Agreed = PersistentMap<Setting, Option<Vec<u8>>>;

impl Default for Metadata {
    fn default() -> Self {
        Metadata {
            version: 0,
            cluster: 0,
            members: VecMap::new(),
            partitions: vec![Assignment::default(); PARTITIONS],
            copies: 2,
            settings: Agreed::default(),
            pins: VecMap::new(),
            draining: VecSet::new(),
            keepers: VecMap::new(),
            answered: VecMap::new(),
        }
    }
}

impl Metadata {
    /// The number of the last [`Change::Once`] of `node` that has been applied.
    pub fn last_proposal(&self, node: NodeId) -> Option<u64> {
        self.answered.get(&node).map(|(number, _)| *number)
    }

    /// Whether the cluster is founded.
    pub fn is_founded(&self) -> bool {
        self.cluster != 0
    }

    /// Whether `node` is a member that is believed to run.
    pub fn is_up(&self, node: NodeId) -> bool {
        self.members.get(&node).is_some_and(|member| member.standing == Standing::Up)
    }

    /// Whether this process of `node` is believed to run: it is neither down nor replaced.
    pub fn runs(&self, node: NodeId, incarnation: u64) -> bool {
        self.is_up(node) && self.members[&node].incarnation == incarnation
    }

    /// Whether `node` is a member that holds data and is believed to serve.
    pub fn serves(&self, node: NodeId) -> bool {
        self.members.get(&node).is_some_and(Member::serves)
    }

    /// Whether `node` may be given partitions: it serves and is not being drained.
    pub fn takes_partitions(&self, node: NodeId) -> bool {
        self.serves(node) && !self.draining.contains(&node)
    }

    /// Whether `node` is up while its partitions are being moved to others.
    pub fn is_draining(&self, node: NodeId) -> bool {
        self.draining.contains(&node) && self.is_up(node)
    }

    /// The members that hold data and are believed to serve.
    pub fn serving_nodes(&self) -> impl Iterator<Item = NodeId> + Clone {
        self.members.keys().copied().filter(|node| self.serves(*node))
    }

    /// Whether the primary of `assignment` is believed to serve.
    pub fn is_served(&self, assignment: &Assignment) -> bool {
        assignment.primary().is_some_and(|primary| self.serves(primary))
    }

    /// Whether `partition` has no serving primary.
    pub fn is_unserved(&self, partition: u8) -> bool {
        self.partitions.get(usize::from(partition)).is_some_and(|assignment| !self.is_served(assignment))
    }

    /// The number of partitions that a serving primary is copying or handing over.
    pub fn moving(&self) -> usize {
        self.partitions
            .iter()
            .filter(|assignment| assignment.is_moving() && self.is_served(assignment))
            .count()
    }

    /// A node's name for logs and messages.
    pub fn name(&self, node: NodeId) -> String {
        match self.members.get(&node) {
            Some(member) => member.name(),
            None => format!("{node:016x}"),
        }
    }

    /// The primary of `partition`.
    pub fn primary(&self, partition: u8) -> Option<NodeId> {
        self.partitions.get(usize::from(partition))?.primary()
    }

    /// The partitions with their numbers.
    pub fn numbered(&self) -> impl Iterator<Item = (u8, &Assignment)> {
        (0..=u8::MAX).zip(&self.partitions)
    }
}
