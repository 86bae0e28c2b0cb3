//! Connections to a `state-server-port`, on which a node is ASP.NET's State Server.
//!
//! A task translates each request into a command (`command/state_server.rs`), and sends that through a pipe to an ordinary
//! connection on the same worker. So routing, retries, waits for replicas and limits on clients exist once.
//!
//! The protocol has no password. Its clients are admitted by their address, and reach no key outside [`KEY_PREFIX`].
//!
//! Invariant: a request that fails gets 400, or loses its connection. ASP.NET takes any other status for a missing session,
//! or for a write that has succeeded.

use crate::command::state_server::{FOUND, LOCKED};
use crate::config::cache::Cache;
use crate::config::{id, networks};
use crate::connection::pipe::{self, Pipe, ProgramEnd};
use crate::engine::client::Client;
use crate::memory::aside;
use crate::state::clients::{ClientShared, client_flag};
use crate::state::cluster::users::Users;
use crate::state::stats::requests::Service;
use crate::state::{State, unix_ms};
use crate::text::error_code::ErrorCode;
use crate::worker::Worker;
use crate::worker::tasks::spawn_local;
use shoal_protocol::resp::{self, FrameScanner, Output, Proto};
use shoal_protocol::state_server::{Action, Head, HeadParser, Reply, Request};
use std::fmt::Display;
use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

/// What the key of a session has before its identifier.
const KEY_PREFIX: &[u8] = b"aspnet:";
/// How long a client may take for the head of its next request, or be silent in a body, or leave a reply unread. ASP.NET
/// closes its idle connections after ten seconds.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);
/// How long a client that is turned away may go on sending.
const LAST_INPUT_TIMEOUT: Duration = Duration::from_secs(1);
/// A client whose input ends after so long a wait has given up. Before that, it may only have finished sending.
const LONG_WAIT: Duration = Duration::from_secs(1);
/// How much is read at once while a head is awaited, and at most of a body.
const HEAD_READ_BYTES: usize = 2 * 1024;
const BODY_READ_BYTES: usize = 64 * 1024;

/// Begins to translate for a client whose sessions lie in database `db`, unless it may not connect. Returns the connection
/// that the worker has to serve.
pub(super) fn admit(
    worker: &Worker,
    stream: TcpStream,
    peer: SocketAddr,
    local: String,
    db: usize,
) -> Option<(Pipe, Client)> {
    let (state, port) = (&worker.state, stream.local_addr().ok()?.port());
    let is_full = state.clients.len() >= state.config.size(id::MAXCLIENTS);
    if let Some(why) = refusal(state, peer).or(is_full.then_some("maxclients is reached")) {
        worker.stats().rejected_connections.add(1);
        log_refusal(peer, why);
        return None;
    }
    let shared = state.clients.add(peer.to_string(), local, unix_ms());
    shared.labels.lock().name = b"state-server".to_vec();
    let mut client = Client::embedded(state, shared);
    client.shared.set_flag(client_flag::UNIX, false);
    client.select(db);
    client.stopwatch.service = Some(Service::StateServer);
    let (theirs, node) = pipe::pair();
    let (state, shared) = (Arc::clone(state), Arc::clone(&client.shared));
    let gateway = Gateway {
        state,
        worker: worker.index,
        stream,
        peer,
        port,
        node,
        shared,
        input: Vec::new(),
        has_given_up: false,
    };
    // However it ends, both connections close.
    drop(spawn_local(gateway.run()));
    Some((theirs, client))
}

/// Why `peer` may not use the port.
fn refusal(state: &State, peer: SocketAddr) -> Option<&'static str> {
    let (config, address) = (&state.config, peer.ip().to_canonical());
    let allowed = config.text(id::STATE_SERVER_ALLOW);
    if !allowed.is_empty() {
        return (!networks::contains(&allowed, address))
            .then_some("its address is not in state-server-allow");
    }
    // A password protects nothing here, but tells that the node is not meant for everybody. A node that is out of touch may yet get one.
    let is_open = !config.flag(id::PROTECTED_MODE)
        && state.acl.default_user().is_open()
        && state.users() != Users::Stale;
    (!is_open && !address.is_loopback()).then_some(
        "without a lease, or with protected mode or a password, state-server-allow must name other machines",
    )
}

