//! The directory of `--shared`, through which programs find their one server, and the server's side of it.
//!
//! File locks tell who is there, as the system ends them with their process. The lock files are never removed: two processes could
//! then hold the same lock on different files.

use super::protocol::Status;
use crate::error::Error;
use crate::os;
use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// Every holder has a shared lock on it, and sets its time when it comes. A server that ends for want of holders locks it for itself.
pub(super) const HOLDERS: &str = "holders.lock";
/// Locked by the holder that looks for the server or starts it.
pub(super) const STARTING: &str = "starting.lock";
/// Locked by the server.
pub(super) const SERVING: &str = "serving.lock";
/// The server's [`Status`]; empty while it starts or stops. If it is there while nobody has [`SERVING`], the server has crashed.
pub(super) const STATUS: &str = "server.json";

/// How long the server waits for a new holder, as while an application restarts.
const LINGER: Duration = Duration::from_secs(10);
pub(super) const WATCH_INTERVAL: Duration = Duration::from_millis(250);

/// Opens a file of the directory, unless another user may have put it there: while the directory was open to others, or by
/// replacing it in the one above.
pub(super) fn open_private(path: &Path, options: &OpenOptions) -> io::Result<File> {
    if path.is_symlink() {
        return Err(io::Error::other("it is a symbolic link; remove it"));
    }
    let file = options.open(path)?;
    if os::is_writable_by_others(&file.metadata()?) {
        return Err(io::Error::other("other users may write to it; remove it"));
    }
    os::make_private(&file)?;
    Ok(file)
}

/// An open file of the directory. Dropping it ends its lock.
pub(super) struct LockFile {
    file: File,
    path: PathBuf,
}

impl LockFile {
    pub(super) fn open(dir: &Path, name: &str) -> Result<LockFile, Error> {
        let path = dir.join(name);
        match open_private(&path, os::private_file().read(true).write(true).create(true)) {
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
    status: LockFile,
    /// The directory may be removed and made anew, as by systemd at a restart. The path then names another server's file.
    status_id: (u64, u64),
    // Fields are dropped in order: a holder that has waited for the second must not find the first still locked.
    _serving: LockFile,
    holders: LockFile,
}

impl Listing {
    /// Makes this process the directory's server, which is yet to start.
    pub(super) fn claim(dir: &Path) -> Result<Listing, Error> {
        let status = LockFile::open(dir, STATUS)?;
        let serving = LockFile::open(dir, SERVING)?;
        if !serving.attempt(File::try_lock)? {
            return Err(Error::Conflict(format!("another server has just started in {}", dir.display())));
        }
        let status_id = status.with(|_| os::file_id(&status.path))?;
        let listing =
            Listing { status, status_id, _serving: serving, holders: LockFile::open(dir, HOLDERS)? };
        listing.hide().map(|()| listing)
    }

    pub(super) fn publish(&self, status: &Status) -> Result<(), Error> {
        self.status.with(|mut file| writeln!(file, "{}", serde_json::to_string(status).expect("plain data")))
    }

    /// Has new holders wait until the status is published, or this is dropped.
    pub(super) fn hide(&self) -> Result<(), Error> {
        self.status.with(|file| file.set_len(0))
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
                self.holders.with(os::unlock)?;
            }
            tokio::time::sleep(WATCH_INTERVAL).await;
        }
    }

    /// Tells the holders that the server has ended on purpose.
    pub(super) fn withdraw(self) -> Result<(), Error> {
        if os::file_id(&self.status.path).is_ok_and(|id| id == self.status_id) {
            self.status.with(|_| fs::remove_file(&self.status.path))?;
        }
        Ok(())
    }
}

/// `None` if the file is missing, empty or half written.
pub(super) fn read_status(path: &Path) -> Result<Option<Status>, Error> {
    let mut bytes = Vec::new();
    match open_private(path, File::options().read(true)).and_then(|mut file| file.read_to_end(&mut bytes)) {
        Ok(_) => Ok(serde_json::from_slice(&bytes).ok()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(source) => Err(Error::Read { path: path.into(), source }),
    }
}
