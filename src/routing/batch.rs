//! Gets the answers to the forwarded requests of one batch of a connection, in their order (`stages.rs`).
//!
//! Replies usually leave at the end of the batch, which is short enough for answers that are not large. If large ones take too much
//! memory, the batch waits until its client has read the first ones. Answers that arrive meanwhile may be dropped (`size.rs`).

mod locked;

use super::flight::Flight;
use super::outcome::Failure;
use super::pending::resend::Resender;
use super::pending::validation;
use super::run::Numbers;
use super::{
    Asked, Asks, PendingRequest, account, ask_all, closes_unknown, combined, count_error, own_script, size,
    stages, without_report,
};
use crate::command::connection::tracking::remember_elsewhere;
use crate::command::script;
use crate::engine::admit::cut_off;
use crate::engine::client::{Client, Ending};
use crate::engine::memcache::has_won;
use crate::engine::place::forwarded::{Form, Forwarded, Part};
use crate::engine::record::report::{self, Report};
use crate::engine::settle::messages;
use crate::engine::settle::unconfirmed::{Answered, Cut};
use crate::engine::table::command::Merge;
use crate::memory;
use crate::state::State;
use crate::state::clients::limits;
use crate::transaction::Task;
use crate::worker::tasks::erased;
use crate::worker::{REQUEST_TIMEOUT, Worker, patience};
use bytes::Bytes;
use shoal_protocol::resp::{Mark, OwnedArgs};
use smallvec::SmallVec;
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

/// How long early replies may hold up the later stages, for replicas or the log.
const EARLY_REPLY_TIMEOUT: Duration = Duration::from_secs(1);

/// So many reads may be repeated without locks after a validation has failed.
const MAX_READS_WITHOUT_LOCKS: usize = 16;

/// The way to a batch's client, before the batch has ended.
pub(crate) trait Outlet {
    /// Takes the first `answers`, which are final, and sends what it can without waiting. Returns false if it takes none.
    fn send(&mut self, answers: &mut [(Mark, Bytes)]) -> bool;

    /// Ready with true once all that it has taken is sent, and with false if the batch must not wait for that.
    fn poll_sent(&mut self, task: &mut Context<'_>) -> Poll<bool>;
}

/// A batch that is being answered. The *place* of a request is its index among the forwarded ones.
struct Batch<'a> {
    worker: &'a Rc<Worker>,
    client: &'a mut Client,
    answered: &'a mut Answered,
    until: &'a mut Instant,
    /// By place, the original commands of transactions whose script digests were replaced by sources for sending.
    queues: BTreeMap<usize, SmallVec<OwnedArgs, 1>>,
    /// `None` once early replies have failed. The end of the batch deals with the cause.
    outlet: Option<&'a mut dyn Outlet>,
    /// The time before which the keys of validated reads must have last changed.
    since_ns: u64,
    /// How many answers the outlet has taken.
    taken: usize,
    /// The length of the answers in memory, of those among them that the outlet has taken, and of those that have left.
    bytes: usize,
    taken_bytes: usize,
    drained_bytes: usize,
    has_failed: bool,
    has_unknown: bool,
}

/// Collects in `answered` the answers to all that `client` has forwarded. `until` is the deadline for requests whose keys no
/// node serves; it is extended by the time that nodes take to answer. If the requests have been sent, `flight` has them.
pub(crate) async fn answer(
    worker: &Rc<Worker>,
    client: &mut Client,
    flight: Option<Box<Flight>>,
    answered: &mut Answered,
    until: &mut Instant,
    outlet: Option<&mut dyn Outlet>,
) {
    if !crate::broadcast::settings::known(worker, client, *until).await {
        client.ending = Ending::Now;
        return;
    }
    let is_one_stage = flight.is_some() || stages::is_one(&mut client.pipeline);
    if is_one_stage && flight.is_none() {
        validation::begin(&worker.state, client);
    }
    let since_ns = client.pipeline.order.since_ns;
    let mut forwarded = client.pipeline.take();
    // Track before sending, as the keys may change right after they are read.
    track(&worker.state, &forwarded);
    let mut batch = Batch::new(worker, client, answered, until, &forwarded);
    (batch.outlet, batch.since_ns) = (outlet.map(|outlet| outlet as _), since_ns);
    if is_one_stage {
        batch.answer_stage(&mut forwarded, 0, flight).await;
    } else {
        Box::pin(batch.answer_stages(&mut forwarded)).await;
    }
    batch.end(forwarded);
}

