//! How full and how busy the other nodes are, and what they keep on disk, as they last told.

use super::activity::Activity;
use super::syncs::Progress;
use crate::cluster::metadata::NodeId;
use crate::config::{Config, id};
use crate::memory;
use crate::ordered::VecMap;
use crate::state::State;
use crate::state::keyspace::partition::PartitionSet;
use crate::state::snapshots::Condition;
use crate::state::sync::event_count::EventCount;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

/// For how long figures are shown, in ns.
const LIFE_NS: u64 = 3_000_000_000;

/// The failure of a log that makes no progress.
pub(crate) const HANGS: &str = "the disk does not respond";

/// The figures of a node. Nodes exchange these, followed by their [`Storage`], their [`Activity`], their free memory,
/// their errors by code and their [`Progress`].
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Load {
    pub(crate) used_bytes: usize,
    /// Its `maxmemory`.
    pub(crate) max_bytes: usize,
    pub(crate) clients: usize,
    /// The commands of its clients, in all and lately.
    pub(crate) requests: u64,
    pub(crate) requests_per_s: u64,
}

impl Load {
    /// The figures of this node.
    pub(crate) fn of(state: &State) -> Load {
        Load {
            used_bytes: state.used_memory(),
            max_bytes: state.config.size(id::MAXMEMORY),
            clients: state.clients.len(),
            requests: state.stats.commands_processed(),
            requests_per_s: state.rates.per_second().commands,
        }
    }
}

/// What a node keeps on disk, and how that goes.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Storage {
    /// Its `appendfsync`, if it has a log.
    pub(crate) appendfsync: Option<String>,
    /// Its `save`, if it saves snapshots by that.
    pub(crate) save: String,
    /// When its process last saved a snapshot, as Unix time in s, and whether the latest attempt has failed.
    pub(crate) saved_s: Option<i64>,
    pub(crate) has_save_failed: bool,
    /// See [`Storage::failure`].
    pub(crate) failure: Option<String>,
    pub(crate) free_bytes: Option<u64>,
    /// The partitions that it leads but does not serve yet, as they wait for other nodes' copies.
    pub(crate) waiting: PartitionSet,
    /// It holds its place in the encoding.
    unused: bool,
}

impl Storage {
    /// That of this node, whose disk has so many `free_bytes`.
    pub(crate) fn of(state: &State, free_bytes: Option<u64>) -> Storage {
        let (config, has_saved) = (&state.config, state.snapshots.status().saves > 0);
        Storage {
            appendfsync: state.wants_log().then(|| config.choice(id::APPENDFSYNC).into()),
            save: if state.wants_snapshots() { config.text(id::SAVE).to_string() } else { String::new() },
            saved_s: has_saved.then(|| state.last_save()),
            has_save_failed: state.snapshots.is(Condition::Failed),
            failure: Storage::failure(state),
            free_bytes,
            waiting: state.cluster.loads.waiting(),
            unused: false,
        }
    }

    /// Why this node cannot store changes, if it cannot.
    pub(crate) fn failure(state: &State) -> Option<String> {
        let logged = state.log.is_failing().then(|| state.log.status.lock().failure.clone()).flatten();
        let logged = logged.or_else(|| state.cluster.disk.is_hanging().then(|| HANGS.into()));
        let saved = || state.cannot_save().then(|| "snapshots cannot be saved".into());
        logged.map(|why| format!("the log cannot be written ({why})")).or_else(saved)
    }
}

/// The free space in `dir`, in bytes.
pub(crate) fn free_disk_bytes(config: &Config) -> Option<u64> {
    crate::process::free_disk_bytes(config.path(id::DBFILENAME)?.parent()?)
}

/// What a node tells the others.
pub(crate) struct Report {
    pub(crate) load: Load,
    pub(crate) storage: Storage,
    pub(crate) activity: Activity,
    pub(crate) room: usize,
    pub(crate) progress: Progress,
}

/// What a node has told, and when.
struct Told {
    report: Report,
    /// The bytes of this node's own data at that time, and at the report before.
    counted: usize,
    counted_before: usize,
    at_ns: u64,
}

/// The figures of other nodes.
#[derive(Default)]
pub(crate) struct Loads {
    told: Mutex<VecMap<NodeId, Told>>,
    /// The latest report of each member as it was sent, this one's too, and when. Gateways are told these.
    encoded: Mutex<VecMap<NodeId, (Vec<u8>, u64)>>,
    /// This node's own [`Storage::waiting`], and a count of its changes.
    waiting: Mutex<PartitionSet>,
    waiting_changes: EventCount,
}

