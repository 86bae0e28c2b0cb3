//! Ends distributed transactions whose coordinator is gone or has given up, and removes old decisions.
//!
//! The delays here only save messages: a transaction may be ended by anybody at any time.

use super::{finish, two_phase};
use crate::cluster::gateways::is_gateway;
use crate::engine::place::rounds::{Changes, DELAY};
use crate::process::until_due_at;
use crate::state::State;
use crate::state::cluster::awaited;
use crate::state::cluster::gateways::{Presence, Question};
use crate::state::keyspace::partition::{Partition, PartitionSet, ReadyKeys};
use crate::state::search::Owner;
use crate::state::transaction::{Affected, Answer, Ask, Ballot, Record, Stage, Status, Terms, TransactionId};
use crate::transaction::outcome::Statuses;
use crate::transaction::{ANSWER_TIMEOUT, Net, ask, outcome, refile, within};
use crate::worker::Worker;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

/// How often this node looks for overdue transactions.
const SWEEP_INTERVAL: Duration = Duration::from_millis(100);
/// Once a claim is this old, in ns, its coordinator is asked whether the transaction still runs.
const CLAIM_DELAY_NS: u64 = 200_000_000;
/// How often the coordinator of a remembered decision is asked whether the transaction still runs, in ns.
const DECISION_DELAY_NS: u64 = 2_000_000_000;
/// How long a coordinator that is up may fail to answer before its open claims are released, in ns. It is most likely
/// busy with a command on very large values.
const SILENCE_TIMEOUT_NS: u64 = 60_000_000_000;
/// The same for a gateway, which answers even while it is busy. It grows with the length of leases.
const GATEWAY_TIMEOUT: Duration = Duration::from_millis(200);
/// Sweeps in a row that must find misfiled partitions before this node refiles them itself. The node that moves the
/// region may be gone, or the partitions may have been loaded from an older file.
const MISFILED_SWEEPS: u32 = 3;

/// This node's part in a transaction that has made no progress for a while.
#[derive(Default)]
struct Overdue {
    /// The partitions in which the transaction has locks but no vote.
    open: PartitionSet,
    /// The ballot, if a partition of this node has voted.
    ballot: Option<Ballot>,
    /// The partitions of this node that have committed the transaction.
    decided: PartitionSet,
    /// All partitions of the transaction, if `decided` is not empty.
    partners: PartitionSet,
    /// Set if the transaction has changed search indexes, and this node has to keep or undo those changes.
    indexes: Option<Owner>,
    /// The state of a two-phase commit.
    two_phase: two_phase::Overdue,
}

/// What the coordinator of a transaction says of it.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Coordinator {
    Running {
        is_slow: bool,
    },
    /// The coordinator is up according to the map, but has not answered.
    Silent,
    /// The coordinator is down. It may return, and ask for the results.
    Down,
    /// The coordinator has ended the transaction, or has left the cluster.
    Done,
}

/// Looks after overdue transactions as long as the node runs.
pub(crate) async fn keep(net: Net) {
    // The transactions that are being looked after.
    let in_progress = Rc::new(RefCell::new(BTreeSet::new()));
    // For how many sweeps in a row partitions have been misfiled under one version of the table of regions.
    let mut misfiled_sweeps = 0;
    let mut last_version = 0;
    // The task that refiles holds a clone of this, so that only one runs at a time.
    let refiling = Rc::new(());
    loop {
        net.sleep(until_due_at(SWEEP_INTERVAL, net.worker().state.cluster.now_ns())).await;
        if !net.worker().state.cluster.is_on() {
            continue;
        }
        let cluster = &net.worker().state.cluster;
        cluster.reserving.tidy(|| cluster.senders());
        net.worker().state.regions.update_tallies();
        let (transactions, is_misfiled) = sweep(net.worker());
        let version = net.worker().state.keyspace.regions_version();
        misfiled_sweeps = if is_misfiled && version == last_version { misfiled_sweeps + 1 } else { 0 };
        last_version = version;
        if misfiled_sweeps >= MISFILED_SWEEPS && Rc::strong_count(&refiling) == 1 {
            let task_net = Rc::clone(&net);
            let refiling = Rc::clone(&refiling);
            net.spawn(Box::pin(async move {
                // After a failure, the next sweep tries again.
                let _ = refile(&task_net, None).await;
                drop(refiling);
            }));
        }
        for (id, overdue) in transactions {
            if !in_progress.borrow_mut().insert(id) {
                continue;
            }
            let task_net = Rc::clone(&net);
            let in_progress = Rc::clone(&in_progress);
            net.spawn(Box::pin(async move {
                look_after(&task_net, id, overdue).await;
                in_progress.borrow_mut().remove(&id);
            }));
        }
    }
}

