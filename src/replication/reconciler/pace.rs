//! The pace of a catch-up: as fast as the link and the other node allow, while clients wait no longer than its
//! [`Urgency`] justifies.
//!
//! A node applies what it is sent in order, so a change that a client waits for queues behind the parts in flight. The
//! window therefore holds what gets through in one round trip plus the allowed delay. It follows the measured rate of
//! delivery, as in BBR.
//!
//! Now and then the window is drained, and one part goes ahead as a *probe*. Its round trip is what a change takes without
//! any sync, on this network and under the present load. So neither distance nor busy workers are mistaken for a queue.
//!
//! Times are in ns; sockets and partitions are unknown here.

use crate::state::replication::catch_up::PART_BYTES;
use std::collections::VecDeque;

/// The smallest window, in parts.
const MIN_PARTS: usize = 2;
/// The largest window: enough for 150 MB/s over a round trip of 100 ms.
const MAX_WINDOW_BYTES: usize = 16 << 20;
/// Balancing leaves processor time to clients by sending at most 100 MB/s.
const BALANCING_NS_PER_BYTE: u64 = 10;
/// A sender that runs late may catch up on at least this much time in one burst, because timers are coarse.
const MIN_BURST_NS: u64 = 4_000_000;
/// The round trips between two probes.
const ROUNDS_PER_PROBE: u32 = 16;
/// After a pause of this length, the measurements are out of date.
const IDLE_TIMEOUT_NS: u64 = 1_000_000_000;

/// Why copies are made, the most urgent reason first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Urgency {
    /// A partition lacks a copy, or is about to.
    Missing,
    /// Partitions are being spread, and have all their copies meanwhile.
    Balancing,
}

impl Urgency {
    /// How much longer than the round trip of `base_ns` a change may take.
    fn allowed_delay_ns(self, base_ns: u64) -> u64 {
        match self {
            Urgency::Balancing => (base_ns / 4).max(750_000),
            Urgency::Missing => (base_ns / 2).max(1_500_000),
        }
    }
}

/// The pace of catch-ups to one node.
#[derive(Clone)]
pub struct Pace {
    /// The approximate number of bytes of a partition in one record: requests wait while it is built and
    /// while it is applied.
    part: usize,
    /// No further part is sent while this many bytes are in flight.
    window: usize,
    /// The fixed upper limit of the window.
    max_window: usize,
    /// The most bytes in flight that the free memory of both nodes allows.
    affordable: usize,
    /// The unacknowledged parts, the oldest first.
    parts_in_flight: VecDeque<Part>,
    bytes_in_flight: usize,
    phase: Phase,
    /// The round trips of the last three probes, the latest first.
    probes_ns: Option<[u64; 3]>,
    /// Nothing is sent before this time.
    next_send_ns: u64,
    last_sent_ns: u64,
    /// When [`Pace::arrived`] was last called.
    polled_ns: u64,
    /// How much unused time the sender may catch up on: the gap between its last two turns, or [`MIN_BURST_NS`].
    burst_ns: u64,
    urgency: Urgency,
    /// Whether this node is serving clients.
    serves_clients: bool,
}

#[derive(Clone, Copy)]
enum Phase {
    /// The next part is a probe, and waits until no other is in flight.
    Draining,
    /// The first part in flight is a probe.
    Probing,
    /// Parts are sent until the window is full.
    Filling(Round),
}

/// One round trip, after which the window is adapted.
#[derive(Clone, Copy, Default)]
struct Round {
    /// How many rounds have ended since the last probe.
    number: u32,
    /// The round ends when a part after this position is acknowledged.
    after: u64,
    /// The largest window that would meet the allowed delay, given the best delivery rate of this round.
    possible_window: usize,
    /// Whether a part took too long.
    is_late: bool,
}

#[derive(Clone, Copy)]
struct Part {
    /// The position in the stream at which the part ends.
    end: u64,
    bytes: usize,
    /// The bytes that were in flight with it when it was sent.
    bytes_in_flight: usize,
    sent_ns: u64,
}

impl Default for Pace {
    fn default() -> Pace {
        Pace { max_window: MAX_WINDOW_BYTES, ..Pace::new(PART_BYTES) }
    }
}

impl Pace {
    /// The slowest pace for parts of about `part` bytes: its window never grows.
    pub fn new(part: usize) -> Pace {
        Pace {
            part,
            window: MIN_PARTS * part,
            max_window: MIN_PARTS * part,
            affordable: usize::MAX,
            parts_in_flight: VecDeque::new(),
            bytes_in_flight: 0,
            phase: Phase::Draining,
            probes_ns: None,
            next_send_ns: 0,
            last_sent_ns: 0,
            polled_ns: 0,
            burst_ns: MIN_BURST_NS,
            urgency: Urgency::Balancing,
            serves_clients: false,
        }
    }

    /// The approximate number of bytes of a partition to send in one record.
    pub(crate) fn part(&self) -> usize {
        self.part
    }

