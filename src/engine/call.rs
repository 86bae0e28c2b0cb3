//! From a parsed request to its reply: finds the command's row, checks the guards, locks the partitions, runs
//! the command, counts it.
//!
//! Every command of a connection runs through [`call`]. It never waits: if a partition is locked, it does
//! nothing and returns [`Flow::Contended`], and the connection calls again.

mod exec;
mod scripted;
pub(crate) mod sliced;

use super::client::{Client, Ending, Multi, ReplyMode};
use super::clock::Clock;
use super::command::{Command, Cx, Databases, Spread, flag};
use super::error::{self, CmdError};
use super::keys::{Keys, Located, Longs, Purpose, Routed};
use super::min_replicas::lacks_copies;
use super::needs::{located, needs, other_database};
use super::record::{self, Cost};
use super::rename;
use super::route;
use super::table::{self, Row};
use crate::state::State;
use crate::state::clients::client_flag;
use crate::state::clients::pause::Paused;
use crate::state::keyspace::evict::{self, Room};
use crate::state::keyspace::partition::PartitionSet;
use crate::state::keyspace::{Held, Keyspace};
use crate::state::stats::WorkerStats;
use exec::exec;
use shoal_protocol::resp::{Args, Mark, Output, OwnedArgs, Proto};

/// What the connection does after a call.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[must_use]
pub enum Flow {
    /// Continue with the next request.
    Next,
    /// Nothing was done, as a lock was taken: let others run and call again with the same request.
    Contended,
    /// Nothing was done, as a script may run for long: call again on a separate stack, where it can pause.
    OnStack,
    /// Nothing was done, as a distributed transaction has reserved its keys, or these are being fetched from
    /// upstream: call again once the client's fetches have ended or, without any, once a partition is released.
    Reserved,
    /// Nothing was done, as CLIENT PAUSE holds such requests: call again after the pause.
    Paused,
    /// Send the output, then call again with the same request.
    Full,
}

/// The environment in which a request runs.
pub struct RequestContext<'s, 'c> {
    /// The node.
    pub state: &'s State,
    /// The worker's counters.
    pub stats: &'s WorkerStats,
    /// The connection.
    pub client: &'c mut Client,
    /// Its replies.
    pub out: &'c mut Output,
    /// The worker's clock.
    pub clock: &'c mut Clock,
    /// Lets the worker serve its other connections in the middle of this request, where that is possible. No
    /// partition may be held meanwhile.
    pub pause: Option<&'c dyn Fn()>,
}

impl<'s> RequestContext<'s, '_> {
    /// The keys in the `held` partitions, as the connection sees them. `routed` is what routing has already
    /// computed for them.
    #[inline(always)]
    pub fn keys(&self, held: Held<'s>, routed: Routed) -> Keys<'s> {
        let client = &*self.client;
        let mut keys = Keys::new(self.state, self.stats, held, routed, client.db, self.clock.unix_ms);
        (keys.no_touch, keys.author) = (client.no_touch, client.author);
        if client.imports && self.state.keeps_expired() {
            keys.due_ms = i64::MIN;
        }
        keys
    }

    /// Writes an error reply and counts the error by its code.
    pub fn answer_error(&mut self, error: &CmdError) {
        self.out.error(error.text());
        record::error(self.state, self.stats, self.client, error.text(), false);
    }
}

/// The partitions a command needs.
pub enum Needs {
    /// None.
    Nothing,
    /// The partitions of these keys, of which there is at least one.
    Keys(Routed),
    /// All partitions.
    All,
}

impl Needs {
    /// The keys' partition, if they all share one.
    pub fn only_partition(&self) -> Option<u8> {
        let Needs::Keys(routed) = self else { return None };
        let first = routed.first()?.partition;
        routed.iter().all(|key| key.partition == first).then_some(first)
    }
}

/// What has been computed for a request before it runs, if anything.
#[derive(Clone, Copy, Default)]
pub struct Prefetched {
    /// The result of [`table::find`].
    pub row: Option<&'static Row>,
    /// Its first key.
    pub key: Option<Located>,
}

