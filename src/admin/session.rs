//! What one HTTP request may do: it runs commands as its user, over the connection of the embedding API.
//!
//! So rights, ACL LOG and the routing to other nodes are those of any client. What is read from the node's state
//! without a command needs the right to the command that shows the same.

use super::serve::Peer;
use crate::cache::connection::Connection;
use crate::cache::host::Host;
use crate::cache::request::Request;
use crate::engine::admit::permission;
use crate::engine::client::Client;
use crate::engine::error::CmdError;
use crate::engine::table::{self, Row, rename};
use crate::state::acl::User;
use crate::state::clients::{ClientShared, client_flag};
use crate::state::{State, unix_ms};
use axum::Json;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use shoal_protocol::resp::{OwnedArgs, Reply};
use std::net::SocketAddr;
use std::sync::Arc;

/// A request's user, and where it comes from.
#[derive(Clone)]
pub(super) struct Session {
    host: Arc<Host>,
    user: Arc<User>,
    pub has_logged_in: bool,
    address: SocketAddr,
    local: SocketAddr,
}

impl Session {
    /// The session of a request without credentials.
    pub(super) fn anonymous(host: Arc<Host>, peer: &Peer) -> Session {
        let user = Arc::clone(host.state.acl.default_user());
        Session { host, user, has_logged_in: false, address: peer.address, local: peer.local }
    }

    /// Logs in as AUTH does, and records a failure in ACL LOG.
    pub(super) fn log_in(self, name: &[u8], password: &[u8]) -> Result<Session, Failure> {
        let state = self.state();
        let Some(user) = state.acl.authenticate(name, password) else {
            permission::note_wrong_password(state, &self.detached(), b"AUTH", name);
            return Err(if state.cluster.is_learning() {
                Failure::unavailable("this node has not joined its cluster yet, and does not know its users")
            } else {
                Failure::new(StatusCode::UNAUTHORIZED, "wrong user or password, or the user is disabled")
            });
        };
        Ok(Session { user, has_logged_in: true, ..self })
    }

    pub(super) fn state(&self) -> &State {
        &self.host.state
    }

    pub(super) fn user(&self) -> &User {
        &self.user
    }

    /// Whether the user may run `command` in the database `db`.
    pub(super) fn may(&self, db: usize, command: &[&str]) -> bool {
        let (state, args) = (self.state(), args_of(command));
        (db == 0 || self.may(0, &["SELECT", &db.to_string()]))
            && self
                .row(&args)
                .is_ok_and(|row| permission::check(state, &self.user, db, row, args.as_args()).is_ok())
    }

    /// Checks that the user may run `command`, and records a refusal in ACL LOG.
    pub(super) fn require(&self, command: &[&str]) -> Result<(), Failure> {
        let args = args_of(command);
        Ok(permission::admit_waiting(self.state(), &self.detached(), self.row(&args)?, args.as_args())?)
    }

    /// Has a worker run `look`, which may enter partitions.
    pub(super) async fn on_worker<T: Send + 'static>(&self, look: fn(&State) -> T) -> Result<T, Failure> {
        let state = Arc::clone(&self.host.state);
        self.host
            .run(async move { look(&state) })
            .await
            .map_err(|error| Failure::unavailable(error.to_string()))
    }

    /// Runs one command in database 0.
    pub(super) async fn run(&self, command: &[&str]) -> Result<Reply, Failure> {
        self.connect(0)?.run(command).await
    }

    /// Opens a connection to the database `db`.
    pub(super) fn connect(&self, db: usize) -> Result<Commands<'_>, Failure> {
        let state = self.state();
        if db >= state.keyspace.databases() {
            return Err(Failure::new(StatusCode::BAD_REQUEST, format!("there is no database {db}")));
        }
        if db != 0 {
            self.require(&["SELECT", &db.to_string()])?;
        }
        let shared = state.clients.add(self.address.to_string(), self.local.to_string(), unix_ms());
        // It follows no redirections.
        shared.set_flag(client_flag::EMBEDDED, true);
        shared.labels.lock().name = b"admin-port".to_vec();
        let mut client = self.client(shared);
        client.select(db);
        Ok(Commands { session: self, connection: Connection::of(&self.host, client) })
    }

    /// The row of a command, unless `rename-command` hides it from those who do not know its new name.
    fn row(&self, args: &OwnedArgs) -> Result<&'static Row, Failure> {
        match rename::resolve(&self.state().config, args.as_args()) {
            Ok(None) => Ok(table::find(args.as_args())?),
            _ => Err(Failure::forbidden(format!("rename-command hides {}", text(&args.as_args()[0])))),
        }
    }

    fn detached(&self) -> Client {
        self.client(self.state().clients.detached_at(
            self.address.to_string(),
            self.local.to_string(),
            unix_ms(),
        ))
    }

    fn client(&self, shared: Arc<ClientShared>) -> Client {
        let mut client = Client::new(shared, Arc::clone(&self.user));
        client.log_in(Arc::clone(&self.user));
        // Without credentials it may act only as long as the default user has no password.
        client.authenticated = self.has_logged_in;
        client
    }
}

