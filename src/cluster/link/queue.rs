//! The outgoing queue of a link.
//!
//! Each link has one buffer and one table of requests (`pending.rs`), behind one lock that is held for nanoseconds. A
//! [`Sender`] fills them from any task, and the link's own task empties them. Everything appended before that
//! task runs is sent in one write. A request needs no allocation, task or timer.
//!
//! The position of every frame in the stream is known, and so is how much of the stream the kernel has
//! accepted. So when the link ends, a request has either certainly not been sent ([`CallError::NotSent`]), or
//! its outcome is unknown.

use super::bundle;
use super::frame::{self, FIRST_OWN_KIND, LOST, REFUSAL, REPLY, TooLarge};
use super::parts::{LARGE_BYTES, Outgoing, PART_BYTES};
use super::pending::{Pending, Veto};
use super::pieces::{Payload, Pieces};
use super::traffic::{Meter, Traffic};
use super::{LinkError, Peer};
use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use std::collections::HashSet;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use tokio::sync::Notify;

/// Limits of a link.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// The number of bytes that may be queued before requests have to wait. Larger frames are sent one at a
    /// time, once half of the queue is free.
    pub queue: usize,
    /// The number of requests that may be pending.
    pub in_flight: usize,
    /// After this much silence, the peer is pinged.
    pub ping: Duration,
    /// After this much silence, the link ends. A peer whose thread is busy for that long counts as silent.
    pub silence: Duration,
}

impl Default for Limits {
    fn default() -> Self {
        Limits {
            queue: 4 << 20,
            in_flight: 1 << 16,
            ping: Duration::from_millis(500),
            silence: Duration::from_secs(5),
        }
    }
}

/// Why a request has no answer.
#[derive(Clone, Debug)]
pub enum CallError {
    /// The peer has not received the request and never will: it may be sent to another node.
    NotSent(Arc<LinkError>),
    /// The request was sent completely before the link ended: whether it was carried out is unknown.
    Unknown(Arc<LinkError>),
    /// The queue is full: try again, or wait with [`Sender::request`]. Nothing was sent.
    Full,
    /// The request is larger than a frame of its kind may be. Nothing was sent.
    TooLarge(TooLarge),
    /// The peer did not carry the request out, for this reason.
    Refused(Bytes),
}

impl CallError {
    /// Whether it is certain that the peer did not carry the request out.
    pub fn is_harmless(&self) -> bool {
        !matches!(self, CallError::Unknown(_))
    }
}

impl std::fmt::Display for CallError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            CallError::NotSent(why) => write!(f, "not sent: {why}"),
            CallError::Unknown(why) => write!(f, "outcome unknown: {why}"),
            CallError::Full => f.write_str("too much waits to be sent"),
            CallError::TooLarge(what) => what.fmt(f),
            CallError::Refused(why) => write!(f, "refused: {}", String::from_utf8_lossy(why)),
        }
    }
}

impl std::error::Error for CallError {}

/// The sending side of a link. Cheap to clone; usable from any task and any thread.
#[derive(Clone)]
pub struct Sender {
    shared: Arc<Shared>,
}

pub(super) struct Shared {
    peer: Peer,
    limits: Limits,
    state: Mutex<State>,
    /// Signals that there is space in the queue again, or that the link has ended.
    room: Notify,
}

struct State {
    /// Frames that the link's task has not fetched yet.
    out: Pieces,
    bundle: bundle::Open,
    /// Frames that are sent in parts, one with each fetch, and how many of them are answers.
    large: Outgoing,
    large_answers: usize,
    /// The stream's length up to the end of `out`.
    appended: u64,
    /// How much of the stream the kernel has accepted.
    written: u64,
    /// The number of answer bytes appended, and how many of them have been written.
    answers: u64,
    answers_written: u64,
    /// Whether anybody waits for the next write.
    is_write_awaited: bool,
    /// The number of requests so far.
    requests: u64,
    meter: Meter,
    /// The shortest time that a ping has taken.
    round_trip_ns: Option<u64>,
    pending: Pending,
    /// Whether a task waits for space in the queue.
    starved: bool,
    closed: Option<Arc<LinkError>>,
    task: Option<Waker>,
}

