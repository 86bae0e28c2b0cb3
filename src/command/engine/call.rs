//! From a parsed request to its reply: finds the command's row, checks the guards, locks the partitions, runs
//! the command, counts it.
//!
//! Every command of a connection runs through [`call`]. It never waits: if a partition is locked, it does
//! nothing and returns [`Flow::Contended`], and the connection calls again.

mod exec;

use super::client::{Client, Ending, Multi, ReplyMode, Waiting};
use super::clock::Clock;
use super::distributed::{Distributed, runs_script};
use super::forward;
use super::needs::{located, needs};
use super::record::{self, Cost};
use super::rename;
use crate::command::error::{self, CmdError};
use crate::command::keys::{Keys, Located, Longs, Routed};
use crate::command::replication::lacks_copies;
use crate::command::table::{self, Row};
use crate::command::{Command, Cx, Spread, flag};
use crate::config::id;
use crate::state::State;
use crate::state::evict::{self, Room};
use crate::state::keyspace::{Held, Keyspace};
use crate::state::partition::{DbKey, PARTITIONS};
use crate::state::pause::Paused;
use crate::state::scripts::Claim;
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
    /// Nothing was done, as a distributed transaction has reserved its keys: call again once a partition is
    /// released.
    Reserved,
    /// Nothing was done, as CLIENT PAUSE holds such requests: call again after the pause.
    Paused,
    /// Send the output, then call again with the same request.
    Full,
}

