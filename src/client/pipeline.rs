//! One [`Client`] that all tasks of a thread share. Their requests leave together, and each reply is added to the
//! [`Replies`] of the task that has asked.
//!
//! A task of its own opens the connection when there is a request, and then writes and reads at the same time. At any
//! doubt about which request a reply belongs to, it drops the connection.
//!
//! Invariant: a request is sent at most once, and has a reply or a [`Failure`] within the timeout.

use super::dialer::{Dialer, NO_LOGIN, is_slow};
use super::role::Role;
use super::{Client, ClientError, MAX_IDLE_BUFFER_BYTES, READ_BYTES, memcached, mentions};
use crate::text::error_code::ErrorCode;
use crate::worker::tasks::spawn_local;
use shoal_protocol::resp::FrameScanner;
use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::future::poll_fn;
use std::ops::Range;
use std::pin::{Pin, pin};
use std::rc::{Rc, Weak};
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use std::{fmt, io};
use tokio::io::{AsyncReadExt, AsyncWrite};
use tokio::task::AbortHandle;
use tokio::time::{Instant, Sleep};

/// After a connection that has given no reply, requests fail at once for a time that doubles between these bounds.
const FIRST_BACKOFF: Duration = Duration::from_millis(50);
const MAX_BACKOFF: Duration = Duration::from_secs(1);
/// With so many unsent bytes or unanswered requests, further requests fail at once.
const MAX_UNSENT_BYTES: usize = 256 << 20;
const MAX_WAITING: usize = 1 << 20;

/// Whether no request may be queued behind so many `unsent` bytes.
fn is_too_much(unsent: usize) -> bool {
    unsent > MAX_UNSENT_BYTES || !crate::memory::may_copy(unsent)
}

/// What a connection speaks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Dialect {
    Resp2,
    Resp3,
    /// memcached's classic and meta commands.
    Text,
    /// memcached's binary protocol.
    Binary,
}

/// The form of the reply to a request. Every request must have one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Expect {
    /// So many replies of RESP: one, or those of a transaction.
    Resp(usize),
    /// Items and `END`.
    Values,
    /// Statistics and `END`.
    Stats,
    /// One line, for a classic command without data.
    Line,
    /// One line, for a classic or meta command with data.
    Stored,
    /// The reply to a meta command without data.
    Meta,
    /// One packet of the binary protocol.
    Binary,
}

/// Why a request has no reply.
#[derive(Clone, Debug)]
pub(crate) struct Failure {
    /// False if no byte of the request has been sent.
    pub may_have_run: bool,
    why: Rc<str>,
}

impl Failure {
    pub(crate) fn new(may_have_run: bool, why: impl Into<Rc<str>>) -> Failure {
        Failure { may_have_run, why: why.into() }
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.why)
    }
}

/// The replies that one task waits for, by the numbers that it has given its requests.
#[derive(Default)]
pub(crate) struct Replies {
    bytes: Vec<u8>,
    outcomes: Vec<Option<Result<Range<usize>, Failure>>>,
    /// How many outcomes are `None`.
    missing: usize,
    waker: Option<Waker>,
}

impl Replies {
    /// Waits for the reply with this `number`: the next one, or one that is asked for again.
    pub(crate) fn expect(&mut self, number: usize) {
        match self.outcomes.get_mut(number) {
            Some(outcome) => *outcome = None,
            None => self.outcomes.push(None),
        }
        self.missing += 1;
    }

    /// The outcome of a request; `None` until there is one.
    #[inline]
    pub(crate) fn get(&self, number: usize) -> Option<Result<&[u8], &Failure>> {
        Some(self.outcomes[number].as_ref()?.as_ref().map(|range| &self.bytes[range.clone()]))
    }

    /// Gives a request its outcome, unless it has one.
    #[inline]
    pub(crate) fn set(&mut self, number: usize, outcome: Result<&[u8], Failure>) {
        // The task may have given up, and taken its replies away.
        if self.outcomes.get(number).is_none_or(Option::is_some) {
            return;
        }
        self.outcomes[number] = Some(outcome.and_then(|reply| {
            let (start, room) = (self.bytes.len(), self.bytes.capacity() - self.bytes.len());
            if room < reply.len() && !crate::memory::reserve_replies(&mut self.bytes, reply.len() + 256, true)
            {
                return Err(Failure::new(true, "the replies of the upstream take too much memory"));
            }
            self.bytes.extend_from_slice(reply);
            Ok(start..self.bytes.len())
        }));
        self.missing -= 1;
        if let Some(waker) = self.waker.take_if(|_| self.missing == 0) {
            waker.wake();
        }
    }

