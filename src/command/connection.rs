//! Commands for the client's own connection: PING, ECHO, SELECT, AUTH, HELLO, RESET, QUIT.

pub mod client;
pub mod tracking;

use crate::config::id;
use crate::engine::admit::{permission, users};
use crate::engine::client::{Client, ReplyMode};
use crate::engine::error::{self, CmdError};
use crate::engine::parse;
use crate::engine::place::upstream::description;
use crate::engine::table::command::{Command, Cx, Databases, Flags, Group, command, flag, flags};
use crate::engine::table::facts::{Fact, InProxy};
use crate::engine::table::inspect::Inspect;
use crate::script::REDIS_VERSION;
use crate::state::clients::client_flag;
use crate::state::upstream::description::Subject;
use crate::state::{State, acl};
use crate::text::number::parse_i64;
use shoal_protocol::resp::{Args, Proto};
use std::sync::atomic::Ordering;

/// Flags of the commands that work in any state of the connection and the node.
const ALWAYS: Flags =
    flags([flag::NOSCRIPT, flag::LOADING, flag::STALE, flag::FAST, flag::NO_AUTH, flag::ALLOW_BUSY]);
const PLAIN: Flags = flags([flag::LOADING, flag::STALE, flag::FAST]);

/// The commands of this family.
pub(crate) const COMMANDS: &[Command] = &[
    command("ping", -1, Group::Connection, ping)
        .fact(Fact::OfSentinel)
        .fact(Fact::AheadOfProxied)
        .fact(Fact::WhileSubscribed)
        .fact(Fact::HealthCheck)
        .fact(Fact::Anywhere)
        .fact(Fact::RunsOnEach)
        .flags(flag::FAST)
        .tips(&["request_policy:all_shards", "response_policy:all_succeeded"])
        .doc("1.0.0", "[message]", "Returns the server's liveliness response."),
    command("echo", 2, Group::Connection, echo).fact(Fact::Anywhere).flags(PLAIN).doc(
        "1.0.0",
        "message",
        "Returns the given string.",
    ),
    command("select", 2, Group::Connection, select)
        .fact(Fact::SetsRequester)
        .fact(Fact::AheadOfProxied)
        .fact(Fact::Selects)
        .flags(PLAIN.or(flag::ALLOW_BUSY))
        .databases(Databases::At(&[1]))
        .doc("1.0.0", "index", "Changes the selected database."),
    command("quit", -1, Group::Connection, quit)
        .fact(Fact::PassesPause)
        .fact(Fact::WhileSubscribed)
        .flags(ALWAYS.or(flag::RUNS_IN_MULTI))
        .doc("1.0.0", "", "Closes the connection."),
    command("reset", 1, Group::Connection, reset)
        .fact(Fact::NamesClient)
        .fact(Fact::WhileSubscribed)
        .flags(ALWAYS.or(flag::RUNS_IN_MULTI))
        .doc("6.2.0", "", "Resets the connection."),
    command("auth", -2, Group::Connection, auth)
        .fact(Fact::PassesPause)
        .inspect(&Inspect { is_secret: |_, at| at > 0, ..Inspect::NONE })
        .fact(Fact::OfSentinel)
        .flags(ALWAYS)
        .complexity("O(N)")
        .history(&[("6.0.0", "Added ACL style (username and password).")])
        .doc("1.0.0", "[username] password", "Authenticates the connection."),
    command("hello", -1, Group::Connection, hello)
        .fact(Fact::PassesPause)
        .in_proxy(InProxy::NamesVersion)
        .fact(Fact::NamesClient)
        .inspect(&Inspect { is_secret: is_secret_of_hello, ..Inspect::NONE })
        .fact(Fact::OfSentinel)
        .flags(ALWAYS)
        .history(&[
            ("6.2.0", "`protover` is optional."),
            ("8.1.0", "Added the `availability_zone` field, if that is configured."),
        ])
        .doc(
            "6.0.0",
            "[protover [AUTH username password] [SETNAME clientname]]",
            "Handshakes with the server.",
        ),
];

