//! Decides whether a node starts from a log or from its snapshot, and says so whenever it passes one of them over.
//!
//! The newer one wins, whatever `appendonly` says. The node's own log [knows](super::known) which that is. For a log of Redis
//! or of an earlier version there are only the times, and the log wins unless they prove it older.

use super::directory::Directory;
use super::{known, redis};
use crate::config::{Config, id};
use crate::ordered::ColdSort;
use crate::persistence::start;
use crate::store::rdb::file::{FileReader, Item};
use std::fs::File;
use std::io::{self, BufReader};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

/// How far the time of a file may lag behind the clock.
const FILE_TIME_LAG: Duration = Duration::from_millis(50);

/// What a node starts from.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::persistence) enum Newest {
    OwnLog,
    /// The log of Redis if there is one, else the snapshot.
    RedisLog,
    Snapshot,
}

/// How a log compares with the snapshot.
enum Standing {
    Ahead,
    Behind,
    /// The snapshot was put there from elsewhere.
    Unrelated,
    /// The log has no record of snapshots of this name.
    Untold,
}

/// Whether there is a log that a node may start from, which `is_logged` from now on or not.
pub(in crate::persistence) fn may_be_log(config: &Config, is_logged: bool) -> bool {
    // A node without any persistence leaves the files of others alone.
    is_logged
        || (config.wants_snapshots(false) || start::path(config).exists())
            && known::path(&Directory::of(config)).exists()
}

/// Chooses for a node that `is_member` of a cluster or not. It is an error if only the operator can.
pub(in crate::persistence) fn choose(config: &Config, is_member: bool) -> Result<Newest, String> {
    decide(config, is_member, |directory| directory.lock().is_ok())
}

/// What [`choose`] will say once the running node has stopped. This takes no lock.
pub(in crate::persistence) fn foresee(config: &Config, is_member: bool) -> Result<Newest, String> {
    decide(config, is_member, |_| true)
}

fn decide(config: &Config, is_member: bool, is_free: fn(&Directory) -> bool) -> Result<Newest, String> {
    let (directory, path) = (Directory::of(config), start::path(config));
    let (is_logged, snapshot) = (config.wants_log(start::is_clustered(config, is_member)), path.display());
    let failed =
        |error| format!("cannot tell whether {snapshot} or the log in {directory} is newer: {error}");
    if !may_be_log(config, is_logged) || !directory.has_log().map_err(failed)? {
        // Redis loads its own log only with `appendonly`.
        return if config.flag(id::APPENDONLY) {
            beside_redis(&directory, config).map_err(failed)
        } else {
            Ok(Newest::Snapshot)
        };
    }
    let standing = match compare(&directory, &path)? {
        Standing::Untold if is_logged && is_later(&path, &own_files(&directory)?).map_err(failed)? => {
            Standing::Behind
        }
        standing => standing,
    };
    let newest = match standing {
        Standing::Behind => {
            tracing::warn!("{snapshot} is loaded, as it is newer than the append-only log in {directory}");
            return Ok(Newest::Snapshot);
        }
        // Another node may share the directory, and be writing the log.
        Standing::Ahead if !is_logged && is_free(&directory) => {
            tracing::warn!(
                "appendonly is no, but the append-only log in {directory} is loaded, as {snapshot} lacks its latest \
                 changes or is missing. To start without the log, move that directory away"
            );
            return Ok(Newest::OwnLog);
        }
        _ if !is_logged => {
            warn_of_unloaded_log();
            return Ok(Newest::Snapshot);
        }
        Standing::Unrelated if !is_member => {
            return Err(format!(
                "{snapshot} was not saved beside the append-only log in {directory}, and only one of them can be loaded. \
                 To restore the snapshot, move that directory away. To go on with the log, move the snapshot away; \
                 `shoal restore FILE HOST:PORT` adds its keys to the running node"
            ));
        }
        _ => Newest::OwnLog,
    };
    if path.exists() {
        if let Standing::Ahead = standing {
            tracing::info!("{snapshot} is not loaded, as the append-only log is newer");
        } else {
            warn_of_unloaded_snapshot(&path, &directory.path);
        }
    }
    Ok(newest)
}

