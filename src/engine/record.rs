//! The stage that records each command that ran: counters, the logs of COMMANDLOG, latency events, MONITOR, HOTKEYS.
//!
//! After a command a few numbers are compared with thresholds; only commands that exceed one cost more time.
//! Secrets never reach a log or a monitor: the command's row knows their positions.
//!
//! A forwarded request is recorded at its client's node: where it runs, these functions write a report (`report.rs`).

pub(crate) mod hot_keys;
pub(crate) mod memcached_errors;
pub(crate) mod report;
pub(crate) mod stopwatch;

use super::client::Client;
use super::context::RequestContext;
use super::error::CmdError;
use super::table::Row;
use super::table::command::{Command, flag};
use crate::config::{Config, id};
use crate::state::State;
use crate::state::clients::{ClientShared, client_flag};
use crate::state::cluster::gathering;
use crate::state::stats::WorkerStats;
use crate::state::stats::command_log::{CommandLog, Logged, shorten};
use crate::state::stats::histogram::Histogram;
use shoal_protocol::resp::{Args, OwnedArgs, Span};
use std::sync::atomic::Ordering;

/// What a command cost.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Cost {
    /// How long it took, in ns.
    pub(crate) nanos: u64,
    /// Length of its reply in bytes.
    pub(crate) reply: usize,
}

/// Counts a call of a command. A blocked command counts once it is served.
#[inline(always)]
pub(crate) fn count(context: &mut RequestContext, row: &Row, cost: Cost) {
    if context.client.request.blocked.is_none() && !context.client.report.is_on() {
        context.stats.note_calls(row.id, 1, cost.nanos);
        context.client.commands += 1;
    }
}

/// Counts a command that was refused before it ran, but not its error.
pub(crate) fn rejected(stats: &WorkerStats, client: &mut Client, row: &Row) {
    if client.report.is_on() {
        report::rejected(client, row);
    } else {
        stats.commands[row.id].rejected.add(1);
    }
}

/// Counts a command that has failed, and its error. Call this before [`ran`].
#[cold]
pub(crate) fn failed(context: &mut RequestContext, row: &Row, why: &CmdError) {
    if !why.is_counted() {
        error(context.state, context.stats, context.client, why.text(), why.is_of_script());
    }
    if context.client.report.is_on() {
        report::failed(context.client, why.is_counted());
    } else {
        context.stats.commands[row.id].failed.add(1);
    }
}

/// Counts a command that was refused before it ran, and its error.
pub(crate) fn refused(context: &mut RequestContext, row: &Row, why: &CmdError) {
    rejected(context.stats, context.client, row);
    error(context.state, context.stats, context.client, why.text(), false);
}

/// Records a command that a distributed transaction has run in `nanos` ns, except for the monitors. The error in its
/// `reply`, if any, may have been counted.
pub(crate) fn answered(
    context: &mut RequestContext,
    row: &Row,
    args: Args,
    reply: &[u8],
    nanos: u64,
    is_error_counted: bool,
) {
    if let Some(text) = reply.strip_prefix(b"-") {
        context.stats.commands[row.id].failed.add(1);
        if !is_error_counted {
            error(context.state, context.stats, context.client, text, row.command.flags.has(flag::SCRIPT));
        }
    }
    let cost = Cost { nanos, reply: reply.len() };
    count(context, row, cost);
    served(context.state, context.stats, &context.client.shared, row, args, cost);
    if !context.client.request.in_script {
        hot_keys::count(context.state, &context.client.shared, row.command, args, cost);
    }
}

/// Counts an error reply. `is_made_up` says that a script has raised it, so its code may be anything.
pub(crate) fn error(state: &State, stats: &WorkerStats, client: &mut Client, text: &[u8], is_made_up: bool) {
    if client.report.is_on() {
        report::error(client, text, is_made_up);
    } else {
        state.count_error_in(stats, client.present_db(), text, is_made_up);
    }
}

/// Counts a `reply` in RESP to a request in database `db`, if it is an error that no command has counted.
#[inline]
pub(crate) fn if_error(state: &State, stats: &WorkerStats, db: usize, reply: &[u8]) {
    if let [b'-', text @ ..] = reply {
        state.count_error_in(stats, db, text, false);
    }
}

