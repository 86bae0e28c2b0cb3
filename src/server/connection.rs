//! A connection's life: read, run every complete request, write once, wait.
//!
//! A connection stays on one worker, whose other connections take each of these steps along with it
//! (`worker/cohort.rs`). It reads and writes in the worker's buffers, and has its own only for what must outlast a
//! step. A turn never awaits anything, and no lock is held across an await.
//!
//! Invariant: a connection with unsent output never waits for input alone.

mod ending;
mod settle;

use super::codec::{Codec, Protocol, Turn};
use super::stream::Stream;
use super::{mail, on_stack};
use crate::command::engine::blocking;
use crate::command::engine::call::Site;
use crate::command::engine::client::{Blocked, Client, Ending, Errand};
use crate::config::id;
use crate::memory;
use crate::state::clients::{ClientShared, client_flag};
use crate::state::limits;
use crate::state::memcache::watchers::Topic;
use crate::state::unix_ms;
use crate::worker::{Buffers, Worker, cohort};
use shoal_protocol::resp::{Mark, Output};
use std::future::{Future, poll_fn};
use std::io;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use tokio::io::ReadBuf;
use tokio::time::{Sleep, timeout};

/// Bytes read from a paused client before further input is left in the kernel.
const MAX_PAUSED_INPUT_BYTES: usize = 1 << 20;
/// Maximum bytes of unread replies of a connection that has not authenticated.
const UNAUTHENTICATED_OUTPUT: usize = 1024;
/// How long after the start clients wait for the cluster's shared settings.
const SETTINGS_TIMEOUT: Duration = Duration::from_secs(1);
/// A connection's own buffers above this size are freed once they are empty.
const MAX_IDLE_BUFFER_BYTES: usize = 16 * 1024;
/// Likewise for the worker's output buffer.
const MAX_IDLE_SCRATCH_BYTES: usize = 1 << 20;
/// Longer replies are sent at once, as copying them out of the worker's buffer would cost more than waiting for
/// other connections saves.
const MAX_HELD_BYTES: usize = 4096;

/// One connection.
pub struct Connection {
    worker: Rc<Worker>,
    stream: Stream,
    client: Client,
    codec: Codec,
    /// Input that has not run yet: half a request, or what follows a waiting request.
    input: Vec<u8>,
    /// Replies that the socket has not taken yet.
    output: Output,
    /// The end of those replies that may be sent, whatever other nodes answer.
    confirmed: Mark,
    /// Fires at the deadline of a blocked request, or at the end of the pause that holds one.
    timer: Option<Pin<Box<Sleep>>>,
    /// Whether CLIENT PAUSE holds the next request.
    is_paused: bool,
    /// Whether the next request was held by a pause and is about to run.
    released: bool,
    /// Whether the output must be sent before anything else runs.
    full: bool,
    /// Whether the client has closed its sending direction, but may still read.
    has_ended: bool,
    /// The waker that incoming mail uses.
    waker: Option<Waker>,
    /// How the last turn ended, if that still has to be acted on.
    next: Option<Turn>,
    /// How the turn ended whose output is waiting for other nodes.
    after: Turn,
}

/// Why [`Connection::turns`] ended.
enum End {
    Closed,
    /// A request needs to run on its own stack.
    OnStack,
}

/// What ended a wait.
enum Event {
    /// The number of bytes appended to `input`.
    Read(usize),
    Writable,
    Mail,
    TimeUp,
    /// The pause is over.
    Released,
    Closed,
}

impl Connection {
    /// Creates the state of a newly accepted connection.
    pub fn new(worker: Rc<Worker>, stream: Stream, protocol: Protocol, client: Client) -> Connection {
        Connection {
            worker,
            stream,
            client,
            codec: Codec::new(protocol),
            input: Vec::new(),
            output: Output::default(),
            confirmed: Mark::default(),
            timer: None,
            is_paused: false,
            released: false,
            full: false,
            has_ended: false,
            waker: None,
            next: None,
            after: Turn::Done,
        }
    }

