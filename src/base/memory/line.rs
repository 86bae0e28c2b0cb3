//! The lines in which requests wait for memory, first come first served.
//!
//! A waiter has a [`Spot`], and leaves by dropping it. Except among imports, only the first one gets memory. It is woken when a permit gives some
//! back, and by each tick, as nobody tells when keys or buffers are freed. Those of a worker that is held up are passed over.

use crate::process::uptime_ns;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::task::{Context, Poll, Waker};

/// A waiter that has not asked so long after it was woken has a worker that is held up.
const HELD_UP_NS: u64 = 100_000_000;
/// A line that has not moved for so long is *stuck*, as behind a long script or a dead node. One request may then exceed the budget.
const STUCK_NS: u64 = 1_500_000_000;
/// If not even that helps for so long, the memory will not come back.
const HOPELESS_NS: u64 = 10_000_000_000;

static QUEUES: [Queue; 4] = [const { Queue::new() }; 4];

/// What a request waits for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Line {
    /// To book memory for its work.
    Book,
    /// To hold replies.
    Hold,
    /// To have more of its input read.
    Upload,
    /// To be tried again, for an import that has been refused. All of these are woken, as none depends on another.
    Import,
}

/// Where a request stands.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Precedence {
    /// Behind all that wait.
    #[default]
    Behind,
    /// It has joined this line with this number. If it has left since, it has had its turn.
    Joined(Line, u64),
    /// It has had its turn, and need not queue if it is called again.
    Passed,
}

/// The answer to a request that asks for memory.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Verdict {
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

    /// Queues a request of this `worker` behind all others, unless its `precedence` shows that it stands here already. The future ends
    /// when it should ask again, and keeps its place until it is dropped.
    pub fn join(self, worker: usize, precedence: &mut Precedence) -> impl Future<Output = ()> + use<> {
        let spot = self.queue().join(self, worker, precedence, uptime_ns());
        poll_fn(move |task| spot.poll_woken(task))
    }

    /// Lets a request try to `take` its memory, if it is its turn. `take` is told whether the line is stuck. A waiter
    /// that gets it leaves the line.
    pub(super) fn ask(self, precedence: &mut Precedence, take: impl FnOnce(bool) -> bool) -> Verdict {
        self.queue().ask(self, precedence, uptime_ns(), take)
    }
}

/// Has the first of each line ask again, and all imports.
pub fn wake_first() {
    [Line::Book, Line::Hold, Line::Upload].iter().for_each(|line| line.queue().wake_first(uptime_ns));
    Line::Import.queue().wake_all();
}

/// Whether any request waits for memory.
pub fn is_awaited() -> bool {
    QUEUES.iter().any(|queue| queue.has_waiters.load(SeqCst))
}

/// A waiter's place in a line.
struct Spot {
    queue: &'static Queue,
    number: u64,
}

impl Spot {
    fn poll_woken(&self, task: &Context<'_>) -> Poll<()> {
        let inner = &mut *self.queue.inner.lock();
        let Some(own) = inner.waiters.get_mut(&self.number) else { return Poll::Ready(()) };
        own.waker.clone_from(task.waker());
        if own.woken_ns.take().is_some() { Poll::Ready(()) } else { Poll::Pending }
    }
}

impl Drop for Spot {
    fn drop(&mut self) {
        let is_last = self.queue.inner.lock().waiters.get_mut(&self.number).is_some_and(|own| {
            own.spots -= 1;
            own.spots == 0
        });
        if is_last {
            self.queue.leave(self.number, uptime_ns());
        }
    }
}

struct Queue {
    has_waiters: AtomicBool,
    inner: Mutex<Inner>,
}

struct Inner {
    /// By their numbers.
    waiters: BTreeMap<u64, Waiter>,
    joined: u64,
    /// When the last waiter got its memory.
    moved_ns: u64,
}

