//! The path of a request to its command and back. [`call`] leads it through seven stages, each of which is a folder.
//!
//! | stage | question | what acts there |
//! |---|---|---|
//! | [`table`] | Which command is it, and what does it need? | `rename-command`, database 0 on a cache's port |
//! | [`admit`] | May it run now? | **ACLs**, `maxmemory`, the **quotas** of caches and the limit of the process, subscribers' limits, a slow script, REPLICAOF, `min-replicas-to-write`, loading, snapshots and failing disks, CLIENT PAUSE, a node that is cut off |
//! | [`run`] | Which partitions does it lock? Later: does it block? | MULTI, scripts, blocking commands |
//! | [`place`] | Where does it run? | forwarding, redirections, distributed transactions; before the locks, proxy mode |
//! | [`keys`] | What happens to its keys before and after? | **warm mode**, the rules of caches, expiry, undo, effects for replicas and the log, events, client-side caching |
//! | [`record`] | What is counted? | command statistics, the **slow log**, LATENCY, MONITOR, HOTKEYS |
//! | [`settle`] | When may its reply leave? | records for retries, the lease, replicas, the log, CLIENT REPLY |
//!
//! A request that cannot go on does nothing and says why ([`Flow`]), and its connection calls again. The commands of a
//! transaction are admitted when they are queued and again at EXEC, those of a script as it calls them. memcached's requests
//! have no rows: `command/memcache.rs` leads them through `admit`, `keys` and `settle`. Replicas apply changes with [`replay`].
//!
//! The commands themselves are in `command/`. They work with [`table::command::Cx`], [`keys`], [`parse`] and [`error`].

pub(crate) mod admit;
pub mod client;
pub mod clock;
pub mod context;
pub(crate) mod encoding;
pub mod error;
pub mod keys;
pub(crate) mod memcache;
pub mod parse;
pub mod place;
pub(crate) mod pubsub;
pub(crate) mod record;
pub mod replay;
pub mod reply;
pub mod run;
pub(crate) mod scan;
pub mod settle;
pub mod table;
pub(crate) mod tagged;

use crate::config::features::Features;
use crate::config::optional::HAS_LUA;
use crate::state::keyspace::Held;
use admit::Admission;
use context::{Flow, Prefetched, RequestContext};
use keys::{Keys, Located, Longs, Routed};
use shoal_protocol::resp::Args;
use table::Row;
use table::command::flag;
use table::facts::Fact;

/// Runs one request.
#[inline(always)]
pub fn call(context: &mut RequestContext, args: Args, prefetched: &Prefetched) -> Flow {
    let features = context.features().with(Features::PROCESS_LIMIT, admit::process::is_concerned(args));
    if features.any(Features::ALIASES) {
        return call_by_alias(context, features.without(Features::ALIASES), args, prefetched);
    }
    call_by_own_name(context, features, args, prefetched)
}

#[inline(never)]
fn call_by_alias(
    context: &mut RequestContext,
    features: Features,
    args: Args,
    prefetched: &Prefetched,
) -> Flow {
    let first_db = context.client.shared.first_db();
    let resolved = match table::rename::resolve_for(context.state, &context.client.caller, args) {
        Ok(None) => table::first_db::resolve(first_db, prefetched.row, args),
        Ok(Some(resolved)) => table::first_db::resolve(first_db, None, resolved.as_args()).or(Some(resolved)),
        Err(error) => return admit::reject(context, args, &error),
    };
    let Some(resolved) = resolved else { return call_by_own_name(context, features, args, prefetched) };
    context.client.request.len = None;
    call_by_own_name(context, features, resolved.as_args(), &Prefetched::default())
}

#[inline(never)]
fn call_by_own_name(
    context: &mut RequestContext,
    features: Features,
    args: Args,
    prefetched: &Prefetched,
) -> Flow {
    let row = match admit::request(context, features, prefetched.row, args) {
        Admission::Run(row) => row,
        Admission::Stop(flow) => return flow,
    };
    if features.any(Features::PROXY)
        && let Some(flow) = place::upstream::intercept(context, row, args)
    {
        // Proxy mode may have begun between two slices of the request.
        context.client.request.progress = None;
        return flow;
    }
    if !HAS_LUA && admit::lua::is_needed(context, row.command) {
        return admit::reject(context, args, &admit::lua::missing());
    }
    if row.command.is(Fact::Completed)
        && let Some(flow) = call_completed(context, features, row, args)
    {
        return flow;
    }
    let flags = row.command.flags;
    let reply = settle::Reply::begin(context);
    let flow = if features.any(Features::MULTI) && !flags.has(flag::RUNS_IN_MULTI) {
        if let Some(error) = place::redirect::moved(context, row.command, args) {
            return admit::reject(context, args, &error);
        }
        let Some(_memory) = run::multi::grant_for_queueing(context.client) else {
            return admit::reject(context, args, &error::PROCESS_IS_FULL);
        };
        run::multi::queue(context, row, args)
    } else if flags.has(flag::EXEC) {
        run::exec::call(context, row, args)
    } else if flags.has(flag::SCRIPT) {
        run::scripted::call(context, row, args, prefetched.key)
    } else if row.command.is(Fact::Dumps)
        || row.command.is(Fact::Moves)
        || row.command.is(Fact::Restores)
        || run::ahead::evaluating::applies(row.command, args)
    {
        run::ahead::call(context, row, args, prefetched.key)
    } else if Longs::are_copied_ahead(context.state, row.command, args) {
        run::with_long_strings(context, row, args, prefetched.key)
    } else {
        under_locks(context, row, args, &Single(prefetched.key), |context, keys| {
            run::command(context, row, args, keys);
            Flow::Next
        })
    };
    if flow == Flow::Next {
        reply.end(context, Some(row));
    }
    flow
}