const WRONG_PASS: CmdError = CmdError::new("WRONGPASS invalid username-password pair or user is disabled.");

/// PING [message]
fn ping(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    if args.len() > 2 {
        return Err(error::wrong_arity("ping"));
    }
    let message = args.get(1);
    if !cx.client.subscriptions.is_empty() && cx.out.proto == Proto::Resp2 {
        cx.out.array(2);
        cx.out.bulk(b"pong");
        cx.out.bulk(message.unwrap_or_default());
        return Ok(());
    }
    match message {
        Some(message) => cx.out.bulk(message),
        None => cx.out.simple("PONG"),
    }
    Ok(())
}

/// ECHO message
fn echo(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    cx.out.bulk(&args[1]);
    Ok(())
}

/// SELECT index
fn select(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let db = parse::database(&args[1], cx.state.keyspace.databases())?;
    cx.client.select(db);
    cx.keys.db = db;
    cx.out.ok();
    Ok(())
}

/// QUIT
fn quit(cx: &mut Cx, _: Args) -> Result<(), CmdError> {
    cx.out.ok();
    cx.client.close();
    cx.client.shared.set_flag(client_flag::CLOSING, true);
    Ok(())
}

/// RESET
fn reset(cx: &mut Cx, _: Args) -> Result<(), CmdError> {
    crate::engine::run::multi::leave(cx.state, cx.client);
    super::pubsub::leave_all(cx.state, cx.client);
    tracking::stop(cx.state, cx.client);
    cx.state.monitors.remove(&cx.client.shared);
    cx.client.hear_less();
    cx.client.select(cx.client.shared.first_db());
    cx.keys.db = cx.client.shared.first_db();
    set_proto(cx, Proto::Resp2);
    let client = &mut *cx.client;
    users::assume(cx.state, client, cx.state.acl.default_user());
    client.log_out(cx.state.acl.default_user());
    if client.replies != ReplyMode::Skip {
        client.replies = ReplyMode::On;
    }
    client.fieldsets = None;
    client.no_touch = false;
    client.imports = false;
    for flag in
        [client_flag::NO_TOUCH, client_flag::NO_EVICT, client_flag::READONLY, client_flag::IMPORT_SOURCE]
    {
        client.shared.set_flag(flag, false);
    }
    client.shared.labels.lock().name.clear();
    cx.out.simple("RESET");
    Ok(())
}

/// AUTH [username] password
fn auth(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    if args.len() > 3 {
        return Err(error::SYNTAX);
    }
    let (user, password): (&[u8], &[u8]) = match args.get(2) {
        Some(password) => (&args[1], password),
        None if cx.state.acl.default_user().rules().no_password && !cx.state.lacks_all_users() => {
            return Err(CmdError::new(
                "ERR AUTH <password> called without any password configured for the default user. \
                 Are you sure your configuration is correct?",
            ));
        }
        None => (acl::DEFAULT, &args[1]),
    };
    authenticate(cx.state, cx.client, &args[0], user, password)?;
    cx.out.ok();
    Ok(())
}

/// A word that is no option counts too, as it may be a password without AUTH before it.
fn is_secret_of_hello(args: Args, at: usize) -> bool {
    let is_known = at == 0
        || (at == 1 && args[at].len() == 1)
        || ["auth", "setname"].iter().any(|option| parse::is(&args[at], option))
        || parse::follows(args, at, "setname", 1);
    !is_known || parse::follows(args, at, "auth", 2)
}

