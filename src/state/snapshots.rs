//! What a node knows of its snapshots: whether one is being saved or loaded, how the last one ended, and what that
//! means for requests. `persistence/` does the work.

use super::export::Dialect;
use super::sync::event_count::EventCount;
use crate::config::features::{Features, Switches};
use crate::state::sync::ticket::{Holds, WaitQueue};
use crate::state::sync::turns::Turns;
use bytes::Bytes;
use crossbeam::channel::Sender;
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

/// What makes requests take a closer look before they run.
#[derive(Clone, Copy)]
#[repr(u8)]
pub(crate) enum Condition {
    /// Data is being loaded: requests are refused.
    Loading = 1,
    /// The last snapshot in the background could not be saved: writes may be refused.
    Failed = 2,
    /// A snapshot is being taken: writes may have to help it, or wait for it.
    Walking = 4,
    /// The data must not change, as the node is about to stop or to load it again: requests wait.
    Held = 8,
    /// The append-only log cannot be written: writes are refused.
    Unlogged = 16,
    /// A large value is being dumped: writes may have to help with that.
    Dumping = 32,
}

/// What a client's command leaves to a task.
#[derive(Clone, Copy)]
pub(crate) enum Job {
    /// SAVE.
    Save,
    /// BGSAVE.
    Begin,
    /// BGSAVE CANCEL.
    Cancel,
    /// The snapshot that follows FLUSHALL.
    Flushed,
    /// DEBUG RELOAD.
    Reload(Reload),
    /// SHUTDOWN.
    Stop(Stop),
}

/// The options of DEBUG RELOAD.
#[derive(Clone, Copy)]
pub(crate) struct Reload {
    pub(crate) saves: bool,
    pub(crate) flushes: bool,
    pub(crate) merges: bool,
    /// Whether the append-only log is loaded instead of a snapshot: DEBUG LOADAOF.
    pub(crate) from_log: bool,
}

/// How a node stops.
#[derive(Clone, Copy, Default)]
pub struct Stop {
    /// Whether it saves a snapshot; if not said, a lone node does when `save` is set.
    pub(crate) saves: Option<bool>,
    /// Whether it stops even if that fails.
    pub(crate) is_forced: bool,
    /// Whether it keeps its partitions to the end.
    pub(crate) is_hurried: bool,
}

/// What a client has said with REPLCONF about the file that SYNC sends it.
#[derive(Clone, Copy, Default)]
pub(crate) struct Export {
    /// Whether a mark may end the file, so that its length need not be known.
    pub(crate) takes_mark: bool,
    pub(crate) omits_keys: bool,
    pub(crate) omits_libraries: bool,
    /// Whether the file is all that it wants.
    pub(crate) is_all: bool,
}

/// Why a snapshot is taken.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Purpose {
    /// To be saved while a client waits.
    Foreground,
    /// To be saved in the background.
    Background,
    /// The same, but only by nodes that follow rules of `save`.
    Rules,
    /// To be sent to a client, in Valkey's dialect or in Redis's.
    Export { for_valkey: bool },
    /// To be sent to the follower of the feed with this number, which gets the changes after the cut.
    Follow { feed: u64, dialect: Dialect, has_modules: bool },
}

/// What the node that coordinates a snapshot asks each node: see `persistence/session.rs`.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) enum Ask {
    /// Get ready, unless another snapshot is being taken.
    Open(Purpose),
    /// Make this instant the cut.
    Cut,
    /// Answer once the file is saved.
    Finish,
    /// Send the next keys.
    Read,
    /// Give it up.
    Close,
    /// Go on waiting, as another node is being read.
    Wait,
}

/// Why a snapshot, or one node's part in it, has not been taken.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum SnapshotError {
    /// A node takes another snapshot.
    Busy,
    /// A node has no part in this snapshot.
    NoPart,
    /// The snapshot was closed before it was saved.
    Cancelled,
    /// This node is saving already.
    InProgress,
    /// Any other cause, which is only shown.
    Failed(String),
}

