//! MIGRATE: transfers keys to another server.
//!
//! The node acts as a client of both sides. It accesses its own keys through a connection to itself, so any
//! node may serve them, and locks nothing while it waits for the other server. After the transfer, it removes
//! the keys only if they have not changed since they were read; otherwise it transfers them again. After
//! several attempts it briefly holds back writes to this node.

use super::socket::Stream;
use super::{Batches, Connection};
use crate::engine::client::Client;
use crate::engine::client::Migration;
use crate::engine::error::CmdError;
use crate::state::clients::client_flag;
use crate::state::clients::pause::Paused;
use crate::state::clients::waiting::Waiter;
use crate::state::unix_ms;
use crate::worker::Worker;
use crate::worker::codec::Protocol;
use crate::worker::mail;
use shoal_protocol::resp::{OwnedArgs, Reply};
use std::cell::RefCell;
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpStream, UnixStream};
use tokio::time::timeout;

/// Maximum attempts to transfer keys that keep changing.
const ATTEMPTS: usize = 100;
/// After this many attempts, the node's clients are kept from writing, each time for `PAUSE_MS`.
const PATIENT_ATTEMPTS: usize = 3;
const PAUSE_MS: i64 = 20;
/// How long an idle connection to another server is kept for further keys.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

const NOT_CONNECTED: CmdError = CmdError::new("IOERR error or timeout connecting to the client");
const NOT_WRITTEN: CmdError = CmdError::new("IOERR error or timeout writing to target instance");
const NOT_READ: CmdError = CmdError::new("IOERR error or timeout reading to target instance");
const RESTLESS: CmdError =
    CmdError::new("ERR the keys change faster than they can be carried over; both servers have them now");

/// The reply for an error of the other server.
fn refused(text: &[u8]) -> CmdError {
    CmdError::quoting(&[b"ERR Target instance replied with error: ", text])
}

/// How a migration ended.
enum Outcome {
    /// There were no keys to transfer.
    NoKey,
    /// All keys were transferred.
    Done,
}

/// An idle connection to another server.
struct Parked {
    target: (String, String),
    stream: TcpStream,
    since: Instant,
}

thread_local! {
    /// The idle connections of this worker.
    static PARKED: RefCell<Vec<Parked>> = const { RefCell::new(Vec::new()) };
}

/// Runs `migration` and answers `waiter`, the request that asked for it.
pub(super) async fn answer(batches: Rc<Batches>, waiter: Arc<Waiter>, migration: Migration) {
    let worker = &batches.worker;
    let began = Instant::now();
    let outcome = carry(&batches, &waiter, &migration).await;
    mail::answer(worker, &waiter, began.elapsed(), |out| match outcome {
        Ok(Outcome::NoKey) => out.simple("NOKEY"),
        Ok(Outcome::Done) => out.ok(),
        Err(error) => {
            worker.stats().commands[waiter.row].failed.add(1);
            worker.state.count_error(worker.stats(), error.text());
            out.error(error.text());
        }
    });
}

async fn carry(batches: &Rc<Batches>, waiter: &Waiter, migration: &Migration) -> Result<Outcome, CmdError> {
    let worker = &batches.worker;
    let mut own = Server::own(batches, waiter)?;
    let mut keys: Vec<&[u8]> = migration.keys.iter().map(Vec::as_slice).collect();
    let mut found = own.read(&keys).await?;
    let mut exists = found.iter().map(Option::is_some);
    keys.retain(|_| exists.next().unwrap_or(false));
    found.retain(Option::is_some);
    if keys.is_empty() {
        return Ok(Outcome::NoKey);
    }
    let mut target = Server::other(worker, migration).await?;
    let mut replaces = migration.replace;
    for attempt in 1..=ATTEMPTS {
        let taken = target.restore(migration, &keys, &found, replaces).await?;
        let error = taken.iter().find_map(|reply| match reply {
            Reply::Error(text) => Some(refused(text)),
            _ => None,
        });
        let mut is_taken = taken.iter().map(|reply| !matches!(reply, Reply::Error(_)));
        keys.retain(|_| is_taken.next().unwrap_or(false));
        let is_done = migration.copy || keys.is_empty() || own.remove(waiter, &keys).await?;
        if let Some(error) = error {
            return Err(error);
        }
        if is_done {
            target.park(worker, migration);
            return Ok(Outcome::Done);
        }
        // The other server may already have the keys, in their old state.
        replaces = true;
        if attempt >= PATIENT_ATTEMPTS {
            let now_ms = unix_ms();
            worker.state.pause.begin(Paused::Writes, now_ms + PAUSE_MS, now_ms);
        }
        found = own.read(&keys).await?;
    }
    Err(RESTLESS)
}

