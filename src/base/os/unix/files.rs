//! Files: their names, modes, identities and locks.

use std::ffi::OsString;
use std::fs::{DirBuilder, File, Metadata, OpenOptions, Permissions, TryLockError};
use std::io;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::{DirBuilderExt, FileTypeExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

/// For `read_exact_at` and `write_all_at`. On Windows they move the file's cursor.
pub use std::os::unix::fs::FileExt;

/// The `dir` of a node that has none. Not even root can create it, and it says in an error what is wrong.
pub const NO_DIR: &str = "/proc/this-node-has-no-dir";

const PRIVATE: u32 = 0o600;

pub fn path_from_bytes(bytes: Vec<u8>) -> PathBuf {
    OsString::from_vec(bytes).into()
}

/// Options with which a new file is only for its owner. The caller adds the access that it needs.
pub fn private_file() -> OpenOptions {
    let mut options = File::options();
    options.mode(PRIVATE);
    options
}

/// Takes all rights to a file from users other than its owner.
pub fn make_private(file: &File) -> io::Result<()> {
    if file.metadata()?.mode() & 0o077 == 0 {
        return Ok(());
    }
    file.set_permissions(Permissions::from_mode(PRIVATE))
}

/// Creates a directory and those above it, only for their owner. Those that exist stay as they are.
pub fn create_private_dir(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(path)
}

/// Whether its group or everybody may write to a file or directory, or it belongs to neither this user nor root.
pub fn is_writable_by_others(metadata: &Metadata) -> bool {
    // SAFETY: the call has no arguments and cannot fail.
    let user = unsafe { libc::geteuid() };
    ![0, user].contains(&metadata.uid()) || metadata.mode() & 0o022 != 0
}

/// The device and the number of a file or directory, which are the same for all its names.
pub fn file_id(path: &Path) -> io::Result<(u64, u64)> {
    path.metadata().map(|found| (found.dev(), found.ino()))
}

/// Makes a file, or the names in a directory, last through a power cut.
pub fn sync_path(path: &Path) -> io::Result<()> {
    match File::open(path)?.sync_all() {
        // Some shared folders and network file systems cannot sync a directory.
        Err(error) if matches!(error.raw_os_error(), Some(libc::EINVAL | libc::ENOTSUP)) && path.is_dir() => {
            Ok(())
        }
        synced => synced,
    }
}

/// Locks a file until it is closed. Others can still read it.
pub fn try_lock_advisory(file: &File) -> Result<(), TryLockError> {
    file.try_lock()
}

pub fn is_named_pipe(path: &Path) -> bool {
    path.metadata().is_ok_and(|found| found.file_type().is_fifo())
}

/// Whether a file can be read again, unlike a pipe or a terminal.
pub fn is_regular(file: &File) -> bool {
    file.metadata().is_ok_and(|found| found.is_file())
}

pub fn standard_input() -> io::Result<File> {
    File::open("/dev/stdin")
}

/// The bytes that this user may still write to the file system of `path`.
pub fn free_disk_bytes(path: &Path) -> Option<u64> {
    let path = std::ffi::CString::new(path.as_os_str().as_encoded_bytes()).ok()?;
    // SAFETY: all zeros is a value of this plain struct of integers.
    let mut found: libc::statvfs = unsafe { std::mem::zeroed() };
    // SAFETY: `path` ends with a zero, and `found` is a struct of the type the call fills in.
    let is_found = unsafe { libc::statvfs(path.as_ptr(), &mut found) } == 0;
    // Some file systems have no size, and say 0 for all.
    (is_found && found.f_blocks > 0).then(|| u64::saturating_mul(found.f_bavail as _, found.f_frsize as _))
}

/// Ends a lock that [`File::try_lock`] or [`File::try_lock_shared`] has taken.
pub fn unlock(file: &File) -> io::Result<()> {
    file.unlock()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn private_files_and_directories_are_only_for_their_owner() {
        let base = tempfile::tempdir().unwrap();
        let dir = base.path().join("a/b");
        create_private_dir(&dir).unwrap();
        assert_eq!(dir.metadata().unwrap().mode() & 0o777, 0o700);
        let file = private_file().write(true).create_new(true).open(dir.join("c")).unwrap();
        assert_eq!(file.metadata().unwrap().mode() & 0o777, 0o600);
        file.set_permissions(Permissions::from_mode(0o606)).unwrap();
        assert!(is_writable_by_others(&file.metadata().unwrap()));
        make_private(&file).unwrap();
        assert!(!is_writable_by_others(&file.metadata().unwrap()));
    }
}
