//! Decides which requests of a database in proxy mode go to its servers, which this node answers, and which are refused.
//!
//! This module sends nothing: it leaves the requests with the connection, which has `upstream/proxy.rs` answer them at
//! the end of its batch.
//!
//! Invariant: no request that concerns the keys of such a database runs here.

use crate::engine::admit::{permission, reject};
use crate::engine::client::{Client, ReplyMode};
use crate::engine::context::{Flow, RequestContext};
use crate::engine::error::CmdError;
use crate::engine::parse::is;
use crate::engine::pubsub::allowed_while_subscribed;
use crate::engine::record;
use crate::engine::run::multi;
use crate::engine::settle::Reply;
use crate::engine::table::command::{Command, Databases, Group, Spread, flag};
use crate::engine::table::facts::{Fact, InProxy};
use crate::engine::table::inspect::Reach;
use crate::engine::table::{self, Row, rename, spec};
use crate::state::State;
use crate::state::clients::client_flag;
use crate::state::pubsub::Kind;
use crate::state::upstream::description::{Description, Subject};
use shoal_protocol::resp::{Args, Mark, OwnedArgs, Proto, Span};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

const UNTRACKED: &str = "the servers' keys cannot be tracked";
/// How long the servers' version is cached, as many clients ask for it on each new connection.
const VERSION_LIFETIME_MS: u64 = 1000;

/// The requests of a connection that upstream servers are to answer, in the order of their replies. The list is empty
/// if the servers only have to be probed, asked for a description, or told of the connection's subscriptions.
#[derive(Default)]
pub(crate) struct Proxied {
    pub(crate) requests: Vec<Request>,
    /// What the servers are to be asked about for the next request.
    pub(crate) subject: Option<Subject>,
    /// The arguments of all requests, one after the other. `spans` has the position of each.
    bytes: Vec<u8>,
    spans: Vec<Span>,
}

/// A request for the upstream servers.
pub(crate) struct Request {
    /// The position of its reply in the output.
    pub(crate) mark: Mark,
    pub(crate) db: usize,
    pub(crate) proto: Proto,
    /// Whether the client wants no reply.
    pub(crate) is_silent: bool,
    pub(crate) form: Form,
    words: Range<usize>,
}

