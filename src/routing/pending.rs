//! A forwarded request whose answer is awaited: asks again, under newer maps, until a node that serves its keys has
//! answered.

use super::here::{IfBlocked, run_here};
use super::merge::{is_unserved, merge};
use super::outcome::{Failure, old_node_lacks_script};
use super::run::Numbers;
use super::size;
use super::{
    Asked, FIRST_RETRY_DELAY, RETRY_DELAY, Run, UNKNOWN, into_vec, is_overdue, large, multiget, node_of,
    own_script, proto, send, unserved_error, without_report,
};
use crate::cluster::link::{CallError, LinkError};
use crate::cluster::metadata::NodeId;
use crate::command::script;
use crate::engine::client::{Client, Ending, Watching};
use crate::engine::error::REPLY_TOO_LARGE;
use crate::engine::place::distributed::Distributed;
use crate::engine::place::forwarded::{Form, Forwarded, Part, Target, by_primary};
use crate::engine::place::merge::{Scanned, take_error};
use crate::engine::record::report::Report;
use crate::engine::run::sliced;
use crate::engine::table;
use crate::engine::table::command::Merge;
use crate::engine::table::facts::Fact;
use crate::engine::table::footprint::{self, Footprints, part_changes, part_only_reads};
use crate::engine::table::needs::reach;
use crate::state::State;
use crate::state::cluster::unknown::Cause;
use crate::state::keyspace::partition::{PartitionSet, Sharding};
use crate::transport::CONNECT_TIMEOUT;
use crate::transport::data::{Refusal, link_soon};
use crate::worker::REQUEST_TIMEOUT;
use crate::worker::Worker;
use crate::worker::codec::MEMCACHED_ERROR;
use bytes::Bytes;
use redis_protocol::resp2::decode::decode as decode_reply;
use redis_protocol::resp2::types::OwnedFrame;
use shoal_protocol::resp::{OwnedArgs, Proto};
use smallvec::smallvec;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

/// The client's reply to a request that was refused as [`Refusal::NotUnderstood`].
const UNREADABLE: &[u8] = b"-ERR the node that serves these keys cannot read the request\r\n";

/// The push that invalidates all keys.
const FLUSHED: &[u8; 24] = b">2\r\n$10\r\ninvalidate\r\n_\r\n";

/// A forwarded request whose answer is awaited.
pub(crate) struct PendingRequest<'a> {
    /// The worker of the client's connection.
    pub worker: &'a Rc<Worker>,
    /// The client.
    pub client: &'a mut Client,
    /// The request.
    pub request: &'a Forwarded,
    /// The requests of the same pipeline that were sent after it, before it was answered.
    pub later: &'a [Forwarded],
    /// The deadline for waiting while no node serves its keys.
    pub until: Instant,
    /// The partitions yet to be asked, grouped by primary, after a part for several partitions has been split.
    pub shares: Vec<PartitionSet>,
    /// The partitions in which a request on all keys has not run because keys have moved. If there are any, it starts over.
    pub(super) given_up: PartitionSet,
    /// The first failure of any of its parts, whose error becomes the reply.
    pub(super) failure: &'a mut Option<Failure>,
}

/// What to do after a part got no answer.
enum Recovery {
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
    /// Gets the answers to all parts, and merges them into one reply. `asked` has the parts that are in flight already.
    pub(super) async fn resolve_parts(&mut self, asked: &mut [Option<Asked>]) -> Vec<u8> {
        let request = self.request;
        if let [part @ Part { form: Form::Blocking(_), .. }] = &*request.parts {
            return Box::pin(self.block(part)).await;
        }
        let mut answers = Vec::with_capacity(request.parts.len());
        for (part, asked) in request.parts.iter().zip(asked) {
            answers.push(self.resolve(part, asked.take()).await);
        }
        if let Merge::Scan(_) = request.merge {
            return self.scan_on(answers.pop().unwrap_or_default()).await;
        }
        let mut answer = if self.given_up.is_empty() {
            if is_unserved(request, &answers) {
                self.note_failure(Failure::Unserved);
            }
            merge(request, request.proto, answers)
        } else {
            Box::pin(self.ask_all_anew(&request.parts[0].requests[0], answers)).await
        };
        if let Some(conclude) = super::rounds::conclusion(request) {
            answer = Box::pin(self.conclude(conclude, answer)).await;
        }
        if answer == b"+OK\r\n" && request.proto == Proto::Resp3 && is_flush(request) && self.tracks_itself()
        {
            // Each node's invalidation follows. A client that has the reply must already have emptied its own cache.
            answer.splice(..0, *FLUSHED);
        }
        if request.merge == Merge::MoreItems {
            match answer.strip_suffix(multiget::END) {
                Some(items) => answer.truncate(items.len()),
                // The items that follow an error would be taken for the next reply.
                None => self.client.ending = Ending::Now,
            }
        }
        answer
    }