/// The answer to a request. Dropping it discards the answer, but the request is still carried out.
pub struct Reply {
    shared: Arc<Shared>,
    /// Its slot, until it has taken the answer from there.
    slot: Option<u32>,
    answer: Option<Result<Bytes, CallError>>,
}

impl Sender {
    pub(super) fn new(peer: Peer, limits: Limits) -> Sender {
        let state = State {
            out: Pieces::default(),
            bundle: bundle::Open::default(),
            large: Outgoing::default(),
            large_answers: 0,
            appended: 0,
            written: 0,
            answers: 0,
            answers_written: 0,
            is_write_awaited: false,
            requests: 0,
            meter: Meter::default(),
            round_trip_ns: None,
            pending: Pending::default(),
            starved: false,
            closed: None,
            task: None,
        };
        Sender { shared: Arc::new(Shared { peer, limits, state: Mutex::new(state), room: Notify::new() }) }
    }

    /// The node at the other end.
    pub fn peer(&self) -> &Peer {
        &self.shared.peer
    }

    /// Whether `other` is a sender for the same link.
    pub fn is_same(&self, other: &Sender) -> bool {
        Arc::ptr_eq(&self.shared, &other.shared)
    }

    /// Queues a request at once, in the order of the calls; the [`Reply`] yields the answer. `kind` must be
    /// below [`FIRST_OWN_KIND`]. Never fails with [`CallError::Unknown`] or [`CallError::Refused`].
    pub fn try_request(&self, kind: u8, payload: &[u8]) -> Result<Reply, CallError> {
        self.try_request_with(kind, payload.len(), |out| out.extend_from_slice(payload))
    }

    /// Queues a request like [`Sender::try_request`], with a payload of about `size` bytes that `fill`
    /// appends to the output. `fill` must only append, and runs under the link's lock.
    pub fn try_request_with(
        &self,
        kind: u8,
        size: usize,
        fill: impl FnOnce(&mut Vec<u8>),
    ) -> Result<Reply, CallError> {
        self.begin_request(kind, Some(size), None, |state, id| {
            Ok((state.append(kind, id, fill)?, state.appended))
        })
    }

    /// Queues a request like [`Sender::try_request_with`], in one bundle with those before it that have the same `head`. The
    /// request must not be large, and the peer must know bundles.
    #[inline]
    pub fn try_request_bundled(
        &self,
        head: [&[u8]; 2],
        size: usize,
        veto: Option<Veto>,
        fill: impl FnOnce(&mut Vec<u8>),
    ) -> Result<Reply, CallError> {
        self.begin_request(0, Some(size), veto, |state, id| {
            let before = state.out.len();
            state.bundle.append(&mut state.out.tail, head, id, fill);
            state.appended += (state.out.len() - before) as u64;
            Ok((state.task.take(), state.appended))
        })
    }

    /// Queues a request like [`Sender::try_request`]. A large one is sent in parts, and later
    /// frames may overtake it.
    pub fn try_request_in_parts(&self, kind: u8, payload: Bytes) -> Result<Reply, CallError> {
        if payload.len() < LARGE_BYTES || payload.len() > frame::limit(kind) {
            return self.try_request(kind, &payload);
        }
        self.begin_request(kind, Some(0), None, |state, id| Ok(state.append_in_parts(kind, id, payload)))
    }

