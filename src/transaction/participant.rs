//! The participant's side of distributed transactions, whichever node coordinates them.
//!
//! | file | what it does |
//! |---|---|
//! | `step.rs` | admits a step, and leads it through the next three |
//! | `lock.rs`, `work.rs`, `vote.rs` | take its locks, run its commands, and make its changes durable |
//! | `finish.rs` | tells how far a transaction has come, and commits or aborts it |
//! | `affected.rs` | finds the caching and blocked clients that its reply waits for |
//! | `overdue.rs` | ends the transactions whose coordinator is gone |
//! | `two_phase.rs` | ends those that an old log has prepared without votes |
//!
//! The partitions' ledgers (`state/transaction/ledger.rs`) decide, under the partitions' locks, what is allowed when.
//! An answer that a commit relies on is sent only once all in-sync replicas have the state that it reports.

mod affected;
mod ahead;
mod copy;
pub(super) mod finish;
pub(crate) mod guests;
mod lock;
mod measure;
mod overdue;
mod read_leases;
mod step;
mod two_phase;
mod vote;
mod warm;
pub(super) mod work;

pub(crate) use overdue::keep;

use super::{Net, delegate, within};
use crate::process::until_due_at;
use crate::state::keyspace::Held;
use crate::state::keyspace::partition::{Partition, PartitionSet, ReadyKeys};
use crate::state::pubsub::census::{Census, Query};
use crate::state::regions::RegionRequest;
use crate::state::replication::{Haste, Waits};
use crate::state::transaction::{Answer, Ask};
use crate::state::{State, unix_ms};
use shoal_protocol::resp::Output;
use std::future::poll_fn;
use std::time::Duration;

/// How long a commit that no client waits for may wait for other replication traffic to travel with.
const FINISH_INTERVAL: Duration = Duration::from_millis(5);
/// How often the lease is checked while an answer waits for replicas.
const LEASE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// After this many checks of the lease, an answer stops waiting for replicas.
const MAX_LEASE_CHECKS: u32 = 60;

/// Handles a coordinator's message.
pub async fn answer(net: &Net, ask: Ask) -> Answer {
    let state = &*net.worker().state;
    let cluster = &state.cluster;
    let done_unless = |is_busy| if is_busy { Answer::Busy } else { Answer::Done };
    match ask {
        Ask::Step(step) => step::take(net, step).await,
        Ask::Poll { id, partitions, place, gives_up } => {
            finish::poll(net, id, partitions, place, gives_up).await
        }
        Ask::Commit { id, partitions, place, changes, awaited } => {
            finish::commit(net, id, partitions, place, changes, awaited.0.movers).await
        }
        Ask::Invalidate(id, partitions) => Box::pin(affected::invalidate(net, id, partitions)).await,
        Ask::Earlier(place, partitions) => finish::earlier(net, place, partitions).await,
        Ask::Delegate(delegation) => Box::pin(delegate::run(net, *delegation)).await,
        Ask::Release { id, partitions } => finish::release(net, id, partitions.into_iter().collect()).await,
        Ask::Finish { id, partitions, commit: false } => {
            finish::abort(net, id, partitions.into_iter().collect()).await
        }
        Ask::AwaitDisk => finish::await_disk(net).await,
        Ask::ForgetAll(decisions) => finish::forget(net, decisions).await,
        Ask::IsRunning(id) => is_running(state, id.number),
        Ask::Census(queries) => census(state, &queries),
        Ask::Trial(db, prefix) => {
            let (done, counted) = tokio::sync::oneshot::channel();
            state.regions.orders.send(RegionRequest::Count(
                db,
                prefix,
                Box::new(|usage| drop(done.send(usage))),
            ));
            let Ok(Ok(usage)) = counted.await else { return Answer::Busy };
            Answer::Measured(usage)
        }
        Ask::Finish { id, partitions, commit: true } => {
            Box::pin(two_phase::apply(net, id, partitions.into_iter().collect())).await
        }
        Ask::Outcome { id, decider } => Box::pin(two_phase::report(net, id, decider)).await,
        Ask::Measure { partitions, db, prefix, enough } => {
            measure::measure(net, &partitions, (db, &prefix), enough).await
        }
        Ask::Space(db) => Answer::Space(measure::space(state, db)),
        Ask::HoldFlushes(revision) => {
            done_unless(state.memcache.is_flush_near(unix_ms()) || !state.regions.hold_flushes(revision))
        }
        Ask::IsRescanned(db) => done_unless(state.regions.is_rescanned(db, cluster.now_ns())),
        Ask::Drain(dbs) => Answer::Lag(state.drain(dbs)),
        Ask::Flushed { db, node, has_failed } => Answer::Lag(state.note_flushed(db, node, has_failed)),
        Ask::ForgetPast(db) => Answer::Lag(state.forget_past(db)),
        Ask::AwaitUpstream(id) => Box::pin(warm::await_write_backs(net, id)).await,
        // The link passes these to `guests.rs` itself, as it has to remove its guests when it ends.
        Ask::Queue(_) | Ask::Leave(_) => Answer::Refused,
        Ask::Renew(renewal) => {
            let grant = Box::pin(read_leases::grant(net, *renewal)).await;
            grant.map_or(Answer::Refused, |grant| Answer::Granted(Box::new(grant)))
        }
        Ask::Unused0
        | Ask::Unused1
        | Ask::Unused3
        | Ask::Unused4
        | Ask::Unused6
        | Ask::Unused8
        | Ask::Unused9
        | Ask::Unused10
        | Ask::Unused11 => Answer::Refused,
    }
}