impl SnapshotError {
    /// Its text, which is also what a node refuses a question with.
    pub(crate) fn text(&self) -> &str {
        match self {
            SnapshotError::Busy => "another snapshot is being taken",
            SnapshotError::NoPart => "it has no rules for saving",
            SnapshotError::Cancelled => "the snapshot was cancelled",
            SnapshotError::InProgress => "Background save already in progress",
            SnapshotError::Failed(why) => why,
        }
    }

    /// Decodes the `text` with which another node has refused a question.
    pub(crate) fn of_refusal(text: &[u8]) -> SnapshotError {
        [SnapshotError::Busy, SnapshotError::NoPart, SnapshotError::Cancelled]
            .into_iter()
            .find(|known| known.text().as_bytes() == text)
            .unwrap_or_else(|| SnapshotError::Failed(String::from_utf8_lossy(text).into_owned()))
    }
}

impl From<&str> for SnapshotError {
    fn from(why: &str) -> SnapshotError {
        SnapshotError::Failed(why.into())
    }
}

impl From<String> for SnapshotError {
    fn from(why: String) -> SnapshotError {
        SnapshotError::Failed(why)
    }
}

impl From<SnapshotError> for String {
    fn from(error: SnapshotError) -> String {
        error.text().into()
    }
}

/// A question to the thread that takes a snapshot, and what to do with its answer.
pub(crate) type Inquiry = (Ask, Box<dyn FnOnce(Result<Bytes, SnapshotError>) + Send>);

/// The figures that INFO reports, and the plans.
#[derive(Default)]
pub(crate) struct Status {
    /// While this node saves its file: since when, as Unix time in ms, and the number of the session.
    pub(crate) saving: Option<(i64, u64)>,
    /// Whether it coordinates the saving of all nodes, and whether that failed last time.
    pub(crate) is_coordinating: bool,
    pub(crate) has_failed: bool,
    /// Whether a client waits for the saving that is in progress.
    pub(crate) is_foreground: bool,
    /// Why a snapshot is to be saved as soon as possible, if one is.
    pub(crate) scheduled: Option<Purpose>,
    pub(crate) saves_at_exit: bool,
    /// Whether SHUTDOWN or a signal has decided that.
    pub(crate) is_exit_decided: bool,
    /// Of the last saving: when it ended, as Unix time in ms, and how long it took.
    pub(crate) ended_ms: i64,
    pub(crate) took_ms: Option<i64>,
    pub(crate) saves: u64,
    /// Of the present snapshot, or the last one.
    pub(crate) keys_saved: usize,
    pub(crate) keys_total: usize,
    pub(crate) peak_backlog: usize,
    pub(crate) load: Load,
}

/// How far the present or last loading has come.
#[derive(Clone, Copy, Default)]
pub(crate) struct Load {
    /// Unix time in ms.
    pub(crate) since_ms: i64,
    pub(crate) total_bytes: u64,
    pub(crate) bytes: u64,
    pub(crate) keys: u64,
    /// The keys that were left out as they had expired, or for want of memory.
    pub(crate) expired: u64,
    pub(crate) evicted: u64,
}

/// A node's snapshots.
#[derive(Default)]
pub(crate) struct Snapshots {
    /// The conditions are bits among these.
    switches: Switches,
    status: Mutex<Status>,
    /// Whether a snapshot is being taken or prepared. There is one at a time.
    is_taken: AtomicBool,
    /// Turns to start the thread of a session.
    pub(crate) openings: Turns<()>,
    /// The threads that take snapshots, by the numbers that their coordinators gave them.
    pub(crate) sessions: Mutex<HashMap<u64, Sender<Inquiry>>>,
    /// The bytes that writes have encoded for the snapshot and that wait for the disk, and at how many writes wait, too.
    pub(crate) backlog: Arc<AtomicUsize>,
    pub(crate) max_backlog: AtomicUsize,
    /// When a write whose client is still there last found no room to encode a large value, as the uptime.
    pub(crate) write_waited_ns: AtomicU64,
    /// Counts the changes of the conditions.
    changes: EventCount,
    /// The requests that wait for the disk, the loading, or the end of [`Condition::Held`].
    pub(crate) waiting: WaitQueue,
    /// The writes that wait for a request which encodes their value.
    pub(crate) delayed_writes: Mutex<Holds>,
    /// The number of [`DumpNotice`]s.
    dumps: Arc<Mutex<usize>>,
}

