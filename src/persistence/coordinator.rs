//! Has all nodes cut their snapshots at the same instant.
//!
//! The coordinator opens a session on each node, locks all partitions as a distributed transaction does, has each node
//! cut, and releases them. No transaction is half done while all partitions are locked, and no client changes
//! anything, so the snapshots together are one state of the cluster. Clients wait for a few round trips.

use super::session::{self, Start};
use crate::cluster::link::CallError;
use crate::cluster::metadata::NodeId;
use crate::engine::client::Client;
use crate::ordered::ColdSort;
use crate::routing::network;
use crate::state::keyspace::partition::{PARTITIONS, PartitionSet};
use crate::state::snapshots::{Ask, Purpose, SnapshotError};
use crate::transaction::coordinator::Coordinator;
use crate::transport::data::{Refusal, kind, link};
use crate::worker::REQUEST_TIMEOUT;
use crate::worker::Worker;
use crate::worker::tasks::spawn_local;
use bytes::Bytes;
use futures_util::future::join_all;
use shoal_protocol::resp::Proto;
use std::rc::Rc;
use std::time::{Duration, Instant};
use tokio::time::{sleep, timeout};

/// How long all partitions stay locked for a node that does not cut.
const CUT_TIMEOUT: Duration = Duration::from_secs(1);
/// The delay before another attempt.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// How often the sessions that wait for their turn hear that the transfer goes on.
const REMINDER_INTERVAL: Duration = Duration::from_secs(10);

pub(super) const GARBLED: &str = "a node's answer cannot be understood";

/// The sessions of one snapshot. Those that are left when this is dropped are closed.
pub(super) struct Sessions {
    worker: Rc<Worker>,
    number: u64,
    /// The nodes that have one; `None` is this node.
    pub(super) nodes: Vec<Option<NodeId>>,
    /// Whether the keys include hash fields that expire.
    pub(super) has_fields: bool,
    /// That of all nodes together, for [`Purpose::Follow`].
    pub(super) start: Start,
    reminded: Instant,
}

impl Sessions {
    /// Opens the sessions and has them cut. It tries for as long as a request waits for its keys, and if it `waits`, also
    /// for as long as a node takes another snapshot; the error is [`SnapshotError::Busy`] otherwise.
    pub(super) async fn begin(
        worker: &Rc<Worker>,
        purpose: Purpose,
        waits: bool,
    ) -> Result<Sessions, SnapshotError> {
        let mut until = Instant::now() + REQUEST_TIMEOUT;
        loop {
            let (number, nodes) = (fastrand::u64(..), Vec::new());
            let mut sessions = Sessions {
                worker: Rc::clone(worker),
                number,
                nodes,
                has_fields: false,
                start: Start::default(),
                reminded: Instant::now(),
            };
            match sessions.open_and_cut(purpose).await {
                Ok(()) => return Ok(sessions),
                Err(SnapshotError::Busy) if waits => until = Instant::now() + REQUEST_TIMEOUT,
                Err(error @ SnapshotError::Busy) => return Err(error),
                Err(error) if Instant::now() > until => return Err(error),
                Err(error) => tracing::debug!("the snapshot is tried again: {}", error.text()),
            }
            drop(sessions);
            sleep(RETRY_DELAY).await;
        }
    }

