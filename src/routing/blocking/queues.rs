//! Enters a blocking request into the wait queues at the primaries of its keys. `transaction/participant/guests.rs` is their
//! side.
//!
//! If a node gives no usable answer, its keys count as ready. The next attempt then waits for their new primary, with the
//! deadline of any request.

use crate::cluster::metadata::NodeId;
use crate::state::transaction::{Answer, Ask, Awaited, Question, Queued, Queueing, WaitId};
use crate::transaction::{Net, Task, ask, join_all, participant};
use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::task::{Context, Poll};
use std::time::Duration;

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
    pub(super) is_prompt: bool,
    visited: BTreeSet<NodeId>,
    /// The [`Question::Next`] that each node has yet to answer.
    open: BTreeMap<Option<NodeId>, OpenQuestion<'a>>,
    delay: Duration,
}

/// A question that a node has yet to answer.
struct OpenQuestion<'a> {
    /// The indexes of the keys that the node was asked about.
    places: Vec<usize>,
    answer: Task<'a, Option<Queued>>,
}

impl<'a> Queues<'a> {
    pub(super) fn new(net: &'a Net, client: u64, db: usize) -> Queues<'a> {
        let cluster = &net.worker().state.cluster;
        let id = WaitId { node: cluster.me(), client, number: cluster.now_ns() };
        Queues {
            net,
            id,
            db,
            is_prompt: false,
            visited: BTreeSet::new(),
            open: BTreeMap::new(),
            delay: FIRST_DELAY,
        }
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

    /// Waits until some of `keys` are worth an attempt, and returns their indexes in the request.
    pub(super) async fn woken(&mut self, keys: &[Awaited]) -> Vec<usize> {
        let net = self.net;
        let cluster = &net.worker().state.cluster;
        loop {
            let seen = cluster.version();
            let mut shares = self.shares(keys);
            self.open.retain(|node, open| shares.get(node).is_some_and(|keys| places(keys) == open.places));
            shares.retain(|node, _| !self.open.contains_key(node));
            for (node, keys) in shares {
                let places = places(&keys);
                let asked = self.ask(node, keys, Question::Next);
                let delay = self.delay;
                let answer = Box::pin(async move {
                    let answer = asked.await;
                    if answer.is_none() {
                        net.sleep(delay).await;
                    }
                    answer
                });
                self.open.insert(node, OpenQuestion { places, answer });
            }
            tokio::select! {
                biased;
                ready = poll_fn(|task| self.poll_open(task)) => if !ready.is_empty() {
                    return ready;
                },
                () = cluster.newer(seen) => {}
            }
        }
    }

    fn poll_open(&mut self, task: &mut Context<'_>) -> Poll<Vec<usize>> {
        let mut ready = Vec::new();
        let before = self.open.len();
        self.open.retain(|_, open| {
            let Poll::Ready(answer) = open.answer.as_mut().poll(task) else { return true };
            if answer.is_none() {
                self.delay = MAX_DELAY.min(self.delay * 2);
            }
            ready.extend(answer.map_or_else(|| open.places.clone(), |queued| queued.ready));
            false
        });
        if self.open.len() < before { Poll::Ready(ready) } else { Poll::Pending }
    }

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
        if let Some(node) = node {
            self.visited.insert(node);
        }
        Box::pin(async move {
            match ask(net, node?, Ask::Queue(Queueing { id, db, keys, question, is_prompt })).await {
                Answer::Queued(queued) => Some(queued),
                _ => None,
            }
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

fn places(keys: &[Awaited]) -> Vec<usize> {
    keys.iter().map(|awaited| awaited.nth).collect()
}
