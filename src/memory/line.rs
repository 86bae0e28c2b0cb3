//! The lines in which requests wait for memory, first come first served.
//!
//! A waiter has a [`Ticket`], and leaves by dropping it. Only the first one asks for memory. It is woken when a permit gives some
//! back, and by each tick, as nobody tells when keys or buffers are freed. Those of a worker that is held up are passed over.

use crate::process::uptime_ns;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::task::{Context, Waker};

/// A waiter that has not asked so long after it was woken has a worker that is held up.
const HELD_UP_NS: u64 = 100_000_000;
/// A line that has not moved for so long is *stuck*, as behind a long script or a dead node. One request may then exceed the budget.
const STUCK_NS: u64 = 1_500_000_000;
/// If not even that helps for so long, the memory will not come back.
const HOPELESS_NS: u64 = 10_000_000_000;

static QUEUES: [Queue; 3] = [const { Queue::new() }; 3];

/// What a request waits for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Line {
    /// To book memory for its work.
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
    /// It is the first of this line, with the ticket of this number.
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

    /// Queues a request of this `worker` behind all others.
    pub(crate) fn join(self, worker: usize) -> Ticket {
        self.queue().join(self, worker, uptime_ns())
    }

    /// Lets a request try to `take` its memory, if it is its turn. `take` is told whether the line is stuck. A waiter
    /// that gets it leaves the line.
    pub(super) fn ask(self, precedence: &mut Precedence, take: impl FnOnce(bool) -> bool) -> Verdict {
        self.queue().ask(self, precedence, uptime_ns(), take)
    }
}

/// Has the first of each line ask again.
pub(crate) fn wake_first() {
    QUEUES.iter().for_each(|queue| queue.wake_first(uptime_ns));
}

/// A place in a line.
pub(crate) struct Ticket {
    queue: &'static Queue,
    line: Line,
    number: u64,
}

impl Ticket {
    /// Where it stands. The `task` is woken whenever it is the first and should ask.
    pub(crate) fn precedence(&self, task: &Context<'_>) -> Precedence {
        self.precedence_at(task, uptime_ns())
    }

    fn precedence_at(&self, task: &Context<'_>, now_ns: u64) -> Precedence {
        let inner = &mut *self.queue.inner.lock();
        let Some(own) = inner.waiters.get_mut(&self.number) else { return Precedence::Passed };
        own.waker.clone_from(task.waker());
        own.woken_ns = None;
        let is_first = inner.first(now_ns).is_some_and(|(number, _)| number == self.number);
        if is_first { Precedence::First(self.line, self.number) } else { Precedence::Behind }
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        self.queue.leave(self.number, uptime_ns());
    }
}

struct Queue {
    has_waiters: AtomicBool,
    inner: Mutex<Inner>,
}

struct Inner {
    /// By the numbers of their tickets.
    waiters: BTreeMap<u64, Waiter>,
    tickets: u64,
    /// When the last waiter got its memory.
    moved_ns: u64,
}

struct Waiter {
    waker: Waker,
    worker: usize,
    since_ns: u64,
    /// When it was woken, unless it has run since.
    woken_ns: Option<u64>,
}

impl Inner {
    fn first(&mut self, now_ns: u64) -> Option<(u64, &mut Waiter)> {
        let mut held_up = Vec::new();
        self.waiters.iter_mut().map(|(number, waiter)| (*number, waiter)).find(|(_, waiter)| {
            if waiter.woken_ns.is_some_and(|woken_ns| now_ns > woken_ns + HELD_UP_NS) {
                held_up.push(waiter.worker);
            }
            !held_up.contains(&waiter.worker)
        })
    }
}

impl Queue {
    const fn new() -> Queue {
        let inner = Inner { waiters: BTreeMap::new(), tickets: 0, moved_ns: 0 };
        Queue { has_waiters: AtomicBool::new(false), inner: Mutex::new(inner) }
    }

    fn join(&'static self, line: Line, worker: usize, now_ns: u64) -> Ticket {
        let inner = &mut *self.inner.lock();
        inner.tickets += 1;
        let waiter = Waiter { waker: Waker::noop().clone(), worker, since_ns: now_ns, woken_ns: None };
        inner.waiters.insert(inner.tickets, waiter);
        self.has_waiters.store(true, SeqCst);
        Ticket { queue: self, line, number: inner.tickets }
    }

    fn leave(&self, number: u64, now_ns: u64) {
        let mut inner = self.inner.lock();
        if inner.waiters.remove(&number).is_none() {
            return;
        }
        self.has_waiters.store(!inner.waiters.is_empty(), SeqCst);
        drop(inner);
        self.wake_first(|| now_ns);
        // Uploads wait for the requests that are complete.
        Line::Upload.queue().wake_first(|| now_ns);
    }