    /// Sets why copies are made, and how many bytes may be in flight for the memory that is left.
    pub(crate) fn set_limits(&mut self, urgency: Urgency, affordable: usize) {
        self.urgency = urgency;
        self.affordable = affordable;
    }

    /// Whether another part may be sent.
    pub(crate) fn has_room(&self, now_ns: u64) -> bool {
        now_ns >= self.next_send_ns
            && match self.phase {
                Phase::Draining => self.parts_in_flight.is_empty(),
                Phase::Probing => self.bytes_in_flight < self.min_window(),
                Phase::Filling(_) => {
                    self.bytes_in_flight < self.window.min(self.affordable).max(self.min_window())
                }
            }
    }

    /// Records that a part was sent that ends at position `end` of the stream.
    pub(crate) fn sent(&mut self, end: u64, bytes: usize, now_ns: u64) {
        if matches!(self.phase, Phase::Draining) {
            self.phase = Phase::Probing;
        }
        self.bytes_in_flight += bytes;
        self.parts_in_flight.push_back(Part {
            end,
            bytes,
            bytes_in_flight: self.bytes_in_flight,
            sent_ns: now_ns,
        });
        self.last_sent_ns = now_ns;
        self.next_send_ns =
            self.next_send_ns.max(now_ns.saturating_sub(self.burst_ns)) + self.spacing_ns(bytes);
    }

    /// The position in the stream at which the first part in flight ends. [`Pace::arrived`] should be called as soon as
    /// that is acknowledged.
    pub(crate) fn awaited(&self) -> Option<u64> {
        self.parts_in_flight.front().map(|part| part.end)
    }

    /// Records that everything up to position `acked` has been acknowledged. `serves_clients` says whether this node
    /// is serving clients.
    pub(crate) fn arrived(&mut self, acked: u64, now_ns: u64, serves_clients: bool) {
        self.serves_clients = serves_clients;
        self.burst_ns = now_ns.saturating_sub(self.polled_ns).max(MIN_BURST_NS);
        self.polled_ns = now_ns;
        let mut last = None;
        while let Some(part) = self.parts_in_flight.pop_front_if(|part| part.end <= acked) {
            self.bytes_in_flight -= part.bytes;
            self.measure(part, now_ns.saturating_sub(part.sent_ns));
            last = Some(part.end);
        }
        if let Phase::Filling(round) = self.phase
            && let Some(last) = last
            && last > round.after
        {
            self.end_round(round, self.parts_in_flight.back().map_or(last, |part| part.end));
        }
        if self.parts_in_flight.is_empty() && now_ns.saturating_sub(self.last_sent_ns) > IDLE_TIMEOUT_NS {
            self.window = self.min_window();
            self.phase = Phase::Draining;
            self.probes_ns = None;
        }
    }

    fn min_window(&self) -> usize {
        MIN_PARTS * self.part
    }

    /// The round trip without a queue. The median ignores a probe that met a pause of either node.
    fn base_ns(&self) -> u64 {
        let mut probes_ns = self.probes_ns.unwrap_or_default();
        probes_ns.sort_unstable();
        probes_ns[1]
    }

    /// The pause after sending a part of size `bytes`.
    fn spacing_ns(&self, bytes: usize) -> u64 {
        // A window that is sent at once would queue for a whole round trip, so it is spread over one.
        let share = if self.window > self.min_window() { bytes.min(self.window) } else { 0 };
        let spread_ns = self.base_ns().saturating_mul(share as u64) / self.window.max(1) as u64;
        let is_capped = self.serves_clients && self.urgency == Urgency::Balancing;
        spread_ns.max(if is_capped { bytes as u64 * BALANCING_NS_PER_BYTE } else { 0 })
    }

    /// Updates the measurements with a `part` that was acknowledged after `took_ns`.
    fn measure(&mut self, part: Part, took_ns: u64) {
        if matches!(self.phase, Phase::Probing) {
            let [latest_ns, earlier_ns, _] = self.probes_ns.unwrap_or([took_ns; 3]);
            self.probes_ns = Some([took_ns, latest_ns, earlier_ns]);
            self.phase = Phase::Filling(Round::default());
        }
        let target_ns = self.base_ns() + self.urgency.allowed_delay_ns(self.base_ns());
        if let Phase::Filling(round) = &mut self.phase {
            let possible_window = (part.bytes_in_flight as u64).saturating_mul(target_ns) / took_ns.max(1);
            round.possible_window =
                round.possible_window.max(usize::try_from(possible_window).unwrap_or(usize::MAX));
            round.is_late |= took_ns > target_ns;
        }
    }

    /// Adapts the window, and begins the round that ends after position `after`.
    fn end_round(&mut self, round: Round, after: u64) {
        // Without a late part, a low rate only means that there was little to send.
        let least = if round.is_late { self.window / 2 } else { self.window };
        self.window =
            round.possible_window.clamp(least, 2 * self.window).clamp(self.min_window(), self.max_window);
        self.phase = match round.number + 1 {
            ROUNDS_PER_PROBE => Phase::Draining,
            number => Phase::Filling(Round { number, after, ..Round::default() }),
        };
    }
}

#[cfg(test)]
mod tests;
