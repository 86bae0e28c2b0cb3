//! Control requests between members: accepts links on the cluster port, answers requests, and sends them.

use super::{Failure, Membership, decode, encode, kind};
use crate::cluster::consensus;
use crate::cluster::joining::address_of;
use crate::cluster::link::{CLONED, Frame, LinkError, Peer, Sender};
use crate::cluster::metadata::{Member, NodeId};
use crate::cluster::recovery::{self, EXPELLED};
use crate::server::jobs::Job;
use crate::transport::{self, Begin, HANDSHAKE_TIMEOUT, Purpose, clones, log_refused_link};
use crate::worker::tasks::spawn_local;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;
use tokio::io::AsyncReadExt;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{sleep, timeout};

impl Membership {
    pub(super) async fn listen(self: Rc<Self>, listener: TcpListener) {
        loop {
            match listener.accept().await {
                Ok((stream, from)) => drop(spawn_local(Rc::clone(&self).accept_link(stream, from))),
                Err(error) => {
                    tracing::debug!("cannot accept a link: {error}");
                    sleep(Duration::from_millis(10)).await;
                }
            }
        }
    }

    /// Reads what a peer has connected for.
    async fn accept_link(self: Rc<Self>, mut stream: TcpStream, from: SocketAddr) {
        let Ok(Ok(byte)) = timeout(HANDSHAKE_TIMEOUT, stream.read_u8()).await else { return };
        match Begin::from_byte(byte) {
            Some(Begin::Relay) => {
                let Ok(stream) = stream.into_std() else { return };
                self.jobs.hand_out(Job::Relay(stream));
            }
            Some(Begin::Link { purpose: Purpose::Data, is_relayed }) => {
                let Ok(stream) = stream.into_std() else { return };
                self.jobs.hand_out(Job::Peer { stream, is_relayed });
            }
            Some(Begin::Link { purpose: Purpose::Control, is_relayed }) => {
                self.wiped.is_called.set(true);
                let local = stream.local_addr().ok();
                match transport::admit(&self.state, stream, is_relayed).await {
                    Ok(connection)
                        if self.is_clone(connection.peer.node, connection.peer.incarnation).await =>
                    {
                        log_refused_link(&self.state, from, &LinkError::Cloned);
                        clones::refuse(&self.state, connection).await;
                    }
                    Ok(connection) => {
                        let link = transport::accept(&self.state, connection, Purpose::Control);
                        // The address at which the first peer reached this node is used for all.
                        if let Some(local) = local.filter(|_| self.me.borrow().host.is_empty()) {
                            self.me.borrow_mut().host = local.ip().to_canonical().to_string();
                        }
                        let node = link.peer().node;
                        tracing::debug!("node {node:016x} at {from} has connected");
                        tokio::spawn(self.links.clone().carry(link));
                    }
                    // `join` may include this node itself, so that all nodes can have the same list.
                    Err(LinkError::Itself) => {}
                    Err(error) => log_refused_link(&self.state, from, &error),
                }
            }
            Some(Begin::Resume { is_relayed }) => {
                match transport::admit(&self.state, stream, is_relayed).await {
                    Ok(connection) => transport::resume(&self.state, connection).await,
                    Err(error) => log_refused_link(&self.state, from, &error),
                }
            }
            None => log_refused_link(&self.state, from, &LinkError::NotShoal),
        }
    }

