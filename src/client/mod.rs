//! A client of other servers that speak RESP or memcached's protocols: for MIGRATE, the import, `shoal compare` and
//! upstream servers.
//!
//! A [`Client`] is one connection. Requests are queued, sent together, and answered in order. A
//! [`Deployment`](deployment::Deployment) is a server or a whole Redis Cluster. A
//! [`Pipeline`](pipeline::Pipeline) lets many tasks share a connection. None of them knows the node that it runs in.
//!
//! Invariant: every wait for a server ends after the timeout, and the input grows only by bytes that have arrived, up to a limit.

pub(crate) mod deployment;
pub(crate) mod dialer;
mod endpoint;
pub(crate) mod indexes;
pub(crate) mod memcached;
pub(crate) mod pipeline;
pub(crate) mod redirection;
pub(crate) mod role;
pub(crate) mod topology;

pub(crate) use crate::text::address::Address;
pub(crate) use endpoint::{Endpoint, Url};

use crate::config::to_path;
use crate::memory::{self, Copies};
use crate::os;
use crate::tls::ServerName;
use crate::transport::names::{self, Host};
use crate::transport::outgoing;
use bytes::{Buf, BytesMut};
use shoal_protocol::resp::{FrameScanner, OwnedArgs, Reply};
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Waker};
use std::time::Duration;
use std::{fmt, io};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};

/// Maximum size of a reply, unless [`Client::max_reply_bytes`] is changed.
const MAX_REPLY_BYTES: usize = 64 << 20;
/// Room for one read.
const READ_BYTES: usize = 64 << 10;
/// Larger buffers are freed once they are empty.
const MAX_IDLE_BUFFER_BYTES: usize = 4 << 20;
/// How much of a key or an error a message shows.
const MAX_SHOWN_BYTES: usize = 200;

/// Why a request got no useful reply. The connection can be used again only after [`ClientError::Refused`].
#[derive(Debug)]
pub(crate) enum ClientError {
    Connect(io::Error),
    Write(io::Error),
    Read(io::Error),
    /// The bytes are no reply, or not the reply to this request.
    Garbled(String),
    /// The server has answered with this error.
    Refused(Vec<u8>),
}

impl fmt::Display for ClientError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ClientError::Connect(error) => write!(f, "cannot connect: {error}"),
            ClientError::Write(error) => write!(f, "cannot send: {error}"),
            ClientError::Read(error) => write!(f, "cannot receive: {error}"),
            ClientError::Garbled(what) => write!(f, "the server sends {what}"),
            ClientError::Refused(text) => write!(f, "the server answers: {}", shown(text)),
        }
    }
}

impl ClientError {
    /// The error for a `reply` that `command` does not give.
    pub(crate) fn unexpected(command: &str, reply: Reply) -> ClientError {
        match reply {
            Reply::Error(text) => ClientError::Refused(text),
            _ => ClientError::Garbled(format!("an unexpected reply to {command}")),
        }
    }
}

/// Bytes of another server as printable text of bounded length.
pub(crate) fn shown(bytes: &[u8]) -> String {
    let text = bytes[..bytes.len().min(MAX_SHOWN_BYTES)].escape_ascii().to_string().replace("\\'", "'");
    if bytes.len() > MAX_SHOWN_BYTES { text + "..." } else { text }
}

/// Whether `text` contains `part`.
pub(crate) fn mentions(text: &[u8], part: &str) -> bool {
    memchr::memmem::find(text, part.as_bytes()).is_some()
}

trait Socket: AsyncRead + AsyncWrite + Unpin {}

impl<S: AsyncRead + AsyncWrite + Unpin> Socket for S {}

/// A connection to a server.
pub(crate) struct Client {
    socket: Box<dyn Socket>,
    /// The address that the host name has led to. Its holders show that it is in use.
    peer: Option<Arc<IpAddr>>,
    /// How long to wait for the server at a time.
    pub(crate) timeout: Duration,
    /// A longer reply is an error.
    pub(crate) max_reply_bytes: usize,
    output: Vec<u8>,
    /// The request that is being written to `output`.
    request: OwnedArgs,
    /// How many requests have no reply yet.
    unanswered: usize,
    input: BytesMut,
    scanner: FrameScanner,
}

impl Client {
    /// A client on a connected socket.
    pub(crate) fn over(socket: impl AsyncRead + AsyncWrite + Unpin + 'static, timeout: Duration) -> Client {
        Client {
            socket: Box::new(socket),
            peer: None,
            timeout,
            max_reply_bytes: MAX_REPLY_BYTES,
            output: Vec::new(),
            request: OwnedArgs::new(),
            unanswered: 0,
            input: BytesMut::new(),
            scanner: FrameScanner::new(),
        }
    }

