//! Carries Raft's messages over a [`Transport`].
//!
//! The library gives all entries the same time to be sent and answered, and then begins again. Large ones may need
//! longer, so they go on in a task of their own, whose answer the next attempt takes.

use super::timeouts::{Timeouts, transfer_time};
use super::wire::{APPEND, Install, SNAPSHOT, Types, VOTE, decode, encode};
use crate::metadata::NodeId;
use openraft::error::{Fatal, RPCError, RaftError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{Backoff, RPCOption, RaftNetwork, RaftNetworkFactory};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, VoteRequest, VoteResponse,
};
use openraft::{BasicNode, LogId, OptionalSend, Snapshot, Vote};
use serde::de::DeserializeOwned;
use std::io;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

/// Messages of more bytes may take longer than the library waits.
const LARGE: usize = 16 << 10;
/// How often the time for an answer is doubled at most.
const MAX_DOUBLINGS: u32 = 3;

/// Carries messages to other members: over links or, in tests, within the process.
pub trait Transport: Clone + Send + Sync + 'static {
    /// Sends `payload` to the member `to`, last known at `address`, which passes it to
    /// [`Consensus::handle`](super::Consensus::handle), and returns the answer. Kinds from 128 on may carry
    /// large payloads. A message that cannot be delivered should fail soon; a delayed one need not, since the
    /// caller has its own timeout.
    fn call(
        &self,
        to: NodeId,
        address: &str,
        kind: u8,
        payload: Vec<u8>,
    ) -> impl Future<Output = io::Result<Vec<u8>>> + Send;
}

pub(super) struct Network<T> {
    pub(super) transport: T,
    pub(super) timeouts: Timeouts,
}

pub(super) struct Route<T> {
    to: NodeId,
    address: String,
    transport: T,
    timeouts: Timeouts,
    /// How often the time for an answer is doubled, as answers were late.
    doublings: u32,
    sending: Option<Sending>,
}

type Appended = AppendEntriesResponse<NodeId>;

/// Large entries on their way.
struct Sending {
    /// The leader's vote, and the entry that they follow.
    after: (Vote<NodeId>, Option<LogId<NodeId>>),
    last: Option<LogId<NodeId>>,
    /// One task, which ends when this is dropped.
    task: JoinSet<io::Result<Appended>>,
}

impl<T: Transport> RaftNetworkFactory<Types> for Network<T> {
    type Network = Route<T>;

    async fn new_client(&mut self, to: NodeId, node: &BasicNode) -> Route<T> {
        let (transport, timeouts) = (self.transport.clone(), self.timeouts.clone());
        Route { to, address: node.addr.clone(), transport, timeouts, doublings: 0, sending: None }
    }
}

impl<T: Transport> Route<T> {
    fn call<A: DeserializeOwned>(
        &self,
        kind: u8,
        payload: Vec<u8>,
        limit: Duration,
    ) -> impl Future<Output = io::Result<A>> + Send + use<T, A> {
        let (to, address, transport) = (self.to, self.address.clone(), self.transport.clone());
        async move { decode(&timeout(limit, transport.call(to, &address, kind, payload)).await??) }
    }

    /// Sends a small message. It is soon given up, as it may be lost, unless the member has proved to be slow.
    async fn append_small(&mut self, payload: Vec<u8>) -> io::Result<Appended> {
        let (began, usual) = (Instant::now(), self.timeouts.silence() + transfer_time(payload.len()));
        let answer = self.call(APPEND, payload, usual * (1 << self.doublings)).await;
        if began.elapsed() < usual {
            self.doublings = 0;
        } else if answer.is_err() {
            self.doublings = MAX_DOUBLINGS.min(self.doublings + 1);
        }
        answer
    }

    async fn append(&mut self, request: AppendEntriesRequest<Types>) -> io::Result<Appended> {
        let (after, last) =
            ((request.vote, request.prev_log_id), request.entries.last().map(|entry| entry.log_id));
        let sending = match &mut self.sending {
            Some(sending) if sending.after == after && last.is_some() => sending,
            _ => {
                let payload = encode(&request)?;
                if payload.len() <= LARGE {
                    return self.append_small(payload).await;
                }
                // A member that would refuse the entries says so before they are sent.
                let probe = AppendEntriesRequest::<Types> { entries: Vec::new(), ..request };
                let answer = self.append_small(encode(&probe)?).await?;
                if !answer.is_success() {
                    return Ok(answer);
                }
                let (limit, mut task) = (self.timeouts.agreement(payload.len()), JoinSet::new());
                task.spawn(self.call(APPEND, payload, limit));
                self.sending.insert(Sending { after, last, task })
            }
        };
        let (answer, sent) = (sending.task.join_next().await, sending.last);
        self.sending = None;
        match answer.ok_or(io::ErrorKind::Interrupted)??? {
            AppendEntriesResponse::Success if sent < last => Ok(AppendEntriesResponse::PartialSuccess(sent)),
            answer => Ok(answer),
        }
    }
}

type CallError = RPCError<NodeId, BasicNode, RaftError<NodeId>>;

fn unreachable(error: &io::Error) -> Unreachable {
    Unreachable::new(error)
}

impl<T: Transport> RaftNetwork<Types> for Route<T> {
    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        _: RPCOption,
    ) -> Result<AppendEntriesResponse<NodeId>, CallError> {
        self.append(request).await.map_err(|error| unreachable(&error).into())
    }

    async fn vote(
        &mut self,
        request: VoteRequest<NodeId>,
        option: RPCOption,
    ) -> Result<VoteResponse<NodeId>, CallError> {
        let payload = encode(&request).map_err(|error| unreachable(&error))?;
        self.call(VOTE, payload, option.hard_ttl()).await.map_err(|error| unreachable(&error).into())
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote<NodeId>,
        snapshot: Snapshot<Types>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<NodeId>, StreamingError<Types, Fatal<NodeId>>> {
        let failed = |error| StreamingError::Unreachable(unreachable(&error));
        let install = Install { vote, meta: snapshot.meta, data: *snapshot.snapshot };
        let payload = encode(&install).map_err(failed)?;
        let limit = self.timeouts.agreement(payload.len());
        tokio::select! {
            answered = self.call(SNAPSHOT, payload, limit) => answered.map_err(failed),
            closed = cancel => Err(StreamingError::Closed(closed)),
        }
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(std::iter::repeat(Duration::from_millis(self.timeouts.config.heartbeat_ms)))
    }
}
