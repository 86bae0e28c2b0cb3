//! A connection's life: read, run every complete request, write once, wait.
//!
//! A connection has one worker at a time, whose other connections take each of these steps along with it (`connection/batch.rs`). It
//! reads and writes in the worker's buffers, and has its own only for what must outlast a step. A turn never awaits
//! anything, and no lock is held across an await.
//!
//! Invariant: a connection with unsent output never waits for input alone.
//!
//! What has arrived runs, even if the client has gone. The exceptions are requests behind one that is blocked or paused, as in
//! Redis, reads that have timed out (`abandoned.rs`), and what a node without a lease could only run late (`cut_off.rs`).

mod abandoned;
mod admission;
mod awaiting;
mod batch;
mod blocked;
mod budget;
pub(crate) mod cut_off;
mod early;
mod ending;
mod export;
mod follower;
mod login;
mod lookup;
mod messages;
mod migrate;
mod moving;
mod other_clients;
mod parking;
pub(crate) mod pipe;
pub(crate) mod socket;
mod turn;

pub use batch::Batches;
pub(crate) use moving::Traveller;

use crate::engine::client::job::BackgroundJob;
use crate::engine::client::{Blocked, Caller, Client, Ending, Login};
use crate::engine::run::blocking;
use crate::memory::{self, Precedence};
use crate::os;
use crate::persistence;
use crate::routing::flight::Flight;
use crate::state::clients::limits;
use crate::state::clients::{ClientShared, client_flag};
use crate::state::memcache::watchers::Topic;
use crate::state::snapshots::Job;
use crate::state::stats::requests::Service;
use crate::state::unix_ms;
use crate::upstream::proxy::Session;
use crate::worker::Worker;
use crate::worker::codec::{Codec, Protocol, Turn};
use crate::worker::mail;
use crate::worker::on_stack;
use crate::worker::tasks::{erased, spawn_local};
use admission::Entry;
use shoal_protocol::resp::{Mark, Output};
use socket::Stream;
use std::cell::RefCell;
use std::future::{Future, poll_fn};
use std::num::NonZeroU64;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use tokio::time::Sleep;

/// Bytes read from a paused client before further input is left in the kernel.
const MAX_PAUSED_INPUT_BYTES: usize = 1 << 20;
/// A connection's own buffers above this size are freed once they are empty.
const MAX_IDLE_BUFFER_BYTES: usize = 256;
/// The least room for a read into a connection's own input, in bytes.
const READ_ON_BYTES: usize = 16 * 1024;

/// A connection, as its task and its batch share it. The task leaves it alone while it [`Connection::is_joined`].
type Shared = Rc<RefCell<Connection>>;

/// One connection.
pub struct Connection {
    worker: Rc<Worker>,
    stream: Stream,
    client: Client,
    codec: Codec,
    /// What it has at upstream servers, once it has asked one.
    session: Option<Box<Session>>,
    /// Input that has not run yet: half a request, or what follows a waiting request.
    input: Vec<u8>,
    upload: memory::Upload,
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
    behind: Behind,
    /// How long its input has waited for the cluster's users. That counts towards the deadline of its requests.
    held_ms: u16,
    entry: Entry,
    /// Whether the client has closed its sending direction, but may still read.
    has_ended: bool,
    /// While its node stops, the count of input bytes that includes all that had arrived by then.
    finish_at: Option<NonZeroU64>,
    /// Whether it waits for a batch, is part of one, or is parked.
    is_joined: bool,
    /// Wakes the connection's task.
    waker: Waker,
    /// How the last turn ended, if that still has to be acted on.
    next: Option<Turn>,
    /// How the turn ended whose output is waiting for other nodes.
    after: Turn,
    /// Whether its task has to go on with a wait for which it was parked, and the requests that were sent for that.
    was_parked: bool,
    flight: Option<Box<Flight>>,
    whereabouts: moving::Whereabouts,
    /// Whether another worker has served it before.
    has_begun: bool,
}

