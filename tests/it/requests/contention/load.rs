//! Clients at all nodes that keep counting in the same few keys, by transactions and scripts.
//!
//! Each write increments the shared counter and one of its client. A transaction also increments two twins at other nodes, and
//! pushes to a queue. So at any instant the twins are equal, and the shared counter is the sum of the clients' counters.
//!
//! It is a workload of the checker in `histories.rs`, for tests that change the cluster themselves.

use shoal_testkit::{Server, Value};

use super::exchange;
use crate::harness::cluster::{Cluster, key_at};
use crate::harness::text;
use crate::histories::driver::{Role, Run, Stage, Workload, count};
use crate::histories::nodes::{Fault, NODES};

pub const CLIENTS: usize = 9;
/// Publishes the shared count to the channel `counts`. Nothing else in the load uses INCRBY.
const SCRIPT: &str = "local own = redis.call('incrby', KEYS[2], 1) local shared = redis.call('incrby', KEYS[1], 1) \
                      redis.call('publish', 'counts', shared) return {shared, own}";
const TURNS: [Kind; 5] = [Kind::Multi, Kind::Script, Kind::Multi, Kind::Script, Kind::Read];

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Kind {
    Multi,
    Script,
    /// A transaction that reads the twins.
    Read,
}

#[derive(Clone)]
pub struct Keys {
    /// The first node serves it at the start.
    pub shared: String,
    /// The second and the third node serve them at the start.
    pub twins: [String; 2],
    pub queue: String,
    /// One for each client.
    pub own: Vec<String>,
}

#[derive(Default, Debug)]
pub struct History {
    /// The numbers in the replies of each client. Those of a write begin with the shared count.
    replies: [Vec<(Kind, Vec<i64>)>; CLIENTS],
    /// How many writes of each client were refused for lack of memory; `None` if none may be.
    refusals: Option<[usize; CLIENTS]>,
    /// The replies to the test's own increments of the shared counter.
    others: Vec<i64>,
}

impl History {
    fn replies(&self, kind: Kind) -> Vec<Vec<i64>> {
        self.replies.iter().flatten().filter(|reply| reply.0 == kind).map(|reply| reply.1.clone()).collect()
    }
}

/// The clients. Any error that the test has not announced fails it.
pub struct Load {
    pub keys: Keys,
    run: Run<Keys>,
}

impl Load {
    /// Starts clients on keys that begin with `prefix`, and waits until all work.
    pub fn start(cluster: &Cluster, prefix: &str) -> Load {
        let key = |at: usize, name: &str| key_at(&cluster.nodes[at], &format!("{prefix}{name}"));
        let keys = Keys {
            shared: key(0, "shared"),
            twins: [key(1, "left"), key(2, "right")],
            queue: key(1, "queue"),
            // Clients of each node get keys of each node.
            own: (0..CLIENTS).map(|number| key(number / 3, &format!("own{number}x"))).collect(),
        };
        let load = Load { run: Run::start(keys.clone(), cluster), keys };
        load.await_progress(cluster);
        load
    }

    /// Lets the clients of `node` end when they lose their connections.
    pub fn expect_end_of(&self, node: &Server) {
        let at = (0..NODES).find(|at| self.run.stage.addr(*at) == node.resp_addr()).expect("it has clients");
        self.run.stage.timeline.begin(Fault::Lose, at);
    }

    /// Lets writes be refused for lack of memory.
    pub fn expect_refusals(&self) {
        self.run.stage.history().refusals = Some([0; CLIENTS]);
    }

    /// Whether each client has been refused several times.
    pub fn is_refused(&self) -> bool {
        self.run.stage.history().refusals.is_some_and(|all| all.iter().all(|count| *count >= TURNS.len()))
    }

    /// Waits until each client that still runs has done each kind of work again.
    pub fn await_progress(&self, cluster: &Cluster) {
        self.run.await_progress(cluster);
    }

    /// Waits until further transactions have been put in order.
    pub fn await_ordered(&self, cluster: &Cluster) {
        let ordered = || super::total(cluster, "shoal_transactions_ordered");
        let before = ordered();
        self.await_progress(cluster);
        cluster.await_that("transactions are put in order", || ordered() > before);
    }

    /// Stops the clients, once they have shown that they still make progress.
    pub fn stop(self, cluster: &Cluster) -> Load {
        self.await_progress(cluster);
        self.run.stop(Role::Worker);
        self.run.assert_sound(cluster);
        self
    }

    /// Records the replies to the test's own increments of the shared counter.
    pub fn add_counts(&self, counts: Vec<i64>) {
        self.run.stage.history().others.extend(counts);
    }

    /// The numbers in each reply of this kind.
    pub fn replies(&self, kind: Kind) -> Vec<Vec<i64>> {
        self.run.stage.history().replies(kind)
    }

    /// Checks that each answered write has run once and whole, and in the same order at all keys.
    pub fn assert_exact(&self, cluster: &Cluster) {
        self.run.judge(cluster);
    }
}

