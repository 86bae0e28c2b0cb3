//! HOTKEYS: the keys that cost most CPU time or traffic.
//!
//! A cluster has one session, in which all nodes take part (`broadcast/survey.rs`).

use super::container;
use super::info::line;
use crate::command::cluster::{each, slots};
use crate::engine::client::job::Survey;
use crate::engine::error::{self, CmdError};
use crate::engine::parse;
use crate::engine::table::command::{Command, Cx, Group, Run, command, flag, flags, reply_help};
use crate::state::keyspace::partition::SLOTS;
use crate::state::stats::hot_keys::{Answer, HotKeysAction, Options, Summary, Totals};
use shoal_protocol::resp::{Args, Output};
use std::collections::BTreeSet;

const SINCE: &str = "8.6.0";
const IN_PROGRESS: CmdError = CmdError::new("ERR hotkey tracking session already in progress");

const fn sub(name: &'static str, arity: i32, run: Run) -> Command {
    command(name, arity, Group::Server, run)
        .flags(flags([flag::ADMIN, flag::NOSCRIPT]))
        .tips(&["request_policy:special"])
}

/// The commands of this family.
pub(crate) const COMMANDS: &[Command] = &[command("hotkeys", -2, Group::Server, container)
    .doc(SINCE, "", "A container for commands that find hot keys.")
    .subcommands(&[
        sub("hotkeys|get", 2, |cx, args| give(cx, args, HotKeysAction::Get))
            .tips(&["nondeterministic_output", "request_policy:special", "response_policy:special"])
            .complexity("O(K) where K is the number of keys returned")
            .doc(SINCE, "", "Returns the keys that have cost most CPU time or traffic."),
        command("hotkeys|help", 2, Group::Server, help).flags(flags([flag::LOADING, flag::STALE])).doc(
            "8.6.1",
            "",
            "Returns helpful text about the different subcommands.",
        ),
        sub("hotkeys|reset", 2, |cx, args| give(cx, args, HotKeysAction::Reset)).doc(
            SINCE,
            "",
            "Frees the results of tracking hot keys.",
        ),
        sub("hotkeys|start", -2, start).doc(
            SINCE,
            "<METRICS count [CPU] [NET]> [COUNT k] [DURATION seconds] [SAMPLE ratio] [SLOTS count slot [slot ...]]",
            "Starts to track hot keys.",
        ),
        sub("hotkeys|stop", 2, |cx, args| give(cx, args, HotKeysAction::Stop)).doc(SINCE, "", "Stops tracking hot keys."),
    ])];

/// HOTKEYS START METRICS count [CPU] [NET] [COUNT k] [DURATION seconds] [SAMPLE ratio] [SLOTS count slot [slot ...]]
fn start(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    if cx.state.order_hot_keys(&HotKeysAction::Check).was_active {
        return Err(IN_PROGRESS);
    }
    if args.len() < 4 || !parse::is(&args[2], "metrics") {
        return Err(CmdError::new("ERR METRICS parameter is required"));
    }
    let count = up_to(2, &args[3], "ERR METRICS count must be > 0 and <= 2")?;
    let metrics =
        |name: &str| match args.iter().skip(4).take(count).filter(|arg| parse::is(arg, name)).count() {
            0 => Ok(false),
            1 => Ok(true),
            _ => Err(CmdError::with(format!("ERR METRICS {} defined more than once!", name.to_uppercase()))),
        };
    let (tracks_cpu, tracks_net) = (metrics("cpu")?, metrics("net")?);
    if args.len() < 4 + count {
        return Err(CmdError::new("ERR METRICS count does not match number of metric types provided"));
    }
    if !tracks_cpu && !tracks_net {
        return Err(CmdError::new("ERR METRICS no valid metrics passed. Supported: CPU|NET"));
    }
    let id = (cx.clock.unix_ms, fastrand::u64(..));
    let mut options = Options {
        id,
        tracks_cpu,
        tracks_net,
        count: 10,
        duration_ms: None,
        sample_ratio: 1,
        slots: Vec::new(),
    };
    let mut at = 4 + count;
    while let Some(word) = args.get(at) {
        let value = parse::operand(&args, &mut at)?;
        if parse::is(word, "count") {
            options.count = up_to(64, value, "ERR COUNT must be between 1 and 64")?;
        } else if parse::is(word, "duration") {
            let seconds = up_to(1_000_000, value, "ERR DURATION must be between 1 and 1000000")?;
            options.duration_ms = Some(1000 * seconds as i64);
        } else if parse::is(word, "sample") {
            options.sample_ratio =
                up_to(i32::MAX as usize, value, "ERR SAMPLE ratio must be positive")? as u32;
        } else if !parse::is(word, "slots") {
            return Err(error::SYNTAX);
        } else if slots::check_enabled(cx).is_err() {
            return Err(CmdError::new("ERR SLOTS parameter cannot be used in non-cluster mode"));
        } else if options.slots.is_empty() {
            options.slots = parse_slots(args.from(at))?;
            at += options.slots.len();
        } else {
            return Err(CmdError::new("ERR SLOTS parameter already specified"));
        }
        at += 1;
    }
    give(cx, args, HotKeysAction::Start(options))
}

