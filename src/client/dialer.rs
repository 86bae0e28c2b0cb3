//! Opens a thread's connections to one upstream server, and checks that server in the background while it is down.
//!
//! A server is down once it has made a request wait in vain. From then on the requests of all threads fail at once, and only
//! the check waits. The failure of a connection that only one client uses proves less, and only starts a check.
//!
//! Invariant: a server is down only while one task checks it.

use super::pipeline::Dialect;
use super::role::{Role, RoleCheck};
use super::{Client, ClientError, Endpoint, within};
use crate::config::id;
use crate::config::table::Id;
use crate::state::unix_ms;
use crate::state::upstream::ServerStats;
use crate::text::error_code::ErrorCode;
use crate::worker::tasks::spawn_local;
use shoal_protocol::resp::Reply;
use std::cell::Cell;
use std::io::{self, ErrorKind};
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::sync::atomic::Ordering::{Relaxed, Release};
use std::time::Duration;
use tokio::time::{Instant, sleep_until};

/// The least time between the beginnings of two checks.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// Checks end after this time without a request, as the server may have left its cluster for good.
const UNWANTED_AFTER: Duration = Duration::from_secs(600);
/// The failures of a server are logged at most once in this time.
const LOG_INTERVAL_MS: i64 = 10_000;
/// How the refusal of a server begins that wants a login.
pub(super) const NO_LOGIN: &[u8] = b"NOAUTH ";

/// The way to a server.
pub(crate) struct Dialer {
    /// What messages call the server.
    pub name: String,
    /// Gives the endpoint for a new connection, or the reason why there is none.
    pub locate: Box<dyn Fn() -> io::Result<Endpoint>>,
    pub stats: Arc<ServerStats>,
    /// Logs why requests have failed.
    pub log: Box<dyn Fn(&str)>,
    pub is_sentinel: bool,
    /// The directive that has its password.
    pub login: Id,
    /// Set if Sentinels name the server, which may have another role by now.
    pub role_check: Option<RoleCheck>,
    /// Whether others take its keys while it is down. Then it is also down if it fails quickly.
    pub is_ejectable: bool,
    /// Set once a connection for RESP3 has had to speak RESP2.
    pub lacks_resp3: Rc<Cell<bool>>,
}

impl Dialer {
    /// Opens a connection that uses database `db`, within the timeout. A server of Sentinels must be the primary.
    pub(crate) async fn open(&self, dialect: Dialect, db: usize) -> Result<Client, ClientError> {
        self.open_as(Some(Role::Primary), dialect, db).await
    }

    /// [`Dialer::open`] for another `role`, or for any.
    pub(super) async fn open_as(
        &self,
        role: Option<Role>,
        dialect: Dialect,
        db: usize,
    ) -> Result<Client, ClientError> {
        let endpoint = (self.locate)().map_err(ClientError::Connect)?;
        let opening = async {
            let mut client = self.logged_in(&endpoint, role, dialect).await?;
            if dialect == Dialect::Resp3 {
                match client.call(["HELLO", "3"]).await {
                    Ok(Reply::Error(text)) if ErrorCode::of(&text) == ErrorCode::NoAuth => {
                        return Err(ClientError::Refused(text));
                    }
                    Ok(Reply::Error(_)) => self.lacks_resp3.set(true),
                    Ok(_) => {}
                    Err(error) if is_slow(&error) => return Err(error),
                    // twemproxy closes the connection at a command that it does not know.
                    Err(_) => {
                        client = self.logged_in(&endpoint, role, dialect).await?;
                        self.lacks_resp3.set(true);
                    }
                }
            }
            if db != 0
                && let Reply::Error(text) = client.call(["SELECT", &db.to_string()]).await?
            {
                return Err(ClientError::Refused(text));
            }
            Ok(client)
        };
        let mut client =
            within(endpoint.timeout, async { Ok(opening.await) }).await.map_err(ClientError::Connect)??;
        client.peer = client.peer.map(|peer| self.stats.addresses.lock().hold(*peer));
        self.stats.connects.fetch_add(1, Relaxed);
        Ok(client)
    }

    async fn logged_in(
        &self,
        endpoint: &Endpoint,
        role: Option<Role>,
        dialect: Dialect,
    ) -> Result<Client, ClientError> {
        let mut client = Client::connect(&Endpoint { login: Vec::new(), ..endpoint.clone() }).await?;
        if matches!(dialect, Dialect::Text | Dialect::Binary) {
            client.log_in_to_memcached(&endpoint.login, dialect == Dialect::Binary).await?;
        } else if self.is_sentinel {
            self.log_in_to_sentinel(&mut client, &endpoint.login).await?;
        } else {
            client.log_in(&endpoint.login).await?;
        }
        if let (Some(check), Some(role)) = (&self.role_check, role) {
            check.require(&mut client, role).await?;
        }
        Ok(client)
    }

    async fn log_in_to_sentinel(&self, client: &mut Client, login: &[Vec<u8>]) -> Result<(), ClientError> {
        let is_open = !matches!(client.call(["PING"]).await?, Reply::Error(_));
        // It gets the servers' password only if it asks for one: mostly only they have one.
        if is_open && self.login == id::UPSTREAM_AUTH {
            return Ok(());
        }
        match client.log_in(login).await {
            // Sentinels get their password one after the other.
            Err(ClientError::Refused(_)) if is_open => Ok(()),
            Err(ClientError::Refused(text)) => {
                Err(ClientError::Refused([&text[..], b" (check upstream-sentinel-auth)"].concat()))
            }
            outcome => outcome,
        }
    }