/// Records a command that ran, in the logs and for monitors. A blocked command is recorded once it is served, but
/// monitors see it at once.
#[inline(always)]
pub(crate) fn ran(context: &mut RequestContext, row: &Row, args: Args, cost: Cost) {
    if context.client.report.is_on() {
        return report::ran(context.client, row, args, cost);
    }
    if context.client.request.blocked.is_none() {
        served(context.state, context.stats, &context.client.shared, row, args, cost);
    }
    if context.state.monitors.is_watched() {
        watched(context, row.command, args, cost);
    }
}

/// Passes a command that ran to the monitors and to HOTKEYS.
#[cold]
fn watched(context: &RequestContext, command: &Command, args: Args, cost: Cost) {
    let (state, client) = (context.state, &*context.client);
    if client.request.blocked.is_none() && !client.request.in_script {
        hot_keys::count(state, &client.shared, command, args, cost);
    }
    if state.monitors.any() && !command.flags.any(HIDDEN_FROM_MONITOR) && !is_shown_elsewhere(context) {
        monitor(state, client, command, args);
    }
}

/// Shows a command to the monitors if another node runs it for a client of this node.
#[inline]
pub(crate) fn passed_on(context: &RequestContext, row: &Row, args: Args) {
    context.client.shared.command.store(row.id, Ordering::Relaxed);
    // Scripts are hidden where they run, as they are shown before their commands.
    let flags = row.command.flags;
    if context.state.monitors.any() && (!flags.any(HIDDEN_FROM_MONITOR) || flags.has(flag::SCRIPT)) {
        monitor(context.state, context.client, row.command, args);
    }
}

/// Shows the monitors a command that a script of this node's client ran on another node, if its arguments are known.
pub(super) fn show_scripted(state: &State, db: usize, command: &Command, args: Args) {
    if state.monitors.any() && !args.is_empty() && !command.flags.any(HIDDEN_FROM_MONITOR) {
        tell(state, db, "lua", args, &|index| command.inspect.hides(args, index));
    }
}

/// Whether the client's node shows this command to the monitors, so that this node must not. It shows the requests that
/// it forwards, but cannot know the commands of their scripts.
fn is_shown_elsewhere(context: &RequestContext) -> bool {
    context.client.is_peer() && !context.client.request.in_script
}

/// Records a memcached request. `bytes` is the whole request, `began_ns` its start and `reply` the length of
/// its reply.
#[inline]
pub(crate) fn memcached(context: &mut RequestContext, bytes: &[u8], began_ns: u64, reply: usize) {
    memcached_with_data(context, bytes.len(), began_ns, reply, || text_words_and_data(bytes));
}

/// Records a memcached request of the given length. `words` describes it for MONITOR; without words it is not
/// shown. They leave out the request's data, which may be huge: only monitors get all of it.
#[inline]
pub(crate) fn memcached_with_data<'d>(
    context: &mut RequestContext,
    extent: usize,
    began_ns: u64,
    reply: usize,
    words: impl FnOnce() -> (OwnedArgs, Option<&'d [u8]>),
) {
    context.clock.lap();
    let cost = Cost { nanos: context.clock.now_ns() - began_ns, reply };
    if context.client.report.is_on() {
        return context.client.report.took(cost.nanos);
    }
    if context.state.monitors.is_watched() || is_notable(&context.state.config, extent, cost) {
        let (words, data) = words();
        log_memcached(context.state, &context.client.shared, words.as_args(), data, extent, cost);
        memcached_passed_on(context, || with_data((words, data)));
    }
}

/// Shows the monitors a memcached request. If another node runs it, it is logged once it is answered.
#[inline]
pub(crate) fn memcached_passed_on(context: &RequestContext, words: impl FnOnce() -> OwnedArgs) {
    if context.state.monitors.any() {
        let words = words();
        if !words.as_args().is_empty() {
            show(context.state, context.client, words.as_args(), &|_| false);
        }
    }
}

/// Logs a memcached request that other nodes have answered.
pub(super) fn memcached_answered(
    state: &State,
    client: &ClientShared,
    extent: usize,
    cost: Cost,
    words: impl FnOnce() -> OwnedArgs,
) {
    if state.monitors.tracks_keys() || is_notable(&state.config, extent, cost) {
        log_memcached(state, client, words().as_args(), None, extent, cost);
    }
}

/// The words of the first line and the data after it, as arguments.
pub(crate) fn text_words(bytes: &[u8]) -> OwnedArgs {
    with_data(text_words_and_data(bytes))
}

