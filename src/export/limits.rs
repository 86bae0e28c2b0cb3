//! Decides when a feed is given up, so that a slow or absent follower takes bounded memory.

use crate::config::table::Id;
use crate::config::{ClientClass, id};
use crate::state::State;
use crate::state::export::{Phase, Status};

const SECOND_NS: u64 = 1_000_000_000;

/// The value of a `directive` that counts seconds, in ns.
pub(super) fn nanos(state: &State, directive: Id) -> u64 {
    (state.config.size(directive) as u64).saturating_mul(SECOND_NS)
}

#[derive(Default)]
pub(super) struct Limits {
    /// Since when the feed exceeds the soft limit.
    over_since_ns: Option<u64>,
}

impl Limits {
    /// Fails if a feed with this `status` has to end, in whose merge `waiting_bytes` more are held.
    pub(super) fn check(&mut self, state: &State, status: &Status, waiting_bytes: u64) -> Result<(), String> {
        let now_ns = state.cluster.now_ns();
        if let Phase::Away { since_ns, offset } = status.phase {
            if status.end - offset > state.config.size(id::REPL_BACKLOG_SIZE) as u64 {
                return Err("it has missed more than repl-backlog-size".into());
            }
            if (1..now_ns.saturating_sub(since_ns)).contains(&nanos(state, id::REPL_BACKLOG_TTL)) {
                return Err("it has been away for longer than repl-backlog-ttl".into());
            }
        }
        let limit = state.config.output_limit(ClientClass::Replica);
        let unsent = status.end - status.sent + waiting_bytes;
        // As in Redis, a follower that resumes is not dropped for the backlog that it has come for.
        let exceeds =
            |bytes: u64| bytes > 0 && unsent > bytes.max(state.config.size(id::REPL_BACKLOG_SIZE) as u64);
        self.over_since_ns = exceeds(limit.soft_bytes).then(|| self.over_since_ns.unwrap_or(now_ns));
        let is_long = |since_ns: u64| (now_ns - since_ns) / SECOND_NS >= limit.soft_seconds;
        if exceeds(limit.hard_bytes) || self.over_since_ns.is_some_and(is_long) {
            return Err(format!(
                "{unsent} bytes wait for it, which exceeds the client-output-buffer-limit of replicas"
            ));
        }
        Ok(())
    }
}
