//! Tells the participants to forget the transactions that all of them have committed.
//!
//! All their disks must have the commit first. Otherwise a power cut could leave one partition with only its vote, and
//! the others, having forgotten the transaction, would report it as aborted. A transaction that is skipped here is
//! forgotten later, as overdue (`participant/overdue.rs`).
//!
//! Each worker handles its own transactions, so that memory is freed by the thread that has allocated it.

use super::{Net, ask, outcome};
use crate::process::until_due_at;
use crate::state::keyspace::partition::PartitionSet;
use crate::state::transaction::{Ask, TransactionId};
use futures_util::future::join_all;
use std::rc::Rc;
use std::time::Duration;

/// For how long transactions are collected into one message.
const INTERVAL: Duration = Duration::from_millis(100);

/// Has the `partitions` of `id` forget it soon.
pub(super) fn schedule(net: &Net, id: TransactionId, partitions: PartitionSet) {
    if net.worker().state.cluster.coordinated.note_forgettable(id, partitions) {
        net.spawn(Box::pin(forget_noted(Rc::clone(net))));
    }
}

async fn forget_noted(net: Net) {
    let net = &net;
    let state = &*net.worker().state;
    net.sleep(until_due_at(INTERVAL, state.cluster.now_ns())).await;
    let mut committed = state.cluster.coordinated.take_forgettable();
    let mut all = PartitionSet::default();
    for (_, partitions) in &committed {
        all.extend(partitions);
    }
    let shares = outcome::primaries(net, all);
    let is_synced = async |node| ask(net, node, Ask::AwaitDisk).await.is_done();
    let answers = join_all(shares.keys().map(|node| is_synced(*node))).await;
    let mut synced = PartitionSet::default();
    for (share, is_synced) in shares.values().zip(answers) {
        if is_synced {
            synced.extend(share);
        }
    }
    committed.retain(|(_, partitions)| synced.includes(partitions));
    let decisions_in = |share: &PartitionSet| {
        let all = committed.iter().flat_map(|(id, partitions)| partitions.iter().map(|number| (*id, number)));
        Vec::from_iter(all.filter(|(_, number)| share.contains(*number)))
    };
    join_all(shares.iter().map(|(node, share)| ask(net, *node, Ask::ForgetAll(decisions_in(share))))).await;
}
