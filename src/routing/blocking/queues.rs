//! Enters a blocking request into the wait queues at the primaries of its keys. `transaction/participant/guests.rs` is their
//! side.
//!
//! If a node gives no usable answer, its keys count as ready. The next attempt then waits for their new primary, with the
//! deadline of any request.

use crate::cluster::metadata::NodeId;
use crate::engine::record::report::Report;
use crate::ordered::VecSet;
use crate::state::transaction::{Answer, Ask, Awaited, Question, Queued, Queueing, WaitId};
use crate::transaction::{Net, Task, participant};
use futures_util::future::join_all;
use std::collections::BTreeMap;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::sync::oneshot;

/// Delay before an attempt at keys whose node has given no usable answer. It doubles up to `MAX_DELAY`.
const FIRST_DELAY: Duration = Duration::from_millis(10);
const MAX_DELAY: Duration = Duration::from_millis(200);

/// Keys by their primary, if they have one.
type KeysByNode = BTreeMap<Option<NodeId>, Vec<Awaited>>;

/// The wait queues that one request is in. It leaves them all when this is dropped.
pub(super) struct Queues<'a> {
    net: &'a Net,
    id: WaitId,
    db: usize,
    /// Whether all its keys lie in one partition, so that it answers a promise with a single attempt.
    pub(super) is_prompt: bool,
    /// The nodes that have been asked, and must be told when it leaves.
    visited: VecSet<NodeId>,
    /// The [`Question::Next`] that each node has yet to answer.
    open: Vec<OpenQuestion<'a>>,
    /// The delay after the next unusable answer.
    delay: Duration,
}

/// A question that a node has yet to answer.
struct OpenQuestion<'a> {
    node: Option<NodeId>,
    /// The indexes of the keys that the node was asked about.
    places: Vec<usize>,
    stage: Stage<'a>,
}

