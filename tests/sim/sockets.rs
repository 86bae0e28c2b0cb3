//! The clients' ends of their connections: they write requests, and read replies and pushes.

use crate::world::{Then, World};
use shoal::internals::node::simulated::ProgramEnd;
use shoal_protocol::resp::OwnedArgs;
use shoal_testkit::{Value, value};
use std::cell::RefCell;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

/// The outcome of a request for a client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Said {
    Reply(Vec<u8>),
    /// The request may or may not have been executed.
    Unknown,
    /// The request was not executed.
    Nobody,
}

/// A connection, which opens with its first request. It closes when its client drops it.
pub type Socket = Rc<RefCell<Connection>>;

#[derive(Default)]
pub struct Connection {
    db: usize,
    end: Option<ProgramEnd>,
    input: Vec<u8>,
    pipeline: Option<Pipeline>,
    /// When its last pipeline has reached the node.
    pub arrived: u64,
    /// How many replies have arrived.
    pub replies: usize,
    /// The pushes that its client has not taken, each with the number of replies before it.
    pub pushes: Vec<(usize, Value)>,
    /// Whether the node has closed it.
    pub is_closed: bool,
}

/// Requests that are not all answered.
struct Pipeline {
    sent: u64,
    len: usize,
    replies: Vec<Said>,
    then: Then<Vec<Said>>,
}

/// The open connections of a process.
#[derive(Default)]
pub struct Sockets(Vec<Socket>);

impl Sockets {
    /// When the oldest unanswered request has arrived.
    pub fn waiting_since(&self) -> Option<u64> {
        self.0.iter().filter_map(|socket| Some(socket.borrow().pipeline.as_ref()?.sent)).min()
    }
}

/// Sends one `command` on a new connection. Call this in a task of node `at`.
pub fn execute(
    w: &mut World,
    at: usize,
    db: usize,
    command: OwnedArgs,
    then: impl FnOnce(&mut World, Said) + 'static,
) {
    let socket = Rc::new(RefCell::new(Connection { db, ..Connection::default() }));
    send(w, at, &socket, &[command], |w, mut replies| then(w, replies.remove(0)));
}

/// Sends a pipeline, and passes on the outcome of each command unless the process ends. Call this in a task of node `at`.
pub fn send(
    w: &mut World,
    at: usize,
    socket: &Socket,
    commands: &[OwnedArgs],
    then: impl FnOnce(&mut World, Vec<Said>) + 'static,
) {
    let len = commands.len();
    if socket.borrow().is_closed {
        return then(w, vec![Said::Nobody; len]);
    }
    let process = &mut w.nodes[at].process;
    let connection = &mut *socket.borrow_mut();
    let end = connection.end.get_or_insert_with(|| {
        process.sockets.0.push(Rc::clone(socket));
        process.with_worker(|worker| worker.connect(connection.db))
    });
    let mut bytes = Vec::new();
    for command in commands {
        command.as_args().write_request(&mut bytes);
    }
    end.send(bytes);
    connection.arrived = w.now;
    assert!(connection.pipeline.is_none(), "a client waits for its replies");
    connection.pipeline = Some(Pipeline { sent: w.now, len, replies: Vec::new(), then: Box::new(then) });
}

/// Reads what node `at` has written to its clients.
pub fn collect(w: &mut World, at: usize) {
    let (mut answered, mut heard) = (Vec::new(), Vec::new());
    w.nodes[at].process.sockets.0.retain(|socket| {
        let connection = &mut *socket.borrow_mut();
        let known = connection.pushes.len();
        connection.read();
        heard.extend(connection.pushes[known..].iter().map(|(_, push)| push.clone()));
        answered.extend(
            connection
                .pipeline
                .take_if(|pipeline| connection.is_closed || pipeline.replies.len() == pipeline.len),
        );
        !connection.is_closed && (connection.pipeline.is_some() || Rc::strong_count(socket) > 1)
    });
    if w.nodes[at].is_gateway() {
        let replies = answered.iter().flat_map(|pipeline| &pipeline.replies);
        w.gateway_counts.replies += replies.filter(|said| matches!(said, Said::Reply(_))).count() as u64;
        w.gateway_counts.pushes += heard.len() as u64;
    }
    heard.iter().for_each(|push| w.note(|| format!("a client of n{at} hears {push}")));
    for Pipeline { len, mut replies, then, .. } in answered {
        replies.resize(len, Said::Unknown);
        then(w, replies);
    }
}

impl Connection {
    fn read(&mut self) {
        let end = self.end.as_ref().expect("it is open");
        while !self.is_closed
            && let Poll::Ready(read) = end.poll_receive(&Context::from_waker(Waker::noop()), &mut self.input)
        {
            self.is_closed = read.is_err();
        }
        while let Some((value, len)) = value::decode(&self.input).expect("the node speaks RESP") {
            let reply = Vec::from_iter(self.input.drain(..len));
            if reply.starts_with(b">")
                && !value.items()[0].text().is_some_and(|kind| kind.ends_with(b"subscribe"))
            {
                self.pushes.push((self.replies, value));
                continue;
            }
            let pipeline = self.pipeline.as_mut().filter(|pipeline| pipeline.replies.len() < pipeline.len);
            let Some(pipeline) = pipeline else { panic!("nobody has asked for {value}") };
            self.replies += 1;
            pipeline.replies.push(if reply.starts_with(b"-UNKNOWN") {
                Said::Unknown
            } else if reply.starts_with(b"-CLUSTERDOWN") {
                Said::Nobody
            } else {
                Said::Reply(reply)
            });
        }
    }
}

impl std::fmt::Display for Said {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Said::Reply(reply) => reply.escape_ascii().fmt(out),
            other => write!(out, "{other:?}"),
        }
    }
}