    async fn open_and_cut(&mut self, purpose: Purpose) -> Result<(), SnapshotError> {
        let cluster = &self.worker.state.cluster;
        let (is_alone, mut is_complete) = (!cluster.is_on(), true);
        // All coordinators ask in the same order, so one of them gets all turns.
        let mut members = if is_alone { Vec::new() } else { cluster.serving_nodes() };
        members.extend((!cluster.is_gateway()).then(|| cluster.me()));
        members.cold_sort();
        members.dedup();
        for node in members.into_iter().map(|node| (node != cluster.me()).then_some(node)) {
            self.nodes.push(node);
            let opened = timeout(REQUEST_TIMEOUT, self.ask(node, Ask::Open(purpose))).await;
            match opened.unwrap_or_else(|_| Err(self.blame(node, "it does not answer"))) {
                Err(SnapshotError::NoPart) => {
                    self.nodes.pop();
                    is_complete = false;
                }
                opened => drop(opened?),
            }
        }
        let cuts = join_all(self.nodes.iter().map(|node| self.ask(*node, Ask::Cut)));
        let cuts = if is_alone {
            cuts.await
        } else {
            let (net, mut client) = (network::of(&self.worker), Client::for_peer(&self.worker.state));
            let _reserved = Coordinator::of(&net, &mut client, Proto::Resp2).freeze_empty(&[]).await?;
            timeout(CUT_TIMEOUT, cuts).await.map_err(|_| "a node is too busy to begin its snapshot")?
        };
        let (mut served, mut is_twice) = (PartitionSet::default(), false);
        for cut in cuts {
            let cut = cut?;
            let Some((own, [has_fields, start @ ..])) = cut.split_first_chunk() else {
                return Err(GARBLED.into());
            };
            let own = PartitionSet::from_bytes(own);
            is_twice |= served.intersects(&own);
            served.extend(&own);
            self.has_fields |= *has_fields == 1;
            if let Purpose::Follow { .. } = purpose {
                let Start { positions, offer } = postcard::from_bytes(start).map_err(|_| GARBLED)?;
                self.start.positions.resize(PARTITIONS, Default::default());
                for at in own.iter().map(usize::from) {
                    self.start.positions[at] = *positions.get(at).ok_or(GARBLED)?;
                }
                self.start.offer.keys += offer.keys;
                self.start.offer.losses = self.start.offer.losses.max(offer.losses);
            }
        }
        if is_twice || is_complete && served != PartitionSet::ALL {
            return Err("partitions are moving; see CLUSTER STATUS".into());
        }
        Ok(())
    }

    /// Asks the session of `node`. Errors that the caller does not act on name the node.
    pub(super) async fn ask(&self, node: Option<NodeId>, ask: Ask) -> Result<Bytes, SnapshotError> {
        ask_node(&self.worker, node, self.number, ask).await.map_err(|error| match error {
            SnapshotError::Failed(why) => self.blame(node, &why),
            error => error,
        })
    }

    /// Keeps the other sessions from ending while the first is read, which takes long for a large record.
    pub(super) fn remind_others(&mut self) {
        if self.reminded.elapsed() < REMINDER_INTERVAL {
            return;
        }
        self.reminded = Instant::now();
        for node in self.nodes.iter().copied().skip(1) {
            let (worker, number) = (Rc::clone(&self.worker), self.number);
            spawn_local(async move {
                let _ = ask_node(&worker, node, number, Ask::Wait).await;
            });
        }
    }

    fn blame(&self, node: Option<NodeId>, why: &str) -> SnapshotError {
        SnapshotError::Failed(match node {
            Some(node) => format!("node {}: {why}", self.worker.state.cluster.map().name(node)),
            None => why.into(),
        })
    }

    /// Waits until all nodes have saved their files, or one has cancelled that.
    pub(super) async fn finish(mut self) -> Result<(), SnapshotError> {
        let this = &self;
        let finish = |node: &Option<NodeId>| {
            let node = *node;
            async move {
                let outcome = this.ask(node, Ask::Finish).await;
                if outcome == Err(SnapshotError::Cancelled) {
                    this.close();
                }
                outcome.map(drop)
            }
        };
        let outcomes = join_all(self.nodes.iter().map(finish)).await;
        self.nodes.clear();
        outcomes.into_iter().collect()
    }

    fn close(&self) {
        for node in self.nodes.iter().copied() {
            let (worker, number) = (Rc::clone(&self.worker), self.number);
            spawn_local(async move {
                // A session that has saved its file is waiting for the second question.
                for ask in [Ask::Close, Ask::Finish] {
                    let _ = ask_node(&worker, node, number, ask).await;
                }
            });
        }
    }
}

impl Drop for Sessions {
    fn drop(&mut self) {
        // Sessions end by themselves when their node stops.
        if !self.worker.state.is_stopping() {
            self.close();
        }
    }
}

async fn ask_node(
    worker: &Rc<Worker>,
    node: Option<NodeId>,
    number: u64,
    ask: Ask,
) -> Result<Bytes, SnapshotError> {
    let Some(node) = node else { return session::ask(&worker.state, number, ask).await };
    let sender = link(worker, node).await.ok_or("it cannot be reached")?;
    let question = postcard::to_vec(&(number, ask)).map_err(|error| error.to_string())?;
    sender.request(kind::SNAPSHOT, &question).await.map_err(|error| match error {
        _ if Refusal::of(&error) == Some(Refusal::NotUnderstood) => "it must be upgraded first".into(),
        CallError::Refused(why) => SnapshotError::of_refusal(&why),
        _ => "the link to it has ended".into(),
    })
}
