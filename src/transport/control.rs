//! Control links between nodes: opened when first needed, kept, and watched for their end.
//!
//! A node is identified by its name, never by its address alone, at which another node may listen by now.

mod paced;

use super::{HANDSHAKE_TIMEOUT, Purpose, connect, time_for_attempts};
use crate::cluster::consensus;
use crate::cluster::gateways::is_gateway;
use crate::cluster::link::{CLONED, CallError, Frame, Link, LinkError, Peer, Sender, Tls, Wire};
use crate::cluster::metadata::{Member, NodeId};
use crate::cluster::recovery::EXPELLED;
use crate::config::id;
use crate::state::State;
use crate::transport;
use paced::{Assembly, PART, Parts};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, timeout};

/// Maximum length of an answer to CLUSTER NODES that a joining node reads.
const NODES_MAX: u64 = 1 << 20;

/// Events from control links, in order of arrival.
pub(crate) enum Incoming {
    /// A request from another node; the answer goes to this sender.
    Asked(Sender, Frame),
    /// The last link with this node was closed by its process, or has ended in any way if it is a gateway.
    Gone(NodeId),
}

/// An address, and the node that is meant to listen there; `None` for any.
type Place = (String, Option<NodeId>);

/// A link, or why there is none; `None` while it is being opened.
type Opening = watch::Receiver<Option<Result<Sender, Arc<LinkError>>>>;

/// The control links of this node.
#[derive(Clone)]
pub(crate) struct ControlLinks {
    state: Arc<State>,
    /// The links that this node has opened.
    links: Arc<Mutex<HashMap<Place, Opening>>>,
    incoming: UnboundedSender<Incoming>,
    /// All open links with each node, whichever side opened them.
    open: Arc<Mutex<HashMap<NodeId, Vec<Sender>>>>,
    ended: Arc<Notify>,
}

impl ControlLinks {
    /// Creates the set of links, and the receiver of their events.
    pub(crate) fn new(state: Arc<State>) -> (ControlLinks, UnboundedReceiver<Incoming>) {
        let (incoming, came) = unbounded_channel();
        (
            ControlLinks {
                state,
                links: Arc::default(),
                incoming,
                open: Arc::default(),
                ended: Arc::default(),
            },
            came,
        )
    }

    /// The processes with which a link is open, whichever side opened it. Gateways do not count.
    pub(crate) fn peers(&self) -> Vec<Peer> {
        let open = self.open.lock();
        open.iter()
            .filter(|(node, _)| !is_gateway(**node))
            .flat_map(|(_, links)| links)
            .map(|link| *link.peer())
            .collect()
    }

    /// Whether the last connection to `member` was refused, or another node has taken it. Mostly its process has ended, but a
    /// firewall may refuse too. So no data may be given up for this.
    pub(crate) fn refuses(&self, member: &Member) -> bool {
        match self.last_error(member).as_deref() {
            Some(LinkError::Io(error)) => error.kind() == io::ErrorKind::ConnectionRefused,
            Some(LinkError::OtherNode { .. }) => true,
            _ => false,
        }
    }

    /// Ready once a link with another member has ended, in any way. Only one task may wait for this.
    pub(crate) async fn any_ended(&self) {
        self.ended.notified().await;
    }

    fn last_error(&self, member: &Member) -> Option<Arc<LinkError>> {
        let links = self.links.lock();
        let last = links.get(&(member.cluster_address(), Some(member.id)))?.borrow();
        last.as_ref()?.as_ref().err().cloned()
    }

    /// A link that a process of `node` has opened, if the cluster does not know that process yet: it may run at
    /// another address than its predecessor.
    fn link_of_newcomer(&self, node: NodeId) -> Option<Sender> {
        let known = self.state.cluster.map().members.get(&node).map(|member| member.incarnation);
        // Links of a process that has died may seem open for a while.
        let open = self.open.lock();
        let latest = open.get(&node)?.iter().rev().find(|link| link.closed().is_none())?;
        (Some(latest.peer().incarnation) != known).then(|| latest.clone())
    }

