//! A run of a script: what the script may do to the node, and how its commands run.
//!
//! A script's commands run one after another. With the script lock, on a single node, the script locks the partitions that
//! they need. Otherwise it is confined to those of its declared keys, and given up if it *strays* from them
//! (`scripted.rs`). In a distributed transaction it passes its commands on ([`Remote`]). The restrictions of a run
//! (read-only, out of memory) are checked for each command, in Redis's order and with Redis's errors.

use super::blocking::behind;
use crate::config::id;
use crate::engine::admit;
use crate::engine::admit::permission;
use crate::engine::client::Waiting;
use crate::engine::context::RequestContext;
use crate::engine::error::{self, CmdError};
use crate::engine::keys::Stray;
use crate::engine::place::distributed::runs_script;
use crate::engine::place::{leased, locked};
use crate::engine::table::command::{Command, Cx, Databases, flag};
use crate::engine::table::facts::Fact;
use crate::engine::table::needs::{is_keyless, reach};
use crate::engine::table::{self, Row, first_db, rename};
use crate::engine::{record, run};
use crate::script::shebang::ScriptFlags;
use crate::script::shebang::script_flags;
use crate::script::stateful::Stateful;
use crate::script::{Compiled, Host, Style, Verdict, Vm};
use crate::state::State;
use crate::state::keyspace::partition::slot;
use crate::state::pubsub::census::Query;
use crate::state::scripts::{Machines, Running, ScriptLock, Scripts, Slow};
use crate::state::stats::WorkerStats;
use crate::state::transaction::Expect;
use crate::text::number::parse_i64;
use serde_bytes::ByteBuf;
use shoal_protocol::resp::{Args, Output, OwnedArgs, Proto};
use std::borrow::Cow;
use std::rc::Rc;
use std::sync::Arc;

/// How much time may pass before the script's duration is checked again, in ns.
const CHECK_INTERVAL_NS: u64 = 5_000_000;
/// How long a script may run on copies, whose changes wait meanwhile. It then starts again at the primaries.
const MAX_ON_COPIES_MS: i64 = 10;
/// A script that computes this long without using a key, on a worker where clients have gathered, starts again as a
/// distributed transaction. There it yields to these clients.
const MAX_AT_HOST_MS: i64 = 100;
/// A script with more calls on keys than this stays, as each call might take a round trip in a distributed transaction.
const MAX_CALLS_TO_LEAVE_HOST: u32 = 100;
/// The error that ends a script whose run is given up. No client sees it.
pub(crate) const GIVEN_UP: &str = "The script starts again.";
/// Stands for a reply that the script ignores.
const UNREAD: &[u8] = b"+OK\r\n";

/// The distributed transaction that runs a script's commands on keys. `suspend` lets others run until the script's task
/// is woken.
pub(crate) trait Remote {
    /// The machines in which the script runs.
    fn machines(&self) -> &Machines;
    /// Whether the transaction has borrowed `library`.
    fn has_borrowed(&self, library: &Arc<Stateful>) -> bool;
    /// Runs a command; returns its reply and how long it ran in ns, unless it was only queued.
    fn call(&self, call: RemoteCall, suspend: &dyn Fn()) -> Result<Option<(Vec<u8>, u64)>, Ended>;
    /// Has a member answer these `queries`.
    fn census(&self, queries: Vec<Query>, suspend: &dyn Fn()) -> Result<Vec<ByteBuf>, Ended>;
    /// Lets others run for a moment. `is_slow` says that the script has exceeded its time limit.
    fn pause(&self, is_slow: bool, suspend: &dyn Fn()) -> Result<(), Ended>;
    /// How long the script has waited for other transactions, in ms.
    fn waited_ms(&self) -> i64;
    /// Whether the script runs on guessed replies, and will start again.
    fn is_looking_ahead(&self) -> bool;
    /// Puts a `message` of the script behind the events of its commands so far.
    fn place(&self, message: &mut crate::engine::pubsub::Message);
}

