//! The append-only log on disk: a *base*, which is a snapshot, and the records that were appended after its cut.
//!
//! [`writer`] takes the records from `state/log.rs`, and has a new base written when they have grown. [`format`] says how
//! they lie in a file, and [`directory`] which files count. At the start, [`replay`] applies them. A log of Redis is
//! loaded instead if there is no other ([`redis`]), and is left as it is.

mod directory;
pub mod format;
pub(super) mod known;
pub(super) mod newest;
pub(super) mod noting;
pub mod redis;
pub mod replay;
mod syncer;
pub(crate) mod writer;

use super::aside::Way;
use super::load::{self, Source};
use crate::config::{Config, id};
use crate::state::State;
use crate::state::log::item::Item;
use crate::state::replication::restored::{self, Description};
use crate::store::db::Db;
use crate::store::entry::Entry;
use directory::{Directory, Manifest};
use format::{Damage, Records};
use replay::Replay;
use std::fs::File;
use std::io::BufReader;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

const BUFFER_BYTES: usize = 256 << 10;
/// How often the log tells the progress of loading, and after how many records that is considered.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);
const PROGRESS_RECORDS: u64 = 1024;
/// How often a node that starts looks whether its first base is there.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// The size of all files that may have to be loaded, in bytes.
pub(super) fn size(config: &Config) -> u64 {
    Directory::of(config).size() + redis::plain_path(config).metadata().map_or(0, |found| found.len())
}

/// Loads the node's own log, and goes on with it. `is_member` tells whether the node has been let into a cluster.
pub(super) fn resume(state: &State, is_member: bool) -> Result<(), String> {
    let directory = Directory::of(&state.config);
    let unusable = |error| format!("cannot use {directory}: {error}");
    let _alone = directory.lock().map_err(unusable)?;
    if !directory.manifest_path().try_exists().map_err(unusable)? {
        tracing::warn!(
            "{} is missing, and is written for the files there",
            directory.manifest_path().display()
        );
        directory.write_manifest(directory.manifest()?).map_err(unusable)?;
    }
    *state.files.log.lock() = Some(directory.path.clone());
    read(state, is_member)
}

/// Keeps the node's own log as it is in another directory: a node that joins a cluster gives up its data.
pub(super) fn keep_before_joining(config: &Config) -> Result<(), String> {
    let directory = Directory::of(config);
    // The node goes on appending to the records.
    let kept = directory.lock().and_then(|_alone| directory.keep_aside("before-joining", Way::Copy));
    let kept =
        kept.map_err(|error| format!("cannot copy the log in {directory} to before-joining: {error}"))?;
    tracing::warn!(
        "if this node joins a cluster, it gives up the data of its log; that stays in {}",
        kept.display()
    );
    Ok(())
}

/// Loads the node's own log into empty partitions, which append to it from then on.
pub(super) fn read(state: &State, is_member: bool) -> Result<(), String> {
    let (directory, began) = (Directory::of(&state.config), Instant::now());
    let manifest = directory.read_manifest()?;
    let (base, mut description) = (directory.base_path(manifest.base), None);
    let mut replay = Replay::new(state);
    load::file(
        state,
        &base,
        Source { keeps_expired: true, is_base: true, ..Source::default() },
        &mut |name, value| {
            if name == restored::FIELD {
                state.keyspace.begin_with(description.insert(Description::read(value)?).sharding);
            }
            Ok(())
        },
    )?;
    let described =
        description.ok_or("it is not the base of a log of Shoal").and_then(|all| replay.describe(&all));
    described.map_err(|why| format!("cannot load {}: {why}", base.display()))?;
    for (path, is_last) in files_of_records(&directory, manifest) {
        replay_file(state, &mut replay, &path, is_last)
            .map_err(|why| format!("cannot load {}: {why}", path.display()))?;
    }
    let interrupted = replay.interrupted();
    let is_refiled = replay.finish(is_member.then_some(restored::Source::Log))?;
    must_fit(state).map_err(|why| format!("cannot load {directory}: {why}"))?;
    tracing::info!("DB loaded from append only file: {:.3} seconds", began.elapsed().as_secs_f64());
    state.log.set_on(true);
    // The sharding may have changed with a borrowed map, while the log was off.
    if state.cluster.borrowed.has_settings() {
        state.log.append(Item::Sharding(state.keyspace.unsharded().0));
    }
    replay::resume_logging(state, &interrupted);
    if is_refiled {
        state.log.start_over();
    }
    Ok(())
}

