//! The cluster's time, by which keys expire: the median of the members' clocks.
//!
//! A member does not read the time from its own clock. It counts on from a *base* with its monotonic clock, so a clock
//! that jumps changes nothing by itself. In *rounds* it asks the others for their clocks, and moves its base to the median:
//!
//! - A member that does not answer counts as agreeing with the time so far, and so does a tie. So it takes most of the
//!   members to move the time, and of two members it takes both.
//! - A move needs two rounds in a row. The answers of one round are not of one instant, and may catch two clocks that
//!   are wrong one after the other.
//! - A member whose clock is close to the median uses that clock. In a healthy cluster, all do.
//! - A new process has no time until another member tells it one, or confirms its clock. It takes no part until then.
//!
//! Each member decides for itself, so none of this depends on a leader. A base is the Unix time, in ns, at which the
//! member's monotonic clock was 0; all clocks and times here are converted to bases.
//!
//! Sending the time with the leases would take fewer messages, but would tie it to a leader, which may be new or missing.

use super::metadata::{Metadata, NodeId};
use serde::{Deserialize, Serialize};
use shoal_base::ordered::{ColdSort, VecMap};

#[cfg(test)]
mod tests;

/// Clocks that differ by at most this much are as good as equal, in ns.
const TOLERANCE_NS: u64 = 100_000_000;
/// A clock that is further than this from the cluster's time is reported as wrong, in ms.
const WRONG_MS: u64 = 1000;
/// How often a member compares the clocks while nothing changes, in ns.
const ROUND_INTERVAL_NS: u64 = 950_000_000;
/// How long new processes whose clocks disagree wait for another member to decide between them, in ns.
const DISPUTE_TIMEOUT_NS: u64 = 10_000_000_000;

/// Whether a clock that is so far ahead of the cluster's time is wrong.
pub fn is_wrong(offset_ms: i64) -> bool {
    offset_ms.unsigned_abs() > WRONG_MS
}

/// What a member answers, as Unix times in ns.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Reading {
    clock_ns: i64,
    /// The cluster's time, unless the member has yet to learn it.
    time_ns: Option<i64>,
}

/// The bases that a reading may stand for: it was taken at some moment between the question and the answer.
#[derive(Clone, Copy)]
struct Span {
    least: i64,
    most: i64,
}

impl Span {
    fn of(unix_ns: i64, asked_ns: u64, now_ns: u64) -> Span {
        Span {
            least: unix_ns.saturating_sub_unsigned(now_ns),
            most: unix_ns.saturating_sub_unsigned(asked_ns),
        }
    }

    /// The one that is nearest to `base`. A slow answer thus never looks like a wrong clock.
    fn nearest(self, base: i64) -> i64 {
        base.max(self.least).min(self.most)
    }
}

/// The answers that a member has got in one round.
#[derive(Default)]
pub struct Round {
    clocks: VecMap<NodeId, Span>,
    times: Vec<Span>,
}

impl Round {
    /// Records the answer of `node`, and when it was asked for and arrived.
    pub fn hear(&mut self, node: NodeId, reading: Reading, asked_ns: u64, now_ns: u64) {
        let span = |unix_ns| Span::of(unix_ns, asked_ns, now_ns);
        self.clocks.insert(node, span(reading.clock_ns));
        self.times.extend(reading.time_ns.map(span));
    }

    /// This member's clock and those of the others, each as near to `base` as it may be.
    fn clocks_near(&self, base: i64, own: i64) -> Vec<i64> {
        self.clocks.values().map(|span| span.nearest(base)).chain([own]).collect()
    }
}

/// What one process knows of the cluster's time. Its methods take `own`, the base of the member's own clock.
pub struct Timekeeper {
    me: NodeId,
    incarnation: u64,
    base: Option<i64>,
    /// Whether the last round would have moved the base ahead or back.
    wanted_ahead: Option<bool>,
    /// Since when this process has known only clocks that disagree.
    disputed_ns: Option<u64>,
    last: Option<LastRound>,
    offsets_ms: VecMap<NodeId, i64>,
}

