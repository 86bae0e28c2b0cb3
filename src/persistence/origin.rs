//! Tells the snapshot with which a node has founded its cluster from a backup that was put into a member's `dir` later.
//!
//! Neither names the cluster. The first is the oldest saved copy of every partition. The second would be restored only in
//! part, wherever no other member has a file, so it is refused. A node notes which one it had when it became a member.
//!
//! The note also shows that the data in `dir` is a member's, if the cluster's metadata is lost (`membership/directory.rs`).
//!
//! Of new nodes that start together, the one with the latest data founds the cluster (`cluster/joining.rs`).

use super::log::{known, newest};
use super::{aside, file, start};
use crate::cluster::joining::Backup;
use crate::config::{Config, id};
use crate::state::State;
use crate::state::replication::restored::{self, Description};
use crate::store::rdb::file::{FileReader, Item};
use std::fs::{self, File};
use std::io::{BufReader, ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

pub(crate) const FILE_NAME: &str = "shoal-snapshot.origin";

pub(crate) fn note_path(config: &Config) -> PathBuf {
    Path::new(&*config.text(id::DIR)).join(FILE_NAME)
}

/// Identifies the file at `path`; 0 if there is none.
fn fingerprint(path: &Path) -> Result<u64, String> {
    known::contents_at(path).map_err(|error| format!("cannot read {}: {error}", path.display()))
}

/// The fingerprint that is noted for `cluster`, if one is.
fn noted(state: &State, cluster: u64) -> Result<Option<u64>, String> {
    let path = note_path(&state.config);
    match fs::read_to_string(&path) {
        Ok(text) => {
            let rest = text.trim_end().strip_prefix(&format!("{cluster:016x} "));
            Ok(rest.and_then(|rest| u64::from_str_radix(rest, 16).ok()))
        }
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(format!("cannot read {}: {error}", path.display())),
    }
}

/// The data that this node has loaded, while it has no cluster.
pub(crate) fn backup(state: &State) -> Backup {
    let (path, has_keys) = (start::path(&state.config), !state.keyspace.is_empty());
    match fingerprint(&path) {
        Ok(fingerprint @ 1..) => {
            let saved = newest::time_of_cut(&path).and_then(|time| time.duration_since(UNIX_EPOCH).ok());
            Backup { has_keys, saved_s: saved.map_or(1, |saved| saved.as_secs()), fingerprint }
        }
        // A log tells no time. It counts as older than any snapshot, which somebody may have put there to be restored.
        _ if has_keys => Backup { has_keys, saved_s: 0, fingerprint: fastrand::u64(..) },
        _ => Backup::default(),
    }
}

/// Logs that this node gives up its keys to join a cluster, unless the cluster was `founded_with` the same.
pub(crate) fn tell_of_dropped(state: &State, founded_with: Option<Backup>) {
    let own = backup(state);
    if !own.has_keys || founded_with == Some(own) {
        return;
    }
    let keys = state.keyspace.total_len();
    let kept = aside::before_joining(&start::path(&state.config));
    let advice = if kept.exists() {
        format!(
            "To add those of its snapshot, run: shoal restore --keep-existing {} HOST:PORT",
            kept.display()
        )
    } else if !state.keeps_data() {
        "It keeps no data on disk".into()
    } else {
        "They stay in the files of its append-only log: start a node without `join` that has these in its `appenddirname`".into()
    };
    tracing::error!(
        "this node drops its {keys} keys, as it joins a cluster as a new node. That loses nothing if they were copies of the cluster's. {advice}"
    );
}

/// Notes that this node becomes a member of `cluster`: with its snapshot if it `is_founder`, else with none.
pub(crate) fn note(state: &State, cluster: u64, is_founder: bool) -> Result<(), String> {
    let origin = if is_founder { fingerprint(&start::path(&state.config))? } else { 0 };
    write(&state.config, cluster, origin)
}

/// Marks the new `dir` of a running member, whose data goes there while its metadata stays behind.
pub(crate) fn note_move(state: &State) -> Result<(), String> {
    match state.cluster.identity().map(|identity| identity.cluster) {
        Some(cluster @ 1..) if !note_path(&state.config).exists() => write(&state.config, cluster, 0),
        _ => Ok(()),
    }
}

fn write(config: &Config, cluster: u64, origin: u64) -> Result<(), String> {
    let path = note_path(config);
    file::replace(&path, |file| writeln!(file, "{cluster:016x} {origin:016x}"))
        .map_err(|error| format!("cannot write {}: {error}", path.display()))
}

/// Removes the note of a node that is no member.
pub(crate) fn forget(config: &Config) -> Result<(), String> {
    let path = note_path(config);
    if !path.exists() {
        return Ok(());
    }
    fs::remove_file(&path)
        .and_then(|()| file::sync_directory(file::directory_of(&path)))
        .map_err(|error| format!("cannot remove {}: {error}", path.display()))
}

/// Whether a member of `cluster` has written the snapshot at `path`, or has founded the cluster with it.
pub(super) fn is_of_cluster(state: &State, path: &Path, cluster: u64) -> Result<bool, String> {
    Ok(written_in(path)? == Some(cluster) || noted(state, cluster)? == Some(fingerprint(path)?))
}

/// The cluster that the snapshot at `path` names.
fn written_in(path: &Path) -> Result<Option<u64>, String> {
    let failed = |why: &dyn std::fmt::Display| format!("cannot load {}: {why}", path.display());
    let input = BufReader::new(File::open(path).map_err(|error| failed(&error))?);
    let mut reader = FileReader::open(input).map_err(|error| failed(&error))?;
    // The field precedes the libraries and the keys.
    while let Some(Item::Aux { name, value }) = reader.next_field().map_err(|error| failed(&error))? {
        if name == restored::FIELD {
            return Ok(Some(Description::read(&value).map_err(|why| failed(&why))?.cluster));
        }
    }
    Ok(None)
}

/// Checks the snapshot of a member that starts. One that is not the cluster's gets another name, or the next snapshot would
/// replace it.
pub(super) fn check(state: &State, cluster: u64) -> Result<(), String> {
    let path = start::path(&state.config);
    if noted(state, cluster)?.is_none() {
        // Earlier versions have noted nothing, and have loaded any file.
        return note(state, cluster, true);
    }
    let found = fingerprint(&path)?;
    if found == 0 || is_of_cluster(state, &path, cluster)? {
        return Ok(());
    }
    if found == fingerprint(&aside::before_joining(&path))? {
        // The node has dropped these keys when it joined, and the file has that second name.
        file::discard(&path);
        return Ok(());
    }
    let names = (1..).map(|number| path.with_added_extension(format!("not-loaded-{number}")));
    let unloaded = names.into_iter().find(|name| !name.exists()).expect("numbers do not end");
    fs::rename(&path, &unloaded)
        .map_err(|error| format!("cannot rename {} to {}: {error}", path.display(), unloaded.display()))?;
    tracing::error!(
        "{} is not loaded, as this node is a member of a cluster that has not written it: only a part of its keys would \
         come back. It is now {1}. To restore it, run: shoal restore {1} HOST:PORT",
        path.display(),
        unloaded.display()
    );
    Ok(())
}
