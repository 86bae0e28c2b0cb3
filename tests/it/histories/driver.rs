//! Runs the clients of a workload, keeps their history, and reports its anomalies. It causes no fault itself.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt::Debug;
use std::net::SocketAddr;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, AtomicU64, Ordering::Relaxed};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use fastrand::Rng;
use parking_lot::{Mutex, MutexGuard};
use shoal_testkit::resp::Client;
use shoal_testkit::{Server, Value, stalls};

use super::connection::{Connection, Timeline};
use super::nodes::{NODES, PATIENCE};
use crate::harness::cluster::Cluster;
use crate::harness::text;

/// A kind of anomaly that a stalled machine can cause too.
pub const NEEDLESS_FAILOVER: &str = "needless failover";

/// What clients do, and what must hold for their replies.
pub trait Workload: Sized + Send + Sync + 'static {
    /// What the clients record.
    type History: Default + Debug + Send;

    /// By how much each count of [`Workload::progress`] must grow to show that the clients go on.
    const ENOUGH: usize = 5;

    /// Prepares the keys and spawns the clients.
    fn start(run: &Run<Self>);

    /// The work that each client or kind of client has done, with its node if it uses only one.
    fn progress(history: &Self::History) -> Vec<(Option<usize>, usize)>;

    /// Looks at what the next fault may erase. The cluster is whole.
    fn before_fault(_stage: &Stage<Self>, _cluster: &Cluster) {}

    /// Whether the run has been too short to test what it should.
    fn needs_more(_history: &Self::History) -> bool {
        false
    }

    /// Compares the history with the final data, while only listeners still run. It [reports](Stage::report) or panics.
    fn check(run: &Run<Self>, cluster: &Cluster);
}

/// The kinds of clients, in the order in which they stop.
#[derive(Clone, Copy, PartialEq, PartialOrd)]
pub enum Role {
    /// These stop while there are still jobs to end their waits.
    Consumer,
    Worker,
    Listener,
}

/// What all clients share.
pub struct Stage<W: Workload> {
    pub workload: W,
    pub timeline: Timeline,
    pub addrs: Mutex<[SocketAddr; NODES]>,
    history: Mutex<W::History>,
    /// The details of the anomalies of each kind.
    anomalies: Mutex<BTreeMap<String, Vec<String>>>,
    numbers: AtomicU64,
    stopped_roles: AtomicU8,
}

impl<W: Workload> Stage<W> {
    pub fn history(&self) -> MutexGuard<'_, W::History> {
        self.history.lock()
    }

    pub fn now_us(&self) -> u64 {
        self.timeline.now_us()
    }

    /// A positive number that is higher than all before.
    pub fn number(&self) -> u64 {
        self.numbers.fetch_add(1, Relaxed) + 1
    }

    pub fn last_number(&self) -> u64 {
        self.numbers.load(Relaxed)
    }

    /// Whether the clients of this `role` are to go on.
    pub fn runs(&self, role: Role) -> bool {
        role as u8 >= self.stopped_roles.load(Relaxed)
    }

    /// Records an anomaly, which fails the run at its end.
    pub fn report(&self, kind: impl Debug, details: String) {
        self.anomalies.lock().entry(format!("{kind:?}")).or_default().push(details);
    }

    pub fn addr(&self, node: usize) -> SocketAddr {
        self.addrs.lock()[node]
    }

    /// `None` while the node does not run.
    pub fn connect(&self, node: usize) -> Option<Connection<'_>> {
        Connection::open(&self.timeline, node, self.addr(node))
    }

    /// A connection for the times between faults.
    pub fn observer(&self) -> Client {
        Client::connect(self.addr(0)).expect("it runs")
    }
}

/// The running clients of a workload. They stop when it is dropped.
pub struct Run<W: Workload> {
    pub stage: Arc<Stage<W>>,
    clients: RefCell<Vec<(Role, JoinHandle<()>)>>,
    rng: RefCell<Rng>,
}

impl<W: Workload> Run<W> {
    pub fn start(workload: W, cluster: &Cluster) -> Run<W> {
        Run::with(workload, cluster, Timeline::new())
    }

    pub fn through_gateways(workload: W, gateways: &Cluster) -> Run<W> {
        let mut timeline = Timeline::new();
        timeline.has_gateways = true;
        Run::with(workload, gateways, timeline)
    }

    fn with(workload: W, cluster: &Cluster, timeline: Timeline) -> Run<W> {
        let stage = Arc::new(Stage {
            workload,
            timeline,
            addrs: Mutex::new(addrs(&cluster.nodes)),
            history: Mutex::default(),
            anomalies: Mutex::default(),
            numbers: AtomicU64::new(0),
            stopped_roles: AtomicU8::new(0),
        });
        let run = Run { stage, clients: RefCell::default(), rng: RefCell::new(Rng::with_seed(seed())) };
        W::start(&run);
        run
    }

