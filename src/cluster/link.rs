//! Links: authenticated, framed and multiplexed TCP connections between the nodes of a cluster, encrypted if
//! both sides enable it.
//!
//! A link begins with a [`handshake`](self::Identity) in which both sides prove that they know the cluster's
//! secret. Then both send [frames](Frame): requests, which are answered in any order, and messages, which are
//! not answered.
//!
//! One task per link ([`Link::run`]) does all reading and writing; any task with a [`Sender`] adds frames to
//! its queue. Everything queued before the task runs, or during a worker's turn, is sent in one write, and all complete
//! frames of one read are handled before the next write. A request needs no task, timer or allocation of its own, and
//! those with the same header share a frame ([`Bundle`]).
//!
//! Large answers travel in parts between other frames, and so do large requests whose order does not matter.
//!
//! Limits: requests wait when the queue is full ([`Limits`]). While the peer does not read its answers, its
//! requests are not read either. If both sides waited like that, they would wait for ever. So a link with heavy
//! traffic [both ways](Link::share) always reads, and puts such requests aside: the peer's limit of requests in flight
//! bounds them, unless it has given up on them. It also puts aside what exceeds one turn, so that answers and
//! [urgent](Handler::is_urgent) frames do not wait behind a backlog.
//!
//! A link can be given another [`Connection`] ([`Steering`]), which neither its handlers nor its senders notice. So it
//! can lead through a third node while the network between its own two is cut. If its present connection is closed,
//! also by such a node, the link ends.
//!
//! This module does not know what frames mean. Invariant: every request ends with an answer or an error, as
//! long as the link's task runs or is dropped.

mod bundle;
mod connection;
mod cut;
mod error;
pub mod frame;
mod handshake;
mod parts;
mod pending;
mod pieces;
mod queue;
mod resume;
mod route;
#[cfg(test)]
mod tests;
mod traffic;
mod turn;
mod wire;

pub use bundle::Bundle;
pub use connection::Connection;
pub use connection::{Admission, Terms};
pub use error::CLONED;
pub use error::LinkError;
pub(crate) use frame::FIRST_OWN_KIND;
pub use frame::Frame;
pub use frame::TooLarge;
pub use handshake::{Identity, Peer, VERSIONS};
pub use parts::LARGE_BYTES;
pub use pending::Veto;
pub use pieces::Payload;
pub use queue::{CallError, Limits};
pub use queue::{Reply, Sender};
pub use route::{Route, Steering};
pub use traffic::Traffic;
pub use turn::WorkerTurn;
pub use wire::{Tls, Wire};

use arrayvec::ArrayVec;
use bytes::BytesMut;
use cut::CutWatch;
use pieces::Pieces;
use queue::Fetched;
use resume::Resume;
use route::Probe;
use shoal_base::process::uptime_ns;
use std::collections::VecDeque;
use std::io::{self, IoSlice};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWrite};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, Sleep, sleep};

/// The number of bytes to read at a time, and the minimum free space for them.
const READ: usize = 64 << 10;
const LEAST_READ: usize = 4 << 10;

/// So many queued bytes are worth a message of their own.
const MAX_PUT_OFF: usize = 32 << 10;

/// The most runs of bytes in one write.
const RUNS: usize = 32;

/// The number of read and write rounds before other tasks get a turn.
const ROUNDS: usize = 16;

/// The bytes of requests that a shared link handles in one turn. No frame, nor one call for a bundle, counts for more than the second
/// figure, as long values are cheap for their size.
const TURN_BYTES: usize = 64 << 10;
const MAX_STEP_BYTES: usize = 4 << 10;

/// A relayed link ends after so much silence, unless its peer is known to be busy. The relay confirms all that it is sent, so nothing else shows a cut behind it. And
/// a request must not arrive after a long outage, as its client may have written newer values by then.
const RELAYED_SILENCE: Duration = Duration::from_secs(3);

