//! Connections that record how they break, and the rule for when they may.
//!
//! Every request gets a reply unless its connection is closed. Only a fault that the test has caused at a client's own node
//! explains an error or a closed connection: the clients of other nodes notice nothing but a delay. It explains only the
//! errors of an outage, and only on connections that were opened before the cluster was whole again.

use std::fmt;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use shoal_testkit::Value;
use shoal_testkit::resp::Client;

use super::nodes::{Fault, PATIENCE};
use crate::applications::messages::shapes::pipeline;

/// How long a node may take after a pause to reach the others again.
pub const RETURN_US: u64 = 1_000_000;

/// The faults and the broken connections of a run, in their order. Times count from its start.
#[derive(Debug)]
pub struct Timeline {
    began: Instant,
    pub incidents: Mutex<Vec<Incident>>,
    breaks: Mutex<Vec<Break>>,
    /// When the cluster was whole after the last fault; `u64::MAX` until then.
    whole_us: Mutex<u64>,
    /// Whether the clients use gateways. No fault explains a break then.
    pub has_gateways: bool,
}

#[derive(Clone, Debug)]
pub struct Incident {
    pub fault: Fault,
    pub node: usize,
    pub began_us: u64,
    /// When the process had got its signal, or the network was cut.
    pub struck_us: u64,
    /// When the node ran again; `u64::MAX` until then.
    pub ended_us: u64,
}

#[derive(Clone, Debug)]
pub struct Break {
    pub cause: Cause,
    /// Its nodes, its time and its last pipeline.
    pub details: String,
    pub has_lost_its_node: bool,
    is_explained: bool,
}

#[derive(Clone, PartialEq, Debug)]
pub enum Cause {
    NoReply,
    Closed(std::io::ErrorKind),
    Error(String),
}

impl Cause {
    /// Whether a node that has lost its lease can cause it.
    pub fn may_follow_a_stall(&self) -> bool {
        match self {
            Cause::NoReply => false,
            Cause::Closed(_) => true,
            Cause::Error(_) => self.is_error("UNKNOWN ") || self.is_error("CLUSTERDOWN "),
        }
    }

    /// Whether a fault can cause it, given whether that ends a process.
    fn may_follow_a_fault(&self, ends_process: bool) -> bool {
        self.may_follow_a_stall()
            || ends_process && self.is_error("LOADING ")
            // The target of `CLIENT TRACKING ON REDIRECT` has gone with its node, or was closed as a listener.
            || self.is_error("ERR The client ID you want redirect to does not exist")
    }

    /// Whether it is an error other than UNKNOWN.
    pub fn is_refusal(&self) -> bool {
        matches!(self, Cause::Error(_)) && !self.is_error("UNKNOWN ")
    }

    /// Whether it is an error that begins with `start`, or an EXEC that was refused for such an error.
    fn is_error(&self, start: &str) -> bool {
        let Cause::Error(reply) = self else { return false };
        let text = reply.trim_start_matches('-');
        text.trim_start_matches("EXECABORT Transaction discarded because of: ").starts_with(start)
    }
}

impl Timeline {
    pub(super) fn new() -> Timeline {
        Timeline {
            began: Instant::now(),
            incidents: Mutex::default(),
            breaks: Mutex::default(),
            whole_us: Mutex::default(),
            has_gateways: false,
        }
    }

    pub fn now_us(&self) -> u64 {
        self.began.elapsed().as_micros() as u64
    }

    /// Announces a fault, before it is caused.
    pub fn begin(&self, fault: Fault, node: usize) {
        let began_us = self.now_us();
        *self.whole_us.lock() = u64::MAX;
        self.incidents.lock().push(Incident {
            fault,
            node,
            began_us,
            struck_us: began_us,
            ended_us: u64::MAX,
        });
    }

    /// Records that the node of the last fault has got its signal.
    pub fn strike(&self) {
        self.incidents.lock().last_mut().expect("it has begun").struck_us = self.now_us();
    }

    /// Records that the last fault is over.
    pub fn end(&self) {
        self.incidents.lock().last_mut().expect("it has begun").ended_us = self.now_us();
    }

