//! Requests that one task sends to the servers of a pool, and their replies.
//!
//! In a Redis Cluster or behind Sentinels, a request is sent again until the timeout if it has been redirected, has been refused for the
//! moment, could not be sent, or only reads.
//!
//! Invariant: a write that may have run is never sent again.

use super::pool::{Pool, Target};
use super::slots::{MESSAGES, REFRESH_INTERVAL, Slots};
use super::{discovery, replicas};
use crate::client::Info;
use crate::client::pipeline::{Dialect, Expect, Failure, Pipeline, Replies, Voucher};
use crate::client::redirection::{ASKING, Redirection};
use crate::text::error_code::ErrorCode;
use shoal_protocol::resp::{Reply, frame_len};
use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::future::poll_fn;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;
use tokio::time::{Instant, sleep_until, timeout_at};

/// How long a node of a cluster may be silent before the others are asked whether it has been replaced.
const PATIENCE: Duration = Duration::from_millis(200);
/// After so many redirections in a row, the nodes disagree, and the next one is followed after a pause.
const QUICK_ROUNDS: usize = 4;
/// The errors with which a node refuses a request that it may soon take.
const PASSING_ERRORS: [&[u8]; 4] =
    [b"-TRYAGAIN Multiple keys", b"-CLUSTERDOWN The cluster is", b"-CLUSTERDOWN Hash slot", b"-LOADING "];

/// What a request does, which decides whether it may be sent again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Effect {
    Reads,
    Writes,
    /// It writes, and chooses its own errors. So it is redirected only to nodes that are known.
    Script,
}

/// A request for a slot.
struct Routed {
    number: usize,
    slot: u16,
    expect: Expect,
    effect: Effect,
    /// Its part of [`Exchange::requests`].
    bytes: Range<usize>,
    /// Where it was last sent.
    node: usize,
}

/// What is to be done about a request for a slot.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Next {
    Nothing,
    /// It goes to this node, after ASKING if this says so.
    Redirect(usize, bool),
    /// It is sent again after a pause.
    Retry,
}

/// Connections to the servers of a pool that only one client uses.
pub(super) struct Private {
    pool: Rc<Pool>,
    dialect: Dialect,
    /// By the places of their servers.
    pipelines: RefCell<HashMap<usize, Pipeline>>,
}

/// Some requests, numbered from 0, and their replies.
pub(crate) struct Exchange {
    pool: Rc<Pool>,
    dialect: Dialect,
    /// The connections to use in place of the pool's, and how long a request may block on them.
    private: Option<(Rc<Private>, Duration)>,
    len: usize,
    last_server: Cell<usize>,
    /// When the first request that is not finished was sent.
    began: Option<Instant>,
    /// The replies are in `arriving` while `began` is set, and else in `arrived`.
    arriving: Rc<RefCell<Replies>>,
    arrived: Replies,
    routed: Vec<Routed>,
    /// Whether the `routed` requests are unsent, for want of a map of the slots.
    is_held: bool,
    /// The reads that have gone to replicas: their numbers, targets and parts of `requests`. `None` if none may.
    at_replicas: Option<Vec<(usize, Target, Range<usize>)>>,
    /// The requests that any server of a pool may take: their numbers, replies and parts of `requests`.
    unbound: Vec<(usize, Expect, Range<usize>)>,
    requests: Vec<u8>,
}

impl Exchange {
    pub(crate) fn new(pool: Rc<Pool>, dialect: Dialect) -> Exchange {
        let (arriving, arrived) = Default::default();
        Exchange {
            pool,
            dialect,
            private: None,
            len: 0,
            last_server: Cell::new(0),
            began: None,
            arriving,
            arrived,
            routed: Vec::new(),
            is_held: false,
            at_replicas: None,
            unbound: Vec::new(),
            requests: Vec::new(),
        }
    }

    /// Lets replicas answer. All requests must be single reads of RESP, as they may run in any order.
    pub(super) fn allow_replicas(&mut self) {
        self.at_replicas = Some(Vec::new());
    }