/// Receives the peer's requests and messages, in batches: those of one read.
pub trait Handler {
    /// Shows the kinds and payloads of the next frames, before they are handled.
    fn begin<'f>(&mut self, _frames: impl Iterator<Item = (u8, &'f [u8])>) {}

    /// Handles a frame, as described at [`Link::run`].
    fn handle(&mut self, sender: &Sender, frame: Frame);

    /// Handles at least the first request of `bundle`, and passes those that it has handled.
    fn handle_bundle(&mut self, sender: &Sender, bundle: &mut Bundle) {
        bundle.requests().for_each(|(id, _)| sender.refuse(id, "this link takes no bundles"));
        bundle.pass(bundle.bytes().len());
    }

    /// Whether a frame of this kind has a short answer, and may overtake those that are put aside.
    fn is_urgent(&self, _kind: u8) -> bool {
        false
    }

    /// Whether the link goes on although the peer's silence is so much `overdue`.
    fn excuses(&self, _overdue: Duration) -> bool {
        false
    }

    /// Whether another process has taken the place of the `peer`, so that its silence is not worth waiting out.
    fn is_replaced(&self, _peer: &Peer) -> bool {
        false
    }

    /// Ends a batch, before anything is written.
    fn end(&mut self, _sender: &Sender) {}
}

impl<F: FnMut(&Sender, Frame)> Handler for F {
    fn handle(&mut self, sender: &Sender, frame: Frame) {
        self(sender, frame);
    }
}

/// A link after its handshake. No data moves before [`Link::run`] is polled; dropping the link ends it.
pub struct Link {
    sender: Sender,
    stream: Wire,
    /// When the handshake of the present connection began.
    since: Instant,
    /// See [`Connection::name`].
    name: u64,
    /// Those of the present connection.
    terms: watch::Sender<Terms>,
    resume: Resume,
    /// Earlier connections. The peer may read them until it has answered on the present one, and would take their end
    /// for that of the link.
    retired: Vec<Wire>,
    route: watch::Sender<Route>,
    offers: (mpsc::UnboundedSender<Connection>, mpsc::UnboundedReceiver<Connection>),
    /// Whether this side has opened the link, and so gives it further connections.
    is_ours: bool,
    /// See [`Link::share`].
    is_shared: bool,
    /// Whether it has [put off](Link::puts_off) a write since it last began a turn.
    has_put_off: bool,
    /// On a side that sends requests, while the connection is direct.
    probe: Option<Probe>,
    input: BytesMut,
    /// Whether requests that have arrived may be unhandled, and the first of them.
    is_left: bool,
    bundle: Option<Bundle>,
    /// Frames that have arrived while the peer had too many unread answers or the turn was used up, and their bytes.
    put_aside: VecDeque<Frame>,
    put_aside_bytes: usize,
    /// What is left of [`TURN_BYTES`].
    budget: usize,
    incoming: parts::Incoming,
    /// What the kernel has yet to accept of the data being written.
    output: Pieces,
    fetched: Fetched,
    timer: Pin<Box<Sleep>>,
    /// Whether anything was read or written since the timer last fired.
    heard: bool,
    wrote: bool,
    quiet: Duration,
    cut: CutWatch,
}

impl Link {
    /// A link that begins with `connection`.
    pub fn new(connection: Connection, limits: Limits) -> Link {
        Link {
            sender: Sender::new(connection.peer, limits),
            since: connection.since,
            name: connection.name,
            terms: watch::Sender::new(connection.terms()),
            resume: Resume::default(),
            retired: Vec::new(),
            route: watch::Sender::new(route_of(&connection)),
            offers: mpsc::unbounded_channel(),
            is_ours: connection.is_ours,
            is_shared: false,
            has_put_off: false,
            probe: (connection.is_ours && !connection.is_relayed).then(Probe::new),
            stream: connection.wire,
            input: BytesMut::new(),
            is_left: false,
            bundle: None,
            incoming: parts::Incoming::default(),
            put_aside: VecDeque::new(),
            put_aside_bytes: 0,
            budget: 0,
            output: Pieces::default(),
            fetched: Fetched::default(),
            timer: Box::pin(sleep(limits.ping)),
            heard: false,
            wrote: false,
            quiet: Duration::ZERO,
            cut: CutWatch::default(),
        }
    }

