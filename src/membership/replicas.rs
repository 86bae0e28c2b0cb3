//! Drives the reconciler (`replication/reconciler.rs`): gives it maps and timer ticks, and carries out its actions.

use super::leading::HEARTBEAT_INTERVAL;
use super::{Failure, Membership, POLL_INTERVAL, decode, encode, kind, news};
use crate::cluster::metadata::{Change, NodeId, Outcome};
use crate::process::until_due;
use crate::replication::follower;
use crate::replication::reconciler::{self, Action, Awaited, Position, Question, Reason, Reconciler};
use crate::server::jobs::Job;
use crate::state::State;
use crate::state::replication::catch_up::{self, Query};
use crate::worker::tasks::spawn_local;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

/// How often a primary checks its replicas while nothing is in flight.
const IDLE_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long a replica may take to say which entries it has.
const POSITION_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a replica may take to answer a batch of queries.
const QUERY_TIMEOUT: Duration = Duration::from_secs(3);

impl Membership {
    /// Gives partitions the roles that the map assigns, whenever the map changes.
    pub(super) async fn apply_maps(self: Rc<Self>) {
        let Some(consensus) = self.consensus() else { return };
        let mut metadata = consensus.metadata();
        // Without a map, this node has no roles and gets no lease. So nothing depends on its clock, which may be wrong.
        self.state.cluster.clocks.known().await;
        loop {
            let map = metadata.borrow_and_update().clone();
            self.state.cluster.protection.note_map(&map, self.id());
            super::hash_seed::adopt(&map);
            // Until the cluster knows this process, the map refers to this node's previous one.
            let incarnation = self.me.borrow().incarnation;
            if self.is_leaving.get() {
                return;
            }
            if map.members.get(&self.id()).is_some_and(|me| me.incarnation == incarnation) {
                self.has_had_roles.set(true);
                news::tell(&self.state.cluster.map(), &map);
                if let Some(host) = self.wider_host(&map) {
                    self.me.borrow_mut().host = host;
                    spawn_local(Rc::clone(&self).announce_process(&[]));
                }
                let adopt = self.with_reconciler(|reconciler, state| {
                    reconciler.adopt(state, map, state.cluster.now_ns())
                });
                self.carry_out(adopt.await);
            }
            if metadata.changed().await.is_err() {
                return;
            }
        }
    }

    /// Checks the replicas of the partitions that this node serves.
    pub(super) async fn maintain_replicas(self: Rc<Self>) {
        let Some(consensus) = self.consensus() else { return };
        // The reconciler goes by the published map, and must have adopted it.
        let mut map = self.state.cluster.map();
        while self.state.cluster.is_borrowed(&map) {
            self.state.cluster.newer(map.version).await;
            map = self.state.cluster.map();
        }
        drop(map);
        let mut status = consensus.status();
        let (mut seen, mut leader) = (0, None);
        let (mut is_busy, mut awaited) = (false, Awaited::default());
        let mut is_idle = false;
        loop {
            let cluster = &self.state.cluster;
            let until_look = move |rest: Duration| match (is_busy, is_idle) {
                (true, _) => POLL_INTERVAL,
                (false, false) => until_due(IDLE_POLL_INTERVAL),
                (false, true) => until_due(IDLE_POLL_INTERVAL.max(rest)),
            };
            tokio::select! {
                () = std::future::poll_fn(|task| cluster.poll_broken(task)) => {}
                () = cluster.newer(seen) => {}
                () = awaited.any() => {}
                // With a new leader, changes that failed are proposed again.
                Ok(_) = status.wait_for(|status| status.leader.is_some() && status.leader != leader) => {}
                () = consensus.calm().sleep(until_look) => {}
            }
            seen = cluster.version();
            leader = status.borrow().leader.or(leader);
            let look = self.with_reconciler(|reconciler, state| {
                let actions = reconciler.look(state, state.cluster.now_ns());
                let to_ask = reconciler.inventories_to_ask();
                (
                    actions,
                    to_ask,
                    reconciler.is_busy(&state.cluster.map()),
                    reconciler.is_idle(state),
                    reconciler.awaited(),
                )
            });
            let (actions, to_ask);
            (actions, to_ask, is_busy, is_idle, awaited) = look.await;
            self.carry_out(actions);
            to_ask.into_iter().for_each(|node| drop(spawn_local(Rc::clone(&self).ask_inventory(node))));
        }
    }

