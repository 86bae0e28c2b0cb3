use super::*;

const MS: u64 = 1_000_000;

/// A sender that serves clients, and the way to a node that applies parts one after the other.
struct Way {
    pace: Pace,
    now_ns: u64,
    /// When that node has applied all that was sent.
    free_ns: u64,
    /// When each part is acknowledged, and its end.
    under_way: VecDeque<(u64, u64)>,
    end: u64,
    /// The least time between two turns of the sender.
    turn_ns: u64,
}

impl Way {
    fn new(urgency: Urgency) -> Way {
        let mut pace = Pace::default();
        pace.aim(urgency, usize::MAX);
        Way { pace, now_ns: MS, free_ns: 0, under_way: VecDeque::new(), end: 0, turn_ns: MS / 10 }
    }

    /// Sends for four seconds over a way that takes so many MB/s. Returns the MB/s of the last second, and the longest time
    /// that a change would have queued in it, in ms.
    fn run(&mut self, mb_per_s: u64, round_trip_ns: u64) -> (u64, f64) {
        let (from_ns, mut arrived, mut queue_ns) = (self.now_ns + 3000 * MS, 0, 0);
        while self.now_ns < from_ns + 1000 * MS {
            while self.pace.has_room(self.now_ns) {
                self.end += 1;
                self.pace.sent(self.end, PART_BYTES, self.now_ns);
                self.free_ns = self.free_ns.max(self.now_ns) + PART_BYTES as u64 * 1000 / mb_per_s;
                self.under_way.push_back((self.free_ns + round_trip_ns, self.end));
            }
            let counts = u64::from(self.now_ns >= from_ns);
            queue_ns = queue_ns.max(counts * self.free_ns.saturating_sub(self.now_ns));
            // The sender looks again after an acknowledgement, or when its timer fires.
            let acked_ns = self.under_way.front().map_or(u64::MAX, |(at_ns, _)| *at_ns);
            self.now_ns = acked_ns.min(self.now_ns + 3 * MS).max(self.now_ns + self.turn_ns);
            while self.under_way.pop_front_if(|(at_ns, _)| *at_ns <= self.now_ns).is_some() {
                arrived += counts * PART_BYTES as u64;
            }
            self.pace.arrived(self.end - self.under_way.len() as u64, self.now_ns, true);
        }
        (arrived / 1_000_000, queue_ns as f64 / 1e6)
    }
}

/// Beside a single client, two parts were sent every 2 ms, whatever the link could take.
#[test]
fn a_missing_copy_fills_the_link_and_delays_clients_little() {
    for link in [10, 120, 400] {
        let (rate, queue_ms) = Way::new(Urgency::Missing).run(link, MS / 5);
        assert!(rate >= link * 8 / 10 && queue_ms < 4.0, "{rate} of {link} MB/s, {queue_ms} ms");
    }
}

#[test]
fn balancing_leaves_time_to_clients() {
    let (rate, queue_ms) = Way::new(Urgency::Balancing).run(400, MS / 5);
    assert!((80..=101).contains(&rate) && queue_ms < 1.5, "{rate} MB/s, {queue_ms} ms");
}

#[test]
fn a_round_trip_that_distance_or_load_makes_longer_is_not_taken_for_a_queue() {
    let mut way = Way::new(Urgency::Missing);
    for round_trip_ms in [1, 5, 20, 1] {
        let (rate, queue_ms) = way.run(200, round_trip_ms * MS);
        let allowed_ms = 4.0 + round_trip_ms as f64 * 0.6;
        assert!(rate >= 150 && queue_ms < allowed_ms, "{round_trip_ms} ms: {rate} MB/s, {queue_ms} ms");
    }
}

#[test]
fn the_window_shrinks_with_the_link_and_with_the_memory_that_is_left() {
    let mut way = Way::new(Urgency::Missing);
    way.run(400, MS / 5);
    assert!(way.run(20, MS / 5).1 < 4.0);
    way.pace.aim(Urgency::Missing, 4 * PART_BYTES);
    assert!(way.run(400, MS).0 <= 33);
}

#[test]
fn a_sender_on_a_busy_machine_makes_up_for_its_rare_turns() {
    let mut way = Way { turn_ns: 20 * MS, ..Way::new(Urgency::Missing) };
    let (rate, _) = way.run(200, MS);
    assert!(rate >= 150, "{rate} MB/s");
}
