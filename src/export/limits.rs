//! Decides when a feed is given up, so that slow or absent followers take bounded memory, each and all together.

use crate::config::table::Id;
use crate::config::{ClientClass, id};
use crate::memory::{self, For};
use crate::state::State;
use crate::state::export::{Feed, Phase, Status};

const SECOND_NS: u64 = 1_000_000_000;
/// The feeds of followers that are away may together keep `repl-backlog-size` so many times.
const AWAY_BACKLOGS: usize = 2;
/// How many such feeds there may be. Each goes on pulling from all nodes.
const MAX_AWAY: usize = 16;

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
        if waiting_bytes as usize > memory::room(For::Request(0)) {
            return Err("the process has no memory for the changes that wait for a transaction".into());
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

/// Keeps all feeds of this node within their common bounds. A follower that is away gives way before one that is slow.
pub(super) fn check_all(state: &State) {
    let feeds = state.exports.feeds.lock();
    let open = || feeds.iter().map(|feed| &**feed).filter(|feed| feed.status().ending.is_none());
    let away = || open().filter(|feed| !feed.is_connected());
    while away().count() > MAX_AWAY
        && let Some(oldest) = away().next()
    {
        oldest.end("too many followers are away");
    }
    let held = bytes_of(open());
    let most = memory::room(For::Request(held));
    let for_away =
        state.config.size(id::REPL_BACKLOG_SIZE).saturating_mul(AWAY_BACKLOGS).max(memory::ALWAYS_ALLOWED);
    if held <= most && bytes_of(away()) <= for_away {
        return;
    }
    open().for_each(|feed| feed.status().drop_acknowledged());
    // A single one has its own limits, under which it may also keep what it had yet to be sent when it left.
    while away().count() > 1
        && bytes_of(away()) > for_away
        && let Some(largest) = away().max_by_key(|feed| feed.status().kept_bytes())
    {
        largest.end("the followers that are away have together missed more than twice repl-backlog-size");
    }
    if bytes_of(open().filter(|feed| feed.is_connected())) > most {
        // What has been sent serves only to resume, so a follower that keeps up is never dropped for it.
        open().filter(|feed| feed.is_connected()).for_each(|feed| feed.status().trim(0));
    }
    while bytes_of(open()) > most
        && let Some(worst) = open().max_by_key(|feed| (!feed.is_connected(), feed.status().kept_bytes()))
    {
        worst.end("the changes that wait for followers take more than a third of the free memory");
    }
}

fn bytes_of<'f>(feeds: impl Iterator<Item = &'f Feed>) -> usize {
    feeds.map(|feed| feed.status().kept_bytes()).sum()
}
