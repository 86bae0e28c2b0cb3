//! The data that transactions need only beside nodes of link protocol 7: see `transaction/protocol7.rs`.

use super::{Caller, End, Locks, Patience, TransactionId, Work};
use crate::cluster::link::Peer;
use crate::cluster::metadata::{Metadata, NodeId};
use crate::ordered::VecMap;
use crate::state::keyspace::partition::PartitionSet;
use parking_lot::RwLock;
use serde::{Deserialize, Serialize};

/// A [`super::Step`] that locks whole partitions.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Step {
    id: TransactionId,
    age: u64,
    held: PartitionSet,
    wanted: PartitionSet,
    patience_ns: u64,
    now_ms: Option<i64>,
    caller: Caller,
    user: Option<Vec<u8>>,
    needs_memory: bool,
    writes: bool,
    work: Vec<Work>,
    end: End,
}

impl From<super::Step> for Step {
    fn from(step: super::Step) -> Step {
        let super::Step { id, age, held, now_ms, caller, user, needs_memory, writes, work, end, .. } = step;
        let wanted = step.wanted.partitions();
        let patience_ns = step.patience.older_ns;
        Step { id, age, held, wanted, patience_ns, now_ms, caller, user, needs_memory, writes, work, end }
    }
}

impl From<Step> for super::Step {
    fn from(step: Step) -> super::Step {
        let Step { id, age, held, now_ms, caller, user, needs_memory, writes, work, end, .. } = step;
        let patience = Patience { older_ns: step.patience_ns, younger_ns: u64::MAX };
        let wanted = Locks::whole(step.wanted);
        let is_first = held.is_empty();
        let known = u64::MAX;
        super::Step {
            id,
            age,
            known,
            held,
            wanted,
            patience,
            is_first,
            now_ms,
            caller,
            user,
            needs_memory,
            writes,
            work,
            end,
            announcement: None,
        }
    }
}

/// The latest process of each node that has had a link with this one.
#[derive(Default)]
pub struct Peers {
    known: RwLock<VecMap<NodeId, Peer>>,
}

impl Peers {
    /// Notes the other end of a new link.
    pub fn note(&self, peer: Peer) {
        self.known.write().insert(peer.node, peer);
    }

    /// Whether `node` is known to speak only protocol 7.
    pub(crate) fn is_old(&self, node: NodeId) -> bool {
        self.known.read().get(&node).is_some_and(|peer| peer.version == 7)
    }

    /// Whether a member of `map` that serves, other than `me`, may speak only protocol 7.
    pub fn may_be_old(&self, map: &Metadata, me: NodeId) -> bool {
        map.members.keys().any(|node| *node != me && self.is_old(*node))
    }
}
