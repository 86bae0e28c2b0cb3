//! The directory of `--shared`, through which programs find their one server, and the server's side of it.
//!
//! File locks tell who is there, as the system ends them with their process. The lock files are never removed: two processes could
//! then hold the same lock on different files.

use super::protocol::Status;
use crate::error::Error;
use crate::os;
use std::fs::{self, File, TryLockError};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// Every holder has a shared lock on it, and sets its time when it comes. A server that ends for want of holders locks it for itself.
pub(super) const HOLDERS: &str = "holders.lock";
/// Locked by the holder that looks for the server or starts it.
pub(super) const STARTING: &str = "starting.lock";
/// Locked by the server.
pub(super) const SERVING: &str = "serving.lock";
/// The server's [`Status`]. If it is there while nobody has [`SERVING`], the server has crashed.
pub(super) const STATUS: &str = "server.json";

/// How long the server waits for a new holder, as while an application restarts.
const LINGER: Duration = Duration::from_secs(10);
pub(super) const WATCH_INTERVAL: Duration = Duration::from_millis(250);

/// An open file of the directory. Dropping it ends its lock.
pub(super) struct LockFile {
    file: File,
    path: PathBuf,
}

impl LockFile {
    pub(super) fn open(dir: &Path, name: &str) -> Result<LockFile, Error> {
        let path = dir.join(name);
        match os::private_file().read(true).write(true).create(true).open(&path) {
            Ok(file) => Ok(LockFile { file, path }),
            Err(source) => Err(Error::Write { path, source }),
        }
    }

    /// Does `work` on the file, and names that in its error.
    pub(super) fn with<T>(&self, work: impl FnOnce(&File) -> io::Result<T>) -> Result<T, Error> {
        work(&self.file).map_err(|source| Error::Write { path: self.path.clone(), source })
    }

    /// Whether `lock` has got it.
    pub(super) fn attempt(&self, lock: fn(&File) -> Result<(), TryLockError>) -> Result<bool, Error> {
        self.with(|file| match lock(file) {
            Ok(()) => Ok(true),
            Err(TryLockError::WouldBlock) => Ok(false),
            Err(TryLockError::Error(error)) => Err(error),
        })
    }
}

/// A server's entry in the directory.
pub(super) struct Listing {
    status: PathBuf,
    // Fields are dropped in order: a holder that has waited for the second must not find the first still locked.
    _serving: LockFile,
    holders: LockFile,
}

impl Listing {
    /// The holder that has started this server has [`STARTING`] meanwhile, so nobody reads half a status.
    pub(super) fn publish(dir: &Path, status: &Status) -> Result<Listing, Error> {
        let serving = LockFile::open(dir, SERVING)?;
        if !serving.attempt(File::try_lock)? {
            return Err(Error::Conflict(format!("another server has just started in {}", dir.display())));
        }
        let line = serde_json::to_string(status).expect("plain data") + "\n";
        LockFile::open(dir, STATUS)?.with(|mut file| {
            file.set_len(0)?;
            file.write_all(line.as_bytes())
        })?;
        Ok(Listing { status: dir.join(STATUS), _serving: serving, holders: LockFile::open(dir, HOLDERS)? })
    }

    /// Ready once there has been no holder for [`LINGER`]. New ones then wait until this is dropped.
    pub(super) async fn abandoned(&self) -> Result<(), Error> {
        let mut held_at = Instant::now();
        let mut last_arrival = None;
        loop {
            let is_free = self.holders.attempt(File::try_lock)?;
            // A short program comes and goes between two attempts.
            let arrival = Some(self.holders.with(|file| file.metadata()?.modified())?);
            if !is_free || arrival != last_arrival {
                held_at = Instant::now();
                last_arrival = arrival;
            } else if held_at.elapsed() >= LINGER {
                return Ok(());
            }
            if is_free {
                self.holders.with(File::unlock)?;
            }
            tokio::time::sleep(WATCH_INTERVAL).await;
        }
    }

    /// Tells the holders that the server has ended on purpose.
    pub(super) fn withdraw(self) -> Result<(), Error> {
        // The directory may have been removed and made anew, as by systemd at a restart. Then the file is another server's.
        if read_status(&self.status)?.is_some_and(|status| status.pid == std::process::id()) {
            fs::remove_file(&self.status)
                .map_err(|source| Error::Write { path: self.status.clone(), source })?;
        }
        Ok(())
    }
}

/// `None` if the file is missing, or was torn by a crash.
pub(super) fn read_status(path: &Path) -> Result<Option<Status>, Error> {
    match fs::read(path) {
        Ok(bytes) => Ok(serde_json::from_slice(&bytes).ok()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(source) => Err(Error::Read { path: path.into(), source }),
    }
}
