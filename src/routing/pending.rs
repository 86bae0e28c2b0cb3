//! A forwarded request whose answer is awaited: gets the answers to its parts, and makes one reply or error of them.

mod flush;
pub(super) mod resend;
mod retry;
mod scan;
pub(super) mod split;
pub(super) mod validation;

use super::merge::{is_unserved, merge};
use super::outcome::Failure;
use super::run::Numbers;
use super::{Asked, UNKNOWN, multiget, own_script};
use crate::command::script;
use crate::engine::client::{Client, Ending, Watching};
use crate::engine::memcache::page::Position;
use crate::engine::place::distributed::Distributed;
use crate::engine::place::forwarded::{Form, Forwarded, Part, Target};
use crate::engine::table;
use crate::engine::table::command::Merge;
use crate::state::cluster::unknown::Cause;
use crate::state::keyspace::partition::PartitionSet;
use crate::transport::CONNECT_TIMEOUT;
use crate::worker::Worker;
use crate::worker::codec::MEMCACHED_ERROR;
use redis_protocol::resp2::decode::decode as decode_reply;
use redis_protocol::resp2::types::OwnedFrame;
use resend::{Resender, Slot};
use shoal_protocol::resp::OwnedArgs;
use smallvec::SmallVec;
use std::rc::Rc;
use std::time::Instant;

/// A forwarded request whose answer is awaited.
pub(crate) struct PendingRequest<'a> {
    /// The worker of the client's connection.
    pub(crate) worker: &'a Rc<Worker>,
    /// The client.
    pub(crate) client: &'a mut Client,
    /// The request.
    pub(crate) request: &'a Forwarded,
    /// The requests of the same pipeline that were sent after it, before it was answered.
    pub(crate) later: &'a [Forwarded],
    /// The deadline for waiting while no node serves its keys.
    pub(crate) until: Instant,
    /// The partitions yet to be asked, grouped by primary, after a part for several partitions has been split.
    pub(crate) shares: Vec<PartitionSet>,
    /// The partitions in which a request on all keys has not run because keys have moved. If there are any, it starts over.
    pub(super) given_up: PartitionSet,
    /// The first failure of any of its parts, whose error becomes the reply.
    pub(super) failure: &'a mut Option<Failure>,
    /// How many of its parts have taken a round trip of their own. What follows such a part is [sent again](resend) together.
    pub(super) lone_answers: usize,
}

impl<'a> PendingRequest<'a> {
    pub(super) fn new(
        worker: &'a Rc<Worker>,
        client: &'a mut Client,
        request: &'a Forwarded,
        later: &'a [Forwarded],
        until: Instant,
        failure: &'a mut Option<Failure>,
    ) -> Self {
        PendingRequest {
            worker,
            client,
            request,
            later,
            until,
            shares: Vec::new(),
            given_up: PartitionSet::default(),
            failure,
            lone_answers: 0,
        }
    }

    /// Gets the answers to all parts, and merges them into one reply. `asked` has the parts that are in flight already.
    pub(super) async fn resolve_parts(&mut self, asked: &mut [Option<Asked>]) -> Vec<u8> {
        let request = self.request;
        if let [part @ Part { form: Form::Blocking(_), .. }] = &*request.parts {
            return Box::pin(self.block(part)).await;
        }
        if request.is_flush_at_once()
            && let Some(reply) = Box::pin(self.flush()).await
        {
            return reply;
        }
        let mut answers = self.resolve_all(&request.parts, asked).await;
        if let Merge::Scan(_) = request.merge {
            return self.scan_on(answers.pop().unwrap_or_default()).await;
        }
        let mut answer = if self.given_up.is_empty() {
            if is_unserved(request, &answers) {
                self.note_failure(Failure::Unserved);
            }
            merge(request, request.caller.proto, answers)
        } else {
            Box::pin(self.ask_all_anew(&request.parts[0].requests[0], answers)).await
        };
        if let Some(conclude) = super::rounds::conclusion(request) {
            answer = Box::pin(self.conclude(conclude, answer)).await;
        }
        if request.merge == Merge::MoreItems {
            let args = request.parts[0].requests[0].as_args();
            let asked = &args[0];
            match answer.strip_suffix(multiget::END) {
                Some(items) => {
                    answer.truncate(items.len());
                    self.client.request.listed = Position::take(asked, &mut answer).map(Box::new);
                }
                // The items that follow an error would be taken for the next reply.
                None => self.client.ending = Ending::Now,
            }
        }
        answer
    }

