//! SAVE, BGSAVE and LASTSAVE. The client waits while `persistence/` does the work.

use super::info::line;
use crate::engine::client::Waiting;
use crate::engine::client::job::BackgroundJob;
use crate::engine::error::{self, CmdError};
use crate::engine::parse;
use crate::engine::run::blocking::{self, Nothing, Timeout};
use crate::engine::table::command::{Command, Cx, Group, command, flag, flags};
use crate::engine::table::facts::Fact;
use crate::engine::table::facts::InProxy;
use crate::state::snapshots::{Condition, Job, Purpose};
use crate::state::{State, unix_ms};
use shoal_protocol::resp::Args;
use std::sync::atomic::Ordering;

pub(super) const SAVING: crate::engine::table::command::Flags =
    flags([flag::ADMIN, flag::NOSCRIPT, flag::NO_ASYNC_LOADING]);

/// The commands of this family.
pub(crate) const COMMANDS: &[Command] = &[
    command("bgrewriteaof", 1, Group::Server, bgrewriteaof).in_proxy(InProxy::INCOMPLETE).flags(SAVING).doc(
        "1.0.0",
        "",
        "Compacts this node's append-only log in the background.",
    ),
    command("bgsave", -1, Group::Server, bgsave)
        .in_proxy(InProxy::INCOMPLETE)
        .flags(SAVING)
        .history(&[("3.2.2", "Added the `SCHEDULE` option."), ("8.1.0", "Added the `CANCEL` option.")])
        .doc("1.0.0", "[SCHEDULE | CANCEL]", "Saves a snapshot of every node in the background."),
    command("lastsave", 1, Group::Server, lastsave)
        .fact(Fact::RunsOnEach)
        .flags(flags([flag::LOADING, flag::STALE, flag::FAST]))
        .categories(
            crate::engine::table::command::category::ADMIN
                .or(crate::engine::table::command::category::DANGEROUS),
        )
        .tips(&["nondeterministic_output"])
        .doc("1.0.0", "", "Returns the Unix timestamp of the last snapshot that was saved."),
    command("save", 1, Group::Server, save)
        .in_proxy(InProxy::INCOMPLETE)
        .flags(SAVING.or(flag::NO_MULTI))
        .complexity("O(N)")
        .doc("1.0.0", "", "Saves a snapshot of every node, and waits for that."),
];

/// Makes the client wait for `job`.
pub(crate) fn leave_to_task(cx: &mut Cx, args: Args, job: BackgroundJob) -> Result<(), CmdError> {
    if !may_wait(cx) {
        return Err(error::NOT_IN_MULTI);
    }
    blocking::wait(cx, args, std::iter::empty(), Timeout::NEVER, Nothing::Null);
    cx.client.request.errand = Some(job);
    Ok(())
}

/// Whether the client is a connection that can wait for a task.
pub(super) fn may_wait(cx: &Cx) -> bool {
    cx.client.request.waiting == Waiting::Allowed && !cx.client.is_peer()
}

/// Answers FLUSHALL. At a lone node with `save`, a snapshot follows, so that the keys do not return after a crash.
pub(crate) fn answer_flushall(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    // The flush of an import precedes its full sync, and must not replace the last good snapshot.
    if cx.state.relies_on_snapshots() && cx.state.import.plan().is_none() {
        if may_wait(cx) {
            return leave_to_task(cx, args, BackgroundJob::Snapshot(Job::Flushed));
        }
        cx.state.snapshots.status().scheduled.get_or_insert(Purpose::Rules);
    }
    cx.out.ok();
    Ok(())
}

/// SAVE
fn save(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    leave_to_task(cx, args, BackgroundJob::Snapshot(Job::Save))
}

