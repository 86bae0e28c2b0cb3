//! The receiving side of data links: admits them, and passes each frame to the part that deals with it.
//!
//! A link stays on one worker.

use super::jobs::{Job, Jobs};
use crate::broadcast::{awaited, gathering, load, settings, subscriptions, survey, uplink};
use crate::cluster::gateways::is_gateway;
use crate::cluster::link::{self, Bundle, Frame, Handler, Link, Sender};
use crate::cluster::metadata::NodeId;
use crate::cluster::recovery;
use crate::replication::receiver::Applier;
use crate::replication::{eviction, wait, wait_logged};
use crate::routing::header::RequestHeader;
use crate::routing::network;
use crate::routing::peer::{Peer, bundled, guests, large};
use crate::state::State;
use crate::state::cluster::awaited::Linked;
use crate::state::cluster::busy;
use crate::state::pubsub::neighbour::Opener;
use crate::state::transaction::{Ask, encode};
use crate::transport::clones::is_clone;
use crate::transport::data::{NOT_UNDERSTOOD, kind, read_worker, stays_down};
use crate::transport::{Purpose, accept, admit, log_refused_link};
use crate::worker::Worker;
use crate::worker::tasks::spawn_local;
use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::sync::mpsc::UnboundedSender;

/// Admits a data link that a peer has opened, and has the worker that it is meant for serve it.
pub(crate) async fn receive(
    worker: Rc<Worker>,
    jobs: Arc<Jobs>,
    stream: std::net::TcpStream,
    is_relayed: bool,
) {
    let Ok(stream) = TcpStream::from_std(stream) else { return };
    let Ok(from) = stream.peer_addr() else { return };
    let mut connection = match admit(&worker.state, stream, is_relayed).await {
        Ok(connection) => connection,
        Err(error) => return log_refused_link(&worker.state, from, &error),
    };
    let (map, peer) = (worker.state.cluster.map(), connection.peer);
    if recovery::is_expelled(&map, peer.node)
        || is_clone(&worker.state, &map, peer.node, peer.incarnation).await
    {
        // It is told why on its control link.
        return;
    }
    match read_worker(&worker.state, &mut connection).await {
        // Most gateways have one worker, and must not all meet this node's first.
        Ok(Some(opener)) if is_gateway(peer.node) => jobs.hand_out(Job::Link { connection, opener }),
        Ok(Some(opener)) => jobs.give(opener, Job::Link { connection, opener }),
        Ok(None) => worker.serve_link(accept(&worker.state, connection, Purpose::Data)),
        Err(why) => tracing::debug!("a link from {from} has ended at its start: {why}"),
    }
}

/// Serves a data link until it ends.
pub(crate) fn serve(worker: Rc<Worker>, link: Link) {
    let node = link.peer().node;
    let peer = Rc::new(RefCell::new(Peer::new(Rc::clone(&worker), node)));
    let applier = Rc::new(Applier::new(Rc::clone(&worker), node));
    let linked = Rc::new(worker.state.cluster.awaited.link(link.peer().incarnation));
    spawn_local(end_if_frozen(Rc::clone(&worker), node, link.sender()));
    let receiver =
        Receiver { worker, node, peer: Rc::clone(&peer), applier, linked: Rc::clone(&linked), uplink: None };
    spawn_local(async move {
        let end = link.run_with(receiver).await;
        tracing::debug!("a link with node {node:016x} has ended: {end}");
        peer.borrow_mut().leave();
        drop(linked);
    });
}

/// Closes a link whose `node` stays down. A frozen process keeps its connections, and on waking would send the requests that it
/// was about to forward. They could undo what their clients have written since.
async fn end_if_frozen(worker: Rc<Worker>, node: NodeId, sender: Sender) {
    tokio::select! {
        biased;
        _ = sender.ended() => {}
        () = stays_down(&worker, node) => sender.close(),
    }
}

/// Passes each frame of a data link to the part that deals with it.
struct Receiver {
    worker: Rc<Worker>,
    node: NodeId,
    peer: Rc<RefCell<Peer>>,
    applier: Rc<Applier>,
    linked: Rc<Linked>,
    /// Takes the frames of the other node's uplink, once there has been one.
    uplink: Option<UnboundedSender<Frame>>,
}

impl Handler for Receiver {
    fn handle_bundle(&mut self, sender: &Sender, bundle: &mut Bundle) {
        bundled::take(&self.peer, sender, bundle);
    }

