//! Ends distributed transactions whose coordinator is gone or has given up, and has old decisions forgotten.
//!
//! The delays here only save messages: a transaction may be ended by anybody at any time.

use super::finish;
use crate::cluster::metadata::NodeId;
use crate::engine::place::rounds::{Changes, DELAY};
use crate::ordered::VecMap;
use crate::process::until_due_at;
use crate::state::State;
use crate::state::keyspace::partition::{Partition, PartitionSet};
use crate::state::search::Owner;
use crate::state::transaction::{Answer, Ask, Ballot, Stage, Status, Terms, TransactionId};
use crate::transaction::{ANSWER_TIMEOUT, Net, ask, outcome, protocol7, refile, within};
use crate::worker::Worker;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

/// How often this node looks for transactions that nothing was heard of for a while.
const SWEEP_INTERVAL: Duration = Duration::from_millis(100);
/// The age of a claim from which on its coordinator is asked whether it still needs it, in ns.
const CLAIM_DELAY_NS: u64 = 200_000_000;
/// How often the same is asked about a decision, in ns.
const DECISION_DELAY_NS: u64 = 2_000_000_000;
/// How long a coordinator that the cluster takes for alive may leave that question open before it loses its open claims, in ns. It is most
/// likely busy with a command on very large values.
const SILENCE_TIMEOUT_NS: u64 = 60_000_000_000;
/// After so many sweeps, misfiled partitions are not left to the node that moves a region: it may be gone, or they may have
/// come from an older file.
const MISFILED_SWEEPS: u32 = 3;

/// What this node has of a transaction that nothing was heard of for a while.
#[derive(Default)]
struct Overdue {
    /// The partitions in which it has not voted.
    open: PartitionSet,
    /// Its ballot, if any has.
    ballot: Option<Ballot>,
    /// The partitions that have committed it.
    decided: PartitionSet,
    /// All its partitions, if any has.
    partners: PartitionSet,
    /// Set if it has changed indexes, and this node is to keep or undo that.
    indexes: Option<Owner>,
    old: protocol7::Overdue,
}

/// What the coordinator of a transaction says of it.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Coordinator {
    Running {
        is_slow: bool,
    },
    Silent,
    /// It may return, and ask for the results.
    Down,
    Done,
}

/// Looks after overdue transactions as long as the node runs.
pub async fn keep(net: Net) {
    // The transactions that are being looked after.
    let busy = Rc::new(RefCell::new(BTreeSet::new()));
    // For how many sweeps partitions have been misfiled under one table, and a token that whoever refiles them holds.
    let (mut misfiled, refiling) = ((0, 0), Rc::new(()));
    loop {
        net.sleep(until_due_at(SWEEP_INTERVAL, net.worker().state.cluster.now_ns())).await;
        if !net.worker().state.cluster.is_on() {
            continue;
        }
        have_forgotten(&net);
        let (all, is_misfiled) = sweep(net.worker());
        let version = net.worker().state.keyspace.regions_version();
        misfiled = (version, if is_misfiled && misfiled.0 == version { misfiled.1 + 1 } else { 0 });
        if misfiled.1 >= MISFILED_SWEEPS && Rc::strong_count(&refiling) == 1 {
            let (own, refiling) = (Rc::clone(&net), Rc::clone(&refiling));
            net.spawn(Box::pin(async move { drop((refile(&own, None).await, refiling)) }));
        }
        for (id, overdue) in all.into_iter().filter(|(id, _)| busy.borrow_mut().insert(*id)) {
            let (own, busy) = (Rc::clone(&net), Rc::clone(&busy));
            net.spawn(Box::pin(async move {
                look_after(&own, id, overdue).await;
                busy.borrow_mut().remove(&id);
            }));
        }
    }
}

async fn look_after(net: &Net, id: TransactionId, overdue: Overdue) {
    let state = &net.worker().state;
    let began_ns = state.cluster.now_ns();
    let mut coordinator = ask_coordinator(net, id).await;
    while coordinator == Coordinator::Silent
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
            }
        }
        return;
    }
    // The sweep releases those of a node that is down, unless it is only loading.
    if coordinator != Coordinator::Down && !overdue.open.is_empty() {
        finish::release(net, id, overdue.open).await;
    }
    if let Some(ballot) = overdue.ballot {
        outcome::settle(net, id, ballot).await;
    }
    if let Some(owner) = overdue.indexes.filter(|_| coordinator != Coordinator::Silent) {
        end_index_changes(net, owner).await;
    }
    if coordinator == Coordinator::Done && !overdue.decided.is_empty() {
        conclude(net, id, overdue.decided, overdue.partners).await;
    }
    overdue.old.settle(net, id).await;
}