/// What comes before a connection's next request.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Behind {
    Nothing,
    /// Its output must be sent.
    Output,
    /// Slow requests have run while it waited for its batch, so its own may have to line up (`worker/line.rs`).
    SlowRequests,
}

/// Why the connection's task stops acting on an event.
enum End {
    /// It waits for the next.
    Wait,
    /// A request needs to run on its own stack.
    OnStack,
    /// It goes on at this worker.
    Moves(usize),
    Closed,
}

/// What ended a wait.
#[derive(Clone, Copy)]
enum Event {
    /// A turn has ended this way.
    Ended(Turn),
    Readable,
    /// There is input, but no memory for it now.
    Crowded,
    Writable,
    Mail,
    TimeUp,
    /// The pause is over.
    Released,
    /// It belongs at this other worker.
    Misplaced(u16),
    Closed,
}

impl Connection {
    /// Creates the state of a newly accepted connection.
    pub fn new(worker: Rc<Worker>, stream: Stream, protocol: Protocol, mut client: Client) -> Connection {
        if matches!(client.caller, Caller::Socket) && !client.shared.has_flag(client_flag::INTERNAL) {
            client.stopwatch.service = Some(match protocol {
                Protocol::Resp => Service::Resp,
                Protocol::Memcache => Service::Memcached,
            });
        }
        Connection {
            worker,
            stream,
            upload: memory::Upload::of(client.shared.id),
            client,
            codec: Codec::new(protocol),
            session: None,
            input: Vec::new(),
            output: Output::default(),
            confirmed: Mark::default(),
            timer: None,
            is_paused: false,
            released: false,
            behind: Behind::Nothing,
            held_ms: 0,
            entry: Entry::None,
            has_ended: false,
            finish_at: None,
            is_joined: false,
            waker: Waker::noop().clone(),
            next: None,
            after: Turn::Done,
            was_parked: false,
            flight: None,
            whereabouts: Default::default(),
            has_begun: false,
        }
    }

    /// Serves the connection until it ends.
    pub fn serve(self, batches: Rc<Batches>) -> impl Future<Output = ()> {
        self.serve_or_pass_on(batches, |_| unreachable!("it has no affinity"))
    }

    /// [`Connection::serve`], which calls `pass_on` if the connection has to move.
    ///
    /// An idle connection takes as much memory as the largest state of this future, so larger waits are boxed.
    pub(crate) fn serve_or_pass_on(
        self,
        batches: Rc<Batches>,
        pass_on: impl FnOnce(Box<Traveller>),
    ) -> impl Future<Output = ()> {
        let this = Rc::new(RefCell::new(self));
        #[expect(clippy::await_holding_refcell_ref, reason = "no batch has the connection meanwhile")]
        async move {
            this.borrow_mut().begin().await;
            loop {
                let event = poll_fn(|task| Connection::poll_task(&this, &batches, task)).await;
                let end = this.borrow_mut().act_on(event, &batches).await;
                match end {
                    End::Wait => {}
                    End::OnStack => {
                        let this = Rc::clone(&this);
                        let turn = on_stack::run(Rc::clone(&batches.worker), move |buffers, pause| {
                            let mut this = this.borrow_mut();
                            this.next = Some(this.turn_in(buffers, Some(pause)));
                        });
                        turn.await;
                    }
                    End::Moves(to) => return pass_on(this.borrow_mut().leave_for(to)),
                    End::Closed => break,
                }
            }
            let this = this.borrow();
            this.tell_watchers(Some(if this.client.is_lost { "error" } else { "normal" }));
        }
    }

    async fn begin(&mut self) {
        self.waker = poll_fn(|task| Poll::Ready(task.waker().clone())).await;
        self.client.shared.wake_with(&self.waker);
        if self.has_begun {
            return;
        }
        self.account();
        self.tell_watchers(None);
        let state = &self.worker.state;
        if state.snapshots.is_loading() {
            Box::pin(persistence::start::await_little(state)).await;
        }
        if state.may_lack_users() || self.client.login == Login::Provisional {
            Box::pin(self.await_settings()).await;
        }
    }