struct Waiter {
    waker: Waker,
    worker: usize,
    /// A request that has to wait on gets its next spot before it drops the last.
    spots: usize,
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
        let inner = Inner { waiters: BTreeMap::new(), joined: 0, moved_ns: 0 };
        Queue { has_waiters: AtomicBool::new(false), inner: Mutex::new(inner) }
    }

    fn join(&'static self, line: Line, worker: usize, precedence: &mut Precedence, now_ns: u64) -> Spot {
        let inner = &mut *self.inner.lock();
        if let Precedence::Joined(own, number) = *precedence
            && own == line
            && let Some(waiter) = inner.waiters.get_mut(&number)
        {
            waiter.spots += 1;
            return Spot { queue: self, number };
        }
        inner.joined += 1;
        // Memory that was given back since it has asked has woken nobody.
        let woken_ns = inner.waiters.is_empty().then_some(now_ns);
        let waiter = Waiter { waker: Waker::noop().clone(), worker, spots: 1, since_ns: now_ns, woken_ns };
        inner.waiters.insert(inner.joined, waiter);
        self.has_waiters.store(true, SeqCst);
        *precedence = Precedence::Joined(line, inner.joined);
        Spot { queue: self, number: inner.joined }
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
        let (mut own, mut still_ns) = (None, 0);
        match *precedence {
            Precedence::Behind if self.has_waiters.load(SeqCst) => return Verdict::Wait,
            Precedence::Joined(joined, number) if joined == line => {
                let inner = &mut *self.inner.lock();
                if let Some(waiter) = inner.waiters.get_mut(&number) {
                    waiter.woken_ns = None;
                    (own, still_ns) =
                        (Some(number), now_ns.saturating_sub(waiter.since_ns.max(inner.moved_ns)));
                    if inner.first(now_ns).is_none_or(|(first, _)| first != number) {
                        return Verdict::Wait;
                    }
                }
            }
            _ => {}
        }
        if !take(still_ns > STUCK_NS) {
            return if still_ns > HOPELESS_NS { Verdict::Never } else { Verdict::Wait };
        }
        if let Some(number) = own {
            self.inner.lock().moved_ns = now_ns;
            self.leave(number, now_ns);
            *precedence = Precedence::Passed;
        }
        Verdict::Admitted
    }

    fn wake_all(&self) {
        if self.has_waiters.load(SeqCst) {
            for waiter in self.inner.lock().waiters.values_mut() {
                waiter.woken_ns.get_or_insert_with(uptime_ns);
                waiter.waker.wake_by_ref();
            }
        }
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
    use super::Verdict::{Admitted, Never, Wait};
    use super::*;

    const MS: u64 = 1_000_000;

    fn join(queue: &'static Queue, worker: usize) -> Spot {
        queue.join(Line::Book, worker, &mut Precedence::Behind, 0)
    }

    /// Whether its task was woken since it has last run.
    fn was_woken(spot: &Spot) -> bool {
        spot.poll_woken(&Context::from_waker(Waker::noop())).is_ready()
    }

    fn ask(spot: &Spot, ms: u64, take: fn(bool) -> bool) -> Verdict {
        spot.queue.ask(Line::Book, &mut Precedence::Joined(Line::Book, spot.number), ms * MS, take)
    }

    #[test]
    fn a_waiter_is_woken_when_those_before_it_have_left_and_no_newcomer_overtakes_it() {
        static QUEUE: Queue = Queue::new();
        let arrive = |mut precedence| QUEUE.ask(Line::Book, &mut precedence, 0, |_| true);
        let [one, two, three] = [(); 3].map(|()| join(&QUEUE, 0));
        assert_eq!([&one, &three].map(was_woken), [true, false]);
        assert_eq!([Precedence::Behind, Precedence::Passed].map(arrive), [Wait, Admitted]);
        QUEUE.leave(two.number, 0);
        assert_eq!((was_woken(&three), ask(&three, 0, |_| true)), (false, Wait));
        assert_eq!(ask(&one, 0, |_| true), Admitted);
        assert!(was_woken(&three));
        assert_eq!(arrive(Precedence::Behind), Wait);
        drop(three);
        assert_eq!(arrive(Precedence::Behind), Admitted);
    }

    #[test]
    fn a_waiter_keeps_its_place_from_one_wait_to_the_next() {
        static QUEUE: Queue = Queue::new();
        let [one, two] = [(); 2].map(|()| join(&QUEUE, 0));
        let again = QUEUE.join(Line::Book, 0, &mut Precedence::Joined(Line::Book, one.number), 0);
        drop(one);
        assert_eq!([&two, &again].map(|spot| ask(spot, 0, |_| true)), [Wait, Admitted]);
    }

    #[test]
    fn a_worker_that_is_held_up_holds_up_no_other_and_keeps_its_place() {
        static QUEUE: Queue = Queue::new();
        let [one, _two, other] = [0, 0, 1].map(|worker| join(&QUEUE, worker));
        QUEUE.wake_first(|| 50 * MS);
        assert_eq!((was_woken(&other), ask(&other, 50, |_| true)), (false, Wait));
        QUEUE.wake_first(|| 150 * MS);
        assert_eq!((was_woken(&other), ask(&other, 150, |_| true)), (true, Admitted));
        assert_eq!(ask(&one, 200, |_| true), Admitted);
    }

    #[test]
    fn a_stuck_line_admits_one_request_at_a_time() {
        static QUEUE: Queue = Queue::new();
        let [one, two] = [(); 2].map(|()| join(&QUEUE, 0));
        let verdicts = [(&one, 1000), (&one, 2000), (&two, 2001), (&two, 4000)]
            .map(|(spot, ms)| ask(spot, ms, |is_stuck| is_stuck));
        assert_eq!(verdicts, [Wait, Admitted, Wait, Admitted]);
    }

    #[test]
    fn a_request_is_not_refused_while_the_line_moves() {
        static QUEUE: Queue = Queue::new();
        let [one, two] = [(); 2].map(|()| join(&QUEUE, 0));
        assert_eq!(ask(&one, 59_000, |_| true), Admitted);
        assert_eq!(ask(&two, 60_000, |_| false), Wait);
        assert_eq!(ask(&two, 70_000, |_| false), Never);
    }
}
