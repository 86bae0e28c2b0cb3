//! One primary of the source: what its [`link`] has received and [`apply`] has yet to take, and the cut-over.

use super::session::{Break, End, Session};
use super::standby::{self, Clock};
use super::{apply, link};
use crate::client::{Address, topology};
use crate::persistence::spool::Spool;
use crate::state::import::{Phase, ShardProgress};
use crate::state::sync::event_count::EventCount;
use std::cell::{Ref, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use tokio::time::{sleep, timeout};

/// During a cut-over: how long the source may take to tell its offset, how long it may then be silent, and how many
/// connections may fail.
const OFFSET_TIMEOUT: Duration = Duration::from_secs(2);
pub(super) const SILENCE_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_FAILURES: usize = 3;
/// If it does not tell its offset: after which silence everything is taken to have arrived.
const QUIET: Duration = Duration::from_millis(300);
/// The resolution of the lag.
const LAG_STEP: Duration = Duration::from_millis(50);

/// What is to become of a shard.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Fate {
    #[default]
    Follow,
    /// It ends once everything that the source has now is applied.
    CutOver,
    /// It is no longer part of the source's cluster.
    Gone,
}

/// The state of a shard.
#[derive(Default)]
pub(super) struct Feed {
    pub(super) address: Address,
    /// What the source's cluster has last said of it.
    pub(super) told: Option<topology::Shard>,
    pub(super) fate: Fate,
    /// Whether the latest snapshot and `stream` come from Shoal, which keeps `clock` going.
    pub(super) is_shoal: bool,
    pub(super) clock: Clock,
    /// The replication id of the latest snapshot and of `stream`; empty before the first.
    pub(super) id: String,
    /// A whole snapshot that waits to be loaded.
    pub(super) snapshot: Option<Spool>,
    /// How many have arrived. Each makes all that came before it obsolete.
    pub(super) snapshots: u64,
    /// The commands after the latest snapshot that wait to be applied.
    pub(super) stream: Spool,
    /// The offset of the last byte in `stream`.
    pub(super) received: u64,
    /// The offset up to which the nodes have everything; `None` until the latest snapshot is loaded.
    pub(super) applied: Option<u64>,
    /// When some of the offsets beyond `applied` were received.
    arrivals: VecDeque<(u64, Instant)>,
    /// `Following` as soon as the link carries the stream.
    pub(super) link: Phase,
    pub(super) snapshot_bytes: (u64, Option<u64>),
    pub(super) heard: Option<Instant>,
    /// Whether the link reads nothing because the primary is being checked, which takes long with many keys.
    pub(super) is_checking: bool,
    pub(super) failures: u64,
    pub(super) problem: Option<String>,
    /// Whether nothing more will be received.
    pub(super) is_closed: bool,
}

impl Feed {
    /// Records that so many `bytes` were added to the stream.
    pub(super) fn note_received(&mut self, bytes: usize) {
        if self.arrivals.back().is_none_or(|(_, at)| at.elapsed() >= LAG_STEP) {
            self.arrivals.push_back((self.received + 1, Instant::now()));
        }
        self.received += bytes as u64;
    }

    /// Records that the nodes have everything up to `offset`.
    pub(super) fn note_applied(&mut self, offset: u64) {
        self.applied = Some(offset);
        while self.arrivals.get(1).map_or(self.received, |(next, _)| next - 1) <= offset
            && self.arrivals.pop_front().is_some()
        {}
    }

    /// Replaces everything by a `snapshot` at `offset` of the history `id`.
    pub(super) fn note_snapshot(&mut self, snapshot: Spool, id: String, offset: u64) {
        (self.id, self.snapshot, self.stream) = (id, Some(snapshot), Spool::default());
        (self.snapshots, self.received, self.applied) = (self.snapshots + 1, offset, None);
        self.arrivals.clear();
        self.link = Phase::Following;
    }

    /// Whether `limit` bytes of the stream wait for the snapshot to be loaded. 0 is no limit.
    pub(super) fn has_buffered(&self, limit: u64) -> bool {
        // A cut-over waits only so long for the last writes, and must not leave them at the source.
        limit > 0
            && self.fate == Fate::Follow
            && self.link == Phase::Following
            && self.applied.is_none()
            && self.stream.len() >= limit
    }

    /// How long the source has been silent, at most since `began`.
    pub(super) fn silence(&self, began: Instant) -> Duration {
        if self.is_checking {
            return Duration::ZERO;
        }
        self.heard.map_or(began, |heard| heard.max(began)).elapsed()
    }
}

