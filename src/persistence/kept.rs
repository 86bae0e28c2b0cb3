//! The snapshots of a member of a cluster: `dbfilename`, and earlier ones with partitions that have moved away since.
//!
//! A new snapshot holds only what the node has now. If the old one has the last saved copy of another partition, it stays
//! as `dbfilename.kept-N`, until a node that holds the partition has saved it (`cluster/saved.rs`).
//!
//! Keeping the whole file costs only a hard link; carrying its partitions into the new one would mean reading it.
//!
//! Invariant: files are added and removed only with the turn to take a snapshot, or before the node serves.

use super::{aside, file, origin, start};
use crate::cluster::saved::{self, Copies, Survey};
use crate::ordered::ColdSort;
use crate::state::State;
use crate::state::keyspace::partition::PARTITIONS;
use crate::state::replication::restored::{self, Description};
use crate::store::rdb::file::{FileReader, Item};
use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, BufReader, ErrorKind};
use std::path::{Path, PathBuf};

/// The path of a kept file beside the snapshot at `path`, without its number.
fn kept_prefix(path: &Path) -> OsString {
    path.with_added_extension("kept-").into_os_string()
}

/// The kept files beside the snapshot at `path`, with their numbers, the oldest first.
fn paths(path: &Path) -> io::Result<Vec<(u64, PathBuf)>> {
    let prefix = kept_prefix(path);
    let mut paths = Vec::new();
    for entry in fs::read_dir(file::directory_of(path))? {
        let found = path.with_file_name(entry?.file_name());
        let digits = found.as_os_str().as_encoded_bytes().strip_prefix(prefix.as_encoded_bytes());
        let number = digits.and_then(|digits| str::from_utf8(digits).ok()?.parse().ok());
        paths.extend(number.map(|number| (number, found)));
    }
    paths.cold_sort();
    Ok(paths)
}

/// What the file at `path` says about its copies, if a member of `cluster` has written it.
fn description(path: &Path, cluster: u64) -> Result<Option<Description>, String> {
    let failed = |why: &dyn std::fmt::Display| format!("cannot load {}: {why}", path.display());
    let input = BufReader::new(File::open(path).map_err(|error| failed(&error))?);
    let mut reader = FileReader::open(input).map_err(|error| failed(&error))?;
    // The field precedes the libraries and the keys.
    while let Some(Item::Aux { name, value }) = reader.next_field().map_err(|error| failed(&error))? {
        if name == restored::FIELD {
            let description = Description::read(&value).map_err(|why| failed(&why))?;
            return Ok(Some(description).filter(|description| description.cluster == cluster));
        }
    }
    Ok(None)
}

fn copies_of(description: &Description) -> Copies {
    description.copies.iter().map(|copy| Some(copy.as_ref()?.0.into())).collect()
}

/// The copies that the file at `path` has for `cluster`; `None` if it is not the cluster's.
fn copies(state: &State, path: &Path, cluster: u64) -> Result<Option<Copies>, String> {
    Ok(match description(path, cluster)? {
        Some(description) => Some(copies_of(&description)),
        None => origin::is(state, path, cluster)?.then(|| vec![Some(Default::default()); PARTITIONS]),
    })
}

/// Finds out which snapshots of `cluster` this node has. Kept ones count only beside a later one: an operator who moves
/// that away wants the node to start empty.
pub(crate) fn scan(state: &State, cluster: u64) -> Result<(), String> {
    let (path, mut all) = (start::path(&state.config), Vec::new());
    let unreadable = |error| format!("cannot look for {}: {error}", path.display());
    if path.try_exists().map_err(unreadable)? {
        for path in paths(&path).map_err(unreadable)?.into_iter().map(|(_, path)| path).chain([path.clone()])
        {
            all.extend(copies(state, &path, cluster)?.map(|copies| (path, copies)));
        }
    }
    let newest = all.last().map(|(path, _)| description(path, cluster)).transpose()?.flatten();
    let mut files = state.snapshots.files.lock();
    (files.all, files.regions) = (all, newest.map_or(0, |newest| newest.regions));
    Ok(())
}

/// The cluster of this node, if it is a member.
pub(super) fn cluster_of(state: &State) -> Option<u64> {
    state.cluster.identity().map(|identity| identity.cluster).filter(|cluster| *cluster != 0)
}

/// Whether `copies` are on no other disk, and not in the `later` files of this node.
fn are_needed(state: &State, copies: &Copies, later: &Copies) -> bool {
    let unreplaced = copies.iter().zip(later).map(|(last, later)| last.filter(|_| last > later)).collect();
    !Survey::of(&state.cluster.map()).needed(state.cluster.me(), &unreplaced).is_empty()
}

/// [`file::replace`] for the snapshot, which keeps the old file if it is still needed. `described` is the new one's field
/// about its copies.
pub(super) fn replace(
    state: &State,
    path: &Path,
    described: Option<&[u8]>,
    write: impl FnOnce(&mut File) -> io::Result<()>,
) -> io::Result<()> {
    debug_assert!(state.snapshots.is_turn_taken(), "files change only with the turn to take a snapshot");
    let (Some(cluster), Some(new)) = (cluster_of(state), described) else {
        return super::own::replace(state, path, write);
    };
    let described = Description::read(new).expect("it has just been written");
    let new = copies_of(&described);
    let old = state.snapshots.files.lock().all.last().filter(|(old, _)| old == path).cloned();
    let mut kept = None;
    if let Some((_, old)) = old.filter(|(_, old)| are_needed(state, old, &new)) {
        let number = paths(path)?.last().map_or(1, |(number, _)| number + 1);
        let mut name = kept_prefix(path);
        name.push(number.to_string());
        match aside::snapshot(path, Path::new(&name)) {
            // The operator has removed it.
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            linked => {
                linked?;
                kept = Some((PathBuf::from(name), old));
            }
        }
    }
    let written = super::own::replace(state, path, write);
    // After an error, either file may have the name, or none.
    let copies = if written.is_ok() { Some(new) } else { copies(state, path, cluster).unwrap_or(None) };
    let mut saved = state.snapshots.files.lock();
    if written.is_ok() {
        saved.regions = described.regions;
    }
    let files = &mut saved.all;
    // After CONFIG SET dir or dbfilename, a start would not find the former files.
    files.retain(|(old, _)| {
        old != path && old.as_os_str().as_encoded_bytes().starts_with(kept_prefix(path).as_encoded_bytes())
    });
    files.extend(kept);
    files.extend(copies.map(|copies| (path.to_owned(), copies)));
    written
}

/// The first kept file that is no longer needed.
fn needless(state: &State) -> Option<PathBuf> {
    let all = Some(state.snapshots.files.lock()).filter(|files| files.all.len() > 1)?.all.clone();
    let later = |at: usize| saved::latest(all[at + 1..].iter().map(|(_, copies)| copies));
    (0..all.len() - 1).find(|at| !are_needed(state, &all[*at].1, &later(*at))).map(|at| all[at].0.clone())
}

/// Whether [`prune`] has anything to do.
pub(crate) fn can_prune(state: &State) -> bool {
    state.cluster.has_lease() && needless(state).is_some()
}

/// Removes the kept files that are no longer needed, unless a snapshot is being taken.
pub(crate) fn prune(state: &State) {
    let Some(_turn) = state.snapshots.try_turn() else { return };
    while let Some(path) = needless(state) {
        tracing::info!("{} is no longer needed, as its partitions are saved elsewhere", path.display());
        file::discard(&path);
        state.snapshots.files.lock().all.retain(|(other, _)| *other != path);
    }
}
