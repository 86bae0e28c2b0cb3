//! Keeps requests within the memory limit of the process (`memory/reserve.rs`), whatever `maxmemory` says.
//!
//! A request is copied several times on its way, so a large one is counted before it runs. What a short request makes of
//! large values is counted by its command (`keys/grants.rs`).

use super::{Stop, commands};
use crate::engine::context::{Flow, RequestContext};
use crate::engine::error::{self, CmdError};
use crate::engine::table::command::{Command, Group, Spread, flag};
use crate::engine::table::facts::Fact;
use crate::engine::table::spec;
use crate::engine::{place, reply};
use crate::memory::{self, For, Line, SMALL_BYTES, SMALL_REPLY_BYTES, Verdict};
use crate::process::uptime_ns;
use crate::state::State;
use crate::state::clients::limits::queue_for_memory;
use crate::store::prepared::MIN_LENT_BYTES;
use shoal_protocol::resp::Args;

/// The overhead of an argument: as a member, a key or a subscription, and in the lists that carry it on its way.
const ARGUMENT_BYTES: usize = 96;
/// A line of MONITOR has up to four bytes for each one of the request, and is copied once.
const MONITOR_COPIES: usize = 8;
/// Extra copies of a key at the coordinator of a distributed transaction: in its plan, locks, scratch copies and
/// messages.
const COORDINATED_KEY_COPIES: usize = 8;
/// The overhead of each key there, if the command runs on copies: it is in several more lists and sets.
const COPIED_KEY_BYTES: usize = 448;
/// The largest connection command, such as CLIENT SETNAME, that is allowed while memory is short.
const MAX_NAME_BYTES: usize = 4 << 10;
/// How long an import waits for memory that it has been refused, in ns.
const IMPORT_WAIT_NS: u64 = 10_000_000_000;

/// Whether [`admit`] has to look at a request.
#[inline(always)]
pub(in crate::engine) fn is_concerned(args: Args) -> bool {
    memory::is_pressed() | (args.extent() > SMALL_BYTES)
}

/// Refuses a request for which the process has no memory, or holds it back until other large ones are done.
#[inline(never)]
pub(super) fn admit(context: &mut RequestContext, command: &Command, args: Args) -> Result<(), Stop> {
    let line = match try_admit(context, command, args) {
        Ok(None) => {
            context.client.request.import_wait_ns = None;
            return Ok(());
        }
        Ok(Some(line)) => line,
        Err(Stop::Refuse(_)) if holds_import(context) => Line::Import,
        Err(stop) => return Err(stop),
    };
    Err(Stop::Hold(Flow::Wait(queue_for_memory(context.state, line, &mut context.client.request.precedence))))
}

/// Whether a request that gets no memory is an import's, and waits for a while. An error would end the whole import.
fn holds_import(context: &mut RequestContext) -> bool {
    if !context.client.is_importer() || context.client.is_peer() {
        return false;
    }
    let (request, now_ns) = (&mut context.client.request, uptime_ns());
    // A wait that ended long ago belongs to an earlier request.
    let wait = request.import_wait_ns.take().filter(|wait| now_ns - wait.end < IMPORT_WAIT_NS / 4);
    let since_ns = wait.map_or(now_ns, |wait| wait.start);
    request.is_import_refused |= now_ns - since_ns > IMPORT_WAIT_NS;
    if request.is_import_refused {
        return false;
    }
    request.import_wait_ns = Some(since_ns..now_ns);
    true
}

/// Checks the memory for a request, and books it if the request is large. Returns the line in which it has to wait, if any.
fn try_admit(context: &mut RequestContext, command: &Command, args: Args) -> Result<Option<Line>, Stop> {
    let (state, client) = (context.state, &*context.client);
    if memory::is_short() {
        // The changes of a pipeline may themselves be what fills the memory, until the replicas and the log have them.
        if !client.is_peer() && !client.conditions.waits.is_empty() {
            return Err(Stop::Hold(Flow::Contended));
        }
        if keeps_memory_here(context, command, args) {
            return Err(error::PROCESS_IS_FULL.into());
        }
    }
    // A forwarded request has its permits at its client's node, and waits only there.
    let is_own = !client.is_peer() && !client.shared.is_detached;
    if is_own && memory::is_used_up() && client.request.progress.is_none() {
        if context.out.len() > SMALL_REPLY_BYTES {
            return Err(Stop::Hold(Flow::Full));
        }
        // Only wait for a turn, and book nothing. The reply is booked once it is written, unless the socket takes it at
        // once.
        if may_reply_much(context, command, args) {
            let request = &mut context.client.request;
            if !request.reply_permit.expect_in_turn(0, &mut request.precedence) {
                return Ok(Some(Line::Hold));
            }
        }
    }
    let client = &*context.client;
    let queue = if command.flags.has(flag::EXEC) { client.multi.as_ref() } else { None };
    let bytes = queue.map_or(args.extent(), |multi| multi.bytes);
    // A request in slices books only for its first slice. If each slice did, it would end up waiting for its own
    // memory.
    if bytes <= SMALL_BYTES || client.request.progress.is_some() {
        return Ok(None);
    }
    let mut cost: usize =
        commands(client, command, args).map(|(command, args)| cost(state, command, args)).sum();
    if state.cluster.is_on() && is_own {
        let each = commands(client, command, args);
        cost +=
            each.map(|(command, args)| cost_of_coordinating(command, args, queue.is_some())).sum::<usize>();
    }
    if client.multi.is_none() && stays_in_its_input(command, args) {
        cost -= bytes;
    }
    if !state.fits_at_other_nodes(bytes) {
        return Err(error::TAKES_TOO_MUCH.into());
    }
    if !is_own {
        let fits = memory::fits(For::Work, cost);
        return if fits { Ok(None) } else { Err(error::TAKES_TOO_MUCH.into()) };
    }
    let request = &mut context.client.request;
    match request.work_permit.book_in_turn(cost, &mut request.precedence) {
        Verdict::Admitted => Ok(None),
        Verdict::Wait => Ok(Some(Line::Book)),
        Verdict::Never => Err(error::TAKES_TOO_MUCH.into()),
    }
}

