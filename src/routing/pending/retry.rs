//! Sends a part again, under newer maps, until a node that serves its keys has answered. Decides when that is safe.

use super::split::split_by_key;
use super::{PendingRequest, as_distributed};
use crate::cluster::link::{CallError, LinkError};
use crate::cluster::metadata::NodeId;
use crate::command::script;
use crate::engine::error::REPLY_TOO_LARGE;
use crate::engine::place::distributed::Distributed;
use crate::engine::place::forwarded::{Forwarded, Part, Target, by_primary};
use crate::engine::record::report::Report;
use crate::engine::table;
use crate::engine::table::command::Merge;
use crate::engine::table::needs::reach;
use crate::engine::table::parts::{part_changes, part_only_reads};
use crate::routing::here::run_here;
use crate::routing::outcome::Failure;
use crate::routing::size::Sent;
use crate::routing::{
    Asked, FIRST_RETRY_DELAY, RETRY_DELAY, Run, into_vec, is_overdue, large, node_of, send, size,
    unserved_error, without_report,
};
use crate::state::State;
use crate::state::cluster::unknown::Cause;
use crate::transport::data::{Refusal, link_soon};
use crate::worker::Worker;
use bytes::Bytes;
use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, Waker};

/// The client's reply to a request that was refused as [`Refusal::NotUnderstood`].
const UNREADABLE: &[u8] = b"-ERR the node that serves these keys cannot read the request\r\n";

/// The reply to a request whose client has hung up. It must not count as a failure of the cluster.
const ABANDONED: &[u8] = b"-ERR the request has not run, as its client has hung up\r\n";

