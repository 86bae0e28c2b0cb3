//! Blocking commands: how a request starts to wait for a key, is served, and stops waiting.
//!
//! A blocking command's function first tries to take something. If there is nothing, it calls [`wait`] and
//! writes no reply. In a transaction or a script it must not wait and answers at once, as if the time were
//! up. When another command changes one of the keys, [`serve`] immediately runs the waiting request again,
//! under the locks it needs, and mails its reply.
//!
//! That applies if this node has both the client and the keys. Any other request runs as an *attempt*, which never
//! blocks (`vain.rs`). A *guest* holds its place in the same queues. [`serve`] only wakes a guest, whose node then
//! makes another attempt (`promises.rs`). Until then, other requests for the key wait (`behind.rs`).

pub(crate) mod behind;
pub(crate) mod promises;
pub(crate) mod vain;

pub(crate) use vain::Vain;

use crate::engine::admit::permission;
use crate::engine::client::{Blocked, Client, ReplyMode, Waiting};
use crate::engine::context::RequestContext;
use crate::engine::error::{self, CmdError};
use crate::engine::keys::{Keys, Routed};
use crate::engine::place::locked;
use crate::engine::record::{self, Cost};
use crate::engine::table::command::{Cx, Group, flag};
use crate::engine::table::{self, needs};
use crate::engine::{parse, run};
use crate::memory::{self, Copies};
use crate::state::State;
use crate::state::clients::guests::Standing;
use crate::state::clients::waiting::Waiter;
use crate::state::clients::{ClientShared, Mail, Unblock, client_flag};
use crate::state::keyspace::partition::{Partition, ReadyKeys};
use crate::state::replication::Waits;
use crate::state::stats::WorkerStats;
use crate::state::transaction::{Clash, Mode, fingerprint};
use crate::store::entry::{Entry, ValueRef};
use crate::store::hasher::hash;
use crate::store::value::{Object, Stored};
use crate::text::long_double::LongDouble;
use hashbrown::HashSet;
use promises::Promised;
use shoal_protocol::resp::{Args, Output, OwnedArgs};
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// The most bytes of replies that one change produces for waiters. The worker's other clients wait meanwhile.
const MAX_MAILED_BYTES: usize = 256 << 20;

/// The reply to a request that timed out.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Nothing {
    /// A null array.
    Array,
    /// A null.
    Null,
    /// A zero.
    Zero,
    /// An array of two zeros.
    Zeros,
    /// The error that the key is locked.
    Locked,
}

impl Nothing {
    /// Counts this reply if it is an error.
    fn count(self, state: &State, stats: &WorkerStats) {
        if self == Nothing::Locked {
            state.count_error(stats, error::LOCKED.text());
        }
    }

    /// Writes the reply to a request whose wait has been ended in this way.
    pub(crate) fn reply_unblocked(self, how: Unblock, out: &mut Output) {
        match how {
            Unblock::TimeUp => self.reply(out),
            Unblock::Error => out.error(error::UNBLOCKED.text()),
            Unblock::Demoted => out.error(error::DEMOTED.text()),
        }
    }

    /// Writes this reply.
    pub(crate) fn reply(self, out: &mut Output) {
        match self {
            Nothing::Array => out.null_array(),
            Nothing::Null => out.null(),
            Nothing::Zero => out.int(0),
            Nothing::Locked => out.error(error::LOCKED.text()),
            Nothing::Zeros => {
                out.array(2);
                out.int(0);
                out.int(0);
            }
        }
    }
}

/// The timeout of a blocking request.
#[derive(Clone, Copy, Debug)]
pub struct Timeout {
    /// The limit; `None` waits for ever.
    pub(crate) limit: Option<Duration>,
    /// The time after which the request may succeed even if no key has changed. It is then sent again.
    pub(crate) again: Option<Duration>,
    /// The position of the timeout among the arguments.
    at: usize,
    unit: Unit,
}

#[derive(Clone, Copy, Debug)]
enum Unit {
    Seconds,
    Ms,
}

impl Timeout {
    /// No limit, and no argument that would name one.
    pub(crate) const NEVER: Timeout = Timeout { limit: None, again: None, at: 0, unit: Unit::Ms };

    /// The deadline if the wait starts now; `None` if there is no limit.
    pub(crate) fn deadline(self) -> Option<Instant> {
        self.limit.and_then(|limit| Instant::now().checked_add(limit))
    }
}