    /// Queues a bulk request without copying it, even if the queue is full: see [`Sender::has_room`]. If it is sent
    /// `in_parts`, later frames may overtake it.
    pub fn force_request(&self, kind: u8, payload: Bytes, in_parts: bool) -> Result<Reply, CallError> {
        debug_assert!(kind >= frame::FIRST_BULK_KIND, "kind {kind} may be too large");
        self.begin_request(kind, None, None, |state, id| {
            if in_parts {
                return Ok(state.append_in_parts(kind, id, payload));
            }
            state.bundle.close();
            frame::append_header(&mut state.out.tail, payload.len(), kind, id);
            state.out.push(&payload);
            state.appended += (frame::HEADER + payload.len()) as u64;
            Ok((state.task.take(), state.appended))
        })
    }

    /// Whether the queue has room for a request of `size` bytes.
    pub fn has_room(&self, size: usize) -> bool {
        self.shared.check_room(&self.shared.state.lock(), size, true).is_ok()
    }

    /// Takes a slot for a request that needs `size` bytes of the queue, if it waits for room. `append` is given its id, and returns the waker
    /// of the link's task and where the request ends.
    #[inline]
    fn begin_request(
        &self,
        kind: u8,
        size: Option<usize>,
        veto: Option<Veto>,
        append: impl FnOnce(&mut State, u64) -> Result<(Option<Waker>, u64), CallError>,
    ) -> Result<Reply, CallError> {
        debug_assert!(kind < FIRST_OWN_KIND, "kind {kind} belongs to the link");
        let mut state = self.shared.state.lock();
        match size {
            Some(size) => self.shared.check_room(&state, size, true)?,
            None => state.check_open()?,
        }
        let id = state.pending.next_id();
        let (wake, end) = append(&mut state, id)?;
        state.requests += 1;
        let slot = state.pending.add(id, end, veto);
        drop(state);
        wake_up(wake);
        Ok(Reply { shared: Arc::clone(&self.shared), slot: Some(slot), answer: None })
    }

    /// Sends a request, waiting for space in the queue if necessary, and returns the answer.
    pub async fn request(&self, kind: u8, payload: &[u8]) -> Result<Bytes, CallError> {
        loop {
            match self.try_request(kind, payload) {
                Ok(reply) => return reply.await,
                Err(CallError::Full) => self.room(payload.len(), true).await,
                Err(error) => return Err(error),
            }
        }
    }

    /// Queues a message without an answer; whether it arrives stays unknown.
    pub fn try_send(&self, kind: u8, payload: &[u8]) -> Result<(), CallError> {
        debug_assert!(kind < FIRST_OWN_KIND, "kind {kind} belongs to the link");
        let mut state = self.shared.state.lock();
        self.shared.check_room(&state, payload.len(), false)?;
        let wake = state.append(kind, 0, |out| out.extend_from_slice(payload))?;
        state.meter.chatter_bytes += (frame::HEADER + payload.len()) as u64;
        drop(state);
        wake_up(wake);
        Ok(())
    }

    /// Queues a message without an answer, waiting for space in the queue if necessary.
    pub async fn send(&self, kind: u8, payload: &[u8]) -> Result<(), CallError> {
        loop {
            match self.try_send(kind, payload) {
                Err(CallError::Full) => self.room(payload.len(), false).await,
                done => return done,
            }
        }
    }

    /// Answers the peer's request `id`; does nothing if `id` is 0 or the link has ended. Never waits: while
    /// unread answers pile up, no more of the peer's requests are handled. An answer that is too large for a
    /// frame is reported as lost, as by [`Sender::lose`].
    pub fn reply(&self, id: u64, payload: &[u8]) {
        if payload.len() >= LARGE_BYTES {
            return self.reply_from(id, shoal_base::memory::aside(|| Bytes::copy_from_slice(payload)));
        }
        self.reply_with(id, |out| out.extend_from_slice(payload));
    }