    /// Tells the watchers of memcached's connections that this one has begun or, given a `reason`, ended.
    fn tell_watchers(&self, reason: Option<&str>) {
        let watchers = &self.worker.state.memcache.watchers;
        if watchers.want(Topic::Connections) && matches!(self.codec, Codec::Memcache(_)) {
            watchers.connection(&self.client.shared, reason);
        }
    }

    /// Ready with the next event for the connection's task. Input is left to a batch.
    fn poll_task(this: &Shared, batches: &Batches, task: &mut Context<'_>) -> Poll<Event> {
        let mut connection = this.borrow_mut();
        if connection.is_joined {
            return Poll::Pending;
        }
        let event = std::task::ready!(connection.poll_event(task));
        if matches!(event, Event::Ended(Turn::AwaitNodes)) {
            drop(connection);
            return if batches.park(this) { Poll::Pending } else { Poll::Ready(event) };
        }
        if matches!(event, Event::Readable | Event::Mail)
            && let Some(to) = connection.destination()
        {
            return Poll::Ready(Event::Misplaced(to as u16));
        }
        if !matches!(event, Event::Readable) {
            return Poll::Ready(event);
        }
        if !connection.upload.may_grow(&mut Precedence::Behind)
            && connection.output.is_empty()
            && !connection.waits()
        {
            return Poll::Ready(Event::Crowded);
        }
        // Input that is set aside must not shorten the time of the request that waits.
        if connection.waits() {
            connection.client.stopwatch.queued_ns = None;
        } else {
            connection.client.stopwatch.start(batches.noticed_ns());
        }
        // New input has to follow all transactions that have their place by now.
        connection.client.request.horizon = None;
        connection.is_joined = true;
        batches.join(Rc::clone(this));
        Poll::Pending
    }

    /// Returns from a batch in which the `turn` has ended this way. Mostly the connection then waits for input,
    /// for which its task need not wake up.
    fn leave_batch(&mut self, turn: Turn) {
        self.is_joined = false;
        self.next = (turn != Turn::Done || self.client.request.errand.is_some()).then_some(turn);
        let waker = std::mem::replace(&mut self.waker, Waker::noop().clone());
        if self.poll_event(&mut Context::from_waker(&waker)).is_ready() {
            waker.wake_by_ref();
        }
        self.waker = waker;
    }

