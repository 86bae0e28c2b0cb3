//! Has all nodes bring the old servers up to date, before these take over (`state/warm/switch.rs`).

use crate::state::transaction::{Answer, Ask};
use crate::state::warm::switch::{DRAIN_INTERVAL, DRAIN_TIMEOUT, Lag};
use crate::transaction::{Net, ask, within};
use futures_util::future::join_all;
use std::time::Duration;

/// Holds back the writes to the set `dbs` until their servers have everything, and then until the change that the caller makes.
pub(crate) async fn drain(net: &Net, dbs: u64) -> Result<(), String> {
    if dbs == 0 {
        return Ok(());
    }
    let result = ask_until_settled(net, DRAIN_TIMEOUT, || Ask::Drain(dbs)).await.check();
    if result.is_err() {
        // Draining the empty set releases the writes.
        within(net, DRAIN_TIMEOUT, ask_all(net, &|| Ask::Drain(0))).await;
    }
    result
}

/// [`drain`] before an import replaces the keys.
pub(crate) async fn before_import(net: &Net) -> Result<(), String> {
    let dbs = net.worker().state.endangered_by_import();
    drain(net, dbs).await.map_err(|why| format!("ERR REPLICAOF would lose keys, as {why}"))
}

/// Asks all nodes a `question` until their lag is not pending any more, for at most `limit`.
pub(super) async fn ask_until_settled(net: &Net, limit: Duration, question: impl Fn() -> Ask) -> Lag {
    let settled = async {
        loop {
            match ask_all(net, &question).await {
                Lag::Pending => net.sleep(DRAIN_INTERVAL).await,
                lag => return lag,
            }
        }
    };
    within(net, limit, settled).await.unwrap_or(Lag::Pending)
}

async fn ask_all(net: &Net, question: &impl Fn() -> Ask) -> Lag {
    let state = &net.worker().state;
    let lag_of = |node| async move {
        if let Answer::Lag(lag) = ask(net, node, question()).await { lag } else { Lag::Pending }
    };
    if !state.cluster.is_on() {
        return lag_of(state.cluster.me()).await;
    }
    let map = state.cluster.map();
    let lags = join_all(map.members.keys().copied().filter(|node| map.is_up(*node)).map(lag_of)).await;
    // The answers may not cover a partition that has no primary, or that has just moved.
    let now = state.cluster.map();
    let is_covered = (0..=u8::MAX)
        .all(|at| map.primary(at).is_some_and(|node| map.is_up(node) && now.primary(at) == Some(node)));
    lags.into_iter().fold(if is_covered { Lag::None } else { Lag::Pending }, Lag::max)
}
