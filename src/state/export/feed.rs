//! The stream of commands for one follower, with its replication id, its offsets and its backlog.
//!
//! A feed outlasts its connection, and the next one may be on another worker. Times are those of `Cluster::now_ns`.

use super::standby;
use crate::config::{Config, id};
use crate::state::sync::event_count::EventCount;
use crate::store::extra::{Extra, ExtraCounts};
use parking_lot::{Mutex, MutexGuard};
use std::collections::VecDeque;
use std::sync::atomic::AtomicBool;

/// The size of the pieces of a backlog.
const BLOCK_BYTES: usize = 64 << 10;
/// The resolution of a follower's lag, in ns.
const LAG_STEP_NS: u64 = 50_000_000;
/// A feed whose last news of some partition is older than this, in ns, is taken to lack writes.
const STALE_NS: u64 = 250_000_000;
/// After how long a standby is told so, in ns. A failover is over by then.
const STALLED_NS: u64 = 5_000_000_000;

/// Appends a command to `out`, as RESP.
pub(crate) fn write_command(out: &mut Vec<u8>, args: &[impl AsRef<[u8]>]) {
    let header = |out: &mut Vec<u8>, kind: u8, len: usize| {
        out.push(kind);
        out.extend_from_slice(itoa::Buffer::new().format(len).as_bytes());
        out.extend_from_slice(b"\r\n");
    };
    out.reserve(args.iter().map(|arg| arg.as_ref().len() + 16).sum());
    header(out, b'*', args.len());
    for arg in args.iter().map(AsRef::as_ref) {
        header(out, b'$', arg.len());
        out.extend_from_slice(arg);
        out.extend_from_slice(b"\r\n");
    }
}

/// What kind of server a follower is, as far as it matters for what it is sent.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, serde::Deserialize,
)]
pub(crate) enum Dialect {
    /// It knows what Redis 7.0 knows.
    #[default]
    Common,
    /// It also has hash fields that expire, in Redis's files.
    Redis,
    /// The same, in Valkey's.
    Valkey,
    Shoal,
}

impl Dialect {
    /// Its name in INFO and in `repl-dialect`.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Dialect::Common => "common",
            Dialect::Redis => "redis",
            Dialect::Valkey => "valkey",
            Dialect::Shoal => "shoal",
        }
    }

    /// That of `repl-dialect`, unless the follower has shown what it is.
    fn or_configured(self, config: &Config) -> Dialect {
        match config.choice(id::REPL_DIALECT) {
            _ if self != Dialect::Common => self,
            "common" => Dialect::Common,
            "valkey" => Dialect::Valkey,
            _ => Dialect::Redis,
        }
    }

    /// Whether such a server is taken to have JSON and Bloom filters. Its handshake does not tell.
    fn has_modules(self, config: &Config) -> bool {
        let choice = config.choice(id::REPL_MODULES);
        self == Dialect::Shoal || choice == "yes" || choice == "auto" && self == Dialect::Redis
    }

    /// Whether such a server can be sent this, if it `has_modules` or has not.
    pub(crate) fn holds(self, extra: Extra, has_modules: bool) -> bool {
        match extra {
            Extra::ModuleValues => has_modules,
            Extra::FieldLifetimes => self != Dialect::Common,
            Extra::Tags | Extra::Flags | Extra::StreamDetails => self == Dialect::Shoal,
        }
    }
}

/// What a feed's follower does.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Phase {
    /// It receives or loads its snapshot.
    #[default]
    Syncing,
    Online,
    /// Its connection has ended, at this time and with the feed at this offset.
    Away {
        since_ns: u64,
        offset: u64,
    },
}

impl Phase {
    /// The word for it in INFO.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Phase::Syncing => "syncing",
            Phase::Online => "online",
            Phase::Away { .. } => "away",
        }
    }
}

pub(crate) struct Feed {
    /// By which the nodes know it.
    pub(crate) number: u64,
    /// The replication id, by which the follower knows it.
    pub(crate) id: String,
    /// Where the follower says that it listens.
    pub(crate) host: String,
    pub(crate) port: u16,
    pub(crate) dialect: Dialect,
    /// Whether it is sent JSON documents and Bloom filters.
    pub(crate) has_modules: bool,
    /// Whether the operator has agreed to leave them out.
    may_lack_modules: bool,
    /// Whether its dialect is only assumed. It would skip a command that it lacks, but cannot load a snapshot with the TTLs of hash
    /// fields. So it gets those commands only after such a snapshot.
    pub(crate) is_unproven: AtomicBool,
    status: Mutex<Status>,
    /// Counts the changes of the status.
    changes: EventCount,
    /// The latest time at which somebody has asked for all changes so far.
    pub(crate) wanted_ns: EventCount,
}