/// Runs one request.
pub fn call(context: &mut RequestContext, args: Args, foreseen: &Prefetched) -> Flow {
    if context.state.config.renamed().is_empty() || context.client.is_proxy {
        call_by_name(context, args, foreseen)
    } else {
        call_renamed(context, args)
    }
}

/// Runs one request if commands have been renamed.
#[cold]
fn call_renamed(context: &mut RequestContext, args: Args) -> Flow {
    if context.client.shared.has_flag(client_flag::EMBEDDED) {
        return call_by_name(context, args, &Prefetched::default());
    }
    match rename::resolve(&context.state.config, args) {
        Ok(None) => call_by_name(context, args, &Prefetched::default()),
        Ok(Some(own)) => call_by_name(context, own.as_args(), &Prefetched::default()),
        Err(_) if context.client.is_importer() => call_by_name(context, args, &Prefetched::default()),
        Err(error) => {
            reject(context, args, &error);
            Flow::Next
        }
    }
}

/// Runs one request that uses the command's own name.
#[inline]
fn call_by_name(context: &mut RequestContext, args: Args, foreseen: &Prefetched) -> Flow {
    if args.is_empty() {
        return Flow::Next;
    }
    // Every request, also a read, first evicts keys if memory is used up. Invalidations caused by that
    // precede its reply.
    let mut is_full = false;
    if is_over(context) {
        let grows = |row: &Row| row.command.flags.any(flag::DENYOOM | flag::SCRIPT | flag::EXEC);
        is_full = !evict_for(context, foreseen.row.or_else(|| table::find(args).ok()).is_some_and(grows));
        // While it acts as a proxy, nobody reads the client's mail.
        if context.client.shared.has_mail() && !context.client.is_proxy {
            return Flow::Contended;
        }
    }
    let found = foreseen.row.map_or_else(|| table::find(args), Ok);
    let row = match found.and_then(|row| guard(context, row, args, is_full).map(|()| row)) {
        Ok(row) => row,
        Err(_) if is_http(&args[0]) => {
            refuse_http(context);
            return Flow::Next;
        }
        Err(error) => {
            reject(context, args, &error);
            return Flow::Next;
        }
    };
    if context.state.snapshots.concern_requests()
        && let Some(flow) = super::saving::hold_up(context, row, args)
    {
        return flow;
    }
    if context.state.pause.begun() {
        if waits_for_pause(context, row, args) {
            return Flow::Paused;
        }
        if row.command.name == "client|unblock" {
            // This client has continued. Two that do the same would otherwise wait for each other.
            context.state.pause.release(context.client.shared.id);
            // A paused request may be about to block, which is known only once it has continued.
            if context.state.pause.is_ending(context.clock.unix_ms) {
                return Flow::Contended;
            }
        }
    }
    if context.state.upstreams.has_proxied()
        && let Some(flow) = super::upstream::intercept(context, row, args)
    {
        return flow;
    }
    let (mark, asked) = (context.out.mark(), context.client.forwarded.len());
    if context.client.multi.is_some() && !row.command.flags.has(flag::RUNS_IN_MULTI) {
        if let Some(error) = route::moved(context, row.command, args) {
            reject(context, args, &error);
        } else if let Some(multi) = &mut context.client.multi {
            queue(context.state, multi, row, args);
            context.out.simple("QUEUED");
            suppress(context, Some(row), mark, asked);
        }
        return Flow::Next;
    }
    let flow = if is_exec(row.command) {
        exec(context, row, args)
    } else if row.command.flags.has(flag::SCRIPT) {
        scripted::call(context, row, args, foreseen.key)
    } else {
        single(context, row, args, foreseen.key, None)
    };
    if flow == Flow::Next {
        suppress(context, Some(row), mark, asked);
    }
    flow
}

#[inline]
fn is_exec(command: &Command) -> bool {
    command.flags.has(flag::EXEC)
}

