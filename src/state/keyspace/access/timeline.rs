//! Converts between the ticks of an adaptive policy's clock and seconds, for those who ask how long a key has been idle.
//!
//! A tick is a second of Unix time plus the clock's lead at that time. The timeline knows when the lead grew: exactly for
//! the recent past, and for earlier times to within a fraction of how long ago they are.

/// The number of marks kept.
const MARKS: usize = 128;

/// The history of a clock's lead.
///
/// Invariant: both fields of the marks ascend.
#[derive(Clone, Default)]
pub(super) struct Timeline(Vec<Mark>);

/// The lead at the end of a second in which it grew.
#[derive(Clone, Copy)]
struct Mark {
    second: i64,
    lead: i64,
}

impl Timeline {
    /// The present lead.
    pub(super) fn lead(&self) -> i64 {
        self.lead_before(self.0.len())
    }

    /// Adds `ticks` to the lead in `second`, which is no earlier than that of the last call.
    pub(super) fn gain(&mut self, ticks: i64, second: i64) {
        debug_assert!(ticks > 0 && self.0.last().is_none_or(|last| last.second <= second), "marks ascend");
        let lead = self.lead() + ticks;
        self.0.pop_if(|last| last.second == second);
        self.0.push(Mark { second, lead });
        if self.0.len() > MARKS {
            let marks = &self.0;
            let error = |at: &usize| {
                let (before, after) = (marks[at - 1].second, marks[at + 1].second);
                (after - before) * 1024 / (second - after + 1)
            };
            let least = (1..MARKS).min_by_key(error).expect("there are many marks");
            self.0.remove(least);
        }
    }

    /// How many seconds the last `ticks` before second `now` took.
    pub(super) fn seconds_in(&self, ticks: i64, now: i64) -> i64 {
        let tick = now + self.lead() - ticks;
        let at = self.0.partition_point(|mark| mark.second + mark.lead < tick);
        now - (tick - self.lead_before(at)).min(self.0.get(at).map_or(now, |mark| mark.second))
    }

    /// How many ticks the last `seconds` before second `now` had.
    pub(super) fn ticks_in(&self, seconds: i64, now: i64) -> i64 {
        seconds + self.lead() - self.lead_before(self.0.partition_point(|mark| mark.second <= now - seconds))
    }

    fn lead_before(&self, at: usize) -> i64 {
        self.0[..at].last().map_or(0, |mark| mark.lead)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recent_ticks_are_dated_exactly_and_old_ones_roughly() {
        let (mut timeline, mut rng) = (Timeline::default(), fastrand::Rng::with_seed(1));
        let (mut ticks, now) = (Vec::new(), 5000);
        for second in 0..=now {
            timeline.gain(rng.i64(1..100), second);
            ticks.push(second + timeline.lead());
        }
        assert_eq!(timeline.0.len(), MARKS);
        for (idle, tick) in (0..).zip(ticks.iter().rev()) {
            let told = timeline.seconds_in(now + timeline.lead() - tick, now);
            assert!((idle - idle / 8..=idle).contains(&told), "{told} for {idle}");
        }
    }
}
