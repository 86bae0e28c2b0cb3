//! The steps that the reconciler delays while replicas hold read leases (`state/replication/read_leases/pledges.rs`).

use super::Reconciler;
use crate::cluster::metadata::{Assignment, Metadata, NodeId};
use crate::ordered::{VecMap, VecSet};
use crate::state::State;
use crate::state::replication::read_leases::{longest_ns, with_margin};

/// What waits for read leases to end.
#[derive(Default)]
pub(super) struct Readers {
    /// The partitions in which the map has yet to take effect.
    pub(super) held_back: VecSet<u8>,
    /// The nodes whose streams have yet to end.
    pub(super) streams: VecSet<NodeId>,
    /// For partitions of other primaries from which a running replica was dropped: when its read lease has surely
    /// ended.
    lease_ends_ns: VecMap<u8, u64>,
}

impl Readers {
    /// Whether read leases still delay the map for some partition or stream.
    pub(super) fn are_awaited(&self) -> bool {
        !self.held_back.is_empty() || !self.streams.is_empty()
    }

    /// Notes the replicas that the `map` has dropped since the one `before`.
    pub(super) fn note_dropped(&mut self, state: &State, before: &Metadata, map: &Metadata, now_ns: u64) {
        self.lease_ends_ns.retain(|_, until_ns| now_ns < *until_ns);
        if state.cluster.read_leases.databases() == 0 {
            return;
        }
        for ((number, new), old) in map.numbered().zip(&before.partitions) {
            let is_dropped = |node: &NodeId| {
                let is_same_process =
                    before.members.get(node).is_some_and(|member| map.runs(*node, member.incarnation));
                !new.in_sync.contains(node) && map.is_up(*node) && is_same_process
            };
            if old.primary() != Some(state.cluster.me()) && old.replicas().iter().any(is_dropped) {
                self.lease_ends_ns.insert(number, now_ns + with_margin(longest_ns(map)));
            }
        }
    }

    /// Whether a new primary must wait for a read lease to end before it serves.
    ///
    /// If the old primary restarted or left, the failover did not wait for its leases. In-sync replicas stop reading
    /// when they learn of the new epoch, which the promotion ensures, but a replica that was just dropped may still be
    /// reading.
    pub(super) fn must_delay_promotion(&self, number: u8, assignment: &Assignment, now_ns: u64) -> bool {
        !assignment.was_handed_over
            && self.lease_ends_ns.get(&number).is_some_and(|until_ns| now_ns < *until_ns)
    }
}

impl Reconciler {
    /// Applies `map` again if one of the pledges that delayed it has ended.
    pub(super) fn apply_after_leases(&mut self, state: &State, map: &Metadata, now_ns: u64) {
        let pledges = &state.cluster.read_leases.pledges;
        pledges.expire(now_ns);
        if self.readers.held_back.iter().any(|number| !pledges.would_be_broken(*number, now_ns))
            || self.readers.streams.iter().any(|node| !pledges.has_any(*node))
        {
            self.assign_all(state, map, map, now_ns);
        }
    }
}