/// Parses a number from 1 to `most`.
fn up_to(most: usize, arg: &[u8], otherwise: &'static str) -> Result<usize, CmdError> {
    let number = parse::non_negative(arg).ok().filter(|number| (1..=most).contains(number));
    number.ok_or(CmdError::new(otherwise))
}

/// Parses a count and so many slots, and sorts them.
fn parse_slots(args: Args) -> Result<Vec<u16>, CmdError> {
    let count = up_to(SLOTS.into(), &args[0], "ERR SLOTS count must be between 1 and 16384")?;
    if args.len() <= count {
        return Err(CmdError::new("ERR not enough slot numbers provided"));
    }
    let mut all = BTreeSet::new();
    for arg in args.iter().skip(1).take(count) {
        if !all.insert(slots::parse_slot(arg)?) {
            return Err(CmdError::new("ERR duplicate slot number"));
        }
    }
    Ok(all.into_iter().collect())
}

/// HOTKEYS GET, STOP and RESET, and the end of START: gives an `order` to this node, or to all of its cluster.
fn give(cx: &mut Cx, args: Args, order: HotKeysAction) -> Result<(), CmdError> {
    if cx.state.cluster.is_on() {
        return each::survey(cx, args, Survey::HotKeys(order));
    }
    if let Some(refusal) = refusal_while_active(&order)
        && cx.state.order_hot_keys(&HotKeysAction::Check).was_active
    {
        return Err(refusal);
    }
    reply(cx.out, &order, &cx.state.order_hot_keys(&order), &[]);
    Ok(())
}

/// The error for an `order` that must not be given while a session is active.
pub(crate) fn refusal_while_active(order: &HotKeysAction) -> Option<CmdError> {
    match order {
        HotKeysAction::Start(_) => Some(IN_PROGRESS),
        HotKeysAction::Reset => {
            Some(CmdError::new("ERR hotkey tracking session in progress, stop tracking first"))
        }
        HotKeysAction::Stop | HotKeysAction::Get | HotKeysAction::Check => None,
    }
}

/// Writes the reply to an `order` that all nodes but the `missing` ones have carried out.
pub(crate) fn reply(out: &mut Output, order: &HotKeysAction, answer: &Answer, missing: &[&str]) {
    match (order, &answer.summary) {
        (HotKeysAction::Get, Some(summary)) => write_summary(out, summary, answer.was_active, missing),
        (HotKeysAction::Get, None) => out.null(),
        (HotKeysAction::Stop, _) if !answer.was_active => out.null(),
        _ => out.ok(),
    }
}