    /// Records that the cluster is whole after the last fault.
    pub fn recover(&self) {
        let last = self.incidents.lock().last().cloned().expect("it has begun");
        // After a pause of about one lease, the cluster may look whole before it has acted on the lapse.
        let returned_us =
            if last.fault == Fault::Pause { last.ended_us.saturating_add(RETURN_US) } else { 0 };
        *self.whole_us.lock() = self.now_us().max(returned_us);
    }

    /// Lets no fault explain these of the breaks so far, for a workload with a stricter rule.
    pub fn forbid(&self, is_forbidden: impl Fn(&Break) -> bool) {
        for broken in self.breaks.lock().iter_mut() {
            if is_forbidden(broken) {
                broken.is_explained = false;
            }
        }
    }

    pub fn has_fault(&self, node: usize) -> bool {
        !self.has_gateways
            && self.incidents.lock().iter().any(|it| it.node == node && it.ended_us == u64::MAX)
    }

    pub fn unexplained_breaks(&self) -> Vec<Break> {
        self.breaks.lock().iter().filter(|it| !it.is_explained).cloned().collect()
    }

    /// Whether the last fault may break a `connection` in this way.
    fn may_break(&self, connection: &Connection, cause: &Cause) -> bool {
        let Connection { nodes, is_listener, opened_us, .. } = connection;
        if self.has_gateways || *opened_us >= *self.whole_us.lock() {
            return false;
        }
        self.incidents.lock().last().is_some_and(|last| {
            let is_own = nodes.contains(&last.node)
                && !matches!(last.fault, Fault::Move | Fault::Drain | Fault::Throttle);
            // Nobody can tell what a silent node has yet to send, so the others may close their listeners.
            let is_affected =
                is_own || *is_listener && (last.fault.is_absence() || last.fault == Fault::Hang);
            is_affected && cause.may_follow_a_fault(last.fault.ends_process())
        })
    }
}

impl fmt::Display for Timeline {
    fn fmt(&self, out: &mut fmt::Formatter) -> fmt::Result {
        for Incident { fault, node, began_us, .. } in self.incidents.lock().iter() {
            write!(out, "{fault:?} {node} at {began_us}, ")?;
        }
        write!(out, "{} broken connections", self.breaks.lock().len())
    }
}

/// Its methods return `None` if it has broken or got an error. It is of no use after that.
pub struct Connection<'t> {
    timeline: &'t Timeline,
    client: Client,
    opened_us: u64,
    /// Its own node, and any other whose fault may break it.
    nodes: Vec<usize>,
    is_listener: bool,
    is_accepted: fn(&Value) -> bool,
    /// The last pipeline, for reports.
    sent: Vec<u8>,
}

impl<'t> Connection<'t> {
    pub(super) fn open(timeline: &'t Timeline, node: usize, addr: SocketAddr) -> Option<Self> {
        Some(Connection {
            timeline,
            opened_us: timeline.now_us(),
            client: Client::connect(addr).ok()?,
            nodes: vec![node],
            is_listener: false,
            is_accepted: |_| false,
            sent: Vec::new(),
        })
    }

    /// Marks it as one that gets messages or invalidations.
    pub fn listening(self) -> Self {
        Connection { is_listener: true, ..self }
    }

    /// Has it return these errors as replies, for the workload to judge.
    pub fn accepting(self, is_accepted: fn(&Value) -> bool) -> Self {
        Connection { is_accepted, ..self }
    }

    /// Allows it to break when another `node` has a fault.
    pub fn depend_on(&mut self, node: usize) {
        self.nodes.push(node);
    }

    /// Whether the test has ended the process that it leads to, or is about to.
    fn has_lost_its_node(&self) -> bool {
        let is_since = |it: &Incident| it.node == self.nodes[0] && it.ended_us >= self.opened_us;
        !self.timeline.has_gateways
            && self.timeline.incidents.lock().iter().any(|it| it.fault.ends_process() && is_since(it))
    }

    pub fn send(&mut self, lines: &[impl AsRef<str>]) -> Option<()> {
        self.send_raw(pipeline(lines))
    }

    pub fn send_raw(&mut self, bytes: Vec<u8>) -> Option<()> {
        self.sent = bytes;
        self.client.send_raw(&self.sent).map_or_else(|error| self.broken(Cause::Closed(error.kind())), Some)
    }

