//! The simulation engine: a virtual clock, a queue of tasks, a single random source, a trace.
//!
//! Every event is a task at a point in time. A task may belong to a node's process: it is delayed while the
//! process is paused, and discarded once the process has ended. Tasks for the same time run in the order in
//! which they were added, so a seed always gives the same run.

use crate::aborts::Declining;
use crate::ambushes::{Ambushes, Plan};
use crate::catching_up::CatchUps;
use crate::checks::Checks;
use crate::clients::Clients;
use crate::consensus::Group;
use crate::full::Memory;
use crate::gateways;
use crate::kernel;
use crate::lists::Lists;
use crate::messages::Messages;
use crate::network::Network;
use crate::node::Node;
use crate::planted::Fault;
use crate::sessions::{Sessions, Workload};
use crate::tracking::Cache;
use crate::transfers::Transfers;
use crate::ways::Way;
use shoal::internals::state::sync::worker::become_worker;
use shoal_testkit::operator::Persistence;
use std::cell::RefCell;
use std::cmp::Reverse;
use std::collections::{BTreeSet, BinaryHeap, VecDeque};
use std::rc::Rc;
use std::sync::LazyLock;

/// A millisecond in ns.
pub const MS: u64 = 1_000_000;

/// Maximum time in ms for the last requests to end, or for the decisions of transactions to be forgotten.
const ENDS_MS: u64 = 30_000;

/// What happens once a result is there.
pub type Then<T> = Box<dyn FnOnce(&mut World, T)>;

/// An action to be run later.
pub type Task = Box<dyn FnOnce(&mut World)>;

/// The parameters of a run.
#[derive(Clone, Debug)]
pub struct Setting {
    pub seed: u64,
    pub nodes: usize,
    /// Number of gateways besides these nodes, in the tests that start them: see `gateways.rs`.
    pub gateways: usize,
    pub copies: usize,
    /// The node that holds no keys, if any.
    pub witness: Option<usize>,
    /// Number of partitions in use: fewer than usual make a run cheap.
    pub partitions: usize,
    pub clients: usize,
    pub keys: usize,
    /// Number of further keys, which rarely change: see `catching_up.rs`.
    pub ballast: usize,
    /// The value of `cluster-rebuild-delay`, in ms.
    pub rebuild_delay_ms: u64,
    /// Number of accounts for distributed transactions, which run only if there are any.
    pub accounts: usize,
    /// What the clients of `sessions.rs` do, if there are any.
    pub workload: Option<Workload>,
    pub ambushes: Plan,
    /// How far the wall clock by which a node orders transactions and expires keys is ahead of that of the previous node, in ms.
    pub skew_ms: u64,
    /// For how many forwarded requests in a hundred the link breaks just as their answer is due.
    pub lost_answers: u32,
    /// Whether the run lasts until decisions of transactions are forgotten, which makes it costly.
    pub is_long: bool,
    /// Duration of the phase with faults, in ms.
    pub trouble_ms: u64,
    /// Maximum pause between two faults, in ms.
    pub pause_ms: u64,
    /// Whether the faults begin in a settled cluster, and are all of `stories.rs`.
    pub tells_only_stories: bool,
    /// Whether the nodes keep their data on disks: see `disks.rs`.
    pub has_disks: bool,
    /// How they do that in a run with an operator, where they also have all kinds of cache: see `operator.rs`.
    pub persistence: Option<Persistence>,
    /// The limit of each node's memory: see `full.rs`.
    pub memory: Option<Memory>,
    /// Whether replicas answer reads: see `local_reads.rs`.
    pub reads_locally: bool,
    /// Whether the nodes compress strings.
    pub compresses: bool,
    /// A bug planted on purpose.
    pub planted: Option<Fault>,
}

impl Setting {
    pub fn databases(&self) -> usize {
        if matches!(self.workload, Some(Workload::Pipelines | Workload::Bulk)) { 2 } else { 1 }
    }

    pub fn of(seed: u64) -> Setting {
        let mut rng = fastrand::Rng::with_seed(seed ^ 0x5eed);
        let (nodes, copies) = (rng.usize(2..=5), rng.usize(2..=3));
        Setting {
            seed,
            // Three copies have hint holders only in larger clusters.
            nodes: if copies == 3 && seed.is_multiple_of(2) { nodes.max(4) + 1 } else { nodes },
            // A third of the seeds, with each remainder of 3, as other parameters go by that.
            gateways: [0, 1, 0, 1, 0, 0, 0, 0, 2][seed as usize % 9],
            copies,
            witness: None,
            partitions: [2, 4, 4, 8, 8, 16][rng.usize(..6)],
            clients: rng.usize(3..=6),
            keys: rng.usize(4..=12),
            ballast: 0,
            rebuild_delay_ms: if seed % 7 < 3 { 0 } else { 3000 },
            accounts: 0,
            workload: None,
            ambushes: Plan::Random,
            skew_ms: 3,
            lost_answers: 0,
            is_long: false,
            trouble_ms: rng.u64(3000..9000),
            pause_ms: rng.u64(200..2000),
            tells_only_stories: false,
            has_disks: false,
            persistence: None,
            memory: None,
            reads_locally: seed % 5 < 3,
            compresses: seed % 11 < 4,
            planted: None,
        }
    }