    /// Serves the connection until it ends.
    pub async fn serve(mut self) {
        self.account();
        self.tell_watchers(None);
        let state = &self.worker.state;
        if state.cluster.is_learning() {
            // This usually takes milliseconds. Until then no password can be checked.
            let left = SETTINGS_TIMEOUT.saturating_sub(state.started.elapsed());
            let _ = timeout(left, state.cluster.settled(1)).await;
        }
        let mut this = Box::new(self);
        loop {
            match this.turns().await {
                Ok(End::OnStack) => {}
                Ok(End::Closed) if !this.client.is_lost => return this.tell_watchers(Some("normal")),
                Ok(End::Closed) | Err(_) => return this.tell_watchers(Some("error")),
            }
            let turns = on_stack::run(Rc::clone(&this.worker), move |buffers, pause| {
                let turn = this.turn_in(buffers, Some(pause));
                (this, turn)
            });
            let (back, turn) = turns.await;
            this = back;
            let Ok(turn) = turn else { return };
            this.next = Some(turn);
        }
    }

    /// Tells the watchers of memcached's connections that this one has begun or, given a `reason`, ended.
    fn tell_watchers(&self, reason: Option<&str>) {
        let watchers = &self.worker.state.memcache.watchers;
        if watchers.want(Topic::Connections) && matches!(self.codec, Codec::Memcache(_)) {
            watchers.connection(&self.client.shared, reason);
        }
    }

    /// Serves the connection until it ends, or until a request needs its own stack.
    async fn turns(&mut self) -> io::Result<End> {
        loop {
            if let Some(turn) = self.next.take() {
                match self.finish(turn).await? {
                    Some(end) => return Ok(end),
                    None => continue,
                }
            }
            let event = poll_fn(|task| self.poll_event(task)).await?;
            let turn = match event {
                Event::Closed => return Ok(End::Closed),
                Event::Writable => self.send_on(),
                Event::Mail => self.deliver(),
                Event::TimeUp => self.give_up_waiting(),
                Event::Released => self.release(),
                Event::Read(len) => Ok(self.take_in(len)),
            };
            if let Some(end) = self.finish(turn?).await? {
                return Ok(end);
            }
        }
    }

    /// Acts on the way a turn ended.
    async fn finish(&mut self, mut turn: Turn) -> io::Result<Option<End>> {
        loop {
            match turn {
                Turn::Read | Turn::Again | Turn::Reserved => {
                    let Worker { state, cohort, .. } = &*self.worker;
                    match turn {
                        Turn::Read => {
                            let key = self.codec.only_key(&self.input).map(|key| (self.client.db, key));
                            cohort.join(state, self.input.len(), key).await;
                        }
                        Turn::Reserved => super::participant::released(state).await,
                        _ => self.worker.give_way().await,
                    }
                    // Invalidations of keys evicted for this request precede its reply.
                    if self.client.shared.has_mail() {
                        let (state, stats) = (&self.worker.state, self.worker.stats());
                        mail::open(state, stats, &mut self.client, &mut self.output);
                    }
                    turn = if self.client.ending == Ending::Now { Turn::Close } else { self.turn()? };
                    if self.released && !matches!(turn, Turn::Again | Turn::Reserved) {
                        self.has_gone_on();
                    }
                }
                Turn::Send => {
                    cohort::queue_up().await;
                    turn = self.flush()?;
                    if self.output.is_empty() {
                        self.worker.cohort.give_back(self.output.take_bytes());
                    }
                    self.account();
                }
                Turn::Settle => turn = self.settle().await?,
                _ => break,
            }
        }
        if let Some(errand) = self.client.errand.take()
            && let Some(blocked) = &self.client.blocked
        {
            let (worker, waiter) = (Rc::clone(&self.worker), Arc::clone(&blocked.waiter));
            let written = self.client.written;
            match errand {
                Errand::Count(request) => {
                    tokio::task::spawn_local(super::wait::answer(worker, waiter, request, written));
                }
                Errand::Migrate(migration) => {
                    tokio::task::spawn_local(super::migrate::answer(worker, waiter, migration));
                }
            }
        }
        match turn {
            Turn::Close if self.client.ending == Ending::Now => return Ok(Some(End::Closed)),
            Turn::Close => {
                self.drain().await?;
                return Ok(Some(End::Closed));
            }
            Turn::OnStack => return Ok(Some(End::OnStack)),
            Turn::Paused => self.pause(),
            Turn::Full => self.full = true,
            Turn::Done | Turn::Read | Turn::Send | Turn::Again | Turn::Reserved | Turn::Settle => {}
        }
        Ok(None)
    }

