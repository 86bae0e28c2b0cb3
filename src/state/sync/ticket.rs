//! How a request waits: the resource that it lacks gives it a [`Ticket`], and calls that when asking again may help.
//!
//! A request that waits has done nothing, so a call promises nothing: the request asks anew, and may get another ticket. It keeps the
//! old one until it has asked, so that a [`Hold`] lasts until it has had its turn. Whoever drops a ticket has left the queue.

use super::event_count::EventCount;
use parking_lot::Mutex;
use std::fmt;
use std::future::{Future, pending, poll_fn};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

/// The delay before a partition that was locked is tried again.
pub(crate) const LOCK_DELAY: Duration = Duration::from_millis(1);

/// A request's place among those that wait for a resource.
pub struct Ticket(Box<Inner>);

struct Inner {
    call: Pin<Box<dyn Future<Output = ()> + Send>>,
    timeout: Option<Duration>,
    /// Those that it holds back.
    behind: WaitQueue,
}

impl Ticket {
    /// A ticket that is called when `call` ends.
    pub(crate) fn new(call: impl Future<Output = ()> + Send + 'static) -> Ticket {
        Ticket(Box::new(Inner { call: Box::pin(call), timeout: None, behind: WaitQueue::new() }))
    }

    /// A ticket that nobody calls, for an obstacle that ends with a timeout, the map or the lease.
    pub(crate) fn uncalled() -> Ticket {
        Ticket::new(pending())
    }

    /// A ticket for a request that has found a partition locked, and must keep its holds or would otherwise spin behind a long
    /// script. That lock has no queue for tasks.
    pub(crate) fn behind_lock() -> Ticket {
        Ticket::uncalled().within(LOCK_DELAY)
    }

    /// Has it also end after `timeout`, for an obstacle that expires.
    pub(crate) fn within(mut self, timeout: Duration) -> Ticket {
        self.0.timeout = Some(self.0.timeout.map_or(timeout, |earlier| earlier.min(timeout)));
        self
    }

    pub(crate) fn timeout(&self) -> Option<Duration> {
        self.0.timeout
    }

    /// Ready once it is called. Await this to its end only once.
    pub(crate) async fn called(&mut self) {
        poll_fn(|task| self.poll(task)).await;
    }

    /// [`Ticket::called`], for a caller that is no future.
    pub(crate) fn poll(&mut self, task: &mut Context<'_>) -> Poll<()> {
        self.0.call.as_mut().poll(task)
    }

    /// A hold that lasts as long as this ticket.
    pub(crate) fn hold(&self) -> Hold {
        self.0.behind.hold()
    }
}

impl PartialEq for Ticket {
    fn eq(&self, other: &Ticket) -> bool {
        std::ptr::eq(&*self.0, &*other.0)
    }
}

impl fmt::Debug for Ticket {
    fn fmt(&self, f: &mut fmt::Formatter) -> fmt::Result {
        f.write_str("Ticket")
    }
}

/// The tickets of one resource. They are called in the order in which they began to wait, also when this is dropped.
#[derive(Default)]
pub(crate) struct WaitQueue {
    wakes: AtomicU64,
    /// Rises above 0 at the next wake. It exists only while there are tickets.
    next: Mutex<Option<Arc<EventCount>>>,
}

impl WaitQueue {
    pub(crate) const fn new() -> WaitQueue {
        WaitQueue { wakes: AtomicU64::new(0), next: Mutex::new(None) }
    }

    /// A ticket for the next wake. The caller must hold the lock under which the resource changes, or else go by [`WaitQueue::wakes`].
    pub(crate) fn ticket(&self) -> Ticket {
        self.hold().ticket()
    }

    /// Call this before looking at a resource without a lock: no wake from here on is missed.
    pub(crate) fn wakes(&self) -> Wakes<'_> {
        Wakes { queue: self, count: self.wakes.load(Ordering::Acquire) }
    }

    /// A hold that lasts until the next wake.
    pub(crate) fn hold(&self) -> Hold {
        Hold(Arc::clone(self.next.lock().get_or_insert_default()))
    }

    /// Moves the present tickets and holds to a new queue.
    pub(crate) fn take(&self) -> WaitQueue {
        WaitQueue { wakes: AtomicU64::new(0), next: Mutex::new(self.next.lock().take()) }
    }

    /// Calls all tickets.
    pub(crate) fn wake(&self) {
        self.wakes.fetch_add(1, Ordering::AcqRel);
        let next = self.next.lock().take();
        next.inspect(|next| next.increase());
    }
}

