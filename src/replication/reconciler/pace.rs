//! The pace of a full sync: as fast as possible without making clients wait.
//!
//! This is delay-based congestion control, after LEDBAT. A node applies what it is sent in order, so a change
//! that a client waits for queues behind the parts in flight. The time until a part is acknowledged, compared
//! with the quickest recent part, therefore shows how long clients wait, whether for other parts, a busy
//! network or a busy processor. While this delay is small, the window grows; when it is not, the window is
//! halved. If even the smallest window causes too much delay, the sync pauses between parts.
//!
//! This applies to nodes that have little else to do. The delay reflects client calls as a whole, not the one
//! in a hundred that met a part, so while clients are served, only a few parts are sent at a time, followed
//! by a pause.
//!
//! Times are in ns; sockets and partitions are unknown here.

use crate::state::replication::full_sync::PART_BYTES;
use std::collections::VecDeque;

/// How much longer than the quickest recent part a part may take before the window shrinks, in ns.
const TARGET_DELAY_NS: u64 = 200_000;
/// The pause between parts if even the smallest window makes clients wait, in ns.
const REST_DELAY_NS: u64 = 2_000_000;
/// The quickest part is remembered for at least this long, and for at most twice as long, in ns.
const BASE_DELAY_INTERVAL_NS: u64 = 5_000_000_000;
/// The smallest and the largest window, in parts.
const PARTS: (usize, usize) = (2, 128);
/// Parts sent at a time while clients are served.
const PARTS_BESIDE: usize = 2;

/// The pace of full syncs to one node.
#[derive(Clone)]
pub struct Pace {
    /// The approximate number of bytes of a partition in one record: requests wait while it is built and
    /// while it is applied.
    part: usize,
    /// No further part is sent while this many bytes are in flight.
    window: usize,
    /// The parts in flight.
    under_way: VecDeque<Part>,
    /// The quickest part of the current interval and of the previous one, in ns.
    quickest_ns: [u64; 2],
    /// The start of the current interval.
    spell_ns: u64,
    /// Parts sent before this time are ignored: the window has already shrunk because of others sent along
    /// with them.
    judged_ns: u64,
    /// Nothing is sent before this time.
    rests_until_ns: u64,
    /// Whether this node is serving clients.
    serves: bool,
}

#[derive(Clone, Copy)]
struct Part {
    /// The position in the stream at which the part ends.
    end: u64,
    bytes: usize,
    sent_ns: u64,
}

impl Default for Pace {
    fn default() -> Pace {
        Pace::new(PART_BYTES)
    }
}

impl Pace {
    /// The pace for parts of about `part` bytes.
    pub fn new(part: usize) -> Pace {
        Pace {
            part,
            window: PARTS.0 * part,
            under_way: VecDeque::new(),
            quickest_ns: [u64::MAX; 2],
            spell_ns: 0,
            judged_ns: 0,
            rests_until_ns: 0,
            serves: false,
        }
    }

    /// The approximate number of bytes of a partition to send in one record.
    pub fn part(&self) -> usize {
        self.part
    }

    /// Whether another part may be sent.
    pub fn has_room(&self, now_ns: u64) -> bool {
        now_ns >= self.rests_until_ns
            && self.under_way.iter().map(|part| part.bytes).sum::<usize>() < self.window
    }

    /// Records that a part was sent that ends at position `end` of the stream.
    pub fn sent(&mut self, end: u64, bytes: usize, now_ns: u64) {
        self.under_way.push_back(Part { end, bytes, sent_ns: now_ns });
        if self.serves && !self.has_room(now_ns) {
            self.rests_until_ns = now_ns + REST_DELAY_NS;
        }
    }

    /// The position in the stream at which the first part in flight ends, if more may be sent once it is acknowledged.
    pub fn awaited(&self) -> Option<u64> {
        self.under_way.front().filter(|_| !self.serves).map(|part| part.end)
    }

    /// Records that everything up to position `acked` has been acknowledged. `serves` says whether this node
    /// is serving clients.
    pub fn arrived(&mut self, acked: u64, now_ns: u64, serves: bool) {
        self.serves = serves;
        if serves {
            self.window = PARTS_BESIDE * self.part;
        }
        while let Some(part) = self.under_way.front().copied().filter(|part| part.end <= acked) {
            self.under_way.pop_front();
            if !serves {
                self.judge(part, now_ns);
            }
        }
    }

