//! The requests of a link that could not run yet. Those of one connection keep their order.

use super::{Peer, Tried};
use crate::cluster::link::{Frame, Sender};
use crate::engine::place::locked::Horizon;
use crate::engine::run::blocking::{self, vain::read_request};
use crate::routing::header::{Kind, RequestHeader};
use crate::state::sync::ticket::Ticket;
use crate::worker::Worker;
use crate::worker::tasks::spawn_local;
use futures_util::future::LocalBoxFuture;
use std::cell::RefCell;
use std::collections::hash_map::Entry;
use std::collections::{HashMap, HashSet, VecDeque};
use std::future::poll_fn;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

/// Maximum attempts per round that fail without a ticket. The next round begins with those that it left out.
const MAX_FAILURES: usize = 64;

/// The waiting requests of all connections of one link.
#[derive(Default)]
pub(super) struct Backlog {
    queue: VecDeque<Deferred>,
    /// The connections that have requests in `queue`.
    connections: HashMap<u64, Waiting>,
    /// Set while a task works it off.
    task: Option<Waker>,
}

#[derive(Default)]
struct Waiting {
    count: usize,
    /// That of its first request.
    horizon: Option<Horizon>,
}

struct Deferred {
    /// The peer's connection.
    client: u64,
    sender: Sender,
    frame: Frame,
    readiness: Readiness,
}

enum Readiness {
    /// It may be tried, unless an earlier request of its connection is unfinished. It keeps its last ticket until then.
    Due { _ticket: Option<Ticket> },
    /// It waits for its ticket, which this returns.
    Waiting(LocalBoxFuture<'static, Ticket>),
}

impl Readiness {
    fn new(worker: &Rc<Worker>, ticket: Option<Ticket>) -> Readiness {
        let Some(mut ticket) = ticket else { return Readiness::Due { _ticket: None } };
        let (worker, version) = (Rc::clone(worker), worker.state.cluster.version());
        Readiness::Waiting(Box::pin(async move {
            worker.wait_under(version, &mut ticket).await;
            ticket
        }))
    }

    fn is_due(&mut self, task: &mut Context<'_>) -> bool {
        if let Readiness::Waiting(wait) = self
            && let Poll::Ready(ticket) = wait.as_mut().poll(task)
        {
            *self = Readiness::Due { _ticket: Some(ticket) };
        }
        matches!(self, Readiness::Due { .. })
    }
}

impl Backlog {
    /// Whether the peer's connection `client` has requests here.
    #[inline]
    pub(super) fn has(&self, client: u64) -> bool {
        self.connections.contains_key(&client)
    }

    /// Has its task look for requests that may be tried.
    pub(super) fn wake(&self) {
        self.task.iter().for_each(Waker::wake_by_ref);
    }

    pub(super) fn clear(&mut self) {
        self.queue.clear();
        self.connections.clear();
        self.wake();
    }

    /// Ready if it is empty, or has a request that may be tried. Those of the `running` connections may not.
    fn poll_due(&mut self, running: &HashSet<u64>, task: &mut Context<'_>) -> Poll<()> {
        self.task = Some(task.waker().clone());
        let (mut seen, mut is_ready) = (running.clone(), self.queue.is_empty());
        for first in self.queue.iter_mut().filter(|deferred| seen.insert(deferred.client)) {
            is_ready |= first.readiness.is_due(task);
        }
        if is_ready { Poll::Ready(()) } else { Poll::Pending }
    }
}

impl Peer {
    /// Has a frame of the peer's connection `client` handled later, and not before its `ticket` is called.
    pub(super) fn queue(
        &mut self,
        this: &Rc<RefCell<Peer>>,
        client: u64,
        sender: &Sender,
        frame: Frame,
        ticket: Option<Ticket>,
    ) {
        let is_first = !self.is_waiting(client);
        if !is_first {
            self.fetch_ahead(client, &frame);
        }
        let readiness = Readiness::new(&self.worker, ticket);
        self.backlog.queue.push_back(Deferred { client, sender: sender.clone(), frame, readiness });
        let waiting = self.backlog.connections.entry(client).or_default();
        waiting.count += 1;
        if is_first {
            waiting.horizon = self.client.request.horizon.take();
        }
        if self.backlog.task.is_none() {
            self.backlog.task = Some(Waker::noop().clone());
            spawn_local(work_off(Rc::clone(this)));
        } else if is_first {
            self.backlog.wake();
        }
    }