/// What changes of a feed. An offset is a number of bytes since its snapshot.
#[derive(Default)]
pub(crate) struct Status {
    pub(crate) phase: Phase,
    /// The client that it is sent to.
    pub(crate) client: u64,
    /// The bytes from `start` to `end`. All blocks but the last are full.
    blocks: VecDeque<Vec<u8>>,
    pub(crate) start: u64,
    pub(crate) end: u64,
    pub(crate) sent: u64,
    pub(crate) acknowledged: u64,
    /// When the follower has last sent anything.
    pub(crate) heard_ns: u64,
    /// It has every write that any client was told of before this time.
    pub(crate) as_of_ns: u64,
    /// Some offsets beyond `acknowledged`, each with `as_of_ns` when that was the end.
    unacknowledged: VecDeque<(u64, u64)>,
    /// The offset after the last request for an acknowledgement, and the one before it.
    asked: (u64, u64),
    /// A [`standby::TIME`] that is yet to be sent back, and when it came.
    echo: Option<(u64, u64)>,
    /// How many keys of the snapshot, and how many changes since, have been sent without something.
    pub(crate) left_out: ExtraCounts,
    /// Why it has ended.
    pub(crate) ending: Option<String>,
}

impl Status {
    /// Adds commands.
    pub(crate) fn append(&mut self, mut bytes: &[u8]) {
        if self.ending.is_some() {
            return;
        }
        let is_new_step =
            self.unacknowledged.back().is_none_or(|(_, at_ns)| self.as_of_ns - at_ns >= LAG_STEP_NS);
        if is_new_step && !bytes.is_empty() {
            self.unacknowledged.push_back((self.end, self.as_of_ns));
        }
        self.end += bytes.len() as u64;
        while !bytes.is_empty() {
            let block = match self.blocks.back_mut().filter(|last| last.len() < BLOCK_BYTES) {
                Some(last) => last,
                None => self.blocks.push_back_mut(crate::memory::aside(|| Vec::with_capacity(BLOCK_BYTES))),
            };
            let (fits, rest) = bytes.split_at(bytes.len().min(BLOCK_BYTES - block.len()));
            block.extend_from_slice(fits);
            bytes = rest;
        }
    }

    /// Adds one command.
    pub(crate) fn append_command(&mut self, args: &[impl AsRef<[u8]>]) {
        let mut bytes = Vec::new();
        write_command(&mut bytes, args);
        self.append(&bytes);
    }

    /// Notes that a standby has just sent its `time`.
    pub(crate) fn note_time(&mut self, time: u64) {
        let (_, waits_since_ns) = *self.echo.get_or_insert((time, self.heard_ns));
        if self.heard_ns.saturating_sub(waits_since_ns) > STALLED_NS {
            self.append_command(&["REPLCONF", standby::STALLED, &time.to_string()]);
        }
    }

    /// Notes that the commands so far have all writes up to `as_of_ns`.
    pub(crate) fn advance_to(&mut self, as_of_ns: u64) {
        self.as_of_ns = as_of_ns;
        if let Some((time, _)) = self.echo.take_if(|(_, came_ns)| *came_ns <= as_of_ns) {
            self.append_command(&["REPLCONF", standby::TIME, &time.to_string()]);
        }
    }

    /// Has the follower acknowledge the commands so far; returns the offset that it will at least name.
    pub(super) fn ask_for_acknowledgement(&mut self) -> u64 {
        if self.asked.0 != self.end {
            let before = self.end;
            self.append_command(&["REPLCONF", "GETACK", "*"]);
            self.asked = (self.end, before);
        }
        self.asked.1
    }

    /// Notes that the follower has applied everything up to `offset`.
    pub(crate) fn note_acknowledged(&mut self, offset: u64) {
        self.acknowledged = offset.min(self.sent);
        while self.unacknowledged.get(1).map_or(self.end, |(next, _)| *next) <= self.acknowledged
            && self.unacknowledged.pop_front().is_some()
        {}
    }

    /// The offset of a follower that lacks nothing. It lies beyond the end while the feed itself may lack writes.
    pub(crate) fn goal(&self, now_ns: u64) -> u64 {
        self.end + u64::from(now_ns.saturating_sub(self.as_of_ns) >= STALE_NS)
    }

    /// How many bytes the follower has yet to acknowledge.
    pub(crate) fn bytes_behind(&self, now_ns: u64) -> u64 {
        self.goal(now_ns) - self.acknowledged
    }

    /// The age of the oldest write that the follower may not have acknowledged.
    pub(crate) fn lag_ns(&self, now_ns: u64) -> u64 {
        now_ns.saturating_sub(self.unacknowledged.front().map_or(self.as_of_ns, |(_, as_of_ns)| *as_of_ns))
    }

    /// The next of the bytes that have not been sent.
    pub(crate) fn unsent(&self) -> &[u8] {
        let at = (self.sent - self.start) as usize;
        self.blocks.get(at / BLOCK_BYTES).map_or(&[], |block| &block[at % BLOCK_BYTES..])
    }

    /// The memory of the commands that it keeps.
    pub(crate) fn kept_bytes(&self) -> usize {
        self.blocks.len() * BLOCK_BYTES
    }