    /// Adapts the window to the delay of a part that has been acknowledged.
    fn judge(&mut self, part: Part, now_ns: u64) {
        let took_ns = now_ns.saturating_sub(part.sent_ns);
        if now_ns.saturating_sub(self.spell_ns) > BASE_DELAY_INTERVAL_NS {
            (self.quickest_ns, self.spell_ns) = ([u64::MAX, self.quickest_ns[0]], now_ns);
        }
        self.quickest_ns[0] = self.quickest_ns[0].min(took_ns);
        let quickest_ns = self.quickest_ns[0].min(self.quickest_ns[1]);
        let (least, most) = (PARTS.0 * self.part, PARTS.1 * self.part);
        if took_ns - quickest_ns <= TARGET_DELAY_NS {
            // The window grows by one part per acknowledged window.
            self.window = (self.window + self.part * part.bytes / self.window).min(most);
        } else if part.sent_ns >= self.judged_ns {
            if self.window == least {
                self.rests_until_ns = now_ns + REST_DELAY_NS;
            }
            self.window = (self.window / 2).max(least);
            self.judged_ns = now_ns;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: u64 = 1_000_000;

    /// Sends parts of 100 bytes to a node that applies each in `part_ns` and acknowledges it after `way_ns`;
    /// returns the bytes acknowledged within `ns`.
    fn full_sync(pace: &mut Pace, now_ns: &mut u64, ns: u64, part_ns: u64, way_ns: u64) -> usize {
        full_sync_beside(pace, now_ns, ns, part_ns, way_ns, false)
    }

    /// Runs [`full_sync`], optionally while clients are served.
    fn full_sync_beside(
        pace: &mut Pace,
        now_ns: &mut u64,
        ns: u64,
        part_ns: u64,
        way_ns: u64,
        serves: bool,
    ) -> usize {
        let (until_ns, mut free_ns, mut arrived) = (*now_ns + ns, 0, 0);
        let mut under_way: VecDeque<(u64, u64)> = VecDeque::new();
        let mut end = 0;
        while *now_ns < until_ns || !under_way.is_empty() {
            while *now_ns < until_ns && pace.has_room(*now_ns) {
                end += 1;
                pace.sent(end, 100, *now_ns);
                free_ns = free_ns.max(*now_ns) + part_ns;
                under_way.push_back((free_ns + way_ns, end));
            }
            // The next event: an acknowledgement or the end of a pause.
            let next = under_way.front().map_or(u64::MAX, |(at_ns, _)| *at_ns);
            *now_ns = if pace.rests_until_ns > *now_ns { next.min(pace.rests_until_ns) } else { next };
            while let Some((_, end)) = under_way.front().copied().filter(|(at_ns, _)| at_ns <= now_ns) {
                under_way.pop_front();
                pace.arrived(end, *now_ns, serves);
                arrived += 100;
            }
        }
        arrived
    }

    #[test]
    fn all_that_a_node_can_take_is_sent_to_one_that_has_nothing_else_to_do() {
        let (mut pace, mut now_ns) = (Pace::new(100), MS);
        // The node applies 50 parts per ms, and the round trip takes as long as 25 of them.
        full_sync(&mut pace, &mut now_ns, 100 * MS, MS / 50, MS / 2);
        let arrived = full_sync(&mut pace, &mut now_ns, 100 * MS, MS / 50, MS / 2);
        assert!(arrived > 90 * 50 * 100, "{arrived}");
        // Changes that clients wait for queue behind no more data than allowed.
        let most = 100 * (TARGET_DELAY_NS + MS / 2 + 3 * MS / 50) as usize / (MS as usize / 50);
        assert!(pace.window <= most, "{} of {most}", pace.window);
    }

    #[test]
    fn little_is_sent_while_others_would_wait_and_much_again_afterwards() {
        let (mut pace, mut now_ns) = (Pace::new(100), MS);
        let calm = full_sync(&mut pace, &mut now_ns, 100 * MS, MS / 50, MS / 10);
        // Other work delays every part.
        full_sync(&mut pace, &mut now_ns, 100 * MS, MS / 50, MS);
        let busy = full_sync(&mut pace, &mut now_ns, 100 * MS, MS / 50, MS);
        assert!(busy > 0 && busy < calm / 10, "{busy} of {calm}");
        let again = full_sync(&mut pace, &mut now_ns, 100 * MS, MS / 50, MS / 10);
        assert!(again > calm / 2, "{again} of {calm}");
    }

    #[test]
    fn a_few_parts_at_a_time_are_sent_while_clients_are_served() {
        let (mut pace, mut now_ns) = (Pace::new(100), MS);
        full_sync(&mut pace, &mut now_ns, 100 * MS, MS / 50, MS / 10);
        let arrived = full_sync_beside(&mut pace, &mut now_ns, 100 * MS, MS / 50, MS / 10, true);
        // Each burst is followed by a pause of 2 ms and a little; what was in flight before may be more.
        let most = 100 * (PARTS_BESIDE * 100 / 2 + PARTS.1);
        assert!(arrived > 100 * PARTS_BESIDE * 100 / 3 && arrived < most, "{arrived}");
    }

    #[test]
    fn pace_adapts_to_a_longer_round_trip() {
        let (mut pace, mut now_ns) = (Pace::new(100), MS);
        full_sync(&mut pace, &mut now_ns, 100 * MS, MS / 50, MS / 10);
        full_sync(&mut pace, &mut now_ns, 3 * BASE_DELAY_INTERVAL_NS, MS / 50, MS);
        let arrived = full_sync(&mut pace, &mut now_ns, 100 * MS, MS / 50, MS);
        assert!(arrived > 40 * 50 * 100, "{arrived}");
    }
}
