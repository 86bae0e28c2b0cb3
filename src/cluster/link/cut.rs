//! Tells a network that is cut from a node that is busy. A machine confirms what it receives, however busy its processes are.

use std::time::Duration;
use tokio::time::Instant;

/// A link ends if the peer's machine confirms nothing for this long.
pub(super) const TIMEOUT: Duration = Duration::from_secs(1);
/// More than the error of the kernel's clock, which ticks at least every 10 ms.
const MARGIN: Duration = Duration::from_millis(12);

/// One look at the connection proves nothing. The kernel tells only when the last confirmation came, and a worker that has been busy
/// since then has only just written again.
#[derive(Default)]
pub(super) struct CutWatch {
    /// The first look at which something was unconfirmed, if no confirmation has come since.
    doubted: Option<Instant>,
    /// Whether a later look has shown that. The clock's error must not undo it then.
    is_proved: bool,
}

impl CutWatch {
    /// For how long the peer's machine has surely owed a confirmation, given [`super::Wire::unconfirmed_for`].
    pub(super) fn look(&mut self, unconfirmed: Duration, now: Instant) -> Duration {
        let margin = if self.is_proved { Duration::ZERO } else { MARGIN };
        let still_doubted = self.doubted.filter(|at| unconfirmed > now - *at + margin);
        self.is_proved = still_doubted.is_some();
        self.doubted = still_doubted.or((!unconfirmed.is_zero()).then_some(now));
        still_doubted.map_or(Duration::ZERO, |at| now - at)
    }

    /// [`CutWatch::look`] for whether a link has to end.
    pub(super) fn is_cut(&mut self, unconfirmed: Duration, now: Instant) -> bool {
        !self.look(unconfirmed, now).is_zero() && unconfirmed >= TIMEOUT
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The results of looks, each with its time and what the kernel says, in ms.
    fn owed<const N: usize>(looks: [(u64, u64); N]) -> [u128; N] {
        let (mut watch, start, ms) = (CutWatch::default(), Instant::now(), Duration::from_millis);
        looks.map(|(at, unconfirmed)| watch.look(ms(unconfirmed), start + ms(at)).as_millis())
    }

    #[test]
    fn the_time_counts_from_the_first_look_without_a_confirmation() {
        assert_eq!(owed([(0, 100), (500, 600), (1000, 1100), (1500, 0)]), [0, 500, 1000, 0]);
        assert_eq!(owed([(0, 2000), (2000, 4000)]), [0, 2000], "a busy worker finds it too");
        assert_eq!(owed([(0, 5), (10, 15), (20, 25), (30, 35)]), [0, 0, 10, 20], "a cut amid traffic");
        assert_eq!(owed([(0, 12), (10, 24), (20, 32), (30, 44)]), [0, 10, 20, 30], "ticks of 4 ms");
    }

    #[test]
    fn a_busy_worker_that_writes_just_before_each_look_is_owed_nothing() {
        assert_eq!(owed([(0, 0), (1500, 1500), (3000, 1460), (4500, 1504)]), [0; 4]);
    }

    #[test]
    fn a_cut_takes_a_second_and_two_looks() {
        let (start, ms) = (Instant::now(), Duration::from_millis);
        let cuts = |looks: [(u64, u64); 2]| {
            let mut watch = CutWatch::default();
            looks.map(|(at, unconfirmed)| watch.is_cut(ms(unconfirmed), start + ms(at)))
        };
        assert_eq!(cuts([(0, 100), (500, 600)]), [false, false]);
        assert_eq!(cuts([(0, 2000), (500, 2500)]), [false, true]);
    }

    /// A CPU limit causes pauses of 80 ms. A link must not take them for stalls, and move to another connection.
    #[test]
    fn a_pause_before_a_write_does_not_count() {
        assert_eq!(owed([(0, 0), (85, 90), (95, 100), (105, 0)]), [0, 0, 10, 0]);
    }
}
