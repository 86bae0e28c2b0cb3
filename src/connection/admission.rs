//! Admission control: in a cluster, a pipeline waits while its worker has too much work unanswered (`admission/window.rs`).
//!
//! Forwarding a request costs less than running it, so a node could take in far more than the others finish. That backlog would lie in
//! the links, ahead of replication. Here it lies in the connections, which read no further, so that TCP holds their clients back.
//!
//! While readers time out, the newest reads go first (Maurer, "Fail at Scale", 2015). In the order of arrival, each would get its
//! turn just before its client gives up. Writes keep that order: they run in any case, and must not undo later ones.

mod window;

use super::Connection;
use crate::process::silence_before_end;
use crate::worker::Worker;
use crate::worker::tasks::spawn_local;
use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::oneshot;
use window::{Credit, Window};

/// The length of the window's periods, in ns. It grows with the length of leases, as round trips do.
const PERIOD_NS: u64 = 250_000_000;
/// While the newest go first, one in so many turns is the oldest's, if it writes or has waited twice as long as the last client that timed out.
const TURNS_PER_OLDEST: u32 = 4;
const SWEEP_INTERVAL: Duration = Duration::from_millis(100);

/// Where a connection's input stands.
#[derive(Default)]
pub(super) enum Entry {
    #[default]
    None,
    /// It has this weight, and has to wait.
    Wanted(u32),
    Admitted(Rc<Admission>, Credit),
}

impl Entry {
    /// See [`Connection::return_credit`].
    #[inline]
    pub(super) fn return_credit(&mut self) {
        if let Entry::Admitted(admission, credit) = self {
            admission.window.borrow_mut().finish(*credit);
            admission.let_in();
            *self = Entry::None;
        }
    }
}

/// A worker's window, and the connections that wait for room in it.
pub(super) struct Admission {
    worker: Rc<Worker>,
    window: RefCell<Window>,
    line: RefCell<VecDeque<Waiter>>,
    turns: Cell<u32>,
    /// How long the last client that timed out had waited.
    timeout_ns: Cell<u64>,
    /// Whether [`Admission::sweep`] runs.
    is_swept: Cell<bool>,
}

struct Waiter {
    weight: u32,
    only_reads: bool,
    since_ns: u64,
    admitted: oneshot::Sender<Credit>,
}

impl Admission {
    pub(super) fn new(worker: Rc<Worker>) -> Rc<Admission> {
        let (window, line, turns, timeout_ns, is_swept) = Default::default();
        Rc::new(Admission { worker, window, line, turns, timeout_ns, is_swept })
    }

    fn advance(&self) {
        let cluster = &self.worker.state.cluster;
        let lag_ns = || cluster.busy.lag_ns();
        self.window.borrow_mut().advance(cluster.now_ns(), cluster.stretched_ns(PERIOD_NS), lag_ns);
    }

    /// Admits those that wait, as far as there is room.
    fn let_in(&self) {
        let (window, line) = (&mut *self.window.borrow_mut(), &mut *self.line.borrow_mut());
        while let Some(oldest) = line.front()
            && window.has_room()
        {
            let waited_ns = self.worker.state.cluster.now_ns() - oldest.since_ns;
            let is_patient = !oldest.only_reads || waited_ns > 2 * self.timeout_ns.get();
            let may_overtake = window.is_shedding() && line.back().is_some_and(|newest| newest.only_reads);
            self.turns.set((self.turns.get() + 1) % TURNS_PER_OLDEST);
            let next = if may_overtake && !(is_patient && self.turns.get() == 0) {
                line.pop_back()
            } else {
                line.pop_front()
            };
            if let Some(waiter) = next.filter(|waiter| !waiter.admitted.is_closed()) {
                let _ = waiter.admitted.send(window.admit(waiter.weight));
            }
        }
    }

    /// Keeps the line moving while nothing is finished.
    async fn sweep(self: Rc<Self>) {
        while !self.line.borrow().is_empty() {
            tokio::time::sleep(SWEEP_INTERVAL).await;
            self.advance();
            self.line.borrow_mut().retain(|waiter| !waiter.admitted.is_closed());
            self.let_in();
        }
        self.is_swept.set(false);
    }
}

impl Connection {
    /// Whether its input may run now, after `read` new bytes. The input is `lent` by its batch, or else its own.
    #[inline]
    pub(super) fn try_enter(&mut self, admission: &Rc<Admission>, lent: &[u8], read: usize) -> bool {
        // Nothing runs before a long request is complete.
        if !self.worker.state.cluster.is_on() || (lent.is_empty() && self.codec.missing() > read) {
            return true;
        }
        let input = if lent.is_empty() { &self.input } else { lent };
        let Some(weight) = window::weigh(input, read) else { return true };
        let weight =
            if self.client.pipeline.mix.has_only_reads() { weight } else { window::with_writes(weight) };
        admission.advance();
        let window = &mut *admission.window.borrow_mut();
        let has_room = window.has_room() && admission.line.borrow().is_empty();
        self.entry = if has_room {
            Entry::Admitted(Rc::clone(admission), window.admit(weight))
        } else {
            Entry::Wanted(weight)
        };
        has_room
    }

    /// Waits until input of this `weight` may run, or its client has given up.
    pub(super) async fn enter(&mut self, admission: &Rc<Admission>, weight: u32) {
        self.worker.state.cluster.busy.delayed.fetch_add(1, Ordering::Relaxed);
        let since_ns = self.worker.state.cluster.now_ns();
        let (admitted, mut credit) = oneshot::channel();
        let only_reads = self.only_reads();
        admission.line.borrow_mut().push_back(Waiter { weight, only_reads, since_ns, admitted });
        admission.let_in();
        if !admission.is_swept.replace(true) {
            spawn_local(Rc::clone(admission).sweep());
        }
        self.entry = Entry::None;
        if let Some(Ok(credit)) = self.unless_abandoned(only_reads, &mut credit).await {
            self.entry = Entry::Admitted(Rc::clone(admission), credit);
            return;
        }
        let unseen_ns = silence_before_end(self.client.shared.fd()).as_nanos() as u64;
        admission.timeout_ns.set(unseen_ns.max(self.worker.state.cluster.now_ns() - since_ns));
        admission.window.borrow_mut().note_timeout();
        if let Ok(unused) = credit.try_recv() {
            admission.window.borrow_mut().give_back(unused);
            admission.let_in();
        }
    }

    /// Whether its input has found no room.
    pub(super) fn has_to_wait(&self) -> bool {
        matches!(self.entry, Entry::Wanted(_))
    }

    /// Makes room for others, as its input is answered or waits for something else than workers.
    #[inline]
    pub(super) fn return_credit(&mut self) {
        self.entry.return_credit();
    }
}