/// Parses the argument at `at` as a timeout in seconds, which may have a fraction; 0 waits for ever.
pub(crate) fn timeout(args: Args, at: usize) -> Result<Timeout, CmdError> {
    Ok(Timeout { limit: seconds(&args[at])?, again: None, at, unit: Unit::Seconds })
}

fn seconds(arg: &[u8]) -> Result<Option<Duration>, CmdError> {
    let Ok(seconds) = parse::float(arg) else {
        // Redis reads a long double, so it classifies numbers that exceed a double as negative or out of
        // range.
        let beyond = LongDouble::parse(arg).is_some_and(LongDouble::is_finite);
        return Err(match arg.first() {
            Some(b'-') if beyond => error::NEGATIVE_TIMEOUT,
            _ if beyond => error::TIMEOUT_OUT_OF_RANGE,
            _ => error::BAD_TIMEOUT,
        });
    };
    if seconds < 0.0 {
        return Err(error::NEGATIVE_TIMEOUT);
    }
    limit((seconds * 1000.0).ceil() as u64)
}

/// The limit for a timeout of `ms`; the Unix time at which it ends must fit in 64 bits.
fn limit(ms: u64) -> Result<Option<Duration>, CmdError> {
    match i64::try_from(ms).ok().and_then(|ms| ms.checked_add(crate::state::unix_ms())) {
        Some(_) => Ok((ms > 0).then(|| Duration::from_millis(ms))),
        None => Err(error::TIMEOUT_OUT_OF_RANGE),
    }
}

/// Parses the argument at `at` as a timeout in whole ms; 0 waits for ever.
pub(crate) fn timeout_ms(args: Args, at: usize) -> Result<Timeout, CmdError> {
    let ms = parse::int(&args[at]).map_err(|_| error::BAD_TIMEOUT_MS)?;
    let ms = u64::try_from(ms).map_err(|_| error::NEGATIVE_TIMEOUT)?;
    Ok(Timeout { limit: limit(ms)?, again: None, at, unit: Unit::Ms })
}

/// See [`Waiter::pops`].
pub(crate) fn pops(command: &table::command::Command) -> bool {
    matches!(command.group, Group::List | Group::SortedSet)
}

/// Whether a request would wait for its keys if they had nothing.
pub(crate) fn asks_to_wait(args: Args) -> bool {
    table::find(args).is_ok_and(|row| {
        row.command.flags.has(flag::BLOCKING) && (row.command.inspect.timeout)(args).is_some()
    })
}

/// Blocks the connection until a change of one of `keys` lets `request` succeed, or until `timeout`.
///
/// The caller holds the keys' partitions. Where waiting is not allowed, `nothing` is written at once.
pub(crate) fn wait<'k>(
    cx: &mut Cx,
    request: Args,
    keys: impl IntoIterator<Item = &'k [u8]>,
    timeout: Timeout,
    nothing: Nothing,
) {
    match &mut cx.client.request.waiting {
        Waiting::Denied => return nothing.reply(cx.out),
        Waiting::Served { again } => {
            *again = true;
            return;
        }
        Waiting::Noted { .. } => {
            let request = OwnedArgs::from(request);
            cx.client.request.would_wait = Some(request);
            return;
        }
        Waiting::Allowed => {}
    }
    if cx.client.is_peer() && !cx.command.keys.is_empty() {
        keys.into_iter().for_each(|key| promises::wait_on(cx, key));
        return cx.out.raw(&Vain::answer(request, timeout.again));
    }
    let mut seen = HashSet::new();
    let all: Vec<Box<[u8]>> = keys.into_iter().filter(|key| seen.insert(*key)).map(Box::from).collect();
    let row = table::number_of(cx.command);
    let (client, request) = (&*cx.client, OwnedArgs::from(request));
    let mut waiter = Waiter::new(&client.shared, &client.user, cx.keys.db, cx.out.proto, row, request, all);
    waiter.author = client.author;
    waiter.pops = pops(cx.command);
    waiter.awaits_others = !waiter.keys.is_empty() || cx.command.flags.has(flag::BLOCKING);
    let waiter = Arc::new(waiter);
    for key in &waiter.keys {
        cx.keys.with_partition(cx.keys.partition_of(key), |partition| partition.enqueue(&waiter, key));
    }
    count(cx.state, cx.client, 1);
    *cx.client.shared.waiter.lock() = Some(Arc::clone(&waiter));
    let deadline = timeout.deadline();
    let again_at = timeout.again.and_then(|again| Instant::now().checked_add(again));
    cx.client.request.blocked =
        Some(Blocked { waiter, deadline, again_at, nothing, timeout, is_silent: false });
}