    /// Connects and logs in.
    pub(crate) async fn connect(endpoint: &Endpoint) -> Result<Client, ClientError> {
        let Endpoint { address: Address { host, port }, source, login, tls, timeout } = endpoint;
        let mut targets = Vec::new();
        if !endpoint.address.is_socket() {
            // A name server may take longer than the timeout.
            targets = names::resolve(Host::Server, host, *port).await.map_err(ClientError::Connect)?;
        }
        let connecting = async {
            if endpoint.address.is_socket() {
                return Ok(Client::over(os::connect_unix_async(&to_path(host)).await?, *timeout));
            }
            let stream = outgoing::connect(source, &targets).await?;
            stream.set_nodelay(true)?;
            let peer = stream.peer_addr().ok().map(|peer| Arc::new(peer.ip()));
            let Some(tls) = tls else { return Ok(Client { peer, ..Client::over(stream, *timeout) }) };
            let name = ServerName::try_from(host.clone()).map_err(io::Error::other)?;
            Ok(Client { peer, ..Client::over(tls.connect(name, stream).await?, *timeout) })
        };
        let mut client = within(*timeout, connecting).await.map_err(ClientError::Connect)?;
        client.log_in(login).await?;
        Ok(client)
    }

    async fn log_in(&mut self, login: &[Vec<u8>]) -> Result<(), ClientError> {
        if let Some(password) = login.last() {
            let request = [&b"AUTH"[..]].into_iter().chain(login.iter().map(Vec::as_slice));
            if let Reply::Error(text) = self.call(request).await? {
                return Err(ClientError::Refused(without_password(text, password)));
            }
        }
        Ok(())
    }

    /// Adds a request to those that are sent next.
    pub(crate) fn queue<A: AsRef<[u8]>>(&mut self, request: impl IntoIterator<Item = A>) {
        self.request.clear();
        self.request.extend(request);
        self.request.as_args().write_request(&mut self.output);
        self.unanswered += 1;
    }

    /// Whether every request has had its reply.
    pub(crate) fn is_answered(&self) -> bool {
        self.unanswered == 0
    }

    /// Sends the queued requests. If this is cancelled, the connection must be dropped.
    pub(crate) async fn send(&mut self) -> Result<(), ClientError> {
        let mut unsent = &self.output[..];
        while !unsent.is_empty() {
            match within(self.timeout, self.socket.write(unsent)).await.map_err(ClientError::Write)? {
                0 => return Err(ClientError::Write(io::ErrorKind::WriteZero.into())),
                sent => unsent = &unsent[sent..],
            }
        }
        self.output.clear();
        if self.output.capacity() > MAX_IDLE_BUFFER_BYTES {
            (self.output, self.request) = (Vec::new(), OwnedArgs::new());
        }
        within(self.timeout, self.socket.flush()).await.map_err(ClientError::Write)
    }

    /// The next reply or message. Nothing is lost if this is cancelled.
    pub(crate) async fn receive(&mut self) -> Result<Reply, ClientError> {
        let garbled = |error: shoal_protocol::resp::ReplyError| ClientError::Garbled(error.to_string());
        loop {
            if self.scanner.scan(&self.input).map_err(garbled)?.is_some()
                && let Some((reply, len)) = Reply::decode(&self.input).map_err(garbled)?
            {
                self.consume(len);
                self.unanswered = self.unanswered.saturating_sub(1);
                return Ok(reply);
            }
            if self.input.len() > self.max_reply_bytes {
                return Err(ClientError::Garbled(format!("a reply of over {} bytes", self.max_reply_bytes)));
            }
            if !memory::fits(Copies::Message, self.input.len()) {
                let why = format!("the process has no memory for a reply of over {} bytes", self.input.len());
                return Err(ClientError::Read(std::io::Error::new(std::io::ErrorKind::OutOfMemory, why)));
            }
            self.fill().await?;
        }
    }

    /// Sends the queued requests, and returns the replies to all that have none yet.
    pub(crate) async fn replies(&mut self) -> Result<Vec<Reply>, ClientError> {
        self.send().await?;
        let mut replies = Vec::with_capacity(self.unanswered);
        while !self.is_answered() {
            replies.push(self.receive().await?);
        }
        Ok(replies)
    }

    /// Sends a request and returns its reply, which may be an error.
    pub(crate) async fn call<A: AsRef<[u8]>>(
        &mut self,
        request: impl IntoIterator<Item = A>,
    ) -> Result<Reply, ClientError> {
        debug_assert!(self.is_answered());
        self.queue(request);
        self.send().await?;
        self.receive().await
    }

    /// The reply to INFO; empty if the server refuses it.
    pub(crate) async fn info(&mut self) -> Result<Info, ClientError> {
        Ok(Info(match self.call(["INFO"]).await? {
            Reply::Bulk(text) => String::from_utf8_lossy(&text).into_owned(),
            _ => String::new(),
        }))
    }

    /// The value of a directive; `None` if the server does not tell.
    pub(crate) async fn directive(&mut self, name: &str) -> Result<Option<Vec<u8>>, ClientError> {
        let Reply::Array(pair) = self.call(["CONFIG", "GET", name]).await? else { return Ok(None) };
        Ok(if let [_, Reply::Bulk(value)] = &pair[..] { Some(value.clone()) } else { None })
    }