/// The protocol cannot carry the reason, so the log has it: one line a second at most, as every page fails in an outage.
fn log_refusal(peer: SocketAddr, why: impl Display) {
    static LAST_S: AtomicI64 = AtomicI64::new(0);
    let now_s = unix_ms() / 1000;
    if LAST_S.swap(now_s, Ordering::Relaxed) != now_s {
        tracing::warn!("the State Server refuses a request of {peer}: {why}");
    }
}

/// Translates between a client and its connection to the node.
struct Gateway {
    state: Arc<State>,
    /// The number of the worker that runs it.
    worker: usize,
    stream: TcpStream,
    peer: SocketAddr,
    /// The port that the client has connected to.
    port: u16,
    node: ProgramEnd,
    shared: Arc<ClientShared>,
    /// What the client has sent and has not been used yet.
    input: Vec<u8>,
    /// Whether the client has closed its connection during a long wait.
    has_given_up: bool,
}

impl Gateway {
    async fn run(mut self) -> io::Result<()> {
        loop {
            let Head { body_len, request, .. } = match timeout(IDLE_TIMEOUT, self.head()).await?? {
                Ok(head) => head,
                Err(why) => return self.turn_away(why).await,
            };
            let depends_on_users = !self.peer.ip().to_canonical().is_loopback()
                && self.state.config.text(id::STATE_SERVER_ALLOW).is_empty();
            if depends_on_users {
                self.state.await_users().await;
            }
            // A busy site keeps its connections for ever, whatever has been configured since.
            if let Some(why) = self.port_change().or_else(|| refusal(&self.state, self.peer)) {
                return self.turn_away(why).await;
            }
            match request {
                Ok(request) => self.answer(&request, body_len).await?,
                Err(why) => {
                    self.body(body_len, false).await?;
                    self.reject(why).await?;
                }
            }
            // The site's next request goes to another node, as it would fail here.
            if self.state.is_leaving() || self.state.is_cut_off() {
                return Ok(());
            }
            self.input.shrink_to(HEAD_READ_BYTES);
        }
    }

