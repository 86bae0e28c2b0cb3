//! Carries the bytes of real links over the simulated network. `taps.rs` sees each frame on its way.

use crate::consensus::place;
use crate::network::{self, CONNECT, ConnId};
use crate::taps::{self, Tap};
use crate::world::World;
use crate::{gateways, node};
use bytes::{Bytes, BytesMut};
use shoal::internals::cluster::link::{Connection, Frame, LinkError, Peer, VERSIONS, frame};
use shoal::internals::cluster::metadata::NodeId;
use shoal::internals::worker::Dial;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use tokio::io::{AsyncReadExt, AsyncWrite, DuplexStream, duplex};
use tokio::sync::oneshot;

/// The greeting of a link that belongs to no worker. Only the others are greeted in return.
const NO_WORKER: [u8; 2] = [0xff; 2];

/// What travels on a link.
pub enum Packet {
    /// The bytes before its first frame.
    Greeting(Bytes),
    Frames(Vec<Frame>),
    /// The sender has closed it.
    End,
}

/// What a link is for.
#[derive(Clone, Copy)]
pub enum Purpose {
    Data,
    /// A gateway's reports, and a member's questions. It has no greeting.
    Control,
}

/// A task's request for a connection to a node.
struct Call {
    node: NodeId,
    purpose: Purpose,
    /// What stands for the calling process in place of its incarnation.
    token: Option<u64>,
    result: oneshot::Sender<Result<Connection, LinkError>>,
}

/// The links of a process.
#[derive(Default)]
pub struct Links {
    calls: Rc<RefCell<Vec<Call>>>,
    ends: BTreeMap<ConnId, End>,
}

/// The network's side of a node's socket.
struct End {
    stream: DuplexStream,
    /// What the node has written, and is not sent yet.
    output: BytesMut,
    /// The length of the greeting that it has yet to write.
    greeting: usize,
    tap: Tap,
}

impl Links {
    pub fn dial(&self, purpose: Purpose) -> Dial {
        let calls = Rc::clone(&self.calls);
        Box::new(move |node, token| {
            let (result, receiver) = oneshot::channel();
            calls.borrow_mut().push(Call { node, purpose, token, result });
            Box::pin(async { receiver.await.expect("a living process gets a result") })
        })
    }

    pub fn tap(&mut self, conn: ConnId) -> Option<&mut Tap> {
        Some(&mut self.ends.get_mut(&conn)?.tap)
    }
}

/// Opens the connections that node `at` has asked for, and sends what it has written.
pub fn collect(w: &mut World, at: usize) {
    for call in w.nodes[at].process.links.calls.take() {
        connect(w, at, call);
    }
    let mut written = Vec::new();
    for (conn, end) in &mut w.nodes[at].process.links.ends {
        end.read(|packet| written.push((*conn, packet)));
    }
    for (conn, mut packet) in written {
        match &mut packet {
            Packet::Frames(frames) => frames.iter().for_each(|frame| taps::leaves(w, at, conn, frame)),
            Packet::End => drop(w.nodes[at].process.links.ends.remove(&conn)),
            Packet::Greeting(_) => {}
        }
        // In a new task, so that a fault which the tap has caused comes first.
        w.on_node(at, 0, move |w| send(w, at, conn, packet));
    }
}

fn connect(w: &mut World, at: usize, Call { node, purpose, token, result }: Call) {
    let to = place(node);
    network::connect(w, at, to, CONNECT, move |w, conn| {
        let connection = match conn {
            Some(conn) => {
                let mut accepted = open_end(w, to, at, conn, purpose, false);
                accepted.peer.incarnation = token.unwrap_or(accepted.peer.incarnation);
                w.on_node(to, 0, move |w| match purpose {
                    Purpose::Data => w.nodes[to].process.with_worker(|worker| worker.accept(accepted)),
                    Purpose::Control => gateways::accept(w, to, accepted),
                });
                Ok(open_end(w, at, to, conn, purpose, true))
            }
            None if network::refuses(w, at, to) => Err(LinkError::Io(ErrorKind::ConnectionRefused.into())),
            None => Err(LinkError::Timeout),
        };
        // If the task has given up, this closes the connection.
        drop(result.send(connection));
    });
}

