//! Gets the answers to the forwarded requests of one batch of a connection, wave by wave.
//!
//! Replies usually leave at the end of the batch, which is short enough for answers that are not large. If large ones take too much
//! memory, the batch waits until its client has read the first ones. Answers that arrive meanwhile may be dropped (`size.rs`).

mod repeats;

use super::flight::Flight;
use super::outcome::Failure;
use super::pending::resend::Resender;
use super::pending::validation;
use super::run::{self, Numbers};
use super::{
    Asked, Asks, PendingRequest, account, ask_all, closes_unknown, combined, count_error, own_script, size,
    without_report,
};
use crate::command::connection::tracking::remember_elsewhere;
use crate::command::script;
use crate::engine::admit::cut_off;
use crate::engine::client::{Client, Ending};
use crate::engine::place::distributed::{Distributed, runs_script};
use crate::engine::place::forwarded::{Form, Forwarded, Part};
use crate::engine::place::stages;
use crate::engine::place::waves::signal;
use crate::engine::record::report::{Detail, Report};
use crate::engine::settle::messages;
use crate::engine::settle::unconfirmed::Answered;
use crate::engine::table::command::{Merge, flag};
use crate::engine::table::footprint::{self, Footprint};
use crate::memory;
use crate::state::State;
use crate::state::clients::limits;
use crate::state::cluster::unknown::Cause;
use crate::transaction::Task;
use crate::transaction::coordinator::Outcome;
use crate::worker::tasks::erased;
use crate::worker::{REQUEST_TIMEOUT, Worker, patience};
use bytes::Bytes;
use repeats::{Placed, Repeats};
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
    let mut forwarded = client.pipeline.take();
    // Track before sending, as the keys may change right after they are read.
    track(&worker.state, &forwarded);
    let mut batch = Batch::new(worker, client, answered, until, &forwarded);
    batch.outlet = outlet.map(|outlet| outlet as _);
    let mut places: SmallVec<usize, 16> = (0..forwarded.len()).collect();
    if forwarded.iter().all(|request| request.wave == 0) {
        batch.answer_wave(&mut forwarded, &places, flight).await;
    } else {
        places.sort_by_key(|place| forwarded[*place].wave);
        forwarded.sort_by_key(|request| request.wave);
        Box::pin(batch.answer_stages(&mut forwarded, &places)).await;
        let mut placed: Vec<_> = places.into_iter().zip(forwarded).collect();
        placed.sort_unstable_by_key(|(place, _)| *place);
        forwarded = placed.into_iter().map(|(_, request)| request).collect();
        batch.answered.unconfirmed.sort_unstable();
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
    let is_alone = matches!(&*client.pipeline.forwarded, [Forwarded { wave: 0, distributed: None, parts, .. }] if parts.len() == 1);
    if !is_alone || flight.is_some() {
        return Box::pin(async move {
            let mut answered = Box::<Answered>::default();
            answer(worker, client, flight, &mut answered, until, None).await;
            answered
        });
    }
    // The usual case: the request is alone, and has not been sent. It skips the code for waves, whose futures would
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

/// What has become of a request that was sent.
enum Answer {
    Final(Bytes),
    /// It is among the [`Repeats`], and its answer will have about so many `bytes`.
    Later {
        bytes: usize,
    },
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
            taken: 0,
            bytes: 0,
            taken_bytes: 0,
            drained_bytes: 0,
            has_failed: false,
            has_unknown: false,
        }
    }

    /// Answers `requests` that are sorted by their waves, and have these `places`.
    async fn answer_stages(&mut self, mut requests: &mut [Forwarded], places: &[usize]) {
        let mut setbacks = combined::Setbacks::default();
        while !requests.is_empty() {
            let place = places.len() - requests.len();
            if self.has_ended() {
                return messages::skipped(self.client, &requests[0], place);
            }
            let (state, places) = (&self.worker.state, &places[place..]);
            let version = state.cluster.version();
            if setbacks.allow(place, version)
                && let Some(count) = combined::count(state, self.client, requests, place)
            {
                self.await_local_changes().await;
                let mut placed = Vec::from_iter(places.iter().copied().zip(&requests[..count]));
                placed.sort_unstable_by_key(|(place, _)| *place);
                if self.answer_combined(&placed).await {
                    requests = &mut requests[count..];
                    self.reply_early(place + count).await;
                    continue;
                }
                // The attempt may have shown that a script uses undeclared keys, so that fewer belong together.
                if combined::count(state, self.client, requests, place).is_some_and(|now| now < count) {
                    continue;
                }
                setbacks.add(place..place + count, version);
            }
            let len = stages::split(requests).next().map_or(0, <[_]>::len);
            let stage = requests.split_off_mut(..len).expect("they are among the requests");
            let has_transaction = stage.iter().any(|request| request.distributed.is_some());
            self.answer_stage(stage, places).await;
            if has_transaction {
                self.reply_early(place + len).await;
            }
        }
    }

    async fn answer_stage(&mut self, requests: &mut [Forwarded], mut places: &[usize]) {
        for wave in requests.chunk_by_mut(|one, next| one.wave == next.wave) {
            if wave[0].wave > 0 {
                self.await_local_changes().await;
            }
            if self.has_ended() {
                messages::skipped(self.client, &wave[0], places[0]);
            } else {
                self.answer_wave(wave, places, None).await;
            }
            places = &places[wave.len()..];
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
        if !self.client.conditions.asked.is_empty() || !self.client.may_release_early() {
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

    /// Waits until the batch's changes at this node can be read at all replicas. Other nodes wait for that before they answer.
    async fn await_local_changes(&mut self) {
        if self.worker.state.cluster.read_leases.are_granted() && self.client.conditions.waits.is_pending() {
            let mut waits = self.client.conditions.waits.of_replicas();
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
        // A request of a later wave with one part may go under the newest map: the earlier waves have been answered,
        // and under any map its partition has one node.
        let fits_any_map = |request: &Forwarded| {
            request.wave > 0
                && request.merge == Merge::Only
                && request.parts.iter().all(|part| part.form != Form::Memcached)
        };
        if requests.iter().all(fits_any_map) {
            self.worker.state.cluster.version()
        } else {
            self.client.pipeline.routed_under
        }
    }

    /// Answers the `placed` requests by one transaction, in their order; false if nothing was done.
    async fn answer_combined(&mut self, placed: &[Placed<'_>]) -> bool {
        let began = Instant::now();
        let in_order = Vec::from_iter(placed.iter().map(|(_, request)| *request));
        let outcomes = Box::pin(combined::run(self.worker, self.client, &in_order)).await;
        *self.until += began.elapsed();
        let Some(outcomes) = outcomes else { return false };
        for (&(place, request), outcome) in placed.iter().zip(outcomes) {
            self.note_changes(request.distributed.as_deref());
            let answer = if let Outcome::Answered(reply) = outcome {
                memory::set_aside(reply).into()
            } else {
                self.worker.state.cluster.unknown.note(Cause::Undecided);
                count_error(self.worker, request, super::UNKNOWN);
                self.note_failure(request, Failure::Unknown);
                Bytes::from_static(super::UNKNOWN)
            };
            self.client.report.is_counted = true;
            self.note_answer(request, place, answer);
        }
        true
    }

    /// Answers the `requests` of one wave. `places` are theirs, and then those of all later waves. If they have been sent, `flight` has them.
    async fn answer_wave(
        &mut self,
        mut requests: &mut [Forwarded],
        places: &[usize],
        mut flight: Option<Box<Flight>>,
    ) {
        for (request, place) in requests.iter_mut().zip(places) {
            if let [part @ Part { form: Form::Transaction, .. }] = &mut *request.parts
                && part.requests.iter().any(|args| script::digest(args.as_args()).is_some())
            {
                self.queues.insert(*place, part.requests.clone());
                inline_scripts(self.worker, part).await;
            }
        }
        let mut places = places.iter().copied();
        while !requests.is_empty() {
            let len =
                if flight.is_some() { requests.len() } else { run::sendable(&self.worker.state, requests) };
            let mut sent = requests.split_off_mut(..len).expect("at most all are sendable");
            let (mut asked, mut numbers): (Asks, Numbers) = match flight.take() {
                Some(flight) => (flight.asked, flight.numbers),
                None => {
                    sent.iter_mut().for_each(|request| validation::begin(&self.worker.state, request));
                    ask_all(self.worker, self.client, sent, self.routed_under(sent))
                }
            };
            let mut done = 0;
            let (mut resender, mut repeats) = (Resender::default(), Repeats::default());
            while let Some(request) = sent.split_off_first_mut() {
                let parts = &mut asked[done..][..request.parts.len()];
                done += parts.len();
                let place = places.next().expect("one for each request");
                if repeats.must_precede(request) {
                    Box::pin(self.repeat(&mut repeats)).await;
                }
                let (answer, was_sent_alone) =
                    if request.locks_first() || repeats.are_followed_by(&self.worker.state, request) {
                        parts.fill_with(|| None);
                        (Answer::Later { bytes: self.client.pipeline.answer_bytes }, false)
                    } else if let Some(answer) = ready_answer(request, parts, &mut self.client.report) {
                        (Answer::Final(answer), false)
                    } else {
                        self.await_answer(request, place, parts, sent).await
                    };
                let length = match answer {
                    Answer::Final(answer) => {
                        let length = answer.len();
                        numbers.note_answer(&answer);
                        self.note_answer(request, place, answer);
                        length
                    }
                    Answer::Later { bytes } => {
                        repeats.add(&self.worker.state, (place, request), bytes);
                        bytes
                    }
                };
                if std::mem::take(&mut self.client.request.has_dropped_answer) {
                    size::repeat_later_reads(&self.worker.state, sent, &mut asked[done..]);
                    resender.expect_answers_of(length, sent.len());
                }
                // The first place that is unanswered may belong to a later wave.
                if self.outlet.is_some() && memory::fills_window(self.bytes + repeats.bytes) {
                    Box::pin(self.repeat(&mut repeats)).await;
                    if let Some(count) = places.clone().min().filter(|count| *count > self.taken) {
                        Box::pin(self.drain(count, sent, &asked[done..])).await;
                    }
                }
                if was_sent_alone && !sent.is_empty() {
                    let began = Instant::now();
                    Box::pin(resender.send_requests(self.worker, self.client, sent, &mut asked, done)).await;
                    *self.until += began.elapsed();
                }
            }
            if !repeats.is_empty() {
                Box::pin(self.repeat(&mut repeats)).await;
            }
        }
    }

    /// Waits for the answer to a `request` whose parts have been `asked` together with the `later` requests. Also
    /// returns whether a part has taken a round trip of its own, in which case the later requests probably have to be
    /// sent again.
    async fn await_answer(
        &mut self,
        request: &mut Forwarded,
        place: usize,
        asked: &mut [Option<Asked>],
        later: &[Forwarded],
    ) -> (Answer, bool) {
        let number = asked.iter().flatten().next().map(|asked| asked.run.attempt.request);
        let mut awaiting = AnswerWait::begin(self.client, number);
        let distributed = request.distributed.take();
        self.note_changes(distributed.as_deref());
        let has_signal = distributed.as_ref().is_some_and(|distributed| {
            let mut commands = distributed.requests.iter().map(|(row, args)| (row.command, args.as_args()));
            commands.any(|(command, args)| {
                runs_script(command) || signal::is_one(&self.worker.state, request.caller.db, command, args)
            })
        });
        if has_signal {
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
        let is_invalid = pending.is_invalid(&answer);
        self.client.request.later_requests = 0;
        if is_invalid {
            // The keys that it has found expired may have raised events.
            messages::answered(self.client, request, place);
            self.client.report.begin(Detail::Off);
            *self.until += awaiting.began.elapsed();
            return (Answer::Later { bytes: answer.len() }, was_sent_alone);
        }
        (Answer::Final(self.conclude(request, place, awaiting, answer)), was_sent_alone)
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

    /// Notes what a `distributed` request may change, if an earlier read may have to run again.
    fn note_changes(&mut self, distributed: Option<&Distributed>) {
        if let Some(distributed) = distributed
            && (self.client.unconfirmed.has_reads() || !self.answered.unconfirmed.is_empty())
        {
            append_changes(&self.worker.state, distributed, &mut self.answered.footprints);
        }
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

/// Appends what a distributed transaction may change.
fn append_changes(state: &State, distributed: &Distributed, all: &mut Vec<Footprint>) {
    for (row, args) in distributed.requests.iter().filter(|(row, _)| !footprint::only_reads(row.command)) {
        if row.command.flags.has(flag::SCRIPT) {
            all.push(Footprint::All);
        } else {
            footprint::of_request(&state.keyspace.sharding(), row.command, args.as_args(), all);
        }
    }
}

/// The answer to a request that was forwarded unmodified, if it has already arrived. After the first answer
/// of a batch, that is nearly always so.
fn ready_answer(request: &Forwarded, asked: &mut [Option<Asked>], report: &mut Report) -> Option<Bytes> {
    let ([_], [Some(Asked { reply, .. })], Merge::Only) = (&*request.parts, asked, request.merge) else {
        return None;
    };
    if request.is_silent || request.validation.is_some() {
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
