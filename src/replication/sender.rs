//! Sends a lane of a replication stream to its node and records what that node has acknowledged. While the node does not
//! answer, also sends the stream's entries to hint holders (`state/replication/hints.rs`).
//!
//! Each lane has one task on its worker, and uses that worker's link. When the link ends or the other node refuses a whole frame, the
//! stream is broken for good, and the control thread has that node removed from the in-sync replicas. A new
//! stream starts with a catch-up.
//!
//! A frame that ends a catch-up is answered only once the copy is on disk. Clients must not wait for that, so an empty
//! frame follows it, whose answer acknowledges its records.

use crate::cluster::link::{CallError, LARGE_BYTES, LinkError, Reply, Sender, WorkerTurn};
use crate::cluster::metadata::NodeId;
use crate::state::replication::hints::{Hint, HintSender};
use crate::state::replication::{Acknowledgement, ReplicationStream};
use crate::transport::data::{kind, link, open_link};
use crate::worker::Worker;
use crate::worker::tasks::spawn_local;
use bytes::Bytes;
use std::collections::VecDeque;
use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::time::{Interval, MissedTickBehavior, interval};

/// Maximum frames in flight.
const MAX_FRAMES_IN_FLIGHT: usize = 64;
/// Delay between attempts to connect.
const RETRY_DELAY: Duration = Duration::from_millis(50);
const CONNECT_ATTEMPTS: usize = 10;
/// How often to check that the node answers. After one to two intervals without an answer, the unacknowledged entries
/// are sent to hint holders.
const CHECK_INTERVAL: Duration = Duration::from_millis(20);
/// Bytes received from a node that show that it is overloaded rather than stuck, so that it gets more time to
/// acknowledge. A few bytes prove nothing, as a node whose replication is stuck still sends pings and reports.
const TRAFFIC_BYTES: u64 = 32 << 10;