/// The checks before a request is queued or run, in the order in which their errors take precedence.
///
/// `is_full` means that commands which need more memory are refused.
#[inline]
fn guard(context: &mut RequestContext, row: &Row, args: Args, is_full: bool) -> Result<(), CmdError> {
    let flags = row.command.flags;
    if context.client.multi.is_some() && flags.has(flag::NO_MULTI) {
        return Err(error::NOT_IN_MULTI);
    }
    if !context.client.is_free() {
        super::permission::admit(context, row, args)?;
    }
    if !context.client.is_proxy
        && !context.client.subscriptions.is_empty()
        && context.out.proto == Proto::Resp2
        && !super::pubsub::allowed_while_subscribed(row.command)
    {
        return Err(super::pubsub::not_while_subscribed(row.command));
    }
    if context.state.scripts.is_busy() && !flags.has(flag::ALLOW_BUSY) {
        return Err(super::script_run::busy(context.state, context.client.is_proxy));
    }
    if flags.any(flag::WRITE.or(flag::EXEC))
        && context.state.import.refuses(context.client.author.client)
        && (flags.has(flag::WRITE) || has_queued_write(context.client))
    {
        return Err(error::READ_ONLY);
    }
    if flags.any(flag::SCRIPT.or(flag::EXEC)) {
        // What a script may run depends on the memory used when it begins.
        context.client.script_oom = is_full;
    }
    if (is_full && needs_memory(context.client, row.command)
        || context.state.caches.limited() != 0
            && !row.command.keys.is_empty()
            && row.command.databases != Databases::None
            && overfills(context, row.command, args))
        && (context.client.multi.is_some() || !route::runs_elsewhere(context, row.command, args))
        && !context.state.upstreams.is_proxied(context.client.db)
    {
        let other = other_database(row.command, args).filter(|_| !is_full).map(|(db, _)| db);
        return Err(error::out_of_memory(context.state, other.unwrap_or(context.client.present_db())));
    }
    if flags.has(flag::WRITE) && lacks_copies(context.state, context.client.present_db(), row.command, args)
        || flags.has(flag::EXEC) && queue_lacks_copies(context)
    {
        return Err(error::FEW_COPIES);
    }
    Ok(())
}

/// Whether too few replicas are in sync for what a transaction has queued. Scripts are checked while they
/// run.
fn queue_lacks_copies(context: &RequestContext) -> bool {
    let mut queued = context.client.multi.iter().flat_map(|multi| &multi.queue);
    queued.any(|(row, args)| {
        row.command.flags.has(flag::WRITE)
            && lacks_copies(context.state, context.client.db, row.command, args.as_args())
    })
}

/// Whether the transaction that `client` has queued has a write.
#[cold]
fn has_queued_write(client: &Client) -> bool {
    client.multi.iter().flat_map(|multi| &multi.queue).any(|(row, _)| row.command.flags.has(flag::WRITE))
}

/// Whether a command is refused when memory is used up.
#[cold]
fn needs_memory(client: &Client, command: &Command) -> bool {
    let denied = |command: &Command| command.flags.has(flag::DENYOOM);
    let queued = || client.multi.iter().flat_map(|multi| &multi.queue);
    // Queueing a command takes memory, whatever the command.
    denied(command)
        || client.multi.is_some() && !command.flags.has(flag::RUNS_IN_MULTI)
        || is_exec(command) && queued().any(|(row, _)| denied(row.command))
}

/// Whether CLIENT PAUSE holds this request.
#[cold]
fn waits_for_pause(context: &RequestContext, row: &Row, args: Args) -> bool {
    if context.client.is_unpaused {
        return false;
    }
    let changes = |command: &Command, args: Args| {
        command.flags.any(flag::WRITE | flag::MAY_REPLICATE)
            && !super::script_run::promises_no_writes(context.state, command, args)
    };
    match context.state.pause.at(context.clock.unix_ms) {
        None => false,
        Some((Paused::All, _)) => true,
        Some((Paused::Writes, _)) if is_exec(row.command) => {
            let multi = context.client.multi.as_ref();
            multi.is_some_and(|multi| {
                multi.queue.iter().any(|(row, args)| changes(row.command, args.as_args()))
            })
        }
        Some((Paused::Writes, _)) => changes(row.command, args),
    }
}

/// Whether the node, or the cache that the connection uses, has more memory than it may.
#[inline(always)]
fn is_over(context: &RequestContext) -> bool {
    evict::is_over_for(context.state, context.client.present_db())
}

