//! Finds out whether a node's `dir` is that of a member, also if the cluster's metadata in it is lost.
//!
//! A member's log and snapshot have only some partitions, and the others go on changing these. So a node that has lost its metadata
//! may join a cluster, which replaces its data. It neither serves alone nor founds a cluster.
//!
//! The data does not tell whose it is: a founder's files are older than its cluster, and a member's snapshot may be restored
//! elsewhere on purpose. The note of `persistence/origin.rs` does, as every member has one.

use crate::cluster::consensus::{self, Owner, StoreError};
use crate::cluster::metadata::Metadata;
use crate::config::{Config, id};
use crate::error::Error;
use crate::persistence::{aside, origin, start};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

/// The member that owns `dir` and its stored metadata, or `None` if the node starts as a new one.
pub(super) fn open(config: &Config, dir: &Path) -> Result<Option<(Owner, Metadata)>, Error> {
    let unusable = |error| match error {
        StoreError::File { path, source } => unreadable(path, source),
        error => Error::Failed(error.to_string()),
    };
    match consensus::owner(dir).map_err(unusable)? {
        // The node was stopped while it founded a cluster, which no other node knows yet.
        Some(Owner { cluster: 0, .. }) => undo_founding(config, dir).map_err(Error::Conflict)?,
        Some(owner) => return Ok(Some((owner, consensus::stored_metadata(dir).map_err(unusable)?))),
        None => begin_anew(config, &consensus::file_in(dir))?,
    }
    Ok(None)
}

/// Fails as [`open`] would for the metadata at `path`, but changes nothing. Returns the node's cluster.
pub(super) fn probe(config: &Config, path: &Path) -> Result<Option<u64>, Error> {
    let owner = if path.exists() { consensus::probe(path) } else { Ok(None) };
    match owner.map_err(|source| unreadable(path.into(), source))? {
        Some(owner) => Ok((owner.cluster != 0).then_some(owner.cluster)),
        None => check_new_node(config, path).map(|()| None),
    }
}

/// Fails if the node's data is that of a member.
pub(super) fn check_founder(config: &Config) -> Result<(), String> {
    if origin::note_path(config).exists() {
        return Err(format!("its dir has the data of another cluster's member. {}", remedies()));
    }
    Ok(())
}

/// Removes the files of a cluster that was never founded.
pub(super) fn undo_founding(config: &Config, dir: &Path) -> Result<(), String> {
    // If a crash left only the note, the node would pass for a member.
    origin::forget(config)?;
    consensus::erase(dir).map_err(|error| error.to_string())
}

/// Prepares the directory of a node whose metadata at `path` is missing or blank.
fn begin_anew(config: &Config, path: &Path) -> Result<(), Error> {
    check_new_node(config, path)?;
    if path.exists() {
        let kept = path.with_added_extension("damaged");
        tracing::warn!(
            "{} names no member: it is kept as {}, and this node starts as a new one",
            path.display(),
            kept.display()
        );
        aside::put_in_place(path, &kept).map_err(|source| Error::Write { path: kept, source })?;
    }
    if !start::has_files(config) {
        if origin::note_path(config).exists() {
            tracing::warn!(
                "this node has been a member of a cluster, but has neither metadata nor keys: it starts as a new one"
            );
        }
        origin::forget(config).map_err(Error::Conflict)?;
    }
    Ok(())
}

/// Fails if a member would serve alone, as its metadata at `path` is missing or blank.
fn check_new_node(config: &Config, path: &Path) -> Result<(), Error> {
    // Removing the metadata is how an operator takes a node without data out of its cluster.
    let is_wiped = || !path.exists() && !start::has_files(config);
    if !origin::note_path(config).exists() || !config.text(id::JOIN).is_empty() || is_wiped() {
        return Ok(());
    }
    let fault = if path.exists() { "empty or damaged" } else { "missing" };
    Err(Error::Conflict(format!(
        "{} is {fault}, but this node has been a member of a cluster. Alone, it would serve outdated keys and lack others. {}",
        path.display(),
        remedies()
    )))
}

fn unreadable(path: PathBuf, source: io::Error) -> Error {
    let source = match source.kind() {
        ErrorKind::ResourceBusy | ErrorKind::PermissionDenied => source,
        kind => io::Error::new(kind, format!("{source}. {}", remedies())),
    };
    Error::Read { path, source }
}

fn remedies() -> String {
    format!(
        "To return to the cluster, start without {0}, and name a running member in `join`. To make it a single node with the keys \
         of its files, start without {0} and {1}",
        consensus::FILE_NAME,
        origin::FILE_NAME
    )
}