    /// Ready once every request has an outcome.
    pub(crate) fn poll(&mut self, task: &Context<'_>) -> Poll<()> {
        if self.missing == 0 {
            return Poll::Ready(());
        }
        self.waker = Some(task.waker().clone());
        Poll::Pending
    }
}

/// A request, and where its reply goes.
pub(crate) struct Voucher {
    pub replies: Rc<RefCell<Replies>>,
    pub number: usize,
    pub expect: Expect,
    /// When its timeout begins.
    pub asked: Instant,
}

/// What a connection is for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    Shared,
    /// Shared reads at a replica. One in a Redis Cluster has to be told not to redirect them.
    ReplicaReads {
        is_cluster: bool,
    },
    /// Requests that may rely on earlier ones, so that they must not go to a new connection unnoticed.
    Private,
}

/// A shared connection. Dropping this closes it.
pub(crate) struct Pipeline(Rc<Shared>);

struct Shared {
    dialer: Rc<Dialer>,
    dialect: Dialect,
    db: usize,
    purpose: Purpose,
    /// The server's count of renewals when the connection was opened.
    renewals: Cell<u64>,
    /// The private connections that were made from this one.
    privates: RefCell<Vec<Weak<Shared>>>,
    queue: RefCell<Queue>,
}

#[derive(Default)]
struct Queue {
    /// The requests without a reply, each with its position among all bytes of requests.
    waiting: VecDeque<(usize, Voucher)>,
    output: Vec<u8>,
    /// The positions of the first byte of `output`, and of the first that is not sent.
    start: usize,
    sent: usize,
    task: Option<AbortHandle>,
    /// Wakes the task for new requests.
    waker: Option<Waker>,
    backoff: Duration,
    /// Until when requests fail at once, and why.
    down: Option<(Instant, Failure)>,
}

impl Pipeline {
    /// A connection that uses database `db`, once it is opened.
    pub(crate) fn new(dialer: &Rc<Dialer>, dialect: Dialect, db: usize, purpose: Purpose) -> Pipeline {
        let (renewals, privates, queue) = Default::default();
        Pipeline(Rc::new(Shared {
            dialer: Rc::clone(dialer),
            dialect,
            db,
            purpose,
            renewals,
            privates,
            queue,
        }))
    }

    /// Another connection to the same server, for requests that block it or change its state.
    pub(crate) fn private(&self) -> Pipeline {
        let private = Pipeline::new(&self.0.dialer, self.0.dialect, self.0.db, Purpose::Private);
        let mut privates = self.0.privates.borrow_mut();
        if privates.len() == privates.capacity() {
            privates.retain(|other| other.strong_count() > 0);
        }
        privates.push(Rc::downgrade(&private.0));
        private
    }

    /// Whether a new connection may reach another server. A shared one is then replaced without being told.
    pub(crate) fn is_outdated(&self) -> bool {
        self.0.is_outdated()
    }

    /// Identifies a private connection for as long as it is open.
    pub(crate) fn connection(&self) -> Option<tokio::task::Id> {
        self.0.queue.borrow().task.as_ref().map(AbortHandle::id)
    }

    /// Queues the request that `write` appends. It leaves once the tasks that are ready now have run.
    #[inline]
    pub(crate) fn send(&self, voucher: Voucher, write: impl FnOnce(&mut Vec<u8>)) {
        let queue = &mut *self.0.queue.borrow_mut();
        let end = queue.start + queue.output.len();
        let Dialer { name, stats, .. } = &*self.0.dialer;
        let refusal = match &queue.down {
            _ if stats.is_down() => Some(Failure::new(false, stats.why_down.lock().as_str())),
            Some((until, failure)) if voucher.asked < *until => Some(failure.clone()),
            _ if is_too_much(end - queue.sent) || queue.waiting.len() > MAX_WAITING => {
                Some(Failure::new(false, format!("{name}: too many requests are waiting")))
            }
            _ => None,
        };
        if let Some(failure) = refusal {
            stats.failed.fetch_add(1, Relaxed);
            return voucher.replies.borrow_mut().set(voucher.number, Err(failure));
        }
        write(&mut queue.output);
        queue.waiting.push_back((end, voucher));
        if let Some(waker) = queue.waker.take() {
            waker.wake();
        } else if queue.task.is_none() {
            queue.task = Some(spawn_local(Rc::clone(&self.0).serve()).abort_handle());
        }
    }