impl Drop for WaitQueue {
    fn drop(&mut self) {
        self.next.get_mut().take().inspect(|next| next.increase());
    }
}

impl fmt::Debug for WaitQueue {
    fn fmt(&self, f: &mut fmt::Formatter) -> fmt::Result {
        f.write_str("WaitQueue")
    }
}

/// How often a [`WaitQueue`] had been woken before its resource was looked at.
#[derive(Clone, Copy)]
pub(crate) struct Wakes<'q> {
    queue: &'q WaitQueue,
    count: u64,
}

impl Wakes<'_> {
    /// A ticket for the first wake since then.
    pub(crate) fn ticket(self) -> Ticket {
        let ticket = self.queue.ticket();
        if self.queue.wakes.load(Ordering::Acquire) == self.count { ticket } else { Ticket::new(async {}) }
    }
}

/// Keeps newcomers from overtaking a request that waits.
#[derive(Clone)]
pub(crate) struct Hold(Arc<EventCount>);

impl Hold {
    pub(crate) fn is_over(&self) -> bool {
        self.0.get() > 0
    }

    /// A ticket that is called when it is over.
    pub(crate) fn ticket(&self) -> Ticket {
        let count = Arc::clone(&self.0);
        Ticket::new(async move { count.wait_for(|count| count > 0).await })
    }
}

/// The holds on one resource.
#[derive(Default)]
pub(crate) struct Holds(Vec<Hold>);

impl Holds {
    pub(crate) fn add(&mut self, hold: Hold) {
        // Cleaning up only before the list grows keeps the cost constant.
        if self.0.len() == self.0.capacity() {
            self.0.retain(|hold| !hold.is_over());
            self.0.reserve(self.0.len());
        }
        self.0.push(hold);
    }

    /// The latest hold that is not over.
    pub(crate) fn last(&mut self) -> Option<&Hold> {
        while self.0.pop_if(|hold| hold.is_over()).is_some() {}
        self.0.last()
    }
}

impl fmt::Debug for Holds {
    fn fmt(&self, f: &mut fmt::Formatter) -> fmt::Result {
        write!(f, "{} holds", self.0.len())
    }
}

#[cfg(test)]
impl Ticket {
    /// Whether it has been called.
    pub(crate) fn is_called(&mut self) -> bool {
        futures_util::FutureExt::now_or_never(self.called()).is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::pin::pin;
    use std::task::{Context, Wake, Waker};

    #[test]
    fn tickets_are_called_in_the_order_of_waiting() {
        struct Note(usize, Arc<Mutex<Vec<usize>>>);
        impl Wake for Note {
            fn wake(self: Arc<Self>) {
                self.1.lock().push(self.0);
            }
        }
        let (queue, woken) = (WaitQueue::new(), Arc::default());
        let mut tickets = Vec::from_iter((0..100).map(|_| queue.ticket()));
        for (nth, ticket) in tickets.iter_mut().enumerate() {
            let waker = Waker::from(Arc::new(Note(nth, Arc::clone(&woken))));
            assert!(pin!(ticket.called()).poll(&mut Context::from_waker(&waker)).is_pending());
        }
        tickets.remove(7);
        queue.wake();
        assert_eq!(*woken.lock(), Vec::from_iter((0..100).filter(|nth| *nth != 7)));
        assert!(tickets.iter_mut().all(Ticket::is_called) && !queue.ticket().is_called());
    }

    #[test]
    fn no_wake_is_missed_between_a_look_and_its_ticket() {
        let queue = WaitQueue::new();
        let wakes = queue.wakes();
        assert!(!wakes.ticket().is_called());
        queue.wake();
        assert!(wakes.ticket().is_called());
    }

    #[test]
    fn a_resource_that_is_gone_calls_its_tickets() {
        let mut ticket = WaitQueue::new().ticket();
        assert!(ticket.is_called());
    }

    #[test]
    fn a_hold_lasts_until_its_ticket_is_dropped_and_leaves_nothing() {
        let (queue, mut holds) = (WaitQueue::new(), Holds::default());
        let first = queue.ticket();
        holds.add(first.hold());
        (0..1000).for_each(|_| holds.add(queue.ticket().hold()));
        assert!(holds.0.capacity() < 10);
        let mut behind = holds.last().expect("the first still waits").ticket();
        queue.wake();
        assert!(!behind.is_called());
        drop(first);
        assert!(behind.is_called() && holds.last().is_none());
    }
}