    /// Prepares the link for heavy traffic both ways. Both sides have to do so.
    pub fn share(&mut self) {
        self.is_shared = true;
        self.probe = (*self.route.borrow() == Route::Direct).then(Probe::new);
    }

    /// See [`Connection::name`].
    pub fn name(&self) -> u64 {
        self.name
    }

    /// The node at the other end.
    pub fn peer(&self) -> &Peer {
        self.sender.peer()
    }

    /// A sender for this link.
    pub fn sender(&self) -> Sender {
        self.sender.clone()
    }

    /// The means to give this link other connections.
    pub fn steering(&self) -> Steering {
        Steering {
            route: self.route.subscribe(),
            terms: self.terms.subscribe(),
            offers: self.offers.0.clone(),
        }
    }

    /// Runs the link until it ends, and returns the reason. `handle` gets the peer's requests and messages in
    /// the order they were sent; it answers a request with [`Sender::reply`] or [`Sender::refuse`], at once
    /// or later. It must not block.
    pub async fn run(self, handle: impl FnMut(&Sender, Frame)) -> Arc<LinkError> {
        self.run_with(handle).await
    }

    /// Runs the link like [`Link::run`], for a `handler` that deals with the frames of each read as a batch.
    pub async fn run_with(mut self, mut handler: impl Handler) -> Arc<LinkError> {
        let error = match std::future::poll_fn(|cx| self.turn(cx, &mut handler)).await {
            LinkError::Ended if *self.route.borrow() == Route::Relayed => LinkError::RelayEnded,
            error => error,
        };
        self.sender.shared().close(error);
        self.sender.closed().unwrap_or_else(|| Arc::new(LinkError::Closed))
    }

    fn turn(&mut self, cx: &mut Context<'_>, handler: &mut impl Handler) -> Poll<LinkError> {
        let (mut moved, writes) = (false, !WorkerTurn::holds(cx));
        let is_due = writes && std::mem::take(&mut self.has_put_off);
        self.budget = if self.is_shared { TURN_BYTES } else { usize::MAX };
        for _ in 0..ROUNDS {
            let round = self
                .read(cx, handler)
                .and_then(|read| Ok(read | (writes && (is_due || !self.puts_off(cx)) && self.write(cx)?)));
            moved = match round {
                Ok(moved) => moved,
                Err(error) => return Poll::Ready(error),
            };
            if !moved {
                break;
            }
        }
        if self.steer(cx) {
            cx.waker().wake_by_ref();
        } else if moved || self.budget == 0 {
            // Unlike a plain wake-up, this has the runtime look at other sockets first.
            let _ = pin!(tokio::task::yield_now()).poll(cx);
        }
        // Even while data keeps arriving, this side must send its pings.
        ready!(self.watch(cx, handler));
        Poll::Ready(LinkError::Silent)
    }

    /// Whether the queued frames wait until the worker has run its other tasks, and has looked at its sockets. What one
    /// message sets off takes several tasks, each of which may add a frame.
    fn puts_off(&mut self, cx: &mut Context<'_>) -> bool {
        let puts_off =
            self.is_shared && self.output.is_empty() && (1..MAX_PUT_OFF).contains(&self.sender.backlog());
        if puts_off && !std::mem::replace(&mut self.has_put_off, true) {
            let _ = pin!(tokio::task::yield_now()).poll(cx);
        }
        puts_off
    }

