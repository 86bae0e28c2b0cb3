//! The route of a link: whether its connection works, and how it is given another one.
//!
//! The connecting side finds out within some 60 ms that the peer's machine confirms nothing. That may be no more than
//! a lost packet, but a link that [goes on](super::resume) over another connection loses nothing by it.

use super::{Connection, Sender, Wire, frame};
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

    /// Whether the link has ended.
    pub fn has_ended(&self) -> bool {
        self.offers.is_closed()
    }
}

/// Watches a direct connection from a write until the peer has answered.
pub(super) struct Probe {
    timer: Pin<Box<Sleep>>,
    /// Since when something may have been unconfirmed; `None` while nothing is awaited.
    since: Option<Instant>,
    /// Whether anything was read since the timer last fired, and whether anything was written.
    pub(super) heard: bool,
    pub(super) wrote: bool,
    /// How much had been sent when the peer was pinged.
    pinged: Option<u64>,
}

impl Probe {
    pub(super) fn new() -> Probe {
        Probe {
            timer: Box::pin(sleep(PROBE_INTERVAL)),
            since: None,
            heard: false,
            wrote: false,
            pinged: None,
        }
    }

    /// The route, if it was time to look at it.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>, wire: &Wire, sender: &Sender) -> Option<Route> {
        let mut route = None;
        loop {
            match self.since {
                None if self.wrote => (self.since, self.heard) = (Some(Instant::now()), false),
                Some(since) if self.timer.as_mut().poll(cx).is_ready() => {
                    route = Some(self.look(cx, since, wire, sender));
                }
                _ => return route,
            }
            self.wrote = false;
            if self.since.is_some() {
                self.timer.as_mut().reset(Instant::now() + PROBE_INTERVAL);
            }
        }
    }

    fn look(&mut self, cx: &mut Context<'_>, since: Instant, wire: &Wire, sender: &Sender) -> Route {
        let now = Instant::now();
        if std::mem::take(&mut self.heard) {
            // Requests that are pending although a later ping was answered may be blocked for long.
            let is_answered =
                self.pinged.take() == Some(sender.shared().appended()) || sender.in_flight() == 0;
            self.since = (!is_answered).then_some(now);
            return Route::Direct;
        }
        // If only the answer was lost, there is nothing to be confirmed.
        if self.pinged.is_none() {
            sender.shared().append_own(frame::PING, 0);
            self.pinged = Some(sender.shared().appended());
            cx.waker().wake_by_ref();
        }
        let unconfirmed = wire.unconfirmed_for();
        if unconfirmed.is_zero() {
            self.since = Some(now);
        }
        let is_stalled = unconfirmed.min(now - since) >= STALL_TIMEOUT + 2 * wire.round_trip();
        if is_stalled { Route::Stalled } else { Route::Direct }
    }
}