/// The kind of a [`Request`].
pub(crate) enum Form {
    Command(&'static Row),
    /// A command that may block. It is the only request.
    Blocking(&'static Row),
    /// A command that subscribes. It is the last request, as it changes which others are allowed.
    Subscribe(&'static Row, Kind),
    /// A command that this node lacks.
    Foreign,
    /// The same within MULTI. It is the last request, and is queued once its keys are known.
    QueuedForeign,
    /// WATCH, and whether the connection watches keys already.
    Watch(&'static Row, bool),
    /// EXEC, its commands, and whether the connection watches keys.
    Transaction(&'static Row, Vec<(&'static Row, OwnedArgs)>, bool),
    /// A request of one of memcached's protocols, whose bytes are its only word.
    Text,
    Binary,
}

impl Form {
    /// The command, if it is in the table.
    pub(crate) fn row(&self) -> Option<&'static Row> {
        match *self {
            Form::Command(row)
            | Form::Blocking(row)
            | Form::Subscribe(row, _)
            | Form::Watch(row, _)
            | Form::Transaction(row, ..) => Some(row),
            Form::Foreign | Form::QueuedForeign | Form::Text | Form::Binary => None,
        }
    }
}

impl Proxied {
    /// The words of one of the requests.
    pub(crate) fn args(&self, request: &Request) -> Args<'_> {
        Args::new(&self.bytes, &self.spans[request.words.clone()])
    }

    /// Whether the request may block.
    pub(crate) fn may_block(&self) -> bool {
        matches!(self.requests[..], [Request { form: Form::Blocking(_), .. }])
    }
}

/// Whether a connection has to wait for the replies of upstream servers before it asks for another.
#[inline]
pub(crate) fn is_full(client: &Client) -> bool {
    let is_last =
        |it: &Request| matches!(it.form, Form::Blocking(_) | Form::Subscribe(..) | Form::QueuedForeign);
    let is_full = |proxied: &Proxied| {
        client.pipeline.is_filled_by(proxied.requests.len()) || proxied.requests.last().is_none_or(is_last)
    };
    client.pipeline.proxied.as_deref().is_some_and(is_full)
}

/// Whether a connection's last request is a command that this node lacks. Monitors are shown such a command only when
/// its reply arrives, so the next request has to wait, or they would see the two in the wrong order.
fn awaits_foreign(client: &Client) -> bool {
    let last = client.pipeline.proxied.as_ref().and_then(|proxied| proxied.requests.last());
    last.is_some_and(|request| matches!(request.form, Form::Foreign))
}

/// Whether a connection's channels and unknown commands belong to upstream servers.
pub(crate) fn is_before_redis(state: &State, client: &Client) -> bool {
    state.upstreams.is_proxied_to_redis(client.db)
        && !client.is_peer()
        && !client.shared.has_flag(client_flag::SENTINEL)
}

/// Whether commands such as INFO describe the upstream servers to this connection, instead of this node. Internal
/// connections, such as the admin port's, and other nodes always ask about this node.
fn sees_servers(state: &State, client: &Client) -> bool {
    state.upstreams.is_proxied(client.db)
        && !client.is_peer()
        && !client.shared.has_flag(client_flag::SENTINEL | client_flag::INTERNAL | client_flag::EMBEDDED)
}

/// The latest description of `subject` by a connection's servers; `None` if the connection asks about this node.
pub(crate) fn description(state: &State, client: &Client, subject: Subject) -> Option<Arc<Description>> {
    if !sees_servers(state, client) {
        return None;
    }
    let upstream = state.upstreams.of(client.db)?;
    Some(upstream.description(subject).unwrap_or_default())
}

/// What the servers have to be asked about before a request runs here.
fn missing_description(state: &State, client: &Client, command: &Command, args: Args) -> Option<Subject> {
    if !sees_servers(state, client) {
        return None;
    }
    match command.in_proxy.of(state, args) {
        InProxy::Describes(subject) => (!client.pipeline.is_described).then_some(subject),
        InProxy::NamesVersion => {
            let is_due = || {
                state
                    .upstreams
                    .of(client.db)
                    .is_some_and(|it| it.claim_survey(Subject::Info, VERSION_LIFETIME_MS))
            };
            (!client.pipeline.is_described && is_due()).then_some(Subject::Info)
        }
        _ => None,
    }
}

/// Has the servers learn of the subscriptions that a connection has made before proxy mode began.
pub(crate) fn relay_subscriptions(state: &State, client: &mut Client) {
    let own = &client.subscriptions;
    if !own.is_empty() && !own.is_relayed() && is_before_redis(state, client) {
        client.pipeline.proxied.get_or_insert_default();
    }
}

/// Leaves a request with the connection.
#[inline]
pub(crate) fn pass<'a>(
    context: &mut RequestContext,
    form: Form,
    words: impl IntoIterator<Item = &'a [u8]>,
    is_silent: bool,
) {
    let (mark, db, proto) = (context.out.mark(), context.client.db, context.out.proto);
    let proxied = context.client.pipeline.proxied.get_or_insert_with(|| {
        Box::new(Proxied {
            requests: Vec::with_capacity(8),
            subject: None,
            bytes: Vec::with_capacity(1024),
            spans: Vec::with_capacity(48),
        })
    });
    let first = proxied.spans.len();
    for word in words {
        proxied.spans.push(Span { start: proxied.bytes.len(), len: word.len() });
        proxied.bytes.extend_from_slice(word);
    }
    proxied.requests.push(Request { mark, db, proto, is_silent, form, words: first..proxied.spans.len() });
}