    /// Does what `event` calls for, and all that follows from it.
    async fn act_on(&mut self, event: Event, batches: &Rc<Batches>) -> End {
        self.next = None;
        let mut turn = match event {
            Event::Ended(turn) => turn,
            Event::Readable => unreachable!("input is left to a batch"),
            Event::Crowded => {
                Box::pin(self.await_upload()).await;
                return End::Wait;
            }
            Event::Writable => self.send_on(),
            Event::Mail => self.deliver(),
            Event::TimeUp => self.give_up_waiting(),
            Event::Released => self.release(),
            Event::Misplaced(to) => return End::Moves(to.into()),
            Event::Closed => return End::Closed,
        };
        loop {
            match turn {
                Turn::Again if let Entry::Wanted(weight) = self.entry => {
                    Box::pin(self.enter(&batches.admission, weight)).await
                }
                // The end of the wait resumes the input.
                Turn::Again if self.client.request.blocked.is_some() => break,
                Turn::Again if let Some(to) = self.refuge() => {
                    self.next = Some(Turn::Again);
                    return End::Moves(to);
                }
                // It lines up below. Tasks that give way would come back in another order.
                Turn::Again if self.must_line_up() => {}
                Turn::Again => self.worker.give_way().await,
                Turn::Wait => Box::pin(self.await_ticket()).await,
                Turn::AwaitUsers => Box::pin(self.await_users()).await,
                Turn::AwaitNodes => {
                    // More input may arrive meanwhile.
                    self.client.request.horizon = None;
                    let after = self.after;
                    turn = erased(self.await_nodes()).await;
                    // The clients of other nodes come last: a distributed transaction has run only now.
                    if let Some(work) = self.client.request.other_clients.take() {
                        Box::pin(self.reach_other_clients(*work)).await;
                        (self.after, turn) = (after, Turn::AwaitNodes);
                    }
                    continue;
                }
                _ => break,
            }
            if self.must_line_up() {
                Box::pin(self.line_up()).await;
            }
            turn = self.turn();
            self.note_progress(turn);
        }
        self.client.request.horizon = None;
        self.client.request.put_off = None;
        self.client.request.has_awaited_messages = false;
        if let Some(errand) = self.client.request.errand.take()
            && let Some(blocked) = &self.client.request.blocked
        {
            let (worker, waiter) = (Rc::clone(&self.worker), Arc::clone(&blocked.waiter));
            let written = self.client.written;
            // A stream of data has no reply whose time would mean anything.
            if matches!(errand, BackgroundJob::Follow(_) | BackgroundJob::Export) {
                self.client.stopwatch.service = None;
            } else if !matches!(errand, BackgroundJob::Snapshot(Job::Stop(_))) {
                self.client.shared.set_flag(client_flag::PROCEEDS, true);
            }
            match errand {
                BackgroundJob::Count(request) => {
                    spawn_local(crate::replication::wait::answer(worker, waiter, request, written));
                }
                BackgroundJob::CountLogged(request, needs_local) => {
                    let answer = crate::replication::wait_logged::answer(
                        worker,
                        waiter,
                        request,
                        needs_local,
                        written,
                    );
                    spawn_local(answer);
                }
                BackgroundJob::Migrate(migration) => {
                    spawn_local(migrate::answer(Rc::clone(batches), waiter, migration));
                }
                BackgroundJob::Snapshot(job) => {
                    spawn_local(persistence::jobs::answer(worker, waiter, job));
                }
                BackgroundJob::Survey(survey, own) => {
                    spawn_local(crate::broadcast::survey::answer(worker, waiter, survey, own));
                }
                BackgroundJob::Lookup(hosts) => {
                    spawn_local(lookup::answer(worker, hosts));
                }
                BackgroundJob::Follow(has) => {
                    Box::pin(self.feed_follower(has)).await;
                    return End::Closed;
                }
                BackgroundJob::AwaitFeeds => self.next = Some(Box::pin(self.await_feeds()).await),
                BackgroundJob::Export => {
                    Box::pin(self.export(self.client.export)).await;
                    return End::Closed;
                }
            }
        }
        match turn {
            Turn::Close => {
                Box::pin(self.drain()).await;
                return End::Closed;
            }
            Turn::OnStack => return End::OnStack,
            Turn::Paused => self.pause(),
            Turn::Full => self.behind = Behind::Output,
            Turn::Done | Turn::Again | Turn::Wait | Turn::AwaitUsers | Turn::AwaitNodes => {}
        }
        End::Wait
    }

    /// Releases the pause's hold if this `turn` shows that the held request has run.
    fn note_progress(&mut self, turn: Turn) {
        if !matches!(turn, Turn::Again | Turn::Wait | Turn::AwaitUsers) {
            self.has_gone_on();
        }
    }

