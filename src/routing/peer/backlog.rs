//! The requests of a link that could not run yet. Those of one connection keep their order.

use super::{Peer, Tried};
use crate::cluster::link::{Frame, Sender};
use crate::engine::place::locked;
use crate::engine::run::blocking::{self, vain::read_request};
use crate::routing::header::{Kind, RequestHeader};
use crate::routing::network;
use crate::state::transaction::Place;
use crate::worker::tasks::spawn_local;
use std::cell::RefCell;
use std::collections::hash_map::Entry;
use std::collections::{HashMap, VecDeque};
use std::rc::Rc;

/// Maximum failed attempts per round. The next round begins with those that it left out.
const MAX_FAILURES: usize = 64;

/// The waiting requests of all connections of one link.
#[derive(Default)]
pub(super) struct Backlog {
    queue: VecDeque<Deferred>,
    /// The number of requests in `queue` for each connection.
    counts: HashMap<u64, usize>,
}

struct Deferred {
    /// The peer's connection.
    client: u64,
    sender: Sender,
    frame: Frame,
    /// This node's horizon when it came.
    horizon: Place,
}

impl Backlog {
    /// Whether the peer's connection `client` has requests here.
    #[inline]
    pub(super) fn has(&self, client: u64) -> bool {
        self.counts.contains_key(&client)
    }
}

impl Peer {
    /// Has a frame of the peer's connection `client` handled later.
    pub(super) fn queue(&mut self, this: &Rc<RefCell<Peer>>, client: u64, sender: &Sender, frame: Frame) {
        if self.is_waiting(client) {
            self.fetch_ahead(client, &frame);
        }
        let horizon = self.worker.state.cluster.horizon();
        self.backlog.queue.push_back(Deferred { client, sender: sender.clone(), frame, horizon });
        *self.backlog.counts.entry(client).or_default() += 1;
        if self.backlog.queue.len() == 1 {
            spawn_local(work_off(Rc::clone(this)));
        }
    }

    /// Ends the searches of a connection that is gone, and the attempts of its blocking request. If it `has_given_up`, a lone request that
    /// has not begun is refused too.
    pub(crate) fn abandon(&mut self, client: u64, has_given_up: bool) {
        let Some(&count) = self.backlog.counts.get(&client) else { return };
        let mut is_needless = has_given_up && count == 1;
        for deferred in self.backlog.queue.iter().filter(|deferred| deferred.client == client) {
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
        if let Entry::Occupied(mut count) = self.backlog.counts.entry(client) {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
                self.fetches.remove(&client);
            }
        }
    }

    /// Handles a request that has waited.
    fn try_again(&mut self, this: &Rc<RefCell<Peer>>, deferred: &Deferred) -> Tried {
        self.with_fetches(deferred.client, |peer| {
            peer.client.request.horizon = Some(deferred.horizon);
            let tried = peer.handle(this, &deferred.sender, &deferred.frame);
            peer.client.request.horizon = None;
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
        if std::mem::take(&mut this.borrow_mut().is_held_up) {
            network::released(&worker.state).await;
        } else {
            worker.give_way().await;
        }
        let mut peer = this.borrow_mut();
        // Connections whose request still cannot run: their later requests wait.
        let mut stuck = peer.running.clone();
        let mut failures = 0;
        // The requests of stuck connections. They go behind those that this round leaves out.
        let mut tried = VecDeque::new();
        for _ in 0..peer.backlog.queue.len() {
            let Some(mut deferred) = peer.backlog.queue.pop_front() else { return };
            locked::renew_horizon(&worker.state, &mut deferred.horizon);
            if stuck.contains(&deferred.client) {
                tried.push_back(deferred);
            } else if failures == MAX_FAILURES {
                peer.backlog.queue.push_back(deferred);
            } else if peer.try_again(&this, &deferred) == Tried::Done {
                peer.note_dequeued(deferred.client);
                peer.end_batch(&deferred.sender);
                // Requests behind a paused script wait, too.
                stuck.extend(peer.running.get(&deferred.client));
            } else {
                failures += 1;
                stuck.insert(deferred.client);
                tried.push_back(deferred);
            }
        }
        peer.backlog.queue.append(&mut tried);
        if peer.backlog.queue.is_empty() {
            return;
        }
    }
}