    /// Closes the connection and its private ones. The requests that wait fail for this reason.
    pub(crate) fn close(&self, why: &str) {
        self.0.close(why);
        self.close_privates(why);
    }

    /// Closes only the private ones.
    pub(crate) fn close_privates(&self, why: &str) {
        self.0.privates.borrow().iter().filter_map(Weak::upgrade).for_each(|private| private.close(why));
    }
}

impl Drop for Pipeline {
    fn drop(&mut self) {
        let task = self.0.queue.borrow_mut().task.take();
        task.into_iter().for_each(|task| task.abort());
    }
}

impl Shared {
    async fn serve(self: Rc<Self>) {
        loop {
            let mut reader = Reader::default();
            let ended = match self.connect().await {
                Ok(mut client) => {
                    let mut timer = pin!(tokio::time::sleep_until(Instant::now()));
                    poll_fn(|task| self.step(&mut client, &mut reader, timer.as_mut(), task)).await
                }
                Err(error) => Err(error),
            };
            let Err(error) = ended else { continue };
            if matches!(&error, ClientError::Refused(text) if ErrorCode::of(text) == ErrorCode::NoAuth) {
                // The server has run none of the requests.
                self.queue.borrow_mut().sent = 0;
                let why = if self.dialer.is_sentinel {
                    "the Sentinel wants a login: set upstream-sentinel-auth"
                } else {
                    "the server wants a login: set upstream-auth"
                };
                return self.fail(why, FIRST_BACKOFF);
            }
            let queue = self.queue.borrow();
            // Servers close idle connections, perhaps just as they are needed again. The rest of a request that has been
            // answered early must not go to a new one.
            let is_unsent = queue.waiting.front().is_some_and(|(position, _)| *position == queue.sent);
            let was_well = reader.has_reply && !is_slow(&error);
            if was_well && is_unsent && self.purpose != Purpose::Private {
                continue;
            }
            let backoff = if was_well {
                Duration::ZERO
            } else if self.dialer.is_outage(&error) {
                if self.purpose != Purpose::Private {
                    self.dialer.take_down(self.dialect, &error);
                }
                Duration::ZERO
            } else {
                (queue.backoff * 2).clamp(FIRST_BACKOFF, MAX_BACKOFF)
            };
            drop(queue);
            return self.fail(&error.to_string(), backoff);
        }
    }

    async fn connect(&self) -> Result<Client, ClientError> {
        self.renewals.set(self.dialer.stats.renewals.load(Relaxed));
        let role =
            if matches!(self.purpose, Purpose::ReplicaReads { .. }) { Role::Replica } else { Role::Primary };
        let mut client = self.dialer.open_as(Some(role), self.dialect, self.db).await?;
        if let Purpose::ReplicaReads { is_cluster: true } = self.purpose {
            // If this is refused, so are the reads, which then go to the primary.
            client.call(["READONLY"]).await?;
        }
        Ok(client)
    }

    fn is_outdated(&self) -> bool {
        self.renewals.get() != self.dialer.stats.renewals.load(Relaxed)
    }