/// Keeps [`Condition::Dumping`] on until it is dropped.
pub(crate) struct DumpNotice {
    switches: Switches,
    dumps: Arc<Mutex<usize>>,
}

impl DumpNotice {
    fn count(&self, change: isize) {
        let mut dumps = self.dumps.lock();
        *dumps = dumps.wrapping_add_signed(change);
        self.switches.set(Features(Condition::Dumping as u32), *dumps > 0);
    }
}

impl Drop for DumpNotice {
    fn drop(&mut self) {
        self.count(-1);
    }
}

/// The right to take a snapshot, until it is dropped.
pub(crate) struct Turn<'a>(&'a Snapshots);

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        self.0.status().saving = None;
        self.0.is_taken.store(false, Ordering::Release);
    }
}

impl Snapshots {
    pub(crate) fn new(switches: Switches) -> Snapshots {
        Snapshots { switches, ..Snapshots::default() }
    }

    /// Whether any [`Condition`] holds.
    #[inline(always)]
    pub(crate) fn concern_requests(&self) -> bool {
        self.switches.on().any(Features::DISK)
    }

    pub(crate) fn is(&self, condition: Condition) -> bool {
        self.switches.on().any(Features(condition as u32))
    }

    /// Says whether `condition` holds; returns whether it did before.
    pub(crate) fn set(&self, condition: Condition, holds: bool) -> bool {
        let has_held = self.switches.set(Features(condition as u32), holds);
        self.changes.increase();
        self.waiting.wake();
        has_held
    }

    pub(crate) fn announce_dump(&self) -> DumpNotice {
        let notice = DumpNotice { switches: self.switches.clone(), dumps: Arc::clone(&self.dumps) };
        notice.count(1);
        notice
    }

    /// Whether a write may have to encode its value first, for a snapshot or a dump.
    pub(crate) fn need_old_values(&self) -> bool {
        self.is(Condition::Walking) || self.is(Condition::Dumping)
    }

    pub(crate) fn is_loading(&self) -> bool {
        self.is(Condition::Loading)
    }

    /// Ready once no data is being loaded.
    pub(crate) async fn loaded(&self) {
        self.changes.wait_for(|_| !self.is_loading()).await;
    }

    /// Whether no key may expire or be evicted.
    pub(crate) fn keep_keys(&self) -> bool {
        self.is_loading() || self.is(Condition::Held)
    }

    /// Whether writes have to wait for the disk.
    pub(crate) fn are_behind(&self) -> bool {
        self.backlog.load(Ordering::Relaxed) > self.max_backlog.load(Ordering::Relaxed)
    }

    pub(crate) fn status(&self) -> MutexGuard<'_, Status> {
        self.status.lock()
    }

    /// Takes the turn unless somebody has it.
    pub(crate) fn try_turn(&self) -> Option<Turn<'_>> {
        (!self.is_taken.swap(true, Ordering::Acquire)).then(|| Turn(self))
    }

    /// Whether somebody has the [`Turn`].
    pub(crate) fn is_turn_taken(&self) -> bool {
        self.is_taken.load(Ordering::Acquire)
    }

    /// Has the saving that is in progress given up, if there is one; `then` learns whether it was.
    pub(crate) fn cancel(&self, then: impl FnOnce(Result<Bytes, SnapshotError>) + Send + 'static) {
        let saving = self.status().saving;
        if let Some(orders) = saving.and_then(|(_, number)| self.sessions.lock().get(&number).cloned()) {
            let _ = orders.send((Ask::Close, Box::new(then)));
        }
    }
}

impl Status {
    /// Whether a snapshot is being saved, here or at this node's request.
    pub(crate) fn is_in_progress(&self) -> bool {
        self.saving.is_some() || self.is_coordinating
    }
}