    /// Why new connections to the same port would not find this one's sessions.
    fn port_change(&self) -> Option<&'static str> {
        let (config, db) = (&self.state.config, self.shared.db.load(Ordering::Relaxed));
        let has_it = |cache: &Arc<Cache>| {
            cache.db == db && config.cache_port(cache.state_server_port) == Some(self.port)
        };
        let is_same = db == 0 && config.int(id::STATE_SERVER_PORT) == i64::from(self.port)
            || self.state.caches.all().iter().any(has_it);
        (!is_same).then_some("its port has been closed, or given to another cache")
    }

    /// Reads the head of the next request. The inner error is why the connection cannot go on.
    async fn head(&mut self) -> io::Result<Result<Head, String>> {
        let mut parser = HeadParser::default();
        loop {
            let limit = self.state.config.size(id::PROTO_MAX_BULK_LEN);
            match parser.parse(&self.input) {
                Ok(Some(head)) if head.body_len > limit => {
                    return Ok(Err(format!(
                        "its body has {} bytes, and proto-max-bulk-len is {limit}",
                        head.body_len
                    )));
                }
                Ok(Some(head)) => {
                    self.input.drain(..head.len);
                    return Ok(Ok(head));
                }
                Ok(None) => self.read(HEAD_READ_BYTES).await?,
                Err(why) => return Ok(Err(why.to_string())),
            }
        }
    }

    /// Reads a body of `len` bytes. If it `is_wanted`, it goes to the node as it arrives, where the limits on buffers apply.
    async fn body(&mut self, mut len: usize, is_wanted: bool) -> io::Result<()> {
        loop {
            let part = self.input.drain(..len.min(self.input.len()));
            len -= part.len();
            if is_wanted {
                self.node.send(part.as_slice().into());
            }
            drop(part);
            if len == 0 {
                return Ok(());
            }
            // The node takes that part meanwhile.
            tokio::task::yield_now().await;
            timeout(IDLE_TIMEOUT, self.read(len.min(BODY_READ_BYTES))).await??;
        }
    }

    /// Adds to the input. Fails if the client has gone, or the node has closed its connection.
    async fn read(&mut self, room: usize) -> io::Result<()> {
        self.input.reserve(room);
        let len = tokio::select! {
            len = self.stream.read_buf(&mut self.input) => len?,
            () = closed(&self.node) => 0,
        };
        if len == 0 { Err(io::ErrorKind::UnexpectedEof.into()) } else { Ok(()) }
    }

    async fn answer(&mut self, Request { id, action }: &Request, body_len: usize) -> io::Result<()> {
        let reply = self.call(id, *action, body_len).await?;
        match translate(&reply, *action) {
            // No page has this lock, and the user's next one would wait for it.
            Some(Reply::Found { cookie: Some(cookie), .. }) if self.has_given_up => {
                return self.call(id, Action::Release(cookie), 0).await.map(drop);
            }
            Some(translated) => {
                let bytes = encode(translated);
                drop(reply);
                return self.send(&bytes).await;
            }
            None => {}
        }
        let why = match &reply {
            resp::Reply::Error(text) => String::from_utf8_lossy(text),
            _ => "its command has an unexpected reply".into(),
        };
        // No release follows a PUT, so the user's next pages would hang until ASP.NET breaks the lock.
        if let (Action::Put { cookie: Some(cookie), is_uninitialized: false, .. }, true) =
            (*action, ErrorCode::of(why.as_bytes()) == ErrorCode::OutOfMemory)
        {
            self.call(id, Action::Release(cookie), 0).await?;
        }
        self.refuse(why).await
    }

    /// Runs the command for a request, whose body has yet to be read.
    async fn call(&mut self, id: &[u8], action: Action, body_len: usize) -> io::Result<resp::Reply> {
        let ((name, options), has_value) = (command(action), matches!(action, Action::Put { .. }));
        let mut request = Output::new(Proto::Resp2);
        request.array(2 + usize::from(has_value) + options.len());
        request.bulk(name.as_bytes());
        request.bulk(&[KEY_PREFIX, id].concat());
        if has_value {
            request.raw(format!("${body_len}\r\n").as_bytes());
            self.node.send(request.take_bytes());
            request.raw(b"\r\n");
        }
        self.body(body_len, has_value).await?;
        options.iter().for_each(|option| request.bulk(option.as_bytes()));
        self.node.send(request.take_bytes());
        self.reply().await
    }

    async fn reply(&mut self) -> io::Result<resp::Reply> {
        let (mut scanner, mut bytes) = (FrameScanner::new(), Vec::new());
        while scanner.scan(&bytes).map_err(io::Error::other)?.is_none() {
            let gives_up = async {
                sleep(LONG_WAIT).await;
                self.stream.peek(&mut [0]).await.unwrap_or(0) == 0
            };
            tokio::select! {
                received = poll_fn(|task| self.node.poll_receive(task, &mut bytes)) => received?,
                true = gives_up, if !self.has_given_up => self.has_given_up = true,
            }
            // A request that CLIENT PAUSE holds ends with its connection, and has not run.
            if self.has_given_up && bytes.is_empty() && self.shared.has_flag(client_flag::PAUSED) {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        let decoded = aside(|| resp::Reply::decode(&bytes)).map_err(io::Error::other)?;
        Ok(decoded.ok_or(io::ErrorKind::InvalidData)?.0)
    }

    async fn send(&mut self, bytes: &[u8]) -> io::Result<()> {
        /// A reply that the socket takes at once. A longer one stays here until it is read, and counts for no connection.
        const SHORT_BYTES: usize = 16 << 10;
        if bytes.len() > SHORT_BYTES && crate::memory::is_critical() {
            return Err(io::ErrorKind::OutOfMemory.into());
        }
        tokio::select! {
            biased;
            sent = timeout(IDLE_TIMEOUT, self.stream.write_all(bytes)) => sent?,
            () = closed(&self.node) => Err(io::ErrorKind::BrokenPipe.into()),
        }
    }

    async fn refuse(&mut self, why: impl Display) -> io::Result<()> {
        log_refusal(self.peer, why);
        self.send(&encode(Reply::BadRequest)).await
    }

    /// Refuses a request that has not become a command, which would have counted its own error.
    async fn reject(&mut self, why: impl Display) -> io::Result<()> {
        self.state.count_error(self.state.stats.worker(self.worker), b"ERR bad request");
        self.refuse(why).await
    }

    /// Refuses a request and closes. With unread input the kernel would reset the connection, and the reply might be lost.
    async fn turn_away(mut self, why: impl Display) -> io::Result<()> {
        self.reject(why).await?;
        self.stream.shutdown().await?;
        timeout(LAST_INPUT_TIMEOUT, self.body(usize::MAX, false)).await?
    }
}

/// Ready when the node closes a connection that awaits no reply, as CLIENT KILL and a stop do.
async fn closed(node: &ProgramEnd) {
    let _ = poll_fn(|task| node.poll_receive(task, &mut Vec::new())).await;
}

/// Like all replies, its bytes do not count against `maxmemory`.
fn encode(reply: Reply) -> Vec<u8> {
    let mut bytes = Vec::new();
    aside(|| reply.write(&mut bytes));
    bytes
}

/// The name of the command for `action`, and its arguments after the key and the value.
fn command(action: Action) -> (&'static str, Vec<String>) {
    match action {
        Action::Get => ("ASPNET.GET", vec![]),
        Action::Acquire => ("ASPNET.GET", vec!["LOCK".into()]),
        Action::Release(cookie) => ("ASPNET.UNLOCK", vec![cookie.to_string()]),
        Action::Put { timeout_minutes, cookie, is_uninitialized } => {
            let mut options = vec![timeout_minutes.to_string()];
            match cookie {
                _ if is_uninitialized => options.push("UNINITIALIZED".into()),
                Some(cookie) => options.extend(["COOKIE".into(), cookie.to_string()]),
                None => {}
            }
            ("ASPNET.SET", options)
        }
        Action::Delete(cookie) => ("ASPNET.DEL", cookie.iter().map(u32::to_string).collect()),
        Action::Touch => ("ASPNET.TOUCH", vec![]),
    }
}

/// What the client is told for the `reply` to its command; `None` if that has failed.
fn translate(reply: &resp::Reply, action: Action) -> Option<Reply<'_>> {
    use resp::Reply::{Array, Bulk, Int, Null, Simple};
    let narrow = |number: &i64| u32::try_from(*number).ok();
    match reply {
        Simple(_) => Some(Reply::Done),
        Null => Some(Reply::NotFound),
        Array(items) => match &**items {
            [Bulk(word), Int(cookie), Int(minutes), Int(is_uninitialized), Bulk(body)] if word == FOUND => {
                Some(Reply::Found {
                    is_uninitialized: *is_uninitialized != 0,
                    cookie: (action == Action::Acquire).then_some(narrow(cookie)?),
                    timeout_minutes: narrow(minutes)?,
                    body,
                })
            }
            [Bulk(word), Int(cookie), Int(since_ms), Int(age_ms)] if word == LOCKED => {
                Some(Reply::Locked { since_ms: *since_ms, age_ms: *age_ms, cookie: narrow(cookie)? })
            }
            _ => None,
        },
        _ => None,
    }
}