/// What to do after a part got no answer.
pub(super) enum Recovery {
    /// Send it again: it has not run, or changes nothing.
    Again,
    /// Send it again at once: it was refused only for a request before it, which is answered by now.
    Now,
    /// Ask for each key separately: it has not run.
    Each,
    /// Ask for the answer that may be recorded.
    Recall,
    /// Return this answer.
    Answer(Vec<u8>),
    /// Return this error, in the client's protocol.
    Fail(&'static [u8]),
    /// Tell the client that it may have run.
    Unknown(Cause),
}

impl PendingRequest<'_> {
    /// The retry loop: sends `part`, or awaits it if it was `asked`, until it is answered, fails or has to be split.
    pub(in crate::routing) async fn resolve_run(
        &mut self,
        part: &Part,
        mut run: Run,
        mut asked: Option<Asked>,
    ) -> Vec<u8> {
        let worker = self.worker;
        let cluster = &worker.state.cluster;
        let mut is_retry = false;
        // Whether the latest refusal has proved that no attempt has run.
        let mut has_not_run = false;
        // Whether an answer of this node may be dropped, so that the part waits for memory and runs again.
        let mut may_wait =
            part.is_repeatable && run.attempt.request == 0 && matches!(part.target, Target::Partition(_));
        let mut pause = FIRST_RETRY_DELAY;
        loop {
            if is_retry && self.client.shared.has_withdrawn() && part.is_attempt() {
                return Box::pin(self.withdraw(part, run)).await;
            }
            // A part that may have run must go to the same partition again, as its record is there.
            if asked.is_none() && (run.attempt.before == 0 || has_not_run) && self.may_have_moved(part) {
                return Box::pin(self.place_anew(part)).await;
            }
            let may_split = is_retry && run.attempt.before == 0;
            is_retry = true;
            if may_split {
                if let Some(distributed) = as_distributed(part)
                    && !self.request.begins_watch()
                    && has_scattered(worker, self.request.caller.db, part, &distributed)
                {
                    return self.distribute_instead(distributed).await;
                }
                if part.places.len() > 1 && spans_nodes(worker, &split_by_key(self.request, part)) {
                    return Box::pin(self.resolve_each(part)).await;
                }
            }
            // A part that has failed under an older map is retried without a pause.
            let seen = asked.as_ref().map_or_else(|| cluster.version(), |asked| asked.run.version);
            if asked.is_none() && run.attempt.before == 0 {
                run.version = seen;
            }
            // Only the attempt that was sent with the pipeline can be overtaken by its later requests. By the time of a
            // retry, these have been refused with it, or do not change what it reads.
            let later = if asked.is_some() { self.later } else { &[] };
            let answer = match asked.take() {
                Some(asked) => asked.answer(worker, part, &mut self.client.report).await,
                None if self.is_given_up(part) => Err(CallError::Full),
                None => match serving_node(worker, part) {
                    Some(node) if node == cluster.me() => {
                        let _staged = if large::is_large(part) {
                            Box::pin(large::stage(worker, self.request.caller.db, part)).await
                        } else {
                            Vec::new()
                        };
                        match Box::pin(run_here(worker, self.client, self.request, part, run)).await {
                            Ok(answer)
                                if may_wait
                                    && size::must_wait(answer.len())
                                    && self.client.request.reply_permit.bytes() < answer.len()
                                    && !part.is_attempt() =>
                            {
                                let bytes = answer.len();
                                drop(answer);
                                Box::pin(self.await_memory(bytes)).await;
                                may_wait = false;
                                continue;
                            }
                            Ok(answer) => {
                                match size::veto(part, Sent::Retried).and_then(|veto| veto(answer.len())) {
                                    Some(error) => Err(error),
                                    None => return answer,
                                }
                            }
                            Err(error) => Err(error),
                        }
                    }
                    Some(node) => self.ask_once(node, part, run).await,
                    None => Err(CallError::Full),
                },
            };
            let error = match answer {
                Ok(bytes) => return into_vec(bytes),
                Err(error) => error,
            };
            if self.request.begins_watch() && !error.is_harmless() && !self.later.is_empty() {
                // Make EXEC abort: the reads after this WATCH may have been answered, and the key may change before it is
                // retried.
                self.client.watching.changed.store(true, Ordering::Relaxed);
            }
            if let Some(bytes) = size::dropped_bytes(&error) {
                self.client.request.has_dropped_answer = true;
                Box::pin(self.await_memory(bytes)).await;
            }
            // A replica has not answered, so ask the primary at once.
            if std::mem::take(&mut run.reads_copy) {
                continue;
            }
            let refusal = Refusal::of(&error);
            if refusal == Some(Refusal::Strays)
                && let Some(distributed) = as_distributed(part)
            {
                return self.distribute_instead(distributed).await;
            }
            if refusal == Some(Refusal::LacksScript)
                && let Some(digest) = script::digest(part.requests[0].as_args())
            {
                return Box::pin(self.send_source(part, digest)).await;
            }
            if refusal == Some(Refusal::NoRoom) {
                if self.request.caller.holds {
                    // The report of the messages that it holds back was dropped with the answer.
                    self.client.report.note_held(run.attempt.request);
                }
                return self.fail(part, &REPLY_TOO_LARGE.to_reply());
            }
            has_not_run = refusal == Some(Refusal::Misrouted);
            match recovery(&worker.state, self.request, part, later, run, &error) {
                // The reads behind it may have been answered, and must not show an older state than it will.
                Recovery::Again => self.client.request.has_repeated_read |= !error.is_harmless(),
                Recovery::Now => continue,
                Recovery::Each => return Box::pin(self.resolve_each(part)).await,
                Recovery::Recall => run.attempt.before += 1,
                Recovery::Answer(answer) => return answer,
                Recovery::Fail(error) => return self.fail(part, error),
                Recovery::Unknown(cause) => return self.unknown(part, cause),
            }
            if is_overdue(worker, self.until, part.target.is_served(&cluster.local_map()))
                || self.is_given_up(part)
            {
                if run.attempt.before > 0 {
                    return self.unknown(part, Cause::Unserved);
                }
                self.note_failure(Failure::Unserved);
                // A client that this node has closed may still be reading, and gets the usual error.
                let has_left = || !self.client.shared.is_closed() && self.client.shared.has_hung_up();
                if self.is_given_up(part) && cluster.has_lease() && has_left() {
                    return self.fail(part, ABANDONED);
                }
                return self.fail(part, &unserved_error(worker, &part.target.partitions()));
            }
            let newer = cluster.newer(seen);
            let _ = tokio::time::timeout(pause, newer).await;
            pause = RETRY_DELAY.min(pause * 2);
            if let Target::Partitions(partitions) = part.target {
                let shares = by_primary(partitions, &cluster.map());
                if shares.len() > 1 {
                    self.shares.extend(shares.into_values());
                    return Vec::new();
                }
            }
        }
    }

