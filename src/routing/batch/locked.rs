//! Answers a request on several keys that cannot be sent in parts at once: a read whose [validation](crate::routing::pending::validation) has
//! failed or would not do, and memcached's `gat`.

use super::{AnswerWait, Batch};
use crate::engine::memcache;
use crate::engine::place::forwarded::{Forwarded, Part};
use crate::engine::record::report::Detail;
use crate::routing::{PendingRequest, ask_all, combined, multiget, network};
use crate::state::State;
use crate::state::transaction::{Mode, Use};
use crate::transaction::coordinator::Coordinator;
use std::time::{Duration, Instant};
use tokio::time::timeout;

/// For how long a first read of memcached holds its locks. It may be waiting for a region's step or for memory, which may wait for these.
const FIRST_PATIENCE: Duration = Duration::from_millis(250);

impl Batch<'_> {
    /// Answers the bulk read at `place`.
    pub(super) async fn answer_under_locks(&mut self, request: &Forwarded, place: usize) {
        let (awaiting, answer) = if request.is_memcached() {
            Box::pin(self.read_items(request)).await
        } else {
            let mut awaiting = AnswerWait::begin(self.client, None);
            let (until, failure) = (*self.until, &mut awaiting.failure);
            let mut pending = PendingRequest::new(self.worker, self.client, request, &[], until, failure);
            let answer = Box::pin(pending.read_under_locks()).await;
            (awaiting, answer)
        };
        let answer = self.conclude(request, place, awaiting, answer);
        self.note_answer(request, place, answer);
    }

    /// Answers the `gat` of several keys at `place` without a transaction. Its keys take their turns in order, as in memcached.
    pub(super) async fn answer_key_by_key(&mut self, request: &Forwarded, place: usize) {
        let mut awaiting = AnswerWait::begin(self.client, None);
        let (mut parts, mut answers) = (combined::by_key(request), Vec::new());
        for part in &mut parts {
            part.is_recorded = true;
            let (until, failure) = (*self.until, &mut awaiting.failure);
            let mut pending = PendingRequest::new(self.worker, self.client, request, &[], until, failure);
            answers.push(pending.resolve(part, None).await);
            if awaiting.failure.is_some() {
                break;
            }
            self.await_local_changes().await;
            *self.until += std::mem::replace(&mut awaiting.began, Instant::now()).elapsed();
        }
        let answer = self.conclude(request, place, awaiting, multiget::merge(&parts, &answers));
        self.note_answer(request, place, answer);
    }

    /// A transaction only holds the locks, while `request` is sent as usual. So its items may come from upstream, or from a node of 0.4.0.
    async fn read_items(&mut self, request: &Forwarded) -> (AnswerWait, Vec<u8>) {
        let (state, net, again) = (&*self.worker.state, network::of(self.worker), overtaking_copy(request));
        let mut awaiting = AnswerWait::begin(self.client, None);
        let mut patience = FIRST_PATIENCE;
        loop {
            let locks = read_locks(state, request);
            let locked = Coordinator::new(&net, self.client, request.caller.clone()).lock(&locks).await;
            self.client.report.begin(Detail::Off);
            awaiting.failure = None;
            let (until, failure) = (*self.until, &mut awaiting.failure);
            let Some(locked) = locked else {
                let partitions = Vec::from_iter(locks.iter().map(|lock| lock.partition));
                let mut pending = PendingRequest::new(self.worker, self.client, &again, &[], until, failure);
                let error = pending.refuse_unserved(&partitions);
                return (awaiting, error);
            };
            let (mut asked, _numbers) =
                ask_all(self.worker, self.client, std::slice::from_ref(&again), state.cluster.version());
            let mut pending = PendingRequest::new(self.worker, self.client, &again, &[], until, failure);
            let answer = timeout(patience, pending.resolve_parts(&mut asked)).await;
            patience *= 2;
            // A read that removes an expired key breaks its lock, and may have taken the turn to refill it.
            if let Ok(answer) = answer
                && (awaiting.failure.is_some() || locked.release().await || !request.grouping.is_read)
            {
                return (awaiting, answer);
            }
        }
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

fn read_locks(state: &State, request: &Forwarded) -> Vec<Use> {
    let (mut locks, db) = (Vec::new(), request.caller.db);
    for part in &request.parts {
        memcache::each_key(state, &part.requests[0].as_args()[0], |key| {
            locks.push(Use::of(state.keyspace.partition_of(db, key), db, key, Mode::Read));
        });
    }
    locks
}
