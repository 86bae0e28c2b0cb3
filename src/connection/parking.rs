//! Connections that only wait for plain answers of other nodes, for replicas or for the log stay with their batches.
//!
//! A *parked* connection has a seat, with a waker that is made once and puts the seat on a list. The task of the batches then
//! completes the replies, and sends them with those of the others. So waiting takes no future, timer or allocation. The
//! connection's own task takes over, with its deadlines and retries (`awaiting.rs`), if something fails, if the map changes, or
//! if the wait gets long.
//!
//! Invariant: a parked connection [is joined](super::Connection::is_joined), so its task leaves it alone.

use super::{Connection, MAX_IDLE_BUFFER_BYTES, Shared};
use crate::engine::client::{Ending, Login};
use crate::engine::place::forwarded;
use crate::routing::flight::Flight;
use crate::state::cluster::Cluster;
use crate::worker::codec::Turn;
use atomic_waker::AtomicWaker;
use parking_lot::Mutex;
use shoal_protocol::resp::Output;
use std::cell::{Cell, RefCell};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker, ready};
use std::time::Duration;
use tokio::sync::Notify;

/// A connection goes to its own task after one to two such intervals.
const SWEEP_INTERVAL: Duration = Duration::from_millis(100);
/// How many output buffers are kept for connections that get parked, and up to which size.
const MAX_SPARES: usize = 128;
const MAX_SPARE_BYTES: usize = 20 << 10;

/// The parked connections of a worker.
#[derive(Default)]
pub(super) struct Parking {
    seats: RefCell<Vec<Seat>>,
    free: RefCell<Vec<usize>>,
    /// How many seats are taken.
    taken: Cell<usize>,
    woken: Arc<Woken>,
    /// Each parked connection has the buffer that the worker had lent it, and the worker gets one of these.
    spares: RefCell<Vec<Output>>,
    /// How many sweeps there have been, and whether a connection was parked since the last.
    sweeps: Cell<u64>,
    is_used: Cell<bool>,
    used: Notify,
}

struct Seat {
    waker: Waker,
    parked: Option<Parked>,
}

struct Parked {
    connection: Shared,
    flight: Option<Flight>,
    /// The version of the map that its requests were routed by, and the number of sweeps before it came.
    version: u64,
    sweeps: u64,
}

/// The seats whose connections may have got what they wait for. Any thread may add one.
#[derive(Default)]
struct Woken {
    seats: Mutex<Vec<usize>>,
    task: AtomicWaker,
}

struct SeatWaker {
    seat: usize,
    woken: Arc<Woken>,
}

impl Wake for SeatWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        let mut seats = self.woken.seats.lock();
        seats.push(self.seat);
        let is_first = seats.len() == 1;
        drop(seats);
        if is_first {
            self.woken.task.wake();
        }
    }
}

impl Parking {
    /// Parks `connection`, whose turn has ended with [`Turn::AwaitNodes`]; false if its task has to wait instead.
    pub(super) fn park(&self, connection: &Shared) -> bool {
        let mut own = connection.borrow_mut();
        if !own.may_park() {
            return false;
        }
        let (mut seats, worker) = (self.seats.borrow_mut(), Rc::clone(&own.worker));
        let at = self.free.borrow_mut().pop().unwrap_or_else(|| {
            let waker = Arc::new(SeatWaker { seat: seats.len(), woken: Arc::clone(&self.woken) });
            seats.push(Seat { waker: waker.into(), parked: None });
            seats.len() - 1
        });
        let Seat { waker, parked } = &mut seats[at];
        let has_forwarded = !own.client.pipeline.forwarded.is_empty();
        let parked = parked.insert(Parked {
            connection: Rc::clone(connection),
            flight: has_forwarded.then(|| Flight::begin(&worker, &mut own.client)),
            version: own.client.pipeline.routed_under,
            sweeps: self.sweeps.get(),
        });
        (own.is_joined, own.next, own.client.stopwatch.has_waited) = (true, None, true);
        if own.poll_parked(&mut parked.flight, waker).is_ready() {
            waker.wake_by_ref();
        }
        let scratch = &mut worker.buffers.borrow_mut().output;
        if scratch.memory() <= MAX_IDLE_BUFFER_BYTES
            && let Some(spare) = self.spares.borrow_mut().pop()
        {
            *scratch = spare;
        }
        self.taken.set(self.taken.get() + 1);
        if !self.is_used.replace(true) {
            self.used.notify_one();
        }
        true
    }

    /// Whether any connection is parked.
    #[inline]
    pub(super) fn has_parked(&self) -> bool {
        self.taken.get() > 0
    }

    /// Moves the seats that were woken into `seats`, which must be empty, and has `task` woken by the next.
    pub(super) fn poll_woken(&self, task: &Context<'_>, seats: &mut Vec<usize>) {
        self.woken.task.register(task.waker());
        std::mem::swap(&mut *self.woken.seats.lock(), seats);
    }