    /// Answers like [`Sender::reply`], without copying what `payload` can share, or a large one all at once.
    pub fn reply_from(&self, id: u64, mut payload: impl Payload) {
        let len = payload.remaining();
        if len >= LARGE_BYTES {
            return self.reply_in_parts(id, payload);
        }
        let mut state = self.shared.state.lock();
        if id != 0 && state.closed.is_none() {
            state.bundle.close();
            shoal_base::memory::aside(|| frame::append_header(&mut state.out.tail, len, REPLY, id));
            state.out.put(&mut payload, len);
            state.appended += (frame::HEADER + len) as u64;
            state.answers += (frame::HEADER + len) as u64;
            let wake = state.task.take();
            drop(state);
            wake_up(wake);
        }
    }

    /// [`Sender::reply`] for one of many answers that are ready at once. Beyond the first megabytes, other frames overtake them:
    /// acknowledgements must not wait for all.
    pub fn reply_in_burst(&self, id: u64, payload: &[u8]) {
        const MAX_AHEAD_BYTES: usize = 4 << 20;
        if payload.len() >= PART_BYTES / 16 && self.shared.answers_waiting() > MAX_AHEAD_BYTES {
            self.reply_in_parts(id, shoal_base::memory::aside(|| Bytes::copy_from_slice(payload)));
        } else {
            self.reply(id, payload);
        }
    }

    /// The bytes of the answers that wait to be sent, and of large requests.
    pub fn unsent_bytes(&self) -> usize {
        let state = self.shared.state.lock();
        (state.answers - state.answers_written) as usize + state.large.bytes()
    }

    /// Ready once the link has written more than now, or has ended.
    pub fn next_write(&self) -> impl Future<Output = ()> + use<> {
        let (shared, before) = (Arc::clone(&self.shared), self.shared.state.lock().written);
        async move {
            let notified = shared.room.notified();
            {
                let mut state = shared.state.lock();
                if state.written != before || state.closed.is_some() {
                    return;
                }
                state.is_write_awaited = true;
            }
            notified.await;
        }
    }

    fn reply_in_parts(&self, id: u64, payload: impl Payload) {
        let mut state = self.shared.state.lock();
        if id != 0 && state.closed.is_none() {
            state.large.push(REPLY, id, Box::new(payload));
            state.large_answers += 1;
            let wake = state.task.take();
            drop(state);
            wake_up(wake);
        }
    }

    /// Answers like [`Sender::reply`], with a payload that `fill` appends to the output. `fill` must only
    /// append, and runs under the link's lock.
    pub fn reply_with(&self, id: u64, fill: impl FnOnce(&mut Vec<u8>)) {
        self.answer(REPLY, id, fill);
    }

    /// Tells the peer that its request `id` was not carried out, and why.
    pub fn refuse(&self, id: u64, why: &str) {
        self.answer(REFUSAL, id, |out| out.extend_from_slice(why.as_bytes()));
    }

    /// Tells the peer that the outcome of its request `id` is unknown and will stay so.
    pub fn lose(&self, id: u64) {
        self.answer(LOST, id, |_| {});
    }

    /// [Loses](Sender::lose) the requests `ids`, whatever they have been or will be answered. The link's task must have had
    /// no turn since the first of these answers.
    #[cold]
    pub fn take_back(&self, ids: &[u64]) {
        let (lost, mut state) = (HashSet::<&u64>::from_iter(ids), self.shared.state.lock());
        state.bundle.close();
        state.out.unshare();
        frame::change_kinds(&mut state.out.tail, |kind, id| {
            if kind == REPLY && lost.contains(&id) { LOST } else { kind }
        });
        drop(state);
        // The peer takes the first answer that it gets.
        ids.iter().for_each(|id| self.lose(*id));
    }

    fn answer(&self, kind: u8, id: u64, fill: impl FnOnce(&mut Vec<u8>)) {
        if id == 0 {
            return;
        }
        let mut state = self.shared.state.lock();
        if state.closed.is_some() {
            return;
        }
        let before = state.appended;
        let mut wake = state.append(kind, id, fill);
        if wake.is_err() {
            wake = state.append(LOST, id, |_| {});
        }
        state.answers += state.appended - before;
        drop(state);
        wake_up(wake.ok().flatten());
    }