    /// Whether the nodes have an append-only log.
    pub fn has_log(&self) -> bool {
        self.has_disks && self.persistence.is_none_or(|persistence| persistence.has_log(true))
    }

    /// A run in which most clients use distributed transactions.
    pub fn with_accounts(seed: u64) -> Setting {
        let usual = Setting::of(seed);
        Setting {
            accounts: 3 + seed as usize % 4,
            is_long: seed.is_multiple_of(5),
            clients: 1,
            partitions: usual.partitions.min(8),
            ..usual
        }
    }

    /// A run in which most clients have a `workload`.
    pub fn with_workload(seed: u64, workload: Workload) -> Setting {
        let usual = Setting::of(seed);
        Setting {
            workload: Some(workload),
            lost_answers: [2, 4, 12][seed as usize % 3],
            clients: if workload == Workload::Flushes { 3 } else { 1 },
            partitions: usual.partitions.min(8),
            ..usual
        }
    }

    /// A run with hot keys, under all faults.
    pub fn with_hot_keys(seed: u64) -> Setting {
        let usual = Setting::with_workload(seed, Workload::Hot);
        Setting {
            nodes: usual.nodes.max(3),
            partitions: 8,
            keys: 12,
            skew_ms: [3, 200, 3_600_000][seed as usize % 3],
            lost_answers: 1,
            is_long: seed.is_multiple_of(6),
            has_disks: seed.is_multiple_of(4),
            pause_ms: 2 * usual.pause_ms,
            ..usual
        }
    }

    /// A run with hot keys, a node for each party of a transaction, and no faults but delays and these `ambushes`.
    pub fn with_ambushes(seed: u64, ambushes: Plan) -> Setting {
        Setting {
            ambushes,
            nodes: 4,
            copies: 2,
            lost_answers: 0,
            is_long: false,
            has_disks: false,
            trouble_ms: if matches!(ambushes, Plan::Once(_)) { 400 } else { 5000 },
            ..Setting::with_hot_keys(seed)
        }
    }
}

/// A record of all events: a digest of all, and the last ones as text.
#[derive(Default)]
pub struct Trace {
    pub digest: u64,
    pub lines: u64,
    tail: VecDeque<String>,
}

impl Trace {
    fn note(&mut self, line: String) {
        // The FNV-1a hash.
        for byte in line.bytes() {
            self.digest = (self.digest ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
        }
        self.lines += 1;
        static KEPT: LazyLock<u64> = LazyLock::new(|| crate::number("SHOAL_SIM_TRACE").unwrap_or(150));
        if self.tail.len() as u64 >= *KEPT {
            self.tail.pop_front();
        }
        self.tail.push_back(line);
        static LAST: LazyLock<Option<u64>> = LazyLock::new(|| crate::number("SHOAL_SIM_EVENTS"));
        assert!(Some(self.lines) != *LAST, "stopped by SHOAL_SIM_EVENTS");
    }

    pub fn tail(&self) -> String {
        self.tail.iter().map(|line| format!("{line}\n")).collect()
    }
}

struct Scheduled {
    at: u64,
    seq: u64,
    /// The process to which the task belongs: the node and the number of its process.
    owner: Option<(usize, u64)>,
    task: Task,
}

impl PartialEq for Scheduled {
    fn eq(&self, other: &Self) -> bool {
        (self.at, self.seq) == (other.at, other.seq)
    }
}
impl Eq for Scheduled {}
impl PartialOrd for Scheduled {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}
impl Ord for Scheduled {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        (self.at, self.seq).cmp(&(other.at, other.seq))
    }
}

/// The whole simulated cluster.
pub struct World {
    /// The true time in ns, which no node knows.
    pub now: u64,
    seq: u64,
    queue: BinaryHeap<Reverse<Scheduled>>,
    pub rng: fastrand::Rng,
    pub setting: Setting,
    pub trace: Rc<RefCell<Trace>>,
    /// The members and the gateways.
    pub nodes: Vec<Node>,
    pub net: Network,
    pub group: Group,
    pub clients: Clients,
    pub transfers: Transfers,
    pub sessions: Sessions,
    pub lists: Lists,
    pub messages: Messages,
    pub caches: Vec<Cache>,
    pub checks: Checks,
    pub catch_ups: CatchUps,
    pub gateway_counts: gateways::Counts,
    pub ambushes: Ambushes,
    pub declining: Option<Declining>,
    /// The ways that requests have taken.
    pub ways: BTreeSet<Way>,
    /// Faults occur until this is cleared.
    pub trouble: bool,
    /// Clients pause so many times as long between their rounds.
    pub slowness: u64,
}