/// How things stood when the last round began.
struct LastRound {
    at_ns: u64,
    own: i64,
    asked: Vec<NodeId>,
}

impl Timekeeper {
    /// That of the process `incarnation` of member `me`.
    pub fn new(me: NodeId, incarnation: u64) -> Timekeeper {
        let offsets_ms = VecMap::new();
        Timekeeper {
            me,
            incarnation,
            base: None,
            wanted_ahead: None,
            disputed_ns: None,
            last: None,
            offsets_ms,
        }
    }

    /// The base of the cluster's time, once it is known.
    pub fn base(&self) -> Option<i64> {
        self.base
    }

    /// Whether this process has no time because the clocks that it knows disagree.
    pub fn is_disputed(&self) -> bool {
        self.base.is_none() && self.disputed_ns.is_some()
    }

    /// How far the clock of each running member is ahead of the cluster's time.
    pub fn offsets_ms(&self) -> &VecMap<NodeId, i64> {
        &self.offsets_ms
    }

    /// The answer to another member.
    pub fn reading(&self, own: i64, now_ns: u64) -> Reading {
        let unix_ns = |base: i64| base.saturating_add_unsigned(now_ns);
        Reading { clock_ns: unix_ns(own), time_ns: self.base.map(unix_ns) }
    }

    /// Begins a round if one is due, and returns the members to ask. Call this several times a second.
    pub fn begin(&mut self, map: &Metadata, own: i64, now_ns: u64) -> Option<Vec<NodeId>> {
        // A new process has the map from its disk, by which the wrong members may be down.
        let is_asked = |node: &NodeId| *node != self.me && (self.base.is_none() || map.is_up(*node));
        let asked: Vec<NodeId> = map.members.keys().copied().filter(is_asked).collect();
        let is_fresh = self.last.as_ref().is_some_and(|last| {
            now_ns.saturating_sub(last.at_ns) < ROUND_INTERVAL_NS
                && is_near(last.own, own)
                && last.asked == asked
        });
        let is_sure = self.base.is_some() && self.wanted_ahead.is_none();
        if (is_fresh && is_sure) || !map.members.contains_key(&self.me) {
            return None;
        }
        self.last = Some(LastRound { at_ns: now_ns, own, asked: asked.clone() });
        Some(asked)
    }

    /// Gives a new process its time if the answers so far suffice for that. Returns whether they did, which ends the round.
    pub fn conclude_early(&mut self, map: &Metadata, round: &Round, own: i64) -> bool {
        if self.base.is_some() || self.has_jumped(own) {
            return false;
        }
        let mut times: Vec<i64> = round.times.iter().map(|span| span.nearest(own)).collect();
        let (middle, agreeing) = agreement(round, own);
        let confirmed = (agreeing >= 2 && 2 * agreeing > map.members.len()).then_some(middle);
        let Some(base) = medians(&mut times).map(|(_, upper)| upper).or(confirmed) else { return false };
        self.start_at(base, own);
        true
    }

    /// Ends a round in which no further answer is expected.
    pub fn conclude(&mut self, map: &Metadata, round: &Round, own: i64, now_ns: u64) {
        if let Some(base) = self.base {
            self.follow(map, round, base, own);
        } else if !self.has_jumped(own)
            && !self.conclude_early(map, round, own)
            && let Some(base) = self.without_majority(map, round, own, now_ns)
        {
            self.start_at(base, own);
        }
    }

    /// Whether this member's clock has been set during the round. It may then agree with one that has been put right since.
    fn has_jumped(&self, own: i64) -> bool {
        self.last.as_ref().is_some_and(|last| !is_near(last.own, own))
    }

    /// Gives a new process its time.
    pub fn start_at(&mut self, base: i64, own: i64) {
        self.base = Some(own_if_near(base, own));
        // The first answers may have waited for a handshake, so another round follows at once.
        self.last = None;
    }