fn open_end(
    w: &mut World,
    at: usize,
    other: usize,
    conn: ConnId,
    purpose: Purpose,
    is_opener: bool,
) -> Connection {
    let (stream, of_node) = duplex(usize::MAX);
    let greeting = match purpose {
        Purpose::Data if is_opener => NO_WORKER.len(),
        Purpose::Data => 1,
        Purpose::Control => 0,
    };
    let end = End { stream, output: BytesMut::new(), greeting, tap: Tap::default() };
    w.nodes[at].process.links.ends.insert(conn, end);
    let other = &w.nodes[other];
    let peer =
        Peer { cluster: node::CLUSTER, node: other.id, incarnation: other.incarnation, version: VERSIONS.1 };
    Connection::in_memory(of_node, peer, conn as u64, is_opener)
}

/// Sends a `packet`, now and then in two halves, so that a link may break within a batch.
fn send(w: &mut World, at: usize, conn: ConnId, mut packet: Packet) {
    if let Packet::Frames(frames) = &mut packet
        && frames.len() > 1
        && w.chance(30)
    {
        let first = frames.drain(..w.rng.usize(1..frames.len())).collect();
        network::transmit(w, conn, at, Packet::Frames(first));
    }
    network::transmit(w, conn, at, packet);
}

/// Gives node `at` a `packet` that has arrived.
pub fn receive(w: &mut World, at: usize, conn: ConnId, packet: Packet) {
    let Some(end) = w.nodes[at].process.links.ends.get_mut(&conn) else { return };
    match packet {
        Packet::Greeting(bytes) => {
            if *bytes == NO_WORKER {
                end.greeting = 0;
            }
            end.write(&bytes);
        }
        Packet::Frames(frames) => {
            let frames =
                Vec::from_iter(frames.into_iter().flat_map(|frame| taps::arrives(w, at, conn, frame)));
            // In a new task, so that a fault which the tap has caused comes first.
            w.on_node(at, 0, move |w| write(w, at, conn, &frames));
        }
        Packet::End => network::break_off(w, conn),
    }
}

/// Puts `frames` into the socket of node `at`, unless that is closed.
pub fn write(w: &mut World, at: usize, conn: ConnId, frames: &[Frame]) {
    let mut bytes = Vec::new();
    for Frame { kind, id, payload } in frames {
        frame::append(&mut bytes, *kind, *id, |out| out.extend_from_slice(payload)).expect("it was sent");
    }
    if let Some(end) = w.nodes[at].process.links.ends.get_mut(&conn) {
        end.write(&bytes);
    }
}

/// Lets node `at` notice that a connection is broken.
pub fn close(w: &mut World, at: usize, conn: ConnId) {
    let last = taps::ends(w, at, conn);
    write(w, at, conn, &last);
    w.nodes[at].process.links.ends.remove(&conn);
}

impl End {
    fn read(&mut self, mut found: impl FnMut(Packet)) {
        let task = &mut Context::from_waker(Waker::noop());
        let mut is_closed = false;
        while !is_closed && let Poll::Ready(read) = pin!(self.stream.read_buf(&mut self.output)).poll(task) {
            is_closed = read.expect("memory can be read") == 0;
        }
        if (1..=self.output.len()).contains(&self.greeting) {
            found(Packet::Greeting(self.output.split_to(std::mem::take(&mut self.greeting)).freeze()));
        }
        if !self.output.is_empty() {
            found(Packet::Frames(
                std::iter::from_fn(|| frame::take(&mut self.output).expect("a frame")).collect(),
            ));
        }
        if is_closed {
            found(Packet::End);
        }
    }

    fn write(&mut self, bytes: &[u8]) {
        // It takes everything, unless the node has just closed its end.
        let _ = Pin::new(&mut self.stream).poll_write(&mut Context::from_waker(Waker::noop()), bytes);
    }
}