/// Whether a request may get a large reply from this node's keys. The answers of other nodes are judged as they arrive.
fn may_reply_much(context: &RequestContext, command: &Command, args: Args) -> bool {
    let (keyspace, client) = (&context.state.keyspace, &*context.client);
    let mut bytes = 0;
    let is_much = |(command, args): (&Command, Args)| {
        reply::visit_returned_keys(command, args, |key| {
            bytes += match keyspace.try_enter(keyspace.partition_of(client.db, key)) {
                Some(partition) => reply::estimate(command, args, &partition, client.db, key),
                None => SMALL_BYTES,
            };
        });
        bytes > SMALL_REPLY_BYTES
    };
    !client.is_queueing(command) && commands(client, command, args).any(is_much)
}

/// Checks a write of a script. If the script `may_be_stopped`, the write is refused as a plain request would be.
/// Otherwise it is refused only if the process is about to run out of memory.
#[inline]
pub(super) fn admit_scripted(
    state: &State,
    command: &Command,
    args: Args,
    may_be_stopped: bool,
) -> Result<(), CmdError> {
    if !is_concerned(args) {
        return Ok(());
    }
    let is_full = if may_be_stopped { memory::is_short() } else { memory::is_critical() };
    if is_full && adds_too_much(command) {
        return Err(error::PROCESS_IS_FULL);
    }
    if memory::has_room(cost(state, command, args)) { Ok(()) } else { Err(error::TAKES_TOO_MUCH) }
}

/// Whether the process can store an item of memcached with so many `bytes`.
#[inline]
pub(crate) fn has_room_for_item(state: &State, bytes: usize) -> bool {
    let copies = || state.copies_of_a_change() + usize::from(bytes < MIN_LENT_BYTES);
    bytes <= SMALL_BYTES || memory::has_room(bytes * copies())
}

/// Whether a request would make this node use more memory even after it has been answered.
fn keeps_memory_here(context: &RequestContext, command: &Command, args: Args) -> bool {
    let client = &*context.client;
    // Libraries name their connections as they open them, and must still be able to.
    let is_long_name = command.group == Group::Connection && args.extent() > MAX_NAME_BYTES;
    if client.is_queueing(command) || command.is(Fact::KeepsMemory) || is_long_name {
        return true;
    }
    commands(client, command, args).any(|(command, _)| adds_too_much(command))
        && !place::runs_elsewhere(context, command, args)
        && !context.state.upstreams.is_proxied(client.db)
}

/// Whether `command` is refused for the data that it adds, now that memory is short.
fn adds_too_much(command: &Command) -> bool {
    // Commands that also help to free memory are refused later than others, so that consumers can drain a full queue.
    command.flags.has(flag::DENYOOM)
        || (command.is(Fact::MayGrow) && memory::used() > memory::used_leaving(3))
}

/// The most memory that the arguments of a command take beyond the input, in bytes.
fn cost(state: &State, command: &Command, args: Args) -> usize {
    // A forwarded request is kept for a retry, and written to the link.
    let forwarded = if state.cluster.is_on() || state.upstreams.is_on() { 2 } else { 0 };
    // A read may be echoed, or quoted in an error.
    let own = if command.flags.has(flag::WRITE) { 1 + state.copies_of_a_change() } else { 3 };
    let monitored = if state.monitors.any() { MONITOR_COPIES } else { 0 };
    args.extent() * (own + forwarded + monitored) + args.len() * ARGUMENT_BYTES
}

/// What the keys of a command take beyond its [`cost`], if it may be part of a distributed transaction.
fn cost_of_coordinating(command: &Command, args: Args, is_queued: bool) -> usize {
    let (mut keys, mut bytes) = (0, 0);
    spec::visit(command, args, &mut |at, _| {
        keys += 1;
        bytes += args.get(at).map_or(0, <[u8]>::len);
    });
    let is_script = command.flags.has(flag::SCRIPT);
    if keys > 1 && !is_script && !matches!(command.spread, Spread::Keys(..)) {
        return bytes * COORDINATED_KEY_COPIES + keys * COPIED_KEY_BYTES;
    }
    if keys > 1 && command.may_change() || is_queued || is_script {
        bytes * COORDINATED_KEY_COPIES
    } else {
        0
    }
}

/// Whether a request stores one huge string, which needs no copy (`store/prepared.rs`).
fn stays_in_its_input(command: &Command, args: Args) -> bool {
    let least = MIN_LENT_BYTES.max(args.extent() - args.extent() / 32);
    command.flags.has(flag::KEEPS_STRINGS) && args.iter().skip(2).any(|arg| arg.len() >= least)
}
