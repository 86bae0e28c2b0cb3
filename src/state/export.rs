//! What a node knows of *followers*: Redis, Valkey or Shoal servers that have sent PSYNC to it or to another node.
//!
//! A follower's node makes a [`Feed`] for it, out of the entries that it pulls from all nodes. Each of those has a
//! [tap](Taps) for that feed meanwhile. The tasks are in `export/`.

mod feed;
mod receipts;
pub(crate) mod standby;
mod taps;

pub(crate) use feed::{Dialect, Feed, Phase, Status, write_command};
pub(crate) use receipts::Receipts;
pub(crate) use taps::{Positions, Taps};

use crate::cluster::metadata::NodeId;
use crate::state::sync::turns::Turns;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

/// How many snapshots that were not loaded are remembered, and the longest pause that they cause, in seconds.
const MAX_UNLOADED: usize = 64;
const MAX_PAUSE_S: u64 = 30;

/// This node's part in all feeds.
#[derive(Default)]
pub(crate) struct Exports {
    pub(crate) taps: Taps,
    /// The feeds that this node makes, the oldest first.
    pub(crate) feeds: Mutex<Vec<Arc<Feed>>>,
    /// The followers that have lately been sent a snapshot and not loaded it, once for each time.
    unloaded: Mutex<Vec<String>>,
    /// How often PSYNC has led to a full sync, has resumed a feed, and could not.
    pub(crate) full_syncs: AtomicU64,
    pub(crate) resumed: AtomicU64,
    pub(crate) not_resumed: AtomicU64,
    pub(crate) sent_bytes: AtomicU64,
    /// Turns to pull from each node, or from this one.
    pub(crate) pulls: Turns<Option<NodeId>>,
}

impl Exports {
    /// The feeds whose followers are connected.
    pub(crate) fn connected(&self) -> Vec<Arc<Feed>> {
        let feeds = self.feeds.lock();
        feeds.iter().filter(|feed| feed.is_connected()).cloned().collect()
    }

    /// Notes that the follower at `address` is sent a snapshot.
    pub(crate) fn note_sync(&self, address: String) {
        let mut unloaded = self.unloaded.lock();
        unloaded.insert(0, address);
        unloaded.truncate(MAX_UNLOADED);
    }

    /// Notes that it has loaded one.
    pub(crate) fn note_synced(&self, address: &str) {
        self.unloaded.lock().retain(|other| other != address);
    }

    /// How long it waits for its next snapshot. One that cannot load them must not keep all nodes busy.
    pub(crate) fn pause_before_sync(&self, address: &str) -> Duration {
        let failures = self.unloaded.lock().iter().filter(|other| *other == address).count() as u64;
        Duration::from_secs(MAX_PAUSE_S.min(failures * failures))
    }

    /// The bytes that all feeds keep.
    pub(crate) fn backlog_bytes(&self) -> u64 {
        self.feeds.lock().iter().map(|feed| feed.status()).map(|status| status.end - status.start).sum()
    }

    /// Ends all feeds, so that their followers need a full sync.
    pub(crate) fn end_all(&self, why: &str) {
        self.feeds.lock().iter().for_each(|feed| feed.end(why));
    }
}

/// What a follower says of itself with REPLCONF.
#[derive(Clone, Default)]
pub(crate) struct Greeting {
    pub(crate) host: Option<Box<str>>,
    pub(crate) port: Option<u16>,
    pub(crate) dialect: Dialect,
}