/// Asks the coordinator about an overdue transaction, and ends the transaction unless it still runs there.
async fn look_after(net: &Net, id: TransactionId, overdue: Overdue) {
    let state = &net.worker().state;
    let began_ns = state.cluster.now_ns();
    let mut coordinator = ask_coordinator(net, id).await;
    while coordinator == Coordinator::Silent
        && !is_gateway(id.node)
        && !overdue.open.is_empty()
        && state.cluster.now_ns() - began_ns < SILENCE_TIMEOUT_NS
    {
        net.sleep(SWEEP_INTERVAL).await;
        coordinator = ask_coordinator(net, id).await;
    }
    if let Coordinator::Running { is_slow } = coordinator {
        for mut partition in overdue.open.iter().filter_map(|number| state.keyspace.try_enter(number)) {
            if let Some(claim) = partition.ledger_mut().claim_mut(id).filter(|claim| claim.is_open()) {
                claim.is_slow = is_slow;
                claim.waiting.wake();
            }
        }
        return;
    }
    // The sweep itself releases the open claims of a member that is down, unless that member is only loading. It goes by
    // the map, which does not show whether a gateway is up, so the claims of gateways are released here.
    if (coordinator != Coordinator::Down || is_gateway(id.node)) && !overdue.open.is_empty() {
        finish::release(net, id, overdue.open).await;
    }
    if let Some(ballot) = overdue.ballot {
        outcome::settle(net, id, ballot).await;
    }
    if coordinator != Coordinator::Silent
        && let Some(owner) = overdue.indexes
    {
        end_index_changes(net, owner).await;
    }
    if coordinator == Coordinator::Done && !overdue.decided.is_empty() {
        conclude(net, id, overdue.decided, overdue.partners).await;
    }
    overdue.two_phase.settle(net, id).await;
}

/// Makes sure that all `partners` have committed `id`, and then removes its decision from this node's `decided`
/// partitions.
async fn conclude(net: &Net, id: TransactionId, decided: PartitionSet, partners: PartitionSet) {
    // Poll instead of reading the ledger: the replicas may still lack the decision, and a poll waits for them.
    let statuses = outcome::poll(net, id, decided).await;
    let mut records =
        statuses.values().filter(|status| matches!(status, Status::Committed(_))).filter_map(Status::record);
    let may_forget = match records.find(|record| !record.is_decided_elsewhere) {
        Some(record) => have_committed(net, id, partners, record).await,
        None => true,
    };
    if may_forget {
        finish::forget(net, statuses.keys().map(|number| (id, *number)).collect()).await;
    }
}

/// Whether the disks of all `partners` have the commit of `id`. Those that lack it are told. Those that do not answer are left to the next
/// sweep, as thousands of decisions may wait for one node.
async fn have_committed(net: &Net, id: TransactionId, partners: PartitionSet, record: &Record) -> bool {
    let voted = |statuses: &Statuses| -> PartitionSet {
        statuses
            .iter()
            .filter(|(_, status)| matches!(status, Status::Voted(_)))
            .map(|(number, _)| *number)
            .collect()
    };
    let mut polled = outcome::poll(net, id, partners).await;
    let uncommitted = voted(&polled);
    if !uncommitted.is_empty() {
        outcome::commit(net, id, uncommitted, record, Affected::default()).await;
        // Unlike a commit, a poll waits for the disks.
        polled = outcome::poll(net, id, partners).await;
    }
    polled.len() == partners.iter().count() && voted(&polled).is_empty()
}

async fn ask_coordinator(net: &Net, id: TransactionId) -> Coordinator {
    let state = &net.worker().state;
    let cluster = &state.cluster;
    let map = cluster.map();
    let answer = if is_gateway(id.node) {
        match cluster.gateways.presence(id.node, cluster.now_ns(), state.started.elapsed().as_nanos() as u64)
        {
            Presence::Linked => {}
            // Its poll for the results may still be on its way, by a link for data.
            Presence::Forgotten if cluster.senders().status(id.number) != awaited::Status::Awaited => {
                return Coordinator::Done;
            }
            Presence::Away | Presence::Forgotten => return Coordinator::Down,
        }
        let asked = cluster.gateways.ask(id.node, &Question::IsRunning(id.number));
        let answer = within(net, cluster.stretched(GATEWAY_TIMEOUT), asked).await;
        answer.flatten().and_then(|answer| postcard::from_bytes(&answer).ok())
    } else if map.is_up(id.node) {
        within(net, ANSWER_TIMEOUT, ask(net, id.node, Ask::IsRunning(id))).await
    } else {
        return if map.members.contains_key(&id.node) { Coordinator::Down } else { Coordinator::Done };
    };
    match answer {
        Some(Answer::Done) => Coordinator::Running { is_slow: false },
        Some(Answer::Slow) => Coordinator::Running { is_slow: true },
        Some(Answer::Aborted) => Coordinator::Done,
        _ => Coordinator::Silent,
    }
}