    /// Ends the searches of a connection that is gone, and the attempts of its blocking request. If it `has_given_up`, a lone request that
    /// has not begun is refused too.
    pub(crate) fn abandon(&mut self, client: u64, has_given_up: bool) {
        let Some(&Waiting { count, .. }) = self.backlog.connections.get(&client) else { return };
        let mut is_needless = has_given_up && count == 1;
        self.backlog.wake();
        for deferred in self.backlog.queue.iter_mut().filter(|deferred| deferred.client == client) {
            deferred.readiness = Readiness::Due { _ticket: None };
            self.progress.entry(deferred.frame.id).and_modify(|progress| progress.is_abandoned = true);
            is_needless &= !self.progress.contains_key(&deferred.frame.id);
        }
        self.withdraw(|Deferred { client: own, frame, .. }| {
            *own == client
                && (is_needless
                    || RequestHeader::read(&frame.payload)
                        .is_some_and(|(header, bytes)| is_attempt(&header, bytes)))
        });
    }

    /// Removes and refuses the waiting requests for which `is_selected` is true.
    fn withdraw(&mut self, is_selected: impl Fn(&Deferred) -> bool) {
        while let Some(at) = self.backlog.queue.iter().position(&is_selected)
            && let Some(Deferred { client, sender, frame, .. }) = self.backlog.queue.remove(at)
        {
            self.note_dequeued(client);
            sender.refuse(frame.id, "cancelled");
        }
    }

    /// Notes that a request of a connection has left the backlog. With its last one, its fetches are dropped.
    fn note_dequeued(&mut self, client: u64) {
        if let Entry::Occupied(mut entry) = self.backlog.connections.entry(client) {
            let waiting = entry.get_mut();
            waiting.count -= 1;
            waiting.horizon = waiting.horizon.and_then(Horizon::for_next);
            if waiting.count == 0 {
                entry.remove();
                self.fetches.remove(&client);
            }
        }
    }

    /// Handles a request that has waited.
    fn try_again(&mut self, this: &Rc<RefCell<Peer>>, deferred: &Deferred) -> Tried {
        self.with_fetches(deferred.client, |peer| {
            let connections = &peer.backlog.connections;
            peer.client.request.horizon =
                connections.get(&deferred.client).and_then(|waiting| waiting.horizon);
            let tried = peer.handle(this, &deferred.sender, &deferred.frame);
            let horizon = peer.client.request.horizon.take();
            peer.backlog.connections.entry(deferred.client).and_modify(|waiting| waiting.horizon = horizon);
            tried
        })
    }
}

/// Whether a forwarded request is an attempt of one that waits if it finds nothing.
fn is_attempt(header: &RequestHeader, bytes: &[u8]) -> bool {
    header.kind == Kind::Single
        && read_request(bytes).is_some_and(|request| blocking::asks_to_wait(request.as_args()))
}

/// Retries the requests in the backlog, round by round, until it is empty.
async fn work_off(this: Rc<RefCell<Peer>>) {
    let worker = Rc::clone(&this.borrow().worker);
    loop {
        worker.give_way().await;
        poll_fn(|task| {
            let peer = &mut *this.borrow_mut();
            peer.backlog.poll_due(&peer.running, task)
        })
        .await;
        let mut peer = this.borrow_mut();
        // Connections whose request still cannot run: their later requests wait.
        let mut stuck = peer.running.clone();
        let mut failures = 0;
        // The requests of stuck connections. They go behind those that this round leaves out.
        let mut tried = VecDeque::new();
        for _ in 0..peer.backlog.queue.len() {
            let Some(mut deferred) = peer.backlog.queue.pop_front() else { break };
            if stuck.contains(&deferred.client) || matches!(deferred.readiness, Readiness::Waiting(_)) {
                stuck.insert(deferred.client);
                tried.push_back(deferred);
            } else if failures == MAX_FAILURES {
                peer.backlog.queue.push_back(deferred);
            } else if let Tried::Waits(ticket) = peer.try_again(&this, &deferred) {
                failures += usize::from(ticket.is_none());
                deferred.readiness = Readiness::new(&worker, ticket);
                stuck.insert(deferred.client);
                tried.push_back(deferred);
            } else {
                peer.note_dequeued(deferred.client);
                peer.end_batch(&deferred.sender);
                // Requests behind a paused script wait, too.
                stuck.extend(peer.running.get(&deferred.client));
            }
        }
        peer.backlog.queue.append(&mut tried);
        if peer.backlog.queue.is_empty() {
            peer.backlog.task = None;
            return;
        }
    }
}