    /// Gets the answers to `parts`, some of which have been `asked`.
    async fn resolve_all(&mut self, parts: &[Part], asked: &mut [Option<Asked>]) -> Vec<Vec<u8>> {
        let mut answers = Vec::with_capacity(parts.len());
        let mut resender = Resender::default();
        for (at, part) in parts.iter().enumerate() {
            let own = asked[at].take();
            let lone_answers_before = self.lone_answers;
            answers.push(self.resolve(part, own).await);
            if self.lone_answers > lone_answers_before && at + 1 < parts.len() {
                let previous = Slot { request: self.request, part, later: self.later };
                Box::pin(resender.send_parts(
                    self.worker,
                    self.client,
                    previous,
                    &parts[at + 1..],
                    &mut asked[at + 1..],
                ))
                .await;
            }
        }
        answers
    }

    /// Gets the answer to a part from whichever node serves it in the end. If that node does not know the
    /// part's script, the script is searched for and sent along.
    pub(crate) async fn resolve(&mut self, part: &Part, asked: Option<Asked>) -> Vec<u8> {
        let answer = self.resolve_unmodified(part, asked).await;
        if let Target::Partitions(partitions) = part.target {
            return Box::pin(self.resolve_shares(part, partitions, answer)).await;
        }
        answer
    }

    /// Gets the answer to a part whose node lacks the script with this `digest`.
    async fn send_source(&mut self, part: &Part, digest: &[u8]) -> Vec<u8> {
        let Some(source) = self.find_script(digest).await else {
            return script::NO_SCRIPT.to_reply();
        };
        let requests = SmallVec::from([script::with_source(part.requests[0].as_args(), &source)]);
        let part = Part { requests, places: Vec::new(), ..*part };
        self.resolve_unmodified(&part, None).await
    }

    /// The source of the script with `digest`, if any node knows it.
    pub(crate) async fn find_script(&mut self, digest: &[u8]) -> Option<Vec<u8>> {
        if let Some(source) = own_script(self.worker, digest).await {
            return Some(source);
        }
        let cluster = &self.worker.state.cluster;
        for node in cluster.serving_nodes().into_iter().filter(|node| *node != cluster.me()) {
            let part = Part {
                target: Target::Node(node),
                requests: SmallVec::from([OwnedArgs::from_iter([b"SCRIPT".as_slice(), b"SHOW", digest])]),
                form: Form::Single,
                is_repeatable: true,
                is_recorded: false,
                places: Vec::new(),
            };
            // The node may be gone, so the wait is short.
            let earlier = *self.failure;
            let answer = tokio::time::timeout(CONNECT_TIMEOUT, self.resolve_unmodified(&part, None)).await;
            // The client's request does not fail with this one.
            *self.failure = earlier;
            let Ok(answer) = answer else { continue };
            if let Ok(Some((OwnedFrame::BulkString(source), _))) = decode_reply(&answer) {
                return Some(source);
            }
        }
        None
    }

    /// Gets the answer to `part` as it is, and numbers it if it has not been sent.
    async fn resolve_unmodified(&mut self, part: &Part, asked: Option<Asked>) -> Vec<u8> {
        let worker = self.worker;
        let mut numbers = Numbers::new(self.worker, 1);
        let first = || numbers.run(0, part, false, Instant::now(), worker.state.cluster.version());
        let run = asked.as_ref().map_or_else(first, |asked| asked.run);
        let answer = self.resolve_run(part, run, asked).await;
        numbers.note_answer(&answer);
        answer
    }

