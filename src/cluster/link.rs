//! Links: authenticated, framed and multiplexed TCP connections between the nodes of a cluster, encrypted if
//! both sides enable it.
//!
//! A link begins with a [`handshake`](self::Identity) in which both sides prove that they know the cluster's
//! secret. Then both send [frames](Frame): requests, which are answered in any order, and messages, which are
//! not answered.
//!
//! One task per link ([`Link::run`]) does all reading and writing; any task with a [`Sender`] adds frames to
//! its queue. Everything queued before the task runs is sent in one write, and all complete frames of one
//! read are handled before the next write. A request needs no task, timer or allocation of its own.
//!
//! Limits: requests wait when the queue is full ([`Limits`]). While the peer does not read its answers, its
//! requests are not read either. If both sides of one link sent requests and both waited like that, they
//! would wait until the silence limit ends the link. So heavy traffic needs one link per direction, with
//! requests flowing from the side that connected.
//!
//! Nodes that do not reach each other are linked through a third one. Both perform their handshakes with it, then one
//! with each other, and it passes everything on.
//!
//! This module does not know what frames mean. Invariant: every request ends with an answer or an error, as
//! long as the link's task runs or is dropped.

mod frame;
mod handshake;
mod queue;
#[cfg(test)]
mod tests;
mod wire;

pub use frame::{FIRST_OWN_KIND, Frame, TooLarge};
pub use handshake::{Identity, Peer, VERSIONS};
pub use queue::{CallError, Limits, Reply, Sender};
pub use wire::{Tls, Wire};

use bytes::BytesMut;
use handshake::{ANSWER, HELLO, MAGIC, PROOF, Requirement, Verdict};
use queue::Fetched;
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{Instant, Sleep, sleep, timeout};

/// The number of bytes to read at a time, and the minimum free space for them.
const READ: usize = 64 << 10;
const LEAST_READ: usize = 4 << 10;

/// The number of read and write rounds before other tasks get a turn.
const ROUNDS: usize = 16;

/// A link ends if the peer's machine confirms nothing for this long. Links last much longer if only its process does not
/// answer, as it may be busy.
const CUT_TIMEOUT: Duration = Duration::from_secs(1);

/// Why a link could not be established, or ended.
#[derive(Debug)]
pub enum LinkError {
    /// A network error.
    Io(io::Error),
    /// The TLS handshake failed.
    Tls(io::Error),
    /// One side requires encryption, and the other does not.
    Encryption {
        /// Whether this side requires it.
        ours: bool,
    },
    /// The handshake took too long.
    Timeout,
    /// The peer is not a Shoal node.
    NotShoal,
    /// The sides have no protocol version in common. Each range is the first and the last version.
    Version {
        /// This node's versions.
        ours: (u16, u16),
        /// The peer's versions.
        theirs: (u16, u16),
    },
    /// The listening side has no secret, so it accepts only nodes of its own machine that know the password of its
    /// clients.
    NoSecret {
        /// Whether this side is the one without a secret.
        ours: bool,
    },
    /// The two sides have different secrets.
    WrongSecret,
    /// The peer is a member of another cluster.
    OtherCluster {
        /// This node's cluster.
        ours: u64,
        /// The peer's cluster.
        theirs: u64,
    },
    /// The peer is not the expected node.
    OtherNode {
        /// The expected node.
        meant: u64,
        /// The actual peer.
        found: u64,
    },
    /// The peer has this node's own identifier.
    Itself,
    /// The peer ended the connection.
    Ended,
    /// The peer has been silent for too long.
    Silent,
    /// The link goes on, but the peer cannot tell the outcome of this request.
    Lost,
    /// The peer sent a frame that is too large.
    TooLarge(TooLarge),
    /// This side closed the link.
    Closed,
}

