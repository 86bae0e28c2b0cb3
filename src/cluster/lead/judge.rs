//! Which members the leader puts on [probation](crate::probation), and for how long.
//!
//! A member is compared with the median of all members that hold data, so trouble that most of them have puts nobody on
//! probation. What must outlast a leader is in the metadata. Only the time for which a member has been healthy is not, and
//! begins anew under each leader.
//!
//! Invariant: at most half of the members that hold data are put on probation.

use super::Asker;
use crate::metadata::{Change, Member, Metadata, NodeId};
use crate::probation::{self, Cause, Record};
use crate::stalls::{SLOW_MS, Stalls};
use shoal_base::ordered::{ColdSort, VecMap};

#[cfg(test)]
mod tests;

/// A member is flapping once it has lost its lease this many times, and this many times as often as the median member.
const FLAPPING_LOSSES: u32 = 3;
/// A member is slow if requests wait at least [`SLOW_MS`] for it, and this many times as long as for the median member.
const SLOW_FACTOR: u32 = 4;
/// A record is dropped once its member has been healthy for this long beyond its probation, in s.
const MEMORY_S: u64 = 600;
/// A member that has been down for this long is not flapping, and leaves its place on probation to another, in ns.
const DEAD_NS: u64 = 30_000_000_000;

/// What a leader has seen of its members' health.
#[derive(Default)]
pub(super) struct Judge {
    /// What each member has last reported.
    stalls: VecMap<NodeId, Stalls>,
    /// The process of each member that this leader has heard from, unless that member is being drained, as before an
    /// orderly stop.
    running: VecMap<NodeId, u64>,
    /// When each member was last seen in trouble, or first seen.
    troubled_ns: VecMap<NodeId, u64>,
    /// Since when each member that is down has been seen so.
    down_ns: VecMap<NodeId, u64>,
}

impl Judge {
    pub(super) fn note_stalls(&mut self, node: NodeId, stalls: Stalls) {
        self.stalls.insert(node, stalls);
    }

    /// The change of the records that is to be proposed together with `changes`, if any. `heard` has the last request for a
    /// lease of each member.
    pub(super) fn review(
        &mut self,
        map: &Metadata,
        changes: &[Change],
        heard: &VecMap<NodeId, Asker>,
        now_ns: u64,
    ) -> Option<Change> {
        self.stalls.retain(|node, _| map.serves(*node));
        let down = map.members.keys().filter(|node| !map.is_up(**node));
        self.down_ns = down.map(|node| (*node, self.down_ns.get(node).copied().unwrap_or(now_ns))).collect();
        let records = probation::records(map);
        let record_of = |node: NodeId| records.get(&node).copied().unwrap_or_default();
        let holders = || map.members.values().filter(|member| !member.witness);
        let usual_losses = median(holders().map(|member| record_of(member.id).losses));
        let usual_wait_ms = median(self.stalls.values().map(|stalls| stalls.peak_ms));
        let on_probation = holders().filter(|member| record_of(member.id).cause.is_some()).count();
        let mut places = (holders().count() / 2).saturating_sub(on_probation);
        let former = records.keys().filter(|node| !holders().any(|member| member.id == **node));
        let mut settings: Vec<_> = former.map(|node| Record::default().setting(*node)).collect();
        for member in holders() {
            let node = member.id;
            // A loss counts when the member is back, so that it is on probation before it can be given anything.
            let returns = changes.contains(&Change::Up { node, incarnation: member.incarnation });
            let has_lost = self.has_crashed(map, member, heard) || returns;
            let wait_ms = self.stalls.get(&node).map_or(0, |stalls| stalls.lasting_ms);
            let is_slow = wait_ms >= SLOW_MS && wait_ms / SLOW_FACTOR >= usual_wait_ms;
            let healthy_s = self.healthy_s(node, has_lost || is_slow || !map.is_up(node), now_ns);
            let mut record = record_of(node);
            record.losses = record.losses.saturating_add(has_lost.into());
            let is_flapping = has_lost && record.losses / FLAPPING_LOSSES >= usual_losses.max(1);
            let is_dead =
                !returns && self.down_ns.get(&node).is_some_and(|since_ns| now_ns - since_ns >= DEAD_NS);
            // Draining is how an operator tells that the node has been looked after.
            if map.draining.contains(&node) || healthy_s >= record.length_s() + MEMORY_S {
                record = Record::default();
            } else if healthy_s >= record.length_s() || is_dead {
                record.cause = None;
            } else if (is_flapping || is_slow) && record.cause.is_none() && places > 0 {
                places -= 1;
                record.probations = record.probations.saturating_add(1);
                record.cause = Some(if is_flapping { Cause::Flapping } else { Cause::Slow });
            }
            if record != record_of(node) {
                settings.push(record.setting(node));
            }
        }
        (!settings.is_empty()).then_some(Change::Set(settings))
    }

    /// Whether a new process of `member` has just replaced one that ended without notice. A process that this leader has
    /// never heard from may have been stopped together with all others.
    fn has_crashed(&mut self, map: &Metadata, member: &Member, heard: &VecMap<NodeId, Asker>) -> bool {
        let before = self.running.remove(&member.id);
        let is_heard = heard.get(&member.id).is_some_and(|asker| asker.incarnation == member.incarnation);
        if is_heard && !map.draining.contains(&member.id) {
            self.running.insert(member.id, member.incarnation);
        }
        before.is_some_and(|incarnation| incarnation != member.incarnation)
    }

    /// For how long `node` has been healthy, in s.
    fn healthy_s(&mut self, node: NodeId, is_troubled: bool, now_ns: u64) -> u64 {
        let troubled_ns = self.troubled_ns.entry(node).or_insert(now_ns);
        if is_troubled {
            *troubled_ns = now_ns;
        }
        now_ns.saturating_sub(*troubled_ns) / 1_000_000_000
    }
}

/// The lower median, so that one of two members can stand out; 0 if there are no `values`.
fn median(values: impl Iterator<Item = u32>) -> u32 {
    let mut values: Vec<u32> = values.collect();
    values.cold_sort();
    values.get(values.len().saturating_sub(1) / 2).copied().unwrap_or(0)
}
