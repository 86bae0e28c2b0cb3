//! Has all nodes bring the old servers up to date, before these take over (`state/warm/switch.rs`).

use crate::cluster::link::is_of_last_release;
use crate::state::transaction::{Answer, Ask};
use crate::state::warm::switch::{DRAIN, Lag};
use crate::transaction::{Net, ask, join_all, within};

/// Holds back the writes to the set `dbs` until their servers have everything, and then until the change that the caller makes.
pub(crate) async fn drain(net: &Net, dbs: u64) -> Result<(), String> {
    if dbs == 0 {
        return Ok(());
    }
    let drained = async {
        loop {
            match ask_all(net, dbs).await {
                Lag::Pending => net.sleep(DRAIN.1).await,
                lag => return lag,
            }
        }
    };
    let limit = DRAIN.1 * DRAIN.0 as u32;
    let result = within(net, limit, drained).await.unwrap_or(Lag::Pending).check();
    if result.is_err() {
        within(net, limit, ask_all(net, 0)).await;
    }
    result
}

/// [`drain`] before the keys are replaced by those of the source with this `port`.
pub(crate) async fn before_import(net: &Net, port: u16) -> Result<(), String> {
    let dbs = net.worker().state.endangered_by_import(port);
    drain(net, dbs).await.map_err(|why| format!("ERR REPLICAOF would lose keys, as {why}"))
}

async fn ask_all(net: &Net, dbs: u64) -> Lag {
    let state = &net.worker().state;
    if !state.cluster.is_on() {
        return state.drain(dbs);
    }
    let map = state.cluster.map();
    let lag_of = |node| async move {
        // Such a node removes all that it writes.
        if node != state.cluster.me() && net.version(node).await.is_some_and(is_of_last_release) {
            return Lag::Lasting;
        }
        if let Answer::Lag(lag) = ask(net, node, Ask::Drain(dbs)).await { lag } else { Lag::Pending }
    };
    let lags = join_all(map.members.keys().copied().filter(|node| map.is_up(*node)).map(lag_of)).await;
    // Nobody may have answered for a partition that has no node, or that has just moved.
    let now = state.cluster.map();
    let is_covered = (0..=u8::MAX)
        .all(|at| map.primary(at).is_some_and(|node| map.is_up(node) && now.primary(at) == Some(node)));
    lags.into_iter().fold(if is_covered { Lag::None } else { Lag::Pending }, Lag::max)
}
