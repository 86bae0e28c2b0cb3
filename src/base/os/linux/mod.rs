//! What only Linux has, or has in its own way.

mod files;
mod groups;
mod memory;
mod sockets;

pub use {files::*, memory::*, sockets::*};

use std::ffi::{OsStr, c_char};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::Duration;
use std::{fs, io};

/// How the workers wait for sockets.
pub const MULTIPLEXING_API: &str = "epoll";

/// The directives that must keep their defaults on this system.
pub const UNSUPPORTED_DIRECTIVES: &[&str] = &[];
/// The reason that their refusal gives.
pub const UNSUPPORTED: &str = "this is not supported on Linux";

/// A clock that runs on while the machine sleeps.
pub(super) const UPTIME_CLOCK: libc::clockid_t = libc::CLOCK_BOOTTIME;

/// For how long the process `pid` has run; `None` if it has ended.
pub fn process_age(pid: u32) -> Option<Duration> {
    /// The unit of times in /proc.
    const TICKS_PER_SECOND: f64 = 100.0;
    const ZOMBIE: &str = "Z";
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let fields: Vec<&str> = stat.rsplit_once(')')?.1.split_ascii_whitespace().collect();
    let started_s = fields.get(19)?.parse::<f64>().ok()? / TICKS_PER_SECOND;
    let uptime_s: f64 = fs::read_to_string("/proc/uptime").ok()?.split(' ').next()?.parse().ok()?;
    (fields[0] != ZOMBIE).then(|| Duration::try_from_secs_f64(uptime_s - started_s).unwrap_or_default())
}

/// Sends `news` to the `socket` that systemd has named.
pub fn notify_systemd(socket: &OsStr, news: &str) -> io::Result<()> {
    let to = match socket.as_encoded_bytes().strip_prefix(b"@") {
        Some(name) => SocketAddr::from_abstract_name(name)?,
        None => SocketAddr::from_pathname(socket)?,
    };
    UnixDatagram::unbound()?.send_to_addr(news.as_bytes(), &to).map(drop)
}

/// The C library's `argv[0]` and `environ`.
///
/// # Safety
/// No other thread may run.
pub(super) unsafe fn first_argument_and_environment() -> (*mut c_char, *mut *mut c_char) {
    unsafe extern "C" {
        static mut program_invocation_name: *mut c_char;
        static mut environ: *mut *mut c_char;
    }
    // SAFETY: the caller's promise.
    unsafe { (program_invocation_name, environ) }
}