    /// Runs a part as a distributed transaction. That updates the statistics itself, so the request is marked as counted.
    pub(super) async fn distribute_instead(&mut self, mut distributed: Distributed) -> Vec<u8> {
        distributed.watching.elsewhere.extend(self.request.required().into_iter().flatten().cloned());
        let shown = distributed.requests.len();
        let answer = Box::pin(self.distribute_counting(Distributed { shown, ..distributed })).await;
        self.client.report.is_counted = true;
        answer
    }

    /// Runs a distributed transaction, and counts it if its outcome stays unknown.
    pub(super) async fn distribute_counting(&mut self, distributed: Distributed) -> Vec<u8> {
        let earlier = self.failure.take();
        let answer = self.distribute(distributed).await;
        if self.failure_since(earlier) == Some(Failure::Unknown) {
            self.worker.state.cluster.unknown.note(Cause::Undecided);
        }
        answer
    }

    /// Counts and returns the UNKNOWN error for a part that may have run.
    pub(super) fn unknown(&mut self, part: &Part, cause: Cause) -> Vec<u8> {
        self.worker.state.cluster.unknown.note(cause);
        self.note_failure(Failure::Unknown);
        self.fail(part, UNKNOWN)
    }

    /// The same for a request whose combined transaction may or may not be committed.
    pub(super) fn undecided(&mut self) -> Vec<u8> {
        if let Some(part @ Part { form: Form::Memcached, .. }) = self.request.parts.first() {
            return self.unknown(part, Cause::Undecided);
        }
        self.worker.state.cluster.unknown.note(Cause::Undecided);
        super::count_error(self.worker, self.request, UNKNOWN);
        self.client.report.is_counted = true;
        UNKNOWN.to_vec()
    }

    /// Notes the `failure` of a part, unless an earlier one has failed.
    pub(super) fn note_failure(&mut self, failure: Failure) {
        self.failure.get_or_insert(failure);
    }

    /// Returns the failure that has been noted since the `earlier` one was taken out, and puts that back.
    fn failure_since(&mut self, earlier: Option<Failure>) -> Option<Failure> {
        let latest = *self.failure;
        *self.failure = earlier.or(latest);
        latest
    }

    /// Formats an error in the client's protocol; memcached's binary protocol has none for this case.
    fn fail(&mut self, part: &Part, error: &[u8]) -> Vec<u8> {
        if part.form != Form::Memcached {
            return error.to_vec();
        }
        let is_binary =
            part.requests[0].as_args()[0].first() == Some(&shoal_protocol::memcache::binary::MAGIC);
        if is_binary {
            super::count_error(self.worker, self.request, error);
            // Clients may tell replies by their order alone, so none may follow the one that is missing.
            self.client.ending = Ending::Now;
            return Vec::new();
        }
        [MEMCACHED_ERROR, &error[1..]].concat()
    }
}

/// A part as a distributed transaction, if it is a whole request on keys.
pub(super) fn as_distributed(part: &Part) -> Option<Distributed> {
    if part.form == Form::Memcached || !part.places.is_empty() || !matches!(part.target, Target::Partition(_))
    {
        return None;
    }
    let queue: Option<Vec<_>> =
        part.requests.iter().map(|args| Some((table::find(args.as_args()).ok()?, args.clone()))).collect();
    let queue = queue?;
    Some(match &*queue {
        [(row, args)] if part.form != Form::Transaction => Distributed::single(row, args.as_args()),
        _ => Distributed::transaction(queue, Watching::default()),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;
    use crate::state::State;

    /// The limit for clients may be above 512 MB, and the node that serves the key must accept as much.
    #[test]
    fn requests_up_to_the_client_limit_are_forwarded() {
        let mut request = Vec::new();
        OwnedArgs::from_iter([&vec![b'x'; 3 << 19][..]]).as_args().write_request(&mut request);
        for (longest, is_read) in [("1mb", false), ("2mb", true)] {
            let mut config = Config::default();
            config.set("proto-max-bulk-len", longest).expect("a directive");
            let state = State::new(config, 1, Default::default());
            let parsed =
                shoal_protocol::resp::RequestParser::new().parse(&request, &crate::routing::limits(&state));
            assert_eq!(matches!(parsed, Ok(Some(_))), is_read, "{longest}");
        }
    }
}