/// Reads the node's own log as [`read`] does, but applies nothing and changes no file.
pub(super) fn probe_files(state: &State) -> Result<(), String> {
    let directory = Directory::of(&state.config);
    let manifest = directory.manifest()?;
    // They are opened first, as a running node may remove them while the base is read.
    let listed = files_of_records(&directory, manifest);
    let opened = Vec::from_iter(listed.iter().map(|(path, _)| File::open(path)));
    load::probe_file(state, &directory.base_path(manifest.base))?;
    for ((path, is_last), file) in listed.into_iter().zip(opened) {
        file.map_err(|error| error.to_string())
            .and_then(|file| read_records(state, &file, &path, is_last, &mut replay::probe))
            .map_err(|why| format!("cannot load {}: {why}", path.display()))?;
    }
    Ok(())
}

/// The files of records of `manifest`, and for each whether no later one has records.
fn files_of_records(directory: &Directory, manifest: Manifest) -> Vec<(PathBuf, bool)> {
    let paths = Vec::from_iter(directory.paths(manifest).skip(1));
    // A file is listed before it is used.
    let is_unused = |path: &Path| path.metadata().is_ok_and(|found| found.len() <= format::HEAD.len() as u64);
    let last = paths.iter().rposition(|path| !is_unused(path)).unwrap_or(0);
    paths.into_iter().enumerate().map(|(at, path)| (path, at >= last)).collect()
}

/// Applies the records of a file, and cuts off a torn end if it `is_last`.
fn replay_file(state: &State, replay: &mut Replay, path: &Path, is_last: bool) -> Result<(), String> {
    let text = |error: std::io::Error| error.to_string();
    let file = File::options().read(true).write(true).open(path).map_err(text)?;
    if let Some(end) = read_records(state, &file, path, is_last, &mut |record| replay.record(record))? {
        file.set_len(end).map_err(text)?;
    }
    // What a killed process has written may not be synced, and later records will rely on it.
    file.sync_data().map_err(text)
}

/// Passes each record of `file` to `take`. Returns the offset of an end that is to be cut off.
fn read_records(
    state: &State,
    file: &File,
    path: &Path,
    is_last: bool,
    take: &mut dyn FnMut(&[u8]) -> Result<(), &'static str>,
) -> Result<Option<u64>, String> {
    let len = file.metadata().map_err(|error| error.to_string())?.len();
    let mut records = Records::open(BufReader::with_capacity(BUFFER_BYTES, file), len)?;
    let mut progress = Progress::new(state, path, len);
    let (offset, damage) = loop {
        let offset = records.offset();
        match records.read() {
            Ok(Some(record)) => take(record).map_err(|why| format!("at offset {offset}: {why}"))?,
            Ok(None) => return Ok(None),
            Err(damage) => break (offset, damage),
        }
        progress.note(offset)?;
    };
    may_cut(&state.config, path, &damage, offset..len, is_last).map(|()| Some(offset))
}

/// Decides whether a file is loaded without the bytes at `rest`, which begin with `damage`, and warns if so.
fn may_cut(
    config: &Config,
    path: &Path,
    damage: &Damage,
    rest: std::ops::Range<u64>,
    is_last: bool,
) -> Result<(), String> {
    let (offset, bytes) = (rest.start, rest.end - rest.start);
    let remedy = match damage {
        Damage::Unreadable(_) => Some(String::new()),
        _ if !is_last => Some(", and later files build on it".into()),
        Damage::Torn(_) if config.flag(id::AOF_LOAD_TRUNCATED) => None,
        _ if bytes <= config.size(id::AOF_LOAD_CORRUPT_TAIL_MAX_SIZE) as u64 => None,
        Damage::Torn(_) => Some("; aof-load-truncated yes loads what precedes it".into()),
        Damage::Corrupt(_) => {
            Some(format!("; aof-load-corrupt-tail-max-size {bytes} gives up all from there on"))
        }
    };
    if let Some(remedy) = remedy {
        return Err(format!("at offset {offset}: {damage}{remedy}"));
    }
    tracing::warn!(
        "{} is truncated at offset {offset}: {damage}. The last {bytes} bytes are left out",
        path.display()
    );
    Ok(())
}

