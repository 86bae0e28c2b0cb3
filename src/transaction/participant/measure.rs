//! Measures the keys with a prefix. It works in short slices, between which keys may change, so the result is an
//! estimate.

use crate::state::State;
use crate::state::keyspace::evict::Scope;
use crate::state::transaction::Answer;
use crate::state::transaction::regions::{Space, Usage};
use crate::transaction::Net;
use std::time::Duration;

/// How long a measurement waits for misfiled partitions to be refiled, in ns.
const MISFILED_PATIENCE_NS: u64 = 10_000_000_000;

/// Answers [`Ask::Measure`](crate::state::transaction::Ask::Measure).
pub(super) async fn measure(
    net: &Net,
    partitions: &[u8],
    (db, prefix): (usize, &[u8]),
    enough: u64,
) -> Answer {
    let mut usage = Usage::default();
    let cluster = &net.worker().state.cluster;
    let until_ns = cluster.now_ns() + MISFILED_PATIENCE_NS;
    for number in partitions.iter().copied() {
        let mut cursor = Some(0);
        while usage.bytes <= enough
            && let Some(from) = cursor
        {
            let partition = net.worker().enter(number).await;
            if !partition.is_led() {
                return Answer::Elsewhere;
            }
            if partition.is_misfiled() && cluster.now_ns() < until_ns {
                let left = Duration::from_nanos(until_ns.saturating_sub(cluster.now_ns()));
                let mut ticket = partition.unsettled.ticket().within(left);
                drop(partition);
                net.worker().wait(&mut ticket).await;
                continue;
            }
            let next = partition.measure(db, prefix, from, &mut usage);
            if next == 0 {
                cursor = None;
                usage.requests += partition.requests_for(db, prefix).all;
            } else {
                cursor = Some(next);
            }
            drop(partition);
            net.sleep(Duration::ZERO).await;
        }
    }
    Answer::Measured(usage)
}

/// Answers [`Ask::Space`](crate::state::transaction::Ask::Space).
pub(super) fn space(state: &State, db: usize) -> Space {
    let scope = Scope::of(state, db);
    Space { limit: scope.limit(state) as u64, used: scope.used(state) as u64, evicts: scope.evicts(state) }
}