    /// Ready with the most urgent event, which stays until it is acted on. An error of the socket shows once it is
    /// used.
    fn poll_event(&mut self, task: &mut Context<'_>) -> Poll<Event> {
        if let Some(turn) = self.next {
            return Poll::Ready(Event::Ended(turn));
        }
        self.return_credit();
        if self.client.shared.has_mail() {
            return Poll::Ready(Event::Mail);
        }
        if self.client.is_lost || self.client.shared.has_flag(client_flag::FINISHES) {
            self.look_for_rest();
        }
        if !self.output.is_empty() && self.stream.poll_write_ready(task).is_ready() {
            return Poll::Ready(Event::Writable);
        }
        if self.is_paused && self.poll_pause(task).is_ready() {
            return Poll::Ready(Event::Released);
        }
        if self.waits() {
            if self.client.request.blocked.is_some() && self.poll_timer(task).is_ready() {
                return Poll::Ready(Event::TimeUp);
            }
            // Reading on is the only way to notice that a blocked client has gone, and lets a client finish
            // that sends all its requests before it reads a reply. `client-query-buffer-limit` applies.
            if self.input.len() >= MAX_PAUSED_INPUT_BYTES && self.is_paused {
                return Poll::Pending;
            }
        }
        if self.has_ended {
            let is_over = match self.client.request.blocked {
                Some(_) => !self.client.shared.has_flag(client_flag::PROCEEDS),
                None => self.output.is_empty(),
            };
            return if is_over { Poll::Ready(Event::Closed) } else { Poll::Pending };
        }
        self.stream.poll_read_ready(task).map(|_| Event::Readable)
    }

    /// Whether incoming requests are set aside instead of run.
    fn waits(&self) -> bool {
        self.is_paused || self.behind != Behind::Nothing || self.client.request.blocked.is_some()
    }