/// A command of a script for [`Remote::call`].
pub(crate) struct RemoteCall<'a> {
    pub(crate) row: &'static Row,
    pub(crate) args: Args<'a>,
    pub(crate) db: usize,
    pub(crate) proto: Proto,
    pub(crate) expect: Expect,
    /// Whether it is refused by a node that is out of memory.
    pub(crate) needs_memory: bool,
    /// Whether the script could start again unnoticed: none of its commands has been counted, and it has not been found slow.
    pub(crate) is_unnoticed: bool,
}

/// The attempt to run a script is over, and the script has to end.
pub(crate) struct Ended;

/// The machines for a script, which may be part of a distributed transaction, on the worker with these `stats`.
#[inline]
pub(crate) fn machines<'a>(
    state: &'a State,
    stats: &WorkerStats,
    remote: &'a Option<Rc<dyn Remote>>,
) -> &'a Machines {
    remote.as_ref().map_or_else(|| state.scripts.of_worker(stats.worker), |remote| remote.machines())
}

/// Takes the script lock for a run that needs it and lacks it. If another request has it, the run is given up.
fn script_lock<'s>(cx: &mut Cx<'s, '_>) -> Result<Option<ScriptLock<'s>>, Ended> {
    if !cx.keys.lacks_script_lock() {
        return Ok(None);
    }
    let script_lock = cx.state.scripts.try_lock();
    if script_lock.is_none() {
        cx.keys.stray(Stray::ScriptLock);
    }
    script_lock.map(Some).ok_or(Ended)
}

/// A script to run.
pub struct Script<'a> {
    /// Its virtual machine.
    pub(crate) vm: &'a Vm,
    /// The compiled function.
    pub(crate) function: &'a Compiled,
    /// Its name in errors: a digest, or a function's name.
    pub(crate) name: &'a str,
    /// Its declared flags.
    pub(crate) flags: ScriptFlags,
    /// How it receives keys and arguments.
    pub(crate) style: Style,
    /// Whether a read-only command called it.
    pub(crate) read_only: bool,
}

/// The keys and arguments of `EVAL script numkeys key ... arg ...`.
pub fn split<'a>(args: Args<'a>, not_a_number: &CmdError) -> Result<(Args<'a>, Args<'a>), CmdError> {
    let count = parse_i64(&args[2]).ok_or_else(|| not_a_number.clone())?;
    if count > args.len() as i64 - 3 {
        return Err(CmdError::new("ERR Number of keys can't be greater than number of args"));
    }
    let Ok(count) = usize::try_from(count) else {
        return Err(CmdError::new("ERR Number of keys can't be negative"));
    };
    Ok((args.from(3).first(count), args.from(3 + count)))
}

/// Shows a script to the monitors: before its commands, which are shown as they run, and even if it cannot run.
pub fn show(cx: &Cx, request: Args) {
    if cx.state.monitors.any() && !cx.client.is_peer() {
        record::monitor(cx.state, cx.client, cx.command, request);
    }
}

/// Runs a script and writes its result as the reply.
pub fn run(cx: &mut Cx, script: &Script, request: Args, keys: Args, args: Args) -> Result<(), CmdError> {
    let flags = script.flags;
    if !flags.compatible {
        admit::script::declared(cx, flags, script.read_only, request)?;
    }
    if !flags.allow_stale && admit::stale::applies(cx.state, cx.client) {
        return Err(admit::stale::ERROR);
    }
    if !cx.keys.is_tentative() {
        cx.keys.grow_as_needed(cx.client.known());
    }
    let (state, remote) = (cx.state, cx.keys.remote());
    let running = state.scripts.begin();
    let (db, waiting, began_ms) = (cx.client.db, cx.client.request.waiting, cx.clock.unix_ms);
    let checked_ns = cx.clock.now_ns();
    cx.client.request.waiting = Waiting::Denied;
    cx.client.request.in_script = true;
    // A script has fieldsets of its own.
    let fieldsets = cx.client.fieldsets.take();
    let mut reply = std::mem::take(cx.out);
    let one_slot = !flags.compatible && !flags.allow_cross_slot && state.config.flag(id::CLUSTER_ENABLED);
    let mut run = Run {
        cx,
        running,
        remote,
        proto: Proto::Resp2,
        read_only: script.read_only || flags.no_writes,
        allow_oom: !flags.compatible && flags.allow_oom,
        one_slot,
        slot: if one_slot { keys.get(0).map(slot) } else { None },
        began_ms,
        checked_ns,
        calls: 0,
        all_calls: 0,
        called_ms: began_ms,
        script,
        request,
    };
    let ended =
        script.vm.call(&mut run, script.function, script.name, script.style, (keys, args), &mut reply);
    let calls = run.all_calls;
    drop(run);
    crate::engine::place::used::count_calls(cx, db, calls);
    if cx.keys.looks_only && cx.keys.has_strayed() {
        cx.client.request.needs_primary = true;
        state
            .cluster
            .read_leases
            .note_needs_primary(Scripts::fingerprint(&request[1]), state.cluster.now_ns());
    }
    *cx.out = reply;
    cx.client.request.waiting = waiting;
    cx.client.request.in_script = false;
    cx.client.fieldsets = fieldsets;
    cx.client.select(db);
    cx.keys.db = db;
    ended.map_err(|failure| CmdError::of_script(failure.text, failure.counted))
}