enum Stage<'a> {
    Asked(Task<'a, Option<Queued>>),
    /// There is no usable answer. All its keys count as ready after this delay.
    Failed(Task<'a, ()>),
}

impl<'a> OpenQuestion<'a> {
    /// Ready with the keys that are worth an attempt. A failure takes the `delay`, and doubles it.
    fn poll(&mut self, net: &'a Net, delay: &mut Duration, task: &mut Context<'_>) -> Poll<Vec<usize>> {
        loop {
            match &mut self.stage {
                Stage::Asked(answer) => match ready!(answer.as_mut().poll(task)) {
                    Some(queued) => return Poll::Ready(queued.ready),
                    None => self.stage = Stage::Failed(net.sleep(*delay)),
                },
                Stage::Failed(timer) => {
                    ready!(timer.as_mut().poll(task));
                    *delay = MAX_DELAY.min(*delay * 2);
                    return Poll::Ready(std::mem::take(&mut self.places));
                }
            }
        }
    }
}

impl<'a> Queues<'a> {
    pub(super) fn new(net: &'a Net, client: u64, db: usize) -> Queues<'a> {
        let cluster = &net.worker().state.cluster;
        let id = WaitId { node: cluster.me(), client, number: cluster.now_ns() };
        Queues { net, id, db, is_prompt: false, visited: VecSet::new(), open: Vec::new(), delay: FIRST_DELAY }
    }

    pub(super) fn node_of(&self, awaited: &Awaited) -> Option<NodeId> {
        let state = &self.net.worker().state;
        state.cluster.local_map().primary(state.keyspace.partition_of(self.db, &awaited.key))
    }

    /// Asks the nodes of `keys` a `question` that they answer at once.
    pub(super) async fn look(&mut self, keys: &[Awaited], question: Question) -> Queued {
        let shares = self.shares(keys);
        let mut all = Queued::default();
        let places = Vec::from_iter(shares.values().map(|keys| places(keys)));
        let answers = join_all(shares.into_iter().map(|(node, keys)| self.ask(node, keys, question))).await;
        for (answer, ready) in answers.into_iter().zip(places) {
            let queued = answer.unwrap_or(Queued { ready, may_fail: true });
            all.ready.extend(queued.ready);
            all.may_fail |= queued.may_fail;
        }
        all
    }

    /// Makes sure that the node of each key has an open question about it. Call this again with each new map.
    pub(super) fn ask_for_next(&mut self, keys: &[Awaited]) {
        let mut shares = self.shares(keys);
        self.open.retain(|open| shares.get(&open.node).is_some_and(|keys| places(keys) == open.places));
        shares.retain(|node, _| self.open.iter().all(|open| open.node != *node));
        self.open.reserve_exact(shares.len());
        for (node, keys) in shares {
            let places = places(&keys);
            let stage = Stage::Asked(self.ask(node, keys, Question::Next));
            self.open.push(OpenQuestion { node, places, stage });
        }
        let cluster = &self.net.worker().state.cluster;
        let is_down = |node| node != cluster.me() && !cluster.local_map().is_up(node);
        for open in &mut self.open {
            if matches!(open.stage, Stage::Asked(_)) && open.node.is_some_and(is_down) {
                open.stage = Stage::Failed(self.net.sleep(self.delay));
            }
        }
    }

    /// Ready once an open question has ended, with the indexes of the keys that are worth an attempt. There may be none.
    pub(super) fn poll_open(&mut self, task: &mut Context<'_>) -> Poll<Vec<usize>> {
        let mut ready = Vec::new();
        let before = self.open.len();
        self.open.retain_mut(|open| {
            let Poll::Ready(places) = open.poll(self.net, &mut self.delay, task) else { return true };
            ready.extend(places);
            false
        });
        if self.open.len() < before { Poll::Ready(ready) } else { Poll::Pending }
    }

    /// Notes which node has served the request, and so need not be told that it leaves, by the `report` on its last attempt.
    pub(super) fn note_served(&mut self, report: &Report) {
        if let Some(node) = report.left(self.id) {
            self.visited.remove(&node);
        }
    }

    /// Groups `keys` by their primary.
    fn shares(&self, keys: &[Awaited]) -> KeysByNode {
        let mut shares = KeysByNode::new();
        for awaited in keys {
            shares.entry(self.node_of(awaited)).or_default().push(awaited.clone());
        }
        shares
    }

    /// Asks `node` about `keys`; `None` if there is no node, or it gives no usable answer.
    fn ask(
        &mut self,
        node: Option<NodeId>,
        keys: Vec<Awaited>,
        question: Question,
    ) -> Task<'a, Option<Queued>> {
        let Queues { net, id, db, is_prompt, .. } = *self;
        let Some(node) = node else { return Box::pin(async { None }) };
        self.visited.insert(node);
        let asked = Queueing { id, db, keys, question, is_prompt };
        if node != net.worker().state.cluster.me() {
            let answer = net.send(node, Ask::Queue(asked));
            return Box::pin(async move { usable(answer.await) });
        }
        let (sender, answer) = oneshot::channel();
        let respond = Box::new(move |answer| _ = sender.send(usable(answer)));
        // A box of its own, which is freed before the long wait.
        let queued = Box::pin(participant::guests::queue(net, asked, respond));
        Box::pin(async move {
            queued.await;
            answer.await.ok()?
        })
    }
}

impl Drop for Queues<'_> {
    fn drop(&mut self) {
        for node in &self.visited {
            if *node == self.id.node {
                participant::guests::leave(self.net.worker(), self.id);
            } else {
                self.net.tell(*node, Ask::Leave(self.id));
            }
        }
    }
}

fn usable(answer: Answer) -> Option<Queued> {
    if let Answer::Queued(queued) = answer { Some(queued) } else { None }
}

fn places(keys: &[Awaited]) -> Vec<usize> {
    keys.iter().map(|awaited| awaited.nth).collect()
}