/// Runs a request after the connection has added to its arguments ([`Fact::Completed`]); `None` if there is nothing to
/// add.
#[inline(never)]
fn call_completed(context: &mut RequestContext, features: Features, row: &Row, args: Args) -> Option<Flow> {
    let completed = match (row.command.inspect.complete)(context.state, context.client, args) {
        Ok(completed) => completed?,
        Err(error) => return Some(admit::reject(context, args, &error)),
    };
    let args = completed.as_args();
    context.client.request.len = None;
    let features = features.with(Features::PROCESS_LIMIT, admit::process::is_concerned(args));
    Some(call_by_own_name(context, features, args, &Prefetched::default()))
}

/// What a single command and EXEC do differently in [`under_locks`]. Each method returns `None` if the request goes on.
trait Stages {
    /// Locks the request's partitions for `keys`, which has none yet.
    fn lock<'s>(
        &self,
        context: &mut RequestContext<'s, '_>,
        row: &'static Row,
        args: Args,
        keys: &mut Keys<'s>,
    ) -> Option<Flow>;

    /// Forwards the request if it must not run here.
    fn place(
        &self,
        context: &mut RequestContext,
        row: &'static Row,
        args: Args,
        held: &Held<'_>,
    ) -> Option<Flow>;

    /// Gets the keys ready, which in warm mode may have to be fetched.
    fn prepare(
        &self,
        context: &mut RequestContext,
        row: &'static Row,
        args: Args,
        keys: &mut Keys,
    ) -> Option<Flow>;
}

/// A single command, with what is known of its first key.
struct Single(Option<Located>);

impl Stages for Single {
    #[inline(always)]
    fn lock<'s>(
        &self,
        context: &mut RequestContext<'s, '_>,
        row: &'static Row,
        args: Args,
        keys: &mut Keys<'s>,
    ) -> Option<Flow> {
        run::lock(context, row, args, self.0, keys)
    }

    #[inline(always)]
    fn place(
        &self,
        context: &mut RequestContext,
        row: &'static Row,
        args: Args,
        held: &Held<'_>,
    ) -> Option<Flow> {
        place::forward(context, row, args, held)
    }

    #[inline(always)]
    fn prepare(
        &self,
        context: &mut RequestContext,
        row: &'static Row,
        args: Args,
        keys: &mut Keys,
    ) -> Option<Flow> {
        keys.prepare(context.client, row.command, args)
    }
}

/// The stages that need the partitions of a request. `execute` runs and records its commands.
#[inline(always)]
fn under_locks<'s>(
    context: &mut RequestContext<'s, '_>,
    row: &'static Row,
    args: Args,
    stages: &impl Stages,
    execute: impl FnOnce(&mut RequestContext<'s, '_>, &mut Keys<'s>) -> Flow,
) -> Flow {
    // `lock` fills this in place. Moving a value just after its fields were written would stall the processor.
    let mut keys = context.keys(Default::default(), Routed::new());
    if let Some(flow) = stages.lock(context, row, args, &mut keys) {
        return flow;
    }
    // Only the lock keeps a partition from moving to another node.
    if let Some(flow) = stages.place(context, row, args, keys.held()) {
        return flow;
    }
    if let Some(flow) = stages.prepare(context, row, args, &mut keys) {
        return flow;
    }
    match execute(context, &mut keys) {
        Flow::Next => settle::answer(context, row, &mut keys),
        unfinished => {
            settle::release(context, &mut keys);
            return unfinished;
        }
    }
    // Skip the destructor if it has nothing to free: its checks would cost every request some instructions.
    if keys.owns_no_memory() {
        std::mem::forget(keys);
    }
    Flow::Next
}
