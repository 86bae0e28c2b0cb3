//! Locks on names, and hints to the file system.

use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::path::Path;
use std::time::Duration;
use xxhash_rust::xxh3::xxh3_64;

/// Two nodes that try to lock a name at the same moment see each other, and both step back, for a random time.
const LOCK_ATTEMPTS: usize = 10;

/// Locks a `name` in a `directory`, and returns the file that has the lock; `None` if somebody else has it.
///
/// The lock is on one byte of the directory, at an offset that stands for the name. That needs no permission to write.
pub fn lock_name(directory: &Path, name: &OsStr) -> io::Result<Option<File>> {
    let directory = File::open(directory)?;
    let offset = xxh3_64(name.as_encoded_bytes()) >> 2;
    // A directory can only have shared locks. Each node takes one and then looks for others, so two never both succeed.
    for _ in 0..LOCK_ATTEMPTS {
        control(&directory, libc::F_OFD_SETLK, libc::F_RDLCK, offset, 1)?;
        if control(&directory, libc::F_OFD_GETLK, libc::F_WRLCK, offset, 1)? == libc::F_UNLCK {
            return Ok(Some(directory));
        }
        // If this fails, the lock ends with the file's last descriptor.
        let _ = unlock_name(&directory);
        std::thread::sleep(Duration::from_micros(fastrand::u64(..1000)));
    }
    Ok(None)
}

/// Ends the lock of [`lock_name`].
pub fn unlock_name(file: &File) -> io::Result<()> {
    control(file, libc::F_OFD_SETLK, libc::F_UNLCK, 0, 0).map(drop)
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

/// Has the disk begin to store what was written, without waiting for it.
pub fn begin_writeback(file: &File) {
    // SAFETY: the call takes only numbers, and the descriptor is open. It is a hint, so its result does not matter.
    unsafe { libc::sync_file_range(file.as_raw_fd(), 0, 0, libc::SYNC_FILE_RANGE_WRITE) };
}

/// Reserves disk space for a file to grow to `len` bytes; returns whether that was possible.
pub fn reserve_space(file: &File, len: u64) -> bool {
    // SAFETY: the arguments are numbers, and the call changes neither the length nor the contents of the file.
    unsafe { libc::fallocate(file.as_raw_fd(), libc::FALLOC_FL_KEEP_SIZE, 0, len as libc::off_t) == 0 }
}
