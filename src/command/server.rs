//! Commands for the node itself: MONITOR, SHUTDOWN, TIME, LOLWUT; and functions shared by all
//! container commands.

pub mod acl;
mod acl_files;
pub mod config;
pub(crate) mod debug;
pub(crate) mod declared;
pub(crate) mod followers;
pub(crate) mod hot_keys;
pub mod info;
pub(crate) mod introspect;
pub(crate) mod latency;
pub mod memory;
pub(crate) mod modules;
pub mod persistence;
pub(crate) mod shared_settings;
pub(crate) mod slowlog;
pub(crate) mod syntax;

use crate::engine::client::job::{BackgroundJob, Survey};
use crate::engine::client::{Waiting, other_clients};
use crate::engine::error::{self, CmdError};
use crate::engine::parse;
use crate::engine::run::blocking::{self, Nothing, Timeout};
use crate::engine::table::command::{Command, Cx, Flags, Group, command, flag, flags};
use crate::engine::table::facts::Fact;
use crate::engine::table::inspect::Inspect;
use crate::state::clients::client_flag;
use crate::state::snapshots::{Job, Stop};
use shoal_protocol::resp::Args;
use std::time::Duration;

const ADMIN: Flags = flags([flag::ADMIN, flag::NOSCRIPT]);

/// The commands of this family.
pub(crate) const COMMANDS: &[Command] = &[
    command("lolwut", -1, Group::Server, lolwut).flags(flags([flag::READONLY, flag::FAST])).doc(
        "5.0.0",
        "[VERSION version [columns [rows-or-squares [squares-per-column]]]]",
        "Displays computer art and the server's version.",
    ),
    command("monitor", -1, Group::Server, monitor)
        .inspect(&Inspect {
            refusal_on_each: |_| Some("ERR use MONITOR EACH to watch all nodes"),
            ..Inspect::NONE
        })
        .flags(flags([flag::ADMIN, flag::NOSCRIPT, flag::LOADING, flag::STALE]))
        .doc("1.0.0", "[EACH]", "Listens for all requests received by any node in real-time."),
    command("shutdown", -1, Group::Server, shutdown)
        .fact(Fact::OfSentinel)
        .flags(flags([
            flag::ADMIN,
            flag::NOSCRIPT,
            flag::LOADING,
            flag::STALE,
            flag::NO_MULTI,
            flag::ALLOW_BUSY,
        ]))
        .complexity("O(N)")
        .history(&[
            ("7.0.0", "Added the `NOW`, `FORCE` and `ABORT` modifiers."),
            ("9.0.0", "Added the `SAFE` and `FAILOVER` modifiers."),
        ])
        .doc("1.0.0", "[NOSAVE | SAVE] [NOW] [FORCE] [SAFE] [FAILOVER] [ABORT]", "Shuts the server down."),
    command("time", 1, Group::Server, time)
        .fact(Fact::Anywhere)
        .fact(Fact::RunsOnEach)
        .flags(flags([flag::LOADING, flag::STALE, flag::FAST]))
        .tips(&["nondeterministic_output"])
        .doc("2.6.0", "", "Returns the server time."),
];

/// LOLWUT [VERSION version [size ...]]. Redis 5 and 6 take the size of the picture, each in its own terms.
fn lolwut(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let version = if args.len() > 2 && parse::is(&args[1], "version") { parse::int(&args[2])? } else { 0 };
    let size = |at, usual, most| match args.get(at) {
        Some(arg) => parse::int(arg).map(|size| size.clamp(1, most) as usize),
        None => Ok(usual),
    };
    let (columns, rows) = match version {
        5 => {
            let (columns, across, down) = (size(3, 66, 1000)?, size(4, 8, 200)?, size(5, 12, 200)?);
            // So many squares side by side fill the columns. A character is twice as high as wide.
            (columns, (columns * down / across / 2).clamp(1, 1000))
        }
        6 => (size(3, 80, 1000)?, size(4, 20, 1000)?),
        _ => (66, 9),
    };
    let mut text = shoal(columns, rows);
    // The tests of client libraries look for a version in the format of Redis.
    text.push_str(concat!("\nShoal ver. ", env!("CARGO_PKG_VERSION"), ", as Redis ver. "));
    text.push_str(crate::script::REDIS_VERSION.0);
    text.push_str(" and Valkey ver. ");
    text.push_str(crate::script::VALKEY_VERSION.0);
    text.push('\n');
    cx.out.verbatim(*b"txt", text.as_bytes());
    Ok(())
}