    /// Closes the link from this side: pending requests fail at once.
    pub fn close(&self) {
        self.shared.close(LinkError::Closed);
    }

    /// The reason why the link has ended; `None` if it has not.
    pub fn closed(&self) -> Option<Arc<LinkError>> {
        self.shared.state.lock().closed.clone()
    }

    /// Waits until the link has ended, and returns the reason.
    pub async fn ended(&self) -> Arc<LinkError> {
        loop {
            // From here on, no notification is missed.
            let notified = self.shared.room.notified();
            match self.closed() {
                Some(why) => return why,
                None => notified.await,
            }
        }
    }

    /// The number of pending requests.
    pub(crate) fn in_flight(&self) -> usize {
        self.shared.state.lock().pending.len()
    }

    /// The number of bytes that wait to be sent.
    pub(crate) fn backlog(&self) -> usize {
        self.shared.state.lock().backlog()
    }

    /// The time of a round trip when neither side is busy, once that is known.
    pub fn round_trip_ns(&self) -> Option<u64> {
        self.shared().state.lock().round_trip_ns
    }

    /// What the link has carried.
    pub fn traffic(&self) -> Traffic {
        self.shared.state.lock().meter.traffic
    }

    /// Counts the requests and answers that `send` queues as [chatter](super::traffic). For the thread of the link's task.
    pub fn as_chatter<T>(&self, send: impl FnOnce() -> T) -> T {
        let (work_bytes, work_requests) = {
            let state = self.shared.state.lock();
            (state.appended - state.meter.chatter_bytes, state.requests - state.meter.chatter_requests)
        };
        let sent = send();
        let state = &mut *self.shared.state.lock();
        state.meter.chatter_bytes = state.appended - work_bytes;
        state.meter.chatter_requests = state.requests - work_requests;
        sent
    }

    async fn room(&self, size: usize, request: bool) {
        let notified = self.shared.room.notified();
        let mut notified = pin!(notified);
        // From here on, no notification is missed.
        notified.as_mut().enable();
        {
            let mut state = self.shared.state.lock();
            if !matches!(self.shared.check_room(&state, size, request), Err(CallError::Full)) {
                return;
            }
            state.starved = true;
        }
        notified.await;
    }

    pub(super) fn shared(&self) -> &Shared {
        &self.shared
    }
}

impl State {
    /// Appends a frame; returns the waker of the link's task if that is asleep.
    fn append(
        &mut self,
        kind: u8,
        id: u64,
        fill: impl FnOnce(&mut Vec<u8>),
    ) -> Result<Option<Waker>, CallError> {
        self.bundle.close();
        let before = self.out.len();
        frame::append(&mut self.out.tail, kind, id, fill).map_err(CallError::TooLarge)?;
        self.appended += (self.out.len() - before) as u64;
        Ok(self.task.take())
    }

    /// Appends the next part of a large frame.
    fn append_part(&mut self) {
        let before = self.out.len();
        let completed = self.large.append_part(&mut self.out);
        self.appended += (self.out.len() - before) as u64;
        let end = self.appended;
        match completed {
            Some((REPLY, _)) => self.large_answers -= 1,
            Some((_, id)) => self.pending.awaiting(id).into_iter().for_each(|slot| slot.end = end),
            None => {}
        }
    }

    fn backlog(&self) -> usize {
        (self.appended - self.written) as usize
    }

    /// The backlog without answers, which have a limit of their own.
    fn own_backlog(&self) -> usize {
        self.backlog().saturating_sub((self.answers - self.answers_written) as usize)
    }

    fn check_open(&self) -> Result<(), CallError> {
        self.closed.as_ref().map_or(Ok(()), |why| Err(CallError::NotSent(Arc::clone(why))))
    }