/// [`answer`] for a batch with a request that may block.
pub(crate) fn answer_blocking<'a>(
    worker: &'a Rc<Worker>,
    client: &'a mut Client,
    flight: Option<Box<Flight>>,
    until: &'a mut Instant,
) -> Task<'a, Box<Answered>> {
    let is_alone = matches!(&*client.pipeline.forwarded, [Forwarded { distributed: None, parts, .. }] if parts.len() == 1);
    if !is_alone || flight.is_some() {
        return Box::pin(async move {
            let mut answered = Box::<Answered>::default();
            answer(worker, client, flight, &mut answered, until, None).await;
            answered
        });
    }
    // The usual case: the request is alone, and has not been sent. It skips the code for stages, whose futures would
    // double the memory of a blocked client.
    Box::pin(async move {
        if !erased(crate::broadcast::settings::known(worker, client, *until)).await {
            client.ending = Ending::Now;
            return Box::default();
        }
        let mut forwarded = client.pipeline.take();
        forwarded.shrink_to_fit();
        track(&worker.state, &forwarded);
        let request = &forwarded[0];
        let mut awaiting = AnswerWait::begin(client, None);
        let answer = PendingRequest::new(worker, client, request, &[], *until, &mut awaiting.failure)
            .block(&request.parts[0])
            .await;
        let mut answered = Box::<Answered>::default();
        let mut batch = Batch::new(worker, client, &mut answered, until, &forwarded);
        let answer = batch.conclude(request, 0, awaiting, answer);
        batch.note_answer(request, 0, answer);
        batch.end(forwarded);
        answered
    })
}

/// The state of the wait for one answer, from which [`Batch::conclude`] learns what the answer depends on.
struct AnswerWait {
    began: Instant,
    /// The connection's count of additions to its waits, when this began. If it has grown, a part has run here.
    waits: u32,
    /// The request's number, if it had been sent by then.
    number: Option<u64>,
    failure: Option<Failure>,
}

impl AnswerWait {
    fn begin(client: &Client, number: Option<u64>) -> AnswerWait {
        AnswerWait {
            began: Instant::now(),
            waits: client.conditions.waits.additions(),
            number,
            failure: None,
        }
    }
}

impl<'a> Batch<'a> {
    fn new(
        worker: &'a Rc<Worker>,
        client: &'a mut Client,
        answered: &'a mut Answered,
        until: &'a mut Instant,
        requests: &[Forwarded],
    ) -> Self {
        answered.answers = requests.iter().map(|request| (request.mark, Bytes::new())).collect();
        Batch {
            worker,
            client,
            answered,
            until,
            queues: BTreeMap::new(),
            outlet: None,
            since_ns: 0,
            taken: 0,
            bytes: 0,
            taken_bytes: 0,
            drained_bytes: 0,
            has_failed: false,
            has_unknown: false,
        }
    }

    /// Answers `requests` that cannot all be sent at once.
    async fn answer_stages(&mut self, mut requests: &mut [Forwarded]) {
        let (state, total) = (&*self.worker.state, requests.len());
        let mut setbacks = combined::Setbacks::default();
        while !requests.is_empty() {
            let place = total - requests.len();
            self.await_local_changes().await;
            if self.has_ended() {
                return messages::skipped(self.client, &requests[0], place);
            }
            let version = state.cluster.version();
            if setbacks.allow(place, version)
                && let Some(count) = combined::count(state, self.client, requests, place)
            {
                if self.answer_combined(&requests[..count], place).await {
                    requests = &mut requests[count..];
                    self.end_transaction(place + count, requests).await;
                    continue;
                }
                // The attempt may have shown that a script uses undeclared keys, so that fewer belong together.
                if combined::count(state, self.client, requests, place).is_some_and(|now| now < count) {
                    continue;
                }
                setbacks.add(place..place + count, version);
            }
            let len = stages::first_len(requests, self.client.pipeline.has_long_answers);
            let stage = requests.split_off_mut(..len).expect("they are among the requests");
            let is_transaction = stages::needs_transaction(&stage[0]);
            if stage[0].is_bulk_read() {
                self.answer_under_locks(&stage[0], place).await;
            } else if stage[0].grouping.partition.is_none() && stages::is_wide_change(&stage[0]) {
                Box::pin(self.answer_key_by_key(&stage[0], place)).await;
            } else {
                self.answer_stage(stage, place, None).await;
            }
            if is_transaction {
                self.end_transaction(place + len, requests).await;
            }
        }
    }