fn write_summary(out: &mut Output, summary: &Summary, is_active: bool, missing: &[&str]) {
    let (options, Totals { all, selected, sampled }) = (&summary.options, summary.totals);
    let (has_slots, cpu, net) = (!options.slots.is_empty(), options.tracks_cpu, options.tracks_net);
    let is_sampled = has_slots && options.sample_ratio > 1;
    let head = [("tracking-active", is_active.into()), ("sample-ratio", options.sample_ratio.into())];
    let figures = [
        (is_sampled, "sampled-commands-selected-slots-us", sampled.nanos.div_ceil(1000)),
        (has_slots, "all-commands-selected-slots-us", selected.nanos.div_ceil(1000)),
        (true, "all-commands-all-slots-us", all.nanos.div_ceil(1000)),
        (is_sampled, "net-bytes-sampled-commands-selected-slots", sampled.bytes),
        (has_slots, "net-bytes-all-commands-selected-slots", selected.bytes),
        (true, "net-bytes-all-commands-all-slots", all.bytes),
        (true, "collection-start-time-unix-ms", options.id.0 as u64),
        (true, "collection-duration-ms", summary.duration_ms as u64),
        (cpu, "total-cpu-time-user-ms", summary.user_ms),
        (cpu, "total-cpu-time-sys-ms", summary.system_ms),
        (net, "total-net-bytes", sampled.bytes),
    ];
    let figures = figures.iter().filter(|(is_shown, ..)| *is_shown).map(|(_, name, value)| (*name, *value));
    let rankings =
        [(cpu, "by-cpu-time-us", &summary.by_cpu, 1000), (net, "by-net-bytes", &summary.by_net, 1)];
    let rankings = rankings.iter().filter(|(is_shown, ..)| *is_shown);
    let write = |out: &mut Output, (name, value): (&str, u64)| {
        out.bulk(name.as_bytes());
        out.int(value as i64);
    };
    out.array(1);
    out.map(head.len() + 1 + figures.clone().count() + rankings.clone().count() + missing.len().min(1));
    head.into_iter().for_each(|figure| write(out, figure));
    out.bulk(b"selected-slots");
    write_ranges(out, &options.slots);
    figures.for_each(|figure| write(out, figure));
    for (_, name, ranking, unit) in rankings {
        out.bulk(name.as_bytes());
        out.array(2 * ranking.len().min(options.count));
        for (key, weight) in ranking.iter().take(options.count) {
            out.bulk(key);
            out.int(weight.div_ceil(*unit) as i64);
        }
    }
    if !missing.is_empty() {
        out.bulk(b"missing-nodes");
        out.array(missing.len());
        missing.iter().for_each(|address| out.bulk(address.as_bytes()));
    }
}

/// Writes ascending `slots` as ranges; none stands for all.
fn write_ranges(out: &mut Output, slots: &[u16]) {
    let runs = slots.chunk_by(|slot, next| slot + 1 == *next).map(|run| (run[0], run[run.len() - 1]));
    let ranges: Vec<(u16, u16)> = if slots.is_empty() { vec![(0, SLOTS - 1)] } else { runs.collect() };
    out.array(ranges.len());
    for (first, last) in ranges {
        let ends = if first == last { &[first][..] } else { &[first, last] };
        out.array(ends.len());
        ends.iter().for_each(|slot| out.int((*slot).into()));
    }
}

/// Appends the section of INFO.
pub(super) fn describe(cx: &mut Cx, text: &mut Vec<u8>) {
    if let Some((is_active, overhead_ms)) = cx.state.hot_keys.status() {
        line(text, "hotkeys-tracking-active", u8::from(is_active));
        line(text, "hotkeys-cmd-cpu-time", overhead_ms);
    }
}

/// HOTKEYS HELP
fn help(cx: &mut Cx, _: Args) -> Result<(), CmdError> {
    let lines = [
        "START <METRICS count [CPU] [NET]> [COUNT k] [DURATION duration] [SAMPLE ratio] [SLOTS count slot...]",
        "    Begin to track keys, on all nodes.",
        "    * METRICS count [CPU] [NET]",
        "        Rank keys by the time of their commands (CPU), by the bytes of requests and replies (NET), or both.",
        "    * COUNT k",
        "        Rank <k> keys, at most 64. Default: 10.",
        "    * DURATION duration",
        "        Stop after <duration> seconds. Default: go on until STOP.",
        "    * SAMPLE ratio",
        "        Count one in <ratio> commands. Default: 1.",
        "    * SLOTS count slot...",
        "        In a cluster, rank only the keys of these slots.",
        "STOP",
        "    Stop tracking, and keep the results.",
        "GET",
        "    Return the results.",
        "RESET",
        "    Free the results, once tracking has stopped.",
    ];
    reply_help(cx.out, "HOTKEYS", &lines);
    Ok(())
}
