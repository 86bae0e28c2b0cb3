//! A subscriber's connection to one server. When that breaks, a new one subscribes again. Only then is the client
//! disconnected for the gap: while the server is away, its new subscriptions would be refused, and libraries do not try again.
//!
//! Invariant: of a subscriber's links to members of a pool that share their messages, one listens. The others are spare.

use super::Relay;
use super::identity::Identity;
use crate::client::dialer::Dialer;
use crate::client::{Client, ClientError, timed_out};
use crate::command::pubsub::words;
use crate::engine::client::subscriptions::Topic;
use crate::memory::{self, For};
use crate::state::pubsub::Kind;
use crate::upstream::Dialect;
use crate::upstream::discovery::items;
use shoal_protocol::resp::Reply;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::{Rc, Weak};
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout_at};

const RECONNECT_DELAY: Duration = Duration::from_millis(250);
/// How often the server gets a PING, and the subscriptions that it has refused.
const HEARTBEAT: Duration = Duration::from_secs(2);
/// A Redis takes strings of up to 512 MB.
const MAX_MESSAGE_BYTES: usize = 513 << 20;

enum Request {
    Subscribe(Topic),
    Unsubscribe(Topic),
    Ping,
}

impl Request {
    /// Its words, with which a confirmation begins, too.
    fn words(&self) -> Vec<&[u8]> {
        match self {
            Request::Subscribe((kind, name)) => vec![words(*kind).0.as_bytes(), name],
            Request::Unsubscribe((kind, name)) => vec![words(*kind).1.as_bytes(), name],
            Request::Ping => vec![b"ping"],
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Connecting,
    Listening,
    /// It has no connection, as another link gets its server's messages.
    Spare,
    Ended,
}

pub(super) struct Link {
    phase: Cell<Phase>,
    /// That of the server that it has last reached.
    identity: RefCell<Identity>,
    /// That of the latest settings.
    dialer: RefCell<Rc<Dialer>>,
    wanted: RefCell<BTreeSet<Topic>>,
    /// Those of them that the server has refused or ended, and why.
    refused: RefCell<BTreeMap<Topic, String>>,
    /// The requests without an answer, and how many of them are sent.
    requests: RefCell<VecDeque<Request>>,
    sent: Cell<usize>,
    /// Why the server has last failed, unless it has answered since.
    failure: RefCell<Option<String>>,
    /// Wake its task, and the client that waits for answers.
    asked: Notify,
    answered: Notify,
}

impl Link {
    pub(super) fn new(dialer: &Rc<Dialer>) -> Link {
        let (wanted, refused, requests, sent, failure, asked, answered) = Default::default();
        Link {
            phase: Cell::new(Phase::Connecting),
            identity: RefCell::default(),
            dialer: RefCell::new(Rc::clone(dialer)),
            wanted,
            refused,
            requests,
            sent,
            failure,
            asked,
            answered,
        }
    }

    pub(super) fn add(&self, topic: &Topic, dialer: &Rc<Dialer>) {
        self.dialer.replace(Rc::clone(dialer));
        if self.wanted.borrow_mut().insert(topic.clone()) {
            self.ask(Request::Subscribe(topic.clone()));
        }
    }

    pub(super) fn remove(&self, topic: &Topic) {
        if self.wanted.borrow_mut().remove(topic) && self.refused.borrow_mut().remove(topic).is_none() {
            self.ask(Request::Unsubscribe(topic.clone()));
        }
    }

    pub(super) fn has(&self, topic: &Topic) -> bool {
        self.wanted.borrow().contains(topic)
    }

    pub(super) fn is_used(&self) -> bool {
        !self.wanted.borrow().is_empty()
    }

    pub(super) fn is_spare(&self) -> bool {
        self.phase.get() == Phase::Spare
    }

    /// Whether answers of the server are to be expected.
    pub(super) fn is_waiting(&self) -> bool {
        matches!(self.phase.get(), Phase::Connecting | Phase::Listening)
            && !self.requests.borrow().is_empty()
            && self.failure().is_none()
    }

    /// Releases the client that waits for answers, as the task has ended.
    pub(super) fn end(&self) {
        self.phase.set(Phase::Ended);
        self.answered.notify_waiters();
    }

    pub(super) fn refusal(&self, topic: &Topic) -> Option<String> {
        self.refused.borrow().get(topic).cloned()
    }

    pub(super) fn failure(&self) -> Option<String> {
        let stats = &self.dialer.borrow().stats;
        self.failure.borrow().clone().or_else(|| stats.is_down().then(|| stats.why_down.lock().clone()))
    }

    /// Waits until the server has answered all requests, or has failed.
    pub(super) async fn await_answers(&self, began: Instant, timeout: Duration) {
        while self.is_waiting() {
            if timeout_at(began + timeout, self.answered.notified()).await.is_err() {
                self.fail(&ClientError::Read(timed_out(timeout)));
            }
        }
    }

    /// Keeps the subscriptions up, and passes their messages to the `relay`.
    pub(super) async fn run(self: Rc<Self>, relay: Weak<Relay>) {
        loop {
            let (dialer, began) = (Rc::clone(&self.dialer.borrow()), Instant::now());
            let rests = dialer.stats.is_down() || self.is_spare() && self.is_covered(&relay);
            if !rests {
                self.phase.set(Phase::Connecting);
                let ended = self.converse(&dialer, &relay).await;
                self.phase.set(ended.inspect_err(|error| self.fail(error)).unwrap_or(Phase::Connecting));
                self.answered.notify_waiters();
            }
            // The first answer on the next connection ends the failure, so there must be a request.
            let wanted =
                self.wanted.borrow().iter().cloned().map(Request::Subscribe).chain([Request::Ping]).collect();
            self.requests.replace(wanted);
            self.refused.take();
            self.sent.set(0);
            sleep(RECONNECT_DELAY.saturating_sub(began.elapsed())).await;
        }
    }

    fn ask(&self, request: Request) {
        self.requests.borrow_mut().push_back(request);
        self.asked.notify_one();
    }

    fn fail(&self, error: &ClientError) {
        let dialer = self.dialer.borrow();
        let why = format!("{}: {error}", dialer.name);
        dialer.report(1, &why);
        dialer.suspect(Dialect::Resp2);
        self.failure.replace(Some(why));
        self.answered.notify_waiters();
    }

    /// Whether another link gets the messages of its server.
    fn is_covered(&self, relay: &Weak<Relay>) -> bool {
        let covers = |other: &Rc<Link>| {
            !std::ptr::eq(&**other, self)
                && other.phase.get() == Phase::Listening
                && other.identity.borrow().shares_messages(&self.identity.borrow())
        };
        relay.upgrade().is_some_and(|relay| relay.is_pooled() && relay.links().iter().any(covers))
    }

    /// Whether the address leads to another server after a READONLY, which it has not yet `settled`. A new connection loses
    /// messages, so the old one stays while the server is the same.
    async fn is_replaced(&self, settled: &mut u64) -> bool {
        let dialer = Rc::clone(&self.dialer.borrow());
        let renewals = dialer.stats.renewals.load(Relaxed);
        if renewals == *settled {
            return false;
        }
        let Ok(mut client) = dialer.open(Dialect::Resp2, 0).await else { return false };
        let Ok(present) = Identity::ask(&mut client, false).await else { return false };
        // The address may move some time after the demotion.
        if !present.is_replica {
            *settled = renewals;
        }
        !present.is_same_process(&self.identity.borrow())
    }

    /// Asks a server that was loading or busy again; true if another link then turns out to get its messages.
    async fn turns_out_covered(&self, dialer: &Dialer, relay: &Weak<Relay>) -> bool {
        if !self.identity.borrow().is_provisional {
            return false;
        }
        let Ok(mut client) = dialer.open(Dialect::Resp2, 0).await else { return false };
        let Ok(present) = Identity::ask(&mut client, true).await else { return false };
        self.identity.replace(present);
        self.is_covered(relay)
    }

    /// Serves one connection, and returns the phase after it.
    async fn converse(&self, dialer: &Dialer, relay: &Weak<Relay>) -> Result<Phase, ClientError> {
        let mut renewals = dialer.stats.renewals.load(Relaxed);
        let mut client = dialer.open(Dialect::Resp2, 0).await?;
        let is_pooled = relay.upgrade().is_some_and(|relay| relay.is_pooled());
        self.identity.replace(Identity::ask(&mut client, is_pooled).await?);
        if self.is_covered(relay) {
            self.failure.take();
            return Ok(Phase::Spare);
        }
        self.phase.set(Phase::Listening);
        // A new connection loses messages, so a busy server gets more time than for a request.
        client.timeout += HEARTBEAT * 2;
        client.max_reply_bytes = MAX_MESSAGE_BYTES.min(memory::room(For::Request(0)));
        let (mut heard, mut beaten) = (Instant::now(), Instant::now());
        loop {
            if beaten.elapsed() >= HEARTBEAT {
                if self.is_replaced(&mut renewals).await {
                    return Ok(Phase::Connecting);
                }
                if self.turns_out_covered(dialer, relay).await {
                    return Ok(Phase::Spare);
                }
                beaten = Instant::now();
                self.refused.take().into_keys().for_each(|topic| self.ask(Request::Subscribe(topic)));
                self.ask(Request::Ping);
            }
            self.send(&mut client).await?;
            tokio::select! {
                biased;
                reply = timeout_at(beaten + HEARTBEAT, client.receive()) => match reply {
                    Ok(reply) => {
                        heard = Instant::now();
                        self.take(&reply?, relay);
                    }
                    Err(_) if heard.elapsed() > client.timeout => {
                        return Err(ClientError::Read(timed_out(client.timeout)));
                    }
                    Err(_) => {}
                },
                () = self.asked.notified() => {}
            }
            // A flood of messages must leave the client's task time to send them.
            tokio::task::coop::consume_budget().await;
        }
    }

    async fn send(&self, client: &mut Client) -> Result<(), ClientError> {
        let first = self.sent.replace(self.requests.borrow().len());
        self.requests.borrow().range(first..).for_each(|request| client.queue(request.words()));
        if first < self.sent.get() { client.send().await } else { Ok(()) }
    }

    /// Acts on a message or an answer.
    fn take(&self, reply: &Reply, relay: &Weak<Relay>) {
        // Messages avoid a failing server, so no request may come that would show its return.
        if self.failure.take().is_some() && !matches!(reply, Reply::Error(_)) {
            self.dialer.borrow().stats.is_failing.store(false, Relaxed);
        }
        let words: Vec<&[u8]> = items(reply)
            .iter()
            .map_while(|it| if let Reply::Bulk(word) = it { Some(&word[..]) } else { None })
            .collect();
        let topic = match words[..] {
            [b"message", name, _] => (Kind::Channel, name.into()),
            [b"pmessage", name, _, _] => (Kind::Pattern, name.into()),
            [b"smessage", name, _] => (Kind::Shard, name.into()),
            // A node of a cluster ends the subscriptions of a slot that it gives away.
            [b"sunsubscribe", name]
                if self.requests.borrow().front().is_none_or(|next| next.words() != words) =>
            {
                return self.note_refusal((Kind::Shard, name.into()), "the channel has moved");
            }
            _ => return self.take_answer(reply, relay),
        };
        relay.upgrade().into_iter().for_each(|relay| relay.deliver(self, &topic, &words));
    }

    fn take_answer(&self, reply: &Reply, relay: &Weak<Relay>) {
        let Some(sent) = self.sent.get().checked_sub(1) else { return };
        self.sent.set(sent);
        let request = self.requests.borrow_mut().pop_front();
        match (request, reply, relay.upgrade()) {
            (Some(Request::Subscribe(topic)), Reply::Error(text), _) => {
                self.note_refusal(topic, ClientError::Refused(text.clone()));
            }
            (Some(Request::Subscribe(topic)), _, Some(relay)) => relay.note_subscribed(self, &topic),
            _ => {}
        }
        self.answered.notify_waiters();
    }

    fn note_refusal(&self, topic: Topic, why: impl std::fmt::Display) {
        if self.has(&topic) {
            self.refused.borrow_mut().insert(topic, format!("{}: {why}", self.dialer.borrow().name));
        }
    }
}
