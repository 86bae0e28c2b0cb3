//! Clients at all nodes that keep counting in the same few keys, by transactions and scripts.
//!
//! Each write increments the shared counter and one of its client. A transaction also increments two twins at other nodes, and
//! pushes to a queue. So at any instant the twins are equal, and the shared counter is the sum of the clients' counters.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::thread::{self, JoinHandle};

use parking_lot::Mutex;
use shoal_testkit::resp::Client;
use shoal_testkit::{Server, Value};

use crate::harness::cluster::{Cluster, SETTLES, key_at};
use crate::harness::text;

pub const CLIENTS: usize = 9;
/// Publishes the shared count to the channel `counts`. Nothing else in the load uses INCRBY.
const SCRIPT: &str = "local own = redis.call('incrby', KEYS[2], 1) local shared = redis.call('incrby', KEYS[1], 1) \
                      redis.call('publish', 'counts', shared) return {shared, own}";
const TURNS: [Kind; 5] = [Kind::Multi, Kind::Script, Kind::Multi, Kind::Script, Kind::Read];

#[derive(Clone, Copy, PartialEq, Eq)]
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

/// What one client has seen.
#[derive(Default)]
struct Seen {
    replies: Vec<(Kind, Vec<i64>)>,
    /// How many writes were refused for lack of memory.
    refusals: usize,
    may_be_refused: bool,
    /// Whether the test ends its node, so that its last write may have run without a reply.
    may_be_cut: bool,
}

struct Runner {
    addr: SocketAddr,
    seen: Arc<Mutex<Seen>>,
    thread: JoinHandle<()>,
}

/// Running clients. Any error that the test has not announced fails it.
pub struct Load {
    pub keys: Keys,
    runners: Vec<Runner>,
    stop: Arc<AtomicBool>,
}

