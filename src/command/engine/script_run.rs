//! A run of a script: what the script may do to the node, and how its commands run.
//!
//! A script's commands run one after another while it holds the partitions of its declared keys and of those
//! it has added on the way. The restrictions of a run (read-only, out of memory) are checked for each
//! command, in Redis's order and with Redis's errors.

use super::call::{self, Needs, Site};
use super::client::Waiting;
use super::excerpt;
use super::forward::{SCATTERED, runs_on_copies, tells_of_this_node};
use super::record;
use super::{permission, rename};
use crate::command::error::{self, CmdError};
use crate::command::keys::{Keys, Routed};
use crate::command::replication::lacks_copies;
use crate::command::table;
use crate::command::{Command, Cx, flag};
use crate::config::id;
use crate::script::shebang::ScriptFlags;
use crate::script::{Host, Style, Verdict, Vm};
use crate::state::State;
use crate::state::partition::slot;
use crate::state::scripts::{Running, Scripts, Slow};
use crate::text::number::parse_i64;
use shoal_protocol::resp::{Args, Output, OwnedArgs, Proto};
use std::borrow::Cow;

/// How much time may pass before the script's duration is checked again, in ns.
const LOOK_NS: u64 = 5_000_000;
/// How long a script may run on copies of keys that are reserved on other nodes, in ms.
const DISTRIBUTED_TIMEOUT_MS: i64 = 1000;

/// A script to run.
pub struct Script<'a> {
    /// Its virtual machine.
    pub vm: &'a Vm,
    /// The compiled function.
    pub function: &'a mlua::RegistryKey,
    /// Its name in errors: a digest, or a function's name.
    pub name: &'a str,
    /// Its declared flags.
    pub flags: ScriptFlags,
    /// How it receives keys and arguments.
    pub style: Style,
    /// Whether a read-only command called it.
    pub read_only: bool,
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
    if cx.state.monitors.any() && !cx.client.is_proxy {
        record::monitor(cx.state, cx.client, cx.command, request);
    }
}

/// Runs a script and writes its result as the reply.
pub fn run(cx: &mut Cx, script: &Script, request: Args, keys: Args, args: Args) -> Result<(), CmdError> {
    let flags = script.flags;
    if !flags.compatible {
        if flags.no_cluster && cx.state.config.flag(id::CLUSTER_ENABLED) {
            return Err(CmdError::new("ERR Can not run script on cluster, 'no-cluster' flag is set."));
        }
        if !flags.allow_oom && !flags.no_writes && !script.read_only && cx.client.script_oom {
            return Err(error::OOM);
        }
        if !flags.no_writes && lacks_copies(cx.state, cx.command, request) {
            return Err(error::FEW_COPIES);
        }
        if script.read_only && !flags.no_writes {
            return Err(CmdError::new("ERR Can not execute a script with write flag using *_ro command."));
        }
    }
    cx.keys.grow_as_needed(cx.client.known);
    let state = cx.state;
    let running = state.scripts.begin();
    let (db, waiting, began_ms) = (cx.client.db, cx.client.waiting, cx.clock.unix_ms);
    let looked_ns = cx.clock.now_ns();
    cx.client.waiting = Waiting::Denied;
    cx.client.in_script = true;
    let mut reply = std::mem::take(cx.out);
    let mut run = Run {
        cx,
        _running: running,
        proto: Proto::Resp2,
        read_only: script.read_only || flags.no_writes,
        allow_oom: !flags.compatible && flags.allow_oom,
        one_slot: !flags.compatible && !flags.allow_cross_slot && state.config.flag(id::CLUSTER_ENABLED),
        slot: keys.get(0).map(slot),
        began_ms,
        looked_ns,
        script,
        request,
        overran: false,
    };
    let ended =
        script.vm.call(&mut run, script.function, script.name, script.style, (keys, args), &mut reply);
    *cx.out = reply;
    cx.client.waiting = waiting;
    cx.client.in_script = false;
    cx.client.select(db);
    cx.keys.db = db;
    ended.map_err(|failure| CmdError::of_script(failure.text, failure.counted))
}