    /// The link to the node that listens at `address`. If `meant` is given, any other node is refused.
    pub(crate) async fn link(&self, address: &str, meant: Option<NodeId>) -> io::Result<Sender> {
        match self.opening(address, meant).wait_for(Option::is_some).await.as_deref() {
            Ok(Some(Ok(sender))) => Ok(sender.clone()),
            Ok(Some(Err(error))) => Err(io::Error::other(Arc::clone(error))),
            _ => Err(io::ErrorKind::NotConnected.into()),
        }
    }

    /// Has a link to `member` opened, unless there is one.
    pub(crate) fn prepare(&self, member: &Member) {
        self.opening(&member.cluster_address(), Some(member.id));
    }

    /// The link that is open or being opened, which begins here if there is none. That takes a task of its own,
    /// as callers may wait for less time than a slow network needs.
    fn opening(&self, address: &str, meant: Option<NodeId>) -> Opening {
        let mut links = self.links.lock();
        let is_of_use = |opening: &&Opening| match &*opening.borrow() {
            Some(opened) => opened.as_ref().is_ok_and(|sender| sender.closed().is_none()),
            None => opening.has_changed().is_ok(),
        };
        let to = (address.to_string(), meant);
        if let Some(opening) = links.get(&to).filter(is_of_use) {
            return opening.clone();
        }
        let (told, opening) = watch::channel(None);
        links.insert(to, opening.clone());
        let (this, address) = (self.clone(), address.to_string());
        tokio::spawn(async move {
            let Some(identity) = transport::identity(&this.state) else { return };
            let connecting = connect(&this.state, &address, meant, Purpose::Control, &identity);
            let limit = time_for_attempts(&this.state, &identity, meant, HANDSHAKE_TIMEOUT);
            match timeout(limit, connecting).await.unwrap_or(Err(LinkError::Timeout)) {
                Ok(link) => {
                    told.send_replace(Some(Ok(link.sender())));
                    this.carry(link).await;
                }
                Err(error) => drop(told.send_replace(Some(Err(Arc::new(error))))),
            }
        });
        opening
    }

    /// Sends a request to the node at `address` and returns its answer. If `meant` is given, any other node
    /// is refused.
    pub(crate) async fn ask(
        &self,
        address: &str,
        meant: Option<NodeId>,
        kind: u8,
        payload: &[u8],
    ) -> io::Result<Vec<u8>> {
        let sender = match meant.and_then(|node| self.link_of_newcomer(node)) {
            Some(sender) => sender,
            None => self.link(address, meant).await.inspect_err(|error| {
                if let Some(node) = meant {
                    let cluster = &self.state.cluster;
                    cluster.contact.failed(node, error.to_string(), cluster.now_ns());
                }
            })?,
        };
        // The receiver may have to pass as much on before it answers.
        let limit = ANSWER_TIMEOUT + consensus::transfer_time(payload.len());
        if !paced::is_needed(payload) {
            return request(&sender, kind, payload, limit)
                .await
                .inspect_err(|error| self.stop_if_unwanted(error));
        }
        let mut parts = Parts::of(kind, payload);
        loop {
            let ((part, is_last), began) = (parts.take(), Instant::now());
            if is_last {
                return request(&sender, PART, &part, limit).await;
            }
            request(&sender, PART, &part, ANSWER_TIMEOUT).await?;
            parts.note(began.elapsed());
        }
    }

    /// Stops this node if a member's refusal says that the cluster has expelled it, or that it is a clone. An expelled node might
    /// otherwise serve old data, together with others.
    pub(crate) fn stop_if_unwanted(&self, refusal: &io::Error) {
        let why = if Expelled::is_cause_of(refusal) {
            EXPELLED.to_string()
        } else if refusal.to_string().ends_with(CLONED) && !self.state.cluster.has_lease() {
            format!(
                "this node is refused: {CLONED}. To move the node here, stop that process and then copy its dir"
            )
        } else {
            return;
        };
        if !self.state.is_stopping() {
            let file = consensus::file_in(Path::new(&*self.state.config.text(id::DIR)));
            self.state.fail(format!(
                "{why}. To add it as a new node, remove {} and start it with `join`; its old data is set aside then",
                file.display()
            ));
        }
    }

