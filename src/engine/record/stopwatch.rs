//! Times a connection's requests, from when their input is noticed until their replies may be sent.
//!
//! The requests of a pipeline arrive and are answered together. So each only increments a counter, and the clock is
//! read twice for a whole batch of connections. Every delay in between is included, whatever its cause. Only a wait
//! that the client has asked for or caused restarts the time.
//!
//! The requests of `admin-port`, an import and the typed API are not timed.

use crate::config::id;
use crate::process::uptime_ns;
use crate::state::stats::WorkerStats;
use crate::state::stats::requests::Service;
use crate::state::{State, unix_ms};
use std::time::Duration;

/// The event of LATENCY for replies that have waited for other nodes, the log or upstream servers.
pub(crate) const WAIT_EVENT: &str = "reply-wait";

/// The requests of a client that have not been answered yet.
#[derive(Default)]
pub(crate) struct Stopwatch {
    /// Where they count; `None` for the node's own clients.
    pub(crate) service: Option<Service>,
    /// Whether their replies had to wait after they had run.
    pub(crate) has_waited: bool,
    /// How many have been taken from the input.
    requests: u64,
    /// When they arrived, by [`uptime_ns`].
    since_ns: u64,
    /// When further input arrived, which lies unread while these wait for other nodes.
    pub(crate) queued_ns: Option<u64>,
}

impl Stopwatch {
    /// Starts the time of the next requests.
    #[inline(always)]
    pub(crate) fn start(&mut self, now_ns: u64) {
        self.since_ns = self.queued_ns.take().unwrap_or(now_ns);
    }

    /// Starts the time again after a wait that the client has caused.
    pub(crate) fn restart(&mut self) {
        self.since_ns = uptime_ns();
        self.queued_ns = None;
    }

    /// [`Stopwatch::restart`] for a request that may have been blocked at another server since `began_ns`. How long it
    /// was blocked is unknown, so only the time beyond its `timeout` counts.
    pub(crate) fn restart_within(&mut self, began_ns: u64, timeout: Duration) {
        let due_ns = began_ns.saturating_add(timeout.as_nanos().try_into().unwrap_or(u64::MAX));
        self.since_ns = due_ns.min(uptime_ns());
        self.queued_ns = None;
    }

    /// Adds a request that has been taken from the input.
    #[inline(always)]
    pub(crate) fn add_request(&mut self) {
        self.requests += 1;
    }

    /// Takes back a request that returns to the input.
    pub(crate) fn take_back(&mut self) {
        self.requests = self.requests.saturating_sub(1);
    }

    /// Whether there is anything to [stop](Stopwatch::stop).
    #[inline]
    pub(crate) fn is_running(&self) -> bool {
        self.requests > 0
    }

    /// Counts the requests as answered, except the last if it `is_blocked`. Requests still in the input keep their
    /// arrival time.
    #[inline]
    pub(crate) fn stop(&mut self, state: &State, stats: &WorkerStats, now_ns: u64, is_blocked: bool) {
        let answered = self.requests.saturating_sub(is_blocked as u64);
        let nanos = now_ns.saturating_sub(self.since_ns);
        let has_waited = self.has_waited;
        self.requests -= answered;
        self.has_waited = false;
        if let (Some(service), 1..) = (self.service, answered) {
            stats.requests[service as usize].record(answered, nanos);
            if has_waited {
                note_wait(state, nanos / 1_000_000);
            }
        }
    }
}

/// Records a long wait in LATENCY. It is kept out of the slow log, where one failover would push out the slow commands.
fn note_wait(state: &State, ms: u64) {
    let threshold_ms = state.config.int(id::LATENCY_MONITOR_THRESHOLD) as u64;
    if threshold_ms > 0 && ms >= threshold_ms {
        state.latency.note(WAIT_EVENT, unix_ms() / 1000, ms);
    }
}