impl Keys {
    /// The shared counter, the twins and the clients' counters, at one instant.
    fn read(&self, node: &Server) -> Vec<i64> {
        let lines =
            format!("MULTI\nMGET {} {} {}\nEXEC", self.shared, self.twins.join(" "), self.own.join(" "));
        let replies = exchange(&mut node.connect(), &lines).expect("replies");
        numbers(replies[2].items().first().unwrap_or_else(|| panic!("EXEC: {}", replies[2])))
    }

    /// Checks that `node` shows no part of a write without the rest. Returns the shared count.
    pub fn audit(&self, node: &Server) -> i64 {
        let counts = self.read(node);
        assert_eq!(counts[1], counts[2], "the twins");
        assert_eq!(counts[0], counts[3..].iter().sum::<i64>(), "the shared count in {counts:?}");
        counts[0]
    }

    fn lines(&self, kind: Kind, client: usize) -> String {
        let Keys { shared, twins: [left, right], queue, own } = self;
        let own = &own[client];
        match kind {
            Kind::Multi => format!(
                "MULTI\nINCR {shared}\nINCR {own}\nINCR {left}\nINCR {right}\nLPUSH {queue} job\nEXEC"
            ),
            Kind::Script => format!("EVAL \"{SCRIPT}\" 2 {shared} {own}"),
            Kind::Read => format!("MULTI\nGET {left}\nGET {right}\nEXEC"),
        }
    }
}

impl Workload for Keys {
    type History = History;

    const ENOUGH: usize = TURNS.len();

    fn start(run: &Run<Keys>) {
        for client in 0..CLIENTS {
            run.spawn(Role::Worker, move |stage, _| work(stage, client));
        }
    }

    fn progress(history: &History) -> Vec<(Option<usize>, usize)> {
        (0..CLIENTS).map(|client| (Some(client % NODES), history.replies[client].len())).collect()
    }

    fn check(run: &Run<Keys>, cluster: &Cluster) {
        let history = run.stage.history();
        let counts = run.stage.workload.read(&cluster.nodes[0]);
        let mut shared = history.others.clone();
        let mut unanswered: i64 = 0;
        for (client, stored) in counts[3..].iter().enumerate() {
            let mut answered: i64 = 0;
            for (_, reply) in history.replies[client].iter().filter(|reply| reply.0 != Kind::Read) {
                answered += 1;
                assert_eq!(reply[1], answered, "a client's own count");
                shared.push(reply[0]);
            }
            let most = answered + i64::from(run.stage.timeline.has_fault(client % NODES));
            assert!(
                (answered..=most).contains(stored),
                "{answered} writes were answered, {stored} are stored"
            );
            unanswered += *stored - answered;
        }
        shared.sort_unstable();
        assert_eq!(shared.windows(2).find(|pair| pair[0] == pair[1]), None, "a count came twice");
        assert_eq!(counts[0], shared.len() as i64 + unanswered, "the shared count");
        assert!(shared.iter().all(|count| (1..=counts[0]).contains(count)), "a count was undone");

        let mut multis = history.replies(Kind::Multi);
        multis.sort_unstable();
        assert_eq!(multis.iter().find(|reply| reply[2] != reply[3]), None, "a writer's twins differ");
        assert_eq!(multis.windows(2).find(|pair| pair[0][2] >= pair[1][2]), None, "the orders differ");
        let reads = history.replies(Kind::Read);
        assert_eq!(reads.iter().find(|reply| reply[0] != reply[1]), None, "a reader's twins differ");
        assert_eq!(counts[1], counts[2], "the twins");
        let surplus = counts[1] - multis.len() as i64;
        assert!((0..=unanswered).contains(&surplus), "the twins are off by {surplus}");
    }
}

fn work(stage: &Stage<Keys>, client: usize) -> Option<()> {
    // A client ends with its node, so only its last write can lack a reply.
    if stage.timeline.has_fault(client % NODES) {
        return None;
    }
    let mut connection = stage.connect(client % NODES)?.accepting(|_| true);
    for kind in TURNS.into_iter().cycle().skip(client).take_while(|_| stage.runs(Role::Worker)) {
        let lines = stage.workload.lines(kind, client);
        connection.send(&Vec::from_iter(lines.lines()))?;
        let replies: Vec<Value> = lines.lines().map(|_| connection.receive()).collect::<Option<_>>()?;
        let last = replies.last().expect("a reply");
        let is_refused = last.is_error() && replies.iter().any(|reply| text(reply).contains("OOM"));
        let mut history = stage.history();
        match &mut history.refusals {
            Some(refusals) if is_refused => refusals[client] += 1,
            _ => history.replies[client].push((kind, numbers(last))),
        }
    }
    Some(())
}

/// The counts in an array, with 0 for a missing key.
fn numbers(reply: &Value) -> Vec<i64> {
    assert!(!reply.items().is_empty(), "{reply}");
    reply.items().iter().map(count).collect()
}