/// Adds `by` to the number of blocked clients. Clients of other nodes are counted there.
fn count(state: &State, client: &Client, by: isize) {
    if !client.shared.is_detached {
        state.clients.blocked.fetch_add(by as usize, Ordering::Relaxed);
    }
}

/// Lets `time` pass at once for a blocked request.
pub(crate) fn advance(client: &mut Client, time: Duration) {
    let Some(blocked) = &mut client.request.blocked else { return };
    let now = Instant::now();
    for due in [&mut blocked.deadline, &mut blocked.again_at].into_iter().flatten() {
        *due = now + due.saturating_duration_since(now).saturating_sub(time);
    }
}

/// The request to send again for a blocked one, with the rest of its timeout.
fn again(blocked: &Blocked) -> OwnedArgs {
    let Blocked { waiter, deadline, timeout, .. } = blocked;
    let mut request = OwnedArgs::new();
    for (at, arg) in waiter.request.as_args().iter().enumerate() {
        match deadline {
            Some(deadline) if at == timeout.at => {
                // A timeout of 0 would wait for ever.
                let left = deadline.saturating_duration_since(Instant::now()).max(Duration::from_millis(1));
                request.push(
                    match timeout.unit {
                        Unit::Seconds => left.as_secs_f64().to_string(),
                        Unit::Ms => left.as_millis().to_string(),
                    }
                    .as_bytes(),
                );
            }
            _ => request.push(arg),
        }
    }
    request
}

/// The value of `key`, one of several keys to take from. A request that has already waited ignores keys of
/// another type.
pub(crate) fn one_of_several<'k, T: Stored>(
    keys: &'k mut Keys<'_>,
    waiting: Waiting,
    key: &[u8],
) -> Result<Option<&'k mut T>, CmdError> {
    match keys.update_as::<T>(key) {
        Err(wrong) if wrong == error::WRONG_TYPE && waiting.has_waited() => Ok(None),
        found => found,
    }
}

/// Serves the clients that wait for `ready` keys. The caller holds no partition.
pub(crate) fn serve(context: &mut RequestContext, ReadyKeys { keys, mut behind }: ReadyKeys) {
    let mut ready = VecDeque::from(keys);
    let mut mailed = 0;
    while let Some((db, key)) = ready.pop_front() {
        // Thousands may be waiting for an element that only one of them gets. So fetch one waiter at a time, and
        // continue after the last one that was `passed` without being served.
        let mut passed: Option<(usize, Arc<Waiter>)> = None;
        let mut promised = Promised::default();
        loop {
            let mut partition = context.state.keyspace.enter(context.state.keyspace.partition_of(db, &key));
            // A transaction may have emptied the key, and be undone.
            if partition.ledger().is_some_and(|ledger| ledger.pins(db, &key))
                && partition.is_awaited(db, &key)
            {
                let ledger = partition.ledger_mut();
                ledger.want(Some(fingerprint(db, &key)), Mode::Write, ledger.deferred.hold());
                ledger.deferred.keys.insert((db, key));
                break;
            }
            let entry = partition.dbs[db].find(hash(&key), &key);
            if entry.is_none() && !partition.has_other_waiters {
                break;
            }
            let is_next = |waiter: &Waiter| {
                promised.has_all(entry) || offer(context, &partition, &mut promised, waiter, &key, entry)
            };
            let Some((at, waiter)) = partition.next_waiter(db, &key, passed.as_ref(), is_next) else { break };
            if promised.has_all(entry) {
                break;
            }
            drop(partition);
            let is_served = waiter.begin() && {
                let more = serve_one(context, &waiter, &mut mailed);
                ready.extend(more.keys);
                behind.extend(more.behind);
                waiter.is_over()
            };
            if !is_served {
                passed = Some((at, waiter));
            }
        }
    }
}

