//! Closes the connections that would wait in silence at a node that is cut off (`state/cluster/cut_off.rs`).
//!
//! Clients that send requests learn of it by their errors (`engine/admit/cut_off.rs`). Idle connections stay, as they may be
//! those of administrators.

use crate::engine::table::{self, command::flag};
use crate::process::until_due;
use crate::state::clients::{ClientShared, client_flag};
use crate::state::cluster::cut_off::Absence;
use crate::state::{State, unix_ms};
use crate::worker::REQUEST_TIMEOUT;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// How often the lease is looked at.
const INTERVAL: Duration = Duration::from_millis(100);
/// How often connections are closed. It also slows down the clients that keep coming back.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

/// Finds out whether the node is cut off, and closes those connections while it is, for ever.
pub(crate) async fn run(state: Arc<State>) {
    let mut absence = Absence::default();
    let mut swept: Option<Instant> = None;
    let mut has_warned = false;
    loop {
        tokio::time::sleep(until_due(INTERVAL)).await;
        let Some(unleased) = absence.look(&state) else {
            (swept, has_warned) = (None, false);
            continue;
        };
        // A new node fails health checks too, but logs by itself what it waits for.
        if !has_warned && !absence.is_of_new_node(&state) {
            has_warned = true;
            tracing::warn!("this node is cut off: it fails health checks, and lets its clients go");
        }
        if swept.is_none_or(|at| at.elapsed() >= SWEEP_INTERVAL) {
            swept = Some(Instant::now());
            sweep(&state, unleased);
        }
    }
}

fn sweep(state: &State, unleased: Duration) {
    let now_ms = unix_ms();
    for client in state.clients.all() {
        let is_own = client.has_flag(client_flag::EMBEDDED | client_flag::INTERNAL);
        if is_own || state.upstreams.is_proxied(client.db.load(Ordering::Relaxed)) {
            continue;
        }
        let misses_messages = client.is_subscribed() || state.tracking.of(client.id).is_some();
        // A blocked request gets as much time as any other. One that has found no node gets its CLUSTERDOWN first.
        let idle_ms = now_ms - client.active_ms.load(Ordering::Relaxed);
        let has_waited =
            unleased >= REQUEST_TIMEOUT && idle_ms > (REQUEST_TIMEOUT + SWEEP_INTERVAL).as_millis() as i64;
        if misses_messages || (has_waited && waits_for_other_clients(&client)) {
            state.clients.kill(&client);
        }
    }
}

/// Whether its request blocks as BLPOP does. SAVE and the like count as blocked, too, but end by themselves.
fn waits_for_other_clients(client: &ClientShared) -> bool {
    let row = client.waiter.lock().as_ref().map(|waiter| table::by_number(waiter.row));
    client.has_flag(client_flag::WAITS_ELSEWHERE)
        || row.is_some_and(|row| row.command.flags.has(flag::BLOCKING))
}
