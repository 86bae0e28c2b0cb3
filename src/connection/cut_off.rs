//! Closes the connections that would wait in silence at a node that is cut off (`state/cluster/cut_off.rs`).
//!
//! Clients that send requests learn of it by their errors (`engine/admit/cut_off.rs`). Idle connections of administrators stay:
//! those from this machine, and those that were used since the lease has ended.

use crate::engine::table::{self, command::flag};
use crate::process::until_due;
use crate::state::clients::{ClientShared, client_flag};
use crate::state::cluster::cut_off::{self, Absence};
use crate::state::{State, unix_ms};
use crate::worker::REQUEST_TIMEOUT;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// How often the lease is looked at.
const INTERVAL: Duration = Duration::from_millis(100);
/// How often connections are closed. It also slows down the clients that keep coming back.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

/// At a node without a lease, the requests of a client that has hung up are dropped once they have waited so long.
const LATE_MS: i64 = 2000;

/// How long a node that has woken takes to accept the connections that were made during its freeze.
const BACKLOG_TIME: Duration = Duration::from_millis(250);
/// A connection that was used more recently than this has not been through a long freeze.
pub(super) const SILENCE_MS: i64 = cut_off::ELECTION_TIME.as_millis() as i64;

/// Finds out whether the node is cut off, and closes those connections while it is, for ever.
pub(crate) async fn run(state: Arc<State>) {
    let mut absence = Absence::default();
    let mut swept: Option<Instant> = None;
    let mut has_warned = false;
    loop {
        tokio::time::sleep(until_due(INTERVAL)).await;
        close_after_freeze(&state);
        let cut_off_for = absence.look(&state);
        if absence.exceeds_a_lease(&state) {
            // A request that has waited less would not be late if the lease came back now.
            let is_late =
                |client: &ClientShared| unix_ms() - client.active_ms.load(Ordering::Relaxed) > LATE_MS;
            for client in of_the_cluster(&state).filter(|client| is_late(client) && client.has_hung_up()) {
                client.set_flag(client_flag::GAVE_UP, true);
                client.wake();
            }
        }
        let Some(unleased) = cut_off_for else {
            swept = None;
            has_warned = false;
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

/// If the node has just woken from a long freeze, closes the connections whose requests have waited in the kernel meanwhile. A
/// connection calls this before its first batch after a silence, as it may be polled before the timer of [`run`]. Returns
/// whether the node has woken less than [`BACKLOG_TIME`] ago.
#[cold]
pub(super) fn close_after_freeze(state: &State) -> bool {
    let mut watch = state.clients.freezes.lock();
    let now_ns = state.cluster.now_ns();
    if watch.running_at_ns.replace(now_ns).is_some_and(|at_ns| cut_off::was_frozen_since(state, at_ns)) {
        for client in of_the_cluster(state).filter(|client| may_send_late(client)) {
            close(state, &client);
        }
        watch.backlog_until_ns = state.cluster.now_ns() + BACKLOG_TIME.as_nanos() as u64;
    }
    now_ns < watch.backlog_until_ns
}

/// Whether a new connection may have been made during a freeze, and so hold a late request.
pub(crate) fn is_backlog_late(state: &State) -> bool {
    state.cluster.is_on() && close_after_freeze(state)
}

fn sweep(state: &State, unleased: Duration) {
    let now_ms = unix_ms();
    for client in of_the_cluster(state) {
        let misses_messages = client.is_subscribed() || state.tracking.of(client.id).is_some();
        // A blocked request gets as much time as any other. One that has found no node gets its CLUSTERDOWN first.
        let idle_ms = now_ms - client.active_ms.load(Ordering::Relaxed);
        let has_waited =
            unleased >= REQUEST_TIMEOUT && idle_ms > (REQUEST_TIMEOUT + SWEEP_INTERVAL).as_millis() as i64;
        let may_be_unreachable = idle_ms > unleased.as_millis() as i64;
        if misses_messages
            || (has_waited && waits_for_other_clients(&client))
            || (may_be_unreachable && may_send_late(&client))
        {
            close(state, &client);
        }
    }
}

fn close(state: &State, client: &ClientShared) {
    client.set_flag(client_flag::GAVE_UP, true);
    state.clients.kill(client);
}

/// The clients that could use another node instead.
fn of_the_cluster(state: &State) -> impl Iterator<Item = Arc<ClientShared>> {
    state.clients.all().into_iter().filter(|client| {
        let is_within = client.has_flag(client_flag::EMBEDDED | client_flag::INTERNAL);
        !is_within && !state.upstreams.is_proxied(client.db.load(Ordering::Relaxed))
    })
}

/// Whether a request of `client` may arrive when this machine is back. A client that has timed out writes newer values through
/// another node, but its kernel goes on sending the old request, which would undo them.
fn may_send_late(client: &ClientShared) -> bool {
    // On this machine no packet is delayed, so it shows at once if a client has given up.
    let may_have_given_up = !client.is_local() || client.has_hung_up();
    may_have_given_up && !client.has_flag(client_flag::FOLLOWER) && client.waiter.lock().is_none()
}

/// Whether its request blocks as BLPOP does. SAVE and the like count as blocked, too, but end by themselves.
fn waits_for_other_clients(client: &ClientShared) -> bool {
    let row = client.waiter.lock().as_ref().map(|waiter| table::by_number(waiter.row));
    client.has_flag(client_flag::WAITS_ELSEWHERE)
        || row.is_some_and(|row| row.command.flags.has(flag::BLOCKING))
}