fn args_of(command: &[&str]) -> OwnedArgs {
    command.iter().map(|word| word.as_bytes()).collect()
}

/// A session's connection to the node.
pub(super) struct Commands<'a> {
    session: &'a Session,
    connection: Connection,
}

impl Commands<'_> {
    /// Runs a command; an error reply is a failure.
    pub(super) async fn run(&mut self, command: &[&str]) -> Result<Reply, Failure> {
        self.session.row(&args_of(command))?;
        self.connection.send(&[Request::new(command[0]).args(&command[1..])]);
        match self.connection.receive(&self.session.host).await {
            Ok(Some(Reply::Error(error))) => Err(Failure::of_reply(&error)),
            Ok(Some(reply)) => Ok(reply),
            Ok(None) | Err(_) => Err(Failure::unavailable("the node has closed the connection")),
        }
    }

    /// Runs a command on every node; returns the address and the reply of each, which may be an error.
    pub(super) async fn run_on_each(&mut self, command: &[&str]) -> Result<Vec<(String, Reply)>, Failure> {
        self.session.row(&args_of(command))?;
        let reply = self.run(&[&["CLUSTER", "EACH"], command].concat()).await?;
        Ok(pairs(&reply).map(|(address, reply)| (text(bytes(address)), reply.clone())).collect())
    }
}

/// The elements of an array; none for any other reply.
pub(super) fn items(reply: &Reply) -> &[Reply] {
    if let Reply::Array(items) = reply { items } else { &[] }
}

/// The names and values of a map in RESP2.
pub(super) fn pairs(reply: &Reply) -> impl Iterator<Item = (&Reply, &Reply)> {
    items(reply).chunks_exact(2).map(|pair| (&pair[0], &pair[1]))
}

/// The value of `name` in a map in RESP2.
pub(super) fn field<'a>(reply: &'a Reply, name: &str) -> &'a Reply {
    pairs(reply).find(|(own, _)| bytes(own) == name.as_bytes()).map_or(&Reply::Null, |(_, value)| value)
}

/// The bytes of a string or an error; none for any other reply.
pub(super) fn bytes(reply: &Reply) -> &[u8] {
    match reply {
        Reply::Simple(bytes) | Reply::Bulk(bytes) | Reply::Error(bytes) => bytes,
        _ => &[],
    }
}

/// A number, also one in a string; 0 for any other reply.
pub(super) fn number(reply: &Reply) -> i64 {
    match reply {
        Reply::Int(number) => *number,
        other => crate::text::number::parse_i64(bytes(other)).unwrap_or(0),
    }
}

pub(super) fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// Why a request is not answered. Its response is a JSON object with an `error`.
#[derive(Debug)]
pub(super) struct Failure {
    pub status: StatusCode,
    pub why: String,
}

impl Failure {
    pub(super) fn new(status: StatusCode, why: impl Into<String>) -> Failure {
        Failure { status, why: why.into() }
    }

    pub(super) fn needs_login() -> Failure {
        Failure::new(StatusCode::UNAUTHORIZED, "this needs the name and password of an ACL user")
    }

    pub(super) fn forbidden(why: impl Into<String>) -> Failure {
        Failure::new(StatusCode::FORBIDDEN, why)
    }

    pub(super) fn unavailable(why: impl Into<String>) -> Failure {
        Failure::new(StatusCode::SERVICE_UNAVAILABLE, why)
    }

    fn of_reply(error: &[u8]) -> Failure {
        let why = text(error);
        let status = match why.split(' ').next() {
            Some("NOAUTH") => StatusCode::UNAUTHORIZED,
            Some("NOPERM") => StatusCode::FORBIDDEN,
            Some("LOADING" | "BUSY" | "CLUSTERDOWN" | "UNKNOWN") => StatusCode::SERVICE_UNAVAILABLE,
            _ => StatusCode::CONFLICT,
        };
        Failure { status, why }
    }
}

impl From<CmdError> for Failure {
    fn from(error: CmdError) -> Failure {
        Failure::of_reply(error.text())
    }
}

impl IntoResponse for Failure {
    fn into_response(self) -> Response {
        let mut response = (self.status, Json(serde_json::json!({ "error": self.why }))).into_response();
        if self.status == StatusCode::UNAUTHORIZED {
            let challenge = HeaderValue::from_static("Basic realm=\"Shoal\", charset=\"UTF-8\"");
            response.headers_mut().insert(header::WWW_AUTHENTICATE, challenge);
        }
        response
    }
}
