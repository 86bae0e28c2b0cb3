//! Limits of connections, for each and for all together: memory, unread replies, idle time.
//!
//! A connection's worker reports its memory as it goes ([`account`]) and checks its own replies
//! ([`overflows`]). Checks of all connections run once a second ([`sweep`]), or when their memory exceeds
//! `maxmemory-clients`.

use super::{ClientShared, Figures, client_flag};
use crate::config::{ClientClass, id};
use crate::memory::{Line, Precedence};
use crate::ordered::ColdSort;
use crate::process::unread_for;
use crate::state::stats::WorkerStats;
use crate::state::sync::ticket::Ticket;
use crate::state::sync::worker::present_worker;
use crate::state::{State, unix_ms};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicI64, AtomicU64, AtomicUsize};

/// Unsent replies up to this size, in bytes, are not subject to limits. A client can therefore still raise a
/// limit that is lower than any reply.
const FREE_BYTES: usize = 16 * 1024;

/// How long a client may leave large replies unread while other requests wait for their memory.
const STALLED_MS: i64 = 1000;
/// How often the requests that wait look for such clients.
const SEARCH_INTERVAL_MS: u64 = 100;

/// What the requests share that wait for memory.
#[derive(Default)]
pub(crate) struct MemoryWaits {
    /// How many there have been.
    pub(crate) count: AtomicU64,
    searched_ms: AtomicI64,
}

/// The class of output limits that applies to a connection.
fn class_of(client: &ClientShared) -> ClientClass {
    // Like a subscriber, a monitor is sent more whether it reads or not.
    let is_pushed_to = client.is_subscribed() || client.has_flag(client_flag::MONITOR);
    if is_pushed_to { ClientClass::PubSub } else { ClientClass::Normal }
}

/// The size of unsent replies at which a connection is closed at once, in bytes, if there is such a limit.
pub(crate) fn hard_limit(state: &State, client: &ClientShared) -> Option<usize> {
    let limit = state.config.output_limit(class_of(client)).hard_bytes;
    usize::try_from(limit).ok().filter(|limit| *limit > 0).map(|limit| limit.max(FREE_BYTES + 1))
}

/// Whether a connection must be closed because it has `pending` bytes of unsent replies.
#[inline]
pub(crate) fn overflows(state: &State, client: &ClientShared, pending: usize, now_ms: i64) -> bool {
    let limit = state.config.output_limit(class_of(client));
    let pending = if pending > FREE_BYTES { pending as u64 } else { 0 };
    if limit.hard_bytes > 0 && pending >= limit.hard_bytes {
        return true;
    }
    let since = &client.figures.over_soft_limit_since_ms;
    if limit.soft_bytes == 0 || pending < limit.soft_bytes {
        since.store(0, Relaxed);
        return false;
    }
    match since.load(Relaxed) {
        0 => since.store(now_ms, Relaxed),
        began if now_ms - began > limit.soft_seconds as i64 * 1000 => return true,
        _ => {}
    }
    false
}

/// Records that a connection uses `bytes` of memory, and closes connections if all together use too much.
#[inline]
pub(crate) fn account(state: &State, stats: &WorkerStats, client: &ClientShared, bytes: usize) {
    // Mostly nothing has changed. Checking first avoids the exchange, which alone costs as much as everything
    // else here.
    if client.figures.memory.load(Relaxed) == bytes {
        return;
    }
    let before = client.figures.memory.swap(bytes, Relaxed);
    state.clients.memory.own().fetch_add(bytes.wrapping_sub(before), Relaxed);
    if bytes > before && client_limit(state).is_some_and(|limit| total_memory(state) > limit) {
        evict_clients(state, stats);
    }
    if bytes > before.max(FREE_BYTES) {
        if crate::memory::is_critical() {
            close_largest(state, stats, |figures| &figures.memory);
        } else if crate::memory::is_crowded() && total_memory(state) > crate::memory::bytes_aside() / 2 {
            // Otherwise the traffic of other nodes takes the memory. Closing a client would free little, and lose what it has popped.
            close_largest(state, stats, |figures| &figures.output);
        }
    }
}

/// Whether the unread replies of a connection count against the budget. Nobody may wait for one that cannot be closed.
#[inline]
pub(crate) fn may_be_awaited(client: &ClientShared) -> bool {
    !client.has_flag(
        client_flag::NO_EVICT | client_flag::FOLLOWER | client_flag::EMBEDDED | client_flag::INTERNAL,
    )
}

/// The ticket of a request that has to wait in `line`.
#[cold]
pub(crate) fn queue_for_memory(state: &State, line: Line, precedence: &mut Precedence) -> Ticket {
    let before = *precedence;
    let call = line.join(present_worker().unwrap_or(0), precedence);
    state.clients.memory_waits.count.fetch_add((*precedence != before).into(), Relaxed);
    Ticket::new(call)
}