    /// Reads and writes what the socket allows, and checks the timeout. The `task` is woken when there is more to do.
    /// Ready without an error if the next request needs a new connection.
    fn step(
        &self,
        client: &mut Client,
        reader: &mut Reader,
        mut timer: Pin<&mut Sleep>,
        task: &mut Context<'_>,
    ) -> Poll<Result<(), ClientError>> {
        let (queue, stats) = (&mut *self.queue.borrow_mut(), &self.dialer.stats);
        while client.try_fill(task)? {
            let (before, asked) =
                (queue.waiting.len(), queue.waiting.front().map(|(_, oldest)| oldest.asked));
            let delivered = reader.deliver(client, queue);
            if queue.waiting.len() < before {
                stats.answered.fetch_add((before - queue.waiting.len()) as u64, Relaxed);
                stats.is_failing.store(false, Relaxed);
                // A request on a private connection may block.
                if let Some(asked) = asked.filter(|_| self.purpose != Purpose::Private) {
                    stats.note_latency(asked.elapsed());
                }
            }
            if std::mem::take(&mut reader.is_demoted) {
                stats.note_demoted();
            }
            delivered?;
        }
        // An outdated connection takes no further request, and is replaced once it has given all its replies.
        let is_ending = self.is_outdated() && reader.has_reply && self.purpose != Purpose::Private;
        match is_ending.then(|| queue.waiting.binary_search_by_key(&queue.sent, |(position, _)| *position)) {
            Some(Ok(0)) => return Poll::Ready(Ok(())),
            Some(Ok(_)) => {}
            _ => queue.write(client, task).map_err(ClientError::Write)?,
        }
        let _ = Pin::new(&mut client.socket).poll_flush(task).map_err(ClientError::Write)?;
        // The timer is moved only when it has fired or is set too late, so most requests do not pay for it.
        while let Some((_, oldest)) = queue.waiting.front()
            && (timer.as_mut().poll(task).is_ready() || timer.deadline() > oldest.asked + client.timeout)
        {
            if oldest.asked + client.timeout <= Instant::now() {
                return Poll::Ready(Err(ClientError::Read(super::timed_out(client.timeout))));
            }
            timer.as_mut().reset(oldest.asked + client.timeout);
        }
        queue.waker.get_or_insert_with(|| task.waker().clone());
        Poll::Pending
    }

    fn close(&self, why: &str) {
        let task = self.queue.borrow_mut().task.take();
        task.into_iter().for_each(|task| task.abort());
        self.fail(why, Duration::ZERO);
    }

    /// Fails the requests that wait, and those that come during the `backoff`.
    fn fail(&self, why: &str, backoff: Duration) {
        let Queue { waiting, sent, .. } = self.queue.take();
        let why: Rc<str> = format!("{}: {why}", self.dialer.name).into();
        if waiting.is_empty() {
            return;
        }
        if self.purpose == Purpose::Private {
            // The cause may be this client's own, such as a command that blocks for too long.
            self.dialer.report(waiting.len(), &why);
            self.dialer.suspect(self.dialect);
        } else {
            self.dialer.count_failures(waiting.len(), &why);
        }
        for (position, voucher) in waiting {
            let failure = Failure::new(position < sent, Rc::clone(&why));
            voucher.replies.borrow_mut().set(voucher.number, Err(failure));
        }
        let down = (!backoff.is_zero()).then(|| (Instant::now() + backoff, Failure::new(false, why)));
        self.queue.replace(Queue { backoff, down, ..Queue::default() });
    }
}

impl Queue {
    /// Sends what the socket takes.
    fn write(&mut self, client: &mut Client, task: &mut Context<'_>) -> io::Result<()> {
        while let unsent @ [_, ..] = &self.output[self.sent - self.start..] {
            match Pin::new(&mut client.socket).poll_write(task, unsent)? {
                Poll::Ready(0) => return Err(io::ErrorKind::WriteZero.into()),
                Poll::Ready(len) => self.sent += len,
                Poll::Pending => break,
            }
        }
        if self.sent - self.start > self.output.len() / 2 {
            self.output.drain(..self.sent - self.start);
            self.start = self.sent;
            if self.output.is_empty() && self.output.capacity() > MAX_IDLE_BUFFER_BYTES {
                self.output = Vec::new();
            }
        }
        Ok(())
    }
}

/// Whether a server says with this `reply` that it runs nothing without a login.
fn wants_login(reply: &[u8], expect: Expect) -> bool {
    const REFUSALS: [&[u8]; 4] = [
        b"-NOAUTH Authentication required",
        b"-ERR Protocol error: unauthenticated",
        b"CLIENT_ERROR unauthenticated",
        b"CLIENT_ERROR authentication failure",
    ];
    if expect == Expect::Binary {
        return memcached::status(reply) == memcached::AUTH_ERROR;
    }
    REFUSALS.iter().any(|refusal| reply.starts_with(refusal))
}