/// Draws a shoal of fish, denser towards the middle row.
fn shoal(columns: usize, rows: usize) -> String {
    let mut rng = fastrand::Rng::new();
    let mut text = String::new();
    for row in 0..rows {
        let off_middle = (2 * row + 1).abs_diff(rows) * 9 / (2 * rows);
        let mut line = String::new();
        while line.len() < columns {
            line.push_str(match rng.usize(0..10 + off_middle * off_middle) {
                0..3 => "><> ",
                3..5 => "><((('> ",
                5 => "<>< ",
                6 => "   o ",
                _ => "    ",
            });
        }
        line.truncate(columns);
        text.push_str(line.trim_end());
        text.push('\n');
    }
    text
}

/// SHUTDOWN [NOSAVE | SAVE] [NOW] [FORCE] [SAFE] [FAILOVER] [ABORT]. In a cluster,
/// the node hands over its partitions first, which is what SAFE and FAILOVER ask for, unless NOW or FORCE is
/// given.
fn shutdown(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let [mut save, mut nosave, mut hurry, mut careful, mut abort] = [false; 5];
    let mut is_forced = false;
    for option in args.from(1) {
        match &*option.to_ascii_lowercase() {
            b"save" => save = true,
            b"nosave" => nosave = true,
            b"now" => hurry = true,
            b"force" => (hurry, is_forced) = (true, true),
            b"safe" | b"failover" => careful = true,
            b"abort" => abort = true,
            _ => return Err(error::SYNTAX),
        }
    }
    if save && nosave || abort && (save || nosave || hurry || careful) {
        return Err(error::SYNTAX);
    }
    if abort {
        return Err(CmdError::new("ERR No shutdown in progress."));
    }
    let saves = save || !nosave && cx.state.relies_on_snapshots();
    if saves && cx.state.scripts.is_busy() {
        return Err(crate::engine::run::script_run::busy(cx.state, false));
    }
    tracing::info!("SHUTDOWN: stopping");
    if saves {
        let how = Stop { saves: Some(true), is_forced, is_hurried: hurry };
        return persistence::leave_to_task(cx, args, BackgroundJob::Snapshot(Job::Stop(how)));
    }
    cx.state.snapshots.status().saves_at_exit = false;
    cx.state.snapshots.status().is_exit_decided = true;
    if hurry {
        cx.client.close();
        cx.state.stop();
    } else {
        // There is no reply: the connection is closed when the node stops.
        blocking::wait(cx, args, std::iter::empty(), Timeout::NEVER, Nothing::Null);
        cx.state.leave();
    }
    Ok(())
}

/// TIME
fn time(cx: &mut Cx, _: Args) -> Result<(), CmdError> {
    let now = crate::state::time::unix_time();
    // Time advances during a script only once it has exceeded its time limit, and a second, so that one that
    // waits will end.
    let began = Duration::from_millis(cx.keys.now_ms.max(0) as u64);
    let is_long = cx.state.scripts.is_busy() && now >= began + Duration::from_secs(1);
    let now = if cx.client.request.in_script && !is_long { began } else { now };
    cx.out.array(2);
    cx.out.bulk_int(now.as_secs() as i64);
    cx.out.bulk_int(now.subsec_micros().into());
    Ok(())
}

/// MONITOR [EACH]
fn monitor(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let is_of_each = args.len() == 2 && parse::is(&args[1], "each");
    if args.len() > 1 && !is_of_each {
        return Err(error::wrong_arity(cx.command.name));
    }
    if cx.client.request.waiting != Waiting::Allowed {
        return Err(CmdError::new("ERR MONITOR isn't allowed for DENY BLOCKING client"));
    }
    if is_of_each {
        return super::cluster::each::survey(cx, args, Survey::Monitor { is_labelled: true });
    }
    if !cx.client.shared.has_flag(client_flag::MONITOR) {
        // A node that is alone may be joined later.
        if !cx.state.cluster.is_on() || other_clients::reaches_others(cx) {
            return super::cluster::each::survey(cx, args, Survey::Monitor { is_labelled: false });
        }
        cx.state.monitors.add(&cx.client.shared, None);
    }
    cx.out.ok();
    Ok(())
}

/// The function of a row that only contains subcommands; never called, because the arity check rejects such
/// requests.
pub(crate) fn container(cx: &mut Cx, _: Args) -> Result<(), CmdError> {
    Err(error::wrong_arity(cx.command.name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shoal_keeps_to_its_waters() {
        for (columns, rows) in [(66, 9), (1, 1), (1000, 2), (3, 100)] {
            let picture = shoal(columns, rows);
            assert_eq!(picture.lines().count(), rows);
            assert!(picture.lines().all(|line| line.len() <= columns), "{picture}");
        }
    }
}