    /// Queues a large request; returns the waker of the link's task, and that the request has no end yet.
    fn append_in_parts(&mut self, kind: u8, id: u64, payload: Bytes) -> (Option<Waker>, u64) {
        self.large.push(kind, id, Box::new(payload));
        (self.task.take(), u64::MAX)
    }
}

impl Shared {
    #[inline]
    fn check_room(&self, state: &State, size: usize, request: bool) -> Result<(), CallError> {
        state.check_open()?;
        let backlog = state.own_backlog();
        // A large frame waits for other large frames, not for a ping.
        let full = backlog > self.limits.queue / 2 && backlog + size > self.limits.queue;
        let taken = state.pending.len();
        if full || (request && taken >= self.limits.in_flight) { Err(CallError::Full) } else { Ok(()) }
    }

    /// Frees a slot, and returns its answer if that has come.
    #[inline]
    fn give_back(&self, mut state: MutexGuard<'_, State>, number: u32) -> Option<Result<Bytes, CallError>> {
        let answer = state.pending.remove(number);
        let call = state.starved && state.own_backlog() <= self.limits.queue / 2;
        state.starved &= !call;
        drop(state);
        if call {
            self.room.notify_waiters();
        }
        answer
    }

    pub(super) fn limits(&self) -> &Limits {
        &self.limits
    }

    /// Records that the link's task has read so many `bytes`. It need not be woken until it has fetched everything.
    pub(super) fn note_read(&self, bytes: usize) {
        let mut state = self.state.lock();
        state.task = None;
        state.meter.traffic.received += 1;
        state.meter.traffic.received_bytes += bytes as u64;
    }

    /// Swaps the emptied buffer `sent` for the queued frames. If there are none, `waker` is called once there
    /// are.
    pub(super) fn fetch(&self, sent: &mut Pieces, waker: &Waker) -> Result<Fetched, Arc<LinkError>> {
        let mut state = self.state.lock();
        if let Some(why) = &state.closed {
            return Err(Arc::clone(why));
        }
        state.bundle.close();
        let has_part = !state.large.is_empty();
        if has_part {
            state.append_part();
        }
        std::mem::swap(&mut state.out, sent);
        if !sent.is_empty() {
            let (bytes, requests) = (state.appended, state.requests);
            state.meter.note_batch(bytes, requests);
        } else if !state.task.as_ref().is_some_and(|task| task.will_wake(waker)) {
            state.task = Some(waker.clone());
        }
        Ok(Fetched { answers: state.answers, has_part })
    }

    /// Records that the kernel has accepted another `bytes` bytes; if that was the `whole` buffer, all
    /// answers in it count as written.
    pub(super) fn note_written(&self, bytes: usize, fetched: &Fetched, whole: bool) {
        let mut state = self.state.lock();
        state.written += bytes as u64;
        if whole {
            state.answers_written = fetched.answers;
        }
        let call = state.starved && state.own_backlog() <= self.limits.queue / 2;
        if call {
            state.starved = false;
        }
        let is_awaited = std::mem::take(&mut state.is_write_awaited);
        drop(state);
        if call || is_awaited {
            self.room.notify_waiters();
        }
    }

    /// The number of answer bytes that the peer has not accepted yet. A large answer counts as one part, so
    /// that a few of them hold up no requests.
    pub(super) fn answers_waiting(&self) -> usize {
        let state = self.state.lock();
        (state.answers - state.answers_written) as usize + state.large_answers * PART_BYTES
    }

    /// Whether an answer of `length` bytes to request `id` is to be kept. One that is [vetoed](Veto) fails its request.
    #[cold]
    pub(super) fn admits(&self, id: u64, length: usize) -> bool {
        let Some(veto) = self.state.lock().pending.awaiting(id).map(|slot| slot.veto) else { return false };
        let Some(error) = veto.and_then(|veto| veto(length)) else { return true };
        self.complete(id, Err(error));
        false
    }

