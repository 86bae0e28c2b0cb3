//! Runs a client's request as a distributed transaction (`transaction/`): fetches its scripts, calls the coordinator, and turns
//! the outcome into a reply.

pub(crate) mod redefine;

use super::network;
use super::outcome::Failure;
use super::{PendingRequest, UNKNOWN, is_overdue, unserved_error};
use crate::command::script;
use crate::engine::place::distributed::{Distributed, RequestKind};
use crate::engine::run::{blocking::Vain, multi};
use crate::engine::table::facts::Fact;
use crate::transaction::coordinator::{Coordinator, Outcome};
use crate::worker::Worker;
use shoal_protocol::resp::{Args, Proto};
use std::time::Duration;

/// Delay before this node's scripts are tried again while a busy script holds them.
const SCRIPTS_DELAY: Duration = Duration::from_millis(1);
/// The push that invalidates all keys.
const FLUSHED: &[u8; 24] = b">2\r\n$10\r\ninvalidate\r\n_\r\n";

impl PendingRequest<'_> {
    /// Runs a distributed request and returns its reply.
    pub(crate) async fn distribute(&mut self, mut distributed: Distributed) -> Vec<u8> {
        for (row, args) in &distributed.requests {
            self.learn_script(args.as_args()).await;
            if row.is(Fact::Swaps)
                && let [(_, one), (_, other)] =
                    *row.command.named_databases(args.as_args(), self.worker.state.keyspace.databases())
            {
                Box::pin(crate::regions::prepare_swap(&network::of(self.worker), one, other)).await;
            }
        }
        let mut reply = match (distributed.kind, distributed.requests.first()) {
            (RequestKind::Single, Some((row, args)))
                if let Some(how) = row.command.redefinition(args.as_args()) =>
            {
                Box::pin(self.redefine_databases(row, args.as_args(), how)).await
            }
            _ => self.run_distributed(&distributed).await,
        };
        multi::end_watches(&self.worker.state, std::mem::take(&mut distributed.watching));
        let is_flush = matches!(&*distributed.requests, [(row, _)] if row.is(Fact::Flushes));
        if is_flush && reply == b"+OK\r\n" && self.tracks_itself() {
            // Each node's invalidation follows. A client that has the reply must already have emptied its own cache.
            reply.splice(..0, *FLUSHED);
        }
        reply
    }

    /// Whether invalidations are pushed to the client's own connection.
    fn tracks_itself(&self) -> bool {
        self.request.caller.proto == Proto::Resp3
            && self.client.tracking.as_ref().is_some_and(|tracked| tracked.tracker.redirect.is_none())
    }

    /// Fetches the script that a request calls by its digest, if only other nodes know it.
    async fn learn_script(&mut self, args: Args<'_>) {
        let Some(digest) = script::digest(args) else { return };
        let state = &self.worker.state;
        if !state.scripts.knows(digest)
            && let Some(source) = Box::pin(self.find_script(digest)).await
        {
            script::learn(state, &source);
        }
    }

    /// A coordinator for this request.
    pub(super) fn coordinator(&mut self) -> Coordinator<'_> {
        let net = network::of(self.worker);
        let request = self.request;
        let mut coordinator = Coordinator::new(&net, self.client, request.caller.clone());
        coordinator.is_counted = request.is_counted;
        // The stages of a batch share one deadline.
        coordinator.is_overdue =
            is_overdue(self.worker, self.until, request.is_served(&self.worker.state.cluster.local_map()));
        coordinator
    }

    /// Runs a command, script or transaction.
    async fn run_distributed(&mut self, distributed: &Distributed) -> Vec<u8> {
        let mut coordinator = self.coordinator();
        match coordinator.run(distributed, distributed.has_waited).await {
            Outcome::Answered(reply) if coordinator.is_unconfirmed && reply.starts_with(b"-") => {
                self.note_failure(Failure::Unknown);
                reply
            }
            outcome => self.reply_of(outcome),
        }
    }

    fn reply_of(&mut self, outcome: Outcome) -> Vec<u8> {
        match outcome {
            Outcome::Answered(reply) => reply,
            Outcome::Unserved(partitions) => self.counted_unserved(&partitions.iter().collect::<Vec<_>>()),
            Outcome::Waits { request } => Vain::answer(request.as_args(), None),
            Outcome::Unknown => self.counted_unknown(),
        }
    }

    /// Counts and returns the error for a request whose `partitions` no node has served.
    fn counted_unserved(&mut self, partitions: &[u8]) -> Vec<u8> {
        self.note_failure(Failure::Unserved);
        self.counted(unserved_error(self.worker, partitions))
    }

    /// Counts and returns the error for a request that may have run.
    fn counted_unknown(&mut self) -> Vec<u8> {
        self.note_failure(Failure::Unknown);
        self.counted(UNKNOWN.to_vec())
    }

    /// Counts and returns an `error` that comes from routing, not from a command.
    fn counted(&self, error: Vec<u8>) -> Vec<u8> {
        super::count_error(self.worker, self.request, &error);
        error
    }
}

/// The result of `work` on this node's scripts, once no other thread uses them.
pub(crate) async fn when_free<R>(worker: &Worker, work: impl Fn() -> Result<R, script::Busy>) -> R {
    loop {
        match work() {
            Ok(result) => return result,
            Err(script::Busy) if worker.state.scripts.is_busy() => tokio::time::sleep(SCRIPTS_DELAY).await,
            Err(script::Busy) => worker.give_way().await,
        }
    }
}