    /// Sends the first `count` answers, the last of which a transaction has given, before the `later` requests.
    async fn end_transaction(&mut self, count: usize, later: &[Forwarded]) {
        if memory::fills_window(self.bytes) && !later.is_empty() {
            self.drain(count, later, &[]).await;
        } else {
            self.reply_early(count).await;
        }
    }

    /// Sends the first `count` answers, as the rest may take many round trips. A queue's consumer could meanwhile finish a
    /// job, and announce that to a producer that does not know the job's id yet.
    async fn reply_early(&mut self, count: usize) {
        if self.outlet.is_none() || count == self.answered.answers.len() {
            return;
        }
        let began = Instant::now();
        let is_confirmed = self.confirm_first(count).await;
        let first = &mut self.answered.answers[..count];
        self.taken_bytes += first[self.taken..].iter().map(|(_, answer)| answer.len()).sum::<usize>();
        self.taken = count;
        self.outlet.take_if(|outlet| !(is_confirmed && outlet.send(first)));
        *self.until += began.elapsed();
    }

    /// Waits until the client has got the first `count` answers, so that the next ones have room. The `later` requests have been
    /// `asked`.
    async fn drain(&mut self, count: usize, later: &[Forwarded], asked: &[Option<Asked>]) {
        // Their messages would wait for this client, and so would those of others for the same keys.
        let state = &self.worker.state;
        let may_be_heard = || state.has_subscribers() || !state.is_in_touch();
        let are_held = later.iter().any(|request| request.caller.holds) && may_be_heard();
        if are_held || self.client.has_steps_after(count - 1) {
            return;
        }
        self.reply_early(count).await;
        let Some(outlet) = &mut self.outlet else { return };
        let (request, shared, began) = (&mut self.client.request, &self.client.shared, Instant::now());
        request.reply_permit.set(if limits::may_be_awaited(shared) { self.bytes } else { 0 });
        shared.figures.relayed.store(self.taken_bytes, Relaxed);
        shared.figures.held.store(request.reply_permit.bytes(), Relaxed);
        // Dropped answers have to be recalled while their records are certain to be kept.
        let kept_until_ns =
            asked.iter().flatten().map(|asked| asked.run.kept_until_ns).min().unwrap_or(u64::MAX);
        let kept = Duration::from_nanos(kept_until_ns.saturating_sub(self.worker.state.cluster.now_ns()));
        let limit = kept.saturating_sub(REQUEST_TIMEOUT);
        let is_sent = tokio::time::timeout(limit, poll_fn(|task| outlet.poll_sent(task))).await == Ok(true);
        shared.figures.held.store(0, Relaxed);
        *self.until += began.elapsed();
        if is_sent {
            request.reply_permit.set(0);
            let sent = std::mem::take(&mut self.taken_bytes);
            self.drained_bytes += sent;
            // An error in place of an answer was not counted.
            self.bytes = self.bytes.saturating_sub(sent);
            request.relayed_bytes = request.relayed_bytes.min(self.bytes);
        } else {
            self.outlet = None;
        }
    }

    /// Waits for all that the first `count` answers and the replies before them depend on, and delivers their messages.
    /// Returns whether they may be sent. If the messages do not arrive, the connection is closed.
    async fn confirm_first(&mut self, count: usize) -> bool {
        let state = &self.worker.state;
        self.answered.has_lapsed |= !self.client.conditions.lease.end(&state.cluster);
        if self.has_failed || self.has_ended() || self.answered.has_lapsed {
            return false;
        }
        if !self.client.conditions.asked.is_empty() || !self.client.may_release_early(count) {
            return false;
        }
        let acknowledged = poll_fn(|task| self.client.conditions.waits.poll(task));
        if tokio::time::timeout(EARLY_REPLY_TIMEOUT, acknowledged).await != Ok(true) {
            return false;
        }
        self.client.unconfirmed.clear();
        self.answered.unconfirmed.clear();
        if let Some(messages) = &mut self.client.conditions.messages {
            let mut arrivals = messages.take_first(count).release(state, self.client.shared.id);
            if patience::await_in_time(&state.cluster, poll_fn(|task| arrivals.poll(task))).await.is_none() {
                self.client.ending = Ending::Now;
                return false;
            }
        }
        true
    }