    /// The next reply or push, if one comes within `time`.
    pub fn poll(&mut self, time: Duration) -> Option<Option<Value>> {
        let is_failure = |reply: &Value| reply.is_error() && !(self.is_accepted)(reply);
        match self.client.recv_within(time) {
            Ok(Some(reply)) => {
                let failure = reply.items().iter().chain([&reply]).find(|part| is_failure(part));
                let cause = failure.map(|error| Cause::Error(error.to_string()));
                match cause {
                    Some(cause) => self.broken(cause),
                    None => Some(Some(reply)),
                }
            }
            Ok(None) => Some(None),
            Err(error) => self.broken(Cause::Closed(error.kind())),
        }
    }

    pub fn receive(&mut self) -> Option<Value> {
        self.poll(PATIENCE)?.or_else(|| self.broken(Cause::NoReply))
    }

    /// The last of the next `count` replies.
    pub fn last_of(&mut self, count: usize) -> Option<Value> {
        for _ in 1..count {
            self.receive()?;
        }
        self.receive()
    }

    pub fn round_trip(&mut self, line: &str) -> Option<Value> {
        self.send(&[line])?;
        self.receive()
    }

    fn broken<T>(&self, cause: Cause) -> Option<T> {
        self.record(cause);
        None
    }

    /// Records a failure, and whether a fault explains it.
    pub fn record(&self, cause: Cause) {
        let Connection { timeline, nodes, sent, .. } = self;
        let has_lost_its_node = self.has_lost_its_node();
        let is_explained =
            has_lost_its_node && cause.may_follow_a_fault(true) || timeline.may_break(self, &cause);
        let details = format!("nodes {nodes:?} at {}: {}", timeline.now_us(), String::from_utf8_lossy(sent));
        timeline.breaks.lock().push(Break { cause, details, has_lost_its_node, is_explained });
    }
}

#[test]
fn only_a_fault_of_its_own_node_explains_a_break() {
    let server = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    let closed = Cause::Closed(std::io::ErrorKind::UnexpectedEof);
    let [unknown, loading, no_script] =
        ["-UNKNOWN x", "-LOADING x", "-NOSCRIPT x"].map(|text| Cause::Error(text.into()));
    for (fault, node, is_listener, cause, is_explained) in [
        (Fault::Stop, 0, true, &closed, true),
        (Fault::Kill, 0, false, &closed, true),
        (Fault::Kill, 0, false, &Cause::NoReply, false),
        (Fault::Kill, 0, false, &no_script, false),
        (Fault::Kill, 0, false, &loading, true),
        (Fault::Pause, 0, false, &loading, false),
        (Fault::Pause, 0, false, &unknown, true),
        (Fault::Drain, 0, false, &closed, false),
        (Fault::Throttle, 0, true, &closed, false),
        (Fault::Reject, 0, false, &unknown, true),
        (Fault::Reject, 1, false, &unknown, false),
        (Fault::Stop, 1, true, &closed, false),
        (Fault::Kill, 1, true, &closed, false),
        (Fault::Pause, 1, true, &closed, true),
        (Fault::Pause, 1, false, &closed, false),
    ] {
        let timeline = Timeline::new();
        let connection = Connection::open(&timeline, 0, server.local_addr().unwrap()).expect("it listens");
        let connection = Connection { is_listener, ..connection };
        connection.record(cause.clone());
        timeline.begin(fault, node);
        connection.record(cause.clone());
        let explained = Vec::from_iter(timeline.breaks.lock().iter().map(|it| it.is_explained));
        assert_eq!(explained, [false, is_explained], "{fault:?} {node} {cause:?}");
    }
}

#[test]
fn no_fault_explains_a_break_of_a_connection_to_the_recovered_cluster() {
    let server = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    let timeline = Timeline::new();
    let open = || Connection::open(&timeline, 0, server.local_addr().unwrap()).expect("it listens");
    timeline.begin(Fault::Isolate, 0);
    let early = open();
    timeline.end();
    timeline.recover();
    for (connection, unexplained) in [(early, 0), (open(), 1)] {
        connection.record(Cause::Closed(std::io::ErrorKind::UnexpectedEof));
        assert_eq!(timeline.unexplained_breaks().len(), unexplained);
    }
}