    /// Whether its own input has to wait in the worker's line of slow requests.
    fn must_line_up(&self) -> bool {
        self.codec.protocol() == Protocol::Resp && self.worker.must_line_up(&self.input)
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
    fn release(&mut self) -> Turn {
        self.let_go();
        Turn::Again
    }

    /// Ready when the wait of the blocked request is due to end.
    fn poll_timer(&mut self, task: &mut Context<'_>) -> Poll<()> {
        let Some(due) = self.client.request.blocked.as_ref().and_then(Blocked::due) else {
            return Poll::Pending;
        };
        let timer = self.timer.get_or_insert_with(|| Box::pin(tokio::time::sleep_until(due.into())));
        timer.as_mut().poll(task)
    }

    /// Ends the wait of a blocked request, which is due.
    fn give_up_waiting(&mut self) -> Turn {
        self.timer = None;
        if self.client.request.blocked.is_none() {
            return Turn::Done;
        }
        let worker = &self.worker;
        if !blocking::end_due(&worker.state, worker.stats(), &mut self.client, &mut self.output) {
            // Another task is serving the request at this moment: check again soon, unless the reply arrives
            // first.
            let soon = tokio::time::sleep(Duration::from_millis(1));
            self.timer = Some(Box::pin(soon));
            return Turn::Done;
        }
        self.resume()
    }

    /// Sends pending output, then continues with the input set aside unless the connection still waits.
    fn resume(&mut self) -> Turn {
        if let Some(request) = self.client.request.again.take() {
            let rest = std::mem::take(&mut self.input);
            request.as_args().write_request(&mut self.input);
            self.input.extend_from_slice(&rest);
        }
        // The next blocked request must not inherit the deadline.
        if self.client.request.blocked.is_none() {
            self.timer = None;
        }
        let turn = self.send_on();
        if self.waits() || self.input.is_empty() {
            return turn;
        }
        if turn == Turn::AwaitNodes {
            self.after = Turn::Again;
        }
        if turn == Turn::Done { Turn::Again } else { turn }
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
        self.client.request.ticket = None;
        Turn::Close
    }

    /// Ends a connection that has failed.
    fn lose(&mut self) -> Turn {
        self.client.is_lost = true;
        self.kill()
    }

    /// Publishes the connection's figures and accounts for its memory.
    fn account(&mut self) {
        // Its requests have been answered, or wait for something that takes no further memory.
        self.settle_permits();
        self.count_upload();
        let figures = &self.client.shared.figures;
        figures.input.store(self.input.len().saturating_sub(self.codec.parsed()), Ordering::Relaxed);
        figures.input_spare.store(self.input.capacity() - self.input.len(), Ordering::Relaxed);
        figures.output.store(self.output.len(), Ordering::Relaxed);
        // A shared answer keeps all its memory until its last byte is sent.
        let output = self.output.memory().max(self.output.len() + self.output.shared_sent());
        let buffers = memory::taken(self.input.capacity()) + memory::taken(output);
        let bytes = size_of::<Connection>() + size_of::<ClientShared>() + buffers + self.client.memory();
        limits::account(&self.worker.state, self.worker.stats(), &self.client.shared, bytes);
    }

    /// Sends more output, and continues with what had to wait for that.
    fn send_on(&mut self) -> Turn {
        let turn = self.flush();
        // A client that reads replies is not idle.
        self.client.shared.active_ms.store(unix_ms(), Ordering::Relaxed);
        let figures = &self.client.shared.figures;
        figures.output.store(self.output.len(), Ordering::Relaxed);
        if self.output.is_empty() {
            figures.over_soft_limit_since_ms.store(0, Ordering::Relaxed);
            if self.output.free_above(MAX_IDLE_BUFFER_BYTES) {
                self.account();
            } else {
                self.settle_permits();
            }
        }
        if turn == Turn::Done && self.behind == Behind::Output && self.output.is_empty() {
            self.behind = Behind::Nothing;
            // The next requests have waited for their own client to read.
            self.client.stopwatch.restart();
            return Turn::Again;
        }
        turn
    }

    /// Delivers incoming mail.
    fn deliver(&mut self) -> Turn {
        let deadline = |client: &Client| client.request.blocked.as_ref().and_then(Blocked::due);
        let old_deadline = deadline(&self.client);
        mail::open(&self.worker.state, self.worker.stats(), &mut self.client, &mut self.output);
        if self.client.ending == Ending::Now || self.is_over_output_limit(unix_ms()) {
            return self.kill();
        }
        if deadline(&self.client) != old_deadline {
            self.timer = None;
        }
        let turn = self.resume();
        self.account();
        turn
    }
}

/// Opens a connection of the node to itself, over which `client` reaches the keys of all nodes. The node's own pause and
/// the slow log ignore it. The stream does not block.
pub(crate) fn open_internal(batches: &Rc<Batches>, mut client: Client) -> std::io::Result<os::LocalStream> {
    let (stream, served) = os::socket_pair()?;
    stream.set_nonblocking(true)?;
    served.set_nonblocking(true)?;
    let served = os::AsyncLocalStream::from_std(served)?;
    client.is_unpaused = true;
    client.shared.set_flag(client_flag::INTERNAL, true);
    let connection =
        Connection::new(Rc::clone(&batches.worker), Stream::Unix(served), Protocol::Resp, client);
    spawn_local(connection.serve(Rc::clone(batches)));
    Ok(stream)
}

/// Counts bytes that were `sent` to a client while one of its requests was waiting for other nodes.
fn note_sent(worker: &Worker, client: &ClientShared, sent: usize) {
    client.figures.net_out.fetch_add(sent as u64, Ordering::Relaxed);
    worker.stats().output_bytes.add(sent as u64);
    worker.stats().writes.add(1);
}

/// Records that a client is disconnected as it has sent more than `client-query-buffer-limit`.
fn note_too_much(worker: &Worker, client: &ClientShared) {
    worker.stats().input_limit_disconnections.add(1);
    tracing::warn!("closing client {} ({}) that reached max query buffer length", client.id, client.addr);
}

/// Records that a client is disconnected as the process has no memory for its input.
fn note_no_memory(worker: &Worker, client: &ClientShared) {
    worker.stats().evicted_clients.add(1);
    tracing::warn!(
        "closing client {} ({}): its input does not fit into the memory limit",
        client.id,
        client.addr
    );
}