    /// An empty exchange over the same connections.
    pub(super) fn another(&self) -> Exchange {
        Exchange { private: self.private.clone(), ..Exchange::new(Rc::clone(&self.pool), self.dialect) }
    }

    /// An empty exchange over a client's `own` connections, which are replaced unless they fit. Its requests may take
    /// some `extra_time`.
    pub(super) fn private(&self, own: &mut Option<Rc<Private>>, extra_time: Duration) -> Exchange {
        let (pool, dialect) = (Rc::clone(&self.pool), self.dialect);
        own.take_if(|own| !Rc::ptr_eq(&own.pool, &pool) || own.dialect != dialect);
        let own =
            own.get_or_insert_with(|| Rc::new(Private { pool, dialect, pipelines: RefCell::default() }));
        own.pipelines.borrow_mut().retain(|_, pipeline| !pipeline.is_outdated());
        Exchange { private: Some((Rc::clone(own), extra_time)), ..self.another() }
    }

    /// Identifies the private connection to a `server`, if one is open.
    pub(super) fn connection(&self, server: usize) -> Option<tokio::task::Id> {
        self.private.as_ref()?.0.pipelines.borrow().get(&server)?.connection()
    }

    /// The server to which a request was last sent.
    pub(super) fn last_server(&self) -> usize {
        self.last_server.get()
    }

    pub(super) fn pool(&self) -> &Rc<Pool> {
        &self.pool
    }

    pub(super) fn dialect(&self) -> Dialect {
        self.dialect
    }

    /// Where a request for `key` goes that has this `effect`.
    #[inline]
    pub(super) fn place(&self, key: &[u8], effect: Effect) -> Target {
        if effect == Effect::Reads { self.pool.place(key) } else { self.pool.place_change(key, self.dialect) }
    }

    /// The number that the next request gets.
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    /// Sends the request that `write` appends, and returns its number.
    #[inline]
    pub(crate) fn send(
        &mut self,
        to: &Target,
        expect: Expect,
        effect: Effect,
        write: impl FnOnce(&mut Vec<u8>),
    ) -> usize {
        let (number, asked) = self.begin_request();
        if let Some(reads) = &mut self.at_replicas
            && let Some(replica) = replicas::choose(&self.pool, *to)
        {
            let start = self.requests.len();
            write(&mut self.requests);
            reads.push((number, *to, start..self.requests.len()));
            self.pool.server(replica).replica_pipelines[self.dialect as usize]
                .send(self.voucher(number, expect, asked), |out| {
                    out.extend_from_slice(&self.requests[start..])
                });
        } else {
            self.send_to_primary(number, *to, expect, effect, asked, write);
        }
        number
    }

    /// The number of a new request, and when its timeout begins.
    #[inline]
    fn begin_request(&mut self) -> (usize, Instant) {
        let asked = *self.began.get_or_insert_with(|| {
            self.arriving.replace(std::mem::take(&mut self.arrived));
            Instant::now()
        });
        self.len += 1;
        (self.len - 1, asked)
    }

    /// Sends a command that only this `replica` can answer.
    pub(super) fn ask_replica(&mut self, replica: usize, words: &[&[u8]]) -> usize {
        let (number, asked) = self.begin_request();
        let pipeline = &self.pool.server(replica).replica_pipelines[self.dialect as usize];
        pipeline.send(self.voucher(number, Expect::Resp(1), asked), |out| write_request(out, words));
        number
    }

    #[inline]
    fn send_to_primary(
        &mut self,
        number: usize,
        to: Target,
        expect: Expect,
        effect: Effect,
        asked: Instant,
        write: impl FnOnce(&mut Vec<u8>),
    ) {
        match to {
            Target::Server(server) => self.queue(server, number, expect, asked, write),
            Target::Slot(slot) => {
                let (start, node) = (self.requests.len(), self.slots().owner(slot));
                write(&mut self.requests);
                self.is_held |= !self.slots().is_known();
                if self.is_held {
                    let mut arriving = self.arriving.borrow_mut();
                    arriving.expect(number);
                    arriving.set(number, Err(Failure::new(false, "the slots are not known")));
                } else {
                    self.queue(node, number, expect, asked, |out| {
                        out.extend_from_slice(&self.requests[start..])
                    });
                }
                self.routed.push(Routed {
                    number,
                    slot,
                    expect,
                    effect,
                    bytes: start..self.requests.len(),
                    node,
                });
            }
        }
    }