    /// Drops what the follower has applied. Only one that restarts from an older file would ask for that again.
    pub(crate) fn drop_acknowledged(&mut self) {
        self.trim(self.sent.saturating_sub(self.acknowledged));
    }

    /// Keeps no more than about `bytes` of what has been sent.
    pub(crate) fn trim(&mut self, bytes: u64) {
        while (self.sent - self.start).saturating_sub(bytes) >= BLOCK_BYTES as u64 {
            self.blocks.pop_front();
            self.start += BLOCK_BYTES as u64;
        }
    }
}

impl Feed {
    /// A feed for the follower at `host` and `port`, which is connected as this `client` and has `shown` a dialect.
    pub(crate) fn new(host: String, port: u16, shown: Dialect, client: u64, config: &Config) -> Feed {
        Feed {
            number: fastrand::u64(..),
            id: std::iter::repeat_with(|| fastrand::digit(16)).take(40).collect(),
            host,
            port,
            dialect: shown.or_configured(config),
            has_modules: shown.has_modules(config),
            may_lack_modules: config.choice(id::REPL_MODULES) == "no",
            is_unproven: (shown == Dialect::Common && config.choice(id::REPL_DIALECT) == "auto").into(),
            status: Mutex::new(Status { client, ..Status::default() }),
            changes: EventCount::default(),
            wanted_ns: EventCount::default(),
        }
    }

    /// The follower's address.
    pub(crate) fn address(&self) -> String {
        format!("{}:{}", self.host, self.port)
    }

    /// Its status, to look at it.
    pub(crate) fn status(&self) -> MutexGuard<'_, Status> {
        self.status.lock()
    }

    /// Changes its status.
    pub(crate) fn change<T>(&self, change: impl FnOnce(&mut Status) -> T) -> T {
        let result = change(&mut self.status.lock());
        self.changes.increase();
        result
    }

    /// Ready once its status is such that `holds`, or with the reason why it has ended.
    pub(crate) async fn until(&self, holds: impl Fn(&Status) -> bool) -> Result<(), String> {
        let is_due = |status: &Status| status.ending.is_some() || holds(status);
        self.changes.wait_for(|_| is_due(&self.status())).await;
        self.check()
    }

    /// Fails with the reason why it has ended.
    pub(crate) fn check(&self) -> Result<(), String> {
        self.status().ending.clone().map_or(Ok(()), Err)
    }

    pub(crate) fn is_connected(&self) -> bool {
        let status = self.status();
        status.ending.is_none() && !matches!(status.phase, Phase::Away { .. })
    }

    /// Counts what the follower cannot hold, and warns at the first of each kind. Fails if whole keys would be missing, and the
    /// operator has not agreed to that.
    pub(crate) fn leave_out(&self, counts: ExtraCounts) -> Result<(), String> {
        for (extra, count) in Extra::ALL.into_iter().zip(counts) {
            if count == 0 || self.dialect.holds(extra, self.has_modules) {
                continue;
            }
            if extra == Extra::ModuleValues && !self.may_lack_modules {
                return Err(
                    "it may be unable to hold JSON documents and Bloom filters: set repl-modules to yes to send them, or to no to leave them out".into(),
                );
            }
            let total = &mut self.status().left_out[extra as usize];
            if std::mem::replace(total, *total + count) == 0 {
                let (follower, name) = (self.address(), extra.name());
                let what = match extra {
                    Extra::ModuleValues => {
                        "no JSON documents and Bloom filters without `repl-modules yes`".into()
                    }
                    _ => format!("keys without their {}", name.replace('_', " ")),
                };
                tracing::warn!("follower {follower} gets {what}: see left_out_{name} in INFO replication");
            }
        }
        Ok(())
    }

    /// Ends it, unless it has ended.
    pub(crate) fn end(&self, why: &str) {
        self.change(|status| {
            status.ending.get_or_insert_with(|| why.into());
            // Its tasks notice that later, and other feeds may need the memory now.
            status.blocks.clear();
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_backlog_gives_the_bytes_at_any_offset_that_it_has() {
        let (mut status, mut all, mut rng) = (Status::default(), Vec::new(), fastrand::Rng::with_seed(1));
        for _ in 0..200 {
            let len = [0, 1, BLOCK_BYTES, rng.usize(..3 * BLOCK_BYTES)][rng.usize(..4)];
            let bytes = vec![rng.u8(..); len];
            status.append(&bytes);
            all.extend(bytes);
            status.sent = rng.u64(status.start..=status.end);
            let kept = (status.sent - status.start).min(100_000);
            status.trim(100_000);
            assert!((kept..kept + BLOCK_BYTES as u64).contains(&(status.sent - status.start)));
            assert!(all[status.sent as usize..].starts_with(status.unsent()));
            assert_eq!(status.unsent().is_empty(), status.sent == status.end);
        }
    }
}
