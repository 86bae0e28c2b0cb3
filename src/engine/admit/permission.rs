//! Access rights: whether a connection may run a request. Checked before a request is queued or run, and
//! again when a queue runs.
//!
//! Users who may do everything skip all checks, at the cost of one flag ([`Client::is_free`]). For all others, the row
//! says which keys, channels and databases the request accesses. Refusals are recorded in ACL LOG.

use crate::config::id;
use crate::engine::client::{Client, client_filter};
use crate::engine::context::RequestContext;
use crate::engine::error::{self, CmdError};
use crate::engine::table::command::{Channels, Command, flag};
use crate::engine::table::facts::Fact;
use crate::engine::table::spec::{self, Usage};
use crate::engine::table::{self, Row};
use crate::state::State;
use crate::state::acl::User;
use crate::state::acl::log::{Reason, Refusal};
use crate::state::acl::rules::Rules;
use crate::state::acl::selector::{Access, Denied, Request};
use shoal_protocol::resp::Args;
use smallvec::SmallVec;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Checks whether a connection without full rights may queue or run a request.
#[cold]
pub(crate) fn admit(context: &RequestContext, row: &Row, args: Args) -> Result<(), CmdError> {
    let (client, flags) = (&*context.client, row.command.flags);
    if client.needs_login() && !flags.has(flag::NO_AUTH) {
        return Err(error::NO_AUTH);
    }
    client.shared.command.store(row.id, Ordering::Relaxed);
    let admitted = allow(context.state, client, log_context(client), row, args);
    admitted.map_err(|denied| no_permission(client, row, args, denied))
}

/// Checks whether a request that was blocked may still run.
pub(crate) fn admit_waiting(state: &State, client: &Client, row: &Row, args: Args) -> Result<(), CmdError> {
    let admitted = allow(state, client, "toplevel", row, args);
    admitted.map_err(|denied| no_permission(client, row, args, denied))
}

fn no_permission(client: &Client, row: &Row, args: Args, denied: Denied) -> CmdError {
    CmdError::with(format!("NOPERM {}", message(&client.user, row, args, denied, false)))
}

/// Checks whether a queued command may still run.
pub(crate) fn admit_queued(context: &RequestContext, row: &Row, args: Args) -> Result<(), CmdError> {
    if context.client.is_free() {
        return Ok(());
    }
    allow(context.state, context.client, "multi", row, args).map_err(|denied| {
        let reason = match denied {
            Denied::Database(_) => "no permission",
            Denied::Command => "no permission to execute the command or subcommand",
            Denied::Key(_) => "no permission to touch the specified keys",
            Denied::Channel(_) => {
                "no permission to access one of the channels used as argument to the command"
            }
        };
        CmdError::with(format!(
            "NOPERM ACLs rules changed between the moment the transaction was accumulated and the EXEC call. This command is no \
             longer allowed for the following reason: {reason}"
        ))
    })
}

/// Checks whether a script may run a command for its caller.
pub(crate) fn admit_scripted(state: &State, client: &Client, row: &Row, args: Args) -> Result<(), String> {
    if client.is_free() {
        return Ok(());
    }
    let text =
        |denied| format!("ERR ACL failure in script: {}", message(&client.user, row, args, denied, false));
    allow(state, client, "lua", row, args).map_err(text)
}

/// Checks whether `user` may run a request in the database `db`; the error says what is missing.
pub fn check(state: &State, user: &User, db: usize, row: &Row, args: Args) -> Result<(), Denied> {
    if user.is_free() {
        return Ok(());
    }
    if user.is_gone() {
        return Err(Denied::Command);
    }
    let rules = user.rules();
    with_request(state, db, row, args, |request| rules.check(state.acl.terms(false), request))
}

/// Whether `user` may run a request that can read any key.
pub(crate) fn may_read_all(state: &State, user: &User, db: usize, row: &Row, args: Args) -> bool {
    user.is_free()
        || !user.is_gone() && {
            let rules = user.rules();
            with_request(state, db, row, args, |request| {
                rules.may_use_all(state.acl.terms(false), request, Access::READ)
            })
        }
}

/// Tells which keys a user may use with a request that finds its keys itself.
#[derive(Clone)]
pub(crate) struct KeyFilter<'a> {
    state: &'a State,
    /// The user's rules, unless the user may do everything.
    rules: Option<Arc<Rules>>,
    row: usize,
    first_arg: Option<&'a [u8]>,
    db: usize,
    access: Access,
}

impl<'a> KeyFilter<'a> {
    /// The filter for a request of `client` that needs this `access` to keys. The request may have been admitted by
    /// another node, whose user this one does not know: that is an error.
    pub(crate) fn new(
        state: &'a State,
        client: &Client,
        command: &Command,
        args: Args<'a>,
        access: Access,
    ) -> Result<Self, CmdError> {
        let row = table::by_number(table::number_of(command));
        let (db, user) = (client.db, &client.user);
        check(state, user, db, row, args).map_err(|denied| no_permission(client, row, args, denied))?;
        Ok(KeyFilter::of_user(state, user, db, row, args, access))
    }

    /// The filter for a request that `user` may run in the database `db`.
    pub(crate) fn of_user(
        state: &'a State,
        user: &User,
        db: usize,
        row: &Row,
        args: Args<'a>,
        access: Access,
    ) -> Self {
        let rules = (!user.is_free()).then(|| user.rules());
        KeyFilter { state, rules, row: row.id, first_arg: args.get(1), db, access }
    }

