//! Repeats the reads of a wave that have failed their [validation](crate::routing::pending::validation), under locks.
//!
//! They are collected until the other requests that were sent with them are answered, so that they share their round trips. No change
//! of their keys is among those (`run::sendable`).

use super::{AnswerWait, Batch};
use crate::engine::memcache;
use crate::engine::place::confined::scripts_of;
use crate::engine::place::forwarded::{Form, Forwarded, Part};
use crate::engine::record::report::{Detail, Report};
use crate::engine::table::footprint::Footprints;
use crate::routing::outcome::Failure;
use crate::routing::{PendingRequest, ask_all, combined, network};
use crate::state::State;
use crate::state::transaction::{Mode, Use};
use crate::transaction::coordinator::Coordinator;
use std::time::{Duration, Instant};
use tokio::time::timeout;

/// How many reads share one set of locks.
const MAX_TOGETHER: usize = 128;
/// For how long a first read of memcached holds its locks. It may be waiting for a region's step or for memory, which may wait for these.
const FIRST_PATIENCE: Duration = Duration::from_millis(250);

/// A request with its place in the batch.
pub(super) type Placed<'r> = (usize, &'r Forwarded);

/// The reads that are yet to be repeated.
#[derive(Default)]
pub(super) struct Repeats<'r> {
    requests: Vec<Placed<'r>>,
    /// The expected length of their answers.
    pub(super) bytes: usize,
    /// Their keys, and those of the wave's reads that have been repeated already.
    keys: Footprints,
}

impl<'r> Repeats<'r> {
    pub(super) fn is_empty(&self) -> bool {
        self.requests.is_empty()
    }

    pub(super) fn add(&mut self, state: &State, read: Placed<'r>, bytes: usize) {
        self.keys.add(&read.1.footprints(state));
        self.requests.push(read);
        self.bytes += bytes;
    }

    /// Whether they cannot wait for the answer to `request`, which may block, or use their keys as a distributed transaction.
    #[inline]
    pub(super) fn must_precede(&self, request: &Forwarded) -> bool {
        !self.is_empty()
            && (request.distributed.is_some()
                || scripts_of(request).next().is_some()
                || request.parts.iter().any(|part| part.form.token().is_some()))
    }

    /// Whether `request` reads any of their keys. It has to be repeated too, or it might show an older state than they do.
    #[inline]
    pub(super) fn are_followed_by(&self, state: &State, request: &Forwarded) -> bool {
        !self.keys.is_empty()
            && request.parts.iter().all(|part| part.is_repeatable)
            && !request.begins_watch()
            && self.keys.meet(&request.footprints(state))
    }
}

/// An answer that counts only if the locks have held.
struct Tentative {
    awaiting: AnswerWait,
    answer: Vec<u8>,
    report: Report,
}

