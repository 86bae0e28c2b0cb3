//! Keeps two nodes from saving the same snapshot, where each would replace the other's data.
//!
//! The snapshot itself cannot carry a lock, as it is replaced. So a node locks one byte of the directory, at an offset that
//! stands for the name. That needs no file and no permission to write, and it ends with the process.

use super::lock::FileLock;
use super::{file, start};
use crate::config::Config;
use crate::state::State;
use crate::state::snapshots::has_rules;
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use xxhash_rust::xxh3::xxh3_64;

/// A snapshot's path, and the guard of its lock.
pub(crate) type Claim = (PathBuf, Box<dyn Send>);

/// The claim that a node with `config` needs from its start: one with `save`, and none otherwise.
pub(crate) fn at_start(config: &Config) -> Result<Option<Claim>, String> {
    if has_rules(config) { take(start::path(config)) } else { Ok(None) }
}

/// The claim that a node needs after a change of `save`, `dir` or `dbfilename`, unless it has that one.
pub(crate) fn after_change(state: &State) -> Result<Option<Claim>, String> {
    if is_held(state) { Ok(None) } else { at_start(&state.config) }
}

/// Takes the result of [`after_change`], and gives up a snapshot that is no longer the node's.
pub(crate) fn adopt(state: &State, claim: Option<Claim>) {
    if !is_held(state) {
        *state.files.snapshot.lock() = claim;
    }
}

/// Claims the snapshot at `path`, which the node is about to save. It keeps the claim, as the file has its data from now on.
pub(super) fn for_saving(state: &State, path: &Path) -> Result<(), String> {
    let mut claim = state.files.snapshot.lock();
    if claim.as_ref().is_none_or(|(held, _)| held != path) {
        *claim = take(path.into())?;
    }
    Ok(())
}

fn is_held(state: &State) -> bool {
    let path = start::path(&state.config);
    state.files.snapshot.lock().as_ref().is_some_and(|(held, _)| *held == path)
}

/// Claims the snapshot at `path`. Where there are no locks, or no such directory, there is no claim and no error.
fn take(path: PathBuf) -> Result<Option<Claim>, String> {
    match lock(&path) {
        Ok(Some(directory)) => Ok(Some((path, Box::new(directory)))),
        Ok(None) => Err(format!(
            "another node saves its snapshot as {}. Give each node a dir or a dbfilename of its own",
            path.display()
        )),
        Err(error) => {
            tracing::warn!("cannot keep other nodes from saving {}: {error}", path.display());
            Ok(None)
        }
    }
}

/// The directory of `path`, with the lock for its name; `None` if somebody else has that.
fn lock(path: &Path) -> io::Result<Option<FileLock>> {
    let unlock = |file: &File| control(file, libc::F_OFD_SETLK, libc::F_UNLCK, 0, 0).map(drop);
    let directory = FileLock { file: File::open(file::directory_of(path))?, unlock };
    let offset = xxh3_64(path.file_name().unwrap_or_default().as_bytes()) >> 2;
    // A directory can only have shared locks. Each node takes one and then looks for others, so two never both succeed.
    control(&directory.file, libc::F_OFD_SETLK, libc::F_RDLCK, offset, 1)?;
    let is_alone = control(&directory.file, libc::F_OFD_GETLK, libc::F_WRLCK, offset, 1)? == libc::F_UNLCK;
    Ok(is_alone.then_some(directory))
}

/// Sets or looks for a lock on `len` bytes at `offset`, and returns its kind. A length of 0 has no end.
fn control(
    file: &File,
    command: libc::c_int,
    kind: libc::c_int,
    offset: u64,
    len: u64,
) -> io::Result<libc::c_int> {
    // SAFETY: the struct consists of numbers, for which zeros are valid.
    let mut range: libc::flock = unsafe { std::mem::zeroed() };
    (range.l_type, range.l_start, range.l_len) = (kind as _, offset as _, len as _);
    // SAFETY: the descriptor is open, and both commands take a pointer to this struct, which outlives the call.
    match unsafe { libc::fcntl(file.as_raw_fd(), command, &raw mut range) } {
        0 => Ok(libc::c_int::from(range.l_type)),
        _ => Err(io::Error::last_os_error()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lock_ends_although_its_descriptor_is_shared() {
        let dir = shoal_testkit::TempDir::new().unwrap();
        let take = |name| lock(&dir.join(name)).unwrap();
        let (held, _other) = (take("a.rdb").unwrap(), take("b.rdb").unwrap());
        let _inherited = held.file.try_clone().unwrap();
        assert!(take("a.rdb").is_none());
        drop(held);
        assert!(take("a.rdb").is_some() && take("b.rdb").is_none());
    }
}