/// What all clients of a load have seen.
pub struct Tally {
    pub keys: Keys,
    /// The replies to the test's own increments of the shared counter.
    pub others: Vec<i64>,
    clients: Vec<Seen>,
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
        let mut load = Load { keys, runners: Vec::new(), stop: Arc::default() };
        for (number, node) in cluster.nodes.iter().cycle().take(CLIENTS).enumerate() {
            let seen = Arc::new(Mutex::new(Seen::default()));
            let client = node.connect();
            let (keys, record, stop) = (load.keys.clone(), Arc::clone(&seen), Arc::clone(&load.stop));
            let thread = thread::spawn(move || run(client, number, &keys, &record, &stop));
            load.runners.push(Runner { addr: node.resp_addr(), seen, thread });
        }
        load.await_progress(cluster);
        load
    }

    /// Lets the clients of `node` end when they lose their connections.
    pub fn expect_end_of(&self, node: &Server) {
        for runner in self.runners.iter().filter(|runner| runner.addr == node.resp_addr()) {
            runner.seen.lock().may_be_cut = true;
        }
    }

    /// Lets writes be refused for lack of memory.
    pub fn expect_refusals(&self) {
        for runner in &self.runners {
            runner.seen.lock().may_be_refused = true;
        }
    }

    /// Whether each client has been refused several times.
    pub fn is_refused(&self) -> bool {
        self.runners.iter().all(|runner| runner.seen.lock().refusals >= TURNS.len())
    }

    /// Waits until each client that still runs has done each kind of work again.
    pub fn await_progress(&self, cluster: &Cluster) {
        let done = |runner: &Runner| runner.seen.lock().replies.len();
        let before: Vec<usize> = self.runners.iter().map(done).collect();
        for (runner, before) in self.runners.iter().zip(before) {
            cluster.await_that("no client starves", || {
                runner.thread.is_finished() || done(runner) > before + TURNS.len()
            });
        }
    }

    /// Waits until further transactions have been put in order.
    pub fn await_ordered(&self, cluster: &Cluster) {
        let ordered = || super::total(cluster, "shoal_transactions_ordered");
        let before = ordered();
        self.await_progress(cluster);
        cluster.await_that("transactions are put in order", || ordered() > before);
    }

    /// Stops the clients, once they have shown that they still make progress.
    pub fn stop(mut self, cluster: &Cluster) -> Tally {
        self.await_progress(cluster);
        self.stop.store(true, SeqCst);
        let mut clients = Vec::new();
        for runner in self.runners.drain(..) {
            assert!(runner.thread.join().is_ok(), "a client of {} has failed{}", runner.addr, cluster.logs());
            clients.push(std::mem::take(&mut *runner.seen.lock()));
        }
        Tally { keys: self.keys.clone(), others: Vec::new(), clients }
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        self.stop.store(true, SeqCst);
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

impl Tally {
    /// The numbers in each reply of this kind. Those of a write begin with the shared count.
    pub fn replies(&self, kind: Kind) -> Vec<&[i64]> {
        let all = self.clients.iter().flat_map(|seen| &seen.replies);
        all.filter(|reply| reply.0 == kind).map(|reply| reply.1.as_slice()).collect()
    }

    /// Checks that each answered write has run once and whole, and in the same order at all keys.
    pub fn assert_exact(&self, cluster: &Cluster) {
        let counts = self.keys.read(&cluster.nodes[0]);
        let mut shared = self.others.clone();
        let mut unanswered: i64 = 0;
        for (seen, stored) in self.clients.iter().zip(&counts[3..]) {
            let mut answered: i64 = 0;
            for (_, reply) in seen.replies.iter().filter(|reply| reply.0 != Kind::Read) {
                answered += 1;
                assert_eq!(reply[1], answered, "a client's own count");
                shared.push(reply[0]);
            }
            let most = answered + i64::from(seen.may_be_cut);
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

        let mut multis = self.replies(Kind::Multi);
        multis.sort_unstable();
        assert_eq!(multis.iter().find(|reply| reply[2] != reply[3]), None, "a writer's twins differ");
        assert_eq!(multis.windows(2).find(|pair| pair[0][2] >= pair[1][2]), None, "the orders differ");
        let reads = self.replies(Kind::Read);
        assert_eq!(reads.iter().find(|reply| reply[0] != reply[1]), None, "a reader's twins differ");
        assert_eq!(counts[1], counts[2], "the twins");
        let surplus = counts[1] - multis.len() as i64;
        assert!((0..=unanswered).contains(&surplus), "the twins are off by {surplus}");
    }
}

fn run(mut client: Client, number: usize, keys: &Keys, seen: &Mutex<Seen>, stop: &AtomicBool) {
    for kind in TURNS.into_iter().cycle().skip(number).take_while(|_| !stop.load(SeqCst)) {
        let replies = exchange(&mut client, &keys.lines(kind, number));
        let mut seen = seen.lock();
        let replies = match replies {
            Ok(replies) => replies,
            Err(error) if seen.may_be_cut && error.kind() != io::ErrorKind::TimedOut => return,
            Err(error) => panic!("client {number}: {error}"),
        };
        let last = replies.last().expect("a reply");
        let is_refused = last.is_error() && replies.iter().any(|reply| text(reply).contains("OOM"));
        if is_refused && seen.may_be_refused {
            seen.refusals += 1;
        } else {
            seen.replies.push((kind, numbers(last)));
        }
    }
}

/// Sends `lines` at once, and reads their replies.
pub(super) fn exchange(client: &mut Client, lines: &str) -> io::Result<Vec<Value>> {
    client.send_raw(format!("{}\r\n", lines.replace('\n', "\r\n")).as_bytes())?;
    let mut next = || client.recv_within(SETTLES)?.ok_or(io::Error::from(io::ErrorKind::TimedOut));
    lines.lines().map(|_| next()).collect()
}

/// The counts in an array, with 0 for a missing key.
fn numbers(reply: &Value) -> Vec<i64> {
    assert!(!reply.items().is_empty(), "{reply}");
    let number = |item: &Value| match item {
        Value::Int(number) => *number,
        Value::NullBulk => 0,
        _ => text(item).parse().unwrap_or_else(|_| panic!("{reply}")),
    };
    reply.items().iter().map(number).collect()
}