    fn poll_event(&mut self, task: &mut Context<'_>) -> Poll<io::Result<Event>> {
        self.leave_waker(task);
        if self.client.shared.has_mail() {
            return Poll::Ready(Ok(Event::Mail));
        }
        if !self.output.is_empty() && self.stream.poll_write_ready(task)?.is_ready() {
            return Poll::Ready(Ok(Event::Writable));
        }
        if self.is_paused && self.poll_pause(task).is_ready() {
            return Poll::Ready(Ok(Event::Released));
        }
        if self.waits() {
            if self.client.blocked.is_some() && self.poll_timer(task).is_ready() {
                return Poll::Ready(Ok(Event::TimeUp));
            }
            // Reading on is the only way to notice that a blocked client has gone, and lets a client finish
            // that sends all its requests before it reads a reply. `client-query-buffer-limit` applies.
            if self.input.len() >= MAX_PAUSED_INPUT_BYTES && self.is_paused {
                return Poll::Pending;
            }
        }
        if self.has_ended {
            return if self.output.is_empty() || self.client.blocked.is_some() {
                Poll::Ready(Ok(Event::Closed))
            } else {
                Poll::Pending
            };
        }
        if self.worker.cohort.is_full() {
            task.waker().wake_by_ref();
            return Poll::Pending;
        }
        let len = if self.input.is_empty() {
            let mut buffers = self.worker.buffers.borrow_mut();
            let mut buf = ReadBuf::new(&mut buffers.input);
            std::task::ready!(self.stream.poll_read(task, &mut buf))?;
            self.input = self.worker.cohort.copy(buf.filled());
            self.input.len()
        } else {
            let start = self.input.len();
            // Grow by what is missing, not by doubling: the memory limit would count half of a long request
            // as a whole one.
            let (missing, spare) = (self.codec.missing(), self.input.capacity() - start);
            if spare < missing.clamp(1, MAX_IDLE_BUFFER_BYTES) {
                // What is announced counts as used memory, and may never come.
                let most = start.clamp(1 << 20, 64 << 20);
                self.input.reserve_exact(missing.clamp(MAX_IDLE_BUFFER_BYTES, most).max(start / 8));
            }
            let mut buf = ReadBuf::uninit(self.input.spare_capacity_mut());
            std::task::ready!(self.stream.poll_read(task, &mut buf))?;
            let len = buf.filled().len();
            // SAFETY: the read initialised the `filled` bytes, which follow the first `start`.
            unsafe { self.input.set_len(start + len) };
            len
        };
        if len > 0 {
            return Poll::Ready(Ok(Event::Read(len)));
        }
        // The client may have closed only its sending direction: `nc -N` reads on, and gets all its replies.
        self.has_ended = !self.output.is_empty() && self.client.blocked.is_none();
        if self.has_ended { Poll::Pending } else { Poll::Ready(Ok(Event::Closed)) }
    }

    /// Registers the task's waker for mail. The task stays the same, so this happens once, not in every turn.
    fn leave_waker(&mut self, task: &Context<'_>) {
        let waker = task.waker();
        if !self.waker.as_ref().is_some_and(|left| left.will_wake(waker)) {
            self.client.shared.wake_with(waker);
            self.waker = Some(waker.clone());
        }
    }

