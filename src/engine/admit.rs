//! The stage that decides whether a request may run now. It is refused, held back, or goes on.
//!
//! Each feature that has a say has a bit in [`Features`], and is asked once in [`check`]. Those that concern the commands of
//! scripts are also asked in `script.rs`, and those that concern memcached's protocols in `item.rs`.

pub(crate) mod cut_off;
pub(crate) mod disk;
pub(crate) mod item;
pub(crate) mod loading;
pub(crate) mod lua;
pub(crate) mod memory;
pub(crate) mod min_replicas;
mod pause;
pub(crate) mod permission;
pub(crate) mod process;
pub(super) mod script;
pub(crate) mod stale;
pub(crate) mod users;

use super::client::{Client, Ending};
use super::context::{Flow, RequestContext};
use super::error::{self, CmdError};
use super::run::{multi, script_run};
use super::table::command::{Command, Group, flag};
use super::table::facts::Fact;
use super::table::{self, Row};
use super::{pubsub, record, settle};
use crate::config::features::Features;
use shoal_protocol::resp::{Args, Proto};

/// What becomes of a request.
pub(super) enum Admission {
    /// It is queued or runs, as this command.
    Run(&'static Row),
    /// It has been refused, or is held back.
    Stop(Flow),
}

/// Why a request does not go on.
enum Stop {
    Refuse(CmdError),
    Hold(Flow),
}

impl From<CmdError> for Stop {
    fn from(error: CmdError) -> Stop {
        Stop::Refuse(error)
    }
}

/// Decides whether a request may run. `found` is its row, if the caller has looked that up already.
#[inline(always)]
pub(super) fn request(
    context: &mut RequestContext,
    features: Features,
    found: Option<&'static Row>,
    args: Args,
) -> Admission {
    match found {
        // Scripts always have to be told whether memory is used up.
        Some(row) if features == Features::default() && !memory::concerns_scripts(row.command) => {
            Admission::Run(row)
        }
        _ => decide(context, features, found, args),
    }
}

#[inline(never)]
fn decide(
    context: &mut RequestContext,
    features: Features,
    found: Option<&'static Row>,
    args: Args,
) -> Admission {
    if args.is_empty() {
        return Admission::Stop(Flow::Next);
    }
    let found = found.or_else(|| table::find(args).ok().or_else(|| foreign(context, features, args)));
    match check(context, features, found, args) {
        Ok(row) => Admission::Run(row),
        Err(Stop::Hold(flow)) => Admission::Stop(flow),
        Err(Stop::Refuse(_)) if is_http(&args[0]) => Admission::Stop(refuse_http(context)),
        Err(Stop::Refuse(error)) => Admission::Stop(reject(context, args, &error)),
    }
}

/// The row for a command that this node lacks, if upstream servers may know it. ACL rules cannot describe such a command, so
/// the user must have all rights.
#[cold]
fn foreign(context: &RequestContext, features: Features, args: Args) -> Option<&'static Row> {
    let may_pass = features.any(Features::PROXY)
        && super::place::upstream::is_before_redis(context.state, context.client)
        && context.client.is_free();
    // Another server's module may take other arguments.
    let is_unknown = || table::by_name(&args[0]).is_none_or(|row| row.command.group.module().is_some());
    (may_pass && is_unknown() && !is_http(&args[0])).then(|| &*table::FOREIGN)
}