    /// Looks at the route, and at a connection that is offered; returns whether there was one.
    fn steer(&mut self, cx: &mut Context<'_>) -> bool {
        if let Some(probe) = &mut self.probe {
            // Under heavy traffic, a timer for each request would cost more than one that runs on.
            let is_answered = !self.is_shared && probe.stop_if_answered(&self.sender);
            let found = probe.poll(cx, &self.stream, &self.sender);
            if let Some(now) = found.or(is_answered.then_some(Route::Direct)) {
                self.route.send_if_modified(|route| std::mem::replace(route, now) != now);
            }
        }
        let Poll::Ready(Some(mut connection)) = self.offers.1.poll_recv(cx) else { return false };
        let mut route = *self.route.borrow();
        let is_stalled = route == Route::Stalled && self.probe.as_ref().is_some_and(|probe| !probe.heard);
        let is_detour = connection.is_ours && connection.is_relayed;
        if self.is_ours && !connection.is_ours {
            // If both sides chose connections, each might leave the one that the other has taken.
            if let Some(probe) = self.probe.as_mut().filter(|_| connection.since > self.since) {
                probe.note_reported();
                route = Route::Stalled;
            }
        } else if (is_stalled || !is_detour)
            // A slow relay may deliver a connection that the peer has replaced already.
            && connection.since > self.since
            && connection.wire.adopt().is_ok()
        {
            self.since = connection.since;
            self.terms.send_replace(connection.terms());
            self.resume.begin(connection.is_ours.then_some(self.name));
            route = route_of(&connection);
            self.probe = ((self.is_ours || self.is_shared) && route == Route::Direct).then(Probe::new);
            self.retired.push(std::mem::replace(&mut self.stream, connection.wire));
        }
        self.route.send_replace(route);
        true
    }

    /// Writes what a new connection begins with; ready once frames may follow.
    fn write_again(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), LinkError>> {
        let resume = &mut self.resume;
        while !resume.again.is_empty() {
            let written = ready!(write_some(&mut self.stream, cx, [resume.again.as_slices().0]))?;
            resume.again.drain(..written);
            self.probe.iter_mut().for_each(|probe| probe.wrote = true);
            self.wrote = true;
        }
        if resume.awaited() > 0 {
            ready!(Pin::new(&mut self.stream).poll_flush(cx))?;
            return Poll::Pending;
        }
        if let Some(received) = resume.receipt(|| self.sender.backlog() > 0) {
            self.sender.shared().append_own(frame::RECEIVED, received);
        }
        Poll::Ready(Ok(()))
    }

    /// Writes queued data as far as the kernel accepts it; returns whether it accepted any.
    fn write(&mut self, cx: &mut Context<'_>) -> Result<bool, LinkError> {
        if self.write_again(cx)?.is_pending() {
            return Ok(false);
        }
        let mut moved = false;
        loop {
            if self.output.is_empty() {
                let fetched = self.sender.shared().fetch(&mut self.output, cx.waker());
                self.fetched = fetched.map_err(|_| LinkError::Closed)?;
                if self.output.is_empty() {
                    // The kernel may have only part of the encrypted data.
                    if let Poll::Ready(flushed) = Pin::new(&mut self.stream).poll_flush(cx) {
                        flushed?;
                    }
                    return Ok(moved);
                }
                self.resume.keep(&mut self.output);
            }
            let Poll::Ready(written) = write_some(&mut self.stream, cx, self.output.runs())? else {
                return Ok(moved);
            };
            self.resume.note_written(written);
            self.probe.iter_mut().for_each(|probe| probe.wrote = true);
            self.output.drop_first(written);
            self.sender.shared().note_written(written, &self.fetched, self.output.is_empty());
            (moved, self.wrote) = (true, true);
            if self.fetched.has_part {
                return Ok(true);
            }
        }
    }