    /// Whether incoming requests are set aside instead of run.
    fn waits(&self) -> bool {
        self.is_paused || self.full || self.client.blocked.is_some()
    }

    /// Holds the next request until the pause is over.
    fn pause(&mut self) {
        self.is_paused = true;
        self.client.shared.set_flag(client_flag::PAUSED, true);
        self.worker.state.pause.hold(&self.client.shared);
        self.worker.state.clients.blocked.fetch_add(1, Ordering::Relaxed);
    }

    fn let_go(&mut self) {
        if std::mem::take(&mut self.is_paused) {
            self.timer = None;
            self.client.shared.set_flag(client_flag::PAUSED, false);
            self.worker.state.clients.blocked.fetch_sub(1, Ordering::Relaxed);
            self.released = true;
        }
    }

    /// Releases the pause's hold once the held request has run or never will.
    fn has_gone_on(&mut self) {
        if std::mem::take(&mut self.released) && !self.is_paused {
            self.worker.state.pause.release(self.client.shared.id);
        }
    }

    /// Ready when the pause is over.
    fn poll_pause(&mut self, task: &mut Context<'_>) -> Poll<()> {
        let now_ms = unix_ms();
        let Some((_, until_ms)) = self.worker.state.pause.at(now_ms) else { return Poll::Ready(()) };
        let left = Duration::from_millis((until_ms - now_ms) as u64);
        let timer = self.timer.insert(Box::pin(tokio::time::sleep(left)));
        timer.as_mut().poll(task)
    }

    /// Continues with the request that was held.
    fn release(&mut self) -> io::Result<Turn> {
        self.let_go();
        Ok(Turn::Again)
    }

    /// Ready when the wait of the blocked request is due to end.
    fn poll_timer(&mut self, task: &mut Context<'_>) -> Poll<()> {
        let Some(due) = self.client.blocked.as_ref().and_then(Blocked::due) else { return Poll::Pending };
        let timer = self.timer.get_or_insert_with(|| Box::pin(tokio::time::sleep_until(due.into())));
        timer.as_mut().poll(task)
    }

    /// Ends the wait of a blocked request, which is due.
    fn give_up_waiting(&mut self) -> io::Result<Turn> {
        self.timer = None;
        if self.client.blocked.is_none() {
            return Ok(Turn::Done);
        }
        let worker = &self.worker;
        if !blocking::end_due(&worker.state, worker.stats(), &mut self.client, &mut self.output) {
            // Another task is serving the request at this moment: check again soon, unless the reply arrives
            // first.
            let soon = tokio::time::sleep(Duration::from_millis(1));
            self.timer = Some(Box::pin(soon));
            return Ok(Turn::Done);
        }
        self.resume()
    }

    /// Sends pending output, then continues with the input set aside unless the connection still waits.
    fn resume(&mut self) -> io::Result<Turn> {
        if let Some(request) = self.client.again.take() {
            let rest = std::mem::take(&mut self.input);
            request.as_args().write_request(&mut self.input);
            self.input.extend_from_slice(&rest);
        }
        let turn = self.send_on()?;
        if self.waits() {
            return Ok(turn);
        }
        self.timer = None;
        if self.input.is_empty() {
            return Ok(turn);
        }
        if turn == Turn::Settle {
            self.after = Turn::Again;
        }
        Ok(if turn == Turn::Done { Turn::Again } else { turn })
    }

    /// Counts `len` bytes of new input. They run next unless the connection waits.
    fn take_in(&mut self, len: usize) -> Turn {
        let (stats, figures) = (self.worker.stats(), &self.client.shared.figures);
        stats.input_bytes.add(len as u64);
        stats.reads.add(1);
        let before = figures.net_in.load(Ordering::Relaxed);
        figures.net_in.store(before + len as u64, Ordering::Relaxed);
        // The memory limit is checked before a large request runs.
        if self.waits() || self.input.len() > len.max(MAX_IDLE_BUFFER_BYTES) {
            self.account();
        }
        if self.has_sent_too_much() || self.client.shared.is_closed() {
            self.kill()
        } else if self.waits() {
            Turn::Done
        } else {
            Turn::Read
        }
    }

