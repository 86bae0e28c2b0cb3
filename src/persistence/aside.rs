//! Keeps files under a second name before a node gives up their data.
//!
//! Invariants: the name appears only once the copy is whole and synced. It always stands for the latest copy; what had it
//! before gets a number at its end, and is never removed.

use super::file;
use crate::os;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader};
use std::path::{Path, PathBuf};

/// How a file gets into the copy.
#[derive(Clone, Copy)]
pub(super) enum Way {
    /// By a hard link if possible, as the file never changes in place.
    Link,
    Copy,
}

/// Keeps the node's snapshot at `path`, if there is one: a node that joins a cluster drops its keys, and its next snapshot
/// replaces the file.
pub(crate) fn snapshot_before_joining(path: &Path) -> Result<(), String> {
    let kept = before_joining(path);
    if snapshot_once(path, &kept)? {
        tracing::warn!(
            "if this node joins a cluster, it drops the keys of its snapshot; they stay in {}",
            kept.display()
        );
    }
    Ok(())
}

/// Keeps the snapshot at `path`, of which the node has left out a part. A failure is only logged: where no link can be made, a
/// snapshot cannot be written either.
pub(super) fn original_snapshot(path: &Path) {
    let kept = path.with_added_extension("original");
    match snapshot_once(path, &kept) {
        Ok(_) => tracing::warn!("what is left out of {} stays in {}", path.display(), kept.display()),
        Err(why) => tracing::warn!("{why}; copy it elsewhere before the node saves"),
    }
}

/// Keeps the snapshot at `path` as `kept`, unless that has been done. Returns whether there is one.
fn snapshot_once(path: &Path, kept: &Path) -> Result<bool, String> {
    let keep = || {
        if !path.try_exists()? {
            return Ok(false);
        }
        if !is_same(path, kept)? {
            snapshot(path, kept)?;
        }
        io::Result::Ok(true)
    };
    keep().map_err(|error| format!("cannot keep {} as {}: {error}", path.display(), kept.display()))
}

/// Where the snapshot at `path` is kept before the node joins a cluster.
pub(super) fn before_joining(path: &Path) -> PathBuf {
    path.with_added_extension("before-joining")
}

/// Keeps the snapshot at `path` as `kept`.
pub(super) fn snapshot(path: &Path, kept: &Path) -> io::Result<()> {
    let unfinished = unfinished(kept);
    file::remove_if_there(&unfinished)?;
    duplicate(path, &unfinished, Way::Link).inspect_err(|_| file::discard(&unfinished))?;
    put_in_place(&unfinished, kept)
}

/// Keeps `files` in the directory `kept`.
pub(super) fn files(files: &[(PathBuf, Way)], kept: &Path) -> io::Result<()> {
    let within = |directory: &Path, path: &Path| directory.join(path.file_name().unwrap_or_default());
    let mut is_kept = kept.is_dir();
    for (path, _) in files {
        is_kept = is_kept && is_same(path, &within(kept, path))?;
    }
    if is_kept {
        return Ok(());
    }
    let unfinished = unfinished(kept);
    if unfinished.try_exists()? {
        fs::remove_dir_all(&unfinished)?;
    }
    fs::create_dir(&unfinished)?;
    let filled = files.iter().try_for_each(|(path, way)| duplicate(path, &within(&unfinished, path), *way));
    // Half a copy would only keep the disk full.
    filled
        .and_then(|()| file::sync_directory(&unfinished))
        .inspect_err(|_| drop(fs::remove_dir_all(&unfinished)))?;
    put_in_place(&unfinished, kept)
}

/// The name of the copy `kept` while it is made.
fn unfinished(kept: &Path) -> PathBuf {
    kept.with_added_extension("unfinished")
}

fn duplicate(path: &Path, second: &Path, way: Way) -> io::Result<()> {
    match way {
        Way::Link => file::link_or_copy(path, second),
        Way::Copy => fs::copy(path, second).and_then(|_| os::sync_path(second)),
    }
}

/// Renames a file or directory to `kept`.
pub(crate) fn put_in_place(unfinished: &Path, kept: &Path) -> io::Result<()> {
    if kept.try_exists()? {
        let mut number = 1;
        while kept.with_added_extension(number.to_string()).try_exists()? {
            number += 1;
        }
        fs::rename(kept, kept.with_added_extension(number.to_string()))?;
    }
    fs::rename(unfinished, kept)?;
    file::sync_directory(file::directory_of(kept))
}

/// Whether `copy` exists and has the contents of `path`.
fn is_same(path: &Path, copy: &Path) -> io::Result<bool> {
    if !copy.is_file() {
        return Ok(false);
    }
    let (ours, theirs) = (path.metadata()?, copy.metadata()?);
    if ours.len() != theirs.len() || os::file_id(path)? == os::file_id(copy)? {
        return Ok(ours.len() == theirs.len());
    }
    let (mut ours, mut theirs) = (BufReader::new(File::open(path)?), BufReader::new(File::open(copy)?));
    loop {
        let (left, right) = (ours.fill_buf()?, theirs.fill_buf()?);
        let len = left.len().min(right.len());
        if len == 0 || left[..len] != right[..len] {
            return Ok(left.is_empty() && right.is_empty());
        }
        ours.consume(len);
        theirs.consume(len);
    }
}