impl std::fmt::Display for LinkError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            LinkError::Io(error) => error.fmt(f),
            LinkError::Tls(error)
                if matches!(error.kind(), io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset) =>
            {
                f.write_str("the peer ended the TLS handshake: tls-cluster may be no there, and is yes here")
            }
            LinkError::Tls(error) => write!(f, "no TLS with the peer: {error}"),
            LinkError::Encryption { ours: true } => {
                f.write_str("tls-cluster is yes here, and no at the peer")
            }
            LinkError::Encryption { ours: false } => {
                f.write_str("tls-cluster is yes at the peer, and no here")
            }
            LinkError::Timeout => f.write_str("the peer did not answer the handshake in time"),
            LinkError::NotShoal => f.write_str("the peer does not speak the protocol of Shoal's nodes"),
            LinkError::Version { ours, theirs } => write!(
                f,
                "no common version of the protocol: this node speaks {} to {}, the peer {} to {}",
                ours.0, ours.1, theirs.0, theirs.1
            ),
            LinkError::NoSecret { ours: true } => {
                f.write_str("without a cluster-secret only nodes of this machine are accepted, and only those with the same requirepass")
            }
            LinkError::NoSecret { ours: false } => f.write_str(
                "the peer has no cluster-secret, so it accepts only nodes of its own machine, and only those with the same requirepass: \
                 set one cluster-secret at all nodes",
            ),
            LinkError::WrongSecret => f.write_str("the peer has another cluster-secret, or is a member of another cluster"),
            LinkError::OtherCluster { ours, theirs } => {
                write!(f, "the peer is a member of the cluster {theirs:016x}, this node of {ours:016x}")
            }
            LinkError::OtherNode { meant, found } => {
                write!(f, "the peer is node {found:016x}, not node {meant:016x}")
            }
            LinkError::Itself => f.write_str("the peer has this node's own name"),
            LinkError::Ended => f.write_str("the peer ended the connection, and its log may say why"),
            LinkError::Silent => f.write_str("the peer has been silent for too long"),
            LinkError::Lost => f.write_str("the peer cannot tell"),
            LinkError::TooLarge(what) => what.fmt(f),
            LinkError::Closed => f.write_str("the link was closed"),
        }
    }
}

impl std::error::Error for LinkError {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        match self {
            LinkError::Io(error) | LinkError::Tls(error) => Some(error),
            LinkError::TooLarge(what) => Some(what),
            _ => None,
        }
    }
}

impl From<io::Error> for LinkError {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset | io::ErrorKind::BrokenPipe => {
                LinkError::Ended
            }
            _ => LinkError::Io(error),
        }
    }
}

/// Receives the peer's requests and messages, in batches: those of one read.
pub trait Handler {
    /// Shows the kinds and payloads of the next frames, before they are handled.
    fn begin<'f>(&mut self, _frames: impl Iterator<Item = (u8, &'f [u8])>) {}

    /// Handles a frame, as described at [`Link::run`].
    fn handle(&mut self, sender: &Sender, frame: Frame);

    /// Ends a batch, before anything is written.
    fn end(&mut self, _sender: &Sender) {}
}

impl<F: FnMut(&Sender, Frame)> Handler for F {
    fn handle(&mut self, sender: &Sender, frame: Frame) {
        self(sender, frame);
    }
}

/// A link after its handshake. No data moves before [`Link::run`] is polled; dropping the link ends it.
pub struct Link {
    /// Whether another node passes everything on. Then the link may end although both sides go on.
    pub is_relayed: bool,
    sender: Sender,
    stream: Wire,
    input: BytesMut,
    /// Whether `input` may have complete frames.
    is_left: bool,
    /// The data being written, and how much of it the kernel has accepted.
    output: Vec<u8>,
    output_at: usize,
    fetched: Fetched,
    timer: Pin<Box<Sleep>>,
    /// Whether anything was read or written since the timer last fired.
    heard: bool,
    wrote: bool,
    quiet: Duration,
}

impl Link {
    /// Performs the handshake as the connecting side, within `limit`.
    pub async fn begin(
        stream: TcpStream,
        me: &Identity,
        limits: Limits,
        limit: Duration,
    ) -> Result<Link, LinkError> {
        let shake = async {
            let (stream, peer) = greet(stream, me).await?;
            Ok(Link::new(stream, peer, limits))
        };
        timeout(limit, shake).await.unwrap_or(Err(LinkError::Timeout))
    }