/// Answers [`Ask::IsRunning`] at the coordinator: `Done` while the transaction runs, `Slow` if a script here has also
/// exceeded its time limit, and `Aborted` once the transaction has ended, even with a commit.
pub(crate) fn is_running(state: &State, number: u64) -> Answer {
    match state.cluster.coordinated.is_running(number) {
        false => Answer::Aborted,
        true if state.scripts.is_busy() => Answer::Slow,
        true => Answer::Done,
    }
}

fn census(state: &State, queries: &[Query]) -> Answer {
    if !state.may_relay() || !state.is_in_touch() {
        return Answer::Busy;
    }
    let census = Census::of_cluster(state);
    let mut out = Output::default();
    let reply = |query| {
        census.answer(query, &mut out);
        out.take_bytes().into()
    };
    Answer::Replies(queries.iter().map(reply).collect())
}

/// Locks `partitions`. The caller must unlock them before it waits for anything.
pub(super) async fn enter(net: &Net, partitions: PartitionSet) -> Held<'_> {
    loop {
        let Some(held) = net.worker().state.keyspace.try_enter_all(partitions.iter()) else {
            net.give_way().await;
            continue;
        };
        let paused = held.iter().find(|(_, partition)| partition.is_paused);
        let Some(mut ticket) = paused.map(|(_, partition)| partition.unsettled.ticket()) else { return held };
        drop(held);
        ticket.called().await;
    }
}

/// Whether this node is the primary of `partition` in a cluster.
pub(super) fn leads(partition: &Partition) -> bool {
    partition.replication.is_some() && partition.is_led()
}

/// Whether this node now serves all `held` partitions.
pub(super) fn serves(state: &State, held: &Held<'_>) -> bool {
    held.iter().all(|(_, partition)| leads(partition)) && state.cluster.has_lease()
}

/// What is left to do for a message once its partitions are unlocked.
pub(super) struct Response<'n> {
    pub(super) net: &'n Net,
    /// What the answer has to wait for.
    pub(super) waits: Waits,
    /// Keys whose blocked clients must be served.
    pub(super) ready: ReadyKeys,
    /// Whether a client's reply waits for this commit, so that it must not be delayed for batching.
    is_awaited: bool,
    /// Whether the answer waits until the disk has what is [replicated](Response::replicate), whatever `appendfsync` says.
    syncs: bool,
    lease_epoch: u64,
}