/// A value and its remaining time in ms, 0 for ever; `None` if there is no such key.
type Found = Option<(Vec<u8>, i64)>;

/// A connection to a server.
struct Server<S> {
    stream: S,
    /// How long to wait for the server at a time.
    timeout: Duration,
    requests: Vec<u8>,
    asked: usize,
}

impl<S: AsyncRead + AsyncWrite + Unpin> Server<S> {
    fn new(stream: S, timeout: Duration) -> Server<S> {
        Server { stream, timeout, requests: Vec::new(), asked: 0 }
    }

    /// Adds a request to the next batch.
    fn ask<'a>(&mut self, request: impl IntoIterator<Item = &'a [u8]>) {
        OwnedArgs::from_iter(request).as_args().write_request(&mut self.requests);
        self.asked += 1;
    }

    /// Sends the batch and reads the replies.
    async fn replies(&mut self) -> Result<Vec<Reply>, CmdError> {
        let requests = std::mem::take(&mut self.requests);
        let mut unsent = &requests[..];
        while !unsent.is_empty() {
            match timeout(self.timeout, self.stream.write(unsent)).await {
                Ok(Ok(sent @ 1..)) => unsent = &unsent[sent..],
                _ => return Err(NOT_WRITTEN),
            }
        }
        let mut replies = Vec::with_capacity(self.asked);
        let (mut received, mut decoded) = (Vec::new(), 0);
        while replies.len() < self.asked {
            match Reply::decode(&received[decoded..]) {
                Ok(Some((reply, len))) => {
                    replies.push(reply);
                    decoded += len;
                }
                Ok(None) => {
                    if !matches!(
                        timeout(self.timeout, self.stream.read_buf(&mut received)).await,
                        Ok(Ok(1..))
                    ) {
                        return Err(NOT_READ);
                    }
                }
                Err(_) => return Err(NOT_READ),
            }
        }
        self.asked = 0;
        Ok(replies)
    }
}

impl Server<UnixStream> {
    /// Connects to this node. The user's right to run MIGRATE has already been checked.
    fn own(batches: &Rc<Batches>, waiter: &Waiter) -> Result<Server<UnixStream>, CmdError> {
        let (stream, served) = UnixStream::pair()
            .map_err(|error| CmdError::with(format!("ERR the keys cannot be read: {error}")))?;
        let worker = Rc::clone(&batches.worker);
        let mut client = Client::detached(&worker.state);
        (client.db, client.is_unpaused) = (waiter.db, true);
        client.shared.set_flag(client_flag::INTERNAL, true);
        let connection = Connection::new(worker, Stream::Unix(served), Protocol::Resp, client);
        tokio::task::spawn_local(connection.serve(Rc::clone(batches)));
        Ok(Server::new(stream, Duration::MAX))
    }

    /// Reads `keys` and watches them from then on.
    async fn read(&mut self, keys: &[&[u8]]) -> Result<Vec<Found>, CmdError> {
        self.ask([&b"WATCH"[..]].into_iter().chain(keys.iter().copied()));
        for key in keys {
            self.ask([b"DUMP", *key]);
            self.ask([b"PTTL", *key]);
        }
        let replies = self.own_replies().await?;
        let found = replies[1..].chunks(2).map(|pair| match pair {
            // If the key expires between the two requests, its time is -2.
            [Reply::Bulk(value), Reply::Int(ttl_ms @ (-1 | 0..))] => {
                Some((value.clone(), if *ttl_ms < 0 { 0 } else { *ttl_ms.max(&1) }))
            }
            _ => None,
        });
        Ok(found.collect())
    }

    /// Removes `keys` unless one of them has changed since they were read; returns whether it did.
    async fn remove(&mut self, waiter: &Waiter, keys: &[&[u8]]) -> Result<bool, CmdError> {
        // A client that no longer waits was told that nothing was transferred.
        if waiter.is_over() {
            return Ok(true);
        }
        self.ask([&b"MULTI"[..]]);
        self.ask([&b"DEL"[..]].into_iter().chain(keys.iter().copied()));
        self.ask([&b"EXEC"[..]]);
        let replies = self.own_replies().await?;
        Ok(!matches!(replies.last(), Some(Reply::Null)))
    }