    /// Whether invalidations go to the client's own connection.
    fn tracks_itself(&self) -> bool {
        self.client.tracking.as_ref().is_some_and(|tracked| tracked.tracker.redirect.is_none())
    }

    /// Gets the answer to a part from whichever node serves it in the end. If that node does not know the
    /// part's script, the script is searched for and sent along.
    pub async fn resolve(&mut self, part: &Part, asked: Option<Asked>) -> Vec<u8> {
        let answer = self.resolve_unmodified(part, asked).await;
        if let Target::Partitions(partitions) = part.target {
            return Box::pin(self.resolve_shares(part, partitions, answer)).await;
        }
        if old_node_lacks_script(&self.worker.state, &answer, &self.client.report)
            && let Some(digest) = script::digest(part.requests[0].as_args())
        {
            return self.send_source(part, digest).await;
        }
        answer
    }

    /// Gets the answer to a part whose node lacks the script with this `digest`.
    async fn send_source(&mut self, part: &Part, digest: &[u8]) -> Vec<u8> {
        let Some(source) = self.find_script(digest).await else {
            return script::NO_SCRIPT.to_reply();
        };
        let requests = smallvec![script::with_source(part.requests[0].as_args(), &source)];
        let part = Part { requests, places: Vec::new(), ..*part };
        self.resolve_unmodified(&part, None).await
    }

