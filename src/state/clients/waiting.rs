//! Requests that wait for a key: BLPOP and similar commands.
//!
//! A [`Waiter`] is in the queue of each key it waits for, first come, first served. It joins and leaves these
//! queues under the locks of the keys' partitions. A command that changes such a key serves its queue: it
//! runs the waiter's request on its behalf and sends the reply to the waiter's inbox.
//!
//! Invariant: a waiter is answered exactly once, by the thread that moves its state away from `WAITING` for
//! good.

use super::guests::{Guest, Standing};
use super::{ClientShared, Mail};
use crate::state::acl::User;
use crate::state::pubsub::tracking::{Author, NOBODY};
use shoal_protocol::resp::{OwnedArgs, Proto};
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, AtomicUsize, Ordering};

const WAITING: u8 = 0;
const SERVING: u8 = 1;
const DONE: u8 = 2;

/// A request that waits for keys.
pub struct Waiter {
    /// The connection.
    pub(crate) client: Arc<ClientShared>,
    /// The connection's user.
    pub(crate) user: Arc<User>,
    /// Its database.
    pub(crate) db: usize,
    /// Its protocol version.
    pub(crate) proto: Proto,
    /// The number of its command.
    pub(crate) row: usize,
    /// The request, which runs again when a key changes.
    pub(crate) request: OwnedArgs,
    /// The keys it waits for.
    pub keys: Vec<Box<[u8]>>,
    /// Its client, who may be connected to another node.
    pub(crate) author: Author,
    /// Set if it is only woken, as its client's node runs the request.
    pub(crate) guest: Option<Guest>,
    /// Whether only an element of a list or sorted set can end its wait.
    pub(crate) pops: bool,
    /// Whether it waits for keys or replicas, and not for work of its own, as SAVE does.
    pub(crate) awaits_others: bool,
    state: AtomicU8,
    pushes_before: AtomicUsize,
}

impl Waiter {
    /// A request that starts to wait.
    pub(crate) fn new(
        client: &Arc<ClientShared>,
        user: &Arc<User>,
        db: usize,
        proto: Proto,
        row: usize,
        request: OwnedArgs,
        keys: Vec<Box<[u8]>>,
    ) -> Waiter {
        Waiter {
            client: Arc::clone(client),
            user: Arc::clone(user),
            db,
            proto,
            row,
            request,
            keys,
            author: NOBODY,
            guest: None,
            pops: false,
            awaits_others: false,
            state: AtomicU8::new(WAITING),
            pushes_before: AtomicUsize::new(0),
        }
    }

    /// Claims the waiter for an attempt to serve it; returns false if it no longer waits or another thread is
    /// serving it.
    pub(crate) fn begin(&self) -> bool {
        let begun = self.change(WAITING, SERVING);
        if begun {
            self.pushes_before.store(self.client.pushes_sent(), Ordering::Relaxed);
        }
        begun
    }

    /// The number of pushes its connection had been sent when the last attempt began: these precede the
    /// reply, later ones follow it.
    pub(crate) fn pushes_before(&self) -> usize {
        self.pushes_before.load(Ordering::Relaxed)
    }

    /// Ends an attempt that found nothing: the request keeps waiting.
    pub(crate) fn wait_on(&self) {
        debug_assert_eq!(self.state.load(Ordering::Relaxed), SERVING);
        self.state.store(WAITING, Ordering::Release);
    }

    /// Ends an attempt that answered the request.
    pub(crate) fn served(&self) {
        debug_assert_eq!(self.state.load(Ordering::Relaxed), SERVING);
        self.state.store(DONE, Ordering::Release);
    }

    /// Ends the wait from outside (timeout, closed connection, CLIENT UNBLOCK). Returns false if the request
    /// has been served or is just being served: then check again.
    pub(crate) fn cancel(&self) -> bool {
        self.change(WAITING, DONE)
    }

    /// Makes its client repeat the request, wherever its keys are served now. Does nothing if it no longer
    /// waits, or is just being served: the thread that serves it will notice that the keys are not served
    /// here.
    pub(crate) fn send_on(&self) {
        if self.cancel() {
            match &self.guest {
                Some(guest) => guest.bell.ring(),
                None => self.client.send(Mail::AskAgain),
            }
        }
    }

    /// Where it stands, if it is a guest.
    pub(crate) fn standing(&self) -> Option<Standing> {
        self.guest.as_ref().map(Guest::standing)
    }

    /// Whether its reply is or may be on the way: the request is being served, or has been.
    pub(crate) fn is_begun(&self) -> bool {
        self.state.load(Ordering::Acquire) != WAITING
    }

    /// Whether the request no longer waits.
    pub(crate) fn is_over(&self) -> bool {
        self.state.load(Ordering::Acquire) == DONE
    }

    /// Notes that its request [proceeds](super::client_flag::PROCEEDS) no longer. Call this at its client's worker.
    pub(crate) fn begin_to_wait(&self) {
        if !self.is_over() && self.client.has_flag(super::client_flag::PROCEEDS) {
            self.client.set_flag(super::client_flag::PROCEEDS, false);
            self.client.wake();
        }
    }

    fn change(&self, from: u8, to: u8) -> bool {
        self.state.compare_exchange(from, to, Ordering::AcqRel, Ordering::Acquire).is_ok()
    }
}