/// Offers the `entry` of `key` to the next waiter of its queue. A guest is woken; true if it is a client to be served now.
fn offer(
    context: &mut RequestContext,
    partition: &Partition,
    promised: &mut Promised,
    waiter: &Waiter,
    key: &[u8],
    entry: Option<&Entry>,
) -> bool {
    let (command, args) = (table::by_number(waiter.row).command, waiter.request.as_args());
    if waiter.standing().is_none_or(|standing| standing == Standing::Asleep) {
        if !is_news(waiter, key, entry, context.clock.unix_ms) || promised.exhausts(entry, command, args) {
            return false;
        }
        match &waiter.guest {
            Some(_) => {
                // A move also fills a key that no promise covers, so the push is answered only afterwards.
                if let Some(hold) =
                    promises::make(context.state, partition, waiter).filter(|_| behind::moves(waiter))
                {
                    context.client.conditions.waits.add_mover(hold.ticket());
                }
            }
            None if promised.delays(command, args) => {}
            None => return true,
        }
    }
    promised.add(waiter);
    false
}

/// Whether the `entry` of `key` may let the waiter's request succeed. This check is a hundred times faster
/// than running the request.
pub(crate) fn is_news(waiter: &Waiter, key: &[u8], entry: Option<&Entry>, now_ms: i64) -> bool {
    let command = table::by_number(waiter.row).command;
    let object = entry.and_then(|entry| match entry.value() {
        ValueRef::Object(object) => Some(object),
        _ => None,
    });
    // XREADGROUP must answer that its group has gone with the stream.
    let needs_key = command.flags.has(flag::NEEDS_KEY);
    match (command.group, object) {
        (Group::Stream, Some(Object::Stream(found))) => {
            (command.inspect.has_news)(found, key, waiter.request.as_args())
        }
        (Group::Stream, _) => needs_key,
        (Group::List, Some(Object::List(list))) => {
            list.len() >= (command.inspect.least_elements)(waiter.request.as_args())
        }
        (Group::List, _) => false,
        (Group::SortedSet, object) => matches!(object, Some(Object::ZSet(_))),
        _ => (command.inspect.is_ready)(entry, now_ms),
    }
}