    /// Whether `part` must no longer be sent, as its client has given up. A read is still sent for a client that has
    /// only closed its sending side: it may be fetching the data of a job that it has popped.
    fn is_given_up(&self, part: &Part) -> bool {
        let client = &self.client.shared;
        client.has_given_up() && !(client.has_withdrawn() && part_only_reads(part))
    }

    /// Sends a part to `node` and waits for the answer.
    async fn ask_once(&mut self, node: NodeId, part: &Part, run: Run) -> Result<Bytes, CallError> {
        let sender = link_soon(self.worker, node).await.ok_or(CallError::Full)?;
        if self.is_given_up(part) {
            return Err(CallError::Full);
        }
        let asked = if large::is_large(part) {
            debug_assert!(self.request.required().is_none(), "watches do not travel this way");
            let reply = Box::pin(large::send(self.worker, &sender, self.request, part, run)).await?;
            Asked::new(&sender, reply.with_veto(size::veto(part, Sent::Retried)), run)
        } else {
            send(self.worker, &sender, self.request, part, run, false, size::veto(part, Sent::Retried))?
        };
        let answer = asked.answer(self.worker, part, &mut self.client.report).await;
        self.lone_answers += usize::from(answer.is_ok());
        answer
    }
}

/// Decides what to do after a part of `request` got no answer. The `later` requests were sent behind it.
pub(super) fn recovery(
    state: &State,
    request: &Forwarded,
    part: &Part,
    later: &[Forwarded],
    run: Run,
    error: &CallError,
) -> Recovery {
    let refusal = Refusal::of(error);
    let may_have_run = run.attempt.before > 0;
    match error {
        // A request to all nodes needs no answer from one that no longer serves anything.
        _ if matches!(part.target, Target::Node(node) if !state.cluster.map().serves(node)) => {
            Recovery::Answer(Vec::new())
        }
        CallError::TooLarge(_) => {
            Recovery::Answer(b"-ERR the request is too large to be passed on to another node\r\n".to_vec())
        }
        _ if refusal == Some(Refusal::NotUnderstood) => Recovery::Fail(UNREADABLE),
        _ if refusal == Some(Refusal::Forgotten) => Recovery::Unknown(Cause::Forgotten),
        _ if refusal == Some(Refusal::NotBefore) => Recovery::Now,
        // Its keys may now be served by several nodes.
        CallError::Refused(_) if part.places.len() > 1 && !may_have_run => Recovery::Each,
        error if error.is_harmless() => Recovery::Again,
        _ if run.attempt.before == u8::MAX => Recovery::Unknown(Cause::Unserved),
        _ if run.attempt.is_followed => Recovery::Recall,
        _ if part_only_reads(part) && !later.iter().flat_map(|it| &it.parts).any(part_changes) => {
            Recovery::Again
        }
        // A repeated read, or read-only script, would see the client's later changes.
        _ if part_only_reads(part) && !matches!(part.target, Target::Node(_)) => {
            Recovery::Unknown(Cause::Overtaken)
        }
        _ if run.attempt.request != 0 => Recovery::Recall,
        _ if !matches!(part.target, Target::Node(_)) => Recovery::Unknown(Cause::Unrecorded),
        // A published message. The subscribers there may have got it, so it is not repeated. A count that is too low is
        // better than an error, after which programs subscribe again and miss messages meanwhile.
        _ if request.merge == Merge::Sum => Recovery::Answer(Vec::new()),
        // Other requests to all nodes, such as SCRIPT LOAD, can safely run twice.
        _ => Recovery::Again,
    }
}