    /// Works on the partitions in another thread: this one must renew leases in time, however large the values
    /// are that have to be sent to a replica. The calls take effect in the order in which they were made.
    pub(super) async fn with_reconciler<R: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Reconciler, &State) -> R + Send + 'static,
    ) -> R {
        let (mut reconciler, state) =
            (Arc::clone(&self.reconciler).lock_owned().await, Arc::clone(&self.state));
        let done = tokio::task::spawn_blocking(move || {
            let result = work(&mut reconciler, &state);
            crate::memory::report();
            result
        });
        done.await.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()))
    }

    fn carry_out(self: &Rc<Self>, actions: Vec<Action>) {
        for action in actions {
            match action {
                Action::Send(stream) => self.jobs.give(stream.worker, Job::Replicate(stream)),
                Action::Propose(reason, change) => {
                    drop(spawn_local(Rc::clone(self).propose_for(reason, change)));
                }
                Action::Query { node, queries } => drop(spawn_local(Rc::clone(self).query(node, queries))),
                Action::AskPositions { node, questions } => {
                    drop(spawn_local(Rc::clone(self).ask_positions(node, questions)));
                }
            }
        }
    }

    async fn propose_for(self: Rc<Self>, reason: Reason, change: Change) {
        // Shutting down breaks this node's streams. Their replicas hold what remains of its data, so they
        // must not be cut off for that.
        if self.state.is_stopping() {
            return;
        }
        let outcome = self.propose(change.clone()).await;
        if let Err(error) = &outcome {
            tracing::debug!("a change was not made: {error}");
        }
        if let (Change::Cut { replica, .. }, Ok(outcome)) = (&change, &outcome) {
            let name = self.map().name(*replica);
            self.state.cluster.syncs.lock().replicas_cut_off += u64::from(*outcome == Outcome::Changed);
            match outcome {
                Outcome::Refused(_) => {
                    tracing::debug!(
                        "node {name} is not cut off: this node is no longer the primary of its copies"
                    )
                }
                _ => {
                    tracing::warn!(
                        "node {name} is down or does not answer: its copies no longer count as in sync"
                    )
                }
            }
        }
        let outcome = outcome.ok();
        let actions =
            self.with_reconciler(move |reconciler, _| reconciler.proposed(reason, &change, outcome)).await;
        self.carry_out(actions);
    }

    async fn query(self: Rc<Self>, node: NodeId, queries: Vec<Query>) {
        let ask = async { decode(&self.ask(node, kind::QUERIES, &encode(&queries)?).await?) };
        let answers: Result<Result<_, Failure>, _> =
            timeout(self.state.cluster.stretched(QUERY_TIMEOUT), ask).await;
        let answers = answers.ok().and_then(Result::ok);
        let told = self.with_reconciler(move |reconciler, state| {
            reconciler.told_answers(state, node, &queries, answers, state.cluster.now_ns())
        });
        self.carry_out(told.await);
    }

    /// Answers a primary's queries about this node's copies.
    pub(super) async fn answer_queries(&self, payload: &[u8]) -> Result<Vec<u8>, Failure> {
        let queries: Vec<Query> = decode(payload)?;
        let version = queries.iter().map(|query| query.attempt.version).max().unwrap_or(0);
        // The primary often has the map a moment earlier. Without it, the answer is to ask again.
        let seen = self.state.cluster.version();
        if seen < version {
            let _ = timeout(POSITION_TIMEOUT, self.state.cluster.newer(seen)).await;
        }
        let state = Arc::clone(&self.state);
        let answer = move || {
            let answers = catch_up::answer(&state, &queries);
            crate::memory::report();
            answers
        };
        encode(&tokio::task::spawn_blocking(answer).await?)
    }

    async fn ask_positions(self: Rc<Self>, node: NodeId, questions: Vec<Question>) {
        let told = self.told_positions(node, &questions).await;
        if let Err(error) = &told {
            tracing::debug!("node {} does not say what it has: {error}", self.map().name(node));
        }
        let told = told.ok();
        let take_over = self.with_reconciler(move |reconciler, state| {
            if let Some(told) = &told {
                follower::take_over(state, node, &questions, told);
            }
            reconciler.told_positions(state, node, &questions, told.as_deref(), state.cluster.now_ns())
        });
        self.carry_out(take_over.await);
    }

    async fn told_positions(&self, node: NodeId, asked: &[Question]) -> Result<Vec<Position>, Failure> {
        let (limit, asked) = (self.state.cluster.stretched(POSITION_TIMEOUT), encode(&asked)?);
        decode(
            &timeout(limit, self.ask(node, kind::POSITIONS, &asked))
                .await
                .map_err(|_| "no answer in time")??,
        )
    }

    /// Answers which entries this node has as a replica, once it has the map version of the question.
    pub(super) async fn positions(&self, payload: &[u8]) -> Result<Vec<u8>, Failure> {
        let asked: Vec<Question> = decode(payload)?;
        let cluster = &self.state.cluster;
        // Give up before the asking node does.
        let until_ns = self.now_ns() + POSITION_TIMEOUT.as_nanos() as u64 / 2;
        loop {
            let seen = cluster.version();
            // A command may hold a partition for long, and this thread renews leases.
            let (state, asked) = (Arc::clone(&self.state), asked.clone());
            match tokio::task::spawn_blocking(move || reconciler::positions(&state, &asked)).await? {
                Ok(positions) => return encode(&positions),
                Err(why) if self.now_ns() > until_ns => return Err(why.into()),
                Err(_) => {}
            }
            let newer = cluster.newer(seen);
            let _ = timeout(HEARTBEAT_INTERVAL, newer).await;
        }
    }
}