    /// Serves a link until it ends.
    pub(crate) async fn carry(self, link: Link) {
        let node = link.peer().node;
        self.state.cluster.contact.reached(node);
        let incoming = self.incoming.clone();
        let sender = link.sender();
        self.open.lock().entry(node).or_default().push(sender.clone());
        let mut assembly = Assembly::default();
        let asked = move |sender: &Sender, frame: Frame| {
            let id = frame.id;
            match if frame.kind == PART { assembly.add(&frame) } else { Ok(Some(frame)) } {
                Ok(Some(whole)) => drop(incoming.send(Incoming::Asked(sender.clone(), whole))),
                Ok(None) => sender.reply(id, &[]),
                Err(why) => sender.refuse(id, why),
            }
        };
        let end = link.run(asked).await;
        tracing::debug!("a link with node {node:016x} has ended: {end}");
        if !is_gateway(node) {
            self.ended.notify_one();
        }
        let mut open = self.open.lock();
        let mut left = open.remove(&node).unwrap_or_default();
        left.retain(|other| !other.is_same(&sender));
        if !left.is_empty() {
            open.insert(node, left);
        } else if is_gateway(node) {
            let _ = self.incoming.send(Incoming::Gone(node));
        } else if matches!(*end, LinkError::Ended) {
            let cluster = &self.state.cluster;
            cluster.contact.failed(node, "its process has ended its links".into(), cluster.now_ns());
            // Nothing listens once this node stops.
            let _ = self.incoming.send(Incoming::Gone(node));
        }
    }
}

/// Why there is no link, if `error` is of [`ControlLinks::link`] or [`ControlLinks::ask`] and tells that.
pub(crate) fn cause_of(error: &io::Error) -> Option<&LinkError> {
    error.get_ref()?.downcast_ref::<Arc<LinkError>>().map(|cause| &**cause)
}

async fn request(sender: &Sender, kind: u8, payload: &[u8], limit: Duration) -> io::Result<Vec<u8>> {
    let late = |_| io::Error::new(io::ErrorKind::TimedOut, "no answer in time");
    let answer = timeout(limit, sender.request(kind, payload)).await.map_err(late)?;
    answer.map(|bytes| bytes.to_vec()).map_err(|error| match &error {
        CallError::Refused(why) if why == EXPELLED => io::Error::other(Expelled),
        _ => io::Error::other(error),
    })
}

/// The refusal of a member whose cluster has expelled this node.
#[derive(Debug)]
pub(crate) struct Expelled;

impl Expelled {
    /// Whether an `error` of [`ControlLinks::ask`] is this refusal.
    pub(crate) fn is_cause_of(error: &io::Error) -> bool {
        error.get_ref().is_some_and(|cause| cause.is::<Expelled>())
    }
}

impl std::fmt::Display for Expelled {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "refused: {EXPELLED}")
    }
}

impl std::error::Error for Expelled {}

impl consensus::Transport for ControlLinks {
    async fn call(&self, to: NodeId, address: &str, kind: u8, payload: Vec<u8>) -> io::Result<Vec<u8>> {
        self.ask(address, Some(to), kind, &payload).await
    }
}

/// The answer to CLUSTER NODES of the node with the client address `seed`. Logs in with this node's own
/// `password` first, which that node may share. With `tls`, the address must be a TLS address.
pub(crate) async fn nodes(
    state: &State,
    seed: &str,
    password: &str,
    tls: Option<&Tls>,
) -> io::Result<String> {
    let mut stream = Wire::connect(super::dial(state, seed, None).await?, tls).await?;
    if !password.is_empty() {
        let password = crate::config::to_bytes(password);
        let head = format!("*2\r\n$4\r\nAUTH\r\n${}\r\n", password.len());
        stream.write_all(&[head.as_bytes(), &password, b"\r\n"].concat()).await?;
    }
    stream.write_all(b"CLUSTER NODES\r\nQUIT\r\n").await?;
    let mut reply = String::new();
    stream.take(NODES_MAX).read_to_string(&mut reply).await?;
    Ok(reply)
}

/// How long to wait for an answer.
pub(crate) const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