/// Refuses data that exceeds `maxmemory` by far and cannot be evicted. A node that was full must be able to start.
fn must_fit(state: &State) -> Result<(), String> {
    let (limit, mut bytes) = (state.config.size(id::MAXMEMORY), 0);
    if limit > 0 && state.config.choice(id::MAXMEMORY_POLICY) == "noeviction" {
        // Every key is weighed: one large value in a sample would stand for many.
        let weigh = |db: &Db| db.table_bytes() + db.iter().map(Entry::weight).sum::<usize>();
        state.keyspace.each(|_, partition| bytes += partition.dbs.iter().map(weigh).sum::<usize>());
    }
    if bytes > limit + limit / 2 {
        return Err(format!(
            "the keys take more than maxmemory, {limit} bytes, and maxmemory-policy noeviction does not evict them: {}",
            load::ROOM_ADVICE
        ));
    }
    Ok(())
}

/// Lets the writer begin. If the node wants a log, waits until the files hold the data that the node starts with.
pub(super) fn open(state: &State) -> Result<(), String> {
    state.log.open();
    while state.wants_log() && state.snapshots.is_loading() && !state.log.is_complete() {
        if let Some(why) = &state.log.status.lock().failure {
            return Err(format!(
                "cannot write the append-only log in {}: {why}",
                Directory::of(&state.config)
            ));
        }
        if state.is_stopping() {
            return Err("the node stops".into());
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

/// Checks that the log can be turned on.
pub(crate) fn prepare_directory(config: &Config) -> std::io::Result<()> {
    Directory::of(config).create()
}

/// Checks that the log could be written, without taking it from a node that runs.
pub(super) fn probe(config: &Config) -> Result<(), String> {
    let directory = Directory::of(config);
    let probe = || {
        if directory.path.symlink_metadata().is_err() {
            // A file beside the missing directory shows that this could be made, and that the names are not too long.
            let manifest = directory.manifest_path();
            return super::file::probe(
                &directory.path.with_file_name(manifest.file_name().unwrap_or_default()),
            );
        }
        super::file::probe(&directory.manifest_path())?;
        let last = directory.files()?.into_iter().map(|(number, _)| number).max();
        super::file::probe_writing(&directory.records_path(last.unwrap_or(0)))
    };
    probe().map_err(|error| format!("cannot write the append-only log in {directory}: {error}"))
}

/// Whether a log that is on has to follow a change of `dir`. It is an error if it cannot.
pub(crate) fn prepare_move(state: &State) -> std::io::Result<bool> {
    let directory = Directory::of(&state.config);
    if !state.log.is_on() || state.files.log.lock().as_ref() == Some(&directory.path) {
        return Ok(false);
    }
    directory.create().and_then(|()| directory.lock()).map(|_| true)
}

/// Tells INFO and the log how far a file has been loaded.
struct Progress<'a> {
    state: &'a State,
    path: &'a Path,
    len: u64,
    count: u64,
    told: Instant,
}

impl<'a> Progress<'a> {
    fn new(state: &'a State, path: &'a Path, len: u64) -> Progress<'a> {
        let load = &mut state.snapshots.status().load;
        (load.total_bytes, load.bytes) = (len, 0);
        Progress { state, path, len, count: 0, told: Instant::now() }
    }

    /// Notes a record or a command at `offset`. It is an error if the node stops.
    fn note(&mut self, offset: u64) -> Result<(), String> {
        let delay_us = self.state.config.size(id::KEY_LOAD_DELAY);
        if delay_us > 0 {
            std::thread::sleep(Duration::from_micros(delay_us as u64));
        }
        self.count += 1;
        if delay_us == 0 && !self.count.is_multiple_of(PROGRESS_RECORDS) {
            return Ok(());
        }
        crate::memory::report();
        self.state.snapshots.status().load.bytes = offset;
        if self.told.elapsed() >= PROGRESS_INTERVAL {
            tracing::info!(
                "loading {}: {} %, {offset} bytes",
                self.path.display(),
                offset * 100 / self.len.max(1)
            );
            self.told = Instant::now();
        }
        if self.state.is_stopping() { Err("the node stops".into()) } else { Ok(()) }
    }
}