/// Asks the features, in the order in which their errors take precedence.
#[inline(always)]
fn check(
    context: &mut RequestContext,
    features: Features,
    found: Option<&'static Row>,
    args: Args,
) -> Result<&'static Row, Stop> {
    let is_over = features.any(Features::MEMORY) && memory::is_over(context);
    let is_full = is_over && !memory::evict_before(context, found)?;
    // Eviction takes time, so the features may have changed meanwhile.
    let features = if is_over {
        context.features().with(Features::PROCESS_LIMIT, process::is_concerned(args))
    } else {
        features
    };
    let row = found.map_or_else(|| table::find(args), Ok)?;
    let command = row.command;
    if memory::concerns_scripts(command) {
        context.client.request.script_oom = is_full;
    }
    if !is_full && features.are_at_most(Features::MAXMEMORY) {
        return Ok(row);
    }
    if features.any(Features::MULTI) && command.flags.has(flag::NO_MULTI) {
        return Err(Stop::Refuse(match command.group {
            Group::Transactions if command.is(Fact::Watches) => error::WATCH_IN_MULTI,
            Group::Transactions => error::NESTED_MULTI,
            _ => error::NOT_IN_MULTI,
        }));
    }
    // This precedes the login, as a load balancer may have no password.
    if command.is(Fact::HealthCheck) {
        if features.any(Features::CUT_OFF) && cut_off::let_go(context.state, context.client) {
            return Err(cut_off::ERROR.into());
        }
        if loading::fails_health_checks(context.state) {
            return Err(error::LOADING.into());
        }
    }
    if features.any(Features::NEW_GATEWAY) {
        users::admit_at_new_gateway(context, command)?;
    }
    if features.any(Features::ACL) {
        permission::admit(context, row, args)?;
    }
    if features.any(Features::SUBSCRIBED)
        && context.out.proto == Proto::Resp2
        && !context.client.is_peer()
        && !pubsub::allowed_while_subscribed(command)
    {
        return Err(pubsub::not_while_subscribed(command).into());
    }
    if features.any(Features::SLOW_SCRIPT) && !command.flags.has(flag::ALLOW_BUSY) {
        return Err(script_run::busy(context.state, context.client.is_peer()).into());
    }
    if features.any(Features::IMPORT)
        && context.state.import.refuses(context.client.author.client)
        && commands(context.client, command, args).any(|(command, _)| command.flags.has(flag::WRITE))
    {
        return Err(error::READ_ONLY.into());
    }
    if features.any(Features::IMPORT) {
        stale::admit(context, command, args)?;
    }
    if is_full || features.any(Features::QUOTAS) {
        let admitted = memory::admit(context, command, args, is_full);
        // Earlier requests of the pipeline that are deferred may free memory here, so retry after them.
        if admitted.is_err() && context.client.pipeline.order.has_local_part {
            return Err(Stop::Hold(Flow::Contended));
        }
        admitted?;
    }
    if features.any(Features::MIN_REPLICAS) {
        min_replicas::admit(context, command, args)?;
    }
    if features.any(Features::DISK) {
        if context.state.snapshots.is_loading() {
            loading::admit(context, command, args)?;
        }
        disk::admit(context, command, args)?;
    }
    if features.any(Features::PAUSE) {
        pause::admit(context, command, args)?;
    }
    if features.any(Features::PROCESS_LIMIT) || command.flags.has(flag::EXEC) {
        process::admit(context, command, args)?;
    }
    Ok(row)
}

/// What a request runs: its command and, for EXEC, the queued ones before it.
fn commands<'a>(
    client: &'a Client,
    command: &'a Command,
    args: Args<'a>,
) -> impl Iterator<Item = (&'a Command, Args<'a>)> {
    let queue = client.multi.iter().filter(|_| command.flags.has(flag::EXEC)).flat_map(|multi| &multi.queue);
    queue.map(|(row, args)| (row.command, args.as_args())).chain([(command, args)])
}

/// Answers a request that does not run, and marks a transaction being queued as aborted.
#[cold]
pub(crate) fn reject(context: &mut RequestContext, args: Args, error: &CmdError) -> Flow {
    context.client.request.progress = None;
    if let Some(multi) = &mut context.client.multi {
        multi.aborted |= ![error::NESTED_MULTI, error::WATCH_IN_MULTI].contains(error);
    }
    let row = table::find_any_count(args);
    if let Some(row) = row {
        record::rejected(context.stats, context.client, row);
    }
    let reply = settle::Reply::begin(context);
    if row.is_some_and(|row| row.command.flags.has(flag::EXEC)) {
        // A refused EXEC ends its transaction.
        multi::leave(context.state, context.client);
        context.answer_error(&error::exec_refused(error));
    } else {
        context.answer_error(error);
    }
    reply.end(context, None);
    Flow::Next
}

/// Whether a word starts an HTTP request, or is the header that all HTTP requests have. A web page can make a
/// browser send such a request with commands in its body.
#[cold]
fn is_http(word: &[u8]) -> bool {
    word.eq_ignore_ascii_case(b"post") || word.eq_ignore_ascii_case(b"host:")
}

/// Closes the connection of an HTTP client before it runs anything more. No reply is sent, not even to its earlier
/// requests, as the web page could read those.
#[cold]
fn refuse_http(context: &mut RequestContext) -> Flow {
    tracing::warn!(
        "closing client {}, which speaks HTTP: somebody may have a browser send commands to this node",
        context.client.shared.addr
    );
    context.client.ending = Ending::Now;
    Flow::Next
}