    /// Delivers an answer to the task that awaits it.
    #[inline]
    pub(super) fn complete(&self, id: u64, answer: Result<Bytes, CallError>) {
        let mut state = self.state.lock();
        let Some(slot) = state.pending.awaiting(id) else { return };
        let wake = slot.complete(answer);
        drop(state);
        wake_up(wake);
    }

    /// The number of requests so far.
    pub(super) fn requests(&self) -> u64 {
        self.state.lock().requests
    }

    /// The number of requests so far, unless one of them awaits its answer.
    pub(super) fn requests_if_answered(&self) -> Option<u64> {
        let state = self.state.lock();
        (!state.pending.awaits_any()).then_some(state.requests)
    }

    /// Appends one of the link's own frames. Called from the link's task, which need not be woken.
    pub(super) fn append_own(&self, kind: u8, id: u64) {
        let mut state = self.state.lock();
        let task = state.task.take();
        // A frame without payload is never too large.
        let _ = state.append(kind, id, |_| {});
        state.meter.chatter_bytes += frame::HEADER as u64;
        state.task = task;
    }

    pub(super) fn note_round_trip(&self, ns: u64) {
        let shortest = &mut self.state.lock().round_trip_ns;
        *shortest = Some(shortest.map_or(ns, |earlier| earlier.min(ns)));
    }

    /// Ends the link; the first reason is kept.
    pub(super) fn close(&self, why: LinkError) {
        let mut state = self.state.lock();
        if state.closed.is_some() {
            return;
        }
        let why = Arc::new(why);
        state.closed = Some(Arc::clone(&why));
        (state.out, state.bundle, state.large) = Default::default();
        let written = state.written;
        let wakers = state.task.take().into_iter().chain(state.pending.fail_all(&why, written));
        drop(state);
        self.room.notify_waiters();
        wakers.for_each(Waker::wake);
    }
}

/// What the link's task has fetched for writing.
#[derive(Clone, Copy, Default)]
pub(super) struct Fetched {
    /// The number of answer bytes appended up to the end of the fetched data.
    answers: u64,
    /// Whether it ends with a part of a large frame.
    pub(super) has_part: bool,
}

impl Reply {
    /// Has `veto` judge the answer.
    pub fn with_veto(self, veto: Option<Veto>) -> Reply {
        if let Some(slot) = self.slot {
            self.shared.state.lock().pending.slot(slot).veto = veto;
        }
        self
    }

    /// Another reply of the same link, which has failed with `error`.
    pub fn failed(&self, error: CallError) -> Reply {
        Reply { shared: Arc::clone(&self.shared), slot: None, answer: Some(Err(error)) }
    }

    /// Ready with the answer, which stays here.
    #[inline]
    pub fn poll_ref(&mut self, cx: &mut Context<'_>) -> Poll<&Result<Bytes, CallError>> {
        if let Some(slot) = self.slot {
            let mut state = self.shared.state.lock();
            std::task::ready!(state.pending.slot(slot).poll(cx));
            (self.slot, self.answer) = (None, self.shared.give_back(state, slot));
        }
        Poll::Ready(self.answer.as_ref().expect("a reply is not polled once its answer was taken"))
    }

    /// Takes the answer that [`Reply::poll_ref`] has shown, unless that is an error. Do not poll this reply afterwards.
    #[inline]
    pub fn take(&mut self) -> Option<Bytes> {
        self.answer.take_if(|answer| answer.is_ok())?.ok()
    }
}

impl Future for Reply {
    type Output = Result<Bytes, CallError>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        self.get_mut().poll_ref(cx).map(Clone::clone)
    }
}

impl Drop for Reply {
    #[inline]
    fn drop(&mut self) {
        if let Some(slot) = self.slot {
            self.shared.give_back(self.shared.state.lock(), slot);
        }
    }
}

#[inline]
fn wake_up(waker: Option<Waker>) {
    if let Some(waker) = waker {
        waker.wake();
    }
}