    /// Waits until the replicas have what the batch has changed or read at this node, which has only then taken effect, and until
    /// blocked clients have moved what it has pushed. Other nodes wait for that before they answer.
    async fn await_local_changes(&mut self) {
        let all = &mut self.client.conditions.waits;
        if all.is_pending() || all.has_movers() {
            let mut waits = all.of_replicas();
            all.pass_movers_to(&mut waits);
            // The result can be ignored: the replies wait for the same replicas, and report a failure.
            patience::await_until(&self.worker.state.cluster, *self.until, poll_fn(|task| waits.poll(task)))
                .await;
        }
    }

    /// Whether the connection will be closed without further replies, so that no further request should run.
    fn has_ended(&self) -> bool {
        self.client.ending == Ending::Now || (self.has_unknown && closes_unknown(self.worker))
    }

    /// The version of the map under which the `requests` may be sent together.
    fn routed_under(&self, requests: &[Forwarded]) -> u64 {
        // Under any map, a partition has one node.
        if requests.iter().all(|request| request.grouping.partition.is_some()) {
            self.worker.state.cluster.version()
        } else {
            self.client.pipeline.routed_under
        }
    }

    /// Answers the `requests` from place `first` on by one transaction; false if nothing was done.
    async fn answer_combined(&mut self, requests: &[Forwarded], first: usize) -> bool {
        let began = Instant::now();
        self.client.request.later_requests = 0;
        let answers = Box::pin(combined::run(self.worker, self.client, requests)).await;
        *self.until += began.elapsed();
        let Some(mut answers) = answers else { return false };
        for (place, request) in (first..).zip(requests) {
            let answer = if let Some(reply) = answers.take(self.client, request) {
                memory::set_aside(reply)
            } else {
                let (until, mut failure) = (*self.until, None);
                let mut pending =
                    PendingRequest::new(self.worker, self.client, request, &[], until, &mut failure);
                let error = pending.undecided();
                self.note_failure(request, Failure::Unknown);
                error
            };
            self.note_answer(request, place, answer.into());
        }
        true
    }

    /// Answers the `requests` of one stage, from place `first` on. If they have been sent, `flight` has them.
    async fn answer_stage(
        &mut self,
        mut requests: &mut [Forwarded],
        first: usize,
        flight: Option<Box<Flight>>,
    ) {
        for (request, place) in requests.iter_mut().zip(first..) {
            if let [part @ Part { form: Form::Transaction, .. }] = &mut *request.parts
                && part.requests.iter().any(|args| script::digest(args.as_args()).is_some())
            {
                self.queues.insert(place, part.requests.clone());
                inline_scripts(self.worker, part).await;
            }
        }
        let (mut asked, mut numbers): (Asks, Numbers) = match flight {
            Some(flight) => (flight.asked, flight.numbers),
            None => {
                self.client.request.later_requests = (self.answered.answers.len() - 1 - first) as u32;
                let sent = ask_all(self.worker, self.client, requests, self.routed_under(requests));
                self.client.request.later_requests = 0;
                sent
            }
        };
        let (mut resender, mut done, mut place) = (Resender::default(), 0, first);
        while let Some(request) = requests.split_off_first_mut() {
            let parts = &mut asked[done..][..request.parts.len()];
            done += parts.len();
            let (answer, has_failed, was_sent_alone) =
                match ready_answer(request, parts, &mut self.client.report) {
                    Some(answer) => (answer, false, false),
                    None => self.await_answer(request, place, parts, requests).await,
                };
            let length = answer.len();
            numbers.note_answer(&answer);
            if has_failed || self.is_valid(request, place, &answer) {
                self.note_answer(request, place, answer);
            } else {
                self.discard(request, place, &answer);
            }
            place += 1;
            // Validated reads need no order among themselves.
            if std::mem::take(&mut self.client.request.has_repeated_read) && request.validation.is_none() {
                size::repeat_later_reads(&self.worker.state, requests, &mut asked[done..]);
            }
            if std::mem::take(&mut self.client.request.has_dropped_answer) {
                size::repeat_later_reads(&self.worker.state, requests, &mut asked[done..]);
                resender.expect_answers_of(length, requests.len());
            }
            let is_last = place == self.answered.answers.len();
            if self.outlet.is_some()
                && memory::fills_window(self.bytes)
                && !is_last
                && self.answered.cut.is_none()
            {
                // Replies that leave early end the list of this node's own reads, so none of those may be left behind.
                if self.client.unconfirmed.forwarded_before_last() >= place {
                    self.answered.cut = Some(Cut { after: place - 1, is_void: false, needs_locks: false });
                } else {
                    Box::pin(self.drain(place, requests, &asked[done..])).await;
                }
            }
            if was_sent_alone && !requests.is_empty() {
                let began = Instant::now();
                Box::pin(resender.send_requests(self.worker, self.client, requests, &mut asked, done)).await;
                *self.until += began.elapsed();
            }
        }
    }