impl Batch<'_> {
    /// Answers the `repeats` so far, in their order.
    pub(super) async fn repeat(&mut self, repeats: &mut Repeats<'_>) {
        let (state, all) = (&self.worker.state, std::mem::take(&mut repeats.requests));
        repeats.bytes = 0;
        let count = all.iter().filter(|(_, request)| !request.locks_first()).count();
        state.cluster.coordinated.reread.add(count as u64);
        let mut reads = &all[..];
        while let [(place, first), ..] = *reads {
            let next = &reads[..reads.len().min(MAX_TOGETHER)];
            let count = if first.parts[0].form == Form::Memcached {
                self.repeat_items(next).await;
                next.len()
            } else {
                let requests = next.iter().map(|(_, request)| *request);
                let count = combined::count_reads(state, self.client, requests, place).max(1);
                if count == 1 || !self.answer_combined(&next[..count]).await {
                    for (place, request) in &next[..count] {
                        self.repeat_alone(request, *place).await;
                    }
                }
                count
            };
            reads = &reads[count..];
        }
        self.answered.unconfirmed.sort_unstable();
    }

    async fn repeat_alone(&mut self, request: &Forwarded, place: usize) {
        let mut awaiting = AnswerWait::begin(self.client, None);
        let mut pending =
            PendingRequest::new(self.worker, self.client, request, &[], *self.until, &mut awaiting.failure);
        let answer = if request.validation.is_some() {
            pending.read_under_locks().await
        } else {
            pending.resolve_parts(&mut Vec::from_iter(request.parts.iter().map(|_| None))).await
        };
        let answer = self.conclude(request, place, awaiting, answer);
        self.note_answer(request, place, answer);
    }

    /// A transaction cannot run the requests of memcached. So one only holds the locks, while the `reads` are sent once more.
    async fn repeat_items(&mut self, reads: &[Placed<'_>]) {
        let (state, net, began) = (&*self.worker.state, network::of(self.worker), Instant::now());
        let again = Vec::from_iter(reads.iter().map(|(_, request)| overtaking_copy(request)));
        // A read that removes an expired key breaks its lock, and may have taken the turn to refill it.
        let runs_once = reads.iter().any(|(_, request)| request.locks_first());
        let mut patience = FIRST_PATIENCE;
        let answers = loop {
            let locks = read_locks(state, &again);
            let mut coordinator = Coordinator::new(&net, self.client, reads[0].1.caller.clone());
            let locked = coordinator.lock(&locks).await;
            drop(coordinator);
            let Some(locked) = locked else { break self.refuse_items(&again, &locks) };
            let answers = timeout(patience, self.read_items(&again)).await;
            patience *= 2;
            let Ok(answers) = answers else { continue };
            if answers.iter().all(|one| one.awaiting.failure.is_some()) || locked.release().await || runs_once
            {
                break answers;
            }
        };
        if answers.iter().all(|one| one.awaiting.failure != Some(Failure::Unserved)) {
            *self.until += began.elapsed();
        }
        for (&(place, request), Tentative { awaiting, answer, report }) in reads.iter().zip(answers) {
            self.client.report = report;
            let answer =
                self.conclude(request, place, AnswerWait { began: Instant::now(), ..awaiting }, answer);
            self.note_answer(request, place, answer);
        }
    }

    async fn read_items(&mut self, requests: &[Forwarded]) -> Vec<Tentative> {
        let version = self.worker.state.cluster.version();
        let (mut asked, _numbers) = ask_all(self.worker, self.client, requests, version);
        let (mut answers, mut rest) = (Vec::new(), &mut asked[..]);
        for request in requests {
            let parts = rest.split_off_mut(..request.parts.len()).expect("one for each part");
            let mut awaiting = AnswerWait::begin(self.client, None);
            self.client.report.begin(Detail::Off);
            let (until, failure) = (*self.until, &mut awaiting.failure);
            let mut pending = PendingRequest::new(self.worker, self.client, request, &[], until, failure);
            let answer = crate::memory::set_aside(pending.resolve_parts(parts).await);
            answers.push(Tentative { awaiting, answer, report: std::mem::take(&mut self.client.report) });
        }
        answers
    }

    /// The errors for `requests` whose `locks` could not be taken.
    fn refuse_items(&mut self, requests: &[Forwarded], locks: &[Use]) -> Vec<Tentative> {
        let partitions = Vec::from_iter(locks.iter().map(|lock| lock.partition));
        let refuse = |request| {
            let mut awaiting = AnswerWait::begin(self.client, None);
            let (until, failure) = (*self.until, &mut awaiting.failure);
            let mut pending = PendingRequest::new(self.worker, self.client, request, &[], until, failure);
            let answer = pending.refuse_unserved(&partitions);
            Tentative { awaiting, answer, report: Report::default() }
        };
        requests.iter().map(refuse).collect()
    }
}

/// A copy of `request` that does not queue behind later requests of its connection, which may be waiting for its locks.
fn overtaking_copy(request: &Forwarded) -> Forwarded {
    let copy = |part: &Part| Part { requests: part.requests.clone(), places: part.places.clone(), ..*part };
    let (parts, mut caller) = (request.parts.iter().map(copy).collect(), request.caller.clone());
    caller.client = !caller.client;
    Forwarded {
        sharding: request.sharding.clone(),
        ..Forwarded::new(request.mark, parts, request.merge, caller)
    }
}

fn read_locks(state: &State, requests: &[Forwarded]) -> Vec<Use> {
    let mut locks = Vec::new();
    for request in requests {
        let db = request.caller.db;
        for part in &request.parts {
            memcache::each_key(state, &part.requests[0].as_args()[0], |key| {
                locks.push(Use::of(state.keyspace.partition_of(db, key), db, key, Mode::Read));
            });
        }
    }
    locks
}