/// Keeps or undoes the changes of indexes that `owner` has left, if its outcome is known.
async fn end_index_changes(net: &Net, owner: Owner) {
    let statuses = outcome::poll(net, owner.id, PartitionSet::from_iter([owner.decider])).await;
    let is_committed = match statuses.get(&owner.decider) {
        Some(Status::Committed(_)) => true,
        Some(Status::Aborted) => false,
        Some(Status::Open | Status::Voted(_)) | None => return,
    };
    Changes::left_by(owner).end(&net.worker().state, is_committed, || net.sleep(DELAY)).await;
}

/// Visits all partitions, and ends the claims for which no coordinator has to be asked. Returns the overdue
/// transactions, and whether a partition that this node leads is misfiled and not locked by any transaction.
fn sweep(worker: &Worker) -> (BTreeMap<TransactionId, Overdue>, bool) {
    let state = &*worker.state;
    let mut transactions = BTreeMap::<TransactionId, Overdue>::new();
    let mut is_misfiled = false;
    let mut ready = ReadyKeys::default();
    for number in 0..=u8::MAX {
        let Some(mut partition) = state.keyspace.try_enter(number).filter(|partition| !partition.is_paused)
        else {
            continue;
        };
        is_misfiled |= partition.is_misfiled() && partition.is_led() && partition.claims().is_empty();
        if partition.ledger().is_none() {
            continue;
        }
        end_needless_claims(state, &mut partition);
        if partition.is_led() {
            collect(state, (number, &mut partition), &mut transactions);
        }
        partition.release_deferred(&mut ready);
        let ledger = partition.ledger_mut();
        ledger.tidy();
        if ledger.is_empty() {
            partition.drop_ledger();
        }
    }
    for (_, owner) in state.search.now().undecided().filter(|(_, owner)| state.cluster.leads(owner.decider)) {
        transactions.entry(owner.id).or_default().indexes = Some(owner);
    }
    worker.serve(ready);
    (transactions, is_misfiled)
}

/// Ends the open claims of nodes that are down, and the unconfirmed ones whose task has given up.
fn end_needless_claims(state: &State, partition: &mut Partition) {
    let map = state.cluster.local_map();
    let now_ns = state.cluster.now_ns();
    let needless = partition.claims().iter().filter(|claim| match claim.stage {
        Stage::Open | Stage::Broken | Stage::Running => {
            !map.is_up(claim.id.node)
                && !is_gateway(claim.id.node)
                && !state.cluster.borrowed.is_needed(claim, now_ns)
        }
        Stage::Unconfirmed => now_ns.saturating_sub(claim.since_ns) > CLAIM_DELAY_NS,
        Stage::Prepared(_) => false,
    });
    for id in Vec::from_iter(needless.map(|claim| claim.id)) {
        partition.abort(id);
    }
}

/// Adds what is overdue in a partition to `transactions`.
fn collect(
    state: &State,
    (number, partition): (u8, &mut Partition),
    transactions: &mut BTreeMap<TransactionId, Overdue>,
) {
    let ledger = partition.ledger_mut();
    let now_ns = state.cluster.now_ns();
    for claim in &ledger.claims {
        let is_overdue = claim.holds() && now_ns.saturating_sub(claim.since_ns) > CLAIM_DELAY_NS;
        if !is_overdue {
            continue;
        }
        let overdue = transactions.entry(claim.id).or_default();
        match claim.prepared().map(|prepared| &prepared.terms) {
            None => overdue.open.insert(number),
            Some(Terms::Vote(vote)) => overdue.ballot = Some(vote.ballot),
            Some(Terms::TwoPhase { decider, partners }) => {
                overdue.two_phase.add_prepared(number, *decider, partners)
            }
        }
    }
    for (id, decision) in &mut ledger.decisions {
        let age_ns = now_ns.saturating_sub(decision.since_ns);
        match &decision.record {
            _ if age_ns <= DECISION_DELAY_NS => {}
            None => transactions.entry(*id).or_default().two_phase.add_decision(
                number,
                decision.partitions,
                age_ns,
            ),
            Some(_) => {
                decision.since_ns = now_ns;
                let overdue = transactions.entry(*id).or_default();
                overdue.decided.insert(number);
                overdue.partners = decision.partitions;
            }
        }
    }
}