/// Finds the ends of the replies on one connection.
#[derive(Default)]
struct Reader {
    has_reply: bool,
    /// Whether a reply has been no error, so that the server wants no login.
    is_admitted: bool,
    /// Whether the server has just refused a write because it is a replica.
    is_demoted: bool,
    scanner: FrameScanner,
    /// The bytes of the next reply that are whole frames or items, and the number of those frames.
    scanned: usize,
    frames: usize,
}

impl Reader {
    /// Hands the complete replies in the input to those who wait for them.
    fn deliver(&mut self, client: &mut Client, queue: &mut Queue) -> Result<(), ClientError> {
        let mut input = client.input();
        while !input.is_empty() {
            let asked = queue.waiting.front().filter(|(position, _)| *position < queue.sent);
            let (_, voucher) =
                asked.ok_or_else(|| ClientError::Garbled("more than it was asked for".into()))?;
            let Some(len) = self.reply_len(input, voucher.expect)? else { break };
            let reply;
            (reply, input) = input.split_at(len);
            if !self.is_admitted {
                if wants_login(reply, voucher.expect) {
                    return Err(ClientError::Refused(NO_LOGIN.to_vec()));
                }
                self.is_admitted = reply[0] != b'-' && !memcached::is_error(reply);
            }
            // After these errors, the server takes the data for further requests.
            if voucher.expect == Expect::Stored
                && (reply.starts_with(b"ERROR") || reply.starts_with(b"CLIENT_ERROR bad"))
            {
                return Err(ClientError::Refused(reply.trim_ascii_end().to_vec()));
            }
            voucher.replies.borrow_mut().set(voucher.number, Ok(reply));
            queue.waiting.pop_front();
            (self.has_reply, self.scanned, self.frames) = (true, 0, 0);
        }
        if !crate::memory::may_copy(input.len()) {
            return Err(ClientError::Garbled("a reply that takes too much memory".into()));
        }
        client.consume(client.input().len() - input.len());
        Ok(())
    }

    #[inline]
    fn reply_len(&mut self, input: &[u8], expect: Expect) -> Result<Option<usize>, ClientError> {
        match expect {
            Expect::Resp(frames) => {
                while self.frames < frames {
                    let scanned = self.scanner.scan(&input[self.scanned..]);
                    let Some(len) = scanned.map_err(|error| ClientError::Garbled(error.to_string()))? else {
                        return Ok(None);
                    };
                    match input[self.scanned] {
                        b'>' => return Err(ClientError::Garbled("a message in place of a reply".into())),
                        // The errors of scripts and of EXEC have the code in the middle.
                        b'-' => self.is_demoted |= mentions(&input[self.scanned..][..len], "READONLY "),
                        _ => {}
                    }
                    (self.scanned, self.frames) = (self.scanned + len, self.frames + 1);
                }
                Ok(Some(self.scanned))
            }
            Expect::Values => memcached::values_len(input, &mut self.scanned),
            Expect::Stats => memcached::stats_len(input),
            Expect::Line => memcached::line_len(input, |word| {
                matches!(word, b"DELETED" | b"NOT_FOUND" | b"TOUCHED" | b"OK" | b"VERSION")
                    || word.iter().all(u8::is_ascii_digit)
            }),
            Expect::Stored => memcached::line_len(input, |word| {
                matches!(
                    word,
                    b"STORED"
                        | b"NOT_STORED"
                        | b"EXISTS"
                        | b"NOT_FOUND"
                        | b"HD"
                        | b"OK"
                        | b"NS"
                        | b"EX"
                        | b"NF"
                )
            }),
            Expect::Meta => memcached::line_len(input, |word| {
                matches!(word, b"VA" | b"HD" | b"OK" | b"EN" | b"NF" | b"NS" | b"EX" | b"ME")
            }),
            Expect::Binary => memcached::binary_len(input),
        }
    }
}

impl Client {
    /// Adds to the input what has arrived; false if there is nothing, in which case the `task` is woken later.
    fn try_fill(&mut self, task: &mut Context<'_>) -> Result<bool, ClientError> {
        if self.input.capacity() - self.input.len() < READ_BYTES / 4 {
            self.input.reserve(READ_BYTES);
        }
        match pin!(self.socket.read_buf(&mut self.input)).poll(task).map_err(ClientError::Read)? {
            Poll::Ready(0) => Err(super::closed()),
            polled => Ok(polled.is_ready()),
        }
    }
}