    /// Looks at the connection in seat `at`. If it waits no longer, returns it with the end of its turn; its short replies are not
    /// sent but appended to `held`.
    pub(super) fn resume(&self, at: usize, held: &mut Vec<u8>) -> Option<(Shared, Turn)> {
        let mut seats = self.seats.borrow_mut();
        // The waker of a seat may outlive it.
        let seat = seats.get_mut(at)?;
        let parked = seat.parked.as_mut()?;
        let connection = Rc::clone(&parked.connection);
        let mut own = connection.borrow_mut();
        let turn = match own.poll_parked(&mut parked.flight, &seat.waker) {
            Poll::Pending => return None,
            Poll::Ready(true) => {
                // As in a command, a panic ends only this connection.
                let complete = || self.complete(&mut own, &mut parked.flight, held);
                catch_unwind(AssertUnwindSafe(complete)).unwrap_or_else(|_| own.lose())
            }
            Poll::Ready(false) => own.take_over(parked.flight.take()),
        };
        drop(own);
        self.vacate(at, seat);
        Some((connection, turn))
    }

    /// Ends the turn of a `connection` that has got all it waited for.
    fn complete(&self, connection: &mut Connection, flight: &mut Option<Flight>, held: &mut Vec<u8>) -> Turn {
        let worker = Rc::clone(&connection.worker);
        if let Some(flight) = flight {
            flight.end(&worker, &mut connection.client, &mut connection.output);
        }
        let (buffers, spares) = (&mut *worker.buffers.borrow_mut(), &mut *self.spares.borrow_mut());
        // The worker is about to get the connection's buffer back.
        if spares.len() < MAX_SPARES && (1..=MAX_SPARE_BYTES).contains(&buffers.output.memory()) {
            spares.push(std::mem::take(&mut buffers.output));
        }
        connection.conclude(Turn::Done, buffers, Some(held))
    }

    fn vacate(&self, at: usize, seat: &mut Seat) {
        seat.parked = None;
        self.free.borrow_mut().push(at);
        self.taken.set(self.taken.get() - 1);
    }

    /// Sends connections to their tasks once they have waited for long or the map has changed, for ever.
    pub(super) async fn sweep(&self, cluster: &Cluster) {
        let mut seen = cluster.version();
        loop {
            if !self.is_used.replace(false) && !self.has_parked() {
                self.free_memory();
                self.used.notified().await;
            }
            let is_due = tokio::time::timeout(SWEEP_INTERVAL, cluster.newer(seen)).await.is_err();
            seen = cluster.version();
            self.sweeps.set(self.sweeps.get() + u64::from(is_due));
            let is_over =
                |parked: &mut Parked| parked.version != seen || parked.sweeps + 1 < self.sweeps.get();
            for (at, seat) in self.seats.borrow_mut().iter_mut().enumerate() {
                if let Some(Parked { connection, flight, .. }) = seat.parked.take_if(is_over) {
                    self.vacate(at, seat);
                    let mut connection = connection.borrow_mut();
                    let turn = connection.take_over(flight);
                    connection.leave_batch(turn);
                }
            }
        }
    }

    /// Frees what is kept for further connections, while there are none.
    fn free_memory(&self) {
        drop((self.seats.take(), self.free.take(), self.spares.take()));
        self.woken.seats.lock().clear();
        forwarded::free_spares();
    }
}

impl Connection {
    /// Whether all that its replies wait for can be polled, and nothing is left to do afterwards but to send them.
    fn may_park(&mut self) -> bool {
        let (client, conditions) = (&self.client, &self.client.conditions);
        self.after == Turn::Done
            && !self.was_parked
            && !self.waits()
            && client.ending != Ending::Now
            && client.login != Login::Provisional
            && !client.is_closing()
            && client.pipeline.proxied.is_none()
            && client.request.other_clients.is_none()
            && conditions.asked.is_empty()
            && conditions.messages.is_none()
            && client.tracking.is_none()
            && !conditions.lease.is_due
            && (client.pipeline.forwarded.is_empty() || Flight::takes(&self.worker, &mut self.client))
    }

    /// Ready with true once its replies can be completed and sent, and with false if something has failed.
    fn poll_parked(&mut self, flight: &mut Option<Flight>, waker: &Waker) -> Poll<bool> {
        debug_assert!(self.is_joined, "its task may use a parked connection");
        let task = &mut Context::from_waker(waker);
        if !ready!(self.client.conditions.waits.poll(task)) {
            return Poll::Ready(false);
        }
        let Some(flight) = flight else { return Poll::Ready(true) };
        // It may run commands, and a panic in one ends only this connection.
        catch_unwind(AssertUnwindSafe(|| flight.poll(&self.worker, &self.client, task))).unwrap_or_else(
            |_| {
                self.lose();
                Poll::Ready(false)
            },
        )
    }

    /// Leaves the wait to the connection's task, with the `flight` if there is one.
    fn take_over(&mut self, flight: Option<Flight>) -> Turn {
        debug_assert!(self.is_joined, "its task may use a parked connection");
        (self.was_parked, self.flight) = (true, flight.map(Box::new));
        Turn::AwaitNodes
    }
}