/// Has `all` partitions commit `id`, and then those forget it that have `decided` it here.
async fn conclude(net: &Net, id: TransactionId, decided: PartitionSet, all: PartitionSet) {
    // The ledger may have a decision that its replicas lack. The answer to a question waits for them.
    let statuses = outcome::poll(net, id, decided).await;
    let mut records =
        statuses.values().filter(|status| matches!(status, Status::Committed(_))).filter_map(Status::record);
    let is_known = match records.find(|record| !record.is_decided_elsewhere) {
        Some(record) => outcome::commit(net, id, all, record).await.is_some(),
        None => true,
    };
    if is_known {
        finish::forget(net, statuses.keys().map(|number| (id, *number)).collect()).await;
    }
}

async fn ask_coordinator(net: &Net, id: TransactionId) -> Coordinator {
    let map = net.worker().state.cluster.map();
    if !map.is_up(id.node) {
        return if map.members.contains_key(&id.node) { Coordinator::Down } else { Coordinator::Done };
    }
    match within(net, ANSWER_TIMEOUT, ask(net, id.node, Ask::IsRunning(id))).await {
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

/// Tells the partitions of the transactions that were coordinated here, and that all of them have committed.
fn have_forgotten(net: &Net) {
    let cluster = &net.worker().state.cluster;
    let (map, mut by_node) = (cluster.map(), VecMap::<NodeId, Vec<_>>::new());
    for (id, partitions) in cluster.coordinated.take_known() {
        for (node, number) in partitions.iter().filter_map(|number| Some((map.primary(number)?, number))) {
            by_node.entry(node).or_default().push((id, number));
        }
    }
    for (node, all) in by_node {
        let own = Rc::clone(net);
        net.spawn(Box::pin(async move { drop(ask(&own, node, Ask::ForgetAll(all)).await) }));
    }
}

/// Ends the claims that need no question. Returns the overdue transactions, and whether a partition that this node leads is misfiled
/// while no transaction has it.
fn sweep(worker: &Worker) -> (BTreeMap<TransactionId, Overdue>, bool) {
    let state = &*worker.state;
    let (mut all, mut is_misfiled, mut ready) =
        (BTreeMap::<TransactionId, Overdue>::new(), false, Vec::new());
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
            collect(state, (number, &mut partition), &mut all);
        }
        let ledger = partition.ledger_mut();
        ready.extend(std::mem::take(&mut ledger.deferred));
        ledger.tidy(state.cluster.now_ns());
        if ledger.is_empty() {
            partition.drop_ledger();
        }
    }
    for (_, owner) in state.search.now().undecided().filter(|(_, owner)| state.cluster.leads(owner.decider)) {
        all.entry(owner.id).or_default().indexes = Some(owner);
    }
    worker.serve(ready);
    (all, is_misfiled)
}

/// Ends the open claims of nodes that are down, and the unconfirmed ones whose task has given up.
fn end_needless_claims(state: &State, partition: &mut Partition) {
    let (map, now_ns) = (state.cluster.local_map(), state.cluster.now_ns());
    let needless = partition.claims().iter().filter(|claim| match claim.stage {
        Stage::Open | Stage::Broken | Stage::Running => {
            !map.is_up(claim.id.node) && !state.cluster.borrowed.is_needed(claim, now_ns)
        }
        Stage::Unconfirmed => now_ns.saturating_sub(claim.since_ns) > CLAIM_DELAY_NS,
        Stage::Prepared(_) => false,
    });
    for id in Vec::from_iter(needless.map(|claim| claim.id)) {
        partition.abort(id);
        state.cluster.note_release();
    }
}

/// Adds what is overdue in a partition to `all`.
fn collect(
    state: &State,
    (number, partition): (u8, &mut Partition),
    all: &mut BTreeMap<TransactionId, Overdue>,
) {
    let (ledger, now_ns) = (partition.ledger_mut(), state.cluster.now_ns());
    for claim in ledger
        .claims
        .iter()
        .filter(|claim| claim.holds() && now_ns.saturating_sub(claim.since_ns) > CLAIM_DELAY_NS)
    {
        let overdue = all.entry(claim.id).or_default();
        match claim.prepared().map(|prepared| &prepared.terms) {
            None => overdue.open.insert(number),
            Some(Terms::Vote(vote)) => overdue.ballot = Some(vote.ballot),
            Some(Terms::Protocol7 { decider, partners }) => {
                overdue.old.add_prepared(number, *decider, partners)
            }
        }
    }
    for (id, decision) in &mut ledger.decisions {
        let age_ns = now_ns.saturating_sub(decision.since_ns);
        match &decision.record {
            _ if age_ns <= DECISION_DELAY_NS => {}
            None => all.entry(*id).or_default().old.add_decision(number, decision.partitions, age_ns),
            Some(_) => {
                decision.since_ns = now_ns;
                let overdue = all.entry(*id).or_default();
                overdue.decided.insert(number);
                overdue.partners = decision.partitions;
            }
        }
    }
}