/// The environment in which a request runs.
pub struct Site<'s, 'c> {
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

impl<'s> Site<'s, '_> {
    /// The keys in the `held` partitions, as the connection sees them. `routed` is what routing has already
    /// computed for them.
    #[inline(always)]
    pub fn keys(&self, held: Held<'s>, routed: Routed) -> Keys<'s> {
        let client = &*self.client;
        let mut keys = Keys::new(self.state, self.stats, held, routed, client.db, self.clock.unix_ms);
        (keys.no_touch, keys.author) = (client.no_touch, client.author);
        if client.imports && self.state.config.flag(id::IMPORT_MODE) {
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
pub struct Foreseen {
    /// The result of [`table::find`].
    pub row: Option<&'static Row>,
    /// Its first key.
    pub key: Option<Located>,
}

/// Runs one request.
pub fn call(site: &mut Site, args: Args, foreseen: &Foreseen) -> Flow {
    if site.state.config.renamed().is_empty() || site.client.is_proxy {
        call_by_name(site, args, foreseen)
    } else {
        call_renamed(site, args)
    }
}

/// Runs one request if commands have been renamed.
#[cold]
fn call_renamed(site: &mut Site, args: Args) -> Flow {
    match rename::resolve(&site.state.config, args) {
        Ok(None) => call_by_name(site, args, &Foreseen::default()),
        Ok(Some(own)) => call_by_name(site, own.as_args(), &Foreseen::default()),
        Err(error) => {
            reject(site, args, &error);
            Flow::Next
        }
    }
}

/// Runs one request that uses the command's own name.
#[inline]
fn call_by_name(site: &mut Site, args: Args, foreseen: &Foreseen) -> Flow {
    if args.is_empty() {
        return Flow::Next;
    }
    // Every request, also a read, first evicts keys if memory is used up. Invalidations caused by that
    // precede its reply.
    let mut is_full = false;
    if evict::is_over(site.state) {
        is_full = !make_room(site);
        // While it acts as a proxy, nobody reads the client's mail.
        if site.client.shared.has_mail() && !site.client.is_proxy {
            return Flow::Contended;
        }
    }
    let found = foreseen.row.map_or_else(|| table::find(args), Ok);
    let row = match found.and_then(|row| guard(site, row, args, is_full).map(|()| row)) {
        Ok(row) => row,
        Err(_) if is_http(&args[0]) => {
            refuse_http(site);
            return Flow::Next;
        }
        Err(error) => {
            reject(site, args, &error);
            return Flow::Next;
        }
    };
    if site.state.pause.begun() {
        if waits_for_pause(site, row, args) {
            return Flow::Paused;
        }
        if row.command.name == "client|unblock" {
            // This client has continued. Two that do the same would otherwise wait for each other.
            site.state.pause.release(site.client.shared.id);
            // A paused request may be about to block, which is known only once it has continued.
            if site.state.pause.is_ending(site.clock.unix_ms) {
                return Flow::Contended;
            }
        }
    }
    let (mark, asked) = (site.out.mark(), site.client.forwarded.len());
    if site.client.multi.is_some() && !row.command.flags.has(flag::RUNS_IN_MULTI) {
        if let Some(error) = forward::moved(site, row.command, args) {
            reject(site, args, &error);
        } else if let Some(multi) = &mut site.client.multi {
            queue(site.state, multi, row, args);
            site.out.simple("QUEUED");
            suppress(site, Some(row), mark, asked);
        }
        return Flow::Next;
    }
    let flow =
        if is_exec(row.command) { exec(site, row, args) } else { single(site, row, args, foreseen.key) };
    if flow == Flow::Next {
        suppress(site, Some(row), mark, asked);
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
fn guard(site: &mut Site, row: &Row, args: Args, is_full: bool) -> Result<(), CmdError> {
    let flags = row.command.flags;
    if site.client.multi.is_some() && flags.has(flag::NO_MULTI) {
        return Err(error::NOT_IN_MULTI);
    }
    if !site.client.is_free() {
        super::permission::admit(site, row, args)?;
    }
    if !site.client.is_proxy
        && !site.client.subscriptions.is_empty()
        && site.out.proto == Proto::Resp2
        && !crate::command::pubsub::allowed_while_subscribed(row.command)
    {
        return Err(crate::command::pubsub::not_while_subscribed(row.command));
    }
    if site.state.scripts.is_busy() && !flags.has(flag::ALLOW_BUSY) {
        return Err(super::script_run::busy(site.state, site.client.is_proxy));
    }
    if flags.any(flag::SCRIPT.or(flag::EXEC)) {
        // What a script may run depends on the memory used when it begins.
        site.client.script_oom = is_full;
    }
    if is_full
        && needs_memory(site.client, row.command)
        && (site.client.multi.is_some() || !forward::runs_elsewhere(site, row.command, args))
    {
        return Err(error::OOM);
    }
    if flags.has(flag::WRITE) && lacks_copies(site.state, site.client.present_db(), row.command, args)
        || flags.has(flag::EXEC) && queue_lacks_copies(site)
    {
        return Err(error::FEW_COPIES);
    }
    Ok(())
}

/// Whether too few replicas are in sync for what a transaction has queued. Scripts are checked while they
/// run.
fn queue_lacks_copies(site: &Site) -> bool {
    let mut queued = site.client.multi.iter().flat_map(|multi| &multi.queue);
    queued.any(|(row, args)| {
        row.command.flags.has(flag::WRITE)
            && lacks_copies(site.state, site.client.db, row.command, args.as_args())
    })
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
fn waits_for_pause(site: &Site, row: &Row, args: Args) -> bool {
    if site.client.is_unpaused {
        return false;
    }
    let changes = |command: &Command, args: Args| {
        command.flags.any(flag::WRITE | flag::MAY_REPLICATE)
            && !crate::command::script::promises_no_writes(site.state, command, args)
    };
    match site.state.pause.at(site.clock.unix_ms) {
        None => false,
        Some((Paused::All, _)) => true,
        Some((Paused::Writes, _)) if is_exec(row.command) => {
            let multi = site.client.multi.as_ref();
            multi.is_some_and(|multi| {
                multi.queue.iter().any(|(row, args)| changes(row.command, args.as_args()))
            })
        }
        Some((Paused::Writes, _)) => changes(row.command, args),
    }
}

/// Evicts keys if necessary; false if memory is used up and nothing may be evicted.
#[cold]
pub(in crate::command) fn make_room(site: &mut Site) -> bool {
    // Nothing is evicted during CLIENT PAUSE.
    if site.state.pause.at(site.clock.unix_ms).is_some() {
        return true;
    }
    evict::make_room(site.state, site.stats, site.clock.unix_ms) != Room::None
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
fn refuse_http(site: &mut Site) {
    tracing::warn!(
        "closing client {}, which speaks HTTP: somebody may have a browser send commands to this node",
        site.client.shared.addr
    );
    site.client.ending = Ending::Now;
}

/// Answers a request that does not run, and marks a transaction being queued as aborted.
#[cold]
pub(in crate::command) fn reject(site: &mut Site, args: Args, error: &CmdError) {
    if let Some(multi) = &mut site.client.multi {
        multi.aborted = true;
    }
    let row = table::find_any_count(args);
    if let Some(row) = row {
        record::rejected(site.stats, site.client, row);
    }
    let mark = site.out.mark();
    if row.is_some_and(|row| is_exec(row.command)) {
        // A refused EXEC ends its transaction.
        crate::command::transaction::leave(site.state, site.client);
        let error = error::exec_refused(error);
        site.answer_error(&error);
    } else {
        site.answer_error(error);
    }
    let asked = site.client.forwarded.len();
    suppress(site, None, mark, asked);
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
fn suppress(site: &mut Site, row: Option<&Row>, mark: Mark, asked: usize) {
    if site.client.replies != ReplyMode::On {
        take_back(site, row, mark, asked);
    }
}

#[cold]
fn take_back(site: &mut Site, row: Option<&Row>, mark: Mark, asked: usize) {
    let replies = site.client.replies;
    if !row.is_some_and(|row| crate::command::pubsub::answers_by_messages(row.command)) {
        site.out.truncate(mark);
        for request in &mut site.client.forwarded[asked..] {
            (request.is_silent, request.mark) = (true, mark);
        }
        site.client.blocked.iter_mut().for_each(|blocked| blocked.is_silent = true);
    }
    site.client.replies = match replies {
        ReplyMode::SkipNext => ReplyMode::Skip,
        ReplyMode::Skip => ReplyMode::On,
        ReplyMode::On | ReplyMode::Off => replies,
    };
}

#[inline(always)]
fn single(site: &mut Site, row: &'static Row, args: Args, known: Option<Located>) -> Flow {
    let scripted = row.command.flags.has(flag::SCRIPT);
    if scripted && site.pause.is_none() {
        return Flow::OnStack;
    }
    let Some(_claim) = claim(site.state, scripted) else { return Flow::Contended };
    if scripted {
        // The previous script may have set keys to expire after the batch's clock reading.
        site.clock.look();
    }
    // In a cluster, the value is copied under the lock, as it must also be written for the replicas in order.
    let keeps_strings = row.command.flags.has(flag::KEEPS_STRINGS) && !site.state.cluster.is_on();
    let longs = match args.get(1) {
        Some(key) if keeps_strings => Longs::copy(&site.state.keyspace, key, args.extent(), args),
        _ => Some(Longs::default()),
    };
    let Some(longs) = longs else { return Flow::Contended };
    // Filled in place: moving what has just been stored in parts makes the processor wait.
    let mut keys = site.keys(Held::new(), Routed::new());
    let sharding = site.state.keyspace.sharding();
    match args.get(row.only_key) {
        Some(key) if row.only_key > 0 && sharding.is_default() => {
            let key = located(key, known);
            let Some(guard) = site.state.keyspace.try_enter(key.partition) else { return Flow::Contended };
            keys.hold_only(key, guard);
        }
        _ => {
            // A command that visits partitions one by one would wait for the partition a script holds, and
            // block the worker.
            if table::is_whole(row.command)
                && site.state.scripts.is_running()
                && !site.state.keyspace.is_free()
            {
                return Flow::Contended;
            }
            let mut needs = needs(sharding, site.client.db, row.command, args, known);
            let Some(held) = enter(site.state, &mut needs) else { return Flow::Contended };
            keys = site.keys(held, if let Needs::Keys(routed) = needs { routed } else { Routed::new() });
        }
    }
    if site.state.keyspace.sharding() != sharding {
        return Flow::Contended;
    }
    if let Some(flow) = forward::forward(site, row, args, keys.held()) {
        return flow;
    }
    if let Some(cover) = site.client.cover {
        keys.cover(cover, site.client.known);
    }
    if site.client.attempt.request != 0 && matches!(row.command.spread, Spread::Keys(..)) {
        keys.answer_in_shares();
    }
    keys.looks_only = std::mem::take(&mut site.client.reads_copy);
    keys.bring(longs);
    keys.prefetch();
    if scripted && site.state.cluster.is_on() && runs_script(row.command) {
        if !run_undoable(site, &mut keys, |site, keys| run(site, row, args, keys)) {
            forward::strayed(site, Distributed::single(row, args));
        }
    } else {
        run(site, row, args, &mut keys);
    }
    site.client.refused |= keys.is_uncovered();
    if row.only_key == 0 && site.client.cover.is_some() {
        forward::end_whole(site);
    }
    settle(site, &mut keys);
    end_caching(site, row);
    Flow::Next
}

/// Calls `run`, which runs scripts in a cluster; false if they have strayed from the held partitions, and everything
/// is undone.
#[inline(never)]
fn run_undoable<'s>(
    site: &mut Site<'s, '_>,
    keys: &mut Keys<'s>,
    run: impl FnOnce(&mut Site<'s, '_>, &mut Keys<'s>),
) -> bool {
    let mark = site.out.mark();
    keys.begin_undoable(site.client.known);
    run(site, keys);
    let is_kept = keys.end_undoable();
    if !is_kept {
        site.out.truncate(mark);
    }
    is_kept
}

/// Runs a command of a script or a transaction, whose changes may have to be undone.
pub(super) fn run_inner<'s>(site: &mut Site<'s, '_>, row: &'static Row, args: Args, keys: &mut Keys<'s>) {
    keys.forget_routed();
    if keys.is_tentative() && !row.command.flags.has(flag::SCRIPT) {
        keys.undoably(row.command, args, |keys| run(site, row, args, keys));
    } else {
        run(site, row, args, keys);
    }
}

/// Claims the right to run scripts if `wanted`; `None` if another task holds it.
#[inline(always)]
fn claim(state: &State, wanted: bool) -> Option<Option<Claim<'_>>> {
    if wanted { state.scripts.try_claim().map(Some) } else { Some(None) }
}

/// Runs a command whose partitions are locked, and counts it.
#[inline(always)]
pub fn run<'s>(site: &mut Site<'s, '_>, row: &'static Row, args: Args, keys: &mut Keys<'s>) {
    let (mark, began_ns) = (site.out.mark(), site.clock.now_ns());
    site.client.shared.command.store(row.id, std::sync::atomic::Ordering::Relaxed);
    if let Err(error) = execute(site, row, args, keys) {
        // It runs again, and counts then.
        if keys.has_strayed() {
            return;
        }
        record::failed(site, row, &error);
    }
    // Commands run by a script have read the clock in the meantime.
    site.clock.lap();
    let cost = Cost { nanos: site.clock.now_ns() - began_ns, reply: site.out.len_since(mark) };
    record::count(site, row, cost);
    record::ran(site, row, args, cost);
}

/// Runs a command whose partitions are locked, without counting it. An error has been written as its reply.
#[inline(always)]
pub(crate) fn execute<'s>(
    site: &mut Site<'s, '_>,
    row: &'static Row,
    args: Args,
    keys: &mut Keys<'s>,
) -> Result<(), CmdError> {
    let (state, stats, command, mark, pause) =
        (site.state, site.stats, row.command, site.out.mark(), site.pause);
    let (client, out, clock) = (&mut *site.client, &mut *site.out, &mut *site.clock);
    let mut cx = Cx { state, stats, client, keys: &mut *keys, out, clock, pause, command };
    let result = crate::command::reply::run_bounded(&mut cx, args);
    keys.note_effects(command, args);
    if let Some(tracked) = &site.client.tracking {
        crate::command::tracking::remember(keys, tracked, command, args);
    }
    if let Err(error) = &result {
        site.out.truncate(mark);
        site.out.error(error.text());
    }
    result
}

/// Unlocks the partitions and serves the clients that waited for the changed keys.
#[inline(always)]
pub(in crate::command) fn settle(site: &mut Site, keys: &mut Keys) {
    // Commands on whole partitions have already unlocked them.
    site.client.conditions.lease.is_due |=
        site.state.cluster.is_on() && (keys.is_holding() || keys.dirty > 0);
    if site.client.attempt.request != 0 {
        keys.record(site.client.attempt.request, site.out);
    }
    let ready = keys.leave(&mut site.client.conditions.waits);
    if !ready.is_empty() {
        super::blocking::serve(site, ready);
    }
    site.state.settle_tracking();
}

/// CLIENT CACHING applies only to the next command or transaction, other CLIENT commands not counted.
#[inline]
fn end_caching(site: &mut Site, row: &Row) {
    if let Some(tracked) = &mut site.client.tracking
        && site.client.multi.is_none()
        && !row.command.name.starts_with("client|")
    {
        tracked.caching = false;
    }
}

/// Runs requests one after the other on locked partitions. Returns these with the replies and the keys whose
/// waiters must be served. Does not yet send anything to replicas.
pub fn run_each<'s>(
    site: &mut Site<'s, '_>,
    held: Held<'s>,
    requests: &[OwnedArgs],
) -> (Held<'s>, Vec<Vec<u8>>, Vec<DbKey>) {
    let mut keys = site.keys(held, Routed::new());
    site.client.waiting = Waiting::Denied;
    let mut replies = Vec::with_capacity(requests.len());
    for args in requests {
        keys.forget_routed();
        match table::find(args.as_args()) {
            Ok(row) => run(site, row, args.as_args(), &mut keys),
            Err(error) => site.out.error(error.text()),
        }
        replies.push(site.out.take_bytes());
    }
    let (held, ready) = keys.into_held_and_ready();
    (held, replies, ready)
}

/// Locks the partitions a command needs and records with its keys where each stands among them; `None` if one
/// is taken.
#[inline]
pub(in crate::command) fn enter<'a>(state: &'a State, needs: &mut Needs) -> Option<Held<'a>> {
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
        Needs::All => keyspace.try_enter_all(0..=u8::MAX),
    }
}

fn enter_several<'a>(keyspace: &'a Keyspace, routed: &mut [Located]) -> Option<Held<'a>> {
    // Sorts the partitions without a sort; then finds where each stands among those held.
    let mut wanted = [false; PARTITIONS];
    routed.iter().for_each(|key| wanted[key.partition as usize] = true);
    let wanted = (0..=u8::MAX).filter(|&partition| wanted[partition as usize]);
    let held = keyspace.try_enter_all(wanted)?;
    let mut place = [0; PARTITIONS];
    for (at, (partition, _)) in held.iter().enumerate() {
        place[*partition as usize] = at as u8;
    }
    routed.iter_mut().for_each(|key| key.held_at = place[key.partition as usize]);
    Some(held)
}