    /// Whether the input exceeds `client-query-buffer-limit`.
    fn has_sent_too_much(&self) -> bool {
        let queued = self.client.multi.as_ref().map_or(0, |multi| multi.bytes);
        let limit = self.worker.state.config.size(id::CLIENT_QUERY_BUFFER_LIMIT);
        let too_much = self.input.len() + queued > limit;
        if too_much {
            note_too_much(&self.worker, &self.client.shared);
        }
        too_much
    }

    /// Whether the unread replies exceed the limit of the connection's class.
    fn is_over_output_limit(&self, now_ms: i64) -> bool {
        let (state, shared) = (&self.worker.state, &self.client.shared);
        let over = limits::overflows(state, shared, self.output.len(), now_ms);
        if over {
            limits::note_overflow(self.worker.stats(), shared, self.output.len());
        }
        over
    }

    fn kill(&mut self) -> Turn {
        self.client.ending = Ending::Now;
        Turn::Close
    }

    /// Publishes the connection's figures and accounts for its memory.
    fn account(&mut self) {
        let figures = &self.client.shared.figures;
        figures.input.store(self.input.len().saturating_sub(self.codec.parsed()), Ordering::Relaxed);
        figures.input_spare.store(self.input.capacity() - self.input.len(), Ordering::Relaxed);
        figures.output.store(self.output.len(), Ordering::Relaxed);
        let output = self.output.memory().max(self.output.len());
        let buffers = memory::taken(self.input.capacity()) + memory::taken(output);
        let bytes = size_of::<Connection>() + size_of::<ClientShared>() + buffers + self.client.memory();
        limits::account(&self.worker.state, self.worker.stats(), &self.client.shared, bytes);
    }

    /// Runs what has been read.
    fn turn(&mut self) -> io::Result<Turn> {
        let worker = Rc::clone(&self.worker);
        self.turn_in(&mut worker.buffers.borrow_mut(), None)
    }

    /// Runs what has been read, with `pause` if that happens on a separate stack, and sends the replies unless they
    /// have to wait.
    fn turn_in(&mut self, buffers: &mut Buffers, pause: Option<&dyn Fn()>) -> io::Result<Turn> {
        let Buffers { output, clock, ahead, .. } = buffers;
        let (state, stats) = (&*self.worker.state, self.worker.stats());
        clock.sync();
        self.client.conditions.lease.begin(&state.cluster);
        self.client.shared.active_ms.store(clock.unix_ms, Ordering::Relaxed);
        // Replies are appended to unsent ones, if any; otherwise they go into the worker's buffer.
        let is_lent = self.output.is_empty();
        if is_lent {
            output.proto = self.output.proto;
            std::mem::swap(&mut self.output, output);
            self.confirmed = Mark::default();
        }
        let mut site = Site { state, stats, client: &mut self.client, out: &mut self.output, clock, pause };
        let (consumed, turn) = self.codec.run(&mut site, ahead, &self.input);
        self.client.conditions.lease.try_pass(&state.cluster);
        self.consume(consumed);
        if self.client.ending == Ending::Now || self.is_over_output_limit(clock.unix_ms) {
            return Ok(self.kill());
        }
        if !self.is_settled() {
            self.after = turn;
            return Ok(Turn::Settle);
        }
        if is_lent && turn == Turn::Done && self.hold_replies(output) {
            return Ok(Turn::Send);
        }
        let flushed = self.flush()?;
        if self.output.len() > UNAUTHENTICATED_OUTPUT && self.client.needs_login() {
            return Ok(self.kill());
        }
        if self.output.is_empty() {
            output.clear();
            output.proto = self.output.proto;
            std::mem::swap(&mut self.output, output);
            output.free_above(MAX_IDLE_SCRATCH_BYTES);
            self.output.free_above(MAX_IDLE_BUFFER_BYTES);
        }
        self.account();
        Ok(match turn {
            Turn::Done => flushed,
            Turn::Full if self.output.is_empty() => Turn::Again,
            turn => turn,
        })
    }