    /// [`Exchange::send`] to the first server of a pool that can be reached, or else to the node that has the [messages](MESSAGES).
    pub(super) fn send_to_any(
        &mut self,
        expect: Expect,
        effect: Effect,
        write: impl Fn(&mut Vec<u8>),
    ) -> usize {
        if self.pool.slots.is_some() {
            self.pool.has_published.set(true);
            // Under Sentinels it has the slot of all keys, so that it overtakes no retry of a write.
            let slot = if self.pool.is_cluster() { MESSAGES } else { 0 };
            return self.send(&Target::Slot(slot), expect, effect, write);
        }
        if self.pool.has_several() {
            let start = self.requests.len();
            write(&mut self.requests);
            self.unbound.push((self.len, expect, start..self.requests.len()));
        }
        self.send(&self.pool.any_server(), expect, effect, write)
    }

    /// [`Exchange::send`] for one command of RESP.
    pub(crate) fn command(&mut self, to: &Target, effect: Effect, words: &[&[u8]]) -> usize {
        self.send(to, Expect::Resp(1), effect, |out| write_request(out, words))
    }

    /// Waits until every request has a reply or has failed, which takes at most the timeout, and once more for each
    /// server that stands in for another.
    pub(crate) async fn finish(&mut self) {
        if let Some(reads) = self.at_replicas.take_if(|reads| !reads.is_empty()) {
            self.arrival().await;
            self.repeat_at_primaries(reads);
        }
        if !self.unbound.is_empty() {
            Box::pin(self.try_other_servers()).await;
        }
        if let Some(began) = self.began.filter(|_| !self.routed.is_empty()) {
            Box::pin(self.follow(began + self.pool.settings().timeout)).await;
            self.routed.clear();
            self.requests.clear();
        }
        self.finish_as_sent().await;
    }

    /// Offers the unbound requests that could not be sent to each server in turn. One that is known to fail refuses at once.
    async fn try_other_servers(&mut self) {
        let mut unsent = std::mem::take(&mut self.unbound);
        for server in 0..self.pool.settings().servers.len() {
            self.arrival().await;
            unsent.retain(|(number, ..)| matches!(self.arriving.borrow().get(*number), Some(Err(failure)) if !failure.may_have_run));
            if unsent.is_empty() {
                return;
            }
            for (number, expect, bytes) in &unsent {
                self.queue(server, *number, *expect, Instant::now(), |out| {
                    out.extend_from_slice(&self.requests[bytes.clone()])
                });
            }
        }
    }

    /// Sends again those `reads` that a replica has failed or refused.
    fn repeat_at_primaries(&mut self, reads: Vec<(usize, Target, Range<usize>)>) {
        for (number, to, bytes) in reads {
            if !matches!(self.arriving.borrow().get(number), Some(Ok(reply)) if reply[0] != b'-') {
                let (request, now) = (self.requests[bytes].to_vec(), *self.began.insert(Instant::now()));
                self.send_to_primary(number, to, Expect::Resp(1), Effect::Reads, now, |out| {
                    out.extend(request)
                });
            }
        }
    }

    /// [`Exchange::finish`] without sending anything again.
    pub(super) async fn finish_as_sent(&mut self) {
        self.arrival().await;
        if self.began.take().is_some() {
            self.arrived = self.arriving.take();
            // A reply that comes too late must not be taken for that of a later request.
            if Rc::strong_count(&self.arriving) > 1 {
                self.arriving = Rc::default();
            }
        }
    }