    fn ask(
        &self,
        line: Line,
        precedence: &mut Precedence,
        now_ns: u64,
        take: impl FnOnce(bool) -> bool,
    ) -> Verdict {
        let ticket = match *precedence {
            Precedence::Behind if self.has_waiters.load(SeqCst) => return Verdict::Wait,
            Precedence::First(own, number) if own == line => Some(number),
            _ => None,
        };
        let still_since_ns = ticket.and_then(|number| {
            let inner = self.inner.lock();
            Some(inner.waiters.get(&number)?.since_ns.max(inner.moved_ns))
        });
        let still_ns = still_since_ns.map_or(0, |since_ns| now_ns.saturating_sub(since_ns));
        if !take(still_ns > STUCK_NS) {
            return if still_ns > HOPELESS_NS { Verdict::Never } else { Verdict::Wait };
        }
        if let Some(number) = ticket {
            self.inner.lock().moved_ns = now_ns;
            self.leave(number, now_ns);
            *precedence = Precedence::Passed;
        }
        Verdict::Admitted
    }

    fn wake_first(&self, now_ns: impl FnOnce() -> u64) {
        if !self.has_waiters.load(SeqCst) {
            return;
        }
        let now_ns = now_ns();
        let first = self.inner.lock().first(now_ns).map(|(_, waiter)| {
            waiter.woken_ns.get_or_insert(now_ns);
            waiter.waker.clone()
        });
        first.into_iter().for_each(Waker::wake);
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

    impl Woken {
        /// Whether the task of `ticket` was woken since the last call, and where it stands at this time.
        fn poll(self: &Arc<Self>, ticket: &Ticket, ms: u64) -> (bool, Precedence) {
            let waker = Waker::from(Arc::clone(self));
            (self.0.swap(false, SeqCst), ticket.precedence_at(&Context::from_waker(&waker), ms * MS))
        }
    }

    fn ask(queue: &Queue, mut precedence: Precedence, ms: u64, take: fn(bool) -> bool) -> Verdict {
        queue.ask(Line::Book, &mut precedence, ms * MS, take)
    }

    fn first(ticket: &Ticket) -> Precedence {
        Precedence::First(Line::Book, ticket.number)
    }

    #[test]
    fn a_waiter_is_woken_when_those_before_it_have_left_and_no_newcomer_overtakes_it() {
        static QUEUE: Queue = Queue::new();
        let ask = |precedence| ask(&QUEUE, precedence, 0, |_| true);
        let ([one, two, three], task) =
            ([(); 3].map(|()| QUEUE.join(Line::Book, 0, 0)), Arc::<Woken>::default());
        assert_eq!(task.poll(&three, 0), (false, Precedence::Behind));
        assert_eq!([Precedence::Behind, Precedence::Passed].map(ask), [Verdict::Wait, Verdict::Admitted]);
        QUEUE.leave(two.number, 0);
        assert_eq!(task.poll(&three, 0), (false, Precedence::Behind));
        assert_eq!(ask(first(&one)), Verdict::Admitted);
        assert_eq!(task.poll(&three, 0), (true, first(&three)));
        assert_eq!(ask(Precedence::Behind), Verdict::Wait);
        drop(three);
        assert_eq!(ask(Precedence::Behind), Verdict::Admitted);
    }

    #[test]
    fn a_worker_that_is_held_up_holds_up_no_other_and_keeps_its_place() {
        static QUEUE: Queue = Queue::new();
        let ([one, _two, other], task) =
            ([0, 0, 1].map(|worker| QUEUE.join(Line::Book, worker, 0)), Arc::<Woken>::default());
        task.poll(&other, 0);
        QUEUE.wake_first(|| 0);
        QUEUE.wake_first(|| 50 * MS);
        assert_eq!(task.poll(&other, 50), (false, Precedence::Behind));
        QUEUE.wake_first(|| 150 * MS);
        assert_eq!(task.poll(&other, 150), (true, first(&other)));
        assert_eq!(Arc::<Woken>::default().poll(&one, 200).1, first(&one));
    }

    #[test]
    fn a_stuck_line_admits_one_request_at_a_time() {
        static QUEUE: Queue = Queue::new();
        let [one, two] = [(); 2].map(|()| QUEUE.join(Line::Book, 0, 0));
        let verdicts = [(&one, 1000), (&one, 2000), (&two, 2001), (&two, 4000)]
            .map(|(ticket, ms)| ask(&QUEUE, first(ticket), ms, |is_stuck| is_stuck));
        assert_eq!(verdicts, [Verdict::Wait, Verdict::Admitted, Verdict::Wait, Verdict::Admitted]);
    }

    #[test]
    fn a_request_is_not_refused_while_the_line_moves() {
        static QUEUE: Queue = Queue::new();
        let [one, two] = [(); 2].map(|()| QUEUE.join(Line::Book, 0, 0));
        assert_eq!(ask(&QUEUE, first(&one), 59_000, |_| true), Verdict::Admitted);
        assert_eq!(ask(&QUEUE, first(&two), 60_000, |_| false), Verdict::Wait);
        assert_eq!(ask(&QUEUE, first(&two), 70_000, |_| false), Verdict::Never);
    }
}
