//! What all clients share: the nodes, the clock and the history. Their connections record how they break.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

use fastrand::Rng;
use shoal_testkit::Value;
use shoal_testkit::resp::Client;

use super::checker::{Break, History};
use crate::histories::nodes::PATIENCE;
use crate::messages::shapes::pipeline;

pub const NODES: usize = 3;

pub struct Stage {
    pub addrs: [SocketAddr; NODES],
    pub stop_consuming: AtomicBool,
    pub stop_writing: AtomicBool,
    pub stop_listening: AtomicBool,
    /// The node that is having a fault.
    victim: Mutex<Option<usize>>,
    began: Instant,
    numbers: AtomicU64,
    history: Mutex<History>,
}

impl Stage {
    pub fn new(addrs: [SocketAddr; NODES]) -> Stage {
        Stage {
            addrs,
            stop_consuming: AtomicBool::new(false),
            stop_writing: AtomicBool::new(false),
            stop_listening: AtomicBool::new(false),
            victim: Mutex::default(),
            began: Instant::now(),
            numbers: AtomicU64::new(0),
            history: Mutex::default(),
        }
    }

    pub fn now_us(&self) -> u64 {
        self.us_at(Instant::now())
    }

    pub fn us_at(&self, time: Instant) -> u64 {
        (time - self.began).as_micros() as u64
    }

    /// A number that is higher than all before.
    pub fn number(&self) -> u64 {
        self.numbers.fetch_add(1, Relaxed)
    }

    pub fn history(&self) -> MutexGuard<'_, History> {
        self.history.lock().expect("nobody panics")
    }

    pub fn victim(&self) -> MutexGuard<'_, Option<usize>> {
        self.victim.lock().expect("nobody panics")
    }

    /// A connection for the times between faults.
    pub fn observer(&self) -> Client {
        Client::connect(self.addrs[0]).expect("it runs")
    }

    /// `None` while the node is away.
    pub fn connect(&self, node: usize) -> Option<Connection<'_>> {
        let client = Client::connect(self.addrs[node]).ok()?;
        Some(Connection { stage: self, client, nodes: vec![node], is_listener: false, sent: String::new() })
    }

    /// A connection that is to get messages or invalidations.
    pub fn connect_listener(&self, node: usize) -> Option<Connection<'_>> {
        Some(Connection { is_listener: true, ..self.connect(node)? })
    }
}

/// Runs one `session` after the other until `stop` is set. A session returns `None` if its connection breaks.
pub fn repeat(stop: &AtomicBool, mut rng: Rng, mut session: impl FnMut(&mut Rng) -> Option<()>) {
    while !stop.load(Relaxed) {
        if session(&mut rng).is_none() {
            // Briefly, so that a restarted node has clients from its first moments.
            rest(&mut rng, 30);
        }
    }
}

pub fn rest(rng: &mut Rng, most_ms: u64) {
    std::thread::sleep(Duration::from_millis(rng.u64(..most_ms)));
}

/// Its methods return `None` if it has broken or got an error. It is of no use after that.
pub struct Connection<'s> {
    stage: &'s Stage,
    client: Client,
    /// Its own node, and any other whose fault may break it.
    nodes: Vec<usize>,
    is_listener: bool,
    /// The last pipeline, for reports.
    sent: String,
}

impl Connection<'_> {
    /// Allows it to break when another `node` has a fault.
    pub fn depend_on(&mut self, node: usize) {
        self.nodes.push(node);
    }

    pub fn send(&mut self, lines: &[impl AsRef<str>]) -> Option<()> {
        self.sent = Vec::from_iter(lines.iter().map(AsRef::as_ref)).join("; ");
        match self.client.send_raw(&pipeline(lines)) {
            Ok(()) => Some(()),
            Err(error) => self.broken(Some(error.to_string())),
        }
    }

    /// The next reply or push, if one comes within `time`.
    pub fn poll(&mut self, time: Duration) -> Option<Option<Value>> {
        match self.client.recv_within(time) {
            Ok(Some(reply)) if reply.is_error() || reply.items().iter().any(Value::is_error) => {
                self.broken(Some(reply.to_string()))
            }
            Ok(reply) => Some(reply),
            Err(error) => self.broken(Some(error.to_string())),
        }
    }

    pub fn receive(&mut self) -> Option<Value> {
        self.poll(PATIENCE)?.or_else(|| self.broken(None))
    }

    /// The last of the next `count` replies.
    pub fn last_of(&mut self, count: usize) -> Option<Value> {
        for _ in 1..count {
            self.receive()?;
        }
        self.receive()
    }

    pub fn ask(&mut self, line: &str) -> Option<Value> {
        self.send(&[line])?;
        self.receive()
    }

    fn broken<T>(&self, error: Option<String>) -> Option<T> {
        let Connection { stage, is_listener, .. } = *self;
        let broken = Break {
            nodes: self.nodes.clone(),
            is_listener,
            at_us: stage.now_us(),
            error,
            sent: self.sent.clone(),
        };
        stage.history().breaks.push(broken);
        None
    }
}
