use super::*;

const MS: u64 = 1_000_000;

/// A simulated link from a sender that serves clients to a receiver that applies parts one after the other.
struct Link {
    pace: Pace,
    now_ns: u64,
    /// When the receiver will have applied all that was sent.
    free_ns: u64,
    /// When each part is acknowledged, and its end.
    in_flight: VecDeque<(u64, u64)>,
    end: u64,
    /// The least time between two turns of the sender.
    turn_ns: u64,
}

impl Link {
    fn new(urgency: Urgency) -> Link {
        let mut pace = Pace::default();
        pace.set_limits(urgency, usize::MAX);
        Link { pace, now_ns: MS, free_ns: 0, in_flight: VecDeque::new(), end: 0, turn_ns: MS / 10 }
    }

    /// Sends for four seconds with a bandwidth of `mb_per_s`. For the last second, returns the achieved MB/s and the
    /// longest time that a client's write would have queued, in ms.
    fn run(&mut self, mb_per_s: u64, round_trip_ns: u64) -> (u64, f64) {
        let from_ns = self.now_ns + 3000 * MS;
        let mut arrived = 0;
        let mut queue_ns = 0;
        while self.now_ns < from_ns + 1000 * MS {
            while self.pace.has_room(self.now_ns) {
                self.end += 1;
                self.pace.sent(self.end, PART_BYTES, self.now_ns);
                self.free_ns = self.free_ns.max(self.now_ns) + PART_BYTES as u64 * 1000 / mb_per_s;
                self.in_flight.push_back((self.free_ns + round_trip_ns, self.end));
            }
            let is_measured = self.now_ns >= from_ns;
            if is_measured {
                queue_ns = queue_ns.max(self.free_ns.saturating_sub(self.now_ns));
            }
            // The sender looks again after an acknowledgement, or when its timer fires.
            let acked_ns = self.in_flight.front().map_or(u64::MAX, |(at_ns, _)| *at_ns);
            self.now_ns = acked_ns.min(self.now_ns + 3 * MS).max(self.now_ns + self.turn_ns);
            while self.in_flight.pop_front_if(|(at_ns, _)| *at_ns <= self.now_ns).is_some() {
                if is_measured {
                    arrived += PART_BYTES as u64;
                }
            }
            self.pace.arrived(self.end - self.in_flight.len() as u64, self.now_ns, true);
        }
        (arrived / 1_000_000, queue_ns as f64 / 1e6)
    }
}

/// The rate must follow what the link can take, also beside a single client.
#[test]
fn a_missing_copy_fills_the_link_and_delays_clients_little() {
    for link in [10, 120, 400] {
        let (rate, queue_ms) = Link::new(Urgency::Missing).run(link, MS / 5);
        assert!(rate >= link * 8 / 10 && queue_ms < 4.0, "{rate} of {link} MB/s, {queue_ms} ms");
    }
}

#[test]
fn balancing_leaves_time_to_clients() {
    let (rate, queue_ms) = Link::new(Urgency::Balancing).run(400, MS / 5);
    assert!((80..=101).contains(&rate) && queue_ms < 1.5, "{rate} MB/s, {queue_ms} ms");
}

#[test]
fn a_round_trip_that_distance_or_load_makes_longer_is_not_taken_for_a_queue() {
    let mut link = Link::new(Urgency::Missing);
    for round_trip_ms in [1, 5, 20, 1] {
        let (rate, queue_ms) = link.run(200, round_trip_ms * MS);
        let allowed_ms = 4.0 + round_trip_ms as f64 * 0.6;
        assert!(rate >= 150 && queue_ms < allowed_ms, "{round_trip_ms} ms: {rate} MB/s, {queue_ms} ms");
    }
}

#[test]
fn the_window_shrinks_with_the_link_and_with_the_memory_that_is_left() {
    let mut link = Link::new(Urgency::Missing);
    link.run(400, MS / 5);
    assert!(link.run(20, MS / 5).1 < 4.0);
    link.pace.set_limits(Urgency::Missing, 4 * PART_BYTES);
    assert!(link.run(400, MS).0 <= 33);
}

#[test]
fn a_sender_on_a_busy_machine_makes_up_for_its_rare_turns() {
    let mut link = Link { turn_ns: 20 * MS, ..Link::new(Urgency::Missing) };
    let (rate, _) = link.run(200, MS);
    assert!(rate >= 150, "{rate} MB/s");
}