    /// Removes the first `len` bytes of the input, which have run.
    fn consume(&mut self, len: usize) {
        if len == self.input.len() {
            self.worker.cohort.give_back(std::mem::take(&mut self.input));
            self.codec.shrink(MAX_IDLE_BUFFER_BYTES);
        } else if len > 0 {
            self.input.drain(..len);
        }
    }

    /// Keeps short replies back while other connections are about to run; returns whether it does. The worker's
    /// buffer, in which they are, returns to its `place`.
    fn hold_replies(&mut self, place: &mut Output) -> bool {
        let is_short = |replies: &&[u8]| (1..=MAX_HELD_BYTES).contains(&replies.len());
        let cohort = &self.worker.cohort;
        let Some(replies) = self.output.contiguous().filter(is_short).filter(|_| !cohort.is_empty()) else {
            return false;
        };
        let held = Output::of(self.output.proto, cohort.copy(replies));
        *place = std::mem::replace(&mut self.output, held);
        place.clear();
        true
    }

    /// Whether the output may be sent: it depends on no other node, or all of them have answered.
    #[inline]
    fn is_settled(&self) -> bool {
        !self.worker.state.cluster.is_on()
            || self.client.forwarded.is_empty() && self.client.conditions.is_empty()
    }

    /// Sends what the socket takes. The figures are updated first, as a client that has read the reply may
    /// ask for them.
    fn flush(&mut self) -> io::Result<Turn> {
        self.client.tell_figures();
        if !self.is_settled() {
            return Ok(Turn::Settle);
        }
        while !self.output.is_empty() {
            let net_out = &self.client.shared.figures.net_out;
            let (before, due) = (net_out.load(Ordering::Relaxed), self.output.len());
            net_out.store(before + due as u64, Ordering::Relaxed);
            let written = self.stream.try_write_output(&self.output);
            let sent = *written.as_ref().unwrap_or(&0);
            if sent < due {
                net_out.store(before + sent as u64, Ordering::Relaxed);
            }
            match written {
                Ok(sent) => {
                    let stats = self.worker.stats();
                    stats.output_bytes.add(sent as u64);
                    stats.writes.add(1);
                    self.output.advance(sent);
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) => return Err(error),
            }
        }
        self.confirmed = self.output.mark();
        Ok(if self.client.is_closing() { Turn::Close } else { Turn::Done })
    }

    /// Sends more output, and continues with what had to wait for that.
    fn send_on(&mut self) -> io::Result<Turn> {
        let turn = self.flush()?;
        // A client that reads replies is not idle.
        self.client.shared.active_ms.store(unix_ms(), Ordering::Relaxed);
        let figures = &self.client.shared.figures;
        figures.output.store(self.output.len(), Ordering::Relaxed);
        if self.output.is_empty() {
            figures.over_soft_limit_since_ms.store(0, Ordering::Relaxed);
            if self.output.free_above(MAX_IDLE_BUFFER_BYTES) {
                self.account();
            }
        }
        if turn == Turn::Done && self.full && self.output.is_empty() {
            self.full = false;
            return Ok(Turn::Again);
        }
        Ok(turn)
    }

    /// Delivers incoming mail.
    fn deliver(&mut self) -> io::Result<Turn> {
        mail::open(&self.worker.state, self.worker.stats(), &mut self.client, &mut self.output);
        if self.client.ending == Ending::Now || self.is_over_output_limit(unix_ms()) {
            return Ok(self.kill());
        }
        let turn = self.resume()?;
        self.account();
        Ok(turn)
    }
}

/// Records that a client is disconnected as it has sent more than `client-query-buffer-limit`.
fn note_too_much(worker: &Worker, client: &ClientShared) {
    worker.stats().input_limit_disconnections.add(1);
    tracing::warn!("closing client {} ({}) that reached max query buffer length", client.id, client.addr);
}
