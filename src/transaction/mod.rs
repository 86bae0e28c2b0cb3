//! Distributed transactions: commands, `MULTI` and scripts on keys of several partitions, with strict two-phase
//! locking and two-phase commit. If one node serves all of them, the commit takes one phase.
//!
//! The client's node is the [`coordinator`]. It sends each command to the node of its keys, the [`participant`], which
//! reserves their partitions and runs it in place, undoably. A script waits on its own stack meanwhile. Of two
//! transactions that want each other's partitions, the younger one gives up and starts again with its old age, so in
//! the end it wins ("wait-die"). `state/transaction.rs` defines the messages, and why the commit is safe.
//!
//! Sockets and timers are behind [`Network`], so the simulation runs this very code.

mod attempt;
pub mod coordinator;
mod foresight;
pub mod participant;
mod replies;
mod script;

pub(crate) use attempt::{Failure, Refiled, refile};

use crate::cluster::metadata::NodeId;
use crate::state::transaction::{Answer, Ask};
use crate::worker::Worker;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::Poll;
use std::time::Duration;

/// How long a message may take that a participant answers at once, and that can be sent again.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the reply to a committed transaction waits for the upstream servers of warm mode at most.
const UPSTREAM_TIMEOUT: Duration = Duration::from_secs(10);
/// Delay before another attempt to reach a partition's primary.
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// Something to wait for.
pub type Task<'a, T> = Pin<Box<dyn Future<Output = T> + 'a>>;

/// The other nodes and the time, as one worker has them.
pub trait Network {
    /// The worker.
    fn worker(&self) -> &Rc<Worker>;
    /// Opens a link to another node unless there is one; false if it cannot be reached.
    fn connect(&self, node: NodeId) -> Task<'_, bool>;
    /// Asks another node, and waits for as long as that may still answer. The answer is [`Answer::Elsewhere`] if the
    /// message was not sent, and [`Answer::Unknown`] if none came.
    fn send(&self, node: NodeId, ask: Ask) -> Task<'_, Answer>;
    /// Waits; with no duration, only until other tasks have had a turn.
    fn sleep(&self, duration: Duration) -> Task<'_, ()>;
    /// Lets others run before another try to lock a partition.
    fn give_way(&self) -> Task<'_, ()>;
    /// Runs a task in the background.
    fn spawn(&self, task: Task<'static, ()>);
    /// The Unix time in ns, which orders transactions by age. It need not be right.
    fn unix_ns(&self) -> u64;
}

/// A worker's network.
pub type Net = Rc<dyn Network>;

/// Asks a node, which may be this one.
pub(crate) async fn ask(net: &Net, node: NodeId, what: Ask) -> Answer {
    // A participant's state is large, and every future around this one would hold and copy it.
    let is_here = node == net.worker().state.cluster.me();
    let answer: Task<Answer> =
        if is_here { Box::pin(participant::answer(net, what)) } else { net.send(node, what) };
    answer.await
}

/// Asks the primary of `partition` something that may be asked again; the answer is [`Answer::Unknown`] if there is
/// none in time.
pub(crate) async fn ask_primary(net: &Net, partition: u8, what: Ask) -> Answer {
    let Some(node) = net.worker().state.cluster.map().primary(partition) else { return Answer::Elsewhere };
    within(net, ANSWER_TIMEOUT, ask(net, node, what)).await.unwrap_or(Answer::Unknown)
}

/// The result of `work`, unless that takes longer than `limit`.
pub(crate) async fn within<T>(net: &Net, limit: Duration, work: impl Future<Output = T>) -> Option<T> {
    let (mut work, mut timer) = (pin!(work), None);
    poll_fn(|task| match work.as_mut().poll(task) {
        Poll::Ready(result) => Poll::Ready(Some(result)),
        Poll::Pending => timer.get_or_insert_with(|| net.sleep(limit)).as_mut().poll(task).map(|()| None),
    })
    .await
}

/// Waits for several things at once.
pub(crate) async fn join_all<F: Future>(all: impl Iterator<Item = F>) -> Vec<F::Output> {
    let mut all: Vec<_> = all.map(|work| (Box::pin(work), None)).collect();
    poll_fn(|task| {
        for (work, result) in all.iter_mut().filter(|(_, result)| result.is_none()) {
            if let Poll::Ready(ready) = work.as_mut().poll(task) {
                *result = Some(ready);
            }
        }
        if all.iter().all(|(_, result)| result.is_some()) { Poll::Ready(()) } else { Poll::Pending }
    })
    .await;
    all.into_iter().filter_map(|(_, result)| result).collect()
}