    /// Starts a client that runs one `session` after the other. A session returns `None` if its connection breaks.
    pub fn spawn(
        &self,
        role: Role,
        mut session: impl FnMut(&Stage<W>, &mut Rng) -> Option<()> + Send + 'static,
    ) {
        let stage = Arc::clone(&self.stage);
        let mut rng = self.rng.borrow_mut().fork();
        let client = thread::spawn(move || {
            while stage.runs(role) {
                if session(&stage, &mut rng).is_none() {
                    // Briefly, so that a restarted node has clients from its first moments.
                    rest(&mut rng, 30);
                }
            }
        });
        self.clients.borrow_mut().push((role, client));
    }

    /// Waits until all clients whose nodes have no fault have done more work, so that no run passes by doing nothing.
    pub fn await_progress(&self, cluster: &Cluster) {
        let progress = || W::progress(&self.stage.history());
        let until = Instant::now() + PATIENCE;
        for (at, (node, before)) in progress().into_iter().enumerate() {
            let is_away = node.is_some_and(|node| self.stage.timeline.has_fault(node));
            while !is_away && progress()[at].1 <= before + W::ENOUGH {
                if Instant::now() > until {
                    self.stage.report("starvation", format!("count {at} of {:?}", progress()));
                    self.assert_sound(cluster);
                }
                thread::sleep(Duration::from_millis(20));
            }
        }
    }

    /// Stops the clients of the `last` role, and of all roles before it.
    pub fn stop(&self, last: Role) {
        for role in [Role::Consumer, Role::Worker, Role::Listener].into_iter().filter(|role| *role <= last) {
            self.stage.stopped_roles.fetch_max(role as u8 + 1, Relaxed);
            for (_, client) in self.clients.borrow_mut().extract_if(.., |client| client.0 == role) {
                self.report_panic(client.join());
            }
        }
    }

    /// Stops the clients, and fails if their history has anomalies.
    pub fn judge(&self, cluster: &Cluster) {
        self.stop(Role::Worker);
        self.report_panic(catch_unwind(AssertUnwindSafe(|| W::check(self, cluster))));
        self.assert_sound(cluster);
    }

    /// Fails if an anomaly has been reported, or a connection has broken without cause. All records are then kept in a file.
    pub fn assert_sound(&self, cluster: &Cluster) {
        let Stage { timeline, anomalies, .. } = &*self.stage;
        let work = Vec::from_iter(W::progress(&self.stage.history()).into_iter().map(|(_, count)| count));
        let title = format!("seed {}, {timeline}, work done: {work:?}", seed());
        println!("{title}");
        let mut is_only_disturbed = anomalies.lock().keys().all(|kind| kind.contains(NEEDLESS_FAILOVER));
        for broken in timeline.unexplained_breaks() {
            is_only_disturbed &= broken.cause.may_follow_a_stall();
            self.stage.report("broken connection", format!("{:?}, {}", broken.cause, broken.details));
        }
        let anomalies = anomalies.lock().clone();
        if anomalies.is_empty() {
            return;
        }
        let port = self.stage.addr(0).port();
        let path = format!("{}/history-{}-{port}.txt", env!("CARGO_TARGET_TMPDIR"), std::process::id());
        let records = format!("{timeline:?}\n{:?}", self.stage.history()).replace("}, ", "},\n");
        std::fs::write(&path, format!("{title}\n{anomalies:#?}\n{records}{}", cluster.logs()))
            .expect("a file");
        let mut summary = format!("{title}: anomalies, all in {path}:");
        for (kind, all) in anomalies {
            summary += &format!("\n{} of {kind}, such as {:.5000}", all.len(), all[0]);
        }
        assert!(is_only_disturbed, "{summary}");
        stalls::disturbed(summary);
    }

    fn report_panic(&self, result: thread::Result<()>) {
        if let Err(panic) = result {
            self.stage.report("panic", panic.downcast().map_or("the one above".into(), |text| *text));
        }
    }
}

impl<W: Workload> Drop for Run<W> {
    fn drop(&mut self) {
        self.stage.stopped_roles.store(u8::MAX, Relaxed);
    }
}

/// A single server stands for all nodes.
fn addrs(nodes: &[Server]) -> [SocketAddr; NODES] {
    std::array::from_fn(|node| nodes[node % nodes.len()].resp_addr())
}

/// The number in the environment variable `name`.
pub fn setting(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |text| text.parse().unwrap_or_else(|_| panic!("{name} is no number")))
}

/// It sets the choices of clients and faults, but not their timing.
pub fn seed() -> u64 {
    setting("SHOAL_HISTORY_SEED", 1)
}

pub fn rest(rng: &mut Rng, most_ms: u64) {
    thread::sleep(Duration::from_millis(rng.u64(..most_ms)));
}

/// The number in a reply, with 0 for a missing key.
pub fn count(reply: &Value) -> i64 {
    match reply {
        Value::Int(number) => *number,
        Value::NullBulk | Value::Null => 0,
        _ => text(reply).parse().unwrap_or_else(|_| panic!("{reply} is no number")),
    }
}
