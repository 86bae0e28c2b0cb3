//! The links and timers of a worker, for distributed transactions and blocking requests.

use crate::cluster::link::{CallError, Sender};
use crate::cluster::metadata::NodeId;
use crate::memory;
use crate::state::State;
use crate::state::transaction::{Answer, Ask, End, Question, encode};
use crate::transaction::replies::{repeatable_results, reply_bytes};
use crate::transaction::{Net, Network, Task, participant};
use crate::transport::data::{is_down, kind, link, link_soon, open_link};
use crate::worker::REQUEST_TIMEOUT;
use crate::worker::Worker;
use bytes::Bytes;
use std::rc::Rc;
use std::time::{Duration, Instant};

/// How often a task that waits for an answer checks that this node is still in touch with its cluster.
const LEASE_INTERVAL: Duration = Duration::from_millis(500);

struct Links(Rc<Worker>);

/// The network of `worker`.
pub(crate) fn of(worker: &Rc<Worker>) -> Net {
    Rc::new(Links(Rc::clone(worker)))
}

/// Answers a message that has come over the link of `sender`. If a step has long replies and the link is backed up, the
/// sender is told to try again later.
pub(crate) async fn answer(worker: &Rc<Worker>, sender: &Sender, ask: Ask) -> Answer {
    let end = if let Ask::Step(step) = &ask { Some(step.end) } else { None };
    let answer = participant::answer(&of(worker), ask).await;
    let bytes = end.map_or(0, |end| reply_bytes(repeatable_results(&answer, end)));
    if bytes > memory::SMALL_REPLY_BYTES && memory::is_backed_up(sender.unsent_bytes()) {
        Answer::Paused
    } else {
        answer
    }
}

/// Ready once this node has had no lease for as long as a request may wait: it would not hear that another has failed.
async fn is_cut_off(state: &State) {
    let mut in_touch = Instant::now();
    while in_touch.elapsed() < REQUEST_TIMEOUT || state.cluster.has_stood_still_within(REQUEST_TIMEOUT) {
        tokio::time::sleep(LEASE_INTERVAL).await;
        // A node that is loading has no lease, but hears of failures from the nodes whose map it borrows.
        if state.cluster.has_lease() || state.snapshots.is_loading() {
            in_touch = Instant::now();
        }
    }
}

/// Asks [`Question::Next`]. Each blocked client keeps this future, so it must be small, and watches neither the map nor
/// the lease. The request watches the map, and `connection/cut_off.rs` the lease.
fn ask_for_next(worker: &Rc<Worker>, node: NodeId, payload: Vec<u8>) -> Task<'_, Answer> {
    let sent = Box::pin(async move { link(worker, node).await?.try_request(kind::GUEST, &payload).ok() });
    Box::pin(async move {
        let Some(reply) = sent.await else { return Answer::Elsewhere };
        decode(reply.await)
    })
}

fn decode(reply: Result<Bytes, CallError>) -> Answer {
    match reply {
        Ok(answer) => postcard::from_bytes(&answer).unwrap_or(Answer::Unknown),
        Err(error) if error.is_harmless() => Answer::Elsewhere,
        Err(_) => Answer::Unknown,
    }
}

impl Network for Links {
    fn worker(&self) -> &Rc<Worker> {
        &self.0
    }

    fn connect(&self, node: NodeId) -> Task<'_, bool> {
        Box::pin(async move { link_soon(&self.0, node).await.is_some() })
    }

    fn send(&self, node: NodeId, ask: Ask) -> Task<'_, Answer> {
        let question = if let Ask::Queue(asked) = &ask { Some(asked.question) } else { None };
        if question == Some(Question::Next) {
            return ask_for_next(&self.0, node, encode(&ask));
        }
        Box::pin(async move {
            // A node that was polled refuses the vote only while it knows this process. So no request for a vote may go by a
            // link that is opened after another node has voted, and may have polled.
            let is_vote = matches!(&ask, Ask::Step(step) if matches!(step.end, End::Vote(_)));
            let sender = if is_vote { open_link(&self.0, node) } else { link(&self.0, node).await };
            let Some(sender) = sender else { return Answer::Elsewhere };
            let payload = encode(&ask);
            let is_periodic = matches!(ask, Ask::Renew(_));
            drop(ask);
            let sent = match question {
                // Sent in one piece, so that a later `Leave` cannot overtake it.
                Some(_) => sender.try_request(kind::GUEST, &payload),
                None if is_periodic => {
                    sender.as_chatter(|| sender.try_request_in_parts(kind::TWO_PHASE, payload.into()))
                }
                None => sender.try_request_in_parts(kind::TWO_PHASE, payload.into()),
            };
            let Ok(reply) = sent else {
                return Answer::Elsewhere;
            };
            tokio::select! {
                biased;
                answer = reply => decode(answer),
                // Give up only if the node is down, not if it serves no partition: a witness serves none, but has clients.
                () = is_down(&self.0, node) => Answer::Unknown,
                () = is_cut_off(&self.0.state) => Answer::Unknown,
            }
        })
    }

    fn tell(&self, node: NodeId, ask: Ask) {
        if let Some(sender) = open_link(&self.0, node) {
            // A link that accepts nothing is about to end, and so is everything that was asked over it.
            let _ = sender.try_send(kind::GUEST, &encode(&ask));
        }
    }

    fn sleep(&self, duration: Duration) -> Task<'_, ()> {
        if duration.is_zero() {
            Box::pin(tokio::task::yield_now())
        } else {
            Box::pin(tokio::time::sleep(duration))
        }
    }

    fn give_way(&self) -> Task<'_, ()> {
        Box::pin(self.0.give_way())
    }

    fn spawn(&self, task: Task<'static, ()>) {
        self.0.tasks.spawn(task);
    }

    fn unix_ns(&self) -> u64 {
        crate::state::time::unix_time().as_nanos() as u64
    }
}
