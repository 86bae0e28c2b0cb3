//! Decides whose turn it is, among the requests that wait for memory.
//!
//! They ask again and again, and the line remembers only the oldest. So nothing has to be cleaned up when one goes away.

use parking_lot::Mutex;

const MS: u64 = 1_000_000;
/// A request may overtake one that began to wait this much earlier. A strict order would admit one for each round of asking.
const OVERTAKING_NS: u64 = 250 * MS;
/// A request that has not asked for so long has gone.
const GONE_NS: u64 = 100 * MS;
/// A line that has not moved for so long is *stuck*, as behind a long script or a dead node. One request may then exceed the budget.
const STUCK_NS: u64 = 1500 * MS;
/// If not even that helps for so long, the memory will not come back.
const HOPELESS_NS: u64 = 10_000 * MS;

/// The answer to a request that asks for memory.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Verdict {
    Admitted,
    Wait,
    /// Waiting would not help.
    Never,
}

pub(super) struct Line(Mutex<Times>);

struct Times {
    admitted_ns: u64,
    oldest: Option<Waiter>,
}

#[derive(Clone, Copy)]
struct Waiter {
    since_ns: u64,
    asked_ns: u64,
}

impl Line {
    pub(super) const fn new() -> Line {
        Line(Mutex::new(Times { admitted_ns: 0, oldest: None }))
    }

    pub(super) fn has_waiters(&self, now_ns: u64) -> bool {
        self.0.lock().oldest.is_some_and(|oldest| now_ns <= oldest.asked_ns + GONE_NS)
    }

    /// Lets a request that has waited `since_ns` try to `take` its memory, if it is its turn. `take` is told whether the line is stuck.
    pub(super) fn ask(&self, since_ns: u64, now_ns: u64, take: impl FnOnce(bool) -> bool) -> Verdict {
        let times = &mut *self.0.lock();
        times.oldest.take_if(|oldest| since_ns <= oldest.since_ns || oldest.asked_ns + GONE_NS < now_ns);
        if times.oldest.is_some_and(|oldest| oldest.since_ns + OVERTAKING_NS < since_ns) {
            return Verdict::Wait;
        }
        let still_ns = now_ns.saturating_sub(since_ns.max(times.admitted_ns));
        if take(still_ns > STUCK_NS) {
            times.admitted_ns = now_ns;
            return Verdict::Admitted;
        }
        if still_ns > HOPELESS_NS {
            return Verdict::Never;
        }
        times.oldest.get_or_insert(Waiter { since_ns, asked_ns: now_ns });
        Verdict::Wait
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_request_waits_behind_an_old_one_until_that_has_gone() {
        let line = Line::new();
        assert_eq!(line.ask(0, 500 * MS, |_| false), Verdict::Wait);
        assert_eq!(line.ask(501 * MS, 501 * MS, |_| true), Verdict::Wait);
        assert_eq!(line.ask(10 * MS, 502 * MS, |_| true), Verdict::Admitted);
        assert_eq!(line.ask(501 * MS, 700 * MS, |_| true), Verdict::Admitted);
    }

    #[test]
    fn a_stuck_line_admits_one_request_at_a_time() {
        let line = Line::new();
        let verdicts = [1000, 2000, 2001, 4000].map(|ms| line.ask(0, ms * MS, |is_stuck| is_stuck));
        assert_eq!(verdicts, [Verdict::Wait, Verdict::Admitted, Verdict::Wait, Verdict::Admitted]);
    }

    #[test]
    fn a_request_is_not_refused_while_the_line_moves() {
        let line = Line::new();
        assert_eq!(line.ask(0, 59_000 * MS, |_| true), Verdict::Admitted);
        assert_eq!(line.ask(0, 60_000 * MS, |_| false), Verdict::Wait);
        assert_eq!(line.ask(0, 70_000 * MS, |_| false), Verdict::Never);
    }
}
