//! The lines of INFO persistence about the append-only log.

use super::line;
use crate::command::cluster::disks;
use crate::state::State;
use std::time::Duration;

pub(super) fn write(state: &State, text: &mut Vec<u8>) {
    let (status, is_on) = (state.log.status.lock().clone(), disks::has_log(state));
    let seconds = |time: Option<Duration>| time.map_or(-1, |time| time.as_secs() as i64);
    let outcome = |is_ok| if is_ok { "ok" } else { "err" };
    line(text, "aof_enabled", u8::from(is_on));
    // A client that has asked for a rewrite, or has turned the log on, waits for this to be 0.
    let is_rewriting = status.rewriting_since.is_some()
        || status.is_scheduled
        || disks::logs_to_come(state, disks::is_log_ordered(state)) > 0;
    line(text, "aof_rewrite_in_progress", u8::from(is_rewriting));
    line(text, "aof_rewrite_scheduled", 0);
    line(text, "aof_last_rewrite_time_sec", seconds(status.last_rewrite));
    line(text, "aof_current_rewrite_time_sec", seconds(status.rewriting_since.map(|since| since.elapsed())));
    line(text, "aof_last_bgrewrite_status", outcome(status.failed_rewrites == 0));
    line(text, "aof_rewrites", status.rewrites);
    line(text, "aof_rewrites_consecutive_failures", status.failed_rewrites);
    line(text, "aof_last_write_status", outcome(status.failure.is_none()));
    if is_on {
        line(text, "aof_current_size", status.size);
        line(text, "aof_base_size", status.base_size);
        line(text, "aof_pending_rewrite", 0);
        line(text, "aof_buffer_length", state.log.backlog());
        line(text, "aof_pending_bio_fsync", 0);
        line(text, "aof_delayed_fsync", status.delayed_syncs);
    }
}