    fn handle(&mut self, sender: &Sender, frame: Frame) {
        match frame.kind {
            kind::REPLICATION => Applier::take(&self.applier, sender, frame),
            kind::KEY_COUNTS => crate::broadcast::key_counts::learn(&self.worker.state, &frame.payload),
            kind::IMPORT => crate::broadcast::import::learn(&self.worker.state, &frame.payload),
            kind::LOAD => load::learn(&self.worker.state, self.node, &frame.payload),
            kind::DEMAND => gathering::learn(&self.worker.state, &frame.payload),
            kind::AWAITED => awaited::learn(&self.worker.state, &frame.payload),
            kind::NOTICES => subscriptions::take(&self.worker.state, sender, &frame, Opener::Neighbour),
            kind::UPLINK => {
                let begin = || uplink::receive(Rc::clone(&self.worker), sender.clone());
                // The task ends only after it has closed the link.
                let _ = self.uplink.get_or_insert_with(begin).send(frame);
            }
            kind::SURVEY => {
                spawn_local(survey::asked(Rc::clone(&self.worker), sender.clone(), frame));
            }
            kind::MAP => crate::broadcast::map::lend(&self.worker.state, sender, &frame),
            kind::HINT => sender.as_chatter(|| keep(&self.worker.state, self.node, sender, &frame)),
            // These must not queue behind requests that wait for what they may release.
            kind::TWO_PHASE => {
                let linked = Rc::clone(&self.linked);
                self.worker.tasks.spawn(take_part(Rc::clone(&self.worker), sender.clone(), frame, linked));
            }
            kind::GUEST => guests::take(&self.peer, sender, frame),
            kind::PULL => {
                let state = Arc::clone(&self.worker.state);
                spawn_local(crate::export::pull::answer(state, sender.clone(), frame));
            }
            kind::SNAPSHOT => {
                let state = Arc::clone(&self.worker.state);
                spawn_local(crate::persistence::session::answer(state, sender.clone(), frame));
            }
            kind::FORWARD if RequestHeader::is_alone(&frame.payload) => {
                spawn_local(large::take(Rc::clone(&self.peer), sender.clone(), frame));
            }
            kind::FORWARD => Peer::take(&self.peer, sender, frame),
            kind::CANCEL if let ([flag, client], []) = frame.payload.as_chunks() => {
                self.peer.borrow_mut().abandon(u64::from_le_bytes(*client), u64::from_le_bytes(*flag) == 1);
            }
            kind::SETTLED => settings::tell_settled(&self.worker, sender, &frame),
            kind::COUNT | kind::SYNC_LOG => {
                spawn_local(count_copies(Arc::clone(&self.worker.state), sender.clone(), frame));
            }
            kind::EVICT => {
                spawn_local(eviction::relieve(Rc::clone(&self.worker), self.node, frame.payload.to_vec()));
            }
            other => sender.refuse(frame.id, &format!("unknown kind of request: {other}")),
        }
    }

    fn is_urgent(&self, kind: u8) -> bool {
        matches!(kind, kind::REPLICATION | kind::HINT | kind::AWAITED | kind::DEMAND)
    }

    fn excuses(&self, overdue: Duration) -> bool {
        let cluster = &self.worker.state.cluster;
        overdue < busy::PATIENCE && cluster.is_busy(self.node, cluster.now_ns())
    }

    fn is_replaced(&self, peer: &link::Peer) -> bool {
        let map = self.worker.state.cluster.map();
        map.members.get(&peer.node).is_some_and(|member| member.incarnation != peer.incarnation)
    }

    fn end(&mut self, sender: &Sender) {
        self.peer.borrow_mut().end_batch(sender);
    }
}

/// Keeps what another node's replica does not acknowledge: see `state/replication/hints.rs`.
fn keep(state: &State, node: NodeId, sender: &Sender, frame: &Frame) {
    let cluster = &state.cluster;
    if state.hints.take(node, &frame.payload, &cluster.map(), cluster.now_ns()) {
        sender.reply(frame.id, &[]);
    } else {
        sender.refuse(frame.id, "not kept");
    }
}

/// Handles a message of a distributed transaction, which may outlast its link.
async fn take_part(worker: Rc<Worker>, sender: Sender, frame: Frame, _linked: Rc<Linked>) {
    match postcard::from_bytes(&frame.payload) {
        Ok(ask) => {
            let is_periodic = matches!(ask, Ask::Renew(_));
            let answer = network::answer(&worker, &sender, ask).await;
            let reply = || {
                sender.reply_from(frame.id, std::io::Cursor::new(crate::memory::aside(|| encode(&answer))))
            };
            if is_periodic { sender.as_chatter(reply) } else { reply() }
        }
        Err(_) => sender.refuse(frame.id, NOT_UNDERSTOOD),
    }
}

/// Answers another node's part of WAIT or WAITAOF.
async fn count_copies(state: Arc<State>, sender: Sender, frame: Frame) {
    if frame.kind == kind::SYNC_LOG {
        sender.reply(frame.id, &wait_logged::asked(&state, &frame.payload).await);
    } else {
        sender.reply(frame.id, &wait::asked(&state, &frame.payload).await);
    }
}