    /// Whether the `answer` to the `request` at `place` may be passed on. Cuts the batch at the first that fails its validation.
    fn is_valid(&mut self, request: &Forwarded, place: usize, answer: &[u8]) -> bool {
        let (cluster, report) = (&self.worker.state.cluster, &self.client.report);
        if self.answered.cut.is_none()
            && request.validation.is_some()
            && !validation::passes(request, report, cluster.now_ns() - self.since_ns)
            && !validation::is_one_key(request, report, answer)
        {
            // Locks take more CPU time than a few further rounds. But each round sends all the rest again. A second one mostly
            // succeeds, as the first look at a key may be what confirms its last change.
            let is_short = self.answered.answers.len() - place <= MAX_READS_WITHOUT_LOCKS;
            let may_validate = request.is_counted
                || (is_short && self.client.pipeline.mix.favours_reads(&self.worker.state));
            self.answered.cut = Some(validation::cut(request, place, report, answer, may_validate));
            cluster.coordinated.reread.add(1);
        }
        // A second read of a stale item would leave nobody to refresh it.
        !self.answered.cut.is_some_and(|cut| cut.covers(place)) || has_won(answer)
    }

    /// Counts a read that has to run again, which it then does uncounted, as do those of this node.
    #[cold]
    fn discard(&mut self, request: &Forwarded, place: usize, answer: &[u8]) {
        // The keys that it has found expired may have raised events.
        messages::answered(self.client, request, place);
        let queue =
            if request.parts[0].form == Form::Transaction { &*request.parts[0].requests } else { &[] };
        report::answered(&self.worker.state, self.worker.stats(), self.client, request, queue, answer);
        self.drained_bytes += answer.len();
    }

    /// Waits for the answer to a `request` whose parts have been `asked` together with the `later` requests. Also returns whether it
    /// has failed, and whether a part has taken a round trip of its own, in which case the later requests probably have to be sent again.
    async fn await_answer(
        &mut self,
        request: &mut Forwarded,
        place: usize,
        asked: &mut [Option<Asked>],
        later: &[Forwarded],
    ) -> (Bytes, bool, bool) {
        let number = asked.iter().flatten().next().map(|asked| asked.run.attempt.request);
        let mut awaiting = AnswerWait::begin(self.client, number);
        let distributed = request.distributed.take();
        if distributed.is_some() {
            Box::pin(self.await_local_changes()).await;
        }
        self.client.request.later_requests = (self.answered.answers.len() - 1 - place) as u32;
        // If this request was not sent, no later request was sent to its node either.
        let later = if number.is_some() { later } else { &[] };
        let mut pending =
            PendingRequest::new(self.worker, self.client, request, later, *self.until, &mut awaiting.failure);
        let answer = match distributed {
            Some(distributed) => Box::pin(pending.distribute_counting(*distributed)).await,
            None => Box::pin(pending.resolve_parts(asked)).await,
        };
        let was_sent_alone = pending.lone_answers > 0;
        self.client.request.later_requests = 0;
        let has_failed = awaiting.failure.is_some();
        (self.conclude(request, place, awaiting, answer), has_failed, was_sent_alone)
    }

