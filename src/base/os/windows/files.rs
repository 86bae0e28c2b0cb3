//! Files. They have no modes: each inherits the access list of its directory, which is private within a user's profile.

use super::check;
use std::fs::{self, File, Metadata, OpenOptions, TryLockError};
use std::io::{self, ErrorKind};
use std::os::windows::ffi::OsStrExt;
use std::os::windows::fs::{FileExt as _, OpenOptionsExt};
use std::os::windows::io::{AsHandle, AsRawHandle};
use std::path::{Path, PathBuf};
use std::ptr::null_mut;
use windows_sys::Win32::Foundation::ERROR_LOCK_VIOLATION;
use windows_sys::Win32::Storage::FileSystem::{
    BY_HANDLE_FILE_INFORMATION, FILE_FLAG_BACKUP_SEMANTICS, FILE_TYPE_DISK, GetDiskFreeSpaceExW,
    GetFileInformationByHandle, GetFileType, LockFile,
};

/// The root of a device that does not exist.
pub const NO_DIR: &str = r"\\.\this-node-has-no-dir\";

pub trait FileExt {
    fn read_exact_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()>;
    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()>;
}

impl FileExt for File {
    fn read_exact_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        let mut done = 0;
        while done < buf.len() {
            match self.seek_read(&mut buf[done..], offset + done as u64)? {
                0 => return Err(ErrorKind::UnexpectedEof.into()),
                len => done += len,
            }
        }
        Ok(())
    }

    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let mut done = 0;
        while done < bytes.len() {
            match self.seek_write(&bytes[done..], offset + done as u64)? {
                0 => return Err(ErrorKind::WriteZero.into()),
                len => done += len,
            }
        }
        Ok(())
    }
}

/// Names are Unicode here, so bytes that are not UTF-8 are replaced.
pub fn path_from_bytes(bytes: Vec<u8>) -> PathBuf {
    String::from_utf8_lossy(&bytes).into_owned().into()
}

pub fn private_file() -> OpenOptions {
    File::options()
}

pub fn make_private(_: &File) -> io::Result<()> {
    Ok(())
}

pub fn create_private_dir(path: &Path) -> io::Result<()> {
    fs::create_dir_all(path)
}

/// Always false: the metadata have neither the owner nor the access list.
pub fn is_writable_by_others(_: &Metadata) -> bool {
    false
}

pub fn file_id(path: &Path) -> io::Result<(u64, u64)> {
    let file = file_or_directory().access_mode(0).open(path)?;
    let mut info = BY_HANDLE_FILE_INFORMATION::default();
    // SAFETY: the file is open, and `info` is a struct of the type the call fills in.
    check(unsafe { GetFileInformationByHandle(file.as_raw_handle(), &mut info) })?;
    Ok((
        info.dwVolumeSerialNumber.into(),
        u64::from(info.nFileIndexHigh) << 32 | u64::from(info.nFileIndexLow),
    ))
}

pub fn sync_path(path: &Path) -> io::Result<()> {
    match file_or_directory().write(true).open(path).and_then(|file| file.sync_all()) {
        // Not all file systems can flush a directory, and they refuse with various errors.
        Err(_) if path.is_dir() => Ok(()),
        synced => synced,
    }
}

fn file_or_directory() -> OpenOptions {
    let mut options = File::options();
    options.custom_flags(FILE_FLAG_BACKUP_SEMANTICS);
    options
}

/// Nobody else can read bytes that are locked, so this locks one far beyond the end.
pub fn try_lock_advisory(file: &File) -> Result<(), TryLockError> {
    // SAFETY: the file is open, and the other arguments are numbers.
    match check(unsafe { LockFile(file.as_raw_handle(), 0, 1 << 30, 1, 0) }) {
        Err(error) if error.raw_os_error() == Some(ERROR_LOCK_VIOLATION as i32) => {
            Err(TryLockError::WouldBlock)
        }
        locked => locked.map_err(TryLockError::Error),
    }
}

pub fn is_named_pipe(path: &Path) -> bool {
    path.starts_with(r"\\.\pipe\")
}

pub fn is_regular(file: &File) -> bool {
    // SAFETY: the file is open.
    unsafe { GetFileType(file.as_raw_handle()) == FILE_TYPE_DISK }
}

pub fn standard_input() -> io::Result<File> {
    io::stdin().as_handle().try_clone_to_owned().map(File::from)
}

pub fn free_disk_bytes(path: &Path) -> Option<u64> {
    let path: Vec<u16> = path.as_os_str().encode_wide().chain([0]).collect();
    let mut free = 0;
    // SAFETY: `path` ends with a zero, and the figures that are not wanted may be null.
    check(unsafe { GetDiskFreeSpaceExW(path.as_ptr(), &mut free, null_mut(), null_mut()) }).ok()?;
    Some(free)
}

pub fn unlock(file: &File) -> io::Result<()> {
    match file.unlock() {
        // Rust unlocks twice, and Wine gives the second call another error than Windows does.
        Err(error) if error.raw_os_error() == Some(ERROR_LOCK_VIOLATION as i32) => Ok(()),
        unlocked => unlocked,
    }
}
