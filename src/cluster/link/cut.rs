//! Tells a network that is cut from a node that is busy. A machine confirms what it receives, however busy its processes are.

use std::time::Duration;
use tokio::time::Instant;

/// A link ends if the peer's machine confirms nothing for this long.
pub(super) const TIMEOUT: Duration = Duration::from_secs(1);
/// More than the error of the kernel's coarse clock.
const MARGIN: Duration = Duration::from_millis(50);

/// One look at the connection proves nothing. The kernel tells only when the last confirmation came, and a worker that has been busy
/// since then has only just written again.
#[derive(Default)]
pub(super) struct CutWatch {
    /// The time of the last look, if something was unconfirmed then.
    doubted: Option<Instant>,
}

impl CutWatch {
    /// Whether the connection is cut, given [`super::Wire::unconfirmed_for`].
    pub(super) fn look(&mut self, unconfirmed: Duration, now: Instant) -> bool {
        let doubted = std::mem::replace(&mut self.doubted, (!unconfirmed.is_zero()).then_some(now));
        unconfirmed >= TIMEOUT && doubted.is_some_and(|at| unconfirmed > now - at + MARGIN)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The verdicts of looks, each with its time and what the kernel says, in ms.
    fn verdicts<const N: usize>(looks: [(u64, u64); N]) -> [bool; N] {
        let (mut watch, start, ms) = (CutWatch::default(), Instant::now(), Duration::from_millis);
        looks.map(|(at, unconfirmed)| watch.look(ms(unconfirmed), start + ms(at)))
    }

    #[test]
    fn a_second_without_confirmations_is_a_cut() {
        assert_eq!(verdicts([(0, 100), (500, 600), (1000, 1100)]), [false, false, true]);
        assert_eq!(verdicts([(0, 2000), (2000, 4000)]), [false, true], "a busy worker finds it too");
    }

    #[test]
    fn a_busy_worker_that_writes_just_before_each_look_is_not_cut_off() {
        assert_eq!(verdicts([(0, 0), (1500, 1500), (3000, 1460), (4500, 1504)]), [false; 4]);
    }
}
