//! The data with which a node starts: that of its log, of one of Redis, or of its snapshot, whichever is [newest].

use super::load::{self, Source};
use super::log::newest::{self, Newest};
use super::log::{self, replay::Replay};
use super::{aside, complete, kept, origin};
use crate::config::{Config, id};
use crate::engine::replay::Replayer;
use crate::state::State;
use crate::state::replication::restored::{self, Description};
use crate::state::snapshots::Condition;
use crate::state::stats::WorkerStats;
use std::io::ErrorKind;
use std::path::PathBuf;
use std::time::Duration;

/// How long after the start clients wait for a small file, instead of being told that it is being loaded.
const SMALL_FILE_TIMEOUT: Duration = Duration::from_millis(250);
/// How often a check reads files that a running node keeps changing.
const MAX_PROBES: usize = 5;

/// The node's snapshot.
pub(crate) fn path(config: &Config) -> PathBuf {
    config.path(id::DBFILENAME).expect("dbfilename cannot be empty")
}

/// Whether `dir` has a snapshot or a log.
pub(crate) fn has_files(config: &Config) -> bool {
    path(config).exists() || log::size(config) > 0
}

/// Whether a node `is_member` of a cluster already, or is about to join one.
pub(super) fn is_clustered(config: &Config, is_member: bool) -> bool {
    is_member || !config.text(id::JOIN).is_empty()
}