/// A script's access to the node while it runs.
struct Run<'x, 's, 'c> {
    cx: &'x mut Cx<'s, 'c>,
    _running: Running<'s>,
    proto: Proto,
    read_only: bool,
    allow_oom: bool,
    /// Whether all keys must hash to the same slot.
    one_slot: bool,
    /// The slot of the first key.
    slot: Option<u16>,
    began_ms: i64,
    /// The clock reading at the last check of the duration.
    looked_ns: u64,
    script: &'x Script<'x>,
    request: Args<'x>,
    overran: bool,
}

impl Run<'_, '_, '_> {
    /// Checks whether the script may run a command now, and returns its row.
    fn admit(&mut self, args: Args) -> Result<&'static table::Row, Cow<'static, str>> {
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
            if !self.allow_oom
                && self.cx.client.script_oom
                && command.flags.has(flag::DENYOOM)
                && !self.cx.state.scripts.has_written()
            {
                return Err("OOM command not allowed when used memory > 'maxmemory'.".into());
            }
            if !self.cx.state.scripts.has_written() && lacks_copies(self.cx.state, command, args) {
                return Err(String::from_utf8_lossy(error::FEW_COPIES.text()).into_owned().into());
            }
            self.cx.state.scripts.note_write();
        }
        if self.one_slot {
            self.stay_in_slot(row, args)?;
        }
        Ok(row)
    }

    /// Refuses keys that hash to another slot than the first.
    fn stay_in_slot(&mut self, row: &table::Row, args: Args) -> Result<(), &'static str> {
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
}

impl Run<'_, '_, '_> {
    /// Whether the keys of a command lie in partitions of keys that the script declares, so that a node that serves
    /// these can run it.
    fn declares(&self, command: &Command, args: Args) -> bool {
        let declared = match call::needs(self.cx.command, self.request, None) {
            Needs::Keys(declared) => declared,
            Needs::Nothing | Needs::All => Routed::new(),
        };
        match call::needs(command, args, None) {
            Needs::Nothing => true,
            Needs::All => tells_of_this_node(command),
            Needs::Keys(used) => {
                used.iter().all(|key| declared.iter().any(|other| other.partition == key.partition))
            }
        }
    }
}