/// The words of a request, followed by its data.
pub(crate) fn with_data((mut words, data): (OwnedArgs, Option<&[u8]>)) -> OwnedArgs {
    if let Some(data) = data {
        words.push(data);
    }
    words
}

fn text_words_and_data(bytes: &[u8]) -> (OwnedArgs, Option<&[u8]>) {
    let end = memchr::memchr(b'\n', bytes).map_or(bytes.len(), |end| end + 1);
    let (line, data) = bytes.split_at(end);
    let words = line.split(u8::is_ascii_whitespace).filter(|word| !word.is_empty()).collect();
    (words, (!data.is_empty()).then(|| data.strip_suffix(b"\r\n").unwrap_or(data)))
}

#[cold]
fn log_memcached(
    state: &State,
    client: &ClientShared,
    args: Args,
    data: Option<&[u8]>,
    extent: usize,
    cost: Cost,
) {
    hot_keys::count_memcached(state, args, data.is_none(), extent, cost);
    if !args.is_empty() && is_notable(&state.config, extent, cost) {
        let noted = Noted { args, data, extent, cause: "fast-command", is_logged: true, hidden: &|_| false };
        note(state, client, &noted, cost);
    }
}

const HIDDEN_FROM_MONITOR: super::table::command::Flags = flag::SKIP_MONITOR.or(flag::ADMIN);

/// Records an answered command of the connection `client`, which need not be the one whose turn this is.
#[inline(always)]
pub(crate) fn served(
    state: &State,
    stats: &WorkerStats,
    client: &ClientShared,
    row: &Row,
    args: Args,
    cost: Cost,
) {
    let config = &state.config;
    if config.flag(id::LATENCY_TRACKING) {
        let histogram = stats.commands[row.id].latency.get_or_init(Box::<Histogram>::default);
        histogram.record(cost.nanos);
    }
    if cost.nanos > gathering::SLOW_NS {
        state.cluster.gathering.habits.note_slow(row.id, cost.nanos);
    }
    if is_notable(config, args.extent(), cost) {
        note_command(state, client, row.command, args, cost);
    }
}

/// Whether `value` reaches a directive's threshold; negative thresholds are never reached.
#[inline(always)]
fn passes(threshold: i64, unit: u64, value: u64) -> bool {
    // A negative threshold becomes larger than any value.
    value / unit >= threshold as u64
}

/// Whether a request exceeds the threshold of any log.
#[inline(always)]
pub(super) fn is_notable(config: &Config, extent: usize, cost: Cost) -> bool {
    let latency_ms = config.int(id::LATENCY_MONITOR_THRESHOLD);
    passes(config.int(id::SLOWLOG_LOG_SLOWER_THAN), 1000, cost.nanos)
        || latency_ms > 0 && passes(latency_ms, 1_000_000, cost.nanos)
        || passes(config.int(id::COMMANDLOG_REQUEST_LARGER_THAN), 1, extent as u64)
        || passes(config.int(id::COMMANDLOG_REPLY_LARGER_THAN), 1, cost.reply as u64)
}

/// A request that exceeds a threshold.
struct Noted<'a> {
    args: Args<'a>,
    /// The data of a memcached request, unless it is among the arguments.
    data: Option<&'a [u8]>,
    /// Its length in bytes.
    extent: usize,
    /// Its event name in LATENCY.
    cause: &'static str,
    /// Whether it may be in a log.
    is_logged: bool,
    /// Tells which arguments are secrets.
    hidden: &'a dyn Fn(usize) -> bool,
}

#[cold]
fn note_command(state: &State, shared: &ClientShared, command: &Command, args: Args, cost: Cost) {
    // The arguments of a script's command may not have been reported.
    if shared.has_flag(client_flag::INTERNAL) || args.is_empty() {
        return;
    }
    let noted = Noted {
        args,
        data: None,
        extent: args.extent(),
        cause: if command.flags.has(flag::FAST) { "fast-command" } else { "command" },
        // The dashboard polls every second, so its commands would push those of clients out of the logs.
        is_logged: !command.flags.has(flag::SKIP_SLOWLOG) && !shared.has_flag(client_flag::ADMIN_PORT),
        hidden: &|index| command.inspect.hides(args, index),
    };
    note(state, shared, &noted, cost);
}

