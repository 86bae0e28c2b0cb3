//! Tells a busy machine from a faulty server, by threads that measure how late the system wakes them.
//!
//! It must never ask the server: a lapsed lease, a node that is marked down and a slow reply are also what a bug causes.
//! A stall lets no run pass. It only allows another run.

use std::fmt::Display;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread;
use std::time::{Duration, Instant};

/// The machine has stalled if a thread that was due to run has waited for this long within one default lease, at a stretch or
/// in many turns.
pub const STALL: Duration = Duration::from_millis(200);
/// Maximum runs of one test.
pub const RUNS: usize = 3;

/// The default lease.
const WINDOW: Duration = Duration::from_millis(500);
const TICK: Duration = Duration::from_millis(10);
/// There are several, as a stall may affect only one processor.
const WATCHERS: usize = 4;
/// How the message of [`disturbed`] begins.
const DISTURBED: &str = "disturbed: ";

/// Runs `test`. If it fails by [`disturbed`] and the machine has stalled meanwhile, runs it again, up to [`RUNS`] times in
/// all. Any other failure is final, as no stall explains a lost write.
pub fn repeat_if_stalled(mut test: impl FnMut()) {
    repeat(|| watch(|| catch_unwind(AssertUnwindSafe(&mut test))), report_repeat);
}

/// Lists a repeated run beside the [skipped](crate::skip) tests, as nobody sees the output of a test that passes in the end.
pub fn report_repeat(symptom: &str, delay: Duration) {
    let symptom = symptom.lines().next().unwrap_or_default();
    crate::skip(&format!("one run, which was repeated after a stall of {delay:.0?}: {symptom:.300}"));
}

/// Fails with a symptom that a stalled machine can cause too, such as an error or a needless failover. Call it on the
/// test's own thread, after the checks that must hold on any machine.
#[track_caller]
pub fn disturbed(symptom: impl Display) -> ! {
    panic!("{DISTURBED}{symptom}")
}

/// Runs `work`. Also returns the longest time that the machine kept a thread waiting within one default lease.
pub fn watch<T>(work: impl FnOnce() -> T) -> (T, Duration) {
    let is_over = AtomicBool::new(false);
    thread::scope(|scope| {
        let watchers = [(); WATCHERS].map(|()| scope.spawn(|| longest_delay(&is_over)));
        let result = catch_unwind(AssertUnwindSafe(work));
        is_over.store(true, Relaxed);
        let mut longest = Duration::ZERO;
        for watcher in watchers {
            watcher.thread().unpark();
            longest = longest.max(watcher.join().expect("it does not panic"));
        }
        (result.unwrap_or_else(|failure| resume_unwind(failure)), longest)
    })
}

fn longest_delay(is_over: &AtomicBool) -> Duration {
    let mut longest = Duration::ZERO;
    let mut delays = Vec::new();
    let mut last = Instant::now();
    while !is_over.load(Relaxed) {
        thread::park_timeout(TICK);
        let now = Instant::now();
        delays.push((now, (now - last).saturating_sub(TICK)));
        delays.retain(|(woken, _)| now - *woken < WINDOW);
        longest = longest.max(delays.iter().map(|(_, delay)| delay).sum());
        last = now;
    }
    longest
}

fn repeat(mut run: impl FnMut() -> (thread::Result<()>, Duration), report: fn(&str, Duration)) {
    for number in 1..=RUNS {
        let (result, delay) = run();
        println!(
            "run {number}: the machine kept a thread waiting for up to {delay:.0?}; {STALL:?} is a stall"
        );
        let Err(failure) = result else { return };
        let symptom = failure.downcast_ref::<String>().and_then(|text| text.strip_prefix(DISTURBED));
        match symptom {
            Some(symptom) if delay >= STALL && number < RUNS => report(symptom, delay),
            _ => resume_unwind(failure),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether a test passes whose first `bad_runs` end by `fail`, and how often it runs.
    fn outcome(fail: fn(), bad_runs: usize, delay: Duration) -> (bool, usize) {
        let mut runs = 0;
        let run = || {
            runs += 1;
            (if runs <= bad_runs { catch_unwind(fail) } else { Ok(()) }, delay)
        };
        (catch_unwind(AssertUnwindSafe(|| repeat(run, |_, _| {}))).is_ok(), runs)
    }

    #[test]
    fn only_a_disturbed_run_with_a_stall_is_repeated() {
        assert_eq!(outcome(|| disturbed("an error"), 0, STALL), (true, 1));
        assert_eq!(outcome(|| disturbed("an error"), 1, STALL), (true, 2));
        assert_eq!(outcome(|| disturbed("an error"), RUNS, STALL), (false, RUNS));
        assert_eq!(outcome(|| disturbed("an error"), 1, STALL / 2), (false, 1));
        assert_eq!(outcome(|| panic!("{RUNS} writes are lost"), 1, STALL), (false, 1));
    }
}
