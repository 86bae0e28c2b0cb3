//! Distributed transactions: commands, `MULTI` and scripts on keys of several partitions.
//!
//! The client's node is the [`coordinator`], and the primaries of the keys are the [`participant`]s. Every transaction
//! locks keys, and has each of its partitions *vote*: replicate what a successor needs in order to finish it. It is
//! committed once all have voted, so anybody can find out the outcome (`outcome.rs`). What differs is when its commands
//! run (`plan.rs`):
//!
//! - **Before the vote**, in place and undoably. That takes the fewest round trips, but the keys stay locked during them. Of two
//!   transactions that want each other's keys, the younger one gives up and starts again ("wait-die"). It keeps its
//!   first start time, so in the end it is the oldest.
//! - **In its turn**, if a key is contended. Such *ordered* transactions share their locks, and agree on an order instead
//!   (`state/transaction/order.rs`). Each partition runs its own commands. A script cannot be split, so it is *delegated* to its contended
//!   partition, which alone decides (`delegate.rs`).
//!
//! The links to other nodes lie in a higher layer, and are behind [`Network`].
//!
//! Messages are per node, but claims, undo logs, votes and decisions are per partition. Partitions fail over and move one by
//! one, and a replica may refuse the entry of one, so no partition's vote can stand for another's. A record per node would also
//! be shared by all workers.

mod attempt;
pub(crate) mod coordinator;
mod delegate;
mod foresight;
mod forgetting;
mod lookahead;
mod messages;
mod outcome;
pub mod participant;
mod plan;
pub(crate) mod replies;
mod script;

pub(crate) use attempt::{Failure, Refiled, refile};

use crate::cluster::metadata::NodeId;
use crate::state::State;
use crate::state::acl::User;
use crate::state::pubsub::census::Query;
use crate::state::transaction::{Answer, Ask};
use crate::worker::Worker;
use serde_bytes::ByteBuf;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

/// Timeout for a message that a participant answers at once, and that can be sent again.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the reply to a committed transaction waits for the upstream servers of warm mode at most.
const UPSTREAM_TIMEOUT: Duration = Duration::from_secs(10);
/// How long to retry asking for an outcome, or telling it, while no node serves a partition.
const OUTCOME_TIMEOUT: Duration = Duration::from_secs(10);
/// Delay before another attempt to reach a partition's primary.
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// A boxed future.
pub(crate) type Task<'a, T> = Pin<Box<dyn Future<Output = T> + 'a>>;

/// One worker's access to other nodes and to timers.
pub trait Network {
    /// The worker.
    fn worker(&self) -> &Rc<Worker>;
    /// Opens a link to another node unless there is one; false if it cannot be reached.
    fn connect(&self, node: NodeId) -> Task<'_, bool>;
    /// Asks another node, and waits as long as an answer can still come. Returns [`Answer::Elsewhere`] if the message
    /// was not sent, and [`Answer::Unknown`] if it was sent but not answered. Whoever asks for the next keys of a blocked
    /// request must itself notice that the node is down.
    fn send(&self, node: NodeId, ask: Ask) -> Task<'_, Answer>;
    /// Sends a message that needs no answer, behind the earlier ones, if there is a link.
    fn tell(&self, node: NodeId, ask: Ask);
    /// Waits; with no duration, only until other tasks have had a turn.
    fn sleep(&self, duration: Duration) -> Task<'_, ()>;
    /// Lets others run before another try to lock a partition.
    fn give_way(&self) -> Task<'_, ()>;
    /// Runs a task in the background.
    fn spawn(&self, task: Task<'static, ()>);
    /// The Unix time in ns, which orders transactions by age. Their order does not depend on its accuracy.
    fn unix_ns(&self) -> u64;
}

/// A worker's network.
pub(crate) type Net = Rc<dyn Network>;

/// Asks a node, which may be this one.
pub(crate) async fn ask(net: &Net, node: NodeId, message: Ask) -> Answer {
    // The participant's future is boxed: it is large, and every future around this one would hold and copy it.
    let is_here = node == net.worker().state.cluster.me();
    let answer: Task<Answer> =
        if is_here { Box::pin(participant::answer(net, message)) } else { net.send(node, message) };
    answer.await
}

/// Asks the primary of `partition` something that may be asked again; the answer is [`Answer::Unknown`] if there is
/// none in time.
pub(crate) async fn ask_primary(net: &Net, partition: u8, message: Ask) -> Answer {
    let Some(node) = net.worker().state.cluster.local_map().primary(partition) else {
        return Answer::Elsewhere;
    };
    within(net, ANSWER_TIMEOUT, ask(net, node, message)).await.unwrap_or(Answer::Unknown)
}

/// Asks any other member something that may be asked again, until one answers; `None` if none does in time.
pub(crate) async fn ask_any_member(net: &Net, message: Ask) -> Option<Answer> {
    let mut retries = outcome::Retries::default();
    loop {
        if let Some(node) = net.worker().state.cluster.any_member() {
            match net.send(node, message.clone()).await {
                Answer::Busy | Answer::Elsewhere | Answer::Unknown => {}
                answer => return Some(answer),
            }
        }
        if !retries.again(net).await {
            return None;
        }
    }
}

/// The replies to these `queries`, for a node that does not know all subscriptions.
pub(crate) async fn census(net: &Net, queries: Vec<Query>) -> Option<Vec<ByteBuf>> {
    let count = queries.len();
    match ask_any_member(net, Ask::Census(queries)).await? {
        Answer::Replies(replies) if replies.len() == count => Some(replies),
        _ => None,
    }
}

/// Runs `task` in the background, but begins it now, so that its first step precedes the next request.
pub(crate) fn begin_now(net: &Net, mut task: Task<'static, ()>) {
    if task.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending() {
        net.spawn(task);
    }
}

/// The ACL user that another node has named. A user that is unknown here has no rights.
fn user_named(state: &State, name: &[u8]) -> Arc<User> {
    state.acl.user(name).unwrap_or_else(|| Arc::clone(state.acl.unauthenticated()))
}

/// The result of `work`, unless that takes longer than `limit`.
pub(crate) async fn within<T>(net: &Net, limit: Duration, work: impl Future<Output = T>) -> Option<T> {
    let mut work = pin!(work);
    let mut timer = None;
    poll_fn(|task| match work.as_mut().poll(task) {
        Poll::Ready(result) => Poll::Ready(Some(result)),
        Poll::Pending => timer.get_or_insert_with(|| net.sleep(limit)).as_mut().poll(task).map(|()| None),
    })
    .await
}
