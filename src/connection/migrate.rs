//! MIGRATE: transfers keys to another server.
//!
//! The node acts as a client of both sides. It accesses its own keys through a connection to itself, so any
//! node may serve them, and locks nothing while it waits for the other server. After the transfer, it removes
//! the keys only if they have not changed since they were read; otherwise it transfers them again. After
//! several attempts it briefly holds back writes to this node.

use super::Batches;
use crate::client::{self, Address, ClientError, Endpoint};
use crate::config::id;
use crate::engine::client::Client;
use crate::engine::client::job::Migration;
use crate::engine::error::{self, CmdError};
use crate::memory::{self, Copies};
use crate::os::AsyncLocalStream;
use crate::state::clients::waiting::Waiter;
use crate::state::cluster::protection::requires_certificates;
use crate::state::unix_ms;
use crate::text::number::parse_i64;
use crate::worker::Worker;
use crate::worker::mail;
use crate::worker::tasks::spawn_local;
use shoal_protocol::resp::Reply;
use std::cell::RefCell;
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// Maximum attempts to transfer keys that keep changing.
const ATTEMPTS: usize = 100;
/// After this many attempts, the node's clients are kept from writing, each time for `PAUSE_MS`.
const PATIENT_ATTEMPTS: usize = 3;
const PAUSE_MS: i64 = 20;
/// How many keys are asked for before their values are read.
const KEYS_AT_ONCE: usize = 16;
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
    client: client::Client,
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
            out.error(error.text());
        }
    });
}

async fn carry(batches: &Rc<Batches>, waiter: &Waiter, migration: &Migration) -> Result<Outcome, CmdError> {
    let worker = &batches.worker;
    let mut own = Own::connect(batches, waiter)?;
    let mut keys: Vec<&[u8]> = migration.keys.iter().map(Vec::as_slice).collect();
    let mut found = own.read(&keys).await?;
    let mut exists = found.iter().map(Option::is_some);
    keys.retain(|_| exists.next().unwrap_or(false));
    found.retain(Option::is_some);
    if keys.is_empty() {
        return Ok(Outcome::NoKey);
    }
    let mut target = Destination::connect(worker, migration).await?;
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
            worker.state.pause.hold_own_writes(unix_ms() + PAUSE_MS);
        }
        found.clear();
        found = own.read(&keys).await?;
    }
    Err(RESTLESS)
}

/// A value and its remaining time in ms, 0 for ever; `None` if there is no such key.
type Found = Option<(Vec<u8>, i64)>;

/// The reply for a failure of the connection to a server.
fn failed(error: ClientError) -> CmdError {
    match error {
        // Redis reports this error only when it first writes.
        ClientError::Connect(error) if error.kind() == io::ErrorKind::ConnectionRefused => NOT_WRITTEN,
        ClientError::Connect(_) => NOT_CONNECTED,
        ClientError::Write(_) => NOT_WRITTEN,
        ClientError::Refused(text) => refused(&text),
        ClientError::Read(_) | ClientError::Garbled(_) => NOT_READ,
    }
}

/// A connection to this node.
struct Own(client::Client);

impl Own {
    /// Connects. The user's right to run MIGRATE has already been checked.
    fn connect(batches: &Rc<Batches>, waiter: &Waiter) -> Result<Own, CmdError> {
        let mut own = Client::detached(&batches.worker.state);
        own.db = waiter.db;
        let stream = super::open_internal(batches, own)
            .and_then(AsyncLocalStream::from_std)
            .map_err(|error| CmdError::with(format!("ERR the keys cannot be read: {error}")))?;
        Ok(Own(client::Client::over(stream, Duration::MAX)))
    }

    /// Reads `keys` and watches them from then on.
    async fn read(&mut self, keys: &[&[u8]]) -> Result<Vec<Found>, CmdError> {
        self.0.queue([&b"WATCH"[..]].into_iter().chain(keys.iter().copied()));
        let mut found = Vec::with_capacity(keys.len());
        let mut bytes = 0;
        for some in keys.chunks(KEYS_AT_ONCE) {
            for key in some {
                self.0.queue([b"DUMP", *key]);
                self.0.queue([b"PTTL", *key]);
            }
            self.0.send().await.map_err(failed)?;
            // WATCH goes with the first keys: each round trip gives others time to change them.
            if found.is_empty()
                && let Reply::Error(text) = self.0.receive().await.map_err(failed)?
            {
                return Err(CmdError::quoting(&[&text]));
            }
            for _ in some {
                bytes += self.next_bulk_len().await?;
                if !memory::fits(Copies::Message, bytes) {
                    return Err(error::TAKES_TOO_MUCH);
                }
                let value = self.0.receive().await.map_err(failed)?;
                found.push(match (value, self.0.receive().await.map_err(failed)?) {
                    (Reply::Error(text), _) | (_, Reply::Error(text)) => {
                        return Err(CmdError::quoting(&[&text]));
                    }
                    (Reply::Bulk(value), Reply::Int(-1)) => Some((value, 0)),
                    (Reply::Bulk(value), Reply::Int(ttl_ms @ 0..)) => Some((value, ttl_ms.max(1))),
                    // If the key expires between the two requests, its time is -2.
                    _ => None,
                });
            }
        }
        Ok(found)
    }

