//! What one HTTP request may do: it runs commands as its user, over the connection of the embedding API.
//!
//! So rights, ACL LOG and the routing to other nodes are those of any client. What is read from the node's state
//! without a command needs the right to the command that shows the same.

use super::serve::Peer;
use crate::cache::connection::Connection;
use crate::cache::host::Host;
use crate::cache::request::Request;
use crate::engine::admit::permission::{self, KeyFilter};
use crate::engine::client::{Client, Login};
use crate::engine::error::CmdError;
use crate::engine::table::{self, Row, rename};
use crate::state::acl::User;
use crate::state::acl::rules::Rules;
use crate::state::acl::selector::Access;
use crate::state::clients::{ClientShared, client_flag};
use crate::state::cluster::users::Users;
use crate::state::{State, unix_ms};
use crate::text::error_code::ErrorCode;
use axum::Json;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use shoal_protocol::resp::{OwnedArgs, Reply};
use std::net::SocketAddr;
use std::sync::Arc;

/// The name of a session's connections in CLIENT LIST.
pub(super) const CLIENT_NAME: &str = "admin-port";

/// A request's user, and where it comes from.
#[derive(Clone)]
pub(super) struct Session {
    host: Arc<Host>,
    user: Arc<User>,
    /// The user's rules at the login.
    rules: Arc<Rules>,
    pub has_logged_in: bool,
    /// Whether it has shown a password or a certificate. A user without a password logs in with any.
    pub has_proof: bool,
    /// How well the node knew the users before the login.
    users: Users,
    address: SocketAddr,
    local: SocketAddr,
}

impl Session {
    /// The session of a request without credentials.
    pub(super) fn anonymous(host: Arc<Host>, peer: &Peer) -> Session {
        let user = Arc::clone(host.state.acl.default_user());
        Session {
            users: host.state.users(),
            host,
            rules: user.rules(),
            user,
            has_logged_in: false,
            has_proof: false,
            address: peer.address,
            local: peer.local,
        }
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
        let rules = user.rules();
        Ok(Session { has_proof: !rules.no_password, rules, user, has_logged_in: true, ..self })
    }

    /// Logs in as the user that the certificate `names`, or stays the default user if that needs no password.
    pub(super) fn without_password(self, names: &[String]) -> Result<Session, Failure> {
        if !names.is_empty() {
            if let Some(user) = permission::certified_user(self.state(), &self.detached(), names) {
                return Ok(Session {
                    rules: user.rules(),
                    user,
                    has_logged_in: true,
                    has_proof: true,
                    ..self
                });
            }
            if self.state().may_lack_users() || self.users != Users::Current {
                return Err(Failure::unavailable("this node does not know its cluster's users yet"));
            }
        }
        if self.user.is_open() { Ok(self) } else { Err(Failure::needs_login()) }
    }

    pub(super) fn state(&self) -> &State {
        &self.host.state
    }

    pub(super) fn user(&self) -> &User {
        &self.user
    }

    /// Whether the user may run `command` in the database `db`.
    pub(super) fn may(&self, db: usize, command: &[impl AsRef<[u8]>]) -> bool {
        let (state, args) = (self.state(), args_of(command));
        (db == 0 || self.may(0, &["SELECT", &db.to_string()]))
            && self
                .row(&args)
                .is_ok_and(|row| permission::check(state, &self.user, db, row, args.as_args()).is_ok())
    }

    /// Whether the user may run `command` on all nodes.
    pub(super) fn may_on_each(&self, command: &[&str]) -> bool {
        self.may(0, command) && self.may(0, &[&["CLUSTER", "EACH"], command].concat())
    }

    /// Whether the user may run `command`, which finds its keys itself, and read `key` with it.
    pub(super) fn may_find(&self, db: usize, command: &[&str], key: &[u8]) -> bool {
        let args = args_of(command);
        let filter =
            |row| KeyFilter::of_user(self.state(), &self.user, db, row, args.as_args(), Access::READ);
        self.row(&args).is_ok_and(|row| filter(row).allows(key)) && self.may(db, command)
    }

    /// Whether the user may run `command`, a read of one key, on every key of the database `db`.
    pub(super) fn may_on_all_keys(&self, db: usize, command: &[&str]) -> bool {
        let args = args_of(command);
        let reads_all = |row| permission::may_read_all(self.state(), &self.user, db, row, args.as_args());
        self.may(db, command) && self.row(&args).is_ok_and(reads_all)
    }

    /// Checks that the user may run `command`, and records a refusal in ACL LOG.
    pub(super) fn require(&self, command: &[&str]) -> Result<(), Failure> {
        self.require_in(0, command)
    }

