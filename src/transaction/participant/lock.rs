//! Takes all locks that a step wants at once, or none if its time limit for waiting runs out.

use super::serves;
use crate::engine::run::blocking::behind;
use crate::state::keyspace::Held;
use crate::state::keyspace::partition::Partition;
use crate::state::replication::completions::Attempt;
use crate::state::sync::ticket::Ticket;
use crate::state::transaction::{Answer, Claim, Mode, Step};
use crate::transaction::Net;
use futures_util::future::select;
use std::pin::pin;
use std::time::Duration;

/// Up to this age, in ns, a transaction that already holds locks lets waiting plain requests go first on further keys.
const YOUNG_NS: u64 = 1_000_000_000;
/// How many contended keys an answer names at most.
pub(super) const MAX_REPORTED_KEYS: usize = 64;

/// What keeps a step from its locks.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Obstacle {
    /// A younger transaction, or one that has voted.
    Younger,
    /// An older transaction, or something else that may be waiting for this one.
    Older,
}

/// The result of taking a step's locks.
#[derive(Default)]
pub(super) struct Acquired {
    pub(super) waited_ns: u64,
    /// If one of its keys may have expired after the step's time: the latest Unix time of such a removal. Otherwise 0.
    pub(super) expired_ms: i64,
}

/// Takes the locks that `step` wants, and adds their partitions to those that it holds. An error is the answer to the step.
pub(super) async fn acquire(net: &Net, step: &mut Step) -> Result<Acquired, Answer> {
    if step.wanted.is_empty() {
        return Ok(Acquired::default());
    }
    let state = &*net.worker().state;
    let cluster = &state.cluster;
    let partitions = step.wanted.partitions();
    let began_ns = cluster.now_ns();
    let mut behind_older_since_ns = None;
    let mut queued = None;
    let mut is_first = !cluster.reserving.has_older(step.age, &step.wanted);
    loop {
        let now_ns = cluster.now_ns();
        let Some(held) = state.keyspace.try_enter_all(partitions.iter()) else {
            net.give_way().await;
            continue;
        };
        let mut in_the_way = obstacle(net, step, &held, now_ns)?;
        let promise = await_promises(net, step, &held, began_ns);
        let awaits_promise = promise.is_some();
        if awaits_promise || !is_first {
            in_the_way = Some((Obstacle::Older, promise.unwrap_or_else(Ticket::uncalled)));
        }
        let (left_ns, ticket) = match in_the_way {
            None => {
                let wanted = std::mem::take(&mut step.wanted);
                let mut expired_ms = 0;
                for ((_, mut partition), (_, locks)) in held.into_iter().zip(wanted.0) {
                    let later = step.now_ms.and_then(|now_ms| partition.expired.after(now_ms, &locks));
                    expired_ms = expired_ms.max(later.unwrap_or(0));
                    partition.ledger_mut().lock(step.id, step.age, locks, now_ns);
                }
                step.held.extend(&partitions);
                return Ok(Acquired { waited_ns: now_ns - began_ns, expired_ms });
            }
            Some((Obstacle::Younger, ticket)) => {
                behind_older_since_ns = None;
                (step.patience.younger_ns.saturating_sub(now_ns - began_ns), ticket)
            }
            Some((Obstacle::Older, ticket)) => {
                let since_ns = *behind_older_since_ns.get_or_insert(now_ns);
                (step.patience.older_ns.saturating_sub(now_ns - since_ns), ticket)
            }
        };
        if left_ns == 0 {
            return Err(Answer::Contended(contended(step, &held)));
        }
        drop(held);
        let mut ticket = ticket.within(Duration::from_nanos(left_ns));
        if awaits_promise {
            // The blocked client may need a transaction of its own, which must not queue behind this one.
            queued = None;
            net.worker().wait(&mut ticket).await;
            is_first = !cluster.reserving.has_older(step.age, &step.wanted);
            continue;
        }
        let queued = queued
            .get_or_insert_with(|| cluster.reserving.join_by_age(step.id, step.age, step.wanted.clone()));
        select(pin!(net.worker().wait(&mut ticket)), pin!(queued.changed(is_first))).await;
        is_first = queued.is_first();
    }
}