pub(in crate::persistence) fn warn_of_unloaded_log() {
    tracing::warn!("dir holds an append-only log, which is not loaded, as appendonly is no");
}

fn warn_of_unloaded_snapshot(snapshot: &Path, log: &Path) {
    tracing::warn!(
        "{} is not loaded, as nothing shows that it is newer than the append-only log {}. If it is a backup, move the \
         log away and start again, or use `shoal restore FILE HOST:PORT`",
        snapshot.display(),
        log.display()
    );
}

fn compare(directory: &Directory, snapshot: &Path) -> Result<Standing, String> {
    let mut lines = known::read(directory).map_err(|error| format!("cannot use {directory}: {error}"))?;
    lines.retain(|line| line.name == known::name_of(snapshot));
    if lines.is_empty() {
        return Ok(Standing::Untold);
    }
    let contents = known::contents_at(snapshot)
        .map_err(|error| format!("cannot load {}: {error}", snapshot.display()))?;
    Ok(match lines.iter().rfind(|line| line.contents == contents) {
        _ if contents == 0 => Standing::Ahead,
        None => Standing::Unrelated,
        Some(line) if directory.reach(directory.manifest()?) > line.passed_at => Standing::Ahead,
        Some(_) => Standing::Behind,
    })
}

/// The base of the node's own log, and its files of records.
fn own_files(directory: &Directory) -> Result<Vec<PathBuf>, String> {
    Ok(directory.paths(directory.manifest()?).collect())
}

/// Chooses for a node with `appendonly` that has no log of its own.
fn beside_redis(directory: &Directory, config: &Config) -> io::Result<Newest> {
    let (snapshot, plain) = (start::path(config), redis::plain_path(config));
    let mut files = directory.files_of_redis()?;
    files.cold_sort();
    let log = if files.is_empty() { &plain } else { &directory.path };
    if files.is_empty() && plain.try_exists()? {
        files.push(plain.clone());
    }
    if files.is_empty() || !snapshot.try_exists()? {
        return Ok(Newest::RedisLog);
    }
    if is_later(&snapshot, &files)? {
        tracing::warn!(
            "{} is loaded, as it was saved after the last change of the append-only log {}",
            snapshot.display(),
            log.display()
        );
        return Ok(Newest::Snapshot);
    }
    warn_of_unloaded_snapshot(&snapshot, log);
    Ok(Newest::RedisLog)
}

/// Whether `snapshot` was cut after the last write to the `files` of a log, of which the first may be a snapshot, too. It
/// has the same data then, or newer data.
fn is_later(snapshot: &Path, files: &[PathBuf]) -> io::Result<bool> {
    let Some(cut) = time_of_cut(snapshot) else { return Ok(false) };
    let mut written = SystemTime::UNIX_EPOCH;
    for path in files {
        written = written.max(path.metadata()?.modified()? + FILE_TIME_LAG);
    }
    // Archives and images may give all files some early time.
    let earliest = files.first().and_then(|base| time_of_cut(base));
    let is_credible = written > earliest.unwrap_or(SystemTime::UNIX_EPOCH + Duration::from_secs(86_400));
    Ok(is_credible && cut > written)
}

/// The time that an RDB file gives for itself, rounded down to seconds. Whatever is wrong with it shows when it is loaded.
pub(in crate::persistence) fn time_of_cut(path: &Path) -> Option<SystemTime> {
    let mut reader = FileReader::open(BufReader::new(File::open(path).ok()?)).ok()?;
    while let Item::Aux { name, value } = reader.next_field().ok()?? {
        if name == b"ctime" {
            let seconds = std::str::from_utf8(&value).ok()?.parse().ok()?;
            return SystemTime::UNIX_EPOCH.checked_add(Duration::from_secs(seconds));
        }
    }
    None
}