    /// The outcome of a request that is finished. An error of the server is a reply.
    #[inline]
    pub(crate) fn reply(&self, number: usize) -> Result<&[u8], &Failure> {
        self.arrived.get(number).expect("the exchange is finished")
    }

    /// [`Exchange::reply`] as a value of RESP; null if it cannot be decoded.
    pub(super) fn decoded(&self, number: usize) -> Result<Reply, &Failure> {
        Ok(Reply::decode(self.reply(number)?).ok().flatten().map_or(Reply::Null, |(reply, _)| reply))
    }

    /// The reply to INFO; empty if there is none.
    pub(super) fn info(&self, number: usize) -> Info {
        Info(self.decoded(number).ok().as_ref().and_then(discovery::text).unwrap_or_default().into())
    }

    /// Forgets all requests and replies.
    pub(crate) fn clear(&mut self) {
        *self = self.another();
    }

    fn slots(&self) -> &Slots {
        self.pool.slots.as_ref().expect("only a cluster has slots")
    }

    #[inline]
    fn queue(
        &self,
        server: usize,
        number: usize,
        expect: Expect,
        asked: Instant,
        write: impl FnOnce(&mut Vec<u8>),
    ) {
        let voucher = self.voucher(number, expect, asked);
        self.last_server.set(server);
        let shared = &self.pool.server(server).pipelines[self.dialect as usize];
        let Some((private, extra_time)) = &self.private else { return shared.send(voucher, write) };
        let mut pipelines = private.pipelines.borrow_mut();
        let own = pipelines.entry(server).or_insert_with(|| shared.private());
        own.send(Voucher { asked: asked + *extra_time, ..voucher }, write);
    }

    #[inline]
    fn voucher(&self, number: usize, expect: Expect, asked: Instant) -> Voucher {
        self.arriving.borrow_mut().expect(number);
        Voucher { replies: Rc::clone(&self.arriving), number, expect, asked }
    }

    async fn arrival(&self) {
        poll_fn(|task| self.arriving.borrow_mut().poll(task)).await;
    }

    /// Sends the requests for slots again as often as they need it, `until` the time is up.
    async fn follow(&mut self, until: Instant) {
        if std::mem::take(&mut self.is_held) {
            if let Err(failure) = self.slots().first_map(&self.pool, until).await {
                let mut arriving = self.arriving.borrow_mut();
                for request in &self.routed {
                    arriving.expect(request.number);
                    arriving.set(request.number, Err(failure.clone()));
                }
                return;
            }
            self.send_again(vec![Next::Retry; self.routed.len()]);
        }
        for round in 0.. {
            if self.private.as_ref().is_some_and(|(_, extra_time)| !extra_time.is_zero()) {
                self.arrival().await;
            }
            while timeout_at(until.min(Instant::now() + PATIENCE), self.arrival()).await.is_err() {
                self.slots().refresh(&self.pool);
                if Instant::now() >= until {
                    return self.give_up();
                }
            }
            if self.routed.iter().all(|request| self.next(request) == Next::Nothing) {
                return;
            }
            self.slots().refresh(&self.pool);
            let steps = self.next_steps();
            if steps.iter().all(|step| *step == Next::Nothing) {
                return;
            }
            if round >= QUICK_ROUNDS || steps.contains(&Next::Retry) {
                let resumed = Instant::now() + REFRESH_INTERVAL;
                if resumed >= until {
                    return;
                }
                sleep_until(resumed).await;
            }
            self.send_again(steps);
        }
    }

    /// What is to be done about each request for a slot.
    fn next_steps(&self) -> Vec<Next> {
        let mut steps: Vec<Next> = self.routed.iter().map(|request| self.next(request)).collect();
        // The slots for which a later request has run, and whether any of those writes.
        let mut overtaken: HashMap<u16, bool> = HashMap::new();
        for (request, step) in self.routed.iter().zip(&mut steps).rev() {
            let writes = request.effect != Effect::Reads;
            if *step == Next::Retry && overtaken.get(&request.slot).is_some_and(|later| *later || writes) {
                *step = Next::Nothing;
            } else if *step == Next::Nothing {
                *overtaken.entry(request.slot).or_default() |= writes;
            }
        }
        steps
    }