/// A script's access to the node while it runs.
struct Run<'x, 's, 'c> {
    cx: &'x mut Cx<'s, 'c>,
    running: Running<'s>,
    remote: Option<Rc<dyn Remote>>,
    proto: Proto,
    read_only: bool,
    allow_oom: bool,
    /// Whether all keys must hash to the same slot.
    one_slot: bool,
    /// The slot of the first key, if so.
    slot: Option<u16>,
    began_ms: i64,
    /// The clock reading at the last check of the duration.
    checked_ns: u64,
    /// How many commands on keys it has called, and the Unix time after the last.
    calls: u32,
    called_ms: i64,
    /// How many commands have run here, with keys or without.
    all_calls: u64,
    script: &'x Script<'x>,
    request: Args<'x>,
}

impl Run<'_, '_, '_> {
    /// Checks whether the script may run a command now, and returns its row.
    fn admit(&mut self, args: Args) -> Result<&'static Row, Cow<'static, str>> {
        let Some(row) = table::find_any_count(args) else {
            return Err("ERR Unknown command called from script".into());
        };
        let command = row.command;
        if !command.takes(args.len()) {
            return Err("ERR Wrong number of args calling command from script".into());
        }
        if command.flags.has(flag::NOSCRIPT) && !self.cx.state.scripts.may_run_all() {
            return Err("ERR This Redis command is not allowed from script".into());
        }
        permission::admit_scripted(self.cx.state, self.cx.client, row, args)?;
        if self.read_only && command.flags.any(flag::WRITE | flag::MAY_REPLICATE) {
            return Err("ERR Write commands are not allowed from read-only scripts.".into());
        }
        if command.flags.has(flag::WRITE) {
            admit::script::write(self.cx, command, args, self.needs_memory(row), self.running.has_written())
                .map_err(|error| String::from_utf8_lossy(error.text()).into_owned())?;
        }
        if admit::stale::applies(self.cx.state, self.cx.client) && !command.flags.has(flag::STALE) {
            return Err("ERR Can not execute the command on a stale replica".into());
        }
        crate::engine::place::upstream::admit_scripted(self.cx.state, self.cx.client.db, command, args)
            .map_err(|error| String::from_utf8_lossy(error.text()).into_owned())?;
        if self.one_slot {
            self.stay_in_slot(row, args)?;
        }
        Ok(row)
    }

    /// Whether a command is refused if memory is used up: a script that has written is not stopped halfway.
    fn needs_memory(&self, row: &Row) -> bool {
        !self.allow_oom && row.command.flags.has(flag::DENYOOM) && !self.running.has_written()
    }

    /// Refuses keys that hash to another slot than the first.
    fn stay_in_slot(&mut self, row: &Row, args: Args) -> Result<(), &'static str> {
        let mut stays = true;
        for spec in row.command.keys {
            spec.visit(args, &mut |at| {
                let own = slot(&args[at]);
                stays &= *self.slot.get_or_insert(own) == own;
            });
        }
        if stays {
            Ok(())
        } else {
            Err("ERR Script attempted to access keys that do not hash to the same slot")
        }
    }

    /// Runs a command. `expect` says what the script needs to know of it.
    fn run(&mut self, args: Args, expect: Expect, out: &mut Output) -> Result<(), String> {
        if self.cx.keys.has_strayed() {
            return Err(GIVEN_UP.into());
        }
        let Ok(own) = rename::resolve(self.cx.state, args) else {
            return Err("ERR Unknown command called from script".into());
        };
        let args = own.as_ref().map_or(args, OwnedArgs::as_args);
        let own = first_db::resolve(self.cx.client.shared.first_db(), None, args);
        let args = own.as_ref().map_or(args, OwnedArgs::as_args);
        if self.cx.client.shared.is_detached && self.needs_first_db(args) {
            self.cx.keys.stray(Stray::Partition);
            return Err(GIVEN_UP.into());
        }
        if self.is_looking_ahead() {
            return self.guess(args, expect, out);
        }
        let row = self.admit(args).inspect_err(|error| {
            record::error(self.cx.state, self.cx.stats, self.cx.client, error.as_bytes(), false);
            if let Some(row) = table::find_any_count(args) {
                record::rejected(self.cx.stats, self.cx.client, row);
            }
        })?;
        let (command, needs_memory) = (row.command, self.needs_memory(row));
        let mut completed = None;
        if command.is(Fact::Completed) {
            completed = (command.inspect.complete)(self.cx.state, self.cx.client, args)
                .map_err(|error| String::from_utf8_lossy(error.text()).into_owned())?;
        }
        let args = completed.as_ref().map_or(args, OwnedArgs::as_args);
        if self.remote.is_some() {
            record::report::end_if_long(self.cx.state, self.cx.stats, self.cx.client, args);
        }
        if command.flags.has(flag::PUBSUB) && self.cx.state.uses_uplink() {
            return self.run_with_member(row, args, expect, out);
        }
        let is_remote = self.remote.is_some() && self.cx.pause.is_some() && !is_keyless(command);
        // Only a distributed transaction can take a change of indexes back.
        let cannot_be_undone = command.redefines_indexes() && self.cx.keys.is_tentative();
        if !is_remote
            && (cannot_be_undone || !self.hold_partitions(row, args) || !self.may_use_keys(row, args))
        {
            self.cx.keys.stray(Stray::Partition);
            return Err(GIVEN_UP.into());
        }
        // INFO and the like wait for each partition in turn.
        let waits = table::is_whole(command) && is_keyless(command);
        let _script_lock = if waits { script_lock(self.cx).map_err(|Ended| GIVEN_UP)? } else { None };
        if command.flags.has(flag::WRITE) {
            self.running.note_write();
        }
        let cx = &mut *self.cx;
        let (state, stats, db, pause) = (cx.state, cx.stats, cx.client.db, cx.pause);
        let mut context =
            RequestContext { state, stats, client: &mut *cx.client, out, clock: &mut *cx.clock, pause: None };
        let Some((remote, suspend)) = self.remote.as_ref().zip(pause).filter(|_| is_remote) else {
            run::inner(&mut context, row, args, &mut *cx.keys);
            self.all_calls += 1;
            if row.only_key > 0 || !is_keyless(command) {
                self.calls = self.calls.saturating_add(1);
                self.called_ms = context.clock.unix_ms;
            }
            return Ok(());
        };
        let is_unnoticed = context.client.report.is_on() && !self.running.has_overrun();
        let call = RemoteCall { row, args, db, proto: context.out.proto, expect, needs_memory, is_unnoticed };
        let reply = remote.call(call, suspend).inspect_err(|Ended| cx.keys.stray(Stray::Partition));
        note_remote(&mut context, row, args, reply.map_err(|Ended| GIVEN_UP)?);
        Ok(())
    }

    fn is_looking_ahead(&self) -> bool {
        self.remote.as_ref().is_some_and(|remote| remote.is_looking_ahead())
    }

    /// Gets a guess for the reply to a command, which neither runs nor is counted or logged. One that is not allowed ends the script.
    #[cold]
    fn guess(&mut self, args: Args, expect: Expect, out: &mut Output) -> Result<(), String> {
        let row = table::find(args).ok().filter(|_| self.may_run(args) == Some(true));
        let guessed = row.zip(self.remote.as_ref()).zip(self.cx.pause).map(|((row, remote), suspend)| {
            let db = self.cx.client.db;
            remote.call(
                RemoteCall {
                    row,
                    args,
                    db,
                    proto: out.proto,
                    expect,
                    needs_memory: false,
                    is_unnoticed: true,
                },
                suspend,
            )
        });
        let Some(Ok(reply)) = guessed else {
            self.cx.keys.stray(Stray::Partition);
            return Err(GIVEN_UP.into());
        };
        out.raw(reply.as_ref().map_or(UNREAD, |(bytes, _)| bytes));
        Ok(())
    }

    /// Runs PUBLISH or PUBSUB at a node that has to ask a member for their replies (`settle/queries.rs`).
    #[cold]
    fn run_with_member(
        &mut self,
        row: &'static Row,
        args: Args,
        expect: Expect,
        out: &mut Output,
    ) -> Result<(), String> {
        let cx = &mut *self.cx;
        let earlier = cx.client.take_queries();
        let (state, stats) = (cx.state, cx.stats);
        let mut context =
            RequestContext { state, stats, client: &mut *cx.client, out, clock: &mut *cx.clock, pause: None };
        run::inner(&mut context, row, args, &mut *cx.keys);
        let own = cx.client.take_queries();
        if let Some(earlier) = earlier {
            cx.client.conditions.messages.get_or_insert_default().queries = earlier;
        }
        let Some(mut queries) = own.filter(|_| expect == Expect::Reply) else { return Ok(()) };
        // Only a script in a distributed transaction can wait.
        let waiting = self.remote.as_ref().zip(cx.pause);
        let Some(Ok(replies)) =
            waiting.map(|(remote, suspend)| remote.census(queries.take_for_member(), suspend))
        else {
            cx.keys.stray(Stray::Partition);
            return Err(GIVEN_UP.into());
        };
        queries.replace(&replies, out);
        Ok(())
    }

    /// Whether a forwarded script has to start again at its client's node: only that knows by which port the client has come,
    /// and so what database 0 is.
    fn needs_first_db(&self, args: Args) -> bool {
        self.cx.state.caches.have_ports()
            && self.cx.keys.is_tentative()
            && self.remote.is_none()
            && table::find_any_count(args)
                .is_some_and(|row| !first_db::places_of_zero(row.command, args).is_empty())
    }

    /// Has the partitions that a command needs locked; false if the script may not have them, or is killed meanwhile.
    #[inline]
    fn hold_partitions(&mut self, row: &Row, args: Args) -> bool {
        let (keys, keyspace) = (&mut *self.cx.keys, &self.cx.state.keyspace);
        // MOVE has one key, which may lie in another partition in the other database.
        let has_one_partition = row.only_key > 0 && matches!(row.command.databases, Databases::None);
        match args.get(row.only_key) {
            Some(key) if has_one_partition && keys.route_only(key) => return true,
            _ => keys.forget_routed(),
        }
        let needed = reach(&keyspace.sharding(), self.cx.client.db, keyspace.databases(), row.command, args);
        needed.iter().all(|partition| {
            self.cx.keys.holds(partition) || !self.cx.keys.is_tentative() && self.await_partition(partition)
        })
    }

    /// Whether a command may use its keys, whose partitions are held. A distributed transaction or a blocked client may keep it from them, and copies may be dirty.
    #[inline]
    fn may_use_keys(&mut self, row: &Row, args: Args) -> bool {
        let cx = &mut *self.cx;
        if cx.keys.looks_only {
            return leased::may_call(cx.keys, row.command, args);
        }
        let held = cx.keys.held();
        let is_promised = cx.state.cluster.is_on()
            && behind::may_wait(held)
            && behind::of_unblocked(cx.state, cx.keys.db, row.command, args, held, 0).is_some();
        !is_promised
            && (!locked::may_be_locked(held)
                || locked::admits_scripted(cx.state, cx.client, row.command, args, held))
    }

    /// Locks another partition, which a slow script may be holding. The wait counts as running time, so this script may
    /// become slow and pause too. Returns false if it is killed or given up meanwhile.
    fn await_partition(&mut self, partition: u8) -> bool {
        let mut goes_on = true;
        while goes_on && !self.cx.keys.try_hold(partition) {
            self.running.note_waiting(true);
            self.cx.clock.lap();
            goes_on = self.interrupt() == Verdict::Continue;
        }
        self.running.note_waiting(false);
        goes_on
    }

    /// Whether it holds up all clients of a host (`state/cluster/gathering.rs`), and had better start again.
    fn must_leave_host(&mut self) -> bool {
        let cx = &mut *self.cx;
        // The upper bound spares a script that began before its worker became a host, and would lose too much work.
        (MAX_AT_HOST_MS..3 * MAX_AT_HOST_MS).contains(&(cx.clock.unix_ms - self.called_ms))
            && !self.running.has_overrun()
            && self.calls <= MAX_CALLS_TO_LEAVE_HOST
            && self.remote.is_none()
            && cx.state.cluster.gathering.is_host(cx.stats.worker)
            // A library's state may not be restorable.
            && cx.keys.loans().is_some_and(|loans| loans.is_empty())
    }

    /// Records that the script has exceeded its time limit, if it has; returns whether that is new.
    fn note_overrun(&mut self) -> bool {
        let cx = &mut *self.cx;
        let threshold = cx.state.config.int(id::BUSY_REPLY_THRESHOLD);
        let waited_ms = self.remote.as_ref().map_or(0, |remote| remote.waited_ms());
        let ran_ms = cx.clock.unix_ms - self.began_ms - waited_ms;
        if self.running.has_overrun() || threshold <= 0 || ran_ms < threshold {
            return false;
        }
        let is_function = self.script.style == Style::Function;
        tracing::warn!(
            "Slow script detected: still in execution after {ran_ms} milliseconds. You can try killing the script using the {} \
             command. Script name is: {}.",
            if is_function { "FUNCTION KILL" } else { "SCRIPT KILL" },
            self.script.name,
        );
        let (name, request) = (self.script.name.to_string(), OwnedArgs::from(self.request));
        self.running.overrun(Slow { is_function, name, request, began_ms: self.began_ms });
        true
    }
}