/// Passes a request on, or refuses it, if it must not run or be queued here.
#[inline(never)]
pub(in crate::engine) fn intercept(
    context: &mut RequestContext,
    row: &'static Row,
    args: Args,
) -> Option<Flow> {
    let (state, client, command) = (context.state, &*context.client, row.command);
    if client.is_peer() {
        return None;
    }
    if is_full(client) || state.monitors.any() && awaits_foreign(client) {
        return Some(Flow::Contended);
    }
    let is_queued = client.is_queueing(command);
    // `Ok(None)` if the request runs at this node.
    let form = match is_passed(state, client, command, args, is_queued) {
        Err(error) => Err(error),
        Ok(true)
            if (command.group == Group::PubSub
                || command.is(Fact::Foreign)
                || command.flags.has(flag::ADMIN))
                && state.upstreams.need_probe(client.db) =>
        {
            context.client.pipeline.proxied.get_or_insert_default();
            return Some(Flow::Contended);
        }
        Ok(_) if command.is(Fact::Foreign) => {
            Ok(Some(if is_queued { Form::QueuedForeign } else { Form::Foreign }))
        }
        Ok(_) if is_queued => return None,
        Ok(true) if let InProxy::Subscribes(kind) = command.in_proxy => Ok(Some(Form::Subscribe(row, kind))),
        Ok(false) if command.flags.has(flag::EXEC) => transaction(context, row),
        Ok(false) => Ok(None),
        Ok(true) if command.group == Group::Transactions => {
            Ok(Some(Form::Watch(row, std::mem::replace(&mut context.client.watching.is_upstream, true))))
        }
        Ok(true) if command.flags.has(flag::BLOCKING) && (command.inspect.timeout)(args).is_some() => {
            // Send the earlier replies before a request blocks. They would be stuck behind it, and the client may need
            // them to do what unblocks it.
            if client.pipeline.proxied.is_some()
                || !client.pipeline.forwarded.is_empty()
                || !context.out.is_empty()
            {
                return Some(Flow::Full);
            }
            Ok(Some(Form::Blocking(row)))
        }
        Ok(true) => Ok(Some(Form::Command(row))),
    };
    match form {
        Ok(Some(form)) => {
            if command.is(Fact::Foreign) {
                context.client.shared.command.store(row.id, Relaxed);
            } else {
                record::passed_on(context, row, args);
            }
            let is_silent = context.client.replies != ReplyMode::On && !command.is(Fact::Subscribes);
            pass(context, form, args, is_silent);
            Reply::begin(context).end(context, Some(row));
            Some(Flow::Next)
        }
        // What runs here, such as INFO, comes after the requests before it.
        Ok(None) if context.client.pipeline.proxied.is_some() && !command.is(Fact::AheadOfProxied) => {
            Some(Flow::Contended)
        }
        Ok(None) if let Some(subject) = missing_description(state, context.client, command, args) => {
            context.client.pipeline.proxied.get_or_insert_default().subject = Some(subject);
            Some(Flow::Contended)
        }
        Ok(None) => {
            // It may end subscriptions, and then its reply waits until the servers know.
            if context.client.subscriptions.is_relayed() && allowed_while_subscribed(command) {
                context.client.pipeline.proxied.get_or_insert_default();
            }
            None
        }
        Err(error) => Some(reject(context, args, &error)),
    }
}

/// The form of an EXEC if it goes to the servers, which ends the transaction here.
fn transaction(context: &mut RequestContext, exec: &'static Row) -> Result<Option<Form>, CmdError> {
    let (state, client) = (context.state, &*context.client);
    let Some(multi) = client.multi.as_ref().filter(|multi| !multi.aborted) else { return Ok(None) };
    let (watching, is_proxied) = (&client.watching, state.upstreams.is_proxied(client.db));
    let watches_here = !watching.keys.is_empty() || !watching.elsewhere.is_empty();
    if is_proxied && watches_here || !is_proxied && watching.is_upstream {
        return Err(refusal(exec.command, "the watched keys are not where the transaction would run"));
    }
    // The mode and the user's rights may have changed since the commands were queued.
    for (row, args) in &multi.queue {
        is_passed(state, client, row.command, args.as_args(), true)?;
        if is_proxied {
            permission::admit_queued(context, row, args.as_args())?;
        }
    }
    if !is_proxied {
        return Ok(None);
    }
    let is_watched = watching.is_upstream;
    let queue = context.client.multi.take().map_or_else(Vec::new, |multi| multi.queue);
    // Foreign commands were shown when they were queued.
    queue
        .iter()
        .filter(|(row, _)| !row.is(Fact::Foreign))
        .for_each(|(row, args)| record::passed_on(context, row, args.as_args()));
    multi::leave(state, context.client);
    Ok(Some(Form::Transaction(exec, queue, is_watched)))
}