    fn next(&self, request: &Routed) -> Next {
        let arriving = self.arriving.borrow();
        let mut rest = match arriving.get(request.number) {
            Some(Ok(replies)) => replies,
            Some(Err(failure)) if !failure.may_have_run || request.effect == Effect::Reads => {
                // Clients wait for a failover once, and not with each request while none comes.
                let owner = self.pool.server(self.slots().owner(request.slot));
                let is_lost = owner.dialer.stats.has_failed_for(self.pool.settings().timeout);
                return if is_lost { Next::Nothing } else { Next::Retry };
            }
            _ => return Next::Nothing,
        };
        // A transaction is refused at any of its commands.
        while rest.first() != Some(&b'-') {
            match (request.expect != Expect::Resp(1)).then(|| frame_len(rest)) {
                Some(Ok(Some(len))) => rest = &rest[len..],
                _ => return Next::Nothing,
            }
        }
        let is_demoted =
            request.effect != Effect::Script && ErrorCode::of_reply(rest) == Some(ErrorCode::ReadOnly);
        if is_demoted || PASSING_ERRORS.iter().any(|error| rest.starts_with(error)) {
            return Next::Retry;
        }
        let text = &rest[1..memchr::memchr(b'\r', rest).unwrap_or(rest.len())];
        let redirection = Redirection::parse(text, request.slot, &self.pool.server(request.node).address);
        let Some(Redirection { to, is_ask }) = redirection else { return Next::Nothing };
        let node = if request.effect == Effect::Script { self.pool.find(&to) } else { self.pool.admit(&to) };
        node.map_or(Next::Retry, |node| Next::Redirect(node, is_ask))
    }

    fn send_again(&mut self, steps: Vec<Next>) {
        let (now, mut routed) = (Instant::now(), std::mem::take(&mut self.routed));
        for (request, step) in routed.iter_mut().zip(steps) {
            match step {
                Next::Nothing => continue,
                Next::Retry => request.node = self.slots().owner(request.slot),
                Next::Redirect(node, false) => {
                    request.node = node;
                    self.slots().moved(request.slot, node);
                }
                Next::Redirect(node, true) => {
                    request.node = node;
                    self.another().command(&Target::Server(node), Effect::Reads, &[ASKING]);
                }
            }
            let write = |out: &mut Vec<u8>| out.extend_from_slice(&self.requests[request.bytes.clone()]);
            self.queue(request.node, request.number, request.expect, now, write);
        }
        self.routed = routed;
    }

    /// Fails the requests that have no reply yet.
    fn give_up(&self) {
        let (mut arriving, timeout) = (self.arriving.borrow_mut(), self.pool.settings().timeout);
        for request in &self.routed {
            let address = &self.pool.server(request.node).address;
            let failure = Failure::new(true, format!("upstream {address}: no answer for {timeout:?}"));
            arriving.set(request.number, Err(failure));
        }
    }
}

/// Whether a node of a cluster says with this `reply` that the request is for another node, or for later.
pub(super) fn is_deflection(reply: &[u8]) -> bool {
    PASSING_ERRORS.iter().any(|error| reply.starts_with(error))
        || reply.strip_prefix(b"-").is_some_and(Redirection::is_like)
}

/// Appends a request of RESP.
pub(crate) fn write_request(out: &mut Vec<u8>, words: &[&[u8]]) {
    let header = |out: &mut Vec<u8>, kind: u8, len: usize| {
        out.push(kind);
        out.extend_from_slice(itoa::Buffer::new().format(len).as_bytes());
        out.extend_from_slice(b"\r\n");
    };
    header(out, b'*', words.len());
    for word in words {
        header(out, b'$', word.len());
        out.extend_from_slice(word);
        out.extend_from_slice(b"\r\n");
    }
}