/// Runs a waiter's request; returns the keys that it made ready for others. `mailed` counts the bytes of the replies.
fn serve_one(context: &mut RequestContext, waiter: &Arc<Waiter>, mailed: &mut usize) -> ReadyKeys {
    // All readers of a stream get the same entry, and no reply leaves before the last is made. Those for which there is no
    // memory ask again by themselves, so that each reply can leave at once.
    if *mailed > MAX_MAILED_BYTES || !memory::fits(Copies::Message, *mailed) {
        waiter.wait_on();
        waiter.send_on();
        return ReadyKeys::default();
    }
    let row = table::by_number(waiter.row);
    // The client may have hung up before its worker has noticed. Checking its socket is safe, as that stays open while
    // the request is being served.
    let is_gone = row.command.may_change() && waiter.client.has_hung_up();
    if is_gone || (row.command.may_change() && context.state.import.refuses(waiter.author.client)) {
        if is_gone {
            waiter.client.send(Mail::Close);
        }
        waiter.served();
        waiter.client.send(Mail::Unblock(if is_gone { Unblock::TimeUp } else { Unblock::Demoted }));
        return ReadyKeys::default();
    }
    let args = waiter.request.as_args();
    let (mut held, never_had_regions) = loop {
        let sharding = context.state.keyspace.sharding();
        match run::enter(context.state, &mut needs::needs(&sharding, waiter.db, row.command, args, None)) {
            Some(held) if context.state.keyspace.is_sharded_as(&sharding) => {
                break (held, sharding.is_first());
            }
            _ => std::thread::yield_now(),
        }
    };
    // A partition that was handed over must no longer be changed here.
    // A region may have taken its key, and the waiter out of its queue, since it was chosen.
    let is_queued = |key: &[u8]| {
        held.iter().any(|(_, own)| own.waiters(waiter.db, key).any(|it| Arc::ptr_eq(it, waiter)))
    };
    if !held.iter().all(|(_, partition)| partition.is_led())
        || !never_had_regions && !waiter.keys.iter().all(|key| is_queued(key))
    {
        waiter.wait_on();
        waiter.send_on();
        return ReadyKeys::default();
    }
    let mut waits = Waits::default();
    let clash = if locked::may_be_locked(&held) {
        locked::of_waiter(
            context.state,
            waiter.db,
            row.command,
            args,
            &held,
            context.clock.unix_ms,
            &mut waits,
        )
    } else {
        Clash::None
    };
    if clash == Clash::Ordered
        || behind::of_move(context.state, waiter.db, row.command, args, &held, u64::MAX).is_some()
    {
        // Ordered transactions on a hot key may never cease, and neither may promises. Only a new request can hold them off, so
        // the waiter asks again.
        waiter.wait_on();
        waiter.send_on();
        return ReadyKeys::default();
    }
    // When a transaction ends, the waiter is served.
    if clash > Clash::Ordered || held.iter().any(|(_, partition)| partition.is_misfiled()) {
        for (_, partition) in held.iter_mut().filter(|(_, partition)| partition.is_reserved()) {
            partition
                .ledger_mut()
                .deferred
                .keys
                .extend(waiter.keys.iter().map(|key| (waiter.db, key.clone())));
        }
        waiter.wait_on();
        return ReadyKeys::default();
    }
    // A script that pauses may yet undo all changes of its partitions. When it ends, the waiter is served.
    let paused = held.iter_mut().filter(|(_, partition)| partition.is_paused);
    if let Some(uncommitted) = paused.filter_map(|(_, partition)| partition.uncommitted.as_mut()).next() {
        uncommitted.deferred.extend(waiter.keys.iter().map(|key| (waiter.db, key[..].into())));
        waiter.wait_on();
        return ReadyKeys::default();
    }
    let began_ns = context.clock.now_ns();
    let mut out = Output::new(waiter.proto);
    let mut client = Client::new(Arc::clone(&waiter.client), Arc::clone(&waiter.user));
    client.db = waiter.db;
    client.author = waiter.author;
    client.request.waiting = Waiting::Served { again: false };
    let mut keys =
        Keys::new(context.state, context.stats, held, Routed::new(), waiter.db, context.clock.unix_ms);
    let (state, stats) = (context.state, context.stats);
    let mut cx = Cx {
        state,
        stats,
        client: &mut client,
        keys: &mut keys,
        out: &mut out,
        clock: &mut *context.clock,
        pause: None,
        command: row.command,
    };
    // The user's rights may have changed since the request was blocked.
    let counts = &stats.commands[row.id];
    let mut admitted = permission::admit_waiting(state, cx.client, row, args);
    if admitted.is_ok() && state.warm.is_on() {
        admitted = cx.keys.load_for_waiter(row.command, args, &waiter.keys).map_err(Into::into);
    }
    let is_admitted = admitted.is_ok();
    let result = admitted.and_then(|()| crate::engine::reply::run_bounded(&mut cx, args));
    if result.as_ref().is_err_and(CmdError::is_for_cost) {
        keys.note_states();
    }
    keys.note_effects(row.command, args);
    let waits_on = || result == Err(error::WRONG_TYPE) && !row.command.flags.has(flag::NEEDS_KEY);
    let again = matches!(client.request.waiting, Waiting::Served { again: true }) || waits_on();
    if again {
        waiter.wait_on();
        return keys.leave(&mut waits);
    }
    if let Err(error) = result {
        out.clear();
        out.error(error.text());
        let count = if is_admitted { &counts.failed } else { &counts.rejected };
        count.add(1);
    }
    if is_admitted {
        context.clock.lap();
        let cost = Cost { nanos: context.clock.now_ns() - began_ns, reply: out.len() };
        stats.note_calls(row.id, 1, cost.nanos);
        record::served(state, stats, &waiter.client, row, args, cost);
        crate::engine::record::hot_keys::count(state, &waiter.client, row.command, args, cost);
    }
    for key in &waiter.keys {
        keys.with_partition(keys.partition_of(key), |partition| partition.dequeue(waiter, key));
    }
    waiter.served();
    let ready = keys.leave(&mut waits);
    *mailed += out.len();
    waiter.client.send(Mail::Unblocked { reply: out.take_bytes(), waits });
    ready
}

/// Removes a cancelled waiter from its queues, now or soon. The caller holds no partition.
pub(crate) fn leave_queues(state: &State, waiter: &Arc<Waiter>) {
    for (at, key) in waiter.keys.iter().enumerate() {
        let (number, waiter) = (state.keyspace.partition_of(waiter.db, key), Arc::clone(waiter));
        state.keyspace.work_in(number, move |partition| partition.dequeue(&waiter, &waiter.keys[at]));
    }
}