    /// Performs the handshakes as the connecting side, within `limit`: with the node that `stream` leads to, and, once
    /// that has read `request`, with the node to which it passes everything on.
    pub async fn begin_relayed(
        stream: TcpStream,
        request: &[u8],
        me: &Identity,
        limits: Limits,
        limit: Duration,
    ) -> Result<Link, LinkError> {
        let shake = async {
            let (mut stream, _) = greet(stream, me).await?;
            stream.write_all(request).await?;
            let peer = introduce(&mut stream, me).await?;
            let mut link = Link::new(stream, peer, limits);
            link.is_relayed = true;
            Ok(link)
        };
        timeout(limit, shake).await.unwrap_or(Err(LinkError::Timeout))
    }

    /// Performs the handshake as the listening side, within `limit`. Until the peer is authenticated, no
    /// memory is used except what TLS needs.
    pub async fn accept(
        stream: TcpStream,
        me: &Identity,
        limits: Limits,
        limit: Duration,
    ) -> Result<Link, LinkError> {
        let (stream, peer) = admit(stream, me, limit).await?;
        Ok(Link::new(stream, peer, limits))
    }

    fn new(stream: Wire, peer: Peer, limits: Limits) -> Link {
        Link {
            is_relayed: false,
            sender: Sender::new(peer, limits),
            stream,
            input: BytesMut::new(),
            is_left: false,
            output: Vec::new(),
            output_at: 0,
            fetched: Fetched::default(),
            timer: Box::pin(sleep(limits.ping)),
            heard: false,
            wrote: false,
            quiet: Duration::ZERO,
        }
    }

    /// The node at the other end.
    pub fn peer(&self) -> &Peer {
        self.sender.peer()
    }

    /// A sender for this link.
    pub fn sender(&self) -> Sender {
        self.sender.clone()
    }

    /// Runs the link until it ends, and returns the reason. `handle` gets the peer's requests and messages in
    /// the order they were sent; it answers a request with [`Sender::reply`] or [`Sender::refuse`], at once
    /// or later. It must not block.
    pub async fn run(self, handle: impl FnMut(&Sender, Frame)) -> Arc<LinkError> {
        self.run_with(handle).await
    }

    /// Runs the link like [`Link::run`], for a `handler` that deals with the frames of each read as a batch.
    pub async fn run_with(mut self, mut handler: impl Handler) -> Arc<LinkError> {
        let error = std::future::poll_fn(|cx| self.turn(cx, &mut handler)).await;
        self.sender.shared().close(error);
        self.sender.closed().unwrap_or_else(|| Arc::new(LinkError::Closed))
    }