    /// Whether the request would be allowed if it named `key`.
    pub(crate) fn allows(&self, key: &[u8]) -> bool {
        self.rules.as_ref().is_none_or(|rules| {
            let (keys, databases) = (&[(0, key, self.access)], &[(0, self.db)]);
            let request =
                Request { command: self.row, first_arg: self.first_arg, keys, channels: &[], databases };
            rules.check(self.state.acl.terms(false), &request).is_ok()
        })
    }

    /// Whether the user has the pattern `*` for the request.
    pub(crate) fn allows_all(&self) -> bool {
        self.rules.as_ref().is_none_or(|rules| {
            let databases = &[(0, self.db)];
            let request =
                Request { command: self.row, first_arg: self.first_arg, keys: &[], channels: &[], databases };
            rules.may_use_all(self.state.acl.terms(false), &request, self.access)
        })
    }
}

/// The error text for a refused request; `verbose` names the database, key or channel.
pub(crate) fn message(user: &User, row: &Row, args: Args, denied: Denied, verbose: bool) -> String {
    let text = String::from_utf8_lossy;
    let user = String::from_utf8_lossy(&user.name);
    match denied {
        Denied::Command => {
            format!("User {user} has no permissions to run the '{}' command", row.command.name)
        }
        // If the database is not among the arguments, this names the command, as Valkey does.
        Denied::Database(at) if verbose => {
            format!("User {user} has no permissions to access database {}", text(&args[at]))
        }
        Denied::Key(at) if verbose => {
            format!("User {user} has no permissions to access the '{}' key", text(&args[at]))
        }
        Denied::Channel(at) if verbose => {
            format!("User {user} has no permissions to access the '{}' channel", text(&args[at]))
        }
        Denied::Database(_) => "No permissions to access database".to_string(),
        Denied::Key(_) => "No permissions to access a key".to_string(),
        Denied::Channel(_) => "No permissions to access a channel".to_string(),
    }
}

/// Records a failed login as `user` by a request named `verb`.
pub(crate) fn note_wrong_password(state: &State, client: &Client, verb: &[u8], user: &[u8]) {
    let refusal = Refusal {
        reason: Reason::Auth,
        context: log_context(client),
        object: verb.into(),
        user: user.into(),
    };
    note(state, client, refusal);
}

/// The first enabled user among the `names` in a client's certificate. If they name none, that is recorded.
pub(crate) fn certified_user(state: &State, client: &Client, names: &[String]) -> Option<Arc<User>> {
    let user = state.acl.first_enabled(names);
    if user.is_none() {
        let user = names.first()?.as_bytes().into();
        note(
            state,
            client,
            Refusal { reason: Reason::Certificate, context: "toplevel", object: Vec::new(), user },
        );
    }
    user
}

fn log_context(client: &Client) -> &'static str {
    if client.multi.is_some() { "multi" } else { "toplevel" }
}

/// Checks the rights of the connection's user and records a refusal.
fn allow(state: &State, client: &Client, context: &'static str, row: &Row, args: Args) -> Result<(), Denied> {
    let checked = check(state, &client.user, client.present_db(), row, args);
    if let Err(denied) = checked {
        let (reason, object) = match denied {
            Denied::Command => (Reason::Command, row.command.name.as_bytes()),
            Denied::Database(0) => (Reason::Database, row.command.name.as_bytes()),
            Denied::Database(at) => (Reason::Database, &args[at]),
            Denied::Key(at) => (Reason::Key, &args[at]),
            Denied::Channel(at) => (Reason::Channel, &args[at]),
        };
        let user = client.user.name.to_vec();
        note(state, client, Refusal { reason, context, object: object.into(), user });
    }
    checked
}

fn note(state: &State, client: &Client, refusal: Refusal) {
    let now_ms = crate::state::unix_ms();
    let mut client = client_filter::describe(state, &client.shared, now_ms);
    client.truncate(client.trim_end().len());
    state.acl.log.add(refusal, client, now_ms, state.config.size(id::ACLLOG_MAX_LEN));
}

/// Describes a request as ACL selectors see it, and passes that to `look`.
fn with_request<R>(state: &State, db: usize, row: &Row, args: Args, look: impl FnOnce(&Request) -> R) -> R {
    let mut keys: SmallVec<(usize, &[u8], Access), 4> = SmallVec::new();
    // If the arguments do not fit the specifications, the command itself refuses them.
    let _ = spec::visit(row.command, args, &mut |at, usage| {
        let access = Access {
            read: usage.contains(&Usage::Access),
            write: [Usage::Insert, Usage::Update, Usage::Delete].iter().any(|change| usage.contains(change)),
        };
        keys.push((at, args.get(at).unwrap_or_default(), access));
    });
    let count = match row.command.channels {
        Channels::None => 0,
        Channels::First => 1,
        Channels::All | Channels::Patterns => usize::MAX,
    };
    let is_pattern = row.command.channels == Channels::Patterns;
    let channels: SmallVec<(usize, &[u8], bool), 4> =
        (1..args.len()).take(count).map(|at| (at, &args[at], is_pattern)).collect();
    let mut databases = row.command.named_databases(args, state.keyspace.databases());
    if row.is(Fact::NamesCache) {
        databases = state.caches.find(&args[2]).map(|cache| (2, cache.db)).into_iter().collect();
    } else if row.command.is_about_present_database() {
        databases.push((0, db));
    }
    look(&Request {
        command: row.id,
        first_arg: args.get(1),
        keys: &keys,
        channels: &channels,
        databases: &databases,
    })
}