    /// Waits for more [`Client::input`]. Nothing is lost if this is cancelled.
    pub(crate) async fn fill(&mut self) -> Result<(), ClientError> {
        self.input.reserve(READ_BYTES);
        match within(self.timeout, self.socket.read_buf(&mut self.input)).await.map_err(ClientError::Read)? {
            0 => Err(closed()),
            _ => Ok(()),
        }
    }

    /// The bytes that have arrived, for a caller that parses them itself.
    pub(crate) fn input(&self) -> &[u8] {
        &self.input
    }

    /// Drops the first `len` bytes of [`Client::input`].
    pub(crate) fn consume(&mut self, len: usize) {
        self.input.advance(len);
        if len > MAX_IDLE_BUFFER_BYTES {
            self.input = BytesMut::from(&self.input[..]);
        }
    }

    /// Whether the server has neither sent anything nor closed the connection. If it has, the connection must be dropped.
    pub(crate) fn is_quiet(&mut self) -> bool {
        let (mut byte, mut task) = ([0], Context::from_waker(Waker::noop()));
        let read = Pin::new(&mut self.socket).poll_read(&mut task, &mut ReadBuf::new(&mut byte));
        self.input.is_empty() && read.is_pending()
    }
}

/// What a server says about itself.
#[derive(Default)]
pub(crate) struct Info(pub(crate) String);

impl Info {
    /// The names and values.
    pub(crate) fn fields(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.lines().filter_map(|line| line.split_once(':'))
    }

    /// The value of a field.
    pub(crate) fn field(&self, name: &str) -> Option<&str> {
        self.fields().find(|(other, _)| *other == name).map(|(_, value)| value)
    }

    /// The databases that have keys, and how many.
    pub(crate) fn key_counts(&self) -> impl Iterator<Item = (usize, u64)> {
        self.fields().filter_map(|(name, value)| {
            let keys = value.strip_prefix("keys=")?.split(',').next()?;
            Some((name.strip_prefix("db")?.parse().ok()?, keys.parse().ok()?))
        })
    }

    /// Whether the server is a node of Shoal.
    pub(crate) fn is_shoal(&self) -> bool {
        self.field("shoal_version").is_some()
    }

    /// Whether the server calls itself a node of a cluster.
    pub(crate) fn is_cluster(&self) -> bool {
        self.field("cluster_enabled") == Some("1")
    }
}

async fn within<T>(timeout: Duration, work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    tokio::time::timeout(timeout, work).await.map_err(|_| timed_out(timeout))?
}

pub(crate) fn timed_out(timeout: Duration) -> io::Error {
    io::Error::new(io::ErrorKind::TimedOut, format!("no answer for {timeout:?}"))
}

fn closed() -> ClientError {
    ClientError::Read(io::Error::other("the server has closed the connection"))
}

/// An error of AUTH without the `password`, which a server that does not know the command quotes.
fn without_password(mut text: Vec<u8>, password: &[u8]) -> Vec<u8> {
    let quote = memchr::memmem::find(&text, b", with args");
    // The usual errors quote nothing, but may contain a password like "pass".
    let is_usual =
        text.starts_with(b"WRONGPASS invalid username") || text.starts_with(b"ERR AUTH <password>");
    let own = memchr::memmem::find(&text, password).filter(|_| !is_usual && !password.is_empty());
    text.truncate(quote.into_iter().chain(own).min().unwrap_or(text.len()));
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    /// What a call gives if the server sends `answer` and then nothing.
    async fn answered(answer: &[u8]) -> String {
        let (ours, mut theirs) = tokio::io::duplex(1 << 16);
        theirs.write_all(answer).await.unwrap();
        let mut client = Client::over(ours, Duration::from_millis(20));
        client.max_reply_bytes = 100;
        client.call(["PING"]).await.map_or_else(|error| error.to_string(), |reply| format!("{reply:?}"))
    }

    #[tokio::test]
    async fn silence_garbage_and_long_replies_are_errors() {
        assert_eq!(answered(b":1\r\n").await, "Int(1)");
        assert_eq!(answered(b"$5\r\nab").await, "cannot receive: no answer for 20ms");
        assert_eq!(answered(b"HTTP").await, "the server sends a reply of the unknown type 'H'");
        assert_eq!(answered(&[b'+'; 200]).await, "the server sends a reply of over 100 bytes");
    }

    #[test]
    fn messages_show_no_password_and_no_control_character() {
        let quoted = b"ERR unknown command 'AUTH', with args beginning with: 'hunt".to_vec();
        assert_eq!(without_password(quoted, b"hunter2"), b"ERR unknown command 'AUTH'");
        assert_eq!(without_password(b"ERR not hunter2".to_vec(), b"hunter2"), b"ERR not ");
        assert_eq!(shown(b"a\r\n\x1b[2J'"), r"a\r\n\x1b[2J'");
    }
}