/// Sends `stream` until it ends or breaks.
pub(crate) async fn run(worker: Rc<Worker>, stream: Arc<ReplicationStream>) {
    let mut opened = None;
    for _ in 0..CONNECT_ATTEMPTS {
        opened = link(&worker, stream.node).await;
        if opened.is_some() || stream.is_over() {
            break;
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
    let Some(sender) = opened else { return break_off(&worker, &stream) };
    stream.note_connected();
    let mut checks = interval(CHECK_INTERVAL);
    checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut sending = Sending {
        to: worker.state.cluster.map().name(stream.node),
        sender: sender.clone(),
        in_flight: VecDeque::new(),
        unstored: VecDeque::new(),
        sent: 0,
        large_frame_end: 0,
        hints: HintSender::new(worker.state.cluster.me(), Arc::clone(&stream)),
        hints_in_flight: Vec::new(),
        checks,
        is_idle: false,
        counted_bytes: sender.traffic().received_bytes,
        stream: Arc::clone(&stream),
        worker: Rc::clone(&worker),
    };
    tokio::select! {
        end = sender.ended() => {
            // The peer cannot know why this side has ended the link.
            if matches!(*end, LinkError::Silent) {
                tracing::warn!("node {} does not follow: {end}", sending.to);
            }
        }
        () = poll_fn(|task| sending.poll(task)) => {}
    }
    if !stream.is_over() {
        break_off(&worker, &stream);
    }
}

fn break_off(worker: &Worker, stream: &ReplicationStream) {
    stream.break_off();
    worker.state.cluster.note_broken();
}

/// The state of the task that sends one lane.
struct Sending {
    worker: Rc<Worker>,
    stream: Arc<ReplicationStream>,
    /// The receiving node's name for log messages.
    to: String,
    sender: Sender,
    /// Unacknowledged frames, each with the position after it.
    in_flight: VecDeque<(u64, Reply)>,
    /// Unanswered frames that may end a catch-up, each with the position before it.
    unstored: VecDeque<(u64, Reply)>,
    /// The position up to which frames were sent.
    sent: u64,
    /// The end of the last frame that the link split into parts. Later frames would overtake it, so they wait for its
    /// acknowledgement.
    large_frame_end: u64,
    hints: HintSender,
    /// Unanswered messages to hint holders, with their numbers.
    hints_in_flight: Vec<(NodeId, u64, Reply)>,
    /// The timer for [`Sending::check`].
    checks: Interval,
    /// Whether the timer is paused, because the node has acknowledged all records.
    is_idle: bool,
    /// The link's count of received bytes when traffic was last noted on the stream, or when the timer resumed.
    counted_bytes: u64,
}

impl Sending {
    /// Ready when the stream has ended or is broken.
    fn poll(&mut self, task: &mut Context<'_>) -> Poll<()> {
        loop {
            while let Some((position, reply)) = self.in_flight.front_mut() {
                match Pin::new(reply).poll(task) {
                    Poll::Pending => break,
                    Poll::Ready(Ok(answer)) => {
                        let Some(answer) = Acknowledgement::read(&answer) else {
                            tracing::warn!("node {} does not follow: its answer cannot be read", self.to);
                            return Poll::Ready(());
                        };
                        self.stream.take_answer(*position, &answer);
                        if !answer.refused.is_empty() {
                            self.worker.state.cluster.note_broken();
                        }
                    }
                    Poll::Ready(Err(error)) => {
                        tracing::warn!("node {} does not follow: {error}", self.to);
                        return Poll::Ready(());
                    }
                }
                self.in_flight.pop_front();
            }
            while let Some((_, reply)) = self.unstored.front_mut() {
                match Pin::new(reply).poll(task) {
                    Poll::Pending => break,
                    Poll::Ready(Ok(_)) => {}
                    Poll::Ready(Err(error)) => {
                        tracing::warn!("node {} does not follow: {error}", self.to);
                        return Poll::Ready(());
                    }
                }
                self.unstored.pop_front();
                self.note_stored();
            }
            if self.stream.is_over() {
                return Poll::Ready(());
            }
            match self.send(task) {
                Ok(true) => {}
                Ok(false) => break,
                Err(error) => {
                    tracing::warn!("cannot send to node {}: {error}", self.to);
                    return Poll::Ready(());
                }
            }
        }
        self.poll_hints(task);
        Poll::Pending
    }

    /// Sends the next frame; returns false if there is none, or no room for it.
    fn send(&mut self, task: &mut Context<'_>) -> Result<bool, CallError> {
        if self.in_flight.len() >= MAX_FRAMES_IN_FLIGHT
            || !self.stream.has(self.large_frame_end)
            || WorkerTurn::holds(task)
        {
            return Ok(false);
        }
        let Poll::Ready(frame) = self.stream.poll_frame(self.sent, task) else { return Ok(false) };
        // If the link's queue is full, try again at the next acknowledgement. With no frame in flight, send anyway, or
        // clients' requests could keep the queue full for ever.
        if !self.in_flight.is_empty() && !self.sender.has_room(frame.records.len()) {
            return Ok(false);
        }
        // A full frame of small records is a little longer than `LARGE_BYTES`, and should not count as large.
        let is_large = frame.records.len() > 4 * LARGE_BYTES;
        let mut reply = self.sender.force_request(kind::REPLICATION, frame.records, is_large)?;
        if is_large {
            self.large_frame_end = frame.end;
        } else if self.stream.ends_sync_after(self.sent) {
            let empty = self.sender.force_request(kind::REPLICATION, Bytes::new(), false)?;
            self.unstored.push_back((self.sent, std::mem::replace(&mut reply, empty)));
            self.note_stored();
        }
        self.in_flight.push_back((frame.end, reply));
        self.sent = frame.end;
        Ok(true)
    }

    /// Publishes up to which position the catch-ups are on the node's disk.
    fn note_stored(&self) {
        self.stream.note_stored(self.unstored.front().map_or(u64::MAX, |(before, _)| *before));
    }

    /// Sends the hint holders what the node does not acknowledge, and handles their answers.
    fn poll_hints(&mut self, task: &mut Context<'_>) {
        if self.is_idle && self.stream.behind() > 0 {
            self.check();
            self.checks.reset_after(CHECK_INTERVAL * 3 / 2);
        }
        while !self.is_idle && self.checks.poll_tick(task).is_ready() {
            self.check();
        }
        if !self.hints.is_on() {
            return self.hints_in_flight.clear();
        }
        // Register to be woken by new records. `send` has not done so if too many frames are in flight.
        drop(self.stream.poll_frame(self.stream.end(), task));
        let map = self.worker.state.cluster.map();
        loop {
            for (hint_holder, number, mut reply) in std::mem::take(&mut self.hints_in_flight) {
                match Pin::new(&mut reply).poll(task) {
                    Poll::Pending => self.hints_in_flight.push((hint_holder, number, reply)),
                    Poll::Ready(answer) => self.hints.answered(&map, hint_holder, number, answer.is_ok()),
                }
            }
            let due = self.hints.due(&map, |hint_holder| reaches(&self.worker, hint_holder));
            if due.is_empty() {
                return;
            }
            for hint in due {
                match self.send_hint(&hint) {
                    Some(reply) => self.hints_in_flight.push((hint.to, hint.number, reply)),
                    None => self.hints.answered(&map, hint.to, hint.number, false),
                }
            }
        }
    }

    /// Checks whether the node answers, and starts or stops hinting accordingly.
    fn check(&mut self) {
        let received_bytes = self.sender.traffic().received_bytes;
        if self.is_idle {
            self.counted_bytes = received_bytes;
        } else if received_bytes - self.counted_bytes >= TRAFFIC_BYTES {
            self.counted_bytes = received_bytes;
            self.stream.note_traffic();
        }
        for end_of_period in self.hints.tick(&self.worker.state.cluster) {
            drop(self.send_hint(&end_of_period));
        }
        self.is_idle = !self.hints.is_on() && self.stream.behind() == 0;
    }

    fn send_hint(&self, hint: &Hint) -> Option<Reply> {
        let sender = open_link(&self.worker, hint.to)?;
        sender.as_chatter(|| sender.try_request(kind::HINT, &hint.message).ok())
    }
}

/// Whether there is a link to a hint holder. If not, one is opened.
fn reaches(worker: &Rc<Worker>, hint_holder: NodeId) -> bool {
    let is_open = open_link(worker, hint_holder).is_some();
    if !is_open {
        let worker = Rc::clone(worker);
        spawn_local(async move { link(&worker, hint_holder).await });
    }
    is_open
}