/// Writes and counts the `reply` to a command that a distributed transaction has run, or queued.
fn note_remote(context: &mut RequestContext, row: &Row, args: Args, reply: Option<(Vec<u8>, u64)>) {
    let (bytes, nanos) = reply.unwrap_or_else(|| (UNREAD.to_vec(), 0));
    context.out.raw(&bytes);
    if context.client.report.is_on() {
        return record::report::answered_in_script(context.client, row, args, &bytes, nanos);
    }
    record::answered(context, row, args, &bytes, nanos, false);
    record::show_scripted(context.state, context.client.db, row.command, args);
}

impl Host for Run<'_, '_, '_> {
    fn is_script(&self) -> bool {
        true
    }

    fn call(&mut self, args: Args<'_>, out: &mut Output) -> Result<(), String> {
        self.run(args, Expect::Reply, out)
    }

    fn call_unread(&mut self, args: Args<'_>, raises: bool, out: &mut Output) -> Result<(), String> {
        self.run(args, if raises { Expect::Success } else { Expect::Nothing }, out)
    }

    fn may_run(&mut self, args: Args<'_>) -> Option<bool> {
        let row = table::find_any_count(args)?;
        Some(permission::check(self.cx.state, &self.cx.client.user, self.cx.client.db, row, args).is_ok())
    }

    fn proto(&self) -> Proto {
        self.proto
    }

    fn set_proto(&mut self, proto: Proto) {
        self.proto = proto;
    }

    fn log(&mut self, level: i64, text: &str) {
        if !self.is_looking_ahead() {
            log(level, text);
        }
    }

    fn count_error(&mut self, text: &[u8]) {
        record::error(self.cx.state, self.cx.stats, self.cx.client, text, true);
    }

    fn is_due(&self) -> bool {
        self.cx.clock.now_ns() - self.checked_ns > CHECK_INTERVAL_NS
            || self.cx.keys.has_strayed()
            || self.running.is_killed()
    }

    fn interrupt(&mut self) -> Verdict {
        self.checked_ns = self.cx.clock.now_ns();
        self.cx.clock.look();
        // Pause only from the second check on: by then, requests that began before the node was known to be
        // busy are done.
        let is_slow = !self.note_overrun() && self.running.has_overrun();
        let holds_up_clients = self.must_leave_host();
        // A SCRIPT KILL would end only this run, and the script would start again.
        let must_stop_guessing = self.running.has_overrun() && self.is_looking_ahead();
        let cx = &mut *self.cx;
        let holds_up_replication = cx.keys.looks_only && cx.clock.unix_ms - self.began_ms > MAX_ON_COPIES_MS;
        let goes_on = !cx.keys.has_strayed()
            && !holds_up_replication
            && !holds_up_clients
            && !must_stop_guessing
            && match (&self.remote, cx.pause) {
                (Some(remote), Some(suspend)) => remote.pause(is_slow, suspend).is_ok(),
                // Another node may serve the keys afterwards.
                (None, Some(pause)) if is_slow => !cx.keys.looks_only && cx.keys.pause(pause),
                _ => true,
            };
        if !goes_on {
            cx.keys.stray(Stray::Partition);
            return Verdict::Kill(GIVEN_UP);
        }
        if !self.running.is_killed() {
            return Verdict::Continue;
        }
        match self.script.style {
            Style::Script => Verdict::Kill("Script killed by user with SCRIPT KILL."),
            Style::Function => Verdict::Kill("Script killed by user with FUNCTION KILL."),
        }
    }
}