/// Closes the clients that have stopped reading, while requests wait for the memory of their replies.
#[cold]
pub(crate) fn close_stalled(state: &State, stats: &WorkerStats) {
    let (searched_ms, now_ms) = (&state.clients.memory_waits.searched_ms, unix_ms());
    let pause_ms = now_ms.abs_diff(searched_ms.load(Relaxed));
    if pause_ms < SEARCH_INTERVAL_MS || !crate::memory::is_used_up() {
        return;
    }
    searched_ms.store(now_ms, Relaxed);
    // The node itself may have stood still, so its connections first get the time to send.
    if pause_ms > 5 * SEARCH_INTERVAL_MS {
        return;
    }
    for client in state.clients.all() {
        let bytes = client.figures.held.load(Relaxed);
        if bytes > 0 && is_stalled(&client, now_ms) {
            stats.evicted_clients.add(1);
            tracing::warn!(
                "evicting client {} ({}): requests wait for memory, and it does not read {bytes} bytes of replies",
                client.id,
                client.addr
            );
            state.clients.kill(&client);
        }
    }
}

/// Whether a client has stopped reading.
fn is_stalled(client: &ClientShared, now_ms: i64) -> bool {
    // A slow reader takes seconds to empty the kernel's buffer, and the node writes nothing meanwhile.
    let idle_ms = now_ms - client.active_ms.load(Relaxed);
    unread_for(client.fd()).map_or(idle_ms, |time| time.as_millis() as i64) > STALLED_MS
}

/// Closes the connection with the most bytes by this `figure`. Without `maxmemory-clients`, nothing else keeps buffers from
/// using up the memory of the process.
#[cold]
fn close_largest(state: &State, stats: &WorkerStats, figure: fn(&Figures) -> &AtomicUsize) {
    // Answers of other nodes may have the only copy of what a write has removed. They do not grow, and are freed as they are read.
    let is_draining = |client: &ClientShared| {
        client.figures.relayed.load(Relaxed) > figure(&client.figures).load(Relaxed) / 2
            && !is_stalled(client, unix_ms())
    };
    // Neither that nor CLIENT NO-EVICT can save a connection from the end of its node.
    let is_exempt = |client: &ClientShared| {
        (client.has_flag(client_flag::NO_EVICT) || is_draining(client)) && !crate::memory::is_critical()
    };
    let (exempt, others): (Vec<_>, Vec<_>) =
        state.clients.all().into_iter().partition(|client| is_exempt(client));
    // Beside a client that drains, closing small ones would free little, and go on until that has read enough.
    let is_any_draining = exempt.iter().any(|client| is_draining(client));
    let min_bytes = if is_any_draining { crate::memory::MIN_WINDOW_BYTES } else { FREE_BYTES };
    let sized = others.into_iter().map(|client| (figure(&client.figures).load(Relaxed), client));
    if let Some((bytes, client)) =
        sized.max_by_key(|(bytes, _)| *bytes).filter(|(bytes, _)| *bytes > min_bytes)
    {
        stats.evicted_clients.add(1);
        tracing::warn!(
            "evicting client {} ({}): memory runs out, and it holds {bytes} bytes",
            client.id,
            client.addr
        );
        state.clients.kill(&client);
    }
}

/// The memory of all connections together, in bytes. The sum may be below zero for a moment, when a connection
/// is closed by one worker while another adds to its memory.
fn total_memory(state: &State) -> usize {
    let sum = state.clients.memory.iter().fold(0, |sum: usize, bytes| sum.wrapping_add(bytes.load(Relaxed)));
    usize::try_from(sum as isize).unwrap_or(0)
}

/// The memory limit for all connections together, in bytes. It is always enough for a few connections, so
/// that a client can still set another limit.
fn client_limit(state: &State) -> Option<usize> {
    const MIN_BYTES: usize = 128 * 1024;
    let limit = match state.config.int(id::MAXMEMORY_CLIENTS) {
        percent @ ..0 => {
            (state.config.size(id::MAXMEMORY) as u128 * percent.unsigned_abs() as u128 / 100) as usize
        }
        bytes => usize::try_from(bytes).ok()?,
    };
    (limit > 0).then(|| limit.max(MIN_BYTES))
}

