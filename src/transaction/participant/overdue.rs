//! Ends distributed transactions whose coordinator has fallen silent, and has old decisions forgotten.

use super::{answer, settle};
use crate::cluster::metadata::NodeId;
use crate::ordered::VecMap;
use crate::process::until_due_at;
use crate::state::keyspace::partition::PartitionSet;
use crate::state::transaction::{
    ASK_OUTCOME_DELAY_NS, Answer, Ask, COORDINATOR_TIMEOUT_NS, FORGET_DELAY_NS, Prepared,
    TELL_OUTCOME_DELAY_NS, TransactionId,
};
use crate::transaction::{ANSWER_TIMEOUT, Net, ask, ask_primary, join_all, refile, within};
use crate::worker::Worker;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

/// How often this node looks for transactions that nothing was heard of for a while.
const SWEEP_INTERVAL: Duration = Duration::from_millis(100);
/// The age of a reservation from which on its coordinator is asked whether it still needs it, in ns.
const ASK_COORDINATOR_DELAY_NS: u64 = 200_000_000;
/// How long a coordinator that the cluster takes for alive may leave that question open, in ns. It is most likely busy
/// with a command on very large values.
const SILENCE_TIMEOUT_NS: u64 = 60_000_000_000;

/// After so many sweeps, misfiled partitions are not left to the node that moves a region: it may be gone, or they may have
/// come from an older file.
const MISFILED_SWEEPS: u32 = 3;

/// Transactions that nothing was heard of for a while.
#[derive(Default)]
struct Overdue {
    /// Whether a partition that this node leads is misfiled, and no transaction has it.
    is_misfiled: bool,
    /// Those that hold reservations.
    reserved: BTreeMap<TransactionId, PartitionSet>,
    /// Prepared partitions, with the transaction and its decider.
    prepared: Vec<(u8, TransactionId, u8)>,
    /// Commits in one phase that have not been finished, with their partners.
    partners: BTreeMap<TransactionId, Vec<u8>>,
    /// Decisions: decider, transaction, prepared partitions, whether the decision may be forgotten.
    decisions: Vec<(u8, TransactionId, Vec<u8>, bool)>,
}

/// Ends reservations that nobody needs, asks for the outcome of prepared transactions, and announces decisions, as long
/// as the node runs.
pub async fn keep(net: Net) {
    // The transactions whose coordinators are being asked.
    let asked = Rc::new(RefCell::new(BTreeSet::new()));
    // For how many sweeps partitions have been misfiled under one table, and a token that whoever refiles them holds.
    let (mut misfiled, refiling) = ((0, 0), Rc::new(()));
    loop {
        net.sleep(until_due_at(SWEEP_INTERVAL, net.worker().state.cluster.now_ns())).await;
        if !net.worker().state.cluster.is_on() {
            continue;
        }
        have_forgotten(&net);
        let overdue = look_through(net.worker());
        let version = net.worker().state.keyspace.regions_version();
        misfiled = (version, if overdue.is_misfiled && misfiled.0 == version { misfiled.1 + 1 } else { 0 });
        if misfiled.1 >= MISFILED_SWEEPS && Rc::strong_count(&refiling) == 1 {
            let (own, refiling) = (Rc::clone(&net), Rc::clone(&refiling));
            net.spawn(Box::pin(async move { drop((refile(&own, None).await, refiling)) }));
        }
        for (id, partitions) in overdue.reserved.into_iter().filter(|(id, _)| asked.borrow_mut().insert(*id))
        {
            let (own, asked) = (Rc::clone(&net), Rc::clone(&asked));
            net.spawn(Box::pin(async move {
                check_reservation(&own, id, partitions).await;
                asked.borrow_mut().remove(&id);
            }));
        }
        join_all(overdue.partners.iter().map(|(id, partners)| settle(&net, *id, partners))).await;
        for (number, id, decider) in overdue.prepared {
            let commit = match ask_primary(&net, decider, Ask::Outcome { id, decider }).await {
                Answer::Committed => true,
                Answer::Aborted => false,
                _ => continue,
            };
            answer(&net, Ask::Finish { id, partitions: vec![number], commit }).await;
        }
        for (decider, id, prepared, may_forget) in overdue.decisions {
            let mut all_know = true;
            for number in prepared {
                let finish = Ask::Finish { id, partitions: vec![number], commit: true };
                all_know &= ask_primary(&net, number, finish).await.is_done();
            }
            if all_know && may_forget {
                answer(&net, Ask::Forget { id, decider }).await;
            }
        }
    }
}