fn note(state: &State, shared: &ClientShared, noted: &Noted, cost: Cost) {
    let config = &state.config;
    let at = crate::state::unix_ms() / 1000;
    let latency_ms = config.int(id::LATENCY_MONITOR_THRESHOLD);
    if latency_ms > 0 && passes(latency_ms, 1_000_000, cost.nanos) {
        state.latency.note(noted.cause, at, cost.nanos / 1_000_000);
    }
    if !noted.is_logged {
        return;
    }
    let log = |log: &CommandLog, cost: u64, max| {
        let mut args = shorten(config, noted.args, noted.hidden);
        if let Some(data) = noted.data {
            args.extend(shorten(config, Args::new(data, &[Span { start: 0, len: data.len() }]), |_| false));
        }
        let name = shared.labels.lock().name.iter().take(Logged::MAX_NAME_BYTES).copied().collect();
        log.add(Logged { id: 0, at, cost, args, addr: shared.addr.clone(), name }, config.size(max));
    };
    if passes(config.int(id::SLOWLOG_LOG_SLOWER_THAN), 1000, cost.nanos) {
        log(&state.slow_commands, cost.nanos / 1000, id::SLOWLOG_MAX_LEN);
    }
    let request = noted.extent as u64;
    if passes(config.int(id::COMMANDLOG_REQUEST_LARGER_THAN), 1, request) {
        log(&state.large_requests, request, id::COMMANDLOG_LARGE_REQUEST_MAX_LEN);
    }
    let reply = cost.reply as u64;
    if passes(config.int(id::COMMANDLOG_REPLY_LARGER_THAN), 1, reply) {
        log(&state.large_replies, reply, id::COMMANDLOG_LARGE_REPLY_MAX_LEN);
    }
}

/// Shows a request to the monitors: `+<time> [<db> <addr>] "<arg>" ...`.
#[cold]
pub(crate) fn monitor(state: &State, client: &Client, command: &Command, args: Args) {
    show(state, client, args, &|index| command.inspect.hides(args, index));
}

fn show(state: &State, client: &Client, args: Args, hidden: &dyn Fn(usize) -> bool) {
    if client.shared.has_flag(client_flag::INTERNAL) {
        return;
    }
    tell(state, client.db, if client.request.in_script { "lua" } else { &client.shared.addr }, args, hidden);
}

fn tell(state: &State, db: usize, addr: &str, args: Args, hidden: &dyn Fn(usize) -> bool) {
    let now = crate::state::time::unix_time();
    let mut line = format!("+{}.{:06} [{db} {addr}]", now.as_secs(), now.subsec_micros()).into_bytes();
    for (at, arg) in args.iter().enumerate() {
        line.extend_from_slice(b" \"");
        if hidden(at) {
            line.extend_from_slice(b"(redacted)");
        } else {
            escape(arg, &mut line);
        }
        line.push(b'"');
    }
    line.extend_from_slice(b"\r\n");
    state.monitors.tell(line);
}

/// Appends `bytes` as they appear between quotes in a configuration file or in MONITOR.
pub(crate) fn escape(bytes: &[u8], out: &mut Vec<u8>) {
    for &byte in bytes {
        match byte {
            0x07 => out.extend_from_slice(b"\\a"),
            0x08 => out.extend_from_slice(b"\\b"),
            b'\'' => out.push(byte),
            _ => out.extend(byte.escape_ascii()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::table;

    #[test]
    fn secrets_are_known_by_their_place() {
        let hidden = |line: &str| -> Vec<usize> {
            let args: OwnedArgs = line.split(' ').collect();
            let args = args.as_args();
            let row = table::find(args).expect("a command");
            (0..args.len()).filter(|&at| row.command.inspect.hides(args, at)).collect()
        };
        assert_eq!(hidden("auth a b"), [1, 2]);
        assert_eq!(hidden("hello 3 AUTH user pass SETNAME x"), [3, 4]);
        assert_eq!(hidden("config set maxmemory 1 requirepass x"), [5]);
        assert_eq!(hidden("cluster each config set masterauth x"), [5]);
        assert_eq!(hidden("acl dryrun shop auth a b"), [4, 5]);
        assert!(hidden("acl dryrun shop set auth x").is_empty());
        assert!(hidden("set auth x").is_empty());
    }

    #[test]
    fn control_bytes_are_escaped() {
        let mut out = Vec::new();
        escape(b"a\\\"\n\r\t\x07\x08\x7f\xffz", &mut out);
        assert_eq!(out, br#"a\\\"\n\r\t\a\b\x7f\xffz"#);
    }
}