/// Evicts keys for a write if necessary; false if memory is used up and nothing may be evicted.
#[inline]
pub(crate) fn make_room(context: &mut RequestContext) -> bool {
    !is_over(context) || evict_for(context, true)
}

/// Whether a request would move or copy a key into a cache whose quota is used up.
#[cold]
fn overfills(context: &RequestContext, command: &Command, args: Args) -> bool {
    other_database(command, args).is_some_and(|(db, _)| evict::is_used_up(context.state, db))
}

/// Evicts keys for a request that `grows` or does not; false if there are none to evict.
#[cold]
fn evict_for(context: &mut RequestContext, grows: bool) -> bool {
    // Nothing is evicted during CLIENT PAUSE.
    if context.state.pause.at(context.clock.unix_ms).is_some() {
        return true;
    }
    let db = context.client.present_db();
    evict::make_room_for(context.state, context.stats, context.clock.unix_ms, db, grows) != Room::None
}

/// Whether a word starts an HTTP request, or is the header that all HTTP requests have. A web page can make a
/// browser send such a request with commands in its body.
#[cold]
fn is_http(word: &[u8]) -> bool {
    word.eq_ignore_ascii_case(b"post") || word.eq_ignore_ascii_case(b"host:")
}

/// Closes the connection of an HTTP client before it runs anything more, and without a word: the web page could
/// read replies to what came before.
#[cold]
fn refuse_http(context: &mut RequestContext) {
    tracing::warn!(
        "closing client {}, which speaks HTTP: somebody may have a browser send commands to this node",
        context.client.shared.addr
    );
    context.client.ending = Ending::Now;
}

/// Answers a request that does not run, and marks a transaction being queued as aborted.
#[cold]
pub(crate) fn reject(context: &mut RequestContext, args: Args, error: &CmdError) {
    context.client.progress = None;
    if let Some(multi) = &mut context.client.multi {
        multi.aborted = true;
    }
    let row = table::find_any_count(args);
    if let Some(row) = row {
        record::rejected(context.stats, context.client, row);
    }
    let mark = context.out.mark();
    if row.is_some_and(|row| is_exec(row.command)) {
        // A refused EXEC ends its transaction.
        super::multi::leave(context.state, context.client);
        let error = error::exec_refused(error);
        context.answer_error(&error);
    } else {
        context.answer_error(error);
    }
    let asked = context.client.forwarded.len();
    suppress(context, None, mark, asked);
}

/// The database that a request selects, if it is a valid SELECT.
pub(crate) fn selected(state: &State, command: &Command, args: Args) -> Option<usize> {
    let named =
        (command.name == "select").then(|| command.named_databases(args, state.keyspace.databases()))?;
    named.first().map(|(_, db)| *db)
}

#[inline(never)]
fn queue(state: &State, multi: &mut Multi, row: &'static Row, args: Args) {
    multi.db = selected(state, row.command, args).unwrap_or(multi.db);
    let owned = OwnedArgs::from(args);
    multi.bytes += owned.memory();
    multi.queue.push((row, owned));
}

/// Drops a reply that the client does not want (CLIENT REPLY), including those of nodes asked since. The
/// answers to subscribing are messages, not replies, and stay.
#[inline]
pub(super) fn suppress(context: &mut RequestContext, row: Option<&Row>, mark: Mark, asked: usize) {
    if context.client.replies != ReplyMode::On {
        take_back(context, row, mark, asked);
    }
}

#[cold]
fn take_back(context: &mut RequestContext, row: Option<&Row>, mark: Mark, asked: usize) {
    let replies = context.client.replies;
    if !row.is_some_and(|row| super::pubsub::answers_by_messages(row.command)) {
        context.out.truncate(mark);
        for request in &mut context.client.forwarded[asked..] {
            (request.is_silent, request.mark) = (true, mark);
        }
        context.client.blocked.iter_mut().for_each(|blocked| blocked.is_silent = true);
    }
    context.client.replies = match replies {
        ReplyMode::SkipNext => ReplyMode::Skip,
        ReplyMode::Skip => ReplyMode::On,
        ReplyMode::On | ReplyMode::Off => replies,
    };
}

