//! Replaces the node's own snapshot, which concerns more than that file.

use super::log::noting::Saving;
use super::{file, kept, snapshot_lock};
use crate::state::State;
use std::fs::File;
use std::io;
use std::path::Path;

/// [`file::replace`] for the snapshot at `path`, unless another node has [locked](snapshot_lock) that. The node's log learns of it.
pub(super) fn replace(
    state: &State,
    path: &Path,
    write: impl FnOnce(&mut File) -> io::Result<()>,
) -> io::Result<()> {
    snapshot_lock::for_saving(state, path).map_err(io::Error::other)?;
    let mut saving = Saving::begin(state, path);
    file::replace(path, |file| write(file).and_then(|()| saving.announce(file)))?;
    saving.finish();
    if state.cluster.is_on() {
        kept::remove(path);
    }
    Ok(())
}