/// HELLO [protover [AUTH username password] [SETNAME clientname]]
fn hello(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    cx.client.pipeline.is_described = false;
    let proto = match args.get(1).map(parse_i64) {
        None => None,
        Some(Some(2)) => Some(Proto::Resp2),
        Some(Some(3)) => Some(Proto::Resp3),
        Some(Some(_)) => return Err(CmdError::new("NOPROTO unsupported protocol version")),
        Some(None) => {
            return Err(CmdError::new("ERR Protocol version is not an integer or out of range"));
        }
    };
    let (mut credentials, mut name) = (None, None);
    let mut at = 2;
    while let Some(option) = args.get(at) {
        if option.eq_ignore_ascii_case(b"auth") && at + 2 < args.len() {
            credentials = Some((&args[at + 1], &args[at + 2]));
            at += 3;
        } else if option.eq_ignore_ascii_case(b"setname") && at + 1 < args.len() {
            check_label("Client names", &args[at + 1])?;
            name = Some(&args[at + 1]);
            at += 2;
        } else {
            return Err(CmdError::quoting(&[b"ERR Syntax error in HELLO option '", option, b"'"]));
        }
    }
    if let Some((user, password)) = credentials {
        authenticate(cx.state, cx.client, &args[0], user, password)?;
    }
    if cx.client.needs_login() {
        return Err(CmdError::new(
            "NOAUTH HELLO must be called with the client already authenticated, otherwise the HELLO <proto> \
             AUTH <user> <pass> option can be used to authenticate the client and select the RESP protocol \
             version at the same time",
        ));
    }
    if let Some(proto) = proto {
        set_proto(cx, proto);
    }
    if let Some(name) = name {
        cx.client.shared.labels.lock().name = name.to_vec();
    }
    describe(cx);
    Ok(())
}

/// The reply to HELLO.
fn describe(cx: &mut Cx) {
    let zone = cx.state.config.text(id::AVAILABILITY_ZONE);
    let servers = description(cx.state, cx.client, Subject::Info);
    let version =
        servers.as_ref().and_then(|servers| servers.version("redis_version")).unwrap_or(REDIS_VERSION.0);
    let (is_sentinel, out) = (super::cluster::sentinel::port::is_used_by(cx.client), &mut *cx.out);
    out.map(6 + usize::from(!is_sentinel) + usize::from(!zone.is_empty()));
    out.bulk(b"server");
    out.bulk(b"redis");
    out.bulk(b"version");
    out.bulk(version.as_bytes());
    out.bulk(b"proto");
    out.int(if out.proto == Proto::Resp3 { 3 } else { 2 });
    out.bulk(b"id");
    out.int(cx.client.shared.id as i64);
    out.bulk(b"mode");
    if is_sentinel {
        out.bulk(b"sentinel");
    } else {
        out.bulk(super::cluster::mode(cx.state).as_bytes());
        out.bulk(b"role");
        out.bulk(if cx.state.import.is_following() { &b"replica"[..] } else { b"master" });
    }
    out.bulk(b"modules");
    super::server::modules::write_list(cx);
    if !zone.is_empty() {
        cx.out.bulk(b"availability_zone");
        cx.out.bulk(zone.as_bytes());
    }
}

/// Logs the connection in as `user`, or returns an error; `verb` is the name of the command.
pub(super) fn authenticate(
    state: &State,
    client: &mut Client,
    verb: &[u8],
    user: &[u8],
    password: &[u8],
) -> Result<(), CmdError> {
    if state.lacks_all_users() {
        return Err(error::LEARNING);
    }
    let user = if user.is_empty() && state.config.takes_empty_user { acl::DEFAULT } else { user };
    let is_admitted = |user: &acl::User| user.rules().admits(password);
    if state.acl.user(user).is_some_and(|user| users::log_in(state, client, user, is_admitted)) {
        return Ok(());
    }
    permission::note_wrong_password(state, client, verb, user);
    Err(if state.may_lack_users() { error::LEARNING } else { WRONG_PASS })
}

/// Checks that `label` can be printed by CLIENT LIST without ambiguity.
pub(crate) fn check_label(what: &str, label: &[u8]) -> Result<(), CmdError> {
    if label.iter().all(|byte| (b'!'..=b'~').contains(byte)) {
        return Ok(());
    }
    Err(CmdError::with(format!("ERR {what} cannot contain spaces, newlines or special characters.")))
}

fn set_proto(cx: &mut Cx, proto: Proto) {
    cx.out.proto = proto;
    cx.client.shared.resp3.store(proto == Proto::Resp3, Ordering::Relaxed);
}