    /// [`Session::require`] in the database `db`.
    pub(super) fn require_in(&self, db: usize, command: &[impl AsRef<[u8]>]) -> Result<(), Failure> {
        let (args, mut client) = (args_of(command), self.detached());
        client.select(db);
        Ok(permission::admit_waiting(self.state(), &client, self.row(&args)?, args.as_args())?)
    }

    /// Checks that the database `db` exists, and that the user may select it.
    pub(super) fn require_database(&self, db: usize) -> Result<(), Failure> {
        if db >= self.state().keyspace.databases() {
            return Err(Failure::new(StatusCode::BAD_REQUEST, format!("there is no database {db}")));
        }
        if db == 0 { Ok(()) } else { self.require(&["SELECT", &db.to_string()]) }
    }

    /// Fails while the cluster may have a password that this node has not learned yet.
    pub(super) fn require_known_users(&self) -> Result<(), Failure> {
        if self.state().cluster.is_learning() {
            return Err(Failure::unavailable("this node has not joined its cluster yet"));
        }
        if self.users != Users::Current {
            return Err(Failure::unavailable("this node has no lease, and may not know the current users"));
        }
        Ok(())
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
        self.require_database(db)?;
        let mut client = self.client(self.register());
        if self.users != Users::Current {
            client.login = Login::Provisional;
            self.state().assume(&client.shared, &self.user);
            if !self.user.rules().includes(&self.rules) {
                self.state().clients.remove(client.shared.id);
                return Err(Failure::needs_login());
            }
        }
        Ok(self.open(db, client))
    }

    /// The reply to ITEM.PEEK for each of `keys`, which may be an error. This alone runs with the node's own rights, so the
    /// caller must check the user's for all that it shows.
    pub(super) async fn peek(
        &self,
        db: usize,
        keys: &[Vec<u8>],
        options: &[&str],
    ) -> Result<Vec<Reply>, Failure> {
        self.require_known_users()?;
        self.row(&args_of(&["ITEM.PEEK", ""]))?;
        let mut commands = self.open(db, Client::embedded(self.state(), self.register()));
        let requests: Vec<Request> =
            keys.iter().map(|key| Request::new("ITEM.PEEK").arg(key).args(options)).collect();
        commands.connection.send(&requests);
        let mut replies = Vec::new();
        for _ in keys {
            replies.push(commands.receive().await?);
        }
        Ok(replies)
    }

    fn register(&self) -> Arc<ClientShared> {
        let shared = self.state().clients.add(self.address.to_string(), self.local.to_string(), unix_ms());
        // A session cannot follow redirections, and embedded clients are sent none.
        shared.set_flag(client_flag::EMBEDDED | client_flag::ADMIN_PORT, true);
        shared.labels.lock().name = CLIENT_NAME.into();
        shared
    }

    fn open(&self, db: usize, mut client: Client) -> Commands<'_> {
        client.select(db);
        Commands { session: self, connection: Connection::of(&self.host, client) }
    }

    /// The row of a command, unless `rename-command` hides it from those who do not know its new name.
    fn row(&self, args: &OwnedArgs) -> Result<&'static Row, Failure> {
        match rename::resolve(self.state(), args.as_args()) {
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

fn args_of(command: &[impl AsRef<[u8]>]) -> OwnedArgs {
    command.iter().map(AsRef::as_ref).collect()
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
        match self.receive().await? {
            Reply::Error(error) => Err(Failure::of_reply(&error)),
            reply => Ok(reply),
        }
    }

    async fn receive(&mut self) -> Result<Reply, Failure> {
        match self.connection.receive(&self.session.host).await {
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
    items(reply).as_chunks::<2>().0.iter().map(|pair| (&pair[0], &pair[1]))
}

/// The value of `name` in a map in RESP2.
pub(super) fn field<'a>(reply: &'a Reply, name: &str) -> &'a Reply {
    pairs(reply).find(|(key, _)| bytes(key) == name.as_bytes()).map_or(&Reply::Null, |(_, value)| value)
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

    pub(super) fn of_reply(error: &[u8]) -> Failure {
        let why = text(error);
        let status = match ErrorCode::of(error) {
            ErrorCode::NoAuth => StatusCode::UNAUTHORIZED,
            ErrorCode::NoPerm => StatusCode::FORBIDDEN,
            ErrorCode::Loading | ErrorCode::Busy | ErrorCode::ClusterDown | ErrorCode::Unknown => {
                StatusCode::SERVICE_UNAVAILABLE
            }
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