/// A ticket if a key that `step` has wanted since `began_ns` belongs to its blocked clients. These move along with a region's keys.
fn await_promises(net: &Net, step: &Step, held: &Held<'_>, began_ns: u64) -> Option<Ticket> {
    let (_, refiles) = step.under();
    if refiles || !behind::may_wait(held) {
        return None;
    }
    let mut wanted = held.iter().zip(step.wanted.0.values());
    wanted.find_map(|((_, partition), locks)| {
        behind::of_step(&net.worker().state, step, partition, locks, began_ns)
    })
}

/// What is in the way of `step` in the `held` partitions, apart from the queue, and a ticket for its end. An error is the answer with which the
/// step is refused.
fn obstacle(
    net: &Net,
    step: &Step,
    held: &Held<'_>,
    now_ns: u64,
) -> Result<Option<(Obstacle, Ticket)>, Answer> {
    let state = &*net.worker().state;
    let (regions, refiles) = step.under();
    let is_misfiled = !refiles && held.iter().any(|(_, partition)| partition.is_misfiled());
    if regions != state.keyspace.regions_version() || is_misfiled || !serves(state, held) {
        return Err(Answer::Elsewhere);
    }
    // A cancellation after this check is safe: its release needs the partitions that are held here, so it finds the new
    // locks.
    if state.cluster.reserving.is_cancelled(step.id) {
        return Err(Answer::Refused);
    }
    // A refiling never gives way, as the waiting request may depend on it. Nor does an old transaction, or a long
    // script would never end.
    let gives_way = || !refiles && (step.is_first || net.unix_ns().saturating_sub(step.age) < YOUNG_NS);
    let hold = state.cluster.reserving.hold().filter(|_| step.held.is_empty() && gives_way());
    let mut obstacle = hold.map(|hold| (Obstacle::Older, hold.ticket()));
    for ((number, partition), locks) in held.iter().zip(step.wanted.0.values()) {
        let is_new = !step.held.contains(*number);
        let is_over = if is_new { is_late(step, partition) } else { !partition.is_open_to(step.id) };
        if is_over {
            return Err(Answer::Refused);
        }
        if partition.is_paused {
            return Err(Answer::Slow);
        }
        let is_closing =
            is_new && partition.replication.as_ref().is_some_and(|replication| replication.is_closing);
        if is_closing {
            obstacle = Some((Obstacle::Older, partition.unsettled.ticket()));
        }
        let Some(ledger) = partition.ledger() else { continue };
        if is_new
            && let Some(ticket) = ledger.await_wanted(locks, now_ns)
            && gives_way()
        {
            obstacle = Some((Obstacle::Older, ticket));
        }
        for rival in ledger.rivals(step.id, locks) {
            if rival.is_slow && !is_earlier_attempt(rival, step) {
                return Err(Answer::Slow);
            }
            let kind = if rival.age > step.age { Obstacle::Younger } else { Obstacle::Older };
            if obstacle.as_ref().is_none_or(|(worst, _)| kind > *worst) {
                obstacle = Some((kind, rival.waiting.ticket()));
            }
        }
    }
    Ok(obstacle)
}

/// Whether somebody may have been told that `partition` will never vote for the transaction of `step`.
fn is_late(step: &Step, partition: &Partition) -> bool {
    let attempt = Attempt { request: step.id.number, ..Attempt::default() };
    partition.is_newer_than(step.known)
        || partition.replication.as_ref().is_some_and(|replication| replication.completions.is_late(attempt))
}

/// Whether `claim` belongs to an earlier attempt at the request of `step`. Its release is then on its way.
fn is_earlier_attempt(claim: &Claim, step: &Step) -> bool {
    claim.id.node == step.id.node && claim.age == step.age
}

/// Some of the keys that `step` wants and other transactions hold.
fn contended(step: &Step, held: &Held<'_>) -> Vec<u64> {
    let mut keys = Vec::new();
    for ((_, partition), locks) in held.iter().zip(step.wanted.0.values()) {
        let Some(ledger) = partition.ledger() else { continue };
        let rivals = ledger.rivals(step.id, locks);
        for rival in rivals.filter(|rival| !is_earlier_attempt(rival, step)).take(MAX_REPORTED_KEYS) {
            let is_hot = |key: &u64| match (rival.locks.mode_of(*key), locks.mode_of(*key)) {
                (Some(held), Some(wanted)) => held.contends(wanted),
                _ => false,
            };
            keys.extend(rival.locks.common(locks, Mode::Write).filter(is_hot).take(MAX_REPORTED_KEYS));
        }
    }
    keys.sort_unstable();
    keys.dedup();
    keys.truncate(MAX_REPORTED_KEYS);
    keys
}
