//! What macOS and Windows do in place of the things that only Linux has. `linux/` describes each.

use std::ffi::OsStr;
use std::fs::{File, TryLockError};
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;
use tokio::net::TcpStream;

pub const SPREADS_CONNECTIONS: bool = false;

pub(super) fn unsupported() -> io::Error {
    io::Error::new(io::ErrorKind::Unsupported, super::UNSUPPORTED)
}

pub fn notify_systemd(_: &OsStr, _: &str) -> io::Result<()> {
    Err(unsupported())
}

/// Fails unless `mode` is `no`: processes have no such score here.
pub fn adjust_oom_score(mode: &str, _value: i32) -> io::Result<()> {
    if mode == "no" { Ok(()) } else { Err(unsupported()) }
}

/// Does nothing: a process gets huge pages only if it asks for them.
pub fn avoid_huge_pages() {}

pub fn allowed_memory() -> io::Result<usize> {
    Ok(match super::machine_memory() {
        0 => usize::MAX,
        bytes => bytes,
    })
}

pub fn mapping_limits() -> [Option<usize>; 2] {
    [None; 2]
}

/// # Safety
/// As on Linux.
pub unsafe fn exempt_from_data_limit(_: usize, _: usize) {}

/// Windows has no such signal, and on macOS every socket has SO_NOSIGPIPE.
pub fn block_sigpipe() {}

/// The system's own, longer timeout applies.
pub fn set_delivery_timeout(_: &TcpStream, _: Duration) -> io::Result<()> {
    Ok(())
}

/// Unknown, so only missing heartbeats show that a link is cut.
pub fn unconfirmed_for(_: &TcpStream) -> Duration {
    Duration::ZERO
}

pub fn unread_for(_: usize) -> Option<Duration> {
    None
}

pub fn silence_before_end(_: usize) -> Duration {
    Duration::ZERO
}

pub fn round_trip(_: &TcpStream) -> Duration {
    Duration::ZERO
}

/// Unknown, so only binding a port shows that it is in use.
pub fn listening(_: u16) -> Vec<SocketAddr> {
    Vec::new()
}

/// Locks the file `NAME.lock`. It is never removed, or two nodes could each lock a file of that name.
pub fn lock_name(directory: &Path, name: &OsStr) -> io::Result<Option<File>> {
    let path = directory.join(name).with_added_extension("lock");
    let file = File::options().write(true).create(true).truncate(false).open(path)?;
    match file.try_lock() {
        Ok(()) => Ok(Some(file)),
        Err(TryLockError::WouldBlock) => Ok(None),
        Err(TryLockError::Error(error)) => Err(error),
    }
}

pub fn unlock_name(file: &File) -> io::Result<()> {
    super::unlock(file)
}

/// These systems let a socket take 127.0.0.1 from a program that listens on all addresses, and with it that program's local clients.
pub fn would_hide_listener(at: SocketAddr) -> bool {
    at.ip().is_loopback() && std::net::TcpStream::connect_timeout(&at, Duration::from_millis(20)).is_ok()
}

pub fn begin_writeback(_: &File) {}

pub fn reserve_space(_: &File, _: u64) -> bool {
    false
}