    /// Reads once and handles all complete frames; returns whether there were any data.
    fn read(&mut self, cx: &mut Context<'_>, handler: &mut impl Handler) -> Result<bool, LinkError> {
        let resume = &mut self.resume;
        if resume.awaited() > 0 {
            let number = &mut [0; size_of::<u64>()][..resume.awaited()];
            let Poll::Ready(count) = read_some(cx, self.stream.read(number))? else { return Ok(false) };
            resume.take(&number[..count])?;
            if resume.awaited() == 0 {
                self.retired.clear();
            }
            self.note_heard();
            return Ok(true);
        }
        let is_clogged = self.clogged();
        if is_clogged && !self.is_shared {
            return Ok(false);
        }
        let was_left = self.is_left && !is_clogged && self.budget > 0;
        if was_left {
            self.handle_all(handler)?;
            if !self.is_shared {
                return Ok(true);
            }
        }
        // Beyond this, TCP has the peer wait.
        if self.budget == 0
            && (self.put_aside_bytes > self.sender.shared().limits().queue || shoal_base::memory::is_short())
        {
            self.note_heard();
            return Ok(was_left);
        }
        if self.input.capacity() - self.input.len() < LEAST_READ {
            shoal_base::memory::aside(|| self.input.reserve(READ));
        }
        let Poll::Ready(count) = read_some(cx, self.stream.read_buf(&mut self.input))? else {
            return Ok(was_left);
        };
        self.resume.note_read(count);
        self.note_heard();
        self.sender.shared().note_read(count);
        handler.begin(frame::peek(&self.input));
        self.handle_all(handler).map(|()| true)
    }

    fn note_heard(&mut self) {
        self.heard = true;
        self.probe.iter_mut().for_each(|probe| probe.heard = true);
    }

    /// Handles the frames that have arrived, until the turn is used up or the peer has too many unread answers: a few bytes
    /// may ask for gigabytes.
    fn handle_all(&mut self, handler: &mut impl Handler) -> Result<(), LinkError> {
        self.is_left = self.budget == 0 || self.clogged();
        while !self.is_left {
            if let Some(bundle) = &mut self.bundle {
                let before = bundle.bytes().len();
                handler.handle_bundle(&self.sender, bundle);
                self.budget = self.budget.saturating_sub(MAX_STEP_BYTES.min(before - bundle.bytes().len()));
                self.bundle.take_if(|bundle| bundle.is_empty());
            } else {
                let first =
                    self.put_aside.pop_front().inspect(|frame| self.put_aside_bytes -= frame.payload.len());
                let next = first.map_or_else(|| self.next_request(), |it| Ok(Some(it)));
                match next.map_err(LinkError::TooLarge)? {
                    Some(frame) if frame.kind == frame::BUNDLE => {
                        let bundle = Bundle::new(frame).map_err(LinkError::TooLarge)?;
                        self.bundle = Some(bundle).filter(|bundle| !bundle.is_empty());
                        continue;
                    }
                    Some(frame) => {
                        self.budget = self.budget.saturating_sub(MAX_STEP_BYTES.min(frame.payload.len()));
                        handler.handle(&self.sender, frame);
                    }
                    None => break,
                }
            }
            self.is_left = self.budget == 0 || self.clogged();
        }
        while self.is_left
            && self.is_shared
            && let Some(frame) = self.next_request().map_err(LinkError::TooLarge)?
        {
            if handler.is_urgent(frame.kind) {
                handler.handle(&self.sender, frame);
            } else {
                self.put_aside_bytes += frame.payload.len();
                self.put_aside.push_back(frame);
            }
        }
        handler.end(&self.sender);
        Ok(())
    }

    /// Takes the next request, bundle or message off the input, and handles the link's own frames before it.
    #[inline]
    fn next_request(&mut self) -> Result<Option<Frame>, TooLarge> {
        while let Some(mut frame) = frame::take(&mut self.input)? {
            let shared = self.sender.shared();
            if frame.kind == frame::PART {
                let Some(whole) = self.incoming.take(&frame, |id, length| shared.admits(id, length))? else {
                    continue;
                };
                frame = whole;
            } else if frame.kind == frame::REPLY && pending::may_be_vetoed(frame.payload.len()) {
                if !shared.admits(frame.id, frame.payload.len()) {
                    continue;
                }
                if frame.payload.len() < READ {
                    // It would keep the whole buffer, which a vetoed answer may have made large.
                    frame.payload = shoal_base::memory::aside(|| frame.payload.to_vec()).into();
                }
            }
            match frame.kind {
                frame::REPLY => shared.complete(frame.id, Ok(frame.payload)),
                frame::REFUSAL => shared.complete(frame.id, Err(CallError::Refused(frame.payload))),
                frame::LOST => shared.complete(frame.id, Err(CallError::Unknown(Arc::new(LinkError::Lost)))),
                frame::PING => shared.append_own(frame::PONG, frame.id),
                frame::PONG if frame.id != 0 => shared.note_round_trip(uptime_ns().saturating_sub(frame.id)),
                frame::RECEIVED => self.resume.note_receipt(frame.id),
                ..FIRST_OWN_KIND | frame::BUNDLE => return Ok(Some(frame)),
                // Any other PONG, or a frame kind of a later version.
                _ => {}
            }
        }
        Ok(None)
    }