    /// The length of the next reply if it is a string, or else 0. Only its first line needs to have arrived.
    async fn next_bulk_len(&mut self) -> Result<usize, CmdError> {
        loop {
            let input = self.0.input();
            if let Some(end) = memchr::memchr(b'\r', input) {
                let len = input[..end].strip_prefix(b"$").and_then(parse_i64);
                return Ok(len.and_then(|len| usize::try_from(len).ok()).unwrap_or(0));
            }
            self.0.fill().await.map_err(failed)?;
        }
    }

    /// Removes `keys` unless one of them has changed since they were read; returns whether it did.
    async fn remove(&mut self, waiter: &Waiter, keys: &[&[u8]]) -> Result<bool, CmdError> {
        // A client that no longer waits was told that nothing was transferred.
        if waiter.is_over() {
            return Ok(true);
        }
        self.0.queue([&b"MULTI"[..]]);
        self.0.queue([&b"DEL"[..]].into_iter().chain(keys.iter().copied()));
        self.0.queue([&b"EXEC"[..]]);
        let replies = self.own_replies().await?;
        Ok(!matches!(replies.last(), Some(Reply::Null)))
    }

    /// The replies of this node; fails if one is an error.
    async fn own_replies(&mut self) -> Result<Vec<Reply>, CmdError> {
        let replies = self.0.replies().await.map_err(failed)?;
        match replies.iter().find(|reply| matches!(reply, Reply::Error(_))) {
            Some(Reply::Error(text)) => Err(CmdError::quoting(&[text])),
            _ => Ok(replies),
        }
    }
}

/// A connection to the destination server.
struct Destination(client::Client);

impl Destination {
    async fn connect(worker: &Worker, migration: &Migration) -> Result<Destination, CmdError> {
        if migration.login.is_empty()
            && let Some(mut client) = unpark(worker, migration)
        {
            client.timeout = migration.timeout;
            return Ok(Destination(client));
        }
        let port = migration.port.parse().map_err(|_| NOT_CONNECTED)?;
        let endpoint = Endpoint {
            address: Address { host: migration.host.clone(), port },
            source: worker.state.config.text(id::BIND_SOURCE_ADDR),
            login: migration.login.clone(),
            // As in Redis, `tls-cluster yes` covers keys that are moved. The target need not be a node, so `auto` does not.
            tls: worker
                .state
                .cluster
                .tls()
                .filter(|_| requires_certificates(&worker.state.config))
                .map(|tls| tls.connector),
            timeout: migration.timeout,
        };
        client::Client::connect(&endpoint).await.map(Destination).map_err(failed)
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
        self.0.queue([&b"SELECT"[..], migration.db.to_string().as_bytes()]);
        for (key, found) in keys.iter().zip(found) {
            let Some((value, ttl_ms)) = found else {
                self.0.queue([&b"DEL"[..], *key]);
                continue;
            };
            let ttl_ms = ttl_ms.to_string();
            let request = [&b"RESTORE"[..], *key, ttl_ms.as_bytes(), value];
            self.0.queue(request.into_iter().chain(replaces.then_some(&b"REPLACE"[..])));
        }
        let mut replies = self.0.replies().await.map_err(failed)?;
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
        let parked = Parked { target, client: self.0, since: Instant::now() };
        PARKED.with_borrow_mut(|all| all.push(parked));
        worker.state.migration_sockets.fetch_add(1, Ordering::Relaxed);
        let worker = Rc::clone(worker);
        spawn_local(async move {
            tokio::time::sleep(IDLE_TIMEOUT).await;
            let old = |parked: &mut Parked| parked.since.elapsed() >= IDLE_TIMEOUT;
            let gone = PARKED.with_borrow_mut(|all| all.extract_if(.., old).count());
            worker.state.migration_sockets.fetch_sub(gone, Ordering::Relaxed);
        });
    }
}

/// Returns a usable idle connection to the same server.
fn unpark(worker: &Worker, migration: &Migration) -> Option<client::Client> {
    let is_meant = |parked: &Parked| parked.target == (migration.host.clone(), migration.port.clone());
    let mut client =
        PARKED.with_borrow_mut(|all| Some(all.swap_remove(all.iter().position(is_meant)?).client))?;
    worker.state.migration_sockets.fetch_sub(1, Ordering::Relaxed);
    client.is_quiet().then_some(client)
}