/// BGSAVE [SCHEDULE | CANCEL]
fn bgsave(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    match args.get(1) {
        _ if args.len() > 2 => return Err(error::SYNTAX),
        Some(option) if parse::is(option, "cancel") => {
            return leave_to_task(cx, args, BackgroundJob::Snapshot(Job::Cancel));
        }
        Some(option) if !parse::is(option, "schedule") => return Err(error::SYNTAX),
        _ => {}
    }
    if may_wait(cx) {
        return leave_to_task(cx, args, BackgroundJob::Snapshot(Job::Begin));
    }
    cx.state.snapshots.status().scheduled = Some(Purpose::Background);
    cx.out.simple("Background saving scheduled");
    Ok(())
}

/// BGREWRITEAOF
fn bgrewriteaof(cx: &mut Cx, _: Args) -> Result<(), CmdError> {
    crate::command::cluster::must_be_member(cx.state)?;
    if !cx.state.log.rewrite() {
        return Err(CmdError::new("ERR Background append only file rewriting already in progress"));
    }
    cx.out.simple("Background append only file rewriting started");
    Ok(())
}

/// LASTSAVE
fn lastsave(cx: &mut Cx, _: Args) -> Result<(), CmdError> {
    cx.out.int(cx.state.last_save());
    Ok(())
}

/// The lines of INFO about snapshots.
pub(super) fn info(state: &State, text: &mut Vec<u8>) {
    let (snapshots, now_ms) = (&state.snapshots, unix_ms());
    let status = snapshots.status();
    let percent = |part: f64, whole: f64| format!("{:.2}", 100.0 * part / whole.max(1.0));
    let during = |figure: usize| if snapshots.is(Condition::Walking) { figure } else { 0 };
    line(text, "loading", u8::from(snapshots.is_loading()));
    line(text, "async_loading", 0);
    line(text, "current_cow_peak", during(status.peak_backlog));
    line(text, "current_cow_size", during(snapshots.backlog.load(Ordering::Relaxed)));
    line(text, "current_cow_size_age", 0);
    line(text, "current_fork_perc", percent(during(status.keys_saved) as f64, status.keys_total as f64));
    line(text, "current_save_keys_processed", during(status.keys_saved));
    line(text, "current_save_keys_total", during(status.keys_total));
    line(text, "rdb_changes_since_last_save", state.changes_since_save());
    line(text, "rdb_bgsave_in_progress", u8::from(status.is_in_progress()));
    line(text, "rdb_last_save_time", state.last_save());
    let has_failed = status.has_failed || snapshots.is(Condition::Failed);
    line(text, "rdb_last_bgsave_status", if has_failed { "err" } else { "ok" });
    line(text, "rdb_last_bgsave_time_sec", status.took_ms.map_or(-1, |took_ms| took_ms / 1000));
    line(
        text,
        "rdb_current_bgsave_time_sec",
        status.saving.map_or(-1, |(since_ms, _)| (now_ms - since_ms) / 1000),
    );
    line(text, "rdb_saves", status.saves);
    line(text, "rdb_last_cow_size", status.peak_backlog);
    let load = status.load;
    line(text, "rdb_last_load_keys_expired", load.expired);
    line(text, "rdb_last_load_keys_loaded", load.keys);
    line(text, "shoal_last_load_keys_evicted", load.evicted);
    let skipped = state.skipped.lock();
    line(text, "shoal_skipped_keys", skipped.keys());
    if skipped.keys() > 0 {
        line(text, "shoal_skipped_types", skipped.kinds());
    }
    drop(skipped);
    if snapshots.is_loading() {
        let (passed_s, left) =
            ((now_ms - load.since_ms).max(0) as u64 / 1000, load.total_bytes.saturating_sub(load.bytes));
        line(text, "loading_start_time", load.since_ms / 1000);
        line(text, "loading_total_bytes", load.total_bytes);
        line(text, "loading_rdb_used_mem", 0);
        line(text, "loading_loaded_bytes", load.bytes);
        line(text, "loading_loaded_perc", percent(load.bytes as f64, load.total_bytes as f64));
        line(
            text,
            "loading_eta_seconds",
            (passed_s * left).checked_div(load.bytes).map_or(1, |eta_s| eta_s.max(1)),
        );
    }
}