/// Whether a request goes to the servers; an error if proxy mode refuses it. It `is_queued` if it is part of a
/// transaction.
#[inline]
fn is_passed(
    state: &State,
    client: &Client,
    command: &Command,
    args: Args,
    is_queued: bool,
) -> Result<bool, CmdError> {
    let is_proxied = state.upstreams.is_proxied(client.db);
    let refuse = |why| Err(refusal(command, why));
    match command.databases {
        Databases::None => {}
        Databases::All if command.is(Fact::NamesCache) && command.may_change() => {
            let is_of_servers =
                state.caches.find(&args[2]).is_some_and(|cache| state.upstreams.is_proxied(cache.db));
            return if is_of_servers || is_queued && is_proxied {
                refuse("use FLUSHDB in the cache")
            } else {
                Ok(false)
            };
        }
        Databases::All => {}
        Databases::At(_) | Databases::Behind(..) => {
            let named = command.named_databases(args, state.keyspace.databases());
            let is_concerned = is_proxied && (!named.is_empty() || names_database(command, args))
                || named.iter().any(|(_, db)| state.upstreams.is_proxied(*db));
            if is_concerned && (is_queued || !command.is(Fact::Selects)) {
                return refuse("it concerns another database");
            }
            if let Some((_, db)) = named.iter().find(|(_, db)| state.upstreams.is_undeclared(*db)) {
                return Err(undeclared(*db));
            }
        }
    }
    if command.is(Fact::Foreign) {
        return if is_proxied && client.tracking.is_some() {
            refuse(UNTRACKED)
        } else if is_proxied && client.is_free() {
            Ok(true)
        } else {
            refuse("the mode or the user's rights have changed")
        };
    }
    if !is_proxied {
        let uses_keys = || {
            command.is_about_present_database() || command.is(Fact::Flushes) || command.group == Group::Search
        };
        let db = client.present_db();
        return if state.upstreams.is_undeclared(db) && uses_keys() {
            Err(undeclared(db))
        } else {
            Ok(false)
        };
    }
    if command.keys.iter().any(|spec| spec.usage != spec::NO_KEY) {
        let is_open =
            || command.group == Group::Scripting || command.keys.iter().any(|spec| spec.is_open(args));
        return if client.tracking.is_some() {
            refuse(UNTRACKED)
        } else if !client.is_free() && is_open() {
            let text = "NOPERM in proxy mode, scripts and SORT's patterns need a user with all permissions";
            Err(CmdError::new(text))
        } else if command.is(Fact::CallsFunction) && rename::concerns_scripts(state) {
            refuse("the servers' functions would not obey rename-command")
        } else if let InProxy::Refused(why) = command.in_proxy {
            refuse(why)
        } else {
            Ok(true)
        };
    }
    match command.in_proxy.of(state, args) {
        _ if command.is(Fact::Anywhere) || command.group == Group::Transactions => Ok(false),
        InProxy::Publishes if is_before_redis(state, client) => Ok(true),
        _ if command.flags.has(flag::ADMIN)
            && matches!(command.in_proxy, InProxy::Depends(_))
            && !sees_servers(state, client) =>
        {
            Ok(false)
        }
        _ if is_queued => refuse("a transaction can only have commands on keys"),
        InProxy::Subscribes(_) | InProxy::CountsSubscribers => Ok(is_before_redis(state, client)),
        // The servers then get scripts only with a guard, and know them by other digests.
        _ if command.is(Fact::KeepsScripts) && rename::concerns_scripts(state) => Ok(false),
        InProxy::Passed => Ok(true),
        InProxy::PassedToRedis if is_before_redis(state, client) => Ok(true),
        InProxy::PassedToRedis => refuse("the servers have no such setting"),
        InProxy::Answered | InProxy::Describes(_) | InProxy::NamesVersion => Ok(false),
        InProxy::Refused(why) => refuse(why),
        _ if command.group == Group::Scripting
            || matches!(command.spread, Spread::Slot | Spread::Cursor)
            || table::is_whole(command) && command.flags.any(flag::READONLY | flag::WRITE)
            || matches!((command.inspect.reach)(state, client, args), Reach::Key(_) | Reach::Partitions) =>
        {
            refuse("the data is at the upstream servers")
        }
        _ => Ok(false),
    }
}

/// Fails if a script, which runs on this node's own keys, would use a database that a proxy does not keep.
#[inline]
pub(in crate::engine) fn admit_scripted(
    state: &State,
    db: usize,
    command: &Command,
    args: Args,
) -> Result<(), CmdError> {
    if !state.upstreams.is_on() {
        return Ok(());
    }
    let named = match command.databases {
        Databases::None | Databases::All => Default::default(),
        Databases::At(_) | Databases::Behind(..) => command.named_databases(args, state.keyspace.databases()),
    };
    if named.iter().any(|(_, db)| state.upstreams.is_proxied(*db)) {
        return Err(refusal(command, "this script runs on the node's own keys"));
    }
    let mut used = named.iter().map(|(_, db)| *db).chain(command.is_about_present_database().then_some(db));
    used.find(|db| state.upstreams.is_undeclared(*db)).map_or(Ok(()), |db| Err(undeclared(db)))
}

/// The error for a database that a proxy would keep in its own memory, where other proxies do not see it and a restart loses it.
#[cold]
pub(crate) fn undeclared(db: usize) -> CmdError {
    CmdError::with(format!(
        "ERR database {db} has no upstream servers. To keep it in the proxy's own memory, declare a cache with db={db} upstream=none"
    ))
}

/// Whether a request names a database, even one that this node lacks.
fn names_database(command: &Command, args: Args) -> bool {
    match command.databases {
        Databases::Behind(word, first) => (first..args.len()).any(|at| is(&args[at - 1], word)),
        _ => true,
    }
}

/// The error for a command that proxy mode cannot run.
#[cold]
pub(crate) fn refusal(command: &Command, why: &str) -> CmdError {
    CmdError::with(format!("ERR '{}' is not available in proxy mode: {why}", command.name))
}
