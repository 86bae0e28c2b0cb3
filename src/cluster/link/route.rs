//! The route of a link: whether its connection works, and how it is given another one.
//!
//! A side that sends requests finds out within some 70 ms that the peer's machine confirms nothing. That may be no more than
//! a lost packet, but a link that [goes on](super::resume) over another connection loses nothing by it. Only the
//! side that has opened the link gives it one. The other side reports a stall by a connection of its own, which is not used.

use super::cut::CutWatch;
use super::{Connection, Sender, Terms, Wire, frame};
use std::pin::Pin;
use std::task::Context;
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, Sleep, sleep};

/// How often a connection is looked at while an answer is awaited.
const PROBE_INTERVAL: Duration = Duration::from_millis(10);
/// A connection has stalled if nothing is confirmed for this long, and two round trips. Linux delays a confirmation for
/// up to 40 ms.
const STALL_TIMEOUT: Duration = Duration::from_millis(50);

/// Both times while no answer is awaited. The link should still go on over another connection before it ends.
const UNAWAITED_INTERVAL: Duration = Duration::from_millis(60);
const UNAWAITED_TIMEOUT: Duration = Duration::from_millis(100);

/// How a link reaches its peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Route {
    /// By a direct connection.
    Direct,
    /// By a direct connection on which the peer's machine confirms nothing at present.
    Stalled,
    /// Through another node.
    Relayed,
}

/// Gives a link other connections. Usable from any thread.
#[derive(Clone)]
pub struct Steering {
    pub(super) route: watch::Receiver<Route>,
    pub(super) terms: watch::Receiver<Terms>,
    pub(super) offers: mpsc::UnboundedSender<Connection>,
}

impl Steering {
    /// Waits until the route is not [`Route::Direct`]; `None` once the link has ended.
    pub async fn trouble(&mut self) -> Option<Route> {
        let route = *self.route.wait_for(|route| *route != Route::Direct).await.ok()?;
        (!self.has_ended()).then_some(route)
    }

    /// Has the link go on over `connection`, and returns its next route. On the connecting side, a relayed
    /// connection is dropped unless the link is still stalled. On the listening side, the name of the link must have
    /// been read.
    pub async fn offer(&mut self, connection: Connection) -> Option<Route> {
        self.route.mark_unchanged();
        self.offers.send(connection).ok()?;
        self.route.changed().await.ok()?;
        Some(*self.route.borrow())
    }

    /// The present route.
    pub fn route(&self) -> Route {
        *self.route.borrow()
    }

    /// The terms of the present connection.
    pub fn terms(&self) -> Terms {
        self.terms.borrow().clone()
    }

    /// Whether the link has ended.
    pub fn has_ended(&self) -> bool {
        self.offers.is_closed()
    }
}

/// Watches a direct connection from a write until the peer has answered, or its machine has confirmed what needs no answer.
pub(super) struct Probe {
    timer: Pin<Box<Sleep>>,
    /// Whether something may be unconfirmed, so that the timer runs.
    pub(super) is_watching: bool,
    cut: CutWatch,
    /// Whether anything was read since the timer last fired, and whether anything was written.
    pub(super) heard: bool,
    pub(super) wrote: bool,
    /// How many requests had been made when the peer was pinged.
    pinged: Option<u64>,
    /// How many requests are known to have reached the peer, and whether an answer to a later one is awaited.
    arrived: u64,
    is_awaiting: bool,
    /// Whether the peer has said that the connection has stalled, and has not been heard since.
    is_reported: bool,
}

impl Probe {
    pub(super) fn new() -> Probe {
        Probe {
            timer: Box::pin(sleep(PROBE_INTERVAL)),
            is_watching: false,
            cut: CutWatch::default(),
            heard: false,
            wrote: false,
            pinged: None,
            arrived: 0,
            is_awaiting: false,
            is_reported: false,
        }
    }

    /// Records that the peer takes the connection for stalled.
    pub(super) fn note_reported(&mut self) {
        (self.is_reported, self.is_awaiting, self.heard) = (true, true, false);
        self.is_watching = true;
        self.timer.as_mut().reset(Instant::now() + PROBE_INTERVAL);
    }

    /// Stops watching if the peer has just answered the last request, and returns whether it did. The timer would wake the
    /// thread only to find that out.
    pub(super) fn stop_if_answered(&mut self, sender: &Sender) -> bool {
        if !self.heard || !self.is_awaiting || self.is_reported {
            return false;
        }
        let Some(requests) = sender.shared().requests_if_answered() else { return false };
        self.arrived = requests;
        self.is_awaiting = false;
        self.is_watching = false;
        self.pinged = None;
        // A timer that is merely set to a later time still wakes the thread. A new one does nothing until it is used.
        self.timer.set(sleep(PROBE_INTERVAL));
        true
    }

    /// The route, if it was time to look at it.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>, wire: &Wire, sender: &Sender) -> Option<Route> {
        let mut route = None;
        loop {
            let has_written = std::mem::take(&mut self.wrote) && !self.is_awaiting;
            self.is_awaiting |= has_written && sender.shared().requests() != self.arrived;
            if has_written && (self.is_awaiting || !self.is_watching) {
                self.is_watching = true;
                self.heard = false;
            } else if self.is_watching && self.timer.as_mut().poll(cx).is_ready() {
                route = Some(self.look(cx, wire, sender));
            } else {
                return route;
            }
            if self.is_watching {
                let interval = if self.is_awaiting { PROBE_INTERVAL } else { UNAWAITED_INTERVAL };
                self.timer.as_mut().reset(Instant::now() + interval);
            }
        }
    }

    fn look(&mut self, cx: &mut Context<'_>, wire: &Wire, sender: &Sender) -> Route {
        let requests = sender.shared().requests();
        let has_heard = std::mem::take(&mut self.heard);
        // Requests that are pending although a later ping was answered may be blocked for long.
        if has_heard && self.pinged.take() == Some(requests) || sender.in_flight() == 0 {
            self.arrived = requests;
        }
        self.is_reported &= !has_heard;
        self.is_awaiting = self.arrived != requests || self.is_reported;
        // If only the answer was lost, there is nothing to be confirmed.
        if self.is_awaiting && !has_heard && self.pinged.is_none() {
            sender.shared().append_own(frame::PING, 0);
            self.pinged = Some(requests);
            cx.waker().wake_by_ref();
        }
        let unconfirmed = if has_heard { Duration::ZERO } else { wire.unconfirmed_for() };
        self.is_watching = self.is_awaiting || !unconfirmed.is_zero();
        let owed = self.cut.look(unconfirmed, Instant::now());
        let limit = if self.is_awaiting { STALL_TIMEOUT } else { UNAWAITED_TIMEOUT };
        // The round trip takes a system call, so it is asked for only if anything is owed.
        let has_stalled = !owed.is_zero() && owed >= limit + 2 * wire.round_trip();
        if has_stalled || self.is_reported { Route::Stalled } else { Route::Direct }
    }
}