impl World {
    pub fn new(setting: Setting, trace: Rc<RefCell<Trace>>) -> World {
        fastrand::seed(setting.seed);
        World {
            now: 1000 * MS,
            seq: 0,
            queue: BinaryHeap::new(),
            rng: fastrand::Rng::with_seed(setting.seed),
            trace,
            nodes: Vec::new(),
            net: Network::default(),
            group: Group::new(setting.partitions, setting.planted),
            clients: Clients::new(&setting),
            transfers: Transfers::new(&setting),
            sessions: Sessions::default(),
            lists: Lists::default(),
            messages: Messages::default(),
            caches: Vec::new(),
            checks: Checks::new(setting.partitions),
            catch_ups: CatchUps::default(),
            gateway_counts: gateways::Counts::default(),
            ambushes: Ambushes::default(),
            declining: None,
            ways: BTreeSet::new(),
            trouble: true,
            slowness: 1,
            setting,
        }
    }

    pub fn note(&self, line: impl FnOnce() -> String) {
        let line = format!("{:>10.3} {}", self.now as f64 / MS as f64, line());
        self.trace.borrow_mut().note(line);
    }

    /// Runs a task in `delay` ns, independent of any process.
    pub fn after(&mut self, delay: u64, task: impl FnOnce(&mut World) + 'static) {
        self.put(self.now + delay, None, Box::new(task));
    }

    /// Runs a task in `delay` ns in the current process of node `at`.
    pub fn on_node(&mut self, at: usize, delay: u64, task: impl FnOnce(&mut World) + 'static) {
        let owner = (at, self.nodes[at].life);
        self.put(self.now + delay, Some(owner), Box::new(task));
    }

    /// Runs a task in `delay` ns in a specific process of a node.
    pub fn on_life(&mut self, owner: (usize, u64), delay: u64, task: impl FnOnce(&mut World) + 'static) {
        self.put(self.now + delay, Some(owner), Box::new(task));
    }

    fn put(&mut self, at: u64, owner: Option<(usize, u64)>, task: Task) {
        self.seq += 1;
        self.queue.push(Reverse(Scheduled { at, seq: self.seq, owner, task }));
    }

    /// Pauses a node until further notice, or lets it go on.
    pub fn set_paused(&mut self, at: usize, is_paused: bool) {
        self.nodes[at].paused_until = if is_paused { u64::MAX } else { 0 };
        let mut tasks = std::mem::take(&mut self.queue).into_vec();
        for Reverse(task) in &mut tasks {
            if task.at == u64::MAX && task.owner.is_some_and(|(place, _)| place == at) {
                task.at = self.now;
            }
        }
        self.queue = tasks.into();
    }

    /// Advances the time by `ms`.
    pub fn run_ms(&mut self, ms: u64) {
        let until = self.now + ms * MS;
        while self.queue.peek().is_some_and(|Reverse(next)| next.at <= until) {
            let Some(Reverse(Scheduled { at, owner, task, .. })) = self.queue.pop() else { return };
            self.now = at;
            kernel::set_time(at, owner.map_or(0, |(place, _)| self.skew(place)));
            let Some((place, life)) = owner else {
                task(self);
                continue;
            };
            let node = &self.nodes[place];
            if node.life != life || !node.alive {
                continue;
            }
            if node.paused_until > at {
                let later = node.paused_until;
                self.put(later, owner, task);
                continue;
            }
            crate::node::set_clock(self, place);
            become_worker(self.rng.usize(..crate::node::WORKERS));
            task(self);
            crate::process::settle(self, place);
            while crate::disks::sync(self, place) {
                crate::process::settle(self, place);
            }
            crate::checks::after_task(self, place);
        }
        self.now = until;
        kernel::set_time(until, 0);
    }

    /// How far the wall clock of node `at` is ahead, in ns.
    pub fn skew(&self, at: usize) -> u64 {
        at as u64 * self.setting.skew_ms * MS
    }

    /// Advances the time for as long as there is an `obstacle`, which must go away in time.
    pub fn run_while(&mut self, obstacle: impl Fn(&mut World) -> Option<String>) {
        let until = self.now + ENDS_MS * MS;
        while let Some(why) = obstacle(self) {
            assert!(self.now < until, "it does not end: {why}");
            self.run_ms(100);
        }
    }

    /// The places of the nodes that are no gateways.
    pub fn members(&self) -> impl Iterator<Item = usize> {
        (0..self.nodes.len()).filter(|at| !self.nodes[*at].is_gateway())
    }

    /// One of these at random.
    pub fn any_member(&mut self) -> usize {
        let members = Vec::from_iter(self.members());
        members[self.rng.usize(..members.len())]
    }

    /// A random time between two bounds in ms, in ns.
    pub fn between_ms(&mut self, low: u64, high: u64) -> u64 {
        self.rng.u64(low * MS..=high * MS)
    }

    /// Whether a planted bug takes effect now.
    pub fn errs(&mut self, fault: Fault, percent: u32) -> bool {
        self.setting.planted == Some(fault) && self.chance(percent)
    }

    pub fn chance(&mut self, percent: u32) -> bool {
        self.rng.u32(..100) < percent
    }
}
