//! How long the group waits, which grows with the length of leases and with the size of a message.

use super::{Calm, Config};
use crate::lease;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// The slowest network that is waited for, in bytes per second: 200 kbit/s.
const SLOWEST: u64 = 25_000;

/// How long it may take to send `bytes`.
pub fn transfer_time(bytes: usize) -> Duration {
    Duration::from_millis(bytes as u64 * 1000 / SLOWEST)
}

/// The timeouts of a [`Config`], which are meant for leases of the usual length, at the present length.
#[derive(Clone)]
pub(super) struct Timeouts {
    pub(super) config: Config,
    pub(super) calm: Calm,
    lease_ms: Arc<AtomicU64>,
}

impl Timeouts {
    pub(super) fn new(config: Config) -> Timeouts {
        Timeouts { config, calm: Calm::default(), lease_ms: Arc::new(AtomicU64::new(lease::LEASE_MS)) }
    }

    pub(super) fn fit(&self, lease_ms: u64) {
        self.lease_ms.store(lease_ms, Ordering::Relaxed);
    }

    /// What corresponds to `usual_ms`, in ms.
    pub(super) fn stretched_ms(&self, usual_ms: u64) -> u64 {
        lease::stretch(usual_ms, self.lease_ms.load(Ordering::Relaxed))
    }

    /// How often a leader sends heartbeats. By default that is 100 ms, when other timers fire too.
    pub(super) fn beat_interval(&self) -> Duration {
        Duration::from_millis(self.config.heartbeat_ms) * 4 / 3
    }

    /// After this long without a message, a leader is missed. Also how long to wait for a short answer.
    pub(super) fn silence(&self) -> Duration {
        Duration::from_millis(self.stretched_ms(self.config.election_min_ms))
    }

    /// After this long without a message, every member has asked for an election.
    pub(super) fn longest_silence(&self) -> Duration {
        Duration::from_millis(self.stretched_ms(self.config.election_max_ms))
    }

    /// How long to wait until a change of `bytes` is on other members' disks.
    pub(super) fn agreement(&self, bytes: usize) -> Duration {
        Duration::from_millis(self.config.propose_ms) + self.silence() + transfer_time(bytes)
    }
}