impl Host for Run<'_, '_, '_> {
    fn is_script(&self) -> bool {
        true
    }

    fn call(&mut self, args: Args<'_>, out: &mut Output) -> Result<(), String> {
        let own = match rename::resolve(&self.cx.state.config, args) {
            Ok(own) => own,
            Err(_) => return Err("ERR Unknown command called from script".into()),
        };
        let args = own.as_ref().map_or(args, OwnedArgs::as_args);
        let row = self.admit(args).inspect_err(|error| {
            record::error(self.cx.state, self.cx.stats, self.cx.client, error.as_bytes(), false);
            if let Some(row) = table::find_any_count(args) {
                record::rejected(self.cx.stats, self.cx.client, row);
            }
        })?;
        if self.cx.keys.is_copy()
            && !self.declares(row.command, args)
            && let Some(called) = self.request.get(1)
        {
            self.cx.state.scripts.note_wandering(Scripts::fingerprint(called), true);
        }
        let cx = &mut *self.cx;
        if cx.keys.is_copy() {
            if cx.keys.has_missed_much() {
                return Err("ERR the script is run again with further keys".into());
            }
            if !runs_on_copies(row.command, args) {
                if let Some(called) = self.request.get(1) {
                    cx.state.scripts.note_wandering(Scripts::fingerprint(called), true);
                }
                return Err(String::from_utf8_lossy(SCATTERED.text()).into_owned());
            }
        } else if cx.state.cluster.is_on() {
            let held = cx.keys.count_held();
            let is_here = reaches(cx.keys, row.command, args);
            // If this node fails midway, replicas must have all changes of a script or none. So the next run must
            // be distributed.
            let is_split = cx.keys.count_held() > held && cx.keys.is_any_copied();
            if let Some(called) = self.request.get(1).filter(|_| !is_here || is_split) {
                cx.state.scripts.note_stray(called);
            }
            if !is_here {
                return Err("ERR Script attempted to access keys that another node serves".into());
            }
        }
        let (state, stats) = (cx.state, cx.stats);
        cx.keys.forget_routed();
        let mut site =
            Site { state, stats, client: &mut *cx.client, out, clock: &mut *cx.clock, pause: None };
        excerpt::run(&mut site, row, args, &mut *cx.keys);
        Ok(())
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
        log(level, text);
    }

    fn count_error(&mut self, text: &[u8]) {
        record::error(self.cx.state, self.cx.stats, self.cx.client, text, true);
    }

    fn is_due(&self) -> bool {
        self.cx.clock.now_ns() - self.looked_ns > LOOK_NS
    }

    fn interrupt(&mut self) -> Verdict {
        self.looked_ns = self.cx.clock.now_ns();
        let cx = &mut *self.cx;
        if cx.keys.has_missed() {
            return Verdict::Kill("The script is run again with further keys.");
        }
        cx.clock.look();
        // The script's keys are reserved on other nodes meanwhile, and no other client could run SCRIPT KILL.
        if cx.clock.unix_ms - self.began_ms > DISTRIBUTED_TIMEOUT_MS && cx.keys.overrun() {
            return Verdict::Kill("The script ran for too long on keys of several partitions.");
        }
        let threshold = cx.state.config.int(id::BUSY_REPLY_THRESHOLD);
        if !self.overran {
            if threshold <= 0 || cx.clock.unix_ms - self.began_ms < threshold {
                return Verdict::Continue;
            }
            self.overran = true;
            let is_function = self.script.style == Style::Function;
            tracing::warn!(
                "Slow script detected: still in execution after {} milliseconds. You can try killing the script using the {} \
                 command. Script name is: {}.",
                cx.clock.unix_ms - self.began_ms,
                if is_function { "FUNCTION KILL" } else { "SCRIPT KILL" },
                self.script.name,
            );
            cx.state.scripts.overrun(Slow {
                is_function,
                name: self.script.name.to_string(),
                request: OwnedArgs::from(self.request),
                began_ms: self.began_ms,
            });
        }
        // Pause only from the second check on: by then, requests that began before the node was known to be
        // busy are done.
        else if let Some(pause) = cx.pause
            && !cx.keys.pause(pause)
        {
            // The script's changes are lost, and so would be any further ones.
            cx.state.cluster.end_lease_epoch();
            return Verdict::Kill("Another node serves the keys of the script by now.");
        }
        if !cx.state.scripts.is_killed() {
            return Verdict::Continue;
        }
        match self.script.style {
            Style::Script => Verdict::Kill("Script killed by user with SCRIPT KILL."),
            Style::Function => Verdict::Kill("Script killed by user with FUNCTION KILL."),
        }
    }
}

/// Whether this node serves all keys of a request. Locks their partitions if so.
fn reaches(keys: &mut Keys, command: &Command, args: Args) -> bool {
    match call::needs(command, args, None) {
        Needs::Nothing => true,
        Needs::All if tells_of_this_node(command) => true,
        Needs::All => (0..=u8::MAX).all(|partition| keys.grow_to(partition)),
        Needs::Keys(routed) => routed.iter().all(|key| keys.grow_to(key.partition)),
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
pub fn busy(state: &State, is_proxy: bool) -> CmdError {
    let is_function = state.scripts.slow(|slow| slow.is_some_and(|(slow, _)| slow.is_function));
    let cluster = &state.cluster;
    let at = if is_proxy { format!(" at node {}", cluster.map().name(cluster.me())) } else { String::new() };
    error::busy(&at, if is_function { "FUNCTION" } else { "SCRIPT" })
}