/// Marks a connection as no longer blocked, once its waiter was served or has left its queues.
pub fn end(state: &State, client: &mut Client) {
    if let Some(blocked) = client.request.blocked.take() {
        // SAVE, MIGRATE and the like also block their connections, but nobody has asked them to take long.
        if table::by_number(blocked.waiter.row).command.flags.has(flag::BLOCKING) {
            client.stopwatch.restart();
        }
        *client.shared.waiter.lock() = None;
        client.shared.set_flag(client_flag::PROCEEDS, false);
        count(state, client, -1);
    }
}

/// Ends the wait of a connection whose request must be sent again, and stores that request in `client`.
pub(crate) fn ask_again(state: &State, client: &mut Client) {
    if let Some(blocked) = &client.request.blocked {
        leave_queues(state, &blocked.waiter);
        client.request.again = Some(again(blocked));
        client.stopwatch.take_back();
        if blocked.is_silent && client.replies == ReplyMode::On {
            client.replies = ReplyMode::Skip;
        }
        end(state, client);
    }
}

/// Ends a wait that is [due](Blocked::due): writes the reply to a request without result, which counts as a
/// call, or has the request sent again. False if the request is being served at this moment.
pub(crate) fn end_due(state: &State, stats: &WorkerStats, client: &mut Client, out: &mut Output) -> bool {
    let Some(blocked) = &client.request.blocked else { return true };
    if !blocked.waiter.cancel() {
        return false;
    }
    if blocked.deadline.is_none_or(|deadline| Instant::now() < deadline) {
        ask_again(state, client);
        return true;
    }
    if !client.report.is_on() {
        stats.note_calls(blocked.waiter.row, 1, 0);
        blocked.nothing.count(state, stats);
    }
    if !blocked.is_silent {
        blocked.nothing.reply(out);
    }
    leave(state, client);
    true
}

/// Writes the reply to a request whose wait CLIENT UNBLOCK ends.
pub(crate) fn answer_unblocked(
    state: &State,
    stats: &WorkerStats,
    how: Unblock,
    nothing: Nothing,
    out: &mut Output,
) {
    nothing.reply_unblocked(how, out);
    match how {
        Unblock::TimeUp => nothing.count(state, stats),
        Unblock::Error | Unblock::Demoted => state.count_error(stats, error::UNBLOCKED.text()),
    }
}

/// Closes the connection of `client` at an administrator's order, without losing a job that it has taken.
pub(crate) fn kill(state: &State, client: &ClientShared) {
    if takes_jobs(client.command.load(Ordering::Relaxed))
        && !state.upstreams.is_proxied(client.db.load(Ordering::Relaxed))
    {
        state.clients.kill_consumer(client);
    } else {
        state.clients.kill(client);
    }
}

/// Whether the command with this `number` waits for an element and takes it. A connection without a command has a number beyond
/// the table.
fn takes_jobs(number: usize) -> bool {
    if number >= table::len() {
        return false;
    }
    let flags = table::by_number(number).command.flags;
    flags.has(flag::BLOCKING) && flags.has(flag::WRITE)
}

/// Cancels a connection's wait; false if the request is being served at this moment.
pub(crate) fn cancel(state: &State, client: &mut Client) -> bool {
    let Some(blocked) = &client.request.blocked else { return true };
    let cancelled = blocked.waiter.cancel();
    if cancelled {
        leave(state, client);
    }
    cancelled
}

/// Ends the wait of a connection whose waiter has been cancelled.
pub fn leave(state: &State, client: &mut Client) {
    if let Some(blocked) = &client.request.blocked {
        leave_queues(state, &blocked.waiter);
        end(state, client);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wait_must_end_in_time() {
        assert_eq!(limit(0), Ok(None));
        assert_eq!(limit(20), Ok(Some(Duration::from_millis(20))));
        assert_eq!(limit(i64::MAX as u64), Err(error::TIMEOUT_OUT_OF_RANGE));
        assert_eq!(limit(u64::MAX), Err(error::TIMEOUT_OUT_OF_RANGE));
    }

    /// This includes the last rows of the table. Otherwise CLIENT KILL could drop what BZPOPMIN has popped.
    #[test]
    fn every_blocking_pop_takes_jobs() {
        let takes = |name: &str| takes_jobs(table::by_name(name.as_bytes()).expect(name).id);
        for name in
            ["blpop", "blmove", "brpoplpush", "blmpop", "bzpopmin", "bzpopmax", "bzmpop", "xreadgroup"]
        {
            assert!(takes(name), "{name}");
        }
        assert!(!takes("xread") && !takes("lpop") && !takes_jobs(usize::MAX));
    }
}
