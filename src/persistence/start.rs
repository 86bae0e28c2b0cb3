//! The data with which a node starts: with `appendonly`, that of its log or of one of Redis; else that of its snapshot.

use super::load::{self, Source};
use super::log::{self, replay::Replay};
use crate::config::{Config, id};
use crate::engine::replay::Replayer;
use crate::state::State;
use crate::state::replication::restored::{self, Description};
use crate::state::snapshots::{Condition, has_rules};
use crate::state::stats::WorkerStats;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// How long after the start clients wait for a small file, instead of being told that it is being loaded.
const SMALL_FILE_TIMEOUT: Duration = Duration::from_millis(250);

/// The node's snapshot.
pub(super) fn path(config: &Config) -> PathBuf {
    config.path(id::DBFILENAME).expect("dbfilename cannot be empty")
}

/// Has clients refused until [`restore`] is done, if that has anything to do. This precedes the first client.
pub(crate) fn prepare(state: &State) {
    let logged = state.config.flag(id::APPENDONLY).then(|| log::size(&state.config));
    let path = path(&state.config);
    if logged.is_none() && log::size(&state.config) > 0 {
        tracing::warn!("dir holds an append-only log, which is not loaded, as appendonly is no");
    }
    if has_rules(&state.config)
        && let Err(error) = super::file::probe(&path)
    {
        tracing::warn!(
            "save is set, but {} cannot be written: {error}. A lone node does not stop on SIGTERM then, and writes \
             may get MISCONF once a snapshot is due. Choose another dir, or set save \"\"",
            path.display()
        );
    }
    match std::fs::metadata(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound && logged.is_none() => {}
        // A cache needs no directory, and may have been started in another user's.
        Err(error) if !state.keeps_data() => {
            tracing::warn!("cannot tell whether {} exists, and starts without it: {error}", path.display());
        }
        found => {
            state.snapshots.status().load.total_bytes =
                found.map_or(0, |found| found.len()) + logged.unwrap_or(0);
            state.snapshots.set(Condition::Loading, true);
        }
    }
}

/// Loads the data of a node that is a member of `cluster`, or of none, and opens the log. If it cannot, the node fails.
pub(crate) fn restore(state: &State, cluster: Option<u64>) {
    let loaded = if state.snapshots.is_loading() { load_newest(state, cluster) } else { Ok(false) };
    if cluster.is_some() && loaded == Ok(false) {
        tracing::warn!(
            "This node starts empty, as it has no snapshot and no log. What no other node has is lost"
        );
    }
    let advice = if state.config.flag(id::APPENDONLY) {
        "The file is unchanged; move it away, with all files of its log, to start without its data"
    } else {
        "The file is unchanged; move it away to start without its data"
    };
    let loaded = loaded.map(drop).map_err(|why| format!("{why}. {advice}"));
    match loaded.and_then(|()| log::open(state)) {
        Ok(()) => _ = state.snapshots.set(Condition::Loading, false),
        Err(_) if state.is_stopping() => {}
        Err(why) => state.fail(why),
    }
}

/// Returns whether there was anything to load.
fn load_newest(state: &State, cluster: Option<u64>) -> Result<bool, String> {
    let (is_logged, path) = (state.config.flag(id::APPENDONLY), path(&state.config));
    if is_logged && log::resume(state, cluster.is_some())? {
        return Ok(true);
    }
    let mut description = None;
    if !(is_logged && log::redis::load(state)?) {
        if is_logged && path.metadata().is_err_and(|error| error.kind() == ErrorKind::NotFound) {
            return Ok(false);
        }
        // The primary of a partition decides when its keys expire.
        let source = Source { keeps_expired: state.cluster.is_on(), ..Source::default() };
        load::file(state, &path, source, &mut |name, value| {
            if name == restored::FIELD {
                description = Some(Description::read(value)?);
            }
            Ok(())
        })?;
        if cluster.is_none() && state.cluster.is_on() {
            keep_aside(&path)?;
        }
    }
    let Some(cluster) = cluster else {
        if let Some(own) = description.as_ref().filter(|description| description.cluster == 0) {
            restore_debts(state, own)?;
        }
        if description.is_some_and(|description| description.copies.contains(&None)) {
            tracing::warn!(
                "{} is that of one node of a cluster, and holds only its partitions",
                path.display()
            );
        }
        return Ok(true);
    };
    // The numbers of another cluster's entries mean nothing here.
    let description = description.filter(|description| description.cluster == cluster);
    let mut replay = Replay::new(state);
    replay.describe(&description.unwrap_or_else(|| Description::of_all(state.keyspace.sharding())))?;
    replay.finish(Some(restored::Source::Snapshot)).map(|_| true)
}

/// Gives the partitions of a node outside any cluster the debts of warm mode, which are all that it has `described`.
fn restore_debts(state: &State, described: &Description) -> Result<(), &'static str> {
    let (mut replayer, stats) = (Replayer::new(state), WorkerStats::default());
    for (number, copy) in (0..=u8::MAX).zip(&described.copies) {
        let Some((_, effects)) = copy else { continue };
        let applied = replayer.apply(state, &stats, number, state.keyspace.enter(number), effects);
        applied.map_err(|_| "its field shoal-copies is damaged")?;
    }
    Ok(())
}

/// Gives the snapshot a second name: a node that joins a cluster drops its keys, and its next snapshot replaces the file.
fn keep_aside(path: &Path) -> Result<(), String> {
    let kept = path.with_added_extension("before-joining");
    if !kept.exists() {
        super::file::link_or_copy(path, &kept)
            .map_err(|error| format!("cannot keep {} as {}: {error}", path.display(), kept.display()))?;
        tracing::warn!(
            "if this node joins a cluster, it drops the keys of its snapshot; they stay in {}",
            kept.display()
        );
    }
    Ok(())
}

/// Lets a new client wait for the data, if there is little.
pub(crate) async fn await_little(state: &State) {
    let bytes = state.snapshots.status().load.total_bytes;
    if bytes < state.config.size(id::LOADING_PROCESS_EVENTS_INTERVAL_BYTES) as u64 {
        let left = SMALL_FILE_TIMEOUT.saturating_sub(state.started.elapsed());
        let _ = tokio::time::timeout(left, state.snapshots.loaded()).await;
    }
}