    pub(super) async fn answer(self: Rc<Self>, sender: Sender, frame: Frame) {
        let (id, payload, peer) = (frame.id, frame.payload, sender.peer());
        let answer: Result<Vec<u8>, Failure> = match frame.kind {
            _ if recovery::is_expelled(&self.map(), peer.node) => Err(EXPELLED.into()),
            kind if consensus::is_own_kind(kind) => match self.consensus() {
                Some(consensus) => consensus.handle(kind, &payload).await.map_err(Into::into),
                None => Err("not a member".into()),
            },
            kind::QUESTION => self.answer_member(&payload).await,
            _ if self.state.cluster.is_gateway() => Err("not a member".into()),
            kind::SPONSOR => self.sponsor(&sender, &payload),
            kind::REPORT => self.note_gateway(&sender, &payload),
            kind::WANTS_TLS => encode(&self.state.cluster.tls().is_some()),
            kind::COUNTS => self.take_counts(&payload),
            kind::PROBE => match decode(&payload) {
                Ok(gateway) => encode(&self.is_silent(gateway).await),
                Err(error) => Err(error),
            },
            kind::LISTING => self.answer_listing(peer.node, &payload).await,
            kind::PREPARE => self.prepare(&payload).await,
            kind::JOIN => match decode::<(Member, u64)>(&payload) {
                Ok((member, _)) if self.is_clone(member.id, member.incarnation).await => {
                    // A member that only passes the request on must not take itself for the clone.
                    Err(if member.id == peer.node { CLONED } else { "its known process still runs" }.into())
                }
                Ok((member, replaces)) => self.admit(member, replaces).await,
                Err(error) => Err(error),
            },
            kind::LEASE => self.grant(&payload),
            kind::BUSY => {
                self.state.cluster.busy.note(peer.node, self.now_ns());
                Ok(Vec::new())
            }
            kind::CLOCK => self.read_clock(),
            // What an ended process has asked for may arrive late, and would hit its successor.
            kind::PROPOSE if self.is_replaced(peer) => Err("another process has its place".into()),
            kind::PROPOSE => self.answer_proposal(&payload).await,
            kind::INVENTORY => self.answer_inventory().await,
            kind::INTRODUCE => encode(&self.profile().await),
            kind::INVITE => self.invited(&payload).await,
            kind::REJOIN => self.rejoin(&payload).await,
            kind::POSITIONS => self.positions(&payload).await,
            kind::QUERIES => self.answer_queries(&payload).await,
            // A copy may have taken its place while it was paused.
            kind::FORGOTTEN if self.is_clone(peer.node, peer.incarnation).await => Err(CLONED.into()),
            kind::FORGOTTEN => self.answer_forgotten(peer.node),
            kind::RECOVER => self.answer_recovery(&payload).await,
            _ => Err("unknown kind of request".into()),
        };
        match answer {
            Ok(bytes) => sender.reply(id, &bytes),
            Err(why) => sender.refuse(id, &why.to_string()),
        }
    }

    async fn is_clone(&self, node: NodeId, incarnation: u64) -> bool {
        clones::is_clone(&self.state, &self.map(), node, incarnation).await
    }

    fn is_replaced(&self, peer: &Peer) -> bool {
        self.map().members.get(&peer.node).is_some_and(|member| member.incarnation != peer.incarnation)
    }

    /// Sends a request to the leader, which may be this node, and returns its answer.
    pub(super) async fn ask_leader(&self, kind: u8, payload: &[u8]) -> Result<Vec<u8>, Failure> {
        if self.state.cluster.is_gateway() {
            return self.ask_leader_of_sponsor(kind, payload).await;
        }
        let consensus = self.consensus().ok_or("not a member")?;
        let mut status = consensus.status();
        let leader = status.borrow().leader.ok_or("no leader is known")?;
        let (mut metadata, address) = (consensus.metadata(), address_of(&self.map(), leader));
        tokio::select! {
            answer = self.ask(leader, kind, payload) => answer,
            // A leader that restarts quickly leads on, and the old address of a pod does not even refuse connections.
            _ = metadata.wait_for(|map| address_of(map, leader) != address) => Err("the leader has moved".into()),
            // The leader fell silent and has been replaced.
            _ = status.wait_for(|status| status.leader.is_some_and(|now| now != leader)) => {
                Err("another leads by now".into())
            }
        }
    }

    /// Sends a request to another member and returns its answer.
    pub(super) async fn ask(&self, node: NodeId, kind: u8, payload: &[u8]) -> Result<Vec<u8>, Failure> {
        let address = address_of(&self.map(), node).ok_or("its address is unknown")?;
        Ok(self.links.ask(&address, Some(node), kind, payload).await?)
    }
}