/// Locks the partitions of a command and runs it, as `script` says if it concerns scripts.
#[inline(always)]
fn single(
    context: &mut RequestContext,
    row: &'static Row,
    args: Args,
    known: Option<Located>,
    script: Option<scripted::Way>,
) -> Flow {
    // In a cluster, the value is copied under the lock, as it must also be written for the replicas in order.
    let keeps_strings = row.command.flags.has(flag::KEEPS_STRINGS) && !context.state.cluster.is_on();
    let longs = match args.get(1) {
        Some(key) if keeps_strings => Longs::copy(&context.state.keyspace, key, args.extent(), args),
        _ => Some(Longs::default()),
    };
    let Some(longs) = longs else { return Flow::Contended };
    // Filled in place: moving what has just been stored in parts makes the processor wait.
    let mut keys = context.keys(Held::new(), Routed::new());
    let sharding = context.state.keyspace.sharding();
    match args.get(row.only_key) {
        Some(key) if row.only_key > 0 && sharding.is_default() => {
            let key = located(key, known);
            let Some(guard) = context.state.keyspace.try_enter(key.partition) else { return Flow::Contended };
            keys.hold_only(key, guard);
        }
        _ if sliced::is_sliced(row.command) => return sliced::call(context, row, args),
        _ => {
            if would_wait_for_script(context.state, row.command) {
                return Flow::Contended;
            }
            let mut needs = needs(sharding, context.client.db, row.command, args, known);
            let Some(held) = enter(context.state, &mut needs) else { return Flow::Contended };
            keys = context.keys(held, if let Needs::Keys(routed) = needs { routed } else { Routed::new() });
        }
    }
    if context.state.keyspace.sharding() != sharding {
        return Flow::Contended;
    }
    if let Some(flow) = route::forward(context, row, args, keys.held()) {
        return flow;
    }
    if context.state.upstreams.is_on()
        && keys.need_fetches(keys.db, row.command, args, &mut context.client.fetches)
    {
        return Flow::Reserved;
    }
    if let Some(cover) = context.client.cover {
        keys.cover(cover, context.client.known);
    }
    if context.client.attempt.request != 0 && matches!(row.command.spread, Spread::Keys(..)) {
        keys.answer_in_shares();
    }
    keys.looks_only = std::mem::take(&mut context.client.reads_copy);
    keys.bring(longs);
    keys.prefetch();
    match script {
        None => run(context, row, args, &mut keys),
        Some(way) if scripted::run(context, row, args, &mut keys, way) => {}
        Some(_) => {
            // There is no answer to record.
            context.client.attempt.is_followed = false;
            unlock(context, &mut keys);
            return Flow::Contended;
        }
    }
    context.client.refused |= keys.is_uncovered();
    if row.only_key == 0 && context.client.cover.is_some() {
        route::end_whole(context);
    }
    unlock(context, &mut keys);
    end_caching(context, row);
    Flow::Next
}

/// Whether a command that visits partitions one by one would wait for one that a script holds, and block the worker.
#[inline]
pub(crate) fn would_wait_for_script(state: &State, command: &Command) -> bool {
    table::is_whole(command) && state.scripts.is_running() && !state.keyspace.is_free()
}

/// Runs a command of a script or a transaction, whose changes may have to be undone. No other keys may be routed.
pub(super) fn run_inner<'s>(
    context: &mut RequestContext<'s, '_>,
    row: &'static Row,
    args: Args,
    keys: &mut Keys<'s>,
) {
    if keys.is_tentative() && !row.command.flags.has(flag::SCRIPT) {
        keys.undoably(row.command, args, |keys| run(context, row, args, keys));
    } else {
        run(context, row, args, keys);
    }
    keys.forget_routed();
}