    /// The source of the script with `digest`, if any node knows it.
    pub async fn find_script(&mut self, digest: &[u8]) -> Option<Vec<u8>> {
        if let Some(source) = own_script(self.worker, digest).await {
            return Some(source);
        }
        let cluster = &self.worker.state.cluster;
        for node in cluster.serving_nodes().into_iter().filter(|node| *node != cluster.me()) {
            let part = Part {
                target: Target::Node(node),
                requests: smallvec![OwnedArgs::from_iter([b"SCRIPT".as_slice(), b"SHOW", digest])],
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

    /// The retry loop: sends `part`, or awaits it if it was `asked`, until it is answered, fails or has to be split.
    pub(super) async fn resolve_run(
        &mut self,
        part: &Part,
        mut run: Run,
        mut asked: Option<Asked>,
    ) -> Vec<u8> {
        let worker = self.worker;
        let cluster = &worker.state.cluster;
        let mut is_retry = false;
        let mut has_not_run = false;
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
                    && has_scattered(worker, self.request.db, part, &distributed)
                {
                    return self.distribute_instead(distributed).await;
                }
                if part.places.len() > 1 && spans_nodes(worker, &self.split_by_key(part)) {
                    return Box::pin(self.resolve_each(part)).await;
                }
            }
            let seen = cluster.version();
            if asked.is_none() && run.attempt.before == 0 {
                run.version = seen;
            }
            let answer = match asked.take() {
                // Its node may have been declared down while the answers to earlier requests were awaited.
                Some(asked) => await_reply(worker, part, asked, run.version, &mut self.client.report).await,
                None if self.is_given_up(part) => Err(CallError::Full),
                None => match serving_node(worker, part) {
                    Some(node) if node == cluster.me() => {
                        let _staged = if large::is_large(part) {
                            Box::pin(large::stage(worker, self.request.db, part)).await
                        } else {
                            Vec::new()
                        };
                        match run_here(worker, self.client, self.request, part, run, IfBlocked::Waits).await {
                            Ok(answer) => match size::veto(part).and_then(|veto| veto(answer.len())) {
                                Some(error) => Err(error),
                                None => return answer,
                            },
                            Err(error) => Err(error),
                        }
                    }
                    Some(node) => self.ask_once(node, part, run, seen).await,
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
            match self.after(part, run, &error, refusal) {
                Recovery::Again => {}
                Recovery::Now => continue,
                Recovery::Each => return Box::pin(self.resolve_each(part)).await,
                Recovery::Recall => {
                    run.attempt.before += 1;
                    let may_span_partitions =
                        part.places.len() > 1 || matches!(part.target, Target::Partitions(_));
                    if run.attempt.before == 1 && may_span_partitions {
                        return Box::pin(self.resolve_recorded(part, run)).await;
                    }
                }
                Recovery::Answer(answer) => return answer,
                Recovery::Fail(error) => return self.fail(part, error),
                Recovery::Unknown(cause) => return self.unknown(part, cause),
            }
            if is_overdue(worker, self.until) || self.is_given_up(part) {
                if run.attempt.before > 0 {
                    return self.unknown(part, Cause::Unserved);
                }
                self.note_failure(Failure::Unserved);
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

    /// Whether `part` must no longer be sent. A consumer that has only stopped sending may still ask for a job that it has popped.
    fn is_given_up(&self, part: &Part) -> bool {
        let client = &self.client.shared;
        client.has_given_up() && !(client.has_withdrawn() && part_only_reads(part))
    }

    /// Decides what to do after a part got no answer.
    fn after(&self, part: &Part, run: Run, error: &CallError, refusal: Option<Refusal>) -> Recovery {
        let may_have_run = run.attempt.before > 0;
        match error {
            // A request to all nodes needs no answer from one that no longer serves anything.
            _ if matches!(part.target, Target::Node(node) if !self.worker.state.cluster.map().serves(node)) => {
                Recovery::Answer(Vec::new())
            }
            CallError::TooLarge(_) => Recovery::Answer(
                b"-ERR the request is too large to be passed on to another node\r\n".to_vec(),
            ),
            _ if refusal == Some(Refusal::NotUnderstood) => Recovery::Fail(UNREADABLE),
            _ if refusal == Some(Refusal::Forgotten) => Recovery::Unknown(Cause::Forgotten),
            _ if refusal == Some(Refusal::NotBefore) => Recovery::Now,
            // Its keys may now be served by several nodes.
            CallError::Refused(_) if part.places.len() > 1 && !may_have_run => Recovery::Each,
            error if error.is_harmless() => Recovery::Again,
            _ if run.attempt.before == u8::MAX => Recovery::Unknown(Cause::Unserved),
            _ if run.attempt.is_followed => Recovery::Recall,
            _ if part_only_reads(part)
                && !is_followed_by_change(&self.worker.state, self.request, part, self.later) =>
            {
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
            _ if self.request.merge == Merge::Sum => Recovery::Answer(Vec::new()),
            // Other requests to all nodes, such as SCRIPT LOAD, can safely run twice.
            _ => Recovery::Again,
        }
    }

    /// Sends a part to `node` and waits for the answer. `seen` is the version of the map that names the node.
    async fn ask_once(&mut self, node: NodeId, part: &Part, run: Run, seen: u64) -> Result<Bytes, CallError> {
        let sender = link_soon(self.worker, node).await.ok_or(CallError::Full)?;
        if self.is_given_up(part) {
            return Err(CallError::Full);
        }
        let asked = if large::is_large(part) {
            debug_assert!(self.request.required().is_none(), "watches do not travel this way");
            let reply = Box::pin(large::send(self.worker, &sender, self.request, part, run)).await?;
            Asked::new(&sender, reply.with_veto(size::veto(part)), run)
        } else {
            send(self.worker, &sender, self.request, part, run, false, size::veto(part))?
        };
        await_reply(self.worker, part, asked, seen, &mut self.client.report).await
    }

    /// Completes the first `answer` to a part for the partitions in `share`, which may have moved to several nodes.
    /// They may go on moving one by one, so this must not recurse.
    async fn resolve_shares(&mut self, part: &Part, mut share: PartitionSet, mut answer: Vec<u8>) -> Vec<u8> {
        let mut answers = Vec::new();
        loop {
            // Only a count can be unfinished. Other answers may begin with the same bytes by chance.
            if let Some(count) = sliced::unfinished(&answer)
                && self.request.merge == Merge::Sum
            {
                self.until = self.until.max(Instant::now() + REQUEST_TIMEOUT);
                self.shares.extend(by_primary(share, &self.worker.state.cluster.map()).into_values());
                answer = count.to_vec();
            }
            match self.shares.pop() {
                Some(next) => share = next,
                None if answers.is_empty() => return answer,
                None => break,
            }
            let target = Target::Partitions(share);
            let requests = part.requests.clone();
            let one = Part { target, requests, places: Vec::new(), ..*part };
            answers.push(std::mem::replace(&mut answer, self.resolve_unmodified(&one, None).await));
        }
        answers.push(answer);
        merge(self.request, proto(self.request), answers)
    }

    /// Gets the answer to a part of several keys by asking for each key separately.
    pub(super) async fn resolve_each(&mut self, part: &Part) -> Vec<u8> {
        let parts = self.split_by_key(part);
        let mut answers = Vec::with_capacity(parts.len());
        for one in &parts {
            answers.push(self.resolve(one, None).await);
        }
        if part.form == Form::Memcached {
            return multiget::merge(&parts, &answers);
        }
        if self.request.merge != Merge::Places {
            return merge(self.request, proto(self.request), answers);
        }
        if let Some(error) = take_error(&mut answers) {
            return error;
        }
        // Each answer is an array of one element, in the order of this part's keys.
        let mut all = format!("*{}\r\n", answers.len()).into_bytes();
        for answer in &answers {
            all.extend_from_slice(answer.strip_prefix(b"*1\r\n").unwrap_or(answer));
        }
        all
    }

    /// Gets the answer to a part that may have run by asking each partition what its record says.
    async fn resolve_recorded(&mut self, part: &Part, run: Run) -> Vec<u8> {
        let alone = |partition| {
            let target = Target::Partitions(PartitionSet::from_iter([partition]));
            Part { target, requests: part.requests.clone(), places: Vec::new(), ..*part }
        };
        let parts = match part.target {
            Target::Partitions(all) => all.iter().map(alone).collect(),
            _ => group_by_partition(self.split_by_key(part)),
        };
        let mut answers = Vec::new();
        for one in &parts {
            let earlier = self.failure.take();
            let answer = self.resolve_run(one, run, None).await;
            let is_unknown = self.failure_since(earlier) == Some(Failure::Unknown);
            // A single answer is not merged: that would put the values of a read at their indexes in the whole request.
            if parts.len() == 1 || is_unknown {
                return answer;
            }
            answers.push(answer);
        }
        merge(self.request, proto(self.request), answers)
    }

    /// Continues a SCAN on further nodes after this `answer` of the first.
    async fn scan_on(&mut self, mut answer: Vec<u8>) -> Vec<u8> {
        let first = &self.request.parts[0];
        let mut scanned = Scanned::default();
        while scanned.add(&answer) {
            let Some((partition, next)) = scanned.next(first.requests[0].as_args()) else {
                return scanned.reply(self.request.proto);
            };
            let target = Target::Partition(partition);
            let requests = smallvec![next];
            answer = self.resolve(&Part { target, requests, places: Vec::new(), ..*first }, None).await;
        }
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

    /// Splits a part of several keys into one part per key.
    fn split_by_key(&self, part: &Part) -> Vec<Part> {
        split_by_key(&self.request.sharding, self.request.db, part)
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

/// Whether a request is a FLUSHALL or a FLUSHDB.
fn is_flush(request: &Forwarded) -> bool {
    let row = || table::find(request.parts.first()?.requests.first()?.as_args()).ok();
    request.merge == Merge::Same && row().is_some_and(|row| row.is(Fact::Flushes))
}

/// The node that serves the part under the current map.
fn serving_node(worker: &Worker, part: &Part) -> Option<NodeId> {
    node_of(&worker.state.cluster.local_map(), part)
}

/// Whether the client has already sent changes to the same keys, or the same unsharded database, after this part of
/// `request`. If the part's answer is lost, these may have run, and a read that is sent again would return what came after it.
fn is_followed_by_change(state: &State, request: &Forwarded, part: &Part, later: &[Forwarded]) -> bool {
    let mut read = Footprints::default();
    let mut footprints = Vec::new();
    footprint::of_part(state, part, &mut footprints);
    read.add(&footprints);
    let is_unsharded = state.keyspace.sharding().home(request.db).is_some();
    // Every read of a pipeline comes here, so most changes are dismissed without a look at their keys.
    let is_apart = |change: &Part| {
        // Footprints place keys by their slots, so this shortcut needs the default sharding.
        let is_in_one =
            change.is_recorded && change.places.len() <= 1 && state.keyspace.sharding().is_default();
        is_in_one && matches!(change.target, Target::Partition(partition) if !read.reach(partition))
    };
    let parts = later.iter().flat_map(|other| other.parts.iter().map(|part| (other.db, part)));
    parts.filter(|(_, part)| !is_apart(part) && part_changes(part)).any(|(db, change)| {
        footprints.clear();
        footprint::of_part(state, change, &mut footprints);
        let is_in_same_unsharded_db = is_unsharded && db == request.db;
        is_in_same_unsharded_db || read.meet(&footprints)
    })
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
        queue => Distributed::transaction(queue, Watching::default()),
    })
}

/// Whether the node that a part is for no longer serves all keys of its `request`, which is in database `db`.
fn has_scattered(worker: &Worker, db: usize, part: &Part, request: &Distributed) -> bool {
    let keyspace = &worker.state.keyspace;
    let map = worker.state.cluster.local_map();
    let on_keys = request.requests.iter().filter(|(row, _)| !table::is_whole(row.command));
    let mut all = on_keys.map(|(row, args)| {
        reach(&keyspace.sharding(), db, keyspace.databases(), row.command, args.as_args())
    });
    all.any(|partitions| partitions.iter().any(|partition| map.primary(partition) != node_of(&map, part)))
}

/// Whether these parts are for several nodes.
fn spans_nodes(worker: &Worker, parts: &[Part]) -> bool {
    let map = worker.state.cluster.local_map();
    parts.iter().any(|one| node_of(&map, one) != node_of(&map, &parts[0]))
}

/// Splits a part of several keys of database `db` into one part per key.
fn split_by_key(sharding: &Sharding, db: usize, part: &Part) -> Vec<Part> {
    let partition_of = |key: &[u8]| sharding.partition_of(db, key);
    if part.form == Form::Memcached {
        return multiget::split_by_key(part, partition_of);
    }
    let (args, common) = part.own_and_common();
    let stride = (args.len() - 1) / part.places.len();
    let of_key = |(at, place): (usize, &usize)| {
        let first = 1 + at * stride;
        let mut request = OwnedArgs::from(args.first(1));
        args.from(first).first(stride).iter().chain(common).for_each(|arg| request.push(arg));
        let target = Target::Partition(partition_of(&args[first]));
        Part { target, requests: smallvec![request], places: vec![*place], ..*part }
    };
    part.places.iter().enumerate().map(of_key).collect()
}

/// Joins parts of one key each into one part per partition.
fn group_by_partition(by_key: Vec<Part>) -> Vec<Part> {
    let mut parts: Vec<Part> = Vec::new();
    for one in &by_key {
        let (key_args, _) = one.own_and_common();
        match parts.iter_mut().find(|other| other.target == one.target) {
            Some(other) => {
                key_args.from(1).iter().for_each(|arg| other.requests[0].push(arg));
                other.places.extend(&one.places);
            }
            None => {
                parts.push(Part { requests: smallvec![key_args.into()], places: one.places.clone(), ..*one })
            }
        }
    }
    if let Some(first) = by_key.first() {
        let (_, common) = first.own_and_common();
        for arg in common {
            parts.iter_mut().for_each(|part| part.requests[0].push(arg));
        }
    }
    parts
}

/// Waits for the answer of the node that was asked, but not if another node replaces it first: then no answer
/// will come.
async fn await_reply(
    worker: &Worker,
    part: &Part,
    Asked { node: asked, mut reply, .. }: Asked,
    mut seen: u64,
    report: &mut Report,
) -> Result<Bytes, CallError> {
    let cluster = &worker.state.cluster;
    loop {
        tokio::select! {
            biased;
            answer = &mut reply => return answer.map(|answer| without_report(answer, report)),
            () = cluster.newer(seen) => {}
        }
        seen = cluster.version();
        let map = cluster.map();
        // A planned handover answers everything it was asked; a node that fell silent does not.
        let still_leads = |partition| map.primary(partition) == Some(asked);
        if !map.serves(asked) && !matches!(part.target, Target::Partition(p) if still_leads(p)) {
            return Err(CallError::Unknown(Arc::new(LinkError::Silent)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;
    use crate::routing::run::tests::forwarded;

    /// A client sent `LINDEX key -1` and `RPUSH key x` together. The node that served the key died after it had run
    /// both, and the LINDEX, sent again to the next node, returned the x.
    #[test]
    fn reads_are_not_sent_again_after_a_later_change() {
        let state = State::new(Config::default(), 1, Default::default());
        let follows = |read: &str, later: &[&str]| {
            let read = forwarded(read);
            let later: Vec<Forwarded> = later.iter().copied().map(forwarded).collect();
            is_followed_by_change(&state, &read, &read.parts[0], &later)
        };
        assert!(!follows("lindex {a}1 -1", &["llen {a}1", "rpush {a}2 x", "rpush b x"]));
        assert!(follows("lindex {a}1 -1", &["llen {a}1", "rpush {a}1 x"]));
        assert!(follows("sinter a b", &["sadd b x"]));
    }

    /// The node that served the key once refused requests longer than 512 MB, whatever the limit for clients
    /// was.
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