    /// The replies of this node; fails if one is an error.
    async fn own_replies(&mut self) -> Result<Vec<Reply>, CmdError> {
        let replies = self.replies().await?;
        match replies.iter().find(|reply| matches!(reply, Reply::Error(_))) {
            Some(Reply::Error(text)) => Err(CmdError::quoting(&[text])),
            _ => Ok(replies),
        }
    }
}

impl Server<TcpStream> {
    /// Connects to the destination server.
    async fn other(worker: &Worker, migration: &Migration) -> Result<Server<TcpStream>, CmdError> {
        if migration.login.is_empty()
            && let Some(stream) = unpark(worker, migration)
        {
            return Ok(Server::new(stream, migration.timeout));
        }
        let port: u16 = migration.port.parse().map_err(|_| NOT_CONNECTED)?;
        let connecting = TcpStream::connect((&*migration.host, port));
        let stream = match timeout(migration.timeout, connecting).await {
            Ok(Ok(stream)) => stream,
            // Redis reports this error only when it first writes.
            Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused => return Err(NOT_WRITTEN),
            _ => return Err(NOT_CONNECTED),
        };
        let _ = stream.set_nodelay(true);
        let mut server = Server::new(stream, migration.timeout);
        if !migration.login.is_empty() {
            server.ask([&b"AUTH"[..]].into_iter().chain(migration.login.iter().map(Vec::as_slice)));
            if let [Reply::Error(text)] = &server.replies().await?[..] {
                return Err(refused(text));
            }
        }
        Ok(server)
    }

    /// Stores the values found for `keys` on the server and returns its answers. Keys that no longer exist
    /// here are removed there.
    async fn restore(
        &mut self,
        migration: &Migration,
        keys: &[&[u8]],
        found: &[Found],
        replaces: bool,
    ) -> Result<Vec<Reply>, CmdError> {
        self.ask([&b"SELECT"[..], migration.db.to_string().as_bytes()]);
        for (key, found) in keys.iter().zip(found) {
            let Some((value, ttl_ms)) = found else {
                self.ask([&b"DEL"[..], *key]);
                continue;
            };
            let ttl_ms = ttl_ms.to_string();
            let request = [&b"RESTORE"[..], *key, ttl_ms.as_bytes(), value];
            self.ask(request.into_iter().chain(replaces.then_some(&b"REPLACE"[..])));
        }
        let mut replies = self.replies().await?;
        // If the database could not be selected, the other answers are meaningless.
        match &replies[0] {
            Reply::Error(text) => Err(refused(text)),
            _ => Ok(replies.split_off(1)),
        }
    }

    /// Keeps the connection for a while, unless it is authenticated: other clients must first prove that they
    /// know the password.
    fn park(self, worker: &Rc<Worker>, migration: &Migration) {
        if !migration.login.is_empty() {
            return;
        }
        let target = (migration.host.clone(), migration.port.clone());
        let parked = Parked { target, stream: self.stream, since: Instant::now() };
        PARKED.with_borrow_mut(|all| all.push(parked));
        worker.state.migration_sockets.fetch_add(1, Ordering::Relaxed);
        let worker = Rc::clone(worker);
        tokio::task::spawn_local(async move {
            tokio::time::sleep(IDLE_TIMEOUT).await;
            let old = |parked: &mut Parked| parked.since.elapsed() >= IDLE_TIMEOUT;
            let gone = PARKED.with_borrow_mut(|all| all.extract_if(.., old).count());
            worker.state.migration_sockets.fetch_sub(gone, Ordering::Relaxed);
        });
    }
}

/// Returns a usable idle connection to the same server.
fn unpark(worker: &Worker, migration: &Migration) -> Option<TcpStream> {
    let is_meant = |parked: &Parked| parked.target == (migration.host.clone(), migration.port.clone());
    let stream =
        PARKED.with_borrow_mut(|all| Some(all.swap_remove(all.iter().position(is_meant)?).stream))?;
    worker.state.migration_sockets.fetch_sub(1, Ordering::Relaxed);
    // A connection that the server has closed is readable.
    let would_wait =
        stream.try_read(&mut [0]).is_err_and(|error| error.kind() == std::io::ErrorKind::WouldBlock);
    would_wait.then_some(stream)
}