/// The node that serves the part under the current map.
fn serving_node(worker: &Worker, part: &Part) -> Option<NodeId> {
    node_of(&worker.state.cluster.local_map(), part)
}

/// Whether the node that a part is for no longer serves all keys of its `request`, which is in database `db`.
pub(super) fn has_scattered(worker: &Worker, db: usize, part: &Part, request: &Distributed) -> bool {
    let keyspace = &worker.state.keyspace;
    let map = worker.state.cluster.local_map();
    let on_keys = request.requests.iter().filter(|(row, _)| !table::is_whole(row.command));
    let mut all = on_keys.map(|(row, args)| {
        reach(&keyspace.sharding(), db, keyspace.databases(), row.command, args.as_args())
    });
    all.any(|partitions| partitions.iter().any(|partition| map.primary(partition) != node_of(&map, part)))
}

/// Whether these parts are for several nodes.
pub(super) fn spans_nodes(worker: &Worker, parts: &[Part]) -> bool {
    let map = worker.state.cluster.local_map();
    parts.iter().any(|one| node_of(&map, one) != node_of(&map, &parts[0]))
}

impl Asked {
    /// Waits until `part` is answered or has failed. It fails if another node replaces the one that was asked, as no answer will come.
    pub(super) async fn settle(&mut self, worker: &Worker, part: &Part) {
        let cluster = &worker.state.cluster;
        // Its node may have been declared down while the answers to earlier requests were awaited.
        let mut seen = self.run.version;
        loop {
            tokio::select! {
                biased;
                () = poll_fn(|task| self.reply.poll_ref(task).map(|_| ())) => return,
                () = cluster.newer(seen) => {}
            }
            seen = cluster.version();
            let map = cluster.map();
            // A planned handover answers everything it was asked; a node that fell silent does not.
            let still_leads = |partition| map.primary(partition) == Some(self.node);
            if !map.serves(self.node) && !matches!(part.target, Target::Partition(p) if still_leads(p)) {
                self.reply = self.reply.failed(CallError::Unknown(Arc::new(LinkError::Silent)));
            }
        }
    }

    async fn answer(mut self, worker: &Worker, part: &Part, report: &mut Report) -> Result<Bytes, CallError> {
        self.settle(worker, part).await;
        self.reply.await.map(|answer| without_report(answer, report))
    }

    /// Why it has failed, once it has [settled](Asked::settle).
    pub(super) fn error(&mut self) -> Option<CallError> {
        let Poll::Ready(answer) = self.reply.poll_ref(&mut Context::from_waker(Waker::noop())) else {
            unreachable!("it has settled")
        };
        answer.as_ref().err().cloned()
    }

    /// A copy of this failed attempt with the same error, for one of the pieces into which its part is split.
    pub(super) fn with_same_error(&mut self) -> Asked {
        let error = self.error().expect("an answered part is not split");
        Asked { reply: self.reply.failed(error), ..*self }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;
    use crate::routing::run::tests::forwarded;
    use std::time::Instant;

    /// A client sends `LINDEX key -1` and `RPUSH key x` together, and the key's node dies after it has run both. Sent
    /// again to the next node, the LINDEX would return the x.
    #[test]
    fn reads_are_not_sent_again_after_a_later_change() {
        let state = State::new(Config::default(), 1, Default::default());
        let error = CallError::Unknown(Arc::new(LinkError::Lost));
        let run = Run {
            attempt: Default::default(),
            began: Instant::now(),
            version: 0,
            kept_until_ns: 0,
            reads_copy: false,
        };
        let is_sent_again = |later: &[&str]| {
            let read = forwarded("lindex {a}1 -1");
            let later: Vec<Forwarded> = later.iter().copied().map(forwarded).collect();
            matches!(recovery(&state, &read, &read.parts[0], &later, run, &error), Recovery::Again)
        };
        assert!(is_sent_again(&["llen {a}1"]));
        assert!(!is_sent_again(&["llen {a}1", "rpush {a}1 x"]));
        assert!(!is_sent_again(&["rpush {a}2 x"]));
    }
}