/// Releases the `partitions` of `id` unless its coordinator says that it still runs.
async fn check_reservation(net: &Net, id: TransactionId, partitions: PartitionSet) {
    let state = &net.worker().state;
    let began_ns = state.cluster.now_ns();
    let is_slow = loop {
        match within(net, ANSWER_TIMEOUT, ask(net, id.node, Ask::IsRunning(id))).await {
            Some(Answer::Done) => break false,
            Some(Answer::Slow) => break true,
            Some(Answer::Elsewhere | Answer::Unknown) | None
                if state.cluster.now_ns() - began_ns < SILENCE_TIMEOUT_NS =>
            {
                net.sleep(SWEEP_INTERVAL).await;
            }
            _ => {
                return drop(answer(net, Ask::Release { id, partitions: partitions.iter().collect() }).await);
            }
        }
    };
    for mut partition in partitions.iter().filter_map(|number| state.keyspace.try_enter(number)) {
        partition.with_ledger(|ledger| ledger.note_slow(id, is_slow));
    }
}

/// Tells the deciders of the transactions that were coordinated here, and that all participants know the outcome of.
fn have_forgotten(net: &Net) {
    let cluster = &net.worker().state.cluster;
    let (map, mut by_node) = (cluster.map(), VecMap::<NodeId, Vec<_>>::new());
    for (id, decider) in cluster.coordinated.take_known() {
        map.primary(decider)
            .into_iter()
            .for_each(|node| by_node.entry(node).or_default().push((id, decider)));
    }
    for (node, all) in by_node {
        let own = Rc::clone(net);
        net.spawn(Box::pin(async move { drop(ask(&own, node, Ask::ForgetAll(all)).await) }));
    }
}

fn look_through(worker: &Worker) -> Overdue {
    let state = &worker.state;
    let now_ns = state.cluster.now_ns();
    let (mut overdue, mut ready) = (Overdue::default(), Vec::new());
    // Leave transactions to their coordinator for longer while it is alive.
    let map = state.cluster.map();
    let limit_ns =
        |id: TransactionId, ns: u64| if map.serves(id.node) { ns.max(COORDINATOR_TIMEOUT_NS) } else { ns };
    for number in 0..=u8::MAX {
        let Some(mut partition) = state.keyspace.try_enter(number) else { continue };
        overdue.is_misfiled |= partition.is_misfiled()
            && partition.is_led()
            && partition.ledger().is_none_or(|ledger| !ledger.is_reserved());
        if partition.ledger().is_none() {
            continue;
        }
        let (is_led, is_taken_over) = (partition.is_led(), partition.uncommitted.is_none());
        let holder = partition.ledger().and_then(|ledger| ledger.holder());
        let is_needed = holder.is_some_and(|holder| state.cluster.borrowed.is_needed(&holder, now_ns));
        if partition.with_ledger(|ledger| ledger.expire(|node| is_needed || map.is_up(node))) {
            state.cluster.note_release();
        }
        if !is_led {
            continue;
        }
        partition.with_ledger(|ledger| {
            ready.extend(ledger.take_deferred());
            let open = ledger.holder().filter(|holder| holder.age < u64::MAX);
            if let Some(old) =
                open.filter(|own| now_ns.saturating_sub(own.since_ns) > ASK_COORDINATOR_DELAY_NS)
            {
                overdue.reserved.entry(old.id).or_default().insert(number);
            }
            if let Some(Prepared { id, decider, since_ns, .. }) = ledger.prepared() {
                let age_ns = now_ns.saturating_sub(*since_ns);
                if ledger.partners().is_empty() {
                    let is_due = age_ns > limit_ns(*id, ASK_OUTCOME_DELAY_NS);
                    overdue.prepared.extend(is_due.then_some((number, *id, *decider)));
                // The coordinator does not finish these, and the node that would have may be gone.
                } else if is_taken_over || age_ns > ASK_OUTCOME_DELAY_NS {
                    overdue.partners.insert(*id, ledger.partners().to_vec());
                }
            }
            for (id, decision) in ledger.decisions() {
                let age_ns = now_ns.saturating_sub(decision.since_ns);
                if age_ns > limit_ns(id, TELL_OUTCOME_DELAY_NS) {
                    overdue.decisions.push((number, id, decision.prepared.clone(), age_ns > FORGET_DELAY_NS));
                }
            }
        });
    }
    worker.serve(ready);
    overdue
}