/// Closes connections, starting with those that use the most memory, until all together use at most
/// `maxmemory-clients`.
#[cold]
pub(crate) fn evict_clients(state: &State, stats: &WorkerStats) {
    let Some(limit) = client_limit(state) else { return };
    let mut clients = state.clients.all();
    clients.retain(|client| !client.has_flag(client_flag::NO_EVICT));
    // Other workers change the figures meanwhile, so each is read once.
    clients.cold_sort_by_cached_key(|client| client.figures.memory.load(Relaxed));
    while total_memory(state) > limit {
        let Some(client) = clients.pop() else { return };
        let freed = client.figures.memory.swap(0, Relaxed);
        state.clients.memory.own().fetch_sub(freed, Relaxed);
        stats.evicted_clients.add(1);
        tracing::info!("evicting client {} ({}): it uses {freed} bytes", client.id, client.addr);
        state.clients.kill(&client);
    }
}

/// Closes connections that have been idle for too long, or have exceeded their soft limit of unread replies
/// for too long.
pub(crate) fn sweep(state: &State, stats: &WorkerStats, now_ms: i64) {
    let timeout_ms = state.config.int(id::TIMEOUT) * 1000;
    for client in state.clients.all() {
        let idle_ms = now_ms - client.active_ms.load(Relaxed);
        if timeout_ms > 0 && idle_ms > timeout_ms && may_idle_out(&client) {
            tracing::debug!("closing idle client {} ({})", client.id, client.addr);
            stats.idle_disconnections.add(1);
            state.clients.kill(&client);
            continue;
        }
        let pending = client.figures.output.load(Relaxed) + client.inbox_bytes();
        if pending > 0 && overflows(state, &client, pending, now_ms) {
            note_overflow(stats, &client, pending);
            state.clients.kill(&client);
        }
    }
    if client_limit(state).is_some_and(|limit| total_memory(state) > limit) {
        evict_clients(state, stats);
    }
}

/// Counts and logs a connection that is closed because of its unread replies.
pub(crate) fn note_overflow(stats: &WorkerStats, client: &ClientShared, pending: usize) {
    stats.output_limit_disconnections.add(1);
    tracing::warn!(
        "client {} ({}) closed for overcoming of output buffer limits: {pending} bytes unread",
        client.id,
        client.addr
    );
}

/// Whether a connection can time out: one that waits for something by design does not count as idle.
fn may_idle_out(client: &ClientShared) -> bool {
    !(client.is_subscribed()
        || client.has_flag(client_flag::MONITOR | client_flag::WATCHER | client_flag::PAUSED)
        || client.has_flag(client_flag::EMBEDDED | client_flag::FOLLOWER)
        || client.is_blocked())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;

    fn state(directives: &[(&str, &str)]) -> State {
        let mut config = Config::default();
        for (name, value) in directives {
            config.set(name, value).expect("a directive");
        }
        State::new(config, 1, Default::default())
    }

    #[test]
    fn soft_limits_have_a_time_and_hard_ones_none() {
        let state = state(&[("client-output-buffer-limit", "normal 100000 50000 2")]);
        let client = state.clients.add("a:1".into(), "b:1".into(), 0);
        let overflows = |bytes, now_ms| overflows(&state, &client, bytes, now_ms);
        assert!(!overflows(49_999, 1));
        assert!(!overflows(50_000, 1000));
        assert!(!overflows(99_999, 3000));
        assert!(overflows(99_999, 3001));
        assert!(!overflows(10, 3002));
        assert!(!overflows(99_999, 9000));
        assert!(overflows(100_000, 9001));
    }

    #[test]
    fn the_largest_connections_make_room() {
        let state = state(&[("maxmemory-clients", "1000000")]);
        let clients: Vec<_> = (0..4).map(|_| state.clients.add("a:1".into(), "b:1".into(), 0)).collect();
        clients[2].set_flag(client_flag::NO_EVICT, true);
        for (client, bytes) in clients.iter().zip([100_000, 300_000, 500_000, 50_000]) {
            account(&state, state.stats.worker(0), client, bytes);
        }
        assert_eq!(state.clients.len(), 4);
        account(&state, state.stats.worker(0), &clients[0], 200_000);
        assert!(state.clients.get(clients[1].id).is_none());
        assert_eq!((state.clients.len(), total_memory(&state)), (3, 750_000));
        assert_eq!(state.stats.worker(0).evicted_clients.get(), 1);
    }

    #[test]
    fn the_idle_are_closed() {
        let state = state(&[("timeout", "10")]);
        let idle = state.clients.add("a:1".into(), "b:1".into(), 0);
        let subscribed = state.clients.add("a:1".into(), "b:1".into(), 0);
        subscribed.subscriptions[0].store(1, Relaxed);
        sweep(&state, state.stats.worker(0), 10_000);
        assert_eq!(state.clients.len(), 2);
        sweep(&state, state.stats.worker(0), 10_001);
        assert!(state.clients.get(idle.id).is_none() && state.clients.get(subscribed.id).is_some());
        assert!(idle.has_mail());
    }
}