impl<'n> Response<'n> {
    pub(super) fn new(net: &'n Net) -> Response<'n> {
        let lease_epoch = net.worker().state.cluster.lease_epoch();
        Response {
            net,
            waits: Waits::default(),
            ready: ReadyKeys::default(),
            is_awaited: false,
            syncs: true,
            lease_epoch,
        }
    }

    pub(super) fn state(&self) -> &'n State {
        &self.net.worker().state
    }

    /// Notes that keys of `partition` may have become free.
    pub(super) fn note_release(&mut self, partition: &mut Partition) {
        partition.release_deferred(&mut self.ready);
    }

    /// Sends an entry, to which `write` adds its effects, and makes the answer wait until the replicas have it.
    pub(super) fn replicate(
        &mut self,
        (number, partition): (u8, &mut Partition),
        haste: Haste,
        write: impl FnOnce(&mut Vec<u8>),
    ) {
        partition.effect(write);
        if let Some(replication) = &mut partition.replication {
            // Do not delay the entry if the partition has an unreplicated cache: a replica must not keep keys of that
            // cache once they can change again.
            let is_urgent = haste == Haste::WithNext && replication.unreplicated != 0;
            replication.commit_with(number, if is_urgent { Haste::Now } else { haste });
        }
        if self.syncs {
            self.await_durable(partition);
        } else if let Some(replication) = &partition.replication {
            replication.add_all_waits(&mut self.waits);
        }
    }

    /// Makes the answer wait until the replicas and the disk have all entries of `partition`.
    pub(super) fn await_durable(&mut self, partition: &mut Partition) {
        if let Some(replication) = &mut partition.replication {
            replication.make_durable();
            replication.add_durable_wait(&mut self.waits);
            replication.add_all_waits(&mut self.waits);
        }
    }

    /// Sends the effects that `write` adds as those of a single command, and makes the answer wait as for one.
    pub(super) fn replicate_plainly(
        &mut self,
        (number, partition): (u8, &mut Partition),
        write: impl FnOnce(&mut Vec<u8>),
    ) {
        partition.effect(write);
        if let Some(replication) = &mut partition.replication {
            replication.commit(number);
            replication.add_waits(&mut self.waits, false);
        }
        partition.add_unconfirmed(&mut self.waits);
    }

    /// Serves the blocked clients.
    pub(super) fn wake(&mut self) {
        self.net.worker().serve(std::mem::take(&mut self.ready));
    }

    /// [`Response::wake`] that makes the answer wait for those which move their element to another key.
    fn await_movers(&mut self) {
        self.waits.append(self.net.worker().serve(std::mem::take(&mut self.ready)));
        self.is_awaited = true;
    }

    /// Returns `answer` once the replicas have acknowledged all `waits`; [`Answer::Unknown`] if they do not, or the
    /// lease was interrupted.
    pub(super) async fn confirm(mut self, answer: Answer) -> Answer {
        self.wake();
        let cluster = &self.state().cluster;
        // The lease must hold now: a later check would say nothing about what other nodes served in the meantime.
        let has_kept_lease = cluster.has_lease_since(self.lease_epoch);
        for _ in 0..MAX_LEASE_CHECKS {
            match within(self.net, LEASE_CHECK_INTERVAL, poll_fn(|task| self.waits.poll(task))).await {
                Some(true) if has_kept_lease => return answer,
                None if cluster.has_lease() => {}
                _ => break,
            }
        }
        Answer::Unknown
    }

    /// Like [`Response::confirm`], but first gives the entries time to travel with other traffic, unless a client
    /// waits.
    pub(super) async fn confirm_batched(mut self, answer: Answer) -> Answer {
        self.wake();
        if self.waits.is_pending() && !self.is_awaited {
            self.net.sleep(until_due_at(FINISH_INTERVAL, self.state().cluster.now_ns())).await;
        }
        self.confirm(answer).await
    }
}
