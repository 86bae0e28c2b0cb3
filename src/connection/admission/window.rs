//! How much work a worker may have unanswered: about as much as it has finished in the last period. Pure.
//!
//! By Little's law, requests then take about one period however many clients send them. While they take less, the window grows.
//! Old work stops counting, so requests that wait for a missing node cannot hold up the others for long. But while any worker lags, it is
//! probably just slow. More would then come in than is finished, and transactions cost the more, the more of them wait for each other.

/// The least size of the window, in the units of [`weigh`]: some 4,000 small reads.
const MIN_SIZE: u64 = 32 << 10;
/// The same while clients time out. It takes two pipelines of any weight, or the worker would idle while one waits for other nodes.
const MIN_SHEDDING_SIZE: u64 = MAX_WEIGHT as u64 + 1;
/// Lighter input is never held back. It has a few requests, so the number of connections bounds it.
const MIN_WEIGHT: usize = 32;
/// One connection does not fill the window.
const MAX_WEIGHT: usize = 8 << 10;
/// Copying so many bytes costs about as much as a line does.
const BYTES_PER_LINE: usize = 128;
/// A line of an inline or memcached request is as much work as so many of RESP, which has two for each argument.
const LINES_PER_TEXT_LINE: usize = 4;
/// A pipeline with writes is a transaction, and so many times the work.
const TRANSACTION_FACTOR: u32 = 4;
/// For how many periods the window stays small after a client has timed out.
const SHEDDING_PERIODS: u32 = 16;
/// Work counts for two periods, or for up to so many times the lag: a transaction needs many turns at each node.
const TURNS_PER_WORK: u64 = 32;

/// Estimates the work in `input` by the lines in its last `read` bytes. `None` if it is negligible.
#[inline]
pub(super) fn weigh(input: &[u8], read: usize) -> Option<u32> {
    if input.len() < 2 * BYTES_PER_LINE {
        return None;
    }
    let latest = &input[input.len().saturating_sub(read)..];
    let newlines = || memchr::memchr_iter(b'\n', latest).count();
    let lines = match input[0] {
        b'*' => newlines(),
        shoal_protocol::memcache::binary::MAGIC => latest.len() / 16,
        _ => newlines() * LINES_PER_TEXT_LINE,
    };
    let weight = lines + input.len() / BYTES_PER_LINE;
    (weight >= MIN_WEIGHT).then_some(weight.min(MAX_WEIGHT) as u32)
}

/// The [weight](weigh) of input that may have writes.
pub(super) fn with_writes(weight: u32) -> u32 {
    (weight * TRANSACTION_FACTOR).min(MAX_WEIGHT as u32)
}

/// Work that has been admitted.
#[derive(Clone, Copy)]
pub(crate) struct Credit {
    weight: u32,
    period: u32,
}

#[derive(Default)]
pub(super) struct Window {
    /// The number of the present period, and when it began.
    period: u32,
    began_ns: u64,
    /// The first period whose work still counts, and when it ended.
    first: u32,
    first_ended_ns: u64,
    /// The unanswered work that was admitted in this period, and in the earlier ones that count.
    open: [u64; 2],
    /// The work that was finished in this period and in the last.
    finished: [u64; 2],
    /// For how many further periods it [sheds](Window::is_shedding).
    shedding: u32,
}

impl Window {
    /// Begins a new period if the present one has lasted `period_ns`. `lag_ns` tells how long a task waits for its turn.
    pub(super) fn advance(&mut self, now_ns: u64, period_ns: u64, lag_ns: impl FnOnce() -> u64) {
        if now_ns.saturating_sub(self.began_ns) >= period_ns {
            if now_ns.saturating_sub(self.first_ended_ns) >= TURNS_PER_WORK * lag_ns() {
                (self.first, self.first_ended_ns, self.open[1]) = (self.period, now_ns, 0);
            }
            self.period = self.period.wrapping_add(1);
            self.began_ns = now_ns;
            self.open = [0, self.open[0] + self.open[1]];
            self.finished = [0, self.finished[0]];
            self.shedding = self.shedding.saturating_sub(1);
        }
    }

    pub(super) fn has_room(&self) -> bool {
        let finished = self.finished[0].max(self.finished[1]);
        let size =
            if self.is_shedding() { (finished / 2).max(MIN_SHEDDING_SIZE) } else { finished.max(MIN_SIZE) };
        self.open[0] + self.open[1] < size
    }

    pub(super) fn admit(&mut self, weight: u32) -> Credit {
        self.open[0] += u64::from(weight);
        Credit { weight, period: self.period }
    }

    pub(super) fn finish(&mut self, credit: Credit) {
        self.finished[0] += u64::from(credit.weight);
        self.give_back(credit);
    }

    /// Makes room without counting the work as finished.
    pub(super) fn give_back(&mut self, credit: Credit) {
        let age = self.period.wrapping_sub(credit.period);
        if age <= self.period.wrapping_sub(self.first) {
            self.open[usize::from(age > 0)] -= u64::from(credit.weight);
        }
    }

    /// Records that a client has timed out.
    pub(super) fn note_timeout(&mut self) {
        self.shedding = SHEDDING_PERIODS;
    }

    /// Whether clients have timed out lately.
    pub(super) fn is_shedding(&self) -> bool {
        self.shedding > 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fill(window: &mut Window) -> Vec<Credit> {
        std::iter::from_fn(|| window.has_room().then(|| window.admit(1024))).collect()
    }

    #[test]
    fn it_grows_with_what_is_finished_and_forgets_what_is_stuck() {
        let mut window = Window::default();
        for size in [32, 32, 64, 128] {
            let credits = fill(&mut window);
            assert_eq!(credits.len(), size);
            credits.into_iter().for_each(|credit| window.finish(credit));
        }
        window.note_timeout();
        let stuck = fill(&mut window);
        assert_eq!(stuck.len(), 128);
        window.advance(10, 10, || 0);
        assert!(!window.has_room());
        window.advance(20, 10, || 0);
        assert_eq!(fill(&mut window).len(), 9);
        window.finish(stuck[0]);
        assert!(!window.has_room(), "it has stopped counting already");
    }

    #[test]
    fn work_counts_for_longer_while_the_worker_lags() {
        let mut window = Window::default();
        let slow = fill(&mut window);
        for period in 1..TURNS_PER_WORK {
            window.advance(10 * period, 10, || 10);
            assert!(!window.has_room());
        }
        window.give_back(slow[0]);
        assert_eq!(fill(&mut window).len(), 1);
        window.advance(10 * TURNS_PER_WORK, 10, || 10);
        assert_eq!(fill(&mut window).len(), 31, "only the last one still counts");
    }

    #[test]
    fn only_pipelines_and_long_values_have_weight() {
        let set = |len: usize| format!("*3\r\n$3\r\nSET\r\n$1\r\nk\r\n${len}\r\n{}\r\n", "x".repeat(len));
        let weights = [set(2000), set(1).repeat(100), set(10 << 20), "get key\r\n".repeat(100)]
            .map(|input| weigh(input.as_bytes(), input.len()));
        assert_eq!(weights, [None, Some(721), Some(8192), Some(407)]);
    }
}
