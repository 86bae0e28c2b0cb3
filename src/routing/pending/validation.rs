//! Makes a read atomic whose parts have run at different instants, such as an MGET of keys on several nodes.
//!
//! Each part reports for how long its keys had been unchanged (`state/replication/stability.rs`). If that is longer than the request has
//! taken, all its values held at the instant at which it was sent. Otherwise it is read again, under locks. This is optimistic
//! validation, as in Silo and FaRM. It compares durations, so the nodes' clocks need not agree.
//!
//! A node of 0.4.0 reports nothing, so its keys are always read again.

use super::PendingRequest;
use crate::engine::memcache;
use crate::engine::place::distributed::Distributed;
use crate::engine::place::forwarded::{Form, Forwarded, Part, Validation};
use crate::engine::record::report::{self, Detail, Report};
use crate::engine::table::{self, footprint::Footprints};
use crate::routing::outcome::Failure;
use crate::routing::{Asked, ask_all, network, unserved_error};
use crate::state::State;
use crate::state::replication::read_leases::with_margin;
use crate::state::transaction::{Mode, Use};
use crate::transaction::coordinator::Coordinator;
use crate::worker::codec::MEMCACHED_ERROR;
use std::time::Duration;
use tokio::time::timeout;

/// For how long a first read of memcached holds its locks. It may be waiting for a region's step or for memory, which may wait for these.
const FIRST_PATIENCE: Duration = Duration::from_millis(250);

/// Whether the answers to `request` need no second read. The `report` has those of all its parts.
pub(in crate::routing) fn passes(state: &State, request: &Forwarded, report: &Report) -> bool {
    request.validation.is_none_or(|Validation { count, since_ns, .. }| {
        let unchanged = report.unchanged();
        unchanged.count == count.get() as usize
            && unchanged.for_ns > with_margin(state.cluster.now_ns() - since_ns)
    })
}

/// Notes that the parts of `request` are about to be sent, which may be long after it was placed.
#[inline]
pub(in crate::routing) fn begin(state: &State, request: &mut Forwarded) {
    if let Some(validation) = &mut request.validation {
        validation.since_ns = state.cluster.now_ns();
    }
}

/// The keys that the requests of a wave have read again. Later reads of them must not show an older state.
#[derive(Default)]
pub(in crate::routing) struct Reread(Footprints);

impl Reread {
    pub(in crate::routing) fn add(&mut self, state: &State, request: &Forwarded) {
        self.0.add(&request.footprints(state));
    }

    /// Drops what was `asked` for `request`, so that it is sent anew, if it reads any of these keys. No later change of its keys has been
    /// sent (`run::sendable`).
    #[inline]
    pub(in crate::routing) fn apply(
        &mut self,
        state: &State,
        request: &mut Forwarded,
        asked: &mut [Option<Asked>],
    ) {
        let is_read = || request.parts.iter().all(|part| part.is_repeatable) && !request.begins_watch();
        if self.0.is_empty() || !is_read() || !self.0.meet(&request.footprints(state)) {
            return;
        }
        asked.fill_with(|| None);
        begin(state, request);
        self.add(state, request);
    }
}

impl PendingRequest<'_> {
    /// Whether the request has to be read again, instead of getting this `answer`. An error shows no keys, and stands.
    pub(super) fn is_invalid(&self, answer: &[u8]) -> bool {
        !passes(&self.worker.state, self.request, &self.client.report)
            && self.failure.is_none()
            && !answer.starts_with(b"-")
            && !answer.starts_with(MEMCACHED_ERROR)
    }

    /// Reads the request's keys at one instant.
    pub(super) async fn read_under_locks(&mut self) -> Vec<u8> {
        self.has_read_again = true;
        self.worker.state.cluster.coordinated.reread.add(1);
        let parts = &self.request.parts;
        if parts[0].form == Form::Memcached {
            return self.read_items_under_locks().await;
        }
        self.client.report.begin(Detail::Off);
        let args =
            if parts[0].places.is_empty() { parts[0].requests[0].clone() } else { report::join(parts) };
        let row = table::find(args.as_args()).expect("it has been placed by its row");
        self.distribute_instead(Distributed::single(row, args.as_args())).await
    }

    /// A transaction cannot run the requests of memcached. So one only holds the locks, while the parts are sent once more.
    pub(super) async fn read_items_under_locks(&mut self) -> Vec<u8> {
        let (worker, request) = (self.worker, self.request);
        let (state, db, net) = (&*worker.state, request.caller.db, network::of(worker));
        let copy =
            |part: &Part| Part { requests: part.requests.clone(), places: part.places.clone(), ..*part };
        let mut again = self.request_of(request.parts.iter().map(copy).collect());
        again.sharding = request.sharding.clone();
        // It must not queue behind later requests of its connection, which may be waiting for these locks.
        again.caller.client = !again.caller.client;
        let mut patience = FIRST_PATIENCE;
        loop {
            let mut locks = Vec::new();
            for part in &request.parts {
                memcache::each_key(state, &part.requests[0].as_args()[0], |key| {
                    locks.push(Use::of(state.keyspace.partition_of(db, key), db, key, Mode::Read));
                });
            }
            let mut coordinator = Coordinator::new(&net, self.client, request.caller.clone());
            let Some(locked) = coordinator.lock(&locks).await else {
                self.note_failure(Failure::Unserved);
                let partitions = Vec::from_iter(locks.iter().map(|lock| lock.partition));
                return self.fail(&request.parts[0], &unserved_error(worker, &partitions));
            };
            drop(coordinator);
            self.client.report.begin(Detail::Off);
            let (mut asked, _numbers) =
                ask_all(worker, self.client, std::slice::from_ref(&again), state.cluster.version());
            let mut pending = PendingRequest { later: &[], ..self.with(&again) };
            let answer = timeout(patience, Box::pin(pending.resolve_parts(&mut asked))).await;
            patience *= 2;
            let Ok(answer) = answer else { continue };
            // A read that removes an expired key breaks its lock, and may have taken the turn to refill it.
            if self.failure.is_some() || locked.release().await || request.locks_first() {
                return answer;
            }
        }
    }
}