    /// Whether the peer has so many unread answers that its requests must wait.
    fn clogged(&self) -> bool {
        self.sender.shared().answers_waiting() > self.sender.shared().limits().queue
    }

    /// Ready when the peer has been silent for too long.
    fn watch(&mut self, cx: &mut Context<'_>, handler: &impl Handler) -> Poll<()> {
        while self.timer.as_mut().poll(cx).is_ready() {
            let limits = *self.sender.shared().limits();
            // A peer whose requests are not being read shows that it is alive by reading answers.
            let lives = self.heard || (self.wrote && self.clogged());
            self.quiet = if lives { Duration::ZERO } else { self.quiet + limits.ping };
            let unconfirmed = if lives { Duration::ZERO } else { self.stream.unconfirmed_for() };
            let is_cut = self.cut.is_cut(unconfirmed, Instant::now());
            let is_relayed = *self.route.borrow() == Route::Relayed;
            let silence = if is_relayed { limits.silence.min(RELAYED_SILENCE) } else { limits.silence };
            if self.quiet.checked_sub(silence).is_some_and(|overdue| !handler.excuses(overdue))
                || (self.quiet >= cut::TIMEOUT && (is_cut || handler.is_replaced(self.peer())))
            {
                return Poll::Ready(());
            }
            // A peer that is busy sending a long frame hears nothing else from this side in the meantime.
            if !(self.heard && self.wrote && self.sender.round_trip_ns().is_some())
                && self.sender.backlog() == 0
            {
                self.sender.shared().append_own(frame::PING, uptime_ns());
                // The ping is sent in another turn.
                cx.waker().wake_by_ref();
            }
            self.resume.shrink();
            self.output.shrink();
            (self.heard, self.wrote) = (false, false);
            // The timers of all links drift towards a common wake-up, by a tenth of their interval at most.
            let delay = shoal_base::process::until_due(limits.ping).max(limits.ping * 9 / 10);
            self.timer.as_mut().reset(Instant::now() + delay);
        }
        Poll::Pending
    }
}

impl Drop for Link {
    fn drop(&mut self) {
        self.sender.shared().close(LinkError::Closed);
    }
}

fn route_of(connection: &Connection) -> Route {
    if connection.is_relayed { Route::Relayed } else { Route::Direct }
}

/// Writes some bytes of `runs`, and returns how many.
fn write_some<'r>(
    wire: &mut Wire,
    cx: &mut Context<'_>,
    runs: impl IntoIterator<Item = &'r [u8]>,
) -> Poll<Result<usize, LinkError>> {
    let runs: ArrayVec<IoSlice, RUNS> = runs.into_iter().take(RUNS).map(IoSlice::new).collect();
    match &runs[..] {
        [only] => Pin::new(wire).poll_write(cx, only).map(nonzero),
        runs => Pin::new(wire).poll_write_vectored(cx, runs).map(nonzero),
    }
}

/// Tries `read`, and returns the number of bytes.
fn read_some(
    cx: &mut Context<'_>,
    read: impl Future<Output = io::Result<usize>>,
) -> Poll<Result<usize, LinkError>> {
    pin!(read).poll(cx).map(nonzero)
}

/// A read or write of no bytes means that the connection has ended.
fn nonzero(count: io::Result<usize>) -> Result<usize, LinkError> {
    Some(count?).filter(|count| *count > 0).ok_or(LinkError::Ended)
}
