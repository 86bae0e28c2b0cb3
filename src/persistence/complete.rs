//! Tells the snapshot with which a lone node in warm mode has stopped from one that later writes may have followed.
//!
//! Only the first is sure to be as new as the upstream servers. The snapshot cannot say so itself, as the next process may
//! crash before it saves. So a file beside it does, which that process removes before it serves.

use super::log::known;
use super::{file, start};
use crate::state::State;
use std::fs;
use std::io::{self, Write};
use std::path::PathBuf;

fn note_path(state: &State) -> PathBuf {
    start::path(&state.config).with_added_extension("complete")
}

fn fingerprint(state: &State) -> io::Result<String> {
    Ok(format!("{:016x}\n", known::contents_at(&start::path(&state.config))?))
}

/// Notes that no write follows the snapshot that has just been saved.
pub(super) fn note(state: &State) {
    if state.cluster.is_on() || !state.warm.is_on() {
        return;
    }
    let path = note_path(state);
    let written =
        fingerprint(state).and_then(|text| file::replace(&path, |file| file.write_all(text.as_bytes())));
    if let Err(error) = written {
        tracing::warn!(
            "cannot write {}, so the next start will be like one after a crash: {error}",
            path.display()
        );
    }
}

/// Whether no write has followed the node's snapshot.
pub(super) fn is_noted(state: &State) -> bool {
    fs::read_to_string(note_path(state)).is_ok_and(|noted| fingerprint(state).is_ok_and(|own| own == noted))
}

/// Removes the note, as writes may follow from now on.
pub(super) fn forget(state: &State) -> Result<(), String> {
    let path = note_path(state);
    // A note that this node cannot find, as under a name that is too long, it could not have written either.
    if !path.exists() {
        return Ok(());
    }
    fs::remove_file(&path)
        .and_then(|()| file::sync_directory(file::directory_of(&path)))
        .map_err(|error| format!("cannot remove {}: {error}", path.display()))
}