/// A primary of the source, whichever node that is.
pub(super) struct Shard {
    /// Its number, if the source is a cluster.
    pub(super) number: Option<usize>,
    feed: RefCell<Feed>,
    changes: EventCount,
}

impl Shard {
    pub(super) fn new(number: Option<usize>, address: Address) -> Shard {
        Shard {
            number,
            feed: RefCell::new(Feed { address, ..Feed::default() }),
            changes: EventCount::default(),
        }
    }

    /// Its state.
    pub(super) fn feed(&self) -> Ref<'_, Feed> {
        self.feed.borrow()
    }

    /// Changes its state.
    pub(super) fn change<T>(&self, change: impl FnOnce(&mut Feed) -> T) -> T {
        let result = change(&mut self.feed.borrow_mut());
        self.changes.increase();
        result
    }

    /// Ready once its state is such that `holds`.
    pub(super) async fn until(&self, holds: impl Fn(&Feed) -> bool) {
        self.changes.wait_for(|_| holds(&self.feed())).await;
    }

    pub(super) fn progress(&self, is_standby: bool) -> ShardProgress {
        let (feed, ms) = (self.feed(), |since: Instant| since.elapsed().as_millis() as u64);
        let waited = feed.arrivals.front().map(|(_, at)| at.elapsed()).unwrap_or_default();
        let lag = if is_standby { feed.clock.lag(link::ACK_INTERVAL) } else { waited };
        ShardProgress {
            address: feed.address.to_string(),
            phase: if feed.applied.is_none() { feed.link.min(Phase::Loading) } else { feed.link },
            replication_id: feed.id.clone(),
            received: feed.received,
            applied: feed.applied.unwrap_or(0),
            snapshot_bytes: feed.snapshot_bytes,
            lag_ms: lag.as_millis() as u64,
            silent_ms: feed.heard.map_or(0, ms),
            problem: feed.problem.clone(),
        }
    }

    /// Follows it until its fate ends that.
    pub(super) async fn follow(&self, session: &Rc<Session>) -> Result<(), End> {
        let receive = async {
            let outcome = tokio::select! {
                end = link::run(session, self) => match end {
                    // What has been received is applied first, as the source may have lost it.
                    End::Stop(_) => Err(end),
                    _ => return Err(end),
                },
                () = self.receives_last(session) => Ok(()),
            };
            self.change(|feed| feed.is_closed = true);
            Ok(outcome)
        };
        tokio::try_join!(receive, apply::run(session, self))?.0
    }

    /// Ready once nothing more need be received, or can be.
    async fn receives_last(&self, session: &Session) {
        self.until(|feed| feed.fate != Fate::Follow).await;
        if self.feed().fate == Fate::Gone || !session.has_begun.load(Ordering::Relaxed) {
            return;
        }
        let has_all = if session.state.import.is_standby() {
            standby::catch_up(self).await
        } else {
            self.catch_up(session).await
        };
        if !has_all {
            tracing::warn!(
                "{} cannot be reached: the import ends with what it has received",
                self.feed().address
            );
        }
    }

    /// Receives what a Redis has now; false if it cannot be reached.
    async fn catch_up(&self, session: &Session) -> bool {
        for _ in 0..MAX_FAILURES {
            let (began, failures) = (Instant::now(), self.feed().failures);
            let offset =
                timeout(OFFSET_TIMEOUT, self.offset_at_source(session)).await.ok().and_then(Result::ok);
            let has_all = |feed: &Feed| match offset.flatten() {
                Some(offset) => feed.received >= offset,
                None => feed.silence(began) > QUIET || began.elapsed() > SILENCE_TIMEOUT,
            };
            while self.feed().failures == failures && self.feed().silence(began) < SILENCE_TIMEOUT {
                if self.feed().link == Phase::Following && has_all(&self.feed()) {
                    return true;
                }
                sleep(Duration::from_millis(2)).await;
            }
            if offset.is_none() || self.feed().failures == failures {
                break;
            }
        }
        false
    }

    /// The primary's replication offset, if it tells.
    async fn offset_at_source(&self, session: &Session) -> Result<Option<u64>, Break> {
        let address = self.feed().address.clone();
        let info = session.connect(address).await?.info().await?;
        Ok(info.field("master_repl_offset").and_then(|offset| offset.parse().ok()))
    }
}
