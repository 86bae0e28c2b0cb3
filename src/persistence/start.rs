//! The data with which a node starts: that of the snapshot in its directory, if there is one.

use super::load::{self, Source};
use crate::config::{Config, id};
use crate::state::State;
use crate::state::snapshots::{Condition, has_rules};
use std::io::ErrorKind;
use std::path::PathBuf;
use std::time::Duration;

/// How long after the start clients wait for a small file, instead of being told that it is being loaded.
const SMALL_FILE_TIMEOUT: Duration = Duration::from_millis(250);

/// The node's snapshot.
pub(super) fn path(config: &Config) -> PathBuf {
    config.path(id::DBFILENAME).expect("dbfilename cannot be empty")
}

/// Has clients refused until [`restore`] is done, if that has anything to do. This precedes the first client.
pub(crate) fn prepare(state: &State) {
    let path = path(&state.config);
    match std::fs::metadata(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => {}
        // A cache needs no directory, and may have been started in another user's.
        Err(error) if !has_rules(&state.config) => {
            tracing::warn!("cannot tell whether {} exists, and starts without it: {error}", path.display());
        }
        found => {
            state.snapshots.status().load.total_bytes = found.map_or(0, |found| found.len());
            state.snapshots.set(Condition::Loading, true);
        }
    }
}

/// Loads the data. If it cannot, the node fails.
pub(crate) fn restore(state: &State) {
    if !state.snapshots.is_loading() {
        return;
    }
    // The primary of a partition decides when its keys expire.
    let source = Source { keeps_expired: state.cluster.is_on(), ..Source::default() };
    match load::file(state, &path(&state.config), source, &mut |_, _| Ok(())) {
        Ok(()) => _ = state.snapshots.set(Condition::Loading, false),
        Err(_) if state.is_stopping() => {}
        Err(why) => {
            state.fail(format!("{why}. The file is unchanged; move it away to start without its data"))
        }
    }
}

/// Lets a new client wait for the data, if there is little.
pub(crate) async fn await_little(state: &State) {
    let bytes = state.snapshots.status().load.total_bytes;
    if bytes < state.config.size(id::LOADING_PROCESS_EVENTS_INTERVAL_BYTES) as u64 {
        let left = SMALL_FILE_TIMEOUT.saturating_sub(state.started.elapsed());
        let _ = tokio::time::timeout(left, state.snapshots.loaded()).await;
    }
}
