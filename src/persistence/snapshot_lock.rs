//! Keeps two nodes from saving the same snapshot, where each would replace the other's data.
//!
//! The snapshot itself cannot carry a lock, as it is replaced. So a node locks its name, until the process ends at the latest.

use super::lock::FileLock;
use super::{file, start};
use crate::config::Config;
use crate::os;
use crate::state::State;
use std::io;
use std::path::{Path, PathBuf};

/// A snapshot's path, and the guard of its lock.
pub(crate) type SnapshotLock = (PathBuf, Box<dyn Send>);

/// The lock that a node with `config` needs from its start: one with `save`, and none otherwise.
pub(crate) fn at_start(config: &Config) -> Result<Option<SnapshotLock>, String> {
    if config.wants_snapshots(false) { take(start::path(config)) } else { Ok(None) }
}

/// The lock that a node needs after a change of `save`, `dir` or `dbfilename`, unless it has that one.
pub(crate) fn after_change(state: &State) -> Result<Option<SnapshotLock>, String> {
    if is_held(state) { Ok(None) } else { at_start(&state.config) }
}

/// Takes the result of [`after_change`], and gives up a snapshot that is no longer the node's.
pub(crate) fn adopt(state: &State, lock: Option<SnapshotLock>) {
    if !is_held(state) {
        *state.files.snapshot.lock() = lock;
    }
}

/// Locks the snapshot at `path`, which the node is about to save. It keeps the lock, as the file has its data from now on.
pub(super) fn for_saving(state: &State, path: &Path) -> Result<(), String> {
    let mut lock = state.files.snapshot.lock();
    if lock.as_ref().is_none_or(|(held, _)| held != path) {
        *lock = take(path.into())?;
    }
    Ok(())
}

fn is_held(state: &State) -> bool {
    let path = start::path(&state.config);
    state.files.snapshot.lock().as_ref().is_some_and(|(held, _)| *held == path)
}

/// Locks the snapshot at `path`. Where there are no locks, or no such directory, that is no error.
fn take(path: PathBuf) -> Result<Option<SnapshotLock>, String> {
    match lock(&path) {
        Ok(Some(lock)) => Ok(Some((path, Box::new(lock)))),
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

/// The lock for the name `path`; `None` if somebody else has it.
fn lock(path: &Path) -> io::Result<Option<FileLock>> {
    let locked = os::lock_name(file::directory_of(path), path.file_name().unwrap_or_default())?;
    Ok(locked.map(|file| FileLock { file, unlock: os::unlock_name }))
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

    #[test]
    fn one_of_two_that_try_at_once_gets_the_lock() {
        let (dir, barrier) = (shoal_testkit::TempDir::new().unwrap(), std::sync::Barrier::new(2));
        let try_often = || {
            let try_once = |round: usize| {
                barrier.wait();
                let held = lock(&dir.join(round.to_string())).unwrap();
                barrier.wait();
                held.is_some()
            };
            Vec::from_iter((0..200).map(try_once))
        };
        let (one, other) = std::thread::scope(|scope| {
            let other = scope.spawn(try_often);
            (try_often(), other.join().unwrap())
        });
        assert!(one.iter().zip(other).all(|(one, other)| *one != other));
    }
}
