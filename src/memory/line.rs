//! The lines in which requests wait for memory, first come first served.
//!
//! A waiter has a [`Ticket`], and leaves by dropping it. Only the first one asks for memory. It is woken when an account gives some
//! back, and by each tick, as nobody tells when keys or buffers are freed.

use crate::process::uptime_ns;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::task::{Context, Waker};

/// A line that has not moved for so long is *stuck*, as behind a long script or a dead node. One request may then exceed the budget.
const STUCK_NS: u64 = 1_500_000_000;
/// If not even that helps for so long, the memory will not come back.
const HOPELESS_NS: u64 = 10_000_000_000;

static QUEUES: [Queue; 3] = [const { Queue::new() }; 3];

/// What a request waits for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Line {
    /// To book memory in its account.
    Book,
    /// To hold replies.
    Hold,
    /// To have more of its input read.
    Upload,
}

/// Where a request stands.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum Precedence {
    /// Behind all that wait.
    #[default]
    Behind,
    /// It is the first of this line, which it has joined at this time.
    First(Line, u64),
    /// It has had its turn, and need not queue if it is called again.
    Passed,
}

/// The answer to a request that asks for memory.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Verdict {
    Admitted,
    Wait,
    /// Waiting would not help.
    Never,
}

impl Line {
    fn queue(self) -> &'static Queue {
        &QUEUES[self as usize]
    }

    pub(super) fn has_waiters(self) -> bool {
        self.queue().has_waiters.load(SeqCst)
    }

    /// Queues a request behind all others.
    pub(crate) fn join(self) -> Ticket {
        self.queue().join(self, uptime_ns())
    }

    /// Lets a request try to `take` its memory, if it is its turn. `take` is told whether the line is stuck.
    pub(super) fn ask(self, precedence: &mut Precedence, take: impl FnOnce(bool) -> bool) -> Verdict {
        self.queue().ask(self, precedence, uptime_ns(), take)
    }
}

/// Has the first of each line ask again.
pub(super) fn wake_first() {
    QUEUES.iter().for_each(Queue::wake_first);
}

/// A place in a line.
pub(crate) struct Ticket {
    queue: &'static Queue,
    line: Line,
    number: u64,
    since_ns: u64,
}

impl Ticket {
    /// Where it stands. The `task` is woken whenever it is the first and should ask.
    pub(crate) fn precedence(&self, task: &Context<'_>) -> Precedence {
        let waiters = &mut self.queue.inner.lock().waiters;
        waiters.insert(self.number, task.waker().clone());
        let is_first = waiters.keys().next() == Some(&self.number);
        if is_first { Precedence::First(self.line, self.since_ns) } else { Precedence::Behind }
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        let mut inner = self.queue.inner.lock();
        inner.waiters.remove(&self.number);
        self.queue.has_waiters.store(!inner.waiters.is_empty(), SeqCst);
        drop(inner);
        self.queue.wake_first();
        // Uploads wait for the requests that are complete.
        Line::Upload.queue().wake_first();
    }
}

struct Queue {
    has_waiters: AtomicBool,
    inner: Mutex<Inner>,
}

struct Inner {
    /// By the numbers of their tickets.
    waiters: BTreeMap<u64, Waker>,
    /// When the last request got its memory.
    moved_ns: u64,
}

impl Queue {
    const fn new() -> Queue {
        Queue {
            has_waiters: AtomicBool::new(false),
            inner: Mutex::new(Inner { waiters: BTreeMap::new(), moved_ns: 0 }),
        }
    }

    fn join(&'static self, line: Line, now_ns: u64) -> Ticket {
        let waiters = &mut self.inner.lock().waiters;
        let number = waiters.last_key_value().map_or(0, |(last, _)| last + 1);
        waiters.insert(number, Waker::noop().clone());
        self.has_waiters.store(true, SeqCst);
        Ticket { queue: self, line, number, since_ns: now_ns }
    }

    fn ask(
        &self,
        line: Line,
        precedence: &mut Precedence,
        now_ns: u64,
        take: impl FnOnce(bool) -> bool,
    ) -> Verdict {
        let first_since_ns = match *precedence {
            Precedence::Behind if self.has_waiters.load(SeqCst) => return Verdict::Wait,
            Precedence::First(own, since_ns) if own == line => Some(since_ns),
            _ => None,
        };
        let still_ns = first_since_ns
            .map_or(0, |since_ns| now_ns.saturating_sub(since_ns.max(self.inner.lock().moved_ns)));
        if !take(still_ns > STUCK_NS) {
            return if still_ns > HOPELESS_NS { Verdict::Never } else { Verdict::Wait };
        }
        if first_since_ns.is_some() {
            self.inner.lock().moved_ns = now_ns;
            *precedence = Precedence::Passed;
        }
        Verdict::Admitted
    }

    fn wake_first(&self) {
        if self.has_waiters.load(SeqCst) {
            let first = self.inner.lock().waiters.values().next().cloned();
            first.into_iter().for_each(Waker::wake);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;
    use std::task::Wake;

    const MS: u64 = 1_000_000;

    #[derive(Default)]
    struct Woken(AtomicBool);

    impl Wake for Woken {
        fn wake(self: Arc<Self>) {
            self.0.store(true, SeqCst);
        }
    }

    #[test]
    fn a_waiter_is_woken_when_those_before_it_have_left_and_no_newcomer_overtakes_it() {
        static QUEUE: Queue = Queue::new();
        let ask = |mut precedence| QUEUE.ask(Line::Book, &mut precedence, 0, |_| true);
        let [first, second, third] = [1, 2, 3].map(|ms| QUEUE.join(Line::Book, ms * MS));
        let woken = Arc::<Woken>::default();
        let waker = Waker::from(Arc::clone(&woken));
        let precedence = || third.precedence(&Context::from_waker(&waker));
        assert_eq!([precedence(), Precedence::Passed].map(ask), [Verdict::Wait, Verdict::Admitted]);
        drop(second);
        QUEUE.wake_first();
        assert_eq!((woken.0.load(SeqCst), precedence()), (false, Precedence::Behind));
        drop(first);
        assert_eq!((woken.0.load(SeqCst), precedence()), (true, Precedence::First(Line::Book, 3 * MS)));
        assert_eq!([Precedence::Behind, precedence()].map(ask), [Verdict::Wait, Verdict::Admitted]);
        drop(third);
        assert_eq!(ask(Precedence::Behind), Verdict::Admitted);
    }

    /// What the first in line is told at this time, if it has waited from the start.
    fn ask_at(queue: &Queue, ms: u64, take: fn(bool) -> bool) -> Verdict {
        queue.ask(Line::Book, &mut Precedence::First(Line::Book, 0), ms * MS, take)
    }

    #[test]
    fn a_stuck_line_admits_one_request_at_a_time() {
        let queue = Queue::new();
        let verdicts = [1000, 2000, 2001, 4000].map(|ms| ask_at(&queue, ms, |is_stuck| is_stuck));
        assert_eq!(verdicts, [Verdict::Wait, Verdict::Admitted, Verdict::Wait, Verdict::Admitted]);
    }

    #[test]
    fn a_request_is_not_refused_while_the_line_moves() {
        let queue = Queue::new();
        assert_eq!(ask_at(&queue, 59_000, |_| true), Verdict::Admitted);
        assert_eq!(ask_at(&queue, 60_000, |_| false), Verdict::Wait);
        assert_eq!(ask_at(&queue, 70_000, |_| false), Verdict::Never);
    }
}