/// Has clients refused until [`restore`] is done, if that has anything to do. This precedes the first client.
pub(crate) fn prepare(state: &State) {
    if state.cluster.is_gateway() {
        return;
    }
    let logged = newest::may_be_log(&state.config, state.wants_log()).then(|| log::size(&state.config));
    let path = path(&state.config);
    if logged.is_none() && log::size(&state.config) > 0 {
        newest::warn_of_unloaded_log();
    }
    if let Some(warning) = unsavable(&state.config).filter(|_| !state.cluster.is_on()) {
        tracing::warn!("{warning}");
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

/// The warning for a lone node that could not save the snapshots that it is to. A member does not start without its log.
fn unsavable(config: &Config) -> Option<String> {
    let path = config.wants_snapshots(false).then(|| path(config))?;
    let error = super::file::probe(&path).err()?;
    Some(format!(
        "{} cannot be written: {error}. This node cannot keep its data: writes get MISCONF once a snapshot is due, and \
         SIGTERM does not stop it. Choose another dir, or set save \"\" for a cache that keeps nothing",
        path.display()
    ))
}

/// Checks what [`restore`] needs, short of loading the data: a node that runs may leave no memory for that. Returns lines of remarks.
pub(crate) fn probe(state: &State, cluster: Option<u64>) -> Result<String, String> {
    let config = &state.config;
    if config.flag(id::GATEWAY) {
        return Ok(String::new());
    }
    if config.wants_log(is_clustered(config, cluster.is_some())) {
        log::probe(config)?;
    }
    let warning = unsavable(config).filter(|_| !is_clustered(config, cluster.is_some()));
    let remarks = warning.map_or(String::new(), |warning| format!("Warning: {warning}\n"));
    // A running node may be within a write, or replace a file. Only damage gives the same error twice.
    let mut failure = String::new();
    for _ in 0..MAX_PROBES {
        match probe_newest(state, cluster) {
            Ok(false) => return Ok(remarks),
            Ok(true) => {
                return Ok(remarks
                    + "The data in dir was read, but not loaded: it must also fit maxmemory and databases.\n");
            }
            // The remedy after the semicolon may name a size, which grows with the log.
            Err(why) if why.split(';').next() == failure.split(';').next() => return Err(why),
            Err(why) => failure = why,
        }
    }
    Err(format!("{failure}. The files keep changing while they are read: try again"))
}

/// Reads the files that [`load_newest`] would load. Returns whether there are any.
fn probe_newest(state: &State, cluster: Option<u64>) -> Result<bool, String> {
    match newest::foresee(&state.config, cluster.is_some())? {
        Newest::OwnLog => return log::probe_files(state).map(|()| true),
        Newest::RedisLog if log::redis::probe(state)? => return Ok(true),
        _ => {}
    }
    let path = path(&state.config);
    if !path.try_exists().unwrap_or(state.keeps_data()) {
        return Ok(false);
    }
    let earlier = cluster.map_or(Ok(Vec::new()), |cluster| kept::of_cluster(state, cluster, &path))?;
    earlier.iter().chain([&path]).try_for_each(|path| load::probe_file(state, path)).map(|()| true)
}

/// Loads the data of a node that is a member of `cluster`, or of none, and opens the log. If it cannot, the node fails.
pub(crate) fn restore(state: &State, cluster: Option<u64>) {
    if state.cluster.is_gateway() {
        return;
    }
    let load = |()| if state.snapshots.is_loading() { load_newest(state, cluster) } else { Ok(false) };
    let checked = cluster.map_or(Ok(()), |cluster| origin::check(state, cluster));
    let loaded =
        checked.map_err(|why| format!("{why}. Move the file away to start without it")).and_then(load);
    if cluster.is_some() && loaded == Ok(false) {
        tracing::warn!(
            "This node starts empty, as it has no snapshot and no log. What no other node has is lost"
        );
    }
    let resume = |_| if state.cluster.is_on() { Ok(()) } else { state.resume_warm_mode() };
    match loaded.and_then(resume).and_then(|()| complete::forget(state)).and_then(|()| log::open(state)) {
        Ok(()) => _ = state.snapshots.set(Condition::Loading, false),
        Err(_) if state.is_stopping() => {}
        Err(why) => state.fail(why),
    }
}

/// Returns whether there was anything to load.
fn load_newest(state: &State, cluster: Option<u64>) -> Result<bool, String> {
    let newest = newest::choose(&state.config, cluster.is_some())?;
    if cluster.is_none() && state.cluster.is_on() {
        let kept = aside::snapshot_before_joining(&path(&state.config)).and_then(|()| {
            if newest == Newest::OwnLog { log::keep_before_joining(&state.config) } else { Ok(()) }
        });
        kept.map_err(|why| {
            format!(
                "{why}. This node does not join a cluster, as that would drop its data. Make room, or move the files away"
            )
        })?;
    }
    load_from(state, newest, cluster).map_err(|why| {
        let others = if newest == Newest::Snapshot { "" } else { ", with all files of its log," };
        format!("{why}. The file is unchanged; move it away{others} to start without its data")
    })
}

fn load_from(state: &State, newest: Newest, cluster: Option<u64>) -> Result<bool, String> {
    if newest == Newest::OwnLog {
        return log::resume(state, cluster.is_some()).map(|()| true);
    }
    let (path, mut description) = (path(&state.config), None);
    if !(newest == Newest::RedisLog && log::redis::load(state)?) {
        if path.metadata().is_err_and(|error| error.kind() == ErrorKind::NotFound) {
            return Ok(false);
        }
        // The primary of a partition decides when its keys expire.
        let source = Source { keeps_expired: state.cluster.is_on(), cluster, ..Source::default() };
        load::file(state, &path, source, &mut |name, value| {
            if name == restored::FIELD {
                let described = description.insert(Description::read(value)?);
                // The node's own configuration may name other caches than the cluster has.
                if Some(described.cluster) == cluster {
                    state.keyspace.begin_with(described.sharding);
                }
            }
            Ok(())
        })?;
    }
    let Some(cluster) = cluster else {
        if let Some(own) = description.as_ref().filter(|description| description.cluster == 0) {
            restore_warm_notes(state, own)?;
            state.withhold_pending_writes();
        }
        if !complete::is_noted(state) {
            state.suspect_keys();
        }
        if description.is_some_and(|description| description.copies.contains(&None)) {
            tracing::warn!(
                "{0} is that of one node of a cluster, and holds only its partitions. `shoal restore` takes the files \
                 of all members together",
                path.display()
            );
        }
        return Ok(true);
    };
    // The numbers of another cluster's entries mean nothing here.
    let description = description.filter(|description| description.cluster == cluster);
    let mut replay = Replay::new(state);
    let filed_by = state.cluster.borrowed.filed_by().unwrap_or_else(|| state.keyspace.unsharded());
    replay.describe(&description.unwrap_or_else(|| Description::of_all(filed_by)))?;
    replay.finish(Some(restored::Source::Snapshot))?;
    state.withhold_pending_writes();
    kept::load(state, cluster, &path).map(|()| true)
}

/// Gives the partitions of a node outside any cluster the pending writes of warm mode, which are all that it has `described`.
fn restore_warm_notes(state: &State, described: &Description) -> Result<(), &'static str> {
    let (mut replayer, stats) = (Replayer::new(state), WorkerStats::default());
    for (number, copy) in (0..=u8::MAX).zip(&described.copies) {
        let Some((_, effects)) = copy else { continue };
        let applied = replayer.apply(state, &stats, number, state.keyspace.enter(number), effects);
        applied.map_err(|_| "its field shoal-copies is damaged")?;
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