/// Runs a command whose partitions are locked, and counts it.
#[inline(always)]
pub fn run<'s>(context: &mut RequestContext<'s, '_>, row: &'static Row, args: Args, keys: &mut Keys<'s>) {
    let (mark, began_ns) = (context.out.mark(), context.clock.now_ns());
    context.client.shared.command.store(row.id, std::sync::atomic::Ordering::Relaxed);
    if let Err(error) = execute(context, row, args, keys) {
        // It runs again, and counts then.
        if keys.has_strayed() {
            return;
        }
        record::failed(context, row, &error);
    }
    // Commands run by a script have read the clock in the meantime.
    context.clock.lap();
    let cost = Cost { nanos: context.clock.now_ns() - began_ns, reply: context.out.len_since(mark) };
    record::count(context, row, cost);
    record::ran(context, row, args, cost);
}

/// Runs a command whose partitions are locked, without counting it. An error has been written as its reply.
#[inline(always)]
pub(crate) fn execute<'s>(
    context: &mut RequestContext<'s, '_>,
    row: &'static Row,
    args: Args,
    keys: &mut Keys<'s>,
) -> Result<(), CmdError> {
    let (state, stats, command, mark, pause) =
        (context.state, context.stats, row.command, context.out.mark(), context.pause);
    if keys.is_cache() {
        keys.purpose = Purpose::of(command, args);
    }
    let dirty_before = state.upstreams.is_on().then(|| {
        keys.load_all(command, args, &mut context.client.fetches);
        keys.dirty
    });
    let (client, out, clock) = (&mut *context.client, &mut *context.out, &mut *context.clock);
    let mut cx = Cx { state, stats, client, keys: &mut *keys, out, clock, pause, command };
    let result = super::reply::run_bounded(&mut cx, args);
    keys.note_effects(command, args);
    if let Some(before) = dirty_before.filter(|before| result.is_ok() || keys.dirty > *before) {
        keys.remove_all_upstream(command, args, keys.dirty > before, &context.client.fetches);
    }
    if let Some(tracked) = &context.client.tracking {
        super::tracking::remember(keys, tracked, command, args);
    }
    if let Err(error) = &result {
        context.out.truncate(mark);
        context.out.error(error.text());
    }
    result
}

/// Unlocks the partitions and serves the clients that waited for the changed keys.
#[inline(always)]
pub(crate) fn unlock(context: &mut RequestContext, keys: &mut Keys) {
    // Commands on whole partitions have already unlocked them.
    context.client.conditions.lease.is_due |=
        context.state.cluster.is_on() && (keys.is_holding() || keys.dirty > 0);
    // A request that waits has no answer yet, whatever it has changed.
    if context.client.attempt.request != 0 && context.client.blocked.is_none() {
        context.client.attempt.is_followed &= !context.client.refused;
        keys.record(context.client.attempt, context.out);
    }
    if let Some(ready) = keys.unlock(&mut context.client.conditions.waits) {
        super::blocking::serve(context, ready);
    }
    context.state.settle_tracking();
}

/// CLIENT CACHING applies only to the next command or transaction, other CLIENT commands not counted.
#[inline]
fn end_caching(context: &mut RequestContext, row: &Row) {
    if let Some(tracked) = &mut context.client.tracking
        && context.client.multi.is_none()
        && !row.command.name.starts_with("client|")
    {
        tracked.caching = false;
    }
}

/// Locks the partitions a command needs and records with its keys where each stands among them; `None` if one
/// is taken.
#[inline]
pub(crate) fn enter<'a>(state: &'a State, needs: &mut Needs) -> Option<Held<'a>> {
    let keyspace = &state.keyspace;
    match needs {
        Needs::Nothing => Some(Held::new()),
        Needs::Keys(routed) => match &mut **routed {
            [only] => {
                let guard = keyspace.try_enter(only.partition)?;
                Some(Held::from_buf([(only.partition, guard)]))
            }
            several => enter_several(keyspace, several),
        },
        Needs::All => keyspace.try_enter_every(),
    }
}

fn enter_several<'a>(keyspace: &'a Keyspace, routed: &mut [Located]) -> Option<Held<'a>> {
    let wanted: PartitionSet = routed.iter().map(|key| key.partition).collect();
    let held = keyspace.try_enter_all(wanted.iter())?;
    routed.iter_mut().for_each(|key| key.held_at = wanted.rank(key.partition));
    Some(held)
}

// Released paths.
#[doc(hidden)]
pub use self::{Prefetched as Foreseen, RequestContext as Site};