/// Writes a line of a script's log; `level` is a script's log level.
pub fn log(level: i64, text: &str) {
    match level {
        0 => tracing::debug!("{text}"),
        1 | 2 => tracing::info!("{text}"),
        _ => tracing::warn!("{text}"),
    }
}

/// The error for other clients while a script exceeds its time. Clients of other nodes are told which node is
/// busy.
pub(crate) fn busy(state: &State, is_peer: bool) -> CmdError {
    let is_function = state.scripts.slow(|slow| slow.is_some_and(|(slow, _)| slow.is_function));
    let cluster = &state.cluster;
    let at = if is_peer { format!(" at node {}", cluster.map().name(cluster.me())) } else { String::new() };
    error::busy(&at, if is_function { "FUNCTION" } else { "SCRIPT" })
}

/// The error for a request on keys that a script of another node holds, which exceeds its time.
pub(crate) fn busy_elsewhere() -> CmdError {
    error::busy(" on these keys", "SCRIPT")
}

/// Whether a request runs a script that is declared as read-only.
pub(crate) fn promises_no_writes(state: &State, command: &Command, args: Args) -> bool {
    let flags = if !runs_script(command) {
        None
    } else if command.is(Fact::CallsDigest) {
        state.scripts.inspect(&args[1], |source| source.flags())
    } else if command.is(Fact::CallsFunction) {
        let libraries = state.scripts.functions();
        let name = std::str::from_utf8(&args[1]).unwrap_or_default();
        libraries.as_ref().and_then(|libraries| libraries.find(name)).map(|function| function.flags)
    } else {
        script_flags(&args[1]).ok().map(|(flags, _)| flags)
    };
    flags.is_some_and(|flags| flags.no_writes)
}

/// Whether a request calls a function whose library may keep something between calls, which differs between nodes.
pub(crate) fn may_keep_state(state: &State, command: &Command, args: Args) -> bool {
    command.is(Fact::CallsFunction) && {
        let (libraries, name) = (state.scripts.functions(), str::from_utf8(&args[1]).unwrap_or_default());
        libraries
            .as_ref()
            .and_then(|all| all.library_of(name))
            .is_none_or(|library| library.stateful.is_some())
    }
}

/// Whether a request is to run a script by a digest that is unknown on this node.
pub(crate) fn is_unknown(state: &State, command: &Command, args: Args) -> bool {
    command.is(Fact::CallsDigest) && args[1].len() == 40 && !state.scripts.knows(&args[1])
}