    /// The time of a new process that finds no member with a time, and no majority of clocks that agree.
    fn without_majority(&mut self, map: &Metadata, round: &Round, own: i64, now_ns: u64) -> Option<i64> {
        if round.clocks.is_empty() {
            // Until the cluster has admitted this process, the others may merely be starting later.
            let is_admitted = map.members.get(&self.me).is_some_and(|me| me.incarnation == self.incarnation);
            let is_alone =
                is_admitted && map.members.keys().all(|node| *node == self.me || !map.is_up(*node));
            return is_alone.then_some(own);
        }
        let (middle, agreeing) = agreement(round, own);
        if agreeing >= 2 {
            return Some(middle);
        }
        let are_all_heard = round.clocks.len() + 1 >= map.members.len();
        let waited_ns = now_ns.saturating_sub(*self.disputed_ns.get_or_insert(now_ns));
        // Of two clocks this is the earlier: keys that expire late do less harm than keys that are lost.
        (are_all_heard || waited_ns >= DISPUTE_TIMEOUT_NS).then_some(middle)
    }

    /// Moves the `base` to the median of the clocks.
    fn follow(&mut self, map: &Metadata, round: &Round, base: i64, own: i64) {
        // The later of two times counts, as a monotonic clock may stand still but does not leap.
        let mut times: Vec<i64> = round.times.iter().map(|span| span.nearest(base)).chain([base]).collect();
        let so_far = medians(&mut times).map_or(base, |(_, upper)| upper);
        let is_missed =
            |node: &&NodeId| **node != self.me && map.is_up(**node) && !round.clocks.contains_key(node);
        let mut clocks = round.clocks_near(base, own);
        let count = clocks.len() + map.members.keys().filter(is_missed).count();
        // The last running member of several has nobody to confirm its clock.
        clocks.resize(count.max(map.members.len().min(2)), so_far);
        let median = medians(&mut clocks).map_or(so_far, |(lower, upper)| so_far.clamp(lower, upper));
        let wanted = own_if_near(median, own);
        let is_ahead = wanted > base;
        if !is_near(wanted, base) && self.wanted_ahead != Some(is_ahead) {
            self.wanted_ahead = Some(is_ahead);
            return;
        }
        self.wanted_ahead = None;
        self.base = Some(wanted);
        let offset_ms = |clock: i64| clock.saturating_sub(wanted) / 1_000_000;
        self.offsets_ms.retain(|node, _| map.is_up(*node));
        self.offsets_ms
            .extend(round.clocks.iter().map(|(node, span)| (*node, offset_ms(span.nearest(wanted)))));
        self.offsets_ms.insert(self.me, offset_ms(own));
    }
}

/// The base of a node that runs no rounds yet, and has been told that the time is `time_ns`. Its base `so_far` stays if it fits.
pub fn borrowed_base(so_far: i64, time_ns: i64, asked_ns: u64, now_ns: u64) -> i64 {
    Span::of(time_ns, asked_ns, now_ns).nearest(so_far)
}

/// The lower median of the clocks in `round`, and how many of them are not wrong by it.
fn agreement(round: &Round, own: i64) -> (i64, usize) {
    let mut clocks = round.clocks_near(own, own);
    let middle = medians(&mut clocks).map_or(own, |(lower, _)| lower);
    (middle, clocks.iter().filter(|clock| !is_wrong(clock.saturating_sub(middle) / 1_000_000)).count())
}

fn is_near(one: i64, other: i64) -> bool {
    one.abs_diff(other) <= TOLERANCE_NS
}

fn own_if_near(base: i64, own: i64) -> i64 {
    if is_near(base, own) { own } else { base }
}

/// The lower and the upper median, which are the same for an odd number of `values`.
fn medians(values: &mut [i64]) -> Option<(i64, i64)> {
    values.cold_sort();
    Some((values[values.len().checked_sub(1)? / 2], values[values.len() / 2]))
}