    /// Counts `requests` as failed, for this reason, and the server as failing.
    pub(crate) fn count_failures(&self, requests: usize, why: &str) {
        if !self.stats.is_failing.load(Relaxed) {
            self.stats.failing_since_ms.store(unix_ms(), Relaxed);
            self.stats.is_failing.store(true, Release);
        }
        self.report(requests, why);
    }

    /// Counts and logs failed `requests`, without a verdict on the server.
    pub(crate) fn report(&self, requests: usize, why: &str) {
        let (stats, now_ms) = (&self.stats, unix_ms());
        stats.failed.fetch_add(requests as u64, Relaxed);
        if now_ms - stats.logged_ms.load(Relaxed) >= LOG_INTERVAL_MS {
            stats.logged_ms.store(now_ms, Relaxed);
            (self.log)(why);
        }
    }

    /// Whether the server is down if a new connection ends with this `error`.
    pub(super) fn is_outage(&self, error: &ClientError) -> bool {
        is_slow(error)
            || self.is_ejectable && !matches!(error, ClientError::Refused(_) | ClientError::Garbled(_))
    }

    /// Checks the server once, while requests go on. It is taken down only if the check fails, too.
    pub(crate) fn suspect(self: &Rc<Self>, dialect: Dialect) {
        if self.stats.is_down() || self.stats.is_suspected.swap(true, Relaxed) {
            return;
        }
        let dialer = Rc::clone(self);
        spawn_local(async move {
            let (stats, began) = (&dialer.stats, Instant::now());
            let answered = stats.answered.load(Relaxed);
            // A server that takes no new connection may still serve the open ones.
            if let Err(error) = dialer.check(dialect).await
                && stats.answered.load(Relaxed) == answered
            {
                dialer.count_failures(0, &format!("{}: {error}", dialer.name));
                if dialer.is_outage(&error) {
                    dialer.take_down(dialect, &error);
                }
            }
            sleep_until(began + CHECK_INTERVAL).await;
            stats.is_suspected.store(false, Relaxed);
        });
    }

    /// Checks a failing server that gets no requests, which would show that it is back.
    pub(crate) fn recheck(self: &Rc<Self>) {
        if self.stats.is_down() || self.stats.is_suspected.swap(true, Relaxed) {
            return;
        }
        let dialer = Rc::clone(self);
        spawn_local(async move {
            if dialer.check(Dialect::Resp2).await.is_ok() {
                dialer.stats.is_failing.store(false, Relaxed);
            }
            dialer.stats.is_suspected.store(false, Relaxed);
        });
    }

    /// Keeps requests from the server until it answers in this `dialect`.
    pub(super) fn take_down(self: &Rc<Self>, dialect: Dialect, error: &ClientError) {
        *self.stats.why_down.lock() = format!("{}: {error}", self.name);
        if self.stats.set_down(true) {
            spawn_local(Outage(Arc::clone(&self.stats)).watch(Rc::downgrade(self), dialect));
        }
    }

    /// Whether the server is ready for requests.
    async fn check(&self, dialect: Dialect) -> Result<bool, ClientError> {
        let mut client = self.open_as(None, dialect, 0).await?;
        match dialect {
            Dialect::Resp2 | Dialect::Resp3 => client.queue(["PING"]),
            Dialect::Text | Dialect::Binary => client.queue_memcached_check(dialect == Dialect::Binary),
        }
        client.send().await?;
        client.fill().await?;
        Ok(!self.is_ejectable || ErrorCode::of_reply(client.input()) != Some(ErrorCode::Loading))
    }
}

/// Whether an error comes only after a wait.
pub(crate) fn is_slow(error: &ClientError) -> bool {
    let (ClientError::Connect(error) | ClientError::Read(error) | ClientError::Write(error)) = error else {
        return false;
    };
    matches!(error.kind(), ErrorKind::TimedOut | ErrorKind::HostUnreachable)
}

/// A server is down until this is dropped.
struct Outage(Arc<ServerStats>);

impl Outage {
    /// Checks the server until it is back, or nobody needs it.
    async fn watch(self, dialer: Weak<Dialer>, dialect: Dialect) {
        let (mut failed, mut wanted) = (0, Instant::now());
        while let Some(dialer) = dialer.upgrade().filter(|_| wanted.elapsed() < UNWANTED_AFTER) {
            let began = Instant::now();
            match dialer.check(dialect).await {
                Ok(true) => return self.0.is_failing.store(false, Relaxed),
                // Requests find that out without waiting, and tell their clients the new reason.
                Err(error) if !dialer.is_outage(&error) => return,
                _ => sleep_until(began + CHECK_INTERVAL).await,
            }
            if dialer.is_ejectable || failed != self.0.failed.load(Relaxed) {
                (failed, wanted) = (self.0.failed.load(Relaxed), began);
            }
        }
    }
}

impl Drop for Outage {
    fn drop(&mut self) {
        self.0.set_down(false);
    }
}