    fn turn(&mut self, cx: &mut Context<'_>, handler: &mut impl Handler) -> Poll<LinkError> {
        for _ in 0..ROUNDS {
            let moved = match self.read(cx, handler).and_then(|read| Ok(read | self.write(cx)?)) {
                Ok(moved) => moved,
                Err(error) => return Poll::Ready(error),
            };
            if !moved {
                ready!(self.watch(cx));
                return Poll::Ready(LinkError::Silent);
            }
        }
        // Even while data keeps arriving, this side must send its pings.
        if self.watch(cx).is_ready() {
            return Poll::Ready(LinkError::Silent);
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    }

    /// Writes queued data as far as the kernel accepts it; returns whether it accepted any.
    fn write(&mut self, cx: &mut Context<'_>) -> Result<bool, LinkError> {
        let mut moved = false;
        loop {
            if self.output_at == self.output.len() {
                if self.output.capacity() > frame::KEPT {
                    self.output = Vec::new();
                }
                self.output.clear();
                self.output_at = 0;
                let fetched = self.sender.shared().fetch(&mut self.output, cx.waker());
                self.fetched = fetched.map_err(|_| LinkError::Closed)?;
                if self.output.is_empty() {
                    // The kernel may have only part of the encrypted data.
                    if let Poll::Ready(flushed) = Pin::new(&mut self.stream).poll_flush(cx) {
                        flushed?;
                    }
                    return Ok(moved);
                }
            }
            match Pin::new(&mut self.stream).poll_write(cx, &self.output[self.output_at..]) {
                Poll::Pending => return Ok(moved),
                Poll::Ready(written) => {
                    let written = written?;
                    if written == 0 {
                        return Err(LinkError::Ended);
                    }
                    self.output_at += written;
                    let whole = self.output_at == self.output.len();
                    self.sender.shared().note_written(written, &self.fetched, whole);
                    (moved, self.wrote) = (true, true);
                }
            }
        }
    }

    /// Reads once and handles all complete frames; returns whether there were any data.
    fn read(&mut self, cx: &mut Context<'_>, handler: &mut impl Handler) -> Result<bool, LinkError> {
        if self.clogged() {
            return Ok(false);
        }
        if self.is_left {
            return self.handle_all(handler).map(|()| true);
        }
        if self.input.capacity() - self.input.len() < LEAST_READ {
            self.input.reserve(READ);
        }
        let read = pin!(self.stream.read_buf(&mut self.input));
        match read.poll(cx) {
            Poll::Pending => return Ok(false),
            Poll::Ready(read) => {
                if read? == 0 {
                    return Err(LinkError::Ended);
                }
            }
        }
        self.heard = true;
        self.sender.shared().awake();
        handler.begin(frame::peek(&self.input));
        self.handle_all(handler).map(|()| true)
    }

    /// Handles the frames that have arrived, until the peer has too many unread answers: a few bytes may ask for
    /// gigabytes.
    fn handle_all(&mut self, handler: &mut impl Handler) -> Result<(), LinkError> {
        let shared = self.sender.shared();
        self.is_left = false;
        while let Some(frame) = frame::take(&mut self.input).map_err(LinkError::TooLarge)? {
            match frame.kind {
                frame::REPLY => shared.complete(frame.id, Ok(frame.payload)),
                frame::REFUSAL => shared.complete(frame.id, Err(CallError::Refused(frame.payload))),
                frame::LOST => shared.complete(frame.id, Err(CallError::Unknown(Arc::new(LinkError::Lost)))),
                frame::PING => shared.append_own(frame::PONG),
                kind if kind < FIRST_OWN_KIND => handler.handle(&self.sender, frame),
                // A PONG, or a frame kind of a later version.
                _ => {}
            }
            if self.clogged() {
                self.is_left = true;
                break;
            }
        }
        handler.end(&self.sender);
        Ok(())
    }

    /// Whether the peer has so many unread answers that its requests must wait.
    fn clogged(&self) -> bool {
        self.sender.shared().answers_waiting() > self.sender.shared().limits().queue
    }

    /// Ready when the peer has been silent for too long.
    fn watch(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        while self.timer.as_mut().poll(cx).is_ready() {
            let limits = *self.sender.shared().limits();
            // A peer whose requests are not being read shows that it is alive by reading answers.
            let lives = self.heard || (self.wrote && self.clogged());
            self.quiet = if lives { Duration::ZERO } else { self.quiet + limits.ping };
            let is_cut = || self.quiet >= CUT_TIMEOUT && self.stream.unconfirmed_for() >= CUT_TIMEOUT;
            if self.quiet >= limits.silence || is_cut() {
                return Poll::Ready(());
            }
            // A peer that is busy sending a long frame hears nothing else from this side in the meantime.
            if !(self.heard && self.wrote) && self.sender.backlog() == 0 {
                self.sender.shared().append_own(frame::PING);
                // The ping is sent in another turn.
                cx.waker().wake_by_ref();
            }
            (self.heard, self.wrote) = (false, false);
            self.timer.as_mut().reset(Instant::now() + limits.ping);
        }
        Poll::Pending
    }
}

impl Drop for Link {
    fn drop(&mut self) {
        self.sender.shared().close(LinkError::Closed);
    }
}

/// Sets up a connection that this node has opened, and performs the handshake.
async fn greet(stream: TcpStream, me: &Identity) -> Result<(Wire, Peer), LinkError> {
    stream.set_nodelay(true)?;
    let mut stream = Wire::connect(stream, me.tls.as_ref()).await.map_err(LinkError::Tls)?;
    let peer = introduce(&mut stream, me).await?;
    Ok((stream, peer))
}

/// Performs the handshake as the listening side, within `limit`, and returns the connection and who is at its other
/// end. Until the peer is authenticated, no memory is used except what TLS needs.
pub async fn admit(stream: TcpStream, me: &Identity, limit: Duration) -> Result<(Wire, Peer), LinkError> {
    let shake = async {
        stream.set_nodelay(true)?;
        if me.secret.is_empty() && !stream.peer_addr()?.ip().to_canonical().is_loopback() {
            turn_away(stream, Requirement::Secret).await;
            return Err(LinkError::NoSecret { ours: true });
        }
        let mut first = [0];
        stream.peek(&mut first).await?;
        let mut stream = match (first == [wire::TLS_HANDSHAKE], &me.tls) {
            (true, None) => return Err(LinkError::Encryption { ours: false }),
            (false, Some(_)) => {
                turn_away(stream, Requirement::Tls).await;
                return Err(LinkError::Encryption { ours: true });
            }
            (_, tls) => Wire::accept(stream, tls.as_ref()).await.map_err(LinkError::Tls)?,
        };
        let peer = examine(&mut stream, me).await?;
        Ok((stream, peer))
    };
    timeout(limit, shake).await.unwrap_or(Err(LinkError::Timeout))
}

/// The handshake of the connecting side.
async fn introduce(stream: &mut Wire, me: &Identity) -> Result<Peer, LinkError> {
    let hello = handshake::hello(me, &handshake::nonce()?);
    stream.write_all(&hello).await?;
    let mut answer = [0; ANSWER];
    // A server of another protocol sends a shorter answer.
    stream.read_exact(&mut answer[..MAGIC.len()]).await?;
    if !answer.starts_with(&MAGIC) {
        return Err(LinkError::NotShoal);
    }
    stream.read_exact(&mut answer[MAGIC.len()..]).await?;
    match handshake::judge(me, &hello, &answer) {
        Ok((peer, proof)) => {
            stream.write_all(&proof).await?;
            let verdict = stream.read_u8().await?;
            handshake::read_verdict(verdict, me, &peer)?;
            handshake::fits(me, &peer)?;
            Ok(peer)
        }
        Err(error) => {
            // Without a valid proof, the other side can also report what is wrong.
            let _ = stream.write_all(&[0; PROOF]).await;
            Err(error)
        }
    }
}

/// Tells a connecting node what it lacks.
async fn turn_away(mut stream: TcpStream, requirement: Requirement) {
    let mut hello = [0; HELLO];
    // A peer that sends no hello, or does not listen, is told nothing.
    if stream.read_exact(&mut hello).await.is_ok() && hello.starts_with(&MAGIC) {
        let _ = stream.write_all(&handshake::turned_away(requirement)).await;
    }
}

/// The handshake of the listening side.
async fn examine(stream: &mut Wire, me: &Identity) -> Result<Peer, LinkError> {
    let mut hello = [0; HELLO];
    stream.read_exact(&mut hello[..MAGIC.len()]).await?;
    if !hello.starts_with(&MAGIC) {
        return Err(LinkError::NotShoal);
    }
    stream.read_exact(&mut hello[MAGIC.len()..]).await?;
    if handshake::lacks_secret(me, &hello) {
        let _ = stream.write_all(&handshake::turned_away(Requirement::Secret)).await;
        return Err(LinkError::NoSecret { ours: true });
    }
    let (answer, peer) = handshake::answer(me, &handshake::nonce()?, &hello);
    stream.write_all(&answer).await?;
    let peer = peer?;
    let mut proof = [0; PROOF];
    stream.read_exact(&mut proof).await?;
    let verdict = handshake::verdict(me, &peer, &hello, &answer, &proof);
    let told = stream.write_all(&[verdict as u8]).await;
    match verdict {
        Verdict::Welcome => told?,
        Verdict::WrongSecret if me.secret.is_empty() && handshake::proves_password(&answer) => {
            return Err(LinkError::NoSecret { ours: true });
        }
        Verdict::WrongSecret => return Err(LinkError::WrongSecret),
        Verdict::OtherCluster => {
            return Err(LinkError::OtherCluster { ours: me.cluster, theirs: peer.cluster });
        }
        Verdict::Itself => return Err(LinkError::Itself),
    }
    Ok(peer)
}