impl Loads {
    /// Records what `node` has told.
    pub(crate) fn learn(&self, node: NodeId, report: Report, now_ns: u64) {
        let mut all = self.told.lock();
        all.retain(|_, told| now_ns.saturating_sub(told.at_ns) < LIFE_NS);
        let counted = memory::counted();
        let counted_before = all.get(&node).map_or(counted, |told| told.counted);
        all.insert(node, Told { report, counted, counted_before, at_ns: now_ns });
    }

    pub(crate) fn note_encoded(&self, node: NodeId, report: &[u8], now_ns: u64) {
        let mut all = self.encoded.lock();
        all.retain(|_, (_, at_ns)| now_ns.saturating_sub(*at_ns) < LIFE_NS);
        all.insert(node, (report.to_vec(), now_ns));
    }

    /// The recent reports of all members.
    pub(crate) fn encoded(&self, now_ns: u64) -> Vec<(NodeId, Vec<u8>)> {
        let all = self.encoded.lock();
        let recent = all.iter().filter(|(_, (_, at_ns))| now_ns.saturating_sub(*at_ns) < LIFE_NS);
        recent.map(|(node, (report, _))| (*node, report.clone())).collect()
    }

    /// The figures of `node`, if it has told them lately.
    pub(crate) fn of(&self, node: NodeId, now_ns: u64) -> Option<Load> {
        self.read(node, now_ns, |told| told.report.load)
    }

    /// Whether another node has lately used three quarters of its `maxmemory`.
    pub(crate) fn is_any_nearly_full(&self) -> bool {
        let is_nearly_full = |load: Load| load.max_bytes > 0 && load.used_bytes > load.max_bytes / 4 * 3;
        self.told.lock().values().any(|told| is_nearly_full(told.report.load))
    }

    /// [`Loads::of`] for its storage.
    pub(crate) fn storage_of(&self, node: NodeId, now_ns: u64) -> Option<Storage> {
        self.read(node, now_ns, |told| told.report.storage.clone())
    }

    /// The same for its figures together with its activity.
    pub(crate) fn activity_of(&self, node: NodeId, now_ns: u64) -> Option<(Load, Activity)> {
        self.read(node, now_ns, |told| (told.report.load, told.report.activity.clone()))
    }

    /// The same for the catch-ups of its replicas.
    pub(crate) fn progress_of(&self, node: NodeId, now_ns: u64) -> Option<Progress> {
        self.read(node, now_ns, |told| told.report.progress.clone())
    }

    /// The free memory of the process of `node`, if it has told that lately.
    pub(crate) fn room_of(&self, node: NodeId, now_ns: u64) -> Option<usize> {
        self.read(node, now_ns, |told| told.report.room)
    }

    /// The least free memory that the process of another node is likely to have, in bytes. If it `may_lag`, its report
    /// is not taken to include what this node had stored just before.
    pub(crate) fn least_room(&self, now_ns: u64, may_lag: bool) -> usize {
        let all = self.told.lock();
        let recent = all.values().filter(|told| now_ns.saturating_sub(told.at_ns) < LIFE_NS);
        // What this node has stored since a report may all have been copied to that node.
        let grown = |told: &Told| {
            memory::counted().saturating_sub(if may_lag {
                told.counted.min(told.counted_before)
            } else {
                told.counted
            })
        };
        recent.map(|told| told.report.room.saturating_sub(grown(told))).min().unwrap_or(usize::MAX)
    }

    fn read<T>(&self, node: NodeId, now_ns: u64, read: impl FnOnce(&Told) -> T) -> Option<T> {
        self.told.lock().get(&node).filter(|told| now_ns.saturating_sub(told.at_ns) < LIFE_NS).map(read)
    }

    /// The partitions that this node leads but does not serve yet.
    pub(crate) fn waiting(&self) -> PartitionSet {
        *self.waiting.lock()
    }

    pub(crate) fn note_waiting(&self, partitions: PartitionSet) {
        if std::mem::replace(&mut *self.waiting.lock(), partitions) != partitions {
            self.waiting_changes.increase();
        }
    }

    /// How often [`Loads::waiting`] has changed.
    pub(crate) fn waiting_changes(&self) -> u64 {
        self.waiting_changes.get()
    }

    /// Ready once that number differs from `seen`.
    pub(crate) async fn waiting_changed(&self, seen: u64) {
        self.waiting_changes.wait_for(|changes| changes != seen).await;
    }
}