    /// Notes what an awaited `answer` depends on, and how it has failed.
    fn conclude(
        &mut self,
        request: &Forwarded,
        place: usize,
        awaiting: AnswerWait,
        answer: Vec<u8>,
    ) -> Bytes {
        let AnswerWait { began, waits, number, failure } = awaiting;
        // If this node has run a part, the answer depends on its lease and its replicas.
        let has_lapsed = !self.client.conditions.lease.end(&self.worker.state.cluster);
        if has_lapsed || self.client.conditions.waits.additions() != waits {
            self.answered.has_lapsed |= has_lapsed;
            self.answered.unconfirmed.push(place);
        }
        if failure == Some(Failure::Unknown) && request.caller.holds {
            // The report that names its held messages was lost with the answer, so release them by the request's
            // number. If that is unknown too, they are released after all others.
            self.client.report.note_held(number.unwrap_or_default());
        }
        if let Some(failure) = failure {
            self.note_failure(request, failure);
        }
        if failure == Some(Failure::Unserved) && self.client.shared.has_given_up() {
            messages::skipped(self.client, request, place);
        }
        if failure != Some(Failure::Unserved) {
            // The deadline limits only the time during which no node serves the keys.
            *self.until += began.elapsed();
        } else if !request.is_counted && !request.is_silent {
            // A read that is sent again was counted when it first ran, but did not fail in this way then.
            count_error(self.worker, request, &answer);
        }
        // The answer is set aside, as a slow client may keep it in memory for long.
        memory::set_aside(answer).into()
    }

    fn note_failure(&mut self, request: &Forwarded, failure: Failure) {
        self.has_failed = true;
        self.has_unknown |= failure == Failure::Unknown && !request.is_silent;
    }

    fn note_answer(&mut self, request: &Forwarded, place: usize, answer: Bytes) {
        messages::answered(self.client, request, place);
        let queue = self.queues.remove(&place);
        self.answered.answers[place].1 =
            account(self.worker, self.client, request, queue.as_deref(), answer, &mut self.bytes);
    }

    fn end(self, forwarded: Vec<Forwarded>) {
        let Batch { worker, client, .. } = self;
        let may_write = |request: &Forwarded| {
            request.parts.is_empty() || request.parts.iter().any(|part| !part.is_repeatable)
        };
        if let Some(tracked) = &client.tracking
            && let Some(write) = forwarded.iter().position(may_write)
        {
            // The invalidation for the client's own write also ends the tracking of keys that it read afterwards.
            track(&worker.state, &forwarded[write + 1..]);
            // The primary may have dropped that invalidation. Its notice of that takes another link than its answer,
            // and may be late, so invalidate all keys.
            if worker.state.may_be_given_up() {
                tracked.tracker.tell(None);
            }
        }
        // Restore the database that CLIENT LIST shows, which a script may have changed.
        client.select(client.db);
        client.pipeline.note_sizes(self.drained_bytes + self.bytes, forwarded.len());
        if self.has_failed {
            cut_off::let_go(&worker.state, client);
        }
        if self.has_unknown && closes_unknown(worker) {
            client.ending = Ending::Now;
        }
        self.answered.requests = forwarded;
    }
}

/// Tracks the keys that these `requests` of a caching client read.
fn track(state: &State, requests: &[Forwarded]) {
    for request in requests {
        if let Some(tracker) = &request.caller.tracker {
            let all = request.parts.iter().flat_map(|part| &part.requests);
            all.for_each(|args| remember_elsewhere(state, tracker, args.as_args()));
        }
    }
}

/// The answer to a request that was forwarded unmodified, if it has already arrived. After the first answer
/// of a batch, that is nearly always so.
fn ready_answer(request: &Forwarded, asked: &mut [Option<Asked>], report: &mut Report) -> Option<Bytes> {
    let ([_], [Some(Asked { reply, .. })], Merge::Only) = (&*request.parts, asked, request.merge) else {
        return None;
    };
    if request.is_silent {
        return None;
    }
    match Pin::new(reply).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(Ok(answer)) => Some(without_report(answer, report)),
        _ => None,
    }
}

/// Replaces the digests in a transaction by the sources that this node knows: once the transaction runs, an
/// unknown script can no longer be fetched.
async fn inline_scripts(worker: &Rc<Worker>, part: &mut Part) {
    for args in &mut part.requests {
        if let Some(digest) = script::digest(args.as_args())
            && let Some(source) = own_script(worker, digest).await
        {
            *args = script::with_source(args.as_args(), &source);
        }
    }
}
